//! Reads and changes of an inode's attributes, symlink target and extended attributes.
//!
//! The *committed* attributes are those in the metadata. Programs must also see this mount's buffered writes, so the
//! attributes that are *shown* to them have the size and times adjusted. A *draft* is a new, open file that only this
//! mount knows so far. Some changes of a new file's attributes are *held*: they are sent with its first flush.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use metadata::wire::op::{FsOp, SetAttr, XattrCondition};
use metadata::wire::outcome::Done;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{Attr, FILE_BYTES_MAX, FileKind, InodeId, NodeRef};

use super::Attrs;
use super::changed_files::ChangedFiles;
use crate::errno::Errno;
use crate::fencing;
use crate::fs::file::OpenFile;
use crate::fs::names::facts::Facts;
use crate::fs::writes::causes::spawn_for_asker;
use crate::fs::{Answer, FsResult};
use crate::waiting;

/// Attempts to get consistent attributes of a file that is flushed continuously.
const LOOKS_MAX: u32 = 16;
/// How long an operation waits for a flush of appends or drafts that it depends on.
pub(in crate::fs) const FLUSH_PATIENCE: Duration = Duration::from_secs(2);
const XATTR_NAME_MAX: usize = 255;
const XATTR_BYTES_MAX: usize = 64 << 10;

impl<'a> Attrs<'a> {
    /// The open files that others have changed.
    pub fn changed_files(self) -> &'a Arc<ChangedFiles> {
        &self.state.changed_files
    }

    /// Prefetches attributes that the kernel will ask for, as it does for a directory after each change in it.
    pub(in crate::fs) fn expect_attr(self, node: NodeRef) {
        if !self.fs.is_linearizable() && self.fs.volume.cache().attr(node.home, node.ino).is_none() {
            let fs = self.fs.clone();
            tokio::spawn(async move {
                let _ = fs.attrs.attr_flights.get_attr(&fs, node).await;
            });
        }
    }

    /// Requests the attributes, without sharing another caller's request.
    pub(super) fn ask_attr(self, node: NodeRef) -> BoxFuture<'a, FsResult<Arc<Attr>>> {
        Box::pin(async move {
            let known = || self.fs.volume.cache().attr(node.home, node.ino);
            match self
                .fs
                .ask_unless(node, ReadOp::GetAttr { ino: node.ino }, known)
                .await?
            {
                Answer::Cache(attr) => Ok(attr),
                Answer::Replica(ReadAnswer::Attr(attr)) => Ok(Arc::from(attr)),
                Answer::Replica(_) => Err(Errno::EIO),
            }
        })
    }

    /// The committed attributes if they are cached, or those of a draft.
    pub fn cached_attr(self, ino: InodeId) -> Option<Arc<Attr>> {
        self.fs
            .volume
            .cache()
            .attr(self.fs.table.home(ino), ino)
            .or_else(|| self.fs.writes().drafted_inode(ino))
    }

    /// The committed attributes, or those of a draft.
    pub async fn attr(self, node: NodeRef) -> FsResult<Arc<Attr>> {
        let cached = self.fs.volume.cache().attr(node.home, node.ino);
        if let Some(attr) = cached.or_else(|| self.fs.writes().drafted_inode(node.ino)) {
            return Ok(attr);
        }
        if self.fs.is_linearizable() {
            // A shared request may have been answered before this call began.
            return self.ask_attr(node).await;
        }
        self.state.attr_flights.get_attr(self.fs, node).await
    }

    /// The attributes with what this mount has written and not flushed.
    pub fn show(self, attr: &Attr) -> Attr {
        let mut shown = attr.clone();
        if attr.kind == FileKind::File
            && let Some(file) = self.fs.table.file(attr.ino)
        {
            file.show(&mut shown);
        }
        shown
    }

    /// The committed attributes, and the same with this mount's uncommitted writes, if that needs no waiting.
    pub fn seen_attr_cached(self, ino: InodeId) -> Option<(Arc<Attr>, Attr)> {
        let file = self.fs.table.file(ino);
        let version = file.as_ref().map(|file| file.version());
        let attr = self.cached_attr(ino)?;
        let mut shown = (*attr).clone();
        let is_steady = file.is_none_or(|file| {
            version
                .flatten()
                .is_some_and(|version| file.show_since(version, &mut shown))
        });
        is_steady.then_some((attr, shown))
    }

    /// As [`Attrs::seen_attr_cached`], but fetches the attributes if necessary. Retries if a flush interferes: a size that
    /// misses its data or counts them twice would make the next write overwrite data or leave a hole.
    pub async fn seen_attr(self, node: NodeRef) -> FsResult<(Arc<Attr>, Attr)> {
        for _ in 0..LOOKS_MAX {
            let Some(file) = self.fs.table.file(node.ino) else {
                break;
            };
            let Some(version) = file.version() else {
                // Wait for the flush to end, but not for as long as a region may be cut off.
                if tokio::time::timeout(FLUSH_PATIENCE, file.work.lock()).await.is_err() {
                    break;
                }
                continue;
            };
            let attr = self.attr(node).await?;
            let mut shown = (*attr).clone();
            if file.show_since(version, &mut shown) {
                return Ok((attr, shown));
            }
        }
        let attr = self.attr(node).await?;
        let shown = self.show(&attr);
        Ok((attr, shown))
    }

    /// Flushes before stat(2), so that size and times are final. Skipped while the bucket is failing, unless the file
    /// is short enough to be stored inline.
    pub async fn settle_size(self, ino: InodeId) {
        let Some(file) = self.fs.table.file(ino).filter(|file| file.is_dirty()) else {
            return;
        };
        let known = self
            .fs
            .volume
            .cache()
            .attr_hint(self.fs.table.home(ino), ino)
            .map_or(0, |attr| attr.size);
        let fits = |end: u64| end <= u64::from(self.fs.limits.inline_bytes_max);
        let is_short = self
            .fs
            .writes()
            .with_state(&file, |state| state.is_only_in_memory() && fits(state.size(known)));
        if is_short || !self.fs.writes().is_bucket_failing() {
            // stat(2) reports no write errors. fsync and close do, also for this flush.
            let _ = self.fs.writes().write_back(&file).await;
        }
    }

    /// Attributes for stat(2), including data that could not be flushed.
    pub async fn stat(self, node: NodeRef) -> FsResult<Attr> {
        self.settle_size(node.ino).await;
        self.seen_attr(node).await.map(|(_, shown)| shown)
    }

    /// setattr: chmod, chown, truncate, utimens.
    pub async fn set_attr(self, node: NodeRef, set: SetAttr) -> FsResult<Attr> {
        if set.size.is_some_and(|size| size > FILE_BYTES_MAX) {
            return Err(Errno::EFBIG);
        }
        let set = self.fs.checked_change(node.kind, set)?;
        if let Some(shown) = self.fs.writes().hold_attrs(node, &set) {
            return Ok(shown);
        }

        // Buffered writes came before this change, so they are flushed first, unless a truncation discards them.
        match self.fs.table.file(node.ino).filter(|file| file.is_unsaved()) {
            Some(file) if set.size == Some(0) && file.draft().is_none() && !self.fs.writes().holds_attrs(&file) => {
                // In a task of its own: cancellation would neither discard nor restore the buffered data.
                let fs = self.fs.clone();
                let emptying = async move { fs.attrs().empty(node, &set, &file).await };
                let task = spawn_for_asker(waiting::since(), fencing::fenced(fencing::current(), emptying));
                return task.await.unwrap_or(Err(Errno::EIO));
            }
            Some(file) => {
                let flushed = self.fs.writes().write_back(&file).await;
                // Dropped data no longer block this change, and fsync reports them.
                if file.is_dirty() {
                    flushed?;
                }
            }
            None => {}
        }
        self.send_attr(node, &set).await
    }

    /// Truncates to zero. Buffered data need no flush, but are discarded only once the truncation has succeeded.
    async fn empty(self, node: NodeRef, set: &SetAttr, file: &OpenFile) -> FsResult<Attr> {
        let _work = file.work.lock().await;
        // An update in doubt (sent, but unanswered) that executed after the truncation would bring its data back.
        self.fs.writes().resolve_in_doubt(file).await?;
        // This takes the data out of the buffer. `cancel_flush` then discards them, or puts them back on failure.
        let delivery = self.fs.writes().begin_flush(file);
        let result = self.send_attr(node, set).await;
        if let Some(delivery) = delivery {
            self.fs.writes().cancel_flush(file, delivery, result.is_ok());
        }
        result
    }

    /// Commits a change of attributes, and retries if the inode has moved or the update is stale.
    pub(in crate::fs) fn send_attr(self, node: NodeRef, set: &'a SetAttr) -> BoxFuture<'a, FsResult<Attr>> {
        Box::pin(async move {
            let mut facts = Facts::new(self.fs.timeouts.deadline);
            loop {
                let node = facts.at_home(node);
                let empties = set.size == Some(0);
                let op = FsOp::SetAttr { node, set: set.clone() };
                match self.fs.update(op, &mut facts).await? {
                    Some(Done::Node { attr, .. }) => {
                        if empties {
                            self.fs.losses().note_emptied(node.ino);
                        }
                        self.fs
                            .table
                            .file(node.ino)
                            .inspect(|file| file.unsynced.lock().note_change(&attr));
                        return Ok(*attr);
                    }
                    Some(_) => return Err(Errno::EIO),
                    None => {}
                }
            }
        })
    }

    /// A symlink's target.
    pub async fn read_link(self, node: NodeRef) -> FsResult<Bytes> {
        if let Some(target) = self.fs.volume.cache().target(node.home, node.ino) {
            return Ok(target);
        }
        match self.fs.ask(node, ReadOp::ReadLink { ino: node.ino }).await? {
            ReadAnswer::Target(target) => Ok(target),
            _ => Err(Errno::EIO),
        }
    }

    /// An xattr's value, if the cache can answer.
    pub fn xattr_cached(self, ino: InodeId, name: &[u8]) -> Option<FsResult<Bytes>> {
        let value = self.fs.volume.cache().xattr(self.fs.table.home(ino), ino, name)?;
        Some(value.ok_or(Errno::ENODATA))
    }

    /// An xattr's value.
    pub async fn xattr(self, node: NodeRef, name: Bytes) -> FsResult<Bytes> {
        check_xattr(&name)?;
        // Most inodes have no xattrs, and the kernel asks before the first write to each. The attributes answer that,
        // and are more useful to cache.
        if self.attr(node).await?.xattrs == 0 {
            return Err(Errno::ENODATA);
        }
        match self.fs.ask(node, ReadOp::GetXattr { ino: node.ino, name }).await? {
            ReadAnswer::Xattr(value) => Ok(value),
            _ => Err(Errno::EIO),
        }
    }

    /// All xattrs' names, each ended by a zero byte.
    pub async fn xattr_names(self, node: NodeRef) -> FsResult<Vec<u8>> {
        if self
            .fs
            .volume
            .cache()
            .attr(node.home, node.ino)
            .is_some_and(|attr| attr.xattrs == 0)
        {
            return Ok(Vec::new());
        }
        let ReadAnswer::Xattrs(names) = self.fs.ask(node, ReadOp::ListXattr { ino: node.ino }).await? else {
            return Err(Errno::EIO);
        };
        let mut list = Vec::new();
        for name in names {
            list.extend_from_slice(&name);
            list.push(0);
        }
        Ok(list)
    }

    /// setxattr(2).
    pub async fn set_xattr(self, node: NodeRef, name: Bytes, value: Bytes, condition: XattrCondition) -> FsResult<()> {
        check_xattr(&name)?;
        if value.len() > XATTR_BYTES_MAX {
            return Err(Errno::E2BIG);
        }
        if condition == XattrCondition::Any && self.fs.writes().hold_acl(node, &name, &value) {
            return Ok(());
        }
        // Held changes go first: a later change of mode or owner would alter an ACL, and drop capabilities.
        if let Some(file) = self
            .fs
            .table
            .file(node.ino)
            .filter(|file| self.fs.writes().holds_attrs(file))
        {
            self.fs.writes().write_back(&file).await?;
        }
        let mut facts = Facts::new(self.fs.timeouts.deadline);
        loop {
            let op = FsOp::SetXattr {
                node: facts.at_home(node),
                name: name.clone(),
                value: value.clone(),
                condition,
            };
            if self.fs.update(op, &mut facts).await?.is_some() {
                return Ok(());
            }
        }
    }

    /// removexattr(2).
    pub async fn remove_xattr(self, node: NodeRef, name: Bytes) -> FsResult<()> {
        check_xattr(&name)?;
        let mut facts = Facts::new(self.fs.timeouts.deadline);
        loop {
            let op = FsOp::RemoveXattr {
                node: facts.at_home(node),
                name: name.clone(),
            };
            if self.fs.update(op, &mut facts).await?.is_some() {
                return Ok(());
            }
        }
    }
}

fn check_xattr(name: &Bytes) -> FsResult<()> {
    if name.is_empty() || name.len() > XATTR_NAME_MAX {
        return Err(Errno::ERANGE);
    }
    Ok(())
}
