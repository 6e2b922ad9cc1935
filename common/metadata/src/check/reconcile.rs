//! Makes one tree of groups whose backups end at different moments, as the last step of a restore.
//!
//! A command of several groups may then be in only some of them. The later group knows better, and no inode is deleted:
//!
//! | found | becomes |
//! | --- | --- |
//! | an inode in two groups | it departs from the earlier one |
//! | a name without an inode | it is removed |
//! | a file with more or fewer names than links | its link count follows the names |
//! | a directory with two names | it keeps that of the later group |
//! | an inode without a name, or a cycle | `lost+found-NUMBER` in its subvolume's root, open only to its owner |

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use multicast::Moment;
use multicast::ids::GroupId;

use super::survey::{Survey, survey};
use super::{CrossCheck, ScanFact, SpillStore, Subject, check_group};
use crate::error::Error;
use crate::execute::restore::{self, Entry, Repair};
use crate::rows::backup::Target;
use crate::rows::store::{BatchStore, key_after};
use crate::rows::{self, keys};
use crate::wire::subvolume::Label;
use crate::wire::types::{Attr, FileKind, InodeId, TimeNs};
use crate::wire::values::InodeRow;

/// Rows that are read together.
const PAGE: usize = 2048;

/// What an operator must be told.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reconciled {
    /// The paths whose inodes are in no group.
    pub removed: Vec<String>,
    /// The inodes that are now named [`found_name`].
    pub found: Vec<InodeId>,
}

/// The name of an inode that had none.
#[must_use]
pub fn found_name(ino: InodeId) -> String {
    format!("lost+found-{ino}")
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
    let mut groups = Groups { stores, ends, moment: target.moment.next(), now, reconciled: Reconciled::default() };
    let (mut suspects, mut paths) = groups.suspects::<H>()?;
    if suspects.is_empty() {
        return Ok(groups.reconciled);
    }
    // The entries of a directory that departs go with it, which leaves further inodes without names.
    if groups.keep_latest_copies(&suspects)? {
        let (more, later_paths) = groups.suspects::<H>()?;
        suspects.extend(more);
        paths.extend(later_paths);
    }
    for (ino, names) in groups.names_of(&suspects)? {
        match groups.copies(ino)?.pop() {
            Some(attr) => groups.count_names(&attr, names)?,
            None if names.is_empty() => {}
            None => {
                groups.reconciled.removed.push(paths.remove(&ino).unwrap_or_else(|| format!("inode {ino}")));
                names.into_iter().try_for_each(|(group, entry)| groups.repair(group, Repair::Remove(entry)))?;
            }
        }
    }
    groups.break_cycles::<H>()?;
    Ok(groups.reconciled)
}

struct Groups<'a, S> {
    stores: &'a mut BTreeMap<GroupId, S>,
    ends: &'a BTreeMap<GroupId, Moment>,
    /// The moment of the repairs.
    moment: Moment,
    now: TimeNs,
    reconciled: Reconciled,
}

type Names = Vec<(GroupId, Entry)>;

impl<S: BatchStore> Groups<'_, S> {
    fn repair(&mut self, group: GroupId, repair: Repair) -> Result<(), Error> {
        let Some(store) = self.stores.get_mut(&group) else { return Ok(()) };
        restore::change(store, group, |namespace| {
            (namespace.is_recording, namespace.now) = (true, self.now);
            namespace.set_moment(self.moment);
            namespace.repair(&repair)
        })
    }

    /// The inodes that the checks across groups object to, and their paths.
    fn suspects<H: SpillStore>(&self) -> Result<(BTreeSet<InodeId>, BTreeMap<InodeId, String>), Error> {
        let (mut cross, mut suspects) = (CrossCheck::<H>::default(), BTreeSet::new());
        for (&group, store) in self.stores.iter() {
            check_group(group, store, &mut |fact| cross.add(group, fact))?;
        }
        cross.finish(&mut |violation| {
            if let Subject::Inode(ino) = violation.about {
                suspects.insert(ino);
            }
        })?;
        let paths = cross.paths(&suspects)?;
        Ok((suspects, paths))
    }

    /// An inode in all groups that have it, the latest last.
    fn copies(&self, ino: InodeId) -> Result<Vec<Attr>, Error> {
        let mut copies = Vec::new();
        for store in self.stores.values() {
            copies.extend(rows::read::<InodeRow>(store, &keys::inode(ino))?.map(|row| row.attr));
        }
        copies.sort_by_key(|attr| self.ends.get(&attr.home));
        Ok(copies)
    }

    /// True if there were several copies of any inode.
    fn keep_latest_copies(&mut self, suspects: &BTreeSet<InodeId>) -> Result<bool, Error> {
        let mut is_any = false;
        for &ino in suspects {
            if let [earlier @ .., latest] = &self.copies(ino)?[..] {
                is_any |= !earlier.is_empty();
                earlier.iter().try_for_each(|attr| self.repair(attr.home, Repair::Depart(ino, latest.home)))?;
            }
        }
        Ok(is_any)
    }

    /// The names of each of these inodes, that of the latest group last.
    fn names_of(&self, inodes: &BTreeSet<InodeId>) -> Result<BTreeMap<InodeId, Names>, Error> {
        let mut all: BTreeMap<InodeId, Names> = inodes.iter().map(|ino| (*ino, Vec::new())).collect();
        for (&group, store) in self.stores.iter().filter(|_| !inodes.is_empty()) {
            survey(store, Survey { names: true, ..Survey::default() }, &mut |fact| {
                if let ScanFact::Name { dir, name, node } = fact
                    && let Some(names) = all.get_mut(&node.ino)
                {
                    names.push((group, Entry { dir, name, node }));
                }
                Ok(())
            })?;
        }
        all.values_mut().for_each(|names| names.sort_by_key(|(group, _)| self.ends.get(group)));
        Ok(all)
    }

    /// Makes an inode agree with its names.
    fn count_names(&mut self, attr: &Attr, mut names: Names) -> Result<(), Error> {
        if attr.ino == InodeId::ROOT {
            return Ok(());
        }
        if names.is_empty() {
            return self.give_name(attr);
        }
        let is_directory = attr.kind == FileKind::Directory;
        for (group, entry) in names.drain(..if is_directory { names.len() - 1 } else { 0 }).collect::<Names>() {
            self.repair(group, Repair::Remove(entry))?;
        }
        for (group, entry) in names.iter().filter(|(_, entry)| entry.node != attr.node()) {
            self.repair(*group, Repair::Repoint(Entry { node: attr.node(), ..entry.clone() }))?;
        }
        let repair = match is_directory {
            true => Repair::Parent(attr.ino, names[0].1.dir),
            false => Repair::Links(attr.ino, names.len() as u32),
        };
        self.repair(attr.home, repair)
    }

    /// Its directory may have been private, so it is closed. Without its subvolume's root it stays as it is.
    fn give_name(&mut self, attr: &Attr) -> Result<(), Error> {
        let label = attr.label();
        let root = match label.is_subvolume() && !attr.is_subvolume_root() {
            true => self.root_of(label)?,
            false => self.copies(InodeId::ROOT)?.pop(),
        };
        let Some(root) = root else { return Ok(()) };
        let entry = Entry { dir: root.ino, name: Bytes::from(found_name(attr.ino)), node: attr.node() };
        self.repair(root.home, Repair::Insert(entry.clone()))?;
        self.count_names(attr, vec![(root.home, entry)])?;
        self.reconciled.found.push(attr.ino);
        if attr.kind == FileKind::Symlink { Ok(()) } else { self.repair(attr.home, Repair::Close(attr.node())) }
    }

    fn root_of(&self, label: Label) -> Result<Option<Attr>, Error> {
        for store in self.stores.values() {
            let mut from = Vec::new();
            while let page @ [.., (last, _)] = &store.scan(&[keys::INODE], &from, PAGE)?[..] {
                from = key_after(last);
                for (key, value) in page {
                    let InodeRow { attr, .. } = rows::decode(key, value)?;
                    if attr.is_subvolume_root() && attr.label() == label {
                        return Ok(Some(attr));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Every directory has one name by now, so one that is not reachable is in a cycle or below one.
    fn break_cycles<H: SpillStore>(&mut self) -> Result<(), Error> {
        let (mut names, mut seen) = (self.names_of(&self.suspects::<H>()?.0)?, BTreeSet::new());
        for start in Vec::from_iter(names.keys().copied()) {
            let (mut way, mut at) = (BTreeSet::new(), Some(start));
            while let Some(ino) = at.filter(|ino| seen.insert(*ino)) {
                way.insert(ino);
                at = names.get(&ino).and_then(|own| own.first()).map(|(_, entry)| entry.dir);
            }
            if let Some(ino) = at.filter(|ino| way.contains(ino))
                && let (Some(attr), Some((group, entry))) =
                    (self.copies(ino)?.pop(), names.entry(ino).or_default().pop())
            {
                self.repair(group, Repair::Remove(entry))?;
                self.give_name(&attr)?;
            }
        }
        Ok(())
    }
}
