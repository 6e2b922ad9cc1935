//! A client that reads and writes file contents, for a mount or a program, and follows changes of the cluster.
//!
//! The *topology* is the cluster's own list of regions, buckets, nodes and groups. It is applied on top of *the file*,
//! this machine's `cluster.toml`, which may lack later changes. An attachment polls for changes, and passes them to the
//! client, to its blob store and to the *ring*, which chooses the region's cache node for each blob. It ignores a
//! topology that is older than the one it started with. Age is compared by *epoch*, which each failover raises, and
//! then by version.

use std::sync::Arc;
use std::time::Duration;

use cluster::config::live::LiveConfig;
use cluster::config::topology::Topology;
use cluster::config::{Cluster, Rule};
use cluster::error::Result;
use datastore::{BlobStore, Region};
use net::Endpoint;
use tokio::sync::watch;

use super::cache_peers::Peers;
use super::cache_ring::{Asker, NO_CACHE_NODE, Ring};
use super::{ClientOptions, tenant, topology};
use crate::fs::UnitRule;
use crate::{Client, ClientConfig};

/// How often the client polls for added or removed regions and groups.
pub const TOPOLOGY_INTERVAL: Duration = Duration::from_secs(5);

/// A client with the parts that change with the topology.
pub struct Attachment {
    pub client: Client,
    pub endpoint: Endpoint,
    pub store: BlobStore,
    ring: Arc<Ring>,
    region: String,
    /// The latest description of the cluster.
    present: watch::Sender<Cluster>,
    /// The [rank](Topology::rank) of the topology that the cluster gave at the start.
    first_rank: Option<(u64, u64)>,
}

/// Passes the topology's rules to a client of `region`: the lost regions for which writers no longer wait, the groups
/// of trees with `--survive`, and the rules of `place auto`, which choose a group for each new directory at some depth.
/// A tenant may not name a group, so its directories inherit their placement instead.
pub fn learn_rules(client: &Client, cluster: &Cluster, region: &str) {
    client.fs().writes().set_suspensions(cluster.suspensions());

    let surviving = cluster.groups.iter().filter(|group| !group.survives.is_empty());
    client
        .fs()
        .names()
        .set_surviving_groups(surviving.map(|group| group.id).collect());

    let rules = cluster.rules.iter().filter(|_| cluster.tenant.is_none());
    let own = |rule: &Rule| UnitRule {
        depth: rule.depth,
        group: rule.groups.get(region).copied(),
    };
    client
        .fs()
        .names()
        .set_unit_rules(rules.map(|rule| (rule.directory.ino, own(rule))).collect());
}

impl Attachment {
    /// Checks the region's bucket. Waits for no node, except that a tenant waits to be admitted. Also returns warnings
    /// for the user.
    pub async fn connect(cluster: &Cluster, options: &ClientOptions) -> Result<(Attachment, Vec<String>)> {
        let (endpoint, wan) = super::endpoint(cluster, options)?;
        // Only this client inherits the previous process's session, not the helper clients with the same options.
        let config = ClientConfig {
            handover: options.handover,
            ..super::client_config(cluster, options)
        };
        // A tenant gets its session and its rights from a node. Without a token (`None`) it shows the machine's secret.
        let config = tenant::admitted(cluster, config, &endpoint, None).await?;
        let ring = Ring::new(
            endpoint.clone(),
            config.tenancy.clone().map_or(Asker::Mount, Asker::Tenant),
        );
        let (store, warnings) = match cluster.tenant {
            Some(_) => relayed_store(cluster, options, ring.clone())?,
            None => super::store(cluster, options, wan).await?,
        };
        ring.follow(cluster, &options.region);
        store.share_cache(ring.clone());
        let client = Client::connect(config, endpoint.clone(), Some(store.clone()));
        let (client, region) = (client.map_err(super::client_failure)?, options.region.clone());
        let first_rank = (!cluster.is_topology_unknown).then_some((cluster.epoch, cluster.topology_version));
        let present = watch::Sender::new(cluster.clone());
        let attachment = Attachment {
            client,
            endpoint,
            store,
            ring,
            region,
            present,
            first_rank,
        };
        learn_rules(&attachment.client, cluster, &attachment.region);
        if cluster.region(&attachment.region).is_ok_and(|own| own.lost.is_some()) {
            attachment.client.set_read_only(true);
        }
        Ok((attachment, warnings))
    }

    /// The mounts that the store asks for blobs. There are none until the caller sets them.
    pub fn peers(&self) -> Arc<Peers> {
        self.ring.peers.clone()
    }

    /// Follows the descriptions of the cluster that this client adopts.
    pub fn watch_cluster(&self) -> watch::Receiver<Cluster> {
        self.present.subscribe()
    }

    /// True if `cluster` is older than the topology at the start. That topology was the newest of all nodes, whereas
    /// later ones come from the nearest replica, which may lag.
    fn is_outdated(&self, cluster: &Cluster) -> bool {
        Some((cluster.epoch, cluster.topology_version)) < self.first_rank
    }

    /// Adopts the buckets, cache nodes and placement rules of `cluster`, unless it is outdated.
    pub fn learn(&self, cluster: &Cluster) {
        if self.is_outdated(cluster) {
            return;
        }
        if cluster.tenant.is_none() {
            super::learn_regions(cluster, &self.store);
        } else {
            // The cache node that stores a tenant's blob refuses one of a later generation than its own.
            self.store.raise_bucket_generation(cluster.bucket_generation());
        }
        self.ring.follow(cluster, &self.region);
        learn_rules(&self.client, cluster, &self.region);
        self.present.send_replace(cluster.clone());
    }

    /// Applies changes of the file and the topology for ever. The client refuses changes while its region is given up.
    /// Calls `on_removal` when the region is removed. Nothing more may be written to its bucket then.
    pub async fn follow(self, file: Cluster, on_removal: impl Fn()) {
        let (access, access_changes) = watch::channel(Access::Write);
        let latest = parking_lot::Mutex::new(None);
        let changed = |live: &LiveConfig| {
            let cluster = live.cluster();
            if self.is_outdated(&cluster) {
                return;
            }
            self.learn(&cluster);
            *latest.lock() = Some(cluster.clone());
            self.client.forget_groups(&cluster.deleted_groups);
            let regions = cluster.regions.iter().chain(&cluster.removed_regions);
            for region in regions.filter(|region| region.name == self.region) {
                if region.is_closing {
                    on_removal();
                } else if region.lost.is_some() {
                    access.send_replace(Access::GivenUp);
                } else if region.is_read_only() {
                    access.send_replace(Access::Read);
                } else {
                    access.send_replace(Access::Write);
                }
            }
        };
        // A bucket's credentials may arrive after its region.
        let retry = async {
            loop {
                tokio::time::sleep(TOPOLOGY_INTERVAL).await;
                if let Some(cluster) = latest.lock().as_ref().filter(|cluster| cluster.tenant.is_none()) {
                    super::learn_regions(cluster, &self.store);
                }
            }
        };
        let live = LiveConfig::new(file, Topology::default());
        tokio::join!(
            topology::follow(live, self.client.clone(), TOPOLOGY_INTERVAL, changed),
            retry,
            enforce_access(&self.client, &self.region, access_changes)
        );
    }
}

/// What the topology lets a region's clients do.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    Write,
    Read,
    /// As `Read`, from a failover until the region's return.
    GivenUp,
}

/// Makes the client refuse changes while its region may not write. A mount must stay meanwhile: programs would
/// otherwise go on writing, into the directory that it has covered.
async fn enforce_access(client: &Client, region: &str, mut changes: watch::Receiver<Access>) {
    while changes.changed().await.is_ok() {
        let access = *changes.borrow_and_update();
        if access == Access::GivenUp && !client.fs().is_read_only() {
            tracing::error!(
                region,
                "the region was given up: refusing changes until `globalfs region return`"
            );
            // Each file keeps its error for its own `fsync` or `close`.
            if let Err(error) = client.fs().writes().flush_files().await {
                tracing::error!(%error, "some writes were not committed");
            }
        }
        client.set_read_only(access != Access::Write);
    }
}

/// A tenant's blob store, which reaches buckets only through the region's cache nodes. Also returns warnings.
fn relayed_store(cluster: &Cluster, options: &ClientOptions, ring: Arc<Ring>) -> Result<(BlobStore, Vec<String>)> {
    let (cache, limits) = super::cache_and_limits(options)?;
    let store = BlobStore::relayed(Region(cluster.region_number(&options.region)), ring, cache, limits)?;
    store.raise_bucket_generation(cluster.bucket_generation());
    let lacks_caches = cluster.caches.iter().all(|cache| cache.region != options.region);
    Ok((store, Vec::from_iter(lacks_caches.then(|| NO_CACHE_NODE.to_owned()))))
}
