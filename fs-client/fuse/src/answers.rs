//! Replying to the kernel: running a request in a task, interrupts, and the TTLs of replies.
//!
//! The kernel answers from its own caches, so a program must not get a reply while those hold something older that
//! contradicts it. Each reply is therefore computed first, and sent only when the caches have *settled*: the pending
//! invalidations are done. A reply with a TTL is a *lease*, which `kernel_cache` records so that it can revoke it.
//!
//! A *number* is the id by which the kernel knows an inode. A directory that another mount has moved gets a further
//! number, an *alias*. The mount's inode table counts the kernel's references to each inode (`remember`, `forget`).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fs_client::fs::{Fs, FsResult, Thread, asked_by};
use fs_client::{Errno, workers};
use fuser::{FileAttr, Generation, INodeNo, ReplyData, ReplyEmpty, ReplyEntry, ReplyXattr, Request};
use metadata::wire::types::{Attr, Dirent, FileKind};
use tracing::Instrument as _;

use crate::convert::{file_attr, nothing};
use crate::directory_aliases::DirectoryAliases;
use crate::interrupts::wait_for_interrupt;
use crate::kernel_cache::{InKernel, KernelCaches};
use crate::link_counts::LinkCounts;
use crate::name_leases::{DirectoryRequest, Place};
use crate::pages::Pages;
use crate::{FuseFilesystem, errno, timing};

/// No lease: the kernel asks again each time.
pub(super) const NO_TTL: Duration = Duration::ZERO;
/// Inode numbers are never reused.
pub(super) const GENERATION: Generation = Generation(0);

impl FuseFilesystem {
    /// Runs `work` in a task, and calls `give` once the kernel holds no lease that contradicts the result.
    pub(super) fn answer<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
        give: impl FnOnce(T) + Send + 'static,
    ) {
        self.answer_with_data(0, work, give);
    }

    /// As [`Self::answer`], for work that copies this many bytes. Large copies run on a worker thread.
    pub(super) fn answer_with_data<T: Send + 'static>(
        &self,
        bytes: usize,
        work: impl Future<Output = T> + Send + 'static,
        give: impl FnOnce(T) + Send + 'static,
    ) {
        let (caches, timing) = (self.caches.clone(), timing::take());
        let answered = async move {
            let result = work.await;
            caches.settle().await;
            let _current = timing::resume(timing);
            give(result);
        };
        workers::handle_for(bytes)
            .unwrap_or(&self.runtime)
            .spawn(answered.in_current_span());
    }

    /// As [`Self::answer`], but also waits for page invalidations, and can be interrupted. An interrupt drops `work`:
    /// an update may then execute or not.
    pub(super) fn answer_to<T: Send + 'static>(
        &self,
        asker: &Request,
        work: impl Future<Output = FsResult<T>> + Send + 'static,
        give: impl FnOnce(FsResult<T>) + Send + 'static,
    ) {
        let (work, pages) = (self.unless_interrupted(asker, work), self.pages.clone());
        let settled = async move {
            let result = work.await;
            pages.settle().await;
            result
        };
        self.answer(settled, give);
    }

    /// Runs `work`, but fails with `EINTR` if the calling thread is interrupted first.
    fn unless_interrupted<T>(
        &self,
        asker: &Request,
        work: impl Future<Output = FsResult<T>> + Send + 'static,
    ) -> impl Future<Output = FsResult<T>> + Send + 'static {
        let (thread, interrupt) = (asker.pid(), self.interrupts.watch(asker));
        let interrupts = self.interrupts.clone();
        async move {
            tokio::select! {
                biased;
                result = asked_by(thread, work) => result,
                () = interrupts.wait_for_signal(thread) => Err(Errno::EINTR),
                () = wait_for_interrupt(interrupt.as_ref()) => Err(Errno::EINTR),
            }
        }
    }

    /// As [`Self::answer_to`], without waiting for page invalidations: they may themselves be waiting for this read.
    pub(super) fn answer_to_reader<T: Send + 'static>(
        &self,
        asker: &Request,
        bytes: usize,
        work: impl Future<Output = FsResult<T>> + Send + 'static,
        give: impl FnOnce(FsResult<T>) + Send + 'static,
    ) {
        self.answer_with_data(bytes, self.unless_interrupted(asker, work), give);
    }

    /// As [`Self::answer_to`], for work that must not stop half-way: it continues after an interrupt.
    pub(super) fn answer_anyway<T: Send + 'static>(
        &self,
        asker: &Request,
        work: impl Future<Output = FsResult<T>> + Send + 'static,
        give: impl FnOnce(FsResult<T>) + Send + 'static,
    ) {
        let work = self.runtime.spawn(asked_by(asker.pid(), work));
        self.answer_to(asker, async move { work.await.unwrap_or(Err(Errno::EIO)) }, give);
    }

    /// A request is about to add a name to this directory, or to remove the name of a file. Such changes need not
    /// shorten the leases on the names of its subdirectories. Renames and the removal of subdirectories count as
    /// changes by others, since they revoke those very leases.
    pub(super) fn note_own_change(&self, parent: INodeNo) {
        self.caches.note_own_change(self.fs.table().directory(self.ino(parent)));
    }

    pub(super) fn entry_replier(&self, asker: &Request, parent: INodeNo, name: &Bytes) -> EntryReplier {
        let (fs, aliases, caches) = (self.fs.clone(), self.aliases.clone(), self.caches.clone());
        let _request = caches.begin_request(parent.0, Some(asker.pid()));
        EntryReplier {
            fs,
            aliases,
            caches,
            pages: self.pages.clone(),
            link_counts: self.link_counts.clone(),
            asker: asker.pid(),
            parent,
            name: name.clone(),
            _request,
        }
    }
}

/// Replies with the inode behind one directory entry.
pub(super) struct EntryReplier {
    pub(super) fs: Arc<Fs>,
    pub(super) aliases: Arc<DirectoryAliases>,
    pub(super) caches: Arc<KernelCaches>,
    pages: Arc<Pages>,
    link_counts: Arc<LinkCounts>,
    pub(super) asker: Thread,
    /// The directory, by the kernel's number.
    pub(super) parent: INodeNo,
    pub(super) name: Bytes,
    /// Holds back the expiry of names in the directory until the reply is sent.
    _request: Option<DirectoryRequest>,
}

impl EntryReplier {
    /// Replies with a new entry. Grants no lease: the kernel takes this reply as current even if an invalidation has
    /// overtaken it.
    pub(super) fn reply_new(&self, attr: &Attr, reply: ReplyEntry) {
        self.caches.note_created(attr);
        self.fs.table().remember(attr);
        self.fs
            .table()
            .note_name(attr.ino, self.aliases.inode(self.parent.0), &self.name);
        reply.entry(&NO_TTL, &self.attr(attr), GENERATION);
    }

    /// Replies to a lookup. `from_cache`: no replica was asked.
    pub(super) fn reply_found(&self, found: FsResult<Arc<Attr>>, from_cache: bool, reply: ReplyEntry) {
        match found {
            Ok(attr) => {
                self.fs.writes().note_look(attr.ino, self.asker);
                let dir = self.aliases.inode(self.parent.0);
                // Records the path that the thread walks, which a close-to-open mount checks again at the open.
                self.fs.names().note_name(self.asker, dir, &self.name, &attr);
                let was_known = self.fs.table().remember(&attr);
                if !matches!(&self.name[..], b"." | b"..") {
                    self.fs.table().note_name(attr.ino, dir, &self.name);
                }
                let mut shown = self.attr(&attr);
                self.link_counts.allow_for_removal(&mut shown);
                let found = FoundEntry {
                    place: self.place(),
                    attr: &attr,
                    shown: &shown,
                    was_known,
                };
                let (attr_ttl, name_ttl) = found.lease(&self.fs, &self.caches, self.asker);
                reply.entry_with_ttls(&attr_ttl, &name_ttl, &shown, GENERATION);
            }
            // A first miss gets no negative entry: most such names are created next.
            Err(Errno::ENOENT) if from_cache => {
                // A negative entry is a successful reply with the inode number zero.
                let ttl = self.name_ttl(None);
                if ttl.is_zero() {
                    reply.error(errno(Errno::ENOENT));
                } else {
                    reply.entry(&ttl, &nothing(), GENERATION);
                }
            }
            // If the group is unreachable, repeat the entry that the kernel has: an error would make it detach whatever
            // is mounted on the name.
            Err(error) => match self.unanswered(error) {
                Some(mut known) => {
                    self.link_counts.allow_for_removal(&mut known);
                    reply.entry(&NO_TTL, &known, GENERATION);
                }
                None => reply.error(errno(error)),
            },
        }
    }

    pub(super) fn name_ttl(&self, dirent: Option<Dirent>) -> Duration {
        self.caches.name_ttl(self.place(), dirent, self.asker)
    }

    pub(super) fn place(&self) -> Place<'_> {
        let dir = self.fs.table().directory(self.aliases.inode(self.parent.0));
        Place {
            number: self.parent.0,
            dir,
            name: &self.name,
        }
    }

    /// The attributes for the reply. For a directory this counts one lookup of its number.
    pub(super) fn attr(&self, attr: &Attr) -> FileAttr {
        let shown = self.fs.attrs().show(attr);
        // This reply cannot wait for page invalidations. If the size needs one, the kernel must ignore the attributes.
        self.pages.withhold_size(&self.fs, &shown);
        let mut shown = file_attr(&self.fs, &shown);
        if attr.kind == FileKind::Directory {
            shown.ino = INodeNo(self.aliases.show(attr.ino, self.parent.0, &self.name));
        }
        shown
    }
}

/// An entry in the reply to a lookup or a listing. The inode table has counted it.
pub(super) struct FoundEntry<'a> {
    pub place: Place<'a>,
    /// The committed attributes.
    pub attr: &'a Attr,
    /// The attributes in the reply.
    pub shown: &'a FileAttr,
    /// The kernel had the inode before this reply.
    pub was_known: bool,
}

impl FoundEntry<'_> {
    /// Leases the attributes and the name to `thread` if possible, and returns their TTLs in that order.
    pub(super) fn lease(&self, fs: &Arc<Fs>, caches: &KernelCaches, thread: Thread) -> (Duration, Duration) {
        let FoundEntry {
            place,
            attr,
            shown,
            was_known,
        } = *self;
        let dirent = Dirent {
            ino: attr.ino,
            kind: attr.kind,
            home: attr.home,
        };
        let name_ttl = caches.name_ttl(place, Some(dirent), thread);

        let is_alias = shown.ino.0 != attr.ino.0;
        let in_kernel = match (is_alias, was_known) {
            (true, _) => InKernel::Untracked,
            (false, true) => InKernel::Known,
            (false, false) => caches.introduction(place, name_ttl, thread),
        };
        (attr_ttl(fs, caches, shown.ino, attr, shown, in_kernel), name_ttl)
    }
}

/// Drops `count` of the kernel's references to the inode with this number.
pub(super) fn forget(fs: &Fs, aliases: &DirectoryAliases, caches: &KernelCaches, number: u64, count: u64) {
    let ino = aliases.forget(number, count);
    if let Some(home) = fs.table().forget(ino, count) {
        caches.forget(home, ino, || fs.table().is_known(ino));
    }
}

/// The TTL for committed attributes: zero if uncommitted writes or the removal of a name make `shown` differ from them,
/// or soon will.
pub(super) fn attr_ttl(
    fs: &Arc<Fs>,
    caches: &KernelCaches,
    number: INodeNo,
    attr: &Attr,
    shown: &FileAttr,
    in_kernel: InKernel,
) -> Duration {
    let is_file = attr.kind == FileKind::File;
    let is_changing = || fs.table().file(attr.ino).is_some_and(|file| file.is_about_to_change());
    if shown.nlink != attr.nlink || (is_file && (shown.size != attr.size || is_changing())) {
        NO_TTL
    } else {
        caches.attr_ttl(number.0, attr, in_kernel)
    }
}

pub(super) fn reply_data(result: FsResult<Bytes>, reply: ReplyData) {
    match result {
        Ok(bytes) => {
            timing::note_bytes(bytes.len());
            reply.data(&bytes);
        }
        Err(error) => reply.error(errno(error)),
    }
}

pub(super) fn reply_empty(result: FsResult<()>, reply: ReplyEmpty) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(errno(error)),
    }
}

/// `size` is that of the caller's buffer. Zero asks only for the length of the value.
pub(super) fn reply_xattr(result: FsResult<Bytes>, size: u32, reply: ReplyXattr) {
    match result {
        Ok(value) if size == 0 => reply.size(u32::try_from(value.len()).unwrap_or(u32::MAX)),
        Ok(value) if value.len() > size as usize => reply.error(errno(Errno::ERANGE)),
        Ok(value) => reply.data(&value),
        Err(error) => reply.error(errno(error)),
    }
}
