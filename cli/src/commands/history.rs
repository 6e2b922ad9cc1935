//! `globalfs history`: switches history on and off, and shows its *window*: the recent time of which every second stays
//! readable.
//!
//! This file also has `Common`, the options and the client that many other commands share.

use std::path::{Path, PathBuf};
use std::time::Duration;

use admin::history::{self, Report};
use clap::{Args, Subcommand};
use cluster::config::Cluster;
use cluster::error::{Failure, Result};
use cluster::process;
use cluster::units::TimeSpan;
use fs_client::connect::ClientOptions;
use fs_client::{Client, ClockToken};
use indicatif::HumanBytes;
use serde_json::json;

use crate::args::Globals;
use crate::exit::Exit;
use crate::output::{Table, say, say_all, tell};
use crate::progress::Consent;
use crate::target::Target;
use crate::tool;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs history on /mnt/globalfs --window 1d
  globalfs restore /mnt/globalfs/eu/app --at 2027-01-05T11:59:00Z      undo a removal
  globalfs history status /mnt/globalfs

History covers the whole volume: the path only says which volume is meant.")]
pub struct HistoryArgs {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    common: Common,
}

/// The options of all commands on history and snapshots.
#[derive(Debug, Args)]
pub struct Common {
    /// Print one JSON object
    #[arg(long, global = true)]
    pub json: bool,
    /// How long to wait for nodes
    #[arg(long, global = true, value_name = "TIME", default_value = "30s")]
    deadline: TimeSpan,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Keep every second of the recent past, or change for how long
    #[command(after_help = "Examples:
  globalfs history on /mnt/globalfs
  globalfs --config cluster.toml history on / --window 6h

All that is overwritten or deleted stays in the nodes and buckets for the length of the window. That is the \
whole volume's, whichever path is given. On a terminal the command asks before it shortens the window.")]
    On {
        /// A path in a mount, or an absolute path in the volume
        #[arg(default_value = "/")]
        path: PathBuf,
        /// For how long each second is kept, from 1m to 90d [default: 1d, or the present window if that is longer]
        #[arg(long, value_name = "TIME")]
        window: Option<TimeSpan>,
        #[command(flatten)]
        consent: Consent,
    },
    /// Stop keeping the past of the whole volume, and free its space
    #[command(after_help = "Examples:
  globalfs history off /mnt/globalfs

This deletes the past of all directories, whichever path is given. On a terminal it asks first. Snapshots, their \
schedule and the backup must be deleted before; those that --replace has taken go with it.")]
    Off {
        /// A path in a mount, or an absolute path in the volume
        #[arg(default_value = "/")]
        path: PathBuf,
        #[command(flatten)]
        consent: Consent,
    },
    /// Show the window, and the space that the past takes
    #[command(after_help = "Examples:
  globalfs history status /mnt/globalfs --json | jq -r .oldest")]
    Status {
        /// A path in a mount, or an absolute path in the volume
        #[arg(default_value = "/")]
        path: PathBuf,
    },
}

impl Common {
    /// Runs `work` with a client of the cluster that holds `path`.
    pub fn with_client(
        &self,
        globals: &Globals,
        path: &Path,
        work: impl AsyncFnOnce(&Client, &Cluster) -> Result,
    ) -> Result<Exit> {
        let target = Target::find(globals, path)?;
        fs_client::connect::refuse_tenant(&target.cluster)?;
        self.with_target(&target, work)
    }

    /// As [`Common::with_client`], for a path that is resolved already. Tenants are not refused.
    pub fn with_target(&self, target: &Target, work: impl AsyncFnOnce(&Client, &Cluster) -> Result) -> Result<Exit> {
        let Target { cluster, region, .. } = target;
        let options = ClientOptions::tool(cluster, region.as_deref(), self.deadline.0)?;
        let work = async |client: &Client| work(client, cluster).await.map(|()| Exit::Done);
        process::runtime()?.block_on(tool::with_any_client(cluster, &options, work))
    }
}

/// If `path` is in a mount, commits that mount's writes and returns its clock token, with which another client can wait
/// until it sees them. If the commit fails, this warns and returns `None`.
pub fn commit_mount(path: &Path) -> Result<Option<ClockToken>> {
    let Some(mount) = fs_fuse::mounts::holding(path)? else {
        return Ok(None);
    };
    let warn = |failure: &Failure| {
        tell!(
            "globalfs: writes that the mount has not committed are left out: {}",
            failure.message()
        )
    };
    Ok(daemons::mount::sync::clock_token(&mount.point).inspect_err(warn).ok())
}

/// Changes the settings if asked to, and shows them.
pub fn run(globals: &Globals, args: &HistoryArgs) -> Result<Exit> {
    let (Action::On { path, .. } | Action::Off { path, .. } | Action::Status { path }) = &args.action;
    let target = Target::find(globals, path)?;
    fs_client::connect::refuse_tenant(&target.cluster)?;
    args.common.with_target(&target, async |client, cluster| {
        if !matches!(args.action, Action::Status { .. }) {
            setup::await_history_and_rule(client, cluster).await?;
        }
        match &args.action {
            Action::On { window, consent, .. } => {
                history::switch_on(client, cluster, window.map(|span| span.0), &consent.progress(false)).await?
            }
            Action::Off { consent, .. } => history::switch_off(client, cluster, &consent.progress(false)).await?,
            Action::Status { .. } => {}
        }
        let report = history::status(client, cluster).await?;
        if args.common.json {
            let mut object = json!(report);
            object["schema"] = 1.into();
            say!("{object}");
        } else {
            show(&report, matches!(args.action, Action::Status { .. }));
        }
        Ok(())
    })
}

fn show(report: &Report, with_groups: bool) {
    match report
        .window_seconds
        .map(|seconds| TimeSpan(Duration::from_secs(seconds.into())))
    {
        Some(window) if report.on => say!("history is on: every second is kept for {window}"),
        Some(_) => say!("history is not on in all groups: run `globalfs history on` again"),
        None => say!("history is off"),
    }
    if !with_groups {
        return;
    }

    if let Some(oldest) = &report.oldest {
        say!("oldest time: {oldest}");
    }
    say!("snapshots: {}; {}", report.snapshots, describe_schedule(report));
    let mut table = Table::new(["GROUP", "ROWS", "METADATA", "CONTENTS"]).right(&[1, 2, 3]);
    for group in &report.groups {
        let figures = [
            group.rows.to_string(),
            HumanBytes(group.metadata_bytes).to_string(),
            HumanBytes(group.content_bytes).to_string(),
        ];
        let figures = figures.map(|figure| if group.reachable { figure } else { "no answer".into() });
        table.row([group.group.clone()].into_iter().chain(figures).collect());
    }
    say_all(&table.render());
}

/// The schedule of snapshots, in words.
pub fn describe_schedule(report: &Report) -> String {
    let kept = report.schedule.iter().filter(|(_, count)| **count > 0);
    let parts: Vec<String> = kept.map(|(period, count)| format!("{count} {period}")).collect();
    if parts.is_empty() {
        "no schedule".into()
    } else {
        format!("the schedule keeps {}", parts.join(", "))
    }
}
