//! The follower's side of replication: handling appends.
//!
//! A follower takes entries only from a ballot at least as high as its promise, and only if its log has the entry that
//! precedes them. Otherwise it tells the primary where to retry. It acknowledges entries once they are on its disk.

use super::{ROUND_MAX, Replicator, Role};
use crate::ids::{Ballot, LogIndex, ReplicaId};
use crate::message::Message;
use crate::output::{Event, Output};
use crate::record::{Entry, Position};

impl Replicator {
    /// Handles entries or a heartbeat. `previous` is the position before the first entry; a quorum has the log up to
    /// `committed`, and every member up to `everywhere`.
    pub(super) fn handle_append(
        &mut self,
        from: ReplicaId,
        ballot: Ballot,
        previous: Position,
        entries: Vec<Entry>,
        committed: LogIndex,
        everywhere: LogIndex,
    ) {
        let is_stale = ballot < self.promised;
        #[cfg(feature = "explore")]
        let is_stale = is_stale && self.planted != Some(crate::planted::Planted::StaleAppends);
        if is_stale {
            let promised = self.promised;
            return self.send_when_durable(from, Message::Outbid { promised });
        }
        if ballot.owner != Some(from) || ballot.round > ROUND_MAX || previous.index.0 > u64::MAX / 2 {
            return self.ignore(from, "append that is out of range, or not in the sender's ballot");
        }
        if ballot > self.promised {
            self.promised = ballot;
            self.disk.promise(ballot);
            self.clock_sent = None;
        }

        let positions = std::iter::once(previous).chain(entries.iter().map(Entry::position));
        if let Some(index) = self.contradiction(positions) {
            // If this replica was primary or candidate, the promise above has ended its ballot.
            self.step_down(self.now);
            return self.note_contradiction(ballot, index);
        }

        if !matches!(self.role, Role::Follower) || self.primary != Some(from) {
            self.become_follower(Some(from));
        }
        self.primary_heard = Some(self.now);
        self.withdraw_skip_request();
        self.expect_primary();
        self.send_clock(from);

        if !self.matches(previous) {
            let last = self.entries.last().index;
            // Entries from the ballot of the mismatch probably mismatch too; committed entries cannot.
            let retry_after = if last < previous.index {
                last
            } else {
                self.entries.before_run(previous.index).max(self.committed)
            };
            let previous = previous.index;
            let incarnation = self.incarnation;
            self.acknowledged = None;
            let refusal = Message::AppendRefused {
                ballot,
                previous,
                retry_after,
                incarnation,
            };
            return self.send_when_durable(from, refusal);
        }

        let has_no_entries = entries.is_empty();
        let Some(matched) = self.take_entries(from, previous.index, entries) else {
            return;
        };
        if self.too_far_behind.is_some_and(|first| matched >= first) {
            self.too_far_behind = None;
        }
        // Beyond `matched`, this log may still hold entries that differ from the primary's.
        self.committed = self.committed.max(committed.min(matched));
        self.everywhere = self.everywhere.max(everywhere.min(self.committed));

        if has_no_entries && self.has_acknowledged_lately(ballot, matched) {
            return;
        }
        self.acknowledged = Some((ballot, matched, self.now));
        let incarnation = self.incarnation;
        self.send_when_durable(
            from,
            Message::Appended {
                ballot,
                matched,
                incarnation,
            },
        );
    }

    /// True if the same acknowledgement was sent less than half a heartbeat interval ago. This saves answers to mere
    /// updates of the commit index. Heartbeats are still answered, which shows that this voter is alive and makes up
    /// for a lost acknowledgement.
    fn has_acknowledged_lately(&self, ballot: Ballot, matched: LogIndex) -> bool {
        self.acknowledged.is_some_and(|(acked_ballot, acked, at)| {
            (acked_ballot, acked) == (ballot, matched) && self.now.ms_since(at) < self.timing.heartbeat_ms / 2
        })
    }

    pub(super) fn handle_too_far_behind(&mut self, from: ReplicaId, ballot: Ballot, first: LogIndex) {
        // Entries known to be committed are or were in this log, so they cannot be missing.
        if ballot == self.promised && ballot.owner == Some(from) && first > self.committed {
            self.become_too_far_behind(first);
        }
    }

    /// Notes that this replica needs a state transfer, because another has dropped its entries below `first`.
    pub(super) fn become_too_far_behind(&mut self, first: LogIndex) {
        if self.too_far_behind.replace(first).is_none() {
            let event = Event::FollowerNeedsTransfer {
                replica: self.me,
                from: self.entries.last().index.next(),
            };
            self.outputs.push_back(Output::Event(event));
        }
    }

    /// The first index at which the primary's log contradicts the locally committed one. Only a membership forced on a
    /// replica with a shorter log can cause that. The forced ballot is above that of the last committed entry, so this
    /// is detected even where the local entries have left memory.
    fn contradiction(&self, positions: impl Iterator<Item = Position>) -> Option<LogIndex> {
        let newest = self.entries.position(self.committed)?.ballot;
        let mut committed = positions.filter(|position| position.index <= self.committed);
        let differs = |position: &Position| {
            let known = self.entries.position(position.index);
            position.ballot > newest || known.is_some_and(|known| known != *position)
        };
        // Index zero matches every ballot.
        committed
            .find(|position| position.index > LogIndex::ZERO && differs(position))
            .map(|position| position.index)
    }

    /// Reports, once per ballot, that this replica has committed entries that its group has lost. The append is neither
    /// accepted nor acknowledged.
    fn note_contradiction(&mut self, ballot: Ballot, index: LogIndex) {
        if self.contradicted != Some(ballot) {
            self.contradicted = Some(ballot);
            self.outputs.push_back(Output::Event(Event::Contradicted { index }));
        }
    }

    /// True if this log has the primary's entry at `previous`, in which case all earlier entries agree too. Committed
    /// entries are the same in all logs, so they match even if they are no longer in memory.
    fn matches(&self, previous: Position) -> bool {
        previous.index <= self.committed || self.entries.position(previous.index) == Some(previous)
    }
}
