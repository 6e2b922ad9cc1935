//! Chooses the [repairs](crate::wire::repair) that make the groups form one consistent tree again.
//!
//! When groups have lost different ends of their logs, a command of several groups may have executed in only some of
//! them. An inode can then exist in two groups or in none, or have the wrong names.
//!
//! One kind of repair changes what the next must do: a directory that is removed from a group takes its entries with
//! it, which leaves further inodes without names. So a driver scans, carries out [`next_repairs`], and repeats both
//! until no repair is left.

use std::collections::{BTreeMap, BTreeSet};

use multicast::ids::GroupId;

use crate::wire::repair::{Entry, Repair};
use crate::wire::subvolume::Label;
use crate::wire::types::{Attr, FileKind, InodeId, NodeRef};

/// The most rounds of scan and repair. There are more rounds than kinds of repairs, because a running cluster may
/// refuse a repair.
pub const ROUNDS_MAX: usize = 8;

/// An inode that has failed the checks across groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Suspect {
    /// The groups in which the inode has links, each with the inode's kind, link count and parent there.
    pub homes: BTreeMap<GroupId, (FileKind, u32, Option<InodeId>)>,
    /// The directory entries that refer to the inode, by directory.
    pub names: Vec<Entry>,
}

/// The suspects of one scan, by inode number.
pub type Suspects = BTreeMap<InodeId, Suspect>;

/// The kinds of damage, in the order in which they are repaired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Damage {
    /// The inode exists in several groups.
    Duplicate,
    /// Names refer to an inode that exists in no group.
    Missing,
    /// The names disagree with the inode's link count, parent, kind or home.
    Miscounted,
}

impl Suspect {
    fn damage(&self, ino: InodeId) -> Option<Damage> {
        let Some((&home, &(kind, nlink, parent))) = self.homes.first_key_value() else {
            return (!self.names.is_empty()).then_some(Damage::Missing);
        };
        if self.homes.len() > 1 {
            return Some(Damage::Duplicate);
        }

        let is_counted = match kind {
            FileKind::Directory => matches!(&self.names[..], [only] if Some(only.dir.ino) == parent),
            _ => self.names.len() == nlink as usize,
        };
        let names_match = self.names.iter().all(|entry| entry.node == NodeRef { ino, kind, home });
        (!is_counted || !names_match).then_some(Damage::Miscounted)
    }

    /// True for a directory that a scan has seen twice or not at all. The scan has then also seen the names in that
    /// directory twice or not at all.
    #[must_use]
    pub fn hides_names(&self) -> bool {
        let mut kinds = self
            .homes
            .values()
            .map(|home| home.0)
            .chain(self.names.iter().map(|entry| entry.node.kind));
        self.homes.len() != 1 && kinds.any(|kind| kind == FileKind::Directory)
    }
}

/// An inode that is due for a repair.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Due {
    /// The inode's number.
    pub ino: InodeId,
    /// What the scan has found of the inode.
    pub suspect: Suspect,
    /// No path leads to the inode, so it needs a new name.
    pub needs_lost_found_dir: bool,
}

/// The inodes to repair before the next scan: all with the earliest kind of damage. Cycles come last.
#[must_use]
pub fn next_repairs(suspects: &Suspects) -> Vec<Due> {
    let due = |ino: InodeId, needs_lost_found_dir| Due {
        ino,
        suspect: suspects[&ino].clone(),
        needs_lost_found_dir,
    };
    let Some(first) = suspects.iter().filter_map(|(ino, suspect)| suspect.damage(*ino)).min() else {
        return cycles(suspects).into_iter().map(|ino| due(ino, true)).collect();
    };

    let same_damage = suspects
        .iter()
        .filter(|(ino, suspect)| suspect.damage(**ino) == Some(first));
    same_damage
        .map(|(ino, suspect)| due(*ino, first == Damage::Miscounted && suspect.names.is_empty()))
        .collect()
}

/// One directory of each cycle. Requires that every directory has exactly one name.
fn cycles(suspects: &Suspects) -> Vec<InodeId> {
    let mut seen = BTreeSet::new();
    let cycle_from = |&start: &InodeId| {
        let mut path = BTreeSet::new();
        let mut at = start;
        while seen.insert(at) {
            path.insert(at);
            at = suspects.get(&at)?.names.first()?.dir.ino;
        }
        // The walk may also have ended on the path of an earlier walk, which is no new cycle.
        path.contains(&at).then_some(at)
    };
    suspects.keys().filter_map(cycle_from).collect()
}

impl Due {
    /// The repair for a running cluster. Of several copies, the most recently changed one stays. Of a directory's
    /// names, the one in its recorded parent stays.
    #[must_use]
    pub fn repair(&self, mut copies: Vec<Attr>, lost_found_dir: Option<NodeRef>) -> Repair {
        // A `Repair` keeps the last copy and a directory's last name, so the preferred ones are sorted to the end.
        copies.sort_by_key(|copy| copy.ctime);
        let mut names = if copies.len() > 1 {
            Vec::new()
        } else {
            self.suspect.names.clone()
        };
        names.sort_by_key(|entry| copies.iter().any(|copy| copy.parent == Some(entry.dir.ino)));
        Repair {
            ino: self.ino,
            copies,
            names,
            lost_found_dir,
        }
    }
}

/// The subvolume in whose root a nameless inode gets its new name; `None` for the volume's root.
#[must_use]
pub fn lost_found_label(attr: &Attr) -> Option<Label> {
    Some(attr.label()).filter(|label| label.is_subvolume() && !attr.is_subvolume_root())
}
