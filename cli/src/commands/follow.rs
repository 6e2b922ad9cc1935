//! `globalfs region follow`: gives a region a replica of each group, so that its mounts read nearby.

use clap::Args;
use multicast::ids::GroupId;
use serde_json::json;

use super::group::operator::{Operator, TargetRole};
use crate::config::{Group, Node};
use crate::exit::{Exit, Failure, Result};
use crate::output::{Table, say, say_all};
use crate::units::TimeSpan;

/// Command-line arguments.
#[derive(Debug, Args)]
pub struct FollowArgs {
    /// The region whose nodes get the replicas
    region: String,
    /// Only these groups, and `global`, which every path leads through [default: all]
    groups: Vec<String>,
    /// Return without waiting until the learners have caught up
    #[arg(long)]
    no_wait: bool,
    /// How long to wait for each learner to catch up; it continues after a timeout
    #[arg(long, value_name = "TIME", default_value = "1h")]
    pub timeout: TimeSpan,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
}

/// Adds a learner for each chosen group that has no member in the region.
pub async fn run(operator: &Operator<'_>, args: &FollowArgs) -> Result<Exit> {
    let cluster = operator.cluster;
    let region = &cluster.region(&args.region)?.name;
    let named = args.groups.iter().map(|name| Ok(cluster.group(name)?.id)).collect::<Result<Vec<_>>>()?;
    let nodes: Vec<&Node> = cluster.nodes.iter().filter(|node| node.region == *region).collect();
    if nodes.is_empty() {
        let problem = format!("region {region} has no node that could hold replicas: see `globalfs node add --help`");
        return Err(Failure::new(Exit::Config, problem));
    }
    let is_chosen = |group: &&Group| named.is_empty() || named.contains(&group.id) || group.id == GroupId::GLOBAL;
    let (mut replicas, mut learners) = (Vec::new(), Vec::new());
    for group in cluster.groups.iter().filter(is_chosen) {
        let members = operator.members(group).await?;
        let has_voter = |node: &&&Node| members.member(node.id).is_some_and(|member| member.is_voter());
        if let Some(node) = nodes.iter().filter(|node| members.member(node.id).is_some()).max_by_key(has_voter) {
            if !has_voter(&node) {
                learners.push((group, *node));
            }
            replicas.push((group, *node, false));
            continue;
        }
        let node = choose_node(operator, &nodes, group).await.ok_or_else(|| {
            Failure::new(Exit::Unavailable, format!("no node of region {region} answers: see `globalfs status`"))
        })?;
        operator.add(group, node, TargetRole::Learner).await?;
        replicas.push((group, node, true));
        learners.push((group, node));
    }
    // Only now, so that all learners catch up at the same time. Those of an interrupted run are among them.
    for (group, node) in learners.into_iter().filter(|_| !args.no_wait) {
        operator.await_member(group, node, TargetRole::Learner).await?;
    }
    if args.json {
        let groups = replicas
            .iter()
            .map(|(group, node, added)| json!({ "group": group.name, "node": node.name, "added": added }));
        say!("{}", json!({ "schema": 1, "region": region, "groups": groups.collect::<Vec<_>>() }));
    } else {
        let mut table = Table::new(["group", "node", "replica"]);
        for (group, node, is_added) in replicas {
            let state = if is_added { "new learner" } else { "was there" };
            table.row(vec![group.name.clone(), node.name.clone(), state.to_owned()]);
        }
        say_all(&table.render());
    }
    Ok(Exit::Done)
}

/// The live node with the fewest replicas, unless an interrupted run has left a replica of the group on another.
async fn choose_node<'a>(operator: &Operator<'_>, nodes: &[&'a Node], group: &Group) -> Option<&'a Node> {
    let live = operator.statuses().await.into_iter().filter_map(|(id, status)| {
        let lacks_group = status.groups.iter().all(|hosted| hosted.group != group.id.0);
        Some((*nodes.iter().find(|node| node.id == id)?, (lacks_group, status.groups.len())))
    });
    live.min_by_key(|(_, rank)| *rank).map(|(node, _)| node)
}
