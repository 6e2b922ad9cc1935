//! The copies of blobs that regions lack.

use indicatif::HumanBytes;
use partition_replica::status::MissingCopies;

use super::GroupView;
use crate::commands::data::region_name;
use crate::config::Cluster;
use crate::output::red;

/// Each group's name with what one region lacks of it.
pub fn missing<'a>(groups: &'a [GroupView<'_>]) -> impl Iterator<Item = (&'a str, &'a MissingCopies)> {
    let known = groups.iter().filter_map(|view| Some((view.group.name.as_str(), view.best?)));
    known.flat_map(|(name, best)| best.missing_copies.iter().map(move |missing| (name, missing)))
}

/// One line for each region that lacks copies of a group.
pub fn describe(cluster: &Cluster, groups: &[GroupView<'_>]) -> String {
    let line = |(group, &MissingCopies { region, blobs, bytes, failed }): (&str, &MissingCopies)| {
        let lacks =
            format!("{} lacks {blobs} blobs ({}) of group {group}", region_name(cluster, region), HumanBytes(bytes));
        match failed {
            0 => format!("{lacks}\n"),
            _ => red(&format!("{lacks}; {failed} copies have failed: `globalfs data status` says which and why\n")),
        }
    };
    let lines: String = missing(groups).filter(|(_, missing)| missing.blobs > 0).map(line).collect();
    if lines.is_empty() { lines } else { format!("\n{lines}") }
}
