//! Congestion control for lines that lose packets without being full.
//!
//! Cubic takes each loss for congestion, so at 140 ms and 1 % of loss it sends about 1 Mbit/s. quinn's BBR has no
//! pacing of its own, and its estimate never falls. This controller is Cubic with two bounds on its window.
//!
//! The *floor* is the least window: the bytes that the path has recently delivered within its shortest round trip. That
//! much fits the path without any queue. The floor yields when a queue [overflows](overflow), so that Cubic competes
//! with other flows.
//!
//! The *cap* is the most that Cubic gets while this flow is alone on the line. It keeps the queue short, because
//! clients' calls wait in that queue too. A long queue that persists is another flow's, and lifts the cap for a while
//! (a *contest*).
//!
//! Both bounds are updated after each *round*, which lasts about one round trip. During *startup*, until the path is
//! first found full, the floor grows quickly and there is no cap.

mod base_rtt;
#[cfg(test)]
mod model;
mod overflow;
#[cfg(test)]
mod tests;

use std::any::Any;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;

use base_rtt::BaseRtt;
use overflow::Overflows;

/// The path's rate is the best of this many rounds, one of which probes for more.
const ROUNDS_PER_PROBE: usize = 8;
/// The factor by which a probing round raises the floor.
const PROBE_GAIN: f64 = 1.25;
/// The factor on the floor during startup. A round's rate shows only the window of the round before, so the floor grows
/// by the square root of this factor per round.
const STARTUP_GAIN: f64 = 3.0;
/// The path is full when this many rounds in a row have gained less than `PROBE_GAIN`.
const FLAT_ROUNDS_MAX: u32 = 3;
/// A round that loses more than this share has overrun a queue.
const LOSS_MAX: f64 = 0.1;
/// The share of the best rate that remains after such an overrun, unless the round's own rate was higher.
const BACKOFF: f64 = 0.7;
/// Fewer lost bytes in a round can be chance.
const LOST_BYTES_MIN: u64 = 8 << 10;
/// The peer acknowledges several datagrams at once, so the window must hold those too.
const ALLOWANCE_BYTES: f64 = 16_384.0;
/// The most that this flow queues, unless others fill the queue anyway.
const QUEUE_MAX: Duration = Duration::from_millis(50);
/// A queueing delay and a number of rounds. A queue that exceeds both is another flow's, which would take the whole
/// line if this flow yielded.
const FOREIGN_QUEUE: (Duration, u32) = (Duration::from_millis(75), 4);
/// Cubic competes for this long before it looks again whether it is alone.
const CONTEST: Duration = Duration::from_secs(30);

/// Makes a controller for each path.
pub(crate) struct Factory {
    pub(crate) initial_window_bytes: u64,
}

impl ControllerFactory for Factory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let mut cubic = CubicConfig::default();
        cubic.initial_window(self.initial_window_bytes);
        Box::new(FlooredCubic {
            cubic: Arc::new(cubic).build(now, mtu),
            floor: Floor::new(now, self.initial_window_bytes),
        })
    }
}

struct FlooredCubic {
    cubic: Box<dyn Controller>,
    floor: Floor,
}

impl Controller for FlooredCubic {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        // A window that is not used must not grow.
        let is_capped = self.window() < self.cubic.window();
        self.cubic.on_ack(now, sent, bytes, app_limited || is_capped, rtt);
        self.floor.on_ack(now, sent, bytes, app_limited);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
        self.floor.on_loss(lost_bytes, is_persistent);
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.cubic.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        self.floor.window(self.cubic.window())
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(FlooredCubic {
            cubic: self.cubic.clone_box(),
            floor: self.floor.clone(),
        })
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

/// The measurements of one round, which lasts until a packet that was sent after its start is acknowledged.
#[derive(Clone, Debug)]
struct Round {
    began: Instant,
    acknowledged: u64,
    lost: u64,
    least_rtt: Duration,
    /// The shortest round trip beside a loss.
    loss_rtt: Option<Duration>,
    /// The sender had more to send than the window allowed, so the round's rate is the path's.
    was_limited: bool,
    /// A router has marked a packet instead of dropping it.
    was_marked: bool,
}

impl Round {
    fn new(began: Instant) -> Round {
        Round {
            began,
            acknowledged: 0,
            lost: 0,
            least_rtt: Duration::MAX,
            loss_rtt: None,
            was_limited: false,
            was_marked: false,
        }
    }
}

#[derive(Clone, Debug)]
struct Floor {
    /// The floor, before `overflows` limits it.
    bytes: u64,
    round: Round,
    /// The rates of the latest rounds that tell anything about the path, in bytes per second.
    rates: VecDeque<f64>,
    /// The rounds that have added to `rates` since the last overrun. It times the probes.
    rounds: usize,
    base_rtt: BaseRtt,
    latest_ack: Instant,
    latest_rtt: Duration,
    overflows: Overflows,
    /// Until the path is found full: the last rate that was a gain, and the rounds since.
    startup: Option<(f64, u32)>,
    /// The most that Cubic gets.
    cap: u64,
    /// The latest rounds in a row that have met a long queue.
    queued_rounds: u32,
    /// Until this time the flow competes with others, and has no cap.
    contest_ends: Instant,
}

impl Floor {
    fn new(now: Instant, bytes: u64) -> Floor {
        Floor {
            bytes,
            round: Round::new(now),
            rates: VecDeque::new(),
            rounds: 0,
            base_rtt: BaseRtt::new(now),
            latest_ack: now,
            latest_rtt: Duration::ZERO,
            overflows: Overflows::default(),
            startup: Some((0.0, 0)),
            cap: u64::MAX,
            queued_rounds: 0,
            contest_ends: now,
        }
    }

    fn window(&self, of_cubic: u64) -> u64 {
        // A window below one datagram would never open again: nothing is sent, so nothing is acknowledged.
        let cap = self.cap.max(ALLOWANCE_BYTES as u64);
        let window = of_cubic.min(cap).max(self.overflows.limit(self.bytes));
        let Some(share) = self.base_rtt.drain_share() else {
            return window;
        };

        let drained = share * window as f64;
        window.min(drained.max(ALLOWANCE_BYTES) as u64)
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool) {
        let rtt = now.saturating_duration_since(sent);
        self.base_rtt.sample(rtt);
        // Of the packets in one acknowledgement, only the last has not waited for it.
        if std::mem::replace(&mut self.latest_ack, now) < now {
            self.overflows.sample(now, self.latest_rtt);
        }
        self.latest_rtt = rtt;
        self.round.acknowledged += bytes;
        self.round.least_rtt = self.round.least_rtt.min(rtt);
        self.round.was_limited |= !app_limited;
        if sent > self.round.began {
            let round = std::mem::replace(&mut self.round, Round::new(now));
            self.end_round(&round, now, rtt);
        }
    }

    fn on_loss(&mut self, bytes: u64, is_persistent: bool) {
        // A gap is acknowledged at once, so the latest round trip is that of the lost packet's neighbour.
        self.round.loss_rtt = Some(self.round.loss_rtt.unwrap_or(Duration::MAX).min(self.latest_rtt));

        self.round.lost += bytes;
        // A congestion event without lost bytes is an ECN mark.
        self.round.was_marked |= bytes == 0;
        // Nothing has got through for several round trips, so nothing is known about the path.
        if is_persistent {
            (self.bytes, self.cap, self.startup) = (0, u64::MAX, Some((0.0, 0)));
            self.rates.clear();
            // What the outage has swallowed says nothing about a queue.
            self.round = Round::new(self.round.began);
        }
    }

    fn best_rate(&self) -> f64 {
        self.rates.iter().copied().fold(0.0, f64::max)
    }

    fn end_round(&mut self, round: &Round, now: Instant, rtt: Duration) {
        let length = now.saturating_duration_since(round.began);
        let rate = round.acknowledged as f64 / length.max(Duration::from_micros(1)).as_secs_f64();
        let loss = round.lost as f64 / (round.lost + round.acknowledged).max(1) as f64;
        let is_overrun = round.was_marked || (loss > LOSS_MAX && round.lost >= LOST_BYTES_MIN);

        // A round is *telling* if its rate is that of the path. A round that has waited for the sender's data gives
        // only a lower bound.
        let is_filled = round.acknowledged + round.lost >= self.overflows.limit(self.bytes) / 2;
        let is_telling = round.was_limited && length < 2 * rtt && is_filled && self.base_rtt.drain_share().is_none();

        if self
            .base_rtt
            .end_round(now, round.least_rtt, is_telling.then_some(rate))
        {
            // The old round trip has held the rate down.
            self.startup = Some((0.0, 0));
        }
        let queue = self.base_rtt.queue_in(round.least_rtt);
        if let Some(rtt) = round.loss_rtt.filter(|_| round.was_limited) {
            let is_full = !self.base_rtt.queue_in(rtt).is_zero() && self.overflows.is_unusually_long(rtt);
            self.overflows.on_lossy_round(is_full, self.bytes);
        }

        // Update the estimate of the rate. An overrun replaces all earlier samples, and ends startup.
        if is_overrun {
            let remaining = rate
                .max(self.best_rate() * BACKOFF)
                .min(self.bytes as f64 / self.base_rtt.get().as_secs_f64());
            (self.rates, self.rounds, self.startup) = ([remaining].into(), 0, None);
        } else if is_telling || rate > self.best_rate() {
            self.rates.push_front(rate);
            self.rates.truncate(ROUNDS_PER_PROBE + 1);
            self.rounds += 1;
        } else {
            return;
        }

        // Begin a contest if a long queue persists.
        let best = self.best_rate();
        let is_queued = is_telling && queue > FOREIGN_QUEUE.0;
        self.queued_rounds = if is_queued && now >= self.contest_ends {
            self.queued_rounds + 1
        } else {
            0
        };
        if self.queued_rounds > FOREIGN_QUEUE.1 {
            self.contest_ends = now + CONTEST;
        }

        // Startup ends when a long queue appears, or the rate has stopped growing.
        self.startup = match self.startup {
            _ if is_queued => None,
            Some((known, _)) if best >= known * PROBE_GAIN => Some((best, 0)),
            Some((known, flat)) if is_telling => (flat + 1 < FLAT_ROUNDS_MAX).then_some((known, flat + 1)),
            unchanged => unchanged,
        };

        // `held` is the bandwidth-delay product, from which the cap and the floor follow.
        let held = best * self.base_rtt.get().as_secs_f64();
        let is_alone = self.startup.is_none() && now >= self.contest_ends;
        self.cap = if is_alone {
            (held + best * QUEUE_MAX.as_secs_f64()) as u64
        } else {
            u64::MAX
        };
        self.bytes = match self.startup {
            Some(_) => self.bytes.max((STARTUP_GAIN * held + ALLOWANCE_BYTES) as u64),
            None if is_overrun => held as u64,
            None if !is_telling || self.rounds.is_multiple_of(ROUNDS_PER_PROBE) => {
                (PROBE_GAIN * held + ALLOWANCE_BYTES) as u64
            }
            None => (held + ALLOWANCE_BYTES) as u64,
        };
    }
}
