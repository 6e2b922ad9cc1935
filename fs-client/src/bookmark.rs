//! The names by which users refer to past states.

use std::str::FromStr;

use bytes::Bytes;
use chrono::DateTime;
use metadata::wire::history::{Bookmark, is_snapshot_name};

/// The unlisted entry of every directory below which its past states are.
pub const SNAPSHOTS_DIRECTORY: &[u8] = b".snapshots";

/// Reads a time of RFC 3339 as a Unix second.
pub fn parse_time(text: &str) -> Result<u32, String> {
    let time = DateTime::parse_from_rfc3339(text).map_err(|_| {
        format!("{text:?} is not a time with a zone, such as 2027-01-05T11:59:00Z or 2027-01-05T12:59:00+01:00")
    })?;
    // Times outside the range are just as far outside any window.
    Ok(u32::try_from(time.timestamp().max(0)).unwrap_or(u32::MAX))
}

/// A time in UTC, as [`parse_time`] reads it.
#[must_use]
pub fn format_time(time_ns: i64) -> String {
    DateTime::from_timestamp_nanos(time_ns).format("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// The meaning of a name in [`SNAPSHOTS_DIRECTORY`]: a snapshot's name, or `@` and a time.
pub(crate) fn of_entry(name: &[u8]) -> Option<Bookmark> {
    let name = str::from_utf8(name).ok()?;
    match name.strip_prefix('@') {
        Some(time) => parse_time(time).ok().map(Bookmark::Second),
        None => is_snapshot_name(name).then(|| Bookmark::Snapshot(name.into())),
    }
}

/// A directory in a past state, written `PATH@NAME` or `PATH@TIME`. Without a path it is the root.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PastDirectory {
    /// The names of the directory's path at that time.
    pub(crate) names: Vec<Bytes>,
    /// The state.
    pub(crate) bookmark: Bookmark,
}

impl FromStr for PastDirectory {
    type Err = String;

    fn from_str(text: &str) -> Result<PastDirectory, String> {
        let (path, state) = text.rsplit_once('@').unwrap_or(("", text));
        let path = if path.is_empty() { "/" } else { path };
        let names = crate::client::names_of(path.as_bytes())
            .map_err(|_| format!("{path:?} is not an absolute path in the volume, such as /eu/app"))?;
        let named = || is_snapshot_name(state).then(|| Bookmark::Snapshot(state.into()));
        let bookmark = parse_time(state).ok().map(Bookmark::Second).or_else(named);
        let problem = || {
            format!(
                "{state:?} is neither a snapshot's name nor a time; write /eu/app@v1 or /eu/app@2027-01-05T11:59:00Z"
            )
        };
        Ok(PastDirectory { names, bookmark: bookmark.ok_or_else(problem)? })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn time_needs_a_zone() {
        assert_eq!(parse_time("1970-01-01T01:01:00+01:00"), Ok(60));
        assert_eq!(parse_time(&format_time(61_500_000_000)), Ok(61));
        assert!(parse_time("2027-01-05T11:59:00").unwrap_err().contains("with a zone"));
        assert_eq!([parse_time("1900-01-01T00:00:00Z"), parse_time("9999-01-01T00:00:00Z")], [Ok(0), Ok(u32::MAX)]);
    }

    #[test]
    fn past_directory_is_a_path_and_a_name_or_time() {
        let parse = |text: &str| text.parse().map(|PastDirectory { names, bookmark }| (names.len(), bookmark));
        assert_eq!(parse("v1"), Ok((0, Bookmark::Snapshot("v1".into()))));
        assert_eq!(parse("/a@b/c@1970-01-01T00:00:07Z"), Ok((2, Bookmark::Second(7))));
        assert!(["eu@v1", "/eu/..@v1", "/eu@", "/eu"].iter().all(|text| parse(text).is_err()));
    }
}
