//! Records inodes that enter a directory without that directory's data policy.
//!
//! A data policy names the regions that keep copies of a file's blobs. A mount gives an inode the policy of a directory
//! before it moves or links the inode there. But the mount's view may be stale, and older releases do not try, so the
//! directory's group checks again when it executes the update.
//!
//! The group cannot protect a whole tree in one step, and a refusal would break programs that work. It therefore lets
//! the update pass, and records the inode as [`Uncovered`]. None of the group's promises is reported as kept until the
//! sender or the *steward*, the task that enforces policies on trees, has given the inode its policy.
//!
//! A *guest* is an inode that comes from another group and keeps its home there. Up to level 8 groups could have
//! different policies, so a guest also needs the regions of the policy of the directory's group.

use multicast::levels::ENFORCEMENT_LEVEL;
use multicast::safeguard::Safeguard;
use smallvec::SmallVec;

use super::bundle::blob_counts;
use super::sources::slices_of;
use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::execute::verdict::{EarlyExit, OpResult};
use crate::rows::compaction::logged_file;
use crate::rows::{self, copies, keys};
use crate::wire::contribution::{Coverage, Facts, Protection, Rank};
use crate::wire::copies::{Direction, InodePolicy, PendingCopy, PolicyChange, Uncovered};
use crate::wire::op::{FsOp, RenameMode};
use crate::wire::outcome::{Done, Errno};
use crate::wire::types::{Attr, FileKind, NodeRef};

/// An existing inode that gets a name in a further directory.
struct Entrance {
    node: NodeRef,
    /// The directory that the inode leaves, if the update is a rename.
    from: Option<NodeRef>,
    /// The directory of the new name.
    to: NodeRef,
}

/// The files and directories that `op` links, publishes or renames into a directory.
fn entrances(op: &FsOp) -> impl Iterator<Item = Entrance> {
    let all: SmallVec<Entrance, 2> = match *op {
        FsOp::Link { node, parent, .. } => SmallVec::from([Entrance {
            node,
            from: None,
            to: parent,
        }]),
        FsOp::Publish(ref publish) => publish
            .nameless()
            .map(|node| Entrance {
                node,
                from: None,
                to: publish.parent,
            })
            .into_iter()
            .collect(),
        FsOp::Rename {
            from_parent,
            source,
            to_parent,
            target,
            mode,
            ..
        } if from_parent.ino != to_parent.ino => {
            let exchanged = target.filter(|_| mode == RenameMode::Exchange);
            let back = exchanged.map(|node| Entrance {
                node,
                from: Some(to_parent),
                to: from_parent,
            });
            back.into_iter()
                .chain([Entrance {
                    node: source,
                    from: Some(from_parent),
                    to: to_parent,
                }])
                .collect()
        }
        _ => SmallVec::new(),
    };
    all.into_iter()
        .filter(|entrance| matches!(entrance.node.kind, FileKind::File | FileKind::Directory))
}

/// Whether an inode with the policy `own` is kept wherever its directory's policy asks, and nowhere that it rules out.
fn meets(attr: &Attr, own: &InodePolicy, wanted: &InodePolicy) -> bool {
    own.covers(wanted) && own.treats_volume_as(wanted, attr)
}

impl Namespace<'_> {
    /// Changes the group's policy or its suspended regions by compare-and-set, adds or removes `Uncovered` records, or
    /// records a source's state or a change of bucket.
    pub(crate) fn change_policy(&mut self, change: &PolicyChange) -> OpResult<Done> {
        match change {
            PolicyChange::Replace { expected, regions } => {
                if copies::policy(self.store)?.map(|policy| policy.regions) != *expected
                    && Safeguard::PolicyCondition.is_on()
                {
                    return Err(EarlyExit::errno(Rank::NameTaken, Errno::Exists));
                }
                self.set_data(regions)
            }
            PolicyChange::Suspend { expected, regions } => match copies::suspensions(self.store)? {
                present if present.regions == *regions => Ok(Done::Nothing),
                present if present == **expected => self.suspend(&present.regions, regions),
                _ => Err(EarlyExit::errno(Rank::NameTaken, Errno::Exists)),
            },
            PolicyChange::Source(change) => self.change_source(change),
            PolicyChange::BucketReplaced(region) => Ok(self.void_claims(*region)?),
            PolicyChange::NewBucket { region, generation } => Ok(self.note_new_bucket(*region, *generation)?),
            PolicyChange::Unregistered(entry) => {
                self.put(keys::uncovered(entry), rows::encode(entry))?;
                Ok(Done::Nothing)
            }
            PolicyChange::Pin {
                expected,
                skips_volume,
                from,
            } => self.pin_page(expected, *skips_volume, *from),
            PolicyChange::Covered(entries) => {
                entries
                    .iter()
                    .try_for_each(|entry| self.remove(&keys::uncovered(entry)))?;
                Ok(Done::Nothing)
            }
        }
    }

    /// What the other destinations of a command must know about the inodes of this group's `facts`.
    pub(crate) fn protection(&self, op: &FsOp, facts: &Facts) -> Result<Protection, Error> {
        let mut protection = Protection::default();
        if self.level < ENFORCEMENT_LEVEL {
            return Ok(protection);
        }

        for attr in entrances(op).filter_map(|entrance| facts.node(entrance.node.ino)) {
            let coverage = Coverage {
                own: self.inode_policy(attr)?,
                of_group: self.group_regions()?,
            };
            protection
                .inodes
                .extend((coverage != Coverage::default()).then_some((attr.ino, coverage)));
        }

        // A bundle holds an inode that may move to another group. Its outstanding upload and copies are reported too.
        for ino in facts.bundle.iter().map(|bundle| bundle.row.attr.ino) {
            protection
                .logged
                .extend(logged_file(self.store, ino)?.map(|file| (ino, file)));
        }

        for blob in facts
            .bundle
            .iter()
            .flat_map(|bundle| blob_counts(&bundle.extents).into_keys())
        {
            for copy in self.copies_of(blob)?.regions {
                let Some(slot) = copy.slot else { continue };
                let key = keys::pending(
                    Direction {
                        target: copy.region,
                        origin: blob.origin,
                    },
                    slot,
                );
                let pending: PendingCopy = self.read(&key)?.ok_or(Error::CorruptRow { key })?;
                protection.note_debt(Some(pending.since), !pending.reason.is_empty());
            }
        }

        // A slice is a blob that stands for a range of an imported object. That object may be deleted at any time, so
        // the inode's new group must learn which regions have copies.
        for slice in facts
            .bundle
            .iter()
            .flat_map(|bundle| slices_of(&bundle.extents).into_keys())
        {
            let regions = copies::places(self.store, slice)?.stored;
            protection
                .slices
                .extend((!regions.is_empty()).then_some((slice, regions)));
        }
        Ok(protection)
    }

    /// Records each inode that an update has brought into a directory of this group without the required policy.
    pub(crate) fn record_uncovered(&mut self, op: &FsOp, done: &Done) -> Result<(), Error> {
        let group = self.group;
        if self.level < ENFORCEMENT_LEVEL {
            return Ok(());
        }

        for Entrance { node, from, to } in entrances(op).filter(|entrance| entrance.to.home == group) {
            let Some(attr) = done.inodes().find(|attr| attr.ino == node.ino) else {
                continue;
            };
            // A guest that only moves between this group's directories may be placed apart on purpose.
            let is_guest = attr.home != group && from.is_none_or(|from| from.home != group);
            let entry = Uncovered {
                node: attr.node(),
                parent: to,
                is_guest,
            };
            // A `Safeguard` is always on, except in simulations that switch it off to plant a bug.
            if !self.is_covered(attr, &entry)? && Safeguard::Uncovered.is_on() {
                self.put(keys::uncovered(&entry), rows::encode(&entry))?;
            }
        }
        Ok(())
    }

    /// True if the inode has the policy of its new directory and, if it is a guest, this group's regions too.
    fn is_covered(&self, attr: &Attr, entry: &Uncovered) -> Result<bool, Error> {
        let wanted = self.inode_policy(&self.owned_inode(entry.parent.ino)?.attr)?;
        if attr.home == self.group {
            return Ok(meets(attr, &self.inode_policy(attr)?, &wanted));
        }

        // The inode is in another group, which has sent its policies with its contribution.
        let reported = self.command.protection.inodes.iter().find(|(ino, _)| *ino == attr.ino);
        let Coverage { own, of_group } = reported.map(|(_, coverage)| coverage.clone()).unwrap_or_default();
        let has_region = |region: &u16| own.regions.contains(region) || of_group.contains(region);
        Ok(meets(attr, &own, &wanted) && (!entry.is_guest || self.group_regions()?.iter().all(has_region)))
    }

    /// The regions of this group's own policy.
    fn group_regions(&self) -> Result<Vec<u16>, Error> {
        Ok(copies::policy(self.store)?.unwrap_or_default().regions)
    }
}
