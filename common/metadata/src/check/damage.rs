//! Decides which [repairs](crate::wire::repair) make one tree of groups that have lost different ends of their logs.
//!
//! One kind of repair changes what the next must do: the entries of a directory that departs go with it, and leave
//! further inodes without names. So a driver scans, carries out [`next_repairs`], and repeats both until none is left.

use std::collections::{BTreeMap, BTreeSet};

use multicast::ids::GroupId;

use crate::wire::repair::{Entry, Repair};
use crate::wire::subvolume::Label;
use crate::wire::types::{Attr, FileKind, InodeId, NodeRef};

/// More rounds than there are kinds of repairs, because those of a running cluster may be refused.
pub const ROUNDS_MAX: usize = 8;

/// An inode that the checks across groups object to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Suspect {
    /// The groups in which it has links, with its kind, link count and parent there.
    pub homes: BTreeMap<GroupId, (FileKind, u32, Option<InodeId>)>,
    /// Its names, by directory.
    pub names: Vec<Entry>,
}

/// By inode.
pub type Suspects = BTreeMap<InodeId, Suspect>;

/// In the order of their repairs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Damage {
    Duplicate,
    Missing,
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
        let are_its = self.names.iter().all(|entry| entry.node == NodeRef { ino, kind, home });
        (!is_counted || !are_its).then_some(Damage::Miscounted)
    }

    /// True for a directory that a scan has seen twice or not at all. The same then holds for the names in it.
    #[must_use]
    pub fn hides_names(&self) -> bool {
        let mut kinds = self.homes.values().map(|home| home.0).chain(self.names.iter().map(|entry| entry.node.kind));
        self.homes.len() != 1 && kinds.any(|kind| kind == FileKind::Directory)
    }
}

/// An inode that is due for a repair.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Due {
    /// The inode.
    pub ino: InodeId,
    /// What was found of it.
    pub suspect: Suspect,
    /// No path leads to it.
    pub needs_lost_found_dir: bool,
}

/// The inodes to repair before the next scan.
#[must_use]
pub fn next_repairs(suspects: &Suspects) -> Vec<Due> {
    let due = |ino: InodeId, needs_lost_found_dir| Due { ino, suspect: suspects[&ino].clone(), needs_lost_found_dir };
    let Some(first) = suspects.iter().filter_map(|(ino, suspect)| suspect.damage(*ino)).min() else {
        return cycles(suspects).into_iter().map(|ino| due(ino, true)).collect();
    };

    let alike = suspects.iter().filter(|(ino, suspect)| suspect.damage(**ino) == Some(first));
    alike.map(|(ino, suspect)| due(*ino, first == Damage::Miscounted && suspect.names.is_empty())).collect()
}

/// One directory of each cycle, given that every directory has one name.
fn cycles(suspects: &Suspects) -> Vec<InodeId> {
    let mut seen = BTreeSet::new();
    let cycle_from = |&start: &InodeId| {
        let mut way = BTreeSet::new();
        let mut at = start;
        while seen.insert(at) {
            way.insert(at);
            at = suspects.get(&at)?.names.first()?.dir.ino;
        }
        way.contains(&at).then_some(at)
    };
    suspects.keys().filter_map(cycle_from).collect()
}

impl Due {
    /// The repair in a running cluster: the copy that has changed last stays, and a directory's name in its parent.
    #[must_use]
    pub fn repair(&self, mut copies: Vec<Attr>, lost_found_dir: Option<NodeRef>) -> Repair {
        copies.sort_by_key(|copy| copy.ctime);
        let mut names = if copies.len() > 1 { Vec::new() } else { self.suspect.names.clone() };
        names.sort_by_key(|entry| copies.iter().any(|copy| copy.parent == Some(entry.dir.ino)));
        Repair { ino: self.ino, copies, names, lost_found_dir }
    }
}

/// The subvolume in whose root an inode without a name gets one; `None` for the volume's root.
#[must_use]
pub fn lost_found_label(attr: &Attr) -> Option<Label> {
    Some(attr.label()).filter(|label| label.is_subvolume() && !attr.is_subvolume_root())
}
