//! Finishes an upgrade: raises the groups' level once all nodes and clients support it.
//!
//! A group's *level* is its feature version: what its log may contain, and what the records do. From the raise on, the
//! nodes refuse every program of the previous release. So the operator first learns which of those are still connected.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster::config::{Group, Node};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::text::plain;
use metadata::wire::operate::{Operated, Operation, Refusal};
use metadata::wire::protocol::Reply;
use multicast::Level;
use multicast::ids::ReplicaId;
use partition_replica::status::{NodeStatus, OlderClient, UpgradeObstacle};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::operator::{Operator, is_transient, primary_of};
use crate::promises::Enforcer;

/// How long a group may take to raise its level: an election may be in progress.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(200);
/// A node takes 5 s to notice that a client has ended without closing its connection.
const DEPARTURE_TIMEOUT: Duration = Duration::from_secs(7);

/// A program of the previous release, with the nodes to which it is connected.
pub struct ConnectedClient {
    /// What the nodes know about it.
    pub client: OlderClient,
    /// The names of those nodes.
    pub nodes: Vec<String>,
}

impl ConnectedClient {
    /// The client in a message.
    fn description(&self) -> String {
        let origin = format!("{} at {}", plain(&self.client.certificate), self.client.address);
        match &self.client.label {
            Some(label) => format!("{} ({origin})", plain(label)),
            None => origin,
        }
    }

    fn to_json(&self) -> Value {
        json!({
            "certificate": self.client.certificate,
            "address": self.client.address,
            "label": self.client.label,
            "nodes": self.nodes,
        })
    }
}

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
        let statuses: Vec<(ReplicaId, NodeStatus)> = self
            .nodes
            .iter()
            .map(|(&node, status)| (node, status.clone()))
            .collect();
        primary_of(group.id, &statuses).map(|primary| primary.status.level)
    }

    /// The programs of the previous release that are connected. Nodes of that release report none.
    pub fn older_clients(&self) -> Vec<ConnectedClient> {
        // A program reaches all nodes from one address, and only some of them may have heard its label.
        let mut by_address: BTreeMap<&str, ConnectedClient> = BTreeMap::new();
        for status in self.nodes.values() {
            for client in &status.older_clients {
                let connected = by_address.entry(&client.address).or_insert_with(|| ConnectedClient {
                    client: client.clone(),
                    nodes: Vec::new(),
                });
                connected.nodes.push(status.name.clone());
                if client.label.is_some() {
                    connected.client.label.clone_from(&client.label);
                }
            }
        }
        by_address.into_values().collect()
    }

    /// What keeps the groups of an earlier release from raising their levels by themselves, if anything does.
    pub fn awaited_nodes(&self) -> Option<&UpgradeObstacle> {
        self.nodes.values().find_map(|status| status.upgrade_obstacle.as_ref())
    }

    /// Why the upgrade cannot be finished now without force, if it cannot.
    pub fn obstacle(&self) -> Option<Failure> {
        self.older_node_obstacle()
            .or_else(|| self.silent_node_obstacle())
            .or_else(|| self.client_obstacle())
    }

    fn older_node_obstacle(&self) -> Option<Failure> {
        let older = self
            .nodes
            .values()
            .find(|status| status.newest_level < Level::NEWEST.0)?;
        // Restarting the nodes one by one would take a cluster below the previous level out of service.
        let highest_level = older.groups.iter().map(|replica| replica.level).max();
        let problem = match self.awaited_nodes() {
            Some(obstacle) => obstacle.to_string(),
            None if highest_level.is_some_and(|level| level < Level::PREVIOUS.0) => format!(
                "the last upgrade of node {} was never finished: run `globalfs upgrade finish` with the release that it \
                 runs, or stop all nodes and start them with this one",
                older.name
            ),
            None => format!(
                "node {} still runs an older version: install the new one and restart the node",
                older.name
            ),
        };
        Some(Failure::new(ErrorKind::Conflict, problem))
    }

    /// The first node that has not answered.
    pub fn silent_node(&self) -> Option<&Node> {
        let mut nodes = self.operator.cluster.nodes.iter();
        nodes.find(|node| self.knows(node.id).is_none())
    }

    fn silent_node_obstacle(&self) -> Option<Failure> {
        let silent = self.silent_node()?;
        let problem = format!(
            "node {} does not answer, so its version is unknown: start it with this version, or go on without it by \
             `globalfs upgrade finish --force`",
            silent.name
        );
        Some(Failure::new(ErrorKind::Unavailable, problem))
    }

    fn client_obstacle(&self) -> Option<Failure> {
        if self.is_beyond_rollback() {
            return None;
        }
        let clients = self.older_clients_in_words()?;
        let problem = format!(
            "these programs still run the previous release: {clients}. Reload or restart them with the new one. \
             `globalfs upgrade finish --force` cuts them off, and they lose the changes that they have not committed"
        );
        Some(Failure::new(ErrorKind::Conflict, problem))
    }

    fn older_clients_in_words(&self) -> Option<String> {
        let descriptions: Vec<String> = self.older_clients().iter().map(ConnectedClient::description).collect();
        if descriptions.is_empty() {
            return None;
        }
        Some(descriptions.join(", "))
    }

    /// Whether any replica is at the newest level. Nodes then refuse the previous release already.
    pub fn is_beyond_rollback(&self) -> bool {
        let mut replicas = self.nodes.values().flat_map(|status| &status.groups);
        replicas.any(|replica| replica.level >= Level::NEWEST.0)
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
            "older_clients": self.older_clients().iter().map(ConnectedClient::to_json).collect::<Vec<_>>(),
            "obstacle": self.obstacle().map(|obstacle| obstacle.message()),
        })
    }
}

/// Raises all groups to the newest level, provided that every node and every connected client supports it. Then warns
/// of the promises that are broken.
pub async fn finish(operator: &Operator<'_>) -> Result {
    let survey = survey_after_departures(operator).await;
    if let Some(obstacle) = survey.obstacle() {
        return Err(obstacle);
    }

    let level = Level::NEWEST;
    for group in &operator.cluster.groups {
        raise(operator, group, Operation::RaiseLevel { group: group.id, level }).await?;
    }
    warn_of_refused_clients(&Survey::make(operator).await);
    check_promises(operator).await
}

/// As [`finish`], although clients of the previous release are connected, or nodes do not answer.
pub async fn force(operator: &Operator<'_>) -> Result {
    let survey = Survey::make(operator).await;
    if survey.is_empty() {
        let problem = "no node answers: start the nodes with this version, and see `globalfs status`";
        return Err(Failure::new(ErrorKind::Unavailable, problem));
    }
    if let Some(obstacle) = survey.older_node_obstacle() {
        return Err(obstacle);
    }

    // Without its quorum a group has no primary, and waiting for one would only hold up the others.
    let level = Level::NEWEST;
    let mut passed_over = Vec::new();
    for group in &operator.cluster.groups {
        if survey.silent_node().is_some() && survey.level(group).is_none() {
            passed_over.push(group.name.as_str());
        } else {
            raise(operator, group, Operation::ForceLevel { group: group.id, level }).await?;
        }
    }
    warn_of_refused_clients(&survey);

    if !passed_over.is_empty() {
        let problem = format!(
            "these groups have no primary, and keep their level: {}. All others are at level {level}. Start the missing \
             nodes, or see `globalfs group recover --help`, and then repeat this command",
            passed_over.join(", ")
        );
        return Err(Failure::new(ErrorKind::Incomplete, problem));
    }
    check_promises(operator).await
}

/// A survey that lists no client which had ended before the command began.
async fn survey_after_departures<'a>(operator: &'a Operator<'a>) -> Survey<'a> {
    let until = Instant::now() + DEPARTURE_TIMEOUT;
    loop {
        let survey = Survey::make(operator).await;
        if survey.client_obstacle().is_none() || Instant::now() >= until {
            return survey;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Without force, these are the clients that have connected between the survey and the raise.
fn warn_of_refused_clients(survey: &Survey<'_>) {
    if let Some(clients) = survey.older_clients_in_words() {
        survey.operator.progress.warn(format!(
            "these programs run the previous release, and are refused until you reload or restart them: {clients}"
        ));
    }
}

/// Records the promises of older releases, unless the nodes have done so, and warns of those that are broken.
async fn check_promises(operator: &Operator<'_>) -> Result {
    let Operator {
        client,
        cluster,
        progress,
        ..
    } = *operator;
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
async fn raise(operator: &Operator<'_>, group: &Group, operation: Operation) -> Result {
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
        match operator.client.operate(primary.node, operation.clone()).await {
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
