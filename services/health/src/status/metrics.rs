//! The status in the Prometheus text format.

use std::collections::BTreeMap;

use cluster::config::Cluster;
use multicast::ids::GroupId;
use partition_replica::status::{GroupStatus, MissingCopies, NodeStatus, ReplicaRole, ScrubStatus};

use super::{GroupView, NodeReport, clocks, copies, entries_behind, halts, lag, space};
use crate::metrics::{Sample, labels, put, put_histogram};
use crate::names::region_name;

/// Renders all metrics.
pub fn render(cluster: &Cluster, nodes: &[NodeReport<'_>], groups: &[GroupView<'_>]) -> String {
    let mut text = String::new();
    let up = nodes.iter().map(|node| {
        let labels = labels(&[("node", node.name), ("region", node.region)]);
        Sample {
            labels,
            value: f64::from(u8::from(node.answer.is_ok())),
        }
    });
    put(&mut text, "node_up", "1 if the node answers", up);
    let of_group = |value: fn(&GroupView<'_>) -> f64| {
        groups.iter().map(move |view| Sample {
            labels: labels(&[("group", &view.group.name)]),
            value: value(view),
        })
    };
    let has_primary = of_group(|view| f64::from(u8::from(view.has_primary)));
    put(
        &mut text,
        "group_has_primary",
        "1 if a primary of the group answers",
        has_primary,
    );
    let voters_up = of_group(|view| view.voters_up as f64);
    put(
        &mut text,
        "group_voters_up",
        "Voters that answer and still have their original replica",
        voters_up,
    );
    let agree = of_group(|view| f64::from(u8::from(view.digests_agree)));
    put(
        &mut text,
        "group_digests_agree",
        "0 if the voters' states differ",
        agree,
    );
    text + &details(cluster, nodes, groups)
}

/// The figures of one node's process and replicas.
pub(super) fn of_node(status: &NodeStatus) -> String {
    let (mut text, storage) = (String::new(), &status.storage);
    put_histogram(
        &mut text,
        "node_request_seconds",
        "Duration of client requests, from arrival to reply",
        &status.requests,
    );
    let bytes = status
        .requests
        .iter()
        .map(|(op, reading)| Sample::new(&[("op", op)], reading.bytes as f64));
    put(
        &mut text,
        "node_request_bytes_total",
        "Payload bytes of client requests",
        bytes,
    );
    for (name, help, value) in [
        (
            "node_uptime_seconds",
            "Time since the node started",
            status.uptime_ms / 1000,
        ),
        ("node_clients", "Connected clients", status.clients as u64),
        (
            "node_client_read_bytes_total",
            "Bytes of files that the node's clients have read",
            status.traffic.read_bytes,
        ),
        (
            "node_client_written_bytes_total",
            "Bytes of files that the node's clients have written",
            status.traffic.written_bytes,
        ),
        (
            "node_resident_bytes",
            "Resident memory of the node's process",
            storage.resident_bytes,
        ),
        ("node_log_bytes", "Size of the node's log on disk", storage.log_bytes),
        ("node_log_flushes_total", "Flushes of the log", storage.log_flushes),
        (
            "node_compacted_bytes_total",
            "Bytes that the node has rewritten to compact files",
            status.compactor.rewritten_bytes,
        ),
        (
            "node_compaction_postponed_files",
            "Files that the node could not compact",
            status.compactor.postponed,
        ),
        (
            "node_state_bytes",
            "Size of the node's state store on disk",
            storage.state_bytes,
        ),
        (
            "node_state_cache_bytes",
            "Size of the state store's block cache",
            storage.state_cache_bytes,
        ),
        (
            "node_state_stalled",
            "1 while the state store stalls writes because the disk is too slow",
            storage.state_stalled.into(),
        ),
    ] {
        put(&mut text, name, help, [Sample::new(&[], value as f64)]);
    }
    put_promises(&mut text, &status.observations.promises);

    let mut of_replicas = |name, help, value: fn(&GroupStatus) -> f64| {
        put(
            &mut text,
            name,
            help,
            status
                .groups
                .iter()
                .map(|one| Sample::new(&[("group", &one.name)], value(one))),
        );
    };
    of_replicas("replica_is_primary", "1 if this node leads the group", |one| {
        u8::from(one.role == ReplicaRole::Primary).into()
    });
    of_replicas(
        "replica_is_quarantined",
        "1 if the replica's state has diverged from its group's",
        |one| u8::from(one.role == ReplicaRole::Quarantined).into(),
    );
    of_replicas(
        "replica_applied_entries_total",
        "Index of the last log entry that the replica has applied",
        |one| one.applied_index as f64,
    );
    text
}

/// The metrics that both `status` and a single node serve. A node passes only its own report and the groups that it
/// leads.
pub(super) fn details(cluster: &Cluster, nodes: &[NodeReport<'_>], groups: &[GroupView<'_>]) -> String {
    let mut text = String::new();
    let lags = groups.iter().flat_map(|view| {
        let behind = entries_behind(cluster, view).into_iter();
        behind.map(|(node, lag)| {
            let labels = labels(&[("group", &view.group.name), ("node", &node)]);
            Sample {
                labels,
                value: lag as f64,
            }
        })
    });
    put(
        &mut text,
        "group_lag_entries",
        "Log entries by which a member is behind its primary; absent if none",
        lags,
    );
    waiting(&mut text, cluster, groups);

    let expiries = nodes.iter().filter_map(|node| {
        let expiry = node.answer.as_ref().ok()?.observations.certificate_expires_unix_s?;
        Some(Sample::new(&[("node", node.name)], expiry as f64))
    });
    put(
        &mut text,
        "node_certificate_expiry_unix_seconds",
        "When a node's certificate expires",
        expiries,
    );
    space::put_metrics(&mut text, nodes, groups);
    super::backup::put_metrics(&mut text, groups);
    super::imports::put_metrics(&mut text, nodes);
    connectivity(&mut text, nodes);
    halts::put_metrics(&mut text, nodes);
    clocks::put_metrics(&mut text, nodes, groups);

    let lags = lag::all(cluster, nodes, groups).into_iter().map(|lag| Sample {
        labels: labels(&[("group", lag.group), ("region", lag.region)]),
        value: lag.time.as_secs_f64(),
    });
    put(
        &mut text,
        "region_lag_seconds",
        "Age of the first entry of a group that a region lacks",
        lags,
    );

    let mut of_copies = |name, help, value: fn(&MissingCopies) -> f64| {
        let samples = copies::missing(cluster, groups).map(|(group, missing)| {
            let labels = labels(&[("group", group), ("region", &region_name(cluster, missing.region))]);
            Sample {
                labels,
                value: value(missing),
            }
        });
        put(&mut text, name, help, samples);
    };
    of_copies("copies_missing", "Blobs of a group that a region lacks", |missing| {
        missing.blobs as f64
    });
    of_copies(
        "copies_missing_bytes",
        "Bytes of a group's blobs that a region lacks",
        |missing| missing.bytes as f64,
    );
    of_copies(
        "copies_missing_seconds",
        "Age of the oldest pending copy of a group's blobs to a region",
        |missing| copies::age(missing).as_secs_f64(),
    );
    of_copies(
        "copies_failed",
        "Pending blob copies whose last attempt failed",
        |missing| missing.failed as f64,
    );
    // The gauges without `_total` are the released names of the same figures.
    for (blobs, bytes) in [
        ("copies_made_total", "copies_made_bytes_total"),
        ("copies_made", "copies_made_bytes"),
    ] {
        of_copies(blobs, "Blobs of a group that were ever copied to a region", |missing| {
            missing.copied as f64
        });
        of_copies(
            bytes,
            "Bytes of a group's blobs that were ever copied to a region",
            |missing| missing.copied_bytes as f64,
        );
    }

    let mut of_scrubs = |name, help, value: fn(&ScrubStatus) -> Option<u64>| {
        let sample = |scrub: &ScrubStatus| {
            Some(Sample {
                labels: labels(&[("region", &scrub.region)]),
                value: value(scrub)? as f64,
            })
        };
        put(&mut text, name, help, copies::scrubs(nodes).filter_map(sample));
    };
    of_scrubs(
        "scrub_finished_unix_seconds",
        "When the last scrub of a bucket ended",
        |scrub| scrub.finished_unix_s,
    );
    of_scrubs(
        "scrub_repairs",
        "Lost and damaged blobs that the last scrub of a bucket found",
        |scrub| Some(scrub.repairs),
    );
    text
}

/// Count and greatest age of the commands that wait for other groups, by group, awaited group and client.
fn waiting(text: &mut String, cluster: &Cluster, groups: &[GroupView<'_>]) {
    // By the text of the labels: the number of commands, and the age of the oldest in milliseconds.
    let mut waiting: BTreeMap<String, (u64, u64)> = BTreeMap::new();
    let mut silent = Vec::new();
    for (view, best) in groups.iter().filter_map(|view| Some((view, view.best?))) {
        let name = &view.group.name;
        for command in best.unfinished.iter().chain(&best.held) {
            for other in &command.waiting_for {
                let other = cluster.group_name(GroupId(*other));
                let client = command.client.as_deref().unwrap_or_default();
                let client = [("group", name.as_str()), ("waits_for", &other), ("client", client)];
                let label = [("label", command.label.as_deref().unwrap_or_default())];
                let (count, oldest_ms) = waiting.entry(labels(&[&client[..], &label].concat())).or_default();
                *count += 1;
                *oldest_ms = command.elapsed_ms.max(*oldest_ms);
            }
        }
        silent.extend(best.silent_groups.iter().map(|silent| {
            let other = cluster.group_name(GroupId(silent.group));
            Sample {
                labels: labels(&[("group", name), ("silent", &other)]),
                value: seconds(silent.elapsed_ms),
            }
        }));
    }

    let count = waiting.iter().map(|(labels, (count, _))| Sample {
        labels: labels.clone(),
        value: *count as f64,
    });
    put(text, "commands_waiting", "Commands that wait for another group", count);
    let oldest = waiting.iter().map(|(labels, (_, ms))| Sample {
        labels: labels.clone(),
        value: seconds(*ms),
    });
    put(
        text,
        "commands_waiting_seconds_max",
        "Longest time that a command has waited for another group",
        oldest,
    );
    put(
        text,
        "group_silent_seconds",
        "Time since a group stopped answering another group",
        silent,
    );
}

/// Metrics of the links between nodes, and of buckets.
fn connectivity(text: &mut String, nodes: &[NodeReport<'_>]) {
    let up = || nodes.iter().filter_map(|node| Some((node, node.answer.as_ref().ok()?)));
    let links = || up().flat_map(|(node, status)| status.peers.iter().map(|(peer, link)| (node.name, peer, link)));
    let connected = links().map(|(node, peer, link)| {
        let labels = labels(&[("node", node), ("peer", peer)]);
        Sample {
            labels,
            value: f64::from(u8::from(link.connected)),
        }
    });
    put(text, "link_up", "1 if a node is connected to another one", connected);
    let rtt = links().filter_map(|(node, peer, link)| {
        let labels = labels(&[("node", node), ("peer", peer)]);
        Some(Sample {
            labels,
            value: link.rtt_us? as f64 / 1e6,
        })
    });
    put(text, "link_rtt_seconds", "Round-trip time between two nodes", rtt);
    let rates = links().filter_map(|(node, peer, link)| {
        Some(Sample::new(
            &[("node", node), ("peer", peer)],
            link.sent_bytes_per_second? as f64,
        ))
    });
    put(
        text,
        "link_sent_bytes_per_second",
        "What a node has sent to another in the last 10 s",
        rates,
    );
    let losses =
        links().filter_map(|(node, peer, link)| Some(Sample::new(&[("node", node), ("peer", peer)], link.loss?)));
    put(text, "link_loss_ratio", "Share of those packets that were lost", losses);
    let buckets = up().filter_map(|(_, status)| status.bucket.as_ref()).map(|bucket| {
        let value = f64::from(u8::from(bucket.problem.is_none()));
        Sample {
            labels: labels(&[("region", &bucket.region)]),
            value,
        }
    });
    put(text, "bucket_up", "1 if a region's bucket works", buckets);
}

fn seconds(ms: u64) -> f64 {
    ms as f64 / 1000.0
}

/// Appends the number of promises with each verdict.
pub fn put_promises(text: &mut String, counts: &BTreeMap<String, u64>) {
    let samples = counts
        .iter()
        .map(|(verdict, count)| Sample::new(&[("verdict", verdict)], *count as f64));
    put(
        text,
        "promises",
        "Promises that are kept, being repaired, unknown or broken",
        samples,
    );
}
