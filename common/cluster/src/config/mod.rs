//! The cluster's configuration, as the checked type `Cluster`.
//!
//! It has two sources. `Cluster::load` reads and validates the machine's `cluster.toml`, which says how to reach the
//! cluster and has the machine-local settings. `Cluster::with_topology` then applies the *topology*, the list of
//! regions, nodes and groups that the cluster itself stores. Until then, a `Cluster` knows only what the file says.
//!
//! Several regions may share one bucket. A blob in it is then only one copy, and is lost with the bucket's *host*, the
//! region in which the bucket is located. Sharing is not declared: it is detected by comparing URLs and servers.

mod check;
pub mod contacts;
pub mod denied;
pub mod dependencies;
mod error;
mod file;
mod follow;
pub mod home;
pub mod live;
pub mod roster;
pub mod sources;
pub mod template;
pub mod tenant;
#[cfg(test)]
mod tests;
pub mod topology;
pub mod watched;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Read;
use std::net::{SocketAddr, ToSocketAddrs};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use datastore::{BucketConfig, KeyId, Keyring, Owner};
use metadata::wire::subvolume::Label;
use metadata::wire::suspension::Suspensions;
use multicast::Founded;
use multicast::ids::{GroupId, Level, ReplicaId};
use multicast::levels::PLANNER_LEVEL;
use net::wan::Wan;
use net::{Identity, PeerName, Role, Trust};

use crate::error::{ErrorKind, Failure, OrKind, Result};
use crate::hint;
use crate::machine::memory_share;
use crate::units::ByteSize;

pub use check::{REGIONS_MAX, check_address, located};
pub use error::ConfigError;
pub use follow::Follow;

/// Longest `cluster.toml` that is read: a wrong path must not read a disk image.
const FILE_BYTES_MAX: u64 = 4 << 20;
/// The lowest rate, in bytes per second, of a *replicator*, which copies blobs between buckets. It claims each copy for
/// a limited time, and at a lower rate the claim would expire before that one blob may be sent.
pub const REPLICATE_MIN: ByteSize = ByteSize(64 << 10);
/// The client certificate that `status` and other tools use.
pub const TOOL_CLIENT: &str = "admin";
/// The file with the master keys, beside the certificates.
pub const KEY_FILE: &str = "content.keys";
/// Longest key file that is read.
const KEY_FILE_BYTES_MAX: u64 = 64 << 10;

/// A cluster, as its file describes it and, after `with_topology`, as its topology does.
#[derive(Clone, Debug)]
pub struct Cluster {
    /// The absolute path of `cluster.toml`.
    pub file: PathBuf,
    /// The cluster's name, which is also that of its certificate authority.
    pub name: String,
    /// Every client that uses this file acts as this tenant. `globalfs join` writes such files.
    pub tenant: Option<String>,
    /// Set if `setup` or `join` has made the file's directory for a server or a client.
    pub enrolment: Option<home::Enrolment>,
    /// The accepted machines and the planner's settings. Only the topology has them, from the planner's first round on.
    pub roster: Option<Arc<roster::Roster>>,
    /// The regions, ordered by number.
    pub regions: Vec<Region>,
    /// Removed regions; blob ids may still contain their numbers.
    pub removed_regions: Vec<Region>,
    /// The nodes, in the file's order.
    pub nodes: Vec<Node>,
    /// Removed nodes. They may be founders of groups, and their names and numbers stay reserved.
    pub removed: Vec<Node>,
    /// The groups, ordered by id; the first is `global`.
    pub groups: Vec<Group>,
    /// The ids of deleted groups.
    pub deleted_groups: Vec<GroupId>,
    /// The cache nodes; only the topology has them.
    pub caches: Vec<topology::CacheEntry>,
    /// The number of failovers so far.
    pub epoch: u64,
    /// The version of the topology that has been applied; 0 if none has.
    pub topology_version: u64,
    /// The id of the master key that encrypts the backup; `None` if the backup is off.
    pub backup_key: Option<String>,
    /// See [`Topology::logs_first_anywhere`](topology::Topology::logs_first_anywhere).
    pub logs_first_anywhere: bool,
    /// The cluster did not return its topology, so all of the above may be out of date.
    pub is_topology_unknown: bool,
    /// The topology's bucket of each region number, even where the file overrides it.
    pub recorded_buckets: BTreeMap<u16, BucketConfig>,
    /// The directories that `up` and `place apply` create.
    pub placements: Vec<Placement>,
    /// The rules of `place auto`; only the topology has them.
    pub rules: Vec<Rule>,
    /// The buckets from which files were imported, by name; only the topology has them.
    pub sources: BTreeMap<String, sources::SourceEntry>,
    /// The initial attributes of the root directory.
    pub volume: Volume,
    /// Directory of certificates and keys, absolute.
    pub tls: PathBuf,
    /// The `[limits]` section.
    pub limits: Limits,
    /// The `[timeouts]` section.
    pub timeouts: Timeouts,
    /// The file that describes an emulated network, absolute.
    pub wan: Option<PathBuf>,
}

/// A rule of `place auto`: new directories below one directory live in the group of their creator's region.
#[derive(Clone, Debug)]
pub struct Rule {
    /// The directory that has the rule. It may have moved or been removed.
    pub directory: metadata::wire::types::NodeRef,
    /// The rule holds for the directories that are this many levels below `directory`.
    pub depth: u8,
    /// The group of each region, without removed regions and groups that are being deleted.
    pub groups: BTreeMap<String, GroupId>,
}

/// A region with its bucket.
#[derive(Clone, Debug)]
pub struct Region {
    /// The name.
    pub name: String,
    /// The number used in blob ids: the position in the file, unless the topology overrides it.
    pub number: u16,
    /// The region's bucket; directories are absolute.
    pub bucket: BucketConfig,
    /// The `follow` setting: the groups of which it has a replica. `None` if the file leaves it to the topology.
    pub follow: Option<Follow>,
    /// The region gets only the learners that the *planner* chooses, the task with which the servers decide on the
    /// members of groups. That needs [`Follow::Auto`], a cluster with more than three regions, and a region that is not
    /// read-only.
    pub is_selective: bool,
    /// The name of its cloud. Traffic between the regions of one cloud costs less.
    pub cloud: Option<String>,
    /// The `access` setting; `None` if the file leaves it to the topology.
    pub access: Option<Access>,
    /// The region is removed or being removed, so its mounts unmount.
    pub is_closing: bool,
    /// Set from a failover until the region's return.
    pub lost: Option<topology::Lost>,
    /// The changes of its bucket.
    pub history: topology::BucketHistory,
}

/// Where a bucket is: its URL or canonical path, and its [server](BucketConfig::server).
pub type Place = (String, Option<String>);

/// The place of a bucket, as this machine reaches it.
pub fn place_of(bucket: &BucketConfig) -> Place {
    let folder = fs::canonicalize(&bucket.url)
        .ok()
        .map(|folder| folder.display().to_string());
    let url = folder.unwrap_or_else(|| bucket.url.clone());
    (url.trim_end_matches('/').to_owned(), bucket.server())
}

/// True if this machine lacks the credentials file that would tell whether two buckets are one.
pub fn is_sharing_in_doubt(one: &BucketConfig, other: &BucketConfig) -> bool {
    one.url.trim_end_matches('/') == other.url.trim_end_matches('/') && one.is_server_in_doubt(other)
}

/// What a region's mounts may do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Access {
    /// Only read: the region is a read-only mirror
    Read,
    /// Read and write
    #[default]
    Write,
}

/// A process that hosts replicas.
#[derive(Clone, Debug)]
pub struct Node {
    /// The node's number, which also identifies its replicas.
    pub id: ReplicaId,
    /// The name, which is also in the certificate.
    pub name: String,
    /// The name of the node's region.
    pub region: String,
    /// The address at which other machines reach the node, `HOST:PORT`.
    pub address: String,
    /// The listen address, if different from `address`.
    pub listen: Option<String>,
    /// The data directory, absolute.
    pub data: PathBuf,
}

/// A replica group.
#[derive(Clone, Debug)]
pub struct Group {
    /// The position in the file, unless the topology overrides it.
    pub id: GroupId,
    /// The name.
    pub name: String,
    /// Names of the founding voters, the preferred primary first.
    pub voters: Vec<String>,
    /// The level at which the group was founded, and the founding node's disk if that is newer than the cluster. `None`
    /// unless the group is in the topology.
    pub founded: Option<Founded>,
    /// The regions over which `place set --survive` has spread the voters, the leading one first; usually none.
    pub survives: Vec<String>,
    /// The group is being deleted and accepts no new placements.
    pub is_closing: bool,
}

/// A directory at the top that lives on a group of its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    /// The path in the volume, such as `/eu`.
    pub path: String,
    /// The group.
    pub group: GroupId,
}

/// The root directory of a new volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Volume {
    /// Creation time, in seconds since 1970.
    pub created_unix_s: u64,
    /// The owner's user id.
    pub uid: u32,
    /// The owning group's id.
    pub gid: u32,
    /// The permission bits.
    pub mode: u16,
    /// The level at which groups are founded.
    pub level: Level,
    /// The number of the restore whose rows the groups are founded with, if any.
    pub restored: Option<u64>,
    /// If the whole cluster is encrypted: the master key with which it was founded.
    pub key: Option<KeyId>,
}

/// Resource limits. The file that `globalfs init` writes explains them.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Memory of a node.
    pub node_memory: ByteSize,
    /// Size of a node's log beyond which its status warns.
    pub node_log: ByteSize,
    /// Memory of a mount: caches and buffers.
    pub client_memory: ByteSize,
    /// Largest file whose content is stored in the metadata.
    pub inline: ByteSize,
    /// Size of a mount's disk cache. With `None`, it depends on the size of the disk.
    pub cache: Option<ByteSize>,
    /// Unreferenced blobs that a node deletes per second.
    pub collect_rate: u32,
    /// Objects per second that a region checks for never-referenced blobs; 0 disables the sweep. With `None`, the rate
    /// depends on the size of the bucket.
    pub sweep_rate: Option<u32>,
    /// Bytes per second that a node copies between buckets; 0 leaves that to others.
    pub replicate: ByteSize,
    /// Bytes per second that a node rewrites to compact files; 0 leaves that to `globalfs compact`.
    pub compact: ByteSize,
}

/// Timeouts and grace periods.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// How long a call on a mount may wait for nodes or buckets.
    pub deadline: Duration,
    /// How long a group waits for its primary before another voter takes over.
    pub election: Duration,
    /// How long a silent mount keeps its session.
    pub session: Duration,
    /// How long a blob stays after nothing refers to it any more.
    pub collect: Duration,
    /// How long a blob is kept before its first reference.
    pub stray: Duration,
    /// The time between scrubs of a bucket.
    pub scrub: Duration,
    /// How far a region may be behind a group before that is reported as a problem.
    pub lag: Duration,
    /// How long a server may be silent before a spare gets its replicas.
    pub replace: Duration,
    /// How long a region with `follow = "auto"` keeps a learner that it does not read.
    pub unfollow: Duration,
}

/// The default size of the disk caches that are not sized by their disk. `limits.cache` overrides it.
pub const SMALL_CACHE: ByteSize = ByteSize(1 << 30);

impl Default for Volume {
    fn default() -> Self {
        Volume {
            created_unix_s: 0,
            uid: 0,
            gid: 0,
            mode: 0o755,
            level: Level::FIRST,
            restored: None,
            key: None,
        }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            // `memory_share` takes a divisor of the machine's memory, then the least and the most bytes.
            node_memory: memory_share(32, 256 << 20, 8 << 30),
            node_log: ByteSize(1 << 30),
            client_memory: memory_share(64, 256 << 20, 4 << 30),
            inline: ByteSize(4 << 10),
            cache: None,
            collect_rate: 3000,
            sweep_rate: None,
            replicate: ByteSize(64 << 20),
            compact: ByteSize(32 << 20),
        }
    }
}

impl Default for Timeouts {
    fn default() -> Self {
        Timeouts {
            deadline: Duration::from_secs(30),
            election: Duration::from_millis(600),
            session: Duration::from_secs(60),
            collect: Duration::from_secs(600),
            stray: Duration::from_secs(86_400),
            scrub: Duration::from_secs(7 * 86_400),
            lag: Duration::from_secs(60),
            replace: Duration::from_secs(600),
            unfollow: Duration::from_secs(24 * 3600),
        }
    }
}

impl Cluster {
    /// Reads and checks a file.
    pub fn load(path: &Path) -> Result<Cluster> {
        let shown = path.display().to_string();
        let mut file = fs::canonicalize(path).or_kind_with(ErrorKind::Config, || format!("configuration {shown}"))?;
        // Kubernetes links a secret's files into a directory `..TIME`, which differs by pod and goes with each update.
        if file
            .parent()
            .and_then(Path::file_name)
            .is_some_and(|name| name.as_encoded_bytes().starts_with(b".."))
        {
            file = crate::paths::absolute(path);
        }

        let length = fs::metadata(&file).map_or(0, |metadata| metadata.len());
        if length > FILE_BYTES_MAX {
            return Err(Failure::new(
                ErrorKind::Config,
                format!("{shown} exceeds the size limit for a configuration file"),
            ));
        }

        let text = fs::read_to_string(&file).or_kind_with(ErrorKind::Config, || format!("configuration {shown}"))?;
        let cluster = Cluster::parse(&file, &text).or_kind(ErrorKind::Config)?;
        Ok(Cluster {
            enrolment: cluster.home().read(home::ENROLMENT)?,
            ..cluster
        })
    }

    /// The file's directory.
    pub fn home(&self) -> home::Home {
        home::Home(self.file.parent().unwrap_or(Path::new("/")).into())
    }

    /// This machine's name on the roster; empty without an enrolment.
    pub fn own_name(&self) -> &str {
        self.enrolment.as_ref().map_or("", |own| &own.machine.name)
    }

    /// Whether this machine is a server of `setup` or `join`.
    pub fn is_server(&self) -> bool {
        self.enrolment
            .as_ref()
            .is_some_and(|own| own.machine.kind == roster::Kind::Server)
    }

    /// The roster, if machines join by tokens.
    pub fn token_roster(&self) -> Option<&roster::Roster> {
        self.roster.as_deref().filter(|roster| roster.admits_by_token())
    }

    /// Whether the planner chooses the members of this group.
    pub fn is_planned(&self, group: &str) -> bool {
        self.roster
            .as_ref()
            .is_some_and(|roster| !roster.pinned.contains(group))
    }

    /// Whether the nodes run a planner, or are about to. In a cluster that an earlier release of `init` has founded, they
    /// lack the rights for that until the operator asks for one with `globalfs group auto`.
    pub fn has_planner(&self) -> bool {
        self.roster.is_some() || self.enrolment.is_some() || self.volume.level >= PLANNER_LEVEL
    }

    /// The nodes whose own certificates have an operator's rights, which the planner needs.
    ///
    /// These are the nodes that could lead `global`, and so decide on everything anyway. A server that has joined by a
    /// token has an operator's certificate instead, and a node that was added to such a cluster by hand never leads.
    pub fn planning_nodes(&self) -> BTreeSet<String> {
        if !self.has_planner() || self.enrolment.is_some() || self.token_roster().is_some() {
            return BTreeSet::new();
        }

        let mut names = BTreeSet::new();
        for region in &self.regions {
            if region.is_in_use() && !region.is_read_only() {
                let nodes = self.nodes.iter().filter(|node| node.region == region.name);
                names.extend(nodes.map(|node| node.name.clone()));
            }
        }
        names
    }

    /// A checksum of the secrets and buckets that a restore needs. When it changes, a saved recovery file is out of
    /// date.
    pub fn recovery_edition(&self) -> u64 {
        let secrets = self.roster.iter().flat_map(|roster| roster.secrets.values().copied());
        let buckets = self
            .regions
            .iter()
            .chain(&self.removed_regions)
            .map(|region| 1 + region.history.replaced.len() as u64);

        // A restore starts in a region that is in use, so the others are a part of the checksum too. The shift keeps
        // their terms apart from the small counts above.
        let absent = self
            .regions
            .iter()
            .filter(|region| !region.is_in_use())
            .chain(&self.removed_regions);
        let absent = absent.map(|region| (u64::from(region.number) + 1) << 48);
        secrets.chain(buckets).chain(absent).fold(0, u64::wrapping_add)
    }

    /// Checks a file's text. Relative paths in it start at the file's directory.
    pub fn parse(file: &Path, text: &str) -> std::result::Result<Cluster, ConfigError> {
        check::checked(&error::Source { file, text })
    }

    /// The region of that name.
    pub fn region(&self, name: &str) -> Result<&Region> {
        self.regions.iter().find(|region| region.name == name).ok_or_else(|| {
            self.unknown(
                "region",
                name,
                self.regions.iter().map(|region| region.name.as_str()).collect(),
            )
        })
    }

    /// The node of that name.
    pub fn node(&self, name: &str) -> Result<&Node> {
        let missing = || match self.removed.iter().any(|node| node.name == name) {
            true => Failure::new(
                ErrorKind::Config,
                format!("no node {name:?}: it was removed from the cluster already"),
            ),
            false => self.unknown("node", name, self.nodes.iter().map(|node| node.name.as_str()).collect()),
        };
        self.nodes.iter().find(|node| node.name == name).ok_or_else(missing)
    }

    /// As [`Cluster::node`], but also a removed one, which may still be a member of a group.
    pub fn present_or_removed_node(&self, name: &str) -> Result<&Node> {
        self.node(name)
            .or_else(|unknown| self.removed.iter().find(|node| node.name == name).ok_or(unknown))
    }

    /// Whether the bucket of region `other` is hosted in the cloud of region `own`. False if `own` names no cloud.
    pub fn is_in_cloud_of(&self, own: u16, other: u16) -> bool {
        let cloud = self.numbered_region(own).and_then(|region| region.cloud.as_ref());
        cloud.is_some()
            && self
                .numbered_region(other)
                .is_some_and(|other| self.host_of_bucket(other).cloud.as_ref() == cloud)
    }

    /// The group of that name.
    pub fn group(&self, name: &str) -> Result<&Group> {
        self.groups.iter().find(|group| group.name == name).ok_or_else(|| {
            self.unknown(
                "group",
                name,
                self.groups.iter().map(|group| group.name.as_str()).collect(),
            )
        })
    }

    /// A group's name, or its id if the group is unknown.
    pub fn group_name(&self, id: GroupId) -> String {
        let group = self.groups.iter().find(|group| group.id == id);
        group.map_or_else(|| id.to_string(), |group| group.name.clone())
    }

    /// The voters with which a group was founded, the preferred primary first; they may have been removed since.
    pub fn voters<'a>(&'a self, group: &'a Group) -> impl Iterator<Item = &'a Node> {
        group
            .voters
            .iter()
            .filter_map(|name| self.nodes.iter().chain(&self.removed).find(|node| node.name == *name))
    }

    /// The number of the region of that name; 0 if it is unknown or removed.
    pub fn region_number(&self, name: &str) -> u16 {
        self.regions
            .iter()
            .find(|region| region.name == name)
            .map_or(0, |region| region.number)
    }

    /// The region with that number, including removed ones.
    pub fn numbered_region(&self, number: u16) -> Option<&Region> {
        self.regions
            .iter()
            .chain(&self.removed_regions)
            .find(|region| region.number == number)
    }

    /// The regions' names, in the order of their numbers.
    pub fn region_names(&self) -> Vec<String> {
        self.regions.iter().map(|region| region.name.clone()).collect()
    }

    /// The owner that the *stamp* of a region's bucket must name. The stamp is an object that says whose bucket it is.
    pub fn owner_of_bucket(&self, region: &Region) -> Result<Owner> {
        // The fingerprint distinguishes clusters of the same name, even after the authority is replaced.
        let trust = Trust::load(&self.tls.join("ca.crt"))
            .or_kind_with(ErrorKind::Config, || "cannot load the cluster's authority")?;
        Ok(self.owner_under(region, trust.fingerprint().to_string()))
    }

    /// As [`Cluster::owner_of_bucket`], with the fingerprint of any authority.
    pub fn owner_under(&self, region: &Region, authority: String) -> Owner {
        // Removed regions count too, because the stamp of a shared bucket may still name one.
        let all = self.regions.iter().chain(&self.removed_regions);
        let is_in_doubt = |other: &&Region| is_sharing_in_doubt(&region.bucket, &other.bucket);
        let sharing = self
            .ever_sharing(region)
            .filter(|other| other.number != region.number && !is_in_doubt(other));

        // Two credentials files may spell one server in different ways.
        let here = place_of(&region.bucket);
        let may_be_respelled = |other: &Region| {
            let there = place_of(&other.bucket);
            there.0 == here.0 && there.1 != here.1 && region.bucket.may_share_server(&other.bucket)
        };
        let number_of = |other: &Region| datastore::Region(other.number);

        Owner {
            cluster: self.name.clone(),
            authority,
            region: datastore::Region(region.number),
            region_name: region.name.clone(),
            shared_with: sharing.map(number_of).collect(),
            perhaps_shared_with: all
                .filter(|other| is_in_doubt(other) || may_be_respelled(other))
                .map(number_of)
                .collect(),
        }
    }

    /// The numbers of the regions that have this region's bucket, its own included.
    pub fn sharing_bucket(&self, region: &Region) -> BTreeSet<u16> {
        let present = self
            .ever_sharing(region)
            .map(|other| other.number)
            .filter(|other| !self.is_removed(*other));
        present.chain([region.number]).collect()
    }

    /// The regions that have this region's bucket, or had it when they were removed.
    fn ever_sharing(&self, region: &Region) -> impl Iterator<Item = &Region> {
        // A mistake in the file must not make one region's bucket pass for another's. So two regions do not share a
        // bucket if the topology records different ones for them, whatever the file says.
        let recorded = |region: &Region| self.recorded_buckets.get(&region.number).map(place_of);
        let (here, own) = (place_of(&region.bucket), recorded(region));
        let is_recorded_apart =
            move |other: &Region| recorded(other).zip(own.as_ref()).is_some_and(|(one, two)| one != *two);
        let all = self.regions.iter().chain(&self.removed_regions);
        all.filter(move |other| place_of(&other.bucket) == here && !is_recorded_apart(other))
    }

    /// The region in which this region's bucket is located: of those that share it, the one that had it first. A
    /// removed region remains the host only if it was given up in a failover, so that its bucket still counts as lost.
    pub fn host_of_bucket<'a>(&'a self, region: &'a Region) -> &'a Region {
        let hosts = self
            .ever_sharing(region)
            .filter(|other| other.lost.is_some() || !self.is_removed(other.number));
        hosts
            .min_by_key(|other| (other.history.is_borrowed, other.number))
            .unwrap_or(region)
    }

    /// The numbers of the regions that would be without a bucket if this region were lost: those whose bucket is hosted
    /// by it or by a region that is lost already, and the removed ones.
    pub fn buckets_gone_with(&self, region: &Region) -> BTreeSet<u16> {
        let is_gone = |host: &Region| host.number == region.number || host.lost.is_some();
        let gone = self.regions.iter().filter(|other| is_gone(self.host_of_bucket(other)));
        gone.chain(&self.removed_regions).map(|other| other.number).collect()
    }

    /// The regions that writers no longer wait for after a failover, each with the substitute that gets its copies, if
    /// any.
    pub fn suspensions(&self) -> Suspensions {
        let suspension = |region: &Region| {
            let lost = region.lost.as_ref().filter(|lost| lost.is_suspended)?;
            Some((
                region.number,
                lost.substitute.filter(|substitute| !self.is_removed(*substitute)),
            ))
        };
        Suspensions(self.regions.iter().filter_map(suspension).collect())
    }

    /// Whether the region with that number has been removed.
    pub fn is_removed(&self, number: u16) -> bool {
        self.removed_regions.iter().any(|region| region.number == number)
    }

    /// The certificates that may only read, each with its region's number: those of mirrors and of cache nodes.
    pub fn read_only_certificates(&self) -> BTreeMap<PeerName, u16> {
        let peer = |role, name: &String| PeerName {
            role,
            name: name.clone(),
        };
        // A mirror's clients have the certificate that is named after the region, or that of a machine that has joined
        // there.
        let mirrors = self.regions.iter().filter(|region| region.is_read_only());
        let mirrors = mirrors.flat_map(|region| {
            let machines = self.roster.iter().flat_map(|roster| roster.machines.values());
            let joined = machines.filter(|machine| machine.region.as_ref() == Some(&region.name));
            joined
                .map(|machine| &machine.name)
                .chain([&region.name])
                .map(move |name| (peer(Role::Client, name), region.number))
        });

        // A cache node with the name of a node has the same certificate, which must stay able to write.
        let caches = self.caches.iter().filter(|cache| self.node(&cache.name).is_err());
        mirrors
            .chain(caches.map(|cache| (peer(Role::Node, &cache.name), self.region_number(&cache.region))))
            .collect()
    }

    /// Loads the certificate, key and authority with which this process acts as `name` in this role. The identity
    /// refuses the peers that `denied` lists.
    pub fn identity(&self, role: Role, name: &str) -> Result<Identity> {
        let (certificate, key) = self.identity_files(role, name);
        let identity = Identity::load(&certificate, &key, &self.authority_file());
        let (role, name) = self.member(role, name);
        let remedy = match role {
            _ if certificate.exists() => "",
            Role::Client if self.enrolment.is_some() && !self.is_server() => "; run this command on a server",
            Role::Client => "; run `globalfs identity issue` on the machine with ca.key to create one",
            Role::Tenant => "; run `globalfs join` with a new token to get one",
            _ => "",
        };
        let identity =
            identity.or_kind_with(ErrorKind::Config, || format!("certificate of {role} {name:?}{remedy}"))?;

        if fs::metadata(&key).is_ok_and(|metadata| metadata.mode() & 0o077 != 0) {
            tracing::warn!("the key {} can be read by other users: chmod 600 it", key.display());
        }
        if identity.cluster() != self.name {
            let problem = format!(
                "{} belongs to cluster {:?}, but {} describes {:?}",
                certificate.display(),
                identity.cluster(),
                self.file.display(),
                self.name
            );
            return Err(Failure::new(ErrorKind::Config, problem));
        }
        Ok(identity.with_denylist(denied::list(self)))
    }

    /// The certificate for a read-only tool: the admin's if readable, else the region's, else any readable one. Every
    /// client may read.
    pub fn read_only_identity(&self, region: &str) -> String {
        let is_usable = |name: &str| fs::File::open(self.identity_files(Role::Client, name).1).is_ok();
        if let Some(name) = [TOOL_CLIENT, region].into_iter().find(|name| is_usable(name)) {
            return name.to_owned();
        }
        self.client_identities()
            .into_iter()
            .find(|name| is_usable(name))
            .unwrap_or_else(|| TOOL_CLIENT.into())
    }

    /// The name of the certificate for a mount. A joined machine uses its own. Otherwise, if the machine has exactly
    /// one client certificate besides the admin's, and that is not named after a region, it is used. The default is the
    /// region's.
    pub fn mount_identity(&self, region: &str) -> String {
        if let Some(own) = &self.enrolment {
            return own.machine.name.clone();
        }

        let mut own = self.client_identities();
        own.remove(TOOL_CLIENT);
        own.pop_first()
            .filter(|name| own.is_empty() && self.region(name).is_err())
            .unwrap_or_else(|| region.into())
    }

    /// The default certificate of the clients that are not mounts: a joined machine's own, else the region's.
    pub fn program_identity(&self, region: &str) -> String {
        self.enrolment.as_ref().map_or(region, |own| &own.machine.name).into()
    }

    /// The names of the client keys on this machine.
    fn client_identities(&self) -> BTreeSet<String> {
        let entries = fs::read_dir(&self.tls).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        let clients = names.filter_map(|name| Some(name.strip_prefix("client.")?.strip_suffix(".key")?.to_owned()));
        clients.collect()
    }

    /// The emulated network, if there is one.
    pub fn watch_wan(&self) -> Result<Option<Arc<Wan>>> {
        self.wan
            .as_deref()
            .map(Wan::watch)
            .transpose()
            .or_kind(ErrorKind::Config)
    }

    /// The certificates of the authorities.
    pub fn authority_file(&self) -> PathBuf {
        self.tls.join("ca.crt")
    }

    /// The file with the master keys.
    pub fn key_file(&self) -> PathBuf {
        self.tls.join(KEY_FILE)
    }

    /// The role and name of the certificate to use. A tenant's machine has only the tenant's, whichever is asked for.
    fn member<'a>(&'a self, role: Role, name: &'a str) -> (Role, &'a str) {
        self.tenant
            .as_deref()
            .map_or((role, name), |tenant| (Role::Tenant, tenant))
    }

    /// The paths of a member's certificate and key.
    pub fn identity_files(&self, role: Role, name: &str) -> (PathBuf, PathBuf) {
        let (role, name) = self.member(role, name);
        (
            self.tls.join(format!("{role}.{name}.crt")),
            self.tls.join(format!("{role}.{name}.key")),
        )
    }

    /// The error for a name that is not among the `known` ones. `kind` is "region", "node" or "group".
    fn unknown(&self, kind: &str, name: &str, known: Vec<&str>) -> Failure {
        let mut hint = hint::suggestion(name, known.iter().copied());
        if hint.is_empty() {
            hint = format!("; there are {}", known.join(", "));
        }
        let doubt = if self.is_topology_unknown {
            " (the cluster does not answer, and may have more)"
        } else {
            ""
        };
        Failure::new(
            ErrorKind::Config,
            format!("{}: no {kind} {name:?}{hint}{doubt}", self.file.display()),
        )
    }
}

impl Region {
    /// Whether the region is to have a replica of every group.
    pub fn follows(&self) -> bool {
        self.gets_learners() && !self.is_selective
    }

    /// Whether the region gets learners without an operator's command.
    pub fn gets_learners(&self) -> bool {
        self.follow > Some(Follow::Nothing) && self.is_in_use()
    }

    /// False if the region is lost, removed or being removed.
    pub fn is_in_use(&self) -> bool {
        !self.is_closing && self.lost.is_none()
    }

    /// Whether the region is a read-only mirror.
    pub fn is_read_only(&self) -> bool {
        self.access == Some(Access::Read)
    }
}

impl Node {
    /// All addresses of the node: at least one.
    pub fn resolve(&self) -> Result<Vec<SocketAddr>> {
        resolve_all(&self.address).or_kind_with(ErrorKind::Config, || format!("address of node {:?}", self.name))
    }

    /// Resolves the node's listen address.
    pub fn resolve_listen(&self) -> Result<SocketAddr> {
        match &self.listen {
            Some(listen) => {
                resolve(listen).or_kind_with(ErrorKind::Config, || format!("`listen` of node {:?}", self.name))
            }
            None => Ok(self.resolve()?[0]),
        }
    }
}

/// Reads a file with master keys.
pub fn load_keys(path: &Path) -> Result<Keyring> {
    let (about, mut bytes) = (|| format!("key file {}", path.display()), Vec::new());
    let read = fs::File::open(path).and_then(|file| file.take(KEY_FILE_BYTES_MAX).read_to_end(&mut bytes));
    read.or_kind_with(ErrorKind::Config, about)?;
    // Zero bytes suggest that the file was saved as UTF-16.
    let hint = if bytes.contains(&0) {
        "; it must be saved as UTF-8"
    } else {
        ""
    };
    Keyring::parse(&String::from_utf8_lossy(&bytes))
        .map_err(|problem| Failure::new(ErrorKind::Config, format!("{}: {problem}{hint}", about())))
}

/// Derives a subvolume's key from a file with master keys.
pub fn subvolume_key(path: &Path, label: Label, master: KeyId, generation: u64) -> Result<[u8; 32]> {
    let problem = || {
        format!(
            "key file {} is old or from another cluster: it lacks the master key {master}",
            path.display()
        )
    };
    load_keys(path)?
        .subvolume_key(master, label.0, generation)
        .ok_or_else(|| Failure::new(ErrorKind::Config, problem()))
}

/// Parses `--bucket`: a table as in `cluster.toml`, or only a URL or path.
pub fn bucket_option(text: &str) -> Result<BucketConfig> {
    #[derive(serde::Deserialize)]
    struct Document {
        bucket: BucketConfig,
    }
    if !text.trim_start().starts_with('{') {
        return Ok(BucketConfig {
            create: true,
            ..BucketConfig::new(text)
        });
    }
    let parsed: Document =
        toml::from_str(&format!("bucket = {text}")).or_kind_with(ErrorKind::InvalidInput, || "--bucket")?;
    Ok(parsed.bucket)
}

/// Resolves `HOST:PORT` to an address to listen on.
pub fn resolve(address: &str) -> anyhow::Result<SocketAddr> {
    Ok(resolve_all(address)?[0])
}

fn resolve_all(address: &str) -> anyhow::Result<Vec<SocketAddr>> {
    let found: Vec<_> = address
        .to_socket_addrs()
        .with_context(|| format!("{address:?}"))?
        .collect();
    anyhow::ensure!(!found.is_empty(), "{address:?} does not resolve to any address");
    Ok(found)
}
