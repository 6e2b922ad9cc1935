//! What connections' tasks work on: the session's clock, streams and cache, moved on by replies and events in the order in
//! which they come.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use client_core::across::Across;
use client_core::cache::Cache;
use client_core::fill::{self, Validity};
use client_core::growing::Growing;
use client_core::progress::{Progress, StreamId};
use client_core::route::{Route, Seen};
use client_core::window::SequenceWindow;
use metadata::op::FsOp;
use metadata::protocol::{Event, Reply, Request};
use metadata::read::ReadOp;
use multicast::command::Destination;
use multicast::ids::{GroupId, Level, LogIndex, ReplicaId, SessionId, VectorClock};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};

use super::asked;
use super::keeping::now_ms;
use super::link::{Generation, Handler, Link};
use crate::config::Limits;
use crate::counts::Counts;
use crate::volume::OrphanBox;

/// What connections' tasks work on.
pub struct Shared {
    pub(super) session: SessionId,
    pub(super) cache: Arc<Cache>,
    pub(super) progress: Arc<Progress>,
    pub(super) orphans: Arc<OrphanBox>,
    pub(super) window: Arc<Mutex<SequenceWindow>>,
    /// More come while the client works.
    pub(super) groups: Growing<GroupId, Group>,
    /// What the groups' logs may hold, as far as their nodes have told. It only grows.
    pub(super) levels: Mutex<BTreeMap<GroupId, Level>>,
    /// Own updates of several groups. Locked before the cache is, and while one is taken into account: each is counted once,
    /// whichever group tells it first.
    pub(super) across: Mutex<Across>,
    /// Somebody was not where he was looked for, or there is somebody new to ask: who belongs to the groups is asked anew.
    pub(super) doubt: Notify,
    /// There is a group more.
    pub(super) met: Notify,
    /// A node is connected again.
    pub(super) returned: Notify,
    /// Since when nodes are out of reach, by [`now_ms`]; not known: since the session's beginning.
    pub(super) away: Mutex<BTreeMap<ReplicaId, u64>>,
    /// The session's beginning, and after what silence a group may close it.
    pub(super) began_ms: u64,
    pub(super) patience_ms: u64,
    /// What nodes have answered.
    pub(super) answers: Counts<{ asked::KINDS.len() }>,
}

/// One group, seen from this session.
pub struct Group {
    pub(super) route: Mutex<Route>,
    pub(super) stream: Mutex<Stream>,
    /// Registered in this group.
    pub(super) session_open: AtomicBool,
    /// When it was last asked something that has kept the session alive there, by [`now_ms`].
    pub(super) kept_ms: AtomicU64,
    /// A voter was out of reach for so long that it may have become primary, and have closed the session.
    pub(super) may_be_closed: AtomicBool,
    /// How often it has said that it does not know the session (any more).
    pub(super) registration: AtomicU64,
    /// Taken while someone registers.
    pub(super) opening: tokio::sync::Mutex<()>,
    /// Updates that may be under way. Of each group: those that wait for one must not hold up another's.
    pub(super) updates: Semaphore,
    /// Reads that may be under way.
    pub(super) reads: Semaphore,
    /// The group was deleted: nothing lives there, and nobody answers.
    pub(super) is_deleted: AtomicBool,
}

impl Group {
    /// Nothing is registered there, and nothing is known but whom to ask.
    pub(super) fn new(limits: &Limits, members: Vec<Seen>) -> Group {
        Group {
            route: Mutex::new(Route::new(members)),
            stream: Mutex::default(),
            session_open: AtomicBool::new(false),
            kept_ms: AtomicU64::new(0),
            may_be_closed: AtomicBool::new(false),
            registration: AtomicU64::new(0),
            opening: tokio::sync::Mutex::new(()),
            updates: Semaphore::new(limits.updates_max.clamp(1, Semaphore::MAX_PERMITS)),
            reads: Semaphore::new(limits.reads_max.clamp(1, Semaphore::MAX_PERMITS)),
            is_deleted: AtomicBool::new(false),
        }
    }
}

/// Where a group's news come from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stream {
    /// The connection that was asked for the stream.
    pub(super) asked: Option<(ReplicaId, Generation)>,
    /// It has begun.
    pub(super) live: Option<StreamId>,
}

/// What a call's reply will say.
pub enum Expect {
    /// An answer to a read.
    Read {
        /// The group asked.
        group: GroupId,
        /// The question.
        op: ReadOp,
        /// What had been seen of the group when it was asked.
        asked: LogIndex,
    },
    /// An update's outcome.
    Update {
        /// The group asked.
        group: GroupId,
        /// All groups that take part.
        destinations: Arc<[Destination]>,
        /// The update.
        op: Arc<FsOp>,
        /// Its sequence.
        sequence: u64,
        /// What had been seen when it was asked.
        clock: VectorClock,
    },
    /// The beginning of a stream.
    Stream {
        /// Of which group.
        group: GroupId,
    },
    /// A session opened or closed in a group.
    Session {
        /// Which.
        group: GroupId,
    },
    /// The session is kept alive.
    Alive {
        /// When that was asked for.
        asked_ms: u64,
    },
    /// Nothing that cache or clock must know.
    Other,
}

impl Shared {
    /// How often each of these groups has forgotten the session, as far as known.
    pub(super) fn registrations(&self, groups: &[GroupId]) -> Vec<u64> {
        let of = |group| self.groups.get(group).map_or(0, |known: &Group| known.registration.load(Ordering::Acquire));
        groups.iter().map(of).collect()
    }

    /// Something was seen that depends on these.
    pub(super) fn depend(&self, dependencies: &VectorClock) {
        let shown = self.progress.depend(dependencies);
        if !shown.is_empty() {
            self.across.lock().forget_open(&self.cache, &shown);
        }
    }

    /// The stream that `(node, generation)` brings news of `group` in, if it does. By the time that it is used it may have
    /// ended: the cache sees to that.
    fn source(&self, group: GroupId, node: ReplicaId, generation: Generation) -> Option<StreamId> {
        let stream = self.groups.get(&group)?.stream.lock();
        stream.live.filter(|_| stream.asked == Some((node, generation)))
    }
}

impl Handler for Shared {
    type Expect = Expect;

    fn handle_connected(&self, link: &Arc<Link<Shared>>, generation: Generation) {
        let node = link.node.number;
        let away_since = self.away.lock().remove(&node).unwrap_or(self.began_ms);
        if now_ms().saturating_sub(away_since) > self.patience_ms {
            let has_vote = |group: &&Group| group.route.lock().voters().contains(&node);
            self.groups.values().filter(has_vote).for_each(|group| group.may_be_closed.store(true, Ordering::Release));
            self.returned.notify_one();
        }
        if generation.0 > 1 {
            // It was away, and its replicas may have missed what has been seen elsewhere since.
            self.groups.values().for_each(|group| group.route.lock().note_ready(link.node.number, false));
            self.returned.notify_one();
        }
        self.doubt.notify_one();
        // Streams of groups that read here begin again; others are chosen at the next read.
        for (&id, group) in self.groups.iter() {
            let mut stream = group.stream.lock();
            // A reader may have been quicker, and subscribed over this connection already.
            let mine = stream.asked.is_some_and(|(node, known)| node == link.node.number && known != generation);
            if mine {
                *stream = Stream { asked: Some((link.node.number, generation)), live: None };
                self.cache.end_stream(id);
                drop(stream);
                self.subscribe(id, link, generation);
            }
        }
    }

    fn handle_reply(&self, link: &Arc<Link<Shared>>, generation: Generation, expect: Expect, reply: &Reply) {
        let node = link.node.number;
        self.answers.add(asked::kind(&expect));
        match (expect, reply) {
            (Expect::Stream { group }, Reply::Session(position)) => {
                let Some(known) = self.groups.get(&group) else { return };
                let mut stream = known.stream.lock();
                if stream.asked == Some((node, generation)) {
                    stream.live = Some(self.cache.begin_stream(group, position.index));
                    self.progress.settle(group, position.settled);
                }
            }
            (Expect::Stream { group }, _) => {
                // Refused: asked again at the next read.
                if let Some(known) = self.groups.get(&group) {
                    let mut stream = known.stream.lock();
                    if stream.asked == Some((node, generation)) {
                        *stream = Stream::default();
                        self.cache.end_stream(group);
                    }
                }
            }
            // Nobody sees a registration: reads need not wait until their replica has it, and could not while that is cut off.
            (Expect::Session { group }, Reply::Session(_)) => self.learn_served(group, node),
            // Nor that a file is given up which has no name any more.
            (Expect::Update { group, op, .. }, Reply::Updated { .. }) if matches!(*op, FsOp::ReleaseOrphans { .. }) => {
                self.learn_served(group, node);
            }
            (Expect::Read { group, op, asked }, Reply::Read { result, position }) => {
                self.progress.see_causes(&position.dependencies);
                if let Some(stream) = self.source(group, node, generation) {
                    let question = fill::Question { group, op: &op, asked };
                    fill::read(&self.cache, stream, &question, result, position.index);
                }
                self.depend(&position.dependencies);
                self.progress.see(group, position.index);
            }
            (
                Expect::Update { group, destinations, op, sequence, clock },
                Reply::Updated { outcome, position, is_noted, elsewhere },
            ) => {
                self.learn_served(group, node);
                self.progress.see_causes(&position.dependencies);
                let stream = self.source(group, node, generation).filter(|_| *is_noted);
                let kept = stream.map_or(Validity::Unnoted { asked: clock.effects(group) }, Validity::Noted);
                if destinations.len() > 1 {
                    let mut across = self.across.lock();
                    let (others, done) = (others(&destinations, group), (&*op, outcome));
                    let here = fill::update(&self.cache, group, &destinations, &op, outcome, position.index, kept);
                    let told = across.counted(sequence);
                    let learned = fill::elsewhere(&self.cache, &others, done, elsewhere, (&clock, told));
                    across.answer(sequence, learned.into_iter().chain(here.then_some(group)));
                } else {
                    fill::update(&self.cache, group, &destinations, &op, outcome, position.index, kept);
                }
                self.depend(&position.dependencies);
                self.progress.see(group, position.index);
            }
            (Expect::Alive { asked_ms }, Reply::Alive) => {
                let is_led = |group: &&Group| group.route.lock().primary() == Some(node);
                self.groups
                    .values()
                    .filter(is_led)
                    .for_each(|group| _ = group.kept_ms.fetch_max(asked_ms, Ordering::Relaxed));
            }
            (
                Expect::Session { .. }
                | Expect::Read { .. }
                | Expect::Update { .. }
                | Expect::Alive { .. }
                | Expect::Other,
                _,
            ) => {}
        }
    }

    fn handle_silence(&self, link: &Arc<Link<Shared>>) {
        let _ = link.post(Request::KeepAlive { session: self.session }, Expect::Other);
    }

    fn handle_event(&self, link: &Arc<Link<Shared>>, generation: Generation, event: Event) {
        let Event { group, index, invalidated, invalidate_all, orphans, settled, executed, dependencies } = event;
        // True whichever stream tells it.
        self.orphans.put(group, &orphans);
        let Some(stream) = self.source(group, link.node.number, generation) else { return };
        self.progress.see_causes(&dependencies);
        if invalidate_all {
            self.cache.invalidate_all(group, stream, index);
            // The replica may have been closed to readers: then it tells nothing any more, also when it is open again.
            self.subscribe(group, link, generation);
        }
        // Before that these keys have changed, so that they are never missed.
        for executed in &executed {
            self.across.lock().execute(&self.cache, (group, stream), executed, index);
        }
        self.cache.invalidate(group, stream, &invalidated, (index, settled));
        self.depend(&dependencies);
    }

    fn handle_levels(&self, levels: &[(GroupId, Level)]) {
        let mut known = self.levels.lock();
        for &(group, level) in levels {
            let known = known.entry(group).or_default();
            *known = level.max(*known);
        }
    }

    fn handle_lost(&self, link: &Arc<Link<Shared>>, generation: Generation) {
        self.away.lock().insert(link.node.number, now_ms());
        for (&id, group) in self.groups.iter() {
            let mut stream = group.stream.lock();
            if stream.asked == Some((link.node.number, generation)) {
                *stream = Stream::default();
                // Under the same lock: a new one must not begin before.
                self.cache.end_stream(id);
            }
        }
    }
}

/// What an update names beside the group that answers.
fn others(destinations: &[Destination], group: GroupId) -> Vec<Destination> {
    destinations.iter().filter(|destination| destination.group != group).cloned().collect()
}

impl Shared {
    /// Asks for the stream of a group, as its state says by now. If there is no room to ask, the next read does.
    pub(super) fn subscribe(&self, group: GroupId, link: &Link<Shared>, generation: Generation) {
        let request = Request::Subscribe { group, session: self.session };
        if link.post(request, Expect::Stream { group }) {
            return;
        }
        if let Some(known) = self.groups.get(&group) {
            let mut stream = known.stream.lock();
            if stream.asked == Some((link.node.number, generation)) {
                *stream = Stream::default();
                self.cache.end_stream(group);
            }
        }
    }

    /// Who has served what only a primary serves is the primary.
    fn learn_served(&self, group: GroupId, node: ReplicaId) {
        if let Some(known) = self.groups.get(&group) {
            known.route.lock().learn_primary(node);
        }
    }
}
