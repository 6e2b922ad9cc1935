//! Checks across groups: names and inodes, parents and children, references and blobs.
//!
//! A name and its inode may be in different groups, and several groups may refer to one blob, so no scan of one group
//! can check them. Each scan yields *facts* instead. These are partitioned by the inode or blob that they concern,
//! *spilled* to a `SpillStore`, and then joined one part at a time.
//!
//! A blob that a group no longer refers to is in that group's list of *garbage*, under a number. It is in the list of
//! *doubtful* garbage instead if other groups may still refer to it.
//!
//! An inode's *label* is the number of its subvolume, and must equal the label of each directory that has a name for
//! it. A *slice* is a blob that stands for a range of an object in a *source*, an outside bucket that was imported. It
//! is *unadopted* until it has been copied into the bucket of its *origin*, the region in its id.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use multicast::ids::GroupId;
use serde::{Deserialize, Serialize};

use super::damage::Suspects;
use super::partitions::{Keyed, Partitions, SpillStore};
use super::{ScanFact, Subject, Violation};
use crate::error::Error;
use crate::wire::repair::Entry;
use crate::wire::subvolume::Label;
use crate::wire::types::{BlobId, Dirent, FileKind, InodeId, NodeRef};

/// Most directory levels that are followed to build a path.
const DEPTH_MAX: usize = 128;

/// A spilled fact about an inode. `At` is `ScanFact::Inode`; each other variant is the `ScanFact` of the same name.
#[derive(Serialize, Deserialize)]
enum InodeRecord {
    At {
        group: GroupId,
        ino: InodeId,
        kind: FileKind,
        nlink: u32,
        parent: Option<InodeId>,
    },
    Name {
        group: GroupId,
        dir: InodeId,
        name: Bytes,
        node: Dirent,
    },
    Labelled {
        ino: InodeId,
        label: Label,
    },
    LabelledName {
        ino: InodeId,
        label: Label,
    },
}

/// A spilled fact about a blob. `Row` is `ScanFact::Blob`; each other variant is the `ScanFact` of the same name. A
/// `(u64, bool)` is a garbage number, and whether it is in the doubtful list.
#[derive(Serialize, Deserialize)]
enum BlobRecord {
    Reference {
        group: GroupId,
        blob: BlobId,
        ino: InodeId,
        len: u32,
    },
    Row {
        group: GroupId,
        blob: BlobId,
        references: u64,
        garbage: Option<(u64, bool)>,
    },
    Garbage {
        group: GroupId,
        blob: BlobId,
        number: (u64, bool),
    },
    Stored {
        blob: BlobId,
        len: u64,
        is_new: bool,
    },
    Unadopted {
        group: GroupId,
        blob: BlobId,
    },
}

impl Keyed for InodeRecord {
    type Key = InodeId;

    fn key(&self) -> InodeId {
        match self {
            Self::At { ino, .. } | Self::Labelled { ino, .. } | Self::LabelledName { ino, .. } => *ino,
            Self::Name { node, .. } => node.ino,
        }
    }

    fn number(ino: &InodeId) -> u64 {
        ino.0
    }
}

impl Keyed for BlobRecord {
    type Key = BlobId;

    fn key(&self) -> BlobId {
        let (Self::Reference { blob, .. }
        | Self::Row { blob, .. }
        | Self::Garbage { blob, .. }
        | Self::Unadopted { blob, .. }
        | Self::Stored { blob, .. }) = self;
        *blob
    }

    fn number(blob: &BlobId) -> u64 {
        blob_number(blob)
    }
}

/// The [`Keyed::number`] of a blob.
#[must_use]
pub fn blob_number(blob: &BlobId) -> u64 {
    blob.writer ^ blob.sequence ^ u64::from(blob.origin).rotate_left(32)
}

struct Directory {
    ino: InodeId,
    parent: Option<InodeId>,
    group: GroupId,
}

/// A blob that is in its bucket, and that no group knows of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Orphan {
    /// The blob's id.
    pub blob: BlobId,
    /// Its length.
    pub len: u64,
    /// The blob is so recent that its writer may be about to reference it.
    pub is_new: bool,
}

/// Joins the facts of all groups.
#[derive(Default)]
pub struct CrossCheck<H> {
    inodes: Partitions<InodeRecord, H>,
    blobs: Partitions<BlobRecord, H>,
    /// All linked directories. They stay in memory, for the walk to the root.
    directories: Vec<Directory>,
    /// The regions whose buckets were listed completely.
    listed: BTreeSet<u16>,
    /// The groups that were scanned completely; `None` if all were.
    complete: Option<BTreeSet<GroupId>>,
    orphans: Vec<Orphan>,
}

impl<H: SpillStore> CrossCheck<H> {
    /// Declares that only these groups were scanned completely. Checks that need all groups are skipped.
    pub fn lacks_groups(&mut self, complete: impl IntoIterator<Item = GroupId>) {
        self.complete = Some(complete.into_iter().collect());
    }

    /// Declares that every blob in the bucket of `origin` is reported as [`ScanFact::Stored`], so any other is missing.
    pub fn listed(&mut self, origin: u16) {
        self.listed.insert(origin);
    }

    /// Adds a fact from `group`.
    ///
    /// # Errors
    /// If the record cannot be stored.
    pub fn add(&mut self, group: GroupId, seen: ScanFact) -> Result<(), Error> {
        match seen {
            ScanFact::Rows(_)
            | ScanFact::Wrong { .. }
            | ScanFact::Held { .. }
            | ScanFact::Past { .. }
            | ScanFact::Changed(_)
            | ScanFact::Piece { .. }
            | ScanFact::Topology(_)
            | ScanFact::Synced(_)
            | ScanFact::Policy { .. } => Ok(()),
            ScanFact::Inode {
                ino,
                kind,
                nlink,
                parent,
            } => {
                if kind == FileKind::Directory && nlink > 0 {
                    self.directories.push(Directory { ino, parent, group });
                }
                self.inodes.put(&InodeRecord::At {
                    group,
                    ino,
                    kind,
                    nlink,
                    parent,
                })
            }
            ScanFact::Name { dir, name, node } => self.inodes.put(&InodeRecord::Name { group, dir, name, node }),
            ScanFact::Labelled { ino, label } => self.inodes.put(&InodeRecord::Labelled { ino, label }),
            ScanFact::LabelledName { ino, label } => self.inodes.put(&InodeRecord::LabelledName { ino, label }),
            ScanFact::Reference { ino, blob, len } => self.blobs.put(&BlobRecord::Reference { group, blob, ino, len }),
            ScanFact::Blob {
                blob,
                references,
                garbage,
            } => self.blobs.put(&BlobRecord::Row {
                group,
                blob,
                references,
                garbage,
            }),
            ScanFact::Garbage { blob, number } => self.blobs.put(&BlobRecord::Garbage { group, blob, number }),
            ScanFact::Unadopted(blob) => self.blobs.put(&BlobRecord::Unadopted { group, blob }),
            ScanFact::Stored { blob, len, is_new } => self.blobs.put(&BlobRecord::Stored { blob, len, is_new }),
        }
    }

    /// Runs the checks, and passes each violation to `found`.
    ///
    /// # Errors
    /// If the spilled facts cannot be read.
    pub fn finish(&mut self, found: &mut dyn FnMut(Violation)) -> Result<(), Error> {
        // Without all groups, the names and inodes of the missing ones would seem to be lost.
        if self.complete.is_none() {
            self.check_tree(found)?;
        }
        // An incomplete scan may have delivered reference counts without the references.
        let is_complete = |group: GroupId| self.complete.as_ref().is_none_or(|complete| complete.contains(&group));
        self.blobs.join(
            &|facts: &mut BlobFacts, record| facts.add(record, is_complete),
            &mut |blob, facts| {
                facts.check(blob, self.listed.contains(&blob.origin), found);
                if let Some((len, is_new)) = facts
                    .stored
                    .filter(|_| facts.groups.is_empty() && self.complete.is_none())
                {
                    self.orphans.push(Orphan { blob, len, is_new });
                }
                Ok(())
            },
        )
    }

    /// Runs only the checks of names and inodes, and returns the homes and names of each inode that fails them.
    ///
    /// # Errors
    /// If the spilled facts cannot be read.
    pub fn suspects(&mut self) -> Result<Suspects, Error> {
        let mut inodes = BTreeSet::new();
        self.check_tree(&mut |violation| match violation.about {
            Subject::Inode(ino) if ino != InodeId::ROOT => _ = inodes.insert(ino),
            _ => {}
        })?;

        let mut suspects = Suspects::new();
        self.inodes.scan(inodes.iter(), |fact| match fact {
            _ if !inodes.contains(&fact.key()) => {}
            InodeRecord::At {
                group,
                ino,
                kind,
                nlink: nlink @ 1..,
                parent,
            } => {
                suspects
                    .entry(ino)
                    .or_default()
                    .homes
                    .insert(group, (kind, nlink, parent));
            }
            InodeRecord::Name { group, dir, name, node } => {
                let dir = NodeRef {
                    ino: dir,
                    kind: FileKind::Directory,
                    home: group,
                };
                suspects
                    .entry(node.ino)
                    .or_default()
                    .names
                    .push(Entry { dir, name, node });
            }
            _ => {}
        })?;
        for suspect in suspects.values_mut() {
            suspect
                .names
                .sort_by_key(|entry| (entry.dir.ino, entry.dir.home, entry.name.clone()));
        }
        Ok(suspects)
    }

    fn check_tree(&mut self, found: &mut dyn FnMut(Violation)) -> Result<(), Error> {
        self.inodes.join(&Vec::push, &mut |ino, facts| {
            check_names(ino, &facts, found);
            Ok(())
        })?;
        self.check_parents(found);
        Ok(())
    }

    /// Blobs that no group knows of; empty unless all groups were scanned.
    pub fn orphans(&self) -> &[Orphan] {
        &self.orphans
    }

    /// Checks that every linked directory is reachable from the root.
    fn check_parents(&mut self, found: &mut dyn FnMut(Violation)) {
        self.directories.sort_unstable_by_key(|directory| directory.ino);
        let all = &self.directories;
        let place = |ino: InodeId| all.binary_search_by_key(&ino, |directory| directory.ino).ok();
        if place(InodeId::ROOT).is_none() {
            let what = "the root directory is missing".to_owned();
            found(Violation {
                group: GroupId::GLOBAL,
                about: Subject::Group,
                what,
            });
        }
        // Whether each directory is reachable from the root; `None` until known.
        let mut hangs: Vec<Option<bool>> = vec![None; all.len()];
        for start in 0..all.len() {
            let (mut way, mut at) = (Vec::new(), Some(start));
            let verdict = loop {
                let Some(here) = at else { break false };
                if let Some(known) = hangs[here] {
                    break known;
                }
                if all[here].ino == InodeId::ROOT {
                    hangs[here] = Some(true);
                    break true;
                }
                // Provisionally unreachable: meeting this directory again on this walk means a cycle.
                hangs[here] = Some(false);
                way.push(here);
                at = all[here].parent.and_then(place);
            };
            for here in way {
                hangs[here] = Some(verdict);
            }
        }
        for (directory, _) in all.iter().zip(&hangs).filter(|(_, hangs)| **hangs != Some(true)) {
            let (group, ino) = (directory.group, directory.ino);
            let what = format!("directory {ino} is not reachable from the root");
            found(Violation {
                group,
                about: Subject::Inode(ino),
                what,
            });
        }
    }

    /// Finds a path for each wanted inode that has one. Bytes that are not UTF-8 are replaced.
    ///
    /// # Errors
    /// If the spilled facts cannot be read.
    pub fn paths(&mut self, wanted: &BTreeSet<InodeId>) -> Result<BTreeMap<InodeId, String>, Error> {
        let first = |(ino, all): (InodeId, Vec<Vec<u8>>)| Some((ino, String::from_utf8_lossy(all.first()?).into()));
        Ok(self.all_paths(wanted)?.into_iter().filter_map(first).collect())
    }

    /// Finds all paths of each wanted inode, byte for byte.
    ///
    /// # Errors
    /// If the spilled facts cannot be read.
    pub fn all_paths(&mut self, wanted: &BTreeSet<InodeId>) -> Result<BTreeMap<InodeId, Vec<Vec<u8>>>, Error> {
        // Collect the names of the wanted inodes, then those of their directories, with one scan per level.
        let mut names: BTreeMap<InodeId, Vec<(InodeId, Bytes)>> = BTreeMap::new();
        let mut open: BTreeSet<InodeId> = wanted.clone();
        for _ in 0..DEPTH_MAX {
            open.retain(|ino| *ino != InodeId::ROOT && !names.contains_key(ino));
            if open.is_empty() {
                break;
            }
            let mut next = BTreeSet::new();
            self.inodes.scan(open.iter(), |fact| {
                if let InodeRecord::Name { dir, name, node, .. } = fact
                    && open.contains(&node.ino)
                {
                    names.entry(node.ino).or_default().push((dir, name));
                    next.insert(dir);
                }
            })?;
            open = next;
        }

        // Follows one name up to the root. The limit on the depth also ends cycles.
        let path = |link: &(InodeId, Bytes)| {
            let (mut link, mut path) = (link, Vec::new());
            for _ in 0..DEPTH_MAX {
                path = [b"/", &link.1[..], &path].concat();
                if link.0 == InodeId::ROOT {
                    return Some(path);
                }
                link = names.get(&link.0)?.first()?;
            }
            None
        };
        let paths = |&ino: &InodeId| match ino {
            InodeId::ROOT => (ino, vec![b"/".to_vec()]),
            _ => (ino, names.get(&ino).into_iter().flatten().filter_map(path).collect()),
        };
        Ok(wanted.iter().map(paths).collect())
    }
}

#[derive(Default)]
struct BlobFacts {
    groups: Vec<(GroupId, Counts)>,
    /// The blob's length in its bucket and whether it is new, if it was found there.
    stored: Option<(u64, bool)>,
}

/// One group's facts about a blob.
#[derive(Default)]
struct Counts {
    /// The number of extents that were found to refer to the blob.
    counted: u64,
    /// One file with such an extent, and the blob's length according to that extent.
    referrer: Option<(InodeId, u32)>,
    /// From the blob's row: the recorded reference count, and any garbage number with whether it is doubtful.
    row: Option<(u64, Option<(u64, bool)>)>,
    /// The blob's entries in the lists of garbage: each number, and whether it is in the doubtful list.
    filed: Vec<(u64, bool)>,
    /// The blob is a slice that the group does not expect in its origin's bucket.
    is_unadopted: bool,
}

impl BlobFacts {
    fn add(&mut self, record: BlobRecord, is_complete: impl Fn(GroupId) -> bool) {
        match record {
            BlobRecord::Reference { group, .. }
            | BlobRecord::Row { group, .. }
            | BlobRecord::Garbage { group, .. }
            | BlobRecord::Unadopted { group, .. }
                if !is_complete(group) => {}
            BlobRecord::Reference { group, ino, len, .. } => {
                let counts = self.of(group);
                counts.counted += 1;
                counts.referrer = Some((ino, len));
            }
            BlobRecord::Row {
                group,
                references,
                garbage,
                ..
            } => self.of(group).row = Some((references, garbage)),
            BlobRecord::Garbage { group, number, .. } => self.of(group).filed.push(number),
            BlobRecord::Unadopted { group, .. } => self.of(group).is_unadopted = true,
            BlobRecord::Stored { len, is_new, .. } => self.stored = Some((len, is_new)),
        }
    }

    fn of(&mut self, group: GroupId) -> &mut Counts {
        let at = self
            .groups
            .iter()
            .position(|(known, _)| *known == group)
            .unwrap_or_else(|| {
                self.groups.reserve_exact(1);
                self.groups.push((group, Counts::default()));
                self.groups.len() - 1
            });
        &mut self.groups[at].1
    }

    /// `is_listed`: the blob's bucket was listed completely, so a blob that was not found is missing.
    fn check(&self, blob: BlobId, is_listed: bool, found: &mut dyn FnMut(Violation)) {
        for &(group, ref counts) in &self.groups {
            let mut note = |what| {
                found(Violation {
                    group,
                    about: Subject::Blob(blob),
                    what,
                })
            };
            let Counts {
                counted,
                referrer,
                row,
                filed,
                is_unadopted,
            } = counts;
            match row {
                None if *counted > 0 => note(format!("blob {blob} has no reference count")),
                None => {}
                Some((references, _)) if references != counted => {
                    note(format!("blob {blob} has {counted} references, not {references}"));
                }
                Some(_) => {}
            }

            // A blob is listed as garbage exactly if it has no references, and then as its row says.
            let expected: Vec<(u64, bool)> = row.and_then(|(_, garbage)| garbage).into_iter().collect();
            let references = row.map_or(*counted, |(references, _)| references);
            if *filed != expected || filed.is_empty() != (references > 0) {
                let not = if filed.is_empty() { " not" } else { "" };
                note(format!("blob {blob} has {references} references and is{not} garbage"));
            }
            // A blob that is doubtful here may be in use in another group.
            let is_garbage = filed.iter().any(|(_, is_doubtful)| !is_doubtful);
            if is_garbage
                && self
                    .groups
                    .iter()
                    .any(|(other, counts)| *other != group && counts.counted > 0)
            {
                note(format!("blob {blob} is listed as garbage, but is still referenced"));
            }

            let Some((ino, len)) = referrer.filter(|_| !is_unadopted) else {
                continue;
            };
            let mut lost = |what| {
                found(Violation {
                    group,
                    about: Subject::Inode(ino),
                    what,
                })
            };
            match self.stored {
                None if is_listed => lost(format!("inode {ino} refers to blob {blob}, which is not in its bucket")),
                Some((stored, _)) if stored != u64::from(len) => {
                    lost(format!(
                        "inode {ino} refers to blob {blob} of {len} bytes, but the object in its bucket has {stored} \
                         bytes"
                    ));
                }
                _ => {}
            }
        }
    }
}

/// Checks the facts about one inode: each name finds it in the group that the name states, its link count matches its
/// names, a directory is in its recorded parent, and it exists in only one group.
fn check_names(ino: InodeId, facts: &[InodeRecord], found: &mut dyn FnMut(Violation)) {
    let (mut homes, mut dirs) = (Vec::new(), Vec::new());
    // The inode's own label, and those of its names.
    let mut labels: Option<(Label, Vec<Label>)> = None;
    for fact in facts {
        match fact {
            InodeRecord::At { group, kind, .. } => homes.push((*group, *kind)),
            InodeRecord::Name { dir, .. } => dirs.push(*dir),
            InodeRecord::Labelled { label, .. } => labels.get_or_insert_default().0 = *label,
            InodeRecord::LabelledName { label, .. } => labels.get_or_insert_default().1.push(*label),
        }
    }

    for fact in facts {
        match fact {
            InodeRecord::Labelled { .. } | InodeRecord::LabelledName { .. } => {}
            InodeRecord::Name { group, dir, name, node } => {
                if !homes.contains(&(node.home, node.kind)) {
                    let name = name.escape_ascii();
                    let what = format!("the entry {name} in directory {dir} refers to {node:?}, which does not exist");
                    found(Violation {
                        group: *group,
                        about: Subject::Inode(node.ino),
                        what,
                    });
                }
            }
            InodeRecord::At {
                group,
                ino,
                kind,
                nlink,
                parent,
            } => {
                let mut note = |what| {
                    found(Violation {
                        group: *group,
                        about: Subject::Inode(*ino),
                        what,
                    })
                };
                // A directory has one name at most; its link count also counts its subdirectories.
                let expected = match kind {
                    FileKind::Directory => usize::from(*nlink > 0 && *ino != InodeId::ROOT),
                    _ => *nlink as usize,
                };
                if labels
                    .as_ref()
                    .is_some_and(|(own, of_names)| *of_names != vec![*own; dirs.len()])
                {
                    note(format!("inode {ino} has a name across the border of a subvolume"));
                }
                if dirs.len() != expected {
                    note(format!("inode {ino} has {nlink} links but {} names", dirs.len()));
                }
                if let (FileKind::Directory, [dir]) = (kind, &dirs[..])
                    && *parent != Some(*dir)
                {
                    note(format!(
                        "directory {ino} is in {dir}, but records its parent as {parent:?}"
                    ));
                }
            }
        }
    }
    if let [_, .., (group, _)] = homes[..] {
        found(Violation {
            group,
            about: Subject::Inode(ino),
            what: format!("inode {ino} exists in two groups"),
        });
    }
}
