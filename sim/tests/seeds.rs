//! Whole clusters: a seed that once failed, fresh ones, and bugs planted on purpose, which must be found.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use multicast::Level;
use sim::OpKind;
use sim::campaign::{Plan, Summary, play};
use sim::options::Options;
use sim::planted::Bug;
use sim::run::{Verdict, run, run_with};

fn campaign(first: u64, seeds: u64, bug: Option<Bug>) -> Summary {
    let plan = Plan { first, seeds, time: None, bug, threads: 2, stop_at_failure: true };
    play(&plan, |_| {})
}

fn assert_clean(summary: &Summary) {
    for failed in &summary.failed {
        println!("cargo run --release -p sim -- --seed {}  # {}: {}", failed.seed, failed.kind, failed.what);
    }
    assert!(summary.failed.is_empty(), "{} of {} runs failed", summary.failed.len(), summary.runs);
    assert!(summary.executed > 0 && summary.reads > 0);
}

/// A frozen primary has not applied a learner's addition, and logs its removal, which is lost.
#[test]
fn operator_deletes_no_replica_whose_removal_may_be_lost() {
    let seed = 1_033_600_049_061_587;
    assert_eq!(run_with(seed, Options::basic(seed), None, false).verdict, Verdict::Clean);
}

/// A cluster that was founded by the first release is upgraded while it works and things go wrong: one group after the
/// other may do more.
#[test]
fn levels_are_raised_while_the_cluster_works() {
    for seed in 1..=100 {
        let options = Options { founding_level: Level::FIRST, ..Options::draw(seed) };
        let outcome = run_with(seed, options, None, false);
        assert_eq!(outcome.verdict, Verdict::Clean, "seed {seed}");
    }
}

#[test]
fn same_seed_gives_the_same_run() {
    for seed in 1..=12 {
        let (first, again, readable) = (run(seed, None, false), run(seed, None, false), run(seed, None, true));
        assert_eq!((first.trace_hash, first.events), (again.trace_hash, again.events), "seed {seed}");
        assert_eq!(first.trace_hash, readable.trace_hash, "writing the trace changes nothing, seed {seed}");
        assert!(first.lines.is_empty() && !readable.lines.is_empty());
    }
    assert_ne!(run(1, None, false).trace_hash, run(2, None, false).trace_hash);
}

/// Three hundred seeds that nobody has tried before; `SIM_FIRST` repeats a batch.
#[test]
fn fresh_seeds_are_clean() {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or(Duration::ZERO);
    let first = std::env::var("SIM_FIRST").ok().and_then(|first| first.parse().ok());
    let first = first.unwrap_or_else(|| now.as_millis() as u64 * 1_000);
    println!("SIM_FIRST={first}");
    let summary = campaign(first, 300, None);
    assert_clean(&summary);
    assert!(summary.quarantined > 0, "some states rotted, and no group has noticed");
    assert!(summary.changes > 0 && summary.disks > 0 && summary.copies > 0, "operators did nothing");
    let unused: Vec<_> = OpKind::all().iter().filter(|kind| !summary.succeeded.contains_key(kind)).collect();
    assert!(unused.is_empty(), "these operations never succeeded: {unused:?}");
    assert!(summary.orphans_kept > 0 && summary.lock_conflicts > 0, "no open file lost its name, or no locks met");
    assert!(summary.forced > summary.forced_with_loss && summary.forced_with_loss > 0, "too few groups were forced");
    println!("{} histories searched, {} pieces too big", summary.histories_searched, summary.pieces_too_big);
    assert!(
        summary.histories_searched * 10 > (summary.runs - summary.forced_with_loss) * 9,
        "most histories are small enough"
    );
}

/// Within so many seeds from 1 each planted bug must be found.
const SEEDS_PER_BUG: u64 = 1_500;

#[test]
fn every_planted_bug_is_found() {
    let mut missed = Vec::new();
    // One that seeds show too seldom has a test where it is planted.
    for &bug in Bug::all().iter().filter(|bug| **bug != Bug::OwnHidesOthers) {
        // The search takes minutes, and its last result holds until the simulated code changes.
        let hint = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("seed-of-{}", bug.name()));
        let last = fs::read_to_string(&hint).ok().and_then(|seed| seed.parse().ok());
        let mut ranges = last.map(|seed| (seed, 1)).into_iter().chain([(1, SEEDS_PER_BUG)]);
        match ranges.find_map(|(first, seeds)| campaign(first, seeds, Some(bug)).failed.into_iter().next()) {
            Some(failed) => {
                println!("{}: seed {}, {}", bug.name(), failed.seed, failed.kind);
                fs::write(hint, failed.seed.to_string()).unwrap();
            }
            None => missed.push(bug.name()),
        }
    }
    assert!(missed.is_empty(), "no checker sees {missed:?}");
}
