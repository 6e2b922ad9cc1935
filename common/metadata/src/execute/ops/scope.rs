//! Keeps the updates of a [tenant](crate::wire::access) inside its subvolumes.
//!
//! The node that admits a tenant's request checks only what needs no rows. The subvolume of an inode is known from the
//! *label* in its row, so the executing group checks that, against the *scope*: the tenant's rights, as stored with its
//! session. A command without a scope is not a tenant's, and passes all checks here.

use multicast::command::Command;
use multicast::ids::SessionId;

use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::rows::sessions::owner_of;
use crate::rows::{self, keys};
use crate::wire::access::{Right, Scope, SessionOwner, is_privileged};
use crate::wire::codec;
use crate::wire::op::FsOp;
use crate::wire::outcome::Errno;
use crate::wire::subvolume::{Amount, JOURNAL_ROOM, Label};
use crate::wire::types::{Attr, InodeId};

impl Namespace<'_> {
    /// Records the owner of an open session.
    pub(crate) fn set_owner(&mut self, session: SessionId, encoded: &[u8]) -> Result<(), Error> {
        let key = keys::session(session);
        let (Some(row), Ok(Some(mut owner))) = (self.store.get(&key)?, SessionOwner::decode(&key, encoded)) else {
            return Ok(());
        };
        if let (Some(old), Some(new)) = (
            SessionOwner::decode(&key, &row)?.and_then(|old| old.scope),
            &mut owner.scope,
        ) {
            // A node with an outdated access document must not take back newer rights.
            if new.version <= old.version {
                return Ok(());
            }
            new.overdraft = old.overdraft;
        }
        self.changes.opened.push((session, owner.identity.clone()));
        self.put(key, rows::encode(&owner))
    }

    /// Runs `work` with the scope of the command's sender. The mark on the command decides whether there is one: a
    /// tenant can close its session while a command of several groups is under way.
    pub(crate) fn in_scope_of<T>(
        &mut self,
        command: &Command,
        work: impl FnOnce(&mut Self) -> Result<T, Error>,
    ) -> Result<T, Error> {
        if codec::is_from_tenant(&command.payload) {
            self.command.scope = Some(
                owner_of(self.store, command.id.session)?
                    .and_then(|owner| owner.scope)
                    .unwrap_or_default(),
            );
        }
        let result = work(self);
        self.command.scope = None;
        result
    }

    pub(crate) fn may_read(&self, label: Label) -> bool {
        self.command
            .scope
            .as_ref()
            .is_none_or(|scope| scope.rights.contains_key(&label))
    }

    /// Fails unless the sender may change the inode. With `is_renaming`, only its names or locks change.
    pub(crate) fn check_change_of(&self, attr: &Attr, is_renaming: bool) -> Result<(), Errno> {
        let Some(scope) = &self.command.scope else {
            return Ok(());
        };
        Right::check_write(scope.rights.get(&attr.label()))?;
        if scope.is_root || is_renaming || !is_privileged(attr) {
            Ok(())
        } else {
            Err(Errno::NotPermitted)
        }
    }

    /// Why the sender may not make this update, as far as this group's inodes tell. An inode that is not where the
    /// update claims fails the update's own checks.
    pub(crate) fn scope_refusal(&self, op: &FsOp) -> Result<Option<Errno>, Error> {
        if self.command.scope.is_none() {
            return Ok(None);
        }
        let outline = op.outline();
        let is_renaming = !outline.names.is_empty() || matches!(op, FsOp::Lock { .. });
        let nodes = outline
            .names
            .iter()
            .map(|name| name.parent)
            .chain(outline.nodes.iter().copied());
        for node in nodes.filter(|node| node.home == self.group) {
            if let Some(Err(errno)) = self
                .inode(node.ino)?
                .map(|row| self.check_change_of(&row.attr, is_renaming))
            {
                return Ok(Some(errno));
            }
        }
        // These updates would not change the inodes of other tenants, but would invalidate them in all caches.
        let listed: Vec<InodeId> = match op {
            FsOp::ReleaseOrphans { inodes, .. } => inodes.clone(),
            FsOp::Accessed { files, .. } => files.iter().map(|(ino, _)| *ino).collect(),
            _ => Vec::new(),
        };
        for ino in listed {
            if self.inode(ino)?.is_some_and(|row| !self.may_read(row.attr.label())) {
                return Ok(Some(Errno::Forbidden));
            }
        }
        Ok(None)
    }

    /// Whether the sender's update may recall a lease. A lease outlives its inode, and then has no label.
    pub(super) fn may_recall(&self, ino: InodeId) -> Result<bool, Error> {
        Ok(self.command.scope.is_none()
            || self
                .inode(ino)?
                .is_some_and(|row| self.check_change_of(&row.attr, true).is_ok()))
    }

    /// Counts what a tenant's journal entry adds beyond a quota. Such entries were answered already, so the quota does
    /// not refuse them. False if the session's total, its *overdraft*, is more than a correct client can reach.
    pub(super) fn may_overdraw(&mut self, session: SessionId, op: &FsOp) -> Result<bool, Error> {
        let (Some(Scope { overdraft, .. }), Some((node, growth))) = (&self.command.scope, op.growth()) else {
            return Ok(true);
        };
        let label = self.inode(node.ino)?.map_or(Label::NONE, |row| row.attr.label());
        if self.account_of(label)?.is_none_or(|account| account.admits(growth)) {
            return Ok(true);
        }
        let overdraft = *overdraft + growth;
        self.set_overdraft(session, overdraft)?;
        Ok((JOURNAL_ROOM + JOURNAL_ROOM).covers(overdraft))
    }

    pub(super) fn set_overdraft(&mut self, session: SessionId, overdraft: Amount) -> Result<(), Error> {
        let Some(scope) = self.command.scope.as_mut().filter(|scope| scope.overdraft != overdraft) else {
            return Ok(());
        };
        scope.overdraft = overdraft;
        let Some(owner) = owner_of(self.store, session)? else {
            return Ok(());
        };
        self.put(
            keys::session(session),
            rows::encode(&SessionOwner {
                scope: self.command.scope.clone(),
                ..owner
            }),
        )
    }
}
