//! The results of `bench geo` as JSON, CSV and one HTML page, and the comparison of two reports. An experiment runs
//! several *points*, each one combination of settings, and an *outcome* is the result of one point.

mod figures;
mod page;
pub mod scaling;
pub mod svg;
mod talk;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::costs::Calibration;
use crate::error::{Error, Result};
use crate::spec::{Experiment, Figure, Op, Point, Scope};
use crate::stats::{Outcome, median};

pub use page::html;

/// Version of the JSON.
pub const SCHEMA: u32 = 1;

/// The relative difference between simulated and real medians above which the report marks a line.
pub const MEDIAN_TOLERANCE: f64 = 0.15;

/// The conditions of a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Conditions {
    /// Simulated in virtual time, or measured on mounts.
    pub simulated: bool,
    /// The seed of the simulation.
    pub seed: u64,
    /// The program's commit and version.
    pub commit: String,
    /// The time of the run, in UTC.
    pub date: String,
    /// The machine that ran it.
    pub machine: String,
    /// The run's wall-clock time.
    pub took_s: f64,
    /// The cost table.
    pub calibration: Calibration,
    /// Ended early: some points are missing.
    pub interrupted: bool,
}

/// One experiment's results.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Section {
    /// The experiment's definition.
    pub experiment: Experiment,
    /// The results, in the order of the points.
    pub outcomes: Vec<Outcome>,
}

/// One workload's figures on real mounts and in the simulation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Validation {
    /// The distances between the regions, as in `Point::rtt`.
    pub rtt: String,
    /// The operation.
    pub op: Op,
    /// The subtree, relative to the application's region.
    pub scope: Scope,
    /// Applications per region.
    pub clients: usize,
    /// How often it was measured; the figures are medians.
    #[serde(default = "once")]
    pub rounds: usize,
    /// Latency on mounts; see [`crate::stats::RouteLatencies::typical_ms`].
    pub real_ms: f64,
    /// `real_ms` of the fastest and the slowest round.
    #[serde(default)]
    pub real_ms_range: (f64, f64),
    /// The counterpart of `real_ms` in the simulation.
    pub simulated_ms: f64,
    /// Operations per second on mounts.
    pub real_per_second: f64,
    /// Operations per second in the simulation.
    pub simulated_per_second: f64,
}

fn once() -> usize {
    1
}

impl Validation {
    /// Merges the rounds of each workload into one line of medians.
    #[must_use]
    pub fn medians(rounds: &[Validation]) -> Vec<Validation> {
        let mut lines: Vec<Vec<&Validation>> = Vec::new();
        for found in rounds {
            let is_same = |line: &&mut Vec<&Validation>| {
                let first = line[0];
                (&first.rtt, first.op, first.scope, first.clients) == (&found.rtt, found.op, found.scope, found.clients)
            };
            match lines.iter_mut().find(is_same) {
                Some(line) => line.push(found),
                None => lines.push(vec![found]),
            }
        }
        let merged = |line: Vec<&Validation>| {
            let all = |of: fn(&Validation) -> f64| median(line.iter().map(move |found| of(found)));
            let real = || line.iter().map(|found| found.real_ms);
            let range = (real().fold(f64::INFINITY, f64::min), real().fold(0.0, f64::max));
            Validation {
                rounds: line.len(),
                real_ms: all(|found| found.real_ms),
                real_ms_range: range,
                simulated_ms: all(|found| found.simulated_ms),
                real_per_second: all(|found| found.real_per_second),
                simulated_per_second: all(|found| found.simulated_per_second),
                ..line[0].clone()
            }
        };
        lines.into_iter().map(merged).collect()
    }

    /// True if the real medians of all rounds are within [`MEDIAN_TOLERANCE`] of each other.
    #[must_use]
    pub fn is_steady(&self) -> bool {
        self.real_ms_range.1 <= (1.0 + MEDIAN_TOLERANCE) * self.real_ms_range.0
    }

    /// True if the simulated median is in the range of the real rounds, widened by [`MEDIAN_TOLERANCE`].
    #[must_use]
    pub fn is_among_rounds(&self) -> bool {
        let (least, most) = self.real_ms_range;
        ((1.0 - MEDIAN_TOLERANCE) * least..=(1.0 + MEDIAN_TOLERANCE) * most).contains(&self.simulated_ms)
    }

    /// The simulated median divided by the real one.
    #[must_use]
    pub fn median_ratio(&self) -> f64 {
        self.simulated_ms / self.real_ms.max(1e-6)
    }

    /// The simulated throughput divided by the real one.
    #[must_use]
    pub fn throughput_ratio(&self) -> f64 {
        self.simulated_per_second / self.real_per_second.max(1e-6)
    }
}

/// The contents of `report.json`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// See [`SCHEMA`].
    pub schema: u32,
    /// The conditions of the run.
    pub conditions: Conditions,
    /// One section per experiment.
    pub parts: Vec<Section>,
    /// Simulator against reality, if that was compared.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub validation: Vec<Validation>,
}

impl Report {
    /// Reads a `report.json`.
    ///
    /// # Errors
    /// If the file is unreadable, malformed or of another version.
    pub fn load(path: &Path) -> Result<Report> {
        let bad = |problem: String| Error::File {
            path: path.into(),
            problem,
        };
        let bytes = std::fs::read(path).map_err(|error| bad(error.to_string()))?;
        let report: Report = serde_json::from_slice(&bytes).map_err(|error| bad(error.to_string()))?;
        if report.schema != SCHEMA {
            return Err(bad(format!(
                "the report has version {}, but this program supports version {SCHEMA}",
                report.schema
            )));
        }
        Ok(report)
    }

    /// Writes `report.json`, `report.csv` and `report.html` into a folder, which is made, and `scaling.svg` if the
    /// report has that figure.
    ///
    /// # Errors
    /// If that fails.
    pub fn save(&self, folder: &Path) -> Result<()> {
        let bad = |error: std::io::Error| Error::File {
            path: folder.into(),
            problem: error.to_string(),
        };
        std::fs::create_dir_all(folder).map_err(bad)?;
        let json = serde_json::to_vec_pretty(self).map_err(|error| Error::Invalid(error.to_string()))?;
        for (name, bytes) in [
            ("report.json", json),
            ("report.csv", csv(self).into()),
            ("report.html", html(self).into()),
        ] {
            std::fs::write(folder.join(name), bytes).map_err(bad)?;
        }

        if let Some(part) = self.parts.iter().find(|part| part.experiment.figure == Figure::Scaling) {
            std::fs::write(folder.join("scaling.svg"), scaling::svg(&part.outcomes)).map_err(bad)?;
        }
        Ok(())
    }
}

/// Identifies a line across reports: the experiment's name, then settings and operation.
type Key = (String, Vec<String>);

/// A point's settings, in the order of the CSV's columns.
fn settings(point: &Point) -> Vec<String> {
    vec![
        point.regions.to_string(),
        point.rtt.clone(),
        point.voters.to_string(),
        point.clients.to_string(),
        point.locality.to_string(),
        point.elsewhere.name().into(),
        point.multi_group.to_string(),
        point.ordering.name().into(),
        point.fault.name().into(),
        point.far_readers.to_string(),
    ]
}

/// All operations' figures as comma-separated values.
#[must_use]
pub fn csv(report: &Report) -> String {
    let mut out = String::from(
        "experiment,regions,rtt,voters,clients_per_region,locality,elsewhere,multi_group,ordering,fault,far_readers,op,\
         scope,count,ops_per_s,ops_per_s_per_region,mean_ms,p50_ms,p95_ms,p99_ms,max_ms,wan_messages_per_op,\
         wan_bytes_per_op,follow\n",
    );
    for part in &report.parts {
        for outcome in &part.outcomes {
            for op in &outcome.ops {
                let (settings, latency) = (settings(&outcome.point).join(","), &op.latency);
                let _ = writeln!(
                    out,
                    "{},{settings},{},{},{},{},{:.1},{},{},{},{},{},{},{},{}",
                    part.experiment.name,
                    op.op.name(),
                    op.scope.name(),
                    latency.count,
                    op.per_second,
                    op.per_second / outcome.point.regions as f64,
                    latency.mean_ms,
                    latency.p50_ms,
                    latency.p95_ms,
                    latency.p99_ms,
                    latency.max_ms,
                    outcome.wide.messages_per_op,
                    outcome.wide.bytes_per_op,
                    outcome.point.follow.name()
                );
            }
        }
    }
    out
}

/// One operation's figures in two reports.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Comparison {
    /// Which experiment, settings, operation.
    pub what: String,
    /// The throughput in the first report and in the second.
    pub per_second: (f64, f64),
    /// The median latency in each.
    pub p50_ms: (f64, f64),
    /// The 99th percentile of the latency in each.
    pub p99_ms: (f64, f64),
}

/// Pairs the lines that two reports have in common.
#[must_use]
pub fn compare(a: &Report, b: &Report) -> Vec<Comparison> {
    let lines = |report: &Report| {
        // The values are: description, throughput, median, 99th percentile.
        let mut found: BTreeMap<Key, (String, f64, f64, f64)> = BTreeMap::new();
        for part in &report.parts {
            for outcome in &part.outcomes {
                for op in &outcome.ops {
                    let mut key = settings(&outcome.point);
                    key.extend([
                        op.op.name().into(),
                        op.scope.name().into(),
                        outcome.point.follow.name().into(),
                    ]);
                    let what = format!(
                        "{}: {} ({} {})",
                        part.experiment.name,
                        outcome.point.label(),
                        op.op.name(),
                        op.scope.name()
                    );
                    let figures = (what, op.per_second, op.latency.p50_ms, op.latency.p99_ms);
                    found.insert((part.experiment.name.clone(), key), figures);
                }
            }
        }
        found
    };
    let (first, second) = (lines(a), lines(b));
    let both = first
        .into_iter()
        .filter_map(|(key, a)| second.get(&key).map(|b| (a, b.clone())));
    both.map(|(a, b)| Comparison {
        what: a.0,
        per_second: (a.1, b.1),
        p50_ms: (a.2, b.2),
        p99_ms: (a.3, b.3),
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(op: Op, (real_ms, simulated_ms): (f64, f64)) -> Validation {
        Validation {
            rtt: "geo3".into(),
            op,
            scope: Scope::Local,
            clients: 1,
            rounds: 1,
            real_ms,
            real_ms_range: (real_ms, real_ms),
            simulated_ms,
            real_per_second: 1_000.0 / real_ms,
            simulated_per_second: 1_000.0 / simulated_ms,
        }
    }

    #[test]
    fn figures_are_read_back_to_the_last_digit() {
        // Without exact parsing about one in ten comes back as its neighbour.
        let written: Vec<Validation> = (1..2_000)
            .map(|n| found(Op::Chmod, (f64::from(n) / 7_919.0, f64::from(n) * 0.1)))
            .collect();
        let json = serde_json::to_vec(&written).expect("figures are numbers");
        assert_eq!(
            serde_json::from_slice::<Vec<Validation>>(&json).expect("the report was just written"),
            written
        );
    }

    #[test]
    fn rounds_become_medians_with_their_range() {
        let rounds = [(2.0, 1.0), (8.0, 3.0), (4.0, 2.0)].map(|times| found(Op::Chmod, times));
        let other = [(1.0, 1.0), (2.0, 1.0)].map(|times| found(Op::Mkdir, times));
        let lines = Validation::medians(&[&rounds[..1], &other[..], &rounds[1..]].concat());
        assert_eq!(lines.len(), 2);
        let (chmod, mkdir) = (&lines[0], &lines[1]);
        assert_eq!(
            (chmod.op, chmod.rounds, chmod.real_ms, chmod.real_ms_range),
            (Op::Chmod, 3, 4.0, (2.0, 8.0))
        );
        assert_eq!(
            (chmod.simulated_ms, chmod.real_per_second, chmod.simulated_per_second),
            (2.0, 250.0, 500.0)
        );
        assert_eq!(
            (mkdir.op, mkdir.rounds, mkdir.real_ms, mkdir.real_ms_range),
            (Op::Mkdir, 2, 1.5, (1.0, 2.0))
        );
        let is_among = |simulated_ms| {
            Validation {
                simulated_ms,
                ..chmod.clone()
            }
            .is_among_rounds()
        };
        assert_eq!(
            [1.6, 1.8, 6.0, 9.1, 9.3].map(is_among),
            [false, true, true, true, false]
        );
        assert!(
            !mkdir.is_steady()
                && Validation {
                    real_ms_range: (1.0, 1.1),
                    ..mkdir.clone()
                }
                .is_steady()
        );
    }
}
