//! The node's side of the tunnels, which carry QUIC's datagrams over TLS and TCP.
//!
//! Anyone can reach the TCP port, so a peer without a valid certificate gets only the time and memory of one handshake.
//! QUIC tells its peers apart by their UDP addresses, so each accepted tunnel gets a made-up address, its *alias*.

use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use socket2::SockRef;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::pipe::{self, Outbox};
use super::{Shared, TunnelSocket};
use crate::handshake_limiter::{HandshakeLimiter, HandshakePermit};
use crate::socket::canonical;
use crate::{Limits, Role, pki, tls};

/// The ports of aliases. No client's UDP socket gets one of these, so an alias does not collide with a client's real
/// address. An alias keeps the peer's IP address, because QUIC's limits per host apply to that.
const PORTS: Range<u16> = 1..1024;
/// Not used for aliases, because a node may listen on this port, and then also sends from it.
const HTTPS_PORT: u16 = 443;
const BACKLOG: u32 = 1024;
/// The pause after a failed `accept`, as when the process has no file descriptor left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

struct Listener {
    shared: Arc<Shared>,
    limits: Limits,
    /// One permit per open tunnel. Each kind of peer has its own limit, so that none crowds out a more trusted kind.
    for_nodes: Semaphore,
    for_clients: Semaphore,
    for_others: Semaphore,
}

impl TunnelSocket {
    /// Accepts tunnels on the TCP port with the UDP port's number, until the socket is dropped.
    pub(crate) fn listen(&self, limits: &Limits) -> io::Result<()> {
        let _inside = self.shared.runtime.enter();
        let address = self.udp.local_addr()?;
        let socket = if address.is_ipv6() {
            TcpSocket::new_v6()?
        } else {
            TcpSocket::new_v4()?
        };
        if address.is_ipv6() {
            SockRef::from(&socket).set_only_v6(false)?;
        }
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;

        let listener = Listener {
            shared: self.shared.clone(),
            limits: limits.clone(),
            for_nodes: Semaphore::new(limits.connections_max),
            for_clients: Semaphore::new(limits.client_connections_max),
            for_others: Semaphore::new(limits.client_connections_max / 2),
        };
        tokio::spawn(Arc::new(listener).accept(socket.listen(BACKLOG)?));
        Ok(())
    }
}

impl Listener {
    async fn accept(self: Arc<Self>, socket: TcpListener) {
        let limiter = HandshakeLimiter::new(self.limits.handshakes_max, self.limits.handshakes_per_s_max);
        loop {
            let accepted = tokio::select! {
                accepted = socket.accept() => accepted,
                () = self.shared.inbox.closed() => return,
            };
            let Ok((stream, address)) = accepted else {
                sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let Some(permit) = limiter.admit(address) else { continue };

            let listener = self.clone();
            tokio::spawn(async move {
                let ended = listener.serve(stream, address, permit).await;
                tracing::debug!(%address, ?ended, "the tunnel has ended");
            });
        }
    }

    /// Runs the TLS handshake, and then the tunnel until it ends.
    async fn serve(&self, stream: TcpStream, address: SocketAddr, permit: HandshakePermit) -> io::Result<()> {
        pipe::tune(&stream)?;
        let acceptor = tls::tunnel_acceptor(&self.shared.identity.read()).map_err(io::Error::other)?;
        let stream = timeout(self.limits.handshake_timeout, acceptor.accept(stream)).await??;

        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let is_denied = self
            .shared
            .identity
            .read()
            .denylist
            .check(chain, quinn::Side::Server)
            .is_err();
        let slots = match chain
            .first()
            .and_then(|first| pki::verified_name(first).ok())
            .map(|(peer, _)| peer.role)
        {
            // A denied peer gets a tunnel just long enough to learn the reason from QUIC. It takes no slot, and keeps
            // its handshake permit.
            _ if is_denied => return timeout(self.limits.handshake_timeout, self.carry(stream, address)).await?,
            Some(Role::Node) => &self.for_nodes,
            Some(Role::Client) => &self.for_clients,
            _ => &self.for_others,
        };

        let _slot = slots.try_acquire().map_err(io::Error::other)?;
        drop(permit);
        self.carry(stream, address).await
    }

    async fn carry(&self, stream: tokio_rustls::server::TlsStream<TcpStream>, address: SocketAddr) -> io::Result<()> {
        let outbox = Arc::<Outbox>::default();
        let alias = Alias::take(&self.shared, address, outbox.clone()).ok_or(io::ErrorKind::AddrInUse)?;
        pipe::run(stream, self.shared.native(alias.address), &outbox, &self.shared.inbox).await
    }
}

/// The address under which QUIC knows an accepted tunnel. Dropping it removes the tunnel from `Shared::accepted`.
struct Alias<'a> {
    shared: &'a Shared,
    address: SocketAddr,
}

impl Alias<'_> {
    /// Registers a tunnel under a free alias of the peer's host; `None` if all are taken.
    fn take(shared: &Shared, peer: SocketAddr, outbox: Arc<Outbox>) -> Option<Alias<'_>> {
        let mut accepted = shared.accepted.write();
        let ports = PORTS
            .cycle()
            .skip(usize::from(peer.port()) % PORTS.len())
            .take(PORTS.len());
        let mut addresses = ports
            .filter(|port| *port != HTTPS_PORT)
            .map(|port| canonical((peer.ip(), port).into()));
        let address = addresses.find(|address| !accepted.contains_key(address))?;

        accepted.insert(address, outbox);
        Some(Alias { shared, address })
    }
}

impl Drop for Alias<'_> {
    fn drop(&mut self) {
        self.shared.accepted.write().remove(&self.address);
    }
}
