//! Rebuilds diverged replicas by a state transfer from their group: one at a time, and only while the rest of the group
//! is healthy and has a quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cluster::config::{Group, Node};
use metadata::wire::operate::{Operated, Operation, Refusal};
use metadata::wire::protocol::Reply;
use multicast::ChangeRefused;
use multicast::ids::{Incarnation, ReplicaId};
use partition_replica::status::{GroupStatus, NodeStatus, ReplicaRole};
use tokio::time::Instant;

use super::online::{Check, Repair, replicas};
use super::report::Report;
use crate::operator::LAG_MAX;

/// How long a primary may take to hand over before it is rebuilt.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(20);
/// A state transfer may be large.
const COPY_TIMEOUT: Duration = Duration::from_secs(3600);
const PAUSE: Duration = Duration::from_millis(300);

impl Check<'_> {
    /// Rebuilds all diverged replicas or, in a dry run, reports that it would.
    pub(super) async fn rebuild(&self, report: &mut Report) {
        for group in &self.cluster.groups {
            let of_group = report
                .problems
                .iter()
                .filter(|problem| problem.group.as_ref() == Some(&group.name));
            let mut wrong: BTreeSet<String> = of_group.flat_map(|problem| problem.on.iter().cloned()).collect();
            while let Some(name) = self.next(group, &wrong).await {
                let what = format!("the replica of group {} on {name}", group.name);
                let done = self.rebuild_one(group, &name, &wrong, &report.inspected).await;
                report.repairs.push(match &done {
                    Ok(true) => format!("{what} was rebuilt from its group"),
                    Ok(false) => format!("--repair --yes would rebuild {what} from its group"),
                    Err(why) => format!("{what} is not rebuilt: {why}"),
                });
                if done != Ok(true) {
                    break;
                }
                wrong.remove(&name);
            }
        }
    }

    /// Picks the next replica to rebuild. The primary goes first, because it is the source of state transfers.
    async fn next(&self, group: &Group, wrong: &BTreeSet<String>) -> Option<String> {
        let first = wrong.first()?;
        let (statuses, _) = self.statuses().await;
        let primary = primary(group, &statuses).and_then(|(node, _)| wrong.get(&node.name));
        Some(primary.unwrap_or(first).clone())
    }

    /// Returns true if the replica was rebuilt, false in a dry run.
    async fn rebuild_one(
        &self,
        group: &Group,
        name: &str,
        wrong: &BTreeSet<String>,
        inspected: &BTreeSet<(String, String)>,
    ) -> Result<bool, String> {
        let node = self.cluster.node(name).map_err(|failure| failure.message())?;
        let until = Instant::now() + HAND_OVER_TIMEOUT;
        loop {
            let (statuses, _) = self.statuses().await;
            let is_sound =
                |other: &str| !wrong.contains(other) && inspected.contains(&(group.name.clone(), other.to_owned()));
            let incarnation = may_be_rebuilt(group, node, &statuses, is_sound)?;
            if self.plan.repair == Repair::DryRun {
                return Ok(false);
            }
            let operation = Operation::Rebuild {
                group: group.id,
                replica: node.id,
                incarnation,
            };
            let problem = match self
                .client
                .operate(node.id, operation)
                .await
                .map_err(|error| error.to_string())?
            {
                Reply::Operated(Operated::Rebuilding) => break,
                Reply::Operated(Operated::Refused(Refusal::Change(ChangeRefused::NotReady))) => {
                    "no other voter became primary in time"
                }
                Reply::Operated(Operated::Refused(refusal)) => return Err(refusal.to_string()),
                _ => "the node sent an unexpected reply",
            };
            if Instant::now() >= until {
                return Err(problem.into());
            }
            tokio::time::sleep(PAUSE).await;
        }
        self.await_copy(group, node).await
    }

    /// Waits until the state transfer has made the replica on `node` a follower again.
    async fn await_copy(&self, group: &Group, node: &Node) -> Result<bool, String> {
        let until = Instant::now() + COPY_TIMEOUT;
        let counter = self.progress.count("%");
        counter.set_total(100);
        counter.set_subject(format!("state transfer of group {} to {}", group.name, node.name));
        while Instant::now() < until {
            tokio::time::sleep(PAUSE).await;
            let (statuses, _) = self.statuses().await;
            let found = replicas(&statuses, group.id).find(|(status, _)| status.node == node.id.0);
            let Some((_, replica)) = found else { continue };
            if replica.quarantine.is_none() && replica.role == ReplicaRole::Follower {
                return Ok(true);
            }
            if let Some(copy) = replica.copies.iter().find(|copy| !copy.is_sent) {
                counter.set_done(copy.percent.min(100));
            }
        }
        Err(
            "the replica has discarded its state, and the state transfer did not finish in time; the node keeps \
             retrying"
                .into(),
        )
    }
}

fn primary<'s>(group: &Group, statuses: &'s BTreeMap<u32, NodeStatus>) -> Option<(&'s NodeStatus, &'s GroupStatus)> {
    let primaries = replicas(statuses, group.id).filter(|(_, replica)| replica.role == ReplicaRole::Primary);
    primaries.max_by_key(|(_, replica)| replica.ballot_round)
}

/// Returns the replica's incarnation if the group can continue from a sound state without it, else the obstacle.
fn may_be_rebuilt(
    group: &Group,
    node: &Node,
    statuses: &BTreeMap<u32, NodeStatus>,
    is_sound: impl Fn(&str) -> bool,
) -> Result<Incarnation, String> {
    let (leads, best) = primary(group, statuses).ok_or("the group has no primary")?;
    let own = replicas(statuses, group.id).find(|(status, _)| status.node == node.id.0);
    let (_, own) = own.ok_or("the replica's node does not answer")?;
    if leads.node != node.id.0 && !is_sound(&leads.name) {
        return Err(format!(
            "{}, which leads the group and would transfer its state, is not known to be healthy",
            leads.name
        ));
    }

    // The other voters that are healthy and nearly up to date must form a quorum.
    let can_stand_in = |voter: &&u32| {
        let found = replicas(statuses, group.id).find(|(status, _)| status.node == **voter);
        let lag = best.lag.get(*voter).copied().unwrap_or_default();
        found.is_some_and(|(status, replica)| {
            **voter != node.id.0 && replica.quarantine.is_none() && lag <= LAG_MAX && is_sound(&status.name)
        })
    };
    let (sound, needed) = (
        best.voters.iter().filter(can_stand_in).count(),
        best.voters.len() / 2 + 1,
    );
    if sound < needed {
        return Err(format!(
            "the group needs {needed} healthy voters to continue without this replica, and has {sound}"
        ));
    }
    let incarnation = u64::from_str_radix(&own.incarnation, 16).map(Incarnation);
    let is_member = best
        .members
        .iter()
        .any(|member| ReplicaId(member.node) == node.id && member.incarnation == own.incarnation);
    incarnation
        .ok()
        .filter(|_| is_member)
        .ok_or_else(|| "the replica is not a member of its group".into())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::init;
    use partition_replica::status::MemberStatus;
    use partition_replica::status::MembershipRole;

    fn statuses(of: impl Fn(u32) -> GroupStatus) -> BTreeMap<u32, NodeStatus> {
        let node = |node| {
            (
                node,
                NodeStatus {
                    node,
                    name: format!("us-{node}"),
                    groups: vec![of(node)],
                    ..NodeStatus::default()
                },
            )
        };
        (1..=3).map(node).collect()
    }

    #[test]
    fn rebuild_needs_a_healthy_primary_and_quorum() {
        let folder = tempfile::tempdir().unwrap();
        let cluster = init::create(
            folder.path(),
            &init::plan_of_one_machine(&["us".into()], 3).unwrap(),
            true,
        )
        .unwrap();
        let (group, node) = (cluster.group("us").unwrap(), cluster.node("us-2").unwrap());
        let member = |node| MemberStatus {
            node,
            role: MembershipRole::Voter,
            incarnation: "0".into(),
        };
        let replica = |node: u32| GroupStatus {
            group: group.id.0,
            role: if node == 1 {
                ReplicaRole::Primary
            } else {
                ReplicaRole::Follower
            },
            voters: vec![1, 2, 3],
            members: (1..=3).map(member).collect(),
            incarnation: "0".into(),
            ..GroupStatus::default()
        };
        let all = statuses(replica);
        assert_eq!(
            may_be_rebuilt(group, node, &all, |name| name != "us-2"),
            Ok(Incarnation(0))
        );
        let refused = |statuses: &BTreeMap<u32, NodeStatus>, sound: &[&str]| {
            may_be_rebuilt(group, node, statuses, |name| sound.contains(&name)).unwrap_err()
        };
        assert!(refused(&all, &["us-3"]).contains("us-1, which leads"));
        assert!(refused(&all, &["us-1"]).contains("needs 2 healthy voters"));
        let lagging = statuses(|number| GroupStatus {
            lag: BTreeMap::from([(3, 2000)]),
            ..replica(number)
        });
        assert!(refused(&lagging, &["us-1", "us-3"]).contains("needs 2 healthy voters"));
        let mut down = all.clone();
        down.remove(&3);
        assert!(refused(&down, &["us-1", "us-3"]).contains("needs 2 healthy voters"));
        let headless = statuses(|number| GroupStatus {
            role: ReplicaRole::Follower,
            ..replica(number)
        });
        assert!(refused(&headless, &["us-1", "us-3"]).contains("no primary"));
    }
}
