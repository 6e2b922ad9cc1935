//! What operators' commands do to the [roster](cluster::config::roster), in clusters that have one.

use std::time::Duration;

use cluster::config::roster::{Kind, Machine, Roster};
use cluster::config::topology::Topology;
use cluster::config::{Cluster, Group, Node};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use fs_client::Client;
use fs_client::connect::members::Members;
use fs_client::connect::topology;
use health::status;
use multicast::safeguard::Safeguard;
use net::{Role, Trust};
use tokio::time::timeout;

/// A node or a group that takes longer counts as down.
const PATIENCE: Duration = Duration::from_secs(3);

fn absence() -> Failure {
    let problem = "this needs a cluster of `globalfs setup`; in one of `init` or `up`, see `globalfs node add` and `globalfs identity issue`, and copy the files";
    Failure::new(ErrorKind::Conflict, problem)
}

/// The roster of a cluster with its topology.
pub fn of(cluster: &Cluster) -> Result<&Roster> {
    let silence =
        || Failure::new(ErrorKind::Unavailable, "no server answers with the cluster's roster: see `globalfs status`");
    cluster.roster.as_deref().ok_or_else(|| if cluster.enrolment.is_some() { silence() } else { absence() })
}

/// Edits the roster, and returns the cluster with the result.
pub async fn change(
    client: &Client,
    cluster: &Cluster,
    mut edit: impl FnMut(&mut Roster) -> Result,
) -> Result<Cluster> {
    let file = Cluster::load(&cluster.file)?;
    let next = topology::change(client, &file, |next, _| edit(next.roster.as_mut().ok_or_else(absence)?)).await?;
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

/// Keeps the planner from undoing an operator's change of members, which must also be possible without `global`.
pub(crate) async fn pin(client: &Client, cluster: &Cluster, Group { name, .. }: &Group, progress: &Progress) {
    if cluster.roster.as_ref().is_none_or(|roster| roster.pinned.contains(name)) {
        return;
    }

    match timeout(PATIENCE, note(client, cluster, |roster| _ = roster.pinned.insert(name.clone()))).await {
        Ok(Ok(())) => progress.warn(format!(
            "the servers leave the members of group {name} to you from now on; `globalfs group auto {name}` ends that"
        )),
        _ => progress.warn(format!(
            "group global cannot record this choice, so the servers may change the members of group {name} again"
        )),
    }
}

/// Gives a group back to the planner; without one, all groups and all drained servers.
pub async fn release(client: &Client, cluster: &Cluster, group: Option<&Group>) -> Result {
    of(cluster)?;
    let forget = |roster: &mut Roster| {
        roster.pinned.retain(|pinned| group.is_some_and(|group| group.name != *pinned));
        roster.drained.retain(|_| group.is_some());
    };
    note(client, cluster, forget).await
}

/// Lists a certificate of this machine's directory that will be copied to another.
pub fn list_issued(topology: &mut Topology, cluster: &Cluster, role: Role, name: &str) -> Result {
    let Some(roster) = &mut topology.roster else { return Ok(()) };
    let (_, facts, _) =
        net::pki::describe(&cluster.identity_files(role, name).0, &Trust::load(&cluster.authority_file())?)?;
    let kind = if role == Role::Node { Kind::IssuedNode } else { Kind::IssuedClient };
    roster.machines.entry(facts.serial.to_string()).or_insert(Machine {
        name: name.into(),
        kind,
        token: None,
        region: None,
        absence_max_s: None,
    });
    Ok(())
}

/// Fails unless each group has a quorum that answers without this node. If it `must_be_replaced`, the planner must
/// be free to do that. The result must be checked again in the change that removes the node.
pub async fn check_dispensable(
    client: &Client,
    cluster: &Cluster,
    node: &Node,
    must_be_replaced: bool,
) -> Result<Quorums> {
    let mut quorums = Quorums { node: node.name.clone(), groups: Vec::new() };
    let (members, reports) = tokio::join!(Members::ask(client, cluster), status::ask(client, cluster, PATIENCE));
    for group in &cluster.groups {
        let voters = members.voters(group.id);
        if voters.iter().any(|voter| voter.id == node.id)
            && must_be_replaced
            && of(cluster)?.pinned.contains(&group.name)
        {
            let problem = format!(
                "nothing was changed, because you have chosen the voters of group {0}, and {1} is one of them. Run \
                 `globalfs group auto {0}` first, or use a plain token and `globalfs group replace`",
                group.name, node.name
            );
            return Err(Failure::new(ErrorKind::Conflict, problem));
        }

        let answers = |voter: &&&Node| {
            voter.id != node.id && reports.iter().any(|report| report.name == voter.name && report.answer.is_ok())
        };
        if voters.iter().any(|voter| voter.id == node.id) {
            let others = voters.iter().filter(answers).map(|voter| voter.name.clone()).collect();
            quorums.groups.push(Quorum { group: group.name.clone(), seats: members.seats(group.id), others });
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
    /// The number of voters.
    seats: usize,
    /// The names of those that have answered, besides the node.
    others: Vec<String>,
}

impl Quorums {
    /// Fails if this topology has locked out too many of their voters. Another removal may have come first.
    pub fn check(&self, topology: &Topology) -> Result {
        let is_left = |name: &&String| {
            !topology.nodes.iter().any(|node| node.removed && node.name == **name) || !Safeguard::RemovalQuorums.is_on()
        };
        let is_lost = |quorum: &&Quorum| 2 * quorum.others.iter().filter(is_left).count() <= quorum.seats;
        let Some(Quorum { group, .. }) = self.groups.iter().find(is_lost) else { return Ok(()) };

        let node = &self.node;
        let problem = format!(
            "group {group} has no quorum without {node}, so nothing was changed. Start its other voters, or join servers \
             and drain {node}; if that is lost, run `globalfs group recover {group}` first"
        );
        Err(Failure::new(ErrorKind::Conflict, problem))
    }
}
