//! The names by which users refer to past states.

use std::str::FromStr;
use std::time::SystemTime;

use bytes::Bytes;
use chrono::{DateTime, FixedOffset};
use cluster::units::TimeSpan;
use metadata::wire::history::{Bookmark, is_snapshot_name};

/// The unlisted entry of every directory below which its past states are.
pub const SNAPSHOTS_DIRECTORY: &[u8] = b".snapshots";

/// The spellings of a time, once its zone is a number. The last is that of `date`.
const FORMATS: [&str; 5] = [
    "%FT%T%.f %#z",
    "%F %T%.f %#z",
    "%FT%R %#z",
    "%F %R %#z",
    "%a %b %e %T %#z %Y",
];

/// Reads a time with a zone, or an age such as `2h` or `2h ago`, as a Unix second. It may begin with `@`.
pub fn parse_time(text: &str) -> Result<u32, String> {
    let of_age = || {
        let age = text.trim().trim_start_matches('@');
        let TimeSpan(age) = age.strip_suffix("ago").unwrap_or(age).parse().ok()?;
        Some(
            SystemTime::UNIX_EPOCH
                .elapsed()
                .unwrap_or_default()
                .saturating_sub(age)
                .as_secs(),
        )
    };
    of_age().map(|second| u32::try_from(second).unwrap_or(u32::MAX)).or_else(|| fixed_time(text)).ok_or_else(|| {
        format!(
            "{text:?} is neither a time with a zone, such as 2027-01-05T11:59:00Z or \"2027-01-05 12:59 +01:00\", nor an age, such as 2h"
        )
    })
}

/// A time that means the same whenever and wherever it is read.
fn fixed_time(text: &str) -> Option<u32> {
    let text = text.trim();
    if let Some(second) = text.strip_prefix('@').and_then(|number| number.parse().ok()) {
        return Some(second);
    }
    let text = text.strip_prefix('@').unwrap_or(text);
    let numeric = text
        .to_uppercase()
        .replace("UTC", "Z")
        .replace("GMT", "Z")
        .replace('Z', "+0000")
        .replace(',', ".");
    // A day stands for its beginning.
    let midnight = numeric
        .split_at_checked("2027-01-05".len())
        .map(|(day, zone)| format!("{day} 00:00 {zone}"));
    let by_format = |text: &str| {
        FORMATS
            .iter()
            .find_map(|format| DateTime::parse_from_str(text, format).ok())
    };
    let standard = DateTime::parse_from_rfc3339(text)
        .or_else(|_| DateTime::parse_from_rfc2822(text))
        .ok();
    standard
        .or_else(|| by_format(&numeric))
        .or_else(|| by_format(&midnight.filter(|_| numeric.ends_with("+0000"))?))
        .map(second_of)
}

/// The Unix second, clamped to `u32`. A time outside that range is outside any window of history either way.
fn second_of(time: DateTime<FixedOffset>) -> u32 {
    u32::try_from(time.timestamp().max(0)).unwrap_or(u32::MAX)
}

/// A time in UTC, as [`parse_time`] reads it.
#[must_use]
pub fn format_time(time_ns: i64) -> String {
    DateTime::from_timestamp_nanos(time_ns)
        .format("%Y-%m-%dT%H:%M:%SZ")
        .to_string()
}

/// The meaning of a name in [`SNAPSHOTS_DIRECTORY`]: a snapshot's name, or `@` and a time.
pub(crate) fn of_entry(name: &[u8]) -> Option<Bookmark> {
    let name = str::from_utf8(name).ok()?;
    match name.starts_with('@') {
        // No age: a path must keep its meaning while it is cached.
        true => fixed_time(name).map(Bookmark::Second),
        false => is_snapshot_name(name).then(|| Bookmark::Snapshot(name.into())),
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
        // Many spellings of a time are also valid names of snapshots. Only RFC 3339 takes precedence over a name.
        let standard = DateTime::parse_from_rfc3339(state)
            .ok()
            .map(|time| Bookmark::Second(second_of(time)));
        let bookmark = standard
            .or_else(named)
            .or_else(|| fixed_time(state).map(Bookmark::Second));
        let problem = || {
            format!(
                "{state:?} is neither a snapshot's name nor a time; write /eu/app@v1 or /eu/app@2027-01-05T11:59:00Z"
            )
        };
        Ok(PastDirectory {
            names,
            bookmark: bookmark.ok_or_else(problem)?,
        })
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
        assert_eq!(
            [parse_time("1900-01-01T00:00:00Z"), parse_time("9999-01-01T00:00:00Z")],
            [Ok(0), Ok(u32::MAX)]
        );
    }

    #[test]
    fn time_is_read_as_people_and_tools_write_it() {
        for text in [
            "1970-01-02T00:01:00+0000",
            "1970-01-02 01:01:00.123456789 +0100",
            "1970-01-02T00:01:00,5+00:00",
            "1970-01-02 00:01:00 UTC",
            "1970-01-02t00:01z",
            "1970-01-01 19:01 -05",
            " @1970-01-02T00:01:00Z\n",
            "Fri Jan  2 00:01:00 UTC 1970",
            "Fri, 02 Jan 1970 00:01:00 GMT",
            "@86460",
        ] {
            assert_eq!(parse_time(text), Ok(86_460), "{text}");
        }
        assert_eq!(
            ["1970-01-02Z", "1970-01-02 UTC"].map(parse_time),
            [Ok(86_400), Ok(86_400)]
        );
        for text in [
            "",
            "@",
            "ago",
            "86460",
            "1970-01-02",
            "1970-01-02-05",
            "1970-01-02 00:01 CET",
            "1970-01-02 00:01 UTC+1",
            "01/02/1970Z",
            "ééééééZ",
        ] {
            assert!(parse_time(text).is_err(), "{text}");
        }
    }

    #[test]
    fn age_counts_from_now_but_names_no_directory() {
        let now = || SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
        for text in ["1h30m", "@90min", "1.5 hours ago"] {
            let (before, second) = (now(), u64::from(parse_time(text).unwrap()));
            assert!((before..=now()).contains(&(second + 5400)), "{text}");
        }
        assert_eq!(
            [b"@2h", b"@20"].map(|name| of_entry(name)),
            [None, Some(Bookmark::Second(20))]
        );
    }

    #[test]
    fn past_directory_is_a_path_and_a_name_or_time() {
        let parse = |text: &str| {
            text.parse()
                .map(|PastDirectory { names, bookmark }| (names.len(), bookmark))
        };
        assert_eq!(parse("v1"), Ok((0, Bookmark::Snapshot("v1".into()))));
        assert_eq!(parse("/a@b/c@1970-01-01T00:00:07Z"), Ok((2, Bookmark::Second(7))));
        for name in ["2h", "1970-01-01T00:07Z"] {
            assert_eq!(parse(&format!("/@{name}")), Ok((0, Bookmark::Snapshot(name.into()))));
        }
        assert_eq!(parse("/@1970-01-01 00:01 UTC"), Ok((0, Bookmark::Second(60))));
        assert!(
            ["eu@v1", "/eu/..@v1", "/eu@", "/eu"]
                .iter()
                .all(|text| parse(text).is_err())
        );
    }
}
