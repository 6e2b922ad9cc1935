//! `globalfs copy`: copies trees between local directories, the volume and *foreign buckets*, which are object stores
//! that do not belong to the cluster.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bulk_copy::{Filter, Location, OnAction, Options, Pattern, Plan, Report};
use clap::builder::{StringValueParser, TypedValueParser};
use clap::parser::ValueSource;
use clap::{Arg, Args, Command};
use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use cluster::units::ByteSize;
use datastore::BucketConfig;
use fs_client::connect::topology;
use fs_fuse::mounts;
use indicatif::HumanBytes;
use serde_json::json;

use crate::args::Globals;
use crate::exit::Exit;
use crate::find;
use crate::output::{say, tell};
use crate::progress::Consent;

// A heading in `--help`.
const BUCKETS: &str = "Options for foreign buckets";
const MEMORY_MIN: ByteSize = ByteSize(64 << 20);

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs copy --region eu /data/images globalfs:/eu/images
  globalfs copy --region eu s3://old/logs globalfs:/eu/logs --exclude '*.tmp'
  globalfs copy --region eu globalfs:/eu/results gs://out/results --delete --dry-run
  globalfs copy --region eu globalfs:/eu/db/.snapshots/nightly /backup/db
  globalfs copy --region eu globalfs:/eu/lake s3://lake/set --keys writer.keys

The entries of a directory go into the target, with or without a slash at its end. Each file appears whole, and a \
repeated run skips those of equal size and time. If some paths fail, the exit code is 6.

A copy into an imported folder sends back what is new or changed here. It never overwrites an object that has changed \
there since the last import, and refuses --delete.")]
pub struct CopyArgs {
    /// A local path, globalfs:/PATH, or s3://, gs:// or az://BUCKET/PREFIX
    source: OsString,
    /// Likewise; it is created if it is missing
    target: OsString,
    /// The region of this machine
    #[arg(long, env = "GLOBALFS_REGION", hide_env_values = true)]
    region: Option<String>,
    /// At the end, unless anything has failed, delete from the target what the source lacks
    #[arg(long)]
    delete: bool,
    #[command(flatten)]
    consent: Consent,
    /// Print the changes instead of making them
    #[arg(long, short = 'n')]
    dry_run: bool,
    /// Neither copy nor delete what matches; a pattern with a slash means a path from the top
    #[arg(long, value_name = "PATTERN")]
    exclude: Vec<Pattern>,
    /// Copy and delete only the files that match, or are below a directory that does
    #[arg(long, value_name = "PATTERN")]
    include: Vec<Pattern>,
    /// Print each change
    #[arg(long, short)]
    verbose: bool,
    /// Print the totals as one line of JSON, after a line for each change with --verbose or --dry-run
    #[arg(long)]
    json: bool,
    /// Most files at once
    #[arg(long, value_name = "N", default_value_t = 1024, value_parser = clap::value_parser!(u16).range(1..=4096))]
    parallel: u16,
    /// Memory for file contents
    #[arg(long, value_name = "SIZE", default_value = "1GiB", value_parser = memory)]
    memory: ByteSize,
    /// Name of the client certificate to use [default: a joined machine's, else the region's]
    #[arg(long, value_name = "NAME", env = "GLOBALFS_IDENTITY", hide_env_values = true)]
    identity: Option<String>,
    // The URL, and whether it came from the command line or the environment.
    /// The server, unless it is the cloud's own; the variable applies only to s3://
    #[arg(long, value_name = "URL", env = "AWS_ENDPOINT_URL", hide_env_values = true, help_heading = BUCKETS)]
    #[arg(value_parser = WithSource)]
    endpoint: Option<(String, ValueSource)>,
    /// The cloud's name of the region, if the server does not tell it
    #[arg(long, value_name = "NAME", help_heading = BUCKETS)]
    bucket_region: Option<String>,
    /// Whether S3 requests name the bucket in their path, or else in the host [default: true for most endpoints]
    #[arg(long, value_name = "BOOL", help_heading = BUCKETS)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    path_style: Option<bool>,
    /// A file such as ~/.aws/credentials [default: the environment]
    #[arg(long, visible_alias = "keys", value_name = "FILE", help_heading = BUCKETS)]
    credentials_file: Option<PathBuf>,
    /// The section of that file
    #[arg(long, value_name = "NAME", requires = "credentials_file", help_heading = BUCKETS)]
    profile: Option<String>,
    /// Send no credentials, for a public bucket
    #[arg(long, conflicts_with = "credentials_file", help_heading = BUCKETS)]
    anonymous: bool,
    /// Skip an object of equal size that is newer than its file, for credentials that may list but not read
    #[arg(long, help_heading = BUCKETS)]
    trust_upload_times: bool,
}

/// Parses the memory of a command that moves much data.
pub fn memory(text: &str) -> std::result::Result<ByteSize, String> {
    let size = text.parse::<ByteSize>().map_err(|error| error.to_string())?;
    if (MEMORY_MIN.0..=1 << 40).contains(&size.0) {
        Ok(size)
    } else {
        Err(format!("give {MEMORY_MIN} to 1TiB"))
    }
}

/// Copies, and prints the totals.
pub fn run(globals: &Globals, args: CopyArgs) -> Result<Exit> {
    let (source, target) = (Location::parse(&args.source)?, Location::parse(&args.target)?);
    let (cluster, region) = if source.is_in_volume() || target.is_in_volume() {
        let (cluster, region) = find::current(globals)?;
        for (_, path) in [(&source, &args.source), (&target, &args.target)]
            .iter()
            .filter(|(end, _)| end.is_local())
        {
            refuse_own_mount(&cluster, path)?;
        }
        (Some(cluster), args.region.or(region))
    } else {
        // The copy needs no cluster. If there is one, it is passed on so that its buckets are protected.
        (protected_cluster(globals, &source, &args.source, &target)?, None)
    };
    // Only the topology tells which folders are imported, and so must not be overwritten blindly.
    let cluster = match cluster {
        Some(cluster) if cluster.is_topology_unknown && target.is_in_bucket() => {
            Some(topology::required(&Cluster::load(&cluster.file)?)?)
        }
        cluster => cluster,
    };

    let CopyArgs {
        delete,
        dry_run,
        parallel,
        json,
        endpoint,
        credentials_file,
        profile,
        anonymous,
        identity,
        ..
    } = args;
    let (endpoint, endpoint_source) = endpoint.unzip();
    let buckets = BucketConfig {
        endpoint,
        region: args.bucket_region,
        path_style: args.path_style,
        credentials_file,
        profile,
        anonymous,
        allow_http: true,
        ..BucketConfig::default()
    };

    let (progress, filter) = (
        args.consent.progress(!json),
        Filter {
            include: args.include,
            exclude: args.exclude,
        },
    );
    let on_action = (args.verbose || dry_run).then(|| printer(progress.clone(), json));
    let options = Options {
        filter,
        delete,
        dry_run,
        parallel,
        memory: args.memory.0,
        on_action,
    };
    // `AWS_ENDPOINT_URL` names an S3 server, which must not get the data and tokens of other clouds.
    let is_endpoint_only_for_s3 = endpoint_source == Some(ValueSource::EnvVariable);
    let plan = Plan {
        source,
        target,
        cluster,
        region,
        identity,
        buckets,
        is_endpoint_only_for_s3,
        trusts_upload_times: args.trust_upload_times,
        options,
    };

    let report = bulk_copy::run(&plan, &progress)?;
    print(&report, dry_run, json);
    if report.conflicts > 0 && report.conflicts == report.failed && !report.interrupted {
        tell!("globalfs: some files were not sent; resolve their conflicts, and repeat the command");
        return Ok(Exit::Partly);
    }
    let (exit, advice) = match report {
        Report { interrupted: true, .. } => (Exit::Interrupted, "the copy was interrupted"),
        Report { failed: 1.., .. } => (Exit::Partly, "some paths have failed"),
        _ => return Ok(Exit::Done),
    };
    tell!("globalfs: {advice}; the same command continues with what is left");
    Ok(exit)
}

/// The cluster of a copy outside the volume, if there is one. It must load if the user has named it, or if files of its
/// mount go to a bucket.
fn protected_cluster(globals: &Globals, source: &Location, path: &OsStr, target: &Location) -> Result<Option<Cluster>> {
    let mut mounted = None;
    // A container may lack /proc.
    if source.is_local() && target.is_in_bucket() && matches!(mounts::holding(Path::new(path)), Ok(Some(_))) {
        mounted = Some(Path::new(path));
    }
    match find::cluster(globals.config.as_deref(), mounted) {
        Ok(file) => Ok(Some(topology::current(file))),
        Err(failure) if globals.config.is_some() || mounted.is_some() => Err(failure),
        Err(_) => Ok(None),
    }
}

/// Keeps where a value has come from.
#[derive(Clone)]
struct WithSource;

impl TypedValueParser for WithSource {
    type Value = (String, ValueSource);

    fn parse_ref(&self, command: &Command, arg: Option<&Arg>, value: &OsStr) -> clap::error::Result<Self::Value> {
        self.parse_ref_(command, arg, value, ValueSource::CommandLine)
    }

    fn parse_ref_(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        value: &OsStr,
        source: ValueSource,
    ) -> clap::error::Result<Self::Value> {
        Ok((StringValueParser::new().parse_ref(command, arg, value)?, source))
    }
}

/// Fails if a local path is in a mount of this cluster, which would only be a slower way to the same files.
fn refuse_own_mount(cluster: &Cluster, path: &OsStr) -> Result {
    if mounts::holding(Path::new(path))?.is_some_and(|mount| mount.is_of(&cluster.file)) {
        let problem = format!(
            "{} is in a mount of this cluster: name it as globalfs:/PATH, which is also faster",
            path.display()
        );
        return Err(Failure::new(ErrorKind::InvalidInput, problem));
    }
    Ok(())
}

// Prints each change through `progress`, which hides its bar meanwhile.
fn printer(progress: Progress, json: bool) -> OnAction {
    Arc::new(move |action, path| match json {
        true => progress.output(json!({ "schema": 1, "action": action, "path": path })),
        false => progress.output(format_args!(
            "{:6} {}",
            format!("{action:?}").to_lowercase(),
            path.escape_debug()
        )),
    })
}

fn print(report: &Report, dry_run: bool, json: bool) {
    if json {
        let mut all = json!(report);
        (all["schema"], all["dry_run"]) = (json!(1), json!(dry_run));
        return say!("{all}");
    }

    let Report {
        copied,
        bytes,
        updated,
        unchanged,
        outdated,
        deleted,
        ignored,
        failed,
        ..
    } = *report;
    let others = [
        (updated, "updated"),
        (unchanged, "unchanged"),
        (outdated, "changed only in the bucket"),
        (deleted, "deleted"),
        (ignored, "left out"),
        (failed, "failed"),
    ];
    let others: Vec<_> = others
        .iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, what)| format!(", {count} {what}"))
        .collect();
    say!(
        "{}{copied} copied ({}){}",
        if dry_run { "dry run: " } else { "" },
        HumanBytes(bytes),
        others.concat()
    );
}
