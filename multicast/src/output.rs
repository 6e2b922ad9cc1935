//! A core's outputs: actions for the driver, replies, and events.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::command::Command;
use crate::ids::{Ballot, CommandId, GroupId, Incarnation, Level, LogIndex, ReplicaId, SessionId};
use crate::membership::Membership;
use crate::message::Message;
use crate::record::{Entry, Refusal, Rejection};

/// An action for the driver. Actions must be performed in order.
#[derive(Clone, Debug)]
pub enum Output {
    /// Make the writes durable, in token order, then call [`crate::Core::handle_persisted`]. Until then the core holds
    /// back every output that depends on them.
    Persist {
        /// Grows by one each time. Confirming a token confirms all earlier ones.
        token: u64,
        /// The batch to write.
        writes: Writes,
    },
    /// Send a message. It may get lost.
    Send {
        /// The receiver.
        to: (GroupId, ReplicaId),
        /// The message to send.
        message: Message,
    },
    /// A submitted command had been executed before: here is its reply again.
    Reply(Reply),
    /// A submitted command was not taken. Nothing of it was logged here; it may be submitted again, under the same id,
    /// unless the reason says otherwise.
    Declined {
        /// The command.
        id: CommandId,
        /// The reason for declining.
        reason: Decline,
    },
    /// Opening or closing a session was not taken.
    SessionDeclined {
        /// The session.
        session: SessionId,
        /// The reason for declining.
        reason: Decline,
    },
    /// Read entries from the log on disk, from this index on, up to about `bytes_max` (at least one entry), and hand
    /// them to [`crate::Core::handle_log_read`]; none if it cannot. One at a time.
    ReadLog {
        /// The first index to read.
        from: LogIndex,
        /// The approximate size limit.
        bytes_max: usize,
    },
    /// A member of this group needs entries that were dropped: send it a copy of this replica's state, with
    /// [`crate::Core::transfer_header`] in front, in the background; then, on success or failure, call
    /// [`crate::Core::handle_transfer_ended`]. Not requested again until then.
    TransferState {
        /// The receiver.
        to: ReplicaId,
        /// The incarnation that the receiver must have.
        incarnation: Incarnation,
    },
    /// A notification for status, logs and tests.
    Event(Event),
}

/// Writes that must reach the disk together, in field order, before their token is confirmed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Writes {
    /// The highest ballot promised.
    pub promised: Option<Ballot>,
    /// The promised ballot, and the index up to which the log on disk is committed. Only set when the batch has other
    /// writes.
    pub committed: Option<(Ballot, LogIndex)>,
    /// Discard the whole log and restart it at this index with the first entry of `append`, because a state transfer
    /// has replaced the state. Atomic with the rest of the batch.
    pub begin_at: Option<LogIndex>,
    /// Discard the entries from this index on.
    pub truncate_from: Option<LogIndex>,
    /// All entries that are kept, dense, up to the end of the log on disk: to be written again where new ones go, so
    /// that the old place can be freed. Atomic with the rest of the batch: after a crash they are there once or twice,
    /// never gone. See [`crate::Core::rewrite_kept`].
    pub rewrite: Vec<Entry>,
    /// Entries to append, dense.
    pub append: Vec<Entry>,
}

/// The reply to a client's command. Goes to the command's session, wherever that is connected now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// The command.
    pub id: CommandId,
    /// The client's clock must cover this index of the group after the reply, beside the group's dependency vector.
    pub index: LogIndex,
    /// The machine's outcome, or the reason why the command will never execute under this id.
    pub result: Result<Bytes, Rejection>,
    /// The command's positions in its other destinations. Empty for single-group commands and repeated replies.
    pub elsewhere: Vec<Elsewhere>,
}

/// The position of an executed multi-group command in another destination's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Elsewhere {
    /// The other destination.
    pub group: GroupId,
    /// The outcome reflects that group's state at this index, where the command holds its locks.
    pub index: LogIndex,
}

/// Why a command or session was not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decline {
    /// This replica is not the primary.
    NotPrimary {
        /// The probable primary, if known.
        hint: Option<ReplicaId>,
    },
    /// This replica has just become primary and is not up to date yet. Ask again soon.
    NotReady,
    /// Too much is in flight. Ask again later.
    Overloaded,
    /// That destination has not answered for a while, or its members are not known here yet; new commands for it would
    /// only lock their keys.
    Unavailable {
        /// The unavailable destination.
        group: GroupId,
    },
    /// This group is not among the destinations.
    WrongGroup,
    /// Destinations or footprint are not sorted, or too large.
    Malformed,
    /// The command will never be executed under this id.
    Refused(Refusal),
}

/// A noteworthy change of state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// This replica is primary of the ballot.
    BecamePrimary {
        /// The ballot.
        ballot: Ballot,
    },
    /// This primary has applied all entries of earlier ballots, and now accepts commands.
    BecameReady {
        /// The ballot.
        ballot: Ballot,
    },
    /// This replica is not primary (any more). Logged commands may or may not be executed: clients ask the new primary.
    BecameFollower {
        /// The new primary, if known.
        primary: Option<ReplicaId>,
    },
    /// A message from a peer was invalid and was dropped.
    IgnoredMessage {
        /// The sender.
        from: (GroupId, ReplicaId),
        /// The defect of the message.
        reason: &'static str,
    },
    /// A voter needs entries that were dropped, so only a state transfer can bring it up to date. Emitted by the
    /// primary and by the voter itself, once until it recovers.
    FollowerNeedsTransfer {
        /// The voter.
        replica: ReplicaId,
        /// The first index that the voter needs.
        from: LogIndex,
    },
    /// This replica has learned a newer membership of another group: see [`crate::Core::directory`].
    PeerMembers {
        /// The other group.
        group: GroupId,
        /// The version known now.
        version: u64,
    },
    /// A command or message names an unknown group, perhaps a new one. The driver should supply its members
    /// ([`crate::Core::learn_members`]). Repeated for as long as they are needed.
    UnknownGroup {
        /// The unknown group.
        group: GroupId,
    },
    /// A member of this group came back with another disk: the old one's entries and promises are gone. Emitted by the
    /// primary, once for each disk.
    DiskReplaced {
        /// The member.
        replica: ReplicaId,
        /// Its new disk.
        incarnation: Incarnation,
    },
    /// The primary's log contradicts entries committed here: a membership was forced on a replica with a shorter log.
    /// This replica accepts no more entries and must rejoin with an empty disk. Emitted once per ballot.
    Contradicted {
        /// The index at which the logs differ.
        index: LogIndex,
    },
    /// This replica was removed from its group.
    Expelled {
        /// A membership version that excludes this replica.
        version: u64,
    },
    /// No member in another region answers, so the group takes over no data from other groups: it would have the only
    /// copy. Other commands of several groups go on, and the loss of this region could leave them half done.
    FarMembersSilent,
}

/// The result of applying one entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The entry.
    pub index: LogIndex,
    /// The entry's effect.
    pub change: Change,
    /// A reply for the client, if the entry settles a command. Every replica produces it; the one to which the client
    /// is connected sends it, usually the primary.
    pub reply: Option<Reply>,
}

/// The effect of an applied entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// No visible effect.
    Nothing,
    /// The command executed. A multi-group command also released its keys.
    Executed(Arc<Command>),
    /// The command's keys are locked from this index on.
    Locked(Arc<Command>),
    /// All destinations have prepared the command; its keys stay locked.
    Committed(CommandId),
    /// The command was given up and its keys were released.
    Aborted(Arc<Command>),
    /// This group will never prepare the command.
    Refused(CommandId),
    /// The record had no effect: the command had been settled before.
    Skipped(CommandId),
    /// A session was opened, or was open already.
    SessionOpened(SessionId),
    /// Sessions were closed.
    SessionsClosed(Vec<SessionId>),
    /// The group's members are these from now on.
    Members(Arc<Membership>),
    /// The group is at this level from now on.
    Level(Level),
}
