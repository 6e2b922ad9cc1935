//! Chooses the moment of a restore, and describes the losses that follow from the groups' backups and from that choice.
//!
//! A *moment* is a logical time that names one consistent state of all groups. It is *closed* in a group once nothing
//! more can execute at it. The groups' backups end at different moments, so a restore normally takes the latest moment
//! that all have closed. A group that is far behind does not hold the others back: it is *stalled* if its backup ends
//! early, and *stuck* if it was waiting for another group to finish an update.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::bookmark::format_time;
use maintenance::backup::SEGMENT_INTERVAL;
use maintenance::backup::recovery_point::{self, End, Fate, LOSS_MAX_S};
use metadata::rows::backup::{self, Target};
use metadata::wire::types::TimeNs;
use multicast::Moment;
use multicast::ids::GroupId;
use partition_replica::backup::ScratchState;

use super::replay::{Replayed, scratch_failure};
use super::sources::Sources;

/// The groups, as far as their backups go.
pub(super) struct Groups<'a> {
    pub cluster: &'a Cluster,
    pub states: &'a BTreeMap<GroupId, ScratchState>,
    /// The groups that have a checkpoint, among them the global one.
    pub replayed: &'a BTreeMap<GroupId, Replayed>,
}

/// The moment of a restore.
pub(super) struct Choice {
    pub target: Target,
    /// The last moment of each group, if they do not all reach the target's.
    pub uneven_ends: Option<BTreeMap<GroupId, Moment>>,
    /// If a group is stalled or stuck: the last moment that all groups have, if they still keep it.
    pub common: Option<Moment>,
}

impl Groups<'_> {
    /// The wall-clock time of a moment, from the global group's calendar. The calendar lacks the moments before the
    /// history window and after that group's backup; for those, the moment's own second is used.
    pub fn time(&self, moment: Moment) -> TimeNs {
        let is_in_calendar = moment <= self.replayed[&GroupId::GLOBAL].order.moment();
        let time = backup::time_of(&self.states[&GroupId::GLOBAL], moment)
            .ok()
            .flatten()
            .filter(|_| is_in_calendar);
        time.unwrap_or(TimeNs(
            i64::try_from(moment.second())
                .unwrap_or(i64::MAX)
                .saturating_mul(1_000_000_000),
        ))
    }

    fn seconds(&self, from: Moment, to: Moment) -> u64 {
        backup::seconds_between(&self.states[&GroupId::GLOBAL], from, to).unwrap_or(u64::MAX)
    }

    /// Where a group's backup ends, if it has one, with the time for which it is known to have been idle.
    pub fn end(&self, group: GroupId) -> Option<End> {
        let (order, spans) = (
            &self.replayed.get(&group)?.order,
            self.replayed.values().filter_map(|found| found.rest),
        );
        Some(
            End {
                closed: order.closed_moment(),
                last: order.moment(),
            }
            .extended(spans.map(|rest| rest.span)),
        )
    }

    /// For how long the cluster, if it still runs, may write no segment.
    pub fn pause(&self) -> Duration {
        Duration::from_secs(
            self.replayed
                .values()
                .filter_map(|found| Some(found.rest?.pause_s))
                .max()
                .unwrap_or(0),
        )
    }

    /// The time of the newest state in any group's backup.
    pub fn last_written(&self) -> SystemTime {
        let newest = self
            .replayed
            .values()
            .map(|found| found.order.moment())
            .max()
            .unwrap_or_default();
        UNIX_EPOCH + Duration::from_nanos(self.time(newest).0.unsigned_abs())
    }

    /// Adds a loss for each group whose log breaks off early in the backup, and for each whose backup has a *fork*: a
    /// marker that the group has since run with another log, on old or empty disks.
    pub fn check_logs(&self, sources: &Sources, losses: &mut Vec<String>) -> Result {
        let reported = backup::status(&self.states[&GroupId::GLOBAL])
            .map_err(scratch_failure)?
            .unwrap_or_default()
            .groups;
        for (id, Replayed { lineage, order, .. }) in self.replayed {
            let name = self.cluster.group_name(*id);
            let has_gap = sources
                .end_of(*id)
                .is_some_and(|end| end > (*lineage, order.applied().0));
            // Only the global group knows of objects that are missing at the end. It may have heard of a running
            // cluster's last one while the buckets were being listed.
            let allowed = self
                .end(*id)
                .map_or(Moment::ZERO, |end| end.closed)
                .after_seconds(2 * SEGMENT_INTERVAL.as_secs());
            if has_gap || reported.get(id).is_some_and(|moment| *moment > allowed) {
                losses.push(format!(
                    "the log of group {name} breaks off after entry {}: an object is missing or damaged, or a new \
                     checkpoint was not finished",
                    order.applied()
                ));
            }
            if sources.of_group(*id).iter().any(|(object, _)| object.is_fork()) {
                losses.push(format!(
                    "group {name} has run on old or empty disks since its backup ended: what was written there is lost"
                ));
            }
        }
        Ok(())
    }

    /// Chooses the latest moment. Unless `is_one_moment`, a group whose backup ends early holds no other back.
    pub fn choose(&self, is_one_moment: bool, losses: &mut Vec<String>) -> Result<Choice> {
        let ends: BTreeMap<GroupId, End> = self
            .replayed
            .keys()
            .filter_map(|id| Some((*id, self.end(*id)?)))
            .collect();
        let mut fates = match is_one_moment {
            true => ends.keys().map(|id| (*id, Fate::Whole)).collect(),
            false => recovery_point::fates(&ends, |from, to| self.seconds(from, to)),
        };
        let target = loop {
            let limit = |id: &GroupId| ends.get(id).map_or(Moment::MAX, |end| end.limit(fates[id]));
            let Some(oldest) = ends
                .keys()
                .copied()
                .min_by_key(limit)
                .filter(|id| limit(id) < Moment::MAX)
            else {
                let problem =
                    "no group's backup has a state that can be restored: `globalfs backup on` had not finished";
                return Err(Failure::new(ErrorKind::Damaged, problem));
            };
            let limits = self
                .states
                .iter()
                .map(|(id, state)| (*id, (state, limit(id))))
                .collect();
            match Target::choose(&limits).map_err(scratch_failure)? {
                Some(target) => break target,
                // The other groups' history begins after the oldest group's end, so try again without that limit.
                None => _ = fates.insert(oldest, Fate::Stalled),
            }
        };

        let shown = |moment| format_time(self.time(moment).0);
        for (id, end) in &ends {
            let (name, discarded) = (self.cluster.group_name(*id), self.seconds(target.moment, end.last));
            match fates[id] {
                Fate::Stalled => losses.push(format!(
                    "the backup of group {name} ends at {}, {} s before the others: it comes back as it was then. \
                     Whatever it did later is lost, with the files that were moved into it",
                    shown(end.last),
                    self.seconds(end.last, target.moment)
                )),
                Fate::Stuck => losses.push(format!(
                    "group {name} has been waiting since {} for another group to finish an update, which is dropped",
                    shown(end.closed)
                )),
                Fate::Whole if discarded > LOSS_MAX_S => losses.push(format!(
                    "the updates of group {name} from {} to {} are discarded, so that all groups have one moment",
                    shown(target.moment),
                    shown(end.last)
                )),
                Fate::Whole => {}
            }
        }

        let is_even = fates.values().all(|fate| *fate == Fate::Whole);
        let closed = |id: &GroupId| ends.get(id).map_or(Moment::MAX, |end| end.closed);
        let common = Target::choose(
            &self
                .states
                .iter()
                .map(|(id, state)| (*id, (state, closed(id))))
                .collect(),
        );
        let common = common
            .map_err(scratch_failure)?
            .map(|common| common.moment)
            .filter(|_| !is_even);
        let last = ends.iter().map(|(id, end)| (*id, end.last)).collect();
        Ok(Choice {
            target,
            uneven_ends: (!is_even || ends.len() < self.states.len()).then_some(last),
            common,
        })
    }
}
