//! The history of the file system: every recent [moment](multicast::moment) and every snapshot can be read.
//!
//! With history on, a group stamps the rows of inodes with the moment of their writing, and saves each row that it
//! replaces as a *past row*. [`AsOf`] reads the state of a moment from both. A past extent counts as a reference to its
//! blob.
//!
//! The global group has the [`Catalog`] with the snapshots, and decides on the [`Retention`]. The other groups get copies
//! of that, and drop no past row that their copy needs. A group that is cut off therefore keeps everything.

mod as_of;
pub mod index;
pub(crate) mod past;

use bytes::Bytes;
use multicast::ids::GroupId;
use multicast::{Level, Moment, Time};
use serde::{Deserialize, Serialize};

pub use as_of::AsOf;

use crate::error::Error;
use crate::rows::store::Store;
use crate::rows::{self, keys};
use crate::wire::outcome::Errno;
use crate::wire::types::TimeNs;

/// Groups keep history from this level on.
pub const HISTORY_LEVEL: Level = Level(5);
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
        let first = self.snapshots.get(self.snapshots.partition_point(|moment| *moment < since));
        self.is_on && (until.previous() > self.horizon || first.is_some_and(|moment| *moment < until))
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
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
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
        match self {
            Period::Hourly => "hourly",
            Period::Daily => "daily",
            Period::Weekly => "weekly",
        }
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
    /// The number of the first beat of a window that ends after so many beats.
    pub(crate) fn first_kept(&self, beats: u64) -> u64 {
        beats.saturating_sub(u64::from(self.window_s.unwrap_or_default()) + 1)
    }
}

/// A row of the calendar.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Beat {
    pub(crate) moment: Moment,
    pub(crate) time: TimeNs,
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
        /// It is deleted after so many seconds.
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
        && name.chars().all(|char| char.is_alphanumeric() || "-_.:+".contains(char))
}

/// The moments that this group keeps.
pub fn retention(store: &(impl Store + ?Sized)) -> Result<Retention, Error> {
    Ok(rows::read(store, &keys::retention())?.unwrap_or_default())
}

pub(crate) fn recorder(store: &(impl Store + ?Sized)) -> Result<Option<Recorder>, Error> {
    rows::read(store, &keys::recorder())
}

/// True if the primary must log a beat every second.
pub fn needs_beats(store: &(impl Store + ?Sized)) -> Result<bool, Error> {
    Ok(store.get(&keys::recorder())?.is_some())
}

/// True if the state of a moment can be read in this group.
pub fn is_readable(store: &(impl Store + ?Sized), moment: Moment) -> Result<bool, Error> {
    let since = recorder(store)?.and_then(|recorder| recorder.since);
    Ok(since.is_some_and(|since| since <= moment) && retention(store)?.keeps(moment))
}

pub(crate) fn catalog(store: &(impl Store + ?Sized)) -> Result<Catalog, Error> {
    Ok(rows::read(store, &keys::catalog())?.unwrap_or_default())
}

pub(crate) fn beat(store: &(impl Store + ?Sized), number: u64) -> Result<Beat, Error> {
    let key = keys::numbered(keys::CALENDAR, number);
    rows::read(store, &key)?.ok_or(Error::CorruptRow { key })
}

/// The number of the first beat in the calendar for which `is_before` is false.
fn find_beat(store: &(impl Store + ?Sized), catalog: &Catalog, is_before: impl Fn(Beat) -> bool) -> Result<u64, Error> {
    let (mut first, mut end) = (catalog.first_beat, catalog.beats);
    while first < end {
        let middle = first.midpoint(end);
        if is_before(beat(store, middle)?) { first = middle + 1 } else { end = middle }
    }
    Ok(first)
}

/// The number of the first beat after a moment.
pub(crate) fn beats_through(store: &(impl Store + ?Sized), catalog: &Catalog, moment: Moment) -> Result<u64, Error> {
    find_beat(store, catalog, |beat| beat.moment <= moment)
}

/// A time up to which the state of a moment has everything; `None` if the calendar begins later.
pub(crate) fn time_of(
    store: &(impl Store + ?Sized),
    catalog: &Catalog,
    moment: Moment,
) -> Result<Option<TimeNs>, Error> {
    let end = beats_through(store, catalog, moment.next())?;
    (end > catalog.first_beat).then(|| Ok(beat(store, end - 1)?.time)).transpose()
}

pub(crate) fn status(store: &(impl Store + ?Sized)) -> Result<HistoryStatus, Error> {
    let (catalog, retention, recorder) = (catalog(store)?, retention(store)?, recorder(store)?.unwrap_or_default());
    // The calendar may begin before history was last switched on.
    let first = beats_through(store, &catalog, retention.horizon)?;
    let oldest = (first < catalog.beats).then(|| beat(store, first)).transpose()?;
    Ok(HistoryStatus { retention, recorder, catalog, oldest: oldest.map(|beat| beat.time) })
}

/// All snapshots, the oldest first.
pub(crate) fn snapshots(store: &(impl Store + ?Sized)) -> Result<Vec<Snapshot>, Error> {
    let found = store.scan(&[keys::SNAPSHOT], &[], SNAPSHOTS_MAX)?;
    let mut all = found.iter().map(|(key, value)| rows::decode(key, value)).collect::<Result<Vec<Snapshot>, _>>()?;
    all.sort_by_key(|snapshot| snapshot.moment);
    Ok(all)
}

/// The moment of a bookmark.
pub(crate) fn resolve(store: &(impl Store + ?Sized), bookmark: &Bookmark) -> Result<Result<Moment, Errno>, Error> {
    let second = match bookmark {
        Bookmark::Second(second) => *second,
        Bookmark::Snapshot(name) => {
            let found: Option<Snapshot> = rows::read(store, &keys::snapshot(name))?;
            return Ok(found.map(|snapshot| snapshot.moment).ok_or(Errno::NotFound));
        }
    };
    let catalog @ Catalog { is_complete, first_beat, beats, .. } = catalog(store)?;
    if !is_complete {
        return Ok(Err(Errno::StaleHandle));
    }
    let time = i64::from(second) * 1_000_000_000;
    let first = find_beat(store, &catalog, |beat| beat.time.0 < time)?;
    if first == beats {
        return Ok(Err(Errno::OutOfRange));
    }
    let next = beat(store, first)?;
    if first == first_beat && next.time.0 - time >= 1_000_000_000 {
        return Ok(Err(Errno::StaleHandle));
    }
    // The second itself is exact even if this group was down then. The calendar corrects it after wrong clocks.
    let earliest = if first == first_beat { Moment::ZERO } else { beat(store, first - 1)?.moment };
    let moment = Moment::of_second(Time(time.unsigned_abs())).previous().max(earliest).min(next.moment.previous());
    Ok(if moment > retention(store)?.horizon { Ok(moment) } else { Err(Errno::StaleHandle) })
}

/// The value of a past row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PastRow {
    /// The moment from which the row was valid. Zero for xattrs, whose values have no room for a stamp.
    pub(crate) since: Moment,
    /// The row's value, without a stamp. `None` records that an xattr did not exist.
    pub(crate) value: Option<Bytes>,
}
