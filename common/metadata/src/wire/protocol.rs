//! The protocol between clients and nodes, on one framed channel per client and node.
//!
//! The order of a node's messages matters: a [`ToClient::Event`] precedes every reply that depends on it.
//!
//! A *stream* is the sequence of events in which a replica tells a subscribed client its progress and the keys that
//! have changed.

use bytes::Bytes;
use multicast::Elsewhere;
use multicast::command::{Command, Key};
use multicast::ids::{Generation, GroupId, Level, LogIndex, ReplicaId, SessionId, VectorClock};
use serde::{Deserialize, Serialize};

use crate::wire::access::{Denial, Introduction, KeyVersion, Secret, Voucher, Welcome};
use crate::wire::operate::{Directory, Operated, Operation};
use crate::wire::outcome::{Done, Outcome};
use crate::wire::read::{ReadOp, ReadResult};
use crate::wire::subvolume::{Amount, Label, Room};
use crate::wire::types::InodeId;
use crate::wire::writers::Writers;

/// Version of these messages; the channel's hello compares it.
pub const CLIENT_PROTOCOL_VERSION: u16 = 6;
/// The net channel kind of this protocol.
pub const CLIENT_CHANNEL_KIND: u8 = 1;

/// A session with more open inodes sends no [`Holding`], and releases each removed inode by an update.
pub const HOLDING_INODES_MAX: usize = 1 << 16;

/// The text of [`Reply::Invalid`] for an update that its group considers done: the client has acknowledged it, or has
/// reopened its session since first sending it.
pub const STALE: &str = "the client has acknowledged this sequence already";

/// The text of [`Reply::Unavailable`] for an update that a replica has accepted, and that may still execute. Clients
/// compare the words.
pub const STILL_PENDING: &str = "the update waits for others";

/// The text of [`Reply::Invalid`] for a client whose program does not know the cluster's level.
pub const OUTDATED: &str = "the cluster was upgraded, and no longer serves this release of globalfs: install the new \
                            one on this machine, then run `globalfs reload` for mounts, and restart other programs";

/// A message from a client to a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ToNode {
    /// Comes back with the reply; unique on this connection.
    pub request: u64,
    /// The request itself.
    pub body: Request,
}

/// A client's request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Registers the session in a group (through its primary's log), or renews it.
    OpenSession {
        /// The group.
        group: GroupId,
        /// The session.
        session: SessionId,
        /// A human-readable name of the mount and its host.
        label: String,
    },
    /// Ends the session in a group: locks and orphans are released.
    CloseSession {
        /// The group.
        group: GroupId,
        /// The session.
        session: SessionId,
    },
    /// Keeps the session's lease in every group whose primary is on this node.
    KeepAlive {
        /// The session.
        session: SessionId,
    },
    /// Starts the stream of events of a group from this node's replica. The reply carries the index from which it is
    /// complete.
    Subscribe {
        /// The group.
        group: GroupId,
        /// The session.
        session: SessionId,
    },
    /// Orders and executes a command whose payload is an encoded [`crate::wire::op::FsOp`].
    Update {
        /// The group whose primary coordinates the command; one of the destinations.
        group: GroupId,
        /// The command.
        command: Command,
    },
    /// Reads from this node's replica of a group.
    Read {
        /// The group.
        group: GroupId,
        /// The reading session. If it is subscribed here, it gets invalidations for the keys that it may cache.
        session: SessionId,
        /// The client's causal clock.
        clock: VectorClock,
        /// Read what the group's primary has executed now, not merely what the client has seen.
        linearizable: bool,
        /// The read to perform.
        op: ReadOp,
    },
    /// The state of this node and its replicas, for `globalfs status`: JSON.
    Status,
    /// The groups' memberships, as far as this node knows them.
    Members,
    /// An operator's request.
    Operate(Operation),
    /// A mount without a session has these files open; its region's node keeps them for a while. Answered by
    /// [`Reply::Alive`].
    Open(Vec<InodeId>),
    /// Tells a voter which removed files the session may need. Answered by [`Reply::Alive`].
    Holding(Holding),
    /// The first request on a tenant's channel.
    Introduce(Introduction),
    /// A key of an encrypted subvolume.
    Key {
        /// The subvolume.
        label: Label,
        /// `None` for the key with which new blobs are encrypted.
        version: Option<KeyVersion>,
        /// For a tenant whose clone has blobs of that subvolume.
        voucher: Option<Voucher>,
    },
    /// Has the node rebalance a quota for a tenant, who could otherwise forge shares.
    MakeRoom {
        /// The subvolume.
        label: Label,
        /// The group that has refused an update.
        group: GroupId,
        /// What that update adds.
        growth: Amount,
    },
    /// The bytes of files that a client's programs have moved since its last report. Nodes do not see that traffic.
    Traffic {
        /// The client's session, which need not be registered.
        session: SessionId,
        /// As in [`Request::OpenSession`].
        label: String,
        /// Bytes read, also from caches.
        read_bytes: u64,
        /// Bytes written.
        written_bytes: u64,
    },
    /// A client's updates since its last report.
    ReportWriters(Writers),
    /// The sum of the reports that this node has received.
    Writers {
        /// How far to look back.
        seconds: u64,
    },
    /// A client's reads of each group since its last report, for a node of its own region.
    ReportReads(Vec<(GroupId, u32)>),
}

/// A session's promise: of the inodes that were removed up to the indexes in `through`, it needs only those in `open`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holding {
    /// The session.
    pub session: SessionId,
    /// The positions of the session's streams, taken before `open` was listed. The session had dropped from its caches
    /// all names that were removed up to these positions.
    pub through: Vec<(GroupId, LogIndex)>,
    /// The session's open inodes in all groups, since it may not know that an inode has moved. At most
    /// [`HOLDING_INODES_MAX`].
    pub open: Vec<InodeId>,
}

/// A message from a node to a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToClient {
    /// Answers one request.
    Reply {
        /// The [`ToNode::request`] that is answered.
        request: u64,
        /// The reply itself.
        body: Reply,
    },
    /// A group's log has been applied up to `index` here.
    Event(Event),
    /// The levels of the groups that have replicas here. Sent first on a connection, and again before each `Alive`.
    Levels(Vec<(GroupId, Level)>),
    /// Vouchers, with which a tenant proves that its files use blobs of another subvolume, as clones do. Sent before
    /// the reply that names these blobs.
    Vouchers(Vec<Voucher>),
    /// The generations of this node's replicas, before anything else from them. A forced change of membership begins a
    /// new generation, which may reuse log indexes.
    Generations(Vec<(GroupId, Generation)>),
}

/// Progress and invalidations from a subscribed group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The group.
    pub group: GroupId,
    /// Applied up to here.
    pub index: LogIndex,
    /// Keys that the client has read and that have changed; it must drop them from its cache.
    pub invalidated: Vec<Key>,
    /// Those of `invalidated`, ascending, whose files have the same content, size and home as before. They stay
    /// subscribed, so the client may keep those files' pages. The
    /// [codec](crate::wire::codec::encode_to_client) appends the list to the message.
    #[serde(skip)]
    pub same_content: Vec<Key>,
    /// Drop everything of this group (the replica could not keep track).
    pub invalidate_all: bool,
    /// Inodes that lost their last name. The client sends `ReleaseOrphans` once it does not have them open.
    pub orphans: Vec<InodeId>,
    /// As [`Position::settled`].
    pub settled: LogIndex,
    /// The session's own multi-group updates that have executed here and are answered by another group. The results
    /// hold as of `index`, and the stream will invalidate them when they change.
    pub executed: Vec<Executed>,
    /// The state's dependencies on other groups, if `executed` exposes that state.
    pub dependencies: VectorClock,
}

impl Event {
    /// An event that only reports the applied index.
    #[must_use]
    pub fn quiet(group: GroupId, index: LogIndex) -> Event {
        Event {
            group,
            index,
            invalidated: Vec::new(),
            same_content: Vec::new(),
            invalidate_all: false,
            orphans: Vec::new(),
            settled: LogIndex::ZERO,
            executed: Vec::new(),
            dependencies: VectorClock::new(),
        }
    }
}

/// The result of one of the session's own updates in the group that sends the event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Executed {
    /// The update's sequence in its session.
    pub sequence: u64,
    /// The update's result.
    pub done: Done,
}

/// The position of the state that a reply reflects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The log index that the answer reflects: for an update the index at which it executed.
    pub index: LogIndex,
    /// That state's dependencies on other groups.
    pub dependencies: VectorClock,
    /// Every command that the group has prepared up to this index has executed in that state.
    pub settled: LogIndex,
}

/// A node's reply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// To `OpenSession`, `CloseSession`: logged and executed. To `Subscribe`: complete from here on.
    Session(Position),
    /// To `KeepAlive`.
    Alive,
    /// To `Update`: executed.
    Updated {
        /// The update's outcome.
        outcome: Outcome,
        /// The position at which it executed; if `is_noted`, a position at which the outcome still holds.
        position: Position,
        /// The session may cache the outcome like a read: the stream on this connection will invalidate it.
        is_noted: bool,
        /// The update's positions in its other destinations.
        elsewhere: Vec<Elsewhere>,
    },
    /// To `Read`.
    Read {
        /// The answer.
        result: ReadResult,
        /// The position of the state that was read.
        position: Position,
    },
    /// To `Status`: a JSON document.
    Status(Bytes),
    /// Another replica is (as far as known) the group's primary. Nothing was done.
    NotPrimary {
        /// The group.
        group: GroupId,
        /// The primary, if known.
        primary: Option<ReplicaId>,
    },
    /// This replica has not yet applied what the client has seen; another may have.
    Behind {
        /// Applied so far.
        applied: LogIndex,
    },
    /// Not now: a group that takes part cannot be reached, or too much is under way. Nothing was done; ask again.
    Unavailable {
        /// The unavailable group.
        group: GroupId,
        /// A human-readable reason.
        why: String,
    },
    /// The session is not (or no longer) registered in this group. Nothing was done.
    UnknownSession {
        /// The group.
        group: GroupId,
    },
    /// This node has no replica of that group.
    UnknownGroup {
        /// The group.
        group: GroupId,
    },
    /// The request makes no sense; asking again will not help.
    Invalid(String),
    /// To `Members`.
    Members(Directory),
    /// To `Operate`.
    Operated(Operated),
    /// To `Introduce`.
    Introduced {
        /// The version of the node's access document. Another node may have a newer version.
        version: u64,
        /// After a denial the channel ends.
        result: Result<Box<Welcome>, Denial>,
    },
    /// To `Key`. A node that lacks the master key answers `Invalid`.
    Key(KeyVersion, Secret),
    /// To `MakeRoom`.
    Room(Room),
    /// To `Writers`.
    Writers(Writers),
}
