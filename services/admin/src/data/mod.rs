//! Data policies: the regions in which file contents are kept.

pub mod log_first;
pub mod scrub;
pub mod set;
pub mod status;
pub mod trim_tree;

use std::collections::BTreeSet;

use cluster::config::{Cluster, Group, Region};
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::{Client, connect};
use health::names::region_names;
use health::policies::InEffect;
use metadata::wire::copies::{CopyStatus, PolicyChange};
use metadata::wire::op::FsOp;
use metadata::wire::outcome::{Errno, OpError};
use multicast::ids::GroupId;
use serde::Serialize;

/// A group's copy of the volume's policy, and its backlogs of copies to make.
async fn copies(client: &Client, group: &Group) -> Result<CopyStatus> {
    client.copies(group.id).await.map_err(connect::client_failure)
}

/// The regions in a group's copy of the volume's policy, or `None` if no policy was ever set.
async fn stored_regions(client: &Client, group: &Group) -> Result<Option<Vec<u16>>> {
    Ok(copies(client, group).await?.policy.map(|policy| policy.regions))
}

/// Replaces a group's copy of the volume's policy. Returns false, and changes nothing, if that is no longer the `expected` one.
async fn replace_policy(client: &Client, group: &Group, expected: Option<Vec<u16>>, regions: &[u16]) -> Result<bool> {
    let op = FsOp::Policy {
        home: group.id,
        change: PolicyChange::Replace {
            expected,
            regions: regions.to_vec(),
        },
    };
    match client.update(op).await.map_err(connect::client_failure)? {
        Ok(_) => Ok(true),
        Err(OpError::Errno(Errno::Exists)) => Ok(false),
        Err(error) => Err(Failure::new(
            ErrorKind::Other,
            format!("group {} answered {error:?}", group.name),
        )),
    }
}

/// Has a group refuse further blobs and copies that went to any bucket which the topology has replaced.
pub(crate) async fn fence_old_buckets(client: &Client, cluster: &Cluster, group: &Group) -> Result {
    for region in cluster.regions.iter().filter(|region| region.history.generation > 0) {
        let op = FsOp::Policy {
            home: group.id,
            change: PolicyChange::NewBucket {
                region: region.number,
                generation: region.history.generation,
            },
        };
        if let Err(error) = client.update(op).await.map_err(connect::client_failure)? {
            let problem = format!("group {} refuses the news of the new bucket: {error:?}", group.name);
            return Err(Failure::new(ErrorKind::Other, problem));
        }
    }
    Ok(())
}

/// Gives the volume's policy to a group that has never had one.
pub(crate) async fn inherit(client: &Client, cluster: &Cluster, group: &Group) -> Result {
    match copies(client, &cluster.groups[0]).await?.policy {
        Some(root) if copies(client, group).await?.policy.is_none() => {
            replace_policy(client, group, None, &root.regions).await.map(drop)
        }
        _ => Ok(()),
    }
}

/// Adds to a group's copy of the volume's policy the regions that only the copy in `global` has.
pub(crate) async fn add_volume_regions(client: &Client, cluster: &Cluster, id: GroupId) -> Result {
    let group = cluster.group(&cluster.group_name(id))?;
    // A command changes `global` first, so in this order a region that it is removing is not brought back.
    client.catch_up_with(id).await.map_err(connect::client_failure)?;
    let stored = stored_regions(client, group).await?;
    client
        .catch_up_with(GroupId::GLOBAL)
        .await
        .map_err(connect::client_failure)?;
    let volume = stored_regions(client, &cluster.groups[0]).await?.unwrap_or_default();

    let regions = BTreeSet::from_iter(stored.iter().flatten().chain(&volume).copied());
    if regions.len() > stored.as_ref().map_or(0, Vec::len) {
        replace_policy(client, group, stored, &Vec::from_iter(regions)).await?;
    }
    Ok(())
}

/// Whether any group's copy of the volume's policy has this region.
pub(crate) async fn is_in_volume_policy(client: &Client, cluster: &Cluster, region: &Region) -> Result<bool> {
    for group in &cluster.groups {
        let regions = stored_regions(client, group).await?.unwrap_or_default();
        if regions.contains(&region.number) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// A group's copy of the volume's policy.
#[derive(Serialize)]
pub struct GroupPolicy {
    /// The group's name.
    pub group: String,
    /// The regions that get copies.
    pub regions: Vec<String>,
}

/// A directory's own policy.
#[derive(Serialize)]
pub struct DirectoryPolicy {
    /// The path in the volume.
    pub path: String,
    /// The regions that the policy itself names.
    pub regions: Vec<String>,
    /// The number of other regions for which `close` and `fsync` wait.
    pub sync: u8,
    /// All regions that get copies, the volume's too.
    pub in_effect: InEffect,
}

/// The policies of a cluster.
pub struct Policies {
    /// The regions of the volume's policy.
    pub volume: Vec<String>,
    /// Each group's copy of that. They differ only while a change or an upgrade is unfinished.
    pub groups: Vec<GroupPolicy>,
    /// Those of the directories that have their own.
    pub directories: Vec<DirectoryPolicy>,
}

/// Reads the volume's policy, and those of directories up to `depth` levels below the root.
pub async fn policies(client: &Client, cluster: &Cluster, depth: usize) -> Result<Policies> {
    let mut groups = Vec::new();
    for group in &cluster.groups {
        let regions = stored_regions(client, group).await?.unwrap_or_default();
        groups.push(GroupPolicy {
            group: group.name.clone(),
            regions: region_names(cluster, &regions),
        });
    }

    let volume = stored_regions(client, &cluster.groups[0]).await?.unwrap_or_default();
    let mut directories = Vec::new();
    for (path, policy) in client.policies(depth).await.map_err(connect::client_failure)? {
        directories.push(DirectoryPolicy {
            regions: region_names(cluster, &policy.regions),
            sync: policy.sync,
            in_effect: InEffect::new(cluster, &volume, &policy, |_| path.clone()),
            path,
        });
    }
    Ok(Policies {
        volume: region_names(cluster, &volume),
        groups,
        directories,
    })
}
