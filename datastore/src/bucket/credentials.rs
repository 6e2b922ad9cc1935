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
    std::fs::read_to_string(file).map_err(|error| cannot(&error))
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
            if let Some(name) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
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
                pairs.push(Pair { key: key.trim().to_lowercase(), value: value.trim().trim_matches('"').to_owned() });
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
