//! The [data policies](metadata::wire::copies::InodePolicy) of whole trees.
//!
//! Each inode stores its own policy, so a change visits the whole tree. The *intent*, which records the protection that
//! was asked for a tree, is rewritten before the tree's inodes. A nested tree that was itself asked to outlive any
//! region is *shielded*: a change of a directory above it may add regions, but drops only those that are out of use.
//! Nor does such a change add regions to a nested tree that leaves the volume's regions out: its contents must stay where
//! they were asked to be.

use std::collections::BTreeSet;
use std::sync::Arc;

use client_core::intents::{self, is_inside};
use futures::TryFutureExt;
use metadata::wire::copies::InodePolicy;
use metadata::wire::registry::{Intent, Subject};
use metadata::wire::types::{FileKind, NodeRef};
use parking_lot::Mutex;

use super::links::WeakenedLinks;
use super::paths::root;
use super::{Client, TreeChange};
use crate::error::Result;
use crate::fs::{Visit, Walk};

/// How much of a change reaches an inode, from the most to the least.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reach {
    /// All of it.
    Whole,
    /// The inode is in a shielded tree.
    Shielded,
    /// The inode is in a tree that leaves the volume's regions out. It only loses regions that are out of use.
    Confined,
}

impl Reach {
    /// What a nested tree lets through.
    fn of(nested: &Intent) -> Reach {
        if nested.policy.skips_volume {
            Reach::Confined
        } else if intents::is_shielded(nested) {
            Reach::Shielded
        } else {
            Reach::Whole
        }
    }
}

/// The directory of an inode that a change visits.
#[derive(Clone)]
struct Parent {
    node: NodeRef,
    path: Arc<str>,
    reach: Reach,
}

impl Client {
    /// The own data policy of a file or directory.
    pub async fn policy(&self, path: &str) -> Result<InodePolicy> {
        Ok(self.fs.writes().inode_policy(self.walk(path).await?.node()).await?)
    }

    /// Sets the own data policy of a file, or of a directory and all below it. A tree below it that is to outlive any
    /// region only gains regions, and one that leaves the volume's regions out stays as it is. Returns the number of inodes;
    /// `report` gets those done and found so far. After a failure, another call sets the rest.
    pub async fn set_policy(&self, path: &str, policy: &InodePolicy, report: impl FnMut(u64, u64)) -> Result<u64> {
        self.change_policy(path, |_| policy.clone(), report).await
    }

    /// As [`Client::set_policy`], with a policy for each inode that `change` derives from its present one.
    pub async fn change_policy(
        &self,
        path: &str,
        change: impl Fn(&InodePolicy) -> InodePolicy + Sync,
        report: impl FnMut(u64, u64),
    ) -> Result<u64> {
        self.change_own_tree(path).await?.set_policies(&change, report).await
    }

    /// The directories whose own data policy is not their parent's, at most `depth` levels below the root.
    /// Checks no permissions.
    pub async fn policies(&self, depth: usize) -> Result<Vec<(String, InodePolicy)>> {
        let found = &Mutex::new(Vec::new());
        let compare = |visit: Visit<Arc<(String, InodePolicy)>>| async move {
            let (parent_path, parent_policy) = &*visit.above;
            let path = visit.path_in(parent_path);
            let policy = self.fs.writes().inode_policy(visit.node).await?;
            if policy != *parent_policy {
                found.lock().push((path.clone(), policy.clone()));
            }
            Ok((visit.depth < depth).then(|| Arc::new((path, policy))))
        };
        let above = Arc::new(("/".to_owned(), InodePolicy::default()));
        self.fs
            .trees()
            .walk(Walk::DIRECTORIES, (root(), above), compare, |_, _| {})
            .await?;

        let mut found = std::mem::take(&mut *found.lock());
        found.sort_by(|one, other| one.0.cmp(&other.0));
        Ok(found)
    }
}

impl TreeChange<'_> {
    /// Changes the intents and the policies at and below the top, and returns the number of inodes.
    pub async fn set_policies(
        &self,
        change: &(dyn Fn(&InodePolicy) -> InodePolicy + Sync),
        mut report: impl FnMut(u64, u64),
    ) -> Result<u64> {
        let fs = &self.client.fs;
        let top = self.top.attr.node();
        let old = &self.intent();
        self.rewrite(old, intents::with_policy(old, change(&old.policy)))
            .await?;

        // If the change clears a directory's policy, the top is cleared last. After an interruption, the top's policy
        // then shows that inodes below it may still have theirs.
        let is_cleared = top.kind == FileKind::Directory && change(&fs.writes().inode_policy(top).await?).is_empty();
        // A second walk then finds the entries that were created in the top meanwhile. It skips those in this set.
        let visited_children = &Mutex::new(BTreeSet::new());
        let links = &WeakenedLinks::default();
        // A visit returns the context for the inode's entries, or `None` to skip them.
        let set = |visit: Visit<Parent>| async move {
            let Visit { node, depth, .. } = visit;
            let parent = &visit.above;
            let path = visit.path_in(&parent.path);
            if is_cleared && depth == 0 {
                // Both walks only pass through the top, which is cleared between them.
                return Ok(Some(visit.above));
            }
            if is_cleared && depth == 1 {
                let is_first_visit = visited_children.lock().insert(node.ino);
                if !is_first_visit {
                    return Ok(None);
                }
            }

            let mut nested = self.registry.intent(node.ino).filter(|_| depth > 0);
            // The intent of a file with several names belongs to the name for which it was given.
            if nested.is_some_and(|intent| !is_inside(intent, &self.top.path)) && fs.attrs().attr(node).await?.nlink > 1
            {
                nested = None;
            }
            let reach = nested.map_or(Reach::Whole, Reach::of).max(parent.reach);
            let next = |old: &InodePolicy| self.policy_within(reach, old, change(old));
            if let Some(nested) = nested {
                let nested = Intent {
                    path: path.clone(),
                    ..nested.clone()
                };
                if next(&nested.policy) != change(&nested.policy) {
                    self.watcher.sparing(&nested);
                }
                self.rewrite(&nested, intents::with_policy(&nested, next(&nested.policy)))
                    .await?;
            }

            let present = fs.writes().inode_policy(node).await?;
            if present.skips_volume && depth > 0 && intents::is_in_upload(&path) {
                return Ok(None);
            }
            let mut policy = next(&present);
            let mut names = Vec::new();
            if depth > 0 {
                names.push((parent.node, visit.name.clone()));
            }
            if node.kind == FileKind::File && fs.attrs().attr(node).await?.nlink > 1 {
                // Until its other names are known, such a file only gains.
                links.note(node, &names, &policy);
                policy = policy.union(&present);
                policy.skips_volume &= present.skips_volume;
            }
            self.note_dropped(&present, &policy);
            if present.skips_volume || !policy.skips_volume {
                fs.writes().set_inode_policy(node, &policy).await?;
            } else if !fs.writes().skip_volume(node, &names, &policy).await? {
                // It has got another name since it was listed. If that is in this tree, the audit finds it there.
                return Ok(None);
            }
            Ok(Some(Parent {
                node,
                path: path.into(),
                reach,
            }))
        };

        let above_top = Parent {
            node: top,
            path: self.top.path.as_str().into(),
            reach: Reach::Whole,
        };
        let start = (top, above_top);
        let done = fs.trees().walk(Walk::CONTENTS, start.clone(), set, &mut report).await?;
        // Later this also has the other trees that are reopened.
        let reached = self.rewritten();
        self.weaken_links(links, &reached).await?;
        if is_cleared {
            self.note_dropped(&fs.writes().inode_policy(top).await?, &InodePolicy::default());
            fs.writes().set_inode_policy(top, &InodePolicy::default()).await?;
            // Entries that were created in the top meanwhile have inherited its old policy. This walk visits only
            // those.
            fs.trees().walk(Walk::CONTENTS, start, set, |_, _| {}).await?;
            self.weaken_links(links, &reached).await?;
        }
        Ok(done)
    }

    /// Erases the intent of a part of a tree that leaves the volume's regions out. With an intent, the part would take that
    /// choice along to any other place.
    pub async fn dissolve(&self, part: &Intent) -> Result<()> {
        let erasing = self.client.fs.trees().erase(Subject::Tree(part.top.ino), None);
        self.record_if_possible(part, erasing.map_ok(drop)).await
    }

    /// The policy that an inode gets when the command asks to change `old` to `new`.
    fn policy_within(&self, reach: Reach, old: &InodePolicy, new: InodePolicy) -> InodePolicy {
        match reach {
            Reach::Whole => new,
            Reach::Shielded => intents::shielded_policy(old, &new, |region| self.watcher.is_in_use(region)),
            Reach::Confined => old.filtered(|region| new.regions.contains(&region) || self.watcher.is_in_use(region)),
        }
    }

    /// Adds to `dropped` the regions that `new` lacks, and the old `sync` if `new` lowers it.
    pub(super) fn note_dropped(&self, old: &InodePolicy, new: &InodePolicy) {
        let sync = if new.sync < old.sync { old.sync } else { 0 };
        let mut dropped = self.dropped.lock();
        *dropped = dropped.union(&InodePolicy {
            sync,
            ..old.filtered(|region| !new.regions.contains(&region))
        });
    }
}
