//! Simulates history and the backup: snapshots, a group that learns the retention late, and backups that stall. Every
//! state that can still be read or restored must have its blobs.
//!
//! A *moment* names one consistent state of all groups, and a *beat* begins the next moment. The *retention* says which
//! moments are kept. A *tail* is a small write that stays inline until it is *folded* into a blob.
//!
//! The *catalog* in `global` holds the settings of history and the snapshots. `live` lists the blobs that files refer
//! to now, and `held` adds those of past moments. `is_busy` holds in the first part of a run, while new updates and
//! faults begin. `has` tests for a planted bug, a deliberate defect that the checks must find. The argument of `chance`
//! is in thousandths.

use std::collections::{BTreeMap, BTreeSet};

use metadata::MemStore;
use metadata::execute::restore;
use metadata::rows::backup::{self, Target};
use metadata::rows::history;
use metadata::wire::history::{CatalogChange, Retention};
use metadata::wire::op::FsOp;
use metadata::wire::types::{BlobId, InodeId, TimeNs};
use multicast::Moment;
use multicast::ids::GroupId;

use super::groups::{held, live, text};
use super::{BucketBug, Checked, GROUPS, SECOND, World};

const SNAPSHOT_NAMES: u64 = 3;

/// What the checks know of the past.
#[derive(Default)]
pub struct History {
    /// The blobs of each file at the end of each moment.
    states: BTreeMap<Moment, BTreeSet<(InodeId, BlobId)>>,
    /// When each blob replaced a file's only piece, a tail. It stands for that tail in earlier moments too.
    pub(super) folds: BTreeMap<(InodeId, BlobId), Moment>,
    /// Each group's state in its backup, with the moment that it had closed.
    backups: BTreeMap<GroupId, (MemStore, Moment)>,
    stalled_until: [u64; GROUPS.len()],
}

impl World {
    pub(super) fn start_history(&mut self) -> Checked {
        self.history = Some(History::default());
        let seconds = self.rnd.range(1, 15) as u32;
        self.change(CatalogChange::SetWindow { seconds })?;
        self.distribute()?;
        self.beat()?;
        self.change(CatalogChange::Complete)?;
        if self.rnd.chance(700) {
            self.change(CatalogChange::SetBackup(true))
        } else {
            Ok(())
        }
    }

    /// Ends a moment. After the last update, history is switched off.
    pub(super) fn step_history(&mut self) -> Checked {
        let Some(mut past) = self.history.take() else {
            return Ok(());
        };
        let closed = self.groups.moment;
        past.states.insert(closed, live(&self.groups.stores)?);
        self.beat()?;
        if self.is_busy() {
            let name = self.rnd.below(SNAPSHOT_NAMES).to_string();
            match self.rnd.below(12) {
                0 => self.change(CatalogChange::Snapshot {
                    name,
                    moment: closed,
                    time: None,
                    lifetime_s: None,
                })?,
                1 => self.change(CatalogChange::DropSnapshot { name })?,
                _ => {}
            }
            self.back_up(&mut past, closed)?;
            self.check_restore(&past)?;
        } else {
            let drops = (0..SNAPSHOT_NAMES).map(|name| CatalogChange::DropSnapshot { name: name.to_string() });
            for change in drops.chain([CatalogChange::SetBackup(false), CatalogChange::SwitchOff]) {
                self.change(change)?;
            }
        }
        if self.now >= self.mirror_cut_until {
            self.distribute()?;
        }
        if self.has(BucketBug::IgnoreSavedExtents) {
            self.delete_saved_blobs()?;
        }
        self.check_kept(&past, &self.retention()?)?;
        self.history = Some(past);
        Ok(())
    }

    /// Submits a change of the catalog. A refusal, for example because a name is taken, is ignored.
    fn change(&mut self, change: CatalogChange) -> Checked {
        self.groups.submit(&FsOp::Catalog(change)).map(drop)
    }

    fn retention(&self) -> Checked<Retention> {
        history::retention(self.groups.store(GroupId::GLOBAL)).map_err(text)
    }

    /// Passes the global group's retention on to the other group.
    fn distribute(&mut self) -> Checked {
        let mut retention = self.retention()?;
        if self.has(BucketBug::PrunePastHorizon) {
            retention.horizon = self.groups.moment;
        }
        self.groups
            .submit(&FsOp::Retain {
                home: GROUPS[1],
                retention,
            })
            .map(drop)
    }

    /// Begins the next moment in all groups. Each also gets some ticks, on which it prunes expired history, because the
    /// simulation's rounds alone would give it too few.
    fn beat(&mut self) -> Checked {
        self.groups.moment = self.groups.moment.next();
        for group in GROUPS {
            let (now, ticks) = (TimeNs(self.groups.now as i64), self.rnd.below(16));
            self.groups.on(group, |namespace| {
                namespace.beat_at(now);
                for _ in 0..ticks {
                    namespace.tick();
                }
            })?;
        }
        Ok(())
    }

    fn back_up(&mut self, past: &mut History, moment: Moment) -> Checked {
        if backup::status(self.groups.store(GroupId::GLOBAL))
            .map_err(text)?
            .is_none()
        {
            return Ok(());
        }
        // The groups may share a bucket that is full.
        let all_stall = self.rnd.chance(20);
        for (group, stalled_until) in GROUPS.into_iter().zip(&mut past.stalled_until) {
            if all_stall || self.rnd.chance(10) {
                *stalled_until = self.now + self.rnd.range(5, 50) * SECOND;
            }
            let is_written = self.now >= *stalled_until && self.rnd.chance(500);
            if is_written {
                past.backups.insert(group, (self.groups.store(group).clone(), moment));
            }
            if (is_written || self.has(BucketBug::IgnoreBackupAge)) && self.rnd.chance(900) {
                self.change(CatalogChange::BackedUp {
                    group,
                    moment,
                    groups: GROUPS.into(),
                })?;
            }
        }
        Ok(())
    }

    /// Now and then restores from the backups, as if all nodes were lost now, and checks the result.
    fn check_restore(&mut self, past: &History) -> Checked {
        let progress = backup::status(self.groups.store(GroupId::GLOBAL)).map_err(text)?;
        let Some(progress) = progress.filter(|progress| progress.time.is_some() && self.rnd.chance(150)) else {
            return Ok(());
        };
        let states = past
            .backups
            .iter()
            .map(|(group, (store, closed))| (*group, (store, *closed)))
            .collect();
        let target = Target::choose(&states)
            .map_err(text)?
            .filter(|target| target.moment >= progress.point);
        let target = target.ok_or_else(|| format!("the backup does not reach moment {}", progress.point))?;
        let mut restored = BTreeMap::new();
        for (&group, (store, _)) in &past.backups {
            let store = restored.entry(group).or_insert(store.clone());
            restore::rewind(store, group, &target, &mut |_| {}).map_err(text)?;
            self.check_stored(store, "a restore")?;
        }
        if let Some(violation) = metadata::check::check(&restored).map_err(text)?.first() {
            return Err(format!("after a restore: {violation}"));
        }
        let mut blobs = live(restored.values())?;
        // Ignore the blobs that stand for a tail which was still inline at the restored moment.
        blobs.retain(|blob| past.folds.get(blob).is_none_or(|folded| *folded <= target.moment));
        if blobs != past.states[&target.moment] {
            return Err(format!(
                "a restore does not have the contents of moment {}",
                target.moment
            ));
        }
        self.coverage.restores += 1;
        Ok(())
    }

    fn check_kept(&self, past: &History, retention: &Retention) -> Checked {
        for (moment, blobs) in past.states.iter().filter(|(moment, _)| retention.keeps(**moment)) {
            if let Some((ino, blob)) = blobs.iter().find(|(_, blob)| !self.is_stored(*blob)) {
                return Err(format!(
                    "at moment {moment} file {ino} refers to {blob}, which no bucket has"
                ));
            }
        }
        Ok(())
    }

    /// What the collector would do if past extents held no references.
    fn delete_saved_blobs(&mut self) -> Checked {
        let used: BTreeSet<BlobId> = live(&self.groups.stores)?.into_iter().map(|(_, blob)| blob).collect();
        for (_, saved, _) in held(self.groups.store(GroupId::GLOBAL))? {
            self.objects
                .retain(|(_, blob)| *blob != saved.id || used.contains(blob));
        }
        Ok(())
    }
}
