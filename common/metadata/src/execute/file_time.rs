//! File times after a wrong clock.
//!
//! An update's time is normally its timestamp in the log. Timestamps never go back, so after clocks that were a month
//! ahead they stand still for a month. Meanwhile the primary logs *beats*, which are records with its clock's time, and
//! updates take their time from the last beat. This state is called a *correction*.

use multicast::Context;

use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::rows::{self, Correction, keys};
use crate::wire::types::{Attr, TimeNs};
use crate::wire::values::InodeRow;

/// A time that is further ahead of the nodes' clocks comes from a wrong clock.
pub const LEAD_NS_MAX: u64 = 60_000_000_000;

impl Namespace<'_> {
    /// True while file times come from beats.
    #[must_use]
    pub fn corrects_time(&self) -> bool {
        self.correction.is_some()
    }

    /// Begins, continues or ends the correction at a beat. Four times are involved:
    ///
    /// - `beat.timestamp`: the log's timestamp, which a wrong clock may have pushed ahead.
    /// - `beat.time_ns`: the primary's clock when it logged the beat.
    /// - `time`: the same clock reading, as a `TimeNs`.
    /// - `self.now`: the file time that the previous beat gives to this log entry; outside a correction, `time`.
    pub(crate) fn correct_time(&mut self, beat: &Context, time: TimeNs) -> Result<(), Error> {
        // A correction lasts until the clocks have caught up with the timestamps, or file times would jump ahead.
        let tolerated = if self.corrects_time() { 0 } else { LEAD_NS_MAX };
        if beat.timestamp.0 <= beat.time_ns.saturating_add(tolerated) {
            // The timestamps are right. End the correction, if there is one, and delete its row.
            return self
                .correction
                .take()
                .map_or(Ok(()), |_| self.remove(&keys::correction()));
        }
        // A new primary's clock may be slightly behind its predecessor's. Such a small step back is ignored.
        let is_near = self.now.0.abs_diff(time.0) <= LEAD_NS_MAX;
        let correction = Correction {
            time: if is_near { time.max(self.now) } else { time },
            index: beat.index,
        };
        self.correction = Some(correction);
        self.put(keys::correction(), rows::encode(&correction))
    }

    /// True for a stored time that the wrong clock has given: during a correction, one that is more than `LEAD_NS_MAX`
    /// ahead of the last beat. `self.correction` holds that beat's time and log index.
    pub(crate) fn is_wrong_time(&self, time: TimeNs) -> bool {
        self.correction
            .is_some_and(|beat| time.0 > beat.time.0.saturating_add_unsigned(LEAD_NS_MAX))
    }

    /// Returns the `Touch` with which the executing command sets an inode's times to `now`.
    pub(crate) fn touch(&self, now: TimeNs) -> Touch {
        Touch {
            now,
            is_corrected: self.command.is_time_corrected,
        }
    }
}

/// Sets an inode's times. The result depends only on the row and the command, so that all destinations agree on it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Touch {
    /// The command's time.
    now: TimeNs,
    /// `now` comes from a beat: one of the command's groups is in a correction.
    is_corrected: bool,
}

impl Touch {
    /// Advances `ctime`.
    pub(crate) fn changed(self, attr: &mut Attr) {
        if self.replaces(attr.ctime) {
            attr.ctime = self.now;
        }
    }

    /// Advances `mtime` and `ctime`.
    pub(crate) fn modified(self, row: &mut InodeRow) {
        // Programs can set `mtime` to any value, so compare with `row.modified`: when an update last set it.
        if self.replaces(row.modified) {
            // `false`: the time is not in the *next era*, which is how times after the year 2262 are stored.
            row.attr.set_modified(self.now, false);
            row.modified = self.now;
        }
        self.changed(&mut row.attr);
    }

    /// Commands may execute out of the order of their times, so the later time wins, unless a wrong clock gave it.
    fn replaces(self, stored: TimeNs) -> bool {
        self.now >= stored || (self.is_corrected && stored.0 > self.now.0.saturating_add_unsigned(LEAD_NS_MAX))
    }
}
