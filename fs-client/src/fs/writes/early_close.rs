//! With `durability=fsync`, `close` of a small leased file does not wait for its upload: the journal keeps the write
//! back until the blob is in the bucket. A program that writes one file after the other then has many uploads under
//! way. If the bucket is full, the entry and its blob stay until there is room.

use std::sync::{Arc, Weak};
use std::time::Instant;

use client_core::journal::Position;
use datastore::{BlobId, Uploader};
use metadata::wire::outcome::Outcome;

use super::Writes;
use super::buffer::Data;
use super::state::Delivery;
use crate::blob_ids;
use crate::error::Result;
use crate::fs::Fs;
use crate::fs::blobs::{Blobs, ROOM_POLL_INTERVAL};
use crate::fs::file::OpenFile;
use crate::session::volume::Update;

/// A larger file would hold up every `fsync` behind it.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Enough for all concurrent requests to a bucket, and little enough for a slow line to finish during an unmount.
const UNDER_WAY_BYTES_MAX: u64 = 2 << 20;

impl Writes<'_> {
    /// True if the delivery may be committed before its upload has ended. It must be one update whose blobs nothing
    /// else names: then nothing abandons them once it is an entry.
    pub(super) fn may_close_early(self, blobs: &Blobs, file: &OpenFile, delivery: &Delivery) -> bool {
        let bytes: u64 = delivery.segments.iter().map(|segment| segment.len).sum();
        self.state.journaling.as_ref().is_some_and(|journaling| journaling.holds(self.fs.node(file.ino)))
            && delivery.segments.len() <= self.fs.limits.changes_max
            && delivery.segments.iter().all(|segment| matches!(segment.data, Data::Frozen { .. }))
            && bytes <= FILE_BYTES_MAX
            && bytes + blobs.uploader.buffered_bytes() as u64 <= UNDER_WAY_BYTES_MAX
            // An entry that waited for a far region would hold up the changes of all other files.
            && self.may_wait_for_copies(file.ino) == Some(false)
            // Otherwise `close` can report the bucket's error, and nothing else is lost with the file.
            && !self.is_bucket_failing()
            && !blobs.store.is_local_away()
            && !blobs.store.is_local_nearly_full()
    }

    /// Executes an update of a delivery. No group hears of it before its blobs are in the bucket.
    pub(super) async fn settle_write(self, update: &Update, delivery: &Delivery) -> Result<Outcome> {
        let (Some(journaling), Some(blobs)) = (&self.state.journaling, &self.fs.blobs) else {
            return self.fs.volume.settle(update).await;
        };
        let mut ids: Vec<_> = delivery.blobs().into_iter().map(blob_ids::object_id).collect();
        ids.retain(|id| blobs.uploader.pending(*id).is_some());
        let Some((outcome, position)) = journaling.append(update, !ids.is_empty()).await? else {
            if ids.is_empty() {
                return journaling.settle_unjournaled(update).await;
            }
            self.note_bucket(blobs.uploader.flush(&ids).await)?;
            return self.fs.volume.settle(update).await;
        };
        if outcome.is_ok() {
            journaling.attach_blobs(position, &delivery.exclusive_blobs());
            if !ids.is_empty() {
                tokio::spawn(finish_upload(Arc::downgrade(self.fs), position, blobs.uploader.clone(), ids));
            }
        }
        Ok(outcome)
    }
}

/// Reports the end of an entry's upload to its journal. Once the bucket was full, the upload is repeated whatever its
/// error is, because making room may take a restart of the store.
async fn finish_upload(fs: Weak<Fs>, position: Position, uploader: Uploader, ids: Vec<BlobId>) {
    let mut full = None;
    loop {
        let tried = Instant::now();
        uploader.retry(&ids);
        let uploaded = uploader.flush(&ids).await;
        let Some(fs) = fs.upgrade() else { return };
        let Some(journaling) = &fs.writes.journaling else { return };
        match &uploaded {
            // The journal was lost, which says nothing about the bucket.
            Err(datastore::Error::Abandoned { .. }) => {}
            Err(_) if full.is_some() => {}
            _ => _ = fs.writes().note_bucket(uploaded.clone()),
        }
        if let Err(error @ datastore::Error::Full { .. }) = &uploaded
            && full.replace(error.clone()).is_none()
        {
            tracing::warn!(%error, "a closed file is kept in memory; make room in the bucket before unmounting");
        }
        let held = full.clone().filter(|_| uploaded.is_err()).and_then(|full| journaling.hold(position, tried, full));
        let Some(is_awaited) = held else {
            journaling.handle_upload(position, &uploaded.as_ref().map_err(ToString::to_string).copied());
            if uploaded.is_err() {
                uploader.abandon(&ids);
            }
            return;
        };
        drop(fs);
        let _ = tokio::time::timeout(ROOM_POLL_INTERVAL, is_awaited.notified()).await;
    }
}
