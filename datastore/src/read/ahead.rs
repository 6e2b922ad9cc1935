//! Adaptive read-ahead: how many blobs are prefetched for a sequential reader.
//!
//! The aim is to keep the link busy. The window doubles when a reader has to wait for a blob that is already in flight,
//! as long as fetch latency does not rise. Rising latency means that fetches queue, and a larger window would only cost
//! memory. So neither round trip nor bandwidth needs to be known.

use std::time::Duration;

use parking_lot::Mutex;

/// Largest window. The fetch budget may allow fewer blobs.
const BLOBS_MAX: usize = 64;
/// Shorter blobs are not sampled: their latency says little about the link.
const LEN_BYTES_MIN: u32 = 1 << 20;
/// A fetch slower than this multiple of the best latency signals congestion: the window shrinks instead of growing.
const CONGESTION_FACTOR: u32 = 2;

/// The read-ahead window for blobs of one origin region.
#[derive(Debug)]
pub(crate) struct ReadAhead(Mutex<State>);

#[derive(Debug)]
struct State {
    /// The window: how many blobs are fetched ahead.
    blobs: usize,
    /// No reader has waited since the last blob arrived.
    may_grow: bool,
    /// The lowest latency of a fetch so far, which ages upwards.
    best: Option<Duration>,
    /// The latency of the latest sampled fetch.
    last: Duration,
    /// The last bytes came from another region's bucket.
    is_far: bool,
}

impl ReadAhead {
    pub(crate) fn new() -> ReadAhead {
        ReadAhead(Mutex::new(State {
            blobs: 1,
            may_grow: true,
            best: None,
            last: Duration::ZERO,
            is_far: false,
        }))
    }

    /// The window in blobs, after raising it to at least `least`.
    pub(crate) fn blobs(&self, least: usize) -> usize {
        let mut state = self.0.lock();
        state.blobs = state.blobs.max(least);
        state.blobs
    }

    pub(crate) fn is_far(&self) -> bool {
        self.0.lock().is_far
    }

    pub(crate) fn set_far(&self, is_far: bool) {
        self.0.lock().is_far = is_far;
    }

    /// Records that a reader has to wait for a blob in flight.
    pub(crate) fn waited(&self) {
        let mut state = self.0.lock();
        let is_congested = state.best.is_some_and(|best| state.last > best * CONGESTION_FACTOR);
        // Grow at most once per arrival: many reads wait for parts of the same blob.
        if std::mem::take(&mut state.may_grow) && !is_congested {
            state.blobs = (state.blobs * 2).min(BLOBS_MAX);
        }
    }

    /// Records the latency of a completed fetch.
    pub(crate) fn arrived(&self, len_bytes: u32, took: Duration) {
        if len_bytes < LEN_BYTES_MIN {
            return;
        }
        let mut state = self.0.lock();
        // The best latency rises by about 0.1 % per sample, so that it follows a link that has become slower.
        let best = state.best.map_or(took, |best| (best + best / 1024).min(took));
        (state.best, state.last, state.may_grow) = (Some(best), took, true);
        if took > best * CONGESTION_FACTOR {
            state.blobs = (state.blobs - 1).max(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEN: u32 = 4 << 20;

    /// The final window of a reader that always waits, if a fetch takes `alone` ms plus `each` ms per blob in flight.
    fn settled(alone: u64, each: u64) -> usize {
        let ahead = ReadAhead::new();
        for _ in 0..200 {
            let blobs = ahead.blobs(3);
            ahead.waited();
            ahead.arrived(LEN, Duration::from_millis(alone + each * blobs as u64));
        }
        ahead.blobs(3)
    }

    #[test]
    fn far_and_wide_lines_have_many_blobs_at_once_and_narrow_ones_few() {
        assert_eq!(settled(250, 0), BLOBS_MAX);
        // The window occasionally overshoots to twice the link's capacity.
        assert!((20..=BLOBS_MAX).contains(&settled(250, 10)), "{}", settled(250, 10));
        assert!(settled(5, 500) <= 30, "{}", settled(5, 500));
    }

    #[test]
    fn who_does_not_wait_gets_no_more() {
        let ahead = ReadAhead::new();
        (0..100).for_each(|_| ahead.arrived(LEN, Duration::from_millis(250)));
        assert_eq!(ahead.blobs(3), 3);
        (0..100).for_each(|_| ahead.waited());
        assert_eq!(ahead.blobs(3), 6, "many have waited for one blob");
    }
}
