//! A small flush of a large file stays inline in the metadata as a [tail](metadata::wire::compaction), so it waits for
//! the log and not for an upload. A file has room for a limited number of tails and of bytes in them. The writer
//! *folds* its tails, that is moves them into a blob, in the background before they fill that room.
//!
//! A *delivery* is the data that one flush has taken from a file's buffer.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use client_core::compaction::Scope;
use metadata::wire::compaction::{TAIL_BYTES_MAX, TAIL_ROWS_MAX};

use super::Writes;
use super::buffer::Data;
use super::compaction::Compaction;
use super::state::Delivery;
use crate::fs::file::OpenFile;

/// A flush of more ranges becomes a blob. Each tail takes a row, and such a flush would use up the file's rows at once.
const RANGES_MAX: usize = 16;
/// A short tail counts as this long, so that bytes and rows have one measure.
const ROW_BYTES: u32 = TAIL_BYTES_MAX / TAIL_ROWS_MAX;

/// The tails that this mount has written to an open file.
#[derive(Debug, Default)]
pub(in crate::fs) struct Tails {
    /// The room that they have taken since the last fold.
    bytes: AtomicU32,
    is_folding: Arc<AtomicBool>,
    /// A program has called fsync(2) on the file, and will probably wait for its next flushes, too.
    pub(super) is_synced: AtomicBool,
}

impl Writes<'_> {
    /// True if a flush should try to commit its data as tails. The group may still refuse them for lack of room.
    pub(super) fn may_be_tail(self, file: &OpenFile, delivery: &Delivery) -> bool {
        let node = self.fs.node(file.ino);
        let bytes: u64 = delivery.segments.iter().map(|segment| segment.len).sum();
        // A tail would end the journal that has leased the file. That journal answers a flush at once, so a tail pays
        // only if the program calls fsync(2).
        let is_leased = || {
            self.state
                .journaling
                .as_ref()
                .is_some_and(|journaling| journaling.holds(node))
        };
        (1..=RANGES_MAX).contains(&delivery.segments.len())
            && delivery
                .segments
                .iter()
                .all(|segment| matches!(segment.data, Data::Frozen { .. }))
            && bytes <= self.fs.limits.inline_bytes_max.into()
            && file.draft().is_none()
            && (file.tails.is_synced.load(Ordering::Relaxed) || !is_leased())
    }

    /// Counts a flush that was sent as tails. Starts a fold if half of the room is used, or if the tails have not
    /// fitted.
    pub(super) fn note_tails(self, file: &OpenFile, delivery: &Delivery, has_fitted: bool) {
        // A tenant may not rewrite files, and leaves this to the nodes.
        if self.fs.tenancy.is_some() {
            return;
        }
        let taken: u32 = delivery
            .segments
            .iter()
            .map(|segment| (segment.len as u32).max(ROW_BYTES))
            .sum();
        let bytes = file
            .tails
            .bytes
            .fetch_add(taken, Ordering::Relaxed)
            .saturating_add(taken);
        if (has_fitted && bytes < TAIL_BYTES_MAX / 2) || file.tails.is_folding.swap(true, Ordering::Acquire) {
            return;
        }
        file.tails.bytes.store(0, Ordering::Relaxed);
        let (fs, node, is_folding) = (self.fs.clone(), self.fs.node(file.ino), file.tails.is_folding.clone());
        tokio::spawn(async move {
            let _folding = fs.writes.folds.read().await;
            let is_in_use = &|region| !fs.writes.suspensions.read().affect(&[region]);
            let how = Compaction {
                scope: Scope::Tails,
                is_dry_run: false,
                is_in_use,
                pace: &|_| Duration::ZERO,
            };
            if let Err(error) = fs.writes().compact(node, &how).await {
                tracing::debug!(ino = %node.ino, %error, "a file's tails stay in the metadata until a node folds them");
            }
            is_folding.store(false, Ordering::Release);
        });
    }

    /// Waits for the folds that are under way, whose blobs would otherwise stay in the bucket without a reference.
    pub(in crate::fs) async fn finish_folds(self) {
        drop(self.state.folds.write().await);
    }
}
