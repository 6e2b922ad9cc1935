//! Whether groups and trees outlive the loss of any region.

use cluster::config::{Cluster, Group, Node};
use metadata::wire::types::Attr;

/// A region without which these voters have no quorum, if there is one.
pub(crate) fn vital_region<'a>(voters: &[&'a Node]) -> Option<&'a str> {
    multicast::membership::vital(&Vec::from_iter(voters.iter().map(|voter| voter.region.as_str()))).copied()
}

/// The group of a directory, if that is in a tree of `place set --survive`.
pub(crate) fn surviving_group<'a>(cluster: &'a Cluster, dir: &Attr) -> Option<&'a Group> {
    cluster.groups.iter().find(|group| group.id == dir.home && !group.survives.is_empty() && dir.waits_for_copies())
}
