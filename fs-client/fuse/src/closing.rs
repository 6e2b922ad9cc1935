//! close(2) and fsync(2). The kernel sends FLUSH for each closed descriptor and waits for the reply. It sends RELEASE
//! when the last reference to a handle is gone, and no application waits for that.
//!
//! Both commit the file's buffered data before they release locks, so that the next holder of a lock sees the data.
//! Only FLUSH can return an error to the program, so a failure at RELEASE is logged. A *recipient* is the handle to
//! which a loss of data is reported. A *successor* is the process that continues the mount after a reload or a crash.

use std::sync::Arc;
use std::time::Duration;

use fs_client::Errno;
use fs_client::fs::{Fs, asked_by};
use fs_client::handover::Record;
use fuser::{FileHandle, INodeNo, LockOwner, ReplyEmpty, Request};
use metadata::wire::types::InodeId;

use crate::FuseFilesystem;
use crate::answers::reply_empty;
use crate::opening::{OpenHandle, note_closed};
use crate::signals::is_in_close;

/// How long close(2) waits for a flush that makes no progress, if a signal has just interrupted the program.
const CLEANUP_PATIENCE: Duration = Duration::from_secs(2);

impl FuseFilesystem {
    /// FLUSH: commits the file's data, then releases the owner's fcntl(2) locks.
    pub(super) fn close_descriptor(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        let (ino, recipient) = (InodeId(ino.0), self.recipient(fh));
        let file = self.fs.table().file(ino).filter(|file| file.needs_flush());
        let locks = self.fs.locks().holds_locks(self.fs.node(ino).ino, lock_owner.0);
        // `intact` is an error if the handle's data were lost in a crash of the previous process.
        let (fs, intact) = (self.fs.clone(), self.handles.check(fh));
        let thread = req.pid();
        let done = move |flushed: Result<(), Errno>| {
            // The kernel also sends FLUSH when it closes a descriptor implicitly. No program gets the error then.
            if flushed.is_err()
                && let Some(file) = fs.table().file(ino)
            {
                file.note_close_error(is_in_close(thread));
            }

            fs.locks().note_descriptor_closed(ino, fh.0);
            reply_empty(intact.and(flushed), reply);
        };
        if file.is_none() && !locks {
            return done(Ok(()));
        }

        // Locks that the owner requests after this point must survive the close.
        let (fs, last) = (self.fs.clone(), self.fs.locks().last_lock());
        let flush = async move |fs: &Arc<Fs>| match file {
            Some(file) if OpenHandle::may_write(fh) => fs.writes().flush_for(&file, recipient).await,
            // A reader may pass on what it has read, so that must be committed. Only writers get the errors.
            Some(file) => {
                let _ = fs.writes().write_back(&file).await;
                Ok(())
            }
            None => Ok(()),
        };

        // The program was just interrupted, and is probably closing its files to exit. Do not let a stalled flush hold
        // it up.
        if !locks && self.interrupts.is_cleaning_up(req.pid()) {
            let interrupts = self.interrupts.clone();
            let work = async move {
                let flushed = fs.writes().unless_stalled(CLEANUP_PATIENCE, flush(&fs)).await;
                if flushed.is_none() {
                    interrupts.note_cleanup(thread);
                }

                // Not EINTR, which many programs take for a successful close.
                flushed.unwrap_or(Err(Errno::ETIMEDOUT))
            };
            return self.answer_to(req, work, done);
        }
        if !locks {
            // The flush runs in a task of its own, so an interrupt does not cancel it.
            return self.answer_to(req, async move { flush(&fs).await }, done);
        }

        // The locks must be released even if the caller is interrupted.
        let work = async move {
            let flushed = flush(&fs).await;
            flushed.and(fs.locks().unlock_all(fs.node(ino), lock_owner.0, last).await)
        };
        self.answer_anyway(req, work, done);
    }

    /// RELEASE: commits remaining data, releases the handle's locks and closes it. Never waits: the kernel limits its
    /// background requests, and pending releases would block read-ahead.
    pub(super) fn release_file(&self, req: &Request, ino: INodeNo, fh: FileHandle, lock_owner: Option<LockOwner>) {
        if !self.handles.remove(fh) {
            return;
        }

        let ino = InodeId(ino.0);
        // The handle no longer counts as one through which the file may be mapped.
        note_closed(&self.fs, ino, fh);
        let file = self.fs.table().file(ino).filter(|file| file.is_unsaved());
        let locked = self.fs.node(ino).ino;
        let mut owners = self.fs.locks().lock_owners(locked, fh.0);
        // The handle's flock(2) owner may be about to acquire a lock.
        let flock = lock_owner
            .map(|owner| owner.0)
            .filter(|owner| self.fs.locks().holds_locks(locked, *owner));
        owners.extend(flock.filter(|owner| !owners.contains(owner)));
        if file.is_none() && owners.is_empty() {
            self.fs.close_handle(ino);
            // Others may still have the file open, so give the kernel a larger size if that was put off.
            self.pages.catch_up(&self.fs, ino);
            return;
        }

        // Flush before unlocking, so that the next holder of a lock sees the data.
        let (fs, pages, closing) = (
            self.fs.clone(),
            self.pages.clone(),
            (!owners.is_empty()).then(|| self.fs.locks().begin_lock_release(locked)),
        );
        self.runtime.spawn(asked_by(req.pid(), async move {
            let failure = match file {
                Some(file) => fs.writes().write_back(&file).await.err().map(|error| (file, error)),
                None => None,
            };
            for owner in owners {
                fs.locks().unlock_closed(fs.node(ino), owner, fh.0).await;
            }
            drop(closing);
            // If the bucket is full and no close(2) has reported that, `await_room` waits until the data are sent.
            if let Some((file, error)) = failure
                && let Err(error) = fs.writes().await_room(&file, error).await
            {
                tracing::error!(%ino, %error, "flush after close failed; data may be lost, check the file");
            }
            fs.close_handle(ino);
            pages.catch_up(&fs, ino);
        }));
    }

    pub(super) fn sync_file(&self, req: &Request, ino: INodeNo, fh: FileHandle, reply: ReplyEmpty) {
        let Some(file) = self
            .fs
            .table()
            .file(InodeId(ino.0))
            .filter(|file| self.fs.writes().needs_sync(file))
        else {
            return reply.ok();
        };
        let (fs, recipient) = (self.fs.clone(), self.recipient(fh));
        // Tells a successor, after a crash, that this fsync had no reply.
        let syncing = fs.handover().record(Record::Syncing(file.ino));
        self.answer_to(
            req,
            async move { fs.writes().sync_file(&file, recipient).await },
            move |flushed| {
                reply_empty(flushed, reply);
                drop(syncing);
            },
        );
    }
}
