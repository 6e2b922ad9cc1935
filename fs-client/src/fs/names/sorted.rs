//! Directories in the order of their names, a page at a time.

use std::sync::Arc;

use bytes::Bytes;
use metadata::wire::publish::{PageRequest, SortedEntry};
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{Attr, NodeRef};

use super::Names;
use super::entries::gone;
use crate::errno::Errno;
use crate::fs::FsResult;

/// A name with its inode.
#[derive(Clone, Debug)]
pub struct Named {
    pub name: Bytes,
    pub attr: Attr,
    /// The value of the xattr that was asked for.
    pub xattr: Option<Bytes>,
}

impl Names<'_> {
    /// Reads a page, which may be empty. Also returns the request for the next one, unless this is the last.
    pub async fn sorted(self, dir: NodeRef, request: PageRequest) -> FsResult<(Vec<Named>, Option<PageRequest>)> {
        let answer = self
            .fs
            .ask(
                dir,
                ReadOp::Sorted {
                    dir: dir.ino,
                    page: Box::new(request.clone()),
                },
            )
            .await;
        let ReadAnswer::Sorted { entries, end } = answer.map_err(gone)? else {
            return Err(Errno::EIO);
        };
        // The last name plus a zero byte is the smallest name after it.
        let next = entries
            .last()
            .filter(|_| !end)
            .map(|last| Bytes::from([&last.name[..], &[0]].concat()));
        let (mut page, mut lookups) = (Vec::with_capacity(entries.len()), Vec::new());
        for SortedEntry { name, attr, xattr, .. } in entries {
            match attr {
                Some(attr) => page.push(Named {
                    name,
                    attr: *attr,
                    xattr,
                }),
                // The page lacks this inode's attributes.
                None => lookups.push(self.named(dir, name, &request.xattr)),
            }
        }
        if !lookups.is_empty() {
            page.extend(futures::future::try_join_all(lookups).await?.into_iter().flatten());
            page.sort_by(|one, other| one.name.cmp(&other.name));
        }
        Ok((
            page,
            next.map(|from| PageRequest {
                from,
                ..request.clone()
            }),
        ))
    }

    /// All pages from `request` on.
    pub async fn all_sorted(self, dir: NodeRef, request: PageRequest) -> FsResult<Vec<Named>> {
        let (mut all, mut next) = (Vec::new(), Some(request));
        while let Some(request) = next {
            let (mut page, rest) = self.sorted(dir, request).await?;
            all.append(&mut page);
            next = rest;
        }
        Ok(all)
    }

    /// Looks up one name as a page would show it. `None` if it or the directory does not exist.
    pub async fn named(self, dir: NodeRef, name: Bytes, xattr: &Bytes) -> FsResult<Option<Named>> {
        let mut vanished = None;
        loop {
            let attr = match self.lookup(dir, &name).await {
                Err(Errno::ENOENT) => return Ok(None),
                Err(Errno::ESTALE) if self.fs.attrs().attr(dir).await == Err(Errno::ESTALE) => return Ok(None),
                found => Arc::unwrap_or_clone(found?),
            };
            let value = match self.fs.attrs().xattr_cached(attr.ino, xattr) {
                _ if xattr.is_empty() || attr.xattrs == 0 => Err(Errno::ENODATA),
                Some(cached) => cached,
                None => self.fs.attrs().xattr(attr.node(), xattr.clone()).await,
            };
            match value {
                Ok(_) | Err(Errno::ENODATA) => {
                    return Ok(Some(Named {
                        name,
                        attr,
                        xattr: value.ok(),
                    }));
                }
                // The name may stand for another file by now: look it up again, unless this inode has failed before.
                Err(Errno::ESTALE) if vanished.replace(attr.ino) != Some(attr.ino) => {}
                Err(errno) => return Err(errno),
            }
        }
    }
}
