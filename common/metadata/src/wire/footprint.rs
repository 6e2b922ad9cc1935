//! The keys that an update touches in each group and that a read depends on, for ordering, blocking and invalidation.
//!
//! | key | stands for | written by | added to by |
//! | --- | --- | --- | --- |
//! | dirent (directory, name) | a name's target | creating, removing or replacing the name | |
//! | inode | attributes, content, xattrs, listing | changes of the inode itself | changes of a directory's entries |
//! | home | that the inode exists, and where | removal, moves between groups | |
//! | parent (directory) | a directory's place in the tree | its removal, renames to another parent, moves | |
//! | locks | byte-range locks | lock operations | |
//! | transfer (directory) | how far its entries were copied ahead to another group | steps of its transfer, moves | |
//! | births (group, shard) | a counter of inode numbers | cross-group creates | |
//! | topology | the cluster's topology document | its changes | |
//!
//! A command's *footprint* is its keys in one group, each with a mode: read, add or write. Two commands conflict if
//! they share a key, unless both read it or both add to it. So changes of different names in one directory do not wait
//! for each other. Keys are 64-bit hashes; a collision only causes a needless wait.

use std::collections::BTreeMap;

use multicast::command::{Destination, Key, Mode};
use multicast::ids::GroupId;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::wire::birth::{Birth, BirthShard};
use crate::wire::compaction::Rewrite;
use crate::wire::journal::Batch;
use crate::wire::moves::names_of;
use crate::wire::op::{FsOp, RenameMode};
use crate::wire::read::ReadOp;
use crate::wire::registry::Subject;
use crate::wire::repair::found_name;
use crate::wire::types::{FileKind, InodeId, NodeRef};

const SEED: u64 = 0x476c_6f62_616c_4653;

/// An inode's attributes, content and xattrs; for a directory also its listing: every change of an entry adds to it.
#[must_use]
pub fn key_inode(ino: InodeId) -> Key {
    key(1, ino.0, &[])
}

/// The target of a name in a directory.
#[must_use]
pub fn key_dirent(parent: InodeId, name: &[u8]) -> Key {
    key(2, parent.0, name)
}

/// A directory's place in the tree: its parent pointer.
#[must_use]
pub fn key_parent(dir: InodeId) -> Key {
    key(3, dir.0, &[])
}

/// An inode's existence and home group.
#[must_use]
pub fn key_home(ino: InodeId) -> Key {
    key(4, ino.0, &[])
}

/// An inode's byte-range locks.
#[must_use]
pub fn key_locks(ino: InodeId) -> Key {
    key(5, ino.0, &[])
}

/// A counter of inode numbers for cross-group creates.
#[must_use]
pub fn key_births(group: GroupId, shard: BirthShard) -> Key {
    key(6, u64::from(group.0), &[shard.0])
}

/// How far a directory's entries were copied ahead to another group.
#[must_use]
pub fn key_transfer(dir: InodeId) -> Key {
    key(7, dir.0, &[])
}

/// The cluster's topology document.
#[must_use]
pub fn key_topology() -> Key {
    key(8, 0, &[])
}

/// The access document.
#[must_use]
pub fn key_access() -> Key {
    key(9, 0, &[])
}

/// The registry's intents.
fn key_intents() -> Key {
    key(8, 1, &[])
}

/// The registry's other records, which only operators and nodes may write.
#[must_use]
pub fn key_records() -> Key {
    key(8, 2, &[])
}

fn key(tag: u8, id: u64, name: &[u8]) -> Key {
    let mut bytes = Vec::with_capacity(9 + name.len());
    bytes.push(tag);
    bytes.extend_from_slice(&id.to_be_bytes());
    bytes.extend_from_slice(name);
    Key(xxh3_64_with_seed(&bytes, SEED))
}

#[derive(Default)]
struct Footprint(BTreeMap<GroupId, BTreeMap<Key, Mode>>);

impl Footprint {
    fn touch(&mut self, group: GroupId, key: Key, mode: Mode) {
        let keys = self.0.entry(group).or_default();
        // A command that both reads and adds conflicts with both modes.
        let joint = keys
            .get(&key)
            .map_or(mode, |&before| if before == mode { mode } else { Mode::Write });
        keys.insert(key, joint);
    }

    /// A name is created, removed or replaced.
    fn entry(&mut self, parent: NodeRef, name: &[u8]) {
        self.touch(parent.home, key_dirent(parent.ino, name), Mode::Write);
        self.touch(parent.home, key_inode(parent.ino), Mode::Add);
    }

    /// An inode changes in a way that may end or move it.
    fn whole(&mut self, group: GroupId, ino: InodeId) {
        self.touch(group, key_inode(ino), Mode::Write);
        self.touch(group, key_home(ino), Mode::Write);
    }

    /// An inode's last name may go.
    fn removed(&mut self, node: NodeRef) {
        self.whole(node.home, node.ino);
        if node.kind == FileKind::Directory {
            self.touch(node.home, key_parent(node.ino), Mode::Write);
        }
    }

    /// An inode moves to another group.
    fn moved(&mut self, node: NodeRef, to: GroupId) {
        for group in [node.home, to] {
            self.whole(group, node.ino);
            if node.kind == FileKind::Directory {
                self.touch(group, key_parent(node.ino), Mode::Write);
                self.touch(group, key_transfer(node.ino), Mode::Write);
            }
        }
    }

    /// An inode is renamed. A non-directory may move to the new name's group. A directory keeps its home, and updates
    /// inside it are not blocked.
    fn renamed(&mut self, node: NodeRef, to_parent: NodeRef, reparents: bool) {
        if node.kind != FileKind::Directory {
            self.whole(node.home, node.ino);
            self.whole(to_parent.home, node.ino);
            return;
        }
        self.touch(node.home, key_inode(node.ino), Mode::Add);
        if reparents {
            self.touch(node.home, key_parent(node.ino), Mode::Write);
        }
    }

    fn destinations(self) -> Vec<Destination> {
        let groups = self.0.into_iter();
        groups
            .map(|(group, keys)| Destination {
                group,
                footprint: keys.into_iter().collect(),
            })
            .collect()
    }
}

impl FsOp {
    /// The groups that must agree on this update, and what it touches in each. Sorted as commands need it.
    #[must_use]
    pub fn destinations(&self) -> Vec<Destination> {
        let mut footprint = Footprint::default();
        match self {
            FsOp::Create {
                parent,
                name,
                node,
                home,
                ..
            } => {
                footprint.entry(*parent, name);
                if *home != parent.home {
                    let shard = node.shard(parent.ino, name);
                    footprint.touch(*home, key_births(*home, shard), Mode::Write);
                }
            }
            FsOp::CreateWritten { parent, name, ino, .. } => {
                footprint.entry(*parent, name);
                footprint.touch(parent.home, key_inode(*ino), Mode::Write);
            }
            FsOp::Link { node, parent, name } => {
                footprint.entry(*parent, name);
                footprint.touch(node.home, key_inode(node.ino), Mode::Write);
            }
            FsOp::Unlink {
                parent, name, target, ..
            }
            | FsOp::Rmdir {
                parent, name, target, ..
            } => {
                footprint.entry(*parent, name);
                footprint.removed(*target);
            }
            FsOp::Rename { .. } => self.touch_rename(&mut footprint),
            FsOp::Publish(publish) => {
                footprint.entry(publish.parent, &publish.name);
                if let Some(node) = publish.nameless() {
                    footprint.touch(node.home, key_inode(node.ino), Mode::Write);
                }
                if let Some(replaced) = publish.replaced {
                    footprint.removed(replaced.node);
                }
            }
            FsOp::SetAttr { node, .. }
            | FsOp::Write { node, .. }
            | FsOp::WriteAndSet { node, .. }
            | FsOp::SetXattr { node, .. }
            | FsOp::RemoveXattr { node, .. }
            | FsOp::SetInodeData { node, .. }
            | FsOp::Rewrite(Rewrite { node, .. })
            | FsOp::Unprotect { dir: node }
            | FsOp::SetPlacement { dir: node, .. } => {
                footprint.touch(node.home, key_inode(node.ino), Mode::Write);
            }
            FsOp::Lock { node, .. } => {
                footprint.touch(node.home, key_inode(node.ino), Mode::Read);
                footprint.touch(node.home, key_locks(node.ino), Mode::Write);
            }
            FsOp::ReleaseOrphans { home, inodes } => {
                footprint.0.entry(*home).or_default();
                for &ino in inodes {
                    footprint.touch(*home, key_inode(ino), Mode::Write);
                }
            }
            FsOp::MoveInode { parent, name, node, to } => {
                footprint.entry(*parent, name);
                footprint.moved(*node, *to);
            }
            FsOp::MoveInodes { inodes, to } => {
                names_of(inodes).for_each(|(parent, name)| footprint.entry(*parent, name));
                inodes.iter().for_each(|inode| footprint.moved(inode.node, *to));
            }
            FsOp::SkipVolume { inode, .. } => {
                for (parent, name) in &inode.names {
                    footprint.touch(parent.home, key_dirent(parent.ino, name), Mode::Read);
                    footprint.touch(parent.home, key_inode(parent.ino), Mode::Read);
                }
                footprint.touch(inode.node.home, key_inode(inode.node.ino), Mode::Write);
            }
            FsOp::Repair(repair) => {
                repair
                    .names
                    .iter()
                    .for_each(|entry| footprint.entry(entry.dir, &entry.name));
                repair
                    .lost_found_dir
                    .iter()
                    .for_each(|dir| footprint.entry(*dir, found_name(repair.ino).as_bytes()));
                for home in repair.homes() {
                    // A directory's keys include those of any other inode.
                    footprint.moved(
                        NodeRef {
                            ino: repair.ino,
                            kind: FileKind::Directory,
                            home,
                        },
                        home,
                    );
                    // An inode that is missing may be about to be created.
                    if let Some(birth) = Birth::of_inode(repair.ino) {
                        footprint.touch(home, key_births(home, birth.shard), Mode::Read);
                    }
                }
            }
            FsOp::StageMove { dir, to, .. } => {
                // While a step is on its way no entry may change; but readers need not wait.
                footprint.touch(dir.home, key_inode(dir.ino), Mode::Read);
                for group in [dir.home, *to] {
                    footprint.touch(group, key_transfer(dir.ino), Mode::Write);
                }
            }
            FsOp::CreateNameless { parent, .. } => {
                footprint.touch(parent.home, key_inode(parent.ino), Mode::Read);
            }
            FsOp::Accessed { home, files } => {
                footprint.0.entry(*home).or_default();
                for (ino, _) in files {
                    footprint.touch(*home, key_inode(*ino), Mode::Write);
                }
            }
            FsOp::RewriteMany { home, rewrites, .. } => {
                footprint.0.entry(*home).or_default();
                for rewrite in rewrites {
                    footprint.touch(*home, key_inode(rewrite.node.ino), Mode::Write);
                }
            }
            FsOp::Register(change) => {
                let key = if let Subject::Tree(_) | Subject::Group(_) = change.subject {
                    key_intents()
                } else {
                    key_records()
                };
                footprint.touch(GroupId::GLOBAL, key, Mode::Write);
            }
            FsOp::Import { home, change } => {
                footprint.0.entry(*home).or_default();
                if let Some(dir) = change.directory() {
                    footprint.touch(*home, key_inode(dir.ino), Mode::Add);
                }
            }
            FsOp::Access(_) => footprint.touch(GroupId::GLOBAL, key_access(), Mode::Write),
            FsOp::SetTopology { .. } => footprint.touch(GroupId::GLOBAL, key_topology(), Mode::Write),
            FsOp::Catalog(_) | FsOp::Ledger { .. } => _ = footprint.0.entry(GroupId::GLOBAL).or_default(),
            FsOp::CancelMove { home, dir } => footprint.touch(*home, key_transfer(*dir), Mode::Write),
            // These updates have a destination, but no keys.
            FsOp::Collected { home, .. }
            | FsOp::SetData { home, .. }
            | FsOp::Policy { home, .. }
            | FsOp::Replicate { home, .. }
            | FsOp::Missing { home, .. }
            | FsOp::Compacted { home, .. }
            | FsOp::Retain { home, .. }
            | FsOp::Share { home, .. }
            | FsOp::ReserveNumbers { home }
            | FsOp::Batch(Batch { home, .. }) => {
                footprint.0.entry(*home).or_default();
            }
        }
        footprint.destinations()
    }

    fn touch_rename(&self, footprint: &mut Footprint) {
        let FsOp::Rename {
            from_parent,
            from_name,
            source,
            to_parent,
            to_name,
            target,
            mode,
            ancestors,
            ..
        } = self
        else {
            return;
        };
        footprint.entry(*from_parent, from_name);
        footprint.entry(*to_parent, to_name);
        let reparents = from_parent.ino != to_parent.ino;
        footprint.renamed(*source, *to_parent, reparents);
        match target {
            Some(target) if *mode == RenameMode::Exchange => footprint.renamed(*target, *from_parent, reparents),
            Some(target) => footprint.removed(*target),
            None => {}
        }
        for ancestor in ancestors {
            footprint.touch(ancestor.dir.home, key_parent(ancestor.dir.ino), Mode::Read);
        }
    }
}

impl ReadOp {
    /// The keys that this read depends on: an unfinished update that changes one of these keys, and that the reader may
    /// know of, blocks it; an executed one invalidates its answer.
    #[must_use]
    pub fn keys(&self) -> Vec<Key> {
        match self {
            ReadOp::Lookup { parent, name } => vec![key_dirent(*parent, name), key_home(*parent)],
            ReadOp::GetAttr { ino }
            | ReadOp::ReadDir { dir: ino, .. }
            | ReadOp::Sorted { dir: ino, .. }
            | ReadOp::ReadLink { ino }
            | ReadOp::Content { ino, .. }
            | ReadOp::Layout { ino, .. }
            | ReadOp::Logged { ino }
            | ReadOp::RecordedNames { dir: ino, .. }
            | ReadOp::GetXattr { ino, .. }
            | ReadOp::ListXattr { ino } => vec![key_inode(*ino)],
            ReadOp::Ancestors { dir } => vec![key_parent(*dir), key_home(*dir)],
            ReadOp::TestLock { ino, .. } => vec![key_locks(*ino), key_home(*ino)],
            ReadOp::Access { .. } => vec![key_access()],
            ReadOp::Topology { .. } => vec![key_topology()],
            ReadOp::At { .. } => self.past().map(|(_, op)| op.keys()).unwrap_or_default(),
            ReadOp::Usage
            | ReadOp::History
            | ReadOp::Snapshots
            | ReadOp::Subvolume(_)
            | ReadOp::Accounts { .. }
            | ReadOp::Backup
            | ReadOp::Activity
            | ReadOp::Registry { .. }
            | ReadOp::TypedRegistry { .. }
            | ReadOp::BlobSample { .. }
            | ReadOp::Touched { .. }
            | ReadOp::Names { .. }
            | ReadOp::Resolve(_)
            | ReadOp::Garbage { .. }
            | ReadOp::BlobsInUse { .. }
            | ReadOp::Copies
            | ReadOp::Places { .. }
            | ReadOp::Uncovered
            | ReadOp::Suspensions
            | ReadOp::Sources
            | ReadOp::ImportRecords { .. }
            | ReadOp::Unreadable
            | ReadOp::Slices { .. }
            | ReadOp::PendingCopies { .. } => Vec::new(),
        }
    }

    /// Further keys that block this read if the answer is that there is no such inode
    /// ([`crate::wire::outcome::Errno::StaleHandle`]): it may be about to be created here, or to move here.
    #[must_use]
    pub fn keys_if_missing(&self, group: GroupId) -> Vec<Key> {
        if let Some((_, op)) = self.past() {
            return op.keys_if_missing(group);
        }
        let Some(ino) = self.subject() else { return Vec::new() };
        match Birth::of_inode(ino) {
            Some(birth) if ino.birth_group() == group => vec![key_births(group, birth.shard), key_home(ino)],
            _ => vec![key_home(ino)],
        }
    }
}
