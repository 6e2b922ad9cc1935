//! How many seconds each region is behind each group that it has a replica of.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster::config::Cluster;
use serde_json::{Value, json};

use super::{GroupView, NodeReport};

/// The lag of a region's best replica of a group.
pub struct Lag<'a> {
    /// The group's name.
    pub group: &'a str,
    /// The region's name.
    pub region: &'a str,
    /// The age of the first entry that the region lacks.
    pub time: Duration,
}

/// The lag of each region behind each group. A primary reports the age of the first entry that each member lacks. In a
/// group without a primary, the time since a replica last heard from one stands in for that.
pub fn all<'a>(cluster: &'a Cluster, nodes: &[NodeReport<'_>], groups: &'a [GroupView<'_>]) -> Vec<Lag<'a>> {
    let mut lags = Vec::new();
    for (view, best) in groups.iter().filter_map(|view| Some((view, view.best?))) {
        let mut regions: BTreeMap<&str, u64> = BTreeMap::new();
        for node in cluster
            .nodes
            .iter()
            .filter(|node| best.members.iter().any(|member| member.node == node.id.0))
        {
            let status = nodes
                .iter()
                .find(|report| report.name == node.name)
                .and_then(|report| report.answer.as_ref().ok());
            let own = status.and_then(|status| status.groups.iter().find(|replica| replica.group == best.group));
            let ms = match own {
                // A replica that has applied all committed entries has no lag, even if a new primary does not know that
                // yet.
                Some(own) if view.has_primary && own.applied_index >= best.committed_index => Some(0),
                _ if view.has_primary => best.lag_ms.get(&node.id.0).copied(),
                own => own.map(|own| own.silence_ms),
            };
            if let Some(ms) = ms {
                regions
                    .entry(&node.region)
                    .and_modify(|least| *least = ms.min(*least))
                    .or_insert(ms);
            }
        }
        lags.extend(regions.into_iter().map(|(region, ms)| Lag {
            group: &view.group.name,
            region,
            time: Duration::from_millis(ms),
        }));
    }
    lags
}

pub(super) fn as_json(lags: &[Lag<'_>]) -> Vec<Value> {
    lags.iter()
        .map(|lag| json!({ "group": lag.group, "region": lag.region, "seconds": lag.time.as_secs_f64() }))
        .collect()
}
