//! Keeps count of the [slices](crate::wire::sources) for which a source is still needed.
//!
//! A source must not be removed while any file depends on it, and a walk of the tree would miss files that move. So a
//! group records a slice as unadopted in the very update that gives it the slice, whether by an import or by a move. The
//! record ends only when a replicator has put the slice into its origin's bucket, or nothing can refer to it any more.
//!
//! An object may be deleted at any time, so any copy of its slices may be the last. A group therefore never forgets all
//! copies of a slice that it refers to, and tells them to the group to which a file moves.

use std::collections::BTreeMap;

use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::execute::verdict::{EarlyExit, OpResult};
use crate::rows::sources::{self, Unadopted};
use crate::rows::{self, BlobRow, keys};
use crate::wire::contribution::Rank;
use crate::wire::outcome::{Done, Errno, Fact};
use crate::wire::sources::{SourceChange, SourceState, SourceUse};
use crate::wire::types::{BlobId, BlobRef};
use crate::wire::values::{ExtentRow, Source};

/// The slices to which the extents refer.
pub(super) fn slices_of(extents: &[(u64, ExtentRow)]) -> BTreeMap<BlobId, &BlobRef> {
    let blobs = extents.iter().filter_map(|(_, extent)| match &extent.source {
        Source::Blob(range) => Some(&range.blob),
        Source::Zero | Source::Inline(_) => None,
    });
    blobs.filter(|blob| blob.slice().is_some()).map(|blob| (blob.id, blob)).collect()
}

impl Namespace<'_> {
    /// Records a source's state. When adoption begins, ticks request the copies of all its slices.
    pub(super) fn change_source(&mut self, change: &SourceChange) -> OpResult<Done> {
        let SourceChange { ref source, state, topology } = *change;
        let before = sources::source_use(self.store, source)?;
        if topology < before.topology {
            return Err(EarlyExit::errno(Rank::NameTaken, Errno::Exists));
        }
        if state == SourceState::Removed && before.is_needed() {
            return Err(EarlyExit::errno(Rank::Limit, Errno::Busy));
        }

        self.put(keys::source(source), rows::encode(&SourceUse { state, topology, ..before }))?;
        if before.state == SourceState::Open && state != SourceState::Open && before.slices > 0 {
            self.rescan_for_copies()?;
        }
        Ok(Done::Nothing)
    }

    /// Refuses the import of a slice from a closed source. Also refuses to share an unadopted slice by a descriptor that
    /// lacks its source, as older clients and tenants have it: nobody could read the new extent.
    pub(super) fn check_slice(&self, blob: &BlobRef, is_fresh: bool) -> OpResult<()> {
        match blob.slice() {
            Some(slice) if is_fresh => match sources::source_use(self.store, &slice.object.source)?.state {
                SourceState::Open | SourceState::Adopting => Ok(()),
                SourceState::Closed | SourceState::Removed => Err(EarlyExit::errno(Rank::Kind, Errno::NotPermitted)),
            },
            None if !is_fresh && sources::unadopted(self.store, blob.id)?.is_some() => {
                Err(EarlyExit::stale(Fact::BlobGone(blob.id)))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Adds what the old group of arriving extents knows about their slices to what this group knows. Call it before
    /// their references are counted.
    pub(super) fn receive_slices(&mut self, extents: &[(u64, ExtentRow)]) -> Result<(), Error> {
        for (id, slice) in slices_of(extents) {
            let regions = self.command.protection.slices.get(&id).cloned().unwrap_or_default();
            if regions.contains(&id.origin) {
                self.forget_slice(id)?;
                continue;
            }

            let is_referenced = self.read(&keys::blob(id))?.is_some_and(|row: BlobRow| row.references > 0);
            if !is_referenced {
                self.note_slice(slice)?;
            }
            for region in regions {
                self.note_copy(id, region)?;
            }
        }
        Ok(())
    }

    /// The group has got a blob that its origin lacks. If it is a slice, it counts as unadopted.
    pub(super) fn note_slice(&mut self, blob: &BlobRef) -> Result<(), Error> {
        let Some(slice) = blob.slice() else { return Ok(()) };
        let source = &slice.object.source;
        if sources::source_use(self.store, source)?.state == SourceState::Removed {
            return Ok(());
        }

        self.forget_slice(blob.id)?;
        let row = Unadopted { source: source.clone(), content_len: blob.content_len(), has_departed: false };
        self.put_unadopted(blob.id, &row)
    }

    /// A blob has lost its last reference here. `beyond`: another group may refer to it.
    pub(super) fn release_slice(&mut self, blob: BlobId, beyond: bool) -> Result<(), Error> {
        match self.forget_slice(blob)? {
            Some(row) if beyond => self.put_unadopted(blob, &Unadopted { has_departed: true, ..row }),
            Some(_) | None => Ok(()),
        }
    }

    /// The state of a blob's source, if the blob is an unadopted slice.
    pub(super) fn state_if_unadopted(&self, blob: &BlobRef) -> Result<Option<SourceState>, Error> {
        match blob.slice() {
            Some(slice) if sources::unadopted(self.store, blob.id)?.is_some() => {
                Ok(Some(sources::source_use(self.store, &slice.object.source)?.state))
            }
            Some(_) | None => Ok(None),
        }
    }

    /// Removes and returns the record of an unadopted slice, if the blob has one.
    pub(super) fn forget_slice(&mut self, blob: BlobId) -> Result<Option<Unadopted>, Error> {
        let Some(row) = sources::unadopted(self.store, blob)? else { return Ok(None) };
        self.remove(&keys::unadopted(blob))?;
        self.count_slice(&row, -1)?;
        Ok(Some(row))
    }

    fn put_unadopted(&mut self, blob: BlobId, row: &Unadopted) -> Result<(), Error> {
        self.put(keys::unadopted(blob), rows::encode(row))?;
        self.count_slice(row, 1)
    }

    /// Adds a slice to its source's totals, or with a `sign` of -1 takes it out.
    fn count_slice(&mut self, row: &Unadopted, sign: i64) -> Result<(), Error> {
        let mut totals = sources::source_use(self.store, &row.source)?;
        if row.has_departed {
            totals.departed = totals.departed.saturating_add_signed(sign);
        } else {
            totals.slices = totals.slices.saturating_add_signed(sign);
            totals.bytes = totals.bytes.saturating_add_signed(sign * i64::from(row.content_len));
        }
        self.put(keys::source(&row.source), rows::encode(&totals))
    }
}
