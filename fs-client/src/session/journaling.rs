//! The driver of a mount's [`Journals`]: a [`Volume`] that answers updates of leased inodes at once, and passes
//! everything else on in the right order. The decisions are in `client-core`.
//!
//! With `durability=fsync`, a mount takes *leases* on inodes: the sole right to change them. It executes an update of
//! leased inodes on its own copy of their rows, answers the caller, and keeps the update as an *entry* in the group's
//! *journal*. A background task commits the entries in *batches*. A *position* orders the entries of all journals.
//!
//! An entry is *lost* if its journal ends without committing it, for example after the group has revoked the leases.
//! `fsync` then fails, and so do updates of an *origin* (a login or a service) that may have built on the entry.

mod at_risk;
mod full_bucket;

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use client_core::cache::Cache;
use client_core::fence::Fences;
use client_core::generations::UpdatePositions;
use client_core::journal::{Caller, Journals, Loss, Position, ReadStep, UpdateStep};
use metadata::wire::access::{KeyVersion, Secret, Voucher};
use metadata::wire::journal::Batch;
use metadata::wire::op::FsOp;
use metadata::wire::operate::{Directory, Operation};
use metadata::wire::outcome::Outcome;
use metadata::wire::protocol::Reply;
use metadata::wire::read::{ReadOp, ReadResult};
use metadata::wire::subvolume::Label;
use metadata::wire::types::{Attr, BlobId, InodeId, NodeRef};
use multicast::ids::{GroupId, Level, LogIndex, ReplicaId, SessionId};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::volume::{BoxFuture, Handler, OrphanBox, Update, Volume};
use crate::config::ClientConfig;
use crate::errno::Errno;
use crate::error::{Error, Result};
use crate::tenancy::Tenancy;
use crate::token::ClockToken;
use crate::{origin, waiting};

/// At most this many of a journal's lost updates are logged one by one.
const LOGGED_MAX: usize = 100;
/// The mount's copy executes entries at [`Level::NEWEST`], and groups from this level on give the same results. Raise
/// it to any new level that changes what an entry does.
const OLDEST_MATCHING_LEVEL: Level = Level(8);

/// The metadata as a mount with `durability=fsync` sees them.
pub struct Journaling {
    inner: Arc<dyn Volume>,
    journals: Arc<Mutex<Journals>>,
    at_risk: at_risk::AtRisk,
    /// Held from a decision until the kernel's outdated copies are revoked. The lock of `journals` cannot be held that
    /// long: revoking takes the cache's lock, and the cache locks `journals` under its own lock.
    deciding: Mutex<()>,
    /// Wakes `send_batches`, because a batch is due earlier than that task expects.
    due: Arc<Notify>,
    /// Wakes the callers in `until` when a batch is answered or the bucket has refused an upload.
    answered: Notify,
    /// How long a call may wait for the journals.
    patience: Duration,
    refusals: Mutex<full_bucket::Refusals>,
    on_loss: Box<dyn Fn(&Loss) + Send + Sync>,
    tenancy: Option<Arc<Tenancy>>,
}

/// The time for leases. It includes suspensions of the machine, during which the groups may revoke the leases.
#[cfg(not(test))]
fn now() -> Duration {
    net::since_boot()
}

/// Follows the runtime's clock, which tests pause so that no stall of the machine ends a lease.
#[cfg(test)]
fn now() -> Duration {
    use std::{sync::LazyLock, time::Instant};
    // Before the start of every test's runtime.
    static BOOT: LazyLock<Instant> = LazyLock::new(|| Instant::now() - Duration::from_secs(3600));
    tokio::time::Instant::now().into_std().duration_since(*BOOT)
}

impl Journaling {
    /// Wraps a volume. `on_loss` runs when answered updates turn out not to have happened. Must be called inside a
    /// tokio runtime.
    pub fn start(
        inner: Arc<dyn Volume>,
        config: &ClientConfig,
        on_loss: impl Fn(&Loss) + Send + Sync + 'static,
    ) -> Arc<Journaling> {
        let journals = Arc::new(Mutex::new(Journals::new(
            inner.session(),
            config.limits.leased_bytes_max,
        )));
        let at_risk = at_risk::AtRisk::restore(config.handover, &mut journals.lock());
        inner.cache().defer_to(journals.clone());
        let (due, answered, patience) = (Arc::new(Notify::new()), Notify::new(), config.patience());
        let (deciding, refusals, on_loss) = (Mutex::new(()), Mutex::default(), Box::new(on_loss));
        let journaling = Arc::new(Journaling {
            inner,
            journals,
            at_risk,
            deciding,
            due: due.clone(),
            answered,
            patience,
            refusals,
            on_loss,
            tenancy: config.tenancy.clone(),
        });
        tokio::spawn(send_batches(Arc::downgrade(&journaling), due));
        journaling
    }

    /// Returns when the accepted changes of `ino`, or of all inodes, are committed. Fails once after such a change was
    /// lost; `pass_on` gets the inode before its loss is forgotten here.
    pub async fn sync(&self, ino: Option<InodeId>, pass_on: impl Fn(InodeId) + Sync) -> Result<()> {
        let position = self.journals.lock().position();
        let group = ino.map_or(GroupId::GLOBAL, InodeId::birth_group);
        // `commit` hurries the entries before `position`, and is true once none is left. `take_loss` then tells whether
        // one was lost instead of committed.
        let take_loss = |journals: &mut Journals| {
            let is_lost = journals.take_loss(ino);
            ino.filter(|_| is_lost).into_iter().for_each(&pass_on);
            is_lost
        };
        let is_lost = self.until_committed(group, |journals| {
            journals.commit(position, ino).then(|| take_loss(journals))
        });
        if is_lost.await? {
            self.at_risk.refresh(&self.journals.lock());
            return Err(Errno::EIO.into());
        }
        Ok(())
    }

    /// Returns when all accepted changes are committed or lost.
    pub async fn commit(&self) -> Result<()> {
        let position = self.journals.lock().position();
        self.until_committed(GroupId::GLOBAL, |journals| {
            journals.commit(position, None).then_some(())
        })
        .await
    }

    /// Answers no update before its commit for this long.
    pub fn pause(&self, duration: Duration) {
        self.journals.lock().pause(now() + duration);
    }

    /// The inodes that uncommitted entries change.
    pub fn uncommitted_inodes(&self) -> BTreeSet<InodeId> {
        self.journals.lock().uncommitted_inodes()
    }

    /// The inodes with a lost change that no `sync` has reported yet.
    pub fn lost_inodes(&self) -> BTreeSet<InodeId> {
        self.journals.lock().lost_inodes()
    }

    /// True if a journal holds the inode, so that its next update is likely to be answered at once.
    pub fn holds(&self, node: NodeRef) -> bool {
        self.journals.lock().holds(node.home, node.ino)
    }

    /// Offers an update to its group's journal. Returns its outcome, and the position of its entry if it has succeeded;
    /// `None` if the caller must send it as a command of its own. `is_uploading` says that the update names blobs which
    /// are not in the bucket yet; see [`Caller::is_uploading`].
    pub async fn append(&self, update: &Update, is_uploading: bool) -> Result<Option<(Outcome, Position)>> {
        let group = update
            .destinations
            .first()
            .map_or(GroupId::GLOBAL, |destination| destination.group);

        // A node would refuse a whole batch for one entry that the tenant may not make. An *uncertain* update was sent
        // before and may have executed, so it must not become an entry either.
        let is_allowed =
            |tenancy: &Arc<Tenancy>| tenancy.check().is_ok() && tenancy.welcome().check_update(&update.op).is_ok();
        let may_journal = self.tenancy.iter().all(is_allowed) && !update.is_uncertain() && self.has_journals(group);
        let origin = origin::of_asker();
        let caller = {
            let journals = self.journals.lock();
            Caller {
                after: journals.position(),
                losses: journals.losses(),
                origin,
                may_journal,
                is_uploading,
            }
        };

        let decide = |journals: &mut Journals| {
            // An entry needs no fence against an expired lock, because leases end with the session too. But an update
            // whose lock has expired already must not enter a journal under a new lease.
            if update.is_fenced_off() {
                return Some(Err(Errno::EIO.into()));
            }
            let position = journals.position();
            match journals.update(now(), self.cache().progress(), &update.op, caller) {
                UpdateStep::Answer(outcome) => {
                    if let (Ok(done), Some(positions)) = (&outcome, self.update_positions()) {
                        positions.note_journaled(&update.op, done, group);
                    }
                    Some(Ok(Some((
                        outcome.inspect(|done| self.at_risk.add(&update.op, done, origin)),
                        position,
                    ))))
                }
                UpdateStep::Send => Some(Ok(None)),
                // The caller's origin may have built on lost entries.
                UpdateStep::Stop => {
                    self.at_risk.refresh(journals);
                    Some(Err(Error::AfterLoss))
                }
                UpdateStep::Wait => None,
            }
        };
        self.until_committed(group, decide).await?
    }

    /// Reports that the blobs of the entry at `position` are in the bucket. After an error they never will be, and the
    /// journal loses this entry and all later ones.
    pub fn handle_upload(&self, position: Position, result: &Result<(), String>) {
        self.with(|journals| journals.handle_upload(position, result));
        self.refusals.lock().remove(&position);
    }

    /// Notes that only the entry at `position` names these blobs, so they can be deleted if it never executes.
    pub fn attach_blobs(&self, position: Position, blobs: &[BlobId]) {
        self.journals.lock().attach_blobs(position, blobs);
    }

    /// Sends an update for which [`Journaling::append`] has returned `None`.
    pub async fn settle_unjournaled(&self, update: &Update) -> Result<Outcome> {
        self.inner.settle(update).await
    }

    /// Runs `decide` on the journals, and then acts on its effects: wakes the sender if a batch has become due earlier,
    /// and revokes the kernel's copies that are now outdated.
    fn with<T>(&self, decide: impl FnOnce(&mut Journals) -> T) -> T {
        let _deciding = self.deciding.lock();
        let mut journals = self.journals.lock();
        let before = journals.next_poll();
        let decision = decide(&mut journals);
        if journals
            .next_poll()
            .is_some_and(|due| before.is_none_or(|before| due < before))
        {
            self.due.notify_one();
        }

        let outdated = journals.outdated().to_vec();
        drop(journals);
        if !outdated.is_empty() {
            for keys in outdated.chunk_by(|one, next| one.0 == next.0) {
                self.cache().forget(keys[0].0, keys.iter().map(|(_, key)| *key));
            }
            self.journals.lock().forget_outdated();
        }
        decision
    }

    /// As [`Journaling::until`], for a decision that waits for earlier entries. Fails early with the bucket's error if
    /// a journal waits for room in the bucket.
    async fn until_committed<T>(
        &self,
        group: GroupId,
        mut decide: impl FnMut(&mut Journals) -> Option<T>,
    ) -> Result<T> {
        let since = waiting::since();
        let decide = |journals: &mut Journals| {
            decide(journals)
                .map(Ok)
                .or_else(|| self.refusal(journals, since).map(Err))
        };
        self.until(group, decide).await?
    }

    /// Calls `decide` now and after each answered batch, until it returns `Some` or the deadline has passed. `group` is
    /// only named in the error.
    async fn until<T>(&self, group: GroupId, mut decide: impl FnMut(&mut Journals) -> Option<T>) -> Result<T> {
        let since = waiting::since();
        loop {
            let answered = self.answered.notified();
            if let Some(decision) = self.with(&mut decide) {
                return Ok(decision);
            }
            if tokio::time::timeout_at((since + self.patience).into(), answered)
                .await
                .is_err()
            {
                let elapsed_ms = u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX);
                let why = "earlier changes of this mount, in this group or another, are not committed".into();
                return Err(Error::Timeout { group, elapsed_ms, why });
            }
        }
    }

    /// Submits a batch as one update, gives the reply to its journal, and wakes the callers that wait.
    async fn send(self: Arc<Self>, batch: Batch) {
        let group = batch.home;
        let reply = self
            .inner
            .update(FsOp::Batch(batch))
            .await
            .map_err(|error| error.to_string());
        let loss = self.with(|journals| {
            let loss = journals.handle_reply(now(), group, reply);
            self.at_risk.refresh(journals);
            loss
        });
        if let Some(loss) = loss {
            self.report(&loss);
        }
        self.answered.notify_waiters();
    }

    fn report(&self, loss: &Loss) {
        log_loss(loss);
        (self.on_loss)(loss);
    }

    /// Whether the group is within reach, and is known to execute an entry as the mount's copy does. A group of a later
    /// level than this program knows might not.
    fn has_journals(&self, group: GroupId) -> bool {
        (OLDEST_MATCHING_LEVEL..=Level::NEWEST).contains(&self.level(group)) && self.is_within_reach(group)
    }
}

impl Drop for Journaling {
    fn drop(&mut self) {
        self.due.notify_one();
    }
}

/// The background task that sends each batch when it is due.
async fn send_batches(journaling: Weak<Journaling>, due: Arc<Notify>) {
    while let Some(journaling) = journaling.upgrade() {
        let progress = journaling.cache().progress();
        let (batches, next) = journaling.with(|journals| (journals.poll(now(), progress), journals.next_poll()));
        for batch in batches {
            tokio::spawn(journaling.clone().send(batch));
        }
        drop(journaling);
        match next {
            Some(next) => _ = tokio::time::timeout(next.saturating_sub(now()), due.notified()).await,
            None => due.notified().await,
        }
    }
}

fn log_loss(Loss { group, why, ops, .. }: &Loss) {
    // Operators' filters and alerts name the target, so it does not follow the module's path.
    const TARGET: &str = "fs_client::journaling";
    tracing::error!(
        target: TARGET,
        %group, count = ops.len(), why, "acknowledged changes were lost; repeat the work that made them"
    );
    for op in ops.iter().take(LOGGED_MAX) {
        let outline = op.outline();
        let names: Vec<_> = outline
            .names
            .iter()
            .map(|name| name.name.escape_ascii().to_string())
            .collect();
        let inodes: Vec<_> = op.guarded_inodes().iter().map(|node| node.ino.0).collect();
        tracing::warn!(target: TARGET, %group, ?names, ?inodes, "lost a change");
    }
}

// The trait's defaults describe a volume in memory, so a method that is not forwarded would give a wrong answer.
#[deny(clippy::missing_trait_methods)]
impl Volume for Journaling {
    fn update(&self, op: FsOp) -> BoxFuture<'_, Result<Outcome>> {
        Box::pin(async move { self.settle(&Update::new(op)).await })
    }

    fn settle<'a>(&'a self, update: &'a Update) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            match self.append(update, false).await? {
                Some((outcome, _)) => Ok(outcome),
                None => self.inner.settle(update).await,
            }
        })
    }

    fn read(&self, group: GroupId, op: ReadOp) -> BoxFuture<'_, Result<ReadResult>> {
        Box::pin(async move {
            let (progress, after) = (self.cache().progress(), self.journals.lock().position());
            loop {
                // `Ok` is an answer from the leased rows. `Err` means that a replica must be asked, and has the id of
                // the journal that now holds leases in the group.
                let decide = |journals: &mut Journals| match journals.read(progress, group, &op, after) {
                    ReadStep::Answer(result) => Some(Ok(result)),
                    ReadStep::Send => Some(Err(journals.holder(group))),
                    ReadStep::Wait => None,
                };
                let holder = match self.until(group, decide).await? {
                    Ok(result) => return Ok(result),
                    Err(holder) => holder,
                };

                // A replica lacks the uncommitted entries, so `amend` corrects the attributes of leased inodes. If the
                // journal has ended meanwhile, `amend` cannot, and the read is repeated.
                let mut result = self.inner.read(group, op.clone()).await?;
                if self.with(|journals| journals.amend(progress, group, holder, &mut result)) {
                    return Ok(result);
                }
            }
        })
    }

    fn read_newest(&self, group: GroupId, op: ReadOp) -> BoxFuture<'_, Result<ReadResult>> {
        Box::pin(async move {
            let position = self.journals.lock().position();
            self.until_committed(group, |journals| journals.commit(position, None).then_some(()))
                .await?;
            self.inner.read_newest(group, op).await
        })
    }

    fn snapshots_of(&self, dir: NodeRef) -> BoxFuture<'_, Result<Option<Attr>>> {
        self.inner.snapshots_of(dir)
    }

    fn key(
        &self,
        label: Label,
        version: Option<KeyVersion>,
        voucher: Option<Voucher>,
    ) -> BoxFuture<'_, Result<(KeyVersion, Secret)>> {
        self.inner.key(label, version, voucher)
    }

    fn clock_token(&self) -> ClockToken {
        self.inner.clock_token()
    }

    fn await_token(&self, token: ClockToken) -> BoxFuture<'_, Result<()>> {
        self.inner.await_token(token)
    }

    fn groups(&self) -> Vec<GroupId> {
        self.inner.groups()
    }

    fn cache(&self) -> &Arc<Cache> {
        self.inner.cache()
    }

    fn session(&self) -> SessionId {
        self.inner.session()
    }

    fn fences(&self) -> Option<&Fences> {
        self.inner.fences()
    }

    fn on_expiry(&self, handler: Handler) {
        self.inner.on_expiry(handler);
    }

    fn on_fork(&self, handler: Handler) {
        self.inner.on_fork(handler);
    }

    fn orphans(&self) -> &Arc<OrphanBox> {
        self.inner.orphans()
    }

    fn holding_positions(&self) -> Vec<(GroupId, LogIndex)> {
        self.inner.holding_positions()
    }

    fn report_holding(&self, through: Vec<(GroupId, LogIndex)>, open: Vec<InodeId>) {
        self.inner.report_holding(through, open);
    }

    fn open_session(&self, group: GroupId) -> BoxFuture<'_, Result<()>> {
        self.inner.open_session(group)
    }

    fn is_session_open(&self, group: GroupId) -> bool {
        self.inner.is_session_open(group)
    }

    fn level(&self, group: GroupId) -> Level {
        self.inner.level(group)
    }

    fn is_within_reach(&self, group: GroupId) -> bool {
        self.inner.is_within_reach(group)
    }

    fn may_have_quorum(&self, group: GroupId) -> bool {
        self.inner.may_have_quorum(group)
    }

    fn outlives_any_region(&self, group: GroupId) -> bool {
        self.inner.outlives_any_region(group)
    }

    fn has_local_primary(&self, group: GroupId) -> bool {
        self.inner.has_local_primary(group)
    }

    fn distance(&self) -> Duration {
        self.inner.distance()
    }

    fn may_hold(&self, group: GroupId) -> bool {
        self.inner.may_hold(group)
    }

    fn report(&self) -> crate::activity::MountReport {
        self.inner.report()
    }

    fn is_read_only(&self) -> bool {
        self.inner.is_read_only()
    }

    fn note_discard_reported(&self, ino: InodeId) {
        self.inner.note_discard_reported(ino);
    }

    fn update_positions(&self) -> Option<&UpdatePositions> {
        self.inner.update_positions()
    }

    fn await_regions(&self, policy: Vec<String>, losses: usize, home: GroupId) -> BoxFuture<'_, Result<()>> {
        self.inner.await_regions(policy, losses, home)
    }

    fn await_followers(&self, group: GroupId) -> BoxFuture<'_, Result<()>> {
        self.inner.await_followers(group)
    }

    fn lacks_replica(&self, region: String, group: GroupId) -> BoxFuture<'_, Result<bool>> {
        self.inner.lacks_replica(region, group)
    }

    fn operate(&self, node: ReplicaId, operation: Operation) -> BoxFuture<'_, Result<Reply>> {
        self.inner.operate(node, operation)
    }

    fn node_directory(&self, node: ReplicaId) -> BoxFuture<'_, Result<Directory>> {
        self.inner.node_directory(node)
    }

    fn node_status(&self, node: ReplicaId) -> BoxFuture<'_, Result<Bytes>> {
        self.inner.node_status(node)
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        for loss in self.with(Journals::abandon).iter() {
            self.report(loss);
        }
        self.inner.close()
    }
}
