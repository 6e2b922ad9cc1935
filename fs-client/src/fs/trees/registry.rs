//! Reads and writes the [registry](metadata::wire::registry), and finds the trees that it names.
//!
//! The registry is a set of rows in the global group. Among them are the *intents*, which record the protection that
//! was asked for trees. Each entry has a version, so that writers can compare and swap.
//!
//! An intent is keyed by the inode at its tree's top. Renames and moves between groups do not update it, so its path
//! and its group are only hints. A search tries the path first, and otherwise finds the inode and climbs its parents.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use metadata::wire::op::FsOp;
use metadata::wire::outcome::{self, OpError};
use metadata::wire::read::{ReadAnswer, ReadOp, ReadResult};
use metadata::wire::registry::{Intent, Record, Registry, RegistryChange, Subject};
use metadata::wire::types::{Attr, FileKind, InodeId, NodeRef};
use multicast::ids::GroupId;

use super::Trees;
use crate::errno::Errno;
use crate::error::{Error, Result};

/// A search for a moved inode takes at most this many steps per group of the cluster. A step follows a forwarding row,
/// which the inode has left in a former group, or tries another group.
const HOPS_MAX: usize = 16;
/// Most ancestors of a directory. Parents that were read at different times may form a loop, which this bound ends.
const DEPTH_MAX: usize = 4096;

/// Most attempts to find an inode's path. The search starts over when a rename has disturbed it.
const PATH_ATTEMPTS_MAX: usize = 8;

/// An inode, and where it is.
#[derive(Clone, Debug)]
pub struct Located {
    /// The inode.
    pub attr: Arc<Attr>,
    /// The directories above the inode, the root first. Empty for a renamed file: a file does not know its directory.
    pub above: Vec<Arc<Attr>>,
    /// The inode's path. For a renamed file, this is the old path.
    pub path: String,
}

impl Located {
    /// The groups of the directories above the inode.
    #[must_use]
    pub fn groups_above(&self) -> BTreeSet<GroupId> {
        self.above.iter().map(|dir| dir.home).collect()
    }

    /// True for a file that is no longer at its recorded path. A path that is not UTF-8 is recorded lossily and never
    /// leads to its file, so such a file does not count.
    #[must_use]
    pub fn is_misplaced(&self) -> bool {
        self.above.is_empty() && self.attr.kind == FileKind::File && !self.path.contains(char::REPLACEMENT_CHARACTER)
    }

    /// Whether the inode is somewhere below `dir`.
    #[must_use]
    pub fn is_below(&self, dir: InodeId) -> bool {
        self.above.iter().any(|above| above.ino == dir)
    }

    /// The nearest intent above the inode.
    #[must_use]
    pub fn outer<'r>(&self, registry: &'r Registry) -> Option<&'r Intent> {
        self.above.iter().rev().find_map(|dir| registry.intent(dir.ino))
    }

    /// The inode's own intent, or else the nearest intent above it.
    #[must_use]
    pub fn governing<'r>(&self, registry: &'r Registry) -> Option<&'r Intent> {
        registry.intent(self.attr.ino).or_else(|| self.outer(registry))
    }
}

impl Trees<'_> {
    /// Whether this client can use the registry. False for a tenant.
    #[must_use]
    pub fn has_registry(self) -> bool {
        self.fs.tenancy.is_none()
    }

    /// The registry, read causally; empty without [one](Self::has_registry).
    pub async fn registry(self) -> Result<Arc<Registry>> {
        if !self.has_registry() {
            return Ok(Arc::default());
        }
        self.registry_by(|op| self.fs.volume.read(GroupId::GLOBAL, op)).await
    }

    /// Reads the registry page by page, from whichever replica `read` asks. Returns the cached copy if the first page
    /// shows that its version is unchanged.
    pub(crate) async fn registry_by<F: Future<Output = Result<ReadResult>>>(
        self,
        read: impl Fn(ReadOp) -> F,
    ) -> Result<Arc<Registry>> {
        let known = self.fs.names.registry.lock().clone();
        let mut registry = Registry::default();
        loop {
            let after = registry.entries.keys().next_back().copied();
            // A replica leaves out the page if the version is its own. No page is left out for version 0.
            let version = if after.is_none() { known.version } else { 0 };
            let op = ReadOp::TypedRegistry { known: version, after };
            let Ok(ReadAnswer::Registry(page)) = read(op).await? else {
                return Err(Errno::EIO.into());
            };
            match after {
                None if page.version == known.version => return Ok(known),
                // The copy keeps the first page's version, so a change between pages makes the next call read anew.
                None => registry.version = page.version,
                Some(_) => {}
            }

            registry
                .entries
                .extend(page.entries.into_iter().map(|entry| (entry.record.subject(), entry)));
            if !page.has_more {
                let registry = Arc::new(registry);
                *self.fs.names.registry.lock() = registry.clone();
                return Ok(registry);
            }
        }
    }

    /// Writes a record, if there is a registry. False if its entry no longer has the version `expected`.
    pub async fn record(self, record: Record, expected: Option<u64>) -> Result<bool> {
        self.register(RegistryChange {
            subject: record.subject(),
            expected,
            next: Some(record),
        })
        .await
    }

    /// Deletes a record, if there is a registry. False if its entry no longer has the version `expected`.
    pub async fn erase(self, subject: Subject, expected: Option<u64>) -> Result<bool> {
        self.register(RegistryChange {
            subject,
            expected,
            next: None,
        })
        .await
    }

    async fn register(self, change: RegistryChange) -> Result<bool> {
        if !self.has_registry() {
            return Ok(true);
        }
        match self.fs.volume.update(FsOp::Register(Box::new(change))).await? {
            Ok(_) => Ok(true),
            Err(OpError::Errno(outcome::Errno::Exists)) => Ok(false),
            Err(OpError::Errno(outcome::Errno::NoSpace)) => Err(Error::Config(format!(
                "a cluster can have {} trees with a data policy of their own: set it on a common directory",
                metadata::wire::registry::TREES_MAX
            ))),
            Err(error) => Err(Errno::from(&error).into()),
        }
    }

    /// The inode at a path. Checks no permissions.
    pub async fn resolve(self, path: &[u8]) -> Result<Located> {
        let mut attr = self.fs.attrs().attr(self.fs.table.directory(InodeId::ROOT)).await?;
        let mut above = Vec::new();
        let names = crate::client::names_of(path)?;
        for name in &names {
            if attr.kind != FileKind::Directory {
                return Err(Errno::ENOTDIR.into());
            }
            let next = self.fs.names().lookup(attr.node(), name).await?;
            above.push(std::mem::replace(&mut attr, next));
        }
        Ok(Located {
            attr,
            above,
            path: format!("/{}", String::from_utf8_lossy(&names.join(&b'/'))),
        })
    }

    /// Locates an inode that was last seen at `path`; `None` if it has been removed.
    pub async fn find(self, node: NodeRef, path: &str) -> Result<Option<Located>> {
        match self.resolve(path.as_bytes()).await {
            Ok(found) if found.attr.ino == node.ino => return Ok(Some(found)),
            Ok(_) | Err(Error::Posix(Errno::ENOENT | Errno::ENOTDIR | Errno::ESTALE | Errno::ENAMETOOLONG)) => {}
            Err(error) => return Err(error),
        }

        for _ in 1..PATH_ATTEMPTS_MAX {
            match self.find_by_parents(node, path).await {
                Err(Error::Posix(Errno::EAGAIN | Errno::ENOENT | Errno::ESTALE)) => {}
                found => return found,
            }
        }
        self.find_by_parents(node, path).await
    }

    /// Locates an inode by climbing its parents, and builds its path from their listings. Fails if a directory on the
    /// way changes its parent meanwhile.
    async fn find_by_parents(self, node: NodeRef, path: &str) -> Result<Option<Located>> {
        let Some(attr) = self.follow(node).await?.filter(|attr| attr.nlink > 0) else {
            return Ok(None);
        };
        let above = self.ancestors(&attr).await?;
        // A file does not know its parent, and the root has none. Both keep the recorded path.
        let mut found = Located {
            path: if above.is_empty() { path.into() } else { String::new() },
            attr,
            above,
        };
        for (at, dir) in found.above.iter().enumerate() {
            let name = self
                .name_in(dir, found.above.get(at + 1).unwrap_or(&found.attr).ino)
                .await?;
            found.path = format!("{}/{}", found.path, String::from_utf8_lossy(&name));
        }
        Ok(Some(found))
    }

    /// The directories above a directory, the root first.
    pub async fn ancestors(self, dir: &Attr) -> Result<Vec<Arc<Attr>>> {
        let mut above = Vec::new();
        let mut next = dir.parent.filter(|_| dir.ino != InodeId::ROOT);
        while let Some(parent) = next {
            let found = self.follow(self.fs.table.directory(parent)).await?;
            let found = found.filter(|_| above.len() < DEPTH_MAX).ok_or(Errno::EAGAIN)?;
            next = found.parent.filter(|_| parent != InodeId::ROOT);
            above.push(found);
        }
        above.reverse();
        Ok(above)
    }

    /// Searches a directory for an inode's name.
    pub async fn name_in(self, dir: &Attr, ino: InodeId) -> Result<Bytes> {
        let entries = self.fs.names().list(dir.node()).await?;
        Ok(entries
            .into_iter()
            .find(|entry| entry.dirent.ino == ino)
            .ok_or(Errno::EAGAIN)?
            .name)
    }

    /// The attributes of an inode that once lived in `node.home`, found by following forwarding rows; `None` if the
    /// inode is gone. If the way leads to a deleted group, whose forwarding rows are lost, all groups are asked.
    pub async fn follow(self, node: NodeRef) -> Result<Option<Arc<Attr>>> {
        let groups = self.fs.volume.groups();
        let mut unasked = groups.clone();
        let mut next = Some(node.home);
        let mut is_searching = false;

        // Forwarding rows can form a loop after a group has lost entries.
        for _ in 0..HOPS_MAX * groups.len() {
            // Follow the last forwarding row. Without one the inode is gone, unless other groups remain to be searched.
            let candidate = match next.take() {
                Some(group) => Some(group),
                None if is_searching => unasked.pop(),
                None => None,
            };
            let Some(group) = candidate else { return Ok(None) };

            if !groups.contains(&group) {
                is_searching = true;
                continue;
            }
            if let Some(attr) = self.fs.volume.cache().attr(group, node.ino) {
                return Ok(Some(attr));
            }
            match self.fs.volume.read(group, ReadOp::GetAttr { ino: node.ino }).await? {
                Ok(ReadAnswer::Attr(attr)) => return Ok(Some(attr.into())),
                Err(OpError::Moved { home, .. }) => next = Some(home),
                // This group does not know the inode.
                Err(error) if Errno::from(&error) == Errno::ESTALE => {}
                _ => return Err(Errno::EIO.into()),
            }
        }
        Err(Errno::EIO.into())
    }
}
