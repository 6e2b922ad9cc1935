//! Redirects the stderr of a background mount to its log file.

use std::cell::Cell;
use std::path::{Path, PathBuf};

use anyhow::Context;
use cluster::error::Result;

use super::host::{default_log, open_log};

/// The log file of a background mount. There is no path in the foreground, or if no default location exists.
pub struct Log {
    path: Option<PathBuf>,
    /// Stderr is redirected to the file.
    is_used: Cell<bool>,
}

impl Log {
    /// Chooses the log file: `named`, or else the region's default. `detached` says that the mount runs in the
    /// background; only then is there a file. Fails if such a mount cannot write the `named` file.
    pub fn of(named: Option<&Path>, region: &str, detached: bool) -> Result<Log> {
        if let Some(path) = named.filter(|_| detached) {
            open_log(path).with_context(|| path.display().to_string())?;
        }
        let path = named
            .map(Path::to_owned)
            .or_else(|| default_log(region))
            .filter(|_| detached);
        Ok(Log {
            path,
            is_used: Cell::new(false),
        })
    }

    /// A warning for the user if the log cannot be opened.
    pub fn warning(&self) -> Option<String> {
        let path = self.path.as_deref()?;
        let error = open_log(path).err()?;
        Some(format!(
            "this mount has no log: {}: {error}; choose another file with log=FILE",
            path.display()
        ))
    }

    /// Whether stderr is redirected to the file.
    pub fn is_used(&self) -> bool {
        self.is_used.get()
    }

    /// Opens the file and redirects stderr to it: at the start, and again after the log has been rotated.
    pub fn reopen(&self) {
        let Some(path) = &self.path else { return };
        match open_log(path).and_then(|file| Ok(rustix::stdio::dup2_stderr(&file)?)) {
            Ok(()) => self.is_used.set(true),
            Err(error) => {
                tracing::warn!(%error, path = %path.display(), "cannot open the log; check its path and permissions")
            }
        }
    }
}
