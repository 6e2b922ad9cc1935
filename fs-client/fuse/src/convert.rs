//! Conversions between the types of FUSE and those of `metadata`.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use fs_client::Errno;
use fs_client::fs::{Fs, NewEntry};
use fuser::{FileAttr, FileType, INodeNo, LockType, Mode, Owner, RenameFlags, TimeOrNow, XattrFlags};
use metadata::wire::op::{LockKind, NewNode, RenameMode, SetTime, XattrCondition};
use metadata::wire::types::{Attr, FileKind, TimeNs};

const BLOCK_BYTES: u64 = 512;
const NANOS_PER_SECOND: u128 = 1_000_000_000;
/// `st_blksize`, which programs take as a good size for a read or write.
const PREFERRED_IO_BYTES: u32 = 128 << 10;

pub fn file_type(kind: FileKind) -> FileType {
    match kind {
        FileKind::File => FileType::RegularFile,
        FileKind::Directory => FileType::Directory,
        FileKind::Symlink => FileType::Symlink,
        FileKind::Fifo => FileType::NamedPipe,
        FileKind::CharDevice => FileType::CharDevice,
        FileKind::BlockDevice => FileType::BlockDevice,
        FileKind::Socket => FileType::Socket,
    }
}

pub fn file_attr(fs: &Fs, attr: &Attr) -> FileAttr {
    let (uid, gid) = fs.shown_owner(attr.uid, attr.gid);
    FileAttr {
        ino: INodeNo(attr.ino.0),
        size: match attr.kind {
            // The stored size is the number of entries. A directory that looks empty confuses some programs.
            FileKind::Directory => attr.size.saturating_mul(32).max(4096),
            _ => attr.size,
        },
        blocks: attr.allocated.div_ceil(BLOCK_BYTES),
        atime: system_time(attr.accessed_ns()),
        mtime: system_time(attr.modified_ns()),
        ctime: system_time(attr.ctime.0.into()),
        crtime: system_time(attr.btime.0.into()),
        kind: file_type(attr.kind),
        perm: attr.mode,
        nlink: attr.nlink,
        uid,
        gid,
        rdev: match attr.kind {
            FileKind::CharDevice | FileKind::BlockDevice => attr.rdev,
            _ => 0,
        },
        blksize: PREFERRED_IO_BYTES,
        flags: 0,
    }
}

/// The attributes of a negative entry.
pub fn nothing() -> FileAttr {
    FileAttr {
        ino: INodeNo(0),
        size: 0,
        blocks: 0,
        atime: UNIX_EPOCH,
        mtime: UNIX_EPOCH,
        ctime: UNIX_EPOCH,
        crtime: UNIX_EPOCH,
        kind: FileType::RegularFile,
        perm: 0,
        nlink: 0,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: 0,
        flags: 0,
    }
}

/// Converts nanoseconds since 1970. Stored times are far within the range of `SystemTime`.
pub fn system_time(time: i128) -> SystemTime {
    let size = time.unsigned_abs();
    let (seconds, nanos) = (size / NANOS_PER_SECOND, size % NANOS_PER_SECOND);
    let span = Duration::new(u64::try_from(seconds).unwrap_or(u64::MAX), nanos as u32);
    if time >= 0 {
        UNIX_EPOCH + span
    } else {
        UNIX_EPOCH - span
    }
}

/// Converts a time to set. Times above the range of `i64` nanoseconds use `SetTime::Next`, which covers the following
/// 2^64 ns. Times outside both ranges are clamped.
pub fn set_time(time: TimeOrNow) -> SetTime {
    let TimeOrNow::SpecificTime(time) = time else {
        return SetTime::Now;
    };
    let nanos = match time.duration_since(UNIX_EPOCH) {
        Ok(after) => i128::try_from(after.as_nanos()).unwrap_or(i128::MAX),
        Err(before) => i128::try_from(before.duration().as_nanos()).map_or(i128::MIN, |nanos| -nanos),
    };
    match i64::try_from(nanos) {
        Ok(nanos) => SetTime::At(TimeNs(nanos)),
        Err(_) if nanos < 0 => SetTime::At(TimeNs(i64::MIN)),
        Err(_) => SetTime::Next(TimeNs(i64::try_from(nanos - (1 << 64)).unwrap_or(i64::MAX))),
    }
}

/// The kind, mode and owner of an inode to create.
pub fn new_entry(node: NewNode, mode: Mode, umask: Mode, owner: Owner) -> NewEntry {
    NewEntry {
        node,
        mode: mode.bits(),
        umask: umask.bits(),
        uid: owner.uid,
        gid: owner.gid,
    }
}

/// The kind of inode that mknod(2) asks for.
pub fn new_node(kind: FileType, rdev: u32) -> Result<NewNode, Errno> {
    match kind {
        FileType::RegularFile => Ok(NewNode::File),
        FileType::NamedPipe => Ok(NewNode::Fifo),
        FileType::Socket => Ok(NewNode::Socket),
        FileType::CharDevice => Ok(NewNode::CharDevice { rdev }),
        FileType::BlockDevice => Ok(NewNode::BlockDevice { rdev }),
        FileType::Directory | FileType::Symlink => Err(Errno::EINVAL),
    }
}

pub fn name(name: &std::ffi::OsStr) -> Bytes {
    Bytes::copy_from_slice(std::os::unix::ffi::OsStrExt::as_bytes(name))
}

/// The mode of renameat2(2). `owner` is that of a whiteout.
pub fn rename_mode(flags: RenameFlags, owner: Option<Owner>) -> Result<RenameMode, Errno> {
    match owner {
        _ if flags.is_empty() => Ok(RenameMode::Replace),
        _ if flags == RenameFlags::RENAME_NOREPLACE => Ok(RenameMode::NoReplace),
        _ if flags == RenameFlags::RENAME_EXCHANGE => Ok(RenameMode::Exchange),
        Some(Owner { uid, gid, .. }) if flags == RenameFlags::RENAME_WHITEOUT => Ok(RenameMode::Whiteout { uid, gid }),
        _ => Err(Errno::EINVAL),
    }
}

pub fn xattr_condition(flags: XattrFlags) -> XattrCondition {
    match flags {
        XattrFlags::XATTR_CREATE => XattrCondition::Create,
        XattrFlags::XATTR_REPLACE => XattrCondition::Replace,
        _ => XattrCondition::Any,
    }
}

/// A lock's kind; `None` unlocks.
pub fn lock_kind(lock_type: LockType) -> Option<LockKind> {
    match lock_type {
        LockType::Read => Some(LockKind::Read),
        LockType::Write => Some(LockKind::Write),
        LockType::Unlock => None,
    }
}

pub fn lock_type(kind: LockKind) -> LockType {
    match kind {
        LockKind::Read => LockType::Read,
        LockKind::Write => LockType::Write,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn time_before_1970_keeps_its_fraction() {
        let early = UNIX_EPOCH - Duration::from_millis(250);
        assert_eq!(
            set_time(TimeOrNow::SpecificTime(early)),
            SetTime::At(TimeNs(-250_000_000))
        );
        assert_eq!(system_time(-250_000_000), early);
        let after = UNIX_EPOCH + Duration::new(5, 6);
        assert_eq!(
            set_time(TimeOrNow::SpecificTime(after)),
            SetTime::At(TimeNs(5_000_000_006))
        );
        assert_eq!(set_time(TimeOrNow::Now), SetTime::Now);
        let centuries = Duration::from_secs(400 * 365 * 86_400);
        assert_eq!(
            set_time(TimeOrNow::SpecificTime(UNIX_EPOCH - centuries)),
            SetTime::At(TimeNs(i64::MIN))
        );
        let millennia = Duration::from_secs(4000 * 365 * 86_400);
        assert_eq!(
            set_time(TimeOrNow::SpecificTime(UNIX_EPOCH + millennia)),
            SetTime::Next(TimeNs(i64::MAX))
        );
    }

    #[test]
    fn mode_of_a_directory_is_no_node() {
        assert_eq!(new_node(FileType::NamedPipe, 0), Ok(NewNode::Fifo));
        assert_eq!(new_node(FileType::CharDevice, 7), Ok(NewNode::CharDevice { rdev: 7 }));
        assert_eq!(new_node(FileType::Directory, 0), Err(Errno::EINVAL));
    }
}
