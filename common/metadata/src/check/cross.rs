//! Checks across groups: names and inodes, parents and children, references and blobs.
//!
//! Facts are partitioned by the inode or blob that they concern, and then joined one part at a time.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use multicast::ids::GroupId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{ScanFact, Subject, Violation};
use crate::error::Error;
use crate::wire::subvolume::Label;
use crate::wire::types::{BlobId, Dirent, FileKind, InodeId};

/// The number of parts for facts about inodes, and again for facts about blobs.
pub const PARTS: usize = 64;
/// Most directory levels that are followed to build a path.
const DEPTH_MAX: usize = 128;

/// Spill storage for partitioned records.
pub trait SpillStore {
    /// Adds to a part, one of `2 * PARTS`.
    ///
    /// # Errors
    /// If the record cannot be stored.
    fn put(&mut self, part: usize, record: &[u8]) -> Result<(), Error>;

    /// All records of a part, in insertion order.
    ///
    /// # Errors
    /// If it cannot be read.
    fn part(&mut self, part: usize) -> Result<Vec<u8>, Error>;
}

/// A [`SpillStore`] in memory.
#[derive(Debug, Default)]
pub struct MemHeap {
    parts: BTreeMap<usize, Vec<u8>>,
}

impl SpillStore for MemHeap {
    fn put(&mut self, part: usize, record: &[u8]) -> Result<(), Error> {
        self.parts.entry(part).or_default().extend_from_slice(record);
        Ok(())
    }

    fn part(&mut self, part: usize) -> Result<Vec<u8>, Error> {
        Ok(self.parts.get(&part).cloned().unwrap_or_default())
    }
}

/// A spilled fact about an inode.
#[derive(Serialize, Deserialize)]
enum InodeRecord {
    At { group: GroupId, ino: InodeId, kind: FileKind, nlink: u32, parent: Option<InodeId> },
    Name { group: GroupId, dir: InodeId, name: Bytes, node: Dirent },
    Labelled { ino: InodeId, label: Label },
    LabelledName { ino: InodeId, label: Label },
}

/// A spilled fact about a blob.
#[derive(Serialize, Deserialize)]
enum BlobRecord {
    Reference { group: GroupId, blob: BlobId, ino: InodeId, len: u32 },
    Row { group: GroupId, blob: BlobId, references: u64, garbage: Option<(u64, bool)> },
    Garbage { group: GroupId, blob: BlobId, number: (u64, bool) },
    Stored { blob: BlobId, len: u64, is_new: bool },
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
pub struct CrossCheck<H> {
    heap: H,
    directories: Vec<Directory>,
    listed: BTreeSet<u16>,
    /// The groups that were scanned completely; `None` if all were.
    complete: Option<BTreeSet<GroupId>>,
    orphans: Vec<Orphan>,
}

impl<H: SpillStore> CrossCheck<H> {
    /// An empty join that spills to `heap`.
    pub fn new(heap: H) -> CrossCheck<H> {
        CrossCheck { heap, directories: Vec::new(), listed: BTreeSet::new(), complete: None, orphans: Vec::new() }
    }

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
            | ScanFact::Policy { .. } => Ok(()),
            ScanFact::Inode { ino, kind, nlink, parent } => {
                if kind == FileKind::Directory && nlink > 0 {
                    self.directories.push(Directory { ino, parent, group });
                }
                self.put(part_of_inode(ino), &InodeRecord::At { group, ino, kind, nlink, parent })
            }
            ScanFact::Name { dir, name, node } => {
                self.put(part_of_inode(node.ino), &InodeRecord::Name { group, dir, name, node })
            }
            ScanFact::Labelled { ino, label } => self.put(part_of_inode(ino), &InodeRecord::Labelled { ino, label }),
            ScanFact::LabelledName { ino, label } => {
                self.put(part_of_inode(ino), &InodeRecord::LabelledName { ino, label })
            }
            ScanFact::Reference { ino, blob, len } => {
                self.put(part_of_blob(blob), &BlobRecord::Reference { group, blob, ino, len })
            }
            ScanFact::Blob { blob, references, garbage } => {
                self.put(part_of_blob(blob), &BlobRecord::Row { group, blob, references, garbage })
            }
            ScanFact::Garbage { blob, number } => {
                self.put(part_of_blob(blob), &BlobRecord::Garbage { group, blob, number })
            }
            ScanFact::Stored { blob, len, is_new } => {
                self.put(part_of_blob(blob), &BlobRecord::Stored { blob, len, is_new })
            }
        }
    }

    fn put<T: Serialize>(&mut self, part: usize, record: &T) -> Result<(), Error> {
        let bytes = postcard::to_allocvec(record).expect("encoding a fact in memory cannot fail");
        self.heap.put(part, &bytes)
    }

    fn part<T: DeserializeOwned>(&mut self, part: usize) -> Result<Vec<T>, Error> {
        let bytes = self.heap.part(part)?;
        let (mut rest, mut records) = (bytes.as_slice(), Vec::new());
        while !rest.is_empty() {
            let taken = postcard::take_from_bytes(rest);
            let (record, left) =
                taken.map_err(|_| Error::StoreFailed("the check's temporary file is corrupt".into()))?;
            records.push(record);
            rest = left;
        }
        Ok(records)
    }

    /// Runs the checks, and passes each violation to `found`.
    ///
    /// # Errors
    /// If the spilled facts cannot be read.
    pub fn finish(&mut self, found: &mut dyn FnMut(Violation)) -> Result<(), Error> {
        if self.complete.is_none() {
            for part in 0..PARTS {
                check_names(&self.part(part)?, found);
            }
            self.check_parents(found);
        }
        for part in PARTS..2 * PARTS {
            let facts: Vec<BlobRecord> = self.part(part)?;
            self.check_blobs(&facts, found);
        }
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
            found(Violation { group: GroupId::GLOBAL, about: Subject::Group, what });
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
                // Meeting it again on this walk means a cycle.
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
            found(Violation { group, about: Subject::Inode(ino), what });
        }
    }

    fn check_blobs(&mut self, facts: &[BlobRecord], found: &mut dyn FnMut(Violation)) {
        let mut blobs: BTreeMap<BlobId, BlobFacts> = BTreeMap::new();
        // An incomplete scan may have delivered reference counts without the references.
        let is_complete = |group: GroupId| self.complete.as_ref().is_none_or(|complete| complete.contains(&group));
        for fact in facts {
            match *fact {
                BlobRecord::Reference { group, .. }
                | BlobRecord::Row { group, .. }
                | BlobRecord::Garbage { group, .. }
                    if !is_complete(group) => {}
                BlobRecord::Reference { group, blob, ino, len } => {
                    let counts = blobs.entry(blob).or_default().groups.entry(group).or_default();
                    counts.counted += 1;
                    counts.referrer = Some((ino, len));
                }
                BlobRecord::Row { group, blob, references, garbage } => {
                    blobs.entry(blob).or_default().groups.entry(group).or_default().row = Some((references, garbage));
                }
                BlobRecord::Garbage { group, blob, number } => {
                    blobs.entry(blob).or_default().groups.entry(group).or_default().filed.push(number);
                }
                BlobRecord::Stored { blob, len, is_new } => blobs.entry(blob).or_default().stored = Some((len, is_new)),
            }
        }
        for (blob, facts) in blobs {
            facts.check(blob, self.listed.contains(&blob.origin), found);
            if let (Some((len, is_new)), true, false) = (facts.stored, facts.groups.is_empty(), self.complete.is_some())
            {
                self.orphans.push(Orphan { blob, len, is_new });
            }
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
        let mut names: BTreeMap<InodeId, Vec<(InodeId, Bytes)>> = BTreeMap::new();
        let mut open: BTreeSet<InodeId> = wanted.clone();
        for _ in 0..DEPTH_MAX {
            open.retain(|ino| *ino != InodeId::ROOT && !names.contains_key(ino));
            if open.is_empty() {
                break;
            }
            let parts: BTreeSet<usize> = open.iter().map(|ino| part_of_inode(*ino)).collect();
            let mut next = BTreeSet::new();
            for part in parts {
                for fact in self.part::<InodeRecord>(part)? {
                    if let InodeRecord::Name { dir, name, node, .. } = fact
                        && open.contains(&node.ino)
                    {
                        names.entry(node.ino).or_default().push((dir, name));
                        next.insert(dir);
                    }
                }
            }
            open = next;
        }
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
    groups: BTreeMap<GroupId, Counts>,
    stored: Option<(u64, bool)>,
}

/// One group's facts about a blob.
#[derive(Default)]
struct Counts {
    /// References found, and by which file.
    counted: u64,
    referrer: Option<(InodeId, u32)>,
    /// References as counted by the group, and its number among the garbage.
    row: Option<(u64, Option<(u64, bool)>)>,
    /// Its numbers among the garbage, as found there.
    filed: Vec<(u64, bool)>,
}

impl BlobFacts {
    fn check(&self, blob: BlobId, is_listed: bool, found: &mut dyn FnMut(Violation)) {
        for (&group, counts) in &self.groups {
            let mut note = |what| found(Violation { group, about: Subject::Blob(blob), what });
            let Counts { counted, referrer, row, filed } = counts;
            match row {
                None if *counted > 0 => note(format!("blob {blob} has no reference count")),
                None => {}
                Some((references, _)) if references != counted => {
                    note(format!("blob {blob} has {counted} references, not {references}"));
                }
                Some(_) => {}
            }
            let expected: Vec<(u64, bool)> = row.and_then(|(_, garbage)| garbage).into_iter().collect();
            let references = row.map_or(*counted, |(references, _)| references);
            if *filed != expected || filed.is_empty() != (references > 0) {
                let not = if filed.is_empty() { " not" } else { "" };
                note(format!("blob {blob} has {references} references and is{not} garbage"));
            }
            // A blob that is doubtful here may be in use in another group.
            let is_garbage = filed.iter().any(|(_, is_doubtful)| !is_doubtful);
            if is_garbage && self.groups.iter().any(|(other, counts)| *other != group && counts.counted > 0) {
                note(format!("blob {blob} is listed as garbage, but is still referenced"));
            }
            let Some((ino, len)) = *referrer else { continue };
            let mut lost = |what| found(Violation { group, about: Subject::Inode(ino), what });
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

/// Every name stands for an inode at its home, and every inode has as many names as it says, in its parent.
fn check_names(facts: &[InodeRecord], found: &mut dyn FnMut(Violation)) {
    let mut homes: BTreeMap<InodeId, Vec<&InodeRecord>> = BTreeMap::new();
    let mut names: BTreeMap<InodeId, Vec<InodeId>> = BTreeMap::new();
    // Each inode's own label, and those of its names.
    let mut labels: BTreeMap<InodeId, (Label, Vec<Label>)> = BTreeMap::new();
    for fact in facts {
        match fact {
            InodeRecord::At { ino, .. } => homes.entry(*ino).or_default().push(fact),
            InodeRecord::Name { dir, node, .. } => names.entry(node.ino).or_default().push(*dir),
            InodeRecord::Labelled { ino, label } => labels.entry(*ino).or_default().0 = *label,
            InodeRecord::LabelledName { ino, label } => labels.entry(*ino).or_default().1.push(*label),
        }
    }
    for fact in facts {
        match fact {
            InodeRecord::Labelled { .. } | InodeRecord::LabelledName { .. } => {}
            InodeRecord::Name { group, dir, name, node } => {
                let mut at = homes.get(&node.ino).into_iter().flatten();
                let is_there = at.any(|fact| {
                    matches!(fact, InodeRecord::At { group, kind, .. } if *group == node.home && *kind == node.kind)
                });
                if !is_there {
                    let name = name.escape_ascii();
                    let what = format!("the entry {name} in directory {dir} refers to {node:?}, which does not exist");
                    found(Violation { group: *group, about: Subject::Inode(node.ino), what });
                }
            }
            InodeRecord::At { group, ino, kind, nlink, parent } => {
                let mut note = |what| found(Violation { group: *group, about: Subject::Inode(*ino), what });
                let dirs = names.get(ino).map_or(&[][..], Vec::as_slice);
                let expected = match kind {
                    FileKind::Directory => usize::from(*nlink > 0 && *ino != InodeId::ROOT),
                    _ => *nlink as usize,
                };
                if labels.get(ino).is_some_and(|(own, of_names)| *of_names != vec![*own; dirs.len()]) {
                    note(format!("inode {ino} has a name across the border of a subvolume"));
                }
                if dirs.len() != expected {
                    note(format!("inode {ino} has {nlink} links but {} names", dirs.len()));
                }
                if let (FileKind::Directory, [dir]) = (kind, dirs)
                    && *parent != Some(*dir)
                {
                    note(format!("directory {ino} is in {dir}, but records its parent as {parent:?}"));
                }
            }
        }
    }
    for (ino, at) in homes.iter().filter(|(_, at)| at.len() > 1) {
        if let Some(InodeRecord::At { group, .. }) = at.last() {
            let what = format!("inode {ino} exists in two groups");
            found(Violation { group: *group, about: Subject::Inode(*ino), what });
        }
    }
}

fn part_of_inode(ino: InodeId) -> usize {
    spread(ino.0)
}

fn part_of_blob(blob: BlobId) -> usize {
    PARTS + spread(blob.writer ^ blob.sequence.rotate_left(32) ^ u64::from(blob.origin))
}

/// Numbers that follow each other go to different parts.
fn spread(number: u64) -> usize {
    (number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 58) as usize
}

const _: () = assert!(PARTS == 1 << (64 - 58));
