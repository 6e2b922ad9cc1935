//! A machine finds its cluster through the nodes in its `cluster.toml`, but in time all of those may be removed or get
//! new addresses. So the machine saves the nodes that it learns from the *topology*, the cluster's own list of regions,
//! nodes and groups, and contacts them too.

use net::Trust;
use serde::{Deserialize, Serialize};

use super::Cluster;
use super::topology::{NodeEntry, Topology};

/// The file of the saved nodes, in the directory of the certificates.
const FILE_NAME: &str = "nodes.json";

#[derive(Default, Serialize, Deserialize)]
struct Saved {
    /// The fingerprint of the cluster's certificate authority. A restore replaces the authority, and so voids the file.
    authority: String,
    /// The rank of the topology that `nodes` came from: the number of failovers, then the version. Only a topology with
    /// a higher rank replaces them.
    rank: (u64, u64),
    nodes: Vec<NodeEntry>,
}

/// Reads the saved nodes. A file that is missing, unreadable or from another authority counts as empty.
fn load(file: &Cluster) -> Saved {
    let authority = Trust::load(&file.authority_file())
        .map(|trust| trust.fingerprint().to_string())
        .unwrap_or_default();
    let saved = std::fs::read(file.tls.join(FILE_NAME))
        .ok()
        .and_then(|bytes| serde_json::from_slice(&bytes).ok());
    saved
        .filter(|saved: &Saved| saved.authority == authority)
        .unwrap_or(Saved {
            authority,
            ..Saved::default()
        })
}

/// Saves the topology's nodes that `file`, the machine's `cluster.toml`, lacks or has at a former address.
pub fn save(file: &Cluster, topology: &Topology) {
    let is_missing_or_moved = |entry: &&NodeEntry| {
        !entry.removed
            && !file
                .node(&entry.name)
                .is_ok_and(|own| !entry.former_addresses.contains(&own.address))
    };
    let nodes = Vec::from_iter(topology.nodes.iter().filter(is_missing_or_moved).cloned());
    let saved = load(file);
    if nodes == saved.nodes || topology.rank() <= saved.rank {
        return;
    }

    let bytes = serde_json::to_vec(&Saved {
        rank: topology.rank(),
        nodes,
        ..saved
    })
    .unwrap_or_default();
    let temporary = file.tls.join(format!("{FILE_NAME}.{}", std::process::id()));
    if let Err(error) = net::replace_file(&file.tls.join(FILE_NAME), &temporary, &bytes, None) {
        tracing::info!(%error, folder = %file.tls.display(), "cannot save the cluster's nodes; keep cluster.toml up to date");
    }
}

/// Returns the configuration `file` with the saved nodes merged in, for contacting the cluster.
pub fn with_saved(file: &Cluster) -> Cluster {
    let mut known = file.clone();
    for entry in load(file).nodes {
        let node = entry.as_seen_from(file);
        match known
            .nodes
            .iter_mut()
            .find(|own| own.name == node.name || own.id == node.id)
        {
            Some(own) => *own = node,
            None => known.nodes.push(node),
        }
    }
    known
}
