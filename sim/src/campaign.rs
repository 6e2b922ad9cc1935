//! Runs many seeds on a few threads, each of which plays whole runs. Results arrive in any order, and are summed up.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use serde::Serialize;

use crate::planted::Bug;
use crate::run::{Outcome, Verdict, run};
use crate::workload::OpKind;

/// The settings of a campaign.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The first seed.
    pub first: u64,
    /// The most seeds to run.
    pub seeds: u64,
    /// The time after which no new run starts.
    pub time: Option<Duration>,
    /// The planted bug.
    pub bug: Option<Bug>,
    /// Threads.
    pub threads: usize,
    /// Stop at the first failure.
    pub stop_at_failure: bool,
}

/// A run that failed.
#[derive(Clone, Debug, Serialize)]
pub struct FailedRun {
    /// The seed.
    pub seed: u64,
    /// `safety`, `liveness` or `crash`.
    pub kind: &'static str,
    /// The failure's description.
    pub what: String,
}

/// The totals of a campaign.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Summary {
    /// The number of runs: one for every seed from `first` to `last`.
    pub runs: u64,
    /// The first seed that was played.
    pub first: u64,
    /// The last seed that was played.
    pub last: u64,
    /// Failed runs, by seed.
    pub failed: Vec<FailedRun>,
    /// Events.
    pub events: u64,
    /// Commands executed.
    pub executed: u64,
    /// Successful executions of each kind of operation.
    pub succeeded: BTreeMap<OpKind, u64>,
    /// Orphans that were kept for a session that had them open.
    pub orphans_kept: u64,
    /// Locks that were refused because of another one.
    pub lock_conflicts: u64,
    /// Reads answered.
    pub reads: u64,
    /// Replicas quarantined.
    pub quarantined: u64,
    /// Changes of memberships.
    pub changes: u64,
    /// Disks that were replaced by empty ones.
    pub disks: u64,
    /// State transfers that were installed.
    pub copies: u64,
    /// Runs in which an operator has forced a group.
    pub forced: u64,
    /// Runs in which forcing has lost applied entries. Their histories are not searched.
    pub forced_with_loss: u64,
    /// Histories of clients that the black-box search has decided as a whole.
    pub histories_searched: u64,
    /// Pieces of larger histories that the search decided.
    pub pieces_searched: u64,
    /// Pieces on which the search gave up.
    pub pieces_too_big: u64,
    /// Virtual time.
    pub simulated_hours: f64,
    /// Real time.
    pub wall_seconds: f64,
    /// Virtual hours per hour of real time.
    pub simulated_hours_per_hour: f64,
}

impl Summary {
    /// The summary of a single run.
    #[must_use]
    pub fn of(outcome: &Outcome) -> Summary {
        let mut summary = Summary::default();
        summary.add(outcome);
        summary
    }

    fn add(&mut self, outcome: &Outcome) {
        let is_first = self.runs == 0;
        self.first = if is_first {
            outcome.seed
        } else {
            self.first.min(outcome.seed)
        };
        self.last = self.last.max(outcome.seed);
        self.runs += 1;
        self.events += outcome.events;
        self.executed += outcome.executed;
        for (&kind, count) in &outcome.succeeded {
            *self.succeeded.entry(kind).or_default() += count;
        }
        self.orphans_kept += outcome.orphans_kept;
        self.lock_conflicts += outcome.lock_conflicts;
        self.reads += outcome.reads;
        self.quarantined += outcome.quarantined;
        self.changes += outcome.changes;
        self.disks += outcome.disks;
        self.copies += outcome.copies;
        self.forced += u64::from(outcome.forced > 0);
        self.forced_with_loss += u64::from(outcome.has_lost_entries);
        self.histories_searched += outcome.searched.whole;
        self.pieces_searched += outcome.searched.pieces;
        self.pieces_too_big += outcome.searched.too_big;
        self.simulated_hours += outcome.simulated_ms as f64 / 3_600_000.0;
        if let Some((kind, what)) = outcome.verdict.failure() {
            self.failed.push(FailedRun {
                seed: outcome.seed,
                kind,
                what: what.to_owned(),
            });
        }
    }

    fn finish(&mut self, began: Instant) {
        self.wall_seconds = began.elapsed().as_secs_f64();
        self.simulated_hours_per_hour = self.simulated_hours / (self.wall_seconds / 3600.0).max(f64::MIN_POSITIVE);
        self.failed.sort_by_key(|failed| failed.seed);
    }

    /// 0: all is well; 10: a safety failure; 11: a liveness failure; 12: a panic. The worst one counts.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        let code = |failed: &FailedRun| match failed.kind {
            "safety" => 10,
            "liveness" => 11,
            _ => 12,
        };
        self.failed.iter().map(code).min().unwrap_or(0)
    }
}

impl Verdict {
    /// The kind and description of the failure, if any.
    #[must_use]
    pub fn failure(&self) -> Option<(&'static str, &str)> {
        match self {
            Verdict::Clean => None,
            Verdict::Safety(what) => Some(("safety", what)),
            Verdict::Liveness(what) => Some(("liveness", what)),
            Verdict::Crash(what) => Some(("crash", what)),
        }
    }
}

/// Runs a plan and calls `each` after every run.
pub fn play(plan: &Plan, each: impl Fn(&Outcome) + Sync) -> Summary {
    let began = Instant::now();
    let next = AtomicU64::new(0);
    let summary = Mutex::new(Summary::default());
    std::thread::scope(|scope| {
        for _ in 0..plan.threads.max(1) {
            scope.spawn(|| {
                loop {
                    // Check the time before taking a seed, so that the range has no gaps.
                    if plan.time.is_some_and(|time| began.elapsed() >= time) {
                        return;
                    }
                    let at = next.fetch_add(1, Ordering::Relaxed);
                    if at >= plan.seeds {
                        return;
                    }
                    let outcome = run(plan.first.wrapping_add(at), plan.bug, false);
                    each(&outcome);
                    if outcome.verdict != Verdict::Clean && plan.stop_at_failure {
                        next.store(plan.seeds, Ordering::Relaxed);
                    }
                    match summary.lock() {
                        Ok(mut summary) => summary.add(&outcome),
                        Err(_) => return,
                    }
                }
            });
        }
    });
    let mut summary = summary.into_inner().unwrap_or_default();
    summary.finish(began);
    summary
}
