//! Waits until imported bytes that have become a user's own are in a bucket of the cluster.
//!
//! An imported file consists of *slices*, blobs that only an outside bucket may have. When a user changes or copies
//! it, its group *detaches* the file: it queues the copies of those slices. `fsync` promises that the file outlives
//! its object, so it makes the missing copies itself, as a replicator would.
//!
//! An import may replace an unchanged file at any time, and cannot see buffered writes. So the first write to such a
//! file waits until the group has *claimed* it, which makes it count as edited.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use client_core::content::Source;
use datastore::Region;
use metadata::wire::copies::TASKS_MAX;
use metadata::wire::op::{FsOp, WriteAt};
use metadata::wire::types::{BlobRef, NodeRef};
use multicast::ids::GroupId;
use multicast::levels::IMPORT_RECORDS_LEVEL;

use super::Writes;
use crate::errno::Errno;
use crate::error::Result;
use crate::fs::file::OpenFile;
use crate::fs::names::facts::Facts;
use crate::fs::{FsResult, MOVES_MAX, log_errno};

impl Writes<'_> {
    /// False if the file is surely no unchanged import. This takes no request.
    pub(super) fn may_be_import(self, file: &OpenFile) -> bool {
        if file.is_no_import.load(Ordering::Relaxed) || !self.has_sources() {
            return false;
        }
        let hint = self.fs.volume.cache().attr_hint(self.fs.table.home(file.ino), file.ino);
        let is_own = file.is_new.load(Ordering::Relaxed)
            || file.draft().is_some()
            || hint.is_some_and(|attr| attr.size == 0 || attr.is_detached());
        if is_own {
            file.is_no_import.store(true, Ordering::Relaxed);
        }
        !is_own
    }

    fn has_sources(self) -> bool {
        self.fs.blobs.as_ref().is_some_and(|blobs| blobs.store.has_sources())
    }

    /// Claims the file if it is an unchanged import. Fails with `ESTALE` if an import has replaced or removed it.
    pub(super) async fn claim(self, file: &OpenFile) -> FsResult<()> {
        let node = self.fs.node(file.ino);
        let mut facts = Facts::new(self.fs.timeouts.deadline);
        let mut is_due = self.begins_with_slice(node).await?;
        while is_due {
            let node = facts.at_home(node);
            let op = FsOp::Write {
                node,
                at: WriteAt::Claiming,
                changes: Vec::new(),
                size_min: 0,
                mtime: None,
                kill_privileges: false,
            };
            is_due = self.fs.volume.level(node.home) >= IMPORT_RECORDS_LEVEL
                && self.fs.update(op, &mut facts).await?.is_none();
        }
        file.is_no_import.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// An unchanged import does. The extent map is usually cached.
    async fn begins_with_slice(self, node: NodeRef) -> FsResult<bool> {
        let map = match self.fs.reads().map(node, 0, 1, false).await {
            Ok(map) => map,
            Err(Errno::ESTALE) => return Ok(false),
            Err(errno) => return Err(errno),
        };
        let first = map.pieces(0, 1).next();
        Ok(first.is_some_and(|piece| matches!(piece.source, Source::Blob(range) if range.blob.slice().is_some())))
    }

    /// False if `fsync` of the file need not wait for slices. In a cluster without imports that takes no request.
    pub(super) fn may_lack_own_bytes(self, file: &OpenFile) -> bool {
        let home = self.fs.table.home(file.ino);
        // The reserved group is the home of the inodes of past states.
        if home == GroupId::RESERVED || file.unsynced.lock().has_own_bytes() {
            return false;
        }
        match self.fs.volume.cache().attr_hint(home, file.ino) {
            Some(attr) => attr.is_detached(),
            None => self.has_sources(),
        }
    }

    /// Returns when all slices of a detached file are in a bucket. Fails if an object is gone.
    pub(super) async fn sync_own_bytes(self, file: &OpenFile) -> FsResult<()> {
        if !self.may_lack_own_bytes(file) {
            return Ok(());
        }
        let shares = file.unsynced.lock().slice_shares;
        if self.fetch_own_bytes(self.fs.node(file.ino)).await? {
            file.unsynced.lock().settled_slice_shares = Some(shares);
        }
        Ok(())
    }

    /// Copies the slices of a file that no bucket has. False if the file is not detached.
    async fn fetch_own_bytes(self, mut node: NodeRef) -> FsResult<bool> {
        for _ in 0..MOVES_MAX {
            match self.fs.attrs().attr(node).await {
                Ok(attr) if attr.is_detached() => node.home = attr.home,
                Ok(_) | Err(Errno::ESTALE) => return Ok(false),
                Err(errno) => return Err(errno),
            }
            // A tenant cannot tell slices from other blobs.
            let mut blobs = self.fs.reads().blobs_of(node).await?;
            blobs.retain(|blob| blob.slice().is_some() || self.fs.tenancy.is_some());
            self.adopt(node.home, &blobs).await.map_err(|error| log_errno(&error))?;

            // The old group of a file that has moved knows none of its blobs.
            if !self
                .fs
                .attrs()
                .attr(node)
                .await
                .is_ok_and(|attr| attr.home != node.home)
            {
                return Ok(true);
            }
        }
        Err(Errno::ESTALE)
    }

    /// Copies those of a group's slices that no bucket has into the buckets of their origins.
    pub async fn adopt(self, home: GroupId, slices: &BTreeSet<BlobRef>) -> Result<()> {
        let store = &self.fs.blobs.as_ref().ok_or(Errno::EIO)?.store;
        for part in Vec::from_iter(slices).chunks(TASKS_MAX) {
            let places = self.places(home, part.iter().map(|slice| slice.id).collect()).await?;
            let mut by_origin: BTreeMap<u16, Vec<BlobRef>> = BTreeMap::new();
            let mut unrequested = BTreeSet::new();
            for (slice, places) in part.iter().zip(places) {
                let Some(places) = places.filter(|places| places.stored.is_empty()) else {
                    continue;
                };
                let origin = slice.id.origin;
                by_origin.entry(origin).or_default().push(BlobRef::clone(slice));
                if places.wanted().all(|region| region != origin) {
                    unrequested.insert(origin);
                }
            }

            for (origin, slices) in by_origin {
                // A group takes the report of a copy only if it has requested that copy.
                if unrequested.contains(&origin) && self.fs.tenancy.is_none() {
                    let request = FsOp::Missing {
                        home,
                        region: origin,
                        blobs: slices.clone(),
                    };
                    let _ = self.fs.volume.update(request).await?;
                }
                self.copy_late(store, home, &slices, Region(origin)).await?;
            }
        }
        Ok(())
    }
}
