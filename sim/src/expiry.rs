//! Sessions that end without their clients' knowledge. A lease takes seconds to run out, which few runs last, so the
//! primary is made to log the record that it would log then.

use metadata::protocol::Request;
use multicast::ids::{GroupId, SessionId};

use crate::options::MS;
use crate::replica::Ticket;
use crate::view::Link;
use crate::world::{Address, Event, World};

/// No connection has this number, so the reply is dropped.
const NOBODY: Ticket = Ticket { link: Link { client: 0, connection: 0 }, request: 0 };

impl World {
    /// Some session expires in some group.
    pub(crate) fn expire_one(&mut self) {
        let client = self.rnd.index(self.clients.len());
        if let Some(group) = self.rnd.choose(self.options.groups.keys().copied()) {
            self.expire(group, self.clients[client].session.id());
        }
    }

    /// May let a session expire while its command of these groups is under way: that is when most is at stake.
    pub(crate) fn maybe_expire_during(&mut self, session: SessionId, groups: &[GroupId]) {
        let rate = self.options.faults.expire_in_command;
        if self.faulty && groups.len() > 1 && rate > 0 && self.rnd.chance(rate) {
            let widest_ms = self.options.delays_us.iter().flatten().max().copied().unwrap_or(0) / 1000 + 2;
            let (delay, group) = (self.rnd.below(4 * widest_ms * MS), *self.rnd.pick(groups));
            self.after(delay, Event::Expire { group, session });
        }
    }

    /// All sessions end, and with them all that they hold.
    pub(crate) fn expire_all(&mut self) {
        for group in self.options.groups.keys().copied().collect::<Vec<_>>() {
            let sessions: Vec<SessionId> =
                self.primary_of(group).into_iter().flat_map(|(_, core)| core.order().sessions()).collect();
            sessions.into_iter().for_each(|session| self.expire(group, session));
        }
    }

    pub(crate) fn expire(&mut self, group: GroupId, session: SessionId) {
        let Some((primary, _)) = self.primary_of(group) else { return };
        self.trace.line(self.now, || format!("session {session} expires at {group}/{primary}"));
        self.request_unheard((group, primary), Request::CloseSession { group, session });
    }

    /// Hands a replica a request whose reply goes to nobody, unless its node is frozen.
    pub(crate) fn request_unheard(&mut self, (group, id): Address, request: Request) {
        let now = self.now;
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.paused_until <= now) else { return };
        if let Some(replica) = node.replicas.get_mut(&group) {
            replica.handle_request(node.clock.time(now), NOBODY, request);
            self.wake((group, id));
        }
    }
}
