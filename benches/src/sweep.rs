//! Plays the points of an experiment, several at a time. Each has a thread; results are in the points' order.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering as Atomic};

use crate::costs::Calibration;
use crate::error::Result;
use crate::merge;
use crate::spec::{Ordering, Point};
use crate::stats::Outcome;
use crate::world;

/// Settings common to all points.
#[derive(Clone, Copy, Debug)]
pub struct Settings<'a> {
    /// The cost table.
    pub costs: &'a Calibration,
    /// The seed of every point.
    pub seed: u64,
    /// Points at a time.
    pub threads: usize,
}

/// Simulates all points and calls `done` after each. If `stop` is set, unfinished points yield `None`.
pub fn run(
    points: &[Point],
    settings: Settings<'_>,
    stop: &AtomicBool,
    done: &(dyn Fn(&Point) + Sync),
) -> Vec<Result<Option<Outcome>>> {
    let next = AtomicUsize::new(0);
    let found: Mutex<Vec<Option<Result<Option<Outcome>>>>> = Mutex::new(points.iter().map(|_| None).collect());
    // Start the largest points first, so that none is left running alone at the end.
    let mut order: Vec<usize> = (0..points.len()).collect();
    order.sort_by_key(|&at| std::cmp::Reverse(points[at].regions));
    let work = || {
        while !stop.load(Atomic::Relaxed) {
            let Some(&at) = order.get(next.fetch_add(1, Atomic::Relaxed)) else { return };
            let outcome = one(&points[at], settings.costs, settings.seed, &|| stop.load(Atomic::Relaxed));
            if let Ok(mut found) = found.lock() {
                found[at] = Some(outcome);
            }
            done(&points[at]);
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..settings.threads.clamp(1, points.len().max(1)) {
            scope.spawn(work);
        }
    });
    let found = found.into_inner().unwrap_or_default();
    found.into_iter().map(|outcome| outcome.unwrap_or(Ok(None))).collect()
}

fn one(point: &Point, costs: &Calibration, seed: u64, stop: &dyn Fn() -> bool) -> Result<Option<Outcome>> {
    match point.ordering {
        Ordering::DeterministicMerge => merge::play(point, costs, seed).map(Some),
        Ordering::ConflictAware | Ordering::Classic => world::play(point, costs, seed, stop),
    }
}
