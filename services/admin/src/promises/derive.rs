//! Derives the intents of trees that were protected by a release without a registry.
//!
//! An *intent* is the stored form of a tree's promise. Earlier releases only set policies on inodes and placed them in
//! groups, so what the user asked for has to be inferred from those, once, after the upgrade. An intent begins at each
//! directory that is better protected than the tree around it.
//!
//! An entry with less protection than its tree may be deliberate. The intent is then recorded as `Disputed`, so that
//! the gap is reported but not repaired.

use std::cell::RefCell;
use std::sync::Arc;

use client_core::intents;
use cluster::config::Cluster;
use cluster::error::Result;
use cluster::text::plain;
use fs_client::connect::client_failure;
use fs_client::fs::{Visit, Walk};
use fs_client::{Attr, InodePolicy};
use metadata::wire::registry::{Intent, IntentState, Record, Survival};
use metadata::wire::types::InodeId;

use super::unify::with_intents;
use super::{Enforcer, relocated, shown};

/// Returns the intent that begins at a directory, if any. `marked` are the `--survive` regions of the directory's
/// group, and `outer` is the intent of the tree around it.
fn infer(dir: &Attr, path: &str, policy: InodePolicy, marked: Vec<u16>, outer: Option<&Intent>) -> Option<Intent> {
    let inherited = intents::inherited(dir.node(), path, outer);
    let is_inside = inherited
        .survival
        .as_ref()
        .is_some_and(|survival| survival.group == dir.home);
    if !marked.is_empty() && policy.sync > 0 && !is_inside {
        return Some(Intent {
            policy,
            survival: Some(Survival {
                regions: marked,
                group: dir.home,
                is_inherited: false,
            }),
            ..inherited
        });
    }

    // A weaker policy than the outer one may have been asked for, or the directory may have been moved in. Only its
    // owner knows, so it gets no exemption, and the audit reports it.
    let policy = policy.union(&inherited.policy);
    (policy != inherited.policy).then_some(Intent { policy, ..inherited })
}

/// Returns the numbers of the regions that `--survive` has named for the directory's group.
fn marked_regions(cluster: &Cluster, dir: &Attr) -> Vec<u16> {
    let names = cluster
        .groups
        .iter()
        .filter(|group| group.id == dir.home)
        .flat_map(|group| &group.survives);
    let known = || cluster.regions.iter().chain(&cluster.removed_regions);
    names
        .filter_map(|name| Some(known().find(|region| region.name == *name)?.number))
        .collect()
}

impl Enforcer<'_> {
    /// Walks all directories and records their intents, unless that was done before. It changes no file.
    pub(crate) async fn derive(&self) -> Result {
        let Enforcer {
            client,
            cluster,
            progress,
        } = *self;
        let trees = client.fs().trees();
        let registry = &client.registry().await.map_err(client_failure)?;
        if health::promises::is_derived(cluster, registry) {
            return Ok(());
        }

        // The walk happens only once. A replica that is still replaying its log would hide directories from it.
        for group in &cluster.groups {
            client.catch_up_with(group.id).await.map_err(client_failure)?;
        }

        let found = &RefCell::new(Vec::new());
        // A directory passes down its path, the intent that governs it, and whether its group is one of `--survive`.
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
            let inferred = infer(&dir, &path, policy, marked, outer.as_deref()).filter(|_| recorded.is_none());
            found.borrow_mut().extend(inferred.clone());
            Ok(Some((
                path.into(),
                recorded.or(inferred).map(Arc::new).or(outer),
                is_marked,
            )))
        };
        let root = client.fs().table().directory(InodeId::ROOT);
        trees
            .walk(
                Walk::DIRECTORIES,
                (root, ("/".into(), None, false)),
                look,
                shown(&progress.count("directories")),
            )
            .await
            .map_err(client_failure)?;

        // Each audit must stop at the intents below its tree. Those are not recorded yet, so the audits use a copy of
        // the registry that has them all.
        let found = found.take();
        let future = with_intents(registry, &found);
        for intent in found {
            let Some(top) = trees.find(intent.top, &intent.path).await.map_err(client_failure)? else {
                continue;
            };
            // With `false`, the audit changes nothing. It lists the *strays*: the entries that do not follow the
            // intent.
            let audit = self.audit(&future, &top, &intent, false).await?;
            let state = audit
                .strays
                .into_iter()
                .next()
                .map_or(IntentState::Applied, IntentState::Disputed);
            trees
                .record(
                    Record::Tree(Intent {
                        state,
                        groups: audit.groups,
                        ..relocated(&intent, &top)
                    }),
                    Some(0),
                )
                .await
                .map_err(client_failure)?;
        }

        // This marker comes last, so that an interrupted derivation is repeated.
        trees
            .record(Record::Derivation, None)
            .await
            .map(drop)
            .map_err(client_failure)
    }
}

#[cfg(test)]
mod tests {
    use fs_client::{FileKind, GroupId};
    use metadata::wire::types::NodeRef;

    use super::*;

    fn below(outer: Option<&Intent>, regions: &[u16], sync: u8, marked: &[u16]) -> Option<Intent> {
        let dir = Attr::blank(NodeRef {
            ino: InodeId(7),
            kind: FileKind::Directory,
            home: GroupId(3),
        });
        infer(
            &dir,
            "/d",
            InodePolicy {
                regions: regions.to_vec(),
                sync,
                skips_volume: false,
            },
            marked.to_vec(),
            outer,
        )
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
