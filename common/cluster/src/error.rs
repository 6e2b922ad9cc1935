//! The error type that the services and commands share: a kind for programs, and a message with its causes for people.

use std::fmt;
use std::io;

/// What went wrong, as far as a program needs to know.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum ErrorKind {
    /// No other kind fits.
    Other,
    /// An argument is invalid.
    InvalidInput,
    /// A configuration file, certificate or bucket is wrong or missing.
    Config,
    /// A quorum is missing, or a node or region is unreachable.
    Unavailable,
    /// Stored data are damaged or inconsistent.
    Damaged,
    /// Only part of the work was done.
    Incomplete,
    /// The caller lacks the permission.
    NotPermitted,
    /// The operation timed out.
    TimedOut,
    /// Something exists already, is in use, or is in a state that forbids the operation.
    Conflict,
    /// The user or a signal ended the operation.
    Interrupted,
}

/// Why an operation failed.
pub struct Failure {
    /// The kind, for programs.
    pub kind: ErrorKind,
    /// The reason, for people.
    pub error: anyhow::Error,
}

impl Failure {
    /// The message and its causes, without repetitions: many errors include their cause in their own message.
    pub fn message(&self) -> String {
        message(&self.error)
    }
}

/// An error and its causes in one line, without repetitions.
pub fn message(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in error.chain().map(ToString::to_string).filter(|cause| !cause.is_empty()) {
        if text.is_empty() {
            text = cause;
        } else if !text.contains(&cause) {
            text.push_str(": ");
            text.push_str(&cause);
        }
    }
    text
}

/// The result of an operation on a cluster.
pub type Result<T = ()> = std::result::Result<T, Failure>;

impl Failure {
    /// A failure with this kind and message.
    pub fn new(kind: ErrorKind, message: impl fmt::Display) -> Failure {
        Failure {
            kind,
            error: anyhow::anyhow!("{message}"),
        }
    }
}

impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {:#}", self.kind, self.error)
    }
}

impl<E: Into<anyhow::Error>> From<E> for Failure {
    fn from(error: E) -> Failure {
        let error = error.into();
        Failure {
            kind: kind_of(&error),
            error,
        }
    }
}

fn kind_of(error: &anyhow::Error) -> ErrorKind {
    let io_error = error.chain().find_map(|cause| cause.downcast_ref::<io::Error>());
    match io_error.map(io::Error::kind) {
        Some(io::ErrorKind::PermissionDenied) => ErrorKind::NotPermitted,
        Some(io::ErrorKind::TimedOut) => ErrorKind::TimedOut,
        Some(io::ErrorKind::AlreadyExists) => ErrorKind::Conflict,
        Some(io::ErrorKind::Interrupted) => ErrorKind::Interrupted,
        _ => ErrorKind::Other,
    }
}

/// Gives an error a kind.
pub trait OrKind<T> {
    /// Attaches a kind.
    fn or_kind(self, kind: ErrorKind) -> Result<T>;
    /// Attaches a kind and prefixes the message with context.
    fn or_kind_with<M: fmt::Display + Send + Sync + 'static>(
        self,
        kind: ErrorKind,
        doing: impl FnOnce() -> M,
    ) -> Result<T>;
}

impl<T, E: Into<anyhow::Error>> OrKind<T> for std::result::Result<T, E> {
    fn or_kind(self, kind: ErrorKind) -> Result<T> {
        self.map_err(|error| Failure {
            kind,
            error: error.into(),
        })
    }

    fn or_kind_with<M: fmt::Display + Send + Sync + 'static>(
        self,
        kind: ErrorKind,
        doing: impl FnOnce() -> M,
    ) -> Result<T> {
        self.map_err(|error| Failure {
            kind,
            error: error.into().context(doing()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn io_error_kinds_choose_the_kind() {
        let failure: Failure = io::Error::from(io::ErrorKind::PermissionDenied).into();
        assert_eq!(failure.kind, ErrorKind::NotPermitted);
        let failure: Failure = anyhow::Error::from(io::Error::from(io::ErrorKind::TimedOut))
            .context("reading")
            .into();
        assert_eq!(failure.kind, ErrorKind::TimedOut);
        let failure: Failure = anyhow::anyhow!("plain").into();
        assert_eq!(failure.kind, ErrorKind::Other);
    }

    #[test]
    fn causes_are_said_once() {
        let cause = io::Error::from_raw_os_error(libc::EACCES);
        let named: Failure = anyhow::Error::from(cause).context("tls/node.key").into();
        assert_eq!(named.message(), "tls/node.key: Permission denied (os error 13)");
        let cause = io::Error::from_raw_os_error(libc::EACCES);
        let repeated = format!("tls/node.key: {cause}");
        let twice: Failure = anyhow::Error::from(cause).context(repeated).context("node").into();
        assert_eq!(twice.message(), "node: tls/node.key: Permission denied (os error 13)");
    }
}
