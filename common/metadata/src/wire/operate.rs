//! Operator requests to a node, and their results. Most query or change the members of groups. The others repair a
//! replica, raise a group's level, list or purge the remains of deleted data, or look into the buckets.
//!
//! A *level* is a group's feature version. An *incarnation* distinguishes a replica from earlier ones on the same node.

use std::collections::BTreeSet;

use multicast::ids::{GroupId, Incarnation, Level, LogIndex, ReplicaId};
use multicast::membership::{ChangeRefused, ForceRefused, MemberChange, Membership};
use serde::{Deserialize, Serialize};

use crate::wire::types::{BlobId, BlobRef, InodeId};

/// The name in the certificate of those who may operate a cluster.
pub const OPERATOR: &str = "admin";

/// The groups' memberships and the nodes' addresses, as far as one node knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Directory {
    /// The groups of which it knows more than the configuration says, or has a replica.
    pub groups: Vec<GroupMembers>,
    /// The nodes that it knows.
    pub nodes: Vec<NodeAddress>,
}

/// One group's members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupMembers {
    /// The group.
    pub group: GroupId,
    /// Its members, committed.
    pub members: Membership,
    /// The applied index of the answering node's replica, if it has a readable one.
    pub applied: Option<LogIndex>,
}

/// A node's identity and address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAddress {
    /// Its number: that of its replicas.
    pub number: ReplicaId,
    /// Its name, as in its certificate.
    pub name: String,
    /// Its region.
    pub region: String,
    /// `host:port` where it listens.
    pub address: String,
}

/// An operator's request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// Creates a replica of the group on this node, unless it has one. The replica does not count until the group adds
    /// it.
    Host {
        /// The group.
        group: GroupId,
    },
    /// Stops this node's replica and deletes its data. Refused while it is a member.
    Unhost {
        /// The group.
        group: GroupId,
        /// The membership according to the primary: a removed replica has usually not learned of its removal.
        members: Membership,
    },
    /// Changes the group's membership. Must be sent to the primary.
    Change {
        /// The group.
        group: GroupId,
        /// The change to make.
        change: MemberChange,
    },
    /// The node's replica becomes the only voter of its group, without consensus: see
    /// [`multicast::Core::force_membership`].
    Force {
        /// The group.
        group: GroupId,
        /// The replica that is meant.
        replica: ReplicaId,
        /// The incarnation that the replica must have.
        incarnation: Incarnation,
        /// Members that may follow it.
        keep: Vec<ReplicaId>,
    },
    /// Discards the diverged state of this node's replica, which then gets a state transfer. Allowed only if the group
    /// can continue without it.
    Rebuild {
        /// The group.
        group: GroupId,
        /// The replica that is meant.
        replica: ReplicaId,
        /// The incarnation that the replica must have.
        incarnation: Incarnation,
    },
    /// The group's log may hold what this level allows from now on. Only its primary does it, and only if the program
    /// of every node that hosts a member knows the level.
    RaiseLevel {
        /// The group.
        group: GroupId,
        /// The level.
        level: Level,
    },
    /// The node's replica, a voter that is halted at this entry, tries to become primary and have the group skip the
    /// entry: see [`multicast::Core::skip_entry`].
    Skip {
        /// The group.
        group: GroupId,
        /// The entry.
        index: LogIndex,
    },
    /// Asks what the node's replica has not deleted yet.
    Leftovers {
        /// The group.
        group: GroupId,
        /// Where the page begins. The default value asks for the first page.
        from: GarbagePosition,
    },
    /// The node rewrites its log and its states, so that its files have nothing that these entries have deleted. That
    /// may take longer than a client waits: a repetition is refused until the work is done, and then succeeds.
    Purge {
        /// For each group, a committed entry.
        through: Vec<(GroupId, LogIndex)>,
    },
    /// Has the node probe all buckets now. Any client but a tenant may ask for that.
    ProbeBuckets {
        /// Also look for a sample of the blobs.
        samples: bool,
    },
    /// As [`Operation::Change`], unless the members have changed since it was planned.
    ChangeFrom {
        /// The group.
        group: GroupId,
        /// The version of the membership on which the plan rests.
        version: u64,
        /// The change to make.
        change: MemberChange,
    },
    /// Gives up the entries that a force has dropped and this node's replica has kept. A member then takes a state
    /// transfer, and any other replica ends as with [`Operation::Unhost`].
    Discard {
        /// The group.
        group: GroupId,
        /// Its present members.
        members: Membership,
    },
    /// As [`Operation::RaiseLevel`], also while members are unreachable. They are refused if they return with a program
    /// that does not know the level. Only for nodes that support level 9.
    ForceLevel {
        /// The group.
        group: GroupId,
        /// The level.
        level: Level,
    },
    /// The node's replica loads its group's backup, if that is further ahead. The request is repeated while the answer
    /// is [`Operated::CatchingUp`]. Only for nodes that support level 9.
    CatchUp {
        /// The group.
        group: GroupId,
        /// A random number of the command, which must not get the result of an interrupted one.
        run: u64,
    },
    /// Asks what the log of the node's replica has after an entry. Only for nodes that support level 9.
    Dropped {
        /// The group.
        group: GroupId,
        /// The last entry that the group has kept through a force.
        after: LogIndex,
    },
    /// Tells the node's replica of a force that a bucket has the mark of. Only for nodes that support level 9.
    HearForce {
        /// The group.
        group: GroupId,
        /// The number of the force.
        number: u64,
    },
    /// Has the node read blobs in a bucket, and say which are sound. Only for nodes that support level 9.
    CheckBlobs(BlobCheck),
}

/// The blobs of [`Operation::CheckBlobs`], and where to look.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobCheck {
    /// The number of the bucket's region.
    pub region: u16,
    /// The [generation](BlobId::bucket_generation) of that bucket. A node that knows another one refuses.
    pub generation: u8,
    /// The blobs, with their lengths and checksums.
    pub blobs: Vec<BlobRef>,
}

/// The result of [`Operation::CatchUp`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaughtUp {
    /// The number of log entries that the replica has gained.
    pub gained_entries: u64,
    /// The regions whose buckets have not answered the node.
    pub unlisted: Vec<String>,
}

/// What the log entries that a force has dropped were to change. An entry may have been refused when it executed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dropped {
    /// The log still has all of the entries.
    pub is_complete: bool,
    /// Some change files, names or attributes.
    pub changes_files: bool,
    /// The names of the snapshots that they create.
    pub snapshots: BTreeSet<String>,
    /// Their changes of rights and settings, in words.
    pub settings: BTreeSet<String>,
}

impl Dropped {
    /// Whether the entries are known to be only the cluster's own housekeeping.
    #[must_use]
    pub fn is_housekeeping(&self) -> bool {
        self.is_complete && !self.changes_files && self.snapshots.is_empty() && self.settings.is_empty()
    }
}

/// A place in a group's two lists of garbage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GarbagePosition {
    /// The place is in the second list, whose blobs this group no longer refers to but other groups may.
    pub is_doubtful: bool,
    /// The number, in that list, of the last blob before this place; zero at the beginning.
    pub after: u64,
}

/// What is removed in a group, and not deleted yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leftovers {
    /// Removed and truncated inodes that still have their old rows; only on the first page.
    pub inodes: Vec<InodeId>,
    /// Blobs that nothing in the group refers to.
    pub blobs: Vec<BlobId>,
    /// Where the next page begins.
    pub next: Option<GarbagePosition>,
}

impl Operation {
    /// The group that it is about; the global one if it is about the whole node.
    #[must_use]
    pub fn group(&self) -> GroupId {
        match *self {
            Operation::Host { group }
            | Operation::Unhost { group, .. }
            | Operation::Discard { group, .. }
            | Operation::Change { group, .. }
            | Operation::ChangeFrom { group, .. }
            | Operation::Force { group, .. }
            | Operation::Rebuild { group, .. }
            | Operation::Skip { group, .. }
            | Operation::Leftovers { group, .. }
            | Operation::ForceLevel { group, .. }
            | Operation::CatchUp { group, .. }
            | Operation::Dropped { group, .. }
            | Operation::HearForce { group, .. }
            | Operation::RaiseLevel { group, .. } => group,
            Operation::Purge { .. } | Operation::ProbeBuckets { .. } | Operation::CheckBlobs(_) => GroupId::GLOBAL,
        }
    }
}

/// The result of an [`Operation`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operated {
    /// There is a replica, with this incarnation.
    Hosted(Incarnation),
    /// There is no replica.
    Unhosted,
    /// The change is logged at this index. It is done when it is committed, and may be undone by another primary until
    /// then.
    Logged(LogIndex),
    /// Nothing was done.
    Refused(Refusal),
    /// The replica has given its state up, and waits for a copy.
    Rebuilding,
    /// The replica campaigns in order to skip the entry. It may fail to win.
    Skipping,
    /// To [`Operation::Leftovers`].
    Leftovers(Box<Leftovers>),
    /// The node's files are rewritten.
    Purged,
    /// The number of a round of probes. The node's status will report on the buckets with this round, or a later one.
    Probing(u64),
    /// The replica is loading the backup.
    CatchingUp,
    /// The replica has all that the backup has.
    CaughtUp(CaughtUp),
    /// To [`Operation::Dropped`].
    Dropped(Box<Dropped>),
    /// The replica hears of the force before any later request.
    Heard,
    /// The blobs of [`Operation::CheckBlobs`] that the bucket has with the right bytes.
    SoundBlobs(Vec<BlobId>),
}

/// Why nothing was done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The certificate is not an operator's.
    NotPermitted,
    /// There is no such group.
    UnknownGroup,
    /// The replica is a member of its group.
    StillMember,
    /// The replica's state has diverged from its group's, and it serves nothing.
    Quarantined,
    /// The members were not changed.
    Change(ChangeRefused),
    /// The members were not forced.
    Force(ForceRefused),
    /// Any other failure, with a message for the operator.
    Failed(String),
}

impl std::fmt::Display for Refusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Refusal::NotPermitted => write!(f, "this operation requires the certificate client.{OPERATOR}"),
            Refusal::UnknownGroup => f.write_str("the node does not know this group"),
            Refusal::StillMember => f.write_str("the node's replica is still a member of the group: remove it first"),
            Refusal::Quarantined => f.write_str("the node's replica is quarantined"),
            Refusal::Change(refused) => refused.fmt(f),
            Refusal::Force(refused) => refused.fmt(f),
            Refusal::Failed(why) => f.write_str(why),
        }
    }
}
