//! Copies the topology's [suspensions](metadata::wire::suspension) into the groups.
//!
//! A failover *suspends* the lost region: policies still name it, but no writer waits for it, and a substitute may get
//! its copies. Each group has its own copy of the suspensions, which must follow the topology. Both commands and the
//! steward send these updates, so a sender with an older topology must not undo the update of a newer one.

use cluster::error::{ErrorKind, Failure, Result};
use fs_client::GroupId;
use fs_client::connect::{client_failure, topology};
use futures::future::join_all;
use maintenance_core::promise::Facts;
use metadata::wire::copies::PolicyChange;
use metadata::wire::op::FsOp;
use metadata::wire::registry::{Intent, IntentState};
use metadata::wire::suspension::GroupSuspensions;

use super::Enforcer;

impl Enforcer<'_> {
    /// Updates the groups whose suspensions differ from the topology's, according to `facts`.
    pub(crate) async fn spread_suspensions(&self, facts: &Facts) -> Result {
        if facts.outdated_suspensions().next().is_none() {
            return Ok(());
        }

        // This read comes first, because it gives a new client the time to find `global` after a failover.
        let registry = self.client.registry().await.map_err(client_failure)?;

        // The topology is read after the groups' suspensions in `facts`, and a group refuses the change if its
        // suspensions have changed since. So an older topology never replaces a newer one.
        let newest = self.cluster.clone().with_topology(&topology::fetch(self.client).await?);
        if newest.suspensions() != facts.suspensions {
            return Ok(());
        }

        // A substitute or a returning region now begins to count, but nobody has waited for the logs to reach it. So
        // the *intents* (stored promises) of its trees with `sync` go back to `Applying`, which makes the steward wait
        // for those logs before they count as applied again.
        let gains_region = |intent: &&Intent| {
            let next = facts.suspensions.apply(&intent.policy);
            facts
                .outdated_suspensions()
                .any(|(_, old)| !old.regions.apply(&intent.policy).covers(&next))
        };
        let synced = registry
            .intents()
            .filter(|intent| intent.policy.sync > 0 && intent.state == IntentState::Applied);
        for intent in synced.filter(gains_region) {
            self.revise(
                intent,
                Intent {
                    state: IntentState::Applying,
                    ..intent.clone()
                },
            )
            .await?;
        }

        let updates = facts
            .outdated_suspensions()
            .map(|(group, old)| self.suspend_in(group, old, facts));
        join_all(updates).await.into_iter().collect()
    }

    /// Replaces one group's suspensions if they are still `old`.
    async fn suspend_in(&self, home: GroupId, old: &GroupSuspensions, facts: &Facts) -> Result {
        let change = PolicyChange::Suspend {
            expected: Box::new(old.clone()),
            regions: facts.suspensions.clone(),
        };
        let outcome = self
            .client
            .update(FsOp::Policy { home, change })
            .await
            .map_err(client_failure)?;
        outcome.map(drop).map_err(|error| {
            Failure::new(
                ErrorKind::Other,
                format!("group {} answered {error:?}", self.cluster.group_name(home)),
            )
        })
    }
}
