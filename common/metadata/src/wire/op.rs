//! Updates: each names all that it touches, so that its footprint is known before it is ordered.
//!
//! The *footprint* is the set of keys by which a group finds conflicts between updates. To name everything, the client
//! states what it last saw, such as the inode behind a name and that inode's *home*, the group that holds it. If that
//! is out of date, the update changes nothing, and its outcome (`Stale` or `Moved`) has corrections for a retry.
//!
//! A directory's *placement* is the home that it gives to new children. A group's *level* is its feature version, which
//! decides the operations that it executes. The individual operations use these further terms:
//!
//! - An *orphan* is an inode without a name that a session, its *holder*, may still have open.
//! - A *tail* is a small write that stays *inline* (in the metadata) until a *compactor* moves it into a blob. A file's
//!   *wear* counts the changes that make it worth compacting.
//! - A blob's *origin* is the region whose bucket got it first. A *policy* names the regions that keep copies of blobs,
//!   and *replicators* make those copies. The *collector* deletes blobs that no file refers to.
//! - A *slice* is a blob that stands for a range of an object which was imported from an outside bucket.
//! - A *subvolume* is a directory tree with its own quota, and its *label* is its number. Its *ledger* has the quota
//!   and each group's *share*, the part that the group may use without asking.
//! - A *journal* is a mount's updates that are answered before they are committed.
//! - The *retention* says which past states history must keep.

use bytes::Bytes;
use multicast::ids::{GroupId, Level};
use multicast::levels::{
    ACCESS_LEVEL, ATIME_LEVEL, BUCKET_GENERATION_LEVEL, COMMAND_KIND_LEVEL, COMPACTION_LEVEL, COPIES_LEVEL,
    ENFORCEMENT_LEVEL, HISTORY_LEVEL, IMPORT_LEVEL, IMPORT_RECORDS_LEVEL, JOURNAL_LEVEL, LOG_FIRST_LEVEL, MOVES_LEVEL,
    NAMELESS_LEVEL, NEXT_ERA_LEVEL, PUBLISH_LEVEL, QUIET_LEVEL, REGISTRY_LEVEL, REPAIR_LEVEL, SUBVOLUME_LEVEL,
    TOPOLOGY_LEVEL, UNREGISTERED_LEVEL, VOLUME_POLICY_LEVEL, WHITEOUT_LEVEL, WRITE_AND_SET_LEVEL, YIELD_LEVEL,
};
use serde::{Deserialize, Serialize};

use crate::wire::access::AccessChange;
use crate::wire::birth::BirthShard;
use crate::wire::compaction::{Rewrite, Wear};
use crate::wire::copies::{Claim, CopyReport, Direction, InodePolicy, PolicyChange};
use crate::wire::history::{CatalogChange, Retention};
use crate::wire::imports::ImportChange;
use crate::wire::journal::Batch;
use crate::wire::moves::NamedInode;
use crate::wire::publish::Publish;
use crate::wire::registry::{Record, RegistryChange};
use crate::wire::repair::Repair;
use crate::wire::subvolume::{Label, LedgerChange, ShareChange};
use crate::wire::types::{BlobRange, BlobRef, Extent, InodeId, NodeRef, Slice, TimeNs};

/// The kind of a new inode, with its kind-specific data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewNode {
    /// An empty regular file.
    File,
    /// An empty directory; `placement` overrides what it would inherit from its parent.
    Directory {
        /// Where the directory and its children are homed; `None` inherits.
        placement: Option<GroupId>,
    },
    /// A symbolic link.
    Symlink {
        /// Its target, any bytes but zero.
        target: Bytes,
    },
    /// A named pipe.
    Fifo,
    /// A Unix-domain socket's name.
    Socket,
    /// A character device.
    CharDevice {
        /// Device number.
        rdev: u32,
    },
    /// A block device.
    BlockDevice {
        /// Device number.
        rdev: u32,
    },
    /// The root of a [subvolume](crate::wire::subvolume): an empty directory. `NotSupported` inside another subvolume.
    Subvolume {
        /// As for a directory.
        placement: Option<GroupId>,
        /// A label that [`LedgerChange::Open`] has just taken.
        label: Label,
    },
    /// A placed directory whose inode number comes from another [counter](crate::wire::birth) than the one that its
    /// name selects. The usual counter may be blocked by a command that waits for a silent group.
    Resharded {
        /// As for a directory.
        placement: GroupId,
        /// How many places after the usual counter the chosen one comes.
        offset: u8,
    },
}

impl NewNode {
    /// True for all kinds of directories.
    #[must_use]
    pub fn is_directory(&self) -> bool {
        matches!(
            self,
            NewNode::Directory { .. } | NewNode::Subvolume { .. } | NewNode::Resharded { .. }
        )
    }

    /// The counter that numbers this node if it gets a name in another group.
    pub(crate) fn shard(&self, parent: InodeId, name: &[u8]) -> BirthShard {
        let offset = if let NewNode::Resharded { offset, .. } = self {
            *offset
        } else {
            0
        };
        BirthShard::of_name(parent, name).after(offset)
    }

    /// The group that overrides the parent's placement.
    #[must_use]
    pub fn placement(&self) -> Option<GroupId> {
        match self {
            NewNode::Directory { placement } | NewNode::Subvolume { placement, .. } => *placement,
            NewNode::Resharded { placement, .. } => Some(*placement),
            _ => None,
        }
    }
}

/// A time to set (`utimensat`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetTime {
    /// `UTIME_NOW`: the time at which the update executes.
    Now,
    /// The given time.
    At(TimeNs),
    /// The given time in the next era: 2^64 ns later. See [`crate::wire::types::Attr::accessed_ns`].
    Next(TimeNs),
}

impl SetTime {
    /// The nearest time that can be stored, from nanoseconds since 1970.
    #[must_use]
    pub fn from_ns(ns: i128) -> SetTime {
        let nearest = |ns: i128| TimeNs(ns.clamp(i64::MIN.into(), i64::MAX.into()) as i64);
        if ns > i64::MAX.into() {
            SetTime::Next(nearest(ns - (1 << 64)))
        } else {
            SetTime::At(nearest(ns))
        }
    }
}

/// The attributes that `setattr` changes; `None` leaves one unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetAttr {
    /// Permission bits.
    pub mode: Option<u16>,
    /// Owner.
    pub uid: Option<u32>,
    /// Owning group.
    pub gid: Option<u32>,
    /// Length: cuts or extends with a hole.
    pub size: Option<u64>,
    /// Access time.
    pub atime: Option<SetTime>,
    /// Modification time.
    pub mtime: Option<SetTime>,
    /// Clear set-user-id and (where group-executable) set-group-id, as a write by an unprivileged process does.
    pub kill_privileges: bool,
}

/// New content for a range of a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// These bytes, held in the metadata. All inline bytes of a file together stay within the volume's inline limit: an
    /// update that would exceed it is `Stale` with the file's attributes, and the client sends its bytes as
    /// [`Change::Blob`]. Blobs and inline ranges live side by side in one file: no client has to rewrite another's
    /// bytes.
    Inline {
        /// The offset in the file, in bytes.
        offset: u64,
        /// The bytes.
        bytes: Bytes,
    },
    /// A range of a blob that is in its origin's bucket already.
    Blob {
        /// The offset in the file, in bytes.
        offset: u64,
        /// The length in bytes.
        len: u64,
        /// The blob and the offset in it.
        source: BlobRange,
        /// The blob was written for this update. Else it is shared from another extent (`copy_file_range`), and must
        /// still be referenced in this group: if not the outcome is `Stale` and the client copies the bytes.
        fresh: bool,
    },
    /// Punch a hole; never extends the file.
    Hole {
        /// The offset in the file, in bytes.
        offset: u64,
        /// The length in bytes.
        len: u64,
    },
    /// Make the range zeros that hold space (`FALLOC_FL_ZERO_RANGE`). Does not lengthen the file: `size_min` does,
    /// unless the caller said `FALLOC_FL_KEEP_SIZE`.
    Zero {
        /// The offset in the file, in bytes.
        offset: u64,
        /// The length in bytes.
        len: u64,
    },
    /// Preallocate: holes in the range become zeros that hold space. Does not lengthen the file: `size_min` does,
    /// unless the caller said `FALLOC_FL_KEEP_SIZE`.
    Allocate {
        /// The offset in the file, in bytes.
        offset: u64,
        /// The length in bytes.
        len: u64,
    },
    /// These bytes, held in the metadata as a [tail](crate::wire::compaction), whatever the file's size. Beyond the
    /// bounds of tails the outcome is as for [`Change::Inline`].
    Tail {
        /// The offset in the file, in bytes.
        offset: u64,
        /// The bytes; at least one.
        bytes: Bytes,
    },
    /// The first content of an empty file, as one tail that may exceed the volume's inline limit. The group records a
    /// [`LoggedFile`](crate::wire::compaction::LoggedFile). If it refuses, the outcome is as for [`Change::Inline`].
    LogFirst {
        /// The region into whose bucket the writer would have put the bytes.
        origin: u16,
        /// The offset in the file, in bytes.
        offset: u64,
        /// The bytes; at least one.
        bytes: Bytes,
    },
}

/// Where a write goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteAt {
    /// The changes' own offsets.
    Offsets,
    /// The changes' offsets count from the end of the file as it is when the update executes (`O_APPEND`).
    End,
    /// As `Offsets`, for a file that an import or a clone is filling with slices. Unlike any other write, this one does
    /// not [detach](crate::wire::types::Attr::is_detached) the file.
    Filling,
    /// Precedes a program's first write to an import, and has no changes. The file counts as edited from now on, so no
    /// import replaces it while that write is buffered.
    Claiming,
}

/// `rename`'s flags (renameat2(2)).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RenameMode {
    /// Replace what is there.
    Replace,
    /// `RENAME_NOREPLACE`.
    NoReplace,
    /// `RENAME_EXCHANGE`.
    Exchange,
    /// `RENAME_WHITEOUT`: as [`RenameMode::Replace`], and the old name stands for a new character device 0/0 then, by
    /// which overlayfs knows that something is gone.
    Whiteout {
        /// The whiteout's owner.
        uid: u32,
        /// Its owning group.
        gid: u32,
    },
}

impl RenameMode {
    /// True if an existing target is removed.
    #[must_use]
    pub fn replaces(self) -> bool {
        matches!(self, RenameMode::Replace | RenameMode::Whiteout { .. })
    }
}

/// A step of an ancestor chain, from a directory towards the root: `dir`'s parent is `parent`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ancestor {
    /// The directory.
    pub dir: NodeRef,
    /// Its parent, as the client saw it.
    pub parent: InodeId,
}

/// A byte-range lock's kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockKind {
    /// Shared.
    Read,
    /// Exclusive.
    Write,
}

/// A byte-range lock: `fcntl` locks name ranges, `flock` the whole range of a space of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockRange {
    /// First byte.
    pub start: u64,
    /// Last byte, included.
    pub end: u64,
}

/// A flag in a new inode's mode: the umask was not applied, because the directory has a default ACL. If it has none
/// when the update executes, the outcome is `Stale`.
pub const UNMASKED: u16 = 0o10000;

/// An update. The enclosing command identifies the session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FsOp {
    /// Creates an inode and its name: open(2) with `O_CREAT`, mkdir(2), symlink(2), mknod(2).
    Create {
        /// The directory.
        parent: NodeRef,
        /// The new name.
        name: Bytes,
        /// The kind of inode to create.
        node: NewNode,
        /// Permission bits, umask applied.
        mode: u16,
        /// Owner.
        uid: u32,
        /// Owning group, unless the parent's set-group-id bit says otherwise.
        gid: u32,
        /// Where the inode will live: the parent's placement as the client saw it, or the new directory's own.
        home: GroupId,
    },
    /// link(2): a further name for `node`, not a directory.
    Link {
        /// The inode.
        node: NodeRef,
        /// The directory of the new name.
        parent: NodeRef,
        /// The new name.
        name: Bytes,
    },
    /// unlink(2).
    Unlink {
        /// The directory.
        parent: NodeRef,
        /// The name.
        name: Bytes,
        /// The name's target, as the client saw it.
        target: NodeRef,
        /// The client holds the inode open: it is a holder of what becomes an orphan.
        keep_open: bool,
    },
    /// rmdir(2).
    Rmdir {
        /// The directory that holds the name.
        parent: NodeRef,
        /// The name.
        name: Bytes,
        /// The empty directory.
        target: NodeRef,
        /// The client holds the directory open.
        keep_open: bool,
    },
    /// rename(2), renameat2(2).
    Rename {
        /// The old name's directory.
        from_parent: NodeRef,
        /// The old name.
        from_name: Bytes,
        /// The old name's target, as the client saw it.
        source: NodeRef,
        /// The new name's directory.
        to_parent: NodeRef,
        /// The new name.
        to_name: Bytes,
        /// The new name's target, if any, as the client saw it.
        target: Option<NodeRef>,
        /// Flags.
        mode: RenameMode,
        /// If a directory moves to another parent: the chain from `to_parent` (included) up to the root (not included).
        /// For an exchange of which the target is a directory, also the chain of `from_parent`, up to where it meets
        /// the first: no directory is named twice. Empty otherwise.
        ancestors: Vec<Ancestor>,
        /// The client holds the replaced target open.
        keep_open: bool,
    },
    /// chmod(2), chown(2), truncate(2), utimensat(2).
    SetAttr {
        /// The inode.
        node: NodeRef,
        /// The changes.
        set: SetAttr,
    },
    /// New content: write(2), fallocate(2), copy_file_range(2); what one flush collected.
    Write {
        /// The file.
        node: NodeRef,
        /// The base of the changes' offsets.
        at: WriteAt,
        /// In order; later ones win.
        changes: Vec<Change>,
        /// The file is at least this long afterwards (with [`WriteAt::End`]: counted from the old end). Zero: the
        /// changes alone decide.
        size_min: u64,
        /// `mtime` to set; `None` is the time of execution.
        mtime: Option<TimeNs>,
        /// As [`SetAttr::kill_privileges`].
        kill_privileges: bool,
    },
    /// setxattr(2).
    SetXattr {
        /// The inode.
        node: NodeRef,
        /// Full name, such as `user.colour`.
        name: Bytes,
        /// Value, up to 64 KiB.
        value: Bytes,
        /// `XATTR_CREATE` (fail if it exists), `XATTR_REPLACE` (fail if it does not), or neither.
        condition: XattrCondition,
    },
    /// removexattr(2).
    RemoveXattr {
        /// The inode.
        node: NodeRef,
        /// Full name.
        name: Bytes,
    },
    /// Tries to take, change or drop a byte-range lock; never waits: the outcome names a holder in the way.
    Lock {
        /// The inode.
        node: NodeRef,
        /// The owner within the session (the kernel's lock owner).
        owner: u64,
        /// True for flock(2): its own lock space.
        flock: bool,
        /// The range.
        range: LockRange,
        /// The lock to take; `None` unlocks.
        kind: Option<LockKind>,
        /// The process, for F_GETLK.
        pid: u32,
    },
    /// This session has none of these orphans open (any more).
    ReleaseOrphans {
        /// Their home group.
        home: GroupId,
        /// The orphans to release; unknown ones are skipped.
        inodes: Vec<InodeId>,
    },
    /// Sets a directory's placement: where children that are created from now on will live.
    SetPlacement {
        /// The directory.
        dir: NodeRef,
        /// The group.
        placement: GroupId,
    },
    /// Moves an inode's home (with its content, xattrs, for a directory its dirents) to another group; its name stays.
    MoveInode {
        /// The directory that holds its (only) name.
        parent: NodeRef,
        /// The name.
        name: Bytes,
        /// The inode, with its present home.
        node: NodeRef,
        /// Its new home.
        to: GroupId,
    },
    /// Retires blobs that a collector is deleting or has deleted. Those without references in this group can no longer
    /// be referenced, and their rows are removed.
    Collected {
        /// The group.
        home: GroupId,
        /// The blobs.
        blobs: Vec<crate::wire::types::BlobId>,
    },
    /// Copies some entries of a directory to a group, ahead of a [`FsOp::MoveInode`] that could not take all at once.
    StageMove {
        /// The directory.
        dir: NodeRef,
        /// The group.
        to: GroupId,
        /// Names the transfer: any number, the same in all its steps.
        transfer: u64,
        /// The cookie (the position in the directory's listing) of the last entry that was copied; zero begins.
        after: u64,
    },
    /// Cancels a directory's transfer in one group, and discards its leftovers.
    CancelMove {
        /// The group.
        home: GroupId,
        /// The directory.
        dir: InodeId,
    },
    /// Reserves inode numbers for this session's [`FsOp::CreateWritten`]. Its last few earlier reservations stay valid.
    ReserveNumbers {
        /// The group.
        home: GroupId,
    },
    /// A file that its client has opened already, and what was written to it: as [`FsOp::Create`] and then
    /// [`FsOp::Write`], in one step. It lives where its name does: if the directory's placement is another group, the
    /// outcome is `Stale`.
    CreateWritten {
        /// The directory.
        parent: NodeRef,
        /// The new name.
        name: Bytes,
        /// The file's number, from [`FsOp::ReserveNumbers`].
        ino: InodeId,
        /// Permission bits, umask applied.
        mode: u16,
        /// Owner.
        uid: u32,
        /// Owning group, unless the parent's set-group-id bit says otherwise.
        gid: u32,
        /// The content, as in [`FsOp::Write`].
        changes: Vec<Change>,
    },
    /// A file without a name, held open by this session: open(2) with `O_TMPFILE`. [`FsOp::Link`] may give it one. It
    /// lives where the directory does, whatever the placement.
    CreateNameless {
        /// The directory from which the file inherits, as if it were created there.
        parent: NodeRef,
        /// As in [`FsOp::Create`].
        mode: u16,
        /// Owner.
        uid: u32,
        /// Owning group, unless the parent's set-group-id bit says otherwise.
        gid: u32,
    },
    /// Updates the `atime` of recently read files. A file modified since is skipped, so that new content does not
    /// appear to have been read.
    Accessed {
        /// The files' home group; files that live elsewhere are skipped.
        home: GroupId,
        /// Each file with the `mtime` that it had when read.
        files: Vec<(InodeId, TimeNs)>,
    },
    /// Replaces the cluster's topology document (regions, nodes, groups). The global group stores it; it is opaque to
    /// the namespace.
    SetTopology {
        /// The version to replace, 0 if there is none yet. If the current one differs, the outcome is `Exists`.
        after: u64,
        /// The document.
        document: Bytes,
    },
    /// The next part of the session's [journal](crate::wire::journal).
    Batch(Batch),
    /// As [`FsOp::Write`] and then [`FsOp::SetAttr`], in one step: the way in which `cp -a` and `tar` finish a file.
    WriteAndSet {
        /// The file.
        node: NodeRef,
        /// The base of the changes' offsets.
        at: WriteAt,
        /// In order; later ones win.
        changes: Vec<Change>,
        /// The attributes. Its `kill_privileges` is that of the write.
        set: SetAttr,
    },
    /// Replaces a group's [policy](crate::wire::copies::Policy).
    SetData {
        /// The group.
        home: GroupId,
        /// The regions that are to keep all its blobs, ascending.
        regions: Vec<u16>,
    },
    /// A replicator reports on its tasks, and claims further ones.
    Replicate {
        /// The group.
        home: GroupId,
        /// The direction of all of them.
        direction: Direction,
        /// Those that match no pending copy are skipped.
        reports: Vec<CopyReport>,
        /// The replicator's request for further copies to make; `None` if it wants no more.
        claim: Option<Claim>,
    },
    /// Replaces the policy of a file or directory. A file's pieces follow in steps, each answered by
    /// [`Done::Staged`](crate::wire::outcome::Done::Staged) with the offset of the next.
    SetInodeData {
        /// The inode.
        node: NodeRef,
        /// The new policy. An empty one removes the inode's policy. It leaves the volume's regions out only if the
        /// present one does too.
        policy: InodePolicy,
        /// The offset of this step; zero begins.
        from: u64,
    },
    /// Reports that a region lacks blobs that it should have. Blobs that the region need not have are skipped.
    Missing {
        /// The group.
        home: GroupId,
        /// The region's number.
        region: u16,
        /// The lost or damaged blobs.
        blobs: Vec<BlobRef>,
    },
    /// Replaces the storage of ranges of a file, and leaves its content and attributes.
    Rewrite(Rewrite),
    /// A compactor has looked at these files.
    Compacted {
        /// The group.
        home: GroupId,
        /// Each file with the wear that it had before.
        files: Vec<(InodeId, Wear)>,
    },
    /// Changes the settings of [history](crate::rows::history) or its snapshots, in the global group.
    Catalog(CatalogChange),
    /// Passes the global group's retention on to another group.
    Retain {
        /// That group.
        home: GroupId,
        /// Ignored unless it is newer than the group's.
        retention: Retention,
    },
    /// Changes a [subvolume](crate::wire::subvolume)'s ledger, in the global group.
    Ledger {
        /// The subvolume.
        label: Label,
        /// The change.
        change: LedgerChange,
    },
    /// Changes a group's share of a quota.
    Share {
        /// The group.
        home: GroupId,
        /// The subvolume.
        label: Label,
        /// The change.
        change: Box<ShareChange>,
    },
    /// Lets a subvolume's root be removed like any directory. Until then that is `Busy`.
    Unprotect {
        /// The root.
        dir: NodeRef,
    },
    /// Gives a name to a finished file, or removes the name, under a condition.
    Publish(Publish),
    /// Changes the [access document](crate::wire::access::Access), in the global group.
    Access(Box<AccessChange>),
    /// As many [`FsOp::MoveInode`] in one step, also for files with several names. A directory is placed on its new home.
    ///
    /// A name that has changed refuses the whole batch, and is in the refusal. An inode that cannot move is left out,
    /// and so are all from the first that exceeds the batch's size; [`Done::Moved`](crate::wire::outcome::Done::Moved)
    /// lists the others.
    ///
    /// A file with many extents moves only in a batch of its own, which is repeated for as long as its outcome is
    /// [`Done::Staged`](crate::wire::outcome::Done::Staged).
    MoveInodes {
        /// They all have one home.
        inodes: Vec<NamedInode>,
        /// Their new home.
        to: GroupId,
    },
    /// Makes an inode and its names agree after a failover or a restore has left a command of several groups half done.
    /// `Stale` if they have changed since the scan that found the damage.
    Repair(Box<Repair>),
    /// Changes the [registry](crate::wire::registry), in the global group.
    Register(Box<RegistryChange>),
    /// Changes a group's policy under a condition, or clears its records of *uncovered* inodes: those that got a name
    /// in a directory while they lacked that directory's policy.
    Policy {
        /// The group.
        home: GroupId,
        /// The change.
        change: PolicyChange,
    },
    /// As many [`FsOp::Rewrite`] in one step, of files that went to the log first. The outcome has the sum of their
    /// bytes.
    RewriteMany {
        /// The home of all their files.
        home: GroupId,
        /// The files' origin as the sender knows it. A blob has another only if that region is out of use.
        origin: u16,
        /// At most [`REWRITES_MAX`](crate::wire::compaction::REWRITES_MAX), with as many ranges in all as one may have.
        rewrites: Vec<Rewrite>,
    },
    /// Changes the [records of imports](crate::wire::imports), or reports on imported objects.
    Import {
        /// The group.
        home: GroupId,
        /// The change.
        change: ImportChange,
    },
    /// Gives an inode a policy that leaves the volume's regions out, which no other update can begin. A file's pieces
    /// follow by [`FsOp::SetInodeData`].
    ///
    /// With names, the outcome is `Busy` unless those are all that the inode has, and each is in a directory that leaves
    /// the volume's regions out. Without names there is no condition.
    SkipVolume {
        /// The inode.
        inode: NamedInode,
        /// Its new policy.
        policy: InodePolicy,
    },
}

impl FsOp {
    /// The lowest level at which this operation may execute. A group at a lower level treats it as undecodable, as
    /// older programs do, so that replicas cannot diverge.
    #[must_use]
    pub fn level(&self) -> Level {
        match self {
            FsOp::Import { .. }
            | FsOp::Write {
                at: WriteAt::Filling | WriteAt::Claiming,
                ..
            }
            | FsOp::WriteAndSet {
                at: WriteAt::Filling | WriteAt::Claiming,
                ..
            } => IMPORT_RECORDS_LEVEL,
            FsOp::Publish(publish) if publish.imported().is_some() => IMPORT_RECORDS_LEVEL,
            _ if self.slices().any(|slice| slice.is_exempt) => IMPORT_RECORDS_LEVEL,
            _ if self.has_slice() => IMPORT_LEVEL,
            FsOp::Policy {
                change: PolicyChange::Source(_),
                ..
            } => IMPORT_LEVEL,
            _ if self
                .changes()
                .iter()
                .any(|change| matches!(change, Change::LogFirst { .. })) =>
            {
                LOG_FIRST_LEVEL
            }
            _ if self.has_tail() => COMPACTION_LEVEL,
            FsOp::Rewrite(_) | FsOp::Compacted { .. } => COMPACTION_LEVEL,
            FsOp::SkipVolume { .. } => VOLUME_POLICY_LEVEL,
            FsOp::SetInodeData { policy, .. } if policy.skips_volume => VOLUME_POLICY_LEVEL,
            FsOp::Policy {
                change: PolicyChange::Pin { .. },
                ..
            } => VOLUME_POLICY_LEVEL,
            FsOp::SetData { .. } | FsOp::Replicate { .. } | FsOp::SetInodeData { .. } | FsOp::Missing { .. } => {
                COPIES_LEVEL
            }
            FsOp::Policy {
                change: PolicyChange::NewBucket { .. },
                ..
            } => BUCKET_GENERATION_LEVEL,
            FsOp::Policy {
                change: PolicyChange::Unregistered(_),
                ..
            } => UNREGISTERED_LEVEL,
            FsOp::Policy { .. } => ENFORCEMENT_LEVEL,
            FsOp::RewriteMany { .. } => LOG_FIRST_LEVEL,
            FsOp::Catalog(CatalogChange::Quiet { .. }) => QUIET_LEVEL,
            FsOp::Catalog(_) | FsOp::Retain { .. } => HISTORY_LEVEL,
            FsOp::Create {
                node: NewNode::Subvolume { .. },
                ..
            }
            | FsOp::Ledger { .. }
            | FsOp::Share { .. }
            | FsOp::Unprotect { .. } => SUBVOLUME_LEVEL,
            FsOp::Create {
                node: NewNode::Resharded { .. },
                ..
            } => YIELD_LEVEL,
            FsOp::Register(change) if matches!(change.next, Some(Record::TypedCommand(..))) => COMMAND_KIND_LEVEL,
            FsOp::Register(change) if change.needs_volume_policy() => VOLUME_POLICY_LEVEL,
            FsOp::Register(_) => REGISTRY_LEVEL,
            FsOp::Repair(_) => REPAIR_LEVEL,
            FsOp::Access(_) => ACCESS_LEVEL,
            FsOp::MoveInodes { .. } => MOVES_LEVEL,
            FsOp::Publish(_) => PUBLISH_LEVEL,
            FsOp::Batch(_) => JOURNAL_LEVEL,
            FsOp::WriteAndSet { .. } => WRITE_AND_SET_LEVEL,
            FsOp::Rename {
                mode: RenameMode::Whiteout { .. },
                ..
            } => WHITEOUT_LEVEL,
            FsOp::SetAttr {
                set:
                    SetAttr {
                        atime: Some(SetTime::Next(_)),
                        ..
                    },
                ..
            }
            | FsOp::SetAttr {
                set:
                    SetAttr {
                        mtime: Some(SetTime::Next(_)),
                        ..
                    },
                ..
            } => NEXT_ERA_LEVEL,
            FsOp::CreateNameless { .. } => NAMELESS_LEVEL,
            FsOp::Accessed { .. } => ATIME_LEVEL,
            FsOp::SetTopology { .. } => TOPOLOGY_LEVEL,
            FsOp::Create { .. }
            | FsOp::Link { .. }
            | FsOp::Unlink { .. }
            | FsOp::Rmdir { .. }
            | FsOp::Rename { .. }
            | FsOp::SetAttr { .. }
            | FsOp::Write { .. }
            | FsOp::SetXattr { .. }
            | FsOp::RemoveXattr { .. }
            | FsOp::Lock { .. }
            | FsOp::ReleaseOrphans { .. }
            | FsOp::SetPlacement { .. }
            | FsOp::MoveInode { .. }
            | FsOp::Collected { .. }
            | FsOp::StageMove { .. }
            | FsOp::CancelMove { .. }
            | FsOp::ReserveNumbers { .. }
            | FsOp::CreateWritten { .. } => Level::FIRST,
        }
    }

    /// True if the update names a slice of an imported object.
    #[must_use]
    pub fn has_slice(&self) -> bool {
        self.slices().next().is_some()
    }

    /// The slices that the update writes, or reports as missing.
    fn slices(&self) -> impl Iterator<Item = &Slice> {
        let missing = match self {
            FsOp::Missing { blobs, .. } => &blobs[..],
            _ => &[],
        };
        let written = self.changes().iter().filter_map(Change::blob);
        written.chain(missing).filter_map(BlobRef::slice)
    }

    /// True for a write with a [`Change::Tail`] or a [`Change::LogFirst`].
    #[must_use]
    pub fn has_tail(&self) -> bool {
        self.changes().iter().any(Change::is_tail)
    }

    /// The content that the update writes.
    #[must_use]
    pub fn changes(&self) -> &[Change] {
        match self {
            FsOp::Write { changes, .. } | FsOp::WriteAndSet { changes, .. } | FsOp::CreateWritten { changes, .. } => {
                changes
            }
            FsOp::Publish(publish) => publish.new_content().map_or(&[], |content| &content.changes),
            _ => &[],
        }
    }
}

/// The change that an update makes to a directory entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EntryChange {
    /// A new name.
    Insert,
    /// The name stands for something else.
    Replace,
    /// The name is removed.
    Remove,
}

/// When [`FsOp::SetXattr`] may act.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum XattrCondition {
    /// Always.
    Any,
    /// Only if there is none of that name.
    Create,
    /// Only if there is one of that name.
    Replace,
}

impl Change {
    /// The blob that it refers to, if any.
    #[must_use]
    pub fn blob(&self) -> Option<&BlobRef> {
        match self {
            Change::Blob { source, .. } => Some(&source.blob),
            Change::Inline { .. }
            | Change::Tail { .. }
            | Change::LogFirst { .. }
            | Change::Hole { .. }
            | Change::Zero { .. }
            | Change::Allocate { .. } => None,
        }
    }

    pub(crate) fn is_tail(&self) -> bool {
        matches!(self, Change::Tail { .. } | Change::LogFirst { .. })
    }

    /// The affected range of the file, as offset and length.
    #[must_use]
    pub fn range(&self) -> (u64, u64) {
        match self {
            Change::Inline { offset, bytes } | Change::Tail { offset, bytes } => (*offset, bytes.len() as u64),
            Change::LogFirst { offset, bytes, .. } => (*offset, bytes.len() as u64),
            Change::Blob { offset, len, .. }
            | Change::Hole { offset, len }
            | Change::Zero { offset, len }
            | Change::Allocate { offset, len } => (*offset, *len),
        }
    }
}

impl From<Extent> for Change {
    fn from(extent: Extent) -> Self {
        match extent.source {
            Some(source) => Change::Blob {
                offset: extent.offset,
                len: extent.len,
                source,
                fresh: false,
            },
            None => Change::Allocate {
                offset: extent.offset,
                len: extent.len,
            },
        }
    }
}
