//! Keeps count of the [slices](crate::wire::sources) for which a source is still needed.
//!
//! A *source* is an outside bucket whose objects were imported as files. A *slice* is a blob that stands for a range of
//! such an object. It is *unadopted* until it has been copied into the bucket of its *origin*, the region in its id. A
//! *replicator* is a task that makes such copies.
//!
//! A source must not be removed while any file depends on it, and a walk of the tree would miss files that move. So a
//! group records a slice as unadopted in the very update that gives it the slice, whether by an import or by a move. The
//! record ends only when a replicator has put the slice into its origin's bucket, or nothing can refer to it any more.
//!
//! A source's object may be deleted at any time, so any copy of its slices may be the last. A group therefore never
//! forgets all copies of a slice that it refers to. When a file moves, the group tells the new group where they are.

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
    blobs
        .filter(|blob| blob.slice().is_some())
        .map(|blob| (blob.id, blob))
        .collect()
}

impl Namespace<'_> {
    /// Records a source's state, unless the sender's topology is older than the one that the state came from. When
    /// adoption begins, the following `Tick` entries of the log request the copies of all the source's slices.
    pub(super) fn change_source(&mut self, change: &SourceChange) -> OpResult<Done> {
        let SourceChange {
            ref source,
            state,
            topology,
        } = *change;
        let before = sources::source_use(self.store, source)?;
        if topology < before.topology {
            return Err(EarlyExit::errno(Rank::NameTaken, Errno::Exists));
        }
        if state == SourceState::Removed && before.is_needed() {
            return Err(EarlyExit::errno(Rank::Limit, Errno::Busy));
        }

        self.put(
            keys::source(source),
            rows::encode(&SourceUse {
                state,
                topology,
                ..before
            }),
        )?;
        if before.state == SourceState::Open && state != SourceState::Open && before.slices > 0 {
            self.rescan_for_copies()?;
        }
        Ok(Done::Nothing)
    }

    /// Refuses the import of a slice from a closed source. Also refuses to share an unadopted slice by a descriptor
    /// that lacks its source, which is the form that tenants get: nobody could read the new extent.
    /// `is_fresh` says that the blob is new with this update, and not shared from an existing extent.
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

    /// For extents that move here from another group: takes over that group's knowledge of which regions have their
    /// slices. Call it before the extents' references are counted.
    pub(super) fn receive_slices(&mut self, extents: &[(u64, ExtentRow)]) -> Result<(), Error> {
        for (id, slice) in slices_of(extents) {
            let regions = self.command.protection.slices.get(&id).cloned().unwrap_or_default();
            // The origin's bucket has the slice, so it is adopted.
            if regions.contains(&id.origin) {
                self.forget_slice(id)?;
                continue;
            }

            let is_referenced = self
                .read(&keys::blob(id))?
                .is_some_and(|row: BlobRow| row.references > 0);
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
        let row = Unadopted {
            source: source.clone(),
            content_len: blob.content_len(),
            has_departed: false,
        };
        self.put_unadopted(blob.id, &row)
    }

    /// A blob has lost its last reference here. If `beyond` is set, another group may still refer to it, so an
    /// unadopted slice keeps counting, as *departed*.
    pub(super) fn release_slice(&mut self, blob: BlobId, beyond: bool) -> Result<(), Error> {
        match self.forget_slice(blob)? {
            Some(row) if beyond => self.put_unadopted(
                blob,
                &Unadopted {
                    has_departed: true,
                    ..row
                },
            ),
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
        let Some(row) = sources::unadopted(self.store, blob)? else {
            return Ok(None);
        };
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
