//! What a directory remembers of the objects that were imported into it.
//!
//! An import is repeated, and must then tell a new object from one whose file a user has removed, and an unchanged file
//! from one that was changed here. So each name has a *record* of the version of the object and the version of the file
//! that were last equal. The update that imports an object also writes its record, and removing the file leaves it. A
//! record without a name therefore means that the object is to stay away. `globalfs copy` writes the record of a file
//! that it has sent back.
//!
//! Records stay behind when their directory moves to another group, because there may be millions. The new group then
//! refuses imports until a client has *gathered* them there.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::wire::publish::NewContent;
use crate::wire::types::{Attr, BlobId, BlobRef, Dirent, InodeId, NodeRef, Tag, TimeNs};

/// Most names, records or slices of one update or one answer.
pub const ITEMS_MAX: usize = 512;
/// Most keys that one [`ReadOp::Slices`](crate::wire::read::ReadOp::Slices) asks for.
pub const KEYS_MAX: usize = 16_384;

/// Stands for the folder of a bucket that a directory shows. Several folders can be imported into one directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct FolderId(pub u64);

impl FolderId {
    /// The folder of the object with this key, in a bucket such as `s3://lake`.
    #[must_use]
    pub fn above(bucket_url: &str, key: &str) -> FolderId {
        let folder = key.rsplit_once('/').map_or("", |(folder, _)| folder);
        FolderId(xxh3_64(format!("{bucket_url}/{folder}").as_bytes()))
    }
}

/// The short form of an object's key in a question. A collision only adds to the answer.
#[must_use]
pub fn hash_of_key(key: &str) -> u64 {
    xxh3_64(key.as_bytes())
}

/// What a record is about.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RecordKey {
    /// The directory.
    pub dir: InodeId,
    /// The folder that has the object.
    pub folder: FolderId,
    /// The name of the file, and the last component of the object's key.
    pub name: Bytes,
}

impl RecordKey {
    /// The key before all records of a directory.
    #[must_use]
    pub fn first_in(dir: InodeId) -> RecordKey {
        RecordKey {
            dir,
            folder: FolderId::default(),
            name: Bytes::new(),
        }
    }

    /// The key of the record that marks a clone or a restored directory. That lacks the records of its original, so the
    /// mark has the time of the original's last change: an older object without a name was removed there.
    #[must_use]
    pub fn copy_mark(dir: InodeId) -> RecordKey {
        RecordKey {
            name: Bytes::from_static(b"copy"),
            ..RecordKey::first_in(dir)
        }
    }
}

/// A version of an object, and the version of a file that had the same content. A subdirectory has the default tag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportRecord {
    /// The name of the source.
    pub source: String,
    /// The object's version.
    pub tag: Tag,
    /// The file.
    pub ino: InodeId,
    /// Its [`Attr::data_version`].
    pub data_version: u64,
    /// When a group first stored the record. Of two that were gathered, the later one counts.
    pub time: Option<TimeNs>,
}

impl ImportRecord {
    /// A new record, which says that `file` equals the object with this tag.
    #[must_use]
    pub fn new(source: &str, tag: Tag, file: &Attr) -> ImportRecord {
        ImportRecord {
            source: source.to_owned(),
            tag,
            ino: file.ino,
            data_version: file.data_version,
            time: None,
        }
    }

    /// True if the file still has the content of the recorded object.
    #[must_use]
    pub fn describes(&self, file: &Attr) -> bool {
        self.ino == file.ino && self.data_version == file.data_version
    }
}

/// What a [`Publish`](crate::wire::publish::Publish) of an import does with a name and its record. All its inodes must
/// be in the directory's group.
///
/// A replaced file passes its owner, mode, xattrs and data policy on. The outcome is `Exists` if a free name has a
/// record, `Busy` if the replaced file has other names or the records must be gathered, and `NotPermitted` for the
/// removal of a file with a data policy that its directory lacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Imported {
    /// The name of the source.
    pub source: String,
    /// The folder that has the object.
    pub folder: FolderId,
    /// The object's version.
    pub tag: Tag,
    /// A free name is taken although it has a record.
    pub brings_back: bool,
    /// What the name is to stand for.
    pub content: ImportedContent,
}

/// See [`Imported::content`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImportedContent {
    /// A new file.
    File(NewContent),
    /// A file that was filled without a name, because it has too many slices for one update.
    Nameless(NodeRef),
    /// A new symbolic link.
    Symlink {
        /// Its target.
        target: Bytes,
        /// Its owner and attributes, without changes.
        content: NewContent,
    },
    /// The object is gone, so the name and its record go too.
    Nothing,
}

/// The other updates that imports need.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImportChange {
    /// Stores records of one directory, except where the group has a later one.
    Record {
        /// The directory.
        dir: NodeRef,
        /// The records.
        records: Vec<(RecordKey, ImportRecord)>,
    },
    /// Removes records, wherever their directories are.
    Forget(Vec<RecordKey>),
    /// No other group has records of this directory any more.
    Gathered(NodeRef),
    /// The source no longer has the objects of these slices, and no bucket had a copy.
    Gone(Vec<BlobRef>),
    /// The source has the objects of these slices again.
    Returned(Vec<BlobId>),
}

impl ImportChange {
    /// The directory whose attributes may change.
    #[must_use]
    pub fn directory(&self) -> Option<NodeRef> {
        match self {
            ImportChange::Record { dir, .. } | ImportChange::Gathered(dir) => Some(*dir),
            ImportChange::Forget(_) | ImportChange::Gone(_) | ImportChange::Returned(_) => None,
        }
    }
}

/// A name in a directory, as an import needs to know it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedName {
    /// The name's target; `None` if it is free.
    pub dirent: Option<Dirent>,
    /// The inode, if it is at home here.
    pub attr: Option<Box<Attr>>,
    /// The name's record.
    pub record: Option<ImportRecord>,
}
