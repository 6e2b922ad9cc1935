//! Writes one group's backup into one bucket.
//!
//! Every few seconds the writer uploads the group's new log entries as a *segment*. Now and then it uploads all rows as
//! a *checkpoint*, and deletes what that makes obsolete. A checkpoint and the segments that continue it without a gap
//! are a *chain*. Once its chain has a checkpoint, the writer reports its progress to the global group.
//!
//! Before it writes, the writer checks that the bucket's log is the past of this replica's log. If not, there is a
//! *fork*: the bucket may have updates that the cluster has lost. The group's writers on this node, its *siblings*,
//! then all stop writing and reporting. A *lineage* is the log since the last restore or forced change of members.
//!
//! While the whole cluster is idle, the writer of a cloud bucket *rests*: it writes segments only rarely.
//!
//! A *moment* is a logical time, and a *beat* is the log record that begins a new one each second. The cluster's *quiet
//! span* is the latest range of moments in which no group has changed; it arrives as `News`.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use cluster::config::{Cluster, Region};
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::Client;
use fs_client::connect::client_failure;
use maintenance_core::backup::{self, Chain, Content, Lineage, Name};
use maintenance_core::fork::{Comparison, Listing};
use maintenance_core::recovery_point::End;
use metadata::wire::history::CatalogChange;
use metadata::wire::op::FsOp;
use multicast::Level;
use multicast::ids::{GroupId, LogIndex};
use multicast::{Moment, Record, Time};
use parking_lot::Mutex;
use partition_replica::backup::LogPosition;
use partition_replica::{LedGroup, Records};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::activity::News;
use super::archive::{Archive, Rest, Segment, blocking};

/// The time between two segments. Even with one more second for a moment to end, and the time of an upload, a restore
/// loses less than 10 s.
pub const SEGMENT_INTERVAL: Duration = Duration::from_secs(4);
/// An idle cluster's writers rest for one and a half times `timeouts.lag`, but no longer than this: the replicas must
/// still have the entries.
pub const REST_MAX: Duration = Duration::from_secs(120);
/// The pause after a failure, while the first checkpoint is awaited, and between two looks at the news during a rest.
const SHORT_PAUSE: Duration = Duration::from_secs(1);
/// The pause after a failed checkpoint, each of which reads the whole state.
const CHECKPOINT_PAUSE: Duration = Duration::from_secs(10);
/// How often the log is looked at again for entries that are about to reach the disk.
pub(super) const DISK_POLL: Duration = Duration::from_millis(10);
/// A longer log is split into several segments.
const SEGMENT_BYTES: usize = 4 << 20;
/// The bucket is listed again after this many times `timeouts.lag`, in case it has lost objects.
const LAGS_PER_LISTING: u32 = 5;

/// Bounds the memory of a node that leads many groups. With two, one slow bucket holds up no other.
const CHECKPOINTS_MAX: usize = 2;

/// What a writer knows about its bucket's log.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    Unchecked,
    /// The bucket's log is this replica's past, or the bucket cannot be listed.
    Clear,
    Forked,
}

/// What a node's writers share.
#[derive(Clone)]
pub(super) struct Siblings {
    /// A fork in one bucket concerns the group's backup in all of them.
    standings: Arc<Mutex<BTreeMap<GroupId, Vec<WeakStanding>>>>,
    /// A permit for each checkpoint that is being written.
    checkpoints: Arc<Semaphore>,
}

impl Default for Siblings {
    fn default() -> Siblings {
        Siblings {
            standings: Arc::default(),
            checkpoints: Arc::new(Semaphore::new(CHECKPOINTS_MAX)),
        }
    }
}

/// A writer's standing, which disappears when the writer ends.
type WeakStanding = Weak<Mutex<Standing>>;

impl Siblings {
    fn join(&self, group: GroupId) -> Arc<Mutex<Standing>> {
        let standing = Arc::new(Mutex::new(Standing::Unchecked));
        let mut all = self.standings.lock();
        let of_group = all.entry(group).or_default();
        of_group.retain(|other| other.strong_count() > 0);
        of_group.push(Arc::downgrade(&standing));
        standing
    }

    fn has(&self, group: GroupId, wanted: Standing) -> bool {
        let all = self.standings.lock();
        all.get(&group)
            .into_iter()
            .flatten()
            .filter_map(Weak::upgrade)
            .any(|standing| *standing.lock() == wanted)
    }
}

/// How a writer's last round has ended.
#[derive(Clone, Default)]
pub(super) struct State {
    /// The bucket can be restored to the group's present state.
    pub is_current: bool,
    pub problem: Option<String>,
}

pub(super) struct Writer {
    group: LedGroup,
    archive: Archive,
    client: Client,
    present: watch::Receiver<Cluster>,
    siblings: Siblings,
    standing: Arc<Mutex<Standing>>,
    /// `None` until the bucket has been listed.
    chain: Option<(Lineage, Chain)>,
    listed_at: Instant,
    /// The checkpoint that is being written beside the segments. It gives the chain at its start, and its bytes.
    checkpoint: JoinSet<Result<(Chain, u64)>>,
    /// When the last checkpoint failed, and why.
    checkpoint_failure: Option<(Instant, String)>,
    /// The report or deletion under way, for which no segment waits.
    report: JoinSet<()>,
    cleanup: JoinSet<()>,
    news: watch::Receiver<News>,
    /// The region whose bucket this is.
    region: Region,
    /// If the last segment has announced a rest: when it did, and the moment at which the quiet span began.
    rest: Option<(Instant, Moment)>,
}

impl Writer {
    pub(super) fn new(
        group: LedGroup,
        archive: Archive,
        client: Client,
        present: watch::Receiver<Cluster>,
        siblings: &Siblings,
        news: watch::Receiver<News>,
        region: Region,
    ) -> Writer {
        Writer {
            standing: siblings.join(group.id),
            siblings: siblings.clone(),
            group,
            archive,
            client,
            present,
            chain: None,
            listed_at: Instant::now(),
            checkpoint: JoinSet::new(),
            checkpoint_failure: None,
            report: JoinSet::new(),
            cleanup: JoinSet::new(),
            news,
            region,
            rest: None,
        }
    }

    /// Runs until the replica ends.
    pub(super) async fn run(mut self, state: watch::Sender<State>) {
        self.await_news().await;

        while let Some(position) = self.group.position().await {
            let began = Instant::now();
            let written = self.write(&position).await;

            let is_current = matches!(written, Ok(true));
            let has_found_fork = written
                .as_ref()
                .is_err_and(|failure| failure.kind == ErrorKind::Conflict);

            // An incomplete round is repeated soon, unless a fork has stopped it. A resting writer also looks often,
            // so that it notices the end of the rest at once.
            let can_wait = (is_current || has_found_fork) && self.rest.is_none();
            let pause = if can_wait { SEGMENT_INTERVAL } else { SHORT_PAUSE };

            let of_checkpoint = self.checkpoint_failure.as_ref().map(|(_, why)| why.clone());
            let found = written.err().map(|failure| failure.message()).or(of_checkpoint);
            if let Some(why) = found.as_ref().filter(|_| state.borrow().problem.is_none()) {
                tracing::warn!(group = %self.group.id, problem = why, "the backup is falling behind; will retry");
            }
            state.send_replace(State {
                is_current,
                problem: found,
            });
            sleep_until(began + pause).await;
        }
    }

    /// Waits for the cluster's quiet span, which a new primary does not know yet.
    ///
    /// Each segment records that span, which tells a restore why other groups have no recent segments. Without it, the
    /// restore would conclude that their backups had stalled.
    ///
    /// The wait may time out. This node then cannot reach the global group, so its reports are missing there, and that
    /// makes the other writers end their rest.
    async fn await_news(&mut self) {
        if super::writers_can_rest(&self.present.borrow()) {
            let _ = timeout(SEGMENT_INTERVAL, self.news.wait_for(|news| news.is_known)).await;
        }
    }

    /// Brings the bucket up to a position. True if it can be restored from there; false if this replica is behind the
    /// bucket, or the chain has no checkpoint yet.
    async fn write(&mut self, position: &LogPosition) -> Result<bool> {
        let restore = self.present.borrow().volume.restored.unwrap_or_default();
        let lineage = Lineage {
            restore,
            times_forced: position.times_forced,
        };
        let is_due = self.listed_at.elapsed() > self.present.borrow().timeouts.lag * LAGS_PER_LISTING;
        let must_list = self.chain.is_none_or(|(known, _)| known != lineage) || (is_due && self.checkpoint.is_empty());
        if must_list && !self.resume(lineage, position).await? {
            return Ok(false);
        }
        if self.siblings.has(self.group.id, Standing::Forked) {
            return Err(forked());
        }

        let has_checkpoint = |this: &Self| this.chain.is_some_and(|(_, chain)| chain.checkpoint_bytes.is_some());
        let news = self.news.borrow().clone();
        let span = news.activity.backed_up;
        let rest_length = REST_MAX.min(self.present.borrow().timeouts.lag * 3 / 2);
        let costs_money = !self.region.bucket.is_folder();
        // `closed` is the latest moment at which nothing more can execute in this group.
        let rests = costs_money && has_checkpoint(self) && news.may_rest(position.closed);

        // The rest that the last segment has announced still lasts, so no segment is due.
        if rests
            && self
                .rest
                .is_some_and(|(at, since)| since == span.since && at.elapsed() < rest_length.max(SEGMENT_INTERVAL))
        {
            self.renew_checkpoint();
            return Ok(true);
        }
        self.rest = None;

        // The segment announces the rest in whole seconds, rounded up.
        let pause_s = if rests { rest_length.as_secs() + 1 } else { 0 };
        // A bucket that is full gets room from the deletions after a checkpoint, so that is looked after in any case.
        let extended = self.extend(position, Rest { span, pause_s }).await;
        self.renew_checkpoint();
        extended?;
        if has_checkpoint(self) {
            self.rest = rests.then(|| (Instant::now(), span.since));
            self.report(position.closed);
        }
        Ok(has_checkpoint(self))
    }

    /// Finds out where the bucket's log ends. False if that must be tried again, because the replica is behind.
    async fn resume(&mut self, lineage: Lineage, position: &LogPosition) -> Result<bool> {
        let mut listing = self.archive.list(self.group.id).await.inspect_err(|_| {
            // A bucket that is down must not hold up the reports of the others.
            let mut standing = self.standing.lock();
            if *standing == Standing::Unchecked {
                *standing = Standing::Clear;
            }
        })?;

        // Only entries after those that this writer already knows in the bucket need a comparison.
        let written = self
            .chain
            .filter(|(known, _)| *known == lineage)
            .map_or(0, |(_, chain)| chain.end);
        let mut is_intact = true;
        // `mark` is the object to write if there is a fork. A listing that shows the fork by itself needs none.
        let (is_fork, mark) = loop {
            match Listing::of(&Vec::from_iter(listing.iter().map(|(name, _)| *name)), lineage) {
                Listing::Contradicts => break (true, None),
                Listing::EndsAt { index, segment } if index > written => {
                    match self.compare(index, segment, position).await {
                        Ok(Some(comparison)) => break (comparison.is_fork(), Some(Content::Fork { index })),
                        Ok(None) => return Ok(false),
                        // The last segment is damaged or missing, so the one before it is compared instead.
                        Err(failure) if failure.kind == ErrorKind::Damaged => {
                            listing.retain(|(name, _)| Some(*name) != segment);
                            is_intact = false;
                        }
                        // With other credentials, keys or a newer version it may be readable, and show a fork.
                        Err(failure) => return Err(failure),
                    }
                }
                Listing::Empty | Listing::EndsAt { .. } => break (false, None),
            }
        };
        *self.standing.lock() = if is_fork { Standing::Forked } else { Standing::Clear };
        if is_fork {
            (self.chain, self.checkpoint, self.cleanup) = (None, JoinSet::new(), JoinSet::new());
            // The mark outlasts this process, and the entries that have shown the fork.
            if let Some(content) = mark {
                let name = Name {
                    group: self.group.id,
                    lineage,
                    content,
                };
                self.archive.put(name.to_string(), Level::FIRST, ()).await?;
            }
            return Err(forked());
        }
        listing.retain(|(name, _)| name.lineage == lineage);
        self.listed_at = Instant::now();

        // Without a checkpoint, or after a damaged segment, a new chain begins at the present position.
        self.begin(
            lineage,
            Chain::find(&listing)
                .filter(|_| is_intact)
                .unwrap_or(Chain::after(position.applied.0)),
        );
        Ok(true)
    }

    /// Compares the bucket's last entry with the group's. `None` if this replica has not applied that yet, and
    /// [`ErrorKind::Damaged`] if the segment is damaged or missing.
    async fn compare(&self, index: u64, segment: Option<Name>, position: &LogPosition) -> Result<Option<Comparison>> {
        if index > position.applied.0 {
            // This replica may be deposed, or not have caught up with its predecessor. The read is linearizable, and
            // brings the client's clock up to all that the group has acknowledged.
            self.client.history(self.group.id).await.map_err(client_failure)?;
            return Ok((index > self.client.clock().index(self.group.id).0).then_some(Comparison::Beyond));
        }
        let Some(name) = segment else {
            return Ok(Some(Comparison::Same));
        };
        let segment = self.archive.segment(name).await?;
        let stored = segment.records;
        let span = segment.rest.span;
        Ok(Some(match self.records(index, position, 1).await? {
            Some(own) if own.first() == stored.last() => Comparison::Same,
            Some(_) => Comparison::Different,
            None => {
                // The replica's log no longer has the entry. So the segment's last beat is compared with the moment
                // that this cluster has reported as backed up.
                let beat = |bytes: &Bytes| match Record::decode(bytes) {
                    Ok(Record::Beat { time_ns }) => Some(Moment::of_second(Time(time_ns))),
                    _ => None,
                };
                let reported = super::progress(&self.client).await?.unwrap_or_default().groups;
                let closed = reported.get(&self.group.id).copied().unwrap_or_default();
                Comparison::Trimmed {
                    stored: stored.iter().rev().find_map(beat).unwrap_or_default(),
                    // A resting writer reports nothing for minutes, so the reported moment is extended through the
                    // quiet span.
                    reported: End { closed, last: closed }.extended([span]).closed,
                }
            }
        }))
    }

    /// Reads the log from an index on; `None` if it begins later.
    async fn records(&self, first: u64, position: &LogPosition, bytes_max: usize) -> Result<Option<Vec<Bytes>>> {
        let deadline = Instant::now() + SEGMENT_INTERVAL;
        while Instant::now() < deadline {
            let (group, through) = (self.group.clone(), position.clone());
            let read = move || {
                Ok(group
                    .records(LogIndex(first), &through, bytes_max)
                    .map_err(anyhow::Error::from)?)
            };
            match blocking(read).await? {
                Records::Some(records) => return Ok(Some(records)),
                Records::Trimmed => return Ok(None),
                Records::NotYet => sleep(DISK_POLL).await,
            }
        }
        Err(Failure::new(ErrorKind::TimedOut, "the node's disk lags behind its log"))
    }

    /// Continues with `chain`. Aborts a checkpoint under way, which is of no use to another chain.
    fn begin(&mut self, lineage: Lineage, chain: Chain) {
        // A rest was announced by the old chain's last segment, so it holds only if the new chain ends there too.
        if self
            .chain
            .is_none_or(|(known, old)| (known, old.end) != (lineage, chain.end))
        {
            self.rest = None;
        }
        (self.chain, self.checkpoint) = (Some((lineage, chain)), JoinSet::new());
    }

    /// Uploads the entries up to `position` as segments. Begins a new chain if the replica no longer has them.
    async fn extend(&mut self, position: &LogPosition, rest: Rest) -> Result {
        while let Some((lineage, mut chain)) = self.chain.filter(|(_, chain)| chain.end < position.applied.0) {
            let first = chain.end + 1;
            let Some(records) = self.records(first, position, SEGMENT_BYTES).await? else {
                tracing::info!(group = %self.group.id, "the log no longer continues the backup; writing a checkpoint");
                self.begin(lineage, Chain::after(position.applied.0));
                break;
            };
            let last = chain.end + records.len() as u64;
            let segment = Segment {
                records,
                digest: (last == position.applied.0).then_some(position.digest),
                rest,
                ballot: self.group.ballot(LogIndex(last)),
            };
            let name = Name {
                group: self.group.id,
                lineage,
                content: Content::Segment { first, last },
            };
            chain.extend(last, self.archive.put(name.to_string(), position.level, segment).await?);
            self.chain = Some((lineage, chain));
        }
        Ok(())
    }

    /// Takes the result of a finished checkpoint and starts the deletion of obsolete objects, or starts a checkpoint
    /// that is due. Waits for neither.
    fn renew_checkpoint(&mut self) {
        let Some((lineage, chain)) = &mut self.chain else {
            return;
        };
        let (group, archive, lineage) = (self.group.clone(), self.archive.clone(), *lineage);
        match self
            .checkpoint
            .try_join_next()
            .map(|ended| ended.map_err(anyhow::Error::from)?)
        {
            Some(Ok((then, bytes))) => {
                chain.rebase(&then, bytes);
                (self.checkpoint_failure, self.cleanup) = (None, JoinSet::new());
                let client = self.client.clone();
                let cluster = self.present.borrow().clone();
                let region = self.region.clone();
                self.cleanup.spawn(async move {
                    let proof = crate::ownership::prove(&client, &cluster, &region);
                    if let Err(failure) = delete_obsolete(&archive, &group, lineage, proof).await {
                        let problem = failure.message();
                        tracing::warn!(group = %group.id, problem, "old objects of the backup stay until its next checkpoint");
                    }
                });
            }
            Some(Err(failure)) => self.checkpoint_failure = Some((Instant::now(), failure.message())),
            None if !self.checkpoint.is_empty() || !chain.needs_checkpoint() => {}
            None if self
                .checkpoint_failure
                .as_ref()
                .is_some_and(|(at, _)| at.elapsed() < CHECKPOINT_PAUSE) => {}
            None => {
                let then = *chain;
                let checkpoints = self.siblings.checkpoints.clone();
                self.checkpoint.spawn(async move {
                    let _turn = checkpoints.acquire().await;
                    Ok((then, write_checkpoint(&archive, group, lineage).await?))
                });
            }
        }
    }

    /// Tells the global group that the backup has reached `moment`, so that older history may go. A lost report only
    /// delays that.
    fn report(&mut self, moment: Moment) {
        self.report.try_join_next();
        if self.report.is_empty() {
            let groups = self.present.borrow().groups.iter().map(|group| group.id).collect();
            let (client, change) = (
                self.client.clone(),
                CatalogChange::BackedUp {
                    group: self.group.id,
                    moment,
                    groups,
                },
            );
            let (siblings, group) = (self.siblings.clone(), self.group.id);
            self.report.spawn(async move {
                // A report lets the deletion of unreferenced blobs go on, which a fork in any bucket must prevent.
                while siblings.has(group, Standing::Unchecked) {
                    sleep(SHORT_PAUSE / 10).await;
                }
                if !siblings.has(group, Standing::Forked) {
                    let _ = client.update(FsOp::Catalog(change)).await;
                }
            });
        }
    }
}

fn forked() -> Failure {
    let problem = "the backup has a longer or different log than this replica, so it is left as it is. If the nodes \
                   were founded anew or put back from old disks, stop them and run `globalfs backup restore`; to keep \
                   their state instead, run `globalfs backup off --yes` and `globalfs backup on --key-saved`";
    Failure::new(ErrorKind::Conflict, problem)
}

async fn write_checkpoint(archive: &Archive, group: LedGroup, lineage: Lineage) -> Result<u64> {
    let runtime = tokio::runtime::Handle::current();
    // `group.level` dates from the time when this node began to lead.
    let level = group.position().await.map_or(group.level, |position| position.level);
    let write = archive.put_checkpoint((group.id, lineage), level, move |index, sink| {
        group.checkpoint(|applied| _ = index.send(applied.0), sink)?;
        // The state may have been read just after a forced change of members, and belong to another log.
        let position = runtime.block_on(group.position());
        let is_same = position.is_some_and(|position| position.times_forced == lineage.times_forced);
        if is_same {
            Ok(())
        } else {
            Err("the replica has changed during the checkpoint".into())
        }
    });
    write.await
}

async fn delete_obsolete(
    archive: &Archive,
    group: &LedGroup,
    lineage: Lineage,
    proof_of_ownership: impl Future<Output = Result>,
) -> Result {
    let names: Vec<Name> = archive
        .list(group.id)
        .await?
        .into_iter()
        .map(|(name, _)| name)
        .collect();
    let obsolete = backup::obsolete(&names, lineage);
    if !obsolete.is_empty() {
        proof_of_ownership.await?;
    }
    archive.delete(obsolete.into_iter()).await
}
