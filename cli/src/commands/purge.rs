//! `globalfs purge`: erases what was deleted from the nodes' files and the buckets' blobs.

use std::time::Duration;

use admin::history::purge::{self, Report};
use admin::operator::Operator;
use clap::Args;
use cluster::error::Result;
use cluster::process;
use cluster::units::TimeSpan;
use fs_client::Client;
use fs_client::bookmark::parse_time;
use fs_client::connect::ClientOptions;
use serde_json::json;

use crate::args::{Globals, OutputArgs};
use crate::exit::Exit;
use crate::output::{say, tell};
use crate::progress::on_terminal;
use crate::{find, tool};

/// Limit for one request to a group.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// Snapshots and inodes that the text names.
const SHOWN_MAX: usize = 20;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs history on --window 1m && globalfs purge
  globalfs purge --before 2d                        with a window of one day

It waits until what was deleted has left the window and the buckets, and then has every node rewrite its files. It \
deletes nothing that can still be read. Snapshots, the backup and caches need steps of their own: see \"Purging a \
secret\" in the manual. It needs the admin certificate and all nodes. Exit code 6 if removed files are still open.")]
pub struct PurgeArgs {
    // In Unix seconds.
    /// Only what was deleted and closed before this time or age [default: now]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    before: Option<u32>,
    /// How long to wait for the window, the collector and the nodes
    #[arg(long, value_name = "TIME", default_value = "1h")]
    timeout: TimeSpan,
    /// Also delete what silent writers have uploaded within timeouts.stray; one that was only paused loses those writes
    #[arg(long)]
    discard_uploads: bool,
    #[command(flatten)]
    output: OutputArgs,
}

/// Purges, and says what is left.
pub fn run(globals: &Globals, args: &PurgeArgs) -> Result<Exit> {
    let cluster = find::current(globals)?.0;
    // `emulated: false` exempts this client from the delays and cuts of `globalfs wan`, so that it reaches all nodes.
    let client_options = ClientOptions {
        emulated: false,
        ..ClientOptions::tool(&cluster, None, ANSWER_TIMEOUT)?
    };
    let work = async |client: &Client| {
        let progress = &on_terminal(!args.output.json);
        let operator = Operator {
            cluster: &cluster,
            client,
            timeout: args.timeout.0,
            progress,
        };
        let Report { snapshots, open_inodes } =
            purge::run(&operator, &client_options, args.before, args.discard_uploads).await?;

        let open: Vec<String> = open_inodes.iter().map(|ino| ino.0.to_string()).collect();
        if args.output.json {
            say!(
                "{}",
                json!({ "schema": 1, "snapshots": snapshots, "open_inodes": open })
            );
        } else {
            say!("purged the files of all nodes and the blobs in all buckets, but not the backup and the caches");
            if !snapshots.is_empty() {
                say!("these snapshots keep what they show: {}", some_of(&snapshots));
            }
        }

        if open.is_empty() {
            return Ok(Exit::Done);
        }
        tell!(
            "globalfs: removed files keep their contents while a mount has them open; close these inodes (`lsof +L1`), and purge again: {}",
            some_of(&open)
        );
        Ok(Exit::Partly)
    };
    process::runtime()?.block_on(tool::with_client(&cluster, &client_options, work))
}

// Joins the first `SHOWN_MAX` names, and counts the rest.
fn some_of(all: &[String]) -> String {
    match all.split_at_checked(SHOWN_MAX).filter(|(_, rest)| !rest.is_empty()) {
        Some((first, rest)) => format!("{} and {} more", first.join(", "), rest.len()),
        None => all.join(", "),
    }
}
