//! Copies of blobs in other regions' buckets.
//!
//! The volume's [`Policy`], of which each group has a copy, names the regions that keep all blobs. A file's
//! [`InodePolicy`] may name more, or leave the volume's out. The update that refers to a blob also writes a
//! [`PendingCopy`] for each of them, and only a replicator's report removes that. So these rows are exactly what the
//! regions lack, whoever has crashed. After a change of the volume's policy, ticks go through the extents to bring the
//! older blobs in line.
//!
//! Replicators claim pending copies and report on them through the log. A claim only spares others the work: a copy
//! that is made twice does no harm.
//!
//! A *replicator* is a task that makes copies, and a *tick* is a log entry that continues long work. A *slice* is a
//! blob that stands for a range of an object in a *source*, an outside bucket that was imported. A region is
//! *suspended* while it is given up after a failover.

use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::wire::row_codec;
use crate::wire::sources::SourceChange;
use crate::wire::suspension::{GroupSuspensions, Suspensions};
use crate::wire::types::{Attr, BlobId, BlobRef, FileKind, InodeId, NodeRef, TimeNs};

/// Most regions of a policy.
pub const REGIONS_MAX: usize = 64;
/// Most tasks of one claim, and most reports of one update.
pub const TASKS_MAX: usize = 256;
/// Longest reason for a failure, in bytes.
pub const REASON_BYTES_MAX: usize = 1024;
/// The xattr that holds an [`InodePolicy`]. No program can name it, and listings leave it out. As an xattr it moves, is
/// leased and is deleted with its inode.
pub const POLICY_XATTR: &[u8] = b"\0data";

/// From level 7 on, this reason marks the copies of [`Queue::Old`], also while they are claimed.
pub const BACKFILL: &str = "old";

/// A group's copy of the volume's policy: where blobs are kept, besides the bucket that each was written to. Up to level 8
/// each group could have another one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// The regions' numbers, ascending.
    pub regions: Vec<u16>,
    /// The inode and end of the first extent whose blob may still follow an earlier policy.
    pub unscanned: Option<(InodeId, u64)>,
}

/// Where a file's blobs are kept, besides the volume's regions or instead of them. A directory gives its own to what is
/// created in it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "EncodedPolicy", into = "EncodedPolicy")]
pub struct InodePolicy {
    /// The regions' numbers, ascending.
    pub regions: Vec<u16>,
    /// `close` and `fsync` wait until this many of the regions, other than the writer's, have the file.
    pub sync: u8,
    /// The volume's policy does not apply, as after `data set --only`.
    pub skips_volume: bool,
}

/// An [`InodePolicy`] in rows and logs. Its layout is older than `skips_volume`, which therefore takes a bit of `sync`.
#[derive(Serialize, Deserialize)]
struct EncodedPolicy {
    regions: Vec<u16>,
    sync: u8,
}

/// The bit for `skips_volume`. No valid `sync` has it, because that is at most [`REGIONS_MAX`].
const SKIPS_VOLUME_BIT: u8 = 0x80;

impl From<InodePolicy> for EncodedPolicy {
    fn from(policy: InodePolicy) -> EncodedPolicy {
        let flag = if policy.skips_volume { SKIPS_VOLUME_BIT } else { 0 };
        EncodedPolicy {
            regions: policy.regions,
            // A value that is too high must stay invalid, and not turn into the flag.
            sync: policy.sync.min(!SKIPS_VOLUME_BIT) | flag,
        }
    }
}

impl From<EncodedPolicy> for InodePolicy {
    fn from(encoded: EncodedPolicy) -> InodePolicy {
        InodePolicy {
            regions: encoded.regions,
            sync: encoded.sync & !SKIPS_VOLUME_BIT,
            skips_volume: encoded.sync & SKIPS_VOLUME_BIT != 0,
        }
    }
}

impl InodePolicy {
    /// Decodes the value of [`POLICY_XATTR`].
    pub fn decode(value: &[u8]) -> Result<InodePolicy, Error> {
        row_codec::decode(POLICY_XATTR, value)
    }

    /// Whether it changes nothing about the volume's policy.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.regions.is_empty() && !self.skips_volume
    }

    /// Whether it names all regions of `other`, and waits for as many. The volume's regions are not compared.
    #[must_use]
    pub fn covers(&self, other: &InodePolicy) -> bool {
        self.sync >= other.sync && other.regions.iter().all(|region| self.regions.contains(region))
    }

    /// Whether the inode `attr` with this policy leaves the volume's regions out if, and only if, `wanted` does. A file with
    /// several names need not leave them out, because one of those may be elsewhere.
    #[must_use]
    pub fn treats_volume_as(&self, wanted: &InodePolicy, attr: &Attr) -> bool {
        let has_other_names = attr.kind == FileKind::File && attr.nlink > 1;
        self.skips_volume == wanted.skips_volume || (wanted.skips_volume && has_other_names)
    }

    /// The weakest policy that covers both, and treats the volume's regions as this one does.
    #[must_use]
    pub fn union(&self, other: &InodePolicy) -> InodePolicy {
        let regions = std::collections::BTreeSet::from_iter(self.regions.iter().chain(&other.regions).copied());
        InodePolicy {
            regions: regions.into_iter().collect(),
            sync: self.sync.max(other.sync),
            skips_volume: self.skips_volume,
        }
    }

    /// The policy with only some of its regions. No write waits for more than are left.
    #[must_use]
    pub fn filtered(&self, is_kept: impl Fn(u16) -> bool) -> InodePolicy {
        let regions = Vec::from_iter(self.regions.iter().copied().filter(|region| is_kept(*region)));
        InodePolicy {
            sync: self.sync.min(u8::try_from(regions.len()).unwrap_or(u8::MAX)),
            regions,
            skips_volume: self.skips_volume,
        }
    }
}

/// The regions of a blob, as one group knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Places {
    /// Those that have it, ascending.
    pub stored: Vec<u16>,
    /// Those that are to get it, each with the number of its task. The copy may be there and not reported yet.
    pub pending: Vec<(u16, u64)>,
}

impl Places {
    /// The regions that have the blob or are to get it.
    pub fn wanted(&self) -> impl Iterator<Item = u16> {
        self.stored
            .iter()
            .copied()
            .chain(self.pending.iter().map(|(region, _)| *region))
    }

    /// True if `blob`, whose places these are, is a slice that the group knows of in no bucket. A bucket may have
    /// it all the same, if a failover or a restore has lost the report of a copy.
    #[must_use]
    pub fn is_only_in_source(&self, blob: &BlobRef) -> bool {
        self.stored.is_empty() && blob.slice().is_some()
    }
}

/// The origin and target of a copy. Each direction has its own queues, so that an unreachable bucket holds up no other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Direction {
    /// The region that is to get the copy.
    pub target: u16,
    /// The region that the blob was written in.
    pub origin: u16,
}

/// Where a pending copy waits. Each queue is ordered by the time at which its copies are due.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Queue {
    /// Written or moved here under the policy.
    New,
    /// Older than the policy, or lost. There may be months of these, which new blobs must not wait for.
    Old,
    /// With a replicator; due again when its claim expires.
    Claimed,
    /// Due again after a pause that grows with each failure.
    Failed,
}

impl Queue {
    /// All, in the order of their numbers.
    pub const ALL: [Queue; 4] = [Queue::New, Queue::Old, Queue::Claimed, Queue::Failed];
}

/// The work of making one copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyTask {
    /// Never used twice in a direction, so that a late report cannot settle a later request for the same blob.
    pub number: u64,
    /// The blob.
    pub blob: BlobRef,
    /// The target may have the blob already, from another group, its writer or an operator: look there first.
    pub may_exist: bool,
}

/// A copy that a region lacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingCopy {
    /// What to do.
    pub task: CopyTask,
    /// When it was first wanted.
    pub since: TimeNs,
    /// The number of failed attempts.
    pub failures: u32,
    /// The reason of the last failure. Before the first attempt it is [`BACKFILL`] or empty.
    pub reason: String,
}

/// The length and beginning of a queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueHead {
    /// Its pending copies.
    pub count: u64,
    /// None is due earlier. Scans begin here, and so skip what the store keeps of deleted rows.
    pub due: TimeNs,
}

/// The totals of one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backlog {
    /// In the order of [`Queue::ALL`].
    pub queues: [QueueHead; 4],
    /// The bytes of all pending copies.
    pub bytes: u64,
    /// The number of the latest task.
    pub last_number: u64,
    /// Copies that were reported as made, ever.
    pub copied: u64,
    /// Their bytes.
    pub copied_bytes: u64,
    /// When a replicator in the target region last claimed.
    pub claimed_there: TimeNs,
}

impl Backlog {
    /// One of its queues.
    #[must_use]
    pub fn queue(&self, queue: Queue) -> QueueHead {
        self.queues[queue as usize]
    }

    /// The number of pending copies.
    #[must_use]
    pub fn pending(&self) -> u64 {
        self.queues.iter().map(|head| head.count).sum()
    }

    /// No copy can be claimed earlier; `None` if none is pending.
    #[must_use]
    pub fn next_due(&self) -> Option<TimeNs> {
        self.queues
            .iter()
            .filter(|head| head.count > 0)
            .map(|head| head.due)
            .min()
    }
}

/// A replicator's request for work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// Most bytes of all tasks. A single task may be longer.
    pub bytes_max: u64,
    /// For this long no other replicator gets the claimed tasks.
    pub lasts_ms: u32,
    /// The replicator runs in the target region.
    pub is_in_target: bool,
}

/// The end of a [`CopyTask`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyReport {
    /// The task's blob.
    pub blob: BlobId,
    /// The task's number, with a [bucket generation](BlobId::bucket_generation) in its top byte.
    pub number: u64,
    /// Why there is no copy; `None` if the target has it durably.
    pub failure: Option<String>,
}

impl CopyReport {
    /// The low bits of `number`, which hold the task's.
    const TASK_BITS: u32 = 56;

    /// This report, from a sender that knew of this bucket generation before it made the copy.
    #[must_use]
    pub fn in_bucket_generation(self, generation: u8) -> CopyReport {
        CopyReport {
            number: self.task_number() | u64::from(generation) << CopyReport::TASK_BITS,
            ..self
        }
    }

    pub(crate) fn task_number(&self) -> u64 {
        self.number & ((1 << CopyReport::TASK_BITS) - 1)
    }

    pub(crate) fn bucket_generation(&self) -> u8 {
        (self.number >> CopyReport::TASK_BITS) as u8
    }
}

/// A group's policy and what it lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyStatus {
    /// `None` if none was ever set.
    pub policy: Option<Policy>,
    /// Every direction that has ever had a pending copy.
    pub backlogs: Vec<(Direction, Backlog)>,
}

/// Some of a group's blobs of one origin.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobSample {
    /// Each with its regions.
    pub blobs: Vec<(BlobId, Places)>,
    /// The group has no others of that origin.
    pub is_complete: bool,
}

/// What a group's policies ask for, and what it still owes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Obligations {
    /// The regions in the group's copy of the volume's policy.
    pub policy: Vec<u16>,
    /// That policy has not reached all older blobs.
    pub is_scanning: bool,
    /// One for each direction with pending copies, and one for each region that files in the log are to be uploaded to.
    pub debts: Vec<Debt>,
    /// It has an [`Uncovered`] entry.
    #[serde(default)]
    pub has_uncovered: bool,
    /// Some blob leaves the volume's regions out, and is to have no copy. Its tree may be gone, if history keeps it.
    #[serde(default)]
    pub has_blobs_without_copy: bool,
    /// The regions that are suspended in its policies.
    #[serde(default)]
    pub suspensions: GroupSuspensions,
}

/// An inode that has got a name in a directory of this group while it lacked that directory's policy, or while the
/// registry could not learn of the inode's groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Uncovered {
    /// The file or directory.
    pub node: NodeRef,
    /// The directory of the name.
    pub parent: NodeRef,
    /// It has come from another group and stayed there. That mattered while groups had policies of their own.
    pub is_guest: bool,
}

/// A change of what a group records about policies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PolicyChange {
    /// Replaces the group's policy. The outcome is `Exists` unless that is the expected one.
    Replace {
        /// The regions on which the sender has based its change; `None` if no policy was ever set.
        expected: Option<Vec<u16>>,
        /// The new ones, ascending.
        regions: Vec<u16>,
    },
    /// These inodes have their policies now, or are gone. At most [`TASKS_MAX`].
    Covered(Vec<Uncovered>),
    /// Replaces the group's suspensions, or fails with `EEXIST` if they have changed since the sender read them.
    Suspend {
        /// What the sender has read, before it read the topology.
        expected: Box<GroupSuspensions>,
        /// The suspensions in that topology.
        regions: Suspensions,
    },
    /// Records the state of a source, which says whether its slices are to be copied.
    Source(SourceChange),
    /// This region has got another bucket. The copies that replicators have claimed for it may have gone to the old
    /// one. Only in logs of level 8.
    BucketReplaced(u16),
    /// A region has got another bucket. From now on its new blobs and copies count only if they name that.
    NewBucket {
        /// The region.
        region: u16,
        /// The [bucket generation](BlobId::bucket_generation) that the change has begun.
        generation: u8,
    },
    /// Records an inode as uncovered although it has its policy, because the registry lacks the groups of its tree.
    Unregistered(Uncovered),
    /// Makes the copies of some blobs outlast the group's policy, as if their files had asked for them. That also reaches
    /// the blobs that only history keeps. The outcome is `Exists` unless the `expected` policy has reached all blobs.
    Pin {
        /// The regions of the group's policy.
        expected: Vec<u16>,
        /// The blobs are also to get no copies by a later policy of the volume.
        skips_volume: bool,
        /// The first blob; `None` begins with the group's first.
        from: Option<BlobId>,
    },
}

/// The pending copies of one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Debt {
    /// The region that lacks them.
    pub target: u16,
    /// When the oldest was requested.
    pub since: TimeNs,
    /// An attempt at one has failed.
    pub has_failed: bool,
    /// Some are of blobs that are older than their policy, or were lost.
    pub is_backfill: bool,
}
