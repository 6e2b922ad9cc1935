//! open(2) with `O_TMPFILE`.

use std::sync::atomic::Ordering;

use fs_client::fs::NewEntry;
use fuser::{INodeNo, ReplyCreate, Request};

use crate::answers::{GENERATION, NO_TTL};
use crate::convert::file_attr;
use crate::opening::{caching_flags, note_opened};
use crate::{FuseFilesystem, errno};

impl FuseFilesystem {
    /// Creates and opens a file without a name.
    pub(super) fn create_nameless(
        &self,
        req: &Request,
        parent: INodeNo,
        entry: NewEntry,
        flags: i32,
        reply: ReplyCreate,
    ) {
        let (fs, dir) = (self.fs.clone(), self.fs.table().directory(self.ino(parent)));
        let caching = caching_flags(flags, &self.fs);
        let handle = self.next_handle(flags).with_caching(caching);
        // If the caller is interrupted, the create must still finish, so that the file can be closed again.
        let work = async move { fs.names().create_nameless(dir, &entry).await };
        let (fs, handles) = (self.fs.clone(), self.handles.clone());
        self.answer_anyway(req, work, move |made| match made {
            Ok(made) => {
                // `take` leaves the file open: from here on, the kernel's release closes it.
                let attr = made.take();
                // The kernel counts this reply as a lookup of the inode, so the mount's inode table does too.
                fs.table().remember(&attr);
                if let Some(file) = fs.table().file(attr.ino) {
                    file.is_new.store(true, Ordering::Relaxed);
                }
                note_opened(&fs, attr.ino, handles.add_file(attr.ino, handle));
                reply.created(&NO_TTL, &file_attr(&fs, &attr), GENERATION, handle, caching);
            }
            Err(error) => reply.error(errno(error)),
        });
    }
}
