//! How many seconds each region is behind each group that it has a replica of.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster::config::Cluster;
use serde_json::{Value, json};

use super::{GroupView, NodeReport};
use crate::output::{red, yellow};

/// Shorter lags are not worth a line.
const SHOWN_MIN: Duration = Duration::from_secs(2);

/// The lag of a region's best replica of a group.
pub struct Lag<'a> {
    pub group: &'a str,
    pub region: &'a str,
    pub time: Duration,
}

/// The primary knows what each member lacks. Without one, a replica can only tell how long it has heard nothing.
pub fn all<'a>(cluster: &'a Cluster, nodes: &[NodeReport<'_>], groups: &'a [GroupView<'_>]) -> Vec<Lag<'a>> {
    let mut lags = Vec::new();
    for (view, best) in groups.iter().filter_map(|view| Some((view, view.best?))) {
        let mut regions: BTreeMap<&str, u64> = BTreeMap::new();
        for node in cluster.nodes.iter().filter(|node| best.members.iter().any(|member| member.node == node.id.0)) {
            let status =
                nodes.iter().find(|report| report.name == node.name).and_then(|report| report.answer.as_ref().ok());
            let own = status.and_then(|status| status.groups.iter().find(|replica| replica.group == best.group));
            let ms = match own {
                // A new primary does not know yet how far its members are.
                Some(own) if view.has_primary && own.applied_index >= best.committed_index => Some(0),
                _ if view.has_primary => best.lag_ms.get(&node.id.0).copied(),
                own => own.map(|own| own.silence_ms),
            };
            ms.into_iter().for_each(|ms| {
                _ = regions.entry(&node.region).and_modify(|least| *least = ms.min(*least)).or_insert(ms)
            });
        }
        lags.extend(regions.into_iter().map(|(region, ms)| Lag {
            group: &view.group.name,
            region,
            time: Duration::from_millis(ms),
        }));
    }
    lags
}

pub fn as_json(lags: &[Lag<'_>]) -> Vec<Value> {
    lags.iter()
        .map(|lag| json!({ "group": lag.group, "region": lag.region, "seconds": lag.time.as_secs_f64() }))
        .collect()
}

/// One line for each lag that people would notice, and for each region that was given up.
pub fn describe(cluster: &Cluster, lags: &[Lag<'_>]) -> String {
    let line = |Lag { group, region, time }: &Lag<'_>| {
        let colour = if *time > cluster.timeouts.lag { red } else { yellow };
        colour(&format!("{region} is {} s behind group {group}\n", time.as_secs()))
    };
    let lost = cluster.regions.iter().filter(|region| region.lost.is_some()).map(|region| {
        red(&format!(
            "{0} was given up: no blob is deleted until `globalfs region return {0}` or `region remove`\n",
            region.name
        ))
    });
    let lines: String =
        lags.iter().filter(|lag| lag.time >= SHOWN_MIN.min(cluster.timeouts.lag)).map(line).chain(lost).collect();
    if lines.is_empty() { lines } else { format!("\n{lines}") }
}
