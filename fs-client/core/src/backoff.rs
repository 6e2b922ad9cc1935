//! The pauses between the attempts of one call.

use std::time::Duration;

/// The first pauses are short, because a hand-over of the primary takes only some dozens of milliseconds.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// This many pauses last at most `PAUSE_MIN`.
const SHORT_PAUSES: u32 = 6;
/// Later pauses double up to this limit, so that clients neither flood an election nor learn its result late.
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// Most attempts in a row without a pause. Otherwise two replicas that name each other as primary would be asked in a
/// busy loop.
const IMMEDIATE_MAX: u32 = 2;

/// Exponential backoff with jitter.
#[derive(Debug, Default)]
pub struct Backoff {
    /// The number of pauses so far.
    pauses: u32,
    /// The number of consecutive attempts that have asked for no pause.
    immediate: u32,
}

impl Backoff {
    /// The upper bound of the next pause.
    #[must_use]
    pub fn longest(&self) -> Duration {
        let doublings = self.pauses.saturating_sub(SHORT_PAUSES - 1);
        PAUSE_MIN.saturating_mul(2_u32.saturating_pow(doublings)).min(PAUSE_MAX)
    }

    /// The pause after a failed attempt. `at_once` asks for no pause. `jitter` is a random number that shortens the
    /// pause by up to half, so that waiting clients do not return together.
    pub fn pause(&mut self, at_once: bool, jitter: u16) -> Duration {
        self.immediate = if at_once { self.immediate.saturating_add(1) } else { 0 };
        if (1..=IMMEDIATE_MAX).contains(&self.immediate) {
            return Duration::ZERO;
        }
        let longest = self.longest();
        self.pauses = self.pauses.saturating_add(1);
        longest - longest / 2 * u32::from(jitter) / u32::from(u16::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_stay_short_at_first_and_then_double_up_to_a_bound() {
        let mut backoff = Backoff::default();
        let pauses: Vec<u128> = (0..100).map(|_| backoff.pause(false, 0).as_millis()).collect();
        assert_eq!(pauses[..11], [10, 10, 10, 10, 10, 10, 20, 40, 80, 160, 200]);
        assert_eq!(backoff.pause(false, u16::MAX), PAUSE_MAX / 2);
    }

    #[test]
    fn only_two_attempts_in_a_row_go_without_a_pause() {
        let mut backoff = Backoff::default();
        let pauses = [true, true, true, false, true].map(|at_once| backoff.pause(at_once, 0).as_millis());
        assert_eq!(pauses, [0, 0, 10, 10, 0]);
    }
}
