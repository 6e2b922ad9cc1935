//! `globalfs place`: shows and changes which groups hold which subtrees.
//!
//! An inode's *home* is the group that holds it. A directory's *placement* is the home that it gives to the inodes that
//! are created in it. A *rule* of `place auto` places each new directory at some depth in its creator's region.

pub(super) mod advise;
mod set;

use std::collections::BTreeMap;
use std::path::PathBuf;

use admin::place::{self, auto};
use admin::rules;
use clap::{Args, Subcommand};
use cluster::config::Cluster;
use cluster::error::{ErrorKind, Result};
use cluster::process;
use cluster::text::plain;
use cluster::units::TimeSpan;
use fs_client::Client;
use fs_client::connect::members::Members;
use fs_client::connect::{self, ClientOptions};
use serde_json::json;

use super::service::Parent;
use crate::args::{Globals, OutputArgs, list_item};
use crate::exit::Exit;
use crate::output::{Table, say, say_all};
use crate::progress::on_terminal;
use crate::target::Target;
use crate::{find, tool};

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs place list
  globalfs place advise                                     which directories are in the wrong region
  globalfs place set /mnt/globalfs/projects --group eu      a path in a mount
  globalfs --config cluster.toml place set /projects --group eu
  globalfs place auto /mnt/globalfs/work                    new directories there stay near their creator
  globalfs place apply                                      create the configuration's placements")]
pub struct PlaceArgs {
    #[command(subcommand)]
    action: Action,
    /// How long to wait for nodes
    #[arg(long, global = true, value_name = "TIME", default_value = "30s")]
    deadline: TimeSpan,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Place a directory on a group and move its contents there, including subtrees placed elsewhere
    #[command(after_help = set::HELP)]
    Set(set::SetArgs),
    /// Show who updates which directories, and the moves that would save waiting
    #[command(after_help = advise::HELP)]
    Advise(advise::AdviseArgs),
    /// Let each new directory in a directory live in the region of its creator
    #[command(after_help = "Examples:
  globalfs place auto /mnt/globalfs/work
  globalfs place auto /mnt/globalfs/home --depth 2 --regions us,ap      for /home/USER/PROJECT
  globalfs place auto /mnt/globalfs/work --off

Such a directory, and all that is created inside it, is as fast as local data in its creator's region, and \
unavailable while that region is. Nothing moves. The directories of other regions and of tenants inherit their group.")]
    Auto(AutoArgs),
    /// List directories whose placement differs from their parent's, and the rules of `place auto`
    #[command(after_help = "Examples:
  globalfs place list
  globalfs place list --depth 5 --json | jq '.placements[] | select(.group == \"eu\") | .path'")]
    List {
        /// How many levels below the root to look
        #[arg(long, default_value_t = 2, value_name = "N")]
        depth: usize,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Publish additions in the configuration file to the cluster, and create missing placed directories and learners
    #[command(after_help = "Examples:
  globalfs --config /etc/globalfs/cluster.toml place apply

Each region with `follow = true` gets a learner of every group that has no replica there. Exit code 6 if only some \
learners could be added.")]
    Apply {
        #[command(flatten)]
        parent: Parent,
    },
}

#[derive(Debug, Args)]
struct AutoArgs {
    /// The directory: a path in a mount, or an absolute path in the volume
    path: PathBuf,
    /// The regions whose directories stay near [default: all that have a group of their own]
    #[arg(long, value_delimiter = ',', value_parser = list_item, value_name = "NAMES")]
    regions: Vec<String>,
    /// The level of those directories below PATH
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=i64::from(auto::DEPTH_MAX)))]
    depth: u8,
    /// Create PATH if it is missing
    #[arg(long)]
    create: bool,
    /// Remove the rule; existing directories stay where they are
    #[arg(long, conflicts_with_all = ["regions", "depth", "create"])]
    off: bool,
    /// Only show what would be done
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    parent: Parent,
}

/// Runs one action with a client of its own.
pub fn run(globals: &Globals, args: &PlaceArgs) -> Result<Exit> {
    let runtime = process::runtime()?;
    match &args.action {
        Action::Set(set) => set::run(&runtime, globals, set, args.deadline.0),
        Action::Advise(advise) => advise::run(&runtime, globals, advise, args.deadline.0),
        Action::Auto(rule) => {
            // With the hidden `--die-with`, this process ends when its parent does.
            rule.parent.bind()?;
            let target = Target::find(globals, &rule.path)?;
            let client_options = ClientOptions::tool(&target.cluster, target.region.as_deref(), args.deadline.0)?;
            runtime.block_on(tool::with_client(&target.cluster, &client_options, async |client| {
                // Waits until this client's replica has the path, which the mount may just have created.
                target.await_seen(client).await;
                set_rule(client, &target, rule).await
            }))
        }
        Action::List { depth, output } => {
            let (cluster, region) = find::current(globals)?;
            let client_options = ClientOptions::read_only(&cluster, region.as_deref(), args.deadline.0)?;
            runtime.block_on(tool::with_client(&cluster, &client_options, async |client| {
                list(client, &cluster, *depth, output.json).await
            }))
        }
        Action::Apply { parent } => {
            parent.bind()?;
            let (file, region) = find::cluster_and_region(globals.config.as_deref(), None)?;
            let client_options = ClientOptions::tool(&file, region.as_deref(), args.deadline.0)?;
            let known = connect::topology::current(file.clone());
            runtime.block_on(connect::with_client(&known, &client_options, async |client| {
                apply(client, &file, &client_options).await
            }))
        }
    }
}

/// Waits for a new cluster's defaults, and then adds what the file asks for. A missing backup must not keep the
/// directories from being placed, so it is reported last.
async fn apply(client: &Client, file: &Cluster, client_options: &ClientOptions) -> Result<Exit> {
    let progress = on_terminal(false);
    let defaults = match setup::await_defaults(client, file, &progress).await {
        Err(failure) if failure.kind != ErrorKind::Incomplete => return Err(failure),
        awaited => awaited,
    };
    place::apply(client, file, client_options, &progress).await?;
    defaults.map(|()| Exit::Done)
}

async fn list(client: &Client, cluster: &Cluster, depth: usize, json: bool) -> Result<Exit> {
    let placed = client.placements(depth).await.map_err(connect::client_failure)?;
    let rules = rules::list(client, cluster).await?;
    if json {
        let rows: Vec<_> = placed
            .iter()
            .map(|placed| {
                let (group, home) = (cluster.group_name(placed.placement), cluster.group_name(placed.home));
                json!({ "path": placed.path, "group": group, "home": home })
            })
            .collect();
        say!("{}", json!({ "schema": 1, "placements": rows, "rules": rules }));
        return Ok(Exit::Done);
    }

    let mut table = Table::new(["path", "children live on", "lives on", "regions"]);
    let members = Members::ask(client, cluster).await;
    for placed in &placed {
        table.row(vec![
            plain(&placed.path),
            cluster.group_name(placed.placement),
            cluster.group_name(placed.home),
            members.regions(placed.placement).join(","),
        ]);
    }
    say_all(&table.render());

    for rules::Shown { path, depth, groups } in &rules {
        match path {
            Some(path) => say!("{}", rule_in_words(path, *depth, groups)),
            None => say!("the directory of a rule has been removed; the next `globalfs place auto` drops the rule"),
        }
    }
    Ok(Exit::Done)
}

// `groups` maps each region of the rule to the group on which its new directories are placed.
fn rule_in_words(path: &str, depth: u8, groups: &BTreeMap<String, String>) -> String {
    let pattern = format!("{}{}", plain(path.trim_end_matches('/')), "/*".repeat(depth.into()));
    let name = |(region, group): (&String, &String)| match region == group {
        true => region.clone(),
        false => format!("{region} (group {group})"),
    };
    format!(
        "new directories {pattern} live in their creator's region: {}",
        Vec::from_iter(groups.iter().map(name)).join(", ")
    )
}

async fn set_rule(client: &Client, target: &Target, args: &AutoArgs) -> Result<Exit> {
    // No depth means that the rule is removed.
    let (path, depth) = (&target.path, (!args.off).then_some(args.depth));
    let plan = auto::Plan {
        path,
        regions: &args.regions,
        depth,
        creates: args.create,
        is_dry_run: args.dry_run,
    };
    if path == "/" && !args.dry_run {
        setup::await_history_and_rule(client, &target.cluster).await?;
    }
    let auto::Report { groups } = auto::set(client, &target.cluster, &plan, &on_terminal(!args.output.json)).await?;

    if args.output.json {
        let document = json!({
            "schema": 1, "path": path, "depth": depth, "groups": groups, "kept_regions": [],
            "dry_run": args.dry_run,
        });
        say!("{document}");
        return Ok(Exit::Done);
    }

    match depth {
        Some(depth) => say!(
            "{}\neach is unavailable while its region is",
            rule_in_words(path, depth, &groups)
        ),
        None => say!("new directories below {} inherit their group", plain(path)),
    }
    if args.dry_run {
        say!("nothing was changed");
    } else if depth.is_some() {
        say!(
            "running mounts apply the rule within {} s of its change",
            rules::PROPAGATION.as_secs()
        );
    }
    Ok(Exit::Done)
}
