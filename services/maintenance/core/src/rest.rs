//! Decides when the backup's writers may *rest*, that is, upload rarely, so that an idle cluster does not pay for a
//! segment every few seconds. A *writer* uploads one group's log to a bucket, in objects called *segments*.
//!
//! Even an idle group's log grows: by reports, and by *beats*, which begin a new *moment* of logical time each second.
//! Each primary tells the global group since when its log has had nothing else. A writer rests only while all groups
//! are idle, and its segments record that [`Quiet`] span. A restore can so tell a group that has rested from one whose
//! backup has stalled.

use metadata::wire::backup::{Activity, Quiet};
use metadata::wire::codec::decode_op;
use metadata::wire::history::CatalogChange;
use metadata::wire::op::FsOp;
use multicast::{Moment, Record};

use crate::recovery_point::{End, LOSS_MAX_S};

/// Writers go on for this many seconds after a change. A backup that lacks the change then ends so long before the
/// others that a restore does not take it for whole.
const AWAKE_S: u64 = LOSS_MAX_S + 2;

/// False for the records of an idle group. A restore discards what they do, or its cluster does it again.
#[must_use]
pub fn is_change(record: &Record) -> bool {
    match record {
        Record::Noop
        | Record::Beat { .. }
        | Record::Tick { .. }
        | Record::Forget { .. }
        | Record::SessionOpen { .. }
        | Record::OwnedSessionOpen { .. }
        | Record::SessionClose { .. } => false,
        Record::Single { command, .. } => !matches!(
            decode_op(&command.payload),
            Ok(FsOp::Retain { .. } | FsOp::Catalog(CatalogChange::BackedUp { .. } | CatalogChange::Quiet { .. }))
        ),
        _ => true,
    }
}

/// Whether a writer may rest once its bucket has all commands up to the moment `closed`. All groups must have been idle
/// for a span, with their earlier changes in the backup and no change since.
#[must_use]
pub fn may_rest(activity: &Activity, closed: Moment) -> bool {
    let Quiet { since, until } = activity.backed_up;
    since < until && activity.last_change() <= since && closed >= since.after_seconds(AWAKE_S)
}

impl End {
    /// A backup that has all changes before a quiet span is as good as one that reaches the span's end.
    #[must_use]
    pub fn extended(self, spans: impl IntoIterator<Item = Quiet>) -> End {
        let reached = spans
            .into_iter()
            .filter(|span| span.since <= self.closed)
            .map(|span| span.until);
        let closed = reached.fold(self.closed, Moment::max);
        End {
            closed,
            last: self.last.max(closed.next()),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::BTreeMap;

    use multicast::ids::GroupId;
    use proptest::prelude::*;

    use super::*;
    use crate::recovery_point::{Fate, fates};

    const GROUPS: [GroupId; 3] = [GroupId(0), GroupId(1), GroupId(2)];
    const REST_S: u64 = 90;

    fn at(second: u64) -> Moment {
        Moment::ZERO.after_seconds(second)
    }

    /// A group with its writer.
    #[derive(Clone, Default)]
    struct Model {
        changed: u64,
        written: u64,
        span: Quiet,
        is_resting: bool,
        puts: u64,
    }

    /// Plays a cluster until all its nodes are lost at the second `loss`. The bucket of group 1 fails from the second
    /// `failure` on. Each of `changes` is (second, group).
    fn play(changes: &[(u64, usize)], failure: u64, loss: u64) -> Vec<Model> {
        let (mut groups, mut activity) = (vec![Model::default(); GROUPS.len()], Activity::default());
        for now in 1..=loss {
            for (number, id) in GROUPS.into_iter().enumerate() {
                let point = at(groups.iter().map(|group| group.written).min().unwrap());
                let group = &mut groups[number];
                if changes.contains(&(now, number)) {
                    group.changed = now;
                }
                activity.note(
                    id,
                    Quiet {
                        since: at(group.changed),
                        until: at(now),
                    },
                    &GROUPS,
                    point,
                );
                let rests = may_rest(&activity, at(now));
                let pause = if rests && group.is_resting { REST_S } else { 4 };
                if now >= group.written + pause && (number != 1 || now < failure) {
                    let (span, puts) = (activity.backed_up, group.puts + 1);
                    *group = Model {
                        written: now,
                        span,
                        is_resting: rests,
                        puts,
                        ..*group
                    };
                }
            }
        }
        groups
    }

    #[test]
    fn idle_writer_rests() {
        assert!(
            play(&[], u64::MAX, 3600)
                .iter()
                .all(|group| (40..45).contains(&group.puts))
        );
    }

    proptest! {
        #[test]
        fn restore_has_all_older_changes_or_names_a_loss(
            changes in prop::collection::vec((20..300_u64, 0..3_usize), 0..6),
            failure in 20..600_u64,
            loss in 20..320_u64,
        ) {
            let groups = play(&changes, failure, loss);
            let spans = || groups.iter().map(|group| group.span);
            let end = |group: &Model| End { closed: at(group.written), last: at(group.written).next() }.extended(spans());
            let ends: BTreeMap<_, _> = GROUPS.into_iter().zip(groups.iter().map(end)).collect();
            let is_whole = fates(&ends, |from, to| to.second() - from.second()).values().all(|fate| *fate == Fate::Whole);
            prop_assert!(is_whole || failure <= loss, "a false alarm");
            let common = ends.values().map(|end| end.closed.second()).min().unwrap();
            // The other groups' backups must first get far enough ahead to show a failure.
            let lost_max = if failure <= loss { LOSS_MAX_S + 4 } else { LOSS_MAX_S };
            for (second, number) in changes.into_iter().filter(|_| is_whole) {
                prop_assert!(second > common || second <= groups[number].written, "a change is passed over");
                prop_assert!(second <= common || second + lost_max >= loss, "a change is lost in silence");
            }
        }
    }
}
