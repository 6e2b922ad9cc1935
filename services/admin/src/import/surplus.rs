//! `--delete`: removes the imported files whose objects are gone, the *surplus*.
//!
//! The listing and the tree may both be too large for memory, and not every store lists in order. So the paths of both
//! are spread over the parts of temporary files by their hashes, and compared one part at a time. This begins only after
//! the listing has ended without an error.

use std::collections::{BTreeSet, HashSet};

use bytes::Bytes;
use cluster::error::Result;
use cluster::progress::Progress;
use cluster::text::escaped;
use fs_client::connect::client_failure;
use fs_client::fs::{FsResult, PageRequest};
use fs_client::{Errno, FileKind};
use futures::{StreamExt, TryStreamExt, stream};
use maintenance::spill::Spill;
use metadata::wire::types::NodeRef;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::files::{EMPTY_XATTR, Provenance};
use super::{Action, OBJECTS_AT_ONCE, Outcome, Run};

const PARTS: usize = 64;

/// The hashes of the paths that the source has listed.
#[derive(Default)]
pub(super) struct ListedPaths {
    hashes: Spill,
    has_any: bool,
}

/// A name in the target.
#[derive(Serialize, Deserialize)]
struct Entry {
    parent: NodeRef,
    /// Below the target. A directory's ends in a slash, like the key of a folder's marker.
    path: Vec<u8>,
}

impl Entry {
    fn name(&self) -> Bytes {
        let path = self.path.strip_suffix(b"/").unwrap_or(&self.path);
        Bytes::copy_from_slice(path.rsplit(|byte| *byte == b'/').next().unwrap_or(path))
    }
}

fn part_of(path: &[u8]) -> usize {
    (xxh3_128(path) % PARTS as u128) as usize
}

impl ListedPaths {
    pub(super) fn add(&mut self, path: &str) -> Result {
        self.has_any = true;
        Ok(self.hashes.push(part_of(path.as_bytes()), &xxh3_128(path.as_bytes()))?)
    }
}

impl Run<'_> {
    /// Deletes the surplus, and the directories that this leaves empty.
    pub(super) async fn delete_surplus(&self, progress: &Progress, listed: ListedPaths) -> Result {
        // A target that this run has created has no surplus.
        if !self.prepared.missing_names.is_empty() {
            return Ok(());
        }
        // An empty listing is more often a wrong URL than what the user intends.
        let warning = format!("{} has no objects, so --delete removes all its files", self.prepared.url());
        progress.confirm((!listed.has_any && !self.is_dry_run).then_some(warning)).await?;

        let entries = self.walk_target(progress).await?;
        let counter = progress.count("parts");
        counter.set_subject("deleting");
        counter.set_total(PARTS as u64);

        // The paths of the directories above a deleted file.
        let mut touched = BTreeSet::new();
        for part in 0..PARTS {
            let files = unlisted(&listed, &entries, part)?.into_iter().filter(|entry| !entry.path.ends_with(b"/"));
            let mut deletions = stream::iter(files).map(|entry| self.delete(entry)).buffer_unordered(OBJECTS_AT_ONCE);
            while let Some(deleted) = deletions.try_next().await? {
                let Some(path) = deleted else { continue };
                let ends = (1..=path.len()).filter(|end| path[end - 1] == b'/');
                touched.extend(ends.map(|end| path[..end].to_vec()));
            }
            counter.advance(1);
        }

        if self.is_dry_run || touched.is_empty() {
            return Ok(());
        }
        let mut directories = Vec::new();
        for part in 0..PARTS {
            directories
                .extend(unlisted(&listed, &entries, part)?.into_iter().filter(|one| touched.contains(&one.path)));
        }
        self.remove_if_empty(directories).await
    }

    /// Spills all names below the target.
    async fn walk_target(&self, progress: &Progress) -> Result<Spill> {
        let counter = progress.count("names");
        counter.set_subject("comparing");
        let mut entries = Spill::default();
        let mut waiting = vec![(self.prepared.nearest_directory.node(), Vec::new())];
        while let Some((parent, above)) = waiting.pop() {
            let mut request = Some(PageRequest::default());
            while let Some(asked) = request {
                let (page, next) = match self.client.fs().names().sorted(parent, asked).await {
                    Err(Errno::ENOENT) => break,
                    page => page.map_err(|errno| client_failure(errno.into()))?,
                };
                request = next;
                counter.advance(page.len() as u64);

                for named in page {
                    let mut path = [&above[..], &named.name].concat();
                    if named.attr.kind == FileKind::Directory {
                        path.push(b'/');
                        waiting.push((named.attr.node(), path.clone()));
                    }
                    entries.push(part_of(&path), &Entry { parent, path })?;
                }
            }
        }
        Ok(entries)
    }

    /// Deletes a file that the source lacks, and records the outcome. Returns its path if it was deleted.
    async fn delete(&self, entry: Entry) -> Result<Option<Vec<u8>>> {
        let Some(outcome) = self.try_delete(&entry).await.transpose() else { return Ok(None) };
        let is_deleted = matches!(outcome, Ok(Outcome::Changed(..)));
        let shown = String::from_utf8(entry.path.clone()).unwrap_or_else(|_| escaped(&entry.path));
        self.note(&shown, outcome)?;
        Ok(is_deleted.then_some(entry.path))
    }

    /// `None` if the name is gone already, or its object exists after all.
    async fn try_delete(&self, entry: &Entry) -> FsResult<Option<Outcome>> {
        let names = self.client.fs().names();
        let Some(file) = names.named(entry.parent, entry.name(), &EMPTY_XATTR).await? else { return Ok(None) };
        let key = self.prepared.key_of(&String::from_utf8_lossy(&entry.path));
        let own_etag = match self.provenance(&file, &key).await? {
            Provenance::Local => return Ok(Some(Outcome::Conflict)),
            Provenance::Imported(object) => Some(object.etag),
            Provenance::ImportedEmpty => None,
        };

        // The object may be newer than the listing, and another import may have made its file.
        match self.present_etag(&key).await {
            Ok(Some(present)) if own_etag.is_none_or(|own| own == present) => return Ok(None),
            Ok(_) => {}
            Err(reason) => return Ok(Some(Outcome::Failed(reason))),
        }

        let removed =
            if self.is_dry_run { Ok(()) } else { names.remove_unchanged(entry.parent, &file.name, &file.attr).await };
        match removed {
            Err(Errno::ESTALE | Errno::EISDIR) => Ok(Some(Outcome::Conflict)),
            removed => removed.map(|()| Some(Outcome::Changed(Action::Delete, 0))),
        }
    }

    async fn remove_if_empty(&self, mut directories: Vec<Entry>) -> Result {
        // A directory comes after all that is below it.
        directories.sort_by(|one, other| other.path.cmp(&one.path));
        for directory in directories {
            match self.client.fs().names().remove(directory.parent, &directory.name(), true).await {
                // `EBUSY` is the answer for a subvolume.
                Ok(()) | Err(Errno::ENOTEMPTY | Errno::ENOENT | Errno::EBUSY) => {}
                Err(errno) => self.note(&escaped(&directory.path), Err(errno))?,
            }
        }
        Ok(())
    }
}

/// The entries of one part that the source has not listed.
fn unlisted(listed: &ListedPaths, entries: &Spill, part: usize) -> Result<Vec<Entry>> {
    let hashes = HashSet::<u128>::from_iter(listed.hashes.records::<u128>(part)?);
    let mut found: Vec<Entry> = entries.records(part)?;
    found.retain(|entry| !hashes.contains(&xxh3_128(&entry.path)));
    Ok(found)
}
