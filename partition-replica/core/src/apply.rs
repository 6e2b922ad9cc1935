//! A batch of committed entries: executed in memory, written atomically by the driver, and published to clients.

use metadata::wire::types::InodeId;
use metadata::{Namespace, WriteSet};
use multicast::command::Key;
use multicast::ids::{LogIndex, SessionId};
use multicast::{Applied, Change, Core, Time};

use crate::cacheable::BatchKeys;

/// A hook around the execution of one entry. Nodes use [`Plain`]; the simulator observes and injects bugs here.
pub trait Apply {
    /// Lets the core execute its next entry, if there is one.
    fn apply_next(&mut self, core: &mut Core, now: Time, namespace: &mut Namespace<'_>) -> Option<Applied> {
        core.apply_next(now, namespace)
    }
}

/// Executes entries without a hook.
#[derive(Clone, Copy, Debug, Default)]
pub struct Plain;

impl Apply for Plain {}

/// The result of executing a batch. The driver must write its rows before readers see the published state.
#[derive(Debug)]
pub struct AppliedBatch {
    /// Changed rows of the namespace.
    pub writes: WriteSet,
    /// Changed rows of the ordering state: each key with its new value, or `None` if the row is deleted.
    pub order_rows: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    /// The index of the batch's last entry.
    pub applied: LogIndex,
    pub(crate) batch: Batch,
}

impl AppliedBatch {
    /// The applied entries, in log order.
    pub fn entries(&self) -> impl Iterator<Item = &Applied> {
        self.batch.entries.iter().map(|(applied, _)| applied)
    }

    /// Files that got a name after their contents had been deleted, which operators must hear of.
    #[must_use]
    pub fn emptied(&self) -> &[InodeId] {
        &self.batch.emptied
    }

    /// Sessions that were opened, with their owners' identities.
    #[must_use]
    pub fn opened(&self) -> &[(SessionId, String)] {
        &self.batch.opened
    }
}

/// The entries of one batch, and the sum of their `metadata::Changes`.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    /// Each entry with the end offset of its keys in `changed`.
    pub entries: Vec<(Applied, usize)>,
    pub changed: BatchKeys,
    /// Those occurrences in `changed` that have left a file's content, size and home as they were.
    pub same_content: Vec<Key>,
    /// Sessions that have become *holders* of removed inodes: they may have them open, and must release them.
    pub orphans: Vec<(SessionId, InodeId)>,
    /// Removed inodes that await a decision on their holders, each with the index of its removal.
    pub undecided: Vec<(LogIndex, InodeId)>,
    /// Sessions that have lost the leases of a journal without knowing it.
    pub revoked: Vec<SessionId>,
    pub emptied: Vec<InodeId>,
    pub opened: Vec<(SessionId, String)>,
    /// The entries that refuse a tenant's command, whose session must therefore not be subscribed to its keys.
    pub unannounced: Vec<LogIndex>,
}

impl Batch {
    pub fn push(&mut self, applied: Applied, changes: metadata::Changes) {
        self.orphans.extend(changes.orphans);
        self.undecided
            .extend(changes.undecided.into_iter().map(|ino| (applied.index, ino)));
        self.same_content.extend(changes.same_content);
        self.emptied.extend(changes.emptied);
        self.revoked.extend(changes.revoked);
        self.opened.extend(changes.opened);
        self.unannounced.extend(changes.refuses_tenant.then_some(applied.index));
        self.entries.push((applied, self.changed.push(changes.keys)));
        // These keys follow the entry's end offset, so they count as changed after it, and its outcome is not cached.
        self.changed.push(changes.outdated);
    }
}

/// True if these entries hold the group's *contribution*, its verdict, to a command of several groups.
pub(crate) fn contributes(entries: &[(Applied, usize)]) -> bool {
    entries
        .iter()
        .any(|(applied, _)| matches!(applied.change, Change::Committed(_)))
}

/// True if the entries may have changed the set of locked keys.
pub(crate) fn changes_locks(entries: &[(Applied, usize)]) -> bool {
    entries.iter().any(|(applied, _)| match &applied.change {
        Change::Locked(_) | Change::Aborted(_) => true,
        Change::Executed(command) => command.is_multi_group(),
        Change::Nothing
        | Change::Committed(_)
        | Change::Refused(_)
        | Change::Skipped(_)
        | Change::SessionOpened(_)
        | Change::SessionsClosed(_)
        | Change::Members(_)
        | Change::Level(_) => false,
    })
}
