//! A channel to one node that is kept alive. Sending never blocks; what cannot be sent is dropped and counted.
//!
//! A link has one ordered *channel* for small messages, and *lanes* for bulk data: further streams of the same
//! connection, each with its own order, which yield to the channel. A connection's *dialect* is the protocol version
//! that its ends have agreed on.

use std::{
    collections::VecDeque,
    future::poll_fn,
    hash::{BuildHasher, RandomState},
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::Poll,
    time::{Duration, Instant},
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};

use crate::{
    ChannelKind, Connection, Endpoint, Error, FrameReceiver, FrameSender, Incoming, PeerName, Result,
    channel::OfferError,
    line_meter::{LineMeter, LineUse, SAMPLE_INTERVAL},
};

/// The number of lanes in each direction. Keys that differ by a multiple of this number share a lane.
const LANES: usize = 16;
/// Why a link has no connection to a peer below its [required dialect](PeerLink::require_dialect). Both ends show it.
const OUTDATED: &str = "the cluster's upgrade is finished, and one of the two nodes still runs the previous release of \
                        globalfs: restart it with the new one";

/// How a [`PeerLink`] behaves.
#[derive(Clone, Debug)]
pub struct LinkConfig {
    /// Frames kept while there is no connection; the oldest are dropped. Default 1,024.
    pub backlog_frames_max: usize,
    /// Bytes kept while there is no connection; the oldest are dropped. Default 4 MiB.
    pub backlog_bytes_max: usize,
    /// Timeout of an attempt to connect. After a cut, a new attempt is faster than the old one's next retransmission.
    /// Default 2 s.
    pub connect_timeout: Duration,
    /// First pause between attempts to connect. Default 50 ms.
    pub pause_min: Duration,
    /// Longest pause between attempts. Default 1 s.
    pub pause_max: Duration,
}

impl Default for LinkConfig {
    fn default() -> Self {
        LinkConfig {
            backlog_frames_max: 1024,
            backlog_bytes_max: 4 << 20,
            connect_timeout: Duration::from_secs(2),
            pause_min: Duration::from_millis(50),
            pause_max: Duration::from_secs(1),
        }
    }
}

/// State of a link, for status displays and metrics.
#[derive(Clone, Debug, Default)]
pub struct LinkStatus {
    /// When the current connection was established.
    pub connected_since: Option<Instant>,
    /// Estimate of the round trip, if connected.
    pub rtt: Option<Duration>,
    /// The dialect of the connection, if there is one; see [`Connection::dialect`].
    pub dialect: Option<u16>,
    /// The connection's recent rate and loss, in the direction to the peer.
    pub line: Option<LineUse>,
    /// Connections established so far.
    pub connects: u64,
    /// Frames dropped because there was no connection or the peer was too slow.
    pub dropped: u64,
    /// Frames and bytes waiting.
    pub queued: (usize, usize),
    /// Why the link is not connected.
    pub last_error: Option<String>,
}

/// A link to one node, in both directions, over one connection at a time. Dropping it closes the connection.
///
/// Either it dials ([`PeerLink::dial`]) or it is fed with channels that the other side opened
/// ([`PeerLink::passive`], [`PeerLink::attach`]). One connection for both directions needs fewer datagrams than
/// two: let the smaller name dial.
///
/// Within one connection frames arrive in order and complete. When it is lost, frames may be lost, or arrive
/// after the next connection's first; none is ever doubled. The protocol above sends again.
///
/// Bulk goes in *lanes* ([`PeerLink::send_bulk`]). Each keeps its own order, takes turns with the others, and yields to
/// the frames of [`PeerLink::send`].
#[derive(Debug)]
pub struct PeerLink {
    shared: Arc<LinkInner>,
    /// Ends the task when dropped.
    _alive: watch::Sender<()>,
}

/// Frames that arrive on a [`PeerLink`], across connections.
#[derive(Debug)]
pub struct LinkReceiver {
    shared: Arc<LinkInner>,
    /// The channel and the lanes of the newest connection.
    streams: Vec<FrameReceiver>,
    ended: watch::Receiver<()>,
}

#[derive(Debug)]
struct LinkInner {
    node: String,
    config: LinkConfig,
    state: Mutex<State>,
    dropped: AtomicU64,
    /// Wakes the [`LinkReceiver`] for a new connection or lane.
    next: Notify,
    /// Lanes are opened from any thread.
    runtime: Handle,
    /// Interrupts an attempt to connect, or the pause after one, to start a new attempt.
    redial: Notify,
}

#[derive(Debug, Default)]
struct State {
    current: Option<(FrameSender, Connection)>,
    /// The lanes of the current connection. Each is opened at its first use.
    lanes: [Option<FrameSender>; LANES],
    meter: LineMeter,
    /// The frames that wait for a connection, the oldest first.
    backlog: VecDeque<Bytes>,
    backlog_bytes: usize,
    /// When the current connection was established.
    since: Option<Instant>,
    connects: u64,
    last_error: Option<String>,
    /// The newest connection's channel and lanes, until the [`LinkReceiver`] takes them.
    receivers: Vec<FrameReceiver>,
    /// There is no [`LinkReceiver`] any more.
    unread: bool,
    /// See [`PeerLink::require_dialect`].
    dialect_min: u16,
}

impl PeerLink {
    /// A link that dials `address` (`host:port`), expects `node` there and opens a channel of `kind`.
    pub fn dial(
        endpoint: &Endpoint,
        address: impl Into<String>,
        node: impl Into<String>,
        kind: ChannelKind,
        config: LinkConfig,
    ) -> (PeerLink, LinkReceiver) {
        let (link, receiver, ended) = PeerLink::new(node.into(), config);
        tokio::spawn(run(link.shared.clone(), endpoint.clone(), address.into(), kind, ended));
        (link, receiver)
    }

    /// A link whose connections are opened by the other side; see [`PeerLink::attach`].
    pub fn passive(node: impl Into<String>, config: LinkConfig) -> (PeerLink, LinkReceiver) {
        let (link, receiver, _) = PeerLink::new(node.into(), config);
        (link, receiver)
    }

    /// Takes over a channel opened by the peer, in place of the one before. False, and the connection is
    /// closed, if the peer is not this link's node, or lacks the required dialect.
    pub fn attach(&self, incoming: Incoming) -> bool {
        let Incoming {
            peer,
            sender,
            receiver,
            connection,
            ..
        } = incoming;
        if peer != PeerName::node(&self.shared.node) {
            tracing::warn!(
                peer = self.shared.node,
                found = %peer,
                "refused a channel from an unexpected peer; check the nodes' names and certificates"
            );
            connection.close("unexpected node identity");
            return false;
        }
        if self.shared.become_connected(sender, receiver, &connection).is_err() {
            return false;
        }
        let (shared, mut ended) = (self.shared.clone(), self._alive.subscribe());
        tokio::spawn(async move {
            tokio::select! {
                error = shared.attend(&connection) => shared.become_disconnected(&connection, &error),
                _ = ended.changed() => connection.close("link dropped"),
            }
        });
        true
    }

    /// Sends a frame, or keeps it until there is a connection. Never blocks. False if a frame was dropped: this
    /// one because the queue is full, or, without a connection, the oldest in favour of this one.
    pub fn send(&self, frame: Bytes) -> bool {
        self.send_in(None, frame)
    }

    /// As [`PeerLink::send`], but in order only with the frames of the same key.
    pub fn send_bulk(&self, key: usize, frame: Bytes) -> bool {
        self.send_in(Some(key % LANES), frame)
    }

    fn send_in(&self, lane: Option<usize>, frame: Bytes) -> bool {
        let mut state = self.shared.state.lock();
        let State { current, lanes, .. } = &mut *state;
        let sender = current.as_ref().map(|(channel, connection)| match lane {
            Some(lane) => &*lanes[lane].get_or_insert_with(|| {
                let _inside = self.shared.runtime.enter();
                connection.open_lane()
            }),
            None => channel,
        });
        let frame = match sender {
            None => frame,
            Some(sender) => match sender.offer(frame) {
                Ok(()) => return true,
                // The connection's end has not been noticed yet.
                Err(OfferError::Closed(frame)) => frame,
                Err(OfferError::Full(_) | OfferError::TooLong) => {
                    self.shared.dropped.fetch_add(1, Ordering::Relaxed);
                    return false;
                }
            },
        };
        let dropped = state.keep(frame, &self.shared.config);
        self.shared.dropped.fetch_add(dropped, Ordering::Relaxed);
        dropped == 0
    }

    /// Makes a disconnected dialling link try again at once. Call it when the peer is known to be back: an attempt that
    /// began while it was down would go on for seconds.
    pub fn redial(&self) {
        self.shared.redial.notify_waiters();
    }

    /// Ends the connection if its dialect is below this one, and takes no such connection from now on.
    pub fn require_dialect(&self, dialect: u16) {
        let mut state = self.shared.state.lock();
        state.dialect_min = state.dialect_min.max(dialect);
        if let Some((_, connection)) = &state.current
            && connection.dialect() < dialect
        {
            connection.refuse(OUTDATED);
        }
    }

    /// The node at the other end.
    pub fn node(&self) -> &str {
        &self.shared.node
    }

    /// Whether there is a connection now.
    pub fn is_connected(&self) -> bool {
        self.shared.state.lock().current.is_some()
    }

    /// State and counters.
    pub fn status(&self) -> LinkStatus {
        let state = self.shared.state.lock();
        LinkStatus {
            connected_since: state.since,
            rtt: state.current.as_ref().map(|(_, connection)| connection.rtt()),
            dialect: state.current.as_ref().map(|(_, connection)| connection.dialect()),
            line: state.meter.recent(),
            connects: state.connects,
            dropped: self.shared.dropped.load(Ordering::Relaxed),
            queued: match &state.current {
                Some((sender, _)) => {
                    let lanes = state.lanes.iter().flatten().map(FrameSender::queued);
                    lanes.fold(sender.queued(), |all, lane| (all.0 + lane.0, all.1 + lane.1))
                }
                None => (state.backlog.len(), state.backlog_bytes),
            },
            last_error: state.last_error.clone(),
        }
    }

    fn new(node: String, config: LinkConfig) -> (PeerLink, LinkReceiver, watch::Receiver<()>) {
        let (alive, ended) = watch::channel(());
        let (state, dropped, next, redial) = (Mutex::default(), AtomicU64::new(0), Notify::new(), Notify::new());
        let shared = Arc::new(LinkInner {
            node,
            config,
            state,
            dropped,
            next,
            redial,
            runtime: Handle::current(),
        });
        let receiver = LinkReceiver {
            shared: shared.clone(),
            streams: Vec::new(),
            ended: ended.clone(),
        };
        (PeerLink { shared, _alive: alive }, receiver, ended)
    }
}

impl LinkReceiver {
    /// Waits for at least one frame and appends what is there, up to `count_max`; returns how many, 0 when the
    /// link has been dropped. Safe to cancel.
    pub async fn recv_many(&mut self, frames: &mut Vec<Bytes>, count_max: usize) -> usize {
        loop {
            let before = frames.len();
            // All streams are polled, so that none starves the others. A stream that has ended or failed is dropped.
            let received = poll_fn(|context| {
                self.streams.retain_mut(|stream| {
                    let room = count_max - (frames.len() - before);
                    match (room > 0).then(|| pin!(stream.recv_many(frames, room)).poll(context)) {
                        Some(Poll::Ready(Err(error))) => {
                            tracing::debug!(peer = self.shared.node, %error, "link interrupted");
                            false
                        }
                        polled => !matches!(polled, Some(Poll::Ready(Ok(0)))),
                    }
                });
                if frames.len() > before {
                    Poll::Ready(())
                } else {
                    Poll::Pending
                }
            });
            tokio::select! {
                biased;
                () = self.shared.next.notified() => self.streams.append(&mut self.shared.state.lock().receivers),
                () = received => {
                    // The first streams may have taken all the room, so another stream is first next time.
                    if frames.len() - before == count_max {
                        self.streams.rotate_left(1);
                    }
                    return frames.len() - before;
                }
                _ = self.ended.changed() => return 0,
            }
        }
    }

    /// The next frame; `None` when the link has been dropped. Safe to cancel.
    pub async fn recv(&mut self) -> Option<Bytes> {
        let mut frames = Vec::with_capacity(1);
        self.recv_many(&mut frames, 1).await;
        frames.pop()
    }
}

impl Drop for LinkReceiver {
    fn drop(&mut self) {
        // Unread frames would fill the peer's queue: tell it to stop instead.
        let mut state = self.shared.state.lock();
        state.unread = true;
        state.receivers.clear();
    }
}

impl LinkInner {
    fn become_connected(&self, sender: FrameSender, receiver: FrameReceiver, connection: &Connection) -> Result<()> {
        let mut state = self.state.lock();
        if connection.dialect() < state.dialect_min {
            state.last_error = Some(OUTDATED.into());
            connection.refuse(OUTDATED);
            return Err(Error::Refused(OUTDATED.into()));
        }

        state.backlog_bytes = 0;
        for frame in std::mem::take(&mut state.backlog) {
            if sender.try_send(frame).is_err() {
                self.dropped.fetch_add(1, Ordering::Relaxed);
            }
        }
        state.since = Some(Instant::now());
        state.connects += 1;
        state.last_error = None;
        state.receivers = Vec::from_iter((!state.unread).then_some(receiver));
        (state.lanes, state.meter) = Default::default();
        let previous = state.current.replace((sender, connection.clone()));
        drop(state);
        if let Some((_, previous)) = previous {
            previous.close("replaced by a newer connection");
        }
        self.next.notify_one();
        tracing::info!(peer = self.node, address = %connection.remote_address(), "link connected");
        Ok(())
    }

    /// Takes the peer's lanes and measures the line, until the connection is gone.
    async fn attend(&self, connection: &Connection) -> Error {
        connection.allow_lanes(LANES as u32);
        let mut samples = tokio::time::interval(SAMPLE_INTERVAL);
        loop {
            let lane = tokio::select! {
                lane = connection.accept_lane() => match lane {
                    Ok(lane) => Some(lane),
                    Err(error) => return error,
                },
                _ = samples.tick() => None,
            };
            let mut state = self.state.lock();
            match lane {
                // This connection is no longer the one in use.
                _ if state
                    .current
                    .as_ref()
                    .is_none_or(|(_, current)| !current.is_same(connection)) => {}
                None => state.meter.sample(Instant::now(), &connection.stats()),
                Some(_) if state.unread => {}
                Some(lane) => {
                    state.receivers.push(lane);
                    self.next.notify_one();
                }
            }
        }
    }

    fn become_disconnected(&self, connection: &Connection, error: &Error) {
        let mut state = self.state.lock();
        // An older connection's end does not concern the one in use.
        if state
            .current
            .as_ref()
            .is_some_and(|(_, current)| current.is_same(connection))
        {
            (state.current, state.lanes, state.meter) = Default::default();
            state.since = None;
            state.last_error = Some(error.to_string());
            drop(state);
            tracing::info!(peer = self.node, %error, "link lost");
        }
    }
}

impl State {
    /// Keeps a frame for later; returns how many were dropped for it.
    fn keep(&mut self, frame: Bytes, config: &LinkConfig) -> u64 {
        self.backlog_bytes += frame.len();
        self.backlog.push_back(frame);
        let mut dropped = 0;
        while self.backlog.len() > config.backlog_frames_max || self.backlog_bytes > config.backlog_bytes_max {
            let Some(oldest) = self.backlog.pop_front() else { break };
            self.backlog_bytes -= oldest.len();
            dropped += 1;
        }
        dropped
    }
}

/// A connection that has lasted this long was not refused, and resets the backoff.
const STABLE_AFTER: Duration = Duration::from_secs(5);

/// The task of a dialling link.
async fn run(
    shared: Arc<LinkInner>,
    endpoint: Endpoint,
    address: String,
    kind: ChannelKind,
    mut ended: watch::Receiver<()>,
) {
    let seed = RandomState::new().hash_one(&address);
    let mut failures = 0u32;
    loop {
        let error = tokio::select! {
            result = establish(&shared, &endpoint, &address, kind) => match result {
                Ok(connection) => {
                    let begun = Instant::now();
                    let error = tokio::select! {
                        error = shared.attend(&connection) => error,
                        _ = ended.changed() => return connection.close("link dropped"),
                    };
                    // A refusal arrives only after connecting, so a short-lived connection counts as a failure.
                    if begun.elapsed() >= STABLE_AFTER {
                        failures = 0;
                    }
                    shared.become_disconnected(&connection, &error);
                    error
                }
                Err(error) => error,
            },
            () = shared.redial.notified() => continue,
            _ = ended.changed() => return,
        };
        failures += 1;
        if failures == 1 || failures.is_power_of_two() {
            tracing::debug!(peer = shared.node, %error, failures, "link not connected");
        }
        shared.state.lock().last_error = Some(error.to_string());
        let pause = pause(&shared.config, failures, seed);
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = shared.redial.notified() => {}
            _ = ended.changed() => return,
        }
    }
}

async fn establish(shared: &LinkInner, endpoint: &Endpoint, address: &str, kind: ChannelKind) -> Result<Connection> {
    let addresses = endpoint.resolve(address).await?;
    let timeout = shared.config.connect_timeout;
    let late = |_| {
        let problem = format!("no answer within {timeout:?}");
        Error::Connect {
            node: shared.node.clone(),
            address: addresses[0],
            problem,
        }
    };
    let connection = tokio::time::timeout(timeout, endpoint.connect_any(&addresses, &shared.node))
        .await
        .map_err(late)??;
    // The peer has answered, so it is up, however distant: the next round trips get a fresh timeout.
    let open = async {
        let (sender, mut receiver) = connection.open(kind).await?;
        // Only the acceptor's answer shows that it accepts our certificate.
        receiver.established().await?;
        Ok::<_, Error>((sender, receiver))
    };
    let (sender, receiver) = tokio::time::timeout(timeout, open).await.map_err(late)??;
    shared.become_connected(sender, receiver, &connection)?;
    Ok(connection)
}

/// Doubles with each failure; half of it is random, so that peers do not return in step.
fn pause(config: &LinkConfig, failures: u32, seed: u64) -> Duration {
    let doubled = config
        .pause_min
        .saturating_mul(1 << (failures - 1).min(16))
        .min(config.pause_max);
    let chance = (crate::mix(seed.wrapping_add(failures.into())) >> 11) as f64 / (1u64 << 53) as f64;
    doubled.mul_f64(0.5 + 0.5 * chance)
}
