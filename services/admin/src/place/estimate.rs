//! Estimates how many inodes the move of a tree to another group would take along, and how long it would last.

use std::time::Duration;

use cluster::config::{Cluster, Group};
use cluster::error::Result;
use fs_client::{Client, connect};
use health::explain::Distances;
use health::status;
use metadata::wire::types::{Attr, FileKind};
use serde::Serialize;

const INODES_PER_SECOND: f64 = 3000.0;
/// The number of updates, one after the other, that the move of an empty directory takes. Each further level of the
/// tree adds `STEPS_PER_LEVEL`.
const FIRST_STEPS: u32 = 7;
const STEPS_PER_LEVEL: u32 = 2;
/// The count ends after this many entries.
const ENTRIES_MAX: u64 = 200_000;
pub(super) const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// The size and duration of a move.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Estimate {
    /// The inodes that would move.
    pub inodes: u64,
    /// The files that would stay, because they have names outside the tree.
    pub kept: u64,
    /// False if the tree is too large to count: all figures are lower bounds then.
    pub is_whole: bool,
    /// The duration.
    pub seconds: f64,
}

/// Estimates a move to `group`, or with `None` to a group that does not exist yet. Changes nothing.
pub async fn of_path(client: &Client, cluster: &Cluster, path: &str, group: Option<&Group>) -> Result<Estimate> {
    let dir = directory(client, path).await?;
    let nodes = status::ask(client, cluster, NODE_TIMEOUT).await;
    let distances = Distances::measured(cluster, status::members(cluster, &nodes), &nodes);
    of_tree(client, &distances, &dir, group)
        .await
        .map_err(|error| connect::path_failure(path, error))
}

pub(super) async fn directory(client: &Client, path: &str) -> Result<Attr> {
    let is_directory = |dir: Attr| {
        if dir.kind == FileKind::Directory {
            Ok(dir)
        } else {
            Err(fs_client::Errno::ENOTDIR.into())
        }
    };
    client
        .stat(path)
        .await
        .and_then(is_directory)
        .map_err(|error| connect::path_failure(path, error))
}

pub(super) async fn of_tree(
    client: &Client,
    distances: &Distances<'_>,
    dir: &Attr,
    group: Option<&Group>,
) -> fs_client::Result<Estimate> {
    let size = client
        .tree_size(dir.node(), group.map(|group| group.id), ENTRIES_MAX)
        .await?;
    // One step is priced as an update of the tree's present group from the region of the new one, for which `global`
    // stands in if it does not exist yet.
    let far = distances
        .members
        .regions(group.map_or(multicast::ids::GroupId::GLOBAL, |group| group.id));
    let step_ms = far
        .first()
        .and_then(|far| distances.update(&[dir.home], far))
        .map_or(0.0, |cost| cost.ms);
    let steps = FIRST_STEPS + STEPS_PER_LEVEL * size.levels.saturating_sub(1);
    let seconds = size.inodes as f64 / INODES_PER_SECOND + f64::from(steps) * step_ms / 1e3;
    Ok(Estimate {
        inodes: size.inodes,
        kept: size.kept,
        is_whole: size.is_whole,
        seconds,
    })
}
