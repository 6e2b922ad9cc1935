//! `globalfs place`: where subtrees live.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use cluster::config::{Cluster, Group, Placement, Region};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::process;
use cluster::text::plain;
use cluster::units::TimeSpan;
use fs_client::connect::members::Members;
use fs_client::connect::{self, ClientOptions, topology};
use fs_client::{Client, Errno, Error, MoveProgress};
use fs_fuse::mounts;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use tokio::time::Instant;

use super::group::operator::Operator;
use super::service::Parent;
use super::{data, follow};
use crate::args::Globals;
use crate::exit::Exit;
use crate::output::{Table, say, say_all, tell};
use crate::{find, tool};

const DIRECTORY_MODE: u16 = 0o755;
/// How long to wait for a path just created in a mount to reach the replica that this tool reads.
const CATCH_UP: Duration = Duration::from_secs(5);
const CATCH_UP_PAUSE: Duration = Duration::from_millis(50);
const BAR_INTERVAL: Duration = Duration::from_millis(200);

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

The directory stays usable while it moves. After an interruption, run the command again.")]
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
            if group.is_closing {
                return Err(Failure::new(ErrorKind::Conflict, format!("group {} is about to be deleted", group.name)));
            }
            let is_root = target.path.split('/').all(|name| matches!(name, "" | "."));
            if is_root && !no_move {
                let problem = "the root stays where it is, and so do the subtrees placed below it; with --no-move \
                               what is created in it from now on lives on that group";
                return Err(Failure::new(ErrorKind::InvalidInput, problem));
            }
            let client_options = ClientOptions::tool(&target.cluster, target.region.as_deref(), args.deadline.0)?;
            runtime.block_on(tool::with_client(&target.cluster, &client_options, async |client| {
                target.await_seen(client).await;
                data::inherit(client, &target.cluster, &group).await?;
                set(client, &target.path, &group, !no_move, *json).await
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
                let cluster = match topology::is_supported(client).await? {
                    true => file.clone().with_topology(&topology::change(client, &file, |_, _| Ok(())).await?),
                    false => file.clone(),
                };
                for placement in &cluster.placements {
                    apply(client, &cluster, placement, args.deadline.0).await?;
                }
                if !cluster.regions.iter().any(Region::follows) {
                    return Ok(Exit::Done);
                }
                // An emulated cut must not hide nodes from the operator.
                let direct = ClientOptions { emulated: false, ..client_options.clone() };
                tool::with_client(&cluster, &direct, async |client| {
                    add_learners(client, &cluster, args.deadline.0).await
                })
                .await
            }))
        }
    }
}

/// A path argument, resolved to a cluster and a path in its volume.
pub struct Target {
    /// The cluster that holds the path.
    pub cluster: Cluster,
    /// The region of the mount, if the path is in one.
    pub region: Option<String>,
    /// The path in the volume.
    pub path: String,
    seen_in_mount: bool,
}

impl Target {
    /// A path in a mount, or with a configuration given a path in the volume.
    pub fn find(globals: &Globals, path: &Path) -> Result<Target> {
        if let Some(entry) = mounts::holding(path)? {
            let (region, config) = entry
                .origin()
                .ok_or_else(|| Failure::new(ErrorKind::Config, "the mount does not name its configuration"))?;
            // `GLOBALFS_CONFIG` may name another cluster in which the same path exists.
            let recorded = fs::canonicalize(&config).ok();
            let is_other = |given: &Path| recorded.is_some() && fs::canonicalize(given).ok() != recorded;
            if let Some(given) = globals.config.as_deref().filter(|given| is_other(given)) {
                let problem = format!(
                    "{} is in a mount of {}, but --config or GLOBALFS_CONFIG names {}: leave that out, or give a \
                     path in the volume",
                    path.display(),
                    config.display(),
                    given.display()
                );
                return Err(Failure::new(ErrorKind::InvalidInput, problem));
            }
            let cluster = topology::current(Cluster::load(globals.config.as_deref().unwrap_or(&config))?);
            let seen_in_mount = path.symlink_metadata().is_ok();
            let path = mounts::volume_path(&entry, path)?;
            return Ok(Target { cluster, region: Some(region), path, seen_in_mount });
        }
        let text = path.to_str().filter(|text| text.starts_with('/'));
        let Some(text) = text else {
            let problem = format!("{} is neither in a mount nor an absolute path in the volume", path.display());
            return Err(Failure::new(ErrorKind::InvalidInput, problem));
        };
        let (cluster, region) = find::current(globals)?;
        Ok(Target { cluster, region, path: text.into(), seen_in_mount: false })
    }

    /// If the mount shows the path, waits up to [`CATCH_UP`] until this client sees it too.
    pub async fn await_seen(&self, client: &Client) {
        if !self.seen_in_mount {
            return;
        }
        let until = Instant::now() + CATCH_UP;
        while let Err(Error::Posix(Errno::ENOENT)) = client.stat(&self.path).await {
            if Instant::now() >= until {
                return;
            }
            tokio::time::sleep(CATCH_UP_PAUSE).await;
        }
    }
}

async fn set(client: &Client, path: &str, group: &Group, moves: bool, json: bool) -> Result<Exit> {
    let bar = if moves && !json { ProgressBar::new(0) } else { ProgressBar::hidden() }.with_style(
        ProgressStyle::with_template("{spinner} {pos}/~{len} entries {bar:30} {elapsed}")
            .unwrap_or_else(|_| ProgressStyle::default_bar()),
    );
    // Copying a large directory ahead of its move is one long step.
    bar.enable_steady_tick(BAR_INTERVAL);
    let show = |progress: MoveProgress| {
        bar.set_length(progress.found);
        bar.set_position(progress.done);
    };
    let done = match moves {
        true => client.move_tree(path, group.id, show).await,
        false => client.set_placement(path, group.id).await.map(|()| MoveProgress::default()),
    };
    bar.finish_and_clear();
    if done.is_err() && bar.position() > 0 {
        tell!("globalfs: {path} has moved in part and stays usable; the same command moves the rest");
    }
    let MoveProgress { moved, kept, .. } = done.map_err(|error| connect::path_failure(path, error))?;
    if json {
        say!("{}", json!({ "schema": 1, "path": path, "group": group.name, "moved": moved, "kept": kept }));
        return Ok(Exit::Done);
    }
    say!("{} is placed on group {}; {moved} inodes moved", plain(path), group.name);
    if kept > 0 {
        say!("{kept} inodes stay in their groups: they have several names or locks, or are too large to move");
    }
    Ok(Exit::Done)
}

async fn apply(client: &Client, cluster: &Cluster, placement: &Placement, deadline: Duration) -> Result {
    if client.stat(&placement.path).await.is_ok() {
        return Ok(());
    }
    if let Some(group) = cluster.groups.iter().find(|group| group.id == placement.group) {
        // A new group may not have a primary yet.
        Operator { cluster, client, timeout: deadline, shows_progress: false }.primary(group).await?;
        data::inherit(client, cluster, group).await?;
    }
    let created = client.mkdir(&placement.path, DIRECTORY_MODE, Some(placement.group)).await;
    match created {
        Ok(_) => {
            say!("{} created on group {}", placement.path, cluster.group_name(placement.group));
            Ok(())
        }
        // Leave an existing directory alone: its placement may have been changed on purpose.
        Err(Error::Posix(Errno::EEXIST)) => Ok(()),
        Err(error) => Err(connect::path_failure(&placement.path, error)),
    }
}

async fn add_learners(client: &Client, cluster: &Cluster, deadline: Duration) -> Result<Exit> {
    let operator = Operator { cluster, client, timeout: deadline, shows_progress: false };
    let completion = follow::complete(&operator, true).await;
    for (group, node) in &completion.added {
        say!("{} is a learner of group {}", node.name, group.name);
    }
    completion.problem.map_or(Ok(Exit::Done), |problem| Err(Failure::new(ErrorKind::Incomplete, problem)))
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
