//! The mount's access to blobs.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use bytes::Bytes;
use datastore::{BlobStore, Uploader, UploaderConfig, workers};
use metadata::wire::types::BlobId;
use multicast::ids::SessionId;

use super::encryption::Encoding;
use crate::config::ClientConfig;
use crate::handover::{Counter, Series};

/// How often the upload of a closed file's data is retried while the bucket is full.
pub(super) const ROOM_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Reads and uploads file data.
pub(super) struct Blobs {
    pub(super) store: BlobStore,
    pub(super) uploader: Uploader,
    /// Numbers this session's blobs, so that no name is used twice.
    pub(super) sequence: Counter,
}

impl Blobs {
    /// `dirty_bytes` counts the bytes in the files' write buffers, which share their memory with the uploads.
    pub(super) fn new(store: BlobStore, config: &ClientConfig, dirty_bytes: Arc<AtomicUsize>) -> Blobs {
        let uploader = UploaderConfig {
            buffer_bytes_max: config.limits.dirty_bytes_max,
            unsubmitted_bytes: Some(dirty_bytes),
            submit_deadline: config.timeouts.deadline,
            parallel_max: store.requests_max(),
        };
        let uploader = Uploader::new(store.clone(), uploader);
        Blobs {
            store,
            uploader,
            sequence: Counter::new(config.handover, Series::Blob),
        }
    }

    /// Returns the name of a new blob and the bytes to store, which are encrypted if there is a `key`. The name
    /// includes `label`, the number of the file's subvolume.
    pub(super) async fn encode(
        &self,
        writer: SessionId,
        Encoding { label, key }: &Encoding,
        content: Bytes,
    ) -> (BlobId, Bytes) {
        let first_counter = BlobId::first_counter_in(self.store.bucket_generation());
        let sequence = BlobId::sequence_of(*label, self.sequence.issue_from(first_counter));
        let id = BlobId::new(self.store.local().0, writer.0, sequence);
        let Some(key) = key.clone() else { return (id, content) };
        (
            id,
            workers::run(content.len(), async move { key.encrypt(id, &content) }).await,
        )
    }
}

/// Deletes blobs of this session to which no update refers.
pub(super) fn abandon(uploader: &Uploader, unused: &[BlobId]) {
    if !unused.is_empty() {
        uploader.abandon(unused);
    }
}
