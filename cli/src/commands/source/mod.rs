//! `globalfs source`: lists, unfollows, adopts and removes the buckets from which files were imported.
//!
//! Such a bucket is a *source*. An imported file consists of *slices*: blobs whose content is a range of one of the
//! source's objects. To *adopt* a source is to copy its slices into the cluster's own buckets, after which it can be
//! removed.

mod adoption;
mod list;

use admin::operator::Operator;
use clap::{Args, Subcommand};
use cluster::error::Result;
use cluster::process;
use cluster::text::{counted, plain};
use cluster::units::TimeSpan;
use fs_client::connect::ClientOptions;
use serde_json::json;

use crate::args::Globals;
use crate::exit::Exit;
use crate::output::say;
use crate::progress::on_terminal;
use crate::{find, tool};

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs source list
  globalfs source unfollow lake
  globalfs source adopt lake
  globalfs source remove lake

A source is a bucket from which `globalfs import` has made files. Those read from it until it is adopted.")]
pub struct SourceArgs {
    #[command(subcommand)]
    action: Action,
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
    /// How long to wait for nodes, and for a copy that fails to succeed
    #[arg(long, global = true, value_name = "TIME", default_value = "30s")]
    deadline: TimeSpan,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the sources, how much still depends on each, and how current the followed ones are
    #[command(
        after_help = "Examples:\n  globalfs source list\n  globalfs source list --json | jq '.sources[].bytes'

The files of a followed import show all changes that are older than its age. The exit code is 5 if a group does not \
answer."
    )]
    List,
    /// Stop repeating the imports of a source; its files stay
    #[command(after_help = "Examples:\n  globalfs source unfollow lake

This ends every `globalfs import --follow` of the source, within a few seconds. Its files still read from their objects.")]
    Unfollow {
        /// The source
        name: String,
    },
    /// Copy what was imported from a source into the cluster's buckets, and wait for that
    #[command(after_help = "Examples:\n  globalfs source adopt lake

Programs can keep using the files, and snapshots are adopted with them. The nodes go on if the command is interrupted, \
and also adopt later imports. The exit code is 6 if objects have changed or are gone, and 9 while files of \
another source need objects in the same folders.")]
    Adopt {
        /// The source
        name: String,
    },
    /// Forget a source that nothing needs; its objects stay
    #[command(after_help = "Examples:\n  globalfs source remove lake")]
    Remove {
        /// The source
        name: String,
    },
}

/// Runs the subcommand.
pub fn run(globals: &Globals, args: &SourceArgs) -> Result<Exit> {
    let (cluster, region) = &find::current(globals)?;
    let options = &match args.action {
        Action::List => ClientOptions::read_only(cluster, region.as_deref(), args.deadline.0)?,
        Action::Unfollow { .. } | Action::Adopt { .. } | Action::Remove { .. } => {
            ClientOptions::tool(cluster, region.as_deref(), args.deadline.0)?
        }
    };

    let json = args.json;
    process::runtime()?.block_on(tool::with_client(cluster, options, async |client| {
        let operator = &Operator {
            cluster,
            client,
            timeout: options.deadline,
            progress: &on_terminal(!json),
        };
        match &args.action {
            Action::List => Ok(list::run(operator, json).await),
            Action::Unfollow { name } => unfollow(operator, name, json).await,
            Action::Adopt { name } => adoption::adopt(operator, options, name, json).await,
            Action::Remove { name } => adoption::remove(operator, options, name, json).await,
        }
    }))
}

async fn unfollow(operator: &Operator<'_>, name: &str, json: bool) -> Result<Exit> {
    let ended = admin::import::unfollow(operator, name).await?;
    if json {
        say!("{}", json!({ "schema": 1, "source": name, "unfollowed": ended }));
    } else if ended == 0 {
        say!("source {} is not followed", plain(name));
    } else {
        say!(
            "the nodes stop repeating {} of source {}; the files stay",
            counted(ended, "import"),
            plain(name)
        );
    }
    Ok(Exit::Done)
}
