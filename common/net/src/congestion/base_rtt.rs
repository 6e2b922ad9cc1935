//! Estimates the *base* round-trip time (RTT): that of the path without any queue.
//!
//! The shortest RTT seen is a good estimate until the route gets longer, which looks like a queue that never empties.
//! The difference shows when the sender holds back: a queue then shrinks, and a route does not. So a busy sender that
//! has not seen the base for many rounds runs a *drain*: it uses 3/4 of its window for two rounds, then 3/8 for two
//! more. If the RTT is the same under both loads, it becomes the new base.
//!
//! A *round* lasts about one RTT. It is *busy* if the sender had enough data for the round's rate to be that of the
//! path.

use std::time::{Duration, Instant};

/// After this long, a round that is not busy replaces the base with the shortest RTT since the last replacement.
const LIFETIME: Duration = Duration::from_secs(60);
/// A drain starts once the base has not been seen for more than this many busy rounds.
const UNCONFIRMED_ROUNDS_MAX: u32 = 256;
/// A share of the best rate, and the number of rounds that replaces `UNCONFIRMED_ROUNDS_MAX` below that share. A base
/// that is too short lowers the rate, so a slowed sender drains sooner.
const SLOWED: (f64, u32) = (0.6, 16);
/// The least time between drains.
const DRAIN_PAUSE: Duration = Duration::from_secs(2);
/// Shorter RTTs cause no drain, because they are mostly the machines' own delays.
const DRAINED_RTT_MIN: Duration = Duration::from_millis(10);
/// The share of the window in each round of a drain. It takes two rounds to see a share's effect.
const DRAIN_SHARES: [f64; 4] = [0.75, 0.75, 0.375, 0.375];
/// RTTs that differ by no more than this count as equal.
const NOISE_MIN: Duration = Duration::from_millis(2);

#[derive(Clone, Debug)]
pub(super) struct BaseRtt {
    /// The base; `Duration::MAX` until the first sample.
    value: Duration,
    /// The shortest round trip since `renewed`.
    next: Duration,
    /// When the current `LIFETIME` began.
    renewed: Instant,
    /// When the base was last seen, or tested by a drain.
    checked: Instant,
    /// The busy rounds since `checked`.
    unconfirmed_rounds: u32,
    /// The highest rate of a busy round, in bytes per second. Each drain lowers it, because other flows may have taken
    /// their share for good.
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
            unconfirmed_rounds: 0,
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

    /// Ends a round whose shortest RTT was `least_rtt`. Only a busy round has a `rate`. Returns true if a drain has
    /// shown that the route is longer, and has replaced the base.
    pub(super) fn end_round(&mut self, now: Instant, least_rtt: Duration, rate: Option<f64>) -> bool {
        if self.queue_in(least_rtt).is_zero() || least_rtt < DRAINED_RTT_MIN {
            self.mark_checked(now);
        }

        if let Some(seen) = &mut self.drain {
            seen.push(least_rtt);
            // The second round at each share of the window is the one that shows its effect.
            let [_, fuller, _, emptier] = seen[..] else {
                return false;
            };
            let is_route = fuller.abs_diff(emptier) <= NOISE_MIN.max(self.queue_in(emptier) / 8);
            if is_route {
                *self = BaseRtt::new(now);
                self.sample(fuller.min(emptier));
            }
            self.mark_checked(now);
            return is_route;
        }

        if let Some(rate) = rate {
            self.unconfirmed_rounds += 1;
            self.best_rate = self.best_rate.max(rate);
            let rounds_max = if rate < SLOWED.0 * self.best_rate {
                SLOWED.1
            } else {
                UNCONFIRMED_ROUNDS_MAX
            };
            if self.unconfirmed_rounds > rounds_max && now > self.checked + DRAIN_PAUSE {
                self.drain = Some(Vec::new());
                self.best_rate = rate.max(SLOWED.0 * self.best_rate);
            }
        } else if now > self.renewed + LIFETIME {
            self.value = std::mem::replace(&mut self.next, Duration::MAX);
            self.renewed = now;
        }
        false
    }

    fn mark_checked(&mut self, now: Instant) {
        self.checked = now;
        self.unconfirmed_rounds = 0;
        self.drain = None;
    }
}
