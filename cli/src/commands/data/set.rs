//! `globalfs data set`: changes a data policy, which names the regions that keep copies of file contents.
//!
//! The root and the directories that are placed on a group stand for whole groups: the policy is set on the group, and
//! covers all its files. Any other path, and any path with `--tree`, gets the policy only on its inodes.
//! `Report::groups` is then empty.

use std::collections::BTreeMap;
use std::path::PathBuf;

use admin::data::GroupPolicy;
use admin::data::set::{self, Plan, Report};
use clap::{ArgGroup, Args};
use cluster::config::Cluster;
use cluster::error::Result;
use cluster::text::plain;
use fs_client::Client;
use serde_json::json;

use crate::args::list_item;
use crate::exit::Exit;
use crate::output::say;
use crate::progress::on_terminal;
use crate::target::Target;

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("change").required(true).multiple(true).args(["regions", "add", "remove", "none"])))]
pub struct SetArgs {
    /// A directory or file: a path in a mount, or an absolute path in the volume
    pub path: PathBuf,
    /// The regions; they replace those named before
    #[arg(long, value_name = "NAMES", value_delimiter = ',', value_parser = list_item, conflicts_with_all = ["add", "remove"])]
    regions: Vec<String>,
    /// Add these regions, and keep the others
    #[arg(long, value_name = "NAMES", value_delimiter = ',', value_parser = list_item)]
    add: Vec<String>,
    /// Drop these regions, and keep the others
    #[arg(long, value_name = "NAMES", value_delimiter = ',', value_parser = list_item)]
    remove: Vec<String>,
    /// `close` and `fsync` wait until this many of these regions, other than the writer's, have the file
    #[arg(long, value_name = "K", default_value_t = 0, conflicts_with_all = ["none", "add", "remove"])]
    sync: u8,
    /// Make no further copies
    #[arg(long, conflicts_with_all = ["regions", "add", "remove"])]
    none: bool,
    /// Set only the files and directories at and below the path, also where it would stand for whole groups
    #[arg(long)]
    tree: bool,
    /// Skip the check of the buckets, for example if this machine cannot reach them
    #[arg(long)]
    no_check: bool,
}

pub async fn run(client: &Client, target: &Target, args: &SetArgs, json: bool) -> Result<Exit> {
    let (cluster, path) = (&target.cluster, target.path.as_str());
    let plan = Plan {
        path,
        regions: &args.regions,
        add: &args.add,
        remove: &args.remove,
        sync: args.sync,
        is_tree: args.tree,
        checks_buckets: !args.no_check,
    };
    let progress = on_terminal(!json);
    let report = set::run(client, cluster, &plan, &progress).await?;

    if json {
        let regions = report.groups.first().map_or(&report.regions, |policy| &policy.regions);
        let groups: Vec<&String> = report.groups.iter().map(|policy| &policy.group).collect();
        let document = json!({
            "schema": 1, "path": path, "groups": groups, "inodes": report.inodes, "regions": regions,
            "sync": report.sync, "policies": report.groups, "dropped": report.dropped,
            "dropped_sync": report.dropped_sync, "other_trees": report.other_trees,
            "ended_promises": progress.ended_promises(),
        });
        say!("{document}");
        return Ok(Exit::Done);
    }

    show_policies(cluster, path, &report);
    show_other_trees(path, &report);
    if !report.dropped.is_empty() {
        let (listed, option) = (report.dropped.join(", "), report.dropped.join(","));
        say!("dropped from the policy: {listed}. New contents are not copied there; --add {option} resumes that");
    }
    if let sync @ 1.. = report.dropped_sync {
        say!("dropped from the policy: --sync {sync}. `close` and `fsync` wait for fewer regions, or none");
    }
    if let Some(GroupPolicy { group, regions }) = report.still_copied(client, cluster).await? {
        say!(
            "the policy of group {group} still copies the contents to {}",
            regions.join(", ")
        );
    }
    if report.adds_copies {
        say!("`globalfs data status --wait` returns when the copies are made");
    }
    if let Some(others) = report.others_waited_for {
        say!("writers in these regions wait for only {others} others: name one region more than the value of --sync");
    }
    Ok(Exit::Done)
}

// If the policy of exactly one group was set, names the group's other trees, which it affects too.
fn show_other_trees(path: &str, report: &Report) {
    const NAMED_MAX: usize = 10;
    let [GroupPolicy { group, .. }] = &report.groups[..] else {
        return;
    };
    let holds = match report.other_trees.as_deref() {
        Some([]) => return,
        Some(trees) => {
            let named = trees
                .iter()
                .take(NAMED_MAX)
                .map(|tree| plain(tree))
                .collect::<Vec<_>>()
                .join(", ");
            match trees.len().saturating_sub(NAMED_MAX) {
                0 => format!("also holds {named}"),
                more => format!("also holds {named} and {more} more trees"),
            }
        }
        None => "may also hold other trees (see `globalfs place list`)".to_owned(),
    };
    say!(
        "group {group} {holds}, and its policy applies there too; with --tree, only {} is changed",
        plain(path)
    );
}

/// Prints one line for all groups with the same regions, in the order of the regions' numbers.
fn show_policies(cluster: &Cluster, path: &str, report: &Report) {
    let numbers = |names: &[String]| {
        names
            .iter()
            .map(|name| cluster.region(name).map_or(u16::MAX, |region| region.number))
            .collect::<Vec<_>>()
    };
    let mut alike: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for GroupPolicy { group, regions } in &report.groups {
        alike.entry((numbers(regions), regions)).or_default().push(group);
    }
    if alike.is_empty() {
        // The policy was set on inodes. The empty list of groups makes the line name the path.
        alike.insert((Vec::new(), &report.regions), Vec::new());
    }
    for ((_, regions), groups) in alike {
        let (what, rest) = match groups[..] {
            [] => (path.to_owned(), "their group's policy"),
            [group] => (format!("group {group}"), "the policies in `globalfs data list`"),
            _ => (
                format!("groups {}", groups.join(", ")),
                "the policies in `globalfs data list`",
            ),
        };
        match regions[..] {
            [] => say!("the contents of {what} get no further copies, except by {rest}"),
            _ => say!("the contents of {what} are copied to {}", regions.join(", ")),
        }
    }
}
