//! Finds or creates the directories for the objects that `globalfs import` lists in a bucket. The *target* is the
//! directory that is imported into, and a `Pass` is one pass over the listing.
//!
//! Stores list keys in order, so the objects of one directory come together, and only the directories on the way to the
//! latest one are remembered. Each is a shared future: the listing goes on while directories are being created.
//!
//! A directory below the target has a [record](metadata::wire::imports) in its parent. If a user removes or moves it,
//! that record keeps all its objects away. A clone or a restored directory has [a mark](RecordKey::copy_mark) instead of
//! its original's records.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use datastore::ListedSourceObject;
use fs_client::fs::{CreateOutcome, FsResult, ImportedName, Recorded};
use fs_client::{Attr, Errno, FileKind};
use futures::FutureExt;
use futures::future::{LocalBoxFuture, Shared};
use metadata::wire::imports::{ImportRecord, RecordKey};
use metadata::wire::op::NewNode;
use metadata::wire::types::{InodeId, NodeRef, Tag};

use super::files::tag_of;
use super::keys::Placed;
use super::pass::Pass;
use super::stored::Stored;

/// A directory of the target.
#[derive(Clone)]
pub(super) enum Directory {
    /// It was there before this pass, and so may have entries.
    Old(Attr),
    /// This pass has created it.
    New(Attr),
    /// A dry run would have to create it.
    Missing,
    /// A user has removed or moved it, or a directory above it.
    Away,
    /// The name at this path, its own or one above it, is no directory.
    Blocked(String),
    /// Its rights, or those of a directory above it, are unknown for this reason.
    Unknown(String),
}

/// The latest answer of [`Pass::copied_from`].
pub(super) struct LatestMark {
    dir: InodeId,
    changed: Option<SystemTime>,
}

impl Default for LatestMark {
    fn default() -> LatestMark {
        LatestMark {
            dir: InodeId(0),
            changed: None,
        }
    }
}

pub(super) type PendingDirectory<'a> = Shared<LocalBoxFuture<'a, FsResult<Directory>>>;

/// The directories on the way to the latest object.
pub(super) struct Directories<'a> {
    pass: &'a Pass<'a>,
    target: PendingDirectory<'a>,
    /// The names below the target, each with its directory.
    open: Vec<(String, PendingDirectory<'a>)>,
    /// The pass must see every update that was acknowledged before this time.
    began: Instant,
}

impl<'a> Directories<'a> {
    pub(super) fn new(pass: &'a Pass<'a>) -> Self {
        let began = Instant::now();
        Directories {
            pass,
            target: pass.open_target(began).boxed_local().shared(),
            open: Vec::new(),
            began,
        }
    }

    /// The directory that has an object's file, or that the object marks.
    pub(super) fn open(&mut self, placed: &Placed) -> PendingDirectory<'a> {
        let mut parent = self.target.clone();
        let mut end = 0;
        for (depth, name) in placed.directory().split_terminator('/').enumerate() {
            end += name.len() + 1;
            if self.open.get(depth).is_none_or(|(open, _)| open != name) {
                let pass = self.pass;
                let began = self.began;
                let path = placed.path[..end - 1].to_owned();
                let is_marked = end == placed.path.len();
                let object = placed.object.clone();
                let directory = async move { pass.open_child(parent.await?, &path, &object, is_marked, began).await };
                self.open.truncate(depth);
                self.open.push((name.to_owned(), directory.boxed_local().shared()));
            }
            parent = self.open[depth].1.clone();
        }
        parent
    }
}

impl Pass<'_> {
    /// The user has named the target, so no record keeps it away.
    async fn open_target(&self, began: Instant) -> FsResult<Directory> {
        let mut directory = self.caught_up(self.prepared.nearest_directory.clone(), began).await?;
        for name in &self.prepared.missing_names {
            let (Directory::Old(parent) | Directory::New(parent)) = directory else {
                break;
            };
            directory = self.create_directory(&parent, name, Stored::default(), began).await?;
        }
        Ok(directory)
    }

    /// Finds or creates the directory at `path`. A parent that this pass has created needs no lookup first.
    /// `object` is the first one below it, or else its marker.
    pub(super) async fn open_child(
        &self,
        above: Directory,
        path: &str,
        object: &ListedSourceObject,
        is_marked: bool,
        began: Instant,
    ) -> FsResult<Directory> {
        let (Directory::Old(parent) | Directory::New(parent)) = &above else {
            return Ok(above);
        };
        let name = path.rsplit('/').next().unwrap_or(path);
        let object_key = self.prepared.key_of(path);
        let key = RecordKey {
            dir: parent.ino,
            folder: self.prepared.folder_above(&object_key),
            name: Bytes::copy_from_slice(name.as_bytes()),
        };
        let mut present = match above {
            Directory::Old(_) => self.recorded(parent.node(), key.folder, &key.name).await?,
            _ => Recorded::default(),
        };

        if let Some(file) = present.attr.as_ref().filter(|attr| attr.kind != FileKind::Directory) {
            // An empty object marks the folder of its name. If it was imported while it was alone, its file gives way.
            let is_marker = file.size == 0
                && self
                    .imported_tag(parent.node(), &key.name, &present, &object_key)
                    .await?
                    .is_some();
            if !is_marker {
                return Ok(Directory::Blocked(path.to_owned()));
            }
            if self.is_dry_run() {
                return Ok(Directory::Missing);
            }
            let place = ImportedName {
                parent,
                folder: key.folder,
                name: &key.name,
                old: Some(file),
            };
            self.client.fs().writes().remove_import(place).await?;
            present = Recorded::default();
        }

        let recorded_ino = present.record.map(|record| record.ino);
        if !self.brings_back {
            let was_removed = match &present.attr {
                // A restored directory has another inode.
                Some(attr) if recorded_ino.is_some_and(|ino| ino != attr.ino) => {
                    self.copied_from(attr.node()).await?.is_none()
                }
                Some(_) => false,
                None => recorded_ino.is_some() || self.was_removed_in_original(parent, &key, object).await?,
            };
            if was_removed {
                return Ok(Directory::Away);
            }
        }
        let marker = if is_marked { Some(object) } else { None };
        let directory = match present.attr {
            Some(attr) => self.caught_up(attr, began).await?,
            None => match self.stored_of_marker(marker).await {
                Ok(stored) => self.create_directory(parent, name, stored, began).await?,
                Err(reason) => Directory::Unknown(reason),
            },
        };

        if let Directory::Old(attr) | Directory::New(attr) = &directory
            && recorded_ino != Some(attr.ino)
            && !self.is_dry_run()
        {
            let record = ImportRecord::new(&self.prepared.name, Tag::default(), attr);
            self.client
                .fs()
                .names()
                .record(parent.node(), vec![(key, record)])
                .await?;
        }
        Ok(directory)
    }

    /// If a directory is a copy of an imported one, the time of that one's last change.
    pub(super) async fn copied_from(&self, dir: NodeRef) -> FsResult<Option<SystemTime>> {
        let key = RecordKey::copy_mark(dir.ino);
        let mark = self.recorded(dir, key.folder, &key.name).await?.record;
        let time = mark.and_then(|mark| mark.time);
        Ok(time.map(|time| UNIX_EPOCH + Duration::from_nanos(time.0.try_into().unwrap_or(0))))
    }

    /// Whether a free name without a record is in a directory's copy, whose original lacked the object already. The name
    /// then gets a record, which also keeps later versions away.
    pub(super) async fn was_removed_in_original(
        &self,
        parent: &Attr,
        key: &RecordKey,
        object: &ListedSourceObject,
    ) -> FsResult<bool> {
        if !parent.has_records() {
            return Ok(false);
        }
        let changed = self.copied_from_cached(parent.node()).await?;
        if changed.is_none_or(|changed| object.modified > changed) {
            return Ok(false);
        }
        if !self.is_dry_run() {
            let is_directory = self.prepared.place(object.clone()).name().as_bytes() != key.name;
            let tag = if is_directory { Tag::default() } else { tag_of(object) };
            // The record describes no file.
            let record = ImportRecord::new(&self.prepared.name, tag, parent);
            self.client
                .fs()
                .names()
                .record(parent.node(), vec![(key.clone(), record)])
                .await?;
        }
        Ok(true)
    }

    /// As [`Pass::copied_from`], with one request for all objects of a directory that follow each other.
    async fn copied_from_cached(&self, dir: NodeRef) -> FsResult<Option<SystemTime>> {
        let mut latest = self.latest_mark.lock().await;
        if latest.dir != dir.ino {
            latest.changed = self.copied_from(dir).await?;
            latest.dir = dir.ino;
        }
        Ok(latest.changed)
    }

    async fn stored_of_marker(&self, marker: Option<&ListedSourceObject>) -> Result<Stored, String> {
        let Some(marker) = marker else {
            return Ok(Stored::default());
        };
        let described = self.with_metadata(marker).await?;
        Ok(described.map_or_else(Stored::default, |marker| self.stored_in(&marker)))
    }

    async fn create_directory(&self, parent: &Attr, name: &str, stored: Stored, began: Instant) -> FsResult<Directory> {
        if self.is_dry_run() {
            return Ok(Directory::Missing);
        }
        let names = self.client.fs().names();
        let name = Bytes::copy_from_slice(name.as_bytes());
        let entry = self.new_entry(NewNode::Directory { placement: None }, stored);
        match names.create(parent.node(), &name, &entry).await? {
            CreateOutcome::New(attr) => Ok(Directory::New(attr)),
            // Another client has created the name meanwhile.
            CreateOutcome::Taken(_) => {
                let taken = names.lookup(parent.node(), &name).await?;
                self.caught_up(Attr::clone(&taken), began).await
            }
        }
    }

    /// Waits until this client's reads in an existing directory include all updates from before `began`. A lagging
    /// replica could otherwise hide entries. Fails if `attr` is not a directory.
    async fn caught_up(&self, attr: Attr, began: Instant) -> FsResult<Directory> {
        if attr.kind != FileKind::Directory {
            return Err(Errno::ENOTDIR);
        }
        self.client.fs().names().catch_up_with(attr.node(), began).await?;
        Ok(Directory::Old(attr))
    }
}
