//! The steps of membership changes. After an interruption, each step is either found done or safely repeated.
//!
//! A new member needs a replica first: a node *hosts* a group when it starts one, and *unhosts* it when it deletes
//! that. The replica's *incarnation* distinguishes it from earlier ones on the same node. A member is a voter, a
//! learner, or *joining*: it becomes a voter once it has caught up.
//!
//! A removal may break a tree's promise, which the *judge* (`health::promises`) decides. Such a check holds for one
//! version of the membership, the `checked_version`, so it is repeated if another change comes first.

pub(crate) mod old_replicas;
mod voters;

use std::time::Duration;

use cluster::config::{Cluster, Group, Node};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::{Loss, Progress};
use cluster::units::ByteSize;
use fs_client::Client;
use fs_client::connect::client_failure;
use health::promises::Assessment;
use health::status;
use maintenance_core::promise::Member;
use metadata::wire::operate::{Operated, Operation, Refusal};
use metadata::wire::protocol::Reply;
use metadata::wire::registry::CommandKind;
use multicast::ids::{GroupId, Incarnation, ReplicaId};
use multicast::{ChangeRefused, MemberChange, MemberRole, Membership};
use partition_replica::status::{GroupStatus, MembershipRole, NodeStatus, ReplicaRole};
use tokio::time::Instant;

use crate::unfinished::Unfinished;

const PAUSE: Duration = Duration::from_millis(200);
/// A node that does not report its status within this time counts as down.
pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait out transient obstacles: an election, another membership change.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// Every running node learns of a new group within this time.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(10);
/// A command gives up when no node has answered for this long.
const SILENCE_MAX: Duration = Duration::from_secs(8);
/// A learner at most this many entries behind has caught up: some are always in flight.
const CAUGHT_UP_LAG_MAX: u64 = 100;
/// A voter more entries behind than this may depend on the node that has them.
pub const LAG_MAX: u64 = 1000;

/// Carries out an operator's command against the cluster.
pub struct Operator<'a> {
    /// The cluster, with its current topology.
    pub cluster: &'a Cluster,
    /// A client of that cluster.
    pub client: &'a Client,
    /// How long to wait for a new member to catch up, which may need a state transfer.
    pub timeout: Duration,
    /// Receives steps, warnings and counts.
    pub progress: &'a Progress,
}

/// A group's primary and its status.
pub(crate) struct Primary {
    pub node: ReplicaId,
    pub status: GroupStatus,
}

/// The role of a member to add or remove.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum TargetRole {
    /// A member that does not vote.
    Learner,
    /// A member that votes.
    Voter,
}

impl Operator<'_> {
    /// The name of a node.
    pub fn name(&self, node: ReplicaId) -> String {
        let found = self
            .cluster
            .nodes
            .iter()
            .chain(&self.cluster.removed)
            .find(|known| known.id == node);
        found.map_or_else(|| node.to_string(), |node| node.name.clone())
    }

    /// A node's status, or `None` if it does not answer.
    pub async fn node_status(&self, node: ReplicaId) -> Option<NodeStatus> {
        let asked = tokio::time::timeout(STATUS_TIMEOUT, self.client.node_status(node)).await;
        serde_json::from_slice(&asked.ok()?.ok()?).ok()
    }

    /// The statuses of all nodes that answer.
    pub async fn statuses(&self) -> Vec<(ReplicaId, NodeStatus)> {
        let asked: Vec<_> = self
            .cluster
            .nodes
            .iter()
            .map(|node| {
                let (client, id) = (self.client.clone(), node.id);
                (
                    id,
                    tokio::spawn(async move { tokio::time::timeout(STATUS_TIMEOUT, client.node_status(id)).await }),
                )
            })
            .collect();
        let mut found = Vec::new();
        for (id, asked) in asked {
            if let Ok(Ok(Ok(document))) = asked.await
                && let Ok(status) = serde_json::from_slice(&document)
            {
                found.push((id, status));
            }
        }
        found
    }

    /// Does the work, and meanwhile names the nodes that slow it down.
    pub async fn explaining_delays<T>(&self, work: impl Future<Output = T>) -> T {
        let explain = async {
            let statuses = self.statuses().await;
            let silent = self
                .cluster
                .nodes
                .iter()
                .filter(|node| statuses.iter().all(|(id, _)| *id != node.id));
            let silent = Vec::from_iter(silent.map(|node| node.name.as_str())).join(", ");
            if !silent.is_empty() && !statuses.is_empty() {
                self.progress.step(format!(
                    "no answer from {silent}, so each step takes a few seconds longer"
                ));
            }
            std::future::pending().await
        };
        tokio::select! {
            done = work => done,
            never = explain => never,
        }
    }

    /// A replica's status, as its own node reports it.
    pub async fn replica(&self, group: GroupId, node: ReplicaId) -> Option<GroupStatus> {
        self.node_status(node)
            .await?
            .groups
            .into_iter()
            .find(|found| found.group == group.0)
    }

    /// The group's primary, waited for if there is none just now.
    pub(crate) async fn primary(&self, group: &Group) -> Result<Primary> {
        let until = Instant::now() + RETRY_TIMEOUT;
        let mut heard = Instant::now();
        loop {
            let statuses = self.statuses().await;
            if !statuses.is_empty() {
                heard = Instant::now();
            }
            if let Some(primary) = primary_of(group.id, &statuses) {
                return Ok(primary);
            }
            if heard.elapsed() >= SILENCE_MAX {
                // This says nothing about the group itself.
                let problem =
                    "no node answers: the nodes are down, or unreachable from this machine; see `globalfs status`";
                return Err(Failure::new(ErrorKind::Unavailable, problem));
            }
            if Instant::now() >= until {
                let problem = format!(
                    "group {} has no primary: start its nodes; if a quorum of its disks is permanently lost, see \
                     `globalfs group recover --help`",
                    group.name
                );
                return Err(Failure::new(ErrorKind::Unavailable, problem));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// The group's committed membership, according to its primary.
    pub async fn members(&self, group: &Group) -> Result<Membership> {
        let until = Instant::now() + RETRY_TIMEOUT;
        loop {
            let primary = self.primary(group).await?;
            let directory = self.client.node_directory(primary.node).await;
            let found = directory.map(|known| known.groups.into_iter().find(|known| known.group == group.id));
            match found {
                Ok(Some(found)) => return Ok(found.members),
                Err(error) if Instant::now() >= until => return Err(client_failure(error)),
                Ok(None) if Instant::now() >= until => {
                    let problem = format!(
                        "the primary of group {} reports no members: see `globalfs status`",
                        group.name
                    );
                    return Err(Failure::new(ErrorKind::Unavailable, problem));
                }
                _ => tokio::time::sleep(PAUSE).await,
            }
        }
    }

    /// Submits a change, retrying on transient refusals, and waits until the committed membership satisfies `is_done`.
    async fn change(
        &self,
        group: &Group,
        change: MemberChange,
        is_done: impl Fn(&Membership) -> bool,
    ) -> Result<Membership> {
        self.change_from(group, None, change, is_done).await
    }

    /// As [`Operator::change`]. If the members are newer than `checked_version`, changes nothing and returns them.
    async fn change_from(
        &self,
        group: &Group,
        checked_version: Option<u64>,
        change: MemberChange,
        is_done: impl Fn(&Membership) -> bool,
    ) -> Result<Membership> {
        let until = Instant::now() + RETRY_TIMEOUT;
        loop {
            let primary = self.primary(group).await?;
            let request = match checked_version {
                Some(version) => Operation::ChangeFrom {
                    group: group.id,
                    version,
                    change,
                },
                None => Operation::Change {
                    group: group.id,
                    change,
                },
            };
            let answer = self.client.operate(primary.node, request).await;
            let problem = match answer {
                Ok(Reply::Operated(Operated::Logged(_))) => {
                    if let Some(members) = self.await_members(group, &is_done).await? {
                        return Ok(members);
                    }
                    "a new primary has discarded the change".to_owned()
                }
                Ok(Reply::Operated(Operated::Refused(Refusal::Change(refused)))) if is_transient(refused) => {
                    if let Some(version) = checked_version {
                        let members = self.members(group).await?;
                        if members.version > version {
                            return Ok(members);
                        }
                    }
                    refused.to_string()
                }
                // The change may be in effect already, usually from an earlier attempt whose reply was lost.
                Ok(Reply::Operated(Operated::Refused(refusal))) => {
                    let members = self.members(group).await?;
                    return if is_done(&members) {
                        Ok(members)
                    } else {
                        Err(self.refused(group, change, &refusal))
                    };
                }
                Ok(_) => "the group's primary has changed".to_owned(),
                Err(error) => error.to_string(),
            };
            if Instant::now() >= until {
                let problem = format!("the members of group {} were not changed: {problem}", group.name);
                return Err(Failure::new(ErrorKind::Unavailable, problem));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Waits for a committed membership that satisfies `is_done`. Returns `None` if the logged change is not committed
    /// in time.
    async fn await_members(&self, group: &Group, is_done: impl Fn(&Membership) -> bool) -> Result<Option<Membership>> {
        let until = Instant::now() + RETRY_TIMEOUT / 3;
        while Instant::now() < until {
            let members = self.members(group).await?;
            if is_done(&members) {
                return Ok(Some(members));
            }
            tokio::time::sleep(PAUSE).await;
        }
        Ok(None)
    }

    fn refused(&self, group: &Group, change: MemberChange, refusal: &Refusal) -> Failure {
        let (name, group) = (self.name(change.replica()), &group.name);
        let kind = match refusal {
            Refusal::NotPermitted => ErrorKind::NotPermitted,
            Refusal::UnknownGroup => ErrorKind::Config,
            Refusal::Change(ChangeRefused::NoQuorumLeft | ChangeRefused::Silent(_) | ChangeRefused::Lagging { .. })
            | Refusal::Quarantined
            | Refusal::Failed(_) => ErrorKind::Unavailable,
            Refusal::Change(_) | Refusal::StillMember | Refusal::Force(_) => ErrorKind::Conflict,
        };
        let problem = match refusal {
            Refusal::Change(ChangeRefused::NoQuorumLeft) => {
                "too few of the voters that would remain answer, so the group would stall".to_owned()
            }
            Refusal::Change(ChangeRefused::LastVoter) => format!("{name} is the group's last voter"),
            Refusal::Change(ChangeRefused::AlreadyThere(_)) => format!("{name} already has that role"),
            Refusal::Change(ChangeRefused::NotAMember(_)) => format!("{name} is not a member"),
            refusal => refusal.to_string(),
        };
        Failure::new(kind, format!("group {group}: {problem}; nothing was changed"))
    }

    /// Starts a replica of the group on the node unless there is one. Returns its incarnation.
    async fn host(&self, group: &Group, node: &Node) -> Result<Incarnation> {
        let until = Instant::now() + PROPAGATION_TIMEOUT;
        loop {
            let answer = self.client.operate(node.id, Operation::Host { group: group.id }).await;
            match answer.map_err(|error| self.unreachable(node, &error))? {
                Reply::Operated(Operated::Hosted(incarnation)) => return Ok(incarnation),
                // The group may have been founded just now.
                Reply::Operated(Operated::Refused(Refusal::UnknownGroup)) if Instant::now() < until => {}
                other => return Err(self.not_done(node, other)),
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Stops the node's replica and deletes its data. `members` is the committed membership without the node, which
    /// usually has not received it. Returns false if the node is unreachable.
    pub async fn unhost(&self, group: &Group, node: ReplicaId, members: Membership) -> Result<bool> {
        self.end_replica(
            group,
            node,
            Operation::Unhost {
                group: group.id,
                members,
            },
        )
        .await
    }

    /// As `unhost`, for a replica that a force has left behind, which its node protects from `unhost`. A member stays,
    /// and takes a state transfer.
    pub(crate) async fn discard(&self, group: &Group, node: ReplicaId, members: Membership) -> Result<bool> {
        self.end_replica(
            group,
            node,
            Operation::Discard {
                group: group.id,
                members,
            },
        )
        .await
    }

    async fn end_replica(&self, group: &Group, node: ReplicaId, request: Operation) -> Result<bool> {
        match self.client.operate(node, request).await {
            Ok(Reply::Operated(Operated::Unhosted | Operated::Rebuilding)) => Ok(true),
            Ok(Reply::Operated(Operated::Refused(refusal))) => Err(Failure::new(
                ErrorKind::Conflict,
                format!("{}: group {}: {refusal}", self.name(node), group.name),
            )),
            Ok(_) | Err(_) => Ok(false),
        }
    }

    fn unreachable(&self, node: &Node, error: &fs_client::Error) -> Failure {
        Failure::new(
            ErrorKind::Unavailable,
            format!("node {} does not answer: {error}", node.name),
        )
    }

    fn not_done(&self, node: &Node, reply: Reply) -> Failure {
        match reply {
            Reply::Operated(Operated::Refused(Refusal::NotPermitted)) => Failure::new(
                ErrorKind::NotPermitted,
                format!("{}: {}", node.name, Refusal::NotPermitted),
            ),
            Reply::Operated(Operated::Refused(refusal)) => {
                Failure::new(ErrorKind::Other, format!("{}: {refusal}", node.name))
            }
            other => Failure::new(ErrorKind::Other, format!("{}: unexpected reply: {other:?}", node.name)),
        }
    }

    /// Adds the node in the given role, without waiting for it to catch up.
    pub async fn add(&self, group: &Group, node: &Node, wanted: TargetRole) -> Result {
        self.add_from(group, None, node, wanted).await.map(drop)
    }

    /// As [`Operator::add`]. Returns false, and adds nobody, if the members are newer than `checked_version`.
    pub(crate) async fn add_from(
        &self,
        group: &Group,
        checked_version: Option<u64>,
        node: &Node,
        wanted: TargetRole,
    ) -> Result<bool> {
        // A replica that a failover has left behind must not be overwritten, and a silent node may have one.
        if !self.check_old_replica(group, node.id).await? {
            let problem = format!("node {} does not answer: see `globalfs status`", node.name);
            return Err(Failure::new(ErrorKind::Unavailable, problem));
        }

        let members = self.members(group).await?;
        let incarnation = self.host(group, node).await?;
        if wanted == TargetRole::Voter {
            crate::pending_removal::cancel_removal(self.client, self.cluster, &node.name).await?;
        }

        // The change depends on the node's present role, and on whether the group knows this incarnation of its
        // replica.
        let replica = node.id;
        let known = members.member(replica);
        let change = match (
            known.map(|member| (member.role, member.incarnation == incarnation)),
            wanted,
        ) {
            (Some((MemberRole::Voter, true)), _) | (Some((MemberRole::Learner, true)), TargetRole::Learner) => {
                let role = if known.is_some_and(|member| member.is_voter()) {
                    "voter"
                } else {
                    "learner"
                };
                let problem = format!("{} is already a {role} of group {}", node.name, group.name);
                return Err(Failure::new(ErrorKind::Conflict, problem));
            }
            (Some((MemberRole::Joining, true)), TargetRole::Voter) => return Ok(true),
            (Some((_, false)), _) => MemberChange::Replace { replica, incarnation },
            (_, TargetRole::Learner) => MemberChange::AddLearner { replica, incarnation },
            (_, TargetRole::Voter) => MemberChange::AddVoter { replica, incarnation },
        };
        let is_in = |members: &Membership| {
            members.member(replica).is_some_and(|member| {
                member.incarnation == incarnation
                    && (wanted == TargetRole::Learner || member.role != MemberRole::Learner)
            })
        };
        let changed = self.change_from(group, checked_version, change, is_in).await;
        if !changed.as_ref().is_ok_and(is_in) && known.is_none() {
            // Remove the new replica again; the node refuses if the change took effect after all.
            if let Ok(members) = self.members(group).await {
                let _ = self.unhost(group, node.id, members).await;
            }
        }
        let members = changed?;
        if !is_in(&members) {
            return Ok(false);
        }

        let is_learner = members
            .member(replica)
            .is_some_and(|member| member.role == MemberRole::Learner);
        if is_learner && wanted == TargetRole::Voter {
            let is_in = |members: &Membership| {
                members
                    .member(replica)
                    .is_some_and(|member| member.role != MemberRole::Learner)
            };
            self.change(group, MemberChange::AddVoter { replica, incarnation }, is_in)
                .await?;
        }
        Ok(true)
    }

    /// Waits until the new member has caught up and has its role.
    pub async fn await_member(&self, group: &Group, node: &Node, wanted: TargetRole) -> Result {
        let until = Instant::now() + self.timeout;

        // The commit index at the first poll. The member must have applied all of that, and be close to the present
        // one.
        let mut goal = None;
        let mut reported = String::new();
        loop {
            let primary = self.primary(group).await?;
            let goal = *goal.get_or_insert(primary.status.committed_index);
            let own = self.replica(group.id, node.id).await;
            if own.as_ref().is_some_and(|own| own.keeps_old_state) {
                let problem = format!(
                    "{} cannot catch up with group {}, because it keeps updates that a failover or recovery has dropped: \
                     save or discard them with `globalfs region return {}`",
                    node.name, group.name, node.region
                );
                return Err(Failure::new(ErrorKind::Conflict, problem));
            }
            let role = primary
                .status
                .members
                .iter()
                .find(|member| member.node == node.id.0)
                .map(|found| &found.role);
            let applied = own.as_ref().map_or(0, |own| own.applied_index);
            let is_there = match wanted {
                TargetRole::Voter => role == Some(&MembershipRole::Voter),
                TargetRole::Learner => role.is_some(),
            };
            if is_there && applied + CAUGHT_UP_LAG_MAX >= goal.max(primary.status.committed_index) && applied >= goal {
                return Ok(());
            }
            if Instant::now() >= until {
                let problem = format!(
                    "{} has not caught up with group {} in time and continues in the background; `globalfs group \
                     list` shows the progress",
                    node.name, group.name
                );
                return Err(Failure::new(ErrorKind::TimedOut, problem));
            }
            let step = catch_up(&node.name, own.as_ref(), primary.status.committed_index);
            if step != reported {
                self.progress.step(&step);
                reported = step;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Replaces voter `old` with `new`. Returns whether the old replica could be deleted.
    ///
    /// If the group has the maximum number of voters, `new` joins as a learner and is promoted after `old` has left.
    /// The group is one voter short only for the promotion of a learner that has caught up, and the primary refuses to
    /// remove `old` unless a quorum of the remaining voters answers.
    pub async fn replace(&self, group: &Group, old: ReplicaId, new: &Node) -> Result<bool> {
        let members = self.members(group).await?;
        let known = members.member(new.id);
        let is_full = members.is_full() && known.is_none_or(|known| known.role == MemberRole::Learner);
        let mut is_deleted = None;
        if is_full && members.member(old).is_some_and(|old| old.role != MemberRole::Learner) {
            if known.is_none() {
                self.add(group, new, TargetRole::Learner).await?;
            }
            self.await_member(group, new, TargetRole::Learner).await?;
            is_deleted = Some(self.remove(group, old).await?);
        }
        if known.is_none_or(|known| !known.is_voter()) {
            self.add(group, new, TargetRole::Voter).await?;
        }
        self.await_member(group, new, TargetRole::Voter).await?;
        match is_deleted {
            Some(is_deleted) => Ok(is_deleted),
            None => self.remove(group, old).await,
        }
    }

    /// See [`crate::roster::pin`].
    pub(crate) async fn pin(&self, group: &Group) {
        crate::roster::pin(self.client, self.cluster, group, self.progress).await;
    }

    /// Begins the record by which an interrupted command is known to be unfinished. `words` is its command line.
    pub(crate) async fn unfinished(&self, kind: CommandKind, target: &str, words: &[&str]) -> Unfinished<'_> {
        Unfinished::new(self.client, self.progress, kind, target, words).await
    }

    /// All promises, as the judge sees them now.
    pub async fn assess(&self) -> Assessment<'_> {
        Assessment::make(
            self.client,
            self.cluster,
            &status::ask(self.client, self.cluster, STATUS_TIMEOUT).await,
        )
        .await
    }

    /// Asks the judge which promises a change of a group's members would break. Only those with `sync` rest on members.
    pub(crate) async fn breaches(&self, group: &Group, change: impl FnOnce(&mut Vec<Member>)) -> Vec<Loss> {
        let registry = tokio::time::timeout(2 * STATUS_TIMEOUT, self.client.registry()).await;
        if registry
            .into_iter()
            .flatten()
            .all(|registry| registry.intents().all(|intent| intent.policy.sync == 0))
        {
            return Vec::new();
        }
        self.assess()
            .await
            .breaches(|facts| change(&mut facts.groups.entry(group.id).or_default().members))
    }

    /// Removes the member and deletes its replica. Returns false if the node is unreachable, so that the replica
    /// remains.
    pub async fn remove(&self, group: &Group, node: ReplicaId) -> Result<bool> {
        let mut members = self.members(group).await?;
        if members.member(node).is_none() && !self.check_old_replica(group, node).await? {
            return Ok(false);
        }

        // The judge is asked again if another change comes first, which may have removed the region's other replica.
        while members.member(node).is_some() {
            members = self.remove_from(group, members.version, node).await?;
        }
        self.unhost(group, node, members).await
    }

    /// Removes the member, unless the members are newer than `checked_version`. Returns the present ones.
    pub(crate) async fn remove_from(&self, group: &Group, checked_version: u64, node: ReplicaId) -> Result<Membership> {
        let breaches = self
            .breaches(group, |members| members.retain(|member| member.node != node))
            .await;
        self.progress.confirm(breaches).await?;

        // Do not query the membership again: a newly elected primary may still report an older one.
        let change = MemberChange::Remove { replica: node };
        self.change_from(group, Some(checked_version), change, |members| {
            members.member(node).is_none()
        })
        .await
    }
}

/// Whether a refusal goes away without the operator's help.
pub fn is_transient(refused: ChangeRefused) -> bool {
    matches!(
        refused,
        ChangeRefused::NotPrimary { .. } | ChangeRefused::NotReady | ChangeRefused::UnderWay
    )
}

/// Finds a group's primary in the statuses. If there are several, the highest ballot wins.
pub(crate) fn primary_of(group: GroupId, statuses: &[(ReplicaId, NodeStatus)]) -> Option<Primary> {
    let replicas = statuses.iter().flat_map(|(node, status)| {
        status
            .groups
            .iter()
            .filter(move |found| found.group == group.0)
            .map(move |found| (node, found))
    });
    let primaries = replicas.filter(|(_, status)| status.role == ReplicaRole::Primary);
    let newest = primaries.max_by_key(|(_, status)| status.ballot_round)?;
    Some(Primary {
        node: *newest.0,
        status: newest.1.clone(),
    })
}

fn catch_up(name: &str, own: Option<&GroupStatus>, committed: u64) -> String {
    let Some(own) = own else {
        return format!("{name} does not answer");
    };
    match own.copies.iter().find(|copy| !copy.is_sent) {
        Some(copy) => {
            format!(
                "{name} is receiving a state transfer: {}, about {} %",
                ByteSize(copy.bytes),
                copy.percent
            )
        }
        None => format!(
            "{name} lacks {} of {committed} log entries",
            committed.saturating_sub(own.applied_index)
        ),
    }
}
