//! The topology: the regions, nodes and groups, stored as one JSON document in the group `global`.
//!
//! This file has the document. `merge` combines it with a machine's `cluster.toml`.

mod merge;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use datastore::BucketConfig;
use metadata::wire::validate::TOPOLOGY_BYTES_MAX;
use metadata::wire::values;
use net::Serial;
use serde::{Deserialize, Serialize};

use super::roster::{Kind, Roster};
use super::sources::SourceEntry;
use super::{Access, Follow};

pub use merge::portable;

/// The copy in a node's data directory, which the node may need before it can ask the cluster.
const FILE_NAME: &str = "topology";
/// Room for 6,000 serial numbers. The rest of the document must stay changeable however many are revoked.
const REVOKED_BYTES_MAX: usize = TOPOLOGY_BYTES_MAX / 2;

/// The document in the state of the global group. Removed regions, nodes and groups stay in it with a mark, because
/// their numbers must never be used again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Topology {
    /// Incremented by each change. Zero means that none is stored yet, and each member follows its file.
    pub version: u64,
    /// Indexed by region number.
    pub regions: Vec<RegionEntry>,
    /// In the order they were added.
    pub nodes: Vec<NodeEntry>,
    /// Indexed by group id.
    pub groups: Vec<GroupEntry>,
    /// The cache nodes. Unlike the others they have no numbers, so a removed one is taken out.
    #[serde(default)]
    pub caches: Vec<CacheEntry>,
    /// The number that the last failover, restore or recovery of `global` has claimed. It is also written to the buckets. A process that finds a higher
    /// number in a bucket has missed a failover, and must delete nothing there.
    #[serde(default)]
    pub epoch: u64,
    /// The serial numbers of revoked certificates.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub revoked: BTreeSet<String>,
    /// The names of removed cache nodes, until they are added again.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub removed_caches: BTreeSet<String>,
    /// The id of the master key that encrypts the backup; `None` if that is off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_key: Option<String>,
    /// The number of the restore from which the cluster comes, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<u64>,
    /// The rules of `place auto`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<RuleEntry>,
    /// The accepted machines and the planner's settings. `None` until the planner's first round.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub roster: Option<Roster>,
    /// The nodes that `node remove` is checking, each with the version at which that began.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub pending_removals: BTreeMap<String, u64>,
    /// The buckets from which files were imported, by name. A removed one stays, because the metadata of imported files
    /// still name it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sources: BTreeMap<String, SourceEntry>,
    /// Small new files may be committed to the log even if it reaches regions that their policies do not name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub logs_first_anywhere: bool,
}

/// A [`Rule`](super::Rule). Tenants can read the topology, so it has no path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleEntry {
    /// The directory's inode number.
    pub directory: u64,
    /// The group in which that directory lived when the rule was set.
    pub home: u16,
    /// See [`Rule::depth`](super::Rule::depth).
    pub depth: u8,
    /// The name of each region's group.
    pub groups: BTreeMap<String, String>,
}

/// A cache node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheEntry {
    /// The name, which is also in the certificate.
    pub name: String,
    /// The region whose mounts use it.
    pub region: String,
    /// The address that mounts use to reach the cache node.
    pub address: String,
    /// The cache node's share of the blobs.
    pub weight: u32,
}

/// A failover's record about the region that it has given up.
///
/// The failover *forces* each group that has lost its quorum: one replica outside the region, the *survivor*, becomes
/// the only voter.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lost {
    /// By the name of each forced group: the time of the last log entry that its survivor had.
    pub known_until_ns: BTreeMap<String, u64>,
    /// By the name of each forced group: how far its survivor's log went. Earlier releases did not record it.
    #[serde(default)]
    pub known_logs: BTreeMap<String, KnownLog>,
    /// Writers do not wait for the region. A failover by an earlier release leaves this unset, because it has not
    /// warned the operator of that effect.
    #[serde(default)]
    pub is_suspended: bool,
    /// All groups of `known_logs` have continued in other regions. While this is false, an interrupted failover may
    /// have left some in the lost region.
    #[serde(default)]
    pub are_groups_forced: bool,
    /// The number of the region that gets the lost region's copies until it returns.
    #[serde(default)]
    pub substitute: Option<u16>,
    /// The forced groups that had a voter in the region, but were led from another. The return does not move those.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub led_elsewhere: BTreeSet<String>,
}

/// How far a replica's log went.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownLog {
    /// The last index that it knew to be committed.
    pub committed: u64,
    /// The round and owner of the last entry's ballot, and that entry's index.
    pub end: (u64, Option<u32>, u64),
}

/// The record that `region set --bucket` keeps about a region.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketHistory {
    /// The region's earlier buckets, the oldest first.
    pub replaced: Vec<BucketConfig>,
    /// The present bucket was another region's before.
    pub is_borrowed: bool,
    /// The [bucket generation](datastore::BlobId::bucket_generation) that the region's last change has begun. All
    /// regions count in one series. Zero if there was no change, or only by an earlier release.
    #[serde(default)]
    pub generation: u8,
}

/// A region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegionEntry {
    /// The name.
    pub name: String,
    /// The region's bucket. Relative paths start at the directory of `cluster.toml`, on every machine.
    pub bucket: BucketConfig,
    /// The region is to have a replica of every group.
    #[serde(default)]
    pub follow: bool,
    /// Together with `follow`, this means `follow = "auto"`: the planner may leave out some groups. It is a separate
    /// field because released programs read `follow` as a boolean.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follow_auto: bool,
    /// See [`Region::cloud`](super::Region::cloud).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cloud: Option<String>,
    /// The access that the region's mounts have.
    #[serde(default)]
    pub access: Access,
    /// Set from a failover until the region's return.
    #[serde(default)]
    pub lost: Option<Lost>,
    /// The changes of its bucket.
    #[serde(default)]
    pub history: BucketHistory,
    /// The region is being removed.
    #[serde(default)]
    pub closing: bool,
    /// The region has been removed.
    #[serde(default)]
    pub removed: bool,
}

/// A node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeEntry {
    /// The node's number.
    pub number: u32,
    /// The name.
    pub name: String,
    /// The name of the node's region.
    pub region: String,
    /// The address at which other machines reach the node.
    pub address: String,
    /// The addresses that `node set` has replaced. A file that still has one of them is outdated.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_addresses: Vec<String>,
    /// The listen address, if different from `address`.
    #[serde(default)]
    pub listen: Option<String>,
    /// The data directory.
    pub data: PathBuf,
    /// The node has been removed.
    #[serde(default)]
    pub removed: bool,
}

/// A group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupEntry {
    /// The name.
    pub name: String,
    /// The founding voters.
    pub voters: Vec<String>,
    /// The id of the founding node's disk, in hexadecimal as in `NodeStatus::disk`, if that disk is newer than the
    /// cluster.
    #[serde(default)]
    pub disk: Option<String>,
    /// The level at which the group was founded.
    pub level: u16,
    /// See [`Group::survives`](super::Group::survives).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub survives: Vec<String>,
    /// The group is being deleted.
    #[serde(default)]
    pub closing: bool,
    /// The group has been deleted.
    #[serde(default)]
    pub removed: bool,
}

impl Topology {
    /// Orders topologies by age. A failover's epoch outranks the version, because the region that was given up may have
    /// had later changes.
    pub fn rank(&self) -> (u64, u64) {
        (self.epoch, self.version)
    }

    /// The generation of the regions' buckets, which each change of bucket raises.
    pub fn bucket_generation(&self) -> u8 {
        let generations = self.regions.iter().map(|entry| entry.history.generation);
        generations.max().unwrap_or_default()
    }

    /// Decodes the row of the global group.
    pub fn parse(row: &values::Topology) -> Result<Topology, String> {
        let parsed: Topology = serde_json::from_slice(&row.document)
            .map_err(|error| format!("reading the cluster's topology requires a newer version of globalfs: {error}"))?;
        Ok(Topology {
            version: row.version,
            ..parsed
        })
    }

    /// Reads a node's saved copy. Returns an empty topology if it is unreadable; the node then fetches it again.
    pub fn load(data: &Path) -> Topology {
        let bytes = fs::read(data.join(FILE_NAME)).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    /// Saves a node's copy atomically and durably.
    pub fn save(&self, data: &Path) -> std::io::Result<()> {
        net::replace_file(
            &data.join(FILE_NAME),
            &data.join("topology.new"),
            &serde_json::to_vec(self)?,
            None,
        )
    }

    /// Adds revoked certificates. Returns false if there is no room for all of them.
    pub fn revoke<'a>(&mut self, serials: impl IntoIterator<Item = &'a Serial>) -> bool {
        // In the JSON list, each serial number also takes two quotes and a comma.
        let encoded_len = |serial: &String| serial.len() + r#""","#.len();
        let mut bytes: usize = self.revoked.iter().map(encoded_len).sum();
        for serial in serials.into_iter().map(Serial::to_string) {
            if !self.revoked.contains(&serial) {
                bytes += encoded_len(&serial);
                if bytes > REVOKED_BYTES_MAX {
                    return false;
                }
                self.revoked.insert(serial);
            }
        }
        true
    }

    /// Revokes the certificates and tokens that `other`, from a history that a failover has dropped, had revoked. Returns
    /// false if there is no room for all certificates.
    pub fn adopt_revocations(&mut self, other: &Topology) -> bool {
        let mut serials = other.revoked.clone();
        if let Some(roster) = &mut self.roster {
            // The other side of a cut may have removed this side's nodes as lost, which revokes their keys.
            for (id, machine) in &roster.machines {
                if matches!(machine.kind, Kind::Server | Kind::IssuedNode) {
                    serials.remove(id);
                }
            }
            let other_tokens = other.roster.iter().flat_map(|roster| &roster.tokens);
            for (id, other_token) in other_tokens {
                if let Some(token) = roster.tokens.get_mut(id) {
                    token.is_revoked |= other_token.is_revoked;
                }
            }
        }

        let serials = Vec::from_iter(serials.iter().filter_map(|serial| serial.parse::<Serial>().ok()));
        self.revoke(&serials)
    }

    /// Takes removed nodes and revoked keys off the roster.
    pub fn prune_roster(&mut self) {
        let Some(roster) = &mut self.roster else { return };
        let is_removed = |name: &String| {
            self.removed_caches.contains(name) || self.nodes.iter().any(|node| node.removed && node.name == *name)
        };

        // A removed node's key is revoked as well. A server also acts as a client, which the removal of its node does
        // not cover. And machines remember a revocation even if a failover loses this change of the roster.
        let nodes = roster
            .machines
            .iter()
            .filter(|(_, machine)| matches!(machine.kind, Kind::Server | Kind::IssuedNode));
        self.revoked.extend(
            nodes
                .filter(|(_, machine)| is_removed(&machine.name))
                .map(|(id, _)| id.clone()),
        );
        roster.machines.retain(|id, _| !self.revoked.contains(id));
        roster.drained.retain(|name| !is_removed(name));
    }

    /// Records the cache nodes that `before` has and this topology lacks.
    pub fn note_removed_caches(&mut self, before: &Topology) {
        let removed = before
            .caches
            .iter()
            .filter(|old| self.caches.iter().all(|cache| cache.name != old.name));
        self.removed_caches.extend(removed.map(|old| old.name.clone()));
    }
}

impl RegionEntry {
    /// The `follow` setting.
    pub fn following(&self) -> Follow {
        if self.follow && self.follow_auto {
            Follow::Auto
        } else {
            self.follow.into()
        }
    }

    /// Changes the `follow` setting.
    pub fn set_following(&mut self, follow: Follow) {
        self.follow = follow != Follow::Nothing;
        self.follow_auto = follow == Follow::Auto;
    }
}

#[cfg(test)]
mod tests;
