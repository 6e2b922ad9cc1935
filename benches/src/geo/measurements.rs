//! The file of measurements taken on mounts, and their comparison with a simulation of the same workloads.
//!
//! The comparison shows how well the simulation predicts a real cluster. The same file format also stores *cost
//! samples*: timings of basic work on one machine, from which the simulation's table of costs is computed.

use std::path::Path;
use std::sync::atomic::AtomicBool;

use anyhow::{Context, anyhow};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::progress::Progress;
use serde::{Deserialize, Serialize};

use crate::calibrate::Sample;
use crate::costs::Calibration;
use crate::report::Validation;
use crate::spec::{Op, Point, Scope};
use crate::sweep::{self, Settings};

/// The name of the file of measurements, which is written beside the benchmark's report.
const FILE: &str = "measured.json";
/// The version of the file's format.
const SCHEMA: u32 = 1;

/// The contents of `measured.json`. Unknown fields are ignored, because older versions wrote more.
#[derive(Serialize, Deserialize)]
pub struct Measurements {
    schema: u32,
    /// Regions, one mount in each.
    pub regions: usize,
    /// The round-trip times between the regions, emulated or real: a preset's name, a file, or one time such as `80ms`.
    pub rtt: String,
    /// Voters of each region's group.
    pub voters: usize,
    /// Each region has a learner (a replica without a vote) of the other regions' groups. False if the file lacks the
    /// field, because the versions that wrote such files never simulated that.
    #[serde(default)]
    pub follow: bool,
    /// Bytes of a file.
    pub size: usize,
    /// All workloads, round after round.
    pub rounds: Vec<Vec<Measurement>>,
    /// The samples of `bench calibrate --keep`; empty for a run on mounts.
    pub samples: CostSamples,
}

/// Cost samples as stored in [`Measurements`].
#[derive(Default, Serialize, Deserialize)]
pub struct CostSamples {
    /// One sample per round.
    pub parts: Vec<Sample>,
}

/// The result of one workload on the mounts.
#[derive(Serialize, Deserialize)]
pub struct Measurement {
    /// The workload.
    pub work: Case,
    /// See [`crate::stats::RouteLatencies::typical_ms`].
    pub typical_ms: f64,
    /// Operations per second of all applications.
    pub per_second: f64,
}

/// One workload of the comparison.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Case {
    /// The index among the run's cases; part of its directories' names.
    pub number: usize,
    /// The operation.
    pub op: Op,
    /// The subtree, relative to the application's region.
    pub scope: Scope,
    /// Applications per region.
    pub clients: usize,
}

impl Measurements {
    /// An empty set of measurements for a cluster of this shape.
    pub fn new(regions: usize, rtt: &str, voters: usize, size: usize) -> Measurements {
        Measurements {
            schema: SCHEMA,
            regions,
            rtt: rtt.to_owned(),
            voters,
            follow: true,
            size,
            rounds: Vec::new(),
            samples: CostSamples::default(),
        }
    }

    /// Cost samples alone: no regions and no workloads.
    pub fn of_costs(parts: Vec<Sample>) -> Measurements {
        Measurements {
            samples: CostSamples { parts },
            ..Measurements::new(0, "", 0, 0)
        }
    }

    /// Reads the file; `path` names it or its directory.
    pub fn load(path: &Path) -> Result<Measurements> {
        let path = if path.is_dir() { path.join(FILE) } else { path.into() };
        let bad = |problem: String| {
            Failure::new(
                ErrorKind::InvalidInput,
                format!("--measured {}: {problem}", path.display()),
            )
        };
        let bytes = std::fs::read(&path).map_err(|error| bad(error.to_string()))?;
        let found: Measurements = serde_json::from_slice(&bytes).map_err(|error| bad(error.to_string()))?;
        if found.schema != SCHEMA {
            return Err(bad(format!(
                "the file has format version {}, but this program reads version {SCHEMA}",
                found.schema
            )));
        }
        Ok(found)
    }

    /// Writes the file into `folder`.
    pub fn save(&self, folder: &Path) -> Result<()> {
        let path = folder.join(FILE);
        let bytes = serde_json::to_vec(self).map_err(|error| anyhow!(error))?;
        // Replace the file atomically, so that a failed write keeps the earlier rounds.
        let unfinished = path.with_extension("unfinished");
        let written = std::fs::write(&unfinished, bytes).and_then(|()| std::fs::rename(&unfinished, &path));
        written.with_context(|| path.display().to_string())?;
        Ok(())
    }

    /// Simulates each distinct workload once and pairs every measurement with the result.
    pub fn compared(
        &self,
        costs: &Calibration,
        seed: u64,
        stop: &AtomicBool,
        progress: &Progress,
    ) -> Result<Vec<Validation>> {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let real: Vec<&Measurement> = self.rounds.iter().flatten().collect();
        let mut cases: Vec<Case> = Vec::new();
        for work in real.iter().map(|real| real.work) {
            if !cases.iter().any(|known| known.is_like(work)) {
                cases.push(work);
            }
        }
        let points: Vec<Point> = cases.iter().map(|work| self.point(*work)).collect();
        // Each case is simulated with one seed. The empty callback ignores the progress of the runs.
        let played = sweep::run(
            &points,
            Settings {
                costs,
                seed,
                seeds: 1,
                threads,
            },
            stop,
            &|_| (),
        );
        let played = played
            .into_iter()
            .collect::<crate::error::Result<Vec<_>>>()
            .or_kind(ErrorKind::Other)?;
        let mut checked = Vec::new();
        for real in real {
            let Case { op, scope, clients, .. } = real.work;
            let at = cases.iter().position(|work| work.is_like(real.work));
            let outcome = at.and_then(|at| played[at].as_ref());
            let Some(simulated) = outcome.and_then(|outcome| outcome.of(op, scope)) else {
                let (ms, rate) = (real.typical_ms, real.per_second);
                progress.notice(format!(
                    "not simulated: {} {} x{clients}: {ms:.2} ms, {rate:.0}/s",
                    op.name(),
                    scope.name()
                ));
                continue;
            };
            checked.push(Validation {
                rtt: self.rtt.clone(),
                op,
                scope,
                clients,
                rounds: 1,
                real_ms: real.typical_ms,
                real_ms_range: (real.typical_ms, real.typical_ms),
                simulated_ms: simulated.typical_ms.unwrap_or(simulated.latency.p50_ms),
                real_per_second: real.per_second,
                simulated_per_second: simulated.per_second,
            });
        }
        Ok(checked)
    }

    /// The simulation settings that match a case.
    fn point(&self, Case { op, scope, clients, .. }: Case) -> Point {
        Point {
            regions: self.regions,
            rtt: self.rtt.clone(),
            voters: self.voters,
            follow: self.follow.into(),
            clients,
            mounts: 1,
            ops: vec![op],
            // `locality` is the share of operations in the region's own subtree; the others go to `elsewhere`.
            locality: if scope == Scope::Local { 1.0 } else { 0.0 },
            elsewhere: scope,
            size: self.size,
            // The files to unlink are created during the warm-up, which takes longer than removing them.
            warmup_ms: if op == Op::Unlink { 5_000 } else { 1_000 },
            duration_ms: 2_000,
            one_machine: true,
            one_folder: true,
            ..Point::default()
        }
    }
}

impl Case {
    /// Compares without `number`, which depends on the other cases of the run.
    fn is_like(self, other: Case) -> bool {
        (self.op, self.scope, self.clients) == (other.op, other.scope, other.clients)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn what_was_measured_is_kept_and_shown_beside_the_simulation() {
        let folder = tempfile::tempdir().unwrap();
        let mut found = Measurements::new(1, "lan3", 1, 1024);
        let work = Case {
            number: 0,
            op: Op::Reread,
            scope: Scope::Local,
            clients: 1,
        };
        found.rounds = [1.0, 3.0]
            .map(|typical_ms| {
                vec![Measurement {
                    work,
                    typical_ms,
                    per_second: 1_000.0,
                }]
            })
            .into();
        found.save(folder.path()).unwrap();
        let found = Measurements::load(folder.path()).unwrap();
        let checked = found
            .compared(
                &Calibration::checked_in(),
                1,
                &AtomicBool::new(false),
                &Progress::default(),
            )
            .unwrap();
        let [first, second] = checked.as_slice() else {
            panic!("{checked:?}")
        };
        assert_eq!((first.real_ms, second.real_ms), (1.0, 3.0));
        assert!(
            first.simulated_ms > 0.0 && first.simulated_ms == second.simulated_ms,
            "{checked:?}"
        );

        std::fs::write(folder.path().join(FILE), "{}").unwrap();
        let problem = Measurements::load(folder.path()).err().unwrap();
        assert!(problem.message().contains(FILE), "{}", problem.message());
    }

    #[test]
    fn file_of_an_older_version_is_read() {
        let folder = tempfile::tempdir().unwrap();
        let text = r#"{"schema":1,"regions":3,"rtt":"geo3","voters":1,"size":1024,
            "samples":{"parts":[],"runs":[],"problem":null},
            "rounds":[[{"work":{"number":0,"op":"write","scope":"local","clients":8},
            "typical_ms":1.5,"per_second":900.0,"pace":120.0}]]}"#;
        std::fs::write(folder.path().join(FILE), text).unwrap();
        assert_eq!(
            Measurements::load(folder.path()).unwrap().rounds[0][0].per_second,
            900.0
        );
    }

    #[test]
    fn cost_samples_of_an_older_version_make_a_table() {
        let text = r#"{"schema":1,"regions":0,"rtt":"","voters":0,"size":0,"rounds":[],"samples":{"parts":[{
            "pace":99.9,"packs":0.24,"wake":[4.33,4.32],
            "cores":{"order":2.44,"message":3.44,"execute":9.5,"read":2.64,"request":2.0},
            "messages":{"lone_us":19.1,"frame_us":0.43,"one_way_us":36.2,"hold_us":188.9,"hold_late_us":170.5},
            "flushes":{"least_us":3510.0,"tail_us":541.8,"stamp_us":577.8,"beside_us":0.0}}],
            "runs":[],"problem":"no cluster was started"}}"#;
        let costs = |text: &str| Sample::costs(&serde_json::from_str::<Measurements>(text).unwrap().samples.parts);
        let table = costs(text).unwrap();
        assert_eq!((table.cpu_us.execute, table.disk.flush_us), (9.5, 3510.0));
        assert!(costs(&text.replace("3510.0", "-1.0")).is_err());
    }
}
