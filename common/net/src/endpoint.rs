//! A QUIC endpoint on one UDP socket. It dials nodes, and accepts members of the cluster, with mutual TLS.
//!
//! A connection carries *channels*: bidirectional streams of frames, which begin with a *hello* that names the cluster
//! and the protocol. A *lane* is a one-way stream of lower priority. A connection's *dialect* is the newest protocol
//! version that both ends know.

mod admission;

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use quinn::{
    AckFrequencyConfig, ClientConfig, EndpointConfig as QuicEndpointConfig, IdleTimeout, MtuDiscoveryConfig,
    ServerConfig, TokioRuntime, TransportConfig, VarInt,
};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};

use crate::denylist::Refusal;
use crate::{
    ChannelKind, Denylist, Error, Fingerprint, FrameReceiver, FrameSender, Identity, PeerName, PublicKey, Result, Role,
    channel::ChannelLimits,
    congestion,
    hello::{self, HELLO_LEN},
    offload::SplittingSocket,
    pki,
    reset::{RandomIds, ResetKey},
    simulated,
    socket::{self, WanSocket},
    tls,
    transport::Transport,
    trust::{CertificateStatus, Trust},
    tunnel::TunnelSocket,
    wan::WanSide,
};

/// Close codes, for the peer's log.
const CLOSED: VarInt = VarInt::from_u32(0);
pub(crate) const REFUSED: VarInt = VarInt::from_u32(1);
const BROKEN: VarInt = VarInt::from_u32(2);
const BUSY: VarInt = VarInt::from_u32(3);

/// Datagrams that the peer may receive before it must acknowledge at once. It acknowledges fewer within 25 ms.
const ACK_AFTER: VarInt = VarInt::from_u32(10);

/// Accepted channels that the application has not taken yet.
const ACCEPT_QUEUE_MAX: usize = 64;

/// Bounds against exhaustion by peers. Memory: a connection may hold its receive window and, in each of its
/// channels, one frame and one sending queue.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Connections accepted at once. Default 1024.
    pub connections_max: usize,
    /// How many of them may be clients', so that nodes always get through. Default 896.
    pub client_connections_max: usize,
    /// Handshakes in progress. From a quarter of this on, addresses are validated with a QUIC Retry. Default 256.
    pub handshakes_max: usize,
    /// New connections a second, on average. Default 200.
    pub handshakes_per_s_max: u32,
    /// Time for a handshake, a hello, or a dial. Default 5 s.
    pub handshake_timeout: Duration,
    /// Channels in one connection. Default 16.
    pub channels_max: u32,
    /// Longest frame. Default 16 MiB.
    pub frame_len_bytes_max: usize,
    /// Frames in the sending queue of a channel. Default 65,536.
    pub queue_frames_max: usize,
    /// Bytes in the sending queue of a channel. Default 32 MiB.
    pub queue_bytes_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            connections_max: 1024,
            client_connections_max: 896,
            handshakes_max: 256,
            handshakes_per_s_max: 200,
            handshake_timeout: Duration::from_secs(5),
            channels_max: 16,
            frame_len_bytes_max: 16 << 20,
            queue_frames_max: 1 << 16,
            queue_bytes_max: 32 << 20,
        }
    }
}

/// How connections behave.
#[derive(Clone, Debug)]
pub struct Tuning {
    /// A connection that is silent for this long is lost: this is how a cut is noticed. Default 5 s.
    pub idle_timeout: Duration,
    /// Interval between probes of an idle connection. Default 1 s.
    pub keep_alive: Duration,
    /// Receive window for a node; at least bandwidth × round trip. Default 32 MiB.
    pub node_window_bytes: u32,
    /// Receive window for a client. Default 4 MiB.
    pub client_window_bytes: u32,
    /// Most bytes sent and not yet acknowledged. Default 32 MiB.
    pub send_window_bytes: u64,
    /// Bytes sent in the first round trip. Default 256 KiB.
    pub initial_window_bytes: u64,
    /// Assumed round trip before the first measurement. Default 150 ms.
    pub initial_rtt: Duration,
    /// Upper bound of MTU discovery. Above 6,400 segmentation offload breaks. Default 6,400.
    pub mtu_bytes_max: u16,
    /// Send and receive buffer of the socket; beyond the system's limit only as root. Default 8 MiB.
    pub socket_buffer_bytes: usize,
    /// The newest dialect to offer. Tests lower it to play the previous release. Default [`crate::NEWEST_DIALECT`].
    pub newest_dialect: u16,
}

impl Default for Tuning {
    fn default() -> Self {
        Tuning {
            idle_timeout: Duration::from_secs(5),
            keep_alive: Duration::from_secs(1),
            node_window_bytes: 32 << 20,
            client_window_bytes: 4 << 20,
            send_window_bytes: 32 << 20,
            initial_window_bytes: 256 << 10,
            initial_rtt: Duration::from_millis(150),
            mtu_bytes_max: 6400,
            socket_buffer_bytes: 8 << 20,
            newest_dialect: tls::NEWEST_DIALECT,
        }
    }
}

/// Everything an [`Endpoint`] needs.
#[derive(Clone, Debug)]
pub struct EndpointConfig {
    /// Local address. Port 0 for any.
    pub bind: SocketAddr,
    /// Whether peers may connect. Needs the certificate of a node or a client.
    pub accepts: bool,
    /// Certificate, key and authority.
    pub identity: Identity,
    /// Resource limits.
    pub limits: Limits,
    /// Transport timeouts and windows.
    pub tuning: Tuning,
    /// The endpoint's position in an emulated network, if any.
    pub wan: Option<WanSide>,
    /// While this many clients are connected, further connections are served by the given runtime.
    pub overflow: Option<(usize, Handle)>,
}

impl EndpointConfig {
    /// A node's endpoint: accepts and dials.
    pub fn node(bind: SocketAddr, identity: Identity) -> Self {
        EndpointConfig {
            bind,
            accepts: true,
            identity,
            limits: Limits::default(),
            tuning: Tuning::default(),
            wan: None,
            overflow: None,
        }
    }

    /// A client's endpoint: only dials, from any IPv4 address. Bind to `[::]:0` to reach IPv6 as well.
    pub fn client(identity: Identity) -> Self {
        EndpointConfig {
            accepts: false,
            ..Self::node((Ipv4Addr::UNSPECIFIED, 0).into(), identity)
        }
    }
}

/// One UDP socket of one member. Clones are handles; [`Endpoint::close`] ends all. When the last handle is
/// dropped nothing more is accepted, and the socket is closed with the last connection.
#[derive(Clone, Debug)]
pub struct Endpoint {
    shared: Arc<EndpointInner>,
    /// Ends the accepting tasks when dropped.
    _alive: Arc<watch::Sender<()>>,
}

/// The TLS settings that [`Endpoint::renew`] replaces when certificates are renewed or revoked.
#[derive(Debug)]
struct TlsState {
    client: ClientConfig,
    trust: Trust,
}

#[derive(Debug)]
enum Socket {
    Udp {
        quic: quinn::Endpoint,
        tunnels: Arc<TunnelSocket>,
    },
    Simulated(Box<dyn simulated::Socket>),
}

impl Socket {
    /// Also returns the address bound.
    fn bind(config: &EndpointConfig, server: Option<ServerConfig>) -> Result<(Socket, SocketAddr)> {
        let EndpointConfig {
            bind,
            identity,
            tuning,
            wan,
            ..
        } = config;
        let failed = |source| Error::Socket { address: *bind, source };
        if let Some(bind) = simulated::NETWORK.get() {
            let socket = bind(config).map_err(failed)?;
            let local = socket.local_addr();
            return Ok((Socket::Simulated(socket), local));
        }

        let socket = socket::bind(*bind, tuning.socket_buffer_bytes)?;
        let tunnels = SplittingSocket::wrap(socket)
            .and_then(|udp| TunnelSocket::wrap(udp, identity.clone()))
            .map_err(failed)?;
        let mut socket: Arc<dyn quinn::AsyncUdpSocket> = tunnels.clone();
        if let Some(side) = wan {
            socket = WanSocket::new(socket, side.clone())?;
        }

        let mut quic = QuicEndpointConfig::new(Arc::new(ResetKey::of(identity)));
        quic.cid_generator(|| Box::new(RandomIds::new()));
        quic.max_udp_payload_size(tuning.mtu_bytes_max.max(1472))
            .map_err(|error| Error::Invalid(error.to_string()))?;
        let quic =
            quinn::Endpoint::new_with_abstract_socket(quic, server, socket, Arc::new(TokioRuntime)).map_err(failed)?;
        let local = quic.local_addr().map_err(failed)?;
        Ok((Socket::Udp { quic, tunnels }, local))
    }
}

#[derive(Debug)]
struct EndpointInner {
    socket: Socket,
    tls_state: RwLock<TlsState>,
    denylist: Denylist,
    /// Connections with a live handle, to be closed when their peer is no longer trusted.
    open: Mutex<Vec<Weak<Transport>>>,
    /// At least one attempt to connect has been answered.
    has_heard: AtomicBool,
    own: PeerName,
    accepts: bool,
    fingerprint: Fingerprint,
    cluster: String,
    limits: Limits,
    tuning: Tuning,
    incoming: tokio::sync::Mutex<mpsc::Receiver<Incoming>>,
    connections: AtomicUsize,
    client_connections: AtomicUsize,
    /// The name of each accepted connection of a tenant.
    tenants: Mutex<Vec<Weak<str>>>,
    handshakes: AtomicUsize,
    local: SocketAddr,
}

impl Endpoint {
    /// Binds the socket and begins to accept. Must be called inside a tokio runtime.
    pub fn bind(config: EndpointConfig) -> Result<Self> {
        let EndpointConfig {
            accepts,
            identity,
            limits,
            tuning,
            overflow,
            ..
        } = config.clone();
        if accepts && !matches!(identity.peer_name().role, Role::Node | Role::Client) {
            return Err(Error::Invalid(format!(
                "{} may not accept connections",
                identity.peer_name()
            )));
        }
        if limits.frame_len_bytes_max > u32::MAX as usize / 2 {
            return Err(Error::Invalid("the frame size limit must be below 2 GiB".into()));
        }
        let (client, server) = configs(&identity, accepts, &limits, &tuning)?;
        let (socket, local) = Socket::bind(&config, server)?;

        let (accepted, incoming) = mpsc::channel(ACCEPT_QUEUE_MAX);
        let shared = Arc::new(EndpointInner {
            local,
            socket,
            tls_state: RwLock::new(TlsState {
                client,
                trust: identity.trust.clone(),
            }),
            denylist: identity.denylist.clone(),
            open: Mutex::default(),
            has_heard: AtomicBool::new(false),
            own: identity.peer_name().clone(),
            accepts,
            fingerprint: identity.fingerprint(),
            cluster: identity.cluster().to_owned(),
            limits,
            tuning,
            incoming: tokio::sync::Mutex::new(incoming),
            connections: AtomicUsize::new(0),
            client_connections: AtomicUsize::new(0),
            tenants: Mutex::default(),
            handshakes: AtomicUsize::new(0),
        });
        let (alive, ended) = watch::channel(());
        if accepts {
            tokio::spawn(admission::accept_connections(shared.clone(), overflow, accepted, ended));
        }
        Ok(Endpoint {
            shared,
            _alive: Arc::new(alive),
        })
    }

    /// The fingerprint that identifies the cluster.
    pub fn fingerprint(&self) -> Fingerprint {
        self.shared.fingerprint
    }

    /// Also accepts peers by TCP on the same port, for networks that block UDP.
    pub fn listen_tcp(&self) -> Result<()> {
        let failed = |error| Error::Invalid(format!("TCP socket on {}: {error}", self.shared.local));
        let Socket::Udp { tunnels, .. } = &self.shared.socket else {
            return Ok(());
        };
        tunnels.listen(&self.shared.limits).map_err(failed)
    }

    /// The names of the nodes that this endpoint reaches only by TCP.
    pub fn tunnelled(&self) -> Vec<String> {
        let Socket::Udp { tunnels, .. } = &self.shared.socket else {
            return Vec::new();
        };
        tunnels.tunnelled()
    }

    /// The address bound.
    pub fn local_addr(&self) -> SocketAddr {
        self.shared.local
    }

    /// This member's own role and name.
    pub fn peer_name(&self) -> &PeerName {
        &self.shared.own
    }

    /// Connects to a node and checks that it is the one expected. The other side's verdict on our own
    /// certificate comes later, with the first answer on a channel.
    pub async fn connect(&self, address: SocketAddr, node: &str) -> Result<Connection> {
        self.connect_to(address, &PeerName::node(node)).await
    }

    /// As [`Endpoint::connect`], also to a client that accepts connections.
    pub async fn connect_to(&self, address: SocketAddr, expected: &PeerName) -> Result<Connection> {
        let shared = &self.shared;
        let failed = |problem: String| Error::Connect {
            node: expected.name.clone(),
            address,
            problem,
        };
        shared.denylist.check_name(expected).map_err(failed)?;

        let limit = shared.limits.handshake_timeout;
        let (answer, tcp_failure) = match &shared.socket {
            Socket::Udp { quic, tunnels } => {
                // Only nodes listen for tunnels.
                let route = (expected.role == Role::Node).then(|| tunnels.route(address, expected));
                let begin = || async {
                    let config = shared.tls_state.read().client.clone();
                    let connecting = quic.connect_with(config, address, &expected.to_string());
                    Ok::<_, Error>(connecting.map_err(|error| failed(error.to_string()))?.await)
                };
                let handshake = async {
                    match &route {
                        Some(route) => route.handshake(begin).await,
                        None => begin().await,
                    }
                };
                let answer = match tokio::time::timeout(limit, handshake).await {
                    Ok(begun) => Ok(begun?.map(Transport::Quic)),
                    Err(elapsed) => Err(elapsed),
                };
                (answer, route.map(|route| route.failure()).unwrap_or_default())
            }
            Socket::Simulated(socket) => {
                let answer = tokio::time::timeout(limit, socket.connect(address)).await;
                (answer.map(|session| session.map(Transport::Simulated)), String::new())
            }
        };

        let is_silent = matches!(answer, Err(_) | Ok(Err(quinn::ConnectionError::TimedOut)));
        shared.has_heard.fetch_or(!is_silent, Ordering::Relaxed);
        let transport = answer
            .map_err(|_| failed(format!("no answer within {limit:?}{tcp_failure}")))?
            .map_err(|error| failed(tls::handshake_problem(&error) + &tcp_failure))?;
        let peer = shared
            .verified_peer(&transport)
            .map_err(|refusal| failed(refusal.to_string()))?;
        if peer != *expected {
            transport.close(REFUSED, b"unexpected node identity");
            return Err(Error::Refused(format!("{address} is {peer}, not {expected}")));
        }
        Ok(shared.connection(transport, peer))
    }

    /// Whether any attempt to connect has ever been answered. If not, UDP may be blocked although the nodes are up.
    pub fn has_heard(&self) -> bool {
        self.shared.has_heard.load(Ordering::Relaxed)
    }

    /// Switches to a new certificate of the same member, and to the identity's authorities and revocations. Closes only
    /// the connections to peers that are no longer trusted.
    pub fn renew(&self, identity: &Identity) -> Result<()> {
        let shared = &self.shared;
        if (identity.peer_name(), identity.fingerprint()) != (&shared.own, shared.fingerprint) {
            let problem = format!(
                "the new certificate belongs to {}, but this endpoint is {}",
                identity.peer_name(),
                shared.own
            );
            return Err(Error::Invalid(problem));
        }
        let (client, server) = configs(identity, shared.accepts, &shared.limits, &shared.tuning)?;
        match &shared.socket {
            Socket::Udp { quic, tunnels } => {
                if server.is_some() {
                    quic.set_server_config(server);
                }
                tunnels.renew(identity);
            }
            Socket::Simulated(socket) => socket.renew(identity),
        }
        *shared.tls_state.write() = TlsState {
            client,
            trust: identity.trust.clone(),
        };
        let open: Vec<_> = shared.open.lock().iter().filter_map(Weak::upgrade).collect();
        for transport in open {
            let chain = transport.peer_chain().unwrap_or_default();
            // A peer whose certificate has merely expired is refused when it reconnects.
            let standing = tls::standing(&identity.trust, &chain)?;
            if matches!(standing, CertificateStatus::Revoked | CertificateStatus::Unknown) {
                tracing::warn!(
                    address = %transport.remote_address(),
                    certificate = %standing,
                    "connection ended: the peer is no longer trusted; issue it a new certificate if it needs access"
                );
                transport.close(REFUSED, format!("the certificate is {standing}").as_bytes());
            }
        }
        Ok(())
    }

    /// The next channel that a peer has opened; `None` when the endpoint is closed or never accepts.
    pub async fn accept(&self) -> Option<Incoming> {
        self.shared.incoming.lock().await.recv().await
    }

    /// Accepted connections now open.
    pub fn connections(&self) -> usize {
        self.shared.connections.load(Ordering::Relaxed)
    }

    /// Closes all connections and waits up to a second for the peers to be notified.
    pub async fn close(&self) {
        match &self.shared.socket {
            Socket::Udp { quic, .. } => {
                quic.close(CLOSED, b"closed");
                let _ = tokio::time::timeout(Duration::from_secs(1), quic.wait_idle()).await;
            }
            Socket::Simulated(socket) => socket.close(CLOSED, b"closed"),
        }
    }
}

impl EndpointInner {
    fn verified_peer(&self, transport: &Transport) -> std::result::Result<PeerName, Refusal> {
        let chain = transport.peer_chain()?;
        let first = chain.first().ok_or("the peer presented no certificate")?;
        let (peer, cluster) = pki::verified_name(first)?;
        self.tls_state
            .read()
            .trust
            .check(first)
            .map_err(|problem| format!("{peer}: {problem}"))?;
        self.denylist.check(&chain, transport.side())?;
        if cluster != self.cluster {
            return Err(format!("{peer} belongs to cluster {cluster:?}").into());
        }
        Ok(peer)
    }

    fn connection(&self, transport: Transport, peer: PeerName) -> Connection {
        if peer.role == Role::Node {
            transport.set_receive_window(self.tuning.node_window_bytes);
        }
        let transport = Arc::new(transport);
        let mut open = self.open.lock();
        open.retain(|known| known.strong_count() > 0);
        open.push(Arc::downgrade(&transport));
        drop(open);
        self.denylist.watch(&transport);
        // Check again: a revocation since the first check did not find this connection in `open`.
        if let Err(refusal) = self.verified_peer(&transport) {
            let problem = refusal.to_string();
            transport.close(REFUSED, problem.as_bytes());
        }
        let limits = ChannelLimits {
            frame_len_bytes_max: self.limits.frame_len_bytes_max,
            queue_frames_max: self.limits.queue_frames_max,
            queue_bytes_max: self.limits.queue_bytes_max,
        };
        let dialect = transport.dialect();
        let (fingerprint, timeout) = (self.fingerprint, self.limits.handshake_timeout);
        Connection {
            transport,
            peer,
            dialect,
            limits,
            fingerprint,
            timeout,
            runtime: Handle::current(),
        }
    }
}

/// A verified connection to a peer. Clones are handles; it ends when all handles and channels are gone.
#[derive(Clone, Debug)]
pub struct Connection {
    transport: Arc<Transport>,
    peer: PeerName,
    dialect: u16,
    limits: ChannelLimits,
    fingerprint: Fingerprint,
    timeout: Duration,
    runtime: Handle,
}

impl Connection {
    /// The peer's verified role and name.
    pub fn peer(&self) -> &PeerName {
        &self.peer
    }

    /// The highest dialect that both sides speak. Messages of a later dialect must not be sent on this connection.
    pub fn dialect(&self) -> u16 {
        self.dialect
    }

    /// The key that the peer has proved to hold.
    pub fn peer_key(&self) -> Option<PublicKey> {
        PublicKey::of(self.transport.peer_chain().ok()?.first()?).ok()
    }

    /// The reason, if the peer has closed the connection because it does not accept this side's certificate or release.
    pub fn refusal(&self) -> Option<String> {
        let quinn::ConnectionError::ApplicationClosed(close) = self.transport.close_reason()? else {
            return None;
        };
        (close.error_code == REFUSED).then(|| String::from_utf8_lossy(&close.reason).into())
    }

    /// The peer's address.
    pub fn remote_address(&self) -> SocketAddr {
        self.transport.remote_address()
    }

    /// Current estimate of the round trip.
    pub fn rtt(&self) -> Duration {
        self.transport.rtt()
    }

    /// Datagrams received from the peer so far, including acknowledgements. If this stalls for much longer than a round
    /// trip after a request, the peer is probably gone; the idle timeout takes far longer to show that.
    pub fn heard(&self) -> u64 {
        self.transport.stats().udp_rx.datagrams
    }

    /// Awaits `work`; `None` once no channel has moved any data for `limit`.
    pub async fn unless_stalled<T>(&self, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
        const CHECKS: u32 = 8;
        let moved = || {
            let stats = self.transport.stats();
            stats.frame_tx.stream + stats.frame_rx.stream
        };

        let mut work = std::pin::pin!(work);
        let mut seen = moved();
        let mut idle_checks = 0;
        while idle_checks < CHECKS {
            if let Ok(output) = tokio::time::timeout(limit / CHECKS, &mut work).await {
                return Some(output);
            }
            let before = std::mem::replace(&mut seen, moved());
            idle_checks = if seen == before { idle_checks + 1 } else { 0 };
        }
        None
    }

    /// Opens a channel. Frames may be sent at once; the peer's acceptance shows at the first receive.
    pub async fn open(&self, kind: ChannelKind) -> Result<(FrameSender, FrameReceiver)> {
        let open = tokio::time::timeout(self.timeout, self.transport.open_bi());
        let (send, receive) = open
            .await
            .map_err(|_| Error::Full("the connection's set of channels"))??;
        let first = Bytes::copy_from_slice(&hello::encode(kind, &self.fingerprint));
        Ok((
            FrameSender::spawn(send, first, self.limits),
            FrameReceiver::new(receive, self.limits, Some(self.fingerprint)),
        ))
    }

    /// The runtime that serves it. Its requests are cheapest there.
    pub fn runtime(&self) -> &Handle {
        &self.runtime
    }

    pub(crate) fn stats(&self) -> quinn::ConnectionStats {
        self.transport.stats()
    }

    /// Opens a one-way stream whose frames yield to those of channels. It waits until the peer allows lanes.
    pub(crate) fn open_lane(&self) -> FrameSender {
        FrameSender::spawn_with(Transport::clone(&self.transport).open_lane(), Bytes::new(), self.limits)
    }

    pub(crate) fn allow_lanes(&self, count: u32) {
        self.transport.allow_lanes(count);
    }

    pub(crate) async fn accept_lane(&self) -> Result<FrameReceiver> {
        Ok(FrameReceiver::new(
            self.transport.accept_lane().await?,
            self.limits,
            None,
        ))
    }

    /// Waits until the connection is gone and says why.
    pub async fn closed(&self) -> Error {
        self.transport.closed().await.into()
    }

    /// Whether the connection is gone.
    pub fn is_closed(&self) -> bool {
        self.transport.close_reason().is_some()
    }

    /// Ends the connection and all its channels at once.
    pub fn close(&self, reason: &str) {
        self.transport.close(CLOSED, reason.as_bytes());
    }

    /// As [`Connection::close`], with a reason that the peer gets from [`Connection::refusal`].
    pub fn refuse(&self, reason: &str) {
        self.transport.close(REFUSED, reason.as_bytes());
    }

    /// Whether both are handles of one connection.
    pub fn is_same(&self, other: &Connection) -> bool {
        Arc::ptr_eq(&self.transport, &other.transport)
    }

    async fn accept(&self) -> Result<Incoming> {
        let (send, mut receive) = self.transport.accept_bi().await?;
        let mut hello = [0; HELLO_LEN];
        tokio::time::timeout(self.timeout, receive.read_exact(&mut hello))
            .await
            .map_err(|_| Error::Protocol("timed out waiting for the hello message".into()))?
            .map_err(|error| Error::Protocol(format!("no valid hello message: {error}")))?;
        let kind = hello::decode(&hello, &self.fingerprint)?;
        let first = Bytes::copy_from_slice(&hello::encode(kind, &self.fingerprint));
        Ok(Incoming {
            peer: self.peer.clone(),
            kind,
            sender: FrameSender::spawn(send, first, self.limits),
            receiver: FrameReceiver::new(receive, self.limits, None),
            connection: self.clone(),
        })
    }
}

/// A channel opened by a peer.
#[derive(Debug)]
pub struct Incoming {
    /// The verified peer that opened the channel.
    pub peer: PeerName,
    /// The channel's protocol and version.
    pub kind: ChannelKind,
    /// Sends frames to the peer.
    pub sender: FrameSender,
    /// Receives the peer's frames.
    pub receiver: FrameReceiver,
    /// The connection it belongs to.
    pub connection: Connection,
}

fn configs(
    identity: &Identity,
    accepts: bool,
    limits: &Limits,
    tuning: &Tuning,
) -> Result<(ClientConfig, Option<ServerConfig>)> {
    let transport = transport(limits, tuning)?;
    let mut client = ClientConfig::new(Arc::new(tls::client(identity, tuning.newest_dialect)?));
    client.transport_config(transport.clone());
    let server = if accepts {
        Some(server_config(identity, limits, tuning, transport)?)
    } else {
        None
    };
    Ok((client, server))
}

fn server_config(
    identity: &Identity,
    limits: &Limits,
    tuning: &Tuning,
    transport: Arc<TransportConfig>,
) -> Result<ServerConfig> {
    let mut config = ServerConfig::with_crypto(Arc::new(tls::server(identity, tuning.newest_dialect)?));
    config.transport_config(transport);
    config.max_incoming(limits.handshakes_max);
    // Buffer at most one flight of packets for a handshake that is not yet accepted.
    config.incoming_buffer_size(64 << 10);
    config.incoming_buffer_size_total(8 << 20);
    Ok(config)
}

fn transport(limits: &Limits, tuning: &Tuning) -> Result<Arc<TransportConfig>> {
    let mut mtu = MtuDiscoveryConfig::default();
    mtu.upper_bound(tuning.mtu_bytes_max);
    let mut transport = TransportConfig::default();
    let idle = IdleTimeout::try_from(tuning.idle_timeout).map_err(|error| Error::Invalid(error.to_string()))?;
    // Most datagrams get a reply that can carry the acknowledgement.
    let mut acknowledgements = AckFrequencyConfig::default();
    acknowledgements.ack_eliciting_threshold(ACK_AFTER);
    transport
        .ack_frequency_config(Some(acknowledgements))
        .max_idle_timeout(Some(idle))
        .keep_alive_interval(Some(tuning.keep_alive))
        .max_concurrent_bidi_streams(limits.channels_max.into())
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .datagram_receive_buffer_size(None)
        .stream_receive_window(tuning.node_window_bytes.into())
        // Raised once the peer is verified to be a node.
        .receive_window(tuning.client_window_bytes.into())
        .send_window(tuning.send_window_bytes)
        .initial_rtt(tuning.initial_rtt)
        .mtu_discovery_config((tuning.mtu_bytes_max > 1200).then_some(mtu))
        .congestion_controller_factory(Arc::new(congestion::Factory {
            initial_window_bytes: tuning.initial_window_bytes,
        }));
    Ok(Arc::new(transport))
}
