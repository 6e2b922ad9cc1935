//! The values of the namespace's rows: one version byte, then postcard. With [history](crate::rows::history) on, the rows of
//! inodes have a *stamp* in between: the moment of their writing.

pub mod backup;
pub mod genesis;
pub mod history;
pub mod keys;
pub mod store;

use std::collections::BTreeSet;

use bytes::Bytes;
use multicast::Moment;
use multicast::ids::{GroupId, LogIndex, SessionId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::rows::store::Store;
use crate::wire::journal::Numbers;
use crate::wire::op::{LockKind, LockRange};
use crate::wire::types::{Attr, BlobRange, Dirent, FileKind, InodeId, TimeNs};

/// Version of the encoding of rows, the first byte of each value.
pub const ROW_VERSION: u8 = 1;
/// The version of a stamped row.
const STAMPED_VERSION: u8 = 2;
/// The bytes of a stamp.
const STAMP_BYTES: usize = 8;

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
    /// Bytes that they hold.
    pub bytes: u64,
}

/// An inode, and what only its home needs to know about it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InodeRow {
    /// The attributes that clients see.
    pub attr: Attr,
    /// When its mtime was last set, whatever the value: updates that only add to a directory may execute in another
    /// order than their times, and the newest must win.
    pub modified: TimeNs,
    /// A directory's last cookie. Of a file: zero as long as it has never had a name.
    pub cookie_last: u64,
    /// How many extent rows a file has.
    pub extents: u64,
    /// How many of its bytes are inline.
    pub inline_bytes: u32,
    /// Bytes of all xattrs' names and values.
    pub xattr_bytes: u32,
}

impl InodeRow {
    /// True for a file that was created without a name and has none yet.
    #[must_use]
    pub fn is_nameless(&self) -> bool {
        self.attr.kind == FileKind::File && self.cookie_last == 0
    }

    /// A row without entries, content or xattrs.
    #[must_use]
    pub fn new(attr: Attr) -> Self {
        let modified = attr.mtime;
        InodeRow { attr, modified, cookie_last: COOKIE_RESERVED_MAX, extents: 0, inline_bytes: 0, xattr_bytes: 0 }
    }
}

/// Cookies up to this one stand for the start, `.` and `..`.
pub const COOKIE_RESERVED_MAX: u64 = 2;

/// A directory entry, keyed by name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirentRow {
    /// The name's target.
    pub node: Dirent,
    /// Its place in the listing.
    pub cookie: u64,
}

/// A directory entry, keyed by cookie.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListingRow {
    /// The name.
    pub name: Bytes,
    /// The name's target, repeated so that a listing is one scan.
    pub node: Dirent,
}

/// A piece of a file; its end is in its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExtentRow {
    /// The length in bytes; never zero.
    pub len: u64,
    /// The location of the bytes.
    pub source: Source,
}

/// The location of an extent's bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    /// Preallocated: zeros that hold space.
    Zero,
    /// In a blob.
    Blob(BlobRange),
    /// In the row itself.
    Inline(Bytes),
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
    /// The number of extents that reference the blob.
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

/// Checksums of the files with blobs that have changed their home: wrapping sums of one hash per move. The sums over
/// all groups are equal when all that have departed have arrived.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moves {
    /// The sum over moves out of this group.
    pub departed: u64,
    /// The sum over moves into this group.
    pub arrived: u64,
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

/// The progress of copying a directory's entries ahead of its move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copied {
    /// The transfer's id.
    pub transfer: u64,
    /// The last cookie copied.
    pub upto: u64,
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

/// The cluster's topology: its regions, nodes and groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Topology {
    /// Grows by one with each change.
    pub version: u64,
    /// The document, opaque to the namespace.
    pub document: Bytes,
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
    /// Their number since the journal's last batch.
    pub since_batch: u8,
    /// Their number since it began.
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
        self.holders.iter().find(|(_, bitmap)| bitmap[word] & bit != 0).map(|(holder, _)| *holder)
    }

    pub(crate) fn add(&mut self, session: SessionId, ino: InodeId) {
        let (word, bit) = LeaseBlock::word_and_bit(ino);
        let at = self.holders.iter().position(|(holder, _)| *holder == session).unwrap_or_else(|| {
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

/// Initial buffer size in bytes. Most rows fit, and repeated growth costs more than a few spare bytes.
const ROOM: usize = 128;

/// Encodes a row's value.
pub(crate) fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    let mut room = Vec::with_capacity(ROOM);
    room.push(ROW_VERSION);
    append(room, value)
}

/// Encodes a further item at the end of a row's value.
pub(crate) fn append<T: Serialize>(row: Vec<u8>, item: &T) -> Vec<u8> {
    postcard::to_extend(item, row).expect("encoding a row in memory cannot fail")
}

/// Adds a stamp to an encoded value that has none.
pub(crate) fn stamped(mut value: Vec<u8>, moment: Moment) -> Vec<u8> {
    value.splice(..value.len().min(1), [STAMPED_VERSION].into_iter().chain(moment.0.to_be_bytes()));
    value
}

/// Removes an encoded value's stamp, if it has one.
pub(crate) fn unstamped(mut value: Vec<u8>) -> Vec<u8> {
    if value.first() == Some(&STAMPED_VERSION) && value.len() > STAMP_BYTES {
        value.splice(..=STAMP_BYTES, [ROW_VERSION]);
    }
    value
}

/// An encoded value's stamp; zero if it has none.
pub(crate) fn stamp_of(value: &[u8]) -> Moment {
    let stamp = crate::rows::keys::number_at(value, 1).filter(|_| value[0] == STAMPED_VERSION);
    Moment(stamp.unwrap_or(0))
}

/// Decodes a row's value.
pub(crate) fn decode<T: DeserializeOwned>(key: &[u8], bytes: &[u8]) -> Result<T, Error> {
    let decoded = match bytes.split_first() {
        Some((&ROW_VERSION, body)) => postcard::take_from_bytes(body).ok(),
        Some((&STAMPED_VERSION, rest)) => rest.get(STAMP_BYTES..).and_then(|body| postcard::take_from_bytes(body).ok()),
        _ => None,
    };
    match decoded {
        Some((value, [])) => Ok(value),
        _ => Err(Error::CorruptRow { key: key.to_vec() }),
    }
}

/// Reads and decodes one row.
pub(crate) fn read<T: DeserializeOwned, S: Store + ?Sized>(store: &S, key: &[u8]) -> Result<Option<T>, Error> {
    match store.get(key)? {
        None => Ok(None),
        Some(bytes) => decode(key, &bytes).map(Some),
    }
}
