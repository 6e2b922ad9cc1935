//! Messages between replicas.
//!
//! Inside a group (voter to voter):
//!
//! | message | who, when | what it promises |
//! | --- | --- | --- |
//! | `Probe` | a voter that misses its primary, before campaigning | nothing |
//! | `ProbeAnswer` | the probed voter, at once | nothing; willing if it misses its primary too |
//! | `Campaign` | a voter that a quorum is willing to follow; its own promise is durable | nothing |
//! | `Promise` | a voter, once its promise is durable | rejects lower ballots from now on; its log ends there |
//! | `Outbid` | a voter that promised a higher ballot | nothing; makes the sender give up |
//! | `Fetch` | a candidate whose log is not the most advanced of its quorum | nothing |
//! | `Fetched` | a voter that promised the candidate's ballot | these entries are in its log there |
//! | `Append` | the primary: entries, heartbeat and commit index in one | everything up to `committed` is on a quorum |
//! | `Appended` | a follower, once durable | its log equals the primary's up to `matched`, and is on disk |
//! | `AppendRefused` | a follower that lacks the entry before the first | nothing; says where its log ends |
//! | `TakeOver` | a primary to the preferred one, once that is up to date | nothing; asks it to campaign |
//! | `TooFarBehind` | a primary, to a member that needs dropped entries | nothing |
//! | `Clock` | a voter to the primary or candidate that it answers, now and then | nothing |
//! | `ReaderWaits` | a learner to its primary, while reads wait there for entries | nothing; asks not to be paced |
//! | `Members` | a replica to one that probes and was removed | these are the members, committed |
//!
//! Between groups (primary to primary); a fact is committed in the sender's log, so it holds across changes of primary:
//!
//! | message | who, when | what it promises |
//! | --- | --- | --- |
//! | `Propose` | a primary that accepts or has prepared a command, where it lacks a timestamp | nothing |
//! | `Facts` | a destination, when a fact about a command is committed, or when asked | each fact in it, for ever |
//! | `Relayed` | a far replica that has applied a `Commit`, to the voters in its region | as `Facts` |
//! | `Closed` | a destination that has executed commands; batched under load | it needs nothing more about them |
//! | `NotPrimary` | a non-primary that got one of the above | nothing; names the probable primary |
//! | `Busy` | a primary that has no room for a proposed command | nothing; asks to be asked again soon |
//! | `HowFar` | a primary, to all voters of a group: on an unproven claim, and while claims advance | nothing |
//! | `Reached` | any voter: when asked, then for a while on commits | `committed` holds; its disk ends at `last` |
//! | `Members` | a primary, to all, on a change; any replica, if asked or with `NotPrimary` | they are committed |
//! | `AskMembers` | a replica that hears one which it does not know, or of a newer membership | nothing |
//!
//! A *fact* is a group's timestamp for a command, its *contribution* (its verdict) or its refusal. A command's
//! *binding* is a hash of its content. A *claim* is a log position that a client says it has seen. An *incarnation*
//! identifies a replica's disk.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use crate::command::Command;
use crate::error::Error;
use crate::ids::{Ballot, CommandId, Incarnation, LogIndex, ReplicaId, Timestamp};
use crate::membership::Membership;
use crate::record::{Contribution, Entry, Position, Rejection, decode_versioned, encode_behind};

/// Version of the encoding of [`Message`], its first byte. Variants and fields are only ever appended with a new
/// version.
pub const MESSAGE_VERSION: u8 = 5;

/// The most bytes that one encoded message may have.
pub const MESSAGE_BYTES_MAX: usize = 20 << 20;

/// The question number of an unsolicited progress report.
pub const UNASKED: u64 = 0;

/// A message between replicas. The module's tables list senders and guarantees.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// Pre-vote: asks whether the receiver would follow the sender.
    Probe {
        /// The round of probing, to match answers.
        ballot: Ballot,
        /// The incarnation of the sender's disk.
        incarnation: Incarnation,
        /// The version of the membership in its log.
        version: u64,
    },
    /// Answers `Probe`.
    ProbeAnswer {
        /// The probe's ballot.
        ballot: Ballot,
        /// True if the voter would follow the prober.
        willing: bool,
        /// The highest ballot that the answering voter has promised.
        promised: Ballot,
        /// The incarnation of the sender's disk.
        incarnation: Incarnation,
    },
    /// Requests a promise for a ballot.
    Campaign {
        /// The ballot.
        ballot: Ballot,
    },
    /// Answers `Campaign`.
    Promise {
        /// The campaign's ballot.
        ballot: Ballot,
        /// The end of the voter's log.
        last: Position,
        /// The incarnation of the disk that holds the promise. It binds no other incarnation.
        incarnation: Incarnation,
    },
    /// Answers anything of a ballot below the promised one.
    Outbid {
        /// The higher ballot.
        promised: Ballot,
    },
    /// Requests the receiver's log entries after an index.
    Fetch {
        /// The candidate's ballot.
        ballot: Ballot,
        /// The candidate has the receiver's log up to this index.
        after: LogIndex,
    },
    /// Answers `Fetch`.
    Fetched {
        /// The candidate's ballot.
        ballot: Ballot,
        /// Just before the first entry. Later than asked if the log was dropped up to there: the candidate must have
        /// the first entry, or it is too far behind.
        after: LogIndex,
        /// The entries; none if they cannot be read.
        entries: Vec<Entry>,
    },
    /// Entries, heartbeat, commit index.
    Append {
        /// The primary's ballot.
        ballot: Ballot,
        /// The position just before the first entry.
        previous: Position,
        /// The entries, dense. May be empty.
        entries: Vec<Entry>,
        /// Everything up to here is on a quorum.
        committed: LogIndex,
        /// Every member has everything up to here on disk.
        everywhere: LogIndex,
    },
    /// Answers `Append`.
    Appended {
        /// The append's ballot.
        ballot: Ballot,
        /// The log equals the primary's up to here and is durable.
        matched: LogIndex,
        /// The incarnation of the disk that holds the entries.
        incarnation: Incarnation,
    },
    /// Answers `Append`.
    AppendRefused {
        /// The append's ballot.
        ballot: Ballot,
        /// Where the append wanted to begin, to match answers.
        previous: LogIndex,
        /// The primary should retry after this index: it is in this log, or known to be committed.
        retry_after: LogIndex,
        /// The incarnation of the sender's disk.
        incarnation: Incarnation,
    },
    /// Campaign now, without probing.
    TakeOver {
        /// The ballot of the primary that hands over.
        ballot: Ballot,
    },
    /// Asks another destination to prepare a command.
    Propose {
        /// The command.
        #[serde(deserialize_with = "crate::record::deserialize_shared")]
        command: Arc<Command>,
    },
    /// The sender's committed facts about a command.
    Facts(Facts),
    /// The sender is not its group's primary.
    NotPrimary {
        /// The probable primary, if known.
        hint: Option<ReplicaId>,
    },
    /// The entries that the receiver lacks were dropped.
    TooFarBehind {
        /// The sender's ballot.
        ballot: Ballot,
        /// The oldest entry that the sender has.
        first: LogIndex,
    },
    /// The sender's current time.
    Clock {
        /// By the sender's clock, in nanoseconds since the Unix epoch.
        now_ns: u64,
    },
    /// Answers `Propose`: the sender is overloaded.
    Busy {
        /// The proposed command.
        id: CommandId,
        /// The command's [`Command::binding`].
        binding: u64,
    },
    /// Asks how far the receiver's log has got, and subscribes to progress reports for a while.
    HowFar {
        /// To match answers; [`UNASKED`] if a progress report is enough.
        question: u64,
    },
    /// Answers `HowFar`, or reports progress to a subscriber.
    Reached {
        /// The question's number, or [`UNASKED`].
        question: u64,
        /// Committed up to here at least.
        committed: LogIndex,
        /// The end of the sender's log on disk.
        last: LogIndex,
        /// The version of the membership that this log ends with, committed or not.
        version: u64,
        /// The incarnation of the sender's disk.
        incarnation: Incarnation,
    },
    /// The committed membership of the sender's group.
    Members(Membership),
    /// Requests the membership of the receiver's group, if it is newer than `version`.
    AskMembers {
        /// The version that the sender knows.
        version: u64,
    },
    /// The digest of the machine's state at an index, exchanged within a group. The driver handles it, not the core.
    Digest {
        /// The index.
        index: LogIndex,
        /// The digest after applying that entry.
        digest: u128,
    },
    /// Requests a state transfer because the sender's state has diverged. The driver handles it, like `Digest`.
    AskCopy {
        /// The incarnation of the sender's disk.
        incarnation: Incarnation,
        /// The sender's applied index. Only a later state transfer can replace its state.
        applied: LogIndex,
    },
    /// The sender has executed these commands, and needs nothing more about them.
    Closed {
        /// The commands' ids and bindings.
        commands: Vec<(CommandId, u64)>,
    },
    /// The sender's state depends on this index of the receiver's group, which a forced membership may have lost.
    DependsOn {
        /// An index in the receiver's log.
        index: LogIndex,
    },
    /// As `Facts`, from a replica that is not the primary and expects no answer.
    Relayed(Facts),
    /// A read waits for entries on the sending learner, which should therefore get them without delay for a while.
    ReaderWaits,
}

/// A destination's committed facts about a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Facts {
    /// The command.
    pub id: CommandId,
    /// The command's [`Command::binding`]. Facts about another binding are not facts about this command.
    pub binding: u64,
    /// The sender's proposed timestamp, once it has prepared the command.
    pub timestamp: Option<Timestamp>,
    /// The sender's contribution, once it has committed the command.
    pub contribution: Option<Contribution>,
    /// The sender will never prepare the command: it refused it, or has logged another destination's refusal.
    pub refused: Option<Rejection>,
    /// The sender has executed or given up the command (or never had it) and needs nothing about it any more.
    pub closed: bool,
    /// The sender requests the receiver's facts.
    pub ask: bool,
}

/// The byte after the version in an encoded [`Message::Append`].
const APPEND_TAG: u8 = 7;

/// A [`Message::Append`] that borrows from the received bytes.
#[derive(Deserialize)]
struct TaggedAppend<'a> {
    _tag: u8,
    ballot: Ballot,
    previous: Position,
    #[serde(borrow)]
    entries: Vec<BorrowedEntry<'a>>,
    committed: LogIndex,
    everywhere: LogIndex,
}

/// An [`Entry`] that borrows from the received bytes.
#[derive(Deserialize)]
struct BorrowedEntry<'a> {
    index: LogIndex,
    ballot: Ballot,
    record: &'a [u8],
}

/// Decodes an append without copying its records: they share `bytes`, since they are dropped together. `bytes` must be
/// an allocation of its own, because entries live long and must not pin other received data.
fn decode_append(bytes: &Bytes) -> Result<Message, Error> {
    let append: TaggedAppend<'_> = decode_versioned("message", MESSAGE_VERSION, MESSAGE_BYTES_MAX, bytes)?;
    let TaggedAppend {
        ballot,
        previous,
        entries,
        committed,
        everywhere,
        ..
    } = append;
    let share = |BorrowedEntry { index, ballot, record }| Entry {
        index,
        ballot,
        record: bytes.slice_ref(record),
    };
    let entries = entries.into_iter().map(share).collect();
    Ok(Message::Append {
        ballot,
        previous,
        entries,
        committed,
        everywhere,
    })
}

impl Message {
    /// True for messages with log entries, and for the empty appends that must not overtake those. All other messages
    /// may overtake them.
    #[must_use]
    pub fn is_bulk(&self) -> bool {
        match self {
            Message::Append { previous, entries, .. } => previous.index > LogIndex::ZERO || !entries.is_empty(),
            message => matches!(message, Message::Fetched { .. }),
        }
    }

    /// True if a node that no longer hosts the addressed group should answer with the group's members, if it knows
    /// them. False for answers, or two nodes would reply to each other for ever.
    #[must_use]
    pub fn looks_for_members(&self) -> bool {
        matches!(
            self,
            Message::Probe { .. }
                | Message::Campaign { .. }
                | Message::Propose { .. }
                | Message::Facts(_)
                | Message::Closed { .. }
                | Message::HowFar { .. }
                | Message::DependsOn { .. }
                | Message::AskMembers { .. }
        )
    }

    /// Encodes the message for the wire.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut buffer = BytesMut::new();
        self.encode_behind(&mut buffer);
        buffer.freeze()
    }

    /// Appends the encoded message to `buffer`.
    pub fn encode_behind(&self, buffer: &mut BytesMut) {
        let records = match self {
            Message::Append { entries, .. } => entries.iter().map(|entry| entry.record.len() + 32).sum(),
            _ => 0,
        };
        // Reserve once: repeated growth is expensive.
        buffer.reserve(128 + records);
        buffer.put_u8(MESSAGE_VERSION);
        encode_behind(self, buffer);
    }

    /// Reads a message.
    ///
    /// # Errors
    /// If the bytes are not a message of this version, or exceed the size limit.
    pub fn decode(bytes: &[u8]) -> Result<Message, Error> {
        if bytes.get(1) == Some(&APPEND_TAG) && bytes.len() <= MESSAGE_BYTES_MAX {
            return decode_append(&Bytes::copy_from_slice(bytes));
        }
        let message = decode_versioned("message", MESSAGE_VERSION, MESSAGE_BYTES_MAX, bytes)?;
        match &message {
            Message::Members(membership) if !membership.is_valid() => {
                let reason = "invalid group membership".to_owned();
                Err(Error::Malformed {
                    what: "message",
                    len_bytes: bytes.len(),
                    reason,
                })
            }
            _ => Ok(message),
        }
    }
}
