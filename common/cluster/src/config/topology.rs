//! The topology: the regions, nodes and groups, stored as one JSON document in the group `global`.
//!
//! Every machine also has a `cluster.toml`, which may be out of date. The topology decides which regions, nodes and
//! groups exist, and their numbers. The file supplies the addresses for finding the cluster, and machine-local
//! settings. The topology remembers replaced addresses and buckets, so that an outdated value in a file is not taken
//! for a local setting.
//!
//! `Topology::with_file` adds a file's new entries to the topology. `Cluster::with_topology` merges the other way, and
//! gives the configuration that a process uses.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use datastore::BucketConfig;
use metadata::wire::types::{FileKind, InodeId, NodeRef};
use metadata::wire::validate::TOPOLOGY_BYTES_MAX;
use metadata::wire::values;
use multicast::Founded;
use multicast::ids::{GroupId, Incarnation, Level, ReplicaId};
use net::Serial;
use serde::{Deserialize, Serialize};

use super::check::{GROUPS_MAX, REGIONS_MAX};
use super::roster::{Kind, Roster};
use super::sources::SourceEntry;
use super::{Access, Cluster, Follow, Group, Node, Placement, Region, Rule, Volume, located, place_of};

/// The copy in a node's data directory, which the node may need before it can ask the cluster.
const FILE_NAME: &str = "topology";
/// Room for 6,000 serial numbers. The rest of the document must stay changeable however many are revoked.
const REVOKED_BYTES_MAX: usize = TOPOLOGY_BYTES_MAX / 2;

/// The *planner*, with which the servers choose the members of groups, keeps each group in at least this
/// many regions. In a cluster with no more, `follow = "auto"` therefore means a replica of every group.
const FULLY_FOLLOWING_MAX: usize = 3;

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
    /// The number that the last failover has claimed. It is also written to the buckets. A process that finds a higher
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
}

/// A [`Rule`]. Tenants can read the topology, so it has no path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleEntry {
    /// The directory's inode number.
    pub directory: u64,
    /// The group in which that directory lived when the rule was set.
    pub home: u16,
    /// See [`Rule::depth`].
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
    /// See [`Region::cloud`].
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
    /// See [`Group::survives`].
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

    /// Adds the entries that only the file has; the first topology thus equals the file. The file's `follow`, `cloud`
    /// and `access` settings and its removals of nodes are adopted too. New groups get `level`, the cluster's current
    /// one.
    pub fn with_file(&self, file: &Cluster, level: Level) -> Result<Topology, String> {
        let mut next = self.clone();
        let base = file.file.parent().unwrap_or(Path::new("/"));

        for region in &file.regions {
            match next.regions.iter_mut().find(|known| known.name == region.name) {
                Some(known) => {
                    if known.bucket.url == BucketConfig::UNCHOSEN {
                        known.bucket = portable(base, &region.bucket);
                    }
                    known.set_following(region.follow.unwrap_or(known.following()));
                    known.cloud = region.cloud.clone().or(known.cloud.take());
                    known.access = region.access.unwrap_or(known.access);
                }
                None => {
                    let bucket = portable(base, &region.bucket);
                    next.regions.push(RegionEntry {
                        name: region.name.clone(),
                        bucket,
                        follow: region.gets_learners(),
                        follow_auto: region.follow == Some(Follow::Auto),
                        cloud: region.cloud.clone(),
                        access: region.access.unwrap_or_default(),
                        lost: None,
                        history: BucketHistory::default(),
                        closing: false,
                        removed: false,
                    });
                }
            }
        }

        let present = file.nodes.iter().map(|node| (node, false));
        for (node, removed) in present.chain(file.removed.iter().map(|node| (node, true))) {
            if let Some(known) = next.nodes.iter_mut().find(|known| known.name == node.name) {
                known.removed |= removed;
                continue;
            }
            if let Some(other) = next.nodes.iter().find(|known| known.number == node.id.0) {
                let (file, name, number) = (file.file.display(), &node.name, node.id.0);
                return Err(format!(
                    "{file}: node {name:?} has the number {number}, which belongs to {}: choose another number",
                    other.name
                ));
            }
            next.nodes.push(NodeEntry {
                number: node.id.0,
                name: node.name.clone(),
                region: node.region.clone(),
                address: node.address.clone(),
                former_addresses: Vec::new(),
                listen: node.listen.clone(),
                data: node.data.strip_prefix(base).unwrap_or(&node.data).into(),
                removed,
            });
        }

        for group in &file.groups {
            if next.groups.iter().all(|known| known.name != group.name) {
                let (name, voters) = (group.name.clone(), group.voters.clone());
                let group = GroupEntry {
                    name,
                    voters,
                    level: level.0,
                    ..GroupEntry::default()
                };
                // Whoever has added the group to the file has chosen its voters.
                if let Some(roster) = &mut next.roster {
                    roster.pinned.insert(group.name.clone());
                }
                next.groups.push(group);
            }
        }

        if next.regions.len() > REGIONS_MAX || next.groups.len() > GROUPS_MAX {
            return Err(format!(
                "a cluster can have {REGIONS_MAX} regions and {GROUPS_MAX} groups, including removed ones"
            ));
        }
        Ok(next)
    }
}

impl NodeEntry {
    /// The node with the machine-local settings of a file.
    pub(super) fn as_seen_from(&self, file: &Cluster) -> Node {
        let recorded = Node {
            id: ReplicaId(self.number),
            name: self.name.clone(),
            region: self.region.clone(),
            address: self.address.clone(),
            listen: self.listen.clone(),
            data: file.file.parent().unwrap_or(Path::new("/")).join(&self.data),
        };

        // The file's address is outdated if `node set` has replaced it, unless this machine has recorded that the node
        // is returning to it.
        let is_outdated = |own: &Node| {
            self.former_addresses.contains(&own.address)
                && file.home().new_addresses().get(&own.name) != Some(&own.address)
        };
        match file
            .nodes
            .iter()
            .chain(&file.removed)
            .find(|node| node.name == self.name)
        {
            Some(own) if is_outdated(own) => Node {
                data: own.data.clone(),
                ..recorded
            },
            Some(own) => Node {
                id: recorded.id,
                region: recorded.region,
                ..own.clone()
            },
            None => recorded,
        }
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

    /// Whether `own`, a file's bucket for this region, overrides the topology's. It does not if the file has not chosen
    /// a bucket, or still names one that has been replaced.
    fn yields_to(&self, base: &Path, own: &BucketConfig) -> bool {
        let place = |bucket: &BucketConfig| located(base, bucket.clone()).ok().as_ref().map(place_of);
        // A replaced bucket may have the same place as the present one, with other settings. Then only an exact match
        // is outdated.
        let is_outdated = |old: &BucketConfig| {
            *old == portable(base, own) || (place(old) == place(own) && place(old) != place(&self.bucket))
        };
        own.url != BucketConfig::UNCHOSEN && !self.history.replaced.iter().any(is_outdated)
    }
}

impl Cluster {
    /// Applies the newest topology that a node on this machine has saved.
    #[must_use]
    pub fn with_saved_topology(self) -> Cluster {
        let saved = self
            .nodes
            .iter()
            .map(|node| Topology::load(&node.data))
            .max_by_key(Topology::rank);
        self.with_topology(&saved.unwrap_or_default())
    }

    /// Applies the topology. The file still decides machine-local settings of its entries: addresses, directories and
    /// access to buckets. A region's `follow`, `cloud` and `access` in the file win too, so that edits take effect.
    #[must_use]
    pub fn with_topology(self, topology: &Topology) -> Cluster {
        let base = self.file.parent().unwrap_or(Path::new("/")).to_owned();

        let region_count = topology.regions.iter().filter(|entry| !entry.removed).count();
        // Without a roster, the planner has not begun.
        let has_choice = topology.roster.is_some() && region_count > FULLY_FOLLOWING_MAX;
        let region = |(number, entry): (u16, &RegionEntry)| {
            let own = self.regions.iter().find(|region| region.name == entry.name);
            let follow = own.and_then(|region| region.follow).or(Some(entry.following()));
            let access = own.and_then(|region| region.access).or(Some(entry.access));
            let is_selective = has_choice && follow == Some(Follow::Auto) && access != Some(Access::Read);
            let cloud = own
                .and_then(|region| region.cloud.clone())
                .or_else(|| entry.cloud.clone());
            let own = own
                .filter(|region| entry.yields_to(&base, &region.bucket))
                .map(|region| region.bucket.clone());
            let bucket = own.or_else(|| located(&base, entry.bucket.clone()).ok());
            let bucket = bucket.unwrap_or_else(|| entry.bucket.clone());
            let is_closing = entry.closing || entry.removed;
            let (name, lost, history) = (entry.name.clone(), entry.lost.clone(), entry.history.clone());
            (
                Region {
                    name,
                    number,
                    bucket,
                    follow,
                    is_selective,
                    cloud,
                    access,
                    is_closing,
                    lost,
                    history,
                },
                entry.removed,
            )
        };
        let (removed_regions, regions) = split_removed((0..).zip(&topology.regions).map(region));

        let node = |entry: &NodeEntry| (entry.as_seen_from(&self), entry.removed);
        let (removed, mut nodes) = split_removed(topology.nodes.iter().map(node));
        // A node that is only in the file so far can still be contacted.
        let is_known = |node: &&Node| {
            topology
                .nodes
                .iter()
                .any(|known| known.name == node.name || known.number == node.id.0)
        };
        nodes.extend(self.nodes.iter().filter(|node| !is_known(node)).cloned());

        let group = |(id, entry): (u16, &GroupEntry)| {
            let disk = entry
                .disk
                .as_ref()
                .and_then(|disk| u64::from_str_radix(disk, 16).ok())
                .map(Incarnation);
            let group = Group {
                id: GroupId(id),
                name: entry.name.clone(),
                voters: entry.voters.clone(),
                founded: Some(Founded {
                    disk,
                    level: Level(entry.level),
                }),
                survives: entry.survives.clone(),
                is_closing: entry.closing,
            };
            (group, entry.removed)
        };
        let (deleted, groups) = split_removed((0..).zip(&topology.groups).map(group));

        // Without a stored and complete topology, the file alone counts.
        if topology.version == 0 || regions.is_empty() || nodes.is_empty() || groups.is_empty() {
            return self;
        }

        // The file numbers groups by position, so translate ids by name.
        let placement = |placement: &Placement| {
            let name = &self.groups.iter().find(|group| group.id == placement.group)?.name;
            let group = groups.iter().find(|group| group.name == *name)?.id;
            Some(Placement {
                path: placement.path.clone(),
                group,
            })
        };
        let placements = self.placements.iter().filter_map(placement).collect();

        let open_group = |(region, name): (&String, &String)| {
            let group = groups.iter().find(|group| group.name == *name && !group.is_closing)?;
            regions
                .iter()
                .any(|known| known.name == *region)
                .then(|| (region.clone(), group.id))
        };
        let rule = |entry: &RuleEntry| Rule {
            directory: NodeRef {
                ino: InodeId(entry.directory),
                kind: FileKind::Directory,
                home: GroupId(entry.home),
            },
            depth: entry.depth,
            groups: entry.groups.iter().filter_map(open_group).collect(),
        };
        let rules = topology.rules.iter().map(rule).collect();

        let deleted_groups = deleted.into_iter().map(|group| group.id).collect();
        let (caches, epoch) = (topology.caches.clone(), topology.epoch);
        let chosen = (0..)
            .zip(&topology.regions)
            .filter(|(_, entry)| entry.bucket.url != BucketConfig::UNCHOSEN);
        let recorded_buckets = chosen
            .filter_map(|(number, entry)| Some((number, located(&base, entry.bucket.clone()).ok()?)))
            .collect();
        let source = |(name, entry): (&String, &SourceEntry)| {
            Some((
                name.clone(),
                SourceEntry {
                    bucket: located(&base, entry.bucket.clone()).ok()?,
                    ..entry.clone()
                },
            ))
        };
        Cluster {
            sources: topology.sources.iter().filter_map(source).collect(),
            regions,
            removed_regions,
            nodes,
            removed,
            groups,
            deleted_groups,
            caches,
            epoch,
            topology_version: topology.version,
            recorded_buckets,
            backup_key: topology.backup_key.clone(),
            roster: topology.roster.clone().map(Into::into),
            volume: Volume {
                restored: topology.restored,
                ..self.volume
            },
            placements,
            rules,
            ..self
        }
    }
}

/// Splits entries into removed and current ones, in this order. The flag of an entry is true if it is removed.
fn split_removed<T>(all: impl Iterator<Item = (T, bool)>) -> (Vec<T>, Vec<T>) {
    let (gone, present): (Vec<_>, Vec<_>) = all.partition(|(_, is_gone)| *is_gone);
    let bare = |all: Vec<(T, bool)>| all.into_iter().map(|(one, _)| one).collect();
    (bare(gone), bare(present))
}

/// Makes a bucket's configuration valid on other machines: paths below `base` become relative.
pub fn portable(base: &Path, bucket: &BucketConfig) -> BucketConfig {
    let relative = |path: &Path| path.strip_prefix(base).unwrap_or(path).to_owned();
    let mut bucket = bucket.clone();
    if !bucket.url.contains("://")
        && let Some(folder) = relative(Path::new(&bucket.url)).to_str()
    {
        bucket.url = folder.to_owned();
        // Otherwise a machine that has not mounted the shared disk would write to a local directory.
        bucket.create = false;
    }
    bucket.credentials_file = bucket.credentials_file.map(|file| relative(&file));
    bucket
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::config::roster::Admission;
    use crate::config::template::Plan;
    use crate::config::{Limits, template};

    fn file(regions: &[&str]) -> Cluster {
        let address = |at: usize| vec![format!("127.0.0.1:{}", 4400 + at)];
        let plan = Plan {
            cluster: "demo".into(),
            regions: regions
                .iter()
                .enumerate()
                .map(|(at, region)| ((*region).to_owned(), address(at)))
                .collect(),
            buckets: Vec::new(),
            follow: Follow::All,
            wan_file: None,
            limits: Limits::default(),
            volume: Volume::default(),
        };
        Cluster::parse(Path::new("/c/cluster.toml"), &template::render(&plan)).unwrap()
    }

    #[test]
    fn revocations_of_a_dropped_history_spare_the_servers_that_have_continued() {
        let machine = |name: &str, kind| crate::config::roster::Machine {
            name: name.into(),
            kind,
            token: None,
            region: None,
            absence_max_s: None,
        };
        let server_key = net::PrivateKey::generate().unwrap().public().id().to_string();
        let client_key = net::PrivateKey::generate().unwrap().public().id().to_string();
        let machines = [
            (server_key.clone(), machine("eu-1", Kind::Server)),
            (client_key.clone(), machine("laptop", Kind::Client)),
        ];
        let mut present = Topology {
            roster: Some(Roster {
                machines: machines.into(),
                ..Roster::default()
            }),
            ..Topology::default()
        };
        let dropped = Topology {
            revoked: [server_key, client_key.clone()].into(),
            ..Topology::default()
        };

        assert!(present.adopt_revocations(&dropped));
        assert_eq!(present.revoked, [client_key].into());
    }

    fn first(file: &Cluster) -> Topology {
        Topology {
            version: 1,
            ..Topology::default().with_file(file, Level(2)).unwrap()
        }
    }

    fn names<'a>(names: impl Iterator<Item = &'a String>) -> String {
        names.cloned().collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn only_nodes_that_could_lead_a_cluster_without_tokens_may_plan() {
        let file = file(&["us", "eu", "ap"]);
        let planning = |topology: &Topology| names(file.clone().with_topology(topology).planning_nodes().iter());
        let mut topology = first(&file);
        assert_eq!(planning(&topology), "", "an upgrade gives no node new rights");

        topology.roster = Some(Roster {
            admission: Admission::ByHand,
            ..Roster::default()
        });
        assert_eq!(planning(&topology), "ap-1 eu-1 us-1");

        topology.regions[1].access = Access::Read;
        topology.regions[2].lost = Some(Lost::default());
        assert_eq!(planning(&topology), "us-1");

        topology.roster = Some(Roster::default());
        assert_eq!(
            planning(&topology),
            "",
            "servers that have joined use the admin's certificate"
        );
    }

    #[test]
    fn group_that_is_added_to_the_file_keeps_its_voters() {
        let mut topology = first(&file(&["us"]));
        topology.roster = Some(Roster::default());
        let next = topology.with_file(&file(&["us", "eu"]), Level::NEWEST).unwrap();
        assert_eq!(names(next.roster.unwrap().pinned.iter()), "eu");
    }

    #[test]
    fn first_topology_is_what_the_file_says() {
        let file = file(&["us", "eu"]);
        let topology = first(&file);
        assert_eq!(
            topology.regions[1].bucket.url, "buckets/eu",
            "it is elsewhere on other machines"
        );
        assert!(
            file.regions[1].bucket.create && !topology.regions[1].bucket.create,
            "others may lack its disk"
        );
        assert_eq!(
            topology.with_file(&file, Level(2)),
            Ok(topology.clone()),
            "nothing is new"
        );
        let mut joined = file.clone().with_topology(&topology);
        for region in &mut joined.regions {
            assert_eq!(region.access.take(), Some(Access::Write));
        }
        assert_eq!(
            format!("{:?}", (&joined.nodes, &joined.regions, &joined.placements)),
            format!("{:?}", (&file.nodes, &file.regions, &file.placements))
        );
        assert_eq!(names(joined.groups.iter().map(|group| &group.name)), "global us eu");
        assert!(
            file.clone().with_topology(&Topology::default()).groups[0]
                .founded
                .is_none(),
            "there is none yet"
        );
    }

    #[test]
    fn member_with_an_old_file_knows_what_was_added_and_removed() {
        let (old, new) = (file(&["us", "eu"]), file(&["us", "ap", "eu"]));
        let problem = first(&old).with_file(&new, Level(2)).unwrap_err();
        assert!(
            problem.contains("\"ap-1\" has the number 2, which belongs to eu-1"),
            "{problem}"
        );
        let mut grown = first(&old);
        let bucket = BucketConfig::new("buckets/ap");
        grown.regions.push(RegionEntry {
            name: "ap".into(),
            bucket,
            closing: true,
            ..grown.regions[0].clone()
        });
        grown.groups.push(GroupEntry {
            name: "ap".into(),
            voters: vec!["us-1".into()],
            disk: Some("2f".into()),
            level: 2,
            ..GroupEntry::default()
        });
        grown.regions[1].removed = true;
        grown.groups[2].removed = true;
        grown.nodes[1].removed = true;
        let joined = old.with_topology(&grown);
        assert_eq!(names(joined.regions.iter().map(|region| &region.name)), "us ap");
        assert_eq!(
            (joined.regions[1].number, joined.regions[1].bucket.url.as_str()),
            (2, "/c/buckets/ap")
        );
        assert_eq!(joined.numbered_region(1).unwrap().name, "eu");
        let ending = [0, 1, 2].map(|number| joined.numbered_region(number).unwrap().is_closing);
        assert_eq!(
            ending,
            [false, true, true],
            "mounts of regions that go, or are gone, end"
        );
        assert_eq!(
            (joined.group("ap").unwrap().id, joined.deleted_groups),
            (GroupId(3), vec![GroupId(2)])
        );
        assert_eq!(
            joined.groups[2].founded,
            Some(Founded {
                disk: Some(Incarnation(0x2f)),
                level: Level(2)
            })
        );
        assert_eq!(names(joined.nodes.iter().map(|node| &node.name)), "us-1");
        assert_eq!(
            joined.placements.len(),
            1,
            "what was placed on a group that is gone is not placed again"
        );
    }

    #[test]
    fn auto_follows_everything_in_three_regions_in_mirrors_and_without_a_planner() {
        let following = |names: &[&str], roster| {
            let mut file = file(names);
            file.regions
                .iter_mut()
                .for_each(|region| region.follow = Some(Follow::Auto));
            file.regions[0].access = Some(Access::Read);
            let topology = Topology { roster, ..first(&file) };
            file.with_topology(&topology)
                .regions
                .iter()
                .filter(|region| region.follows())
                .count()
        };
        assert_eq!(following(&["us", "eu", "ap"], Some(Roster::default())), 3);
        assert_eq!(following(&["us", "eu", "ap", "sa"], Some(Roster::default())), 1);
        assert_eq!(following(&["us", "eu", "ap", "sa"], None), 4);
    }

    #[test]
    fn follow_comes_from_file_then_topology_then_is_off() {
        let with = |follow: Option<bool>| {
            let mut file = file(&["us"]);
            file.regions[0].follow = follow.map(Follow::from);
            file
        };
        let follows = |file: Cluster, topology: &Topology| file.with_topology(topology).regions[0].follows();
        let (on, off) = (first(&with(Some(true))), first(&with(None)));
        assert!(follows(with(None), &on) && !follows(with(None), &off));
        assert!(follows(with(Some(true)), &off) && !follows(with(Some(false)), &on));
        assert_eq!(
            on.with_file(&with(None), Level(2)),
            Ok(on.clone()),
            "a file without the key changes nothing"
        );
        assert_eq!(on.with_file(&with(Some(false)), Level(2)), Ok(off.clone()));
        let earlier = serde_json::to_string(&on).unwrap().replace("\"follow\":true,", "");
        assert_eq!(serde_json::from_str::<Topology>(&earlier).unwrap(), off);
    }

    #[test]
    fn revocations_leave_room_for_other_changes() {
        let serials: Vec<Serial> = (0..7000)
            .map(|number| format!("7f{number:038x}").parse().unwrap())
            .collect();
        let mut topology = first(&file(&["us"]));
        assert!(topology.revoke(&serials[..6000]) && !topology.revoke(&serials));
        assert!(topology.revoke(&serials[..6000]), "these are in the list already");
        assert!(serde_json::to_vec(&topology).unwrap().len() < TOPOLOGY_BYTES_MAX * 3 / 5);
    }

    #[test]
    fn file_that_names_a_replaced_bucket_follows_the_topology() {
        let mut file = file(&["us"]);
        let mut moved = first(&file);
        let old = std::mem::replace(&mut moved.regions[0].bucket, BucketConfig::new("s3://new"));
        moved.regions[0].history.replaced.push(old);
        assert_eq!(file.clone().with_topology(&moved).regions[0].bucket.url, "s3://new");
        file.regions[0].bucket = BucketConfig {
            profile: Some("mine".into()),
            ..BucketConfig::new("s3://new")
        };
        assert_eq!(
            file.clone().with_topology(&moved).regions[0].bucket,
            file.regions[0].bucket
        );
    }

    #[test]
    fn shared_bucket_stays_lost_after_its_host_is_removed() {
        let mut file = file(&["us", "eu", "ap"]);
        file.regions[2].bucket = file.regions[1].bucket.clone();
        let gone_with = |file: &Cluster, topology: &Topology, region: &str| {
            let cluster = file.clone().with_topology(topology);
            Vec::from_iter(cluster.buckets_gone_with(cluster.region(region).unwrap()))
        };
        let mut topology = first(&file);
        assert_eq!(
            (gone_with(&file, &topology, "eu"), gone_with(&file, &topology, "ap")),
            (vec![1, 2], vec![])
        );
        topology.regions[1].history.is_borrowed = true;
        assert_eq!(
            (gone_with(&file, &topology, "eu"), gone_with(&file, &topology, "ap")),
            (vec![], vec![1, 2])
        );
        topology = first(&file);
        topology.regions[1].removed = true;
        assert_eq!(
            (gone_with(&file, &topology, "us"), gone_with(&file, &topology, "ap")),
            (vec![0, 1], vec![1, 2])
        );
        topology.regions[1].lost = Some(Lost::default());
        assert_eq!(gone_with(&file, &topology, "us"), [0, 1, 2]);
    }

    #[test]
    fn node_keeps_what_it_knew() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(Topology::load(folder.path()), Topology::default());
        let topology = first(&file(&["us"]));
        topology.save(folder.path()).unwrap();
        assert_eq!(Topology::load(folder.path()), topology);
        fs::write(folder.path().join(FILE_NAME), "damaged").unwrap();
        assert_eq!(Topology::load(folder.path()), Topology::default());
    }
}
