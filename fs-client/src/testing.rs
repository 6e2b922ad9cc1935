//! A cluster in memory for tests: the real namespace, several groups, any number of clients with real caches;
//! no network, no log. Commands execute one after the other.
//!
//! A `MemVolume` replaces a client's connection to the nodes. An update executes in all its groups under one lock, and
//! invalidates every client's cache before it returns. Tests inject failures through the cluster's public fields and
//! through `doom`, which sets the `Fate` of the next updates.

#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use client_core::cache::Cache;
use client_core::fill;
use client_core::pending::SentCommand;
use client_core::progress::{Progress, StreamId};
use client_core::window::{SequenceGuard, SequenceWindow};
use metadata::execute::changed_keys::keys_with_same_content;
use metadata::read::answer::read;
use metadata::rows::genesis::{Genesis, genesis};
use metadata::wire::access::{KeyVersion, Secret, Voucher};
use metadata::wire::codec;
use metadata::wire::op::FsOp;
use metadata::wire::operate::{Directory, Operation};
use metadata::wire::outcome::Outcome;
use metadata::wire::protocol::Reply;
use metadata::wire::read::{ReadOp, ReadResult};
use metadata::wire::subvolume::Label;
use metadata::wire::types::{Attr, NodeRef, TimeNs};
use metadata::{MemStore, Namespace};
use multicast::command::Command;
use multicast::ids::{CommandId, GroupId, Level, LogIndex, ReplicaId, SessionId, VectorClock};
use parking_lot::Mutex;
use test_tier::HANG;

use crate::config::{ClientConfig, Consistency, Creation, Durability, GroupInfo, NodeInfo};
use crate::errno::Errno;
use crate::error::{Error, Result};
use crate::fs::Fs;
use crate::session::volume::{BoxFuture, OrphanBox, Update, Volume};
use crate::token::ClockToken;

/// The groups' states and the clients that listen.
pub struct MemCluster {
    state: Mutex<State>,
    updates: AtomicU64,
    reads: AtomicU64,
    /// The consistency of clients that are created from now on.
    pub consistency: Mutex<Consistency>,
    /// When those clients create new files.
    pub creation: Mutex<Creation>,
    /// When those clients commit changes.
    pub durability: Mutex<Durability>,
    /// While set, updates fail as if no quorum answered.
    pub cut: AtomicBool,
    /// While set, reads are not answered.
    pub mute: AtomicBool,
    /// Reads of these groups fail as if nobody had answered before the deadline.
    pub unanswered: Mutex<BTreeSet<GroupId>>,
    /// What becomes of the next updates.
    fates: Mutex<VecDeque<Fate>>,
    /// What was sent and has not arrived.
    late: Mutex<Vec<(CommandId, Arc<FsOp>)>>,
    /// What clients have asked, in order: every request that leaves one.
    trips: Mutex<Vec<String>>,
}

/// What becomes of an update whose client hears nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// It is answered.
    Answered,
    /// It is executed, and the answer takes its time.
    AnswerLate,
    /// It is executed, and the answer is lost.
    AnswerLost,
    /// It arrives when [`MemCluster::deliver_late`] says so.
    Late,
    /// The group has forgotten the session.
    SessionLost,
}

struct State {
    /// Each group's rows, and the log index of its last command.
    groups: BTreeMap<GroupId, (MemStore, u64)>,
    /// Each client's session, its cache, its inbox for removed files that it may still have open, and its streams.
    clients: Vec<(SessionId, Arc<Cache>, Arc<OrphanBox>, Streams)>,
    /// For each executed command: the group that answers, the command's index there, and the outcome.
    replies: BTreeMap<CommandId, (GroupId, LogIndex, Outcome)>,
    /// The time of the last command, in nanoseconds since the Unix epoch.
    now: i64,
}

/// The id under which a client's cache takes each group's invalidations.
type Streams = BTreeMap<GroupId, StreamId>;

/// One client of a [`MemCluster`].
pub struct MemVolume {
    cluster: Arc<MemCluster>,
    session: SessionId,
    cache: Arc<Cache>,
    progress: Arc<Progress>,
    orphans: Arc<OrphanBox>,
    streams: Streams,
    window: Arc<Mutex<SequenceWindow>>,
}

impl MemCluster {
    pub fn new(groups: u16) -> Arc<MemCluster> {
        let seed = Genesis {
            inline_bytes_max: 4096,
            uid: 0,
            gid: 0,
            mode: 0o755,
            time: TimeNs(1),
            is_encrypted: false,
        };
        let groups = (0..groups).map(|number| {
            let (group, mut store) = (GroupId(number), MemStore::new());
            genesis(&mut store, group, &seed).unwrap();
            (group, (store, 0))
        });
        let now = std::time::SystemTime::now()
            .duration_since(std::time::UNIX_EPOCH)
            .unwrap();
        let (clients, replies) = (Vec::new(), BTreeMap::new());
        let state = State {
            groups: groups.collect(),
            clients,
            replies,
            now: now.as_nanos() as i64,
        };
        Arc::new(MemCluster {
            state: Mutex::new(state),
            updates: AtomicU64::new(0),
            reads: AtomicU64::new(0),
            consistency: Mutex::default(),
            creation: Mutex::default(),
            durability: Mutex::default(),
            cut: AtomicBool::new(false),
            mute: AtomicBool::new(false),
            unanswered: Mutex::default(),
            fates: Mutex::default(),
            late: Mutex::default(),
            trips: Mutex::default(),
        })
    }

    /// What becomes of the next updates, one each; later ones are answered.
    pub fn doom(&self, fates: impl IntoIterator<Item = Fate>) {
        self.fates.lock().extend(fates);
    }

    /// Executes the updates that `Fate::Late` has held back.
    pub fn deliver_late(&self) {
        let mut state = self.state.lock();
        for (id, op) in self.late.lock().drain(..) {
            let _ = state.execute(id, &op);
        }
    }

    /// The requests since the last call: kind and groups.
    pub fn trips(&self) -> Vec<String> {
        std::mem::take(&mut *self.trips.lock())
    }

    fn note_trip(&self, op: &dyn std::fmt::Debug, groups: &[GroupId]) {
        let op = format!("{op:?}");
        let groups: Vec<String> = groups.iter().map(|group| group.0.to_string()).collect();
        let kind = op.split([' ', '{']).next().unwrap_or_default();
        self.trips.lock().push(format!("{kind} {}", groups.join("+")));
    }

    /// The numbers of updates and of reads so far, in this order.
    pub fn counts(&self) -> (u64, u64) {
        (self.updates.load(Ordering::Relaxed), self.reads.load(Ordering::Relaxed))
    }

    pub fn config(&self) -> ClientConfig {
        let node = NodeInfo {
            number: ReplicaId(1),
            name: "n1".into(),
            region: "here".into(),
            address: "127.0.0.1:1".into(),
        };
        let groups = self.state.lock().groups.keys().copied().collect::<Vec<_>>();
        let groups = groups.into_iter().map(|id| GroupInfo {
            id,
            name: id.to_string(),
            voters: vec![ReplicaId(1)],
        });
        let mut config = ClientConfig::new("here", vec![node], groups.collect());
        config.timeouts.deadline = HANG;
        config.timeouts.close = HANG;
        // However slowly a test runs, only what it does itself flushes its files.
        config.timeouts.flush_after = 2 * HANG;
        config.settings.consistency = *self.consistency.lock();
        config.settings.creation = *self.creation.lock();
        config.settings.durability = *self.durability.lock();
        config
    }

    pub fn client(self: &Arc<Self>) -> Arc<MemVolume> {
        let mut state = self.state.lock();
        let session = SessionId(1000 + state.clients.len() as u64);
        let progress = Arc::new(Progress::new(session, state.groups.keys().copied()));
        let cache = Cache::new(progress.clone(), 10_000);
        let cache = Arc::new(match *self.consistency.lock() {
            Consistency::Causal | Consistency::CloseToOpen => cache,
            // A mute cache answers nothing, so every read is sent.
            Consistency::Linearizable => cache.mute(),
        });
        let orphans = Arc::new(OrphanBox::default());
        let mut streams = Streams::new();
        for (&group, (store, index)) in &mut state.groups {
            Namespace::open(group, store).unwrap().session_opened(session);
            streams.insert(group, cache.begin_stream(group, LogIndex(*index)));
        }
        state
            .clients
            .push((session, cache.clone(), orphans.clone(), streams.clone()));
        drop(state);
        let cluster = self.clone();
        Arc::new(MemVolume {
            cluster,
            session,
            cache,
            progress,
            orphans,
            streams,
            window: Arc::default(),
        })
    }

    /// A file system with a bucket in `folder`.
    pub async fn fs(self: &Arc<Self>, folder: &std::path::Path) -> Arc<Fs> {
        Fs::start(self.client(), &self.config(), Some(store(folder).await))
    }
}

pub async fn store(folder: &std::path::Path) -> datastore::BlobStore {
    use datastore::{BlobStore, Bucket, BucketConfig, Cache, CacheConfig, Direct, Region, StoreLimits};
    let mut bucket = BucketConfig::new(folder.join("bucket").to_str().unwrap());
    bucket.create = true;
    let bucket = Bucket::open(&bucket).await.unwrap();
    let unique = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap()
        .as_nanos();
    let cache = Cache::open(CacheConfig::new(folder.join(format!("cache-{unique}")))).unwrap();
    let buckets = [(Region(0), bucket)];
    let limits = StoreLimits {
        deadline: HANG,
        attempt_timeout: HANG,
        stall_timeout: HANG,
        ..StoreLimits::default()
    };
    BlobStore::new(Region(0), buckets, Some(cache), Arc::new(Direct), limits).unwrap()
}

impl State {
    /// Executes a command in all its groups, or returns the stored reply if its id has executed before.
    fn execute(&mut self, id: CommandId, op: &FsOp) -> (GroupId, LogIndex, Outcome) {
        if let Some(reply) = self.replies.get(&id) {
            return reply.clone();
        }
        let destinations = op.destinations();
        let command = Command {
            id,
            acknowledged_below: id.sequence,
            clock: VectorClock::new(),
            destinations: destinations.clone(),
            payload: codec::encode_op(op),
        };
        self.now += 1000;
        let mut contributions = multicast::Contributions::new();
        if command.is_multi_group() {
            for group in command.groups() {
                let (store, _) = self.groups.get_mut(&group).unwrap();
                contributions.insert(group, Namespace::open(group, store).unwrap().contribute(&command));
            }
        }
        let mut answer = None;
        for group in command.groups() {
            let (store, index) = self.groups.get_mut(&group).unwrap();
            let mut namespace = Namespace::open(group, store).unwrap();
            *index += 1;
            let bytes = namespace.execute(TimeNs(self.now), &command, &contributions);
            namespace.decide_without_holdings();
            assert_eq!(namespace.failure(), None);
            let changes = namespace.take_changes();
            let same_content =
                keys_with_same_content(&[&changes.keys[..], &changes.outdated].concat(), &changes.same_content);
            let at = LogIndex(*index);
            for (session, cache, orphans, streams) in &self.clients {
                if changes.revoked.contains(session) {
                    cache.invalidate_all(group, streams[&group], at);
                }
                // The second index says up to where all multi-group updates have executed. Zero claims nothing.
                let position = (at, LogIndex::ZERO);
                cache.invalidate_keeping_pages(group, streams[&group], &changes.keys, &same_content, position);
                let held = changes.orphans.iter().filter(|(holder, _)| holder == session);
                orphans.put(group, &held.map(|(_, ino)| *ino).collect::<Vec<_>>());
            }
            answer.get_or_insert((group, at, codec::decode_outcome(&bytes).unwrap()));
        }
        let answer = answer.unwrap();
        self.replies.insert(id, answer.clone());
        answer
    }
}

impl MemVolume {
    /// Tells this client's cache that the group has reached `index`, and has executed all updates that it had prepared
    /// up to there.
    pub fn settle_stream(&self, group: GroupId, index: LogIndex) {
        self.cache.invalidate(group, self.streams[&group], &[], (index, index));
    }

    /// Makes this client depend on `clock`, as if it had seen all that the clock covers.
    pub fn depend(&self, clock: &VectorClock) {
        // Its updates are answered at once.
        let _ = self.progress.depend(clock);
    }

    fn attempt(&self, update: &Update, sent: &SentCommand) -> Result<Outcome> {
        let groups = update.groups();
        self.cluster.note_trip(&*update.op, &groups);
        let timeout = || {
            sent.become_uncertain();
            Error::Timeout {
                group: groups[0],
                elapsed_ms: 0,
                why: "nobody answers".into(),
            }
        };
        if self.cluster.cut.load(Ordering::Relaxed) {
            return Err(timeout());
        }
        let fate = self.cluster.fates.lock().pop_front().unwrap_or(Fate::Answered);
        match fate {
            Fate::Late => {
                self.cluster.late.lock().push((sent.command.id, update.op.clone()));
                return Err(timeout());
            }
            Fate::SessionLost => {
                update.forget_id();
                return Err(Error::SessionLost { group: groups[0] });
            }
            Fate::Answered | Fate::AnswerLate | Fate::AnswerLost => {}
        }
        self.cluster.updates.fetch_add(1, Ordering::Relaxed);
        let mut state = self.cluster.state.lock();
        let (group, index, outcome) = state.execute(sent.command.id, &update.op);
        if fate == Fate::AnswerLost {
            return Err(timeout());
        }
        let kept = fill::Validity::Noted(self.streams[&group]);
        fill::update(
            &self.cache,
            group,
            &update.destinations,
            &update.op,
            &outcome,
            index,
            kept,
        );
        self.progress.see(group, index);
        Ok(outcome)
    }
}

impl Volume for MemVolume {
    fn settle<'a>(&'a self, update: &'a Update) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            // Yield first, because a real answer is never ready at the first poll.
            tokio::task::yield_now().await;
            let groups = update.groups();
            let registrations = || vec![0; groups.len()];
            let begin = || SequenceGuard::begin(&self.window, &groups);
            let sent = update.sent(self.session, VectorClock::new, registrations, begin);
            // The id cannot be used again if the groups may have forgotten its reply.
            if !sent.resume() {
                update.forget_id();
                return Err(Error::Overtaken { group: groups[0] });
            }
            let is_late = self.cluster.fates.lock().front() == Some(&Fate::AnswerLate);
            let result = self.attempt(update, &sent);
            if is_late {
                tokio::time::sleep(std::time::Duration::from_millis(100)).await;
            }
            if result.is_err() {
                // The update keeps its id for the next call if it may have executed.
                update.rest();
            }
            result
        })
    }

    fn read(&self, group: GroupId, op: ReadOp) -> BoxFuture<'_, Result<ReadResult>> {
        Box::pin(async move {
            tokio::task::yield_now().await;
            self.cluster.reads.fetch_add(1, Ordering::Relaxed);
            self.cluster.note_trip(&op, &[group]);
            if self.cluster.mute.load(Ordering::Relaxed) {
                std::future::pending::<()>().await;
            }
            if self.cluster.unanswered.lock().contains(&group) {
                return Err(Error::Timeout {
                    group,
                    elapsed_ms: 0,
                    why: "nobody answers".into(),
                });
            }
            let state = self.cluster.state.lock();
            let Some((store, index)) = state.groups.get(&group) else {
                return Err(Errno::EIO.into());
            };
            let result = read(store, group, &op).unwrap();
            let question = fill::Question {
                group,
                op: &op,
                asked: LogIndex(*index),
            };
            fill::read(&self.cache, self.streams[&group], &question, &result, LogIndex(*index));
            self.progress.see(group, LogIndex(*index));
            Ok(result)
        })
    }

    fn read_newest(&self, group: GroupId, op: ReadOp) -> BoxFuture<'_, Result<ReadResult>> {
        self.read(group, op)
    }

    fn snapshots_of(&self, _: NodeRef) -> BoxFuture<'_, Result<Option<Attr>>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    fn key(&self, _: Label, _: Option<KeyVersion>, _: Option<Voucher>) -> BoxFuture<'_, Result<(KeyVersion, Secret)>> {
        Box::pin(async { Err(crate::Error::NoKey("a cluster in memory has no keys".into())) })
    }

    fn clock_token(&self) -> ClockToken {
        ClockToken {
            cluster: [0; 6],
            clock: self.cache().progress().clock(),
        }
    }

    /// All clients in memory read one state.
    fn await_token(&self, _: ClockToken) -> BoxFuture<'_, Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn groups(&self) -> Vec<GroupId> {
        self.streams.keys().copied().collect()
    }

    fn cache(&self) -> &Arc<Cache> {
        &self.cache
    }

    fn session(&self) -> SessionId {
        self.session
    }

    fn orphans(&self) -> &Arc<OrphanBox> {
        &self.orphans
    }

    fn open_session(&self, _group: GroupId) -> BoxFuture<'_, Result<()>> {
        Box::pin(async {
            while self.cluster.cut.load(Ordering::Relaxed) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            Ok(())
        })
    }

    fn is_session_open(&self, _group: GroupId) -> bool {
        true
    }

    fn level(&self, _group: GroupId) -> Level {
        Level::NEWEST
    }

    fn is_within_reach(&self, _group: GroupId) -> bool {
        true
    }

    fn may_hold(&self, _group: GroupId) -> bool {
        true
    }

    fn report(&self) -> crate::activity::MountReport {
        crate::activity::MountReport::default()
    }

    fn is_read_only(&self) -> bool {
        false
    }

    /// This cluster has one copy of each group, and no regions.
    fn await_regions(&self, _policy: Vec<String>, _losses: usize, _home: GroupId) -> BoxFuture<'_, Result<()>> {
        Box::pin(async { Ok(()) })
    }

    fn lacks_replica(&self, _region: String, _group: GroupId) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async { Ok(false) })
    }

    fn operate(&self, _node: ReplicaId, _operation: Operation) -> BoxFuture<'_, Result<Reply>> {
        Box::pin(async { Err(Error::Closing) })
    }

    fn node_directory(&self, _node: ReplicaId) -> BoxFuture<'_, Result<Directory>> {
        Box::pin(async { Err(Error::Closing) })
    }

    fn node_status(&self, _node: ReplicaId) -> BoxFuture<'_, Result<Bytes>> {
        Box::pin(async { Err(Error::Closing) })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}
