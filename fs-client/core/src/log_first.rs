//! Decides which small new files go to the *log first*.
//!
//! A program that creates small files one after the other, as `tar` does, spends nearly all its time waiting for their
//! puts to the bucket. Such a file is durable sooner as a [tail](metadata::wire::compaction), that is as inline bytes
//! in its group's log. The mount uploads it afterwards.
//!
//! Bytes in the log cross the network to every replica, so they have a budget. The budget covers the files that are not
//! yet in their blobs, or not yet on all followers. It grows while the followers keep up, and is suspended for a while
//! when they do not. Files beyond the budget wait for their puts.
//!
//! If a file changes again before its upload, history keeps its tail in the metadata. So the budget is also suspended
//! when that happens often.

use std::time::Duration;

/// This many files at the start of a series wait for their puts. A shorter series would gain nothing noticeable.
const SERIES_MIN: u32 = 8;
/// A longer pause between two files ends a series.
const SERIES_PAUSE_MAX: Duration = Duration::from_secs(1);
/// The budget at the start, and the size to which a suspension resets it.
const BYTES_MIN: u64 = 1 << 20;
/// The size up to which the budget grows.
const BYTES_MAX: u64 = 8 << 20;
/// A suspension lasts this long. No file goes into the log meanwhile.
const SUSPENSION: Duration = Duration::from_secs(30);
/// The budget is suspended if files of more bytes than this change before their upload, within one `SUSPENSION`.
const CHANGED_BYTES_MAX: u64 = 256 << 10;

/// One mount's budget. Times are durations since any fixed instant.
#[derive(Debug)]
pub struct Budget {
    /// The length of the current series, and the time of its last file.
    series: u32,
    last_file_at: Duration,
    /// The bytes that were admitted and not released.
    used_bytes: u64,
    /// The present size of the budget, from `BYTES_MIN` to `BYTES_MAX`.
    limit_bytes: u64,
    suspended_until: Duration,
    /// The bytes of the files that have changed before their upload, and the time since which they are counted.
    changed_bytes: u64,
    changed_since: Duration,
}

impl Default for Budget {
    fn default() -> Budget {
        Budget {
            series: 0,
            last_file_at: Duration::ZERO,
            used_bytes: 0,
            limit_bytes: BYTES_MIN,
            suspended_until: Duration::ZERO,
            changed_bytes: 0,
            changed_since: Duration::ZERO,
        }
    }
}

impl Budget {
    /// Whether a small new file goes into the log. If so, its bytes count until [`Budget::release`].
    pub fn admit(&mut self, bytes: u64, now: Duration) -> bool {
        let continues = now.saturating_sub(self.last_file_at) <= SERIES_PAUSE_MAX;
        self.series = if continues { self.series.saturating_add(1) } else { 1 };
        self.last_file_at = now;

        let is_admitted =
            self.series > SERIES_MIN && now >= self.suspended_until && self.used_bytes + bytes <= self.limit_bytes;
        if is_admitted {
            self.used_bytes += bytes;
        }
        is_admitted
    }

    /// Returns admitted bytes to the budget. If they are at least a quarter of it, the budget doubles, up to its bound.
    pub fn release(&mut self, bytes: u64) {
        self.used_bytes = self.used_bytes.saturating_sub(bytes);
        if bytes >= self.limit_bytes / 4 {
            self.limit_bytes = BYTES_MAX.min(2 * self.limit_bytes);
        }
    }

    /// Records that admitted files of this many bytes were changed or removed before their upload.
    pub fn note_changed(&mut self, bytes: u64, now: Duration) {
        if now.saturating_sub(self.changed_since) >= SUSPENSION {
            self.changed_bytes = 0;
            self.changed_since = now;
        }

        self.changed_bytes += bytes;
        if self.changed_bytes > CHANGED_BYTES_MAX {
            self.suspend(now);
        }
    }

    /// Admits nothing for a while, and shrinks the budget to its initial size. Call this when a follower lags, an
    /// upload has failed, or a group has refused a tail.
    pub fn suspend(&mut self, now: Duration) {
        self.limit_bytes = BYTES_MIN;
        self.suspended_until = now + SUSPENSION;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE_BYTES: u64 = 64 << 10;

    /// The bytes that are admitted of a long series at this second.
    fn admitted(budget: &mut Budget, second: u64) -> u64 {
        (0..1000)
            .filter(|_| budget.admit(FILE_BYTES, Duration::from_secs(second)))
            .count() as u64
            * FILE_BYTES
    }

    #[test]
    fn occasional_files_wait_for_their_puts() {
        let mut budget = Budget::default();
        assert!(!(0..100).any(|file| budget.admit(FILE_BYTES, Duration::from_secs(2 * file))));
    }

    #[test]
    fn budget_grows_to_its_bound_and_begins_anew_after_a_setback() {
        let mut budget = Budget::default();
        for mebibytes in [1, 2, 4, 8, 8] {
            assert_eq!(admitted(&mut budget, 0), mebibytes << 20);
            budget.release(mebibytes << 20);
        }

        budget.suspend(Duration::ZERO);
        assert_eq!(admitted(&mut budget, 29), 0);
        assert_eq!(admitted(&mut budget, 30), BYTES_MIN);
    }
}
