//! read(2) and lseek(2).

use fs_client::Errno;
use fuser::{INodeNo, ReplyData, ReplyLseek, Request};
use metadata::wire::types::InodeId;

use crate::answers::reply_data;
use crate::{FuseFilesystem, REQUEST_BYTES_MAX, errno};

impl FuseFilesystem {
    pub(super) fn read_file(&self, req: &Request, ino: INodeNo, offset: u64, size: u32, reply: ReplyData) {
        let (ino, node) = (self.ino(ino), self.fs.node(self.ino(ino)));
        self.fs.writes().note_look(ino, req.pid());
        self.fs.attrs().note_read(node.ino);
        let size = size.min(REQUEST_BYTES_MAX);
        // Read-ahead spawns tasks, and this FUSE thread is outside the runtime.
        let _context = self.runtime.enter();
        let at_hand = self.fs.reads().read_cached(node, offset, size);
        self.pages.catch_up(&self.fs, ino);
        if let Some(bytes) = at_hand
            && self.caches.is_settled()
        {
            return reply_data(Ok(bytes), reply);
        }
        let fs = self.fs.clone();
        let work = async move { fs.reads().read(fs.writes().settled_node(ino).await?, offset, size).await };
        self.answer_to_reader(req, work, move |bytes| reply_data(bytes, reply));
    }

    pub(super) fn seek(&self, req: &Request, ino: INodeNo, offset: i64, whence: i32, reply: ReplyLseek) {
        let hole = match whence {
            libc::SEEK_DATA => false,
            libc::SEEK_HOLE => true,
            // The kernel does the others itself.
            _ => return reply.error(errno(Errno::EINVAL)),
        };
        let Ok(offset) = u64::try_from(offset) else { return reply.error(errno(Errno::ENXIO)) };
        let fs = self.fs.clone();
        let work = async move { fs.writes().seek(fs.writes().settled_node(InodeId(ino.0)).await?, offset, hole).await };
        self.answer_to(req, work, move |found| match found {
            Ok(found) => reply.offset(i64::try_from(found).unwrap_or(i64::MAX)),
            Err(error) => reply.error(errno(error)),
        });
    }
}
