//! Decides what becomes of nodes whose data directories are empty.
//!
//! An empty directory is either one of a cluster that has yet to be founded, after `init` or a restore, or a lost disk.
//! Founding a lost cluster again would show an empty volume, or the old state of an earlier restore. Nothing on this
//! machine can tell the two apart, because it may have been lost too. So nodes are founded only if the buckets prove
//! that the cluster has not run: nobody has used them at all, or nobody since the restore.

use std::fs;

use admin::init;
use anyhow::Context;
use cluster::config::{Cluster, Node};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use datastore::Bucket;
use maintenance::backup::archive::{self, bucket_failure};
use maintenance::backup::names::Content;
use maintenance::ownership;
use partition_replica::{INITIALISE_MARKER, STAMP_FILE};

/// Marks the nodes of a cluster that has never run for their first start, and refuses to start one that is lost.
pub async fn prepare(cluster: &Cluster, progress: &Progress) -> Result {
    let empty: Vec<&Node> = cluster.nodes.iter().filter(|node| is_empty(node)).collect();
    if empty.is_empty() {
        return Ok(());
    }
    let is_unfounded = is_unfounded(cluster).await?;
    let used: Vec<&Node> = cluster.nodes.iter().filter(|node| is_used(node)).collect();
    let restore = format!("globalfs backup restore --config {} --yes", cluster.file.display());

    if used.is_empty() {
        if is_unfounded {
            return init::begin(empty.iter().map(|node| node.data.clone()));
        }
        let problem = format!(
            "the nodes' data in {} are gone: put them back, or run `{restore}`. If they never had any, start each \
             once with `globalfs node --found`",
            directories(&empty)
        );
        return Err(Failure::new(ErrorKind::Config, problem));
    }

    if is_unfounded && cluster.volume.restored.is_some() {
        let problem = format!(
            "the restored cluster needs empty nodes, but {} still have the data from before the restore: move them \
             away, and repeat this command",
            directories(&used)
        );
        return Err(Failure::new(ErrorKind::Config, problem));
    }

    // The other nodes' groups can still be mounted.
    progress.warn(format!(
        "the data in {} are gone, so groups that need them stay down: stop, and put them back, or move {} away too and \
         run `{restore}`",
        directories(&empty),
        directories(&used)
    ));
    for node in empty {
        fs::create_dir_all(&node.data).with_context(|| node.data.display().to_string())?;
    }
    Ok(())
}

/// Whether the buckets prove that no node has run yet, since `init` or since the cluster's restore.
async fn is_unfounded(cluster: &Cluster) -> Result<bool> {
    for region in cluster.regions.iter().filter(|region| region.is_in_use()) {
        // The first process that uses a bucket writes its *stamp*.
        let bucket = Bucket::configure(&region.bucket).map_err(bucket_failure)?;
        if bucket.stamp().await.map_err(bucket_failure)?.is_none() {
            continue;
        }

        // A restore stamps the buckets too, but neither claims them nor continues its groups' logs. Either sign can be
        // missing: the first releases wrote no claims, and the backup may be off.
        let Some(restore) = cluster.volume.restored else {
            return Ok(false);
        };
        let objects = archive::list_objects(&region.bucket).await?;
        let has_log = objects
            .iter()
            .any(|name| name.lineage.restore == restore && matches!(name.content, Content::Segment { .. }));
        if has_log || ownership::is_claimed(cluster, region).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether a node has ever started in its directory.
fn is_used(node: &Node) -> bool {
    node.data.join(STAMP_FILE).exists()
}

/// Whether a node has no data, and is not marked for its first start either.
fn is_empty(node: &Node) -> bool {
    !is_used(node) && !node.data.join(INITIALISE_MARKER).exists()
}

fn directories(nodes: &[&Node]) -> String {
    let paths = nodes.iter().map(|node| node.data.display().to_string());
    paths.collect::<Vec<_>>().join(", ")
}
