//! Looks at the top of each promised tree, and at the way there.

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

/// For all trees together.
const TIMEOUT: Duration = Duration::from_millis(2500);
const TREES_AT_ONCE: usize = 256;
const NEWS_AGE_MAX: Duration = Duration::from_hours(24);

/// Whether an inode with this policy has what an intent asks for. Removed regions do not count.
pub fn is_followed_by(cluster: &Cluster, intent: &Intent, attr: &Attr, policy: &InodePolicy) -> bool {
    let is_placed = intent.survival.as_ref().is_none_or(|survival| [attr.home, attr.placement] == [survival.group; 2]);
    is_placed && policy.covers(&intent.policy.filtered(|region| !cluster.is_removed(region)))
}

/// What has taken the path of a removed tree together with its policy, as a clone does, and lacks only the intent.
pub async fn successor_of(
    client: &Client,
    cluster: &Cluster,
    registry: &Registry,
    intent: &Intent,
) -> Result<Option<Located>> {
    let Sight::Inherited(successor) = look(client, cluster, registry, intent).await? else { return Ok(None) };
    Ok(Some(successor))
}

enum Sight {
    /// With whether the top follows the intent.
    Found(Located, bool),
    /// Its path leads nowhere.
    Removed,
    /// Something without the protection has its path.
    Replaced,
    /// Its [successor](successor_of) has its path.
    Inherited(Located),
    /// Something under another intent has its path.
    Succeeded,
}

/// What has become of the trees with intents.
#[derive(Default)]
pub(super) struct Sightings {
    /// The promises of those that exist.
    pub promises: Vec<(Holder, Promise)>,
    /// Those whose paths something unprotected has taken.
    pub replaced: Vec<Intent>,
    /// The paths of those that were removed within a day. A `mv` that copies does that too.
    pub removed: BTreeSet<String>,
    /// The paths of those that ask for less than the tree around them.
    pub exempt: BTreeSet<String>,
}

pub(super) async fn observe(client: &Client, cluster: &Cluster, registry: &Registry) -> Sightings {
    let began = Instant::now();
    let look = async |intent: &Intent| {
        let sight = timeout_at(began + TIMEOUT, look_twice(client, cluster, registry, intent, began)).await;
        (intent.clone(), sight.ok().and_then(Result::ok))
    };
    let promised = registry
        .all_intents()
        .filter(|intent| !intent.policy.regions.is_empty() || intent.state != IntentState::Removed);
    let mut sights: Vec<_> = stream::iter(promised).map(look).buffer_unordered(TREES_AT_ONCE).collect().await;
    sights.sort_by(|one, other| one.0.path.cmp(&other.0.path));

    let mut seen = Sightings::default();
    for (mut intent, sight) in sights {
        let mut promise = Promise::of_tree(&intent, registry.changed(Subject::Tree(intent.top.ino)));
        match sight {
            Some(Sight::Found(found, is_followed)) => {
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
            Some(Sight::Inherited(_)) => {
                seen.promises.push((Holder::Tree(intent), Promise { state: Some(IntentState::Applying), ..promise }))
            }
            Some(Sight::Replaced) => seen.replaced.push(intent),
            Some(Sight::Removed) if is_news(&intent, promise.since) => _ = seen.removed.insert(intent.path),
            None if intent.state != IntentState::Removed => {
                seen.promises.push((Holder::Tree(intent), Promise { state: None, ..promise }))
            }
            Some(Sight::Removed | Sight::Succeeded) | None => {}
        }
    }
    seen.replaced.dedup_by(|one, other| one.path == other.path);
    seen
}

/// Whether the end of a removed tree's promise is worth a word. The copy of a failed clone was nobody's tree.
fn is_news(intent: &Intent, changed: TimeNs) -> bool {
    let is_recent = intent.state != IntentState::Removed || age(changed).is_none_or(|age| age < NEWS_AGE_MAX);
    is_recent && !intent.policy.regions.is_empty() && !intent.path.contains("/.globalfs-")
}

/// The nearest replica may be behind the registry, so a surprise is checked with the primary.
async fn look_twice(
    client: &Client,
    cluster: &Cluster,
    registry: &Registry,
    intent: &Intent,
    began: Instant,
) -> Result<Sight> {
    let first = look(client, cluster, registry, intent).await?;
    if matches!(first, Sight::Found(_, true))
        || intent.state == IntentState::Removed
        || cluster.deleted_groups.contains(&intent.top.home)
    {
        return Ok(first);
    }
    client.fs().names().catch_up_with(intent.top, began.into_std()).await?;
    look(client, cluster, registry, intent).await
}

async fn look(client: &Client, cluster: &Cluster, registry: &Registry, intent: &Intent) -> Result<Sight> {
    let trees = client.fs().trees();
    let follows = async |attr: &Attr| {
        Result::<_>::Ok(is_followed_by(cluster, intent, attr, &client.fs().writes().inode_policy(attr.node()).await?))
    };
    if let Some(found) = trees.find(intent.top, &intent.path).await? {
        let is_followed = follows(&found.attr).await? && !found.is_misplaced();
        return Ok(Sight::Found(found, is_followed));
    }

    let successor = trees.resolve(intent.path.as_bytes()).await.ok().filter(|found| found.attr.kind == intent.top.kind);
    let Some(successor) = successor else { return Ok(Sight::Removed) };
    if registry.intent(successor.attr.ino).is_some() || intent.policy.regions.is_empty() {
        return Ok(Sight::Succeeded);
    }
    if !follows(&successor.attr).await? {
        return Ok(Sight::Replaced);
    }

    let gives_all =
        |outer: &Intent| outer.policy.covers(&intent.policy) && (outer.survival.is_some() || intent.survival.is_none());
    Ok(if successor.outer(registry).is_some_and(gives_all) { Sight::Succeeded } else { Sight::Inherited(successor) })
}
