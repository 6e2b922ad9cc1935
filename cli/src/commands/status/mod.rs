//! `globalfs status`: the health of nodes and groups.
//!
//! It also shows whether the *promises* are kept: the protection that `data set` or `place set --survive` has asked
//! for.

mod remarks;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use admin::operator::Operator;
use admin::place::advise;
use admin::usage;
use clap::Args;
use cluster::config::Cluster;
use cluster::error::Result;
use cluster::process;
use cluster::units::{ByteSize, TimeSpan};
use fs_client::connect::ClientOptions;
use health::promises::Assessment;
use health::status::{self, GroupView, NodeReport, alarms, copies, entries_behind, lag, metrics, primary_name};
use metadata::wire::types::BlobId;
use multicast::ids::GroupId;
use partition_replica::status::UnfinishedStatus;

use crate::args::Globals;
use crate::exit::Exit;
use crate::output::{Table, bold, green, red, say, say_all, yellow};
use crate::progress::on_terminal;
use crate::{find, tool};

/// The most rows in the table of links: enough for both directions between all pairs of four regions.
const LINES_MAX: usize = 12;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs status
  globalfs status --json | jq '.groups[] | {name, primary, lag}'
  globalfs status --metrics >/var/lib/node_exporter/globalfs.prom

Exit code 0 if all is well; 5 if a promise is broken, a node is down, a group has no primary, a replica is halted or quarantined, a node's \
clock is wrong, a region's bucket or a copy fails, a region lags by more than `timeouts.lag` or was given up, nodes \
cannot reach each other, imported files cannot be read, a followed import keeps failing, or a clone of a node was just refused; 4 if no node answers.")]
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

/// Asks all nodes at once.
pub fn run(globals: &Globals, args: &StatusArgs) -> Result<Exit> {
    let (cluster, region) = find::current(globals)?;
    // A network partition of the WAN emulation must not hide nodes from the operator.
    let client_options = ClientOptions {
        emulated: false,
        ..ClientOptions::read_only(&cluster, region.as_deref(), args.timeout.0)?
    };

    let runtime = process::runtime()?;
    runtime.block_on(tool::with_client(&cluster, &client_options, async |client| {
        let nodes = status::ask(client, &cluster, args.timeout.0).await;
        let groups = status::views(&cluster, &nodes);
        let promises = Assessment::make(client, &cluster, &nodes).await;
        match (args.json, args.metrics) {
            (true, _) => say!("{}", promises.status_json(&nodes)),
            (false, true) => {
                let mut text = metrics::render(&cluster, &nodes, &groups);
                status::metrics::put_promises(&mut text, &promises.counts());
                say_all(&text);
            }
            (false, false) => {
                let failures = copies::missing(&cluster, &groups).filter_map(|(_, missing)| missing.failure.as_ref());
                let failed: BTreeSet<BlobId> = failures.map(|(blob, _)| *blob).collect();
                let operator = Operator {
                    cluster: &cluster,
                    client,
                    timeout: args.timeout.0,
                    progress: &on_terminal(false),
                };
                // Finding the files of failed copies reads the whole namespace. If that times out, only the blobs are
                // named, and `data status` can find the files.
                let files =
                    tokio::time::timeout(args.timeout.0, usage::files_of(&operator, &client_options, &failed)).await;
                say_all(&as_tables(&cluster, &nodes, &groups, &files.unwrap_or_default()));
                say_all(&remarks::promises(&promises));
                let moves = tokio::time::timeout(args.timeout.0, advise::notable(client, &cluster, &nodes)).await;
                say_all(&remarks::misplaced(&moves.unwrap_or_default()));
            }
        }
        Ok(verdict(&cluster, &nodes, &groups, &promises))
    }))
}

// The exit code. Alarms that are only warnings do not change it.
fn verdict(cluster: &Cluster, nodes: &[NodeReport<'_>], groups: &[GroupView<'_>], promises: &Assessment<'_>) -> Exit {
    if nodes.iter().all(|node| node.answer.is_err()) {
        return Exit::Unavailable;
    }
    if alarms::all(cluster, nodes, groups, promises.alarms())
        .iter()
        .any(|alarm| alarm.is_problem)
    {
        Exit::Problems
    } else {
        Exit::Done
    }
}

// `files` has the paths of the blobs whose copies have failed.
fn as_tables(
    cluster: &Cluster,
    nodes: &[NodeReport<'_>],
    groups: &[GroupView<'_>],
    files: &BTreeMap<BlobId, Vec<String>>,
) -> String {
    let mut text = nodes_table(nodes).render();
    text.push('\n');
    text.push_str(&groups_table(cluster, groups).render());
    text.push_str(&remarks::following_regions(cluster, groups));
    text.push_str(&remarks::used_and_stored(nodes, groups));
    text.push_str(&remarks::backup(cluster, groups));

    // A region that is down has an alarm of its own, so the lags that it causes are left out.
    let (outage, mut lags) = (
        status::outage::Outage::of(cluster, nodes, groups),
        lag::all(cluster, nodes, groups),
    );
    lags.retain(|lag| !outage.has_region(lag.region) && !outage.has_stopped(lag.group));
    text.push_str(&remarks::lags(cluster, &lags));
    text.push_str(&remarks::missing_copies(cluster, nodes, groups, files));

    // `best` is the status of the replica that speaks for the group. `held` commands wait for an unfinished one.
    let unfinished: Vec<_> = groups
        .iter()
        .filter_map(|view| Some((view, view.best?)))
        .flat_map(|(view, best)| {
            best.unfinished
                .iter()
                .chain(&best.held)
                .map(move |command| (view, command))
        })
        .collect();
    if !unfinished.is_empty() {
        text.push_str(&format!(
            "\n{}\n",
            bold("unfinished multi-group commands, and the commands that they block")
        ));
        text.push_str(&unfinished_table(cluster, &unfinished).render());
    }

    text.push_str(
        &lines_table(nodes)
            .map(|table| format!("\n{}", table.render()))
            .unwrap_or_default(),
    );
    text.push_str(&remarks::silences(cluster, groups));
    text.push_str(&remarks::transfers(cluster, nodes));
    text.push_str(&remarks::no_answer(nodes));
    text.push_str(&remarks::of_nodes(nodes));
    text.push_str(&remarks::alarms(&alarms::for_terminal(cluster, nodes, groups)));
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
                status
                    .failure
                    .as_ref()
                    .map_or_else(|| green("up"), |failure| red(&format!("failed: {failure}"))),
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

/// The busiest and the worst lines between regions; `--json` has all.
fn lines_table(nodes: &[NodeReport<'_>]) -> Option<Table> {
    // A line is all traffic from one region to another. Those with the most loss, then the most traffic, are kept, and
    // shown in the order of their regions' names.
    let mut lines = Vec::from_iter(status::links::lines(nodes));
    lines.sort_by(|(_, a), (_, b)| {
        b.loss
            .total_cmp(&a.loss)
            .then(b.sent_bytes_per_second.cmp(&a.sent_bytes_per_second))
    });
    let mut table = Table::new(["link", "round trip", "sent", "loss"]).right(&[1, 2, 3]);
    lines.truncate(LINES_MAX);
    lines.sort_by_key(|(regions, _)| *regions);
    for ((from, to), line) in &lines {
        let rtt = line
            .rtt_us
            .map_or("-".into(), |us| format!("{:.1} ms", us as f64 / 1e3));
        let sent = format!("{:.2} Mbit/s", line.sent_bytes_per_second as f64 * 8e-6);
        table.row(vec![
            format!("{from} to {to}"),
            rtt,
            sent,
            format!("{:.1} %", line.loss * 100.0),
        ]);
    }
    (!lines.is_empty()).then_some(table)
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
        let lag = entries_behind(cluster, view)
            .iter()
            .map(|(node, lag)| format!("{node} {lag}"))
            .collect::<Vec<_>>();
        table.row(vec![
            view.group.name.clone(),
            view.voters.join(","),
            view.learners.join(","),
            if view.voters_up == view.voters.len() {
                up
            } else {
                yellow(&up)
            },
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
    let names = |groups: &[u16]| {
        groups
            .iter()
            .map(|id| cluster.group_name(GroupId(*id)))
            .collect::<Vec<_>>()
            .join(",")
    };
    for (view, command) in unfinished {
        table.row(vec![
            view.group.name.clone(),
            command.command.clone(),
            names(&command.destinations),
            command.stage.clone(),
            names(&command.waiting_for),
            remarks::since(command.elapsed_ms),
            client_name(command),
        ]);
    }
    table
}

/// The command's client with its label or, if unknown, its session.
fn client_name(command: &UnfinishedStatus) -> String {
    match (&command.client, &command.label) {
        (Some(client), Some(label)) => format!("{client} ({label})"),
        (Some(client), None) => client.clone(),
        (None, _) => format!("session {}", command.session),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use fs_client::Error;
    use health::status::StatusError;

    use super::*;

    #[test]
    fn table_says_in_few_words_why_a_node_is_down() {
        let lost = net::Error::Lost("node us-1: not connected yet".into());
        let down = StatusError::new(&Error::Net(Arc::new(lost)));
        let seen = NodeReport {
            name: "us-1",
            region: "us",
            address: "localhost:1",
            answer: Err(down),
        };
        let table = nodes_table(&[seen]).render();
        assert!(
            table.contains("down: no connection") && !table.contains("lost"),
            "{table}"
        );
    }
}
