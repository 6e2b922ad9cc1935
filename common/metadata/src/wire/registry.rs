//! The registry: cluster-wide records that the global group stores. There are three main kinds:
//!
//! - An *intent* is the protection that a user has asked for a tree. A tree is named by its *top* inode.
//! - A bucket record identifies the bucket in which a region's copies count.
//! - A command record describes an operator's command of several steps that has not finished.
//!
//! Tenants cannot read the registry, so it may hold paths.

use std::collections::{BTreeMap, BTreeSet};

use multicast::ids::GroupId;
use serde::{Deserialize, Serialize};

use crate::wire::copies::InodePolicy;
use crate::wire::types::{InodeId, NodeRef, TimeNs};

/// The most trees with an intent. Every node keeps all intents in memory.
pub const TREES_MAX: u64 = 1 << 16;
/// The size limit of an encoded entry.
pub const ENTRY_BYTES_MAX: usize = 16 << 10;

/// What a record is about. It is the record's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Subject {
    /// The upgrade from a release without a registry.
    Derivation,
    /// The bucket of the region with this number.
    Bucket(u16),
    /// A command, by [`CommandRecord::id`].
    Command(u32),
    /// The tree with this top inode.
    Tree(InodeId),
    /// A group that has a policy of its own from an earlier release.
    Group(GroupId),
    /// The upgrade from a release in which groups had policies of their own.
    Unification,
}

/// One row of the registry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// The intents of the trees that are older than the registry have been recorded.
    Derivation,
    /// A region's bucket.
    Bucket(BucketRecord),
    /// A command that has begun and not ended, as level 7 stores it and its programs read it.
    Command(CommandRecord),
    /// A tree's protection.
    Tree(Intent),
    /// A group's own policy, as earlier releases have recorded it.
    Group(GroupIntent),
    /// A command that has begun and not ended.
    TypedCommand(CommandKind, CommandRecord),
    /// The groups' own policies have become those of trees, and each group has the volume's.
    Unification,
}

impl Record {
    /// The same record for a group or a reader that knows no [`CommandKind`].
    #[must_use]
    pub fn without_kind(self) -> Record {
        match self {
            Record::TypedCommand(_, command) => Record::Command(command),
            other => other,
        }
    }

    /// The record's key.
    #[must_use]
    pub fn subject(&self) -> Subject {
        match self {
            Record::Derivation => Subject::Derivation,
            Record::Unification => Subject::Unification,
            Record::Bucket(bucket) => Subject::Bucket(bucket.region),
            Record::Command(command) | Record::TypedCommand(_, command) => Subject::Command(command.id),
            Record::Tree(intent) => Subject::Tree(intent.top.ino),
            Record::Group(intent) => Subject::Group(intent.group),
        }
    }
}

/// The protection that was asked for a tree. It applies down to the next inode with an intent of its own, so an intent
/// that asks for nothing exempts a part of another tree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intent {
    /// The directory or file at the top of the tree. It may have moved since the intent was written.
    pub top: NodeRef,
    /// The last known path of `top`.
    pub path: String,
    /// The data policy that each inode's own policy must cover.
    pub policy: InodePolicy,
    /// Set by `place set --survive`.
    pub survival: Option<Survival>,
    /// The groups that hold the tree's inodes, or get its new ones.
    pub groups: BTreeSet<GroupId>,
    /// The groups of the directories above `top`.
    pub groups_above: BTreeSet<GroupId>,
    /// Whether the tree's inodes comply with the intent.
    pub state: IntentState,
}

/// What others must know of a group's data policy, also while the group is down. Which copies are made is decided by
/// the group's own row, not by this record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupIntent {
    /// The group.
    pub group: GroupId,
    /// The numbers of the policy's regions.
    pub regions: Vec<u16>,
    /// The other groups that have had inodes below this group's directories, by a rename, a link or a clone. This group
    /// is their *host*.
    pub guests: BTreeSet<GroupId>,
    /// The groups of the directories above those that `data set` has named.
    pub groups_above: BTreeSet<GroupId>,
}

/// The request that a tree stays usable after the loss of any one region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survival {
    /// The numbers of the tree's regions, the leading region first.
    pub regions: Vec<u16>,
    /// The group of all the tree's inodes.
    pub group: GroupId,
    /// Survival was asked for a directory above, and ends when that directory's survival ends.
    pub is_inherited: bool,
}

/// How far an [`Intent`] has been applied to the inodes of its tree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum IntentState {
    /// Some inodes may not comply yet.
    Applying,
    /// All inodes were seen to comply.
    Applied,
    /// The entry at this path could not be made to comply. Nodes keep trying.
    Blocked(String),
    /// The entry at this path did not comply at the upgrade from a release without a registry. That may be deliberate,
    /// so nodes leave the entry alone.
    Disputed(String),
    /// The tree's top was removed. The intent stays, so that a restore can pass it on.
    Removed,
}

/// Tells a bucket from its predecessors.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketIncarnation {
    /// How often `region set` has replaced the region's bucket.
    pub generation: u32,
    /// The random id in the bucket's stamp, the object that names the bucket's owner.
    pub stamp: String,
}

/// The bucket to which the groups' rows of copies refer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketRecord {
    /// The region's number.
    pub region: u16,
    /// Copies count only in this incarnation of the bucket.
    pub incarnation: BucketIncarnation,
    /// The bucket lacks blobs, and no scrub has found out which.
    pub needs_scrub: bool,
}

/// What a command changes, so that the nodes' own services keep out of its way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandKind {
    /// Files, their policies or their blobs, and no group's members.
    Data,
    /// Groups, their members, nodes or regions.
    Membership,
    /// A region's bucket, which the command also scrubs.
    Bucket,
}

impl CommandKind {
    /// Infers the kind from the command line, which is all that level 7 stores. That level is released, so this list
    /// never grows.
    fn of_level_7(words: &[String]) -> CommandKind {
        match Vec::from_iter(words.iter().map(String::as_str)).as_slice() {
            ["region", "set", ..] => CommandKind::Bucket,
            ["group" | "node" | "region", ..] => CommandKind::Membership,
            words if words.contains(&"--survive") => CommandKind::Membership,
            _ => CommandKind::Data,
        }
    }
}

/// A command in the registry.
#[derive(Clone, Copy, Debug)]
pub struct RecordedCommand<'a> {
    /// What the command changes.
    pub kind: CommandKind,
    /// What the command's process has written.
    pub record: &'a CommandRecord,
    /// When that process last wrote the record.
    pub heard: TimeNs,
}

/// An operator's command of several steps. The process that runs the command rewrites the record meanwhile.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandRecord {
    /// A hash of the command's target, so that a later command on the same target supersedes this record.
    pub id: u32,
    /// The arguments with which to repeat the command.
    pub words: Vec<String>,
    /// Data lack a protection until the command has finished.
    pub is_protecting: bool,
    /// Nothing is left to do once the intent of this tree is applied.
    pub ends_with: Option<InodeId>,
    /// The number of voters with which each of these groups is to end.
    pub voters: BTreeMap<GroupId, u8>,
    /// The error with which the command has stopped.
    pub failure: Option<String>,
}

/// A stored record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The registry's version after the last change of this entry.
    pub version: u64,
    /// The time of that change.
    pub changed: TimeNs,
    /// The record.
    pub record: Record,
}

/// Writes or deletes one record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistryChange {
    /// The record's key.
    pub subject: Subject,
    /// If set, the outcome is `Exists` unless the entry has this version. An absent entry has version zero.
    pub expected: Option<u64>,
    /// The new record; `None` deletes the entry.
    pub next: Option<Record>,
}

impl RegistryChange {
    /// Whether programs from before the volume's policy could not read it.
    pub(crate) fn needs_volume_policy(&self) -> bool {
        let skips_volume = matches!(&self.next, Some(Record::Tree(intent)) if intent.policy.skips_volume);
        skips_volume || self.subject == Subject::Unification
    }
}

/// Some entries, in the order of their subjects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistryPage {
    /// The registry's version, which differs after each change.
    pub version: u64,
    /// Empty if the reader already knows this version.
    pub entries: Vec<Entry>,
    /// Further entries may follow.
    pub has_more: bool,
}

impl RegistryPage {
    /// The same page for a reader that knows no [`CommandKind`].
    #[must_use]
    pub fn without_kinds(self) -> RegistryPage {
        let entries = self.entries.into_iter().map(|entry| Entry {
            record: entry.record.without_kind(),
            ..entry
        });
        RegistryPage {
            entries: entries.collect(),
            ..self
        }
    }
}

/// A reader's copy of the whole registry, put together from pages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Registry {
    /// The version of the first page.
    pub version: u64,
    /// The entries, by their keys.
    pub entries: BTreeMap<Subject, Entry>,
}

impl Registry {
    /// An entry's version, for [`RegistryChange::expected`].
    #[must_use]
    pub fn version_of(&self, subject: Subject) -> u64 {
        self.entries.get(&subject).map_or(0, |entry| entry.version)
    }

    /// When an entry was last written; zero if there is none.
    #[must_use]
    pub fn changed(&self, subject: Subject) -> TimeNs {
        self.entries
            .get(&subject)
            .map(|entry| entry.changed)
            .unwrap_or_default()
    }

    /// The intent whose top is this inode.
    #[must_use]
    pub fn intent(&self, top: InodeId) -> Option<&Intent> {
        let Record::Tree(intent) = &self.entries.get(&Subject::Tree(top))?.record else {
            return None;
        };
        Some(intent)
    }

    /// All intents, also those of removed trees.
    pub fn all_intents(&self) -> impl Iterator<Item = &Intent> {
        self.entries.values().filter_map(|entry| {
            if let Record::Tree(intent) = &entry.record {
                Some(intent)
            } else {
                None
            }
        })
    }

    /// The intents of the trees that are not known to be removed.
    pub fn intents(&self) -> impl Iterator<Item = &Intent> {
        self.all_intents().filter(|intent| intent.state != IntentState::Removed)
    }

    /// The recorded policy of a group.
    #[must_use]
    pub fn group(&self, id: GroupId) -> Option<&GroupIntent> {
        let Record::Group(intent) = &self.entries.get(&Subject::Group(id))?.record else {
            return None;
        };
        Some(intent)
    }

    /// Whether any tree leaves the volume's regions out, or did until it was removed.
    #[must_use]
    pub fn has_tree_that_skips_volume(&self) -> bool {
        self.all_intents().any(|intent| intent.policy.skips_volume)
    }

    /// The regions in which the rows of group `id` are needed, because it holds protected inodes or directories above
    /// them.
    #[must_use]
    pub fn regions_needing(&self, id: GroupId) -> BTreeSet<u16> {
        let regions = self.entries.values().filter_map(|entry| match &entry.record {
            Record::Tree(tree) if tree.state != IntentState::Removed => {
                (tree.groups.contains(&id) || tree.groups_above.contains(&id)).then_some(&tree.policy.regions)
            }
            Record::Group(host) => {
                (host.guests.contains(&id) || host.groups_above.contains(&id)).then_some(&host.regions)
            }
            _ => None,
        });
        regions.flatten().copied().collect()
    }

    /// The record of a region's bucket.
    #[must_use]
    pub fn bucket(&self, region: u16) -> Option<&BucketRecord> {
        let Record::Bucket(bucket) = &self.entries.get(&Subject::Bucket(region))?.record else {
            return None;
        };
        Some(bucket)
    }

    /// The unfinished commands.
    pub fn commands(&self) -> impl Iterator<Item = RecordedCommand<'_>> {
        self.entries
            .range(Subject::Command(0)..=Subject::Command(u32::MAX))
            .filter_map(|(_, entry)| {
                let (kind, record) = match &entry.record {
                    Record::TypedCommand(kind, record) => (*kind, record),
                    Record::Command(record) => (CommandKind::of_level_7(&record.words), record),
                    _ => return None,
                };
                Some(RecordedCommand {
                    kind,
                    record,
                    heard: entry.changed,
                })
            })
    }
}
