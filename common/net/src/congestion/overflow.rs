//! Tells the losses of a full queue from those of a bad line.
//!
//! TCP yields to both. If the floor yielded to neither, it would take TCP's share of a short queue. So losses at a
//! full queue lower a limit on the floor, and only losses at other times lift it. On a line that loses
//! nothing by itself, the floor fades away and Cubic remains.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The round trips that are remembered, and how many are taken per round.
const SAMPLES_MAX: usize = 128;
const SAMPLES_PER_ROUND: u32 = 4;
/// An overflow meets a longer round trip than this share of all packets. A random loss meets any, however they jitter.
const USUAL: f64 = 0.6;
/// Each overflow adds one to the evidence. Many random losses look like one, so any other loss takes more away.
const COUNTER_EVIDENCE: u32 = 2;
/// From here on each overflow lowers the limit.
const EVIDENCE_MIN: u32 = 4;
const EVIDENCE_MAX: u32 = 12;
/// As Cubic's.
const DECREASE: f64 = 0.7;

#[derive(Clone, Debug, Default)]
pub(super) struct Overflows {
    limit: Option<u64>,
    rtts: VecDeque<Duration>,
    sampled: Option<Instant>,
    evidence: u32,
}

impl Overflows {
    pub(super) fn limit(&self, floor: u64) -> u64 {
        self.limit.map_or(floor, |limit| limit.min(floor))
    }

    pub(super) fn sample(&mut self, now: Instant, rtt: Duration) {
        let pause = self.rtts.front().map_or(Duration::ZERO, |last| *last / SAMPLES_PER_ROUND);
        if self.sampled.is_none_or(|sampled| now >= sampled + pause) {
            self.sampled = Some(now);
            self.rtts.truncate(SAMPLES_MAX - 1);
            self.rtts.push_front(rtt);
        }
    }

    pub(super) fn is_unusually_long(&self, rtt: Duration) -> bool {
        let shorter = self.rtts.iter().filter(|known| **known <= rtt).count();
        shorter as f64 > USUAL * self.rtts.len() as f64
    }

    /// `is_full`: all losses of the round have met a full queue.
    pub(super) fn on_lossy_round(&mut self, is_full: bool, floor: u64) {
        if !is_full {
            self.evidence = self.evidence.saturating_sub(COUNTER_EVIDENCE);
            self.limit = self.limit.filter(|_| self.evidence > 0);
            return;
        }

        self.evidence = EVIDENCE_MAX.min(self.evidence + 1);
        if self.evidence >= EVIDENCE_MIN {
            self.limit = Some((self.limit(floor) as f64 * DECREASE) as u64);
        }
    }
}
