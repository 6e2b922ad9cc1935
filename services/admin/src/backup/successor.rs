//! The topology and the configuration of the cluster that a restore founds.
//!
//! `file` is the operator's `cluster.toml`, `old` is the topology in the backup, and `number` is the restore's number.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use cluster::config::roster::{Chore, Roster};
use cluster::config::topology::{GroupEntry, Topology, portable};
use cluster::config::{Cluster, Region, place_of};
use cluster::error::{ErrorKind, Failure, Result};
use datastore::BucketConfig;
use multicast::ids::{GroupId, Level, ReplicaId};

use crate::config_file;
use crate::roster::request_moves_back;

/// Regions and groups keep their numbers, which blobs and inodes contain. The nodes are those of the file. `voters` has
/// the groups whose members have changed since their founding.
pub(super) fn topology(
    file: &Cluster,
    old: &Topology,
    voters: &BTreeMap<GroupId, Vec<ReplicaId>>,
    number: u64,
) -> Result<Topology> {
    let level = old
        .groups
        .iter()
        .map(|group| Level(group.level))
        .fold(Level::FIRST, Level::max);
    let emptied = Topology {
        nodes: Vec::new(),
        revoked: BTreeSet::new(),
        removed_caches: BTreeSet::new(),
        roster: old.roster.as_ref().and_then(restored_roster),
        ..old.clone()
    };
    let mut next = emptied
        .with_file(file, level)
        .map_err(|why| Failure::new(ErrorKind::Config, why))?;
    (next.version, next.restored) = (old.version + 1, Some(number));
    next.caches
        .retain(|cache| next.nodes.iter().all(|node| node.name != cache.name));
    let (base, known) = (
        file.file.parent().unwrap_or(Path::new("/")),
        file.clone().with_topology(old),
    );
    for region in known.regions.iter().chain(&known.removed_regions) {
        let Some(entry) = next.regions.get_mut(usize::from(region.number)) else {
            continue;
        };
        if region.bucket.url != BucketConfig::UNCHOSEN {
            // The buckets may have been copied elsewhere.
            entry.bucket = portable(base, &region.bucket);
        }
        // A lost region is in use again if the file gives it nodes: they are not the nodes that were given up.
        let has_nodes = file.nodes.iter().any(|node| node.region == region.name);
        if entry.lost.is_some() && !entry.removed && has_nodes {
            entry.lost = None;
            if let Some(roster) = &mut next.roster {
                request_moves_back(roster, &known, region);
            }
        }
        entry.closing = false;
        // The file may be older than the region's removal.
        for node in next
            .nodes
            .iter_mut()
            .filter(|node| entry.removed && node.region == region.name)
        {
            node.removed = true;
        }
    }

    let present: Vec<_> = next.nodes.iter().filter(|node| !node.removed).collect();
    let Some(first) = present.first() else {
        let problem = format!(
            "{} has only nodes of regions that were removed: add a node of another",
            file.file.display()
        );
        return Err(Failure::new(ErrorKind::Config, problem));
    };
    let is_present = |name: &String| present.iter().any(|node| node.name == *name);
    for (id, group) in (0..).map(GroupId).zip(&mut next.groups) {
        let old_node = |voter: &ReplicaId| old.nodes.iter().find(|node| node.number == voter.0);
        let last = match voters.get(&id) {
            Some(voters) => voters
                .iter()
                .filter_map(old_node)
                .map(|node| node.name.clone())
                .collect(),
            None => group.voters.clone(),
        };
        let of_file = file
            .group(&group.name)
            .map(|own| own.voters.clone())
            .unwrap_or_default();
        let edited = Some(&of_file).filter(|own| **own != group.voters);
        if let Some(roster) = &mut next.roster
            && edited.is_some_and(|own| !own.is_empty())
        {
            roster.pinned.insert(group.name.clone());
        }
        let is_whole = |names: &&Vec<String>| !names.is_empty() && names.iter().all(is_present);

        // Take the first list whose nodes are all present: the file's voters if the operator has edited them, then the
        // group's last voters, then the file's unedited ones.
        let mut voters = edited
            .into_iter()
            .chain([&last, &of_file])
            .find(is_whole)
            .cloned()
            .unwrap_or_else(|| {
                // The group should stay in its region, and with as many of its voters as are left.
                let left: Vec<String> = last.iter().filter(|name| is_present(name)).cloned().collect();
                let region = old
                    .nodes
                    .iter()
                    .find(|node| Some(&node.name) == last.first())
                    .map(|node| &node.region);
                let near = present
                    .iter()
                    .find(|node| Some(&node.region) == region)
                    .unwrap_or(first);
                if left.is_empty() { vec![near.name.clone()] } else { left }
            });
        // Groups are founded with 1, 3 or 5 voters.
        voters.truncate((voters.len().min(5) - 1) / 2 * 2 + 1);
        *group = GroupEntry {
            voters,
            disk: None,
            level: level.0,
            closing: false,
            ..group.clone()
        };
    }
    Ok(next)
}

/// What outlasts a restore: the operator's choices of members, and the groups that have yet to move back. A roster that lists keys is void, because
/// the restore makes a new authority, and the first server writes another.
fn restored_roster(old: &Roster) -> Option<Roster> {
    if old.admits_by_token() {
        return None;
    }
    // Every field is named, so that a new one needs a decision here.
    Some(Roster {
        admission: old.admission,
        pinned: old.pinned.clone(),
        drained: old.drained.clone(),
        displaced: old.displaced.clone(),
        chores: vec![Chore::RepairQuotas],
        machines: BTreeMap::new(),
        tokens: BTreeMap::new(),
        secrets: BTreeMap::new(),
        retired_keys: BTreeMap::new(),
        verified: 0,
    })
}

/// The text of `cluster.toml` for that cluster, whose processes must find a bucket or a voter before they know its
/// topology.
pub(super) fn configuration(file: &Cluster, cluster: &Cluster, number: u64) -> Result<String> {
    let is_open = |region: &Region| region.bucket.url == BucketConfig::UNCHOSEN;
    let names_any = file
        .regions
        .iter()
        .any(|own| !is_open(own) && cluster.region(&own.name).is_ok());
    config_file::edited(file, |document| {
        let number = toml_edit::value(i64::try_from(number).unwrap_or(i64::MAX));
        document.entry("volume").or_insert(toml_edit::table())["restored"] = number;
        for own in file.regions.iter().filter(|own| !is_open(own) || !names_any) {
            if let Ok(region) = cluster.region(&own.name)
                && place_of(&region.bucket) != place_of(&own.bucket)
            {
                config_file::set_bucket(document, file, &own.name, &region.bucket);
            }
        }
        for group in cluster
            .groups
            .iter()
            .filter(|group| file.group(&group.name).is_ok_and(|own| own.voters != group.voters))
        {
            if let Some(entry) = config_file::entry(document, "group", &group.name) {
                entry.insert("voters", toml_edit::value(toml_edit::Array::from_iter(&group.voters)));
            }
        }
        for node in file.nodes.iter().filter(|node| cluster.node(&node.name).is_err()) {
            if let Some(entry) = config_file::entry(document, "node", &node.name) {
                entry.insert("removed", toml_edit::value(true));
            }
        }
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use cluster::config::roster::Admission;
    use cluster::config::topology::Lost;

    use super::*;
    use crate::init;

    /// Regions us and eu with three nodes each, which are numbered from 1.
    fn founded() -> (tempfile::TempDir, Cluster, Topology) {
        let folder = tempfile::tempdir().unwrap();
        let plan = init::plan_of_one_machine(&["us".into(), "eu".into()], 3).unwrap();
        let file = init::create(folder.path(), &plan, false).unwrap();
        let old = Topology {
            version: 1,
            ..Topology::default().with_file(&file, Level::NEWEST).unwrap()
        };
        (folder, file, old)
    }

    fn voters_of_eu(file: &Cluster, old: &Topology, last: &[u32]) -> String {
        let last = BTreeMap::from([(GroupId(2), last.iter().copied().map(ReplicaId).collect())]);
        topology(file, old, &last, 1).unwrap().groups[2].voters.join(" ")
    }

    #[test]
    fn group_gets_its_last_voters_as_far_as_the_file_has_them() {
        let (_folder, mut file, old) = founded();
        assert_eq!(voters_of_eu(&file, &old, &[6, 1, 5]), "eu-3 us-1 eu-2");
        file.nodes.retain(|node| node.name != "us-1");
        assert_eq!(
            voters_of_eu(&file, &old, &[6, 1, 5]),
            "eu-1 eu-2 eu-3",
            "the founders are all there"
        );
        file.nodes.retain(|node| node.name != "eu-1");
        assert_eq!(
            voters_of_eu(&file, &old, &[6, 1, 5]),
            "eu-3",
            "two would be no better than one"
        );
        assert_eq!(voters_of_eu(&file, &old, &[4]), "eu-2", "a node of the same region");
        file.groups[2].voters = vec!["us-2".into()];
        assert_eq!(voters_of_eu(&file, &old, &[6]), "us-2", "the operator has edited them");
    }

    #[test]
    fn groups_that_a_failover_has_moved_return_after_a_restore() {
        let (_folder, file, mut old) = founded();
        old.roster = Some(Roster {
            admission: Admission::ByHand,
            displaced: [("us".into(), "us".into())].into(),
            ..Roster::default()
        });
        old.regions[1].lost = Some(Lost {
            // The group `us` has only had one of its voters there.
            known_until_ns: [("eu".into(), 0), ("us".into(), 0)].into(),
            led_elsewhere: ["us".into()].into(),
            ..Lost::default()
        });

        let next = topology(&file, &old, &BTreeMap::new(), 1).unwrap();
        assert!(next.regions[1].lost.is_none());
        let displaced = next.roster.unwrap().displaced;
        assert_eq!(
            displaced,
            [("eu".into(), "eu".into()), ("us".into(), "us".into())].into()
        );
    }

    #[test]
    fn file_of_the_first_day_loses_removed_regions_and_replaced_buckets() {
        let (_folder, file, mut old) = founded();
        old.regions[1].removed = true;
        let replaced = std::mem::replace(&mut old.regions[0].bucket, BucketConfig::new("s3://new"));
        old.regions[0].history.replaced.push(replaced);
        let next = topology(&file, &old, &BTreeMap::new(), 3).unwrap();
        assert!(
            next.groups
                .iter()
                .flat_map(|group| &group.voters)
                .all(|voter| voter.starts_with("us-"))
        );
        let text = configuration(&file, &file.clone().with_topology(&next), 3).unwrap();
        let after = Cluster::parse(&file.file, &text).unwrap();
        assert_eq!(
            (after.volume.restored, after.nodes.len(), &*after.regions[0].bucket.url),
            (Some(3), 3, "s3://new")
        );
        assert_eq!(after.groups[2].voters, next.groups[2].voters);
    }
}
