//! Compares objects of the *source*, the bucket that is imported, with the files of their names, and creates or
//! replaces those. A file that was made or changed in the volume is never replaced: it is a *conflict*.
//!
//! A name's [record](metadata::wire::imports) says which version of its object a file equals. A clone, a restored file
//! and one from before there were records have none that fits. Then the file's extents tell, and it gets one.

use std::time::{Instant, UNIX_EPOCH};

use bytes::Bytes;
use datastore::ListedSourceObject;
use fs_client::fs::{FsResult, ImportedFile, ImportedName, NewEntry, Recorded};
use fs_client::{Attr, Errno, FileKind};
use futures::future::join_all;
use metadata::wire::imports::{FolderId, ImportRecord, RecordKey};
use metadata::wire::op::{NewNode, SetAttr, SetTime};
use metadata::wire::publish::{EMPTY_IMPORT_XATTR, Stamp, unstamp};
use metadata::wire::types::{NodeRef, SYMLINK_BYTES_MAX, SourceObject, Tag};

use super::directories::Directory;
use super::keys::Placed;
use super::pass::Pass;
use super::report::{Action, Outcome};
use super::stored::Stored;

/// A name that changes this often during its import counts as a conflict.
const ATTEMPTS_MAX: usize = 3;

/// An object's tag. All empty objects have the same bytes, so they share one if their server gives them none.
pub(super) fn tag_of(object: &ListedSourceObject) -> Tag {
    object.tag.clone().unwrap_or_else(empty_tag)
}

fn record_key(place: ImportedName<'_>) -> RecordKey {
    RecordKey {
        dir: place.parent.ino,
        folder: place.folder,
        name: place.name.clone(),
    }
}

fn empty_tag() -> Tag {
    Tag::new("empty", None).unwrap_or_default()
}

/// Whether an object has the bytes of a file, which equals the version with this tag.
fn has_bytes_of(object: &ListedSourceObject, file: &Attr, tag: &Tag) -> bool {
    object.size == file.size && (object.size == 0 || object.has_tag(tag))
}

impl Pass<'_> {
    /// Brings the files of a batch up to date. Returns the outcomes in its order.
    pub(super) async fn import_batch(
        &self,
        directory: FsResult<Directory>,
        batch: &[Placed],
    ) -> Vec<FsResult<Outcome>> {
        let folder = self.prepared.folder_of(&batch[0]);
        let names = Vec::from_iter(
            batch
                .iter()
                .map(|placed| Bytes::copy_from_slice(placed.name().as_bytes())),
        );
        let looked_up = match &directory {
            Ok(Directory::Old(parent)) if !batch[0].is_marker() => {
                self.client.fs().names().recorded(parent.node(), folder, &names).await
            }
            Ok(_) => Ok(vec![Recorded::default(); batch.len()]),
            Err(errno) => Err(*errno),
        };
        let (Ok(directory), Ok(all_present)) = (&directory, &looked_up) else {
            let errno = looked_up.err().unwrap_or(Errno::EIO);
            return batch.iter().map(|_| Err(errno)).collect();
        };

        let imports = (0..batch.len()).map(async |index| {
            let placed = &batch[index];
            match directory {
                Directory::Blocked(path) => Ok(Outcome::FileInTheWay(path.clone())),
                Directory::Unknown(reason) => Ok(Outcome::Failed(reason.clone())),
                _ if placed.is_marker() => Ok(Outcome::Nothing),
                Directory::Away => Ok(Outcome::LeftAway),
                Directory::Missing => Ok(Outcome::Changed(Action::Create, placed.object.size)),
                Directory::Old(parent) | Directory::New(parent) => {
                    let place = ImportedName {
                        parent,
                        folder,
                        name: &names[index],
                        old: None,
                    };
                    self.import_object(place, placed, all_present[index].clone()).await
                }
            }
        });
        join_all(imports).await
    }

    async fn import_object(
        &self,
        place: ImportedName<'_>,
        placed: &Placed,
        mut present: Recorded,
    ) -> FsResult<Outcome> {
        for _ in 0..ATTEMPTS_MAX {
            let outcome = match &present.attr {
                None if present.record.is_some() && !self.brings_back => return Ok(Outcome::LeftAway),
                None => self.create(place, placed).await,
                Some(old) => {
                    Box::pin(self.replace(
                        ImportedName {
                            old: Some(old),
                            ..place
                        },
                        placed,
                        &present,
                    ))
                    .await
                }
            };
            match outcome {
                // The name is no longer as it was read.
                Err(Errno::EEXIST | Errno::EISDIR | Errno::ESTALE | Errno::EBUSY) => {}
                outcome => return outcome,
            }
            present = Box::pin(self.recorded(place.parent.node(), place.folder, place.name)).await?;
        }
        Ok(Outcome::Conflict)
    }

    async fn create(&self, place: ImportedName<'_>, placed: &Placed) -> FsResult<Outcome> {
        let key = record_key(place);
        if !self.brings_back && Box::pin(self.was_removed_in_original(place.parent, &key, &placed.object)).await? {
            return Ok(Outcome::LeftAway);
        }
        if self.is_dry_run() {
            return Ok(Outcome::Changed(Action::Create, placed.object.size));
        }
        if !self.prepared.options.reads_metadata {
            return self.publish(place, placed, &placed.object).await;
        }
        let object = match Box::pin(self.with_metadata(&placed.object)).await {
            Ok(Some(object)) => object,
            Ok(None) => return Ok(Outcome::Nothing),
            Err(reason) => return Ok(Outcome::Failed(reason)),
        };
        if !self.stored_in(&object).is_directory {
            return self.publish(place, placed, &object).await;
        }
        let above = Directory::Old(place.parent.clone());
        Box::pin(self.open_child(above, &placed.path, &object, true, Instant::now())).await?;
        Ok(Outcome::Nothing)
    }

    /// Replaces a file, if it is an unchanged import of another version of the same object.
    async fn replace(&self, place: ImportedName<'_>, placed: &Placed, present: &Recorded) -> FsResult<Outcome> {
        let listed = &placed.object;
        let old = place.old.ok_or(Errno::ESTALE)?;
        if old.kind == FileKind::Directory {
            return Ok(if listed.size == 0 {
                Outcome::Nothing
            } else {
                Outcome::DirectoryInTheWay
            });
        }
        let Some(old_tag) = self
            .imported_tag(place.parent.node(), place.name, present, &listed.key)
            .await?
        else {
            let are_both_empty = old.kind == FileKind::File && old.size == 0 && listed.size == 0;
            return Ok(if are_both_empty {
                Outcome::Unchanged
            } else {
                Outcome::Conflict
            });
        };
        if has_bytes_of(listed, old, &old_tag) {
            if !present.record.as_ref().is_some_and(|record| record.describes(old)) {
                self.record(place, old, old_tag).await?;
            }
            return Ok(Outcome::Unchanged);
        }
        // The other names would keep the old version.
        if old.nlink > 1 {
            return Ok(Outcome::Conflict);
        }
        if self.is_dry_run() {
            return Ok(Outcome::Changed(Action::Replace, listed.size));
        }

        // The listing may be older than the file, which another import may have made from a newer object. So ask the
        // source again. The file was read before this request, and is replaced only if it is still the same.
        match self.present(listed).await {
            Ok(Some(newest)) if has_bytes_of(&newest, old, &old_tag) => Ok(Outcome::Unchanged),
            Ok(Some(newest)) => self.publish(place, placed, &newest).await,
            Ok(None) => Ok(Outcome::Nothing),
            Err(error) => Ok(Outcome::Failed(format!(
                "the source does not say whether its object has changed: {error}"
            ))),
        }
    }

    async fn record(&self, place: ImportedName<'_>, file: &Attr, tag: Tag) -> FsResult<()> {
        if self.is_dry_run() {
            return Ok(());
        }
        let key = record_key(place);
        let record = ImportRecord::new(&self.prepared.name, tag, file);
        self.client
            .fs()
            .names()
            .record(place.parent.node(), vec![(key, record)])
            .await
    }

    /// A single name, with its record.
    pub(super) async fn recorded(&self, dir: NodeRef, folder: FolderId, name: &Bytes) -> FsResult<Recorded> {
        let mut answers = self
            .client
            .fs()
            .names()
            .recorded(dir, folder, std::slice::from_ref(name))
            .await?;
        answers.pop().ok_or(Errno::EIO)
    }

    /// The version of the object `key` that a file equals. `None` if the file was made or changed in the volume.
    pub(super) async fn imported_tag(
        &self,
        dir: NodeRef,
        name: &Bytes,
        present: &Recorded,
        key: &str,
    ) -> FsResult<Option<Tag>> {
        let Some(file) = &present.attr else { return Ok(None) };
        let source = &self.prepared.name;
        if let Some(record) = &present.record
            && record.describes(file)
            && record.source == *source
        {
            return Ok(Some(record.tag.clone()));
        }
        // A user has put a detached file here, even if it has the bytes of an earlier version.
        if file.kind != FileKind::File || file.is_detached() {
            return Ok(None);
        }

        if file.size > 0 {
            let object = self.client.fs().writes().imported_object(file).await?;
            let own = object.filter(|object| object.source == *source && object.key == key);
            return Ok(own.map(|object| object.tag));
        }
        // An empty file has no extents. One from before there were records has a mark that any write outdates.
        let named = self
            .client
            .fs()
            .names()
            .named(dir, name.clone(), &EMPTY_IMPORT_XATTR)
            .await?;
        let value = named.and_then(|named| named.xattr).unwrap_or_default();
        if unstamp(file, &value) == Some((Stamp::Current, format!("{source}/{key}").as_bytes())) {
            return Ok(Some(empty_tag()));
        }
        Ok(None)
    }

    /// The version that the source has now under a key.
    pub(super) async fn ask_source(&self, key: &str) -> std::io::Result<Option<ListedSourceObject>> {
        let _turn = self.requests_under_way.acquire().await;
        self.prepared.listing.present(key).await
    }

    /// The present version of a listed object, with its metadata.
    async fn present(&self, listed: &ListedSourceObject) -> std::io::Result<Option<ListedSourceObject>> {
        let mut newest = self.ask_source(&listed.key).await?;
        if let Some(newest) = &mut newest
            && newest.tag == listed.tag
        {
            // Only listings have fractions of seconds.
            newest.modified = listed.modified;
        }
        Ok(newest)
    }

    /// An object with its metadata, unless the user has declined those. `None` if it has gone.
    pub(super) async fn with_metadata(
        &self,
        listed: &ListedSourceObject,
    ) -> Result<Option<ListedSourceObject>, String> {
        if !self.prepared.options.reads_metadata || listed.metadata.is_some() || self.is_dry_run() {
            return Ok(Some(listed.clone()));
        }
        let present = self.present(listed).await;
        present.map_err(|error| format!("its mode is unknown ({error}): mend that, or pass --no-metadata"))
    }

    pub(super) fn stored_in(&self, object: &ListedSourceObject) -> Stored {
        match &object.metadata {
            Some(metadata) if self.prepared.options.reads_metadata => Stored::parse(metadata, object.size == 0),
            _ => Stored::default(),
        }
    }

    /// Creates the whole file of a version of the placed object.
    async fn publish(
        &self,
        place: ImportedName<'_>,
        placed: &Placed,
        object: &ListedSourceObject,
    ) -> FsResult<Outcome> {
        if place.parent.label().is_encrypted() {
            let reason = "its directory is encrypted, and the source is not: use `globalfs copy`";
            return Ok(Outcome::Failed(reason.into()));
        }
        if object.size > 0 && object.tag.is_none() {
            return Ok(Outcome::Failed(
                "its object is listed with a strong ETag, but read without one".into(),
            ));
        }
        let stored = self.stored_in(object);
        let mut node = NewNode::File;
        if stored.is_link || placed.is_rclone_link() {
            match Box::pin(self.link_target(object)).await {
                Ok(target) => node = NewNode::Symlink { target },
                Err(reason) => return Ok(Outcome::Failed(reason)),
            }
        }

        let uploaded_ns = object
            .modified
            .duration_since(UNIX_EPOCH)
            .map_or(0, |since| since.as_nanos().cast_signed());
        let file = ImportedFile {
            object: SourceObject {
                source: self.prepared.name.clone(),
                key: object.key.clone(),
                tag: tag_of(object),
                size: object.size,
            },
            origin: self.prepared.origin,
            entry: self.new_entry(node, stored),
            set: SetAttr {
                mtime: Some(SetTime::from_ns(stored.modified_ns.unwrap_or(uploaded_ns))),
                ..SetAttr::default()
            },
            is_exempt: self.prepared.options.is_exempt,
            brings_back: self.brings_back,
        };
        self.client.fs().writes().import(place, &file).await?;
        let action = if place.old.is_some() {
            Action::Replace
        } else {
            Action::Create
        };
        Ok(Outcome::Changed(action, object.size))
    }

    async fn link_target(&self, object: &ListedSourceObject) -> Result<Bytes, String> {
        let no_target =
            "the object stands for a symbolic link, but holds no path: pass --no-metadata to import it as a file";
        if object.size == 0 || object.size > SYMLINK_BYTES_MAX as u64 {
            return Err(no_target.into());
        }
        let _turn = self.requests_under_way.acquire().await;
        match self.prepared.listing.beginning(object, object.size).await {
            Ok(target) if target.contains(&0) => Err(no_target.into()),
            Ok(target) => Ok(target),
            Err(error) => Err(format!("the target of its symbolic link cannot be read: {error}")),
        }
    }

    /// The owner and the mode of a new name. The user's options come first, and then what the object has stored.
    pub(super) fn new_entry(&self, node: NewNode, stored: Stored) -> NewEntry {
        let options = &self.prepared.options;
        let is_directory = matches!(node, NewNode::Directory { .. });
        let mut entry = NewEntry {
            node,
            mode: stored.permissions.unwrap_or(if is_directory { 0o777 } else { 0o666 }),
            umask: options.umask,
            uid: options.uid,
            gid: options.gid,
        };
        if let Some(mode) = options.mode {
            // Whoever may read the files may enter their directories.
            let searching = if is_directory { (mode & 0o444) >> 2 } else { 0 };
            entry.mode = mode | searching;
            entry.umask = 0;
        }
        if options.takes_owners {
            entry.uid = stored.uid.unwrap_or(options.uid);
            entry.gid = stored.gid.unwrap_or(options.gid);
        }
        entry
    }
}
