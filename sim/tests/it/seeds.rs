//! Whole clusters: a seed that once failed, fresh ones, and bugs planted on purpose, which must be found.

use std::time::{Duration, SystemTime};

use multicast::Level;
use sim::OpKind;
use sim::campaign::{Plan, Summary, play};
use sim::options::Options;
use sim::planted::Bug;
use sim::run::{Verdict, run, run_with};
use test_tier::scaled;

use crate::support::find_planted_bugs;

fn campaign(first: u64, seeds: u64, bug: Option<Bug>) -> Summary {
    let plan = Plan {
        first,
        seeds,
        time: None,
        bug,
        threads: 2,
        stop_at_failure: true,
    };
    play(&plan, |_| {})
}

fn assert_clean(summary: &Summary) {
    for failed in &summary.failed {
        println!("./x sim --seed {}  # {}: {}", failed.seed, failed.kind, failed.what);
    }
    assert!(
        summary.failed.is_empty(),
        "{} of {} runs failed",
        summary.failed.len(),
        summary.runs
    );
    assert!(summary.executed > 0 && summary.reads > 0);
}

/// A frozen primary has not applied a learner's addition, and logs its removal, which is lost.
#[test]
fn operator_deletes_no_replica_whose_removal_may_be_lost() {
    let seed = 1_033_600_049_061_587;
    assert_eq!(
        run_with(seed, Options::basic(seed), None, false).verdict,
        Verdict::Clean
    );
}

/// A forced membership loses a subvolume's ledger, and another client draws the same label.
#[test]
fn label_that_a_failover_has_lost_gets_no_second_subvolume() {
    let seed = 2_390_746_665_616_486;
    assert_eq!(run(seed, None, false).verdict, Verdict::Clean);
}

/// A refused publication returns the attributes of the file that it would have made, and a directory gets its number.
#[test]
fn client_does_not_remember_a_file_that_was_never_created() {
    assert_eq!(run(3_404_393_802_836_084, None, false).verdict, Verdict::Clean);
}

/// An exchange of two names, at the time of their directory's last change, leaves that directory's attributes as they
/// are. The client answers with them before the directory's group has executed the exchange.
#[test]
fn checker_accepts_a_cached_answer_that_an_own_update_does_not_change() {
    assert_eq!(run(6_193_841_691_508_842, None, false).verdict, Verdict::Clean);
}

/// An inode moves between two groups, and a third one has its name. That one's learners are silent, and then its region is
/// lost when only the inode's old group has executed the move.
#[test]
fn inode_outlives_the_loss_of_the_group_with_its_name() {
    assert_eq!(run(6_815_092_087_284_345, None, false).verdict, Verdict::Clean);
}

/// The old group of a moved inode is lost with its part of the move, so the inode has not left it.
#[test]
fn checker_accepts_a_half_done_move_whose_old_group_has_lost_it() {
    for seed in [1_810_753_761_172_414, 1_810_753_761_174_604] {
        assert_eq!(run(seed, None, false).verdict, Verdict::Clean, "{seed}");
    }
}

/// With round trips of 380 ms, the last client finishes half a second before its time is over.
#[test]
fn groups_get_time_to_settle_after_slow_clients() {
    assert_eq!(run(1_810_753_761_169_041, None, false).verdict, Verdict::Clean);
}

/// A cluster that was founded by the first release is upgraded while it works and things go wrong: one group after the
/// other may do more.
#[test]
fn levels_are_raised_while_the_cluster_works() {
    for seed in 1..=scaled(100) {
        let options = Options {
            founding_level: Level::FIRST,
            ..Options::any_cluster(seed)
        };
        let outcome = run_with(seed, options, None, false);
        assert_eq!(outcome.verdict, Verdict::Clean, "seed {seed}");
    }
}

#[test]
fn dead_region_stops_only_its_own_names_and_its_failover_leaves_one_tree() {
    for seed in 1..=scaled(60) {
        let outcome = run_with(seed, Options::any_cluster(seed).with_outage(seed), None, false);
        assert_eq!(outcome.verdict, Verdict::Clean, "seed {seed}");
    }
}

#[test]
fn same_seed_gives_the_same_run() {
    for seed in 1..=scaled(12) {
        let (first, again, readable) = (run(seed, None, false), run(seed, None, false), run(seed, None, true));
        assert_eq!(
            (first.trace_hash, first.events),
            (again.trace_hash, again.events),
            "seed {seed}"
        );
        assert_eq!(
            first.trace_hash, readable.trace_hash,
            "writing the trace changes nothing, seed {seed}"
        );
        assert!(first.lines.is_empty() && !readable.lines.is_empty());
    }
    assert_ne!(run(1, None, false).trace_hash, run(2, None, false).trace_hash);
}

/// What the seeds have not exercised.
fn gaps(summary: &Summary) -> Vec<String> {
    let searchable = summary.runs - summary.forced_with_loss;
    let covered = [
        (summary.quarantined > 0, "no group has noticed a damaged state"),
        (
            summary.changes > 0 && summary.disks > 0 && summary.copies > 0,
            "operators did nothing",
        ),
        (
            summary.orphans_kept > 0 && summary.lock_conflicts > 0,
            "no open file lost its name, or no locks met",
        ),
        (
            summary.forced > summary.forced_with_loss && summary.forced_with_loss > 0,
            "too few groups were forced",
        ),
        (
            summary.histories_searched * 10 > searchable * 9,
            "too many histories were too large to search",
        ),
    ];
    let unused = OpKind::all()
        .iter()
        .filter(|kind| !summary.succeeded.contains_key(kind));
    let gaps = covered
        .into_iter()
        .filter(|(is_covered, _)| !is_covered)
        .map(|(_, gap)| gap.to_owned());
    gaps.chain(unused.map(|kind| format!("{kind:?} never succeeded")))
        .collect()
}

/// Three hundred seeds that nobody has tried before; `SIM_FIRST` repeats a batch. The quick tier is content with a
/// quarter of them if they exercise everything.
#[test]
fn fresh_seeds_are_clean() {
    let now = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or(Duration::ZERO);
    let first = std::env::var("SIM_FIRST").ok().and_then(|first| first.parse().ok());
    let first = first.unwrap_or_else(|| now.as_millis() as u64 * 1_000);
    println!("SIM_FIRST={first}");
    let play = |seeds| {
        let summary = campaign(first, seeds, None);
        assert_clean(&summary);
        gaps(&summary)
    };
    let mut gaps = play(scaled(300));
    if !gaps.is_empty() && !test_tier::is_full() {
        println!("more seeds are needed: {gaps:?}");
        gaps = play(300);
    }
    assert!(gaps.is_empty(), "{gaps:?}");
}

/// Within so many seeds from 1 each planted bug must be found.
const SEEDS_PER_BUG: u64 = 1_500;

#[test]
fn every_planted_bug_is_found() {
    // One that seeds show too seldom has a test where it is planted.
    let bugs: Vec<Bug> = Bug::all()
        .iter()
        .copied()
        .filter(|bug| *bug != Bug::OwnHidesOthers)
        .collect();
    find_planted_bugs("clusters", &bugs, SEEDS_PER_BUG, |bug, first, seeds| {
        let failed = campaign(first, seeds, Some(bug)).failed.into_iter().next()?;
        println!("{}: seed {}, {}", bug.name(), failed.seed, failed.kind);
        Some(failed.seed)
    });
}
