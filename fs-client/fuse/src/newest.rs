//! Requests that wait until the mount shows the newest state, or that of a clock token: opening a directory under
//! close-to-open consistency, `globalfs sync` and `globalfs clock`.

use bytes::Bytes;
use fs_client::Errno;
use fuser::{FileHandle, FopenFlags, ReplyOpen, ReplyXattr, Request};
use metadata::wire::types::NodeRef;

use crate::answers::reply_xattr;
use crate::opening::OpenGuard;
use crate::{FuseFilesystem, errno};

/// Reading this extended attribute of any inode returns once all data that the mount has accepted are committed, and
/// the mount shows everything that was acknowledged anywhere before. Its value is empty.
pub const SYNC_ATTRIBUTE: &str = "system.globalfs.sync";

/// Reading this extended attribute commits all data that the mount has accepted, and gives a clock token. Reading it with
/// a dot and a token appended returns once the mount shows all that the token does.
pub const CLOCK_ATTRIBUTE: &str = "system.globalfs.clock";

impl FuseFilesystem {
    /// opendir(3) on a close-to-open mount.
    pub(super) fn open_newest_dir(&self, req: &Request, node: NodeRef, reply: ReplyOpen) {
        let (fs, handles, handle) = (
            self.fs.clone(),
            self.handles.clone(),
            FileHandle(self.next_handle(0).number),
        );
        let opening = OpenGuard::begin(&fs, node, handle);
        let work = async move {
            fs.names().see_newest(node).await?;
            opening.end();
            Ok(())
        };
        self.answer_to(req, work, move |opened| match opened {
            Ok(()) => reply.opened(handles.add_directory(node.ino, handle), FopenFlags::empty()),
            Err(error) => reply.error(errno(error)),
        });
    }

    /// `suffix` is what follows [`CLOCK_ATTRIBUTE`] in the attribute's name.
    pub(super) fn exchange_clock(&self, req: &Request, suffix: &str, size: u32, reply: ReplyXattr) {
        // A caller that has left out the dot means to wait, and must not take a new token for its success.
        let token = suffix.strip_prefix('.').map(str::parse);
        if token.is_none() && !suffix.is_empty() {
            return reply.error(errno(Errno::EINVAL));
        }

        let fs = self.fs.clone();
        let work = async move {
            match token {
                None => {
                    let token = fs.clock_token().await;
                    Ok(fs.writes().report_losses().and(token)?.to_string().into())
                }
                Some(token) => fs
                    .await_token(token.map_err(|_| Errno::EINVAL)?)
                    .await
                    .map(|()| Bytes::new()),
            }
        };
        self.answer_to(req, work, move |value| reply_xattr(value, size, reply));
    }

    /// See [`SYNC_ATTRIBUTE`].
    pub(super) fn catch_up(&self, req: &Request, size: u32, reply: ReplyXattr) {
        let fs = self.fs.clone();
        let work = async move {
            let caught_up = fs.names().catch_up().await;
            fs.writes().report_losses().and(caught_up).map(|()| Bytes::new())
        };
        self.answer_to(req, work, move |done| reply_xattr(done, size, reply));
    }
}
