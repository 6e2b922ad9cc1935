//! Copies of nodes' disks that boot.

use sim::options::Options;
use sim::planted::Bug;
use sim::run::{Verdict, run_with};
use test_tier::scaled;

fn play(seed: u64, bug: Option<Bug>) -> Verdict {
    let mut options = Options::basic(seed);
    options.faults.clone = 500;
    run_with(seed, options, bug, false).verdict
}

#[test]
fn clones_are_refused_and_restarts_are_not() {
    for seed in 1..=scaled(100) {
        assert_eq!(play(seed, None), Verdict::Clean, "seed {seed}");
    }
}

#[test]
fn admitted_clone_breaks_a_run_that_is_otherwise_clean() {
    let seed = (1..100)
        .find(|seed| matches!(play(*seed, Some(Bug::AdmitClones)), Verdict::Safety(_)))
        .unwrap();
    assert_eq!(play(seed, None), Verdict::Clean, "seed {seed}");
}
