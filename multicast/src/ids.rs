//! Identities that every crate shares. Each is a newtype: an index of one kind never passes for another.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::by_group::ByGroup;
use crate::moment::Moment;

/// A replica group: the replicas that order and hold one part of the namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct GroupId(pub u16);

impl GroupId {
    /// The group that holds the root directory.
    pub const GLOBAL: GroupId = GroupId(0);
    /// No group has this number. A vector clock stores its [`Moment`], the logical time that all groups share, under
    /// it. So clients of older releases, which know no moments, pass the moment on like any other component.
    pub const RESERVED: GroupId = GroupId(u16::MAX);
}

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "g{}", self.0)
    }
}

/// One replica of a group: the number of the node that hosts it. The [`Incarnation`] identifies the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ReplicaId(pub u32);

impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "r{}", self.0)
    }
}

/// Identifies the disk that holds a replica. A replica whose disk was lost comes back with another incarnation, and so
/// is another member: it has forgotten its promises, and must not be mistaken for the member that gave them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Incarnation(pub u64);

impl Incarnation {
    /// A disk that was formatted when the group was founded. All later ones are drawn at random, and are not zero.
    pub const GENESIS: Incarnation = Incarnation(0);
}

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

/// A group's feature level, which determines the records that its log may hold and their effects. Every member's
/// program must know it. It is replicated state, raised by a record, so that different program versions execute one log
/// identically. [`crate::levels`] lists them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Level(pub u16);

impl Default for Level {
    fn default() -> Self {
        Level::FIRST
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// A Paxos round. Totally ordered; durable before it is answered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Ballot {
    /// The round; higher wins.
    pub round: u64,
    /// Breaks ties between voters that chose the same round. `None` only in a ballot that nobody leads: the one before
    /// the first, and those of [`Ballot::before_force`].
    pub owner: Option<ReplicaId>,
}

impl Ballot {
    /// Rounds that a forced ballot skips, to exceed anything that the lost voters may have promised.
    pub(crate) const FORCED_ROUNDS: u64 = 1 << 40;

    /// How many forces precede a ballot of this round. A *force* continues a group without its quorum.
    #[must_use]
    pub fn forces_before(round: u64) -> u64 {
        round / Ballot::FORCED_ROUNDS
    }

    /// A ballot above all that precede the group's force of this number, and below all that follow it.
    #[must_use]
    pub fn before_force(number: u64) -> Ballot {
        Ballot {
            round: number.saturating_mul(Ballot::FORCED_ROUNDS),
            owner: None,
        }
    }
}

/// A slot in one group's log, from 1, dense. Zero is "before the first entry".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LogIndex(pub u64);

impl LogIndex {
    /// Before the first entry.
    pub const ZERO: LogIndex = LogIndex(0);

    /// The slot after this one.
    #[must_use]
    pub fn next(self) -> LogIndex {
        LogIndex(self.0.saturating_add(1))
    }
}

impl fmt::Display for LogIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// The part of a group's history between two *forces*, by which an operator continues a group without its quorum. A
/// force may discard the last entries and give their indexes to others, so an index identifies an entry only together
/// with its generation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Generation {
    /// How often the group has been forced.
    pub number: u64,
    /// The index of its first entry. Zero if the group's level was too low to record that.
    pub first: LogIndex,
}

impl Generation {
    /// The first index at which this log may differ from the log of the generation numbered `other`; `None` unless that
    /// generation is older.
    #[must_use]
    pub fn fork_from(self, other: u64) -> Option<LogIndex> {
        match self.number.saturating_sub(other) {
            0 => None,
            1 => Some(self.first),
            // The first indexes of the generations in between are unknown, so any entry may differ.
            _ => Some(LogIndex::ZERO),
        }
    }
}

/// A group's proposal for a command's place in the order (Skeen 1985); the final one is the maximum over destinations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Timestamp(pub u64);

/// A client's session: drawn at random by the client (64 bits), registered in a group by a logged command before use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SessionId(pub u64);

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Identifies a command for exactly-once execution: its session and the session's own counter, from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CommandId {
    /// The session that submitted the command.
    pub session: SessionId,
    /// The command's number within the session, counted over all groups.
    pub sequence: u64,
}

impl fmt::Display for CommandId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.session, self.sequence)
    }
}

/// A vector clock's components. A command's clock usually names few groups and is copied, sent and dropped with the
/// command, so a few components are stored inline.
type Components<V> = ByGroup<V, 3>;

/// What a client or a state has seen: a log index for each group. A missing group stands for index zero.
///
/// For each group the clock also tracks *effects*: the newest multi-group command that the group has committed and
/// whose effect was seen in another group. A reader with this clock must not read past that command's keys there.
/// Commands that are logged but not yet executed anywhere block no reader. The clock also records that command's
/// session and the newest effect of any other session, because a client knows what its own commands changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VectorClock {
    seen: Components<LogIndex>,
    effects: Components<Effect>,
}

/// The newest effect, its session, and the newest effect of any other session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Effect {
    index: LogIndex,
    by: SessionId,
    others: LogIndex,
}

impl Effect {
    /// The newest effect of any session but `session`.
    fn beside(&self, session: SessionId) -> LogIndex {
        if self.by == session { self.others } else { self.index }
    }

    /// Merges so that `beside` returns, for each session, the maximum over both inputs.
    fn merge(&self, other: &Effect) -> Effect {
        // A group commits one command per index; for clocks that claim otherwise the result is unspecified.
        let (newer, older) = if (self.index, self.by) >= (other.index, other.by) {
            (self, other)
        } else {
            (other, self)
        };
        Effect {
            others: newer.others.max(older.beside(newer.by)),
            ..*newer
        }
    }
}

impl VectorClock {
    /// A clock that has seen nothing.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// How far this clock has seen `group`'s log.
    #[must_use]
    pub fn index(&self, group: GroupId) -> LogIndex {
        self.seen.get(group).copied().unwrap_or(LogIndex::ZERO)
    }

    /// The latest moment that this clock has seen.
    #[must_use]
    pub fn moment(&self) -> Moment {
        Moment(self.index(GroupId::RESERVED).0)
    }

    /// Notes that a moment has been seen; never goes back.
    pub fn advance_moment(&mut self, moment: Moment) {
        raise(&mut self.seen, GroupId::RESERVED, LogIndex(moment.0));
    }

    /// Forgets moments after `latest`.
    pub fn limit_moment(&mut self, latest: Moment) {
        self.clip(GroupId::RESERVED, LogIndex(latest.0));
    }

    /// Commands prepared in `group` up to here may have been seen executed elsewhere.
    #[must_use]
    pub fn effects(&self, group: GroupId) -> LogIndex {
        self.effects.get(group).map_or(LogIndex::ZERO, |effect| effect.index)
    }

    /// Like [`VectorClock::effects`], ignoring the commands of `session`.
    #[must_use]
    pub fn effects_beside(&self, group: GroupId, session: SessionId) -> LogIndex {
        self.effects
            .get(group)
            .map_or(LogIndex::ZERO, |effect| effect.beside(session))
    }

    /// Notes that `group`'s log has been seen up to `index`; never goes back. True if the clock advanced.
    pub fn advance(&mut self, group: GroupId, index: LogIndex) -> bool {
        raise(&mut self.seen, group, index)
    }

    /// Notes that the effect of a command of that session which `group` committed at `index` has been seen elsewhere.
    pub fn advance_effects(&mut self, group: GroupId, index: LogIndex, by: SessionId) {
        self.merge_effect(
            group,
            &Effect {
                index,
                by,
                others: LogIndex::ZERO,
            },
        );
    }

    fn merge_effect(&mut self, group: GroupId, effect: &Effect) {
        if effect.index == LogIndex::ZERO {
            return;
        }
        match self.effects.get_mut(group) {
            Some(known) => *known = known.merge(effect),
            None => self.effects.insert(group, *effect),
        }
        raise(&mut self.seen, group, effect.index);
    }

    /// Merges the effects that `other` records for `group`.
    pub fn merge_effects(&mut self, other: &VectorClock, group: GroupId) {
        if let Some(effect) = other.effects.get(group) {
            self.merge_effect(group, effect);
        }
    }

    /// This clock restricted to one group.
    #[must_use]
    pub fn only(&self, group: GroupId) -> VectorClock {
        let mut clock = VectorClock::new();
        clock.advance(group, self.index(group));
        clock.merge_effects(self, group);
        clock
    }

    /// Takes the larger index of each group.
    pub fn merge(&mut self, other: &VectorClock) {
        for (group, &index) in other.seen.iter() {
            self.advance(group, index);
        }
        for (group, effect) in other.effects.iter() {
            self.merge_effect(group, effect);
        }
    }

    /// Lowers this clock's components for `group` to at most `index`.
    pub fn clip(&mut self, group: GroupId, index: LogIndex) {
        if let Some(seen) = self.seen.get_mut(group) {
            *seen = index.min(*seen);
        }
        if let Some(effect) = self.effects.get_mut(group) {
            effect.index = index.min(effect.index);
            effect.others = effect.index.min(effect.others);
        }
        if index == LogIndex::ZERO {
            self.seen.remove(group);
            self.effects.remove(group);
        }
    }

    /// All log indexes that this clock claims to have seen: the components, then the effects.
    pub(crate) fn claims(&self) -> impl Iterator<Item = (GroupId, LogIndex)> + '_ {
        self.iter().chain(self.iter_effects())
    }

    /// False if no sequence of observations can have produced this clock.
    pub(crate) fn is_sound(&self) -> bool {
        self.effects
            .iter()
            .all(|(_, effect)| effect.others <= effect.index && effect.index > LogIndex::ZERO)
    }

    /// The seen indexes, sorted by group.
    pub fn iter(&self) -> impl Iterator<Item = (GroupId, LogIndex)> + '_ {
        self.seen
            .iter()
            .map(|(group, &index)| (group, index))
            .filter(|(group, _)| *group != GroupId::RESERVED)
    }

    /// The newest effects, by group; see [`VectorClock::effects`].
    pub fn iter_effects(&self) -> impl Iterator<Item = (GroupId, LogIndex)> + '_ {
        self.effects.iter().map(|(group, effect)| (group, effect.index))
    }
}

/// Raises the group's component to at least `index`. True if the component grew.
fn raise(components: &mut Components<LogIndex>, group: GroupId, index: LogIndex) -> bool {
    match components.get_mut(group) {
        Some(component) => {
            let news = index > *component;
            *component = index.max(*component);
            news
        }
        None if index == LogIndex::ZERO => false,
        None => {
            components.insert(group, index);
            true
        }
    }
}

impl FromIterator<(GroupId, LogIndex)> for VectorClock {
    fn from_iter<T: IntoIterator<Item = (GroupId, LogIndex)>>(components: T) -> Self {
        let mut clock = VectorClock::new();
        for (group, index) in components {
            clock.advance(group, index);
        }
        clock
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::prelude::*;

    use super::*;

    const G: GroupId = GroupId(1);

    fn clock(effects: &[(u64, u64)]) -> VectorClock {
        let mut clock = VectorClock::new();
        effects
            .iter()
            .for_each(|&(index, by)| clock.advance_effects(G, LogIndex(index), SessionId(by)));
        clock
    }

    proptest! {
        /// Each index is of one session.
        #[test]
        fn effects_beside_a_session_are_the_newest_of_the_others(
            owners in prop::collection::vec(0..4_u64, 12),
            parts in prop::collection::vec(prop::collection::vec(1..12_usize, 0..6), 1..4),
            asked in 0..4_u64,
        ) {
            let of = |part: &[usize]| -> Vec<(u64, u64)> { part.iter().map(|&at| (at as u64, owners[at])).collect() };
            let mut merged = VectorClock::new();
            parts.iter().for_each(|part| merged.merge(&clock(&of(part))));
            let mut backwards = VectorClock::new();
            parts.iter().rev().for_each(|part| backwards.merge(&clock(&of(part))));
            prop_assert_eq!(&merged, &backwards);
            prop_assert!(merged.is_sound());
            let all = of(&parts.concat());
            let newest = |keep: &dyn Fn(u64) -> bool| {
                LogIndex(all.iter().filter(|(_, by)| keep(*by)).map(|(index, _)| *index).max().unwrap_or(0))
            };
            prop_assert_eq!(merged.effects(G), newest(&|_| true));
            prop_assert_eq!(merged.effects_beside(G, SessionId(asked)), newest(&|by| by != asked));
            prop_assert_eq!(merged.index(G), merged.effects(G));
        }
    }

    #[test]
    fn clock_of_one_group_claims_nothing_of_others() {
        let (own, other) = (clock(&[(9, 1), (7, 2)]), GroupId(2));
        let mut both = own.clone();
        both.advance_effects(other, LogIndex(3), SessionId(1));
        assert_eq!((both.only(G), both.only(GroupId(3))), (own, VectorClock::new()));
        both.advance(G, LogIndex(12));
        assert_eq!(
            (both.only(G).index(G), both.only(G).effects(G)),
            (LogIndex(12), LogIndex(9))
        );
    }

    #[test]
    fn clipped_clock_claims_no_more_than_that() {
        let mut clipped = clock(&[(9, 1), (7, 2)]);
        clipped.clip(G, LogIndex(5));
        assert_eq!((clipped.index(G), clipped.effects(G)), (LogIndex(5), LogIndex(5)));
        assert_eq!(clipped.effects_beside(G, SessionId(1)), LogIndex(5));
        assert!(clipped.is_sound());
        clipped.clip(G, LogIndex::ZERO);
        assert_eq!(clipped, VectorClock::new());
    }
}
