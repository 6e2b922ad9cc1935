//! Chooses the directories that would be better off in another region.
//!
//! A region is *far* from a group if its updates there wait for another region. The search goes down from the root to
//! the highest directories whose updates come mostly from one far region. It then narrows each to the deepest
//! subdirectory that still has nearly all of those updates.

use std::collections::BTreeMap;

use metadata::wire::types::InodeId;
use multicast::ids::GroupId;

/// A move is proposed if one far region makes this percentage of a tree's updates.
const MAJORITY_PERCENT: u128 = 80;
/// A move is narrowed to a subdirectory that has this percentage of that region's updates.
const CORE_PERCENT: u128 = 90;

/// Updates by their writers' region and their group.
pub(super) type Counts = BTreeMap<(String, GroupId), u64>;

/// The directories that have had updates, and their ancestors.
#[derive(Default)]
pub(super) struct Tree {
    /// Each directory's counts include those below it.
    pub counts: BTreeMap<InodeId, Counts>,
    children: BTreeMap<InodeId, Vec<InodeId>>,
}

impl Tree {
    /// Counts updates for a directory and all its ancestors. `way` leads from the root to the directory.
    pub fn add(&mut self, way: &[InodeId], key: &(String, GroupId), updates: u64) {
        for (at, dir) in way.iter().enumerate() {
            if at > 0 && !self.counts.contains_key(dir) {
                self.children.entry(way[at - 1]).or_default().push(*dir);
            }
            add(self.counts.entry(*dir).or_default(), key.clone(), updates);
        }
    }

    /// The highest directories with most updates from one region, each with that region. `is_far` says whether a
    /// region waits for another one in a group; `is_fixed` marks the groups from which nothing may move.
    pub fn choose(
        &self,
        is_far: impl Fn(&str, GroupId) -> bool,
        is_fixed: impl Fn(GroupId) -> bool,
    ) -> Vec<(InodeId, &str)> {
        let below = |dir: InodeId| self.children.get(&dir).into_iter().flatten().copied();
        let far_from = |dir: InodeId, region: &str| -> u128 {
            let far = self.counts[&dir]
                .iter()
                .filter(|((of, group), _)| of == region && is_far(of, *group));
            far.map(|(_, updates)| u128::from(*updates)).sum()
        };
        let (mut chosen, mut waiting) = (Vec::new(), Vec::from_iter(below(InodeId::ROOT)));
        while let Some(mut dir) = waiting.pop() {
            let counts = &self.counts[&dir];
            let all: u128 = counts.values().copied().map(u128::from).sum();
            let has_majority = |region: &&str| 100 * far_from(dir, region) >= (MAJORITY_PERCENT * all).max(1);
            let writer = counts.keys().map(|(region, _)| region.as_str()).find(has_majority);
            let Some(region) = writer.filter(|_| counts.keys().all(|(_, group)| !is_fixed(*group))) else {
                waiting.extend(below(dir));
                continue;
            };
            let far = far_from(dir, region);
            while let Some(core) = below(dir).find(|child| 100 * far_from(*child, region) >= CORE_PERCENT * far) {
                dir = core;
            }
            chosen.push((dir, region));
        }
        chosen
    }
}

/// Adds to a count without overflow, because clients may report any number.
pub(super) fn add<K: Ord>(counts: &mut BTreeMap<K, u64>, key: K, updates: u64) {
    let count = counts.entry(key).or_default();
    *count = count.saturating_add(updates);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All updates are in group 1, which is in `us`, except for those of `fixed`.
    fn chosen(rows: &[(&[u64], &str, u64)]) -> Vec<(u64, String)> {
        let mut tree = Tree::default();
        for (way, region, updates) in rows {
            let way = Vec::from_iter([InodeId::ROOT].into_iter().chain(way.iter().copied().map(InodeId)));
            tree.add(
                &way,
                &((*region).to_owned(), GroupId(1 + u16::from(*region == "fixed"))),
                *updates,
            );
        }
        let chosen = tree.choose(|region, _| region != "us", |group| group == GroupId(2));
        chosen
            .into_iter()
            .map(|(dir, region)| (dir.0, region.to_owned()))
            .collect()
    }

    #[test]
    fn the_smallest_tree_that_has_a_far_writers_updates_is_chosen() {
        let ap = |dir| vec![(dir, "ap".to_owned())];
        assert_eq!(
            chosen(&[(&[10], "ap", 1), (&[10, 11, 12], "ap", 50), (&[10, 11, 13], "ap", 50)]),
            ap(11)
        );
        assert_eq!(chosen(&[(&[10, 11], "ap", 80), (&[10, 12], "us", 900)]), ap(11));
        assert_eq!(chosen(&[(&[10, 11], "ap", 80), (&[10, 11], "us", 20)]), ap(11));
        assert_eq!(chosen(&[(&[10, 11], "ap", 79), (&[10, 11], "eu", 21)]), []);
        assert_eq!(
            chosen(&[(&[], "ap", 80), (&[10], "us", 5), (&[11], "ap", 0)]),
            [],
            "the root cannot move"
        );
        assert_eq!(
            chosen(&[(&[10], "ap", 500), (&[10, 11], "ap", 500), (&[10, 12], "fixed", 1)]),
            ap(11)
        );
    }
}
