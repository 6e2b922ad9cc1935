//! Adaptive limits on a bucket's concurrent requests and puts (additive increase, multiplicative decrease).
//!
//! All requests share one link. On a slow one, many concurrent blobs may all time out where one after the other would
//! have succeeded. A store may also throttle. So a timeout or throttling halves the concurrency, and each normal
//! response raises the limit by one.

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout_at};

/// A semaphore whose number of permits adapts between one and `max`.
pub(crate) struct ConcurrencyLimiter {
    turns: Semaphore,
    /// The current limit: permits taken plus permits free.
    now: Mutex<usize>,
    max: usize,
    /// When a request last succeeded.
    last_success: Mutex<Option<Instant>>,
}

impl ConcurrencyLimiter {
    /// At most `max` at once, and at least one.
    pub(crate) fn new(max: usize) -> ConcurrencyLimiter {
        let max = max.clamp(1, Semaphore::MAX_PERMITS);
        ConcurrencyLimiter {
            turns: Semaphore::new(max),
            now: Mutex::new(max),
            max,
            last_success: Mutex::default(),
        }
    }

    /// Waits for a permit. `until` gives the deadline, which may move while other requests succeed.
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

    pub(crate) fn record_success(&self) {
        *self.last_success.lock() = Some(Instant::now());
    }

    /// The time of the last success, or `begun` if that is later.
    pub(crate) fn idle_since(&self, begun: Instant) -> Instant {
        (*self.last_success.lock()).map_or(begun, |last_success| last_success.max(begun))
    }

    /// The current limit.
    #[cfg(test)]
    pub(crate) fn now(&self) -> usize {
        *self.now.lock()
    }

    /// Releases the permit of a request that was answered in time, and raises the limit by one.
    pub(crate) fn increase(&self, _turn: SemaphorePermit<'_>) {
        let mut now = self.now.lock();
        if *now < self.max {
            *now += 1;
            self.turns.add_permits(1);
        }
    }

    /// Releases the permit of a slow or throttled request, and lowers the limit towards half the requests in flight.
    pub(crate) fn decrease(&self, turn: SemaphorePermit<'_>) {
        let mut now = self.now.lock();

        // Only free permits and this request's own can be withdrawn now. Later failures lower the limit further.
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
            assert_eq!(
                (*limiter.now.lock(), limiter.turns.available_permits()),
                (expected, expected)
            );
        }
        for _ in 0..100 {
            limiter.increase(limiter.turn(until).await.unwrap());
        }
        assert_eq!(limiter.turns.available_permits(), 32);
    }
}
