//! The history of the file system: every recent [moment](multicast::moment) and every snapshot can be read.
//!
//! With history on, a group stamps the rows of inodes with the moment of their writing, and saves each row that it
//! replaces as a *past row*. [`AsOf`] reads the state of a moment from both. A past extent counts as a reference to its
//! blob, which keeps the blob, but not as a use of it by another file.
//!
//! The global group has the [`Catalog`] with the snapshots, and decides on the [`Retention`]. The other groups get
//! copies of that, and drop no past row that their copy needs. A group that is cut off therefore keeps everything.
//!
//! A *moment* is a logical time that names one state of all groups. The retention keeps the snapshots' moments, and all
//! moments after its *horizon*. The `Recorder` row says since when this group has kept history.

mod as_of;
pub mod index;
pub(crate) mod past;
pub(crate) mod references;
pub(crate) mod visibility;

use bytes::Bytes;
use multicast::{Moment, Time};
use serde::{Deserialize, Serialize};

pub use as_of::AsOf;

use crate::error::Error;
use crate::rows::store::Store;
use crate::rows::{self, keys};
use crate::wire::history::{Bookmark, Catalog, HistoryStatus, Recorder, Retention, SNAPSHOTS_MAX, Snapshot};
use crate::wire::outcome::Errno;
use crate::wire::types::TimeNs;

/// A row of the global group's *calendar*, which relates moments to times. A beat begins a new moment each second.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Beat {
    pub(crate) moment: Moment,
    pub(crate) time: TimeNs,
}

/// The moments that this group keeps.
pub fn retention(store: &dyn Store) -> Result<Retention, Error> {
    Ok(rows::read(store, &keys::retention())?.unwrap_or_default())
}

pub(crate) fn recorder(store: &dyn Store) -> Result<Option<Recorder>, Error> {
    rows::read(store, &keys::recorder())
}

/// True if the primary must log a beat every second.
pub fn needs_beats(store: &dyn Store) -> Result<bool, Error> {
    Ok(store.get(&keys::recorder())?.is_some())
}

/// True if the state of a moment can be read in this group.
pub fn is_readable(store: &dyn Store, moment: Moment) -> Result<bool, Error> {
    let since = recorder(store)?.and_then(|recorder| recorder.since);
    Ok(since.is_some_and(|since| since <= moment) && retention(store)?.keeps(moment))
}

pub(crate) fn catalog(store: &dyn Store) -> Result<Catalog, Error> {
    Ok(rows::read(store, &keys::catalog())?.unwrap_or_default())
}

pub(crate) fn beat(store: &dyn Store, number: u64) -> Result<Beat, Error> {
    let key = keys::numbered(keys::CALENDAR, number);
    rows::read(store, &key)?.ok_or(Error::CorruptRow { key })
}

/// The number of the first beat in the calendar for which `is_before` is false.
fn find_beat(store: &dyn Store, catalog: &Catalog, is_before: impl Fn(Beat) -> bool) -> Result<u64, Error> {
    let (mut first, mut end) = (catalog.first_beat, catalog.beats);
    while first < end {
        let middle = first.midpoint(end);
        if is_before(beat(store, middle)?) {
            first = middle + 1
        } else {
            end = middle
        }
    }
    Ok(first)
}

/// The number of the first beat after a moment.
pub(crate) fn beats_through(store: &dyn Store, catalog: &Catalog, moment: Moment) -> Result<u64, Error> {
    find_beat(store, catalog, |beat| beat.moment <= moment)
}

/// A time up to which the state of a moment has everything; `None` if the calendar begins later.
pub(crate) fn time_of(store: &dyn Store, catalog: &Catalog, moment: Moment) -> Result<Option<TimeNs>, Error> {
    let end = beats_through(store, catalog, moment.next())?;
    (end > catalog.first_beat)
        .then(|| Ok(beat(store, end - 1)?.time))
        .transpose()
}

pub(crate) fn status(store: &dyn Store) -> Result<HistoryStatus, Error> {
    let (catalog, retention, recorder) = (catalog(store)?, retention(store)?, recorder(store)?.unwrap_or_default());
    // The calendar may begin before history was last switched on.
    let first = beats_through(store, &catalog, retention.horizon)?;
    let oldest = (first < catalog.beats).then(|| beat(store, first)).transpose()?;
    Ok(HistoryStatus {
        retention,
        recorder,
        catalog,
        oldest: oldest.map(|beat| beat.time),
    })
}

/// All snapshots, the oldest first.
pub(crate) fn snapshots(store: &dyn Store) -> Result<Vec<Snapshot>, Error> {
    let found = store.scan(&[keys::SNAPSHOT], &[], SNAPSHOTS_MAX)?;
    let mut all = found
        .iter()
        .map(|(key, value)| rows::decode(key, value))
        .collect::<Result<Vec<Snapshot>, _>>()?;
    all.sort_by_key(|snapshot| snapshot.moment);
    Ok(all)
}

/// The moment of a bookmark.
pub(crate) fn resolve(store: &dyn Store, bookmark: &Bookmark) -> Result<Result<Moment, Errno>, Error> {
    let second = match bookmark {
        Bookmark::Second(second) => *second,
        Bookmark::Snapshot(name) => {
            let found: Option<Snapshot> = rows::read(store, &keys::snapshot(name))?;
            return Ok(found.map(|snapshot| snapshot.moment).ok_or(Errno::NotFound));
        }
    };
    let catalog @ Catalog {
        is_complete,
        first_beat,
        beats,
        ..
    } = catalog(store)?;
    if !is_complete {
        return Ok(Err(Errno::StaleHandle));
    }
    let time = i64::from(second) * 1_000_000_000;

    // The second must lie within the calendar: not after its last beat, nor a second or more before its first.
    let first = find_beat(store, &catalog, |beat| beat.time.0 < time)?;
    if first == beats {
        return Ok(Err(Errno::OutOfRange));
    }
    let next = beat(store, first)?;
    if first == first_beat && next.time.0 - time >= 1_000_000_000 {
        return Ok(Err(Errno::StaleHandle));
    }
    // The second itself is exact even if this group was down then. The calendar corrects it after wrong clocks.
    let earliest = if first == first_beat {
        Moment::ZERO
    } else {
        beat(store, first - 1)?.moment
    };
    let moment = Moment::of_second(Time(time.unsigned_abs()))
        .previous()
        .max(earliest)
        .min(next.moment.previous());
    Ok(if moment > retention(store)?.horizon {
        Ok(moment)
    } else {
        Err(Errno::StaleHandle)
    })
}

/// The value of a past row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PastRow {
    /// The moment from which the row was valid. Zero for xattrs, whose values have no room for a stamp.
    pub(crate) since: Moment,
    /// The row's value, without a stamp. `None` records that an xattr did not exist.
    pub(crate) value: Option<Bytes>,
}
