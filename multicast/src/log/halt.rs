//! Halting before an entry that the machine cannot execute, and skipping that entry by consensus.
//!
//! A halted replica's log is sound, so the replica goes on voting and acknowledging: a voter that can execute the entry
//! may need it for a quorum. It does not lead, except to commit a [`Record::Skip`] at an operator's request. That
//! record comes later in the log than the entry that it names, so every replica looks ahead before it applies anything.

use super::{Replicator, Role};
use crate::core::SkipRefused;
use crate::ids::LogIndex;
use crate::levels::SKIP_LEVEL;
use crate::record::Record;
use crate::time::Time;

/// Election timeouts after which a request to skip lapses. What the operator has checked may not hold for longer.
const REQUEST_TIMEOUTS: u64 = 5;

/// The entry that this replica has failed to execute.
#[derive(Clone, Copy, Debug)]
pub(super) struct Halt {
    index: LogIndex,
    /// Until when this replica tries to become primary in order to skip the entry.
    requested_until: Option<Time>,
}

impl Replicator {
    pub(crate) fn halt_before(&mut self, index: LogIndex) {
        self.halt = Some(Halt {
            index,
            requested_until: None,
        });
        // The entry was being applied, so it is committed, even if the commit index on disk is older.
        self.committed = self.committed.max(index.min(self.disk.durable()));
    }

    /// The entry at which this replica is halted, until a skip of it is committed.
    pub(crate) fn halted(&self) -> Option<LogIndex> {
        self.halt
            .map(|halt| halt.index)
            .filter(|&index| !self.is_skipped(index))
    }

    /// The entries that committed records in memory skip.
    pub(crate) fn skipped(&self) -> impl Iterator<Item = LogIndex> {
        self.entries
            .skips()
            .iter()
            .filter(|skip| skip.record <= self.committed)
            .map(|skip| skip.target)
    }

    pub(crate) fn is_skipped(&self, index: LogIndex) -> bool {
        self.skipped().any(|skipped| skipped == index)
    }

    /// True if the log holds a `Skip` of the entry, committed or not.
    fn has_skip_record(&self, index: LogIndex) -> bool {
        self.entries.skips().iter().any(|skip| skip.target == index)
    }

    /// True if the entry must not be applied yet. An uncommitted skip holds it back too, on a replica that could
    /// execute it: the commit index on disk may be older than a skip that this replica has already applied once.
    pub(super) fn is_held_back(&self, index: LogIndex) -> bool {
        (self.halted() == Some(index) || self.has_skip_record(index)) && !self.is_skipped(index)
    }

    /// True if this replica could do nothing as primary: it is halted, and has no skip to append or to commit.
    pub(super) fn is_stuck(&self) -> bool {
        self.halted()
            .is_some_and(|index| !self.is_skip_requested() && !self.has_skip_record(index))
    }

    fn is_skip_requested(&self) -> bool {
        self.halt
            .and_then(|halt| halt.requested_until)
            .is_some_and(|until| self.now < until)
    }

    /// See [`crate::Core::skip_entry`].
    pub(crate) fn request_skip(&mut self, now: Time, index: LogIndex) -> Result<(), SkipRefused> {
        self.now = now;
        if self.halted() != Some(index) {
            return Err(SkipRefused::NotHalted);
        }
        if self.primary(now).is_some_and(|primary| primary != self.me) {
            return Err(SkipRefused::GroupLives);
        }
        let until = now.after_ms(REQUEST_TIMEOUTS * self.timing.election_timeout_ms);
        self.halt = Some(Halt {
            index,
            requested_until: Some(until),
        });
        match self.role {
            Role::Primary(_) => self.append_requested_skip(),
            _ if !self.may_lead() => {
                self.withdraw_skip_request();
                return Err(SkipRefused::MayNotLead);
            }
            Role::Follower => self.become_probing(),
            Role::Probing(_) | Role::Candidate(_) => {}
        }
        Ok(())
    }

    /// Ends the request to skip. This is necessary when another primary is heard: that one may execute the entry and
    /// acknowledge it, so a later election must not skip it.
    pub(super) fn withdraw_skip_request(&mut self) {
        if let Some(halt) = &mut self.halt {
            halt.requested_until = None;
        }
    }

    /// Logs the skip that an operator has requested, as primary.
    pub(super) fn append_requested_skip(&mut self) {
        let requested = self
            .halted()
            .filter(|&index| self.is_skip_requested() && !self.has_skip_record(index));
        self.withdraw_skip_request();
        if let Some(index) = requested {
            // A halted group cannot raise its level in the usual way.
            self.append(Record::Level { level: SKIP_LEVEL });
            self.append(Record::Skip { index });
        }
    }
}
