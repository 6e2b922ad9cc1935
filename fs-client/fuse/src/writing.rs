//! write(2), fallocate(2) and copy_file_range(2). A write is usually buffered at once; remaining work runs in a task.
//!
//! `take_now` buffers the data if that needs no waiting. `finish` does what remains: it flushes first if the data were
//! not accepted (`FlushFirst`), makes room in the buffer (`Settle`), and commits a synchronous write.
//!
//! A file's `kernel_view` records the pages and the size that the kernel may have cached, so each call that may extend
//! the file notes its end there. A *direct* write bypasses those pages. Before its reply they are invalidated if the
//! file is being read, or if the kernel may have *padding*, the zeros that fill a last page, below the write's end.
//! Otherwise a reader could get old data or those zeros (`pages.rs`).

use std::sync::Arc;

use fs_client::Errno;
use fs_client::fencing::{Fence, fenced, fenced_now};
use fs_client::fs::Padding;
use fs_client::fs::file::{ErrorRecipient, OpenFile};
use fs_client::fs::{Fs, FsResult, Write, WriteOutcome};
use fs_client::handover::{Record, Recorded};
use fuser::{
    FallocateFlags, FileHandle, INodeNo, OpenFlags, ReplyCopyFileRange, ReplyEmpty, ReplyWrite, Request, WriteFlags,
};
use metadata::wire::types::InodeId;

use crate::answers::reply_empty;
use crate::interrupts::{InterruptWatch, Interrupts, wait_for_interrupt};
use crate::opening::{Caller, OpenHandle};
use crate::pages::{Outdated, Pages, extending};
use crate::signals::killed;
use crate::{FuseFilesystem, errno};

/// A write request without its data.
pub(super) struct WriteRequest {
    fs: Arc<Fs>,
    file: Arc<OpenFile>,
    /// Set if the handle was opened on a draft (a new file that only this mount knew) that has become another file.
    /// That file's readers on this mount must see the write, so the write is synchronous.
    other: Option<Arc<OpenFile>>,
    /// Ignored for an append.
    offset: u64,
    /// `O_APPEND`.
    append: bool,
    /// The writer may not keep set-id bits.
    kill_privileges: bool,
    /// The write bypassed the kernel's page cache.
    is_direct: bool,
    /// The data must be committed before the reply.
    is_synchronous: bool,
    /// The calling thread.
    thread: u32,
    /// Signals of a caller that is not visible from here.
    interrupt: Option<InterruptWatch>,
    interrupts: Arc<Interrupts>,
    recipient: ErrorRecipient,
    /// Keeps the write from being committed after the lock under which it was made has expired.
    fence: Option<Fence>,
}

/// Data that the kernel writes back from a mapping. It drops them if the request fails, and no program gets that error.
pub(super) struct MappedWrite {
    fs: Arc<Fs>,
    ino: InodeId,
    /// Tells a successor, after a crash, that the file has lost these data.
    _unsaved: Recorded,
}

/// Fails a write. No program gets the error of a write-back from a mapping, so that is recorded as lost data.
pub(super) fn refuse_write(mapped: Option<MappedWrite>, error: Errno, reply: ReplyWrite) {
    if let Some(MappedWrite { fs, ino, .. }) = &mapped {
        fs.losses().note(*ino, error);
    }
    reply.error(errno(error));
}

/// A position in an open file.
#[derive(Clone, Copy)]
pub(super) struct FileOffset {
    pub ino: INodeNo,
    pub fh: FileHandle,
    pub offset: u64,
}

impl FuseFilesystem {
    /// Records that the file is being written, and decides how to handle the write.
    pub(super) fn begin_write(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        write_flags: WriteFlags,
        flags: OpenFlags,
    ) -> FsResult<WriteRequest> {
        // Fails if the handle has relied on a lock that has expired.
        let fence = self.fence(ino, fh)?;
        let file = self.file(ino)?;
        self.fs.writes().note_write(file.ino, req.pid());
        file.kernel_view.note_write(req.pid());
        // Data from a memory mapping go to their offset, whatever the handle's flags are.
        let mapped = write_flags.contains(WriteFlags::FUSE_WRITE_CACHE);
        if mapped {
            self.check_mappers(file.ino)?;
        }
        let append = flags.0 & libc::O_APPEND != 0 && !mapped;
        let other = self
            .fs
            .table()
            .stands_for(file.ino)
            .and_then(|ino| self.fs.table().file(ino));
        let is_direct = OpenHandle::is_direct(fh) && !mapped;
        Ok(WriteRequest {
            fs: self.fs.clone(),
            file,
            offset,
            append,
            kill_privileges: write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID),
            is_direct,
            // The kernel sends no FSYNC for writes that bypass its page cache.
            is_synchronous: (self.is_synchronous || flags.0 & libc::O_DSYNC != 0) && !mapped || other.is_some(),
            other,
            thread: req.pid(),
            interrupt: self.interrupts.watch(req),
            interrupts: self.interrupts.clone(),
            recipient: self.recipient(fh),
            fence,
        })
    }

    /// `None` unless the request is a write-back from a mapping.
    pub(super) fn mapped_write(&self, ino: INodeNo, write_flags: WriteFlags) -> Option<MappedWrite> {
        let ino = InodeId(ino.0);
        write_flags.contains(WriteFlags::FUSE_WRITE_CACHE).then(|| MappedWrite {
            fs: self.fs.clone(),
            ino,
            _unsaved: self.fs.handover().record(Record::Unsaved(ino)),
        })
    }

    pub(super) fn write_and_reply(
        &self,
        writing: WriteRequest,
        mapped: Option<MappedWrite>,
        data: &[u8],
        reply: ReplyWrite,
    ) {
        // Requests are never longer than their buffer.
        let count = data.len() as u32;
        writing
            .file
            .kernel_view
            .note_reach(writing.offset.saturating_add(count.into()));
        let written = match writing.take_now(data) {
            Ok(written) => written,
            Err(error) => return refuse_write(mapped, error, reply),
        };

        // Reply at once if the data are buffered, and neither a commit nor a page invalidation must come first.
        let is_done = written == WriteOutcome::Done && !writing.is_synchronous;
        let outdated = if is_done {
            writing.outdated_pages(&self.pages, count)
        } else {
            None
        };
        if is_done && outdated.is_none() {
            return reply.written(count);
        }

        // The task needs a copy of the data only if they are not buffered yet.
        let data = if matches!(written, WriteOutcome::FlushFirst) {
            data.to_vec()
        } else {
            Vec::new()
        };
        let pages = self.pages.clone();
        let work = async move {
            let written = writing.finish(written, data).await;
            if let Some(outdated) = outdated.or_else(|| writing.outdated_pages(&pages, count)) {
                outdated.invalidate().await;
                // A store of the file's previous size may still be under way, and pad a page after that invalidation.
                let end = writing.offset.saturating_add(count.into());
                pages.remove_padding_below(&writing.file, end).await;
            }
            written
        };
        self.answer_with_data(count as usize, work, move |written| match written {
            Ok(()) => reply.written(count),
            Err(error) => refuse_write(mapped, error, reply),
        });
    }

    pub(super) fn allocate(&self, req: &Request, at: FileOffset, length: u64, mode: FallocateFlags, reply: ReplyEmpty) {
        let FileOffset { ino, fh, offset } = at;
        let fence = match self.fence(ino, fh) {
            Ok(fence) => fence,
            Err(error) => return reply.error(errno(error)),
        };
        let file = match self.file(ino) {
            Ok(file) => file,
            Err(error) => return reply.error(errno(error)),
        };
        let (fs, kill) = (self.fs.clone(), Caller::of(req).is_unprivileged());
        let work = async move {
            let end = if mode.contains(FallocateFlags::FALLOC_FL_KEEP_SIZE) {
                0
            } else {
                offset.saturating_add(length)
            };
            extending(
                Some(&file),
                end,
                fs.writes().allocate(&file, offset, length, mode.bits(), kill),
            )
            .await
        };
        self.answer_anyway(req, fenced(fence, work), move |allocated| reply_empty(allocated, reply));
    }

    pub(super) fn copy_range(
        &self,
        req: &Request,
        from: FileOffset,
        to: FileOffset,
        len: u64,
        reply: ReplyCopyFileRange,
    ) {
        let fence = match self.check_handle(from.ino, from.fh).and(self.fence(to.ino, to.fh)) {
            Ok(fence) => fence,
            Err(error) => return reply.error(errno(error)),
        };
        let target = match self.file(to.ino) {
            Ok(file) => file,
            Err(error) => return reply.error(errno(error)),
        };
        let (fs, kill) = (self.fs.clone(), Caller::of(req).is_unprivileged());
        let work = async move {
            let source = fs.writes().settled_node(InodeId(from.ino.0)).await?;
            let copying = fs
                .writes()
                .copy_range((source, from.offset), (&target, to.offset), len, kill);
            extending(Some(&target), to.offset.saturating_add(len), copying).await
        };
        self.answer_anyway(req, fenced(fence, work), move |copied| match copied {
            Ok(copied) => reply.copied(copied),
            Err(error) => reply.error(errno(error)),
        });
    }
}

impl WriteRequest {
    fn write<'b>(&self, bytes: &'b [u8]) -> Write<'b> {
        Write {
            offset: self.offset,
            bytes,
            append: self.append,
            kill_privileges: self.kill_privileges,
        }
    }

    /// Buffers the data, if that is possible without waiting.
    pub(super) fn take_now(&self, bytes: &[u8]) -> FsResult<WriteOutcome> {
        let written = match &self.other {
            // The other file's earlier writes must be committed first, or they would overwrite this one.
            Some(other) if other.is_dirty() => Ok(WriteOutcome::FlushFirst),
            _ => fenced_now(self.fence.clone(), || {
                self.fs.writes().write(&self.file, self.write(bytes))
            }),
        };
        self.note_direct();
        written
    }

    /// The pages that must be invalidated before the reply. Call it once the data are buffered: until then a reader may
    /// fetch the old ones again.
    fn outdated_pages(&self, pages: &Arc<Pages>, count: u32) -> Option<Outdated> {
        let (view, end) = (&self.file.kernel_view, self.offset.saturating_add(count.into()));
        if !self.is_direct {
            view.note_cached_write(self.offset..end);
            return None;
        }
        view.note_reach(end);
        (view.announce(end) != Padding::Absent || view.is_being_read()).then(|| pages.outdated(&self.file, self.offset))
    }

    /// Called after the data are buffered: attributes from before the write must differ from those after it.
    fn note_direct(&self) {
        if self.is_direct {
            self.file.note_direct_write();
        }
    }

    /// Waits until the data are buffered.
    async fn take(&self, bytes: &[u8]) -> FsResult<WriteOutcome> {
        if let Some(other) = &self.other {
            // Commit the older writes first: this file's, then the other's.
            self.fs.writes().write_back(&self.file).await?;
            let flushed = self.fs.writes().write_back(other).await;
            // Dropped data are reported to their own writers.
            if other.is_dirty() {
                flushed?;
            }
        }
        fenced(
            self.fence.clone(),
            self.fs.writes().write_once_possible(&self.file, self.write(bytes)),
        )
        .await
    }

    /// Does what [`WriteRequest::take_now`] has left. `bytes`: needed only if nothing was taken yet.
    pub(super) async fn finish(&self, written: WriteOutcome, bytes: Vec<u8>) -> FsResult<()> {
        let written = match written {
            WriteOutcome::FlushFirst => tokio::select! {
                biased;
                taken = self.take(&bytes) => taken?,
                () = self.interrupts.wait_for_signal(self.thread) => return Err(Errno::EINTR),
                () = wait_for_interrupt(self.interrupt.as_ref()) => return Err(Errno::EINTR),
            },
            taken => taken,
        };
        self.note_direct();

        // `Settle`: the data are buffered, but room must be made. That runs in a task, so it survives an interrupt.
        let WriteRequest {
            append,
            is_synchronous,
            thread,
            ref interrupt,
            ..
        } = *self;
        let (fs, file) = (self.fs.clone(), self.file.clone());
        let settling =
            (written == WriteOutcome::Settle).then(|| tokio::spawn(async move { fs.writes().settle(&file).await }));
        // The sync does not get a task of its own: after an interrupt, that task would consume the report of a loss,
        // and no program would get it.
        let rest = async {
            if let Some(settling) = settling {
                settling.await.map_err(|_| Errno::EIO)?;
            }
            if is_synchronous {
                self.fs.writes().sync_file(&self.file, self.recipient.clone()).await
            } else {
                Ok(())
            }
        };
        // The data are accepted, but perhaps not durable. After EINTR a program would append them again, so only a
        // fatal signal ends a synchronous append.
        let given_up = async {
            match is_synchronous && append {
                true => killed(thread).await,
                false => tokio::select! {
                    () = self.interrupts.wait_for_signal(thread) => {}
                    () = wait_for_interrupt(interrupt.as_ref()) => {}
                },
            }
        };
        tokio::select! {
            biased;
            done = rest => done,
            () = given_up => if is_synchronous { Err(Errno::EINTR) } else { Ok(()) },
        }
    }
}
