//! Reads: answered by one replica of one group from its own state.
//!
//! A *level* is a group's feature version; some reads need a minimum. A *moment* is a logical time that names one
//! consistent state of all groups.
//!
//! A *cookie* is an entry's position in its directory's listing. A *label* is a subvolume's number, and an *account* is
//! its usage in one group. The *registry* records the requested protection of trees, the buckets, and unfinished
//! operator commands. A *slice* is a blob that stands for a range of an object in a *source*, an outside bucket that
//! was imported.

use bytes::Bytes;
use multicast::Moment;
use multicast::command::Key;
use multicast::ids::SessionId;
use serde::{Deserialize, Serialize};

use crate::wire::access::Access;
use crate::wire::backup::{Activity, Backup};
use crate::wire::codec;
use crate::wire::compaction::Layout;
use crate::wire::copies::{BlobSample, CopyStatus, Direction, PendingCopy, Places, Queue, Uncovered};
use crate::wire::footprint::key_inode;
use crate::wire::history::{Bookmark, HistoryStatus, Snapshot, TouchedPage};
use crate::wire::imports::{FolderId, ImportRecord, RecordKey, RecordedName};
use crate::wire::op::{LockKind, LockRange};
use crate::wire::outcome::OpError;
use crate::wire::publish::{PageRequest, SortedEntry};
use crate::wire::registry::{RegistryPage, Subject};
use crate::wire::subvolume::{Account, Label, SubvolumeStatus};
use crate::wire::suspension::Suspensions;
use crate::wire::types::{Attr, BlobRef, Content, Dirent, InodeId};

/// A read, sent to a replica of the group that holds the inode in its first field.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadOp {
    /// A name's target, with the inode if it lives in this group.
    Lookup {
        /// The directory.
        parent: InodeId,
        /// The name.
        name: Bytes,
    },
    /// An inode's attributes.
    GetAttr {
        /// The inode.
        ino: InodeId,
    },
    /// A page of a directory, in the order of its cookies.
    ReadDir {
        /// The directory.
        dir: InodeId,
        /// Entries after this cookie; 0 starts.
        after: u64,
        /// Most entries to return.
        limit: u32,
        /// Also the attributes of inodes that live in this group.
        plus: bool,
    },
    /// A symlink's target.
    ReadLink {
        /// The symlink.
        ino: InodeId,
    },
    /// An inode and its content in a range: inline bytes, or extents.
    Content {
        /// The file.
        ino: InodeId,
        /// The offset in the file, in bytes.
        offset: u64,
        /// The length in bytes.
        len: u64,
    },
    /// One xattr's value.
    GetXattr {
        /// The inode.
        ino: InodeId,
        /// Full name.
        name: Bytes,
    },
    /// All xattrs' names.
    ListXattr {
        /// The inode.
        ino: InodeId,
    },
    /// The chain of parents from `dir` as far as it lives in this group.
    Ancestors {
        /// The directory.
        dir: InodeId,
    },
    /// F_GETLK: a lock that would be in the way.
    TestLock {
        /// The inode.
        ino: InodeId,
        /// The owner within the session.
        owner: u64,
        /// Tests the locks of flock(2) instead of the byte-range locks.
        flock: bool,
        /// The range.
        range: LockRange,
        /// The kind of lock to test for.
        kind: LockKind,
        /// The requesting session.
        session: SessionId,
    },
    /// The group's totals for statfs(2).
    Usage,
    /// Blobs that nothing refers to any more, for the collector, oldest first.
    Garbage {
        /// Most blobs to return.
        limit: u32,
    },
    /// For the collector: finds which of these blobs are referenced in this group, and which are garbage here.
    BlobsInUse {
        /// At most [`BATCH_MAX`](crate::wire::validate::BATCH_MAX).
        blobs: Vec<crate::wire::types::BlobId>,
    },
    /// The cluster's topology document, from the global group. Requires level 2.
    Topology {
        /// The version that the client has; 0: none.
        known: u64,
    },
    /// The group's data policy and backlogs. Requires level 4, as do the next two.
    Copies,
    /// The first pending copies of a queue.
    PendingCopies {
        /// Their direction.
        direction: Direction,
        /// The queue.
        queue: Queue,
    },
    /// The regions that have these blobs, or are to get them.
    Places {
        /// At most [`BATCH_MAX`](crate::wire::validate::BATCH_MAX).
        blobs: Vec<crate::wire::types::BlobId>,
    },
    /// For a compactor: a file's pieces as they are stored. Requires level 5.
    Layout {
        /// The file.
        ino: InodeId,
        /// Pieces that end at or before this offset are left out.
        offset: u64,
    },
    /// A read of an inode as it was at the end of a moment; `OutOfRange` if that is not kept. Requires level 5, as do
    /// the next three.
    At {
        /// The moment.
        moment: Moment,
        /// The read, encoded: nested values would let a message exhaust the stack.
        op: Bytes,
    },
    /// The group's history.
    History,
    /// All snapshots, from the global group.
    Snapshots,
    /// The moment of a snapshot or a time, from the global group.
    Resolve(Bookmark),
    /// The group's rows of a subvolume. Requires level 5, as does the next.
    Subvolume(Label),
    /// A page of the group's accounts.
    Accounts {
        /// The first label of interest.
        from: Label,
    },
    /// The progress of the backup, from the global group. Requires level 5, as do the next two.
    Backup,
    /// A page of what may have changed between two moments; `OutOfRange` unless both are kept.
    Touched {
        /// The earlier moment, which is left out.
        from: Moment,
        /// The later moment, which is included.
        to: Moment,
        /// From the previous page; empty for the first.
        position: Bytes,
    },
    /// An inode's names in this group's directories; `OutOfRange` if the moment is not kept, and `Busy` until the
    /// group has indexed its older names.
    Names {
        /// The inode, which may live in another group.
        ino: InodeId,
        /// The moment.
        moment: Moment,
    },
    /// A page of a directory, in the order of its names. The attributes in it must not be cached. Requires level 5.
    Sorted {
        /// The directory.
        dir: InodeId,
        /// The page.
        page: Box<PageRequest>,
    },
    /// The access document, from the global group. Requires level 5.
    Access {
        /// The version that the client has.
        known: u64,
    },
    /// The times since which the groups have been idle, from the global group. Requires level 6.
    Activity,
    /// A page of the registry, from the global group. Requires level 7, as does the next.
    Registry {
        /// The version that the client has.
        known: u64,
        /// The last subject of the previous page.
        after: Option<Subject>,
    },
    /// Some of the blobs that the group refers to.
    BlobSample {
        /// The region in which they were written.
        origin: u16,
        /// A random number, which chooses them.
        seed: u64,
    },
    /// As [`ReadOp::Registry`], with the kinds of commands, which programs below level 8 could not decode.
    TypedRegistry {
        /// The version that the client has.
        known: u64,
        /// The last subject of the previous page.
        after: Option<Subject>,
    },
    /// The first of the inodes that lack the policies of their directories. Needs level 8.
    Uncovered,
    /// The regions that are suspended in the group's policies. Needs level 8.
    Suspensions,
    /// Whether a small new file was committed as inline bytes, and is still to be uploaded as a blob. Needs level 8.
    Logged {
        /// The file.
        ino: InodeId,
    },
    /// What the group knows of the sources of imports. Needs level 8.
    Sources,
    /// Names of a directory with their [records](crate::wire::imports); `Busy` until those are gathered. The attributes
    /// must not be cached. Needs level 9, as do the next three.
    RecordedNames {
        /// The directory.
        dir: InodeId,
        /// The folder that it shows.
        folder: FolderId,
        /// At most [`ITEMS_MAX`](crate::wire::imports::ITEMS_MAX).
        names: Vec<Bytes>,
    },
    /// A page of the group's records of imports, also of directories that have left it.
    ImportRecords {
        /// The records follow this key.
        after: RecordKey,
        /// They are all of that key's directory.
        stays_in_directory: bool,
    },
    /// The first slices that files refer to, and whose objects were reported as gone.
    Unreadable,
    /// A step of the search for the slices of some objects, copied or not, in files and their past versions.
    Slices {
        /// The [hashes](crate::wire::imports::hash_of_key) of the objects' keys, ascending.
        keys: Vec<u64>,
        /// From the previous step; empty for the first.
        position: Bytes,
    },
}

/// Longest read inside a [`ReadOp::At`].
const PAST_READ_BYTES_MAX: usize = 1024;

impl ReadOp {
    /// This read at a past moment.
    #[must_use]
    pub fn at(&self, moment: Moment) -> ReadOp {
        ReadOp::At {
            moment,
            op: codec::encode_versioned(self),
        }
    }

    /// For a read of the past that has no keys to wait for: the moment that its group must have closed first. Nothing
    /// can execute at a closed moment any more.
    #[must_use]
    pub fn closed_moment(&self) -> Option<Moment> {
        match self {
            ReadOp::Touched { to: moment, .. } | ReadOp::Names { moment, .. } => Some(*moment),
            _ => None,
        }
    }

    /// The inverse of [`ReadOp::at`], for the reads whose rows have a history.
    #[must_use]
    pub fn past(&self) -> Option<(Moment, ReadOp)> {
        let ReadOp::At { moment, op } = self else { return None };
        let op: ReadOp = codec::decode_versioned(op, PAST_READ_BYTES_MAX).ok()?;
        let is_versioned = op.subject().is_some() && !matches!(op, ReadOp::TestLock { .. } | ReadOp::Layout { .. });
        is_versioned.then_some((*moment, op))
    }
}

/// One entry of a directory listing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListEntry {
    /// Stable for the life of the entry and unique in its directory; never 0, 1 or 2.
    pub cookie: u64,
    /// The name.
    pub name: Bytes,
    /// The name's target.
    pub dirent: Dirent,
    /// The inode, if asked for and at home here.
    pub attr: Option<Box<Attr>>,
}

/// The answer to a [`ReadOp`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadAnswer {
    /// To `Lookup`: nothing has that name (`None`), or what it stands for, and its inode if at home here.
    Lookup(Option<(Dirent, Option<Box<Attr>>)>),
    /// To `GetAttr`.
    Attr(Box<Attr>),
    /// To `ReadDir`.
    Entries {
        /// By cookie.
        entries: Vec<ListEntry>,
        /// No further entries.
        end: bool,
    },
    /// To `ReadLink`.
    Target(Bytes),
    /// To `Content`.
    Content {
        /// The inode.
        attr: Box<Attr>,
        /// Its bytes in the range.
        content: Content,
    },
    /// To `GetXattr`.
    Xattr(Bytes),
    /// To `ListXattr`.
    Xattrs(Vec<Bytes>),
    /// To `Ancestors`: (directory, its parent), from the one asked for upwards; ends with the root or with the first
    /// directory whose parent lives elsewhere.
    Ancestors(Vec<(Dirent, InodeId)>),
    /// To `TestLock`: the first conflicting lock, as its session, process id, kind and range.
    Lock(Option<(SessionId, u32, LockKind, LockRange)>),
    /// To `Usage`.
    Usage {
        /// Inodes at home here.
        inodes: u64,
        /// Bytes that they hold.
        bytes: u64,
    },
    /// To `Garbage`.
    Garbage(Vec<crate::wire::types::BlobId>),
    /// To `BlobsInUse`.
    BlobsInUse {
        /// The blobs that extents in this group reference.
        used: Vec<crate::wire::types::BlobId>,
        /// The blobs that nothing refers to any more: they are or will be collected from here.
        garbage: Vec<crate::wire::types::BlobId>,
        /// Checksums of the files with blobs that have departed and arrived.
        moves: crate::wire::values::Moves,
    },
    /// To `Topology`: none if the client has the latest, or if there is none.
    Topology(Option<crate::wire::values::Topology>),
    /// To `Copies`.
    Copies(CopyStatus),
    /// To `PendingCopies`.
    PendingCopies(Vec<PendingCopy>),
    /// To `Places`, in its order; `None` for a blob that the group does not refer to.
    Places(Vec<Option<Places>>),
    /// To `Layout`.
    Layout(Layout),
    /// To `History`.
    History(Box<HistoryStatus>),
    /// To `Snapshots`, the oldest first.
    Snapshots(Vec<Snapshot>),
    /// To `Resolve`.
    Moment(Moment),
    /// To `Subvolume`.
    Subvolume(Box<SubvolumeStatus>),
    /// To `Accounts`, by label.
    Accounts(Vec<(Label, Account)>),
    /// To `Backup`; `None` if it is off.
    Backup(Option<Box<Backup>>),
    /// To `Touched`.
    Touched(Box<TouchedPage>),
    /// To `Names`, each with its directory.
    Names(Vec<(InodeId, Bytes)>),
    /// To `Sorted`.
    Sorted {
        /// By name.
        entries: Vec<SortedEntry>,
        /// No further entries.
        end: bool,
    },
    /// To `Access`; `None` if the client has this very version.
    Access(Option<Box<Access>>),
    /// To `Activity`.
    Activity(Box<Activity>),
    /// To `Registry`.
    Registry(RegistryPage),
    /// To `BlobSample`.
    BlobSample(BlobSample),
    /// To `Uncovered`.
    Uncovered(Vec<Uncovered>),
    /// To `Suspensions`.
    Suspensions(Suspensions),
    /// To `Logged`.
    Logged(Option<crate::wire::compaction::LoggedFile>),
    /// To `Sources`, by name.
    Sources(Vec<(String, crate::wire::sources::SourceUse)>),
    /// To `RecordedNames`, in its order.
    RecordedNames(Vec<RecordedName>),
    /// To `ImportRecords`, by key; empty at the end.
    ImportRecords(Vec<(RecordKey, ImportRecord)>),
    /// To `Unreadable`.
    Unreadable(Vec<BlobRef>),
    /// To `Slices`.
    Slices {
        /// A slice may be repeated.
        slices: Vec<BlobRef>,
        /// Where the next step begins; `None` at the end.
        next: Option<Bytes>,
    },
}

/// The result of a read. Of [`OpError`] only `Errno` and `Moved` occur.
pub type ReadResult = Result<ReadAnswer, OpError>;

impl ReadAnswer {
    /// Removes the source's object from each slice's descriptor, so that the reader looks only in the cluster's
    /// buckets.
    pub(crate) fn hide_sources(&mut self) {
        let hide = |blob: &mut crate::wire::types::BlobRef| *blob = blob.without_source();
        match self {
            ReadAnswer::Content {
                content: Content::Extents { extents, .. } | Content::Mixed { extents, .. },
                ..
            } => {
                extents
                    .iter_mut()
                    .flat_map(|extent| &mut extent.source)
                    .for_each(|range| hide(&mut range.blob));
            }
            ReadAnswer::Layout(layout) => {
                for piece in &mut layout.pieces {
                    if let crate::wire::values::Source::Blob(range) = &mut piece.source {
                        hide(&mut range.blob);
                    }
                }
            }
            ReadAnswer::PendingCopies(copies) => copies.iter_mut().for_each(|copy| hide(&mut copy.task.blob)),
            _ => {}
        }
    }

    /// The keys of the attributes that came attached to names. They need invalidation too, in addition to
    /// [`ReadOp::keys`].
    #[must_use]
    pub fn attached(&self) -> Vec<Key> {
        match self {
            ReadAnswer::Lookup(Some((dirent, Some(_)))) => vec![key_inode(dirent.ino)],
            ReadAnswer::Entries { entries, .. } => {
                let with_attr = entries.iter().filter(|entry| entry.attr.is_some());
                with_attr.map(|entry| key_inode(entry.dirent.ino)).collect()
            }
            ReadAnswer::Lookup(_)
            | ReadAnswer::Sorted { .. }
            | ReadAnswer::RecordedNames(_)
            | ReadAnswer::Attr(_)
            | ReadAnswer::Target(_)
            | ReadAnswer::Content { .. }
            | ReadAnswer::Xattr(_)
            | ReadAnswer::Xattrs(_)
            | ReadAnswer::Ancestors(_)
            | ReadAnswer::Lock(_)
            | ReadAnswer::Usage { .. }
            | ReadAnswer::Garbage(_)
            | ReadAnswer::BlobsInUse { .. }
            | ReadAnswer::Copies(_)
            | ReadAnswer::Places(_)
            | ReadAnswer::Layout(_)
            | ReadAnswer::Logged(_)
            | ReadAnswer::History(_)
            | ReadAnswer::Snapshots(_)
            | ReadAnswer::Moment(_)
            | ReadAnswer::Subvolume(_)
            | ReadAnswer::Accounts(_)
            | ReadAnswer::Backup(_)
            | ReadAnswer::Activity(_)
            | ReadAnswer::Registry(_)
            | ReadAnswer::BlobSample(_)
            | ReadAnswer::Uncovered(_)
            | ReadAnswer::Suspensions(_)
            | ReadAnswer::Sources(_)
            | ReadAnswer::ImportRecords(_)
            | ReadAnswer::Unreadable(_)
            | ReadAnswer::Slices { .. }
            | ReadAnswer::Touched(_)
            | ReadAnswer::Names(_)
            | ReadAnswer::PendingCopies(_)
            | ReadAnswer::Access(_)
            | ReadAnswer::Topology(_) => Vec::new(),
        }
    }

    /// Drops the attached attributes for whose key `hidden` returns true. A key is hidden while an unfinished update,
    /// which the reader may know of, changes it.
    pub fn detach(&mut self, hidden: impl Fn(Key) -> bool) {
        let hide = |dirent: &Dirent, attr: &mut Option<Box<Attr>>| {
            if attr.is_some() && hidden(key_inode(dirent.ino)) {
                *attr = None;
            }
        };
        match self {
            ReadAnswer::Lookup(Some((dirent, attr))) => hide(dirent, attr),
            ReadAnswer::Entries { entries, .. } => {
                for entry in entries {
                    hide(&entry.dirent, &mut entry.attr);
                }
            }
            ReadAnswer::Sorted { entries, .. } => {
                for entry in entries {
                    hide(&entry.dirent, &mut entry.attr);
                }
            }
            ReadAnswer::RecordedNames(names) => {
                for name in names {
                    if let Some(dirent) = &name.dirent {
                        hide(dirent, &mut name.attr);
                    }
                }
            }
            ReadAnswer::Lookup(None)
            | ReadAnswer::Attr(_)
            | ReadAnswer::Target(_)
            | ReadAnswer::Content { .. }
            | ReadAnswer::Xattr(_)
            | ReadAnswer::Xattrs(_)
            | ReadAnswer::Ancestors(_)
            | ReadAnswer::Lock(_)
            | ReadAnswer::Usage { .. }
            | ReadAnswer::Garbage(_)
            | ReadAnswer::BlobsInUse { .. }
            | ReadAnswer::Copies(_)
            | ReadAnswer::Places(_)
            | ReadAnswer::Layout(_)
            | ReadAnswer::Logged(_)
            | ReadAnswer::History(_)
            | ReadAnswer::Snapshots(_)
            | ReadAnswer::Moment(_)
            | ReadAnswer::Subvolume(_)
            | ReadAnswer::Accounts(_)
            | ReadAnswer::Backup(_)
            | ReadAnswer::Activity(_)
            | ReadAnswer::Registry(_)
            | ReadAnswer::BlobSample(_)
            | ReadAnswer::Uncovered(_)
            | ReadAnswer::Suspensions(_)
            | ReadAnswer::Sources(_)
            | ReadAnswer::ImportRecords(_)
            | ReadAnswer::Unreadable(_)
            | ReadAnswer::Slices { .. }
            | ReadAnswer::Touched(_)
            | ReadAnswer::Names(_)
            | ReadAnswer::PendingCopies(_)
            | ReadAnswer::Access(_)
            | ReadAnswer::Topology(_) => {}
        }
    }
}
