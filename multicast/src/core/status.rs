//! What a replica reports about itself.
//!
//! An *incarnation* identifies a replica's disk. The destinations of a multi-group command exchange first their
//! proposed timestamps, and then their *contributions*: their verdicts on the command.

use crate::ids::{Ballot, CommandId, GroupId, Incarnation, LogIndex, ReplicaId};
use crate::membership::{MemberRole, Membership};
use crate::time::Time;

/// A replica's state for display.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The replica's group.
    pub group: GroupId,
    /// The replica's number.
    pub replica: ReplicaId,
    /// The incarnation of the replica's disk.
    pub incarnation: Incarnation,
    /// The group's members by its log, committed or not.
    pub membership: Membership,
    /// True if other replicas have reported that this one was removed from the group.
    pub is_expelled: bool,
    /// The replica's role.
    pub role: RoleName,
    /// The primary, if known.
    pub primary: Option<ReplicaId>,
    /// The highest ballot it promised.
    pub promised: Ballot,
    /// The last index of the log.
    pub last: LogIndex,
    /// The ballot of the last entry. Of two logs, the one with the higher ballot is ahead, regardless of length.
    pub last_ballot: Ballot,
    /// The last index that is on the local disk.
    pub durable: LogIndex,
    /// The last index known to be on a quorum.
    pub committed: LogIndex,
    /// The last index applied to the state.
    pub applied: LogIndex,
    /// Commands taken and not executed (primary only).
    pub in_flight: usize,
    /// The progress of each other member (primary only).
    pub followers: Vec<FollowerStatus>,
    /// Set while this voter lags so far behind that the entries it needs were dropped: the oldest entry that the
    /// primary has.
    pub too_far_behind: Option<LogIndex>,
    /// The groups that leave requests unanswered, each with the time since which it does (primary only).
    pub silent_groups: Vec<(GroupId, Time)>,
}

/// A follower's replication progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FollowerStatus {
    /// The member.
    pub replica: ReplicaId,
    /// The incarnation of the member's disk.
    pub incarnation: Incarnation,
    /// The member's role.
    pub role: MemberRole,
    /// The member's log on disk equals the primary's up to this index.
    pub matched: LogIndex,
    /// When the member last answered.
    pub heard: Time,
    /// The member lacks entries that were dropped, and needs a state transfer.
    pub beyond_help: bool,
    /// A state transfer to the member is in progress.
    pub is_copying: bool,
    /// The new incarnation, if the member came back with another disk.
    pub other_disk: Option<Incarnation>,
}

/// A replica's role, for display.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoleName {
    /// Follows a primary, or waits for one.
    Follower,
    /// Is probing or campaigning to become primary.
    Candidate,
    /// Is primary but has not applied all entries of earlier ballots.
    Recovering,
    /// Is primary and takes commands.
    Primary,
}

/// An unfinished command, for display.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unfinished {
    /// The command.
    pub id: CommandId,
    /// Its destinations.
    pub groups: Vec<GroupId>,
    /// When this primary learned of the command.
    pub since: Time,
    /// True while its keys are locked here.
    pub locks_keys: bool,
    /// The reasons why the command is waiting.
    pub waits_for: Vec<Wait>,
}

/// A reason why an unfinished command is waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// One of its records is not yet committed in this group.
    OwnLog,
    /// That group's timestamp.
    Timestamp(GroupId),
    /// A conflicting command that comes first.
    Conflict(CommandId),
    /// That group's contribution.
    Contribution(GroupId),
    /// That group's confirmation that it has finished the command.
    Close(GroupId),
}
