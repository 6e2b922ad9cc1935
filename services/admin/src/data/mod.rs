//! Data policies: the regions in which file contents are kept.

pub mod log_first;
pub mod scrub;
pub mod set;
pub mod status;
pub mod trim_tree;

use cluster::config::{Cluster, Group, Region};
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::{Client, connect};
use health::names::region_names;
use metadata::wire::copies::{CopyStatus, PolicyChange};
use metadata::wire::op::FsOp;
use metadata::wire::outcome::{Errno, OpError};
use multicast::ids::GroupId;
use serde::Serialize;

/// A group's policy and its backlogs of copies to make.
async fn copies(client: &Client, group: &Group) -> Result<CopyStatus> {
    client.copies(group.id).await.map_err(connect::client_failure)
}

/// The regions of a group's policy.
pub(crate) async fn group_regions(client: &Client, group: GroupId) -> Result<Vec<u16>> {
    let status = client.copies(group).await.map_err(connect::client_failure)?;
    Ok(status.policy.unwrap_or_default().regions)
}

/// The regions of a group's policy, or `None` if no policy was ever set.
async fn stored_regions(client: &Client, group: &Group) -> Result<Option<Vec<u16>>> {
    Ok(copies(client, group).await?.policy.map(|policy| policy.regions))
}

/// Replaces a group's policy. Returns false, and changes nothing, if that is no longer the `expected` one.
async fn replace_policy(client: &Client, group: &Group, expected: Option<Vec<u16>>, regions: &[u16]) -> Result<bool> {
    let op = FsOp::Policy {
        home: group.id,
        change: PolicyChange::Replace {
            expected,
            regions: regions.to_vec(),
        },
    };
    match client.update(op).await.map_err(connect::client_failure)? {
        Ok(_) => {}
        Err(OpError::Errno(Errno::Exists)) => return Ok(false),
        Err(error) => {
            return Err(Failure::new(
                ErrorKind::Other,
                format!("group {} answered {error:?}", group.name),
            ));
        }
    }

    if let Err(error) = client
        .fs()
        .trees()
        .note_group_policy(group.id, regions, &[].into())
        .await
    {
        tracing::warn!(group = group.name, %error, "the policy is set, but group global has not recorded it; repeat the command later");
    }
    Ok(true)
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

/// Gives the root's policy to a group that has never had one.
pub(crate) async fn inherit(client: &Client, cluster: &Cluster, group: &Group) -> Result {
    match copies(client, &cluster.groups[0]).await?.policy {
        Some(root) if copies(client, group).await?.policy.is_none() => {
            replace_policy(client, group, None, &root.regions).await.map(drop)
        }
        _ => Ok(()),
    }
}

/// The names of the groups whose policy has this region.
pub(crate) async fn groups_kept_in<'a>(client: &Client, cluster: &'a Cluster, region: &Region) -> Result<Vec<&'a str>> {
    let mut names = Vec::new();
    for group in &cluster.groups {
        let policy = copies(client, group).await?.policy.unwrap_or_default();
        names.extend(policy.regions.contains(&region.number).then_some(group.name.as_str()));
    }
    Ok(names)
}

/// The policy of a group.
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
    /// The regions that get copies, besides those of the group.
    pub regions: Vec<String>,
    /// The number of other regions for which `close` and `fsync` wait.
    pub sync: u8,
}

/// The policies of a cluster.
pub struct Policies {
    /// One for each group.
    pub groups: Vec<GroupPolicy>,
    /// Those of the directories that have their own.
    pub directories: Vec<DirectoryPolicy>,
}

/// Reads the policies of all groups, and of directories up to `depth` levels below the root.
pub async fn policies(client: &Client, cluster: &Cluster, depth: usize) -> Result<Policies> {
    let mut groups = Vec::new();
    for group in &cluster.groups {
        let policy = copies(client, group).await?.policy.unwrap_or_default();
        groups.push(GroupPolicy {
            group: group.name.clone(),
            regions: region_names(cluster, &policy.regions),
        });
    }
    let own = client
        .policies(depth)
        .await
        .map_err(connect::client_failure)?
        .into_iter();
    let own = own.map(|(path, policy)| DirectoryPolicy {
        path,
        regions: region_names(cluster, &policy.regions),
        sync: policy.sync,
    });
    Ok(Policies {
        groups,
        directories: own.collect(),
    })
}
