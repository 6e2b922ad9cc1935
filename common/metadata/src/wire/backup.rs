//! The progress of the continuous [backup](crate::rows::backup).
//!
//! A *moment* is a logical time that names one consistent state of all groups; a group has *closed* it once nothing can
//! execute at it. A *beat* begins a new moment each second.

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
    /// The earliest moment in `groups`: a restore reaches at least this moment.
    pub point: Moment,
    /// The latest time at which the cluster had that state; `None` until all groups have a backup.
    pub time: Option<TimeNs>,
    /// The number of beats up to `point`, or up to the backup's start. The window of history ends there.
    pub beats: u64,
    /// The moments of snapshots that were deleted after `point`, each with the moment of its deletion.
    pub deleted: Vec<(Moment, Moment)>,
}

/// The moments after `since`, up to `until`, at which nothing has changed that a restore would keep. It may be empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quiet {
    /// No known change is later than this moment.
    pub since: Moment,
    /// It is unknown what has happened after this moment.
    pub until: Moment,
}

/// Since when the groups are idle, in the global group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Activity {
    /// The idle span that each group has reported.
    pub groups: BTreeMap<GroupId, Quiet>,
    /// The latest span in which all were idle, and before which all have their changes in the backup.
    pub backed_up: Quiet,
}

impl Activity {
    /// No known change of any group is later.
    #[must_use]
    pub fn last_change(&self) -> Moment {
        self.groups.values().map(|span| span.since).max().unwrap_or_default()
    }

    /// Notes the report of one of `groups`, whose backups all have the moment `point`.
    pub fn note(&mut self, group: GroupId, span: Quiet, groups: &[GroupId], point: Moment) {
        let known = self.groups.entry(group).or_default();
        *known = Quiet {
            since: known.since.max(span.since),
            until: known.until.max(span.until),
        };
        self.groups.retain(|group, _| groups.contains(group));
        let until = groups
            .iter()
            .map(|group| self.groups.get(group).copied().unwrap_or_default().until)
            .min();
        let (since, until) = (self.last_change(), until.unwrap_or_default());
        if since <= point && until > since.max(self.backed_up.until) {
            self.backed_up = Quiet { since, until };
        }
    }
}
