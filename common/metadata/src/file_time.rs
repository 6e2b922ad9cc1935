//! File times after a wrong clock.
//!
//! An update's time is normally its timestamp. Timestamps never go back, so after clocks that were a month ahead they
//! stand still for a month. Meanwhile the primary logs beats, and updates take their time from the last one.

use multicast::Context;
use multicast::ids::LogIndex;
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::namespace::Namespace;
use crate::rows::InodeRow;
use crate::store::StoreMut;
use crate::types::TimeNs;
use crate::{keys, rows};

/// A time that is further ahead of the nodes' clocks comes from a wrong clock.
pub const LEAD_NS_MAX: u64 = 60_000_000_000;

/// The last beat of a group whose timestamps are wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Correction {
    /// Its time.
    pub time: TimeNs,
    /// Its place in the log.
    pub index: LogIndex,
}

impl Correction {
    /// Each entry adds a nanosecond, so that programs notice every change.
    pub(crate) fn time_at(self, index: LogIndex) -> TimeNs {
        TimeNs(self.time.0.saturating_add_unsigned(index.0.saturating_sub(self.index.0)))
    }
}

impl<S: StoreMut> Namespace<S> {
    /// True while file times come from beats.
    #[must_use]
    pub fn corrects_time(&self) -> bool {
        self.correction.is_some()
    }

    /// Begins, continues or ends the correction at a beat.
    pub(crate) fn correct_time(&mut self, beat: &Context, time: TimeNs) -> Result<(), Error> {
        // Once begun, it lasts until the clocks have caught up, or times would jump ahead.
        let tolerated = if self.corrects_time() { 0 } else { LEAD_NS_MAX };
        if beat.timestamp.0 <= beat.time_ns.saturating_add(tolerated) {
            return self.correction.take().map_or(Ok(()), |_| self.remove(&keys::correction()));
        }
        // A new primary's clock may be slightly behind the last one's.
        let is_near = self.now.0.abs_diff(time.0) <= LEAD_NS_MAX;
        let correction = Correction { time: if is_near { time.max(self.now) } else { time }, index: beat.index };
        self.correction = Some(correction);
        self.put(keys::correction(), rows::encode(&correction))
    }

    /// True for a stored time that the wrong clock has given.
    pub(crate) fn is_wrong_time(&self, time: TimeNs) -> bool {
        self.correction.is_some_and(|beat| time.0 > beat.time.0.saturating_add_unsigned(LEAD_NS_MAX))
    }

    /// Updates only advance these two times, so wrong ones go back to before any update that is under way.
    pub(crate) fn without_wrong_times(&self, mut row: InodeRow) -> InodeRow {
        for time in [&mut row.modified, &mut row.attr.ctime] {
            if let Some(beat) = self.correction.filter(|_| self.is_wrong_time(*time)) {
                *time = TimeNs(beat.time.0.saturating_sub_unsigned(LEAD_NS_MAX));
            }
        }
        row
    }
}
