//! A region that was given up stays in every policy, so that its return restores them all. Meanwhile it is *suspended*:
//! nobody waits for it, its copies stay pending, and a substitute, if the operator has named one, gets them too.
//!
//! The topology says which regions that concerns. Each group has a copy, which orders the change with its updates.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::wire::copies::InodePolicy;
use crate::wire::types::TimeNs;

/// The numbers of the suspended regions, each with that of its substitute.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Suspensions(pub BTreeMap<u16, Option<u16>>);

/// A group's copy of the suspensions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupSuspensions {
    /// Those that hold in the group.
    pub regions: Suspensions,
    /// The time of their last change. Until then, writers have waited for other regions.
    pub since: TimeNs,
}

impl Suspensions {
    /// Whether any of these regions is suspended.
    #[must_use]
    pub fn affect(&self, regions: &[u16]) -> bool {
        regions.iter().any(|region| self.0.contains_key(region))
    }

    /// The region itself, or the one that stands in for it. A substitute may be lost in turn.
    #[must_use]
    pub fn stand_in(&self, region: u16) -> Option<u16> {
        let chain = std::iter::successors(Some(region), |region| *self.0.get(region)?);
        chain.take(self.0.len() + 1).find(|region| !self.0.contains_key(region))
    }

    /// Whether this region stands in for another.
    #[must_use]
    pub fn has_substitute(&self, region: u16) -> bool {
        self.0.values().any(|substitute| *substitute == Some(region))
    }

    /// The policy that is in effect.
    #[must_use]
    pub fn apply(&self, policy: &InodePolicy) -> InodePolicy {
        let regions = BTreeSet::from_iter(policy.regions.iter().filter_map(|region| self.stand_in(*region)));
        let sync = policy.sync.min(u8::try_from(regions.len()).unwrap_or(u8::MAX));
        InodePolicy { regions: regions.into_iter().collect(), sync }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn substitute_that_is_lost_passes_its_part_on() {
        let suspensions = Suspensions([(0, Some(1)), (1, Some(2)), (3, None), (4, Some(5)), (5, Some(4))].into());
        assert_eq!([0, 2, 3, 4].map(|region| suspensions.stand_in(region)), [Some(2), Some(2), None, None]);
        let policy = InodePolicy { regions: vec![0, 2, 3], sync: 2 };
        assert_eq!(suspensions.apply(&policy), InodePolicy { regions: vec![2], sync: 1 });
    }
}
