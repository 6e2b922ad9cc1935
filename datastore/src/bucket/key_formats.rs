//! Decodes a file with a bucket's access keys.
//!
//! People save such files with any editor, or download them from a cloud's console. So UTF-16, byte order marks, all
//! line endings and Amazon's CSV format are accepted, and become plain lines in UTF-8. An ambiguous file is refused,
//! never guessed at.

/// The column titles of Amazon's CSV file, each with the name of the setting that it becomes.
const COLUMNS: [(&str, &str); 2] = [
    ("access key id", "aws_access_key_id"),
    ("secret access key", "aws_secret_access_key"),
];

/// The file's text, with a CSV file turned into `key = value` lines. The error quotes nothing of the file, which holds
/// secrets.
pub(super) fn decode(bytes: &[u8]) -> Result<String, &'static str> {
    // UTF-16 is recognised by its byte order mark, or by the zero byte of a first character in ASCII.
    let text = match bytes {
        [0xff, 0xfe, ..] | [1..=0x7f, 0, ..] => from_utf16(bytes, u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] => from_utf16(bytes, u16::from_be_bytes),
        _ => String::from_utf8(bytes.into()).ok(),
    };
    let text = text
        .filter(|text| !text.contains('\0'))
        .ok_or("it is not text in UTF-8 or UTF-16; save it as UTF-8")?;
    let text = text
        .trim_start_matches('\u{feff}')
        .replace("\r\n", "\n")
        .replace('\r', "\n");

    from_csv(&text).unwrap_or(Ok(text))
}

fn from_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Option<String> {
    let (pairs, []) = bytes.as_chunks() else { return None };
    char::decode_utf16(pairs.iter().copied().map(unit))
        .map(Result::ok)
        .collect()
}

/// Turns Amazon's CSV file into `key = value` lines. `None` if the text lacks that file's header.
fn from_csv(text: &str) -> Option<Result<String, &'static str>> {
    let lines = text.lines().filter(|line| !line.trim().is_empty());
    let mut rows =
        lines.map(|line| Vec::from_iter(line.split([',', ';', '\t']).map(|cell| cell.trim().trim_matches('"'))));
    let header = rows.next()?;
    let column = |(title, key)| Some((header.iter().position(|cell| cell.eq_ignore_ascii_case(title))?, key));
    let columns = COLUMNS.into_iter().map(column).collect::<Option<Vec<_>>>()?;

    let row = rows
        .next()
        .filter(|row| row.len() == header.len() && rows.next().is_none());
    let lines = row.map(|row| {
        columns
            .iter()
            .map(|(at, key)| [key, " = ", row[*at], "\n"].concat())
            .collect()
    });
    Some(lines.ok_or("a CSV file must have exactly one row of keys, with one value for each column"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS: &str = "aws_access_key_id = a\naws_secret_access_key = b\n";

    #[test]
    fn keys_are_read_as_editors_and_consoles_save_them() {
        let marked = format!("\u{feff}{KEYS}");
        for bytes in [
            KEYS.replace('\n', "\r").into_bytes(),
            marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            KEYS.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            "\u{feff}Access key ID,Secret access key\r\na,b\r\n".into(),
            "User name;Secret access key;Access key ID\nme;\"b\";a\n\n".into(),
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(KEYS));
        }
    }

    #[test]
    fn ambiguous_table_of_keys_is_refused() {
        for rows in ["", "a", "a,b,c", "a,b\nc,d"] {
            assert!(
                decode(format!("Access key ID,Secret access key\n{rows}").as_bytes()).is_err(),
                "{rows}"
            );
        }
    }
}
