//! A client's workload: random POSIX-like operations on the inodes that it knows. Each looks up, acts, and retries with
//! the facts from a refusal, as a mount does.
//!
//! An inode's *home* is the group that stores it. An operation names the inodes and homes that it expects. If those are
//! out of date, the group refuses it and returns *facts*: the current entries, parents or attributes.

mod combined;
mod history;
mod kinds;
mod open_files;
mod paths;
mod services;
mod subvolumes;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use metadata::wire::op::{Ancestor, Change, FsOp, NewNode, RenameMode, SetAttr, SetTime, WriteAt, XattrCondition};
use metadata::wire::outcome::{Done, Fact, OpError, Outcome};
use metadata::wire::read::{ReadAnswer, ReadOp, ReadResult};
use metadata::wire::types::{Attr, BlobId, BlobRange, BlobRef, Dirent, FileKind, InodeId, NodeRef, TimeNs};
use multicast::Level;
use multicast::ids::GroupId;

use crate::options::Mix;
use crate::task_queue::{Listing, TaskContext};
pub use kinds::OpKind;
use open_files::OpenFiles;
pub use subvolumes::UsedLabels;

/// Attempts of one operation while the namespace changes under it.
const TRIES_MAX: usize = 8;
/// Inodes that a client remembers.
const KNOWN_MAX: usize = 24;
/// One more than a client keeps of a directory.
const NAMES_ASKED: u32 = 1001;
/// The length of every blob.
const BLOB_BYTES: u32 = 1000;
/// The only extended attribute.
const XATTR: Bytes = Bytes::from_static(b"user.x");

/// The root.
pub const ROOT: NodeRef = NodeRef {
    ino: InodeId::ROOT,
    kind: FileKind::Directory,
    home: GroupId::GLOBAL,
};

/// The inodes that a client has seen.
#[derive(Debug)]
pub struct KnownInodes {
    dirs: Vec<NodeRef>,
    others: Vec<NodeRef>,
    homes: BTreeMap<InodeId, GroupId>,
    placements: BTreeMap<InodeId, GroupId>,
}

impl Default for KnownInodes {
    fn default() -> Self {
        KnownInodes {
            dirs: vec![ROOT],
            others: Vec::new(),
            homes: BTreeMap::new(),
            placements: BTreeMap::new(),
        }
    }
}

impl KnownInodes {
    fn remember(&mut self, node: NodeRef) {
        self.homes.insert(node.ino, node.home);
        let list = if node.kind == FileKind::Directory {
            &mut self.dirs
        } else {
            &mut self.others
        };
        match list.iter_mut().find(|known| known.ino == node.ino) {
            Some(known) => *known = node,
            None => list.push(node),
        }
        if list.len() > KNOWN_MAX {
            // The root stays.
            list.remove(1);
        }
    }

    fn note(&mut self, attr: &Attr) {
        if attr.kind == FileKind::Directory {
            self.placements.insert(attr.ino, attr.placement);
        }
        self.remember(NodeRef {
            ino: attr.ino,
            kind: attr.kind,
            home: attr.home,
        });
    }

    fn forget(&mut self, ino: InodeId) {
        self.dirs.retain(|node| node.ino != ino || ino == InodeId::ROOT);
        self.others.retain(|node| node.ino != ino);
    }

    fn at_home(&self, node: NodeRef) -> NodeRef {
        NodeRef {
            home: self.homes.get(&node.ino).copied().unwrap_or(node.home),
            ..node
        }
    }
}

/// A client's applications.
#[derive(Clone, Debug)]
pub struct Application {
    context: TaskContext,
    memory: Rc<RefCell<KnownInodes>>,
    files: Rc<RefCell<OpenFiles>>,
    /// The id of the latest journal.
    journals: Rc<Cell<u64>>,
    labels: UsedLabels,
    /// The directories to which this operation has walked.
    walked: Vec<NodeRef>,
    mix: Mix,
    groups: u16,
    /// The groups' founding level; these clients never learn of a raise.
    level: Level,
}

impl Application {
    /// An application that knows only the root.
    #[must_use]
    pub fn new(context: TaskContext, labels: UsedLabels, mix: Mix, groups: u16, level: Level) -> Application {
        Application {
            context,
            memory: Rc::default(),
            files: Rc::default(),
            journals: Rc::default(),
            labels,
            walked: Vec::new(),
            mix,
            groups,
            level,
        }
    }

    /// Runs one random operation and ignores its outcome.
    pub async fn operate(mut self) {
        if self.mix.walks_paths {
            self.walked = vec![self.walk().await, self.walk().await];
        }
        if self.mix.history > 0 && self.chance(self.mix.history) {
            return self.use_history().await;
        }
        if self.mix.subvolumes > 0 && self.chance(self.mix.subvolumes) {
            return self.use_subvolumes().await;
        }
        if self.chance(self.mix.reads) {
            return self.look().await;
        }
        if self.mix.open_files > 0 && self.chance(self.mix.open_files) {
            return self.use_open_files().await;
        }
        if self.mix.any_kind > 0 && self.chance(self.mix.any_kind) {
            return self.perform(self.context.draw(|rnd| *rnd.pick(OpKind::all()))).await;
        }
        let dice = self.below(1000);
        if dice < self.mix.structure {
            match self.below(10) {
                0..=5 => self.rename().await,
                6 => self.place().await,
                7 if self.mix.any_kind > 0 && self.chance(500) => self.move_inodes().await,
                7 => self.move_inode().await,
                8 => self.link().await,
                _ => self.make_directory().await,
            }
        } else if dice < self.mix.structure + self.mix.content {
            match self.below(9) {
                0..=4 => self.write().await,
                5 => self.set_attr().await,
                6 => self.set_xattr().await,
                7 => self.note_access().await,
                _ => self.create_file().await,
            }
        } else {
            match self.below(8) {
                0..=1 => self.create_file().await,
                2..=3 => self.make_directory().await,
                4..=6 => self.remove().await,
                _ => self.link().await,
            }
        }
    }

    fn below(&self, end: u64) -> u64 {
        self.context.draw(|rnd| rnd.below(end))
    }

    fn chance(&self, per_mille: u64) -> bool {
        self.context.draw(|rnd| rnd.chance(per_mille))
    }

    fn name(&self) -> Bytes {
        Bytes::from(vec![b'a' + self.below(self.mix.names) as u8])
    }

    fn some_dir(&self) -> NodeRef {
        if !self.walked.is_empty() {
            return self.context.draw(|rnd| *rnd.pick(&self.walked));
        }
        let memory = self.memory.borrow();
        self.context
            .draw(|rnd| if rnd.chance(250) { ROOT } else { *rnd.pick(&memory.dirs) })
    }

    fn some_node(&self, files_only: bool) -> Option<NodeRef> {
        let memory = self.memory.borrow();
        let files = memory
            .others
            .iter()
            .copied()
            .filter(|node| !files_only || node.kind == FileKind::File);
        let dirs = memory.dirs.iter().copied().filter(|_| !files_only);
        self.context.draw(|rnd| rnd.choose(files.chain(dirs)))
    }

    fn some_group(&self) -> GroupId {
        GroupId(self.below(u64::from(self.groups)) as u16)
    }

    fn at_home(&self, node: NodeRef) -> NodeRef {
        self.memory.borrow().at_home(node)
    }

    /// Reads, wherever the inode lives now.
    async fn read(&self, node: NodeRef, op: ReadOp) -> ReadResult {
        let linearizable = self.chance(self.mix.linearizable);
        let mut home = self.at_home(node).home;
        for _ in 0..TRIES_MAX {
            let result = self.context.read(home, op.clone(), linearizable).await;
            let Err(OpError::Moved { ino, home: elsewhere }) = result else {
                return result;
            };
            self.memory.borrow_mut().homes.insert(ino, elsewhere);
            home = elsewhere;
        }
        Err(OpError::Errno(metadata::wire::outcome::Errno::Busy))
    }

    /// `None` if the read failed; `Some(None)` if the name does not exist.
    async fn lookup(&self, dir: NodeRef, name: &Bytes) -> Option<Option<Dirent>> {
        match self
            .read(
                dir,
                ReadOp::Lookup {
                    parent: dir.ino,
                    name: name.clone(),
                },
            )
            .await
        {
            Ok(ReadAnswer::Lookup(found)) => {
                let dirent = found.map(|(dirent, _)| dirent);
                if let Some(dirent) = dirent {
                    self.memory.borrow_mut().remember(dirent);
                }
                Some(dirent)
            }
            Ok(_) => None,
            Err(_) => {
                self.memory.borrow_mut().forget(dir.ino);
                None
            }
        }
    }

    async fn look(&self) {
        if self.chance(self.mix.lookups) {
            let dir = self.some_dir();
            if self.lookup(dir, &self.name()).await == Some(None) && self.chance(400) {
                self.learn_names(dir).await;
            }
            return;
        }
        let Some(node) = self.some_node(false) else { return };
        let ino = node.ino;
        let op = match (self.below(3), node.kind) {
            (0, FileKind::Directory) if self.chance(500) => return self.list(node).await,
            (0, FileKind::Directory) => ReadOp::ReadDir {
                dir: ino,
                after: 0,
                limit: 100,
                plus: self.chance(500),
            },
            (0, FileKind::File) => ReadOp::Content {
                ino,
                offset: 0,
                len: 1 << 20,
            },
            _ => ReadOp::GetAttr { ino },
        };
        match self.read(node, op).await {
            Ok(ReadAnswer::Attr(attr)) => self.memory.borrow_mut().note(&attr),
            Ok(ReadAnswer::Entries { entries, .. }) => {
                let mut memory = self.memory.borrow_mut();
                for entry in entries.iter() {
                    memory.remember(entry.dirent);
                }
            }
            Ok(_) => {}
            Err(_) => self.memory.borrow_mut().forget(ino),
        }
    }

    /// Lists a directory from its beginning to its end, a few names at a time.
    async fn list(&self, dir: NodeRef) {
        let (limit, plus) = (1 + self.below(3) as u32, self.chance(300));
        let (mut home, mut after) = (self.at_home(dir).home, 0);
        let mut pieces = Vec::new();
        for _ in 0..4 * TRIES_MAX {
            let op = ReadOp::ReadDir {
                dir: dir.ino,
                after,
                limit,
                plus,
            };
            match self.context.read_numbered(home, op, false).await {
                (ask, Ok(ReadAnswer::Entries { entries, end })) => {
                    for entry in entries.iter() {
                        self.memory.borrow_mut().remember(entry.dirent);
                    }
                    after = entries.last().map_or(after, |entry| entry.cookie);
                    let is_end = end || entries.is_empty();
                    // As `rm -r` does: the next page then follows an entry that is gone.
                    if let Some(last) = entries
                        .last()
                        .filter(|last| plus && !is_end && last.dirent.kind != FileKind::Directory)
                    {
                        let parent = NodeRef { home, ..dir };
                        let keep_open = self.is_open(last.dirent.ino);
                        let unlink = FsOp::Unlink {
                            parent,
                            name: last.name.clone(),
                            target: last.dirent,
                            keep_open,
                        };
                        self.update(&mut RetryHints::default(), unlink).await;
                    }
                    pieces.push((ask, entries));
                    if is_end {
                        return self
                            .context
                            .listed(Listing {
                                group: home,
                                dir: dir.ino,
                                pieces,
                            })
                            .await;
                    }
                }
                (_, Err(OpError::Moved { ino, home: elsewhere })) => {
                    self.memory.borrow_mut().homes.insert(ino, elsewhere);
                    (home, after) = (elsewhere, 0);
                    pieces.clear();
                }
                _ => return self.memory.borrow_mut().forget(dir.ino),
            }
        }
    }

    /// Reads all names of a directory after a failed lookup, as a mount does.
    async fn learn_names(&self, dir: NodeRef) {
        if self.read(dir, ReadOp::GetAttr { ino: dir.ino }).await.is_ok() {
            let all = ReadOp::ReadDir {
                dir: dir.ino,
                after: 0,
                limit: NAMES_ASKED,
                plus: false,
            };
            if self.read(dir, all).await.is_ok() {
                self.lookup(dir, &self.name()).await;
            }
        }
    }

    /// `None` if the outcome is unknown, or the groups may not know the operation yet.
    async fn submit(&self, op: FsOp) -> Option<Outcome> {
        if op.level() <= self.level {
            self.context.update(op).await
        } else {
            None
        }
    }

    /// Updates an inode, wherever it lives now. `None` unless that succeeded.
    async fn update_inode(&self, node: NodeRef, op: impl Fn(NodeRef) -> FsOp) -> Option<Done> {
        let mut hints = RetryHints::default();
        for _ in 0..TRIES_MAX {
            if let Attempt::Over(done) = self.update(&mut hints, op(self.at_home(node))).await {
                return done;
            }
        }
        None
    }

    /// Submits one attempt. After a retryable refusal, `hints` has the facts for the next.
    async fn update(&self, hints: &mut RetryHints, op: FsOp) -> Attempt {
        let growth = op.growth();
        let may_create_file = matches!(op, FsOp::CreateWritten { .. } | FsOp::Publish(_));
        let Some(outcome) = self.submit(op).await else {
            return Attempt::Over(None);
        };
        if let (Err(OpError::Errno(metadata::wire::outcome::Errno::QuotaExceeded)), Some(growth)) = (&outcome, growth)
            && self.fetch_room(growth).await
        {
            return Attempt::Again;
        }
        match outcome {
            Ok(done) => {
                if let Done::Node { attr, .. } | Done::Renamed { attr, .. } = &done {
                    self.memory.borrow_mut().note(attr);
                }
                if let Done::Removed { attr, .. } = &done {
                    self.memory.borrow_mut().forget(attr.ino);
                }
                Attempt::Over(Some(done))
            }
            Err(OpError::Stale(facts)) => {
                hints.learn(facts, may_create_file, &mut self.memory.borrow_mut());
                Attempt::Again
            }
            Err(OpError::Moved { ino, home }) => {
                self.memory.borrow_mut().homes.insert(ino, home);
                hints.moved(ino, home);
                Attempt::Again
            }
            Err(OpError::Exists(dirent)) => {
                self.memory.borrow_mut().remember(dirent);
                Attempt::Over(None)
            }
            Err(OpError::Errno(_) | OpError::LockHeld { .. }) => Attempt::Over(None),
        }
    }

    async fn make_directory(&self) {
        let placement = self.chance(self.mix.placed).then(|| self.some_group());
        self.create(NewNode::Directory { placement }).await;
    }

    async fn create_file(&self) {
        let symlink = self.chance(100);
        let node = if symlink {
            NewNode::Symlink {
                target: Bytes::from_static(b"x"),
            }
        } else {
            NewNode::File
        };
        self.create(node).await;
    }

    async fn create(&self, node: NewNode) {
        let (dir, name) = (self.some_dir(), self.name());
        if self.chance(300) && self.lookup(dir, &name).await.is_none() {
            return;
        }
        let mut hints = RetryHints::default();
        for _ in 0..TRIES_MAX {
            let (parent, inherited) = {
                let memory = self.memory.borrow();
                let parent = memory.at_home(dir);
                (parent, memory.placements.get(&dir.ino).copied().unwrap_or(parent.home))
            };
            let home = node.placement().unwrap_or(inherited);
            let op = FsOp::Create {
                parent,
                name: name.clone(),
                node: node.clone(),
                mode: 0o755,
                uid: 1,
                gid: 1,
                home,
            };
            if let Attempt::Over(_) = self.update(&mut hints, op).await {
                return;
            }
        }
    }

    async fn link(&self) {
        let Some(node) = self.some_node(true) else { return };
        self.link_to(node).await;
    }

    async fn link_to(&self, node: NodeRef) {
        let (dir, name) = (self.some_dir(), self.name());
        let mut hints = RetryHints::default();
        for _ in 0..TRIES_MAX {
            let (node, parent) = {
                let memory = self.memory.borrow();
                (memory.at_home(node), memory.at_home(dir))
            };
            let op = FsOp::Link {
                node,
                parent,
                name: name.clone(),
            };
            if let Attempt::Over(_) = self.update(&mut hints, op).await {
                return;
            }
        }
    }

    async fn remove(&self) {
        let (dir, name) = (self.some_dir(), self.name());
        let keep_open = self.chance(200);
        let mut hints = RetryHints::default();
        for _ in 0..TRIES_MAX {
            let Some(Some(target)) = self.found(&hints, dir, &name).await else {
                return;
            };
            let (target, parent) = {
                let memory = self.memory.borrow();
                (hints.at_home(target), memory.at_home(dir))
            };
            let (name, keep_open) = (name.clone(), keep_open || self.is_open(target.ino));
            let op = if target.kind == FileKind::Directory {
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
            if let Attempt::Over(_) = self.update(&mut hints, op).await {
                return;
            }
        }
    }

    /// Resolves a name from the hints, or else by a lookup.
    async fn found(&self, hints: &RetryHints, dir: NodeRef, name: &Bytes) -> Option<Option<Dirent>> {
        match hints.names.get(&(dir.ino, name.clone())) {
            Some(dirent) => Some(*dirent),
            None => self.lookup(dir, name).await,
        }
    }

    async fn rename(&self) {
        let (from, to) = (self.some_dir(), self.some_dir());
        let (from_name, to_name) = (self.name(), self.name());
        let mode = self.context.draw(|rnd| {
            *rnd.pick(&[
                RenameMode::Replace,
                RenameMode::Replace,
                RenameMode::NoReplace,
                RenameMode::Exchange,
            ])
        });
        let mut hints = RetryHints::default();
        for _ in 0..TRIES_MAX {
            let Some(Some(source)) = self.found(&hints, from, &from_name).await else {
                return;
            };
            let Some(target) = self.found(&hints, to, &to_name).await else {
                return;
            };
            if mode == RenameMode::Exchange && target.is_none() {
                return;
            }
            let (source, target) = (hints.at_home(source), target.map(|target| hints.at_home(target)));
            let Some(ancestors) = self.ancestors(&hints, from, source, to, target, mode).await else {
                return;
            };
            let (from_parent, to_parent) = {
                let memory = self.memory.borrow();
                (memory.at_home(from), memory.at_home(to))
            };
            let op = FsOp::Rename {
                from_parent,
                from_name: from_name.clone(),
                source,
                to_parent,
                to_name: to_name.clone(),
                target,
                mode,
                ancestors,
                keep_open: target.is_some_and(|target| self.is_open(target.ino)),
            };
            if let Attempt::Over(_) = self.update(&mut hints, op).await {
                return;
            }
        }
    }

    /// The ancestors that a rename must name, so that the groups can check that no directory moves below itself. `None`
    /// if they cannot be read.
    async fn ancestors(
        &self,
        hints: &RetryHints,
        from: NodeRef,
        source: NodeRef,
        to: NodeRef,
        target: Option<NodeRef>,
        mode: RenameMode,
    ) -> Option<Vec<Ancestor>> {
        let mut ancestors = Vec::new();
        if from.ino == to.ino {
            return Some(ancestors);
        }
        if source.kind == FileKind::Directory {
            ancestors = self.chain(hints, to).await?;
        }
        let back = target.is_some_and(|target| target.kind == FileKind::Directory) && mode == RenameMode::Exchange;
        if back {
            let other = self.chain(hints, from).await?;
            // The chains join at their first common ancestor; beyond it the second read might disagree.
            let is_new = |step: &Ancestor| ancestors.iter().all(|known| known.dir.ino != step.dir.ino);
            let own: Vec<Ancestor> = other.into_iter().take_while(is_new).collect();
            ancestors.extend(own);
        }
        Some(ancestors)
    }

    /// The chain from a directory up to the root, group by group.
    async fn chain(&self, hints: &RetryHints, dir: NodeRef) -> Option<Vec<Ancestor>> {
        let mut chain: Vec<Ancestor> = Vec::new();
        let mut at = dir.ino;
        for _ in 0..32 {
            if at == InodeId::ROOT {
                return Some(chain);
            }
            let home = self.memory.borrow().homes.get(&at).copied().unwrap_or(at.birth_group());
            let asked = NodeRef {
                ino: at,
                kind: FileKind::Directory,
                home,
            };
            let read = self.read(asked, ReadOp::Ancestors { dir: at }).await;
            let Ok(ReadAnswer::Ancestors(found)) = read else {
                return None;
            };
            for (dir, parent) in found {
                if dir.ino == InodeId::ROOT || dir.ino != at {
                    // The root, or a path that contradicts the hints: continue from `at`.
                    break;
                }
                if chain.iter().any(|known| known.dir.ino == dir.ino) {
                    // A cycle: the reads overlapped with renames.
                    return None;
                }
                self.memory.borrow_mut().homes.insert(dir.ino, dir.home);
                let parent = hints.parents.get(&dir.ino).copied().unwrap_or(parent);
                chain.push(Ancestor { dir, parent });
                at = parent;
            }
        }
        None
    }

    async fn place(&self) {
        let (dir, placement) = (self.some_dir(), self.some_group());
        self.update_inode(dir, |dir| FsOp::SetPlacement { dir, placement })
            .await;
    }

    async fn move_inode(&self) {
        let (dir, name, to) = (self.some_dir(), self.name(), self.some_group());
        let mut hints = RetryHints::default();
        for _ in 0..TRIES_MAX {
            let Some(Some(node)) = self.found(&hints, dir, &name).await else {
                return;
            };
            let node = hints.at_home(node);
            if node.home == to {
                return;
            }
            let parent = self.at_home(dir);
            let op = FsOp::MoveInode {
                parent,
                name: name.clone(),
                node,
                to,
            };
            match self.update(&mut hints, op).await {
                Attempt::Over(_) => return,
                // The inode has other names or is held, and cannot move.
                Attempt::Again if hints.attr_refused => return,
                Attempt::Again => {}
            }
        }
    }

    async fn write(&self) {
        let Some(node) = self.some_node(true) else { return };
        self.write_to(node).await;
    }

    async fn write_to(&self, node: NodeRef) {
        let blob = if self.chance(500) {
            Some(self.context.upload().await)
        } else {
            None
        };
        let at = if self.chance(400) {
            WriteAt::End
        } else {
            WriteAt::Offsets
        };
        let offset = if at == WriteAt::End { 0 } else { self.below(40) };
        let len = 1 + self.below(20);
        let byte = b'a' + self.below(26) as u8;
        let mut hints = RetryHints::default();
        for _ in 0..TRIES_MAX {
            let change = match blob {
                Some(blob) => blob_change(blob, offset, len),
                None => Change::Inline {
                    offset,
                    bytes: Bytes::from(vec![byte; len as usize]),
                },
            };
            let node = self.at_home(node);
            let op = FsOp::Write {
                node,
                at,
                changes: vec![change],
                size_min: 0,
                mtime: None,
                kill_privileges: false,
            };
            match self.update(&mut hints, op).await {
                Attempt::Over(_) => return,
                // Too much for the metadata; others write blobs.
                Attempt::Again if hints.attr_refused => return,
                Attempt::Again => {}
            }
        }
    }

    async fn set_attr(&self) {
        let Some(node) = self.some_node(false) else { return };
        let mut set = SetAttr::default();
        match self.below(3) {
            0 if node.kind == FileKind::File => set.size = Some(self.below(60)),
            1 => set.mode = Some(self.below(0o1000) as u16),
            _ => set.mtime = Some(SetTime::At(TimeNs(self.below(1 << 40) as i64))),
        }
        self.update_inode(node, |node| FsOp::SetAttr { node, set: set.clone() })
            .await;
    }

    /// A file was read: its time of access follows.
    async fn note_access(&self) {
        let Some(node) = self.some_node(true) else { return };
        if let Ok(ReadAnswer::Attr(attr)) = self.read(node, ReadOp::GetAttr { ino: node.ino }).await {
            self.submit(FsOp::Accessed {
                home: attr.home,
                files: vec![(attr.ino, attr.mtime)],
            })
            .await;
        }
    }

    async fn set_xattr(&self) {
        let Some(node) = self.some_node(false) else { return };
        let value = Bytes::from(vec![b'v'; self.below(4) as usize]);
        let condition = XattrCondition::Any;
        self.update_inode(node, |node| FsOp::SetXattr {
            node,
            name: XATTR,
            value: value.clone(),
            condition,
        })
        .await;
    }

    async fn remove_xattr(&self) {
        let Some(node) = self.some_node(false) else { return };
        self.update_inode(node, |node| FsOp::RemoveXattr { node, name: XATTR })
            .await;
    }
}

/// A range of a blob that was just uploaded.
fn blob_change(blob: BlobId, offset: u64, len: u64) -> Change {
    Change::Blob {
        offset,
        len,
        source: BlobRange::from(BlobRef::new(blob, BLOB_BYTES, 0)),
        fresh: true,
    }
}

enum Attempt {
    /// With the result, if it succeeded.
    Over(Option<Done>),
    Again,
}

/// The facts that refusals have returned to one operation.
#[derive(Debug, Default)]
struct RetryHints {
    names: BTreeMap<(InodeId, Bytes), Option<Dirent>>,
    parents: BTreeMap<InodeId, InodeId>,
    homes: BTreeMap<InodeId, GroupId>,
    /// A refusal has returned an inode's attributes as a fact.
    attr_refused: bool,
}

impl RetryHints {
    fn learn(&mut self, facts: Vec<Fact>, may_create_file: bool, memory: &mut KnownInodes) {
        for fact in facts {
            match fact {
                Fact::Name { parent, name, dirent } => {
                    if let Some(dirent) = dirent {
                        memory.remember(dirent);
                    }
                    self.names.insert((parent, name), dirent);
                }
                Fact::Parent { dir, parent } => drop(self.parents.insert(dir, parent)),
                Fact::Placement { dir, placement } => drop(memory.placements.insert(dir, placement)),
                Fact::Attr(attr) => {
                    // A refused creation returns the attributes that the file would have had. Its number stays free.
                    if !may_create_file {
                        memory.note(&attr);
                    }
                    self.attr_refused = true;
                }
                Fact::BlobGone(_) => {}
            }
        }
    }

    fn moved(&mut self, ino: InodeId, home: GroupId) {
        self.homes.insert(ino, home);
    }

    fn at_home(&self, node: NodeRef) -> NodeRef {
        NodeRef {
            home: self.homes.get(&node.ino).copied().unwrap_or(node.home),
            ..node
        }
    }
}
