//! Decides what becomes of nodes whose data directories are empty.
//!
//! An empty directory is either one of a cluster that has yet to be founded, after `init` or a restore, or a lost disk.
//! Founding a lost cluster again would show an empty volume, or the old state of an earlier restore. Nothing on this
//! machine can tell the two apart, because it may have been lost too. So the buckets decide: a cluster that has run has
//! *claimed* them, and a restore leaves them unclaimed.

use std::fs;

use admin::init;
use anyhow::Context;
use cluster::config::{Cluster, Node};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use maintenance::ownership;
use partition_replica::{INITIALISE_MARKER, STAMP_FILE};

/// Marks the nodes of a cluster that has never run for their first start, and refuses to start one that is lost.
pub async fn prepare(cluster: &Cluster, progress: &Progress) -> Result {
    let empty: Vec<&Node> = cluster.nodes.iter().filter(|node| is_empty(node)).collect();
    if empty.is_empty() {
        return Ok(());
    }
    let has_run = ownership::has_claimed_a_bucket(cluster).await?;
    let used: Vec<&Node> = cluster.nodes.iter().filter(|node| is_used(node)).collect();
    let restore = format!("globalfs backup restore --config {} --yes", cluster.file.display());

    if used.is_empty() {
        if !has_run {
            return init::begin(empty.iter().map(|node| node.data.clone()));
        }
        let problem = format!(
            "the nodes' data in {} are gone: put them back, or run `{restore}`",
            directories(&empty)
        );
        return Err(Failure::new(ErrorKind::Config, problem));
    }

    if !has_run && cluster.volume.restored.is_some() {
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
