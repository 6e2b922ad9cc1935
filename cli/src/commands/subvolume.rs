//! `globalfs subvolume`: manages subvolumes, which are directory trees with their own totals and quotas.
//!
//! This file also has `run_on` and its wrappers, with which several commands work on a path in the volume. A command
//! has a client of its own, so it exchanges clock tokens with the path's mount: before the work, to see the mount's
//! writes, and after it, so that the mount sees the result.

use std::path::{Path, PathBuf};
use std::time::Duration;

use admin::access::keys;
use admin::subvolume::quota::{Limit, QuotaChange};
use admin::subvolume::{self, Listed};
use clap::{Args, Subcommand};
use cluster::config::Cluster;
use cluster::error::Result;
use cluster::text::plain;
use fs_client::Client;
use fs_client::connect::{client_failure, refuse_tenant};
use indicatif::HumanBytes;
use metadata::wire::subvolume::Quota;
use serde_json::{Value, json};

use super::history::{Common, commit_mount};
use crate::args::Globals;
use crate::exit::Exit;
use crate::output::{Table, say, say_all, tell};
use crate::progress::Consent;
use crate::target::Target;

/// How long a command waits until its client sees all that the mount has seen. The wait is limited, because the mount
/// may have seen a region that is now cut off, and that the command does not need.
const CATCH_UP: Duration = Duration::from_secs(5);

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs subvolume create /mnt/globalfs/eu/team --bytes 1TiB
  df -h /mnt/globalfs/eu/team

Renames and hard links do not cross a subvolume's border.")]
pub struct SubvolumeArgs {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create an empty subvolume
    #[command(after_help = "Examples:
  globalfs subvolume create /mnt/globalfs/eu/team --bytes 1TiB --inodes 5000000
  globalfs subvolume create /mnt/globalfs/eu/patients --encrypt

Exit code 9 if the path exists. `globalfs clone --subvolume` converts a directory.")]
    Create {
        /// The new directory, in a mount or as an absolute path in the volume
        path: PathBuf,
        #[command(flatten)]
        limits: Limits,
        /// Encrypt its files' contents, which are then lost without tls/content.keys
        #[arg(long)]
        encrypt: bool,
        /// For the first --encrypt: confirm that the key file has a copy away from the nodes and buckets
        #[arg(long, requires = "encrypt")]
        key_saved: bool,
    },
    /// Encrypt a subvolume's new contents with a new key; nothing is rewritten
    #[command(after_help = "Examples:
  globalfs subvolume rekey /mnt/globalfs/eu/team

Running mounts switch over within 30 s. `globalfs key` rotates the master key.")]
    Rekey {
        /// Its root, in a mount or as an absolute path in the volume
        path: PathBuf,
    },
    /// List all subvolumes with their usage and limits
    #[command(after_help = "Examples:
  globalfs subvolume list /mnt/globalfs --json | jq -r '.subvolumes[].path'")]
    List {
        /// A path in a mount, or an absolute path in the volume
        #[arg(default_value = "/")]
        path: PathBuf,
    },
    /// Delete a subvolume
    #[command(after_help = "Examples:
  globalfs subvolume delete /mnt/globalfs/eu/team --recursive

It says what goes, and on a terminal asks first. Exit code 9 if it is not empty and --recursive is not given.")]
    Delete {
        /// Its root, in a mount or as an absolute path in the volume
        path: PathBuf,
        /// Delete its files too
        #[arg(long)]
        recursive: bool,
        #[command(flatten)]
        consent: Consent,
    },
}

/// The options that give a quota.
#[derive(Debug, Args)]
pub struct Limits {
    /// The most allocated bytes, or `none`
    #[arg(long, value_name = "SIZE", value_parser = Limit::parse_bytes)]
    bytes: Option<Limit>,
    /// The most files, directories and other inodes, or `none`
    #[arg(long, value_name = "N", value_parser = Limit::parse_inodes)]
    inodes: Option<Limit>,
}

impl Limits {
    /// The limits that were given.
    pub fn change(&self) -> QuotaChange {
        QuotaChange {
            bytes: self.bytes,
            inodes: self.inodes,
        }
    }
}

/// Runs a subcommand, and prints its result.
pub fn run(globals: &Globals, args: &SubvolumeArgs) -> Result<Exit> {
    let (Action::Create { path, .. } | Action::List { path } | Action::Rekey { path } | Action::Delete { path, .. }) =
        &args.action;
    // As for rmdir(2), `link/` does not stand for the directory that is to go.
    let path = if matches!(args.action, Action::Delete { .. }) {
        path.components().as_path()
    } else {
        path
    };
    run_at(globals, &args.common, path, async |client, cluster, path| {
        match &args.action {
            Action::Rekey { .. } => {
                // `rekey` returns the nodes that have not confirmed the new key, and `confirmed` fails if there are any.
                super::tenant::confirmed(&keys::rekey(client, cluster, path).await?)?;
                Ok((json!({ "path": path }), format!("{} has a new key\n", plain(path))))
            }
            Action::Create {
                limits,
                encrypt,
                key_saved,
                ..
            } => {
                if *encrypt {
                    keys::ensure_active(client, cluster, *key_saved).await?;
                    tell!(
                        "globalfs: keep a copy of {} safe: encrypted files are lost without it",
                        cluster.key_file().display()
                    );
                }
                let made = subvolume::create(client, path, limits.change().apply(Quota::default()), *encrypt).await?;
                Ok((json!(made), format!("created subvolume {}\n", plain(path))))
            }
            Action::List { .. } => {
                let (all, silent) = subvolume::list(client, cluster).await?;
                for group in &silent {
                    tell!("globalfs: group {group} did not answer, so its subvolumes and files are left out");
                }
                Ok((json!({ "subvolumes": all, "unreachable_groups": silent }), table(&all)))
            }
            Action::Delete { recursive, consent, .. } => {
                let progress = consent.progress(!args.common.json);
                subvolume::delete(client, path, *recursive, &progress).await?;
                let report = json!({ "path": path, "ended_promises": progress.ended_promises() });
                Ok((report, format!("deleted subvolume {}\n", plain(path))))
            }
        }
    })
}

/// As [`run_as_anybody_at`], for a command that tenants may not use.
pub fn run_at(
    globals: &Globals,
    common: &Common,
    path: &Path,
    work: impl AsyncFnOnce(&Client, &Cluster, &str) -> Result<(Value, String)>,
) -> Result<Exit> {
    run_as_anybody_at(globals, common, path, async |client, cluster, path| {
        refuse_tenant(cluster)?;
        work(client, cluster, path).await
    })
}

/// Runs `work` on a path in the volume, and prints its JSON or its text. If `path` is in a mount, the work sees all that
/// the mount has done, and the mount sees the result.
pub fn run_as_anybody_at(
    globals: &Globals,
    common: &Common,
    path: &Path,
    work: impl AsyncFnOnce(&Client, &Cluster, &str) -> Result<(Value, String)>,
) -> Result<Exit> {
    run_on(common, &Target::find(globals, path)?, work)
}

/// As [`run_as_anybody_at`], for a path that has been resolved.
pub fn run_on(
    common: &Common,
    target: &Target,
    work: impl AsyncFnOnce(&Client, &Cluster, &str) -> Result<(Value, String)>,
) -> Result<Exit> {
    let mount = target.mount.clone();
    let token = mount.as_deref().map(commit_mount).transpose()?.flatten();
    common.with_target(target, async |client, cluster| {
        // If the wait fails or exceeds `CATCH_UP`, the work is done anyway, and the mount is not made to wait for it.
        let is_caught_up = match &token {
            Some(token) => matches!(
                tokio::time::timeout(CATCH_UP, client.await_token(token)).await,
                Ok(Ok(()))
            ),
            None => false,
        };

        let (mut object, text) = work(client, cluster, &target.path).await?;
        if let Some(mount) = mount.filter(|_| is_caught_up) {
            daemons::mount::sync::await_token(&mount, &client.clock_token().await.map_err(client_failure)?)?;
        }

        object["schema"] = 1.into();
        if common.json {
            say!("{object}")
        } else {
            say_all(&text)
        }
        Ok(())
    })
}

/// Subvolumes with their usage and limits.
pub fn table(all: &[Listed]) -> String {
    if all.is_empty() {
        return "no subvolumes\n".into();
    }
    let mut table =
        Table::new(["PATH", "ID", "BYTES", "LIMIT", "INODES", "LIMIT", "ENCRYPTED"]).right(&[1, 2, 3, 4, 5]);
    for one in all {
        table.row(vec![
            one.path
                .as_deref()
                .map_or("unknown".into(), |path| plain(path).to_string()),
            one.id.to_string(),
            HumanBytes(one.bytes).to_string(),
            one.bytes_limit
                .map_or("none".into(), |limit| HumanBytes(limit).to_string()),
            one.inodes.to_string(),
            one.inodes_limit.map_or("none".into(), |limit| limit.to_string()),
            if one.encrypted { "yes" } else { "no" }.into(),
        ]);
    }
    table.render()
}
