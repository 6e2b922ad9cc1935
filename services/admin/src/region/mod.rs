//! Adds, changes and removes regions, and handles the loss of one.

pub mod add;
pub mod comeback;
mod confirm;
pub mod failover;
pub mod old_replicas;
pub mod remove;
mod rescue;
pub mod risk;
mod saving;
pub mod set;
mod silent;
mod slices;
pub mod suspension;

use std::path::Path;
use std::time::Duration;

use cluster::config::{self, Cluster, Region};
use cluster::error::{ErrorKind, Failure, Result};
use datastore::BucketConfig;

/// Time for mounts to notice a change of their region, and to flush.
const GRACE: Duration = Duration::from_secs(15);

/// The bucket that is given as a URL or table, or as that of an `other` region, with absolute paths. A new one must
/// not overlap an imported folder.
pub fn chosen_bucket(cluster: &Cluster, bucket: Option<&str>, other: Option<&str>) -> Result<BucketConfig> {
    if let Some(other) = other {
        return Ok(cluster.region(other)?.bucket.clone());
    }
    let located = config::located(base(cluster), config::bucket_option(bucket.unwrap_or_default())?);
    let bucket = located.map_err(|problem| Failure::new(ErrorKind::InvalidInput, format!("--bucket: {problem}")))?;
    cluster.refuse_imported(&bucket)?;
    Ok(bucket)
}

/// The directory at which relative paths start.
fn base(cluster: &Cluster) -> &Path {
    cluster.file.parent().unwrap_or(Path::new("/"))
}

/// A bucket for messages. Buckets of different clouds may have the same URL.
pub fn shown(bucket: &BucketConfig) -> String {
    match &bucket.endpoint {
        Some(endpoint) => format!("{} at {endpoint}", bucket.url),
        None => bucket.url.clone(),
    }
}

/// Describes whether a bucket that `leaving` regions have given up may be deleted. Also returns the regions that need
/// it.
fn fate_of<'a>(bucket: &BucketConfig, cluster: &'a Cluster, leaving: &[&Region]) -> (String, Vec<&'a str>) {
    let (url, _) = config::place_of(bucket);
    let is_inside = |other: &&Region| {
        let (other_url, _) = config::place_of(&other.bucket);
        bucket.may_share_server(&other.bucket) && format!("{other_url}/").starts_with(&format!("{url}/"))
    };
    let staying = cluster
        .regions
        .iter()
        .filter(|other| leaving.iter().all(|region| region.number != other.number));
    let users: Vec<&str> = staying.filter(is_inside).map(|other| other.name.as_str()).collect();
    let fate = match users[..] {
        [] => format!("no region uses the bucket {}", shown(bucket)),
        _ => format!(
            "do not delete the bucket {}: it is still used by {}",
            shown(bucket),
            users.join(", ")
        ),
    };
    (fate, users)
}
