//! Whether groups and trees outlive the loss of any region.

use cluster::config::{Cluster, Group, Node};
use metadata::wire::types::Attr;

/// A region without which these voters have no quorum, if there is one.
pub(crate) fn vital_region<'a>(voters: &[&'a Node]) -> Option<&'a str> {
    multicast::membership::vital(&Vec::from_iter(voters.iter().map(|voter| voter.region.as_str()))).copied()
}

/// The home group of a directory, if the directory is in a tree of `place set --survive`. That shows in two marks: the
/// group's voters are spread over regions (`survives` lists them), and the directory's policy makes writers wait for
/// copies in other regions. The first alone is not enough, because the group may also hold other trees.
pub(crate) fn surviving_group<'a>(cluster: &'a Cluster, dir: &Attr) -> Option<&'a Group> {
    cluster
        .groups
        .iter()
        .find(|group| group.id == dir.home && !group.survives.is_empty() && dir.waits_for_copies())
}
