//! Files without a name: open(2) with `O_TMPFILE`. They start as orphans that only this mount holds. link(2) makes one
//! visible atomically, with all its data.

use std::sync::Arc;

use metadata::op::FsOp;
use metadata::outcome::Done;
use metadata::types::{Attr, FileKind, InodeId, NodeRef};
use multicast::Level;

use super::facts::Facts;
use super::names::gone;
use super::{Fs, FsResult, NewEntry};
use crate::errno::Errno;

/// An open handle of a file without a name. Dropping it closes the handle, which deletes the file.
pub struct Nameless {
    fs: Arc<Fs>,
    /// The file.
    pub attr: Attr,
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

impl Fs {
    /// Creates and opens a file without a name, which inherits from `dir` as if it were created there.
    pub async fn create_nameless(self: &Arc<Self>, dir: NodeRef, entry: &NewEntry) -> FsResult<Nameless> {
        let mut facts = Facts::new(self.timeouts.deadline);
        loop {
            let parent = facts.at_home(dir);
            self.ensure_session(parent.home).await;
            if self.volume.level(parent.home) < Level(2) {
                return Err(Errno::EOPNOTSUPP);
            }
            let mode = self.mode_in(parent, entry).await.map_err(gone)?;
            let op = FsOp::CreateNameless { parent, mode, uid: entry.uid, gid: entry.gid };
            match self.update(op, &mut facts).await.map_err(gone)? {
                Some(Done::Node { attr, .. }) => {
                    self.table.open(attr.ino, FileKind::File, attr.home);
                    self.table.become_orphan(attr.ino);
                    return Ok(Nameless { fs: self.clone(), attr: *attr, is_taken: false });
                }
                Some(_) => return Err(Errno::EIO),
                None => {}
            }
        }
    }

    /// Flushes a nameless file before link(2), so that it appears with all its data.
    pub async fn complete_nameless(self: &Arc<Self>, ino: InodeId) -> FsResult<()> {
        match self.table.file(ino).filter(|file| file.is_dirty() && self.table.is_orphan(ino)) {
            Some(file) => self.write_back(&file).await,
            None => Ok(()),
        }
    }
}
