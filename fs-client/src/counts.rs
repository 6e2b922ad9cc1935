//! Event counters that print as one log field.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

/// A count for each name.
#[derive(Debug)]
pub struct Counts<const N: usize> {
    names: [&'static str; N],
    counts: [AtomicU64; N],
}

impl<const N: usize> Counts<N> {
    /// All counters at zero.
    pub fn new(names: [&'static str; N]) -> Counts<N> {
        Counts {
            names,
            counts: [const { AtomicU64::new(0) }; N],
        }
    }

    /// Counts one event of a kind.
    pub fn add(&self, kind: impl Into<usize>) {
        if let Some(count) = self.counts.get(kind.into()) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Each name with its count.
    pub fn all(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.names
            .into_iter()
            .zip(&self.counts)
            .map(|(name, count)| (name, count.load(Ordering::Relaxed)))
    }

    /// The count of a kind.
    pub fn get(&self, kind: impl Into<usize>) -> u64 {
        self.counts
            .get(kind.into())
            .map_or(0, |count| count.load(Ordering::Relaxed))
    }
}

impl<const N: usize> fmt::Display for Counts<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, count) in self.all().filter(|(_, count)| *count > 0) {
            write!(f, "{name}={count} ")?;
        }
        Ok(())
    }
}
