//! Decides between the [`Topology`] and a machine's file.
//!
//! Every machine also has a `cluster.toml`, which may be out of date. The topology decides which regions, nodes and
//! groups exist, and their numbers. The file supplies the addresses for finding the cluster, and machine-local
//! settings. The topology remembers replaced addresses and buckets, so that an outdated value in a file is not taken
//! for a local setting.
//!
//! `Topology::with_file` adds a file's new entries to the topology. `Cluster::with_topology` merges the other way, and
//! gives the configuration that a process uses.

use std::path::Path;

use datastore::BucketConfig;
use metadata::wire::types::{FileKind, InodeId, NodeRef};
use multicast::Founded;
use multicast::ids::{GroupId, Incarnation, Level, ReplicaId};

use super::{BucketHistory, GroupEntry, NodeEntry, RegionEntry, RuleEntry, Topology};
use crate::config::check::{GROUPS_MAX, REGIONS_MAX};
use crate::config::sources::SourceEntry;
use crate::config::{Access, Cluster, Follow, Group, Node, Placement, Region, Rule, Volume, located, place_of};

/// The *planner*, with which the servers choose the members of groups, keeps each group in at least this
/// many regions. In a cluster with no more, `follow = "auto"` therefore means a replica of every group.
const FULLY_FOLLOWING_MAX: usize = 3;

impl Topology {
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
                let file = file.file.display();
                let name = &node.name;
                let number = node.id.0;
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
                let name = group.name.clone();
                let voters = group.voters.clone();
                // `global` is older than any topology, and its level says what an upgrade must make up for.
                let founding_level = if group.id == GroupId::GLOBAL {
                    file.volume.level
                } else {
                    level
                };
                let group = GroupEntry {
                    name,
                    voters,
                    level: founding_level.0,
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
    pub(in crate::config) fn as_seen_from(&self, file: &Cluster) -> Node {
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
    /// See [`Topology::bucket_generation`].
    pub fn bucket_generation(&self) -> u8 {
        let regions = self.regions.iter().chain(&self.removed_regions);
        regions
            .map(|region| region.history.generation)
            .max()
            .unwrap_or_default()
    }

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
            let name = entry.name.clone();
            let lost = entry.lost.clone();
            let history = entry.history.clone();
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
        let caches = topology.caches.clone();
        let epoch = topology.epoch;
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
            logs_first_anywhere: topology.logs_first_anywhere,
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
