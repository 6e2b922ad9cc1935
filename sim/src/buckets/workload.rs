//! The random updates and faults of the bucket simulation.
//!
//! The simulation tests the copies of blobs: a few files move between two groups, and *policies* name the regions that
//! must have their blobs. `objects` is what the buckets really have. The argument of `chance` is in thousandths.

use metadata::wire::copies::InodePolicy;
use metadata::wire::op::{Change, FsOp, NewNode, SetAttr, WriteAt};
use metadata::wire::outcome::Done;
use metadata::wire::types::{BlobId, BlobRange, BlobRef, FileKind, InodeId, NodeRef};
use multicast::ids::GroupId;

use super::groups::held;
use super::{Checked, Event, File, GROUPS, REGIONS, SECOND, World};

const FILES: usize = 5;
pub const BLOB_BYTES: u32 = 100;
pub const ROOT: NodeRef = NodeRef {
    ino: InodeId::ROOT,
    kind: FileKind::Directory,
    home: GroupId::GLOBAL,
};

impl World {
    pub(super) fn create_files(&mut self) -> Checked {
        for number in 0..FILES {
            let (name, home) = (number.to_string().into(), ROOT.home);
            let op = FsOp::Create {
                parent: ROOT,
                name,
                node: NewNode::File,
                mode: 0o644,
                uid: 0,
                gid: 0,
                home,
            };
            let Ok(Done::Node { attr, .. }) = self.groups.submit(&op)? else {
                return Err(format!("{op:?} failed"));
            };
            self.files.push(File {
                node: NodeRef {
                    ino: attr.ino,
                    kind: attr.kind,
                    home,
                },
                regions: Vec::new(),
            });
        }
        Ok(())
    }

    /// Submits a random update. The group may refuse it, for example while a truncation goes on.
    pub(super) fn update(&mut self) -> Checked {
        let number = self.rnd.index(FILES);
        let (node, offset, len) = (
            self.files[number].node,
            self.rnd.below(200),
            self.rnd.range(1, BLOB_BYTES.into()),
        );
        let regions: Vec<u16> = REGIONS.into_iter().filter(|_| self.rnd.chance(600)).collect();
        let write = |change| FsOp::Write {
            node,
            at: WriteAt::Offsets,
            changes: vec![change],
            size_min: 0,
            mtime: None,
            kill_privileges: false,
        };
        let whole = |blob| BlobRange::from(BlobRef::new(blob, BLOB_BYTES, 1));
        let op = match self.rnd.below(20) {
            0..7 => {
                self.blobs_written += 1;
                let blob = BlobId {
                    origin: *self.rnd.pick(&REGIONS),
                    writer: 1,
                    sequence: self.blobs_written,
                };
                self.objects.insert((blob.origin, blob));
                write(Change::Blob {
                    offset,
                    len,
                    source: whole(blob),
                    fresh: true,
                })
            }
            7..9 => write(Change::Tail {
                offset,
                bytes: vec![self.rnd.below(256) as u8; 1 + len as usize / 11].into(),
            }),
            9..12 => {
                // Refer once more to a blob that the group already has, as a clone does.
                let known = held(self.groups.store(node.home))?;
                let Some((_, blob, _)) = known.get(self.rnd.index(known.len().max(1))) else {
                    return Ok(());
                };
                let source = BlobRange::from(BlobRef::new(blob.id, blob.len_bytes, 1));
                write(Change::Blob {
                    offset,
                    len: len.min(blob.len_bytes.into()),
                    source,
                    fresh: false,
                })
            }
            12 => write(Change::Hole { offset, len }),
            13 => FsOp::SetAttr {
                node,
                set: SetAttr {
                    size: Some(offset),
                    ..SetAttr::default()
                },
            },
            14..17 => return self.move_file(number),
            17 => return self.set_policy(number, regions),
            _ => FsOp::SetData {
                home: node.home,
                regions,
            },
        };
        self.groups.submit(&op).map(drop)
    }

    fn move_file(&mut self, number: usize) -> Checked {
        let node = self.files[number].node;
        let (name, to) = (number.to_string().into(), GroupId(1 - node.home.0));
        if self
            .groups
            .submit(&FsOp::MoveInode {
                parent: ROOT,
                name,
                node,
                to,
            })?
            .is_ok()
        {
            self.files[number].node.home = to;
            self.coverage.moves += 1;
        }
        Ok(())
    }

    fn set_policy(&mut self, number: usize, regions: Vec<u16>) -> Checked {
        let (node, policy, mut from) = (
            self.files[number].node,
            InodePolicy {
                regions,
                sync: 0,
                skips_volume: false,
            },
            0,
        );
        loop {
            match self.groups.submit(&FsOp::SetInodeData {
                node,
                policy: policy.clone(),
                from,
            })? {
                Ok(Done::Staged { end: true, .. }) => break,
                Ok(Done::Staged { upto, .. }) => from = upto,
                other => return Err(format!("unexpected reply to setting a file's policy: {other:?}")),
            }
        }
        self.files[number].regions = policy.regions;
        Ok(())
    }

    pub(super) fn fault(&mut self) -> Checked {
        self.within(4 * SECOND, Event::Fault);
        let (region, until) = (*self.rnd.pick(&REGIONS), self.now + self.rnd.range(SECOND, 30 * SECOND));
        match self.rnd.below(10) {
            // Until then, a bucket is unreachable, or the mirror (a lagging copy of the groups) stops following.
            0 => self.away_until[usize::from(region)] = until,
            1 => self.mirror_cut_until = until,
            _ => {
                // The bucket loses an object, but never a blob's last copy, which nothing could repair.
                let has_two = |blob: &BlobId| {
                    REGIONS
                        .iter()
                        .filter(|any| self.objects.contains(&(**any, *blob)))
                        .count()
                        > 1
                };
                let here = self
                    .objects
                    .iter()
                    .filter(|(holder, blob)| *holder == region && has_two(blob));
                let here: Vec<BlobId> = here.map(|(_, blob)| *blob).collect();
                if let Some(&blob) = here.get(self.rnd.index(here.len().max(1))) {
                    self.objects.remove(&(region, blob));
                    self.unnoticed.extend(GROUPS.map(|group| (group, region, blob)));
                }
            }
        }
        Ok(())
    }
}
