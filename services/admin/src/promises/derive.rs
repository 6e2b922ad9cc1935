//! Records the intents of trees that an earlier release has protected, from their directories' policies and groups.

use std::cell::RefCell;
use std::sync::Arc;

use client_core::intents;
use cluster::config::Cluster;
use cluster::error::Result;
use cluster::text::plain;
use fs_client::connect::client_failure;
use fs_client::fs::{Visit, Walk};
use fs_client::{Attr, InodePolicy};
use metadata::wire::registry::{Entry, Intent, IntentState, Record, Survival};
use metadata::wire::types::{InodeId, TimeNs};

use super::{Enforcer, relocated, shown};

/// The intent that begins at a directory, if any. `marked` are the regions of its group's `--survive`.
fn guess(dir: &Attr, path: &str, policy: InodePolicy, marked: Vec<u16>, outer: Option<&Intent>) -> Option<Intent> {
    let inherited = intents::inherited(dir.node(), path, outer);
    let is_inside = inherited.survival.as_ref().is_some_and(|survival| survival.group == dir.home);
    if !marked.is_empty() && policy.sync > 0 && !is_inside {
        return Some(Intent {
            policy,
            survival: Some(Survival { regions: marked, group: dir.home, is_inherited: false }),
            ..inherited
        });
    }

    // A weaker directory may have been asked for, or moved in. Only its owner knows, so the audit is to report it.
    let policy = policy.union(&inherited.policy);
    (policy != inherited.policy).then_some(Intent { policy, ..inherited })
}

fn marked_regions(cluster: &Cluster, dir: &Attr) -> Vec<u16> {
    let names = cluster.groups.iter().filter(|group| group.id == dir.home).flat_map(|group| &group.survives);
    let known = || cluster.regions.iter().chain(&cluster.removed_regions);
    names.filter_map(|name| Some(known().find(|region| region.name == *name)?.number)).collect()
}

impl Enforcer<'_> {
    /// Walks all directories, unless that was done. It changes no file.
    pub(crate) async fn derive(&self) -> Result {
        let Enforcer { client, cluster, progress } = *self;
        let trees = client.fs().trees();
        let registry = &client.registry().await.map_err(client_failure)?;
        if health::promises::is_derived(cluster, registry) {
            return Ok(());
        }

        let found = &RefCell::new(Vec::new());
        let look = |visit: Visit<(Arc<str>, Option<Arc<Intent>>, bool)>| async move {
            let path = visit.path_in(&visit.above.0);
            let (_, outer, is_below_mark) = visit.above;
            let dir = client.fs().attrs().attr(visit.node).await?;
            let policy = client.fs().writes().inode_policy(dir.node()).await?;
            let marked = marked_regions(cluster, &dir);
            let is_marked = !marked.is_empty();
            if is_marked && !is_below_mark && policy.sync == 0 {
                progress.warn(format!("{} is in a group of --survive, but does not outlive a region: repeat `globalfs place set --survive` if it should", plain(&path)));
            }

            let recorded = registry.intent(dir.ino).cloned();
            let guessed = guess(&dir, &path, policy, marked, outer.as_deref()).filter(|_| recorded.is_none());
            found.borrow_mut().extend(guessed.clone());
            Ok(Some((path.into(), recorded.or(guessed).map(Arc::new).or(outer), is_marked)))
        };
        let root = client.fs().table().directory(InodeId::ROOT);
        trees
            .walk(Walk::DIRECTORIES, (root, ("/".into(), None, false)), look, shown(&progress.count("directories")))
            .await
            .map_err(client_failure)?;

        // Each audit must end at the intents below its tree.
        let found = found.take();
        let mut future = (**registry).clone();
        for record in found.iter().cloned().map(Record::Tree) {
            future.entries.insert(record.subject(), Entry { version: 0, changed: TimeNs(0), record });
        }
        for intent in found {
            let Some(top) = trees.find(intent.top, &intent.path).await.map_err(client_failure)? else { continue };
            let audit = self.audit(&future, &top, &intent, false).await?;
            let state = audit.strays.into_iter().next().map_or(IntentState::Applied, IntentState::Disputed);
            trees
                .record(Record::Tree(Intent { state, groups: audit.groups, ..relocated(&intent, &top) }), Some(0))
                .await
                .map_err(client_failure)?;
        }

        for group in &cluster.groups {
            let regions = trees.group_policy(group.id).await.map_err(client_failure)?;
            trees.note_group_policy(group.id, &regions, &[].into()).await.map_err(client_failure)?;
        }
        trees.record(Record::Derivation, None).await.map(drop).map_err(client_failure)
    }
}

#[cfg(test)]
mod tests {
    use fs_client::{FileKind, GroupId};
    use metadata::wire::types::NodeRef;

    use super::*;

    fn below(outer: Option<&Intent>, regions: &[u16], sync: u8, marked: &[u16]) -> Option<Intent> {
        let dir = Attr::blank(NodeRef { ino: InodeId(7), kind: FileKind::Directory, home: GroupId(3) });
        guess(&dir, "/d", InodePolicy { regions: regions.to_vec(), sync }, marked.to_vec(), outer)
    }

    #[test]
    fn intent_begins_where_the_policy_changes() {
        let copied = below(None, &[0, 1], 0, &[]);
        assert_eq!(copied.as_ref().map(|intent| intent.policy.regions.len()), Some(2));
        assert_eq!(below(None, &[], 0, &[]), None);
        assert_eq!(below(copied.as_ref(), &[0, 1], 0, &[]), None);
        assert_eq!(below(copied.as_ref(), &[], 0, &[]), None, "a gap is no exemption");
    }

    #[test]
    fn surviving_tree_has_gaps_and_no_exemptions() {
        let tree = below(None, &[0, 1, 2], 1, &[1, 0, 2]);
        assert!(tree.as_ref().is_some_and(intents::is_shielded));
        assert_eq!(below(tree.as_ref(), &[0, 1, 2], 1, &[1, 0, 2]), None);
        assert_eq!(below(tree.as_ref(), &[0], 0, &[1, 0, 2]), None);
    }
}
