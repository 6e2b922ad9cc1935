//! Finds out what has become of each promised tree.
//!
//! An *intent*, the stored form of a tree's promise, names the tree by its top inode; its path is only a hint. Since
//! the intent was written, the tree may have been moved, removed, or replaced by another at the same path. This module
//! looks only at the top and at the path to it. Auditing the inodes below is the job of the steward, the task that
//! makes trees follow their intents.

use std::collections::BTreeSet;
use std::time::Duration;

use cluster::config::Cluster;
use fs_client::fs::Located;
use fs_client::{Attr, Client, InodePolicy, Result};
use futures::{StreamExt, stream};
use maintenance::replicator::age;
use maintenance_core::promise::Promise;
use metadata::wire::registry::{Intent, IntentState, Registry, Subject};
use metadata::wire::types::TimeNs;
use tokio::time::{Instant, timeout_at};

use super::Holder;

/// The limit for all trees together. A tree that is not examined in time cannot be confirmed.
const TIMEOUT: Duration = Duration::from_millis(2500);
/// This many trees are examined concurrently.
const TREES_AT_ONCE: usize = 256;
/// The removal of a promised tree is reported for this long.
const REMOVAL_AGE_MAX: Duration = Duration::from_hours(24);

/// Whether an inode with this policy has what an intent asks for. Removed regions do not count.
pub fn is_followed_by(cluster: &Cluster, intent: &Intent, attr: &Attr, policy: &InodePolicy) -> bool {
    let is_placed = intent
        .survival
        .as_ref()
        .is_none_or(|survival| [attr.home, attr.placement] == [survival.group; 2]);
    is_placed
        && policy.treats_volume_as(&intent.policy, attr)
        && policy.covers(&intent.policy.filtered(|region| !cluster.is_removed(region)))
}

/// The inode that has taken a removed tree's path together with its policy, as a clone does, and lacks only the intent.
pub async fn successor_of(
    client: &Client,
    cluster: &Cluster,
    registry: &Registry,
    intent: &Intent,
) -> Result<Option<Located>> {
    let Tree::Inherited(successor) = look(client, cluster, registry, intent).await? else {
        return Ok(None);
    };
    Ok(Some(successor))
}

/// What has become of the tree of one intent.
enum Tree {
    /// The top exists. The flag says whether its policy and placement follow the intent.
    Found(Located, bool),
    /// The top is gone, and its path leads to nothing of the same kind.
    Removed,
    /// The top is gone, and an inode without the protection has its path.
    Replaced,
    /// The top is gone, and its [successor](successor_of) has its path.
    Inherited(Located),
    /// The top is gone, and the inode at its path needs nothing from this intent: another intent covers the inode, or
    /// this one asks for no copies.
    Superseded,
}

/// What has become of the trees with intents.
#[derive(Default)]
pub(super) struct ObservedTrees {
    /// The promises of the trees that exist, have a successor, or could not be examined.
    pub promises: Vec<(Holder, Promise)>,
    /// The intents of removed trees whose paths something unprotected has taken.
    pub replaced: Vec<Intent>,
    /// The paths of the trees that were removed within a day. A `mv` that copies a tree also removes the original.
    pub removed: BTreeSet<String>,
    /// The paths of the trees that ask for less than the tree around them.
    pub exempt: BTreeSet<String>,
}

/// Examines the trees of the registry's intents.
pub(super) async fn observe(client: &Client, cluster: &Cluster, registry: &Registry) -> ObservedTrees {
    let began = Instant::now();
    let look = async |intent: &Intent| {
        let state = timeout_at(began + TIMEOUT, look_twice(client, cluster, registry, intent, began)).await;
        (intent.clone(), state.ok().and_then(Result::ok))
    };
    let promised = registry
        .all_intents()
        .filter(|intent| !intent.policy.is_empty() || intent.state != IntentState::Removed);
    let mut states: Vec<_> = stream::iter(promised)
        .map(look)
        .buffer_unordered(TREES_AT_ONCE)
        .collect()
        .await;
    states.sort_by(|one, other| one.0.path.cmp(&other.0.path));

    let mut seen = ObservedTrees::default();
    for (mut intent, state) in states {
        let mut promise = Promise::of_tree(&intent, registry.changed(Subject::Tree(intent.top.ino)));
        match state {
            Some(Tree::Found(found, is_followed)) => {
                // What the top shows overrides the recorded state.
                if !is_followed && intent.state == IntentState::Applied {
                    promise.state = Some(IntentState::Applying);
                }
                promise.groups.insert(found.attr.home);
                promise.groups_above = found.groups_above();
                if found.outer(registry).is_some_and(|outer| {
                    !intent.policy.covers(&outer.policy) || (outer.survival.is_some() && intent.survival.is_none())
                }) {
                    seen.exempt.insert(found.path.clone());
                }
                intent.path = found.path;
                seen.promises.push((Holder::Tree(intent), promise));
            }
            Some(Tree::Inherited(_)) => seen.promises.push((
                Holder::Tree(intent),
                Promise {
                    state: Some(IntentState::Applying),
                    ..promise
                },
            )),
            Some(Tree::Replaced) => seen.replaced.push(intent),
            Some(Tree::Removed) if is_notable(&intent, promise.since) => _ = seen.removed.insert(intent.path),
            None if intent.state != IntentState::Removed => seen
                .promises
                .push((Holder::Tree(intent), Promise { state: None, ..promise })),
            Some(Tree::Removed | Tree::Superseded) | None => {}
        }
    }
    seen.replaced.dedup_by(|one, other| one.path == other.path);
    seen
}

/// Whether to report that a removed tree's promise has ended. Internal directories, such as the copy that a failed
/// clone has left, were never a user's tree.
fn is_notable(intent: &Intent, changed: TimeNs) -> bool {
    let is_recent = intent.state != IntentState::Removed || age(changed).is_none_or(|age| age < REMOVAL_AGE_MAX);
    is_recent && !intent.policy.is_empty() && !intent.path.contains("/.globalfs-")
}

/// Like `look`, but the nearest replica may be behind the registry, so an unexpected result is checked again after
/// catching up with the primary.
async fn look_twice(
    client: &Client,
    cluster: &Cluster,
    registry: &Registry,
    intent: &Intent,
    began: Instant,
) -> Result<Tree> {
    let first = look(client, cluster, registry, intent).await?;
    if matches!(first, Tree::Found(_, true))
        || intent.state == IntentState::Removed
        || cluster.deleted_groups.contains(&intent.top.home)
    {
        return Ok(first);
    }
    client.fs().names().catch_up_with(intent.top, began.into_std()).await?;
    look(client, cluster, registry, intent).await
}

/// Searches for the intent's top inode. If that is gone, examines what has its last known path now.
async fn look(client: &Client, cluster: &Cluster, registry: &Registry, intent: &Intent) -> Result<Tree> {
    let trees = client.fs().trees();
    if let Some(found) = trees.find(intent.top, &intent.path).await? {
        let policy = client.fs().writes().inode_policy(found.attr.node()).await?;
        let is_followed = is_followed_by(cluster, intent, &found.attr, &policy) && !found.is_misplaced();
        return Ok(Tree::Found(found, is_followed));
    }

    let successor = trees
        .resolve(intent.path.as_bytes())
        .await
        .ok()
        .filter(|found| found.attr.kind == intent.top.kind);
    let Some(successor) = successor else {
        return Ok(Tree::Removed);
    };
    if registry.intent(successor.attr.ino).is_some() || intent.policy.is_empty() {
        return Ok(Tree::Superseded);
    }
    let policy = client.fs().writes().inode_policy(successor.attr.node()).await?;
    if !is_followed_by(cluster, intent, &successor.attr, &policy) {
        return Ok(Tree::Replaced);
    }

    let gives_all = |outer: &Intent| {
        outer.policy.covers(&intent.policy)
            && outer.policy.skips_volume == intent.policy.skips_volume
            && (outer.survival.is_some() || intent.survival.is_none())
    };
    Ok(if successor.outer(registry).is_some_and(gives_all) {
        Tree::Superseded
    } else {
        Tree::Inherited(successor)
    })
}
