//! Reads a range of a file.
//!
//! The file's *map*, from the metadata, lists its committed *pieces*: ranges that are in a blob, inline or zeros. A
//! read fetches the pieces that it touches, and lays the *overlay* over them: the writes of this mount that are not
//! committed yet. An uncommitted append has no offset yet, so a read beyond the committed size flushes appends first.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use client_core::content::{FileMap, Piece, Source};
use client_core::walk::Demand;
use datastore::BlobRef;
use futures::future::{BoxFuture, Either};
use futures::{StreamExt, TryStreamExt};
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{Attr, BLOB_BYTES_MAX, BlobId, BlobRange, FILE_BYTES_MAX, NodeRef};
use parking_lot::Mutex;

use super::Reads;
use super::ahead::blob_of;
use crate::errno::Errno;
use crate::error::Error;
use crate::fs::attrs::inode::FLUSH_PATIENCE;
use crate::fs::encryption::Span;
use crate::fs::file::OpenFile;
use crate::fs::writes::buffer::Overlay;
use crate::fs::writes::state::ReadOverlay;
use crate::fs::{FsResult, log_errno};
use crate::waiting;

/// A request for a file's map covers at least this many bytes, so that a sequential reader seldom asks.
pub(in crate::fs) const STRETCH_BYTES: u64 = 1 << 30;
/// Pieces of one read that are fetched at once.
const PIECES_AT_ONCE: usize = 64;
/// A piece of this length is worth a read of its own, which needs no copy.
const LONG_PIECE_BYTES: u64 = 256 << 10;
/// Attempts at one read, each with a fresh map, while the file keeps changing.
const MAPS_MAX: u32 = 4;
/// Extra time for the blob store, which gives up at the deadline itself, with a more precise error.
const DEADLINE_GRACE: Duration = Duration::from_millis(500);
/// After a slow fetch or that of an imported object has failed, reads of that blob fail at once for this long.
const MISSED_FOR: Duration = Duration::from_secs(1);

/// How much of a blob is fetched for a read.
#[derive(Clone, Copy, Debug)]
pub(super) enum Access {
    /// The whole blob.
    Sequential,
    /// Only the blocks that the read touches, where the store can do that.
    Scattered,
}

impl<'a> Reads<'a> {
    /// Reads from the caches, if they have everything. Never waits.
    pub fn read_cached(self, node: NodeRef, offset: u64, size: u32) -> Option<Bytes> {
        let file = self.fs.table.file(node.ino);
        if let Some(file) = &file {
            file.kernel_view.note_read();
        }
        let to = offset.saturating_add(u64::from(size));
        let overlay = file.as_ref().map(|file| file.overlay(offset, to)).unwrap_or_default();
        let map = self.fs.volume.cache().map(node.home, node.ino)?;
        if !map.covers(offset, to) || (overlay.has_appends && to > map.attr.size) {
            return None;
        }
        let end = to.min(map.attr.size.max(overlay.end));
        if offset >= end {
            return Some(Bytes::new());
        }
        let bytes = self.assemble_cached(&map, &overlay, offset, end)?;
        self.fs.traffic.note_read(bytes.len());
        if let Some(file) = &file {
            self.read_ahead(file, &map, offset..end, false);
        }
        Some(bytes)
    }

    /// Reads up to `size` bytes; fewer only at the end of the file.
    pub async fn read(self, node: NodeRef, offset: u64, size: u32) -> FsResult<Bytes> {
        let file = self.fs.table.file(node.ino);
        let to = offset.saturating_add(u64::from(size));
        let began = Instant::now();
        // Only the first attempt may use the cached map.
        for fresh in 0..MAPS_MAX {
            let mut overlay = file.as_ref().map(|file| file.overlay(offset, to)).unwrap_or_default();
            let mut map = self.map(node, offset, to, fresh > 0).await?;
            if overlay.has_appends
                && to > map.attr.size
                && let Some(file) = &file
            {
                // Appends get their offset only when committed. If the flush fails, they are shown at the current end.
                let waiting = self.appends_left(file).await?;
                overlay = file.overlay(offset, to);
                map = self.map(node, offset, to, fresh > 0).await?;
                if !waiting.is_empty() {
                    // If the appends were sent meanwhile, the new map may include them already.
                    if !file.waiting_appends().is_some_and(|now| now.starts_with(&waiting)) {
                        continue;
                    }
                    overlay.append(map.attr.size, &waiting, (offset, to));
                }
            }

            let end = to.min(map.attr.size.max(overlay.end));
            if offset >= end {
                return Ok(Bytes::new());
            }
            // The map may cover less than was asked for.
            let end = if map.covers(offset, end) {
                end
            } else {
                end.min(map.known_to())
            };
            overlay.parts = overlay.parts.into_iter().filter_map(|part| part.before(end)).collect();
            let access = match &file {
                Some(file) => self.read_ahead(file, &map, offset..end, self.needs_request(&map, offset..end)),
                None => Access::Sequential,
            };
            match self
                .assemble(&map, &overlay, offset..end, access)
                .await
                .inspect(|bytes| self.fs.traffic.note_read(bytes.len()))
            {
                // The map has ended before the range and the file.
                Ok(bytes) if end < to && end < map.attr.size => return self.read_on(node, bytes, end, to).await,
                Ok(bytes) => return Ok(bytes),
                // The store gives up before the deadline if another try would not end in time.
                Err(errno) if began.elapsed() >= self.fs.deadline / 2 => return Err(errno),
                Err(errno) if fresh + 1 == MAPS_MAX => {
                    Box::pin(self.report_gone(&map, offset, end)).await;
                    return Err(errno);
                }
                // The blob may be gone because others have replaced it: then the map has changed, too.
                Err(_) => {}
            }
        }
        Err(Errno::EIO)
    }

    /// How much of a range to read at once, so that long pieces are neither cut nor copied.
    pub(crate) async fn cheapest_len(self, node: NodeRef, Range { start, end }: Range<u64>) -> FsResult<u32> {
        let mut end = end.min(start + u64::from(BLOB_BYTES_MAX));
        if end - start > LONG_PIECE_BYTES
            && let Some(long) = self
                .map(node, start, end, false)
                .await?
                .pieces(start, end)
                .find(|piece| piece.len >= LONG_PIECE_BYTES)
        {
            end = if long.offset == start { long.end() } else { long.offset };
        }
        Ok((end - start) as u32)
    }

    /// Fails with `ESTALE` if anything that this client has read of a file may be newer than these attributes.
    pub async fn check_unchanged(self, file: &Attr) -> FsResult<()> {
        let now = self.fs.attrs().attr(file.node()).await?;
        if now.data_version == file.data_version {
            Ok(())
        } else {
            Err(Errno::ESTALE)
        }
    }

    /// Flushes a file's appends. Returns those that are not committed and will not be soon.
    async fn appends_left(self, file: &Arc<OpenFile>) -> FsResult<Bytes> {
        let flush = async {
            // Wait here first, or each reader that times out would leave a flush task behind.
            drop(file.work.lock().await);
            self.fs.writes().write_back(file).await
        };
        let flushed = tokio::time::timeout(FLUSH_PATIENCE, flush).await;
        match (flushed, file.waiting_appends()) {
            (Ok(Ok(())), _) => Ok(Bytes::new()),
            // The appends are not sent, and their upload may take arbitrarily long.
            (Ok(Err(_)) | Err(_), Some(waiting)) => Ok(waiting),
            // The appends were sent: only the answer says whether they are committed.
            (Ok(Err(errno)), None) => Err(errno),
            (Err(_), None) => self.fs.writes().write_back(file).await.map(|()| Bytes::new()),
        }
    }

    /// Reads `from..to`, and returns it appended to `head`.
    async fn read_on(self, node: NodeRef, head: Bytes, from: u64, to: u64) -> FsResult<Bytes> {
        let tail = Box::pin(self.read(node, from, u32::try_from(to - from).unwrap_or(u32::MAX))).await?;
        Ok([head, tail].concat().into())
    }

    /// The map of a file from `offset` on. It ends before `to` if one answer cannot hold that much. With `fresh`, the
    /// cached map is not used.
    pub(in crate::fs) async fn map(self, node: NodeRef, offset: u64, to: u64, fresh: bool) -> FsResult<Arc<FileMap>> {
        if !fresh
            && let Some(map) = self.fs.volume.cache().map(node.home, node.ino)
            && map.covers(offset, to)
        {
            return Ok(map);
        }
        self.fs.names().note_inode_miss(Demand::Content, node.ino);
        self.fetch_map(node, offset, to).await
    }

    /// Asks for the map, without reading ahead.
    pub(super) async fn fetch_map(self, node: NodeRef, offset: u64, to: u64) -> FsResult<Arc<FileMap>> {
        let len = STRETCH_BYTES.max(to - offset);
        let op = ReadOp::Content {
            ino: node.ino,
            offset,
            len,
        };
        let ReadAnswer::Content { attr, content } = self.fs.ask(node, op).await? else {
            return Err(Errno::EIO);
        };
        FileMap::new(*attr, content, offset, len)
            .map(Arc::new)
            .ok_or(Errno::EIO)
    }

    /// The blobs of a file.
    pub async fn blobs_of(self, node: NodeRef) -> FsResult<BTreeSet<BlobRef>> {
        Ok(BTreeSet::from_iter(self.blobs_in(node, 0..FILE_BYTES_MAX).await?))
    }

    /// The blob of each piece in a range of a file, in the order of the pieces.
    pub(super) async fn blobs_in(self, node: NodeRef, range: Range<u64>) -> FsResult<Vec<BlobRef>> {
        let mut at = range.start;
        let mut blobs = Vec::new();
        loop {
            let map = self.map(node, at, range.end, false).await?;
            let end = range.end.min(map.attr.size);
            let known = map.known_to().min(end);
            blobs.extend(map.pieces(at, known).filter_map(|piece| blob_of(&piece)));
            if known <= at || known == end {
                return Ok(blobs);
            }
            at = known;
        }
    }

    /// Fetches the pieces of a range and lays the overlay over them. Holes read as zeros.
    async fn assemble(self, map: &FileMap, overlay: &ReadOverlay, read: Range<u64>, access: Access) -> FsResult<Bytes> {
        let Range { start: from, end: to } = read;
        if let Some(whole) = only_piece(map, overlay, from, to) {
            return self.piece(whole, access).await;
        }
        let mut buffer = vec![0; (to - from) as usize];
        // What this mount has overwritten is not fetched: it may be an imported object that is gone.
        let mut pieces: Vec<Piece> = map.pieces(from, to.min(map.attr.size)).collect();
        pieces.retain(|piece| !overlay.parts.iter().any(|part| part.covers(piece.offset..piece.end())));
        let fetch = |piece: Piece| async move { Ok::<_, Errno>((piece.offset, self.piece(piece, access).await?)) };
        let mut fetched = futures::stream::iter(pieces)
            .map(fetch)
            .buffer_unordered(PIECES_AT_ONCE);
        while let Some((offset, bytes)) = fetched.try_next().await? {
            put(&mut buffer, from, offset, &bytes);
        }
        for part in &overlay.parts {
            match part {
                Overlay::Bytes(offset, bytes) => put(&mut buffer, from, *offset, bytes),
                Overlay::Blob(offset, len, range) => put(&mut buffer, from, *offset, &self.blob(range, *len).await?),
            }
        }
        Ok(buffer.into())
    }

    async fn piece(self, piece: Piece, access: Access) -> FsResult<Bytes> {
        match piece.source {
            Source::Inline(bytes) => Ok(bytes),
            Source::Blob(range) => self
                .fetch(&range, piece.len, access)
                .await
                .map_err(|error| log_errno(&error)),
            Source::Zeros => Ok(vec![0; piece.len as usize].into()),
        }
    }

    /// As `assemble`, without waiting. `None` if a blob would have to be fetched.
    fn assemble_cached(self, map: &FileMap, overlay: &ReadOverlay, from: u64, to: u64) -> Option<Bytes> {
        if let Some(whole) = only_piece(map, overlay, from, to) {
            return match whole.source {
                Source::Inline(bytes) => Some(bytes),
                Source::Blob(range) => self.blob_at_hand(&range, whole.len),
                Source::Zeros => Some(vec![0; (to - from) as usize].into()),
            };
        }
        let mut buffer = vec![0; (to - from) as usize];
        for piece in map.pieces(from, to.min(map.attr.size)) {
            match &piece.source {
                Source::Inline(bytes) => put(&mut buffer, from, piece.offset, bytes),
                Source::Blob(range) => {
                    let at = (piece.offset - from) as usize;
                    self.blob_at_hand_into(range, &mut buffer[at..at + piece.len as usize])?;
                }
                Source::Zeros => {}
            }
        }
        for part in &overlay.parts {
            match part {
                Overlay::Bytes(offset, bytes) => put(&mut buffer, from, *offset, bytes),
                Overlay::Blob(offset, len, range) => {
                    let at = (offset - from) as usize;
                    self.blob_at_hand_into(range, &mut buffer[at..at + *len as usize])?;
                }
            }
        }
        Some(buffer.into())
    }

    /// `len` bytes of a blob from where the range begins.
    pub(in crate::fs) async fn blob(self, range: &BlobRange, len: u64) -> FsResult<Bytes> {
        self.blob_bytes(range, len).await.map_err(|error| log_errno(&error))
    }

    /// As [`Reads::blob`], with the detailed error.
    pub(in crate::fs) async fn blob_bytes(self, range: &BlobRange, len: u64) -> Result<Bytes, Error> {
        self.fetch(range, len, Access::Sequential).await
    }

    fn fetch(self, range: &'a BlobRange, len: u64, access: Access) -> BoxFuture<'a, Result<Bytes, Error>> {
        Box::pin(async move {
            let span = span_of(range, len);
            self.fs
                .decode(&span, self.fetch_stored(range, span.stored.clone(), access).await?)
                .await
        })
    }

    /// Fetches bytes of a blob as it is stored, so before any decryption.
    async fn fetch_stored(self, range: &BlobRange, wanted: Range<u32>, access: Access) -> Result<Bytes, Error> {
        if let Some(bytes) = self.blob_pending(range.blob.id, &wanted) {
            return Ok(bytes);
        }
        let blobs = self.fs.blobs.as_ref().ok_or(Error::Posix(Errno::EIO))?;
        if let Some(error) = self.state.missed.lately(range.blob.id) {
            return Err(error);
        }
        // A blob that was diverted to another region's bucket has another name there. Uncommitted data still have the
        // name under which it was submitted.
        let blob = BlobRef {
            id: blobs.uploader.stored_as(range.blob.id),
            ..range.blob.clone()
        };
        let since = waiting::since();
        let getting = match access {
            Access::Sequential => Either::Left(blobs.store.get(&blob, wanted)),
            // Boxed, because it is large and most reads do not need it.
            Access::Scattered => Either::Right(Box::pin(blobs.store.get_scattered(&blob, wanted))),
        };
        let until = since + self.fs.timeouts.deadline.saturating_add(DEADLINE_GRACE);
        let error = match datastore::progress::timeout_at(until.into(), getting).await {
            Ok(Ok(bytes)) => {
                waiting::note_progress();
                return Ok(bytes);
            }
            Ok(Err(error)) => error.into(),
            Err(_) => {
                tracing::warn!(blob = ?range.blob.id, "a read timed out fetching a blob; check its bucket and the link");
                Error::Posix(Errno::ETIMEDOUT)
            }
        };
        // A source's refusal is final, and each further request may be billed.
        if since.elapsed() >= self.fs.deadline / 2 || range.blob.slice().is_some() {
            self.state.missed.note(range.blob.id, &error);
        }
        Err(error)
    }

    /// `len` bytes of a blob from the cache or a pending upload. Never waits.
    fn blob_at_hand(self, range: &BlobRange, len: u64) -> Option<Bytes> {
        let blobs = self.fs.blobs.as_ref()?;
        let span = span_of(range, len);
        let stored = blobs
            .store
            .try_get(&span.blob, span.stored.clone())
            .or_else(|| self.blob_pending(range.blob.id, &span.stored));
        self.fs.try_decode(&span, stored?)
    }

    fn blob_at_hand_into(self, range: &BlobRange, buffer: &mut [u8]) -> Option<()> {
        let blobs = self.fs.blobs.as_ref()?;
        if !range.blob.is_encrypted() && blobs.store.try_get_into(&range.blob, range.start, buffer) {
            return Some(());
        }
        buffer.copy_from_slice(&self.blob_at_hand(range, buffer.len() as u64)?);
        Some(())
    }

    /// Bytes of a blob whose upload has not ended.
    fn blob_pending(self, blob: BlobId, wanted: &Range<u32>) -> Option<Bytes> {
        // Only this session's own blobs can be in its uploader.
        if blob.writer != self.fs.volume.session().0 {
            return None;
        }
        let bytes = self.fs.blobs.as_ref()?.uploader.pending(blob)?;
        (wanted.end as usize <= bytes.len()).then(|| bytes.slice(wanted.start as usize..wanted.end as usize))
    }
}

/// Blobs whose fetch has just failed after a long wait. The kernel repeats a failed read-ahead when the reader gets
/// there, so one read(2) would otherwise wait twice.
#[derive(Debug, Default)]
pub(in crate::fs) struct FailedFetches(Mutex<BTreeMap<BlobId, (Instant, Error)>>);

impl FailedFetches {
    fn lately(&self, blob: BlobId) -> Option<Error> {
        let missed = self.0.lock();
        missed
            .get(&blob)
            .filter(|(when, _)| when.elapsed() < MISSED_FOR)
            .map(|(_, error)| error.clone())
    }

    /// Whether the blob has just failed as a slice whose object is gone.
    pub(super) fn is_object_gone(&self, blob: BlobId) -> bool {
        matches!(self.0.lock().get(&blob), Some((_, Error::Data(error))) if error.is_object_gone())
    }

    fn note(&self, blob: BlobId, error: &Error) {
        let mut missed = self.0.lock();
        missed.retain(|_, (when, _)| when.elapsed() < MISSED_FOR);
        missed.entry(blob).or_insert_with(|| (Instant::now(), error.clone()));
    }
}

pub(super) fn span_of(range: &BlobRange, len: u64) -> Span {
    // Pieces lie within their blobs.
    Span::new(range.blob.clone(), range.start..range.start + len as u32)
}

/// The piece that answers all of `from..to` alone, if one does.
fn only_piece(map: &FileMap, overlay: &ReadOverlay, from: u64, to: u64) -> Option<Piece> {
    if !overlay.parts.is_empty() || to > map.attr.size {
        return None;
    }
    let piece = map.pieces(from, to).next()?;
    (piece.offset == from && piece.len == to - from).then_some(piece)
}

fn put(buffer: &mut [u8], from: u64, offset: u64, bytes: &[u8]) {
    let at = (offset - from) as usize;
    buffer[at..at + bytes.len()].copy_from_slice(bytes);
}

#[cfg(test)]
mod tests;
