//! A concurrent walk through a tree that others may change meanwhile. It goes depth first and lists directories page by
//! page, so its memory does not grow with the tree.
//!
//! A directory is listed only after its visit. So an entry that the listing misses was either renamed meanwhile, or
//! created after the visit, when the visit's changes (such as a new data policy) already applied to it. Inodes that
//! others remove meanwhile are skipped.

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use metadata::wire::read::{ListEntry, ReadAnswer, ReadOp};
use metadata::wire::types::{Attr, FileKind, NodeRef};

use super::Trees;
use crate::errno::Errno;
use crate::error::{Error, Result};
use crate::fs::names::PAGE_ENTRIES;

/// Most pages of listings that are read concurrently.
const LISTINGS_MAX: usize = 16;

/// How to walk.
#[derive(Clone, Copy)]
pub struct Walk {
    /// The kinds of inodes to visit.
    pub wants: fn(FileKind) -> bool,
    /// Most visits that run concurrently.
    pub at_once: usize,
}

impl Walk {
    /// Visits every entry.
    pub const ALL: Walk = Walk {
        wants: |_| true,
        at_once: 128,
    };
    /// Visits the inodes that can have a data policy.
    pub const CONTENTS: Walk = Walk {
        wants: |kind| matches!(kind, FileKind::File | FileKind::Directory),
        ..Walk::ALL
    };
    /// Visits only directories.
    pub const DIRECTORIES: Walk = Walk {
        wants: |kind| kind == FileKind::Directory,
        ..Walk::ALL
    };
}

/// An inode that the walk has reached.
pub struct Visit<C> {
    /// The inode.
    pub node: NodeRef,
    /// Its attributes, if its directory's group has them.
    pub attr: Option<Box<Attr>>,
    /// Its name; empty for the top.
    pub name: Bytes,
    /// The number of levels below the top; zero for the top itself.
    pub depth: usize,
    /// The context that the visit of its directory has returned. The top gets the caller's.
    pub above: C,
}

impl<C> Visit<C> {
    /// The inode's path for messages, given the path `dir` of its directory. For the top, this is `dir` itself.
    pub fn path_in(&self, dir: &str) -> String {
        match self.depth {
            0 => dir.into(),
            _ => format!("{}/{}", dir.trim_end_matches('/'), String::from_utf8_lossy(&self.name)),
        }
    }
}

/// The part of a directory that is still to be listed.
struct Listing<C> {
    dir: NodeRef,
    depth: usize,
    context: C,
    /// The cookie after which the next page begins.
    after: u64,
    /// The directory's last cookie, read after the first page. The listing ends once it gets there, or else a fast
    /// writer could keep the walk in this directory for ever.
    last: Option<u64>,
}

impl Trees<'_> {
    /// Visits `top` and what is below it. A visit returns the context for the directory's entries, or `None` to leave
    /// them out. `report` gets the numbers of inodes visited and found so far. Returns the number of visits.
    pub async fn walk<C: Clone, F: Future<Output = Result<Option<C>>>>(
        self,
        how: Walk,
        (top, above): (NodeRef, C),
        visit: impl Fn(Visit<C>) -> F,
        mut report: impl FnMut(u64, u64),
    ) -> Result<u64> {
        let mut unvisited = vec![Visit {
            node: top,
            attr: None,
            name: Bytes::new(),
            depth: 0,
            above,
        }];
        let mut unlisted = Vec::new();
        let mut visits = FuturesUnordered::new();
        let mut listings = FuturesUnordered::new();
        let mut done = 0;

        loop {
            while visits.len() < how.at_once
                && let Some(next) = unvisited.pop()
            {
                visits.push(run_visit(next.node, next.depth, visit(next)));
            }

            // Further pages are read only while few entries wait for their visit. This bounds the memory.
            while unvisited.len() < PAGE_ENTRIES as usize
                && listings.len() < LISTINGS_MAX
                && let Some(next) = unlisted.pop()
            {
                listings.push(self.next_page(next, how));
            }

            tokio::select! {
                Some(listing) = visits.next() => {
                    unlisted.extend(unless_gone(listing)?);
                    done += 1;
                    crate::waiting::note_progress();
                    report(done, done + (visits.len() + unvisited.len()) as u64);
                }
                Some(page) = listings.next() => {
                    let (entries, rest) = unless_gone(page)?;
                    unvisited.extend(entries);
                    unlisted.extend(rest);
                }
                else => return Ok(done),
            }
        }
    }

    /// Reads one page of a directory. Returns the entries to visit, and the rest of the listing if there is any.
    async fn next_page<C: Clone>(
        self,
        mut listing: Listing<C>,
        how: Walk,
    ) -> Result<(Vec<Visit<C>>, Option<Listing<C>>)> {
        let Listing { dir, depth, after, .. } = listing;
        let op = ReadOp::ReadDir {
            dir: dir.ino,
            after,
            limit: PAGE_ENTRIES,
            plus: (how.wants)(FileKind::File),
        };
        let ReadAnswer::Entries { entries, end } = self.fs.ask(dir, op).await? else {
            return Err(Errno::EIO.into());
        };
        if !end && listing.last.is_none() {
            listing.last = Some(self.fs.attrs().attr(dir).await?.last_cookie());
        }

        let next = entries
            .last()
            .map(|entry| entry.cookie)
            .filter(|cookie| !end && Some(*cookie) < listing.last);
        let visit = |ListEntry { name, dirent, attr, .. }| Visit {
            node: dirent,
            attr,
            name,
            depth: depth + 1,
            above: listing.context.clone(),
        };
        let visits = entries
            .into_iter()
            .filter(|entry| (how.wants)(entry.dirent.kind))
            .map(visit)
            .collect();
        Ok((visits, next.map(|after| Listing { after, ..listing })))
    }
}

/// Runs an inode's visit. Returns the listing to begin, if the visit of a directory has returned a context.
async fn run_visit<C>(
    dir: NodeRef,
    depth: usize,
    visit: impl Future<Output = Result<Option<C>>>,
) -> Result<Option<Listing<C>>> {
    let context = visit.await?.filter(|_| dir.kind == FileKind::Directory);
    Ok(context.map(|context| Listing {
        dir,
        depth,
        context,
        after: 0,
        last: None,
    }))
}

/// Turns the error for a removed inode into an empty result.
fn unless_gone<T: Default>(result: Result<T>) -> Result<T> {
    match result {
        Err(Error::Posix(Errno::ENOENT | Errno::ESTALE)) => Ok(T::default()),
        result => result,
    }
}
