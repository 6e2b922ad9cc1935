//! `globalfs data set`: changes a data policy, which names the regions that keep copies of file contents.
//!
//! The root stands for the volume. Any other path, and the root with `--tree`, gets the policy on its inodes.
//! `Report::groups` is then empty.

use std::path::PathBuf;

use admin::data::set::{self, Plan, Report};
use clap::{ArgGroup, Args};
use cluster::error::Result;
use cluster::text::plain;
use fs_client::Client;
use health::promises::{command_line, some_of};
use serde_json::json;

use crate::args::list_item;
use crate::exit::Exit;
use crate::output::say;
use crate::progress::on_terminal;
use crate::target::Target;

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("change").required(true).multiple(true).args(["regions", "only", "add", "remove", "none"])))]
pub struct SetArgs {
    /// A directory or file: a path in a mount, or an absolute path in the volume
    pub path: PathBuf,
    /// The regions; they replace those named before
    #[arg(long, value_name = "NAMES", value_delimiter = ',', value_parser = list_item, conflicts_with_all = ["add", "remove"])]
    regions: Vec<String>,
    /// The regions, instead of the volume's; without names, files stay where they were written
    #[arg(long, value_name = "NAMES", value_delimiter = ',', num_args = 0..=1, value_parser = list_item, conflicts_with_all = ["regions", "add", "remove", "none"])]
    only: Option<Vec<String>>,
    /// Add these regions, and keep the others
    #[arg(long, value_name = "NAMES", value_delimiter = ',', value_parser = list_item)]
    add: Vec<String>,
    /// Drop these regions, and keep the others
    #[arg(long, value_name = "NAMES", value_delimiter = ',', value_parser = list_item)]
    remove: Vec<String>,
    /// `close` and `fsync` wait until this many of these regions, other than the writer's, have the file
    #[arg(long, value_name = "K", default_value_t = 0, conflicts_with_all = ["none", "add", "remove"])]
    sync: u8,
    /// Name no regions; a directory then has only the volume's
    #[arg(long, conflicts_with_all = ["regions", "add", "remove"])]
    none: bool,
    /// For the root: set the policy of each file and directory, and not the volume's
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
        regions: args.only.as_ref().unwrap_or(&args.regions),
        add: &args.add,
        remove: &args.remove,
        sync: args.sync,
        skips_volume: args.only.is_some(),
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
            "dropped_sync": report.dropped_sync, "other_trees": [], "only": report.skips_volume,
            "kept_by_volume": report.kept_by_volume,
            "ended_promises": progress.ended_promises(),
        });
        say!("{document}");
        return Ok(Exit::Done);
    }

    match report.groups.first() {
        Some(global) => show_volume(&global.regions, &report.only_trees),
        None => show_tree(path, &report),
    }
    if !report.dropped.is_empty() {
        let (listed, option) = (report.dropped.join(", "), report.dropped.join(","));
        say!("dropped from the policy: {listed}. New contents are not copied there; --add {option} resumes that");
    }
    if let sync @ 1.. = report.dropped_sync {
        say!("dropped from the policy: --sync {sync}. `close` and `fsync` wait for fewer regions, or none");
    }
    if report.adds_copies {
        say!("`globalfs data status --wait` returns when the copies are made");
    }
    if let Some(others) = report.others_waited_for {
        say!("writers in these regions wait for only {others} others: name one region more than the value of --sync");
    }
    Ok(Exit::Done)
}

fn show_volume(regions: &[String], only_trees: &[String]) {
    if regions.is_empty() {
        say!("the contents of the volume get no further copies, except by the policies in `globalfs data list`");
        return;
    }
    say!("the contents of the volume are copied to {}", regions.join(", "));
    if !only_trees.is_empty() {
        let trees = some_of(only_trees.iter().map(|path| plain(path)));
        say!("that leaves out the trees of --only: {trees}");
    }
}

fn show_tree(path: &str, report: &Report) {
    let shown_path = plain(path);
    let regions = report.regions.join(", ");
    match (report.skips_volume, regions.is_empty()) {
        (true, true) => say!("the contents of {shown_path} are kept only where they were written"),
        (true, false) => say!("the contents of {shown_path} are copied only to {regions}"),
        (false, true) => say!("the contents of {shown_path} get no further copies, except by the volume's policy"),
        (false, false) => say!("the contents of {shown_path} are copied to {regions}"),
    }
    if report.kept_by_volume.is_empty() {
        return;
    }

    let names = report.regions.join(",");
    let sync = report.sync.to_string();
    let mut words = vec!["data", "set", path, "--only"];
    if !names.is_empty() {
        words.push(&names);
    }
    if report.sync > 0 {
        words.extend(["--sync", &sync]);
    }
    say!(
        "the volume's policy also copies them to {}; `{}` leaves that out",
        report.kept_by_volume.join(", "),
        command_line(&words)
    );
}
