//! A node's part in an upgrade: it prompts its groups to [raise their levels](replica::upgrade), says what they wait
//! for, and shuts out the older release once one of them has.

use std::time::{Duration, Instant};

use multicast::Level;
use multicast::ids::ReplicaId;
use replica::upgrade::Readiness;

use super::NodeContext;
use crate::group::mailbox::Input;
use crate::replicas::ReplicaHandle;
use crate::status::UpgradeObstacle;

/// The nodes of a cluster start at slightly different times, which is not worth a warning.
const FIRST_WARNING_AFTER: Duration = Duration::from_secs(3);
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// The state of the node's periodic work on levels.
pub(super) struct Upgrade {
    /// The clients that do not know this level have been disconnected.
    enforced_level: Level,
    next_warning: Instant,
}

impl Upgrade {
    pub(super) fn new(node: &NodeContext) -> Upgrade {
        Upgrade {
            enforced_level: node.replicas.highest_level(),
            next_warning: Instant::now() + FIRST_WARNING_AFTER,
        }
    }

    /// Call this about once a second.
    pub(super) fn advance(&mut self, node: &NodeContext) {
        let level = node.replicas.highest_level();
        if let Err(error) = node.folder.note_level(level) {
            tracing::warn!(%error, "cannot record the new data format; check the disk, and do not downgrade");
        }
        if level > self.enforced_level {
            node.router.require_level(level);
            node.older_clients.end_below(level);
            self.enforced_level = level;
        }

        let readiness = node.readiness();
        for replica in node.replicas.all() {
            if readiness.is_raise_due(replica.view.level()) {
                replica.mailbox.push(Input::Readiness(readiness.clone()));
            }
        }

        if Instant::now() >= self.next_warning
            && let Some(obstacle) = node.upgrade_obstacle()
        {
            tracing::warn!("{obstacle}");
            self.next_warning = Instant::now() + WARNING_INTERVAL;
        }
    }
}

impl NodeContext {
    fn readiness(&self) -> Readiness {
        let mut readiness = Readiness {
            highest_level: self.replicas.highest_level(),
            ..Readiness::default()
        };
        for node in self.nodes.all() {
            match self.level_of_node(node.number) {
                None => readiness.missing_nodes.push(node.number),
                Some(level) if level < Level::NEWEST => readiness.older_nodes.push(node.number),
                Some(_) => {}
            }
        }
        readiness
    }

    /// The newest level that a node's program knows; `None` while the node is not connected.
    pub(crate) fn level_of_node(&self, node: ReplicaId) -> Option<Level> {
        if node == self.config.number {
            return Some(Level::NEWEST);
        }
        self.router.link(node)?.status().dialect.map(Level)
    }

    /// A node's name, for messages.
    pub(crate) fn name_of_node(&self, node: ReplicaId) -> String {
        self.nodes.get(node).map_or_else(|| node.to_string(), |info| info.name)
    }

    /// The nodes that keep this node's groups at a level that it does not serve, if there are any.
    pub(crate) fn upgrade_obstacle(&self) -> Option<UpgradeObstacle> {
        let replicas = self.replicas.all();
        let waiting = replicas.iter().filter(|replica| replica.awaits_raise());
        let level = waiting.map(|replica| replica.view.level()).min()?;

        let readiness = self.readiness();
        if readiness.is_raise_due(level) {
            return None;
        }
        Some(UpgradeObstacle {
            level: level.0,
            older_nodes: self.names_of_nodes(&readiness.older_nodes),
            missing_nodes: self.names_of_nodes(&readiness.missing_nodes),
        })
    }

    fn names_of_nodes(&self, nodes: &[ReplicaId]) -> Vec<String> {
        nodes.iter().map(|node| self.name_of_node(*node)).collect()
    }
}

impl ReplicaHandle {
    /// Whether the replica has data of a level that is not served. An empty replica has no level yet, and a closed one
    /// has another reason to serve nobody.
    pub(crate) fn awaits_raise(&self) -> bool {
        if self.has_served_level() {
            return false;
        }
        let header = self.view.header();
        header.applied.0 > 0 && !header.is_quarantined
    }
}
