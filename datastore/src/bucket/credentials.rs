//! Files with credentials: sections of `key = value` lines, as cloud tools write them.

use std::path::Path as FilePath;
use std::str::FromStr;

use object_store::aws::AmazonS3ConfigKey as S3Key;
use object_store::azure::AzureConfigKey as AzureKey;

use super::connect::invalid;
use super::key_formats;
use crate::{BucketConfig, Result};

/// Longest credentials file that is read.
const CREDENTIALS_LEN_MAX: u64 = 64 << 10;
/// The settings that become part of a request as they are.
pub(super) const SENT_TO_S3: [S3Key; 3] = [S3Key::AccessKeyId, S3Key::Token, S3Key::Region];
pub(super) const SENT_TO_AZURE: [AzureKey; 2] = [AzureKey::AccountName, AzureKey::Token];
/// These and `INVISIBLE` are characters that get into a secret by pasting.
const TYPOGRAPHIC_QUOTES: [char; 7] = ['“', '”', '„', '‘', '’', '«', '»'];
const INVISIBLE: [char; 5] = ['\u{200b}', '\u{200e}', '\u{200f}', '\u{2060}', '\u{feff}'];

/// One setting. It has no `Debug`, because the value may be a secret.
pub(crate) struct Pair {
    pub(crate) key: String,
    pub(crate) value: String,
    /// The setting as a line for another file. It keeps the original's comment only if the value needs its quotes.
    pub(super) line: String,
}

/// The settings in one section of a credentials file.
pub(crate) struct Pairs<'a> {
    shown: &'a str,
    file: &'a FilePath,
    pairs: Vec<Pair>,
    /// The file's other sections.
    others: Vec<String>,
}

pub(crate) fn read(shown: &str, file: &FilePath) -> Result<String> {
    let cannot = |reason: &dyn std::fmt::Display| {
        invalid(
            shown,
            format!("cannot read credentials file {}: {reason}", file.display()),
        )
    };
    let metadata = std::fs::metadata(file).map_err(|error| cannot(&error))?;
    if metadata.len() > CREDENTIALS_LEN_MAX {
        return Err(cannot(&"the file exceeds the size limit"));
    }
    let bytes = std::fs::read(file).map_err(|error| cannot(&error))?;
    key_formats::decode(&bytes).map_err(|problem| cannot(&problem))
}

/// Fails for a kind of Google's key files that the library cannot use.
pub(super) fn check_google_key(shown: &str, file: &FilePath, text: &str) -> Result<()> {
    if !text.contains("\"external_account\"") {
        return Ok(());
    }

    let problem = "describes an external account, which GlobalFS does not support: use a service account key";
    Err(invalid(shown, format!("credentials file {} {problem}", file.display())))
}

/// The name in a line such as `[default] # ours`.
fn section_of(line: &str) -> Option<&str> {
    let (name, after) = line.strip_prefix('[')?.rsplit_once(']')?;
    (after.is_empty() || after.trim_start().starts_with(['#', ';'])).then_some(name)
}

/// A value without its quotes and without a comment behind it. A secret may contain `#` and `;`, so in an unquoted
/// secret they begin a comment only between blanks. Every setting whose key does not end in `_id` counts as a secret.
fn value_of<'t>(key: &str, text: &'t str) -> &'t str {
    let (text, is_secret) = (text.trim(), !key.ends_with("_id"));
    let quote = text
        .chars()
        .next()
        .filter(|first| *first == '"' || (*first == '\'' && text[1..].contains('\'')));
    let is_comment = |at: &usize| {
        let (before, after) = (&text[..*at], &text[at + 1..]);
        match quote {
            Some(quote) => before.trim_end().len() > 1 && before.trim_end().ends_with(quote) && !text.ends_with(quote),
            None => before.ends_with(char::is_whitespace) && (!is_secret || after.starts_with(char::is_whitespace)),
        }
    };
    let end = text.match_indices(['#', ';']).map(|(at, _)| at).find(is_comment);
    let value = text[..end.unwrap_or(text.len())].trim_end();

    let in_single_quotes = value.strip_prefix('\'').and_then(|rest| rest.strip_suffix('\''));
    in_single_quotes.unwrap_or_else(|| value.trim_matches('"'))
}

/// What is wrong with the value of a setting, in words that do not reveal the value. The client library panics at a
/// header that is not ASCII.
pub(super) fn flaw_of(key: &str, value: &str) -> Option<String> {
    let odd = match (S3Key::from_str(key), AzureKey::from_str(key)) {
        (Ok(key), _) if SENT_TO_S3.contains(&key) => value.chars().find(|one| !matches!(one, ' '..='~')),
        (_, Ok(key)) if SENT_TO_AZURE.contains(&key) => value.chars().find(|one| !matches!(one, ' '..='~')),
        // A secret is only hashed, and some servers allow any text.
        (Ok(S3Key::SecretAccessKey), _) | (_, Ok(AzureKey::ClientSecret)) => {
            let is_quoted = value.starts_with(TYPOGRAPHIC_QUOTES) && value.ends_with(TYPOGRAPHIC_QUOTES);
            value.chars().find(|one| is_quoted || INVISIBLE.contains(one))
        }
        _ => None,
    }?;
    Some(format!(
        "`{key}` has the character U+{:04X}, perhaps from pasting: remove it",
        u32::from(odd)
    ))
}

impl<'a> Pairs<'a> {
    /// The `key = value` lines of the section that the configuration wants, keys in lower case.
    pub(crate) fn read(shown: &'a str, file: &'a FilePath, config: &BucketConfig) -> Result<Pairs<'a>> {
        Pairs::parse(shown, file, &read(shown, file)?, config)
    }

    /// As `Pairs::read`, for a file whose `text` has been read already.
    pub(super) fn parse(shown: &'a str, file: &'a FilePath, text: &str, config: &BucketConfig) -> Result<Pairs<'a>> {
        let profile = config.profile.as_deref();
        let wanted = profile.unwrap_or("default");
        let mut section = "default";
        let mut found = profile.is_none();
        let mut pairs = Vec::new();
        let mut others = Vec::new();
        for (number, line) in text.lines().enumerate() {
            let line = line.trim();
            if line.is_empty() || line.starts_with(['#', ';']) {
                continue;
            }
            if let Some(name) = section_of(line) {
                // The AWS config file names its sections `[profile NAME]`.
                section = name.trim().strip_prefix("profile ").unwrap_or(name).trim();
                found |= section == wanted;
                others.extend((section != wanted).then(|| format!("[{section}]")));
                continue;
            }

            // The line may hold a secret: report only its number.
            let refused = |problem: &str| {
                invalid(
                    shown,
                    format!("credentials file {} line {}: {problem}", file.display(), number + 1),
                )
            };
            let (key, value) = line
                .split_once('=')
                .ok_or_else(|| refused("expected `key = value`, such as `aws_access_key_id = YOUR-KEY`"))?;
            if section == wanted {
                let key = key.strip_prefix("export ").unwrap_or(key).trim().to_lowercase();
                let value = value_of(&key, value).to_owned();
                if let Some(flaw) = flaw_of(&key, &value) {
                    return Err(refused(&flaw));
                }
                let line = if value_of(&key, &value) == value {
                    format!("{key} = {value}")
                } else {
                    line.into()
                };
                pairs.push(Pair { key, value, line });
            }
        }

        let pairs = Pairs {
            shown,
            file,
            pairs,
            others,
        };
        if found {
            Ok(pairs)
        } else {
            Err(pairs.lacks(&format!("section [{wanted}]")))
        }
    }

    fn lacks(&self, what: &str) -> crate::Error {
        if self.others.is_empty() {
            return self.refused(&format!("has no {what}"));
        }
        let others = self.others.join(", ");
        self.refused(&format!(
            "has no {what}; to use another section, name it as the `profile`: {others}"
        ))
    }

    pub(crate) fn has(&self, key: &str) -> bool {
        self.pairs.iter().any(|pair| pair.key == key && !pair.value.is_empty())
    }

    /// A setting under any of its names. The last line counts, as it does for the client.
    pub(crate) fn value<K: FromStr + PartialEq>(&self, wanted: K) -> Option<String> {
        let found = self
            .pairs
            .iter()
            .rfind(|pair| K::from_str(&pair.key).is_ok_and(|key| key == wanted));
        found.map(|pair| pair.value.clone())
    }

    /// Fails unless these are keys or a role for S3.
    pub(super) fn require_for_s3(&self) -> Result<()> {
        let unsupported = [
            "credential_process",
            "sso_session",
            "sso_start_url",
            "source_profile",
            "credential_source",
        ];
        if let Some(key) = unsupported
            .iter()
            .find(|key| self.has(key) && !self.has("aws_access_key_id"))
        {
            return Err(self.refused(&format!(
                "has `{key}`, which GlobalFS does not support: write keys to the file (it is reloaded whenever it \
                 changes), or use `role_arn` with `web_identity_token_file`"
            )));
        }

        let is_role = self.has("role_arn") && self.has("web_identity_token_file");
        if is_role {
            Ok(())
        } else {
            self.require(&["aws_access_key_id", "aws_secret_access_key"])
        }
    }

    /// Fails with the first of these keys that is missing.
    pub(crate) fn require(&self, keys: &[&str]) -> Result<()> {
        match keys.iter().find(|key| !self.has(key)) {
            Some(key) => Err(self.lacks(&format!("`{key}`"))),
            None => Ok(()),
        }
    }

    pub(crate) fn refused(&self, problem: &str) -> crate::Error {
        invalid(
            self.shown,
            format!("credentials file {} {problem}", self.file.display()),
        )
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
            let pairs = Pairs::read("bucket", file.path(), &BucketConfig::new("s3://bucket"))
                .unwrap()
                .into_pairs();
            Vec::from_iter(
                pairs
                    .into_iter()
                    .map(|Pair { key, value, .. }| format!("{key}={value}")),
            )
        };
        for text in [
            "\u{feff}key_id = a\r\nsecret = b\r\n",
            "\u{feff}[default] # ours\nkey_id = a #ours\nsecret = b\t; since May\n",
            "key_id = \"a\" # ours\nsecret = \"b\"#ours",
            "export KEY_ID='a' # ours\nexport  SECRET='b'",
        ] {
            assert_eq!(values(text), ["key_id=a", "secret=b"], "{text}");
        }
        for secret in ["a#b;c", "#a", "our #1 secret", "a #", "'a", "'", "\"'a'\"", "\"a # b\""] {
            assert_eq!(
                values(&format!("secret = {secret}")),
                [format!("secret={}", secret.trim_matches('"'))]
            );
        }
    }
}
