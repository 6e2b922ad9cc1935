//! The pauses between the attempts of something that fails.
//!
//! Attempts at a fixed rate keep a struggling server busy, and clients that have failed together come back together. So
//! each pause is twice as long as the last, up to a limit, and a random part of it is left out. The caller brings the
//! random number and does the waiting, so that a core can use this and a seed replays it.

use std::time::Duration;

/// A series of pauses that double up to a limit.
#[derive(Clone, Debug)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
    limit: Duration,
}

impl Backoff {
    /// A series that begins with `first`, and grows to `limit`.
    #[must_use]
    pub fn new(first: Duration, limit: Duration) -> Backoff {
        Backoff {
            first,
            longest: first,
            limit,
        }
    }

    /// Begins the series again, after a success.
    pub fn reset(&mut self) {
        self.longest = self.first;
    }

    /// The upper bound of the next pause.
    #[must_use]
    pub fn longest(&self) -> Duration {
        self.longest
    }

    /// The next pause without jitter.
    pub fn next_full_pause(&mut self) -> Duration {
        let pause = self.longest;
        self.longest = pause.saturating_mul(2).min(self.limit);
        pause
    }

    /// The next pause, [`shortened`] by the random number `jitter`.
    pub fn next_pause(&mut self, jitter: u16) -> Duration {
        shortened(self.next_full_pause(), jitter)
    }
}

/// Shortens a pause by up to half, in proportion to `jitter`.
#[must_use]
pub fn shortened(pause: Duration, jitter: u16) -> Duration {
    pause - (pause / 2).saturating_mul(jitter.into()) / u32::from(u16::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_limit_until_a_reset() {
        let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(50));
        for millis in [10, 20, 40, 50, 50] {
            assert_eq!(backoff.longest(), Duration::from_millis(millis));
            assert_eq!(backoff.next_full_pause(), Duration::from_millis(millis));
        }
        backoff.reset();
        assert_eq!(backoff.next_full_pause(), Duration::from_millis(10));
    }

    #[test]
    fn jitter_shortens_one_pause_by_up_to_half() {
        let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(50));
        assert_eq!(backoff.next_pause(u16::MAX), Duration::from_millis(5));
        assert_eq!(backoff.next_pause(0), Duration::from_millis(20));
    }
}
