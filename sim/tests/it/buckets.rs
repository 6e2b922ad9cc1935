//! Copies of blobs: fresh seeds, and planted bugs, which must be found.

use clap::ValueEnum;
use sim::buckets::{BucketBug, run};

use crate::support::{find_planted_bugs, play_fresh_seeds, search_with};

#[test]
fn fresh_seeds_keep_the_promises_of_copies() {
    play_fresh_seeds("buckets", |seed| run(seed, None));
}

#[test]
fn same_seed_gives_the_same_run_of_copies() {
    assert_eq!(run(1, None), run(1, None));
    assert_ne!(run(1, None), run(2, None));
}

#[test]
fn every_planted_bug_of_copies_is_found() {
    find_planted_bugs("buckets", BucketBug::value_variants(), 1000, search_with(run));
}
