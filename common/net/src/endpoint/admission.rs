//! Decides which incoming connections are served. Handshakes, clients and tenants each have a limit, so that none of
//! them can keep nodes from connecting.
//!
//! `accept_connections` applies the limits that need no identity, before the handshake. `serve` applies those of the
//! peer's role, which only its certificate tells. A *tenant* is a client with limited rights.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};

use super::{BROKEN, BUSY, Connection, EndpointInner, Incoming, REFUSED, Socket};
use crate::denylist::Refusal;
use crate::handshake_limiter::{HandshakeLimiter, HandshakePermit, TokenBucket};
use crate::transport::Transport;
use crate::{Error, Role};

/// Takes new connections as fast as the limits allow. `overflow` is a number of clients, and the runtime that serves
/// further connections while at least that many are connected or in a handshake.
pub(super) async fn accept_connections(
    shared: Arc<EndpointInner>,
    overflow: Option<(usize, Handle)>,
    accepted: mpsc::Sender<Incoming>,
    mut ended: watch::Receiver<()>,
) {
    let quic = match &shared.socket {
        Socket::Udp { quic, .. } => quic,
        Socket::Simulated(socket) => loop {
            let session = tokio::select! {
                session = socket.accept() => session,
                _ = ended.changed() => None,
            };
            let Some(session) = session else { return };
            tokio::spawn(serve(
                shared.clone(),
                Transport::Simulated(session),
                accepted.clone(),
                ended.clone(),
            ));
        },
    };

    let limits = &shared.limits;
    let mut rate = TokenBucket::new(limits.handshakes_per_s_max.into());
    let limiter = HandshakeLimiter::new(limits.handshakes_max, limits.handshakes_per_s_max);
    loop {
        let incoming = tokio::select! {
            incoming = quic.accept() => incoming,
            _ = ended.changed() => return,
        };
        let Some(incoming) = incoming else { return };

        let handshakes = shared.handshakes.load(Ordering::Relaxed);
        let crowded = shared.connections.load(Ordering::Relaxed) + handshakes >= limits.connections_max;
        // Forged source addresses may use up half of the handshake rate. From then on, or with a quarter of the
        // concurrent handshakes in use, addresses are validated with a stateless Retry.
        let strained = handshakes >= limits.handshakes_max / 4 || rate.is_half_used();
        if handshakes >= limits.handshakes_max || crowded {
            tracing::debug!(
                address = %incoming.remote_address(),
                "connection refused: too many connections or handshakes"
            );
            incoming.refuse();
        } else if strained && incoming.may_retry() && !incoming.remote_address_validated() {
            let _ = incoming.retry();
        } else if let Some(permit) = limiter.admit(incoming.remote_address()).filter(|_| rate.take()) {
            // Counted here and not in the task, because many connections may arrive before the first task runs.
            shared.handshakes.fetch_add(1, Ordering::Relaxed);
            let clients = shared.client_connections.load(Ordering::Relaxed);
            let other = overflow.as_ref().filter(|(after, _)| clients + handshakes >= *after);
            let runtime = other.map_or_else(Handle::current, |(_, other)| other.clone());
            runtime.spawn(shake_hands(
                shared.clone(),
                incoming,
                permit,
                accepted.clone(),
                ended.clone(),
            ));
        } else {
            tracing::debug!(
                address = %incoming.remote_address(),
                "connection refused: handshake rate or per-host limit exceeded"
            );
            incoming.refuse();
        }
    }
}

/// Decrements a counter when dropped.
struct CountGuard<'a>(&'a AtomicUsize);

impl<'a> CountGuard<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        CountGuard(count)
    }
}

impl Drop for CountGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Runs the handshake of an admitted connection, and then serves the connection until it ends.
async fn shake_hands(
    shared: Arc<EndpointInner>,
    incoming: quinn::Incoming,
    permit: HandshakePermit,
    accepted: mpsc::Sender<Incoming>,
    ended: watch::Receiver<()>,
) {
    let address = incoming.remote_address();
    // Takes over the count that `accept_connections` has added.
    let handshake = CountGuard(&shared.handshakes);
    let connected = async { incoming.accept()?.await };
    let transport = match tokio::time::timeout(shared.limits.handshake_timeout, connected).await {
        Ok(Ok(quic)) => Transport::Quic(quic),
        Ok(Err(error)) => return tracing::debug!(%address, %error, "handshake failed"),
        Err(_) => return tracing::debug!(%address, "handshake timed out"),
    };
    drop((handshake, permit));
    serve(shared, transport, accepted, ended).await;
}

/// Checks the peer of an accepted connection, and hands over its channels.
async fn serve(
    shared: Arc<EndpointInner>,
    transport: Transport,
    accepted: mpsc::Sender<Incoming>,
    mut ended: watch::Receiver<()>,
) {
    let address = transport.remote_address();
    let peer = match shared.verified_peer(&transport) {
        Ok(peer) => peer,
        Err(refusal) => {
            let problem = refusal.to_string();
            if matches!(refusal, Refusal::NotListed(_)) {
                tracing::info!(%address, problem, "peer is not admitted; that is normal for a second while it joins");
            } else {
                tracing::warn!(%address, problem, "connection refused; check the peer's certificate");
            }
            return transport.close(REFUSED, problem.as_bytes());
        }
    };

    let _counted = CountGuard::new(&shared.connections);
    // A joiner holds only a token, and may only ask to join. It is limited as a tenant is.
    let tenant = matches!(peer.role, Role::Tenant | Role::Joiner).then(|| Arc::from(peer.name.as_str()));
    if tenant.as_ref().is_some_and(|name| !count_tenant(&shared, name)) {
        tracing::debug!(%address, %peer, "connection refused: tenants have too many");
        return transport.close(BUSY, b"too many connections of tenants");
    }

    let is_client = peer.role != Role::Node;
    let _client = is_client.then(|| CountGuard::new(&shared.client_connections));
    if is_client && shared.client_connections.load(Ordering::Relaxed) > shared.limits.client_connections_max {
        tracing::warn!(%address, %peer, "connection refused: too many clients; unmount those that are not needed");
        return transport.close(BUSY, b"too many clients");
    }

    let connection = shared.connection(transport, peer);
    tokio::select! {
        error = accept_channels(&connection, &accepted) => {
            let peer = &connection.peer;
            if connection.is_closed() {
                return tracing::debug!(%address, %peer, %error, "connection ended");
            }
            tracing::warn!(
                %address,
                %peer,
                %error,
                "connection dropped: cannot accept a channel; check the peer's version and cluster"
            );
            connection.transport.close(BROKEN, error.to_string().as_bytes());
        }
        _ = ended.changed() => {}
    }
}

/// Counts a tenant's connection for as long as the `Arc` of `name` lives. Returns false if there is no room: one tenant
/// may have half of the clients' connections, and all tenants together three quarters.
fn count_tenant(shared: &EndpointInner, name: &Arc<str>) -> bool {
    let mut all = shared.tenants.lock();
    let max = shared.limits.client_connections_max;
    all.retain(|known| known.strong_count() > 0);
    let own = all
        .iter()
        .filter(|known| known.upgrade().as_ref() == Some(name))
        .count();
    let has_room = own < max / 2 && all.len() < max / 4 * 3;
    all.extend(has_room.then(|| Arc::downgrade(name)));
    has_room
}

/// Hands over the channels of a connection until it ends or the peer breaks the rules.
async fn accept_channels(connection: &Connection, accepted: &mpsc::Sender<Incoming>) -> Error {
    loop {
        match connection.accept().await {
            Ok(incoming) => {
                if accepted.send(incoming).await.is_err() {
                    return Error::Lost("endpoint closed".into());
                }
            }
            Err(error) => return error,
        }
    }
}
