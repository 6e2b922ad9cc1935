//! Copies blobs out of a bucket that is lost or being replaced.

use cluster::config::Region;
use cluster::progress::Progress;
use datastore::BlobStore;
use futures::StreamExt;
use metadata::wire::types::{BlobId, BlobRef};

const COPIES_AT_ONCE: usize = 16;

/// After this many consecutive failures the bucket counts as gone.
const FAILURES_MAX: usize = 64;

/// Copies blobs into a region's bucket. Returns the blobs that are in that bucket now, and the first failure.
pub async fn rescue(
    store: &BlobStore,
    blobs: &[BlobRef],
    rescue_region: &Region,
    progress: &Progress,
) -> (Vec<BlobId>, Option<datastore::Error>) {
    let counter = progress.count("blobs");
    counter.set_total(blobs.len() as u64);
    let copy = |blob: &BlobRef| {
        let (id, blob) = (blob.id, blob.clone());
        async move {
            store
                .copy(&blob, datastore::Region(rescue_region.number), true)
                .await
                .map(|()| id)
        }
    };
    let mut copies = futures::stream::iter(blobs).map(copy).buffer_unordered(COPIES_AT_ONCE);
    let (mut rescued, mut failures, mut first) = (Vec::new(), 0, None);
    while let Some(copied) = copies.next().await.filter(|_| failures < FAILURES_MAX) {
        counter.advance(1);
        match copied {
            Ok(blob) => {
                rescued.push(blob);
                failures = 0;
            }
            Err(error) => {
                // A blob that is missing says nothing about the others, and costs no time.
                failures += usize::from(error.class() == datastore::ErrorClass::Retry);
                first.get_or_insert(error);
            }
        }
    }
    (rescued, first)
}
