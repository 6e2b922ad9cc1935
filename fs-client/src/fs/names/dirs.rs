//! Directory listings.
//!
//! A *cookie* is an entry's position in its directory, and serves as the offset of readdir(3). A new name gets a higher
//! cookie than all earlier ones. A listing ends at the cookie that was the last when it began; otherwise a program that
//! renames each entry that it reads would never reach the end.

use std::sync::Arc;

use client_core::cache::pages::Page;
use client_core::walk::Demand;
use metadata::wire::read::{ListEntry, ReadAnswer, ReadOp};
use metadata::wire::types::{Attr, FileKind, InodeId, NodeRef, SYMLINK_BYTES_MAX};
use multicast::ids::GroupId;
use parking_lot::Mutex;

use super::Names;
use crate::errno::Errno;
use crate::fs::FsResult;
use crate::fs::attrs::inode::FLUSH_PATIENCE;

/// Entries asked for at once.
pub(in crate::fs) const PAGE_ENTRIES: u32 = 1024;
/// No more entries with attributes fit into one reply, unless the kernel's buffer is unusually large.
const PLUS_ENTRIES_MAX: usize = 256;
/// Offsets of `.` and `..`; entries' cookies are larger.
const DOT: u64 = 1;
const DOT_DOT: u64 = 2;

/// An open directory.
#[derive(Debug)]
pub struct Directory {
    ino: InodeId,
    /// The page that this handle read last. Later calls use up its entries before they fetch another.
    page: Mutex<Option<Arc<Page>>>,
    /// The listing omits higher cookies. Set by the first read after opendir(3) or rewinddir(3).
    bound: Mutex<Option<u64>>,
}

/// One entry for the caller.
#[derive(Clone, Debug)]
pub struct DirEntry {
    /// The offset at which a listing continues after this entry.
    pub offset: u64,
    /// Its inode.
    pub ino: InodeId,
    /// Its kind.
    pub kind: FileKind,
    /// Its name.
    pub name: bytes::Bytes,
    /// Its attributes, if asked for. `.` and `..` come without.
    pub attr: Option<Arc<Attr>>,
}

impl Directory {
    /// Opens a directory.
    #[must_use]
    pub fn new(ino: InodeId) -> Directory {
        Directory {
            ino,
            page: Mutex::new(None),
            bound: Mutex::new(None),
        }
    }
}

impl Names<'_> {
    /// Returns entries after `offset`: at least one, unless there are no more. With `plus` they have their attributes.
    /// The caller may use some of the entries and come back for the rest.
    pub async fn read_dir(self, dir: &Directory, offset: u64, plus: bool) -> FsResult<Vec<DirEntry>> {
        let node = self.fs.table.directory(dir.ino);
        if offset == 0 {
            *dir.bound.lock() = None;
            self.fs.writes().settle_drafts_in(dir.ino).await;
        }

        let mut listed = Vec::new();
        if offset < DOT_DOT {
            let attr = self.fs.attrs().attr(node).await?;
            let dots = [
                (DOT, dir.ino, &b"."[..]),
                (DOT_DOT, attr.parent.unwrap_or(dir.ino), b".."),
            ];
            listed.extend(
                dots.into_iter()
                    .filter(|(at, ..)| *at > offset)
                    .map(|(offset, ino, name)| DirEntry {
                        offset,
                        ino,
                        kind: FileKind::Directory,
                        name: bytes::Bytes::from_static(name),
                        attr: None,
                    }),
            );
        }

        let (mut after, mut rewind) = (if offset <= DOT_DOT { 0 } else { offset }, offset == 0);
        while dir.bound.lock().is_none_or(|bound| after < bound) {
            let page = self.page(dir, node, after, plus, rewind).await?;
            let bound = self.listing_bound(dir, &page).await?;
            let rest = page.rest(after);
            let rest = &rest[..rest.partition_point(|entry| entry.cookie <= bound)];
            for entry in rest {
                if plus && listed.len() >= PLUS_ENTRIES_MAX {
                    break;
                }
                let attr = match plus {
                    true if self.fs.table.file(entry.dirent.ino).is_some() => {
                        match self.open_attr(entry.dirent).await {
                            // The caller gets the error when it asks for the rest.
                            Err(_) if !listed.is_empty() => return Ok(listed),
                            attr => attr?,
                        }
                    }
                    true => self.entry_attr(entry).await,
                    false => None,
                };
                if plus && attr.is_none() {
                    // Removed since the page was read.
                    continue;
                }
                listed.push(DirEntry {
                    offset: entry.cookie,
                    ino: entry.dirent.ino,
                    kind: entry.dirent.kind,
                    name: entry.name.clone(),
                    attr,
                });
            }
            match rest.last() {
                // All these entries are gone, and an empty result would mean the end of the directory.
                Some(last) if listed.is_empty() && !page.end => (after, rewind) = (last.cookie, false),
                _ => break,
            }
        }
        Ok(listed)
    }

    /// The highest cookie that the listing shows. It is taken after the first page has arrived: an older one could hide
    /// the new name of a rename whose old name the page already lacks.
    async fn listing_bound(self, dir: &Directory, page: &Page) -> FsResult<u64> {
        if let Some(bound) = *dir.bound.lock() {
            return Ok(bound);
        }
        let mut bound = page.entries.last().map_or(page.after, |entry| entry.cookie);
        if !page.end {
            bound = bound.max(
                self.fs
                    .attrs()
                    .attr(self.fs.table.directory(dir.ino))
                    .await?
                    .last_cookie(),
            );
        }
        *dir.bound.lock() = Some(bound);
        Ok(bound)
    }

    /// All entries of a directory.
    pub async fn list(self, dir: NodeRef) -> FsResult<Vec<ListEntry>> {
        self.list_all(dir, false).await
    }

    /// With `plus`, entries that live in the directory's group have their attributes.
    pub(crate) async fn list_all(self, dir: NodeRef, plus: bool) -> FsResult<Vec<ListEntry>> {
        let mut all: Vec<ListEntry> = Vec::new();
        loop {
            let after = all.last().map_or(0, |entry| entry.cookie);
            let op = ReadOp::ReadDir {
                dir: dir.ino,
                after,
                limit: PAGE_ENTRIES,
                plus,
            };
            let ReadAnswer::Entries { entries, end } = self.fs.ask(dir, op).await? else {
                return Err(Errno::EIO);
            };
            let none = entries.is_empty();
            all.extend(entries);
            if end || none {
                return Ok(all);
            }
        }
    }

    /// Returns the page with the entries after cookie `after`: the handle's own, else the cache's, else a replica's.
    /// With `rewind` the listing starts anew, so the handle's page is not used.
    async fn page(self, dir: &Directory, node: NodeRef, after: u64, plus: bool, rewind: bool) -> FsResult<Arc<Page>> {
        let held = dir.page.lock().clone();
        if let Some(page) = held
            && !rewind
            && !self.fs.is_linearizable()
            && page.plus >= plus
            && page.holds(after)
        {
            return Ok(page);
        }
        let known = self.fs.volume.cache().page(node.home, node.ino, after);
        let page = match known.filter(|page| !plus || self.are_attrs_known(node.home, page.rest(after))) {
            Some(page) => {
                self.note_listed_again(node, &page.entries);
                page
            }
            None => {
                if after == 0 {
                    self.note_inode_miss(Demand::Listing, dir.ino);
                }
                let op = ReadOp::ReadDir {
                    dir: dir.ino,
                    after,
                    limit: PAGE_ENTRIES,
                    plus,
                };
                let ReadAnswer::Entries { entries, end } = self.fs.ask(node, op).await? else {
                    return Err(Errno::EIO);
                };
                self.note_listed(node, &entries);
                Arc::new(Page {
                    after,
                    entries,
                    end,
                    plus,
                })
            }
        };
        *dir.page.lock() = Some(page.clone());
        Ok(page)
    }

    /// True if fetching the page with attributes would add nothing. A page never has the attributes of inodes in other
    /// groups.
    fn are_attrs_known(self, home: GroupId, entries: &[ListEntry]) -> bool {
        let is_known = |node: &NodeRef| node.home != home || self.fs.volume.cache().attr(home, node.ino).is_some();
        entries
            .iter()
            .take(PLUS_ENTRIES_MAX)
            .all(|entry| is_known(&entry.dirent))
    }

    /// The attributes of a listed file that is open here, with its uncommitted writes; `None` if it is gone. They must
    /// be current: the kernel adopts the size and drops mapped pages beyond it.
    async fn open_attr(self, dirent: NodeRef) -> FsResult<Option<Arc<Attr>>> {
        // The timeout must exceed the time for which `seen_attr` waits for appends.
        match tokio::time::timeout(
            FLUSH_PATIENCE + self.entry_patience(),
            self.fs.attrs().seen_attr(dirent),
        )
        .await
        {
            Ok(Ok((_, shown))) => Ok(Some(Arc::new(shown))),
            Ok(Err(Errno::ENOENT | Errno::ESTALE)) => Ok(None),
            Ok(Err(errno)) => Err(errno),
            Err(_) => Err(Errno::ETIMEDOUT),
        }
    }

    fn entry_patience(self) -> std::time::Duration {
        std::time::Duration::from_secs(2).min(self.fs.timeouts.deadline)
    }

    /// The attributes of a listed inode that is not open here. They may be stale: the kernel does not cache them, and a
    /// listing must not wait for a far region.
    async fn entry_attr(self, entry: &ListEntry) -> Option<Arc<Attr>> {
        let dirent = entry.dirent;
        let cache = self.fs.volume.cache();
        // The page may be older than what is cached.
        if let Some(attr) = cache.attr(dirent.home, dirent.ino) {
            return Some(attr);
        }
        if let Some(attr) = &entry.attr {
            return Some(Arc::new((**attr).clone()));
        }
        if !self.fs.is_linearizable()
            && let Some(attr) = cache.attr_hint(dirent.home, dirent.ino)
        {
            return Some(attr);
        }
        match tokio::time::timeout(self.entry_patience(), self.fs.attrs().attr(dirent)).await {
            Ok(Ok(attr)) => Some(attr),
            Ok(Err(Errno::ENOENT | Errno::ESTALE)) => None,
            Ok(Err(_)) | Err(_) => Some(Arc::new(unknown_attr(dirent))),
        }
    }
}

/// Stands for attributes that cannot be fetched. Linux before 6.14 cuts a symlink's cached target to the size that it
/// was last told, so that size must not be too small.
fn unknown_attr(node: NodeRef) -> Attr {
    let size = if node.kind == FileKind::Symlink {
        SYMLINK_BYTES_MAX as u64
    } else {
        0
    };
    Attr {
        size,
        ..Attr::blank(node)
    }
}

impl DirEntry {
    /// Stands for the attributes of `.` and `..`.
    #[must_use]
    pub fn placeholder(&self) -> Attr {
        Attr::blank(NodeRef {
            ino: self.ino,
            kind: self.kind,
            home: self.ino.birth_group(),
        })
    }
}

#[cfg(test)]
mod tests;
