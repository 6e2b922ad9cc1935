//! Reads that wait for the state to advance, and change tracking for long reads.
//!
//! A read is *parked* while the replica lacks entries that the reader has seen, or while an unfinished command blocks
//! one of its keys. A *long read* runs on a snapshot while the state advances. Its answer may be cached only if none of
//! its keys has changed meanwhile, which a `Watch` tells.

use std::collections::BTreeSet;

use metadata::wire::protocol::Reply;
use multicast::Time;
use multicast::command::Key;
use multicast::ids::LogIndex;

use crate::client::{ClientMessage, Connection, Ticket};
use crate::reads::{PendingRead, StateHeader};

/// Most changed keys tracked during one read; beyond this, every key counts as changed.
const WATCHED_KEYS_MAX: usize = 100_000;

/// Reads that cannot be answered yet.
#[derive(Debug)]
pub struct ParkedReads<T> {
    reads: Vec<PendingRead<T>>,
    reads_max: usize,
}

impl<T: Ticket> ParkedReads<T> {
    /// Creates an empty list for at most `reads_max` reads.
    #[must_use]
    pub fn new(reads_max: usize) -> ParkedReads<T> {
        ParkedReads {
            reads: Vec::new(),
            reads_max,
        }
    }

    /// The number of parked reads.
    #[must_use]
    pub fn len(&self) -> usize {
        self.reads.len()
    }

    /// True if no read is parked.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.reads.is_empty()
    }

    /// Parks a read, or returns a `Behind` reply if the list is full.
    pub fn park(&mut self, read: PendingRead<T>, header: &StateHeader) -> Option<ClientMessage<T>> {
        if self.reads.len() >= self.reads_max {
            return Some(behind(read, header.applied));
        }
        self.reads.push(read);
        None
    }

    /// Removes the reads worth retrying at `applied`. Reads past their deadline are answered `Behind`.
    pub fn take_ready(
        &mut self,
        now: Time,
        applied: LogIndex,
        tell: &mut impl FnMut(ClientMessage<T>),
    ) -> Vec<PendingRead<T>> {
        let (ready, rest): (Vec<_>, Vec<_>) = std::mem::take(&mut self.reads)
            .into_iter()
            .partition(|read| read.index <= applied || read.deadline <= now);
        self.reads = rest;
        let mut left = Vec::with_capacity(ready.len());
        for read in ready {
            if read.deadline <= now {
                tell(behind(read, applied));
            } else if !read.ticket.client().is_cut_off() {
                left.push(read);
            }
        }
        left
    }

    /// The earliest deadline of a parked read.
    #[must_use]
    pub fn deadline(&self) -> Option<Time> {
        self.reads.iter().map(|read| read.deadline).min()
    }
}

fn behind<T: Ticket>(read: PendingRead<T>, applied: LogIndex) -> ClientMessage<T> {
    ClientMessage::Reply(read.ticket, Reply::Behind { applied })
}

/// The keys changed since a long read began.
#[derive(Debug, Default)]
pub struct Watch {
    keys: BTreeSet<Key>,
    /// The changes are no longer tracked, so every key counts as changed.
    is_lost: bool,
}

impl Watch {
    /// Records changed keys.
    pub fn note(&mut self, keys: &[Key]) {
        if self.keys.len() + keys.len() > WATCHED_KEYS_MAX {
            self.note_all();
        } else if !self.is_lost {
            self.keys.extend(keys);
        }
    }

    /// Marks all keys as changed.
    pub fn note_all(&mut self) {
        *self = Watch {
            keys: BTreeSet::new(),
            is_lost: true,
        };
    }

    /// True if `key` may have changed.
    #[must_use]
    pub fn is_changed(&self, key: Key) -> bool {
        self.is_lost || self.keys.contains(&key)
    }
}

#[cfg(test)]
mod tests {
    use metadata::wire::read::ReadOp;
    use metadata::wire::types::InodeId;
    use multicast::ids::SessionId;

    use super::*;
    use crate::client::tests::{Peer, TestTicket};

    fn read(client: u64, request: u64, index: u64, deadline: u64) -> PendingRead<TestTicket> {
        let (index, deadline) = (LogIndex(index), Time(deadline));
        let op = ReadOp::GetAttr { ino: InodeId::ROOT };
        PendingRead {
            ticket: TestTicket(Peer(client), request),
            session: SessionId(1),
            index,
            effects: index,
            op,
            deadline,
        }
    }

    #[test]
    fn parked_read_is_tried_when_its_index_is_reached_and_answered_behind_at_its_deadline_or_beyond_the_bound() {
        let header = StateHeader {
            applied: LogIndex(3),
            ..StateHeader::default()
        };
        let mut parked = ParkedReads::new(3);
        for read in [read(1, 1, 5, 50), read(1, 2, 4, 90), read(0, 3, 4, 90)] {
            assert!(parked.park(read, &header).is_none());
        }
        let refused = parked.park(read(1, 4, 9, 90), &header);
        assert!(matches!(
            refused,
            Some(ClientMessage::Reply(
                TestTicket(_, 4),
                Reply::Behind { applied: LogIndex(3) }
            ))
        ));
        assert_eq!((parked.len(), parked.deadline()), (3, Some(Time(50))));
        let mut told = Vec::new();
        let ready = parked.take_ready(Time(50), LogIndex(4), &mut |tell| told.push(tell));
        assert!(
            matches!(
                &ready[..],
                [PendingRead {
                    ticket: TestTicket(_, 2),
                    ..
                }]
            ),
            "{ready:?}"
        );
        assert!(
            matches!(told[..], [ClientMessage::Reply(TestTicket(_, 1), Reply::Behind { .. })]),
            "{told:?}"
        );
        assert!(parked.is_empty());
    }

    #[test]
    fn watch_that_is_full_takes_everything_for_changed() {
        let mut watch = Watch::default();
        watch.note(&[Key(1)]);
        assert!(watch.is_changed(Key(1)) && !watch.is_changed(Key(2)));
        let many: Vec<Key> = (10..=WATCHED_KEYS_MAX as u64 + 10).map(Key).collect();
        watch.note(&many);
        assert!(watch.is_changed(Key(2)));
    }
}
