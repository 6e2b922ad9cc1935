//! Sessions, which make a command execute once, however often and wherever it arrives.
//!
//! A client numbers its commands with a *sequence* within its session. The group stores each reply, and answers a retry
//! from there. Each command also says below which sequence the client needs no more replies. That raises the session's
//! *floor*: replies below the floor are dropped, and commands below it are refused.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{OrderState, SESSION_WINDOW};
use crate::command::Command;
use crate::ids::{CommandId, LogIndex, SessionId, Timestamp};
use crate::machine::Machine;
use crate::order::rows::RowKey;
use crate::output::Change;
use crate::record::Rejection;

/// One open session.
#[derive(Clone, Debug, Default)]
pub(crate) struct Session {
    /// The index at which the session was opened. Earlier replies with its id belong to an ended session.
    pub(crate) opened: LogIndex,
    /// The client needs no replies below this sequence, and nothing below it will be executed any more.
    pub(crate) floor: u64,
    /// The replies at or above the floor, by sequence. Sequences may settle in any order.
    pub(crate) replies: BTreeMap<u64, StoredReply>,
}

/// The tombstone of an ended session: if it is reopened, none of its commands executes again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EndedSession {
    /// The index at which the session ended.
    pub(crate) index: LogIndex,
    /// The floor of the session if it is reopened: above every sequence of which this group had heard.
    pub(crate) floor: u64,
}

/// How many ended sessions a group remembers; beyond that, the oldest is forgotten. Only a client that reuses a session
/// id, which is against the rules, could notice.
const ENDED_MAX: usize = 16_384;

/// A settled command of a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredReply {
    /// The command's binding.
    pub(crate) binding: u64,
    /// The index at which the command was settled. The result reflects that state, however late it is requested again.
    pub(crate) index: LogIndex,
    pub(crate) result: Result<Bytes, Rejection>,
    /// The row that holds the reply, once it has been drained; see `reply_rows.rs`.
    #[serde(skip)]
    pub(super) row: Option<LogIndex>,
}

impl OrderState {
    pub(super) fn apply_open(&mut self, session: SessionId, timestamp: Timestamp, machine: &mut dyn Machine) -> Change {
        self.raise_clock(timestamp);
        if !self.sessions.contains_key(&session) {
            let floor = self.first_floor(session);
            self.sessions.insert(
                session,
                Session {
                    opened: self.applied,
                    floor,
                    replies: BTreeMap::new(),
                },
            );
            self.dirty.insert(RowKey::Session(session));
            machine.session_opened(&self.context(timestamp), session);
        }
        Change::SessionOpened(session)
    }

    pub(super) fn apply_close(
        &mut self,
        sessions: &[SessionId],
        timestamp: Timestamp,
        machine: &mut dyn Machine,
    ) -> Change {
        self.raise_clock(timestamp);
        let mut closed = Vec::new();
        for &id in sessions {
            let Some(session) = self.sessions.remove(&id) else {
                continue;
            };
            self.dirty.insert(RowKey::Session(id));
            for stored in session.replies.values() {
                self.reply_rows.drop_reply(stored.row, &mut self.dirty);
            }
            self.remember_ended(id, &session);
            machine.session_closed(&self.context(timestamp), id);
            closed.push(id);
        }
        Change::SessionsClosed(closed)
    }

    /// Remembers a session that has just been closed.
    pub(super) fn remember_ended(&mut self, id: SessionId, session: &Session) {
        let unfinished = self.prepared.unsorted().map(|(id, _)| id);
        let own = unfinished
            .chain(self.settled.unsorted().map(|(id, _)| id))
            .filter(|other| other.session == id);
        let last = session.replies.last_key_value().map(|(&sequence, _)| sequence);
        let heard_of = own.map(|own| own.sequence).chain(last).max();
        let floor = heard_of
            .map_or(0, |sequence| sequence.saturating_add(1))
            .max(session.floor);
        self.insert_ended(id, floor);
    }

    /// Ensures that a command of a session that is not open cannot execute here if the session is opened later.
    pub(super) fn raise_ended_floor(&mut self, id: CommandId) {
        let floor = id.sequence.saturating_add(1);
        if self.ended.get(&id.session).is_none_or(|ended| ended.floor < floor) {
            self.insert_ended(id.session, floor);
        }
    }

    fn insert_ended(&mut self, id: SessionId, floor: u64) {
        self.ended.insert(
            id,
            EndedSession {
                index: self.applied,
                floor,
            },
        );
        self.dirty.insert(RowKey::Ended(id));
        if self.ended.len() > ENDED_MAX {
            let first = self
                .ended
                .iter()
                .min_by_key(|(id, ended)| (ended.index, **id))
                .map(|(&id, _)| id);
            first.into_iter().for_each(|id| self.forget_ended(id));
        }
    }

    /// The floor with which a session begins: that of its tombstone, which is removed, or else zero.
    pub(super) fn first_floor(&mut self, id: SessionId) -> u64 {
        let floor = self.ended.get(&id).map_or(0, |ended| ended.floor);
        self.forget_ended(id);
        floor
    }

    fn forget_ended(&mut self, id: SessionId) {
        if self.ended.remove(&id).is_some() {
            self.dirty.insert(RowKey::Ended(id));
        }
    }

    /// True if unacknowledged refusals, which are stored like replies, have filled the session to twice its window.
    pub(crate) fn session_is_flooded(&self, command: &Command) -> bool {
        self.leaves_unacknowledged(command, 2 * SESSION_WINDOW)
    }

    /// True if the command's session leaves too many replies unacknowledged, counting what the command acknowledges.
    /// The window counts replies and not sequences, because those run over all groups, so that each group sees them
    /// with gaps of any width.
    pub(crate) fn session_is_full(&self, command: &Command) -> bool {
        self.leaves_unacknowledged(command, SESSION_WINDOW)
    }

    fn leaves_unacknowledged(&self, command: &Command, count: usize) -> bool {
        let Some(session) = self.sessions.get(&command.id.session) else {
            return false;
        };
        let floor = command.acknowledged_below.min(command.id.sequence);
        session.replies.len() >= count && session.replies.range(floor..).count() >= count
    }

    /// Stores the reply if the session is open and its client may ask for it again. Then drops the replies below
    /// `acknowledged_below`.
    pub(super) fn store_reply(
        &mut self,
        id: CommandId,
        binding: u64,
        result: Result<Bytes, Rejection>,
        acknowledged_below: u64,
    ) {
        let index = self.applied;
        let Some(session) = self.sessions.get_mut(&id.session) else {
            return;
        };
        if id.sequence >= session.floor {
            session.replies.insert(
                id.sequence,
                StoredReply {
                    binding,
                    index,
                    result,
                    row: None,
                },
            );
            self.note_reply(id);
        }
        self.raise_floor(id, acknowledged_below);
    }

    /// Raises the session's floor and drops the replies below it.
    fn raise_floor(&mut self, id: CommandId, acknowledged_below: u64) {
        let Some(session) = self.sessions.get_mut(&id.session) else {
            return;
        };
        // A client cannot have the reply to the command that it is sending.
        let floor = acknowledged_below.min(id.sequence);
        if floor <= session.floor {
            return;
        }
        session.floor = floor;
        self.dirty.insert(RowKey::Session(id.session));
        while let Some(entry) = session.replies.first_entry() {
            if *entry.key() >= floor {
                break;
            }
            self.reply_rows.drop_reply(entry.remove().row, &mut self.dirty);
        }
    }
}
