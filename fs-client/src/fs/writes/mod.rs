//! Writes of file contents, from the buffer to the commit.
//!
//! `accept` puts a write into the file's `buffer`. `flush` uploads the buffered data and commits them, and `state`
//! tracks each file's data in between. `durability` has fsync(2). The other modules are special cases of this path.

mod accept;
pub(super) mod buffer;
pub(super) mod causes;
mod compaction;
pub(super) mod copies;
mod detached;
pub(super) mod drafts;
mod durability;
mod early_close;
mod early_copies;
mod flush;
mod flusher;
mod folding;
mod held_attrs;
mod imports;
mod log_first;
mod ranges;
pub(super) mod state;
pub(super) mod tails;
mod unmounting;
mod unpublished;

use std::sync::Arc;
use std::sync::atomic::{AtomicI32, AtomicUsize};

use metadata::wire::suspension::Suspensions;
use tokio::sync::{RwLock, Semaphore, watch};

use super::Fs;
use crate::config::{ClientConfig, Creation};
use crate::session::journaling::Journaling;

pub use accept::WriteOutcome;
pub use causes::{Thread, asked_by, known_asker};
pub use compaction::{Compacted, Compaction};
pub use folding::{Folded, Origin};
pub use imports::{ImportedFile, ImportedName};
pub use state::Write;
pub use unmounting::{Cause, UNMOUNT_WINDOW, Uncommitted};
pub use unpublished::{SharedRange, Unpublished};

/// Writes of file contents, from the buffer to the commit.
#[derive(Clone, Copy)]
pub struct Writes<'a> {
    fs: &'a Arc<Fs>,
    state: &'a State,
}

/// The state of [`Writes`], which no other part can reach.
pub(super) struct State {
    /// Set only with [`crate::Durability::Fsync`]. It is the file system's volume, by its concrete type.
    journaling: Option<Arc<Journaling>>,
    /// Bytes in memory, over all files.
    dirty_bytes: Arc<AtomicUsize>,
    /// The errno of the latest upload; zero if it succeeded.
    bucket_errno: AtomicI32,
    drafts: Arc<drafts::Drafts>,
    /// `None` if every file above the inline limit waits for its put.
    log_first: Option<log_first::LogFirst>,
    /// Held for reading by each task that moves inline bytes into blobs, so that a write lock waits for all of them.
    folds: RwLock<()>,
    /// One permit for each byte that [`Unpublished`] files may still keep in memory.
    small_files: Arc<Semaphore>,
    /// One permit for each byte that the puts of [`early_copies`] to other regions may still keep in memory.
    head_starts: Arc<Semaphore>,
    /// The suspended regions, according to the mount's topology.
    suspensions: parking_lot::RwLock<Suspensions>,
}

impl State {
    pub(super) fn new(
        config: &ClientConfig,
        journaling: Option<Arc<Journaling>>,
        dirty_bytes: Arc<AtomicUsize>,
    ) -> State {
        // A journal answers every create at once, so drafts would add nothing.
        let creation = if journaling.is_some() {
            Creation::Immediate
        } else {
            config.settings.creation
        };
        let drafts = Arc::new(drafts::Drafts::new(creation));
        // A journal does not wait for puts, and a tenant cannot rewrite files.
        let is_log_first = config.settings.log_first && journaling.is_none() && config.tenancy.is_none();
        State {
            log_first: (is_log_first && config.limits.inline_bytes_max > 0).then(log_first::LogFirst::new),
            journaling,
            dirty_bytes,
            bucket_errno: AtomicI32::new(0),
            drafts,
            folds: RwLock::new(()),
            small_files: Arc::new(Semaphore::new(
                (config.limits.dirty_bytes_max / 4).min(Semaphore::MAX_PERMITS),
            )),
            suspensions: parking_lot::RwLock::default(),
            head_starts: Arc::new(Semaphore::new(
                (config.limits.dirty_bytes_max / 2).min(Semaphore::MAX_PERMITS),
            )),
        }
    }
}

/// Starts the background tasks, which run until `ended` closes.
pub(super) fn spawn(fs: &Arc<Fs>, ended: watch::Receiver<()>) {
    flusher::spawn(fs);
    drafts::spawn_keeper(fs, ended);
}

impl Fs {
    /// Writes of file contents, from the buffer to the commit.
    pub fn writes(self: &Arc<Self>) -> Writes<'_> {
        Writes {
            fs: self,
            state: &self.writes,
        }
    }
}
