//! A network model for the tests of congestion control: senders that share one bottleneck, in virtual time.
//!
//! The bottleneck has a drop-tail queue, jitter and random loss. A sender is either ours (Cubic with a `Floor` under
//! its window) or TCP (Cubic alone).

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::Floor;

/// The size of every packet, in bytes.
pub(super) const PACKET: u64 = 1400;
/// Virtual time advances in steps of this length.
const STEP: Duration = Duration::from_micros(500);
/// The longest that the receiver delays an acknowledgement.
const ACK_DELAY_MAX: Duration = Duration::from_millis(25);

/// Cubic as in RFC 8312, with its window in packets. quinn's implementation needs a type that only quinn can make.
struct Cubic {
    window: f64,
    /// The time of the last reduction, and the window to return to.
    reduced: Option<(Instant, f64)>,
}

impl Cubic {
    fn on_ack(&mut self, now: Instant, sent: Instant) {
        let Some((at, before)) = self.reduced else {
            return self.window += 1.0;
        };
        let time = (now - at).as_secs_f64();
        let rtt = (now - sent).as_secs_f64();

        let cubic = 0.4 * (time + rtt - (0.75 * before).cbrt()).powi(3) + before;
        let reno = 0.7 * before + 0.53 * time / rtt;
        if sent > at {
            self.window += (cubic.max(reno) / self.window - 1.0).clamp(0.0, 0.5);
        }
    }

    fn on_loss(&mut self, now: Instant, sent: Instant) {
        if self.reduced.is_none_or(|(at, _)| sent > at) {
            let is_shrinking = self.reduced.is_some_and(|(_, before)| self.window < before);
            self.reduced = Some((now, self.window * if is_shrinking { 0.85 } else { 1.0 }));
            self.window = (0.7 * self.window).max(2.0);
        }
    }
}

struct Packet {
    sent: Instant,
    /// When an immediate acknowledgement would arrive.
    due: Instant,
    is_lost: bool,
}

/// One sender, with its packets in flight.
pub(super) struct Flow {
    /// `None` for a TCP sender.
    pub(super) floor: Option<Floor>,
    /// Mbit/s that the application writes.
    pub(super) offered: f64,
    /// Packets per acknowledgement.
    pub(super) batch: usize,
    cubic: Cubic,
    flight: VecDeque<Packet>,
    rtt: Duration,
    /// The packets that the application has written, or that were lost, and that wait to be sent.
    unsent: f64,
    /// The packets that pacing allows now.
    pacing_credit: f64,
}

impl Flow {
    fn window(&self) -> u64 {
        let of_cubic = self.cubic.window as u64 * PACKET;
        self.floor.as_ref().map_or(of_cubic, |floor| floor.window(of_cubic)) / PACKET
    }

    /// Seconds by which the sender trails its application.
    pub(super) fn lag(&self) -> f64 {
        self.unsent / packets_per_second(self.offered)
    }

    /// How many of the oldest packets in flight are acknowledged or found lost by `now`. The peer acknowledges in
    /// batches, but at once after a gap.
    fn acknowledged_by(&self, now: Instant) -> usize {
        let due = || self.flight.iter().take_while(|packet| packet.due <= now);
        let has_gap = due().skip_while(|packet| !packet.is_lost).any(|packet| !packet.is_lost);
        let is_urgent = has_gap || due().any(|packet| packet.due + ACK_DELAY_MAX <= now);
        if is_urgent || due().count() >= self.batch {
            due().count()
        } else {
            0
        }
    }

    fn receive(&mut self, now: Instant) {
        let mut packets: Vec<_> = self.flight.drain(..self.acknowledged_by(now)).collect();
        packets.sort_by_key(|packet| packet.is_lost);
        let is_idle = self.unsent < 1.0;
        for Packet { sent, is_lost, .. } in packets {
            if is_lost {
                self.unsent += 1.0;
                self.cubic.on_loss(now, sent);
                self.floor.iter_mut().for_each(|floor| floor.on_loss(PACKET, false));
                continue;
            }

            self.rtt = now - sent;
            if !is_idle && self.window() >= self.cubic.window as u64 {
                self.cubic.on_ack(now, sent);
            }
            self.floor
                .iter_mut()
                .for_each(|floor| floor.on_ack(now, sent, PACKET, is_idle));
        }
    }

    /// The packets to send in this step. quinn paces at a quarter more than a window per round trip.
    fn send(&mut self) -> u64 {
        let pace = 1.25 * self.window() as f64 * STEP.div_duration_f64(self.rtt);
        self.pacing_credit = (self.pacing_credit + pace).min(10.0_f64.max(2.0 * pace));
        self.unsent += packets_per_second(self.offered) * STEP.as_secs_f64();

        let room = self.window().saturating_sub(self.flight.len() as u64);
        let count = room.min(self.pacing_credit.min(self.unsent) as u64);
        self.pacing_credit -= count as f64;
        self.unsent -= count as f64;
        count
    }
}

fn packets_per_second(mbit: f64) -> f64 {
    mbit * 1e6 / 8.0 / PACKET as f64
}

/// The bottleneck, and the flows that share it.
pub(super) struct Line {
    pub(super) mbit: f64,
    pub(super) rtt_ms: u64,
    /// The queue drops a packet that would wait longer than this.
    pub(super) queue_ms: u64,
    pub(super) jitter_ms: u64,
    /// Random loss, apart from what the queue drops.
    pub(super) loss_percent: f64,
    pub(super) flows: Vec<Flow>,
    pub(super) now: Instant,
    /// When the line will have sent all that is queued.
    free_at: Instant,
    random_counter: u64,
}

#[derive(Debug)]
pub(super) struct Usage {
    /// Each flow's share of the line.
    pub(super) shares: Vec<f64>,
    /// The share of the packets that the queue has dropped.
    pub(super) dropped: f64,
}

impl Line {
    /// A line without loss, with one of our senders.
    pub(super) fn new(mbit: f64, rtt_ms: u64, queue_ms: u64) -> Line {
        let now = Instant::now();
        let mut line = Line {
            mbit,
            rtt_ms,
            queue_ms,
            jitter_ms: 1,
            loss_percent: 0.0,
            flows: Vec::new(),
            now,
            free_at: now,
            random_counter: 0,
        };
        line.add_ours();
        line
    }

    pub(super) fn add_ours(&mut self) {
        let initial = crate::Tuning::default().initial_window_bytes;
        self.add(Some(Floor::new(self.now, initial)), initial / PACKET);
    }

    pub(super) fn add_tcp(&mut self) {
        self.add(None, 10);
    }

    fn add(&mut self, floor: Option<Floor>, window: u64) {
        let cubic = Cubic {
            window: window as f64,
            reduced: None,
        };
        let rtt = Duration::from_millis(self.rtt_ms);
        let batch = if floor.is_some() { 11 } else { 2 };
        self.flows.push(Flow {
            batch,
            floor,
            offered: 1e4,
            cubic,
            flight: VecDeque::new(),
            rtt,
            unsent: 0.0,
            pacing_credit: 0.0,
        });
    }

    pub(super) fn queued(&self) -> Duration {
        self.free_at.saturating_duration_since(self.now)
    }

    fn random(&mut self) -> f64 {
        self.random_counter += 1;
        crate::mix(self.random_counter) as f64 / u64::MAX as f64
    }

    pub(super) fn run(&mut self, seconds: u64) -> Usage {
        let slot = Duration::from_secs_f64(1.0 / packets_per_second(self.mbit));
        let end = self.now + Duration::from_secs(seconds);
        let count = self.flows.len();
        let mut shares = vec![0.0; count];
        let mut sent = 0.0;
        let mut dropped = 0.0;

        while self.now < end {
            self.now += STEP;
            // A random flow goes first, so that none always gets the queue's last room.
            let first = (self.random() * count as f64) as usize;
            for flow in (first..count).chain(0..first) {
                self.flows[flow].receive(self.now);
                for _ in 0..self.flows[flow].send() {
                    sent += 1.0;
                    if self.carry(flow, slot) {
                        shares[flow] += slot.as_secs_f64() / seconds as f64;
                    } else {
                        dropped += 1.0;
                    }
                }
            }
        }
        Usage {
            shares,
            dropped: dropped / sent,
        }
    }

    /// Sends one packet of `flow`, which occupies the line for `slot`. Returns false if the queue drops the packet.
    fn carry(&mut self, flow: usize, slot: Duration) -> bool {
        let has_room = self.queued() <= Duration::from_millis(self.queue_ms);
        if has_room {
            self.free_at = self.free_at.max(self.now) + slot;
        }

        let jitter = Duration::from_millis(self.jitter_ms).mul_f64(self.random());
        let due = self.free_at + Duration::from_millis(self.rtt_ms) + jitter;
        let is_lost = !has_room || 100.0 * self.random() < self.loss_percent;
        self.flows[flow].flight.push_back(Packet {
            sent: self.now,
            due,
            is_lost,
        });
        has_room
    }
}
