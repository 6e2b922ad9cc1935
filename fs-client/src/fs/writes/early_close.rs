//! With `durability=fsync`, `close` of a small file does not wait for its upload. A program that writes one file after
//! the other then has many uploads under way.
//!
//! In that mode the mount answers an update of an inode that it has leased at once, and commits it later as an *entry*
//! of a *journal*. Metadata must never refer to a blob that is not stored. So the journal holds the write's entry back,
//! with all later ones, until the blob is in the bucket. If the bucket is full, the entry and its blob stay until there
//! is room. After any other failure of the upload, the entry and all later ones are lost.
//!
//! A *delivery* is the data that one flush has taken from a file's buffer.

use std::sync::{Arc, Weak};
use std::time::Instant;

use client_core::journal::Position;
use datastore::{BlobId, Uploader};
use metadata::wire::outcome::Outcome;

use super::Writes;
use super::buffer::Data;
use super::state::Delivery;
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
    /// True if the delivery may become a journal entry before its upload has ended.
    ///
    /// The delivery must fit into one update, and all its bytes must still be in memory (`Data::Frozen`). Its blobs are
    /// then new and named only by this update, so no other code cancels their uploads while the entry waits for them.
    pub(super) fn may_close_early(self, blobs: &Blobs, file: &OpenFile, delivery: &Delivery) -> bool {
        let bytes: u64 = delivery.segments.iter().map(|segment| segment.len).sum();
        self.state.journaling.as_ref().is_some_and(|journaling| journaling.holds(self.fs.node(file.ino)))
            && delivery.segments.len() <= self.fs.limits.changes_max
            && delivery.segments.iter().all(|segment| matches!(segment.data, Data::Frozen { .. }))
            && bytes <= FILE_BYTES_MAX
            && bytes + blobs.uploader.buffered_bytes() as u64 <= UNDER_WAY_BYTES_MAX
            // An entry that waited for a far region would hold up the changes of all other files.
            && self.may_wait_for_copies(file.ino) == Some(false)
            // If the upload is likely to fail, `close` waits: it can then report the bucket's error, and no later
            // entries are lost with the file.
            && !self.is_bucket_failing()
            && !blobs.store.is_local_away()
            && !blobs.store.is_local_nearly_full()
    }

    /// Executes an update of a delivery, in a journal if possible. No group hears of it before its blobs are in the
    /// bucket.
    pub(super) async fn settle_write(self, update: &Update, delivery: &Delivery) -> Result<Outcome> {
        let (Some(journaling), Some(blobs)) = (&self.state.journaling, &self.fs.blobs) else {
            return self.fs.volume.settle(update).await;
        };

        // The blobs that are still being uploaded, because the file closes early.
        let mut ids = delivery.blobs();
        ids.retain(|id| blobs.uploader.pending(*id).is_some());

        // The flag makes the journal hold the entry back until `finish_upload` reports. `None` means that no journal
        // takes the update, which must then be sent as a command of its own.
        let Some((outcome, position)) = journaling.append(update, !ids.is_empty()).await? else {
            if ids.is_empty() {
                return journaling.settle_unjournaled(update).await;
            }
            // A command must wait for its blobs. Unlike `settle_unjournaled`, `settle` then asks the journals again,
            // whose state may have changed during the wait.
            self.note_bucket(blobs.uploader.flush(&ids).await)?;
            return self.fs.volume.settle(update).await;
        };

        if outcome.is_ok() {
            // If the entry is lost, these blobs can be deleted.
            journaling.attach_blobs(position, &delivery.exclusive_blobs());
            if !ids.is_empty() {
                tokio::spawn(finish_upload(
                    Arc::downgrade(self.fs),
                    position,
                    blobs.uploader.clone(),
                    ids,
                ));
            }
        }
        Ok(outcome)
    }
}

/// Waits for the upload of the entry at `position`, and reports the result to its journal. Once the bucket was full,
/// the upload is repeated whatever its error is, because making room may take a restart of the store.
async fn finish_upload(fs: Weak<Fs>, position: Position, uploader: Uploader, ids: Vec<BlobId>) {
    // The error of the latest attempt that found the bucket full, if any has.
    let mut full = None;
    loop {
        let tried = Instant::now();
        uploader.retry(&ids);
        let uploaded = uploader.flush(&ids).await;
        let Some(fs) = fs.upgrade() else { return };
        let Some(journaling) = &fs.writes.journaling else {
            return;
        };

        match &uploaded {
            // The journal was lost, which says nothing about the bucket.
            Err(datastore::Error::Abandoned { .. }) => {}
            // The mount goes on treating the bucket as full.
            Err(_) if full.is_some() => {}
            _ => _ = fs.writes().note_bucket(uploaded.clone()),
        }
        if let Err(error @ datastore::Error::Full { .. }) = &uploaded
            && full.replace(error.clone()).is_none()
        {
            tracing::warn!(%error, "a closed file is kept in memory; make room in the bucket before unmounting");
        }

        // `hold` keeps the entry waiting for room, and returns `None` if the entry is lost already. A call that waits
        // for the entry gets the error `full` if it began before `tried`. A later call notifies `is_awaited` instead,
        // to get another attempt at once, because there may be room by now.
        let held = full
            .clone()
            .filter(|_| uploaded.is_err())
            .and_then(|full| journaling.hold(position, tried, full));
        let Some(is_awaited) = held else {
            // The upload has succeeded, or has failed for good.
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
