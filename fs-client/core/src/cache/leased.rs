//! Answers lookups of leased inodes from the client's [`Journals`] instead of the cache.
//!
//! A journal changes the inodes that it has leased in a local copy of their rows, and commits the changes later. The
//! cache's entries of such an inode lack those changes, so they must not be served.

use std::sync::Arc;

use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{Attr, InodeId};
use multicast::command::Key;
use multicast::ids::GroupId;
use parking_lot::Mutex;

use super::Cache;
use crate::journal::{Journals, ReadStep};
use crate::progress::Usable;

impl Cache {
    /// Sets the client's journals. Call it at most once.
    pub fn defer_to(&self, journals: Arc<Mutex<Journals>>) {
        if self.journals.set(journals).is_err() {
            tracing::error!("the cache already has journals, ignoring the new ones; report this as a bug");
        }
    }

    /// As [`Cache::usable`], for the entries of one inode or the names of one directory.
    pub(super) fn usable_for(&self, group: GroupId, ino: InodeId) -> Option<Usable> {
        // Check the journals before the clock: once a journal has ended, the clock includes its last batch.
        let is_leased = self
            .journals
            .get()
            .is_some_and(|journals| journals.lock().holds(group, ino));
        if is_leased { None } else { self.usable(group) }
    }

    /// The answer of a journal's copy, if one can give it now.
    pub(super) fn leased(&self, group: GroupId, op: impl FnOnce() -> ReadOp) -> Option<ReadAnswer> {
        match self.journals.get()?.lock().peek(&self.progress, group, &op()) {
            ReadStep::Answer(result) => result.ok(),
            ReadStep::Send | ReadStep::Wait => None,
        }
    }

    /// As [`Cache::leased`], if a downstream cache may keep the answer under `key`.
    pub(super) fn lend_leased(&self, group: GroupId, op: impl FnOnce() -> (ReadOp, Key)) -> Option<ReadAnswer> {
        let journals = self.journals.get()?;
        let (op, key) = op();
        journals.lock().lend(&self.progress, group, &op, key)
    }

    pub(super) fn leased_attr_hint(&self, group: GroupId, ino: InodeId) -> Option<Arc<Attr>> {
        self.journals.get()?.lock().attr_hint(group, ino).map(Arc::new)
    }
}
