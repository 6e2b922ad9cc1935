//! The clients' connections over the simulated network, their keep-alives and their knowledge of members.
//!
//! This stands in for a mount's transport. A message may arrive after its connection has broken, so each carries the
//! connection's *generation*, and is dropped unless that is the present one. A `number` is a client's index.
//!
//! An *ask* is a request of the simulated application, which may take several attempts. A group's *stream* is the
//! sequence of cache invalidations that one of its replicas sends to a subscribed client; the client then *follows* the
//! group.

use client_core::route::Member;
use client_core::session::{ConnectionId, Expect};
use metadata::wire::codec;
use metadata::wire::protocol::{Holding, Request, ToClient, ToNode};
use multicast::ids::{GroupId, ReplicaId};

use crate::client::{Connection, InFlight};
use crate::network::End;
use crate::options::MS;
use crate::planted::Bug;
use crate::task_queue::AskId;
use crate::trace::EventKind;
use crate::world::{Event, World};

impl World {
    /// The client's connection to a node; a new one if there is none.
    pub(crate) fn connection(&mut self, client: usize, node: ReplicaId) -> ConnectionId {
        if let Some(connection) = self.clients[client].connections.get(&node) {
            return ConnectionId {
                node,
                generation: connection.generation,
            };
        }
        self.connections += 1;
        let generation = self.connections;
        self.clients[client]
            .connections
            .insert(node, Connection { generation, up: false });
        let (from, to) = (End::Client(client), End::Node(node));
        if !self.network.is_cut(from, to) {
            let delay = self
                .network
                .stream(&mut self.rnd, &self.options, self.now, self.faulty, from, to);
            self.after(
                delay,
                Event::Connect {
                    client,
                    node,
                    connection: generation,
                },
            );
        }
        ConnectionId { node, generation }
    }

    pub(crate) fn subscribe(&mut self, number: usize, connection: ConnectionId, group: GroupId) {
        let (request, expect) = self.clients[number].session.subscription(group);
        self.request(number, connection, None, request, expect);
    }

    /// Sends a request, and keeps its context for the reply. `ask` is `None` for requests that the session makes for
    /// itself.
    pub(crate) fn request(
        &mut self,
        number: usize,
        connection: ConnectionId,
        ask: Option<AskId>,
        mut body: Request,
        expect: Expect,
    ) {
        let client = &mut self.clients[number];
        let request = client.next_request;
        client.next_request += 1;
        client.bugs.alter_request(&mut body);
        client.requests.insert(
            request,
            InFlight {
                connection,
                expect,
                ask,
                sent_at: self.now,
            },
        );
        self.post(number, connection, &ToNode { request, body });
    }

    fn post(&mut self, client: usize, ConnectionId { node, generation }: ConnectionId, message: &ToNode) {
        let (from, to) = (End::Client(client), End::Node(node));
        if self.network.is_cut(from, to) || self.network.is_cut(to, from) {
            return self.break_connection(node, client, generation);
        }
        let bytes = codec::encode_to_node(message);
        let delay = self
            .network
            .stream(&mut self.rnd, &self.options, self.now, self.faulty, from, to);
        self.after(
            delay,
            Event::ToNode {
                client,
                node,
                connection: generation,
                bytes,
            },
        );
    }

    /// Notes that something has arrived on a connection. The first arrival establishes it, and the client then
    /// subscribes to the streams that its session wants from there.
    pub(crate) fn connected(&mut self, number: usize, node: ReplicaId, generation: u64) {
        let client = &mut self.clients[number];
        let Some(found) = client
            .connections
            .get_mut(&node)
            .filter(|found| found.generation == generation)
        else {
            return;
        };
        client.silent.remove(&node);
        if !std::mem::replace(&mut found.up, true) {
            let connection = ConnectionId { node, generation };
            for group in client.session.handle_connected(connection, self.now / MS).subscribe {
                self.subscribe(number, connection, group);
            }
        }
    }

    /// A connection has ended: its requests have failed.
    pub(crate) fn lost(&mut self, number: usize, node: ReplicaId, generation: u64) {
        let client = &mut self.clients[number];
        if client
            .connections
            .get(&node)
            .is_none_or(|found| found.generation != generation)
        {
            return;
        }
        let connection = ConnectionId { node, generation };
        client.connections.remove(&node);
        client.silent.insert(node);
        client.session.handle_lost(connection, self.now / MS);
        let lost = client
            .requests
            .values()
            .filter(|request| request.connection == connection);
        let asks: Vec<AskId> = lost.filter_map(|request| request.ask).collect();
        client.requests.retain(|_, request| request.connection != connection);
        // A real mount dials again at once. Most runs leave that to the next keep-alive, but those with an outage check
        // how soon calls end.
        if self.options.faults.outage.is_some() {
            self.connection(number, node);
        }
        for ask in asks {
            self.unanswered(number, ask, node);
        }
    }

    /// An attempt's time is over.
    pub(crate) fn timed_out(&mut self, number: usize, ask: AskId, attempt: u64) {
        let client = &mut self.clients[number];
        if client
            .pending
            .get(&ask)
            .is_none_or(|pending| pending.attempt != attempt)
        {
            return;
        }
        let Some((&request, sent)) = client.requests.iter().find(|(_, sent)| sent.ask == Some(ask)) else {
            return;
        };
        let ConnectionId { node, generation } = sent.connection;
        client.requests.remove(&request);
        client.silent.insert(node);
        if client.connections.get(&node).is_some_and(|found| !found.up) {
            self.lost(number, node, generation);
        }
        self.unanswered(number, ask, node);
    }

    /// A node's message arrives.
    pub(crate) fn hear_node(&mut self, number: usize, node: ReplicaId, generation: u64, bytes: &[u8]) {
        self.trace.event(self.now, EventKind::Reply, number as u64, bytes);
        let message = match codec::decode_to_client(bytes) {
            Ok(message) => message,
            Err(error) => return self.violate(format!("cannot decode a reply: {error}")),
        };
        self.trace
            .line(self.now, || format!("{node} -> c{number}: {message:?}"));
        self.connected(number, node, generation);
        let (client, connection) = (&mut self.clients[number], ConnectionId { node, generation });
        match message {
            ToClient::Event(mut event) => {
                client.bugs.alter_dependencies(&mut event.dependencies);
                client.application.hear_orphans(event.group, &event.orphans);
                // True means that the replica may have forgotten its subscribers.
                if client.session.handle_event(connection, &event) {
                    self.subscribe(number, connection, event.group);
                }
            }
            ToClient::Vouchers(_) | ToClient::Generations(_) => {}
            ToClient::Levels(levels) => client.session.handle_levels(&levels),
            ToClient::Reply { request, body } => {
                if let Some(request) = client.requests.remove(&request) {
                    self.replied(number, request, body);
                }
            }
        }
    }

    /// The client connects to all voters of its groups and sends keep-alives, which simulated nodes do not answer.
    pub(crate) fn keep_alive(&mut self, number: usize) {
        let session = self.clients[number].session.id();
        self.clients[number].silent.clear();
        for group in self.options.groups.keys().copied().collect::<Vec<_>>() {
            self.refresh_members(number, group);
            let core = &self.clients[number].session;
            let Some(known) = core.groups().get(&group).filter(|known| known.is_registered()) else {
                continue;
            };
            let voters = known.route().voters();
            // While faults are on, a session that may have expired is registered again in half of the rounds.
            let renews = self.faulty && core.may_have_expired(group, self.now / MS) && self.rnd.chance(500);
            for node in voters {
                let connection = self.connection(number, node);
                if renews {
                    // As in a mount, this may reopen an expired session without the calls in flight noticing.
                    let request = Request::OpenSession {
                        group,
                        session,
                        label: String::new(),
                    };
                    self.request(number, connection, None, request, Expect::Registration(group));
                }
            }
        }
        for node in self.clients[number].connections.keys().copied().collect::<Vec<_>>() {
            let connection = self.connection(number, node);
            self.post(
                number,
                connection,
                &ToNode {
                    request: 0,
                    body: Request::KeepAlive { session },
                },
            );
        }
        self.after(
            self.options.session_lease_ms / 5 * MS,
            Event::KeepAlive { client: number },
        );
    }

    /// The client tells the nodes which files it has open. Like a mount, it follows every group that has its session.
    pub(crate) fn report_holding(&mut self, number: usize) {
        let client = &self.clients[number];
        let (session, through) = (client.session.id(), client.session.holding_positions());
        let open = if self.bug == Some(Bug::HideOpenFiles) {
            Vec::new()
        } else {
            client.application.open_inodes()
        };
        let groups = client.session.groups().iter();
        let unfollowed = groups.filter(|(_, group)| group.is_registered() && !group.has_stream());
        let sources: Vec<_> = unfollowed
            .filter_map(|(&id, group)| Some((id, group.route().primary()?)))
            .collect();
        for (group, node) in sources {
            let connection = self.connection(number, node);
            if self.clients[number].session.follow(group, connection) {
                self.subscribe(number, connection, group);
            }
        }
        let message = ToNode {
            request: 0,
            body: Request::Holding(Holding { session, through, open }),
        };
        for node in self.clients[number].connections.keys().copied().collect::<Vec<_>>() {
            let connection = self.connection(number, node);
            self.post(number, connection, &message);
        }
        self.after(self.options.holding_every_ms * MS, Event::Report { client: number });
    }

    /// Gives the client what the nodes would answer if it asked for a group's members.
    pub(crate) fn refresh_members(&self, number: usize, group: GroupId) {
        let session = &self.clients[number].session;
        let Ok(known) = session.group(group) else { return };
        if known.route().voters().is_empty() {
            let founders = self.options.groups[&group].iter().map(|&id| Member {
                id,
                local: self.seems_near(number, id),
            });
            // The founding membership has version 0 and no learners.
            known.route().learn_members(0, founders.collect(), Vec::new());
        }
        if let Some(members) = self
            .primary_of(group)
            .and_then(|(_, primary)| primary.order().membership())
        {
            session.handle_members(group, members, |node| Some(self.seems_near(number, node)));
        }
        for &node in self.hosts(group) {
            let Some(live) = self.nodes[&node]
                .replicas
                .get(&group)
                .and_then(|replica| replica.live.as_ref())
            else {
                continue;
            };
            let applied = (!live.view.header.is_quarantined).then_some(live.view.header.applied);
            session.handle_applied(group, node, applied, session.progress().seen(group));
        }
    }

    /// A client prefers the primary among near replicas. Three clients in four take every third node for near instead
    /// of their region's, so that followers and learners are read as often.
    fn seems_near(&self, number: usize, node: ReplicaId) -> bool {
        match self.clients[number].session.id().0 % 4 {
            3 => self.options.nodes.get(&node) == self.options.clients.get(number),
            remainder => u64::from(node.0) % 3 == remainder,
        }
    }
}
