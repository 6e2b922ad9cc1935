//! `globalfs data set`: the policy of whole groups, or of a tree's inodes.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::Args;
use fs_client::Client;
use metadata::copies::{COPIES_LEVEL, InodePolicy};
use metadata::types::{Attr, FileKind};
use multicast::ids::GroupId;
use serde_json::json;

use super::set_policy;
use crate::commands::members::Members;
use crate::commands::place::Target;
use crate::commands::{client, survey};
use crate::config::{Cluster, Group, Region};
use crate::exit::{Exit, Failure, Result};
use crate::output::say;

#[derive(Debug, Args)]
pub struct SetArgs {
    /// A directory or file: a path in a mount, or with --config a path in the volume
    pub path: PathBuf,
    /// The regions; they replace those named before
    #[arg(long, value_name = "NAMES", value_delimiter = ',', required_unless_present = "none")]
    regions: Vec<String>,
    /// `close` and `fsync` wait until so many of these regions, other than the writer's, have the file
    #[arg(long, value_name = "K", default_value_t = 0, conflicts_with = "none")]
    sync: u8,
    /// Make no further copies
    #[arg(long, conflicts_with = "regions")]
    none: bool,
    /// Skip the check of the buckets, for example if this machine cannot reach them
    #[arg(long)]
    no_check: bool,
}

pub async fn run(client: &Client, target: &Target, args: &SetArgs, json: bool) -> Result<Exit> {
    let (cluster, path) = (&target.cluster, target.path.as_str());
    let mut regions = args.regions.iter().map(|name| cluster.region(name)).collect::<Result<Vec<&Region>>>()?;
    regions.sort_by_key(|region| region.number);
    regions.dedup_by_key(|region| region.number);
    let of_path = |error| client::path_failure(path, error);
    let attr = client.stat(path).await.map_err(of_path)?;
    if !matches!(attr.kind, FileKind::File | FileKind::Directory) {
        return Err(Failure::new(Exit::Usage, format!("{path} is neither a directory nor a file")));
    }
    let groups = whole_groups(client, target, &attr).await?;
    // Only inodes carry `sync`. Their old policy goes, or it would add to the group's.
    let needs_own = groups.is_empty() || args.sync > 0;
    let walks = needs_own || client.policy(path).await.map_err(of_path)? != InodePolicy::default();
    // A tree may reach into any group.
    for group in cluster.groups.iter().filter(|group| walks || groups.iter().any(|whole| whole.id == group.id)) {
        if client.level(group.id).await.map_err(client::client_failure)? < COPIES_LEVEL {
            let problem = format!("copies need level {COPIES_LEVEL}: run `globalfs upgrade finish` first");
            return Err(Failure::new(Exit::Exists, problem));
        }
    }
    let concerned: Vec<GroupId> = groups.iter().map(|group| group.id).chain([attr.home, attr.placement]).collect();
    let buckets = check_sync(client, cluster, &regions, &concerned, args.sync).await?;
    for region in &regions {
        if !region.is_in_use() {
            return Err(Failure::new(Exit::Exists, format!("region {} is lost or being removed", region.name)));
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
    let mut inodes = 0;
    if walks {
        let own = if needs_own { InodePolicy { regions: numbers, sync: args.sync } } else { InodePolicy::default() };
        let bar = survey::bar(!json, "files and directories");
        let show = |done, found| {
            bar.set_length(found);
            bar.set_position(done);
        };
        let set = client.set_policy(path, &own, show).await;
        bar.finish_and_clear();
        inodes = set.map_err(|error| {
            let failure = of_path(error);
            Failure::new(failure.exit, format!("{}; the same command sets the rest", failure.message()))
        })?;
    }
    let groups: Vec<&str> = groups.iter().map(|group| group.name.as_str()).collect();
    let regions: Vec<&str> = regions.iter().map(|region| region.name.as_str()).collect();
    if json {
        say!(
            "{}",
            json!({
                "schema": 1, "path": path, "groups": groups, "inodes": inodes, "regions": regions, "sync": args.sync,
            })
        );
        return Ok(Exit::Done);
    }
    let what = match groups[..] {
        [] => path.to_owned(),
        [group] => format!("group {group}"),
        _ => format!("groups {}", groups.join(", ")),
    };
    if regions.is_empty() {
        let rest = if groups.is_empty() { "their group's policy" } else { "the policies in `globalfs data list`" };
        say!("the contents of {what} get no further copies, except by {rest}");
        return Ok(Exit::Done);
    }
    say!("the contents of {what} are copied to {}", regions.join(", "));
    say!("`globalfs data status --wait` returns when that is done");
    if args.sync > 0 && usize::from(args.sync) == buckets {
        say!("writers in these regions wait for only {} others: name one region more than --sync says", buckets - 1);
    }
    Ok(Exit::Done)
}

/// The groups that a path stands for: all for the root, one for the top of a placed subtree.
async fn whole_groups<'a>(client: &Client, target: &'a Target, attr: &Attr) -> Result<Vec<&'a Group>> {
    let (path, cluster) = (target.path.trim_end_matches('/'), &target.cluster);
    let Some((parent, _)) = path.rsplit_once('/') else { return Ok(cluster.groups.iter().collect()) };
    let above = client.stat(&format!("{parent}/")).await.map_err(|error| client::path_failure(parent, error))?;
    let is_placed =
        attr.kind == FileKind::Directory && attr.placement != above.placement && attr.placement != GroupId::GLOBAL;
    Ok(cluster.groups.iter().filter(|group| is_placed && group.id == attr.placement).collect())
}

/// Returns the number of different buckets.
async fn check_sync(
    client: &Client,
    cluster: &Cluster,
    regions: &[&Region],
    groups: &[GroupId],
    sync: u8,
) -> Result<usize> {
    let buckets = regions.iter().map(|region| cluster.sharing_bucket(region)).collect::<BTreeSet<_>>().len();
    if usize::from(sync) > buckets {
        return Err(Failure::new(
            Exit::Usage,
            format!("--sync {sync} needs so many buckets, and these regions have {buckets}"),
        ));
    }
    if sync == 0 {
        return Ok(buckets);
    }
    let members = Members::ask(client, cluster).await;
    for (region, &group) in regions.iter().flat_map(|region| groups.iter().map(move |group| (&region.name, group))) {
        if members.readable(group).iter().all(|node| node.region != *region) {
            let problem = format!(
                "with --sync, names and small files must reach {region} too, and it has no replica of group {}: run \
                 `globalfs region follow {region}` first",
                cluster.group_name(group)
            );
            return Err(Failure::new(Exit::Exists, problem));
        }
    }
    Ok(buckets)
}
