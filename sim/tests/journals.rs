//! Mounts with journals: fresh seeds, and planted bugs, which must be found.
#![allow(clippy::unwrap_used)]

use std::time::SystemTime;

use clap::ValueEnum;
use sim::journals::{Coverage, JournalBug, run};

#[test]
fn fresh_seeds_keep_the_promises_of_journals() {
    let first = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs() * 1000;
    let mut all = Coverage::default();
    for seed in first..first + 100 {
        all += run(seed, None)
            .unwrap_or_else(|what| panic!("cargo run --release -p sim -- --journals --seed {seed}  # {what}"));
    }
    let Coverage { committed, lost, local_reads, recalls, revocations, failed_uploads, crashed } = all;
    assert!(
        [committed, lost, local_reads, recalls, revocations, failed_uploads, crashed].iter().all(|count| *count > 0),
        "{all:?}"
    );
}

/// The check took an entry for an equal one that was lost before.
#[test]
fn seed_with_a_lost_entry_that_is_repeated_passes() {
    run(2_464_950_933_830_078, None).unwrap();
}

#[test]
fn same_seed_gives_the_same_run_of_journals() {
    assert_eq!(run(1, None), run(1, None));
    assert_ne!(run(1, None), run(2, None));
}

#[test]
fn every_planted_bug_of_journals_is_found() {
    for &bug in JournalBug::value_variants() {
        let found = (1..=1000).find_map(|seed| Some((seed, run(seed, Some(bug)).err()?)));
        let (seed, what) = found.unwrap_or_else(|| panic!("no check sees {bug:?}"));
        println!("{bug:?}: seed {seed}, {what}");
        assert!(run(seed, None).is_ok(), "seed {seed} fails without {bug:?}, too");
    }
}
