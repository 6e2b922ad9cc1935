//! The settings, snapshots and listed changes of [history](crate::rows::history).
//!
//! A *moment* is a logical time that names one consistent state of all groups. A *beat* is the log record that begins a
//! new moment each second, and the global group's *calendar* lists the beats with their times. All moments of the
//! recent *window* are kept; the *horizon* is the last moment before it. A *past row* is a row as it was before an
//! update replaced it, and the *pruner* drops those that no kept moment needs.

use bytes::Bytes;
use multicast::Moment;
use multicast::ids::GroupId;
use serde::{Deserialize, Serialize};

use crate::wire::types::{InodeId, TimeNs};

/// Most snapshots.
pub const SNAPSHOTS_MAX: usize = 4096;
/// Longest name of a snapshot, in bytes.
pub const SNAPSHOT_NAME_BYTES_MAX: usize = 128;

/// The moments that all groups must keep.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    /// Grows with each change, so that a late copy cannot replace a newer one.
    pub version: u64,
    /// False once history is switched off: nothing is saved or kept.
    pub is_on: bool,
    /// All later moments are kept. No new snapshot is at or below it.
    pub horizon: Moment,
    /// The moments of the snapshots, ascending.
    pub snapshots: Vec<Moment>,
}

impl Retention {
    /// True if the state of this moment is kept.
    #[must_use]
    pub fn keeps(&self, moment: Moment) -> bool {
        self.keeps_any(moment, moment.next())
    }

    /// True if a moment from `since` up to, but not including, `until` is kept.
    pub(crate) fn keeps_any(&self, since: Moment, until: Moment) -> bool {
        self.is_on && (until.previous() > self.horizon || self.first_snapshot(since).is_some_and(|first| first < until))
    }

    /// The moment of the first snapshot that is not before `since`.
    pub(crate) fn first_snapshot(&self, since: Moment) -> Option<Moment> {
        self.snapshots
            .get(self.snapshots.partition_point(|moment| *moment < since))
            .copied()
    }
}

/// A group's past rows, and the work on them. Present while history is on, or past rows are left.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recorder {
    /// The first moment that can be read here; `None` if history is off.
    pub since: Option<Moment>,
    /// The number of past rows.
    pub rows: u64,
    /// The bytes of their keys and values.
    pub row_bytes: u64,
    /// The bytes of the past extents that are in blobs. Files may still use some of them.
    pub content_bytes: u64,
    /// A pass of the pruner may drop something once the horizon has reached this moment.
    pub due: Option<Moment>,
    /// The beats until the next pass may begin.
    pub pause_beats: u64,
    /// The key from which the current pass continues.
    pub position: Option<Vec<u8>>,
    /// The pass also applies a new data policy to the past extents.
    pub applies_policy: bool,
}

/// The periods by which snapshots are scheduled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Period {
    /// At the start of each hour.
    Hourly,
    /// At midnight UTC.
    Daily,
    /// At the start of each Monday, UTC.
    Weekly,
}

impl Period {
    /// All, in the order of their numbers.
    pub const ALL: [Period; 3] = [Period::Hourly, Period::Daily, Period::Weekly];

    /// The word by which users know it.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    pub(crate) fn seconds(self) -> u32 {
        match self {
            Period::Hourly => 3600,
            Period::Daily => 86_400,
            Period::Weekly => 7 * 86_400,
        }
    }
}

/// How many scheduled snapshots of each [`Period`] are kept. With zero, none are taken.
pub type Schedule = [u16; Period::ALL.len()];

/// The settings and the calendar of history. Ages are counted in beats, which no wrong clock can hurry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Catalog {
    /// For how many beats each moment is kept; `None` if history is off.
    pub window_s: Option<u32>,
    /// All groups have begun to keep history, so snapshots can be taken.
    pub is_complete: bool,
    /// The number of the next beat.
    pub beats: u64,
    /// The number of the oldest beat in the calendar.
    pub first_beat: u64,
    /// The scheduled snapshots.
    pub schedule: Schedule,
    /// For each period, its number and the beat when its last snapshot was taken.
    pub scheduled: [Option<(i64, u64)>; Period::ALL.len()],
    /// No snapshot expires before this beat.
    pub next_expiry: Option<u64>,
}

impl Catalog {
    /// The number of the first beat of a window that ends after `beats` beats.
    pub(crate) fn first_kept(&self, beats: u64) -> u64 {
        beats.saturating_sub(u64::from(self.window_s.unwrap_or_default()) + 1)
    }
}

/// A name for a moment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// See [`is_snapshot_name`].
    pub name: String,
    /// The state that it keeps.
    pub moment: Moment,
    /// The time of that state.
    pub time: TimeNs,
    /// The beat at which it is deleted.
    pub expires: Option<u64>,
    /// The schedule that has taken it, and will delete it.
    pub period: Option<Period>,
}

/// A change of the [`Catalog`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CatalogChange {
    /// Switches history on, or changes the window.
    SetWindow {
        /// For how long each moment is kept.
        seconds: u32,
    },
    /// The client has seen all groups keep history.
    Complete,
    /// Switches history off. `Busy` while there are snapshots, a schedule or a backup.
    SwitchOff,
    /// Names a moment. `Exists` if the name is taken, `StaleHandle` if the moment is not kept, `OutOfRange` if it is not
    /// over, and `NoSpace` beyond [`SNAPSHOTS_MAX`].
    Snapshot {
        /// The name.
        name: String,
        /// The moment.
        moment: Moment,
        /// Its time, if that is not the present.
        time: Option<TimeNs>,
        /// The snapshot is deleted after this many seconds.
        lifetime_s: Option<u32>,
    },
    /// Deletes a snapshot.
    DropSnapshot {
        /// Its name.
        name: String,
    },
    /// Replaces the schedule.
    SetSchedule(Schedule),
    /// Begins or ends keeping what the [backup](crate::rows::backup) needs.
    SetBackup(bool),
    /// A group's backup has all of a moment.
    BackedUp {
        /// The group.
        group: GroupId,
        /// The moment, which the group has closed.
        moment: Moment,
        /// All groups of the cluster.
        groups: Vec<GroupId>,
    },
    /// A group has been idle. Requires level 6.
    Quiet {
        /// The group.
        group: GroupId,
        /// For how long.
        span: crate::wire::backup::Quiet,
        /// All groups of the cluster.
        groups: Vec<GroupId>,
    },
}

/// A way to name a moment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Bookmark {
    /// By a snapshot. `NotFound` if there is none.
    Snapshot(String),
    /// By the beginning of a Unix second. `OutOfRange` if that has not come, `StaleHandle` if it is before the window.
    Second(u32),
}

/// The history of one group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryStatus {
    /// The group's copy.
    pub retention: Retention,
    /// Its past rows.
    pub recorder: Recorder,
    /// Only the global group's is in use.
    pub catalog: Catalog,
    /// The time of the oldest beat in the calendar.
    pub oldest: Option<TimeNs>,
}

/// True for a name that is safe in paths, shells and mount options, and that no time can have.
#[must_use]
pub fn is_snapshot_name(name: &str) -> bool {
    name.len() <= SNAPSHOT_NAME_BYTES_MAX
        && name.starts_with(char::is_alphanumeric)
        && name
            .chars()
            .all(|char| char.is_alphanumeric() || "-_.:+".contains(char))
}

/// Something that may have changed at a moment.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Touched {
    /// An inode's attributes or contents.
    Inode(InodeId),
    /// A new name in a directory.
    Added(InodeId, Bytes),
    /// A name that was removed, or given to another inode.
    Removed(InodeId, Bytes),
}

/// A part of what a group has touched between two moments. Items may repeat.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TouchedPage {
    /// The group had no inodes before this moment.
    pub since: Moment,
    /// Each with its moment.
    pub items: Vec<(Moment, Touched)>,
    /// The position of the next page.
    pub next: Option<Bytes>,
}
