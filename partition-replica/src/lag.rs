//! Expresses the lag of a group's member as a time. A replica samples when it applied which log index; a member's lag
//! is then the age of the first entry that the member lacks.

use multicast::Time;
use multicast::ids::LogIndex;

/// Samples are at least this far apart.
const RESOLUTION_MS: u64 = 10;
/// At this many samples, those of the older half are merged in pairs, so a longer lag is known less precisely.
const SAMPLES_MAX: usize = 4096;

/// When a replica has applied its entries.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// Oldest first: a time, and the last index that was applied between that time and the next sample.
    samples: Vec<(Time, LogIndex)>,
}

impl History {
    pub fn note(&mut self, now: Time, applied: LogIndex) {
        match self.samples.last_mut() {
            Some((at, last)) if now.ms_since(*at) < RESOLUTION_MS => *last = applied,
            _ => self.samples.push((now, applied)),
        }
        if self.samples.len() == SAMPLES_MAX {
            let newer = self.samples.split_off(SAMPLES_MAX / 2);
            let (pairs, _) = self.samples.as_chunks();
            let merged = pairs.iter().map(|[first, second]| (first.0, second.1));
            self.samples = merged.chain(newer).collect();
        }
    }

    /// An index that was applied at least `ms` ago; zero if the replica has started since.
    pub fn applied_before(&self, now: Time, ms: u64) -> LogIndex {
        // A sample also covers what was applied until the next one.
        let older = self.samples.partition_point(|(at, _)| now.ms_since(*at) >= ms);
        older.checked_sub(2).map_or(LogIndex::ZERO, |at| self.samples[at].1)
    }

    /// The age of the first entry after `matched`, in ms. Entries from before this replica's start count from then.
    pub fn lag_ms(&self, now: Time, matched: LogIndex) -> u64 {
        let lacking = self.samples.partition_point(|(_, last)| *last <= matched);
        self.samples.get(lacking).map_or(0, |(at, _)| now.ms_since(*at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_is_the_age_of_the_first_missing_entry_and_never_understated() {
        let (mut history, at) = (History::default(), |second: u64| Time(0).after_ms(second * 1000));
        (1..=20_000).for_each(|second| history.note(at(second), LogIndex(second)));
        let lag = |matched| history.lag_ms(at(20_100), LogIndex(matched)) / 1000;
        assert_eq!([lag(20_000), lag(19_999), lag(19_000)], [0, 100, 1099]);
        assert_eq!(
            [600_000, 30_000_000].map(|ms| history.applied_before(at(20_100), ms).0),
            [19_499, 0]
        );
        assert!(
            (10_099..11_000).contains(&lag(10_000)) && lag(0) == 20_099,
            "{}",
            lag(10_000)
        );
    }
}
