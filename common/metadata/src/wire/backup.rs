//! The progress of the continuous [backup](crate::rows::backup).

use std::collections::BTreeMap;

use multicast::Moment;
use multicast::ids::GroupId;
use serde::{Deserialize, Serialize};

use crate::wire::types::TimeNs;

/// The progress of the backup, in the global group. Present while the backup is on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// For each group, the latest closed moment that is in a bucket.
    pub groups: BTreeMap<GroupId, Moment>,
    /// The earliest of those: a restore reaches at least this moment.
    pub point: Moment,
    /// The time of that state; `None` until all groups have a backup.
    pub time: Option<TimeNs>,
    /// The number of beats up to it, or up to the backup's start. The window ends there.
    pub beats: u64,
    /// The moments of snapshots that were deleted after it, each with the moment of its deletion.
    pub deleted: Vec<(Moment, Moment)>,
}
