//! Reads inodes, entries and paths as they were at past moments, in whichever group they lived then.
//!
//! A group finds what has changed in one of two ways. Normally it reads its *touches*, the recorded lists of what each
//! moment has changed. If it no longer has those, it *scans* its rows for the moments at which they were written.
//! Either way it answers in pages. A *position* is an opaque byte string that says where a page starts.
//!
//! A *moment* is a logical time that names one consistent state of all groups. A group has *closed* a moment once
//! nothing more can execute at it there.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::future::try_join_all;
use futures::stream::{self, StreamExt, TryStreamExt};
use metadata::read::answer::ENTRIES_MAX;
use metadata::rows::history::index::SCAN;
use metadata::wire::history::Touched;
use metadata::wire::outcome::{Errno, OpError};
use metadata::wire::read::{ListEntry, ReadAnswer, ReadOp};
use metadata::wire::types::{Attr, FileKind, InodeId, NodeRef};
use multicast::Moment;
use multicast::ids::GroupId;

use super::{Failure, Result, Source};

/// Reads that are under way at once.
const READS_AT_ONCE: usize = 256;

/// The position of the first page, with which the group reads its touches if it has them, and scans otherwise. `SCAN`
/// is the position that makes it scan in any case.
const START: &[u8] = b"";

/// An inode at a moment.
pub(super) type Version = (InodeId, Moment);

/// Awaits reads concurrently, and returns their results in order.
pub(super) async fn all<T, E>(reads: Vec<impl Future<Output = Result<T, E>>>) -> Result<Vec<T>, E> {
    stream::iter(reads).buffered(READS_AT_ONCE).try_collect().await
}

/// A path below another. The tree's root has the empty path.
pub(super) fn join(dir: &[u8], name: &[u8]) -> Bytes {
    if dir.is_empty() {
        Bytes::copy_from_slice(name)
    } else {
        [dir, name].join(&b'/').into()
    }
}

/// The past of one directory tree.
pub(super) struct Past<'s, E> {
    source: &'s dyn Source<E>,
    /// Each group with the first moment that it can show. It had no inodes before.
    groups: BTreeMap<GroupId, Moment>,
    /// The tree's root at each moment for which `find_root` was called; `None` if the path did not exist then. At other
    /// moments the root is that of the volume.
    roots: BTreeMap<Moment, Option<InodeId>>,
    /// The loaded inodes' names, each with its directory.
    names: BTreeMap<Version, Vec<(InodeId, Bytes)>>,
}

/// What a group has touched at a moment.
pub(super) type Candidate = (GroupId, Moment, Touched);

impl<'s, E> Past<'s, E> {
    /// `span` is `(from, to)`. Waits until all groups have closed the moment `to`. Returns the wanted items that they
    /// have touched since `from`.
    pub(super) async fn open(
        source: &'s dyn Source<E>,
        span: (Moment, Moment),
        is_wanted: fn(&Touched) -> bool,
    ) -> Result<(Self, Vec<Candidate>), E> {
        let ask = |group, position| touched(source, group, span, position, is_wanted);
        // The global group comes first: once it has closed the moment, it knows all groups that had files by then.
        let mut found = vec![ask(GroupId::GLOBAL, START.into()).await?];
        let others = source.groups().await.map_err(Failure::Source)?.into_iter();
        let others: Vec<_> = others
            .filter(|id| *id != GroupId::GLOBAL)
            .map(|id| ask(id, START.into()))
            .collect();
        found.extend(try_join_all(others).await?);
        // If one group has scanned, all must. When an inode changes and moves in one moment, the touches show it in one
        // group and a scan in the other, so a mix of both methods could miss it.
        if found.iter().any(|one| one.is_scanned) {
            let rest: Vec<_> = found
                .iter()
                .filter(|one| !one.is_scanned)
                .map(|one| ask(one.group, SCAN.into()))
                .collect();
            found.extend(try_join_all(rest).await?);
        }
        // A group that was asked again is in `found` twice. The `since` of its scan comes later, and wins in the map.
        // The candidates of both answers are kept, so one may be returned twice.
        let groups = found.iter().map(|one| (one.group, one.since)).collect();
        let candidates = found.into_iter().flat_map(|one| one.candidates).collect();
        Ok((
            Past {
                source,
                groups,
                roots: BTreeMap::new(),
                names: BTreeMap::new(),
            },
            candidates,
        ))
    }

    /// Makes whatever had this path at a moment the root, and returns it.
    pub(super) async fn find_root(&mut self, path: &[Bytes], moment: Moment) -> Result<Option<NodeRef>, E> {
        let mut node = Some(NodeRef {
            ino: InodeId::ROOT,
            kind: FileKind::Directory,
            home: GroupId::GLOBAL,
        });
        for name in path {
            node = match node.filter(|node| node.kind == FileKind::Directory) {
                Some(dir) => self.lookup((dir.ino, moment), dir.home, name).await?,
                None => None,
            };
        }
        self.roots.insert(moment, node.map(|node| node.ino));
        Ok(node)
    }

    fn root(&self, moment: Moment) -> Option<InodeId> {
        self.roots.get(&moment).copied().unwrap_or(Some(InodeId::ROOT))
    }

    fn had_inodes(&self, group: GroupId, moment: Moment) -> bool {
        self.groups.get(&group).is_some_and(|since| *since <= moment)
    }

    /// Reads an inode in the group where it lived at that moment. Tries `likely` first, then the group of its birth,
    /// and follows the forwarding rows that moves leave. `None` if the inode did not exist.
    pub(super) async fn read(
        &self,
        (ino, moment): Version,
        likely: GroupId,
        op: ReadOp,
    ) -> Result<Option<ReadAnswer>, E> {
        // A stack: the last group is asked first.
        let mut to_ask = vec![ino.birth_group(), likely];
        let mut asked = BTreeSet::new();
        while let Some(group) = to_ask.pop() {
            if !asked.insert(group) {
                continue;
            }
            if !self.groups.contains_key(&group) {
                // `groups` has all groups that exist, so this one was deleted. Its forwarding rows are gone with it, so
                // any group may have the inode.
                to_ask.extend(self.groups.keys());
            }
            if !self.had_inodes(group, moment) {
                continue;
            }
            match self.source.read(group, op.at(moment)).await.map_err(Failure::Source)? {
                Ok(answer) => return Ok(Some(answer)),
                Err(OpError::Moved { home, .. }) => to_ask.push(home),
                Err(OpError::Errno(Errno::StaleHandle | Errno::NotFound)) => {}
                Err(error) => return Err(Failure::of(error)),
            }
        }
        Ok(None)
    }

    pub(super) async fn lookup(&self, dir: Version, likely: GroupId, name: &Bytes) -> Result<Option<NodeRef>, E> {
        Ok(
            match self
                .read(
                    dir,
                    likely,
                    ReadOp::Lookup {
                        parent: dir.0,
                        name: name.clone(),
                    },
                )
                .await?
            {
                Some(ReadAnswer::Lookup(found)) => found.map(|(node, _)| node),
                _ => None,
            },
        )
    }

    /// The attributes of an inode that had a name.
    pub(super) async fn attr(&self, version: Version, likely: GroupId) -> Result<Option<Box<Attr>>, E> {
        Ok(
            match self.read(version, likely, ReadOp::GetAttr { ino: version.0 }).await? {
                Some(ReadAnswer::Attr(attr)) if attr.nlink > 0 => Some(attr),
                _ => None,
            },
        )
    }

    pub(super) async fn list(&self, dir: NodeRef, moment: Moment) -> Result<Vec<ListEntry>, E> {
        let mut all: Vec<ListEntry> = Vec::new();
        loop {
            let after = all.last().map_or(0, |entry| entry.cookie);
            let op = ReadOp::ReadDir {
                dir: dir.ino,
                after,
                limit: ENTRIES_MAX as u32,
                plus: false,
            };
            let Some(ReadAnswer::Entries { entries, end }) = self.read((dir.ino, moment), dir.home, op).await? else {
                return Ok(all);
            };
            let is_last = end || entries.is_empty();
            all.extend(entries);
            if is_last {
                return Ok(all);
            }
        }
    }

    /// Loads what [`Past::paths`] needs for these inodes: their names, and those of all their ancestors. Each inode
    /// comes with the group where it is likely to be.
    pub(super) async fn load(&mut self, mut wanted: BTreeMap<Version, GroupId>) -> Result<(), E> {
        loop {
            wanted.retain(|&(ino, moment), _| {
                let is_top = ino == InodeId::ROOT || self.root(moment).is_none_or(|root| root == ino);
                !is_top && !self.names.contains_key(&(ino, moment))
            });
            if wanted.is_empty() {
                return Ok(());
            }
            let found = all(wanted
                .iter()
                .map(|(version, likely)| self.find_names(*version, *likely))
                .collect())
            .await?;
            // Empty `wanted`, and refill it with the directories of the names just found. Each round climbs one level.
            for (version, names) in std::mem::take(&mut wanted).into_keys().zip(found) {
                wanted.extend(names.iter().map(|(group, dir, _)| ((*dir, version.1), *group)));
                self.names
                    .insert(version, names.into_iter().map(|(_, dir, name)| (dir, name)).collect());
            }
        }
    }

    /// An inode's names, each with its group and directory. Names are stored with their directories, which are nearly
    /// always in the inode's group or its parent's, so those groups are asked first.
    async fn find_names(&self, version: Version, likely: GroupId) -> Result<Vec<(GroupId, InodeId, Bytes)>, E> {
        let Some(attr) = self.attr(version, likely).await? else {
            return Ok(Vec::new());
        };
        let ((ino, moment), mut found) = (version, Vec::new());
        // Only a directory records its parent, and only by number. The number tells the group in which the parent was
        // created, where it still is unless it has moved.
        let likeliest = attr.parent.map_or(attr.home, InodeId::birth_group);
        let mut groups: Vec<GroupId> = self.groups.keys().copied().collect();
        // The likeliest group, then the inode's own, then all others.
        groups.sort_by_key(|group| Reverse((*group == likeliest, *group == attr.home)));
        for group in groups {
            if found.len() >= attr.name_count() {
                break;
            }
            if self.had_inodes(group, moment) {
                let answer = self
                    .source
                    .read(group, ReadOp::Names { ino, moment })
                    .await
                    .map_err(Failure::Source)?;
                let ReadAnswer::Names(names) = answer.map_err(Failure::of)? else {
                    return Err(Failure::WrongAnswer);
                };
                found.extend(names.into_iter().map(|(dir, name)| (group, dir, name)));
            }
        }
        Ok(found)
    }

    /// The path of a loaded directory; `None` if it was not in the tree.
    pub(super) fn path(&self, (mut dir, moment): Version) -> Option<Bytes> {
        let (root, mut way) = (self.root(moment)?, Vec::new());
        while dir != root {
            // More steps than loaded inodes mean a loop, which only damaged rows can form.
            if way.len() > self.names.len() {
                return None;
            }
            let (parent, name) = self.names.get(&(dir, moment))?.first()?;
            way.push(&name[..]);
            dir = *parent;
        }
        way.reverse();
        Some(way.join(&b'/').into())
    }

    /// The paths of a loaded inode in the tree.
    pub(super) fn paths(&self, (ino, moment): Version) -> Vec<Bytes> {
        if self.root(moment) == Some(ino) {
            return vec![Bytes::new()];
        }
        let names = self.names.get(&(ino, moment)).into_iter().flatten();
        names
            .filter_map(|(dir, name)| Some(join(&self.path((*dir, moment))?, name)))
            .collect()
    }
}

/// The candidates of one group, from all pages of its answer.
struct GroupCandidates {
    group: GroupId,
    /// The first moment that the group can show.
    since: Moment,
    /// The candidates come from a scan instead of the group's touches.
    is_scanned: bool,
    candidates: BTreeSet<Candidate>,
}

/// Reads all pages of a group's candidates, from `position` on, which is `START` or `SCAN`.
async fn touched<E>(
    source: &dyn Source<E>,
    group: GroupId,
    (from, to): (Moment, Moment),
    mut position: Bytes,
    is_wanted: fn(&Touched) -> bool,
) -> Result<GroupCandidates, E> {
    let (mut candidates, mut is_scanned) = (BTreeSet::new(), false);
    loop {
        let answer = source
            .read(group, ReadOp::Touched { from, to, position })
            .await
            .map_err(Failure::Source)?;
        let page = match answer {
            Ok(ReadAnswer::Touched(page)) => page,
            Ok(_) => return Err(Failure::WrongAnswer),
            Err(error) => return Err(Failure::of(error)),
        };
        // Only the position of the next page reveals a scan. That is enough, because a scan never fits one page: it
        // reads several kinds of rows, and each kind begins a new page.
        is_scanned |= page.continues_scan();
        let wanted = page.items.into_iter().filter(|(_, item)| is_wanted(item));
        candidates.extend(wanted.map(|(moment, item)| (group, moment, item)));
        match page.next {
            Some(next) => position = next,
            None => {
                return Ok(GroupCandidates {
                    group,
                    since: page.since,
                    is_scanned,
                    candidates,
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use futures::FutureExt;
    use futures::future::{BoxFuture, ready};
    use metadata::wire::history::TouchedPage;
    use metadata::wire::read::ReadResult;

    use super::*;

    /// Two groups whose scans find one inode, and whose touches are empty. One may have dropped its touches.
    struct Groups(Option<GroupId>);

    impl Source<()> for Groups {
        fn read(&self, group: GroupId, op: ReadOp) -> BoxFuture<'_, std::result::Result<ReadResult, ()>> {
            let ReadOp::Touched { to, position, .. } = op else {
                panic!("{op:?}")
            };
            let next = (position.is_empty() && self.0 == Some(group)).then_some(SCAN.into());
            let items = Vec::from_iter((position == SCAN).then_some((to, Touched::Inode(InodeId(7)))));
            ready(Ok(Ok(ReadAnswer::Touched(Box::new(TouchedPage {
                since: Moment::ZERO,
                items,
                next,
            })))))
            .boxed()
        }

        fn groups(&self) -> BoxFuture<'_, std::result::Result<Vec<GroupId>, ()>> {
            ready(Ok(vec![GroupId(0), GroupId(1)])).boxed()
        }
    }

    #[test]
    fn all_groups_scan_if_one_must() {
        let scans = |dropped: Option<u16>| {
            let groups = Groups(dropped.map(GroupId));
            Past::open(&groups, (Moment(1), Moment(2)), |_| true)
                .now_or_never()
                .unwrap()
                .unwrap()
                .1
                .len()
        };
        assert_eq!([None, Some(0), Some(1)].map(scans), [0, 2, 2]);
    }
}
