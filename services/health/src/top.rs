//! `globalfs top`: computes the load on regions, groups and mounts. Nodes and mounts report only running totals, so
//! each rate is the difference between two readings, divided by the time between them.

use std::time::Instant;

use cluster::config::Cluster;
use fs_client::activity::MountReport;
use serde::Serialize;
use serde_json::Value;

/// One reading of all running totals.
pub struct Totals {
    /// When they were read.
    pub at: Instant,
    /// The [status document](crate::promises::status_document).
    pub status: Value,
    /// Each local mount point with its report, or why there is none.
    pub mounts: Vec<(String, std::result::Result<MountReport, String>)>,
}

/// The rates between two [`Totals`].
#[derive(Serialize)]
pub struct Frame {
    /// The version of the JSON format.
    schema: u8,
    /// One row for each region.
    pub regions: Vec<RegionRow>,
    /// One row for each group.
    pub groups: Vec<GroupRow>,
    /// One row for each local mount.
    pub mounts: Vec<MountRow>,
    /// One row for each mount and kind of operation, the one with the most total time first.
    pub operations: Vec<OperationRow>,
    /// The alarms of the status document.
    pub alarms: Vec<Value>,
}

/// The load on a region's nodes.
#[derive(Serialize)]
pub struct RegionRow {
    /// The region's name.
    pub name: String,
    /// The number of its nodes.
    pub nodes: usize,
    /// The number of those that answer.
    pub nodes_up: usize,
    /// Read requests of clients.
    pub reads_per_second: f64,
    /// Update requests of clients.
    pub updates_per_second: f64,
    /// Its greatest lag behind any group.
    pub lag_seconds: f64,
}

/// The load on a group.
#[derive(Serialize)]
pub struct GroupRow {
    /// The group's name.
    pub name: String,
    /// Its primary's name.
    pub primary: Option<String>,
    /// Applied log entries.
    pub updates_per_second: f64,
    /// Unfinished multi-group commands.
    pub unfinished: usize,
}

/// The load on a mount.
#[derive(Default, Serialize)]
pub struct MountRow {
    /// The mount point.
    pub point: String,
    /// Why the mount has no figures.
    pub problem: Option<String>,
    /// Requests of the kernel.
    pub operations_per_second: f64,
    /// Answers of nodes.
    pub round_trips_per_second: f64,
    /// Bytes that the kernel reads.
    pub read_bytes_per_second: f64,
    /// Bytes that the kernel writes.
    pub written_bytes_per_second: f64,
    /// Bytes exchanged with buckets in other regions.
    pub cross_region_bytes_per_second: f64,
    /// Bytes that were fetched since the mount's start, and not read.
    pub unread_bytes: u64,
}

/// The load of one kind of operation on a mount.
#[derive(Serialize)]
pub struct OperationRow {
    /// The mount point.
    pub point: String,
    /// The operation's name.
    pub op: String,
    /// Its rate.
    pub per_second: f64,
    /// Its mean duration.
    pub mean_seconds: f64,
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

impl Frame {
    /// Computes the rates.
    pub fn between(cluster: &Cluster, before: &Totals, now: &Totals) -> Frame {
        let seconds = now.at.duration_since(before.at).as_secs_f64();
        // The rate of the counter at a JSON pointer into the status document. It is 0 if a restart has reset the
        // counter, or if a node that is down has reported none.
        let rate = |pointer: String| match [before, now].map(|totals| totals.status.pointer(&pointer)?.as_f64()) {
            [Some(before), Some(now)] => (now - before).max(0.0) / seconds,
            _ => 0.0,
        };

        let region = |name: String| {
            let nodes = || {
                list(&now.status["nodes"])
                    .iter()
                    .enumerate()
                    .filter(|(_, node)| node["region"] == name)
            };
            let requests = |kind| {
                nodes().fold(0.0, |sum, (at, _)| {
                    sum + rate(format!("/nodes/{at}/status/requests/{kind}/count"))
                })
            };
            let lags = list(&now.status["region_lag"])
                .iter()
                .filter(|lag| lag["region"] == name);
            RegionRow {
                nodes: nodes().count(),
                nodes_up: nodes().filter(|(_, node)| node["up"] == true).count(),
                reads_per_second: requests("read"),
                updates_per_second: requests("update"),
                lag_seconds: lags.filter_map(|lag| lag["seconds"].as_f64()).fold(0.0, f64::max),
                name: name.clone(),
            }
        };

        let group = |(at, group): (usize, &Value)| GroupRow {
            name: group["name"].as_str().unwrap_or_default().into(),
            primary: group["primary"].as_str().map(Into::into),
            updates_per_second: rate(format!("/groups/{at}/executed")),
            unfinished: list(&group["unfinished"]).len(),
        };

        let mut frame = Frame {
            schema: 1,
            regions: cluster.region_names().into_iter().map(region).collect(),
            groups: list(&now.status["groups"]).iter().enumerate().map(group).collect(),
            mounts: Vec::new(),
            operations: Vec::new(),
            alarms: list(&now.status["alarms"]).to_vec(),
        };

        // A mount that is new or has a new process is compared with itself, so that its rates are 0.
        for (point, report) in &now.mounts {
            let earlier = before
                .mounts
                .iter()
                .find(|(other, _)| other == point)
                .and_then(|(_, report)| report.as_ref().ok());
            match report {
                Ok(report) => frame.add_mount(
                    point,
                    earlier.filter(|earlier| earlier.pid == report.pid).unwrap_or(report),
                    report,
                    seconds,
                ),
                Err(problem) => frame.mounts.push(MountRow {
                    point: point.clone(),
                    problem: Some(problem.clone()),
                    ..MountRow::default()
                }),
            }
        }

        let busy = |row: &OperationRow| row.per_second * row.mean_seconds;
        frame.operations.sort_by(|one, other| busy(other).total_cmp(&busy(one)));
        frame
    }

    fn add_mount(&mut self, point: &str, before: &MountReport, now: &MountReport, seconds: f64) {
        let rate = |before: u64, now: u64| now.saturating_sub(before) as f64 / seconds;
        let round_trips_per_second = rate(before.answers.values().sum(), now.answers.values().sum());
        let mut row = MountRow {
            point: point.into(),
            round_trips_per_second,
            cross_region_bytes_per_second: rate(before.cross_region_bytes, now.cross_region_bytes),
            unread_bytes: now.unread_bytes,
            ..MountRow::default()
        };

        // Every report of a process lists all kinds of operation, so the two maps can be paired by position.
        for ((op, now), before) in now
            .operations
            .iter()
            .zip(before.operations.values())
            .filter(|((_, now), before)| now.count > before.count)
        {
            let (per_second, mean_seconds) = (
                rate(before.count, now.count),
                (now.seconds - before.seconds) / (now.count - before.count) as f64,
            );
            row.operations_per_second += per_second;
            match op.as_str() {
                "read" => row.read_bytes_per_second = rate(before.bytes, now.bytes),
                "write" => row.written_bytes_per_second = rate(before.bytes, now.bytes),
                _ => {}
            }
            self.operations.push(OperationRow {
                point: point.into(),
                op: op.clone(),
                per_second,
                mean_seconds,
            });
        }
        self.mounts.push(row);
    }
}
