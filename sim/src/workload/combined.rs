//! Makes the simulated application submit the updates with which a mount saves round trips: deferred creates, whole
//! files, writes with attributes, and journals.
//!
//! A *journal* is a mount's sequence of updates that are answered before they are committed, and sent in *batches*. It
//! needs a *lease* on each inode, the sole right to change it, which others can *recall*. `below(n)` draws a number
//! below `n`, and `chance` takes thousandths.

use bytes::Bytes;
use metadata::wire::codec::encode_op;
use metadata::wire::journal::{Batch, Entry, LeaseRequest};
use metadata::wire::op::{Change, FsOp, SetAttr, WriteAt};
use metadata::wire::outcome::Done;
use metadata::wire::publish::{FinalAttributes, NewContent, Publish, Published, Replaced};
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{FileKind, InodeId, NodeRef};

use super::Application;

impl Application {
    /// One change of any kind.
    async fn some_change(&self) -> Change {
        let (offset, len) = (self.below(40), 1 + self.below(20));
        match self.below(8) {
            0 => Change::Hole { offset, len },
            1 => Change::Zero { offset, len },
            2 => Change::Allocate { offset, len },
            3 => Change::Inline {
                offset,
                bytes: Bytes::from(vec![b'i'; len as usize]),
            },
            4 if offset % 2 == 0 => Change::LogFirst {
                origin: 1,
                offset: 0,
                bytes: Bytes::from(vec![b'l'; 6 * len as usize]),
            },
            4 => Change::Tail {
                offset: 3 * offset,
                bytes: Bytes::from(vec![b't'; 3 * len as usize]),
            },
            _ => super::blob_change(self.context.upload().await, offset, len),
        }
    }

    /// Enough changes that deleting the file may take several steps, because a group removes only so many rows in one.
    async fn some_changes(&self) -> Vec<Change> {
        let mut changes = Vec::new();
        for _ in 0..=self.below(4) {
            changes.push(self.some_change().await);
        }
        changes
    }

    /// Creates a file and writes it in one update, under an inode number that it has reserved before.
    pub(super) async fn create_written(&self) {
        let (parent, name) = (self.at_home(self.some_dir()), self.name());
        let Some(Ok(Done::Reserved { first, count })) = self.submit(FsOp::ReserveNumbers { home: parent.home }).await
        else {
            return;
        };
        let (ino, changes) = (InodeId(first.0 + self.below(count.into())), self.some_changes().await);
        let op = FsOp::CreateWritten {
            parent,
            name,
            ino,
            mode: 0o644,
            uid: 1,
            gid: 1,
            changes,
        };
        self.update(&mut Default::default(), op).await;
    }

    /// Gives a name to the file `nameless` or, without one, to new content; or removes the name. Often the update
    /// requires that the file which it replaces has not changed since it was read.
    pub(super) async fn publish(&self, nameless: Option<NodeRef>) {
        let (dir, name) = (self.some_dir(), self.name());
        let Some(target) = self.lookup(dir, &name).await else {
            return;
        };
        let mut data_version = None;
        if let Some(node) = target.filter(|_| self.chance(600))
            && let Ok(ReadAnswer::Attr(attr)) = self.read(node, ReadOp::GetAttr { ino: node.ino }).await
        {
            data_version = Some(attr.data_version);
            // This write outdates the version, so that the refusal is tested too.
            if node.kind == FileKind::File && self.chance(300) {
                self.write_to(node).await;
            }
        }
        let parent = self.at_home(dir);
        let file = match (nameless, target) {
            (Some(node), Some(target)) if node.ino == target.ino => return,
            (Some(node), _) => Some(Published::Nameless(node)),
            (None, Some(target)) if target.home != parent.home || self.chance(200) => None,
            (None, _) => {
                let stamped = Some((Bytes::from_static(b"user.stamped"), Bytes::new()));
                let (changes, attributes) = (
                    self.some_changes().await,
                    FinalAttributes {
                        stamped,
                        ..Default::default()
                    },
                );
                Some(Published::New(Box::new(NewContent {
                    mode: 0o644,
                    changes,
                    attributes,
                    ..Default::default()
                })))
            }
        };
        let replaced = target.map(|node| Replaced {
            node,
            data_version,
            keep_open: self.is_open(node.ino),
        });
        self.update(
            &mut Default::default(),
            FsOp::Publish(Publish {
                parent,
                name,
                replaced,
                file,
            }),
        )
        .await;
    }

    pub(super) async fn write_and_set(&self) {
        // `true` selects only regular files.
        let Some(node) = self.some_node(true) else { return };
        let changes = self.some_changes().await;
        let set = SetAttr {
            mode: Some(self.below(0o1000) as u16),
            ..SetAttr::default()
        };
        let write = |node| FsOp::WriteAndSet {
            node,
            at: WriteAt::Offsets,
            changes: changes.clone(),
            set: set.clone(),
        };
        self.update_inode(node, write).await;
    }

    /// Leases a file and its directory, then truncates or removes the file by a batch. The checkers rely on batches
    /// having at most one entry; [`crate::journals`] plays longer ones.
    pub(super) async fn run_journal(&self) {
        let (dir, name) = (self.some_dir(), self.name());
        let Some(Some(target)) = self.lookup(dir, &name).await else {
            return;
        };
        let parent = self.at_home(dir);
        if target.kind != FileKind::File || target.home != parent.home {
            return;
        }
        self.journals.set(self.journals.get() + 1);
        let (home, journal) = (parent.home, self.journals.get());
        let batch = Batch {
            home,
            journal,
            begins: false,
            entries: Vec::new(),
            requests: Vec::new(),
            ends: false,
        };
        let requests = vec![LeaseRequest {
            inodes: vec![parent.ino, target.ino],
            below: None,
        }];
        let leased = self
            .submit(FsOp::Batch(Batch {
                begins: true,
                requests,
                ..batch.clone()
            }))
            .await;
        let Some(Ok(Done::Batch(leased))) = leased else { return };
        // The group has ended the journal already.
        if leased.end.is_some() {
            return;
        }
        let op = match self.chance(500) {
            true => FsOp::Unlink {
                parent,
                name,
                target,
                keep_open: self.is_open(target.ino),
            },
            false => FsOp::SetAttr {
                node: target,
                set: SetAttr {
                    size: Some(self.below(60)),
                    ..SetAttr::default()
                },
            },
        };
        let entries = vec![Entry {
            time: leased.time,
            op: encode_op(&op),
        }];
        // A journal that is left running ends by recalls, or with its session.
        self.submit(FsOp::Batch(Batch {
            entries,
            ends: self.chance(800),
            ..batch
        }))
        .await;
    }
}
