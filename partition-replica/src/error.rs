//! The crate's errors. Its functions return `Error`, which `ErrorClass` sorts by what the caller should do.
//! `NodeFailure` says why a running node has stopped.

use std::io;
use std::path::PathBuf;

use multicast::ids::GroupId;

/// Result of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a node cannot start or cannot go on.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A file could not be read or written.
    #[error("{}: {source}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// Another process works on the data directory.
    #[error("{}: another node process is running on this data directory", path.display())]
    Locked {
        /// The directory.
        path: PathBuf,
    },
    /// Another process has, or has had, this node's identity.
    #[error(
        "{}: this is a clone or an old copy of node {node}, and {witness} has refused it: {refusal}. Keep it off if \
         the node runs elsewhere; otherwise empty this directory, and start it once with --initialise",
        path.display()
    )]
    Cloned {
        /// The data directory.
        path: PathBuf,
        /// The node's name.
        node: String,
        /// The node that has refused.
        witness: String,
        /// Its reason.
        refusal: replica::identity::Refusal,
    },
    /// The data directory is empty, and this start was not declared to be the first.
    #[error(
        "{}: this node has no data here. If its disk is only missing, mount it. If the disk is lost, or the node is \
         new to its cluster, start it once with --initialise: it starts empty, and its groups add it as a new member. \
         Use --found only at the very first start of the whole cluster",
        path.display()
    )]
    NotInitialised {
        /// The directory.
        path: PathBuf,
    },
    /// The data directory has a format that this version cannot read.
    #[error(
        "{}: the data has format {found}, but this version of globalfs supports format {spoken}. Nothing is damaged, \
         and nothing was changed: start the node with the version that wrote the data",
        path.display()
    )]
    OtherFormat {
        /// The directory.
        path: PathBuf,
        /// The directory's format.
        found: u32,
        /// This program's format.
        spoken: u32,
    },
    /// The data directory belongs to another node or cluster.
    #[error("{}: {problem}", path.display())]
    ForeignData {
        /// The directory.
        path: PathBuf,
        /// A description of the mismatch.
        problem: String,
    },
    /// A file is corrupt.
    #[error(
        "{file} at offset {offset}: {problem}; keep this node stopped, the group's other voters continue without it \
         (see \"A node whose disk is lost or damaged\" in docs/troubleshooting.md)"
    )]
    Corrupt {
        /// The file.
        file: String,
        /// The byte offset of the damage.
        offset: u64,
        /// A description of the damage.
        problem: String,
    },
    /// Writing or flushing the log failed. Its contents on disk are unknown, so the node must stop.
    #[error(
        "the write-ahead log failed at {file}: {source}; every acknowledged update is on disk. Free some space or \
         check the disk, then start the node again"
    )]
    LogFailed {
        /// The file.
        file: String,
        /// The I/O error.
        source: io::Error,
    },
    /// The state store's files are corrupt.
    #[error(
        "the state store is damaged: {0}; keep this node stopped, the group's other voters continue without it (see \
         \"A node whose disk is lost or damaged\" in docs/troubleshooting.md)"
    )]
    CorruptState(String),
    /// The state store failed.
    #[error(
        "the state store failed: {0}; every acknowledged update is in the log. Free some space or check the disk, \
         then start the node again"
    )]
    State(String),
    /// A group's state is inconsistent.
    #[error("the state of group {group} is damaged: {problem}")]
    DamagedState {
        /// The group.
        group: GroupId,
        /// A description of the inconsistency.
        problem: String,
    },
    /// The configuration is invalid.
    #[error("invalid configuration: {0}")]
    Config(String),
    /// The network layer failed.
    #[error(transparent)]
    Net(#[from] net::Error),
    /// A thread could not be started.
    #[error("cannot start {what}: {source}")]
    Thread {
        /// The thread's role.
        what: &'static str,
        /// The system's error.
        source: io::Error,
    },
    /// The node is stopping.
    #[error("the node is stopping")]
    Stopping,
}

/// Why a running node has stopped. Each variant holds the message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NodeFailure {
    /// The state store's files are corrupt, so a restart alone does not help.
    #[error("{0}")]
    CorruptState(String),
    /// Any other failure, such as a full disk or a panic.
    #[error("{0}")]
    Other(String),
}

impl From<Error> for NodeFailure {
    fn from(error: Error) -> NodeFailure {
        match error {
            Error::CorruptState(_) => NodeFailure::CorruptState(error.to_string()),
            _ => NodeFailure::Other(error.to_string()),
        }
    }
}

/// The reaction that an [`Error`] calls for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorClass {
    /// Try again later.
    Retry,
    /// The caller's settings or files are at fault.
    Caller,
    /// Data is damaged: an operator must intervene.
    Corrupt,
    /// This process must end; a restart recovers.
    Fatal,
}

impl Error {
    /// Classifies the error by how the caller should react.
    #[must_use]
    pub fn class(&self) -> ErrorClass {
        match self {
            Error::Locked { .. } | Error::Stopping => ErrorClass::Retry,
            Error::File { .. }
            | Error::OtherFormat { .. }
            | Error::ForeignData { .. }
            | Error::Cloned { .. }
            | Error::Config(_)
            | Error::Net(_) => ErrorClass::Caller,
            // `NotInitialised` belongs here because an empty data directory may mean a missing or lost disk, and only
            // an operator can tell that from a new node.
            Error::Corrupt { .. }
            | Error::CorruptState(_)
            | Error::DamagedState { .. }
            | Error::NotInitialised { .. } => ErrorClass::Corrupt,
            Error::LogFailed { .. } | Error::State(_) | Error::Thread { .. } => ErrorClass::Fatal,
        }
    }

    /// Converts an error of the state store back from the form in which the `metadata` crate has passed it on.
    pub(crate) fn of_store(error: &metadata::Error) -> Error {
        match error {
            metadata::Error::CorruptRow { .. } => Error::CorruptState(error.to_string()),
            metadata::Error::StoreCorrupt(why) => Error::CorruptState(why.clone()),
            _ => Error::State(error.to_string()),
        }
    }

    /// Returns a function for `map_err` that adds the path to an I/O error.
    pub(crate) fn file(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Error {
        let path = path.into();
        move |source| Error::File { path, source }
    }
}
