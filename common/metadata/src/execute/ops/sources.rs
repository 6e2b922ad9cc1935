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
//!
//! Whoever finds that an object is gone reports its slices. Those of files are *unreadable*, which operators are told
//! and which makes a followed import refresh the files. Those of past versions can never be had again, so the group
//! gives them up: they would otherwise keep the source needed, and fail as pending copies, for as long as history lasts.

use std::collections::BTreeMap;

use multicast::levels::IMPORT_RECORDS_LEVEL;

use super::copies::Reference;
use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::execute::verdict::{EarlyExit, OpResult};
use crate::rows::history::references;
use crate::rows::sources::{self, Standing, Unadopted};
use crate::rows::{self, BlobRow, copies, keys};
use crate::wire::contribution::Rank;
use crate::wire::copies::InodePolicy;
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
        // From level 9 on the sender has looked for slices that are between two groups.
        let may_be_in_transit = self.level < IMPORT_RECORDS_LEVEL && before.departed > 0;
        if state == SourceState::Removed && (before.is_needed() || may_be_in_transit) {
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
            standing: if slice.is_exempt {
                Standing::Exempt
            } else {
                Standing::Needed
            },
        };
        self.put_unadopted(blob.id, &row)
    }

    /// A blob has lost its last reference here. If `beyond` is set, another group may still refer to it, so an
    /// unadopted slice keeps counting, as *departed*.
    pub(super) fn release_slice(&mut self, blob: BlobId, beyond: bool) -> Result<(), Error> {
        match self.forget_slice(blob)? {
            Some(row) if beyond && row.standing != Standing::Gone => self.put_unadopted(
                blob,
                &Unadopted {
                    standing: Standing::Departed,
                    ..row
                },
            ),
            Some(_) | None => Ok(()),
        }
    }

    /// False for a slice that is to get no copies. `own` is the policy of a file that refers to it. Also ends a standing
    /// that no longer fits.
    pub(super) fn subject_to_policies(
        &mut self,
        blob: &BlobRef,
        own: &InodePolicy,
        how: Reference,
    ) -> Result<bool, Error> {
        if blob.slice().is_none() {
            return Ok(true);
        }
        let Some(row) = sources::unadopted(self.store, blob.id)? else {
            return Ok(true);
        };
        match row.standing {
            Standing::Needed | Standing::Departed => return Ok(true),
            Standing::Exempt => {
                // `sync` promises that the cluster has the bytes, and an adoption ends with the source.
                if own.sync == 0 && sources::source_use(self.store, &row.source)?.state == SourceState::Open {
                    return Ok(false);
                }
            }
            Standing::Gone if how == Reference::Scanned => return Ok(false),
            // A past version was restored.
            Standing::Gone => self.put(keys::unreadable(blob.id), rows::encode(blob))?,
        }
        self.set_standing(blob.id, row, Standing::Needed)?;
        Ok(true)
    }

    /// Lets data policies apply to a slice that was imported with `--no-copies`.
    pub(super) fn end_exemption(&mut self, blob: BlobId) -> Result<(), Error> {
        match sources::unadopted(self.store, blob)? {
            Some(row) if row.standing == Standing::Exempt => self.set_standing(blob, row, Standing::Needed),
            Some(_) | None => Ok(()),
        }
    }

    /// Takes the report that a slice's object is gone. It does not count while a bucket is known to have the slice.
    pub(super) fn note_gone(&mut self, blob: &BlobRef) -> Result<(), Error> {
        let Some(row) = sources::unadopted(self.store, blob.id)? else {
            return Ok(());
        };
        let has_copy = !copies::places(self.store, blob.id)?.stored.is_empty();
        if blob.slice().is_none() || row.standing == Standing::Departed || has_copy {
            return Ok(());
        }
        // The restore of a backup makes past versions present without an update of their files.
        if row.standing == Standing::Gone && references::live(self.store, blob.id)? > 0 {
            return self.want_copies(blob, &InodePolicy::default(), Reference::Written);
        }
        self.put(keys::unreadable(blob.id), rows::encode(blob))?;
        self.give_up_if_only_past(blob.id)
    }

    /// Gives up an unreadable slice to which no file refers any more.
    pub(super) fn give_up_if_only_past(&mut self, blob: BlobId) -> Result<(), Error> {
        if self.store.get(&keys::unreadable(blob))?.is_none() || references::live(self.store, blob)? > 0 {
            return Ok(());
        }
        self.note_readable(blob)?;
        self.forget_copies(blob)?;
        match sources::unadopted(self.store, blob)? {
            Some(row) => self.set_standing(blob, row, Standing::Gone),
            None => Ok(()),
        }
    }

    /// Takes a slice from the unreadable ones, if it is among them.
    pub(super) fn note_readable(&mut self, blob: BlobId) -> Result<(), Error> {
        let key = keys::unreadable(blob);
        if self.store.get(&key)?.is_some() {
            self.remove(&key)?;
        }
        Ok(())
    }

    fn set_standing(&mut self, blob: BlobId, row: Unadopted, standing: Standing) -> Result<(), Error> {
        self.count_slice(&row, -1)?;
        self.put_unadopted(blob, &Unadopted { standing, ..row })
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
        self.note_readable(blob)?;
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
        match row.standing {
            Standing::Needed | Standing::Exempt => {
                totals.slices = totals.slices.saturating_add_signed(sign);
                totals.bytes = totals.bytes.saturating_add_signed(sign * i64::from(row.content_len));
            }
            Standing::Departed => totals.departed = totals.departed.saturating_add_signed(sign),
            Standing::Gone => {}
        }
        self.put(keys::source(&row.source), rows::encode(&totals))
    }
}
