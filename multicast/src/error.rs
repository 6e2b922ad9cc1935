//! Errors of decoding, recovery and configuration. A command's own failure is an outcome, not an error.

use thiserror::Error;

use crate::ids::LogIndex;

/// Classifies an [`enum@Error`] by how the caller should react.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorClass {
    /// The peer sent something that this version does not understand: drop it, keep the connection or not.
    Peer,
    /// The data read from disk contradicts itself: do not start this replica.
    Corrupt,
    /// The configuration makes no sense: tell the operator.
    Configuration,
}

/// An error of this crate.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Error {
    /// Bytes that are not a valid message or record.
    #[error("{what} of {len_bytes} bytes cannot be decoded: {reason}")]
    Malformed {
        /// The kind of value that was being decoded.
        what: &'static str,
        /// The length of the input.
        len_bytes: usize,
        /// The reason why decoding failed.
        reason: String,
    },
    /// Bytes of a version that this program does not know.
    #[error("{what} has version {found}, but this program supports version {known}")]
    UnknownVersion {
        /// The kind of value that was being decoded.
        what: &'static str,
        /// The version found.
        found: u8,
        /// The version known.
        known: u8,
    },
    /// More bytes than a message or record may have.
    #[error("{what} has {len_bytes} bytes, which exceeds the limit of {limit_bytes}")]
    TooLarge {
        /// The kind of value that was being decoded.
        what: &'static str,
        /// The length of the input.
        len_bytes: usize,
        /// The largest allowed length.
        limit_bytes: usize,
    },
    /// A row of the replicated state cannot be read back.
    #[error("a row of the replicated order state is corrupt: {0}")]
    CorruptRow(String),
    /// The log on disk has a hole, or does not reach the state that was made from it.
    #[error(
        "the log does not match the state: the log ends at {last}, the state is at {applied}, and the log's oldest \
         entry is {first}"
    )]
    LogBehindState {
        /// The oldest entry that was found.
        first: LogIndex,
        /// The newest entry that was found.
        last: LogIndex,
        /// The state's applied index.
        applied: LogIndex,
    },
    /// The configuration contradicts itself.
    #[error("invalid configuration: {0}")]
    Configuration(String),
}

impl Error {
    /// How the caller should react.
    #[must_use]
    pub fn class(&self) -> ErrorClass {
        match self {
            Error::Malformed { .. } | Error::UnknownVersion { .. } | Error::TooLarge { .. } => ErrorClass::Peer,
            Error::CorruptRow(_) | Error::LogBehindState { .. } => ErrorClass::Corrupt,
            Error::Configuration(_) => ErrorClass::Configuration,
        }
    }
}
