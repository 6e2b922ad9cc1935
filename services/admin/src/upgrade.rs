//! Raises the groups' level once all nodes support it.
//!
//! A group's *level* is its feature version: what its log may contain, and what the records do.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster::config::Group;
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::connect::client_failure;
use metadata::wire::operate::{Operated, Operation, Refusal};
use metadata::wire::protocol::Reply;
use multicast::Level;
use multicast::ids::{GroupId, ReplicaId};
use partition_replica::status::NodeStatus;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::operator::{Operator, is_transient, primary_of};
use crate::promises::Enforcer;

/// How long a group may take to raise its level: an election may be in progress.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(200);

/// The statuses of all nodes that answer.
pub struct Survey<'a> {
    operator: &'a Operator<'a>,
    nodes: BTreeMap<ReplicaId, NodeStatus>,
}

impl<'a> Survey<'a> {
    /// Asks all nodes.
    pub async fn make(operator: &'a Operator<'a>) -> Survey<'a> {
        Survey {
            operator,
            nodes: operator.statuses().await.into_iter().collect(),
        }
    }

    /// True if no node has answered.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// The newest level that a node supports, or `None` if it does not answer.
    pub fn knows(&self, node: ReplicaId) -> Option<u16> {
        self.nodes.get(&node).map(|status| status.newest_level)
    }

    /// The group's level according to its primary, if it has one.
    pub fn level(&self, group: &Group) -> Option<u16> {
        let statuses = self
            .nodes
            .iter()
            .map(|(&node, status)| (node, status.clone()))
            .collect();
        primary_of(group.id, statuses).map(|primary| primary.status.level)
    }

    /// Why the upgrade cannot be finished now, if it cannot.
    pub fn obstacle(&self) -> Option<Failure> {
        self.operator
            .cluster
            .nodes
            .iter()
            .find_map(|node| match self.knows(node.id) {
                None => {
                    let problem = format!(
                        "node {} does not answer, so its version is unknown: start it, or remove it from the cluster",
                        node.name
                    );
                    Some(Failure::new(ErrorKind::Unavailable, problem))
                }
                Some(known) if known < Level::NEWEST.0 => {
                    let problem = format!(
                        "node {} still runs an older version: install the new one and restart the node",
                        node.name
                    );
                    Some(Failure::new(ErrorKind::Conflict, problem))
                }
                Some(_) => None,
            })
    }

    /// Whether all groups are at the newest level.
    pub fn is_finished(&self) -> bool {
        self.operator
            .cluster
            .groups
            .iter()
            .all(|group| self.level(group).is_some_and(|level| level >= Level::NEWEST.0))
    }

    /// The document that `upgrade status --json` prints.
    pub fn to_json(&self) -> Value {
        let nodes = self
            .operator
            .cluster
            .nodes
            .iter()
            .map(|node| json!({ "name": node.name, "knows": self.knows(node.id) }));
        let groups = self.operator.cluster.groups.iter();
        let groups = groups.map(|group| json!({ "name": group.name, "level": self.level(group) }));
        json!({
            "schema": 1,
            "newest": Level::NEWEST.0,
            "finished": self.is_finished(),
            "can_finish": self.obstacle().is_none(),
            "nodes": nodes.collect::<Vec<_>>(),
            "groups": groups.collect::<Vec<_>>(),
        })
    }
}

/// Raises all groups to the newest level, provided that every node supports it. Then records the promises of older
/// releases, and warns of those that are broken.
pub async fn finish(operator: &Operator<'_>) -> Result {
    if let Some(obstacle) = Survey::make(operator).await.obstacle() {
        return Err(obstacle);
    }
    for group in &operator.cluster.groups {
        raise(operator, group).await?;
    }

    let Operator {
        client,
        cluster,
        progress,
        ..
    } = *operator;
    client.level(GroupId::GLOBAL).await.map_err(client_failure)?;
    Enforcer {
        client,
        cluster,
        progress,
    }
    .derive()
    .await?;
    for alarm in operator
        .assess()
        .await
        .alarms()
        .into_iter()
        .filter(|alarm| alarm.is_problem)
    {
        progress.warn(format!("{}. {}", alarm.what, alarm.action));
    }
    Ok(())
}

/// Repeats the request until the primary reports the new level: another primary may discard a logged record.
async fn raise(operator: &Operator<'_>, group: &Group) -> Result {
    let until = Instant::now() + RETRY_TIMEOUT;
    let mut problem = String::new();
    loop {
        let primary = operator.primary(group).await?;
        if primary.status.level >= Level::NEWEST.0 {
            return Ok(());
        }
        if Instant::now() >= until {
            let problem = format!(
                "group {} is still at level {}: {problem}; try again",
                group.name, primary.status.level
            );
            return Err(Failure::new(ErrorKind::Unavailable, problem));
        }
        let operation = Operation::RaiseLevel {
            group: group.id,
            level: Level::NEWEST,
        };
        match operator.client.operate(primary.node, operation).await {
            Ok(Reply::Operated(Operated::Logged(_))) => {
                "the change of level has not been committed".clone_into(&mut problem)
            }
            Ok(Reply::Operated(Operated::Refused(Refusal::NotPermitted))) => {
                return Err(Failure::new(ErrorKind::NotPermitted, Refusal::NotPermitted));
            }
            Ok(Reply::Operated(Operated::Refused(Refusal::Change(refused)))) if is_transient(refused) => {
                problem = refused.to_string();
            }
            Ok(Reply::Operated(Operated::Refused(refusal))) => {
                return Err(Failure::new(
                    ErrorKind::Unavailable,
                    format!("group {}: {refusal}", group.name),
                ));
            }
            Ok(_) => "the group's primary has changed".clone_into(&mut problem),
            Err(error) => problem = error.to_string(),
        }
        tokio::time::sleep(PAUSE).await;
    }
}
