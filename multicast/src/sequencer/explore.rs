//! The sequencer's support for the tests that explore every order of events: a hash by which they recognise a state
//! that they have visited, and *planted mistakes*, deliberate defects that they must find.
//!
//! Conflicting commands execute in the order of their timestamps. A *single* is a command of this group alone; it is
//! *held*, unlogged, while an earlier conflicting command is unfinished. A *multi* is a command of several groups. Each
//! of them proposes a timestamp (in the stage `Preparing`), and the largest is final, so the largest known so far is
//! the multi's lower `bound`. Each group then sends the others its *contribution*, its verdict on the command.
//!
//! In three stages a multi no longer waits for its place in the order: `Settled` (executed or refused, and applied),
//! `Refusing` (this group has logged that it cannot prepare it) and `Aborting` (it has logged that it gives it up).

use std::collections::VecDeque;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use bytes::Bytes;

use super::multi::{MultiCommand, RemoteFacts, Stage};
use super::{CallContext, Sequencer};
use crate::command::Command;
use crate::explore::{HashScope, WaitQueue, Waiter};
use crate::ids::{LogIndex, Timestamp};
use crate::planted::Planted;
use crate::record::Contribution;

/// A planted mistake and what it needs to remember.
#[derive(Clone, Debug, Default)]
pub(super) struct Mistake {
    pub(super) planted: Option<Planted>,
    /// The commands whose `Prepare` is delayed by [`Planted::PrepareWaits`].
    waiting: VecDeque<Arc<Command>>,
}

impl RemoteFacts {
    /// Pretends that a missing contribution has arrived empty, for [`Planted::FinishEarly`].
    pub(super) fn assume_contribution(&mut self) {
        let nothing = || Contribution {
            value: Bytes::new(),
            index: LogIndex::ZERO,
            depends_on: Arc::default(),
        };
        self.contribution.get_or_insert_with(nothing);
    }
}

impl Sequencer {
    pub(crate) fn plant(&mut self, planted: Option<Planted>) {
        self.mistake.planted = planted;
        self.conflicts.planted = planted;
    }

    /// True if `planted` is the mistake that is planted in this sequencer.
    pub(super) fn has(&self, planted: Planted) -> bool {
        self.mistake.planted == Some(planted)
    }

    /// True if the planted mistake makes this `Prepare` wait.
    pub(super) fn waits_before_prepare(&mut self, command: &Arc<Command>) -> bool {
        let last = Timestamp(u64::MAX);
        let waits = self.has(Planted::PrepareWaits) && self.conflicts.blocker(command, last).is_some();
        if waits {
            self.mistake.waiting.push_back(Arc::clone(command));
        }
        waits
    }

    /// Tries again to prepare the commands that `waits_before_prepare` has delayed.
    pub(super) fn prepare_waiting(&mut self, cx: &mut CallContext<'_>) {
        for command in std::mem::take(&mut self.mistake.waiting) {
            self.prepare(cx, &command);
        }
    }

    /// The commands that still wait, each with its largest known timestamp and the groups whose timestamps it lacks.
    /// See [`crate::Core::wait_queue`].
    pub(crate) fn wait_queue(&self) -> WaitQueue {
        let held = self.held.iter().map(|(&id, held)| Waiter {
            id,
            bound: held.timestamp,
            lacks: Vec::new(),
        });
        let is_waiting =
            |multi: &MultiCommand| !matches!(multi.stage, Stage::Settled | Stage::Refusing | Stage::Aborting);
        let multis = self
            .multis
            .unsorted()
            .filter(|(_, multi)| is_waiting(multi))
            .map(|(id, multi)| {
                let is_missing = |remote: &RemoteFacts| multi.stage == Stage::Preparing && remote.timestamp.is_none();
                let lacks = multi
                    .others
                    .iter()
                    .filter(|(_, remote)| is_missing(remote))
                    .map(|(group, _)| group)
                    .collect();
                Waiter {
                    id,
                    bound: multi.bound,
                    lacks,
                }
            });
        let mut waiting: Vec<Waiter> = held.chain(multis).collect();
        waiting.sort_by_key(|place| place.id);
        WaitQueue {
            clock: self.clock,
            waiting,
        }
    }

    /// Hashes the state that may affect behaviour while time stands still and no message is lost. Omits derived state
    /// (`conflicts`, loads, peers' counts), time-driven state (timers, last contacts, ids to forget), fields that a
    /// command's stage no longer uses, and the parts that `scope` excludes.
    pub(crate) fn hash_behaviour(&self, scope: HashScope, state: &mut impl Hasher) {
        scope.clock.then_some(self.clock).hash(state);
        let mut singles: Vec<_> = self.singles.keys().collect();
        singles.sort_unstable();
        singles.hash(state);
        self.held.len().hash(state);
        for (id, held) in &self.held {
            (id, held.timestamp).hash(state);
        }
        self.multis.len().hash(state);
        for (id, multi) in self.multis.sorted() {
            // `needs_order_alone`: the command is known to execute without the other groups' contributions.
            (id, multi.stage as u8, multi.needs_order_alone).hash(state);
            if !matches!(multi.stage, Stage::Settled | Stage::Refusing | Stage::Aborting) {
                multi.bound.hash(state);
            }
            for (group, remote) in multi.others.iter() {
                // `closed`: that group needs nothing more about the command.
                (group, remote.closed).hash(state);
                if multi.stage == Stage::Preparing {
                    remote.timestamp.is_some().hash(state);
                }
                remote
                    .contribution
                    .as_ref()
                    .map(|contribution| &contribution.value)
                    .hash(state);
            }
        }

        // The timestamps that came before their commands. A `binding` is a hash of a command's contents.
        self.early.len().hash(state);
        for (id, early) in &self.early {
            (id, early.binding, &early.timestamps).hash(state);
        }
        // `unproven` has the commands whose clients claim to have seen more of another group than is known here, and
        // `closing` the answers that wait for proof that this replica is still primary. Both are only counted, so
        // states that differ in nothing but their contents are taken for one. `awake`, the commands that may be able
        // to advance, is drained by `run`.
        (self.unproven.len(), self.closing.len(), self.awake.len()).hash(state);
        self.mistake.waiting.iter().for_each(|command| command.id.hash(state));
    }
}
