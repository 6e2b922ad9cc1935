//! The interface through which a simulator replaces UDP, QUIC and TLS. The `globalfs` program never uses it.
//!
//! Everything above a connection's byte streams stays as it is: names, revocations and the roster, channels, frames and
//! links. The traits mirror the types of `quinn`, and their methods mean the same.

use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
pub use quinn::{ApplicationClose, ConnectionError, ConnectionStats, Dir, ReadError, Side, VarInt, WriteError};
use rustls_pki_types::CertificateDer;

use crate::{CertificateStatus, EndpointConfig, Identity, tls};

/// A future of the simulator.
pub type Pending<T> = Pin<Box<dyn Future<Output = T> + Send>>;
/// A peer's certificate and those of its issuers.
pub type Chain = Vec<CertificateDer<'static>>;
/// Gives the calling process a socket.
pub type Bind = fn(&EndpointConfig) -> io::Result<Box<dyn Socket>>;
/// Both halves of a stream. Of a one-way stream only one is used.
pub type Stream = (Box<dyn Writer>, Box<dyn Reader>);

pub(crate) static NETWORK: OnceLock<Bind> = OnceLock::new();

/// Makes all later endpoints get their sockets from `bind`, and none open a real one. Later calls change nothing.
pub fn install(bind: Bind) {
    NETWORK.get_or_init(|| bind);
}

/// The certificates that an endpoint with this identity presents.
pub fn chain_of(identity: &Identity) -> &Chain {
    &identity.chain
}

/// Whether TLS would accept these certificates. Revocations are checked after the handshake.
pub fn passes_handshake(own: &Identity, peer: &Chain) -> bool {
    matches!(
        tls::standing(&own.trust, peer),
        Ok(CertificateStatus::Valid | CertificateStatus::Revoked)
    )
}

/// In place of `quinn::Endpoint`.
pub trait Socket: Debug + Send + Sync {
    /// The address bound.
    fn local_addr(&self) -> SocketAddr;
    /// Completes a handshake, or waits for ever for an answer.
    fn connect(&self, address: SocketAddr) -> Pending<Result<Arc<dyn Session>, ConnectionError>>;
    /// The next connection whose handshake is complete; `None` once the socket is closed.
    fn accept(&self) -> Pending<Option<Arc<dyn Session>>>;
    /// Uses another identity for later handshakes.
    fn renew(&self, identity: &Identity);
    /// Closes all connections.
    fn close(&self, code: VarInt, reason: &[u8]);
}

/// In place of `quinn::Connection`. It closes when it and all its streams are dropped.
pub trait Session: Debug + Send + Sync {
    /// The certificates that the peer has presented.
    fn peer_chain(&self) -> Chain;
    /// Whether this side has dialled.
    fn side(&self) -> Side;
    /// The peer's address.
    fn remote_address(&self) -> SocketAddr;
    /// The counts of datagrams, bytes and frames.
    fn stats(&self) -> ConnectionStats;
    /// The round trip.
    fn rtt(&self) -> Duration;
    /// Opens a stream. The peer learns of it with its first bytes.
    fn open(self: Arc<Self>, direction: Dir) -> Result<Stream, ConnectionError>;
    /// The next stream that the peer has opened.
    fn accept(self: Arc<Self>, direction: Dir) -> Pending<Result<Stream, ConnectionError>>;
    /// Ends the connection at once.
    fn close(&self, code: VarInt, reason: &[u8]);
    /// Why the connection has ended, if it has.
    fn close_reason(&self) -> Option<ConnectionError>;
    /// Waits until the connection has ended.
    fn closed(&self) -> Pending<ConnectionError>;
}

/// In place of `quinn::SendStream`. Dropping it finishes the stream.
pub trait Writer: Send + Sync {
    /// Sends bytes.
    fn write(&mut self, chunks: &[Bytes]) -> Result<(), WriteError>;
    /// Waits until the peer has stopped reading, or the connection has ended.
    fn stopped(&self) -> Pending<WriteError>;
}

/// In place of `quinn::RecvStream`. Dropping it stops the writer.
pub trait Reader: Debug + Send + Sync {
    /// The next bytes, at most `len_max`; `None` at the end of the stream.
    fn poll_read(&mut self, context: &mut Context<'_>, len_max: usize) -> Poll<Result<Option<Bytes>, ReadError>>;
}
