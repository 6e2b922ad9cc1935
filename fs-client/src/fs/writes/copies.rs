//! A mount's part in [data policies](metadata::wire::copies): `close` and `fsync` of a file whose policy says `sync`
//! wait for other regions, and new blobs go to a region of the policy while the local bucket fails.
//!
//! A writer makes its copies [before its commit](super::early_copies). Only blobs that are older than the policy, or
//! than the mount's knowledge of it, are copied here, as a replicator would.
//!
//! A policy names the regions that keep copies of a file's blobs; its `sync` is the number of other regions that a
//! writer waits for. *Replicators* are the nodes' tasks that make pending copies in the background. A region is
//! *suspended* after a failover has given it up. `Unsynced` records what an open file still has to wait for.
//!
//! A `Safeguard` is a check that is always on, except in simulations that must prove that they notice its absence.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use client_core::copies::Need;
use datastore::{BlobStore, Fallback, Region};
use futures::future::{try_join, try_join_all};
use futures::{StreamExt, TryStreamExt, stream};
use metadata::wire::copies::{CopyReport, Direction, InodePolicy, POLICY_XATTR, Places, TASKS_MAX};
use metadata::wire::moves::NamedInode;
use metadata::wire::op::{Change, FsOp};
use metadata::wire::outcome::Done;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::suspension::Suspensions;
use metadata::wire::types::{Attr, BlobId, BlobRef, FileKind, InodeId, NodeRef};
use multicast::ids::GroupId;
use multicast::safeguard::Safeguard;

use super::Writes;
use super::early_copies::{EarlyCopies, Holders, need, with_buckets};
use crate::enough::enough;
use crate::errno::Errno;
use crate::error::{Error, Result};
use crate::fs::file::{ErrorRecipient, OpenFile};
use crate::fs::names::facts::Facts;
use crate::fs::{Fs, FsResult, MOVES_MAX, log_errno};
use crate::handover::{Handover, Record, RecordList};

/// Copies under way per file and region.
pub(super) const COPIES_AT_ONCE: usize = 8;
/// A copy that is older than this is not reported to its group: it may have been lost since, and replicators have
/// looked at it anyway.
const REPORTED_AGE_MAX: Duration = Duration::from_secs(30);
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
                    .ask(
                        node,
                        ReadOp::GetXattr {
                            ino: node.ino,
                            name: Bytes::from_static(POLICY_XATTR),
                        },
                    )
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

    /// Tells the mount which regions the topology has suspended.
    pub fn set_suspensions(self, suspensions: Suspensions) {
        *self.state.suspensions.write() = suspensions;
    }

    /// The policy that writers in the group `home` must meet, given the suspended regions. The mount's topology may be
    /// old, so it only decides whether to ask the group, whose answer includes all of this mount's updates.
    pub(in crate::fs) async fn in_effect(self, policy: InodePolicy, home: GroupId) -> FsResult<InodePolicy> {
        if !self.state.suspensions.read().affect(&policy.regions) {
            return Ok(policy);
        }
        match self
            .fs
            .volume
            .read(home, ReadOp::Suspensions)
            .await
            .map_err(|error| log_errno(&error))?
        {
            Ok(ReadAnswer::Suspensions(suspensions)) => Ok(suspensions.apply(&policy)),
            _ => Err(Errno::EIO),
        }
    }

    /// As `set_inode_policy`, and also has the inode leave the volume's regions out if the policy says so. That is not
    /// checked against its place, so it is only for the top of a tree, or for an inode that nobody else can reach yet.
    pub async fn assign_inode_policy(self, node: NodeRef, policy: &InodePolicy) -> FsResult<()> {
        if policy.skips_volume {
            self.skip_volume(node, &[], policy).await.map(drop)
        } else {
            self.set_inode_policy(node, policy).await
        }
    }

    /// Gives an inode a policy that leaves the volume's regions out. Returns false, and changes nothing, unless `names` are
    /// all its names and their directories leave those regions out.
    pub async fn skip_volume(self, node: NodeRef, names: &[(NodeRef, Bytes)], policy: &InodePolicy) -> FsResult<bool> {
        let mut facts = Facts::new(self.fs.timeouts.deadline);
        loop {
            let names = names.iter().map(|(dir, name)| (facts.at_home(*dir), name.clone()));
            let op = FsOp::SkipVolume {
                inode: NamedInode {
                    node: facts.at_home(node),
                    names: names.collect(),
                },
                policy: policy.clone(),
            };
            match self.fs.update(op, &mut facts).await {
                Ok(Some(_)) => break,
                Ok(None) => {}
                Err(Errno::EBUSY) => return Ok(false),
                Err(errno) => return Err(errno),
            }
        }
        if node.kind == FileKind::File {
            self.set_inode_policy(facts.at_home(node), policy).await?;
        }
        Ok(true)
    }

    /// Replaces an inode's own policy, and requests the copies of all that it has. It never makes the inode leave the
    /// volume's regions out.
    pub async fn set_inode_policy(self, node: NodeRef, policy: &InodePolicy) -> FsResult<()> {
        let (mut from, mut facts) = (0, Facts::new(self.fs.timeouts.deadline));
        loop {
            let op = FsOp::SetInodeData {
                node: facts.at_home(node),
                policy: policy.clone(),
                from,
            };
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

    /// The regions that may take a file's new blobs while the local bucket fails. Contents go nowhere that no policy
    /// names.
    pub(super) fn fallback(self, file: &OpenFile) -> Fallback {
        let (ino, parent) = (file.ino, file.draft().map(|draft| draft.parent()));
        self.fallback_of(move |fs| parent.unwrap_or_else(|| fs.node(ino)))
    }

    /// As `fallback`, by the policies of the inode that `find` returns and of the volume. `find` is called only when the
    /// bucket has failed.
    pub(super) fn fallback_of(self, find: impl Fn(&Fs) -> NodeRef + Copy + Send + Sync + 'static) -> Fallback {
        let this = Arc::downgrade(self.fs);
        Arc::new(move || {
            let this = this.clone();
            Box::pin(async move {
                let Some(fs) = this.upgrade() else { return Vec::new() };
                let node = find(&fs);
                // Without its policy, it is not known whether the volume's regions may have the file.
                let Ok(own) = fs.writes().inode_policy(node).await else {
                    return Vec::new();
                };
                let mut regions = own.regions;
                if !own.skips_volume
                    && let Ok(Ok(ReadAnswer::Copies(status))) = fs.volume.read(node.home, ReadOp::Copies).await
                {
                    regions.extend(status.policy.unwrap_or_default().regions);
                }
                let suspensions = fs.writes().state.suspensions.read().clone();
                regions
                    .into_iter()
                    .filter_map(|region| suspensions.stand_in(region))
                    .map(Region)
                    .collect()
            })
        })
    }

    /// Whether `close` and `fsync` of the inode must wait for other regions. `None` if that is unknown without a
    /// request.
    pub(super) fn may_wait_for_copies(self, ino: InodeId) -> Option<bool> {
        let home = self.fs.table.home(ino);
        // The reserved group is the home of the inodes of past states, which have no updates to wait for.
        if home == GroupId::RESERVED {
            return Some(false);
        }

        let by_policy = self
            .fs
            .volume
            .cache()
            .attr_hint(home, ino)
            .map(|attr| attr.waits_for_copies());
        // Only `await_copies` reports an update that a failover has discarded, and the failover may have discarded the
        // policy with it.
        let has_loss = self
            .fs
            .volume
            .update_positions()
            .is_some_and(|positions| positions.has_unreported_loss(ino));
        if has_loss { Some(true) } else { by_policy }
    }

    /// As `may_wait_for_copies`, but falls back on the file's last lookup: `fsync` of a file without `sync` must need
    /// no request.
    pub(super) fn waits_for_copies(self, file: &OpenFile) -> bool {
        self.may_wait_for_copies(file.ino)
            .unwrap_or_else(|| self.fs.table.waited_for_copies(file.ino))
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

    /// Makes the copies of all committed contents for which a file's policy lets its writers wait.
    pub(in crate::fs) async fn copy_whole_file(self, node: NodeRef) -> FsResult<()> {
        let blobs = self
            .fs
            .reads()
            .blobs_of(node)
            .await?
            .into_iter()
            .map(|blob| (blob, Holders::new()))
            .collect();
        self.await_copies(node, &blobs).await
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
        for blob in blobs {
            unsynced.blobs.entry(blob).or_default();
        }
        unsynced.is_inherited = false;
        Ok(true)
    }

    /// Returns when enough regions of the inode's policy have these blobs, and all metadata that this mount has seen.
    /// Fails if a failover has discarded one of this mount's updates of the inode.
    pub(super) async fn await_copies(self, node: NodeRef, blobs: &BTreeMap<BlobRef, Holders>) -> FsResult<()> {
        let wait = self
            .fs
            .volume
            .update_positions()
            .map(|positions| (positions, positions.start_wait()));
        self.await_buckets_and_logs(node, blobs).await?;

        let tell_other_handles = || {
            if self.fs.table.is_open(node.ino) {
                self.fs.losses().note(node.ino, Errno::EIO);
            }
            self.fs.volume.note_discard_reported(node.ino);
        };
        if Safeguard::Generations.is_on()
            && wait.is_some_and(|(positions, start)| positions.report_loss(node.ino, start, tell_other_handles))
        {
            tracing::error!(
                ino = node.ino.0,
                "a failover has discarded a change of this file or directory; write it again"
            );
            return Err(Errno::EIO);
        }
        Ok(())
    }

    /// Makes the missing copies of `blobs`, and meanwhile waits until the logs that this mount has seen are in enough
    /// regions. Starts again if the file has moved to another group.
    async fn await_buckets_and_logs(self, mut node: NodeRef, blobs: &BTreeMap<BlobRef, Holders>) -> FsResult<()> {
        let Some(store) = self.fs.blobs.as_ref().map(|blobs| &blobs.store) else {
            return Ok(());
        };
        for _ in 0..MOVES_MAX {
            let attr = match self.fs.attrs().attr(node).await {
                Ok(attr) if attr.waits_for_copies() => attr,
                Ok(_) | Err(Errno::ESTALE) => return Ok(()),
                Err(errno) => return Err(errno),
            };
            node.home = attr.home;
            let policy = self.in_effect(self.inode_policy(node).await?, node.home).await?;
            // The other regions that the writer may wait for (`among`), and how many of them it needs (`count`).
            let further = with_buckets(store, |buckets| buckets.further(&policy));
            let late = self.late_copies(store, &policy, blobs);

            // For the logs, the writer's own region counts too if the policy names it.
            let own = policy
                .regions
                .iter()
                .find(|region| store.share_bucket(Region(**region), store.local()));
            let regions = further.among.iter().copied().chain(own.copied());
            let names = regions.filter_map(|region| store.region_name(Region(region))).collect();
            let logged = self.fs.volume.await_regions(names, further.count, node.home);
            // `enough` tries all candidate regions at once, and returns when the fastest have met the need. Replicators
            // finish the others.
            let home = attr.home;
            let copied = try_join_all(late.iter().map(|(need, blobs)| {
                enough(need.clone(), move |region| {
                    self.copy_late(store, home, blobs, Region(region))
                })
            }));
            try_join(copied, logged).await.map_err(|error| log_errno(&error))?;
            // The old group of a file that has moved knows none of its blobs.
            if late.is_empty()
                || !self
                    .fs
                    .attrs()
                    .attr(node)
                    .await
                    .is_ok_and(|attr| attr.home != node.home)
            {
                self.report_early_copies(node.home, blobs);
                return Ok(());
            }
        }
        Err(Errno::ESTALE)
    }

    /// The blobs that are in too few buckets, grouped by the copies that they need. A blob of another writer may need a
    /// copy in the local bucket.
    fn late_copies(
        self,
        store: &BlobStore,
        policy: &InodePolicy,
        blobs: &BTreeMap<BlobRef, Holders>,
    ) -> BTreeMap<Need<u16>, Vec<BlobRef>> {
        let mut late: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (blob, holders) in blobs {
            let is_own = blob.id.writer == self.fs.session().0;
            late.entry(need(store, policy, blob, holders, is_own))
                .or_default()
                .push(blob.clone());
        }
        late.retain(|need, _| need.count > 0);
        late
    }

    /// Refuses with `EPERM` a rename that would take a file or its name into a group without a replica in one of the
    /// regions of the file's `sync` policy. A writer could not wait for that region there.
    pub async fn check_rename(self, node: NodeRef, from_parent: NodeRef, to_parent: NodeRef) -> FsResult<()> {
        let name_moves = from_parent.home != to_parent.home;
        let may_move = (name_moves || node.kind == FileKind::File) && node.home != to_parent.home;
        let Some(blobs) = self.fs.blobs.as_ref().filter(|_| may_move) else {
            return Ok(());
        };
        let Some(policy) = self.sync_policy(node).await? else {
            return Ok(());
        };

        // A file with several names keeps its home.
        if !name_moves && self.fs.attrs().attr(node).await?.nlink > 1 {
            return Ok(());
        }

        let group = to_parent.home;
        for region in policy
            .regions
            .into_iter()
            .filter_map(|region| blobs.store.region_name(Region(region)))
        {
            if self
                .fs
                .volume
                .lacks_replica(region.clone(), group)
                .await
                .map_err(|error| log_errno(&error))?
            {
                tracing::warn!(
                    "inode {} waits for region {region}, so it cannot be renamed into group {group}, which has no \
                     replica there: run `globalfs region follow {region}`",
                    node.ino
                );
                return Err(Errno::EPERM);
            }
        }
        Ok(())
    }

    /// Reports the copies that this mount has made to their group, which spares the replicators a look at them. Runs in
    /// the background.
    fn report_early_copies(self, home: GroupId, blobs: &BTreeMap<BlobRef, Holders>) {
        let mut made: BTreeMap<u16, Vec<BlobRef>> = BTreeMap::new();
        for (blob, holders) in blobs.iter().filter(|_| self.fs.tenancy.is_none()) {
            for (region, _) in holders
                .iter()
                .filter(|(_, put)| put.is_some_and(|put| put.elapsed() < REPORTED_AGE_MAX))
            {
                made.entry(*region).or_default().push(blob.clone());
            }
        }
        for (target, blobs) in made {
            let fs = self.fs.clone();
            tokio::spawn(async move {
                for part in blobs.chunks(TASKS_MAX) {
                    let places = fs
                        .writes()
                        .places(home, part.iter().map(|blob| blob.id).collect())
                        .await?;
                    let tasks = pending_tasks(part, places, Region(target));
                    // This client has named the blobs before it copied them.
                    let generation = part.iter().map(|blob| blob.id.bucket_generation()).min();
                    fs.writes()
                        .report(home, tasks, Region(target), generation.unwrap_or_default())
                        .await?;
                }
                Ok::<(), Error>(())
            });
        }
    }

    /// Makes and reports the copies of committed blobs that a region lacks. Never returns `Ok(false)`, by which
    /// `enough` would exempt the region.
    pub(super) async fn copy_late(
        self,
        store: &BlobStore,
        home: GroupId,
        blobs: &[BlobRef],
        target: Region,
    ) -> Result<bool> {
        let unknown = || {
            Error::Config(format!(
                "{target} of a file's policy is not usable: see `globalfs data list`"
            ))
        };
        store.region_name(target).ok_or_else(unknown)?;
        if self.fs.tenancy.is_some() {
            return self.await_replicators(home, blobs, target).await.map(|()| true);
        }
        for part in blobs.chunks(TASKS_MAX) {
            let places = self.places(home, part.iter().map(|blob| blob.id).collect()).await?;
            // A large file gets its policy in steps, so a copy may be missing without being requested.
            let is_missing = |places: &Places| !places.stored.contains(&target.0);
            let missing = Vec::from_iter(
                part.iter()
                    .zip(&places)
                    .filter(|(_, places)| places.as_ref().is_some_and(is_missing))
                    .map(|(blob, _)| blob.clone()),
            );
            let tasks = pending_tasks(part, places, target);
            let generation = store.bucket_generation();
            // `false`: copy without first looking whether the target has the blob.
            let copy = |blob: BlobRef| async move { store.copy(&blob, target, false).await };
            stream::iter(missing)
                .map(copy)
                .buffer_unordered(COPIES_AT_ONCE)
                .try_collect::<()>()
                .await?;
            crate::waiting::note_progress();
            self.report(home, tasks, target, generation).await?;
        }
        Ok(true)
    }

    /// Tells the group that these pending copies, each given with the number of its task, are in the region `target`.
    /// `generation` is the bucket generation that this client knew of before it made them.
    async fn report(self, home: GroupId, done: Vec<(BlobRef, u64)>, target: Region, generation: u8) -> Result<()> {
        let mut by_origin: BTreeMap<u16, Vec<CopyReport>> = BTreeMap::new();
        for (blob, number) in done {
            let report = CopyReport {
                blob: blob.id,
                number,
                failure: None,
            };
            let reports = by_origin.entry(blob.id.origin).or_default();
            reports.push(report.in_bucket_generation(generation));
        }
        for (origin, reports) in by_origin {
            let direction = Direction {
                target: target.0,
                origin,
            };
            // Without the report a replicator only looks again.
            let _ = self
                .fs
                .volume
                .update(FsOp::Replicate {
                    home,
                    direction,
                    reports,
                    claim: None,
                })
                .await?;
        }
        Ok(())
    }

    /// Polls until replicators have copied the blobs to `target`; for a tenant, which cannot report copies itself. The
    /// deadline restarts with each finished copy.
    async fn await_replicators(self, home: GroupId, blobs: &[BlobRef], target: Region) -> Result<()> {
        for part in blobs.chunks(TASKS_MAX) {
            let (mut left, mut since) = (part.len(), Instant::now());
            loop {
                let places = self.places(home, part.iter().map(|blob| blob.id).collect()).await?;
                let is_pending = |places: &&Places| !places.stored.contains(&target.0);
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

/// Those of the blobs whose copy in a region is pending, each with the number of its task.
fn pending_tasks(blobs: &[BlobRef], places: Vec<Option<Places>>, target: Region) -> Vec<(BlobRef, u64)> {
    let task = |(blob, places): (&BlobRef, Option<Places>)| {
        Some((
            blob.clone(),
            places?.pending.into_iter().find(|(region, _)| *region == target.0)?.1,
        ))
    };
    blobs.iter().zip(places).filter_map(task).collect()
}

/// The updates of an open file that the regions it waits for may lack.
#[derive(Debug)]
pub struct Unsynced {
    ino: InodeId,
    /// The number of committed updates that had to wait for other regions.
    committed: u64,
    /// How many of those updates are known to have reached enough regions.
    synced: u64,
    /// The committed blobs that no wait has covered yet, each with the regions that are known to have it.
    blobs: BTreeMap<BlobRef, Holders>,
    pub(super) early: EarlyCopies,
    /// For handles below this number, all blobs that the file had at their opening are in `blobs`, or are synced.
    listed_below: u64,
    /// Some of the updates are those of the mount's previous process, so their blobs are unknown.
    is_inherited: bool,
    /// The number of committed updates that have shared slices of imported objects.
    pub(super) slice_shares: u64,
    /// That number before the last wait that has found the file detached, and all its slices in buckets.
    pub(super) settled_slice_shares: Option<u64>,
    /// Tells the mount's next process whether any update is unsynced.
    records: RecordList,
}

impl Unsynced {
    pub(in crate::fs) fn new(ino: InodeId, handover: Handover) -> Unsynced {
        let (blobs, early, records) = (BTreeMap::new(), EarlyCopies::default(), RecordList::new(handover));
        Unsynced {
            ino,
            committed: 0,
            synced: 0,
            blobs,
            early,
            listed_below: 0,
            is_inherited: false,
            slice_shares: 0,
            settled_slice_shares: None,
            records,
        }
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
        self.slice_shares += u64::from(op.has_slice());
        if !done.inodes().any(|attr| attr.waits_for_copies()) {
            return;
        }
        self.committed += 1;
        self.record();
        self.blobs.extend(op.changes().iter().filter_map(|change| match change {
            Change::Blob { source, .. } => Some((source.blob.clone(), self.early.holders(&source.blob))),
            _ => None,
        }));
    }

    pub(super) fn has_own_bytes(&self) -> bool {
        self.settled_slice_shares == Some(self.slice_shares)
    }

    pub(in crate::fs) fn is_any(&self) -> bool {
        self.synced < self.committed
    }

    fn outstanding(&self) -> (u64, BTreeMap<BlobRef, Holders>) {
        (self.committed, self.blobs.clone())
    }

    /// Records that a wait has succeeded for what `outstanding` returned before it. Later updates stay unsynced.
    fn settle(&mut self, updates: u64, blobs: &BTreeMap<BlobRef, Holders>) {
        self.synced = self.synced.max(updates);
        self.record();
        for blob in blobs.keys() {
            self.blobs.remove(blob);
        }
    }
}
