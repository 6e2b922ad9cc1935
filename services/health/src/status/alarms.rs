//! Gathers a cluster's *alarms*: its problems, which make `status` fail, and its warnings. Each has a remedy.
//!
//! A region that is down causes many symptoms elsewhere, such as groups without a primary and copies that fail. It
//! raises one alarm (`Outage`), and the symptoms that it explains are left out.

use std::collections::BTreeMap;

use cluster::config::Cluster;
use partition_replica::NodeStatus;
use partition_replica::status::BucketReport;
use serde::Serialize;

use super::outage::Outage;
use super::{
    GroupView, NodeReport, backup, broken_buckets, certificates, clocks, clones, copies, disks, halts, imports, lag,
    links, quarantined, voters,
};
use crate::names::region_name;

/// A multi-group command that has waited this long raises a warning.
const WAIT_MS_MAX: u64 = 10_000;

/// What to do about a node that does not answer.
pub fn down_action(cluster: &Cluster) -> &'static str {
    if cluster.token_roster().is_some() {
        return "Start it, and check that its port is open. If it is lost, join another with `globalfs token server \
                --replaces NAME`, or leave its replicas to a spare with `globalfs node remove NAME --lost`.";
    }
    "Start the node, and check that UDP reaches its port. If its disk is lost, start it with --initialise; if the server \
     is, run `globalfs node drain` and `globalfs node remove --lost`."
}

/// One finding.
#[derive(Debug, Serialize)]
pub struct Alarm {
    /// A problem makes `status` fail. The others are warnings.
    pub is_problem: bool,
    /// The finding.
    pub what: String,
    /// What the operator should do.
    pub action: String,
}

/// All findings, problems first.
pub fn all(
    cluster: &Cluster,
    nodes: &[NodeReport<'_>],
    groups: &[GroupView<'_>],
    of_promises: Vec<Alarm>,
) -> Vec<Alarm> {
    let mut all = of_machines(cluster, nodes, groups);
    all.extend(imports::unreadable_alarms(nodes));
    all.extend(of_promises);
    all.sort_by_key(|alarm| !alarm.is_problem);
    all
}

/// The nodes that refuse updates, because a restore or a failover has continued without them.
fn superseded(nodes: &[NodeReport<'_>]) -> Vec<Alarm> {
    let reasons = nodes
        .iter()
        .flat_map(|node| &node.answer)
        .filter_map(|status| status.observations.superseded.clone());
    reasons
        .map(|what| Alarm {
            is_problem: true,
            what,
            action: "Keep its disk until you have saved the files that only it has.".into(),
        })
        .collect()
}

/// The replicas that a force has left behind in regions that are in use. A lost region has an alarm of its own.
fn old_replicas(cluster: &Cluster, nodes: &[NodeReport<'_>], groups: &[GroupView<'_>]) -> Vec<Alarm> {
    let mut alarms = Vec::new();
    for status in nodes.iter().flat_map(|node| &node.answer) {
        let mut names = Vec::new();
        for replica in &status.groups {
            let view = groups
                .iter()
                .find(|view| view.group.id.0 == replica.group && view.has_primary);
            if view
                .and_then(|view| view.best)
                .is_some_and(|primary| replica.is_old_beside(status.node, primary))
            {
                names.push(replica.name.as_str());
            }
        }
        if names.is_empty() || cluster.region(&status.region).is_ok_and(|region| region.lost.is_some()) {
            continue;
        }
        alarms.push(Alarm {
            is_problem: true,
            what: format!(
                "{} may have updates of group {} that a failover or recovery has dropped",
                status.name,
                names.join(", ")
            ),
            action: format!(
                "Run `globalfs region return {}` to list them, and add `--save DIR --yes` to save them and use the node \
                 again.",
                status.region
            ),
        });
    }
    alarms
}

/// The nodes for which the groups of an earlier release wait before they raise their levels.
fn awaited_upgrade(nodes: &[NodeReport<'_>]) -> Option<Alarm> {
    let mut statuses = nodes.iter().flat_map(|node| &node.answer);
    let obstacle = statuses.find_map(|status| status.upgrade_obstacle.as_ref())?;
    Some(Alarm {
        is_problem: true,
        what: obstacle.problem(),
        action: obstacle.remedy(),
    })
}

/// The nodes that `upgrade finish --force` has passed over, and that have come back with the previous release.
fn outdated_nodes<'a>(nodes: &'a [NodeReport<'_>]) -> Vec<&'a str> {
    let statuses: Vec<_> = nodes.iter().flat_map(|node| &node.answer).collect();
    let replicas = statuses.iter().flat_map(|status| &status.groups);
    let highest_level = replicas.map(|replica| replica.level).max().unwrap_or_default();
    statuses
        .into_iter()
        .filter(|status| status.newest_level < highest_level)
        .map(|status| status.name.as_str())
        .collect()
}

/// The findings that are neither about promises nor about unreadable imported files, which `doctor` examines itself.
pub(crate) fn of_machines(cluster: &Cluster, nodes: &[NodeReport<'_>], groups: &[GroupView<'_>]) -> Vec<Alarm> {
    list(cluster, nodes, groups, voters::alarms(cluster, groups))
}

/// The findings that are not about promises, as `status` prints them. Unlike `all`, it names every group that has only
/// one or two voters.
pub fn for_terminal(cluster: &Cluster, nodes: &[NodeReport<'_>], groups: &[GroupView<'_>]) -> Vec<Alarm> {
    let of_voters = voters::summary(cluster, groups)
        .into_iter()
        .chain(voters::pairs(cluster, groups));
    let mut alarms = list(cluster, nodes, groups, of_voters.collect());
    alarms.extend(imports::unreadable_alarms(nodes));
    alarms.sort_by_key(|alarm| !alarm.is_problem);
    alarms
}

/// The findings that are not about promises. The caller supplies those about groups with too few voters.
fn list(cluster: &Cluster, nodes: &[NodeReport<'_>], groups: &[GroupView<'_>], of_voters: Vec<Alarm>) -> Vec<Alarm> {
    let alarm = |is_problem| {
        move |(what, action): (String, &str)| Alarm {
            is_problem,
            what,
            action: action.into(),
        }
    };
    let outage = Outage::of(cluster, nodes, groups);
    let problems = problems(cluster, nodes, groups, &outage).into_iter().map(alarm(true));
    let halts = halts::findings(nodes).into_iter().map(|(what, action)| Alarm {
        is_problem: true,
        what,
        action,
    });
    let warnings = warnings(nodes, groups, &outage).into_iter().map(alarm(false));
    outage
        .alarms(cluster)
        .into_iter()
        .chain(superseded(nodes))
        .chain(old_replicas(cluster, nodes, groups))
        .chain(awaited_upgrade(nodes))
        .chain(halts)
        .chain(problems)
        .chain(clones::alarms(cluster, nodes))
        .chain(of_voters)
        .chain(missing_keys(nodes))
        .chain(unusable_buckets(nodes))
        .chain(imports::follow_alarms(nodes))
        .chain(certificates::alarms(cluster, nodes))
        .chain(warnings)
        .collect()
}

/// The buckets that work, but not for all nodes. It is a problem if one of those is in the bucket's region.
fn unusable_buckets(nodes: &[NodeReport<'_>]) -> Vec<Alarm> {
    let mut failures: BTreeMap<&str, Vec<(&str, &BucketReport)>> = BTreeMap::new();
    for status in nodes.iter().flat_map(|node| &node.answer) {
        for report in status
            .observations
            .buckets
            .iter()
            .filter(|report| report.problem.is_some())
        {
            failures.entry(&report.region).or_default().push((&status.name, report));
        }
    }
    failures.retain(|region, _| broken_buckets(nodes).all(|(broken, _)| broken != *region));

    let alarm = |(region, failed): (&str, Vec<(&str, &BucketReport)>)| {
        let names = Vec::from_iter(failed.iter().map(|(node, _)| *node)).join(", ");
        let problem = failed[0].1.problem.as_deref().unwrap_or_default();
        Alarm {
            is_problem: failed.iter().any(|(_, report)| report.is_own),
            what: format!("{names} cannot use the bucket of {region}: {problem}"),
            action: "Check that the bucket exists, and give every node and every mount its current credentials.".into(),
        }
    };
    failures.into_iter().map(alarm).collect()
}

/// The nodes whose key files lack a master key that is in use. It is a problem if no node that answers has the key.
pub fn missing_keys(nodes: &[NodeReport<'_>]) -> Vec<Alarm> {
    let statuses = || nodes.iter().flat_map(|node| &node.answer);
    let alarm = |status: &NodeStatus| {
        let key = status
            .access
            .keys_in_use
            .iter()
            .find(|key| !status.backup.keys.contains(key))?;
        Some(Alarm {
            is_problem: statuses().all(|other| !other.backup.keys.contains(key)),
            what: format!("{} lacks the master key {key}, which encrypted files need", status.name),
            action: "Copy the current `content.keys` into its `tls` directory.".into(),
        })
    };
    statuses().filter_map(alarm).collect()
}

/// The problems that the outage does not explain, each as a description and a remedy.
fn problems(
    cluster: &Cluster,
    nodes: &[NodeReport<'_>],
    groups: &[GroupView<'_>],
    outage: &Outage<'_>,
) -> Vec<(String, &'static str)> {
    let mut found = Vec::new();
    for node in nodes.iter().filter(|node| !outage.has_region(node.region)) {
        let name = node.name;
        match node.answer.as_ref().map(|status| &status.failure) {
            Err(down) => found.push((format!("node {name} is down: {}", down.brief), down_action(cluster))),
            Ok(Some(failure)) => found.push((
                format!("node {name} has failed: {failure}"),
                "Check the node's disk, and restart the node.",
            )),
            Ok(None) => {}
        }
        for (group, why) in quarantined(node) {
            let what = format!("the replica of group {group} on {name} is quarantined: {why}");
            found.push((what, "The replica repairs itself. Check the node's disk and memory."));
        }
    }

    for view in groups {
        let (name, up, voters) = (&view.group.name, view.voters_up, view.voters.len());
        if !view.has_primary && !outage.has_stopped(name) {
            let action = if halts::has_any(nodes, view.group.id.0) {
                "Start any voter that is down, and see the alarms about the group's halted replicas."
            } else {
                "Start the group's voters. If their disks are gone, see `globalfs group recover` or `globalfs region \
                 failover`."
            };
            found.push((
                format!("group {name} has no primary; {up} of {voters} voters answer"),
                action,
            ));
        }
        if !view.digests_agree {
            found.push((
                format!("the replicas of group {name} differ"),
                "Run `globalfs fsck --online`.",
            ));
        }
    }

    found.extend(clocks::problems(nodes));
    found.extend(disks::problems(nodes));
    let outdated = outdated_nodes(nodes);
    for name in &outdated {
        found.push((
            format!("node {name} runs the previous release, so the others refuse it"),
            "Install the new binary there, and restart the node.",
        ));
    }
    let mut broken = links::broken(nodes);
    broken.retain(|link| !outdated.contains(&link.nodes.0) && !outdated.contains(&link.nodes.1));
    let broken = links::describe(&broken, nodes);
    found.extend(
        broken
            .into_iter()
            .map(|what| (what, "Open the nodes' UDP ports in both directions.")),
    );
    for (region, problem) in broken_buckets(nodes) {
        found.push((
            format!("the bucket of {region} does not work: {problem}"),
            "Check the store and its credentials.",
        ));
    }

    for (group, missing) in copies::missing(cluster, groups).filter(|(_, one)| one.failed > 0 || one.failure.is_some())
    {
        let region = region_name(cluster, missing.region);
        if outage.has_region(&region) || outage.has_stopped(group) {
            continue;
        }
        let what = format!("copies of group {group} to {region} fail");
        found.push((what, "`globalfs data status` names the files and the reasons."));
    }

    for lag in lag::all(cluster, nodes, groups)
        .iter()
        .filter(|lag| lag.time > cluster.timeouts.lag)
    {
        if outage.has_region(lag.region) || outage.has_stopped(lag.group) {
            continue;
        }
        let what = format!("{} is {} s behind group {}", lag.region, lag.time.as_secs(), lag.group);
        found.push((
            what,
            "Check the link between the regions, and the disks of the nodes there.",
        ));
    }

    let action =
        "The backup needs all groups and their buckets, and history grows meanwhile. See `globalfs backup status`.";
    found.extend(
        backup::delay(cluster, groups)
            .filter(|_| !outage.has_stopped_any())
            .map(|what| (what, action)),
    );

    for region in cluster.regions.iter().filter(|region| region.lost.is_some()) {
        let what = format!("{} was given up, so no blob is deleted", region.name);
        found.push((what, "Run `globalfs region return`, or remove the region."));
    }
    found
}

/// The warnings, in the same form as `problems`.
fn warnings(nodes: &[NodeReport<'_>], groups: &[GroupView<'_>], outage: &Outage<'_>) -> Vec<(String, &'static str)> {
    let mut found = clocks::warnings(nodes, groups);
    found.extend(
        backup::failures(nodes)
            .filter(|_| !outage.has_stopped_any())
            .map(|what| (what, "Check the bucket, and the node's `content.keys`.")),
    );

    for status in nodes.iter().flat_map(|node| &node.answer) {
        let name = &status.name;
        if let Some(problem) = &status.access.audit_problem {
            found.push((
                format!("{name} cannot write its audit trail: {problem}"),
                "Check that file's disk.",
            ));
        }
        if status.storage.state_stalled {
            found.push((
                format!("the disk of {name} is too slow for the state store"),
                "Give the node a faster disk, or fewer groups.",
            ));
        }
        if let Some(problem) = &status.storage.log_problem {
            found.push((
                format!("{name}: {problem}"),
                "Start or remove the member that the log is kept for.",
            ));
        }
        if let Some(problem) = status
            .collector
            .as_ref()
            .and_then(|collector| collector.problem.as_ref())
            && !outage.has_stopped_any()
        {
            found.push((
                format!("{name} cannot delete blobs: {problem}"),
                "Collection needs every group and bucket.",
            ));
        }
    }

    for scrub in copies::scrubs(nodes).filter(|scrub| scrub.problem.is_some() || scrub.repairs > 0) {
        let what = format!("the last scrub of {} has failed, or found lost blobs", scrub.region);
        found.push((what, "Run `globalfs data scrub`."));
    }
    for (view, best) in groups.iter().filter_map(|view| Some((view, view.best?))) {
        if best.unfinished.iter().any(|command| command.elapsed_ms > WAIT_MS_MAX) && !outage.has_stopped_any() {
            let what = format!("commands of group {} wait for another group", view.group.name);
            found.push((
                what,
                "The commands continue when the other group answers. `globalfs status` lists their clients.",
            ));
        }
    }
    found
}
