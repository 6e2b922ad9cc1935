//! The I/O of a [`CloneDetector`], which is needed while the cluster has only one node.
//!
//! A *clone* runs on a copy of the node's disk and uses the same bucket. Each of the two would take the other's new
//! blobs for *strays* (uploads that no file refers to) and delete them. So each process writes a random signature into
//! one object of the bucket. A process that finds its signature replaced marks the bucket, which stops all deletion.

use std::sync::Arc;
use std::time::Duration;

use cluster::config::{Cluster, Node};
use cluster::error::{ErrorKind, OrKind, Result};
use datastore::Bucket;
use maintenance_core::ownership::CloneDetector;

use super::Deleter;
use crate::ownership::CLONE_MARK;

/// The object that holds the signature of the process that wrote last.
const OBJECT: &str = "globalfs-process";
/// The longest pause between rounds.
const INTERVAL_MAX: Duration = Duration::from_secs(60);
/// At least this many rounds fit into `timeouts.stray`, the age at which a stray may be deleted.
const ROUNDS_PER_STRAY_AGE: u32 = 60;

impl Deleter {
    /// Runs until the runtime stops.
    pub async fn watch_for_clone(self: Arc<Self>) {
        let signature = format!("{:016x}\n", rand::random::<u64>());
        loop {
            let cluster = self.present();
            if let [only] = &cluster.nodes[..]
                && let Err(failure) = self.sign(&cluster, only, &signature).await
            {
                tracing::debug!(problem = failure.message(), "cannot sign the bucket");
            }
            tokio::time::sleep(INTERVAL_MAX.min(cluster.timeouts.stray / ROUNDS_PER_STRAY_AGE)).await;
        }
    }

    /// One round: reads the signature, marks the bucket if that shows a clone, and signs unless the signature is this
    /// process's.
    async fn sign(&self, cluster: &Cluster, node: &Node, signature: &str) -> Result {
        let region = cluster.region(&node.region)?;
        let bucket = Bucket::configure(&region.bucket)
            .or_kind(ErrorKind::Config)?
            .owned_by(cluster.owner_of_bucket(region)?);
        let put = async |name| {
            bucket
                .put_named(name, signature.to_owned().into())
                .await
                .or_kind(ErrorKind::Unavailable)
        };

        let found = bucket.get_named(OBJECT).await.or_kind(ErrorKind::Unavailable)?;
        let is_own = found.map(|found| found == signature);
        // The mark outlasts the original's next restart, during which the clone would conclude that it is alone.
        if self.clone_detector.lock().shows_clone(is_own) {
            tracing::error!("a clone of this node uses the same bucket, so no blob is deleted: stop the clone");
            put(CLONE_MARK).await?;
        }
        if is_own != Some(true) {
            put(OBJECT).await?;
            self.clone_detector.lock().note_signed();
        }
        Ok(())
    }

    /// The reason why apparent strays may be the new blobs of a clone; `None` if there is no such doubt.
    pub(super) fn doubt_of_strays(&self, cluster: &Cluster) -> Option<String> {
        let watch: CloneDetector = *self.clone_detector.lock();
        // Only a node runs the detector. A tool has no data directory.
        let is_watching = self.data.is_some() && cluster.nodes.len() == 1;
        (is_watching && !watch.is_alone())
            .then(|| format!("the bucket's object `{OBJECT}` does not rule out a clone yet"))
    }
}
