//! `globalfs up`: starts a whole cluster and its mounts on this machine, and supervises their processes.

use std::path::PathBuf;

use anyhow::Context;
use clap::Args;
use cluster::error::{ErrorKind, Failure, Result};
use daemons::supervise::child::Kind;
use daemons::up::{self, Gateway, Running, Stage, UpPlan};
use serde_json::json;

use super::mount_options::{Durability, OptionList};
use super::service::{self, Parent};
use crate::args::list_item;
use crate::args::{Globals, LogFormat};
use crate::exit::Exit;
use crate::find;
use crate::output::{DEV_BUILD_NOTE, Table, bold, green, say};

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs up                                    three regions, stored and mounted in ./globalfs-data
  globalfs up --data /srv/gfs --mount /mnt/gfs   mounts at /mnt/gfs/us, /mnt/gfs/eu, /mnt/gfs/ap
  globalfs up --wan geo3-fast                    with 7, 8 and 14 ms between the regions
  globalfs up --regions us,eu --nodes-per-region 3
  globalfs up -o create=immediate,deadline=10s   options of the mounts: see `globalfs mount --help`
  globalfs up --console 8400                     with the console at http://localhost:8400/
  globalfs up --gateway 9000                     with an S3 endpoint, whose keys it prints
  globalfs up --json                             print one line of JSON when the cluster is ready

While the cluster runs, try `globalfs status`, `globalfs wan cut us eu` and `globalfs explain PATH`. Logs are in \
DATA/log, pid files in DATA/run. Ctrl-C or SIGTERM unmounts and stops everything; the next `up` on the same data \
resumes the cluster.

--wan FILE describes custom latencies: a line `regions us eu ap`, then lines such as `rtt us eu 70ms`, `jitter us eu \
5ms` and `loss us eu 0.1%`. '*' stands for every region; times without a unit are milliseconds.")]
pub struct UpArgs {
    /// Directory for configuration, certificates, data, buckets and logs
    #[arg(long, value_name = "DIR", default_value = find::DATA_DEFAULT, env = "GLOBALFS_DATA", hide_env_values = true)]
    data: PathBuf,
    /// Directory for the mount points, one per region [default: DATA/mnt]
    #[arg(long, value_name = "DIR", env = "GLOBALFS_MOUNT", hide_env_values = true)]
    mount: Option<PathBuf>,
    /// Names of the regions, in their order [default for a new cluster: us,eu,ap]
    #[arg(long, value_delimiter = ',', value_parser = list_item, value_name = "NAMES")]
    regions: Option<Vec<String>>,
    /// Nodes in each region [default for a new cluster: 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=99))]
    nodes_per_region: Option<u16>,
    /// In a new cluster, give the regions no learners of other regions' groups
    #[arg(long)]
    no_follow: bool,
    /// In a new cluster, create this directory of the volume, in which each new directory lives in its creator's region
    #[arg(long, value_name = "PATH")]
    place_auto: Option<String>,
    /// Emulated network: lan3, geo3, geo3-fast, ec2-9, none, or a file [default: as before; none for a new cluster]
    #[arg(long, value_name = "PRESET|FILE", env = "GLOBALFS_WAN", hide_env_values = true)]
    wan: Option<String>,
    /// Comma-separated options for all mounts; they apply to this run only
    #[arg(short = 'o', value_name = "OPTIONS")]
    options: Vec<String>,
    /// Serve the console from the first node on this loopback port
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    console: Option<u16>,
    /// Serve the directories of the first region as S3 buckets on this loopback port
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    gateway: Option<u16>,
    /// When ready, print one line of JSON instead of tables
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    parent: Parent,
}

/// Runs until a signal.
pub fn run(globals: &Globals, args: UpArgs) -> Result<Exit> {
    // With the hidden `--die-with`, this process ends when its parent does.
    args.parent.bind()?;
    let has_journals = check_options(&args.options)?.settings.durability == Some(Durability::Fsync);
    let plan = UpPlan {
        data: args.data,
        mounts: args.mount,
        regions: args.regions,
        nodes_per_region: args.nodes_per_region,
        no_follow: args.no_follow,
        place_auto: args.place_auto,
        wan: args.wan,
        mount_options: args.options,
        has_journals,
        console: args.console,
        gateway: args.gateway,
        ignored_config: globals.config.clone(),
        logs_json: globals.log_format == LogFormat::Json,
    };
    up::run(&plan, &service::program(), &|stage| match stage {
        Stage::Ready(running) => announce(running, args.json, args.console),
        Stage::Stopping => {
            if !args.json {
                say!("unmounting and stopping all processes");
            }
            Ok(())
        }
    })?;
    Ok(Exit::Done)
}

/// Validates `-o` and rejects options that must differ per mount.
fn check_options(options: &[String]) -> Result<OptionList> {
    let mut list = OptionList::default();
    for options in options {
        // `false`: an unknown option is an error.
        list.add(options, false)
            .map_err(|problem| Failure::new(ErrorKind::InvalidInput, problem))?;
    }
    if list.remount {
        return Err(Failure::new(
            ErrorKind::InvalidInput,
            "-o remount changes a running mount; use it with `globalfs mount`",
        ));
    }

    let settings = &list.settings;
    let own = [
        ("region", settings.region.is_some()),
        ("config", list.config.is_some()),
        ("identity", settings.identity.is_some()),
        ("cache_dir", settings.cache_dir.is_some()),
        ("log", settings.log.is_some()),
    ];
    match own.into_iter().find(|(_, is_said)| *is_said) {
        Some((option, _)) => Err(Failure::new(
            ErrorKind::InvalidInput,
            format!("-o {option}=: each mount has its own value; use this option with `globalfs mount`"),
        )),
        None => Ok(list),
    }
}

// Prints that the cluster is ready. Unlike `say!`, this fails if stdout cannot be written.
fn announce(running: Running<'_>, json: bool, console: Option<u16>) -> Result {
    use std::io::Write;
    let text = if json {
        format!("{}\n", as_json(running))
    } else {
        let console = console.map(|port| format!("the console is at http://localhost:{port}/\n"));
        as_table(running, &console.unwrap_or_default())
    };
    let mut stdout = std::io::stdout().lock();
    stdout
        .write_all(text.as_bytes())
        .and_then(|()| stdout.flush())
        .context("stdout")?;
    Ok(())
}

fn as_json(
    Running {
        children,
        layout,
        cluster,
        gateway,
    }: Running<'_>,
) -> serde_json::Value {
    // The process id of a child.
    let child = |kind: &Kind, name: &str| {
        children
            .iter()
            .find(|child| child.spec.kind == *kind && child.spec.name == name)
            .and_then(|child| child.pid)
    };
    let nodes: Vec<_> = cluster
        .nodes
        .iter()
        .map(|node| {
            json!({
                "name": node.name, "number": node.id.0, "region": node.region, "address": node.address,
                "pid": child(&Kind::Node, &node.name), "data": node.data, "log": layout.log(&node.name),
            })
        })
        .collect();
    let mounts: Vec<_> = cluster
        .regions
        .iter()
        .map(|region| {
            let (name, point) = (format!("mount-{}", region.name), layout.mount_point(&region.name));
            json!({
                "region": region.name, "path": point, "pid": child(&Kind::Mount { point: point.clone() }, &name),
                "log": layout.log(&name), "bucket": region.bucket.url,
            })
        })
        .collect();
    let gateway = gateway.map(|Gateway { endpoint, buckets_in, key }| {
        json!({
            "endpoint": endpoint, "buckets_in": buckets_in, "access_key": key.access_key, "secret_key": key.secret_key,
        })
    });
    json!({
        "schema": 1, "ready": true, "pid": std::process::id(), "data": layout.data, "config": cluster.file,
        "wan": cluster.wan, "nodes": nodes, "mounts": mounts, "gateway": gateway,
    })
}

fn as_table(
    Running {
        children,
        layout,
        cluster,
        gateway,
    }: Running<'_>,
    note: &str,
) -> String {
    let mut table = Table::new(["process", "region", "pid", "where"]).right(&[2]);
    for child in children {
        let place = match &child.spec.kind {
            Kind::Node => cluster
                .nodes
                .iter()
                .find(|node| node.name == child.spec.name)
                .map_or_else(String::new, |node| node.address.clone()),
            Kind::Gateway => gateway.map_or_else(String::new, |gateway| bold(&gateway.endpoint)),
            Kind::Mount { point } => bold(&point.display().to_string()),
        };
        let pid = child.pid.map_or_else(|| "-".into(), |pid| pid.to_string());
        table.row(vec![child.spec.name.clone(), child.spec.region.clone(), pid, place]);
    }
    let mut text = table.render();

    for placement in &cluster.placements {
        text.push_str(&format!(
            "{} is placed on group {}\n",
            placement.path,
            cluster.group_name(placement.group)
        ));
    }
    text.push_str(&format!(
        "configuration {}, logs {}\n",
        cluster.file.display(),
        layout.data.join("log").display()
    ));
    text.push_str(note);
    if let Some(note) = DEV_BUILD_NOTE {
        text.push_str(&format!("{note}\n"));
    }
    if let Some(Gateway {
        endpoint,
        buckets_in,
        key,
    }) = gateway
    {
        text.push_str(&format!(
            "each directory in {buckets_in} is a bucket; for S3 clients:\n  export AWS_ENDPOINT_URL={endpoint} \
             AWS_ACCESS_KEY_ID={} AWS_SECRET_ACCESS_KEY={}\n",
            key.access_key, key.secret_key
        ));
    }

    let mounts = match cluster.regions.len() {
        1 => "the mount answers".to_owned(),
        mounts => format!("{mounts} mounts answer"),
    };
    text.push_str(&format!("{}: {mounts}; Ctrl-C stops everything\n", green("ready")));
    text
}
