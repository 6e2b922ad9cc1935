//! `globalfs data status`: the copies that regions lack.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use cluster::config::{Cluster, Group};
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::Client;
use fs_client::connect::{self, ClientOptions};
use indicatif::{HumanBytes, ProgressBar, ProgressStyle};
use maintenance::replicator::age;
use metadata::copies::{CopyStatus, PendingCopy, Queue};
use metadata::read::{ReadAnswer, ReadOp};
use metadata::types::BlobId;
use serde::Serialize;
use serde_json::json;

use super::{copies, region_name};
use crate::commands::group::operator::Operator;
use crate::commands::usage;
use crate::exit::Exit;
use crate::output::{Table, say, say_all};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Failures that the text shows; `--json` has up to a hundred per group, origin and region.
const SHOWN_MAX: usize = 10;

#[derive(Debug, Args)]
pub struct StatusArgs {
    /// Wait until no copy is missing, or only failed ones
    #[arg(long)]
    wait: bool,
    /// Do not search for the files of failed copies, which reads the whole namespace
    #[arg(long)]
    no_names: bool,
}

/// The copies of one group in one region.
#[derive(Default, Serialize)]
struct Row {
    group: String,
    region: String,
    /// Blobs that are older than the policy are still being looked up, so more may be missing.
    scanning: bool,
    missing: u64,
    missing_bytes: u64,
    /// How long the oldest missing copy has been wanted.
    lag_s: f64,
    failed: u64,
    /// Copies that were ever made, also of deleted files.
    copied: u64,
    copied_bytes: u64,
    /// The region is lost or being removed, so nothing is copied.
    paused: bool,
}

#[derive(Serialize)]
struct FailedCopy {
    #[serde(skip)]
    id: BlobId,
    blob: String,
    group: String,
    region: String,
    files: Vec<String>,
    attempts: u32,
    reason: String,
}

#[derive(Default)]
struct Report {
    rows: Vec<Row>,
    failures: Vec<FailedCopy>,
    /// One sentence for each group that has not answered.
    problems: Vec<String>,
    /// Also true if the policy that is being applied has no region, and so no row.
    is_scanning: bool,
}

pub async fn run(
    client: &Client,
    cluster: &Cluster,
    client_options: &ClientOptions,
    args: &StatusArgs,
    json: bool,
) -> Result<Exit> {
    let mut report = Report::ask(client, cluster).await;
    if args.wait {
        let bar = if json { ProgressBar::hidden() } else { ProgressBar::new(0) };
        if let Ok(style) = ProgressStyle::with_template("{bar:30} {bytes}/{total_bytes}, {bytes_per_sec}, {eta} left") {
            bar.set_style(style);
        }
        let before = report.sum(|row| row.copied_bytes);
        while report.problems.is_empty()
            && (report.is_scanning || report.rows.iter().any(|row| row.missing > row.failed && !row.paused))
        {
            let done = report.sum(|row| row.copied_bytes).saturating_sub(before);
            bar.set_length(done + report.sum(|row| row.missing_bytes));
            bar.set_position(done);
            tokio::time::sleep(POLL_INTERVAL).await;
            report = Report::ask(client, cluster).await;
        }
        bar.finish_and_clear();
    }
    if !args.no_names && !report.failures.is_empty() {
        let operator = Operator { cluster, client, timeout: client_options.deadline, shows_progress: false };
        report.name_files(&operator, client_options).await;
    }
    match json {
        true => {
            let Report { rows, failures, problems, .. } = &report;
            say!("{}", json!({ "schema": 1, "copies": rows, "failures": failures, "problems": problems }));
        }
        false => report.show(),
    }
    if !report.problems.is_empty() {
        return Err(Failure::new(ErrorKind::Unavailable, report.problems.join("; ")));
    }
    Ok(if report.sum(|row| row.failed) > 0 { Exit::Problems } else { Exit::Done })
}

impl Report {
    async fn ask(client: &Client, cluster: &Cluster) -> Report {
        let asked = cluster.groups.iter().map(|group| Report::of_group(client, cluster, group));
        let mut report = Report::default();
        for (group, answer) in cluster.groups.iter().zip(futures::future::join_all(asked).await) {
            match answer {
                Ok(mut part) => {
                    report.is_scanning |= part.is_scanning;
                    report.rows.append(&mut part.rows);
                    report.failures.append(&mut part.failures);
                }
                Err(failure) => report.problems.push(format!("group {}: {}", group.name, failure.message())),
            }
        }
        report
    }

    async fn of_group(client: &Client, cluster: &Cluster, group: &Group) -> Result<Report> {
        let CopyStatus { policy, backlogs } = copies(client, group).await?;
        let policy = policy.unwrap_or_default();
        let mut report = Report { is_scanning: policy.unscanned.is_some(), ..Report::default() };
        let targets: BTreeSet<u16> =
            backlogs.iter().map(|(direction, _)| direction.target).chain(policy.regions).collect();
        for target in targets.into_iter().filter(|target| !cluster.is_removed(*target)) {
            let (region, scanning) = (region_name(cluster, target), report.is_scanning);
            let paused = cluster.numbered_region(target).is_some_and(|region| !region.is_in_use());
            let mut row = Row { group: group.name.clone(), region: region.clone(), scanning, paused, ..Row::default() };
            for &(direction, backlog) in backlogs.iter().filter(|(direction, _)| direction.target == target) {
                row.missing += backlog.pending();
                row.missing_bytes += backlog.bytes;
                row.failed += backlog.queue(Queue::Failed).count;
                row.copied += backlog.copied;
                row.copied_bytes += backlog.copied_bytes;
                for queue in Queue::ALL.into_iter().filter(|queue| backlog.queue(*queue).count > 0) {
                    let answer = client.query(group.id, ReadOp::PendingCopies { direction, queue }).await;
                    let Ok(ReadAnswer::PendingCopies(first)) = answer.map_err(connect::client_failure)? else {
                        return Err(Failure::new(ErrorKind::Other, "it does not list its pending copies"));
                    };
                    for PendingCopy { task, since, failures: attempts, reason } in first {
                        row.lag_s = row.lag_s.max(age(since).unwrap_or_default().as_secs_f64());
                        if attempts > 0 {
                            // One that is being tried again has failed all the same.
                            row.failed += u64::from(queue != Queue::Failed);
                            let (id, group, region, files) =
                                (task.blob.id, group.name.clone(), region.clone(), Vec::new());
                            let blob = id.to_string();
                            report.failures.push(FailedCopy { id, blob, group, region, files, attempts, reason });
                        }
                    }
                }
            }
            report.rows.push(row);
        }
        Ok(report)
    }

    fn sum(&self, figure: impl Fn(&Row) -> u64) -> u64 {
        self.rows.iter().map(figure).sum()
    }

    async fn name_files(&mut self, operator: &Operator<'_>, client_options: &ClientOptions) {
        let blobs: BTreeSet<BlobId> = self.failures.iter().map(|failure| failure.id).collect();
        let files = usage::files_of(operator, client_options, &blobs).await;
        for failure in &mut self.failures {
            failure.files = files.get(&failure.id).cloned().unwrap_or_default();
        }
    }

    fn show(&self) {
        if self.rows.is_empty() {
            if self.problems.is_empty() {
                say!("contents are kept only in the region that wrote them; `globalfs data set` changes that");
            }
            return;
        }
        let mut table = Table::new(["group", "region", "missing blobs", "bytes", "lag", "failed"]).right(&[2, 3, 4, 5]);
        for row in &self.rows {
            let missing = format!("{}{}", if row.scanning { "at least " } else { "" }, row.missing);
            let (bytes, lag) = (HumanBytes(row.missing_bytes).to_string(), format!("{:.0} s", row.lag_s));
            table.row(vec![row.group.clone(), row.region.clone(), missing, bytes, lag, row.failed.to_string()]);
        }
        say_all(&table.render());
        for FailedCopy { blob, region, files, reason, .. } in self.failures.iter().take(SHOWN_MAX) {
            let of = files.first().map_or_else(String::new, |file| format!(" of {file}"));
            say!("{region} lacks blob {blob}{of}: {reason}");
        }
        if self.failures.len() > SHOWN_MAX {
            say!("--json lists more failures");
        }
    }
}
