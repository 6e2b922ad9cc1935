//! `globalfs gateway`: serves directories of the volume as S3 buckets, and manages the access keys of S3 clients.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use cluster::config::SMALL_CACHE;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::units::ByteSize;
use daemons::http::Address;
use fs_client::ConnectOptions;
use gateway::keys::{self, Key};
use gateway::{Exports, Memory, Settings, TlsFiles};
use serde_json::json;

use super::copy::memory;
use super::service::{self, Parent};
use crate::args::{Globals, OutputArgs, parse_owner};
use crate::exit::Exit;
use crate::find;
use crate::output::{Table, say, say_all};

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(
    subcommand_negates_reqs = true,
    after_help = "Examples:
  globalfs gateway key add ci --keys gateway.keys
  globalfs gateway --region eu --keys gateway.keys --bucket models=/eu/models --buckets-in /eu/s3
  globalfs gateway --region eu --keys gateway.keys --buckets-in /eu --listen 0.0.0.0:443 --cert s3.crt --key s3.key
  aws --endpoint-url http://127.0.0.1:9000 s3 cp big.tar s3://models/v3/

A bucket is a directory, and an object is the file at its key. Gateways keep no state, so any number in any regions \
can serve the same buckets. Changes of the keys and the certificate apply within two seconds."
)]
pub struct GatewayArgs {
    #[command(subcommand)]
    action: Option<Action>,
    /// The file of access keys
    #[arg(
        long,
        global = true,
        value_name = "FILE",
        env = "GLOBALFS_GATEWAY_KEYS",
        hide_env_values = true
    )]
    keys: Option<PathBuf>,
    /// The region of this machine
    #[arg(long, required = true, env = "GLOBALFS_REGION", hide_env_values = true)]
    region: Option<String>,
    /// A port on loopback, or an address with its port
    #[arg(long, value_name = "[ADDRESS:]PORT", default_value = "9000")]
    listen: Address,
    /// A host name of the gateway, so that BUCKET.NAME always means a bucket; may be repeated
    #[arg(long, value_name = "NAME", value_parser = domain)]
    domain: Vec<String>,
    /// Serve a directory of the volume as a bucket; may be repeated
    #[arg(long, value_name = "NAME=PATH", value_parser = export, required_unless_present = "buckets_in")]
    bucket: Vec<(String, String)>,
    /// Serve each directory in this one as a bucket, and let clients create and delete them
    #[arg(long, value_name = "PATH")]
    buckets_in: Option<String>,
    /// Serve HTTPS with this certificate and its chain, in PEM format
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// The certificate's private key
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    /// Serve unencrypted HTTP on other addresses than loopback
    #[arg(long, conflicts_with = "cert")]
    allow_http: bool,
    /// What a read is sure to see
    #[arg(long, value_enum, default_value_t)]
    consistency: Consistency,
    /// Memory for buffers and caches, including those of the keys' tenants
    #[arg(long, value_name = "SIZE", default_value = "384MiB", value_parser = memory)]
    memory: ByteSize,
    /// Cache file contents in this directory
    #[arg(long, value_name = "DIR")]
    cache_dir: Option<PathBuf>,
    /// Size of that cache [default: limits.cache of the configuration, or 1GiB]
    #[arg(long, value_name = "SIZE", requires = "cache_dir")]
    cache_size: Option<ByteSize>,
    /// Most connections at once; further ones get a 503
    #[arg(long, value_name = "N", default_value_t = 4096, value_parser = clap::value_parser!(u32).range(1..))]
    connections: u32,
    /// Disconnect a client that is idle or has stalled for so long
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    idle_seconds: u64,
    /// Serve Prometheus metrics at /metrics
    #[arg(long, value_name = "[ADDRESS:]PORT")]
    metrics: Option<Address>,
    /// Name of the cluster's client certificate to use [default: a joined machine's, else the region's]
    #[arg(long, value_name = "NAME", env = "GLOBALFS_IDENTITY", hide_env_values = true)]
    identity: Option<String>,
    #[command(flatten)]
    parent: Parent,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum Consistency {
    /// Every write that any gateway or mount has acknowledged
    #[default]
    Strong,
    /// This gateway's writes; reads then stay in the region
    Causal,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Add, list and remove access keys
    #[command(
        subcommand,
        after_help = "Examples:
  globalfs gateway key add ci --keys gateway.keys

For the master key of encrypted files, see `globalfs key`."
    )]
    Key(KeyAction),
}

#[derive(Debug, Subcommand)]
enum KeyAction {
    /// Generate a key, and print it with its secret
    #[command(after_help = "Examples:
  globalfs gateway key add ci --keys gateway.keys
  globalfs gateway key add training --keys gateway.keys --read-only --buckets models,images
  export $(globalfs gateway key add me --keys gateway.keys --owner 1000:1000)")]
    Add {
        /// A name for the key
        name: String,
        /// The owner of the files that it writes [default: this user]
        #[arg(long, value_name = "UID:GID", value_parser = parse_owner)]
        owner: Option<(u32, u32)>,
        /// Act as this tenant, which the gateway's machine must have joined
        #[arg(long, value_name = "NAME")]
        tenant: Option<String>,
        /// Let it change nothing
        #[arg(long)]
        read_only: bool,
        /// Limit it to these buckets
        #[arg(long, value_name = "NAMES", value_delimiter = ',', value_parser = bucket_name)]
        buckets: Option<Vec<String>>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// List the keys, without their secrets
    #[command(after_help = "Examples:\n  globalfs gateway key list --keys gateway.keys")]
    List {
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Remove a key, which also ends its presigned URLs
    #[command(after_help = "Examples:\n  globalfs gateway key remove ci --keys gateway.keys")]
    Remove {
        /// The key's name
        name: String,
    },
}

fn bucket_name(text: &str) -> std::result::Result<String, &'static str> {
    let text = text.trim();
    gateway::is_bucket_name(text)
        .then(|| text.into())
        .ok_or("a bucket's name has 3 to 63 lower-case letters, digits, dots or hyphens")
}

fn domain(text: &str) -> std::result::Result<String, &'static str> {
    let name = text.trim_end_matches('.').to_ascii_lowercase();
    let is_label =
        |label: &str| !label.is_empty() && label.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
    name.split('.')
        .all(is_label)
        .then_some(name)
        .ok_or("write a host name without a scheme or a port, such as s3.example.com")
}

// Parses a value of `--bucket` into the bucket's name and its path in the volume.
fn export(text: &str) -> std::result::Result<(String, String), &'static str> {
    let (name, path) = text
        .split_once('=')
        .ok_or("write a name and a path in the volume, such as models=/eu/models")?;
    Ok((bucket_name(name)?, path.into()))
}

fn usage(problem: impl std::fmt::Display) -> Failure {
    Failure::new(ErrorKind::InvalidInput, problem)
}

impl GatewayArgs {
    /// True if the command keeps running.
    pub fn is_service(&self) -> bool {
        self.action.is_none()
    }
}

/// Serves until a signal arrives, or manages keys.
pub fn run(globals: &Globals, args: GatewayArgs) -> Result<Exit> {
    let keys = args
        .keys
        .ok_or_else(|| usage("name the file of access keys with --keys FILE"))?;
    if let Some(Action::Key(action)) = args.action {
        return manage(&keys, action).map(|()| Exit::Done);
    }

    // With the hidden `--die-with`, this process ends when its parent does.
    args.parent.bind()?;
    let (Address(address), named) = (args.listen, BTreeMap::from_iter(args.bucket.clone()));
    if !address.ip().is_loopback() && args.cert.is_none() && !args.allow_http {
        return Err(usage(format!(
            "--listen {address} would send data unencrypted: pass --cert and --key, or --allow-http"
        )));
    }
    if named.len() < args.bucket.len() {
        return Err(usage("--bucket: each name may be given only once"));
    }

    let cluster = find::cluster(globals.config.as_deref(), None)?;
    let memory = Memory::divide(args.memory.0, &keys::load(&keys)?);
    let mut client =
        ConnectOptions::of_program("gateway", args.region.unwrap_or_default(), args.identity).memory(memory.own);
    // Cloned before the disk cache is added, because only one client can use that.
    let tenant_clients = client.clone();
    if let Some(directory) = args.cache_dir {
        client = client.disk_cache(
            directory,
            args.cache_size.or(cluster.limits.cache).unwrap_or(SMALL_CACHE).0,
        );
    }

    let settings = Settings {
        tenant_clients,
        memory,
        address,
        domains: args.domain,
        keys,
        tls: args
            .cert
            .zip(args.key)
            .map(|(certificate, key)| TlsFiles { certificate, key }),
        exports: Exports {
            named,
            parent: args.buckets_in,
        },
        is_causal: args.consistency == Consistency::Causal,
        connections_max: args.connections,
        stall_timeout: Duration::from_secs(args.idle_seconds),
    };
    let plan = daemons::gateway::Plan {
        config: cluster.file,
        client,
        settings,
        metrics: args.metrics,
    };
    daemons::gateway::run(plan, &service::program()).map(|()| Exit::Done)
}

fn manage(file: &std::path::Path, action: KeyAction) -> Result {
    match action {
        KeyAction::Add {
            name,
            owner,
            tenant,
            read_only,
            buckets,
            output,
        } => {
            let mut key = Key {
                read_only,
                buckets,
                tenant,
                ..Key::generate(&name)
            };
            (key.uid, key.gid) = owner.unwrap_or((key.uid, key.gid));
            keys::add(file, &key)?;
            match output.json {
                true => say!(
                    "{}",
                    json!({ "schema": 1, "name": name, "access_key": key.access_key, "secret_key": key.secret_key })
                ),
                false => say!(
                    "AWS_ACCESS_KEY_ID={}\nAWS_SECRET_ACCESS_KEY={}",
                    key.access_key,
                    key.secret_key
                ),
            }
        }
        KeyAction::List { output } => {
            let (mut table, mut rows) = (
                Table::new(["name", "access key", "owner", "rights", "buckets", "tenant"]),
                Vec::new(),
            );
            for Key {
                name,
                access_key,
                uid,
                gid,
                read_only,
                buckets,
                tenant,
                ..
            } in keys::load(file)?
            {
                rows.push(json!({
                    "name": name, "access_key": access_key, "uid": uid, "gid": gid, "read_only": read_only,
                    "buckets": buckets, "tenant": tenant,
                }));
                let (rights, buckets) = (
                    if read_only { "read" } else { "read, write" },
                    buckets.map(|names| names.join(", ")),
                );
                table.row(vec![
                    name,
                    access_key,
                    format!("{uid}:{gid}"),
                    rights.into(),
                    buckets.unwrap_or("all".into()),
                    tenant.unwrap_or_default(),
                ]);
            }
            say_all(&if output.json {
                format!("{}\n", json!({ "schema": 1, "keys": rows }))
            } else {
                table.render()
            });
        }
        KeyAction::Remove { name } => {
            keys::remove(file, &name)?;
            say!("removed the key {name}");
        }
    }
    Ok(())
}
