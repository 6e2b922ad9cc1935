//! The records of a group's log. Applying the records in order is the only way that replicated state changes.
//!
//! `order` applies them. `order/multi_group.rs` describes the records that a command of several groups goes through.
//!
//! The *machine* is the state machine that executes the commands. A command's *binding* is a hash of its content, which
//! exposes a reused id.

use std::convert::Infallible;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use smallvec::SmallVec;

use crate::by_group::ByGroup;
use crate::command::Command;
use crate::error::Error;
use crate::ids::{Ballot, CommandId, GroupId, Level, LogIndex, SessionId, Timestamp, VectorClock};
use crate::membership::Membership;

/// Version of the encoding of [`Record`], its first byte.
pub const RECORD_VERSION: u8 = 2;

/// The most bytes that one encoded record may have: room for a `Finish` with the largest contributions.
pub const RECORD_BYTES_MAX: usize = 16 << 20;

/// A place in a log together with the ballot of the entry there: equal positions mean equal logs up to there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Position {
    /// The ballot in which the entry was made. This field comes first, so that the greater position is the end of the
    /// more advanced log.
    pub ballot: Ballot,
    /// The slot.
    pub index: LogIndex,
}

/// One slot of a log as stored on disk and sent to peers. The record is encoded once, by the primary that made it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The slot.
    pub index: LogIndex,
    /// The ballot in which a primary put it there.
    pub ballot: Ballot,
    /// The encoded [`Record`].
    pub record: Bytes,
}

impl Entry {
    /// The entry's position.
    #[must_use]
    pub fn position(&self) -> Position {
        Position {
            ballot: self.ballot,
            index: self.index,
        }
    }

    /// The entry's size as counted in batches and windows.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.record.len() + ENTRY_OVERHEAD_BYTES
    }
}

/// Bytes counted per entry in addition to its record.
const ENTRY_OVERHEAD_BYTES: usize = 32;

/// Why a group will never prepare a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The session is not open in the group.
    UnknownSession,
    /// The command's sequence is below those for which its client still needs replies.
    StaleSequence,
    /// The client leaves too many replies of the session unacknowledged.
    BeyondWindow,
    /// The id is bound to other destinations or another content.
    IdReused,
}

/// A refusal together with the group that made it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rejection {
    /// The destination that will never prepare it.
    pub by: GroupId,
    /// The reason for the refusal.
    pub reason: Refusal,
}

/// One destination's input to a multi-group command, computed from its committed log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contribution {
    /// The machine's encoded contribution.
    pub value: Bytes,
    /// The index at which it was computed. A client that sees the command's effect has seen that group up to here.
    pub index: LogIndex,
    /// That group's dependencies at `index`.
    #[serde(deserialize_with = "crate::record::deserialize_shared")]
    pub depends_on: Arc<VectorClock>,
}

/// One log record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// Nothing: starts a ballot.
    Noop,
    /// A command of this group alone: executes.
    Single {
        /// The command.
        #[serde(deserialize_with = "crate::record::deserialize_shared")]
        command: Arc<Command>,
        /// Its place in the order.
        timestamp: Timestamp,
    },
    /// A command of several groups: locks its keys; the timestamp is a fact once this is committed.
    Prepare {
        /// The command.
        #[serde(deserialize_with = "crate::record::deserialize_shared")]
        command: Arc<Command>,
        /// This group's proposal.
        timestamp: Timestamp,
    },
    /// All destinations have prepared: computes this group's contribution, keeps the locks.
    Commit {
        /// The command.
        id: CommandId,
        /// The maximum of all proposals.
        timestamp: Timestamp,
    },
    /// All destinations have contributed: executes, unlocks.
    Finish {
        /// The command.
        id: CommandId,
        /// The other destinations' contributions.
        contributions: ByGroup<Contribution>,
    },
    /// This group will never prepare the command. Has no effect after its `Prepare`.
    Refuse {
        /// The command.
        id: CommandId,
        /// The binding of the refused proposal.
        binding: u64,
        /// The proposal's destinations, all of which must learn of it.
        groups: Vec<GroupId>,
        /// The reason for the refusal.
        reason: Refusal,
    },
    /// Another destination refused the command: unlocks.
    Abort {
        /// The command.
        id: CommandId,
        /// The refusing group and its reason.
        rejection: Rejection,
    },
    /// No destination needs anything more about these commands: drops their contributions and refusals.
    Forget {
        /// The commands.
        ids: Vec<CommandId>,
    },
    /// Opens a session.
    SessionOpen {
        /// The session.
        session: SessionId,
        /// The replicated time of this record.
        timestamp: Timestamp,
    },
    /// Closes sessions, on request or because they expired.
    SessionClose {
        /// The sessions.
        sessions: Vec<SessionId>,
        /// The replicated time of this record.
        timestamp: Timestamp,
    },
    /// Moves the replicated time of an idle group.
    Tick {
        /// The replicated time of this record.
        timestamp: Timestamp,
    },
    /// The group's members from here on: it counts in each log as soon as it is there, committed or not.
    Config {
        /// The members.
        membership: Arc<Membership>,
    },
    /// Raises the group's feature level. Programs that do not know this record cannot read past it, and so cannot
    /// diverge.
    Level {
        /// The new level. A lower one than the current has no effect.
        level: Level,
    },
    /// An earlier entry, which no replica could execute, is applied without the machine. Replicas look ahead for this
    /// record; it has no effect at its own index.
    Skip {
        /// The entry to skip.
        index: LogIndex,
    },
    /// Passes something that the primary has found out to the machine: see [`crate::Machine::instruct`]. From level 5
    /// on.
    Instruction {
        /// Opaque to this crate.
        instruction: Bytes,
    },
    /// Begins a new [moment](crate::moment). From level 5 on.
    Beat {
        /// The primary's time in nanoseconds, as far as a quorum confirms it. Unlike timestamps, it goes back when
        /// wrong clocks are corrected.
        time_ns: u64,
    },
    /// As [`Record::SessionOpen`], for a client that its node has identified. From level 5.
    OwnedSessionOpen {
        /// The session.
        session: SessionId,
        /// Its place in the order.
        timestamp: Timestamp,
        /// For [`Machine::session_owned`](crate::Machine::session_owned).
        owner: Bytes,
    },
    /// As [`Record::Commit`], for a command that would *stall* (wait for a silent group or region) or wait for a
    /// stalled command. The contribution is [`Machine::veto`](crate::Machine::veto), so the command changes nothing and
    /// its client retries. From level 7.
    Yield {
        /// The command.
        id: CommandId,
        /// The maximum of all proposals.
        timestamp: Timestamp,
    },
    /// As [`Record::Commit`], while no member in another region answers. The contribution is
    /// [`Machine::contribute_alone`](crate::Machine::contribute_alone). From level 7.
    CommitAlone {
        /// The command.
        id: CommandId,
        /// The maximum of all proposals.
        timestamp: Timestamp,
    },
}

impl Record {
    /// Encodes the record for the log.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        self.encode_in(&mut BytesMut::new())
    }

    /// Encodes the record into a buffer that it shares with other records.
    pub(crate) fn encode_in(&self, room: &mut BytesMut) -> Bytes {
        let payload = match self {
            Record::Single { command, .. } | Record::Prepare { command, .. } => command.payload.len(),
            _ => 0,
        };
        // Reserve once: repeated growth is expensive.
        room.reserve(192 + payload);
        room.put_u8(RECORD_VERSION);
        encode_behind(self, room);
        room.split().freeze()
    }

    /// Reads a logged record back.
    ///
    /// # Errors
    /// If the bytes are not a record of this version.
    pub fn decode(bytes: &[u8]) -> Result<Record, Error> {
        let record = decode_versioned("log record", RECORD_VERSION, RECORD_BYTES_MAX, bytes)?;
        match &record {
            Record::Config { membership } if !membership.is_valid() => {
                let reason = "invalid group membership".to_owned();
                Err(Error::Malformed {
                    what: "log record",
                    len_bytes: bytes.len(),
                    reason,
                })
            }
            _ => Ok(record),
        }
    }
}

/// A buffer that begins with a version byte and has room for `len` more bytes: growing by doubling is expensive.
pub(crate) fn room_for(version: u8, len: usize) -> Vec<u8> {
    let mut room = Vec::with_capacity(1 + len);
    room.push(version);
    room
}

/// Appends the postcard encoding of plain data.
pub(crate) fn encode_behind<T: Serialize + ?Sized, B: BufMut>(value: &T, buffer: &mut B) {
    let behind = BufferedWriter {
        buffer,
        gathered: [0; GATHERED_MAX],
        len: 0,
    };
    postcard::serialize_with_flavor(value, behind).expect("encoding plain data cannot fail");
}

/// Bytes gathered before each write to the buffer: the serializer emits many small pieces.
const GATHERED_MAX: usize = 64;

/// The output of [`encode_behind`].
struct BufferedWriter<'a, B> {
    buffer: &'a mut B,
    gathered: [u8; GATHERED_MAX],
    len: usize,
}

impl<B: BufMut> BufferedWriter<'_, B> {
    fn flush(&mut self) {
        self.buffer.put_slice(&self.gathered[..self.len]);
        self.len = 0;
    }
}

impl<B: BufMut> postcard::ser_flavors::Flavor for BufferedWriter<'_, B> {
    type Output = ();
    type PushError = Infallible;
    type FinalizeError = Infallible;

    #[inline]
    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        if self.len == GATHERED_MAX {
            self.flush();
        }
        self.gathered[self.len] = byte;
        self.len += 1;
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        if self.len + bytes.len() > GATHERED_MAX {
            self.flush();
        }
        if bytes.len() > GATHERED_MAX {
            self.buffer.put_slice(bytes);
            return Ok(());
        }
        self.gathered[self.len..self.len + bytes.len()].copy_from_slice(bytes);
        self.len += bytes.len();
        Ok(())
    }

    fn finalize(mut self) -> Result<(), Infallible> {
        self.flush();
        Ok(())
    }
}

/// Deserializes a short sequence. Allocates as items arrive, not by the length that the sender claims.
pub(crate) fn deserialize_few<'de, T: Deserialize<'de>, const INLINE: usize, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<SmallVec<T, INLINE>, D::Error> {
    struct SmallVecVisitor<T, const INLINE: usize>(PhantomData<T>);

    impl<'de, T: Deserialize<'de>, const INLINE: usize> Visitor<'de> for SmallVecVisitor<T, INLINE> {
        type Value = SmallVec<T, INLINE>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a sequence")
        }

        fn visit_seq<S: SeqAccess<'de>>(self, mut sequence: S) -> Result<SmallVec<T, INLINE>, S::Error> {
            let mut few = SmallVec::new();
            while let Some(item) = sequence.next_element()? {
                few.push(item);
            }
            Ok(few)
        }
    }

    deserializer.deserialize_seq(SmallVecVisitor(PhantomData))
}

/// Deserializes straight into an `Arc`; serde would allocate a box first and copy it.
pub(crate) fn deserialize_shared<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Arc<T>, D::Error> {
    T::deserialize(deserializer).map(Arc::new)
}

/// Decodes a postcard value after a version byte; all of the bytes must be used.
pub(crate) fn decode_versioned<'a, T: Deserialize<'a>>(
    what: &'static str,
    known: u8,
    limit_bytes: usize,
    bytes: &'a [u8],
) -> Result<T, Error> {
    let len_bytes = bytes.len();
    if len_bytes > limit_bytes {
        return Err(Error::TooLarge {
            what,
            len_bytes,
            limit_bytes,
        });
    }
    let malformed = |reason: String| Error::Malformed {
        what,
        len_bytes,
        reason,
    };
    let (&found, body) = bytes.split_first().ok_or_else(|| malformed("empty".to_owned()))?;
    if found != known {
        return Err(Error::UnknownVersion { what, found, known });
    }
    let (value, rest) = postcard::take_from_bytes(body).map_err(|error| malformed(error.to_string()))?;
    if !rest.is_empty() {
        return Err(malformed(format!("{} unexpected trailing bytes", rest.len())));
    }
    Ok(value)
}
