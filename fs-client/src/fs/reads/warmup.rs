//! Loads a file's blobs into the cache ahead of its readers, looks for them there, or removes them.

use std::collections::BTreeMap;

use client_core::content::Source;
use datastore::{BlobRef, Warm};
use futures::StreamExt;
use metadata::wire::types::{FILE_BYTES_MAX, NodeRef};

use super::Reads;
use crate::Warmed;
use crate::errno::Errno;
use crate::fs::FsResult;

/// One call ends after this many blobs, so that its caller can show progress.
const STEP_BLOBS: usize = 32;
const BLOBS_AT_ONCE: usize = 8;

impl Reads<'_> {
    /// Applies `action` to the next blobs of a file from `offset` on. The result says where to continue.
    pub async fn warm(self, node: NodeRef, action: Warm, offset: u64) -> FsResult<Warmed> {
        let store = &self.fs.blobs.as_ref().ok_or(Errno::EIO)?.store;
        // Reading ahead would load what is only to be looked for, or evicted.
        let map = self.fetch_map(node, offset.min(FILE_BYTES_MAX), FILE_BYTES_MAX).await?;
        let mut next = map.known_to().min(map.attr.size).max(offset);
        let mut blobs: BTreeMap<BlobRef, u64> = BTreeMap::new();
        for piece in map.pieces(offset, next) {
            if blobs.len() == STEP_BLOBS {
                next = piece.offset;
                break;
            }
            if let Source::Blob(range) = &piece.source {
                *blobs.entry(range.blob.clone()).or_default() += piece.len;
            }
        }
        let mut warmed = Warmed {
            next: (offset < next && next < map.attr.size).then_some(next),
            ..Warmed::default()
        };
        let warm = |(blob, bytes): (BlobRef, u64)| async move { (store.warm(&blob, action).await, bytes) };
        let mut all = futures::stream::iter(blobs).map(warm).buffer_unordered(BLOBS_AT_ONCE);
        while let Some((is_cached, bytes)) = all.next().await {
            warmed.bytes += bytes;
            match is_cached {
                Ok(is_cached) => warmed.cached += if is_cached { bytes } else { 0 },
                Err(problem) => warmed.problem = Some(problem),
            }
        }
        Ok(warmed)
    }
}
