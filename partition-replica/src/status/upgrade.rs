//! The part of a node's status that tells what holds up an upgrade.

use std::fmt;

use multicast::Level;
use serde::{Deserialize, Serialize};

/// A connected mount, gateway, cache node, library or tool of the previous release.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OlderClient {
    /// The role and the name in its certificate.
    pub certificate: String,
    /// The address from which it has connected.
    pub address: String,
    /// Its own description. It sends that only when it opens a session or reports moved data.
    pub label: Option<String>,
}

/// The nodes for which groups wait before they [raise their levels](replica::upgrade).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct UpgradeObstacle {
    /// The lowest level of the groups that wait.
    pub level: u16,
    /// The nodes that run the previous release.
    pub older_nodes: Vec<String>,
    /// The nodes that are not connected.
    pub missing_nodes: Vec<String>,
}

impl UpgradeObstacle {
    /// What is wrong, as a clause.
    #[must_use]
    pub fn problem(&self) -> String {
        let waiting = format!(
            "the cluster is at level {}, and serves nobody until it is raised",
            self.level
        );
        if self.older_nodes.is_empty() {
            format!(
                "{waiting}, which waits for a connection to {}",
                self.missing_nodes.join(", ")
            )
        } else {
            format!(
                "{waiting}, but the previous release still runs on {}",
                self.older_nodes.join(", ")
            )
        }
    }

    /// The ways out, as sentences.
    #[must_use]
    pub fn remedy(&self) -> String {
        if self.older_nodes.is_empty() {
            format!(
                "Start {} with this release of globalfs. To go on without that, run `globalfs upgrade finish --force`.",
                self.missing_nodes.join(", ")
            )
        } else {
            format!(
                "Run `globalfs upgrade finish` with the previous release, which raises the cluster to level {}. Or \
                 stop all mounts and nodes, and start them with this release.",
                Level::PREVIOUS
            )
        }
    }
}

impl fmt::Display for UpgradeObstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. {}", self.problem(), self.remedy())
    }
}
