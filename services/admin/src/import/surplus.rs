//! `globalfs import --delete`: removes the imported files whose objects are gone, the *surplus*. The *source* is the
//! bucket that is imported, and the *target* is the directory that it is imported into.
//!
//! The listing and the tree may both be too large for memory, and not every store lists in order. So the paths of both
//! are spread over the parts of temporary files by their hashes, and compared one part at a time. This begins only after
//! the listing has ended without an error.
//!
//! To *adopt* a source is to copy its contents into the cluster's own buckets. Its owner may then delete the objects,
//! so a missing object no longer means that its file should go, and `--delete` is refused.

use std::collections::{BTreeSet, HashSet};

use bytes::Bytes;
use cluster::error::Result;
use cluster::progress::Progress;
use cluster::text::escaped;
use fs_client::connect::client_failure;
use fs_client::fs::{FsResult, Named, NewEntry, PageRequest};
use fs_client::{Errno, FileKind};
use futures::future::join_all;
use maintenance::spill::Spill;
use metadata::wire::op::NewNode;
use metadata::wire::types::NodeRef;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::directories::new_entry;
use super::files::{EMPTY_XATTR, Provenance};
use super::prepare::refuse_deletion_after_adoption;
use super::{Action, OBJECTS_AT_ONCE, Outcome, Run};
use crate::operator::Operator;
use crate::source;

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

/// What is to become of a file that the listing lacks.
enum Verdict {
    /// It goes, unless it has changed since it was read.
    Delete(Box<Named>),
    /// It stays, with this to report.
    Keep(Option<Outcome>),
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
    /// Deletes the surplus, and the plain directories that this leaves empty.
    pub(super) async fn delete_surplus(&self, operator: &Operator<'_>, listed: ListedPaths) -> Result {
        let progress = operator.progress;
        // A target that this run has created has no surplus.
        if !self.prepared.missing_names.is_empty() {
            return Ok(());
        }
        // An empty listing is more often a wrong URL than what the user intends.
        let warning = format!(
            "{} has no objects, so --delete removes all its files",
            self.prepared.url()
        );
        progress
            .confirm((!listed.has_any && !self.is_dry_run).then_some(warning))
            .await?;

        let entries = self.walk_target(progress).await?;
        let counter = progress.count("parts");
        counter.set_subject("deleting");
        counter.set_total(PARTS as u64);

        // The paths of the directories above a deleted file.
        let mut touched = BTreeSet::new();
        for part in 0..PARTS {
            let mut files = unlisted(&listed, &entries, part)?;
            files.retain(|entry| !entry.path.ends_with(b"/"));
            for batch in files.chunks(OBJECTS_AT_ONCE) {
                for path in self.delete_batch(operator, batch).await? {
                    let ends = (1..=path.len()).filter(|end| path[end - 1] == b'/');
                    touched.extend(ends.map(|end| path[..end].to_vec()));
                }
            }
            counter.advance(1);
        }

        if self.is_dry_run || touched.is_empty() {
            return Ok(());
        }
        let mut directories = Vec::new();
        for part in 0..PARTS {
            directories.extend(
                unlisted(&listed, &entries, part)?
                    .into_iter()
                    .filter(|one| touched.contains(&one.path)),
            );
        }
        self.remove_if_empty(directories).await
    }

    /// Writes an `Entry` for each name below the target to a `Spill`, a temporary file that is divided into parts.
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

    /// Deletes the files that the source lacks, and records the outcomes. Returns the paths of the deleted ones.
    async fn delete_batch(&self, operator: &Operator<'_>, batch: &[Entry]) -> Result<Vec<Vec<u8>>> {
        let verdicts = join_all(batch.iter().map(|entry| self.judge(entry))).await;
        // Objects may be deleted once they are adopted. This check follows the requests above: if no adoption has begun
        // by now, none can be the reason why the source lacked these objects.
        refuse_deletion_after_adoption(&source::newest_cluster(operator).await?, &self.prepared.name)?;

        let carry_out = async |(entry, verdict): (&Entry, FsResult<Verdict>)| match verdict? {
            Verdict::Delete(file) => self.delete(entry, &file).await.map(Some),
            Verdict::Keep(outcome) => Ok(outcome),
        };
        let outcomes = join_all(batch.iter().zip(verdicts).map(carry_out)).await;

        let mut deleted = Vec::new();
        for (entry, outcome) in batch.iter().zip(outcomes) {
            let Some(outcome) = outcome.transpose() else { continue };
            if matches!(outcome, Ok(Outcome::Changed(..))) {
                deleted.push(entry.path.clone());
            }
            let shown = String::from_utf8(entry.path.clone()).unwrap_or_else(|_| escaped(&entry.path));
            self.note(&shown, outcome)?;
        }
        Ok(deleted)
    }

    /// Reads a file that the listing lacks, and then asks the source for its object.
    async fn judge(&self, entry: &Entry) -> FsResult<Verdict> {
        let named = self
            .client
            .fs()
            .names()
            .named(entry.parent, entry.name(), &EMPTY_XATTR)
            .await?;
        let Some(file) = named else {
            return Ok(Verdict::Keep(None));
        };
        let key = self.prepared.key_of(&String::from_utf8_lossy(&entry.path));
        let own_etag = match self.provenance(&file, &key).await? {
            Provenance::Local => return Ok(Verdict::Keep(Some(Outcome::Conflict))),
            Provenance::Imported(object) => Some(object.etag),
            Provenance::ImportedEmpty => None,
        };

        // The object may be newer than the listing, and another import may have made its file.
        Ok(match self.present_etag(&key).await {
            Ok(Some(present)) if own_etag.is_none_or(|own| own == present) => Verdict::Keep(None),
            Ok(_) => Verdict::Delete(Box::new(file)),
            Err(reason) => Verdict::Keep(Some(Outcome::Failed(reason))),
        })
    }

    async fn delete(&self, entry: &Entry, file: &Named) -> FsResult<Outcome> {
        if self.has_own_policy(entry.parent, &file.attr).await? {
            return Ok(Outcome::OwnPolicy);
        }

        let names = self.client.fs().names();
        let removed = if self.is_dry_run {
            Ok(())
        } else {
            names.remove_unchanged(entry.parent, &file.name, &file.attr).await
        };
        match removed {
            Err(Errno::ESTALE | Errno::EISDIR) => Ok(Outcome::Conflict),
            removed => removed.map(|()| Outcome::Changed(Action::Delete, 0)),
        }
    }

    /// True if a later import would make the directory again just as it is. Any other must stay, or its next files
    /// would lack the permissions, the data policy or the placement that it was given.
    async fn is_plain(&self, entry: &Entry) -> FsResult<bool> {
        let fs = self.client.fs();
        let parent = fs.attrs().attr(entry.parent).await?;
        let own = fs.names().lookup(entry.parent, &entry.name()).await?;

        let NewEntry {
            mode, umask, uid, gid, ..
        } = new_entry(NewNode::Directory { placement: None });
        Ok((own.mode, own.uid, own.gid) == (mode & !umask, uid, gid)
            && own.placement == parent.placement
            && fs.attrs().xattr_names(own.node()).await?.is_empty()
            && fs.writes().inode_policy(own.node()).await? == fs.writes().inode_policy(entry.parent).await?)
    }

    async fn remove_if_empty(&self, mut directories: Vec<Entry>) -> Result {
        // A directory comes after all that is below it.
        directories.sort_by(|one, other| other.path.cmp(&one.path));
        for directory in directories {
            let remove = async {
                match self.is_plain(&directory).await? {
                    // The argument `true` makes this an rmdir, which fails unless the directory is empty.
                    true => {
                        self.client
                            .fs()
                            .names()
                            .remove(directory.parent, &directory.name(), true)
                            .await
                    }
                    false => Ok(()),
                }
            };
            match remove.await {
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
