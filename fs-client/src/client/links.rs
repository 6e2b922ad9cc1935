//! Weakens the data policy of files with several names.
//!
//! Such a file has the policies of all its names, but does not know where they are. So a change of one tree cannot tell
//! by itself what the file may lose.
//!
//! The rule: while the tree is walked, the file only gains. Afterwards the other trees with an intent are searched for
//! its names, and it loses only what none of them asks for. An interruption at any point leaves it too much, and never
//! too little. Directories without an intent follow the volume's policy and cannot be searched, so the file leaves the
//! volume's regions out only if all its names were met in trees that do so.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use client_core::intents;
use futures::{StreamExt, TryStreamExt, stream};
use metadata::wire::copies::InodePolicy;
use metadata::wire::moves::MOVED_NAMES_MAX;
use metadata::wire::registry::{Intent, IntentState};
use metadata::wire::types::{InodeId, NodeRef};
use multicast::DESTINATIONS_MAX;
use parking_lot::Mutex;

use super::TreeChange;
use crate::errno::Errno;
use crate::error::{Error, Result};
use crate::fs::{Visit, Walk};

/// The files with several names that a walk has met.
#[derive(Default)]
pub(super) struct WeakenedLinks(Mutex<BTreeMap<InodeId, LinkedFile>>);

struct LinkedFile {
    node: NodeRef,
    /// What the names that were found so far ask for.
    wanted: InodePolicy,
    /// Its names in the changed tree, and in others that leave the volume's regions out.
    names: Vec<(NodeRef, Bytes)>,
}

impl WeakenedLinks {
    /// Records what one name in the changed tree asks for.
    pub(super) fn note(&self, node: NodeRef, names: &[(NodeRef, Bytes)], policy: &InodePolicy) {
        let mut files = self.0.lock();
        let file = files.entry(node.ino).or_insert_with(|| LinkedFile {
            node,
            wanted: policy.clone(),
            names: Vec::new(),
        });
        file.wanted = file.wanted.union(policy);
        file.wanted.skips_volume &= policy.skips_volume;
        file.names.extend_from_slice(names);
    }

    /// Records the policy of another tree, if the inode with a name there is one of these files.
    fn note_elsewhere(&self, visit: &Visit<NodeRef>, policy: &InodePolicy) {
        if let Some(file) = self.0.lock().get_mut(&visit.node.ino) {
            file.wanted = file.wanted.union(policy);
            let name = (visit.above, visit.name.clone());
            if policy.skips_volume && visit.depth > 0 && !file.names.contains(&name) {
                file.names.push(name);
            }
        }
    }

    fn take(&self) -> Vec<LinkedFile> {
        std::mem::take(&mut *self.0.lock()).into_values().collect()
    }

    fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Whether a name below this policy would keep any file from losing something, or let it leave the volume's regions out.
    fn is_any_affected_by(&self, policy: &InodePolicy) -> bool {
        let files = self.0.lock();
        let mut wanted = files.values().map(|file| &file.wanted);
        wanted.any(|wanted| !wanted.covers(policy) || (wanted.skips_volume && policy.skips_volume))
    }
}

/// Whether one update can check all these names of a file.
fn fits_one_update(file: NodeRef, names: &[(NodeRef, Bytes)]) -> bool {
    let mut groups = BTreeSet::from([file.home]);
    groups.extend(names.iter().map(|(directory, _)| directory.home));
    (1..=MOVED_NAMES_MAX).contains(&names.len()) && groups.len() <= DESTINATIONS_MAX
}

impl TreeChange<'_> {
    /// Takes from each of the files what none of its names asks for. `reached` has the tops of the nested intents that
    /// the walk has changed.
    pub(super) async fn weaken_links(&self, links: &WeakenedLinks, reached: &BTreeSet<InodeId>) -> Result<()> {
        let checks = stream::iter(links.take()).map(|file| self.note_if_weakened(file, links));
        checks
            .buffer_unordered(Walk::CONTENTS.at_once)
            .try_collect::<()>()
            .await?;

        // The walk has seen the names in the trees that this change reaches.
        let mut skipped = reached.clone();
        skipped.insert(self.top.attr.ino);
        // Other commands may make promises meanwhile, so the search goes on until the registry has no further one.
        let mut searched = BTreeMap::new();
        while !links.is_empty() {
            let registry = self.client.registry().await?;
            let mut unsearched = Vec::from_iter(registry.intents());
            unsearched.retain(|intent| {
                let top = intent.top.ino;
                let is_known = skipped.contains(&top) || searched.get(&top) == Some(&intent.policy);
                !is_known && links.is_any_affected_by(&intent.policy)
            });
            if unsearched.is_empty() {
                break;
            }

            for intent in unsearched {
                self.search_for_names(intent, links).await?;
                self.reopen(intent).await?;
                searched.insert(intent.top.ino, intent.policy.clone());
            }
        }

        let changes = stream::iter(links.take()).map(|file| self.weaken(file));
        changes.buffer_unordered(Walk::CONTENTS.at_once).try_collect().await
    }

    /// Keeps a file in `links` only if it is to lose something.
    async fn note_if_weakened(&self, file: LinkedFile, links: &WeakenedLinks) -> Result<()> {
        match self.client.fs.writes().inode_policy(file.node).await {
            Ok(present) if !file.wanted.covers(&present) || file.wanted.skips_volume != present.skips_volume => {
                links.0.lock().insert(file.node.ino, file);
            }
            Ok(_) | Err(Errno::ESTALE | Errno::ENOENT) => {}
            Err(errno) => return Err(errno.into()),
        }
        Ok(())
    }

    /// Adds the policy of another tree to each of the files that has a name there.
    async fn search_for_names(&self, intent: &Intent, links: &WeakenedLinks) -> Result<()> {
        let trees = self.client.fs.trees();
        let Some(top) = trees.find(intent.top, &intent.path).await? else {
            return Ok(());
        };
        let look = |visit: Visit<NodeRef>| {
            if visit.depth > 0 && self.begins_other_tree(visit.node, &top.path) {
                return std::future::ready(Ok(None));
            }
            links.note_elsewhere(&visit, &intent.policy);
            std::future::ready(Ok(Some(visit.node)))
        };
        let top_node = top.attr.node();
        trees
            .walk(Walk::CONTENTS, (top_node, top_node), look, |_, _| {})
            .await?;
        Ok(())
    }

    /// Whether the intent of the tree at `path` ends at this inode below it.
    fn begins_other_tree(&self, node: NodeRef, path: &str) -> bool {
        // The registry is from before this change, which may give its top the first intent.
        if node.ino == self.top.attr.ino {
            return intents::is_inside(&self.intent(), path);
        }
        let nested = self.registry.intent(node.ino);
        nested.is_some_and(|nested| intents::is_inside(nested, path))
    }

    /// Has a tree checked again after this change, or by the nodes if that is interrupted. A rename into the tree may
    /// have hidden a name from the search.
    async fn reopen(&self, intent: &Intent) -> Result<()> {
        if intent.state != IntentState::Applied {
            return Ok(());
        }
        let reopened = Intent {
            state: IntentState::Applying,
            ..intent.clone()
        };
        match self.rewrite(intent, reopened).await {
            // On `EBUSY` another command has changed the intent, and that command also applies it.
            Ok(()) | Err(Error::Posix(Errno::EBUSY)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn weaken(&self, LinkedFile { node, wanted, names }: LinkedFile) -> Result<()> {
        let writes = self.client.fs.writes();
        let weakening = async {
            let present = writes.inode_policy(node).await?;
            // Nothing is added here, because an intent may still name a region that has been removed.
            let policy = InodePolicy {
                regions: present.regions.clone(),
                sync: present.sync.min(wanted.sync),
                skips_volume: wanted.skips_volume,
            };
            let policy = policy.filtered(|region| wanted.regions.contains(&region));

            self.note_dropped(&present, &policy);
            let is_leaving_volume = policy.skips_volume && !present.skips_volume;
            if is_leaving_volume && fits_one_update(node, &names) && writes.skip_volume(node, &names, &policy).await? {
                return Ok(());
            }
            // With a name elsewhere, the file goes on following the volume's policy.
            writes.set_inode_policy(node, &policy).await
        };
        match weakening.await {
            Ok(()) | Err(Errno::ESTALE | Errno::ENOENT) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }
}
