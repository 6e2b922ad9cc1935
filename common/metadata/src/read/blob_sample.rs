//! Draws some of a group's blobs, to look for them in a bucket. A bucket that has gone back to an earlier state lacks
//! only the newer ones, so a page of neighbouring rows would miss that.
//!
//! Rows are ordered by writer and sequence, and writers have random numbers. A sample finds the *runs* of sequences of
//! some writers, and takes the last blob of each, and further ones uniformly over all of them.

use std::collections::BTreeSet;

use multicast::safeguard::Safeguard;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::error::Error;
use crate::rows::store::Store;
use crate::rows::{self, BlobRow, copies, keys};
use crate::wire::copies::BlobSample;
use crate::wire::types::BlobId;

/// With fewer rows of a kind, the sample has them all.
const COMPLETE_BELOW: usize = 128;
const RUNS_MAX: usize = 64;
const UNIFORM_DRAWS: u64 = 64;
/// A writer's sequences jump by more than this between subvolumes and between the processes of a mount.
const RUN_LEN_MAX: u64 = 1 << 22;

/// The rows of one kind and origin.
struct Rows<'a> {
    store: &'a dyn Store,
    kind: u8,
    origin: u16,
}

/// Consecutive sequences of one writer, some of which may be deleted.
#[derive(Clone, Copy)]
struct Run {
    first: BlobId,
    len: u64,
}

impl Run {
    fn at(self, offset: u64) -> BlobId {
        BlobId { sequence: self.first.sequence.saturating_add(offset), ..self.first }
    }
}

/// Blobs of one origin. Those with copies are drawn apart, as they may be few.
pub(super) fn draw(store: &dyn Store, origin: u16, seed: u64) -> Result<BlobSample, Error> {
    let mut sample = BlobSample { blobs: Vec::new(), is_complete: true };
    let mut drawn = BTreeSet::new();
    for kind in [keys::BLOB, keys::COPIES] {
        let rows = Rows { store, kind, origin };
        let page = rows.from(rows.start_of(0), COMPLETE_BELOW)?;
        let is_complete = page.len() < COMPLETE_BELOW;
        sample.is_complete &= is_complete;
        drawn.extend(if is_complete || !Safeguard::WideSamples.is_on() { page } else { rows.draw(seed)? });
    }

    for blob in drawn {
        if rows::read(store, &keys::blob(blob))?.is_some_and(|row: BlobRow| row.references > 0) {
            sample.blobs.push((blob, copies::places(store, blob)?));
        }
    }
    Ok(sample)
}

impl Rows<'_> {
    fn start_of(&self, writer: u64) -> BlobId {
        BlobId { origin: self.origin, writer, sequence: 0 }
    }

    fn from(&self, start: BlobId, limit: usize) -> Result<Vec<BlobId>, Error> {
        let prefix = [&[self.kind][..], &self.origin.to_be_bytes()].concat();
        let page = self.store.scan(&prefix, &keys::of_blob(self.kind, start), limit)?;
        Ok(page.iter().filter_map(|(key, _)| keys::blob_of(key)).collect())
    }

    fn draw(&self, seed: u64) -> Result<Vec<BlobId>, Error> {
        let runs = self.runs(seed)?;
        let total: u64 = runs.iter().map(|run| run.len).sum();
        let mut drawn = Vec::from_iter(runs.iter().map(|run| run.at(run.len - 1)));
        for number in 0..UNIFORM_DRAWS {
            let mut offset = xxh3_64_with_seed(&number.to_be_bytes(), seed) % total.max(1);
            for run in &runs {
                if offset < run.len {
                    drawn.extend(self.from(run.at(offset), 1)?);
                    break;
                }
                offset -= run.len;
            }
        }
        Ok(drawn)
    }

    /// The runs from this writer on, continuing at the first writer after the last.
    fn runs(&self, writer: u64) -> Result<Vec<Run>, Error> {
        let mut runs: Vec<Run> = Vec::new();
        for mut next in [self.start_of(writer), self.start_of(0)] {
            while runs.len() < RUNS_MAX
                && let Some(first) = self.from(next, 1)?.pop()
                && runs.iter().all(|run| run.first != first)
            {
                let run = self.run_from(first)?;
                next = run.at(run.len);
                runs.push(run);
            }
        }
        Ok(runs)
    }

    /// Stores scan only forwards, so this finds the end by doubling, and then by bisection.
    fn run_from(&self, first: BlobId) -> Result<Run, Error> {
        let mut run = Run { first, len: 1 };
        let mut len_max = RUN_LEN_MAX;
        while run.len < len_max {
            let offset = (2 * run.len - 1).min(run.len.midpoint(len_max));
            let found = self.from(run.at(offset), 1)?.pop().filter(|blob| blob.writer == first.writer);
            match found.map(|blob| blob.sequence - first.sequence).filter(|found| (offset..len_max).contains(found)) {
                Some(found) => run.len = found + 1,
                None => len_max = offset,
            }
        }
        Ok(run)
    }
}
