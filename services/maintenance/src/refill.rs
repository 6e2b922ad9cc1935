//! A bucket's warden scrubs it when the registry says that its copies no longer count. The replicators do the rest.

use std::time::Duration;

use cluster::config::{Cluster, Region};
use cluster::error::Result;
use fs_client::Client;
use fs_client::connect::{self, client_failure};
use metadata::wire::registry::{BucketIncarnation, BucketRecord, CommandKind, Record, Registry, Subject};

use crate::registry::is_running;
use crate::replicator::age;

/// A blob that went to the old bucket may be named by an update so much later, so a scrub that begins earlier is repeated.
pub(crate) const SETTLING_TIME: Duration = Duration::from_secs(10);

/// A scrub that is owed.
pub(crate) struct RequestedScrub {
    record: BucketRecord,
    version: u64,
    /// No further one is needed after a scrub that begins now.
    pub is_final: bool,
}

impl RequestedScrub {
    /// `None` also while `region set` runs, which scrubs by itself.
    pub(crate) fn of(registry: &Registry, region: &Region) -> Option<RequestedScrub> {
        let subject = Subject::Bucket(region.number);
        let record = registry.bucket(region.number).filter(|record| record.needs_scrub)?.clone();
        let is_current = record.incarnation.generation as usize == region.history.replaced.len();
        let is_attended = registry.commands().any(|command| is_running(command) && command.kind == CommandKind::Bucket);
        let is_final = age(registry.changed(subject)).is_none_or(|age| age >= SETTLING_TIME);
        (is_current && !is_attended).then(|| RequestedScrub { record, version: registry.version_of(subject), is_final })
    }

    /// After the scrub: lets the copies count again, unless the bucket has come under a new suspicion.
    pub(crate) async fn settle(&self, client: &Client) -> Result {
        let record = Record::Bucket(BucketRecord { needs_scrub: false, ..self.record.clone() });
        client.fs().trees().record(record, Some(self.version)).await.map(drop).map_err(client_failure)
    }
}

/// Has the warden scrub a bucket. Its copies do not count until then.
pub async fn request_scrub(client: &Client, region: &Region) -> Result {
    let registry = client.registry().await.map_err(client_failure)?;
    let Some(known) = registry.bucket(region.number) else { return Ok(()) };
    let record = Record::Bucket(BucketRecord { needs_scrub: true, ..known.clone() });
    client.fs().trees().record(record, None).await.map(drop).map_err(client_failure)
}

/// Runs a whole scrub of a region's bucket, and records that the copies in that bucket count.
pub async fn certifying(
    client: &Client,
    cluster: &Cluster,
    region: &Region,
    scrub: impl Future<Output = Result>,
) -> Result {
    let stamp = connect::open_bucket(cluster, region).await?.stamp_id(&cluster.owner_of_bucket(region)?).await?;
    scrub.await?;

    let Some(stamp) = stamp else { return Ok(()) };
    let incarnation = BucketIncarnation { generation: region.history.replaced.len() as u32, stamp };
    let record = Record::Bucket(BucketRecord { region: region.number, incarnation, needs_scrub: false });
    client.fs().trees().record(record, None).await.map(drop).map_err(client_failure)
}
