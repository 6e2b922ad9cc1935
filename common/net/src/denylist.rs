//! Peers that a running process has learnt to refuse, in addition to those in the file `revoked`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, RwLock};
use quinn::Side;
use rustls_pki_types::CertificateDer;

use crate::PublicKey;
use crate::endpoint::REFUSED;
use crate::pki::{self, PeerName, Role};
use crate::transport::Transport;
use crate::trust::{CertificateInfo, Serial};

/// Why a peer with a valid handshake is not served.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refusal {
    /// Every new machine gets this until its admission has reached the node.
    #[error("{0}: the cluster's roster does not list its key")]
    NotListed(PeerName),
    #[error("{0}")]
    Other(String),
}

impl From<String> for Refusal {
    fn from(problem: String) -> Refusal {
        Refusal::Other(problem)
    }
}

impl From<&str> for Refusal {
    fn from(problem: &str) -> Refusal {
        Refusal::Other(problem.to_owned())
    }
}

/// The entries of a [`Denylist`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Denied {
    /// Revoked certificates.
    pub serials: BTreeSet<Serial>,
    /// Removed nodes: every node certificate with one of these names is refused.
    pub nodes: BTreeSet<String>,
    /// If set, a valid certificate is not enough: the peer's key must also be listed here.
    pub unless_listed: Option<Listed>,
}

/// The keys that a cluster knows, by their [ids](PublicKey::id).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listed {
    /// The keys that may act under each name.
    pub keys: BTreeMap<PeerName, BTreeSet<Serial>>,
    /// The reason to give the holder of a refused key, where there is a specific one.
    pub refusals: BTreeMap<Serial, String>,
}

impl Listed {
    fn check(&self, peer: &PeerName, key: &Serial, side: Side) -> Result<(), Refusal> {
        match (self.keys.get(peer), side) {
            (Some(keys), _) if keys.contains(key) => Ok(()),
            // A tenant's machine has a secret of its own.
            _ if peer.role == Role::Tenant => Ok(()),
            // This process has dialled a node whose name its list lacks. A listed node has named that node, and a
            // machine that was away must be able to get the newer list from it.
            (None, Side::Client) => Ok(()),
            _ => match self.refusals.get(key) {
                Some(reason) => Err(Refusal::Other(reason.clone())),
                None => Err(Refusal::NotListed(peer.clone())),
            },
        }
    }
}

/// A list that holds for all endpoints whose identities [carry it](crate::Identity::with_denylist). Clones are handles.
#[derive(Clone, Debug, Default)]
pub struct Denylist(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    denied: RwLock<Denied>,
    /// The connections of those endpoints.
    open: Mutex<Vec<Watched>>,
}

#[derive(Debug)]
struct Watched {
    transport: Weak<Transport>,
    /// The process that has made the connection. A forked child inherits the list, and must leave its parent's
    /// connections alone: a thread that the child lacks may have locked them for ever.
    pid: u32,
}

impl Denylist {
    /// Replaces the entries, and closes the connections to the peers that they refuse.
    pub fn set(&self, denied: Denied) {
        *self.0.denied.write() = denied;
        let open = self.connections_of(std::process::id());
        for transport in open.iter().filter(|transport| transport.close_reason().is_none()) {
            let chain = transport.peer_chain().map_err(Refusal::from);
            if let Err(refusal) = chain.and_then(|chain| self.check(&chain, transport.side())) {
                let problem = refusal.to_string();
                tracing::warn!(
                    address = %transport.remote_address(),
                    problem,
                    "connection closed: the peer is denied access"
                );
                transport.close(REFUSED, problem.as_bytes());
            }
        }
    }

    fn connections_of(&self, pid: u32) -> Vec<Arc<Transport>> {
        let open = self.0.open.lock();
        let own = open.iter().filter(|watched| watched.pid == pid);
        own.filter_map(|watched| watched.transport.upgrade()).collect()
    }

    /// Registers a connection, so that later changes of the list apply to it. The caller checks the connection
    /// afterwards, so that no change is missed.
    pub(crate) fn watch(&self, transport: &Arc<Transport>) {
        let mut open = self.0.open.lock();
        open.retain(|known| known.transport.strong_count() > 0);
        open.push(Watched {
            transport: Arc::downgrade(transport),
            pid: std::process::id(),
        });
    }

    /// Refuses a removed node.
    pub(crate) fn check_name(&self, peer: &PeerName) -> Result<(), String> {
        if peer.role == Role::Node && self.0.denied.read().nodes.contains(&peer.name) {
            return Err(format!(
                "node {} was removed from the cluster; stop its process",
                peer.name
            ));
        }
        Ok(())
    }

    /// Refuses a verified certificate chain that was revoked, is not listed, or belongs to a removed node.
    /// `side` is this process's.
    pub(crate) fn check(&self, chain: &[CertificateDer<'_>], side: Side) -> Result<(), Refusal> {
        let first = chain.first().ok_or("the peer presented no certificate")?;
        let (peer, _) = pki::verified_name(first)?;
        // The name comes first: a name is admitted again in the same change that revokes its old certificates.
        self.check_name(&peer)?;
        let CertificateInfo { serial, .. } = CertificateInfo::of(first)?;
        if self.0.denied.read().serials.contains(&serial) {
            return Err(format!("{peer}: the certificate {serial} was revoked").into());
        }

        match &self.0.denied.read().unless_listed {
            Some(listed) => listed.check(&peer, &PublicKey::of(first)?.id(), side),
            None => Ok(()),
        }
    }
}
