//! `globalfs import`: gives the objects of an existing bucket their names in the volume, without copying them.
//!
//! That bucket is called a *source*. The imported files read from it until it is *adopted*, which means that their
//! contents are copied into the cluster's own buckets.

use std::path::PathBuf;
use std::time::Duration;

use admin::import::{Action, OnChange, Plan, Report};
use admin::operator::Operator;
use clap::Args;
use cluster::config::sources::FileOptions;
use cluster::error::Result;
use cluster::process;
use cluster::progress::Progress;
use cluster::text::{counted, plain};
use cluster::units::TimeSpan;
use datastore::{BucketConfig, Credentials};
use fs_client::connect::{self, ClientOptions};
use indicatif::HumanBytes;
use maintenance::compactor;
use rustix::fs::Mode;
use rustix::process::{getegid, geteuid};
use serde_json::json;

use crate::args::{Globals, OutputArgs};
use crate::exit::Exit;
use crate::output::say;
use crate::progress::Consent;
use crate::target::Target;

// Headings in `--help`.
const FILES: &str = "New files";
const ACCESS: &str = "Access to the source, for its first import";

const FOLLOW_INTERVAL_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs import s3://lake/images /us/images --keys lake.keys
  globalfs import s3://lake/images /us/images --delete      later, for the changes
  globalfs import s3://lake/images /us/images --follow=30s  or let the nodes do that
  globalfs import s3://lake/logs /us/logs --no-metadata --no-copies --owner 1000:1000 --mode 640
  globalfs import gs://public-data/maps /eu/maps --anonymous --dry-run

The files read from the source until `globalfs source adopt` has copied it in. A repetition keeps the files that were \
made or changed in the volume; it names them, and its exit code is then 6. What was removed or moved there stays away. \
Requires the admin certificate.")]
pub struct ImportArgs {
    /// s3://, gs:// or az://BUCKET/FOLDER
    url: String,
    /// A directory in a mount, or an absolute path in the volume; it is created if it is missing
    target: PathBuf,
    /// Also delete the imported files whose objects are gone
    #[arg(long)]
    delete: bool,
    /// Let the nodes repeat the import, with deletions, until `globalfs source unfollow` [default: every minute]
    #[arg(long, value_name = "TIME", value_parser = parse_interval)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "1m")]
    follow: Option<Duration>,
    /// Also import the objects whose files were removed or moved in the volume
    #[arg(long)]
    bring_back: bool,
    #[command(flatten)]
    consent: Consent,
    /// Print the changes instead of making them
    #[arg(long, short = 'n')]
    dry_run: bool,
    /// Print each change
    #[arg(long, short)]
    verbose: bool,
    /// The source's name [default: that of its bucket]
    #[arg(long)]
    name: Option<String>,
    /// The region of this machine
    #[arg(long, env = "GLOBALFS_REGION", hide_env_values = true)]
    region: Option<String>,
    #[command(flatten)]
    output: OutputArgs,
    /// How long to wait for nodes
    #[arg(long, value_name = "TIME", default_value = "30s")]
    deadline: TimeSpan,
    /// Leave them out of data policies without --sync, for as long as they are unchanged
    #[arg(long, help_heading = FILES)]
    no_copies: bool,
    /// Do not ask each object for its mode, owner and time, and whether it is a link; that saves one request each
    #[arg(long, help_heading = FILES)]
    no_metadata: bool,
    /// Their owner and group, as numbers [default: yours; for root, those that the objects have stored]
    #[arg(long, value_name = "UID:GID", value_parser = parse_owner, help_heading = FILES)]
    owner: Option<Owner>,
    /// Their mode, such as 640; directories can be entered by those who may read [default: by the umask and the objects]
    #[arg(long, value_name = "OCTAL", value_parser = parse_mode, help_heading = FILES)]
    mode: Option<u16>,
    /// A file such as ~/.aws/credentials, with keys that may list and read
    #[arg(long, value_name = "FILE", group = "credentials", help_heading = ACCESS)]
    keys: Option<PathBuf>,
    /// Let these credentials replace the source's earlier ones, for the files of earlier imports too
    #[arg(long, requires = "credentials", help_heading = ACCESS)]
    replace_keys: bool,
    /// The section of the file with the keys
    #[arg(long, value_name = "NAME", requires = "keys", help_heading = ACCESS)]
    profile: Option<String>,
    /// Each machine uses the role or identity that its cloud has given it
    #[arg(long, group = "credentials", help_heading = ACCESS)]
    machine_role: bool,
    /// Send no credentials, for a public bucket
    #[arg(long, group = "credentials", help_heading = ACCESS)]
    anonymous: bool,
    /// The server, unless it is the cloud's own
    #[arg(long, value_name = "URL", help_heading = ACCESS)]
    endpoint: Option<String>,
    /// The cloud's name of the region, if the server does not tell it
    #[arg(long, value_name = "NAME", help_heading = ACCESS)]
    bucket_region: Option<String>,
    /// Whether S3 requests name the bucket in their path, or else in the host [default: true for most endpoints]
    #[arg(long, value_name = "BOOL", help_heading = ACCESS)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    path_style: Option<bool>,
}

#[derive(Clone, Copy, Debug)]
struct Owner {
    uid: u32,
    gid: u32,
}

fn parse_owner(text: &str) -> std::result::Result<Owner, String> {
    let ids: std::result::Result<Vec<u32>, _> = text.split(':').map(str::parse).collect();
    match ids.as_deref() {
        Ok(&[uid, gid]) if uid != u32::MAX && gid != u32::MAX => Ok(Owner { uid, gid }),
        _ => Err("give two numbers, such as 1000:1000".into()),
    }
}

fn parse_mode(text: &str) -> std::result::Result<u16, String> {
    match u16::from_str_radix(text, 8) {
        Ok(mode) if mode <= 0o777 => Ok(mode),
        _ => Err("give an octal number up to 777, such as 640".into()),
    }
}

fn parse_interval(text: &str) -> std::result::Result<Duration, String> {
    let interval = text.parse::<TimeSpan>().map_err(|error| error.to_string())?.0;
    if !(Duration::from_secs(1)..=FOLLOW_INTERVAL_MAX).contains(&interval) {
        return Err("give a time between 1s and 365d".into());
    }
    Ok(interval)
}

fn file_options(args: &ImportArgs) -> FileOptions {
    // The umask can be read only by setting it.
    let umask = rustix::process::umask(Mode::RWXG | Mode::RWXO);
    rustix::process::umask(umask);
    let own = Owner {
        uid: geteuid().as_raw(),
        gid: getegid().as_raw(),
    };
    let owner = args.owner.unwrap_or(own);
    FileOptions {
        uid: owner.uid,
        gid: owner.gid,
        takes_owners: args.owner.is_none() && geteuid().is_root(),
        mode: args.mode,
        umask: umask.bits() as u16,
        reads_metadata: !args.no_metadata,
        is_exempt: args.no_copies,
    }
}

/// Imports, and prints the totals.
pub fn run(globals: &Globals, args: ImportArgs) -> Result<Exit> {
    let target = Target::find(globals, &args.target)?;
    let cluster = &target.cluster;
    connect::refuse_tenant(cluster)?;
    let options = ClientOptions::tool(
        cluster,
        args.region.as_deref().or(target.region.as_deref()),
        args.deadline.0,
    )?;

    let json = args.output.json;
    // Steps and progress bars are shown only without `--json`.
    let progress = &args.consent.progress(!json);
    let file_options = file_options(&args);
    let access = BucketConfig {
        allow_http: args.endpoint.as_ref().is_some_and(|url| url.starts_with("http://")),
        endpoint: args.endpoint,
        region: args.bucket_region,
        path_style: args.path_style,
        credentials_file: args.keys,
        profile: args.profile,
        anonymous: args.anonymous,
        credentials: args.machine_role.then_some(Credentials::Machine),
        ..BucketConfig::default()
    };
    let plan = Plan {
        url: args.url,
        target: target.path.clone(),
        name: args.name,
        access,
        replaces_keys: args.replace_keys,
        options: file_options,
        deletes: args.delete,
        brings_back: args.bring_back,
        follow_interval: args.follow,
        is_dry_run: args.dry_run,
        on_change: (args.verbose || args.dry_run).then(|| printer(progress.clone(), json)),
    };

    let report = process::runtime()?.block_on(async {
        let (client, _) = compactor::connect(cluster, &options)?;
        // The target may just have been created through a mount, and this new client may not see it yet.
        target.await_seen(&client).await;
        let operator = Operator {
            cluster,
            client: &client,
            timeout: options.deadline,
            progress,
        };
        connect::finish(&client, setup::import::run(&operator, plan, &options.region).await).await
    })?;

    print(&report, args.dry_run, json);
    if let Some(interval) = args.follow
        && !args.dry_run
        && !json
    {
        say!(
            "the nodes repeat this every {}, or less often if it takes long: see `globalfs source list`",
            TimeSpan(interval)
        );
    }
    Ok(if report.conflicts + report.failed == 0 {
        Exit::Done
    } else {
        Exit::Partly
    })
}

// Prints each change through `progress`, which hides its bar meanwhile.
fn printer(progress: Progress, json: bool) -> OnChange {
    Box::new(move |action: Action, path: &str| match json {
        true => progress.output(json!({ "schema": 1, "action": action, "path": path })),
        false => progress.output(format_args!(
            "{:7} {}",
            format!("{action:?}").to_lowercase(),
            plain(path)
        )),
    })
}

fn print(report: &Report, is_dry_run: bool, json: bool) {
    if json {
        let mut all = json!(report);
        all["schema"] = json!(1);
        all["dry_run"] = json!(is_dry_run);
        return say!("{all}");
    }

    let others = [
        (report.unchanged, "unchanged"),
        (report.deleted, "deleted"),
        (report.archived, "archived"),
        (report.conflicts, "kept"),
        (report.failed, "failed"),
    ];
    let others = others
        .iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, what)| format!(", {count} {what}"));
    say!(
        "{}{} imported from source {} ({}){}",
        if is_dry_run { "dry run: " } else { "" },
        report.created + report.replaced,
        report.source,
        HumanBytes(report.bytes),
        String::from_iter(others)
    );
    if report.left_away > 0 {
        say!(
            "left out {} whose files were removed or moved here; --bring-back imports them again",
            counted(report.left_away, "object")
        );
    }
}
