//! Read-only inspection of all rows of a replica as of one log index: the building block of `fsck`.
//!
//! A running node is inspected over a dedicated connection ([`ask`], `accept`): a thread scans a read view and
//! streams its findings ([`metadata::check::ScanFact`]) at the client's pace. A stopped node is inspected through its
//! data directory ([`StoppedNode`]).

mod ask;
mod serve;
mod stopped;

use bytes::Bytes;
use metadata::check::ScanFact;
use metadata::check::survey::Survey;
use multicast::ids::{GroupId, LogIndex, VectorClock};
use net::ChannelKind;
use serde::{Deserialize, Serialize};

pub use ask::{ask, survey};
pub(crate) use serve::accept;
pub use stopped::{StoppedNode, StoppedReplica};

/// The channel of an inspection.
pub const INSPECT_CHANNEL: ChannelKind = ChannelKind::new(4, 1);

const VERSION: u8 = 2;
/// A batch of findings is sent once it reaches this size.
const BATCH_BYTES: usize = 128 << 10;
/// The longest frame: a full batch plus one finding with the longest name.
const FRAME_BYTES_MAX: usize = 1 << 20;

/// The log position and summary of an inspected state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatePosition {
    /// The log index that the rows reflect.
    pub index: LogIndex,
    /// Every multi-group command that the group has logged up to this index has executed.
    pub settled: LogIndex,
    /// The state's dependencies on other groups.
    pub dependencies: VectorClock,
    /// The digest stored with the rows.
    pub digest: u128,
    /// Estimated number of rows.
    pub rows: u64,
}

impl StatePosition {
    /// True if these states, one per group, form a consistent cut: no multi-group command has executed in one and is
    /// still pending in another.
    #[must_use]
    pub fn are_of_one_moment<'a>(states: impl IntoIterator<Item = (GroupId, &'a StatePosition)> + Clone) -> bool {
        let mut all = states.clone().into_iter();
        all.all(|(group, state)| {
            let mut others = states.clone().into_iter().filter(|(other, _)| *other != group);
            // `effects` is how far into the log of `group` the other state may have executed shared commands.
            others.all(|(_, other)| other.dependencies.effects(group) <= state.settled)
        })
    }
}

/// A request to the node.
#[derive(Debug, Serialize, Deserialize)]
enum ToNode {
    /// Inspect the node's replica of a group.
    Inspect {
        group: GroupId,
        /// Besides problems, also report *facts*: what the checks across groups need to know of the rows.
        facts: bool,
    },
    /// List the replica's names and file contents without checking them. A survey of changes is also answered by a
    /// quarantined replica, such as one that its group has given up.
    Survey { group: GroupId, asked: Survey },
}

/// A frame from the node.
#[derive(Debug, Serialize, Deserialize)]
enum ToAsker {
    /// The first frame.
    Begin(StatePosition),
    /// A batch of findings: concatenated postcard values.
    ScanFact(Bytes),
    /// The last frame of a complete inspection.
    End,
    /// The last frame of a failed inspection.
    Failed {
        /// The reason, for operators.
        why: String,
        /// The cause is corruption on disk.
        is_damage: bool,
    },
}

/// The error of a failed inspection.
#[derive(Debug, thiserror::Error)]
#[error("{why}")]
pub struct Failed {
    /// The reason, for operators.
    pub why: String,
    /// The cause is corruption on disk.
    pub is_damage: bool,
}

impl Failed {
    fn new(why: impl std::fmt::Display) -> Failed {
        Failed {
            why: why.to_string(),
            is_damage: false,
        }
    }
}

/// Encoded findings that have not been sent yet.
#[derive(Default)]
struct Batch {
    bytes: Vec<u8>,
    /// The number of rows scanned since the last batch.
    rows: u64,
}

impl Batch {
    fn add(&mut self, seen: &ScanFact, with_facts: bool) {
        match seen {
            ScanFact::Rows(rows) => self.rows += rows,
            ScanFact::Wrong { .. } => self.push(seen),
            _ if with_facts => self.push(seen),
            _ => {}
        }
    }

    fn push(&mut self, seen: &ScanFact) {
        let bytes = std::mem::take(&mut self.bytes);
        self.bytes = postcard::serialize_with_flavor(seen, bytes).expect("encoding facts in memory cannot fail");
    }

    fn is_full(&self) -> bool {
        // The limit on rows makes a scan without findings report its progress too.
        self.bytes.len() >= BATCH_BYTES || self.rows >= 1 << 14
    }

    fn take(&mut self) -> Bytes {
        let rows = std::mem::take(&mut self.rows);
        self.push(&ScanFact::Rows(rows));
        std::mem::take(&mut self.bytes).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_with_a_half_executed_command_are_inconsistent() {
        let (a, b) = (GroupId(1), GroupId(2));
        let state = |settled, other, effects| {
            let mut dependencies = VectorClock::new();
            dependencies.advance_effects(other, LogIndex(effects), multicast::ids::SessionId(1));
            StatePosition {
                settled: LogIndex(settled),
                dependencies,
                ..StatePosition::default()
            }
        };
        let pair = |of_a, of_b| StatePosition::are_of_one_moment([(a, &of_a), (b, &of_b)]);
        assert!(pair(state(10, b, 7), state(7, a, 10)));
        assert!(
            !pair(state(10, b, 8), state(7, a, 10)),
            "a shows a command that b prepared at 8"
        );
        assert!(!pair(state(9, b, 7), state(7, a, 10)));
    }
}
