//! What the metadata and the buckets both know of a blob, an immutable part of files' contents.
//!
//! The metadata store a [`BlobRef`] for each extent, and `datastore` fetches and verifies the blob by it. Neither crate
//! knows the other, so the descriptor is defined here, once.

mod descriptor;
mod encoding;
mod guesses;
mod id;
mod label;
mod slice;
mod tag;

pub use descriptor::{BlobKind, BlobRef, CONTENT_BYTES_MAX, FRAME_BYTES};
pub use guesses::blobs_paid_by;
pub use id::{BlobId, InvalidBlobName};
pub use label::Label;
pub use slice::{Slice, SourceObject, TRAILER_BYTES, trailer};
pub use tag::Tag;
