//! The client's vector clock and the positions of its invalidation streams.
//!
//! The rule that makes caching causal: a group's entries may be served only while the group's stream has reached the
//! highest index that this client has seen of the group. Both are single numbers, so the check costs two loads.
//!
//! A *stream* is the sequence of invalidations that one replica sends in log order; its *position* is the log index up
//! to which the client has applied them.
//!
//! Multi-group updates need a second rule. Each group first *prepares* such an update in its log, and executes it
//! later. The client may see the update's *effect* in one group while another has only prepared it, and has therefore
//! sent no invalidation. That group's older entries would contradict what the client has seen. So only entries that
//! were requested since then may be served (the *floor*), until the stream reports the update as *settled*: executed
//! there too. For example, whoever has seen the new name of a rename between groups must not find the old one cached.
//!
//! The client knows which keys its own updates change, and drops just those. So there are two floors. Serving an entry
//! is limited only by *foreign* effects, those of other clients. Caching a reply is limited by all effects, because a
//! reply to an older request could bring a dropped key back. Callers record [`Progress::effects`] with each request.

use std::sync::atomic::{AtomicU64, Ordering};

use multicast::ids::{GroupId, LogIndex, SessionId, VectorClock};
use multicast::{Elsewhere, Moment};
use parking_lot::Mutex;

use crate::append_only_map::AppendOnlyMap;

/// The clock and the stream positions of one client.
#[derive(Debug)]
pub struct Progress {
    session: SessionId,
    groups: AppendOnlyMap<GroupId, GroupProgress>,
    /// The parts of the clock that are passed on as received: effects, and components of unknown groups.
    forwarded: Mutex<VectorClock>,
    /// The latest [`Moment`] of history seen. It is only passed on with requests, and has no part in the rules above.
    moment: AtomicU64,
}

#[derive(Debug, Default)]
struct GroupProgress {
    /// The group's component of the clock: the highest log index that the client has seen.
    seen: AtomicU64,
    /// Stream position plus one; zero is "no stream".
    position: AtomicU64,
    /// Incremented to invalidate all entries of the group: those of an earlier epoch are never served.
    epoch: AtomicU64,
    /// Incremented when a stream begins or ends, so that late messages of an earlier stream are ignored.
    stream: AtomicU64,
    /// All updates prepared up to this index have executed at or before the current stream's position.
    settled: AtomicU64,
    /// The client may have seen, in other groups, the effects of multi-group updates prepared here up to this index.
    /// Tracked separately because the stream does not report prepared updates.
    effects: AtomicU64,
    /// As `effects`, but only for other clients' updates. For its own updates the client drops just the changed keys.
    foreign: AtomicU64,
}

/// A generation of a group's cache entries. Only entries of the current epoch are valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Epoch(u64);

/// The condition that a group's cache entries must meet to be served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usable {
    /// The entry must be of this epoch.
    pub epoch: Epoch,
    /// The entry must have been requested with [`Progress::effects`] at least this high. Other entries may predate an
    /// effect that the client has seen. Zero once the stream has passed that update's execution and invalidated its
    /// keys.
    pub floor: LogIndex,
}

/// One stream of one group, from its beginning to its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamId(u64);

impl Progress {
    /// A clock at zero for these groups. Effects of `session` itself do not make cached entries unusable.
    pub fn new(session: SessionId, groups: impl IntoIterator<Item = GroupId>) -> Progress {
        let groups = groups.into_iter().map(|id| (id, GroupProgress::default())).collect();
        Progress {
            session,
            groups,
            forwarded: Mutex::default(),
            moment: AtomicU64::new(0),
        }
    }

    /// Starts tracking a group, from the clock components already received for it.
    pub fn add_group(&self, id: GroupId) {
        // Held until the group is added: a thread that found the group unknown waits for this lock and checks again.
        let forwarded = self.forwarded.lock();
        let group = GroupProgress {
            seen: AtomicU64::new(forwarded.index(id).0),
            effects: AtomicU64::new(forwarded.effects(id).0),
            foreign: AtomicU64::new(forwarded.effects_beside(id, self.session).0),
            ..GroupProgress::default()
        };
        self.groups.add(id, group);
    }

    fn group(&self, id: GroupId) -> Option<&GroupProgress> {
        self.groups.get(&id)
    }

    /// The condition that entries of `group` must meet to be served now; `None` if none may be. Call it before the
    /// lookup: an entry found afterwards has survived every invalidation up to the index seen at this call.
    #[must_use]
    pub fn usable(&self, group: GroupId) -> Option<Usable> {
        let group = self.group(group)?;
        let seen = group.seen.load(Ordering::Acquire);
        let foreign = group.foreign.load(Ordering::Acquire);
        let epoch = Epoch(group.epoch.load(Ordering::Acquire));
        let is_settled = foreign <= group.settled.load(Ordering::Acquire);
        let floor = if is_settled { LogIndex::ZERO } else { LogIndex(foreign) };
        // `position` is stored plus one, so this means that a stream exists and has reached `seen`.
        (group.position.load(Ordering::Acquire) > seen).then_some(Usable { epoch, floor })
    }

    /// The current stream's epoch and position.
    #[must_use]
    pub fn stream(&self, group: GroupId) -> Option<(Epoch, LogIndex)> {
        let group = self.group(group)?;
        let epoch = group.epoch.load(Ordering::Acquire);
        let position = group.position.load(Ordering::Acquire);
        Some((Epoch(epoch), LogIndex(position.checked_sub(1)?)))
    }

    /// True if `stream` has begun and not ended. Callers that rely on it must exclude concurrent begins and ends.
    #[must_use]
    pub fn is_current(&self, group: GroupId, stream: StreamId) -> bool {
        self.group(group)
            .is_some_and(|group| group.stream.load(Ordering::Acquire) == stream.0)
    }

    /// Starts a stream that carries every invalidation from `position` on. Older entries become invalid.
    pub fn begin_stream(&self, group: GroupId, position: LogIndex) -> StreamId {
        let Some(group) = self.group(group) else {
            return StreamId(0);
        };
        group.position.store(0, Ordering::Release);
        group.settled.store(0, Ordering::Release);
        group.epoch.fetch_add(1, Ordering::AcqRel);
        let stream = group.stream.fetch_add(1, Ordering::AcqRel) + 1;
        group.position.store(position.0 + 1, Ordering::Release);
        StreamId(stream)
    }

    /// Ends the stream, which invalidates all entries of the group.
    pub fn end_stream(&self, group: GroupId) {
        if let Some(group) = self.group(group) {
            group.position.store(0, Ordering::Release);
            group.settled.store(0, Ordering::Release);
            group.epoch.fetch_add(1, Ordering::AcqRel);
            group.stream.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Invalidates all entries of the group; the stream continues.
    pub fn void(&self, group: GroupId) {
        if let Some(group) = self.group(group) {
            group.epoch.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Records that every invalidation up to `position` has been applied.
    pub fn advance_stream(&self, group: GroupId, position: LogIndex) {
        if let Some(group) = self.group(group) {
            group.position.fetch_max(position.0 + 1, Ordering::AcqRel);
        }
    }

    /// Advances the clock of `group` to at least `index`.
    pub fn see(&self, group: GroupId, index: LogIndex) {
        if let Some(known) = self.group(group) {
            known.seen.fetch_max(index.0, Ordering::AcqRel);
            return;
        }
        // Check again under the lock, which `add_group` holds while it adds a group.
        let mut forwarded = self.forwarded.lock();
        match self.group(group) {
            Some(known) => _ = known.seen.fetch_max(index.0, Ordering::AcqRel),
            None => _ = forwarded.advance(group, index),
        }
    }

    /// Sets the clock of `group` back to `index`, because a forced membership change has discarded the later log
    /// entries. No reply may be applied meanwhile.
    pub(crate) fn rewind(&self, group: GroupId, index: LogIndex) {
        self.forwarded.lock().clip(group, index);
        let Some(group) = self.group(group) else { return };
        for component in [&group.seen, &group.effects, &group.foreign] {
            component.fetch_min(index.0, Ordering::AcqRel);
        }
    }

    /// The part of [`Progress::depend`] that must run before a reply becomes visible in the cache: a reader that finds
    /// it must not also find entries older than its dependencies. Results of this client's updates stay usable.
    pub fn see_causes(&self, dependencies: &VectorClock) {
        self.moment.fetch_max(dependencies.moment().0, Ordering::AcqRel);
        for (id, index) in dependencies.iter() {
            self.see(id, index);
        }
        for (id, _) in dependencies.iter_effects() {
            self.forwarded.lock().merge_effects(dependencies, id);
            if let Some(group) = self.group(id) {
                let others = dependencies.effects_beside(id, self.session);
                group.foreign.fetch_max(others.0, Ordering::AcqRel);
            }
        }
    }

    /// Records that all updates prepared up to `index` have executed at the current stream's position, so every entry
    /// that is still valid reflects them.
    pub fn settle(&self, group: GroupId, index: LogIndex) {
        if let Some(group) = self.group(group) {
            group.settled.fetch_max(index.0, Ordering::AcqRel);
        }
    }

    /// Merges a reply's dependencies into the clock.
    ///
    /// If the reply shows effects of updates that another group has prepared, that group's entries may predate them:
    /// until its stream has passed those updates, only entries requested from now on are served. Returns the groups for
    /// which the reply may also show this client's unanswered updates; the caller must drop the keys that they change.
    #[must_use]
    pub fn depend(&self, dependencies: &VectorClock) -> Vec<GroupId> {
        let mut shown = Vec::new();
        self.moment.fetch_max(dependencies.moment().0, Ordering::AcqRel);
        for (id, index) in dependencies.iter() {
            self.see(id, index);
        }
        // Merge before raising the floor, so that every request sent afterwards carries these effects.
        if dependencies.iter_effects().next().is_some() {
            let mut forwarded = self.forwarded.lock();
            for (id, _) in dependencies.iter_effects() {
                forwarded.merge_effects(dependencies, id);
            }
        }
        for (id, index) in dependencies.iter_effects() {
            let Some(group) = self.group(id) else { continue };
            let others = dependencies.effects_beside(id, self.session);
            let is_known = index.0 <= group.effects.fetch_max(index.0, Ordering::AcqRel);
            // A clock keeps only the newest effect, and the newest of any other session. If the client did not know of
            // the newest, it has dropped no keys for it, and must treat it as foreign even if it is its own.
            let foreign = if is_known { others } else { index };
            group.foreign.fetch_max(foreign.0, Ordering::AcqRel);

            // A known effect may hide older, unanswered updates of this client, unless the stream has settled them.
            if foreign < index && group.settled.load(Ordering::Acquire) < index.0 {
                shown.push(id);
            }
        }
        shown
    }

    /// Records that this client's update, answered by another group, will execute in `own.group`. The caller must drop
    /// the keys that it changes there; [`Progress::depend`] handles the reply's other dependencies.
    pub fn see_own(&self, own: &Elsewhere) {
        if let Some(group) = self.group(own.group) {
            self.forwarded
                .lock()
                .advance_effects(own.group, own.index, self.session);
            group.effects.fetch_max(own.index.0, Ordering::AcqRel);
            group.seen.fetch_max(own.index.0, Ordering::AcqRel);
        }
    }

    /// The lowest [`Progress::effects`] with which a request must have been sent for its reply to be cached.
    #[must_use]
    pub fn floor(&self, group: GroupId) -> LogIndex {
        let Some(group) = self.group(group) else {
            return LogIndex::ZERO;
        };
        let effects = group.effects.load(Ordering::Acquire);
        if effects <= group.settled.load(Ordering::Acquire) {
            LogIndex::ZERO
        } else {
            LogIndex(effects)
        }
    }

    /// Commands that `group` has prepared up to the returned index may have been seen executed elsewhere.
    #[must_use]
    pub fn effects(&self, group: GroupId) -> LogIndex {
        LogIndex(
            self.group(group)
                .map_or(0, |group| group.effects.load(Ordering::Acquire)),
        )
    }

    /// The highest log index of `group` that this client has seen.
    #[must_use]
    pub fn seen(&self, group: GroupId) -> LogIndex {
        LogIndex(self.group(group).map_or(0, |group| group.seen.load(Ordering::Acquire)))
    }

    /// The client's current vector clock.
    #[must_use]
    pub fn clock(&self) -> VectorClock {
        let mut clock = self.forwarded.lock().clone();
        for (id, group) in self.groups.iter() {
            let seen = group.seen.load(Ordering::Acquire);
            clock.advance(*id, LogIndex(seen));
        }
        clock.advance_moment(Moment(self.moment.load(Ordering::Acquire)));
        clock
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const G: GroupId = GroupId(3);
    const OWN: SessionId = SessionId(5);
    const OTHER: SessionId = SessionId(6);

    #[test]
    fn usable_only_with_a_stream_that_reached_the_clock() {
        let progress = Progress::new(OWN, [GroupId(0), G]);
        assert_eq!(progress.usable(G), None, "no stream");
        let first = progress.begin_stream(G, LogIndex(0));
        let epoch = progress.usable(G).unwrap();
        progress.see(G, LogIndex(5));
        assert_eq!(progress.usable(G), None, "behind");
        progress.advance_stream(G, LogIndex(4));
        assert_eq!(progress.usable(G), None, "still behind");
        progress.advance_stream(G, LogIndex(5));
        assert_eq!(progress.usable(G), Some(epoch));
        progress.void(G);
        assert_ne!(progress.usable(G), Some(epoch));
        assert!(
            progress.is_current(G, first),
            "the entries are invalid, but the stream continues"
        );
        progress.end_stream(G);
        assert_eq!(progress.usable(G), None);
        assert!(!progress.is_current(G, first));
        let second = progress.begin_stream(G, LogIndex(0));
        assert!(progress.is_current(G, second) && !progress.is_current(G, first));
        progress.end_stream(G);
        assert_eq!(progress.usable(GroupId(9)), None, "unknown group");
    }

    #[test]
    fn foreign_effect_suspends_cache_until_stream_passes_it() {
        let progress = Progress::new(OWN, [GroupId(0), G]);
        progress.begin_stream(G, LogIndex(10));
        let before = progress.usable(G).unwrap();
        assert_eq!(before.floor, LogIndex::ZERO);
        assert!(progress.depend(&[(G, LogIndex(6))].into_iter().collect()).is_empty());
        assert_eq!(progress.usable(G), Some(before), "an index is not an effect");
        let mut dependencies = VectorClock::new();
        dependencies.advance_effects(G, LogIndex(7), OTHER);
        assert!(progress.depend(&dependencies).is_empty());
        let after = progress.usable(G).unwrap();
        assert_eq!((after.epoch, after.floor), (before.epoch, LogIndex(7)));
        assert_eq!(
            (progress.effects(G), progress.effects(GroupId(0))),
            (LogIndex(7), LogIndex(0))
        );
        assert!(progress.depend(&dependencies).is_empty());
        assert_eq!(progress.usable(G), Some(after), "no news");
        assert_eq!(progress.seen(G), LogIndex(7));
        assert_eq!(progress.clock(), shows(&[(7, OTHER)]));
        progress.settle(G, LogIndex(6));
        assert_eq!(progress.usable(G), Some(after), "not yet");
        progress.settle(G, LogIndex(7));
        assert_eq!(progress.usable(G), Some(before), "the changes were reported meanwhile");
    }

    /// Dependencies on these effects, each with its session.
    fn shows(effects: &[(u64, SessionId)]) -> VectorClock {
        let mut dependencies = VectorClock::new();
        effects
            .iter()
            .for_each(|&(index, by)| dependencies.advance_effects(G, LogIndex(index), by));
        dependencies
    }

    #[test]
    fn own_update_keeps_cache_unless_reply_shows_other_effects() {
        let progress = Progress::new(OWN, [G]);
        progress.begin_stream(G, LogIndex(10));
        assert!(progress.depend(&shows(&[(4, OTHER)])).is_empty());
        let before = progress.usable(G).unwrap();
        progress.see_own(&Elsewhere {
            group: G,
            index: LogIndex(7),
        });
        let _ = progress.depend(&shows(&[(4, OTHER), (7, OWN)]));
        assert_eq!((progress.usable(G), progress.effects(G)), (Some(before), LogIndex(7)));
        for (effects, floor) in [([(7, OWN), (6, OTHER)], 6), ([(7, OWN), (8, OTHER)], 8)] {
            let _ = progress.depend(&shows(&effects));
            assert_eq!(progress.usable(G).unwrap().floor, LogIndex(floor));
        }
        let _ = progress.depend(&shows(&[(9, OWN)]));
        assert_eq!(
            progress.usable(G).unwrap().floor,
            LogIndex(9),
            "no reply has reported the effect"
        );
    }

    #[test]
    fn own_update_hides_nothing_that_came_before_it() {
        let progress = Progress::new(OWN, [G]);
        progress.begin_stream(G, LogIndex(10));
        progress.see_own(&Elsewhere {
            group: G,
            index: LogIndex(7),
        });
        assert_eq!(
            progress.depend(&shows(&[(7, OWN)])),
            [G],
            "of older own ones it cannot be known"
        );
        assert_eq!(progress.usable(G).unwrap().floor, LogIndex::ZERO);
        let _ = progress.depend(&shows(&[(7, OWN), (5, OTHER)]));
        assert_eq!(progress.usable(G).unwrap().floor, LogIndex(5));
        assert_eq!(
            progress.clock(),
            shows(&[(7, OWN), (5, OTHER)]),
            "the clock must carry both effects"
        );
        progress.settle(G, LogIndex(7));
        assert!(
            progress.depend(&shows(&[(7, OWN)])).is_empty(),
            "the changes were reported meanwhile"
        );
    }

    #[test]
    fn passed_effect_invalidates_nothing_until_stream_ends() {
        let progress = Progress::new(OWN, [G]);
        progress.begin_stream(G, LogIndex(10));
        progress.settle(G, LogIndex(10));
        let before = progress.usable(G).unwrap();
        let mut dependencies = VectorClock::new();
        dependencies.advance_effects(G, LogIndex(9), OTHER);
        assert!(progress.depend(&dependencies).is_empty());
        assert_eq!((progress.usable(G), progress.floor(G)), (Some(before), LogIndex(0)));
        assert_eq!(progress.effects(G), LogIndex(9), "requests must carry the effect");
        progress.end_stream(G);
        progress.begin_stream(G, LogIndex(9));
        assert_eq!(progress.floor(G), LogIndex(9));
    }

    #[test]
    fn clock_hands_on_unknown_groups() {
        let progress = Progress::new(OWN, [G]);
        let other = [(G, LogIndex(2)), (GroupId(9), LogIndex(7))].into_iter().collect();
        assert!(progress.depend(&other).is_empty());
        progress.see(G, LogIndex(1));
        assert_eq!(progress.clock(), other);
        assert_eq!(progress.seen(G), LogIndex(2));
    }

    #[test]
    fn added_group_starts_at_its_reported_position() {
        let progress = Progress::new(OWN, [GroupId(0)]);
        let _ = progress.depend(&shows(&[(4, OTHER), (7, OWN)]));
        progress.see(G, LogIndex(9));
        let before = progress.clock();
        progress.add_group(G);
        assert_eq!(
            (progress.clock(), progress.seen(G), progress.effects(G)),
            (before, LogIndex(9), LogIndex(7))
        );
        progress.begin_stream(G, LogIndex(8));
        assert_eq!(progress.usable(G), None, "the stream is behind an observed effect");
        progress.advance_stream(G, LogIndex(9));
        assert_eq!(progress.usable(G).unwrap().floor, LogIndex(4));
    }
}
