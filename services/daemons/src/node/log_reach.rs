//! Says whether a group's log stays within the regions that may have a file.
//!
//! A log reaches every member of its group, and the buckets of the group's backup. Those are in the voters' regions, in
//! those of the volume's policy, and in those of the trees that need the group.

use std::collections::BTreeSet;

use cluster::config::Cluster;
use fs_client::GroupId;
use metadata::wire::registry::Registry;
use multicast::membership::Membership;

/// False in doubt: if a member's region, or the registry, is not known yet.
pub(super) fn stays_within(
    cluster: &Cluster,
    registry: Option<&Registry>,
    group: GroupId,
    members: &Membership,
    volume: &[u16],
    allowed_regions: &BTreeSet<u16>,
) -> bool {
    if cluster.logs_first_anywhere {
        return true;
    }

    for member in &members.members {
        let node = cluster.nodes.iter().find(|node| node.id == member.replica);
        if !node.is_some_and(|node| allowed_regions.contains(&cluster.region_number(&node.region))) {
            return false;
        }
    }

    // The usual clusters end here, and so spare each file a pass over the registry.
    let mut regions = cluster.regions.iter();
    if cluster.backup_key.is_none() || regions.all(|region| allowed_regions.contains(&region.number)) {
        return true;
    }
    let Some(registry) = registry else { return false };
    let suspensions = cluster.suspensions();
    let needing = registry
        .regions_needing(group)
        .into_iter()
        .chain(volume.iter().copied());
    let mut backup_regions = needing.filter_map(|region| suspensions.stand_in(region));
    backup_regions.all(|region| allowed_regions.contains(&region) || cluster.is_removed(region))
}
