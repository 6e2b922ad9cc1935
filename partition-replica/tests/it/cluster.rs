//! Three nodes, four groups with a voter on each.

use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant, SystemTime};

use metadata::rows::genesis::Genesis;
use metadata::wire::types::TimeNs;
use multicast::ids::{GroupId, Level, ReplicaId};
use net::{ClusterCa, EndpointConfig, Identity, Role};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use partition_replica::status::ReplicaRole;
use partition_replica::{
    Error, FirstStart, GroupInfo, GroupStatus, Limits, Node, NodeConfig, NodeInfo, NodeStatus, Timeouts,
};
use test_tier::HANG;

pub const GROUPS: u16 = 4;

/// For a cluster that loses primaries. Sessions outlast the test, because its clients send no keep-alives.
pub fn timeouts() -> Timeouts {
    Timeouts {
        election: Duration::from_millis(1000),
        session_lease: 2 * HANG,
        parked_read: HANG,
        ..Timeouts::default()
    }
}

/// The preferred voters lead from the start, and no stall of the machine deposes them.
pub fn steady_timeouts() -> Timeouts {
    Timeouts {
        election: 2 * HANG,
        ..timeouts()
    }
}

/// See [`Cluster::wait_for_flush`].
pub fn flushing_timeouts() -> Timeouts {
    Timeouts {
        state_flush: Duration::from_millis(300),
        ..timeouts()
    }
}

pub struct Cluster {
    pub ca: ClusterCa,
    folder: tempfile::TempDir,
    nodes: Mutex<BTreeMap<u32, Node>>,
    infos: Vec<NodeInfo>,
    identities: BTreeMap<u32, Identity>,
    groups: Vec<GroupInfo>,
    pub timeouts: Timeouts,
    pub limits: Limits,
}

impl Cluster {
    /// All nodes running, every group with a primary.
    pub fn start() -> Cluster {
        Cluster::start_with(timeouts())
    }

    /// For a test in which no primary ends.
    pub fn start_steady() -> Cluster {
        Cluster::start_with(steady_timeouts())
    }

    pub fn start_with_sole_voter(group: GroupId, node: u32) -> Cluster {
        let limits = Limits {
            state_memory_bytes: 16 << 20,
            log_segment_bytes: 24 << 20,
            ..Limits::default()
        };
        let mut cluster = Cluster::stopped(steady_timeouts(), limits, 0);
        cluster.groups[usize::from(group.0)].voters = vec![ReplicaId(node)];
        (1..=3).for_each(|node| cluster.start_node(node));
        cluster.wait_for_primaries();
        cluster
    }

    pub fn start_with(timeouts: Timeouts) -> Cluster {
        let limits = Limits {
            state_memory_bytes: 16 << 20,
            log_segment_bytes: 24 << 20,
            ..Limits::default()
        };
        Cluster::start_limited(timeouts, limits)
    }

    pub fn start_limited(timeouts: Timeouts, limits: Limits) -> Cluster {
        Cluster::start_with_spares(timeouts, limits, 0)
    }

    /// With so many nodes more, which host nothing.
    pub fn start_with_spares(timeouts: Timeouts, limits: Limits, spares: u32) -> Cluster {
        let cluster = Cluster::stopped(timeouts, limits, spares);
        let started = Instant::now();
        for node in 1..=3 + spares {
            cluster.start_node(node);
            println!("node {node} started after {:?}", started.elapsed());
        }
        cluster.wait_for_primaries();
        println!("primaries after {:?}", started.elapsed());
        cluster
    }

    pub fn stopped(timeouts: Timeouts, limits: Limits, spares: u32) -> Cluster {
        let ca = ClusterCa::create("test").unwrap();
        // Ports are free as long as the sockets that found them are the only ones to use them.
        let sockets: Vec<UdpSocket> = (0..3 + spares)
            .map(|_| UdpSocket::bind("127.0.0.1:0").unwrap())
            .collect();
        let info = |number: u32| NodeInfo {
            number: ReplicaId(number),
            name: format!("node-{number}"),
            address: sockets[number as usize - 1].local_addr().unwrap().to_string(),
            region: format!("region-{number}"),
        };
        let infos: Vec<NodeInfo> = (1..=3 + spares).map(info).collect();
        let identities = (1..=3 + spares)
            .map(|n| (n, ca.issue(Role::Node, &format!("node-{n}")).unwrap()))
            .collect();
        let group = |id: u16| GroupInfo {
            id: GroupId(id),
            name: format!("group-{id}"),
            // Primaries are spread over the nodes.
            voters: (0..3).map(|voter| ReplicaId(1 + (u32::from(id) + voter) % 3)).collect(),
            founded: None,
        };
        let groups = (0..GROUPS).map(group).collect();
        let folder = tempfile::tempdir().unwrap();
        Cluster {
            ca,
            folder,
            nodes: Mutex::default(),
            infos,
            identities,
            groups,
            timeouts,
            limits,
        }
    }

    pub fn config(&self, node: u32) -> NodeConfig {
        let address: SocketAddr = self.infos[node as usize - 1].address.parse().unwrap();
        NodeConfig {
            number: ReplicaId(node),
            data_dir: self.folder.path().join(format!("node-{node}")),
            first_start: FirstStart::Founding,
            listen: address,
            cluster_id: "test-cluster".into(),
            nodes: self.infos.clone(),
            groups: self.groups.clone(),
            genesis: Genesis {
                inline_bytes_max: 4096,
                uid: 0,
                gid: 0,
                mode: 0o755,
                time: TimeNs(1),
                is_encrypted: false,
            },
            seed: None,
            superseded: None,
            forces: Default::default(),
            audit: None,
            founding_level: Level::NEWEST,
            identity: self.identities[&node].clone(),
            wan: None,
            limits: self.limits.clone(),
            timeouts: self.timeouts.clone(),
        }
    }

    pub fn start_node(&self, node: u32) {
        self.start_configured(node, self.config(node));
    }

    pub fn start_configured(&self, node: u32, config: NodeConfig) {
        self.start_at(node, config, &SystemTime::now);
    }

    /// On a machine with that wall clock.
    pub fn start_at(&self, node: u32, config: NodeConfig, wall: &dyn Fn() -> SystemTime) {
        let deadline = Instant::now() + HANG;
        let started = loop {
            match Node::start_at(config.clone(), wall()) {
                Ok(started) => break started,
                // The socket and the tasks of the one before linger a moment.
                Err(Error::Net(_) | Error::Locked { .. }) if Instant::now() < deadline => {
                    std::thread::sleep(Duration::from_millis(20));
                }
                Err(error) => panic!("node {node}: {error}"),
            }
        };
        self.nodes.lock().insert(node, started);
    }

    /// As `kill -9` does, as far as one process can tell.
    pub fn crash(&self, node: u32) {
        let node = self.nodes.lock().remove(&node).unwrap();
        drop(node);
    }

    pub fn shut_down(&self, node: u32) {
        let node = self.nodes.lock().remove(&node).unwrap();
        node.shutdown();
    }

    pub fn node(&self, node: u32) -> MappedMutexGuard<'_, Node> {
        MutexGuard::map(self.nodes.lock(), |nodes| nodes.get_mut(&node).unwrap())
    }

    pub fn address(&self, node: ReplicaId) -> SocketAddr {
        self.infos[node.0 as usize - 1].address.parse().unwrap()
    }

    pub fn voters(&self, group: GroupId) -> Vec<ReplicaId> {
        self.groups[usize::from(group.0)].voters.clone()
    }

    /// The founding voters, then all others.
    pub fn nodes_to_ask(&self, group: GroupId) -> Vec<ReplicaId> {
        let mut nodes = self.voters(group);
        nodes.extend(self.infos.iter().map(|info| info.number).filter(|number| number.0 > 3));
        nodes
    }

    pub fn client_endpoint(&self, name: &str) -> EndpointConfig {
        let identity = self.ca.issue(Role::Client, name).unwrap();
        EndpointConfig {
            bind: "127.0.0.1:0".parse().unwrap(),
            ..EndpointConfig::client(identity)
        }
    }

    pub fn status(&self, node: u32) -> NodeStatus {
        whole_status(&self.node(node))
    }

    /// Each running node's view of a group.
    pub fn statuses(&self, group: GroupId) -> BTreeMap<u32, GroupStatus> {
        let status = |(&number, node): (&u32, &Node)| {
            let found = whole_status(node)
                .groups
                .into_iter()
                .find(|status| status.group == group.0);
            found.map(|status| (number, status))
        };
        self.nodes.lock().iter().filter_map(status).collect()
    }

    pub fn primary(&self, group: GroupId) -> Option<ReplicaId> {
        let statuses = self.statuses(group);
        statuses
            .iter()
            .find(|(_, status)| status.role == ReplicaRole::Primary)
            .map(|(&node, _)| ReplicaId(node))
    }

    pub fn wait_for_primary(&self, group: GroupId) -> ReplicaId {
        wait_for("the group has a primary", || self.primary(group))
    }

    /// Until the state on disk has all that is applied by now. A node that shuts down does not wait for a slow disk.
    pub fn wait_for_flush(&self, group: GroupId) {
        let applied = self
            .statuses(group)
            .values()
            .map(|status| status.applied_index)
            .max()
            .unwrap();
        wait_until("the state is flushed", || {
            self.statuses(group)
                .values()
                .all(|status| status.flushed_index >= applied)
        });
    }

    pub fn wait_for_primaries(&self) {
        wait_until("every group has a primary", || {
            (0..GROUPS).all(|group| self.primary(GroupId(group)).is_some())
        });
    }

    /// All running voters have applied everything and are equal.
    pub fn check_digests(&self) {
        for group in (0..GROUPS).map(GroupId) {
            let mut seen = String::new();
            wait_until("voters are equal", || {
                let statuses = self.statuses(group);
                seen = format!("{statuses:#?}");
                let last = statuses.values().map(|status| status.last_index).max();
                statuses.len() == self.nodes.lock().len()
                    && statuses.values().all(|status| Some(status.applied_index) == last)
            });
            let digests: Vec<_> = self.statuses(group).into_values().collect();
            for pair in digests.windows(2) {
                if pair[0].applied_index == pair[1].applied_index {
                    assert_eq!(pair[0].digest, pair[1].digest, "group {group}: {seen}");
                }
                for (index, digest) in &pair[0].digests {
                    assert!(
                        pair[1].digests.get(index).is_none_or(|other| other == digest),
                        "group {group} at {index}"
                    );
                }
            }
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let started = Instant::now();
        self.nodes.lock().clear();
        println!("crashed in {:?}", started.elapsed());
    }
}

/// A status without the placeholders of replicas that were too busy to report.
fn whole_status(node: &Node) -> NodeStatus {
    wait_for("all replicas report", || Some(node.status()).filter(is_whole))
}

pub fn is_whole(status: &NodeStatus) -> bool {
    status.groups.iter().all(|group| group.role != ReplicaRole::Late)
}

/// Waits for a condition, or repeats a trial that a busy machine can spoil.
pub fn wait_until(what: &str, mut true_now: impl FnMut() -> bool) {
    wait_for(what, || true_now().then_some(()));
}

pub fn wait_for<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + HANG;
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(Instant::now() < deadline, "not in time: {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}
