//! The node's clock: the wall clock at start, plus the time that has passed since, as measured by the machine's
//! time since boot.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use multicast::Time;
use net::since_boot;

/// A monotonic clock that ignores changes to the wall clock. It keeps running while the machine is suspended, as the
/// other members' clocks do.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// The time since the machine's boot when this clock started.
    start: Duration,
    /// The wall clock at that instant, in nanoseconds since the Unix epoch.
    start_ns: u64,
}

impl Clock {
    /// Reads the wall clock.
    pub fn start() -> Clock {
        Clock::start_at(SystemTime::now())
    }

    /// Starts from a given reading of the wall clock.
    pub fn start_at(wall: SystemTime) -> Clock {
        let since = wall.duration_since(UNIX_EPOCH).unwrap_or_default();
        Clock {
            start: since_boot(),
            start_ns: u64::try_from(since.as_nanos()).unwrap_or(u64::MAX),
        }
    }

    /// By how many nanoseconds this clock is ahead of the wall clock, which may have been set since the start.
    pub fn ahead_of_wall_ns(&self) -> i64 {
        self.now().ns_ahead_of(Clock::start().now())
    }

    /// The current time.
    pub fn now(&self) -> Time {
        let elapsed = u64::try_from(self.elapsed().as_nanos()).unwrap_or(u64::MAX);
        Time(self.start_ns.saturating_add(elapsed))
    }

    /// Milliseconds since [`Clock::start`].
    pub fn uptime_ms(&self) -> u64 {
        u64::try_from(self.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn elapsed(&self) -> Duration {
        since_boot().saturating_sub(self.start)
    }
}
