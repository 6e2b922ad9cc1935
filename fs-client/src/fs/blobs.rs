//! The mount's access to blobs.

use std::time::Duration;

use bytes::Bytes;
use datastore::{BlobRef, BlobStore, Uploader, UploaderConfig, workers};
use metadata::wire::copies::StoredBlob;
use metadata::wire::types::{BlobId, BlobRange};
use multicast::ids::SessionId;

use super::encryption::Encoding;
use crate::blob_ids;
use crate::config::ClientConfig;
use crate::handover::{Counter, Series};

/// How often closed data are offered to a full bucket.
pub(super) const ROOM_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Reads and uploads file data.
pub(super) struct Blobs {
    pub(super) store: BlobStore,
    pub(super) uploader: Uploader,
    pub(super) sequence: Counter,
}

impl Blobs {
    pub(super) fn new(store: BlobStore, config: &ClientConfig) -> Blobs {
        let uploader = UploaderConfig {
            // The other half is for the files' write buffers.
            buffer_bytes_max: config.limits.dirty_bytes_max / 2,
            submit_deadline: config.timeouts.deadline,
            parallel_max: store.requests_max(),
        };
        let uploader = Uploader::new(store.clone(), uploader);
        Blobs { store, uploader, sequence: Counter::new(config.handover, Series::Blob) }
    }

    /// The name and the stored bytes of a new blob.
    pub(super) async fn encode(
        &self,
        writer: SessionId,
        Encoding { label, key }: &Encoding,
        content: Bytes,
    ) -> (datastore::BlobId, Bytes) {
        let sequence = BlobId::sequence_of(*label, self.sequence.issue());
        let id = datastore::BlobId::new(self.store.local(), writer.0, sequence);
        let Some(key) = key.clone() else { return (id, content) };
        (id, workers::run(content.len(), async move { key.encrypt(id, &content) }).await)
    }
}

/// Deletes blobs of this session that no update names.
pub(super) fn abandon(uploader: &Uploader, unused: &[BlobId]) {
    if !unused.is_empty() {
        uploader.abandon(&unused.iter().copied().map(blob_ids::object_id).collect::<Vec<_>>());
    }
}

pub(super) fn blob_ref(range: &BlobRange) -> BlobRef {
    blob_ids::blob_ref(StoredBlob::from(*range))
}

pub(super) fn blob_range(blob: &BlobRef) -> BlobRange {
    BlobRange { blob: blob_ids::blob_id(blob.id), blob_len: blob.len_bytes, crc32c: blob.crc32c, start: 0 }
}
