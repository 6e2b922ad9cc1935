//! Directories too big to move to another group at once.
//!
//! Their entries are copied ahead in steps, while the directory stays where it is and its updates go on:
//!
//! 1. [`StageMove`](crate::wire::op::FsOp::StageMove) copies some entries, in the order of their cookies, to the group
//!    where the directory is to live. They are invisible there until the inode arrives.
//! 2. New entries come after the last copied cookie. When a copied entry changes, the old home notes its cookie as
//!    stale.
//! 3. [`MoveInode`](crate::wire::op::FsOp::MoveInode) moves the inode with the entries after the last copied cookie,
//!    and those that were noted. If these are too many still, it is refused, and more is copied ahead.
//! 4. The old home drops its entries in steps.
//!
//! An abandoned transfer ends when the directory is removed, when too much of its copy becomes stale, or by a
//! [`CancelMove`](crate::wire::op::FsOp::CancelMove) from a client that wants to start another.
//!
//! An entry's *cookie* is its position in the directory's listing; a new entry gets a higher one than all before it.
//! The old home records the transfer's progress in a `Departing` row, and the new home in an `Arriving` row.

use multicast::ids::GroupId;

use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::execute::verdict::{Agreement, EarlyExit, OpResult, note};
use crate::rows::{self, Arriving, DeferredDelete, Departing, ListingRow, keys};
use crate::wire::contribution::{Chunk, Contribution, InodeBundle, Rank};
use crate::wire::op::FsOp;
use crate::wire::outcome::{Done, Errno};
use crate::wire::types::{FileKind, InodeId, NodeRef};
use crate::wire::values::{Copied, DirentRow};

/// Most bytes of names in one step.
pub(super) const STEP_BYTES_MAX: usize = 256 << 10;

/// The fields of an [`FsOp::StageMove`].
#[derive(Clone, Copy)]
struct Stage {
    dir: NodeRef,
    to: GroupId,
    transfer: u64,
    after: u64,
}

impl Stage {
    fn of(op: &FsOp) -> Option<Self> {
        let FsOp::StageMove {
            dir,
            to,
            transfer,
            after,
        } = *op
        else {
            return None;
        };
        Some(Stage {
            dir,
            to,
            transfer,
            after,
        })
    }

    fn copied(&self) -> Copied {
        Copied {
            transfer: self.transfer,
            upto: self.after,
        }
    }
}

impl Namespace<'_> {
    pub(crate) fn check_stage(&self, op: &FsOp, part: &mut Contribution) -> Result<(), Error> {
        let Some(stage) = Stage::of(op) else { return Ok(()) };
        if stage.dir.home == self.group {
            let checked = self.check_departing(stage);
            part.facts.chunk = note(&mut part.refusals, checked)?;
        }
        if stage.to == self.group {
            self.check_absent(stage.dir, part)?;
            let checked = self.check_arriving(stage);
            note(&mut part.refusals, checked)?;
        }
        Ok(())
    }

    /// Checks in the old home that the step begins a transfer or continues the recorded one, and reads its entries.
    fn check_departing(&self, stage: Stage) -> OpResult<Chunk> {
        let row = self.directory(stage.dir)?;
        if row.attr.ino == InodeId::ROOT {
            return Err(EarlyExit::errno(Rank::Kind, Errno::Busy));
        }
        let departing: Option<Departing> = self.read(&keys::of_inode(keys::DEPARTING, stage.dir.ino))?;
        let matches = match departing {
            None => stage.after == 0 && self.deferred(stage.dir.ino)?.is_none(),
            Some(found) => found.copied == stage.copied() && found.to == stage.to,
        };
        if !matches {
            return Err(EarlyExit::errno(Rank::Limit, Errno::Busy));
        }
        Ok(self.chunk(stage.dir.ino, stage.after)?)
    }

    /// Checks in the new home that the step begins a transfer or continues the recorded one.
    fn check_arriving(&self, stage: Stage) -> OpResult<()> {
        let arriving: Option<Arriving> = self.read(&keys::of_inode(keys::ARRIVING, stage.dir.ino))?;
        match arriving {
            None if stage.after != 0 => Err(EarlyExit::errno(Rank::Limit, Errno::Busy)),
            // Entries from when the directory last lived here still await deletion.
            None if self.deferred(stage.dir.ino)?.is_some() => Err(EarlyExit::again()),
            None => Ok(()),
            Some(found) if found.copied == stage.copied() => Ok(()),
            Some(_) => Err(EarlyExit::errno(Rank::Limit, Errno::Busy)),
        }
    }

    /// The entries after a cookie: as many as one step takes.
    fn chunk(&self, ino: InodeId, after: u64) -> Result<Chunk, Error> {
        let prefix = keys::of_inode(keys::LISTING, ino);
        let page = self
            .store
            .scan(&prefix, &keys::listing(ino, after.saturating_add(1)), self.step_rows)?;
        let mut chunk = Chunk {
            entries: Vec::new(),
            upto: after,
            end: page.len() < self.step_rows,
        };
        let mut bytes = 0;
        for (key, value) in page {
            let row: ListingRow = rows::decode(&key, &value)?;
            let cookie = keys::number_at(&key, prefix.len()).ok_or(Error::CorruptRow { key })?;
            bytes += row.name.len();
            if bytes > STEP_BYTES_MAX {
                chunk.end = false;
                break;
            }
            chunk.entries.push((row.name, DirentRow { node: row.node, cookie }));
            chunk.upto = cookie;
        }
        Ok(chunk)
    }

    pub(crate) fn apply_stage(&mut self, op: &FsOp, agreement: &Agreement) -> Result<Option<Done>, Error> {
        let (Some(stage), Some(chunk)) = (Stage::of(op), &agreement.facts.chunk) else {
            return Ok(None);
        };
        let ino = stage.dir.ino;
        let copied = Copied {
            transfer: stage.transfer,
            upto: chunk.upto,
        };
        if stage.dir.home == self.group {
            let key = keys::of_inode(keys::DEPARTING, ino);
            let stale = self.read::<Departing>(&key)?.map_or(0, |before| before.stale);
            self.put(
                key,
                rows::encode(&Departing {
                    to: stage.to,
                    copied,
                    stale,
                }),
            )?;
        }
        if stage.to == self.group {
            for (name, row) in &chunk.entries {
                self.put_entry(ino, name, *row)?;
            }
            self.put(keys::of_inode(keys::ARRIVING, ino), rows::encode(&Arriving { copied }))?;
        }
        Ok(Some(Done::Staged {
            upto: chunk.upto,
            end: chunk.end,
        }))
    }

    /// Notes that the entry with this cookie has changed or gone, if it was copied ahead. Cancels the transfer once the
    /// corrections exceed one step.
    pub(super) fn note_stale_copy(&mut self, dir: InodeId, cookie: u64) -> Result<(), Error> {
        let key = keys::of_inode(keys::DEPARTING, dir);
        let Some(mut departing) = self.read::<Departing>(&key)? else {
            return Ok(());
        };
        let stale = keys::stale_copy(dir, cookie);
        if cookie > departing.copied.upto || self.store.get(&stale)?.is_some() {
            return Ok(());
        }
        departing.stale += 1;
        if departing.stale > self.step_rows as u64 {
            return self.cancel_departure(dir);
        }
        self.put(stale, Vec::new())?;
        self.put(key, rows::encode(&departing))
    }

    pub(crate) fn cancel_move(&mut self, ino: InodeId) -> OpResult<Done> {
        self.cancel_departure(ino)?;
        self.cancel_arrival(ino)?;
        Ok(Done::Nothing)
    }

    fn cancel_departure(&mut self, ino: InodeId) -> Result<(), Error> {
        let key = keys::of_inode(keys::DEPARTING, ino);
        if self.store.get(&key)?.is_some() {
            self.remove(&key)?;
            self.defer_delete(ino, &DeferredDelete::StaleCopies)?;
        }
        Ok(())
    }

    fn cancel_arrival(&mut self, ino: InodeId) -> Result<(), Error> {
        let key = keys::of_inode(keys::ARRIVING, ino);
        if self.store.get(&key)?.is_some() {
            self.remove(&key)?;
            self.defer_delete(ino, &DeferredDelete::Entries)?;
        }
        Ok(())
    }

    /// Adds the entries that were not copied ahead, or have changed since, to the bundle. `None` if they exceed one
    /// step.
    pub(super) fn load_entries(&self, bundle: &mut InodeBundle, to: GroupId) -> Result<Option<()>, Error> {
        let ino = bundle.row.attr.ino;
        let departing: Option<Departing> = self.read(&keys::of_inode(keys::DEPARTING, ino))?;
        let departing = departing.filter(|departing| departing.to == to);
        bundle.copied = departing.map(|departing| departing.copied);
        let chunk = self.chunk(ino, bundle.copied.map_or(0, |copied| copied.upto))?;
        if !chunk.end {
            return Ok(None);
        }
        bundle.entries = chunk.entries;
        if departing.is_none_or(|departing| departing.stale == 0) {
            return Ok(Some(()));
        }
        let mut bytes = 0;
        for (key, _) in self.rows_of(keys::STALE_COPY, ino)? {
            let cookie = keys::number_at(&key, 9).ok_or(Error::CorruptRow { key })?;
            let key = keys::listing(ino, cookie);
            let now: Option<ListingRow> = self.read(&key)?;
            bytes += now.as_ref().map_or(0, |row| row.name.len());
            bundle.corrected.push((cookie, now.map(|row| (row.name, row.node))));
        }
        Ok((bytes <= STEP_BYTES_MAX).then_some(()))
    }

    /// The progress of a directory's transfer into this group, if one is active.
    pub(super) fn arrived_ahead(&self, ino: InodeId) -> OpResult<Option<Copied>> {
        let arriving: Option<Arriving> = self.read(&keys::of_inode(keys::ARRIVING, ino))?;
        if arriving.is_none() && self.deferred(ino)?.is_some() {
            return Err(EarlyExit::again());
        }
        Ok(arriving.map(|arriving| arriving.copied))
    }

    /// Corrects the entries that were copied ahead, and adds the rest.
    pub(super) fn unload_entries(&mut self, bundle: &InodeBundle) -> Result<(), Error> {
        let ino = bundle.row.attr.ino;
        for (cookie, now) in &bundle.corrected {
            let key = keys::listing(ino, *cookie);
            if let Some(copy) = self.read::<ListingRow>(&key)? {
                let entry = keys::dirent(ino, &copy.name);
                // The name may have been made anew since, and copied under another cookie.
                if self.read::<DirentRow>(&entry)?.is_some_and(|row| row.cookie == *cookie) {
                    self.remove(&entry)?;
                }
                self.remove(&key)?;
            }
            if let Some((name, node)) = now {
                self.put_entry(
                    ino,
                    name,
                    DirentRow {
                        node: *node,
                        cookie: *cookie,
                    },
                )?;
            }
        }
        for (name, entry) in &bundle.entries {
            self.put_entry(ino, name, *entry)?;
        }
        self.remove(&keys::of_inode(keys::ARRIVING, ino))
    }

    /// Drops the entries of a directory that has left: at once if they are few.
    pub(super) fn drop_entries(&mut self, ino: InodeId, count: u64) -> Result<(), Error> {
        let key = keys::of_inode(keys::DEPARTING, ino);
        let was_transferred = self.store.get(&key)?.is_some();
        self.remove(&key)?;
        if was_transferred || count > self.step_rows as u64 || self.deferred(ino)?.is_some() {
            return self.defer_delete(ino, &DeferredDelete::Entries);
        }
        for kind in [keys::DIRENT, keys::LISTING] {
            for (key, _) in self.rows_of(kind, ino)? {
                self.remove(&key)?;
            }
        }
        Ok(())
    }
}

/// True if a directory's transfer got as far in its old home as in its new one.
pub(super) fn is_copied_alike(bundle: &InodeBundle, ahead: Option<Copied>) -> bool {
    bundle.row.attr.kind != FileKind::Directory || bundle.copied == ahead
}
