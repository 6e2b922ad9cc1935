//! The keys of the namespace's rows: one byte for the kind, then big-endian fields, so that rows that belong together
//! lie together and in the order in which they are read.
//!
//! | kind | row | fields of the key | value |
//! | --- | --- | --- | --- |
//! | 01 | volume | | [`Volume`](crate::rows::Volume) |
//! | 02 | digest | | 16 bytes, big-endian; not part of the digest |
//! | 03 | counters | | [`Counters`](crate::rows::Counters) |
//! | 04 | inode | ino | [`InodeRow`](crate::wire::values::InodeRow) |
//! | 05 | dirent | directory, name | [`DirentRow`](crate::wire::values::DirentRow) |
//! | 06 | listing | directory, cookie | [`ListingRow`](crate::rows::ListingRow) |
//! | 07 | extent | ino, end (exclusive) | [`ExtentRow`](crate::wire::values::ExtentRow) |
//! | 08 | symlink | ino | target |
//! | 09 | xattr | ino, name | value; also an [`InodePolicy`](crate::wire::copies::InodePolicy) |
//! | 0a | orphan | ino | holders: sessions, sorted |
//! | 0b | session | session | empty, or a [`SessionOwner`](crate::wire::access::SessionOwner) |
//! | 0c | locks | ino, lock space | [`LockRow`](crate::rows::LockRow)s |
//! | 0d | locked | session, ino, lock space | |
//! | 0e | blob | origin, writer, sequence | [`BlobRow`](crate::rows::BlobRow) |
//! | 0f | garbage | sequence | blob that nothing refers to |
//! | 10 | doubtful garbage | sequence | blob that nothing in this group refers to, but perhaps another group |
//! | 11 | forward | ino | the group where the inode went |
//! | 12 | births | shard | the last inode number issued for a cross-group create |
//! | 13 | retired | writer, origin | [`Retired`](crate::rows::Retired) |
//! | 14 | moves | | [`Moves`](crate::wire::values::Moves) |
//! | 15 | unfinished | | [`Unfinished`](crate::rows::Unfinished); present while deferred work remains |
//! | 16 | deferred delete | ino | [`DeferredDelete`](crate::rows::DeferredDelete) |
//! | 17 | closing session | session | the first inode whose holders were not looked at |
//! | 18 | departing directory | ino | [`Departing`](crate::rows::Departing) |
//! | 19 | stale copy | directory, cookie | |
//! | 1a | arriving directory | ino | [`Arriving`](crate::rows::Arriving) |
//! | 1b | reserved numbers | session | [`Reserved`](crate::rows::Reserved) |
//! | 1c | topology | | [`Topology`](crate::wire::values::Topology); in the global group only |
//! | 1d | journal | session | [`JournalRow`](crate::rows::JournalRow) |
//! | 1e | leases | ino / 512 | [`LeaseBlock`](crate::rows::LeaseBlock) |
//! | 1f | contested | | [`Contested`](crate::rows::Contested) |
//! | 20 | data policy | | [`Policy`](crate::wire::copies::Policy) |
//! | 20 01 | suspensions | | [`GroupSuspensions`](crate::wire::suspension::GroupSuspensions) |
//! | 20 02 | bucket generations | | [`BucketGenerations`](crate::rows::copies::BucketGenerations) |
//! | 21 | copies | origin, writer, sequence | [`BlobCopies`](crate::rows::copies::BlobCopies) |
//! | 22 | pending copy | target, origin, queue, due, number | [`PendingCopy`](crate::wire::copies::PendingCopy) |
//! | 23 | backlog | target, origin | [`Backlog`](crate::wire::copies::Backlog) |
//! | 24 | undecided orphan | ino | [`Undecided`](crate::rows::Undecided) |
//! | 25 | candidate for compaction | ino | [`Candidate`](crate::rows::compaction::Candidate) |
//! | 26 | tail bytes | | the sum of the files' inline bytes beyond the volume's limit; absent if zero |
//! | 27 | recorder | | [`Recorder`](crate::wire::history::Recorder) |
//! | 28 | retention | | [`Retention`](crate::wire::history::Retention) |
//! | 29 | catalog | | [`Catalog`](crate::wire::history::Catalog); in the global group only, as are the next two |
//! | 2a | snapshot | name | [`Snapshot`](crate::wire::history::Snapshot) |
//! | 2b | calendar | number of a beat | its moment and time |
//! | 2c | past row | a key of the kinds 04 to 09, 11, 3b or 3c, the moment of its replacement | the moment of its writing, its value |
//! | 2d | account | label | [`Account`](crate::wire::subvolume::Account) |
//! | 2e | ledger | label | [`Ledger`](crate::wire::subvolume::Ledger); in the global group only |
//! | 2f | correction | | [`Correction`](crate::rows::Correction); present while timestamps are far ahead |
//! | 30 | backup | | [`Backup`](crate::wire::backup::Backup); in the global group only |
//! | 30 01 | activity | | [`Activity`](crate::wire::backup::Activity); likewise |
//! | 31 | index | | [`Index`](crate::rows::history::index::Index) |
//! | 32 | name | ino, the complement of the entry's stamp, directory, cookie | |
//! | 33 | touches | moment, log index | [`Touched`](crate::wire::history::Touched) items, one after the other |
//! | 34 | access | | [`Access`](crate::wire::access::Access); in the global group only |
//! | 35 | census | | how far past references are counted |
//! | 36 | past references | origin, writer, sequence | the number of the blob's references that are past rows; absent if zero |
//! | 37 | file transfer | ino | [`FileTransfer`](crate::rows::FileTransfer) |
//! | 38 | registry | | [`RegistryHead`](crate::rows::registry::RegistryHead); in the global group only, as is the next |
//! | 39 | registered | kind of subject, its number | [`Entry`](crate::wire::registry::Entry) |
//! | 3a | uncovered | ino, directory | [`Uncovered`] |
//! | 3b | logged file | ino | [`LoggedFile`](crate::wire::compaction::LoggedFile) |
//! | 3c | record of an import | directory, folder, name | [`ImportRecord`](crate::wire::imports::ImportRecord) |
//! | 3f 01 | unadopted slice | origin, writer, sequence | [`Unadopted`](crate::rows::sources::Unadopted) |
//! | 3f 02 | source | name | [`SourceUse`](crate::wire::sources::SourceUse) |
//! | 3f 03 | unreadable slice | origin, writer, sequence | its descriptor |
//! | 3f 04 | has unprotected files | | empty; present while there are rows of the next kind |
//! | 3f 05 | unprotected file | ino | the offset from which its slices may lack their pending copies |
//! | 3f 06 | blob that leaves the volume's regions out | 1 if only its origin is to have it, origin, writer, sequence | empty |
//!
//! Extents are keyed by their end: the one that covers an offset is the first that ends after it, and no backward scan
//! is needed. Kinds from 40 on are free for other users of the store, so new kinds have two bytes, of which the first is
//! 3f. The single bytes 3d and 3e are left for rows that updates look for often.

use multicast::Moment;
use multicast::ids::SessionId;
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::wire::copies::{Direction, Queue, Uncovered};
use crate::wire::imports::{FolderId, RecordKey};
use crate::wire::registry::Subject;
use crate::wire::subvolume::Label;
use crate::wire::types::{BlobId, InodeId, TimeNs};

/// The first kind byte that the namespace never uses.
pub const FOREIGN_KIND_MIN: u8 = 0x40;

/// True for a row that is usually looked up in vain only once, just before it is written. Caching its absence would
/// gain nothing.
#[must_use]
pub fn is_missed_once(key: &[u8]) -> bool {
    key.starts_with(&UNADOPTED)
        || matches!(
            key.first(),
            Some(&(DIRENT | BLOB | UNDECIDED | PAST | NAME | IMPORT_RECORD))
        )
}

/// True for a row that updates look for with each inode, and that few inodes have.
pub(crate) fn is_rare(key: &[u8]) -> bool {
    matches!(
        key.first(),
        Some(&(ORPHAN | LOCKS | DEFERRED_DELETE | CANDIDATE | FILE_TRANSFER | LOGGED))
    )
}

pub(crate) const INODE: u8 = 0x04;
pub(crate) const DIRENT: u8 = 0x05;
pub(crate) const LISTING: u8 = 0x06;
pub(crate) const EXTENT: u8 = 0x07;
pub(crate) const SYMLINK: u8 = 0x08;
pub(crate) const XATTR: u8 = 0x09;
pub(crate) const ORPHAN: u8 = 0x0a;
pub(crate) const SESSION: u8 = 0x0b;
pub(crate) const LOCKS: u8 = 0x0c;
pub(crate) const LOCKED: u8 = 0x0d;
pub(crate) const BLOB: u8 = 0x0e;
pub(crate) const GARBAGE: u8 = 0x0f;
pub(crate) const DOUBTFUL: u8 = 0x10;
pub(crate) const FORWARD: u8 = 0x11;
pub(crate) const BIRTHS: u8 = 0x12;
pub(crate) const RETIRED: u8 = 0x13;
pub(crate) const DEFERRED_DELETE: u8 = 0x16;
pub(crate) const CLOSING: u8 = 0x17;
pub(crate) const DEPARTING: u8 = 0x18;
pub(crate) const STALE_COPY: u8 = 0x19;
pub(crate) const ARRIVING: u8 = 0x1a;
pub(crate) const RESERVED: u8 = 0x1b;
pub(crate) const JOURNAL: u8 = 0x1d;
pub(crate) const LEASES: u8 = 0x1e;
pub(crate) const COPIES: u8 = 0x21;
pub(crate) const PENDING: u8 = 0x22;
pub(crate) const BACKLOG: u8 = 0x23;
pub(crate) const UNDECIDED: u8 = 0x24;
pub(crate) const CANDIDATE: u8 = 0x25;
pub(crate) const SNAPSHOT: u8 = 0x2a;
pub(crate) const CALENDAR: u8 = 0x2b;
pub(crate) const PAST: u8 = 0x2c;
pub(crate) const ACCOUNT: u8 = 0x2d;
pub(crate) const LEDGER: u8 = 0x2e;
pub(crate) const NAME: u8 = 0x32;
pub(crate) const TOUCHES: u8 = 0x33;
pub(crate) const PAST_REFERENCES: u8 = 0x36;
pub(crate) const FILE_TRANSFER: u8 = 0x37;
pub(crate) const REGISTERED: u8 = 0x39;
pub(crate) const UNCOVERED: u8 = 0x3a;
pub(crate) const LOGGED: u8 = 0x3b;
pub(crate) const IMPORT_RECORD: u8 = 0x3c;
/// The first byte of all kinds that have two.
pub(crate) const EXTENDED: u8 = 0x3f;
pub(crate) const UNADOPTED: [u8; 2] = [EXTENDED, 0x01];
pub(crate) const SOURCE: [u8; 2] = [EXTENDED, 0x02];
pub(crate) const UNREADABLE: [u8; 2] = [EXTENDED, 0x03];
pub(crate) const HAS_UNPROTECTED: [u8; 2] = [EXTENDED, 0x04];
pub(crate) const UNPROTECTED: [u8; 2] = [EXTENDED, 0x05];
pub(crate) const CONFINED: [u8; 2] = [EXTENDED, 0x06];
/// The rows of `CONFINED` for the blobs that get no copy.
pub(crate) const CONFINED_TO_ORIGIN: [u8; 3] = [EXTENDED, 0x06, 1];

pub(crate) fn import_record(key: &RecordKey) -> Vec<u8> {
    [
        &of_inode(IMPORT_RECORD, key.dir)[..],
        &key.folder.0.to_be_bytes(),
        &key.name,
    ]
    .concat()
}

/// The inverse of [`import_record`].
pub(crate) fn fields_of_import_record(key: &[u8]) -> Result<RecordKey, Error> {
    Ok(RecordKey {
        dir: inode_of(key)?,
        folder: FolderId(field(key, 9)?),
        name: key[17..].to_vec().into(),
    })
}

pub(crate) fn unreadable(blob: BlobId) -> Vec<u8> {
    let [first, second] = UNREADABLE;
    [&[first][..], &of_blob(second, blob)].concat()
}

pub(crate) fn confined(blob: BlobId, has_no_copy: bool) -> Vec<u8> {
    [&CONFINED[..], &of_blob(has_no_copy.into(), blob)].concat()
}

pub(crate) fn unprotected(ino: InodeId) -> Vec<u8> {
    [&UNPROTECTED[..], &ino.0.to_be_bytes()].concat()
}

pub(crate) fn unadopted(blob: BlobId) -> Vec<u8> {
    let [first, second] = UNADOPTED;
    [&[first][..], &of_blob(second, blob)].concat()
}

pub(crate) fn source(name: &str) -> Vec<u8> {
    [&SOURCE[..], name.as_bytes()].concat()
}

pub(crate) fn suspensions() -> Vec<u8> {
    vec![0x20, 0x01]
}

pub(crate) fn bucket_generations() -> Vec<u8> {
    vec![0x20, 0x02]
}

pub(crate) fn uncovered(entry: &Uncovered) -> Vec<u8> {
    [
        &of_inode(UNCOVERED, entry.node.ino)[..],
        &entry.parent.ino.0.to_be_bytes(),
    ]
    .concat()
}

pub(crate) fn volume() -> Vec<u8> {
    vec![0x01]
}

/// The key of the row that holds the digest of all other rows.
pub fn digest() -> Vec<u8> {
    vec![0x02]
}

pub(crate) fn counters() -> Vec<u8> {
    vec![0x03]
}

/// The key of a row that an inode has one of, and the prefix of those that it has several of.
pub(crate) fn of_inode(kind: u8, ino: InodeId) -> Vec<u8> {
    let mut key = Vec::with_capacity(32);
    key.push(kind);
    key.extend_from_slice(&ino.0.to_be_bytes());
    key
}

pub(crate) fn inode(ino: InodeId) -> Vec<u8> {
    of_inode(INODE, ino)
}

pub(crate) fn dirent(dir: InodeId, name: &[u8]) -> Vec<u8> {
    let mut key = of_inode(DIRENT, dir);
    key.extend_from_slice(name);
    key
}

pub(crate) fn listing(dir: InodeId, cookie: u64) -> Vec<u8> {
    let mut key = of_inode(LISTING, dir);
    key.extend_from_slice(&cookie.to_be_bytes());
    key
}

pub(crate) fn extent(ino: InodeId, end: u64) -> Vec<u8> {
    let mut key = of_inode(EXTENT, ino);
    key.extend_from_slice(&end.to_be_bytes());
    key
}

pub(crate) fn end_of_extent(key: &[u8]) -> Option<u64> {
    number_at(key, 9)
}

pub(crate) fn xattr(ino: InodeId, name: &[u8]) -> Vec<u8> {
    let mut key = of_inode(XATTR, ino);
    key.extend_from_slice(name);
    key
}

pub(crate) fn session(session: SessionId) -> Vec<u8> {
    let mut key = vec![SESSION];
    key.extend_from_slice(&session.0.to_be_bytes());
    key
}

pub(crate) fn locks(ino: InodeId, flock: bool) -> Vec<u8> {
    let mut key = of_inode(LOCKS, ino);
    key.push(u8::from(flock));
    key
}

/// The prefix of a session's lock index.
pub(crate) fn locked_by(session: SessionId) -> Vec<u8> {
    let mut key = vec![LOCKED];
    key.extend_from_slice(&session.0.to_be_bytes());
    key
}

pub(crate) fn locked(session: SessionId, ino: InodeId, flock: bool) -> Vec<u8> {
    let mut key = locked_by(session);
    key.extend_from_slice(&ino.0.to_be_bytes());
    key.push(u8::from(flock));
    key
}

pub(crate) fn blob(blob: BlobId) -> Vec<u8> {
    of_blob(BLOB, blob)
}

pub(crate) fn copies(blob: BlobId) -> Vec<u8> {
    of_blob(COPIES, blob)
}

pub(crate) fn past_references(blob: BlobId) -> Vec<u8> {
    of_blob(PAST_REFERENCES, blob)
}

/// The blob in the key of its row or of its copies.
pub(crate) fn blob_of(key: &[u8]) -> Option<BlobId> {
    Some(BlobId {
        origin: region_at(key, 1)?,
        writer: number_at(key, 3)?,
        sequence: number_at(key, 11)?,
    })
}

pub(crate) fn of_blob(kind: u8, blob: BlobId) -> Vec<u8> {
    let mut key = vec![kind];
    key.extend_from_slice(&blob.origin.to_be_bytes());
    key.extend_from_slice(&blob.writer.to_be_bytes());
    key.extend_from_slice(&blob.sequence.to_be_bytes());
    key
}

/// The key of the retirement row of this blob's writer.
pub(crate) fn retired(blob: BlobId) -> Vec<u8> {
    let mut key = numbered(RETIRED, blob.writer);
    key.extend_from_slice(&blob.origin.to_be_bytes());
    key
}

pub(crate) fn moves() -> Vec<u8> {
    vec![0x14]
}

pub(crate) fn births(shard: u8) -> Vec<u8> {
    vec![BIRTHS, shard]
}

pub(crate) fn numbered(kind: u8, sequence: u64) -> Vec<u8> {
    let mut key = vec![kind];
    key.extend_from_slice(&sequence.to_be_bytes());
    key
}

pub(crate) fn unfinished() -> Vec<u8> {
    vec![0x15]
}

pub(crate) fn closing(session: SessionId) -> Vec<u8> {
    numbered(CLOSING, session.0)
}

/// The key of a session's reserved inode numbers.
pub(crate) fn reserved(session: SessionId) -> Vec<u8> {
    numbered(RESERVED, session.0)
}

pub(crate) fn topology() -> Vec<u8> {
    vec![0x1c]
}

pub(crate) fn journal(session: SessionId) -> Vec<u8> {
    numbered(JOURNAL, session.0)
}

pub(crate) fn leases(block: u64) -> Vec<u8> {
    numbered(LEASES, block)
}

pub(crate) fn contested() -> Vec<u8> {
    vec![0x1f]
}

pub(crate) fn policy() -> Vec<u8> {
    vec![0x20]
}

pub(crate) fn tail_bytes() -> Vec<u8> {
    vec![0x26]
}

pub(crate) fn recorder() -> Vec<u8> {
    vec![0x27]
}

pub(crate) fn retention() -> Vec<u8> {
    vec![0x28]
}

pub(crate) fn catalog() -> Vec<u8> {
    vec![0x29]
}

pub(crate) fn snapshot(name: &str) -> Vec<u8> {
    [&[SNAPSHOT], name.as_bytes()].concat()
}

pub(crate) fn correction() -> Vec<u8> {
    vec![0x2f]
}

pub(crate) fn backup() -> Vec<u8> {
    vec![0x30]
}

pub(crate) fn activity() -> Vec<u8> {
    vec![0x30, 0x01]
}

pub(crate) fn access() -> Vec<u8> {
    vec![0x34]
}

pub(crate) fn registry_head() -> Vec<u8> {
    vec![0x38]
}

pub(crate) fn registered(subject: Subject) -> Vec<u8> {
    let (kind, number): (u8, u64) = match subject {
        Subject::Derivation => (0, 0),
        Subject::Bucket(region) => (1, region.into()),
        Subject::Command(id) => (2, id.into()),
        Subject::Tree(top) => (3, top.0),
        Subject::Group(id) => (4, id.0.into()),
        Subject::Unification => (5, 0),
    };
    [&[REGISTERED, kind][..], &number.to_be_bytes()].concat()
}

pub(crate) fn census() -> Vec<u8> {
    vec![0x35]
}

pub(crate) fn index() -> Vec<u8> {
    vec![0x31]
}

/// The key of a name row. An inode's newest names come first.
pub(crate) fn name(ino: InodeId, since: Moment, dir: InodeId, cookie: u64) -> Vec<u8> {
    let mut key = Vec::with_capacity(33);
    key.push(NAME);
    key.extend([ino.0, !since.0, dir.0, cookie].into_iter().flat_map(u64::to_be_bytes));
    key
}

/// The stamp, directory and cookie in the key of a name row.
pub(crate) fn fields_of_name(key: &[u8]) -> Result<(Moment, InodeId, u64), Error> {
    Ok((Moment(!field(key, 9)?), InodeId(field(key, 17)?), field(key, 25)?))
}

pub(crate) fn touches(moment: Moment, index: u64) -> Vec<u8> {
    let mut key = numbered(TOUCHES, moment.0);
    key.extend_from_slice(&index.to_be_bytes());
    key
}

pub(crate) fn moment_of_touches(key: &[u8]) -> Result<Moment, Error> {
    field(key, 1).map(Moment)
}

/// The inode to which a row belongs.
pub(crate) fn inode_of(key: &[u8]) -> Result<InodeId, Error> {
    field(key, 1).map(InodeId)
}

fn field(key: &[u8], at: usize) -> Result<u64, Error> {
    number_at(key, at).ok_or_else(|| Error::CorruptRow { key: key.to_vec() })
}

pub(crate) fn account(label: Label) -> Vec<u8> {
    numbered(ACCOUNT, label.0.into())
}

pub(crate) fn ledger(label: Label) -> Vec<u8> {
    numbered(LEDGER, label.0.into())
}

/// The label in the key of an account or a ledger.
pub(crate) fn label_of(key: &[u8]) -> Result<Label, Error> {
    let label = number_at(key, 1).and_then(|number| number.try_into().ok());
    label.map(Label).ok_or_else(|| Error::CorruptRow { key: key.to_vec() })
}

pub(crate) fn backlog(direction: Direction) -> Vec<u8> {
    of_direction(BACKLOG, direction)
}

/// The prefix of a queue's pending copies.
pub(crate) fn queue(direction: Direction, queue: Queue) -> Vec<u8> {
    let mut key = of_direction(PENDING, direction);
    key.push(queue as u8);
    key
}

/// Due times are never negative, so their bytes are in order.
pub(crate) fn pending(direction: Direction, slot: Slot) -> Vec<u8> {
    let mut key = queue(direction, slot.queue);
    key.extend_from_slice(&slot.due.0.to_be_bytes());
    key.extend_from_slice(&slot.number.to_be_bytes());
    key
}

fn of_direction(kind: u8, direction: Direction) -> Vec<u8> {
    [
        &[kind][..],
        &direction.target.to_be_bytes(),
        &direction.origin.to_be_bytes(),
    ]
    .concat()
}

/// The direction in the key of a backlog or a pending copy.
pub(crate) fn direction_of(key: &[u8]) -> Option<Direction> {
    Some(Direction {
        target: region_at(key, 1)?,
        origin: region_at(key, 3)?,
    })
}

pub(crate) fn slot_of(key: &[u8]) -> Option<Slot> {
    let (queue, due) = (
        *Queue::ALL.get(usize::from(*key.get(5)?))?,
        i64::try_from(number_at(key, 6)?).ok()?,
    );
    Some(Slot {
        queue,
        due: TimeNs(due),
        number: number_at(key, 14)?,
    })
}

fn region_at(key: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_be_bytes(key.get(at..at + 2)?.try_into().ok()?))
}

pub(crate) fn stale_copy(dir: InodeId, cookie: u64) -> Vec<u8> {
    let mut key = of_inode(STALE_COPY, dir);
    key.extend_from_slice(&cookie.to_be_bytes());
    key
}

/// The big-endian number after the first `at` bytes of a key.
pub(crate) fn number_at(key: &[u8], at: usize) -> Option<u64> {
    let bytes = key.get(at..at + 8)?;
    Some(u64::from_be_bytes(bytes.try_into().ok()?))
}

/// The place of a pending copy among those of its direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slot {
    /// Its queue.
    pub queue: Queue,
    /// The time from which a replicator can claim the copy.
    pub due: TimeNs,
    /// The number of its [`CopyTask`](crate::wire::copies::CopyTask).
    pub number: u64,
}
