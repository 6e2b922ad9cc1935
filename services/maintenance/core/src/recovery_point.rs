//! Decides how far each group is restored, when their backups end at different times.
//!
//! A *moment* is a logical time that names one consistent state of all groups. A restore aims at the latest moment that
//! all backups have, the *common moment*. One group that lags must not cost all others their recent updates, so a group
//! that would set the common moment back by more than `LOSS_MAX_S` is treated separately: see `Fate`.

use std::collections::BTreeMap;

use multicast::Moment;
use multicast::ids::GroupId;

/// A restore may lose the updates of this many seconds without reporting a loss.
pub const LOSS_MAX_S: u64 = 10;

/// Where a group's backup ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct End {
    /// The latest *closed* moment: no further command of the group can execute at it.
    pub closed: Moment,
    /// The moment of its last entry.
    pub last: Moment,
}

/// What becomes of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// It has all commands up to the common moment.
    Whole,
    /// A command that involves another group has long been unfinished, which keeps `closed` back. The restore drops
    /// that command, so that the later ones can stay.
    Stuck,
    /// Its backup ends long before the newest. It comes back as it was then, and holds no other group back.
    Stalled,
}

impl End {
    /// The latest common moment that the group allows.
    #[must_use]
    pub fn limit(&self, fate: Fate) -> Moment {
        match fate {
            Fate::Whole => self.closed,
            Fate::Stuck => self.last.previous(),
            Fate::Stalled => Moment::MAX,
        }
    }
}

/// The fate of each group. `seconds` measures the time from one moment to a later one.
pub fn fates(ends: &BTreeMap<GroupId, End>, seconds: impl Fn(Moment, Moment) -> u64) -> BTreeMap<GroupId, Fate> {
    let newest = ends.values().map(|end| end.last).max().unwrap_or_default();
    let is_recent = |moment| seconds(moment, newest) <= LOSS_MAX_S;
    let fate = |end: &End| match (is_recent(end.closed), is_recent(end.last)) {
        (true, _) => Fate::Whole,
        (false, true) => Fate::Stuck,
        (false, false) => Fate::Stalled,
    };
    ends.iter().map(|(group, end)| (*group, fate(end))).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn no_group_loses_more_than_the_bound_and_close_ends_give_one_moment(
            seconds in prop::collection::vec((100..140_u64, 0..30_u64), 1..5),
        ) {
            let at = |second| Moment::ZERO.after_seconds(second);
            let end = |(last, held): &(u64, u64)| End { closed: at(last - held), last: at(*last).next() };
            let ends: BTreeMap<_, _> = (0..).map(GroupId).zip(seconds.iter().map(end)).collect();
            let fates = fates(&ends, |from, to| to.second() - from.second());
            let common = ends.iter().map(|(group, end)| end.limit(fates[group])).min().unwrap();
            let newest = ends.values().map(|end| end.last.second()).max().unwrap();
            prop_assert!((newest - LOSS_MAX_S..=newest).contains(&common.second()));
            for (group, end) in &ends {
                prop_assert_eq!(fates[group] == Fate::Whole, end.closed.second() + LOSS_MAX_S >= newest);
                prop_assert!(fates[group] != Fate::Whole || end.closed >= common);
            }
        }
    }
}
