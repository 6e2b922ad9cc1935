//! `globalfs data set`: the policy of whole groups, or of a tree's inodes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use clap::{ArgGroup, Args};
use cluster::config::{Cluster, Group, Region};
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::connect::members::Members;
use fs_client::{Client, connect};
use metadata::copies::{COPIES_LEVEL, InodePolicy};
use metadata::types::{Attr, FileKind};
use multicast::ids::GroupId;
use parking_lot::Mutex;
use serde_json::json;

use super::{copies, region_name, set_policy};
use crate::commands::place::Target;
use crate::exit::Exit;
use crate::output::say;

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("change").required(true).multiple(true).args(["regions", "add", "remove", "none"])))]
pub struct SetArgs {
    /// A directory or file: a path in a mount, or with --config a path in the volume
    pub path: PathBuf,
    /// The regions; they replace those named before
    #[arg(long, value_name = "NAMES", value_delimiter = ',', conflicts_with_all = ["add", "remove"])]
    regions: Vec<String>,
    /// Add these regions, and keep the others
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    add: Vec<String>,
    /// Drop these regions, and keep the others
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    remove: Vec<String>,
    /// `close` and `fsync` wait until so many of these regions, other than the writer's, have the file
    #[arg(long, value_name = "K", default_value_t = 0, conflicts_with_all = ["none", "add", "remove"])]
    sync: u8,
    /// Make no further copies
    #[arg(long, conflicts_with_all = ["regions", "add", "remove"])]
    none: bool,
    /// Skip the check of the buckets, for example if this machine cannot reach them
    #[arg(long)]
    no_check: bool,
}

/// Region numbers.
type Regions = BTreeSet<u16>;

/// What the arguments do to a policy.
enum Change {
    Replace { regions: Regions, sync: u8 },
    Edit { add: Regions, remove: Regions },
}

/// What the policies had before and have no more.
#[derive(Default)]
struct Dropped {
    regions: Regions,
    /// The highest `sync` that was lowered, or zero.
    sync: u8,
}

impl Change {
    fn of(cluster: &Cluster, args: &SetArgs) -> Result<Change> {
        let numbers =
            |names: &[String]| names.iter().map(|name| Ok(cluster.region(name)?.number)).collect::<Result<Regions>>();
        if args.add.is_empty() && args.remove.is_empty() {
            return Ok(Change::Replace { regions: numbers(&args.regions)?, sync: args.sync });
        }
        if let Some(both) = args.add.iter().find(|name| args.remove.contains(name)) {
            return Err(Failure::new(
                ErrorKind::InvalidInput,
                format!("region {both} is given with both --add and --remove"),
            ));
        }
        Ok(Change::Edit { add: numbers(&args.add)?, remove: numbers(&args.remove)? })
    }

    /// The regions that are to get copies, whether they did before or not.
    fn targets(&self) -> &Regions {
        let (Change::Replace { regions, .. } | Change::Edit { add: regions, .. }) = self;
        regions
    }

    fn of_group(&self, old: &[u16]) -> Vec<u16> {
        match self {
            Change::Replace { regions, .. } => regions.iter().copied().collect(),
            Change::Edit { add, remove } => {
                let all: Regions = old.iter().chain(add).copied().collect();
                all.difference(remove).copied().collect()
            }
        }
    }

    /// Where the path stands for whole groups, inodes need a policy only to carry `sync`. Any other would outlive the
    /// group's.
    fn of_inode(&self, old: &InodePolicy, is_whole: bool) -> InodePolicy {
        let regions = self.of_group(&old.regions);
        match self {
            Change::Replace { sync: 0, .. } if is_whole => InodePolicy::default(),
            Change::Replace { sync, .. } => InodePolicy { regions, sync: *sync },
            Change::Edit { remove, .. } if is_whole && old.sync == 0 => InodePolicy {
                regions: old.regions.iter().copied().filter(|one| !remove.contains(one)).collect(),
                sync: 0,
            },
            // No write could wait for more regions than are left.
            Change::Edit { .. } => {
                InodePolicy { sync: old.sync.min(u8::try_from(regions.len()).unwrap_or(u8::MAX)), regions }
            }
        }
    }
}

impl Dropped {
    fn note(&mut self, change: &Change, old: &[u16]) {
        let kept = change.of_group(old);
        self.regions.extend(old.iter().filter(|region| !kept.contains(region)));
    }
}

pub async fn run(client: &Client, target: &Target, args: &SetArgs, json: bool) -> Result<Exit> {
    let (cluster, path) = (&target.cluster, target.path.as_str());
    let change = Change::of(cluster, args)?;
    let of_path = |error| connect::path_failure(path, error);
    let attr = client.stat(path).await.map_err(of_path)?;
    if !matches!(attr.kind, FileKind::File | FileKind::Directory) {
        return Err(Failure::new(ErrorKind::InvalidInput, format!("{path} is neither a directory nor a file")));
    }
    let groups = whole_groups(client, target, &attr).await?;
    let (is_whole, old) = (!groups.is_empty(), client.policy(path).await.map_err(of_path)?);
    let own = change.of_inode(&old, is_whole);
    let walks = !is_whole || args.sync > 0 || old != InodePolicy::default();
    // A tree may reach into any group.
    for group in cluster.groups.iter().filter(|group| walks || groups.iter().any(|whole| whole.id == group.id)) {
        if client.level(group.id).await.map_err(connect::client_failure)? < COPIES_LEVEL {
            let problem = format!("copies need level {COPIES_LEVEL}: run `globalfs upgrade finish` first");
            return Err(Failure::new(ErrorKind::Conflict, problem));
        }
    }
    let concerned: Vec<GroupId> = groups.iter().map(|group| group.id).chain([attr.home, attr.placement]).collect();
    let sync = if matches!(change, Change::Edit { .. }) { old.sync } else { args.sync };
    let waited: Vec<&Region> = own.regions.iter().filter_map(|number| cluster.numbered_region(*number)).collect();
    let buckets = check_sync(client, cluster, &waited, &concerned, sync).await?;
    for region in cluster.regions.iter().filter(|region| change.targets().contains(&region.number)) {
        if !region.is_in_use() {
            return Err(Failure::new(ErrorKind::Conflict, format!("region {} is lost or being removed", region.name)));
        }
        // This also stamps a new bucket; replicators write to no other.
        if !args.no_check {
            connect::open_bucket(cluster, region).await?;
        }
    }
    let (mut dropped, mut policies) = (Dropped::default(), Vec::new());
    for group in &groups {
        let old = copies(client, group).await?.policy.unwrap_or_default().regions;
        let new = change.of_group(&old);
        set_policy(client, group, &new).await?;
        dropped.note(&change, &old);
        policies.push((group.name.as_str(), new));
    }
    let inodes = if walks { set_tree(client, path, (&change, is_whole), &mut dropped, !json).await? } else { 0 };
    let names = |numbers: &[u16]| numbers.iter().map(|number| region_name(cluster, *number)).collect::<Vec<_>>();
    let gone = names(&Vec::from_iter(dropped.regions));
    if json {
        let regions = names(policies.first().map_or(&own.regions, |(_, regions)| regions));
        let groups: Vec<&str> = policies.iter().map(|(group, _)| *group).collect();
        let each: Vec<_> =
            policies.iter().map(|(group, new)| json!({ "group": group, "regions": names(new) })).collect();
        say!(
            "{}",
            json!({
                "schema": 1, "path": path, "groups": groups, "inodes": inodes, "regions": regions, "sync": own.sync,
                "policies": each, "dropped": gone, "dropped_sync": dropped.sync,
            })
        );
        return Ok(Exit::Done);
    }
    let mut alike: BTreeMap<&[u16], Vec<&str>> = BTreeMap::new();
    policies.iter().for_each(|(group, regions)| alike.entry(regions).or_default().push(group));
    if !is_whole {
        alike.insert(&own.regions, Vec::new());
    }
    for (regions, groups) in alike {
        let what = match groups[..] {
            [] => path.to_owned(),
            [group] => format!("group {group}"),
            _ => format!("groups {}", groups.join(", ")),
        };
        let rest = if is_whole { "the policies in `globalfs data list`" } else { "their group's policy" };
        match regions {
            [] => say!("the contents of {what} get no further copies, except by {rest}"),
            _ => say!("the contents of {what} are copied to {}", names(regions).join(", ")),
        }
    }
    if !gone.is_empty() {
        let (listed, option) = (gone.join(", "), gone.join(","));
        say!("dropped from the policy: {listed}. New contents are not copied there; --add {option} resumes that");
    }
    if dropped.sync > 0 {
        say!("dropped from the policy: --sync {}. `close` and `fsync` wait for fewer regions, or none", dropped.sync);
    }
    if let (Change::Edit { remove, .. }, false) = (&change, is_whole) {
        let home = if attr.kind == FileKind::Directory { attr.placement } else { attr.home };
        for group in cluster.groups.iter().filter(|group| group.id == home) {
            let mut kept = copies(client, group).await?.policy.unwrap_or_default().regions;
            kept.retain(|region| remove.contains(region));
            if !kept.is_empty() {
                say!("the policy of group {} still copies them to {}", group.name, names(&kept).join(", "));
            }
        }
    }
    if !change.targets().is_empty() {
        say!("`globalfs data status --wait` returns when the copies are made");
    }
    if sync > 0 && usize::from(sync) == buckets {
        say!("writers in these regions wait for only {} others: name one region more than --sync says", buckets - 1);
    }
    Ok(Exit::Done)
}

/// Changes the own policy of each inode at and below `path`, and returns their number.
async fn set_tree(
    client: &Client,
    path: &str,
    (change, is_whole): (&Change, bool),
    dropped: &mut Dropped,
    shows_progress: bool,
) -> Result<u64> {
    let (counter, dropped) =
        (crate::progress::on_terminal(shows_progress).count("files and directories"), Mutex::new(dropped));
    let show = |done, found| {
        counter.set_total(found);
        counter.set_done(done);
    };
    let apply = |old: &InodePolicy| {
        let (new, mut dropped) = (change.of_inode(old, is_whole), dropped.lock());
        dropped.note(change, &old.regions);
        if new.sync < old.sync {
            dropped.sync = dropped.sync.max(old.sync);
        }
        new
    };
    let set = client.change_policy(path, apply, show).await;
    drop(counter);
    set.map_err(|error| {
        let failure = connect::path_failure(path, error);
        Failure::new(failure.kind, format!("{}; the same command sets the rest", failure.message()))
    })
}

/// The groups that a path stands for: all for the root, one for the top of a placed subtree.
async fn whole_groups<'a>(client: &Client, target: &'a Target, attr: &Attr) -> Result<Vec<&'a Group>> {
    let (path, cluster) = (target.path.trim_end_matches('/'), &target.cluster);
    let Some((parent, _)) = path.rsplit_once('/') else { return Ok(cluster.groups.iter().collect()) };
    let above = client.stat(&format!("{parent}/")).await.map_err(|error| connect::path_failure(parent, error))?;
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
            ErrorKind::InvalidInput,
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
            return Err(Failure::new(ErrorKind::Conflict, problem));
        }
    }
    Ok(buckets)
}
