//! `globalfs group create` and `globalfs group delete`.

use std::time::Duration;

use clap::Args;
use cluster::config::topology::{GroupEntry, Topology};
use cluster::config::{Cluster, Group, Node};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use fs_client::connect::{ClientOptions, client_failure, topology};
use partition_replica::status::GroupStatus;
use serde_json::json;
use tokio::time::Instant;

use super::operator::{Operator, TargetRole};
use super::{ChangeOptions, conclude};
use crate::commands::usage::{self, Location};
use crate::commands::{data, follow};
use crate::exit::Exit;
use crate::output::{say, tell};

/// Running nodes learn of a deleted group within this time.
const DELETE_TIMEOUT: Duration = Duration::from_secs(15);
const PAUSE: Duration = Duration::from_millis(200);
/// How many directory levels are searched for placements on the group.
const PLACED_DEPTH: usize = 3;

#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Name of the new group
    group: String,
    /// The voters, the preferred primary first; use 1, 3 or 5
    #[arg(long, value_name = "NODES", value_delimiter = ',', required = true)]
    on: Vec<String>,
    #[command(flatten)]
    pub options: ChangeOptions,
}

#[derive(Debug, Args)]
pub struct DeleteArgs {
    /// The group
    group: String,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
}

/// Founds the group on the first node, then adds the others and the learners that regions lack. Resumes if run again
/// after an interruption.
pub async fn create(operator: &Operator<'_>, file: &Cluster, args: &CreateArgs) -> Result<Exit> {
    net::pki::check_name(&args.group).or_kind(ErrorKind::InvalidInput)?;
    let nodes = args.on.iter().map(|name| operator.cluster.node(name)).collect::<Result<Vec<&Node>>>()?;
    let founder = nodes[0];
    let Some(status) = operator.node_status(founder.id).await else {
        let problem = format!("node {} does not answer, and the group is to begin there", founder.name);
        return Err(Failure::new(ErrorKind::Unavailable, problem));
    };
    let disk = status.disk.filter(|disk| disk != "0");
    let add = |next: &mut Topology, level: multicast::Level| match next
        .groups
        .iter_mut()
        .find(|known| known.name == args.group)
    {
        Some(known) if !known.removed && known.voters == [founder.name.clone()] => {
            // An interrupted deletion may have left the group closing.
            known.closing = false;
            Ok(())
        }
        Some(_) => {
            let problem = format!("there is a group {:?} already, or was: choose another name", args.group);
            Err(Failure::new(ErrorKind::Conflict, problem))
        }
        None => {
            let (name, voters) = (args.group.clone(), vec![founder.name.clone()]);
            next.groups.push(GroupEntry {
                name,
                voters,
                disk: disk.clone(),
                level: level.0,
                closing: false,
                removed: false,
            });
            Ok(())
        }
    };
    let cluster = file.clone().with_topology(&topology::change(operator.client, file, add).await?);
    let (group, operator) = (cluster.group(&args.group)?, &Operator { cluster: &cluster, ..*operator });
    let members = operator.members(group).await?;
    for node in nodes.into_iter().filter(|node| members.member(node.id).is_none_or(|member| !member.is_voter())) {
        operator.add(group, node, TargetRole::Voter).await?;
        if !args.options.no_wait {
            operator.await_member(group, node, TargetRole::Voter).await?;
        }
    }
    data::inherit(operator.client, &cluster, group).await?;
    let completion = follow::complete(operator, !args.options.no_wait).await;
    for (group, node) in completion.added.iter().filter(|_| operator.shows_progress) {
        tell!("{} is a learner of group {}", node.name, group.name);
    }
    // The group works without them.
    if let Some(problem) = completion.problem {
        tell!("globalfs: {problem}");
    }
    let summary =
        format!("group {} works on {}; `globalfs place set` puts directories there", group.name, args.on.join(", "));
    conclude(operator, group, &args.options, &summary).await
}

/// Deletes an empty group. It is closed to placements first, so that nothing arrives while it is checked.
pub async fn delete(
    operator: &Operator<'_>,
    file: &Cluster,
    client_options: &ClientOptions,
    args: &DeleteArgs,
) -> Result<Exit> {
    let group = operator.cluster.group(&args.group)?;
    if group.id == multicast::ids::GroupId::GLOBAL {
        return Err(Failure::new(
            ErrorKind::InvalidInput,
            "the group global holds the root, and what is common to the cluster",
        ));
    }
    let mark = async |closing: bool, removed: bool| {
        let mark = |next: &mut Topology, _| {
            let mine = next.groups.iter_mut().filter(|known| known.name == group.name);
            mine.for_each(|known| (known.closing, known.removed) = (closing, removed));
            Ok(())
        };
        topology::change(operator.client, file, mark).await
    };
    mark(true, false).await?;
    if let Err(failure) = is_empty(operator, client_options, group).await {
        mark(false, false).await?;
        return Err(failure);
    }
    mark(false, true).await?;
    let until = Instant::now() + DELETE_TIMEOUT;
    let is_there = |replica: &GroupStatus| replica.group == group.id.0;
    while Instant::now() < until
        && operator.statuses().await.iter().any(|(_, status)| status.groups.iter().any(is_there))
    {
        tokio::time::sleep(PAUSE).await;
    }
    let statuses = operator.statuses().await;
    let silent = operator.cluster.nodes.iter().filter(|node| statuses.iter().all(|(id, _)| *id != node.id));
    for node in silent.filter(|_| !args.json) {
        tell!("{} does not answer: what it has of the group is deleted when it is back", node.name);
    }
    match args.json {
        true => say!("{}", json!({ "schema": 1, "group": group.name })),
        false => say!("group {} is deleted", group.name),
    }
    Ok(Exit::Done)
}

/// Fails if anything needs the group.
async fn is_empty(operator: &Operator<'_>, client_options: &ClientOptions, group: &Group) -> Result {
    let placed = operator.client.placements(PLACED_DEPTH).await.map_err(client_failure)?;
    if let Some(placed) = placed.iter().find(|placed| placed.placement == group.id) {
        let problem = format!(
            "{} is placed on group {}: `globalfs place set` moves it to another one; nothing was removed",
            placed.path, group.name
        );
        return Err(Failure::new(ErrorKind::Conflict, problem));
    }
    let usage = usage::scan(operator, client_options, Location::Group(group.id)).await?;
    if usage.count > 0 {
        let what = format!("group {} has", group.name);
        return Err(usage.refuse(&what, "`globalfs place set` moves directories to another group"));
    }
    let statuses = operator.statuses().await;
    let unfinished = statuses.iter().flat_map(|(_, status)| &status.groups).flat_map(|replica| &replica.unfinished);
    if unfinished.flat_map(|command| &command.destinations).any(|destination| *destination == group.id.0) {
        let problem =
            format!("group {} takes part in updates that are not finished: try again; nothing was removed", group.name);
        return Err(Failure::new(ErrorKind::Unavailable, problem));
    }
    Ok(())
}
