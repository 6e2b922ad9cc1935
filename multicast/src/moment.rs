//! Moments: a logical time over all groups, each value of which is a consistent state.
//!
//! A command's moment is the same in all its destinations, and at least that of each of its causes. Moments travel in
//! [vector clocks](crate::ids::VectorClock), so causality through clients counts too.
//!
//! A group begins a new moment with each *beat*, a log record that its primary appends periodically.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::time::Time;

/// The low bits of a moment, which count within a second.
const COUNTER_BITS: u32 = 16;
/// A group accepts any moment from a client up to this value: beyond the year 30,000, and far below an overflow.
const CARRIED_MAX: u64 = 1 << 56;
/// Beyond `CARRIED_MAX`, a group accepts a client's moment up to this much above its own.
const CARRIED_LEAD_MAX: u64 = 1 << 20;

/// A Unix second shifted left by 16 bits, plus a counter. After a wrong clock it may be far ahead of the time, so no age
/// may be computed from it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Moment(pub u64);

impl Moment {
    /// The moment of a group that has never had a beat.
    pub const ZERO: Moment = Moment(0);
    /// Later than all others.
    pub const MAX: Moment = Moment(u64::MAX);

    /// The first moment of the second that contains `time`.
    #[must_use]
    pub fn of_second(time: Time) -> Moment {
        Moment((time.0 / 1_000_000_000) << COUNTER_BITS)
    }

    /// The Unix second in which the moment lies, unless clocks were wrong.
    #[must_use]
    pub fn second(self) -> u64 {
        self.0 >> COUNTER_BITS
    }

    /// The moment that is this many seconds later.
    #[must_use]
    pub fn after_seconds(self, seconds: u64) -> Moment {
        Moment(self.0.saturating_add(seconds.saturating_mul(1 << COUNTER_BITS)))
    }

    /// The moment after this one.
    #[must_use]
    pub fn next(self) -> Moment {
        Moment(self.0.saturating_add(1))
    }

    /// The moment before this one.
    #[must_use]
    pub fn previous(self) -> Moment {
        Moment(self.0.saturating_sub(1))
    }

    /// Caps a client's moment at what a group whose moment is `own` accepts, so that no client can exhaust the numbers.
    pub(crate) fn carried_to(self, own: Moment) -> Moment {
        Moment(self.0.min(CARRIED_MAX.max(own.0.saturating_add(CARRIED_LEAD_MAX))))
    }
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0 >> COUNTER_BITS, self.0 & ((1 << COUNTER_BITS) - 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_cannot_exhaust_the_numbers() {
        let today = Moment::of_second(Time(1_800_000_000_500_000_000));
        assert_eq!(today.to_string(), "1800000000.0");
        assert_eq!(today.carried_to(Moment::ZERO), today);
        let highest = Moment::MAX.carried_to(today);
        assert_eq!(highest, Moment(CARRIED_MAX));
        assert_eq!(Moment::MAX.carried_to(highest), Moment(CARRIED_MAX + CARRIED_LEAD_MAX));
    }
}
