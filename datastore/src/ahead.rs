//! How many blobs are fetched ahead of somebody who reads one after the other.
//!
//! Enough that the line never stands still: a reader who waits for a blob that is under way already is given more at once, for as long as blobs
//! take no longer for that. Once they do they wait for each other, and more at once would only take memory. So neither the distance nor the
//! bandwidth need be known.

use std::time::Duration;

use parking_lot::Mutex;

/// At once, whatever the line. The budget for fetches says how many there really are.
const BLOBS_MAX: usize = 64;
/// Shorter blobs say little of the line.
const LEN_BYTES_MIN: u32 = 1 << 20;
/// A blob that takes so many times as long as at best has waited for others: no more at once, and fewer if it takes longer still.
const CONGESTION_FACTOR: u32 = 2;

/// See the module: of one region's blobs.
#[derive(Debug)]
pub(crate) struct ReadAhead(Mutex<State>);

#[derive(Debug)]
struct State {
    blobs: usize,
    /// Nobody has waited since the last one arrived.
    may_grow: bool,
    best: Option<Duration>,
    last: Duration,
}

impl ReadAhead {
    pub(crate) fn new() -> ReadAhead {
        ReadAhead(Mutex::new(State { blobs: 1, may_grow: true, best: None, last: Duration::ZERO }))
    }

    /// So many at once, and `least` in any case.
    pub(crate) fn blobs(&self, least: usize) -> usize {
        let mut state = self.0.lock();
        state.blobs = state.blobs.max(least);
        state.blobs
    }

    /// Somebody has to wait for a blob that is under way.
    pub(crate) fn waited(&self) {
        let mut state = self.0.lock();
        let is_congested = state.best.is_some_and(|best| state.last > best * CONGESTION_FACTOR);
        // Once for each that arrives: many ask for parts of the same blob.
        if std::mem::take(&mut state.may_grow) && !is_congested {
            state.blobs = (state.blobs * 2).min(BLOBS_MAX);
        }
    }

    /// One has arrived.
    pub(crate) fn arrived(&self, len_bytes: u32, took: Duration) {
        if len_bytes < LEN_BYTES_MIN {
            return;
        }
        let mut state = self.0.lock();
        // What was best is forgotten in time: lines change.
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

    /// A reader who always waits, on a line where a blob takes `alone` and `each` more for every one beside it.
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
        // Twice as many as there is room for are tried now and then.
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
