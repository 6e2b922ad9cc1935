//! Joins the groups into one consistent tree at the end of a restore, although their backups end at different moments.
//!
//! A command of several groups may then be in only some of them, so an inode may exist in two groups or in none, or
//! have the wrong names. Where groups disagree, the group whose backup ends later wins, and no inode is deleted.
//!
//! A *moment* is a logical time that names one state of all groups. A `Repair` mends one inode, and lists its names and
//! its *copies*: its attributes in each group that has it.

use std::collections::{BTreeMap, BTreeSet};

use multicast::Moment;
use multicast::ids::GroupId;

use super::damage::{ROUNDS_MAX, lost_found_label, next_repairs};
use super::{CrossCheck, SpillStore, check_group};
use crate::error::Error;
use crate::execute::restore;
use crate::rows::backup::Target;
use crate::rows::store::{BatchStore, Store};
use crate::rows::{self, keys};
use crate::wire::repair::Repair;
use crate::wire::subvolume::Account;
use crate::wire::types::{Attr, FileKind, InodeId, NodeRef, TimeNs};
use crate::wire::values::InodeRow;

/// What an operator must be told.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reconciled {
    /// The paths whose inodes are in no group.
    pub removed: Vec<String>,
    /// The inodes that now have their [`found_name`](crate::wire::repair::found_name).
    pub found: Vec<InodeId>,
}

/// Reconciles states that were rewound to `target`. `ends` has the last moment of each group that had a backup.
///
/// # Errors
/// If rows or spilled facts cannot be read or written.
pub fn reconcile<S: BatchStore, H: SpillStore>(
    stores: &mut BTreeMap<GroupId, S>,
    ends: &BTreeMap<GroupId, Moment>,
    target: &Target,
    now: TimeNs,
) -> Result<Reconciled, Error> {
    let mut reconciled = Reconciled::default();
    for _ in 0..ROUNDS_MAX {
        let repairs = repairs_of::<S, H>(stores)?;
        if repairs.is_empty() {
            break;
        }

        for (mut repair, path) in repairs {
            // A repair prefers the last copy and the last names, so those of the latest group go last.
            repair.copies.sort_by_key(|copy| ends.get(&copy.home));
            repair.names.sort_by_key(|entry| ends.get(&entry.dir.home));
            reconciled.removed.extend(repair.copies.is_empty().then_some(path));
            reconciled.found.extend(repair.lost_found_dir.map(|_| repair.ino));

            // An earlier copy is only an outdated one, so its contents need not be kept.
            if let Some(last) = repair.copies.last().cloned() {
                repair.copies.iter_mut().for_each(|copy| {
                    *copy = Attr {
                        home: copy.home,
                        ..last.clone()
                    }
                });
            }
            for (&group, store) in stores
                .iter_mut()
                .filter(|(group, _)| repair.nodes().any(|node| node.home == **group))
            {
                restore::change(store, group, |namespace| {
                    namespace.is_recording = true;
                    namespace.now = now;
                    // No tick follows that would finish a deferred delete.
                    namespace.set_step_rows(usize::MAX);
                    namespace.set_moment(target.moment.next());
                    namespace.apply_repair(&repair, now)
                })?;
            }
        }
    }
    Ok(reconciled)
}

/// The next repairs of states that do not change meanwhile, each with a path of its inode.
///
/// # Errors
/// If rows or spilled facts cannot be read.
pub fn repairs_of<S: Store, H: SpillStore>(stores: &BTreeMap<GroupId, S>) -> Result<Vec<(Repair, String)>, Error> {
    let mut cross = CrossCheck::<H>::default();
    for (&group, store) in stores {
        check_group(group, store, &mut |fact| cross.add(group, fact))?;
    }
    let all_due = next_repairs(&cross.suspects()?);
    let mut paths = cross.paths(&BTreeSet::from_iter(all_due.iter().map(|due| due.ino)))?;

    let mut repairs = Vec::new();
    for due in all_due {
        let mut copies = Vec::new();
        for home in due.suspect.homes.keys() {
            copies.extend(rows::read::<InodeRow>(&stores[home], &keys::inode(due.ino))?.map(|row| row.attr));
        }

        let lost_found_dir = copies
            .first()
            .filter(|_| due.needs_lost_found_dir)
            .map(|attr| root_for(stores, attr))
            .transpose()?;
        // `Some(None)`: the inode needs a new name, but the root of its subvolume is gone. It then stays as it is.
        if lost_found_dir != Some(None) {
            let path = paths.remove(&due.ino).unwrap_or_else(|| format!("inode {}", due.ino));
            repairs.push((due.repair(copies, lost_found_dir.flatten()), path));
        }
    }
    Ok(repairs)
}

/// The directory in which an inode without a path gets a name: the root of its subvolume, or else of the volume.
fn root_for(stores: &BTreeMap<GroupId, impl Store>, attr: &Attr) -> Result<Option<NodeRef>, Error> {
    for (&home, store) in stores {
        let root = match lost_found_label(attr) {
            Some(label) => rows::read::<Account>(store, &keys::account(label))?.and_then(|account| account.root),
            None => store.get(&keys::inode(InodeId::ROOT))?.map(|_| InodeId::ROOT),
        };
        if let Some(ino) = root {
            return Ok(Some(NodeRef {
                ino,
                kind: FileKind::Directory,
                home,
            }));
        }
    }
    Ok(None)
}
