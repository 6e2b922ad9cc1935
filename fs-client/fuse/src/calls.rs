//! The FUSE callbacks. Each opens a span, decodes its arguments, makes one call and replies. Requests that take more
//! than that are handled in the neighbouring modules.
//!
//! The kernel calls the mounted directory 1, so a callback whose inode may be a directory first translates it with
//! `number`. A directory can have several numbers, and `ino` gives the inode behind one. `check_handle` fails for a
//! handle that has lost its lock, or data in a crash. `fence` makes the same check for a change of contents, and
//! returns the *fence* that keeps the change from being sent once the lock has expired.
//!
//! `settled_node` names an inode for a request to its group. If the inode is a new file that only this mount knows so
//! far, it commits that file first.

use std::ffi::OsStr;
use std::io;
use std::path::Path;

use bytes::Bytes;
use fs_client::fs::LockRequest;
use fuser::{
    AccessFlags, CopyFileRangeFlags, FallocateFlags, FileHandle, FileType, Filesystem, INodeNo, KernelConfig,
    LockOwner, LockType, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCopyFileRange, ReplyCreate, ReplyData,
    ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyLock, ReplyLseek, ReplyOpen, ReplyStatfs,
    ReplyStatx, ReplyWrite, ReplyXattr, Request, RequestId, SecurityContext, StatxMask, Whence, WriteFlags, XattrFlags,
};
use metadata::wire::op::{LockRange, NewNode, SetAttr};
use metadata::wire::types::InodeId;

use crate::answers::{reply_data, reply_empty, reply_xattr};
use crate::attrs::{reply_attr, reply_statfs, reply_statx};
use crate::convert::{lock_kind, name as to_name, new_entry, new_node, rename_mode, set_time, xattr_condition};
use crate::counts::RequestKind;
use crate::names::KernelName;
use crate::opening::Caller;
use crate::session::configure;
use crate::takeover::Kernel;
use crate::writing::{FileOffset, refuse_write};
use crate::{FuseFilesystem, errno, timing};

/// Refuses a change once the mount has begun to end, because its last commit could miss the change. `ENOTCONN` is also
/// what programs get from a mount that has ended.
macro_rules! refuse_if_ending {
    ($filesystem:ident, $reply:ident) => {
        if $filesystem.gate.refuses_changes() {
            return $reply.error(errno(fs_client::Errno(libc::ENOTCONN)));
        }
    };
}

impl Filesystem for FuseFilesystem {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // The flag asks the kernel to pass lock requests on. In a read-only mirror region, or if a tenant may only read
        // the mounted directory, the kernel keeps the locks by itself.
        let missing = configure(config, !self.fs.is_mirror() && !self.fs.is_top_read_only());
        let kernel = Kernel {
            minor: config.kernel_abi().1,
            capabilities: config.capabilities().bits(),
            can_resend: false,
        };
        *self.handshake.lock() = (kernel, missing);
        Ok(())
    }

    fn interrupt(&self, _req: &Request, request: RequestId) -> Result<(), fuser::Errno> {
        self.interrupts.deliver(request);
        Ok(())
    }

    fn lookup(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let parent = self.number(parent);
        let _span = self.begin_at(RequestKind::Lookup, req, parent, name);
        self.look_up(req, parent, name, reply);
    }

    fn forget(&self, req: &Request, ino: INodeNo, nlookup: u64) {
        let _span = self.begin(RequestKind::Forget, req, ino);
        self.forget_inode(ino, nlookup);
    }

    fn getattr(&self, req: &Request, number: INodeNo, fh: Option<FileHandle>, reply: ReplyAttr) {
        let number = self.number(number);
        let _span = self.begin(RequestKind::GetAttr, req, number);
        if let Err(error) = self.check_handle(number, fh) {
            return reply.error(errno(error));
        }
        self.get_attr(req, number, fh, move |attr| reply_attr(attr, reply));
    }

    fn statx(&self, req: &Request, number: INodeNo, fh: Option<FileHandle>, _mask: StatxMask, reply: ReplyStatx) {
        let number = self.number(number);
        let _span = self.begin(RequestKind::GetAttr, req, number);
        self.get_attr(req, number, fh, move |attr| reply_statx(attr, reply));
    }

    fn setattr(
        &self,
        req: &Request,
        ino: INodeNo,
        changes: fuser::SetAttr,
        fh: Option<FileHandle>,
        drops_privileges: bool,
        reply: ReplyAttr,
    ) {
        let ino = self.number(ino);
        let _span = self.begin(RequestKind::SetAttr, req, ino);
        refuse_if_ending!(self, reply);
        let fence = match self.fence(ino, fh) {
            Ok(fence) => fence.filter(|_| changes.size.is_some()),
            Err(error) => return reply.error(errno(error)),
        };
        let set = SetAttr {
            mode: changes.mode.map(|mode| mode.bits()),
            uid: changes.uid,
            gid: changes.gid,
            size: changes.size,
            atime: changes.atime.map(set_time),
            mtime: changes.mtime.map(set_time),
            kill_privileges: drops_privileges,
        };
        self.set_attr(req, ino, set, fence, reply);
    }

    fn readlink(&self, req: &Request, ino: INodeNo, reply: ReplyData) {
        let _span = self.begin(RequestKind::Other, req, ino);
        let node = self.fs.node(InodeId(ino.0));
        let fs = self.fs.clone();
        self.answer_to(req, async move { fs.attrs().read_link(node).await }, move |target| {
            reply_data(target, reply)
        });
    }

    fn mknod(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        rdev: u32,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let parent = self.number(parent);
        let _span = self.begin_at(RequestKind::Make, req, parent, name);
        refuse_if_ending!(self, reply);
        match new_node(kind, rdev) {
            Ok(node) => self.make(req, parent, name, new_entry(node, mode, umask, owner), reply),
            Err(error) => reply.error(errno(error)),
        }
    }

    fn mkdir(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let parent = self.number(parent);
        let _span = self.begin_at(RequestKind::Make, req, parent, name);
        refuse_if_ending!(self, reply);
        let node = NewNode::Directory { placement: None };
        self.make(req, parent, name, new_entry(node, mode, umask, owner), reply);
    }

    fn unlink(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let parent = self.number(parent);
        let _span = self.begin_at(RequestKind::Remove, req, parent, name);
        refuse_if_ending!(self, reply);
        self.remove(req, parent, name, false, reply);
    }

    fn rmdir(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let parent = self.number(parent);
        let _span = self.begin_at(RequestKind::Remove, req, parent, name);
        refuse_if_ending!(self, reply);
        self.remove(req, parent, name, true, reply);
    }

    fn symlink(
        &self,
        req: &Request,
        parent: INodeNo,
        link_name: &OsStr,
        target: &Path,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let parent = self.number(parent);
        let _span = self.begin_at(RequestKind::Make, req, parent, link_name);
        refuse_if_ending!(self, reply);
        let node = NewNode::Symlink {
            target: to_name(target.as_os_str()),
        };
        let everybody = Mode::S_IRWXU | Mode::S_IRWXG | Mode::S_IRWXO;
        self.make(
            req,
            parent,
            link_name,
            new_entry(node, everybody, Mode::empty(), owner),
            reply,
        );
    }

    fn rename(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let parent = self.number(parent);
        let newparent = self.number(newparent);
        let _span = self.begin_at(RequestKind::Rename, req, parent, name);
        refuse_if_ending!(self, reply);
        match rename_mode(flags, owner) {
            Ok(mode) => self.rename_entry(
                req,
                KernelName { parent, name },
                KernelName {
                    parent: newparent,
                    name: newname,
                },
                mode,
                reply,
            ),
            Err(error) => reply.error(errno(error)),
        }
    }

    fn link(&self, req: &Request, ino: INodeNo, newparent: INodeNo, newname: &OsStr, reply: ReplyEntry) {
        let newparent = self.number(newparent);
        let _span = self.begin(RequestKind::Link, req, ino);
        refuse_if_ending!(self, reply);
        self.link_inode(req, ino, newparent, newname, reply);
    }

    fn open(&self, req: &Request, ino: INodeNo, flags: OpenFlags, _drops_privileges: bool, reply: ReplyOpen) {
        let _span = self.begin(RequestKind::Open, req, ino);
        // Such a handle could map pages that the kernel still has, and change them without a request.
        if flags.0 & libc::O_ACCMODE == libc::O_RDWR {
            refuse_if_ending!(self, reply);
        }

        self.open_file(req, ino, flags, reply);
    }

    fn create(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        drops_privileges: bool,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let parent = self.number(parent);
        let _span = self.begin_at(RequestKind::Create, req, parent, name);
        refuse_if_ending!(self, reply);
        let entry = new_entry(NewNode::File, mode, umask, owner);
        let caller = Caller::of(req).dropping(drops_privileges);
        self.create_file(req, KernelName { parent, name }, entry, flags.0, caller, reply);
    }

    fn tmpfile(
        &self,
        req: &Request,
        parent: INodeNo,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _drops_privileges: bool,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let parent = self.number(parent);
        let _span = self.begin(RequestKind::Create, req, parent);
        refuse_if_ending!(self, reply);
        self.create_nameless(
            req,
            parent,
            new_entry(NewNode::File, mode, umask, owner),
            flags.0,
            reply,
        );
    }

    fn read(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let _span = self.begin(RequestKind::Read, req, ino);
        if let Err(error) = self.check_handle(ino, fh) {
            return reply.error(errno(error));
        }

        // A mapping would change this page after its last write-back.
        if self.gate.refuses_changes() && self.file(ino).is_ok_and(|file| file.kernel_view.may_be_mapped()) {
            refuse_if_ending!(self, reply);
        }

        // Only reads that bypass the page cache name an owner.
        self.read_file(req, ino, offset, size, lock_owner.is_none(), reply);
    }

    fn write(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let _span = self.begin(RequestKind::Write, req, ino);
        timing::note_bytes(data.len());
        let mapped = self.mapped_write(ino, write_flags);
        // What the kernel writes back from a mapping was accepted long ago.
        if mapped.is_none() {
            refuse_if_ending!(self, reply);
        }

        match self.begin_write(req, ino, fh, offset, write_flags, flags) {
            Ok(request) => self.write_and_reply(request, mapped, data, reply),
            Err(error) => refuse_write(mapped, error, reply),
        }
    }

    fn flush(&self, req: &Request, ino: INodeNo, fh: FileHandle, lock_owner: LockOwner, reply: ReplyEmpty) {
        let _span = self.begin(RequestKind::Flush, req, ino);
        self.close_descriptor(req, ino, fh, lock_owner, reply);
    }

    fn release(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        _flags: OpenFlags,
        lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        let _span = self.begin(RequestKind::Release, req, ino);
        self.release_file(req, ino, fh, lock_owner);
        reply.ok();
    }

    fn fsync(&self, req: &Request, ino: INodeNo, fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        let _span = self.begin(RequestKind::Fsync, req, ino);
        if let Err(error) = self.check_handle(ino, fh) {
            // Mark the loss as reported, so that programs which open the file from now on do not get it again.
            let _ = self.fs.losses().report(InodeId(ino.0), fh.0);
            return reply.error(errno(error));
        }
        self.sync_file(req, ino, fh, reply);
    }

    fn opendir(&self, req: &Request, ino: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        let ino = self.number(ino);
        let _span = self.begin(RequestKind::OpenDir, req, ino);
        self.open_directory(req, ino, reply);
    }

    fn readdir(&self, req: &Request, ino: INodeNo, fh: FileHandle, offset: u64, reply: ReplyDirectory) {
        let ino = self.number(ino);
        let _span = self.begin(RequestKind::ReadDir, req, ino);
        self.list(req, ino, fh, offset, reply);
    }

    fn readdirplus(&self, req: &Request, ino: INodeNo, fh: FileHandle, offset: u64, reply: ReplyDirectoryPlus) {
        let ino = self.number(ino);
        let _span = self.begin(RequestKind::ReadDir, req, ino);
        self.list_with_attrs(req, ino, fh, offset, reply);
    }

    fn releasedir(&self, _req: &Request, ino: INodeNo, fh: FileHandle, _flags: OpenFlags, reply: ReplyEmpty) {
        let ino = self.number(ino);
        self.release_directory(ino, fh);
        reply.ok();
    }

    fn fsyncdir(&self, req: &Request, ino: INodeNo, fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        let ino = self.number(ino);
        let _span = self.begin(RequestKind::Fsync, req, ino);
        self.sync_directory(req, ino, fh, reply);
    }

    fn statfs(&self, req: &Request, ino: INodeNo, reply: ReplyStatfs) {
        let ino = self.number(ino);
        let _span = self.begin(RequestKind::Other, req, ino);
        let (fs, ino) = (self.fs.clone(), self.ino(ino));
        self.answer_to(req, async move { fs.attrs().usage(fs.node(ino)).await }, move |usage| {
            reply_statfs(usage, reply)
        });
    }

    fn setxattr(
        &self,
        req: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _position: u32,
        _drops_set_group_id: bool,
        reply: ReplyEmpty,
    ) {
        let ino = self.number(ino);
        let _span = self.begin(RequestKind::Xattr, req, ino);
        refuse_if_ending!(self, reply);
        self.set_xattr(req, ino, name, value, xattr_condition(flags), reply);
    }

    fn getxattr(&self, req: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        let ino = self.number(ino);
        let _span = self.begin(RequestKind::Xattr, req, ino);
        self.get_xattr(req, ino, name, size, reply);
    }

    fn listxattr(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let ino = self.number(ino);
        let _span = self.begin(RequestKind::Xattr, req, ino);
        let (fs, ino) = (self.fs.clone(), self.ino(ino));
        let work = async move { fs.attrs().xattr_names(fs.writes().settled_node(ino).await?).await };
        self.answer_to(req, work, move |names| reply_xattr(names.map(Bytes::from), size, reply));
    }

    fn removexattr(&self, req: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let ino = self.number(ino);
        let _span = self.begin(RequestKind::Xattr, req, ino);
        refuse_if_ending!(self, reply);
        let (request, fs, ino, name) = (self.begin_locked(ino), self.fs.clone(), self.ino(ino), to_name(name));
        let work = async move {
            let _request = request;
            fs.attrs()
                .remove_xattr(fs.writes().settled_node(ino).await?, name)
                .await
        };
        self.answer_to(req, work, move |removed| reply_empty(removed, reply));
    }

    fn access(&self, _req: &Request, _ino: INodeNo, _mask: AccessFlags, reply: ReplyEmpty) {
        // The kernel checks modes itself (`default_permissions`).
        reply.ok();
    }

    fn getlk(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        lock_type: LockType,
        reply: ReplyLock,
    ) {
        let ino = self.number(ino);
        let _span = self.begin(RequestKind::Lock, req, ino);
        let request = LockRequest {
            owner: lock_owner.0,
            handle: fh.0,
            // A test takes no lock, so it has no holder to name.
            pid: 0,
            range: LockRange { start, end },
            kind: lock_kind(lock_type),
        };
        self.test_lock(req, ino, request, reply);
    }

    fn setlk(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        lock_type: LockType,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let ino = self.number(ino);
        let _span = self.begin(RequestKind::Lock, req, ino);
        let request = LockRequest {
            owner: lock_owner.0,
            handle: fh.0,
            pid,
            range: LockRange { start, end },
            kind: lock_kind(lock_type),
        };
        self.set_lock(req, ino, request, sleep, reply);
    }

    fn fallocate(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let _span = self.begin(RequestKind::Other, req, ino);
        refuse_if_ending!(self, reply);
        self.allocate(req, FileOffset { ino, fh, offset }, length, mode, reply);
    }

    fn lseek(&self, req: &Request, ino: INodeNo, _fh: FileHandle, offset: u64, whence: Whence, reply: ReplyLseek) {
        let _span = self.begin(RequestKind::Other, req, ino);
        self.seek(req, ino, offset, whence, reply);
    }

    fn copy_file_range(
        &self,
        req: &Request,
        ino_in: INodeNo,
        fh_in: FileHandle,
        offset_in: u64,
        ino_out: INodeNo,
        fh_out: FileHandle,
        offset_out: u64,
        len: u64,
        _flags: CopyFileRangeFlags,
        reply: ReplyCopyFileRange,
    ) {
        let _span = self.begin(RequestKind::Other, req, ino_out);
        refuse_if_ending!(self, reply);
        self.copy_range(
            req,
            FileOffset {
                ino: ino_in,
                fh: fh_in,
                offset: offset_in,
            },
            FileOffset {
                ino: ino_out,
                fh: fh_out,
                offset: offset_out,
            },
            len,
            reply,
        );
    }
}
