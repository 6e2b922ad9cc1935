//! One interface to the three kinds of trees: local directories, foreign buckets, and the volume. It works on open
//! directories and single names, so no path and no link can lead out of a tree.
//!
//! In its methods, `original` is an entry of the source, and `copy` is the corresponding entry of the target.

mod access_list;
pub mod bucket;
pub mod local;
pub mod volume;

use std::any::Any;
use std::io::{ErrorKind, Result};
use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use datastore::Description;
use fs_client::Attr;
use metadata::wire::types::NodeRef;
use tokio::time::Instant;

/// Begins the name of a file that is about to be renamed. The next run removes those that a killed one has left.
pub const TEMPORARY_PREFIX: &str = ".globalfs-copy-";
/// The xattr that holds a file's capabilities.
pub const CAPABILITIES: &[u8] = b"security.capability";
pub const SET_ID_BITS: u16 = 0o6000;
/// Files are read in pieces of this size.
pub const PIECE_BYTES: u64 = 4 << 20;
/// The header with an object's media type.
const TYPE: &str = "content-type";
const NS_PER_SECOND: i128 = 1_000_000_000;

pub type Dir = Arc<dyn Directory>;
/// Names and values, sorted by name.
pub type Xattrs = Vec<(Bytes, Bytes)>;
/// The numbers of a device and an inode.
pub type Identity = (u64, u64);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Kind {
    File,
    #[default]
    Directory,
    Symlink,
    /// A device, pipe or socket.
    Special,
}

/// Who owns a file, and who may use it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner {
    pub uid: u32,
    pub gid: u32,
    pub mode: u16,
}

/// A name in a directory, with its attributes. The default is a directory without any.
#[derive(Clone, Debug, Default)]
pub struct Entry {
    pub name: Bytes,
    pub kind: Kind,
    pub size: u64,
    /// The modification time, in nanoseconds since 1970. For an object, the time of its upload.
    pub modified: i128,
    /// The change time (ctime), in the same unit. Unlike `modified`, no program can set it.
    pub changed: i128,
    /// `None` in a bucket.
    pub owner: Option<Owner>,
    /// `Some` only for a file with several names (hard links).
    pub shared: Option<Identity>,
    /// `Some` only in the volume.
    attr: Option<Box<Attr>>,
    /// `Some` only for an object, and only if its store has reported one.
    etag: Option<Box<str>>,
    /// For an object so new that a later version could still get the same time in seconds: when that second is surely
    /// over. The object is not read before then.
    settles: Option<Instant>,
}

impl Entry {
    /// Whether the entry is in a file system. In a bucket it has no owner or mode.
    pub fn has_posix_attributes(&self) -> bool {
        self.owner.is_some()
    }

    pub fn is_directory(&self) -> bool {
        self.kind == Kind::Directory
    }

    /// Its inode, if it is in the volume.
    pub fn in_volume(&self) -> Option<&Attr> {
        self.attr.as_deref()
    }

    pub fn is_subvolume_root(&self) -> bool {
        self.attr.as_ref().is_some_and(|attr| attr.is_subvolume_root())
    }
}

/// A file that is open for reading.
pub struct Opened {
    /// The attributes at the time of opening, which may be newer than the listing's.
    pub entry: Entry,
    pub xattrs: Xattrs,
    /// The content headers and user metadata of an object, or of a file that the S3 gateway has them for.
    pub description: Description,
    /// The byte ranges that hold data, in ascending order. The rest are holes.
    pub data: Vec<Range<u64>>,
    pub reader: Box<dyn Reader>,
}

/// An open directory, or a prefix in a bucket. Most methods with a default are for features that a bucket lacks.
#[async_trait]
pub trait Directory: Any + Send + Sync {
    async fn list(&self) -> Result<Vec<Entry>>;
    async fn lookup(&self, name: &Bytes) -> Result<Option<Entry>>;
    async fn enter(&self, entry: &Entry) -> Result<Dir>;
    async fn open(&self, entry: &Entry) -> Result<Opened>;
    /// Creates a directory, or returns the one that exists. Entries can be added to a new one, whatever the mode.
    async fn make_directory(&self, name: &Bytes, owner: Option<Owner>) -> Result<Entry>;
    /// Begins a file that will have the size and attributes of `source`.
    async fn create(&self, name: &Bytes, source: &Opened) -> Result<Box<dyn Writer>>;
    /// Removes a file or an empty directory.
    async fn remove(&self, entry: &Entry) -> Result<()>;

    /// True if the times say that `copy`, an entry of this directory, was made from the present `original`.
    fn is_as_new(&self, copy: &Entry, original: &Entry) -> bool {
        copy.modified == original.modified
    }

    /// Confirms [`Directory::is_as_new`] where a listing tells too little.
    async fn is_of_version(&self, _copy: &Entry, _original: &Entry) -> bool {
        true
    }

    /// What [`Directory::set_attributes`] would make of the `present` owner and mode.
    fn owner_for(&self, _present: Owner, original: Owner, _kind: Kind) -> Owner {
        original
    }

    /// False for an xattr that this user can neither set nor remove.
    fn can_set(&self, _name: &[u8]) -> bool {
        true
    }

    /// The directories from the volume's root down to this one. There are none in other trees.
    fn way_in_volume(&self) -> &[NodeRef] {
        &[]
    }

    /// True if GlobalFS encrypts the files here.
    fn is_encrypted(&self) -> bool {
        false
    }

    /// Lets this user change the entries of its own read-only directory. True if that has changed the mode.
    async fn make_writable(&self) -> bool {
        false
    }

    async fn xattrs(&self, _entry: &Entry) -> Result<Xattrs> {
        Ok(Xattrs::new())
    }

    /// Gives `copy` the owner, mode and modification time of `original`, and these xattrs. Removes its other portable
    /// xattrs.
    async fn set_attributes(&self, _copy: &Entry, _original: &Entry, _xattrs: Xattrs) -> Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    async fn read_link(&self, _entry: &Entry) -> Result<Bytes> {
        Err(ErrorKind::Unsupported.into())
    }

    /// Creates a symbolic link. It replaces a file of that name.
    async fn symlink(&self, _name: &Bytes, _target: Bytes, _original: &Entry) -> Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    /// Makes `name` a hard link to `existing` in `dir`, a directory of the same tree. It replaces a file of that name.
    async fn link(&self, _name: &Bytes, _dir: &dyn Directory, _existing: &Bytes) -> Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    /// Makes all changes of the tree durable.
    async fn sync(&self) -> Result<()> {
        Ok(())
    }
}

#[async_trait]
pub trait Reader: Send + Sync {
    /// Fails with [`ErrorKind::StaleNetworkFileHandle`] if the file has changed since it was opened.
    async fn read(&self, range: Range<u64>) -> Result<Bytes>;

    /// How many reads the caller should run concurrently. More than one if nothing else reads ahead.
    fn reads_at_once(&self) -> usize {
        1
    }
}

/// A file that appears when it is finished.
#[async_trait]
pub trait Writer: Send {
    /// Offsets ascend, and gaps are holes.
    async fn write(&mut self, offset: u64, bytes: Bytes) -> Result<()>;
    async fn finish(&mut self) -> Result<()>;

    /// Takes the whole content by referring to the source's blobs. False if it cannot: the caller must then write it.
    async fn share(&mut self, _source: &Opened) -> Result<bool> {
        Ok(false)
    }

    /// Cleans up after a failure, where dropping the writer is not enough.
    async fn abort(&mut self) {}
}

/// Opens the directory at `path` below `top`, one name at a time.
pub async fn descend(top: &Dir, path: &[u8]) -> Result<Dir> {
    let mut dir = top.clone();
    for name in path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()) {
        dir = dir
            .enter(
                &dir.lookup(&Bytes::copy_from_slice(name))
                    .await?
                    .ok_or(ErrorKind::NotFound)?,
            )
            .await?;
    }
    Ok(dir)
}

pub fn value_of<'a>(xattrs: &'a Xattrs, name: &[u8]) -> Option<&'a Bytes> {
    xattrs.iter().find(|(found, _)| found == name).map(|(_, value)| value)
}

/// The media type by the name's extension. The S3 gateway guesses the same for a file without a stored type.
fn type_by_name(name: &[u8]) -> Option<&'static str> {
    mime_guess::from_path(&*String::from_utf8_lossy(name)).first_raw()
}

fn temporary_name() -> Bytes {
    format!("{TEMPORARY_PREFIX}{:016x}", rand::random::<u64>()).into()
}

/// The data of a file without holes.
fn dense(size: u64) -> Vec<Range<u64>> {
    Vec::from_iter((size > 0).then_some(0..size))
}

/// The portable names in the result of listxattr(2), sorted.
fn portable_names(list: &[u8]) -> Vec<Bytes> {
    let mut names: Vec<_> = list
        .split(|byte| *byte == 0)
        .filter(|name| is_portable(name))
        .map(Bytes::copy_from_slice)
        .collect();
    names.sort();
    names
}

/// False for the xattrs that belong to one file system or machine, such as SELinux labels.
fn is_portable(name: &[u8]) -> bool {
    ["user.", "trusted.", "security.capability", "system.posix_acl_"]
        .iter()
        .any(|start| name.starts_with(start.as_bytes()))
}
