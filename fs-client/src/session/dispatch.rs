//! Hands what happens on the connections to the [`Session`], and wakes the engine's background tasks.
//!
//! The session does no I/O, so the dispatcher sends the subscriptions that it asks for. A subscription starts a
//! *stream*: the events in which one replica reports a group's changed keys. The dispatcher also copies the session's
//! clock to the *records* after each reply and event. A process that takes the mount over starts from those, and so
//! reads nothing older than programs have seen.

use std::sync::{Arc, OnceLock};

use client_core::session::{ConnectionId, Expect, Fork, Session};
use metadata::wire::protocol::{Event, Reply, Request};
use metadata::wire::read::ReadOp;
use multicast::ids::{Generation, GroupId};
use tokio::sync::{Notify, watch};

use super::keep_alive::now_ms;
use super::link::Link;
use super::regions::Confirmed;
use super::resuming::SessionRecords;
use super::volume::OrphanBox;
use crate::config::ClientConfig;
use crate::counts::Counts;
use crate::tenancy::Tenancy;

const REPLY_KINDS: [&str; 6] = ["update", "name", "attributes", "listing", "content", "other"];

/// The part of the engine that the connections' tasks share.
pub struct Dispatcher {
    pub(super) session: Session,
    pub(super) records: SessionRecords,
    /// The removed inodes that events have reported, until the session releases them.
    pub(super) orphans: Arc<OrphanBox>,
    /// Wakes the task that asks nodes for the groups' members.
    pub(super) refresh_members: Notify,
    /// Wakes the calls that wait for a group that is new to the client.
    pub(super) new_members: Notify,
    /// Wakes the task that sends keep-alives.
    pub(super) keep_alive: Notify,
    /// How far other regions are known to have each group's log. Replaced when a failover begins a new *generation* of
    /// a log, because indexes then mean other entries.
    pub(super) confirmed: watch::Sender<Arc<Confirmed>>,
    /// Replies from nodes, by kind.
    pub(super) replies: Counts<{ REPLY_KINDS.len() }>,
    pub(super) tenancy: Option<Arc<Tenancy>>,
    /// See [`Volume::on_fork`](super::Volume::on_fork).
    pub(super) on_fork: OnceLock<super::volume::Handler>,
}

impl Dispatcher {
    pub(super) fn new(session: Session, config: &ClientConfig) -> Dispatcher {
        Dispatcher {
            records: SessionRecords::restore(config.handover, &session),
            session,
            tenancy: config.tenancy.clone(),
            orphans: Arc::default(),
            refresh_members: Notify::new(),
            new_members: Notify::new(),
            keep_alive: Notify::new(),
            confirmed: watch::Sender::default(),
            replies: Counts::new(REPLY_KINDS),
            on_fork: OnceLock::new(),
        }
    }

    pub(super) fn handle_connected(&self, link: &Link, connection: ConnectionId) {
        let connected = self.session.handle_connected(connection, now_ms());
        // The keep-alive task also registers a tenant's session again where a group may lack its newest rights.
        if connected.keep_alive || self.tenancy.as_ref().is_some_and(|tenancy| tenancy.revision() > 0) {
            self.keep_alive.notify_one();
        }
        self.refresh_members.notify_one();
        for group in connected.subscribe {
            self.subscribe(group, link, connection);
        }
    }

    pub(super) fn handle_reply(&self, connection: ConnectionId, expect: Expect, reply: Reply) -> Reply {
        self.replies.add(reply_kind(&expect));
        let reply = self.session.accept_reply(connection, expect, reply);
        self.records.note_clock(&self.session);
        reply
    }

    pub(super) fn handle_generations(&self, connection: ConnectionId, generations: &[(GroupId, Generation)]) {
        self.session
            .handle_generations(connection.node, generations, |forks, newest| {
                if !forks.is_empty() {
                    self.handle_forks(forks);
                }

                // Recorded last, so that the mount's next process either finds the results of a fork in the records, or
                // discovers the fork again.
                self.records.note_generations(newest);
            });
    }

    /// Reacts to *forks*: failovers after which a group's log may lack its former last entries.
    fn handle_forks(&self, forks: &[Fork]) {
        for &Fork {
            group,
            has_seen_discarded,
        } in forks
        {
            if has_seen_discarded {
                tracing::error!(%group, "a failover has discarded updates that this client has made or seen; `globalfs region return` lists them");
            }
        }

        self.records.note_discarded(&self.session);
        self.records.note_clock(&self.session);
        self.confirmed.send_replace(Arc::default());
        if let Some(handler) = self.on_fork.get() {
            handler();
        }
        self.refresh_members.notify_one();
    }

    pub(super) fn handle_event(&self, link: &Link, connection: ConnectionId, event: &Event) {
        // The orphans are valid even if the event belongs to a stream that the session no longer follows.
        self.orphans.put(event.group, &event.orphans);
        if self.session.handle_event(connection, event) {
            self.subscribe(event.group, link, connection);
        }
        self.records.note_clock(&self.session);
    }

    /// Sends the node a request only to make it answer. The node reports the groups' levels before its reply.
    pub(super) fn ping(&self, link: &Link) {
        link.post(
            Request::KeepAlive {
                session: self.session.id(),
            },
            Expect::Other,
        );
    }

    /// Asks for a group's stream. If the send queue is full, the next read asks again.
    pub(super) fn subscribe(&self, group: GroupId, link: &Link, connection: ConnectionId) {
        let (request, expect) = self.session.subscription(group);
        if !link.post(request, expect) {
            self.session.end_stream(group, connection);
        }
    }
}

/// An index into [`REPLY_KINDS`].
fn reply_kind(expect: &Expect) -> usize {
    match expect {
        Expect::Update { .. } => 0,
        Expect::Read {
            op: ReadOp::Lookup { .. },
            ..
        } => 1,
        Expect::Read {
            op: ReadOp::GetAttr { .. },
            ..
        } => 2,
        Expect::Read {
            op: ReadOp::ReadDir { .. } | ReadOp::Sorted { .. },
            ..
        } => 3,
        Expect::Read {
            op: ReadOp::Content { .. },
            ..
        } => 4,
        _ => 5,
    }
}
