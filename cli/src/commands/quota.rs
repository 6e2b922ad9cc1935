//! `globalfs quota`: limits the bytes and inodes of a subvolume, which is a directory tree with its own totals.

use std::path::PathBuf;

use admin::subvolume::quota;
use clap::{ArgGroup, Args, Subcommand};
use cluster::error::Result;
use serde_json::json;

use super::history::Common;
use super::subvolume::{Limits, run_at, table};
use crate::args::Globals;
use crate::exit::Exit;
use crate::output::tell;
use crate::progress::on_terminal;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs quota set /mnt/globalfs/eu/team --bytes 1TiB

`globalfs subvolume list` and df show the quotas.")]
pub struct QuotaArgs {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Change or remove the limits of a subvolume
    #[command(group(ArgGroup::new("limit").required(true).multiple(true).args(["bytes", "inodes"])), after_help = "Examples:
  globalfs quota set /mnt/globalfs/eu/team --bytes 1TiB --inodes 5000000
  globalfs quota set /mnt/globalfs/eu/team --inodes none      the limit of bytes stays")]
    Set {
        /// The subvolume's root, in a mount or as an absolute path in the volume
        path: PathBuf,
        #[command(flatten)]
        limits: Limits,
    },
    /// Divide all quotas among the groups anew, after a group has lost updates
    #[command(after_help = "Examples:
  globalfs quota repair /mnt/globalfs

It changes no limit and no file, and is safe at any time.")]
    Repair {
        /// A path in a mount, or an absolute path in the volume
        path: PathBuf,
    },
}

/// Runs a subcommand, and prints its result.
pub fn run(globals: &Globals, args: &QuotaArgs) -> Result<Exit> {
    let (Action::Set { path, .. } | Action::Repair { path }) = &args.action;
    // `run_at` connects, passes on the path in the volume, and prints either the JSON or the text that it gets back.
    run_at(globals, &args.common, path, async |client, cluster, path| {
        match &args.action {
            Action::Set { limits, .. } => {
                let set = quota::set(client, cluster, path, limits.change()).await?;
                if set.is_over_quota() {
                    tell!("globalfs: the subvolume is over its quota, and cannot grow until enough is deleted");
                }
                Ok((json!(set), table(&[set])))
            }
            Action::Repair { .. } => {
                quota::repair(client, cluster, &on_terminal(!args.common.json)).await?;
                Ok((json!({}), "divided the quotas anew\n".into()))
            }
        }
    })
}
