//! A connection's recent rate and loss.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The time between two samples.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// This many samples are kept, which span ten seconds.
const SAMPLES_MAX: usize = 6;

/// What a connection has sent in the last ten seconds or so.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct LineUse {
    /// With retransmissions and QUIC's own bytes.
    pub bytes_per_second: u64,
    /// The share of packets that were lost, from 0 to 1.
    pub loss: f64,
}

/// Totals of sent bytes, sent packets and lost packets, the oldest first.
#[derive(Debug, Default)]
pub(crate) struct LineMeter(VecDeque<(Instant, [u64; 3])>);

impl LineMeter {
    pub(crate) fn sample(&mut self, now: Instant, stats: &quinn::ConnectionStats) {
        self.0.drain(..self.0.len().saturating_sub(SAMPLES_MAX - 1));
        self.0.push_back((
            now,
            [stats.udp_tx.bytes, stats.path.sent_packets, stats.path.lost_packets],
        ));
    }

    /// `None` before the second sample.
    pub(crate) fn recent(&self) -> Option<LineUse> {
        let ((began, first), (ended, last)) = (self.0.front()?, self.0.back()?);
        let [bytes, sent, lost] = std::array::from_fn(|at| last[at].saturating_sub(first[at]) as f64);
        let bytes_per_second = (bytes / ended.duration_since(*began).as_secs_f64()) as u64;
        (ended > began).then_some(LineUse {
            bytes_per_second,
            loss: (lost / sent.max(1.0)).min(1.0),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_seconds_count() {
        let (mut meter, mut stats, began) = (LineMeter::default(), quinn::ConnectionStats::default(), Instant::now());
        for step in 0..20 {
            meter.sample(began + SAMPLE_INTERVAL * step, &stats);
            assert_eq!(meter.recent().is_some(), step > 0);
            stats.udp_tx.bytes += 6000;
            stats.path.sent_packets += 100;
            stats.path.lost_packets += if step < 10 { 50 } else { 1 };
        }
        assert_eq!(
            meter.recent(),
            Some(LineUse {
                bytes_per_second: 3000,
                loss: 0.01
            })
        );
    }
}
