//! A vector clock as text, by which scripts pass causality between mounts.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use multicast::ids::VectorClock;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

const PREFIX: &str = "gfs1-";
/// Longest token, in characters: enough for the most groups that a cluster can have.
const TEXT_MAX: usize = 1 << 19;

/// All that a client had seen and written at some time. Its text consists of letters, digits and a hyphen.
///
/// See [`Client::clock_token`](crate::Client::clock_token).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockToken {
    /// The beginning of the cluster's fingerprint.
    pub(crate) cluster: [u8; 6],
    pub(crate) clock: VectorClock,
}

/// A text is not a [`ClockToken`], or was changed or cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a complete clock token: pass the whole output of `globalfs clock get`")]
pub struct InvalidToken;

impl ClockToken {
    /// A token that only names its cluster. Its clock is empty, so the mounts of that cluster accept it without
    /// waiting, and all others refuse it.
    #[doc(hidden)]
    #[must_use]
    pub fn of_cluster(fingerprint: net::Fingerprint) -> ClockToken {
        ClockToken {
            cluster: std::array::from_fn(|at| fingerprint.0[at]),
            clock: VectorClock::new(),
        }
    }

    /// Splits the token into one per group. Each part is short enough for the name of an extended attribute.
    #[doc(hidden)]
    #[must_use]
    pub fn parts(&self) -> Vec<ClockToken> {
        let groups: BTreeSet<_> = self.clock.iter().map(|(group, _)| group).collect();
        let part = |group| {
            let mut clock = self.clock.only(group);
            clock.advance_moment(self.clock.moment());
            ClockToken { clock, ..*self }
        };
        if groups.is_empty() {
            vec![self.clone()]
        } else {
            groups.into_iter().map(part).collect()
        }
    }
}

fn checksum(bytes: &[u8]) -> [u8; 4] {
    (xxh3_64(bytes) as u32).to_be_bytes()
}

/// Writes a value as a prefix and hexadecimal digits, which end with a checksum.
pub(crate) fn write_text(f: &mut fmt::Formatter<'_>, prefix: &str, value: &impl Serialize) -> fmt::Result {
    let bytes = postcard::to_vec(value).map_err(|_| fmt::Error)?;
    f.write_str(prefix)?;
    bytes
        .iter()
        .chain(&checksum(&bytes))
        .try_for_each(|byte| write!(f, "{byte:02x}"))
}

/// The inverse of [`write_text`]. Ignores surrounding space, and the mark with which some editors begin a file.
pub(crate) fn read_text<T: DeserializeOwned>(text: &str, prefix: &str) -> Option<T> {
    let text = text.trim_start_matches('\u{feff}').trim();
    let digits = text.strip_prefix(prefix).filter(|digits| digits.len() <= TEXT_MAX)?;
    let byte = |at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
    let bytes: Vec<u8> = (0..digits.len()).step_by(2).map(byte).collect::<Option<_>>()?;
    let (body, _) = bytes.split_last_chunk().filter(|(body, sum)| checksum(body) == **sum)?;
    postcard::from_bytes(body).ok()
}

impl fmt::Display for ClockToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_text(f, PREFIX, self)
    }
}

impl FromStr for ClockToken {
    type Err = InvalidToken;

    fn from_str(text: &str) -> Result<ClockToken, InvalidToken> {
        read_text(text, PREFIX).ok_or(InvalidToken)
    }
}

#[cfg(test)]
mod tests {
    use multicast::Moment;
    use multicast::ids::{GroupId, LogIndex, SessionId};

    use super::*;

    fn token() -> ClockToken {
        let mut clock = VectorClock::new();
        clock.advance(GroupId(0), LogIndex(7));
        clock.advance_effects(GroupId(4000), LogIndex(u64::MAX - 1), SessionId(1));
        clock.advance_effects(GroupId(4000), LogIndex(u64::MAX), SessionId(u64::MAX));
        clock.advance_moment(Moment::MAX);
        ClockToken {
            cluster: [0xff; 6],
            clock,
        }
    }

    #[test]
    fn only_the_unchanged_text_is_read_back() {
        let text = token().to_string();
        assert_eq!(format!(" {text}\r\n").parse(), Ok(token()));
        for end in 0..text.len() {
            assert_eq!(text[..end].parse::<ClockToken>(), Err(InvalidToken));
            let changed = format!(
                "{}{}{}",
                &text[..end],
                if &text[end..=end] == "1" { "2" } else { "1" },
                &text[end + 1..]
            );
            assert_eq!(changed.parse::<ClockToken>(), Err(InvalidToken));
        }
        assert_eq!("gfs1-aé0".parse::<ClockToken>(), Err(InvalidToken));
    }

    #[test]
    fn parts_are_short_and_add_up_to_the_whole() {
        let mut merged = VectorClock::new();
        for part in token().parts() {
            assert!(part.to_string().len() < 200);
            merged.merge(&part.clock);
        }
        assert_eq!(merged, token().clock);
    }
}
