//! The store's side of state copies: reading all rows, staging received ones, and switching to them atomically.
//!
//! A copy is *staged* in a column family of its own, whose name ends in the next higher number. A stored pointer names
//! the group's live family, so one write switches to the copy, and a crash leaves the old state or the new one.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use multicast::ids::LogIndex;
use parking_lot::RwLock;
use quick_cache::sync::Cache;

use super::family::{family_name, pointer};
use super::{CopiedRows, FOUNDING_RECORD, GroupState, META, ORDER, ReadView, RowWeight};
use crate::error::{Error, Result};

/// Free space that a copy leaves for the log and the other replicas; on a small disk, a twentieth of its size.
const ROOM_LEFT_BYTES: u64 = 1 << 30;

impl GroupState {
    /// True for replica-local keys, which are not part of the group's state.
    pub fn is_own_key(key: &[u8]) -> bool {
        key.first() == Some(&META)
    }

    /// The key under which a row of the ordering state is stored.
    pub fn order_key(suffix: &[u8]) -> Vec<u8> {
        [&[ORDER], suffix].concat()
    }

    /// Creates an empty state beside this one to receive a copy, discarding any earlier attempt.
    pub fn stage(&self) -> Result<StagedState> {
        let live = self.family.read().clone();
        let first = family_name(self.group);
        let generation: u64 = match live.strip_prefix(&first).map(|end| end.trim_start_matches('-')) {
            Some("") => 0,
            Some(end) => end
                .parse()
                .map_err(|_| self.damaged("the group's column family has an invalid name"))?,
            None => return Err(self.damaged("the group's column family has an invalid name")),
        };
        let name = format!("{first}-{}", generation.wrapping_add(1));
        if self.db.family(&name).is_some() {
            self.db.drop_family(&name)?;
        }
        self.db.create_family(&name)?;
        Ok(StagedState {
            state: GroupState {
                family: Arc::new(RwLock::new(name)),
                flushing: Arc::default(),
                flushed: Arc::default(),
                pending: Arc::default(),
                rows: Arc::new(Cache::with_weighter(1, 1, RowWeight)),
                ..self.clone()
            },
        })
    }

    /// Switches to the staged state, atomically even across a crash. The caller excludes readers and writers. The old
    /// state stays on disk until [`GroupState::drop_replaced`] or the next start.
    pub fn replace_by(&self, staged: &StagedState) -> Result<()> {
        let name = staged.state.family.read().clone();
        let applied = staged.state.applied_index()?;
        self.db.set(&pointer(self.group), Some(&name))?;
        // A thread that writes pending rows holds this lock throughout, so they cannot land in the new family.
        let mut pending = self.pending.write();
        *self.family.write() = name;
        pending.clear();
        drop(pending);
        self.rows.clear();
        self.flushed.store(applied.0, Ordering::Release);
        Ok(())
    }

    /// Drops the replaced state. Existing read views keep it alive until they are released.
    pub fn drop_replaced(&self) -> Result<()> {
        let _flushing = self.flushing.lock();
        let live = self.family.read().clone();
        let first = family_name(self.group);
        let generation: u64 = live
            .strip_prefix(&format!("{first}-"))
            .and_then(|end| end.parse().ok())
            .unwrap_or(0);
        let before = match generation {
            0 => return Ok(()),
            1 => first,
            _ => format!("{first}-{}", generation - 1),
        };
        if self.db.family(&before).is_some() {
            self.db.drop_family(&before)?;
        }
        Ok(())
    }
}

/// A state that a copy is written to, beside the one that it is to replace.
pub struct StagedState {
    state: GroupState,
}

impl StagedState {
    /// The rows received so far.
    pub fn state(&self) -> &GroupState {
        &self.state
    }

    /// False if the disk is so full that the node's other replicas might stop.
    pub fn has_room(&self) -> Result<bool> {
        let path = self.state.db.path();
        let disk = rustix::fs::statvfs(path).map_err(|error| Error::file(path)(error.into()))?;
        let (free, all) = (
            disk.f_bavail.saturating_mul(disk.f_frsize),
            disk.f_blocks.saturating_mul(disk.f_frsize),
        );
        Ok(free > ROOM_LEFT_BYTES.min(all / 20))
    }

    /// Deletes an incomplete or obsolete copy.
    pub fn discard(self) -> Result<()> {
        let name = self.state.family.read().clone();
        self.state.db.drop_family(&name)
    }

    /// True while RocksDB has much of the copy left to flush or compact. Writing more would stall all groups.
    pub fn is_behind(&self) -> Result<bool> {
        self.state.family()?.is_behind()
    }

    /// Writes rows of a copy. Not durable before [`StagedState::finish`].
    pub fn put(&self, rows: &[(Bytes, Bytes)]) -> Result<()> {
        self.state
            .family()?
            .write(&mut rows.iter().map(|(key, value)| (&key[..], Some(&value[..]))), 0)
    }

    /// Writes the replica-local rows. The whole copy is durable on return.
    pub fn finish(
        &self,
        order: &[(Vec<u8>, Option<Vec<u8>>)],
        founding_record: &[u8],
        applied: LogIndex,
    ) -> Result<()> {
        let rows: Vec<_> = order
            .iter()
            .map(|(suffix, value)| (GroupState::order_key(suffix), value))
            .collect();
        let rows = rows.iter().map(|(key, value)| (key.as_slice(), value.as_deref()));
        self.state
            .write_batch(0, rows.chain([(FOUNDING_RECORD, Some(founding_record))]), applied)?;
        self.state.flush_now()
    }
}

impl ReadView<'_> {
    /// All rows of the group's state, without the replica-local ones.
    pub fn all_rows(&self) -> CopiedRows<'_> {
        self.0.rows_before(&[META])
    }
}
