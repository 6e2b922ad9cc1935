//! A client's connection: its ordered send queue and its requests in flight.
//!
//! Replies and cache invalidations share one queue, so the client receives them in the order in which they were queued.
//! A client whose queue overflows is disconnected, because it could not recover from a gap. Each admitted request has a
//! `Ticket`, which counts against the client's limits until it is answered or dropped.
//!
//! A *tenant* is a team or partner whose machines may use only certain subvolumes. A connection's *dialect* is the
//! newest level that both of its ends know.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use metadata::read::viewer::Viewer;
use metadata::wire::access::{Admission, SessionOwner};
use metadata::wire::codec;
use metadata::wire::protocol::{Reply, Request, ToClient};
use multicast::Level;
use net::latency::{Meter, Reading};
use net::{Connection, FrameSender, PeerName, Role, TrySendError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::budget::{Budget, InFlight};
use super::generations::{Announcer, Generations};
use crate::replicas::Replicas;
use crate::request_log;

const _: () = assert!(
    net::NEWEST_DIALECT == Level::NEWEST.0 && net::PREVIOUS_DIALECT == Level::PREVIOUS.0,
    "a release's level and its dialect have the same number"
);

/// A connected client. All messages to it go through one queue, in the order in which they were pushed.
pub struct Client {
    number: u64,
    peer: PeerName,
    outlet: Outlet,
    cut_off: AtomicBool,
    budget: Arc<Budget>,
    /// The client's rights, if it is a tenant's.
    admission: Option<Admission>,
    /// Tells the client of new generations, which failovers begin. Unset for a client inside this node.
    announcer: OnceLock<Announcer>,
}

/// Requests are limited per class: updates may wait as long as another group is unreachable, and must not block other
/// requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestClass {
    /// An update, a session change or an operator's request.
    Update,
    /// A request that is always answered soon.
    Other,
}

enum Outlet {
    Channel {
        sender: FrameSender,
        connection: Connection,
    },
    /// A client inside this node, which needs only replies.
    Local(SyncSender<Reply>),
    #[cfg(test)]
    Test(parking_lot::Mutex<Vec<ToClient>>),
}

/// A client's limits for each class of requests in flight.
#[derive(Clone, Copy, Debug)]
pub struct InFlightMax {
    /// The number of requests.
    pub requests: usize,
    /// Their total size.
    pub bytes: usize,
}

impl Client {
    /// Creates a remote client. `number` is unique to the connection.
    pub fn new(
        number: u64,
        peer: PeerName,
        sender: FrameSender,
        connection: Connection,
        tenant: Option<(Admission, Arc<Budget>)>,
    ) -> Arc<Client> {
        Client::over(number, peer, Outlet::Channel { sender, connection }, tenant)
    }

    /// Creates a client inside this node.
    pub fn local(number: u64, replies: SyncSender<Reply>) -> Arc<Client> {
        Client::over(
            number,
            PeerName {
                role: Role::Node,
                name: "local".into(),
            },
            Outlet::Local(replies),
            None,
        )
    }

    fn over(number: u64, peer: PeerName, outlet: Outlet, tenant: Option<(Admission, Arc<Budget>)>) -> Arc<Client> {
        let (admission, budget) = tenant.unzip();
        Arc::new(Client {
            number,
            peer,
            outlet,
            cut_off: AtomicBool::new(false),
            budget: budget.unwrap_or_default(),
            admission,
            announcer: OnceLock::new(),
        })
    }

    /// The connection's number, unique in this process.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// The name in the client's certificate.
    pub fn name(&self) -> &str {
        &self.peer.name
    }

    /// The name and role in the client's certificate.
    pub fn peer(&self) -> &PeerName {
        &self.peer
    }

    /// `None` unless the client is a tenant's.
    pub fn admission(&self) -> Option<&Admission> {
        self.admission.as_ref()
    }

    /// The client's name in the audit trail.
    pub fn identity(&self) -> String {
        self.admission()
            .map_or_else(|| format!("{}.{}", self.peer.role, self.peer.name), Admission::identity)
    }

    /// What the client may read.
    pub fn viewer(&self) -> Viewer<'_> {
        match &self.admission {
            Some(admission) => Viewer::Tenant(&admission.welcome.grant),
            None => Viewer::Trusted,
        }
    }

    /// Counts requests against a tenant's rate, and returns how long it must wait.
    pub fn spend(&self, requests: u32) -> Duration {
        self.admission().map_or(Duration::ZERO, |tenant| {
            self.budget.spend(requests, tenant.welcome.grant.limits.requests)
        })
    }

    /// Sends the levels of the hosted groups.
    pub fn send_levels(&self, replicas: &Replicas) {
        let levels = replicas.all().into_iter().map(|group| (group.id, group.view.header()));
        let readable = levels.filter(|(_, header)| !header.is_quarantined);
        self.push(&ToClient::Levels(
            readable.map(|(group, header)| (group, header.level)).collect(),
        ));
    }

    /// From now on, tells the client of each new generation before anything else.
    pub fn follow_generations(&self, generations: &Arc<Generations>) {
        self.announcer.get_or_init(|| Announcer::new(generations.clone()));
    }

    /// Queues a message. A client whose queue is full is disconnected, since it could not recover from a gap.
    pub fn push(&self, message: &ToClient) {
        self.push_after(message, || ());
    }

    /// Encodes a message, runs `first`, then queues the message. The result of `first` is dropped last, so it can be a
    /// lock guard that covers both its own messages and this one.
    fn push_after<T>(&self, message: &ToClient, first: impl FnOnce() -> T) {
        if let ToClient::Reply { request, body } = message {
            request_log::replied(self, *request, body);
            // A cloned file may have blobs of a subvolume that the tenant cannot read. *Vouchers* let it read those.
            if let Some(vouchers) = self
                .admission()
                .map(|tenant| tenant.vouchers_for(body))
                .filter(|all| !all.is_empty())
            {
                self.push(&ToClient::Vouchers(vouchers));
            }
        }
        if let Some(announcer) = self.announcer.get() {
            announcer.announce(|generations| self.queue(generations, || ()));
        }
        self.queue(message, first);
    }

    fn queue<T>(&self, message: &ToClient, first: impl FnOnce() -> T) {
        match &self.outlet {
            Outlet::Channel { sender, connection } => {
                if self.is_cut_off() {
                    return;
                }
                let frame = codec::encode_to_client(message);
                let _held = first();
                match sender.try_send(frame) {
                    Ok(()) => {}
                    Err(TrySendError::Closed) => self.cut_off.store(true, Ordering::Relaxed),
                    Err(TrySendError::Full(_) | TrySendError::TooLong) => {
                        self.cut_off.store(true, Ordering::Relaxed);
                        tracing::warn!(
                            peer = self.name(),
                            "disconnecting a client whose send queue is full; check its host and network"
                        );
                        connection.close("the client's send queue is full");
                    }
                }
            }
            Outlet::Local(replies) => {
                let _held = first();
                if let ToClient::Reply { body, .. } = message {
                    let _ = replies.try_send(body.clone());
                }
            }
            #[cfg(test)]
            Outlet::Test(messages) => {
                let _held = first();
                messages.lock().push(message.clone());
            }
        }
    }

    /// Closes the connection; the client must reconnect.
    pub fn end(&self, why: &str) {
        self.cut_off();
        if let Outlet::Channel { connection, .. } = &self.outlet {
            connection.close(why);
        }
    }

    /// The frames and bytes in the send queue.
    pub fn queued(&self) -> (usize, usize) {
        match &self.outlet {
            Outlet::Channel { sender, .. } => sender.queued(),
            Outlet::Local(_) => (0, 0),
            #[cfg(test)]
            Outlet::Test(messages) => (messages.lock().len(), 0),
        }
    }

    /// Marks the connection as closed; further messages are dropped.
    pub fn cut_off(&self) {
        self.cut_off.store(true, Ordering::Relaxed);
    }

    /// True if messages no longer reach the client.
    pub fn is_cut_off(&self) -> bool {
        self.cut_off.load(Ordering::Relaxed)
    }

    /// Admits a request and returns its ticket. Only the network thread may call it. At the limit an update is
    /// refused, so that later requests are still read; any other request waits for capacity.
    pub async fn admit(
        self: &Arc<Client>,
        request: u64,
        bytes: usize,
        kind: RequestClass,
        max: InFlightMax,
    ) -> Option<Ticket> {
        loop {
            // Created before the counters are read, so that a wake-up in between is not lost.
            let freed = self.budget.freed.notified();
            let ticket = self.admit_now(request, bytes, kind, max);
            if ticket.is_some() || kind == RequestClass::Update {
                return ticket;
            }
            freed.await;
        }
    }

    /// Admits a request if there is capacity.
    pub fn admit_now(
        self: &Arc<Client>,
        request: u64,
        bytes: usize,
        kind: RequestClass,
        max: InFlightMax,
    ) -> Option<Ticket> {
        self.in_flight(kind)
            .has_room(bytes, max)
            .then(|| self.issue(request, bytes, kind))
    }

    fn in_flight(&self, kind: RequestClass) -> &InFlight {
        match kind {
            RequestClass::Update => &self.budget.updates,
            RequestClass::Other => &self.budget.others,
        }
    }

    fn issue(self: &Arc<Client>, request: u64, bytes: usize, kind: RequestClass) -> Ticket {
        self.in_flight(kind).add(bytes);
        Ticket {
            client: self.clone(),
            request,
            bytes,
            kind,
            timing: None,
            audit: None,
        }
    }
}

impl Client {
    /// A ticket for this node's own request.
    pub fn local_ticket(self: &Arc<Client>) -> Ticket {
        self.issue(0, 0, RequestClass::Other)
    }
}

/// Most concurrent status reports and hosting changes; each takes a thread.
const REPORTS_MAX: usize = 4;

/// The clients connected to this node.
pub struct Clients {
    reports: Arc<Semaphore>,
    connected: AtomicUsize,
    connected_max: usize,
    numbers: AtomicU64,
    /// Updates, reads, and all other requests.
    meters: [Arc<Meter>; 3],
}

impl Clients {
    /// Allows at most `connected_max` clients.
    pub fn new(connected_max: usize) -> Clients {
        let reports = Arc::new(Semaphore::new(REPORTS_MAX));
        Clients {
            reports,
            connected: AtomicUsize::new(0),
            connected_max,
            numbers: AtomicU64::new(0),
            meters: Default::default(),
        }
    }

    /// The meter that counts requests of this kind.
    pub fn meter(&self, request: &Request) -> &Arc<Meter> {
        match request {
            Request::Update { .. } => &self.meters[0],
            Request::Read { .. } => &self.meters[1],
            _ => &self.meters[2],
        }
    }

    /// The totals of all requests, by kind.
    pub fn readings(&self) -> BTreeMap<String, Reading> {
        ["update", "read", "other"]
            .into_iter()
            .zip(&self.meters)
            .map(|(kind, meter)| (kind.into(), meter.read()))
            .collect()
    }

    /// Counts a new client; false at the limit.
    pub fn admit(&self) -> bool {
        let admitted = self.connected.fetch_add(1, Ordering::AcqRel) < self.connected_max;
        if !admitted {
            self.release();
        }
        admitted
    }

    /// A permit for a status report or hosting change; `None` at the limit.
    pub fn report(&self) -> Option<OwnedSemaphorePermit> {
        self.reports.clone().try_acquire_owned().ok()
    }

    /// Counts a client as disconnected.
    pub fn release(&self) {
        self.connected.fetch_sub(1, Ordering::AcqRel);
    }

    /// Allocates a connection number.
    pub fn next_number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed)
    }

    /// The number of connected clients.
    pub fn connected(&self) -> usize {
        self.connected.load(Ordering::Relaxed)
    }
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Client({}, {})", self.number, self.name())
    }
}

impl replica::Connection for Client {
    fn number(&self) -> u64 {
        self.number
    }

    fn is_cut_off(&self) -> bool {
        Client::is_cut_off(self)
    }

    fn tenant(&self) -> Option<&str> {
        Some(&self.admission()?.tenant)
    }

    fn level(&self) -> Level {
        match &self.outlet {
            Outlet::Channel { connection, .. } => Level(connection.dialect()),
            Outlet::Local(_) => Level::NEWEST,
            #[cfg(test)]
            Outlet::Test(_) => Level::NEWEST,
        }
    }

    fn owner(&self) -> Option<SessionOwner> {
        Some(self.admission().map_or_else(
            || SessionOwner {
                identity: self.identity(),
                scope: None,
            },
            Admission::owner,
        ))
    }
}

impl replica::Ticket for Ticket {
    type Client = Arc<Client>;

    fn client(&self) -> &Arc<Client> {
        &self.client
    }
}

/// The right to answer one request. If it is dropped unanswered, the client retries.
#[derive(Debug)]
pub struct Ticket {
    client: Arc<Client>,
    request: u64,
    bytes: usize,
    kind: RequestClass,
    /// The meter that counts the request, the request's start, and its size in bytes.
    timing: Option<(Arc<Meter>, Instant, usize)>,
    /// For a read, where its outcome is recorded.
    pub audit: Option<Arc<crate::audit::Audit>>,
}

impl Ticket {
    /// Makes `meter` count the request's duration and `bytes` when the ticket is dropped.
    pub fn timed(mut self, meter: &Arc<Meter>, bytes: usize) -> Ticket {
        self.timing = Some((meter.clone(), Instant::now(), bytes));
        self
    }

    /// Sends the reply.
    pub fn reply(self, body: Reply) {
        self.client.push(&ToClient::Reply {
            request: self.request,
            body,
        });
    }

    /// Sends the reply after any messages that `first` queues, holding the result of `first` until then.
    pub fn reply_after<T>(self, body: Reply, first: impl FnOnce(&Arc<Client>) -> T) {
        self.client.push_after(
            &ToClient::Reply {
                request: self.request,
                body,
            },
            || first(&self.client),
        );
    }

    /// The client's number for this request.
    pub fn request(&self) -> u64 {
        self.request
    }

    /// The client that sent the request.
    pub fn client(&self) -> &Arc<Client> {
        &self.client
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if let Some((meter, began, bytes)) = &self.timing {
            meter.record(began.elapsed(), *bytes as u64);
        }
        self.client.in_flight(self.kind).remove(self.bytes);
        self.client.budget.freed.notify_waiters();
    }
}

#[cfg(test)]
impl Client {
    /// A client whose messages are kept.
    pub fn test(number: u64) -> Arc<Client> {
        Client::over(
            number,
            PeerName {
                role: Role::Client,
                name: "test".into(),
            },
            Outlet::Test(parking_lot::Mutex::default()),
            None,
        )
    }

    /// The messages pushed since the last call.
    pub fn taken(&self) -> Vec<ToClient> {
        match &self.outlet {
            Outlet::Test(messages) => std::mem::take(&mut *messages.lock()),
            Outlet::Channel { .. } | Outlet::Local(_) => Vec::new(),
        }
    }

    /// A ticket without limits.
    pub fn ticket(self: &Arc<Client>, request: u64) -> Ticket {
        self.issue(request, 0, RequestClass::Update)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn update_limit_allows_reads_and_is_freed_by_a_reply() {
        let client = Client::test(1);
        let max = InFlightMax {
            requests: 1,
            bytes: 100,
        };
        let ticket = client.admit(1, 60, RequestClass::Update, max).await.unwrap();
        assert!(client.admit(2, 60, RequestClass::Update, max).await.is_none());
        drop(client.admit(3, 60, RequestClass::Other, max).await.unwrap());
        ticket.reply(Reply::Alive);
        assert!(client.admit(4, 60, RequestClass::Update, max).await.is_some());
    }

    #[test]
    fn reports_are_made_by_only_so_many_at_once() {
        let clients = Clients::new(1);
        let turns: Vec<_> = (0..REPORTS_MAX).map(|_| clients.report()).collect();
        assert!(turns.iter().all(Option::is_some) && clients.report().is_none());
        drop(turns);
        assert!(clients.report().is_some());
    }
}
