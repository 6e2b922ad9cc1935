//! Carries QUIC's datagrams over TLS and TCP where UDP is blocked.
//!
//! The tunnel lies below QUIC, which sees one UDP socket, so identities, streams and timeouts work unchanged. The
//! dialling side keeps using the node's address, and only switches between UDP and a tunnel (`route.rs`). The node
//! (`listener.rs`) sees that switch as a change of the peer's port, as behind a NAT, which a QUIC connection survives.
//!
//! Each tunnel has an *outbox* for the datagrams to send. All tunnels deliver what they receive to one *inbox*.

mod listener;
mod pipe;
mod proxy;
mod route;

use std::collections::HashMap;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use parking_lot::{Mutex, RwLock};
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use self::pipe::{Datagram, Outbox};
pub(crate) use self::route::Route;
use crate::socket::canonical;
use crate::{Identity, PeerName};

/// The inbox holds this many datagrams. While it is full, TCP's flow control holds the senders back.
const INBOX_LEN: usize = 256;

/// A UDP socket that reaches some of its peers through tunnels.
#[derive(Debug)]
pub(crate) struct TunnelSocket {
    udp: Arc<dyn AsyncUdpSocket>,
    shared: Arc<Shared>,
    inbox: Mutex<mpsc::Receiver<Datagram>>,
    /// Whether UDP is polled before the inbox. It alternates, so that neither source starves the other.
    is_udp_first: AtomicBool,
    /// The routes to the nodes that this side has dialled, by their canonical addresses.
    routes: RwLock<HashMap<SocketAddr, Arc<Route>>>,
}

/// What the tunnels' tasks need. They end when the inbox is dropped with the socket.
#[derive(Debug)]
struct Shared {
    identity: RwLock<Identity>,
    inbox: mpsc::Sender<Datagram>,
    /// The tunnels that peers have opened, by the addresses under which QUIC knows them.
    accepted: RwLock<HashMap<SocketAddr, Arc<Outbox>>>,
    is_ipv6: bool,
    /// The backoff after refusals by the HTTP proxy.
    logins: proxy::ProxyBackoff,
    runtime: Handle,
}

impl Shared {
    /// An address in the form in which the UDP socket would report it.
    fn native(&self, address: SocketAddr) -> SocketAddr {
        match address {
            SocketAddr::V4(v4) if self.is_ipv6 => (v4.ip().to_ipv6_mapped(), v4.port()).into(),
            _ => address,
        }
    }
}

impl TunnelSocket {
    /// Must be called inside a runtime.
    pub(crate) fn wrap(udp: Arc<dyn AsyncUdpSocket>, identity: Identity) -> io::Result<Arc<TunnelSocket>> {
        let (sender, inbox) = mpsc::channel(INBOX_LEN);
        let shared = Arc::new(Shared {
            identity: identity.into(),
            inbox: sender,
            accepted: RwLock::default(),
            logins: proxy::ProxyBackoff::default(),
            is_ipv6: udp.local_addr()?.is_ipv6(),
            runtime: Handle::current(),
        });

        Ok(Arc::new(TunnelSocket {
            udp,
            shared,
            inbox: inbox.into(),
            is_udp_first: false.into(),
            routes: RwLock::default(),
        }))
    }

    /// The route to a node that this side dials. It is created on first use.
    pub(crate) fn route(&self, address: SocketAddr, node: &PeerName) -> Arc<Route> {
        let new = || Route::new(self.shared.clone(), &self.udp, address, node.clone());
        let route = self
            .routes
            .write()
            .entry(canonical(address))
            .or_insert_with(new)
            .clone();
        // The name is updated, because a node that replaces another may have the same address.
        route.node.lock().clone_from(node);
        route
    }

    /// The names of the nodes that this side reaches through a tunnel.
    pub(crate) fn tunnelled(&self) -> Vec<String> {
        let routes = self.routes.read();
        let open = routes.values().filter(|route| route.is_tunnelled());
        let mut names = Vec::from_iter(open.map(|route| route.node.lock().name.clone()));
        names.sort();
        names
    }

    /// Uses another identity for the handshakes of later tunnels.
    pub(crate) fn renew(&self, identity: &Identity) {
        self.shared.identity.write().clone_from(identity);
    }

    /// Receives by UDP, and tells the senders' routes that UDP works.
    fn poll_udp(
        &self,
        cx: &mut Context,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let count = std::task::ready!(self.udp.poll_recv(cx, bufs, meta))?;
        let routes = self.routes.read();
        for route in meta[..count]
            .iter()
            .filter_map(|received| routes.get(&canonical(received.addr)))
        {
            route.note_answer();
        }
        Poll::Ready(Ok(count))
    }

    /// Receives from the inbox. A datagram that is too long for its buffer is dropped.
    fn poll_tunnels(
        &self,
        cx: &mut Context,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut inbox = self.inbox.lock();
        let mut count = 0;
        while count < bufs.len()
            && let Poll::Ready(Some((addr, contents))) = inbox.poll_recv(cx)
        {
            let len = contents.len();
            let Some(room) = bufs[count].get_mut(..len) else {
                continue;
            };
            room.copy_from_slice(&contents);
            meta[count] = RecvMeta {
                addr,
                len,
                stride: len,
                ..RecvMeta::default()
            };
            count += 1;
        }

        if count == 0 {
            Poll::Pending
        } else {
            Poll::Ready(Ok(count))
        }
    }
}

impl AsyncUdpSocket for TunnelSocket {
    fn try_send(&self, transmit: &Transmit) -> io::Result<()> {
        let destination = canonical(transmit.destination);
        let tunnel = match self.routes.read().get(&destination) {
            Some(route) => route.tunnel_for_sending(),
            None => self.shared.accepted.read().get(&destination).cloned(),
        };
        let Some(tunnel) = tunnel else {
            return self.udp.try_send(transmit);
        };

        tunnel.push(transmit.contents.chunks(transmit.segment_size.unwrap_or(usize::MAX)));
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut sources = [Self::poll_tunnels, Self::poll_udp];
        if self.is_udp_first.fetch_not(Ordering::Relaxed) {
            sources.reverse();
        }
        sources
            .iter()
            .map(|poll| poll(self, cx, bufs, meta))
            .find(Poll::is_ready)
            .unwrap_or(Poll::Pending)
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.udp.clone().create_io_poller()
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.udp.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.udp.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.udp.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.udp.may_fragment()
    }
}
