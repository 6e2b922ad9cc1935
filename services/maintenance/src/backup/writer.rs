//! Writes one group's backup into one bucket.

use std::time::Duration;

use bytes::Bytes;
use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::Client;
use maintenance_core::backup::{self, Chain, Content, Lineage, Name};
use metadata::wire::history::CatalogChange;
use metadata::wire::op::FsOp;
use multicast::Moment;
use multicast::ids::LogIndex;
use partition_replica::backup::LogPosition;
use partition_replica::{LedGroup, Records};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::archive::{Archive, Segment, blocking};

/// The time between two segments. With the second of a moment and an upload, a restore loses less than 10 s.
pub const SEGMENT_INTERVAL: Duration = Duration::from_secs(4);
/// The pause after a failure, and while the first checkpoint is awaited.
const SHORT_PAUSE: Duration = Duration::from_secs(1);
/// The pause after a failed checkpoint, each of which reads the whole state.
const CHECKPOINT_PAUSE: Duration = Duration::from_secs(10);
/// How often the log is looked at again for entries that are about to reach the disk.
const DISK_POLL: Duration = Duration::from_millis(10);
/// A longer log is split into several segments.
const SEGMENT_BYTES: usize = 4 << 20;

/// Bounds the memory of a node that leads many groups. With two, one slow bucket holds up no other.
static CHECKPOINTS: Semaphore = Semaphore::const_new(2);

pub(super) struct Writer {
    group: LedGroup,
    archive: Archive,
    client: Client,
    present: watch::Receiver<Cluster>,
    /// `None` until the bucket has been listed.
    chain: Option<(Lineage, Chain)>,
    /// The checkpoint that is being written beside the segments. It gives the chain at its start, and its bytes.
    checkpoint: JoinSet<Result<(Chain, u64)>>,
    /// When the last checkpoint failed, and why.
    checkpoint_failure: Option<(Instant, String)>,
    /// The report or deletion under way, for which no segment waits.
    report: JoinSet<()>,
    cleanup: JoinSet<()>,
}

impl Writer {
    pub(super) fn new(group: LedGroup, archive: Archive, client: Client, present: watch::Receiver<Cluster>) -> Writer {
        let (checkpoint, report, cleanup) = Default::default();
        Writer { group, archive, client, present, chain: None, checkpoint, checkpoint_failure: None, report, cleanup }
    }

    /// Runs until the replica ends.
    pub(super) async fn run(mut self, problem: watch::Sender<Option<String>>) {
        while let Some(position) = self.group.position().await {
            let began = Instant::now();
            let written = self.write(&position).await;
            let pause = if written.as_ref().is_ok_and(|is_whole| *is_whole) { SEGMENT_INTERVAL } else { SHORT_PAUSE };
            let of_checkpoint = self.checkpoint_failure.as_ref().map(|(_, why)| why.clone());
            let found = written.err().map(|failure| failure.message()).or(of_checkpoint);
            if let Some(why) = found.as_ref().filter(|_| problem.borrow().is_none()) {
                tracing::warn!(group = %self.group.id, problem = why, "the backup is falling behind; will retry");
            }
            problem.send_replace(found);
            sleep_until(began + pause).await;
        }
    }

    /// Brings the bucket up to a position. True if it can be restored from there.
    async fn write(&mut self, position: &LogPosition) -> Result<bool> {
        let restore = self.present.borrow().volume.restored.unwrap_or_default();
        let lineage = Lineage { restore, times_forced: position.times_forced };
        if self.chain.is_none_or(|(known, _)| known != lineage) {
            let mut listing = self.archive.list(self.group.id).await?;
            listing.retain(|(name, _)| name.lineage == lineage);
            let chain = match Chain::find(&listing) {
                Some(chain) if self.continues(&chain, &listing, position).await? => chain,
                _ => Chain::after(position.applied.0),
            };
            self.begin(lineage, chain);
        }
        // A bucket that is full gets room from the deletions after a checkpoint, so that is looked after in any case.
        let extended = self.extend(position).await;
        self.renew_checkpoint();
        extended?;
        let is_whole = self.chain.is_some_and(|(_, chain)| chain.checkpoint_bytes.is_some());
        if is_whole {
            self.report(position.closed);
        }
        Ok(is_whole)
    }

    /// Whether a chain ends with an entry of this replica's log. A node that was put back from a copy of its disk has
    /// given the same indexes to other entries.
    async fn continues(&self, chain: &Chain, listing: &[(Name, u64)], position: &LogPosition) -> Result<bool> {
        if chain.end > position.applied.0 {
            let problem = "the bucket has a longer log than this replica; if the nodes were founded anew or put back \
                           from old disks, stop them and run `globalfs backup restore`";
            return Err(Failure::new(ErrorKind::Conflict, problem));
        }
        let Some((name, _)) =
            listing.iter().find(|(name, _)| name.entries().is_some_and(|(_, last)| last == chain.end))
        else {
            return Ok(true);
        };
        let own = self.records(chain.end, position, 1).await?;
        match self.archive.segment(*name).await {
            Ok(stored) => Ok(own.is_some_and(|own| own.first() == stored.records.last())),
            Err(failure) if failure.kind == ErrorKind::Unavailable => Err(failure),
            Err(_) => Ok(false),
        }
    }

    /// Reads the log from an index on; `None` if it begins later.
    async fn records(&self, first: u64, position: &LogPosition, bytes_max: usize) -> Result<Option<Vec<Bytes>>> {
        let deadline = Instant::now() + SEGMENT_INTERVAL;
        while Instant::now() < deadline {
            let (group, through) = (self.group.clone(), position.clone());
            let read = move || Ok(group.records(LogIndex(first), &through, bytes_max).map_err(anyhow::Error::from)?);
            match blocking(read).await? {
                Records::Some(records) => return Ok(Some(records)),
                Records::Trimmed => return Ok(None),
                Records::NotYet => sleep(DISK_POLL).await,
            }
        }
        Err(Failure::new(ErrorKind::TimedOut, "the node's disk lags behind its log"))
    }

    /// A checkpoint under way is of no use to another chain.
    fn begin(&mut self, lineage: Lineage, chain: Chain) {
        (self.chain, self.checkpoint) = (Some((lineage, chain)), JoinSet::new());
    }

    async fn extend(&mut self, position: &LogPosition) -> Result {
        while let Some((lineage, mut chain)) = self.chain.filter(|(_, chain)| chain.end < position.applied.0) {
            let first = chain.end + 1;
            let Some(records) = self.records(first, position, SEGMENT_BYTES).await? else {
                tracing::info!(group = %self.group.id, "the log no longer continues the backup; writing a checkpoint");
                self.begin(lineage, Chain::after(position.applied.0));
                break;
            };
            let last = chain.end + records.len() as u64;
            let segment = Segment { records, digest: (last == position.applied.0).then_some(position.digest) };
            let name = Name { group: self.group.id, lineage, content: Content::Segment { first, last } };
            chain.extend(last, self.archive.put(name.to_string(), segment).await?);
            self.chain = Some((lineage, chain));
        }
        Ok(())
    }

    fn renew_checkpoint(&mut self) {
        let Some((lineage, chain)) = &mut self.chain else { return };
        let (group, archive, lineage) = (self.group.clone(), self.archive.clone(), *lineage);
        match self.checkpoint.try_join_next().map(|ended| ended.map_err(anyhow::Error::from)?) {
            Some(Ok((then, bytes))) => {
                chain.rebase(&then, bytes);
                (self.checkpoint_failure, self.cleanup) = (None, JoinSet::new());
                self.cleanup.spawn(async move {
                    if let Err(failure) = delete_obsolete(&archive, &group, lineage).await {
                        let problem = failure.message();
                        tracing::warn!(group = %group.id, problem, "old objects of the backup stay until its next checkpoint");
                    }
                });
            }
            Some(Err(failure)) => self.checkpoint_failure = Some((Instant::now(), failure.message())),
            None if !self.checkpoint.is_empty() || !chain.needs_checkpoint() => {}
            None if self.checkpoint_failure.as_ref().is_some_and(|(at, _)| at.elapsed() < CHECKPOINT_PAUSE) => {}
            None => {
                let then = *chain;
                self.checkpoint.spawn(async move { Ok((then, write_checkpoint(&archive, group, lineage).await?)) });
            }
        }
    }

    /// Tells the global group, which may then let go of older history. A lost report only delays that.
    fn report(&mut self, moment: Moment) {
        self.report.try_join_next();
        if self.report.is_empty() {
            let groups = self.present.borrow().groups.iter().map(|group| group.id).collect();
            let (client, change) =
                (self.client.clone(), CatalogChange::BackedUp { group: self.group.id, moment, groups });
            self.report.spawn(async move { _ = client.update(FsOp::Catalog(change)).await });
        }
    }
}

async fn write_checkpoint(archive: &Archive, group: LedGroup, lineage: Lineage) -> Result<u64> {
    let _turn = CHECKPOINTS.acquire().await;
    let runtime = tokio::runtime::Handle::current();
    let write = archive.put_checkpoint((group.id, lineage), move |index, sink| {
        group.checkpoint(|applied| _ = index.send(applied.0), sink)?;
        // The state may have been read just after a forced change of members, and belong to another log.
        let position = runtime.block_on(group.position());
        let is_same = position.is_some_and(|position| position.times_forced == lineage.times_forced);
        if is_same { Ok(()) } else { Err("the replica has changed during the checkpoint".into()) }
    });
    write.await
}

async fn delete_obsolete(archive: &Archive, group: &LedGroup, lineage: Lineage) -> Result {
    let names: Vec<Name> = archive.list(group.id).await?.into_iter().map(|(name, _)| name).collect();
    archive.delete(backup::obsolete(&names, lineage).into_iter()).await
}
