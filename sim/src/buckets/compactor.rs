//! The shipped compaction planner, with uploads that fail, updates that come late, and compactors that die.
//!
//! A *compactor* copies pieces of a file into a new blob, and later submits a *rewrite*, the update that makes the file
//! refer to that blob. The file may have changed in between. The run fails if a rewrite changes the file's content or
//! attributes, or if the file refers to the new blob while copies of it are pending.
//!
//! `is_busy` holds in the first part of a run, while new updates and faults begin. `has` tests for a planted bug, a
//! deliberate defect that the checks must find. The argument of `chance` is in thousandths.

use client_core::compaction::{Batch, Regions, Scope, is_due, plan};
use metadata::rows::compaction;
use metadata::wire::compaction::{Found, Layout, Rewrite};
use metadata::wire::op::FsOp;
use metadata::wire::outcome::Done;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{BlobId, BlobRef, FileKind, InodeId, NodeRef, TimeNs};
use metadata::wire::values::Source;
use multicast::ids::GroupId;

use super::groups::held;
use super::{BucketBug, Checked, Event, REGIONS, World};

/// Identifies the content of a byte across rewrites: the blob and offset to which a user wrote it, or `None` and its
/// value if it was written inline.
pub type Byte = (Option<BlobId>, u32);

impl World {
    pub(super) fn compact(&mut self, home: GroupId) -> Checked {
        let page = compaction::candidates(self.groups.store(home), InodeId(0)).map_err(|error| error.to_string())?;
        for file in page.files {
            // Operators compact at any time.
            let is_wanted = is_due(&file, TimeNs(self.groups.now as i64)) || (self.is_busy() && self.rnd.chance(100));
            if !is_wanted {
                continue;
            }
            let node = NodeRef {
                ino: file.ino,
                kind: FileKind::File,
                home,
            };
            let Some(layout) = self.layout(node)?.filter(|layout| !layout.is_busy) else {
                continue;
            };
            let regions = Regions {
                local: *self.rnd.pick(&REGIONS),
                writer: None,
                is_in_use: &|_| true,
                sync: 0,
            };
            for batch in plan(&layout, Scope::All, regions) {
                self.upload_batch(node, &batch);
            }
            let files = vec![(file.ino, file.candidate.wear)];
            self.groups
                .submit(&FsOp::Compacted { home, files })?
                .map_err(|error| format!("{error:?}"))?;
        }
        Ok(())
    }

    fn upload_batch(&mut self, node: NodeRef, batch: &Batch) {
        self.blobs_written += 1;
        let id = BlobId {
            origin: batch.origin,
            writer: 1,
            sequence: self.blobs_written,
        };
        let bytes = batch
            .pieces
            .iter()
            .flat_map(|piece| self.bytes_of(&piece.source, piece.len))
            .collect();
        self.rewritten.insert(id, bytes);
        let mut rewrite = batch.rewrite(node, BlobRef::new(id, batch.bytes() as u32, 1));
        let reached: Vec<u16> = batch
            .places
            .iter()
            .copied()
            .filter(|region| self.is_there(*region))
            .collect();
        self.objects.extend(reached.iter().map(|region| (*region, id)));
        if !self.has(BucketBug::RewriteBeforeCopies) {
            // Name only the regions that were reached. The group must notice by itself that others are missing.
            rewrite.places = reached;
        }
        // Sometimes the compactor dies between its upload and its update.
        if !(self.is_busy() && self.rnd.chance(100)) {
            self.soon_or_late(Event::Rewrite(rewrite));
        }
    }

    pub(super) fn rewrite(&mut self, mut rewrite: Rewrite) -> Checked {
        let (node, id) = (rewrite.node, rewrite.blob.id);
        if self.has(BucketBug::RewriteNewerBytes) {
            for range in &mut rewrite.ranges {
                let now = self
                    .layout(node)?
                    .into_iter()
                    .flat_map(|layout| layout.pieces)
                    .find(|piece| piece.offset == range.offset);
                range.from = now.and_then(|piece| Found::of(&piece.source)).unwrap_or(range.from);
            }
        }
        let attr = |world: &World| world.groups.read(node.home, &ReadOp::GetAttr { ino: node.ino }).ok();
        let before = (attr(self), self.content(node)?);
        let pieces = self.layout(node)?.map(|layout| layout.pieces).unwrap_or_default();
        let is_one_tail = matches!(&pieces[..], [piece] if matches!(piece.source, Source::Inline(_)));
        let Ok(Done::Rewritten { bytes }) = self.groups.submit(&FsOp::Rewrite(rewrite))? else {
            return Err(format!("the rewrite of {} into {id} was refused", node.ino));
        };
        if (attr(self), self.content(node)?) != before {
            return Err(format!("the rewrite into {id} has changed file {}", node.ino));
        }
        if held(self.groups.store(node.home))?
            .iter()
            .any(|(_, blob, places)| blob.id == id && !places.pending.is_empty())
        {
            return Err(format!(
                "file {} refers to {id} before all regions of its policies have that",
                node.ino
            ));
        }
        // The file was one inline piece (a tail). A restore of an earlier moment may show this blob in its place.
        if let Some(history) = self.history.as_mut().filter(|_| is_one_tail && bytes > 0) {
            history.folds.insert((node.ino, id), self.groups.moment);
        }
        *(if bytes > 0 {
            &mut self.coverage.rewrites
        } else {
            &mut self.coverage.discarded
        }) += 1;
        Ok(())
    }

    /// `None` if the file is not in that group.
    fn layout(&self, node: NodeRef) -> Checked<Option<Layout>> {
        let op = ReadOp::Layout {
            ino: node.ino,
            offset: 0,
        };
        match metadata::read::answer::read(self.groups.store(node.home), node.home, &op)
            .map_err(|error| error.to_string())?
        {
            Ok(ReadAnswer::Layout(layout)) => Ok(Some(layout)),
            _ => Ok(None),
        }
    }

    /// Each byte of a file that is not in a hole, with its offset.
    fn content(&self, node: NodeRef) -> Checked<Vec<(u64, Byte)>> {
        let pieces = self.layout(node)?.into_iter().flat_map(|layout| layout.pieces);
        Ok(pieces
            .flat_map(|piece| (piece.offset..).zip(self.bytes_of(&piece.source, piece.len)))
            .collect())
    }

    fn bytes_of(&self, source: &Source, len: u64) -> Vec<Byte> {
        match source {
            Source::Zero => Vec::new(),
            Source::Inline(bytes) => bytes.iter().map(|byte| (None, u32::from(*byte))).collect(),
            Source::Blob(range) => {
                let rewritten = self.rewritten.get(&range.blob.id);
                let byte = |at: u32| rewritten.map_or((Some(range.blob.id), at), |bytes| bytes[at as usize]);
                (range.start..range.start + len as u32).map(byte).collect()
            }
        }
    }
}
