//! Suspended regions: how data policies work while a region is given up after a failover.
//!
//! Such a region stays in every policy, so that its return restores them all. Meanwhile it is *suspended*: no writer
//! waits for it, and its copies stay pending. If the operator has named a *substitute* region, the substitute gets
//! those copies too.
//!
//! The topology says which regions are suspended. Each group keeps its own copy of that list, so that its log orders a
//! change of the list with its updates.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::wire::copies::InodePolicy;
use crate::wire::types::TimeNs;

/// Maps the number of each suspended region to the number of its substitute, if it has one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Suspensions(pub BTreeMap<u16, Option<u16>>);

/// A group's copy of the suspensions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupSuspensions {
    /// The suspensions that are in effect in the group.
    pub regions: Suspensions,
    /// The time of their last change. Before that time, writers waited for a different set of regions.
    pub since: TimeNs,
}

impl Suspensions {
    /// Whether any of these regions is suspended.
    #[must_use]
    pub fn affect(&self, regions: &[u16]) -> bool {
        regions.iter().any(|region| self.0.contains_key(region))
    }

    /// The region itself unless it is suspended, or else its substitute. A substitute may be suspended in turn, so this
    /// follows the chain. `None` if the chain has no region that is not suspended.
    #[must_use]
    pub fn stand_in(&self, region: u16) -> Option<u16> {
        let chain = std::iter::successors(Some(region), |region| *self.0.get(region)?);
        // Substitutes may form a cycle, hence the limit.
        chain.take(self.0.len() + 1).find(|region| !self.0.contains_key(region))
    }

    /// Whether `region` is the substitute of some suspended region.
    #[must_use]
    pub fn is_substitute(&self, region: u16) -> bool {
        self.0.values().any(|substitute| *substitute == Some(region))
    }

    /// The policy that is in effect: each suspended region is replaced or dropped, and `sync` is capped at the number
    /// of regions that remain.
    #[must_use]
    pub fn apply(&self, policy: &InodePolicy) -> InodePolicy {
        let regions = BTreeSet::from_iter(policy.regions.iter().filter_map(|region| self.stand_in(*region)));
        let sync = policy.sync.min(u8::try_from(regions.len()).unwrap_or(u8::MAX));
        InodePolicy {
            regions: regions.into_iter().collect(),
            sync,
            skips_volume: policy.skips_volume,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn substitute_that_is_lost_passes_its_part_on() {
        let suspensions = Suspensions([(0, Some(1)), (1, Some(2)), (3, None), (4, Some(5)), (5, Some(4))].into());
        assert_eq!(
            [0, 2, 3, 4].map(|region| suspensions.stand_in(region)),
            [Some(2), Some(2), None, None]
        );
        let policy = InodePolicy {
            regions: vec![0, 2, 3],
            sync: 2,
            skips_volume: false,
        };
        assert_eq!(
            suspensions.apply(&policy),
            InodePolicy {
                regions: vec![2],
                sync: 1,
                skips_volume: false
            }
        );
    }
}
