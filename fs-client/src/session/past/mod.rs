//! Shows past states as inodes of a group that does not exist: the `.snapshots` directories, and the root of a mounted
//! snapshot. The layers above treat them like any other inodes that their cache never has.
//!
//! A *moment* names one consistent state of all groups, and a *bookmark* names a moment by a snapshot or a time. Each
//! entry of a `.snapshots` directory is a *view*: the tree below one real directory, its *top*, at one moment. A read
//! of a past inode is translated to the real inode, sent to the real group with the moment, and the inodes in the
//! answer are renumbered for the view.

mod ancestors;
mod answers;
mod numbers;
mod recent;

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use metadata::wire::history::{Bookmark, Snapshot};
use metadata::wire::op::FsOp;
use metadata::wire::outcome::{self, Done, OpError, Outcome};
use metadata::wire::publish::SortedEntry;
use metadata::wire::read::{ListEntry, ReadAnswer, ReadOp, ReadResult};
use metadata::wire::types::{Attr, FileKind, InodeId, NodeRef};
use metadata::wire::values::COOKIE_RESERVED_MAX;
use multicast::Moment;
use multicast::ids::GroupId;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use super::Engine;
use crate::bookmark::{self, PastDirectory};
use crate::config::ClientConfig;
use crate::errno::Errno;
use crate::error::{Error, Result};
use answers::Answers;
use numbers::{Numbers, PastInode, View};
use recent::Recent;

pub use numbers::is_past;

/// Snapshots that a listing asks about at once.
const SNAPSHOTS_AT_ONCE: usize = 64;

/// A client's knowledge of past states.
pub(super) struct Past {
    numbers: Mutex<Numbers>,
    answers: Answers,
    recent: Mutex<Recent>,
    /// The root of a mounted snapshot. It is resolved once: the name may later mean another snapshot.
    root: OnceCell<PastInode>,
}

impl Past {
    pub(super) fn new(ClientConfig { limits, handover, .. }: &ClientConfig) -> Past {
        let (numbers, root) = Numbers::restore(*handover);
        Past {
            numbers: Mutex::new(numbers),
            recent: Mutex::default(),
            answers: Answers::new(limits.cache_entries_max / 4),
            root: OnceCell::new_with(root),
        }
    }
}

/// The outcome of an update that names a past inode.
pub(super) fn settle(op: &FsOp) -> Result<Outcome> {
    match op {
        // Databases take locks even to read. Nothing here changes, so no lock protects anything.
        FsOp::Lock { .. } | FsOp::Accessed { .. } => Ok(Ok(Done::Nothing)),
        _ => Err(Errno::EROFS.into()),
    }
}

fn directory(ino: InodeId, home: GroupId) -> NodeRef {
    NodeRef {
        ino,
        kind: FileKind::Directory,
        home,
    }
}

impl Engine {
    /// See [`Volume::snapshots_of`](super::Volume::snapshots_of).
    pub(super) async fn snapshots_directory(&self, dir: NodeRef) -> Result<Option<Attr>> {
        if !self.config.settings.snapshots || self.is_past_inode(dir.ino) {
            return Ok(None);
        }
        let is_on = self.past.recent.lock().is_on() || {
            let status = self.read_behind(GroupId::GLOBAL, ReadOp::History, None).await?;
            let is_on = matches!(status, Ok(ReadAnswer::History(status)) if status.catalog.is_complete);
            self.past.recent.lock().seen_on = is_on.then(Instant::now);
            is_on
        };
        is_on.then(|| self.snapshots_attr(dir)).transpose()
    }

    /// True for an inode below `.snapshots`, and for the root of a mounted snapshot.
    pub(super) fn is_past_inode(&self, ino: InodeId) -> bool {
        is_past(ino) || (ino == InodeId::ROOT && self.config.settings.root.is_some())
    }

    /// The number that an inode has in its group. Those below `.snapshots` differ from client to client.
    pub(crate) fn stored_number(&self, ino: InodeId) -> InodeId {
        is_past(ino)
            .then(|| self.past.numbers.lock().meaning(ino))
            .flatten()
            .map_or(ino, |past| past.ino)
    }

    /// Answers a read whose subject [is past](Engine::is_past_inode).
    pub(super) async fn read_past(&self, subject: InodeId, mut op: ReadOp) -> Result<ReadResult> {
        let found = match &self.config.settings.root {
            Some(root) if subject == InodeId::ROOT => {
                let record = |root: &PastInode| self.config.handover.record_permanently(root.record(None));
                self.past
                    .root
                    .get_or_try_init(|| async { self.find_root(root).await.inspect(record) })
                    .await?
                    .clone()
            }
            _ => self.past.numbers.lock().meaning(subject).ok_or(Errno::ESTALE)?,
        };
        let ino = match &mut op {
            ReadOp::TestLock { .. } => return Ok(Ok(ReadAnswer::Lock(None))),
            ReadOp::Lookup { parent: ino, .. }
            | ReadOp::GetAttr { ino }
            | ReadOp::ReadDir { dir: ino, .. }
            | ReadOp::Sorted { dir: ino, .. }
            | ReadOp::ReadLink { ino }
            | ReadOp::Content { ino, .. }
            | ReadOp::GetXattr { ino, .. }
            | ReadOp::ListXattr { ino } => ino,
            // Only updates need the other reads.
            _ => return Err(Errno::EROFS.into()),
        };

        // From here on `op` names the real inode. Without a view, the subject is that inode's `.snapshots` directory.
        *ino = found.ino;
        let Some(view) = &found.view else {
            return self.read_snapshots(directory(found.ino, found.home), &op).await;
        };

        let mut result = self.read_then(found.home, view.moment, &op).await?;
        if let Ok(ReadAnswer::Attr(top)) = &mut result
            && top.ino == view.top
            && self.config.settings.root.is_none()
        {
            self.guard_past_top(top, view.moment).await;
        }
        if let Ok(answer) = &mut result {
            self.renumber(view, answer)?;
        }
        Ok(result)
    }

    /// Answers a read of the `.snapshots` directory of `dir`.
    async fn read_snapshots(&self, dir: NodeRef, op: &ReadOp) -> Result<ReadResult> {
        Ok(Ok(match op {
            ReadOp::GetAttr { .. } => ReadAnswer::Attr(Box::new(self.snapshots_attr(dir)?)),
            ReadOp::Lookup { name, .. } => {
                let Some(bookmark) = bookmark::of_entry(name) else {
                    return Ok(Ok(ReadAnswer::Lookup(None)));
                };
                let Some(moment) = self.resolve(bookmark).await? else {
                    return Ok(Ok(ReadAnswer::Lookup(None)));
                };
                let top = self.top_of_view(dir, name, moment).await?;
                ReadAnswer::Lookup(top.map(|attr| (attr.node(), Some(attr))))
            }
            ReadOp::ReadDir { after, .. } => ReadAnswer::Entries {
                entries: self.list_snapshots(dir, *after).await?,
                end: true,
            },
            ReadOp::Sorted { page, .. } => {
                let mut all = self.list_snapshots(dir, 0).await?;
                all.retain(|entry| entry.name >= page.from && entry.name.starts_with(&page.prefix));
                all.sort_by(|one, other| one.name.cmp(&other.name));
                let entry = |ListEntry { name, dirent, attr, .. }| SortedEntry {
                    name,
                    dirent,
                    attr,
                    xattr: None,
                };
                ReadAnswer::Sorted {
                    entries: all.into_iter().map(entry).collect(),
                    end: true,
                }
            }
            ReadOp::ListXattr { .. } => ReadAnswer::Xattrs(Vec::new()),
            _ => return Ok(Err(OpError::Errno(outcome::Errno::NoXattr))),
        }))
    }

    fn snapshots_attr(&self, dir: NodeRef) -> Result<Attr> {
        let node = self.issue(None, dir)?;
        Ok(Attr {
            mode: 0o555,
            nlink: 1,
            parent: Some(dir.ino),
            ..Attr::blank(node)
        })
    }

    /// The snapshots in which the directory exists, after the cookie `after`, all on one page.
    async fn list_snapshots(&self, dir: NodeRef, after: u64) -> Result<Vec<ListEntry>> {
        let Ok(ReadAnswer::Snapshots(all)) = self.read_behind(GroupId::GLOBAL, ReadOp::Snapshots, None).await? else {
            return Err(Errno::EIO.into());
        };
        let entry = |(cookie, snapshot): (u64, Snapshot)| async move {
            let name = Bytes::from(snapshot.name);
            let top = self.top_of_view(dir, &name, snapshot.moment).await?;
            Ok::<_, Error>(top.map(|attr| ListEntry {
                cookie,
                name,
                dirent: attr.node(),
                attr: Some(attr),
            }))
        };
        let wanted: Vec<_> = (COOKIE_RESERVED_MAX + 1..)
            .zip(all)
            .filter(|(cookie, _)| *cookie > after)
            .collect();
        let entries: Vec<_> = futures::stream::iter(wanted)
            .map(entry)
            .buffered(SNAPSHOTS_AT_ONCE)
            .try_collect()
            .await?;
        Ok(entries.into_iter().flatten().collect())
    }

    /// The moment that a bookmark names, if there is one.
    async fn resolve(&self, bookmark: Bookmark) -> Result<Option<Moment>> {
        let seen = self.core().progress().seen(GroupId::GLOBAL);
        if let Some(moment) = self.past.recent.lock().moment(&bookmark, seen) {
            return Ok(Some(moment));
        }
        let op = ReadOp::Resolve(bookmark.clone());
        let mut result = self.read_behind(GroupId::GLOBAL, op.clone(), None).await?;
        if result.is_err() {
            // A user who has just taken a snapshot expects to find it, but this client's clock may not include it yet.
            // So the read is repeated at the primary.
            result = self.read_for(super::Purpose::Quorum, GroupId::GLOBAL, op, None).await?;
        }
        let Ok(ReadAnswer::Moment(moment)) = result else {
            return Ok(None);
        };
        self.past.recent.lock().note(bookmark, moment, seen);
        Ok(Some(moment))
    }

    /// The attributes of the entry `name` in the `.snapshots` of `dir`. `None` if `dir` did not exist at that moment.
    async fn top_of_view(&self, dir: NodeRef, name: &Bytes, moment: Moment) -> Result<Option<Box<Attr>>> {
        let Some(mut attr) = self.directory_at(dir.ino, dir.home, Some(moment)).await? else {
            return Ok(None);
        };
        self.guard_past_top(&mut attr, moment).await;
        let view = View {
            top: dir.ino,
            name: xxhash_rust::xxh3::xxh3_64(name),
            moment,
        };
        self.renumber_attr(&Arc::new(view), &mut attr)?;
        Ok(Some(attr))
    }

    /// Finds the root of a mounted snapshot, by looking up its path at its moment.
    async fn find_root(&self, PastDirectory { names, bookmark }: &PastDirectory) -> Result<PastInode> {
        let moment = self.resolve(bookmark.clone()).await?.ok_or(Errno::ENOENT)?;
        let mut dir = directory(InodeId::ROOT, GroupId::GLOBAL);
        for name in names {
            match self
                .read_then(
                    dir.home,
                    moment,
                    &ReadOp::Lookup {
                        parent: dir.ino,
                        name: name.clone(),
                    },
                )
                .await?
            {
                Ok(ReadAnswer::Lookup(Some((found, _)))) if found.kind == FileKind::Directory => dir = found,
                _ => return Err(Errno::ENOENT.into()),
            }
        }
        Ok(PastInode {
            view: Some(Arc::new(View {
                top: dir.ino,
                name: 0,
                moment,
            })),
            ino: dir.ino,
            home: dir.home,
        })
    }

    /// The reference by which the mount knows `real` in a view; without a view, that of the `.snapshots` of `real`.
    fn issue(&self, view: Option<&Arc<View>>, real: NodeRef) -> Result<NodeRef> {
        if self.config.settings.root.is_some() && view.is_some_and(|view| view.top == real.ino) {
            return Ok(directory(InodeId::ROOT, GroupId::RESERVED));
        }
        Ok(self.past.numbers.lock().issue(view, real).ok_or(Errno::ENOSPC)?)
    }

    /// Replaces the real inodes in an answer by those of the view.
    fn renumber(&self, view: &Arc<View>, answer: &mut ReadAnswer) -> Result<()> {
        let entry = |node: &mut NodeRef, attr: &mut Option<Box<Attr>>| {
            *node = self.issue(Some(view), *node)?;
            attr.as_mut().map_or(Ok(()), |attr| self.renumber_attr(view, attr))
        };
        match answer {
            ReadAnswer::Lookup(Some((node, attr))) => entry(node, attr),
            ReadAnswer::Entries { entries, .. } => entries
                .iter_mut()
                .try_for_each(|one| entry(&mut one.dirent, &mut one.attr)),
            ReadAnswer::Sorted { entries, .. } => entries
                .iter_mut()
                .try_for_each(|one| entry(&mut one.dirent, &mut one.attr)),
            ReadAnswer::Attr(attr) | ReadAnswer::Content { attr, .. } => self.renumber_attr(view, attr),
            _ => Ok(()),
        }
    }

    fn renumber_attr(&self, view: &Arc<View>, attr: &mut Attr) -> Result<()> {
        // The top of a view is its own parent. Any other parent is assumed to be in its child's group: only listings
        // show the parent's number, so a wrong group does no harm.
        let parent = attr
            .parent
            .map(|parent| directory(if attr.ino == view.top { attr.ino } else { parent }, attr.home));
        attr.parent = parent
            .map(|parent| self.issue(Some(view), parent))
            .transpose()?
            .map(|parent| parent.ino);
        NodeRef {
            ino: attr.ino,
            home: attr.home,
            ..
        } = self.issue(Some(view), attr.node())?;
        attr.placement = attr.home;
        Ok(())
    }
}
