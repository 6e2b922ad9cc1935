//! `globalfs source`: lists, adopts and removes the buckets from which files were imported.
//!
//! Such a bucket is a *source*. An imported file consists of *slices*: blobs whose content is a range of one of the
//! source's objects. To *adopt* a source is to copy its slices into the cluster's own buckets, after which it can be
//! removed.

use admin::operator::Operator;
use admin::source;
use clap::{Args, Subcommand};
use cluster::error::Result;
use cluster::process;
use cluster::text::{counted, plain};
use cluster::units::TimeSpan;
use fs_client::connect::ClientOptions;
use health::sources::Dependence;
use indicatif::HumanBytes;
use serde_json::json;

use crate::args::Globals;
use crate::exit::Exit;
use crate::output::{Table, say, say_all, tell};
use crate::progress::on_terminal;
use crate::{find, tool};

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs source list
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
    /// Show the sources, and how much still depends on each
    #[command(
        after_help = "Examples:\n  globalfs source list\n  globalfs source list --json | jq '.sources[].bytes'

The exit code is 5 if a group does not answer."
    )]
    List,
    /// Copy what was imported from a source into the cluster's buckets, and wait for that
    #[command(after_help = "Examples:\n  globalfs source adopt lake

Programs can keep using the files, and snapshots are adopted with them. The nodes go on if the command is interrupted, \
and also adopt later imports. The exit code is 6 if objects have changed or are gone.")]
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
        Action::Adopt { .. } | Action::Remove { .. } => {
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
            Action::List => Ok(list(operator, json).await),
            Action::Adopt { name } => adopt(operator, options, name, json).await,
            Action::Remove { name } => remove(operator, options, name, json).await,
        }
    }))
}

async fn list(operator: &Operator<'_>, json: bool) -> Exit {
    // `false`: the answers need not include the groups' latest commits.
    let dependence = Dependence::ask(operator.client, operator.cluster, operator.timeout, false).await;
    let sources = dependence.reports(operator.cluster);
    if json {
        say!(
            "{}",
            json!({ "schema": 1, "sources": sources, "silent_groups": dependence.silent_groups })
        );
    } else if sources.is_empty() {
        say!("there are no sources: `globalfs import` adds one");
    } else {
        let mut table = Table::new(["source", "bucket", "state", "not adopted", "in groups"]).right(&[3]);
        for source in sources {
            let url = source.url.as_deref().map_or("unknown".into(), plain);
            let state = format!("{:?}", source.state).to_lowercase();
            let bytes = HumanBytes(source.bytes).to_string();
            table.row(vec![plain(&source.name), url, state, bytes, source.groups.join(", ")]);
        }
        say_all(&table.render());
    }

    for group in &dependence.silent_groups {
        tell!("globalfs: group {group} does not answer, so its files are not counted: see `globalfs status`");
    }
    if dependence.silent_groups.is_empty() {
        Exit::Done
    } else {
        Exit::Problems
    }
}

async fn adopt(operator: &Operator<'_>, options: &ClientOptions, name: &str, json: bool) -> Result<Exit> {
    let source::Adopted { slices, bytes } = source::adopt(operator, options, name).await?;
    match json {
        true => say!(
            "{}",
            json!({ "schema": 1, "source": name, "slices": slices, "bytes": bytes })
        ),
        false => say!(
            "adopted {} in {}; nothing needs source {name}",
            HumanBytes(bytes),
            counted(slices, "slice")
        ),
    }
    Ok(Exit::Done)
}

async fn remove(operator: &Operator<'_>, options: &ClientOptions, name: &str, json: bool) -> Result<Exit> {
    source::remove(operator, options, name).await?;
    match json {
        true => say!("{}", json!({ "schema": 1, "source": name, "removed": true })),
        false => {
            say!("removed source {name}; its objects can be deleted, and its keys should be revoked at their cloud")
        }
    }
    Ok(Exit::Done)
}
