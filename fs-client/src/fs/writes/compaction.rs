//! *Compaction* moves a file's *pieces* (ranges of blobs, and inline bytes) into new blobs, to save space and requests.
//!
//! [`client_core::compaction`] plans it, as one *batch* of pieces for each new blob. This module reads a batch's
//! pieces, uploads them as one blob to every region that must have it, and sends the update. That update skips the
//! ranges that were overwritten meanwhile. A compactor that dies leaves at most unreferenced blobs, which the sweep
//! deletes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use client_core::compaction::{self, Batch, PIECES_MAX, Regions, Scope};
use datastore::{BlobStore, Region};
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use metadata::wire::compaction::{Layout, Rewrite};
use metadata::wire::op::FsOp;
use metadata::wire::outcome::{Done, OpError};
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{BlobRef, NodeRef};
use metadata::wire::values::Source;

use super::Writes;
use super::folding::Origin;
use crate::errno::Errno;
use crate::error::{Error, Result};
use crate::fs::encryption::Span;
use crate::fs::{Fs, MOVES_MAX};

/// New blobs of one file that are under way at once.
const BATCHES_AT_ONCE: usize = 2;
/// Concurrent requests for the pieces of one new blob.
const READS_AT_ONCE: usize = 16;

/// How to compact.
pub struct Compaction<'a> {
    /// Which pieces may be moved.
    pub scope: Scope,
    /// Only count what would be rewritten.
    pub is_dry_run: bool,
    /// False for a region that was removed or given up.
    pub is_in_use: &'a (dyn Fn(u16) -> bool + Sync),
    /// Gets the length of each new blob before its pieces are read, and returns how long to wait.
    pub pace: &'a (dyn Fn(u64) -> Duration + Sync),
}

/// The result of compacting one file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Compacted {
    /// The bytes that are in new blobs now, or would be.
    pub bytes: u64,
    /// The pieces that they were in.
    pub pieces: u64,
    /// The number of new blobs.
    pub blobs: u64,
    /// A journal holds the file, or it is being truncated, so work may be left.
    pub is_busy: bool,
}

/// A new blob whose puts have ended.
pub(super) struct Upload {
    /// Must be sent even if a put has failed: it then only discards the blob.
    pub(super) rewrite: Rewrite,
    /// Whether all puts have succeeded.
    pub(super) stored: Result<()>,
}

impl<'a> Writes<'a> {
    /// Compacts a file. Fails with `ESTALE` if it is deleted.
    pub fn compact(self, node: NodeRef, how: &'a Compaction<'_>) -> BoxFuture<'a, Result<Compacted>> {
        self.compact_from(node, how, None)
    }

    /// As [`Writes::compact`]. `origin` is given for a small file that was committed inline before its upload (see
    /// `log_first.rs`), and names its writer's region.
    pub(super) fn compact_from(
        self,
        mut node: NodeRef,
        how: &'a Compaction<'_>,
        origin: Option<Origin>,
    ) -> BoxFuture<'a, Result<Compacted>> {
        Box::pin(async move {
            let (mut done, mut next) = (Compacted::default(), Some(0));
            while let Some(offset) = next {
                let layout = self.layout(&mut node, offset).await?;
                if layout.is_busy {
                    return Ok(Compacted { is_busy: true, ..done });
                }
                next = layout
                    .pieces
                    .last()
                    .filter(|_| layout.more)
                    .map(|last| last.offset + last.len);
                let batches = self.plan(node, &layout, how, origin).await?;
                let rewrite = |batch: Batch| async move {
                    tokio::time::sleep((how.pace)(batch.bytes())).await;
                    let bytes = if how.is_dry_run {
                        batch.bytes()
                    } else {
                        self.rewrite(node, &batch, origin).await?
                    };
                    Ok::<_, Error>((bytes, batch.pieces.len() as u64))
                };
                // If one batch fails, the concurrent ones still finish, so that their blobs become referenced or
                // garbage.
                for several in batches.chunks(BATCHES_AT_ONCE) {
                    for rewritten in futures::future::join_all(several.iter().cloned().map(rewrite)).await {
                        if let (bytes @ 1.., pieces) = rewritten? {
                            (done.bytes, done.pieces, done.blobs) =
                                (done.bytes + bytes, done.pieces + pieces, done.blobs + 1);
                        }
                    }
                }
            }
            Ok(done)
        })
    }

    /// Chooses the batches for a part of a file, and the regions that must get each new blob.
    pub(super) async fn plan(
        self,
        node: NodeRef,
        layout: &Layout,
        how: &Compaction<'_>,
        origin: Option<Origin>,
    ) -> Result<Vec<Batch>> {
        let local = self.local_region()?;
        let recorded = origin.map(|origin| origin.substitute.unwrap_or(origin.region));
        // Only their writer compacts tails alone, so they were written in this region.
        let writer = recorded.or((how.scope == Scope::Tails).then_some(local));
        let may_sync = layout.has_tails && !layout.regions.is_empty();
        let sync = if may_sync {
            self.inode_policy(node).await?.sync
        } else {
            0
        };
        Ok(compaction::plan(
            layout,
            how.scope,
            Regions {
                local,
                writer,
                is_in_use: how.is_in_use,
                sync,
            },
        ))
    }

    /// The region into whose bucket this client puts its blobs.
    pub(super) fn local_region(self) -> Result<u16> {
        Ok(self.fs.blobs.as_ref().ok_or(Errno::EIO)?.store.local().0)
    }

    /// Up to [`PIECES_MAX`] pieces from an offset on. Follows the file if it has moved.
    pub(super) async fn layout(self, node: &mut NodeRef, mut offset: u64) -> Result<Layout> {
        let (mut pieces, mut moves) = (Vec::new(), 0);
        loop {
            let page = match self
                .fs
                .volume
                .read(node.home, ReadOp::Layout { ino: node.ino, offset })
                .await?
            {
                Ok(ReadAnswer::Layout(page)) => page,
                Err(OpError::Moved { home, .. }) if moves < MOVES_MAX => {
                    (node.home, moves) = (home, moves + 1);
                    continue;
                }
                Ok(_) => return Err(Errno::EIO.into()),
                Err(error) => return Err(Errno::from(&error).into()),
            };
            // The file may have changed between two pages.
            let end = page.pieces.last().map_or(offset, |last| last.offset + last.len);
            pieces.extend(page.pieces.into_iter().filter(|piece| piece.offset >= offset));
            offset = end;
            if !page.more || pieces.len() >= PIECES_MAX {
                return Ok(Layout { pieces, ..page });
            }
        }
    }

    /// Uploads one batch and commits its blob. Returns the number of bytes that have moved.
    async fn rewrite(self, node: NodeRef, batch: &Batch, origin: Option<Origin>) -> Result<u64> {
        let Upload { rewrite, stored } = self.upload_batch(node, batch).await?;
        let op = match origin {
            Some(origin) => FsOp::RewriteMany {
                home: node.home,
                origin: origin.region,
                rewrites: vec![rewrite],
            },
            None => FsOp::Rewrite(rewrite),
        };
        let moved = self.send_rewrite(op).await;
        stored.and(moved)
    }

    pub(super) async fn send_rewrite(self, op: FsOp) -> Result<u64> {
        match self.fs.volume.update(op).await? {
            Ok(Done::Rewritten { bytes }) => Ok(bytes),
            _ => Err(Errno::EIO.into()),
        }
    }

    /// Reads a batch's pieces and puts them as one blob into all its regions. The caller sends the resulting rewrite.
    pub(super) async fn upload_batch(self, node: NodeRef, batch: &Batch) -> Result<Upload> {
        let blobs = self.fs.blobs.as_ref().ok_or(Errno::EIO)?;
        let encoding = self.fs.encoding(node).await?;
        let (id, data) = blobs
            .encode(
                self.fs.session(),
                &encoding,
                gather(self.fs, &blobs.store, batch).await?,
            )
            .await;
        let id = datastore::BlobId {
            origin: batch.origin,
            ..id
        };
        let blob = blobs.store.describe(id, &data)?;
        let places: Vec<Region> = batch.places.iter().copied().map(Region).collect();
        let uploaded = blobs.store.put_everywhere(&blob, data, &places).await;
        let mut rewrite = batch.rewrite(node, BlobRef::new(id, blob.len_bytes, blob.crc32c));
        if uploaded.is_err() {
            // A rewrite without ranges makes the blob garbage, so the collector deletes it from the buckets that have
            // it.
            rewrite = Rewrite {
                places: Vec::new(),
                ranges: Vec::new(),
                ..rewrite
            };
        }
        Ok(Upload {
            rewrite,
            stored: uploaded.map_err(Error::from),
        })
    }
}

/// The verified bytes of a batch's pieces, back to back. Each blob costs one request.
async fn gather(fs: &Fs, store: &BlobStore, batch: &Batch) -> Result<Bytes> {
    let mut data = vec![0; batch.bytes() as usize];
    // For each blob: where its pieces are in it, and where they go.
    let mut wanted: BTreeMap<BlobRef, Vec<(Range<u32>, usize)>> = BTreeMap::new();
    let mut at = 0;
    for piece in &batch.pieces {
        match &piece.source {
            Source::Blob(range) => {
                let in_blob = range.start..range.start.saturating_add(piece.len as u32);
                wanted.entry(range.blob.clone()).or_default().push((in_blob, at));
            }
            Source::Inline(bytes) if bytes.len() as u64 == piece.len => {
                data[at..][..bytes.len()].copy_from_slice(bytes)
            }
            Source::Inline(_) | Source::Zero => return Err(Errno::EIO.into()),
        }
        at += piece.len as usize;
    }

    let read = |(blob, pieces): (BlobRef, Vec<(Range<u32>, usize)>)| async move {
        let start = pieces.iter().map(|(range, _)| range.start).min().unwrap_or(0);
        let end = pieces.iter().map(|(range, _)| range.end).max().unwrap_or(0);
        let span = Span::new(blob, start..end);
        let stored = store.get_scattered(&span.blob, span.stored.clone()).await?;
        Ok::<_, Error>((fs.decode(&span, stored).await?, start, pieces))
    };
    let mut spans = stream::iter(wanted).map(read).buffer_unordered(READS_AT_ONCE);
    while let Some((span, start, pieces)) = spans.try_next().await? {
        for (range, at) in pieces {
            data[at..][..range.len()].copy_from_slice(&span[(range.start - start) as usize..][..range.len()]);
        }
    }
    Ok(data.into())
}

#[cfg(test)]
mod tests;
