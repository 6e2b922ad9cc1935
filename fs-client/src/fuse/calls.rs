//! The kernel's requests, one after the other. Each is: what does memory know; else ask, and reply from there.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::SystemTime;

use bytes::Bytes;
use fuser::{
    AccessFlags, BsdFileFlags, CopyFileRangeFlags, FileAttr, FileHandle, Filesystem, FopenFlags, INodeNo, KernelConfig,
    LockOwner, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus,
    ReplyEmpty, ReplyEntry, ReplyLock, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyStatx, ReplyWrite, ReplyXattr, Request,
    RequestId, StatxAttr, StatxMask, TimeOrNow, WriteFlags,
};
use metadata::op::{LockRange, NewNode, RenameMode, SetAttr, XattrCondition};
use metadata::types::{FileKind, InodeId, NAME_BYTES_MAX, NodeRef};

use super::answers::{GENERATION, NO_TTL, reply_data, reply_empty, reply_xattr};
use super::convert::{
    file_attr, file_type, lock_kind, lock_number, name as to_name, new_entry, new_node, permissions, set_time,
};
use super::counts::RequestKind;
use super::opening::{
    Caller, OpenGuard, OpenHandle, caching_flags, create_or_open, may_be_draft, note_closed, note_opened,
    with_keep_cache,
};
use super::writing::WriteRequest;
use super::{FuseFilesystem, REQUEST_BYTES_MAX, SYNC_ATTRIBUTE, configure, errno};
use crate::errno::Errno;
use crate::fs::{Fs, LockRequest, asked_by};

/// The volume has no size of its own; programs want to see one: 1 PiB, 2^32 inodes. Older ones have 32 bits for each figure, and the call fails
/// if one of them does not fit.
const VOLUME_BLOCKS: u64 = 1 << 30;
const VOLUME_INODES: u64 = u32::MAX as u64;
const STATFS_BLOCK_BYTES: u32 = 1 << 20;

impl Filesystem for FuseFilesystem {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        *self.missing.lock() = configure(config);
        Ok(())
    }

    fn interrupt(&self, _req: &Request, request: RequestId) -> Result<(), fuser::Errno> {
        self.interrupts.signal(request);
        Ok(())
    }

    fn lookup(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let _span = self.begin(RequestKind::Lookup, req, parent);
        if matches!(name.as_bytes(), b"." | b"..") {
            return self.find_by_handle(req, parent, name.as_bytes() == b"..", reply);
        }
        let (dir, name) = (self.ino(parent), to_name(name));
        let replier = self.entry_replier(req, parent, &name);
        if let Some(found) = self.fs.lookup_cached(dir, &name)
            && self.is_settled()
        {
            return replier.reply_found(found, true, reply);
        }
        let fs = self.fs.clone();
        let work = async move { fs.lookup(fs.table.directory(dir), &name).await };
        self.answer_to(req, work, move |found| replier.reply_found(found, false, reply));
    }

    fn forget(&self, req: &Request, ino: INodeNo, nlookup: u64) {
        let _span = self.begin(RequestKind::Forget, req, ino);
        if ino.0 != InodeId::ROOT.0 {
            let ino = self.aliases.forget(ino.0, nlookup);
            if let Some(home) = self.fs.table.forget(ino, nlookup) {
                self.caches.forget(home, ino);
            }
        }
    }

    fn getattr(&self, req: &Request, number: INodeNo, fh: Option<FileHandle>, reply: ReplyAttr) {
        self.get_attr(req, number, fh, move |result| match result {
            Ok((ttl, shown)) => reply.attr(&ttl, &shown),
            Err(error) => reply.error(errno(error)),
        });
    }

    fn statx(
        &self,
        req: &Request,
        number: INodeNo,
        fh: Option<FileHandle>,
        _flags: u32,
        _mask: StatxMask,
        reply: ReplyStatx,
    ) {
        self.get_attr(req, number, fh, move |result| match result {
            Ok((ttl, shown)) => {
                // Nobody knows when the root was made.
                let btime = Some(shown.crtime).filter(|born| *born != SystemTime::UNIX_EPOCH);
                reply.statx(&ttl, &StatxAttr { btime, ..StatxAttr::from(shown) });
            }
            Err(error) => reply.error(errno(error)),
        });
    }

    fn setattr(
        &self,
        req: &Request,
        ino: INodeNo,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        atime: Option<TimeOrNow>,
        mtime: Option<TimeOrNow>,
        _ctime: Option<SystemTime>,
        _fh: Option<FileHandle>,
        _crtime: Option<SystemTime>,
        _chgtime: Option<SystemTime>,
        _bkuptime: Option<SystemTime>,
        _flags: Option<BsdFileFlags>,
        drops_privileges: bool,
        reply: ReplyAttr,
    ) {
        let _span = self.begin(RequestKind::SetAttr, req, ino);
        let (ino, node) = (self.ino(ino), self.fs.node(self.ino(ino)));
        // Set-id bits go when an owner changes, and when someone unprivileged changes the content. Newer kernels say so.
        let owner = node.kind != FileKind::Directory && (uid.is_some() || gid.is_some());
        let cuts = size.is_some() && Caller::of(req).is_unprivileged();
        let set = SetAttr {
            mode: mode.map(permissions),
            uid,
            gid,
            size,
            atime: atime.map(set_time),
            mtime: mtime.map(set_time),
            kill_privileges: mode.is_none() && (drops_privileges || owner || cuts),
        };
        let fs = self.fs.clone();
        let work = async move {
            let node = fs.settled_node(ino).await?;
            if set == SetAttr::default() { fs.stat(node).await } else { fs.set_attr(node, set).await }
        };
        self.answer_to(req, work, move |attr| match attr {
            // The kernel takes this for the newest, whatever it is told meanwhile.
            Ok(attr) => reply.attr(&NO_TTL, &file_attr(&attr)),
            Err(error) => reply.error(errno(error)),
        });
    }

    fn readlink(&self, req: &Request, ino: INodeNo, reply: ReplyData) {
        let _span = self.begin(RequestKind::Other, req, ino);
        let node = self.fs.node(InodeId(ino.0));
        let fs = self.fs.clone();
        self.answer_to(req, async move { fs.read_link(node).await }, move |target| reply_data(target, reply));
    }

    fn mknod(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        rdev: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        match new_node(mode, rdev) {
            Ok(node) => {
                let entry = new_entry(node, mode, umask, owner);
                self.make(req, parent, name, entry, reply);
            }
            Err(error) => reply.error(errno(error)),
        }
    }

    fn mkdir(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let node = NewNode::Directory { placement: None };
        self.make(req, parent, name, new_entry(node, mode, umask, owner), reply);
    }

    fn unlink(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.remove(req, parent, name, false, reply);
    }

    fn rmdir(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.remove(req, parent, name, true, reply);
    }

    fn symlink(
        &self,
        req: &Request,
        parent: INodeNo,
        link_name: &OsStr,
        target: &Path,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let node = NewNode::Symlink { target: to_name(target.as_os_str()) };
        self.make(req, parent, link_name, new_entry(node, 0o777, 0, owner), reply);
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
        let _span = self.begin(RequestKind::Rename, req, parent);
        let mode = if flags.is_empty() {
            RenameMode::Replace
        } else if flags == RenameFlags::RENAME_NOREPLACE {
            RenameMode::NoReplace
        } else if flags == RenameFlags::RENAME_EXCHANGE {
            RenameMode::Exchange
        } else if flags == RenameFlags::RENAME_WHITEOUT
            && let Some(Owner { uid, gid }) = owner
        {
            RenameMode::Whiteout { uid, gid }
        } else {
            return reply.error(errno(Errno::EINVAL));
        };
        let (fs, aliases, name, newname) = (self.fs.clone(), self.aliases.clone(), to_name(name), to_name(newname));
        let work = async move {
            let from = (fs.table.directory(aliases.inode(parent.0)), &name);
            let to = (fs.table.directory(aliases.inode(newparent.0)), &newname);
            fs.rename(from, to, mode).await?;
            aliases.renamed((parent.0, &name), (newparent.0, &newname), mode == RenameMode::Exchange);
            Ok(())
        };
        self.answer_to(req, work, move |renamed| reply_empty(renamed, reply));
    }

    fn link(&self, req: &Request, ino: INodeNo, newparent: INodeNo, newname: &OsStr, reply: ReplyEntry) {
        let _span = self.begin(RequestKind::Link, req, ino);
        let (fs, dir, name) = (self.fs.clone(), self.ino(newparent), to_name(newname));
        let replier = self.entry_replier(req, newparent, &name);
        let work = async move {
            fs.complete_nameless(InodeId(ino.0)).await?;
            let node = fs.settled_node(InodeId(ino.0)).await?;
            fs.link(node, fs.table.directory(dir), &name).await
        };
        self.answer_to(req, work, move |linked| match linked {
            Ok(attr) => replier.reply_new(&attr, reply),
            Err(error) => reply.error(errno(error)),
        });
    }

    fn open(&self, req: &Request, ino: INodeNo, flags: OpenFlags, _drops_privileges: bool, reply: ReplyOpen) {
        let _span = self.begin(RequestKind::Open, req, ino);
        // Opened and closed by the kernel's number, whatever file that stands for.
        let node = NodeRef { ino: self.ino(ino), ..self.fs.node(self.ino(ino)) };
        self.fs.note_look(node.ino, req.pid());
        let caching = caching_flags(flags.0, &self.fs);
        let handle = self.next_handle(flags.0).with_caching(caching);
        let opening = OpenGuard::begin(&self.fs, node, handle);
        let removal = self.fs.removal_of(node.ino);
        if removal.is_none() && self.fs.is_gone(node.ino) {
            // The kernel looks its name up again.
            return reply.error(errno(Errno::ESTALE));
        }
        let asks = self.fs.asks_at_open();
        if self.fs.volume.is_session_open(node.home) && removal.is_none() && !asks && opening.is_settled() {
            opening.end();
            return reply.opened(handle, with_keep_cache(caching, &self.fs, node.ino));
        }
        let fs = self.fs.clone();
        let work = async move {
            if asks {
                fs.see_newest(node).await?;
            }
            fs.ensure_session(node.home).await;
            let opened = match removal {
                Some(removal) => fs.settle_open(node, removal).await,
                None => Ok(()),
            };
            // What has been seen by now decides.
            let caching = with_keep_cache(caching, &fs, node.ino);
            opening.settle().await;
            opening.end();
            opened.map(|()| caching)
        };
        self.answer_to(req, work, move |opened| match opened {
            Ok(caching) => reply.opened(handle, caching),
            Err(error) => reply.error(errno(error)),
        });
    }

    fn create(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        flags: i32,
        drops_privileges: bool,
        owner: Owner,
        reply: ReplyCreate,
    ) {
        let _span = self.begin(RequestKind::Create, req, parent);
        let (fs, dir, name) = (self.fs.clone(), self.ino(parent), to_name(name));
        let entry = new_entry(NewNode::File, mode, umask, owner);
        let caller = Caller::of(req).dropping(drops_privileges);
        let caching = caching_flags(flags, &self.fs);
        let handle = self.next_handle(flags).with_caching(caching);
        // The number of a draft may need a task, and this is the kernel's thread.
        let context = self.runtime.enter();
        if may_be_draft(flags)
            && let Some(attr) = self.fs.draft(req.pid(), dir, &name, &entry, flags & libc::O_TRUNC != 0)
        {
            self.fs.table.remember(&attr);
            note_opened(&self.fs, attr.ino, handle);
            return reply.created(&NO_TTL, &file_attr(&attr), GENERATION, handle, caching);
        }
        drop(context);
        let work = async move {
            let (attr, is_new) = create_or_open(&fs, dir, &name, &entry, flags, caller).await?;
            let node = NodeRef { ino: attr.ino, kind: attr.kind, home: attr.home };
            let opening = OpenGuard::begin(&fs, node, handle);
            if is_new && let Some(file) = fs.table.file(attr.ino) {
                file.is_new.store(true, Ordering::Relaxed);
            }
            let settled = match fs.removal_of(attr.ino) {
                Some(removal) => fs.settle_open(node, removal).await,
                None if fs.is_gone(attr.ino) => return Err(Errno::ESTALE),
                None => Ok(()),
            };
            opening.settle().await;
            opening.end();
            // The kernel looks again and makes a new one.
            settled.map_err(|_| Errno::ESTALE)?;
            fs.table.remember(&attr);
            Ok::<_, Errno>(file_attr(&fs.show(&attr)))
        };
        self.answer_to(req, work, move |shown| match shown {
            Ok(shown) => reply.created(&NO_TTL, &shown, GENERATION, handle, caching),
            Err(error) => reply.error(errno(error)),
        });
    }

    fn tmpfile(
        &self,
        req: &Request,
        parent: INodeNo,
        mode: u32,
        umask: u32,
        flags: i32,
        _drops_privileges: bool,
        owner: Owner,
        reply: ReplyCreate,
    ) {
        let _span = self.begin(RequestKind::Create, req, parent);
        self.create_nameless(req, parent, new_entry(NewNode::File, mode, umask, owner), flags, reply);
    }

    fn read(
        &self,
        req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let _span = self.begin(RequestKind::Read, req, ino);
        let (ino, node) = (self.ino(ino), self.fs.node(self.ino(ino)));
        self.fs.note_look(ino, req.pid());
        self.fs.note_read(node.ino);
        let size = size.min(REQUEST_BYTES_MAX);
        // Reading ahead starts tasks, and this is the kernel's thread.
        let _context = self.runtime.enter();
        let at_hand = self.fs.read_cached(node, offset, size);
        self.pages.catch_up(&self.fs, ino);
        if let Some(bytes) = at_hand
            && self.caches.is_settled()
        {
            return reply.data(&bytes);
        }
        let fs = self.fs.clone();
        let work = async move { fs.read(fs.settled_node(ino).await?, offset, size).await };
        self.answer_to_reader(req, work, move |bytes| reply_data(bytes, reply));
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
        let file = match self.file(ino) {
            Ok(file) => file,
            Err(error) => return reply.error(errno(error)),
        };
        self.fs.note_write(file.ino, req.pid());
        file.kernel_view.note_write();
        // What comes from a mapping has its place, whatever the handle's flags are.
        let mapped = write_flags.contains(WriteFlags::FUSE_WRITE_CACHE);
        let append = flags.0 & libc::O_APPEND != 0 && !mapped;
        let other = self.fs.table.stands_for(file.ino).and_then(|ino| self.fs.table.file(ino));
        let is_direct = OpenHandle::is_direct(fh) && !mapped;
        // Somebody may have read a page since the kernel has dropped those that are written.
        let outdated = (is_direct && file.kernel_view.is_being_read()).then(|| self.pages.clone());
        let writing = WriteRequest {
            fs: self.fs.clone(),
            file,
            offset,
            append,
            kill_privileges: write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID),
            is_direct,
            // Past its page cache the kernel does not ask for that by itself.
            is_synchronous: (self.is_synchronous || flags.0 & libc::O_DSYNC != 0) && !mapped || other.is_some(),
            other,
            thread: req.pid(),
            interrupt: self.interrupts.watch(req),
            recipient: self.recipient(fh),
        };
        self.write_and_reply(writing, data, outdated, reply);
    }

    fn flush(&self, req: &Request, ino: INodeNo, fh: FileHandle, lock_owner: LockOwner, reply: ReplyEmpty) {
        let _span = self.begin(RequestKind::Flush, req, ino);
        let (ino, recipient) = (InodeId(ino.0), self.recipient(fh));
        let file = self.fs.table.file(ino).filter(|file| file.needs_flush());
        let locks = self.fs.holds_locks(self.fs.node(ino).ino, lock_owner.0);
        if file.is_none() && !locks {
            return reply.ok();
        }
        let (fs, last) = (self.fs.clone(), self.fs.last_lock());
        let done = move |flushed| reply_empty(flushed, reply);
        let flush = async move |fs: &Arc<Fs>| match file {
            Some(file) if OpenHandle::may_write(fh) => fs.flush_for(&file, recipient).await,
            // What a reader has seen must be there when he is done: others may hear of it from him. But how that went is for the
            // writers to know.
            Some(file) => {
                let _ = fs.write_back(&file).await;
                Ok(())
            }
            None => Ok(()),
        };
        if !locks {
            // A flush goes on by itself.
            return self.answer_to(req, async move { flush(&fs).await }, done);
        }
        let work = async move {
            let flushed = flush(&fs).await;
            flushed.and(fs.unlock_all(fs.node(ino), lock_owner.0, last).await)
        };
        self.answer_anyway(req, work, done);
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
        let ino = InodeId(ino.0);
        note_closed(&self.fs, ino, fh);
        let file = self.fs.table.file(ino).filter(|file| file.is_unsaved());
        let locked = self.fs.node(ino).ino;
        let mut owners = self.fs.lock_owners(locked, fh.0);
        // It may be about to take one.
        let flock = lock_owner.map(|owner| owner.0).filter(|owner| self.fs.holds_locks(locked, *owner));
        owners.extend(flock.filter(|owner| !owners.contains(owner)));
        if file.is_none() && owners.is_empty() {
            self.fs.close_handle(ino);
            // Others may have the file open still.
            self.pages.catch_up(&self.fs, ino);
            return reply.ok();
        }
        // Nobody waits for the answer, but the kernel lets only so many of these be under way at once, and reads ahead by none beyond them.
        let (fs, pages, closing) =
            (self.fs.clone(), self.pages.clone(), (!owners.is_empty()).then(|| self.fs.begin_lock_release(locked)));
        self.runtime.spawn(asked_by(req.pid(), async move {
            if let Some(file) = file
                && let Err(error) = fs.write_back(&file).await
            {
                tracing::error!(%ino, %error, "written data could not be brought home after the last close");
            }
            for owner in owners {
                fs.unlock_closed(fs.node(ino), owner, fh.0).await;
            }
            drop(closing);
            fs.close_handle(ino);
            pages.catch_up(&fs, ino);
        }));
        reply.ok();
    }

    fn fsync(&self, req: &Request, ino: INodeNo, fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        let _span = self.begin(RequestKind::Fsync, req, ino);
        let Some(file) = self.fs.table.file(InodeId(ino.0)).filter(|file| file.needs_flush()) else {
            return reply.ok();
        };
        let (fs, recipient) = (self.fs.clone(), self.recipient(fh));
        self.answer_to(req, async move { fs.flush_for(&file, recipient).await }, move |flushed| {
            reply_empty(flushed, reply)
        });
    }

    fn opendir(&self, req: &Request, ino: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        let _span = self.begin(RequestKind::OpenDir, req, ino);
        let node = self.fs.table.directory(self.ino(ino));
        if self.fs.asks_at_open() {
            return self.open_newest_dir(req, node, reply);
        }
        self.fs.table.open(node.ino, FileKind::Directory, node.home);
        reply.opened(FileHandle(self.open_dir(node.ino)), FopenFlags::empty());
    }

    fn readdir(&self, req: &Request, ino: INodeNo, fh: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let Some(dir) = self.dir(fh.0) else { return reply.error(errno(Errno::EBADF)) };
        let _span = self.begin(RequestKind::ReadDir, req, ino);
        let fs = self.fs.clone();
        self.answer_to(req, async move { fs.read_dir(&dir, offset, false).await }, move |listed| match listed {
            Ok(entries) => {
                for entry in entries {
                    let name = OsStr::from_bytes(&entry.name);
                    if reply.add(INodeNo(entry.ino.0), entry.offset, file_type(entry.kind), name) {
                        break;
                    }
                }
                reply.ok();
            }
            Err(error) => reply.error(errno(error)),
        });
    }

    fn readdirplus(&self, req: &Request, ino: INodeNo, fh: FileHandle, offset: u64, mut reply: ReplyDirectoryPlus) {
        let Some(dir) = self.dir(fh.0) else { return reply.error(errno(Errno::EBADF)) };
        let _span = self.begin(RequestKind::ReadDir, req, ino);
        let (fs, aliases) = (self.fs.clone(), self.aliases.clone());
        let asker = fs.clone();
        self.answer_to(req, async move { asker.read_dir(&dir, offset, true).await }, move |listed| {
            let entries = match listed {
                Ok(entries) => entries,
                Err(error) => return reply.error(errno(error)),
            };
            for entry in entries {
                let name = OsStr::from_bytes(&entry.name);
                // The kernel uses nothing of `.` and `..` but their numbers.
                let dot = entry.attr.is_none();
                let attr = entry.attr.as_deref().cloned().unwrap_or_else(|| entry.placeholder());
                let counts = !dot && attr.kind == FileKind::Directory;
                let number = if counts { aliases.show(attr.ino, ino.0, &entry.name) } else { entry.ino.0 };
                let shown = FileAttr { ino: INodeNo(number), ..file_attr(&attr) };
                if reply.add(shown.ino, entry.offset, name, &NO_TTL, &shown, GENERATION) {
                    if counts {
                        aliases.forget(number, 1);
                    }
                    break;
                }
                if !dot {
                    fs.table.remember(&attr);
                }
            }
            reply.ok();
        });
    }

    fn releasedir(&self, _req: &Request, ino: INodeNo, fh: FileHandle, _flags: OpenFlags, reply: ReplyEmpty) {
        self.dirs.lock().remove(&fh.0);
        self.fs.close_handle(self.ino(ino));
        reply.ok();
    }

    fn fsyncdir(&self, req: &Request, ino: INodeNo, _fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        if !self.fs.has_drafts() {
            return reply.ok();
        }
        let (fs, dir) = (self.fs.clone(), self.ino(ino));
        self.answer_to(req, async move { fs.sync_dir(dir).await }, move |synced| reply_empty(synced, reply));
    }

    fn statfs(&self, req: &Request, ino: INodeNo, reply: ReplyStatfs) {
        let _span = self.begin(RequestKind::Other, req, ino);
        let (fs, ino) = (self.fs.clone(), self.ino(ino));
        self.answer_to(req, async move { fs.usage(fs.node(ino)).await }, move |usage| {
            let (inodes, bytes) = match usage {
                Ok(usage) => usage,
                Err(error) => return reply.error(errno(error)),
            };
            let free = VOLUME_BLOCKS.saturating_sub(bytes.div_ceil(u64::from(STATFS_BLOCK_BYTES)));
            let free_inodes = VOLUME_INODES.saturating_sub(inodes);
            let name_max = u32::try_from(NAME_BYTES_MAX).unwrap_or(u32::MAX);
            let block = STATFS_BLOCK_BYTES;
            reply.statfs(VOLUME_BLOCKS, free, free, VOLUME_INODES, free_inodes, block, name_max, block);
        });
    }

    fn setxattr(
        &self,
        req: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: i32,
        _position: u32,
        reply: ReplyEmpty,
    ) {
        let _span = self.begin(RequestKind::Xattr, req, ino);
        let condition = match flags {
            libc::XATTR_CREATE => XattrCondition::Create,
            libc::XATTR_REPLACE => XattrCondition::Replace,
            _ => XattrCondition::Any,
        };
        let (fs, ino, name, value) = (self.fs.clone(), self.ino(ino), to_name(name), Bytes::copy_from_slice(value));
        let work = async move { fs.set_xattr(fs.settled_node(ino).await?, name, value, condition).await };
        self.answer_to(req, work, move |set| reply_empty(set, reply));
    }

    fn getxattr(&self, req: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        let _span = self.begin(RequestKind::Xattr, req, ino);
        let ino = self.ino(ino);
        if name.as_bytes() == SYNC_ATTRIBUTE.as_bytes() {
            return self.catch_up(req, size, reply);
        }
        if let Some(result) = self.fs.xattr_cached(ino, name.as_bytes())
            && self.is_settled()
        {
            return reply_xattr(result, size, reply);
        }
        let (fs, name) = (self.fs.clone(), to_name(name));
        let work = async move { fs.xattr(fs.node(ino), name).await };
        self.answer_to(req, work, move |value| reply_xattr(value, size, reply));
    }

    fn listxattr(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let _span = self.begin(RequestKind::Xattr, req, ino);
        let (fs, ino) = (self.fs.clone(), self.ino(ino));
        let work = async move { fs.xattr_names(fs.settled_node(ino).await?).await };
        self.answer_to(req, work, move |names| reply_xattr(names.map(Bytes::from), size, reply));
    }

    fn removexattr(&self, req: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let _span = self.begin(RequestKind::Xattr, req, ino);
        let (fs, ino, name) = (self.fs.clone(), self.ino(ino), to_name(name));
        let work = async move { fs.remove_xattr(fs.settled_node(ino).await?, name).await };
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
        typ: i32,
        pid: u32,
        reply: ReplyLock,
    ) {
        let kind = match lock_kind(typ) {
            Ok(kind) => kind,
            Err(error) => return reply.error(errno(error)),
        };
        let range = LockRange { start, end };
        let request = LockRequest { owner: lock_owner.0, handle: fh.0, pid, range, kind };
        let _span = self.begin(RequestKind::Lock, req, ino);
        let (fs, ino) = (self.fs.clone(), self.ino(ino));
        let asker = fs.clone();
        let work = async move { asker.test_lock(asker.settled_node(ino).await?, request).await };
        self.answer_to(req, work, move |found| match found {
            Ok(None) => reply.locked(start, end, libc::F_UNLCK, 0),
            // A process of another mount means nothing here.
            Ok(Some(held)) => {
                let pid = if held.session == fs.volume.session() { held.pid } else { 0 };
                reply.locked(held.range.start, held.range.end, lock_number(held.kind), pid);
            }
            Err(error) => reply.error(errno(error)),
        });
    }

    fn setlk(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        typ: i32,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let kind = match lock_kind(typ) {
            Ok(kind) => kind,
            Err(error) => return reply.error(errno(error)),
        };
        let range = LockRange { start, end };
        let request = LockRequest { owner: lock_owner.0, handle: fh.0, pid, range, kind };
        let _span = self.begin(RequestKind::Lock, req, ino);
        let (fs, ino) = (self.fs.clone(), self.ino(ino));
        let done = move |locked| reply_empty(locked, reply);
        if kind.is_none() {
            return self.answer_anyway(req, async move { fs.lock(fs.settled_node(ino).await?, request).await }, done);
        }
        let wait = sleep.then_some(req.pid());
        self.answer_to(req, async move { fs.lock_for(fs.settled_node(ino).await?, request, wait).await }, done);
    }

    fn fallocate(
        &self,
        req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        let file = match self.file(ino) {
            Ok(file) => file,
            Err(error) => return reply.error(errno(error)),
        };
        let (fs, kill) = (self.fs.clone(), Caller::of(req).is_unprivileged());
        let _span = self.begin(RequestKind::Other, req, ino);
        let work = async move { fs.allocate(&file, offset, length, mode, kill).await };
        self.answer_anyway(req, work, move |allocated| reply_empty(allocated, reply));
    }

    fn lseek(&self, req: &Request, ino: INodeNo, _fh: FileHandle, offset: i64, whence: i32, reply: ReplyLseek) {
        let hole = match whence {
            libc::SEEK_DATA => false,
            libc::SEEK_HOLE => true,
            // The kernel does the others itself.
            _ => return reply.error(errno(Errno::EINVAL)),
        };
        let Ok(offset) = u64::try_from(offset) else { return reply.error(errno(Errno::ENXIO)) };
        let fs = self.fs.clone();
        let _span = self.begin(RequestKind::Other, req, ino);
        let work = async move { fs.seek(fs.settled_node(InodeId(ino.0)).await?, offset, hole).await };
        self.answer_to(req, work, move |found| match found {
            Ok(found) => reply.offset(i64::try_from(found).unwrap_or(i64::MAX)),
            Err(error) => reply.error(errno(error)),
        });
    }

    fn copy_file_range(
        &self,
        req: &Request,
        ino_in: INodeNo,
        _fh_in: FileHandle,
        offset_in: u64,
        ino_out: INodeNo,
        _fh_out: FileHandle,
        offset_out: u64,
        len: u64,
        _flags: CopyFileRangeFlags,
        reply: ReplyWrite,
    ) {
        let target = match self.file(ino_out) {
            Ok(file) => file,
            Err(error) => return reply.error(errno(error)),
        };
        let (fs, kill) = (self.fs.clone(), Caller::of(req).is_unprivileged());
        let _span = self.begin(RequestKind::Other, req, ino_out);
        let work = async move {
            let source = fs.settled_node(InodeId(ino_in.0)).await?;
            fs.copy_range((source, offset_in), (&target, offset_out), len, kill).await
        };
        self.answer_anyway(req, work, move |copied| match copied {
            Ok(copied) => reply.written(u32::try_from(copied).unwrap_or(u32::MAX)),
            Err(error) => reply.error(errno(error)),
        });
    }
}
