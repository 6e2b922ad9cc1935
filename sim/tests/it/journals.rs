//! Mounts with journals: fresh seeds, and planted bugs, which must be found.

use clap::ValueEnum;
use sim::journals::{JournalBug, run};

use crate::support::{find_planted_bugs, play_fresh_seeds, search_with};

#[test]
fn fresh_seeds_keep_the_promises_of_journals() {
    play_fresh_seeds("journals", |seed| run(seed, None));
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
    find_planted_bugs("journals", JournalBug::value_variants(), 1000, search_with(run));
}
