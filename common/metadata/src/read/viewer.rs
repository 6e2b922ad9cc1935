//! The part of a group's rows that a client may read.
//!
//! A *tenant* is a client that may use only the subvolumes in its *grant*. Each inode has its subvolume's number, the
//! *label*, and a read is allowed by the label of the inode that it is about. Above its subvolumes a tenant sees only
//! the names that lead to them (*steps*).
//!
//! A *slice* is a blob that stands for a range of an object in a *source*, an outside bucket that was imported. Its
//! descriptor names that object, which only `Trusted` viewers are told.

use multicast::Moment;
use multicast::ids::GroupId;

use crate::error::Error;
use crate::read::answer::read_rows;
use crate::rows::history::AsOf;
use crate::rows::store::Store;
use crate::rows::{self, keys};
use crate::wire::access::{Grant, PathStep};
use crate::wire::copies::CopyStatus;
use crate::wire::history::Touched;
use crate::wire::outcome::{Errno, OpError};
use crate::wire::publish::SortedEntry;
use crate::wire::read::{ListEntry, ReadAnswer, ReadOp, ReadResult};
use crate::wire::types::{Attr, InodeId};
use crate::wire::values::{DirentRow, InodeRow};

const FORBIDDEN: ReadResult = Err(OpError::Errno(Errno::Forbidden));

/// The kind of client that reads.
#[derive(Clone, Copy, Debug)]
pub enum Viewer<'a> {
    /// A client that may read everything.
    Trusted,
    /// A tenant with this grant.
    Tenant(&'a Grant),
}

impl Viewer<'_> {
    /// `store` is the state that the read is about, past or present.
    pub(crate) fn read(self, store: &dyn Store, group: GroupId, op: &ReadOp) -> Result<ReadResult, Error> {
        let mut result = match self {
            Viewer::Trusted => return read_rows(store, group, op),
            Viewer::Tenant(grant) => TenantReader { store, group, grant }.read(op)?,
        };
        result.iter_mut().for_each(ReadAnswer::hide_sources);
        Ok(result)
    }

    /// Whether a tenant may hear of changes to the keys of a read with this result. After other errors no label has
    /// been checked, and an invalidation would confirm a guessed name.
    #[must_use]
    pub fn may_subscribe(result: &ReadResult) -> bool {
        matches!(result, Ok(_) | Err(OpError::Errno(Errno::NoXattr)))
    }
}

fn attr_in(store: &dyn Store, ino: InodeId) -> Result<Option<Attr>, Error> {
    Ok(rows::read(store, &keys::inode(ino))?.map(|row: InodeRow| row.attr))
}

struct TenantReader<'a> {
    store: &'a dyn Store,
    group: GroupId,
    grant: &'a Grant,
}

impl TenantReader<'_> {
    fn read(&self, op: &ReadOp) -> Result<ReadResult, Error> {
        let unfiltered = || read_rows(self.store, self.group, op);
        match op {
            ReadOp::Lookup { parent: ino, .. }
            | ReadOp::GetAttr { ino }
            | ReadOp::ReadDir { dir: ino, .. }
            | ReadOp::Sorted { dir: ino, .. }
            | ReadOp::ReadLink { ino }
            | ReadOp::Content { ino, .. }
            | ReadOp::GetXattr { ino, .. }
            | ReadOp::ListXattr { ino }
            | ReadOp::Logged { ino }
            | ReadOp::TestLock { ino, .. } => match attr_in(self.store, *ino)? {
                Some(attr) if !self.grant.may_read(attr.label()) => self.read_outside(attr, op),
                // Each of these reads begins with the inode's row, and without that row only says where the inode went.
                _ => unfiltered(),
            },
            ReadOp::Touched { position, .. } if position.first().is_some_and(|kind| *kind != keys::TOUCHES) => {
                Ok(Err(OpError::Errno(Errno::OutOfRange)))
            }
            ReadOp::Touched { .. } | ReadOp::Names { .. } | ReadOp::Places { .. } => self.filter(op, unfiltered()?),
            ReadOp::Subvolume(label) if self.grant.may_read(*label) => unfiltered(),
            // A rename must know which copies its target's group makes.
            ReadOp::Copies => Ok(unfiltered()?.map(|answer| match answer {
                ReadAnswer::Copies(status) => ReadAnswer::Copies(CopyStatus {
                    policy: status.policy,
                    ..CopyStatus::default()
                }),
                other => other,
            })),
            // The move of a directory names its ancestors up to the volume's root.
            ReadOp::Ancestors { .. }
            | ReadOp::Usage
            | ReadOp::Topology { .. }
            | ReadOp::History
            | ReadOp::Snapshots
            | ReadOp::Suspensions
            | ReadOp::Resolve(_) => unfiltered(),
            ReadOp::Subvolume(_)
            | ReadOp::At { .. }
            | ReadOp::Garbage { .. }
            | ReadOp::BlobsInUse { .. }
            | ReadOp::Uncovered
            | ReadOp::Sources
            | ReadOp::RecordedNames { .. }
            | ReadOp::ImportRecords { .. }
            | ReadOp::Unreadable
            | ReadOp::Slices { .. }
            | ReadOp::PendingCopies { .. }
            | ReadOp::Layout { .. }
            | ReadOp::Accounts { .. }
            | ReadOp::Backup
            | ReadOp::Activity
            | ReadOp::Registry { .. }
            | ReadOp::TypedRegistry { .. }
            | ReadOp::BlobSample { .. }
            | ReadOp::Access { .. } => Ok(FORBIDDEN),
        }
    }

    /// The names in `dir` that lead to the tenant's subvolumes, sorted by name.
    fn steps_in(&self, dir: InodeId) -> impl Iterator<Item = &PathStep> {
        self.grant.paths.iter().filter(move |step| step.parent == dir)
    }

    fn is_step(&self, dir: InodeId, name: &[u8]) -> bool {
        self.steps_in(dir).any(|step| step.name == name)
    }

    /// A directory above the tenant's subvolumes shows the names that lead to them, to all of its users.
    fn read_outside(&self, dir: Attr, op: &ReadOp) -> Result<ReadResult, Error> {
        if self.steps_in(dir.ino).next().is_none() && dir.ino != InodeId::ROOT {
            return Ok(FORBIDDEN);
        }
        let mut entries = Vec::new();
        for step in self.steps_in(dir.ino) {
            let row = rows::read(self.store, &keys::dirent(dir.ino, &step.name))?
                .filter(|row: &DirentRow| row.node.ino == step.child);
            entries.extend(row.map(|row| ListEntry {
                cookie: row.cookie,
                name: step.name.clone(),
                dirent: row.node,
                attr: None,
            }));
        }
        Ok(Ok(match op {
            ReadOp::GetAttr { .. } => ReadAnswer::Attr(Box::new(Attr {
                mode: 0o555,
                uid: 0,
                gid: 0,
                xattrs: 0,
                ..dir
            })),
            ReadOp::Lookup { name, .. } if self.is_step(dir.ino, name) => ReadAnswer::Lookup(
                entries
                    .iter()
                    .find(|entry| entry.name == name)
                    .map(|entry| (entry.dirent, None)),
            ),
            ReadOp::ReadDir { after, .. } => {
                entries.retain(|entry| entry.cookie > *after);
                entries.sort_by_key(|entry| entry.cookie);
                ReadAnswer::Entries { entries, end: true }
            }
            ReadOp::Sorted { page, .. } => {
                entries.retain(|entry| entry.name >= page.from && entry.name.starts_with(&page.prefix));
                let entry = |ListEntry { name, dirent, attr, .. }| SortedEntry {
                    name,
                    dirent,
                    attr,
                    xattr: None,
                };
                ReadAnswer::Sorted {
                    entries: entries.into_iter().map(entry).collect(),
                    end: true,
                }
            }
            ReadOp::ListXattr { .. } => ReadAnswer::Xattrs(Vec::new()),
            ReadOp::GetXattr { .. } => return Ok(Err(OpError::Errno(Errno::NoXattr))),
            _ => return Ok(FORBIDDEN),
        }))
    }

    /// Removes what belongs to other subvolumes from a list.
    fn filter(&self, op: &ReadOp, mut result: ReadResult) -> Result<ReadResult, Error> {
        match (op, &mut result) {
            // The position of a scan is a row's key, which may contain a name in another subvolume.
            (_, Ok(ReadAnswer::Touched(page))) if page.continues_scan() => {
                return Ok(Err(OpError::Errno(Errno::OutOfRange)));
            }
            (_, Ok(ReadAnswer::Touched(page))) => {
                for (moment, item) in std::mem::take(&mut page.items) {
                    let is_visible = match &item {
                        Touched::Inode(ino) => self.was_readable(*ino, moment)?,
                        Touched::Added(dir, name) | Touched::Removed(dir, name) => {
                            self.is_step(*dir, name) || self.was_readable(*dir, moment)?
                        }
                    };
                    page.items.extend(is_visible.then_some((moment, item)));
                }
            }
            (ReadOp::Names { moment, .. }, Ok(ReadAnswer::Names(names))) => {
                for (dir, name) in std::mem::take(names) {
                    names.extend((self.is_step(dir, &name) || self.was_readable(dir, *moment)?).then_some((dir, name)));
                }
            }
            (ReadOp::Places { blobs }, Ok(ReadAnswer::Places(all))) => {
                for (blob, places) in blobs.iter().zip(all) {
                    places.take_if(|_| !self.grant.may_read(blob.label()));
                }
            }
            _ => {}
        }
        Ok(result)
    }

    /// Whether the tenant may read an inode that exists now, or did at `moment` or just before. A label never changes,
    /// so any version of the inode will do.
    fn was_readable(&self, ino: InodeId, moment: Moment) -> Result<bool, Error> {
        let mut found = attr_in(self.store, ino)?;
        for moment in [moment, moment.previous()] {
            if found.is_none() {
                found = attr_in(&AsOf::new(self.store, moment), ino)?;
            }
        }
        Ok(found.is_some_and(|attr| self.grant.may_read(attr.label())))
    }
}
