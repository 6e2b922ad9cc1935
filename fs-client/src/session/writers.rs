//! Counts a client's updates by directory, for its reports on [who updates what](metadata::wire::writers).
//!
//! The reports show which directories are placed far from their writers.

use std::collections::{BTreeMap, HashMap};
use std::iter::successors;
use std::sync::{OnceLock, Weak};

use metadata::wire::codec::decode_op;
use metadata::wire::op::FsOp;
use metadata::wire::subvolume::Label;
use metadata::wire::types::{FileKind, InodeId};
use metadata::wire::writers::{LEVELS_MAX, REPORTED_ROWS_MAX, Site, Writers};
use multicast::ids::GroupId;
use parking_lot::Mutex;

use crate::fs::Fs;

/// The most directories that are counted between two reports. Updates in further ones are left out.
const DIRECTORIES_MAX: usize = 1 << 14;
/// Bounds the walk to the root, because outdated parents may form a loop.
const ANCESTORS_MAX: usize = 64;

/// The updates that are yet to be reported.
#[derive(Default)]
pub(super) struct UpdateCounts {
    /// Unset in tools, whose updates say nothing about where a directory is used.
    fs: OnceLock<Weak<Fs>>,
    pending: Mutex<Pending>,
}

#[derive(Default)]
struct Pending {
    /// By directory and group: the directory's subvolume, if it is known, and the number of updates.
    updates: BTreeMap<(InodeId, GroupId), (Option<Label>, u64)>,
    /// The parent of each counted directory and of its ancestors. Noted with the first update, because a directory may
    /// be removed and forgotten before the report.
    parents: HashMap<InodeId, InodeId>,
}

impl UpdateCounts {
    pub(super) fn start(&self, fs: Weak<Fs>) {
        let _ = self.fs.set(fs);
    }

    /// Counts an update. Sends no request, so a file whose directory this client does not know is left out.
    pub(super) fn note(&self, op: &FsOp) {
        let Some(fs) = self.fs.get().and_then(Weak::upgrade) else {
            return;
        };
        let Some(key @ (dir, _)) = directory_of(&fs, op) else {
            return;
        };
        let mut pending = self.pending.lock();
        if let Some((_, updates)) = pending.updates.get_mut(&key) {
            *updates += 1;
        } else if pending.updates.len() < DIRECTORIES_MAX {
            // The cached attributes, however old. Without them, the table of the inodes in use is asked.
            let hint = |ino| fs.cache().attr_hint(fs.table.home(ino), ino);
            pending.updates.insert(
                key,
                (hint(dir).map(|attr| attr.label()).or_else(|| fs.table.label(dir)), 1),
            );
            let mut next = dir;
            while !pending.parents.contains_key(&next)
                && let Some(parent) = hint(next)
                    .and_then(|attr| attr.parent)
                    .or_else(|| fs.table.parent(next))
            {
                pending.parents.insert(next, parent);
                next = parent;
            }
        }
    }

    /// The report, unless there is nothing to say.
    pub(super) fn take(&self, region: &str, is_tenant: bool) -> Option<Writers> {
        let Pending { updates, parents } = std::mem::take(&mut *self.pending.lock());
        let mut report = Writers::default();
        for ((dir, group), (label, count)) in updates {
            let ancestors = successors(Some(dir), |dir| parents.get(dir).copied());
            let mut directories = Vec::from_iter(ancestors.take_while(|dir| *dir != InodeId::ROOT).take(ANCESTORS_MAX));
            // A row names the path from the top down. A deep directory counts for its ancestor at `LEVELS_MAX`.
            directories.reverse();
            directories.truncate(LEVELS_MAX);
            // A tenant's row must name its subvolume.
            if label.is_some() || !is_tenant {
                let confined_to = label.filter(|_| is_tenant);
                report.add(
                    Site {
                        directories,
                        region: region.to_owned(),
                        group,
                        confined_to,
                    },
                    count,
                );
            }
        }
        report.shrink(REPORTED_ROWS_MAX);
        (report != Writers::default()).then_some(report)
    }
}

/// The directory and group for which an update counts. A journal's batch counts once.
fn directory_of(fs: &Fs, op: &FsOp) -> Option<(InodeId, GroupId)> {
    match op {
        FsOp::Batch(batch) => directory_of(fs, &decode_op(&batch.entries.first()?.op).ok()?),
        FsOp::Create { parent, home, .. } => Some((parent.ino, *home)),
        // No application waits for these.
        FsOp::SetPlacement { .. }
        | FsOp::MoveInode { .. }
        | FsOp::MoveInodes { .. }
        | FsOp::Repair(_)
        | FsOp::StageMove { .. }
        | FsOp::SetInodeData { .. }
        | FsOp::SkipVolume { .. }
        | FsOp::Rewrite(_) => None,
        _ => {
            let outline = op.outline();
            let node = outline
                .names
                .last()
                .map(|name| name.parent)
                .or(outline.nodes.first().copied())?;
            let dir = if node.kind == FileKind::Directory {
                node.ino
            } else {
                fs.table.parent(node.ino)?
            };
            Some((dir, node.home))
        }
    }
}
