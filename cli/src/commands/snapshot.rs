//! `globalfs snapshot`: takes, lists, compares, deletes and schedules snapshots, which are named past states of the
//! whole volume.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use admin::history::changes;
use admin::history::snapshots::{self, Listed, Plan, ScheduleChange};
use clap::{Args, Subcommand};
use cluster::error::Result;
use cluster::units::TimeSpan;
use fs_client::bookmark::{format_time, parse_time};
use metadata::wire::history::Bookmark;
use serde_json::json;

use super::history::{Common, commit_mount, describe_schedule};
use super::watch;
use crate::args::Globals;
use crate::exit::Exit;
use crate::output::{Table, say, say_all, tell};
use crate::progress::{Consent, on_terminal};
use crate::target::Target;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs snapshot create /mnt/globalfs v1
  ls /mnt/globalfs/eu/app/.snapshots/v1             every directory has .snapshots
  globalfs mount /mnt/old -o snapshot=/eu/app@v1
  globalfs snapshot schedule /mnt/globalfs --keep hourly=24,daily=30

A snapshot is one consistent state of the whole volume, in all regions.")]
pub struct SnapshotArgs {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Take a snapshot of the volume
    #[command(after_help = "Examples:
  globalfs snapshot create /mnt/globalfs before-upgrade --expires 7d
  globalfs snapshot create /mnt/globalfs rescued --at 2027-01-05T11:59:00Z

The first snapshot switches history on. Exit code 9 if the name is taken.")]
    Create {
        /// A path in a mount, whose writes are committed first, or an absolute path in the volume
        path: PathBuf,
        /// The snapshot's name
        name: String,
        /// Keep the state of this time or age in the history window, instead of the present
        #[arg(long, value_name = "TIME", value_parser = parse_time)]
        at: Option<u32>,
        /// Delete the snapshot after this time, such as 12h, 2w or 6mo
        #[arg(long, value_name = "TIME")]
        expires: Option<TimeSpan>,
    },
    /// List the snapshots, the oldest first
    #[command(after_help = "Examples:
  globalfs snapshot list /mnt/globalfs --json | jq -r '.snapshots[].name'")]
    List {
        /// A path in a mount, or an absolute path in the volume
        #[arg(default_value = "/")]
        path: PathBuf,
    },
    /// List what has changed below a path between two states
    #[command(after_help = "Examples:
  globalfs snapshot diff /mnt/globalfs/eu/app v1 v2
  globalfs snapshot diff /mnt/globalfs/eu/app @2027-01-05T11:59:00Z      up to the present")]
    Diff {
        /// A path in a mount, or an absolute path in the volume
        path: PathBuf,
        /// The earlier state: a snapshot, or @ and a time in the history window
        #[arg(value_parser = parse_state)]
        from: Bookmark,
        /// The later state [default: the present]
        #[arg(value_parser = parse_state)]
        to: Option<Bookmark>,
    },
    /// Delete a snapshot, and free the space that only it holds
    #[command(after_help = "Examples:
  globalfs snapshot delete /mnt/globalfs v1")]
    Delete {
        /// A path in a mount, or an absolute path in the volume
        path: PathBuf,
        /// The snapshot's name
        name: String,
    },
    /// Show or change which snapshots the cluster takes by itself
    #[command(after_help = "Examples:
  globalfs snapshot schedule /mnt/globalfs --keep hourly=24,daily=30,weekly=8
  globalfs snapshot schedule /mnt/globalfs --off      the existing snapshots stay

The schedule is the whole volume's, whichever path is given. On a terminal the command asks before it reduces it.")]
    Schedule {
        /// A path in a mount, or an absolute path in the volume
        path: PathBuf,
        /// How many hourly, daily and weekly snapshots to keep; a period that is not named stays, and 0 ends it. monthly=N
        /// keeps at least the weekly ones of N months
        #[arg(long, value_name = "PERIOD=N,...", value_parser = snapshots::parse_schedule)]
        keep: Option<ScheduleChange>,
        /// Take no more snapshots
        #[arg(long, conflicts_with = "keep")]
        off: bool,
        #[command(flatten)]
        consent: Consent,
    },
}

/// Runs a subcommand, and prints its result.
pub fn run(globals: &Globals, args: &SnapshotArgs) -> Result<Exit> {
    let (Action::Create { path, .. }
    | Action::List { path }
    | Action::Diff { path, .. }
    | Action::Delete { path, .. }
    | Action::Schedule { path, .. }) = &args.action;

    // A command that uses the present state must include the mount's buffered writes, so those are committed first.
    let needs_present = matches!(args.action, Action::Create { .. } | Action::Diff { to: None, .. });
    let is_in_mount = needs_present && commit_mount(path)?.is_some();

    let progress = on_terminal(!args.common.json);
    let target = Target::find(globals, path)?;
    if !matches!(args.action, Action::List { .. } | Action::Diff { .. }) {
        fs_client::connect::refuse_tenant(&target.cluster)?;
    }

    args.common.with_target(&target, async |client, cluster| {
        let (object, text) = match &args.action {
            Action::Create { name, at, expires, .. } => {
                let plan = Plan {
                    name,
                    at: *at,
                    lifetime: expires.map(|span| span.0),
                };
                // `silent` names the groups that did not answer.
                let silent = snapshots::create(client, cluster, &plan, &progress).await?;
                // The mount must know the snapshot, because the user's next command may look into `.snapshots`.
                if is_in_mount
                    && silent.is_empty()
                    && let Ok(token) = client.clock_token().await
                {
                    let _ = daemons::mount::sync::await_token(path, &token);
                }
                for group in &silent {
                    tell!("globalfs: group {group} did not answer, so its part of the snapshot uses its own clock");
                }
                let seconds = expires.map(|span| span.0.as_secs());
                (
                    json!({ "schema": 1, "name": name, "unreachable_groups": silent, "expires_in_seconds": seconds }),
                    format!(
                        "took snapshot {name}\n{}",
                        expires.map(describe_expiry).unwrap_or_default()
                    ),
                )
            }
            Action::List { .. } => {
                let all = snapshots::list(client).await?;
                (json!({ "schema": 1, "snapshots": all }), table(&all))
            }
            Action::Diff { from, to, .. } => {
                let all = changes::diff(client, cluster, &target.path, (from, to.as_ref()), &progress).await?;
                let listed: Vec<_> = all.iter().map(watch::as_json).collect();
                (json!({ "schema": 1, "changes": listed }), watch::lines(&all))
            }
            Action::Delete { name, .. } => {
                snapshots::delete(client, name).await?;
                (
                    json!({ "schema": 1, "name": name }),
                    format!("deleted snapshot {name}\n"),
                )
            }
            Action::Schedule { keep, off, consent, .. } => {
                if let Some(schedule) = keep.or(off.then_some(ScheduleChange::OFF)) {
                    snapshots::schedule(client, cluster, schedule, &consent.progress(false)).await?;
                }
                let report = admin::history::status(client, cluster).await?;
                (
                    json!({ "schema": 1, "schedule": report.schedule }),
                    describe_schedule(&report) + "\n",
                )
            }
        };
        if args.common.json {
            say!("{object}")
        } else {
            say_all(&text)
        }
        Ok(())
    })
}

// Parses `@TIME`, or else the name of a snapshot.
fn parse_state(text: &str) -> std::result::Result<Bookmark, String> {
    if text.starts_with('@') {
        parse_time(text).map(Bookmark::Second)
    } else {
        Ok(Bookmark::Snapshot(text.into()))
    }
}

/// With the date, so that whoever has meant months by `6m` notices.
fn describe_expiry(lifetime: TimeSpan) -> String {
    let end = SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .saturating_add(lifetime.0);
    let end = format_time(end.as_nanos().try_into().unwrap_or(i64::MAX));
    format!("it expires in {lifetime}, at about {end}\n")
}

fn table(all: &[Listed]) -> String {
    if all.is_empty() {
        return "no snapshots\n".into();
    }
    let mut table = Table::new(["NAME", "TIME", "KEPT"]);
    for snapshot in all {
        let kept = match (snapshot.expires_in_seconds, snapshot.schedule) {
            (Some(seconds), _) => format!("for another {}", TimeSpan(Duration::from_secs(seconds))),
            (None, Some(period)) => format!("by the {period} schedule"),
            (None, None) => "until deleted".into(),
        };
        table.row(vec![snapshot.name.clone(), snapshot.time.clone(), kept]);
    }
    table.render()
}
