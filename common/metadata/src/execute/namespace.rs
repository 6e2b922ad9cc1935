//! The state machine that applies a group's log to its part of the namespace.
//!
//! Execution is deterministic, so that all replicas compute the same rows. An update takes one of two paths. If it has
//! one destination by its nature, `run_alone` executes it, and undoes its writes if it is refused. If it may involve
//! several groups it is *joint*: each destination first computes a *contribution*, which has its refusals and the facts
//! that the others need. From all contributions each destination derives the same *verdict*, and `run_joint` then
//! writes this group's part. Between the two steps the command is *prepared*, and the keys of its *footprint* (the keys
//! that it declares) are locked.
//!
//! Long work is spread over many log entries. It continues after each command, or at *ticks*, which the primary logs
//! while work is left. A *beat* is the record that begins a new *moment*, the unit of time in history. A method that
//! ends in `_beside` also takes what the log knows of the commands that are prepared meanwhile.
//!
//! Ticks continue the deferred deletes, and four scans. One applies a changed data policy, and the *pruner* drops past
//! rows that no snapshot shows. The other two build the index of changes, and count history's references to blobs (the
//! *census*). A beat starts those that are due, and maintains the *catalog* of snapshots. Ticks also
//! finish queueing the copies of large imported files.

mod machine;

use bytes::Bytes;
use multicast::command::{Command, Key};
use multicast::ids::{GroupId, LogIndex, SessionId};
use multicast::levels::{ACCESS_LEVEL, HOLDERS_LEVEL, JOURNAL_LEVEL};
use multicast::{Contributions, Level, LockedKeys, Moment};
use serde::de::DeserializeOwned;

use crate::error::Error;
use crate::execute::command_state::{CommandState, Undo};
use crate::execute::verdict::{self, EarlyExit, OpResult};
use crate::rows::history::references::{self, Census};
use crate::rows::history::{self, index, past};
use crate::rows::store::{Store, StoreMut};
use crate::rows::{self, Correction, Counters, Volume, copies, holders, keys, volume};
use crate::wire::codec;
use crate::wire::contribution::{Contribution, Facts, Protection, Rank, Refusal};
use crate::wire::footprint::key_inode;
use crate::wire::history::Touched;
use crate::wire::holders::Decision;
use crate::wire::op::FsOp;
use crate::wire::outcome::{Done, Errno, Fact, OpError, Outcome};
use crate::wire::types::{Attr, FileKind, InodeId, NodeRef, TimeNs};
use crate::wire::validate::validate;
use crate::wire::values::InodeRow;

/// Most rows that one log entry creates or removes beyond those it names; the rest is deferred to later entries.
pub const STEP_ROWS_MAX: usize = 2048;

/// The changes made by executed updates, for cache invalidation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Keys whose cached answers are invalid. May repeat.
    pub keys: Vec<Key>,
    /// Those occurrences in `keys` that have left a file's content, size and home as they were.
    pub same_content: Vec<Key>,
    /// Keys of inodes that are no longer as the command's outcome shows them. They count as changed after it.
    pub outdated: Vec<Key>,
    /// Sessions that have become holders of inodes without a name, and must release them.
    pub orphans: Vec<(SessionId, InodeId)>,
    /// Inodes that await a [`Decision`] from this entry on.
    pub undecided: Vec<InodeId>,
    /// Files that got a name after their contents had been deleted, which operators must hear of.
    pub emptied: Vec<InodeId>,
    /// Sessions that have lost the leases of a journal without knowing it. Their copies must stop answering.
    pub revoked: Vec<SessionId>,
    /// Sessions that were opened, with their owners' identities.
    pub opened: Vec<(SessionId, String)>,
    /// This group's contribution refuses a tenant's command, so the tenant must not be subscribed to its keys.
    pub refuses_tenant: bool,
}

/// The unfinished commands beside an executing one.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Surroundings<'a> {
    /// An unfinished command is about to change something that this one changes.
    is_contended: bool,
    /// All that unfinished commands are about to change.
    pub(crate) locked: LockedKeys<'a>,
}

/// One group's part of the namespace, over a store that is [`crate::Overlay`] in a replica.
///
/// Execution is total: whatever a payload says, there is an outcome. Only the store can fail: then
/// [`Namespace::failure`] says so, and nothing of this batch may be written.
pub struct Namespace<'s> {
    pub(crate) group: GroupId,
    pub(crate) volume: Volume,
    /// Not a type parameter, because every user would compile the whole namespace again.
    pub(crate) store: &'s mut dyn StoreMut,
    pub(crate) changes: Changes,
    pub(crate) failure: Option<Error>,
    /// The budget of rows for one step of long work: `STEP_ROWS_MAX`, except in tests and restores.
    pub(crate) step_rows: usize,
    /// The group's feature level. Behaviour that differs from the first release must be conditional on it or, for
    /// updates that may have several destinations, on the level in [`verdict::Agreement`].
    pub(crate) level: Level,
    /// The time of the log entry that is being applied.
    pub(crate) now: TimeNs,
    /// The index of that entry.
    pub(crate) index: LogIndex,
    /// The moment at which rows are written.
    pub(crate) moment: Moment,
    /// The group's moment, which is later than `moment` while a command finishes late.
    group_moment: Moment,
    /// History is on.
    pub(crate) is_recording: bool,
    /// Present while file times are corrected after a wrong clock (see `file_time`). A copy of the stored row.
    pub(crate) correction: Option<Correction>,
    pub(crate) command: CommandState,
}

impl<'s> Namespace<'s> {
    /// Opens the namespace in a store that was initialised by [`genesis`](crate::rows::genesis::genesis).
    pub fn open(group: GroupId, store: &'s mut dyn StoreMut) -> Result<Self, Error> {
        let volume = volume(store)?;
        if volume.group != group {
            return Err(Error::OtherGroup {
                found: volume.group,
                expected: group,
            });
        }
        Ok(Namespace {
            correction: rows::read(store, &keys::correction())?,
            is_recording: history::recorder(store)?.is_some_and(|recorder| recorder.since.is_some()),
            ..Namespace::new(volume, store)
        })
    }

    /// A namespace without history and without a correction of time. Reads nothing.
    pub(super) fn new(volume: Volume, store: &'s mut dyn StoreMut) -> Self {
        Namespace {
            correction: None,
            is_recording: false,
            group: volume.group,
            volume,
            store,
            changes: Changes::default(),
            failure: None,
            command: CommandState::default(),
            step_rows: STEP_ROWS_MAX,
            level: Level::NEWEST,
            now: TimeNs(0),
            index: LogIndex::ZERO,
            moment: Moment::ZERO,
            group_moment: Moment::ZERO,
        }
    }

    /// Sets the moment, for drivers without a log.
    pub fn set_moment(&mut self, moment: Moment) {
        (self.moment, self.group_moment) = (moment, moment);
    }

    /// Does the work of a beat at the current moment.
    pub fn beat_at(&mut self, now: TimeNs) {
        self.now = now;
        let begun = self.beat_catalog().and_then(|()| self.begin_census_if_due());
        let done = begun
            .and_then(|()| self.begin_pass_if_due())
            .and_then(|()| self.beat_index());
        self.record_failure(done);
    }

    /// Overrides the level, which defaults to the newest. When driven by a log, every entry sets it.
    pub fn set_level(&mut self, level: Level) {
        self.level = level;
    }

    /// Smaller steps than [`STEP_ROWS_MAX`], for tests: the same on all replicas of all groups.
    pub fn set_step_rows(&mut self, rows: usize) {
        self.step_rows = rows;
    }

    /// Computes this group's contribution to a multi-group command: its part of the verdict, and the data that the
    /// others need. Changes nothing. Acceptance depends only on state that the command's footprint protects.
    pub fn contribute(&mut self, command: &Command) -> Bytes {
        self.contribute_beside(false, command)
    }

    /// As [`Namespace::contribute`]. `is_contended`: another unfinished command is about to change something that this
    /// one changes.
    fn contribute_beside(&mut self, is_contended: bool, command: &Command) -> Bytes {
        let contribution = match admit(command).ok().filter(|op| level_of(command, op) <= self.level) {
            Some(op) => self
                .in_scope_of(command, |this| this.contribution_unless_leased(&op))
                .and_then(|mut part| {
                    // With these rows the other groups can tell the client the directories' new attributes.
                    if part.refusals.is_empty() && !is_contended {
                        part.facts.directories = self.changing_directories(&op)?;
                    }
                    // The data policies that promises require, for inodes that the update brings into other trees.
                    part.protection = self.protection(&op, &part.facts)?;
                    Ok(part)
                }),
            // Every destination detects the invalid payload itself when it executes.
            None => Ok(Contribution {
                level: self.level,
                ..Contribution::default()
            }),
        };

        let is_accepted =
            self.level >= ACCESS_LEVEL && contribution.as_ref().is_ok_and(|part| part.refusals.is_empty());
        self.changes.refuses_tenant |= !is_accepted && codec::is_from_tenant(&command.payload);
        let time = self.correction.map(|_| self.now);
        self.record_failure(contribution.map(|part| codec::encode_contribution(&Contribution { time, ..part })))
    }

    /// Executes a command and returns its encoded [`Outcome`]. `contributions` holds those of all its destinations if
    /// there are several.
    pub fn execute(&mut self, now: TimeNs, command: &Command, contributions: &Contributions) -> Bytes {
        self.execute_beside(now, Surroundings::default(), command, contributions)
    }

    /// As [`Namespace::execute`], in a log.
    fn execute_beside(
        &mut self,
        now: TimeNs,
        around: Surroundings<'_>,
        command: &Command,
        contributions: &Contributions,
    ) -> Bytes {
        self.now = now;
        // Forget what deferred work has touched: it has changed nothing that programs see.
        self.command.touched.clear();
        self.command.protection = Protection::default();
        let outcome = self
            .in_scope_of(command, |this| this.run(now, around, command, contributions))
            .and_then(|done| self.record_touched().map(|()| done));

        // Each command also does a step of the deferred deletes, at the group's moment and not at the command's.
        let keys_before_drain = self.changes.keys.len();
        self.moment = self.group_moment;
        let drained = self.drain(around.locked);
        self.record_failure(drained);

        let outcome = outcome.and_then(|outcome| match command.is_multi_group() {
            // All destinations must return the same outcome.
            true => self.note_outdated(&outcome).map(|()| outcome),
            false => self.refresh_allocated(outcome, keys_before_drain),
        });
        self.record_failure(outcome.map(|outcome| codec::encode_outcome(&outcome)))
    }

    /// Updates `allocated` in the outcome after the deferred deletes that followed the update: the client caches the
    /// outcome and gets no invalidation for them. The changed keys up to `keys_before_drain` are the update's own.
    fn refresh_allocated(&self, mut outcome: Outcome, keys_before_drain: usize) -> Result<Outcome, Error> {
        let stepped = &self.changes.keys[keys_before_drain..];
        if stepped.is_empty() {
            return Ok(outcome);
        }
        for attr in outcome.iter_mut().flat_map(Done::inodes_mut) {
            if stepped.contains(&key_inode(attr.ino))
                && let Some(row) = self.inode(attr.ino)?
            {
                attr.allocated = row.attr.allocated;
            }
        }
        Ok(outcome)
    }

    /// Notes the files whose `allocated` differs from that in the outcome. Below [`HOLDERS_LEVEL`] deferred deletes
    /// ignore locks, so they may have changed it since this group's contribution.
    fn note_outdated(&mut self, outcome: &Outcome) -> Result<(), Error> {
        for attr in outcome
            .iter()
            .flat_map(Done::inodes)
            .filter(|attr| attr.kind == FileKind::File)
        {
            if attr.home == self.group
                && self
                    .inode(attr.ino)?
                    .is_some_and(|row| row.attr.allocated != attr.allocated)
            {
                self.changes.outdated.push(key_inode(attr.ino));
            }
        }
        Ok(())
    }

    /// A session was registered in this group.
    pub fn session_opened(&mut self, session: SessionId) {
        self.open_beside(LockedKeys::default(), session);
    }

    fn open_beside(&mut self, locked: LockedKeys<'_>, session: SessionId) {
        let done = self.finish_closing(locked, session).and_then(|()| {
            // A renewal keeps the owner.
            let row = self.store.get(&keys::session(session))?;
            self.put(keys::session(session), row.unwrap_or_default())
        });
        self.record_failure(done);
    }

    /// A session ended: it holds nothing any more.
    pub fn session_closed(&mut self, session: SessionId) {
        self.close_beside(LockedKeys::default(), session);
    }

    fn close_beside(&mut self, locked: LockedKeys<'_>, session: SessionId) {
        let done = self.forget_session(session).and_then(|()| self.drain(locked));
        self.record_failure(done);
    }

    /// Continues deferred work.
    pub fn tick(&mut self) {
        self.tick_beside(LockedKeys::default());
    }

    fn tick_beside(&mut self, locked: LockedKeys<'_>) {
        let drained = self
            .drain(locked)
            .and_then(|()| self.scan_for_copies())
            .and_then(|()| self.prune());
        let indexed = drained
            .and_then(|()| self.step_index())
            .and_then(|()| self.step_protection())
            .and_then(|()| self.step_census());
        self.record_failure(indexed);
    }

    /// Makes every session a holder of every undecided inode, as a primary does that gets no holdings. For drivers
    /// without a log.
    pub fn decide_without_holdings(&mut self) {
        let done = holders::undecided(self.store).and_then(|undecided| {
            let inodes = undecided.into_iter().map(|(_, ino)| (ino, Vec::new())).collect();
            let decision = Decision {
                through: self.index,
                silent: self.sessions(usize::MAX)?,
                inodes,
            };
            self.apply_decision(LockedKeys::default(), &decision)
        });
        self.record_failure(done);
    }

    /// True if work without a footprint must leave the inode alone: a prepared command has based its verdict on it.
    pub(crate) fn is_locked(&self, locked: LockedKeys<'_>, ino: InodeId) -> bool {
        self.level >= HOLDERS_LEVEL && locked.contains(key_inode(ino))
    }

    /// Takes the changes made since the last call.
    pub fn take_changes(&mut self) -> Changes {
        std::mem::take(&mut self.changes)
    }

    /// Why the store failed, if it did: nothing that was written since [`Namespace::open`] may be kept.
    #[must_use]
    pub fn failure(&self) -> Option<&Error> {
        self.failure.as_ref()
    }

    /// The store, with what was written.
    #[must_use]
    pub fn store(&self) -> &dyn StoreMut {
        self.store
    }

    /// Keeps the first error for `failure`, and returns a placeholder, since the caller must discard the batch.
    fn record_failure<T: Default>(&mut self, result: Result<T, Error>) -> T {
        result.unwrap_or_else(|error| {
            self.failure.get_or_insert(error);
            T::default()
        })
    }

    /// Admits a command, executes it by the path that fits it, and notes the keys that it has changed.
    fn run(
        &mut self,
        now: TimeNs,
        around: Surroundings<'_>,
        command: &Command,
        contributions: &Contributions,
    ) -> Result<Outcome, Error> {
        let op = match admit(command) {
            Ok(op) => op,
            Err(errno) => return Ok(Err(OpError::Errno(errno))),
        };
        let session = command.id.session;

        // A command of several groups gets these refusals through its contributions, so that all destinations agree.
        if !command.is_multi_group()
            && let Some(refusal) = self.single_group_refusal(now, command, &op)?
        {
            return Ok(Err(refusal));
        }

        if let FsOp::Batch(batch) = &op {
            (self.command.updates, self.command.is_in_journal) = (batch.entries.len().max(1), true);
            let outcome = self.run_batch(now, session, batch, around);
            (self.command.updates, self.command.is_in_journal) = (1, false);
            return Ok(Ok(Done::Batch(Box::new(outcome?))));
        }

        // The attributes that other groups' directories will have after the update.
        let mut far = Vec::new();
        // `unchanged`: the update has succeeded without any change.
        let (outcome, unchanged) = if !op.outline().is_joint {
            (self.run_alone(now, session, &op)?, false)
        } else if command.is_multi_group() {
            let knows = |part: &Contribution| level_of(command, &op) <= part.level;
            let contributions = received(command, contributions).filter(|parts| parts.iter().all(knows));
            far = contributions
                .iter()
                .flatten()
                .flat_map(|part| self.remote_directories(now, &op, part))
                .collect();
            self.command.protection = Protection::merged(contributions.as_deref().unwrap_or_default());
            self.run_joint(now, session, &op, contributions)?
        } else {
            let contribution = self.contribution(&op)?;
            self.run_joint(now, session, &op, Some(vec![contribution]))?
        };

        if outcome.is_err() && command.is_multi_group() && self.level >= JOURNAL_LEVEL {
            // A contribution may have refused because of a lease, but it cannot write, so the recall is recorded here.
            self.recall_leases(now, &op)?;
        }
        if let Ok(done) = &outcome
            && !unchanged
        {
            self.record_uncovered(&op, done)?;
            let footprint = command.footprint(self.group).unwrap_or_default();
            self.note_changed(
                &op,
                done,
                footprint.iter().filter(|(_, mode)| mode.changes()).map(|(key, _)| *key),
            );
        }

        // The client caches the directories' new attributes, so they are left out if a prepared command may have
        // outdated them.
        match outcome {
            Ok(done) if !around.is_contended => {
                let mut directories = self.directories_of(&op)?;
                if !unchanged {
                    directories.append(&mut far);
                }
                Ok(Ok(done.with_directories(directories)))
            }
            outcome => Ok(outcome),
        }
    }

    /// Why a command of this group alone must not run now. Recalls the leases that are in its way.
    fn single_group_refusal(&mut self, now: TimeNs, command: &Command, op: &FsOp) -> Result<Option<OpError>, Error> {
        if level_of(command, op) > self.level {
            return Ok(Some(OpError::Errno(Errno::Malformed)));
        }
        if let Some(errno) = self.scope_refusal(op)? {
            return Ok(Some(OpError::Errno(errno)));
        }

        // If a journal has a lease on one of the inodes, the client retries until the recall has ended the lease. A
        // journal's own batch has its leases checked when it runs.
        let needs_recall = self.level >= JOURNAL_LEVEL && !matches!(op, FsOp::Batch(_));
        let is_leased = needs_recall && self.recall_leases(now, op)?;
        Ok(is_leased.then(|| OpError::Stale(Vec::new())))
    }

    /// The directories of this group whose entries an update is about to change.
    fn changing_directories(&self, op: &FsOp) -> Result<Vec<InodeRow>, Error> {
        let mut rows: Vec<InodeRow> = Vec::new();
        for dir in op.outline().names_in(self.group).map(|name| name.parent) {
            if rows.iter().all(|row| row.attr.ino != dir.ino) {
                rows.extend(self.inode(dir.ino)?);
            }
        }
        Ok(rows)
    }

    /// Computes the attributes that another group's directories will have after the update, from its contribution.
    fn remote_directories(&self, now: TimeNs, op: &FsOp, part: &Contribution) -> Vec<Attr> {
        let outline = op.outline();
        let remote = part.facts.directories.iter().filter(|row| row.attr.home != self.group);
        let after = |row: &InodeRow| {
            let mut changed = row.clone();
            for name in outline.names.iter().filter(|name| name.parent.ino == row.attr.ino) {
                name.change.make(&mut changed, name.links, self.touch(now));
            }
            changed.attr
        };
        remote.map(after).collect()
    }

    /// The directories that an update which has executed may have changed, as they are now.
    fn directories_of(&self, op: &FsOp) -> Result<Vec<Attr>, Error> {
        let mut found: Vec<Attr> = Vec::new();
        for node in op.outline().directories() {
            if node.home == self.group
                && found.iter().all(|attr| attr.ino != node.ino)
                && let Some(row) = self.inode(node.ino)?
            {
                found.push(row.attr);
            }
        }
        Ok(found)
    }

    /// Decides on an update that may have several destinations, and does this group's part of it. Also says whether it
    /// succeeded without changing anything.
    pub(crate) fn run_joint(
        &mut self,
        now: TimeNs,
        session: SessionId,
        op: &FsOp,
        contributions: Option<Vec<Contribution>>,
    ) -> Result<(Outcome, bool), Error> {
        let verdict = match contributions {
            Some(contributions) => verdict::join(now, contributions),
            None => Err(OpError::Errno(Errno::Malformed)),
        };
        let agreement = match verdict {
            Ok(agreement) if crate::execute::ops::crosses_border(op, &agreement.facts) => {
                return Ok((Err(OpError::Errno(Errno::AccessDenied)), false));
            }
            Ok(agreement) => agreement,
            Err(error) => return Ok((Err(error), false)),
        };

        let done = match op {
            FsOp::Create { .. } => self.apply_create(op, &agreement)?,
            FsOp::Link { node, parent, name } => self.apply_link(*node, *parent, name, &agreement)?,
            FsOp::Unlink {
                parent,
                name,
                target,
                keep_open,
            }
            | FsOp::Rmdir {
                parent,
                name,
                target,
                keep_open,
            } => {
                let holder = keep_open.then_some(session);
                self.apply_remove(*parent, name, *target, session, holder, &agreement)?
            }
            FsOp::Publish(publish) => self.apply_publish(publish, session, &agreement)?,
            FsOp::Rename { .. } => return self.apply_rename(op, session, &agreement),
            FsOp::MoveInode { parent, name, node, to } => {
                return Ok((self.apply_move(*parent, name, *node, *to, &agreement)?, false));
            }
            FsOp::MoveInodes { inodes, to } => Some(self.apply_moves(inodes, *to, session, &agreement)?),
            FsOp::Repair(repair) => self
                .apply_repair(repair, agreement.time)
                .map(|()| Some(Done::Nothing))?,
            FsOp::SkipVolume { inode, policy } => self.apply_skip_volume(inode.node, policy)?,
            FsOp::StageMove { .. } => self.apply_stage(op, &agreement)?,
            // `run_alone` executes all other operations.
            _ => None,
        };
        // A contribution that lacks what its group owes can only come from a group that disagrees on the rules.
        Ok((done.ok_or(OpError::Errno(Errno::Malformed)), false))
    }

    /// As [`Namespace::contribution`], for a command of several groups. Leased inodes may change at any moment, so
    /// nothing is said about them.
    fn contribution_unless_leased(&self, op: &FsOp) -> Result<Contribution, Error> {
        let refusal = match self.scope_refusal(op)? {
            // The first rank, so that no other refusal tells more.
            Some(errno) => EarlyExit::errno(Rank::Malformed, errno),
            None if self.level < JOURNAL_LEVEL || self.leases_against(op)?.is_empty() => return self.contribution(op),
            None => EarlyExit::again(),
        };
        let mut part = Contribution {
            level: self.level,
            ..Contribution::default()
        };
        verdict::note::<()>(&mut part.refusals, Err(refusal))?;
        Ok(part)
    }

    /// This group's part of the verdict on an update that may have several destinations.
    pub(crate) fn contribution(&self, op: &FsOp) -> Result<Contribution, Error> {
        let mut part = Contribution {
            level: self.level,
            ..Contribution::default()
        };
        match op {
            FsOp::Create { .. } => self.check_create(op, &mut part)?,
            FsOp::Link { node, parent, name } => self.check_link(*node, *parent, name, &mut part)?,
            FsOp::Unlink {
                parent, name, target, ..
            } => self.check_unlink(*parent, name, *target, &mut part)?,
            FsOp::Rmdir {
                parent, name, target, ..
            } => self.check_rmdir(*parent, name, *target, &mut part)?,
            FsOp::Publish(publish) => self.check_publish(publish, &mut part)?,
            FsOp::Rename { .. } => self.check_rename(op, &mut part)?,
            FsOp::MoveInode { parent, name, node, to } => self.check_move(*parent, name, *node, *to, &mut part)?,
            FsOp::MoveInodes { inodes, to } => self.check_moves(inodes, *to, &mut part)?,
            FsOp::Repair(repair) => _ = verdict::note(&mut part.refusals, self.check_repair(repair))?,
            FsOp::SkipVolume { inode, policy } => self.check_skip_volume(inode, policy, &mut part)?,
            FsOp::StageMove { .. } => self.check_stage(op, &mut part)?,
            // `run_alone` executes all other operations.
            _ => {}
        }
        if !part.refusals.is_empty() {
            // One refusal decides the verdict, so no group needs the facts.
            part.facts = Facts::default();
        }
        Ok(part)
    }

    /// Executes an update that has one destination by its nature. A refused one leaves nothing behind.
    pub(crate) fn run_alone(&mut self, now: TimeNs, session: SessionId, op: &FsOp) -> Result<Outcome, Error> {
        self.command.undo = Some(Undo::new());
        let touched = self.command.touched.len();
        let step = match op {
            FsOp::SetAttr { node, set } => self.set_attr(now, *node, set),
            FsOp::Write { .. } => self.write(now, op),
            FsOp::WriteAndSet { node, at, changes, set } => self.write_and_set(now, *node, *at, changes, set),
            FsOp::SetXattr {
                node,
                name,
                value,
                condition,
            } => self.set_xattr(now, *node, name, value, *condition),
            FsOp::RemoveXattr { node, name } => self.remove_xattr(now, *node, name),
            FsOp::Lock { .. } => self.lock(session, op),
            FsOp::ReleaseOrphans { inodes, .. } => self.release_orphans(session, inodes),
            FsOp::SetPlacement { dir, placement } => self.set_placement(now, *dir, *placement),
            FsOp::Collected { blobs, .. } => self.collected(blobs),
            FsOp::CancelMove { dir, .. } => self.cancel_move(*dir),
            FsOp::ReserveNumbers { .. } => self.reserve_numbers(session),
            FsOp::CreateWritten { .. } => self.create_written(now, session, op),
            FsOp::CreateNameless { .. } => self.create_nameless(now, session, op),
            FsOp::Import { change, .. } => self.change_imports(change),
            // Only a publish with new content, or of an import, runs alone; the others are joint.
            FsOp::Publish(publish) => self.publish_new(now, session, publish),
            FsOp::Accessed { files, .. } => self.accessed(now, files),
            FsOp::SetTopology { after, document } => self.set_topology(*after, document),
            FsOp::Register(change) => self.register(change),
            FsOp::Access(change) => self.change_access(change),
            FsOp::SetData { regions, .. } => self.set_data(regions),
            FsOp::Policy { change, .. } => self.change_policy(change),
            FsOp::SetInodeData { node, policy, from } => self.set_inode_data(*node, policy, *from),
            FsOp::Rewrite(rewrite) => self.rewrite_all(std::slice::from_ref(rewrite), None),
            FsOp::RewriteMany { origin, rewrites, .. } => self.rewrite_all(rewrites, Some(*origin)),
            FsOp::Compacted { files, .. } => self.compacted(files),
            FsOp::Ledger { label, change } => self.change_ledger(*label, change),
            FsOp::Share { label, change, .. } => self.change_share(*label, change),
            FsOp::Unprotect { dir } => self.unprotect(*dir),
            FsOp::Catalog(change) => self.change_catalog(change),
            FsOp::Retain { retention, .. } => self.retain(retention).map(|()| Done::Nothing).map_err(Into::into),
            FsOp::Missing { region, blobs, .. } => Ok(self.note_missing(*region, blobs)?),
            FsOp::Replicate {
                direction,
                reports,
                claim,
                ..
            } => self.replicate(*direction, reports, *claim),
            FsOp::Create { .. }
            | FsOp::Link { .. }
            | FsOp::Unlink { .. }
            | FsOp::Rmdir { .. }
            | FsOp::Rename { .. }
            | FsOp::StageMove { .. }
            | FsOp::Batch(_)
            | FsOp::MoveInodes { .. }
            | FsOp::SkipVolume { .. }
            | FsOp::Repair(_)
            | FsOp::MoveInode { .. } => Err(EarlyExit::errno(Rank::Malformed, Errno::Malformed)),
        };

        let before = self.command.undo.take().unwrap_or_default();
        match step {
            Ok(done) => Ok(Ok(done)),
            Err(EarlyExit::Failed(error)) => Err(error),
            // The part that was done stays, so caches are invalidated. `Stale` makes the client ask for the rest.
            Err(EarlyExit::Unfinished) => {
                let touched = op
                    .destinations()
                    .into_iter()
                    .flat_map(|destination| destination.footprint);
                self.changes
                    .keys
                    .extend(touched.filter(|(_, mode)| mode.changes()).map(|(key, _)| key));
                Ok(Err(OpError::Stale(Vec::new())))
            }
            Err(EarlyExit::Refused(refusal)) => {
                self.command.touched.truncate(touched);
                for (key, value) in before {
                    match value {
                        Some(value) => self.store.put(key, value)?,
                        None => self.store.delete(&key)?,
                    }
                }
                Ok(Err(refusal.error))
            }
        }
    }
}

/// True while a tick has work to do. The deferred deletes of inodes that `is_locked` do not count: they may have to
/// wait for as long as a region is cut off.
pub fn needs_ticks(store: &dyn Store, is_locked: impl Fn(InodeId) -> bool) -> Result<bool, Error> {
    let is_scanning = copies::policy(store)?.is_some_and(|policy| policy.unscanned.is_some());
    let recorder = history::recorder(store)?.unwrap_or_default();
    let is_indexing = index::state(store)?.is_some_and(|index| index.position.is_some() || recorder.since.is_none());
    let is_counting = references::census(store)?.is_some_and(|census| census != Census::Done);
    let has_scan = is_scanning || recorder.position.is_some() || is_indexing || is_counting;
    let has_unprotected = store.get(&keys::HAS_UNPROTECTED)?.is_some();
    Ok(has_scan || has_unprotected || crate::execute::ops::can_drain(store, is_locked)?)
}

/// Access to rows, for the families of operations.
impl Namespace<'_> {
    pub(crate) fn read<T: DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>, Error> {
        rows::read(self.store, key)
    }

    /// Writes a row. Saves its old value for history and in the undo log, where those are in use.
    pub(crate) fn put(&mut self, key: Vec<u8>, mut value: Vec<u8>) -> Result<(), Error> {
        if self.is_recording && past::is_versioned(&key) {
            let moment = self.save(&key, Some(&value))?;
            value = past::stamped(&key, value, moment);
        }
        self.remember(&key)?;
        self.store.put(key, value)
    }

    /// Writes a row whose key cannot exist yet, because its number was just issued.
    pub(crate) fn put_new(&mut self, key: Vec<u8>, mut value: Vec<u8>) -> Result<(), Error> {
        if self.is_recording && past::is_versioned(&key) {
            value = past::stamped(&key, value, self.moment);
        }
        if let Some(undo) = &mut self.command.undo {
            undo.entry(key.clone()).or_insert(None);
        }
        self.store.put_new(key, value)
    }

    pub(crate) fn remove(&mut self, key: &[u8]) -> Result<(), Error> {
        if self.is_recording && past::is_versioned(key) {
            self.save(key, None)?;
        }
        self.remember(key)?;
        self.store.delete(key)
    }

    /// Saves the key's value in the undo log.
    fn remember(&mut self, key: &[u8]) -> Result<(), Error> {
        if let Some(undo) = &mut self.command.undo
            && !undo.contains_key(key)
        {
            undo.insert(key.to_vec(), self.store.get(key)?);
        }
        Ok(())
    }

    pub(crate) fn inode(&self, ino: InodeId) -> Result<Option<InodeRow>, Error> {
        self.read(&keys::inode(ino))
    }

    /// An inode that a verdict has found here, or that a row here refers to.
    pub(crate) fn owned_inode(&self, ino: InodeId) -> Result<InodeRow, Error> {
        self.inode(ino)?
            .ok_or_else(|| Error::CorruptRow { key: keys::inode(ino) })
    }

    pub(crate) fn put_inode(&mut self, row: &InodeRow) -> Result<(), Error> {
        self.note_touched(|| Touched::Inode(row.attr.ino));
        self.put(keys::inode(row.attr.ino), rows::encode(row))
    }

    /// The inode that an update names, if it is here and of the expected kind.
    pub(crate) fn subject(&self, node: NodeRef) -> OpResult<InodeRow> {
        match self.inode(node.ino)? {
            Some(row) if row.attr.kind == node.kind => Ok(row),
            // The ancestors in a tenant's rename may be anybody's inodes.
            Some(row) if !self.may_read(row.attr.label()) => Err(EarlyExit::errno(Rank::Malformed, Errno::Forbidden)),
            Some(row) => Err(EarlyExit::stale(Fact::Attr(Box::new(row.attr)))),
            None => Err(self.absent(node.ino)?),
        }
    }

    /// The directory that an update names.
    pub(crate) fn directory(&self, dir: NodeRef) -> OpResult<InodeRow> {
        let row = self.subject(dir)?;
        if row.attr.kind != FileKind::Directory {
            return Err(EarlyExit::errno(Rank::NameMissing, Errno::NotDirectory));
        }
        if row.attr.nlink == 0 {
            return Err(EarlyExit::errno(Rank::NameMissing, Errno::NotFound));
        }
        Ok(row)
    }

    /// The refusal for an inode that is not here: it has moved, is still being created, or is gone.
    fn absent(&self, ino: InodeId) -> Result<EarlyExit, Error> {
        if let Some(home) = self.read(&keys::of_inode(keys::FORWARD, ino))? {
            let error = OpError::Moved { ino, home };
            return Ok(EarlyExit::Refused(Refusal {
                rank: Rank::Moved,
                error,
            }));
        }
        if self.is_unborn(ino)? {
            // Its creation may have executed in the directory's group, and not yet here: the client asks again.
            return Ok(EarlyExit::Refused(Refusal {
                rank: Rank::Stale,
                error: OpError::Stale(Vec::new()),
            }));
        }
        Ok(EarlyExit::errno(Rank::Gone, Errno::StaleHandle))
    }

    pub(crate) fn counters(&self) -> Result<Counters, Error> {
        Ok(self.read(&keys::counters())?.unwrap_or_default())
    }

    pub(crate) fn put_counters(&mut self, counters: &Counters) -> Result<(), Error> {
        self.put(keys::counters(), rows::encode(counters))
    }
}

/// Decodes and validates a command's operation, and checks its declared footprint.
fn admit(command: &Command) -> Result<FsOp, Errno> {
    let op = codec::decode_op(&command.payload).map_err(|_| Errno::Malformed)?;
    validate(&op)?;
    // Undeclared keys would escape ordering.
    if op.destinations() == command.destinations {
        Ok(op)
    } else {
        Err(Errno::Malformed)
    }
}

/// The lowest level at which a command may execute.
fn level_of(command: &Command, op: &FsOp) -> Level {
    if codec::is_from_tenant(&command.payload) {
        op.level().max(ACCESS_LEVEL)
    } else {
        op.level()
    }
}

/// Decodes every destination's contribution; `None` if one is missing or makes no sense.
fn received(command: &Command, contributions: &Contributions) -> Option<Vec<Contribution>> {
    let decode = |group| codec::decode_contribution(contributions.get(group)?).ok();
    command.groups().map(decode).collect()
}
