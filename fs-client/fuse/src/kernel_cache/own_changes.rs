//! Tells the mount's own changes of a directory from those of other clients.
//!
//! The mount *leases* a name to the kernel, which may then use it without a lookup, only if the name's directory has
//! been unchanged for a while. So a program that unpacks a tree would pay a lookup for each component of each path,
//! although only its own updates change those directories.
//!
//! Each added or removed name raises a directory's version by one, and the mount counts its own updates. As long as
//! they account for the rise of the version, the directory counts as unchanged.
//!
//! This only predicts which leases will last. A wrong prediction costs a wait, and never gives a stale name.

use std::collections::HashMap;
use std::hash::BuildHasherDefault;
use std::time::SystemTime;

use fs_client::fs::table::InoHasher;
use metadata::wire::types::Attr;
use parking_lot::Mutex;

use crate::convert::system_time;

/// Most directories with a record. At this bound all records are dropped.
const DIRECTORIES_MAX: usize = 4096;
/// Most own updates that count as uncommitted in one directory. A failed update never raises the version, so it stays
/// in the count and hides one change by another client. This bound keeps that from lasting long.
const UNCOMMITTED_MAX: u64 = 64;

/// The directories that the mount has changed, by their inode numbers.
#[derive(Debug, Default)]
pub(super) struct OwnChanges(Mutex<HashMap<u64, Record, BuildHasherDefault<InoHasher>>>);

#[derive(Clone, Copy, Debug)]
struct Record {
    /// The directory's version before the latest own update.
    version: u64,
    /// The number of the mount's own updates that `version` does not include.
    uncommitted: u64,
    /// The time of the last change by others.
    changed_by_others: SystemTime,
}

impl Record {
    /// Brings `known` up to the version of `dir`. If the mount's own updates do not explain that version, the
    /// directory's last modification counts as another client's.
    fn advanced(known: Option<&Record>, dir: &Attr) -> Record {
        let version = dir.data_version;
        let explained = known.and_then(|known| {
            let uncommitted = known.uncommitted.checked_sub(version.checked_sub(known.version)?)?;
            Some(Record {
                version,
                uncommitted,
                ..*known
            })
        });
        explained.unwrap_or(Record {
            version,
            uncommitted: 0,
            changed_by_others: system_time(dir.modified_ns()),
        })
    }
}

impl OwnChanges {
    /// Records that the mount has created this directory, so no other client has changed it yet.
    pub(super) fn note_new(&self, dir: &Attr) {
        self.put(dir, |_| Record {
            version: dir.data_version,
            uncommitted: 0,
            changed_by_others: SystemTime::UNIX_EPOCH,
        });
    }

    /// Records that the mount is about to add or remove one name in this directory.
    pub(super) fn note_change(&self, dir: &Attr) {
        self.put(dir, |known| {
            let record = Record::advanced(known, dir);
            Record {
                uncommitted: UNCOMMITTED_MAX.min(record.uncommitted + 1),
                ..record
            }
        });
    }

    /// When others have last changed the directory, as far as known.
    pub(super) fn changed_by_others(&self, dir: &Attr) -> SystemTime {
        Record::advanced(self.0.lock().get(&dir.ino.0), dir).changed_by_others
    }

    fn put(&self, dir: &Attr, record: impl FnOnce(Option<&Record>) -> Record) {
        let mut records = self.0.lock();
        let record = record(records.get(&dir.ino.0));
        if records.len() >= DIRECTORIES_MAX {
            records.clear();
        }
        records.insert(dir.ino.0, record);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use metadata::wire::types::{FileKind, InodeId, NodeRef, TimeNs};
    use multicast::ids::GroupId;

    use super::*;

    /// A directory whose last change was at the second of its version.
    fn dir(version: u64) -> Attr {
        let node = NodeRef {
            ino: InodeId(7),
            kind: FileKind::Directory,
            home: GroupId(1),
        };
        Attr {
            data_version: version,
            mtime: TimeNs(version.cast_signed() * 1_000_000_000),
            ..Attr::blank(node)
        }
    }

    #[test]
    fn only_versions_beyond_the_own_updates_count_as_changes() {
        let own = OwnChanges::default();
        let second = |version| {
            own.changed_by_others(&dir(version))
                .duration_since(SystemTime::UNIX_EPOCH)
                .ok()
        };
        let at = |second| Some(Duration::from_secs(second));
        assert_eq!(second(5), at(5));

        // The second update begins before the first is committed.
        own.note_change(&dir(5));
        own.note_change(&dir(5));
        own.note_change(&dir(7));
        assert_eq!([7, 8, 9].map(second), [at(5), at(5), at(9)]);

        own.note_change(&dir(9));
        assert_eq!(second(10), at(9));

        own.note_new(&dir(20));
        assert_eq!([20, 21].map(second), [at(0), at(21)]);
    }
}
