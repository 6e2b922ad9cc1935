//! What a driver passes to the core, and why the core may refuse it.

#[cfg(doc)]
use super::{Core, Message};
use crate::ids::{Ballot, LogIndex, SessionId};
use crate::record::Entry;

/// A replica's promise and log as recovered from disk.
#[derive(Clone, Debug, Default)]
pub struct Durable {
    /// The highest ballot promised.
    pub promised: Ballot,
    /// The oldest entry that can be read back; zero or one if the log was never truncated.
    pub first: LogIndex,
    /// The end of the log, without gaps. It has at least all entries above the applied index, and the entry at that
    /// index unless the index is zero.
    pub entries: Vec<Entry>,
}

/// A change to the set of open sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionChange {
    /// A client opens a session. The id is new: drawn at random and never used before.
    Open(SessionId),
    /// The client is done, or has not been heard of for too long.
    Close(SessionId),
}

/// Inputs that the driver may delay; see [`Core::unhurried`]. By default none may be delayed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeferrableInputs {
    /// The completion of a local write may wait, because no quorum has the entries yet.
    pub persisted: bool,
    /// A [`Message::Appended`] up to this index may wait, because a quorum already has those entries.
    pub appended_through: LogIndex,
}

/// Why [`Core::skip_entry`] did nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SkipRefused {
    /// This replica is not halted, or is halted at another entry.
    #[error("the node's replica is not halted at that entry")]
    NotHalted,
    /// Another replica is primary, and may be able to execute the entry.
    #[error("the node's replica follows a primary")]
    GroupLives,
    /// This replica is no voter, or its log is unfit to lead with.
    #[error("the node's replica cannot become primary")]
    MayNotLead,
}
