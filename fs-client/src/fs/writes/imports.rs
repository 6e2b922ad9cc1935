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
use metadata::wire::op::{Change, FsOp, WriteAt, XattrCondition};
use metadata::wire::publish::{FinalAttributes, NewContent, Published};
use metadata::wire::types::{Attr, BLOB_BYTES_MAX, BlobId, BlobRef, NodeRef, Slice, SourceObject};

use super::Writes;
use crate::errno::Errno;
use crate::fs::names::facts::Facts;
use crate::fs::names::publish::{Condition, Publication};
use crate::fs::{FsResult, NewEntry};

/// A file that is to show an object.
#[derive(Debug)]
pub struct ImportedFile {
    pub object: SourceObject,
    /// The region whose bucket is to *adopt* the slices: to store copies of them, so that the source is no longer
    /// needed.
    pub origin: u16,
    /// The file's mode and owner.
    pub entry: NewEntry,
    pub attributes: FinalAttributes,
}

impl Writes<'_> {
    /// Gives an object a name in `parent`, durably, if `condition` holds.
    pub async fn import(
        self,
        (parent, name): (&Attr, &Bytes),
        condition: Condition,
        file: &ImportedFile,
    ) -> FsResult<()> {
        let names = self.fs.names();
        let mut outcome = Publication::NeedsNameless;
        if file.object.size <= self.bytes_per_update() {
            let NewEntry {
                mode, umask, uid, gid, ..
            } = file.entry;
            let changes = self.slices(parent, file, 0)?;
            let content = NewContent {
                mode,
                umask,
                uid,
                gid,
                changes,
                attributes: file.attributes.clone(),
            };
            outcome = names
                .publish(parent.node(), name, condition, Some(Published::New(Box::new(content))))
                .await?;
        }
        if let Publication::NeedsNameless = outcome {
            outcome = Box::pin(self.import_in_steps((parent, name), condition, file)).await?;
        }

        match outcome {
            Publication::Done(attr) if attr.home != parent.placement => {
                // The file is not in the group that its directory prescribes, so move it there. A failure is ignored,
                // because the file also works where it is.
                let _ = Box::pin(names.move_inode(parent.node(), name, parent.placement)).await;
                Ok(())
            }
            Publication::Done(_) => Ok(()),
            Publication::Refused(errno) => Err(errno),
            Publication::NeedsNameless => Err(Errno::EIO),
        }
    }

    /// Fills a nameless file, and then names it.
    async fn import_in_steps(
        self,
        (parent, name): (&Attr, &Bytes),
        condition: Condition,
        file: &ImportedFile,
    ) -> FsResult<Publication> {
        let nameless = self.fs.names().create_nameless(parent.node(), &file.entry).await?;
        let attrs = self.fs.attrs();
        let node = nameless.attr.node();
        let filled = async {
            for offset in (0..file.object.size).step_by(self.bytes_per_update() as usize) {
                self.write_slices(node, || self.slices(parent, file, offset)).await?;
            }
            attrs.send_attr(node, &file.attributes.set).await?;
            for (name, value) in file.attributes.xattrs_of(&*attrs.attr(node).await?) {
                attrs.set_xattr(node, name, value, XattrCondition::Any).await?;
            }
            Ok(())
        };
        // `ESTALE` here means that the file has gone with its session. That must not look like a failed condition.
        filled
            .await
            .map_err(|errno| if errno == Errno::ESTALE { Errno::EIO } else { errno })?;

        self.fs
            .names()
            .publish(parent.node(), name, condition, Some(Published::Nameless(node)))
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
                at: WriteAt::Offsets,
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
