//! Plans and carries out what a failover does to the promises that name the lost region.
//!
//! A failover changes no policy. It *suspends* the region until its return: writers no longer wait for it, and a
//! *substitute*, if the operator names one, gets its copies. The plan tells the operator for each promise whether its
//! tree will still take writes, and with how many copies.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use cluster::config::{Cluster, Region};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::text::counted;
use health::promises::{Assessment, Judged};
use multicast::ids::GroupId;
use serde::Serialize;

use super::risk::Standing;
use crate::follow;
use crate::operator::Operator;
use crate::promises::Enforcer;

/// The pause before a second attempt to update the groups. The command's client may still count a group as unreachable
/// that has just been forced.
const REDISCOVERY_TIME: Duration = Duration::from_secs(3);

/// The part of a failover's plan that concerns policies.
pub struct Suspension<'a> {
    /// The region that gets the lost one's copies.
    pub substitute: Option<&'a Region>,
    /// One for each promise that names the lost region.
    pub promises: Vec<PlannedPromise>,
}

/// A promise after the failover.
#[derive(Clone, Serialize)]
pub struct PlannedPromise {
    /// A path, or `group NAME`.
    subject: String,
    /// The regions that get its contents.
    regions: Vec<String>,
    /// The number of buckets that have a file when `fsync` returns in one of `regions`. `None` without `sync`.
    synced_copies: Option<usize>,
    /// False if writes can fail, because they need a group or a region that is down.
    takes_writes: bool,
    /// The groups in which writers must wait for the substitute's replica, because the other regions are too few.
    #[serde(skip)]
    groups_needing_substitute: BTreeSet<GroupId>,
}

impl fmt::Display for PlannedPromise {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let subject = &self.subject;
        if !self.takes_writes {
            return write!(
                f,
                "writes in {subject} can fail, because they need a region that is down: see `globalfs doctor`"
            );
        }
        match &self.regions[..] {
            [] => write!(f, "{subject} takes writes, which get no copy")?,
            [only] => write!(f, "{subject} takes writes, with a copy only in {only}")?,
            regions => write!(f, "{subject} takes writes, with copies in {}", regions.join(", "))?,
        }
        self.synced_copies.map_or(Ok(()), |count| {
            write!(f, "; `fsync` waits for {}", counted(count, "bucket"))
        })
    }
}

impl<'a> Suspension<'a> {
    /// Predicts the effect of suspending `lost`. `named` is the substitute that the operator has asked for; without it,
    /// the substitute of an earlier run stays.
    pub(super) fn plan(
        cluster: &'a Cluster,
        assessment: &Assessment<'_>,
        standings: &[Standing<'_>],
        lost: &Region,
        named: Option<&str>,
    ) -> Result<Suspension<'a>> {
        let before = cluster.suspensions();
        let earlier = before
            .0
            .get(&lost.number)
            .and_then(|number| cluster.numbered_region((*number)?));
        let named = named.map(|name| cluster.region(name)).transpose()?;
        let substitute = named.or(earlier);
        let mut after = before.clone();
        after.0.insert(lost.number, substitute.map(|region| region.number));

        let has_replica_left = |group: &GroupId| {
            standings
                .iter()
                .any(|one| one.group.id == *group && !one.outside.is_empty())
        };
        let is_silent = |region: &Region| {
            let mut nodes = cluster.nodes.iter().filter(|node| node.region == region.name);
            nodes.all(|node| {
                standings
                    .iter()
                    .flat_map(|one| &one.silent)
                    .any(|silent| silent.id == node.id)
            })
        };
        let planned = |judged: &Judged| {
            let policy = &judged.promise.policy;
            let regions = after
                .apply(policy)
                .regions
                .into_iter()
                .filter_map(|number| cluster.numbered_region(number));
            let regions = Vec::from_iter(regions.filter(|region| region.is_in_use()));
            let buckets = BTreeSet::from_iter(regions.iter().map(|region| cluster.sharing_bucket(region))).len();
            let sync = usize::from(policy.sync);
            let answering = regions.iter().filter(|region| !is_silent(region)).count();
            let needed = regions.len().min(sync + 1);
            let can_sync = answering >= needed;

            let has_substitute = substitute.is_some_and(|one| regions.iter().any(|region| region.number == one.number));
            let needs_substitute = sync > 0 && has_substitute && answering == needed;
            let groups = judged.promise.groups.iter().copied();
            PlannedPromise {
                subject: assessment.report(judged).subject,
                regions: regions.iter().map(|region| region.name.clone()).collect(),
                synced_copies: (sync > 0).then(|| buckets.clamp(1, sync + 1)),
                takes_writes: judged.promise.groups.iter().all(has_replica_left) && (sync == 0 || can_sync),
                groups_needing_substitute: groups.filter(|_| needs_substitute).collect(),
            }
        };

        // A promise is also affected if the lost region is the substitute of one of its regions.
        let is_concerned = |judged: &&Judged| {
            let mut regions = judged.promise.policy.regions.iter();
            regions.any(|region| *region == lost.number || before.stand_in(*region) == Some(lost.number))
        };

        let promises = assessment.promises.iter().filter(is_concerned).map(planned).collect();
        let plan = Suspension { substitute, promises };
        named
            .map_or(Ok(()), |named| plan.check_substitute(cluster, lost, named))
            .map(|()| plan)
    }

    /// Fails if `substitute` cannot take the place of `lost`.
    fn check_substitute(&self, cluster: &Cluster, lost: &Region, substitute: &Region) -> Result {
        let name = &substitute.name;
        let refuse = |kind, problem: String| Err(Failure::new(kind, format!("{problem}; nothing was changed")));
        if !substitute.is_in_use() || cluster.sharing_bucket(lost).contains(&substitute.number) {
            return refuse(
                ErrorKind::InvalidInput,
                format!(
                    "--substitute must name a region in use, with another bucket than {}",
                    lost.name
                ),
            );
        }
        let can_follow = substitute.gets_learners() && cluster.nodes.iter().any(|node| node.region == *name);
        if self.has_synced_trees() && !can_follow {
            return refuse(
                ErrorKind::Conflict,
                format!(
                    "with --sync, names and small files must reach {name} too: fail over without --substitute, run `globalfs \
                 region follow {name}`, and repeat this command"
                ),
            );
        }
        Ok(())
    }

    /// Whether any affected promise has `sync`.
    pub(super) fn has_synced_trees(&self) -> bool {
        self.promises.iter().any(|planned| planned.synced_copies.is_some())
    }

    /// Passes the suspension on to the groups. Call this once they all have primaries, with an operator whose topology
    /// has the suspension.
    pub(super) async fn carry_out(&self, operator: &Operator<'_>) -> Result {
        if let Some(substitute) = self.substitute.filter(|_| self.has_synced_trees()) {
            // Only `global` must get its learner now. Any other group may be down with a second region, until that
            // region's failover.
            follow::prepare_promise(operator, &[substitute], &[GroupId::GLOBAL]).await?;
        }
        tell_groups(operator).await;
        Ok(())
    }

    /// Adds the learners that the substitute still lacks: an earlier run may have made it follow while its nodes were
    /// down, and the planner adds no learner to a pinned group. This waits for each group that has no primary.
    ///
    /// Returns the promises as they have turned out, and warns of each that is worse than planned.
    pub(super) async fn complete_substitute(&self, operator: &Operator<'_>) -> Vec<PlannedPromise> {
        let mut promises = self.promises.clone();
        let Some(substitute) = self
            .substitute
            .filter(|region| self.has_synced_trees() && region.follows())
        else {
            return promises;
        };

        let unfinished = follow::complete_region(operator, substitute).await;
        for promise in &mut promises {
            if promise.takes_writes && !promise.groups_needing_substitute.is_disjoint(&unfinished) {
                promise.takes_writes = false;
                operator.progress.warn(promise.to_string());
            }
        }
        promises
    }
}

/// Copies the topology's suspensions into the groups. A failure is only a warning, because the steward does the same a
/// little later.
pub(super) async fn tell_groups(operator: &Operator<'_>) {
    let Operator {
        client,
        cluster,
        progress,
        ..
    } = *operator;
    let spread = async || {
        Enforcer {
            client,
            cluster,
            progress,
        }
        .spread_suspensions(&operator.assess().await.facts)
        .await
    };
    if spread().await.is_ok() {
        return;
    }

    tokio::time::sleep(REDISCOVERY_TIME).await;
    if let Err(failure) = spread().await {
        progress.warn(format!(
            "the data policies have not changed in all groups yet, and the nodes keep trying: {}",
            failure.message()
        ));
    }
}
