//! Tells readers which keys the unfinished commands of several groups will change.
//!
//! Such a command locks its keys from its `Prepare` to its `Finish`. After its `Commit` it has *contributed*: another
//! group may have executed it already, so a reader that has seen its effects there must wait for it here. A command
//! that stays in this state for too long has *stalled*. A stalled change of a directory's entries does not block reads
//! of the directory's attributes, so that paths through it stay usable.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use multicast::command::{Key, Mode};
use multicast::ids::LogIndex;
use multicast::order::Contributed;
use multicast::{Moment, OrderState, Time};

/// Commands that are committed within this time of each other share one deadline, and stall together.
const GRANULARITY_MS: u64 = 100;

/// What unfinished commands will change. Each command is identified by the index of its `Prepare`.
#[derive(Clone, Debug, Default)]
pub struct Locks {
    /// Each locked key with its command and mode, sorted by key.
    pub keys: Arc<[(Key, LogIndex, Mode)]>,
    /// See [`OrderState::contributed`].
    pub contributed: Arc<BTreeMap<LogIndex, Contributed>>,
    /// The commands whose `Commit` is at or below this index have stalled.
    pub stalled_through: LogIndex,
}

impl Locks {
    pub(crate) fn of(order: &OrderState) -> Locks {
        Locks {
            keys: order.lock_modes().collect(),
            contributed: Arc::new(order.contributed().collect()),
            stalled_through: LogIndex::ZERO,
        }
    }

    fn of_key(&self, key: Key) -> impl Iterator<Item = &(Key, LogIndex, Mode)> {
        let first = self.keys.partition_point(|lock| lock.0 < key);
        self.keys[first..].iter().take_while(move |lock| lock.0 == key)
    }

    /// True if an unfinished command will change the key.
    pub(crate) fn contains(&self, key: Key) -> bool {
        self.of_key(key).next().is_some()
    }

    /// The commands that will change the key here, and may have executed in another group.
    pub(crate) fn contributed_on(&self, key: Key) -> impl Iterator<Item = (Contributed, Mode)> {
        self.of_key(key)
            .filter_map(|(_, prepared, mode)| Some((*self.contributed.get(prepared)?, *mode)))
    }

    /// True if an unfinished command may execute at this moment.
    pub(crate) fn keeps_open(&self, moment: Moment) -> bool {
        self.contributed.values().any(|command| command.earliest <= moment)
    }
}

/// Times the commands between `Commit` and `Finish`. Each replica keeps its own timer, because a replica that is cut
/// off from its primary must go on answering reads.
#[derive(Debug, Default)]
pub(crate) struct StallTimer {
    /// Each deadline with the index up to which committed commands have stalled by then; the earliest first.
    deadlines: VecDeque<(Time, LogIndex)>,
    /// The applied index up to which commands are timed.
    watched: LogIndex,
    /// The index of the last deadline that has expired.
    pub(crate) stalled_through: LogIndex,
}

impl StallTimer {
    /// Starts the timer for the commands that were committed since the last call.
    pub(crate) fn watch(&mut self, order: &OrderState, deadline: Time) {
        let before = std::mem::replace(&mut self.watched, order.applied());
        if before == self.watched || order.contributed().all(|(_, command)| command.index <= before) {
            return;
        }

        match self.deadlines.back_mut() {
            Some((last, index)) if *last >= deadline => *index = self.watched,
            _ => self
                .deadlines
                .push_back((deadline.after_ms(GRANULARITY_MS), self.watched)),
        }
    }

    pub(crate) fn deadline(&self) -> Option<Time> {
        self.deadlines.front().map(|(deadline, _)| *deadline)
    }

    /// True if a command has stalled since the last call.
    pub(crate) fn expire(&mut self, order: &OrderState, now: Time) -> bool {
        let before = self.stalled_through;
        while let Some(&(deadline, index)) = self.deadlines.front()
            && deadline <= now
        {
            self.stalled_through = index;
            self.deadlines.pop_front();
        }

        let expired = before.next()..=self.stalled_through;
        !expired.is_empty() && order.contributed().any(|(_, command)| expired.contains(&command.index))
    }
}
