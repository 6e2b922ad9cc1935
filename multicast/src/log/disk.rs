//! Ordered batches of log writes, and the actions that wait for them to be durable.
//!
//! The core does no I/O. It hands the writes of each turn to its driver as one batch with a *token*, a serial number,
//! and the driver later reports up to which token the batches are durable. An action of type `W`, such as sending a
//! promise or an acknowledgement, is held back until the writes before it are durable.

use std::collections::VecDeque;

use crate::ids::{Ballot, LogIndex};
use crate::output::Writes;
use crate::record::Entry;

/// Collects the writes of one driver turn, and tracks which are durable.
#[derive(Clone, Debug)]
pub(crate) struct Disk<W> {
    /// The writes that have not been handed to the driver yet.
    pending: Writes,
    /// The token of the last batch given out; the pending one gets the next.
    issued: u64,
    /// The highest token that the driver has reported as durable.
    persisted: u64,
    /// The token and the last log index of each batch that is issued and not yet durable.
    under_way: VecDeque<(u64, LogIndex)>,
    /// The last index that is on the local disk.
    durable: LogIndex,
    /// The commit index last handed to the disk.
    committed_written: LogIndex,
    /// Actions that wait until their token is durable; tokens ascend.
    held_back: VecDeque<(u64, W)>,
}

impl<W> Disk<W> {
    pub(crate) fn new(durable: LogIndex) -> Self {
        Disk {
            pending: Writes::default(),
            issued: 0,
            persisted: 0,
            under_way: VecDeque::new(),
            durable,
            committed_written: LogIndex::ZERO,
            held_back: VecDeque::new(),
        }
    }

    pub(crate) fn durable(&self) -> LogIndex {
        self.durable
    }

    pub(crate) fn restore_committed(&mut self, committed: LogIndex) {
        self.committed_written = committed;
    }

    pub(crate) fn append(&mut self, entry: Entry) {
        self.pending.append.push(entry);
    }

    pub(crate) fn promise(&mut self, ballot: Ballot) {
        self.pending.promised = Some(ballot);
    }

    pub(crate) fn truncate_from(&mut self, index: LogIndex) {
        self.pending.append.retain(|entry| entry.index < index);
        self.pending.rewrite.retain(|entry| entry.index < index);
        let from = self.pending.truncate_from.map_or(index, |from| from.min(index));
        self.pending.truncate_from = Some(from);

        // The dropped indexes will get other entries, which no batch issued so far makes durable.
        let last = LogIndex(index.0 - 1);
        self.durable = self.durable.min(last);
        for (_, end) in &mut self.under_way {
            *end = (*end).min(last);
        }
    }

    /// Discards the whole log, and restarts it with this entry.
    pub(crate) fn begin_at(&mut self, entry: Entry) {
        self.pending.append.clear();
        self.pending.rewrite.clear();
        self.pending.truncate_from = None;
        self.pending.begin_at = Some(entry.index);
        self.durable = LogIndex::ZERO;
        // The old log's commit index does not hold for the new one: after a forced membership the group may have other
        // entries there.
        self.committed_written = LogIndex::ZERO;
        for (_, end) in &mut self.under_way {
            *end = LogIndex::ZERO;
        }
        self.append(entry);
    }

    /// Queues the promise and `kept`, all entries that the log retains, to be written again where new entries go, so
    /// that the driver can free their old file. False, and nothing is queued, if the pending batch already truncates,
    /// restarts or rewrites the log.
    pub(crate) fn rewrite(&mut self, promised: Ballot, mut kept: Vec<Entry>) -> bool {
        if self.pending.truncate_from.is_some() || self.pending.begin_at.is_some() || !self.pending.rewrite.is_empty() {
            return false;
        }
        // This batch writes the new entries anyway.
        let new = self.pending.append.first().map(|entry| entry.index);
        kept.retain(|entry| new.is_none_or(|new| entry.index < new));
        self.pending.promised = Some(promised);
        self.pending.rewrite = kept;
        true
    }

    pub(crate) fn holds_nothing_back(&self) -> bool {
        self.held_back.is_empty()
    }

    /// Defers `what` until all writes so far are durable; returns it if none is outstanding.
    #[must_use]
    pub(crate) fn hold_back(&mut self, what: W) -> Option<W> {
        let token = if self.pending == Writes::default() {
            self.issued
        } else {
            self.issued + 1
        };
        if token <= self.persisted {
            return Some(what);
        }
        self.held_back.push_back((token, what));
        None
    }

    /// Takes this turn's batch, if there is anything to write. The commit index goes with it, capped at the durable
    /// index: beyond that the disk may still hold entries that this batch truncates.
    pub(crate) fn take_batch(
        &mut self,
        last: LogIndex,
        promised: Ballot,
        committed: LogIndex,
    ) -> Option<(u64, Writes)> {
        if self.pending == Writes::default() {
            return None;
        }
        let committed = committed.min(self.durable);
        if committed > self.committed_written {
            self.committed_written = committed;
            self.pending.committed = Some((promised, committed));
        }
        self.issued += 1;
        self.under_way.push_back((self.issued, last));
        Some((self.issued, std::mem::take(&mut self.pending)))
    }

    /// Marks all batches up to `token` as durable, and returns the actions that waited for them.
    pub(crate) fn persisted(&mut self, token: u64) -> Vec<W> {
        assert!(token <= self.issued, "a token is reported only after it was issued");
        self.persisted = self.persisted.max(token);
        while let Some(&(under_way, end)) = self.under_way.front() {
            if under_way > token {
                break;
            }
            self.under_way.pop_front();
            self.durable = self.durable.max(end);
        }
        let count = self.held_back.iter().take_while(|(needs, _)| *needs <= token).count();
        self.held_back.drain(..count).map(|(_, what)| what).collect()
    }
}
