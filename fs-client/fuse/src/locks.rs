//! Lock requests of fcntl(2) and flock(2).

use fs_client::fs::LockRequest;
use fuser::{INodeNo, ReplyEmpty, ReplyLock, Request};

use crate::answers::reply_empty;
use crate::convert::lock_number;
use crate::signals::has_signal;
use crate::{FuseFilesystem, errno};

impl FuseFilesystem {
    pub(super) fn test_lock(&self, req: &Request, ino: INodeNo, request: LockRequest, reply: ReplyLock) {
        let (fs, ino) = (self.fs.clone(), self.ino(ino));
        let asker = fs.clone();
        let work = async move { asker.locks().test_lock(asker.writes().settled_node(ino).await?, request).await };
        self.answer_to(req, work, move |found| match found {
            Ok(None) => reply.locked(request.range.start, request.range.end, libc::F_UNLCK, 0),
            // A process of another mount means nothing here.
            Ok(Some(held)) => {
                let pid = if held.session == fs.session() { held.pid } else { 0 };
                reply.locked(held.range.start, held.range.end, lock_number(held.kind), pid);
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
            fs.locks().lock_for(fs.writes().settled_node(ino).await?, request, sleep.then_some(is_interrupted)).await
        };
        self.answer_to(req, work, done);
    }
}
