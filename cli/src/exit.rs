//! How a command ends: one exit code per kind of failure, the same in every release.

use cluster::error::ErrorKind;

/// Exit codes. Scripts rely on the numbers, so codes may be added but never changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// Done.
    Done = 0,
    /// Failed for a reason without a code of its own.
    Failed = 1,
    /// The command line is invalid.
    Usage = 2,
    /// A configuration file, certificate or bucket is wrong or missing.
    Config = 3,
    /// A quorum is missing, or a node or region is unreachable.
    Unavailable = 4,
    /// The command worked and found problems.
    Problems = 5,
    /// Only part of the work was done.
    Partly = 6,
    /// Not permitted.
    NotPermitted = 7,
    /// The command timed out.
    TimedOut = 8,
    /// Something exists already, or is in use.
    Exists = 9,
    /// Ended by Ctrl-C.
    Interrupted = 130,
}

/// The table that `--help` shows.
pub const EXIT_CODES: &str = "Exit codes:
  0  done                     6  partly done
  1  failed                   7  not permitted
  2  wrong usage              8  timed out
  3  bad configuration        9  exists or conflicts
  4  unavailable            130  interrupted
  5  problems found";

impl Exit {
    /// Every code.
    pub const ALL: [Exit; 11] = [
        Exit::Done,
        Exit::Failed,
        Exit::Usage,
        Exit::Config,
        Exit::Unavailable,
        Exit::Problems,
        Exit::Partly,
        Exit::NotPermitted,
        Exit::TimedOut,
        Exit::Exists,
        Exit::Interrupted,
    ];

    /// Interprets the exit code of another `globalfs` process.
    pub fn from_code(code: i32) -> Option<Exit> {
        Exit::ALL.into_iter().find(|exit| *exit as i32 == code)
    }

    /// The kind of failure for which another `globalfs` process has exited with this code.
    pub fn kind(self) -> Option<ErrorKind> {
        Some(match self {
            Exit::Done => return None,
            Exit::Failed => ErrorKind::Other,
            Exit::Usage => ErrorKind::InvalidInput,
            Exit::Config => ErrorKind::Config,
            Exit::Unavailable => ErrorKind::Unavailable,
            Exit::Problems => ErrorKind::Damaged,
            Exit::Partly => ErrorKind::Incomplete,
            Exit::NotPermitted => ErrorKind::NotPermitted,
            Exit::TimedOut => ErrorKind::TimedOut,
            Exit::Exists => ErrorKind::Conflict,
            Exit::Interrupted => ErrorKind::Interrupted,
        })
    }
}

impl From<ErrorKind> for Exit {
    fn from(kind: ErrorKind) -> Exit {
        match kind {
            ErrorKind::Other => Exit::Failed,
            ErrorKind::InvalidInput => Exit::Usage,
            ErrorKind::Config => Exit::Config,
            ErrorKind::Unavailable => Exit::Unavailable,
            ErrorKind::Damaged => Exit::Problems,
            ErrorKind::Incomplete => Exit::Partly,
            ErrorKind::NotPermitted => Exit::NotPermitted,
            ErrorKind::TimedOut => Exit::TimedOut,
            ErrorKind::Conflict => Exit::Exists,
            ErrorKind::Interrupted => Exit::Interrupted,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_names_every_code() {
        for exit in Exit::ALL {
            let code = (exit as i32).to_string();
            assert!(EXIT_CODES.split_whitespace().any(|word| word == code), "{exit:?}");
        }
    }
}
