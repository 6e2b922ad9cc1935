//! Counts the [past references](crate::rows::history::references) to blobs: those of extents that only history keeps.
//!
//! A blob's reference count includes them, but compaction and data policies must know how many *live* extents use the
//! blob. Groups below `PAST_REFERENCES_LEVEL` kept no separate count, so after an upgrade a *census* runs in steps. It
//! first counts the existing past extents. It then reviews the live extents, to free the space and the copies that were
//! kept because past references looked like uses by other files.

use std::collections::BTreeMap;

use multicast::Moment;
use multicast::levels::PAST_REFERENCES_LEVEL;

use super::copies::ROWS_PER_EXTENT;
use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::rows::history::past::{self, Version};
use crate::rows::history::references::{self, Census};
use crate::rows::store::{Row, key_after};
use crate::rows::{self, history, keys};
use crate::wire::types::BlobRef;
use crate::wire::types::{BlobId, InodeId};
use crate::wire::values::{ExtentRow, Source};

impl Namespace<'_> {
    /// Adds or removes the reference of the past row with this key.
    pub(super) fn add_past_reference(&mut self, key: &[u8], blob: BlobId, change: i64) -> Result<(), Error> {
        self.add_references(blob, change, false)?;
        // A row that the census has not reached is left for the census to count.
        match references::census(self.store)?.is_some_and(|census| census.counts(key)) {
            true => self.count_past_reference(blob, change),
            false => Ok(()),
        }
    }

    fn count_past_reference(&mut self, blob: BlobId, change: i64) -> Result<(), Error> {
        match references::past(self.store, blob)?.saturating_add_signed(change) {
            0 => self.remove(&keys::past_references(blob)),
            count => self.put(keys::past_references(blob), rows::encode(&count)),
        }
    }

    fn lacks_census(&self) -> Result<bool, Error> {
        Ok(self.level >= PAST_REFERENCES_LEVEL && references::census(self.store)?.is_none())
    }

    /// History begins without past rows, so there is nothing to count.
    pub(super) fn skip_census(&mut self) -> Result<(), Error> {
        if self.lacks_census()? {
            self.put(keys::census(), rows::encode(&Census::Done))
        } else {
            Ok(())
        }
    }

    /// Begins the census after an upgrade. Ticks then free the space that history has kept needlessly at lower levels.
    pub(crate) fn begin_census_if_due(&mut self) -> Result<(), Error> {
        if !self.lacks_census()? {
            return Ok(());
        }
        let Some(mut recorder) = history::recorder(self.store)? else {
            return Ok(());
        };
        recorder.note_due(Moment::ZERO);
        self.put_recorder(&recorder)?;
        self.put(keys::census(), rows::encode(&Census::Counting(Vec::new())))
    }

    /// Continues the census by one step.
    pub(crate) fn step_census(&mut self) -> Result<(), Error> {
        let step = self.step_rows.div_ceil(ROWS_PER_EXTENT);
        let next_of = |page: &[Row]| {
            page.last()
                .filter(|_| page.len() == step)
                .map(|(last, _)| key_after(last))
        };
        let next = match references::census(self.store)? {
            None | Some(Census::Done) => return Ok(()),
            Some(Census::Counting(from)) => {
                let page = self.store.scan(&past::prefix(&[keys::EXTENT]), &from, step)?;
                for (key, value) in &page {
                    if let Some((range, _)) = Version::decode(key, value)?.blob()? {
                        self.count_past_reference(range.blob.id, 1)?;
                    }
                }
                next_of(&page).map_or(Census::Reviewing(Vec::new()), Census::Counting)
            }
            Some(Census::Reviewing(from)) => {
                let page = self.store.scan(&[keys::EXTENT], &from, step)?;
                self.review(&page)?;
                next_of(&page).map_or(Census::Done, Census::Reviewing)
            }
        };
        self.put(keys::census(), rows::encode(&next))
    }

    /// Looks again at the blobs of live extents. Compactors and changes of policies may have left such a blob alone,
    /// because its past references made it look shared.
    fn review(&mut self, extents: &[Row]) -> Result<(), Error> {
        // For each file and blob: the number of these extents, and their bytes.
        let mut uses: BTreeMap<(InodeId, BlobRef), (u64, u64)> = BTreeMap::new();
        for (key, value) in extents {
            if let ExtentRow {
                len,
                source: Source::Blob(range),
            } = rows::decode(key, value)?
            {
                let (pieces, bytes) = uses.entry((keys::inode_of(key)?, range.blob)).or_default();
                (*pieces, *bytes) = (*pieces + 1, bytes.saturating_add(len));
            }
        }
        for ((ino, blob), (pieces, bytes)) in uses {
            let Some(file) = self.inode(ino)? else { continue };
            let live = references::live(self.store, blob.id)?;
            // Only if no other file uses the blob does this file's policy alone decide on its copies.
            if live == pieces {
                self.unpin_unwanted(&blob, &file.attr)?;
            }
            // As a compactor does, this takes the other pieces to be as long as these.
            let used = bytes.saturating_mul(live) / pieces;
            self.note_waste(ino, u64::from(blob.content_len()).saturating_sub(used))?;
        }
        Ok(())
    }
}
