//! Adjusts the log when a state transfer replaces the local state.
//!
//! A state transfer copies another replica's state as of one entry, which its header (`copied`) carries. If the local
//! log has that entry, the log is kept; otherwise it restarts with that entry. The state is replaced on disk before the
//! log, so a replica that crashes in between finishes the job at its next start.

use std::sync::Arc;

use super::entries::Entries;
use super::size::LogSize;
use super::{Replicator, Role};
use crate::core::Durable;
use crate::error::Error;
use crate::ids::{Ballot, LogIndex};
use crate::membership::{Membership, Memberships};
use crate::record::Record;
use crate::time::Time;
use crate::transfer::TransferHeader;

/// True if a state transfer was installed, but a crash came before the log was restarted at its entry.
pub(super) fn is_unfinished(copied: &TransferHeader, durable: &Durable, applied: LogIndex) -> bool {
    let position = copied.entry.position();
    copied.entry.index == applied && !durable.entries.iter().any(|entry| entry.position() == position)
}

impl Replicator {
    /// Restarts the log on disk at the state transfer's entry, which it lacks.
    pub(super) fn finish_install(&mut self, copied: &TransferHeader) {
        self.first_on_disk = copied.entry.index;
        self.disk.begin_at(copied.entry.clone());
        self.size = LogSize::new(self.limits.log_bytes_max, self.limits.log_entries_max);
        self.size.push(copied.entry.index, copied.entry.len_bytes());
    }

    /// Raises the promise to `ballot`. A replica that installs what was committed in a ballot must not help a lower
    /// ballot to decide otherwise.
    pub(super) fn promise_at_least(&mut self, ballot: Ballot) {
        if ballot > self.promised {
            self.promised = ballot;
            self.disk.promise(ballot);
            self.clock_sent = None;
        }
    }

    /// Adopts a transferred state. The log is kept if it contains the state transfer's entry.
    pub(crate) fn install(
        &mut self,
        now: Time,
        copied: &TransferHeader,
        membership: Option<&Arc<Membership>>,
    ) -> Result<(), Error> {
        self.now = now;
        let index = copied.entry.index;
        if self.entries.position(index) != Some(copied.entry.position()) {
            Record::decode(&copied.entry.record)?;
            self.entries = Entries::begin_at(copied.entry.clone());
            // The commit index may go back: later committed entries were discarded with the log, and after a forced
            // membership the group may have other entries there.
            (self.committed, self.everywhere) = (index, self.everywhere.min(index));
            self.finish_install(copied);
            // A read from disk that is under way returns entries of the discarded log.
            if let Some(reading) = &mut self.reading {
                reading.through = LogIndex::ZERO;
            }
        }

        if !matches!(self.role, Role::Follower) {
            self.become_follower(None);
        }
        self.promise_at_least(copied.ballot);
        self.committed = self.committed.max(index);
        self.applied = index;
        self.entries.skip_applied(index);
        self.too_far_behind = None;
        self.halt = None;
        self.entries.trim(index, self.everywhere, self.limits.log_tail_bytes);
        self.memberships = Memberships::new(Arc::clone(membership.unwrap_or(&self.genesis)), index);
        self.find_memberships();
        Ok(())
    }

    /// Learns the memberships that the log holds after the applied index.
    pub(super) fn find_memberships(&mut self) {
        for (index, record) in self.entries.unapplied() {
            if let Record::Config { membership } = record {
                self.memberships.push(index, Arc::clone(membership));
            }
        }
        self.follow_membership();
    }
}
