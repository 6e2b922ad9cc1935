//! Two things that the S3 gateway and bulk copies need: giving a name to a complete file in one conditional step
//! (`Publish`), and listing a directory in the order of its names.
//!
//! An xattr that describes a file's content, such as a checksum, is *stamped*: its value begins with the file's
//! identity and data version. Any later write thus outdates the value, although the writer knows nothing of the xattr.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::wire::imports::{Imported, ImportedContent};
use crate::wire::op::{Change, SetAttr};
use crate::wire::types::{Attr, Dirent, NodeRef};

/// A page of [`SortedEntry`] ends when its xattrs have reached this size.
pub const PAGE_XATTR_BYTES: usize = 512 << 10;

/// The stamped xattr with what S3 knows of a file beyond its attributes, as JSON.
pub const OBJECT_XATTR: Bytes = Bytes::from_static(b"user.s3.object");

/// The stamped xattr by which imports below level 9 marked an empty file. Its value is the source's name, a slash, and
/// the key.
pub const EMPTY_IMPORT_XATTR: Bytes = Bytes::from_static(b"user.globalfs.imported");

/// The most that [`stamp`] adds to a value.
pub(crate) const STAMP_BYTES_MAX: usize = 55;

/// Replaces the target of a name in one step, if that is still what the client expects.
///
/// The outcome is `Renamed` if the name gets a file, and otherwise `Removed`. It is `Stale` if the name has another
/// target, and `Busy` if the target has other content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Publish {
    /// The directory.
    pub parent: NodeRef,
    /// The name.
    pub name: Bytes,
    /// `None` if the name must be free.
    pub replaced: Option<Replaced>,
    /// `None` only removes the name.
    pub file: Option<Published>,
}

/// The expected target of a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replaced {
    /// Not a directory.
    pub node: NodeRef,
    /// Its [`Attr::data_version`], if that matters.
    pub data_version: Option<u64>,
    /// The client holds it open.
    pub keep_open: bool,
}

/// The file that gets the name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Published {
    /// A file from [`crate::wire::op::FsOp::CreateNameless`].
    Nameless(NodeRef),
    /// A new file in the directory's group. A replaced file must live in that group too: whether a blob may be referred
    /// to depends on rows outside the update's footprint (its declared keys), so several groups could not agree on it.
    New(Box<NewContent>),
    /// What an import makes of an object.
    Imported(Box<Imported>),
}

impl Published {
    /// True if the update can only execute within the directory's group.
    #[must_use]
    pub fn needs_one_group(&self) -> bool {
        !matches!(self, Published::Nameless(_))
    }
}

/// All that a new file consists of.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewContent {
    /// Permission bits.
    pub mode: u16,
    /// Permission bits to clear, unless the directory has a default ACL.
    pub umask: u16,
    /// Owner.
    pub uid: u32,
    /// Owning group, unless the parent's set-group-id bit says otherwise.
    pub gid: u32,
    /// As in [`crate::wire::op::FsOp::Write`].
    pub changes: Vec<Change>,
    /// Set after the content.
    pub attributes: FinalAttributes,
}

/// The attributes that a file gets when its content is complete.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinalAttributes {
    /// Applied first, because a change of owner drops capabilities.
    pub set: SetAttr,
    /// Names and values.
    pub xattrs: Vec<(Bytes, Bytes)>,
    /// A further xattr, which is stored behind the file's [`stamp`].
    pub stamped: Option<(Bytes, Bytes)>,
}

impl FinalAttributes {
    /// All xattrs as they are stored, for a file whose content is complete.
    #[must_use]
    pub fn xattrs_of(&self, file: &Attr) -> Vec<(Bytes, Bytes)> {
        let stamped = self
            .stamped
            .iter()
            .map(|(name, value)| (name.clone(), stamp(file, value)));
        self.xattrs.iter().cloned().chain(stamped).collect()
    }
}

impl Publish {
    /// The existing inodes other than the directory.
    pub fn nodes(&self) -> impl Iterator<Item = NodeRef> {
        self.nameless()
            .into_iter()
            .chain(self.replaced.map(|replaced| replaced.node))
    }

    /// The existing nameless file that gets its first name, if the update publishes such a file.
    #[must_use]
    pub fn nameless(&self) -> Option<NodeRef> {
        match (&self.file, self.imported_content()) {
            (Some(Published::Nameless(node)), _) | (_, Some(ImportedContent::Nameless(node))) => Some(*node),
            _ => None,
        }
    }

    /// The file or link that the update creates, if it creates one.
    #[must_use]
    pub fn new_content(&self) -> Option<&NewContent> {
        match (&self.file, self.imported_content()) {
            (Some(Published::New(content)), _) => Some(content),
            (_, Some(ImportedContent::File(content) | ImportedContent::Symlink { content, .. })) => Some(content),
            _ => None,
        }
    }

    /// `Some` for the update of an import.
    #[must_use]
    pub fn imported(&self) -> Option<&Imported> {
        match &self.file {
            Some(Published::Imported(imported)) => Some(imported),
            _ => None,
        }
    }

    fn imported_content(&self) -> Option<&ImportedContent> {
        self.imported().map(|imported| &imported.content)
    }

    /// True if the name stands for nothing afterwards.
    #[must_use]
    pub fn only_removes(&self) -> bool {
        self.nameless().is_none() && self.new_content().is_none()
    }
}

/// How a stamped value relates to the file that has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stamp {
    /// It was written for the present content.
    Current,
    /// The content has changed since.
    Outdated,
    /// It was written for another file, and copied from there.
    Copied,
}

/// Puts the file's identity and version before a value that describes its content, such as a checksum.
#[must_use]
pub fn stamp(file: &Attr, value: &[u8]) -> Bytes {
    [format!("{} {} ", identity(file), file.data_version).as_bytes(), value]
        .concat()
        .into()
}

/// The inverse of [`stamp`].
#[must_use]
pub fn unstamp<'a>(file: &Attr, stored: &'a [u8]) -> Option<(Stamp, &'a [u8])> {
    let mut fields = stored.splitn(3, |byte| *byte == b' ');
    let (owner, version, value) = (fields.next()?, fields.next()?, fields.next()?);
    let stamp = match (
        owner == identity(file).as_bytes(),
        version == file.data_version.to_string().as_bytes(),
    ) {
        (true, true) => Stamp::Current,
        (true, false) => Stamp::Outdated,
        (false, _) => Stamp::Copied,
    };
    Some((stamp, value))
}

/// Identifies a file by its inode number and time of birth. The number alone would not do, because another cluster, or
/// a restored one, has the same inode numbers.
fn identity(file: &Attr) -> String {
    format!("{:x}.{:x}", file.ino.0, file.btime.0)
}

/// Asks for a page of a directory in the order of its names. The default asks for the first page, with no limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageRequest {
    /// Only names that begin with this.
    pub prefix: Bytes,
    /// Only names that are not less than this.
    pub from: Bytes,
    /// Most entries to return.
    pub limit: u32,
    /// The name of an xattr to return with each inode; may be empty.
    pub xattr: Bytes,
}

impl Default for PageRequest {
    fn default() -> Self {
        PageRequest {
            prefix: Bytes::new(),
            from: Bytes::new(),
            limit: u32::MAX,
            xattr: Bytes::new(),
        }
    }
}

/// One entry of the page that a `PageRequest` asks for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SortedEntry {
    /// The name.
    pub name: Bytes,
    /// The name's target.
    pub dirent: Dirent,
    /// The inode, if it is at home here.
    pub attr: Option<Box<Attr>>,
    /// The value of the xattr that was asked for. Means nothing without `attr`.
    pub xattr: Option<Bytes>,
}
