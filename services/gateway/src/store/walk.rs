//! Walks a directory tree in the order of its S3 keys, reading each directory in pages that are sorted by name.
//!
//! The two orders differ: the directory `a` has the key `a/`, which comes after `a-b` and `a.txt`. An entry that has
//! been read is therefore held back until the pages have passed its key. For the same reason, a walk that starts at
//! `a.txt` must look up the directory `a` separately, because no page from that name on contains it.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use fs_client::fs::{Named, PageRequest};
use fs_client::{Attr, Errno, FileKind};
use futures::future::try_join_all;
use metadata::wire::types::NAME_BYTES_MAX;

use super::buckets::{Bucket, View};
use super::key::{KEY_BYTES_MAX, ObjectKey, is_component};
use super::object::{Object, XATTR};
use crate::error::Result;

/// The most sibling directories whose first pages are read concurrently.
const DIRECTORIES_AT_ONCE: usize = 64;

pub struct Walk<'a> {
    scope: Scope<'a>,
    is_recursive: bool,
    /// The key and object of the directory that the prefix names, if that is listed and has yet to be returned. It
    /// comes first.
    top: Option<(String, Object)>,
    /// One cursor for each directory on the path to the present position, the deepest last.
    stack: Vec<Cursor>,
    /// The cursors of directories that were read ahead and have yet to be entered, by their keys.
    ahead: HashMap<String, Cursor>,
}

/// What all cursors of a walk have in common.
struct Scope<'a> {
    view: &'a View,
    /// The inclusive lower bound of the keys. It need not be UTF-8.
    from: Vec<u8>,
    /// About how many keys the caller will take.
    wanted: u32,
}

/// A position in one directory.
struct Cursor {
    dir: Attr,
    /// The directory's key: empty for the bucket's root, and otherwise with a slash at its end.
    key: String,
    /// The entries that have been read and not yet returned, by their keys.
    waiting: BTreeMap<String, Object>,
    /// The request for the next page. `None` after the last.
    next: Option<PageRequest>,
}

impl Bucket {
    /// Walks the objects whose keys have `prefix` and are at least `from`. Without `is_recursive`, a subdirectory is
    /// returned in place of the keys below it. `wanted` only sizes the reads, and is no limit.
    pub async fn walk(&self, prefix: &str, from: Vec<u8>, is_recursive: bool, wanted: u32) -> Result<Walk<'_>> {
        // `path` is the prefix's directory, and `start` is what the names in that must begin with.
        let (path, start) = prefix.split_at(prefix.rfind('/').map_or(0, |slash| slash + 1));
        let scope = Scope {
            view: &self.view,
            from,
            wanted,
        };
        let mut walk = Walk {
            scope,
            is_recursive,
            top: None,
            stack: Vec::new(),
            ahead: HashMap::new(),
        };
        let mut dir = self.root.clone();
        if !path.is_empty() {
            let Ok(key) = ObjectKey::parse(path) else {
                return Ok(walk);
            };
            let Some((_, found)) = self.locate(&key).await? else {
                return Ok(walk);
            };
            dir = found.attr.clone();
            let is_listed = start.is_empty() && found.is_visible() && *path.as_bytes() >= *walk.scope.from;
            walk.top = is_listed.then_some((key.text, found));
        }
        if start.len() <= NAME_BYTES_MAX {
            walk.stack.push(walk.scope.open(path.into(), dir, start).await?);
        }
        Ok(walk)
    }
}

impl Walk<'_> {
    /// The next key and its object.
    pub async fn next(&mut self) -> Result<Option<(String, Object)>> {
        if let Some(top) = self.top.take() {
            return Ok(Some(top));
        }
        while let Some(cursor) = self.stack.last_mut() {
            let Some((key, object)) = cursor.pop(self.scope.view).await? else {
                self.stack.pop();
                continue;
            };
            if self.is_recursive && has_entries(&object) {
                self.enter(&key, &object).await?;
            }
            let is_listed = object.is_visible() || (!self.is_recursive && has_entries(&object));
            if is_listed && *key.as_bytes() >= *self.scope.from {
                return Ok(Some((key, object)));
            }
        }
        Ok(None)
    }

    /// Pushes the cursor for a subdirectory. Unless that was read ahead, it is opened together with the following
    /// siblings, as far as their entries fit into `wanted`, so that small directories do not each cost a round trip.
    async fn enter(&mut self, key: &str, dir: &Object) -> Result {
        if !self.ahead.contains_key(key) {
            let (mut opening, mut entries) = (vec![self.scope.open(key.into(), dir.attr.clone(), "")], dir.attr.size);
            for (key, sibling) in self.stack.last().into_iter().flat_map(|parent| &parent.waiting) {
                entries += if sibling.is_directory() { sibling.attr.size } else { 1 };
                if entries > self.scope.wanted.into() || opening.len() == DIRECTORIES_AT_ONCE {
                    break;
                }
                opening.extend(has_entries(sibling).then(|| self.scope.open(key.clone(), sibling.attr.clone(), "")));
            }
            self.ahead.extend(
                try_join_all(opening)
                    .await?
                    .into_iter()
                    .map(|cursor| (cursor.key.clone(), cursor)),
            );
        }
        self.stack.extend(self.ahead.remove(key));
        Ok(())
    }
}

fn has_entries(object: &Object) -> bool {
    object.is_directory() && object.attr.size > 0
}

/// The names with `prefix` that sort before `from`, but whose keys as directories do not: `a` for `a.txt`, or for `a/`.
/// These are the beginnings of `from` that are followed by a byte up to `/`.
fn earlier_names(from: &Bytes, prefix: &str) -> Vec<Bytes> {
    (0..from.len())
        .filter(|len| from[*len] <= b'/')
        .map(|len| from.slice(..len))
        .filter(|name| str::from_utf8(name).is_ok_and(|name| is_component(name) && name.starts_with(prefix)))
        .collect()
}

impl Scope<'_> {
    /// Opens a cursor on the directory with this key, and reads the first page of the names that begin with `prefix`.
    async fn open(&self, key: String, dir: Attr, prefix: &str) -> Result<Cursor> {
        let mut cursor = Cursor {
            dir,
            key,
            waiting: BTreeMap::new(),
            next: None,
        };
        // The part of the lower bound that lies inside this directory. If the bound is before the directory, all its
        // entries count; if it is after it, none does.
        let rest = match self.from.strip_prefix(cursor.key.as_bytes()) {
            Some(rest) => &rest[..rest.len().min(NAME_BYTES_MAX + 1)],
            None if *self.from < *cursor.key.as_bytes() => &[],
            None => return Ok(cursor),
        };
        let from = Bytes::copy_from_slice(rest.split_inclusive(|byte| *byte == b'/').next().unwrap_or_default());

        let earlier = earlier_names(&from, prefix);
        let xattr = XATTR;
        let found = try_join_all(earlier.iter().map(|name| self.view.lookup(&cursor.dir, name, &xattr))).await?;
        cursor.add(
            self.view,
            found
                .into_iter()
                .flatten()
                .filter(|named| named.attr.kind == FileKind::Directory),
        );

        let prefix = Bytes::copy_from_slice(prefix.as_bytes());
        cursor
            .read(
                self.view,
                PageRequest {
                    prefix,
                    from,
                    limit: self.wanted,
                    xattr,
                },
            )
            .await?;
        Ok(cursor)
    }
}

impl Cursor {
    /// Adds entries to `waiting`, except those whose paths are no valid keys.
    fn add(&mut self, view: &View, entries: impl IntoIterator<Item = Named>) {
        for named in entries {
            let Some(name) = str::from_utf8(&named.name).ok().filter(|name| is_component(name)) else {
                continue;
            };
            let key = [
                self.key.as_str(),
                name,
                if named.attr.kind == FileKind::Directory {
                    "/"
                } else {
                    ""
                },
            ]
            .concat();
            if key.len() <= KEY_BYTES_MAX {
                self.waiting.insert(key, Object::new(view.client(), named));
            }
        }
    }

    /// Reads a page into `waiting`. If it has inodes of groups that have not been caught up with, it is read again
    /// after catching up with each. Pages grow eightfold.
    async fn read(&mut self, view: &View, request: PageRequest) -> Result {
        // `lagging` is an inode of the next group to catch up with, and `current` has the groups that are done.
        let (mut lagging, mut current) = (Some(self.dir.clone()), Vec::new());
        while let Some(inode) = lagging.take() {
            view.catch_up(&inode).await?;
            current.push(inode.home);
            let (page, next) = match view.names().sorted(self.dir.node(), request.clone()).await {
                Err(Errno::ENOENT) => return Ok(()),
                read => read?,
            };
            // A subdirectory with entries is listed whatever its own group has done since, so it needs no catching up.
            let matters =
                |attr: &&Attr| !current.contains(&attr.home) && (attr.kind == FileKind::File || attr.size == 0);
            lagging = page.iter().map(|named| &named.attr).find(matters).cloned();
            if lagging.is_none() {
                self.add(view, page);
                self.next = next.map(|next| PageRequest {
                    limit: next.limit.saturating_mul(8),
                    ..next
                });
            }
        }
        Ok(())
    }

    /// Takes the entry with the least key. It first reads further pages as long as they could have a lesser one.
    async fn pop(&mut self, view: &View) -> Result<Option<(String, Object)>> {
        loop {
            let first = self.waiting.keys().next().map(|key| &key.as_bytes()[self.key.len()..]);
            match self.next.take_if(|next| first.is_none_or(|first| *first >= *next.from)) {
                Some(request) => self.read(view, request).await?,
                None => return Ok(self.waiting.pop_first()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_names_are_the_directories_that_a_page_would_miss() {
        let mut names = vec!["a".to_owned()];
        for at in 0..21 {
            let longer = ["-", ".", "0", "a"].map(|last| format!("{}{last}", names[at]));
            names.extend(longer);
        }
        names.sort();
        for from in names.iter().flat_map(|name| [name.clone(), format!("{name}/")]) {
            for prefix in ["", "a-"] {
                let is_missed =
                    |name: &&String| name.starts_with(prefix) && **name < from && format!("{name}/") >= from;
                let missed: Vec<_> = names
                    .iter()
                    .filter(is_missed)
                    .map(|name| Bytes::from(name.clone()))
                    .collect();
                assert_eq!(
                    earlier_names(&Bytes::from(from.clone()), prefix),
                    missed,
                    "{from} {prefix}"
                );
            }
        }
    }
}
