//! Checks the data directories of stopped nodes.
//!
//! Each replica is checked in itself, and its *digest* (a hash of its rows) is compared with those of the group's other
//! replicas at the same log index. The groups are then checked against each other and against the buckets. The nodes
//! may have stopped while a multi-group command had executed in only some of its groups. In that case, the findings
//! across groups are reported as uncertain, and not as problems.

use std::collections::BTreeMap;
use std::sync::PoisonError;
use std::time::Duration;

use cluster::config::{Cluster, Node};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::process;
use cluster::progress::Progress;
use fs_client::connect::ClientOptions;
use multicast::ids::GroupId;
use partition_replica::NodeConfig;
use partition_replica::inspect::{StoppedNode, StoppedReplica};

use super::buckets;
use super::report::{Problem, Report};
use super::scan::Scan;

/// Limit for one page of a bucket's listing.
const TIMEOUT: Duration = Duration::from_secs(30);
const WHAT_TO_DO: &str = "see \"A node whose disk is lost or damaged\" in docs/troubleshooting.md";

/// Checks the named nodes or, without names, all whose directory is on this machine.
/// `config_of` gives the configuration with which a node runs.
pub fn check_offline(
    cluster: &Cluster,
    names: &[String],
    config_of: impl Fn(&Node) -> Result<NodeConfig>,
    progress: &Progress,
) -> Result<Report> {
    for name in names {
        cluster.node(name)?;
    }
    let mut report = Report {
        scans: 1,
        ..Report::default()
    };
    let mut nodes = Vec::new();
    for node in cluster
        .nodes
        .iter()
        .filter(|node| names.is_empty() || names.contains(&node.name))
    {
        if !node.data.join("stamp").exists() {
            report
                .missing
                .push(format!("node {}: no data in {}", node.name, node.data.display()));
            continue;
        }
        let config = config_of(node)?;
        match StoppedNode::open(config) {
            Ok(stopped) => nodes.push((node.name.as_str(), stopped)),
            Err(error @ partition_replica::Error::Locked { .. }) => {
                return Err(Failure::new(
                    ErrorKind::Conflict,
                    format!("{error}; use --online to check a running cluster"),
                ));
            }
            Err(error) => report
                .problems
                .push(Problem::new(format!("node {}: {error}", node.name))),
        }
    }
    if nodes.is_empty() && report.problems.is_empty() {
        return Err(Failure::new(
            ErrorKind::Config,
            "no node has a data directory on this machine",
        ));
    }
    let mut replicas = Vec::new();
    for (name, stopped) in &mut nodes {
        if let Err(error) = stopped.check_log() {
            report
                .problems
                .push(Problem::new(format!("node {name}: the log is damaged: {error}")));
        }
        match stopped.replicas() {
            Ok(found) => replicas.extend(found.into_iter().map(|replica| (*name, replica))),
            Err(error) => report.problems.push(Problem::new(format!("node {name}: {error}"))),
        }
    }
    scan(cluster, &replicas, &mut report, progress)?;
    Ok(report)
}

/// Checks each replica in itself, and then the groups against each other and against the buckets.
fn scan(
    cluster: &Cluster,
    replicas: &[(&str, StoppedReplica)],
    report: &mut Report,
    progress: &Progress,
) -> Result<()> {
    check_replicas(cluster, replicas, report);
    let counter = progress.count("rows");
    counter.set_total(replicas.iter().map(|(_, replica)| replica.standing.rows).sum());
    let scan = std::sync::Mutex::new(Scan::new(cluster));
    let lock = || scan.lock().unwrap_or_else(PoisonError::into_inner);

    // In each group, the most advanced sound replica supplies the facts for the checks across groups.
    let mut newest: BTreeMap<GroupId, (&str, &StoppedReplica)> = BTreeMap::new();
    for (node, replica) in replicas.iter().filter(|(_, replica)| replica.quarantine.is_none()) {
        let known = newest.get(&replica.group).map(|(_, known)| known.standing.index);
        if known.is_none_or(|known| known < replica.standing.index) {
            newest.insert(replica.group, (node, replica));
        }
    }
    for (node, replica) in replicas {
        let facts = newest.get(&replica.group).is_some_and(|(of, _)| of == node);
        let mut see = |seen| {
            if let metadata::check::ScanFact::Rows(rows) = seen {
                counter.advance(rows);
            }
            lock().see(replica.group, node, facts, seen)
        };
        match replica.inspect(&mut see) {
            Ok(()) if facts => lock().finish_group(replica.group, node, replica.standing.clone()),
            Ok(()) => {}
            Err(failure) => {
                let group = cluster.group_name(replica.group);
                let what = format!("the replica of {node} cannot be read: {failure}; {WHAT_TO_DO}");
                report.problems.push(Problem::of(&group, what));
            }
        }
    }
    drop(counter);
    let mut scan = scan.into_inner().unwrap_or_else(PoisonError::into_inner);
    let client_options = ClientOptions {
        emulated: false,
        ..ClientOptions::tool(cluster, None, TIMEOUT)?
    };
    let runtime = process::runtime()?;
    report
        .missing
        .extend(runtime.block_on(buckets::list(cluster, &client_options, &mut scan))?);
    for group in cluster.groups.iter().filter(|group| !newest.contains_key(&group.id)) {
        report
            .missing
            .push(format!("group {}: no replica is on this machine", group.name));
    }

    let is_certain = scan.is_of_one_moment();
    let scanned = scan.conclude()?;
    (report.groups, report.buckets) = (scanned.groups, scanned.buckets);
    // A violation within one replica is certain. One across groups may only reflect states of different moments.
    for ((_, _), problem) in scanned.found {
        let list = if is_certain || !problem.on.is_empty() {
            &mut report.problems
        } else {
            &mut report.uncertain
        };
        list.push(problem);
    }
    Ok(())
}

/// Reports quarantined replicas, unfinished commands, and digests that differ at the same index.
fn check_replicas(cluster: &Cluster, replicas: &[(&str, StoppedReplica)], report: &mut Report) {
    for group in &cluster.groups {
        let mut digests: BTreeMap<(u64, u128), Vec<&str>> = BTreeMap::new();
        for (node, replica) in replicas.iter().filter(|(_, replica)| replica.group == group.id) {
            if let Some(why) = &replica.quarantine {
                let what = format!("the replica of {node} is quarantined: {why}; it is rebuilt when its node runs");
                report.problems.push(Problem::of(&group.name, what));
                continue;
            }
            digests
                .entry((replica.standing.index.0, replica.standing.digest))
                .or_default()
                .push(node);
            if !replica.unfinished.is_empty() {
                let (count, name) = (replica.unfinished.len(), &group.name);
                report.notes.push(format!(
                    "group {name} on {node}: {count} unfinished commands continue when the nodes run"
                ));
            }
        }
        let at: Vec<(u64, String)> = digests
            .into_iter()
            .map(|((index, _), nodes)| (index, nodes.join(", ")))
            .collect();
        for pair in at.windows(2).filter(|pair| pair[0].0 == pair[1].0) {
            let what = format!(
                "the states at index {} differ: {} from {}",
                pair[0].0, pair[0].1, pair[1].1
            );
            report.problems.push(Problem::of(&group.name, what));
        }
    }
}
