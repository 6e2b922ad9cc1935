//! Makes the copies in a bucket count again after the bucket was replaced or has lost blobs.
//!
//! The bucket's record in the registry then has `needs_scrub` set. The bucket's *warden*, the node that watches it,
//! runs a *scrub*, which compares the bucket with the metadata and requests the missing copies. It then clears the
//! flag, and the replicators make the copies. This module reads and writes the flag.

use std::time::Duration;

use cluster::config::{Cluster, Region};
use cluster::error::Result;
use fs_client::Client;
use fs_client::connect::{self, client_failure};
use metadata::wire::registry::{BucketIncarnation, BucketRecord, CommandKind, Record, Registry, Subject};

use crate::registry::is_running;
use crate::replicator::age;

/// An update may refer to a blob in the old bucket this long after the record has changed. A scrub that begins earlier
/// could miss that blob, and is repeated.
pub(crate) const SETTLING_TIME: Duration = Duration::from_secs(10);

/// A scrub that a bucket's record asks for.
pub(crate) struct RequestedScrub {
    record: BucketRecord,
    /// The version of `record` in the registry. The flag is cleared only if the record still has this version.
    version: u64,
    /// The settling time has passed, so a scrub that begins now need not be repeated.
    pub is_final: bool,
}

impl RequestedScrub {
    /// The scrub that the region's present bucket needs, if any. `None` also while `region set` runs, because that
    /// command scrubs by itself.
    pub(crate) fn of(registry: &Registry, region: &Region) -> Option<RequestedScrub> {
        let subject = Subject::Bucket(region.number);
        let record = registry
            .bucket(region.number)
            .filter(|record| record.needs_scrub)?
            .clone();
        let is_current = record.incarnation.generation as usize == region.history.replaced.len();
        let is_attended = registry
            .commands()
            .any(|command| is_running(command) && command.kind == CommandKind::Bucket);
        let is_final = age(registry.changed(subject)).is_none_or(|age| age >= SETTLING_TIME);
        (is_current && !is_attended).then(|| RequestedScrub {
            record,
            version: registry.version_of(subject),
            is_final,
        })
    }

    /// After the scrub: lets the copies count again, unless the bucket has come under a new suspicion.
    pub(crate) async fn settle(&self, client: &Client) -> Result {
        let record = Record::Bucket(BucketRecord {
            needs_scrub: false,
            ..self.record.clone()
        });
        client
            .fs()
            .trees()
            .record(record, Some(self.version))
            .await
            .map(drop)
            .map_err(client_failure)
    }
}

/// Asks the warden to scrub a bucket. The bucket's copies do not count until that scrub has ended.
pub async fn request_scrub(client: &Client, region: &Region) -> Result {
    let registry = client.registry().await.map_err(client_failure)?;
    let Some(known) = registry.bucket(region.number) else {
        return Ok(());
    };
    let record = Record::Bucket(BucketRecord {
        needs_scrub: true,
        ..known.clone()
    });
    client
        .fs()
        .trees()
        .record(record, None)
        .await
        .map(drop)
        .map_err(client_failure)
}

/// Runs `scrub`, which must cover the region's whole bucket, and then records that the copies in that bucket count.
pub async fn scrub_and_record(
    client: &Client,
    cluster: &Cluster,
    region: &Region,
    scrub: impl Future<Output = Result>,
) -> Result {
    // The stamp is read first, so that a bucket that is replaced during the scrub is not recorded as scrubbed.
    let stamp = connect::open_bucket(cluster, region)
        .await?
        .stamp_id(&cluster.owner_of_bucket(region)?)
        .await?;
    scrub.await?;

    let Some(stamp) = stamp else { return Ok(()) };
    let incarnation = BucketIncarnation {
        generation: region.history.replaced.len() as u32,
        stamp,
    };
    let record = Record::Bucket(BucketRecord {
        region: region.number,
        incarnation,
        needs_scrub: false,
    });
    client
        .fs()
        .trees()
        .record(record, None)
        .await
        .map(drop)
        .map_err(client_failure)
}
