//! `globalfs import --delete`: removes the imported files whose objects are gone, the *surplus*. The *source* is the
//! bucket that is imported, and the *target* is the directory that it is imported into.
//!
//! The listing and the tree may both be too large for memory, and not every store lists in order. So the paths of both
//! are spread over the parts of temporary files by their hashes, and compared one part at a time. This begins only after
//! the listing has ended without an error.
//!
//! The [record](metadata::wire::imports) of a removed name goes with its object too, so that a later object of the same
//! key is imported.
//!
//! To *adopt* a source is to copy its contents into the cluster's own buckets. Its owner may then delete the objects,
//! so a missing object no longer means that its file should go, and `--delete` is refused.

use std::collections::{BTreeSet, HashSet};

use bytes::Bytes;
use cluster::error::Result;
use cluster::text::escaped;
use fs_client::connect::client_failure;
use fs_client::fs::{FsResult, ImportedName, PageRequest};
use fs_client::{Attr, Errno, FileKind};
use futures::future::join_all;
use maintenance::spill::Spill;
use metadata::wire::imports::{FolderId, RecordKey};
use metadata::wire::op::NewNode;
use metadata::wire::types::{NodeRef, Tag};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::keys::{Placed, RCLONE_LINK};
use super::pass::{OBJECTS_AT_ONCE, Pass};
use super::prepare::refuse_deletion_after_adoption;
use super::report::{Action, Outcome};
use super::stored::Stored;
use crate::source;

const PARTS: usize = 64;

/// The hashes of the paths that the source has listed, and of the directories above them.
#[derive(Default)]
pub(super) struct ListedPaths {
    hashes: Spill,
    /// The directory of the latest path.
    latest_directory: String,
    /// Some object does more than mark a folder.
    has_file: bool,
}

/// A name in the target.
#[derive(Serialize, Deserialize)]
struct Entry {
    parent: NodeRef,
    /// Below the target. A directory's ends in a slash, like the key of a folder's marker.
    path: Vec<u8>,
    /// If this stands for the name's record and not for its file, the folder in that record.
    recorded_folder: Option<FolderId>,
}

/// What is to become of a file that the listing lacks.
enum Verdict {
    /// It goes with its record in this folder, unless it has changed since it was read.
    Delete(Box<Attr>, FolderId),
    /// It stays, with this to report.
    Keep(Outcome),
}

impl Entry {
    fn shown(&self) -> String {
        String::from_utf8(self.path.clone()).unwrap_or_else(|_| escaped(&self.path))
    }

    fn name(&self) -> Bytes {
        let path = self.path.strip_suffix(b"/").unwrap_or(&self.path);
        Bytes::copy_from_slice(path.rsplit(|byte| *byte == b'/').next().unwrap_or(path))
    }
}

fn part_of(path: &[u8]) -> usize {
    (xxh3_128(path) % PARTS as u128) as usize
}

impl ListedPaths {
    pub(super) fn add(&mut self, placed: &Placed) -> Result {
        let directory = placed.directory();
        let latest = std::mem::replace(&mut self.latest_directory, directory.to_owned());
        for (slash, _) in directory.match_indices('/') {
            if !latest.starts_with(&directory[..=slash]) {
                self.add_path(&directory[..=slash])?;
            }
        }
        self.has_file |= !placed.is_marker();

        self.add_path(&placed.path)?;
        // The metadata of an empty object may have made it a directory.
        if placed.object.size == 0 && !placed.is_marker() {
            self.add_path(&format!("{}/", placed.path))?;
        }
        Ok(())
    }

    fn add_path(&mut self, path: &str) -> Result {
        Ok(self.hashes.push(part_of(path.as_bytes()), &xxh3_128(path.as_bytes()))?)
    }
}

impl Pass<'_> {
    /// Deletes the surplus, and the plain directories that this leaves empty.
    pub(super) async fn delete_surplus(&self, listed: ListedPaths) -> Result {
        let progress = self.operator.progress;
        // A target that this pass has created has no surplus.
        if !self.prepared.missing_names.is_empty() {
            return Ok(());
        }
        // An empty listing is more often a wrong URL, or an accident, than what the user intends.
        if !listed.has_file {
            let url = self.prepared.url();
            if !self.may_delete_all {
                let reason =
                    format!("{url} has no objects, so nothing is deleted: `globalfs import --delete` does that");
                return self.note("", Ok(Outcome::Failed(reason)));
            }
            if !self.is_dry_run() {
                progress
                    .confirm([format!("{url} has no objects, so --delete removes all its files")])
                    .await?;
            }
        }

        let entries = self.walk_target().await?;
        let counter = progress.count("parts");
        counter.set_subject("deleting");
        counter.set_total(PARTS as u64);

        // The paths of the directories above a deleted file.
        let mut touched = BTreeSet::new();
        let mut directories = Vec::new();
        for part in 0..PARTS {
            let mut files = Vec::new();
            let mut records = Vec::new();
            for entry in unlisted(&listed, &entries, part)? {
                if entry.recorded_folder.is_some() {
                    records.push(entry);
                } else if entry.path.ends_with(b"/") {
                    directories.push(entry);
                } else {
                    files.push(entry);
                }
            }
            for batch in records.chunks(OBJECTS_AT_ONCE) {
                let results = join_all(batch.iter().map(|entry| self.forget_if_stale(entry))).await;
                for (entry, result) in batch.iter().zip(results) {
                    self.note(&entry.shown(), result)?;
                }
            }
            for batch in files.chunks(OBJECTS_AT_ONCE) {
                for path in self.delete_batch(batch).await? {
                    let ends = (1..=path.len()).filter(|end| path[end - 1] == b'/');
                    touched.extend(ends.map(|end| path[..end].to_vec()));
                }
            }
            counter.advance(1);
        }

        if self.is_dry_run() {
            return Ok(());
        }
        directories.retain(|entry| touched.contains(&entry.path));
        // A directory comes after all that is below it.
        directories.sort_by(|first, second| second.path.cmp(&first.path));
        for directory in directories {
            match self.remove_if_empty(&directory).await {
                // `EBUSY` is the answer for a subvolume.
                Ok(()) | Err(Errno::ENOTEMPTY | Errno::ENOENT | Errno::EBUSY) => {}
                Err(errno) => self.note(&directory.shown(), Err(errno))?,
            }
        }
        Ok(())
    }

    /// Deletes the imported files at these paths, if their objects are gone.
    pub(super) async fn delete_paths(&self, paths: &[&str]) -> Result {
        let mut entries = Vec::new();
        for path in paths {
            match self.parent_of(path).await {
                Ok(parent) => entries.push(Entry {
                    parent,
                    path: path.as_bytes().to_vec(),
                    recorded_folder: None,
                }),
                Err(Errno::ENOENT | Errno::ENOTDIR) => {}
                Err(errno) => self.note(path, Err(errno))?,
            }
        }
        for batch in entries.chunks(OBJECTS_AT_ONCE) {
            self.delete_batch(batch).await?;
        }
        Ok(())
    }

    async fn parent_of(&self, path: &str) -> FsResult<NodeRef> {
        let mut names = path.split('/');
        names.next_back();
        let mut parent = self.prepared.nearest_directory.node();
        for name in names {
            let name = Bytes::copy_from_slice(name.as_bytes());
            parent = self.client.fs().names().lookup(parent, &name).await?.node();
            if parent.kind != FileKind::Directory {
                return Err(Errno::ENOTDIR);
            }
        }
        Ok(parent)
    }

    /// Writes an `Entry` for each name below the target, and for each record, to a `Spill`, a temporary
    /// file that is divided into parts.
    async fn walk_target(&self) -> Result<Spill> {
        let counter = self.operator.progress.count("names");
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
                    let entry = Entry {
                        parent,
                        path,
                        recorded_folder: None,
                    };
                    entries.push(part_of(&entry.path), &entry)?;
                }
            }
            self.add_records(parent, &above, &mut entries).await?;
        }
        Ok(entries)
    }

    /// Adds the records that this import has in a directory, whose path is `above`.
    async fn add_records(&self, parent: NodeRef, above: &[u8], entries: &mut Spill) -> Result {
        let own_folder = self
            .prepared
            .folder_above(&self.prepared.key_of(&String::from_utf8_lossy(above)));
        let mut after = Some(RecordKey::first_in(parent.ino));
        while let Some(position) = after {
            let records = match self.client.fs().names().records_after(parent, position).await {
                Err(Errno::ENOENT) => break,
                page => page.map_err(|errno| client_failure(errno.into()))?,
            };
            after = records.last().map(|(key, _)| key.clone());

            for (key, record) in records {
                let mut entry = Entry {
                    parent,
                    path: [above, &key.name].concat(),
                    recorded_folder: Some(key.folder),
                };
                if record.tag == Tag::default() {
                    entry.path.push(b'/');
                }
                if key.folder == own_folder || key.folder == self.prepared.folder_of_link(&self.link_key_of(&entry)) {
                    entries.push(part_of(&entry.path), &entry)?;
                }
            }
        }
        Ok(())
    }

    /// The key of an entry's object. For a directory, it has no slash at its end.
    fn key_of(&self, entry: &Entry) -> String {
        self.prepared
            .key_of(String::from_utf8_lossy(&entry.path).trim_end_matches('/'))
    }

    /// The key under which rclone would store an entry as a symbolic link.
    fn link_key_of(&self, entry: &Entry) -> String {
        self.key_of(entry) + RCLONE_LINK
    }

    /// Removes a record whose name is free, and whose object the listing lacks.
    async fn forget_if_stale(&self, entry: &Entry) -> FsResult<Outcome> {
        let folder = entry.recorded_folder.unwrap_or_default();
        if self.is_dry_run() || self.recorded(entry.parent, folder, &entry.name()).await?.attr.is_some() {
            return Ok(Outcome::Nothing);
        }
        let mut key = self.key_of(entry);
        if folder != self.prepared.folder_above(&key) {
            key = self.link_key_of(entry);
        }
        // The object may be newer than the listing. In doubt the record stays until the next import.
        if matches!(self.ask_source(&key).await, Ok(None)) {
            self.forget(entry, folder).await?;
        }
        Ok(Outcome::Nothing)
    }

    async fn forget(&self, entry: &Entry, folder: FolderId) -> FsResult<()> {
        let key = RecordKey {
            dir: entry.parent.ino,
            folder,
            name: entry.name(),
        };
        let home = self.client.fs().attrs().attr(entry.parent).await?.home;
        self.client.fs().names().forget_records(home, vec![key]).await
    }

    /// Deletes the files that the source lacks, and records the outcomes. Returns the paths of the deleted ones.
    async fn delete_batch(&self, batch: &[Entry]) -> Result<Vec<Vec<u8>>> {
        let verdicts = join_all(batch.iter().map(|entry| self.judge(entry))).await;
        // Objects may be deleted once they are adopted. This check follows the requests above: if no adoption has begun
        // by now, none can be the reason why the source lacked these objects.
        if verdicts
            .iter()
            .any(|verdict| matches!(verdict, Ok(Verdict::Delete(..))))
        {
            refuse_deletion_after_adoption(&source::newest_cluster(self.operator).await?, &self.prepared.name)?;
        }
        let deletions = batch
            .iter()
            .zip(verdicts)
            .map(|(entry, verdict)| self.carry_out(entry, verdict));
        let outcomes = join_all(deletions).await;

        let mut deleted = Vec::new();
        for (entry, outcome) in batch.iter().zip(outcomes) {
            if matches!(outcome, Ok(Outcome::Changed(..))) {
                deleted.push(entry.path.clone());
            }
            self.note(&entry.shown(), outcome)?;
        }
        Ok(deleted)
    }

    /// Reads a file that the listing lacks, and then asks the source for its object.
    async fn judge(&self, entry: &Entry) -> FsResult<Verdict> {
        let name = entry.name();
        let mut key = self.key_of(entry);
        let mut folder = self.prepared.folder_above(&key);
        let mut present = self.recorded(entry.parent, folder, &name).await?;
        if present.record.is_none() && present.attr.as_ref().is_some_and(|attr| attr.kind == FileKind::Symlink) {
            key = self.link_key_of(entry);
            folder = self.prepared.folder_of_link(&key);
            present = self.recorded(entry.parent, folder, &name).await?;
        }
        let tag = self.imported_tag(entry.parent, &name, &present, &key).await?;
        let Some(file) = present.attr else {
            return Ok(Verdict::Keep(Outcome::Nothing));
        };
        // A user has restored a file that has no record in a directory's copy, and it may outlive its object.
        let is_recorded = present.record.is_some_and(|record| record.describes(&file));
        if tag.is_none() || file.nlink > 1 || (!is_recorded && self.copied_from(entry.parent).await?.is_some()) {
            return Ok(Verdict::Keep(Outcome::Conflict));
        }

        // The object may be newer than the listing, and another import may have made its file.
        match self.ask_source(&key).await {
            Ok(Some(_)) => Ok(Verdict::Keep(Outcome::Nothing)),
            Ok(None) => Ok(Verdict::Delete(Box::new(file), folder)),
            Err(error) => {
                let reason = format!("the source does not say whether its object is gone: {error}");
                Ok(Verdict::Keep(Outcome::Failed(reason)))
            }
        }
    }

    async fn carry_out(&self, entry: &Entry, verdict: FsResult<Verdict>) -> FsResult<Outcome> {
        match verdict? {
            Verdict::Keep(outcome) => Ok(outcome),
            Verdict::Delete(file, _) if self.is_dry_run() => self.predict_deletion(entry.parent, &file).await,
            Verdict::Delete(file, folder) => self.delete(entry, &file, folder).await,
        }
    }

    async fn predict_deletion(&self, parent: NodeRef, file: &Attr) -> FsResult<Outcome> {
        let writes = self.client.fs().writes();
        let own = writes.inode_policy(file.node()).await?;
        if writes.inode_policy(parent).await?.covers(&own) {
            Ok(Outcome::Changed(Action::Delete, 0))
        } else {
            Ok(Outcome::OwnPolicy)
        }
    }

    async fn delete(&self, entry: &Entry, file: &Attr, folder: FolderId) -> FsResult<Outcome> {
        let parent = self.client.fs().attrs().attr(entry.parent).await?;
        let place = ImportedName {
            parent: &parent,
            folder,
            name: &entry.name(),
            old: Some(file),
        };
        match self.client.fs().writes().remove_import(place).await {
            Err(Errno::ESTALE | Errno::EISDIR | Errno::EBUSY) => Ok(Outcome::Conflict),
            Err(Errno::EPERM) => Ok(Outcome::OwnPolicy),
            removed => removed.map(|()| Outcome::Changed(Action::Delete, 0)),
        }
    }

    /// True if a later import would make the directory again just as it is. Any other must stay, or its next files
    /// would lack the permissions, the data policy or the placement that it was given.
    async fn is_plain(&self, entry: &Entry) -> FsResult<bool> {
        let fs = self.client.fs();
        let parent = fs.attrs().attr(entry.parent).await?;
        let own = fs.names().lookup(entry.parent, &entry.name()).await?;

        let new = self.new_entry(NewNode::Directory { placement: None }, Stored::default());
        Ok((own.mode, own.uid, own.gid) == (new.masked(), new.uid, new.gid)
            && own.placement == parent.placement
            && fs.attrs().xattr_names(own.node()).await?.is_empty()
            && fs.writes().inode_policy(own.node()).await? == fs.writes().inode_policy(entry.parent).await?)
    }

    async fn remove_if_empty(&self, directory: &Entry) -> FsResult<()> {
        if !self.is_plain(directory).await? {
            return Ok(());
        }
        // The record goes first. If it outlived the directory, it would keep the folder's next objects away.
        self.forget(directory, self.prepared.folder_above(&self.key_of(directory)))
            .await?;
        // The argument `true` makes this an rmdir, which fails unless the directory is empty.
        self.client
            .fs()
            .names()
            .remove(directory.parent, &directory.name(), true)
            .await
    }
}

/// The entries of one part that the source has not listed.
fn unlisted(listed: &ListedPaths, entries: &Spill, part: usize) -> Result<Vec<Entry>> {
    let hashes = HashSet::<u128>::from_iter(listed.hashes.records::<u128>(part)?);
    let mut found: Vec<Entry> = entries.records(part)?;
    found.retain(|entry| !hashes.contains(&xxh3_128(&entry.path)));
    Ok(found)
}
