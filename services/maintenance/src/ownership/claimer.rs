//! The primary of `global` draws the founding id, and claims the buckets before a second founding can.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster::config::{Cluster, Region};
use cluster::error::Result;
use datastore::BucketConfig;
use fs_client::Client;
use fs_client::connect::{self, ClientOptions, client_failure};
use maintenance_core::ownership::Founding;
use multicast::ids::GroupId;
use partition_replica::{LedGroup, founding_id};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::Claim;

const INTERVAL: Duration = Duration::from_millis(250);
/// The longest pause between attempts on a bucket that is down, unused or another's.
const PAUSE_MAX: Duration = Duration::from_secs(300);

/// Works whenever `led` has the global group.
pub async fn run(
    client: Client,
    client_options: ClientOptions,
    present: watch::Receiver<Cluster>,
    led: watch::Receiver<Vec<LedGroup>>,
) {
    let mut tasks: BTreeMap<u16, (BucketConfig, JoinSet<()>)> = BTreeMap::new();
    loop {
        sleep(INTERVAL).await;
        let global = led.borrow().iter().find(|group| group.id == GroupId::GLOBAL).cloned();
        let Some(ids) = global.and_then(|global| global.read(founding_id::read)) else { continue };

        let cluster = present.borrow().clone();
        let restore = cluster.volume.restored.unwrap_or_default();
        if !ids.into_iter().any(|id| founding_id::is_of(id, restore))
            && let Err(failure) = draw(&cluster, &client_options, restore).await
        {
            tracing::debug!(problem = failure.message(), "cannot draw the founding id yet");
            continue;
        }

        let mut previous = std::mem::take(&mut tasks);
        for region in cluster.regions.iter().filter(|region| region.is_in_use()) {
            let kept = previous.remove(&region.number).filter(|(bucket, _)| *bucket == region.bucket);
            let start = || JoinSet::from_iter([claim(client.clone(), present.clone(), region.clone())]);
            tasks.insert(region.number, kept.unwrap_or_else(|| (region.bucket.clone(), start())));
        }
    }
}

/// Uses a client of its own, because every open session delays the end of unlinked files.
async fn draw(cluster: &Cluster, client_options: &ClientOptions, restore: u64) -> Result {
    let client = connect::connect(cluster, client_options)?;
    let drawn = client.update(founding_id::draw(restore)).await;
    drawn.and(client.close().await).map(drop).map_err(client_failure)
}

/// Returns once the bucket has a claim, whoever's.
async fn claim(client: Client, present: watch::Receiver<Cluster>, region: Region) {
    // A bucket takes no claim until its first mount has stamped it. What was proven before that still holds.
    let mut entitled: Option<Founding> = None;
    let mut pause = INTERVAL;
    loop {
        let cluster = present.borrow().clone();
        let attempt = async {
            let claim = Claim::of(&cluster, &region)?;
            if claim.read().await?.is_some() {
                return Ok(());
            }
            if let Some(founding) = entitled.as_ref().filter(|founding| founding.claim().is_some()) {
                return claim.write(founding).await;
            }

            let founding = super::founding(&client, &cluster).await?;
            claim.prove(&founding, &client, &cluster).await?;
            claim.write(entitled.insert(founding)).await
        };
        let Err(failure) = attempt.await else { return };

        tracing::debug!(region = region.name, problem = failure.message(), "cannot claim the bucket yet");
        sleep(pause).await;
        pause = PAUSE_MAX.min(pause + pause / 8);
    }
}
