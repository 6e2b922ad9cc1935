//! `globalfs clock`: makes one mount show all that another has written and seen.
//!
//! `get` prints the first mount's vector clock as a *token*. `wait` returns when the second mount has reached that.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use cluster::error::Result;
use daemons::mount::sync;
use fs_client::ClockToken;
use serde_json::json;

use crate::args::OutputArgs;
use crate::exit::Exit;
use crate::output::say;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs clock get /mnt/globalfs          prints a token after a job has written its results
  globalfs clock wait /mnt/globalfs TOKEN   on any other mount, before the next job reads them

Unlike `globalfs sync`, this asks no primary and no group that the first mount has not used.")]
pub struct ClockArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Commit a mount's writes, and print a token for all that it has written and seen
    #[command(after_help = "Examples:
  globalfs clock get /mnt/globalfs > results.token")]
    Get {
        /// Any path in the mount
        path: PathBuf,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Wait until a mount shows all that a token stands for
    #[command(after_help = "Examples:
  globalfs clock wait /mnt/globalfs \"$(cat results.token)\" && start-next-job

The command fails at the mount's deadline if the changes cannot reach the mount's region.")]
    Wait {
        /// Any path in the mount
        path: PathBuf,
        /// The output of `globalfs clock get`
        token: ClockToken,
    },
}

/// Prints a token, or waits for one.
pub fn run(args: &ClockArgs) -> Result<Exit> {
    match &args.action {
        Action::Get { path, output } if !output.json => say!("{}", sync::clock_token(path)?),
        Action::Get { path, .. } => {
            say!(
                "{}",
                json!({ "schema": 1, "token": sync::clock_token(path)?.to_string() })
            )
        }
        Action::Wait { path, token } => sync::await_token(path, token)?,
    }
    Ok(Exit::Done)
}
