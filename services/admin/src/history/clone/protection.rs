//! A copy is born in the groups of its source, and shares its blobs. It gets the protection of its new place while it
//! is still in its staging directory.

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
        Enforcer { client: self.client, cluster: self.cluster, progress: self.progress }
    }

    /// The directories whose settings a new one takes: the one that it replaces, or else the one that it restores.
    fn predecessors(&self, successor: &Successor) -> impl Iterator<Item = InodeId> {
        successor.replaced.into_iter().chain((self.plan.source == self.plan.target).then_some(successor.source))
    }

    /// Protects the copy in each staging directory. Its group is the one whose policy the copy is to have, if any.
    pub(super) async fn protect(&self, staging_dirs: &[(NodeRef, Option<GroupId>)], totals: &Totals) -> Result {
        let trees = self.client.fs().trees();
        self.pass_intents(&totals.successors).await?;
        self.pass_rules(&totals.successors).await?;

        let registry = trees.registry().await.map_err(client_failure)?;
        for (staging_dir, group) in staging_dirs {
            let copy = self.copy_in(*staging_dir).await.map_err(|error| self.failure(error))?;
            if let Some(outer) = copy.outer(&registry).filter(|_| registry.intent(copy.attr.ino).is_none()) {
                let audit = self.check(self.enforcer().enforce(&copy, outer, None).await?)?;
                trees.note_groups(*staging_dir, &audit.groups).await.map_err(client_failure)?;
            }

            let copy = self.copy_in(*staging_dir).await.map_err(|error| self.failure(error))?;
            if let Some(group) = group {
                trees.adopt_group_policy(copy.attr.node(), *group).await.map_err(client_failure)?;
            }
            if totals.has_sync {
                self.enforcer().await_synced(&copy).await?;
            }
        }
        Ok(())
    }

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

    fn check(&self, audit: Audit) -> Result<Audit> {
        let Some(stray) = audit.strays.first() else { return Ok(audit) };
        let problem = format!(
            "{} is unchanged, because {} cannot get its protection: use `globalfs copy`",
            plain_path(self.plan.target),
            plain(stray)
        );
        Err(Failure::new(ErrorKind::Conflict, problem))
    }

    /// The inner ones first, so that each walk ends at them.
    async fn pass_intents(&self, successors: &[Successor]) -> Result {
        let trees = self.client.fs().trees();
        let registry = self.client.registry().await.map_err(client_failure)?;
        for successor in successors.iter().rev() {
            let Some(old) = self.predecessors(successor).find_map(|old| registry.intent(old)) else { continue };
            let mut intent = Intent { top: successor.copy, state: IntentState::Applying, ..old.clone() };
            if successor.replaced != Some(old.top.ino) {
                let copy = trees.find(successor.copy, "/").await.map_err(client_failure)?;
                let later =
                    registry.all_intents().filter(|other| other.path == old.path && other.top.kind == old.top.kind);
                let last = later.max_by_key(|other| registry.version_of(Subject::Tree(other.top.ino)));
                intent = intents::revived(intent, last, copy.and_then(|copy| copy.outer(&registry)));
            }
            intent.survival.take_if(|survival| self.cluster.deleted_groups.contains(&survival.group));
            if intent.survival.is_some() {
                self.secure_way(&intent, successors).await.map_err(|error| self.failure(error))?;
            }

            trees.record(Record::Tree(intent), None).await.map_err(client_failure)?;
            self.check(self.enforcer().settle(successor.copy.ino, None).await?)?;
        }
        Ok(())
    }

    /// The new directories above a surviving tree must outlive any region too.
    async fn secure_way(&self, intent: &Intent, successors: &[Successor]) -> fs_client::Result<()> {
        let fs = self.client.fs();
        let members = Members::ask(self.client, self.cluster).await;
        let above = fs.trees().ancestors(&*fs.attrs().attr(intent.top).await?).await?;
        for (parent, dir) in above.iter().zip(&above[1..]) {
            if successors.iter().any(|successor| successor.copy.ino == dir.ino)
                && vital_region(&members.voters(dir.home)).is_some()
            {
                fs.names()
                    .move_inode(parent.node(), &fs.trees().name_in(parent, dir.ino).await?, GroupId::GLOBAL)
                    .await?;
            }
        }
        Ok(())
    }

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
                next.rules.extend(rule.map(|rule| RuleEntry { directory: new.ino.0, home: new.home.0, ..rule }));
            }
            Ok(())
        };
        topology::change(self.client, &Cluster::load(&self.cluster.file)?, pass).await.map(drop)
    }

    /// After the copy has got its name: records the new paths, and waits for that name as `fsync` would.
    pub(super) async fn conclude(&self, totals: &Totals) -> Result {
        let fs = self.client.fs();
        let registry = fs.trees().registry().await.map_err(client_failure)?;
        let mut policy = fs.writes().inode_policy(self.dir).await.map_err(|errno| self.failure(errno.into()))?;
        for intent in totals.successors.iter().filter_map(|successor| registry.intent(successor.copy.ino)) {
            if let Some(found) = fs.trees().find(intent.top, &intent.path).await.map_err(client_failure)? {
                self.enforcer().revise(intent, relocated(intent, &found)).await?;
            }
        }

        // Files are no successors, so that a large tree needs no list of them.
        let is_inside = |intent: &&Intent| {
            intent.top.kind == FileKind::File && Path::new(&intent.path).starts_with(self.plan.target)
        };
        for intent in registry.all_intents().filter(is_inside) {
            self.enforcer().pass_on_intent(intent).await?;
        }

        let mut home = self.dir.home;
        if let Some(top) = self.lookup(self.dir, &self.name).await?.filter(|top| top.waits_for_copies()) {
            policy = fs.writes().inode_policy(top.node()).await.map_err(|errno| self.failure(errno.into()))?;
            home = top.home;
        }
        self.enforcer().await_replicas(home, &policy).await
    }
}
