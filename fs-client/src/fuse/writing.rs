//! write(2). As a rule memory takes the bytes at once; what is left to do then goes on in a task.

use std::sync::Arc;

use fuser::ReplyWrite;

use super::interrupts::{InterruptWatch, signalled};
use super::pages::Pages;
use super::{FuseFilesystem, errno};
use crate::errno::Errno;
use crate::fs::file::{ErrorRecipient, OpenFile};
use crate::fs::{Fs, FsResult, Write, WriteOutcome};
use crate::signals::{interrupted, killed};

/// One request, but for its bytes.
pub(super) struct WriteRequest {
    pub(super) fs: Arc<Fs>,
    pub(super) file: Arc<OpenFile>,
    /// The file that this one stands for: who opens that here must find there what is written.
    pub(super) other: Option<Arc<OpenFile>>,
    /// Without meaning for an append.
    pub(super) offset: u64,
    /// `O_APPEND`.
    pub(super) append: bool,
    /// The writer may not keep set-id bits.
    pub(super) kill_privileges: bool,
    /// It has come past the kernel's page cache.
    pub(super) is_direct: bool,
    /// It is to be where fsync would bring it.
    pub(super) is_synchronous: bool,
    /// Who has asked for it.
    pub(super) thread: u32,
    /// The same, if that cannot be seen.
    pub(super) interrupt: Option<InterruptWatch>,
    /// Through which handle.
    pub(super) recipient: ErrorRecipient,
}

impl FuseFilesystem {
    /// Writes and answers. `outdated`: pages that are to be dropped afterwards, from there on.
    pub(super) fn write_and_reply(
        &self,
        writing: WriteRequest,
        data: &[u8],
        outdated: Option<Arc<Pages>>,
        reply: ReplyWrite,
    ) {
        // Requests are never longer than their buffer.
        let count = data.len() as u32;
        let written = match writing.take_now(data) {
            Ok(WriteOutcome::Done) if !writing.is_synchronous && outdated.is_none() => return reply.written(count),
            Ok(written) => written,
            Err(error) => return reply.error(errno(error)),
        };
        let data = if matches!(written, WriteOutcome::FlushFirst) { data.to_vec() } else { Vec::new() };
        let (ino, offset) = (writing.file.ino, writing.offset);
        let work = async move {
            let written = writing.finish(written, data).await;
            if let Some(pages) = outdated {
                pages.forget_from(ino, offset).await;
            }
            written
        };
        self.answer(work, move |written| match written {
            Ok(()) => reply.written(count),
            Err(error) => reply.error(errno(error)),
        });
    }
}

impl WriteRequest {
    fn write<'b>(&self, bytes: &'b [u8]) -> Write<'b> {
        Write { offset: self.offset, bytes, append: self.append, kill_privileges: self.kill_privileges }
    }

    /// Takes the bytes over, if that is possible without waiting.
    pub(super) fn take_now(&self, bytes: &[u8]) -> FsResult<WriteOutcome> {
        let written = match &self.other {
            // What was written there before goes out first, or it would win.
            Some(other) if other.is_dirty() => Ok(WriteOutcome::FlushFirst),
            _ => self.fs.write(&self.file, self.write(bytes)),
        };
        self.note_direct();
        written
    }

    /// Only once they are taken: what was told before must differ from what is told from now on.
    fn note_direct(&self) {
        if self.is_direct {
            self.file.note_direct_write();
        }
    }

    /// Waits until the bytes can be taken over.
    async fn take(&self, bytes: &[u8]) -> FsResult<WriteOutcome> {
        if let Some(other) = &self.other {
            // The oldest first.
            self.fs.write_back(&self.file).await?;
            let flushed = self.fs.write_back(other).await;
            // What was dropped is told to who has written it.
            if other.is_dirty() {
                flushed?;
            }
        }
        self.fs.write_once_possible(&self.file, self.write(bytes)).await
    }

    /// Does what [`WriteRequest::take_now`] has left. `bytes`: needed only if nothing was taken yet.
    pub(super) async fn finish(self, written: WriteOutcome, bytes: Vec<u8>) -> FsResult<()> {
        let written = match written {
            WriteOutcome::FlushFirst => tokio::select! {
                biased;
                taken = self.take(&bytes) => taken?,
                () = interrupted(self.thread) => return Err(Errno::EINTR),
                () = signalled(self.interrupt.as_ref()) => return Err(Errno::EINTR),
            },
            taken => taken,
        };
        self.note_direct();
        let WriteRequest { fs, file, append, is_synchronous, thread, interrupt, recipient, .. } = self;
        let rest = tokio::spawn(async move {
            if written == WriteOutcome::Settle {
                fs.settle(&file).await;
            }
            if is_synchronous { fs.flush_for(&file, recipient).await } else { Ok(()) }
        });
        // What was taken is written, but perhaps not on disk. Whoever is told that an append was interrupted appends again.
        let given_up = async {
            match is_synchronous && append {
                true => killed(thread).await,
                false => tokio::select! {
                    () = interrupted(thread) => {}
                    () = signalled(interrupt.as_ref()) => {}
                },
            }
        };
        tokio::select! {
            biased;
            done = rest => done.unwrap_or(Err(Errno::EIO)),
            () = given_up => if is_synchronous { Err(Errno::EINTR) } else { Ok(()) },
        }
    }
}
