//! Cache invalidation: a session that has read a key is sent an event when the key changes.
//!
//! A session's *stream* is the sequence of these events, in log order. Each event also carries the applied index,
//! because a client may use its cache only while the stream has reached the index that the client has seen. An event to
//! every subscriber for every batch of entries would cost too much. So invalidations are sent at once, but how soon a
//! subscriber learns of mere progress depends on its activity:
//!
//! - An *active* subscriber has made a request since the last *progress round*, a timer that follows published batches.
//!   It gets an event for every batch.
//! - An *idle* subscriber gets one event per progress round.
//! - A *dormant* subscriber has been idle for many rounds, and is left out of most of them.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::hash::{BuildHasherDefault, DefaultHasher};

use metadata::wire::protocol::{Event, Executed};
use metadata::wire::types::InodeId;
use multicast::command::Key;
use multicast::ids::{GroupId, LogIndex, SessionId};
use smallvec::SmallVec;

use crate::client::Connection;
use crate::reads::StateHeader;

/// The subscribers of one group on one node.
///
/// Invariant: while a session is subscribed, every key that it was allowed to cache and that has not been invalidated
/// since is recorded here. Removing a key therefore requires an invalidation.
#[derive(Debug)]
pub struct Subscriptions<C> {
    group: GroupId,
    subscribers: BTreeMap<SessionId, Subscriber<C>>,
    /// The subscribers that have made a request since the last progress round. They get an event for every batch.
    active: BTreeSet<SessionId>,
    /// The subscribers that need the next batch's event even if it is empty.
    awaiting: BTreeSet<SessionId>,
    /// The number of published batches.
    batches: u64,
    readers: Readers,
    keys_max: usize,
}

/// A deterministic hasher; nothing depends on iteration order.
type Hash = BuildHasherDefault<DefaultHasher>;

/// The sessions subscribed to each key.
#[derive(Debug, Default)]
struct Readers {
    sessions: HashMap<Key, SmallVec<SessionId, 1>, Hash>,
    /// The number of (key, session) pairs.
    count: usize,
}

impl Readers {
    /// Adds a pair; false if it was present.
    fn insert(&mut self, key: Key, session: SessionId) -> bool {
        let sessions = self.sessions.entry(key).or_default();
        let is_new = !sessions.contains(&session);
        if is_new {
            sessions.push(session);
            self.count += 1;
        }
        is_new
    }

    fn remove(&mut self, key: Key, session: SessionId) {
        let Entry::Occupied(mut sessions) = self.sessions.entry(key) else {
            return;
        };
        let before = sessions.get().len();
        sessions.get_mut().retain(|reader| *reader != session);
        self.count -= before - sessions.get().len();
        if sessions.get().is_empty() {
            sessions.remove();
        }
    }

    fn take(&mut self, key: Key) -> SmallVec<SessionId, 1> {
        let sessions = self.sessions.remove(&key).unwrap_or_default();
        self.count -= sessions.len();
        sessions
    }
}

#[derive(Debug)]
struct Subscriber<C> {
    client: C,
    /// The session's keys: the inverse of [`Subscriptions::readers`].
    keys: HashSet<Key, Hash>,
    /// The value of [`Subscriptions::batches`] when the session was last sent the applied index.
    told: u64,
    /// Progress rounds since its last request.
    idle_rounds: u64,
    /// Removed inodes that the session holds and must release. They go with the next event, as their release is not
    /// urgent.
    orphans: Vec<InodeId>,
}

impl<C> Subscriber<C> {
    /// Sends an event that brings the session up to date with `batches`.
    fn catch_up(&mut self, batches: u64, event: Event, tell: &mut impl FnMut(&C, Event)) {
        self.told = batches;
        tell(
            &self.client,
            Event {
                orphans: std::mem::take(&mut self.orphans),
                ..event
            },
        );
    }
}

/// The local outcome of a session's update. It holds at the batch's end, so the session may cache it.
#[derive(Clone, Debug)]
pub struct CacheableOutcome {
    /// The session that sent the update.
    pub session: SessionId,
    /// The update's sequence and outcome.
    pub executed: Executed,
    /// The keys under which the outcome is cached.
    pub keys: Vec<Key>,
}

/// Most sessions of one connection subscribed to one group. A mount has one.
const SUBSCRIPTIONS_MAX: usize = 16;

/// Delay before idle subscribers learn of progress that invalidates none of their keys. A packet to each of them for
/// every batch would cost more than the batch.
pub const PROGRESS_PAUSE_MS: u64 = 20;

/// After this many progress rounds without a request, a subscriber is left out of most rounds. Otherwise hundreds of
/// idle mounts would take more packets than a busy one. Its next request brings it up to date.
const DORMANT_ROUNDS: u64 = 50;
/// A dormant subscriber takes part in one of this many rounds. It answers with a holding, its report of open inodes,
/// for which removals wait. So this must stay well below [`crate::orphans::HOLDING_PATIENCE_MS`].
const DORMANT_INTERVAL_ROUNDS: u64 = 150;

impl<C: Connection> Subscriptions<C> {
    /// Creates an empty table for at most `keys_max` keys over all sessions.
    #[must_use]
    pub fn new(group: GroupId, keys_max: usize) -> Subscriptions<C> {
        let (active, awaiting) = (BTreeSet::new(), BTreeSet::new());
        Subscriptions {
            group,
            subscribers: BTreeMap::new(),
            active,
            awaiting,
            batches: 0,
            readers: Readers::default(),
            keys_max,
        }
    }

    /// The number of subscribed sessions.
    #[must_use]
    pub fn subscribers(&self) -> usize {
        self.subscribers.len()
    }

    /// The number of subscribed keys, summed over all sessions.
    #[must_use]
    pub fn keys(&self) -> usize {
        self.readers.count
    }

    /// Starts a session's stream without keys, replacing any earlier stream. False if the connection has too many.
    pub fn subscribe(&mut self, session: SessionId, client: C) -> bool {
        let others = |(known, subscriber): &(&SessionId, &Subscriber<C>)| {
            **known != session && subscriber.client.number() == client.number()
        };
        if self.subscribers.iter().filter(others).count() >= SUBSCRIPTIONS_MAX {
            return false;
        }
        self.forget(session);
        let (keys, orphans) = (HashSet::default(), Vec::new());
        self.subscribers.insert(
            session,
            Subscriber {
                client,
                keys,
                told: self.batches,
                idle_rounds: 0,
                orphans,
            },
        );
        self.active.insert(session);
        true
    }

    /// Ends the streams of a connection.
    pub fn unsubscribe(&mut self, connection: u64) {
        let ended: Vec<SessionId> = self
            .subscribers
            .iter()
            .filter(|(_, subscriber)| subscriber.client.number() == connection)
            .map(|(&session, _)| session)
            .collect();
        for session in ended {
            self.forget(session);
            self.subscribers.remove(&session);
        }
    }

    /// True if the session's stream runs over that connection.
    #[must_use]
    pub fn is_subscribed(&self, session: SessionId, client: &C) -> bool {
        self.subscribers
            .get(&session)
            .is_some_and(|subscriber| subscriber.client.number() == client.number())
    }

    /// Subscribes a session to keys that it has read at `applied`; false if it has no stream on that connection. The
    /// reply must be sent after the events passed to `tell`.
    pub fn note(
        &mut self,
        session: SessionId,
        client: &C,
        keys: &[Key],
        applied: LogIndex,
        tell: &mut impl FnMut(&C, Event),
    ) -> bool {
        if !self.is_subscribed(session, client) {
            return false;
        }
        self.announce(session, keys, applied, tell);
        let Some(subscriber) = self.subscribers.get_mut(&session) else {
            return false;
        };
        if subscriber.told < self.batches {
            // Otherwise the client could not use its cache together with this newer answer.
            subscriber.catch_up(self.batches, Event::quiet(self.group, applied), tell);
        }
        true
    }

    /// Subscribes a session that has a stream to keys whose new values it may learn from another group.
    pub fn announce(&mut self, session: SessionId, keys: &[Key], applied: LogIndex, tell: &mut impl FnMut(&C, Event)) {
        // Evict before adding the keys: their reply follows the eviction's event.
        if self.readers.count + keys.len() > self.keys_max {
            self.shed(applied, tell);
        }
        let Some(subscriber) = self.subscribers.get_mut(&session) else {
            return;
        };
        self.active.insert(session);
        for &key in keys {
            if self.readers.insert(key, session) {
                subscriber.keys.insert(key);
            }
        }
    }

    /// Marks a session as active because its multi-group update was prepared here. Another group may reply, and the
    /// client can use this group's part of the reply only once this stream has caught up.
    pub fn expect(&mut self, session: SessionId) {
        if self.has_stream(session) {
            self.active.insert(session);
        }
    }

    /// Ensures that the session gets an event for the next published batch, which executed one of its updates.
    /// Whichever replica replies, the client uses its own and the kernel's caches only once this stream has reached the
    /// reply's index.
    pub fn tell_next(&mut self, session: SessionId) {
        if self.has_stream(session) {
            self.awaiting.insert(session);
        }
    }

    /// True if the session has a stream.
    #[must_use]
    pub fn has_stream(&self, session: SessionId) -> bool {
        self.subscribers.contains_key(&session)
    }

    /// Sends subscribers the applied index, their invalidated keys and, if there is room for the keys, the outcomes of
    /// their own updates. Idle subscribers without changes cost nothing. Each of the `orphans` goes to its holder.
    /// `same_content` is ascending; see [`Event::same_content`].
    pub fn publish(
        &mut self,
        header: &StateHeader,
        changed: &[Key],
        same_content: &[Key],
        orphans: &[(SessionId, InodeId)],
        learned: Vec<CacheableOutcome>,
        tell: &mut impl FnMut(&C, Event),
    ) {
        if self.subscribers.is_empty() {
            return;
        }

        // Sort the batch's news by session. An invalidation ends the subscription to its key.
        let mut invalidated: BTreeMap<SessionId, Vec<Key>> = BTreeMap::new();
        for &key in changed {
            for session in self.readers.take(key) {
                invalidated.entry(session).or_default().push(key);
            }
        }
        let mut own: BTreeMap<SessionId, Vec<CacheableOutcome>> = BTreeMap::new();
        for learned in learned {
            own.entry(learned.session).or_default().push(learned);
        }
        for (session, ino) in orphans {
            if let Some(subscriber) = self.subscribers.get_mut(session) {
                subscriber.orphans.push(*ino);
            }
        }

        self.batches += 1;
        let mut concerned = std::mem::take(&mut self.awaiting);
        concerned.extend(self.active.iter().chain(invalidated.keys()).chain(own.keys()));
        for session in &concerned {
            let Some(subscriber) = self.subscribers.get_mut(session) else {
                continue;
            };
            let invalidated = invalidated.remove(session).unwrap_or_default();
            let mut event = Event {
                invalidated,
                settled: header.settled,
                ..Event::quiet(self.group, header.applied)
            };
            for &key in &event.invalidated {
                if same_content.binary_search(&key).is_ok() {
                    // The client keeps the file's pages, so it must hear of the next write.
                    self.readers.insert(key, *session);
                    event.same_content.push(key);
                } else {
                    subscriber.keys.remove(&key);
                }
            }
            event.same_content.sort_unstable();

            for CacheableOutcome { executed, keys, .. } in own.remove(session).unwrap_or_default() {
                // Without room to subscribe its keys, the outcome could not be invalidated, so it is not sent.
                if self.readers.count + keys.len() > self.keys_max {
                    continue;
                }
                for key in keys {
                    self.readers.insert(key, *session);
                    subscriber.keys.insert(key);
                }
                event.dependencies.clone_from(&header.dependencies);
                event.executed.push(executed);
                self.active.insert(*session);
            }
            subscriber.catch_up(self.batches, event, tell);
        }
    }

    /// A progress round: sends the applied index to the subscribers that [`Subscriptions::publish`] skipped, and marks
    /// all as idle until their next request. Called `PROGRESS_PAUSE_MS` after publishing, and again for as long as it
    /// returns true: then dormant subscribers are still behind.
    pub fn tell_progress(&mut self, header: &StateHeader, tell: &mut impl FnMut(&C, Event)) -> bool {
        let active = std::mem::take(&mut self.active);
        let mut is_any_behind = false;
        for (session, subscriber) in &mut self.subscribers {
            subscriber.idle_rounds = if active.contains(session) {
                0
            } else {
                subscriber.idle_rounds + 1
            };
            if subscriber.told == self.batches {
                continue;
            }
            if subscriber.idle_rounds < DORMANT_ROUNDS || subscriber.idle_rounds.is_multiple_of(DORMANT_INTERVAL_ROUNDS)
            {
                let event = Event {
                    settled: header.settled,
                    ..Event::quiet(self.group, header.applied)
                };
                subscriber.catch_up(self.batches, event, tell);
            } else {
                is_any_behind = true;
            }
        }
        is_any_behind
    }

    /// Ends all streams and invalidates all their keys.
    pub fn end(&mut self, index: LogIndex, tell: &mut impl FnMut(&C, Event)) {
        self.readers = Readers::default();
        for Subscriber { client, orphans, .. } in std::mem::take(&mut self.subscribers).into_values() {
            tell(
                &client,
                Event {
                    invalidate_all: true,
                    orphans,
                    ..Event::quiet(self.group, index)
                },
            );
        }
    }

    /// Makes room by invalidating everything of the session with the most keys. A tenant's sessions count together.
    fn shed(&mut self, applied: LogIndex, tell: &mut impl FnMut(&C, Event)) {
        let mut tenants: BTreeMap<&str, usize> = BTreeMap::new();
        for (tenant, keys) in self
            .subscribers
            .values()
            .filter_map(|one| Some((one.client.tenant()?, one.keys.len())))
        {
            *tenants.entry(tenant).or_default() += keys;
        }
        let weight = |one: &Subscriber<C>| {
            (
                one.client.tenant().map_or(one.keys.len(), |name| tenants[name]),
                one.keys.len(),
            )
        };
        let Some((&session, _)) = self.subscribers.iter().max_by_key(|(_, subscriber)| weight(subscriber)) else {
            return;
        };
        self.invalidate_all(session, applied, tell);
    }

    /// Invalidates everything that a session has cached. Its stream then stands at `applied`.
    pub fn invalidate_all(&mut self, session: SessionId, applied: LogIndex, tell: &mut impl FnMut(&C, Event)) {
        self.forget(session);
        if let Some(subscriber) = self.subscribers.get_mut(&session) {
            let event = Event {
                invalidate_all: true,
                ..Event::quiet(self.group, applied)
            };
            tell(&subscriber.client, event);
        }
    }

    /// Drops a session's keys without an event. The caller invalidates them, or ends or restarts the stream.
    fn forget(&mut self, session: SessionId) {
        let Some(subscriber) = self.subscribers.get_mut(&session) else {
            return;
        };
        #[expect(
            clippy::iter_over_hash_type,
            reason = "the result does not depend on the order of removal"
        )]
        for key in std::mem::take(&mut subscriber.keys) {
            self.readers.remove(key, session);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::tests::Peer;

    const GROUP: GroupId = GroupId(1);
    const ONE: Peer = Peer(1);
    const TWO: Peer = Peer(2);

    /// What each client was told: index, keys, and whether all of them.
    type Told = Vec<(u64, u64, Vec<Key>, bool)>;

    fn teller(told: &mut Told) -> impl FnMut(&Peer, Event) {
        |client, event| told.push((client.0, event.index.0, event.invalidated, event.invalidate_all))
    }

    fn note(subscriptions: &mut Subscriptions<Peer>, session: u64, client: Peer, keys: &[Key]) -> Told {
        let mut told = Told::new();
        subscriptions.note(SessionId(session), &client, keys, LogIndex(5), &mut teller(&mut told));
        told
    }

    fn publish(subscriptions: &mut Subscriptions<Peer>, index: u64, changed: &[Key]) -> Told {
        let mut told = Told::new();
        let header = StateHeader {
            applied: LogIndex(index),
            ..StateHeader::default()
        };
        subscriptions.publish(&header, changed, &[], &[], Vec::new(), &mut teller(&mut told));
        told
    }

    #[test]
    fn file_with_the_same_content_stays_subscribed() {
        let mut subscriptions = Subscriptions::new(GROUP, 100);
        subscriptions.subscribe(SessionId(1), ONE);
        note(&mut subscriptions, 1, ONE, &[Key(7), Key(8)]);

        let mut told = Vec::new();
        let mut tell = |_: &Peer, event: Event| told.push((event.invalidated.len(), event.same_content));
        subscriptions.publish(
            &StateHeader::default(),
            &[Key(7), Key(8)],
            &[Key(7)],
            &[],
            Vec::new(),
            &mut tell,
        );
        assert_eq!(told, [(2, vec![Key(7)])]);

        let told = publish(&mut subscriptions, 2, &[Key(7), Key(8)]);
        assert_eq!(told, [(1, 2, vec![Key(7)], false)]);
        assert_eq!(subscriptions.keys(), 0);
    }

    #[test]
    fn subscriber_gets_one_invalidation_and_every_index() {
        let mut subscriptions = Subscriptions::new(GROUP, 100);
        subscriptions.subscribe(SessionId(1), ONE);
        subscriptions.subscribe(SessionId(2), TWO);
        note(&mut subscriptions, 1, ONE, &[Key(7), Key(8)]);
        let told = publish(&mut subscriptions, 1, &[Key(7), Key(9), Key(7)]);
        assert_eq!(told, [(1, 1, vec![Key(7)], false), (2, 1, vec![], false)]);
        assert_eq!(
            publish(&mut subscriptions, 2, &[Key(7)]),
            [(1, 2, vec![], false), (2, 2, vec![], false)]
        );
        assert_eq!(subscriptions.keys(), 1);
    }

    #[test]
    fn subscriber_that_asks_nothing_hears_of_progress_now_and_then() {
        let mut subscriptions = Subscriptions::new(GROUP, 100);
        subscriptions.subscribe(SessionId(1), ONE);
        subscriptions.subscribe(SessionId(2), TWO);
        note(&mut subscriptions, 1, ONE, &[Key(7)]);
        let progress = |subscriptions: &mut Subscriptions<Peer>, index: u64| {
            let mut told = Told::new();
            let header = StateHeader {
                applied: LogIndex(index),
                ..StateHeader::default()
            };
            subscriptions.tell_progress(&header, &mut teller(&mut told));
            told
        };
        assert_eq!(progress(&mut subscriptions, 1), []);
        assert_eq!(publish(&mut subscriptions, 2, &[]), []);
        // An invalidation is sent at once, and brings the subscriber up to date.
        assert_eq!(publish(&mut subscriptions, 3, &[Key(7)]), [(1, 3, vec![Key(7)], false)]);
        assert_eq!(progress(&mut subscriptions, 3), [(2, 3, vec![], false)]);
        assert_eq!(progress(&mut subscriptions, 3), []);
        // A subscriber that reads catches up before the answer, and then gets every batch's event.
        publish(&mut subscriptions, 4, &[]);
        let mut told = Told::new();
        subscriptions.note(SessionId(2), &TWO, &[Key(8)], LogIndex(4), &mut teller(&mut told));
        assert_eq!(told, [(2, 4, vec![], false)]);
        assert_eq!(publish(&mut subscriptions, 5, &[]), [(2, 5, vec![], false)]);
    }

    #[test]
    fn dormant_subscriber_gets_few_events_but_misses_nothing() {
        let mut subscriptions = Subscriptions::new(GROUP, 100);
        subscriptions.subscribe(SessionId(1), ONE);
        note(&mut subscriptions, 1, ONE, &[Key(7)]);
        let header = |index| StateHeader {
            applied: LogIndex(index),
            ..StateHeader::default()
        };
        let mut told = Told::new();
        for index in 1..=1010 {
            told.extend(publish(&mut subscriptions, index, &[]));
            subscriptions.tell_progress(&header(index), &mut teller(&mut told));
        }
        while subscriptions.tell_progress(&header(1010), &mut teller(&mut told)) {}
        assert_eq!(told.len() as u64, DORMANT_ROUNDS + 1000 / DORMANT_INTERVAL_ROUNDS + 1);
        assert_eq!(told.last(), Some(&(1, 1010, vec![], false)));
        assert_eq!(
            publish(&mut subscriptions, 1011, &[Key(7)]),
            [(1, 1011, vec![Key(7)], false)]
        );
    }

    #[test]
    fn executed_update_notifies_its_session_of_that_step_only() {
        let mut subscriptions = Subscriptions::new(GROUP, 100);
        subscriptions.subscribe(SessionId(1), ONE);
        subscriptions.subscribe(SessionId(2), TWO);
        subscriptions.tell_progress(
            &StateHeader {
                applied: LogIndex(1),
                ..StateHeader::default()
            },
            &mut |_, _| {},
        );
        subscriptions.tell_next(SessionId(2));
        assert_eq!(publish(&mut subscriptions, 2, &[]), [(2, 2, vec![], false)]);
        assert_eq!(publish(&mut subscriptions, 3, &[]), []);
    }

    #[test]
    fn orphans_are_reported_once_with_the_next_event() {
        let mut subscriptions = Subscriptions::new(GROUP, 100);
        subscriptions.subscribe(SessionId(1), ONE);
        let header = |index| StateHeader {
            applied: LogIndex(index),
            ..StateHeader::default()
        };
        let mut told = Vec::new();
        let mut tell = |_: &Peer, event: Event| told.push((event.index.0, event.orphans));
        subscriptions.tell_progress(&header(1), &mut tell);
        for (index, orphan) in [(2, 8), (3, 9)] {
            subscriptions.publish(
                &header(index),
                &[],
                &[],
                &[(SessionId(1), InodeId(orphan)), (SessionId(2), InodeId(1))],
                Vec::new(),
                &mut tell,
            );
        }
        subscriptions.tell_progress(&header(3), &mut tell);
        subscriptions.publish(
            &header(4),
            &[],
            &[],
            &[(SessionId(1), InodeId(10))],
            Vec::new(),
            &mut tell,
        );
        subscriptions.note(SessionId(1), &ONE, &[], LogIndex(4), &mut tell);
        subscriptions.publish(
            &header(5),
            &[],
            &[],
            &[(SessionId(1), InodeId(11))],
            Vec::new(),
            &mut tell,
        );
        subscriptions.tell_progress(&header(5), &mut tell);
        assert_eq!(
            told,
            [
                (3, vec![InodeId(8), InodeId(9)]),
                (4, vec![InodeId(10)]),
                (5, vec![InodeId(11)])
            ]
        );
    }

    #[test]
    fn ordered_update_notifies_its_session_at_once() {
        let mut subscriptions = Subscriptions::new(GROUP, 100);
        subscriptions.subscribe(SessionId(1), ONE);
        subscriptions.subscribe(SessionId(2), TWO);
        let header = StateHeader {
            applied: LogIndex(1),
            ..StateHeader::default()
        };
        subscriptions.tell_progress(&header, &mut |_, _| {});
        subscriptions.expect(SessionId(2));
        assert_eq!(publish(&mut subscriptions, 2, &[]), [(2, 2, vec![], false)]);
    }

    #[test]
    fn session_is_noted_only_through_the_connection_that_subscribed() {
        let mut subscriptions = Subscriptions::new(GROUP, 100);
        subscriptions.subscribe(SessionId(1), ONE);
        note(&mut subscriptions, 1, TWO, &[Key(7)]);
        assert_eq!(subscriptions.keys(), 0);
        note(&mut subscriptions, 1, ONE, &[Key(7)]);
        subscriptions.unsubscribe(TWO.0);
        assert_eq!((subscriptions.keys(), subscriptions.subscribers()), (1, 1));
        subscriptions.unsubscribe(ONE.0);
        assert_eq!((subscriptions.keys(), subscriptions.subscribers()), (0, 0));
    }

    #[test]
    fn session_limit_per_connection_allows_resubscribing() {
        let mut subscriptions = Subscriptions::new(GROUP, 100);
        let last = SUBSCRIPTIONS_MAX as u64;
        assert!((0..last).all(|session| subscriptions.subscribe(SessionId(session), ONE)));
        assert!(!subscriptions.subscribe(SessionId(last), ONE));
        assert!(subscriptions.subscribe(SessionId(0), ONE) && subscriptions.subscribe(SessionId(last), TWO));
        note(&mut subscriptions, 0, ONE, &[Key(1), Key(2)]);
        note(&mut subscriptions, last, TWO, &[Key(1)]);
        subscriptions.unsubscribe(ONE.0);
        assert_eq!((subscriptions.subscribers(), subscriptions.keys()), (1, 1));
    }

    #[test]
    fn key_limit_makes_the_largest_session_drop_its_cache() {
        let mut subscriptions = Subscriptions::new(GROUP, 10);
        subscriptions.subscribe(SessionId(1), ONE);
        subscriptions.subscribe(SessionId(2), TWO);
        assert_eq!(note(&mut subscriptions, 2, TWO, &[Key(1)]), []);
        let told: Told = (0..10)
            .flat_map(|key| note(&mut subscriptions, 1, ONE, &[Key(key)]))
            .collect();
        assert_eq!(told, [(1, 5, vec![], true)]);
        // The key whose reply follows the eviction's event stays subscribed.
        let told = publish(&mut subscriptions, 6, &[Key(9), Key(0)]);
        assert_eq!(told, [(1, 6, vec![Key(9)], false), (2, 6, vec![], false)]);
    }

    #[test]
    fn key_limit_counts_the_sessions_of_a_tenant_together() {
        let mut subscriptions = Subscriptions::new(GROUP, 10);
        subscriptions.subscribe(SessionId(1), ONE);
        note(&mut subscriptions, 1, ONE, &[Key(1), Key(2), Key(3)]);
        for session in 1000..1020 {
            subscriptions.subscribe(SessionId(session), Peer(session));
            note(&mut subscriptions, session, Peer(session), &[Key(9)]);
        }
        assert!(subscriptions.keys() <= 10);
        assert_eq!(
            publish(&mut subscriptions, 6, &[Key(1)])[0],
            (1, 6, vec![Key(1)], false)
        );
    }
}
