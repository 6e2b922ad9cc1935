//! Per-key queues that order waiting commands.
//!
//! Two commands conflict if they touch the same key in modes that do not commute. Conflicting commands must execute in
//! the order of their timestamps. Each waiting command therefore has a *place* in the queue of each of its keys, and
//! may proceed when no conflicting command has an earlier place. Until its timestamp is final, a command is queued at
//! the largest proposal known, so its place can only move later.
//!
//! When a command leaves or moves, those that it may have blocked are *woken*: the sequencer checks them again.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use crate::command::{Command, Key, Mode};
use crate::config::Config;
use crate::hash::BuildWordHasher;
use crate::ids::{CommandId, GroupId, Timestamp};

/// A waiting command's sort key: the lower bound of its timestamp, then its id.
pub(super) type OrderKey = (Timestamp, CommandId);

/// The footprint of every command under `Config::classic`: all commands conflict, as in classic atomic multicast.
const EVERYTHING: &[(Key, Mode)] = &[(Key(0), Mode::Write)];

/// The conflict index of unfinished commands: prepared multi-group ones, and held single-group ones. Costs nothing
/// while there are none, else a look-up for each key of a footprint.
#[derive(Clone, Debug)]
pub(super) struct Conflicts {
    group: GroupId,
    classic: bool,
    /// See [`Config::allows_overtaking`].
    pub(super) allows_overtaking: bool,
    /// The commands that wait at each key, in order.
    by_key: HashMap<Key, Queue, BuildWordHasher>,
    /// Each queued command, with the timestamp of its place.
    waiting: HashMap<CommandId, (Timestamp, Arc<Command>), BuildWordHasher>,
    #[cfg(feature = "explore")]
    pub(super) planted: Option<crate::planted::Planted>,
}

/// The commands that wait at one key, by mode: many that commute with each other cost no more than one.
#[derive(Clone, Debug, Default)]
struct Queue {
    reads: OrderKeys,
    adds: OrderKeys,
    writes: OrderKeys,
}

/// A sorted set. Usually it has one element, which is stored inline.
#[derive(Clone, Debug, Default)]
struct OrderKeys {
    first: Option<OrderKey>,
    rest: BTreeSet<OrderKey>,
}

impl OrderKeys {
    fn first(&self) -> Option<OrderKey> {
        self.first
    }

    fn insert(&mut self, place: OrderKey) {
        match self.first {
            Some(first) if first < place => _ = self.rest.insert(place),
            Some(first) if first > place => {
                self.rest.insert(first);
                self.first = Some(place);
            }
            _ => self.first = Some(place),
        }
    }

    fn remove(&mut self, place: OrderKey) {
        if self.first == Some(place) {
            self.first = self.rest.pop_first();
        } else {
            self.rest.remove(&place);
        }
    }

    fn iter(&self) -> impl Iterator<Item = OrderKey> + '_ {
        self.first.iter().chain(&self.rest).copied()
    }
}

impl Queue {
    fn of(&mut self, mode: Mode) -> &mut OrderKeys {
        match mode {
            Mode::Read => &mut self.reads,
            Mode::Add => &mut self.adds,
            Mode::Write => &mut self.writes,
        }
    }

    /// The first waiter of each mode.
    fn firsts(&self) -> impl Iterator<Item = (OrderKey, Mode)> + '_ {
        let by_mode = [
            (&self.reads, Mode::Read),
            (&self.adds, Mode::Add),
            (&self.writes, Mode::Write),
        ];
        by_mode
            .into_iter()
            .filter_map(|(places, mode)| places.first().map(|place| (place, mode)))
    }

    fn is_empty(&self) -> bool {
        self.firsts().next().is_none()
    }

    /// The first waiter that conflicts with `mode`, if it precedes `place`.
    fn blocker(&self, mode: Mode, place: OrderKey) -> Option<CommandId> {
        let conflicting = self
            .firsts()
            .filter(|(first, theirs)| theirs.conflicts(mode) && *first < place);
        conflicting.min().map(|((_, id), _)| id)
    }

    /// Wakes the commands at the head that a departed waiter of `mode` may have blocked, and that nothing else blocks
    /// at this key.
    fn wake_heads(&self, mode: Mode, wake: &mut VecDeque<CommandId>) {
        let Some(((_, head), head_mode)) = self.firsts().min() else {
            return;
        };
        if mode == Mode::Write && self.adds.first().is_some() {
            // Readers may be allowed to overtake the additions (see `blocker` of `Conflicts`), so all of them are
            // woken.
            wake.extend(self.reads.iter().map(|(_, id)| id));
        }
        if !head_mode.conflicts(mode) {
            return;
        }

        // Commands of the head's mode commute, so all that precede the first conflicting waiter are woken together.
        let alike = match head_mode {
            Mode::Read => &self.reads,
            Mode::Add => &self.adds,
            Mode::Write => return wake.push_back(head),
        };
        let others = self
            .firsts()
            .filter(|(_, theirs)| theirs.conflicts(head_mode))
            .map(|(place, _)| place)
            .min();
        wake.extend(
            alike
                .iter()
                .take_while(|place| others.is_none_or(|other| *place < other))
                .map(|(_, id)| id),
        );
    }
}

impl Conflicts {
    pub(super) fn new(config: &Config) -> Self {
        Conflicts {
            group: config.group,
            classic: config.classic,
            allows_overtaking: config.allows_overtaking && !config.classic,
            by_key: HashMap::default(),
            waiting: HashMap::default(),
            #[cfg(feature = "explore")]
            planted: None,
        }
    }

    pub(super) fn contains(&self, id: CommandId) -> bool {
        self.waiting.contains_key(&id)
    }

    pub(super) fn insert(&mut self, command: &Arc<Command>, timestamp: Timestamp) {
        for &(key, mode) in footprint(self.group, self.classic, command) {
            #[cfg(feature = "explore")]
            if mode == Mode::Read && self.planted == Some(crate::planted::Planted::ReadsIgnored) {
                continue;
            }
            self.by_key
                .entry(key)
                .or_default()
                .of(mode)
                .insert((timestamp, command.id));
        }
        self.waiting.insert(command.id, (timestamp, Arc::clone(command)));
    }

    /// Takes a command out; those that it may have kept waiting go to `wake`.
    pub(super) fn remove(&mut self, id: CommandId, wake: &mut VecDeque<CommandId>) {
        let Some((timestamp, command)) = self.waiting.remove(&id) else {
            return;
        };
        for &(key, mode) in footprint(self.group, self.classic, &command) {
            let Some(queue) = self.by_key.get_mut(&key) else {
                continue;
            };
            queue.of(mode).remove((timestamp, id));
            if queue.is_empty() {
                self.by_key.remove(&key);
            } else {
                queue.wake_heads(mode, wake);
            }
        }
    }

    /// Moves a command to a later place; those that it may have kept waiting go to `wake`.
    pub(super) fn move_to(&mut self, id: CommandId, timestamp: Timestamp, wake: &mut VecDeque<CommandId>) {
        let Some((before, command)) = self.waiting.get_mut(&id) else {
            return;
        };
        let before = std::mem::replace(before, timestamp);
        if before == timestamp {
            return;
        }
        for &(key, mode) in footprint(self.group, self.classic, command) {
            let Some(queue) = self.by_key.get_mut(&key) else {
                continue;
            };
            queue.of(mode).remove((before, id));
            queue.of(mode).insert((timestamp, id));
            queue.wake_heads(mode, wake);
        }
    }

    /// A conflicting command that comes before a new one at this place.
    pub(super) fn blocker(&self, command: &Command, timestamp: Timestamp) -> Option<CommandId> {
        if self.waiting.is_empty() {
            return None;
        }
        let place = (timestamp, command.id);
        // If the machine allows it, a single-group command that only reads a key waits for writes, not for additions.
        let overtakes_additions = self.allows_overtaking && !command.is_multi_group();
        footprint(self.group, self.classic, command)
            .iter()
            .find_map(|&(key, mode)| {
                let queue = self.by_key.get(&key)?;
                match mode {
                    Mode::Read if overtakes_additions => {
                        queue.writes.first().filter(|first| *first < place).map(|(_, id)| id)
                    }
                    _ => queue.blocker(mode, place),
                }
            })
    }

    /// A conflicting command that comes before this waiting one.
    pub(super) fn blocker_of(&self, id: CommandId) -> Option<CommandId> {
        let (timestamp, command) = self.waiting.get(&id)?;
        self.blocker(command, *timestamp)
    }
}

fn footprint(group: GroupId, classic: bool, command: &Command) -> &[(Key, Mode)] {
    if classic {
        EVERYTHING
    } else {
        command.footprint(group).unwrap_or(&[])
    }
}
