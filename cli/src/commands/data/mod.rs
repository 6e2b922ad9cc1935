//! `globalfs data`: in which regions file contents are kept.

mod status;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use fs_client::{Client, Consistency};
use metadata::copies::{COPIES_LEVEL, CopyStatus};
use metadata::op::FsOp;
use metadata::types::FileKind;
use multicast::ids::GroupId;
use serde_json::json;

use super::client::{self, ClientOptions};
use super::place::{Target, with_client};
use super::{service, topology};
use crate::args::Globals;
use crate::config::{Cluster, Group, Region};
use crate::exit::{Exit, Failure, Result};
use crate::output::{Table, say, say_all};
use crate::units::TimeSpan;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs data set /mnt/globalfs --regions us,eu       everything is kept in both buckets
  globalfs data set /mnt/globalfs/eu --regions eu,ap    only the subtree of one group
  globalfs data list
  globalfs data status --wait")]
pub struct DataArgs {
    #[command(subcommand)]
    action: Action,
    /// How long to wait for nodes
    #[arg(long, global = true, value_name = "TIME", default_value = "10s")]
    deadline: TimeSpan,
    /// Print one JSON object
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Keep copies of a group's file contents, present and future, in these regions' buckets
    #[command(after_help = "Examples:
  globalfs data set /mnt/globalfs/eu --regions eu,ap
  globalfs --config cluster.toml data set / --regions ap      all groups, also later ones
  globalfs data set /mnt/globalfs/eu --none

The policy is for every file that lives on the directory's group, and not for subtrees that are placed elsewhere. \
Contents also stay in the bucket that they were written to. Copies are made in the background. Those in a region that \
is no longer named stay until their files are deleted.")]
    Set(SetArgs),
    /// Show each group's regions
    #[command(after_help = "Examples:\n  globalfs data list\n  globalfs data list --json | jq '.groups[].regions'")]
    List,
    /// Show which copies are still missing, since when, and why
    #[command(after_help = "Examples:
  globalfs data status
  globalfs data status --wait      with a progress bar, until nothing is missing
  globalfs data status --json | jq '.failures[] | [.files, .reason]'

Exit code 5 if copies have failed, 4 if a group does not answer. Failed copies are tried again after 5 s, then at \
doubling intervals of up to an hour.")]
    Status(status::StatusArgs),
}

#[derive(Debug, Args)]
struct SetArgs {
    /// The root of the volume or of a placed subtree: a path in a mount, or with --config a path in the volume
    path: PathBuf,
    /// The regions; they replace those named before
    #[arg(long, value_name = "NAMES", value_delimiter = ',', required_unless_present = "none")]
    regions: Vec<String>,
    /// Make no further copies
    #[arg(long, conflicts_with = "regions")]
    none: bool,
    /// Skip the check of the buckets, for example if this machine cannot reach them
    #[arg(long)]
    no_check: bool,
}

/// Runs the subcommand.
pub fn run(globals: &Globals, args: &DataArgs) -> Result<Exit> {
    let runtime = service::runtime()?;
    // A replica that lags could call copies complete that are not.
    let at_primaries = |options| ClientOptions { consistency: Consistency::Linearizable, ..options };
    if let Action::Set(set_args) = &args.action {
        let target = Target::find(globals, &set_args.path)?;
        let options = at_primaries(ClientOptions::tool(&target.cluster, target.region.as_deref(), args.deadline.0)?);
        let work = async |client: &Client| set(client, &target, set_args, args.json).await;
        return runtime.block_on(with_client(&target.cluster, &options, work));
    }
    let (cluster, region) = topology::find(globals)?;
    let options = at_primaries(ClientOptions::read_only(&cluster, region.as_deref(), args.deadline.0)?);
    runtime.block_on(with_client(&cluster, &options, async |client| match &args.action {
        Action::Status(status_args) => status::run(client, &cluster, &options, status_args, args.json).await,
        Action::List | Action::Set(_) => list(client, &cluster, args.json).await,
    }))
}

/// A group's policy and backlogs; below the level of copies it has none.
async fn copies(client: &Client, group: &Group) -> Result<CopyStatus> {
    Ok(client.copies(group.id).await.map_err(client::client_failure)?.unwrap_or_default())
}

/// A region's name, or its number if it is unknown.
pub fn region_name(cluster: &Cluster, number: u16) -> String {
    cluster.numbered_region(number).map_or_else(|| format!("number {number}"), |region| region.name.clone())
}

async fn set(client: &Client, target: &Target, args: &SetArgs, json: bool) -> Result<Exit> {
    let cluster = &target.cluster;
    let mut regions = args.regions.iter().map(|name| cluster.region(name)).collect::<Result<Vec<&Region>>>()?;
    regions.sort_by_key(|region| region.number);
    regions.dedup_by_key(|region| region.number);
    let groups = groups_of(client, target).await?;
    for group in &groups {
        if client.level(group.id).await.map_err(client::client_failure)? < COPIES_LEVEL {
            let problem = format!("copies need level {COPIES_LEVEL}: run `globalfs upgrade finish` first");
            return Err(Failure::new(Exit::Exists, problem));
        }
    }
    for region in &regions {
        if region.is_closing {
            return Err(Failure::new(Exit::Exists, format!("region {} is being removed", region.name)));
        }
        // This also stamps a new bucket; replicators write to no other.
        if !args.no_check {
            client::open_bucket(cluster, region).await?;
        }
    }
    let numbers: Vec<u16> = regions.iter().map(|region| region.number).collect();
    for group in &groups {
        set_policy(client, group, &numbers).await?;
    }
    let groups: Vec<&str> = groups.iter().map(|group| group.name.as_str()).collect();
    let regions: Vec<&str> = regions.iter().map(|region| region.name.as_str()).collect();
    let noun = if groups.len() == 1 { "group" } else { "groups" };
    if json {
        say!("{}", json!({ "schema": 1, "path": target.path, "groups": groups, "regions": regions }));
    } else if regions.is_empty() {
        say!("the contents of {noun} {} get no further copies", groups.join(", "));
    } else {
        say!("the contents of {noun} {} are copied to {}", groups.join(", "), regions.join(", "));
        say!("`globalfs data status --wait` returns when that is done");
    }
    Ok(Exit::Done)
}

/// The groups that a path stands for.
async fn groups_of<'a>(client: &Client, target: &'a Target) -> Result<Vec<&'a Group>> {
    let (path, cluster) = (target.path.trim_end_matches('/'), &target.cluster);
    let Some((parent, _)) = path.rsplit_once('/') else { return Ok(cluster.groups.iter().collect()) };
    let stat = async |path: &str| client.stat(path).await.map_err(|error| client::path_failure(path, error));
    let (attr, above) = (stat(path).await?, stat(&format!("{parent}/")).await?);
    let is_placed = attr.placement != above.placement && attr.placement != GroupId::GLOBAL;
    match cluster.groups.iter().find(|group| group.id == attr.placement) {
        Some(group) if attr.kind == FileKind::Directory && is_placed => Ok(vec![group]),
        _ => {
            let problem = format!(
                "a policy is for a whole group, and {path} is only a part of group {}: name the root or a directory \
                 that `globalfs place list` shows on another group than global, or give it a group of its own",
                cluster.group_name(attr.placement)
            );
            Err(Failure::new(Exit::Usage, problem))
        }
    }
}

async fn set_policy(client: &Client, group: &Group, regions: &[u16]) -> Result {
    let op = FsOp::SetData { home: group.id, regions: regions.to_vec() };
    let outcome = client.update(op).await.map_err(client::client_failure)?;
    outcome.map(drop).map_err(|error| Failure::new(Exit::Failed, format!("group {} answered {error:?}", group.name)))
}

/// Gives the root's policy to a group that has never had one.
pub async fn inherit(client: &Client, cluster: &Cluster, group: &Group) -> Result {
    match copies(client, &cluster.groups[0]).await?.policy {
        Some(root) if copies(client, group).await?.policy.is_none() => set_policy(client, group, &root.regions).await,
        _ => Ok(()),
    }
}

/// The names of the groups whose policy has this region.
pub async fn groups_kept_in<'a>(client: &Client, cluster: &'a Cluster, region: &Region) -> Result<Vec<&'a str>> {
    let mut names = Vec::new();
    for group in &cluster.groups {
        let policy = copies(client, group).await?.policy.unwrap_or_default();
        names.extend(policy.regions.contains(&region.number).then_some(group.name.as_str()));
    }
    Ok(names)
}

async fn list(client: &Client, cluster: &Cluster, json: bool) -> Result<Exit> {
    let (mut table, mut rows) = (Table::new(["group", "contents are kept in"]), Vec::new());
    for group in &cluster.groups {
        let policy = copies(client, group).await?.policy.unwrap_or_default();
        let regions: Vec<String> = policy.regions.iter().map(|number| region_name(cluster, *number)).collect();
        let kept = std::iter::once("the writer's region").chain(regions.iter().map(String::as_str));
        table.row(vec![group.name.clone(), kept.collect::<Vec<_>>().join(", ")]);
        rows.push(json!({ "group": group.name, "regions": regions }));
    }
    match json {
        true => say!("{}", json!({ "schema": 1, "groups": rows })),
        false => say_all(&table.render()),
    }
    Ok(Exit::Done)
}
