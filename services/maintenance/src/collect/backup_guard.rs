//! Keeps a cluster from deleting blobs that only a backup knows.
//!
//! Nodes that were founded anew, or put back from old disks, know less than the backup in their buckets. The backup's
//! writers then [stop](maintenance_core::fork). History is kept from the backup's last point on, so the blobs that
//! these nodes do know are safe. This file covers the other two dangers: strays, and a cluster that does not know of
//! the backup at all.
//!
//! A *stray* is a blob in a bucket that no group knows. Strays are deleted only while the cluster's own backup
//! advances. A cluster whose backup is off deletes no blob at all if it finds a backup in its buckets.

use std::time::Duration;

use cluster::config::Cluster;
use cluster::error::Result;
use datastore::BlobStore;
use fs_client::Client;
use multicast::ids::GroupId;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::backup::{self, SEGMENT_INTERVAL};

/// For how long an answer that allows deletions is relied on.
const VALIDITY: Duration = Duration::from_secs(300);
/// A backup that works passes any moment within this time.
const PATIENCE: Duration = SEGMENT_INTERVAL.saturating_mul(4);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// When each check has last passed.
#[derive(Default)]
pub(super) struct BackupGuard {
    none_is_foreign: Mutex<Option<Instant>>,
    own_advances: Mutex<Option<Instant>>,
}

fn is_valid(passed: &Mutex<Option<Instant>>) -> bool {
    passed.lock().is_some_and(|at| at.elapsed() < VALIDITY)
}

impl BackupGuard {
    /// The reason to delete nothing, if the buckets hold a backup although the cluster's is off. `are_strays` is false
    /// if the blobs to delete are garbage, which this cluster's own files have used.
    pub(super) async fn foreign_backup(
        &self,
        cluster: &Cluster,
        store: &BlobStore,
        are_strays: bool,
    ) -> Option<String> {
        if cluster.backup_key.is_some() || (!are_strays && is_valid(&self.none_is_foreign)) {
            return None;
        }
        let found = store.has_named(&backup::names::folder_of(GroupId::GLOBAL)).await;
        *self.none_is_foreign.lock() = matches!(found, Ok(false)).then(Instant::now);
        match found {
            Ok(true) => Some(format!(
                "the buckets hold a backup that this cluster has not written, so no {} is deleted: restore it with \
                 `globalfs backup restore`, or delete it with `globalfs backup off --yes`",
                if are_strays { "stray" } else { "blob" }
            )),
            // This cluster has freed its garbage itself, but knows nothing about strays.
            Err(error) if are_strays => Some(format!("no stray is deleted until every bucket can be listed: {error}")),
            _ => None,
        }
    }

    /// The reason to delete no stray, unless the backup of every group passes the present moment.
    pub(super) async fn stalled_backup(&self, client: &Client) -> Result<Option<String>> {
        if is_valid(&self.own_advances) {
            return Ok(None);
        }
        let (deadline, mut present) = (Instant::now() + PATIENCE, None);
        while let Some(progress) = backup::progress(client).await? {
            // An idle cluster's backup is written rarely, but is complete up to the end of the idle time.
            let unchanged_until = backup::activity::fetch(client).await?.backed_up.until;
            if progress.point.max(unchanged_until) >= *present.get_or_insert_with(|| client.clock().moment()) {
                *self.own_advances.lock() = Some(Instant::now());
                break;
            }
            if Instant::now() > deadline {
                let problem = "the backup stands still, and may need blobs that this cluster does not know, so no \
                               stray is deleted: see `globalfs backup status`";
                return Ok(Some(problem.into()));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(None)
    }
}
