//! A replica's read path: the shipped rules for reading, parking and invalidating, without a node's locks. Bugs are
//! planted by altering the rules' inputs.
//!
//! A read that the replica cannot answer yet, for example because its state is behind the client's clock, is *parked*
//! until the state advances or the read's deadline passes.

use ::replica::{ClientMessage, Connection, ParkedReads, PendingRead, StateHeader, Subscriptions, Verdict};
use metadata::wire::protocol::{Reply, ToClient};
use metadata::wire::read::{ReadAnswer, ReadOp};
use multicast::ids::{GroupId, LogIndex, SessionId};
use multicast::{OrderState, Time};

use crate::planted::Bug;
use crate::replica::{Action, Ticket, tell};
use crate::row_store::RowStore;

/// Subscribed keys of all sessions; low enough for some runs to reach the limit.
const SUBSCRIBED_KEYS_MAX: usize = 40;
const PARKED_READS_MAX: usize = 64;

/// A client's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Link {
    /// The client.
    pub client: usize,
    /// Its connection: no other one has this number.
    pub connection: u64,
}

impl Connection for Link {
    fn number(&self) -> u64 {
        self.connection
    }

    fn is_cut_off(&self) -> bool {
        false
    }
}

impl ::replica::Ticket for Ticket {
    type Client = Link;

    fn client(&self) -> &Link {
        &self.link
    }
}

/// One replica's readable side.
#[derive(Debug)]
pub struct View {
    group: GroupId,
    /// The published position and locks of the state.
    pub header: StateHeader,
    /// The keys that clients may have cached.
    pub subscriptions: Subscriptions<Link>,
    parked: ParkedReads<Ticket>,
    bug: Option<Bug>,
}

impl View {
    /// The view of a starting replica.
    #[must_use]
    pub fn new(group: GroupId, order: &OrderState, bug: Option<Bug>) -> View {
        let subscriptions = Subscriptions::new(group, SUBSCRIBED_KEYS_MAX);
        View {
            group,
            header: StateHeader::of(order),
            subscriptions,
            parked: ParkedReads::new(PARKED_READS_MAX),
            bug,
        }
    }

    /// Starts a session's stream.
    pub fn subscribe(&mut self, session: SessionId, ticket: Ticket, actions: &mut Vec<Action>) {
        let body = if let Some(refusal) = self.header.refusal(self.group) {
            refusal
        } else if self.subscriptions.subscribe(session, ticket.link) {
            Reply::Session(self.header.position())
        } else {
            Reply::Unavailable {
                group: self.group,
                why: "the connection has too many streams".into(),
            }
        };
        actions.push(tell(ticket, body));
    }

    /// Refuses further reads and ends all streams.
    pub fn close(&mut self, actions: &mut Vec<Action>) {
        (self.header.is_quarantined, self.header.primary) = (true, None);
        self.subscriptions.end(self.header.applied, &mut |link, event| {
            actions.push(client_action(ClientMessage::Event(*link, event)))
        });
    }

    /// Disconnects the subscribers, because a copy replaces the state.
    pub fn cut_off(&mut self, actions: &mut Vec<Action>) {
        self.subscriptions
            .end(self.header.applied, &mut |link, _| actions.push(Action::CutOff(*link)));
    }

    /// Answers a read, or parks it.
    pub fn serve(&mut self, store: &RowStore, mut read: PendingRead<Ticket>, actions: &mut Vec<Action>) {
        if self.bug == Some(Bug::ReadBehindClock) {
            read.index = LogIndex::ZERO;
        }
        if let Some(read) = self.answer(store, read, actions) {
            actions.extend(self.parked.park(read, &self.header).map(client_action));
        }
    }

    /// Answers what can be answered now, and what has waited for too long.
    pub fn serve_parked(&mut self, time: Time, store: &RowStore, actions: &mut Vec<Action>) {
        let ready = self
            .parked
            .take_ready(time, self.header.applied, &mut |told| actions.push(client_action(told)));
        for read in ready {
            self.serve(store, read, actions);
        }
    }

    /// Answers or refuses a read; returns the read if it must wait.
    fn answer(
        &mut self,
        store: &RowStore,
        read: PendingRead<Ticket>,
        actions: &mut Vec<Action>,
    ) -> Option<PendingRead<Ticket>> {
        if let Some(refusal) = self.header.refusal(self.group) {
            actions.push(tell(read.ticket, refusal));
            return None;
        }
        let header = self.shown();
        let keys = read.op.keys();
        if header.holds_back(&read, &keys) {
            return Some(read);
        }
        let from = self.beginning(store, &read.op);
        let result = match metadata::read::answer::read(store, self.group, &from) {
            Ok(result) => result,
            Err(error) => {
                let why = format!("{}: a read failed: {error}", self.group);
                actions.push(if store.is_bad() {
                    Action::Damaged(why)
                } else {
                    Action::Violation(why)
                });
                return None;
            }
        };
        let verdict = read.conclude(self.group, &header, &header, |_| false, keys, result);
        let Verdict::Answer(body, noted) = verdict else {
            return Some(read);
        };
        let keys = noted.unwrap_or_default();
        self.subscriptions.note(
            read.session,
            &read.ticket.link,
            &keys,
            header.applied,
            &mut |link, event| {
                actions.push(client_action(ClientMessage::Event(*link, event)));
            },
        );
        actions.push(tell(read.ticket, body));
        None
    }

    /// The question, or, with the planted bug, one that forgets where a listing was.
    fn beginning(&self, store: &RowStore, op: &ReadOp) -> ReadOp {
        let mut op = op.clone();
        if let (Some(Bug::ListAnew), ReadOp::ReadDir { dir, after, .. }) = (self.bug, &mut op) {
            let all = ReadOp::ReadDir {
                dir: *dir,
                after: 0,
                limit: 1000,
                plus: false,
            };
            if let Ok(Ok(ReadAnswer::Entries { entries, .. })) = metadata::read::answer::read(store, self.group, &all)
                && !entries.iter().any(|entry| entry.cookie == *after)
            {
                *after = 0;
            }
        }
        op
    }

    /// The header that reads are checked against: the true one, unless a planted bug alters its locks.
    fn shown(&self) -> StateHeader {
        let mut header = self.header.clone();
        if matches!(self.bug, Some(Bug::ReadPastLocks | Bug::ReadBehindClock)) {
            header.locks.keys = [].into();
        }
        if self.bug == Some(Bug::WaitForStalled) {
            header.locks.stalled_through = LogIndex::ZERO;
        }
        header
    }
}

/// The action that sends a reply or an event to its client.
pub fn client_action(told: ClientMessage<Ticket>) -> Action {
    match told {
        ClientMessage::Reply(ticket, body) => tell(ticket, body),
        ClientMessage::Event(link, event) => {
            Action::ClientMessage(link.client, link.connection, ToClient::Event(event))
        }
    }
}
