//! A client's configuration and its validation. The caller parses files and options.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use multicast::ids::{GroupId, ReplicaId, SessionId};

use crate::bookmark::PastDirectory;
use crate::error::{Error, Result};
use crate::handover::Handover;
use crate::tenancy::Tenancy;

/// One node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeInfo {
    /// Its number: the identity of its replicas.
    pub number: ReplicaId,
    /// Its name, as in its certificate.
    pub name: String,
    /// Its region.
    pub region: String,
    /// `host:port` where it listens.
    pub address: String,
}

/// One group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupInfo {
    /// Its number.
    pub id: GroupId,
    /// Its name.
    pub name: String,
    /// The founding voters, the preferred primary first. They may have been replaced since.
    pub voters: Vec<ReplicaId>,
}

/// Bounds of one client; each names what happens at the bound.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Bytes written and not yet uploaded or sent, over all files; writers wait at the bound. Default 64 MiB.
    pub dirty_bytes_max: usize,
    /// Entries of the metadata cache; at the bound the least used go. About 300 bytes each. Default 200,000.
    pub cache_entries_max: usize,
    /// Updates under way in each group; further ones wait. Default 1,024.
    pub updates_max: usize,
    /// Reads under way in each group; further ones wait. Default 4,096.
    pub reads_max: usize,
    /// Files up to this length travel in the metadata. The nodes' setting must not be smaller. Default 4 KiB.
    pub inline_bytes_max: u32,
    /// Changes in one write command; a larger flush is sent in several. Default 512.
    pub changes_max: usize,
    /// Minimum of blobs fetched ahead of a sequential reader: more if the bucket is far and the store has room. Default
    /// 3.
    pub read_ahead_blobs: u32,
    /// Bytes of one journal's copy of its inodes; at the bound it ends, and another begins. Default 64 MiB.
    pub leased_bytes_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            dirty_bytes_max: 64 << 20,
            cache_entries_max: 200_000,
            updates_max: 1024,
            reads_max: 4096,
            inline_bytes_max: 4096,
            changes_max: 512,
            read_ahead_blobs: 3,
            leased_bytes_max: 64 << 20,
        }
    }
}

/// Times of one client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timeouts {
    /// An operation that is not answered for this long fails with `ETIMEDOUT`, unless it is to wait. Default 30 s.
    pub deadline: Duration,
    /// A request that is not answered for this long is sent again, a read to another replica. Default 8 s.
    pub attempt: Duration,
    /// The interval between keep-alives of a session. Default 10 s.
    pub keep_alive: Duration,
    /// Written data are flushed in the background at this age. Default 5 s.
    pub flush_after: Duration,
    /// The time allowed for flushing, and for closing the session, at shutdown. Default 5 s.
    pub close: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Timeouts {
            deadline: Duration::from_secs(30),
            attempt: Duration::from_secs(8),
            keep_alive: Duration::from_secs(10),
            flush_after: Duration::from_secs(5),
            close: Duration::from_secs(5),
        }
    }
}

/// How fresh an answer must be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// Answers include all that this client has seen, and its causes. They come from the cache or the nearest replica.
    #[default]
    Causal,
    /// Causal, and an open sees everything acknowledged in the inode's group before, as on NFS. Costs a request to the
    /// primary for each open(2), and before a name is reported missing.
    CloseToOpen,
    /// Answers include everything acknowledged anywhere before the request. They come from the primary, which confirms
    /// with a quorum, and never from the cache.
    Linearizable,
}

/// The behaviour of operations that need an unreachable group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnCut {
    /// They wait until the group is back or the caller is interrupted.
    Block,
    /// They fail at the deadline, and at once where the group has been silent for that long.
    #[default]
    Error,
}

/// When a new file that is opened for writing is created in the metadata.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Creation {
    /// Before open(2) returns.
    Immediate,
    /// With its first flush or after a moment, and before any change that may depend on it. close(2) reports a
    /// conflict. Files opened with `O_EXCL` are created immediately.
    #[default]
    Deferred,
}

/// When a change is committed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Durability {
    /// Before its call returns; written data before close(2) returns.
    #[default]
    Call,
    /// Shortly after its call has returned, in order, and before fsync(2) returns.
    Fsync,
}

/// A deadline that never passes in practice.
pub(crate) const FOREVER: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// A closed session that another client can resume. Groups remember a bounded number of ended sessions, so that nothing
/// executes twice when a mount returns late. A series of short-lived clients shares one session so as not to displace
/// those. Only for clients that upload nothing: blobs are named after the session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionResume {
    pub(crate) session: SessionId,
    /// Sequence of the next command.
    pub(crate) next: u64,
}

/// The behaviour that a client's user can choose. Most fields are mount options.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientSettings {
    /// How fresh answers must be.
    pub consistency: Consistency,
    /// The behaviour of operations that need an unreachable group.
    pub on_cut: OnCut,
    /// When new files are created in the metadata.
    pub creation: Creation,
    /// When changes are committed.
    pub durability: Durability,
    /// Files that are read get a new time of access, as `relatime` has it.
    pub access_times: bool,
    /// Whether metadata are prefetched for programs that walk through directories.
    pub prefetch: bool,
    /// Whether a series of small new files is committed to the log first, and uploaded afterwards. A client of
    /// a cluster ignores this if no compactor runs, or if its region's bucket is a directory.
    pub log_first: bool,
    /// Whether a file's handles go on working after its lock has expired.
    pub ignores_lost_locks: bool,
    /// The client is a mount of a read-only mirror: it has no sessions, and its locks are its machine's own.
    pub is_mirror: bool,
    /// Whether directories have `.snapshots`.
    pub snapshots: bool,
    /// The client shows this past directory instead of the present root, and is read-only.
    pub root: Option<PastDirectory>,
    /// The local user and group that stand for a tenant's fixed owner.
    pub as_user: Option<(u32, u32)>,
}

impl Default for ClientSettings {
    fn default() -> ClientSettings {
        ClientSettings {
            consistency: Consistency::default(),
            on_cut: OnCut::default(),
            creation: Creation::default(),
            durability: Durability::default(),
            access_times: false,
            prefetch: true,
            log_first: false,
            ignores_lost_locks: false,
            is_mirror: false,
            snapshots: true,
            root: None,
            as_user: None,
        }
    }
}

/// A client's view of the cluster and its bounds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientConfig {
    /// The region where this client runs.
    pub region: String,
    /// All nodes.
    pub nodes: Vec<NodeInfo>,
    /// All groups.
    pub groups: Vec<GroupInfo>,
    /// Identifies the mount and its host in session listings.
    pub label: String,
    /// Bounds.
    pub limits: Limits,
    /// Times.
    pub timeouts: Timeouts,
    /// What the user has chosen.
    pub settings: ClientSettings,
    /// The session to go on with; a new one if there is none.
    pub past: Option<SessionResume>,
    /// Present for a tenant's client.
    pub tenancy: Option<Arc<Tenancy>>,
    /// The state that a mount passes from one process to the next.
    pub handover: Handover,
}

impl ClientConfig {
    /// The defaults for a cluster.
    #[must_use]
    pub fn new(region: impl Into<String>, nodes: Vec<NodeInfo>, groups: Vec<GroupInfo>) -> ClientConfig {
        ClientConfig {
            region: region.into(),
            nodes,
            groups,
            label: String::new(),
            limits: Limits::default(),
            timeouts: Timeouts::default(),
            settings: ClientSettings::default(),
            past: None,
            tenancy: None,
            handover: Handover::default(),
        }
    }

    /// True if the client can never make updates.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.settings.is_mirror || self.settings.root.is_some()
    }

    /// How long an operation of an application may wait for groups.
    #[must_use]
    pub fn patience(&self) -> Duration {
        match self.settings.on_cut {
            OnCut::Block => FOREVER,
            OnCut::Error => self.timeouts.deadline,
        }
    }

    /// Refuses what cannot work.
    pub fn check(&self) -> Result<()> {
        let fail = |why: String| Err(Error::Config(why));
        let numbers: BTreeSet<ReplicaId> = self.nodes.iter().map(|node| node.number).collect();
        if numbers.len() != self.nodes.len() {
            return fail("two nodes in the configuration have the same number".into());
        }
        let mut ids = BTreeSet::new();
        for group in &self.groups {
            if !ids.insert(group.id) {
                return fail(format!("group number {} appears twice in the configuration", group.id));
            }
            if group.voters.is_empty() {
                return fail(format!("group {} has no voters", group.name));
            }
        }
        if !ids.contains(&GroupId::GLOBAL) {
            return fail("the configuration has no group 0, which holds the root directory".into());
        }
        if self.settings.durability == Durability::Fsync && self.settings.consistency == Consistency::Linearizable {
            return fail("a linearizable client cannot answer updates before they are committed".into());
        }
        if self.limits.dirty_bytes_max < 2 * metadata::wire::types::BLOB_BYTES_MAX as usize {
            return fail("the write buffer must hold at least two blobs (8 MiB)".into());
        }
        Ok(())
    }
}
