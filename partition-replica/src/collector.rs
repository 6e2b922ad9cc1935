//! Blob garbage collection. The node of a group's primary reads the group's garbage list, deletes the blobs, and logs
//! that they are gone. A crash in between leaves them listed, which is harmless: deletion is idempotent. The
//! preconditions for deleting a blob are documented in `metadata`, where `Collected` is executed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use metadata::codec;
use metadata::op::FsOp;
use metadata::protocol::Reply;
use metadata::types::BlobId;
use multicast::command::Command;
use multicast::core::SessionChange;
use multicast::ids::{CommandId, GroupId, ReplicaId, SessionId, VectorClock};

use crate::group::mailbox::Input;
use crate::node::NodeContext;
use crate::replicas::ReplicaHandle;
use crate::server::client::Client;
use crate::status::CollectorStatus;

/// Blobs that are read from a group's list at once.
const PAGE_BLOBS: usize = 1024;
/// Most pages of a list read in one round; the rest wait for a later round.
const PAGES_MAX: usize = 64;
/// Blobs that are deleted together.
const BATCH_BLOBS_MAX: usize = 256;
/// Delay before retrying a blob that could not be deleted: another group may use it for years.
const RETRY: Duration = Duration::from_secs(600);
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// How often the collector checks for shutdown while it waits for a reply.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Deletes blobs from all buckets that may hold them, after it has made sure that no group refers to them or ever will.
pub trait BlobDeleter: Send + Sync {
    /// Tries to delete `blobs`, which are garbage in `group`. May block.
    fn delete(&self, group: GroupId, blobs: &[BlobId]) -> Deleted;

    /// The number of stray blobs deleted so far: uploaded, but never known to any group.
    fn strays(&self) -> u64 {
        0
    }
}

/// The result of [`BlobDeleter::delete`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Deleted {
    /// Blobs that are certainly gone, including those that did not exist, or that another group will delete.
    pub gone: Vec<BlobId>,
    /// Why the others remain, for operators. `None` if they are merely in use.
    pub problem: Option<String>,
    /// True if the others may be tried again soon.
    pub again: bool,
}

/// Timing and rate of blob collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CollectorTimes {
    /// How often the garbage lists are read. Default 20 s.
    pub interval: Duration,
    /// How long a blob stays after it was first listed, for readers that still use it. Default 10 min.
    pub grace: Duration,
    /// The most by which the grace period grows while a region lags: its readers still find the old names. Default 1
    /// day.
    pub lag_max: Duration,
    /// Blobs that one node deletes in a second, at most. Default 100.
    pub blobs_per_second: u32,
}

impl Default for CollectorTimes {
    fn default() -> Self {
        let (interval, grace, lag_max) =
            (Duration::from_secs(20), Duration::from_secs(600), Duration::from_secs(86_400));
        CollectorTimes { interval, grace, lag_max, blobs_per_second: 100 }
    }
}

/// A blob in a group's garbage list.
#[derive(Clone, Copy)]
struct Candidate {
    /// Start of the grace period; in the future while a retry is delayed.
    since: Instant,
    /// An attempt left the blob in place, usually because another group uses it or its bucket retains it.
    is_used: bool,
}

/// When a group's garbage numbers were reached. Only the head of a long list is read, and the grace period of the rest
/// must run meanwhile: it may be a day.
#[derive(Default)]
struct GarbageAges(BTreeMap<u64, Instant>);

impl GarbageAges {
    /// Keeps only the latest of the times that are further back than `enough`.
    fn note(&mut self, last: u64, now: Instant, enough: Duration) {
        self.0.entry(last).or_insert(now);
        while self.0.values().nth(1).is_some_and(|at| now.duration_since(*at) >= enough) {
            self.0.pop_first();
        }
    }

    /// A time at which all blobs up to this number were garbage already.
    fn since(&self, number: u64) -> Option<Instant> {
        self.0.range(number..).next().map(|(_, at)| *at)
    }
}

pub(crate) struct Collector {
    shared: Arc<NodeContext>,
    deleter: Arc<dyn BlobDeleter>,
    times: CollectorTimes,
    client: Arc<Client>,
    replies: Receiver<Reply>,
    session: SessionId,
    sequence: u64,
    seen: BTreeMap<GroupId, BTreeMap<BlobId, Candidate>>,
    ages: BTreeMap<GroupId, GarbageAges>,
    /// Per group, the position in the doubtful list up to which all blobs are in use by other groups.
    cursors: BTreeMap<GroupId, u64>,
    /// Per group, when the blobs that a bucket refused to delete are retried, and the bucket's reason.
    refused: BTreeMap<GroupId, (Instant, String)>,
    collected: u64,
}

impl Collector {
    pub fn new(shared: Arc<NodeContext>, deleter: Arc<dyn BlobDeleter>, times: CollectorTimes) -> Collector {
        let (answer, replies) = mpsc::sync_channel(16);
        let client = Client::local(shared.clients.next_number(), answer);
        let session = SessionId(crate::random_u64());
        Collector {
            shared,
            deleter,
            times,
            client,
            replies,
            session,
            sequence: 0,
            seen: BTreeMap::new(),
            ages: BTreeMap::new(),
            cursors: BTreeMap::new(),
            refused: BTreeMap::new(),
            collected: 0,
        }
    }

    /// Collects until the node stops.
    pub fn run(mut self) {
        let mut pause = self.times.interval;
        while !self.shared.wait_for_stop(pause) {
            let begun = Instant::now();
            let shared = self.shared.clone();
            let mut problem = None;
            for group in shared.replicas.all() {
                if shared.wait_for_stop(Duration::ZERO) {
                    return;
                }
                let id = group.id;
                if group.view.primary() != Some(shared.config.number) {
                    self.seen.remove(&id);
                    self.ages.remove(&id);
                    self.cursors.remove(&id);
                    self.refused.remove(&id);
                } else if let Err(why) = self.collect(id, &group) {
                    tracing::info!(group = %id, why, "blob collection postponed");
                    problem = Some(format!("group {id}: {why}"));
                } else if let Some((_, why)) = self.refused.get(&id).filter(|(until, _)| *until > Instant::now()) {
                    problem = Some(format!("group {id}: {why}"));
                }
            }
            let waiting = self.seen.values().map(|blobs| blobs.len() as u64).sum();
            let status = CollectorStatus { waiting, collected: self.collected, strays: self.deleter.strays(), problem };
            *shared.collector.lock() = Some(status);
            pause = self.times.interval.saturating_sub(begun.elapsed());
        }
    }

    /// Lists the group's own garbage and the doubtful blobs, which other groups may use: as many as can be deleted
    /// within one grace period. Blobs found in use do not count, so they do not hold up the rest. Each comes with a
    /// time at which it was garbage already.
    fn list(&mut self, id: GroupId, group: &ReplicaHandle) -> Result<BTreeMap<BlobId, Instant>, String> {
        let (seen, ages) = (self.seen.entry(id).or_default(), self.ages.entry(id).or_default());
        let last = group.view.garbage_last().ok_or("the list cannot be read")?;
        ages.note(last, Instant::now(), self.times.grace + self.times.lag_max);
        let enough = u64::from(self.times.blobs_per_second) * self.times.grace.as_secs();
        let enough = usize::try_from(enough).unwrap_or(usize::MAX).max(PAGE_BLOBS);
        let mut listed = BTreeMap::new();
        for doubtful in [false, true] {
            let start = if doubtful { self.cursors.get(&id).copied().unwrap_or(0) } else { 0 };
            let (mut after, mut waiting) = (start, 0);
            for _ in 0..PAGES_MAX {
                let page = group.view.garbage(doubtful, after, PAGE_BLOBS).ok_or("the list cannot be read")?;
                waiting += page.iter().filter(|(_, blob)| seen.get(blob).is_none_or(|seen| !seen.is_used)).count();
                after = page.last().filter(|_| page.len() == PAGE_BLOBS).map_or(0, |(number, _)| *number);
                let now = Instant::now();
                listed.extend(page.into_iter().map(|(number, blob)| (blob, ages.since(number).unwrap_or(now))));
                if after == 0 || waiting >= enough {
                    break;
                }
            }
            if doubtful {
                // Waiting blobs must be listed again until their grace period is over.
                self.cursors.insert(id, if waiting == 0 { after } else { start });
            }
        }
        Ok(listed)
    }

    fn collect(&mut self, id: GroupId, group: &ReplicaHandle) -> Result<(), String> {
        let garbage = self.list(id, group)?;
        let now = Instant::now();
        let lag = if garbage.is_empty() { Duration::ZERO } else { self.lag(group)? };
        let seen = self.seen.entry(id).or_default();
        seen.retain(|blob, seen| garbage.contains_key(blob) || seen.since > now);
        let grace = self.times.grace + lag.min(self.times.lag_max);
        let due = garbage.into_iter().filter_map(|(blob, since)| {
            // Since the last round a file may have come with the blob, and have gone.
            let since = since.max(seen.entry(blob).or_insert(Candidate { since, is_used: false }).since);
            (since <= now && now.duration_since(since) >= grace).then_some(blob)
        });
        // Limit the round so that other groups are not starved.
        let at_once = u64::from(self.times.blobs_per_second) * self.times.interval.as_secs();
        let mut due: Vec<BlobId> = due.collect();
        due.truncate(usize::try_from(at_once).unwrap_or(usize::MAX).max(BATCH_BLOBS_MAX));
        let mut refused = None;
        for batch in due.chunks(BATCH_BLOBS_MAX) {
            refused = refused.or(self.collect_batch(id, group, batch)?);
            let pause = Duration::from_secs(1) * batch.len() as u32 / self.times.blobs_per_second.max(1);
            if self.shared.wait_for_stop(pause) || group.view.primary() != Some(self.shared.config.number) {
                break;
            }
        }
        let Some(why) = refused else { return Ok(()) };
        self.refused.insert(id, (Instant::now() + RETRY + grace, why.clone()));
        Err(why)
    }

    /// The lag of the region that is furthest behind. Readers use their region's best replica.
    fn lag(&self, group: &ReplicaHandle) -> Result<Duration, String> {
        let status = group.report().recv_timeout(REPLY_TIMEOUT).map_err(|_| "the replica does not answer")?;
        let mut regions: BTreeMap<String, u64> = BTreeMap::new();
        for (node, lag_ms) in status.lag_ms.into_iter().chain([(self.shared.config.number.0, 0)]) {
            let Some(node) = self.shared.nodes.get(ReplicaId(node)) else { continue };
            regions.entry(node.region).and_modify(|best| *best = lag_ms.min(*best)).or_insert(lag_ms);
        }
        Ok(Duration::from_millis(regions.into_values().max().unwrap_or(0)))
    }

    /// Returns `Ok(Some(reason))` if a reachable bucket kept some blobs; later batches can still proceed.
    fn collect_batch(
        &mut self,
        id: GroupId,
        group: &ReplicaHandle,
        batch: &[BlobId],
    ) -> Result<Option<String>, String> {
        let Deleted { gone, problem, again } = self.deleter.delete(id, batch);
        if !again {
            let seen = self.seen.entry(id).or_default();
            // The group that has used it may be waiting for this one to let go.
            let since = Instant::now() + if problem.is_some() { RETRY } else { RETRY.min(self.times.grace) };
            for blob in batch.iter().filter(|blob| !gone.contains(blob)) {
                seen.insert(*blob, Candidate { since, is_used: true });
            }
        }
        if !gone.is_empty() {
            let count = gone.len();
            self.log(id, group, FsOp::Collected { home: id, blobs: gone.clone() })?;
            let seen = self.seen.entry(id).or_default();
            seen.retain(|blob, _| !gone.contains(blob));
            self.collected += count as u64;
            tracing::info!(group = %id, count, "blobs collected");
        }
        if again { problem.map_or(Ok(None), Err) } else { Ok(problem) }
    }

    /// Executes `op` in a session opened just for it: every open session delays the removal of unlinked files.
    fn log(&mut self, id: GroupId, group: &ReplicaHandle, op: FsOp) -> Result<(), String> {
        // Nothing else renews the lease, so the session might expire before its only command.
        self.shared.leases.lock().note(self.session, self.shared.clock.now());
        self.change_session(group, SessionChange::Open(self.session))?;
        let reply = self.submit(group, &op);
        self.change_session(group, SessionChange::Close(self.session))?;
        match reply? {
            Reply::Updated { outcome: Ok(_), .. } => Ok(()),
            other => Err(format!("group {id} did not take it: {other:?}")),
        }
    }

    fn change_session(&mut self, group: &ReplicaHandle, change: SessionChange) -> Result<(), String> {
        group.mailbox.push(Input::Session { change, ticket: self.client.local_ticket() });
        match self.wait()? {
            Reply::Session(_) => Ok(()),
            other => Err(format!("no session: {other:?}")),
        }
    }

    fn submit(&mut self, group: &ReplicaHandle, op: &FsOp) -> Result<Reply, String> {
        self.sequence += 1;
        let command = Arc::new(Command {
            id: CommandId { session: self.session, sequence: self.sequence },
            acknowledged_below: self.sequence,
            clock: VectorClock::new(),
            destinations: op.destinations(),
            payload: codec::encode_op(op),
        });
        group.mailbox.push(Input::Submit { command, ticket: self.client.local_ticket() });
        self.wait()
    }

    fn wait(&mut self) -> Result<Reply, String> {
        let until = Instant::now() + REPLY_TIMEOUT;
        // Replicas stop before the collector does, and then no reply comes.
        while Instant::now() < until && !self.shared.wait_for_stop(Duration::ZERO) {
            if let Ok(reply) = self.replies.recv_timeout(STOP_POLL_INTERVAL) {
                return Ok(reply);
            }
        }
        // Use a new channel, so that a late reply is not mistaken for the next request's.
        let (answer, replies) = mpsc::sync_channel(16);
        self.client.cut_off();
        self.client = Client::local(self.shared.clients.next_number(), answer);
        self.replies = replies;
        Err("no answer in time".into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn garbage_is_never_dated_earlier_than_it_was_seen() {
        let (mut ages, start) = (GarbageAges::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        for (last, seconds) in [(10, 0), (10, 1), (20, 2), (30, 3)] {
            ages.note(last, at(seconds), Duration::from_secs(5));
        }
        assert_eq!([10, 11, 30, 31].map(|number| ages.since(number)), [Some(at(0)), Some(at(2)), Some(at(3)), None]);
        ages.note(40, at(7), Duration::from_secs(5));
        assert_eq!((ages.0.len(), ages.since(10)), (3, Some(at(2))));
    }
}
