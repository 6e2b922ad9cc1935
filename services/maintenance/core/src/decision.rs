//! The garbage collector's decision on which blobs of one batch may be deleted. It is a state machine without I/O: a
//! *driver* makes its requests and passes in the answers.
//!
//! Each group counts only its own references to a blob. A file can move between groups, and a client can refer to an
//! uploaded blob late, so one read of all groups does not prove a blob unused. A decision therefore has three steps:
//!
//! 1. The groups *retire* the blobs: a group without a reference promises to refuse new ones.
//! 2. All groups are asked for their references. From now on, a group can only gain one with a file that moves there.
//! 3. Each group keeps two *sums*: checksums of the files that have departed and of those that have arrived. If the
//!    departures now equal the arrivals of step 2, no file was moving, and the unreferenced blobs are free for ever.
//!
//! The blobs in question are either *garbage*, which a group lists after their last reference there has gone, or
//! *strays*, which were found in a bucket. `common/metadata/src/execute/ops/collect.rs` has the proof.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::take;
use std::sync::atomic::{AtomicU64, Ordering};

use metadata::wire::types::BlobId;
use metadata::wire::values::Moves;
use multicast::ids::GroupId;

/// The cluster according to the collector's configuration, which may be out of date.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterView {
    /// The configured groups.
    pub groups: BTreeSet<GroupId>,
    /// Groups that have been deleted; nodes and clocks may still name them.
    pub deleted_groups: BTreeSet<GroupId>,
    /// The *epoch*, a number that each failover raises and writes into the buckets. A collector that knows only an
    /// earlier one must delete nothing.
    pub epoch: u64,
    /// True from a failover until the region has returned or is removed.
    pub has_lost_region: bool,
}

/// A request to the driver. All requests of one decision must go through one client, so that each read sees the updates
/// before it. If a request fails, the driver drops the decision and deletes nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Ask all nodes for the groups that they know. The answer is [`Answer::Groups`].
    Groups,
    /// Read `BlobsInUse`. The answer is [`Answer::Usage`].
    Usage {
        /// The group to read from.
        group: GroupId,
        /// The blobs in question.
        blobs: Vec<BlobId>,
    },
    /// Commit `Collected`. The answer is [`Answer::Logged`].
    Log {
        /// The group to update.
        group: GroupId,
        /// The blobs to retire. An update without blobs only orders the reads that follow.
        blobs: Vec<BlobId>,
    },
    /// Read the client's clock. The answer is [`Answer::Clock`].
    Clock,
    /// Ask all nodes for the status of their replicas. The answer is [`Answer::Quiet`].
    Quiet,
}

/// The driver's answer to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The groups that any reachable node knows.
    Groups(BTreeSet<GroupId>),
    /// One group's use of the blobs in question.
    Usage {
        /// The blobs that the group references.
        used: Vec<BlobId>,
        /// The blobs that the group lists as garbage.
        garbage: Vec<BlobId>,
        /// The group's checksums of moved files.
        moves: Moves,
    },
    /// The update has been executed.
    Logged,
    /// The groups that the client's clock names.
    Clock(BTreeSet<GroupId>),
    /// The groups whose primary has reached the client's clock and has no unfinished update.
    Quiet(BTreeSet<GroupId>),
}

/// The driver's next step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Make the request, and pass the result to [`Decision::answer`].
    Ask(Request),
    /// The decision is made.
    Done(Verdict),
}

/// The result of a [`Decision`]. Only [`Verdict::Delete`] permits a deletion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Delete the free blobs, unless a bucket has a later epoch.
    Delete {
        /// Blobs that are unreferenced and will stay so.
        free: Vec<BlobId>,
        /// Blobs that a group with a lower number lists as garbage too, and deletes when no other group lists them.
        handed_over: Vec<BlobId>,
        /// The epoch that the collector knows.
        epoch: u64,
    },
    /// Files moved between groups meanwhile; try again soon.
    FilesMoved,
    /// This group exists, but was not queried.
    MissedGroup(GroupId),
    /// The driver gave an answer that does not fit the request.
    WrongAnswer,
}

/// The purpose of the queued requests.
#[derive(Clone, Copy, Debug)]
enum Stage {
    /// Finds groups that are missing from the configuration: their files may reference any blob.
    Discover,
    /// Reads first, so that nothing is logged for blobs in use.
    Filter,
    /// The other groups retire the blobs, and all are read again.
    Retire,
    /// Reads the departures, to compare them with the sum of the arrivals that `Retire` has read.
    Confirm { arrived: u64 },
    /// The sums differ by an unexpected amount. The difference may be permanent: a deleted group has taken its sums
    /// along, or a recovered one has lost its half of a move. That is certain only if no move is under way. A move that
    /// `before` has in part is in the logs of all its groups, so it is unfinished there, or changes the sums.
    AwaitQuiet { before: Moves, difference: u64 },
    /// Reads the sums once more.
    Remeasure { before: Moves, difference: u64 },
}

/// The merged answers of one stage.
#[derive(Debug, Default)]
struct Answers {
    used: BTreeSet<BlobId>,
    /// The blobs that a group other than `garbage_of` lists as garbage, each with the first such group.
    garbage: BTreeMap<BlobId, GroupId>,
    moves: Moves,
    quiet: BTreeSet<GroupId>,
}

impl Answers {
    /// Another group's garbage is left to that group, which observes its own grace period: the time for which readers
    /// may still fetch a blob after its last reference has gone.
    fn is_free(&self, blob: &BlobId) -> bool {
        !self.used.contains(blob) && !self.garbage.contains_key(blob)
    }
}

/// Decides which blobs of a batch are unreferenced and will stay so. It makes one request at a time.
#[derive(Debug)]
pub struct Decision<'a> {
    cluster: ClusterView,
    garbage_of: Option<GroupId>,
    imbalance: &'a AtomicU64,
    /// The blobs that no answer has ruled out yet.
    free: Vec<BlobId>,
    handed_over: Vec<BlobId>,
    stage: Stage,
    /// Never empty while there is no verdict.
    requests: VecDeque<Request>,
    answers: Answers,
    verdict: Option<Verdict>,
}

impl<'a> Decision<'a> {
    /// Begins a decision on `blobs`; `None` while a region is lost, because its last updates may refer to any blob.
    ///
    /// `garbage_of` is the group that lists the blobs as garbage, or `None` for strays. `imbalance` is the permanent
    /// difference between departures and arrivals as last measured; it begins at zero, and one collector's decisions
    /// share it.
    #[must_use]
    pub fn new(
        cluster: ClusterView,
        garbage_of: Option<GroupId>,
        blobs: &[BlobId],
        imbalance: &'a AtomicU64,
    ) -> Option<Decision<'a>> {
        (!cluster.has_lost_region).then(|| Decision {
            cluster,
            garbage_of,
            imbalance,
            free: blobs.to_vec(),
            handed_over: Vec::new(),
            stage: Stage::Discover,
            requests: [Request::Groups].into(),
            answers: Answers::default(),
            verdict: None,
        })
    }

    /// The next step. It stays the same until [`Decision::answer`] is called.
    #[must_use]
    pub fn step(&self) -> Step {
        match (&self.verdict, self.requests.front()) {
            (Some(verdict), _) => Step::Done(verdict.clone()),
            (None, Some(request)) => Step::Ask(request.clone()),
            (None, None) => Step::Done(Verdict::WrongAnswer),
        }
    }

    /// Takes the answer to the request of [`Decision::step`].
    pub fn answer(&mut self, answer: Answer) {
        if self.verdict.is_none() {
            self.verdict = self.record(answer);
        }
        while self.verdict.is_none() && self.requests.is_empty() {
            self.verdict = self.finish_stage();
        }
    }

    /// Merges the answer to the first queued request. Returns a verdict only if the decision must be given up.
    fn record(&mut self, answer: Answer) -> Option<Verdict> {
        let ClusterView {
            groups, deleted_groups, ..
        } = &mut self.cluster;
        match (self.requests.pop_front(), answer) {
            (Some(Request::Groups), Answer::Groups(reported)) => {
                groups.extend(reported);
                groups.retain(|group| !deleted_groups.contains(group));
            }
            (Some(Request::Usage { group, .. }), Answer::Usage { used, garbage, moves }) => {
                let answers = &mut self.answers;
                answers.used.extend(used);
                for blob in garbage.into_iter().filter(|_| Some(group) != self.garbage_of) {
                    answers.garbage.entry(blob).or_insert(group);
                }
                answers.moves.departed = answers.moves.departed.wrapping_add(moves.departed);
                answers.moves.arrived = answers.moves.arrived.wrapping_add(moves.arrived);
            }
            (Some(Request::Log { .. }), Answer::Logged) => {}
            // The state of a group that a file has left depends on the destination group, so the clock names that group
            // by now.
            (Some(Request::Clock), Answer::Clock(named)) => {
                let is_missed = |group: &GroupId| !groups.contains(group) && !deleted_groups.contains(group);
                return named.into_iter().find(is_missed).map(Verdict::MissedGroup);
            }
            (Some(Request::Quiet), Answer::Quiet(quiet)) => self.answers.quiet = quiet,
            _ => return Some(Verdict::WrongAnswer),
        }
        None
    }

    /// Queues the requests of the next stage, or returns the verdict.
    fn finish_stage(&mut self) -> Option<Verdict> {
        let answers = take(&mut self.answers);
        self.stage = match self.stage {
            Stage::Discover => {
                self.read_all(&self.free.clone());
                self.requests.push_back(Request::Clock);
                Stage::Filter
            }
            Stage::Filter => {
                // Of several groups that list a blob as garbage, the one with the lowest number deletes it.
                let is_below = |blob: &BlobId| {
                    answers
                        .garbage
                        .get(blob)
                        .zip(self.garbage_of)
                        .is_some_and(|(other, own)| *other < own)
                };
                self.handed_over = self.free.iter().copied().filter(is_below).collect();
                self.free.retain(|blob| answers.is_free(blob));
                if self.free.is_empty() {
                    return Some(self.delete());
                }
                let free = self.free.clone();
                self.log_in_all_but(self.garbage_of, &free);
                self.read_all(&free);
                Stage::Retire
            }
            Stage::Retire => {
                self.free.retain(|blob| answers.is_free(blob));
                self.read_moves();
                // A move into a group that is not queried would look like one that is lost.
                self.requests.push_back(Request::Clock);
                Stage::Confirm {
                    arrived: answers.moves.arrived,
                }
            }
            Stage::Confirm { arrived } => {
                let difference = answers.moves.departed.wrapping_sub(arrived);
                if difference == self.imbalance.load(Ordering::Relaxed) {
                    return Some(self.conclude(difference));
                }
                self.log_in_all_but(None, &[]);
                self.requests.push_back(Request::Quiet);
                Stage::AwaitQuiet {
                    before: answers.moves,
                    difference,
                }
            }
            Stage::AwaitQuiet { before, difference } => {
                if !self.cluster.groups.is_subset(&answers.quiet) {
                    return Some(self.conclude(difference));
                }
                self.read_moves();
                Stage::Remeasure { before, difference }
            }
            Stage::Remeasure { before, difference } => {
                // All groups were quiet and the sums have not changed, so their difference is permanent.
                if answers.moves == before {
                    self.imbalance
                        .store(before.departed.wrapping_sub(before.arrived), Ordering::Relaxed);
                }
                return Some(self.conclude(difference));
            }
        };
        None
    }

    /// Permits the deletion only if the measured `difference` of the sums is the permanent one, so that no file moved.
    fn conclude(&mut self, difference: u64) -> Verdict {
        if difference == self.imbalance.load(Ordering::Relaxed) {
            self.delete()
        } else {
            Verdict::FilesMoved
        }
    }

    fn delete(&mut self) -> Verdict {
        let (free, handed_over) = (take(&mut self.free), take(&mut self.handed_over));
        Verdict::Delete {
            free,
            handed_over,
            epoch: self.cluster.epoch,
        }
    }

    /// Reads the sums of all groups. An empty update in each group comes first, so that no read is answered from an
    /// older state.
    fn read_moves(&mut self) {
        self.log_in_all_but(None, &[]);
        self.read_all(&[]);
    }

    fn read_all(&mut self, blobs: &[BlobId]) {
        self.requests
            .extend(self.cluster.groups.iter().map(|&group| Request::Usage {
                group,
                blobs: blobs.to_vec(),
            }));
    }

    /// Queues an update that retires `blobs` in every group other than `except`.
    fn log_in_all_but(&mut self, except: Option<GroupId>, blobs: &[BlobId]) {
        let groups = self.cluster.groups.iter().filter(|group| Some(**group) != except);
        self.requests.extend(groups.map(|&group| Request::Log {
            group,
            blobs: blobs.to_vec(),
        }));
    }
}

#[cfg(test)]
mod tests;
