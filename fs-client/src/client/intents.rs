//! Records the change of a tree's data policy or group in the registry, before the inodes change.
//!
//! An *intent* is the protection that was asked for a tree, and the *registry* in the global group stores all intents.
//! Nodes make the inodes follow the intents, so every change of a tree rewrites its intents first, by the rules of
//! [`client_core::intents`]. A `Watcher` is told of each loss of protection before it happens.
//!
//! A tree has *survival* if `place set --survive` has asked that it outlive any region. A data policy's `sync` is the
//! number of other regions that `close` and `fsync` wait for.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use client_core::intents;
use futures::{StreamExt, stream};
use metadata::wire::read::ReadOp;
use metadata::wire::registry::{Intent, IntentState, Record, Registry, Subject};
use metadata::wire::types::InodeId;
use multicast::ids::{GroupId, ReplicaId};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::Client;
use crate::errno::Errno;
use crate::error::Result;
use crate::fs::Located;
use crate::session::volume::Volume;

/// The global group, or a group on the way to a tree, counts as down if it takes longer than this to answer.
const PATIENCE: Duration = Duration::from_secs(3);
/// A node that is applying an intent notices within this time that the intent has changed.
const REPAIR_NOTICE: Duration = Duration::from_secs(2);
/// Most trees that a `TreeChange` locates concurrently.
const SEARCHES_AT_ONCE: usize = 256;

/// Is told what a change does to the protection of trees, and says which regions are in use.
#[doc(hidden)]
pub trait Watcher: Sync {
    /// Called before a change that takes some protection from a tree.
    fn weakening(&self, old: &Intent, new: &Intent);

    /// Called before the volume's policy applies again to a tree that has left it out.
    fn rejoining_volume(&self, _intent: &Intent) {}

    /// Called for a nested tree that the change spares, so that the tree keeps its protection.
    fn sparing(&self, _intent: &Intent) {}

    /// The global group has no quorum, so the change goes on without a record of this tree's new intent.
    fn unrecorded(&self, path: &str) {
        tracing::warn!(
            tree = path,
            "group global cannot record this change; repeat it when the group has its quorum"
        );
    }

    /// False if the region is lost or removed.
    fn is_in_use(&self, _region: u16) -> bool {
        true
    }
}

/// The watcher for the library's callers. It only logs warnings.
pub(super) struct Log;

impl Watcher for Log {
    fn weakening(&self, old: &Intent, _new: &Intent) {
        tracing::warn!(
            tree = old.path,
            "this call weakens a tree's protection; see `globalfs doctor`"
        );
    }
}

/// One command's changes of a tree.
#[doc(hidden)]
pub struct TreeChange<'a> {
    pub(super) client: &'a Client,
    pub(super) watcher: &'a dyn Watcher,
    /// The inode at the top of the tree.
    pub top: Located,
    /// The registry before the change.
    pub registry: Arc<Registry>,
    /// Whether the global group's primary answered when the change began.
    has_quorum: bool,
    /// The tops of the intents that this change has written.
    rewritten: Mutex<BTreeSet<InodeId>>,
    /// A tally of what this change has taken away, not a policy of any inode: the regions that some inode's policy has
    /// lost, and the highest `sync` that was lowered.
    pub(super) dropped: Mutex<crate::InodePolicy>,
}

impl Client {
    /// The registry, read linearizably, or causally if the global group has no quorum. It is empty for a tenant.
    #[doc(hidden)]
    pub async fn registry(&self) -> Result<Arc<Registry>> {
        Ok(self.registry_and_quorum().await?.0)
    }

    /// Returns the registry, and `false` if the global group was found to have no quorum.
    async fn registry_and_quorum(&self) -> Result<(Arc<Registry>, bool)> {
        let trees = self.fs.trees();
        // A tenant may not use the registry. `true` keeps its change from warning that the intent went unrecorded.
        if !trees.has_registry() {
            return Ok((Arc::default(), true));
        }
        match timeout(
            PATIENCE,
            trees.registry_by(|op| self.engine.read_newest(GroupId::GLOBAL, op)),
        )
        .await
        {
            Ok(Ok(registry)) => Ok((registry, true)),
            _ => Ok((trees.registry().await?, false)),
        }
    }

    /// The registry in one node's replica. Unlike a linearizable read, this logs nothing.
    #[doc(hidden)]
    pub async fn registry_at(&self, node: ReplicaId) -> Result<Arc<Registry>> {
        self.fs
            .trees()
            .registry_by(|op| self.engine.read_at(node, GroupId::GLOBAL, op))
            .await
    }

    /// Waits until all that this client has done would outlive the loss of `losses` of these regions, as `fsync` of a
    /// file in the group `home` would.
    #[doc(hidden)]
    pub async fn await_regions(&self, regions: Vec<String>, losses: usize, home: GroupId) -> Result<()> {
        self.engine.await_regions(regions, losses, home).await
    }

    /// Adds all that a group has committed to what this client has seen.
    #[doc(hidden)]
    pub async fn catch_up_with(&self, group: GroupId) -> Result<()> {
        self.engine.read_newest(group, ReadOp::Usage).await.map(drop)
    }

    /// Begins a change of a tree. Checks no permissions.
    #[doc(hidden)]
    pub async fn change_tree<'a>(&'a self, top: Located, watcher: &'a dyn Watcher) -> Result<TreeChange<'a>> {
        let (registry, has_quorum) = self.registry_and_quorum().await?;
        Ok(TreeChange {
            client: self,
            watcher,
            top,
            registry,
            has_quorum,
            rewritten: Mutex::default(),
            dropped: Mutex::default(),
        })
    }

    /// Begins a change of a tree for a caller of the library, who must own the tree's top.
    pub(super) async fn change_own_tree(&self, path: &str) -> Result<TreeChange<'_>> {
        self.user.check_owner(&*self.walk(path).await?)?;
        self.change_tree(self.fs.trees().resolve(path.as_bytes()).await?, &Log)
            .await
    }
}

impl TreeChange<'_> {
    /// The intent that holds at the top: its own, or else one inherited from the `outer` intent, the nearest above it.
    pub fn intent(&self) -> Intent {
        let Located { attr, path, .. } = &self.top;
        let own = self.registry.intent(attr.ino).cloned();
        let intent = own.unwrap_or_else(|| intents::inherited(attr.node(), path, self.top.outer(&self.registry)));
        Intent {
            top: attr.node(),
            path: path.clone(),
            groups_above: self.top.groups_above(),
            ..intent
        }
    }

    /// The tops of the intents that this change has written. They are left as [`IntentState::Applying`].
    pub fn rewritten(&self) -> BTreeSet<InodeId> {
        self.rewritten.lock().clone()
    }

    /// The regions that some inode's policy has lost, and the highest `sync` that was lowered.
    pub fn dropped(&self) -> crate::InodePolicy {
        self.dropped.lock().clone()
    }

    /// Runs a write to the registry. While the global group has no quorum, a failure is only reported to the watcher,
    /// so that a region's own trees stay manageable. For an `intent` with survival the write must always succeed.
    pub(super) async fn record_if_possible(
        &self,
        intent: &Intent,
        write: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        if self.has_quorum || intent.survival.is_some() {
            return write.await;
        }

        if !matches!(timeout(PATIENCE, write).await, Ok(Ok(()))) {
            self.watcher.unrecorded(&intent.path);
        }
        Ok(())
    }

    /// Stores `new` by compare-and-swap, or erases the tree's intent if it needs none. Fails with `EBUSY` if another
    /// command has asked for a different policy or survival since this one began.
    async fn replace(&self, new: &Intent) -> Result<()> {
        let trees = self.client.fs.trees();
        let top = new.top.ino;
        // An intent with an empty policy asks for nothing. It is stored only if its tree may lie inside another, to exempt
        // it from that tree's intent. For this change's own top, `outer` tells: it is the nearest intent above. Any
        // other top is usually below this change's, and the intents above it are not looked up, so it counts as nested.
        let may_be_nested = self.top.outer(&self.registry).is_some() || top != self.top.attr.ino;
        // A nested tree that leaves the volume's regions out only because of this change becomes a part of the changed tree.
        // With an intent, it would take that choice along to any other place.
        let was_inside_volume = self.registry.intent(top).is_some_and(|old| !old.policy.skips_volume);
        let is_dissolved = top != self.top.attr.ino && new.policy.skips_volume && was_inside_volume;
        let is_needed = !is_dissolved && (!new.policy.is_empty() || may_be_nested);

        // A concurrent write is no conflict if it leaves the policy and survival as they were, or as they are to be.
        let protection = |intent: &Intent| (intent.policy.clone(), intent.survival.clone());
        // Either is `None` if the tree has no intent then.
        let as_it_was = self.registry.intent(top).map(protection);
        let as_it_will_be = is_needed.then(|| protection(new));
        let harmless = [as_it_was, as_it_will_be];

        let mut present = self.registry.clone();
        while harmless.contains(&present.intent(top).map(protection)) {
            let version = Some(present.version_of(Subject::Tree(top)));
            let is_written = match is_needed {
                true => trees.record(Record::Tree(new.clone()), version).await?,
                false => present.intent(top).is_none() || trees.erase(Subject::Tree(top), version).await?,
            };
            if is_written {
                self.rewritten.lock().extend(is_needed.then_some(top));
                return Ok(());
            }
            present = self.client.registry().await?;
        }
        Err(Errno::EBUSY.into())
    }

    /// Announces and records a change of an intent.
    pub async fn rewrite(&self, old: &Intent, new: Intent) -> Result<()> {
        let is_weakened = intents::is_weakened(old, &new);
        if is_weakened {
            self.watcher.weakening(old, &new);
        }
        if old.policy.skips_volume && !new.policy.skips_volume {
            self.watcher.rejoining_volume(old);
        }
        let changes_policy = new.policy != old.policy;

        // The write must succeed if the tree has survival before or after it, so pass an intent that has it, if any.
        let stricter = if new.survival.is_some() { &new } else { old };
        self.record_if_possible(stricter, self.replace(&new)).await?;

        // A node may still be applying the old intent. It writes policies that it has read earlier, and would thus undo
        // what the caller adds or removes next. So wait until it has noticed the change. `in_force` is the intent that it
        // would be applying: the one recorded for `old.top`, or else the one for this change's top, or else the nearest
        // above that top.
        let in_force = self.registry.intent(old.top.ino).or(self.top.governing(&self.registry));
        if (is_weakened || changes_policy) && in_force.is_some_and(|intent| intent.state != IntentState::Applied) {
            tokio::time::sleep(REPAIR_NOTICE).await;
        }
        Ok(())
    }

    /// Whether no tree below the top has an intent. False if some tree cannot be located in time, because it may be one.
    pub async fn has_no_nested(&self) -> bool {
        let is_elsewhere = |intent: Intent| async move {
            let finding = self.client.fs.trees().find(intent.top, &intent.path);
            match timeout(PATIENCE, finding).await {
                Ok(Ok(Some(found))) => !found.is_below(self.top.attr.ino),
                Ok(Ok(None)) => true,
                Ok(Err(_)) | Err(_) => false,
            }
        };
        let all = Vec::from_iter(self.registry.intents().cloned());
        let searches = stream::iter(all).map(is_elsewhere).buffer_unordered(SEARCHES_AT_ONCE);
        searches.all(std::future::ready).await
    }

    /// The trees with an intent below the top. A tree that cannot be located in time, as when its group is down, is
    /// left out. For a tree with survival, the call fails instead.
    pub async fn nested(&self) -> Result<Vec<(Intent, Located)>> {
        let search = |intent: Intent| async move {
            let finding = self.client.fs.trees().find(intent.top, &intent.path);
            let found = match intent.survival {
                Some(_) => finding.await?,
                None => timeout(PATIENCE, finding).await.ok().and_then(Result::ok).flatten(),
            };
            let below = found.filter(|found| found.is_below(self.top.attr.ino));
            Result::<_>::Ok(below.map(|found| {
                (
                    Intent {
                        path: found.path.clone(),
                        ..intent
                    },
                    found,
                )
            }))
        };

        let all = Vec::from_iter(self.registry.intents().cloned());
        let mut searches = stream::iter(all).map(search).buffer_unordered(SEARCHES_AT_ONCE);
        let mut nested = Vec::new();
        while let Some(found) = searches.next().await {
            nested.extend(found?);
        }
        Ok(nested)
    }
}
