//! The link to one node: its connection, and the calls under way on that connection.
//!
//! A link connects when it is first *wanted*, and from then on reconnects after each loss. Calls should not wait for a
//! dead node while other replicas could answer, so the link also tracks whether the node may be up. A connected node is
//! *silent* if it owes replies and sends nothing; its callers then try other nodes.
//!
//! Replies and events are handled on one task per connection, in the order in which they came; a caller wakes up only
//! after cache and clock know what its reply says.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use backoff::Backoff;
use bytes::Bytes;
use client_core::call::NoReply;
use client_core::session::{ConnectionId, Expect};
use futures::future::BoxFuture;
use metadata::wire::codec::{decode_to_client, encode_to_node};
use metadata::wire::protocol::{CLIENT_CHANNEL_KIND, CLIENT_PROTOCOL_VERSION, Reply, Request, ToClient, ToNode};
use multicast::ids::{GroupId, Level};
use net::{ChannelKind, Endpoint, FrameReceiver, FrameSender, TrySendError};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;
use tracing::Instrument as _;

use super::dispatch::Dispatcher;
use super::keep_alive::now_ms;
use crate::config::NodeInfo;
use crate::tenancy::{Tenancy, introduce};

/// Why the client takes no session from a node of the previous release whose groups are still at the levels of an earlier one.
const UNFINISHED_UPGRADE: &str = "the node's last upgrade was never finished: run `globalfs upgrade finish` with the \
                                  release that the nodes run";
/// The pause between attempts to connect doubles from this up to `PAUSE_MAX`.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// A connection that has lasted this long was not refused by the node.
const LASTING: Duration = Duration::from_secs(5);
/// Handshakes take one or two round trips; what takes longer than this is probably down.
const CONNECT_PATIENCE: Duration = Duration::from_millis(1500);
/// A node is silent once it has owed replies and sent nothing, not even an acknowledgement, for this long plus four
/// round trips. It is then not asked while other nodes live. Its connection stays open: the node may only be busy.
const SILENCE: Duration = Duration::from_millis(600);
/// How often the link checks for silence, and pings a quiet node.
const LISTEN_INTERVAL: Duration = Duration::from_millis(200);
/// Concurrent attempts to connect to one node begin at least this far apart.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(200);
/// Frames handled at one wake-up.
const BATCH_MAX: usize = 256;

/// The connection to one node, made again whenever it is lost.
pub struct Link {
    /// The node.
    pub node: NodeInfo,
    /// The first address that other nodes have reported for this node, and the latest one that differs from both that
    /// and the configured address.
    reported: Mutex<(Option<String>, Option<String>)>,
    endpoint: Endpoint,
    state: Mutex<State>,
    /// Wakes `run` when the link is first wanted, or is closed.
    wanted: Notify,
    /// Signals that another node says that this node works; see `Link::vouch`.
    vouched: Notify,
    /// Wakes [`listen`], which sleeps while no reply is owed.
    called: Notify,
    /// The generation of the present connection, if there is one. Also sent after each failed attempt to connect.
    up: watch::Sender<Option<u64>>,
    next_request: AtomicU64,
    tenancy: Option<Arc<Tenancy>>,
}

struct State {
    live: Option<Live>,
    /// The unanswered requests, by their number.
    calls: BTreeMap<u64, PendingReply>,
    /// The number of connections so far, which tells one from the next.
    generation: u64,
    is_wanted: bool,
    closed: bool,
    /// Attempts to connect that failed since the last success.
    failures: u32,
    /// When the link began to try to connect.
    trying_since: Option<Instant>,
    /// The node is connected but sends nothing; see `SILENCE`.
    is_silent: bool,
    /// The last connection was lost, or the last attempt to connect failed.
    is_doubtful: bool,
    last_error: String,
}

#[derive(Clone)]
struct Live {
    id: ConnectionId,
    sender: FrameSender,
    connection: net::Connection,
}

struct PendingReply {
    expect: Expect,
    reply: oneshot::Sender<Reply>,
    /// The caller can ask another node instead.
    is_redirectable: bool,
}

impl Link {
    /// Notes the address that another node reports for this node. A change of that address means that the node has
    /// moved.
    pub fn learn_address(&self, address: &str) {
        let (first, moved) = &mut *self.reported.lock();
        let has_moved = first.get_or_insert_with(|| address.into()) != address && address != self.node.address;
        if has_moved && moved.as_deref() != Some(address) {
            tracing::info!(peer = self.node.name, address, "learned a node's new address");
            *moved = Some(address.into());
        }
    }

    /// A link that connects when it is first wanted.
    pub fn spawn(node: NodeInfo, endpoint: Endpoint, dispatcher: Arc<Dispatcher>) -> Arc<Link> {
        let link = Arc::new(Link {
            node,
            reported: Mutex::default(),
            endpoint,
            state: Mutex::new(State {
                live: None,
                calls: BTreeMap::new(),
                generation: 0,
                is_wanted: false,
                closed: false,
                failures: 0,
                trying_since: None,
                is_silent: false,
                is_doubtful: false,
                last_error: "not connected yet".into(),
            }),
            wanted: Notify::new(),
            vouched: Notify::new(),
            called: Notify::new(),
            up: watch::channel(None).0,
            next_request: AtomicU64::new(1),
            tenancy: dispatcher.tenancy.clone(),
        });
        tokio::spawn(run(link.clone(), dispatcher));
        link
    }

    /// False if the node could not be reached, or not yet in a time that should have sufficed, or its connection was
    /// lost, or it is silent.
    pub fn may_be_up(&self) -> bool {
        let state = self.state.lock();
        let patient = || {
            state
                .trying_since
                .is_none_or(|since| since.elapsed() < CONNECT_PATIENCE)
        };
        if state.live.is_some() {
            !state.is_silent
        } else {
            !state.is_doubtful && patient()
        }
    }

    /// The present connection.
    pub fn connection(&self) -> Option<ConnectionId> {
        self.state.lock().live.as_ref().map(|live| live.id)
    }

    /// How long an answer takes on the present connection.
    pub fn rtt(&self) -> Option<Duration> {
        self.state.lock().live.as_ref().map(|live| live.connection.rtt())
    }

    /// Connects if not connected.
    pub fn want(&self) {
        let mut state = self.state.lock();
        if !state.is_wanted {
            state.is_wanted = true;
            state.trying_since = Some(Instant::now());
            drop(state);
            self.wanted.notify_one();
        }
    }

    /// Starts a new attempt to connect without waiting for the last one, because another node says that this node
    /// works.
    pub fn vouch(&self) {
        let state = self.state.lock();
        if state.is_wanted && state.live.is_none() {
            drop(state);
            self.vouched.notify_one();
        }
    }

    /// Ends the link for good.
    pub fn close(&self) {
        let mut state = self.state.lock();
        state.closed = true;
        let live = state.live.take();
        state.calls.clear();
        drop(state);
        if let Some(live) = live {
            live.connection.close("closed");
        }
        self.wanted.notify_one();
        self.up.send_replace(None);
    }

    /// Waits for a connection. Gives up at `until`, after `CONNECT_PATIENCE`, or when an attempt fails.
    pub async fn connected(&self, until: Instant) -> Result<(), NoReply> {
        self.want();
        let mut up = self.up.subscribe();
        let failures = self.state.lock().failures;
        let wait = async {
            loop {
                if up.borrow_and_update().is_some() {
                    return Ok(());
                }

                // `up` also signals each failed attempt, so that no caller waits for a dead node while others live.
                if up.changed().await.is_err() || self.state.lock().failures > failures {
                    return Err(self.not_connected());
                }
            }
        };
        let until = until.min(Instant::now() + CONNECT_PATIENCE);
        match tokio::time::timeout_at(until.into(), wait).await {
            Ok(result) => result,
            Err(_) => Err(self.not_connected()),
        }
    }

    /// Sends a request and waits for its reply, at most until `until`.
    pub fn call(&self, body: Request, expect: Expect, until: Instant) -> BoxFuture<'_, Result<Reply, NoReply>> {
        Box::pin(async move {
            if self.connection().is_none() {
                self.connected(until).await?;
            }
            let request = self.next_request.fetch_add(1, Ordering::Relaxed);
            let (op, group) = about(&body);
            let span = tracing::debug_span!("call", peer = self.node.name, request, op, group);
            let is_redirectable = !matches!(body, Request::Operate(_) | Request::Status);
            let frame = encode_to_node(&ToNode { request, body });

            let (reply, answered) = oneshot::channel();
            let sender = {
                let mut state = self.state.lock();
                let Some(live) = &state.live else {
                    drop(state);
                    return Err(self.not_connected());
                };
                let sender = live.sender.clone();
                state.calls.insert(
                    request,
                    PendingReply {
                        expect,
                        reply,
                        is_redirectable,
                    },
                );
                self.called.notify_one();
                sender
            };

            let _withdraw = Withdraw { link: self, request };
            let answer = async {
                send(&sender, frame)
                    .await
                    .map_err(|error| NoReply::NotSent(error.to_string()))?;
                answered
                    .await
                    .map_err(|_| NoReply::Lost("the connection was lost".into()))
            };
            match tokio::time::timeout_at(until.into(), answer).instrument(span).await {
                Ok(result) => result,
                Err(_) => Err(NoReply::Lost("no answer in time".into())),
            }
        })
    }

    /// Sends a request without waiting; only the dispatcher gets the reply. False if there is no connection, or the
    /// send queue is full.
    pub fn post(&self, body: Request, expect: Expect) -> bool {
        let request = self.next_request.fetch_add(1, Ordering::Relaxed);
        let frame = encode_to_node(&ToNode { request, body });
        let mut state = self.state.lock();
        let Some(live) = &state.live else { return false };
        let is_sent = live.sender.try_send(frame).is_ok();
        if is_sent {
            state.calls.insert(
                request,
                PendingReply {
                    expect,
                    reply: oneshot::channel().0,
                    is_redirectable: false,
                },
            );
            self.called.notify_one();
        }
        is_sent
    }

    fn not_connected(&self) -> NoReply {
        NoReply::NotSent(format!("node {}: {}", self.node.name, self.state.lock().last_error))
    }
}

/// A request's kind and group, for the log.
fn about(request: &Request) -> (&'static str, Option<u16>) {
    match request {
        Request::OpenSession { group, .. } => ("open session", Some(group.0)),
        Request::CloseSession { group, .. } => ("close session", Some(group.0)),
        Request::Subscribe { group, .. } => ("subscribe", Some(group.0)),
        Request::Update { group, .. } => ("update", Some(group.0)),
        Request::Read { group, .. } => ("read", Some(group.0)),
        Request::Operate(_) => ("operate", None),
        Request::KeepAlive { .. }
        | Request::Open(_)
        | Request::Holding(_)
        | Request::Traffic { .. }
        | Request::ReportWriters(_)
        | Request::ReportReads(_)
        | Request::Writers { .. }
        | Request::Status
        | Request::Members
        | Request::Introduce(_)
        | Request::Key { .. }
        | Request::MakeRoom { .. } => ("ask", None),
    }
}

async fn send(sender: &FrameSender, frame: Bytes) -> net::Result<()> {
    match sender.try_send(frame) {
        Ok(()) => Ok(()),
        Err(TrySendError::Full(frame)) => sender.send(frame).await,
        Err(TrySendError::TooLong) => Err(net::Error::Encode("the request exceeds the frame limit".into())),
        Err(TrySendError::Closed) => Err(net::Error::Lost("closed".into())),
    }
}

/// Forgets a request when its caller stops waiting.
struct Withdraw<'a> {
    link: &'a Link,
    request: u64,
}

impl Drop for Withdraw<'_> {
    fn drop(&mut self) {
        self.link.state.lock().calls.remove(&self.request);
    }
}

/// The link's task: connects, serves the connection and reconnects, until the link is closed or a tenant's access ends.
async fn run(link: Arc<Link>, dispatcher: Arc<Dispatcher>) {
    let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
    loop {
        let (closed, is_wanted) = {
            let state = link.state.lock();
            (state.closed, state.is_wanted)
        };
        if closed || link.tenancy.as_ref().is_some_and(|tenancy| tenancy.check().is_err()) {
            return;
        }
        if !is_wanted {
            link.wanted.notified().await;
            continue;
        }

        match connect_soon(&link).await {
            Ok((sender, receiver, connection)) => {
                let begun = Instant::now();
                serve(&link, &dispatcher, sender, receiver, connection).await;
                if begun.elapsed() >= LASTING {
                    backoff.reset();
                    continue;
                }
                // A node refuses a client only after the handshake, so a short connection counts as a failure.
            }
            Err(error) => link.become_unreachable(&error),
        }
        let _slept_or_vouched = tokio::time::timeout(backoff.next_full_pause(), link.vouched.notified()).await;
    }
}

type Channel = (FrameSender, FrameReceiver, net::Connection);

/// Makes one attempt to connect, and a concurrent one whenever another node says that this node works. A new attempt is
/// faster, because a handshake whose first datagrams met a dead node repeats them only at growing intervals.
async fn connect_soon(link: &Arc<Link>) -> net::Result<Channel> {
    let mut attempts = JoinSet::new();
    attempts.spawn(connect(link.clone()));
    let mut newest = Instant::now();
    loop {
        tokio::select! {
            ended = attempts.join_next() => match ended {
                Some(Ok(Err(_))) if !attempts.is_empty() => {}
                Some(Ok(result)) => return result,
                Some(Err(_)) | None => return Err(net::Error::Lost("the connection attempt was cancelled".into())),
            },
            () = link.vouched.notified() => {
                if newest.elapsed() >= ATTEMPT_INTERVAL {
                    let attempt = tokio::time::timeout(CONNECT_PATIENCE, connect(link.clone()));
                    let too_long = net::Error::Lost("no answer to another attempt to connect".into());
                    attempts.spawn(async move { attempt.await.unwrap_or(Err(too_long)) });
                    newest = Instant::now();
                }
            }
        }
    }
}

/// Opens a channel to the node. A tenant's client also introduces itself.
async fn connect(link: Arc<Link>) -> net::Result<Channel> {
    // If the node has moved, the configured address is still tried too: it may be this machine's own route to the node.
    let moved = link.reported.lock().1.clone().map(|address| NodeInfo {
        address,
        ..link.node.clone()
    });
    let attempts = Vec::from_iter(
        [&link.node]
            .into_iter()
            .chain(&moved)
            .map(|node| Box::pin(open_channel(&link.endpoint, node))),
    );
    let (sender, mut receiver, connection) = futures::future::select_ok(attempts).await?.0;
    if let Some(tenancy) = &link.tenancy
        && let Err(denial) = tenancy.learn(introduce(tenancy.introduction, &sender, &mut receiver).await?)
    {
        connection.close("denied");
        return Err(net::Error::Refused(denial.to_string()));
    }
    Ok((sender, receiver, connection))
}

pub(crate) async fn open_channel(
    endpoint: &Endpoint,
    NodeInfo { address, name, .. }: &NodeInfo,
) -> net::Result<Channel> {
    let connection = endpoint.dial(address, name).await?;
    let version = u8::try_from(CLIENT_PROTOCOL_VERSION).unwrap_or(u8::MAX);
    let (sender, receiver) = connection.open(ChannelKind::new(CLIENT_CHANNEL_KIND, version)).await?;
    Ok((sender, receiver, connection))
}

/// Handles one connection until it ends.
async fn serve(
    link: &Arc<Link>,
    dispatcher: &Arc<Dispatcher>,
    sender: FrameSender,
    mut receiver: FrameReceiver,
    connection: net::Connection,
) {
    let Some(id) = link.become_live(sender, connection.clone()) else {
        connection.close("closed");
        return;
    };
    dispatcher.handle_connected(link, id);
    let why = tokio::select! {
        biased;
        why = receive(link, dispatcher, id, &mut receiver, connection.dialect()) => why,
        never = listen(link, dispatcher, &connection) => match never {},
    };
    connection.close("done");
    link.become_lost(&why);
    dispatcher.session.handle_lost(id, now_ms());
}

/// Handles incoming frames until the channel ends, and returns the reason for the end.
async fn receive(
    link: &Arc<Link>,
    dispatcher: &Arc<Dispatcher>,
    id: ConnectionId,
    receiver: &mut FrameReceiver,
    dialect: u16,
) -> String {
    let mut frames = Vec::with_capacity(BATCH_MAX);
    // The node's first report of levels precedes all replies.
    let mut has_unknown_levels = false;
    loop {
        match receiver.recv_many(&mut frames, BATCH_MAX).await {
            Ok(0) => return "the node closed the channel".to_owned(),
            Ok(_) => {}
            Err(error) => return error.to_string(),
        }
        let mut bad = None;
        for frame in frames.drain(..) {
            match decode_to_client(&frame) {
                // No update is sent without a session. Commands that only look, such as `status`, go on working.
                Ok(ToClient::Reply {
                    request,
                    body: Reply::Session(_),
                }) if has_unknown_levels => {
                    link.complete(dispatcher, id, request, Reply::Invalid(UNFINISHED_UPGRADE.into()));
                }
                Ok(ToClient::Reply { request, body }) => link.complete(dispatcher, id, request, body),
                Ok(ToClient::Event(event)) => dispatcher.handle_event(link, id, &event),
                Ok(ToClient::Levels(levels)) => {
                    has_unknown_levels = serves_unknown_levels(dialect, &levels);
                    dispatcher.session.handle_levels(&levels);
                }
                Ok(ToClient::Generations(generations)) => dispatcher.handle_generations(id, &generations),
                Ok(ToClient::Vouchers(vouchers)) => {
                    link.tenancy.iter().for_each(|tenancy| tenancy.add_vouchers(&vouchers))
                }
                Err(error) => bad = Some(error.to_string()),
            }
        }
        if let Some(error) = bad {
            return error;
        }
    }
}

/// Whether a node would execute this client's requests at levels that the client no longer knows. A node of this release
/// refuses that itself. A single group says nothing, because a replica that is still joining reports the first level.
fn serves_unknown_levels(dialect: u16, levels: &[(GroupId, Level)]) -> bool {
    let highest = levels.iter().map(|(_, level)| *level).max();
    dialect < net::NEWEST_DIALECT && highest.is_some_and(|highest| highest < Level::PREVIOUS)
}

/// Notices a node that is silent while calls are under way. Never ends.
async fn listen(link: &Arc<Link>, dispatcher: &Arc<Dispatcher>, connection: &net::Connection) -> Infallible {
    // `heard` changes whenever anything arrives from the node, and `since` is the start of its present silence.
    let (mut heard, mut since) = (connection.heard(), Instant::now());
    let mut ticks = tokio::time::interval(LISTEN_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        // The task sleeps until the next call, because timers are most of what an idle mount costs its machine.
        if !link.has_calls() && !link.state.lock().is_silent {
            link.called.notified().await;
            (heard, since) = (connection.heard(), Instant::now());
            ticks.reset();
        }

        let asleep = Instant::now();
        ticks.tick().await;
        let now = connection.heard();
        // If this process was suspended, the silence says nothing about the node.
        let is_owed = link.has_calls() && asleep.elapsed() < 2 * LISTEN_INTERVAL;
        if now != heard {
            (heard, since) = (now, Instant::now());
            link.note_silence(false);
        } else if !is_owed {
            since = Instant::now();
        } else if since.elapsed() >= SILENCE + 4 * connection.rtt() {
            link.note_silence(true);

            // Calls that have no other node to go to return here, and get the same time again.
            since = Instant::now();
        } else {
            // A node that is only slow with a reply answers the ping, and so does not count as silent.
            dispatcher.ping(link);
        }
    }
}

impl Link {
    fn become_live(&self, sender: FrameSender, connection: net::Connection) -> Option<ConnectionId> {
        let mut state = self.state.lock();
        if state.closed {
            return None;
        }
        state.generation += 1;
        state.failures = 0;
        (state.is_silent, state.is_doubtful) = (false, false);
        let generation = state.generation;
        let id = ConnectionId {
            node: self.node.number,
            generation,
        };
        state.live = Some(Live { id, sender, connection });
        drop(state);
        self.up.send_replace(Some(generation));
        tracing::info!(peer = self.node.name, "connected");
        Some(id)
    }

    fn has_calls(&self) -> bool {
        !self.state.lock().calls.is_empty()
    }

    /// When the node falls silent, its calls are dropped, which wakes their callers to try other nodes. Posted requests
    /// stay, because nothing would repeat them on this connection, and so do requests that only this node can answer.
    fn note_silence(&self, is_silent: bool) {
        let mut state = self.state.lock();
        let mut calls = BTreeMap::new();
        if is_silent {
            (state.calls, calls) = std::mem::take(&mut state.calls)
                .into_iter()
                .partition(|(_, call)| !call.is_redirectable);
        }
        let is_news = std::mem::replace(&mut state.is_silent, is_silent) != is_silent;
        drop(state);
        if is_news && is_silent {
            tracing::info!(
                peer = self.node.name,
                calls = calls.len(),
                "the node is not responding; its requests go to other nodes"
            );
        } else if is_news {
            tracing::info!(peer = self.node.name, "the node answers again");
        }
    }

    fn become_lost(&self, why: &str) {
        let mut state = self.state.lock();
        state.live = None;
        state.trying_since = Some(Instant::now());
        state.is_doubtful = true;
        state.last_error = why.to_owned();
        // Dropping the calls tells their callers.
        let calls = std::mem::take(&mut state.calls);
        drop(state);
        self.up.send_replace(None);
        tracing::info!(peer = self.node.name, why, calls = calls.len(), "connection lost");
    }

    fn become_unreachable(&self, error: &net::Error) {
        let mut state = self.state.lock();
        state.failures = state.failures.saturating_add(1);
        state.is_doubtful = true;
        state.last_error = error.to_string();
        let first = state.failures == 1;
        drop(state);
        self.up.send_replace(None);
        if first {
            tracing::warn!(peer = self.node.name, %error, "cannot connect; check that the node runs and that UDP reaches it");
        }
    }

    fn complete(&self, dispatcher: &Arc<Dispatcher>, id: ConnectionId, request: u64, reply: Reply) {
        let call = self.state.lock().calls.remove(&request);

        // If the caller has given up, the reply is dropped: the session needs nothing from it.
        if let Some(PendingReply {
            expect, reply: caller, ..
        }) = call
        {
            let _ = caller.send(dispatcher.handle_reply(id, expect, reply));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn previous_release_is_refused_only_if_none_of_its_groups_has_its_level() {
        let at = |levels: &[u16]| Vec::from_iter((0..).map(GroupId).zip(levels.iter().copied().map(Level)));
        assert!(serves_unknown_levels(net::PREVIOUS_DIALECT, &at(&[7, 1])));
        assert!(!serves_unknown_levels(net::PREVIOUS_DIALECT, &at(&[8, 1])));
        assert!(!serves_unknown_levels(net::PREVIOUS_DIALECT, &at(&[])));
        assert!(!serves_unknown_levels(net::NEWEST_DIALECT, &at(&[7, 1])));
    }
}
