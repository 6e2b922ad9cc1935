//! The driver of a [`Session`]: it supplies connections, timers and bounds on concurrency. The decisions are in
//! `client-core`.
//!
//! `Engine` implements `Volume`, the interface through which the file system reads and updates metadata. `calls` runs
//! each request with its retries, `link` keeps the connection to one node, and `dispatch` hands replies and events to
//! the session. Most other modules add one task or one kind of request to the engine.
//!
//! A *handover* passes a mount to its next process, which continues the same session from records in shared memory.

mod any_node;
mod calls;
mod directory;
mod dispatch;
mod holding;
pub(crate) mod journaling;
mod keep_alive;
pub(crate) mod link;
pub(crate) mod mirror;
pub(crate) mod past;
mod probing;
pub(crate) mod quota;
mod reach;
mod regions;
mod resuming;
pub(crate) mod traffic;
pub mod volume;
mod writers;

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use client_core::append_only_map::AppendOnlyMap;
use client_core::cache::Cache;
use client_core::call::CallError;
use client_core::fence::Fences;
use client_core::generations::UpdatePositions;
use client_core::group::Group;
use client_core::pending::Update;
use client_core::route::Member;
use client_core::session::{Expect, Session, SessionConfig};
use metadata::wire::access::{KeyVersion, Secret, Voucher};
use metadata::wire::operate::{Directory, Operation};
use metadata::wire::outcome::Outcome;
use metadata::wire::protocol::{Reply, Request};
use metadata::wire::read::{ReadOp, ReadResult};
use metadata::wire::subvolume::Label;
use metadata::wire::types::{Attr, InodeId, NodeRef};
use multicast::Moment;
use multicast::ids::{GroupId, Level, LogIndex, ReplicaId, SessionId, VectorClock};
use net::Endpoint;
use tokio::sync::Semaphore;

use crate::STEP_TARGET;
use crate::activity::{MountReport, NodeReport};
use crate::config::{ClientConfig, Consistency, Limits, NodeInfo, OnCut, SessionResume};
use crate::errno::Errno;
use crate::error::{Error, Result};
use crate::token::ClockToken;
use directory::Links;
use dispatch::Dispatcher;
use link::Link;
use reach::{Purpose, Reach};
use volume::{BoxFuture, Handler, OrphanBox, Volume};

/// One session with one cluster.
pub struct Engine {
    dispatcher: Arc<Dispatcher>,
    links: Links,
    /// Has an entry for every group that the session knows.
    permits: AppendOnlyMap<GroupId, Permits>,
    /// The groups that are silent.
    reach: Arc<Reach>,
    /// Updates fail with `EROFS`.
    is_read_only: AtomicBool,
    /// The client was closed. Its background tasks must end then: no request of theirs could succeed, and each keeps the
    /// client alive while it waits, so that together they would never let it be dropped.
    is_closed: AtomicBool,
    config: ClientConfig,
    /// The numbers and cached answers of `.snapshots` and of a mounted snapshot.
    past: past::Past,
    /// The attempts under way to fetch more of a quota for a group.
    rounds: quota::Rounds,

    update_counts: writers::UpdateCounts,
    read_counts: traffic::ReadCounts,
    on_expiry: OnceLock<Handler>,
    /// See [`ClockToken::cluster`].
    cluster: [u8; 6],
}

/// Bounds the calls in flight to one group, so that a silent group cannot hold up calls to the others.
struct Permits {
    updates: Semaphore,
    reads: Semaphore,
    /// Held while the session is being registered.
    registering: tokio::sync::Mutex<()>,
    /// The [`Tenancy::revision`](crate::Tenancy::revision) at the last registration.
    revision: AtomicU64,
}

impl Permits {
    fn new(limits: &Limits) -> Permits {
        let semaphore = |count: usize| Semaphore::new(count.clamp(1, Semaphore::MAX_PERMITS));
        let registering = tokio::sync::Mutex::new(());
        Permits {
            updates: semaphore(limits.updates_max),
            reads: semaphore(limits.reads_max),
            registering,
            revision: AtomicU64::new(0),
        }
    }
}

/// The session that the configuration continues, or else the one in the handover's records. A tenant's id is the one
/// that the nodes have assigned.
fn new_session(config: &ClientConfig) -> Session {
    let SessionResume { session, next } = config.past.unwrap_or_else(|| SessionResume {
        session: SessionId(config.handover.session()),
        next: config.handover.first_number() + 1,
    });
    let member = |node: &NodeInfo| Member {
        id: node.number,
        local: node.region == config.region,
    };
    let groups = config.groups.iter().map(|group| {
        let nodes = group
            .voters
            .iter()
            .filter_map(|id| config.nodes.iter().find(|node| node.number == *id));
        let voters: Vec<Member> = nodes.map(member).collect();

        // If none of the group's first voters is configured any more, any node may know the present ones.
        (
            group.id,
            if voters.is_empty() {
                config.nodes.iter().map(member).collect()
            } else {
                voters
            },
        )
    });
    let settings = SessionConfig {
        id: config
            .tenancy
            .as_ref()
            .map_or(session, |tenancy| tenancy.welcome().session),
        first_sequence: next,
        cache_entries_max: config.limits.cache_entries_max,
        answers_from_cache: config.settings.consistency != Consistency::Linearizable,
        silence_max_ms: keep_alive::silence_max_ms(&config.timeouts),
    };
    Session::new(settings, groups.collect(), keep_alive::now_ms())
}

impl Engine {
    /// An engine with a session of its own. Connects when it is used. Must be called inside a tokio runtime.
    pub fn start(config: ClientConfig, endpoint: &Endpoint) -> Result<Arc<Engine>> {
        config.check()?;
        let dispatcher = Arc::new(Dispatcher::new(new_session(&config), &config));
        let links = Links::new(&config.nodes, endpoint.clone(), dispatcher.clone());
        let permits = config
            .groups
            .iter()
            .map(|group| (group.id, Permits::new(&config.limits)))
            .collect();
        let is_read_only = AtomicBool::new(config.is_read_only());
        let (past, cluster) = (
            past::Past::new(&config),
            std::array::from_fn(|at| endpoint.fingerprint().0[at]),
        );
        let (reach, rounds, update_counts) = Default::default();
        let engine = Arc::new(Engine {
            dispatcher,
            links,
            permits,
            reach,
            is_read_only,
            is_closed: AtomicBool::new(false),
            config,
            past,
            rounds,
            update_counts,
            read_counts: traffic::ReadCounts::default(),
            on_expiry: OnceLock::new(),
            cluster,
        });
        engine.inherit_fences();
        engine.spawn_keep_alive();
        engine.spawn_directory();
        if engine.config.settings.on_cut == OnCut::Error {
            engine.spawn_prober();
        }
        Ok(engine)
    }

    fn core(&self) -> &Session {
        &self.dispatcher.session
    }

    /// The state with which another engine continues this session, once this one is closed.
    pub fn past(&self) -> SessionResume {
        SessionResume {
            session: self.core().id(),
            next: self.core().next_sequence(),
        }
    }

    /// The session's causal past.
    pub fn clock(&self) -> VectorClock {
        self.core().progress().clock()
    }

    /// Adds `clock` to the session's causal past, once its groups have answered from states that include it. If a group
    /// does not, nothing changes: the clock may come from another cluster.
    pub async fn adopt(&self, clock: &VectorClock) -> Result<()> {
        let named = clock.iter().chain(clock.iter_effects()).map(|(group, _)| group);
        let groups: BTreeSet<GroupId> = named.filter(|group| self.core().groups().contains_key(group)).collect();
        for group in groups {
            // Any cheap read would do: what counts is that a replica answers at this clock.
            let _ = self.read_behind(group, ReadOp::Usage, Some(clock)).await?;
        }
        self.core().depend(clock);
        self.dispatcher.records.note_clock(self.core());
        Ok(())
    }

    /// Makes later updates execute at `moment` or after it.
    pub fn advance_moment(&self, moment: Moment) {
        let mut clock = VectorClock::new();
        clock.advance_moment(moment);
        self.core().depend(&clock);
    }

    /// Whether any node has ever answered.
    pub fn has_heard(&self) -> bool {
        self.links.have_heard()
    }

    /// Makes the nodes report the groups' levels before they answer the next request.
    pub fn ask_levels(&self) {
        for link in self.links.all().iter() {
            self.dispatcher.ping(link);
        }
    }

    /// Makes updates fail with `EROFS`, or lets them through again.
    pub fn set_read_only(&self, is_read_only: bool) {
        self.is_read_only
            .store(is_read_only || self.config.is_read_only(), Ordering::Relaxed);
    }

    /// Marks these groups as deleted: calls to them fail from now on.
    pub fn forget_groups(&self, groups: &[GroupId]) {
        for group in groups.iter().filter_map(|id| self.core().groups().get(id)) {
            group.mark_deleted();
        }
    }

    fn group(&self, id: GroupId) -> Result<&Group> {
        self.core().group(id).map_err(|error| self.error(id, error))
    }

    fn permits(&self, id: GroupId) -> Result<&Permits> {
        self.permits
            .get(&id)
            .ok_or_else(|| self.error(id, CallError::UnknownGroup(id)))
    }

    fn link(&self, id: ReplicaId) -> Result<Arc<Link>> {
        self.links
            .get(id)
            .ok_or_else(|| Error::Config(format!("node {id} is not configured")))
    }

    fn may_be_up(&self, id: ReplicaId) -> bool {
        self.links.get(id).is_some_and(|link| link.may_be_up())
    }

    /// The client, for a background task. `None` once it is closed or dropped.
    fn unless_closed(weak: &Weak<Engine>) -> Option<Arc<Engine>> {
        weak.upgrade()
            .filter(|engine| !engine.is_closed.load(Ordering::Relaxed))
    }

    /// Fails the calls that wait for a permit, asks the connected primaries to close the session, and ends the links.
    async fn close_all(&self) {
        tracing::info!(answers = %self.dispatcher.replies, "closing the session");
        self.is_closed.store(true, Ordering::Relaxed);
        for permits in self.permits.values() {
            permits.updates.close();
            permits.reads.close();
        }

        let mut closing = tokio::task::JoinSet::new();
        let until = Instant::now() + self.config.timeouts.close.min(Duration::from_secs(2));
        for (&id, group) in self.core().groups().iter().filter(|(_, group)| group.is_registered()) {
            let primary = group.route().primary().and_then(|primary| self.links.get(primary));
            if let Some(link) = primary.filter(|link| link.connection().is_some()) {
                let request = Request::CloseSession {
                    group: id,
                    session: self.core().id(),
                };
                closing.spawn(async move { link.call(request, Expect::Other, until).await });
            }
        }
        if let Some((link, report)) = self.writers_report() {
            closing.spawn(async move { link.call(report, Expect::Other, until).await });
        }
        // A group that does not answer closes the session when its lease ends.
        while closing.join_next().await.is_some() {}
        for link in self.links.all() {
            link.close();
        }
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        // The keep-alive task ends when it wakes, and releases the cache.
        self.dispatcher.keep_alive.notify_one();
        for link in self.links.all() {
            link.close();
        }
    }
}

impl std::fmt::Debug for Engine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Engine")
            .field("session", &self.core().id())
            .finish_non_exhaustive()
    }
}

impl Volume for Engine {
    fn settle<'a>(&'a self, update: &'a Update) -> BoxFuture<'a, Result<Outcome>> {
        // The reserved group does not exist: it is the home of the inodes of past states.
        if update
            .destinations
            .iter()
            .any(|destination| destination.group == GroupId::RESERVED)
        {
            return Box::pin(std::future::ready(past::settle(&update.op)));
        }
        Box::pin(async move {
            let outcome = self.settle_within_quota(update).await?;
            tracing::debug!(target: STEP_TARGET, kind = ?std::mem::discriminant(&*update.op), "updated");
            self.update_counts.note(&update.op);
            Ok(outcome)
        })
    }

    fn read(&self, group: GroupId, op: ReadOp) -> BoxFuture<'_, Result<ReadResult>> {
        match op.subject().filter(|ino| self.is_past_inode(*ino)) {
            Some(subject) => Box::pin(self.read_past(subject, op)),
            // statfs(2) below `.snapshots`.
            None if group == GroupId::RESERVED => Box::pin(self.read_behind(GroupId::GLOBAL, op, None)),
            None => {
                self.read_counts.note(group, &op);
                Box::pin(self.read_behind(group, op, None))
            }
        }
    }

    fn read_newest(&self, group: GroupId, op: ReadOp) -> BoxFuture<'_, Result<ReadResult>> {
        match op.subject().filter(|ino| self.is_past_inode(*ino)) {
            Some(subject) => Box::pin(self.read_past(subject, op)),
            None => Box::pin(self.read_for(Purpose::Quorum, group, op, None)),
        }
    }

    fn snapshots_of(&self, dir: NodeRef) -> BoxFuture<'_, Result<Option<Attr>>> {
        Box::pin(self.snapshots_directory(dir))
    }

    fn key(
        &self,
        label: Label,
        version: Option<KeyVersion>,
        voucher: Option<Voucher>,
    ) -> BoxFuture<'_, Result<(KeyVersion, Secret)>> {
        Box::pin(async move {
            match self
                .ask_any(Request::Key {
                    label,
                    version,
                    voucher,
                })
                .await
            {
                Ok(Reply::Key(version, secret)) => Ok((version, secret)),
                Err(Error::Refused { node, why }) => Err(Error::NoKey(format!(
                    "no node gives the key of subvolume {label}; {node}: {why}"
                ))),
                other => Err(other.err().unwrap_or(Errno::EIO.into())),
            }
        })
    }

    fn clock_token(&self) -> ClockToken {
        ClockToken {
            cluster: self.cluster,
            clock: self.clock(),
        }
    }

    fn await_token(&self, token: ClockToken) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            if token.cluster != self.cluster {
                return Err(Errno::EINVAL.into());
            }
            self.adopt(&token.clock).await
        })
    }

    fn outlives_any_region(&self, group: GroupId) -> bool {
        // `vital` finds a region without which the voters would have no majority.
        self.voter_regions(group)
            .is_ok_and(|voters| multicast::membership::vital(&voters).is_none())
    }

    fn has_local_primary(&self, group: GroupId) -> bool {
        self.group(group).is_ok_and(|group| group.route().has_local_primary())
    }

    fn groups(&self) -> Vec<GroupId> {
        let groups = self.core().groups().iter().filter(|(_, group)| !group.is_deleted());
        groups.map(|(&id, _)| id).collect()
    }

    fn cache(&self) -> &Arc<Cache> {
        self.core().cache()
    }

    fn session(&self) -> SessionId {
        self.core().id()
    }

    fn fences(&self) -> Option<&Fences> {
        (!self.config.settings.ignores_lost_locks).then(|| self.core().fences())
    }

    fn note_discard_reported(&self, ino: InodeId) {
        self.dispatcher.records.note_reported(ino);
    }

    fn update_positions(&self) -> Option<&UpdatePositions> {
        Some(self.core().update_positions())
    }

    fn on_expiry(&self, handler: Handler) {
        self.on_expiry.get_or_init(|| handler);
    }

    fn on_fork(&self, handler: Handler) {
        self.dispatcher.on_fork.get_or_init(|| handler);
    }

    fn orphans(&self) -> &Arc<OrphanBox> {
        &self.dispatcher.orphans
    }

    fn holding_positions(&self) -> Vec<(GroupId, LogIndex)> {
        self.follow_registered_groups()
    }

    fn report_holding(&self, through: Vec<(GroupId, LogIndex)>, open: Vec<InodeId>) {
        self.send_holding(through, open);
    }

    fn open_session(&self, group: GroupId) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            if group == GroupId::RESERVED {
                return Ok(());
            }
            self.discover(group).await?;
            self.check_reach(&[group], Purpose::Quorum)?;
            self.ensure_session(group).await
        })
    }

    fn is_session_open(&self, group: GroupId) -> bool {
        group == GroupId::RESERVED || self.core().groups().get(&group).is_some_and(Group::is_registered)
    }

    fn level(&self, group: GroupId) -> Level {
        self.core().level(group)
    }

    fn is_within_reach(&self, group: GroupId) -> bool {
        self.check_reach(&[group], Purpose::Quorum).is_ok()
    }

    fn may_have_quorum(&self, group: GroupId) -> bool {
        let voters = self
            .group(group)
            .map(|group| group.route().voters())
            .unwrap_or_default();
        2 * voters.iter().filter(|voter| self.may_be_up(**voter)).count() > voters.len() && self.is_within_reach(group)
    }

    fn distance(&self) -> Duration {
        self.links
            .all()
            .iter()
            .filter_map(|link| link.rtt())
            .max()
            .unwrap_or_default()
    }

    fn may_hold(&self, group: GroupId) -> bool {
        let is_registering = |permits: &Permits| permits.registering.try_lock().is_err();
        self.is_session_open(group) || self.permits.get(&group).is_some_and(is_registering)
    }

    fn report(&self) -> MountReport {
        let node = |link: &Arc<Link>| {
            let (name, region) = (link.node.name.clone(), link.node.region.clone());
            Some(NodeReport {
                name,
                region,
                rtt_seconds: link.rtt()?.as_secs_f64(),
            })
        };
        let answers = self
            .dispatcher
            .replies
            .all()
            .map(|(kind, count)| (kind.to_owned(), count))
            .collect();
        MountReport {
            nodes: self.links.all().iter().filter_map(node).collect(),
            answers,
            ..MountReport::default()
        }
    }

    fn is_read_only(&self) -> bool {
        self.is_read_only.load(Ordering::Relaxed)
    }

    fn await_regions(&self, policy: Vec<String>, losses: usize, home: GroupId) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { self.await_clock_in(&policy, losses, home).await })
    }

    fn await_followers(&self, group: GroupId) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.await_all_replicas(group))
    }

    fn lacks_replica(&self, region: String, group: GroupId) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move { Ok(!self.has_replica_in(&region, group).await?) })
    }

    fn operate(&self, node: ReplicaId, operation: Operation) -> BoxFuture<'_, Result<Reply>> {
        Box::pin(self.ask_node(node, Request::Operate(operation)))
    }

    fn node_directory(&self, node: ReplicaId) -> BoxFuture<'_, Result<Directory>> {
        Box::pin(async move {
            match self.ask_node(node, Request::Members).await? {
                Reply::Members(directory) => Ok(directory),
                _ => Err(Error::Refused {
                    node: node.to_string(),
                    why: "no members".into(),
                }),
            }
        })
    }

    fn node_status(&self, node: ReplicaId) -> BoxFuture<'_, Result<Bytes>> {
        Box::pin(async move {
            const BUSY_PAUSE: Duration = Duration::from_millis(20);
            let until = Instant::now() + self.config.timeouts.attempt;
            loop {
                match self.ask_node(node, Request::Status).await? {
                    Reply::Status(document) => return Ok(document),
                    // A node that is busy with other reports must not pass for one that is down.
                    Reply::Unavailable { .. } if Instant::now() < until => tokio::time::sleep(BUSY_PAUSE).await,
                    _ => {
                        return Err(Error::Refused {
                            node: node.to_string(),
                            why: "no status".into(),
                        });
                    }
                }
            }
        })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.close_all())
    }
}

/// A number that no other client draws.
pub(crate) fn random() -> u64 {
    // The standard library seeds its hashers from the system's generator.
    let id = RandomState::new().hash_one(std::process::id());
    let now = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap_or_default();
    RandomState::new().hash_one((id, now.as_nanos()))
}

#[cfg(test)]
mod tests;
