//! Close-to-open consistency for directories, `globalfs sync` and `globalfs clock`.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use fs_client::Errno;
use fs_client::fs::{Directory, Fs};
use fuser::{FileHandle, FopenFlags, ReplyOpen, ReplyXattr, Request};
use metadata::types::NodeRef;
use parking_lot::Mutex;

use crate::answers::reply_xattr;
use crate::{FuseFilesystem, errno};

/// Reading this extended attribute of any inode returns once all data that the mount has accepted are committed, and
/// the mount shows everything that was acknowledged anywhere before. Its value is empty.
pub const SYNC_ATTRIBUTE: &str = "system.globalfs.sync";

/// Reading this extended attribute commits all data that the mount has accepted, and gives a clock token. Reading it with
/// a dot and a token appended returns once the mount shows all that the token does.
pub const CLOCK_ATTRIBUTE: &str = "system.globalfs.clock";

/// Closes a directory handle if opendir(3) fails or is interrupted: the kernel will send no release for it.
struct OpenDirGuard {
    fs: Arc<Fs>,
    dirs: Arc<Mutex<HashMap<u64, Arc<Directory>>>>,
    node: NodeRef,
    handle: Option<u64>,
}

impl OpenDirGuard {
    /// Disarms the guard: the kernel gets the handle.
    fn end(mut self) {
        self.handle = None;
    }
}

impl Drop for OpenDirGuard {
    fn drop(&mut self) {
        if let Some(handle) = self.handle {
            self.dirs.lock().remove(&handle);
            self.fs.close_handle(self.node.ino);
        }
    }
}

impl FuseFilesystem {
    /// opendir(3) on a close-to-open mount.
    pub(super) fn open_newest_dir(&self, req: &Request, node: NodeRef, reply: ReplyOpen) {
        self.fs.table().open(node.ino, node.kind, node.home);
        let handle = self.open_dir(node.ino);
        let opening = OpenDirGuard { fs: self.fs.clone(), dirs: self.dirs.clone(), node, handle: Some(handle) };
        let work = async move {
            opening.fs.names().see_newest(node).await?;
            opening.end();
            Ok(())
        };
        self.answer_to(req, work, move |opened| match opened {
            Ok(()) => reply.opened(FileHandle(handle), FopenFlags::empty()),
            Err(error) => reply.error(errno(error)),
        });
    }

    /// `suffix` is what follows [`CLOCK_ATTRIBUTE`] in the attribute's name.
    pub(super) fn exchange_clock(&self, req: &Request, suffix: &str, size: u32, reply: ReplyXattr) {
        let (fs, token) = (self.fs.clone(), suffix.strip_prefix('.').map(str::parse));
        let work = async move {
            match token {
                None => Ok(fs.clock_token().await?.to_string().into()),
                Some(token) => fs.await_token(token.map_err(|_| Errno::EINVAL)?).await.map(|()| Bytes::new()),
            }
        };
        self.answer_to(req, work, move |value| reply_xattr(value, size, reply));
    }

    /// See [`SYNC_ATTRIBUTE`].
    pub(super) fn catch_up(&self, req: &Request, size: u32, reply: ReplyXattr) {
        let fs = self.fs.clone();
        let work = async move { fs.names().catch_up().await.map(|()| Bytes::new()) };
        self.answer_to(req, work, move |done| reply_xattr(done, size, reply));
    }
}
