//! Says what the last entries of a replica's log were to change, after a force has continued its group without them.
//!
//! Comparing the two states would show files, but not tell a setting that only this side has changed from one that the
//! other side has changed since. The log does, for every kind of update that the audit trail knows.

use metadata::wire::codec::decode_op;
use metadata::wire::history::CatalogChange;
use metadata::wire::op::FsOp;
use metadata::wire::operate::Dropped;
use multicast::Record;
use multicast::ids::{GroupId, LogIndex};

use super::updates::describe;
use crate::error::Result;
use crate::storage::wal::Wal;

/// The log is read in pieces of about this size.
const READ_BYTES: usize = 4 << 20;
/// The most snapshots and settings that are named, so that the answer fits a message.
const NAMED_MAX: usize = 1000;

/// Reads the group's entries behind `after`.
pub(crate) fn read(wal: &Wal, group: GroupId, after: LogIndex) -> Result<Dropped> {
    let log = wal.state(group);
    let trimmed = log.trimmed.0;
    let last = log.last.0;
    let mut dropped = Dropped {
        is_complete: trimmed <= after,
        ..Dropped::default()
    };

    let mut next = after.max(trimmed).next();
    while next <= last {
        let entries = wal.read(group, next, last, READ_BYTES)?;
        let Some(end) = entries.last().map(|entry| entry.index) else {
            dropped.is_complete = false;
            break;
        };
        for entry in entries {
            match Record::decode(&entry.bytes) {
                Ok(record) => note_record(&mut dropped, &record),
                Err(_) => dropped.is_complete = false,
            }
        }
        next = end.next();
    }
    Ok(dropped)
}

fn note_record(dropped: &mut Dropped, record: &Record) {
    match record {
        Record::Single { command, .. } | Record::Prepare { command, .. } => {
            // A payload that does not decode changes nothing when it executes.
            if let Ok(op) = decode_op(&command.payload) {
                note_op(dropped, &op);
            }
        }
        // These execute a command of several groups, which may have been prepared before the first dropped entry.
        Record::Finish { .. } | Record::CommitAlone { .. } => dropped.changes_files = true,
        _ => {}
    }
}

fn note_op(dropped: &mut Dropped, op: &FsOp) {
    if let FsOp::Batch(batch) = op {
        dropped.changes_files |= !batch.entries.is_empty();
        return;
    }
    let Some((name, details)) = describe(op) else { return };
    if dropped.snapshots.len() + dropped.settings.len() >= NAMED_MAX {
        dropped.is_complete = false;
        return;
    }

    match op {
        FsOp::Rewrite(_) => {}
        FsOp::Catalog(CatalogChange::Snapshot { name, .. }) => {
            dropped.snapshots.insert(name.clone());
        }
        FsOp::Catalog(CatalogChange::DropSnapshot { name }) if dropped.snapshots.contains(name) => {
            dropped.snapshots.remove(name);
        }
        FsOp::Catalog(_)
        | FsOp::Access(_)
        | FsOp::Ledger { .. }
        | FsOp::Policy { .. }
        | FsOp::Register(_)
        | FsOp::SetData { .. }
        | FsOp::SetInodeData { .. }
        | FsOp::SkipVolume { .. }
        | FsOp::SetPlacement { .. }
        | FsOp::SetTopology { .. } => {
            let setting = if details.is_null() {
                name.to_owned()
            } else {
                format!("{name} {details}")
            };
            dropped.settings.insert(setting);
        }
        _ => dropped.changes_files = true,
    }
}
