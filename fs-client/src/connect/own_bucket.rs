//! Opens the bucket that a process writes to: compares it with the topology's, and lets a mount start without it.
//!
//! This machine's `cluster.toml` may name another bucket for its region than the cluster's topology does. Other
//! machines would then miss the blobs that are written here. Two paths or endpoints can also lead to the same bucket,
//! so the buckets' *stamps* are compared: no two buckets have the same stamp.
//!
//! A mount whose bucket is down still starts if blobs are copied between its region and another. A thread then checks
//! the bucket until it works.

use std::pin::pin;
use std::time::Duration;

use anyhow::Context;
use cluster::config::{self, Cluster, place_of};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use datastore::{BlobStore, Bucket, BucketConfig, ErrorClass, Region};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use metadata::wire::copies::CopyStatus;
use tokio::time::timeout;

use super::ClientOptions;

/// A bucket that takes longer counts as down, where a mount can do without it.
const PATIENCE: Duration = Duration::from_secs(5);
/// Time between the checks of a bucket that is down.
const RECHECK_INTERVAL: Duration = Duration::from_secs(3);

/// A mount's bucket at its start.
pub enum OwnBucket {
    /// With warnings for the user.
    Usable(Bucket, Vec<String>),
    /// It is down for this reason, and other regions have copies.
    Down(datastore::Error),
}

/// Checks that a region's bucket works and is the region's. Also returns warnings for the user. With `may_be_full`, a
/// lack of room is only a warning.
pub fn open<'a>(
    cluster: &'a Cluster,
    region: &'a config::Region,
    may_be_full: bool,
) -> BoxFuture<'a, Result<(Bucket, Vec<String>)>> {
    Box::pin(async move {
        // `configure` returns nested results. Outer error: the bucket's owner (cluster and region) cannot be
        // determined. Inner error: the bucket cannot be configured.
        let bucket = super::configure(cluster, region)?.or_kind_with(ErrorKind::Config, || doing(cluster, region))?;
        let mut warnings = Vec::from_iter(compare_with_topology(cluster, region, &bucket).await?);
        warnings.extend(
            bucket
                .inspect(may_be_full)
                .await
                .or_kind_with(ErrorKind::Config, || doing(cluster, region))?,
        );
        Ok((bucket, warnings))
    })
}

/// As [`open`], but a full bucket is usable, and one that is down is no failure if there are copies.
pub async fn open_for_mount(cluster: &Cluster, client_options: &ClientOptions) -> Result<OwnBucket> {
    let region = cluster.region(&client_options.region)?;
    if client_options.settings.is_mirror {
        return open_for_mirror(cluster, region).await;
    }
    let mut opening = pin!(open(cluster, region, true));
    let opened = match timeout(PATIENCE, &mut opening).await {
        Ok(opened) => opened,
        Err(_) if has_copies(cluster, client_options).await? => {
            let reason = format!("no answer within {PATIENCE:?}");
            return Ok(OwnBucket::Down(datastore::Error::Config {
                url: region.bucket.url.clone(),
                reason,
            }));
        }
        Err(_) => opening.await,
    };
    match opened
        .as_ref()
        .err()
        .and_then(|failure| outage(cluster, region, failure))
    {
        Some(error) if has_copies(cluster, client_options).await? => Ok(OwnBucket::Down(error.clone())),
        _ => opened.map(|(bucket, warnings)| OwnBucket::Usable(bucket, warnings)),
    }
}

/// Adds the bucket to the store as soon as it passes the checks that it has missed at the start.
pub fn add_when_usable(cluster: &Cluster, region: &config::Region, store: &BlobStore) -> Result {
    let (cluster, region, store) = (cluster.clone(), region.clone(), store.clone());
    let watch = move || async move {
        let mut has_logged = false;
        while !store.knows(Region(region.number)) {
            match open(&cluster, &region, true).await {
                Ok((bucket, warnings)) => {
                    for warning in &warnings {
                        tracing::warn!("{warning}");
                    }
                    tracing::info!(
                        region = region.name,
                        bucket = bucket.url(),
                        "the region's bucket works again"
                    );
                    store.add(Region(region.number), bucket);
                }
                Err(failure) if outage(&cluster, &region, &failure).is_some() => {}
                // Any other failure is logged only the first time: `replace` returns the flag's old value.
                Err(_) if std::mem::replace(&mut has_logged, true) => {}
                Err(failure) => tracing::error!("{}", failure.message()),
            }
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    };
    // A thread, because opening a folder blocks for as long as its server is away.
    let runtime = tokio::runtime::Handle::current();
    // `sentinel` stops the thread when the runtime shuts down, because the thread's timers would panic after that. Its
    // one task never finishes by itself, so `join_next` returns only when the shutdown cancels the task.
    let mut sentinel = tokio::task::JoinSet::new();
    sentinel.spawn(std::future::pending::<()>());
    let until_the_end = async move || {
        tokio::select! {
            biased;
            _ = sentinel.join_next() => {}
            () = watch() => {}
        }
    };

    let spawned = std::thread::Builder::new()
        .name("bucket".into())
        .spawn(move || runtime.block_on(until_the_end()));
    Ok(spawned.map(drop).context("watching the region's bucket")?)
}

/// A *mirror*, a read-only region, may use the bucket of the region that it mirrors. It must mount while that bucket is
/// unreachable, and read what its caches have. So a temporary failure is only a warning.
async fn open_for_mirror(cluster: &Cluster, region: &config::Region) -> Result<OwnBucket> {
    // The results are nested as in `open`.
    let bucket = super::configure(cluster, region)?.or_kind_with(ErrorKind::Config, || doing(cluster, region))?;
    let warnings = match timeout(PATIENCE, bucket.check_readable()).await {
        Ok(Ok(())) => Vec::new(),
        Ok(Err(error)) if error.class() != ErrorClass::Retry => {
            return Err(error).or_kind_with(ErrorKind::Config, || doing(cluster, region));
        }
        Ok(Err(error)) => vec![error.to_string()],
        Err(_) => vec![format!(
            "bucket {} has not answered within {PATIENCE:?}; check its server",
            bucket.url()
        )],
    };
    Ok(OwnBucket::Usable(bucket, warnings))
}

/// The context for errors about a region's bucket.
fn doing(cluster: &Cluster, region: &config::Region) -> String {
    format!("bucket of region {:?} in {}", region.name, cluster.file.display())
}

/// The topology's bucket of the region, if this machine's file names another place. That takes three conditions:
///
/// - `region` has the file's bucket (`is_of_file`).
/// - This machine can tell the two buckets apart (the first filter).
/// - Their places differ: the URL or canonical path, or the server.
fn overridden<'a>(cluster: &'a Cluster, region: &config::Region) -> Option<&'a BucketConfig> {
    // A command that gives the region a new bucket passes one that is in neither the file nor the topology.
    let is_of_file = cluster
        .region(&region.name)
        .is_ok_and(|known| known.bucket == region.bucket);
    let recorded = cluster.recorded_buckets.get(&region.number);
    // With equal URLs and endpoints, assume one bucket if this machine lacks the credentials that would tell.
    let recorded = recorded.filter(|recorded| {
        recorded.endpoint != region.bucket.endpoint || !config::is_sharing_in_doubt(recorded, &region.bucket)
    });
    recorded.filter(|recorded| is_of_file && place_of(recorded) != place_of(&region.bucket))
}

/// A file may name the topology's bucket by another path or endpoint, so only their stamps tell whether it is the same.
/// Fails if blobs would go where other machines do not look, and returns a warning if that cannot be ruled out.
async fn compare_with_topology(cluster: &Cluster, region: &config::Region, bucket: &Bucket) -> Result<Option<String>> {
    let Some(recorded) = overridden(cluster, region) else {
        return Ok(None);
    };
    let owner = cluster.owner_of_bucket(region)?;
    let examine = async {
        let theirs = Bucket::configure(recorded)?.owned_by(owner);
        if theirs.stamp().await?.is_none() {
            // `check` writes a stamp if the bucket may get one: if it is new, or from a release without stamps.
            theirs.check().await?;
        }
        Ok::<_, datastore::Error>((theirs.stamp().await?, theirs.has_blobs().await?))
    };
    // The stamp of the topology's bucket and whether it has blobs, or `None` if it cannot be examined from here.
    let theirs = timeout(PATIENCE / 2, examine)
        .await
        .ok()
        .and_then(datastore::Result::ok);
    let ours = bucket
        .stamp()
        .await
        .or_kind_with(ErrorKind::Config, || doing(cluster, region))?;
    let (file, name) = (cluster.file.display(), &region.name);
    let (here, there) = (describe(&region.bucket), describe(recorded));
    let difference = format!("{file} gives region {name:?} the bucket {here}, but the cluster has {there}");
    let remedy = format!("correct the file, or the cluster with `globalfs region set {name} --bucket`");
    match (ours, theirs) {
        (Some(ours), Some((Some(theirs), _))) if ours == theirs => Ok(None),
        // This machine's bucket is stamped and readable, and the topology's is unreachable (`None`), unstamped
        // (`(None, _)`) or without blobs (`(_, false)`).
        (Some(_), None | Some((None, _) | (_, false))) if bucket.check_readable().await.is_ok() => Ok(Some(format!(
            "{difference}. If these are two buckets, other machines miss what is written here: {remedy}"
        ))),
        _ => Err(Failure::new(
            ErrorKind::Config,
            format!("{difference}, where other machines would look: {remedy}"),
        )),
    }
}

fn describe(bucket: &BucketConfig) -> String {
    bucket.endpoint.as_ref().map_or_else(
        || bucket.url.clone(),
        |endpoint| format!("{} at {endpoint}", bucket.url),
    )
}

/// The bucket's error, if it may be temporary: if it can end without a change of the configuration.
fn outage<'a>(cluster: &Cluster, region: &config::Region, failure: &'a Failure) -> Option<&'a datastore::Error> {
    let error: &datastore::Error = failure.error.downcast_ref()?;
    let is_folder = region.bucket.is_folder();
    // A missing folder is taken for a disk that is not mounted yet, unless the topology names another path.
    let is_absent = matches!(error, datastore::Error::Config { .. } | datastore::Error::Absent { .. });
    (error.class() == ErrorClass::Retry || is_folder && is_absent && overridden(cluster, region).is_none())
        .then_some(error)
}

/// Whether any group copies blobs between this region and another.
async fn has_copies(cluster: &Cluster, client_options: &ClientOptions) -> Result<bool> {
    let own = cluster.region_number(&client_options.region);
    let involves_own = |status: CopyStatus| {
        // A file's own policy shows only in the directions that have had copies.
        status
            .backlogs
            .iter()
            .any(|(direction, _)| (direction.origin == own) != (direction.target == own))
            || status
                .policy
                .is_some_and(|policy| policy.regions.iter().any(|region| *region != own))
    };
    let client = super::connect(cluster, client_options)?;
    let asked: FuturesUnordered<_> = cluster.groups.iter().map(|group| client.copies(group.id)).collect();
    let found = asked.any(|status| std::future::ready(status.is_ok_and(involves_own)));
    let found = timeout(PATIENCE, found).await.unwrap_or(false);
    if let Err(error) = client.close().await {
        tracing::debug!(%error, "cannot close the client's sessions");
    }
    Ok(found)
}
