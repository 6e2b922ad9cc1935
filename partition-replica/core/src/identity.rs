//! Ensures that only one process runs as a node, by telling a restart from a *clone*: a copy of the node's disk.
//!
//! A clone has the node's incarnation, but not its later promises and entries, so a quorum that includes it can lose
//! acknowledged updates. Three things prevent that:
//!
//! - Each disk lists its [`Starts`], the processes that have run on it. Each message carries a [`Mark`]: the sender's
//!   process and how far its log has come.
//! - Every node is a [`Witness`] of the others. It accepts a new process only if the starts of that process's disk
//!   include the last mark that the witness has heard.
//! - One witness may have missed what another knows, so a process asks all of them before it runs ([`Admission`]). It
//!   also calls its own address, where the *original* of a clone would answer.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use multicast::ids::{Incarnation, ReplicaId};
use serde::{Deserialize, Serialize};

/// A disk remembers this many starts. A witness that has missed more of them compares only the lengths of the logs.
const STARTS_MAX: usize = 256;
/// A witness remembers this many disks of each node.
const DISKS_MAX: usize = 4;
/// If the node's address no longer leads to this process, it waits this long for an original to answer there. After
/// that the node counts as moved.
pub const ORIGINAL_WAIT_MS: u64 = 30_000;

/// A point in the life of a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// The random id of the process.
    pub process: u64,
    /// The number of batches that the log has ever written durably. No crash lowers it.
    pub batches: u64,
}

/// The processes that have run on one disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Starts {
    disk: Incarnation,
    /// The number of starts before the latest.
    number: u64,
    /// The final mark of each earlier process, the oldest first.
    ends: Vec<Mark>,
    /// The mark at which the latest process began.
    latest: Mark,
}

impl Starts {
    /// The starts of `disk`, once a further process has begun at `latest`. `before` is ignored if it is of another
    /// disk.
    #[must_use]
    pub fn after(before: Option<Starts>, disk: Incarnation, latest: Mark) -> Starts {
        let Some(before) = before.filter(|before| before.disk == disk) else {
            return Starts {
                disk,
                number: 0,
                ends: Vec::new(),
                latest,
            };
        };

        let mut ends = before.ends;
        ends.push(Mark {
            process: before.latest.process,
            batches: latest.batches,
        });
        ends.drain(..ends.len().saturating_sub(STARTS_MAX));
        Starts {
            disk,
            number: before.number + 1,
            ends,
            latest,
        }
    }

    /// The id of the latest process.
    #[must_use]
    pub fn process(&self) -> u64 {
        self.latest.process
    }

    /// Answers a caller that claims to be this same node. Only this process itself, calling its own address, is
    /// accepted.
    pub fn answer_namesake(&self, caller: &Starts) -> Answer {
        if caller.process() == self.process() {
            Ok(())
        } else {
            Err(Refusal::Running)
        }
    }

    /// True if this disk descends from the state that a witness has heard of, so that it lacks none of that work.
    fn includes(&self, heard: &Heard) -> bool {
        let Some(starts_since) = self.number.checked_sub(heard.number) else {
            return false;
        };
        if starts_since == 0 {
            return self.process() == heard.mark.process;
        }

        match usize::try_from(starts_since - 1)
            .ok()
            .and_then(|back| self.ends.iter().nth_back(back))
        {
            Some(end) => end.process == heard.mark.process && end.batches >= heard.mark.batches,
            // The disk no longer remembers that start.
            None => self.latest.batches >= heard.mark.batches,
        }
    }
}

/// Why a process may not run as its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// Another process answers at the node's address.
    Running,
    /// The node has gone on elsewhere since this disk was copied.
    Outdated,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Refusal::Running => "the node already runs at its address",
            Refusal::Outdated => "the node has done work that this disk lacks",
        })
    }
}

/// A verdict on a process.
pub type Answer = Result<(), Refusal>;

/// The latest that a witness has heard from one disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Heard {
    disk: Incarnation,
    /// The `Starts::number` of the registered process.
    number: u64,
    /// The highest mark of that process.
    mark: Mark,
}

/// What one node has heard from the others. Disks of different incarnations are different members, and do not compete.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Witness(BTreeMap<ReplicaId, Vec<Heard>>);

impl Witness {
    /// Judges a process of `node`. After a registration, save the witness before acting on the answer.
    pub fn answer(&mut self, question: Question, node: ReplicaId, starts: &Starts) -> Answer {
        let known = self
            .0
            .get(&node)
            .into_iter()
            .flatten()
            .find(|heard| heard.disk == starts.disk);
        if known.is_some_and(|heard| !starts.includes(heard)) {
            return Err(Refusal::Outdated);
        }

        if question == Question::Register && known.is_none_or(|heard| heard.number != starts.number) {
            let disks = self.0.entry(node).or_default();
            disks.retain(|heard| heard.disk != starts.disk);
            disks.insert(
                0,
                Heard {
                    disk: starts.disk,
                    number: starts.number,
                    mark: starts.latest,
                },
            );
            disks.truncate(DISKS_MAX);
        }
        Ok(())
    }

    /// Records the mark of a message. False if the sender is not the registered process: the message must then not be
    /// delivered.
    #[must_use]
    pub fn hear(&mut self, node: ReplicaId, mark: Mark) -> bool {
        let mut disks = self.0.get_mut(&node).into_iter().flatten();
        let Some(heard) = disks.find(|heard| heard.mark.process == mark.process) else {
            return false;
        };
        heard.mark.batches = heard.mark.batches.max(mark.batches);
        true
    }
}

/// What a process asks of a witness.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Question {
    /// Whether the process would be admitted. This changes nothing, so a clone that one witness refuses has not
    /// displaced its original at another.
    Check,
    /// To be admitted in place of the previous process. The caller's starts must be durable first.
    Register,
}

/// The next step of a starting process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Ask at these nodes' addresses, and pass the answers that come in time to [`Admission::next`].
    Ask(Question, BTreeSet<ReplicaId>),
    /// Start the replicas. Witnesses that were silent judge the process by its first message.
    Run,
    /// End the process.
    Refused(ReplicaId, Refusal),
}

/// The state machine of a starting process: it asks all nodes to check it, and registers with those that answer if none
/// objects.
#[derive(Clone, Debug)]
pub struct Admission {
    own: ReplicaId,
    /// The witnesses, and the node itself.
    nodes: BTreeSet<ReplicaId>,
    had_address: bool,
    /// The question of the previous step.
    asked: Option<Question>,
}

impl Admission {
    /// `had_address` says that the disk's last process found itself at the address that the node has now.
    #[must_use]
    pub fn new(own: ReplicaId, witnesses: impl IntoIterator<Item = ReplicaId>, had_address: bool) -> Admission {
        Admission {
            own,
            nodes: witnesses.into_iter().chain([own]).collect(),
            had_address,
            asked: None,
        }
    }

    /// Returns the next step, given the answers to the previous step, if any, and the time since the first step.
    pub fn next(&mut self, answers: &BTreeMap<ReplicaId, Answer>, elapsed_ms: u64) -> Step {
        if let Some((node, refusal)) = answers.iter().find_map(|(node, answer)| Some((*node, answer.err()?))) {
            return Step::Refused(node, refusal);
        }

        // Nobody answers at an address that used to lead to this disk. This may be a clone whose original is down.
        let awaits_original = self.had_address && !answers.contains_key(&self.own) && elapsed_ms < ORIGINAL_WAIT_MS;
        match self.asked {
            Some(Question::Register) => Step::Run,
            Some(Question::Check) if !awaits_original => {
                self.asked = Some(Question::Register);
                Step::Ask(
                    Question::Register,
                    answers.keys().copied().filter(|node| *node != self.own).collect(),
                )
            }
            Some(Question::Check) | None => {
                self.asked = Some(Question::Check);
                Step::Ask(Question::Check, self.nodes.clone())
            }
        }
    }
}

#[cfg(test)]
mod tests;
