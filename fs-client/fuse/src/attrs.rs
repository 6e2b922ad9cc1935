//! Requests for attributes, extended attributes and the volume's totals.
//!
//! The kernel answers from its own caches, so a reply must wait until they hold nothing that contradicts it: they are
//! then *settled*. A *lease* is a reply with a TTL. Two more waits apply to attributes. A directory is *closed* while
//! the kernel may have stale names in it, and a request for its attributes waits until those are gone
//! (`name_leases.rs`). A file's size waits until the kernel has no *padding*, the zeros that fill a cached last page,
//! below it (`pages.rs`).
//!
//! Where both appear, `attr` has the committed attributes, and `shown` also includes this mount's uncommitted writes.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use fs_client::fencing::{Fence, fenced};
use fs_client::fs::file::OpenFile;
use fs_client::fs::{Fs, FsResult, Thread, Usage};
use fs_client::{Errno, Warmed};
use fuser::{
    FileAttr, FileHandle, INodeNo, ReplyAttr, ReplyEmpty, ReplyStatfs, ReplyStatx, ReplyXattr, Request, StatxAttr,
};
use metadata::wire::op::{SetAttr, XattrCondition};
use metadata::wire::types::{FileKind, InodeId, NAME_BYTES_MAX};

use crate::answers::{NO_TTL, attr_ttl, reply_empty, reply_xattr};
use crate::control::Control;
use crate::convert::{file_attr, name as to_name};
use crate::credentials::may_keep_set_group_id;
use crate::kernel_cache::InKernel;
use crate::name_leases::DirectoryRequest;
use crate::opening::Caller;
use crate::pages::extending;
use crate::signals::are_different_programs;
use crate::{CLOCK_ATTRIBUTE, FuseFilesystem, SYNC_ATTRIBUTE, errno};

/// The volume has no capacity of its own, but programs expect one: 1 PiB, 2^32 inodes. Each figure must fit into
/// 32 bits, or statfs(2) fails for older programs.
const VOLUME_BLOCKS: u64 = 1 << 30;
const VOLUME_INODES: u64 = u32::MAX as u64;
const STATFS_BLOCK_BYTES: u64 = 1 << 20;
const STATFS_BLOCK_BYTES_MIN: u64 = 4096;

impl FuseFilesystem {
    /// Calls `give` with an inode's attributes and the time for which the kernel may cache them.
    pub(super) fn get_attr(
        &self,
        req: &Request,
        number: INodeNo,
        fh: Option<FileHandle>,
        give: impl FnOnce(Result<(Duration, FileAttr), Errno>) + Send + 'static,
    ) {
        let ino = self.ino(number);
        self.fs.writes().note_look(ino, req.pid());
        // With a handle the kernel only revalidates its pages. Without one this is stat(2), which must be exact.
        let exact = fh.is_none() && self.fs.table().file(ino).is_some_and(|file| file.is_dirty());
        // Answer at once only if the kernel has no stale leases, no stale names in this directory, no removal to subtract
        // from this link count, and no zero padding that this size would turn into content. The task below waits for
        // each of these.
        if !exact
            && let Some((attr, shown)) = self.fs.attrs().seen_attr_cached(ino)
            && self.is_settled()
            && !self.caches.is_closed(number.0)
            && self.link_counts.may_tell(ino)
            && self.pages.may_tell_size(&self.fs, ino, &shown)
        {
            let shown = file_attr(&self.fs, &shown);
            return give(Ok((
                attr_ttl(&self.fs, &self.caches, number, &attr, &shown, InKernel::Known),
                shown,
            )));
        }

        let (fs, caches) = (self.fs.clone(), self.caches.clone());
        let (asker, leases, pages) = (fs.clone(), caches.clone(), self.pages.clone());
        let link_counts = self.link_counts.clone();
        let thread = req.pid();
        let work = async move {
            let uploading = if exact {
                upload_of_another(&asker, ino, thread)
            } else {
                None
            };
            if exact && uploading.is_none() {
                // Flushes the buffered writes, so that size and times are final.
                asker.attrs().settle_size(ino).await;
            }
            // A draft (a new file that only this mount knows) has its own attributes. If it has become another file,
            // that file lacks the draft's data until a flush.
            let is_other = asker.table().stands_for(ino).is_some();
            let node = if is_other {
                asker.writes().settled_node(ino).await?
            } else {
                asker.node(ino)
            };
            let seen = asker.attrs().seen_attr(node).await;
            if matches!(seen, Err(Errno::ESTALE)) {
                // After `ESTALE` the kernel looks the name up again. That lookup should find a file that stays.
                asker.names().prepare_second_lookup(ino).await;
            }

            let (attr, seen) = seen?;
            link_counts.prepare(ino).await;
            pages.prepare_size(&asker, ino, seen.size).await;
            leases.settle_names(number.0).await;

            let mut shown = file_attr(&asker, &seen);
            // With its committed times, a file that is being written could pass for idle. So it gets those that a flush
            // would give it now, unless the writer has set others.
            if uploading.is_some_and(|file| !asker.writes().holds_attrs(&file)) {
                shown.mtime = SystemTime::now();
                shown.ctime = shown.ctime.max(shown.mtime);
            }
            Ok((attr, shown))
        };
        self.answer_to(req, work, move |seen| {
            give(seen.map(|(attr, shown)| (attr_ttl(&fs, &caches, number, &attr, &shown, InKernel::Known), shown)));
        });
    }

    /// Notes a request during which the kernel locks the inode, if that is a directory: expiring a name there would
    /// block beyond the reach of signals.
    pub(super) fn begin_locked(&self, number: INodeNo) -> Option<DirectoryRequest> {
        let is_directory = self.fs.node(self.ino(number)).kind == FileKind::Directory;
        is_directory.then(|| self.caches.begin_request(number.0, None))?
    }

    /// `set.kill_privileges` asks to clear the set-id bits. It arrives as the kernel's flag, which older kernels never
    /// set. `fence` keeps a change of the size from being sent once the file's lock has expired.
    pub(super) fn set_attr(
        &self,
        req: &Request,
        ino: INodeNo,
        mut set: SetAttr,
        fence: Option<Fence>,
        reply: ReplyAttr,
    ) {
        let request = self.begin_locked(ino);
        let (ino, node) = (self.ino(ino), self.fs.node(self.ino(ino)));
        // Set-id bits are cleared when the owner changes, and when an unprivileged caller changes the content.
        let changes_owner = node.kind != FileKind::Directory && (set.uid.is_some() || set.gid.is_some());
        let truncates = set.size.is_some() && Caller::of(req).is_unprivileged();
        set.kill_privileges = set.mode.is_none() && (set.kill_privileges || changes_owner || truncates);
        let (fs, pages, keeps_size) = (self.fs.clone(), self.pages.clone(), set.size.is_none());
        let work = async move {
            let _request = request;
            let node = fs.writes().settled_node(ino).await?;
            let attr = match set == SetAttr::default() {
                true => fs.attrs().stat(node).await?,
                false => {
                    let (file, end) = (fs.table().file(ino), set.size.unwrap_or(0));
                    extending(file.as_deref(), end, fenced(fence, fs.attrs().set_attr(node, set))).await?
                }
            };
            // During a truncation the kernel writes no page back, so an invalidation could wait for ever.
            if keeps_size {
                pages.prepare_size(&fs, ino, attr.size).await;
            }
            Ok(attr)
        };
        let fs = self.fs.clone();
        self.answer_to(req, work, move |attr| match attr {
            // No lease: the kernel takes this reply as current even if an invalidation has overtaken it.
            Ok(attr) => reply.attr(&NO_TTL, &file_attr(&fs, &attr)),
            Err(error) => reply.error(errno(error)),
        });
    }

    pub(super) fn set_xattr(
        &self,
        req: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        condition: XattrCondition,
        reply: ReplyEmpty,
    ) {
        let (request, thread) = (self.begin_locked(ino), req.pid());
        let (fs, ino, name, value) = (
            self.fs.clone(),
            self.ino(ino),
            to_name(name),
            Bytes::copy_from_slice(value),
        );
        let work = async move {
            let _request = request;
            let node = fs.writes().settled_node(ino).await?;
            fs.attrs()
                .clear_set_group_id_for_acl(node, &name, |attr| may_keep_set_group_id(thread, attr))
                .await?;
            fs.attrs().set_xattr(node, name, value, condition).await
        };
        self.answer_to(req, work, move |set| reply_empty(set, reply));
    }

    /// Some reserved names are requests to the mount itself. All others are read from the inode.
    pub(super) fn get_xattr(&self, req: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        let ino = self.ino(ino);
        if name.as_bytes() == SYNC_ATTRIBUTE.as_bytes() {
            return self.catch_up(req, size, reply);
        }
        if let Some(suffix) = name.to_str().and_then(|name| name.strip_prefix(CLOCK_ATTRIBUTE)) {
            return self.exchange_clock(req, suffix, size, reply);
        }
        if let Some(control) = Control::parse(name) {
            return self.control(req, ino, control, size, reply);
        }
        // Answers a request for the mount's activity, and gives the reply back for any other name.
        let Some(reply) = self.tell_activity(req, name, size, reply) else {
            return;
        };
        if let Some((action, offset)) = Warmed::parse_attribute(name.as_bytes()) {
            let fs = self.fs.clone();
            let work = async move { Ok(fs.reads().warm(fs.node(ino), action, offset).await?.encode().into()) };
            return self.answer_to(req, work, move |warmed| reply_xattr(warmed, size, reply));
        }
        if let Some(result) = self.fs.attrs().xattr_cached(ino, name.as_bytes())
            && self.is_settled()
        {
            return reply_xattr(result, size, reply);
        }
        let (fs, name) = (self.fs.clone(), to_name(name));
        let work = async move { fs.attrs().xattr(fs.node(ino), name).await };
        self.answer_to(req, work, move |value| reply_xattr(value, size, reply));
    }
}

/// The open file, if its flush would have `thread` wait for the upload of another program's data. Only the writer needs
/// the file's final times, which it may compare with those after its close.
fn upload_of_another(fs: &Arc<Fs>, ino: InodeId, thread: Thread) -> Option<Arc<OpenFile>> {
    let file = fs.table().file(ino)?;
    let is_waiting_for_another = !file.is_quick_to_flush() && are_different_programs(file.kernel_view.writer(), thread);
    if is_waiting_for_another { Some(file) } else { None }
}

pub(super) fn reply_attr(result: FsResult<(Duration, FileAttr)>, reply: ReplyAttr) {
    match result {
        Ok((ttl, shown)) => reply.attr(&ttl, &shown),
        Err(error) => reply.error(errno(error)),
    }
}

pub(super) fn reply_statx(result: FsResult<(Duration, FileAttr)>, reply: ReplyStatx) {
    match result {
        Ok((ttl, shown)) => {
            // The root has no birth time.
            let btime = Some(shown.crtime).filter(|born| *born != SystemTime::UNIX_EPOCH);
            reply.statx(
                &ttl,
                &StatxAttr {
                    btime,
                    ..StatxAttr::from(shown)
                },
            );
        }
        Err(error) => reply.error(errno(error)),
    }
}

pub(super) fn reply_statfs(usage: FsResult<Usage>, reply: ReplyStatfs) {
    let Usage { inodes, bytes, quota } = match usage {
        Ok(usage) => usage,
        Err(error) => return reply.error(errno(error)),
    };
    let capacity = quota.bytes.unwrap_or(VOLUME_BLOCKS * STATFS_BLOCK_BYTES);
    // A small quota needs small blocks.
    let block = (capacity / VOLUME_BLOCKS)
        .next_power_of_two()
        .clamp(STATFS_BLOCK_BYTES_MIN, STATFS_BLOCK_BYTES);
    let (blocks, free) = (capacity.div_ceil(block), capacity.saturating_sub(bytes) / block);
    let files = quota.inodes.unwrap_or(VOLUME_INODES);
    let name_max = u32::try_from(NAME_BYTES_MAX).unwrap_or(u32::MAX);
    reply.statfs(
        blocks,
        free,
        free,
        files,
        files.saturating_sub(inodes),
        block as u32,
        name_max,
        block as u32,
    );
}
