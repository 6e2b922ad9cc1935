//! The global group's catalog of [history]: the window, the calendar, snapshots and their schedule.
//!
//! A *moment* is a logical time that names one state of all groups, and a *beat* is the log record that begins a new
//! moment each second. The *calendar* has the moment and the clock's time of each beat. All moments in the *window* are
//! kept; the *horizon* is the last moment before it. A snapshot keeps its moment even beyond that. Ages are counted in
//! beats, so that a wrong clock cannot expire anything early.

use chrono::DateTime;
use multicast::Moment;
use multicast::ids::GroupId;
use multicast::levels::OLD_CALENDAR_LEVEL;

use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::execute::verdict::{EarlyExit, OpResult};
use crate::rows::history::{self, Beat};
use crate::rows::{self, backup, keys};
use crate::wire::backup::Backup;
use crate::wire::contribution::Rank;
use crate::wire::history::{Catalog, CatalogChange, Period, Retention, SNAPSHOTS_MAX, Snapshot};
use crate::wire::outcome::{Done, Errno};

/// The Unix epoch began three days after a Monday.
const WEEK_OFFSET_S: i64 = 3 * 86_400;

fn refuse<T>(errno: Errno) -> OpResult<T> {
    Err(EarlyExit::errno(Rank::Limit, errno))
}

impl Namespace<'_> {
    pub(crate) fn change_catalog(&mut self, change: &CatalogChange) -> OpResult<Done> {
        let (mut catalog, mut retention) = (history::catalog(self.store)?, history::retention(self.store)?);
        // The order of the arms matters: those after each `_ if` require that history is on, and then that all groups
        // have begun to keep it.
        match change {
            CatalogChange::SetWindow { seconds } => (catalog.window_s, retention.is_on) = (Some(*seconds), true),
            CatalogChange::SwitchOff if !retention.snapshots.is_empty() || catalog.schedule != [0; 3] => {
                return refuse(Errno::Busy);
            }
            CatalogChange::SwitchOff if backup::status(self.store)?.is_some() => return refuse(Errno::Busy),
            CatalogChange::SwitchOff => (catalog.window_s, catalog.is_complete, retention.is_on) = (None, false, false),
            CatalogChange::DropSnapshot { name } => match self.read(&keys::snapshot(name))? {
                Some(snapshot) => self.drop_snapshot(&snapshot)?,
                None => return refuse(Errno::NotFound),
            },
            CatalogChange::SetBackup(false) => {
                self.remove(&keys::backup())?;
                self.forget_activity()?;
            }
            _ if !retention.is_on => return refuse(Errno::StaleHandle),
            CatalogChange::Complete if catalog.is_complete => {}
            CatalogChange::Complete => {
                // The client's vector clock has advanced this group's moment to those at which the other groups began.
                // Earlier moments are not kept everywhere.
                (catalog.is_complete, retention.horizon) = (true, retention.horizon.max(self.moment));
            }
            _ if !catalog.is_complete => return refuse(Errno::StaleHandle),
            CatalogChange::SetBackup(true) => {
                let backup = backup::status(self.store)?.unwrap_or(Backup {
                    beats: catalog.beats,
                    ..Backup::default()
                });
                self.put(keys::backup(), rows::encode(&backup))?;
            }
            CatalogChange::BackedUp { group, moment, groups } => {
                let Some(mut backup) = backup::status(self.store)? else {
                    return refuse(Errno::StaleHandle);
                };
                let known = backup.groups.entry(*group).or_default();
                *known = (*moment).max(*known);
                self.advance_backup(backup, groups, &catalog, retention.horizon)?;
            }
            CatalogChange::Quiet { group, span, groups } => {
                let Some(mut backup) = backup::status(self.store)? else {
                    return refuse(Errno::StaleHandle);
                };
                let mut activity = backup::activity(self.store)?;
                activity.note(*group, *span, groups, backup.point);
                self.put(keys::activity(), rows::encode(&activity))?;
                // While all groups are idle, the backup also has the state of later times.
                if backup.time.is_some() && activity.backed_up.until > backup.point {
                    backup.time = history::time_of(self.store, &catalog, activity.backed_up.until)?;
                    self.put(keys::backup(), rows::encode(&backup))?;
                }
                return Ok(Done::Nothing);
            }
            CatalogChange::SetSchedule(schedule) => catalog.schedule = *schedule,
            CatalogChange::Snapshot {
                name,
                moment,
                time,
                lifetime_s,
            } => {
                let expires = lifetime_s.map(|seconds| catalog.beats + u64::from(seconds));
                let (name, time) = (name.clone(), time.unwrap_or(self.now));
                let snapshot = Snapshot {
                    name,
                    moment: *moment,
                    time,
                    expires,
                    period: None,
                };
                self.add_snapshot(&snapshot, &retention)?.or_else(refuse)?;
                catalog.next_expiry = catalog.next_expiry.into_iter().chain(expires).min();
            }
        }
        retention.snapshots = self.snapshot_moments()?;
        self.put_catalog(&catalog, retention)?;
        Ok(Done::Nothing)
    }

    /// Removes the groups' reports on when they were idle.
    pub(super) fn forget_activity(&mut self) -> Result<(), Error> {
        if self.store.get(&keys::activity())?.is_some() {
            self.remove(&keys::activity())
        } else {
            Ok(())
        }
    }

    /// Stores `backup`, with its restore point advanced to the latest moment that the backups of all `groups` have.
    fn advance_backup(
        &mut self,
        mut backup: Backup,
        groups: &[GroupId],
        catalog: &Catalog,
        horizon: Moment,
    ) -> Result<(), Error> {
        backup.groups.retain(|group, _| groups.contains(group));
        let point = groups
            .iter()
            .map(|group| backup.groups.get(group).copied().unwrap_or_default())
            .min();
        if let Some(point) = point.filter(|point| *point > backup.point.max(horizon)) {
            backup.point = point;
            let unchanged_until = backup::activity(self.store)?.backed_up.until;
            backup.time = history::time_of(self.store, catalog, point.max(unchanged_until))?;
            backup.beats = history::beats_through(self.store, catalog, point)?;
            backup.deleted.retain(|(_, deleted)| *deleted > point);
        }
        self.put(keys::backup(), rows::encode(&backup))
    }

    /// Deletes a snapshot. A restore would bring it back until the backup has the deletion, so its moment is kept until
    /// then.
    fn drop_snapshot(&mut self, snapshot: &Snapshot) -> Result<(), Error> {
        if let Some(mut backup) = backup::status(self.store)? {
            backup.deleted.push((snapshot.moment, self.moment));
            self.put(keys::backup(), rows::encode(&backup))?;
        }
        self.remove(&keys::snapshot(&snapshot.name))
    }

    fn add_snapshot(&mut self, snapshot: &Snapshot, retention: &Retention) -> Result<Result<(), Errno>, Error> {
        let key = keys::snapshot(&snapshot.name);
        Ok(if self.store.get(&key)?.is_some() {
            Err(Errno::Exists)
        } else if snapshot.moment <= retention.horizon {
            Err(Errno::StaleHandle)
        } else if snapshot.moment >= self.moment {
            Err(Errno::OutOfRange)
        } else if retention.snapshots.len() >= SNAPSHOTS_MAX {
            Err(Errno::NoSpace)
        } else {
            Ok(self.put(key, rows::encode(snapshot))?)
        })
    }

    /// Notes a beat in the calendar, advances the horizon, and takes and deletes the snapshots that are due.
    pub(crate) fn beat_catalog(&mut self) -> Result<(), Error> {
        let mut catalog = history::catalog(self.store)?;
        if catalog.window_s.is_none() {
            return self.drop_old_calendar(catalog);
        }
        let mut retention = history::retention(self.store)?;
        let beat = Beat {
            moment: self.moment,
            time: self.now,
        };
        self.put(keys::numbered(keys::CALENDAR, catalog.beats), rows::encode(&beat))?;
        catalog.beats += 1;

        if catalog.next_expiry.is_some_and(|expiry| expiry < catalog.beats) {
            self.expire_snapshots(&mut catalog)?;
            retention.snapshots = self.snapshot_moments()?;
        }
        for period in Period::ALL {
            self.take_scheduled(period, &mut catalog, &mut retention)?;
        }

        // With a backup, the window ends at the restore point, so that a restored cluster gets a whole window too.
        let window_end = backup::status(self.store)?.map_or(catalog.beats, |backup| backup.beats);
        for number in (catalog.first_beat..catalog.first_kept(window_end)).take(self.step_rows) {
            retention.horizon = retention
                .horizon
                .max(history::beat(self.store, number)?.moment.previous());
            self.remove(&keys::numbered(keys::CALENDAR, number))?;
            catalog.first_beat = number + 1;
        }
        self.put_catalog(&catalog, retention)
    }

    /// True while beats have to drop the calendar of a history that was switched off.
    pub fn has_old_calendar(&self) -> Result<bool, Error> {
        if self.group != GroupId::GLOBAL || self.level < OLD_CALENDAR_LEVEL {
            return Ok(false);
        }
        let catalog = history::catalog(self.store)?;
        Ok(catalog.window_s.is_none() && catalog.first_beat < catalog.beats)
    }

    fn drop_old_calendar(&mut self, mut catalog: Catalog) -> Result<(), Error> {
        if !self.has_old_calendar()? {
            return Ok(());
        }
        for number in (catalog.first_beat..catalog.beats).take(self.step_rows) {
            self.remove(&keys::numbered(keys::CALENDAR, number))?;
            catalog.first_beat = number + 1;
        }
        self.put(keys::catalog(), rows::encode(&catalog))
    }

    fn expire_snapshots(&mut self, catalog: &mut Catalog) -> Result<(), Error> {
        catalog.next_expiry = None;
        for snapshot in history::snapshots(self.store)? {
            match snapshot.expires {
                Some(expiry) if expiry < catalog.beats => self.drop_snapshot(&snapshot)?,
                expires => catalog.next_expiry = catalog.next_expiry.into_iter().chain(expires).min(),
            }
        }
        Ok(())
    }

    /// Takes the period's snapshot if it is due, and deletes the oldest beyond the number to keep. It is due in a new
    /// period, once half a period of beats has passed: clocks that jump back and forth must not push out older
    /// snapshots.
    fn take_scheduled(
        &mut self,
        period: Period,
        catalog: &mut Catalog,
        retention: &mut Retention,
    ) -> Result<(), Error> {
        let (keep, last) = (
            usize::from(catalog.schedule[period as usize]),
            &mut catalog.scheduled[period as usize],
        );
        let number = (self.now.0 / 1_000_000_000 + WEEK_OFFSET_S) / i64::from(period.seconds());
        let is_due =
            |(taken, beat): (i64, u64)| taken != number && catalog.beats - beat >= u64::from(period.seconds() / 2);
        if keep == 0 || !last.is_none_or(is_due) || self.moment.previous() <= retention.horizon {
            return Ok(());
        }

        *last = Some((number, catalog.beats));
        let name = format!(
            "{}-{}",
            period.name(),
            DateTime::from_timestamp_nanos(self.now.0).format("%Y-%m-%dT%H:%MZ")
        );
        let snapshot = Snapshot {
            name,
            moment: self.moment.previous(),
            time: self.now,
            expires: None,
            period: Some(period),
        };
        // With a full catalog or a name that is taken, this period has no snapshot, and the older ones stay.
        if self.add_snapshot(&snapshot, retention)?.is_ok() {
            let all = history::snapshots(self.store)?;
            for old in all
                .iter()
                .rev()
                .filter(|snapshot| snapshot.period == Some(period))
                .skip(keep)
            {
                self.drop_snapshot(old)?;
            }
            retention.snapshots = self.snapshot_moments()?;
        }
        Ok(())
    }

    /// The moments to keep: those of all snapshots, and of deleted ones whose deletion is not in the backup yet.
    fn snapshot_moments(&self) -> Result<Vec<Moment>, Error> {
        let deleted = backup::status(self.store)?
            .unwrap_or_default()
            .deleted
            .into_iter()
            .map(|(moment, _)| moment);
        let mut all: Vec<_> = history::snapshots(self.store)?
            .iter()
            .map(|live| live.moment)
            .chain(deleted)
            .collect();
        all.sort_unstable();
        Ok(all)
    }

    fn put_catalog(&mut self, catalog: &Catalog, retention: Retention) -> Result<(), Error> {
        self.put(keys::catalog(), rows::encode(catalog))?;
        self.retain(&Retention {
            version: retention.version + 1,
            ..retention
        })
    }
}
