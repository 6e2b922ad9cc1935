//! Avoids transferring a blob between two clouds more than once. Traffic between clouds is expensive, and traffic
//! within one is cheap.
//!
//! If several regions of one cloud copy a blob from another cloud, the region with the lowest number fetches it first.
//! The others wait briefly for the blob to appear there, so that they can copy it within their cloud.

use std::time::Duration;

use cluster::config::Cluster;
use datastore::{BlobId, BlobStore, Region};
use metadata::wire::copies::{CopyStatus, Direction};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

/// The longest wait for one blob. It is short, because a late copy is a risk and a second transfer only a cost.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// The first pause between checks for the blob. Each further pause is half as long again.
const POLL_FIRST: Duration = Duration::from_millis(200);
/// After a wait in vain, the worker does not wait again for this long: the first region lags, or copies other trees.
const PAUSE: Duration = Duration::from_secs(120);

/// The waiting state of one worker of a replicator.
#[derive(Default)]
pub(crate) struct CloudEntry {
    /// The region through which blobs enter this cloud; `None` if the worker need not wait for another region.
    region: Mutex<Option<Region>>,
    /// The worker skips its waits until this time.
    paused_until: Mutex<Option<Instant>>,
}

impl CloudEntry {
    /// Chooses the region to wait for, among those that have pending copies from the same origin. `own` is the region
    /// in which the worker runs.
    pub(crate) fn choose(&self, cluster: &Cluster, own: u16, direction: Direction, status: &CopyStatus) {
        let enters = cluster.is_in_cloud_of(own, direction.target) && !cluster.is_in_cloud_of(own, direction.origin);
        let siblings = status
            .backlogs
            .iter()
            .filter(|(other, _)| enters && other.origin == direction.origin);
        let first = siblings
            .map(|(other, _)| other.target)
            .filter(|target| cluster.is_in_cloud_of(own, *target))
            .min();
        *self.region.lock() = first.filter(|first| *first != direction.target).map(Region);
    }

    /// Waits until the chosen region has the blob, but at most for `WAIT_MAX`, and not beyond `until`.
    pub(crate) async fn await_blob(&self, store: &BlobStore, blob: BlobId, until: Instant) {
        let Some(region) = *self.region.lock() else { return };
        if self.paused_until.lock().is_some_and(|until| Instant::now() < until) {
            return;
        }

        let arrival = async {
            let mut pause = POLL_FIRST;
            while !store.has_object(blob, region).await.ok()? {
                sleep(pause).await;
                pause += pause / 2;
            }
            Some(())
        };
        if timeout_at(until.min(Instant::now() + WAIT_MAX), arrival).await != Ok(Some(())) {
            *self.paused_until.lock() = Some(Instant::now() + PAUSE);
        }
    }
}
