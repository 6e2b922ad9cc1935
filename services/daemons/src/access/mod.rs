//! Keeps the access document of a node or cache node up to date. The saved copy serves tenants after a restart while
//! the global group is out of reach.
//!
//! The *access document* is kept in the global group. It has the rights of all *tenants*: clients that may use only
//! certain subvolumes (directory trees with their own quota).

mod revocations;

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster::config::Cluster;
use cluster::error::Result;
use fs_client::Client;
use metadata::wire::access::{Access, AccessChange};
use metadata::wire::op::FsOp;
use multicast::ids::GroupId;
use multicast::safeguard::Safeguard;
use net::{Trust, codec};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};

use self::revocations::Revocations;

const FILE_NAME: &str = "access";
const REVOCATIONS_FILE_NAME: &str = "revocations";
const FILE_VERSION: u8 = 1;
/// The polling intervals: the first while there are tenants, whose revocation must hold within 2 s, and the second
/// while there are none.
const POLL_INTERVAL: Duration = Duration::from_millis(400);
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);
const POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// The newest document that this process has seen.
pub struct Follower {
    folder: PathBuf,
    /// Identifies the cluster. Each saved file begins with it, so one that another cluster has left is ignored.
    fingerprint: [u8; 32],
    known: Access,
    revocations: Revocations,
}

impl Follower {
    /// Without a readable copy in `folder`, no tenant is admitted until the cluster answers.
    pub fn load(cluster: &Cluster, folder: &Path) -> Result<Follower> {
        let fingerprint = Trust::load(&cluster.authority_file())?.fingerprint().0;
        Ok(Follower {
            folder: folder.into(),
            fingerprint,
            known: read(&folder.join(FILE_NAME), &fingerprint),
            revocations: read(&folder.join(REVOCATIONS_FILE_NAME), &fingerprint),
        })
    }

    /// Calls `enforce` now and after each change. With `may_repair`, it also writes back the revocations that a failover
    /// has lost.
    pub async fn follow(mut self, client: Client, may_repair: bool, enforce: Box<dyn Fn(Access) + Send>) {
        enforce(self.known.clone());
        let mut has_repair_failed = false;
        loop {
            if let Ok(Ok(Some(found))) = timeout(POLL_TIMEOUT, poll(&client, self.known.version)).await {
                let merged = self.merge(&found);
                let is_newer = found.version > self.known.version;
                enforce(merged.clone());
                if !is_newer {
                    // What only the other history has granted is lost, and must not count as revoked by the next change.
                    self.known.tenants.clone_from(&merged.tenants);
                }

                if may_repair && (merged != found || !is_newer) {
                    // All processes wait for a later version than their own, which may be from the dropped history.
                    let version = found.version.max(self.known.version).saturating_add(1);
                    let repair = AccessChange::Restore(Access { version, ..merged });
                    let written = write_back(&client, repair).await;
                    if let Err(error) = &written
                        && !has_repair_failed
                    {
                        tracing::warn!(
                            %error,
                            "cannot write back the tenants' revocations that a failover has dropped; this node enforces \
                             them and tries again; see `globalfs status`"
                        );
                    }
                    has_repair_failed = written.is_err();
                } else if is_newer {
                    self.remember(merged);
                }
            }
            sleep(if self.known.tenants.is_empty() {
                IDLE_POLL_INTERVAL
            } else {
                POLL_INTERVAL
            })
            .await;
        }
    }

    /// The cluster's document without what this process has seen revoked, and with the master keys that it has seen used.
    fn merge(&self, found: &Access) -> Access {
        let mut merged = found.clone();
        if Safeguard::TenantRevocations.is_on() {
            self.revocations.apply(&mut merged, rand::random);
        }
        // The failover has dropped the document's first version, which has drawn the secret.
        if found.version == 0 {
            merged.secret = self.known.secret;
        }

        // Blobs that have survived may need such a key. The last one encrypts new blobs.
        let known_masters = &self.known.masters;
        let missing = Vec::from_iter(known_masters.iter().copied().filter(|id| !found.masters.contains(id)));
        if found.masters.iter().all(|id| known_masters.contains(id)) {
            merged.masters.extend(missing);
        } else {
            merged.masters.splice(..0, missing);
        }
        merged
    }

    fn remember(&mut self, newer: Access) {
        let has_revoked = self.revocations.note(&self.known, &newer);
        self.known = newer;
        if let Err(error) = self.save(has_revoked) {
            tracing::warn!(%error, folder = ?self.folder, "cannot save the tenants; check the disk");
            // After a restart the old copy would admit revoked machines.
            let _ = fs::remove_file(self.folder.join(FILE_NAME));
        }
    }

    fn save(&self, has_revoked: bool) -> anyhow::Result<()> {
        // These go first, because only the old document shows what the new one has revoked.
        if has_revoked {
            self.write(REVOCATIONS_FILE_NAME, &self.revocations)?;
        }
        self.write(FILE_NAME, &self.known)
    }

    fn write(&self, name: &str, value: &impl Serialize) -> anyhow::Result<()> {
        // Only its owner can read it.
        let mut file = tempfile::NamedTempFile::new_in(&self.folder)?;
        file.write_all(&[&self.fingerprint[..], &codec::encode(FILE_VERSION, value)?].concat())?;
        file.as_file().sync_all()?;
        file.persist(self.folder.join(name))?;
        Ok(File::open(&self.folder)?.sync_all()?)
    }
}

async fn write_back(client: &Client, repair: AccessChange) -> anyhow::Result<()> {
    let outcome = timeout(POLL_TIMEOUT, client.update(FsOp::Access(Box::new(repair)))).await??;
    outcome.map_err(|refusal| anyhow::anyhow!("group global has answered {refusal:?}"))?;
    Ok(())
}

/// What [`Follower::write`] has saved, or the default if the file is missing, damaged or another cluster's.
fn read<T: DeserializeOwned + Default>(file: &Path, fingerprint: &[u8]) -> T {
    if !file.exists() {
        return T::default();
    }
    decode(file, fingerprint).unwrap_or_else(|error| {
        tracing::warn!(
            %error,
            ?file,
            "ignoring what this process had saved about tenants; check the disk, and after a failover compare `globalfs \
             tenant list` with what was revoked"
        );
        T::default()
    })
}

fn decode<T: DeserializeOwned>(file: &Path, fingerprint: &[u8]) -> anyhow::Result<T> {
    let bytes = fs::read(file)?;
    let Some(encoded) = bytes.strip_prefix(fingerprint) else {
        anyhow::bail!("the file is damaged, or another cluster's");
    };
    Ok(codec::decode(FILE_VERSION, encoded, encoded.len())?)
}

/// The cluster's document, unless it has the version `known`. An older one means that a failover has lost changes.
async fn poll(client: &Client, known: u64) -> fs_client::Result<Option<Access>> {
    let found = client.access(known).await?;
    if found.as_ref().is_none_or(|found| found.version > known) {
        return Ok(found);
    }
    // The nearest replica may only be behind. This read is linearizable, so the next one is not.
    client.history(GroupId::GLOBAL).await?;
    client.access(known).await
}
