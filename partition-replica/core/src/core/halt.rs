//! A replica that cannot execute an entry halts before it.
//!
//! It then serves no client, but still votes and follows the log. It goes on when a primary that has executed the entry
//! sends a state copy, or when the group skips the entry. Nothing of a halt is stored: a restart tries the entry again,
//! perhaps with a corrected program.

use bytes::Bytes;
use metadata::wire::codec;
use metadata::wire::operate::Refusal;
use metadata::wire::outcome::{Errno, OpError};
use multicast::command::Command;
use multicast::ids::{LogIndex, SessionId};
use multicast::{Context, Contributions, Core, Entry, Machine, Message, Time};

use super::ReplicaCore;
use crate::client::Ticket;

/// Bytes of entries that a halted replica still accepts. They stay in memory until it goes on.
const BACKLOG_BYTES_MAX: usize = 64 << 20;

impl<T: Ticket> ReplicaCore<T> {
    /// The entry on which [`ReplicaCore::execute`] has returned an error or panicked. `None` if the failure is not the
    /// namespace's on one entry.
    #[must_use]
    pub fn failed_entry(&self) -> Option<LogIndex> {
        self.executing
    }

    /// Continues with an ordering core that was `recovered` from disk after a failure on the entry `index`. The old
    /// core has applied part of a batch that was never stored, and may have drawn conclusions from it, so the old core
    /// is dropped with its outputs. The entries before `index` are executed again.
    pub fn halt(&mut self, now: Time, mut recovered: Core, index: LogIndex) {
        self.dismiss_clients();
        recovered.halt_before(index);
        recovered.set_regions(self.ordering.config().regions.clone());
        for (&group, members) in self.ordering.directory() {
            recovered.learn_members(now, group, members.clone());
        }
        let failed = std::mem::replace(self, ReplicaCore::new(self.config, recovered));
        (self.waiting, self.digests, self.executed) = (failed.waiting, failed.digests, failed.executed);
    }

    /// The entry before which this replica is halted.
    #[must_use]
    pub fn halted(&self) -> Option<LogIndex> {
        self.ordering.halted()
    }

    /// An operator has the group skip the entry at which this replica is halted: see [`Core::skip_entry`].
    ///
    /// # Errors
    /// If nothing was begun.
    pub fn skip_entry(&mut self, now: Time, index: LogIndex) -> Result<(), Refusal> {
        if self.quarantine.is_some() {
            return Err(Refusal::Quarantined);
        }
        self.ordering
            .skip_entry(now, index)
            .map_err(|refused| Refusal::Failed(refused.to_string()))
    }

    /// Counts the entries that a halted replica is sent. True if it must not accept this message.
    pub(super) fn exceeds_backlog(&mut self, message: &Message) -> bool {
        let (Message::Append { entries, .. }, Some(_)) = (message, self.halted()) else {
            return false;
        };
        let is_full = self.backlog_bytes > BACKLOG_BYTES_MAX;
        self.backlog_bytes = self
            .backlog_bytes
            .saturating_add(entries.iter().map(Entry::len_bytes).sum());
        is_full
    }

    /// Quarantines the replica if it has executed an entry that its group has skipped. True if it did so.
    pub(super) fn has_missed_skip(&mut self, now: Time) -> bool {
        let Some(index) = self.ordering.missed_skip() else {
            return false;
        };
        self.enter_quarantine(
            now,
            format!(
                "the replica has executed entry {}, which its group has skipped",
                index.0
            ),
        );
        true
    }
}

/// Takes the namespace's place for a skipped entry, so that only the ordering state changes: sessions open and close,
/// keys are unlocked, and the command gets its reply.
pub(super) struct Refusing;

impl Machine for Refusing {
    /// An empty contribution makes every destination refuse the command.
    fn contribute(&mut self, _: &Context, _: &Command) -> Bytes {
        Bytes::new()
    }

    fn execute(&mut self, _: &Context, _: &Command, _: &Contributions) -> Bytes {
        codec::encode_outcome(&Err(OpError::Errno(Errno::Malformed)))
    }

    fn session_opened(&mut self, _: &Context, _: SessionId) {}

    fn session_closed(&mut self, _: &Context, _: SessionId) {}
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use metadata::rows::genesis::{Genesis, genesis};
    use metadata::rows::store::MemStore;
    use metadata::wire::types::TimeNs;
    use multicast::core::Durable;
    use multicast::ids::{Ballot, GroupId, ReplicaId, Timestamp};
    use multicast::{Config, OrderState, Position, Record};

    use super::*;
    use crate::client::tests::TestTicket;
    use crate::{Output, Plain, ReplicaConfig};

    const GROUP: GroupId = GroupId::GLOBAL;
    const NOW: Time = Time(1_000_000_000);
    const PRIMARY: ReplicaId = ReplicaId(2);
    const BALLOT: Ballot = Ballot {
        round: 1,
        owner: Some(PRIMARY),
    };
    const BAD: LogIndex = LogIndex(1);

    fn entry(index: u64, record: &Record) -> Entry {
        Entry {
            index: LogIndex(index),
            ballot: BALLOT,
            record: record.encode(),
        }
    }

    /// The first of three voters. Its log has the entry `BAD`, which is committed, and then `more`.
    fn ordering(more: &[Entry]) -> Core {
        let config = Config::new(GROUP, ReplicaId(1), [(GROUP, (1..=3).map(ReplicaId).collect())].into());
        let entries = [
            &[entry(
                BAD.0,
                &Record::Tick {
                    timestamp: Timestamp(1),
                },
            )],
            more,
        ]
        .concat();
        let durable = Durable {
            promised: BALLOT,
            first: BAD,
            entries,
        };
        let mut core = Core::new(NOW, config, durable, OrderState::new(GROUP)).unwrap();
        core.restore_committed(BAD);
        core
    }

    fn replica(more: &[Entry]) -> ReplicaCore<TestTicket> {
        let config = ReplicaConfig {
            group: GROUP,
            session_lease_ms: 1,
            batch_entries_max: 9,
            digest_interval: 1000,
        };
        ReplicaCore::new(config, ordering(more))
    }

    /// Executes what is committed, and returns the applied index.
    fn execute(replica: &mut ReplicaCore<TestTicket>) -> LogIndex {
        let mut store = MemStore::new();
        let start = Genesis {
            inline_bytes_max: 64,
            uid: 0,
            gid: 0,
            mode: 0o755,
            time: TimeNs(1),
            is_encrypted: false,
        };
        genesis(&mut store, GROUP, &start).unwrap();
        replica.execute(NOW, &store, &mut Plain).unwrap();
        replica.ordering().order().applied()
    }

    /// The primary sends `entries` behind `BAD`, and commits them.
    fn append(replica: &mut ReplicaCore<TestTicket>, entries: Vec<Entry>) {
        let (previous, committed) = (
            Position {
                ballot: BALLOT,
                index: BAD,
            },
            LogIndex(BAD.0 + entries.len() as u64),
        );
        let message = Message::Append {
            ballot: BALLOT,
            previous,
            entries,
            committed,
            everywhere: LogIndex::ZERO,
        };
        replica.handle_message(NOW, (GROUP, PRIMARY), message);
    }

    #[test]
    fn replica_that_has_executed_a_skipped_entry_is_quarantined() {
        let mut replica = replica(&[]);
        assert_eq!(execute(&mut replica), BAD);
        append(&mut replica, vec![entry(2, &Record::Skip { index: BAD })]);
        execute(&mut replica);
        assert_eq!(
            replica.quarantine(),
            Some("the replica has executed entry 1, which its group has skipped")
        );
    }

    #[test]
    fn healthy_replica_awaits_the_result_of_a_pending_skip() {
        let skip = entry(2, &Record::Skip { index: BAD });
        let mut replica = replica(std::slice::from_ref(&skip));
        assert_eq!(execute(&mut replica), LogIndex::ZERO);
        append(&mut replica, vec![skip]);
        assert_eq!(execute(&mut replica), LogIndex(2));
        assert!(replica.ordering().order().skipped().contains(&BAD) && replica.quarantine().is_none());
    }

    #[test]
    fn undecodable_row_asks_for_a_tick_instead_of_failing() {
        /// Answers every read of a row with bytes that decode as nothing.
        struct Junk;
        impl metadata::Store for Junk {
            fn get(&self, _: &[u8]) -> Result<Option<Vec<u8>>, metadata::Error> {
                Ok(Some(vec![0xff; 40]))
            }
            fn scan(&self, prefix: &[u8], _: &[u8], _: usize) -> Result<Vec<(Vec<u8>, Vec<u8>)>, metadata::Error> {
                Ok(vec![([prefix, &[0; 8]].concat(), vec![0xff; 40])])
            }
        }
        assert_eq!(super::super::needs_ticks(&Junk, &OrderState::new(GROUP)), Ok(true));
        assert_eq!(metadata::rows::holders::undecided(&Junk), Ok(Vec::new()));
    }

    #[test]
    fn skip_request_ends_on_new_primary_or_timeout() {
        // Whether the replica, at that time, campaigns when the others are willing.
        let campaigns = |replica: &mut ReplicaCore<TestTicket>, now: Time| {
            replica.handle_turn(now, &MemStore::new()).unwrap();
            while let Some(output) = replica.poll_output(now) {
                if let Output::Send {
                    to,
                    message: Message::Probe {
                        ballot, incarnation, ..
                    },
                } = output
                {
                    let willing = Message::ProbeAnswer {
                        ballot,
                        willing: true,
                        promised: BALLOT,
                        incarnation,
                    };
                    replica.handle_message(now, to, willing);
                }
            }
            replica.ordering().status().promised > BALLOT
        };
        let requested = || {
            let mut replica = replica(&[]);
            replica.halt(NOW, ordering(&[]), BAD);
            replica.skip_entry(NOW, BAD).unwrap();
            replica
        };
        let timeout_ms = multicast::Timing::default().election_timeout_ms;
        assert!(campaigns(&mut requested(), NOW.after_ms(3 * timeout_ms)));
        assert!(!campaigns(&mut requested(), NOW.after_ms(6 * timeout_ms)));
        let mut follower = requested();
        append(&mut follower, Vec::new());
        assert!(follower.skip_entry(NOW, BAD).is_err());
        assert!(!campaigns(&mut follower, NOW.after_ms(3 * timeout_ms)));
    }
}
