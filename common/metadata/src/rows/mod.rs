//! The state of a group: the [`store`], the [`keys`] of its rows, and the functions that read them. This file has the
//! values that never leave their group; the others are in [`wire`](crate::wire).
//!
//! A *journal* is a mount's sequence of updates that are answered before they are committed. A *lease* is its sole
//! right to change an inode, and another update of that inode *recalls* the lease. A *cookie* is an entry's position in
//! its directory's listing. A *transfer* copies a large file or directory to another group in steps, ahead of its
//! inode.

pub mod backup;
pub mod compaction;
pub mod copies;
pub mod genesis;
pub mod history;
pub mod holders;
pub mod keys;
pub(crate) mod locks;
pub(crate) mod pieces;
pub mod registry;
pub mod sessions;
pub mod sources;
pub mod store;
pub mod subvolume;

use std::collections::BTreeSet;

use bytes::Bytes;
use multicast::ids::{GroupId, LogIndex, SessionId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::rows::store::Store;
use crate::wire::journal::Numbers;
use crate::wire::op::{LockKind, LockRange};
pub(crate) use crate::wire::row_codec::{append, decode, encode, stamp_of, stamped, unstamped};
use crate::wire::types::{Dirent, InodeId, TimeNs};
use crate::wire::values::{Copied, InodeRow, Moves};

/// Volume-wide settings; written once, equal in every group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// The group that this store belongs to.
    pub group: GroupId,
    /// Most bytes of one file that live in the metadata.
    pub inline_bytes_max: u32,
}

/// A group's running numbers and totals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// The last inode number given out.
    pub inode_last: u64,
    /// The last number of a garbage row.
    pub garbage_last: u64,
    /// Inodes at home here.
    pub inodes: u64,
    /// The bytes that the inodes of this group hold.
    pub bytes: u64,
}

/// A directory entry, keyed by cookie.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListingRow {
    /// The name.
    pub name: Bytes,
    /// The name's target, repeated so that a listing is one scan.
    pub node: Dirent,
}

/// A byte-range lock that is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockRow {
    /// First and last byte.
    pub range: LockRange,
    /// The holding session.
    pub session: SessionId,
    /// The lock owner within that session.
    pub owner: u64,
    /// Its kind.
    pub kind: LockKind,
    /// The process.
    pub pid: u32,
}

/// A blob's reference count in this group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobRow {
    /// The number of extents that reference the blob, past ones included.
    pub references: u64,
    /// References have moved in from or out to another group, so other groups may reference the blob too.
    pub beyond: bool,
    /// Its number among the garbage, if nothing refers to it.
    pub garbage: Option<u64>,
}

/// A writer's watermark: its blobs up to here can no longer get a first reference. Kept after the writer is gone,
/// because it may come back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retired {
    /// The sequence of the last retired blob.
    pub sequence: u64,
}

/// Rows that are logically deleted, and are removed in bounded steps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeferredDelete {
    /// A deleted inode's content and xattrs.
    Inode(Box<InodeRow>),
    /// A truncated file's content beyond an offset.
    Content {
        /// The offset.
        from: u64,
    },
    /// The entries of a directory that is not here.
    Entries,
    /// The stale-copy rows of a directory transfer that has ended.
    StaleCopies,
    /// The extents of a file that is not here: it has left, or its transfer to this group has ended.
    Extents,
}

/// An inode without a name that awaits a [`Decision`](crate::wire::holders::Decision).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Undecided {
    /// The index of the entry that wrote this row.
    pub since: LogIndex,
    /// The session that removed the last name, and has said itself whether it holds the inode. `None` if all holders
    /// are gone, and only a prepared command has kept the inode.
    pub remover: Option<SessionId>,
}

/// The amount of deferred work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unfinished {
    /// The number of deferred deletes and closing sessions.
    pub count: u64,
}

/// A directory whose entries are copied ahead to another group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Departing {
    /// The destination group.
    pub to: GroupId,
    /// The transfer's progress.
    pub copied: Copied,
    /// The number of copied entries that have changed since.
    pub stale: u64,
}

/// A directory whose entries were copied here ahead of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Arriving {
    /// The transfer's progress.
    pub copied: Copied,
}

/// A large file whose extents are copied ahead to another group. Both groups have this row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileTransfer {
    /// The session of the last step, with which the transfer ends.
    pub session: SessionId,
    /// The destination group.
    pub to: GroupId,
    /// The last step, and the end of the last extent that it has copied.
    pub copied: Copied,
    /// The file's own data policy at that step.
    pub policy: Option<Bytes>,
    /// The ends of the extents up to there that have changed since.
    pub stale: BTreeSet<u64>,
}

/// Inode numbers that a session may still assign, the newest last.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reserved {
    /// The session's reservations.
    pub blocks: Vec<NumberBlock>,
}

/// One reservation of consecutive inode numbers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NumberBlock {
    /// Its first inode.
    pub first: InodeId,
    /// A bitmap of the unused numbers, starting at the lowest bit of the first byte.
    pub left: Bytes,
}

/// A session's latest [journal](crate::wire::journal).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalRow {
    /// The journal's id.
    pub id: u64,
    /// The [`LeaseBlock`]s in which it has leases; none once it has ended.
    pub blocks: BTreeSet<u64>,
    /// The numbers of its next inodes.
    pub numbers: Numbers,
    /// Present once another update has met one of its leases.
    pub recall: Option<Recall>,
}

/// The recalls that have counted against a journal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recall {
    /// The time of the latest.
    pub counted_at: TimeNs,
    /// The number of recalls since the journal's last batch.
    pub since_batch: u8,
    /// The number of recalls since the journal began.
    pub in_all: u8,
}

/// The leases on 512 consecutive inode numbers. Inodes that are used together were mostly created together.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseBlock {
    /// Each holder with a bitmap of its inodes.
    pub holders: Vec<(SessionId, [u64; 8])>,
}

impl LeaseBlock {
    /// The number of the block that has an inode's lease.
    pub(crate) fn number(ino: InodeId) -> u64 {
        ino.0 / 512
    }

    fn word_and_bit(ino: InodeId) -> (usize, u64) {
        ((ino.0 % 512 / 64) as usize, 1 << (ino.0 % 64))
    }

    pub(crate) fn holder(&self, ino: InodeId) -> Option<SessionId> {
        let (word, bit) = LeaseBlock::word_and_bit(ino);
        self.holders
            .iter()
            .find(|(_, bitmap)| bitmap[word] & bit != 0)
            .map(|(holder, _)| *holder)
    }

    pub(crate) fn add(&mut self, session: SessionId, ino: InodeId) {
        let (word, bit) = LeaseBlock::word_and_bit(ino);
        let at = self
            .holders
            .iter()
            .position(|(holder, _)| *holder == session)
            .unwrap_or_else(|| {
                self.holders.push((session, [0; 8]));
                self.holders.len() - 1
            });
        self.holders[at].1[word] |= bit;
    }
}

/// Inodes whose leases were recalled lately.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contested {
    /// Each with the time of its last recall, the oldest first.
    pub inodes: Vec<(InodeId, TimeNs)>,
}

/// The source of file times while a wrong clock has left the log's timestamps far ahead: the last *beat*, a log record
/// with the time of the primary's clock. See `execute::file_time`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Correction {
    /// Its time.
    pub time: TimeNs,
    /// Its place in the log.
    pub index: LogIndex,
}

impl Correction {
    /// Each entry adds a nanosecond, so that programs notice every change.
    pub(crate) fn time_at(self, index: LogIndex) -> TimeNs {
        TimeNs(
            self.time
                .0
                .saturating_add_unsigned(index.0.saturating_sub(self.index.0)),
        )
    }
}

/// Reads and decodes one row.
pub(crate) fn read<T: DeserializeOwned>(store: &dyn Store, key: &[u8]) -> Result<Option<T>, Error> {
    match store.get(key)? {
        None => Ok(None),
        Some(bytes) => decode(key, &bytes).map(Some),
    }
}

/// How many inodes and closed sessions have rows that await deferred deletion.
pub fn left_for_later(store: &dyn Store) -> Result<u64, Error> {
    Ok(read(store, &keys::unfinished())?.map_or(0, |unfinished: Unfinished| unfinished.count))
}

/// The bytes of all files, without their holes.
pub fn used_bytes(store: &dyn Store) -> Result<u64, Error> {
    Ok(read(store, &keys::counters())?.map_or(0, |counters: Counters| counters.bytes))
}

/// Reads the volume-wide settings.
pub fn volume(store: &dyn Store) -> Result<Volume, Error> {
    read(store, &keys::volume())?.ok_or(Error::NoVolume)
}

/// Reads the checksums of the files with blobs that have arrived and departed.
pub(crate) fn moves(store: &dyn Store) -> Result<Moves, Error> {
    Ok(read(store, &keys::moves())?.unwrap_or_default())
}
