//! Counts which regions update which directories, for `globalfs place advise`. Clients do the counting, because a write
//! names no directory. They report the counts to nodes, which keep them.

use std::collections::BTreeMap;

use multicast::ids::GroupId;
use serde::{Deserialize, Serialize};

use crate::wire::subvolume::Label;
use crate::wire::types::InodeId;

/// Most rows of a client's report.
pub const REPORTED_ROWS_MAX: usize = 64;
/// How long nodes keep the counts.
pub const KEPT_SECONDS: u64 = 24 * 3600;
/// Updates in deeper directories count for their ancestor at this level.
pub const LEVELS_MAX: usize = 8;
const REGION_BYTES_MAX: usize = 63;

/// A region's updates in and below a directory.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Site {
    /// The directory's ancestors from the top down, then the directory itself. Once the directory is removed, its
    /// ancestors stand for it. The root is left out, and for a tenant all that is above its subvolume.
    pub directories: Vec<InodeId>,
    /// The writers' region.
    pub region: String,
    /// The group that has ordered the updates.
    pub group: GroupId,
    /// For a tenant, the subvolume to which its node has confined the row. Elsewhere the row does not count.
    pub confined_to: Option<Label>,
}

/// Counts of updates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Writers(BTreeMap<Site, u64>);

impl Writers {
    /// Adds `updates` to the site's count. Ignores a site that is too deep, or whose region's name is too long.
    pub fn add(&mut self, site: Site, updates: u64) {
        if site.directories.len() <= LEVELS_MAX && site.region.len() <= REGION_BYTES_MAX {
            let count = self.0.entry(site).or_default();
            *count = count.saturating_add(updates);
        }
    }

    /// Adds all rows of `other`.
    pub fn merge(&mut self, other: &Writers) {
        other.rows().for_each(|(site, updates)| self.add(site.clone(), updates));
    }

    /// Each site with its updates.
    pub fn rows(&self) -> impl ExactSizeIterator<Item = (&Site, u64)> {
        self.0.iter().map(|(site, updates)| (site, *updates))
    }

    /// Merges the rows with the fewest updates into those of their parent directories, until at most `rows_max` are
    /// left. Rows of the root have no parent: they are dropped, but only after all other rows are merged.
    pub fn shrink(&mut self, rows_max: usize) {
        while self.0.len() > rows_max {
            let mut smallest = Vec::from_iter(self.rows().map(|(site, updates)| (updates, site.clone())));
            smallest.sort_by_key(|(updates, site)| {
                (
                    site.directories.is_empty(),
                    *updates,
                    LEVELS_MAX.abs_diff(site.directories.len()),
                )
            });
            smallest.truncate(self.0.len() - rows_max);
            for (_, mut site) in smallest {
                let updates = self.0.remove(&site).unwrap_or_default();
                if site.directories.pop().is_some() {
                    self.add(site, updates);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn site(directories: &[u64]) -> Site {
        let directories = directories.iter().copied().map(InodeId).collect();
        Site {
            directories,
            region: "ap".into(),
            group: GroupId(1),
            confined_to: None,
        }
    }

    #[test]
    fn small_rows_count_for_their_ancestors_and_large_ones_stay() {
        let mut writers = Writers::default();
        (0..500).for_each(|leaf| writers.add(site(&[2, 3, 100 + leaf]), 2));
        writers.add(site(&[2, 4, 5]), 300);
        writers.add(site(&[1; LEVELS_MAX + 1]), 7);
        writers.shrink(2);
        assert_eq!(
            Vec::from_iter(writers.rows()),
            [(&site(&[2, 3]), 1000), (&site(&[2, 4, 5]), 300)]
        );
        writers.shrink(1);
        assert_eq!(Vec::from_iter(writers.rows()), [(&site(&[]), 1300)]);
    }
}
