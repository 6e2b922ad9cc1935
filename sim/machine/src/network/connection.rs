//! A simulated QUIC connection and its streams.
//!
//! Both ends live in one structure, and no packets are built. A write queues its data with an arrival time, and a timer
//! of the kernel then moves them to the reader, or tries again later if the route is down. Each end also sends
//! keep-alive probes. An end learns of a dead peer by its idle timeout, or by a reset if a new process listens at the
//! peer's address. There is no flow control, so a write never waits.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use net::Tuning;
use net::simulated::{
    self, ApplicationClose, Chain, ConnectionError, ConnectionStats, Dir, Pending, ReadError, Session, Side, Stream,
    VarInt, WriteError,
};
use parking_lot::Mutex;

use super::{RETRANSMISSION, Route, route, socket};
use crate::kernel::{self, Process};

/// The process at one end of a connection, with its address and its certificates.
#[derive(Debug)]
pub struct Party {
    pub process: Process,
    pub address: SocketAddr,
    pub chain: Chain,
}

/// The state that both sides share. The arrays are indexed by [`Side`].
#[derive(Debug)]
struct Connection {
    parties: [Party; 2],
    ends: [Mutex<End>; 2],
    tuning: Tuning,
}

/// One side's mutable state.
#[derive(Debug, Default)]
struct End {
    /// Why the connection has ended for this side. The first reason stays.
    closed: Option<ConnectionError>,
    /// When the last packet or acknowledgement arrived. The idle timeout counts from then.
    last_heard: Duration,
    stats: ConnectionStats,
    /// The streams that the peer has opened and this side has not yet accepted, indexed by [`Dir`]. Each has its
    /// outgoing pipe, then its incoming pipe.
    unaccepted: [VecDeque<[SharedPipe; 2]>; 2],
    /// The tasks that wait for a stream, for a reader to stop, or for the connection's end.
    waiters: Vec<Waker>,
}

type SharedPipe = Arc<Mutex<Pipe>>;

/// One direction of a stream. In its queues, `None` is the stream's end.
#[derive(Debug, Default)]
struct Pipe {
    /// The undelivered chunks, each with its earliest arrival. While there are any and the sender lives, a timer is
    /// set to deliver them.
    in_flight: VecDeque<(Duration, Option<Bytes>)>,
    /// The chunks that are delivered and not yet read.
    arrived: VecDeque<Option<Bytes>>,
    /// The stream's kind and its opposite pipe, until the first arrival makes the stream known to the peer.
    unannounced: Option<(Dir, SharedPipe)>,
    /// The stream is unidirectional. Such streams count as bulk data, which a congested line holds back.
    is_bulk: bool,
    /// The writer has learnt that the reader was dropped, so further writes fail.
    is_stopped: bool,
    reader: Option<Waker>,
}

/// A connection as one side sees it.
#[derive(Clone, Debug)]
struct Half {
    connection: Arc<Connection>,
    side: Side,
}

/// A [`Half`] that closes the connection when it is dropped.
#[derive(Debug)]
pub struct Handle(Half);

/// Connects two parties, the client first, and returns their handles in the same order.
pub fn establish(parties: [Party; 2], tuning: &Tuning) -> [Arc<Handle>; 2] {
    let connection = Arc::new(Connection {
        parties,
        ends: Default::default(),
        tuning: tuning.clone(),
    });
    [Side::Client, Side::Server].map(|side| {
        let half = Half {
            connection: connection.clone(),
            side,
        };
        half.end().lock().hear();
        half.clone().keep_alive();
        Arc::new(Handle(half))
    })
}

impl End {
    /// Records the arrival of a packet, which restarts the idle timeout.
    fn hear(&mut self) {
        self.last_heard = kernel::now();
        self.stats.udp_rx.datagrams += 1;
    }

    fn close(&mut self, reason: ConnectionError) {
        self.closed.get_or_insert(reason);
        self.wake();
    }

    fn wake(&mut self) {
        self.waiters.drain(..).for_each(Waker::wake);
    }

    /// Ready once the connection has ended. Until then, registers the task in `waiters`.
    fn poll_closed(&mut self, context: &Context<'_>) -> Poll<ConnectionError> {
        if let Some(reason) = &self.closed {
            return Poll::Ready(reason.clone());
        }
        // Not `will_wake`: it also compares the addresses of vtables, which differ between builds.
        if self.waiters.iter().all(|waker| waker.data() != context.waker().data()) {
            self.waiters.push(context.waker().clone());
        }
        Poll::Pending
    }
}

impl Half {
    fn party(&self) -> &Party {
        &self.connection.parties[self.side as usize]
    }

    fn end(&self) -> &Mutex<End> {
        &self.connection.ends[self.side as usize]
    }

    fn peer(&self) -> Half {
        Half {
            connection: self.connection.clone(),
            side: !self.side,
        }
    }

    /// The route from this side to the peer.
    fn route(&self) -> Route {
        route(self.party().process, self.peer().party().process)
    }

    fn is_live(&self) -> bool {
        self.party().process.ending().is_none() && self.end().lock().closed.is_none()
    }

    /// Probes the peer periodically for as long as this side lives, and closes this side after the idle timeout.
    fn keep_alive(self) {
        kernel::call_at(kernel::now() + self.connection.tuning.keep_alive, move || {
            if !self.is_live() {
                return;
            }
            if kernel::now() - self.end().lock().last_heard >= self.connection.tuning.idle_timeout {
                return self.end().lock().close(ConnectionError::TimedOut);
            }
            self.transmit();
            self.keep_alive();
        });
    }

    /// Simulates one packet and its acknowledgement, without delay. Returns whether the packet has arrived.
    fn transmit(&self) -> bool {
        let peer = self.peer();
        if !peer.is_live() {
            // A live process at the peer's address knows nothing of the connection, and answers with a reset.
            let own = self.party().process;
            let other = socket::process_at(peer.party().address).unwrap_or(peer.party().process);
            if route(own, other).is_open && route(other, own).is_open {
                let reason = peer.end().lock().closed.clone();
                // A peer that has closed the connection has sent its reason, which must arrive before the reset.
                let delay = if reason == Some(ConnectionError::LocallyClosed) {
                    3 * RETRANSMISSION
                } else {
                    self.route().line.delay
                };
                let half = self.clone();
                kernel::call_at(kernel::now() + delay, move || {
                    half.end().lock().close(ConnectionError::Reset)
                });
            }
            return false;
        }
        if !self.route().is_open {
            return false;
        }

        peer.end().lock().hear();
        if peer.route().is_open {
            self.end().lock().hear();
        }
        true
    }

    /// Queues a chunk, or with `None` the end of the stream.
    fn send(&self, shared: &SharedPipe, data: Option<Bytes>) {
        let arrival = kernel::now() + kernel::jittered(self.route().line.delay);
        let mut pipe = shared.lock();
        pipe.in_flight.push_back((arrival, data));
        // Behind earlier chunks no timer is needed: their delivery sets the next one.
        if pipe.in_flight.len() == 1 {
            self.deliver_at(arrival, shared);
        }
    }

    fn deliver_at(&self, time: Duration, shared: &SharedPipe) {
        let half = self.clone();
        let shared = shared.clone();
        kernel::call_at(time, move || half.deliver(&shared));
    }

    /// Moves the chunks that are due to the reader, or schedules a retransmission if they cannot arrive.
    fn deliver(&self, shared: &SharedPipe) {
        let now = kernel::now();
        let route = self.route();
        let mut pipe = shared.lock();
        let is_stalled = route.is_stalled || (pipe.is_bulk && route.line.is_bulk_stalled);

        // Data on the wire still arrive after their sender has died or closed, but are not retransmitted.
        let is_overdue = pipe
            .in_flight
            .front()
            .is_some_and(|(arrival, _)| now >= *arrival + RETRANSMISSION);
        if is_overdue && !self.is_live() {
            return;
        }
        if !self.transmit() || is_stalled {
            return self.deliver_at(now + RETRANSMISSION, shared);
        }

        let peer = self.peer();
        let mut receiver = peer.end().lock();
        let mut sender = self.end().lock();
        let due = pipe.in_flight.iter().take_while(|(arrival, _)| *arrival <= now).count();
        let Pipe { in_flight, arrived, .. } = &mut *pipe;
        for (_, data) in in_flight.drain(..due) {
            sender.stats.udp_tx.bytes += data.as_ref().map_or(0, Bytes::len) as u64;
            sender.stats.frame_tx.stream += 1;
            receiver.stats.frame_rx.stream += 1;
            arrived.push_back(data);
        }

        if let Some((direction, back)) = pipe.unannounced.take() {
            receiver.unaccepted[direction as usize].push_back([back, shared.clone()]);
            receiver.wake();
        }
        if let Some(reader) = pipe.reader.take() {
            reader.wake();
        }
        if let Some((arrival, _)) = pipe.in_flight.front() {
            self.deliver_at(*arrival, shared);
        }
    }

    /// Sends a control packet, which applies `effect` to the peer's end, or is lost if the route is down. Its delay
    /// exceeds any jitter, so it arrives after all data that are on the wire.
    fn signal(&self, effect: impl FnOnce(&mut End) + 'static) {
        let half = self.clone();
        kernel::call_at(kernel::now() + self.route().line.delay * 3 / 2, move || {
            if half.route().is_open {
                effect(&mut half.peer().end().lock());
            }
        });
    }
}

impl Handle {
    fn stream(self: &Arc<Handle>, [outgoing, incoming]: [SharedPipe; 2]) -> Stream {
        (
            Box::new(Writer {
                handle: self.clone(),
                pipe: outgoing,
            }),
            Box::new(Reader {
                handle: self.clone(),
                pipe: incoming,
            }),
        )
    }
}

impl Session for Handle {
    fn peer_chain(&self) -> Chain {
        self.0.peer().party().chain.clone()
    }

    fn side(&self) -> Side {
        self.0.side
    }

    fn remote_address(&self) -> SocketAddr {
        self.0.peer().party().address
    }

    fn stats(&self) -> ConnectionStats {
        self.0.end().lock().stats
    }

    fn rtt(&self) -> Duration {
        2 * self.0.route().line.delay
    }

    fn open(self: Arc<Self>, direction: Dir) -> Result<Stream, ConnectionError> {
        self.close_reason().map_or(Ok(()), Err)?;
        let incoming = SharedPipe::default();
        let outgoing = Pipe {
            unannounced: Some((direction, incoming.clone())),
            is_bulk: direction == Dir::Uni,
            ..Pipe::default()
        };
        Ok(self.stream([Arc::new(Mutex::new(outgoing)), incoming]))
    }

    fn accept(self: Arc<Self>, direction: Dir) -> Pending<Result<Stream, ConnectionError>> {
        Box::pin(poll_fn(move |context| {
            let mut end = self.0.end().lock();
            match end.unaccepted[direction as usize].pop_front() {
                Some(pipes) => Poll::Ready(Ok(self.stream(pipes))),
                None => end.poll_closed(context).map(Err),
            }
        }))
    }

    fn close(&self, error_code: VarInt, reason: &[u8]) {
        if self.0.is_live() {
            let close = ApplicationClose {
                error_code,
                reason: Bytes::copy_from_slice(reason),
            };
            self.0.end().lock().close(ConnectionError::LocallyClosed);
            self.0
                .signal(|peer| peer.close(ConnectionError::ApplicationClosed(close)));
        }
    }

    fn close_reason(&self) -> Option<ConnectionError> {
        self.0.end().lock().closed.clone()
    }

    fn closed(&self) -> Pending<ConnectionError> {
        let half = self.0.clone();
        Box::pin(poll_fn(move |context| half.end().lock().poll_closed(context)))
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.close(VarInt::default(), b"");
    }
}

/// The sending end of a pipe. Dropping it ends the stream.
struct Writer {
    handle: Arc<Handle>,
    pipe: SharedPipe,
}

impl simulated::Writer for Writer {
    fn write(&mut self, chunks: &[Bytes]) -> Result<(), WriteError> {
        self.handle.close_reason().map_or(Ok(()), Err)?;
        if self.pipe.lock().is_stopped {
            return Err(WriteError::Stopped(VarInt::default()));
        }
        self.handle.0.send(&self.pipe, Some(chunks.concat().into()));
        Ok(())
    }

    fn stopped(&self) -> Pending<WriteError> {
        let half = self.handle.0.clone();
        let pipe = self.pipe.clone();
        Box::pin(poll_fn(move |context| match pipe.lock().is_stopped {
            true => Poll::Ready(WriteError::Stopped(VarInt::default())),
            false => half.end().lock().poll_closed(context).map(WriteError::from),
        }))
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if self.handle.0.is_live() {
            self.handle.0.send(&self.pipe, None);
        }
    }
}

/// The receiving end of a pipe. Dropping it tells the writer to stop.
#[derive(Debug)]
struct Reader {
    handle: Arc<Handle>,
    pipe: SharedPipe,
}

impl simulated::Reader for Reader {
    fn poll_read(&mut self, context: &mut Context<'_>, len_max: usize) -> Poll<Result<Option<Bytes>, ReadError>> {
        let mut pipe = self.pipe.lock();
        match pipe.arrived.front_mut() {
            Some(Some(bytes)) if bytes.len() > len_max => Poll::Ready(Ok(Some(bytes.split_to(len_max)))),
            Some(Some(_)) => Poll::Ready(Ok(pipe.arrived.pop_front().flatten())),
            Some(None) => Poll::Ready(Ok(None)),
            None => {
                pipe.reader = Some(context.waker().clone());
                self.handle
                    .0
                    .end()
                    .lock()
                    .poll_closed(context)
                    .map(|reason| Err(reason.into()))
            }
        }
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let pipe = self.pipe.clone();
        self.handle.0.signal(move |peer| {
            pipe.lock().is_stopped = true;
            peer.wake();
        });
    }
}
