//! Whole clusters: seeds that once failed, fresh ones, and bugs planted on purpose, which must be found.

#![allow(clippy::unwrap_used)]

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

/// Plays a seed with the options under which it once failed.
fn assert_clean_again(seed: u64) {
    assert_eq!(run_with(seed, Options::basic(seed), None, false).verdict, Verdict::Clean, "seed {seed}");
}

/// Of earlier versions: the mistakes that they have shown have tests by hand, too.
const REGRESSIONS: [u64; 18] = [
    10,
    11,
    20,
    36,
    87,
    146,
    229,
    1970,
    15_896,
    107_091,
    110_003,
    123_569,
    91_001_186,
    700_035_704,
    700_039_724,
    900_008_652,
    1_832_961_845_262_974,
    6_192_174_226_162_343,
];

#[test]
fn seeds_that_once_failed_are_clean() {
    REGRESSIONS.into_iter().for_each(assert_clean_again);
}

/// Each campaign would begin the fetch anew, and time out before its end.
#[test]
fn a_group_gets_a_primary_although_the_best_log_takes_long_to_fetch() {
    assert_clean_again(5_507_813_622_286_441);
}

/// It would let the other group forget a command for which the new primary waits.
#[test]
fn woken_primary_does_not_close_what_it_has_not_heard_of() {
    assert_clean_again(50_246);
}

/// A client sees the directory that it has made, still to be executed by the parent's group, before one that a stranger
/// makes beside it and that the group puts first: no state of the group was ever so, and the client has missed nothing.
#[test]
fn own_update_may_be_seen_before_a_strangers_that_its_group_puts_first() {
    assert_clean_again(701_632);
}

/// A client sees the file that it has moved into a group, where a stranger's update looks for it before it arrives.
#[test]
fn own_file_may_be_seen_in_a_group_that_it_has_yet_to_reach() {
    assert_clean_again(8_579_440_802_407_944);
}

/// An update looks for a name in a directory that its group has yet to make. Later a client finds that name absent.
#[test]
fn name_may_be_absent_from_a_directory_that_was_asked_for_too_early() {
    assert_clean_again(6_727_999_461_205_187);
}

/// A frozen primary has not applied a learner's addition, and logs its removal, which is lost.
#[test]
fn operator_deletes_no_replica_whose_removal_may_be_lost() {
    assert_clean_again(1_033_600_049_061_587);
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
        let summary = campaign(1, SEEDS_PER_BUG, Some(bug));
        match summary.failed.first() {
            Some(failed) => println!("{}: seed {}, {}", bug.name(), failed.seed, failed.kind),
            None => missed.push(bug.name()),
        }
    }
    assert!(missed.is_empty(), "no checker sees {missed:?}");
}
