//! How many requests a bucket gets at once, and how many of them put blobs. All share one line: on a narrow one many blobs at a time may each
//! take too long, where one after the other would have arrived. And a store that is asked too much says so. So when one takes too long, or is
//! refused for that reason, there are half as many at once, and one more for each that is answered as it should be.

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout_at};

/// See the module.
pub(crate) struct ConcurrencyLimiter {
    turns: Semaphore,
    /// How many turns there are now, taken or free.
    now: Mutex<usize>,
    max: usize,
    /// When the last one was answered as it should be.
    last_success: Mutex<Option<Instant>>,
}

impl ConcurrencyLimiter {
    /// At most `max` at once, and at least one.
    pub(crate) fn new(max: usize) -> ConcurrencyLimiter {
        let max = max.clamp(1, Semaphore::MAX_PERMITS);
        ConcurrencyLimiter { turns: Semaphore::new(max), now: Mutex::new(max), max, last_success: Mutex::default() }
    }

    /// Waits for a turn until `until`, which may move while others arrive.
    pub(crate) async fn turn(&self, until: impl Fn() -> Instant) -> Option<SemaphorePermit<'_>> {
        let turn = self.turns.acquire();
        tokio::pin!(turn);
        loop {
            let end = until();
            match timeout_at(end, &mut turn).await {
                Ok(turn) => return turn.ok(),
                Err(_) if until() > end => {}
                Err(_) => return None,
            }
        }
    }

    /// One has arrived.
    pub(crate) fn record_success(&self) {
        *self.last_success.lock() = Some(Instant::now());
    }

    /// Since when nothing has arrived, for one that began then.
    pub(crate) fn idle_since(&self, begun: Instant) -> Instant {
        (*self.last_success.lock()).map_or(begun, |last_success| last_success.max(begun))
    }

    /// How many there may be at once now.
    #[cfg(test)]
    pub(crate) fn now(&self) -> usize {
        *self.now.lock()
    }

    /// What had this turn was answered in time.
    pub(crate) fn increase(&self, _turn: SemaphorePermit<'_>) {
        let mut now = self.now.lock();
        if *now < self.max {
            *now += 1;
            self.turns.add_permits(1);
        }
    }

    /// It was not.
    pub(crate) fn decrease(&self, turn: SemaphorePermit<'_>) {
        let mut now = self.now.lock();
        let busy = now.saturating_sub(self.turns.available_permits());
        let surplus = now.saturating_sub((busy / 2).max(1));
        *now -= self.turns.forget_permits(surplus);
        if *now > (busy / 2).max(1) {
            turn.forget();
            *now -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn requests_that_take_too_long_leave_fewer_at_once_and_answers_bring_them_back() {
        let limiter = ConcurrencyLimiter::new(32);
        let until = || Instant::now() + std::time::Duration::from_secs(1);
        let mut turns = Vec::new();
        for _ in 0..8 {
            turns.push(limiter.turn(until).await.unwrap());
        }
        limiter.decrease(turns.pop().unwrap());
        assert_eq!((*limiter.now.lock(), limiter.turns.available_permits()), (7, 0));
        turns.into_iter().for_each(|turn| limiter.decrease(turn));
        assert_eq!((*limiter.now.lock(), limiter.turns.available_permits()), (1, 1));
        for expected in [2, 3, 4] {
            limiter.increase(limiter.turn(until).await.unwrap());
            assert_eq!((*limiter.now.lock(), limiter.turns.available_permits()), (expected, expected));
        }
        for _ in 0..100 {
            limiter.increase(limiter.turn(until).await.unwrap());
        }
        assert_eq!(limiter.turns.available_permits(), 32);
    }
}
