//! What the tests of all simulations do alike.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs;
use std::ops::AddAssign;
use std::time::UNIX_EPOCH;

use serde::Serialize;
use test_tier::{is_full, scaled};

/// Plays up to 100 fresh seeds of the simulation that `sim --OPTION` runs. The quick tier stops after a quarter, as soon
/// as everything that `Coverage` counts has occurred.
pub fn play_fresh_seeds<Coverage: Default + AddAssign + Serialize + Debug>(
    option: &str,
    run: impl Fn(u64) -> Result<Coverage, String>,
) {
    const SEEDS: u64 = 100;
    let first = UNIX_EPOCH.elapsed().unwrap().as_secs() * 1000;
    let mut all = Coverage::default();
    for (played, seed) in (1..=SEEDS).zip(first..) {
        all += run(seed).unwrap_or_else(|what| panic!("./x sim --{option} --seed {seed}  # {what}"));
        let counts = serde_json::to_value(&all).unwrap();
        if played >= scaled(SEEDS) && counts.as_object().unwrap().values().all(|count| *count != 0) {
            return;
        }
    }
    panic!("something never occurred in {SEEDS} seeds: {all:?}");
}

/// Finds each bug with one of the seeds from 1 to `seeds`. `search` plays so many seeds from a first one with a bug,
/// and gives one that fails.
///
/// The search takes minutes, so the quick tier first tries the seed in `tests/seeds/SIMULATION.txt`. Those hold until the
/// simulated code draws other numbers; `UPDATE_GOLDEN=1` writes the new ones.
pub fn find_planted_bugs<Bug: Copy + Debug>(
    simulation: &str,
    bugs: &[Bug],
    seeds: u64,
    search: impl Fn(Bug, u64, u64) -> Option<u64>,
) {
    let file = format!("{}/tests/seeds/{simulation}.txt", env!("CARGO_MANIFEST_DIR"));
    let text = fs::read_to_string(&file).unwrap();
    let known: BTreeMap<&str, &str> = text.lines().map(|line| line.split_once(' ').unwrap()).collect();
    let (mut found, mut missed) = (String::new(), Vec::new());
    for &bug in bugs {
        let known = known.get(&*format!("{bug:?}")).filter(|_| !is_full());
        match known
            .and_then(|seed| search(bug, seed.parse().unwrap(), 1))
            .or_else(|| search(bug, 1, seeds))
        {
            Some(seed) => found += &format!("{bug:?} {seed}\n"),
            None => missed.push(bug),
        }
    }
    assert!(missed.is_empty(), "no check sees {missed:?}");
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        fs::write(file, found).unwrap();
    }
}

/// A search for [`find_planted_bugs`]. The seed that it gives must pass without the bug.
pub fn search_with<Bug: Copy + Debug, Coverage>(
    run: impl Fn(u64, Option<Bug>) -> Result<Coverage, String>,
) -> impl Fn(Bug, u64, u64) -> Option<u64> {
    move |bug, first, seeds| {
        let (seed, what) = (first..first + seeds).find_map(|seed| Some((seed, run(seed, Some(bug)).err()?)))?;
        println!("{bug:?}: seed {seed}, {what}");
        assert!(run(seed, None).is_ok(), "seed {seed} fails without {bug:?}, too");
        Some(seed)
    }
}
