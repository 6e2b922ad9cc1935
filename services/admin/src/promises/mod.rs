//! Makes trees follow their intents. Commands and the nodes' [`Steward`](crate::Steward) share this code.
//!
//! A *promise* is the protection that a user has asked for a tree, and an *intent* is its stored form in the registry
//! of `global`. The protection itself comes from each inode's policy and home group, which are changed inode by inode.
//! An interruption or a concurrent rename can thus leave a *stray*: an entry that does not follow its intent. (This is
//! unrelated to stray blobs.) An intent therefore becomes `Applied` only after a walk has found no stray.
//!
//! An intent holds from its *top* inode down to the next inode with an intent. Three operations build on each other:
//!
//! - *audit* walks the tree and lists the strays, and can set missing policies as it goes;
//! - *enforce* audits and sets policies, and moves the inodes of a *surviving* tree (`--survive`) into its group;
//! - *settle* enforces, waits until enough regions have the groups' logs, and records the intent's new state.

mod copies;
pub(crate) mod derive;
mod proof;
mod succession;
mod suspension;
pub(crate) mod unify;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;

use cluster::config::{Cluster, Region};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Loss;
use cluster::progress::{Counter, Progress};
use cluster::text::plain;
use fs_client::connect::{ClientOptions, client_failure, path_failure};
use fs_client::fs::{Located, Visit, Walk};
use fs_client::{Client, FileKind, GroupId, InodePolicy, MoveProgress, TreeChange, Watcher};
use health::promises::{describe, is_followed_by, some_of};
use maintenance_core::promise::Promise;
use metadata::wire::registry::{Intent, IntentState, Record, Registry, Subject};
use metadata::wire::types::{InodeId, NodeRef, TimeNs};

use crate::subvolume::quota;

/// The most passes that mend a tree. One pass can miss entries that are renamed meanwhile.
const PASSES_MAX: usize = 3;
/// The most strays that an audit lists.
const STRAYS_MAX: usize = 1000;

/// Applies intents, and tells the user what a change does to them.
#[derive(Clone, Copy)]
pub(crate) struct Enforcer<'a> {
    pub client: &'a Client,
    pub cluster: &'a Cluster,
    pub progress: &'a Progress,
}

/// What a walk has seen of a tree.
#[derive(Default)]
pub(crate) struct Audit {
    /// The groups that hold the tree's inodes, or will get its new ones.
    pub groups: BTreeSet<GroupId>,
    /// The paths of the first entries that do not follow the intent.
    pub strays: Vec<String>,
    /// The paths of the first files that follow the volume's policy in a tree of `--only`, because they have other names.
    pub linked: Vec<String>,
    /// True if inodes below the top have intents of their own.
    pub has_nested: bool,
    /// The tree leaves the volume's regions out.
    pub skips_volume: bool,
    /// The number of inodes that were moved into the group of a surviving tree.
    pub moved: u64,
    /// True if the tree has `sync`, and too few regions have the logs of its groups yet.
    pub awaits_logs: bool,
}

/// Returns a callback that shows a walk's progress on a counter.
pub(crate) fn shown(counter: &Counter) -> impl Fn(u64, u64) {
    |done, found| {
        counter.set_total(found);
        counter.set_done(done);
    }
}

impl Watcher for Enforcer<'_> {
    fn weakening(&self, old: &Intent, new: &Intent) {
        if new.survival.is_some() && new.policy.sync < old.policy.sync {
            let path = plain(&old.path);
            let sync = old.policy.sync;
            let text = format!(
                "this ends the promise of --sync {sync} for {path}: to outlive a region, its writers wait for only {}",
                new.policy.sync
            );
            return self.progress.announce(&Loss::of_promise(path, text));
        }

        // If the tree keeps `--survive`, it loses only additional regions, so the warning leaves survival out.
        let promise = |intent: &Intent| {
            Promise::of_tree(
                &Intent {
                    survival: intent.survival.clone().filter(|_| new.survival.is_none()),
                    ..intent.clone()
                },
                TimeNs(0),
            )
        };
        let [before, after] = [old, new].map(|intent| describe(self.cluster, &promise(intent)));
        let path = plain(&old.path);
        let text = format!("{path} {before} now, but this ends that promise: afterwards it {after}");
        self.progress.announce(&Loss::of_promise(path, text));
    }

    fn rejoining_volume(&self, intent: &Intent) {
        self.progress.warn(format!(
            "{} has left the volume's regions out, and is now copied to them too; --only leaves them out",
            plain(&intent.path)
        ));
    }

    fn sparing(&self, intent: &Intent) {
        let reason = if intent.policy.skips_volume {
            "has a policy with --only, and keeps that"
        } else {
            "outlives any region, and keeps what that needs"
        };
        self.progress
            .notice(format!("{} {reason}; to change it, name it", plain(&intent.path)));
    }

    fn unrecorded(&self, path: &str) {
        self.progress.warn(format!(
            "group global has no quorum, so the promise for {} stays as it was recorded: repeat this command when the \
             group is back",
            plain(path)
        ));
    }

    fn is_in_use(&self, region: u16) -> bool {
        self.cluster.numbered_region(region).is_some_and(Region::is_in_use)
    }
}

impl Enforcer<'_> {
    /// Begins a change of the tree at a path.
    pub async fn begin_change(&self, path: &str) -> Result<TreeChange<'_>> {
        let top = self
            .client
            .fs()
            .trees()
            .resolve(path.as_bytes())
            .await
            .map_err(|error| path_failure(path, error))?;
        self.client.change_tree(top, self).await.map_err(client_failure)
    }

    /// Walks a tree down to the next intents, and lists its strays. With `mends`, each inode first gets the intent's
    /// policy in addition to its own.
    pub async fn audit(&self, registry: &Registry, top: &Located, intent: &Intent, mends: bool) -> Result<Audit> {
        let fs = self.client.fs();
        let wanted = &intent.policy.filtered(|region| !self.cluster.is_removed(region));
        let audit = &RefCell::new(Audit {
            skips_volume: wanted.skips_volume,
            ..Audit::default()
        });
        // A directory passes down its path and itself.
        let check = |visit: Visit<(Arc<str>, NodeRef)>| async move {
            if let Some(nested) = registry.intent(visit.node.ino).filter(|_| visit.depth > 0)
                && (client_core::intents::is_inside(nested, &top.path) || fs.attrs().attr(visit.node).await?.nlink == 1)
            {
                audit.borrow_mut().has_nested = true;
                return Ok(None);
            }

            let attr = fs.attrs().attr(visit.node).await?;
            let mut policy = if (Walk::CONTENTS.wants)(attr.kind) {
                fs.writes().inode_policy(attr.node()).await?
            } else {
                wanted.clone()
            };
            let (parent_path, parent) = &visit.above;
            let path = visit.path_in(parent_path);
            // The parts of an upload into a nested tree of `--only` must not get this tree's regions.
            if policy.skips_volume && visit.depth > 0 && client_core::intents::is_in_upload(&path) {
                return Ok(None);
            }

            // A file's blobs may get its policy in further updates, so after an interruption the file may have the policy
            // while they do not.
            let lacks_volume = policy.skips_volume && !wanted.skips_volume;
            if mends
                && (lacks_volume
                    || !policy.covers(wanted)
                    || copies::lacks_requests(self.client, &attr, wanted).await?
                    || copies::has_surplus_requests(self.client, &attr, &policy).await?)
            {
                policy = policy.union(wanted);
                policy.skips_volume &= wanted.skips_volume;
                fs.writes().set_inode_policy(attr.node(), &policy).await?;
            }

            // Only a command sets the top of an intent, so an outdated steward cannot take copies from a tree.
            if mends && !policy.treats_volume_as(wanted, &attr) && attr.ino != intent.top.ino {
                let confined = InodePolicy {
                    skips_volume: true,
                    ..policy.clone()
                };
                // Any other top is a clone that is still being built.
                let mut names = Vec::new();
                if visit.depth > 0 {
                    names.push((*parent, visit.name.clone()));
                }
                policy.skips_volume = fs.writes().skip_volume(attr.node(), &names, &confined).await?;
            }

            // Rules of `place auto` place new directories in further groups.
            let rules = self
                .cluster
                .rules
                .iter()
                .filter(|rule| rule.directory.ino == attr.ino && intent.survival.is_none());
            let mut audit = audit.borrow_mut();
            audit.groups.extend(
                rules
                    .flat_map(|rule| rule.groups.values().copied())
                    .chain([attr.home, attr.placement]),
            );
            if !is_followed_by(self.cluster, intent, &attr, &policy) {
                if audit.strays.len() < STRAYS_MAX {
                    audit.strays.push(path.clone());
                }
            } else if wanted.skips_volume && !policy.skips_volume && audit.linked.len() < STRAYS_MAX {
                audit.linked.push(path.clone());
            }
            Ok(Some((path.into(), attr.node())))
        };

        if !wanted.is_empty() {
            let counter = self.progress.count("entries checked");
            let walked = fs
                .trees()
                .walk(
                    Walk::ALL,
                    (top.attr.node(), (top.path.as_str().into(), top.attr.node())),
                    check,
                    shown(&counter),
                )
                .await;
            walked.map_err(|error| path_failure(&top.path, error))?;
        }
        Ok(audit.take())
    }

    /// Makes a tree follow an intent, as far as that is possible. With `options`, a surviving tree is also checked on
    /// one consistent state of its group, where no concurrent rename can hide a stray.
    pub async fn enforce(&self, top: &Located, intent: &Intent, options: Option<&ClientOptions>) -> Result<Audit> {
        let change = self
            .client
            .change_tree(top.clone(), self)
            .await
            .map_err(client_failure)?;
        let Some(survival) = &intent.survival else {
            // An entry that is renamed during one pass cannot leave the volume's regions out, but can in the next.
            let mut audit = self.audit(&change.registry, top, intent, true).await?;
            for _ in 1..PASSES_MAX {
                if audit.strays.is_empty() {
                    break;
                }
                audit = self.audit(&change.registry, top, intent, true).await?;
            }
            return Ok(audit);
        };
        let group = self.cluster.group(&self.cluster.group_name(survival.group))?;

        let mut moved = 0;
        let mut passes = 0;
        loop {
            let mut audit = self.audit(&change.registry, top, intent, true).await?;
            if let Some(options) = options.filter(|_| audit.strays.is_empty() && top.attr.kind == FileKind::Directory) {
                audit.strays = self.strays_in_one_state(options, group, &change, intent).await?;
            }
            if audit.strays.is_empty() || passes == PASSES_MAX {
                if moved > 0 {
                    quota::follow_moves(self.client, self.cluster, group).await?;
                }
                return Ok(Audit { moved, ..audit });
            }

            let counter = self.progress.count("entries");
            let gathered = change
                .gather(group.id, |MoveProgress { done, found, .. }| {
                    shown(&counter)(done, found)
                })
                .await;
            moved += gathered.map_err(|error| path_failure(&top.path, error))?.moved;
            passes += 1;
        }
    }

    /// Enforces the recorded intent of a tree, and records the result.
    pub async fn settle(&self, top: InodeId, options: Option<&ClientOptions>) -> Result<Audit> {
        let registry = self.client.registry().await.map_err(client_failure)?;
        let Some(intent) = registry.intent(top) else {
            return Ok(Audit::default());
        };
        let found = self
            .client
            .fs()
            .trees()
            .find(intent.top, &intent.path)
            .await
            .map_err(client_failure)?;
        let Some(found) = found else {
            return Ok(Audit::default());
        };
        let found = self.search(found).await.map_err(client_failure)?;

        let mut audit = self.enforce(&found, intent, options).await?;
        audit.awaits_logs = audit.strays.is_empty() && !self.have_logs_spread(intent, &audit.groups).await;
        let state = match audit.strays.first() {
            Some(stray) => IntentState::Blocked(stray.clone()),
            None if audit.awaits_logs => IntentState::Applying,
            None => IntentState::Applied,
        };

        // Find the top again, because enforcing may have moved it to another group.
        let moved = self
            .client
            .fs()
            .trees()
            .find(intent.top, &found.path)
            .await
            .map_err(client_failure)?;
        self.revise(
            intent,
            Intent {
                state,
                groups: audit.groups.clone(),
                ..relocated(intent, &moved.unwrap_or(found))
            },
        )
        .await?;
        Ok(audit)
    }

    /// Settles all intents that a change has written, which `rewritten` names by their tops.
    pub async fn settle_all(&self, rewritten: impl IntoIterator<Item = InodeId>) -> Result {
        for top in rewritten {
            let audit = self.settle(top, None).await?;
            if !audit.linked.is_empty() {
                self.progress.warn(format!(
                    "these files are still copied to the volume's regions, because they also have names outside trees of --only: {}",
                    some_of(audit.linked.iter().map(|path| plain(path)))
                ));
            }
            if audit.skips_volume
                && let Some(stray) = audit.strays.first()
            {
                let problem = format!(
                    "{} does not have the policy yet, perhaps because it keeps being renamed: the nodes continue, and `globalfs doctor` ends with 0 when it has",
                    plain(stray)
                );
                return Err(Failure::new(ErrorKind::Incomplete, problem));
            }
            // Until enough regions have the logs, a failover could discard the change itself, so report no success.
            if audit.awaits_logs {
                let problem = "the change is made, but has not reached enough regions to outlive this one: the nodes \
                               continue, and `globalfs doctor` ends with 0 when it has";
                return Err(Failure::new(ErrorKind::Incomplete, problem));
            }
        }
        Ok(())
    }

    /// Replaces the intent `seen` by `next` with a compare-and-swap, unless a command has asked for something else
    /// meanwhile.
    pub async fn revise(&self, seen: &Intent, next: Intent) -> Result {
        loop {
            let registry = self.client.registry().await.map_err(client_failure)?;
            let Some(next) = registry
                .intent(seen.top.ino)
                .and_then(|present| merged(seen, present, next.clone()))
            else {
                return Ok(());
            };
            let version = registry.version_of(Subject::Tree(seen.top.ino));
            if self
                .client
                .fs()
                .trees()
                .record(Record::Tree(next), Some(version))
                .await
                .map_err(client_failure)?
            {
                return Ok(());
            }
        }
    }
}

/// Returns the intent with the present home, path and ancestor groups of its top.
pub(crate) fn relocated(intent: &Intent, found: &Located) -> Intent {
    let groups_above = if found.is_misplaced() {
        intent.groups_above.clone()
    } else {
        found.groups_above()
    };
    Intent {
        top: found.attr.node(),
        path: found.path.clone(),
        groups_above,
        ..intent.clone()
    }
}

/// Merges the change from `seen` to `next` with a concurrent change from `seen` to `present`. Returns `None` if nothing
/// is to be written: the user has asked for another protection, the intent was set back to `Applying`, or the result
/// equals `present`.
fn merged(seen: &Intent, present: &Intent, mut next: Intent) -> Option<Intent> {
    let is_reopened = present.state == IntentState::Applying && seen.state != IntentState::Applying;
    if next.state == seen.state {
        next.state = present.state.clone();
    }
    next.groups.extend(present.groups.difference(&seen.groups));
    ((&present.policy, &present.survival) == (&seen.policy, &seen.survival) && !is_reopened && next != *present)
        .then_some(next)
}

#[cfg(test)]
mod tests {
    use client_core::intents;

    use super::*;

    #[test]
    fn result_of_a_walk_never_overwrites_a_later_wish() {
        let seen = intents::inherited(
            NodeRef {
                ino: InodeId(5),
                kind: FileKind::Directory,
                home: GroupId(1),
            },
            "/a",
            None,
        );
        let applied = Intent {
            state: IntentState::Applied,
            groups: [GroupId(2)].into(),
            ..seen.clone()
        };
        assert_eq!(merged(&seen, &seen, applied.clone()), Some(applied.clone()));

        let widened = intents::with_policy(
            &seen,
            InodePolicy {
                regions: vec![1],
                sync: 0,
                skips_volume: false,
            },
        );
        assert_eq!(merged(&seen, &widened, applied.clone()), None);
        assert_eq!(merged(&applied, &seen, applied.clone()), None, "it was reopened");

        let joined = intents::placed_on(&seen, GroupId(3));
        assert_eq!(
            merged(&seen, &joined, applied).map(|next| next.groups),
            Some([GroupId(2), GroupId(3)].into())
        );
    }
}
