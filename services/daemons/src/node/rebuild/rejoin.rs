//! A node that has lost its disk learns from the other nodes which groups it belongs to.
//!
//! Memberships may have changed since the configuration was written. So the node polls until each group has a primary,
//! and then starts or removes its replica. It counts as outside a group only if both the primary's log and the newest
//! committed membership say so. A node's *directory* lists the committed memberships that it knows.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use backoff::Backoff;
use cluster::config::topology::Topology;
use cluster::config::{Cluster, Node};
use cluster::error::Result;
use cluster::progress::Progress;
use fs_client::Client;
use fs_client::connect::{self, ClientOptions, topology};
use metadata::wire::operate::{Directory, Refusal};
use multicast::Membership;
use multicast::ids::GroupId;
use partition_replica::status::{GroupStatus, NodeStatus, ReplicaRole};
use tokio::runtime::Handle;

use super::folder;

/// Limit for one node's answer.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The first and the longest pause between polls.
const PAUSES: std::ops::RangeInclusive<Duration> = Duration::from_millis(500)..=Duration::from_secs(15);

/// Whether the node belongs to a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberState {
    /// A member, founding or added later.
    Member,
    /// Not a member; holds the committed membership that shows it.
    Outside(Membership),
}

/// Another node's status and directory.
#[derive(Clone, Debug, Default)]
pub struct PeerReport {
    pub status: NodeStatus,
    /// Also covers groups that the node does not host.
    pub directory: Directory,
}

/// Options for the client with which a starting node queries the others.
pub fn client_options(me: &Node) -> ClientOptions {
    ClientOptions::of_node(me, "start", TIMEOUT)
}

/// The reports of the nodes that answer, by node number.
pub async fn ask(client: &Client, nodes: impl Iterator<Item = &Node>) -> BTreeMap<u32, PeerReport> {
    let ask = nodes.map(|node| async move {
        let document = tokio::time::timeout(TIMEOUT, client.node_status(node.id))
            .await
            .ok()?
            .ok()?;
        let directory = tokio::time::timeout(TIMEOUT, client.node_directory(node.id))
            .await
            .ok()?
            .ok()?;
        Some((
            node.id.0,
            PeerReport {
                status: serde_json::from_slice::<NodeStatus>(&document).ok()?,
                directory,
            },
        ))
    });
    futures::future::join_all(ask).await.into_iter().flatten().collect()
}

/// The replicas of a group, each with its node.
pub fn replicas(group: u16, reports: &BTreeMap<u32, PeerReport>) -> impl Iterator<Item = (u32, &GroupStatus)> + '_ {
    let of_group = move |report: &'_ PeerReport| -> Option<usize> {
        report.status.groups.iter().position(|replica| replica.group == group)
    };
    reports
        .iter()
        .filter_map(move |(node, report)| Some((*node, &report.status.groups[of_group(report)?])))
}

/// The group's primary. If there are several, the highest ballot wins.
pub fn primary(group: u16, reports: &BTreeMap<u32, PeerReport>) -> Option<&GroupStatus> {
    let primaries = replicas(group, reports)
        .map(|(_, replica)| replica)
        .filter(|replica| replica.role == ReplicaRole::Primary);
    primaries.max_by_key(|replica| replica.ballot_round)
}

/// Whether the node belongs to the group; `None` while the group has no primary.
fn member_state(me: &Node, group: GroupId, reports: &BTreeMap<u32, PeerReport>) -> Option<MemberState> {
    let is_logged = primary(group.0, reports)?
        .members
        .iter()
        .any(|member| member.node == me.id.0);
    // The membership in the primary's log may be uncommitted, so the committed one must agree.
    match newest_members(group, reports)? {
        members if !is_logged && members.member(me.id).is_none() => Some(MemberState::Outside(members.clone())),
        _ => Some(MemberState::Member),
    }
}

fn newest_members(group: GroupId, reports: &BTreeMap<u32, PeerReport>) -> Option<&Membership> {
    let known = reports
        .values()
        .flat_map(|report| &report.directory.groups)
        .filter(|known| known.group == group);
    known.map(|known| &known.members).max_by_key(|members| members.version)
}

/// Finds out which replicas a node on a new disk should host. Runs in the background: the other nodes may be starting
/// too, and the configured replicas must not wait for them.
#[derive(Debug)]
pub struct Rejoin {
    data: PathBuf,
    discovered: mpsc::Receiver<Discovery>,
    /// Groups of which this node is a member, and that it has not learned from the topology yet.
    unknown: Vec<GroupId>,
    has_all_answers: bool,
    has_failed: bool,
}

#[derive(Debug)]
enum Discovery {
    Group(GroupId, MemberState),
    /// All groups have answered.
    Done,
}

impl Rejoin {
    /// Starts polling on a thread of its own.
    pub fn begin(cluster: &Cluster, me: &Node, data: &Path, runtime: Handle) -> std::io::Result<Rejoin> {
        let (sender, discovered) = mpsc::channel();
        let (cluster, me) = (cluster.clone(), me.clone());
        let ask = move || {
            let asked = runtime.block_on(connect::with_client(&cluster, &client_options(&me), async |client| {
                ask_all(client, &cluster, &me, &sender).await;
                Ok(())
            }));
            if let Err(failure) = asked {
                tracing::error!(
                    why = failure.message(),
                    "cannot ask the other nodes which replicas belong here; fix the cause and restart this node"
                );
            }
        };
        std::thread::Builder::new().name("newcomer".into()).spawn(ask)?;
        Ok(Rejoin {
            data: data.into(),
            discovered,
            unknown: Vec::new(),
            has_all_answers: false,
            has_failed: false,
        })
    }

    /// Starts and removes replicas according to new answers. Returns true once nothing is left to do.
    pub fn settle(&mut self, name: &str, node: &partition_replica::Node, progress: &Progress) -> Result<bool> {
        let again = std::mem::take(&mut self.unknown).into_iter();
        for discovered in again
            .map(|id| Discovery::Group(id, MemberState::Member))
            .chain(self.discovered.try_iter())
        {
            let is_member = matches!(discovered, Discovery::Group(_, MemberState::Member));
            let (group, done) = match discovered {
                Discovery::Group(group, MemberState::Member) => (group, node.host(group).map(drop)),
                // Spares a replica that an operator has requested in the meantime.
                Discovery::Group(group, MemberState::Outside(members)) => (group, node.unhost_unwanted(group, members)),
                Discovery::Done => {
                    self.has_all_answers = true;
                    continue;
                }
            };
            match done {
                Ok(()) => {}
                Err(Refusal::UnknownGroup) if is_member => self.unknown.push(group),
                // The node cannot have a replica of a group that it does not know, so there is nothing to remove.
                Err(Refusal::UnknownGroup) => {}
                Err(why) => {
                    progress.warn(format!(
                        "node {name} cannot start or remove its replica of group {group}: {why}"
                    ));
                    self.has_failed = true;
                }
            }
        }
        let is_settled = self.has_all_answers && self.unknown.is_empty();
        // A replica that failed stays missing, as if its node were down; the next start tries again.
        if is_settled && !self.has_failed {
            // Ends the reset of the data directory: removes the file that makes the next start resume it.
            folder::finish(&self.data)?;
        }
        Ok(is_settled)
    }
}

/// Polls until every group has answered or the receiver is dropped.
async fn ask_all(client: &Client, cluster: &Cluster, me: &Node, sender: &mpsc::Sender<Discovery>) {
    let mut answered = BTreeSet::new();
    let mut backoff = Backoff::new(*PAUSES.start(), *PAUSES.end());
    loop {
        // The new disk has no topology, and the file lacks the groups that were created later.
        let topology = topology::fetch(client).await;
        let cluster = cluster
            .clone()
            .with_topology(topology.as_ref().unwrap_or(&Topology::default()));
        // Include this node: once readmitted, it may be the primary whose answer is needed.
        let reports = ask(client, cluster.nodes.iter()).await;
        for group in cluster.groups.iter().map(|group| group.id) {
            if let Some(state) = member_state(me, group, &reports)
                && answered.insert(group)
                && sender.send(Discovery::Group(group, state)).is_err()
            {
                return;
            }
        }
        if topology.is_ok() && cluster.groups.iter().all(|group| answered.contains(&group.id)) {
            let _nobody_listens = sender.send(Discovery::Done);
            return;
        }
        tokio::time::sleep(backoff.next_full_pause()).await;
    }
}

#[cfg(test)]
pub mod tests {
    #![allow(clippy::unwrap_used)]
    use metadata::wire::operate::GroupMembers;
    use multicast::ids::ReplicaId;
    use partition_replica::status::{MemberStatus, MembershipRole};

    use super::*;

    /// Node 1.
    pub fn me() -> Node {
        let text = || "x".to_owned();
        Node {
            id: ReplicaId(1),
            name: text(),
            region: text(),
            address: text(),
            listen: None,
            data: PathBuf::new(),
        }
    }

    /// A node with a replica of group 0.
    pub fn node(number: u32, role: &str, voters: &[u32]) -> (u32, PeerReport) {
        let member = |&node: &u32| MemberStatus {
            node,
            role: MembershipRole::Voter,
            incarnation: "0".into(),
        };
        let group = GroupStatus {
            name: "g".into(),
            role: serde_json::from_value(role.into()).expect("a role"),
            members: voters.iter().map(member).collect(),
            incarnation: "0".into(),
            ..GroupStatus::default()
        };
        let status = NodeStatus {
            node: number,
            groups: vec![group],
            ..NodeStatus::default()
        };
        let directory = Directory {
            groups: vec![members(0, voters)],
            nodes: Vec::new(),
        };
        (number, PeerReport { status, directory })
    }

    /// A group's members, as a directory has them.
    pub fn members(group: u16, voters: &[u32]) -> GroupMembers {
        let ids: Vec<ReplicaId> = voters.iter().map(|&voter| ReplicaId(voter)).collect();
        GroupMembers {
            group: GroupId(group),
            members: Membership::genesis(&ids),
            applied: None,
        }
    }

    #[test]
    fn node_is_what_the_primary_says_and_outside_only_if_that_is_committed() {
        let member_state =
            |reports: &[(u32, PeerReport)]| member_state(&me(), GroupId(0), &reports.iter().cloned().collect());
        assert_eq!(member_state(&[]), None);
        assert_eq!(
            member_state(&[node(2, "follower", &[1, 2])]),
            None,
            "it may have changed since"
        );
        assert_eq!(member_state(&[node(2, "primary", &[1, 2])]), Some(MemberState::Member));
        let outside = Membership::genesis(&[ReplicaId(2)]);
        assert_eq!(
            member_state(&[node(2, "primary", &[2])]),
            Some(MemberState::Outside(outside))
        );
        // An uncommitted removal or addition in the primary's log leaves the node a member.
        let mut removing = node(2, "primary", &[2]);
        removing.1.directory.groups = vec![members(0, &[1, 2])];
        assert_eq!(member_state(&[removing]), Some(MemberState::Member));
        let mut adding = node(2, "primary", &[1, 2]);
        adding.1.directory.groups = vec![members(0, &[2])];
        assert_eq!(member_state(&[adding]), Some(MemberState::Member));
        // A new primary may not have applied as much as a follower.
        let mut other = node(3, "follower", &[2, 3]);
        other.1.directory.groups[0].members.version = 4;
        let (behind, newest) = (node(2, "primary", &[2, 3]), other.1.directory.groups[0].members.clone());
        assert_eq!(member_state(&[behind, other]), Some(MemberState::Outside(newest)));
    }
}
