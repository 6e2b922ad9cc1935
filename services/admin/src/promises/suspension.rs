//! Passes the topology's [suspensions](metadata::wire::suspension) on to the groups.

use cluster::error::{ErrorKind, Failure, Result};
use fs_client::GroupId;
use fs_client::connect::{client_failure, topology};
use futures::future::join_all;
use maintenance_core::promise::Facts;
use metadata::wire::copies::PolicyChange;
use metadata::wire::op::FsOp;
use metadata::wire::registry::{Intent, IntentState};
use metadata::wire::suspension::GroupSuspensions;
use multicast::levels::SUSPENSION_LEVEL;

use super::Enforcer;

impl Enforcer<'_> {
    /// Updates the groups that the facts show to be outdated.
    pub(crate) async fn spread_suspensions(&self, facts: &Facts) -> Result {
        if facts.outdated_suspensions().next().is_none() {
            return Ok(());
        }

        // First, because this read gives a new client the time to find the group after a failover.
        let registry = self.client.registry().await.map_err(client_failure)?;

        // The topology is read after the groups' states, and a group refuses the change if its state is newer. So an older
        // topology never replaces a newer one.
        let newest = self.cluster.clone().with_topology(&topology::fetch(self.client).await?);
        if newest.suspensions() != facts.suspensions {
            return Ok(());
        }

        // Nobody has waited for the logs to reach a region that now counts, so its trees must settle again.
        let gains_region = |intent: &&Intent| {
            let next = facts.suspensions.apply(&intent.policy);
            facts.outdated_suspensions().any(|(_, old)| !old.regions.apply(&intent.policy).covers(&next))
        };
        let synced = registry.intents().filter(|intent| intent.policy.sync > 0 && intent.state == IntentState::Applied);
        for intent in synced.filter(gains_region) {
            self.revise(intent, Intent { state: IntentState::Applying, ..intent.clone() }).await?;
        }

        let updates = facts.outdated_suspensions().map(|(group, old)| self.suspend_in(group, old, facts));
        join_all(updates).await.into_iter().collect()
    }

    async fn suspend_in(&self, home: GroupId, old: &GroupSuspensions, facts: &Facts) -> Result {
        if self.client.level(home).await.map_err(client_failure)? < SUSPENSION_LEVEL {
            return Ok(());
        }
        let change = PolicyChange::Suspend { expected: Box::new(old.clone()), regions: facts.suspensions.clone() };
        let outcome = self.client.update(FsOp::Policy { home, change }).await.map_err(client_failure)?;
        outcome.map(drop).map_err(|error| {
            Failure::new(ErrorKind::Other, format!("group {} answered {error:?}", self.cluster.group_name(home)))
        })
    }
}
