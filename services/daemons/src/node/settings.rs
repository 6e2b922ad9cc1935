//! Translates the cluster's configuration into the settings of one node, for running it or for checking its data.

use cluster::config::{self, Cluster};
use cluster::error::Result;
use cluster::units::ByteSize;
use metadata::rows::genesis::Genesis;
use metadata::wire::types::TimeNs;
use net::Role;
use partition_replica::{FirstStart, GroupInfo, Limits, NodeConfig, NodeInfo, Timeouts};

/// A node's settings from the configuration, without command-line overrides.
pub fn config_of(cluster: &Cluster, node: &cluster::config::Node) -> Result<NodeConfig> {
    let memory = cluster.limits.node_memory;
    Ok(NodeConfig {
        number: node.id,
        data_dir: node.data.clone(),
        first_start: FirstStart::No,
        listen: node.resolve_listen()?,
        cluster_id: cluster.name.clone(),
        nodes: node_infos(cluster),
        groups: group_infos(cluster),
        genesis: genesis(cluster),
        // The next three fields matter only after a restore or a failover: the restored rows, a reason to refuse all
        // updates, and the groups that were taken from this region.
        seed: None,
        superseded: None,
        forces: Default::default(),
        audit: None,
        founding_level: cluster.volume.level,
        identity: cluster.identity(Role::Node, &node.name)?,
        wan: cluster.watch_wan()?,
        limits: Limits {
            log_bytes_max: cluster.limits.node_log.0,
            ..limits(memory, cluster.groups.len())
        },
        timeouts: Timeouts {
            election: cluster.timeouts.election,
            heartbeat: cluster.timeouts.election / 5,
            session_lease: cluster.timeouts.session,
            ..Timeouts::default()
        },
    })
}

/// The cluster's nodes, as a node needs to know them.
pub fn node_infos(cluster: &Cluster) -> Vec<NodeInfo> {
    let info = |node: &config::Node| NodeInfo {
        number: node.id,
        name: node.name.clone(),
        address: node.address.clone(),
        region: node.region.clone(),
    };
    cluster.nodes.iter().map(info).collect()
}

/// The cluster's groups, as a node needs to know them.
pub fn group_infos(cluster: &Cluster) -> Vec<GroupInfo> {
    let info = |group: &config::Group| GroupInfo {
        id: group.id,
        name: group.name.clone(),
        voters: cluster.voters(group).map(|voter| voter.id).collect(),
        founded: group.founded,
    };
    cluster.groups.iter().map(info).collect()
}

/// The volume's initial settings, which a group uses only at its first start.
fn genesis(cluster: &Cluster) -> Genesis {
    let volume = cluster.volume;
    Genesis {
        // The configuration's check bounds the inline limit and the time, so neither cast overflows.
        inline_bytes_max: cluster.limits.inline.0 as u32,
        uid: volume.uid,
        gid: volume.gid,
        mode: volume.mode,
        time: TimeNs(volume.created_unix_s as i64 * 1_000_000_000),
        is_encrypted: volume.key.is_some(),
    }
}

/// Memory that a node needs per entry of its log.
const ENTRY_BYTES: usize = 16;

/// Divides a node's memory: half for the state store, a quarter for recent log entries, the rest for queues and code.
/// While a voter is down, the index of the entries it lacks may take up to another quarter.
pub fn limits(memory: ByteSize, groups: usize) -> Limits {
    let default = Limits::default();
    let bytes = usize::try_from(memory.0).unwrap_or(usize::MAX);
    let groups = groups.max(1);
    let log_cache = (bytes / 4 / groups).clamp(1 << 20, 64 << 20);
    let client_queue = (bytes / 16).clamp(8 << 20, default.client_queue_bytes_max.max(8 << 20));
    let log_entries = (bytes / 4 / groups / ENTRY_BYTES).clamp(1 << 18, 16 << 20);
    Limits {
        group_log_entries_max: log_entries as u64,
        state_memory_bytes: (bytes / 2).max(8 << 20),
        log_cache_bytes: log_cache,
        client_queue_bytes_max: client_queue,
        // The network thread and a group's thread need a processor each.
        client_threads: datastore::workers::count().saturating_sub(2),
        ..default
    }
}
