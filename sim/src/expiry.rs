//! The fault "a session expires without its client's knowledge". A real timeout takes seconds, longer than most runs
//! last, so the primary is told to close the session, which logs the same record as the timeout would.

use metadata::wire::protocol::Request;
use multicast::ids::{GroupId, SessionId};
use multicast::{Record, Writes};

use crate::replica::Ticket;
use crate::view::Link;
use crate::world::{Address, Event, World};

/// No connection has this number, so the reply is dropped.
const NOBODY: Ticket = Ticket {
    link: Link {
        client: 0,
        connection: 0,
    },
    request: 0,
};

impl World {
    /// Some session expires in some group.
    pub(crate) fn expire_one(&mut self) {
        let client = self.rnd.index(self.clients.len());
        if let Some(group) = self.rnd.choose(self.options.groups.keys().copied()) {
            self.expire(group, self.clients[client].session.id());
        }
    }

    /// May let a session expire just after a primary has logged a step of its command of several groups: that is when
    /// most is at stake.
    pub(crate) fn maybe_expire_during(&mut self, (group, id): Address, writes: &Writes) {
        let rate = self.options.faults.expire_in_command;
        if !self.faulty || rate == 0 {
            return;
        }
        for entry in writes.append.iter().filter(|entry| entry.ballot.owner == Some(id)) {
            let session = match Record::decode(&entry.record) {
                Ok(Record::Prepare { command, .. }) => command.id.session,
                Ok(Record::Commit { id, .. }) => id.session,
                _ => continue,
            };
            if self.rnd.chance(rate) {
                self.after(0, Event::Expire { group, session });
            }
        }
    }

    /// All sessions end, and with them all that they hold.
    pub(crate) fn expire_sessions(&mut self) {
        for group in self.options.groups.keys().copied().collect::<Vec<_>>() {
            let sessions: Vec<SessionId> = self
                .primary_of(group)
                .into_iter()
                .flat_map(|(_, core)| core.order().sessions())
                .collect();
            for session in sessions {
                self.expire(group, session);
            }
        }
    }

    pub(crate) fn expire(&mut self, group: GroupId, session: SessionId) {
        let Some((primary, _)) = self.primary_of(group) else {
            return;
        };
        self.trace
            .line(self.now, || format!("session {session} expires at {group}/{primary}"));
        self.request_unheard((group, primary), Request::CloseSession { group, session });
    }

    /// Hands a replica a request whose reply goes to nobody. Does nothing if its node is frozen.
    fn request_unheard(&mut self, (group, id): Address, request: Request) {
        let now = self.now;
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.paused_until <= now) else {
            return;
        };
        if let Some(replica) = node.replicas.get_mut(&group) {
            replica.handle_request(node.clock.time(now), NOBODY, request);
            self.wake((group, id));
        }
    }
}
