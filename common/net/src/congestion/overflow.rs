//! Tells the losses at a full queue (*overflows*) from the random losses of a bad line.
//!
//! The *floor* is the least congestion window that the parent module keeps under Cubic's. TCP slows down at both kinds
//! of loss. If the floor yielded to neither, it would take TCP's share of a short queue. So repeated overflows lower a
//! limit on the floor, and only losses at other times lift that limit. On a line without random loss, the floor fades
//! away and Cubic remains.
//!
//! A loss looks like an overflow if the round-trip time (RTT) beside it is unusually long.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// This many RTT samples are remembered.
const SAMPLES_MAX: usize = 128;
/// At most this many samples are taken per RTT.
const SAMPLES_PER_ROUND: u32 = 4;
/// At an overflow, the RTT is longer than this share of the samples. At a random loss it may be anywhere among them,
/// however much they jitter.
const USUAL_RTT_QUANTILE: f64 = 0.6;
/// What a round with any other loss takes from the evidence. That is more than the one that an overflow adds, because
/// many random losses look like overflows.
const COUNTER_EVIDENCE: u32 = 2;
/// With at least this much evidence, each overflow lowers the limit.
const EVIDENCE_MIN: u32 = 4;
const EVIDENCE_MAX: u32 = 12;
/// The factor by which an overflow lowers the limit. It equals Cubic's.
const DECREASE: f64 = 0.7;

#[derive(Clone, Debug, Default)]
pub(super) struct Overflows {
    /// The limit on the floor, in bytes. It is removed when the evidence falls to zero.
    limit: Option<u64>,
    /// The RTT samples, newest first.
    rtts: VecDeque<Duration>,
    sampled: Option<Instant>,
    /// A score for how sure it is that the losses are overflows.
    evidence: u32,
}

impl Overflows {
    /// `floor`, lowered to the limit if there is one.
    pub(super) fn limit(&self, floor: u64) -> u64 {
        self.limit.map_or(floor, |limit| limit.min(floor))
    }

    pub(super) fn sample(&mut self, now: Instant, rtt: Duration) {
        let pause = self
            .rtts
            .front()
            .map_or(Duration::ZERO, |last| *last / SAMPLES_PER_ROUND);
        if self.sampled.is_none_or(|sampled| now >= sampled + pause) {
            self.sampled = Some(now);
            self.rtts.truncate(SAMPLES_MAX - 1);
            self.rtts.push_front(rtt);
        }
    }

    pub(super) fn is_unusually_long(&self, rtt: Duration) -> bool {
        let shorter = self.rtts.iter().filter(|known| **known <= rtt).count();
        shorter as f64 > USUAL_RTT_QUANTILE * self.rtts.len() as f64
    }

    /// Counts a round that has lost packets. `is_full` says that all its losses have met a full queue.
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
