//! Reports groups with too few voters. A group with a single voter stops with its node, and loses its newest updates
//! with its disk.
//!
//! A single voter may be what the operator wants, so the alarm depends on how it came about:
//!
//! - If a failover has left the group with one voter, that is a problem. It is only a warning while the cluster has
//!   fewer than three nodes, and so cannot mend it.
//! - If the group was founded with more voters, that is a warning.
//! - If it was founded with one, there is no alarm. The exception is `global`, which all other groups need: it raises a
//!   warning in a cluster of at least three nodes.

use cluster::config::{Cluster, Group, Region};
use multicast::ids::GroupId;

use super::GroupView;
use super::alarms::Alarm;

/// The fewest voters that keep a quorum when one of them is lost.
const REDUNDANT: usize = 3;

/// The alarms about single voters: at most one problem and one warning.
pub(super) fn alarms(cluster: &Cluster, groups: &[GroupView<'_>]) -> Vec<Alarm> {
    alarms_of(cluster, &single(groups))
}

/// One finding that names all groups with a single voter, even those that raise no alarm.
pub fn summary(cluster: &Cluster, groups: &[GroupView<'_>]) -> Option<Alarm> {
    let single = single(groups);
    let is_problem = alarms_of(cluster, &single).iter().any(|alarm| alarm.is_problem);
    (!single.is_empty()).then(|| Alarm {
        is_problem,
        what: sentence(&single),
        action: action(cluster, &single).into(),
    })
}

/// A warning about the groups with two voters, which need both.
pub fn pairs(cluster: &Cluster, groups: &[GroupView<'_>]) -> Option<Alarm> {
    let pairs = Vec::from_iter(
        groups
            .iter()
            .filter(|view| view.voters.len() == 2)
            .map(|view| view.group),
    );
    let names = Vec::from_iter(pairs.iter().map(|group| group.name.as_str()));
    let what = format!(
        "these groups have two voters, and stop if either fails: {}",
        names.join(", ")
    );
    (!names.is_empty()).then(|| Alarm {
        is_problem: false,
        what,
        action: action(cluster, &pairs).into(),
    })
}

/// How the planner gets the servers that three voters need.
pub(crate) fn more_servers(cluster: &Cluster) -> &'static str {
    if cluster.token_roster().is_some() {
        "Give each region three servers with `globalfs token server` and `globalfs join`."
    } else {
        "Give each region three servers with `globalfs node add`."
    }
}

/// What to do about these groups, which have too few voters.
fn action(cluster: &Cluster, groups: &[&Group]) -> &'static str {
    if groups.iter().all(|group| cluster.is_planned(&group.name)) {
        more_servers(cluster)
    } else {
        "Give each group three voters with `globalfs group add-voter`."
    }
}

fn single<'a>(groups: &[GroupView<'a>]) -> Vec<&'a Group> {
    groups
        .iter()
        .filter(|view| view.best.is_some() && view.voters.len() == 1)
        .map(|view| view.group)
        .collect()
}

fn sentence(groups: &[&Group]) -> String {
    let names: Vec<&str> = groups.iter().map(|group| group.name.as_str()).collect();
    format!(
        "these groups have a single voter, and stop if its node fails: {}",
        names.join(", ")
    )
}

fn alarms_of(cluster: &Cluster, single: &[&Group]) -> Vec<Alarm> {
    let usable = cluster
        .nodes
        .iter()
        .filter(|node| cluster.region(&node.region).is_ok_and(Region::is_in_use));
    let has_nodes = usable.count() >= REDUNDANT;
    let was_forced = |group: &Group| {
        let mut losses = cluster
            .regions
            .iter()
            .chain(&cluster.removed_regions)
            .flat_map(|region| &region.lost);
        losses.any(|lost| lost.known_until_ns.contains_key(&group.name))
    };

    // Nobody has chosen a failover's single voter, so that is a problem wherever it can be fixed.
    let (problems, mut warnings): (Vec<&Group>, Vec<&Group>) =
        single.iter().partition(|group| was_forced(group) && has_nodes);
    // `group.voters` has the founding voters.
    warnings.retain(|group| was_forced(group) || group.voters.len() > 1 || (group.id == GroupId::GLOBAL && has_nodes));
    let found = [(true, problems), (false, warnings)]
        .into_iter()
        .filter(|(_, groups)| !groups.is_empty());
    found
        .map(|(is_problem, groups)| Alarm {
            is_problem,
            what: sentence(&groups),
            action: action(cluster, &groups).into(),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::testing::cluster;

    use cluster::config::topology::Lost;

    /// Whether each alarm about a single voter in the group `us` is a problem.
    fn verdicts(cluster: &Cluster) -> Vec<bool> {
        alarms_of(cluster, &[&cluster.groups[1]])
            .iter()
            .map(|alarm| alarm.is_problem)
            .collect()
    }

    fn without_us(mut cluster: Cluster) -> Cluster {
        let lost = Lost {
            known_until_ns: [("us".into(), 1)].into(),
            ..Lost::default()
        };
        let removed = Region {
            lost: Some(lost),
            ..cluster.regions.remove(0)
        };
        Cluster {
            removed_regions: vec![removed],
            ..cluster
        }
    }

    #[test]
    fn single_voter_is_a_problem_only_after_a_failover() {
        assert!(verdicts(&cluster(1)).is_empty(), "it was founded so");
        assert_eq!(verdicts(&cluster(3)), [false]);
        assert_eq!(verdicts(&without_us(cluster(3))), [true]);
        assert_eq!(verdicts(&without_us(cluster(1))), [false], "two nodes are left");
    }
}
