//! A sequential model of the namespace: names, kinds, links and sizes. All executed commands are replayed on it in the
//! serial order that `history.rs` has found, and each real outcome must be one that the model allows.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use metadata::wire::access::AccessChange;
use metadata::wire::compaction::Rewrite;
use metadata::wire::moves::{NamedInode, names_of};
use metadata::wire::op::{Change, FsOp, NewNode, RenameMode, WriteAt};
use metadata::wire::outcome::{Done, Errno, Fact, OpError, Outcome};
use metadata::wire::publish::Publish;
use metadata::wire::types::{Attr, FileKind, InodeId, NodeRef};
use multicast::ids::GroupId;

use crate::replica::INLINE_BYTES_MAX;

/// One inode.
#[derive(Clone, Debug)]
pub struct Node {
    /// The file type.
    pub kind: FileKind,
    /// The number of directory entries that refer to the inode; for a directory one or, when removed, none.
    pub names: u32,
    /// A file's length.
    pub size: u64,
    /// The group that holds the inode.
    pub home: GroupId,
    placement: GroupId,
    parent: Option<InodeId>,
    /// It was created without a name and has not had one yet, so it may be linked.
    is_nameless: bool,
}

/// The whole tree.
#[derive(Debug)]
pub struct Model {
    /// Inodes, also those without a name.
    pub nodes: BTreeMap<InodeId, Node>,
    /// Directory entries, by parent and name.
    pub entries: BTreeMap<(InodeId, Bytes), InodeId>,
    /// The version of the topology document.
    topology: u64,
    /// The versions of the access document that have been replaced.
    replaced_access: BTreeSet<u64>,
    /// The versions that successful changes of the registry have expected. Each can be replaced only once.
    replaced_records: BTreeSet<Option<u64>>,
}

impl Default for Model {
    fn default() -> Self {
        let root = Node {
            kind: FileKind::Directory,
            names: 1,
            size: 0,
            home: GroupId::GLOBAL,
            placement: GroupId::GLOBAL,
            parent: Some(InodeId::ROOT),
            is_nameless: false,
        };
        Model {
            nodes: BTreeMap::from([(InodeId::ROOT, root)]),
            entries: BTreeMap::new(),
            topology: 0,
            replaced_access: BTreeSet::new(),
            replaced_records: BTreeSet::new(),
        }
    }
}

type CheckResult = Result<(), String>;

fn expect(holds: bool, what: &str) -> CheckResult {
    if holds { Ok(()) } else { Err(what.to_owned()) }
}

impl Model {
    /// Plays one command.
    ///
    /// # Errors
    /// If the outcome differs from the model's.
    pub fn play(&mut self, op: &FsOp, outcome: &Outcome) -> CheckResult {
        match outcome {
            Ok(done) => self.play_done(op, done),
            Err(error) => self.play_refused(op, error),
        }
    }

    fn name(&self, parent: InodeId, name: &Bytes) -> Option<InodeId> {
        self.entries.get(&(parent, name.clone())).copied()
    }

    fn is_alive(&self, ino: InodeId) -> bool {
        self.nodes.get(&ino).is_some_and(|node| node.names > 0)
    }

    fn is_empty(&self, dir: InodeId) -> bool {
        self.entries
            .range((dir, Bytes::new())..)
            .next()
            .is_none_or(|((parent, _), _)| *parent != dir)
    }

    /// True if `dir` is `above` or a descendant of it, or if the chain of parents has a cycle.
    fn lies_in(&self, dir: InodeId, above: InodeId) -> bool {
        let (mut at, mut steps) = (dir, 0);
        while steps <= self.nodes.len() {
            if at == above {
                return true;
            }
            if at == InodeId::ROOT {
                return false;
            }
            let Some(parent) = self.nodes.get(&at).and_then(|node| node.parent) else {
                return false;
            };
            at = parent;
            steps += 1;
        }
        true
    }

    /// A directory's links, as `stat` shows them.
    #[must_use]
    pub fn links(&self, ino: InodeId) -> u32 {
        let Some(node) = self.nodes.get(&ino) else { return 0 };
        if node.kind != FileKind::Directory || node.names == 0 {
            return node.names;
        }
        let children = self
            .entries
            .range((ino, Bytes::new())..)
            .take_while(|((parent, _), _)| *parent == ino);
        let is_dir = |child: &InodeId| {
            self.nodes
                .get(child)
                .is_some_and(|node| node.kind == FileKind::Directory)
        };
        2 + children.filter(|(_, child)| is_dir(child)).count() as u32
    }

    fn play_done(&mut self, op: &FsOp, done: &Done) -> CheckResult {
        match (op, done) {
            (
                FsOp::Create {
                    parent,
                    name,
                    node,
                    home,
                    ..
                },
                Done::Node { attr, .. },
            ) => self.create(*parent, name, node, *home, attr),
            (
                FsOp::CreateWritten {
                    parent,
                    name,
                    ino,
                    changes,
                    ..
                },
                Done::Node { attr, .. },
            ) => {
                expect(attr.ino == *ino, "a file did not get its reserved inode number")?;
                self.create(
                    *parent,
                    name,
                    &NewNode::File,
                    parent.home,
                    &Attr {
                        size: 0,
                        ..Attr::clone(attr)
                    },
                )?;
                self.write(*ino, WriteAt::Offsets, changes, 0, attr, None)
            }
            (FsOp::CreateNameless { parent, .. }, Done::Node { attr, .. }) => {
                expect(self.is_alive(parent.ino), "an inode was created in a deleted directory")?;
                let (kind, home) = (FileKind::File, parent.home);
                let new = Node {
                    kind,
                    names: 0,
                    size: 0,
                    home,
                    placement: home,
                    parent: None,
                    is_nameless: true,
                };
                expect(
                    self.nodes.insert(attr.ino, new).is_none(),
                    "an inode number was allocated twice",
                )
            }
            (FsOp::Link { node, parent, name }, Done::Node { attr, .. }) => {
                expect(self.is_alive(parent.ino), "a link was created in a deleted directory")?;
                expect(
                    self.name(parent.ino, name).is_none(),
                    "a link was created under an existing name",
                )?;
                let is_first = self
                    .nodes
                    .get_mut(&node.ino)
                    .is_some_and(|node| std::mem::take(&mut node.is_nameless));
                expect(
                    is_first || self.is_alive(node.ino),
                    "a link was created to an inode without names",
                )?;
                self.entries.insert((parent.ino, name.clone()), node.ino);
                self.change_names(node.ino, 1);
                expect(attr.nlink == self.links(node.ino), "a link returned a wrong link count")
            }
            (
                FsOp::Unlink {
                    parent, name, target, ..
                },
                Done::Removed { .. } | Done::Batch(_),
            ) => {
                expect(
                    self.name(parent.ino, name) == Some(target.ino),
                    "a nonexistent name was removed",
                )?;
                self.entries.remove(&(parent.ino, name.clone()));
                self.change_names(target.ino, -1);
                expect(
                    done.inodes().all(|attr| attr.nlink == self.links(target.ino)),
                    "a removal returned a wrong link count",
                )
            }
            (
                FsOp::Rmdir {
                    parent, name, target, ..
                },
                Done::Removed { .. },
            ) => {
                expect(
                    self.name(parent.ino, name) == Some(target.ino),
                    "a nonexistent directory was removed",
                )?;
                expect(self.is_empty(target.ino), "a non-empty directory was removed")?;
                self.entries.remove(&(parent.ino, name.clone()));
                self.change_names(target.ino, -1);
                Ok(())
            }
            (FsOp::Publish(publish), _) => self.publish(publish, done),
            (FsOp::Rename { .. }, Done::Renamed { attr, target, .. }) => self.rename(op, attr, target.as_deref()),
            (
                FsOp::Write {
                    node,
                    at,
                    changes,
                    size_min,
                    ..
                },
                Done::Node { attr, appended_at, .. },
            ) => self.write(node.ino, *at, changes, *size_min, attr, *appended_at),
            (FsOp::WriteAndSet { node, at, changes, set }, Done::Node { attr, .. }) => {
                expect(set.mode.is_none_or(|mode| attr.mode == mode), "a mode was not set")?;
                self.write(node.ino, *at, changes, 0, attr, None)
            }
            (FsOp::SetAttr { node, set }, Done::Node { .. } | Done::Batch(_)) => {
                if let (Some(size), Some(node)) = (set.size, self.nodes.get_mut(&node.ino)) {
                    node.size = size;
                }
                let Some(attr) = done.inodes().next() else {
                    return Ok(());
                };
                expect(set.mode.is_none_or(|mode| attr.mode == mode), "a mode was not set")?;
                expect(
                    self.nodes.get(&node.ino).is_some_and(|node| same_size(node, attr)),
                    "a size is wrong",
                )
            }
            (FsOp::SetPlacement { dir, placement }, Done::Node { .. }) => {
                expect(self.is_alive(dir.ino), "a deleted directory was placed")?;
                if let Some(node) = self.nodes.get_mut(&dir.ino) {
                    node.placement = *placement;
                }
                Ok(())
            }
            (FsOp::MoveInode { parent, name, node, to }, Done::Node { attr, .. }) => {
                expect(
                    self.name(parent.ino, name) == Some(node.ino),
                    "a nonexistent inode was moved",
                )?;
                expect(attr.home == *to, "an inode moved to the wrong group")?;
                self.settle(attr);
                Ok(())
            }
            (FsOp::MoveInodes { inodes, to }, Done::Moved(moved)) => {
                for NamedInode { node, names } in inodes.iter().filter(|inode| moved.contains(&inode.node.ino)) {
                    let are_its = names
                        .iter()
                        .all(|(dir, name)| self.name(dir.ino, name) == Some(node.ino));
                    let known = self
                        .nodes
                        .get_mut(&node.ino)
                        .filter(|known| are_its && known.names as usize == names.len());
                    let known = known.ok_or("an inode moved with other names than its own")?;
                    (known.home, known.placement) = (*to, *to);
                }
                Ok(())
            }
            (FsOp::SkipVolume { inode, .. }, _) => expect(
                inode
                    .names
                    .iter()
                    .all(|(dir, name)| self.name(dir.ino, name) == Some(inode.node.ino)),
                "an inode left the volume's regions out under a name that it did not have",
            ),
            (FsOp::Register(change), _) => expect(
                self.replaced_records.insert(change.expected),
                "two changes replaced the same record",
            ),
            (FsOp::Access(_), _) => {
                let is_first = replaced_version(op).is_none_or(|version| self.replaced_access.insert(version));
                expect(is_first, "two changes replaced the same access document")
            }
            (FsOp::SetTopology { after, .. }, Done::Nothing) => {
                self.topology += 1;
                expect(
                    self.topology == after + 1,
                    "a topology replaced a version that its client had not seen",
                )
            }
            _ => Ok(()),
        }
    }

    /// Plays a `Publish`, which gives a name to a finished file or removes the name, as the ordinary updates that have
    /// the same effect: unlink, create, write and link.
    fn publish(&mut self, publish: &Publish, done: &Done) -> CheckResult {
        let (parent, name, mut inodes) = (
            publish.parent,
            publish.name.clone(),
            done.inodes().cloned().map(Box::new),
        );
        let mut next_inode = || inodes.next().ok_or("a publication did not return its inodes");
        let file = publish.file.as_ref().map(|_| next_inode()).transpose()?;
        if let Some(replaced) = publish.replaced {
            let attr = next_inode()?;
            let is_unchanged = replaced.data_version.is_none_or(|version| version == attr.data_version)
                && self.nodes.get(&attr.ino).is_some_and(|node| same_size(node, &attr));
            expect(is_unchanged, "a file was replaced although its content had changed")?;
            let unlink = FsOp::Unlink {
                parent,
                name: name.clone(),
                target: replaced.node,
                keep_open: false,
            };
            self.play_done(
                &unlink,
                &Done::Removed {
                    attr,
                    directories: Vec::new(),
                },
            )?;
        }
        let Some(attr) = file else { return Ok(()) };
        let done = Done::Node {
            attr: attr.clone(),
            appended_at: None,
            directories: Vec::new(),
        };
        if let Some(content) = publish.new_content() {
            self.play_done(
                &FsOp::CreateNameless {
                    parent,
                    mode: 0,
                    uid: 0,
                    gid: 0,
                },
                &done,
            )?;
            self.write(attr.ino, WriteAt::Offsets, &content.changes, 0, &attr, None)?;
        }
        self.play_done(
            &FsOp::Link {
                node: publish.nameless().unwrap_or(attr.node()),
                parent,
                name,
            },
            &done,
        )
    }

    fn change_names(&mut self, ino: InodeId, by: i32) {
        if let Some(node) = self.nodes.get_mut(&ino) {
            node.names = node.names.saturating_add_signed(by);
        }
    }

    /// Updates an inode's home, which may have changed.
    fn settle(&mut self, attr: &Attr) {
        if let Some(node) = self.nodes.get_mut(&attr.ino) {
            node.home = attr.home;
            if node.kind != FileKind::Directory {
                node.placement = attr.home;
            }
        }
    }

    fn create(&mut self, parent: NodeRef, name: &Bytes, node: &NewNode, home: GroupId, attr: &Attr) -> CheckResult {
        expect(self.is_alive(parent.ino), "an inode was created in a deleted directory")?;
        expect(
            self.name(parent.ino, name).is_none(),
            "an inode was created under an existing name",
        )?;
        expect(
            !self.nodes.contains_key(&attr.ino),
            "an inode number was allocated twice",
        )?;
        let inherits = node.placement().is_none();
        let placement = self.nodes.get(&parent.ino).map(|node| node.placement);
        expect(
            !inherits || placement == Some(home),
            "an inode was created outside its directory's placement",
        )?;
        let directory = attr.kind == FileKind::Directory;
        self.entries.insert((parent.ino, name.clone()), attr.ino);
        let parent = directory.then_some(parent.ino);
        let new = Node {
            kind: attr.kind,
            names: 1,
            size: attr.size,
            home,
            placement: home,
            parent,
            is_nameless: false,
        };
        self.nodes.insert(attr.ino, new);
        expect(attr.nlink == self.links(attr.ino), "a new inode has a wrong link count")
    }

    fn rename(&mut self, op: &FsOp, attr: &Attr, told: Option<&Attr>) -> CheckResult {
        let FsOp::Rename {
            from_parent,
            from_name,
            source,
            to_parent,
            to_name,
            target,
            mode,
            ..
        } = op
        else {
            return Ok(());
        };
        let (from, to) = ((from_parent.ino, from_name.clone()), (to_parent.ino, to_name.clone()));
        expect(
            self.entries.get(&from) == Some(&source.ino),
            "a nonexistent name was renamed",
        )?;
        let found = self.entries.get(&to).copied();
        let wanted = target
            .filter(|_| *mode != RenameMode::NoReplace)
            .map(|target| target.ino);
        expect(found == wanted, "a rename replaced an unexpected target")?;
        if wanted == Some(source.ino) {
            return Ok(());
        }
        expect(
            self.is_alive(to_parent.ino),
            "an inode was renamed into a deleted directory",
        )?;
        let is_dir = |ino: InodeId| {
            self.nodes
                .get(&ino)
                .is_some_and(|node| node.kind == FileKind::Directory)
        };
        let loops = is_dir(source.ino) && self.lies_in(to_parent.ino, source.ino);
        expect(!loops, "a directory was renamed into itself")?;
        if *mode == RenameMode::Exchange {
            let Some(target) = wanted else {
                return Err("an exchange succeeded without a target".to_owned());
            };
            let loops = is_dir(target) && self.lies_in(from_parent.ino, target);
            expect(!loops, "a directory was exchanged into itself")?;
            self.entries.insert(from, target);
            self.reparent(target, from_parent.ino);
            if let Some(attr) = told {
                self.settle(attr);
            }
        } else {
            if let Some(target) = wanted {
                expect(
                    !is_dir(target) || self.is_empty(target),
                    "a non-empty directory was replaced",
                )?;
                self.change_names(target, -1);
            }
            self.entries.remove(&from);
        }
        self.entries.insert(to, source.ino);
        self.reparent(source.ino, to_parent.ino);
        self.settle(attr);
        expect(attr.ino == source.ino, "a rename returned the wrong inode")
    }

    fn reparent(&mut self, ino: InodeId, parent: InodeId) {
        if let Some(node) = self.nodes.get_mut(&ino)
            && node.kind == FileKind::Directory
        {
            node.parent = Some(parent);
        }
    }

    fn write(
        &mut self,
        ino: InodeId,
        at: WriteAt,
        changes: &[Change],
        size_min: u64,
        attr: &Attr,
        appended_at: Option<u64>,
    ) -> CheckResult {
        let Some(file) = self.nodes.get_mut(&ino) else {
            return Err("a deleted file was written to".to_owned());
        };
        let base = if at == WriteAt::End { file.size } else { 0 };
        expect(
            appended_at == (at == WriteAt::End).then_some(base),
            "an append did not write at the end of the file",
        )?;
        for change in changes {
            let (offset, len) = change.range();
            if matches!(
                change,
                Change::Inline { .. } | Change::Tail { .. } | Change::LogFirst { .. } | Change::Blob { .. }
            ) {
                file.size = file.size.max(base + offset + len);
            }
        }
        file.size = file.size.max(if size_min > 0 { base + size_min } else { 0 });
        expect(same_size(file, attr), "a write returned a wrong size")
    }

    /// Checks that the model's state justifies a refusal. Refusals for reasons that are not modelled pass.
    fn play_refused(&self, op: &FsOp, error: &OpError) -> CheckResult {
        // The catalog, which has the settings of history and the snapshots, is not modelled: it also changes with time,
        // by log records that are no commands. Its rules have direct tests.
        if let (FsOp::Catalog(_), OpError::Errno(errno)) = (op, error) {
            let is_rule = matches!(
                errno,
                Errno::Exists | Errno::NotFound | Errno::StaleHandle | Errno::OutOfRange
            );
            return expect(is_rule, "the catalog has no such refusal");
        }
        let Operands {
            dirs,
            nodes,
            present,
            free,
        } = Operands::of(op);
        let refs = || dirs.iter().chain(&nodes);
        let is_wrong = |node: &&NodeRef| self.nodes.get(&node.ino).is_none_or(|known| known.home != node.home);
        let holds = match error {
            OpError::Exists(dirent) => free.iter().any(|(dir, name)| self.name(*dir, name) == Some(dirent.ino)),
            // Too many inline bytes are refused with the file's attributes, even if the update would have created it.
            OpError::Stale(facts) if is_too_much_for_new_file(op, facts) => true,
            OpError::Stale(facts) => facts.iter().all(|fact| self.is_true(fact)),
            OpError::Moved { ino, .. } => refs().any(|node| node.ino == *ino && is_wrong(&node)),
            OpError::LockHeld { .. } => true,
            OpError::Errno(Errno::Exists | Errno::NotFound) if matches!(op, FsOp::Ledger { .. }) => true,
            OpError::Errno(Errno::NotFound) => {
                refs().any(|node| !self.is_alive(node.ino))
                    || present.iter().any(|(dir, name)| self.name(*dir, name).is_none())
            }
            OpError::Errno(Errno::NotEmpty) => nodes.iter().any(|node| !self.is_empty(node.ino)),
            OpError::Errno(Errno::StaleHandle) => refs().any(|node| is_wrong(&node) || !self.is_alive(node.ino)),
            // `CreateWritten` uses an inode number that its session has reserved, and is invalid once that has ended.
            OpError::Errno(Errno::Invalid) => self.would_loop(op) || matches!(op, FsOp::CreateWritten { .. }),
            OpError::Errno(Errno::Exists) => {
                matches!(op, FsOp::SetTopology { after, .. } if *after != self.topology)
                    || matches!(op, FsOp::Register(change) if self.replaced_records.contains(&change.expected))
                    || replaced_version(op).is_some_and(|version| self.replaced_access.contains(&version))
            }
            OpError::Errno(Errno::Malformed) => false,
            OpError::Errno(_) => true,
        };
        expect(holds, "nothing in this state explains the refusal")
    }

    fn would_loop(&self, op: &FsOp) -> bool {
        let FsOp::Rename {
            from_parent,
            source,
            to_parent,
            target,
            ..
        } = op
        else {
            return false;
        };
        let back = target.is_some_and(|target| self.lies_in(from_parent.ino, target.ino));
        self.lies_in(to_parent.ino, source.ino) || back
    }

    fn is_true(&self, fact: &Fact) -> bool {
        match fact {
            Fact::Name { parent, name, dirent } => {
                let found = self.name(*parent, name);
                found == dirent.map(|dirent| dirent.ino)
                    && dirent
                        .is_none_or(|dirent| self.nodes.get(&dirent.ino).is_some_and(|node| node.home == dirent.home))
            }
            Fact::Parent { dir, parent } => self.nodes.get(dir).is_some_and(|node| node.parent == Some(*parent)),
            Fact::Placement { dir, placement } => self.nodes.get(dir).is_some_and(|node| node.placement == *placement),
            Fact::Attr(attr) => self.nodes.get(&attr.ino).is_some_and(|node| same_size(node, attr)),
            Fact::BlobGone(_) => true,
        }
    }
}

fn replaced_version(op: &FsOp) -> Option<u64> {
    let FsOp::Access(change) = op else { return None };
    if let AccessChange::Replace { next, .. } = &**change {
        Some(next.version)
    } else {
        None
    }
}

fn is_too_much_for_new_file(op: &FsOp, facts: &[Fact]) -> bool {
    let is_about_new_file = match (op, facts) {
        (FsOp::CreateWritten { ino, .. }, [Fact::Attr(attr)]) => attr.ino == *ino,
        (FsOp::Publish(publish), [Fact::Attr(attr)]) => publish.nodes().all(|node| node.ino != attr.ino),
        _ => false,
    };
    let inline = op
        .changes()
        .iter()
        .filter(|change| matches!(change, Change::Inline { .. }));
    let inline_bytes: u64 = inline.map(|change| change.range().1).sum();
    is_about_new_file && (op.has_tail() || inline_bytes > u64::from(INLINE_BYTES_MAX))
}

fn same_size(node: &Node, attr: &Attr) -> bool {
    node.kind == FileKind::Directory || node.size == attr.size
}

/// The inodes that an operation refers to, and the names that it needs present or free.
#[derive(Default)]
struct Operands {
    dirs: Vec<NodeRef>,
    nodes: Vec<NodeRef>,
    present: Vec<(InodeId, Bytes)>,
    free: Vec<(InodeId, Bytes)>,
}

impl Operands {
    fn of(op: &FsOp) -> Operands {
        let mut named = Operands::default();
        match op {
            FsOp::Create { parent, name, .. } | FsOp::CreateWritten { parent, name, .. } => {
                named.dirs.push(*parent);
                named.free.push((parent.ino, name.clone()));
            }
            FsOp::Publish(publish) => {
                named.dirs.push(publish.parent);
                named.nodes.extend(publish.nodes());
            }
            FsOp::Link { node, parent, name } => {
                named.dirs.push(*parent);
                named.nodes.push(*node);
                named.free.push((parent.ino, name.clone()));
            }
            FsOp::Unlink {
                parent, name, target, ..
            }
            | FsOp::Rmdir {
                parent, name, target, ..
            } => {
                named.dirs.push(*parent);
                named.nodes.push(*target);
                named.present.push((parent.ino, name.clone()));
            }
            FsOp::Rename {
                from_parent,
                from_name,
                source,
                to_parent,
                to_name,
                target,
                mode,
                ancestors,
                ..
            } => {
                named.dirs.extend([*from_parent, *to_parent]);
                named.dirs.extend(ancestors.iter().map(|ancestor| ancestor.dir));
                named.nodes.push(*source);
                named.nodes.extend(*target);
                named.present.push((from_parent.ino, from_name.clone()));
                match mode {
                    RenameMode::NoReplace => named.free.push((to_parent.ino, to_name.clone())),
                    RenameMode::Exchange => named.present.push((to_parent.ino, to_name.clone())),
                    RenameMode::Replace | RenameMode::Whiteout { .. } => {}
                }
            }
            FsOp::Repair(repair) => {
                named.dirs.extend(repair.names.iter().map(|entry| entry.dir));
                named
                    .present
                    .extend(repair.names.iter().map(|entry| (entry.dir.ino, entry.name.clone())));
            }
            FsOp::SkipVolume { inode, .. } => {
                named.dirs.extend(inode.names.iter().map(|(dir, _)| *dir));
                named.nodes.push(inode.node);
            }
            FsOp::MoveInodes { inodes, .. } => {
                named.dirs.extend(names_of(inodes).map(|(dir, _)| *dir));
                named.nodes.extend(inodes.iter().map(|inode| inode.node));
            }
            FsOp::MoveInode { parent, name, node, .. } => {
                named.dirs.push(*parent);
                named.nodes.push(*node);
                named.present.push((parent.ino, name.clone()));
            }
            FsOp::SetAttr { node, .. }
            | FsOp::Write { node, .. }
            | FsOp::SetXattr { node, .. }
            | FsOp::RemoveXattr { node, .. }
            | FsOp::Lock { node, .. }
            | FsOp::WriteAndSet { node, .. }
            | FsOp::SetInodeData { node, .. }
            | FsOp::Rewrite(Rewrite { node, .. })
            | FsOp::CreateNameless { parent: node, .. }
            | FsOp::StageMove { dir: node, .. }
            | FsOp::Unprotect { dir: node }
            | FsOp::SetPlacement { dir: node, .. } => named.nodes.push(*node),
            FsOp::Import { change, .. } => named.nodes.extend(change.directory()),
            FsOp::ReleaseOrphans { .. }
            | FsOp::Collected { .. }
            | FsOp::CancelMove { .. }
            | FsOp::ReserveNumbers { .. }
            | FsOp::Accessed { .. }
            | FsOp::SetTopology { .. }
            | FsOp::Batch(_)
            | FsOp::SetData { .. }
            | FsOp::Policy { .. }
            | FsOp::Replicate { .. }
            | FsOp::Missing { .. }
            | FsOp::RewriteMany { .. }
            | FsOp::Compacted { .. }
            | FsOp::Catalog(_)
            | FsOp::Ledger { .. }
            | FsOp::Share { .. }
            | FsOp::Register(_)
            | FsOp::Access(_)
            | FsOp::Retain { .. } => {}
        }
        named
    }
}
