//! With `durability=fsync`, `close` of a small leased file does not wait for its upload: the journal keeps the write
//! back until the blob is in the bucket. A program that writes one file after the other then has many uploads under
//! way.

use metadata::outcome::Outcome;

use super::Fs;
use super::blobs::{Blobs, blob_id};
use super::file::OpenFile;
use super::write_state::Delivery;
use crate::buffer::Data;
use crate::error::Result;
use crate::volume::Update;

/// A larger file would hold up every `fsync` behind it.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Enough for all concurrent requests to a bucket, and little enough for a slow line to finish during an unmount.
const UNDER_WAY_BYTES_MAX: u64 = 2 << 20;

impl Fs {
    /// True if the delivery may be committed before its upload has ended. It must be one update whose blobs nothing
    /// else names: then nothing abandons them once it is an entry.
    pub(super) fn may_close_early(&self, blobs: &Blobs, file: &OpenFile, delivery: &Delivery) -> bool {
        let bytes: u64 = delivery.segments.iter().map(|segment| segment.len).sum();
        self.journaling.as_ref().is_some_and(|journaling| journaling.holds(self.node(file.ino)))
            && delivery.segments.len() <= self.limits.changes_max
            && delivery.segments.iter().all(|segment| matches!(segment.data, Data::Frozen { .. }))
            && bytes <= FILE_BYTES_MAX
            && bytes + blobs.uploader.buffered_bytes() as u64 <= UNDER_WAY_BYTES_MAX
            // Otherwise `close` can report the bucket's error, and nothing else is lost with the file.
            && !self.is_bucket_failing()
            && !blobs.store.is_local_away()
    }

    /// Executes an update of a delivery. No group hears of it before its blobs are in the bucket.
    pub(super) async fn settle_write(&self, update: &Update, delivery: &Delivery) -> Result<Outcome> {
        let (Some(journaling), Some(blobs)) = (&self.journaling, &self.blobs) else {
            return self.volume.settle(update).await;
        };
        let mut ids: Vec<_> = delivery.blobs().into_iter().map(blob_id).collect();
        ids.retain(|id| blobs.uploader.pending(*id).is_some());
        if ids.is_empty() {
            return self.volume.settle(update).await;
        }
        let Some((outcome, position)) = journaling.append(update, true).await? else {
            self.note_bucket(blobs.uploader.flush(&ids).await)?;
            return self.volume.settle(update).await;
        };
        if outcome.is_ok() {
            let (fs, journaling, uploader) = (self.this.clone(), journaling.clone(), blobs.uploader.clone());
            tokio::spawn(async move {
                let uploaded = uploader.flush(&ids).await;
                let result = uploaded.clone().map_err(|error| error.to_string());
                if let Some(fs) = fs.upgrade() {
                    let _ = fs.note_bucket(uploaded);
                }
                journaling.handle_upload(position, &result);
                // Failed blobs would keep their room in the buffer.
                uploader.abandon(&ids);
            });
        }
        Ok(outcome)
    }
}
