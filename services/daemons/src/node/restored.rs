//! The first start of a node in a restored cluster. The buckets have its topology, and the rows of its groups.

use std::pin::pin;
use std::sync::Arc;

use cluster::config::topology::Topology;
use cluster::config::{self, Cluster, Region};
use cluster::error::{ErrorKind, Failure, Result};
use datastore::Bucket;
use futures::TryStreamExt;
use maintenance::backup::archive::{Archive, bucket_failure};
use maintenance::backup::names::{Content, Lineage, Name};
use multicast::ids::GroupId;
use multicast::{Level, Moment, OrderState};
use partition_replica::backup::{Import, Seed};
use tokio::runtime::Handle;

/// Fetches the topology that restore `number` has made, and prepares the loading of its groups.
pub fn fetch(file: &Cluster, region: &str, number: u64, runtime: &Handle) -> Result<(Topology, Seed)> {
    let mut failures = Vec::new();
    let mut read = |archive: Result<Archive>| {
        let read = archive.and_then(|archive| runtime.block_on(archive.restore(number)));
        read.inspect_err(|failure| failures.push(failure.message())).ok()
    };
    let Some(topology) = archives(file, region)?.into_iter().find_map(&mut read) else {
        let problem = format!(
            "{} names restore {number}, which no bucket confirms: {}. If `globalfs backup restore` was interrupted, \
             run it again",
            file.file.display(),
            failures.join("; ")
        );
        return Err(Failure::new(ErrorKind::Config, problem));
    };
    let cluster = file.clone().with_topology(&topology);
    let (groups, runtime) = (cluster.groups.iter().map(|group| group.id).collect(), runtime.clone());
    let archives: Vec<Archive> = archives(&cluster, region)?.into_iter().flatten().collect();
    let load = move |group, import: &mut Import| runtime.block_on(load(&archives, group, number, import));
    Ok((
        topology,
        Seed {
            groups,
            load: Arc::new(load),
        },
    ))
}

/// The backup in each region's bucket, with that of the node's own region first.
fn archives(cluster: &Cluster, own: &str) -> Result<Vec<Result<Archive>>> {
    let keys = config::load_keys(&cluster.key_file())?;
    let mut regions: Vec<&Region> = cluster.regions.iter().collect();
    regions.sort_by_key(|region| region.name != own);
    let open = |region: &Region| {
        Ok(Archive::new(
            Bucket::configure(&region.bucket).map_err(bucket_failure)?,
            keys.clone(),
        ))
    };
    Ok(regions.into_iter().map(open).collect())
}

/// Imports a group's restored rows from the first archive that has their checkpoint.
async fn load(
    archives: &[Archive],
    group: GroupId,
    restore: u64,
    import: &mut Import,
) -> std::result::Result<(), String> {
    // Every restored group begins at the same log index, whatever its level and moment. That index and the restore's
    // number name the *manifest*, the object that leads to the checkpoint (all rows of the group).
    let index = OrderState::restored(group, Level::NEWEST, Moment::ZERO).applied().0;
    let manifest = Name {
        group,
        lineage: Lineage {
            restore,
            times_forced: 0,
        },
        content: Content::Manifest { index },
    };
    let mut failures = Vec::new();
    for archive in archives {
        match archive.checkpoint(manifest).await {
            Ok(parts) => {
                tracing::info!(%group, bucket = archive.bucket().url(), "loading the restored state");
                let mut parts = pin!(parts);
                while let Some(rows) = parts.try_next().await.map_err(|failure| failure.message())? {
                    import.put(&rows).map_err(|error| error.to_string())?;
                }
                return Ok(());
            }
            Err(failure) => failures.push(failure.message()),
        }
    }
    Err(format!(
        "{}; if the group runs already, empty the data directory and use --initialise",
        failures.join("; ")
    ))
}
