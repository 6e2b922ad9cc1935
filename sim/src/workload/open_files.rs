//! Open files: their locks, and the orphans that they become.
//!
//! An *orphan* is an inode without a name that a session may still have open.
//!
//! The argument of `chance` is in thousandths: `chance(400)` is true in 40 % of the calls.

use std::collections::{BTreeMap, BTreeSet};

use metadata::wire::op::{FsOp, LockKind, LockRange};
use metadata::wire::outcome::Done;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{FileKind, InodeId, NodeRef};
use multicast::ids::GroupId;

use super::Application;

/// Locks cover only the first bytes of a file, so that they often overlap.
const LOCKED_BYTES: u64 = 3;

/// What a client keeps in order to release orphans.
#[derive(Debug, Default)]
pub(super) struct OpenFiles {
    open: BTreeSet<InodeId>,
    /// The orphans that the client knows of and has not released, with their groups.
    orphans: BTreeMap<InodeId, GroupId>,
}

impl Application {
    /// A group's stream has reported these orphans.
    pub fn hear_orphans(&self, home: GroupId, inodes: &[InodeId]) {
        self.files
            .borrow_mut()
            .orphans
            .extend(inodes.iter().map(|&ino| (ino, home)));
    }

    /// The files that are open.
    #[must_use]
    pub fn open_inodes(&self) -> Vec<InodeId> {
        self.files.borrow().open.iter().copied().collect()
    }

    pub(super) fn is_open(&self, ino: InodeId) -> bool {
        self.files.borrow().open.contains(&ino)
    }

    pub(super) async fn use_open_files(&self) {
        match self.below(10) {
            0..=2 => self.open().await,
            3 => self.close().await,
            4..=5 => self.lock().await,
            6..=7 => self.create_nameless().await,
            8 => self.remove().await,
            _ => self.release_orphans().await,
        }
    }

    async fn open(&self) {
        let files_only = true;
        let Some(node) = self.some_node(files_only) else { return };
        if let Ok(ReadAnswer::Attr(attr)) = self.read(node, ReadOp::GetAttr { ino: node.ino }).await
            && attr.nlink > 0
        {
            self.hold(node).await;
        }
    }

    async fn hold(&self, node: NodeRef) {
        self.files.borrow_mut().open.insert(node.ino);
        self.context.set_open(node.ino, true).await;
    }

    async fn close(&self) {
        let ino = self
            .context
            .draw(|rnd| rnd.choose(self.files.borrow().open.iter().copied()));
        let Some(ino) = ino else { return };
        self.files.borrow_mut().open.remove(&ino);
        self.context.set_open(ino, false).await;
        self.release_orphans().await;
    }

    /// Releases the orphans that are not open here.
    pub(super) async fn release_orphans(&self) {
        let mut unused: BTreeMap<GroupId, Vec<InodeId>> = BTreeMap::new();
        {
            let OpenFiles { open, orphans } = &mut *self.files.borrow_mut();
            for (ino, home) in orphans.iter().filter(|(ino, _)| !open.contains(ino)) {
                unused.entry(*home).or_default().push(*ino);
            }
            orphans.retain(|ino, _| open.contains(ino));
        }
        for (home, inodes) in unused {
            self.submit(FsOp::ReleaseOrphans { home, inodes }).await;
        }
    }

    /// Opens a file with `O_TMPFILE`, and usually gives it a name, which may be in another group.
    pub(super) async fn create_nameless(&self) {
        let create = |parent| FsOp::CreateNameless {
            parent,
            mode: 0o644,
            uid: 1,
            gid: 1,
        };
        let Some(Done::Node { attr, .. }) = self.update_inode(self.some_dir(), create).await else {
            return;
        };
        let node = NodeRef {
            ino: attr.ino,
            kind: FileKind::File,
            home: attr.home,
        };
        self.hear_orphans(node.home, &[node.ino]);
        self.hold(node).await;
        if self.chance(400) {
            self.write_to(node).await;
        }
        match self.below(5) {
            0 => {}
            1 | 2 => self.publish(Some(node)).await,
            _ => self.link_to(node).await,
        }
    }

    /// Takes, changes or drops a lock.
    pub(super) async fn lock(&self) {
        let files_only = true;
        let Some(node) = self.some_node(files_only) else { return };
        let (owner, flock, start) = (self.below(2), self.chance(200), self.below(LOCKED_BYTES));
        let range = LockRange {
            start,
            end: start + self.below(LOCKED_BYTES - start),
        };
        let kind = self
            .context
            .draw(|rnd| *rnd.pick(&[None, Some(LockKind::Read), Some(LockKind::Write)]));
        self.update_inode(node, |node| FsOp::Lock {
            node,
            owner,
            flock,
            range,
            kind,
            pid: 1,
        })
        .await;
    }
}
