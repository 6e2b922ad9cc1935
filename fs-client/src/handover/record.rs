//! The records from which a mount's next process, its *successor*, continues after a reload or a crash.
//!
//! The kernel keeps its inodes, handles and requests when the process is replaced, so the successor must know them, and
//! must report the data that were lost with the old process. Each record is one such fact in a slot of shared memory.

use metadata::wire::subvolume::Label;
use metadata::wire::types::{InodeId, NodeRef};
use multicast::Moment;
use multicast::ids::{Generation, GroupId, LogIndex};
use serde::{Deserialize, Serialize};

/// The version of the records. Raise it when a record or a negotiated FUSE capability is added. A process reads its own
/// format and the lower ones down to [`OLDEST_FORMAT`].
pub const FORMAT: u32 = 5;
/// The format of the previous release, whose mounts can be reloaded into this program.
pub const OLDEST_FORMAT: u32 = 5;

/// One fact. Add variants only at the end, and change none.
///
/// A new version of a record is written before the old one is removed, so a successor may find both. Either is valid,
/// because no program had been told of the change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// The session's id, or the nonce from which a tenant's is derived.
    Session(u64),
    /// The session may be registered in this group.
    Registered(GroupId),
    /// A group's part of the vector clock.
    Clock {
        group: GroupId,
        index: LogIndex,
        effects: LogIndex,
    },
    /// The vector clock's moment: the logical time by which history names one consistent state of all groups.
    Moment(Moment),
    /// The latest number of a series.
    Issued(Series, u64),
    /// The directory that the mount shows, if that is not the root.
    Top(InodeId),
    /// An entry of the inode table.
    Inode {
        node: NodeRef,
        placement: GroupId,
        waits_for_copies: bool,
        label: Option<Label>,
        lookups: u64,
        orphan: bool,
        stands_for: Option<InodeId>,
    },
    /// One of the kernel's numbers for a directory. A directory that turns up at a new location gets a further number,
    /// an *alias*, because the kernel allows each only one location.
    Alias { number: u64, ino: InodeId, lookups: u64 },
    /// The past inodes that a range of numbers below `.snapshots` stands for. `slot` identifies the range, and is
    /// `None` for a mounted snapshot's root. `view` is their entry of `.snapshots`: the real directory, a hash of the
    /// entry's name, and the moment that it shows.
    Past {
        slot: Option<u64>,
        view: Option<(InodeId, u64, Moment)>,
        ino: InodeId,
        home: GroupId,
    },
    /// An open file or directory. A broken one has lost data with an earlier process.
    Handle {
        number: u64,
        ino: InodeId,
        may_write: bool,
        is_broken: bool,
    },
    /// An owner may hold locks, and has last asked through this handle.
    Lock { ino: InodeId, owner: u64, handle: u64 },
    /// An open file has data that exist only in the process, or a directory has the name of such a file.
    Unsaved(InodeId),
    /// No process writes this. It keeps the numbers of the variants below.
    Vacant,
    /// A journal has a change of this inode that is not committed.
    JournaledInode(InodeId),
    /// A journal has lost a change of this inode, and no `fsync` has reported the loss.
    LostInode(InodeId),
    /// This login or service may have built on a change that a journal has lost or not yet committed.
    JournaledOrigin(u64),
    /// The kernel's side of the FUSE handshake.
    Kernel {
        minor: u32,
        capabilities: u64,
        can_resend: bool,
    },
    /// A request of the kernel that has no reply yet.
    Request { id: u64, is_repeatable: bool },
    /// The mount's first process began as the mount of a mirror.
    Mirror,
    /// An open file has updates that may not have reached the regions which its policy with `sync` waits for.
    Unsynced(InodeId),
    /// A file has lost data; see [`crate::fs::losses`].
    Lost {
        ino: InodeId,
        errno: i32,
        opened_below: u64,
        exempt_from: Option<u64>,
        is_heard: bool,
        is_named: bool,
    },
    /// This handle's `fsync` has reported the file's `Lost` record.
    Told { ino: InodeId, handle: u64 },
    /// An `fsync` has no reply yet.
    Syncing(InodeId),
    /// A block of the shared memory has a copy of a piece of a buffered write. Later writes to a file have greater
    /// numbers.
    Kept {
        ino: InodeId,
        number: u64,
        offset: u64,
        block: u32,
        len: u16,
        kill_privileges: bool,
    },
    /// The cluster to which all these numbers belong: its fingerprint, and the number of its restore if that is known.
    Cluster {
        fingerprint: [u8; 32],
        restored: Option<u64>,
    },
    /// Whether a journal has lost changes since the last commit of the whole mount.
    JournalOwes(bool),
    /// A lock of this handle has expired. The handles below `opened_below` were opened before the expiry.
    LostLock {
        ino: InodeId,
        handle: u64,
        opened_below: u64,
    },
    /// The generation to which a group's part of the clock belongs. Each forced change of the group's members begins a
    /// new generation, in which log indexes may name other entries.
    Generation(GroupId, Generation),
    /// A failover may have discarded updates of the inodes `first..=last`, and no wait for other regions has reported
    /// that.
    Discarded { first: InodeId, last: InodeId },
}

/// Numbers that a mount must never issue twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Series {
    /// The counter in the names of new blobs.
    Blob,
    /// The further numbers of directories; see `Record::Alias`.
    Alias,
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use metadata::wire::types::FileKind;

    use super::*;
    use crate::handover::SLOT_BYTES;

    #[test]
    fn records_fit_their_slots_and_keep_their_encoding() {
        let (most, ino, home) = (u64::MAX, InodeId(u64::MAX), GroupId(u16::MAX));
        let inode = Record::Inode {
            node: NodeRef {
                ino,
                kind: FileKind::Directory,
                home,
            },
            placement: home,
            waits_for_copies: true,
            label: Some(Label(u32::MAX)),
            lookups: most,
            orphan: true,
            stands_for: Some(ino),
        };
        let past = Record::Past {
            slot: Some(most),
            view: Some((ino, most, Moment(most))),
            ino,
            home,
        };
        let encoded = [inode, past, Record::Mirror].map(|record| {
            let mut slot = [0; SLOT_BYTES - 1];
            (postcard::to_slice(&record, &mut slot).unwrap().len(), slot[0])
        });
        assert_eq!(encoded, [(47, 6), (56, 8), (1, 18)]);
    }
}
