//! Reads of file contents.

mod ahead;
pub(super) mod content;
mod gone;
mod warmup;

use std::sync::Arc;

use super::Fs;
use crate::config::ClientConfig;

/// Reads of file contents.
#[derive(Clone, Copy)]
pub struct Reads<'a> {
    fs: &'a Arc<Fs>,
    state: &'a State,
}

/// The state of [`Reads`], which no other part can reach.
pub(super) struct State {
    missed: content::FailedFetches,
    unreadable: gone::UnreadableSlices,
    /// `None` if the mount does not prefetch for directories.
    scans: Option<ahead::Scans>,
    /// Limits read-ahead at the start of files after programs have read only the headers of several.
    guesses: parking_lot::Mutex<client_core::streams::WholeFileGuesses>,
}

impl State {
    pub(super) fn new(config: &ClientConfig) -> State {
        State {
            missed: content::FailedFetches::default(),
            unreadable: gone::UnreadableSlices::default(),
            scans: config.settings.prefetch.then(ahead::Scans::new),
            guesses: Default::default(),
        }
    }
}

impl Fs {
    /// Reads of file contents.
    pub fn reads(self: &Arc<Self>) -> Reads<'_> {
        Reads {
            fs: self,
            state: &self.reads,
        }
    }
}
