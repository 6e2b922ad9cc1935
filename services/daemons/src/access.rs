//! Keeps the access document of a node or cache node up to date. The saved copy serves tenants after a restart while
//! the global group is out of reach.
//!
//! The *access document* is kept in the global group. It has the rights of all *tenants*: clients that may use only
//! certain subvolumes (directory trees with their own quota).

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster::config::Cluster;
use cluster::error::Result;
use fs_client::Client;
use metadata::wire::access::{ACCESS_BYTES_MAX, Access, AccessChange};
use metadata::wire::op::FsOp;
use net::{Trust, codec};
use tokio::time::{sleep, timeout};

const FILE_NAME: &str = "access";
const FILE_VERSION: u8 = 1;
/// The polling intervals: the first while there are tenants, whose revocation must hold within 2 s, and the second
/// while there are none.
const POLL_INTERVAL: Duration = Duration::from_millis(400);
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);
const POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// The newest document that this process has seen.
pub struct Follower {
    folder: PathBuf,
    /// Identifies the cluster. The saved copy begins with it, so a copy that another cluster has left is ignored.
    fingerprint: [u8; 32],
    known: Access,
}

impl Follower {
    /// Without a readable copy in `folder`, no tenant is admitted until the cluster answers.
    pub fn load(cluster: &Cluster, folder: &Path) -> Result<Follower> {
        let fingerprint = Trust::load(&cluster.authority_file())?.fingerprint().0;
        let bytes = fs::read(folder.join(FILE_NAME)).unwrap_or_default();
        let saved = bytes
            .strip_prefix(&fingerprint)
            .and_then(|rest| codec::decode(FILE_VERSION, rest, ACCESS_BYTES_MAX).ok());
        Ok(Follower {
            folder: folder.into(),
            fingerprint,
            known: saved.unwrap_or_default(),
        })
    }

    /// Calls `enforce` now and after each change. With `may_restore`, it also undoes the loss of changes in a failover.
    pub async fn follow(mut self, client: Client, may_restore: bool, enforce: Box<dyn Fn(Access) + Send>) {
        enforce(self.known.clone());
        loop {
            match timeout(POLL_TIMEOUT, client.access(self.known.version)).await {
                Ok(Ok(Some(newer))) if newer.version > self.known.version => {
                    enforce(newer.clone());
                    self.known = newer;
                    if let Err(error) = self.save() {
                        tracing::warn!(%error, folder = ?self.folder, "cannot save the tenants; check the disk");
                        // After a restart the old copy would admit revoked machines.
                        let _ = fs::remove_file(self.folder.join(FILE_NAME));
                    }
                }
                // The cluster's document is older than this copy, so it has lost changes.
                Ok(Ok(Some(_older))) if may_restore => {
                    let restore = FsOp::Access(Box::new(AccessChange::Restore(self.known.clone())));
                    let _next_time = timeout(POLL_TIMEOUT, client.update(restore)).await;
                }
                _ => {}
            }
            sleep(if self.known.tenants.is_empty() {
                IDLE_POLL_INTERVAL
            } else {
                POLL_INTERVAL
            })
            .await;
        }
    }

    fn save(&self) -> anyhow::Result<()> {
        // Only its owner can read it.
        let mut file = tempfile::NamedTempFile::new_in(&self.folder)?;
        file.write_all(&[&self.fingerprint[..], &codec::encode(FILE_VERSION, &self.known)?].concat())?;
        file.as_file().sync_all()?;
        file.persist(self.folder.join(FILE_NAME))?;
        Ok(File::open(&self.folder)?.sync_all()?)
    }
}
