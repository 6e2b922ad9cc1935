//! One client's session: its vector clock, its cache, and its streams of invalidations. Replies and events advance
//! them.
//!
//! The cache must never answer with a state older than what the client has seen. So for each group the client
//! subscribes to a *stream*: the events in which one replica reports its progress and the changed keys, in log order. A
//! group's entries may answer only while its stream has reached the clock, and become invalid when the stream ends.
//!
//! A group that has lost its quorum can be *forced* to continue from one replica. That begins a new *generation* of its
//! log, and discards the old entries from the *fork* on. Replies from the discarded part are refused.
//!
//! The session does no I/O. A *driver* does, and has these duties:
//!
//! 1. Report each connection's beginning, replies, events and end, in the order in which they happened on it.
//! 2. Pass a reply to [`Session::accept_reply`] before its caller sees it, so that cache and clock include it.
//! 3. Send [`Session::subscription`] whenever a method says so, or call [`Session::end_stream`] if that fails.
//! 4. Send keep-alives, and register again where [`Session::may_have_expired`].
//!
//! Methods take `&self`: a mount's threads answer from the cache while its connections advance the session.

use std::collections::BTreeMap;
use std::sync::Arc;

use metadata::wire::op::FsOp;
use metadata::wire::protocol::{Event, Position, Reply, Request};
use metadata::wire::read::ReadOp;
use multicast::Membership;
use multicast::command::Destination;
use multicast::ids::{Generation, GroupId, Level, LogIndex, ReplicaId, SessionId, VectorClock};
use parking_lot::{Mutex, RwLock};

use crate::append_only_map::AppendOnlyMap;
use crate::cache::Cache;
use crate::call::CallError;
use crate::fence::Fences;
use crate::fill::{self, Validity};
use crate::generations::{Generations, UpdatePositions};
use crate::group::{Group, Stream};
use crate::multi_group::MultiGroupUpdates;
use crate::progress::{Progress, StreamId};
use crate::route::Member;
use crate::window::SequenceWindow;

/// A replica that lacks more log entries than this of what the client has seen is not read.
const LAG_MAX: u64 = 1000;

/// Names one connection to one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionId {
    /// The node at the other end.
    pub node: ReplicaId,
    /// Differs from that of every earlier connection to the node.
    pub generation: u64,
}

/// The context of a request. The driver keeps it and hands it back with the reply.
#[derive(Clone, Debug)]
pub enum Expect {
    /// The answer to a read.
    Read {
        /// The group that was asked.
        group: GroupId,
        /// The question.
        op: ReadOp,
        /// The `effects` of the group in the request's clock: the log index up to which the client may have seen this
        /// group's multi-group updates executed in other groups.
        effects: LogIndex,
    },
    /// The outcome of an update.
    Update {
        /// The coordinating group.
        group: GroupId,
        /// All groups that take part.
        destinations: Arc<[Destination]>,
        /// The operation.
        op: Arc<FsOp>,
        /// The command's sequence number.
        sequence: u64,
        /// The command's clock.
        clock: VectorClock,
    },
    /// The beginning of a group's stream.
    Stream(GroupId),
    /// The confirmation that a group has registered the session.
    Registration(GroupId),
    /// The answer to a keep-alive.
    Alive {
        /// When the keep-alive was sent.
        sent_ms: u64,
    },
    /// The answer to a read that only shows how far a replica of this group is.
    Confirmation(GroupId),
    /// A reply that concerns neither cache nor clock.
    Other,
}

/// The settings of a [`Session`].
#[derive(Clone, Copy, Debug)]
pub struct SessionConfig {
    /// Unique among all clients of the cluster.
    pub id: SessionId,
    /// The sequence number of the first command.
    pub first_sequence: u64,
    /// The capacity of the cache.
    pub cache_entries_max: usize,
    /// False if every read must reach a replica.
    pub answers_from_cache: bool,
    /// A group that has not confirmed a keep-alive for this long may have closed the session, or will soon.
    pub silence_max_ms: u64,
}

/// The driver's tasks after a connection was made.
#[derive(Debug, PartialEq, Eq)]
#[must_use]
pub struct Connected {
    /// These groups' streams came over an earlier connection to the node: subscribe again.
    pub subscribe: Vec<GroupId>,
    /// The node was away: send keep-alives now.
    pub keep_alive: bool,
}

/// A forced membership change of which the session has just learned.
#[derive(Debug, PartialEq, Eq)]
pub struct Fork {
    /// The forced group.
    pub group: GroupId,
    /// The session had seen entries that the group has discarded.
    pub has_seen_discarded: bool,
}

/// Everything that one client knows of the cluster. Times are milliseconds on any clock that never goes back.
#[derive(Debug)]
pub struct Session {
    config: SessionConfig,
    began_ms: u64,
    cache: Arc<Cache>,
    progress: Arc<Progress>,
    groups: AppendOnlyMap<GroupId, Group>,
    fences: Fences,
    /// Held for reading while a reply or an event moves the clock.
    generations: RwLock<Generations>,
    update_positions: UpdatePositions,
    pub(crate) window: Arc<Mutex<SequenceWindow>>,
    /// Locked before the cache, and for as long as an outcome is applied: each counts once, whichever group reports it.
    pub(crate) multi_group: Mutex<MultiGroupUpdates>,
    /// The highest level that any node has reported for each group. Levels only grow.
    levels: Mutex<BTreeMap<GroupId, Level>>,
    /// When each node that is not connected now lost its last connection.
    lost_ms: Mutex<BTreeMap<ReplicaId, u64>>,
}

impl Session {
    /// A session that has seen nothing, and knows of each group only the voters to ask first.
    #[must_use]
    pub fn new(config: SessionConfig, groups: Vec<(GroupId, Vec<Member>)>, now_ms: u64) -> Session {
        let progress = Arc::new(Progress::new(config.id, groups.iter().map(|(id, _)| *id)));
        let cache = Cache::new(progress.clone(), config.cache_entries_max);
        Session {
            config,
            began_ms: now_ms,
            cache: Arc::new(if config.answers_from_cache { cache } else { cache.mute() }),
            progress,
            groups: groups
                .into_iter()
                .map(|(id, voters)| (id, Group::new(voters)))
                .collect(),
            window: Arc::new(Mutex::new(SequenceWindow::beginning_at(config.first_sequence))),
            multi_group: Mutex::default(),
            fences: Fences::default(),
            generations: RwLock::default(),
            update_positions: UpdatePositions::default(),
            levels: Mutex::default(),
            lost_ms: Mutex::default(),
        }
    }

    /// The session's identity in the groups' logs.
    pub fn id(&self) -> SessionId {
        self.config.id
    }

    /// The sequence number of the next command.
    pub fn next_sequence(&self) -> u64 {
        self.window.lock().next()
    }

    /// The answers that need no request.
    pub fn cache(&self) -> &Arc<Cache> {
        &self.cache
    }

    /// The vector clock and the positions of the streams.
    pub fn progress(&self) -> &Progress {
        &self.progress
    }

    /// The fences of the session's locks, which keep a write from being sent once its lock has expired.
    pub fn fences(&self) -> &Fences {
        &self.fences
    }

    /// Tells whether a force has discarded an update.
    pub fn update_positions(&self) -> &UpdatePositions {
        &self.update_positions
    }

    /// All known groups, deleted ones included.
    pub fn groups(&self) -> &AppendOnlyMap<GroupId, Group> {
        &self.groups
    }

    /// A group that can be asked.
    pub fn group(&self, id: GroupId) -> Result<&Group, CallError> {
        let group = self.groups.get(&id).ok_or(CallError::UnknownGroup(id))?;
        if group.is_deleted() {
            Err(CallError::DeletedGroup)
        } else {
            Ok(group)
        }
    }

    /// The newest level that a node has reported for the group.
    pub fn level(&self, group: GroupId) -> Level {
        self.levels.lock().get(&group).copied().unwrap_or_default()
    }

    /// The destination that coordinates an update: a near one, so that the first step is cheap.
    pub fn coordinator(&self, destinations: &[Destination]) -> Option<GroupId> {
        let distance = |id: &GroupId| {
            let route = self.groups.get(id).map(Group::route);
            route.map_or((true, true), |route| (!route.has_local_primary(), !route.is_local()))
        };
        destinations
            .iter()
            .map(|destination| destination.group)
            .min_by_key(distance)
    }

    /// True if the session is registered in the group, but should be registered again to be sure.
    pub fn may_have_expired(&self, group: GroupId, now_ms: u64) -> bool {
        let since_ms = now_ms.saturating_sub(self.config.silence_max_ms);
        self.groups
            .get(&group)
            .is_some_and(|group| group.is_registered() && !group.is_confirmed_since(since_ms))
    }

    /// The positions for a [`metadata::wire::protocol::Holding`], the session's promise that of the inodes removed up
    /// to there it needs only those that it lists as open. Read them before listing the open inodes.
    pub fn holding_positions(&self) -> Vec<(GroupId, LogIndex)> {
        let registered = self.groups.iter().filter(|(_, group)| group.is_registered());
        registered
            .filter_map(|(&id, _)| Some((id, self.progress.stream(id)?.1)))
            .collect()
    }

    /// Adds `dependencies` to the client's causal past.
    pub fn depend(&self, dependencies: &VectorClock) {
        let shown = self.progress.depend(dependencies);
        // In these groups the client may now see its own unanswered updates, so the keys that those change are dropped.
        if !shown.is_empty() {
            self.multi_group.lock().forget_open(&self.cache, &shown);
        }
    }

    /// Takes a group's stream from this connection from now on. True if that is a change: the driver subscribes.
    #[must_use]
    pub fn follow(&self, group: GroupId, connection: ConnectionId) -> bool {
        self.replace_stream(group, Stream::Requested(connection), |old| old != Some(connection))
    }

    /// The request for a group's stream.
    pub fn subscription(&self, group: GroupId) -> (Request, Expect) {
        (
            Request::Subscribe {
                group,
                session: self.id(),
            },
            Expect::Stream(group),
        )
    }

    /// Gives up the group's stream if it comes from this connection. The next read asks for a new one.
    pub fn end_stream(&self, group: GroupId, connection: ConnectionId) {
        self.replace_stream(group, Stream::None, |old| old == Some(connection));
    }

    /// Ends the group's stream and sets its state to `new`, if `applies` accepts the stream's present connection.
    /// Returns whether it did.
    fn replace_stream(&self, id: GroupId, new: Stream, applies: impl FnOnce(Option<ConnectionId>) -> bool) -> bool {
        let Some(group) = self.groups.get(&id) else {
            return false;
        };
        let mut stream = group.stream.lock();
        let applies = applies(stream.connection());
        if applies {
            *stream = new;
            // Under the lock: the next stream must not begin before this one has ended.
            self.cache.end_stream(id);
        }
        applies
    }

    /// A replica has confirmed a subscription. Ignored if the stream is no longer wanted from this connection.
    fn begin_stream(&self, id: GroupId, connection: ConnectionId, position: &Position) {
        let Some(group) = self.groups.get(&id) else { return };
        let mut stream = group.stream.lock();
        if stream.connection() == Some(connection) {
            *stream = Stream::Live(connection, self.cache.begin_stream(id, position.index));
            self.progress.settle(id, position.settled);
        }
    }

    /// The group's stream, if it comes from this connection. It may end before it is used: the cache checks that.
    fn stream_on(&self, group: GroupId, connection: ConnectionId) -> Option<StreamId> {
        match *self.groups.get(&group)?.stream.lock() {
            Stream::Live(source, stream) if source == connection => Some(stream),
            _ => None,
        }
    }

    /// A connection was made.
    pub fn handle_connected(&self, connection: ConnectionId, now_ms: u64) -> Connected {
        let node = connection.node;
        let lost_ms = self.lost_ms.lock().remove(&node);
        let was_long_away = now_ms.saturating_sub(lost_ms.unwrap_or(self.began_ms)) > self.config.silence_max_ms;
        for group in self.groups.values() {
            if was_long_away && group.route().voters().contains(&node) {
                // The node may have been primary meanwhile, and have closed the session.
                group.doubt_registration();
            }
            if lost_ms.is_some() {
                // Its replica may lack what the client has seen elsewhere since.
                group.route().note_ready(node, false);
            }
        }

        // A reader may have been quicker, and have subscribed over the new connection already.
        let is_older = |old: Option<ConnectionId>| old.is_some_and(|old| old.node == node && old != connection);
        let moved = |id: &GroupId| self.replace_stream(*id, Stream::Requested(connection), is_older);
        let subscribe = self.groups.keys().copied().filter(moved).collect();
        Connected {
            subscribe,
            keep_alive: was_long_away || lost_ms.is_some(),
        }
    }

    /// A connection has ended, and with it the streams on it.
    pub fn handle_lost(&self, connection: ConnectionId, now_ms: u64) {
        self.lost_ms.lock().insert(connection.node, now_ms);
        for &group in self.groups.keys() {
            self.end_stream(group, connection);
        }
    }

    /// A node has announced the [generations](crate::generations) of its replicas. `on_change` gets the forks
    /// and the newest generations before any further reply is accepted.
    pub fn handle_generations(
        &self,
        node: ReplicaId,
        announced: &[(GroupId, Generation)],
        on_change: impl FnOnce(&[Fork], &[(GroupId, Generation)]),
    ) {
        let mut generations = self.generations.write();
        let mut forks = Vec::new();
        for &(group, generation) in announced {
            let Some(fork) = generations.learn(node, group, generation) else {
                continue;
            };
            forks.push(Fork {
                group,
                has_seen_discarded: self.progress.seen(group) >= fork.max(LogIndex(1)),
            });

            self.update_positions.discard_from(group, fork);
            self.replace_stream(group, Stream::None, |_| true);
            self.progress.rewind(group, fork);
        }
        on_change(&forks, &Vec::from_iter(generations.newest()));
    }

    /// Says to which generation the clock of the mount's previous process belongs.
    pub fn inherit_generation(&self, group: GroupId, generation: Generation) {
        self.generations.write().inherit(group, generation);
    }

    /// Applies a reply, and returns what its caller gets: a refusal, if the reply is from a discarded part of a log.
    pub fn accept_reply(&self, connection: ConnectionId, expect: Expect, reply: Reply) -> Reply {
        let generations = self.generations.read();
        let is_discarded =
            |group, position: &Position| generations.is_discarded(connection.node, group, position.index);
        // A discarded reply becomes a refusal that fits the request, so its position moves neither cache nor clock.
        let reply = match (&expect, &reply) {
            (
                &(Expect::Update { group, .. } | Expect::Registration(group)),
                Reply::Updated { position, .. } | Reply::Session(position),
            ) if is_discarded(group, position) => Reply::NotPrimary { group, primary: None },
            (&Expect::Confirmation(group), Reply::Read { position, .. }) if is_discarded(group, position) => {
                Reply::Behind {
                    applied: LogIndex::ZERO,
                }
            }
            (
                &(Expect::Read { group, .. } | Expect::Stream(group)),
                Reply::Read { position, .. } | Reply::Session(position),
            ) if is_discarded(group, position) => Reply::UnknownGroup { group },
            _ => reply,
        };
        self.handle_reply(connection, expect, &reply);
        reply
    }

    /// Applies a reply of the current generation to streams, cache and clock.
    pub fn handle_reply(&self, connection: ConnectionId, expect: Expect, reply: &Reply) {
        match (expect, reply) {
            (Expect::Stream(group), Reply::Session(position)) => self.begin_stream(group, connection, position),
            (Expect::Stream(group), _) => self.end_stream(group, connection),
            // No program sees a registration, so it moves no clock: reads would wait for it at a replica that is cut
            // off.
            (Expect::Registration(group), Reply::Session(_)) => _ = self.learn_primary(group, connection.node),
            // The same holds for the release of a file that has no name.
            (Expect::Update { group, op, .. }, Reply::Updated { .. }) if matches!(*op, FsOp::ReleaseOrphans { .. }) => {
                self.learn_primary(group, connection.node);
            }
            (Expect::Read { group, op, effects }, Reply::Read { result, position }) => {
                self.observe(group, position, || {
                    if let Some(stream) = self.stream_on(group, connection) {
                        let question = fill::Question {
                            group,
                            op: &op,
                            asked: effects,
                        };
                        fill::read(&self.cache, stream, &question, result, position.index);
                    }
                });
            }
            (
                Expect::Update {
                    group,
                    destinations,
                    op,
                    sequence,
                    clock,
                },
                Reply::Updated {
                    outcome,
                    position,
                    is_noted,
                    elsewhere,
                },
            ) => {
                self.learn_primary(group, connection.node);
                if let Ok(done) = outcome {
                    self.update_positions.note_executed(&op, done, group, position.index);
                    for other in elsewhere {
                        self.update_positions.note_executed(&op, done, other.group, other.index);
                    }
                }
                self.observe(group, position, || {
                    // `is_noted`: the replica has subscribed the session to the outcome's keys. Without that, the
                    // cached outcome holds only until a newer state of the group is seen.
                    let stream = self.stream_on(group, connection).filter(|_| *is_noted);
                    let validity = stream.map_or(
                        Validity::Unnoted {
                            asked: clock.effects(group),
                        },
                        Validity::Noted,
                    );
                    let multi_group = (destinations.len() > 1).then(|| self.multi_group.lock());
                    let here = fill::update(
                        &self.cache,
                        group,
                        &destinations,
                        &op,
                        outcome,
                        position.index,
                        validity,
                    );
                    let Some(mut multi_group) = multi_group else { return };

                    // Cache the outcome for the other destinations too, except for those whose streams have already
                    // delivered it (`counted`).
                    let others: Vec<_> = destinations
                        .iter()
                        .filter(|other| other.group != group)
                        .cloned()
                        .collect();
                    let counted = multi_group.counted(sequence);
                    let learned = fill::elsewhere(&self.cache, &others, (&op, outcome), elsewhere, (&clock, counted));
                    multi_group.answer(sequence, learned.into_iter().chain(here.then_some(group)));
                });
            }
            (Expect::Alive { sent_ms }, Reply::Alive) => {
                // Only a group's primary can confirm that the session is still open there.
                let is_led = |group: &&Group| group.route().primary() == Some(connection.node);
                for group in self.groups.values().filter(is_led) {
                    group.confirm(sent_ms);
                }
            }
            _ => {}
        }
    }

    /// Moves the clock to `position`, and calls `fill` to put the reply into the cache. The reply's dependencies are
    /// recorded first: a thread that finds one of the new entries must not also find an entry that predates them.
    fn observe(&self, group: GroupId, position: &Position, fill: impl FnOnce()) {
        self.progress.see_causes(&position.dependencies);
        fill();
        self.depend(&position.dependencies);
        self.progress.see(group, position.index);
    }

    /// Applies an event to cache and clock. True if the driver must subscribe again: a replica that invalidates
    /// everything may have been closed to readers, and has then forgotten its subscribers.
    #[must_use]
    pub fn handle_event(&self, connection: ConnectionId, event: &Event) -> bool {
        let Event {
            group, index, settled, ..
        } = *event;
        let generations = self.generations.read();
        if generations.is_discarded(connection.node, group, index) {
            self.end_stream(group, connection);
        }
        let Some(stream) = self.stream_on(group, connection) else {
            return false;
        };
        self.progress.see_causes(&event.dependencies);
        if event.invalidate_all {
            self.cache.invalidate_all(group, stream, index);
        }
        // Outcomes replace their entries before the invalidation, so that no lookup misses in between.
        for executed in &event.executed {
            self.multi_group
                .lock()
                .execute(&self.cache, group, stream, executed, index);
        }
        self.cache
            .invalidate_keeping_pages(group, stream, &event.invalidated, &event.same_content, (index, settled));
        self.depend(&event.dependencies);
        event.invalidate_all
    }

    /// A node has reported the levels of groups.
    pub fn handle_levels(&self, levels: &[(GroupId, Level)]) {
        let mut known = self.levels.lock();
        for &(group, level) in levels {
            let known = known.entry(group).or_default();
            *known = level.max(*known);
        }
    }

    /// A node has reported a group's members; the group may be new to the client. `is_local` says whether a node is in
    /// the client's region, or `None` if its address is unknown. True if the report was news.
    pub fn handle_members(
        &self,
        id: GroupId,
        members: &Membership,
        is_local: impl Fn(ReplicaId) -> Option<bool>,
    ) -> bool {
        let [voters, learners] = [true, false].map(|votes| {
            let ids = members
                .members
                .iter()
                .filter(|member| member.is_voter() == votes)
                .map(|member| member.replica);
            ids.filter_map(|id| {
                Some(Member {
                    id,
                    local: is_local(id)?,
                })
            })
            .collect::<Vec<_>>()
        });
        let is_new = !voters.is_empty() && !self.groups.contains_key(&id) && {
            // The clock must know the group before anything can be asked of it.
            self.progress.add_group(id);
            self.groups.add(id, Group::new(voters.clone()))
        };
        let is_changed = self
            .groups
            .get(&id)
            .is_some_and(|group| group.route().learn_members(members.version, voters, learners));
        if members.follows_force() {
            self.generations.write().note_members(id, members.times_forced());
        }
        is_changed || is_new
    }

    /// False while the group's route has the members from before a force.
    pub fn knows_current_members(&self, group: GroupId) -> bool {
        self.generations.read().knows_current_members(group)
    }

    /// A node has reported how far its replica has applied the log; `None` if it cannot be read. `seen_before` is the
    /// group's index in the client's clock when the node was asked.
    pub fn handle_applied(&self, id: GroupId, node: ReplicaId, applied: Option<LogIndex>, seen_before: LogIndex) {
        let Some(group) = self.groups.get(&id) else { return };
        let mut route = group.route();
        // A voter that has made a read wait must catch up fully, or it would do so again.
        let needed = if route.is_lagging(node) {
            seen_before.0
        } else {
            self.progress.seen(id).0.saturating_sub(LAG_MAX)
        };
        route.note_ready(node, applied.is_some_and(|applied| applied.0 >= needed));
    }

    /// Records that `node` is the group's primary. True if the route did not know that.
    pub(crate) fn learn_primary(&self, group: GroupId, node: ReplicaId) -> bool {
        self.groups
            .get(&group)
            .is_some_and(|group| group.route().learn_primary(node))
    }

    /// The number of the session's registration in each of these groups.
    pub(crate) fn registrations(&self, groups: &[GroupId]) -> Vec<u64> {
        groups
            .iter()
            .map(|id| self.groups.get(id).map_or(0, Group::registration))
            .collect()
    }
}
