//! Fetches blobs ahead of their readers: further on in a file, and in the next files of a directory.
//!
//! The decisions are in `client-core`; this module does the fetching. A file's `Streams` follow its sequential readers,
//! and name the range to fetch ahead of each, up to a *window* of bytes. `ScanDetector` recognises a *scan*, a program
//! that reads a directory's files whole, one after the other, and plans which *siblings* to fetch next.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use client_core::content::{FileMap, Piece, Source};
use client_core::scan::{ENTRIES_MAX, Room, ScanDetector, Sibling};
use datastore::{BlobRef, BlobStore, IsWanted};
use futures::StreamExt;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{FILE_BYTES_MAX, InodeId, NodeRef};
use parking_lot::Mutex;

use super::Reads;
use super::content::{Access, span_of};
use crate::fs::encryption::Span;
use crate::fs::file::OpenFile;
use crate::fs::names::PAGE_ENTRIES;

/// Siblings that are fetched at once. The bound leaves some of a bucket's concurrent requests to readers.
const FILES_AT_ONCE: u64 = 32;
/// Blobs that are fetched of one sibling.
const BLOBS_PER_FILE_MAX: usize = 32;
/// Blobs are preloaded from the disk cache into memory only for reads from this offset on. Before it, a program may
/// only want a header.
const PRELOAD_OFFSET_MIN: u64 = 1 << 20;
/// Metadata that take longer are of no use to a prefetch.
const METADATA_TIMEOUT: Duration = Duration::from_secs(3);

/// The scans of directories on one mount.
pub(super) struct Scans {
    detector: Mutex<ScanDetector>,
    /// The instant from which the detector's times are counted.
    began: Instant,
}

impl Scans {
    pub(super) fn new() -> Scans {
        Scans {
            detector: Mutex::default(),
            began: Instant::now(),
        }
    }
}

impl Reads<'_> {
    /// Whether a read would have to start a request.
    pub(super) fn needs_request(self, map: &FileMap, read: Range<u64>) -> bool {
        let Some(blobs) = &self.fs.blobs else { return false };
        map.pieces(read.start, read.end).any(|piece| match &piece.source {
            Source::Blob(range) => {
                let stored = span_of(range, piece.len).stored;
                blobs.uploader.pending(range.blob.id).is_none() && blobs.store.needs_request(&range.blob, &stored)
            }
            Source::Inline(_) | Source::Zeros => false,
        })
    }

    /// Records a read, and starts the fetches that it calls for. Returns how to fetch its own bytes.
    pub(super) fn read_ahead(
        self,
        file: &Arc<OpenFile>,
        map: &FileMap,
        read: Range<u64>,
        needs_request: bool,
    ) -> Access {
        let first = map.pieces(read.start, read.end).find_map(|piece| blob_of(&piece));
        let (Some(blobs), Some(first)) = (&self.fs.blobs, first) else {
            return Access::Sequential;
        };
        let (store, size) = (&blobs.store, map.attr.size);
        let window = store.window_bytes(&first, self.fs.limits.read_ahead_blobs as usize);
        let is_expected_whole = read.start == 0 && self.begin_file(store, map, &first, window);

        let mut streams = file.streams.lock();
        if read.start == 0 {
            // If recent readers have wanted only their files' headers, this makes the new stream fetch less ahead.
            self.state.guesses.lock().prepare(&mut streams);
        }
        let step = streams.read(read.clone(), size, window, is_expected_whole);

        // Fetch the pieces in `step.ahead` until the store takes no more. The next read continues from there.
        let behind = map.pieces(step.ahead.start, map.known_to().min(size).max(step.ahead.start));
        for piece in behind.take_while(|piece| !step.ahead.is_empty() && piece.offset < step.ahead.end) {
            let end = if step.is_sequential {
                piece.end()
            } else {
                piece.end().min(step.ahead.end)
            };
            if let Source::Blob(range) = &piece.source
                && let blob = &range.blob
                && blobs.uploader.pending(blob.id).is_none()
            {
                let wanted = range.start..range.start + (end - piece.offset) as u32;
                // A stream that has just become sequential has the blob's first blocks already.
                let is_begun = piece.offset == step.ahead.start && piece.offset > read.end && range.start > 0;
                let may_preload = read.start >= PRELOAD_OFFSET_MIN && piece.offset >= read.end && range.start == 0;
                let prefetch = || match step.is_sequential && !is_begun {
                    true => store.prefetch(blob) && (!may_preload || store.preload(blob)),
                    false => store.prefetch_range(blob, Span::new(blob.clone(), wanted).stored),
                };
                if store.is_busy() || !prefetch() {
                    break;
                }
            }
            streams.prefetched(end);
        }

        let may_guess = window > 0 && self.state.scans.is_some();
        if needs_request
            && may_guess
            && !step.is_sequential
            && let Some(paid_blobs) = streams.waited(size)
            && size <= store.cache_bytes() / 2
            && store.is_free(&first)
        {
            let fs = self.fs.clone();
            let file = Arc::downgrade(file);
            let node = map.attr.node();
            tokio::spawn(async move { fs.reads().load_whole(file, node, read.end, paid_blobs).await });
        }
        drop(streams);

        if let Some(dir) = step.finishes_file.then(|| self.fs.table.parent(map.attr.ino)).flatten() {
            self.detect(|detector, now| detector.finished(dir, size, now));
        }
        if step.is_sequential {
            Access::Sequential
        } else {
            Access::Scattered
        }
    }

    /// The last handle of a file is closed: learns whether reading ahead from its start was worthwhile.
    pub(in crate::fs) fn close_file(self, file: &OpenFile) {
        let streams = file.streams.lock();
        self.state.guesses.lock().learn(&streams);
    }

    /// Queues up to `blobs_max` blobs of a file for as long as it is open, if they are free: they come from within the
    /// region, and the disk cache has room. Begins at the reader's `position`, and wraps around.
    async fn load_whole(self, file: Weak<OpenFile>, node: NodeRef, position: u64, blobs_max: u64) {
        let Some(blobs) = &self.fs.blobs else { return };
        let is_open: IsWanted = Arc::new(move || file.strong_count() > 0);
        let mut queued = BTreeSet::new();
        for range in [position..FILE_BYTES_MAX, 0..position] {
            let Ok(Ok(in_range)) = tokio::time::timeout(METADATA_TIMEOUT, self.blobs_in(node, range)).await else {
                return;
            };
            for blob in in_range {
                if queued.len() as u64 == blobs_max {
                    return;
                }
                let is_stored = blobs.uploader.pending(blob.id).is_none();
                if is_stored && blobs.store.is_free(&blob) && queued.insert(blob.id) {
                    blobs.store.load_later(&blob, Some(is_open.clone()));
                }
            }
        }
    }

    fn detect<T>(self, with: impl FnOnce(&mut ScanDetector, Duration) -> T) -> Option<T> {
        self.state
            .scans
            .as_ref()
            .map(|scans| with(&mut scans.detector.lock(), scans.began.elapsed()))
    }

    /// A program starts to read a file. True if it will probably read all of it.
    fn begin_file(self, store: &BlobStore, map: &FileMap, first: &BlobRef, window: u64) -> bool {
        let attr = &map.attr;
        let Some(dir) = self.fs.table.parent(attr.ino) else {
            return false;
        };
        let file = Sibling {
            node: NodeRef {
                ino: attr.ino,
                kind: attr.kind,
                home: attr.home,
            },
            size: attr.size,
        };
        let room = Room {
            window,
            cache: store.cache_bytes(),
        };
        let Some(plan) = self.detect(|detector, now| detector.began(dir, file, room, now)) else {
            return false;
        };
        if !plan.siblings.is_empty() {
            let fs = self.fs.clone();
            tokio::spawn(async move { fs.reads().load_siblings(dir, plan.siblings, window).await });
        }
        // A scan of cached files needs no listing.
        if !store.has_cached(first, 0..first.len_bytes) {
            self.list_for_scan(self.fs.table.directory(dir));
        }
        plan.is_expected_whole
    }

    /// Lists a directory in the background for the detector, if that asks for it, so that it knows the next files.
    fn list_for_scan(self, dir: NodeRef) {
        // A directory's size is the number of its entries.
        let entries = self
            .fs
            .volume
            .cache()
            .attr_hint(dir.home, dir.ino)
            .map_or(0, |attr| attr.size);
        if self.detect(|detector, now| detector.wants_listing(dir.ino, entries, now)) != Some(true) {
            return;
        }
        let fs = self.fs.clone();
        tokio::spawn(async move {
            let (mut all, mut after) = (Vec::new(), 0);
            while (all.len() as u64) < ENTRIES_MAX {
                let op = ReadOp::ReadDir {
                    dir: dir.ino,
                    after,
                    limit: PAGE_ENTRIES,
                    plus: true,
                };
                let page = tokio::time::timeout(METADATA_TIMEOUT, fs.volume.read(dir.home, op)).await;
                let Ok(Ok(Ok(ReadAnswer::Entries { entries, end }))) = page else {
                    return;
                };
                let Some(last) = entries.last() else { break };
                after = last.cookie;
                all.extend(entries);
                if end {
                    break;
                }
            }
            all.truncate(ENTRIES_MAX as usize);
            let inline_bytes_max = fs.limits.inline_bytes_max.into();
            fs.reads()
                .detect(|detector, now| detector.listed(dir.ino, &all, inline_bytes_max, now));
        });
    }

    /// Fetches the first `window` bytes of each file, with about that many bytes in flight.
    async fn load_siblings(self, dir: InodeId, siblings: Vec<Sibling>, window: u64) {
        let bytes: u64 = siblings.iter().map(|sibling| sibling.size.min(window)).sum();
        let at_once = (window.saturating_mul(siblings.len() as u64) / bytes.max(1)).clamp(1, FILES_AT_ONCE);
        let is_running = |_: &Sibling| self.detect(|detector, now| detector.is_running(dir, now)) == Some(true);
        let siblings = futures::stream::iter(siblings.into_iter().take_while(is_running));
        siblings
            .for_each_concurrent(at_once as usize, |sibling| self.load_start(sibling.node, window))
            .await;
    }

    /// Fetches the blobs that hold the first `bytes` of a file.
    async fn load_start(self, node: NodeRef, bytes: u64) {
        let Some(blobs) = &self.fs.blobs else { return };
        let map = match self
            .fs
            .volume
            .cache()
            .map(node.home, node.ino)
            .filter(|map| map.covers(0, 1))
        {
            Some(map) => map,
            None => match tokio::time::timeout(METADATA_TIMEOUT, self.fetch_map(node, 0, bytes)).await {
                Ok(Ok(map)) => map,
                Ok(Err(_)) | Err(_) => return,
            },
        };
        let wanted = map
            .pieces(0, bytes)
            .filter_map(|piece| blob_of(&piece))
            .take(BLOBS_PER_FILE_MAX);
        let wanted: BTreeSet<BlobRef> = wanted
            .filter(|blob| blobs.uploader.pending(blob.id).is_none())
            .collect();
        futures::future::join_all(wanted.iter().map(|blob| blobs.store.load(blob))).await;
    }
}

pub(super) fn blob_of(piece: &Piece) -> Option<BlobRef> {
    match &piece.source {
        Source::Blob(range) => Some(range.blob.clone()),
        Source::Inline(_) | Source::Zeros => None,
    }
}

#[cfg(test)]
mod tests;
