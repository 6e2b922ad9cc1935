//! One identity, one process: tells a restarted node from a copy of its disk.
//!
//! A copy has the node's incarnation, but not its later promises and entries, so a quorum that includes it can lose
//! acknowledged updates. Each disk therefore lists its [`Starts`], and messages carry a [`Mark`]. Every node is a
//! [`Witness`] of the others: it listens to a new process only if that disk's past includes the last mark it has heard.
//! One witness may have missed what another knows, so a process asks all of them before it runs ([`Admission`]).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use multicast::ids::{Incarnation, ReplicaId};
use serde::{Deserialize, Serialize};

/// Starts that a disk remembers. A witness that has missed more of them compares only the lengths of the logs.
const STARTS_MAX: usize = 256;
/// Disks of one node that a witness remembers.
const DISKS_MAX: usize = 4;
/// How long a process that has lost its address leaves an original to come back there. After that it counts as moved.
pub const ORIGINAL_WAIT_MS: u64 = 30_000;

/// A point in the life of a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// The process, by a random number.
    pub process: u64,
    /// The durable batches that the log has had. No crash lowers it.
    pub batches: u64,
}

/// The processes that have run on one disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Starts {
    disk: Incarnation,
    /// The number of starts before the latest.
    number: u64,
    /// Where each earlier process ended, the oldest first.
    ends: Vec<Mark>,
    /// Where the latest began.
    latest: Mark,
}

impl Starts {
    /// The starts of `disk`, once a further process has begun at `latest`.
    #[must_use]
    pub fn after(before: Option<Starts>, disk: Incarnation, latest: Mark) -> Starts {
        let Some(before) = before.filter(|before| before.disk == disk) else {
            return Starts { disk, number: 0, ends: Vec::new(), latest };
        };

        let mut ends = before.ends;
        ends.push(Mark { process: before.latest.process, batches: latest.batches });
        ends.drain(..ends.len().saturating_sub(STARTS_MAX));
        Starts { disk, number: before.number + 1, ends, latest }
    }

    /// The latest process.
    #[must_use]
    pub fn process(&self) -> u64 {
        self.latest.process
    }

    /// What this process tells one that has called at its address under its name.
    pub fn answer_namesake(&self, caller: &Starts) -> Answer {
        if caller.process() == self.process() { Ok(()) } else { Err(Refusal::Running) }
    }

    fn includes(&self, heard: &Heard) -> bool {
        let Some(starts_since) = self.number.checked_sub(heard.number) else { return false };
        if starts_since == 0 {
            return self.process() == heard.mark.process;
        }

        match usize::try_from(starts_since - 1).ok().and_then(|back| self.ends.iter().nth_back(back)) {
            Some(end) => end.process == heard.mark.process && end.batches >= heard.mark.batches,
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

/// The last that was heard from one disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Heard {
    disk: Incarnation,
    number: u64,
    mark: Mark,
}

/// What one node has heard from the others. Disks of different incarnations are different members, and do not compete.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Witness(BTreeMap<ReplicaId, Vec<Heard>>);

impl Witness {
    /// Judges a process of `node`. After a registration, save the witness before acting on the answer.
    pub fn answer(&mut self, question: Question, node: ReplicaId, starts: &Starts) -> Answer {
        let known = self.0.get(&node).into_iter().flatten().find(|heard| heard.disk == starts.disk);
        if known.is_some_and(|heard| !starts.includes(heard)) {
            return Err(Refusal::Outdated);
        }

        if question == Question::Register && known.is_none_or(|heard| heard.number != starts.number) {
            let disks = self.0.entry(node).or_default();
            disks.retain(|heard| heard.disk != starts.disk);
            disks.insert(0, Heard { disk: starts.disk, number: starts.number, mark: starts.latest });
            disks.truncate(DISKS_MAX);
        }
        Ok(())
    }

    /// Notes the mark of a message. False if its process is not the registered one: the message must not be delivered.
    #[must_use]
    pub fn hear(&mut self, node: ReplicaId, mark: Mark) -> bool {
        let mut disks = self.0.get_mut(&node).into_iter().flatten();
        let Some(heard) = disks.find(|heard| heard.mark.process == mark.process) else { return false };
        heard.mark.batches = heard.mark.batches.max(mark.batches);
        true
    }
}

/// What a process asks of a witness.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Question {
    /// Whether it would be admitted. This changes nothing, so a refused copy locks its original out nowhere.
    Check,
    /// To be admitted in place of the process before it. Its starts must be durable first.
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

/// The questions that a process asks before it runs.
#[derive(Clone, Debug)]
pub struct Admission {
    own: ReplicaId,
    nodes: BTreeSet<ReplicaId>,
    had_address: bool,
    asked: Option<Question>,
}

impl Admission {
    /// `had_address` says that the disk's last process found itself at the address that the node has now.
    #[must_use]
    pub fn new(own: ReplicaId, witnesses: impl IntoIterator<Item = ReplicaId>, had_address: bool) -> Admission {
        Admission { own, nodes: witnesses.into_iter().chain([own]).collect(), had_address, asked: None }
    }

    /// Takes the answers to the previous step, if any, and the time since the first.
    pub fn next(&mut self, answers: &BTreeMap<ReplicaId, Answer>, elapsed_ms: u64) -> Step {
        if let Some((node, refusal)) = answers.iter().find_map(|(node, answer)| Some((*node, answer.err()?))) {
            return Step::Refused(node, refusal);
        }

        let awaits_original = self.had_address && !answers.contains_key(&self.own) && elapsed_ms < ORIGINAL_WAIT_MS;
        match self.asked {
            Some(Question::Register) => Step::Run,
            Some(Question::Check) if !awaits_original => {
                self.asked = Some(Question::Register);
                Step::Ask(Question::Register, answers.keys().copied().filter(|node| *node != self.own).collect())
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
