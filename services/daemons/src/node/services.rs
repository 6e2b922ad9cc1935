//! What a node does for clients with its process's key file and client.
//!
//! The node's server has no key file and no client of its own, so it asks through `NodeServices` for the encryption key
//! of a subvolume, for more of a subvolume's quota, and for all that needs a bucket or the topology. A *subvolume* is a
//! directory tree with its own quota, and its *label* is its number.

use std::collections::BTreeSet;
use std::path::PathBuf;

use cluster::config::{Cluster, subvolume_key};
use datastore::KeyId;
use fs_client::{Client, GroupId};
use futures::future::BoxFuture;
use maintenance::registry::Feed;
use metadata::wire::access::{KeyVersion, Secret};
use metadata::wire::operate::BlobCheck;
use metadata::wire::subvolume::{Amount, Label, Room};
use metadata::wire::types::BlobId;
use multicast::membership::Membership;
use partition_replica::NodeServices;
use partition_replica::backup::{BackupSearch, LogEnd};
use tokio::runtime::Handle;
use tokio::sync::watch;

pub struct Services {
    pub key_file: PathBuf,
    /// The master key with which the cluster was founded, if it is encrypted as a whole.
    pub founding_key: Option<KeyId>,
    pub client: Client,
    pub present: watch::Receiver<Cluster>,
    pub registry: Feed,
    /// The directory in which a backup is replayed.
    pub scratch: PathBuf,
    pub runtime: Handle,
}

impl NodeServices for Services {
    fn founding_key(&self) -> Option<u64> {
        self.founding_key.map(|id| id.0)
    }

    /// Derives a subvolume's key. The key file is read each time, so that a restored one counts at once.
    fn key(&self, label: Label, KeyVersion { master, generation }: KeyVersion) -> Result<Secret, String> {
        let key = subvolume_key(&self.key_file, label, KeyId(master), generation);
        key.map(Secret)
            .map_err(|failure| format!("{}; restore it from its saved copy", failure.message()))
    }

    /// Moves unused quota to a group. `wanting` is that group and the amount that its update adds.
    fn make_room(&self, label: Label, wanting: (GroupId, Amount)) -> BoxFuture<'static, Result<Room, String>> {
        let client = self.client.clone();
        Box::pin(async move {
            client
                .make_room(label, wanting)
                .await
                .map_err(|error| error.to_string())
        })
    }

    fn backup_beyond(&self, group: GroupId, log: LogEnd) -> Result<BackupSearch, String> {
        let cluster = self.present.borrow().clone();
        let search = admin::backup::state_beyond(&cluster, group, log, &self.scratch);
        self.runtime
            .block_on(Box::pin(search))
            .map_err(|failure| failure.message())
    }

    fn check_blobs(&self, check: BlobCheck) -> BoxFuture<'static, Result<Vec<BlobId>, String>> {
        let cluster = self.present.borrow().clone();
        // The caller's thread serves all clients, and must not wait for a bucket's client to be built.
        let checking = self
            .runtime
            .spawn(async move { maintenance::trim::verify::answer(&cluster, &check).await });
        Box::pin(async move {
            let answer = checking.await.map_err(|error| error.to_string())?;
            answer.map_err(|failure| failure.message())
        })
    }

    fn may_log(&self, group: GroupId, members: &Membership, volume: &[u16], allowed_regions: &BTreeSet<u16>) -> bool {
        let registry = self.registry.borrow().clone();
        super::log_reach::stays_within(
            &self.present.borrow(),
            registry.as_deref(),
            group,
            members,
            volume,
            allowed_regions,
        )
    }
}
