//! The path's round trip without any queue.
//!
//! A longer route looks like a queue that never empties. The difference shows when the sender holds back: a queue then
//! shrinks, and a route does not.

use std::time::{Duration, Instant};

/// After this time a quiet moment measures the round trip anew.
const LIFETIME: Duration = Duration::from_secs(60);
/// A busy sender drains its queue if it has not seen the base for so many rounds.
const DOUBTFUL_ROUNDS_MAX: u32 = 256;
/// A wrong base lowers the rate. Below this share of the best, so many rounds are enough.
const SLOWED: (f64, u32) = (0.6, 16);
/// The least time between drains.
const DRAIN_PAUSE: Duration = Duration::from_secs(2);
/// Shorter round trips are mostly the machines' own delays.
const DRAINED_RTT_MIN: Duration = Duration::from_millis(10);
/// The share of the window in each round of a drain. It takes two rounds to see a share's effect.
const DRAIN_SHARES: [f64; 4] = [0.75, 0.75, 0.375, 0.375];
/// Round trips that differ by less are the same.
const NOISE_MIN: Duration = Duration::from_millis(2);

#[derive(Clone, Debug)]
pub(super) struct BaseRtt {
    value: Duration,
    /// The shortest round trip since `renewed`.
    next: Duration,
    renewed: Instant,
    /// When the value was last confirmed or tested, and the busy rounds since.
    checked: Instant,
    doubtful_rounds: u32,
    /// Each drain lowers it, because other flows may have taken their share for good.
    best_rate: f64,
    /// During a drain: the shortest round trip of each of its rounds so far.
    drain: Option<Vec<Duration>>,
}

impl BaseRtt {
    pub(super) fn new(now: Instant) -> BaseRtt {
        BaseRtt {
            value: Duration::MAX,
            next: Duration::MAX,
            renewed: now,
            checked: now,
            doubtful_rounds: 0,
            best_rate: 0.0,
            drain: None,
        }
    }

    pub(super) fn get(&self) -> Duration {
        self.value
    }

    /// The part of a round trip that was spent in queues; zero if that is too little to tell.
    pub(super) fn queue_in(&self, rtt: Duration) -> Duration {
        let queue = rtt.saturating_sub(self.value);
        if queue > NOISE_MIN { queue } else { Duration::ZERO }
    }

    /// During a drain, the share of its window that the sender may use.
    pub(super) fn drain_share(&self) -> Option<f64> {
        DRAIN_SHARES.get(self.drain.as_ref()?.len()).copied()
    }

    pub(super) fn sample(&mut self, rtt: Duration) {
        self.value = self.value.min(rtt);
        self.next = self.next.min(rtt);
    }

    /// True if the route has turned out to be longer. Only a busy round has a `rate`.
    pub(super) fn end_round(&mut self, now: Instant, least_rtt: Duration, rate: Option<f64>) -> bool {
        if self.queue_in(least_rtt).is_zero() || least_rtt < DRAINED_RTT_MIN {
            self.end_doubt(now);
        }

        if let Some(seen) = &mut self.drain {
            seen.push(least_rtt);
            let [_, fuller, _, emptier] = seen[..] else { return false };
            let is_route = fuller.abs_diff(emptier) <= NOISE_MIN.max(self.queue_in(emptier) / 8);
            if is_route {
                *self = BaseRtt::new(now);
                self.sample(fuller.min(emptier));
            }
            self.end_doubt(now);
            return is_route;
        }

        if let Some(rate) = rate {
            self.doubtful_rounds += 1;
            self.best_rate = self.best_rate.max(rate);
            let rounds_max = if rate < SLOWED.0 * self.best_rate { SLOWED.1 } else { DOUBTFUL_ROUNDS_MAX };
            if self.doubtful_rounds > rounds_max && now > self.checked + DRAIN_PAUSE {
                self.drain = Some(Vec::new());
                self.best_rate = rate.max(SLOWED.0 * self.best_rate);
            }
        } else if now > self.renewed + LIFETIME {
            self.value = std::mem::replace(&mut self.next, Duration::MAX);
            self.renewed = now;
        }
        false
    }

    fn end_doubt(&mut self, now: Instant) {
        self.checked = now;
        self.doubtful_rounds = 0;
        self.drain = None;
    }
}
