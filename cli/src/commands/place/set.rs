//! `globalfs place set`: places a directory on a group, so that the inodes below it live there. With `--survive`, that
//! group gets voters in three regions, so that the tree outlives any one of them.

use std::path::PathBuf;
use std::time::Duration;

use admin::operator::Operator;
use admin::place::estimate::{self, Estimate};
use admin::place::{self, survive};
use clap::Args;
use cluster::config::Group;
use cluster::error::Result;
use cluster::text::{counted, plain};
use fs_client::connect::ClientOptions;
use fs_client::{Client, MoveProgress};
use indicatif::HumanCount;
use serde_json::json;
use tokio::runtime::Runtime;

use crate::args::{Globals, OutputArgs, list_item};
use crate::exit::Exit;
use crate::output::say;
use crate::progress::on_terminal;
use crate::target::Target;
use crate::tool;

/// How long a new voter may take to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3600);

pub const HELP: &str = "Examples:
  globalfs place set /mnt/globalfs/projects --group eu
  globalfs place set --no-move /mnt/globalfs/projects --group eu      only new entries live there
  globalfs --config cluster.toml place set /projects --group eu       a path in the volume
  globalfs place set /mnt/globalfs/orders --survive us,eu,ap          outlives any region; us leads

The directory stays usable while it moves. After an interruption, run the command again. No file's copies change. \
A tree of --survive below it stays where it is. \
The directory /GROUP is created if it is missing.

With --survive, every update waits for the nearest other region, and renames and links across the tree's border fail \
with EXDEV. Those of the three regions that have `follow = auto` get a replica of every group. \
Exit code 0 only if the whole tree is seen to outlive any region and its bucket; 6 if a part does not.";

#[derive(Debug, Args)]
pub struct SetArgs {
    /// The directory: a path in a mount, or an absolute path in the volume
    path: PathBuf,
    /// The group; with --survive the one to spread or create [default there: one named after the regions]
    #[arg(long, required_unless_present = "survive")]
    group: Option<String>,
    /// Keep the tree in three regions, so that it outlives any one of them; the first leads
    #[arg(long, value_delimiter = ',', value_parser = list_item, value_name = "REGIONS", conflicts_with = "no_move")]
    survive: Vec<String>,
    /// Apply to new entries only; do not move existing ones
    #[arg(long)]
    no_move: bool,
    /// Only show what would be done
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    output: OutputArgs,
}

pub fn run(runtime: &Runtime, globals: &Globals, args: &SetArgs, deadline: Duration) -> Result<Exit> {
    let target = Target::find(globals, &args.path)?;
    // `None` with `--survive`, whose group may not exist yet.
    let group = args
        .group
        .as_ref()
        .filter(|_| args.survive.is_empty())
        .map(|name| target.cluster.group(name))
        .transpose()?;
    group.map_or(Ok(()), |group| place::check(&target.path, group, !args.no_move))?;

    let options = ClientOptions::tool(&target.cluster, target.region.as_deref(), deadline)?;
    runtime.block_on(tool::with_client(&target.cluster, &options, async |client| {
        // Waits until this client's replica has the path, which the mount may just have created.
        target.await_seen(client).await;
        match group {
            Some(group) if args.dry_run => try_out(client, &target, group, args).await?,
            Some(group) => set(client, &target, group, args).await?,
            None => spread(client, &options, &target, args).await?,
        }
        Ok(Exit::Done)
    }))
}

/// Such as "12,400 inodes, 4 s".
pub fn in_words(
    Estimate {
        inodes,
        is_whole,
        seconds,
        ..
    }: Estimate,
) -> String {
    format!(
        "{}{}, {} s",
        if is_whole { "" } else { "over " },
        counted(HumanCount(inodes), "inode"),
        seconds.ceil()
    )
}

fn say_estimate(takes: Estimate) {
    say!("the move would take {}", in_words(takes));
    if takes.kept > 0 {
        say!(
            "{} files would stay in their groups: they have names outside the directory",
            takes.kept
        );
    }
}

// `--dry-run` without `--survive`: prints an estimate of the move.
async fn try_out(client: &Client, Target { cluster, path, .. }: &Target, group: &Group, args: &SetArgs) -> Result {
    let estimate = estimate::of_path(client, cluster, path, Some(group)).await?;
    let takes = if args.no_move { None } else { Some(estimate) };
    if args.output.json {
        say!(
            "{}",
            json!({ "schema": 1, "path": path, "group": group.name, "takes": takes, "dry_run": true })
        );
        return Ok(());
    }
    say!("{} would be placed on group {}", plain(path), group.name);
    takes.into_iter().for_each(say_estimate);
    say!("nothing was changed");
    Ok(())
}

async fn set(client: &Client, Target { cluster, path, .. }: &Target, group: &Group, args: &SetArgs) -> Result {
    let progress = on_terminal(!args.no_move && !args.output.json);
    place::create_own_directory(client, path, group).await?;
    let MoveProgress { moved, kept, .. } = place::set(client, cluster, path, group, !args.no_move, &progress).await?;
    if args.output.json {
        let document = json!({
            "schema": 1, "path": path, "group": group.name, "moved": moved, "kept": kept, "kept_regions": [],
            "ended_promises": progress.ended_promises(),
        });
        say!("{document}");
        return Ok(());
    }

    say!(
        "{} is placed on group {}; {} moved",
        plain(path),
        group.name,
        counted(moved, "inode")
    );
    if kept > 0 {
        say!(
            "{kept} inodes stay in their groups: they have names outside the directory or locks, or are too large to move"
        );
    }
    Ok(())
}

// `--survive`, with or without `--dry-run`. The report's estimate, `takes`, is set only in a dry run.
async fn spread(
    client: &Client,
    options: &ClientOptions,
    Target { cluster, path, .. }: &Target,
    args: &SetArgs,
) -> Result {
    let operator = Operator {
        cluster,
        client,
        timeout: CATCH_UP_TIMEOUT,
        progress: &on_terminal(!args.output.json),
    };
    let plan = survive::Plan {
        path,
        regions: &args.survive,
        group: args.group.as_deref(),
        is_dry_run: args.dry_run,
    };
    let survive::Report {
        group,
        voters,
        moved,
        update_ms,
        takes,
    } = survive::set(&operator, options, &plan).await?;
    if args.output.json {
        let update_ms = serde_json::Map::from_iter(update_ms.into_iter().map(|(region, ms)| (region, ms.into())));
        let document = json!({
            "schema": 1, "path": path, "group": group, "survives": args.survive, "voters": voters, "moved": moved,
            "kept": 0, "update_ms": update_ms, "takes": takes, "dry_run": args.dry_run,
            "ended_promises": operator.progress.ended_promises(),
        });
        say!("{document}");
        return Ok(());
    }

    let (path, voters) = (plain(path), voters.join(", "));
    match takes {
        Some(_) => say!("{path} would be placed on group {group}, with voters on {voters}"),
        None => say!(
            "{path} outlives any region: group {group} votes on {voters}; {} moved",
            counted(moved, "inode")
        ),
    }
    let prices = Vec::from_iter(update_ms.iter().map(|(region, ms)| format!("{ms:.0} ms from {region}")));
    say!(
        "each update of that group waits for a second region: {}",
        prices.join(", ")
    );
    if let Some(takes) = takes {
        say_estimate(takes);
        say!("nothing was changed");
    }
    Ok(())
}
