//! The leases of [journals](crate::wire::journal): who holds an inode, and how recalls take it away.
//!
//! A lease gives one session the sole right to change an inode. An update that meets a lease is refused, which
//! *recalls* the lease, and its client retries. The holder learns of the recall with its next batch, and ends its
//! journal. If it does not, the group *revokes* the journal after a number of recalls. Counting recalls instead of
//! seconds does not blame the holder for a time in which the group was unavailable.

use multicast::ids::SessionId;

use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::rows::{self, Contested, JournalRow, LeaseBlock, Recall, keys};
use crate::wire::op::FsOp;
use crate::wire::types::{InodeId, TimeNs};

/// A recall counts towards a revocation only if the last one that counted is at least this old.
const RECALL_PAUSE_NS: i64 = 200_000_000;
/// A journal is revoked after this many recalls without a batch: its mount is dead or cut off.
const SILENT_RECALLS_MAX: u8 = 10;
/// A journal is revoked after this many recalls in all, well before the deadline of the clients that wait.
const RECALLS_MAX: u8 = 50;
/// A recalled inode is *contested*, and not leased again, for this long, so that mounts that share it do not take
/// turns.
const CONTESTED_NS: i64 = 10_000_000_000;
/// Most contested inodes; the oldest are forgotten.
const CONTESTED_MAX: usize = 256;

impl Namespace<'_> {
    /// The session that holds a lease on the inode.
    pub(crate) fn holder(&self, ino: InodeId) -> Result<Option<SessionId>, Error> {
        let block: Option<LeaseBlock> = self.read(&keys::leases(LeaseBlock::number(ino)))?;
        Ok(block.and_then(|block| block.holder(ino)))
    }

    /// The leases of this group that are in an update's way. Even the holder changes its inodes only by its journal.
    pub(crate) fn leases_against(&self, op: &FsOp) -> Result<Vec<(InodeId, SessionId)>, Error> {
        let mut leases = Vec::new();
        for node in op.guarded_inodes().into_iter().filter(|node| node.home == self.group) {
            if let Some(holder) = self.holder(node.ino)?
                && self.may_recall(node.ino)?
            {
                leases.push((node.ino, holder));
            }
        }
        Ok(leases)
    }

    /// Recalls the leases that are in an update's way. True if there were any: the update must be refused.
    pub(crate) fn recall_leases(&mut self, now: TimeNs, op: &FsOp) -> Result<bool, Error> {
        let leases = self.leases_against(op)?;
        if leases.is_empty() {
            return Ok(false);
        }
        let mut contested = self.contested(now)?;
        for (ino, holder) in leases {
            contested.inodes.retain(|(known, _)| *known != ino);
            contested.inodes.push((ino, now));
            self.count_recall(now, holder)?;
        }
        contested
            .inodes
            .drain(..contested.inodes.len().saturating_sub(CONTESTED_MAX));
        self.put(keys::contested(), rows::encode(&contested))?;
        Ok(true)
    }

    /// Counts a recall against the holder's journal, and revokes the journal if it has had too many.
    fn count_recall(&mut self, now: TimeNs, holder: SessionId) -> Result<(), Error> {
        let key = keys::journal(holder);
        let mut journal: JournalRow = self.read(&key)?.ok_or_else(|| Error::CorruptRow { key: key.clone() })?;
        let is_too_soon = |last: Recall| {
            now.0.saturating_sub(last.counted_at.0) < RECALL_PAUSE_NS && !self.is_wrong_time(last.counted_at)
        };
        if journal.blocks.is_empty() || journal.recall.is_some_and(is_too_soon) {
            return Ok(());
        }
        let last = journal.recall.unwrap_or_default();
        let recall = Recall {
            counted_at: now,
            since_batch: last.since_batch + 1,
            in_all: last.in_all + 1,
        };
        if recall.since_batch > SILENT_RECALLS_MAX || recall.in_all > RECALLS_MAX {
            return self.revoke(holder, journal);
        }
        journal.recall = Some(recall);
        self.put(key, rows::encode(&journal))
    }

    /// The inodes that may not be leased now.
    pub(super) fn contested(&self, now: TimeNs) -> Result<Contested, Error> {
        let mut contested: Contested = self.read(&keys::contested())?.unwrap_or_default();
        contested
            .inodes
            .retain(|(_, recalled)| now.0.saturating_sub(recalled.0) < CONTESTED_NS && !self.is_wrong_time(*recalled));
        Ok(contested)
    }

    /// Leases an inode to a session. The caller must write the journal's row.
    pub(super) fn add_lease(
        &mut self,
        session: SessionId,
        journal: &mut JournalRow,
        ino: InodeId,
    ) -> Result<(), Error> {
        let number = LeaseBlock::number(ino);
        let mut block: LeaseBlock = self.read(&keys::leases(number))?.unwrap_or_default();
        block.add(session, ino);
        journal.blocks.insert(number);
        self.put(keys::leases(number), rows::encode(&block))
    }

    /// Ends all leases of a journal, and returns what is left of its row. Its unused numbers are dropped: programs may
    /// still have files open that lost entries had created under them.
    pub(super) fn end_journal(&mut self, session: SessionId, journal: JournalRow) -> Result<JournalRow, Error> {
        for &number in &journal.blocks {
            let key = keys::leases(number);
            let mut block: LeaseBlock = self.read(&key)?.unwrap_or_default();
            block.holders.retain(|(holder, _)| *holder != session);
            if block.holders.is_empty() {
                self.remove(&key)?
            } else {
                self.put(key, rows::encode(&block))?
            }
        }
        let ended = JournalRow {
            id: journal.id,
            ..JournalRow::default()
        };
        self.put(keys::journal(session), rows::encode(&ended))?;
        Ok(ended)
    }

    /// Ends a journal without its mount's knowledge, and notes that the mount must be told.
    pub(super) fn revoke(&mut self, session: SessionId, journal: JournalRow) -> Result<(), Error> {
        self.changes.revoked.push(session);
        self.end_journal(session, journal).map(drop)
    }

    /// Removes the journal of a session that has ended.
    pub(super) fn forget_journal(&mut self, session: SessionId) -> Result<(), Error> {
        let key = keys::journal(session);
        let Some(journal) = self.read::<JournalRow>(&key)? else {
            return Ok(());
        };
        if !journal.blocks.is_empty() {
            self.revoke(session, journal)?;
        }
        self.remove(&key)
    }
}
