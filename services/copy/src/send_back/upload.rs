//! Decides what one file does to its object in an imported folder, and uploads it under a condition.
//!
//! Google checks no condition when it completes an upload in parts. So a file goes there in a single request, for which
//! it must fit into memory.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use datastore::{ListedSourceObject, PutCondition};
use fs_client::FileKind;
use fs_client::fs::Recorded;
use metadata::wire::imports::ImportRecord;
use metadata::wire::types::{SourceObject, Tag};
use tokio::sync::OwnedSemaphorePermit;

use super::Outgoing;
use super::folder::Folder;
use crate::file::pour;
use crate::state::{Action, State, split};
use crate::tree::bucket::{self, NewObject};
use crate::tree::{Kind, PIECE_BYTES, Writer, volume};

const WAYS_OUT: &str = "rename the file to keep both, or delete the object to send this one";

/// A file on its way into an imported folder.
pub struct Upload {
    folder: Arc<Folder>,
    file: Outgoing,
    record: Option<ImportRecord>,
}

/// An upload that waits until nothing needs the object that it replaces.
pub struct Overwrite {
    pub upload: Upload,
    /// The object's tag, which stands for the recorded bytes.
    pub present: Tag,
}

/// How a file and its object are related.
pub enum Verdict {
    /// There is no object.
    Create,
    /// Only the file has changed.
    Overwrite { present: Tag },
    /// They have the same bytes, which no record says yet.
    Equal { tag: Option<Tag> },
    /// The file is an unchanged import of the object, which its owner has deleted.
    Deleted,
    /// The file is an unchanged import of another version of the object.
    Superseded,
    /// The object has bytes that the file does not stem from.
    Conflict,
}

impl Upload {
    pub fn new(folder: Arc<Folder>, mut file: Outgoing, recorded: Recorded) -> Upload {
        // An import may have replaced the file since it was listed. Beside the new record, the old file would look like
        // a change that was made here, and would overwrite the newer object.
        let mut record = None;
        if let Some(attr) = recorded.attr.filter(|attr| attr.kind == FileKind::File) {
            file.entry = volume::entry(file.entry.name, attr);
            // The record of a former subdirectory has the default tag.
            record = recorded.record.filter(|record| record.tag != Tag::default());
        }
        Upload { folder, file, record }
    }

    /// The object's key. A name that is not UTF-8 fails in `examine`.
    pub fn key(&self) -> String {
        self.folder.prefix.clone() + &String::from_utf8_lossy(&split(&self.file.path).1)
    }

    pub fn recorded_tag(&self) -> Option<&Tag> {
        self.record.as_ref().map(|record| &record.tag)
    }

    /// Returns true if the record shows that there is nothing to send, and then counts the file in the report.
    pub fn count_if_unchanged_here(&self, state: &State) -> bool {
        let (Some(record), Some(attr)) = (&self.record, self.file.entry.in_volume()) else {
            return false;
        };
        let is_restored = self.file.object.is_none() && self.folder.imported.is_adopted;
        if !record.describes(attr) || is_restored {
            return false;
        }
        let mut report = state.report.lock();
        if self
            .file
            .object
            .as_ref()
            .is_some_and(|object| bucket::may_have_tag(object, &record.tag))
        {
            report.unchanged += 1;
        } else {
            report.outdated += 1;
        }
        true
    }

    fn is_sent_whole(&self) -> bool {
        self.folder.target.url.starts_with("gs://")
    }

    /// Waits until there is memory for the upload.
    pub async fn turn(&self, state: &State) -> io::Result<OwnedSemaphorePermit> {
        if self.is_sent_whole() {
            state.turn_for_whole(self.file.entry.size).await
        } else {
            state.turn(self.file.entry.size).await
        }
    }

    /// Compares the file with its object.
    pub async fn examine(&self, state: &State) -> io::Result<Verdict> {
        bucket::text_of(&self.file.path)?;
        let shown = self.shown_version().await?;
        let mut present = None;
        if self.file.object.is_some() {
            // A listing has neither metadata nor content ids.
            present = self.folder.target.bucket.present(&self.key()).await?;
        }
        let Some(object) = present else {
            let imported = &self.folder.imported;
            if shown.is_some() && imported.is_certain && !imported.is_adopted {
                return Ok(Verdict::Deleted);
            }
            return Ok(Verdict::Create);
        };
        if self.is_origin_of(&object) || shown.as_ref().is_some_and(|shown| object.has_bytes_of(shown)) {
            return Ok(Verdict::Equal { tag: object.tag });
        }
        // A restore brings an old import back beside the new record, where it would pass for an edit.
        if let Some(present) = object.tag.clone()
            && shown.is_none()
            && self
                .recorded_tag()
                .is_some_and(|recorded| present.has_same_bytes(recorded))
        {
            return Ok(Verdict::Overwrite { present });
        }
        if self.has_bytes_of(state, &object).await? {
            return Ok(Verdict::Equal { tag: object.tag });
        }
        if shown.is_some() {
            return Ok(Verdict::Superseded);
        }
        Ok(Verdict::Conflict)
    }

    /// True if a copy has uploaded this very version of the file as the object.
    fn is_origin_of(&self, object: &ListedSourceObject) -> bool {
        let metadata = object.metadata.as_ref();
        object.size == self.file.entry.size
            && metadata.is_some_and(|metadata| bucket::names_version(metadata, &self.file.entry))
    }

    /// The version of its object that the file is an unchanged import of, as it is in a clone or a snapshot.
    async fn shown_version(&self) -> io::Result<Option<SourceObject>> {
        let (Some(client), Some(attr)) = (&self.folder.target.client, self.file.entry.in_volume()) else {
            return Ok(None);
        };
        let imported = client.fs().writes().imported_object(attr).await?;
        Ok(imported.filter(|imported| self.folder.has_at(&self.key(), imported)))
    }

    /// Reads the file and the object up to their first difference.
    async fn has_bytes_of(&self, state: &State, object: &ListedSourceObject) -> io::Result<bool> {
        if object.size != self.file.entry.size {
            return Ok(false);
        }
        let file = self.folder.from.open(&self.file.entry).await?;
        if file.entry.size != object.size {
            return Ok(false);
        }
        let etag = object.tag.as_ref().map(|tag| format!("\"{}\"", tag.etag()));
        for start in (0..object.size).step_by(PIECE_BYTES as usize) {
            state.check_running()?;
            let range = start..object.size.min(start + PIECE_BYTES);
            let there = self.folder.target.bucket.read(&object.key, etag.clone(), range.clone());
            match tokio::try_join!(file.reader.read(range), there) {
                Ok((here, there)) if here == there.bytes => {}
                // One of the two has just changed.
                Err(error) if error.kind() != ErrorKind::StaleNetworkFileHandle => return Err(error),
                Ok(_) | Err(_) => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Records that the file equals the object with this tag, and counts it as unchanged.
    pub async fn settle(&self, state: &State, tag: Option<Tag>) -> io::Result<()> {
        if !state.options.dry_run {
            self.record(tag).await?;
        }
        state.report.lock().unchanged += 1;
        Ok(())
    }

    async fn record(&self, tag: Option<Tag>) -> io::Result<()> {
        self.folder
            .record(&self.file.entry.name, self.file.entry.in_volume(), tag)
            .await
    }

    /// Uploads and records the file, except in a dry run, and counts it in the report.
    pub async fn put(&mut self, state: &State, condition: PutCondition) -> io::Result<()> {
        self.check_size(state)?;
        if !state.options.dry_run {
            state.expect_bytes(self.file.entry.size);
            let tag = match self.put_present_version(state, &condition).await {
                Ok(Some(tag)) => Some(tag),
                Ok(None) => self.own_object().await?.and_then(|object| object.tag),
                // The request may have been repeated after a lost answer, or another copy has sent the same file.
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                    self.own_object().await?.ok_or_else(|| self.conflict(state))?.tag
                }
                Err(error) => return Err(error),
            };
            state.note_written(&self.file.path);
            self.record(tag).await?;
        }
        state.did(Action::Copy, &self.file.path);
        let mut report = state.report.lock();
        report.bytes = report.bytes.saturating_add(self.file.entry.size);
        Ok(())
    }

    fn check_size(&self, state: &State) -> io::Result<()> {
        if !self.is_sent_whole() || state.can_hold_whole(self.file.entry.size) {
            return Ok(());
        }
        Err(io::Error::new(
            ErrorKind::FileTooLarge,
            "Google cannot protect an imported folder from an upload in parts, so the file must fit into half of \
             --memory: raise that, or copy it to a folder that is not imported",
        ))
    }

    /// The object, if it was uploaded from this version of the file.
    async fn own_object(&self) -> io::Result<Option<ListedSourceObject>> {
        let present = self.folder.target.bucket.present(&self.key()).await?;
        Ok(present.filter(|object| self.is_origin_of(object)))
    }

    /// Tries once more if the file changes while it is read. The entry is then the version that was sent.
    async fn put_present_version(&mut self, state: &State, condition: &PutCondition) -> io::Result<Option<Tag>> {
        for _ in 0..2 {
            match self.put_once(state, condition).await {
                Err(error) if error.kind() == ErrorKind::StaleNetworkFileHandle => {}
                put => return put,
            }
            let now = self.folder.from.lookup(&self.file.entry.name).await?;
            self.file.entry = now.filter(|now| now.kind == Kind::File).ok_or(ErrorKind::NotFound)?;
            self.check_size(state)?;
        }
        Err(io::Error::other(
            "the file keeps changing while it is read: copy it later",
        ))
    }

    async fn put_once(&self, state: &State, condition: &PutCondition) -> io::Result<Option<Tag>> {
        let source = self.folder.from.open(&self.file.entry).await?;
        let bucket = &self.folder.target.bucket;
        let mut object = NewObject::new(bucket, &self.key(), &source, condition.clone())?;
        if self.is_sent_whole() {
            object.forbid_parts();
        }
        if let Err(error) = pour(state, &source, &mut object).await {
            object.abort().await;
            return Err(error);
        }
        Ok(object.into_tag())
    }

    /// Counts a conflict, and returns its description.
    pub fn conflict(&self, state: &State) -> io::Error {
        state.report.lock().conflicts += 1;
        let source = &self.folder.imported.source;
        let problem = match self.folder.reason_to_only_create() {
            Some(reason) => format!("its object differs, and is in a folder that source {source} imports; {reason}"),
            None if self.record.is_some() => format!("it has changed both here and in the bucket: {WAYS_OUT}"),
            None => format!("the bucket has another object of this name: {WAYS_OUT}"),
        };
        io::Error::new(ErrorKind::AlreadyExists, format!("conflict: {problem}"))
    }

    /// Records an error as a failure of the file.
    pub async fn check(&self, state: &State, result: io::Result<()>) {
        state
            .check_entry(&self.file.path, (&self.folder.from, &self.file.entry), result)
            .await;
    }
}

/// Counts the conflict of [`Verdict::Superseded`], and returns its description.
pub fn superseded(state: &State) -> io::Error {
    state.report.lock().conflicts += 1;
    io::Error::new(
        ErrorKind::AlreadyExists,
        "conflict: it is an import of an earlier version of its object: rename the file to keep both, or remove it and \
         run `globalfs import --bring-back`",
    )
}
