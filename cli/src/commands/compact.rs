//! `globalfs compact`: rewrites fragmented files into new blobs, in this process instead of on a node. A *piece* is a
//! range of a file that is stored in one place.

use std::path::PathBuf;

use admin::compact::{self, Plan, Report};
use clap::Args;
use cluster::error::Result;
use cluster::process;
use cluster::text::{counted, plain};
use cluster::units::TimeSpan;
use fs_client::connect::{self, ClientOptions};
use indicatif::HumanBytes;
use maintenance::compactor;
use serde_json::json;

use crate::args::{Globals, OutputArgs};
use crate::exit::Exit;
use crate::output::{say, tell};
use crate::progress::on_terminal;
use crate::target::Target;

/// Problems that the text shows.
const PROBLEMS_SHOWN: usize = 10;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs compact /mnt/globalfs/eu/app.db
  globalfs compact /mnt/globalfs/eu/logs --dry-run

Nodes compact files by themselves; this command does it now, on this machine, which needs the admin certificate and \
the buckets' credentials. Programs can keep using the files. The old blobs are deleted after `timeouts.collect`. \
Exit code 6 if a file could not be compacted.")]
pub struct CompactArgs {
    /// A file or directory in a mount, or an absolute path in the volume
    path: PathBuf,
    /// Only report what would be rewritten
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    output: OutputArgs,
    /// How long to wait for nodes and buckets
    #[arg(long, value_name = "TIME", default_value = "30s")]
    deadline: TimeSpan,
}

/// Compacts the files, and prints the totals.
pub fn run(globals: &Globals, args: &CompactArgs) -> Result<Exit> {
    let target = Target::find(globals, &args.path)?;
    fs_client::connect::refuse_tenant(&target.cluster)?;
    let (cluster, plan) = (
        &target.cluster,
        Plan {
            path: &target.path,
            is_dry_run: args.dry_run,
        },
    );
    let options = ClientOptions::tool(cluster, target.region.as_deref(), args.deadline.0)?;

    let Report {
        files,
        compacted_files,
        pieces,
        blobs,
        bytes,
        problems,
    } = process::runtime()?.block_on(async {
        let (client, _) = compactor::connect(cluster, &options)?;
        // Waits until this client's replica has the path, which the mount may just have created.
        target.await_seen(&client).await;
        connect::finish(
            &client,
            compact::run(&client, cluster, &plan, &on_terminal(!args.output.json)).await,
        )
        .await
    })?;

    if args.output.json {
        say!(
            "{}",
            json!({
                "schema": 1, "dry_run": args.dry_run, "files": files, "compacted_files": compacted_files,
                "pieces": pieces, "blobs": blobs, "bytes": bytes, "problems": problems,
            })
        );
    } else {
        let verb = if args.dry_run { "would compact" } else { "compacted" };
        say!(
            "{verb} {compacted_files} of {}: {} into {}, {}",
            counted(files, "file"),
            counted(pieces, "piece"),
            counted(blobs, "blob"),
            HumanBytes(bytes)
        );
        for problem in problems.iter().take(PROBLEMS_SHOWN) {
            tell!("globalfs: {}", plain(problem));
        }
    }
    Ok(if problems.is_empty() { Exit::Done } else { Exit::Partly })
}
