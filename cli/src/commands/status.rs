//! `globalfs status`: collects every node's status and derives the health of the groups.

mod alarms;
mod clocks;
mod copies;
mod following;
mod halts;
mod lag;
mod links;
mod metrics;
mod voters;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Args;
use cluster::config::{Cluster, Group};
use cluster::error::Result;
use cluster::process;
use cluster::units::{ByteSize, TimeSpan};
use fs_client::connect::ClientOptions;
use fs_client::{Client, Error};
use metadata::types::BlobId;
use multicast::ids::GroupId;
use partition_replica::status::{GroupStatus, MemberStatus, MembershipRole, NodeStatus, ReplicaRole, UnfinishedStatus};
use serde_json::json;

use super::group::operator::Operator;
use super::usage;
use crate::args::Globals;
use crate::exit::Exit;
use crate::output::{Table, bold, green, red, say, say_all, yellow};
use crate::{find, tool};

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs status
  globalfs status --json | jq '.groups[] | {name, primary, lag}'
  globalfs status --metrics >/var/lib/node_exporter/globalfs.prom

Exit code 0 if all is well; 5 if a node is down, a group has no primary, a replica is halted or quarantined, a node's \
clock is wrong, a region's bucket or a copy fails, a region lags by more than `timeouts.lag` or was given up, or nodes \
cannot reach each other; 4 if no node answers.")]
pub struct StatusArgs {
    /// Print one JSON object: `nodes` with each node's full status, `groups` as their primaries see them
    #[arg(long)]
    json: bool,
    /// Print metrics in the Prometheus text format
    #[arg(long, conflicts_with = "json")]
    metrics: bool,
    /// How long to wait for a node
    #[arg(long, value_name = "TIME", default_value = "3s")]
    timeout: TimeSpan,
}

/// A node's status, or the reason it is missing.
struct NodeReport<'a> {
    name: &'a str,
    region: &'a str,
    address: &'a str,
    answer: std::result::Result<NodeStatus, StatusError>,
}

/// Why a node has not answered.
struct StatusError {
    /// A few words, for the table.
    brief: &'static str,
    /// The full message.
    problem: String,
}

impl StatusError {
    fn new(error: &Error) -> Self {
        let brief = match error {
            Error::Net(error) => match **error {
                net::Error::Refused(_) => "refuses us",
                net::Error::Resolve { .. } => "address unknown",
                net::Error::Timeout { .. } => "no answer",
                _ => "no connection",
            },
            Error::Timeout { .. } => "no answer",
            _ => "cannot be asked",
        };
        StatusError { brief, problem: error.to_string() }
    }
}

/// A group as its primary, or else its most advanced voter, sees it.
struct GroupView<'a> {
    group: &'a Group,
    best: Option<&'a GroupStatus>,
    has_primary: bool,
    /// Names of the voters, as the group itself has them if it can be asked.
    voters: Vec<String>,
    /// Names of members that do not vote.
    learners: Vec<String>,
    voters_up: usize,
    digests_agree: bool,
}

/// Asks all nodes at once.
pub fn run(globals: &Globals, args: &StatusArgs) -> Result<Exit> {
    let (cluster, region) = find::current(globals)?;
    // An emulated cut must not hide nodes from the operator.
    let client_options =
        ClientOptions { emulated: false, ..ClientOptions::read_only(&cluster, region.as_deref(), args.timeout.0)? };
    let runtime = process::runtime()?;
    runtime.block_on(tool::with_client(&cluster, &client_options, async |client| {
        let nodes = ask(client, &cluster, args.timeout.0).await;
        let groups: Vec<GroupView> = cluster.groups.iter().map(|group| view(&cluster, group, &nodes)).collect();
        match (args.json, args.metrics) {
            (true, _) => say!("{}", as_json(&cluster, &nodes, &groups)),
            (false, true) => say_all(&metrics::render(&cluster, &nodes, &groups)),
            (false, false) => {
                let failures = copies::missing(&cluster, &groups).filter_map(|(_, missing)| missing.failure.as_ref());
                let failed: BTreeSet<BlobId> = failures.map(|(blob, _)| *blob).collect();
                let operator = Operator { cluster: &cluster, client, timeout: args.timeout.0, shows_progress: false };
                // The search reads the whole namespace, so a large one is left to `data status`.
                let files =
                    tokio::time::timeout(args.timeout.0, usage::files_of(&operator, &client_options, &failed)).await;
                say_all(&as_tables(&cluster, &nodes, &groups, &files.unwrap_or_default()));
            }
        }
        Ok(verdict(&cluster, &nodes, &groups))
    }))
}

/// What `--json` prints.
pub async fn document(client: &Client, cluster: &Cluster, timeout: Duration) -> serde_json::Value {
    let nodes = ask(client, cluster, timeout).await;
    let groups: Vec<GroupView> = cluster.groups.iter().map(|group| view(cluster, group, &nodes)).collect();
    as_json(cluster, &nodes, &groups)
}

/// What one node knows by itself. It speaks for the groups that it leads.
pub fn node_metrics(cluster: &Cluster, status: &NodeStatus) -> String {
    let nodes = [NodeReport {
        name: &status.name,
        region: &status.region,
        address: &status.listen,
        answer: Ok(status.clone()),
    }];
    let led = cluster.groups.iter().map(|group| view(cluster, group, &nodes)).filter(|view| view.has_primary);
    metrics::of_node(status) + &metrics::details(cluster, &nodes, &led.collect::<Vec<_>>())
}

async fn ask<'a>(client: &Client, cluster: &'a Cluster, timeout: Duration) -> Vec<NodeReport<'a>> {
    let mut asked = Vec::new();
    for node in &cluster.nodes {
        let (client, id) = (client.clone(), node.id);
        asked.push(tokio::spawn(async move {
            let answer = tokio::time::timeout(timeout, client.node_status(id)).await;
            let silent =
                |_| StatusError { brief: "no answer", problem: format!("no answer within {}", TimeSpan(timeout)) };
            let document = answer.map_err(silent)?.map_err(|error| StatusError::new(&error))?;
            let unreadable =
                |error| StatusError { brief: "another version", problem: format!("unreadable answer: {error}") };
            serde_json::from_slice::<NodeStatus>(&document).map_err(unreadable)
        }));
    }
    let mut seen = Vec::new();
    for (node, asked) in cluster.nodes.iter().zip(asked) {
        let unasked =
            |error: tokio::task::JoinError| StatusError { brief: "cannot be asked", problem: error.to_string() };
        let answer = asked.await.unwrap_or_else(|error| Err(unasked(error)));
        seen.push(NodeReport { name: &node.name, region: &node.region, address: &node.address, answer });
    }
    seen
}

fn view<'a>(cluster: &Cluster, group: &'a Group, nodes: &'a [NodeReport<'a>]) -> GroupView<'a> {
    let (numbers, replicas): (Vec<u32>, Vec<&GroupStatus>) = nodes
        .iter()
        .filter_map(|node| node.answer.as_ref().ok())
        .flat_map(|status| status.groups.iter().map(|replica| (status.node, replica)))
        .filter(|(_, replica)| replica.group == group.id.0)
        .unzip();
    let primary = replicas
        .iter()
        .filter(|replica| replica.role == ReplicaRole::Primary)
        .max_by_key(|replica| replica.ballot_round);
    let best = primary.or_else(|| replicas.iter().max_by_key(|replica| replica.applied_index)).copied();
    let members = best.map(|best| best.members.as_slice()).unwrap_or_default();
    let names = |is_voter: bool| {
        let found = members.iter().filter(|member| (member.role == MembershipRole::Voter) == is_voter);
        found.map(|member| node_name(cluster, member.node)).collect::<Vec<_>>()
    };
    // A node with another disk than the group knows is up, but its replica is not.
    let is_up = |member: &&MemberStatus| {
        let mut seen = numbers.iter().zip(&replicas);
        seen.any(|(&node, replica)| node == member.node && replica.incarnation == member.incarnation)
    };
    GroupView {
        group,
        voters: if members.is_empty() { group.voters.clone() } else { names(true) },
        learners: names(false),
        voters_up: members.iter().filter(|member| member.role == MembershipRole::Voter).filter(is_up).count(),
        best,
        has_primary: primary.is_some(),
        digests_agree: digests_agree(&replicas),
    }
}

/// Replicas that have applied the same log prefix must have the same state.
fn digests_agree(replicas: &[&GroupStatus]) -> bool {
    let mut seen: BTreeMap<u64, &String> = BTreeMap::new();
    replicas
        .iter()
        .flat_map(|replica| &replica.digests)
        .all(|(index, digest)| *seen.entry(*index).or_insert(digest) == digest)
}

fn verdict(cluster: &Cluster, nodes: &[NodeReport<'_>], groups: &[GroupView<'_>]) -> Exit {
    if nodes.iter().all(|node| node.answer.is_err()) {
        return Exit::Unavailable;
    }
    if alarms::all(cluster, nodes, groups).iter().any(|alarm| alarm.is_problem) { Exit::Problems } else { Exit::Done }
}

fn as_json(cluster: &Cluster, nodes: &[NodeReport<'_>], groups: &[GroupView<'_>]) -> serde_json::Value {
    let (unreachable, alarms) = (links::as_json(&links::broken(nodes)), alarms::all(cluster, nodes, groups));
    let (regions, lags) = (following::as_json(cluster, groups), lag::as_json(&lag::all(cluster, nodes, groups)));
    let reports: Vec<_> = nodes
        .iter()
        .map(|node| {
            let (status, problem) = match &node.answer {
                Ok(status) => (Some(status), None),
                Err(down) => (None, Some(&down.problem)),
            };
            json!({
                "name": node.name, "region": node.region, "address": node.address, "up": status.is_some(),
                "pid": status.map(|status| status.pid), "problem": problem, "status": status,
            })
        })
        .collect();
    let groups: Vec<_> = groups
        .iter()
        .map(|view| {
            let best = view.best;
            json!({
                "id": view.group.id.0, "name": view.group.name, "voters": view.voters,
                "members": best.map(|best| &best.members),
                "primary": primary_name(cluster, view), "ballot": best.map(|best| best.ballot_round),
                "committed": best.map(|best| best.committed_index), "executed": best.map(|best| best.applied_index),
                "lag": lag(cluster, view), "voters_up": view.voters_up, "digests_agree": view.digests_agree,
                "unfinished": best.map(|best| &best.unfinished),
                "held": best.map(|best| &best.held), "held_count": best.map(|best| best.held_count),
                "silent_groups": best.map(|best| &best.silent_groups), "halted": halts::as_json(nodes, view.group.id.0),
            })
        })
        .collect();
    json!({
        "schema": 1, "cluster": cluster.name, "regions": regions, "nodes": reports, "groups": groups,
        "unreachable": unreachable, "region_lag": lags, "alarms": alarms,
        "topology_unknown": cluster.is_topology_unknown,
    })
}

/// Regions whose buckets do not work, and why.
fn broken_buckets<'a>(nodes: &'a [NodeReport<'_>]) -> impl Iterator<Item = (&'a str, &'a str)> {
    let buckets = nodes.iter().filter_map(|node| node.answer.as_ref().ok()?.bucket.as_ref());
    buckets.filter_map(|bucket| Some((bucket.region.as_str(), bucket.problem.as_deref()?)))
}

fn as_tables(
    cluster: &Cluster,
    nodes: &[NodeReport<'_>],
    groups: &[GroupView<'_>],
    files: &BTreeMap<BlobId, Vec<String>>,
) -> String {
    let mut text = nodes_table(nodes).render();
    text.push('\n');
    text.push_str(&groups_table(cluster, groups).render());
    text.push_str(&voters::describe(cluster, groups));
    text.push_str(&following::describe(cluster, groups));
    text.push_str(&lag::describe(cluster, &lag::all(cluster, nodes, groups)));
    text.push_str(&copies::describe(cluster, nodes, groups, files));
    let unfinished: Vec<_> = groups
        .iter()
        .filter_map(|view| Some((view, view.best?)))
        .flat_map(|(view, best)| best.unfinished.iter().chain(&best.held).map(move |command| (view, command)))
        .collect();
    if !unfinished.is_empty() {
        text.push_str(&format!("\n{}\n", bold("unfinished multi-group commands, and what waits for them")));
        text.push_str(&unfinished_table(cluster, &unfinished).render());
    }
    text.push_str(&silences(cluster, groups));
    text.push_str(&copies(cluster, nodes));
    text.push_str(&connectivity(nodes));
    text.push_str(&remarks(nodes));
    for (what, action) in halts::findings(nodes) {
        text.push_str(&format!("\n{}\n{action}\n", red(&what)));
    }
    for (what, action) in clocks::problems(nodes) {
        text.push_str(&format!("\n{}\n{action}\n", red(&what)));
    }
    for (what, action) in clocks::warnings(nodes, groups) {
        text.push_str(&format!("\n{}\n{action}\n", yellow(&what)));
    }
    for view in groups.iter().filter(|view| !view.digests_agree) {
        text.push_str(&red(&format!("group {}: the voters' states differ\n", view.group.name)));
    }
    text
}

/// Commands that are held and not listed, and groups that do not answer others.
fn silences(cluster: &Cluster, groups: &[GroupView<'_>]) -> String {
    let mut text = String::new();
    for (view, best) in groups.iter().filter_map(|view| Some((view, view.best?))) {
        let name = &view.group.name;
        if best.held_count > best.held.len() {
            let more = best.held_count - best.held.len();
            text.push_str(&format!("\ngroup {name}: {more} more commands wait for unfinished ones\n"));
        }
        for silent in &best.silent_groups {
            let (other, since) = (cluster.group_name(GroupId(silent.group)), since(silent.elapsed_ms));
            let refused = "new commands with it are refused, and their clients ask again";
            text.push_str(&yellow(&format!("\ngroup {name}: group {other} has not answered for {since}: {refused}\n")));
        }
    }
    text
}

/// The node's quarantined replicas, as group name and reason.
fn quarantined<'a>(node: &'a NodeReport<'_>) -> Vec<(&'a str, &'a str)> {
    let groups = node.answer.iter().flat_map(|status| &status.groups).filter(|group| group.halt.is_none());
    groups.filter_map(|group| Some((group.name.as_str(), group.quarantine.as_deref()?))).collect()
}

/// Copies of states under way, as their receivers see them.
fn copies(cluster: &Cluster, nodes: &[NodeReport<'_>]) -> String {
    let mut text = String::new();
    for node in nodes {
        for group in node.answer.iter().flat_map(|status| &status.groups) {
            for copy in group.copies.iter().filter(|copy| !copy.is_sent) {
                let (name, from) = (&group.name, node_name(cluster, copy.peer));
                let (size, percent) = (ByteSize(copy.bytes), copy.percent);
                text.push_str(&format!(
                    "\n{}: its replica of group {name} gets a copy of the state from {from}: {size}, about \
                     {percent} %\n",
                    node.name
                ));
            }
        }
    }
    text
}

/// Reports unreachable nodes, broken links between nodes or regions, and failing buckets.
fn connectivity(nodes: &[NodeReport<'_>]) -> String {
    let mut text = String::new();
    if nodes.iter().all(|node| node.answer.is_err()) {
        let hint = "no node answers: do they run, and does UDP pass between here and their ports, both ways?";
        text.push_str(&format!("\n{}\n", yellow(hint)));
    }
    for sentence in links::describe(&links::broken(nodes), nodes) {
        text.push_str(&format!("\n{}\n", red(&sentence)));
    }
    for (region, problem) in broken_buckets(nodes) {
        text.push_str(&format!("\n{}\n", red(&format!("the bucket of region {region} does not work: {problem}"))));
    }
    text
}

/// Reports late or quarantined replicas, storage problems and pending garbage.
fn remarks(nodes: &[NodeReport<'_>]) -> String {
    let mut text = String::new();
    for node in nodes {
        let late = node.answer.iter().flat_map(|status| &status.groups).filter(|group| group.role == ReplicaRole::Late);
        for group in late {
            let name = &group.name;
            text.push_str(&yellow(&format!(
                "\n{}: its replica of group {name} has not said in time how it is\n",
                node.name
            )));
        }
        for (group, why) in quarantined(node) {
            text.push_str(&red(&format!("\n{}: its replica of group {group} is quarantined: {why}\n", node.name)));
        }
        let Ok(status) = &node.answer else { continue };
        if status.storage.state_stalled {
            let stalled = "its disk is too slow for its state store: all its groups wait until that has caught up";
            text.push_str(&format!("\n{}: {}\n", node.name, yellow(stalled)));
        }
        if let Some(problem) = &status.storage.log_problem {
            text.push_str(&format!("\n{}: {}\n", node.name, yellow(problem)));
        }
        let Some(collector) = &status.collector else { continue };
        if collector.waiting > 0 || collector.problem.is_some() {
            let (waiting, collected) = (collector.waiting, collector.collected);
            text.push_str(&format!("\n{}: {waiting} blobs wait for their deletion, {collected} deleted\n", node.name));
        }
        if let Some(problem) = &collector.problem {
            text.push_str(&yellow(&format!("{}: collection of blobs: {problem}\n", node.name)));
        }
    }
    text
}

fn nodes_table(nodes: &[NodeReport<'_>]) -> Table {
    let mut table = Table::new([
        "node",
        "region",
        "address",
        "state",
        "pid",
        "up for",
        "clients",
        "memory",
        "log",
        "state on disk",
    ])
    .right(&[4, 5, 6, 7, 8, 9]);
    for node in nodes {
        let mut row = vec![node.name.to_owned(), node.region.to_owned(), node.address.to_owned()];
        match &node.answer {
            Ok(status) => row.extend([
                status.failure.as_ref().map_or_else(|| green("up"), |failure| red(&format!("failed: {failure}"))),
                status.pid.to_string(),
                TimeSpan(Duration::from_secs(status.uptime_ms / 1000)).to_string(),
                status.clients.to_string(),
                ByteSize(status.storage.resident_bytes).to_string(),
                ByteSize(status.storage.log_bytes).to_string(),
                ByteSize(status.storage.state_bytes).to_string(),
            ]),
            Err(down) => row.push(red(&format!("down: {}", down.brief))),
        }
        table.row(row);
    }
    table
}

fn groups_table(cluster: &Cluster, groups: &[GroupView<'_>]) -> Table {
    let mut table = Table::new([
        "group",
        "voters",
        "learners",
        "up",
        "primary",
        "ballot",
        "committed",
        "executed",
        "lag",
        "unfinished",
    ])
    .right(&[3, 5, 6, 7, 9]);
    for view in groups {
        let number = |value: Option<u64>| value.map_or_else(|| "-".into(), |value| value.to_string());
        let up = format!("{}/{}", view.voters_up, view.voters.len());
        let lag = lag(cluster, view).iter().map(|(node, lag)| format!("{node} {lag}")).collect::<Vec<_>>();
        table.row(vec![
            view.group.name.clone(),
            view.voters.join(","),
            view.learners.join(","),
            if view.voters_up == view.voters.len() { up } else { yellow(&up) },
            primary_name(cluster, view).unwrap_or_else(|| red("none")),
            number(view.best.map(|best| best.ballot_round)),
            number(view.best.map(|best| best.committed_index)),
            number(view.best.map(|best| best.applied_index)),
            lag.join(", "),
            number(view.best.map(|best| best.unfinished.len() as u64)),
        ]);
    }
    table
}

fn unfinished_table(cluster: &Cluster, unfinished: &[(&GroupView<'_>, &UnfinishedStatus)]) -> Table {
    let mut table = Table::new(["group", "command", "of groups", "stage", "waits for", "since", "for"]).right(&[5]);
    let names = |groups: &[u16]| groups.iter().map(|id| cluster.group_name(GroupId(*id))).collect::<Vec<_>>().join(",");
    for (view, command) in unfinished {
        table.row(vec![
            view.group.name.clone(),
            command.command.clone(),
            names(&command.destinations),
            command.stage.clone(),
            names(&command.waiting_for),
            since(command.elapsed_ms),
            client_name(command),
        ]);
    }
    table
}

fn since(elapsed_ms: u64) -> String {
    TimeSpan(Duration::from_millis(elapsed_ms)).to_string()
}

/// The command's client with its label or, if unknown, its session.
fn client_name(command: &UnfinishedStatus) -> String {
    match (&command.client, &command.label) {
        (Some(client), Some(label)) => format!("{client} ({label})"),
        (Some(client), None) => client.clone(),
        (None, _) => format!("session {}", command.session),
    }
}

fn primary_name(cluster: &Cluster, view: &GroupView<'_>) -> Option<String> {
    let primary = view.best.filter(|_| view.has_primary)?.primary?;
    Some(node_name(cluster, primary))
}

/// Entries behind the primary, by voter; those that are not behind are left out.
fn lag(cluster: &Cluster, view: &GroupView<'_>) -> BTreeMap<String, u64> {
    let lags = view.best.map(|best| &best.lag).into_iter().flatten();
    lags.filter(|(_, lag)| **lag > 0).map(|(node, lag)| (node_name(cluster, *node), *lag)).collect()
}

fn node_name(cluster: &Cluster, id: u32) -> String {
    let mut nodes = cluster.nodes.iter().chain(&cluster.removed);
    nodes.find(|node| node.id.0 == id).map_or_else(|| format!("r{id}"), |node| node.name.clone())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn replica(digests: &[(u64, &str)]) -> GroupStatus {
        let digests = digests.iter().map(|(index, digest)| (*index, (*digest).to_owned())).collect();
        GroupStatus { digests, ..GroupStatus::default() }
    }

    #[test]
    fn table_says_in_few_words_why_a_node_is_down() {
        let lost = net::Error::Lost("node us-1: not connected yet".into());
        let down = StatusError::new(&Error::Net(Arc::new(lost)));
        let seen = NodeReport { name: "us-1", region: "us", address: "localhost:1", answer: Err(down) };
        let table = nodes_table(&[seen]).render();
        assert!(table.contains("down: no connection") && !table.contains("lost"), "{table}");
    }

    #[test]
    fn digests_are_compared_at_common_indexes_only() {
        let (a, b) = (replica(&[(1000, "aa"), (2000, "bb")]), replica(&[(2000, "bb"), (3000, "cc")]));
        assert!(digests_agree(&[&a, &b]));
        let c = replica(&[(1000, "ab")]);
        assert!(!digests_agree(&[&a, &b, &c]));
        assert!(digests_agree(&[]));
    }
}
