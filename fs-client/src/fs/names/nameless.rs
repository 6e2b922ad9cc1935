//! Files without a name: open(2) with `O_TMPFILE`. Such a file starts as an *orphan*, an inode that its group keeps
//! only while this mount has it open. link(2) makes it visible atomically, with all its data.

use std::sync::Arc;

use metadata::wire::op::FsOp;
use metadata::wire::outcome::Done;
use metadata::wire::types::{Attr, FileKind, InodeId, NodeRef};

use super::Names;
use super::entries::gone;
use super::facts::Facts;
use crate::errno::Errno;
use crate::fs::{Fs, FsResult, NewEntry};

/// An open handle of a file without a name. Dropping it closes the handle, which deletes the file.
pub struct Nameless {
    fs: Arc<Fs>,
    /// The file.
    pub attr: Attr,
    /// The caller has taken over the handle, so dropping this value does not close it.
    is_taken: bool,
}

impl Nameless {
    /// Passes the duty to close the handle to the caller.
    pub fn take(mut self) -> Attr {
        self.is_taken = true;
        self.attr.clone()
    }
}

impl Drop for Nameless {
    fn drop(&mut self) {
        if !self.is_taken {
            self.fs.close_handle(self.attr.ino);
        }
    }
}

impl Names<'_> {
    /// Creates and opens a file without a name, which inherits from `dir` as if it were created there.
    pub async fn create_nameless(self, dir: NodeRef, entry: &NewEntry) -> FsResult<Nameless> {
        let entry = &self.fs.squashed(entry);
        let mut facts = Facts::new(self.fs.timeouts.deadline);
        loop {
            let parent = facts.at_home(dir);
            self.fs.ensure_session(parent.home).await;
            let mode = self.fs.attrs().mode_in(parent, entry).await.map_err(gone)?;
            let op = FsOp::CreateNameless {
                parent,
                mode,
                uid: entry.uid,
                gid: entry.gid,
            };
            match self.fs.update(op, &mut facts).await.map_err(gone)? {
                Some(Done::Node { attr, .. }) => {
                    self.fs.table.open(attr.ino, FileKind::File, attr.home);
                    self.fs.table.become_orphan(attr.ino);
                    return Ok(Nameless {
                        fs: self.fs.clone(),
                        attr: *attr,
                        is_taken: false,
                    });
                }
                Some(_) => return Err(Errno::EIO),
                None => {}
            }
        }
    }

    /// Flushes a nameless file before link(2), so that it appears with all its data.
    pub async fn complete_nameless(self, ino: InodeId) -> FsResult<()> {
        let Some(file) = self.fs.table.file(ino).filter(|_| self.fs.table.is_orphan(ino)) else {
            return Ok(());
        };
        self.fs.writes().write_back(&file).await?;
        self.fs.losses().check_whole(ino)
    }
}
