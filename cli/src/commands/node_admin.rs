//! `globalfs node add|set|drain|remove`: changes the nodes of a running cluster. To *drain* a node is to move all its
//! replicas elsewhere.
//!
//! `file` is the cluster as the configuration file describes it. `cluster` adds the *topology*, the cluster's own list
//! of regions, nodes and groups.

use std::path::PathBuf;
use std::time::Duration;

use admin::nodes::{self, Added, NewNode};
use admin::operator::Operator;
use clap::{Args, Subcommand};
use cluster::config::Cluster;
use cluster::error::Result;
use cluster::process;
use cluster::units::TimeSpan;
use fs_client::connect::{ClientOptions, topology};
use serde_json::json;

use crate::args::{Globals, OutputArgs};
use crate::exit::Exit;
use crate::output::say;
use crate::progress::on_terminal;
use crate::{find, tool};

// Limit for one request to a node.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// The subcommands of `globalfs node`.
#[derive(Debug, Subcommand)]
pub enum NodeAction {
    /// Write a new node's certificate and its entry in the configuration
    #[command(after_help = "Examples:
  globalfs node add eu-4 --region eu --address 10.0.1.4:4400
  globalfs node add eu-4 --region eu --address eu4.example.org:4400 --listen 0.0.0.0:4400 --data /var/lib/globalfs

Requires ca.key. Afterwards copy cluster.toml to all machines (running nodes reload it) and the certificate and key \
to the new machine. Start `globalfs node --name eu-4 --initialise` there, and give it replicas with `globalfs \
group`.")]
    Add(AddArgs),
    /// Tell all machines a node's new address
    #[command(after_help = "Examples:
  globalfs node set eu-2 --address 10.0.1.9:4400

Then start the node there. Running nodes and mounts switch over, and files that still have the old address need no change. \
If the node was stopped before this command, give it the changed cluster.toml.")]
    Set(SetArgs),
    /// Move all replicas of a node elsewhere, one group after the other
    #[command(after_help = "Examples:
  globalfs node drain eu-2                   to running nodes, preferably in the same region
  globalfs node drain eu-2 --to eu-4
  globalfs node drain eu-2 --shrink          drop the voter where no node can replace it")]
    Drain(DrainArgs),
    /// Remove a node without replicas from the configuration
    #[command(after_help = "Examples:
  globalfs node drain eu-2 && globalfs node remove eu-2

The node's entry stays, with `removed = true`: its name and number are never used again, and its certificates are \
refused. In a region with `follow = true`, the node may still have learners: they move to the region's other nodes.")]
    Remove(RemoveArgs),
}

#[derive(Debug, Args)]
pub struct AddArgs {
    /// Name of the new node
    node: String,
    /// The node's region
    #[arg(long)]
    region: String,
    /// The address at which other machines reach the node
    #[arg(long, value_name = "HOST:PORT")]
    address: String,
    /// Listen address, if different from --address
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,
    /// The node's data directory [default: nodes/NAME]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, Args)]
pub struct SetArgs {
    /// The node's name
    node: String,
    /// The address at which other machines reach it from now on
    #[arg(long, value_name = "HOST:PORT")]
    address: String,
    /// The address to bind, if that changes too
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, Args)]
pub struct DrainArgs {
    /// The node; it may be down
    node: String,
    /// Candidates for the replicas; the first suitable one is used
    #[arg(long, value_name = "NODE")]
    to: Vec<String>,
    /// If a group has no replacement for the node, continue with one voter fewer
    #[arg(long)]
    shrink: bool,
    /// How long to wait for each replica to catch up
    #[arg(long, value_name = "TIME", default_value = "1h")]
    timeout: TimeSpan,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, Args)]
pub struct RemoveArgs {
    /// The node
    node: String,
    /// The node is permanently down: check only that no group still needs it as a member
    #[arg(long)]
    lost: bool,
    #[command(flatten)]
    output: OutputArgs,
}

/// Runs the subcommand.
pub fn run(globals: &Globals, action: &NodeAction) -> Result<Exit> {
    let file = find::cluster(globals.config.as_deref(), None)?;
    let cluster = topology::current(file.clone());
    match action {
        NodeAction::Add(args) => {
            add(&file, &cluster, args)?;
            nodes::publish_topology(&file, &args.node, &on_terminal(false))?;
            Ok(Exit::Done)
        }
        NodeAction::Set(SetArgs {
            node,
            address,
            listen,
            output,
        }) => with_operator(&cluster, TimeSpan(ANSWER_TIMEOUT), !output.json, async |operator| {
            nodes::set_address(operator, &file, cluster.node(node)?, address, listen.as_deref()).await?;
            match output.json {
                true => say!("{}", json!({ "schema": 1, "node": node, "address": address })),
                false => say!("{node} has the address {address}: start it there"),
            }
            Ok(Exit::Done)
        }),
        NodeAction::Drain(args) => with_operator(&cluster, args.timeout, !args.output.json, async |operator| {
            drain(operator, args).await
        }),
        NodeAction::Remove(args) => {
            let timeout = TimeSpan(ANSWER_TIMEOUT);
            with_operator(&cluster, timeout, !args.output.json, async |operator| {
                remove(operator, &file, args).await
            })
        }
    }
}

// Runs `work` with the admin certificate. `timeout` is how long a new member may take to catch up.
fn with_operator(
    cluster: &Cluster,
    timeout: TimeSpan,
    shows_progress: bool,
    work: impl AsyncFnOnce(&Operator<'_>) -> Result<Exit>,
) -> Result<Exit> {
    // `emulated: false` exempts this client from the delays and cuts of `globalfs wan`, so that it reaches all nodes.
    let client_options = ClientOptions {
        emulated: false,
        ..ClientOptions::tool(cluster, None, ANSWER_TIMEOUT)?
    };
    let runtime = process::runtime()?;
    runtime.block_on(tool::with_client(cluster, &client_options, async |client| {
        let operator = Operator {
            cluster,
            client,
            timeout: timeout.0,
            progress: &on_terminal(shows_progress),
        };
        operator.explaining_delays(work(&operator)).await
    }))
}

// `known` is `file` with the current topology applied.
fn add(file: &Cluster, known: &Cluster, args: &AddArgs) -> Result {
    let new = NewNode {
        name: &args.node,
        region: &args.region,
        address: &args.address,
        listen: args.listen.as_deref(),
        data: args.data.as_deref(),
    };
    let Added {
        number,
        certificate,
        key,
    } = nodes::add(file, known, &new)?;
    match args.output.json {
        true => say!(
            "{}",
            json!({ "schema": 1, "node": args.node, "number": number, "config": file.file,
            "certificate": certificate, "key": key })
        ),
        false => {
            say!("{}: node {} has number {number}", file.file.display(), args.node);
            say!("{}", certificate.display());
            say!(
                "next: copy the configuration, the certificate, its key and any content.keys to the node's machine, then \
                 run globalfs node --name {} --initialise",
                args.node
            );
        }
    }
    Ok(())
}

async fn drain(operator: &Operator<'_>, args: &DrainArgs) -> Result<Exit> {
    let node = operator.cluster.node(&args.node)?;
    let moved = nodes::drain(operator, node, &args.to, args.shrink).await?;
    match args.output.json {
        true => say!(
            "{}",
            json!({ "schema": 1, "node": node.name, "moved": moved, "ended_promises": operator.progress.ended_promises() })
        ),
        false => say!("{} is no longer a member of any group", node.name),
    }
    Ok(Exit::Done)
}

async fn remove(operator: &Operator<'_>, file: &Cluster, args: &RemoveArgs) -> Result<Exit> {
    let node = operator.cluster.node(&args.node)?;
    nodes::remove(operator, file, node, args.lost).await?;
    let uninformed = admin::revocation::await_regions(operator.client, file).await?;
    match args.output.json {
        true => say!(
            "{}",
            json!({ "schema": 1, "node": node.name, "config": operator.cluster.file, "uninformed": uninformed })
        ),
        false => say!(
            "{} was removed from the cluster: stop its process if it still runs",
            node.name
        ),
    }
    Ok(super::identity::report_uninformed(&uninformed))
}
