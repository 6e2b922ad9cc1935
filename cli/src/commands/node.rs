//! `globalfs node`: runs a node, or one of the subcommands that manage nodes.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, Parser};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::units::ByteSize;
use daemons::http::Address;
use daemons::node::{self, AuditConfig, FirstStart, Plan, Tuning};

use super::node_admin::{self, NodeAction};
use super::service::{self, Parent};
use crate::args::Globals;
use crate::exit::Exit;
use crate::find;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
#[command(after_help = "Examples:
  globalfs node --config /etc/globalfs/cluster.toml --name eu-1
  globalfs node --config /etc/globalfs/cluster.toml --name eu-1 --found         at the cluster's very first start
  globalfs node --config /etc/globalfs/cluster.toml --name eu-1 --initialise    once, on a new disk in a running cluster
  globalfs node --name eu-1 --metrics 0.0.0.0:9400 --console 8400
  RUST_LOG=debug globalfs node --name eu-1 --log-format json
  globalfs node drain eu-1                                                      move all replicas off the node

The node prints a line `ready …` on stdout once clients can connect. SIGTERM and Ctrl-C stop it cleanly. Killing it \
at any moment loses no data.")]
pub struct NodeArgs {
    /// The node's name in the configuration
    #[arg(long, env = "GLOBALFS_NAME", hide_env_values = true, required = true)]
    name: Option<String>,
    /// Listen address, such as 0.0.0.0:4400; overrides the configuration
    #[arg(long, env = "GLOBALFS_LISTEN", hide_env_values = true)]
    listen: Option<SocketAddr>,
    /// Also listen for TCP on that port, for machines whose network blocks UDP
    #[arg(long)]
    tcp: bool,
    /// Data directory; overrides the configuration
    #[arg(long, value_name = "DIR", env = "GLOBALFS_NODE_DATA", hide_env_values = true)]
    data: Option<PathBuf>,
    /// Initialise an empty data directory: the disk is new, the cluster is not
    ///
    /// The node does not vote in a group until a quorum of the other voters has admitted it as a new member in place of
    /// the one on the lost disk. That happens automatically. Without this option a node refuses to start on an empty
    /// directory, because its disk may merely be missing.
    #[arg(long, conflicts_with = "found")]
    initialise: bool,
    /// Initialise an empty data directory at the very first start of the whole cluster
    ///
    /// Never use this on a node that has run before: after losing its disk it would be mistaken for the old voter, and
    /// acknowledged updates could be lost. `globalfs up` leaves a marker in the directories it creates, which has the
    /// same effect once.
    #[arg(long)]
    found: bool,
    #[command(flatten)]
    tuning: TuningArgs,
    #[command(flatten)]
    parent: Parent,
    #[command(subcommand)]
    action: Option<NodeAction>,
}

// The options that a node also takes from its environment.
#[derive(Debug, Parser)]
pub struct TuningArgs {
    /// Memory budget; overrides limits.node_memory of the configuration
    #[arg(long, value_name = "SIZE", env = "GLOBALFS_NODE_MEMORY", hide_env_values = true)]
    memory: Option<ByteSize>,
    /// Serve Prometheus metrics at /metrics: on this loopback port, or at an address such as 0.0.0.0:9400
    #[arg(long, value_name = "PORT|ADDRESS", env = "GLOBALFS_METRICS", hide_env_values = true)]
    metrics: Option<Address>,
    /// Serve the console: on this loopback port, or at another address over HTTPS to browsers that have a client
    /// certificate
    #[arg(long, value_name = "PORT|ADDRESS", env = "GLOBALFS_CONSOLE", hide_env_values = true)]
    console: Option<Address>,
    /// Append a JSON line to this file for each update, refusal and request for a key
    #[arg(long, value_name = "FILE", env = "GLOBALFS_AUDIT", hide_env_values = true)]
    audit: Option<PathBuf>,
    /// Also record requests for the contents of files and directories
    #[arg(long, requires = "audit")]
    audit_reads: bool,
}

impl TuningArgs {
    /// For a command that runs a node, and has none of these options itself.
    pub fn from_environment() -> Result<TuningArgs> {
        TuningArgs::try_parse_from(["globalfs"]).or_kind_with(
            ErrorKind::InvalidInput,
            || "a variable for an option of `globalfs node` is wrong",
        )
    }

    pub fn tuning(&self) -> Tuning {
        Tuning {
            memory: self.memory,
            metrics: self.metrics,
            console: self.console,
            audit: self.audit.clone().map(|path| AuditConfig {
                path,
                has_reads: self.audit_reads,
            }),
        }
    }
}

impl NodeArgs {
    /// Whether the command runs a node rather than a subcommand.
    pub fn is_service(&self) -> bool {
        self.action.is_none()
    }

    fn name(&self) -> Result<&str> {
        self.name
            .as_deref()
            .ok_or_else(|| Failure::new(ErrorKind::InvalidInput, "the node's name is missing: pass --name"))
    }
}

/// Runs the subcommand if there is one, else a node until a signal arrives or the node fails.
pub fn run(globals: &Globals, args: &NodeArgs) -> Result<Exit> {
    if let Some(action) = &args.action {
        return node_admin::run(globals, action);
    }
    let name = args.name()?;
    // With the hidden `--die-with`, this process ends when its parent does.
    args.parent.bind()?;

    // `setup` and `join` start the systemd unit once as a test (a *rehearsal*), before it has a configuration.
    if daemons::launch::answer_rehearsal(globals.config.as_deref(), &service::program())? {
        return Ok(Exit::Done);
    }

    let plan = Plan {
        name: name.to_owned(),
        listen: args.listen,
        accepts_tcp: args.tcp,
        data: args.data.clone(),
        first_start: match (args.found, args.initialise) {
            (true, _) => FirstStart::Founding,
            (false, true) => FirstStart::NewDisk,
            (false, false) => FirstStart::No,
        },
        tuning: args.tuning.tuning(),
    };
    node::run(
        find::cluster(globals.config.as_deref(), None)?,
        &plan,
        &service::program(),
    )?;
    Ok(Exit::Done)
}
