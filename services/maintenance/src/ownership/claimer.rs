//! Claims the cluster's buckets as early as possible, before a node that is founded a second time can.
//!
//! The primary of `global` draws the *founding id*, which tells this cluster from another with the same name and
//! certificates. It then writes that id, the *claim*, into each bucket that has no claim and is proven to be this
//! cluster's. `maintenance_core::ownership` has the rules.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster::config::{Cluster, Region};
use cluster::error::Result;
use datastore::BucketConfig;
use fs_client::Client;
use fs_client::connect::{self, ClientOptions, client_failure};
use maintenance_core::ownership::Founding;
use multicast::ids::GroupId;
use partition_replica::LedGroup;
use partition_replica::founding_id;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::Claim;

/// How often the node checks whether it leads `global`; also the first pause between attempts on a bucket.
const INTERVAL: Duration = Duration::from_millis(250);
/// The longest pause between attempts on a bucket that is down, unused or another founding's.
const PAUSE_MAX: Duration = Duration::from_secs(300);

/// Runs for ever. Draws the id and starts claims only while `led`, the groups that this node leads, includes `global`.
pub async fn run(
    client: Client,
    client_options: ClientOptions,
    present: watch::Receiver<Cluster>,
    led: watch::Receiver<Vec<LedGroup>>,
) {
    // One task for each region. Dropping its `JoinSet` aborts it.
    let mut tasks: BTreeMap<u16, (BucketConfig, JoinSet<()>)> = BTreeMap::new();
    loop {
        sleep(INTERVAL).await;
        let global = led.borrow().iter().find(|group| group.id == GroupId::GLOBAL).cloned();
        let Some(ids) = global.and_then(|global| global.read(founding_id::read)) else {
            continue;
        };

        let cluster = present.borrow().clone();
        // A restored cluster needs an id that was drawn after its restore.
        let restore = cluster.volume.restored.unwrap_or_default();
        if !ids.into_iter().any(|id| founding_id::is_of(id, restore))
            && let Err(failure) = draw(&cluster, &client_options, restore).await
        {
            tracing::debug!(problem = failure.message(), "cannot draw the founding id yet");
            continue;
        }

        // A region keeps its task, even a finished one, until its bucket changes or it goes out of use.
        let mut previous = std::mem::take(&mut tasks);
        for region in cluster.regions.iter().filter(|region| region.is_in_use()) {
            let kept = previous
                .remove(&region.number)
                .filter(|(bucket, _)| *bucket == region.bucket);
            let start = || JoinSet::from_iter([claim(client.clone(), present.clone(), region.clone())]);
            tasks.insert(region.number, kept.unwrap_or_else(|| (region.bucket.clone(), start())));
        }
    }
}

/// Commits a new founding id. Uses a short-lived client, because every open session delays the deletion of unlinked
/// files.
async fn draw(cluster: &Cluster, client_options: &ClientOptions, restore: u64) -> Result {
    let client = connect::connect(cluster, client_options)?;
    let drawn = client.update(founding_id::draw(restore)).await;
    drawn.and(client.close().await).map(drop).map_err(client_failure)
}

/// Tries to claim the region's bucket until it has a claim, whether of this founding or of another.
async fn claim(client: Client, present: watch::Receiver<Cluster>, region: Region) {
    // A bucket accepts no claim until its first mount has stamped it. A proof from before that still holds, so it is
    // kept for the later attempts.
    let mut proven: Option<Founding> = None;
    let mut pause = INTERVAL;
    loop {
        let cluster = present.borrow().clone();
        let attempt = async {
            let claim = Claim::of(&cluster, &region)?;
            if claim.read().await?.is_some() {
                return Ok(());
            }
            if let Some(founding) = proven.as_ref().filter(|founding| founding.claim().is_some()) {
                return claim.write(founding).await;
            }

            let founding = super::founding(&client, &cluster).await?;
            claim.prove(&founding, &client, &cluster).await?;
            claim.write(proven.insert(founding)).await
        };
        let Err(failure) = attempt.await else { return };

        tracing::debug!(
            region = region.name,
            problem = failure.message(),
            "cannot claim the bucket yet"
        );
        sleep(pause).await;
        pause = PAUSE_MAX.min(pause + pause / 8);
    }
}
