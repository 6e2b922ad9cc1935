//! `globalfs setup`: makes this machine the first server of a new cluster, or of one that is restored from its buckets.

use std::path::{Path, PathBuf};

use admin::backup::Plan;
use clap::Args;
use cluster::config::Cluster;
use cluster::error::Result;
use cluster::process;
use cluster::progress::Progress;
use setup::found;
use setup::recovery::Recovery;

use super::site::SiteArgs;
use crate::exit::Exit;
use crate::progress::Consent;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs setup --region us --bucket s3://data-us --keys us.keys
  globalfs setup --region us --bucket /srv/bucket --dir us-1 --foreground     without systemd
  globalfs setup --restore recovery                                           after all servers were lost

It checks the bucket, the clock and the port before it changes anything, and can be repeated. History and the backup \
are on when it returns. Further machines come with `globalfs token` and `globalfs join`.")]
pub struct SetupArgs {
    #[command(flatten)]
    pub site: SiteArgs,
    /// Encrypt all file contents
    #[arg(long)]
    encrypt: bool,
    /// A file with `[limits]` and `[timeouts]` for all machines, as in cluster.toml
    #[arg(long, value_name = "FILE")]
    settings: Option<PathBuf>,
    /// Bring a lost cluster back from its buckets, with this recovery file
    #[arg(long, value_name = "FILE", conflicts_with_all = ["encrypt", "settings"])]
    restore: Option<PathBuf>,
    /// The keys of a bucket, if they are newer than the recovery file
    #[arg(long, value_name = "REGION=FILE", requires = "restore", value_parser = region_and_file)]
    keys_of: Vec<(String, PathBuf)>,
    /// Restore even if updates, keys, blobs or whole buckets are missing
    #[arg(long, requires = "restore")]
    accept_loss: bool,
    #[command(flatten)]
    consent: Consent,
}

/// Parses a value of `--keys-of`.
fn region_and_file(text: &str) -> std::result::Result<(String, PathBuf), &'static str> {
    text.split_once('=')
        .map(|(region, file)| (region.into(), file.into()))
        .ok_or("expected REGION=FILE, such as eu=eu.keys")
}

/// Sets the first server up unless that is done, and starts it.
pub fn run(args: &SetupArgs) -> Result<Exit> {
    // Checks that a server (`true`) can be started here. The *site* describes this machine: its directory, region,
    // address and bucket.
    let launch = args.site.launch(true)?;
    let site = args.site.site();
    // Handles an `--address` that differs from the saved one. A restore may not move an existing server.
    setup::new_address::learn(&site, args.restore.is_none())?;

    let progress = args.consent.strict_progress(!args.site.output.json);
    // `repeated` returns the cluster if this machine is set up already, and `found` founds a new one.
    let cluster = match (
        found::repeated(&site, args.restore.is_some(), &progress)?,
        &args.restore,
    ) {
        (Some(cluster), _) => cluster,
        (None, Some(file)) => restore(args, file, &progress)?,
        (None, None) => process::runtime()?.block_on(found::found(&site, args.settings.as_deref(), args.encrypt))?,
    };
    // `false`: a mount that this machine has already is not replaced.
    args.site.start(&launch, cluster, false)
}

/// Restores a lost cluster with the recovery file `file`, and prints what was restored.
fn restore(args: &SetupArgs, file: &Path, progress: &Progress) -> Result<Cluster> {
    let mut recovery = Recovery::load(file)?;
    args.keys_of
        .iter()
        .try_for_each(|(region, keys)| recovery.supply_keys(region, keys))?;

    let site = args.site.site();
    recovery.replace_bucket(&site)?;

    let plan = Plan {
        keys: None,
        scratch: Some(site.home.0.clone()),
        is_one_moment: false,
        is_cancelled: Default::default(),
    };
    let (cluster, findings) = super::backup::until_signal(
        &plan,
        found::restore(&site, &recovery, &plan, args.accept_loss, progress),
    )?;
    progress.notice(super::backup::table(&findings, "was restored").trim_end());
    Ok(cluster)
}
