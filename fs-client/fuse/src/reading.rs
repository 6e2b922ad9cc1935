//! read(2) and lseek(2).
//!
//! A read is answered on its FUSE thread if the mount has the bytes in memory, and the kernel has dropped all that was
//! invalidated before. Otherwise a program could see these bytes, and then something older. All other reads become
//! tasks.

use std::sync::Arc;

use bytes::Bytes;
use fs_client::fs::file::OpenFile;
use fs_client::fs::{Fs, FsResult};
use fuser::{INodeNo, ReplyData, ReplyLseek, Request, Whence};
use metadata::wire::types::NodeRef;

use crate::answers::reply_data;
use crate::{FuseFilesystem, REQUEST_BYTES_MAX, errno};

/// A read that must not end before a size that the kernel has learned meanwhile: the kernel would pad the page with
/// zeros, and take them for content. See [`crate::pages`].
struct PageRead {
    /// `None` if the read bypasses the page cache.
    file: Option<Arc<OpenFile>>,
    offset: u64,
    size: u32,
}

impl PageRead {
    /// How often the mount has told the kernel a size of the file. Take the count before the data are fetched.
    fn announcements(&self) -> u64 {
        self.file.as_ref().map_or(0, |file| file.kernel_view.announcements())
    }

    /// True if `bytes` may be the reply: they fill the request, or no greater size can have been announced since
    /// `announcements` was taken.
    fn is_complete(&self, bytes: &[u8], announcements: u64) -> bool {
        let end = self.offset + bytes.len() as u64;
        bytes.len() >= self.size as usize
            || self
                .file
                .as_ref()
                .is_none_or(|file| file.kernel_view.admit_short_read(end, announcements))
    }

    async fn fetch(&self, fs: &Arc<Fs>, node: NodeRef) -> FsResult<Bytes> {
        let mut bytes = Bytes::new();
        loop {
            let (announcements, len) = (self.announcements(), bytes.len() as u32);
            let more = fs
                .reads()
                .read(node, self.offset + u64::from(len), self.size - len)
                .await?;
            bytes = if bytes.is_empty() {
                more
            } else {
                [bytes, more].concat().into()
            };
            if self.is_complete(&bytes, announcements) {
                return Ok(bytes);
            }
        }
    }
}

impl FuseFilesystem {
    /// `fills_pages`: the data go into the kernel's page cache.
    pub(super) fn read_file(
        &self,
        req: &Request,
        ino: INodeNo,
        offset: u64,
        size: u32,
        fills_pages: bool,
        reply: ReplyData,
    ) {
        let (ino, node) = (self.ino(ino), self.fs.node(self.ino(ino)));
        // The thread's next changes may depend on this read, and the file's access time does.
        self.fs.writes().note_look(ino, req.pid());
        self.fs.attrs().note_read(node.ino);

        let size = size.min(REQUEST_BYTES_MAX);
        // Read-ahead spawns tasks, and this FUSE thread is outside the runtime.
        let _context = self.runtime.enter();

        let file = self.fs.table().file(ino).filter(|_| fills_pages);
        let read = PageRead { file, offset, size };
        let announcements = read.announcements();
        let cached = self.fs.reads().read_cached(node, offset, size);
        // The file may have grown without the kernel being told yet.
        self.pages.catch_up(&self.fs, ino);
        if let Some(bytes) = cached
            && self.caches.is_settled()
            && read.is_complete(&bytes, announcements)
        {
            return reply_data(Ok(bytes), reply);
        }

        // A new file gets its final inode only when it is flushed, which `settled_node` waits for.
        let fs = self.fs.clone();
        let work = async move { read.fetch(&fs, fs.writes().settled_node(ino).await?).await };
        self.answer_to_reader(req, size as usize, work, move |bytes| reply_data(bytes, reply));
    }

    pub(super) fn seek(&self, req: &Request, ino: INodeNo, offset: u64, whence: Whence, reply: ReplyLseek) {
        let hole = whence == Whence::Hole;
        let ino = self.ino(ino);
        let fs = self.fs.clone();
        let work = async move {
            fs.writes()
                .seek(fs.writes().settled_node(ino).await?, offset, hole)
                .await
        };
        self.answer_to(req, work, move |found| match found {
            Ok(found) => reply.offset(found),
            Err(error) => reply.error(errno(error)),
        });
    }
}
