//! The pauses between the attempts of one call.

use std::time::Duration;

use backoff::{Backoff, shortened};

/// The first pauses are short, because a hand-over of the primary takes only some dozens of milliseconds.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// This many pauses last at most `PAUSE_MIN`.
const SHORT_PAUSES: u32 = 6;
/// Later pauses double up to this limit, so that clients neither flood an election nor learn its result late.
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// Most attempts in a row without a pause. Otherwise two replicas that name each other as primary would be asked in a
/// busy loop.
const IMMEDIATE_MAX: u32 = 2;

/// The pauses of one call: none after a redirection, some short ones, and then a backoff.
#[derive(Debug)]
pub struct CallPauses {
    /// The short pauses that remain before the backoff begins.
    short_left: u32,
    backoff: Backoff,
    /// The number of consecutive attempts that have asked for no pause.
    immediate: u32,
}

impl Default for CallPauses {
    fn default() -> CallPauses {
        CallPauses {
            short_left: SHORT_PAUSES,
            backoff: Backoff::new(2 * PAUSE_MIN, PAUSE_MAX),
            immediate: 0,
        }
    }
}

impl CallPauses {
    /// The upper bound of the next pause.
    #[must_use]
    pub fn longest(&self) -> Duration {
        if self.short_left > 0 {
            PAUSE_MIN
        } else {
            self.backoff.longest()
        }
    }

    /// The pause after a failed attempt. `at_once` asks for no pause. `jitter` is a random number that shortens the
    /// pause by up to half, so that waiting clients do not return together.
    pub fn pause(&mut self, at_once: bool, jitter: u16) -> Duration {
        self.immediate = if at_once { self.immediate.saturating_add(1) } else { 0 };
        if (1..=IMMEDIATE_MAX).contains(&self.immediate) {
            return Duration::ZERO;
        }
        if self.short_left > 0 {
            self.short_left -= 1;
            return shortened(PAUSE_MIN, jitter);
        }
        self.backoff.next_pause(jitter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_stay_short_at_first_and_then_double_up_to_a_bound() {
        let mut call = CallPauses::default();
        let pauses: Vec<u128> = (0..100).map(|_| call.pause(false, 0).as_millis()).collect();
        assert_eq!(pauses[..11], [10, 10, 10, 10, 10, 10, 20, 40, 80, 160, 200]);
        assert_eq!(call.pause(false, u16::MAX), PAUSE_MAX / 2);
    }

    #[test]
    fn only_two_attempts_in_a_row_go_without_a_pause() {
        let mut call = CallPauses::default();
        let pauses = [true, true, true, false, true].map(|at_once| call.pause(at_once, 0).as_millis());
        assert_eq!(pauses, [0, 0, 10, 10, 0]);
    }
}
