//! The *top* of a mount: the directory of the volume that it shows as its root.

use std::sync::Arc;

use metadata::wire::read::ReadOp;
use metadata::wire::types::{Attr, FileKind, InodeId};

use super::{Fs, FsResult, log_errno};
use crate::client::names_of;
use crate::errno::Errno;

impl Fs {
    /// The directory at a path, even if another machine has just made it.
    pub async fn find_directory(self: &Arc<Self>, path: &str) -> FsResult<Arc<Attr>> {
        let mut dir = self.attrs().attr(self.table.directory(InodeId::ROOT)).await?;
        for name in names_of(path.as_bytes()).map_err(|_| Errno::EINVAL)? {
            let mut found = self.names().lookup(dir.node(), &name).await;
            if found == Err(Errno::ENOENT) {
                // After a linearizable read, lookups include all that the directory's group has acknowledged.
                let _ = self
                    .volume
                    .read_newest(dir.home, ReadOp::Usage)
                    .await
                    .map_err(|error| log_errno(&error))?;
                found = self.names().lookup(dir.node(), &name).await;
            }
            dir = Some(found?)
                .filter(|found| found.kind == FileKind::Directory)
                .ok_or(Errno::ENOTDIR)?;
        }
        Ok(dir)
    }

    /// Makes `dir`, found at `path`, the top; it stays the top if it is moved. Call it once, before mounting. A process
    /// that continues a mount passes `None`, because it has inherited the directory.
    pub fn set_top(&self, path: &str, dir: Option<&Attr>) {
        self.top_path.get_or_init(|| path.into());
        if let Some(dir) = dir {
            self.table.set_top(dir);
        }
    }

    /// The top's path in the volume. Fails with `ESTALE` if it was moved.
    pub async fn top_path(self: &Arc<Self>) -> FsResult<String> {
        let Some(path) = self.top_path.get() else {
            return Ok("/".into());
        };
        match self.find_directory(path).await {
            Ok(dir) if dir.ino == self.table.top() => Ok(path.clone()),
            Ok(_) | Err(Errno::ENOENT | Errno::ENOTDIR) => Err(Errno::ESTALE),
            Err(errno) => Err(errno),
        }
    }
}
