//! Gives the result of a clone or restore the protection of its target path.
//!
//! The copy is created in the groups of its source and shares the source's blobs, so at first it may lack what was
//! promised for the target. It gets that protection while it is still in its staging directory, before it is renamed
//! into place.
//!
//! An *intent* is the stored form of a tree's promise, and is keyed by the inode at the tree's top. The copy has new
//! inodes, so intents and the rules of `place auto` must be passed on to them. A *successor* is a directory of the
//! copy, and its *predecessors* are the old directories whose settings it may take over.

use std::path::Path;

use client_core::intents;
use cluster::config::Cluster;
use cluster::config::topology::{RuleEntry, Topology};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::text::{plain, plain_path};
use fs_client::GroupId;
use fs_client::connect::members::Members;
use fs_client::connect::{client_failure, topology};
use fs_client::fs::Located;
use metadata::wire::registry::{Intent, IntentState, Record, Subject};
use metadata::wire::types::{FileKind, InodeId, NodeRef};

use super::Job;
use crate::history::tree_copy::{COPY, Successor, Totals};
use crate::promises::{Audit, Enforcer, relocated};
use crate::spread::vital_region;

impl Job<'_> {
    fn enforcer(&self) -> Enforcer<'_> {
        Enforcer {
            client: self.client,
            cluster: self.cluster,
            progress: self.progress,
        }
    }

    /// Returns the directories whose settings a successor may take over, in order of preference: the directory that it
    /// replaces, then its source if that is restored to its own path.
    fn predecessors(&self, successor: &Successor) -> impl Iterator<Item = InodeId> {
        successor
            .replaced
            .into_iter()
            .chain((self.plan.source == self.plan.target).then_some(successor.source))
    }

    /// Protects the copy in each staging directory.
    pub(super) async fn protect(&self, staging_dirs: &[NodeRef], totals: &Totals) -> Result {
        let trees = self.client.fs().trees();
        self.pass_intents(&totals.successors).await?;
        self.pass_rules(&totals.successors).await?;

        let registry = trees.registry().await.map_err(client_failure)?;
        for staging_dir in staging_dirs {
            let copy = self.copy_in(*staging_dir).await.map_err(|error| self.failure(error))?;
            // A copy without an intent of its own must follow the intent of the tree around it.
            if let Some(outer) = copy
                .outer(&registry)
                .filter(|_| registry.intent(copy.attr.ino).is_none())
            {
                let audit = self.require_no_strays(self.enforcer().enforce(&copy, outer, None).await?)?;
                trees
                    .note_groups(*staging_dir, &audit.groups)
                    .await
                    .map_err(client_failure)?;
            }

            // Look the copy up again, because enforcing an intent may have moved it to another group.
            let copy = self.copy_in(*staging_dir).await.map_err(|error| self.failure(error))?;
            if totals.has_sync {
                self.enforcer().await_synced(&copy).await?;
            }
        }
        Ok(())
    }

    /// Looks up the copy in a staging directory. The result carries the target path, which the copy does not have yet.
    async fn copy_in(&self, staging_dir: NodeRef) -> fs_client::Result<Located> {
        let fs = self.client.fs();
        let dir = fs.attrs().attr(staging_dir).await?;
        let above = [fs.trees().ancestors(&dir).await?, vec![dir]].concat();
        Ok(Located {
            attr: fs.names().lookup(staging_dir, &COPY).await?,
            above,
            path: self.plan.target.to_string_lossy().into(),
        })
    }

    /// Fails if the audit has found an entry that does not follow the intent.
    fn require_no_strays(&self, audit: Audit) -> Result<Audit> {
        let Some(stray) = audit.strays.first() else {
            return Ok(audit);
        };
        let problem = format!(
            "{} is unchanged, because {} cannot get its protection: use `globalfs copy`",
            plain_path(self.plan.target),
            plain(stray)
        );
        Err(Failure::new(ErrorKind::Conflict, problem))
    }

    /// Gives each successor the intent of its predecessor, and enforces it. Inner directories come first, so that the
    /// walk of an outer one stops at their intents.
    async fn pass_intents(&self, successors: &[Successor]) -> Result {
        let trees = self.client.fs().trees();
        let registry = self.client.registry().await.map_err(client_failure)?;
        for successor in successors.iter().rev() {
            let passed = self.predecessors(successor).find_map(|old| registry.intent(old));
            // A clone shares its source's blobs, so it must not take them out of a tree of `--only`.
            let confining = registry
                .intent(successor.source)
                .filter(|old| old.policy.skips_volume && successor.is_confined);
            let Some(old) = passed.or(confining) else {
                continue;
            };
            let mut intent = Intent {
                top: successor.copy,
                state: IntentState::Applying,
                ..old.clone()
            };
            intent.policy.skips_volume &= successor.skips_volume;
            if passed.is_none() {
                intent.survival = None;
            } else if successor.replaced != Some(old.top.ino) {
                // An intent that comes back from the past also gains what was asked for while its tree was gone.
                let copy = trees.find(successor.copy, "/").await.map_err(client_failure)?;
                let later = registry
                    .all_intents()
                    .filter(|other| other.path == old.path && other.top.kind == old.top.kind);
                let last = later.max_by_key(|other| registry.version_of(Subject::Tree(other.top.ino)));
                intent = intents::revived(intent, last, copy.and_then(|copy| copy.outer(&registry)));
            }

            intent
                .survival
                .take_if(|survival| self.cluster.deleted_groups.contains(&survival.group));
            if intent.survival.is_some() {
                self.protect_ancestors(&intent, successors)
                    .await
                    .map_err(|error| self.failure(error))?;
            }

            trees.record(Record::Tree(intent), None).await.map_err(client_failure)?;
            self.require_no_strays(self.enforcer().settle(successor.copy.ino, None).await?)?;
        }
        Ok(())
    }

    /// The directories above a tree with `--survive` must outlive any one region too. This moves the new ones among
    /// them to `global` if their group's quorum depends on one region.
    async fn protect_ancestors(&self, intent: &Intent, successors: &[Successor]) -> fs_client::Result<()> {
        let fs = self.client.fs();
        let members = Members::ask(self.client, self.cluster).await;
        let above = fs.trees().ancestors(&*fs.attrs().attr(intent.top).await?).await?;
        for (parent, dir) in above.iter().zip(&above[1..]) {
            if successors.iter().any(|successor| successor.copy.ino == dir.ino)
                && vital_region(&members.voters(dir.home)).is_some()
            {
                fs.names()
                    .move_inode(
                        parent.node(),
                        &fs.trees().name_in(parent, dir.ino).await?,
                        GroupId::GLOBAL,
                    )
                    .await?;
            }
        }
        Ok(())
    }

    /// Gives each successor the `place auto` rule of its predecessor.
    async fn pass_rules(&self, successors: &[Successor]) -> Result {
        let is_ruled = |old: &InodeId| self.cluster.rules.iter().any(|rule| rule.directory.ino == *old);
        let pairs = Vec::from_iter(
            successors
                .iter()
                .filter_map(|successor| Some((self.predecessors(successor).find(is_ruled)?, successor.copy))),
        );
        if pairs.is_empty() {
            return Ok(());
        }

        // The old rule stays, because the copy may yet fail. The next `place auto` drops it.
        let pass = |next: &mut Topology, _| {
            for (old, new) in &pairs {
                let rule = next.rules.iter().find(|rule| rule.directory == old.0).cloned();
                next.rules.extend(rule.map(|rule| RuleEntry {
                    directory: new.ino.0,
                    home: new.home.0,
                    ..rule
                }));
            }
            Ok(())
        };
        topology::change(self.client, &Cluster::load(&self.cluster.file)?, pass)
            .await
            .map(drop)
    }

    /// Runs after the copy has been renamed into place. Records the intents' new paths, and waits until the new name is
    /// as durable as `fsync` would make it.
    pub(super) async fn conclude(&self, totals: &Totals) -> Result {
        let fs = self.client.fs();
        let registry = fs.trees().registry().await.map_err(client_failure)?;
        let mut policy = fs
            .writes()
            .inode_policy(self.dir)
            .await
            .map_err(|errno| self.failure(errno.into()))?;
        for intent in totals
            .successors
            .iter()
            .filter_map(|successor| registry.intent(successor.copy.ino))
        {
            if let Some(found) = fs
                .trees()
                .find(intent.top, &intent.path)
                .await
                .map_err(client_failure)?
            {
                self.enforcer().revise(intent, relocated(intent, &found)).await?;
            }
        }

        // Only directories are successors, so that a large tree needs no list of its files. The intents of single files
        // are therefore passed on here, by path.
        let is_inside = |intent: &&Intent| {
            intent.top.kind == FileKind::File && Path::new(&intent.path).starts_with(self.plan.target)
        };
        for intent in registry.all_intents().filter(is_inside) {
            self.enforcer().pass_on_intent(intent).await?;
        }

        let mut home = self.dir.home;
        if let Some(top) = self
            .lookup(self.dir, &self.name)
            .await?
            .filter(|top| top.waits_for_copies())
        {
            policy = fs
                .writes()
                .inode_policy(top.node())
                .await
                .map_err(|errno| self.failure(errno.into()))?;
            home = top.home;
        }
        self.enforcer().await_replicas(home, &policy).await
    }
}
