//! Builds clients and blob stores from the configuration, for mounts and tools.

pub mod attachment;
pub mod cache_member;
pub mod cache_peers;
pub mod cache_protocol;
pub mod cache_ring;
pub mod default_cache;
pub mod enrolment;
#[doc(hidden)]
pub mod heartbeat;
pub mod members;
mod own_bucket;
pub mod renewal;
pub mod tenant;
pub mod topology;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use cluster::config::{self, Cluster, Node, TOOL_CLIENT};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::units::ByteSize;
use datastore::{
    BlobStore, Bucket, BucketConfig, Cache, CacheConfig, Direct, Link, Locality, Region, StoreLimits, Unreachable,
};
use futures::future::BoxFuture;
use metadata::wire::sources::SourceState;
use net::wan::{Wan, WanSide};
use net::{Endpoint, EndpointConfig, Role};

use self::own_bucket::OwnBucket;
use crate::handover::Handover;
use crate::{Client, ClientConfig, ClientSettings, GroupInfo, Limits, NodeInfo, Timeouts};

/// Size of one entry of the metadata cache.
const CACHE_ENTRY_BYTES: u64 = 300;
/// Limit for flushing and closing sessions, even if nodes are down.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Memory of a client inside a node, which makes few requests.
const NODE_MEMORY: ByteSize = ByteSize(8 << 20);
/// Keep-alives per session timeout, so that a lost one does no harm.
const KEEP_ALIVES_PER_SESSION: u32 = 5;

/// What a client needs beside the cluster's configuration: its identity, its resources and its settings.
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// The client's region.
    pub region: String,
    /// Name of the client's certificate.
    pub identity: String,
    /// Role of that certificate.
    pub role: Role,
    /// Describes the session to operators.
    pub label: String,
    /// How long a call may wait.
    pub deadline: Duration,
    /// What the user has chosen.
    pub settings: ClientSettings,
    /// Memory for caches and buffers.
    pub memory: ByteSize,
    /// Directory and size of the disk cache for blobs. Without a size, the cache adapts to its disk's free space.
    pub cache: Option<(PathBuf, Option<ByteSize>)>,
    /// Without `cache`: the place and size of a disk cache that the client can also do without.
    pub default_cache: Option<(PathBuf, Option<ByteSize>)>,
    /// Whether emulated delays and cuts apply to this client.
    pub emulated: bool,
    /// See [`ClientConfig::handover`].
    pub handover: Handover,
}

impl ClientOptions {
    /// Options for a tool: the admin certificate, no disk cache, little memory.
    pub fn tool(cluster: &Cluster, region: Option<&str>, deadline: Duration) -> Result<ClientOptions> {
        let region = match region {
            Some(name) => cluster.region(name)?.name.clone(),
            None => {
                let own = cluster
                    .enrolment
                    .as_ref()
                    .and_then(|own| cluster.region(&own.region).ok());
                let first = cluster.regions.iter().find(|region| region.lost.is_none());
                own.or(first).unwrap_or(&cluster.regions[0]).name.clone()
            }
        };
        Ok(ClientOptions {
            region,
            identity: TOOL_CLIENT.into(),
            role: Role::Client,
            label: format!("globalfs tool, pid {}", std::process::id()),
            deadline,
            settings: ClientSettings::default(),
            handover: Handover::default(),
            memory: ByteSize(32 << 20),
            cache: None,
            default_cache: None,
            emulated: true,
        })
    }

    /// Options for a read-only tool, which can use any certificate.
    pub fn read_only(cluster: &Cluster, region: Option<&str>, deadline: Duration) -> Result<ClientOptions> {
        let client_options = ClientOptions::tool(cluster, region, deadline)?;
        let identity = cluster.read_only_identity(&client_options.region);
        // A server has only its node's certificate.
        let has_key = |role, name: &str| std::fs::File::open(cluster.identity_files(role, name).1).is_ok();
        let node = cluster.nodes.iter().find(|node| has_key(Role::Node, &node.name));
        Ok(match node.filter(|_| !has_key(Role::Client, &identity)) {
            Some(node) => ClientOptions {
                identity: node.name.clone(),
                role: Role::Node,
                ..client_options
            },
            None => ClientOptions {
                identity,
                ..client_options
            },
        })
    }

    /// Options for a client inside a node, with the node's certificate. `part` names the component in the label.
    pub fn of_node(node: &Node, part: &str, deadline: Duration) -> ClientOptions {
        ClientOptions {
            region: node.region.clone(),
            identity: node.name.clone(),
            role: Role::Node,
            label: format!("{part} of node {}", node.name),
            deadline,
            settings: ClientSettings::default(),
            handover: Handover::default(),
            memory: NODE_MEMORY,
            cache: None,
            default_cache: None,
            emulated: true,
        }
    }
}

/// A socket in the client's region. Must be called inside a runtime.
pub fn endpoint(cluster: &Cluster, client_options: &ClientOptions) -> Result<(Endpoint, Option<Arc<Wan>>)> {
    let identity = cluster.identity(client_options.role, &client_options.identity)?;
    let mut config = EndpointConfig::client(identity);
    let wan = if client_options.emulated {
        cluster.watch_wan()?
    } else {
        None
    };
    if let Some(wan) = &wan {
        let mut nodes = Vec::new();
        for node in &cluster.nodes {
            nodes.extend(
                node.resolve()?
                    .into_iter()
                    .map(|address| (address, node.region.clone())),
            );
        }
        config.wan = Some(WanSide::client(wan.clone(), client_options.region.clone(), nodes));
    }

    // A name may have addresses of both families, now or later. A kernel without IPv6 refuses such a socket.
    let caches = cluster.caches.iter().map(|cache| &cache.address);
    let mut addresses = cluster.nodes.iter().map(|node| &node.address).chain(caches);
    let dual_stack = (std::net::Ipv6Addr::UNSPECIFIED, 0).into();
    if addresses.any(|address| address.parse::<std::net::SocketAddrV4>().is_err())
        && let Ok(endpoint) = Endpoint::bind(EndpointConfig {
            bind: dual_stack,
            ..config.clone()
        })
    {
        return Ok((endpoint, wan));
    }

    Ok((Endpoint::bind(config).or_kind(ErrorKind::Other)?, wan))
}

/// A client for tools: paths and placement, no file contents.
pub fn connect(cluster: &Cluster, client_options: &ClientOptions) -> Result<Client> {
    refuse_tenant(cluster)?;
    let (endpoint, _) = endpoint(cluster, client_options)?;
    Client::connect(client_config(cluster, client_options), endpoint, None).map_err(client_failure)
}

/// Fails if the configuration is a tenant's.
pub fn refuse_tenant(cluster: &Cluster) -> Result {
    let Some(tenant) = &cluster.tenant else { return Ok(()) };
    let problem = format!(
        "{} is the configuration of tenant {tenant}, and tenants may not do this: ask the cluster's operator",
        cluster.file.display()
    );
    Err(Failure::new(ErrorKind::NotPermitted, problem))
}

/// As [`connect`], also for a tenant.
pub fn connect_as_anybody<'a>(
    cluster: &'a Cluster,
    client_options: &'a ClientOptions,
) -> BoxFuture<'a, Result<Client>> {
    Box::pin(async move {
        let (endpoint, _) = endpoint(cluster, client_options)?;
        let config = tenant::admitted(cluster, client_config(cluster, client_options), &endpoint, None).await?;
        Client::connect(config, endpoint, None).map_err(client_failure)
    })
}

/// Runs `work` with a new client and closes the client afterwards.
pub async fn with_client<T>(
    cluster: &Cluster,
    client_options: &ClientOptions,
    work: impl AsyncFnOnce(&Client) -> Result<T>,
) -> Result<T> {
    refuse_tenant(cluster)?;
    with_any_client(cluster, client_options, work).await
}

/// As [`with_client`], also for a tenant.
pub async fn with_any_client<T>(
    cluster: &Cluster,
    client_options: &ClientOptions,
    work: impl AsyncFnOnce(&Client) -> Result<T>,
) -> Result<T> {
    let client = connect_as_anybody(cluster, client_options).await?;
    let done = work(&client).await;
    finish(&client, done)
        .await
        .map_err(|failure| with_group_name(cluster, failure))
}

/// Puts the group's name into a failure's message. A client's errors have only the group's number.
fn with_group_name(cluster: &Cluster, failure: Failure) -> Failure {
    use crate::Error::{Overtaken, SessionLost, Timeout, Unreachable};
    match failure.error.chain().find_map(|cause| cause.downcast_ref()) {
        Some(Timeout { group, .. } | Unreachable { group, .. } | SessionLost { group } | Overtaken { group }) => {
            let (number, name) = (
                format!("group {group}"),
                format!("group {}", cluster.group_name(*group)),
            );
            Failure::new(failure.kind, failure.message().replacen(&number, &name, 1))
        }
        _ => failure,
    }
}

/// Closes a client whose work has ended with `done`.
pub async fn finish<T>(client: &Client, done: Result<T>) -> Result<T> {
    let done = done.map_err(|failure| diagnose_silence(client, failure));
    if let Err(error) = client.close().await {
        tracing::debug!(%error, "cannot close the client's sessions");
    }
    done
}

/// The client's view of the cluster.
pub fn client_config(cluster: &Cluster, client_options: &ClientOptions) -> ClientConfig {
    let nodes = cluster.nodes.iter().map(|node| NodeInfo {
        number: node.id,
        name: node.name.clone(),
        region: node.region.clone(),
        address: node.address.clone(),
    });
    let groups = cluster.groups.iter().map(|group| GroupInfo {
        id: group.id,
        name: group.name.clone(),
        voters: cluster.voters(group).map(|voter| voter.id).collect(),
    });
    let (default_limits, default_times) = (Limits::default(), Timeouts::default());
    // The write buffer, the metadata cache and a journal's copy of its inodes each get a quarter of the memory.
    let dirty = (client_options.memory.0 / 4).clamp(8 << 20, 2 << 30);
    let entries = (client_options.memory.0 / 4 / CACHE_ENTRY_BYTES).clamp(1_000, 10_000_000);

    let mut settings = client_options.settings.clone();
    // Committing small files to the log first needs a compactor, because nothing else uploads the files of a dead
    // mount. It gains nothing if the bucket is a directory, where a put takes no longer than a commit.
    settings.log_first &= cluster.limits.compact.0 > 0
        && cluster
            .region(&client_options.region)
            .is_ok_and(|region| !region.bucket.is_folder());

    ClientConfig {
        label: client_options.label.clone(),
        limits: Limits {
            dirty_bytes_max: usize::try_from(dirty).unwrap_or(usize::MAX),
            cache_entries_max: usize::try_from(entries).unwrap_or(usize::MAX),
            leased_bytes_max: usize::try_from(client_options.memory.0 / 4).unwrap_or(usize::MAX),
            inline_bytes_max: u32::try_from(cluster.limits.inline.0).unwrap_or(u32::MAX),
            ..default_limits
        },
        timeouts: Timeouts {
            deadline: client_options.deadline,
            attempt: default_times.attempt.min(client_options.deadline),
            keep_alive: cluster.timeouts.session / KEEP_ALIVES_PER_SESSION,
            close: CLOSE_TIMEOUT,
            ..default_times
        },
        settings,
        ..ClientConfig::new(client_options.region.clone(), nodes.collect(), groups.collect())
    }
}

/// Opens a region's bucket and checks that it works and belongs to that region.
pub async fn open_bucket(cluster: &Cluster, region: &config::Region) -> Result<Bucket> {
    // `false`: a full bucket is an error.
    let (bucket, warnings) = own_bucket::open(cluster, region, false).await?;
    for warning in &warnings {
        tracing::warn!("{warning}");
    }
    Ok(bucket)
}

/// A mount's blob store over all buckets, and warnings for its user. The mount's own bucket must work now, unless other
/// regions have copies; the others may be unreachable.
pub async fn store(
    cluster: &Cluster,
    client_options: &ClientOptions,
    wan: Option<Arc<Wan>>,
) -> Result<(BlobStore, Vec<String>)> {
    let own = match client_options.handover.is_successor() {
        // This process continues a running mount. Programs are waiting, and need the mount even if its bucket is down.
        true => configure(cluster, cluster.region(&client_options.region)?)?
            .err()
            .map(OwnBucket::Down),
        false => Some(own_bucket::open_for_mount(cluster, client_options).await?),
    };
    let (store, warnings) = store_with(cluster, client_options, wan, own)?;
    if !store.knows(store.local()) {
        own_bucket::add_when_usable(cluster, cluster.region(&client_options.region)?, &store)?;
    }
    Ok((store, warnings))
}

/// Tells the store which regions are in its own cloud, and whether its region uses another region's bucket.
fn learn_locality(cluster: &Cluster, store: &BlobStore) {
    let numbers = cluster
        .regions
        .iter()
        .filter(|region| region.is_in_use())
        .map(|region| region.number);
    let own = store.local().0;
    store.set_locality(Locality {
        same_cloud: numbers
            .filter(|other| cluster.is_in_cloud_of(own, *other))
            .map(Region)
            .collect(),
        is_bucket_borrowed: cluster
            .numbered_region(own)
            .is_some_and(|region| cluster.host_of_bucket(region).number != own),
    });
}

/// As [`store`], but checks no bucket, and logs the warnings.
pub fn store_unchecked(cluster: &Cluster, client_options: &ClientOptions, wan: Option<Arc<Wan>>) -> Result<BlobStore> {
    let (store, warnings) = store_with(cluster, client_options, wan, None)?;
    for warning in &warnings {
        tracing::warn!("{warning}");
    }
    Ok(store)
}

/// Builds a store over all regions' buckets. `own` is the result of checking the client's own bucket; without it, that
/// bucket is configured unchecked, like the others.
fn store_with(
    cluster: &Cluster,
    client_options: &ClientOptions,
    wan: Option<Arc<Wan>>,
    mut own: Option<OwnBucket>,
) -> Result<(BlobStore, Vec<String>)> {
    let (mut buckets, mut unusable, mut warnings, mut outage) = (Vec::new(), Vec::new(), Vec::new(), None);
    let is_tool = own.is_none() && client_options.role == Role::Client;
    for region in &cluster.regions {
        let (name, number) = (&region.name, Region(region.number));
        match own.take_if(|_| *name == client_options.region) {
            Some(OwnBucket::Usable(bucket, found)) => {
                buckets.push((number, bucket));
                warnings.extend(found);
            }
            Some(OwnBucket::Down(error)) => {
                warnings.push(format!(
                    "until the bucket of region {name:?} works again, only files with a copy elsewhere can be read, \
                     and only files with a data policy can be written: {error}"
                ));
                outage = Some(error);
            }
            None => match configure(cluster, region)? {
                Ok(bucket) => buckets.push((number, bucket)),
                // The tools that deal with a lost region must work without its bucket.
                Err(error) if *name == client_options.region && is_tool => outage = Some(error),
                Err(error) if *name == client_options.region => return Err(error).or_kind(ErrorKind::Config),
                Err(error) => {
                    warnings.push(format!(
                        "the bucket of region {name:?} is not usable from here; check its configuration and \
                         credentials: {error}"
                    ));
                    unusable.push(number);
                }
            },
        }
    }

    let (cache, limits) = cache_and_limits(client_options)?;
    let link: Arc<dyn Link> = match wan {
        Some(wan) => Arc::new(EmulatedLink {
            wan,
            cluster: cluster.clone(),
        }),
        None => Arc::new(Direct),
    };
    let local = Region(cluster.region_number(&client_options.region));
    let store = BlobStore::with_outage((local, outage), buckets, cache, link, limits).or_kind(ErrorKind::Config)?;
    for region in unusable {
        store.note_unusable(region);
    }
    learn_locality(cluster, &store);
    learn_sources(cluster, &store);
    store.raise_bucket_generation(cluster.bucket_generation());
    Ok((store, warnings))
}

/// Opens the disk cache, and derives the store's limits from the client's memory. A configured cache must open; if the
/// default cache does not, the client goes without.
fn cache_and_limits(client_options: &ClientOptions) -> Result<(Option<Cache>, StoreLimits)> {
    let memory = usize::try_from(client_options.memory.0).unwrap_or(usize::MAX);
    let config_of = |folder: &PathBuf, size: &Option<ByteSize>| {
        let takes_half_of_disk = size.is_none() && default_cache::may_take_half_of_disk(folder);
        let bytes_max = if takes_half_of_disk {
            u64::MAX
        } else {
            size.unwrap_or(cluster::config::SMALL_CACHE).0
        };
        CacheConfig {
            bytes_max,
            takes_half_of_disk,
            ..CacheConfig::new(folder).with_index_memory(memory / 4)
        }
    };
    let cache = match &client_options.cache {
        Some((folder, size)) if *size != Some(ByteSize(0)) => {
            let config = config_of(folder, size);
            if client_options.handover.is_successor() {
                // A killed predecessor keeps its lock while one of its threads waits in the kernel for this process.
                Cache::break_lock(folder);
            }
            let cache = Cache::open(config);
            Some(cache.or_kind_with(ErrorKind::Config, || format!("cache directory {}", folder.display()))?)
        }
        Some(_) => None,
        None => client_options.default_cache.as_ref().and_then(|(place, size)| {
            let opened = default_cache::open(&config_of(place, size)).inspect_err(|error| {
                let (place, error) = (place.display(), format!("{error:#}"));
                tracing::warn!(%place, error, "no disk cache; choose a directory with cache_dir=, or set cache_size=0");
            });
            opened.ok()
        }),
    };

    if let Some(cache) = &cache {
        // A configured cache may well share its disk with the default ones of earlier mounts.
        cache.watch_disk(default_cache::root()).or_kind(ErrorKind::Other)?;
    }

    // Without a disk cache, fetched data must stay in memory until the kernel has read all its pieces.
    let (fetched, kept) = if cache.is_some() {
        (memory / 4, memory / 16)
    } else {
        (memory / 8, memory / 16 * 3)
    };
    let limits = StoreLimits {
        deadline: client_options.deadline,
        fetch_bytes_max: fetched.clamp(8 << 20, 2 << 30),
        // Enough requests to fill `fetched` with blobs of 2 MiB, half the full length.
        requests_max: (fetched >> 21).clamp(StoreLimits::default().requests_max, 1024),
        memory_bytes_max: kept,
        disk_write_bytes_min: 64 << 10,
        ..StoreLimits::default()
    };
    Ok((cache, limits))
}

/// Replaces an "unavailable" failure with a hint about the network if no node has ever answered the client.
pub fn diagnose_silence(client: &Client, failure: Failure) -> Failure {
    if failure.kind != ErrorKind::Unavailable || client.has_heard() {
        return failure;
    }
    let problem = "no node can be reached from here. Check that the nodes are running, and that UDP passes to their \
     ports in both directions; `globalfs status` lists them";
    Failure::new(ErrorKind::Unavailable, problem)
}

/// Gives the store the buckets from which files were imported.
fn learn_sources(cluster: &Cluster, store: &BlobStore) {
    for (name, source) in &cluster.sources {
        if source.state == SourceState::Removed {
            store.set_source(name, None);
        } else {
            store.set_source(name, Some(&source.bucket));
        }
        store.set_followed(name, !source.follows.is_empty());
    }
}

/// Switches the store to the buckets that `region set` has given to regions, and to the present sources.
pub fn learn_replaced_buckets(cluster: &Cluster, store: &BlobStore) {
    learn_sources(cluster, store);
    learn_locality(cluster, store);
    for region in &cluster.regions {
        store.replace(Region(region.number), region.history.replaced.len(), || {
            configure(cluster, region).ok()?.ok()
        });
    }
    store.raise_bucket_generation(cluster.bucket_generation());
}

/// Adds the buckets of regions that the store does not know yet, and follows replaced ones.
pub fn learn_regions(cluster: &Cluster, store: &BlobStore) {
    learn_replaced_buckets(cluster, store);
    // A bucket that the file leaves open arrives later, with the topology.
    let is_chosen = |region: &&config::Region| region.bucket.url != BucketConfig::UNCHOSEN;
    // The local bucket is missing only while it has not passed its checks.
    let is_new = |region: &&config::Region| !store.knows(Region(region.number)) && region.number != store.local().0;
    for region in cluster.regions.iter().filter(is_chosen).filter(is_new) {
        match configure(cluster, region) {
            Ok(Ok(bucket)) => {
                store.add(Region(region.number), bucket);
                tracing::info!(region = region.name, "added the bucket of a new region");
            }
            Ok(Err(_)) | Err(_) if store.is_unusable(Region(region.number)) => {}
            Ok(Err(error)) => {
                tracing::warn!(
                    region = region.name,
                    %error,
                    "bucket not usable from here; check its configuration and credentials"
                );
                store.note_unusable(Region(region.number));
            }
            Err(failure) => {
                tracing::warn!(
                    region = region.name,
                    problem = failure.message(),
                    "bucket not usable from here; check its configuration and credentials"
                );
            }
        }
    }
}

/// Configures a region's bucket so that it is used only if it belongs to that region. The outer error means that the
/// bucket's owner cannot be determined, the inner one that the bucket cannot be configured.
fn configure(cluster: &Cluster, region: &config::Region) -> Result<datastore::Result<Bucket>> {
    let owner = cluster.owner_of_bucket(region)?;
    Ok(Bucket::configure(&region.bucket).map(|bucket| bucket.owned_by(owner)))
}

/// Maps a client error to its exit code.
pub fn client_failure(error: crate::Error) -> Failure {
    use crate::Error;
    let kind = match &error {
        Error::Timeout { .. } | Error::Unreachable { .. } => ErrorKind::Unavailable,
        Error::SessionLost { .. } | Error::Overtaken { .. } | Error::Net(_) | Error::Closing => ErrorKind::Unavailable,
        Error::Denied(_) => ErrorKind::NotPermitted,
        Error::NoKey(_) | Error::Config(_) | Error::Refused { .. } | Error::Data(_) => ErrorKind::Config,
        Error::Posix(errno) => return posix_failure(*errno, error),
        Error::AfterLoss => return Failure::from(error),
    };
    Failure {
        kind,
        error: error.into(),
    }
}

/// A client's error about a path of the volume.
pub fn path_failure(path: &str, error: crate::Error) -> Failure {
    let errno = match &error {
        crate::Error::Posix(errno) if ![libc::ETIMEDOUT, libc::EHOSTUNREACH].contains(&errno.0) => *errno,
        _ => return client_failure(error),
    };
    let exit = posix_failure(errno, error).kind;
    Failure::new(
        exit,
        format!(
            "{}: {}",
            cluster::text::plain(path),
            std::io::Error::from_raw_os_error(errno.0)
        ),
    )
}

fn posix_failure(errno: crate::Errno, error: crate::Error) -> Failure {
    let kind = match errno.0 {
        libc::EPERM | libc::EACCES | libc::EROFS => ErrorKind::NotPermitted,
        libc::EEXIST | libc::EBUSY | libc::ENOTEMPTY => ErrorKind::Conflict,
        libc::ETIMEDOUT | libc::EHOSTUNREACH => {
            let problem = "no answer before the deadline: the required nodes are unreachable or have no quorum; see \
             `globalfs status`";
            return Failure::new(ErrorKind::Unavailable, problem);
        }
        _ => ErrorKind::Other,
    };
    Failure {
        kind,
        error: error.into(),
    }
}

/// Applies the emulated network's delays and cuts to bucket requests.
struct EmulatedLink {
    wan: Arc<Wan>,
    cluster: Cluster,
}

#[async_trait]
impl Link for EmulatedLink {
    async fn cross(&self, from: Region, to: Region, _bytes: usize) -> std::result::Result<(), Unreachable> {
        let name = |region: Region| {
            self.cluster
                .numbered_region(region.0)
                .map_or("", |region| region.name.as_str())
        };
        let there = self.wan.one_way(name(from), name(to));
        let back = self.wan.one_way(name(to), name(from));
        let (Some(there), Some(back)) = (there, back) else {
            return Err(Unreachable { from, to });
        };
        tokio::time::sleep(there + back).await;
        Ok(())
    }
}
