//! `globalfs place`: where subtrees live.

use std::path::PathBuf;

use admin::place;
use clap::{Args, Subcommand};
use cluster::config::{Cluster, Group};
use cluster::error::Result;
use cluster::process;
use cluster::text::plain;
use cluster::units::TimeSpan;
use fs_client::connect::members::Members;
use fs_client::connect::{self, ClientOptions};
use fs_client::{Client, MoveProgress};
use serde_json::json;

use super::service::Parent;
use crate::args::Globals;
use crate::exit::Exit;
use crate::output::{Table, say, say_all};
use crate::progress::on_terminal;
use crate::target::Target;
use crate::{find, tool};

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs place list
  globalfs place set /mnt/globalfs/projects --group eu      a path in a mount
  globalfs --config cluster.toml place set /projects --group eu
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
    #[command(after_help = "Examples:
  globalfs place set /mnt/globalfs/projects --group eu
  globalfs place set --no-move /mnt/globalfs/projects --group eu      only new entries live there
  globalfs --config cluster.toml place set /projects --group eu       a path in the volume

The directory stays usable while it moves. After an interruption, run the command again. Regions that only the \
data policy of its old group has become part of its own policy.")]
    Set {
        /// The directory: a path in a mount, or with --config a path in the volume
        path: PathBuf,
        /// The group
        #[arg(long)]
        group: String,
        /// Apply to new entries only; do not move existing ones
        #[arg(long)]
        no_move: bool,
        /// Print the result as one JSON object
        #[arg(long)]
        json: bool,
    },
    /// List directories whose placement differs from their parent's
    #[command(after_help = "Examples:
  globalfs place list
  globalfs place list --depth 5 --json | jq '.placements[] | select(.group == \"eu\") | .path'")]
    List {
        /// How many levels below the root to look
        #[arg(long, default_value_t = 2, value_name = "N")]
        depth: usize,
        /// Print one JSON object
        #[arg(long)]
        json: bool,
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

/// Runs one action with a client of its own.
pub fn run(globals: &Globals, args: &PlaceArgs) -> Result<Exit> {
    let runtime = process::runtime()?;
    match &args.action {
        Action::Set { path, group, no_move, json } => {
            let target = Target::find(globals, path)?;
            let group = target.cluster.group(group)?.clone();
            place::check(&target.path, &group, !no_move)?;
            let client_options = ClientOptions::tool(&target.cluster, target.region.as_deref(), args.deadline.0)?;
            runtime.block_on(tool::with_client(&target.cluster, &client_options, async |client| {
                target.await_seen(client).await;
                set(client, &target, &group, !no_move, *json).await
            }))
        }
        Action::List { depth, json } => {
            let (cluster, region) = find::current(globals)?;
            let client_options = ClientOptions::read_only(&cluster, region.as_deref(), args.deadline.0)?;
            runtime.block_on(tool::with_client(&cluster, &client_options, async |client| {
                list(client, &cluster, *depth, *json).await
            }))
        }
        Action::Apply { parent } => {
            parent.bind()?;
            let (file, region) = find::cluster_and_region(globals.config.as_deref(), None)?;
            let client_options = ClientOptions::tool(&file, region.as_deref(), args.deadline.0)?;
            runtime.block_on(tool::with_client(&file, &client_options, async |client| {
                place::apply(client, &file, &client_options, &on_terminal(false)).await?;
                Ok(Exit::Done)
            }))
        }
    }
}

async fn list(client: &Client, cluster: &Cluster, depth: usize, json: bool) -> Result<Exit> {
    let placed = client.placements(depth).await.map_err(connect::client_failure)?;
    if json {
        let rows: Vec<_> = placed
            .iter()
            .map(|placed| {
                let (group, home) = (cluster.group_name(placed.placement), cluster.group_name(placed.home));
                json!({ "path": placed.path, "group": group, "home": home })
            })
            .collect();
        say!("{}", json!({ "schema": 1, "placements": rows }));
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
    Ok(Exit::Done)
}

async fn set(client: &Client, target: &Target, group: &Group, moves: bool, json: bool) -> Result<Exit> {
    let (path, progress) = (&target.path, on_terminal(moves && !json));
    let place::Report { progress: MoveProgress { moved, kept, .. }, kept_regions } =
        place::set(client, &target.cluster, path, group, moves, &progress).await?;
    if json {
        let document = json!({
            "schema": 1, "path": path, "group": group.name, "moved": moved, "kept": kept, "kept_regions": kept_regions,
        });
        say!("{document}");
        return Ok(Exit::Done);
    }
    say!("{} is placed on group {}; {moved} inodes moved", plain(path), group.name);
    if kept > 0 {
        say!("{kept} inodes stay in their groups: they have several names or locks, or are too large to move");
    }
    if !kept_regions.is_empty() {
        let (path, listed, option) = (plain(path), kept_regions.join(", "), kept_regions.join(","));
        say!(
            "group {} does not copy contents to {listed}, so {path} keeps that as its own data policy; `globalfs data \
             set {path} --tree --remove {option}` drops it",
            group.name
        );
    }
    Ok(Exit::Done)
}
