//! A node's status report. Serializes to JSON; fields are only ever added.
//!
//! A node hosts *replicas* of *groups*, each of which orders and stores one part of the namespace. A group's *primary*
//! appends to its log, and a *ballot* (a round and its owner) numbers the primary's election. An *incarnation*
//! distinguishes a replica from earlier ones on the same node, and a *digest* is a hash of all of a replica's rows.
//!
//! *Copy* has two meanings here. `CopyStatus` describes a state transfer, which sends a group's rows to a replica.
//! `MissingCopies` counts the blobs that a region's bucket should have and lacks.
//!
//! Three services look after blobs. The *collector* deletes those that no file refers to any more, the *sweep* deletes
//! those that were uploaded but never referenced, and the *scrub* compares a bucket with the metadata.

mod observations;
mod ordering;
mod sources;
mod upgrade;

use std::collections::BTreeMap;
use std::fmt;

use metadata::Store;
use metadata::rows::copies;
use metadata::wire::copies::Queue;
use metadata::wire::types::BlobId;
use multicast::membership::MemberRole;
use serde::{Deserialize, Serialize};

use crate::storage::wal::LogRetention;

pub use observations::{BucketReport, LayoutReport, Observations, ProbeRequests};
pub(crate) use ordering::of_core;
pub use sources::{FollowStatus, SourceRequests, SourceStatus};
pub use upgrade::{OlderClient, UpgradeObstacle};

/// The status of one node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The node's number.
    pub node: u32,
    /// The node's name.
    pub name: String,
    /// The node's region.
    pub region: String,
    /// The process id.
    pub pid: u32,
    /// The bound address.
    pub listen: String,
    /// Milliseconds since the node started.
    pub uptime_ms: u64,
    /// The failure that is stopping the node, if any.
    pub failure: Option<String>,
    /// Connected clients.
    pub clients: usize,
    /// Log, state and memory.
    pub storage: StorageStatus,
    /// Links to other nodes, by name.
    pub peers: BTreeMap<String, PeerStatus>,
    /// The highest level that the node supports.
    pub newest_level: u16,
    /// The disk's incarnation: `0` if it was formatted when the cluster was founded.
    #[serde(default)]
    pub disk: Option<String>,
    /// The hosted replicas.
    pub groups: Vec<GroupStatus>,
    /// Collection of unreferenced blobs of the groups whose primary is here, once it has begun.
    #[serde(default)]
    pub collector: Option<CollectorStatus>,
    /// The region's bucket, if this node monitors it.
    #[serde(default)]
    pub bucket: Option<BucketStatus>,
    /// The buckets that this node scrubs.
    #[serde(default)]
    pub scrubs: Vec<ScrubStatus>,
    /// The buckets that this node has swept completely.
    #[serde(default)]
    pub swept: Vec<SweptBucket>,
    /// Compaction of the files of the groups whose primary is here.
    #[serde(default)]
    pub compactor: CompactorStatus,
    /// The backups of the groups whose primary is here.
    #[serde(default)]
    pub backup: BackupStatus,
    /// Client requests since the node started, by kind.
    #[serde(default)]
    pub requests: BTreeMap<String, net::latency::Reading>,
    /// The sessions that were opened at this node and not closed.
    #[serde(default)]
    pub sessions: Vec<SessionStatus>,
    /// The connected clients that run the previous release.
    #[serde(default)]
    pub older_clients: Vec<OlderClient>,
    /// Set while the node serves nobody, because other nodes keep its groups from raising their levels.
    #[serde(default)]
    pub upgrade_obstacle: Option<UpgradeObstacle>,
    /// How the node's clock compares with others.
    #[serde(default)]
    pub clock: ClockStatus,
    /// Tenants, keys and the audit trail.
    #[serde(default)]
    pub access: AccessStatus,
    /// What clients have reported since the node's start.
    #[serde(default)]
    pub traffic: TrafficStatus,
    /// The reads of each group that clients of the node's region have reported to it, whichever replica has answered.
    #[serde(default)]
    pub group_reads: BTreeMap<u16, u64>,
    /// For each other node, the last *clone* (a process on a copy of that node's disk) that this node has refused since
    /// its start.
    #[serde(default)]
    pub refused_clones: Vec<RefusedClone>,
    /// The [founding ids](crate::founding_id) in the node's replica of `global`, in hexadecimal. These
    /// random numbers distinguish clusters that were founded from the same files.
    #[serde(default)]
    pub founding_ids: Option<Vec<String>>,
    /// When the disk was formatted, in Unix time. Unknown if an older version did that.
    #[serde(default)]
    pub formatted_at_ms: Option<u64>,
    /// What the node's services have seen.
    #[serde(default)]
    pub observations: Observations,
}

/// A process that has tried to run on a copy of a node's disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedClone {
    /// The node's name.
    pub node: String,
    /// Where it ran, if it was refused at its start.
    pub address: Option<String>,
    /// Milliseconds since the refusal.
    pub elapsed_ms: u64,
}

/// The bytes of files that programs have moved. Each client reports to one node, in its own region if it can.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficStatus {
    /// Bytes read, unless the kernel had them.
    pub read_bytes: u64,
    /// Bytes written.
    pub written_bytes: u64,
}

impl TrafficStatus {
    /// Wraps around, because clients may report any number.
    pub(crate) fn add(&mut self, read_bytes: u64, written_bytes: u64) {
        self.read_bytes = self.read_bytes.wrapping_add(read_bytes);
        self.written_bytes = self.written_bytes.wrapping_add(written_bytes);
    }
}

/// By how many ms a node's clock is ahead of others; negative if it is behind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockStatus {
    /// Relative to the median of all nodes' clocks.
    pub ahead_of_cluster_ms: i64,
    /// Relative to the machine's wall clock, which the node reads only at its start.
    pub ahead_of_machine_ms: i64,
}

/// A session of a mount or a tool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionStatus {
    /// The session's id.
    pub session: String,
    /// The name in the client's certificate.
    pub client: String,
    /// The client's own description.
    pub label: String,
    /// The time since the last keep-alive.
    pub silence_ms: u64,
    /// Always false: the releases that it once marked cannot connect. `status --json` has published the field.
    #[serde(default)]
    pub is_older: bool,
}

/// The periodic comparison of a region's bucket with the metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubStatus {
    /// The bucket's region.
    pub region: String,
    /// When the last scrub ended, in seconds since 1970.
    pub finished_unix_s: Option<u64>,
    /// The blobs that the last scrub found lost or damaged.
    pub repairs: u64,
    /// The unreferenced objects that the last scrub found.
    pub unknown: u64,
    /// Why the current scrub makes no progress.
    pub problem: Option<String>,
}

/// What the latest pass of the sweep has found in a bucket, whether files use it or not.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SweptBucket {
    /// The bucket's region.
    pub region: String,
    /// The number of blobs.
    pub blobs: u64,
    /// Their bytes.
    pub stored_bytes: u64,
}

/// A node's part in access control.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessStatus {
    /// The version of the access document (the cluster's record of tenants and master key ids) that the node enforces.
    pub version: u64,
    /// The ids of the master keys that blobs may need. The last one encrypts new blobs.
    pub keys_in_use: Vec<String>,
    /// Why the audit trail cannot be written.
    pub audit_problem: Option<String>,
}

/// A node's part in the backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupStatus {
    /// The node knows that the backup is on.
    pub is_on: bool,
    /// The ids of the master keys in its key file.
    pub keys: Vec<String>,
    /// What keeps it from writing.
    pub problems: Vec<String>,
}

/// How far the backup of all groups has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupAge {
    /// All groups have a backup.
    pub is_restorable: bool,
    /// The age of the state that a restore reaches at least, or else the time since the backup was switched on.
    pub seconds: u64,
}

impl BackupAge {
    pub(crate) fn of(store: &impl metadata::Store, now: multicast::Time) -> Option<BackupAge> {
        let backup = metadata::rows::backup::status(store).ok()??;
        let now = metadata::wire::types::TimeNs(i64::try_from(now.0).ok()?);
        let seconds = metadata::rows::backup::age_seconds(store, &backup, now).ok()?;
        Some(BackupAge {
            is_restorable: backup.time.is_some(),
            seconds,
        })
    }
}

/// The work of a node's compactor.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompactorStatus {
    /// Bytes rewritten since the start.
    pub rewritten_bytes: u64,
    /// Files that could not be compacted, and will be tried again.
    pub postponed: u64,
    /// The reason for the latest of them.
    pub problem: Option<String>,
}

/// The health of a region's bucket, as seen from one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketStatus {
    /// The bucket's region.
    pub region: String,
    /// Why mounts cannot use it, if so.
    pub problem: Option<String>,
}

/// Collection of blobs that nothing refers to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CollectorStatus {
    /// Blobs that are known to be waiting for deletion; there may be more.
    pub waiting: u64,
    /// Blobs deleted since the start.
    pub collected: u64,
    /// Blobs deleted that were uploaded and never referred to, since the start.
    pub strays: u64,
    /// Why the last round left blobs undeleted.
    pub problem: Option<String>,
}

/// A node's disk and memory figures.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StorageStatus {
    /// Bytes of log segments on disk.
    pub log_bytes: u64,
    /// Log segments.
    pub log_segments: u64,
    /// Batches written since the start: each is one flush.
    pub log_flushes: u64,
    /// Records written since the start.
    pub log_records: u64,
    /// Bytes of log entries that the log itself keeps in memory; what the ordering core keeps is not counted.
    pub log_cache_bytes: u64,
    /// RocksDB's block cache, in bytes.
    pub state_cache_bytes: u64,
    /// RocksDB's write buffers, in bytes.
    pub state_buffer_bytes: u64,
    /// Bytes of state on disk.
    pub state_bytes: u64,
    /// The state store is stalling all writes until it has caught up.
    #[serde(default)]
    pub state_stalled: bool,
    /// The process's resident memory, in bytes.
    pub resident_bytes: u64,
    /// The size of the log, in bytes, beyond which `log_problem` is set.
    #[serde(default)]
    pub log_bytes_max: u64,
    /// The group whose entries keep the oldest segment, if there are more segments than needed.
    #[serde(default)]
    pub log_kept_by: Option<u16>,
    /// The log is too long: why, and what to do.
    #[serde(default)]
    pub log_problem: Option<String>,
    /// The free bytes on the disk of the data directory, if that is nearly full.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scarce_free_bytes: Option<u64>,
}

/// A link to another node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PeerStatus {
    /// Messages can be sent.
    pub connected: bool,
    /// Round trip, in microseconds.
    pub rtt_us: Option<u64>,
    /// Bytes sent per second, in the last ten seconds or so.
    #[serde(default)]
    pub sent_bytes_per_second: Option<u64>,
    /// The share of those packets that were lost, from 0 to 1.
    #[serde(default)]
    pub loss: Option<f64>,
    /// Frames that could not be sent since the start.
    pub dropped_frames: u64,
    /// The link's last error.
    pub problem: Option<String>,
}

/// The status of one replica.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct GroupStatus {
    /// The group's number.
    pub group: u16,
    /// The group's name.
    pub name: String,
    /// The replica's role. If it is [`ReplicaRole::Late`], only `group` and `name` are set.
    pub role: ReplicaRole,
    /// The node number of the last known primary.
    pub primary: Option<u32>,
    /// The ballot's round.
    pub ballot_round: u64,
    /// The ballot's owner.
    pub ballot_owner: Option<u32>,
    /// The voters, by node number.
    pub voters: Vec<u32>,
    /// All members according to this replica's log, voters included.
    #[serde(default)]
    pub members: Vec<MemberStatus>,
    /// State transfers in progress.
    #[serde(default)]
    pub copies: Vec<CopyStatus>,
    /// The replica's incarnation, in hexadecimal; 0 for a founding replica.
    #[serde(default)]
    pub incarnation: String,
    /// The group's level, which determines what its log may hold; see `globalfs upgrade`.
    pub level: u16,
    /// Last log entry here.
    pub last_index: u64,
    /// The round of the last entry's ballot.
    #[serde(default)]
    pub last_ballot_round: u64,
    /// The owner of the last entry's ballot.
    #[serde(default)]
    pub last_ballot_owner: Option<u32>,
    /// The number of its state's generation: how often the group had been forced. Earlier releases do not report it.
    #[serde(default)]
    pub generation: Option<u64>,
    /// It has entries that a force has dropped, and takes no state transfer until `region return` gives them up.
    #[serde(default)]
    pub keeps_old_state: bool,
    /// This process has written the last entry as primary, so it knows which entries it has acknowledged.
    #[serde(default)]
    pub has_written_last: bool,
    /// The ballot's round, its owner and the index of the last unapplied entry with a client's command; all zero if
    /// there is none.
    #[serde(default)]
    pub last_unapplied_command: Option<(u64, Option<u32>, u64)>,
    /// The highest index known here to be committed.
    pub committed_index: u64,
    /// The highest index applied here.
    pub applied_index: u64,
    /// The highest index that is durable in the state store, without the log.
    pub flushed_index: u64,
    /// First log entry kept.
    pub first_index: u64,
    /// On the primary: how many entries each other voter is behind.
    pub lag: BTreeMap<u32, u64>,
    /// On the primary: for each other member, the age in ms of the first entry that it lacks.
    #[serde(default)]
    pub lag_ms: BTreeMap<u32, u64>,
    /// On other replicas: the ms since this replica has heard from a primary, or since its start.
    #[serde(default)]
    pub silence_ms: u64,
    /// The group's time at the applied index, in ns since 1970.
    #[serde(default)]
    pub time_ns: u64,
    /// By how many ms that time is ahead of the cluster's clocks. File times do not advance meanwhile.
    #[serde(default)]
    pub time_ahead_ms: u64,
    /// State digest at the applied index, in hexadecimal.
    pub digest: String,
    /// Digests at recent indexes that are multiples of [`replica::DIGEST_INTERVAL`], for comparison between voters.
    pub digests: BTreeMap<u64, String>,
    /// Unfinished multi-group commands.
    pub unfinished: Vec<UnfinishedStatus>,
    /// On the primary: the oldest single-group commands that wait for an unfinished one.
    #[serde(default)]
    pub held: Vec<UnfinishedStatus>,
    /// The number of held commands, including those not listed.
    #[serde(default)]
    pub held_count: usize,
    /// On the primary: groups that do not answer. New commands that involve them are refused and wait in their clients.
    #[serde(default)]
    pub silent_groups: Vec<SilentGroup>,
    /// Registered sessions.
    pub sessions: usize,
    /// Subscribed sessions.
    pub subscribers: usize,
    /// Keys that subscribers may have cached.
    pub interest_keys: usize,
    /// Reads waiting for the replica to advance.
    pub parked_reads: usize,
    /// Commands executed since the start.
    pub executed: u64,
    /// Deleted inodes and closed sessions whose rows are still being removed in steps.
    #[serde(default)]
    pub removals_left: u64,
    /// The bytes of the group's files without their holes, as `df` counts them.
    #[serde(default)]
    pub used_bytes: Option<u64>,
    /// Only in the global group, while the backup is on.
    #[serde(default)]
    pub backup: Option<BackupAge>,
    /// Why the replica serves nothing: its state has diverged from its group's, or it is halted.
    #[serde(default)]
    pub quarantine: Option<String>,
    /// The entry that the replica cannot execute, if any.
    #[serde(default)]
    pub halt: Option<HaltStatus>,
    /// The entries that the group has skipped on an operator's command.
    #[serde(default)]
    pub skipped: Vec<u64>,
    /// One entry for each region that gets copies of the group's blobs, or has got some.
    #[serde(default)]
    pub missing_copies: Vec<MissingCopies>,
    /// The group's data policy and pending copies, for the check of whether promised protection exists.
    #[serde(default)]
    pub obligations: Option<metadata::wire::copies::Obligations>,
}

impl GroupStatus {
    /// True if this replica's state is its group's as of the entry `index` or later.
    #[must_use]
    pub fn has_executed(&self, index: u64) -> bool {
        self.applied_index >= index && self.role != ReplicaRole::Quarantined
    }
}

/// What a replica is doing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum ReplicaRole {
    /// Leads the group.
    Primary,
    /// Has been elected primary, and is not up to date yet.
    Recovering,
    /// Follows a primary, as a voter or a learner.
    Follower,
    /// Stands for election.
    Candidate,
    /// Serves nothing, because its state has diverged from the group's.
    Quarantined,
    /// Cannot execute a log entry.
    Halted,
    /// Did not report its status in time.
    Late,
    /// A role that only a newer version knows.
    #[serde(untagged)]
    #[strum(default)]
    Unknown(String),
}

impl Default for ReplicaRole {
    fn default() -> Self {
        Self::Unknown(String::new())
    }
}

/// A member's role in its group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum MembershipRole {
    /// Counts for the quorum.
    Voter,
    /// Receives the log, and does not vote.
    Learner,
    /// A learner that becomes a voter once it has caught up.
    Joining,
    /// A role that only a newer version knows.
    #[serde(untagged)]
    #[strum(default)]
    Unknown(String),
}

impl Default for MembershipRole {
    fn default() -> Self {
        Self::Unknown(String::new())
    }
}

impl From<MemberRole> for MembershipRole {
    fn from(role: MemberRole) -> Self {
        match role {
            MemberRole::Voter => Self::Voter,
            MemberRole::Learner => Self::Learner,
            MemberRole::Joining => Self::Joining,
        }
    }
}

/// A log entry that a replica cannot execute.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HaltStatus {
    /// The entry's index.
    pub index: u64,
    /// The name of its operation, such as `Rename`, or else of its record, such as `Tick`.
    pub operation: String,
    /// The names and inodes that the operation refers to.
    pub subjects: Vec<String>,
    /// The id of its command, if it has one.
    pub command: Option<String>,
    /// The command's groups.
    pub destinations: Vec<u16>,
    /// The command's groups have decided on it, so the others execute their parts whatever happens here.
    pub is_decided: bool,
    /// The error, or the message of the panic.
    pub problem: String,
}

impl fmt::Display for HaltStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot execute entry {}, {}", self.index, self.operation)?;
        if !self.subjects.is_empty() {
            write!(f, " ({})", self.subjects.join(", "))?;
        }
        write!(f, ": {}", self.problem)
    }
}

/// The copies of a group's blobs that a region lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingCopies {
    /// The region's number.
    pub region: u16,
    /// The number of missing blobs.
    pub blobs: u64,
    /// Their bytes.
    pub bytes: u64,
    /// The blobs that wait for another attempt.
    pub failed: u64,
    /// The earliest time at which a copy at the head of a queue of pending copies was requested, in ns since 1970.
    pub since_ns: Option<i64>,
    /// The first blob whose copy has failed, and the reason.
    pub failure: Option<(BlobId, String)>,
    /// Copies that were ever made.
    pub copied: u64,
    /// Their bytes.
    pub copied_bytes: u64,
}

impl MissingCopies {
    pub(crate) fn of(store: &impl Store) -> Result<Vec<MissingCopies>, metadata::Error> {
        let status = copies::status(store)?;
        let blank = |region| MissingCopies {
            region,
            ..MissingCopies::default()
        };
        let named = status.policy.iter().flat_map(|policy| &policy.regions);
        let mut all: BTreeMap<u16, MissingCopies> = named.map(|&region| (region, blank(region))).collect();
        for (direction, backlog) in status.backlogs {
            let missing = all.entry(direction.target).or_insert_with(|| blank(direction.target));
            missing.blobs += backlog.pending();
            missing.bytes += backlog.bytes;
            missing.failed += backlog.queue(Queue::Failed).count;
            missing.copied += backlog.copied;
            missing.copied_bytes += backlog.copied_bytes;
            for queue in Queue::ALL {
                let Some((_, first)) = copies::queued(store, direction, queue, backlog.queue(queue), 1)?.pop() else {
                    continue;
                };
                missing.since_ns = Some(missing.since_ns.map_or(first.since.0, |since| since.min(first.since.0)));
                if first.failures > 0 {
                    missing.failure.get_or_insert((first.task.blob.id, first.reason));
                }
            }
        }
        Ok(all.into_values().collect())
    }
}

/// A group that does not answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SilentGroup {
    /// The group's number.
    pub group: u16,
    /// Duration of the silence, in ms.
    pub elapsed_ms: u64,
}

/// A member of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberStatus {
    /// The member's node number.
    pub node: u32,
    /// The member's role.
    pub role: MembershipRole,
    /// The member's incarnation, in hexadecimal.
    pub incarnation: String,
}

/// The progress of a state transfer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyStatus {
    /// The other node's number.
    pub peer: u32,
    /// True for an outgoing transfer, false for an incoming one.
    pub is_sent: bool,
    /// Bytes so far.
    pub bytes: u64,
    /// Rows so far.
    pub rows: u64,
    /// Estimated percentage of rows transferred.
    pub percent: u64,
}

/// An unfinished command.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct UnfinishedStatus {
    /// Session and sequence.
    pub command: String,
    /// The destination groups.
    pub destinations: Vec<u16>,
    /// A description of what the command waits for.
    pub stage: String,
    /// The groups that it waits for.
    pub waiting_for: Vec<u16>,
    /// The command's keys are locked here, so conflicting requests wait too.
    pub locks_keys: bool,
    /// Time spent waiting, in ms.
    pub elapsed_ms: u64,
    /// The command's session.
    #[serde(default)]
    pub session: String,
    /// The client's certificate name (for a mount, its region's), if known here.
    #[serde(default)]
    pub client: Option<String>,
    /// The client's own description: machine, mount point and process.
    #[serde(default)]
    pub label: Option<String>,
}

/// Explains to operators why the log cannot be trimmed.
pub(crate) fn retention_reason(
    kept: LogRetention,
    groups: &[GroupStatus],
    node_name: impl Fn(u32) -> String,
) -> String {
    let from = kept.from.0;
    let Some(group) = groups.iter().find(|group| group.group == kept.group.0) else {
        return format!("group {} needs its entries from {from} on", kept.group);
    };
    let name = if group.name.is_empty() {
        kept.group.to_string()
    } else {
        format!("{:?}", group.name)
    };
    let most = group
        .lag
        .iter()
        .max_by_key(|(_, lag)| **lag)
        .filter(|(_, lag)| **lag > 0);
    let why = match (most, group.primary) {
        _ if group.flushed_index <= from && group.flushed_index < group.applied_index => {
            "the group's state has not been flushed since then".to_owned()
        }
        (Some((&voter, lag)), _) => {
            format!(
                "voter {} lacks {lag} entries: start that node, or check its log",
                node_name(voter)
            )
        }
        (None, Some(primary)) if group.role != ReplicaRole::Primary => {
            format!(
                "primary {} has not confirmed that all voters have them: check that node",
                node_name(primary)
            )
        }
        (None, Some(_)) => "these entries take up most of the log".to_owned(),
        (None, None) => "the group has no primary".to_owned(),
    };
    format!("group {name} needs its entries from {from} on; {why}")
}

#[cfg(test)]
mod tests {
    use multicast::ids::{GroupId, LogIndex};

    use super::*;

    #[test]
    fn roles_keep_their_json_and_unknown_ones_pass_through() {
        for (role, name) in [
            (ReplicaRole::Primary, "primary"),
            (ReplicaRole::Unknown("witness".into()), "witness"),
        ] {
            assert_eq!(serde_json::to_value(&role).ok(), Some(name.into()));
            assert_eq!(role.to_string(), name);
            assert_eq!(serde_json::from_value(name.into()).ok(), Some(role));
        }
        assert_eq!(
            serde_json::from_value("joining".into()).ok(),
            Some(MembershipRole::Joining)
        );
        assert_eq!(
            serde_json::from_value("spare".into()).ok(),
            Some(MembershipRole::Unknown("spare".into()))
        );
    }

    #[test]
    fn log_that_is_kept_for_a_dead_voter_names_it() {
        let group = GroupStatus {
            group: 2,
            name: "eu".into(),
            role: ReplicaRole::Primary,
            primary: Some(1),
            flushed_index: 100,
            applied_index: 100,
            lag: BTreeMap::from([(2, 0), (3, 93)]),
            ..GroupStatus::default()
        };
        let kept = LogRetention {
            group: GroupId(2),
            from: LogIndex(7),
            bytes: 1,
        };
        let said = retention_reason(kept, std::slice::from_ref(&group), |number| format!("node-{number}"));
        assert!(
            said.contains("\"eu\"") && said.contains("node-3 lacks 93 entries"),
            "{said}"
        );
        let follower = GroupStatus {
            role: ReplicaRole::Follower,
            lag: BTreeMap::new(),
            ..group
        };
        let said = retention_reason(kept, &[follower], |number| format!("node-{number}"));
        assert!(said.contains("primary node-1"), "{said}");
    }
}
