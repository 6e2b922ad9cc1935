//! Files with credentials: sections of `key = value` lines, as cloud tools write them.

use std::path::Path as FilePath;

use super::connect::invalid;
use crate::{BucketConfig, Result};

/// Longest credentials file that is read.
const CREDENTIALS_LEN_MAX: u64 = 64 << 10;

/// No `Debug`: the value may be a secret.
pub(crate) struct Pair {
    pub(crate) key: String,
    pub(crate) value: String,
}

/// The settings in one section of a credentials file.
pub(crate) struct Pairs<'a> {
    shown: &'a str,
    file: &'a FilePath,
    pairs: Vec<Pair>,
}

pub(crate) fn read(shown: &str, file: &FilePath) -> Result<String> {
    let cannot = |reason: &dyn std::fmt::Display| {
        invalid(shown, format!("cannot read credentials file {}: {reason}", file.display()))
    };
    let metadata = std::fs::metadata(file).map_err(|error| cannot(&error))?;
    if metadata.len() > CREDENTIALS_LEN_MAX {
        return Err(cannot(&"the file exceeds the size limit"));
    }
    let text = std::fs::read_to_string(file).map_err(|error| cannot(&error))?;
    Ok(text.trim_start_matches('\u{feff}').into())
}

/// The name in a line such as `[default] # ours`.
fn section_of(line: &str) -> Option<&str> {
    let (name, after) = line.strip_prefix('[')?.rsplit_once(']')?;
    (after.is_empty() || after.trim_start().starts_with(['#', ';'])).then_some(name)
}

/// A value without its quotes and a comment behind it. A secret may have any character, so outside quotes only a mark
/// between blanks ends it.
fn value_of<'t>(key: &str, text: &'t str) -> &'t str {
    let (text, is_secret) = (text.trim(), !key.ends_with("_id"));
    let is_comment = |at: &usize| {
        let (before, after) = (&text[..*at], &text[at + 1..]);
        match text.starts_with('"') {
            true => before.trim_end().len() > 1 && before.trim_end().ends_with('"') && !text.ends_with('"'),
            false => before.ends_with(char::is_whitespace) && (!is_secret || after.starts_with(char::is_whitespace)),
        }
    };
    let end = text.match_indices(['#', ';']).map(|(at, _)| at).find(is_comment);
    text[..end.unwrap_or(text.len())].trim_end().trim_matches('"')
}

impl<'a> Pairs<'a> {
    /// The `key = value` lines of the section that the configuration wants, keys in lower case.
    pub(crate) fn read(shown: &'a str, file: &'a FilePath, config: &BucketConfig) -> Result<Pairs<'a>> {
        let text = read(shown, file)?;
        let profile = config.profile.as_deref();
        let wanted = profile.unwrap_or("default");
        let mut section = "default";
        let mut found = profile.is_none();
        let mut pairs = Vec::new();
        for (number, line) in text.lines().enumerate() {
            let line = line.trim();
            if line.is_empty() || line.starts_with(['#', ';']) {
                continue;
            }
            if let Some(name) = section_of(line) {
                // The AWS config file names its sections `[profile NAME]`.
                section = name.trim().strip_prefix("profile ").unwrap_or(name).trim();
                found |= section == wanted;
                continue;
            }
            let Some((key, value)) = line.split_once('=') else {
                // The line may hold a secret: report only its number.
                let reason = format!("credentials file {} line {}: expected `key = value`", file.display(), number + 1);
                return Err(invalid(shown, reason));
            };
            if section == wanted {
                let key = key.trim().to_lowercase();
                pairs.push(Pair { value: value_of(&key, value).to_owned(), key });
            }
        }
        if found {
            return Ok(Pairs { shown, file, pairs });
        }
        Err(invalid(shown, format!("credentials file {} has no section [{wanted}]", file.display())))
    }

    pub(crate) fn has(&self, key: &str) -> bool {
        self.pairs.iter().any(|pair| pair.key == key && !pair.value.is_empty())
    }

    /// Fails with the first of these keys that is missing.
    pub(crate) fn require(&self, keys: &[&str]) -> Result<()> {
        match keys.iter().find(|key| !self.has(key)) {
            Some(key) => Err(self.refused(&format!("has no `{key}`"))),
            None => Ok(()),
        }
    }

    pub(crate) fn refused(&self, problem: &str) -> crate::Error {
        invalid(self.shown, format!("credentials file {} {problem}", self.file.display()))
    }

    pub(crate) fn into_pairs(self) -> Vec<Pair> {
        self.pairs
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn byte_order_mark_and_comments_are_no_part_of_a_value() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let values = |text: &str| {
            std::fs::write(file.path(), text).unwrap();
            let pairs = Pairs::read("bucket", file.path(), &BucketConfig::new("s3://bucket")).unwrap().into_pairs();
            Vec::from_iter(pairs.into_iter().map(|Pair { key, value }| format!("{key}={value}")))
        };
        for text in [
            "\u{feff}key_id = a\r\nsecret = b\r\n",
            "\u{feff}[default] # ours\nkey_id = a #ours\nsecret = b\t; since May\n",
            "key_id = \"a\" # ours\nsecret = \"b\"#ours",
        ] {
            assert_eq!(values(text), ["key_id=a", "secret=b"], "{text}");
        }
        for secret in ["a#b;c", "#a", "our #1 secret", "a #", "\"a # b\""] {
            assert_eq!(values(&format!("secret = {secret}")), [format!("secret={}", secret.trim_matches('"'))]);
        }
    }
}
