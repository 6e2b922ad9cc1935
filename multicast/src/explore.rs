//! Supports the tests that explore every interleaving of a few commands. They hash states to recognise those that they
//! have visited, and *plant* (switch on) deliberate mistakes to check that the exploration finds them.
//!
//! The *clock* here is the logical one from which a primary assigns timestamps. *Facts* are the timestamps, verdicts
//! and refusals that groups send each other. A command is *settled* once it is executed or rejected for good.

use std::hash::{Hash, Hasher};

use crate::core::Core;
use crate::ids::{CommandId, GroupId, Timestamp};
use crate::planted::Planted;

/// Selects the optional parts of the state that [`Core::hash_behaviour`] includes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashScope {
    /// Include settled commands, which other groups may ask about again.
    pub settled: bool,
    /// Include this group's proposed timestamps. Needless once they are sent and certain to arrive.
    pub proposals: bool,
    /// Include the clock. Needless once no further command will get a timestamp here.
    pub clock: bool,
}

/// A primary's clock and its waiting commands.
#[derive(Clone, Debug, Default)]
pub struct WaitQueue {
    /// The latest timestamp that was assigned to a command or became final.
    pub clock: Timestamp,
    /// The commands that wait here, for facts or for each other, by id.
    pub waiting: Vec<Waiter>,
}

/// A waiting command's position in the order.
#[derive(Clone, Debug)]
pub struct Waiter {
    /// The command.
    pub id: CommandId,
    /// The command's largest known timestamp.
    pub bound: Timestamp,
    /// The groups whose timestamps are missing; empty if `bound` is the final one.
    pub lacks: Vec<GroupId>,
}

impl Core {
    /// Enables a deliberate protocol mistake.
    pub fn plant(&mut self, planted: Planted) {
        self.log.plant(planted);
        self.planted = Some(planted);
        if let Some(sequencer) = &mut self.sequencer {
            sequencer.plant(Some(planted));
        }
    }

    /// The waiting commands and their positions. Empty on a replica that does not take commands.
    #[must_use]
    pub fn wait_queue(&self) -> WaitQueue {
        self.sequencer
            .as_ref()
            .map(crate::sequencer::Sequencer::wait_queue)
            .unwrap_or_default()
    }

    /// Hashes all state that may affect this core's future behaviour, for a primary that is alone in its group, with
    /// everything on disk and applied, while time stands still and clients carry no clocks. The log then only grows: no
    /// rule looks back into it. `scope` selects the optional parts.
    ///
    /// # Panics
    /// If something is not on disk, not applied or not sent.
    pub fn hash_behaviour(&self, scope: HashScope, state: &mut impl Hasher) {
        let status = self.status();
        assert!(
            status.applied == status.last && self.outputs.is_empty(),
            "all entries are applied and all outputs taken"
        );
        (status.group, status.role as u8, self.now).hash(state);
        self.order.hash_behaviour(scope, state);
        if let Some(sequencer) = &self.sequencer {
            sequencer.hash_behaviour(scope, state);
        }
    }
}
