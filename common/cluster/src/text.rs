//! Shows names, URLs and counts in messages.

use std::path::Path;

/// A name that somebody else has chosen, with control characters escaped so that a terminal does not obey them.
pub fn plain(text: &str) -> String {
    text.chars()
        .map(|one| {
            if one.is_control() {
                one.escape_default().to_string()
            } else {
                one.to_string()
            }
        })
        .collect()
}

/// As [`plain`], for a path that need not be UTF-8.
pub fn plain_path(path: &Path) -> String {
    plain(&path.to_string_lossy())
}

/// A path as one line that `printf %b` turns back into its bytes.
pub fn escaped(path: &[u8]) -> String {
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect::<String>();
    let one = |one: char| match one {
        '\\' => "\\\\".to_owned(),
        _ if one.is_control() => hex(one.to_string().as_bytes()),
        _ => one.to_string(),
    };
    path.utf8_chunks()
        .map(|chunk| chunk.valid().chars().map(one).collect::<String>() + &hex(chunk.invalid()))
        .collect()
}

/// One word of a command that is shown for the user to run in a shell.
pub fn shell_word(word: &str) -> String {
    if !word.is_empty()
        && word
            .chars()
            .all(|letter| letter.is_ascii_alphanumeric() || "/._-,".contains(letter))
    {
        return word.to_owned();
    }
    let quoted = |letter: char| match letter {
        '\'' => r"'\''".to_owned(),
        _ if letter.is_control() => format!(r"'$'\u{:04x}''", u32::from(letter)),
        _ => letter.into(),
    };
    format!("'{}'", String::from_iter(word.chars().map(quoted)))
}

/// Such as "1 blob" or "2 blobs", for a noun with a regular plural.
pub fn counted(count: impl ToString, noun: &str) -> String {
    match (count.to_string(), noun.strip_suffix("ry")) {
        (count, _) if count == "1" => format!("1 {noun}"),
        (count, Some(stem)) => format!("{count} {stem}ries"),
        (count, None) => format!("{count} {noun}s"),
    }
}

/// Removes user, password and query from each URL.
pub fn without_secrets(text: &str) -> String {
    let mut parts = text.split("://");
    let mut clean = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (url, rest) = part.split_at(
            part.find(|end: char| end.is_whitespace() || end == '"')
                .unwrap_or(part.len()),
        );
        let (url, query) = url.split_once('?').map_or((url, ""), |(url, _)| (url, "?…"));
        let (user, url) = url.rsplit_once('@').map_or(("", url), |(_, url)| ("…@", url));
        clean.extend(["://", user, url, query, rest]);
    }
    clean
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_is_singular() {
        assert_eq!(
            [0, 1, 21].map(|count| counted(count, "key")),
            ["0 keys", "1 key", "21 keys"]
        );
        assert_eq!(
            [1, 2].map(|count| counted(count, "directory")),
            ["1 directory", "2 directories"]
        );
    }

    #[test]
    fn urls_lose_their_passwords_and_queries() {
        let text = "a = \"https://me:se/c'ret@host/x?sig=secret\" and s3://plain/y, me@example.org";
        assert_eq!(
            without_secrets(text),
            "a = \"https://…@host/x?…\" and s3://plain/y, me@example.org"
        );
    }
}
