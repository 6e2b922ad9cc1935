//! `globalfs upgrade`: raises the groups' level once all nodes support it. A group's *level* is its feature version: it
//! decides what the log may contain and what the records do.

use std::time::Duration;

use admin::operator::Operator;
use admin::upgrade::{self, ConnectedClient, Survey};
use clap::{Args, Subcommand};
use cluster::config::Cluster;
use cluster::error::Result;
use cluster::process;
use cluster::text::plain;
use fs_client::connect::ClientOptions;
use multicast::Level;
use serde_json::json;

use crate::args::{Globals, OutputArgs};
use crate::exit::Exit;
use crate::output::{Table, red, say, say_all, yellow};
use crate::progress::on_terminal;
use crate::{find, tool};

/// Limit for one request to a node.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs upgrade status
  globalfs upgrade finish

From the previous release: install the new version and restart the nodes, one at a time. Then run `globalfs reload` \
where there are mounts, and restart gateways, cache nodes and programs that use a library. Until `finish`, the cluster \
behaves as with the old version, and any node or mount can be rolled back. Afterwards new features work, and the nodes \
refuse all programs of the old version. `finish` requires client.admin.key.

From an earlier release: stop all mounts and nodes, and start them with the new version. The nodes finish by themselves.")]
pub struct UpgradeArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the level that each node supports, each group's level, and the clients of the previous release
    #[command(after_help = "Examples:\n  globalfs upgrade status\n  globalfs upgrade status --json | jq .can_finish")]
    Status {
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Raise all groups to the newest level. This cannot be undone
    #[command(after_help = "Examples:\n  globalfs upgrade finish\n  globalfs upgrade finish --force")]
    Finish {
        /// Go on although clients of the previous release are connected, or nodes do not answer. Both are refused
        /// until they run the new version, and those clients lose the changes that they have not committed
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
}

/// Runs the subcommand.
pub fn run(globals: &Globals, args: &UpgradeArgs) -> Result<Exit> {
    let cluster = find::current(globals)?.0;
    // `emulated: false` exempts this client from the delays and cuts of `globalfs wan`, so that it reaches all nodes.
    let client_options = ClientOptions {
        emulated: false,
        ..ClientOptions::tool(&cluster, None, ANSWER_TIMEOUT)?
    };
    let runtime = process::runtime()?;
    let work = async |client: &fs_client::Client| {
        let operator = Operator {
            cluster: &cluster,
            client,
            timeout: ANSWER_TIMEOUT,
            progress: &on_terminal(false),
        };
        match args.action {
            Action::Status { output } => status(&operator, output.json).await,
            Action::Finish { force, output } => finish(&operator, force, output.json).await,
        }
    };
    runtime.block_on(tool::with_client(&cluster, &client_options, work))
}

async fn status(operator: &Operator<'_>, json: bool) -> Result<Exit> {
    let survey = Survey::make(operator).await;
    match json {
        true => say!("{}", survey.to_json()),
        false => show(operator.cluster, &survey),
    }
    Ok(if survey.is_empty() {
        Exit::Unavailable
    } else {
        Exit::Done
    })
}

async fn finish(operator: &Operator<'_>, force: bool, json: bool) -> Result<Exit> {
    if force {
        upgrade::force(operator).await?;
    } else {
        upgrade::finish(operator).await?;
    }
    match json {
        true => say!("{}", json!({ "schema": 1, "level": Level::NEWEST.0 })),
        false => say!(
            "all groups are at level {}: older versions can no longer open or use this cluster",
            Level::NEWEST
        ),
    }
    Ok(Exit::Done)
}

fn show(cluster: &Cluster, survey: &Survey<'_>) {
    let newest = Level::NEWEST.0;
    let cell = |level: Option<u16>, none: &str| match level {
        Some(level) if level < newest => yellow(&level.to_string()),
        Some(level) => level.to_string(),
        None => red(none),
    };
    let mut nodes = Table::new(["NODE", "SUPPORTS LEVEL"]);
    for node in &cluster.nodes {
        nodes.row(vec![node.name.clone(), cell(survey.knows(node.id), "does not answer")]);
    }
    let mut groups = Table::new(["GROUP", "LEVEL"]);
    for group in &cluster.groups {
        groups.row(vec![group.name.clone(), cell(survey.level(group), "no primary")]);
    }
    say_all(&format!("{}\n{}\n", nodes.render(), groups.render()));
    show_older_clients(survey);

    if survey.is_finished() {
        say!("the upgrade to level {newest} is finished");
    } else if let Some(awaited) = survey.awaited_nodes() {
        say!("{awaited}");
    } else if let Some(obstacle) = survey.obstacle() {
        say!("the upgrade cannot be finished yet: {}", obstacle.message());
    } else {
        say!("every node and every connected client supports level {newest}: run `globalfs upgrade finish`");
    }
}

fn show_older_clients(survey: &Survey<'_>) {
    let clients = survey.older_clients();
    if clients.is_empty() {
        return;
    }

    let mut table = Table::new(["OLDER CLIENT", "CERTIFICATE", "ADDRESS", "CONNECTED TO"]);
    for ConnectedClient { client, nodes } in clients {
        let label = plain(client.label.as_deref().unwrap_or("-"));
        table.row(vec![
            label,
            plain(&client.certificate),
            client.address,
            nodes.join(", "),
        ]);
    }
    say_all(&format!("{}\n", table.render()));
    if survey.is_beyond_rollback() {
        say!("the nodes refuse these clients: reload or restart them with the new version");
    }
}
