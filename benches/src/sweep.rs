//! Simulates the *points* of an experiment (its combinations of settings) in parallel. Each run uses one thread;
//! results are in the points' order.

use std::collections::BTreeMap;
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
    /// The first seed of every point.
    pub seed: u64,
    /// The number of consecutive seeds.
    pub seeds: usize,
    /// The number of runs in parallel.
    pub threads: usize,
}

/// Simulates all points with each seed, and calls `done` after each run. If `stop` is set, points that lack a run yield
/// `None`.
pub fn run(
    points: &[Point],
    settings: Settings<'_>,
    stop: &AtomicBool,
    done: &(dyn Fn(&Point) + Sync),
) -> Vec<Result<Option<Outcome>>> {
    // Start the largest points first, so that none is left running alone at the end.
    let mut order = Vec::from_iter((0..points.len()).flat_map(|at| (0..settings.seeds).map(move |nth| (at, nth))));
    order.sort_by_key(|&(at, _)| std::cmp::Reverse(points[at].regions));

    let next = AtomicUsize::new(0);
    let found = Mutex::new(BTreeMap::new());
    let work = || {
        while !stop.load(Atomic::Relaxed) {
            let Some(&(at, nth)) = order.get(next.fetch_add(1, Atomic::Relaxed)) else {
                return;
            };
            let seed = settings.seed.wrapping_add(nth as u64);
            let outcome = one(&points[at], settings.costs, seed, &|| stop.load(Atomic::Relaxed));
            if let Ok(mut found) = found.lock() {
                found.insert((at, nth), outcome);
            }
            done(&points[at]);
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..settings.threads.clamp(1, order.len().max(1)) {
            scope.spawn(work);
        }
    });

    let mut found = found.into_inner().unwrap_or_default();
    let of_point = |at| merge_seeds((0..settings.seeds).map(|nth| found.remove(&(at, nth)).unwrap_or(Ok(None))));
    (0..points.len()).map(of_point).collect()
}

/// The outcome of the first seed, with the rates of the others.
fn merge_seeds(runs: impl Iterator<Item = Result<Option<Outcome>>>) -> Result<Option<Outcome>> {
    let runs = runs.collect::<Result<Vec<_>>>()?;
    let mut runs = runs
        .into_iter()
        .collect::<Option<Vec<_>>>()
        .unwrap_or_default()
        .into_iter();
    Ok(runs.next().map(|first| Outcome {
        other_seeds: runs.map(|run| run.per_region()).collect(),
        ..first
    }))
}

fn one(point: &Point, costs: &Calibration, seed: u64, stop: &dyn Fn() -> bool) -> Result<Option<Outcome>> {
    match point.ordering {
        Ordering::DeterministicMerge => merge::play(point, costs, seed).map(Some),
        Ordering::ConflictAware | Ordering::Classic => world::play(point, costs, seed, stop),
    }
}
