//! The updates of operators' tools and of background services.
//!
//! A *policy* names the regions that keep copies of the blobs of a group or a file. `Done::Staged` is the outcome of
//! one step of a long operation. The last argument of `context.read` makes the read linearizable. The argument of
//! `chance` is in thousandths.

use bytes::Bytes;
use client_core::compaction::{Regions, Scope, plan};
use metadata::wire::access::AccessChange;
use metadata::wire::compaction::{Rewrite, Wear};
use metadata::wire::copies::{Claim, CopyReport, CopyTask, Direction, InodePolicy};
use metadata::wire::moves::{NamedInode, names_of};
use metadata::wire::op::FsOp;
use metadata::wire::outcome::Done;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::registry::{Record, RegistryChange, Subject};
use metadata::wire::repair::{Entry, Repair};
use metadata::wire::types::{Attr, BlobId, BlobRef, Content, FileKind, NodeRef};
use metadata::wire::values::Moves;
use multicast::ids::GroupId;

use super::{Application, Attempt, BLOB_BYTES, RetryHints, TRIES_MAX};

/// The regions that policies name. All blobs are uploaded to the first.
const REGIONS: [u16; 3] = [0, 1, 2];

impl Application {
    /// Deletes garbage of a group, as a primary's collector does.
    pub async fn collect(self, group: GroupId) {
        let read = self.context.read(group, ReadOp::Garbage { limit: 16 }, false).await;
        let Ok(ReadAnswer::Garbage(mut blobs)) = read else {
            return;
        };
        // A file that has moved may leave blobs in its old group's garbage that it still uses, so all groups are asked.
        // They are asked one after the other, so a moving file could escape one pass. Blobs are therefore deleted only
        // if the checksum of the moves that had arrived in the first pass equals that of the moves that have departed
        // in the second. The simulation in `buckets` tests the shipped form of this check.
        let Some(Moves { arrived, .. }) = self.keep_unused(&mut blobs).await else {
            return;
        };
        if self
            .keep_unused(&mut blobs)
            .await
            .is_none_or(|moves| moves.departed != arrived)
        {
            return;
        }
        self.context.delete(blobs.clone()).await;
        self.submit(FsOp::Collected { home: group, blobs }).await;
    }

    /// Drops the blobs that a group refers to. Unless none is left, returns the sums of all groups' moves.
    async fn keep_unused(&self, blobs: &mut Vec<BlobId>) -> Option<Moves> {
        let mut all = Moves::default();
        for group in (0..self.groups).map(GroupId) {
            blobs.first()?;
            let read = self
                .context
                .read(group, ReadOp::BlobsInUse { blobs: blobs.clone() }, true)
                .await;
            let Ok(ReadAnswer::BlobsInUse { used, moves, .. }) = read else {
                return None;
            };
            blobs.retain(|blob| !used.contains(blob));
            all.arrived = all.arrived.wrapping_add(moves.arrived);
            all.departed = all.departed.wrapping_add(moves.departed);
        }
        blobs.first().map(|_| all)
    }

    /// Moves inodes that are named in two directories to another group in one batch, each with all its names there.
    pub(super) async fn move_inodes(&self) {
        let (to, mut inodes) = (self.some_group(), Vec::<NamedInode>::new());
        for dir in [self.some_dir(), self.some_dir()] {
            for name in (0..self.mix.names).map(|letter| Bytes::from(vec![b'a' + letter as u8])) {
                let Some(Some(node)) = self.lookup(dir, &name).await else {
                    continue;
                };
                let name = (self.at_home(dir), name);
                let is_known = names_of(&inodes).any(|known| (known.0.ino, &known.1) == (dir.ino, &name.1));
                // The check of linearizability cannot guess which of several directories a lost reply has listed.
                let is_directory = |node: &NodeRef| node.kind == FileKind::Directory;
                let is_further = is_directory(&node) && inodes.iter().any(|inode| is_directory(&inode.node));
                if is_known
                    || is_further
                    || node.home == to
                    || inodes.first().is_some_and(|first| first.node.home != node.home)
                {
                    continue;
                }
                match inodes.iter_mut().find(|inode| inode.node.ino == node.ino) {
                    Some(inode) => inode.names.push(name),
                    None => inodes.push(NamedInode {
                        node,
                        names: vec![name],
                    }),
                }
            }
        }
        let parents = Vec::from_iter(names_of(&inodes).map(|(dir, _)| dir.ino));
        inodes.retain(|inode| !parents.contains(&inode.node.ino));
        if !inodes.is_empty() {
            self.move_in_steps(inodes, to).await;
        }
    }

    /// Repairs an inode that needs nothing, or one that a scan amid moves has seen in no group or in two. Neither may
    /// change anything.
    pub(super) async fn repair_sound_inode(&self) {
        let dir = self.some_dir();
        let name = self.name();
        let Some(node) = self.lookup(dir, &name).await.flatten() else {
            return;
        };
        let Ok(ReadAnswer::Attr(attr)) = self.read(node, ReadOp::GetAttr { ino: node.ino }).await else {
            return;
        };

        let other = Attr {
            home: self.some_group(),
            ..Attr::clone(&attr)
        };
        let entry = Entry {
            dir: self.at_home(dir),
            name,
            node,
        };
        let (copies, names) = match self.below(3) {
            0 if other.home != attr.home => (vec![*attr, other], Vec::new()),
            0 | 1 if attr.nlink == 1 || attr.kind == FileKind::Directory => (vec![*attr], vec![entry]),
            _ => (Vec::new(), vec![entry]),
        };
        self.clone()
            .repair(Repair {
                ino: node.ino,
                copies,
                names,
                lost_found_dir: None,
            })
            .await;
    }

    /// Submits an operator's repair.
    pub async fn repair(self, repair: Repair) {
        self.submit(FsOp::Repair(Box::new(repair))).await;
    }

    /// Fragments a file so that it moves in several steps, and moves it.
    pub(super) async fn move_large_file(&self) {
        let dir = self.some_dir();
        let name = self.name();
        let Some(node) = self
            .lookup(dir, &name)
            .await
            .flatten()
            .filter(|node| node.kind == FileKind::File)
        else {
            return;
        };
        for _ in 0..4 {
            self.write_to(node).await;
        }

        let to = self.some_group();
        if to != node.home {
            self.move_in_steps(
                vec![NamedInode {
                    node,
                    names: vec![(self.at_home(dir), name)],
                }],
                to,
            )
            .await;
        }
    }

    /// Repeats a move for as long as it copies extents ahead, with writes in between, and sometimes abandons it.
    async fn move_in_steps(&self, inodes: Vec<NamedInode>, to: GroupId) {
        for _ in 0..TRIES_MAX {
            let op = FsOp::MoveInodes {
                inodes: inodes.clone(),
                to,
            };
            let Attempt::Over(Some(Done::Staged { .. })) = self.update(&mut RetryHints::default(), op).await else {
                return;
            };
            match self.below(8) {
                0 => return,
                1..4 => self.write_to(inodes[0].node).await,
                _ => {}
            }
        }
    }

    /// Copies a directory's entries to another group in steps. Then it moves the directory, cancels the transfer, or
    /// abandons it.
    pub(super) async fn transfer_directory(&self) {
        let (parent, name, to) = (self.some_dir(), self.name(), self.some_group());
        let Some(Some(dir)) = self.lookup(parent, &name).await else {
            return;
        };
        if dir.kind != FileKind::Directory || dir.home == to {
            return;
        }
        let (transfer, mut after) = (self.below(u64::MAX), 0);
        for _ in 0..TRIES_MAX {
            match self
                .submit(FsOp::StageMove {
                    dir,
                    to,
                    transfer,
                    after,
                })
                .await
            {
                Some(Ok(Done::Staged { upto, end: false })) => after = upto,
                _ => break,
            }
        }
        match self.below(5) {
            0..=1 => {
                let op = FsOp::MoveInode {
                    parent: self.at_home(parent),
                    name,
                    node: dir,
                    to,
                };
                self.update(&mut RetryHints::default(), op).await;
            }
            2..=3 => {
                for home in [dir.home, to] {
                    self.submit(FsOp::CancelMove { home, dir: dir.ino }).await;
                }
            }
            _ => {}
        }
    }

    pub(super) async fn set_topology(&self) {
        let read = self
            .context
            .read(GroupId::GLOBAL, ReadOp::Topology { known: 0 }, false)
            .await;
        let Ok(ReadAnswer::Topology(known)) = read else { return };
        let after = known.map_or(0, |known| known.version);
        self.submit(FsOp::SetTopology {
            after,
            document: Bytes::from_static(b"topology"),
        })
        .await;
    }

    pub(super) async fn register(&self) {
        let read = self
            .context
            .read(GroupId::GLOBAL, ReadOp::Registry { known: 0, after: None }, false)
            .await;
        let Ok(ReadAnswer::Registry(page)) = read else { return };
        let change = RegistryChange {
            subject: Subject::Derivation,
            expected: Some(page.version),
            next: Some(Record::Derivation),
        };
        self.submit(FsOp::Register(Box::new(change))).await;
    }

    pub(super) async fn change_access(&self) {
        let read = self
            .context
            .read(GroupId::GLOBAL, ReadOp::Access { known: 0 }, false)
            .await;
        let Ok(ReadAnswer::Access(known)) = read else { return };
        let change = AccessChange::Replace {
            next: *known.unwrap_or_default(),
            summary: String::new(),
        };
        self.submit(FsOp::Access(Box::new(change))).await;
    }

    fn some_regions(&self) -> Vec<u16> {
        REGIONS.into_iter().filter(|_| self.chance(700)).collect()
    }

    pub(super) async fn set_group_policy(&self) {
        self.submit(FsOp::SetData {
            home: self.some_group(),
            regions: self.some_regions(),
        })
        .await;
    }

    pub(super) async fn set_inode_policy(&self) {
        let Some(node) = self.some_node(false) else { return };
        let (policy, mut from) = (
            InodePolicy {
                regions: self.some_regions(),
                sync: 0,
                skips_volume: false,
            },
            0,
        );
        while matches!(node.kind, FileKind::File | FileKind::Directory)
            && let Some(Done::Staged { upto, end: false }) = self
                .update_inode(node, |node| FsOp::SetInodeData {
                    node,
                    policy: policy.clone(),
                    from,
                })
                .await
        {
            from = upto;
        }
    }

    /// Has a directory leave the volume's regions out, and then one of its entries.
    pub(super) async fn skip_volume(&self) {
        let dir = self.some_dir();
        let name = self.name();
        let policy = InodePolicy {
            regions: self.some_regions(),
            sync: 0,
            skips_volume: true,
        };
        let skip = |node, names| FsOp::SkipVolume {
            inode: NamedInode { node, names },
            policy: policy.clone(),
        };
        self.update_inode(dir, |dir| skip(dir, Vec::new())).await;

        if let Some(Some(node)) = self.lookup(dir, &name).await
            && matches!(node.kind, FileKind::File | FileKind::Directory)
        {
            self.update_inode(node, |node| skip(node, vec![(self.at_home(dir), name.clone())]))
                .await;
        }
    }

    /// Claims pending copies, and reports each as made or failed.
    pub(super) async fn replicate(&self) {
        let home = self.some_group();
        let direction = Direction {
            target: self.context.draw(|rnd| *rnd.pick(&REGIONS)),
            origin: REGIONS[0],
        };
        let claim = Some(Claim {
            bytes_max: 4 * u64::from(BLOB_BYTES),
            lasts_ms: 1_000,
            is_in_target: true,
        });
        let claimed = self
            .submit(FsOp::Replicate {
                home,
                direction,
                reports: Vec::new(),
                claim,
            })
            .await;
        let Some(Ok(Done::Claimed(tasks))) = claimed else {
            return;
        };
        let report = |task: &CopyTask| {
            let failure = self.chance(300).then(|| "the bucket does not answer".to_owned());
            CopyReport {
                blob: task.blob.id,
                number: task.number,
                failure,
            }
        };
        let reports: Vec<CopyReport> = tasks.iter().map(report).collect();
        if !reports.is_empty() {
            self.submit(FsOp::Replicate {
                home,
                direction,
                reports,
                claim: None,
            })
            .await;
        }
    }

    /// Moves a file's pieces into a new blob, as a compactor does.
    pub(super) async fn compact(&self) {
        let Some(node) = self.some_node(true) else { return };
        let Ok(ReadAnswer::Layout(layout)) = self
            .read(
                node,
                ReadOp::Layout {
                    ino: node.ino,
                    offset: 0,
                },
            )
            .await
        else {
            return;
        };
        let regions = Regions {
            local: REGIONS[0],
            writer: None,
            is_in_use: &|_| true,
            sync: 0,
        };
        for batch in plan(&layout, Scope::All, regions) {
            let blob = BlobRef::new(self.context.upload().await, batch.bytes() as u32, 0);
            let places = if self.chance(900) { REGIONS.into() } else { Vec::new() };
            let rewrite = Rewrite {
                places,
                ..batch.rewrite(self.at_home(node), blob)
            };
            let op = match rewrite.ranges.len() {
                1 => FsOp::RewriteMany {
                    home: rewrite.node.home,
                    origin: REGIONS[1],
                    rewrites: vec![rewrite],
                },
                _ => FsOp::Rewrite(rewrite),
            };
            self.submit(op).await;
        }
        let seen = Wear {
            short_pieces: self.below(4),
            wasted_bytes: self.below(100),
        };
        self.submit(FsOp::Compacted {
            home: self.at_home(node).home,
            files: vec![(node.ino, seen)],
        })
        .await;
    }

    /// Reports that a region has lost the blobs of a file, as a scrub does.
    pub(super) async fn report_missing(&self) {
        let Some(node) = self.some_node(true) else { return };
        let read = self
            .read(
                node,
                ReadOp::Content {
                    ino: node.ino,
                    offset: 0,
                    len: 1 << 20,
                },
            )
            .await;
        let Ok(ReadAnswer::Content { attr, content }) = read else {
            return;
        };
        let (Content::Extents { extents, .. } | Content::Mixed { extents, .. }) = content else {
            return;
        };
        let blobs = extents
            .iter()
            .filter_map(|extent| extent.source.clone())
            .map(|range| range.blob)
            .collect();
        let region = self.context.draw(|rnd| *rnd.pick(&REGIONS));
        self.submit(FsOp::Missing {
            home: attr.home,
            region,
            blobs,
        })
        .await;
    }
}
