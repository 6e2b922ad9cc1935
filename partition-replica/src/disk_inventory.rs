//! Finds out which replicas a data directory held when its log or state cannot be read.

use std::collections::{BTreeMap, BTreeSet};

use multicast::Membership;
use multicast::ids::GroupId;

use crate::config::NodeConfig;
use crate::error::Result;
use crate::members::Members;
use crate::recovery;
use crate::storage::folder::{DataFolder, HOSTING, MEMBERS};
use crate::storage::hosting::Hosting;

/// The replicas and memberships recorded in a data directory's small files.
#[derive(Debug)]
pub struct DiskInventory {
    /// The groups with a replica on this disk. The disk holds no Paxos promises or votes for any other group. On an
    /// error, any group may have been hosted.
    pub hosted: Result<BTreeSet<GroupId>>,
    /// The last known membership of each group that has changed since its founding. Only a hint.
    pub members: BTreeMap<GroupId, Membership>,
}

impl DiskInventory {
    /// Reads the inventory without modifying the directory.
    #[must_use]
    pub fn of(config: &NodeConfig) -> DiskInventory {
        let members = Members::open(config.data_dir.join(MEMBERS), &config.groups).map(|members| members.all());
        DiskInventory {
            hosted: hosted(config),
            members: members.unwrap_or_default(),
        }
    }
}

fn hosted(config: &NodeConfig) -> Result<BTreeSet<GroupId>> {
    // The *stamp* says to which node and cluster the directory must belong. `disk` is the number that distinguishes
    // this disk from the node's earlier ones.
    let disk = DataFolder::disk_of(&config.data_dir, &recovery::stamp(config))?;
    let hosting = Hosting::open(config.data_dir.join(HOSTING), disk)?;
    Ok(hosting.groups(config, disk).into_keys().collect())
}
