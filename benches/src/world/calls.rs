//! Drives the simulated mounts' [`Session`](client_core::session::Session)s and their [`Call`]s over the simulated
//! links. All decisions are those of `client-core`.
//!
//! A *call* is one read or update with all its attempts. It may first have to register the session in a group, which is
//! a call of its own. A *stream* carries a group's invalidations and progress from one replica to a mount. `at` is an
//! application's index in `World::clients`.

use std::collections::BTreeSet;
use std::time::Duration;

use client_core::call::{Call, CallError, NoReply, Retry, Step};
use client_core::pauses::CallPauses;
use client_core::session::{ConnectionId, Expect};
use metadata::wire::codec;
use metadata::wire::protocol::{Holding, Reply, Request, ToClient, ToNode};
use multicast::ids::{GroupId, ReplicaId};

use super::{Endpoint, Event, MS, Payload, SWEEP_NS, TICK_NS, World};
use crate::error::Error;

/// The time after which a mount gives up on a silent node. A real one waits 600 ms and checks every 200 ms; this is the
/// mean.
const SILENCE_NS: u64 = 700 * MS;
/// The timeout of one attempt.
const ATTEMPT_NS: u64 = 8_000 * MS;

/// A request that has no answer yet.
pub struct InFlight {
    connection: ConnectionId,
    /// How the session will interpret the reply.
    expect: Expect,
    /// The application that waits for the reply; `None` for a subscription.
    client: Option<usize>,
    sent_at: u64,
}

/// An application's call.
pub struct Calling {
    call: Call,
    /// The registration of the session that must finish before `call` continues.
    registration: Option<Call>,
    pauses: CallPauses,
}

impl Calling {
    /// The call whose request is sent next: the registration, if there is one.
    fn current(&mut self) -> &mut Call {
        self.registration.as_mut().unwrap_or(&mut self.call)
    }
}

impl World<'_> {
    pub(super) fn begin_call(&mut self, at: usize, call: Call) {
        self.clients[at].calling = Some(Calling {
            call,
            registration: None,
            pauses: CallPauses::default(),
        });
        self.attempt(at);
    }

    /// Sends the next attempt of an application's call.
    pub(super) fn attempt(&mut self, at: usize) {
        let Some(mut calling) = self.clients[at].calling.take() else {
            return;
        };
        let mount = self.clients[at].mount;
        let session = &self.mounts[mount].session;
        let mut step = calling.current().poll(session, |node| self.seems_up(mount, node));
        if let Ok(Step::Register(group)) = step {
            step = Call::register(session, group, String::new(), self.now / MS).and_then(|call| {
                calling
                    .registration
                    .insert(call)
                    .poll(session, |node| self.seems_up(mount, node))
            });
        }

        let ((request, expect), group) = (calling.current().request(session), calling.current().group());
        self.clients[at].calling = Some(calling);
        match step {
            Ok(Step::Send(node)) => self.request(mount, node, Some(at), request, expect),
            Ok(Step::FollowAndSend(node)) => {
                self.follow(mount, group, node);
                self.request(mount, node, Some(at), request, expect);
            }
            Ok(Step::Register(_)) => self.fail(Error::Broken("a registration needs another one".into())),
            Err(error) => self.give_up(&error),
        }
    }

    fn give_up(&mut self, error: &CallError) {
        self.fail(Error::Broken(format!("a mount's call has failed: {error:?}")));
    }

    fn is_reachable(&self, mount: usize, node: ReplicaId) -> bool {
        let node = &self.nodes[self.node_of[&node]];
        node.up && !self.is_cut(self.mounts[mount].region, node.region)
    }

    /// Whether the mount believes that the node is reachable. It notices a fault only after `SILENCE_NS`.
    fn seems_up(&self, mount: usize, node: ReplicaId) -> bool {
        self.now < self.down_since + SILENCE_NS || self.is_reachable(mount, node)
    }

    fn connection(&self, mount: usize, node: ReplicaId) -> ConnectionId {
        ConnectionId {
            node,
            generation: self.mounts[mount].generations.get(&node).copied().unwrap_or(0),
        }
    }

    /// Puts a request into the mount's outbox. With `Expect::Other` no reply is awaited.
    fn request(&mut self, mount: usize, node: ReplicaId, client: Option<usize>, body: Request, expect: Expect) {
        let (connection, sent_at) = (self.connection(mount, node), self.now);
        let (to, own, is_read) = (
            self.node_of[&node],
            &mut self.mounts[mount],
            matches!(body, Request::Read { .. }),
        );
        let request = own.next_request;
        own.next_request += 1;
        if !matches!(expect, Expect::Other) {
            own.requests.insert(
                request,
                InFlight {
                    connection,
                    expect,
                    client,
                    sent_at,
                },
            );
        }
        let bytes = codec::encode_to_node(&ToNode { request, body });
        own.outbox.push((to, bytes.len(), Payload::Request(bytes, is_read)));
    }

    /// Transmits the mount's queued requests.
    pub(super) fn send_outbox(&mut self, mount: usize) {
        for (to, bytes, load) in std::mem::take(&mut self.mounts[mount].outbox) {
            self.transmit(Endpoint::Mount(mount), Endpoint::Node(to), bytes, load);
        }
    }

    /// Takes a group's stream from this node, and subscribes there if that is a change.
    fn follow(&mut self, mount: usize, group: GroupId, node: ReplicaId) {
        if self.mounts[mount].session.follow(group, self.connection(mount, node)) {
            self.subscribe(mount, group, node);
        }
    }

    fn subscribe(&mut self, mount: usize, group: GroupId, node: ReplicaId) {
        let (request, expect) = self.mounts[mount].session.subscription(group);
        self.request(mount, node, None, request, expect);
    }

    /// Takes a group's stream from the replica that reads go to.
    fn choose_stream(&mut self, mount: usize, id: GroupId) {
        let group = self.mounts[mount].session.groups().get(&id);
        if let Some(reader) = group.and_then(|group| group.route().reader(|node| self.seems_up(mount, node))) {
            self.follow(mount, id, reader);
        }
    }

    /// Handles a node's message at a mount.
    pub(super) fn hear(&mut self, mount: usize, node: ReplicaId, message: ToClient) {
        match message {
            ToClient::Reply { request, body } => self.replied(mount, request, body),
            ToClient::Event(event) => {
                // True if the replica may have forgotten its subscribers.
                if self.mounts[mount]
                    .session
                    .handle_event(self.connection(mount, node), &event)
                {
                    self.subscribe(mount, event.group, node);
                }
            }
            ToClient::Levels(_) | ToClient::Vouchers(_) | ToClient::Generations(_) => {}
        }
    }

    /// Passes a reply to the session, and then to the call that waits for it. A reply to a request that was given up is
    /// ignored.
    fn replied(&mut self, mount: usize, request: u64, reply: Reply) {
        let Some(InFlight {
            connection,
            expect,
            client,
            sent_at,
        }) = self.mounts[mount].requests.remove(&request)
        else {
            return;
        };
        let session = &self.mounts[mount].session;
        session.handle_reply(connection, expect, &reply);

        let Some((at, calling)) = client.and_then(|at| Some((at, self.clients[at].calling.as_mut()?))) else {
            return;
        };
        let group = calling.current().group();
        // `Ok(None)` means that the reply is the final answer, which needs no retry.
        match calling.current().handle_reply(
            session,
            connection.node,
            &reply,
            Duration::from_nanos(self.now - sent_at),
        ) {
            Ok(Some(retry)) => self.retry(at, &retry),
            // The registration is done, so the call itself can be attempted.
            Ok(None) if calling.registration.take().is_some() => {
                self.choose_stream(mount, group);
                self.next_step(at);
            }
            Ok(None) => {
                self.clients[at].calling = None;
                self.answered(at, group, reply);
            }
            Err(error) => self.give_up(&error),
        }
    }

    /// Schedules the next attempt of an application's call after its pause.
    fn retry(&mut self, at: usize, retry: &Retry) {
        let (mount, attempt) = (self.clients[at].mount, self.clients[at].attempt);
        let Some(calling) = &mut self.clients[at].calling else {
            return;
        };
        let (hints, pause) = (
            calling.current().take_hints(),
            calling.pauses.pause(retry.at_once, self.random.next() as u16),
        );
        if let Some(group) = hints.new_primary_of {
            self.choose_stream(mount, group);
        }
        self.after(pause.as_nanos() as u64, Event::Again(at, attempt));
    }

    /// Tells a mount the members and the progress of the groups that have a replica in its region. This stands in for
    /// asking the nodes, and costs nothing.
    pub(super) fn learn_members(&self, mount: usize) {
        let (session, region) = (&self.mounts[mount].session, self.mounts[mount].region);
        let is_local = |node: ReplicaId| Some(self.nodes[self.node_of[&node]].region == region);
        for (&(group, node), &at) in &self.member_of {
            if is_local(node) == Some(true) {
                session.handle_members(group, self.members[at].ordering().membership(), is_local);
                session.handle_applied(
                    group,
                    node,
                    Some(self.members[at].applied()),
                    session.progress().seen(group),
                );
            }
        }
    }

    /// A mount's periodic work: it looks for the nearest replicas, and tells the voters that it has no file open
    /// (`Holding`), which lets them delete removed files.
    pub(super) fn tick(&mut self, mount: usize) {
        if self.stopped[self.mounts[mount].region] {
            return;
        }
        self.learn_members(mount);
        let session = &self.mounts[mount].session;
        let holding = Holding {
            session: session.id(),
            through: session.holding_positions(),
            open: Vec::new(),
        };
        let voters = BTreeSet::from_iter(
            holding
                .through
                .iter()
                .flat_map(|(group, _)| &self.groups[group])
                .copied(),
        );
        for node in voters {
            self.request(mount, node, None, Request::Holding(holding.clone()), Expect::Other);
        }
        self.send_outbox(mount);
        self.after(TICK_NS, Event::Tick(mount));
    }

    /// Fails the requests that a real mount would have given up by now, drops their connections, and retries their
    /// calls.
    pub(super) fn sweep(&mut self) {
        for mount in 0..self.mounts.len() {
            let is_lost = |(_, sent): &(&u64, &InFlight)| match self.is_reachable(mount, sent.connection.node) {
                true => self.now >= sent.sent_at + ATTEMPT_NS,
                false => self.now >= self.down_since.max(sent.sent_at) + SILENCE_NS,
            };
            for request in Vec::from_iter(
                self.mounts[mount]
                    .requests
                    .iter()
                    .filter(is_lost)
                    .map(|(request, _)| *request),
            ) {
                let own = &mut self.mounts[mount];
                let Some(InFlight { connection, client, .. }) = own.requests.remove(&request) else {
                    continue;
                };
                own.session.handle_lost(connection, self.now / MS);
                own.generations.insert(connection.node, connection.generation + 1);
                let Some((at, calling)) = client.and_then(|at| Some((at, self.clients[at].calling.as_mut()?))) else {
                    continue;
                };
                let retry =
                    calling
                        .current()
                        .handle_failure(&own.session, connection.node, &NoReply::Lost(String::new()));
                self.retry(at, &retry);
            }
        }
        self.after(SWEEP_NS, Event::Sweep);
    }
}
