//! Operations on names: lookup, create, link, unlink, rename, and the move of an inode to another group.
//!
//! An update names all that it touches, including the inode that the mount expects behind each name. These expectations
//! come from the cache and may be outdated. So each operation is a loop: `Fs::update` returns `None` if the group has
//! refused the update as stale, and has then put the group's corrections into the `Facts` for the next attempt.
//!
//! An inode's *home* is the group that holds it. A directory's *placement* is the home of the inodes created in it. A
//! *draft* is a new, open file that only this mount knows so far.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use metadata::wire::op::{Ancestor, FsOp, NewNode, RenameMode};
use metadata::wire::outcome::{Done, OpError};
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{Attr, Dirent, FileKind, InodeId, NAME_BYTES_MAX, NodeRef, SYMLINK_BYTES_MAX};
use multicast::ids::GroupId;

use super::Names;
use super::facts::Facts;
use crate::bookmark::SNAPSHOTS_DIRECTORY;
use crate::errno::Errno;
use crate::fs::{Answer, FsResult, log_errno};

/// Deepest chain of directories that is followed; deeper ones are a loop.
const DEPTH_MAX: usize = 16_384;
/// Attempts to look up a name that is replaced during the lookup.
const LOOKUPS_MAX: u32 = 8;

/// Rounds of copying a directory that keeps changing ahead of its move.
const STAGE_ROUNDS_MAX: u32 = 8;
/// Pause before retrying a transfer that the remains of another one have blocked.
const STAGE_PAUSE: Duration = Duration::from_millis(50);

/// The inode that [`Names::create`] is to make.
#[derive(Clone, Debug)]
pub struct NewEntry {
    /// The kind of inode.
    pub node: NewNode,
    /// Permission bits, as asked for.
    pub mode: u16,
    /// Permission bits to clear, unless the directory has a default ACL.
    pub umask: u16,
    /// Owner.
    pub uid: u32,
    /// Owning group.
    pub gid: u32,
}

impl NewEntry {
    /// The permission bits in a directory without a default ACL.
    pub fn masked(&self) -> u16 {
        self.mode & !self.umask
    }
}

/// The result of [`Names::create`].
#[derive(Debug)]
pub enum CreateOutcome {
    /// The inode was created.
    New(Attr),
    /// The name was taken.
    Taken(Dirent),
}

impl<'a> Names<'a> {
    fn facts(self) -> Facts {
        Facts::new(self.fs.timeouts.deadline)
    }

    /// Looks up a name, if the cache can answer.
    pub fn lookup_cached(self, parent: InodeId, name: &[u8]) -> Option<FsResult<Arc<Attr>>> {
        if name.len() > NAME_BYTES_MAX {
            return Some(Err(Errno::ENAMETOOLONG));
        }
        if let Some(attr) = self.fs.writes().drafted(parent, name) {
            return Some(Ok(attr));
        }
        let cache = self.fs.volume.cache();
        match cache.dirent(self.fs.table.home(parent), parent, name)? {
            Some(dirent) => cache.attr(dirent.home, dirent.ino).map(Ok),
            None => (!self.asks_at_open() && name != SNAPSHOTS_DIRECTORY).then_some(Err(Errno::ENOENT)),
        }
    }

    /// Looks up a name.
    pub async fn lookup(self, parent: NodeRef, name: &Bytes) -> FsResult<Arc<Attr>> {
        check_name(name)?;
        for _ in 0..LOOKUPS_MAX {
            let mut found = self.find(parent, name, &Facts::new(self.fs.timeouts.deadline)).await?;
            if found.is_none() && self.asks_at_open() {
                found = self.find_newest(parent, name).await?;
            }
            if found.is_none() && name == SNAPSHOTS_DIRECTORY {
                let snapshots = self
                    .fs
                    .volume
                    .snapshots_of(parent)
                    .await
                    .map_err(|error| log_errno(&error))?;
                return snapshots.map(Arc::new).ok_or(Errno::ENOENT);
            }
            let (dirent, attr) = found.ok_or(Errno::ENOENT)?;
            if let Some(attr) = attr {
                return Ok(attr);
            }
            match self.fs.attrs().attr(dirent).await {
                // The inode was removed meanwhile: look the name up again.
                Err(Errno::ESTALE | Errno::ENOENT) => {}
                other => return other,
            }
        }
        Err(Errno::ESTALE)
    }

    /// Finds a directory entry in `facts`, among the drafts, in the cache or on a replica, in that order. The inode's
    /// attributes come with it if they need no further request.
    pub(in crate::fs) async fn find(
        self,
        parent: NodeRef,
        name: &Bytes,
        facts: &Facts,
    ) -> FsResult<Option<(Dirent, Option<Arc<Attr>>)>> {
        if let Some(reported) = facts.name(parent.ino, name) {
            return Ok(reported.map(|dirent| (dirent, None)));
        }
        if let Some(attr) = self.fs.writes().drafted(parent.ino, name) {
            return Ok(Some((
                NodeRef {
                    ino: attr.ino,
                    kind: attr.kind,
                    home: attr.home,
                },
                Some(attr),
            )));
        }
        let parent = facts.at_home(parent);
        let cache = self.fs.volume.cache();
        if let Some(dirent) = cache.dirent(parent.home, parent.ino, name) {
            return Ok(dirent.map(|dirent| (dirent, cache.attr(dirent.home, dirent.ino))));
        }
        self.note_name_miss(parent.ino, name);
        let known = || cache.dirent(parent.home, parent.ino, name);
        match self
            .fs
            .ask_unless(
                parent,
                ReadOp::Lookup {
                    parent: parent.ino,
                    name: name.clone(),
                },
                known,
            )
            .await?
        {
            Answer::Cache(dirent) => Ok(dirent.map(|dirent| (dirent, cache.attr(dirent.home, dirent.ino)))),
            Answer::Replica(ReadAnswer::Lookup(None)) => {
                self.learn_names(parent);
                Ok(None)
            }
            Answer::Replica(ReadAnswer::Lookup(Some((dirent, attr)))) => Ok(Some((dirent, attr.map(Arc::from)))),
            Answer::Replica(_) => Err(Errno::EIO),
        }
    }

    /// Makes a new inode with a name.
    pub fn create(
        self,
        parent: NodeRef,
        name: &'a Bytes,
        entry: &'a NewEntry,
    ) -> BoxFuture<'a, FsResult<CreateOutcome>> {
        Box::pin(async move {
            check_name(name)?;
            if let NewNode::Symlink { target } = &entry.node
                && target.len() > SYMLINK_BYTES_MAX
            {
                return Err(Errno::ENAMETOOLONG);
            }
            self.fs.writes().settle_drafts_named(parent.ino, name).await;
            let (created, parent) = self.create_now(parent, name, &self.fs.squashed(entry)).await?;
            if matches!(created, CreateOutcome::New(_)) {
                self.fs.attrs().expect_attr(parent);
            }
            Ok(created)
        })
    }

    /// As [`Names::create`], without flushing drafts of that name. Also returns the directory with its current home.
    pub(in crate::fs) async fn create_now(
        self,
        parent: NodeRef,
        name: &Bytes,
        entry: &NewEntry,
    ) -> FsResult<(CreateOutcome, NodeRef)> {
        let mut facts = self.facts();
        let node = match &entry.node {
            NewNode::Directory { placement: None } => NewNode::Directory {
                placement: Box::pin(self.group_of_unit(parent)).await,
            },
            node => node.clone(),
        };
        loop {
            let parent = facts.at_home(parent);
            // Unless the new inode has a placement of its own, it lives in its directory's. The group corrects a wrong
            // guess.
            let home = match node.placement().or(facts.placement(parent.ino)) {
                Some(known) => known,
                None => match self.fs.table.placement(parent.ino) {
                    Some(guess) => guess,
                    None => self.fs.attrs().attr(parent).await.map_err(gone)?.placement,
                },
            };
            let op = FsOp::Create {
                parent,
                name: name.clone(),
                node: self.for_attempt(&node, parent, facts.tries()),
                mode: self.fs.attrs().mode_in(parent, entry).await.map_err(gone)?,
                uid: entry.uid,
                gid: entry.gid,
                home,
            };
            match self.fs.volume.update(op).await.map_err(|error| log_errno(&error))? {
                Ok(Done::Node { attr, .. }) => return Ok((CreateOutcome::New(*attr), parent)),
                Ok(_) => return Err(Errno::EIO),
                Err(OpError::Exists(dirent)) => return Ok((CreateOutcome::Taken(dirent), parent)),
                Err(error) => facts.learn(&self.fs.table, error).await.map_err(gone)?,
            }
        }
    }

    /// link(2).
    pub async fn link(self, node: NodeRef, parent: NodeRef, name: &Bytes) -> FsResult<Attr> {
        check_name(name)?;
        if node.kind == FileKind::Directory {
            return Err(Errno::EPERM);
        }
        // The inode gets the data policies of its new directory before it gets the name. `confirm_arrival` adds
        // afterwards what this step has missed.
        self.fs.trees().admit(node, None, parent, None).await?;
        let mut facts = self.facts();
        loop {
            let op = FsOp::Link {
                node: facts.at_home(node),
                parent: facts.at_home(parent),
                name: name.clone(),
            };
            match self.fs.update(op, &mut facts).await.map_err(gone_or_across)? {
                Some(Done::Node { attr, directories, .. }) => {
                    self.fs.table.adopt(attr.ino);
                    self.fs
                        .trees()
                        .confirm_arrival(attr.node(), None, facts.at_home(parent), &directories)
                        .await?;
                    return Ok(*attr);
                }
                Some(_) => return Err(Errno::EIO),
                None => {}
            }
        }
    }

    /// unlink(2), or rmdir(2) if `directory`.
    pub async fn remove(self, parent: NodeRef, name: &Bytes, directory: bool) -> FsResult<()> {
        check_name(name)?;
        let whose = parent;
        let mut facts = self.facts();
        loop {
            let (target, _) = self
                .find(parent, name, &facts)
                .await
                .map_err(gone)?
                .ok_or(Errno::ENOENT)?;
            let target = facts.at_home(target);
            match (directory, target.kind) {
                (false, FileKind::Directory) => return Err(Errno::EISDIR),
                (true, FileKind::Directory) | (false, _) => {}
                (true, _) => return Err(Errno::ENOTDIR),
            }
            let removal = self.begin_removal(target.ino);
            let (parent, name, keep_open) = (facts.at_home(parent), name.clone(), removal.keep_open);
            let op = if directory {
                FsOp::Rmdir {
                    parent,
                    name,
                    target,
                    keep_open,
                }
            } else {
                FsOp::Unlink {
                    parent,
                    name,
                    target,
                    keep_open,
                }
            };
            match self.fs.update(op, &mut facts).await.map_err(gone)? {
                Some(Done::Removed { attr, .. }) => {
                    self.fs.attrs().expect_attr(facts.at_home(whose));
                    self.track_orphan(&attr, keep_open);
                    return Ok(());
                }
                Some(_) => return Ok(()),
                None => {}
            }
        }
    }

    /// Removes an empty directory, even if it is a subvolume's root.
    pub async fn remove_subvolume(self, parent: NodeRef, name: &Bytes) -> FsResult<()> {
        match self.remove(parent, name, true).await {
            Err(Errno::EBUSY) => {}
            removed => return removed,
        }
        // A subvolume's root refuses its removal with `EBUSY` until it is unprotected.
        let mut facts = self.facts();
        let (dir, _) = self.find(parent, name, &facts).await?.ok_or(Errno::ENOENT)?;
        while self
            .fs
            .update(
                FsOp::Unprotect {
                    dir: facts.at_home(dir),
                },
                &mut facts,
            )
            .await?
            .is_none()
        {}
        self.remove(parent, name, true).await
    }

    /// rename(2), renameat2(2).
    pub async fn rename(self, from: (NodeRef, &Bytes), to: (NodeRef, &Bytes), mode: RenameMode) -> FsResult<()> {
        check_name(from.1)?;
        check_name(to.1)?;
        let mut facts = self.facts();
        loop {
            let (source, _) = self
                .find(from.0, from.1, &facts)
                .await
                .map_err(gone)?
                .ok_or(Errno::ENOENT)?;
            let target = self
                .find(to.0, to.1, &facts)
                .await
                .map_err(gone)?
                .map(|(dirent, _)| facts.at_home(dirent));
            let source = facts.at_home(source);
            let (from_parent, to_parent) = (facts.at_home(from.0), facts.at_home(to.0));
            match (mode, &target) {
                (RenameMode::NoReplace, Some(_)) if facts.is_first_try() => return Err(Errno::EEXIST),
                (RenameMode::Exchange, None) => return Err(Errno::ENOENT),
                // Two names of one inode both stay, but the two were seen at different times: the namespace decides.
                _ => {}
            }

            // A file that has lost written data must not replace another.
            if target.is_some() {
                self.fs.losses().check_whole(source.ino)?;
            }
            // Each inode that changes its directory needs that directory's data policies: `admit` adds them before the
            // update, and `confirm_arrival` afterwards those that `admit` has missed.
            self.fs.writes().check_rename(source, from_parent, to_parent).await?;
            self.fs.writes().fold_before_rename(source, to_parent).await?;
            self.fs
                .trees()
                .admit(source, Some(from_parent), to_parent, target.filter(|_| mode.replaces()))
                .await?;
            if let Some(target) = target.filter(|_| mode == RenameMode::Exchange) {
                self.fs.writes().check_rename(target, to_parent, from_parent).await?;
                self.fs.writes().fold_before_rename(target, from_parent).await?;
                self.fs
                    .trees()
                    .admit(target, Some(to_parent), from_parent, None)
                    .await?;
            }
            if facts.is_first_try() {
                // Protecting a large tree may have taken longer than the deadline.
                facts = self.facts();
            }

            let ancestors = self
                .ancestors_of_rename(&facts, mode, from_parent, source, to_parent, target)
                .await?;
            let replaced = target.filter(|_| mode.replaces());
            let removal = replaced.map(|target| self.begin_replacement(target));
            let keep_open = removal.as_ref().is_some_and(|removal| removal.keep_open);
            let op = FsOp::Rename {
                from_parent,
                from_name: from.1.clone(),
                source,
                to_parent,
                to_name: to.1.clone(),
                target,
                mode,
                ancestors,
                keep_open,
            };
            match self.fs.update(op, &mut facts).await.map_err(gone_or_across)? {
                Some(Done::Renamed {
                    attr,
                    target,
                    directories,
                }) => {
                    self.fs.table.moved(attr.ino, attr.home);
                    if let Some(target) = target {
                        self.fs.table.moved(target.ino, target.home);
                        self.track_orphan(&target, keep_open);
                        if mode == RenameMode::Exchange {
                            self.fs
                                .trees()
                                .confirm_arrival(target.node(), Some(to_parent), from_parent, &directories)
                                .await?;
                        }
                    }
                    return self
                        .fs
                        .trees()
                        .confirm_arrival(attr.node(), Some(from_parent), to_parent, &directories)
                        .await;
                }
                Some(_) => return Ok(()),
                None => {}
            }
        }
    }

    /// The ancestors of each directory that the rename moves a directory into. The update carries them, so that the
    /// groups can make sure that no directory becomes its own ancestor. Fails with `EINVAL` if one would.
    async fn ancestors_of_rename(
        self,
        facts: &Facts,
        mode: RenameMode,
        from_parent: NodeRef,
        source: NodeRef,
        to_parent: NodeRef,
        target: Option<Dirent>,
    ) -> FsResult<Vec<Ancestor>> {
        let mut chain = Vec::new();
        if from_parent.ino == to_parent.ino {
            return Ok(chain);
        }
        if source.kind == FileKind::Directory {
            chain = self.ancestors(facts, to_parent).await?;
            if chain.iter().any(|step| step.dir.ino == source.ino) || to_parent.ino == source.ino {
                return Err(Errno::EINVAL);
            }
        }
        if mode == RenameMode::Exchange
            && let Some(target) = target
            && target.kind == FileKind::Directory
        {
            for step in self.ancestors(facts, from_parent).await? {
                if step.dir.ino == target.ino {
                    return Err(Errno::EINVAL);
                }
                if chain.iter().any(|known| known.dir.ino == step.dir.ino) {
                    // The chains join here. A second reading of the rest might contradict the first.
                    break;
                }
                chain.push(step);
            }
        }
        Ok(chain)
    }

    /// The chain of parents from `dir` (included) to the root (not included).
    async fn ancestors(self, facts: &Facts, dir: NodeRef) -> FsResult<Vec<Ancestor>> {
        let mut chain: Vec<Ancestor> = Vec::new();
        let mut next = facts.at_home(dir);
        while next.ino != InodeId::ROOT {
            if chain.len() > DEPTH_MAX {
                return Err(Errno::EIO);
            }
            let reported = facts.parent(next.ino);
            let cached = || self.fs.volume.cache().attr(next.home, next.ino)?.parent;
            if let Some(parent) = reported.or_else(cached) {
                chain.push(Ancestor { dir: next, parent });
                next = facts.at_home(self.fs.table.directory(parent));
                continue;
            }

            let ReadAnswer::Ancestors(steps) = self.fs.ask(next, ReadOp::Ancestors { dir: next.ino }).await? else {
                return Err(Errno::EIO);
            };
            let before = chain.len();
            for (dirent, parent) in steps {
                if dirent.ino == InodeId::ROOT || dirent.ino != next.ino {
                    break;
                }
                let parent = facts.parent(dirent.ino).unwrap_or(parent);
                chain.push(Ancestor { dir: dirent, parent });
                next = facts.at_home(self.fs.table.directory(parent));
            }
            if chain.len() == before {
                return Err(Errno::ESTALE);
            }
        }
        Ok(chain)
    }

    /// Call it after a removal. If the inode has lost its last name, arranges for its release where one is needed.
    /// `keep_open` is what the removal stated: that this mount has the inode open, so that the group keeps it.
    pub(super) fn track_orphan(self, attr: &Attr, keep_open: bool) {
        if attr.nlink > 0 {
            return;
        }
        if !keep_open {
            self.state.unlinked.lock().insert(attr.ino);
        } else if !self.fs.table.become_orphan(attr.ino) {
            // The file was closed meanwhile, so no close will release it.
            self.put_orphan(attr.home, attr.ino);
        }
    }

    /// Sets a directory's placement.
    pub async fn set_placement(self, dir: NodeRef, placement: GroupId) -> FsResult<()> {
        let mut facts = self.facts();
        loop {
            let op = FsOp::SetPlacement {
                dir: facts.at_home(dir),
                placement,
            };
            if self.fs.update(op, &mut facts).await?.is_some() {
                return Ok(());
            }
        }
    }

    /// Moves the inode of a name to another group; false if it is there already.
    ///
    /// A directory that is too large for one update is first copied ahead in steps. Such a *transfer* has a random id.
    pub async fn move_inode(self, parent: NodeRef, name: &Bytes, to: GroupId) -> FsResult<bool> {
        let mut facts = self.facts();
        let (transfer, mut after, mut rounds) = (crate::session::random(), 0, 0);
        let mut is_cleared = false;
        loop {
            let (node, _) = self.find(parent, name, &facts).await?.ok_or(Errno::ENOENT)?;
            let node = facts.at_home(node);
            if node.home == to {
                return Ok(false);
            }
            let op = FsOp::MoveInode {
                parent: facts.at_home(parent),
                name: name.clone(),
                node,
                to,
            };
            match self.fs.update(op, &mut facts).await {
                Ok(Some(done)) => {
                    if let Done::Node { attr, .. } = done {
                        self.fs.table.moved(attr.ino, attr.home);
                    }
                    return Ok(true);
                }
                Ok(None) => {}
                // The remains of a transfer may be in the way. They are discarded once, and the copying starts anew.
                Err(Errno::EBUSY) if node.kind == FileKind::Directory && !is_cleared => {
                    self.cancel_move(node, to, &mut facts).await?;
                    (after, is_cleared) = (0, true);
                    continue;
                }
                Err(errno) => return Err(errno),
            }
            if facts.attr_refused && facts.at_home(node).home == node.home {
                // The inode has other links or locks, or is too large to move in one step.
                if node.kind != FileKind::Directory || rounds == STAGE_ROUNDS_MAX {
                    return Err(Errno::EBUSY);
                }
                rounds += 1;
                facts.attr_refused = false;
                after = self.copy_ahead(node, to, transfer, after).await?;
            }
        }
    }

    /// Copies a directory's entries after cookie `after` to another group, ahead of its move. Returns the last cookie.
    async fn copy_ahead(self, dir: NodeRef, to: GroupId, transfer: u64, mut after: u64) -> FsResult<u64> {
        let mut facts = self.facts();
        let mut is_cleared = false;
        loop {
            match self
                .fs
                .update(
                    FsOp::StageMove {
                        dir,
                        to,
                        transfer,
                        after,
                    },
                    &mut facts,
                )
                .await
            {
                Ok(Some(Done::Staged { upto, end: true })) => return Ok(upto),
                // Each step has a deadline of its own.
                Ok(Some(Done::Staged { upto, .. })) => (after, facts, is_cleared) = (upto, self.facts(), false),
                Ok(Some(_)) => return Err(Errno::EIO),
                Ok(None) => {}
                // Remains of another transfer, or of this one if it lost its position.
                Err(Errno::EBUSY) if !is_cleared => {
                    self.cancel_move(dir, to, &mut facts).await?;
                    (after, is_cleared) = (0, true);
                }
                // The old copy is deleted in steps.
                Err(Errno::EBUSY) if !facts.is_late() => tokio::time::sleep(STAGE_PAUSE).await,
                Err(errno) => return Err(errno),
            }
        }
    }

    /// Discards the entries that were copied ahead of a directory.
    async fn cancel_move(self, dir: NodeRef, to: GroupId, facts: &mut Facts) -> FsResult<()> {
        for home in [dir.home, to] {
            self.fs.update(FsOp::CancelMove { home, dir: dir.ino }, facts).await?;
        }
        Ok(())
    }
}

/// Turns the `ESTALE` of a removed directory into `ENOENT` for the names in it.
pub(in crate::fs) fn gone(errno: Errno) -> Errno {
    if errno == Errno::ESTALE { Errno::ENOENT } else { errno }
}

/// As [`gone`], for a link or rename. Groups check no permissions: their `EACCES` means a subvolume's border.
pub(super) fn gone_or_across(errno: Errno) -> Errno {
    if errno == Errno::EACCES {
        Errno::EXDEV
    } else {
        gone(errno)
    }
}

pub(crate) fn check_name(name: &Bytes) -> FsResult<()> {
    match name.len() {
        0 => Err(Errno::ENOENT),
        len if len > NAME_BYTES_MAX => Err(Errno::ENAMETOOLONG),
        _ => Ok(()),
    }
}
