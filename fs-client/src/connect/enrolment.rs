//! The channel on which machines join a cluster of `setup`, and keep their secrets and certificates up to date.
//!
//! *Secrets* are files of keys, and enter no log. The *roster*, the topology's list of accepted machines, has only
//! their versions. A machine that finds its own version outdated fetches the secret from a server on this channel.
//!
//! Each use of the channel carries one request and one reply. Both are JSON, like the topology.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use cluster::config::home::{self, Secret};
use cluster::config::roster::Versions;
use cluster::config::{Cluster, Node};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use futures::future::BoxFuture;
use net::{ChannelKind, Connection, Endpoint, PeerName, Role};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::ClientOptions;

/// Identifies the enrolment channel on a connection.
pub const CHANNEL: ChannelKind = ChannelKind::new(9, 1);
/// The time that a server has to accept a connection and answer a quick request.
const SERVER_TIMEOUT: Duration = Duration::from_secs(3);
/// A certificate is renewed this long before it expires: half of its lifetime.
const RENEWAL_LEAD: Duration = Duration::from_hours(net::pki::CERTIFICATE_YEARS as u64 * 365 * 24 / 2);

/// The request of a machine that is on the roster.
#[derive(Serialize, Deserialize)]
pub enum Request {
    /// Asks for [`Files`]: the secrets that are newer than `has`, and new certificates if `renews` is set. The server
    /// remembers `has` for `Holders`.
    Fetch { has: Versions, renews: bool },
    /// Gives secrets to another server. The receiver accepts them only once its topology has reached
    /// `topology_version`, because with an older roster it might pass them to a removed machine.
    Store {
        secrets: Vec<Secret>,
        topology_version: u64,
    },
    /// Asks which [`Versions`] each machine had at its last fetch, by its name.
    Holders,
    /// Has a server try a region's next bucket or keys, with its own rights and environment.
    Try {
        region: String,
        candidate: Box<BucketWithKeys>,
        is_same_bucket: bool,
    },
    /// Says that the sender, a client that expires when it is absent for too long, is still there.
    Heartbeat,
    /// Asks for how long each client that can expire has been silent, by the id of its key.
    Silences,
    /// The sender is a server, and has this address now.
    Moved { address: String },
}

/// A bucket that is proposed for a region, and not committed to the topology yet.
#[derive(Clone, Serialize, Deserialize)]
pub struct BucketWithKeys {
    pub bucket: datastore::BucketConfig,
    /// The text of its credentials file.
    pub keys: Option<String>,
}

/// The secrets and certificates that a server sends to a machine.
#[derive(Default, Serialize, Deserialize)]
pub struct Files {
    pub secrets: Vec<Secret>,
    /// The certificates as PEM, by the peer name in each.
    pub certificates: BTreeMap<String, String>,
}

impl Files {
    /// Writes the files into the machine's directory, where running processes notice them.
    pub fn install(&self, cluster: &Cluster) -> Result {
        for (peer, certificate) in &self.certificates {
            let PeerName { role, name } = peer.parse()?;
            cluster
                .home()
                .write(cluster.identity_files(role, &name).0, certificate)?;
        }
        cluster.home().install(&self.secrets)
    }
}

/// A server's answer.
pub type Reply<T> = std::result::Result<T, (ErrorKind, String)>;

/// Sends a request, and waits for the reply.
pub async fn ask<T: DeserializeOwned>(server: &Connection, request: &impl Serialize) -> Result<T> {
    let frame = serde_json::to_vec(request)?;
    let exchange = async {
        let (sender, mut receiver) = server.open(CHANNEL).await?;
        sender.send(frame.into()).await?;
        receiver
            .recv()
            .await?
            .ok_or_else(|| net::Error::Lost("no reply".into()))
    };

    let name = &server.peer().name;
    let frame = match (exchange.await, server.refusal()) {
        (Err(_), Some(reason)) => {
            return Err(Failure::new(
                ErrorKind::NotPermitted,
                format!("server {name} refuses: {reason}"),
            ));
        }
        (frame, _) => frame.or_kind_with(ErrorKind::Unavailable, || format!("server {name}"))?,
    };
    serde_json::from_slice::<Reply<T>>(&frame)?.map_err(|(kind, message)| Failure::new(kind, message))
}

/// As [`ask`], on a new connection and with a short timeout. Only for requests that a server answers at once.
pub async fn call<T: DeserializeOwned>(endpoint: &Endpoint, server: &Node, request: &Request) -> Result<T> {
    let calling = async {
        ask(
            &endpoint
                .dial(&server.address, &server.name)
                .await
                .or_kind(ErrorKind::Unavailable)?,
            request,
        )
        .await
    };
    let silent = |_| {
        Failure::new(
            ErrorKind::Unavailable,
            format!("server {} does not answer at {}", server.name, server.address),
        )
    };
    timeout(SERVER_TIMEOUT, calling).await.map_err(silent)?
}

/// The servers on the roster, those of this machine's region first.
pub fn servers(cluster: &Cluster) -> Vec<&Node> {
    let is_server = |node: &&Node| {
        cluster
            .roster
            .as_ref()
            .is_some_and(|roster| roster.is_server(&node.name))
    };
    let mut servers = Vec::from_iter(cluster.nodes.iter().filter(is_server));
    servers.sort_by_key(|node| cluster.enrolment.as_ref().is_some_and(|own| own.region != node.region));
    servers
}

/// A network endpoint that authenticates with this machine's own key.
pub fn endpoint(cluster: &Cluster) -> Result<Endpoint> {
    let options = ClientOptions::tool(cluster, None, SERVER_TIMEOUT)?;
    let options = ClientOptions {
        identity: cluster.mount_identity(&options.region),
        emulated: false,
        ..options
    };
    Ok(super::endpoint(cluster, &options)?.0)
}

/// Whether the roster has a secret for this machine that its directory lacks.
pub fn lacks_secrets(cluster: &Cluster) -> bool {
    let Some((own, roster)) = cluster.enrolment.as_ref().zip(cluster.roster.as_ref()) else {
        return false;
    };
    let has = cluster.home().versions();
    roster
        .secrets
        .iter()
        .any(|(path, version)| home::is_for(own.machine.kind, path) && has.get(path) < Some(version))
}

/// Whether this machine's client certificate expires within `RENEWAL_LEAD`. False if it cannot be read.
fn is_renewal_due(cluster: &Cluster) -> bool {
    let expiry = || {
        Some(
            cluster
                .identity(Role::Client, &cluster.enrolment.as_ref()?.machine.name)
                .ok()?
                .facts()
                .ok()?
                .expires_unix_s,
        )
    };
    expiry().is_some_and(|expiry| expiry < (UNIX_EPOCH.elapsed().unwrap_or_default() + RENEWAL_LEAD).as_secs())
}

/// Fetches outdated secrets and renews the certificates, as far as needed, from one server after the other. `cluster`
/// must include the topology, whose roster has the current versions.
pub fn refresh(cluster: &Cluster) -> BoxFuture<'_, Result> {
    Box::pin(async move {
        let is_current = || !lacks_secrets(cluster) && !is_renewal_due(cluster);
        if is_current() {
            return Ok(());
        }

        let endpoint = endpoint(cluster)?;
        let request = || Request::Fetch {
            has: cluster.home().versions(),
            renews: is_renewal_due(cluster),
        };
        let mut failure = Failure::new(ErrorKind::Unavailable, "no server has the newest keys");
        for server in servers(cluster) {
            match call::<Files>(&endpoint, server, &request()).await {
                Ok(files) => files.install(cluster)?,
                Err(error) => failure = error,
            }
            if is_current() {
                // The server remembers the versions in a request, so a second fetch tells it that the secrets are here.
                let _receipt = call::<Files>(&endpoint, server, &request()).await;
                return Ok(());
            }
        }
        Err(failure)
    })
}
