//! Settings of one replica's core.
//!
//! A client's command names the log positions that the client has seen in other groups. To verify them, a primary asks
//! those groups `HowFar` their logs are committed, which also subscribes it to their *progress reports*.

use std::collections::BTreeMap;

use crate::error::Error;
use crate::ids::{GroupId, Incarnation, Level, ReplicaId};
use crate::membership::VOTERS_MAX;

/// How a group was founded in an existing cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Founded {
    /// The disk of the group's only founding voter, unless it dates from the cluster's founding. A replica on any other
    /// disk is unknown to the group.
    pub disk: Option<Incarnation>,
    /// The level of its log from the first entry on.
    pub level: Level,
}

/// The most bytes of payload and footprint that any replica takes, whatever its limits say.
pub const COMMAND_BYTES_MAX: usize = 4 << 20;

/// The name of each node's region.
pub type Regions = BTreeMap<ReplicaId, String>;

/// What is lost if a group loses its part of a command that other groups have executed. The stake decides whether the
/// command waits for that part to reach a *far member*, a member in a second region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stake {
    /// Nothing that is older than the command is lost, so the command does not wait.
    Nothing,
    /// The groups disagree until a repair. The command waits unless the far members are silent.
    Agreement,
    /// Data that leave another group are lost, whether this group takes them over or a third one does. The command
    /// always waits.
    Takeover,
}

/// See [`Config::stake`].
pub type StakeOf = fn(GroupId, &crate::command::Command) -> Stake;

/// A replica's identity, known groups, timeouts and limits.
#[derive(Clone, Debug)]
pub struct Config {
    /// The group that this replica belongs to.
    pub group: GroupId,
    /// This replica.
    pub replica: ReplicaId,
    /// The incarnation of the replica's disk: a number that tells it from the node's earlier disks.
    pub incarnation: Incarnation,
    /// The voters of every group, the preferred primary first: the founding voters for this group, the last known ones
    /// for the others. Later changes to this group's membership are in its log.
    pub groups: BTreeMap<GroupId, Vec<ReplicaId>>,
    /// A voter that comes back with an empty disk is replaced automatically: it follows, and becomes a voter again once
    /// it has caught up. Default true.
    pub auto_replace: bool,
    /// Classic atomic multicast: every command conflicts with every other. For comparison and tests. Must be the same
    /// on all voters of all groups.
    pub classic: bool,
    /// The state machine lets commands overtake others in two cases: a command of one group that only reads a key does
    /// not depend on additions to it, and every command of several groups obeys a [veto](crate::Machine::veto), by
    /// which one destination ends it without effect. Default false.
    pub allows_overtaking: bool,
    /// A group's stake in a command of several groups. Default: the highest.
    pub stake: StakeOf,
    /// The region of each node, as far as known. Default: none, so nothing waits for a second region.
    pub regions: Regions,
    /// The level with which the log begins, if this replica begins it: all voters of the founding must know it. Later
    /// it is raised by [`crate::Core::raise_level`]. Default: the first.
    pub founding_level: Level,
    /// Seed of the jitter of election timeouts. Should differ between replicas.
    pub seed: u64,
    /// Timeouts and intervals.
    pub timing: Timing,
    /// Resource limits.
    pub limits: Limits,
}

/// Timeouts and intervals, all in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Interval between the heartbeats of an idle primary. Default 100.
    pub heartbeat_ms: u64,
    /// A follower that has heard nothing from a primary for this long, plus up to as much again (drawn anew each time),
    /// campaigns. At least three heartbeats and well above the round trip between voters. Default 1000.
    pub election_timeout_ms: u64,
    /// Delay before an unanswered request to another group's primary is resent; doubles with each attempt. Must exceed
    /// the round trip between groups, else everything is sent twice. Default 600.
    pub resend_ms: u64,
    /// Upper bound of the resend delay. Default 5000.
    pub resend_ms_max: u64,
    /// A group whose primary has left questions unanswered for this long gets no new commands from here. Default 5000.
    pub silence_ms: u64,
    /// A primary hands over to a voter that precedes it in the group's list once that voter has been up to date for
    /// this long. Zero: never. Default 10000.
    pub return_ms: u64,
    /// Ids that every destination has finished are forgotten by a log record at most this often. Default 200.
    pub forget_ms: u64,
    /// How long another group's primary receives progress reports after asking `HowFar`. Must exceed the resend
    /// interval, and should be the same everywhere. Default 10000.
    pub subscription_ms: u64,
    /// Minimum interval between progress reports. A client that has just seen this group's state waits about this long
    /// for its next command in another group. Default 10.
    pub progress_ms: u64,
    /// For this long after a `HowFar`, a primary reports faster, at intervals of one millisecond per subscriber. A
    /// subscriber renews after half of its own `eager_ms`, or after the resend interval if that is longer. Default
    /// 2000.
    pub eager_ms: u64,
    /// Minimum interval between appends to a spare voter (one beyond the quorum) under load. A longer interval costs
    /// less, but lets the voter lag more. Default 5.
    pub spare_ms: u64,
    /// Minimum interval between appends to a learner that has several of them unacknowledged, as a distant learner has
    /// under load. Default 20.
    pub learner_ms: u64,
    /// Minimum interval between appends to any other learner during a long series of commits. It does not apply for
    /// `eager_ms` after a read has waited on that learner. Default 10.
    pub pace_ms: u64,
}

/// Resource limits. Together they bound a core's memory to roughly `log_tail_bytes + in_flight_bytes × 2 +
/// append_window_bytes × followers`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Bytes of payload and footprint in one command. Default 1 MiB.
    pub command_bytes_max: usize,
    /// Commands accepted here and not executed yet; more are declined as overload. Default 16384.
    pub in_flight_max: usize,
    /// Total bytes of the commands in flight. Default 64 MiB.
    pub in_flight_bytes_max: usize,
    /// Unfinished commands that concern one other group; more are declined as overload. Default 4096.
    pub unfinished_per_group_max: usize,
    /// Bytes of entries in one append, catch-up or log read. Default 1 MiB (one entry may exceed it).
    pub append_batch_bytes: usize,
    /// Bytes of appends that one follower has not acknowledged. Default 8 MiB.
    pub append_window_bytes: usize,
    /// Bytes of entries in memory. Applied entries stay there while some member lacks them; beyond this limit the
    /// oldest are dropped, and read back from disk when needed. Default 32 MiB.
    pub log_tail_bytes: usize,
    /// Open sessions of the group. Default 65536.
    pub sessions_max: usize,
    /// Bytes of log on disk, counting only those since the process started. Beyond this the oldest applied entries are
    /// dropped even if a voter lacks them; that voter then needs a state transfer. Default 4 GiB.
    pub log_bytes_max: u64,
    /// Like `log_bytes_max`, in entries, including those from before a restart. Default 16 Mi.
    pub log_entries_max: u64,
    /// How far the time that a primary gives may be ahead of what a quorum's clocks say, in milliseconds. Default
    /// 10000.
    pub skew_ms_max: u64,
    /// Replicas of other groups that receive progress reports; any further ones must ask each time. Default 256.
    pub subscribers_max: usize,
}

impl Timing {
    /// A command that has waited this long for another group has *stalled*: that group has left a repeated request
    /// unanswered.
    #[must_use]
    pub fn stall_ms(&self) -> u64 {
        self.resend_ms.saturating_mul(2)
    }
}

impl Default for Timing {
    fn default() -> Self {
        Timing {
            heartbeat_ms: 100,
            election_timeout_ms: 1000,
            resend_ms: 600,
            resend_ms_max: 5000,
            silence_ms: 5000,
            return_ms: 10_000,
            forget_ms: 200,
            subscription_ms: 10_000,
            progress_ms: 10,
            eager_ms: 2000,
            spare_ms: 5,
            learner_ms: 20,
            pace_ms: 10,
        }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            command_bytes_max: 1 << 20,
            in_flight_max: 16_384,
            in_flight_bytes_max: 64 << 20,
            unfinished_per_group_max: 4096,
            append_batch_bytes: 1 << 20,
            append_window_bytes: 8 << 20,
            log_tail_bytes: 32 << 20,
            sessions_max: 65_536,
            log_bytes_max: 4 << 30,
            log_entries_max: 16 << 20,
            skew_ms_max: crate::node_clocks::SKEW_MS_MAX,
            subscribers_max: 256,
        }
    }
}

impl Config {
    /// A configuration with default timing and limits; the seed is the replica's number.
    #[must_use]
    pub fn new(group: GroupId, replica: ReplicaId, groups: BTreeMap<GroupId, Vec<ReplicaId>>) -> Self {
        Config {
            group,
            replica,
            incarnation: Incarnation::GENESIS,
            groups,
            auto_replace: true,
            classic: false,
            allows_overtaking: false,
            stake: |_, _| Stake::Takeover,
            regions: Regions::new(),
            founding_level: Level::FIRST,
            seed: (u64::from(group.0) << 32) | u64::from(replica.0),
            timing: Timing::default(),
            limits: Limits::default(),
        }
    }

    /// The voters of this group at its founding.
    #[must_use]
    pub fn voters(&self) -> &[ReplicaId] {
        self.groups.get(&self.group).map_or(&[], Vec::as_slice)
    }

    /// Checks that the settings are consistent.
    ///
    /// # Errors
    /// [`Error::Configuration`] with the first contradiction.
    pub fn check(&self) -> Result<(), Error> {
        let fail = |reason: String| Err(Error::Configuration(reason));
        if self.voters().is_empty() {
            return fail(format!("{} is not among the groups", self.group));
        }
        for (group, voters) in &self.groups {
            let mut distinct = voters.clone();
            distinct.sort_unstable();
            distinct.dedup();
            if distinct.len() != voters.len() || !(1..=VOTERS_MAX).contains(&voters.len()) {
                let count = voters.len();
                return fail(format!(
                    "group {group} has {count} voters, but needs 1 to {VOTERS_MAX} distinct ones"
                ));
            }
        }
        let timing = &self.timing;
        if timing.heartbeat_ms == 0 || timing.election_timeout_ms < timing.heartbeat_ms.saturating_mul(3) {
            return fail("the election timeout must be at least three heartbeats".to_owned());
        }
        if timing.resend_ms == 0 || timing.resend_ms_max < timing.resend_ms || timing.forget_ms == 0 {
            return fail(
                "the resend and forget intervals must not be zero, and the maximum resend interval must not \
                be below the initial one"
                    .to_owned(),
            );
        }
        if timing.progress_ms == 0 || timing.subscription_ms <= timing.resend_ms {
            return fail("progress_ms must not be zero, and subscription_ms must exceed resend_ms".to_owned());
        }
        if timing.eager_ms > timing.subscription_ms {
            return fail("eager_ms must not exceed subscription_ms".to_owned());
        }
        if self.limits.command_bytes_max > COMMAND_BYTES_MAX {
            return fail(format!(
                "the protocol does not support commands of more than {COMMAND_BYTES_MAX} bytes"
            ));
        }
        Ok(())
    }
}
