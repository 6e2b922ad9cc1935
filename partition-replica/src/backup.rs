//! What a backup reads from a primary, and the stores in which a restore works. The caller moves the bytes.
//!
//! A *checkpoint* is all rows of a group as of one log index, passed in *parts* of bounded size. Both its export and
//! its import verify the rows against the digest that is stored among them. A *moment* is a logical time that names one
//! consistent state of all groups. A group has *closed* a moment once nothing can execute at it any more.

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use metadata::rows::keys::FOREIGN_KIND_MIN;
use metadata::rows::store::{BatchStore, DigestCheck, Row, Store, WriteSet};
use multicast::ids::{Ballot, GroupId, Level, LogIndex, ReplicaId};
use multicast::{Core, Moment, OrderState, TransferHeader};

use crate::error::{Error, Result};
use crate::storage::state::{GroupState, ReadView, StagedState, StateDb};

/// A part of a checkpoint ends once it takes this much memory.
const PART_BYTES: usize = 1 << 20;
/// What a row takes beside its key and value, which are often shorter.
const ROW_OVERHEAD_BYTES: usize = 96;
/// The memory of a restore's stores.
const SCRATCH_MEMORY_BYTES: usize = 192 << 20;

/// A part of a checkpoint: rows of a group's state, in the order of their keys.
pub type Rows = Vec<(Bytes, Bytes)>;
/// Takes the parts of a checkpoint.
pub type Sink<'a> = &'a mut dyn FnMut(Rows) -> std::result::Result<(), String>;

/// Where a replica's state stands in its log.
#[derive(Clone, Debug)]
pub struct LogPosition {
    /// The last applied entry.
    pub applied: LogIndex,
    /// The group's level after that entry.
    pub level: Level,
    /// The latest moment that the state has closed.
    pub closed: Moment,
    /// The state's current moment: no executed command has a later one.
    pub moment: Moment,
    /// A command of several groups is under way.
    pub has_unfinished: bool,
    /// The digest of the state's namespace.
    pub digest: u128,
    /// How often an operator has continued the group without its quorum. Each time may have reused log indexes.
    pub times_forced: u64,
    /// The group's voters.
    pub voters: Vec<ReplicaId>,
    /// The ballot of the entry at `applied`.
    pub(crate) ballot: Ballot,
    /// The entries that the group has skipped instead of executing them.
    pub(crate) skipped: BTreeSet<LogIndex>,
}

impl LogPosition {
    pub(crate) fn of(core: &Core, state: &GroupState) -> Option<LogPosition> {
        let order = core.order();
        Some(LogPosition {
            applied: order.applied(),
            level: order.level(),
            closed: order.closed_moment(),
            moment: order.moment(),
            has_unfinished: order.executed_through() < order.applied(),
            digest: metadata::rows::store::stored_digest(state).ok()?,
            times_forced: order.membership().map_or(0, |members| members.times_forced()),
            voters: core.membership().voters().map(|voter| voter.replica).collect(),
            ballot: core.transfer_header()?.entry.ballot,
            skipped: order.skipped().clone(),
        })
    }
}

/// Passes the rows whose key `is_wanted` to `sink`, and fails in the end if they contradict their digest.
pub(crate) fn export(
    view: &ReadView<'_>,
    is_wanted: fn(&[u8]) -> bool,
    sink: Sink<'_>,
) -> std::result::Result<(), String> {
    let (mut part, mut bytes, mut digest) = (Rows::new(), 0, DigestCheck::default());
    for row in view.all_rows() {
        let (key, value) = row.map_err(|error| error.to_string())?;
        if !is_wanted(&key) {
            continue;
        }
        digest.add(&key, &value);
        bytes += key.len() + value.len() + ROW_OVERHEAD_BYTES;
        part.push((key.into(), value.into()));
        if bytes >= PART_BYTES {
            sink(std::mem::take(&mut part))?;
            bytes = 0;
        }
    }
    if !digest.agrees() {
        return Err("the replica's rows are corrupt: run `globalfs fsck --online` for details".to_owned());
    }
    sink(part)
}

/// A checkpoint that is being written beside a state.
pub struct Import {
    group: GroupId,
    staged: StagedState,
    digest: DigestCheck,
}

impl Import {
    pub(crate) fn begin(group: GroupId, state: &GroupState) -> Result<Import> {
        Ok(Import {
            group,
            staged: state.stage()?,
            digest: DigestCheck::default(),
        })
    }

    /// Writes the next part.
    pub fn put(&mut self, rows: &Rows) -> Result<()> {
        if rows
            .iter()
            .any(|(key, _)| key.is_empty() || GroupState::is_own_key(key))
        {
            return Err(self
                .staged
                .state()
                .damaged("the checkpoint has a row that belongs to no group"));
        }
        rows.iter().for_each(|(key, value)| self.digest.add(key, value));
        self.staged.put(rows)
    }

    /// Verifies the rows, and makes them the state, durably. `founding_record` has the group's encoded first settings.
    pub(crate) fn finish(self, state: &GroupState, founding_record: &[u8]) -> Result<OrderState> {
        let group = self.group;
        let staged = self.into_verified(state)?;
        let order = OrderState::load(group, staged.state().order_rows()?);
        let order = order.map_err(|error| state.damaged(error.to_string()))?;
        staged.finish(&[], founding_record, order.applied())?;
        state.replace_by(&staged)?;
        state.drop_replaced()?;
        Ok(order)
    }

    /// The rows beside `state`, unless they contradict their digest.
    pub(crate) fn into_verified(self, state: &GroupState) -> Result<StagedState> {
        if !self.digest.agrees() {
            return Err(state.damaged("the checkpoint's rows contradict their digest"));
        }
        Ok(self.staged)
    }
}

/// How far a replica's log goes.
#[derive(Clone, Copy, Debug)]
pub struct LogEnd {
    /// The number of its state's generation.
    pub generation: u64,
    /// The last entry that it knows to be committed.
    pub committed: LogIndex,
    /// The ballot of its last entry.
    pub ballot: Ballot,
    /// The index of that entry.
    pub index: LogIndex,
}

/// What the buckets have beyond a [`LogEnd`].
#[derive(Default)]
pub struct BackupSearch {
    /// `None` if the backup is not further ahead.
    pub state: Option<BackupState>,
    /// The regions whose buckets could not be listed.
    pub unlisted: Vec<String>,
}

/// A group's backup, replayed to its end.
pub struct BackupState {
    /// All rows, with those of the ordering state.
    pub rows: ScratchState,
    /// The last entry.
    pub end: TransferHeader,
    /// The store and the directory that hold `rows`. Dropped last.
    pub storage: Box<dyn Send>,
}

/// Supplies the first rows of the groups of a restored cluster.
#[derive(Clone)]
pub struct Seed {
    /// The groups that have such rows.
    pub groups: BTreeSet<GroupId>,
    /// Writes a group's rows.
    pub load: Arc<LoadSeed>,
}

/// See [`Seed::load`].
pub type LoadSeed = dyn Fn(GroupId, &mut Import) -> std::result::Result<(), String> + Send + Sync;

impl fmt::Debug for Seed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Seed({:?})", self.groups)
    }
}

/// Temporary states of groups, in a directory that the caller removes.
pub struct Scratch {
    db: StateDb,
    is_cancelled: Arc<AtomicBool>,
}

/// The temporary state of one group in a `Scratch`.
#[derive(Clone)]
pub struct ScratchState {
    group: GroupId,
    state: GroupState,
    is_cancelled: Arc<AtomicBool>,
}

impl Scratch {
    /// Creates the store in an empty directory. Its scans fail once `is_cancelled` is set, which ends any long work on
    /// it.
    pub fn create(folder: &Path, is_cancelled: Arc<AtomicBool>) -> Result<Scratch> {
        // The row cache is divided as for two groups: one group is worked on at a time, and gets a large share.
        StateDb::open(folder, &[], 2, SCRATCH_MEMORY_BYTES).map(|db| Scratch { db, is_cancelled })
    }

    /// A group's state, which is empty at first.
    pub fn state(&self, group: GroupId) -> Result<ScratchState> {
        self.db.add(group)?;
        Ok(ScratchState {
            group,
            state: self.db.group(group)?,
            is_cancelled: self.is_cancelled.clone(),
        })
    }
}

impl ScratchState {
    /// Begins to load a checkpoint, discarding any unfinished one.
    pub fn import(&self) -> Result<Import> {
        Import::begin(self.group, &self.state)
    }

    /// Replaces the state by a complete checkpoint, and returns the checkpoint's ordering state.
    pub fn install(&self, import: Import) -> Result<OrderState> {
        import.finish(&self.state, &[])
    }

    /// Stores the changes of the ordering state since it was loaded, or last stored.
    pub fn store_order(&self, order: &mut OrderState) -> Result<()> {
        self.state
            .write(WriteSet::default(), &order.drain_changes(), LogIndex::ZERO)
    }

    /// Passes all rows to `sink`, with the stored ordering state.
    pub(crate) fn export_all(&self, sink: Sink<'_>) -> std::result::Result<(), String> {
        let view = self.state.read_view().map_err(|error| error.to_string())?;
        export(&view, |_| true, sink)
    }

    /// Makes a checkpoint from the namespace's rows, with the rows of `order` in place of the stored ordering state.
    pub fn export(&self, mut order: OrderState, sink: Sink<'_>) -> std::result::Result<(), String> {
        let view = self.state.read_view().map_err(|error| error.to_string())?;
        // A key's first byte is its kind, and the namespace uses only the kinds below `FOREIGN_KIND_MIN`.
        export(&view, |key| key[0] < FOREIGN_KIND_MIN, sink)?;
        let rows = order.drain_changes().into_iter();
        sink(
            rows.filter_map(|(key, value)| Some((GroupState::order_key(&key).into(), value?.into())))
                .collect(),
        )
    }
}

impl Store for ScratchState {
    fn get(&self, key: &[u8]) -> std::result::Result<Option<Vec<u8>>, metadata::Error> {
        self.state.get(key)
    }

    fn scan(&self, prefix: &[u8], start: &[u8], limit: usize) -> std::result::Result<Vec<Row>, metadata::Error> {
        if self.is_cancelled.load(Ordering::Relaxed) {
            return Err(metadata::Error::StoreFailed("the work was cancelled".into()));
        }
        self.state.scan(prefix, start, limit)
    }
}

impl BatchStore for ScratchState {
    fn write(&mut self, writes: WriteSet) -> std::result::Result<(), metadata::Error> {
        let written = self.state.write(writes, &[], LogIndex::ZERO);
        written.map_err(|error: Error| metadata::Error::StoreFailed(error.to_string()))
    }
}
