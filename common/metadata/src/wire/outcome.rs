//! The outcomes of updates: plain data, identical on every replica.

use multicast::ids::{GroupId, SessionId};
use serde::{Deserialize, Serialize};

use crate::wire::copies::CopyTask;
use crate::wire::journal::BatchOutcome;
use crate::wire::op::{LockKind, LockRange};
use crate::wire::subvolume::{Account, Ledger};
use crate::wire::types::{Attr, Dirent, InodeId};

/// A POSIX failure that the namespace itself decides. `fs-client` maps it to the platform's errno in one table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Errno {
    /// ENOENT.
    NotFound,
    /// EEXIST.
    Exists,
    /// ENOTDIR.
    NotDirectory,
    /// EISDIR.
    IsDirectory,
    /// ENOTEMPTY.
    NotEmpty,
    /// EPERM.
    NotPermitted,
    /// EACCES. For a link or rename it means EXDEV, which mounts of older releases could not decode.
    AccessDenied,
    /// EINVAL.
    Invalid,
    /// ENAMETOOLONG.
    NameTooLong,
    /// EMLINK.
    TooManyLinks,
    /// EFBIG.
    FileTooBig,
    /// ENOSPC.
    NoSpace,
    /// EDQUOT. The group's share is used up; other groups may have some left.
    QuotaExceeded,
    /// ENODATA.
    NoXattr,
    /// E2BIG.
    TooBig,
    /// ERANGE.
    OutOfRange,
    /// EOPNOTSUPP.
    NotSupported,
    /// EAGAIN of a lock that another holds (never for a lagging replica).
    Locked,
    /// ESTALE: the inode is gone.
    StaleHandle,
    /// EBUSY.
    Busy,
    /// EIO: the payload could not be understood.
    Malformed,
    /// ENOLCK: too many byte-range locks on one inode.
    NoLocks,
    /// EACCES, for a tenant outside its subvolumes.
    Forbidden,
    /// EROFS, for a tenant that may only read the subvolume.
    ReadOnly,
}

/// Why an update changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OpError {
    /// The answer for the application.
    Errno(Errno),
    /// EEXIST, with the existing entry.
    Exists(Dirent),
    /// The client's view was out of date. The client retries with these corrections, as a new command.
    Stale(Vec<Fact>),
    /// The inode lives elsewhere now.
    Moved {
        /// The inode that moved.
        ino: InodeId,
        /// Its home.
        home: GroupId,
    },
    /// A lock is in the way.
    LockHeld {
        /// The session that holds the lock.
        session: SessionId,
        /// The holder's process.
        pid: u32,
        /// Its kind.
        kind: LockKind,
        /// Its range.
        range: LockRange,
    },
}

/// A correction of the client's outdated view.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fact {
    /// A name's current target.
    Name {
        /// The directory.
        parent: InodeId,
        /// The name.
        name: bytes::Bytes,
        /// The target; `None` if the name does not exist.
        dirent: Option<Dirent>,
    },
    /// A directory's parent.
    Parent {
        /// The directory.
        dir: InodeId,
        /// Its parent.
        parent: InodeId,
    },
    /// A directory's placement.
    Placement {
        /// The directory.
        dir: InodeId,
        /// Where its children are homed.
        placement: GroupId,
    },
    /// A shared blob is not referenced in the group: copy the bytes.
    BlobGone(crate::wire::types::BlobId),
    /// An inode's link count or size rules out what was asked (such as moving an inode that has other names).
    Attr(Box<Attr>),
}

/// The result of a successful update. Every group that took part answers alike, except for [`Done::directories`].
/// Attributes of inodes that live elsewhere are those that travelled in the contributions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Done {
    /// Success without data.
    Nothing,
    /// Created, linked, set, written, moved: the inode as it is now, and for an append the offset where it went.
    Node {
        /// The inode.
        attr: Box<Attr>,
        /// Where an append's first byte went.
        appended_at: Option<u64>,
        /// See [`Done::directories`].
        directories: Vec<Attr>,
    },
    /// Unlinked or removed: what is left of the inode (`nlink` 0: gone or an orphan).
    Removed {
        /// The inode after the removal.
        attr: Box<Attr>,
        /// See [`Done::directories`].
        directories: Vec<Attr>,
    },
    /// Renamed.
    Renamed {
        /// The moved inode; its `home` may have changed.
        attr: Box<Attr>,
        /// The inode that was replaced or exchanged, as it is now.
        target: Option<Box<Attr>>,
        /// See [`Done::directories`].
        directories: Vec<Attr>,
    },
    /// One step of a long operation was done: a directory's entries were copied ahead of its move, or a policy was
    /// applied to pieces of a file.
    Staged {
        /// The last cookie copied, or the end of the last piece.
        upto: u64,
        /// No further entries or pieces exist at present.
        end: bool,
    },
    /// Inode numbers were set aside.
    Reserved {
        /// The first reserved number.
        first: InodeId,
        /// The count of consecutive numbers.
        count: u32,
    },
    /// A batch of a journal was considered; it may have been refused.
    Batch(Box<BatchOutcome>),
    /// A replicator's next tasks.
    Claimed(Vec<CopyTask>),
    /// A rewrite was considered.
    Rewritten {
        /// The bytes that have moved. If none have, the new blob is garbage.
        bytes: u64,
    },
    /// A group's account after its change.
    Account(GroupId, Box<Account>),
    /// A ledger after its change.
    Ledger(Box<Ledger>),
    /// The inodes of a batch that have moved, in its order.
    Moved(Vec<InodeId>),
    /// A pass over the group's blobs goes on at this one, or has ended.
    NextBlob(Option<crate::wire::types::BlobId>),
}

impl Done {
    /// The attributes of the directories whose entries or parent the update changed. The list is empty if another
    /// update was about to change one of these directories too.
    ///
    /// Directories in the answering group are as of the reply's index. Directories in other groups are as they will be
    /// once the update executes there, unless they change after that group's contribution (its part of the verdict).
    /// The other fields may hold older attributes of a renamed directory.
    #[must_use]
    pub fn directories(&self) -> &[Attr] {
        match self {
            Done::Nothing
            | Done::Staged { .. }
            | Done::Reserved { .. }
            | Done::Claimed(_)
            | Done::NextBlob(_)
            | Done::Account(..)
            | Done::Ledger(_)
            | Done::Moved(_)
            | Done::Rewritten { .. }
            | Done::Batch(_) => &[],
            Done::Node { directories, .. } | Done::Removed { directories, .. } | Done::Renamed { directories, .. } => {
                directories
            }
        }
    }

    /// The attributes of the update's subject and target.
    pub fn inodes(&self) -> impl Iterator<Item = &Attr> {
        let (attr, target) = match self {
            Done::Nothing
            | Done::Staged { .. }
            | Done::Reserved { .. }
            | Done::Claimed(_)
            | Done::NextBlob(_)
            | Done::Account(..)
            | Done::Ledger(_)
            | Done::Moved(_)
            | Done::Rewritten { .. }
            | Done::Batch(_) => (None, None),
            Done::Node { attr, .. } | Done::Removed { attr, .. } => (Some(attr), None),
            Done::Renamed { attr, target, .. } => (Some(attr), target.as_ref()),
        };
        attr.into_iter().chain(target).map(|attr| &**attr)
    }

    /// As [`Done::inodes`].
    pub(crate) fn inodes_mut(&mut self) -> impl Iterator<Item = &mut Attr> {
        let (attr, target) = match self {
            Done::Nothing
            | Done::Staged { .. }
            | Done::Reserved { .. }
            | Done::Claimed(_)
            | Done::NextBlob(_)
            | Done::Account(..)
            | Done::Ledger(_)
            | Done::Moved(_)
            | Done::Rewritten { .. }
            | Done::Batch(_) => (None, None),
            Done::Node { attr, .. } | Done::Removed { attr, .. } => (Some(attr), None),
            Done::Renamed { attr, target, .. } => (Some(attr), target.as_mut()),
        };
        attr.into_iter().chain(target).map(|attr| &mut **attr)
    }

    pub(crate) fn with_directories(mut self, exact: Vec<Attr>) -> Self {
        match &mut self {
            Done::Nothing
            | Done::Staged { .. }
            | Done::Reserved { .. }
            | Done::Claimed(_)
            | Done::NextBlob(_)
            | Done::Account(..)
            | Done::Ledger(_)
            | Done::Moved(_)
            | Done::Rewritten { .. }
            | Done::Batch(_) => {}
            Done::Node { directories, .. } | Done::Removed { directories, .. } | Done::Renamed { directories, .. } => {
                *directories = exact;
            }
        }
        self
    }

    /// A result that carries only one inode's attributes.
    pub(crate) fn node(attr: Attr) -> Self {
        Done::Node {
            attr: Box::new(attr),
            appended_at: None,
            directories: Vec::new(),
        }
    }
}

/// The result of one update.
pub type Outcome = Result<Done, OpError>;
