//! A mount's part in [data policies](metadata::wire::copies): `close` and `fsync` of a file whose policy says `sync`
//! wait for other regions, and new blobs go to a region of the policy while the local bucket fails.
//!
//! The writer copies after its commit, as a replicator would. The group has queued those copies already, so they are
//! made even if the writer dies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use datastore::{BlobStore, Fallback, Region};
use futures::stream::{self, FuturesUnordered};
use futures::{StreamExt, TryStreamExt};
use metadata::wire::copies::{CopyReport, Direction, InodePolicy, POLICY_XATTR, Places, StoredBlob, TASKS_MAX};
use metadata::wire::op::{Change, FsOp};
use metadata::wire::outcome::Done;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{Attr, BlobId, InodeId, NodeRef};
use multicast::ids::GroupId;
use multicast::levels::COPIES_LEVEL;

use super::Writes;
use crate::blob_ids;
use crate::errno::Errno;
use crate::error::{Error, Result};
use crate::fs::file::{ErrorRecipient, OpenFile};
use crate::fs::names::facts::Facts;
use crate::fs::{Fs, FsResult, MOVES_MAX, log_errno};
use crate::handover::{Handover, Record, RecordList};

/// Copies under way per file and region.
const COPIES_AT_ONCE: usize = 8;
const POLL_INTERVAL: Duration = Duration::from_millis(25);

impl Writes<'_> {
    /// An inode's own policy.
    pub async fn inode_policy(self, node: NodeRef) -> FsResult<InodePolicy> {
        if self.fs.attrs().attr(node).await?.xattrs == 0 {
            return Ok(InodePolicy::default());
        }
        let value = match self.fs.attrs().xattr_cached(node.ino, POLICY_XATTR) {
            Some(cached) => cached,
            None => {
                match self
                    .fs
                    .ask(node, ReadOp::GetXattr { ino: node.ino, name: Bytes::from_static(POLICY_XATTR) })
                    .await
                {
                    Ok(ReadAnswer::Xattr(value)) => Ok(value),
                    other => Err(other.err().unwrap_or(Errno::EIO)),
                }
            }
        };
        match value {
            Err(Errno::ENODATA) => Ok(InodePolicy::default()),
            value => InodePolicy::decode(&value?).map_err(|_| Errno::EIO),
        }
    }

    /// Replaces an inode's own policy, and requests the copies of all that it has.
    pub async fn set_inode_policy(self, node: NodeRef, policy: &InodePolicy) -> FsResult<()> {
        let (mut from, mut facts) = (0, Facts::new(self.fs.timeouts.deadline));
        loop {
            let op = FsOp::SetInodeData { node: facts.at_home(node), policy: policy.clone(), from };
            match self.fs.update(op, &mut facts).await? {
                Some(Done::Staged { upto, end: false }) => from = upto,
                Some(_) => return Ok(()),
                None => {}
            }
        }
    }

    /// The regions of blobs, in their order; `None` for one that the group does not refer to.
    pub async fn places(self, home: GroupId, blobs: Vec<BlobId>) -> Result<Vec<Option<Places>>> {
        match self.fs.volume.read(home, ReadOp::Places { blobs }).await? {
            Ok(ReadAnswer::Places(places)) => Ok(places),
            _ => Err(Errno::EIO.into()),
        }
    }

    /// The regions that may take a file's new blobs. Contents go nowhere that no policy names.
    pub(super) fn fallback(self, file: &OpenFile) -> Fallback {
        let (ino, parent) = (file.ino, file.draft().map(|draft| draft.parent()));
        self.fallback_of(move |fs| parent.unwrap_or_else(|| fs.node(ino)))
    }

    /// The same by the policy of the inode that `find` gives when the bucket has failed.
    pub(super) fn fallback_of(self, find: impl Fn(&Fs) -> NodeRef + Copy + Send + Sync + 'static) -> Fallback {
        let this = Arc::downgrade(self.fs);
        Arc::new(move || {
            let this = this.clone();
            Box::pin(async move {
                let Some(fs) = this.upgrade() else { return Vec::new() };
                let node = find(&fs);
                if fs.volume.level(node.home) < COPIES_LEVEL {
                    return Vec::new();
                }
                let mut regions = fs.writes().inode_policy(node).await.unwrap_or_default().regions;
                if let Ok(Ok(ReadAnswer::Copies(status))) = fs.volume.read(node.home, ReadOp::Copies).await {
                    regions.extend(status.policy.unwrap_or_default().regions);
                }
                regions.into_iter().map(Region).collect()
            })
        })
    }

    /// Whether the inode waits for other regions, if that is known without a request.
    pub(super) fn may_wait_for_copies(self, ino: InodeId) -> Option<bool> {
        let home = self.fs.table.home(ino);
        match self.fs.volume.level(home) < COPIES_LEVEL {
            true => Some(false),
            false => self.fs.volume.cache().attr_hint(home, ino).map(|attr| attr.waits_for_copies()),
        }
    }

    /// The same for an open file, by the latest that is known: `fsync` of other files must need no request.
    pub(super) fn waits_for_copies(self, file: &OpenFile) -> bool {
        self.may_wait_for_copies(file.ino).unwrap_or_else(|| self.fs.table.waited_for_copies(file.ino))
    }

    /// Returns when the regions that a file waits for have all that this mount has committed to it.
    pub(super) async fn sync_copies(self, file: &OpenFile) -> FsResult<()> {
        if file.unsynced.lock().is_inherited {
            self.list_unsynced(file).await?;
        }
        let (updates, blobs) = file.unsynced.lock().outstanding();
        self.await_copies(self.fs.node(file.ino), &blobs).await?;
        file.unsynced.lock().settle(updates, &blobs);
        Ok(())
    }

    /// As [`Writes::sync_copies`], also for what was written before the handle was opened.
    pub(super) async fn sync_all_copies(self, file: &OpenFile, asker: &ErrorRecipient) -> FsResult<()> {
        let next_handle = asker.next.load(Ordering::Relaxed);
        let is_listed = asker.handle < file.unsynced.lock().listed_below;
        if !is_listed && self.list_unsynced(file).await? {
            let mut unsynced = file.unsynced.lock();
            unsynced.listed_below = unsynced.listed_below.max(next_handle);
        }
        self.sync_copies(file).await
    }

    /// Counts all blobs of a file as unsynced. False if it waits for no region.
    async fn list_unsynced(self, file: &OpenFile) -> FsResult<bool> {
        let node = self.fs.node(file.ino);
        let blobs = match self.fs.attrs().attr(node).await {
            Ok(attr) if attr.waits_for_copies() => self.fs.reads().blobs_of(node).await?,
            Ok(_) | Err(Errno::ESTALE) => return Ok(false),
            Err(errno) => return Err(errno),
        };
        let mut unsynced = file.unsynced.lock();
        unsynced.blobs.extend(blobs);
        unsynced.is_inherited = false;
        Ok(true)
    }

    /// Returns when enough regions of the inode's policy have these blobs, and all metadata that this mount has seen.
    pub(super) async fn await_copies(self, mut node: NodeRef, blobs: &[StoredBlob]) -> FsResult<()> {
        let Some(store) = self.fs.blobs.as_ref().map(|blobs| &blobs.store) else { return Ok(()) };
        for _ in 0..MOVES_MAX {
            let attr = match self.fs.attrs().attr(node).await {
                Ok(attr) if attr.waits_for_copies() => attr,
                Ok(_) | Err(Errno::ESTALE) => return Ok(()),
                Err(errno) => return Err(errno),
            };
            node.home = attr.home;
            let policy = self.inode_policy(node).await?;
            let regions = store.further(&policy.regions.into_iter().map(Region).collect::<Vec<_>>());
            let mut needed = regions.len().min(policy.sync.into());
            // The fastest ones count; replicators finish the others.
            let mut all: FuturesUnordered<_> =
                regions.iter().map(|region| self.bring(store, node.home, blobs, *region)).collect();
            while needed > 0 {
                match all.next().await {
                    Some(Err(error)) if all.len() < needed => return Err(log_errno(&error)),
                    Some(Err(error)) => {
                        tracing::debug!(%error, "a file was not copied to one region of its policy; other regions may have it")
                    }
                    Some(Ok(())) | None => needed -= 1,
                }
            }
            drop(all);
            // The old group of a file that has moved knows none of its blobs.
            if blobs.is_empty() || !self.fs.attrs().attr(node).await.is_ok_and(|attr| attr.home != node.home) {
                return Ok(());
            }
        }
        Err(Errno::ESTALE)
    }

    async fn bring(self, store: &BlobStore, home: GroupId, blobs: &[StoredBlob], target: Region) -> Result<()> {
        let unknown = || Error::Config(format!("{target} of a file's policy is not usable: see `globalfs data list`"));
        let name = store.region_name(target).ok_or_else(unknown)?;
        if self.fs.tenancy.is_some() {
            self.await_replicators(home, blobs, target).await?;
            return self.fs.volume.await_region(name, home).await;
        }
        for part in blobs.chunks(TASKS_MAX) {
            let places = self.places(home, part.iter().map(|blob| blob.id).collect()).await?;
            let task = |(blob, places): (&StoredBlob, Option<Places>)| {
                Some((*blob, places?.pending.into_iter().find(|(region, _)| *region == target.0)?.1))
            };
            let tasks: Vec<(StoredBlob, u64)> = part.iter().zip(places).filter_map(task).collect();
            let copy = |(blob, _): (StoredBlob, u64)| async move {
                store.copy(&blob_ids::blob_ref(blob), target, false).await
            };
            stream::iter(tasks.clone()).map(copy).buffer_unordered(COPIES_AT_ONCE).try_collect::<()>().await?;
            crate::waiting::note_progress();
            let mut by_origin: BTreeMap<u16, Vec<CopyReport>> = BTreeMap::new();
            for (blob, number) in tasks {
                by_origin.entry(blob.id.origin).or_default().push(CopyReport { blob: blob.id, number, failure: None });
            }
            for (origin, reports) in by_origin {
                let direction = Direction { target: target.0, origin };
                // Without the report a replicator only looks again.
                let _ = self.fs.volume.update(FsOp::Replicate { home, direction, reports, claim: None }).await?;
            }
        }
        self.fs.volume.await_region(name, home).await
    }

    /// A tenant can neither copy blobs nor report copies.
    async fn await_replicators(self, home: GroupId, blobs: &[StoredBlob], target: Region) -> Result<()> {
        for part in blobs.chunks(TASKS_MAX) {
            let (mut left, mut since) = (part.len(), Instant::now());
            loop {
                let places = self.places(home, part.iter().map(|blob| blob.id).collect()).await?;
                let is_pending = |places: &&Places| places.pending.iter().any(|(region, _)| *region == target.0);
                match places.iter().flatten().filter(is_pending).count() {
                    0 => break,
                    pending if pending < left => {
                        (left, since) = (pending, Instant::now());
                        crate::waiting::note_progress();
                    }
                    _ if since.elapsed() < self.fs.timeouts.deadline => tokio::time::sleep(POLL_INTERVAL).await,
                    _ => {
                        let why = format!("a file waits for its copies in {target}; ask the cluster's operator");
                        return Err(Error::Timeout {
                            group: home,
                            elapsed_ms: since.elapsed().as_millis() as u64,
                            why,
                        });
                    }
                }
            }
        }
        Ok(())
    }
}

/// The updates of an open file that the regions it waits for may lack.
#[derive(Debug)]
pub struct Unsynced {
    ino: InodeId,
    committed: u64,
    synced: u64,
    blobs: BTreeSet<StoredBlob>,
    /// The blobs that the file had when a handle below this number was opened are among them, or are synced.
    listed_below: u64,
    /// Some are updates of an earlier process, whose blobs are unknown.
    is_inherited: bool,
    records: RecordList,
}

impl Unsynced {
    pub(in crate::fs) fn new(ino: InodeId, handover: Handover) -> Unsynced {
        let (blobs, records) = (BTreeSet::new(), RecordList::new(handover));
        Unsynced { ino, committed: 0, synced: 0, blobs, listed_below: 0, is_inherited: false, records }
    }

    /// Takes over from the mount's previous process.
    pub(in crate::fs) fn inherit(&mut self) {
        self.is_inherited = true;
        self.committed += 1;
        self.record();
    }

    fn record(&mut self) {
        self.records.set(self.is_any().then_some(Record::Unsynced(self.ino)));
    }

    /// Records a change that adds no blob, if its file waits for other regions.
    pub fn note_change(&mut self, attr: &Attr) {
        self.committed += u64::from(attr.waits_for_copies());
        self.record();
    }

    /// Records a successful update, if its file waits for other regions.
    pub(super) fn note(&mut self, op: &FsOp, done: &Done) {
        if !done.inodes().any(|attr| attr.waits_for_copies()) {
            return;
        }
        self.committed += 1;
        self.record();
        self.blobs.extend(op.changes().iter().filter_map(|change| match change {
            Change::Blob { source, .. } => Some(StoredBlob::from(*source)),
            _ => None,
        }));
    }

    pub(in crate::fs) fn is_any(&self) -> bool {
        self.synced < self.committed
    }

    fn outstanding(&self) -> (u64, Vec<StoredBlob>) {
        (self.committed, self.blobs.iter().copied().collect())
    }

    fn settle(&mut self, updates: u64, blobs: &[StoredBlob]) {
        self.synced = self.synced.max(updates);
        self.record();
        for blob in blobs {
            self.blobs.remove(blob);
        }
    }
}
