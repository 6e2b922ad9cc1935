//! The descriptor of a blob: all that is needed to find it, to verify it, and to get its content out of it.
//!
//! A blob's *object* is what buckets and caches hold; its *content* is what files show. Length and checksum describe
//! the object, so whatever only stores or moves blobs treats all kinds alike. All other code matches on [`BlobKind`]
//! without a wildcard, so that the compiler finds each such place when a kind is added.
//!
//! A *slice* is a blob whose content is a range of an object in a *source*, an outside bucket from which files were
//! imported. An import reads no content, so it chooses a slice's checksum freely. The *trailer* is the four bytes after
//! the content that give the slice's object this checksum.
//!
//! The *label* in a blob's id names the file's *subvolume* (a directory tree with its own quota), and says whether the
//! blob is encrypted.

use std::fmt;
use std::sync::Arc;

use crate::{BlobId, Slice, TRAILER_BYTES};

/// Largest content of a blob, in bytes.
pub const CONTENT_BYTES_MAX: u32 = 4 << 20;

/// An encrypted blob consists of frames. These are the bytes of content in a full frame, and the bytes of overhead that
/// each frame adds.
pub const FRAME_BYTES: (u32, u32) = (16 << 10, 44);

/// A blob as the metadata refer to it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BlobRef {
    /// Its name.
    pub id: BlobId,
    /// The length of its object.
    pub len_bytes: u32,
    /// The CRC32C of its object.
    pub crc32c: u32,
    /// How its object holds its content.
    pub kind: BlobKind,
}

/// How a blob's object holds its content.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum BlobKind {
    /// The object is the content.
    Plain,
    /// The object consists of [frames](FRAME_BYTES), encrypted with a key of the subvolume that the id's label names.
    Encrypted,
    /// The object is the content and a [trailer](crate::trailer). It can be rebuilt from an imported object, and no
    /// bucket needs to have it.
    Slice(Arc<Slice>),
}

impl BlobRef {
    /// A blob that a client has written. It is encrypted if its subvolume is.
    #[must_use]
    pub fn new(id: BlobId, len_bytes: u32, crc32c: u32) -> BlobRef {
        let kind = if id.label().is_encrypted() {
            BlobKind::Encrypted
        } else {
            BlobKind::Plain
        };
        BlobRef {
            id,
            len_bytes,
            crc32c,
            kind,
        }
    }

    /// As [`BlobRef::new`], for this object. `None` if it has 4 GiB or more.
    #[must_use]
    pub fn of(id: BlobId, object: &[u8]) -> Option<BlobRef> {
        Some(BlobRef::new(
            id,
            u32::try_from(object.len()).ok()?,
            checksum::crc32c(object),
        ))
    }

    /// The slice that begins at `slice.offset`: as much of the rest of its object as one blob holds.
    #[must_use]
    pub fn of_slice(id: BlobId, slice: Slice) -> BlobRef {
        let rest = slice.object.size.saturating_sub(slice.offset);
        let content_len = rest.min(CONTENT_BYTES_MAX.into()) as u32;

        // Any checksum would do. This one differs between blobs, so an object under the wrong name fails its check.
        let crc32c = checksum::crc32c(id.to_string().as_bytes());
        BlobRef {
            id,
            len_bytes: content_len + TRAILER_BYTES,
            crc32c,
            kind: BlobKind::Slice(Arc::new(slice)),
        }
    }

    /// Where its content was imported from, if it is a slice.
    #[must_use]
    pub fn slice(&self) -> Option<&Slice> {
        match &self.kind {
            BlobKind::Plain | BlobKind::Encrypted => None,
            BlobKind::Slice(slice) => Some(slice),
        }
    }

    /// The descriptor for a reader that cannot or may not use sources. Such a reader finds a slice only in the
    /// cluster's buckets, and its extents never reach into the trailer.
    #[must_use]
    pub fn without_source(&self) -> BlobRef {
        BlobRef::new(self.id, self.len_bytes, self.crc32c)
    }

    /// True unless it is too long, or contradicts itself.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        match &self.kind {
            BlobKind::Plain | BlobKind::Encrypted => self.content_len() <= CONTENT_BYTES_MAX,
            BlobKind::Slice(slice) => {
                let end = slice.offset.checked_add(self.content_len().into());
                (1..=CONTENT_BYTES_MAX).contains(&self.content_len())
                    && end.is_some_and(|end| end <= slice.object.size)
                    && slice.object.is_valid()
                    && !self.id.label().is_encrypted()
            }
        }
    }

    /// Whether these bytes are the blob's object.
    #[must_use]
    pub fn matches(&self, object: &[u8]) -> bool {
        object.len() as u64 == u64::from(self.len_bytes) && checksum::crc32c(object) == self.crc32c
    }

    /// True if its content can only be read with a key.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        match self.kind {
            BlobKind::Plain | BlobKind::Slice(_) => false,
            BlobKind::Encrypted => true,
        }
    }

    /// The length of its content, in bytes.
    #[must_use]
    pub fn content_len(&self) -> u32 {
        match self.kind {
            BlobKind::Plain => self.len_bytes,
            BlobKind::Slice(_) => self.len_bytes.saturating_sub(TRAILER_BYTES),
            BlobKind::Encrypted => {
                let (content, overhead) = FRAME_BYTES;
                let full_frames = self.len_bytes / (content + overhead);
                let last_frame = self.len_bytes % (content + overhead);
                full_frames * content + last_frame.saturating_sub(overhead)
            }
        }
    }
}

impl fmt::Display for BlobRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({} bytes, crc32c {:08x})", self.id, self.len_bytes, self.crc32c)
    }
}
