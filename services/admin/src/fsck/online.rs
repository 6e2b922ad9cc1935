//! Checks a running cluster. Groups are read at different moments, so the scan is repeated and only persistent
//! violations are reported. A scan that yields a consistent cut needs no repetition.
//!
//! The states of the groups form a *consistent cut* if no multi-group command has executed in one of them and is still
//! pending in another. Each scan checks every healthy replica in itself. One replica of each group also supplies
//! *facts*: what the checks across groups and buckets need to know of its rows.
//!
//! A repair first rebuilds the replicas that differ from their groups. It deletes *orphans*, the blobs that nothing
//! refers to, only if the check has found no such replica.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use cluster::config::{Cluster, Node};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::process;
use cluster::progress::{Counter, Progress};
use cluster::units::{ByteSize, TimeSpan};
use fs_client::Client;
use fs_client::connect::{self, ClientOptions, topology};
use futures::future::join_all;
use maintenance::collect::{self, Deleter};
use metadata::check::Subject;
use metadata::wire::types::BlobId;
use multicast::ids::GroupId;
use net::Endpoint;
use partition_replica::inspect::{self, StatePosition};
use partition_replica::status::{GroupStatus, NodeStatus, ReplicaRole};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use super::report::{Problem, Report, ScanResult};
use super::scan::Scan;
use super::{buckets, sources, tree};
use crate::operator::Operator;

/// A violation that this many scans have found is reported even without a consistent cut.
const SCANS_MAX: u32 = 5;
/// Pause between scans.
const PAUSE: Duration = Duration::from_secs(2);
/// Concurrent inspections on one node; below the node's own limit.
const INSPECTIONS_PER_NODE: usize = 2;
/// Blobs deleted together.
const DELETE_BATCH: usize = 256;

/// Whether a check repairs its findings.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Repair {
    /// Only check.
    No,
    /// List the possible repairs.
    DryRun,
    /// Carry them out.
    Yes,
}

/// The options of [`check_online`].
#[derive(Clone, Copy)]
pub struct Plan {
    /// Whether to delete unreferenced blobs and rebuild inconsistent replicas.
    pub repair: Repair,
    /// A command that has been unfinished for this long is a problem.
    pub unfinished_max: Duration,
    /// How long to wait for a node, or for a part of an answer.
    pub timeout: Duration,
}

/// Checks a running cluster, and repairs it if asked to.
pub fn check_online(cluster: &Cluster, region: Option<&str>, plan: Plan, progress: &Progress) -> Result<Report> {
    // An emulated cut must not hide nodes from the operator.
    let client_options = ClientOptions {
        emulated: false,
        ..ClientOptions::tool(cluster, region, plan.timeout)?
    };
    let runtime = process::runtime()?;
    let mut report = Report {
        online: true,
        ..Report::default()
    };
    let handle = runtime.handle().clone();
    runtime.block_on(connect::with_client(cluster, &client_options, async |client| {
        let check = Check {
            cluster,
            client_options: &client_options,
            plan,
            client,
            progress,
        };
        check.run(&mut report).await?;
        let operator = Operator {
            cluster,
            client,
            timeout: plan.timeout,
            progress,
        };
        sources::check(&operator, &client_options, &mut report).await?;
        check.repair(&mut report, handle).await
    }))?;
    if cluster.is_topology_unknown {
        progress.warn(topology::unknown(cluster));
    }
    Ok(report)
}

pub(super) struct Check<'a> {
    pub(super) cluster: &'a Cluster,
    client_options: &'a ClientOptions,
    pub(super) plan: Plan,
    pub(super) progress: &'a Progress,
    pub(super) client: &'a Client,
}

/// A replica to inspect.
struct Job<'a> {
    group: GroupId,
    node: &'a Node,
    /// This replica supplies its group's facts for the checks across groups. The others are only checked in themselves.
    facts: bool,
    /// Limits the concurrent inspections on `node`.
    permits: Arc<Semaphore>,
}

impl Check<'_> {
    async fn run(&self, report: &mut Report) -> Result<()> {
        let (statuses, silent) = self.statuses().await;
        report.missing.extend(silent);
        if statuses.is_empty() {
            return Err(Failure::new(ErrorKind::Unavailable, "no node answers"));
        }
        let hosted = statuses
            .values()
            .flat_map(|status| &status.groups)
            .map(|replica| GroupId(replica.group));
        collect::check_known(self.cluster, hosted)?;
        self.check_replicas(&statuses, report);

        // A violation may only reflect an update in progress, so scan again until a scan is a consistent cut
        // (`certain`) or no violation is left.
        let mut first = Report::default();
        let (mut certain, mut scanned) = self.scan(&statuses, &mut first).await?;
        report.scans = 1;
        while !certain && !scanned.found.is_empty() && report.scans < SCANS_MAX {
            tokio::time::sleep(PAUSE).await;
            let mut later = Report::default();
            let (is_certain, again) = self.scan(&statuses, &mut later).await?;
            report.scans += 1;
            // A scan that covered less than the first one cannot clear a violation.
            if first.inspected.is_subset(&later.inspected) && later.missing.len() <= first.missing.len() {
                (certain, scanned) = (is_certain, still_wrong(&scanned, again));
            } else {
                first.inspected.retain(|inspected| later.inspected.contains(inspected));
                first.missing.extend(later.missing);
            }
            later.problems.retain(|problem| !first.problems.contains(problem));
            first.problems.extend(later.problems);
        }

        first.missing.sort();
        first.missing.dedup();
        report.missing.extend(first.missing);
        report.problems.extend(first.problems);
        report.inspected = first.inspected;
        report
            .problems
            .extend(scanned.found.into_iter().map(|(_, problem)| problem));
        for bucket in scanned.buckets.iter().filter(|bucket| !bucket.orphans.is_empty()) {
            let (count, size, stray) = (
                bucket.orphans.len(),
                ByteSize(bucket.orphan_bytes),
                self.cluster.timeouts.stray,
            );
            let what = format!(
                "{count} blobs ({size}) in the bucket of region {} that nothing refers to, older than {}",
                bucket.region,
                TimeSpan(stray)
            );
            report.problems.push(Problem::new(what));
        }
        for bucket in scanned.buckets.iter().filter(|bucket| bucket.undecided > 0) {
            let (count, region) = (bucket.undecided, &bucket.region);
            report.notes.push(format!(
                "bucket of {region}: {count} blobs that nothing refers to, too new to count as garbage"
            ));
        }
        (report.groups, report.buckets) = (scanned.groups, scanned.buckets);
        Ok(())
    }

    /// Returns the statuses by node number, and a message for each node that did not answer.
    pub(super) async fn statuses(&self) -> (BTreeMap<u32, NodeStatus>, Vec<String>) {
        let (mut statuses, mut silent) = (BTreeMap::new(), Vec::new());
        let ask = |node: &Node| {
            let (client, id) = (self.client.clone(), node.id);
            async move { tokio::time::timeout(self.plan.timeout, client.node_status(id)).await }
        };
        let answers = join_all(self.cluster.nodes.iter().map(ask)).await;
        for (node, answer) in self.cluster.nodes.iter().zip(answers) {
            let answer = answer
                .map_err(|_| "no answer".to_owned())
                .and_then(|answer| answer.map_err(|e| e.to_string()));
            match answer.and_then(|json| serde_json::from_slice(&json).map_err(|error| error.to_string())) {
                Ok(status) => drop(statuses.insert(node.id.0, status)),
                Err(why) => silent.push(format!("node {}: {why}", node.name)),
            }
        }
        (statuses, silent)
    }

    /// Reports the problems visible in the statuses: quarantines, differing digests and stuck commands.
    fn check_replicas(&self, statuses: &BTreeMap<u32, NodeStatus>, report: &mut Report) {
        let unfinished_ms_max = u64::try_from(self.plan.unfinished_max.as_millis()).unwrap_or(u64::MAX);
        for group in &self.cluster.groups {
            let replicas = || replicas(statuses, group.id);
            // For each log index and each digest at that index, the nodes that report the digest.
            let mut digests: BTreeMap<u64, BTreeMap<&str, Vec<&str>>> = BTreeMap::new();
            for (node, replica) in replicas() {
                if let Some(why) = &replica.quarantine {
                    let what = format!("the replica of {} is quarantined: {why}", node.name);
                    report.problems.push(Problem::of(&group.name, what));
                    continue;
                }
                let now = (replica.applied_index, &replica.digest);
                for (index, digest) in replica
                    .digests
                    .iter()
                    .map(|(index, digest)| (*index, digest))
                    .chain([now])
                {
                    let at = digests.entry(index).or_default().entry(digest.as_str()).or_default();
                    if !at.contains(&node.name.as_str()) {
                        at.push(&node.name);
                    }
                }
            }
            if let Some((index, differ)) = digests.into_iter().find(|(_, at)| at.len() > 1) {
                let voters = replicas()
                    .map(|(_, replica)| replica.voters.len())
                    .max()
                    .unwrap_or_default();
                let on = outvoted(differ.values(), voters);
                let sides: Vec<String> = differ.into_values().map(|nodes| nodes.join(", ")).collect();
                let what = format!("the states at index {index} differ: {}", sides.join(" from "));
                report.problems.push(Problem {
                    on,
                    ..Problem::of(&group.name, what)
                });
            }
            let unfinished: BTreeMap<&str, u64> = replicas()
                .flat_map(|(_, replica)| &replica.unfinished)
                .map(|unfinished| (unfinished.command.as_str(), unfinished.elapsed_ms))
                .collect();
            for (command, elapsed_ms) in unfinished
                .into_iter()
                .filter(|(_, elapsed_ms)| *elapsed_ms >= unfinished_ms_max)
            {
                let since = TimeSpan(Duration::from_secs(elapsed_ms / 1000));
                let what = format!(
                    "command {command} has been unfinished for {since}: `globalfs status` shows what it waits for"
                );
                report.problems.push(Problem::of(&group.name, what));
            }
        }
    }

    /// Scans everything once. The flag is true if the states form a consistent cut.
    async fn scan(&self, statuses: &BTreeMap<u32, NodeStatus>, report: &mut Report) -> Result<(bool, ScanResult)> {
        let (endpoint, _) = connect::endpoint(self.cluster, self.client_options)?;
        let jobs = self.jobs(statuses, report);
        let (counter, total) = (self.progress.count("rows"), AtomicU64::new(0));
        let scan = Mutex::new(Scan::new(self.cluster));
        let inspections = jobs
            .iter()
            .map(|job| self.inspect(job, &endpoint, &scan, &counter, &total));
        for (job, done) in jobs.iter().zip(join_all(inspections).await) {
            let (node, group) = (&job.node.name, self.cluster.group_name(job.group));
            match done {
                Ok(()) => drop(report.inspected.insert((group, node.clone()))),
                Err(failure) if failure.is_damage => {
                    let what = format!(
                        "the replica of {node} cannot be read: {}; see \"A node whose disk is lost or damaged\" in \
                         docs/troubleshooting.md",
                        failure.why
                    );
                    report.problems.push(Problem::of(&group, what));
                }
                Err(failure) => report
                    .missing
                    .push(format!("the replica of group {group} on {node}: {}", failure.why)),
            }
        }
        drop(counter);
        let mut scan = scan.into_inner().unwrap_or_else(PoisonError::into_inner);
        report
            .missing
            .extend(buckets::list(self.cluster, self.client_options, &mut scan).await?);
        endpoint.close().await;
        let is_certain = scan.is_of_one_moment();
        // The runtime has nothing else to do meanwhile.
        Ok((is_certain, scan.conclude()?))
    }

    /// One job per reachable, sound replica. In each group the most advanced one supplies the facts, preferably a
    /// follower.
    fn jobs<'c>(&'c self, statuses: &BTreeMap<u32, NodeStatus>, report: &mut Report) -> Vec<Job<'c>> {
        let mut permits: BTreeMap<u32, Arc<Semaphore>> = BTreeMap::new();
        let mut jobs = Vec::new();
        for group in &self.cluster.groups {
            let sound: Vec<_> = replicas(statuses, group.id)
                .filter(|(_, replica)| replica.quarantine.is_none())
                .collect();
            let newest = sound
                .iter()
                .max_by_key(|(_, replica)| (replica.applied_index, replica.role != ReplicaRole::Primary));
            let Some(newest) = newest.map(|(node, _)| node.node) else {
                report
                    .missing
                    .push(format!("group {}: no healthy replica is reachable", group.name));
                continue;
            };
            for (status, _) in sound {
                let Some(node) = self.cluster.nodes.iter().find(|node| node.id.0 == status.node) else {
                    continue;
                };
                let permits = permits
                    .entry(status.node)
                    .or_insert_with(|| Arc::new(Semaphore::new(INSPECTIONS_PER_NODE)))
                    .clone();
                jobs.push(Job {
                    group: group.id,
                    node,
                    facts: status.node == newest,
                    permits,
                });
            }
        }
        // The jobs that supply facts start together.
        jobs.sort_by_key(|job| !job.facts);
        jobs
    }

    async fn inspect(
        &self,
        job: &Job<'_>,
        endpoint: &Endpoint,
        scan: &Mutex<Scan<'_>>,
        counter: &Counter,
        total: &AtomicU64,
    ) -> std::result::Result<(), inspect::Failed> {
        let failed = |why: String| inspect::Failed { why, is_damage: false };
        let _permit = job.permits.acquire().await.map_err(|error| failed(error.to_string()))?;
        let addresses = job.node.resolve().map_err(|failure| failed(failure.message()))?;
        let connected = tokio::time::timeout(self.plan.timeout, endpoint.connect_any(&addresses, &job.node.name)).await;
        let connection = connected
            .map_err(|_| failed("no answer".into()))?
            .map_err(|error| failed(error.to_string()))?;
        let lock = || scan.lock().unwrap_or_else(PoisonError::into_inner);
        let mut see = |seen| {
            if let metadata::check::ScanFact::Rows(rows) = seen {
                counter.advance(rows);
            }
            lock().see(job.group, &job.node.name, job.facts, seen)
        };
        let begin = |standing: &StatePosition| {
            counter.set_total(total.fetch_add(standing.rows, Ordering::Relaxed) + standing.rows)
        };
        let standing = inspect::ask(&connection, job.group, job.facts, &mut see, begin).await?;
        if job.facts {
            lock().finish_group(job.group, &job.node.name, standing);
        }
        Ok(())
    }

    /// Carries out the possible repairs or, in a dry run, lists them.
    async fn repair(&self, report: &mut Report, runtime: Handle) -> Result<()> {
        if self.plan.repair == Repair::No {
            return Ok(());
        }
        self.rebuild(report).await;
        let orphans: Vec<BlobId> = report
            .buckets
            .iter()
            .flat_map(|bucket| bucket.orphans.clone())
            .collect();
        let with_orphans = report
            .buckets
            .iter()
            .filter(|bucket| !bucket.orphans.is_empty())
            .count();
        let of_replicas = report.problems.iter().filter(|problem| !problem.on.is_empty()).count();

        // Each bucket with unreferenced blobs counts as one problem, so this means that there are other kinds.
        if with_orphans + of_replicas < report.problems.len() {
            let others = "only blobs that nothing refers to, replicas that differ from their groups, and names that \
                          disagree with their inodes can be repaired by this command; see docs/troubleshooting.md for \
                          any other problems";
            report.repairs.push(others.to_owned());
            if self.plan.repair == Repair::Yes && of_replicas == 0 {
                let Check {
                    cluster,
                    client,
                    progress,
                    ..
                } = *self;
                let operator = Operator {
                    cluster,
                    client,
                    timeout: self.plan.timeout,
                    progress,
                };
                report
                    .repairs
                    .extend(tree::reconcile(&operator, self.client_options).await.lines());
            }
        }
        if of_replicas > 0 && !orphans.is_empty() {
            // A replica that has lost rows makes referenced blobs look unreferenced.
            let what =
                "blobs that nothing refers to are deleted only when all replicas are consistent: run the check again";
            report.repairs.push(what.to_owned());
            return Ok(());
        }
        if self.plan.repair == Repair::DryRun {
            report.repairs.push(format!(
                "--repair --yes would delete {} blobs that nothing refers to",
                orphans.len()
            ));
            return Ok(());
        }

        let deleter = Deleter::tool(self.cluster, self.client_options.clone(), runtime);
        let mut deleted = 0;
        for batch in orphans.chunks(DELETE_BATCH) {
            match deleter.delete_strays(batch).await {
                Ok((gone, problem)) => {
                    deleted += gone;
                    report.missing.extend(
                        problem.map(|problem| format!("some unreferenced blobs could not be deleted: {problem}")),
                    );
                }
                Err(failure) => report.missing.push(format!(
                    "some unreferenced blobs could not be deleted: {}",
                    failure.message()
                )),
            }
        }
        report.repairs.push(format!("{deleted} unreferenced blobs deleted"));
        Ok(())
    }
}

/// The group's replicas that answered, each with its node's status.
pub(super) fn replicas(
    statuses: &BTreeMap<u32, NodeStatus>,
    group: GroupId,
) -> impl Iterator<Item = (&NodeStatus, &GroupStatus)> {
    let of_node = move |status: &'_ NodeStatus| status.groups.iter().position(|replica| replica.group == group.0);
    statuses
        .values()
        .filter_map(move |status| Some((status, &status.groups[of_node(status)?])))
}

/// The nodes whose state differs from the majority's. Empty without a majority, as either side may be right.
fn outvoted<'a>(sides: impl Iterator<Item = &'a Vec<&'a str>> + Clone, voters: usize) -> Vec<String> {
    let has_majority = |side: &&Vec<&str>| side.len() > voters / 2;
    match sides.clone().any(|side| has_majority(&side)) {
        true => sides
            .filter(|side| !has_majority(side))
            .flatten()
            .map(|node| (*node).to_owned())
            .collect(),
        false => Vec::new(),
    }
}

/// Keeps the violations of the later scan that the earlier one found too.
fn still_wrong(before: &ScanResult, mut now: ScanResult) -> ScanResult {
    let known: BTreeSet<&(GroupId, Subject)> = before.found.iter().map(|(about, _)| about).collect();
    now.found.retain(|(about, _)| known.contains(about));
    now
}
