//! The names of numbered regions, nodes and directories, for reports.

use std::collections::BTreeMap;

use cluster::config::Cluster;
use fs_client::{Bytes, Client, Errno};
use metadata::wire::types::{FileKind, InodeId, NodeRef};

/// A region's name, or its number if it is unknown.
pub fn region_name(cluster: &Cluster, number: u16) -> String {
    cluster
        .numbered_region(number)
        .map_or_else(|| format!("number {number}"), |region| region.name.clone())
}

/// The [`region_name`] of each number.
pub fn region_names(cluster: &Cluster, numbers: &[u16]) -> Vec<String> {
    numbers.iter().map(|number| region_name(cluster, *number)).collect()
}

/// A node's name, or its number if it is unknown.
pub fn node_name(cluster: &Cluster, id: u32) -> String {
    let mut nodes = cluster.nodes.iter().chain(&cluster.removed);
    nodes
        .find(|node| node.id.0 == id)
        .map_or_else(|| format!("r{id}"), |node| node.name.clone())
}

/// A directory's path, which is empty for the root; `ESTALE` if the directory was removed. `names` caches the names of
/// directories between calls.
pub async fn directory_path(
    client: &Client,
    dir: NodeRef,
    names: &mut BTreeMap<InodeId, Bytes>,
) -> Result<String, Errno> {
    let trees = client.fs().trees();
    let attr = trees
        .follow(dir)
        .await
        .map_err(|_| Errno::EIO)?
        .filter(|attr| attr.nlink > 0)
        .ok_or(Errno::ESTALE)?;
    let above = trees.ancestors(&attr).await.map_err(|_| Errno::EIO)?;

    let mut path = String::new();
    for (parent, child) in above.iter().zip(above.iter().skip(1).chain([&attr])) {
        // A directory's name is found by listing its parent, which also yields the names of its siblings.
        if !names.contains_key(&child.ino) {
            let entries = client.fs().names().list(parent.node()).await?.into_iter();
            names.extend(
                entries
                    .filter(|entry| entry.dirent.kind == FileKind::Directory)
                    .map(|entry| (entry.dirent.ino, entry.name)),
            );
        }
        path = format!(
            "{path}/{}",
            String::from_utf8_lossy(names.get(&child.ino).ok_or(Errno::ENOENT)?)
        );
    }
    Ok(path)
}
