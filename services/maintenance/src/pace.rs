//! Keeps background work within a rate.

use std::time::Duration;

use cluster::units::ByteSize;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A rate that several workers share.
pub struct Pace {
    bytes_per_second: u64,
    /// The time until which the rate is used up.
    used_until: Mutex<Instant>,
}

impl Pace {
    pub fn new(rate: ByteSize) -> Pace {
        Pace {
            bytes_per_second: rate.0.max(1),
            used_until: Mutex::new(Instant::now()),
        }
    }

    pub fn bytes_per_second(&self) -> u64 {
        self.bytes_per_second
    }

    /// Reserves `bytes` of the rate, and returns how long the caller must wait before it transfers them.
    pub fn reserve(&self, bytes: u64) -> Duration {
        let (mut used_until, now) = (self.used_until.lock(), Instant::now());
        let start = now.max(*used_until);
        *used_until = start + Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        start - now
    }
}
