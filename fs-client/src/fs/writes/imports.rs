//! Makes files whose extents are [slices](metadata::wire::sources) of a source's object, and recognizes such files.
//!
//! A *source* is a bucket outside the cluster. A *slice* is a blob whose content is a range of one of its objects. A
//! file *shows* an object if it consists of that object's slices, in order. (The enum `Source` is unrelated: it says
//! where a piece of a file is stored.)
//!
//! No content is read or written. A file appears whole, like any other that is [published](super::unpublished): one
//! update creates it with its name. If it has too many slices for that, it is filled without a name, and named last.

use bytes::Bytes;
use client_core::content::Source;
use metadata::wire::imports::{FolderId, Imported, ImportedContent};
use metadata::wire::op::{Change, FsOp, NewNode, SetAttr, WriteAt};
use metadata::wire::publish::{FinalAttributes, NewContent, Published};
use metadata::wire::types::{Attr, BLOB_BYTES_MAX, BlobId, BlobRef, NodeRef, Slice, SourceObject, Tag};

use super::Writes;
use crate::errno::Errno;
use crate::fs::names::facts::Facts;
use crate::fs::names::publish::{Condition, Publication};
use crate::fs::{FsResult, NewEntry};

/// The name of an object, as its importer has found it.
#[derive(Clone, Copy, Debug)]
pub struct ImportedName<'a> {
    pub parent: &'a Attr,
    /// The folder of the bucket that `parent` shows.
    pub folder: FolderId,
    pub name: &'a Bytes,
    /// The file that has the name, and that must not change meanwhile.
    pub old: Option<&'a Attr>,
}

/// A file that is to show an object.
#[derive(Debug)]
pub struct ImportedFile {
    pub object: SourceObject,
    /// The region whose bucket is to *adopt* the slices: to store copies of them, so that the source is no longer
    /// needed.
    pub origin: u16,
    /// The mode and owner of a file that replaces none. If it is a symbolic link, it gets no slices.
    pub entry: NewEntry,
    /// Its modification time.
    pub set: SetAttr,
    /// Data policies without `sync` are to leave it alone while it is unchanged.
    pub is_exempt: bool,
    /// It may take a name that a user has removed.
    pub brings_back: bool,
}

impl Writes<'_> {
    /// Gives an object its name, durably. Fails with `EEXIST` or `ESTALE` if the name is not as it was found.
    pub async fn import(self, place: ImportedName<'_>, file: &ImportedFile) -> FsResult<()> {
        let content = NewContent {
            mode: file.entry.mode,
            umask: file.entry.umask,
            uid: file.entry.uid,
            gid: file.entry.gid,
            changes: Vec::new(),
            attributes: FinalAttributes {
                set: file.set.clone(),
                ..FinalAttributes::default()
            },
        };
        let mut outcome = Publication::NeedsNameless;
        if let NewNode::Symlink { target } = &file.entry.node {
            let target = target.clone();
            outcome = self
                .publish_imported(place, file, ImportedContent::Symlink { target, content })
                .await?;
        } else {
            if file.object.size <= self.bytes_per_update() {
                let changes = self.slices(place.parent, file, 0)?;
                outcome = self
                    .publish_imported(place, file, ImportedContent::File(NewContent { changes, ..content }))
                    .await?;
            }
            if let Publication::NeedsNameless = outcome {
                outcome = Box::pin(self.import_in_steps(place, file)).await?;
            }
        }

        let ImportedName { parent, name, .. } = place;
        if done(outcome)?.home != parent.placement {
            // The file is not in the group that its directory prescribes, so move it there. A failure is ignored,
            // because the file also works where it is.
            let _ = Box::pin(self.fs.names().move_inode(parent.node(), name, parent.placement)).await;
        }
        Ok(())
    }

    /// Removes the file of an object that is gone, with its record. Fails with `ESTALE` if it has changed, and with
    /// `EPERM` if it has a data policy of its own.
    pub async fn remove_import(self, place: ImportedName<'_>) -> FsResult<()> {
        let imported = Imported {
            source: String::new(),
            folder: place.folder,
            tag: Tag::default(),
            brings_back: false,
            content: ImportedContent::Nothing,
        };
        done(self.publish_in_one_group(place, imported).await?).map(drop)
    }

    async fn publish_imported(
        self,
        place: ImportedName<'_>,
        file: &ImportedFile,
        content: ImportedContent,
    ) -> FsResult<Publication> {
        let imported = Imported {
            source: file.object.source.clone(),
            folder: place.folder,
            tag: file.object.tag.clone(),
            brings_back: file.brings_back,
            content,
        };
        self.publish_in_one_group(place, imported).await
    }

    async fn publish_in_one_group(self, place: ImportedName<'_>, imported: Imported) -> FsResult<Publication> {
        let ImportedName { parent, name, old, .. } = place;
        let names = self.fs.names();
        // Only the directory's group can compare the old file with its record, and pass its rights on.
        if old.is_some_and(|old| old.home != parent.home) {
            Box::pin(names.move_inode(parent.node(), name, parent.home)).await?;
        }
        let condition = old.map_or(Condition::Absent, Condition::unchanged);
        names
            .publish(
                parent.node(),
                name,
                condition,
                Some(Published::Imported(Box::new(imported))),
            )
            .await
    }

    /// Fills a nameless file, and then names it.
    async fn import_in_steps(self, place: ImportedName<'_>, file: &ImportedFile) -> FsResult<Publication> {
        let nameless = self
            .fs
            .names()
            .create_nameless(place.parent.node(), &file.entry)
            .await?;
        let node = nameless.attr.node();
        let filled = async {
            for offset in (0..file.object.size).step_by(self.bytes_per_update() as usize) {
                self.write_slices(node, || self.slices(place.parent, file, offset))
                    .await?;
            }
            self.fs.attrs().send_attr(node, &file.set).await
        };
        // `ESTALE` here means that the file has gone with its session. That must not look like a failed condition.
        filled
            .await
            .map_err(|errno| if errno == Errno::ESTALE { Errno::EIO } else { errno })?;
        self.publish_imported(place, file, ImportedContent::Nameless(node))
            .await
    }

    /// Commits one update with the result of `slices`. Each attempt makes new slices, because the garbage collector may
    /// have *retired* the blob names of the previous attempt, and the group refuses retired names.
    async fn write_slices(self, node: NodeRef, slices: impl Fn() -> FsResult<Vec<Change>>) -> FsResult<()> {
        // `facts` collects the corrections from refused attempts, such as the group to which the file has moved.
        // `update` returns `None` if the operation must be built again with them.
        let mut facts = Facts::new(self.fs.timeouts.deadline);
        loop {
            let node = facts.at_home(node);
            let changes = slices()?;
            let op = FsOp::Write {
                node,
                at: WriteAt::Filling,
                changes,
                size_min: 0,
                mtime: None,
                kill_privileges: false,
            };
            if self.fs.update(op, &mut facts).await?.is_some() {
                return Ok(());
            }
        }
    }

    /// How many bytes of an object the slices of one update can cover.
    fn bytes_per_update(self) -> u64 {
        self.fs.limits.changes_max.max(1) as u64 * u64::from(BLOB_BYTES_MAX)
    }

    /// New slices from `start` on, for one update.
    fn slices(self, parent: &Attr, file: &ImportedFile, start: u64) -> FsResult<Vec<Change>> {
        let counter = &self.fs.blobs.as_ref().ok_or(Errno::EIO)?.sequence;
        let change = |offset| {
            let id = BlobId::new(
                file.origin,
                self.fs.session().0,
                BlobId::sequence_of(parent.label(), counter.issue()),
            );
            let blob = BlobRef::of_slice(
                id,
                Slice {
                    object: file.object.clone(),
                    offset,
                    is_exempt: file.is_exempt,
                },
            );
            Change::Blob {
                offset,
                len: blob.content_len().into(),
                source: blob.into(),
                fresh: true,
            }
        };
        let end = file.object.size.min(start + self.bytes_per_update());
        Ok((start..end).step_by(BLOB_BYTES_MAX as usize).map(change).collect())
    }

    /// The object that a file shows, if the file in the state `attr` consists of that one object and nothing else.
    pub async fn imported_object(self, attr: &Attr) -> FsResult<Option<SourceObject>> {
        let (mut offset, mut object) = (0, None);
        while offset < attr.size {
            // `true` bypasses the cached extent map.
            let map = self.fs.reads().map(attr.node(), offset, attr.size, true).await?;
            let end = map.known_to().min(attr.size);
            if map.attr.data_version != attr.data_version || end <= offset {
                return Ok(None);
            }

            for piece in map.pieces(offset, end) {
                let Source::Blob(range) = &piece.source else {
                    return Ok(None);
                };
                let Some(slice) = range.blob.slice() else {
                    return Ok(None);
                };
                let is_in_place = piece.offset == offset && slice.offset + u64::from(range.start) == offset;
                if !is_in_place || *object.get_or_insert_with(|| slice.object.clone()) != slice.object {
                    return Ok(None);
                }
                offset = piece.end();
            }
            // The file has a hole here.
            if offset < end {
                return Ok(None);
            }
        }
        Ok(object.filter(|object| object.size == attr.size))
    }
}

/// The file that has got or lost the name.
fn done(outcome: Publication) -> FsResult<Attr> {
    match outcome {
        Publication::Done(attr) => Ok(attr),
        Publication::Refused(errno) => Err(errno),
        // The old file has not stayed in the directory's group.
        Publication::NeedsNameless => Err(Errno::ESTALE),
    }
}
