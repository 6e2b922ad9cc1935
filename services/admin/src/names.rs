//! The names of numbered regions, nodes and directories, for reports.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use cluster::config::Cluster;
use fs_client::{Client, Errno};
use metadata::wire::outcome::OpError;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{Attr, FileKind, InodeId, NodeRef};

/// Forwarding rows that are followed from each group.
const HOPS_MAX: usize = 16;

/// A region's name, or its number if it is unknown.
pub fn region_name(cluster: &Cluster, number: u16) -> String {
    cluster.numbered_region(number).map_or_else(|| format!("number {number}"), |region| region.name.clone())
}

/// The [`region_name`] of each number.
pub fn region_names(cluster: &Cluster, numbers: &[u16]) -> Vec<String> {
    numbers.iter().map(|number| region_name(cluster, *number)).collect()
}

/// A node's name, or its number if it is unknown.
pub fn node_name(cluster: &Cluster, id: u32) -> String {
    let mut nodes = cluster.nodes.iter().chain(&cluster.removed);
    nodes.find(|node| node.id.0 == id).map_or_else(|| format!("r{id}"), |node| node.name.clone())
}

/// A directory's path, which is empty for the root; `ESTALE` if it was removed. `names` keeps those of the directories that were seen.
pub(crate) async fn directory_path(
    client: &Client,
    cluster: &Cluster,
    dir: NodeRef,
    names: &mut BTreeMap<InodeId, Bytes>,
) -> Result<String, Errno> {
    let (fs, mut path) = (client.fs(), String::new());
    let mut attr = locate(client, cluster, dir).await?;
    while attr.ino != InodeId::ROOT {
        let parent = attr.parent.filter(|_| attr.nlink > 0).ok_or(Errno::ESTALE)?;
        let parent =
            locate(client, cluster, fs.table_or(parent, parent.birth_group())).await.map_err(|_| Errno::EIO)?;
        if !names.contains_key(&attr.ino) {
            let entries = fs.names().list(parent.node()).await?.into_iter();
            names.extend(
                entries
                    .filter(|entry| entry.dirent.kind == FileKind::Directory)
                    .map(|entry| (entry.dirent.ino, entry.name)),
            );
        }
        path = format!("/{}{path}", String::from_utf8_lossy(names.get(&attr.ino).ok_or(Errno::ENOENT)?));
        attr = parent;
    }
    Ok(path)
}

/// A directory that once lived in `dir.home`. A deleted group has taken its forwarding rows along, so the others are
/// asked in turn.
pub(crate) async fn locate(client: &Client, cluster: &Cluster, dir: NodeRef) -> Result<Arc<Attr>, Errno> {
    if cluster.deleted_groups.is_empty() {
        return client.fs().attrs().attr(dir).await;
    }
    let mut unasked = Vec::from_iter(cluster.groups.iter().map(|group| group.id));
    let (mut next, mut is_searching) = (Some(dir.home), false);
    // Forwarding rows can form a loop after a group has lost entries.
    for _ in 0..HOPS_MAX * cluster.groups.len() {
        let Some(group) = next.take().or_else(|| unasked.pop().filter(|_| is_searching)) else {
            return Err(Errno::ESTALE);
        };
        if cluster.deleted_groups.contains(&group) {
            is_searching = true;
            continue;
        }
        match client.query(group, ReadOp::GetAttr { ino: dir.ino }).await.map_err(|_| Errno::EIO)? {
            Ok(ReadAnswer::Attr(attr)) => return Ok(attr.into()),
            Err(OpError::Moved { home, .. }) => next = Some(home),
            Err(error) if Errno::from(&error) == Errno::ESTALE => {}
            _ => return Err(Errno::EIO),
        }
    }
    Err(Errno::EIO)
}
