//! Adds a region to a running cluster.
//!
//! The region is added to the *topology*, the cluster's own list of regions and nodes, and gets the next unused number.
//! A region *follows* a group if it has a learner of it.

use cluster::config::topology::{BucketHistory, RegionEntry, Topology, portable};
use cluster::config::{Access, Cluster, Follow, Region};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use datastore::BucketConfig;
use fs_client::Client;
use fs_client::connect::{self, topology};

use super::base;

/// The settings of a region to add.
pub struct NewRegion<'a> {
    /// A name that no region has had.
    pub name: &'a str,
    /// The region's bucket.
    pub bucket: BucketConfig,
    /// The groups of which the region is to have replicas; by default it follows as the other regions do.
    pub follow: Option<Follow>,
    /// The access that the region's mounts have.
    pub access: Access,
    /// Check that the bucket works, and stamp it: write the object that names this region as its owner.
    pub is_checked: bool,
}

/// Adds the region to the topology. `cluster` is `file` with the current topology.
pub async fn run(client: &Client, file: &Cluster, cluster: &Cluster, new: NewRegion<'_>) -> Result<Region> {
    let NewRegion {
        name,
        bucket,
        follow,
        access,
        is_checked,
    } = new;
    net::pki::check_name(name).or_kind(ErrorKind::InvalidInput)?;
    let known = cluster.regions.iter().chain(&cluster.removed_regions);
    let number = known.clone().map(|region| region.number + 1).max().unwrap_or(0);
    if let Some(taken) = known.clone().find(|region| region.name == name) {
        let problem = match cluster.is_removed(taken.number) {
            true => format!("a region {name:?} existed before, and names are not reused: choose another"),
            false => {
                format!("region {name:?} already exists; `globalfs region set {name} --bucket` changes its bucket")
            }
        };
        return Err(Failure::new(ErrorKind::Conflict, problem));
    }
    let of_others = cluster
        .regions
        .iter()
        .filter(|region| region.is_in_use())
        .filter_map(|region| region.follow);
    let usual = match of_others.max().unwrap_or(Follow::Nothing) {
        // A region may follow everything only because writers wait for it. The new region does not inherit that,
        // and lets the planner choose its groups.
        Follow::All if cluster.roster.is_some() => Follow::Auto,
        usual => usual,
    };
    let follow = follow.unwrap_or(usual);
    let region = Region {
        name: name.to_owned(),
        number,
        bucket,
        follow: Some(follow),
        is_selective: false,
        cloud: None,
        access: Some(access),
        is_closing: false,
        lost: None,
        history: BucketHistory::default(),
    };
    if is_checked {
        connect::open_bucket(cluster, &region).await?;
    }
    let bucket = portable(base(file), &region.bucket);
    let entry = RegionEntry {
        name: name.to_owned(),
        bucket,
        follow: follow != Follow::Nothing,
        follow_auto: follow == Follow::Auto,
        cloud: None,
        access,
        lost: None,
        history: BucketHistory::default(),
        closing: false,
        removed: false,
    };
    let add = |next: &mut Topology, _| {
        // A region's number is its position in this list. The bucket may be stamped with `number` already, so the
        // region cannot take another.
        if next.regions.len() != usize::from(number) {
            return Err(Failure::new(
                ErrorKind::Conflict,
                "other regions were added meanwhile: try again",
            ));
        }
        next.regions.push(entry.clone());
        Ok(())
    };
    topology::change(client, file, add).await?;
    // If distances are emulated, their matrix needs the new region too.
    if let Some(emulated) = cluster.wan.as_deref().filter(|emulated| emulated.exists()) {
        net::wan::update_file(emulated, |matrix| matrix.include(&[name.to_owned()])).or_kind(ErrorKind::Incomplete)?;
    }
    Ok(region)
}
