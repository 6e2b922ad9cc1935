//! The decisions of the continuous backup, which keeps a checkpoint and the following log of each group in the buckets.
//!
//! A restore [replays](crate::execute::restore::replay) each group as far as its log goes, [chooses](Target::choose)
//! the latest moment that all have closed, and [rewinds](crate::execute::restore::rewind) them to it. That needs the
//! past rows and blobs of this moment, so the global group keeps the horizon, and deleted snapshots, behind the
//! [`Backup::point`]. The collector need not know of backups.
//!
//! A *moment* is a logical time that names one consistent state of all groups; a group has *closed* it once nothing can
//! execute at it. The *horizon* is the last moment before the window of kept history. The global group's *calendar*
//! lists the *beats*, the log records that begin a new moment each second.

use std::collections::BTreeMap;

use multicast::Moment;
use multicast::ids::GroupId;

use crate::error::Error;
use crate::rows::store::{BatchStore, Overlay, Store, StoreMut};
use crate::rows::{self, history, keys};
use crate::wire::access::Access;
use crate::wire::backup::{Activity, Backup};
use crate::wire::history::{Retention, SNAPSHOTS_MAX, Snapshot};
use crate::wire::types::TimeNs;
use crate::wire::values::Topology;

/// Reads the progress of the backup.
pub fn status(store: &dyn Store) -> Result<Option<Backup>, Error> {
    rows::read(store, &keys::backup())
}

/// Reads since when the groups are idle.
pub fn activity(store: &dyn Store) -> Result<Activity, Error> {
    Ok(rows::read(store, &keys::activity())?.unwrap_or_default())
}

/// For how many seconds the backup has been on without a first restorable state, or else that state's age at `now`.
pub fn age_seconds(store: &dyn Store, backup: &Backup, now: TimeNs) -> Result<u64, Error> {
    let in_beats = history::catalog(store)?.beats.saturating_sub(backup.beats);
    let by_clock = backup
        .time
        .and_then(|time| u64::try_from(now.0.saturating_sub(time.0) / 1_000_000_000).ok());
    Ok(by_clock.unwrap_or(in_beats))
}

/// The seconds from one moment to a later one. After a wrong clock only the global group's calendar shows them, and
/// beyond its end only the moments do.
pub fn seconds_between(global: &dyn Store, from: Moment, to: Moment) -> Result<u64, Error> {
    let catalog = history::catalog(global)?;
    let [first, last] = [from, to].map(|moment| history::beats_through(global, &catalog, moment));
    Ok(last?
        .saturating_sub(first?)
        .max(to.second().saturating_sub(from.second())))
}

/// The time of a state, by the global group's calendar.
pub fn time_of(global: &dyn Store, moment: Moment) -> Result<Option<TimeNs>, Error> {
    history::time_of(global, &history::catalog(global)?, moment)
}

/// Gives a restored global group the topology of its new cluster.
pub fn set_topology(store: &mut dyn StoreMut, topology: &Topology) -> Result<(), Error> {
    store.put(keys::topology(), rows::encode(topology))
}

/// Gives a restored global group the access document of its new cluster.
pub fn set_access(store: &mut dyn StoreMut, access: &Access) -> Result<(), Error> {
    store.put(keys::access(), rows::encode(access))
}

/// The state to which all groups are rewound.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// The moment whose state is restored.
    pub moment: Moment,
    /// The history before `moment` that all groups still have.
    pub retention: Retention,
}

impl Target {
    /// Chooses from the groups' states, each with its latest closed moment. `None` if one of them no longer has the
    /// latest moment that all have closed.
    pub fn choose<S: Store>(states: &BTreeMap<GroupId, (&S, Moment)>) -> Result<Option<Target>, Error> {
        let (Some(moment), Some((global, _))) = (
            states.values().map(|(_, closed)| *closed).min(),
            states.get(&GroupId::GLOBAL),
        ) else {
            return Ok(None);
        };
        let all = states
            .values()
            .map(|(store, _)| history::retention(store))
            .collect::<Result<Vec<_>, _>>()?;
        // A group that was created a moment ago has not heard of history yet, and has no inodes.
        let known = || all.iter().filter(|retention| retention.is_on);
        let catalog = history::catalog(global)?;
        // The lost cluster may have heard that its backup has this moment, and freed what lay a window before it.
        let freed = catalog
            .first_kept(history::beats_through(global, &catalog, moment)?)
            .checked_sub(1);
        let freed = freed
            .filter(|number| *number >= catalog.first_beat)
            .map(|number| history::beat(global, number));
        let freed = freed.transpose()?.map_or(Moment::ZERO, |beat| beat.moment.previous());
        let horizon = known().map(|retention| retention.horizon).fold(freed, Moment::max);
        if !catalog.is_complete || moment <= horizon {
            return Ok(None);
        }
        let snapshots = history::snapshots(global)?.into_iter().map(|snapshot| snapshot.moment);
        let snapshots = snapshots
            .filter(|at| *at <= moment && known().all(|retention| retention.keeps(*at)))
            .collect();
        let version = all.iter().map(|retention| retention.version).max().unwrap_or_default() + 1;
        Ok(Some(Target {
            moment,
            retention: Retention {
                version,
                is_on: true,
                horizon,
                snapshots,
            },
        }))
    }

    /// Adds a snapshot of an earlier moment, before the groups are rewound. Returns its name, which begins with `stem`.
    pub fn keep(&mut self, global: &mut dyn BatchStore, stem: &str, moment: Moment) -> Result<Option<String>, Error> {
        let all = history::snapshots(global)?;
        let names = (1..).map(|number| format!("{stem}-{number}"));
        let name = names
            .take_while(|_| all.len() < SNAPSHOTS_MAX)
            .find(|name| all.iter().all(|other| other.name != *name));
        let (Some(name), Some(time)) = (name, time_of(global, moment)?) else {
            return Ok(None);
        };
        let snapshot = Snapshot {
            name: name.clone(),
            moment,
            time,
            expires: None,
            period: None,
        };
        let mut overlay = Overlay::new(&*global)?;
        overlay.put(keys::snapshot(&name), rows::encode(&snapshot))?;
        let writes = overlay.into_writes();
        global.write(writes)?;
        let kept = &mut self.retention.snapshots;
        kept.insert(kept.partition_point(|other| *other < moment), moment);
        Ok(Some(name))
    }

    /// The moment at which the restored groups begin. The rewind's cleanup is recorded between the target and this
    /// moment.
    #[must_use]
    pub fn founding_moment(&self) -> Moment {
        self.moment.next().next()
    }
}
