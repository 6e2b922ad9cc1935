//! Copies of blobs: fresh seeds, and planted bugs, which must be found.
#![allow(clippy::unwrap_used)]

use std::time::SystemTime;

use clap::ValueEnum;
use sim::buckets::{BucketBug, Coverage, run};

#[test]
fn fresh_seeds_keep_the_promises_of_copies() {
    let first = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs() * 1000;
    let mut all = Coverage::default();
    for seed in first..first + 100 {
        all += run(seed, None)
            .unwrap_or_else(|what| panic!("cargo run --release -p sim -- --buckets --seed {seed}  # {what}"));
    }
    let counts = serde_json::to_value(all).unwrap();
    assert!(counts.as_object().unwrap().values().all(|count| *count != 0), "{all:?}");
}

#[test]
fn same_seed_gives_the_same_run_of_copies() {
    assert_eq!(run(1, None), run(1, None));
    assert_ne!(run(1, None), run(2, None));
}

#[test]
fn every_planted_bug_of_copies_is_found() {
    for &bug in BucketBug::value_variants() {
        let found = (1..=1000).find_map(|seed| Some((seed, run(seed, Some(bug)).err()?)));
        let (seed, what) = found.unwrap_or_else(|| panic!("no check sees {bug:?}"));
        println!("{bug:?}: seed {seed}, {what}");
        assert!(run(seed, None).is_ok(), "seed {seed} fails without {bug:?}, too");
    }
}
