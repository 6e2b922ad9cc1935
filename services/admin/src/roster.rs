//! Reads and edits the [roster](cluster::config::roster) for operators' commands, and checks that a node can be
//! removed.
//!
//! The roster is the part of the topology that lists the accepted machines and tokens, if machines join by tokens. It
//! also restricts the *planner*, the task that chooses the members of groups: a *pinned* group has members that an
//! operator has chosen, and a *drained* server gets no replicas.

use std::time::Duration;

use cluster::config::roster::{Kind, Machine, Roster};
use cluster::config::topology::Topology;
use cluster::config::{Cluster, Group, Node, Region};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use fs_client::Client;
use fs_client::connect::members::Members;
use fs_client::connect::topology;
use health::status;
use multicast::ids::GroupId;
use multicast::safeguard::Safeguard;
use net::{Role, Trust};
use partition_replica::status::GroupStatus;
use tokio::time::timeout;

/// A node or a group that takes longer than this to answer counts as down.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

fn no_roster() -> Failure {
    let problem = "the planner has not begun: see `globalfs status`, and after an upgrade run `globalfs group auto`";
    Failure::new(ErrorKind::Conflict, problem)
}

/// Returns the roster of a cluster whose machines join by tokens. Fails in any other, or if `cluster` lacks the roster
/// because no server has answered.
pub fn of(cluster: &Cluster) -> Result<&Roster> {
    if let Some(roster) = cluster.token_roster() {
        return Ok(roster);
    }
    if cluster.enrolment.is_some() {
        let problem = "no server answers with the cluster's roster: see `globalfs status`";
        return Err(Failure::new(ErrorKind::Unavailable, problem));
    }
    let problem = "this needs a cluster of `globalfs setup`. In this one you hand out certificates and keys yourself: \
                   see `globalfs node add` and `globalfs identity issue`";
    Err(Failure::new(ErrorKind::Conflict, problem))
}

/// Edits the roster, and returns the cluster with the result.
pub async fn change(
    client: &Client,
    cluster: &Cluster,
    mut edit: impl FnMut(&mut Roster) -> Result,
) -> Result<Cluster> {
    let file = Cluster::load(&cluster.file)?;
    let next = topology::change(client, &file, |next, _| {
        edit(next.roster.as_mut().ok_or_else(no_roster)?)
    })
    .await?;
    Ok(file.with_topology(&next))
}

/// Edits the roster if there is one.
pub async fn note(client: &Client, cluster: &Cluster, edit: impl Fn(&mut Roster)) -> Result {
    if cluster.roster.is_some() {
        change(client, cluster, |roster| {
            edit(roster);
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Pins a group, so that the planner does not undo an operator's change of its members. A failure is only a warning,
/// because members must be changeable while `global` is down.
pub(crate) async fn pin(client: &Client, cluster: &Cluster, Group { name, .. }: &Group, progress: &Progress) {
    if !cluster.is_planned(name) {
        return;
    }

    match timeout(
        ANSWER_TIMEOUT,
        note(client, cluster, |roster| _ = roster.pinned.insert(name.clone())),
    )
    .await
    {
        Ok(Ok(())) => progress.warn(format!(
            "the servers leave the members of group {name} to you from now on; `globalfs group auto {name}` ends that"
        )),
        _ => progress.warn(format!(
            "group global cannot record this choice, so the servers may change the members of group {name} again"
        )),
    }
}

/// Unpins a group. Without a `group`, unpins all groups and lets all drained servers get replicas again.
pub async fn release(client: &Client, cluster: &Cluster, group: Option<&Group>) -> Result {
    let forget = |roster: &mut Roster| {
        roster
            .pinned
            .retain(|pinned| group.is_some_and(|group| group.name != *pinned));
        roster.drained.retain(|_| group.is_some());
        Ok(())
    };
    change(client, cluster, forget).await.map(drop)
}

/// The groups that the failover has taken from a region. Those that must span regions are left out, because a move
/// would put all their voters into one.
pub fn displaced_groups<'a>(cluster: &'a Cluster, region: &Region) -> Vec<&'a str> {
    let was_forced = |name: &&str| {
        region
            .lost
            .as_ref()
            .is_some_and(|lost| lost.known_until_ns.contains_key(*name) && !lost.led_elsewhere.contains(*name))
    };
    let regional = cluster
        .groups
        .iter()
        .filter(|group| group.id != GroupId::GLOBAL && group.survives.is_empty());
    regional.map(|group| group.name.as_str()).filter(was_forced).collect()
}

/// Leaves it to the servers to move a returning region's [`displaced_groups`] back.
pub(crate) fn request_moves_back(roster: &mut Roster, cluster: &Cluster, region: &Region) {
    for group in displaced_groups(cluster, region) {
        roster.displaced.insert(group.to_owned(), region.name.clone());
    }
}

/// The region that has led a regional group, according to a replica from before its force. `None` if the servers do not
/// choose the group's members.
pub(crate) fn home_region<'a>(cluster: &'a Cluster, group: &Group, former: &GroupStatus) -> Option<&'a str> {
    let is_regional = group.id != GroupId::GLOBAL && group.survives.is_empty();
    if !is_regional || !cluster.is_planned(&group.name) {
        return None;
    }
    let first_voter = former.voters.first()?;
    // A dead server is often removed before its group is recovered.
    let mut nodes = cluster.nodes.iter().chain(&cluster.removed);
    let node = nodes.find(|node| node.id.0 == *first_voter)?;
    Some(&node.region)
}

/// Leaves it to the servers to move a recovered group back, once its region has servers for it.
pub(crate) async fn request_move_back(client: &Client, cluster: &Cluster, group: &Group, home: &str) -> Result {
    note(client, cluster, |roster| {
        // The group may have been away from its first home already.
        roster
            .displaced
            .entry(group.name.clone())
            .or_insert_with(|| home.to_owned());
    })
    .await
}

/// Adds a certificate to the roster, if that lists keys. The certificate was issued into this machine's directory, and
/// will be copied to another machine.
pub fn list_issued(topology: &mut Topology, cluster: &Cluster, role: Role, name: &str) -> Result {
    let Some(roster) = topology.roster.as_mut().filter(|roster| roster.admits_by_token()) else {
        return Ok(());
    };
    let (_, facts, _) = net::pki::describe(
        &cluster.identity_files(role, name).0,
        &Trust::load(&cluster.authority_file())?,
    )?;
    let kind = if role == Role::Node {
        Kind::IssuedNode
    } else {
        Kind::IssuedClient
    };
    roster.machines.entry(facts.serial.to_string()).or_insert(Machine {
        name: name.into(),
        kind,
        token: None,
        region: None,
        absence_max_s: None,
    });
    Ok(())
}

/// Fails unless each group in which the node votes has a quorum that answers without it. With `must_be_replaced`, also
/// fails if such a group is pinned, because the planner could not replace the node there.
///
/// The caller must call `check` on the result within the change of the topology that removes the node.
pub async fn check_dispensable(
    client: &Client,
    cluster: &Cluster,
    node: &Node,
    must_be_replaced: bool,
) -> Result<Quorums> {
    let mut quorums = Quorums {
        node: node.name.clone(),
        groups: Vec::new(),
    };
    let (members, reports) = tokio::join!(
        Members::ask(client, cluster),
        status::ask(client, cluster, ANSWER_TIMEOUT)
    );
    for group in &cluster.groups {
        let voters = members.voters(group.id);
        if voters.iter().any(|voter| voter.id == node.id) && must_be_replaced && !cluster.is_planned(&group.name) {
            let problem = format!(
                "nothing was changed, because you have chosen the voters of group {0}, and {1} is one of them. Run \
                 `globalfs group auto {0}` first, or use a plain token and `globalfs group replace`",
                group.name, node.name
            );
            return Err(Failure::new(ErrorKind::Conflict, problem));
        }

        let answers = |voter: &&&Node| {
            voter.id != node.id
                && reports
                    .iter()
                    .any(|report| report.name == voter.name && report.answer.is_ok())
        };
        if voters.iter().any(|voter| voter.id == node.id) {
            let others = voters.iter().filter(answers).map(|voter| voter.name.clone()).collect();
            quorums.groups.push(Quorum {
                group: group.name.clone(),
                seats: members.seats(group.id),
                others,
            });
        }
    }
    quorums.check(&Topology::default()).map(|()| quorums)
}

/// The quorums on which the removal of a node relies.
#[derive(Default)]
pub struct Quorums {
    node: String,
    groups: Vec<Quorum>,
}

struct Quorum {
    group: String,
    /// The number of voters, including the node that is to be removed.
    seats: usize,
    /// The names of the other voters that have answered.
    others: Vec<String>,
}

impl Quorums {
    /// Fails if a group has no quorum without the nodes that this topology marks as removed. A concurrent removal may
    /// have committed since the voters were asked.
    pub fn check(&self, topology: &Topology) -> Result {
        let is_left = |name: &&String| {
            !topology.nodes.iter().any(|node| node.removed && node.name == **name) || !Safeguard::RemovalQuorums.is_on()
        };
        let is_lost = |quorum: &&Quorum| 2 * quorum.others.iter().filter(is_left).count() <= quorum.seats;
        let Some(Quorum { group, .. }) = self.groups.iter().find(is_lost) else {
            return Ok(());
        };

        let node = &self.node;
        let problem = format!(
            "group {group} has no quorum without {node}, so nothing was changed. Start its other voters, or join servers \
             and drain {node}; if that is lost, run `globalfs group recover {group}` first"
        );
        Err(Failure::new(ErrorKind::Conflict, problem))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn removed_voter_still_shows_the_home_of_its_group() {
        let folder = tempfile::tempdir().unwrap();
        let plan = crate::init::plan_of_one_machine(&["us".into(), "eu".into()], 1).unwrap();
        let mut cluster = crate::init::create(folder.path(), &plan, false).unwrap();
        cluster.roster = Some(Roster::default().into());
        let voter = cluster.nodes.pop().unwrap();
        let former = GroupStatus {
            voters: vec![voter.id.0],
            ..GroupStatus::default()
        };
        cluster.removed.push(voter);

        assert_eq!(home_region(&cluster, cluster.group("eu").unwrap(), &former), Some("eu"));
    }
}
