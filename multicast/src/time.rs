//! Time as supplied by the driver.

use std::ops::Add;

/// Nanoseconds since the Unix epoch, as the driver reads them. The core never asks a clock.
///
/// The driver reads the wall clock once at start and adds monotonic time to it, so that its `Time` never goes back; the
/// core uses the latest time that it has been given.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(pub u64);

impl Time {
    /// This time plus `duration_ms`.
    #[must_use]
    pub fn after_ms(self, duration_ms: u64) -> Time {
        self + duration_ms.saturating_mul(1_000_000)
    }

    /// How many whole milliseconds have passed since `earlier`; zero if it is later.
    #[must_use]
    pub fn ms_since(self, earlier: Time) -> u64 {
        self.0.saturating_sub(earlier.0) / 1_000_000
    }

    /// By how many nanoseconds this time is later than `other`; negative if it is earlier.
    #[must_use]
    pub fn ns_ahead_of(self, other: Time) -> i64 {
        let distance = i64::try_from(self.0.abs_diff(other.0)).unwrap_or(i64::MAX);
        if self < other { -distance } else { distance }
    }
}

impl Add<u64> for Time {
    type Output = Time;

    fn add(self, duration_ns: u64) -> Time {
        Time(self.0.saturating_add(duration_ns))
    }
}
