//! Deferred deletes, done in bounded steps so that no log entry takes long: the content of deleted and truncated files,
//! the entries of directories that have moved away, and the locks and orphans of closed sessions.
//!
//! Every command drains some more rows at its end, and so do ticks, which a primary logs while something is left. Until
//! they are drained, the rows are invisible: rows of an inode count only while it is here, content only up to where it
//! was truncated, and sessions only while they are open.
//!
//! This work declares no keys, so it skips the inodes that are locked by *prepared* commands: commands of several
//! groups that have checked their rows, and wait for the other groups.

use multicast::LockedKeys;
use multicast::ids::SessionId;

use super::content::FileEdit;
use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::execute::verdict::{EarlyExit, OpResult};
use crate::rows::store::Store;
use crate::rows::{self, DeferredDelete, Unfinished, keys, left_for_later};
use crate::wire::footprint::{key_inode, key_locks};
use crate::wire::types::InodeId;
use crate::wire::values::InodeRow;

/// Most rows deleted at once for each orphan of a closed session, which may have held many.
const AT_ONCE: usize = 2;

impl Namespace<'_> {
    pub(super) fn deferred(&self, ino: InodeId) -> Result<Option<DeferredDelete>, Error> {
        // Usually nothing is deferred. The count shows that, and every update reads its row anyway.
        if self.store.get(&keys::unfinished())?.is_none() {
            return Ok(None);
        }
        self.read(&keys::of_inode(keys::DEFERRED_DELETE, ino))
    }

    /// Schedules rows of an inode for deferred deletion.
    pub(super) fn defer_delete(&mut self, ino: InodeId, deferred: &DeferredDelete) -> Result<(), Error> {
        let key = keys::of_inode(keys::DEFERRED_DELETE, ino);
        if self.store.get(&key)?.is_none() {
            self.count_unfinished(1)?;
        }
        self.put(key, rows::encode(deferred))
    }

    /// Ends an inode's deferred delete, if it has one.
    pub(super) fn end_deferred(&mut self, ino: InodeId) -> Result<(), Error> {
        let key = keys::of_inode(keys::DEFERRED_DELETE, ino);
        if self.store.get(&key)?.is_some() {
            self.count_unfinished(-1)?;
            self.remove(&key)?;
        }
        Ok(())
    }

    /// Completes an inode's deferred delete at once, if it has one.
    pub(super) fn finish_deferred(&mut self, ino: InodeId) -> Result<(), Error> {
        self.deferred(ino)?.map_or(Ok(()), |deferred| {
            self.drain_deferred(ino, deferred, usize::MAX).map(drop)
        })
    }

    /// Truncated content must be deleted before the file grows into that range again. Until then, a change whose `end`
    /// reaches the range is refused, and its client retries.
    pub(super) fn check_cut(&self, row: &InodeRow, end: u64) -> OpResult<()> {
        match self.deferred(row.attr.ino)? {
            Some(DeferredDelete::Content { from }) if end >= from => Err(EarlyExit::again()),
            _ => Ok(()),
        }
    }

    fn count_unfinished(&mut self, change: i64) -> Result<(), Error> {
        let key = keys::unfinished();
        let mut unfinished: Unfinished = self.read(&key)?.unwrap_or_default();
        unfinished.count = unfinished.count.saturating_add_signed(change);
        if unfinished.count == 0 {
            self.remove(&key)
        } else {
            self.put(key, rows::encode(&unfinished))
        }
    }

    /// Does one bounded step of the deferred work.
    pub(crate) fn drain(&mut self, locked: LockedKeys<'_>) -> Result<(), Error> {
        if self.store.get(&keys::unfinished())?.is_none() {
            return Ok(());
        }
        let mut left = self.step_rows;
        while left > 0 {
            let Some((ino, deferred)) = next_deferred(self.store, |ino| self.is_locked(locked, ino))? else {
                break;
            };
            let removed = self.drain_deferred(ino, deferred, left)?;
            left = left.saturating_sub(removed + 1);
        }

        // The rest of the budget goes to closed sessions.
        while left > 0 {
            let Some((key, value)) = self.store.scan(&[keys::CLOSING], &[], 1)?.pop() else {
                break;
            };
            let session = keys::number_at(&key, 1)
                .map(SessionId)
                .ok_or_else(|| Error::CorruptRow { key: key.clone() })?;
            let from: InodeId = rows::decode(&key, &value)?;
            let released = self.drain_session(locked, session, from, left)?;
            left = left.saturating_sub(released + 1);
        }
        Ok(())
    }

    /// Removes up to `limit` rows of one inode, and returns their number.
    fn drain_deferred(&mut self, ino: InodeId, deferred: DeferredDelete, limit: usize) -> Result<usize, Error> {
        match deferred {
            DeferredDelete::Inode(row) => {
                let (row, mut removed) = self.drain_content(*row, 0, limit)?;
                for kind in [keys::XATTR, keys::STALE_COPY, keys::IMPORT_RECORD] {
                    removed += self.remove_some(kind, ino, limit - removed)?;
                }
                if removed < limit {
                    self.end_deferred(ino)?;
                } else {
                    self.defer_delete(ino, &DeferredDelete::Inode(Box::new(row)))?;
                }
                Ok(removed)
            }
            DeferredDelete::Content { from } => {
                let row = self.owned_inode(ino)?;
                let (row, removed) = self.drain_content(row, from, limit)?;
                self.put_inode(&row)?;
                // The file's allocated size has changed.
                self.changes.keys.push(key_inode(ino));
                if removed < limit {
                    self.end_deferred(ino)?;
                }
                Ok(removed)
            }
            DeferredDelete::Extents => self.drain_extents(ino, limit),
            DeferredDelete::Entries => self.drain_kinds(ino, &[keys::DIRENT, keys::LISTING, keys::STALE_COPY], limit),
            DeferredDelete::StaleCopies => self.drain_kinds(ino, &[keys::STALE_COPY], limit),
        }
    }

    fn drain_kinds(&mut self, ino: InodeId, kinds: &[u8], limit: usize) -> Result<usize, Error> {
        let mut removed = 0;
        for &kind in kinds {
            removed += self.remove_some(kind, ino, limit - removed)?;
        }
        if removed < limit {
            self.end_deferred(ino)?;
        }
        Ok(removed)
    }

    fn drain_content(&mut self, row: InodeRow, from: u64, limit: usize) -> Result<(InodeRow, usize), Error> {
        let mut edit = FileEdit::new(self, row);
        let removed = edit.clear_some(from, u64::MAX, limit)?;
        Ok((edit.finish()?, removed))
    }

    /// Removes at most `limit` rows of an inode.
    fn remove_some(&mut self, kind: u8, ino: InodeId, limit: usize) -> Result<usize, Error> {
        if limit == 0 {
            return Ok(0);
        }
        let prefix = keys::of_inode(kind, ino);
        let page = self.store.scan(&prefix, &prefix, limit)?;
        for (key, _) in &page {
            self.remove(key)?;
        }
        Ok(page.len())
    }

    /// Schedules the deferred release of a closed session's locks and orphans.
    pub(super) fn begin_closing(&mut self, session: SessionId) -> Result<(), Error> {
        self.count_unfinished(1)?;
        self.put(keys::closing(session), rows::encode(&InodeId(0)))
    }

    /// Completes the deferred release at once, for a session that is being reopened.
    pub(crate) fn finish_closing(&mut self, locked: LockedKeys<'_>, session: SessionId) -> Result<(), Error> {
        while let Some(from) = self.read::<InodeId>(&keys::closing(session))? {
            self.drain_session(locked, session, from, usize::MAX)?;
        }
        Ok(())
    }

    /// Releases some locks and orphans of a closed session, and returns the number of rows visited. Orphans have no
    /// index by session, so all are scanned, starting at the inode `from`.
    fn drain_session(
        &mut self,
        locked: LockedKeys<'_>,
        session: SessionId,
        from: InodeId,
        limit: usize,
    ) -> Result<usize, Error> {
        let prefix = keys::locked_by(session);
        let locks = self.store.scan(&prefix, &prefix, limit)?;
        for (key, _) in &locks {
            let ino = keys::number_at(key, 9)
                .map(InodeId)
                .ok_or_else(|| Error::CorruptRow { key: key.clone() })?;
            self.remove_session_locks(session, ino, key.last() == Some(&1))?;
            self.changes.keys.push(key_locks(ino));
        }
        let limit_left = limit - locks.len();
        if limit_left == 0 {
            return Ok(limit);
        }

        let orphans = self
            .store
            .scan(&[keys::ORPHAN], &keys::of_inode(keys::ORPHAN, from), limit_left)?;
        let mut next = from;
        for (key, _) in &orphans {
            let ino = keys::number_at(key, 1)
                .map(InodeId)
                .ok_or_else(|| Error::CorruptRow { key: key.clone() })?;
            self.release_orphan(locked, session, ino, AT_ONCE)?;
            next = InodeId(ino.0.saturating_add(1));
        }
        if orphans.len() < limit_left {
            self.remove(&keys::closing(session))?;
            self.count_unfinished(-1)?;
        } else {
            self.put(keys::closing(session), rows::encode(&next))?;
        }
        Ok(locks.len() + orphans.len())
    }
}

/// True if a step would make progress.
pub(crate) fn can_drain(store: &dyn Store, is_locked: impl Fn(InodeId) -> bool) -> Result<bool, Error> {
    Ok(left_for_later(store)? > 0
        && (next_deferred(store, is_locked)?.is_some() || !store.scan(&[keys::CLOSING], &[], 1)?.is_empty()))
}

/// The first deferred delete of an inode that is not locked.
fn next_deferred(
    store: &dyn Store,
    is_locked: impl Fn(InodeId) -> bool,
) -> Result<Option<(InodeId, DeferredDelete)>, Error> {
    let mut from = Vec::new();
    while let Some((key, value)) = store.scan(&[keys::DEFERRED_DELETE], &from, 1)?.pop() {
        let ino = keys::number_at(&key, 1)
            .map(InodeId)
            .ok_or_else(|| Error::CorruptRow { key: key.clone() })?;
        if !is_locked(ino) {
            return Ok(Some((ino, rows::decode(&key, &value)?)));
        }
        from = [key.as_slice(), &[0]].concat();
    }
    Ok(None)
}
