//! Byte-range locks and flock(2).

mod lost;
mod owners;
mod releases;
pub(super) mod requests;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use super::Fs;

pub(super) use lost::LostLocks;
pub use requests::LockRequest;

/// Byte-range locks and flock(2).
#[derive(Clone, Copy)]
pub struct Locks<'a> {
    fs: &'a Arc<Fs>,
    state: &'a State,
}

/// The state of [`Locks`], which no other part can reach.
#[derive(Default)]
pub(super) struct State {
    owners: owners::LockOwners,
    releases: Arc<releases::LockReleases>,
    /// Set once this mount has lost a lock, as when its session expires. Until then, no call has to search for lost
    /// locks.
    is_any_lost: AtomicBool,
}

impl Fs {
    /// Byte-range locks and flock(2).
    pub fn locks(self: &Arc<Self>) -> Locks<'_> {
        Locks {
            fs: self,
            state: &self.locks,
        }
    }
}
