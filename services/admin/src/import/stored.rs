//! Reads the modes, owners and times that s3fs, rclone, gcsfuse and `globalfs copy` store in an object's metadata.
//!
//! Whoever can write to the bucket chooses these values. So they never give a file a set-id bit, and a value that makes
//! no sense is ignored.

use std::collections::BTreeMap;

use chrono::DateTime;

const TYPE_BITS: u32 = 0o170_000;
const TYPE_DIRECTORY: u32 = 0o040_000;
const TYPE_FILE: u32 = 0o100_000;
const TYPE_LINK: u32 = 0o120_000;
const PERMISSION_BITS: u32 = 0o777;
const NS_PER_SECOND: i128 = 1_000_000_000;

/// What an object's metadata say of its file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Stored {
    pub(super) permissions: Option<u16>,
    pub(super) uid: Option<u32>,
    pub(super) gid: Option<u32>,
    pub(super) modified_ns: Option<i128>,
    pub(super) is_link: bool,
    pub(super) is_directory: bool,
}

impl Stored {
    pub(super) fn parse(metadata: &BTreeMap<String, String>, is_empty: bool) -> Stored {
        let mode = match metadata.get("goog-reserved-posix-mode") {
            Some(text) => u32::from_str_radix(text, 8).ok(),
            None => metadata.get("mode").and_then(|text| parse_mode(text, is_empty)),
        };
        let file_type = mode.map(|mode| mode & TYPE_BITS);
        let has_folder_mark = metadata.get("hdi_isfolder").is_some_and(|value| value == "true");
        Stored {
            permissions: mode.map(|mode| (mode & PERMISSION_BITS) as u16),
            uid: first(metadata, &["uid", "goog-reserved-posix-uid"], parse_id),
            gid: first(metadata, &["gid", "goog-reserved-posix-gid"], parse_id),
            modified_ns: first(
                metadata,
                &["mtime", "gcsfuse_mtime", "goog-reserved-file-mtime"],
                parse_time,
            ),
            is_link: !is_empty && file_type == Some(TYPE_LINK),
            is_directory: is_empty && (has_folder_mark || file_type == Some(TYPE_DIRECTORY)),
        }
    }
}

/// The value of the first of these keys that has a sound one.
fn first<T>(metadata: &BTreeMap<String, String>, keys: &[&str], parse: fn(&str) -> Option<T>) -> Option<T> {
    keys.iter().find_map(|key| parse(metadata.get(*key)?))
}

/// s3fs writes `st_mode` in decimal, and rclone in octal, under the same key. A number is decimal if it is a possible
/// mode then. Only an empty object can be a directory, and only one with contents a link.
fn parse_mode(text: &str, is_empty: bool) -> Option<u32> {
    let decimal: u32 = text.parse().ok()?;
    let is_possible = match decimal & !0o7777 {
        0 => decimal <= PERMISSION_BITS,
        TYPE_FILE => true,
        TYPE_DIRECTORY => is_empty,
        TYPE_LINK => !is_empty,
        _ => false,
    };
    if is_possible && !text.starts_with('0') {
        return Some(decimal);
    }
    u32::from_str_radix(text, 8)
        .ok()
        .filter(|mode| *mode <= TYPE_BITS | 0o7777)
}

/// The largest number stands for no id.
fn parse_id(text: &str) -> Option<u32> {
    text.parse().ok().filter(|id| *id != u32::MAX)
}

/// Seconds since 1970 with an optional fraction, or a date as in RFC 3339.
fn parse_time(text: &str) -> Option<i128> {
    if let Ok(date) = DateTime::parse_from_rfc3339(text) {
        return date.timestamp_nanos_opt().map(i128::from);
    }
    let mut parts = text.splitn(2, '.');
    let seconds: i64 = parts.next()?.parse().ok()?;
    let fraction = parts.next().unwrap_or_default();
    if !fraction.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let nanoseconds: i128 = format!("{fraction:0<9.9}").parse().ok()?;
    let sign = if text.starts_with('-') { -1 } else { 1 };
    Some(i128::from(seconds) * NS_PER_SECOND + sign * nanoseconds)
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn parse(key: &str, value: &str, is_empty: bool) -> Stored {
        Stored::parse(&BTreeMap::from([(key.to_owned(), value.to_owned())]), is_empty)
    }

    #[test]
    fn every_mode_of_s3fs_and_rclone_is_read_back_without_set_id_bits() {
        for file_type in [TYPE_FILE, TYPE_DIRECTORY, TYPE_LINK] {
            for bits in 0..=0o7777 {
                let mode = file_type | bits;
                for text in [format!("{mode}"), format!("{mode:o}"), format!("0{mode:o}")] {
                    let stored = parse("mode", &text, file_type == TYPE_DIRECTORY);
                    assert_eq!(stored.permissions, Some(bits as u16 & 0o777), "{text}");
                    assert_eq!(stored.is_link, file_type == TYPE_LINK, "{text}");
                    assert_eq!(stored.is_directory, file_type == TYPE_DIRECTORY, "{text}");
                }
            }
        }
    }

    #[test]
    fn times_keep_their_fractions() {
        let times = [
            ("1400000000", 1_400_000_000_000_000_000),
            ("1.5", 1_500_000_000),
            ("-0.25", -250_000_000),
            ("1.0000000019", 1_000_000_001),
            ("1970-01-01T01:00:02.5+01:00", 2_500_000_000),
        ];
        for (text, ns) in times {
            assert_eq!(parse("mtime", text, false).modified_ns, Some(ns), "{text}");
        }
        assert_eq!(parse("mtime", "1.-5", false).modified_ns, None);
    }

    #[test]
    fn random_values_give_no_special_bits() {
        let letters: Vec<char> = "0123456789-+.:TZé".chars().collect();
        let mut random = StdRng::seed_from_u64(1);
        for _ in 0..20_000 {
            let len = random.random_range(0..22);
            let text = String::from_iter((0..len).map(|_| letters[random.random_range(0..letters.len())]));
            let metadata = BTreeMap::from(["mode", "uid", "mtime"].map(|key| (key.to_owned(), text.clone())));
            let stored = Stored::parse(&metadata, random.random());
            assert!(stored.permissions.unwrap_or_default() <= 0o777, "{text}");
        }
    }
}
