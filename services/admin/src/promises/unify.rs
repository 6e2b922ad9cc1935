//! Turns the data policies that groups had in earlier releases into policies of trees, once, after the upgrade.
//!
//! The policy of `global` becomes the volume's. No file may gain or lose a copy by that, so for each group with other
//! regions:
//!
//! 1. Its inodes get the group's regions in their own policies, and leave the volume's out if those would add any.
//! 2. Intents are written for the directories at which that begins and ends.
//! 3. The copies of its blobs are pinned, which also reaches those that only history keeps.
//! 4. Only then does the group get the volume's policy.
//!
//! Each step leaves the same regions in effect and can be repeated, so an interruption at any point does no harm.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client_core::intents;
use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::connect::client_failure;
use fs_client::fs::{Visit, Walk};
use fs_client::{Client, FileKind, GroupId, InodePolicy};
use health::policies::{group_of_contents, is_unified};
use health::status;
use metadata::wire::copies::PolicyChange;
use metadata::wire::op::FsOp;
use metadata::wire::outcome::{Done, Errno, OpError};
use metadata::wire::registry::{Entry, Intent, IntentState, Record, Registry, Subject};
use metadata::wire::types::{InodeId, NodeRef, TimeNs};
use multicast::levels::VOLUME_POLICY_LEVEL;
use tokio::time::{Instant, sleep};

use super::{Enforcer, relocated};

const NODE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_PAUSE: Duration = Duration::from_millis(500);
/// How long a command waits for the nodes to finish the conversion.
const PATIENCE: Duration = Duration::from_secs(60);

/// What the nodes report of the groups.
pub(crate) struct Readiness {
    /// Every group has a primary.
    pub has_primaries: bool,
    /// No group is known to be below the level that the conversion needs.
    pub is_upgraded: bool,
    /// The groups that have answered do not all have the same policy.
    pub policies_differ: bool,
}

impl Readiness {
    pub(crate) async fn ask(client: &Client, cluster: &Cluster) -> Readiness {
        let nodes = status::ask(client, cluster, NODE_TIMEOUT).await;
        let views = status::views(cluster, &nodes);
        let replicas = Vec::from_iter(views.iter().filter_map(|view| view.best));
        let obligations = replicas.iter().filter_map(|replica| replica.obligations.as_ref());
        let policies = BTreeSet::from_iter(obligations.map(|owed| &owed.policy));
        Readiness {
            has_primaries: views.iter().all(|view| view.has_primary),
            is_upgraded: replicas.iter().all(|replica| replica.level >= VOLUME_POLICY_LEVEL.0),
            policies_differ: policies.len() > 1,
        }
    }
}

/// The groups' policies before the conversion.
struct GroupPolicies {
    /// The regions of `global`, which become the volume's.
    volume: Vec<u16>,
    /// The groups with other regions. `None` stands for a group that has never had a policy.
    others: BTreeMap<GroupId, Option<Vec<u16>>>,
}

impl GroupPolicies {
    fn regions_of(&self, group: GroupId) -> &[u16] {
        match self.others.get(&group) {
            Some(regions) => regions.as_deref().unwrap_or_default(),
            None => &self.volume,
        }
    }

    /// Whether the volume's policy would add to these regions.
    fn volume_exceeds(&self, regions: &[u16]) -> bool {
        self.volume.iter().any(|region| !regions.contains(region))
    }

    /// The policy under which an inode of `group` keeps the same regions when the group has the volume's policy.
    fn converted(&self, own: &InodePolicy, group: GroupId) -> InodePolicy {
        if own.skips_volume || !self.others.contains_key(&group) {
            return own.clone();
        }
        self.with_regions_of(own, group, self.volume_exceeds(self.regions_of(group)))
    }

    fn with_regions_of(&self, own: &InodePolicy, group: GroupId, skips_volume: bool) -> InodePolicy {
        let of_group = InodePolicy {
            regions: self.regions_of(group).to_vec(),
            sync: 0,
            skips_volume,
        };
        of_group.union(own)
    }
}

/// What a directory passes down to its entries.
#[derive(Clone)]
struct Above {
    path: Arc<str>,
    group: GroupId,
    /// Its policy after the conversion.
    policy: Arc<InodePolicy>,
}

impl Enforcer<'_> {
    /// Waits until no move between groups can change a file's copies.
    pub(crate) async fn await_equal_policies(&self) -> Result {
        if self.is_unified().await? || !Readiness::ask(self.client, self.cluster).await.policies_differ {
            return Ok(());
        }
        self.await_unification().await
    }

    /// Waits until the nodes have converted the groups' policies.
    pub(crate) async fn await_unification(&self) -> Result {
        let deadline = Instant::now() + PATIENCE;
        if self.is_unified().await? {
            return Ok(());
        }
        if !Readiness::ask(self.client, self.cluster).await.is_upgraded {
            let problem =
                "the groups still have the data policies of the previous release: run `globalfs upgrade finish` first";
            return Err(Failure::new(ErrorKind::Conflict, problem));
        }

        self.progress
            .step("waiting for the nodes to convert the data policies of the previous release");
        while !self.is_unified().await? {
            if Instant::now() > deadline {
                let problem = "the nodes are still converting the data policies of the previous release, which needs every \
                               group: check `globalfs status`, and repeat the command later";
                return Err(Failure::new(ErrorKind::Unavailable, problem));
            }
            sleep(POLL_PAUSE).await;
        }
        Ok(())
    }

    async fn is_unified(&self) -> Result<bool> {
        // A cluster that was founded with the volume's policy needs no read, so its commands work without `global`.
        if is_unified(self.cluster, &Registry::default()) {
            return Ok(true);
        }
        let registry = self.client.registry().await.map_err(client_failure)?;
        Ok(is_unified(self.cluster, &registry))
    }

    /// Converts the groups' policies, unless that was done before.
    pub(crate) async fn unify(&self) -> Result {
        let trees = self.client.fs().trees();
        let registry = self.client.registry().await.map_err(client_failure)?;
        if is_unified(self.cluster, &registry) {
            return Ok(());
        }

        let policies = self.group_policies().await?;
        if !policies.others.is_empty() {
            let intents = self
                .convert_inodes(&policies, &registry)
                .await
                .map_err(client_failure)?;
            self.record_converted(intents, &registry).await?;
        }
        for (group, stored) in &policies.others {
            self.hand_over(*group, stored.clone(), &policies).await?;
        }

        for subject in registry.entries.keys() {
            if matches!(subject, Subject::Group(_)) {
                trees.erase(*subject, None).await.map_err(client_failure)?;
            }
        }
        // This marker comes last, so that an interrupted conversion is repeated.
        trees.record(Record::Unification, None).await.map_err(client_failure)?;
        Ok(())
    }

    async fn group_policies(&self) -> Result<GroupPolicies> {
        let mut all = BTreeMap::new();
        for group in &self.cluster.groups {
            // A replica that is still replaying its log would hide a policy, or inodes from the walk.
            self.client.catch_up_with(group.id).await.map_err(client_failure)?;
            let status = self.client.copies(group.id).await.map_err(client_failure)?;
            all.insert(group.id, status.policy.map(|policy| policy.regions));
        }
        let volume = all.remove(&GroupId::GLOBAL).flatten().unwrap_or_default();
        all.retain(|_, regions| regions.as_deref().unwrap_or_default() != volume);
        Ok(GroupPolicies { volume, others: all })
    }

    /// Gives every inode its converted policy. Returns the intents that are to be written.
    async fn convert_inodes(&self, policies: &GroupPolicies, registry: &Registry) -> fs_client::Result<Vec<Intent>> {
        let fs = self.client.fs();
        let root = fs.table().directory(InodeId::ROOT);
        let above_root = Above {
            path: "/".into(),
            group: GroupId::GLOBAL,
            policy: Arc::default(),
        };
        let intents = &RefCell::new(Vec::new());
        let walk = fs.trees().walk(
            Walk::CONTENTS,
            (root, above_root),
            |visit| self.convert_inode(visit, policies, registry, intents),
            |_, _| {},
        );
        walk.await?;
        Ok(intents.take())
    }

    async fn convert_inode(
        &self,
        visit: Visit<Above>,
        policies: &GroupPolicies,
        registry: &Registry,
        intents: &RefCell<Vec<Intent>>,
    ) -> fs_client::Result<Option<Above>> {
        let fs = self.client.fs();
        let node: NodeRef = visit.node;
        let is_in_only_tree = visit.above.policy.skips_volume;
        if node.kind == FileKind::File && !policies.others.contains_key(&node.home) && !is_in_only_tree {
            return Ok(None);
        }

        let attr = fs.attrs().attr(node).await?;
        let group = group_of_contents(&attr);
        let own = fs.writes().inode_policy(node).await?;
        let mut policy = policies.converted(&own, group);
        // A file of another group must treat the volume's regions as its directory does. It then names them itself.
        if node.kind == FileKind::File
            && is_in_only_tree
            && !policy.treats_volume_as(&visit.above.policy, &attr)
            && registry.intent(node.ino).is_none()
        {
            policy = policies.with_regions_of(&own, group, true);
        }
        if policy != own {
            fs.writes().assign_inode_policy(node, &policy).await?;
        }

        let path = visit.path_in(&visit.above.path);
        let is_border = policies.regions_of(group) != policies.regions_of(visit.above.group);
        if let Some(recorded) = registry.intent(node.ino) {
            let converted = policies.converted(&recorded.policy, group);
            if converted != recorded.policy {
                intents.borrow_mut().push(Intent {
                    policy: converted,
                    ..recorded.clone()
                });
            }
        } else if is_border && node.kind == FileKind::Directory && policy != *visit.above.policy {
            intents.borrow_mut().push(Intent {
                policy: policy.clone(),
                ..intents::inherited(node, &path, None)
            });
        }
        Ok(Some(Above {
            path: path.into(),
            group,
            policy: Arc::new(policy),
        }))
    }

    /// Writes the intents. One that an entry does not follow is recorded as disputed, so that the steward adds no copies
    /// which the entry has not had.
    async fn record_converted(&self, converted: Vec<Intent>, registry: &Registry) -> Result {
        let trees = self.client.fs().trees();
        // Each audit must stop at the intents below its tree, which are not recorded yet.
        let future = with_intents(registry, &converted);
        // Inner trees come first, so that after an interruption no outer intent reaches into them.
        for intent in converted.into_iter().rev() {
            let Some(top) = trees.find(intent.top, &intent.path).await.map_err(client_failure)? else {
                continue;
            };
            let audit = self.audit(&future, &top, &intent, false).await?;
            let subject = Subject::Tree(intent.top.ino);
            let recorded_state = registry.intent(intent.top.ino).map(|recorded| recorded.state.clone());
            let state = match (recorded_state, audit.strays.into_iter().next()) {
                (Some(unfinished @ (IntentState::Applying | IntentState::Blocked(_))), _) => unfinished,
                (_, Some(stray)) => IntentState::Disputed(stray),
                (_, None) => IntentState::Applied,
            };
            let next = Intent {
                state,
                groups: &intent.groups | &audit.groups,
                ..relocated(&intent, &top)
            };

            let version = registry.version_of(subject);
            if !trees
                .record(Record::Tree(next), Some(version))
                .await
                .map_err(client_failure)?
            {
                return Err(changed_meanwhile());
            }
        }
        Ok(())
    }

    /// Pins the copies of a group's blobs, and then replaces its `stored` policy by the volume's.
    async fn hand_over(&self, group: GroupId, stored: Option<Vec<u16>>, policies: &GroupPolicies) -> Result {
        let regions = policies.regions_of(group);
        let mut from = None;
        loop {
            let pin = PolicyChange::Pin {
                expected: regions.to_vec(),
                skips_volume: policies.volume_exceeds(regions),
                from,
            };
            let Done::NextBlob(next @ Some(_)) = self.change_policy(group, pin).await? else {
                break;
            };
            from = next;
        }

        let replace = PolicyChange::Replace {
            expected: stored,
            regions: policies.volume.clone(),
        };
        self.change_policy(group, replace).await.map(drop)
    }

    async fn change_policy(&self, home: GroupId, change: PolicyChange) -> Result<Done> {
        let outcome = self.client.update(FsOp::Policy { home, change }).await;
        match outcome.map_err(client_failure)? {
            Ok(done) => Ok(done),
            Err(OpError::Errno(Errno::Exists)) => Err(changed_meanwhile()),
            Err(error) => {
                let problem = format!("group {} answered {error:?}", self.cluster.group_name(home));
                Err(Failure::new(ErrorKind::Other, problem))
            }
        }
    }
}

/// A copy of the registry that also has these intents.
pub(super) fn with_intents(registry: &Registry, intents: &[Intent]) -> Registry {
    let mut future = registry.clone();
    for record in intents.iter().cloned().map(Record::Tree) {
        let subject = record.subject();
        let entry = Entry {
            version: 0,
            changed: TimeNs(0),
            record,
        };
        future.entries.insert(subject, entry);
    }
    future
}

fn changed_meanwhile() -> Failure {
    Failure::new(
        ErrorKind::Conflict,
        "a data policy is changing, so its conversion starts over",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = GroupId(1);

    fn subsets() -> impl Iterator<Item = Vec<u16>> {
        (0..8_u16).map(|bits| (0..3).filter(|region| bits & (1 << region) != 0).collect())
    }

    fn in_effect(own: &InodePolicy, of_group: &[u16]) -> BTreeSet<u16> {
        let mut regions = BTreeSet::from_iter(own.regions.iter().copied());
        if !own.skips_volume {
            regions.extend(of_group);
        }
        regions
    }

    #[test]
    fn conversion_keeps_the_regions_before_and_after_the_group_changes() {
        for volume in subsets() {
            for of_group in subsets().filter(|regions| *regions != volume) {
                let policies = GroupPolicies {
                    volume: volume.clone(),
                    others: [(GROUP, Some(of_group.clone()))].into(),
                };
                for regions in subsets() {
                    let own = InodePolicy {
                        regions,
                        ..InodePolicy::default()
                    };
                    let converted = policies.converted(&own, GROUP);
                    let expected = in_effect(&own, &of_group);
                    assert_eq!(in_effect(&converted, &of_group), expected);
                    assert_eq!(in_effect(&converted, &volume), expected);
                    assert_eq!(policies.converted(&converted, GROUP), converted);
                }
            }
        }
    }
}
