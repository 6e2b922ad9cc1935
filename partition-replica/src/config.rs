//! A node's configuration and its validation. The caller parses the files.
//!
//! An *incarnation* is a number that tells a replica from earlier ones on the same node. A voter's *promises* are the
//! Paxos ballots that it has accepted.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

pub use multicast::Founded;
use multicast::ids::{GroupId, Incarnation, Level, ReplicaId};

use crate::error::{Error, Result};

/// How to treat an empty data directory. The default, to refuse it, is right for every start but the first: a voter
/// that has lost its disk has forgotten its promises and must not reuse its identity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FirstStart {
    /// Refuse it, unless it holds a file named [`INITIALISE_MARKER`](crate::INITIALISE_MARKER), which means that the
    /// cluster is being founded.
    #[default]
    No,
    /// The cluster is being founded and this node has never run: its replicas are the configured voters. Using this
    /// wrongly creates a voter that has forgotten its promises.
    Founding,
    /// The disk is new, but the groups may be old. The replicas get a new incarnation and count only once their groups
    /// have added them.
    NewDisk,
}

/// One node's view of the cluster.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// This node's number: with its disk's incarnation, the identity of all its replicas.
    pub number: ReplicaId,
    /// Where log and state live.
    pub data_dir: PathBuf,
    /// Whether a data directory that is empty or missing may be made this node's.
    pub first_start: FirstStart,
    /// UDP address to listen on.
    pub listen: SocketAddr,
    /// The cluster's permanent identity; another cluster's data is refused.
    pub cluster_id: String,
    /// All nodes of the cluster, this one included.
    pub nodes: Vec<NodeInfo>,
    /// All groups of the cluster, those without a replica here included.
    pub groups: Vec<GroupInfo>,
    /// The volume's initial settings. Used only on a group's first start, and must then be equal on all nodes.
    pub genesis: metadata::rows::genesis::Genesis,
    /// In a restored cluster, the rows with which its groups are founded instead.
    pub seed: Option<crate::backup::Seed>,
    /// The reason for refusing all updates, if a restore or a failover has continued the cluster without this node.
    /// [`Node::set_superseded`](crate::Node::set_superseded) changes it later.
    pub superseded: Option<String>,
    /// The number of each group's latest force, as far as the buckets show: see [`crate::Node::hear_forces`].
    pub forces: BTreeMap<GroupId, u64>,
    /// The level at which groups are founded. Used only for the first entry of a group's log; every founding node must
    /// support it.
    pub founding_level: Level,
    /// This node's certificate and key; its name must be this node's.
    pub identity: net::Identity,
    /// Emulated distances, if any.
    pub wan: Option<std::sync::Arc<net::wan::Wan>>,
    /// Resource limits.
    pub limits: Limits,
    /// Timeouts and intervals.
    pub timeouts: Timeouts,
    /// The audit trail, if any.
    pub audit: Option<crate::AuditConfig>,
}

/// One node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeInfo {
    /// The node's number, unique in the cluster.
    pub number: ReplicaId,
    /// The name in the node's certificate.
    pub name: String,
    /// `host:port` where it listens.
    pub address: String,
    /// The name of the node's region.
    pub region: String,
}

/// One group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupInfo {
    /// The group's number.
    pub id: GroupId,
    /// The group's name.
    pub name: String,
    /// The founding voters: 1, 3 or 5 nodes, the preferred primary first. They may all have left since.
    pub voters: Vec<ReplicaId>,
    /// Set if the group was founded later than the cluster.
    pub founded: Option<Founded>,
}

impl GroupInfo {
    /// The incarnation of the configured replica on `disk`; `None` if it could be mistaken for another replica.
    ///
    /// A founding voter has the incarnation `GENESIS`. If the group names its founder's disk, only the replica on that
    /// disk may take that incarnation.
    pub(crate) fn incarnation_on(&self, disk: Incarnation) -> Option<Incarnation> {
        match self.founded.and_then(|founded| founded.disk) {
            Some(founded) if founded == disk => Some(Incarnation::GENESIS),
            Some(_) if disk == Incarnation::GENESIS => None,
            Some(_) | None => Some(disk),
        }
    }
}

/// Bounds of one node; each names what happens at the bound.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Memory for RocksDB's caches and write buffers in all, in bytes.
    pub state_memory_bytes: usize,
    /// Log entries kept in memory as long as some member lacks them, per group, in bytes; older ones are read from
    /// disk.
    pub log_cache_bytes: usize,
    /// One segment file of the log, in bytes; also its smallest unit of deletion.
    pub log_segment_bytes: u64,
    /// Log size on disk, in bytes, beyond which the node raises an alarm with the cause. Nothing is dropped at this
    /// bound: an absent voter may still need the entries.
    pub log_bytes_max: u64,
    /// One group's log on disk, in bytes. Beyond it the oldest entries are dropped even if a voter lacks them; that
    /// voter then gets a copy of the state.
    pub group_log_bytes_max: u64,
    /// Like `group_log_bytes_max`, in entries.
    pub group_log_entries_max: u64,
    /// Clients at a time; further ones are refused.
    pub clients_max: usize,
    /// Threads for the clients that come after the first few, which share the network thread. Default none.
    pub client_threads: usize,
    /// Requests in flight per client, updates and others counted apart. At the bound an update is answered
    /// `Unavailable`; any other request pauses reading from the client's channel.
    pub client_requests_max: usize,
    /// Bytes of one client's requests under way. The bound acts like `client_requests_max`.
    pub client_request_bytes_max: usize,
    /// Frames queued to one client; at the bound it is disconnected.
    pub client_queue_frames_max: usize,
    /// Bytes queued to one client; at the bound it is disconnected.
    pub client_queue_bytes_max: usize,
    /// Subscribed keys per group; at the bound the session with the most keys has all of them invalidated.
    pub interest_keys_max: usize,
    /// Reads that wait for a replica to catch up, per group; further ones are answered `Behind`.
    pub parked_reads_max: usize,
    /// Submissions that wait for a group's thread; further ones are answered `Unavailable`.
    pub group_submissions_max: usize,
    /// Bytes of peers' messages that wait for a group's thread; further ones are dropped (peers repeat).
    pub group_message_bytes_max: usize,
    /// The members of a group compare their states at multiples of this log index. The same on all nodes.
    pub digest_interval: u64,
}

impl Limits {
    /// Bytes of each group's newest entries that the WAL caches. Small, because the ordering core keeps entries as long
    /// as a member may ask for them, and memory that is reused soon is cheaper.
    pub(crate) fn wal_cache_bytes(&self) -> usize {
        self.log_cache_bytes / 8
    }
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            state_memory_bytes: 64 << 20,
            log_cache_bytes: 8 << 20,
            log_segment_bytes: 32 << 20,
            log_bytes_max: 1 << 30,
            group_log_bytes_max: 4 << 30,
            group_log_entries_max: 16 << 20,
            clients_max: 1024,
            client_threads: 0,
            client_requests_max: 1024,
            client_request_bytes_max: 16 << 20,
            client_queue_frames_max: 16_384,
            client_queue_bytes_max: 32 << 20,
            interest_keys_max: 200_000,
            parked_reads_max: 4096,
            group_submissions_max: 8192,
            group_message_bytes_max: 64 << 20,
            digest_interval: replica::DIGEST_INTERVAL,
        }
    }
}

/// A node's timeouts and intervals.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timeouts {
    /// A follower that hears nothing from its primary for this long stands for election.
    pub election: Duration,
    /// Interval between an idle primary's heartbeats.
    pub heartbeat: Duration,
    /// Delay before an unanswered message between groups is resent.
    pub resend: Duration,
    /// A primary refuses new commands that involve a group that has been silent for this long.
    pub group_silence: Duration,
    /// A session expires after this long without a keep-alive.
    pub session_lease: Duration,
    /// Longest wait of a read for its replica to catch up; then it is answered `Behind`.
    pub parked_read: Duration,
    /// Longest interval between state flushes, which allow the log to be trimmed.
    pub state_flush: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Timeouts {
            election: Duration::from_millis(600),
            heartbeat: Duration::from_millis(120),
            resend: Duration::from_millis(500),
            group_silence: Duration::from_secs(5),
            session_lease: Duration::from_secs(60),
            parked_read: Duration::from_secs(5),
            state_flush: Duration::from_secs(60),
        }
    }
}

/// Room for the longest log record, and as much again for others.
const LOG_SEGMENT_BYTES_MIN: u64 = 24 << 20;
const LOG_SEGMENT_BYTES_MAX: u64 = 1 << 30;

impl NodeConfig {
    /// This node's own entry.
    pub fn node(&self) -> Result<&NodeInfo> {
        self.nodes
            .iter()
            .find(|node| node.number == self.number)
            .ok_or_else(|| Error::Config(format!("node {} is not among the cluster's nodes", self.number)))
    }

    /// The groups with a voter here.
    pub fn local_groups(&self) -> impl Iterator<Item = &GroupInfo> {
        self.groups.iter().filter(|group| group.voters.contains(&self.number))
    }

    pub(crate) fn check(&self) -> Result<()> {
        let me = self.node()?;
        let identity = self.identity.peer_name();
        if identity.role != net::Role::Node || identity.name != me.name {
            return Err(Error::Config(format!(
                "the certificate is for {identity}, but this node is {}",
                me.name
            )));
        }
        let problem = self
            .check_nodes()
            .or_else(|| self.check_groups())
            .or_else(|| self.check_limits());
        problem.map_or(Ok(()), |problem| Err(Error::Config(problem)))
    }

    fn check_nodes(&self) -> Option<String> {
        let (mut numbers, mut names, mut addresses) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        for node in &self.nodes {
            if !numbers.insert(node.number) || !names.insert(&node.name) || !addresses.insert(&node.address) {
                return Some(format!(
                    "node {} has the same number, name or address as another node",
                    node.name
                ));
            }
        }
        None
    }

    fn check_groups(&self) -> Option<String> {
        let mut seen = BTreeSet::new();
        for group in &self.groups {
            let voters: BTreeSet<_> = group.voters.iter().collect();
            if !seen.insert(group.id) {
                return Some(format!("group number {} is used twice", group.id));
            }
            if voters.len() != group.voters.len() || !matches!(voters.len(), 1 | 3 | 5) {
                return Some(format!("group {}: 1, 3 or 5 distinct voters are required", group.name));
            }
        }
        if !seen.contains(&GroupId::GLOBAL) {
            return Some("group 0, which holds the root directory, is missing".into());
        }
        None
    }

    fn check_limits(&self) -> Option<String> {
        let limits = &self.limits;
        if limits.log_segment_bytes < LOG_SEGMENT_BYTES_MIN || limits.log_segment_bytes > LOG_SEGMENT_BYTES_MAX {
            return Some("the log segment size must be 24 MiB to 1 GiB".into());
        }
        if limits.state_memory_bytes < 8 << 20 {
            return Some("the state store needs at least 8 MiB of memory".into());
        }
        None
    }
}
