//! A tree of `place set --survive` loses a region: its logs in whole clusters, and its blobs amid overwrites.

use sim::buckets::{BucketBug, run_surviving};
use sim::options::Options;
use sim::run::{Verdict, run_with};
use test_tier::scaled;

const KILLS: u64 = 200;

#[test]
fn spread_groups_go_on_within_three_seconds_and_lose_nothing() {
    let mut longest_ms = 0;
    for seed in 1..=scaled(KILLS) {
        let outcome = run_with(seed, Options::surviving(seed), None, false);
        assert_eq!((outcome.verdict, outcome.forced), (Verdict::Clean, 0), "seed {seed}");
        let pause_ms = outcome.leaderless_ms.unwrap();
        assert!(pause_ms < 3000, "seed {seed}: {pause_ms} ms");
        longest_ms = longest_ms.max(pause_ms);
    }
    println!("longest time without a primary: {longest_ms} ms");
    assert!(longest_ms > 500, "no primary has died");
}

#[test]
fn overwritten_files_lose_nothing_with_a_region_and_its_bucket() {
    let runs = (1..=KILLS).map(|seed| run_surviving(seed, None).unwrap_or_else(|what| panic!("seed {seed}: {what}")));
    let (lost, synced) = runs.fold((0, 0), |all, run| {
        (all.0 + run.regions_lost, all.1 + run.synced_after_loss)
    });
    assert!(
        lost == KILLS && synced > KILLS,
        "{lost} regions were lost, and {synced} writes followed"
    );
    assert!((1..=KILLS).any(|seed| run_surviving(seed, Some(BucketBug::CommitBeforeCopies)).is_err()));
}
