//! Simulated QUIC endpoints: binding to an address, and the handshake that establishes a connection.
//!
//! Nothing is encrypted, but each side verifies the other's certificates.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use net::simulated::{self, ApplicationClose, Chain, ConnectionError, Pending, Session, VarInt};
use net::{EndpointConfig, Identity, Tuning};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::connection::{self, Handle, Party};
use super::{RETRANSMISSION, route};
use crate::kernel::{self, Machine, Process};

const FIRST_EPHEMERAL_PORT: u16 = 32_768;

/// The socket that was bound last at each address. It may be closed, or belong to a dead process.
static BOUND: Mutex<BTreeMap<SocketAddr, Weak<Port>>> = Mutex::new(BTreeMap::new());

/// The state of a bound socket.
#[derive(Debug)]
struct Port {
    process: Process,
    address: SocketAddr,
    identity: Mutex<Identity>,
    tuning: Tuning,
    /// Queues incoming connections. `None` if the socket accepts none, or is closed.
    backlog: Mutex<Option<mpsc::UnboundedSender<Arc<dyn Session>>>>,
    /// The receiving end of `backlog`.
    accepted: tokio::sync::Mutex<mpsc::UnboundedReceiver<Arc<dyn Session>>>,
    /// This side's connections, dialled or accepted, which close with the socket.
    connections: Mutex<Vec<Weak<Handle>>>,
}

#[derive(Debug)]
struct Socket(Arc<Port>);

pub fn bind(config: &EndpointConfig) -> io::Result<Box<dyn simulated::Socket>> {
    let port = match config.bind.port() {
        0 => FIRST_EPHEMERAL_PORT | BOUND.lock().len() as u16,
        chosen => chosen,
    };
    let address = SocketAddr::from((Machine::current().address(), port));
    if listener(address).is_some() {
        return Err(io::ErrorKind::AddrInUse.into());
    }

    let (backlog, accepted) = mpsc::unbounded_channel();
    let port = Arc::new(Port {
        process: Process::current(),
        address,
        identity: Mutex::new(config.identity.clone()),
        tuning: config.tuning.clone(),
        backlog: Mutex::new(config.accepts.then_some(backlog)),
        accepted: accepted.into(),
        connections: Mutex::default(),
    });
    BOUND.lock().insert(address, Arc::downgrade(&port));
    Ok(Box::new(Socket(port)))
}

fn listener(address: SocketAddr) -> Option<Arc<Port>> {
    let port = BOUND.lock().get(&address)?.upgrade()?;
    let is_listening = port.process.ending().is_none() && port.backlog.lock().is_some();
    is_listening.then_some(port)
}

/// The process that accepts connections at an address.
pub(super) fn process_at(address: SocketAddr) -> Option<Process> {
    listener(address).map(|port| port.process)
}

impl Port {
    fn party(&self) -> Party {
        Party {
            process: self.process,
            address: self.address,
            chain: simulated::chain_of(&self.identity.lock()).clone(),
        }
    }

    /// Whether this side accepts the peer's certificates. Signatures are slow to verify, and no run lasts until a
    /// certificate expires, so each machine remembers the chains that have passed.
    fn trusts(&self, peer: &Port) -> bool {
        static VERIFIED: Mutex<Vec<(Machine, net::Fingerprint, Chain)>> = Mutex::new(Vec::new());

        let chain = peer.party().chain;
        let identity = self.identity.lock();
        let key = (self.process.machine(), identity.fingerprint(), chain);
        if VERIFIED.lock().contains(&key) {
            return true;
        }

        let passes = simulated::passes_handshake(&identity, &key.2);
        VERIFIED.lock().extend(passes.then_some(key));
        passes
    }

    /// Retries until a listener is reachable in both directions, with no timeout. The handshake takes one round trip.
    async fn connect(self: Arc<Port>, address: SocketAddr) -> Result<Arc<dyn Session>, ConnectionError> {
        let is_reached =
            |peer: &Arc<Port>| route(self.process, peer.process).is_open && route(peer.process, self.process).is_open;
        let peer = loop {
            match listener(address).filter(is_reached) {
                Some(peer) => break peer,
                None => sleep(2 * RETRANSMISSION).await,
            }
        };

        sleep(kernel::jittered(2 * route(self.process, peer.process).line.delay)).await;
        if !self.trusts(&peer) || !peer.trusts(&self) {
            let reason = "the cryptographic handshake failed: invalid peer certificate".into();
            return Err(ConnectionError::ApplicationClosed(ApplicationClose {
                error_code: VarInt::MAX,
                reason,
            }));
        }

        let [dialled, accepted] = connection::establish([self.party(), peer.party()], &self.tuning);
        self.connections.lock().push(Arc::downgrade(&dialled));
        peer.connections.lock().push(Arc::downgrade(&accepted));
        if let Some(backlog) = &*peer.backlog.lock() {
            let _ = backlog.send(accepted);
        }
        Ok(dialled)
    }
}

impl simulated::Socket for Socket {
    fn local_addr(&self) -> SocketAddr {
        self.0.address
    }

    fn connect(&self, address: SocketAddr) -> Pending<Result<Arc<dyn Session>, ConnectionError>> {
        Box::pin(self.0.clone().connect(address))
    }

    fn accept(&self) -> Pending<Option<Arc<dyn Session>>> {
        let port = self.0.clone();
        Box::pin(async move { port.accepted.lock().await.recv().await })
    }

    fn renew(&self, identity: &Identity) {
        *self.0.identity.lock() = identity.clone();
    }

    fn close(&self, code: VarInt, reason: &[u8]) {
        self.0.backlog.lock().take();
        self.0
            .connections
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .for_each(|handle| handle.close(code, reason));
    }
}
