//! Lock requests of fcntl(2) and flock(2).
//!
//! A lock can expire while its holder still runs. A *fence* marks the writes that were made under a lock, so that none
//! of them is committed after the lock has expired.

use fs_client::fencing::Fence;
use fs_client::fs::{FsResult, LockRequest};
use fuser::{FileHandle, INodeNo, LockType, ReplyEmpty, ReplyLock, Request};
use metadata::wire::types::InodeId;

use crate::answers::reply_empty;
use crate::convert::lock_type;
use crate::opening::OpenHandle;
use crate::signals::has_signal;
use crate::{FuseFilesystem, errno};

impl FuseFilesystem {
    /// Fails for a handle that has lost its lock, or data in a crash.
    pub(super) fn check_handle(&self, ino: INodeNo, fh: impl Into<Option<FileHandle>>) -> FsResult<()> {
        let Some(fh) = fh.into() else { return Ok(()) };
        self.handles.check(fh)?;
        self.fs
            .locks()
            .check_handle(InodeId(ino.0), fh.0, OpenHandle::may_write(fh))
    }

    /// As [`FuseFilesystem::check_handle`], for a change of the contents, which must run under the returned fence.
    pub(super) fn fence(&self, ino: INodeNo, fh: impl Into<Option<FileHandle>>) -> FsResult<Option<Fence>> {
        // The fence is taken first: otherwise the loss of a lock between the two calls would be missed.
        let fence = self.fs.locks().fence(InodeId(ino.0));
        self.check_handle(ino, fh).map(|()| fence)
    }

    /// Checks a write-back from a mapping. The kernel sends it through any handle that has mapped the file, whoever has
    /// changed the page. So after the loss of a lock, the earliest handle that may have a mapping is checked.
    pub(super) fn check_mappers(&self, ino: InodeId) -> FsResult<()> {
        if !self.fs.locks().has_lost(ino) {
            return Ok(());
        }
        self.check_handle(INodeNo(ino.0), self.handles.first_mapper(ino))
    }

    pub(super) fn test_lock(&self, req: &Request, ino: INodeNo, request: LockRequest, reply: ReplyLock) {
        let (fs, ino) = (self.fs.clone(), self.ino(ino));
        let asker = fs.clone();
        let work = async move {
            asker
                .locks()
                .test_lock(asker.writes().settled_node(ino).await?, request)
                .await
        };
        self.answer_to(req, work, move |found| match found {
            Ok(None) => reply.locked(request.range.start, request.range.end, LockType::Unlock, 0),
            // A process of another mount means nothing here.
            Ok(Some(held)) => {
                let pid = if held.session == fs.session() { held.pid } else { 0 };
                reply.locked(held.range.start, held.range.end, lock_type(held.kind), pid);
            }
            Err(error) => reply.error(errno(error)),
        });
    }

    /// With `sleep`, waits for conflicting locks. An unlock completes even if the caller is interrupted.
    pub(super) fn set_lock(&self, req: &Request, ino: INodeNo, request: LockRequest, sleep: bool, reply: ReplyEmpty) {
        let (fs, ino) = (self.fs.clone(), self.ino(ino));
        let done = move |locked| reply_empty(locked, reply);
        if request.kind.is_none() {
            return self.answer_anyway(
                req,
                async move { fs.locks().lock(fs.writes().settled_node(ino).await?, request).await },
                done,
            );
        }
        let thread = req.pid();
        let work = async move {
            // Any signal ends the wait: programs limit it with `alarm(2)`.
            let is_interrupted: &(dyn Fn() -> bool + Sync) = &|| has_signal(thread);
            fs.locks()
                .lock_for(
                    fs.writes().settled_node(ino).await?,
                    request,
                    sleep.then_some(is_interrupted),
                )
                .await
        };
        self.answer_to(req, work, done);
    }
}
