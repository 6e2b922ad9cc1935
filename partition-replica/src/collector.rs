//! Blob garbage collection. The node of a group's primary reads the group's garbage list, deletes the blobs, and logs
//! that they are gone. A crash in between leaves them listed, which is harmless: deletion is idempotent.
//! [`GarbageSchedule`] decides when a blob is due, and the [`BlobDeleter`] whether it may be deleted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver};
use std::thread::{Builder, ScopedJoinHandle};
use std::time::{Duration, Instant};

use metadata::wire::codec;
use metadata::wire::op::FsOp;
use metadata::wire::protocol::Reply;
use metadata::wire::types::BlobId;
use multicast::command::Command;
use multicast::core::SessionChange;
use multicast::ids::{CommandId, GroupId, ReplicaId, SessionId, VectorClock};
use replica::garbage::{BATCH_BLOBS_MAX, CollectorTimes, Deleted, Due, GarbageSchedule, Listing, PageRequest, RETRY};

use crate::group::mailbox::Input;
use crate::node::NodeContext;
use crate::replicas::ReplicaHandle;
use crate::server::client::Client;
use crate::status::CollectorStatus;

/// Batches that are deleted at once. Each takes several round trips to every group, and one to every bucket.
const BATCHES_AT_ONCE_MAX: usize = 16;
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

pub(crate) struct Collector {
    shared: Arc<NodeContext>,
    deleter: Arc<dyn BlobDeleter>,
    times: CollectorTimes,
    client: Arc<Client>,
    replies: Receiver<Reply>,
    session: SessionId,
    /// The sequence number of the last command in `session`.
    sequence: u64,
    /// The origin of the times in `schedules`.
    started: Instant,
    schedules: BTreeMap<GroupId, GarbageSchedule>,
    /// Per group, the time at which the blobs that a bucket refused to delete are retried, and the bucket's reason.
    refused: BTreeMap<GroupId, (Instant, String)>,
    /// The number of blobs logged as gone since the start.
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
            started: Instant::now(),
            schedules: BTreeMap::new(),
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
                if group.view.primary() != Some(shared.config.number) || !group.has_served_level() {
                    self.schedules.remove(&id);
                    self.refused.remove(&id);
                } else if let Err(why) = self.collect(id, &group) {
                    tracing::info!(group = %id, why, "blob collection postponed");
                    problem = Some(format!("group {id}: {why}"));
                } else if let Some((_, why)) = self.refused.get(&id).filter(|(until, _)| *until > Instant::now()) {
                    problem = Some(format!("group {id}: {why}"));
                }
            }

            let waiting = self.schedules.values().map(|schedule| schedule.waiting() as u64).sum();
            let status = CollectorStatus {
                waiting,
                collected: self.collected,
                strays: self.deleter.strays(),
                problem,
            };
            *shared.collector.lock() = Some(status);
            pause = self.times.interval.saturating_sub(begun.elapsed());
        }
    }

    fn schedule(&mut self, id: GroupId) -> &mut GarbageSchedule {
        self.schedules
            .entry(id)
            .or_insert_with(|| GarbageSchedule::new(self.times))
    }

    /// Reads the group's garbage lists; `None` if the state cannot be read.
    fn list(&mut self, id: GroupId, group: &ReplicaHandle) -> Option<Listing> {
        let started = self.started;
        let schedule = self.schedule(id);
        let last = group.view.garbage_last()?;
        let mut listing = schedule.begin_listing(last, started.elapsed());
        while let Some(PageRequest { doubtful, after, limit }) = listing.next_page() {
            let page = group.view.garbage(doubtful, after, limit)?;
            schedule.add_page(&mut listing, page, started.elapsed());
        }
        Some(listing)
    }

    /// One round for one group: lists its garbage, and deletes the due blobs at the configured rate.
    fn collect(&mut self, id: GroupId, group: &ReplicaHandle) -> Result<(), String> {
        let listing = self.list(id, group).ok_or("cannot read the garbage list")?;
        let now = self.started.elapsed();
        let lag = if listing.is_empty() {
            Duration::ZERO
        } else {
            self.lag(group)?
        };
        let Due { blobs: due, grace } = self.schedule(id).due(listing, now, lag);

        let mut refused = None;
        // A wave is the batches that are deleted in parallel: a second's work at the configured rate, within
        // `BATCHES_AT_ONCE_MAX`.
        let rate = self.times.blobs_per_second.max(1);
        let batches = (rate as usize).div_ceil(BATCH_BLOBS_MAX).min(BATCHES_AT_ONCE_MAX);
        for wave in due.chunks(batches * BATCH_BLOBS_MAX) {
            let begun = Instant::now();
            refused = refused.or(self.collect_wave(id, group, wave)?);
            let pause = (Duration::from_secs(1) * wave.len() as u32 / rate).saturating_sub(begun.elapsed());
            if self.shared.wait_for_stop(pause) || group.view.primary() != Some(self.shared.config.number) {
                break;
            }
        }

        // `run` keeps reporting the refusal until the blobs are due again.
        let Some(why) = refused else { return Ok(()) };
        self.refused.insert(id, (Instant::now() + RETRY + grace, why.clone()));
        Err(why)
    }

    /// The lag of the region that is furthest behind. Readers use their region's best replica.
    fn lag(&self, group: &ReplicaHandle) -> Result<Duration, String> {
        let status = group
            .report()
            .recv_timeout(REPLY_TIMEOUT)
            .map_err(|_| "the replica does not answer")?;
        let mut regions: BTreeMap<String, u64> = BTreeMap::new();
        for (node, lag_ms) in status.lag_ms.into_iter().chain([(self.shared.config.number.0, 0)]) {
            let Some(node) = self.shared.nodes.get(ReplicaId(node)) else {
                continue;
            };
            regions
                .entry(node.region)
                .and_modify(|best| *best = lag_ms.min(*best))
                .or_insert(lag_ms);
        }
        Ok(Duration::from_millis(regions.into_values().max().unwrap_or(0)))
    }

    /// Deletes a wave's batches in parallel, and logs the blobs that are gone. Returns `Ok(Some(reason))` if a
    /// reachable bucket kept some blobs; later batches can still proceed. A transient failure is an error, and ends the
    /// round.
    fn collect_wave(&mut self, id: GroupId, group: &ReplicaHandle, wave: &[BlobId]) -> Result<Option<String>, String> {
        let deleter = &*self.deleter;
        let outcomes: Vec<Deleted> = std::thread::scope(|scope| {
            let start = |batch| {
                Builder::new()
                    .name("collector".into())
                    .spawn_scoped(scope, move || deleter.delete(id, batch))
            };
            let threads = Vec::from_iter(wave.chunks(BATCH_BLOBS_MAX).map(start));
            let failed = |problem| Deleted {
                gone: Vec::new(),
                problem: Some(problem),
                again: true,
            };
            let end = |thread: std::io::Result<ScopedJoinHandle<'_, Deleted>>| match thread {
                Ok(thread) => thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
                Err(error) => failed(format!("cannot start a thread: {error}")),
            };
            threads.into_iter().map(end).collect()
        });

        let now = self.started.elapsed();
        for (batch, deleted) in wave.chunks(BATCH_BLOBS_MAX).zip(&outcomes) {
            self.schedule(id).attempted(batch, deleted, now);
        }
        if outcomes.iter().any(|deleted| !deleted.gone.is_empty()) {
            self.log(id, group, &outcomes)?;
        }
        let problem = |again| {
            outcomes
                .iter()
                .filter(|one| one.again == again)
                .find_map(|one| one.problem.clone())
        };
        problem(true).map_or(Ok(problem(false)), Err)
    }

    /// Logs the blobs that are gone, in a session opened just for that: every open session delays the removal of
    /// unlinked files.
    fn log(&mut self, id: GroupId, group: &ReplicaHandle, outcomes: &[Deleted]) -> Result<(), String> {
        // Nothing else renews the lease, so the session might expire before its commands.
        self.shared.leases.lock().note(self.session, self.shared.clock.now());
        self.change_session(group, SessionChange::Open(self.session))?;
        let logged =
            outcomes
                .iter()
                .filter(|deleted| !deleted.gone.is_empty())
                .try_for_each(|Deleted { gone, .. }| {
                    self.shared.leases.lock().note(self.session, self.shared.clock.now());
                    match self.submit(
                        group,
                        &FsOp::Collected {
                            home: id,
                            blobs: gone.clone(),
                        },
                    )? {
                        Reply::Updated { outcome: Ok(_), .. } => {}
                        other => return Err(format!("group {id} rejected the collector's update: {other:?}")),
                    }
                    self.schedule(id).collected(gone);
                    self.collected += gone.len() as u64;
                    tracing::info!(group = %id, count = gone.len(), "blobs collected");
                    Ok(())
                });
        self.change_session(group, SessionChange::Close(self.session))?;
        logged
    }

    fn change_session(&mut self, group: &ReplicaHandle, change: SessionChange) -> Result<(), String> {
        group.mailbox.push(Input::Session {
            change,
            ticket: self.client.local_ticket(),
        });
        match self.wait()? {
            Reply::Session(_) => Ok(()),
            other => Err(format!("cannot open or close the collector's session: {other:?}")),
        }
    }

    fn submit(&mut self, group: &ReplicaHandle, op: &FsOp) -> Result<Reply, String> {
        self.sequence += 1;
        let command = Arc::new(Command {
            id: CommandId {
                session: self.session,
                sequence: self.sequence,
            },
            acknowledged_below: self.sequence,
            clock: VectorClock::new(),
            destinations: op.destinations(),
            payload: codec::encode_op(op),
        });
        group.mailbox.push(Input::Submit {
            command,
            ticket: self.client.local_ticket(),
        });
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
        Err("the collector's request timed out".into())
    }
}
