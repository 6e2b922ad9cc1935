//! The `cluster.toml` that `globalfs init` writes.

use std::fmt::Write;
use std::net::IpAddr;

use datastore::BucketConfig;
use multicast::ids::GroupId;

use super::{Cluster, Follow, Group, Limits, Timeouts, Volume};
use crate::units::{ByteSize, TimeSpan};

/// A group has 1, 3 or 5 voters.
const VOTERS_MAX: usize = 5;

/// Buckets that several machines can share.
pub const EXAMPLE_S3: &str = r#"{ url = "s3://my-bucket/us", region = "us-east-1" }"#;
const EXAMPLE_MINIO: &str =
    r#"{ url = "s3://my-bucket/us", endpoint = "https://minio.example.com:9000", credentials_file = "minio.keys" }"#;
const EXAMPLE_FOLDER: &str = r#"{ url = "/mnt/shared/us", create = true }"#;

/// The parameters of a new cluster.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The name.
    pub cluster: String,
    /// Each region's name, with the addresses of its nodes.
    pub regions: Vec<(String, Vec<String>)>,
    /// The buckets, in the order of the regions; empty if none is chosen.
    pub buckets: Vec<BucketConfig>,
    /// The `follow` setting of every region. `Auto` is the default, and is not written, because a file's value
    /// could not be changed by a command.
    pub follow: Follow,
    /// The path of the file that describes an emulated network, if there is to be one.
    pub wan_file: Option<String>,
    /// The `[limits]` section.
    pub limits: Limits,
    /// The root directory.
    pub volume: Volume,
}

impl Plan {
    /// Names and regions of all nodes, in the order of their numbers.
    pub fn nodes(&self) -> Vec<(String, String)> {
        let nodes = self.regions.iter().flat_map(|(region, addresses)| {
            (1..=addresses.len()).map(move |number| (node_name(region, number), region.clone()))
        });
        nodes.collect()
    }

    /// Whether all nodes have loopback addresses.
    pub fn is_on_one_machine(&self) -> bool {
        let is_here = |address: &String| {
            let host = address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host);
            let host = host.trim_matches(['[', ']']);
            host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
        };
        self.regions.iter().flat_map(|(_, addresses)| addresses).all(is_here)
    }
}

/// A region as far as the first voters depend on it.
struct RegionSize<'a> {
    name: &'a str,
    nodes: usize,
}

/// Whether a group of this file has the voters that `globalfs init` gives it. Otherwise an operator has chosen them.
pub fn has_default_voters(file: &Cluster, group: &Group) -> bool {
    let mut sizes = Vec::new();
    for region in &file.regions {
        let nodes = file.nodes.iter().filter(|node| node.region == region.name);
        sizes.push(RegionSize {
            name: &region.name,
            nodes: nodes.count(),
        });
    }

    if group.id == GroupId::GLOBAL {
        return group.voters == global_voters(&sizes);
    }
    let own_region = sizes.iter().find(|region| region.name == group.name);
    own_region.is_some_and(|region| group.voters == region_voters(region.name, region.nodes))
}

/// The global group's voters: one per region, at most [`VOTERS_MAX`]. To make an even number odd, the first region gets
/// two if it has the nodes; otherwise the last region gets none. A sole region has the voters of its own group.
fn global_voters(regions: &[RegionSize<'_>]) -> Vec<String> {
    if let [sole] = regions {
        return region_voters(sole.name, sole.nodes);
    }
    let mut voters: Vec<String> = regions
        .iter()
        .take(VOTERS_MAX)
        .map(|region| node_name(region.name, 1))
        .collect();
    if voters.len().is_multiple_of(2) {
        match regions.first() {
            Some(first) if first.nodes > 1 => voters.push(node_name(first.name, 2)),
            _ => drop(voters.pop()),
        }
    }
    voters
}

/// A region's own group: as many of its nodes as make an odd number.
fn region_voters(region: &str, nodes: usize) -> Vec<String> {
    let odd = if nodes.is_multiple_of(2) {
        nodes.saturating_sub(1)
    } else {
        nodes
    };
    (1..=odd.min(VOTERS_MAX))
        .map(|number| node_name(region, number))
        .collect()
}

/// The name of a region's node, counted from 1.
pub fn node_name(region: &str, number: usize) -> String {
    format!("{region}-{number}")
}

/// The text of `cluster.toml`.
pub fn render(plan: &Plan) -> String {
    let mut out = String::new();
    head(&mut out, plan);
    regions(&mut out, plan);
    nodes(&mut out, plan);
    groups(&mut out, plan);
    rest(&mut out, plan);
    out
}

// Writing to a string cannot fail.
macro_rules! put {
    ($out:expr, $($arg:tt)*) => { let _ = writeln!($out, $($arg)*); };
}

fn head(out: &mut String, plan: &Plan) {
    put!(
        out,
        "# A GlobalFS cluster. Every node and every mount reads this file; keep it the same everywhere."
    );
    put!(
        out,
        "# Relative paths start at this file's directory. Sizes and times need units: 64MiB, 30s."
    );
    put!(out, "# An unknown key is an error.");
    put!(out, "");
    put!(out, "# The cluster's name, also in its certificates.");
    put!(out, "cluster = {:?}", plan.cluster);
    put!(out, "");
}

fn regions(out: &mut String, plan: &Plan) {
    put!(
        out,
        "# Regions are numbered by their order here: add new ones at the end, never reorder."
    );
    put!(
        out,
        "# A bucket is a directory, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX. Further keys:"
    );
    put!(
        out,
        "#   endpoint = \"https://host:9000\"  a server other than the cloud's own"
    );
    put!(
        out,
        "#   region = \"eu-central-1\"         the cloud's name of the region (s3)"
    );
    put!(
        out,
        "#   path_style = true               the bucket's name in the path of requests"
    );
    put!(out, "#   allow_http = true               allow an endpoint without TLS");
    put!(
        out,
        "#   credentials_file = \"FILE\"       instead of the environment (AWS_ACCESS_KEY_ID, ...); `profile` \
         chooses a section"
    );
    put!(
        out,
        "#   credentials = \"machine\"         this machine's role, even with a custom endpoint"
    );
    put!(out, "#   anonymous = true                requests without a signature");
    put!(
        out,
        "#   create = true                   the bucket may be a new one; a missing directory is created"
    );
    let is_on_one_machine = plan.is_on_one_machine();
    if !is_on_one_machine && plan.buckets.is_empty() {
        put!(out, "#");
        put!(
            out,
            "# Every machine must reach the same bucket of a region: with a local directory on each, files would be"
        );
        put!(
            out,
            "# lost. None is chosen yet, and nothing can be mounted until one is. For example:"
        );
        put!(out, "#   bucket = {EXAMPLE_S3}");
        put!(out, "#   bucket = {EXAMPLE_MINIO}");
        put!(
            out,
            "#   bucket = {EXAMPLE_FOLDER}    on a file system that all machines share"
        );
    }
    put!(out, "#");
    put!(
        out,
        "# A region gets replicas of other regions' groups, so that its mounts read nearby. `follow = false` keeps"
    );
    put!(
        out,
        "# them out, and `follow = true` asks for all of them, however many regions there are."
    );
    put!(out, "# With `access = \"read\"` a region is a read-only mirror.");
    for (at, (region, _)) in plan.regions.iter().enumerate() {
        put!(out, "");
        put!(out, "[[region]]");
        put!(out, "name = {region:?}");
        if let Some(bucket) = plan.buckets.get(at) {
            put!(out, "bucket = {}", inline_table(bucket));
        } else if is_on_one_machine {
            put!(out, "bucket = {{ url = \"buckets/{region}\", create = true }}");
        } else {
            put!(out, "bucket = {{ url = \"{}\" }}", BucketConfig::UNCHOSEN);
        }
        if plan.follow != Follow::Auto {
            put!(out, "follow = {}", plan.follow.name());
        }
    }
    put!(out, "");
}

/// A bucket as a TOML inline table: the keys that differ from their defaults, `url` first.
pub fn inline_table(bucket: &BucketConfig) -> String {
    let mut table = toml::Table::try_from(bucket).unwrap_or_default();
    table.retain(|key, value| key == "path_style" || value.as_bool() != Some(false));
    let url = table.remove_entry("url");
    let pairs: Vec<_> = url
        .into_iter()
        .chain(table)
        .map(|(key, value)| format!("{key} = {value}"))
        .collect();
    format!("{{ {} }}", pairs.join(", "))
}

fn nodes(out: &mut String, plan: &Plan) {
    put!(
        out,
        "# Nodes: processes that host replicas (globalfs node --name NAME). One that has lost its disk restarts with"
    );
    put!(
        out,
        "# --initialise. `listen` is the listen address if it differs from `address`, such as \"0.0.0.0:4400\"."
    );
    let mut number = 0;
    for (region, addresses) in &plan.regions {
        for (at, address) in addresses.iter().enumerate() {
            number += 1;
            let name = node_name(region, at + 1);
            put!(out, "");
            put!(out, "[[node]]");
            put!(out, "number = {number}");
            put!(out, "name = {name:?}");
            put!(out, "region = {region:?}");
            put!(out, "address = {address:?}");
            put!(out, "data = \"nodes/{name}\"");
        }
    }
    put!(out, "");
}

fn groups(out: &mut String, plan: &Plan) {
    put!(
        out,
        "# Replica groups, numbered by their order here: add new ones at the end. The first is \"global\" and holds \
         the root."
    );
    put!(
        out,
        "# A later one begins on nodes that the cluster was founded with: `globalfs group replace` moves it to \
         newer ones."
    );
    put!(
        out,
        "# 1, 3 or 5 voters; a majority of them must be up for updates. The first one is the preferred primary."
    );
    put!(
        out,
        "# The nodes replace and add members by themselves, except in a group whose voters you change here."
    );
    put!(out, "");
    put!(out, "[[group]]");
    put!(out, "name = \"global\"");
    let sizes = Vec::from_iter(plan.regions.iter().map(|(name, addresses)| RegionSize {
        name,
        nodes: addresses.len(),
    }));
    put!(out, "voters = {:?}", global_voters(&sizes));
    for (region, addresses) in &plan.regions {
        put!(out, "");
        put!(out, "[[group]]");
        put!(out, "name = {region:?}");
        put!(out, "voters = {:?}", region_voters(region, addresses.len()));
    }
    put!(out, "");
    put!(
        out,
        "# Top-level directories that `globalfs up` creates on a group of their own. Afterwards placement belongs \
         to the"
    );
    put!(out, "# directory and is changed with `globalfs place set`.");
    for (region, _) in &plan.regions {
        put!(out, "");
        put!(out, "[[placement]]");
        put!(out, "path = \"/{region}\"");
        put!(out, "group = {region:?}");
    }
    put!(out, "");
}

/// Writes the sections `[volume]`, `[tls]`, `[limits]`, `[timeouts]` and `[wan]`.
fn rest(out: &mut String, plan: &Plan) {
    let (limits, times) = (plan.limits, Timeouts::default());
    put!(
        out,
        "# The root directory of the volume when it is started for the first time; later changes here have no effect."
    );
    put!(out, "[volume]");
    put!(out, "created_unix_s = {}", plan.volume.created_unix_s);
    put!(out, "uid = {}", plan.volume.uid);
    put!(out, "gid = {}", plan.volume.gid);
    put!(out, "mode = \"{:04o}\"", plan.volume.mode);
    put!(
        out,
        "# The level at which groups are founded; the version on every node must support it. Raise it later with"
    );
    put!(out, "# `globalfs upgrade`, not here.");
    put!(out, "level = {}", plan.volume.level);
    if let Some(key) = plan.volume.key {
        put!(
            out,
            "# All file contents are encrypted, and are lost without tls/content.keys. This is the id of its first key."
        );
        put!(out, "key = \"{key}\"");
    }
    put!(out, "");
    put!(
        out,
        "# Certificates and keys: ca.crt, node.NAME.crt and .key, client.NAME.crt and .key. A machine needs ca.crt \
         and its"
    );
    put!(out, "# own; ca.key signs new ones and is best kept elsewhere.");
    put!(out, "[tls]");
    put!(out, "folder = \"tls\"");
    put!(out, "");

    put!(out, "[limits]");
    // A default is written commented out, because it may depend on this machine, and all machines use the file.
    let unless = |is_default: bool| if is_default { "# " } else { "" };
    let Limits {
        node_memory,
        client_memory,
        ..
    } = Limits::default();
    put!(
        out,
        "# Memory of a node, whatever the number of files. By default 1/32 of its machine's, 256MiB to 8GiB."
    );
    put!(
        out,
        "{}node_memory = \"{}\"",
        unless(limits.node_memory == node_memory),
        limits.node_memory
    );
    put!(
        out,
        "# Size of a node's log beyond which `globalfs status` warns and names the cause, usually an unreachable \
         voter."
    );
    put!(out, "node_log = \"{}\"", limits.node_log);
    put!(
        out,
        "# Memory of a mount for caches and buffers. By default 1/64 of its machine's, 256MiB to 4GiB."
    );
    put!(
        out,
        "{}client_memory = \"{}\"",
        unless(limits.client_memory == client_memory),
        limits.client_memory
    );
    put!(
        out,
        "# Files up to this length travel in the metadata, without a bucket. Fixed when the volume is first started."
    );
    put!(out, "inline = \"{}\"", limits.inline);
    put!(
        out,
        "# A mount's cache of blobs on its local disk; 0 turns it off. By default up to half of that disk."
    );
    put!(
        out,
        "{}cache = \"{}\"",
        unless(limits.cache.is_none()),
        limits.cache.unwrap_or(super::SMALL_CACHE)
    );
    put!(
        out,
        "# Maximum number of unreferenced blobs that a node deletes per second."
    );
    put!(out, "collect_rate = {}", limits.collect_rate);
    put!(
        out,
        "# Objects of its bucket that a region checks per second, to find those that were uploaded and never referred \
         to;"
    );
    put!(
        out,
        "# 0 turns it off. By default as many as one pass per `stray` needs, and at least 100."
    );
    put!(
        out,
        "{}sweep_rate = {}",
        unless(limits.sweep_rate.is_none()),
        limits.sweep_rate.unwrap_or(100)
    );
    put!(
        out,
        "# Bytes per second that a node copies between buckets (see `globalfs data set`); 0 turns it off."
    );
    put!(out, "replicate = \"{}\"", limits.replicate);
    put!(
        out,
        "# Bytes per second that a node rewrites to compact files (see `globalfs compact`); 0 turns it off."
    );
    put!(out, "# compact = \"{}\"", limits.compact);
    put!(out, "");

    put!(out, "[timeouts]");
    put!(
        out,
        "# How long a call on a mount waits for nodes or buckets before it fails with ETIMEDOUT or EIO."
    );
    put!(out, "deadline = \"{}\"", TimeSpan(times.deadline));
    put!(
        out,
        "# How long a group waits for its primary before another voter takes over."
    );
    put!(out, "election = \"{}\"", TimeSpan(times.election));
    put!(out, "# How long an unreachable mount keeps its locks and open files.");
    put!(out, "session = \"{}\"", TimeSpan(times.session));
    put!(
        out,
        "# How long a blob stays in its bucket after nothing refers to it any more: readers may still be using it."
    );
    put!(out, "collect = \"{}\"", TimeSpan(times.collect));
    put!(
        out,
        "# How long a blob is kept that was uploaded and never referred to (see sweep_rate)."
    );
    put!(out, "stray = \"{}\"", TimeSpan(times.stray));
    put!(
        out,
        "# How often each bucket is compared with the metadata. Lost blobs are then copied again."
    );
    put!(out, "scrub = \"{}\"", TimeSpan(times.scrub));
    put!(
        out,
        "# `globalfs status` reports a problem if a region is further behind a group than this."
    );
    put!(out, "lag = \"{}\"", TimeSpan(times.lag));
    put!(out, "");
    put!(
        out,
        "# Emulates distances between regions on one machine (globalfs wan --help). Leave it out on real networks."
    );
    match &plan.wan_file {
        Some(file) => {
            put!(out, "[wan]");
            put!(out, "file = {file:?}");
        }
        None => {
            put!(out, "# [wan]");
            put!(out, "# file = \"net.wan\"");
        }
    }
}

/// Bounds for a whole cluster on one machine: small, because seven processes share it.
pub fn limits_of_one_machine() -> Limits {
    Limits {
        node_memory: ByteSize(128 << 20),
        client_memory: ByteSize(96 << 20),
        ..Limits::default()
    }
}
