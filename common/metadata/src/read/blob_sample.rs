//! Draws a sample of a group's blobs, so that a caller can check whether a bucket still has them.
//!
//! A bucket that has been rolled back to an earlier state lacks only the newer blobs, so a page of neighbouring rows
//! would miss the loss. A sample must cover the whole life of a writer.
//!
//! Rows are ordered by writer and sequence number, and writers have random ids. A *run* is a stretch of one writer's
//! sequence numbers without a large jump. A sample finds the runs of some writers. It takes the last blob of each run,
//! and further blobs uniformly over all those runs.

use std::collections::BTreeSet;

use multicast::safeguard::Safeguard;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::error::Error;
use crate::rows::store::Store;
use crate::rows::{self, BlobRow, copies, keys};
use crate::wire::copies::BlobSample;
use crate::wire::types::BlobId;

/// If there are fewer rows of a kind than this, the sample has them all.
const COMPLETE_BELOW: usize = 128;
/// The most runs that a sample covers, per kind of row.
const RUNS_MAX: usize = 64;
/// The number of blobs that are drawn at random, besides the last of each run.
const UNIFORM_DRAWS: u64 = 64;
/// The longest run. A writer's sequence numbers jump by more than this between subvolumes and between the processes of
/// a mount.
const RUN_LEN_MAX: u64 = 1 << 22;

/// The rows of one kind (`keys::BLOB` or `keys::COPIES`) for the blobs that were written in the region `origin`.
struct BlobRows<'a> {
    store: &'a dyn Store,
    kind: u8,
    origin: u16,
}

/// Consecutive sequence numbers of one writer. The first and the last blob exist; those between may be deleted.
#[derive(Clone, Copy)]
struct Run {
    first: BlobId,
    len: u64,
}

impl Run {
    fn at(self, offset: u64) -> BlobId {
        BlobId {
            sequence: self.first.sequence.saturating_add(offset),
            ..self.first
        }
    }
}

/// Samples the referenced blobs that were written in the region `origin`. Blobs with copies are drawn separately, as
/// they may be few.
pub(super) fn draw(store: &dyn Store, origin: u16, seed: u64) -> Result<BlobSample, Error> {
    let mut sample = BlobSample {
        blobs: Vec::new(),
        is_complete: true,
    };
    let mut drawn = BTreeSet::new();
    for kind in [keys::BLOB, keys::COPIES] {
        let rows = BlobRows { store, kind, origin };
        let page = rows.scan_from(rows.start_of(0), COMPLETE_BELOW)?;
        let is_complete = page.len() < COMPLETE_BELOW;
        sample.is_complete &= is_complete;
        // A `Safeguard` is always on, except in simulations that switch it off to plant a bug.
        drawn.extend(if is_complete || !Safeguard::WideSamples.is_on() {
            page
        } else {
            rows.draw(seed)?
        });
    }

    for blob in drawn {
        if rows::read(store, &keys::blob(blob))?.is_some_and(|row: BlobRow| row.references > 0) {
            let places = copies::places(store, blob)?;
            // An imported blob that is still only in the bucket that it was imported from says nothing about the
            // cluster's buckets, and must not look lost.
            if !places.stored.is_empty() || rows::sources::unadopted(store, blob)?.is_none() {
                sample.blobs.push((blob, places));
            }
        }
    }
    Ok(sample)
}

impl BlobRows<'_> {
    fn start_of(&self, writer: u64) -> BlobId {
        BlobId {
            origin: self.origin,
            writer,
            sequence: 0,
        }
    }

    /// Up to `limit` blobs, from `start` on.
    fn scan_from(&self, start: BlobId, limit: usize) -> Result<Vec<BlobId>, Error> {
        let prefix = [&[self.kind][..], &self.origin.to_be_bytes()].concat();
        let page = self.store.scan(&prefix, &keys::of_blob(self.kind, start), limit)?;
        Ok(page.iter().filter_map(|(key, _)| keys::blob_of(key)).collect())
    }

    fn draw(&self, seed: u64) -> Result<Vec<BlobId>, Error> {
        // Writer ids are random, so the seed serves as a random starting point among them.
        let runs = self.runs(seed)?;
        let total: u64 = runs.iter().map(|run| run.len).sum();
        let mut drawn = Vec::from_iter(runs.iter().map(|run| run.at(run.len - 1)));

        for number in 0..UNIFORM_DRAWS {
            let mut offset = xxh3_64_with_seed(&number.to_be_bytes(), seed) % total.max(1);
            for run in &runs {
                if offset < run.len {
                    drawn.extend(self.scan_from(run.at(offset), 1)?);
                    break;
                }
                offset -= run.len;
            }
        }
        Ok(drawn)
    }

    /// Up to `RUNS_MAX` runs from `writer` on, wrapping around to the first writer after the last.
    fn runs(&self, writer: u64) -> Result<Vec<Run>, Error> {
        let mut runs: Vec<Run> = Vec::new();
        for mut next in [self.start_of(writer), self.start_of(0)] {
            while runs.len() < RUNS_MAX
                && let Some(first) = self.scan_from(next, 1)?.pop()
                && runs.iter().all(|run| run.first != first)
            {
                let run = self.run_from(first)?;
                next = run.at(run.len);
                runs.push(run);
            }
        }
        Ok(runs)
    }

    /// The run that begins at `first`. Stores scan only forwards, so this finds its end by doubling, and then by
    /// bisection.
    fn run_from(&self, first: BlobId) -> Result<Run, Error> {
        let mut run = Run { first, len: 1 };
        let mut len_max = RUN_LEN_MAX;
        while run.len < len_max {
            let offset = (2 * run.len - 1).min(run.len.midpoint(len_max));
            let found = self
                .scan_from(run.at(offset), 1)?
                .pop()
                .filter(|blob| blob.writer == first.writer);
            match found
                .map(|blob| blob.sequence - first.sequence)
                .filter(|found| (offset..len_max).contains(found))
            {
                Some(found) => run.len = found + 1,
                None => len_max = offset,
            }
        }
        Ok(run)
    }
}
