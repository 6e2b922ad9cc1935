//! The links between nodes that are up: which are broken, and the traffic and losses on the others.
//!
//! A *link* connects two nodes. A *line* sums up all links from the nodes of one region to those of another.

use std::collections::BTreeMap;

use partition_replica::NodeStatus;
use serde_json::{Value, json};

use super::NodeReport;

/// Links of a node that started more recently are ignored: connecting takes a moment.
const UPTIME_MIN_MS: u64 = 5000;

/// Two nodes that answer this tool but are not connected to each other.
#[derive(Debug, PartialEq, Eq)]
pub struct BrokenLink<'a> {
    /// The names of the two nodes.
    pub(super) nodes: (&'a str, &'a str),
    /// Their regions, in the same order.
    regions: (&'a str, &'a str),
    /// The error that one of them reports.
    problem: Option<String>,
}

/// All links from the nodes of one region to those of another.
#[derive(Debug, Default, PartialEq)]
pub struct Line {
    /// The shortest round trip, in microseconds.
    pub rtt_us: Option<u64>,
    /// The sum of the links' rates.
    pub sent_bytes_per_second: u64,
    /// The highest share of lost packets on any of the links, from 0 to 1.
    pub loss: f64,
}

/// The lines that have been measured, by the sender's region and the receiver's.
pub fn lines<'a>(nodes: &'a [NodeReport<'a>]) -> BTreeMap<(&'a str, &'a str), Line> {
    let mut all = BTreeMap::<_, Line>::new();
    for (one, other) in nodes.iter().flat_map(|one| nodes.iter().map(move |other| (one, other))) {
        let link = one.answer.as_ref().ok().and_then(|status| status.peers.get(other.name));
        let Some((link, sent)) = link.and_then(|link| Some((link, link.sent_bytes_per_second?))) else {
            continue;
        };
        let line = all.entry((one.region, other.region)).or_default();
        line.rtt_us = line.rtt_us.into_iter().chain(link.rtt_us).min();
        line.sent_bytes_per_second += sent;
        line.loss = line.loss.max(link.loss.unwrap_or(0.0));
    }
    all
}

/// Finds all broken links.
pub fn broken<'a>(nodes: &'a [NodeReport<'a>]) -> Vec<BrokenLink<'a>> {
    let mut broken = Vec::new();
    for (at, one) in nodes.iter().enumerate() {
        for other in &nodes[at + 1..] {
            let (Some(mine), Some(theirs)) = (settled(one), settled(other)) else {
                continue;
            };
            let links = [mine.peers.get(other.name), theirs.peers.get(one.name)];
            let links: Vec<_> = links.into_iter().flatten().collect();
            // Both directions share one connection, so it counts as up if either node says so. The other may not have
            // noticed it yet.
            if links.is_empty() || links.iter().any(|link| link.connected) {
                continue;
            }
            let problem = links.iter().find_map(|link| link.problem.clone());
            broken.push(BrokenLink {
                nodes: (one.name, other.name),
                regions: (one.region, other.region),
                problem,
            });
        }
    }
    broken
}

/// The node's status, if it answers and has run long enough to have connected.
fn settled<'a>(node: &'a NodeReport<'_>) -> Option<&'a NodeStatus> {
    node.answer
        .as_ref()
        .ok()
        .filter(|status| status.uptime_ms >= UPTIME_MIN_MS)
}

/// A sentence for each pair of regions that cannot reach each other at all, and for each other pair of nodes.
pub fn describe(broken: &[BrokenLink<'_>], nodes: &[NodeReport<'_>]) -> Vec<String> {
    let mut by_regions: BTreeMap<(&str, &str), Vec<&BrokenLink<'_>>> = BTreeMap::new();
    for link in broken {
        by_regions.entry(link.regions).or_default().push(link);
    }

    let count = |region: &str| {
        nodes
            .iter()
            .filter(|node| node.region == region && settled(node).is_some())
            .count()
    };
    let mut sentences = Vec::new();
    for ((one, other), broken) in by_regions {
        let why = broken
            .iter()
            .find_map(|link| link.problem.as_deref())
            .map(|why| format!(": {why}"))
            .unwrap_or_default();
        if one != other && broken.len() == count(one) * count(other) {
            sentences.push(format!("regions {one} and {other} cannot reach each other{why}"));
        } else {
            let pairs: Vec<_> = broken
                .iter()
                .map(|link| format!("{} and {}", link.nodes.0, link.nodes.1))
                .collect();
            sentences.push(format!(
                "these nodes cannot reach each other: {}{why}",
                pairs.join(", ")
            ));
        }
    }
    sentences
}

/// The broken links, for `--json`.
pub(super) fn as_json(broken: &[BrokenLink<'_>]) -> Vec<Value> {
    let one = |link: &BrokenLink<'_>| {
        json!({
            "nodes": [link.nodes.0, link.nodes.1], "regions": [link.regions.0, link.regions.1],
            "problem": link.problem,
        })
    };
    broken.iter().map(one).collect()
}

#[cfg(test)]
mod tests {
    use partition_replica::PeerStatus;

    use super::*;

    fn node<'a>(name: &'a str, region: &'a str, links: &[(&str, bool)]) -> NodeReport<'a> {
        let link = |(peer, connected): &(&str, bool)| {
            let problem = (!connected).then(|| format!("no way to {peer}"));
            (
                (*peer).to_owned(),
                PeerStatus {
                    connected: *connected,
                    problem,
                    ..PeerStatus::default()
                },
            )
        };
        let status = NodeStatus {
            uptime_ms: 60_000,
            peers: links.iter().map(link).collect(),
            ..NodeStatus::default()
        };
        NodeReport {
            name,
            region,
            address: "localhost:1",
            answer: Ok(status),
        }
    }

    #[test]
    fn broken_links_are_reported_by_region_or_by_node() {
        let nodes = [
            node("us-1", "us", &[("eu-1", false), ("eu-2", false), ("ap-1", true)]),
            node("eu-1", "eu", &[("us-1", false), ("eu-2", true), ("ap-1", false)]),
            node("eu-2", "eu", &[("us-1", false), ("eu-1", true), ("ap-1", true)]),
            // This node has not noticed that eu-1 is unreachable.
            node("ap-1", "ap", &[("us-1", true), ("eu-1", false), ("eu-2", true)]),
        ];
        let broken = broken(&nodes);
        let sentences = describe(&broken, &nodes);
        assert_eq!(
            sentences,
            [
                "these nodes cannot reach each other: eu-1 and ap-1: no way to ap-1",
                "regions us and eu cannot reach each other: no way to eu-1"
            ]
        );
    }

    #[test]
    fn link_is_up_if_either_side_is_connected() {
        let nodes = [
            node("us-1", "us", &[("eu-1", false)]),
            node("eu-1", "eu", &[("us-1", true)]),
        ];
        assert!(broken(&nodes).is_empty());
    }
}
