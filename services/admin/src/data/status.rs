//! The copies of blobs that regions lack.
//!
//! A *data policy* names the regions whose buckets keep a copy of each blob. Each group records the copies that are
//! still to be made, in queues for each *direction* (a pair of origin and target region). This module adds them up by
//! group and target region, and can wait until they are made.
//!
//! The counts are only lower bounds while a group applies a new policy to its older blobs, while a bucket that is new
//! or lacks blobs awaits its *scrub* (a comparison with the metadata), or while an *intent* (the protection that was
//! asked for a tree) is being applied. The rows are then marked as `scanning`.

use std::collections::BTreeSet;
use std::time::Duration;

use cluster::config::{Cluster, Group};
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::Client;
use fs_client::connect::{self, ClientOptions};
use health::names::region_name;
use health::promises::{Assessment, probe_buckets};
use health::status;
use maintenance::replicator::age;
use maintenance_core::promise::BucketHealth;
use metadata::wire::copies::{CopyStatus, PendingCopy, Queue};
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::registry::IntentState;
use metadata::wire::types::BlobId;
use serde::Serialize;

use super::copies;
use crate::operator::Operator;
use crate::usage;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const NODE_TIMEOUT: Duration = Duration::from_secs(1);

/// The copies of one group in one region.
#[derive(Default, Serialize)]
pub struct Row {
    /// The group's name.
    pub group: String,
    /// The region's name.
    pub region: String,
    /// The missing copies are still being determined, so there may be more.
    pub scanning: bool,
    /// The number of missing blobs.
    pub missing: u64,
    /// Their size.
    pub missing_bytes: u64,
    /// How long the oldest missing copy has been wanted.
    pub lag_s: f64,
    /// The missing blobs whose last attempt has failed.
    pub failed: u64,
    /// Copies that were ever made, also of deleted files.
    copied: u64,
    copied_bytes: u64,
    /// The region is lost or being removed, so nothing is copied.
    paused: bool,
}

/// A copy whose last attempt has failed.
#[derive(Serialize)]
pub struct FailedCopy {
    #[serde(skip)]
    id: BlobId,
    /// The blob's id.
    pub blob: String,
    group: String,
    /// The region that lacks the blob.
    pub region: String,
    /// The paths of its files, if they were searched for.
    pub files: Vec<String>,
    attempts: u32,
    /// The error of the last attempt.
    pub reason: String,
}

/// The missing copies of a cluster.
#[derive(Default)]
pub struct Report {
    /// One for each group and region.
    pub rows: Vec<Row>,
    /// Up to a hundred for each group, origin and region.
    pub failures: Vec<FailedCopy>,
    /// One sentence for each group that has not answered.
    pub problems: Vec<String>,
    /// Also true if the policy that is being applied has no region, and so no row.
    is_scanning: bool,
}

/// The options of [`report`].
#[derive(Clone, Copy)]
pub struct Plan {
    /// Wait until no copy is missing, or only failed ones.
    pub waits: bool,
    /// Search for the files of failed copies, which reads the whole namespace.
    pub names_files: bool,
}

/// Asks every group for its missing copies.
pub async fn report(operator: &Operator<'_>, client_options: &ClientOptions, plan: Plan) -> Report {
    let Operator {
        cluster,
        client,
        progress,
        ..
    } = *operator;
    let (is_scanning, problems) = await_nodes(operator, plan.waits).await;
    let mut report = Report::ask(client, cluster).await;
    if plan.waits {
        let counter = progress.count("bytes");
        let before = report.sum(|row| row.copied_bytes);
        while report.problems.is_empty()
            && (report.is_scanning || report.rows.iter().any(|row| row.missing > row.failed && !row.paused))
        {
            let done = report.sum(|row| row.copied_bytes).saturating_sub(before);
            counter.set_total(done + report.sum(|row| row.missing_bytes));
            counter.set_done(done);
            tokio::time::sleep(POLL_INTERVAL).await;
            report = Report::ask(client, cluster).await;
        }
    }
    report.rows.iter_mut().for_each(|row| row.scanning |= is_scanning);
    report.problems.extend(problems);
    if plan.names_files && !report.failures.is_empty() {
        report.name_files(operator, client_options).await;
    }
    report
}

/// The groups know all missing copies only when the nodes have scrubbed replaced buckets and applied all intents.
/// Returns whether that is still going on, and what prevents it.
async fn await_nodes(operator: &Operator<'_>, waits: bool) -> (bool, Vec<String>) {
    let Operator {
        cluster,
        client,
        progress,
        ..
    } = *operator;
    let mut nodes = if waits {
        probe_buckets(client, cluster, false).await
    } else {
        status::ask(client, cluster, NODE_TIMEOUT).await
    };
    let mut has_said = false;
    loop {
        let Assessment { facts, promises, .. } = Assessment::make(client, cluster, &nodes).await;
        let having = |health| {
            facts
                .regions
                .iter()
                .filter(move |(_, region)| region.bucket == health)
                .map(|(number, _)| region_name(cluster, *number))
        };
        let suspects = Vec::from_iter(having(BucketHealth::Suspect));
        let is_scanning = !suspects.is_empty()
            || promises
                .iter()
                .any(|one| one.promise.state == Some(IntentState::Applying));

        let emptied = having(BucketHealth::Unstamped)
            .map(|region| format!("the bucket of {region} was emptied or replaced: see `globalfs doctor`"));
        let stuck = status::copies::scrubs(&nodes).filter(|scrub| suspects.contains(&scrub.region));
        let stuck = stuck.filter_map(|scrub| {
            Some(format!(
                "the scrub of {} is postponed: {}",
                scrub.region,
                scrub.problem.as_ref()?
            ))
        });

        // These are obstacles only to a wait for copies, and without a promise no copies are due.
        let awaits_copies = waits && !promises.is_empty();
        let problems = Vec::from_iter(emptied.chain(stuck).filter(|_| awaits_copies));

        let is_primary_silent = facts.groups.values().any(|group| group.obligations.is_none());
        if !waits || !is_scanning || !problems.is_empty() || is_primary_silent {
            return (is_scanning, problems);
        }

        if !std::mem::replace(&mut has_said, true) {
            progress.step("waiting for the nodes to find out which copies are missing");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        nodes = status::ask(client, cluster, NODE_TIMEOUT).await;
    }
}

impl Report {
    async fn ask(client: &Client, cluster: &Cluster) -> Report {
        let asked = cluster
            .groups
            .iter()
            .map(|group| Report::of_group(client, cluster, group));
        let mut report = Report::default();
        for (group, answer) in cluster.groups.iter().zip(futures::future::join_all(asked).await) {
            match answer {
                Ok(mut part) => {
                    report.is_scanning |= part.is_scanning;
                    report.rows.append(&mut part.rows);
                    report.failures.append(&mut part.failures);
                }
                Err(failure) => report
                    .problems
                    .push(format!("group {}: {}", group.name, failure.message())),
            }
        }
        report
    }

    async fn of_group(client: &Client, cluster: &Cluster, group: &Group) -> Result<Report> {
        let CopyStatus { policy, backlogs } = copies(client, group).await?;
        let policy = policy.unwrap_or_default();
        let mut report = Report {
            is_scanning: policy.unscanned.is_some(),
            ..Report::default()
        };
        let targets: BTreeSet<u16> = backlogs
            .iter()
            .map(|(direction, _)| direction.target)
            .chain(policy.regions)
            .collect();
        for target in targets.into_iter().filter(|target| !cluster.is_removed(*target)) {
            let (region, scanning) = (region_name(cluster, target), report.is_scanning);
            let paused = cluster
                .numbered_region(target)
                .is_some_and(|region| !region.is_in_use());
            let mut row = Row {
                group: group.name.clone(),
                region: region.clone(),
                scanning,
                paused,
                ..Row::default()
            };
            for &(direction, backlog) in backlogs.iter().filter(|(direction, _)| direction.target == target) {
                row.missing += backlog.pending();
                row.missing_bytes += backlog.bytes;
                row.failed += backlog.queue(Queue::Failed).count;
                row.copied += backlog.copied;
                row.copied_bytes += backlog.copied_bytes;
                for queue in Queue::ALL.into_iter().filter(|queue| backlog.queue(*queue).count > 0) {
                    let answer = client.query(group.id, ReadOp::PendingCopies { direction, queue }).await;
                    let Ok(ReadAnswer::PendingCopies(first)) = answer.map_err(connect::client_failure)? else {
                        return Err(Failure::new(
                            ErrorKind::Other,
                            "the group did not return its pending copies",
                        ));
                    };
                    for PendingCopy {
                        task,
                        since,
                        failures: attempts,
                        reason,
                    } in first
                    {
                        row.lag_s = row.lag_s.max(age(since).unwrap_or_default().as_secs_f64());
                        if attempts > 0 {
                            // The queue `Failed` was counted above. A copy that is being tried again is in another
                            // queue, but has failed too.
                            row.failed += u64::from(queue != Queue::Failed);
                            let (id, group, region, files) =
                                (task.blob.id, group.name.clone(), region.clone(), Vec::new());
                            let blob = id.to_string();
                            report.failures.push(FailedCopy {
                                id,
                                blob,
                                group,
                                region,
                                files,
                                attempts,
                                reason,
                            });
                        }
                    }
                }
            }
            report.rows.push(row);
        }
        Ok(report)
    }

    /// Adds up a figure over all rows.
    pub fn sum(&self, figure: impl Fn(&Row) -> u64) -> u64 {
        self.rows.iter().map(figure).sum()
    }

    async fn name_files(&mut self, operator: &Operator<'_>, client_options: &ClientOptions) {
        let blobs: BTreeSet<BlobId> = self.failures.iter().map(|failure| failure.id).collect();
        let files = usage::files_of(operator, client_options, &blobs).await;
        for failure in &mut self.failures {
            failure.files = files.get(&failure.id).cloned().unwrap_or_default();
        }
    }
}
