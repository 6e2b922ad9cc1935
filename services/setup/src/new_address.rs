//! Changes a server's address while the cluster has no quorum.
//!
//! `globalfs node set` is the usual way, but it needs a quorum, and a cluster may have none without the very server
//! whose address has changed. Only then does a repeated `setup` or `join` accept a new `--address`:
//!
//! 1. The command records the address in the machine's directory, as an *override* of the topology (`learn`).
//! 2. The server tells the other servers directly, because they may get the topology from nobody else (`announce`).
//!    They record an override too (`adopt_address`).
//! 3. The server writes the address into the topology once it has reached itself there, so a mistyped address changes
//!    nothing in the cluster (`publish`).

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use admin::nodes;
use admin::operator::Operator;
use cluster::config::home::{Home, NEW_ADDRESSES};
use cluster::config::topology::Topology;
use cluster::config::{Cluster, Node};
use cluster::error::{ErrorKind, Result};
use cluster::process;
use cluster::progress::Progress;
use fs_client::connect::enrolment::{self, Request};
use fs_client::connect::{ClientOptions, topology};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::checks::is_same_address;
use crate::{DEADLINE, Site, agreed_topology, as_operator, files};

/// The file with the address that is yet to be published, and the address to bind.
const PENDING: &str = "new-address.json";
/// The pause before the servers that have not confirmed the address are told again.
const ANNOUNCEMENT_PAUSE: Duration = Duration::from_secs(5);

/// Handles an `--address` that differs from the one that the server has saved. If `node set` assigned it while the
/// server was stopped, this saves the newer topology. Otherwise it becomes the server's new address, provided that the
/// command `may_move` the server and the cluster has no quorum.
pub fn learn(site: &Site, may_move: bool) -> Result {
    let Some(given) = &site.address else { return Ok(()) };
    let Some(file) = files::existing(&site.home)? else {
        return Ok(());
    };
    let Ok(node) = file.node(file.own_name()) else {
        return Ok(());
    };

    let known = || file.clone().with_topology(&Topology::load(&node.data));
    let is_known = || {
        known()
            .node(&node.name)
            .is_ok_and(|node| is_same_address(given, &node.address))
    };
    if is_known() {
        return Ok(());
    }

    let newest = topology::fetch_blocking(&file, &ClientOptions::tool(&file, None, DEADLINE)?);
    if let Some(newer) = newest
        .ok()
        .filter(|newest| newest.rank() > Topology::load(&node.data).rank())
    {
        newer.save(&node.data)?;
    }

    // The address in `cluster.toml` is not a move: it is that of the first command, which a script may repeat at every
    // start.
    if !may_move || is_known() || is_same_address(given, &node.address) {
        return Ok(());
    }

    // With a quorum, the address must be changed by `node set`.
    let agreed = process::runtime()?.block_on(as_operator(&known(), agreed_topology));
    if !agreed.is_err_and(|failure| failure.kind == ErrorKind::Unavailable) {
        return Ok(());
    }

    Site {
        address: None,
        ..site.clone()
    }
    .check_repetition(&file)?;
    let (address, listen) = site.resolve_address(crate::found::VIA_DEFAULT_ROUTE)?;
    site.home.write(PENDING, serde_json::to_vec(&(&address, listen))?)?;
    override_topology(&site.home, &node.name, &address)?;
    nodes::write_address(&file, node, &address, Some(&listen.to_string()))
}

/// Records on this machine that `address` is newer than the topology's address of `node`.
fn override_topology(home: &Home, node: &str, address: &str) -> Result {
    let mut addresses = home.new_addresses();
    addresses.insert(node.into(), address.into());
    home.write(NEW_ADDRESSES, serde_json::to_vec(&addresses)?)
}

/// Ends the overrides with which this server's saved topology has caught up.
fn end_overrides(cluster: &Cluster) -> Result {
    let mut addresses = cluster.home().new_addresses();
    let count = addresses.len();
    if count == 0 {
        return Ok(());
    }

    let saved = Topology::load(&cluster.node(cluster.own_name())?.data);
    addresses.retain(|name, address| {
        saved
            .nodes
            .iter()
            .any(|entry| entry.name == *name && entry.address != *address)
    });
    if addresses.len() < count {
        cluster.home().write(NEW_ADDRESSES, serde_json::to_vec(&addresses)?)?;
    }
    Ok(())
}

/// Writes this server's pending address into the topology. Without one, it drops the overrides that are obsolete.
pub(crate) async fn publish(cluster: &Cluster) -> Result {
    let home = cluster.home();
    let Some([address, listen]) = home.read::<[String; 2]>(PENDING)? else {
        return end_overrides(cluster);
    };
    let own = cluster.node(cluster.own_name())?;
    ping(
        cluster,
        &Node {
            address: address.clone(),
            ..own.clone()
        },
    )
    .await?;

    let file = Cluster::load(&cluster.file)?;
    as_operator(cluster, async |client| {
        let operator = Operator {
            cluster,
            client,
            timeout: DEADLINE,
            progress: &Progress::default(),
        };
        nodes::set_address(&operator, &file, own, &address, Some(&listen)).await
    })
    .await?;
    Ok(fs::remove_file(home.0.join(PENDING))?)
}

/// Fails unless the server answers at its address. The reply itself is ignored.
async fn ping(cluster: &Cluster, server: &Node) -> Result {
    enrolment::call::<serde_json::Value>(&enrolment::endpoint(cluster)?, server, &Request::Holders)
        .await
        .map(drop)
}

fn has_ever_moved(cluster: &Cluster) -> bool {
    let Ok(own) = cluster.node(cluster.own_name()) else {
        return false;
    };
    cluster.home().0.join(PENDING).exists()
        || Topology::load(&own.data)
            .nodes
            .iter()
            .any(|entry| entry.name == own.name && !entry.former_addresses.is_empty())
}

/// If this server has ever changed its address, tells each server the present one, once after each start. Never
/// returns.
pub(crate) async fn announce(present: watch::Receiver<Cluster>) {
    if !has_ever_moved(&present.borrow()) {
        return std::future::pending().await;
    }

    let mut told = BTreeSet::new();
    loop {
        let cluster = present.borrow().clone();
        for server in enrolment::servers(&cluster) {
            if !told.contains(&server.id) && send_address(&cluster, server).await.is_ok() {
                told.insert(server.id);
            }
        }
        sleep(ANNOUNCEMENT_PAUSE).await;
    }
}

async fn send_address(cluster: &Cluster, server: &Node) -> Result {
    let address = cluster.node(cluster.own_name())?.address.clone();
    enrolment::call(&enrolment::endpoint(cluster)?, server, &Request::Moved { address }).await
}

/// Handles another server's announcement: writes `address` into this server's `cluster.toml`, if the other answers only
/// there. An address that still works stays, because an operator may have chosen it.
pub(crate) async fn adopt_address(cluster: &Cluster, name: &str, address: String) -> Result {
    let known = cluster.node(name)?;
    if known.address == address || ping(cluster, known).await.is_ok() {
        return Ok(());
    }

    let moved = Node {
        address,
        ..known.clone()
    };
    ping(cluster, &moved).await?;
    override_topology(&cluster.home(), name, &moved.address)?;
    nodes::record_address(&Cluster::load(&cluster.file)?, &moved, cluster.region(&moved.region)?)
}
