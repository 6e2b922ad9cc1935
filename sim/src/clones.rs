//! The fault "a node's disk is cloned", which tests the shipped [`replica::identity`].
//!
//! A clone has a node's identity but lacks its later promises and log entries, so a quorum with the clone can lose
//! acknowledged updates. Against that, each message carries a *mark*: the sender's process and its count of flushed
//! log batches. Every node is a *witness* that remembers the others' marks, and refuses a disk that is behind them.
//!
//! A disk is copied at any moment, whether its node runs, is frozen or is down, and the copy boots later. An admitted
//! copy takes over the node's links, and the checkers report what is lost by that. Every ordinary start must be
//! admitted.
//!
//! A copy boots only if it can reach the original, or a witness that has heard the original after it moved past the
//! copy. Otherwise nothing could tell the copy from a restart.

use std::collections::{BTreeMap, BTreeSet};

use ::replica::identity::{Admission, Answer, Mark, ORIGINAL_WAIT_MS, Question, Starts, Step, Witness};
use multicast::ids::{GroupId, Incarnation, ReplicaId};

use crate::disk::Disk;
use crate::network::End;
use crate::planted::Bug;
use crate::replica::Replica;
use crate::world::World;

/// What one node's disk records about its own identity and about the other nodes.
#[derive(Clone, Debug, Default)]
pub struct Identities {
    /// The disk's incarnation, and the processes that have run on it. `None` in a run without clones.
    starts: Option<(Incarnation, Starts)>,
    /// What the running node knows as a witness.
    memory: Memory,
    /// The durable version of `memory`, which a restart loads.
    saved: Memory,
}

#[derive(Clone, Debug, Default)]
struct Memory {
    witness: Witness,
    /// The ground truth against which `witness` is tested: the copies that this node can know to be outdated, because
    /// it has heard their originals at a later mark. Each is named by its [`DiskCopy::taken_at`].
    outdated: BTreeSet<u64>,
}

impl Identities {
    /// Makes the witness durable.
    pub fn save(&mut self) {
        self.saved = self.memory.clone();
    }
}

/// What a message says about its sender.
#[derive(Clone, Copy, Debug)]
pub struct Sender {
    mark: Mark,
    /// The `taken_at` of the waiting copy of the sender's disk, if the sender's mark has moved past that copy.
    outdates: Option<u64>,
}

/// A copy that has not booted yet.
pub struct DiskCopy {
    node: ReplicaId,
    /// The simulated time of the copying, which also identifies the copy.
    taken_at: u64,
    disk: Disk,
    replicas: BTreeMap<GroupId, Replica>,
}

/// The present mark of a disk, or `None` if it records no start.
fn mark(disk: &Disk) -> Option<Mark> {
    Some(Mark {
        process: disk.identities.starts.as_ref()?.1.process(),
        batches: disk.flushes,
    })
}

impl World {
    /// Boots the last copy, and takes the next.
    pub(crate) fn clone_disk(&mut self) {
        if let Some(copy) = self.disk_copy.take() {
            self.boot_copy(copy);
        }

        let Some(node) = self.rnd.choose(self.nodes.values()) else {
            return;
        };
        let mut disk = node.disk.clone();
        // The copy holds only what a crash at this moment would leave.
        disk.crash(&mut self.rnd);
        let replicas = node
            .replicas
            .iter()
            .map(|(group, replica)| (*group, replica.stopped_copy()))
            .collect();
        self.disk_copy = Some(DiskCopy {
            node: node.id,
            taken_at: self.now,
            disk,
            replicas,
        });
        self.trace
            .line(self.now, || format!("the disk of {} is copied", node.id));
    }

    /// Has a copy seek admission, and replaces its original if it is admitted. Skips a copy that nobody could detect.
    fn boot_copy(&mut self, copy: DiskCopy) {
        let id = copy.node;
        let Some((incarnation, before)) = copy.disk.identities.starts.clone() else {
            return;
        };
        let is_replaced = self.nodes[&id]
            .disk
            .identities
            .starts
            .as_ref()
            .is_none_or(|(present, _)| *present != incarnation);

        // On many machines the node's own name resolves to the machine itself, so a copy often misses its original.
        let finds_original = self.rnd.chance(300) && self.reaches(id, id);
        let is_known_outdated = self.nodes.values().any(|peer| {
            peer.id != id && self.reaches(id, peer.id) && peer.disk.identities.memory.outdated.contains(&copy.taken_at)
        });
        if is_replaced || !(finds_original || is_known_outdated) {
            return;
        }

        let starts = Starts::after(
            Some(before),
            incarnation,
            Mark {
                process: self.rnd.next(),
                batches: copy.disk.flushes,
            },
        );
        let answer = self.seek_admission(id, &starts, finds_original);
        self.trace
            .line(self.now, || format!("a clone of {id} boots: {answer:?}"));
        if answer.is_ok() {
            self.crash(id, "its clone has taken its links");
            let Some(node) = self.nodes.get_mut(&id) else { return };
            node.disk = copy.disk;
            node.disk.identities.starts = Some((incarnation, starts));
            node.replicas = copy.replicas;
            self.start(id);
        }
    }

    /// Registers a node that starts on its own disk with the witnesses. A refusal is a violation.
    pub(crate) fn admit(&mut self, id: ReplicaId) {
        let Some(node) = self.nodes.get_mut(&id).filter(|_| self.options.faults.clone > 0) else {
            return;
        };
        let identities = &mut node.disk.identities;
        identities.memory = identities.saved.clone();

        let (incarnation, before) = identities.starts.take().unzip();
        let incarnation = incarnation.unwrap_or_else(|| Incarnation(self.rnd.next()));
        let starts = Starts::after(
            before,
            incarnation,
            Mark {
                process: self.rnd.next(),
                batches: node.disk.flushes,
            },
        );
        identities.starts = Some((incarnation, starts.clone()));

        if let Err(refusal) = self.seek_admission(id, &starts, true) {
            self.violate(format!("{id} is refused on its own disk: {refusal}"));
        }
    }

    /// What a message that this node sends now says about it; nothing in a run without clones.
    pub(crate) fn sender(&self, id: ReplicaId) -> Option<Sender> {
        let now = mark(&self.nodes.get(&id)?.disk)?;
        let outdated = self
            .disk_copy
            .as_ref()
            .filter(|copy| copy.node == id && mark(&copy.disk) != Some(now));
        Some(Sender {
            mark: now,
            outdates: outdated.map(|copy| copy.taken_at),
        })
    }

    /// True if the receiver's witness lets a message through.
    pub(crate) fn hears(&mut self, from: ReplicaId, to: ReplicaId, sender: Option<Sender>) -> bool {
        let Some(sender) = sender.filter(|_| from != to && self.nodes.get(&to).is_some_and(|node| node.up)) else {
            return true;
        };
        if self.note_mark(from, to, sender) {
            return true;
        }

        // A witness that missed the sender's start judges the process at its first message.
        let Some((_, starts)) = self.nodes[&from].disk.identities.starts.clone() else {
            return false;
        };
        if let Err(refusal) = self.ask_witness(Question::Register, from, to, &starts) {
            self.violate(format!("{to} refuses the running {from}: {refusal}"));
        }
        self.note_mark(from, to, sender)
    }

    /// Shows a message's mark to the receiver's witness. False if the sender's process is not registered there.
    fn note_mark(&mut self, from: ReplicaId, to: ReplicaId, sender: Sender) -> bool {
        let Some(memory) = self.nodes.get_mut(&to).map(|node| &mut node.disk.identities.memory) else {
            return false;
        };
        let is_heard = memory.witness.hear(from, sender.mark) || self.bug == Some(Bug::AdmitClones);
        memory.outdated.extend(sender.outdates.filter(|_| is_heard));
        is_heard
    }

    /// Runs the admission of a starting process to its end. With `reaches_address`, the process can also ask whoever
    /// runs at the node's own address.
    fn seek_admission(&mut self, id: ReplicaId, starts: &Starts, reaches_address: bool) -> Answer {
        let mut admission = Admission::new(id, self.nodes.keys().copied(), true);
        let mut answers = BTreeMap::new();
        loop {
            // No time passes here, so the wait for the original is reported as over.
            match admission.next(&answers, ORIGINAL_WAIT_MS) {
                Step::Run => return Ok(()),
                Step::Refused(_, refusal) => return Err(refusal),
                Step::Ask(question, mut nodes) => {
                    nodes.retain(|node| self.reaches(id, *node) && (*node != id || reaches_address));
                    answers = nodes
                        .into_iter()
                        .map(|to| (to, self.ask_witness(question, id, to, starts)))
                        .collect();
                }
            }
        }
    }

    /// The answer of node `to`. If `from == to`, the process on the node's present disk answers a caller with its name.
    fn ask_witness(&mut self, question: Question, from: ReplicaId, to: ReplicaId, starts: &Starts) -> Answer {
        let Some(node) = self.nodes.get_mut(&to).filter(|_| self.bug != Some(Bug::AdmitClones)) else {
            return Ok(());
        };
        let identities = &mut node.disk.identities;
        if from == to {
            return identities
                .starts
                .as_ref()
                .map_or(Ok(()), |(_, own)| own.answer_namesake(starts));
        }

        identities.memory.witness.answer(question, from, starts)?;
        if question == Question::Register {
            identities.save();
        }
        Ok(())
    }

    /// Whether `to` runs, is not paused, and is connected to `from` in both directions.
    fn reaches(&self, from: ReplicaId, to: ReplicaId) -> bool {
        let is_cut = |from, to| self.network.is_cut(End::Node(from), End::Node(to));
        let node = &self.nodes[&to];
        node.up && node.paused_until <= self.now && !is_cut(from, to) && !is_cut(to, from)
    }
}
