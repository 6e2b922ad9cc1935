//! Finds the regions in which no node answers. Each raises one alarm, and `alarms.rs` leaves out the symptoms that
//! follow from it.

use cluster::config::Cluster;

use super::alarms::Alarm;
use super::{GroupView, NodeReport};

/// The regions that are down.
pub struct Outage<'a> {
    /// Each region's name, with the names of the groups that have a voter there and no quorum outside the regions that
    /// are down.
    regions: Vec<(&'a str, Vec<&'a str>)>,
    /// The backup's age in words, if it is overdue.
    backup_delay: Option<String>,
}

impl<'a> Outage<'a> {
    /// Finds the regions that have nodes, none of which answers.
    pub fn of(cluster: &'a Cluster, nodes: &[NodeReport<'_>], groups: &'a [GroupView<'_>]) -> Outage<'a> {
        let is_down = |region: &&str| {
            let mut own = nodes.iter().filter(|node| node.region == *region).peekable();
            own.peek().is_some() && own.all(|node| node.answer.is_err())
        };
        let down: Vec<&str> = cluster
            .regions
            .iter()
            .map(|region| region.name.as_str())
            .filter(is_down)
            .collect();

        let voters_in = |view: &GroupView<'_>, regions: &[&str]| {
            nodes
                .iter()
                .filter(|node| regions.contains(&node.region) && view.voters.iter().any(|voter| voter == node.name))
                .count()
        };
        let stopped_by = |region| {
            let stopped = groups
                .iter()
                .filter(|view| voters_in(view, &[region]) > 0 && 2 * voters_in(view, &down) >= view.voters.len());
            stopped.map(|view| view.group.name.as_str()).collect()
        };
        Outage {
            regions: down.iter().map(|region| (*region, stopped_by(region))).collect(),
            backup_delay: super::backup::delay(cluster, groups),
        }
    }

    /// True if the region is down.
    pub fn has_region(&self, name: &str) -> bool {
        self.regions.iter().any(|(region, _)| *region == name)
    }

    /// True if the group has no quorum outside these regions.
    pub fn has_stopped(&self, group: &str) -> bool {
        self.regions.iter().any(|(_, groups)| groups.contains(&group))
    }

    /// True if work that needs every group cannot go on.
    pub(super) fn has_stopped_any(&self) -> bool {
        self.regions.iter().any(|(_, groups)| !groups.is_empty())
    }

    /// One alarm for each region that is down. A region that a failover has given up has another alarm already, so it
    /// is reported here only if it still stops a group.
    pub fn alarms(&self, cluster: &Cluster) -> Vec<Alarm> {
        let delay = self
            .backup_delay
            .as_ref()
            .map(|delay| format!("; {delay}"))
            .unwrap_or_default();
        let waiting = format!("Backups and the deletion of blobs wait until then{delay}. ");
        let is_news = |name: &str| cluster.region(name).is_ok_and(|region| region.lost.is_none());
        let alarm = |(name, stopped): &(&str, Vec<&str>)| {
            let (effect, others) = match stopped.as_slice() {
                [] => ("no group has stopped because of it".to_owned(), ""),
                [group] => (format!("group {group} has no primary"), waiting.as_str()),
                groups => (
                    format!("groups {} have no primary", groups.join(", ")),
                    waiting.as_str(),
                ),
            };
            let command = if cluster.region(name).is_ok_and(|region| region.is_read_only()) {
                "remove"
            } else {
                "failover"
            };
            Alarm {
                is_problem: true,
                what: format!("region {name} is down: none of its nodes answers, and {effect}"),
                action: format!(
                    "Start its nodes, and check that UDP reaches them. {others}If it is lost for good, see \
                     `globalfs region {command} --help`."
                ),
            }
        };
        self.regions
            .iter()
            .filter(|(name, stopped)| is_news(name) || !stopped.is_empty())
            .map(alarm)
            .collect()
    }
}
