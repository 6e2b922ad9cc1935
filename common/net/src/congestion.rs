//! Congestion control for lines that lose packets without being full.
//!
//! Cubic takes each loss for congestion, so at 140 ms and 1 % of loss it sends about 1 Mbit/s. quinn's BBR has no pacing
//! of its own, and its estimate never falls. This controller is Cubic with a floor under its window: the bytes that the
//! path has recently delivered within its shortest round trip. So much fits the path without any queue. All that builds
//! a queue, and so competes with other flows, is still Cubic's. Alone on a line, it keeps that queue short: clients'
//! calls wait in it too.

use std::any::Any;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;

/// The path's rate is the best of so many rounds, one of which probes for more.
const ROUNDS_PER_PROBE: usize = 8;
const PROBE_GAIN: f64 = 1.25;
/// Until the path is first found full. A round shows only the window of the one before, so it grows by the root of this.
const STARTUP_GAIN: f64 = 3.0;
/// The path is full when so many rounds in a row have gained less than a probe offers.
const FLAT_ROUNDS_MAX: u32 = 3;
/// A round that loses more than this share has overrun a queue.
const LOSS_MAX: f64 = 0.1;
/// What remains of the floor then.
const BACKOFF: f64 = 0.7;
/// Fewer lost bytes in a round can be chance.
const LOST_BYTES_MIN: u64 = 8 << 10;
/// The peer acknowledges several datagrams at once, so the window must hold those too.
const ALLOWANCE_BYTES: f64 = 16_384.0;
/// The most that this flow queues, unless others fill the queue anyway.
const QUEUE_MAX: Duration = Duration::from_millis(50);
/// A queue that stays so long for so many rounds is another flow's, which would take the whole line if this one yielded.
const FOREIGN_QUEUE: (Duration, u32) = (Duration::from_millis(75), 4);
/// Cubic competes for this long before it looks again whether it is alone.
const CONTEST: Duration = Duration::from_secs(30);
/// After this time a quiet moment measures the shortest round trip anew, because routes change.
const BASE_RTT_LIFETIME: Duration = Duration::from_secs(60);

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
        Box::new(FlooredCubic { cubic: self.cubic.clone_box(), floor: self.floor.clone() })
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

/// From one moment until a packet that was sent after it is acknowledged.
#[derive(Clone, Debug)]
struct Round {
    began: Instant,
    acknowledged: u64,
    lost: u64,
    least_rtt: Duration,
    /// The sender had more to send than the window allowed, so the round's rate is the path's.
    was_limited: bool,
    /// A router has marked a packet instead of dropping it.
    was_marked: bool,
}

impl Round {
    fn new(began: Instant) -> Round {
        Round { began, acknowledged: 0, lost: 0, least_rtt: Duration::MAX, was_limited: false, was_marked: false }
    }
}

#[derive(Clone, Debug)]
struct Floor {
    bytes: u64,
    round: Round,
    /// The rates of the latest rounds that tell anything about the path, in bytes per second.
    rates: VecDeque<f64>,
    rounds: usize,
    /// The shortest round trip, and the shortest since the time beside it.
    base_rtt: Duration,
    next_base_rtt: (Duration, Instant),
    /// Until the path is found full: the last rate that was a gain, and the rounds since.
    startup: Option<(f64, u32)>,
    /// The most that Cubic gets.
    cap: u64,
    /// The latest rounds in a row that have met a long queue.
    queued_rounds: u32,
    contest_ends: Instant,
}

impl Floor {
    fn new(now: Instant, bytes: u64) -> Floor {
        let (base_rtt, startup) = (Duration::MAX, Some((0.0, 0)));
        Floor {
            bytes,
            round: Round::new(now),
            rates: VecDeque::new(),
            rounds: 0,
            base_rtt,
            next_base_rtt: (base_rtt, now),
            startup,
            cap: u64::MAX,
            queued_rounds: 0,
            contest_ends: now,
        }
    }

    fn window(&self, of_cubic: u64) -> u64 {
        of_cubic.min(self.cap).max(self.bytes)
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool) {
        let rtt = now.saturating_duration_since(sent);
        (self.base_rtt, self.next_base_rtt.0) = (self.base_rtt.min(rtt), self.next_base_rtt.0.min(rtt));
        self.round.acknowledged += bytes;
        self.round.least_rtt = self.round.least_rtt.min(rtt);
        self.round.was_limited |= !app_limited;
        if sent > self.round.began {
            let round = std::mem::replace(&mut self.round, Round::new(now));
            self.end_round(&round, now, rtt);
        }
    }

    fn on_loss(&mut self, bytes: u64, is_persistent: bool) {
        self.round.lost += bytes;
        self.round.was_marked |= bytes == 0;
        // Nothing has got through for several round trips, so nothing is known about the path.
        if is_persistent {
            (self.bytes, self.cap, self.startup) = (0, u64::MAX, Some((0.0, 0)));
            self.rates.clear();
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
        // A round that has waited for the sender says only that the path is at least so fast.
        let is_telling = round.was_limited && length < 2 * rtt && round.acknowledged + round.lost >= self.bytes / 2;
        if !is_telling && now.saturating_duration_since(self.next_base_rtt.1) > BASE_RTT_LIFETIME {
            self.base_rtt = std::mem::replace(&mut self.next_base_rtt, (Duration::MAX, now)).0;
        }
        if is_overrun {
            let remaining = rate.max(self.best_rate() * BACKOFF).min(self.bytes as f64 / self.base_rtt.as_secs_f64());
            (self.rates, self.rounds, self.startup) = ([remaining].into(), 0, None);
        } else if is_telling || rate > self.best_rate() {
            self.rates.push_front(rate);
            self.rates.truncate(ROUNDS_PER_PROBE + 1);
            self.rounds += 1;
        } else {
            return;
        }
        let best = self.best_rate();
        let is_queued = is_telling && round.least_rtt > self.base_rtt.saturating_add(FOREIGN_QUEUE.0);
        self.queued_rounds = if is_queued && now >= self.contest_ends { self.queued_rounds + 1 } else { 0 };
        if self.queued_rounds > FOREIGN_QUEUE.1 {
            self.contest_ends = now + CONTEST;
        }
        self.startup = match self.startup {
            _ if is_queued => None,
            Some((known, _)) if best >= known * PROBE_GAIN => Some((best, 0)),
            Some((known, flat)) if is_telling => (flat + 1 < FLAT_ROUNDS_MAX).then_some((known, flat + 1)),
            unchanged => unchanged,
        };
        let held = best * self.base_rtt.as_secs_f64();
        let is_alone = self.startup.is_none() && now >= self.contest_ends;
        self.cap = if is_alone { (held + best * QUEUE_MAX.as_secs_f64()) as u64 } else { u64::MAX };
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

#[cfg(test)]
mod tests {
    use super::*;

    const PACKET: u64 = 1400;
    const RTT: Duration = Duration::from_millis(140);

    /// A line of one sender, whose Cubic has a fixed window.
    struct Line {
        floor: Floor,
        now: Instant,
        /// Each packet's time of sending, when its fate is known, and whether it has arrived.
        flight: VecDeque<(Instant, Instant, bool)>,
        free_at: Instant,
        dice: u64,
        cubic: u64,
        /// The queue of other flows.
        delay: Duration,
    }

    impl Line {
        fn new() -> Line {
            let now = Instant::now();
            Line {
                floor: Floor::new(now, 256 << 10),
                now,
                flight: VecDeque::new(),
                free_at: now,
                dice: 0,
                cubic: 2 * PACKET,
                delay: Duration::ZERO,
            }
        }

        /// Returns the share of the line that was used, and the share of the packets that its queue has dropped.
        fn run(&mut self, seconds: u64, mbit: f64, queue: Duration, loss: f64) -> (f64, f64) {
            let (slot, mut credit) = (Duration::from_secs_f64(PACKET as f64 * 8e-6 / mbit), 0.0);
            let (mut sent, mut carried, mut dropped) = (0.0, 0.0, 0.0);
            for _ in 0..seconds * 1000 {
                self.now += Duration::from_millis(1);
                while let Some((at, _, has_arrived)) =
                    self.flight.front().copied().filter(|packet| packet.1 <= self.now)
                {
                    self.flight.pop_front();
                    if has_arrived {
                        self.floor.on_ack(self.now, at, PACKET, false)
                    } else {
                        self.floor.on_loss(PACKET, false)
                    }
                }
                // quinn paces at a quarter more than a window per round trip.
                let window = self.floor.window(self.cubic) / PACKET;
                let pace = 1.25 * window as f64 / RTT.as_millis() as f64;
                credit = (credit + pace).min(10.0_f64.max(2.0 * pace));
                while credit >= 1.0 && (self.flight.len() as u64) < window {
                    (credit, sent, self.dice) = (credit - 1.0, sent + 1.0, self.dice + 1);
                    self.free_at = self.free_at.max(self.now);
                    let has_room = self.free_at - self.now <= queue;
                    let is_lost = (crate::mix(self.dice) % 10_000) as f64 / 100.0 < loss;
                    if has_room {
                        (self.free_at, carried) = (self.free_at + slot, carried + 1.0);
                    } else {
                        dropped += 1.0;
                    }
                    self.flight.push_back((self.now, self.free_at + RTT + self.delay, has_room && !is_lost));
                }
            }
            (carried * slot.as_secs_f64() / seconds as f64, dropped / sent)
        }
    }

    #[test]
    fn lossy_line_is_filled_without_overrunning_its_queue() {
        for (queue_ms, loss) in [(300, 0.0), (300, 1.0), (300, 3.0), (10, 1.0)] {
            let (mut line, queue) = (Line::new(), Duration::from_millis(queue_ms));
            line.run(5, 100.0, queue, loss);
            let (used, dropped) = line.run(30, 100.0, queue, loss);
            assert!(used > 0.75 && dropped < 0.03, "{used} {dropped} with {queue:?} and {loss} %");
        }
    }

    #[test]
    fn floor_follows_a_line_that_narrows_and_widens() {
        let (mut line, queue) = (Line::new(), Duration::from_millis(50));
        line.run(10, 100.0, queue, 1.0);
        line.run(5, 4.0, queue, 1.0);
        let (used, dropped) = line.run(20, 4.0, queue, 1.0);
        assert!(used > 0.75 && dropped < 0.05, "{used} {dropped}");
        line.run(25, 100.0, queue, 1.0);
        assert!(line.run(10, 100.0, queue, 1.0).0 > 0.75);
    }

    #[test]
    fn own_queue_stays_short_and_that_of_others_is_contested() {
        let (mut line, queue) = (Line { cubic: 200_000, ..Line::new() }, Duration::from_millis(250));
        line.run(3, 4.0, queue, 0.0);
        for _ in 0..20 {
            assert!(line.run(1, 4.0, queue, 0.0).0 > 0.75);
            assert!(line.free_at - line.now < Duration::from_millis(100), "{:?}", line.free_at - line.now);
        }
        line.delay = Duration::from_millis(200);
        line.run(4, 4.0, queue, 0.0);
        assert!(line.run(100, 4.0, queue, 0.0).0 > 0.9);
        line.delay = Duration::ZERO;
        line.run(35, 4.0, queue, 0.0);
        assert!(line.free_at - line.now < Duration::from_millis(100));
    }

    #[test]
    fn heavy_loss_is_congestion() {
        let mut line = Line::new();
        line.run(10, 100.0, RTT, 0.0);
        line.run(5, 100.0, RTT, 30.0);
        assert!(line.run(10, 100.0, RTT, 30.0).0 < 0.05);
    }

    #[test]
    fn idle_time_keeps_the_floor_and_an_outage_clears_it() {
        let mut line = Line::new();
        line.run(10, 100.0, RTT, 1.0);
        line.floor.on_ack(line.now + 2 * RTT, line.now + RTT, 30, true);
        let before = line.floor.bytes;
        for second in 1..200 {
            let sent = line.now + Duration::from_secs(second);
            line.floor.on_ack(sent + RTT, sent, 30, true);
        }
        assert!(before > 1 << 20 && line.floor.bytes == before);
        line.floor.on_loss(PACKET, true);
        assert_eq!(line.floor.bytes, 0);
    }
}
