//! Converts between the blob types of `metadata` and `datastore`, which do not know each other.

use datastore::{BlobRef, Region};
use metadata::wire::copies::StoredBlob;
use metadata::wire::types::BlobId;

/// A blob of the metadata, as buckets name it.
pub fn object_id(blob: BlobId) -> datastore::BlobId {
    datastore::BlobId::new(Region(blob.origin), blob.writer, blob.sequence)
}

/// The reverse of [`object_id`].
pub fn blob_id(id: datastore::BlobId) -> BlobId {
    BlobId { origin: id.origin.0, writer: id.writer, sequence: id.sequence }
}

/// A blob of the metadata, as buckets verify it.
pub fn blob_ref(blob: StoredBlob) -> BlobRef {
    BlobRef { id: object_id(blob.id), len_bytes: blob.len, crc32c: blob.crc32c }
}
