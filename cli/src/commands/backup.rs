//! `globalfs backup`: switches the backup of the metadata on and off, and verifies or restores it.
//!
//! `on`, `off` and `status` talk to a running cluster. `verify` and `restore` read the buckets, and need no nodes.

use std::path::PathBuf;
use std::sync::atomic::Ordering;

use admin::backup::{self, Findings, Plan, Report, Restored};
use clap::{Args, Subcommand};
use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::process;
use indicatif::HumanBytes;
use serde_json::{Value, json};

use super::history::Common;
use crate::args::Globals;
use crate::exit::Exit;
use crate::find;
use crate::output::{Table, red, say, say_all, tell, yellow};
use crate::progress::on_terminal;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs backup on /mnt/globalfs --key-saved
  globalfs backup status /mnt/globalfs
  globalfs backup verify --config cluster.toml
  globalfs backup restore --config cluster.toml --keys content.keys --yes

If all nodes are lost, the buckets and the key file bring the cluster back, without about its last 10 seconds.")]
pub struct BackupArgs {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Have the nodes write their metadata into the buckets, continuously and encrypted
    #[command(after_help = "Examples:
  globalfs backup on /mnt/globalfs                  says which file to save
  globalfs backup on /mnt/globalfs --key-saved

This switches history on too, and waits until the backup can be restored.")]
    On {
        /// A path in a mount, or an absolute path in the volume
        #[arg(default_value = "/")]
        path: PathBuf,
        /// Confirm that tls/content.keys has a copy away from the nodes and buckets
        #[arg(long)]
        key_saved: bool,
    },
    /// End the backup, and delete it from the buckets
    #[command(after_help = "Examples:
  globalfs backup off /mnt/globalfs --yes")]
    Off {
        /// A path in a mount, or an absolute path in the volume
        #[arg(default_value = "/")]
        path: PathBuf,
        /// Confirm that the backup is to be deleted
        #[arg(long, required = true)]
        yes: bool,
    },
    /// Show the backup's age, and what holds it up
    #[command(after_help = "Examples:
  globalfs backup status /mnt/globalfs --json | jq .age_seconds

Exit code 5 if the backup is off, behind, or cannot be written somewhere.")]
    Status {
        /// A path in a mount, or an absolute path in the volume
        #[arg(default_value = "/")]
        path: PathBuf,
    },
    /// Build and check all that a restore would bring back, without changing anything
    #[command(after_help = "Examples:
  globalfs backup verify --config cluster.toml --keys /safe/content.keys
  globalfs backup verify --recovery /safe/recovery

It needs only the buckets, the key file, and the keys of imported buckets. Exit code 5 if a restore would lose more \
than the last seconds, an object is damaged, or imported files cannot be read from their source.")]
    Verify {
        #[command(flatten)]
        source: Source,
        /// Use only this saved recovery file of `globalfs setup`; on a server, `doctor` then counts it as saved
        #[arg(long, value_name = "FILE", conflicts_with = "keys")]
        recovery: Option<PathBuf>,
    },
    /// Replace a lost cluster by the state of its backup
    #[command(after_help = "Examples:
  globalfs backup restore --config cluster.toml --keys /safe/content.keys --yes

This gives the buckets to a new cluster with new certificates, and edits cluster.toml. Then found its nodes on empty \
disks. Without --yes it only verifies. After an interruption, run it again. Exit code 9 if the old cluster still runs.

To bring back a file or directory in a running cluster, see `globalfs restore`.")]
    Restore {
        #[command(flatten)]
        source: Source,
        /// Do it
        #[arg(long)]
        yes: bool,
        /// Restore even if updates, keys, blobs or whole buckets are missing
        #[arg(long, requires = "yes")]
        accept_loss: bool,
    },
}

#[derive(Debug, Args)]
struct Source {
    /// The key file [default: content.keys beside the certificates]
    #[arg(long, value_name = "FILE")]
    keys: Option<PathBuf>,
    /// A directory with room for the metadata of all groups [default: $TMPDIR or /tmp]
    #[arg(long, value_name = "DIR")]
    scratch: Option<PathBuf>,
    /// If one group's backup ends early, take all groups back to that time, and discard their later updates
    #[arg(long)]
    one_moment: bool,
}

/// Runs a subcommand, and prints its result.
pub fn run(globals: &Globals, args: &BackupArgs) -> Result<Exit> {
    let (json, progress) = (args.common.json, on_terminal(!args.common.json));
    match &args.action {
        Action::On { path, .. } | Action::Off { path, .. } | Action::Status { path } => {
            let mut is_well = true;
            args.common.with_client(globals, path, async |client, cluster| {
                match args.action {
                    Action::On { key_saved, .. } => backup::switch_on(client, cluster, key_saved, &progress).await?,
                    Action::Off { .. } => {
                        setup::await_history_and_rule(client, cluster).await?;
                        backup::switch_off(client, cluster, &progress).await?;
                    }
                    _ => {}
                }
                let report = backup::status(client, cluster).await?;
                is_well = report.on && report.restorable_to.is_some() && report.problems.is_empty();
                print(json, json!(report), &describe(&report));
                Ok(())
            })?;
            Ok(if is_well || !matches!(args.action, Action::Status { .. }) {
                Exit::Done
            } else {
                Exit::Problems
            })
        }
        Action::Verify { source, .. } | Action::Restore { source, yes: false, .. } => {
            let findings = if let Action::Verify {
                recovery: Some(saved), ..
            } = &args.action
            {
                let running = find::current(globals).ok().map(|(cluster, _)| cluster);
                let plan = source.plan();
                until_signal(
                    &plan,
                    setup::recovery::verify(saved, running.as_ref(), &plan, &progress),
                )?
            } else {
                source.read(globals, async |file, plan| backup::verify(file, plan, &progress).await)?
            };
            print(json, json!(findings), &table(&findings, "can be restored"));
            if matches!(args.action, Action::Restore { .. }) {
                tell!("nothing was changed; with --yes the buckets go to a new cluster that begins with this state");
            }
            Ok(if findings.losses.is_empty() && findings.damage.is_empty() {
                Exit::Done
            } else {
                Exit::Problems
            })
        }
        Action::Restore {
            source, accept_loss, ..
        } => {
            let done = source.read(globals, async |file, plan| {
                backup::restore(file, plan, *accept_loss, &progress).await
            })?;
            print(
                json,
                json!(done.findings),
                &(table(&done.findings, "was restored") + &next_steps(&done)),
            );
            Ok(Exit::Done)
        }
    }
}

impl Source {
    /// Runs `work` on the backup.
    fn read<T>(&self, globals: &Globals, work: impl AsyncFnOnce(&Cluster, &Plan) -> Result<T>) -> Result<T> {
        let file = find::cluster(globals.config.as_deref(), None)?;
        let plan = self.plan();
        until_signal(&plan, work(&file, &plan))
    }

    fn plan(&self) -> Plan {
        Plan {
            keys: self.keys.clone(),
            scratch: self.scratch.clone(),
            is_one_moment: self.one_moment,
            is_cancelled: Default::default(),
        }
    }
}

/// Runs `work` until it ends or a signal arrives. A signal makes this return an error instead of ending the process, so
/// that the work's temporary files are removed.
pub(super) fn until_signal<T>(plan: &Plan, work: impl Future<Output = Result<T>>) -> Result<T> {
    let interrupted = || Failure::new(ErrorKind::Interrupted, "interrupted: run the command again");
    let done = process::runtime()?.block_on(async {
        let mut signals = process::signals()?;
        // Steps that compute for long without yielding cannot be ended by `select!`. They check this flag instead.
        let is_cancelled = plan.is_cancelled.clone();
        let signal = tokio::spawn(async move {
            signals.recv().await;
            is_cancelled.store(true, Ordering::Relaxed);
        });
        tokio::select! {
            done = work => done,
            _ = signal => Err(interrupted()),
        }
    });

    // A step that has seen the flag fails with an error of its own, but the cause is the signal.
    done.map_err(|failure| {
        if plan.is_cancelled.load(Ordering::Relaxed) {
            interrupted()
        } else {
            failure
        }
    })
}

fn print(json: bool, mut object: Value, text: &str) {
    object["schema"] = 1.into();
    if json { say!("{object}") } else { say_all(text) }
}

fn describe(report: &Report) -> String {
    let mut text = match (&report.restorable_to, report.age_seconds) {
        _ if !report.on => "the backup is off: see `globalfs backup on`\n".to_owned(),
        (Some(time), Some(age)) => format!("the backup is on: a restore reaches at least {time}, {age} s ago\n"),
        (Some(time), None) => format!("the backup is on: a restore reaches at least {time}\n"),
        (None, _) => "the backup is on, but cannot be restored yet\n".to_owned(),
    };
    text.extend(report.key.iter().map(|key| format!("key: {key}\n")));
    text.extend(
        report
            .waiting_for
            .iter()
            .map(|group| yellow(&format!("group {group} has no backup yet\n"))),
    );
    text.extend(report.problems.iter().map(|problem| red(&format!("{problem}\n"))));
    text
}

// Describes the state in the backup. `verb` completes the last line: "can be restored" or "was restored".
pub(super) fn table(findings: &Findings, verb: &str) -> String {
    let mut table = Table::new(["GROUP", "INODES", "BYTES", "AS OF"]).right(&[1, 2]);
    for group in &findings.groups {
        let (bytes, time) = (
            HumanBytes(group.bytes).to_string(),
            group.time.clone().unwrap_or_default(),
        );
        table.row(vec![group.group.clone(), group.inodes.to_string(), bytes, time]);
    }
    let mut text = table.render();

    for (region, count) in &findings.queued_copies {
        text += &yellow(&format!(
            "the bucket of {region} lacks {count} blobs, which a restored cluster copies from others\n"
        ));
    }
    // A source is a bucket outside the cluster whose objects were imported as files, without copying them.
    for (source, bytes) in &findings.needed_sources {
        let size = cluster::units::ByteSize(*bytes);
        text += &yellow(&format!(
            "{size} of imported files still need source {source}: see `globalfs source list`\n"
        ));
    }
    text.extend(findings.damage.iter().map(|damage| yellow(&format!("{damage}\n"))));
    text.extend(findings.losses.iter().map(|loss| red(&format!("{loss}\n"))));
    if let Some(name) = &findings.common_snapshot {
        text += &format!("the snapshot {name} has the last state of all groups; delete it once nothing is missed\n");
    }

    let time = findings.time.as_deref().unwrap_or("an unknown time");
    let losses = if findings.losses.is_empty() {
        ""
    } else {
        ", with these losses"
    };
    text + &format!(
        "snapshots: {}\nthe state of {time} {verb}{losses}\n",
        findings.snapshots
    )
}

// What the operator must do after a restore to start the new cluster.
fn next_steps(
    Restored {
        cluster,
        old_tls,
        tenants,
        ..
    }: &Restored,
) -> String {
    let (file, name) = (cluster.file.display(), &cluster.nodes[0].name);
    let old = old_tls
        .iter()
        .map(|old| format!("; the old ones are in {}", old.display()))
        .collect::<String>();
    let mut text = format!(
        "the new certificates are in {}{old}\n\
         keep a copy of that directory and the edited {file} away from the nodes and buckets\n\
         next, give each machine its new certificate and that file, and the nodes content.keys too\n\
         start each node on an empty data directory: globalfs node --config {file} --name {name} --found\n\
         once the nodes run: globalfs place apply --config {file}\n",
        cluster.tls.display()
    );
    for cache in &cluster.caches {
        text += &format!(
            "start the cache node at {}: globalfs cache --config {file} --name {}\n",
            cache.address, cache.name
        );
    }
    for tenant in tenants {
        text += &format!("let the machines of {tenant} join again: globalfs tenant token {tenant} --config {file}\n");
    }
    text
}
