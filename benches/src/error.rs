//! Errors of the lab.

use std::path::PathBuf;

/// An experiment that cannot be run or read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A setting is invalid, or a measurement cannot be set up.
    #[error("{0}")]
    Invalid(String),
    /// A file cannot be used.
    #[error("{}: {problem}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The cause.
        problem: String,
    },
    /// The simulated cluster violated an invariant.
    #[error("the simulated cluster failed: {0}")]
    Broken(String),
}

/// A result with the lab's error.
pub type Result<T> = std::result::Result<T, Error>;
