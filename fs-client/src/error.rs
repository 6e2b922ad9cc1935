//! The crate's one error type, sorted by what the caller should do.

use std::io;
use std::sync::Arc;

use multicast::ids::GroupId;

use crate::errno::Errno;

/// Result of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error of the client. Cheap to clone, so that one failure can be returned to many waiters.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A POSIX error for the application, from the namespace or from the client itself.
    #[error("{0}")]
    Posix(Errno),
    /// No answer before the operation's deadline.
    #[error("no answer from group {group} within {elapsed_ms} ms: {why}")]
    Timeout {
        /// The group asked.
        group: GroupId,
        /// The time waited, in milliseconds.
        elapsed_ms: u64,
        /// The last obstacle.
        why: String,
    },
    /// A group has not answered for longer than the deadline, so it was not asked.
    #[error("group {group} has been unreachable for {silent_ms} ms; the request was not sent")]
    Unreachable {
        /// The group.
        group: GroupId,
        /// How long the group has been silent, in milliseconds.
        silent_ms: u64,
    },
    /// The session was forgotten by a group while an update was under way: it may have been executed.
    #[error("this session has expired in group {group}; the update may or may not have been executed")]
    SessionLost {
        /// The group.
        group: GroupId,
    },
    /// So many later updates were answered that a group need not remember what became of this one.
    #[error(
        "the outcome of an unanswered update in group {group} is unknown, because too many later updates have \
     overtaken it"
    )]
    Overtaken {
        /// The group.
        group: GroupId,
    },
    /// A change was not made, because it may build on earlier ones that a journal has lost.
    #[error("a change was refused, because earlier changes of the same login or service were lost")]
    AfterLoss,
    /// A node refused a request as invalid: client and node are incompatible.
    #[error("node {node} refused a request: {why}")]
    Refused {
        /// The node's name.
        node: String,
        /// The node's reason.
        why: String,
    },
    /// A blob could not be written or read.
    #[error(transparent)]
    Data(#[from] datastore::Error),
    /// The network layer failed for good.
    #[error("network: {0}")]
    Net(#[source] Arc<net::Error>),
    /// The configuration cannot work.
    #[error("{0}")]
    Config(String),
    /// The client is closing.
    #[error("the client is closing")]
    Closing,
    /// No node gives the key of an encrypted subvolume.
    #[error("{0}")]
    NoKey(String),
    /// The cluster has locked this machine or its tenant out.
    #[error("{0}")]
    Denied(String),
}

/// What a caller should do about an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorClass {
    /// Answer the application.
    Application,
    /// Try again later.
    Retry,
    /// Correct settings or arguments.
    Caller,
    /// Look for damage.
    Corrupt,
}

impl Error {
    /// What to do about it.
    #[must_use]
    pub fn class(&self) -> ErrorClass {
        match self {
            Error::Posix(Errno::ETIMEDOUT | Errno::EHOSTUNREACH) => ErrorClass::Retry,
            Error::Posix(_) | Error::AfterLoss => ErrorClass::Application,
            Error::Timeout { .. }
            | Error::Unreachable { .. }
            | Error::SessionLost { .. }
            | Error::Overtaken { .. }
            | Error::Closing
            | Error::Net(_) => ErrorClass::Retry,
            Error::NoKey(_) | Error::Denied(_) | Error::Config(_) | Error::Refused { .. } => ErrorClass::Caller,
            Error::Data(error) => match error.class() {
                datastore::ErrorClass::Corrupt => ErrorClass::Corrupt,
                datastore::ErrorClass::Caller => ErrorClass::Caller,
                _ => ErrorClass::Retry,
            },
        }
    }
}

/// Keeps the error number, so that [`io::Error::kind`] works.
impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::Posix(errno) => errno.into(),
            error => io::Error::new(io::Error::from_raw_os_error(Errno::from(&error).0).kind(), error),
        }
    }
}

impl From<Errno> for io::Error {
    fn from(errno: Errno) -> Self {
        io::Error::from_raw_os_error(errno.0)
    }
}

impl From<Errno> for Error {
    fn from(errno: Errno) -> Self {
        Error::Posix(errno)
    }
}

impl From<net::Error> for Error {
    fn from(error: net::Error) -> Self {
        Error::Net(Arc::new(error))
    }
}
