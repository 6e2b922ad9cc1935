//! `globalfs cache`: nodes that keep blobs on their disks for the mounts of a region.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use cluster::config::Cluster;
use cluster::config::topology::CacheEntry;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::process;
use cluster::units::ByteSize;
use daemons::cache::{self, Added, Answer, Plan, SharingMount, Survey};
use fs_client::Client;
use fs_client::connect::{ClientOptions, topology};
use indicatif::HumanBytes;
use serde_json::{Value, json};

use super::service::{self, Parent};
use crate::args::{Globals, OutputArgs};
use crate::exit::Exit;
use crate::output::{Table, green, red, say, say_all};
use crate::{find, tool};

// Limit for one request to a node or cache node.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// A smaller cache holds too few blobs to be of use.
const SIZE_MIN: ByteSize = ByteSize(8 << 20);

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
#[command(after_help = "Examples:
  globalfs cache add ap-c1 --region ap --address 10.0.3.7:4500
  globalfs cache --name ap-c1 --dir /var/cache/globalfs/ap-c1 --size 2TiB      on that machine
  globalfs cache list

The mounts of a region ask its cache nodes before any bucket, and skip those that are down. A cache node needs the \
buckets' credentials. Killing it or emptying its directory loses no data.")]
pub struct CacheArgs {
    /// The cache node's name
    #[arg(long, env = "GLOBALFS_NAME", hide_env_values = true, required = true)]
    name: Option<String>,
    /// Directory for the cached blobs [default: cache/NAME beside the configuration]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Maximum size of the cache
    #[arg(long, value_name = "SIZE", default_value = "100GiB")]
    size: ByteSize,
    /// Listen address, such as 0.0.0.0:4500 [default: the address given to `cache add`]
    #[arg(long, env = "GLOBALFS_LISTEN", hide_env_values = true)]
    listen: Option<SocketAddr>,
    /// Also listen for TCP on that port, for machines whose network blocks UDP
    #[arg(long)]
    tcp: bool,
    #[command(flatten)]
    parent: Parent,
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Issue a cache node's certificate and add the node to the cluster
    #[command(after_help = "Examples:
  globalfs cache add ap-c1 --region ap --address 10.0.3.7:4500
  globalfs cache add ap-c2 --region ap --address c2.example.org:4500 --weight 2

Requires ca.key and client.admin.key. Copy node.NAME.crt and .key to the cache node's machine, and open the UDP port.")]
    Add {
        /// Name of the new cache node
        name: String,
        /// Region whose mounts use the cache node
        #[arg(long)]
        region: String,
        /// Address that mounts use to reach the cache node
        #[arg(long, value_name = "HOST:PORT")]
        address: String,
        /// The cache node's share of the blobs, relative to the region's other cache nodes
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
        weight: u32,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Remove a cache node from its region; the other cache nodes take over its share
    #[command(after_help = "Examples:\n  globalfs cache remove ap-c1

The cache node's certificates are rejected from then on. Adding the name again issues a new certificate and revokes \
the earlier ones.")]
    Remove {
        /// The cache node
        name: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Show the cache nodes, and the mounts that share their caches, with their contents and hits
    #[command(
        after_help = "Examples:\n  globalfs cache list\n  globalfs cache list --json | jq '.caches[].usage'

The exit code is 5 if a cache node is down."
    )]
    List {
        #[command(flatten)]
        output: OutputArgs,
    },
}

impl CacheArgs {
    /// Whether the command runs a cache node rather than a subcommand.
    pub fn is_service(&self) -> bool {
        self.action.is_none()
    }
}

/// Runs the subcommand if there is one, else a cache node.
pub fn run(globals: &Globals, args: &CacheArgs) -> Result<Exit> {
    let file = find::cluster(globals.config.as_deref(), None)?;
    let Some(action) = &args.action else {
        // With the hidden `--die-with`, this process ends when its parent does.
        args.parent.bind()?;
        let name = args
            .name
            .as_deref()
            .ok_or_else(|| Failure::new(ErrorKind::InvalidInput, "the cache node's name is missing: pass --name"))?;
        if args.size.0 < SIZE_MIN.0 {
            return Err(Failure::new(
                ErrorKind::InvalidInput,
                format!("--size must be at least {SIZE_MIN}"),
            ));
        }
        let directory = args
            .dir
            .clone()
            .unwrap_or_else(|| file.file.with_file_name("cache").join(name));
        cache::run(
            Plan {
                file,
                name,
                directory,
                size: args.size,
                listen: args.listen,
                accepts_tcp: args.tcp,
            },
            &service::program(),
        )?;
        return Ok(Exit::Done);
    };

    // `file` is the configuration file alone. `cluster` adds the cluster's own list of regions and nodes (its
    // *topology*).
    let cluster = topology::current(file.clone());
    let client_options = match action {
        Action::List { .. } => ClientOptions::read_only(&cluster, None, ANSWER_TIMEOUT)?,
        Action::Add { .. } | Action::Remove { .. } => ClientOptions::tool(&cluster, None, ANSWER_TIMEOUT)?,
    };
    // `emulated: false` exempts this client from the delays and cuts of `globalfs wan`, so that it reaches all nodes.
    let client_options = ClientOptions {
        emulated: false,
        ..client_options
    };

    let work = async |client: &Client| match action {
        Action::Add {
            name,
            region,
            address,
            weight,
            output,
        } => {
            let entry = CacheEntry {
                name: name.clone(),
                region: region.clone(),
                address: address.clone(),
                weight: *weight,
            };
            add(client, &file, &cluster, &entry, output.json).await
        }
        Action::Remove { name, output } => remove(client, &file, name, output.json).await,
        Action::List { output } => list(&cluster, &client_options, output.json).await,
    };
    process::runtime()?.block_on(tool::with_client(&cluster, &client_options, work))
}

async fn add(client: &Client, file: &Cluster, cluster: &Cluster, entry: &CacheEntry, json: bool) -> Result<Exit> {
    let name = &entry.name;
    let Added { certificate, key } = cache::add(client, file, cluster, entry).await?;
    match json {
        true => say!(
            "{}",
            json!({ "schema": 1, "cache": entry, "certificate": certificate, "key": key })
        ),
        false => say!(
            "{}\nnext: copy this certificate and its key to {}, and run `globalfs cache --name {name}` there",
            certificate.display(),
            entry.address
        ),
    }
    Ok(Exit::Done)
}

async fn remove(client: &Client, file: &Cluster, name: &str, json: bool) -> Result<Exit> {
    cache::remove(client, file, name).await?;
    let uninformed = admin::revocation::await_regions(client, file).await?;
    match json {
        true => say!("{}", json!({ "schema": 1, "cache": name, "uninformed": uninformed })),
        false => say!("mounts stop using {name} within seconds; then stop its process"),
    }
    Ok(super::identity::report_uninformed(&uninformed))
}

async fn list(cluster: &Cluster, client_options: &ClientOptions, json: bool) -> Result<Exit> {
    let survey = cache::survey(cluster, client_options).await?;
    if json {
        say!("{}", survey_as_json(cluster, &survey));
    } else {
        print_survey(cluster, &survey);
    }
    // Mounts come and go, and may be reachable only from their own network.
    Ok(if survey.nodes.iter().all(Answer::is_ok) {
        Exit::Done
    } else {
        Exit::Problems
    })
}

fn survey_as_json(cluster: &Cluster, survey: &Survey) -> Value {
    let node = |(
        CacheEntry {
            name,
            region,
            address,
            weight,
        },
        answer,
    ): (&CacheEntry, &Answer)| {
        json!({
            "name": name, "region": region, "address": address, "weight": weight,
            "usage": answer.as_ref().ok(), "problem": answer.as_ref().err(),
        })
    };
    let mount = |SharingMount { region, peer, answer }: &SharingMount| {
        json!({
            "client": peer.client, "region": region, "address": peer.offer.address,
            "usage": answer.as_ref().ok(), "problem": answer.as_ref().err(),
        })
    };

    json!({
        "schema": 1,
        "caches": Value::from_iter(cluster.caches.iter().zip(&survey.nodes).map(node)),
        "mounts": Value::from_iter(survey.mounts.iter().map(mount)),
        "regions_with_unknown_mounts": survey.unlisted_regions,
    })
}

fn print_survey(cluster: &Cluster, survey: &Survey) {
    let mut nodes = Table::new([
        "cache", "region", "address", "weight", "state", "blobs", "bytes", "hits", "misses",
    ])
    .right(&[3, 5, 6, 7, 8]);
    for (
        CacheEntry {
            name,
            region,
            address,
            weight,
        },
        answer,
    ) in cluster.caches.iter().zip(&survey.nodes)
    {
        let place = vec![name.clone(), region.clone(), address.clone(), weight.to_string()];
        nodes.row([place, usage_cells(answer, "down")].concat());
    }
    match survey.nodes.is_empty() {
        true => say!("there are no cache nodes; `globalfs cache add` creates one"),
        false => say_all(&nodes.render()),
    }

    let mut mounts = Table::new([
        "mount of", "region", "address", "state", "blobs", "bytes", "hits", "misses",
    ])
    .right(&[4, 5, 6, 7]);
    for SharingMount { region, peer, answer } in &survey.mounts {
        let place = vec![peer.client.clone(), region.clone(), peer.offer.address.to_string()];
        mounts.row([place, usage_cells(answer, "not reached from here")].concat());
    }
    if !survey.mounts.is_empty() {
        say!("");
        say_all(&mounts.render());
    }
    for region in &survey.unlisted_regions {
        say!("no node tells which mounts share their caches in region {region}; see `globalfs status`");
    }
}

/// The columns from the state on. `failure` is the state of a cache that has not answered.
fn usage_cells(answer: &Answer, failure: &str) -> Vec<String> {
    match answer {
        Ok(usage) => vec![
            green("up"),
            usage.blobs.to_string(),
            HumanBytes(usage.bytes).to_string(),
            usage.hits.to_string(),
            usage.misses.to_string(),
        ],
        Err(why) => vec![red(&format!("{failure}: {why}"))],
    }
}
