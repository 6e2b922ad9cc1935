//! open(2) of files: permission checks, handle numbers, and how the kernel caches a handle's data.
//!
//! A file that is removed while it is open must stay readable. A group keeps such files only for sessions that are
//! registered in it, so an open may have to register first, and must wait for this mount's own removals of the file. If
//! the file is gone, the open fails with `ESTALE`, which makes the kernel look the name up again.
//!
//! A *draft* is a new, open file that only this mount knows so far. Its create is sent later, with its data.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use fs_client::fs::file::OpenFile;
use fs_client::fs::losses::HANDLE_STEP;
use fs_client::fs::{CreateOutcome, Fs, FsResult, NewEntry};
use fs_client::{Errno, is_past};
use fuser::{FileHandle, FopenFlags, INodeNo, OpenFlags, ReplyCreate, ReplyOpen, Request};
use metadata::wire::op::SetAttr;
use metadata::wire::types::{Attr, FileKind, InodeId, NodeRef};

use crate::answers::{GENERATION, NO_TTL};
use crate::convert::{file_attr, name as to_name};
use crate::names::KernelName;
use crate::signals::user_of;
use crate::{FuseFilesystem, errno};

impl FuseFilesystem {
    pub(super) fn open_file(&self, req: &Request, ino: INodeNo, flags: OpenFlags, reply: ReplyOpen) {
        // The kernel takes the mount for writable if the region has become a mirror only after the mount was made. Nor
        // does it know that the inodes of past states, as below `.snapshots`, are read-only.
        if flags.0 & libc::O_ACCMODE != libc::O_RDONLY && (self.fs.is_read_only() || is_past(InodeId(ino.0))) {
            return reply.error(errno(Errno::EROFS));
        }
        // Handles are counted under the kernel's number, even if that was a draft's and now stands for another file.
        let node = NodeRef {
            ino: self.ino(ino),
            ..self.fs.node(self.ino(ino))
        };
        if flags.0 & libc::O_ACCMODE != libc::O_RDONLY
            && let Err(error) = self.fs.check_writable(node)
        {
            return reply.error(errno(error));
        }
        self.fs.writes().note_look(node.ino, req.pid());
        let caching = caching_flags(flags.0, &self.fs);
        let handle = self.next_handle(flags.0).with_caching(caching);
        let opening = OpenGuard::begin(&self.fs, node, handle);

        // The handle is registered before these checks, as `is_gone` requires.
        let removal = self.fs.names().removal_of(node.ino);
        if removal.is_none() && self.fs.names().is_gone(node.ino) {
            let fs = self.fs.clone();
            let work = async move {
                fs.names().prepare_second_lookup(node.ino).await;
                FsResult::Ok(())
            };
            return self.answer_to(req, work, move |_| reply.error(errno(Errno::ESTALE)));
        }

        // Answer at once if there is nothing to wait for. `asks`: close-to-open consistency needs the newest state.
        // `caches.is_settled`: no invalidation of the kernel's names and attributes is pending.
        let asks = self.fs.names().asks_at_open();
        let is_kept = self.fs.keeps_open_files(node.home);
        let detached = self.fs.attrs().cached_attr(node.ino).filter(|attr| attr.is_detached());
        if is_kept
            && detached.is_none()
            && removal.is_none()
            && !asks
            && opening.is_settled()
            && self.caches.is_settled()
        {
            opening.end();
            return reply.opened(
                self.handles.add_file(node.ino, handle),
                with_keep_cache(caching, &self.fs, node.ino),
            );
        }

        let fs = self.fs.clone();
        let work = async move {
            if asks {
                fs.names().see_newest(node).await?;
            }
            fs.ensure_session(node.home).await;
            if let Some(removal) = removal
                && let Err(error) = fs.names().settle_open(node, removal).await
            {
                fs.names().prepare_second_lookup(node.ino).await;
                return Err(error);
            }
            // Decided only now, by the newest attributes.
            let caching = match detached {
                Some(attr) if fs.reads().has_lost_bytes(&attr).await => FopenFlags::FOPEN_DIRECT_IO,
                _ => with_keep_cache(caching, &fs, node.ino),
            };
            opening.settle().await;
            opening.end();
            Ok(caching)
        };
        let handles = self.handles.clone();
        self.answer_to(req, work, move |opened| match opened {
            Ok(caching) => {
                let handle = OpenHandle { number: handle.0 }.with_caching(caching);
                reply.opened(handles.add_file(node.ino, handle), caching)
            }
            Err(error) => reply.error(errno(error)),
        });
    }

    /// open(2) with `O_CREAT`, of a name that the kernel has not found.
    pub(super) fn create_file(
        &self,
        req: &Request,
        KernelName { parent, name }: KernelName<'_>,
        entry: NewEntry,
        flags: i32,
        caller: Caller,
        reply: ReplyCreate,
    ) {
        self.note_own_change(parent);
        let (fs, dir, name) = (self.fs.clone(), self.ino(parent), to_name(name));
        let caching = caching_flags(flags, &self.fs);
        let handle = self.next_handle(flags).with_caching(caching);

        // Reserving inode numbers for drafts spawns a task, and this FUSE thread is outside the runtime.
        let context = self.runtime.enter();
        if may_be_draft(flags)
            && !self.fs.is_read_only()
            && let Some(attr) = self
                .fs
                .writes()
                .draft(req.pid(), dir, &name, &entry, flags & libc::O_TRUNC != 0)
        {
            self.fs.table().remember(&attr);
            self.fs.table().note_name(attr.ino, dir, &name);
            note_opened(&self.fs, attr.ino, self.handles.add_file(attr.ino, handle));
            return reply.created(&NO_TTL, &file_attr(&self.fs, &attr), GENERATION, handle, caching);
        }
        drop(context);

        // The kernel holds the directory's lock until the reply, so the guard `request` delays the expiry of names
        // there. It needs no thread (`None`), because this reply leases no name.
        let (request, pages) = (self.caches.begin_request(parent.0, None), self.pages.clone());
        let link_counts = self.link_counts.clone();
        let work = async move {
            let _request = request;
            let (attr, is_new) = create_or_open(&fs, dir, &name, &entry, flags, caller).await?;
            let node = NodeRef {
                ino: attr.ino,
                kind: attr.kind,
                home: attr.home,
            };
            let opening = OpenGuard::begin(&fs, node, handle);
            if let Some(file) = fs
                .table()
                .file(attr.ino)
                .filter(|_| is_new || flags & libc::O_TRUNC != 0)
            {
                file.is_new.fetch_or(is_new, Ordering::Relaxed);
                file.unsynced.lock().note_change(&attr);
            }
            // On ESTALE the kernel repeats the lookup and creates a new file.
            match fs.names().removal_of(attr.ino) {
                Some(removal) => fs.names().settle_open(node, removal).await.map_err(|_| Errno::ESTALE)?,
                None if fs.names().is_gone(attr.ino) => return Err(Errno::ESTALE),
                None => {}
            }
            pages.prepare_size(&fs, attr.ino, attr.size).await;
            opening.settle().await;
            opening.end();
            fs.table().remember(&attr);
            fs.table().note_name(attr.ino, dir, &name);
            let mut shown = file_attr(&fs, &fs.attrs().show(&attr));
            link_counts.allow_for_removal(&mut shown);
            Ok::<_, Errno>(shown)
        };
        let handles = self.handles.clone();
        self.answer_to(req, work, move |shown| match shown {
            Ok(shown) => reply.created(
                &NO_TTL,
                &shown,
                GENERATION,
                handles.add_file(InodeId(shown.ino.0), handle),
                caching,
            ),
            Err(error) => reply.error(errno(error)),
        });
    }
}

/// The thread behind a request.
#[derive(Clone, Copy)]
pub(super) struct Caller {
    uid: Option<u32>,
    thread: u32,
    /// The kernel says that truncation must clear the set-id bits.
    drops_privileges: bool,
}

impl Caller {
    pub(super) fn of(request: &Request) -> Caller {
        Caller {
            uid: request.uid(),
            thread: request.pid(),
            drops_privileges: false,
        }
    }

    /// Adds the kernel's flag that truncation must clear the set-id bits.
    pub(super) fn dropping(self, drops_privileges: bool) -> Caller {
        Caller {
            drops_privileges,
            ..self
        }
    }

    /// With ID-mapped mounts enabled, requests carry no uid: then it is read from `/proc`.
    fn uid(self) -> Option<u32> {
        self.uid.or_else(|| user_of(self.thread))
    }

    /// True if the caller lacks `CAP_FSETID`. The kernel seldom says so; only root is assumed to have it.
    pub(super) fn is_unprivileged(self) -> bool {
        self.drops_privileges || self.uid() != Some(0)
    }

    /// True if the caller may open an existing file with these flags. Needed only if the file appeared between the
    /// kernel's lookup and the create. Supplementary groups are unknown here, so false may be wrong: it makes the
    /// kernel look again.
    pub(super) fn may_open(self, attr: &Attr, flags: i32) -> bool {
        let uid = self.uid();
        if uid == Some(0) {
            return true;
        }
        let wanted = match flags & libc::O_ACCMODE {
            libc::O_RDONLY => 0o4,
            libc::O_WRONLY => 0o2,
            _ => 0o6,
        };
        uid == Some(attr.uid) && (attr.mode >> 6) & wanted == wanted
    }
}

/// A file handle: an increasing number whose low bits record how the file was opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct OpenHandle {
    pub(super) number: u64,
}

impl OpenHandle {
    const MAY_WRITE: u64 = 1;
    const IS_DIRECT: u64 = 2;
    const MAY_MAP: u64 = 4;

    /// The handle with this number, for these flags of open(2).
    pub(super) fn new(number: u64, flags: i32) -> OpenHandle {
        let may = match flags & libc::O_ACCMODE {
            libc::O_RDONLY => 0,
            libc::O_WRONLY => OpenHandle::MAY_WRITE,
            // The kernel maps only what may be read.
            _ => OpenHandle::MAY_WRITE | OpenHandle::MAY_MAP,
        };
        OpenHandle { number: number | may }
    }

    /// The handle as the kernel gets it, together with these caching flags.
    pub(super) fn with_caching(self, how: FopenFlags) -> FileHandle {
        let is_direct = how.contains(FopenFlags::FOPEN_DIRECT_IO);
        FileHandle(self.number | if is_direct { OpenHandle::IS_DIRECT } else { 0 })
    }

    /// True if the handle was opened for writing.
    pub(super) fn may_write(handle: FileHandle) -> bool {
        handle.0 & OpenHandle::MAY_WRITE != 0
    }

    /// True if programs can write to memory that they have mapped through the handle.
    pub(super) fn may_map(handle: FileHandle) -> bool {
        handle.0 & OpenHandle::MAY_MAP != 0
    }

    /// True if writes through the handle bypass the kernel's page cache.
    pub(super) fn is_direct(handle: FileHandle) -> bool {
        handle.0 & OpenHandle::IS_DIRECT != 0
    }
}

const _: () = assert!(
    HANDLE_STEP == 8 && OpenHandle::MAY_WRITE == 1 && OpenHandle::IS_DIRECT == 2 && OpenHandle::MAY_MAP == 4,
    "after a reload the kernel still has the handles of a released worker"
);

/// The open file of this handle, if programs can write to memory that they have mapped through it.
fn mapped(fs: &Arc<Fs>, ino: InodeId, handle: FileHandle) -> Option<Arc<OpenFile>> {
    if OpenHandle::may_map(handle) {
        fs.table().file(ino)
    } else {
        None
    }
}

/// Registers an inherited handle, or the first of a new file before the kernel gets it.
pub(super) fn note_opened(fs: &Arc<Fs>, ino: InodeId, handle: FileHandle) {
    if let Some(file) = mapped(fs, ino, handle) {
        file.kernel_view.add_mapper();
    }
}

/// The kernel closes a handle that was opened with [`note_opened`] or by an [`OpenGuard`].
pub(super) fn note_closed(fs: &Arc<Fs>, ino: InodeId, handle: FileHandle) {
    if let Some(file) = mapped(fs, ino, handle) {
        file.kernel_view.remove_mapper();
    }
}

/// Closes a handle if open(2) fails or is interrupted: the kernel does not know it, and will send no RELEASE.
pub(super) struct OpenGuard {
    fs: Arc<Fs>,
    ino: Option<InodeId>,
    mapped: Option<Arc<OpenFile>>,
}

impl OpenGuard {
    pub(super) fn begin(fs: &Arc<Fs>, node: NodeRef, handle: FileHandle) -> OpenGuard {
        fs.table().open(node.ino, node.kind, node.home);
        let mapped = mapped(fs, node.ino, handle);
        if let Some(file) = &mapped {
            file.kernel_view.add_mapper();
        }
        OpenGuard {
            fs: fs.clone(),
            ino: Some(node.ino),
            mapped,
        }
    }

    /// True if the kernel may get the handle: the mount is not storing into pages that it could map.
    pub(super) fn is_settled(&self) -> bool {
        self.mapped.as_ref().is_none_or(|file| !file.kernel_view.is_storing())
    }

    /// Waits until [`OpenGuard::is_settled`].
    pub(super) async fn settle(&self) {
        if let Some(file) = &self.mapped {
            file.kernel_view.stored().await;
        }
    }

    /// Disarms the guard: the kernel gets the handle.
    pub(super) fn end(mut self) {
        self.ino = None;
    }
}

impl Drop for OpenGuard {
    fn drop(&mut self) {
        if let Some(ino) = self.ino {
            if let Some(file) = &self.mapped {
                file.kernel_view.remove_mapper();
            }
            self.fs.close_handle(ino);
        }
    }
}

/// Decides whether a handle with these open flags bypasses the page cache.
///
/// Data written through the page cache are readable there before the mount has them. An invalidation at that moment
/// would drop the page, and the next read would return older data than a previous one. The kernel also splits an append
/// at a page that it does not hold completely, so another client's append could land in between. Therefore write-only
/// and appending handles bypass the cache. Other read-write handles use it: a database reads its pages far more often
/// than others read them during a write. On a linearizable mount all handles bypass it, so that every read reaches the
/// mount.
pub(super) fn caching_flags(flags: i32, fs: &Arc<Fs>) -> FopenFlags {
    let only_writes = flags & libc::O_ACCMODE == libc::O_WRONLY;
    let is_past_cache = only_writes || flags & libc::O_APPEND != 0 || fs.is_linearizable();
    if is_past_cache {
        FopenFlags::FOPEN_DIRECT_IO
    } else {
        FopenFlags::empty()
    }
}

/// Adds `FOPEN_KEEP_CACHE` if the kernel's pages of the file that was just opened are still valid.
fn with_keep_cache(caching: FopenFlags, fs: &Arc<Fs>, ino: InodeId) -> FopenFlags {
    // The cached data version describes the pages only if the file has no unsaved data and stands for no other.
    let is_certain =
        fs.table().stands_for(ino).is_none() && fs.table().file(ino).is_some_and(|file| !file.is_unsaved());
    let attr = fs.attrs().cached_attr(ino).filter(|_| is_certain);
    if !fs.table().keep_pages(ino, attr.as_ref().map(|attr| attr.data_version)) {
        return caching;
    }
    if let Some((file, attr)) = fs.table().file(ino).zip(attr) {
        file.kernel_view.note_padding(attr.size);
    }
    caching | FopenFlags::FOPEN_KEEP_CACHE
}

/// True if a create with these flags may be deferred. `O_EXCL` needs the group's decision, and a read-only opener waits
/// for another process to write.
fn may_be_draft(flags: i32) -> bool {
    flags & libc::O_ACCMODE != libc::O_RDONLY && flags & libc::O_EXCL == 0
}

/// Creates a file, or opens the one that has appeared since the kernel's lookup. The flag is true for a new file.
async fn create_or_open(
    fs: &Arc<Fs>,
    parent: InodeId,
    name: &Bytes,
    entry: &NewEntry,
    flags: i32,
    caller: Caller,
) -> FsResult<(Attr, bool)> {
    let parent = fs.table().directory(parent);
    if let CreateOutcome::New(attr) = fs.names().create(parent, name, entry).await? {
        return Ok((attr, true));
    }
    if flags & libc::O_EXCL != 0 {
        return Err(Errno::EEXIST);
    }
    let attr = fs.names().lookup(parent, name).await?;
    if attr.kind != FileKind::File || !caller.may_open(&attr, flags) {
        // The kernel looks again and then checks, follows or refuses by itself.
        return Err(Errno::ESTALE);
    }
    if flags & libc::O_TRUNC != 0 {
        let set = SetAttr {
            size: Some(0),
            kill_privileges: caller.is_unprivileged(),
            ..SetAttr::default()
        };
        let node = NodeRef {
            ino: attr.ino,
            kind: attr.kind,
            home: attr.home,
        };
        return Ok((fs.attrs().set_attr(node, set).await?, false));
    }
    Ok(((*attr).clone(), false))
}
