//! The groups of `place set --survive`, and what keeps their trees from outliving a region.

use std::collections::BTreeSet;

use cluster::config::{Cluster, Node};
use multicast::ids::GroupId;

use super::alarms::Alarm;
use super::{GroupView, NodeReport};
use crate::spread::vital_region;

/// The findings; none without such groups.
pub fn alarms(cluster: &Cluster, nodes: &[NodeReport<'_>], groups: &[GroupView<'_>]) -> Vec<Alarm> {
    let mut found = Vec::new();
    let mut warn = |what: String, action: &str| found.push(Alarm { is_problem: false, what, action: action.into() });
    let vital = |view: &GroupView<'_>| {
        let voters: Vec<&Node> = view.voters.iter().filter_map(|name| cluster.node(name).ok()).collect();
        vital_region(&voters).filter(|_| view.best.is_some())
    };
    let marked = Vec::from_iter(groups.iter().filter(|view| !view.group.survives.is_empty()));
    if marked.is_empty() {
        return found;
    }
    let repair = "Run `globalfs place set --survive` again for its trees, with three regions that work.";
    for view in marked {
        let name = &view.group.name;
        let regions = view.group.survives.iter().filter_map(|region| cluster.region(region).ok());
        let buckets = regions.filter(|region| region.is_in_use()).map(|region| cluster.sharing_bucket(region));
        if let Some(region) = vital(view) {
            warn(format!("group {name} is to outlive any region, but would stop without {region}"), repair);
        } else if BTreeSet::from_iter(buckets).len() < view.group.survives.len() {
            warn(format!("group {name} is to outlive any region, but its regions have too few buckets"), repair);
        } else if view.has_primary && view.voters_up < view.voters.len() {
            let action =
                "Start the missing ones. If they are gone, run `globalfs place set --survive` with other regions.";
            warn(format!("only {} of the {} voters of group {name} answer", view.voters_up, view.voters.len()), action);
        }
    }
    if let Some(region) = groups.iter().find(|view| view.group.id == GroupId::GLOBAL).and_then(vital) {
        let what = format!("trees that are to outlive any region need group global, which would stop without {region}");
        warn(what, "Give it voters in three regions with `globalfs group add-voter`.");
    }
    let older = older_clients(cluster, nodes);
    if !older.is_empty() {
        let what = format!("what these older clients write may not outlive their region: {}", older.join(", "));
        warn(what, "Upgrade them; `globalfs reload` does that for a running mount.");
    }
    found
}

/// The labels of the live sessions whose version is older than `place set --survive`.
pub fn older_clients(cluster: &Cluster, nodes: &[NodeReport<'_>]) -> Vec<String> {
    let sessions = nodes.iter().flat_map(|node| &node.answer).flat_map(|status| &status.sessions);
    let alive = sessions.filter(|session| u128::from(session.silence_ms) < cluster.timeouts.session.as_millis());
    let labels = alive.filter(|session| session.is_older).map(|session| cluster::text::plain(&session.label));
    Vec::from_iter(BTreeSet::from_iter(labels))
}
