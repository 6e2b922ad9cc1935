//! The namespace's basic types: inodes, attributes, dirents, extents.
//!
//! An inode's *home* is the group that holds it, and its *label* is the number of its subvolume. A *cookie* is an
//! entry's position in its directory's listing. A *tail* is a small write that stays in the metadata until it is moved
//! into a blob.

use std::fmt;

pub use blob::{BlobId, BlobKind, BlobRef, CONTENT_BYTES_MAX as BLOB_BYTES_MAX, Slice, SourceObject, Tag};
use bytes::Bytes;
use multicast::ids::GroupId;
use serde::{Deserialize, Serialize};

use crate::wire::subvolume::Label;

/// Largest name of one directory entry, in bytes (as ext4, XFS).
pub const NAME_BYTES_MAX: usize = 255;
/// Largest symlink target, in bytes, without the terminating zero (`PATH_MAX` - 1).
pub const SYMLINK_BYTES_MAX: usize = 4095;
/// Most links to one inode.
pub const LINKS_MAX: u32 = 65_000;
/// Largest file, in bytes.
pub const FILE_BYTES_MAX: u64 = i64::MAX as u64;

/// The low bits of an inode number that hold the group's counter.
const COUNTER_BITS: u32 = 48;

/// A global, permanent inode number: the group where the inode was born and that group's counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct InodeId(pub u64);

impl InodeId {
    /// The root directory: the first inode of the global group.
    pub const ROOT: InodeId = InodeId(1);

    /// The `counter`-th inode born in `group`. The counter fits 48 bits.
    #[must_use]
    pub fn new(group: GroupId, counter: u64) -> Self {
        debug_assert!(counter < 1 << COUNTER_BITS, "a group's inode counter fits in 48 bits");
        InodeId(u64::from(group.0) << COUNTER_BITS | counter)
    }

    /// The group that created the inode: its home unless it has moved since.
    #[must_use]
    pub fn birth_group(self) -> GroupId {
        GroupId((self.0 >> COUNTER_BITS) as u16)
    }
}

impl fmt::Display for InodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Nanoseconds since 1970, replicated: chosen by a primary or given by `utimensat`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TimeNs(pub i64);

/// An inode's file type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum FileKind {
    /// A regular file.
    File,
    /// A directory.
    Directory,
    /// A symbolic link.
    Symlink,
    /// A named pipe.
    Fifo,
    /// A character device.
    CharDevice,
    /// A block device.
    BlockDevice,
    /// A Unix-domain socket.
    Socket,
}

/// A reference to an inode in a request: its number, and its kind and home as the client saw them. A group that knows
/// better answers [`crate::wire::outcome::OpError::Stale`] or [`crate::wire::outcome::OpError::Moved`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeRef {
    /// The inode.
    pub ino: InodeId,
    /// Its kind; never changes.
    pub kind: FileKind,
    /// The group that holds the inode.
    pub home: GroupId,
}

/// A directory entry's value: what a name stands for.
pub type Dirent = NodeRef;

/// All that `stat` shows, and what routing needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attr {
    /// The inode.
    pub ino: InodeId,
    /// Its kind.
    pub kind: FileKind,
    /// Permission, set-id and sticky bits (07777).
    pub mode: u16,
    /// Links; for a directory 2 + subdirectories.
    pub nlink: u32,
    /// Owner.
    pub uid: u32,
    /// Owning group.
    pub gid: u32,
    /// Device number of a device node, as the kernel encodes it. For other kinds, flags: see
    /// [`Attr::accessed_ns`], [`Attr::waits_for_copies`] and [`Attr::label`]. Usually zero.
    pub rdev: u32,
    /// Bytes: a file's length, a symlink's target length; for a directory the number of entries.
    pub size: u64,
    /// Bytes held by inline content, extents and preallocation (holes do not count).
    pub allocated: u64,
    /// Last access, as `relatime` has it: reported by mounts some time after the first read that follows a change.
    pub atime: TimeNs,
    /// Last change of content.
    pub mtime: TimeNs,
    /// Last change of anything.
    pub ctime: TimeNs,
    /// Creation time.
    pub btime: TimeNs,
    /// The group that holds the inode.
    pub home: GroupId,
    /// A directory's placement: where its new children's inodes are homed. Equals `home` for everything else.
    pub placement: GroupId,
    /// A directory's parent; the root is its own. `None` for other kinds.
    pub parent: Option<InodeId>,
    /// Counts changes of the content (not of times or modes): equal numbers mean equal bytes. Of a directory: how many
    /// names have come and gone; equal numbers mean the same names (though they may stand for something else).
    pub data_version: u64,
    /// How many xattrs it has: zero spares a round trip.
    pub xattrs: u32,
}

/// Flag in [`Attr::rdev`] of a non-device, as are the next seven: `atime` is in the next era, 2^64 ns later.
const ACCESSED_NEXT: u32 = 1;
/// `mtime` is in the next era.
const MODIFIED_NEXT: u32 = 2;
/// The inode's own data policy has `sync`.
const WAITS_FOR_COPIES: u32 = 4;
/// The directory is a subvolume's root.
const SUBVOLUME_ROOT: u32 = 8;
/// The directory cannot be removed. A subvolume's root has this flag until `FsOp::Unprotect` clears it.
const PROTECTED: u32 = 16;
/// The file has slices of an imported object, but is no unchanged import.
const DETACHED: u32 = 32;
/// The directory has or had [records of imports](crate::wire::imports).
const HAS_RECORDS: u32 = 64;
/// An import has replaced or removed the file. Only directories have records, so the two share a bit.
const DISPLACED: u32 = HAS_RECORDS;
/// The directory has moved, and other groups may have some of those records.
const HAS_RECORDS_ELSEWHERE: u32 = 128;
/// Marks a directory's [`Attr::data_version`] as provisional. No real count of changes reaches this bit.
const PROVISIONAL: u64 = 1 << 62;
/// The label lies above the flags in `rdev`. Devices have it in [`Attr::data_version`], which they do not use
/// otherwise.
const LABEL_SHIFT: u32 = 8;

impl Attr {
    /// The reference for requests about this inode.
    #[must_use]
    pub fn node(&self) -> NodeRef {
        NodeRef {
            ino: self.ino,
            kind: self.kind,
            home: self.home,
        }
    }

    /// The number of directory entries that refer to the inode.
    #[must_use]
    pub fn name_count(&self) -> usize {
        if self.kind == FileKind::Directory {
            self.nlink.min(1) as usize
        } else {
            self.nlink as usize
        }
    }

    /// The inode's subvolume.
    #[must_use]
    pub fn label(&self) -> Label {
        Label(if self.is_device() {
            self.data_version as u32
        } else {
            self.rdev >> LABEL_SHIFT
        })
    }

    /// True for the top directory of a subvolume.
    #[must_use]
    pub fn is_subvolume_root(&self) -> bool {
        !self.is_device() && self.rdev & SUBVOLUME_ROOT != 0
    }

    /// Sets the label. Only for a new inode, which has none yet.
    pub(crate) fn labelled(self, label: Label) -> Attr {
        match self.is_device() {
            true => Attr {
                data_version: label.0.into(),
                ..self
            },
            false => Attr {
                rdev: self.rdev | label.0 << LABEL_SHIFT,
                ..self
            },
        }
    }

    /// Makes a new directory the protected root of the subvolume `label`.
    pub(crate) fn into_subvolume_root(self, label: Label) -> Attr {
        Attr {
            rdev: SUBVOLUME_ROOT | PROTECTED,
            ..self
        }
        .labelled(label)
    }

    pub(crate) fn is_protected(&self) -> bool {
        !self.is_device() && self.rdev & PROTECTED != 0
    }

    /// Allows the directory to be removed. Must not be called for other kinds.
    pub(crate) fn unprotect(&mut self) {
        self.rdev &= !PROTECTED;
    }

    /// True if `close` and `fsync` must read the inode's [policy](crate::wire::copies::InodePolicy), and wait for other
    /// regions.
    #[must_use]
    pub fn waits_for_copies(&self) -> bool {
        !self.is_device() && self.rdev & WAITS_FOR_COPIES != 0
    }

    /// True for a file that was imported and then changed, renamed or linked, or that was copied from such a file. Its
    /// group has the cluster's buckets take its slices, and `fsync` waits for that.
    #[must_use]
    pub fn is_detached(&self) -> bool {
        self.kind == FileKind::File && self.rdev & DETACHED != 0
    }

    /// Sets the flag behind `is_detached`. Only for files.
    pub(crate) fn mark_detached(&mut self) {
        self.rdev |= DETACHED;
    }

    pub(crate) fn is_displaced(&self) -> bool {
        self.kind == FileKind::File && self.rdev & DISPLACED != 0
    }

    /// Sets the flag behind `is_displaced`.
    pub(crate) fn mark_displaced(&mut self) {
        if self.kind == FileKind::File {
            self.rdev |= DISPLACED;
        }
    }

    /// True for a directory that has or had [records of imports](crate::wire::imports).
    #[must_use]
    pub fn has_records(&self) -> bool {
        self.kind == FileKind::Directory && self.rdev & HAS_RECORDS != 0
    }

    /// Sets the flag behind `has_records`. Only for directories.
    pub(crate) fn mark_recorded(&mut self) {
        self.rdev |= HAS_RECORDS;
    }

    pub(crate) fn has_records_elsewhere(&self) -> bool {
        self.kind == FileKind::Directory && self.rdev & HAS_RECORDS_ELSEWHERE != 0
    }

    /// Sets the flag behind `has_records_elsewhere`. Only for directories.
    pub(crate) fn set_records_elsewhere(&mut self, are_elsewhere: bool) {
        if are_elsewhere {
            self.rdev |= HAS_RECORDS_ELSEWHERE;
        } else {
            self.rdev &= !HAS_RECORDS_ELSEWHERE;
        }
    }

    /// The cookie that a directory last gave to a new name. Each insertion takes one; the version is the sum of
    /// insertions and removals, and the size is their difference. So insertions = (version + size) / 2, which is added
    /// to the highest reserved cookie.
    #[must_use]
    pub fn last_cookie(&self) -> u64 {
        self.data_version
            .midpoint(self.size)
            .saturating_add(crate::wire::values::COOKIE_RESERVED_MAX)
    }

    /// Marks a directory's attributes, read at `index`, as possibly incomplete: a change of its entries waits for a
    /// silent group, and the reader may have seen that change elsewhere. The attributes get a version of their own, so
    /// that no client considers a cached listing current.
    pub fn make_provisional(&mut self, index: multicast::ids::LogIndex) {
        if self.kind == FileKind::Directory {
            self.data_version = PROVISIONAL | index.0;
        }
    }

    /// See [`Attr::make_provisional`].
    #[must_use]
    pub fn is_provisional(&self) -> bool {
        self.kind == FileKind::Directory && self.data_version & PROVISIONAL != 0
    }

    /// Sets the flag behind `waits_for_copies`. Only for files and directories.
    pub(crate) fn set_waits_for_copies(&mut self, waits: bool) {
        self.rdev = if waits {
            self.rdev | WAITS_FOR_COPIES
        } else {
            self.rdev & !WAITS_FOR_COPIES
        };
    }

    /// The time of access, in nanoseconds since 1970. A [`TimeNs`] ends in 2262; local file systems do not, and
    /// programs set times beyond. So such a time is kept as one of the next era, 2^64 ns later, which ends in 2846.
    #[must_use]
    pub fn accessed_ns(&self) -> i128 {
        self.in_era(self.atime, ACCESSED_NEXT)
    }

    /// Like [`Attr::accessed_ns`], for the modification time.
    #[must_use]
    pub fn modified_ns(&self) -> i128 {
        self.in_era(self.mtime, MODIFIED_NEXT)
    }

    fn in_era(&self, time: TimeNs, mark: u32) -> i128 {
        let is_next = !self.is_device() && self.rdev & mark != 0;
        i128::from(time.0) + if is_next { 1 << 64 } else { 0 }
    }

    pub(crate) fn is_device(&self) -> bool {
        matches!(self.kind, FileKind::CharDevice | FileKind::BlockDevice)
    }

    pub(crate) fn set_accessed(&mut self, time: TimeNs, is_next: bool) {
        self.atime = self.mark_era(time, is_next, ACCESSED_NEXT);
    }

    pub(crate) fn set_modified(&mut self, time: TimeNs, is_next: bool) {
        self.mtime = self.mark_era(time, is_next, MODIFIED_NEXT);
    }

    /// Sets the era flag and returns the time to store. Devices have no room for the flag, so their times are clamped.
    fn mark_era(&mut self, time: TimeNs, is_next: bool, mark: u32) -> TimeNs {
        if self.is_device() {
            return if is_next { TimeNs(i64::MAX) } else { time };
        }
        self.rdev = if is_next { self.rdev | mark } else { self.rdev & !mark };
        time
    }

    /// An inode of which only number, kind and home are known: root's, `rwxr-xr-x`, with one link and nothing in it, at
    /// time zero.
    #[must_use]
    pub fn blank(node: NodeRef) -> Attr {
        let time = TimeNs::default();
        Attr {
            ino: node.ino,
            kind: node.kind,
            mode: 0o755,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            size: 0,
            allocated: 0,
            atime: time,
            mtime: time,
            ctime: time,
            btime: time,
            home: node.home,
            placement: node.home,
            parent: None,
            data_version: 0,
            xattrs: 0,
        }
    }
}

/// Where an extent's bytes are: a range of one blob.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobRange {
    /// The blob.
    pub blob: BlobRef,
    /// Where in the blob's content the extent's bytes begin.
    pub start: u32,
}

impl From<BlobRef> for BlobRange {
    /// The range from the blob's first byte on.
    fn from(blob: BlobRef) -> BlobRange {
        BlobRange { blob, start: 0 }
    }
}

/// A byte range of a file. Extents of one file never overlap; what none covers is a hole.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    /// The offset in the file, in bytes.
    pub offset: u64,
    /// The length in bytes.
    pub len: u64,
    /// Its bytes; `None` is preallocated space that reads as zeros.
    pub source: Option<BlobRange>,
}

/// A file's bytes as the metadata hold them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Content {
    /// All bytes, held in the metadata. Never longer than the file; what is missing at its end reads as zeros.
    Inline(Bytes),
    /// The extents that touch the range that was asked for, by offset, and whether more follow.
    Extents {
        /// In order of their offsets.
        extents: Vec<Extent>,
        /// True if the answer was cut at its limit: ask again from the end of the last one.
        more: bool,
    },
    /// As `Extents`, and some ranges are held in the metadata: the two never overlap.
    Mixed {
        /// In order of their offsets.
        extents: Vec<Extent>,
        /// Offsets and bytes of the ranges held in the metadata, in order. All together are within the volume's inline
        /// limit or, if the file has tails, within `TAIL_BYTES_MAX`.
        inline: Vec<(u64, Bytes)>,
        /// True if the answer was cut at its limit: ask again from the end of the last one of either.
        more: bool,
    },
}

impl Content {
    /// The blob of each extent that has one.
    pub fn blobs(&self) -> impl Iterator<Item = BlobId> {
        let extents = match self {
            Content::Inline(_) => &[][..],
            Content::Extents { extents, .. } | Content::Mixed { extents, .. } => extents,
        };
        extents
            .iter()
            .filter_map(|extent| Some(extent.source.as_ref()?.blob.id))
    }
}
