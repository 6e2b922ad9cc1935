//! Files that get their name only when they are complete. Giving the name is called *publishing*.
//!
//! A small file stays in memory, and one update creates it with its content and name. Any other is written to a
//! *nameless* file, as with `O_TMPFILE`, by the ordinary flushes. Those bound its memory, and commit its blobs before
//! the collector could refuse references to them as too old. A copy that only refers to other files' blobs needs no
//! nameless file either, if one update can hold all those references.
//!
//! A `Safeguard` is a check that is always on, except in simulations that must prove that they notice its absence.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use metadata::wire::op::{Change, SetAttr, XattrCondition};
use metadata::wire::publish::{FinalAttributes, NewContent, Published};
use metadata::wire::subvolume::Label;
use metadata::wire::types::{Attr, BlobRange, FILE_BYTES_MAX, FileKind, NodeRef};
use multicast::ids::GroupId;
use multicast::safeguard::Safeguard;
use tokio::runtime::Handle;
use tokio::sync::OwnedSemaphorePermit;

use super::early_copies::Holders;
use super::{Write, Writes};
use crate::errno::Errno;
use crate::fs::file::OpenFile;
use crate::fs::names::publish::{Condition, Publication};
use crate::fs::{Fs, FsResult, NewEntry, log_errno};

/// The largest file that stays in memory, and the largest piece of a write to any other.
const SMALL_BYTES_MAX: usize = 1 << 20;
/// Sources whose extents are fetched together, and shared by as few updates as possible.
const SOURCES_AT_ONCE: usize = 128;

/// A file without a name. Dropping it leaves nothing behind.
#[derive(Debug)]
pub struct Unpublished {
    fs: Arc<Fs>,
    /// The directory from which a nameless file inherits.
    near: NodeRef,
    entry: NewEntry,
    /// The whole content, until there is a nameless file.
    small: Vec<u8>,
    /// The share of the mount's memory for small files that `small` takes.
    room: Option<OwnedSemaphorePermit>,
    /// The whole content instead of `small`, until there is a nameless file.
    deferred: Option<Box<DeferredShares>>,
    nameless: Option<Arc<OpenFile>>,
    /// False during each call, and for ever if that fails or is cancelled: the content may then have a gap.
    is_usable: bool,
    /// Lets `drop` close the nameless file from any thread.
    runtime: Handle,
}

/// A range of an existing file, and its offset in a new one.
#[derive(Clone, Debug)]
pub struct SharedRange {
    /// The source, which must keep this content.
    pub file: Attr,
    pub range: Range<u64>,
    pub to: u64,
}

/// Content that consists of other files' blobs, which the publishing update can share by itself.
#[derive(Debug)]
struct DeferredShares {
    sources: Vec<SharedRange>,
    changes: Vec<Change>,
    /// The group and subvolume of the sources, in which alone their blobs can be shared.
    home: GroupId,
    label: Label,
}

impl DeferredShares {
    /// A policy with `sync` needs the copies before the commit, which only a nameless file's flush makes.
    fn fit_into(&self, dir: &Attr) -> bool {
        dir.home == self.home && dir.label() == self.label && !dir.waits_for_copies()
    }
}

impl Writes<'_> {
    /// Begins a file that will be published in `near`, or in a directory that is yet to be made below it.
    pub fn unpublished(self, near: NodeRef, entry: NewEntry) -> FsResult<Unpublished> {
        // `is_past`: the directory belongs to a past state, as below `.snapshots`.
        if self.fs.is_read_only() || crate::is_past(near.ino) {
            return Err(Errno::EROFS);
        }
        self.fs.check_writable(near)?;
        let (fs, runtime, entry) = (self.fs.clone(), Handle::current(), self.fs.squashed(&entry));
        Ok(Unpublished {
            fs,
            near,
            entry,
            small: Vec::new(),
            room: None,
            deferred: None,
            nameless: None,
            is_usable: true,
            runtime,
        })
    }
}

impl Unpublished {
    fn begin_call(&mut self) -> FsResult<()> {
        if std::mem::take(&mut self.is_usable) {
            Ok(())
        } else {
            Err(Errno::EBADF)
        }
    }

    /// Ranges that are never written become holes.
    pub async fn write_at(&mut self, offset: u64, bytes: &[u8]) -> FsResult<()> {
        self.begin_call()?;
        if offset != self.small.len() as u64 || !self.keep_in_memory(bytes) {
            let file = self.nameless().await?;
            self.write_through(&file, offset, bytes).await?;
        }
        self.is_usable = true;
        Ok(())
    }

    /// Appends to the content in memory. False if the file is no longer small, or the mount has no room for it.
    fn keep_in_memory(&mut self, bytes: &[u8]) -> bool {
        if self.nameless.is_some() || self.deferred.is_some() || self.small.len() + bytes.len() > SMALL_BYTES_MAX {
            return false;
        }
        let Ok(mut room) = self
            .fs
            .writes
            .small_files
            .clone()
            .try_acquire_many_owned(bytes.len() as u32)
        else {
            return false;
        };
        if let Some(held) = self.room.take() {
            room.merge(held);
        }
        self.room = Some(room);
        self.small.extend_from_slice(bytes);
        true
    }

    async fn write_through(&self, file: &Arc<OpenFile>, offset: u64, bytes: &[u8]) -> FsResult<()> {
        for (offset, bytes) in (offset..).step_by(SMALL_BYTES_MAX).zip(bytes.chunks(SMALL_BYTES_MAX)) {
            self.fs
                .writes()
                .write_settled(
                    file,
                    Write {
                        offset,
                        bytes,
                        append: false,
                        kill_privileges: false,
                    },
                )
                .await?;
        }
        Ok(())
    }

    /// Returns the nameless file. The first call creates it, and moves the content from memory into it.
    async fn nameless(&mut self) -> FsResult<Arc<OpenFile>> {
        if let Some(file) = &self.nameless {
            return Ok(file.clone());
        }
        let attr = match self.fs.names().create_nameless(self.near, &self.entry).await {
            Ok(nameless) => nameless.take(),
            Err(errno) => {
                // No content is lost, so the call can be repeated.
                self.is_usable = true;
                return Err(errno);
            }
        };
        let file = self
            .nameless
            .insert(self.fs.table.file(attr.ino).ok_or(Errno::EIO)?)
            .clone();
        let (small, _room) = (std::mem::take(&mut self.small), self.room.take());
        self.write_through(&file, 0, &small).await?;
        if let Some(deferred) = self.deferred.take()
            && let Err(errno) = Box::pin(self.share_into(&file, &deferred.sources)).await
        {
            // Here too the call can be repeated, with another nameless file.
            self.close_nameless();
            self.deferred = Some(deferred);
            self.is_usable = true;
            return Err(errno);
        }
        Ok(file)
    }

    fn close_nameless(&mut self) {
        if let Some(file) = self.nameless.take() {
            let _context = self.runtime.enter();
            // This releases the file even if it has got a name, because it may have lost that again already.
            self.fs.close_handle(file.ino);
        }
    }

    /// Replaces a directory that was removed. The call that has failed with `ENOENT` can then be repeated.
    pub fn set_near(&mut self, near: NodeRef) {
        self.near = near;
    }

    /// Makes all further calls fail.
    pub(crate) fn spoil(&mut self) {
        self.is_usable = false;
    }

    /// Shares the blobs of sources in the same group, and copies the bytes of others. `ESTALE` if a source changes.
    pub async fn share(&mut self, sources: &[SharedRange]) -> FsResult<()> {
        let sources: Vec<_> = sources
            .iter()
            .filter(|source| !source.range.is_empty())
            .cloned()
            .collect();
        match &sources[..] {
            [] => return Ok(()),
            _ if sources
                .iter()
                .any(|one| one.to.saturating_add(one.range.end - one.range.start) > FILE_BYTES_MAX) =>
            {
                return Err(Errno::EFBIG);
            }
            // Inline bytes cannot be shared, and this way they take one update.
            [SharedRange { file, range, to }] if file.size <= self.fs.limits.inline_bytes_max.into() => {
                let bytes = self
                    .fs
                    .reads()
                    .read(file.node(), range.start, (range.end - range.start) as u32)
                    .await?;
                self.fs.reads().check_unchanged(file).await?;
                return self.write_at(*to, &bytes).await;
            }
            _ => self.begin_call()?,
        }
        let file = self.nameless().await?;
        self.share_into(&file, &sources).await?;
        self.is_usable = true;
        Ok(())
    }

    /// As [`Unpublished::share`], for all of the content, right before the file is published. That may then fail with
    /// `ESTALE` if a source has changed.
    pub async fn share_all(&mut self, sources: &[SharedRange]) -> FsResult<()> {
        let is_empty = self.nameless.is_none() && self.deferred.is_none() && self.small.is_empty();
        if is_empty && let Some(deferred) = self.defer(sources).await? {
            self.deferred = Some(Box::new(deferred));
            return Ok(());
        }
        self.share(sources).await
    }

    /// `None` unless one update can share all of the sources.
    async fn defer(&self, sources: &[SharedRange]) -> FsResult<Option<DeferredShares>> {
        let is_in_blobs = |source: &SharedRange| {
            source.file.home == self.near.home
                && source.file.size > self.fs.limits.inline_bytes_max.into()
                && !source.range.is_empty()
                && source.to.saturating_add(source.range.end - source.range.start) <= FILE_BYTES_MAX
        };
        if sources.is_empty() || sources.len() > SOURCES_AT_ONCE || !sources.iter().all(is_in_blobs) {
            return Ok(None);
        }
        let label = self.fs.label(self.near).await?;
        let reads = self.fs.reads();
        let maps = sources
            .iter()
            .map(|source| reads.map(source.file.node(), source.range.start, source.range.end, false));

        let mut changes = Vec::new();
        for (SharedRange { file, range, to }, map) in sources.iter().zip(futures::future::try_join_all(maps).await?) {
            let is_current = map.attr.home == file.home && map.attr.data_version == file.data_version;
            if !is_current || !map.covers(range.start, range.end) || range.end > map.attr.size {
                return Ok(None);
            }
            match self
                .fs
                .writes()
                .shared_changes(&map, label, range.start, range.end, *to)
            {
                Some((more, len)) if len == range.end - range.start => changes.extend(more),
                _ => return Ok(None),
            }
        }

        // A hole at the end would not lengthen the file, and an imported slice must be fetched before the file is named.
        let is_own_blob =
            |change: &Change| matches!(change, Change::Blob { source, .. } if source.blob.slice().is_none());
        let fits = changes.len() <= self.fs.limits.changes_max && changes.iter().all(is_own_blob);
        // A tenant cannot tell slices from other blobs.
        if !fits || self.fs.tenancy.is_some() {
            return Ok(None);
        }
        Ok(Some(DeferredShares {
            sources: sources.to_vec(),
            changes,
            home: self.near.home,
            label,
        }))
    }

    async fn share_into(&self, file: &Arc<OpenFile>, sources: &[SharedRange]) -> FsResult<()> {
        for sources in sources.chunks(SOURCES_AT_ONCE) {
            // Share what one request per source shows, and leave the rest to `copy_range`.
            let shared = self.share_first_extents(file, sources).await?;
            for (
                SharedRange {
                    file: source,
                    range,
                    to,
                },
                mut done,
            ) in sources.iter().zip(shared)
            {
                while range.start + done < range.end {
                    let (from, left) = ((source.node(), range.start + done), range.end - range.start - done);
                    match self
                        .fs
                        .writes()
                        .copy_range(from, (file, to + done), left, false)
                        .await?
                    {
                        0 => return Err(Errno::ESTALE),
                        copied => done += copied,
                    }
                }
                self.fs.reads().check_unchanged(source).await?;
            }
        }
        Ok(())
    }

    /// Shares the extents in the first map of each source. Returns how many bytes of each source's range that has
    /// covered, which is usually all.
    async fn share_first_extents(&self, file: &Arc<OpenFile>, sources: &[SharedRange]) -> FsResult<Vec<u64>> {
        let (reads, writes, home) = (self.fs.reads(), self.fs.writes(), self.fs.node(file.ino).home);
        let maps = sources
            .iter()
            .map(|source| reads.map(source.file.node(), source.range.start, source.range.end, false));
        let label = self.fs.label(self.fs.node(file.ino)).await?;
        let (mut changes, mut shared) = (Vec::new(), Vec::new());
        for (SharedRange { range, to, .. }, map) in sources.iter().zip(futures::future::try_join_all(maps).await?) {
            let end = range.end.min(map.known_to()).min(map.attr.size);
            let is_sharable = map.attr.home == home && range.start < end;
            let (more, len) = is_sharable
                .then(|| writes.shared_changes(&map, label, range.start, end, *to))
                .flatten()
                .unwrap_or_default();
            changes.extend(more);
            shared.push(len);
        }
        for batch in changes.chunks(self.fs.limits.changes_max.max(1)) {
            let end = batch
                .iter()
                .map(Change::range)
                .map(|(offset, len)| offset + len)
                .max()
                .unwrap_or(0);
            if writes
                .change(file, batch.to_vec(), end, false)
                .await?
                .blob_gone
                .is_some()
            {
                // A compactor has replaced a blob, so the extents are read again.
                return Ok(vec![0; sources.len()]);
            }
        }
        Ok(shared)
    }

    /// Gives the file its name, durably. After a failed condition or `ENOENT`, this can be tried again.
    pub async fn publish(
        &mut self,
        (parent, name): (&Attr, &Bytes),
        condition: Condition,
        attributes: &FinalAttributes,
    ) -> FsResult<Attr> {
        self.begin_call()?;
        self.near = parent.node();
        let set = self.fs.checked_change(FileKind::File, attributes.set.clone())?;
        let attributes = &FinalAttributes {
            set,
            ..attributes.clone()
        };
        let mut outcome = Publication::NeedsNameless;
        if self.nameless.is_none() && self.deferred.as_ref().is_none_or(|shares| shares.fit_into(parent)) {
            outcome = self.publish_small(parent, name, condition, attributes).await?;
        }
        if let Publication::NeedsNameless = outcome {
            // Boxed, because thousands of small files may be under way.
            outcome = Box::pin(self.publish_nameless(name, condition, attributes)).await?;
        }
        match outcome {
            Publication::Done(attr) => {
                if attr.home != parent.placement && self.fs.tenancy.is_none() {
                    // A file that cannot move works where it is.
                    let _ = Box::pin(self.fs.names().move_inode(parent.node(), name, parent.placement)).await;
                }
                Ok(attr)
            }
            Publication::Refused(errno) => {
                self.is_usable = true;
                Err(errno)
            }
            Publication::NeedsNameless => Err(Errno::EIO),
        }
    }

    /// Creates the file from the content in memory or the deferred shares, and names it, in one update.
    async fn publish_small(
        &self,
        parent: &Attr,
        name: &Bytes,
        condition: Condition,
        attributes: &FinalAttributes,
    ) -> FsResult<Publication> {
        let (bytes, len) = (Bytes::copy_from_slice(&self.small), self.small.len() as u64);
        self.fs.traffic.note_written(bytes.len());
        let mut holders = Holders::new();
        let (changes, blob) = match len {
            _ if let Some(deferred) = &self.deferred => (deferred.changes.clone(), None),
            0 => (Vec::new(), None),
            _ if len <= self.fs.limits.inline_bytes_max.into() => (vec![Change::Inline { offset: 0, bytes }], None),
            _ => {
                let source = self.upload(parent, bytes, &mut holders).await?;
                (
                    vec![Change::Blob {
                        offset: 0,
                        len,
                        source: source.clone(),
                        fresh: true,
                    }],
                    Some(source),
                )
            }
        };
        let NewEntry {
            mode, umask, uid, gid, ..
        } = self.entry;
        let content = Box::new(NewContent {
            mode,
            umask,
            uid,
            gid,
            changes,
            attributes: attributes.clone(),
        });
        // After an error, the sweep finds out whether the blob is in use.
        let outcome = self
            .fs
            .names()
            .publish(self.near, name, condition, Some(Published::New(content)))
            .await?;
        match &outcome {
            Publication::Done(attr) if attr.waits_for_copies() => {
                let mut blobs = BTreeMap::from_iter(blob.map(|range| (range.blob, holders)));
                // The directory has got its policy only just now, so shared blobs may lack their copies too.
                for change in self.deferred.iter().flat_map(|deferred| &deferred.changes) {
                    if let Change::Blob { source, .. } = change {
                        blobs.insert(source.blob.clone(), Holders::new());
                    }
                }
                Box::pin(self.fs.writes().await_copies(attr.node(), &blobs)).await?;
            }
            Publication::Done(_) => {}
            _ => self
                .fs
                .writes()
                .abandon(Vec::from_iter(blob.map(|range| range.blob.id))),
        }
        Ok(outcome)
    }

    /// Returns when the blob is in all buckets that the directory's policy needs before the commit.
    async fn upload(&self, parent: &Attr, bytes: Bytes, holders: &mut Holders) -> FsResult<BlobRange> {
        let (blobs, writes, near) = (self.fs.blobs.as_ref().ok_or(Errno::EIO)?, self.fs.writes(), self.near);
        let encoding = self
            .fs
            .encoding_in(parent.label())
            .await
            .map_err(|error| log_errno(&error))?;
        let policy = if parent.waits_for_copies() {
            Box::pin(writes.sync_policy(near)).await?
        } else {
            None
        };
        let ((id, bytes), uploader) = (blobs.encode(self.fs.session(), &encoding, bytes).await, &blobs.uploader);
        let submitted = match uploader
            .submit_with(id, bytes.clone(), Some(writes.fallback_of(move |_| near)))
            .await
        {
            Ok(blob) => blob,
            Err(error) => return writes.note_bucket(Err(error)),
        };
        let mut blob = submitted.clone();
        let uploaded = async {
            let mut copied = Ok(());
            if let Some(policy) = &policy {
                copied = writes
                    .spread(policy, (blob.clone(), true), Some(bytes.clone()), holders)
                    .await;
            }
            writes.note_bucket(uploader.flush(&[id]).await)?;
            blob.id = uploader.stored_as(id);
            // A blob that was diverted to another region's bucket has another name, so its copies are made again.
            if let Some(policy) = policy.as_ref().filter(|_| blob != submitted) {
                holders.clear();
                copied = writes.spread(policy, (blob.clone(), true), Some(bytes), holders).await;
            }
            copied.map_err(|error| log_errno(&error))
        };
        uploaded.await.inspect_err(|_| uploader.abandon(&[id]))?;
        crate::waiting::note_progress();
        uploader.release(&[id]);
        Ok(BlobRange::from(blob))
    }

    /// Flushes the nameless file, sets its attributes, and then names it.
    async fn publish_nameless(
        &mut self,
        name: &Bytes,
        condition: Condition,
        attributes: &FinalAttributes,
    ) -> FsResult<Publication> {
        let file = self.nameless().await?;
        let (attrs, node) = (self.fs.attrs(), self.fs.node(file.ino));
        let finished = async {
            self.fs.writes().flush(&file).await?;
            if attributes.set != SetAttr::default() {
                attrs.send_attr(node, &attributes.set).await?;
            }
            for (name, value) in attributes.xattrs_of(&*attrs.attr(node).await?) {
                attrs.set_xattr(node, name, value, XattrCondition::Any).await?;
            }
            Ok(())
        };
        // `ESTALE` here means that the file has gone with its session. That must not look like a failed condition.
        finished
            .await
            .map_err(|errno| if errno == Errno::ESTALE { Errno::EIO } else { errno })?;
        // A copy of an imported file must not take a name, and perhaps replace a file, while it depends on the object.
        Box::pin(self.fs.writes().sync_own_bytes(&file)).await?;
        // The directory may have got a policy during the upload. The file must not replace a protected one without it.
        if self.fs.tenancy.is_none() && Safeguard::LatePolicies.is_on() {
            self.fs.trees().admit(node, None, self.near, None).await?;
        }
        let outcome = self
            .fs
            .names()
            .publish(self.near, name, condition, Some(Published::Nameless(node)))
            .await?;
        if let Publication::Done(attr) = &outcome
            && attr.waits_for_copies()
        {
            self.fs.writes().sync_copies(&file).await?;
        }
        Ok(outcome)
    }
}

impl Drop for Unpublished {
    fn drop(&mut self) {
        self.close_nameless();
    }
}
