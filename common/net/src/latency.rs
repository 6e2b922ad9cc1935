//! Counts requests by their duration, without locks.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The inclusive upper bounds of the histogram's buckets, in microseconds. One more bucket counts all longer requests.
pub const BOUNDS_US: [u64; 14] = [
    10, 30, 100, 300, 1_000, 3_000, 10_000, 30_000, 100_000, 300_000, 1_000_000, 3_000_000, 10_000_000, 30_000_000,
];

/// A latency histogram of one kind of request.
#[derive(Debug, Default)]
pub struct Meter {
    buckets: [AtomicU64; BOUNDS_US.len() + 1],
    nanoseconds: AtomicU64,
    bytes: AtomicU64,
}

/// A [`Meter`]'s totals.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Reading {
    /// All requests.
    pub count: u64,
    /// The sum of their durations.
    pub seconds: f64,
    /// The sum of their payloads.
    pub bytes: u64,
    /// The requests in each bucket of [`BOUNDS_US`]; not cumulative.
    pub buckets: Vec<u64>,
}

impl Meter {
    /// Counts one request.
    pub fn record(&self, took: Duration, bytes: u64) {
        let nanoseconds = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.buckets[BOUNDS_US.partition_point(|bound| bound * 1000 < nanoseconds)].fetch_add(1, Ordering::Relaxed);
        self.nanoseconds.fetch_add(nanoseconds, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// The totals so far.
    pub fn read(&self) -> Reading {
        let buckets: Vec<u64> = self
            .buckets
            .iter()
            .map(|bucket| bucket.load(Ordering::Relaxed))
            .collect();
        let seconds = self.nanoseconds.load(Ordering::Relaxed) as f64 / 1e9;
        Reading {
            count: buckets.iter().sum(),
            seconds,
            bytes: self.bytes.load(Ordering::Relaxed),
            buckets,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_belongs_to_its_bucket_and_the_last_takes_the_rest() {
        let meter = Meter::default();
        [10_000, 10_001, 31_000_000_000]
            .into_iter()
            .for_each(|ns| meter.record(Duration::from_nanos(ns), 2));
        let Reading {
            count, bytes, buckets, ..
        } = meter.read();
        assert_eq!(
            (count, bytes, buckets[0], buckets[1], buckets[BOUNDS_US.len()]),
            (3, 6, 1, 1, 1)
        );
    }
}
