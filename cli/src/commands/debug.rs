//! `globalfs debug`: collects configuration, status and logs into an archive for a bug report.

use std::path::PathBuf;

use admin::debug::{self, Archive, Plan};
use clap::Args;
use cluster::error::Result;
use daemons::mount::{host, observe};
use serde_json::json;

use crate::args::{Globals, OutputArgs};
use crate::exit::Exit;
use crate::find;
use crate::output::say;
use crate::progress::on_terminal;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs debug
  globalfs debug --output report.tar.gz --log /var/log/my-mount.log

The archive has the configuration, the cluster's status, the totals of this machine's mounts, and the ends of their \
logs and of the nodes' systemd logs. It has no keys, credentials or file contents, and passwords and queries are \
removed from URLs. It does contain addresses and may contain file names: review it before you send it.")]
pub struct DebugArgs {
    /// The archive, which must not exist [default: globalfs-debug-TIME.tar.gz]
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
    /// An additional log to include
    #[arg(long, value_name = "FILE")]
    log: Vec<PathBuf>,
    #[command(flatten)]
    report: OutputArgs,
}

/// Writes the archive.
pub fn run(globals: &Globals, args: &DebugArgs) -> Result<Exit> {
    let cluster = find::cluster(globals.config.as_deref(), None)?;
    let mount_logs = cluster
        .region_names()
        .into_iter()
        .filter_map(|region| host::default_log(&region))
        .collect();
    let plan = Plan {
        output: args.output.clone(),
        mounts: observe::local_mounts(&cluster.file)?,
        mount_logs,
        logs: args.log.clone(),
    };
    let Archive { path, parts } = debug::write(&cluster, plan, &on_terminal(!args.report.json))?;
    match args.report.json {
        true => say!(
            "{}",
            json!({ "schema": 1, "archive": path.display().to_string(), "parts": parts })
        ),
        false => say!(
            "{} has {} files; review it before you send it",
            path.display(),
            parts.len()
        ),
    }
    Ok(Exit::Done)
}
