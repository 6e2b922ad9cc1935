//! Orphans (inodes without a name that a session may hold open), session cleanup, and inode deletion.
//!
//! Opening a file asks no group, so a group does not know who has a removed inode open. If other sessions exist, the
//! inode is first *undecided*. The primary gathers the sessions' reports of their open inodes, and logs a *decision*.
//! The sessions that have the inode open, or that were silent, become its *holders*, and each must release it. The
//! inode is deleted when it is decided and has no holder.
//!
//! A *prepared* command is one of several groups that has checked its rows and locked its keys, and waits for the other
//! groups. It may be about to give an orphan a name.

use std::collections::btree_map::{BTreeMap, Entry};

use multicast::LockedKeys;
use multicast::ids::SessionId;
use multicast::levels::{HOLDERS_LEVEL, IMPORT_RECORDS_LEVEL};

use super::content::FileEdit;
use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::execute::verdict::OpResult;
use crate::rows::sessions::owner_of;
use crate::rows::{self, DeferredDelete, LockRow, Undecided, keys};
use crate::wire::access::Scope;
use crate::wire::footprint::{key_home, key_inode, key_locks};
use crate::wire::holders::Decision;
use crate::wire::outcome::Done;
use crate::wire::subvolume::Amount;
use crate::wire::types::{FileKind, InodeId};
use crate::wire::values::InodeRow;

impl Namespace<'_> {
    /// Orphans an inode whose last name `session` has removed. `holder` is that session if it has the inode open; see
    /// [`crate::wire::holders`] for the other sessions.
    pub(super) fn orphan(&mut self, row: InodeRow, session: SessionId, holder: Option<SessionId>) -> Result<(), Error> {
        let ino = row.attr.ino;
        // Two sessions are enough to tell whether there is any other. Below the level, all others become holders.
        let is_undecided = self.level >= HOLDERS_LEVEL && self.sessions(2)?.iter().any(|known| *known != session);
        let mut holders = if is_undecided {
            self.open_of(holder)?
        } else {
            self.sessions(usize::MAX)?
        };
        holders.retain(|known| *known != session || holder == Some(session));
        if is_undecided {
            self.leave_undecided(ino, Some(session))?;
        } else if holders.is_empty() {
            return self.delete_inode(row, self.step_rows / self.command.updates);
        }
        self.put_inode(&row)?;
        self.add_holders(ino, Vec::new(), holders)
    }

    fn leave_undecided(&mut self, ino: InodeId, remover: Option<SessionId>) -> Result<(), Error> {
        self.changes.undecided.push(ino);
        self.put(
            keys::of_inode(keys::UNDECIDED, ino),
            rows::encode(&Undecided {
                since: self.index,
                remover,
            }),
        )
    }

    /// Adds `new` to the present `holders` of an orphan, and notes that they must be told.
    fn add_holders(&mut self, ino: InodeId, mut holders: Vec<SessionId>, new: Vec<SessionId>) -> Result<(), Error> {
        if new.is_empty() {
            return Ok(());
        }
        self.changes.orphans.extend(new.iter().map(|session| (*session, ino)));
        holders.extend(new);
        holders.sort_unstable();
        holders.dedup();
        self.put(keys::of_inode(keys::ORPHAN, ino), rows::encode(&holders))
    }

    /// Gives undecided inodes their holders, and deletes those that have none.
    pub(crate) fn apply_decision(&mut self, locked: LockedKeys<'_>, decision: &Decision) -> Result<(), Error> {
        let at_once = self.step_rows / decision.inodes.len().max(1);
        let silent = self.open_of(decision.silent.iter().copied())?;
        let mut scopes = BTreeMap::new();
        for (ino, open) in &decision.inodes {
            let (ino, key) = (*ino, keys::of_inode(keys::UNDECIDED, *ino));
            // Since the primary looked, the inode may have got a name, and may have lost it again.
            let Some(row) = self
                .read::<Undecided>(&key)?
                .filter(|row| row.since <= decision.through)
            else {
                continue;
            };
            self.remove(&key)?;
            let mut new = Vec::new();
            // Without a remover, all holders are gone already, and only a prepared command has kept the inode. The
            // remover has said itself whether it holds the inode.
            if let Some(remover) = row.remover {
                new = self.open_of(open.iter().copied())?;
                new.extend(&silent);
                new.retain(|session| *session != remover);
                self.keep_readers(ino, &mut new, &mut scopes)?;
            }
            let holders: Vec<SessionId> = self.read(&keys::of_inode(keys::ORPHAN, ino))?.unwrap_or_default();
            if holders.is_empty() && new.is_empty() {
                self.delete_orphan(locked, ino, at_once)?;
            } else {
                self.add_holders(ino, holders, new)?;
            }
        }
        Ok(())
    }

    /// Removes from `sessions` the tenants that cannot have the inode open, and would keep its space. `scopes` caches
    /// the sessions' rights between calls.
    fn keep_readers(
        &self,
        ino: InodeId,
        sessions: &mut Vec<SessionId>,
        scopes: &mut BTreeMap<SessionId, Option<Scope>>,
    ) -> Result<(), Error> {
        let label = if sessions.is_empty() {
            None
        } else {
            self.inode(ino)?.map(|row| row.attr.label())
        };
        for session in std::mem::take(sessions) {
            let scope = match scopes.entry(session) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(free) => free.insert(owner_of(self.store, session)?.and_then(|owner| owner.scope)),
            };
            let may_read = scope
                .as_ref()
                .zip(label)
                .is_none_or(|(scope, label)| scope.rights.contains_key(&label));
            sessions.extend(may_read.then_some(session));
        }
        Ok(())
    }

    pub(crate) fn release_orphans(&mut self, session: SessionId, inodes: &[InodeId]) -> OpResult<Done> {
        let at_once = self.step_rows / inodes.len().max(1);
        for &ino in inodes {
            // The inodes are in this command's footprint, so no prepared command has locked them.
            self.release_orphan(LockedKeys::default(), session, ino, at_once)?;
        }
        Ok(Done::Nothing)
    }

    /// Removes one holder, and deletes the orphan if that was the last and no decision is outstanding.
    pub(super) fn release_orphan(
        &mut self,
        locked: LockedKeys<'_>,
        session: SessionId,
        ino: InodeId,
        at_once: usize,
    ) -> Result<(), Error> {
        let key = keys::of_inode(keys::ORPHAN, ino);
        let Some(mut holders) = self.read::<Vec<SessionId>>(&key)? else {
            return Ok(());
        };
        let Ok(at) = holders.binary_search(&session) else {
            return Ok(());
        };
        holders.remove(at);
        if !holders.is_empty() {
            return self.put(key, rows::encode(&holders));
        }
        self.remove(&key)?;
        if self.store.get(&keys::of_inode(keys::UNDECIDED, ino))?.is_some() {
            return Ok(());
        }
        self.delete_orphan(locked, ino, at_once)
    }

    /// Deletes an orphan that nobody holds, unless a prepared command may be about to give it a name.
    fn delete_orphan(&mut self, locked: LockedKeys<'_>, ino: InodeId, at_once: usize) -> Result<(), Error> {
        if self.is_locked(locked, ino) {
            return self.leave_undecided(ino, None);
        }
        let row = self.owned_inode(ino)?;
        self.delete_inode(row, at_once)?;
        self.changes
            .keys
            .extend([key_inode(ino), key_home(ino), key_locks(ino)]);
        Ok(())
    }

    /// Removes an inode that has no name and no holder; if it has more than `at_once` rows, their deletion is deferred.
    fn delete_inode(&mut self, row: InodeRow, at_once: usize) -> Result<(), Error> {
        let ino = row.attr.ino;
        for flock in [false, true] {
            self.drop_locks(ino, flock)?;
        }
        if row.attr.kind == FileKind::Symlink {
            self.remove(&keys::of_inode(keys::SYMLINK, ino))?;
        }
        self.remove(&keys::inode(ino))?;
        self.account(&row.attr, -Amount::INODE)?;

        // A directory that was being copied to another group may have stale-copy rows, which only a deferred delete
        // removes.
        let departing = keys::of_inode(keys::DEPARTING, ino);
        let was_departing = row.attr.kind == FileKind::Directory && self.store.get(&departing)?.is_some();
        if was_departing {
            self.remove(&departing)?;
        }
        let rows = row.extents.saturating_add(u64::from(row.attr.xattrs));
        let keeps_records =
            self.level >= IMPORT_RECORDS_LEVEL && row.attr.has_records() && !self.drop_records(ino, at_once)?;
        if was_departing || keeps_records || rows > at_once as u64 || self.deferred(ino)?.is_some() {
            return self.defer_delete(ino, &DeferredDelete::Inode(Box::new(row)));
        }

        if row.attr.xattrs > 0 {
            for (key, _) in self.rows_of(keys::XATTR, ino)? {
                self.remove(&key)?;
            }
        }
        if row.extents > 0 {
            let mut edit = FileEdit::new(self, row);
            edit.clear(0, u64::MAX)?;
            edit.finish()?;
        }
        Ok(())
    }

    pub(super) fn drop_locks(&mut self, ino: InodeId, flock: bool) -> Result<(), Error> {
        let key = keys::locks(ino, flock);
        let Some(held) = self.read::<Vec<LockRow>>(&key)? else {
            return Ok(());
        };
        for lock in held {
            self.remove(&keys::locked(lock.session, ino, flock))?;
        }
        self.remove(&key)
    }

    /// Those of `sessions` that are open. Others would never release anything.
    fn open_of(&self, sessions: impl IntoIterator<Item = SessionId>) -> Result<Vec<SessionId>, Error> {
        let mut open = Vec::new();
        for session in sessions {
            open.extend(self.store.get(&keys::session(session))?.map(|_| session));
        }
        Ok(open)
    }

    pub(crate) fn sessions(&self, limit: usize) -> Result<Vec<SessionId>, Error> {
        let rows = self.store.scan(&[keys::SESSION], &[], limit)?;
        let session = |key: Vec<u8>| keys::number_at(&key, 1).map(SessionId).ok_or(Error::CorruptRow { key });
        rows.into_iter().map(|(key, _)| session(key)).collect()
    }

    /// Ends a session with its reserved numbers, journal and transfers. Its locks and orphans are released in steps.
    pub(crate) fn forget_session(&mut self, session: SessionId) -> Result<(), Error> {
        let key = keys::session(session);
        if self.store.get(&key)?.is_none() {
            return Ok(());
        }
        self.remove(&key)?;
        self.remove(&keys::reserved(session))?;
        self.forget_journal(session)?;
        self.end_transfers_of(session)?;
        self.begin_closing(session)
    }
}
