//! A mount's journals (`durability=fsync`), which save the round trip of each update. The mount obtains *leases*, the
//! sole right to change certain inodes, and keeps a *copy* of their rows. An update of leased inodes is executed on the
//! copy and answered at once. It becomes an *entry* of the group's journal, and entries are committed in *batches*.
//! `metadata::wire::journal` has the group's side.
//!
//! Entries that were answered but never committed are a *loss*. An *origin* is a set of programs that may depend on
//! each other's changes, such as a login; after a loss of its entries, its next update fails.
//!
//! The driver's duties:
//!
//! 1. Pass every update to [`Journals::update`] and every read to [`Journals::read`]. After `Wait`, ask again when a
//!    batch has been answered.
//! 2. Send each batch that [`Journals::poll`] returns under one command id, and report the reply to
//!    [`Journals::handle_reply`] after the session has seen it. Poll again at [`Journals::next_poll`], which any call
//!    may bring forward.
//! 3. After each of these calls, and before making another or sending a batch, drop [`Journals::outdated`] from the
//!    kernel's cache and call [`Journals::forget_outdated`].
//! 4. Report the end of each upload that an entry waits for to [`Journals::handle_upload`]. If the bucket is full,
//!    report that to [`Journals::handle_full_bucket`] instead, and try again.
//!
//! **Order.** A journal is committed in order. Every other update waits until the entries that were accepted before it
//! are committed. So a crash loses only the latest changes, and no other mount sees an effect before its cause.
//!
//! Times are measured on any clock that never goes back and that counts sleep.

mod losses;
mod policy;
mod running;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metadata::wire::footprint::key_inode;
use metadata::wire::journal::Batch;
use metadata::wire::op::FsOp;
use metadata::wire::outcome::{Done, Outcome};
use metadata::wire::read::{ReadAnswer, ReadOp, ReadResult};
use metadata::wire::types::{Attr, BlobId, InodeId};
use multicast::command::Key;
use multicast::ids::{GroupId, SessionId};

use crate::progress::Progress;
use losses::Losses;
pub use losses::{Loss, Origin};
use policy::Policy;
use running::{Continuation, Journal};

/// The journals of one session, at most one per group.
#[derive(Debug)]
pub struct Journals {
    session: SessionId,
    /// A journal ends when its copy may have grown beyond this size.
    copy_bytes_max: usize,
    running: BTreeMap<GroupId, Journal>,
    policy: Policy,
    losses: Losses,
    /// The id of the newest journal. Later journals get greater ids.
    last_id: u64,
    /// The position that the next entry gets.
    next: Position,
    /// See [`Journals::pause`].
    paused_until: Duration,
    /// The keys that the kernel must drop before any answer from a copy is given.
    outdated: Vec<(GroupId, Key)>,
}

/// A place in the order in which the mount has accepted entries, over all groups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(u64);

/// The circumstances of one update.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    /// [`Journals::position`] when the call began.
    pub after: Position,
    /// [`Journals::losses`] when the call began.
    pub losses: u64,
    /// `None` for the mount's own background work.
    pub origin: Option<Origin>,
    /// False if the update must be a command of its own: it was sent before, or its group has no journals.
    pub may_journal: bool,
    /// The update names blobs that are not in the bucket yet. Its entry, and all later entries, stay in the mount until
    /// the blobs are there. After [`UpdateStep::Send`] the driver must wait for the blobs itself.
    pub is_uploading: bool,
}

/// The decision on an update.
#[derive(Debug, PartialEq, Eq)]
pub enum UpdateStep {
    /// This is its outcome. If it has succeeded, it is an entry now.
    Answer(Outcome),
    /// Send it as a command of its own.
    Send,
    /// Ask again later.
    Wait,
    /// Fail it: its origin may have built on entries that were lost.
    Stop,
}

/// The decision on a read.
#[derive(Debug, PartialEq, Eq)]
pub enum ReadStep {
    /// This is its answer.
    Answer(ReadResult),
    /// Ask a replica, then call [`Journals::amend`].
    Send,
    /// Ask again later.
    Wait,
}

impl Journals {
    /// Starts without journals. A journal ends when its copy may have grown to `copy_bytes_max`.
    #[must_use]
    pub fn new(session: SessionId, copy_bytes_max: usize) -> Journals {
        let (running, policy, losses, next, paused_until, outdated) = Default::default();
        Journals {
            session,
            copy_bytes_max,
            running,
            policy,
            losses,
            last_id: 0,
            next,
            paused_until,
            outdated,
        }
    }

    /// Continues the session of a previous process, which used no journal id above `last_id`. The other arguments are
    /// its unreported losses: the affected inodes, the origins to stop, and whether the next commit of the mount must
    /// fail.
    pub fn resume(&mut self, last_id: u64, inodes: BTreeSet<InodeId>, origins: BTreeSet<Origin>, owes_loss: bool) {
        self.last_id = last_id;
        self.losses = Losses::inherited(inodes, origins, owes_loss);
    }

    /// An empty journal that ends those of the previous process, whose leases would otherwise have to time out.
    #[must_use]
    pub fn closing_batch(home: GroupId, last_id: u64) -> Batch {
        Batch {
            home,
            journal: last_id,
            begins: true,
            entries: Vec::new(),
            requests: Vec::new(),
            ends: true,
        }
    }

    /// The origins that must be stopped if the process dies now.
    pub fn origins_at_risk(&self) -> impl Iterator<Item = Origin> {
        self.running
            .values()
            .filter_map(Journal::origins_at_risk)
            .chain([self.losses.origins()])
            .flatten()
            .copied()
    }

    /// The position after all entries so far.
    #[must_use]
    pub fn position(&self) -> Position {
        self.next
    }

    /// The number of journals that have lost entries.
    #[must_use]
    pub fn losses(&self) -> u64 {
        self.losses.count()
    }

    /// Accepts no entries before this time: every update is a command of its own.
    pub fn pause(&mut self, until: Duration) {
        self.paused_until = self.paused_until.max(until);
    }

    /// The inodes that uncommitted entries change.
    #[must_use]
    pub fn uncommitted_inodes(&self) -> BTreeSet<InodeId> {
        self.running.values().flat_map(Journal::uncommitted_inodes).collect()
    }

    /// The inodes for which [`Journals::take_loss`] is true.
    #[must_use]
    pub fn lost_inodes(&self) -> BTreeSet<InodeId> {
        self.losses.inodes().clone()
    }

    /// True if the next commit of the whole mount must fail.
    #[must_use]
    pub fn owes_loss(&self) -> bool {
        self.losses.is_any()
    }

    /// Decides on an update.
    pub fn update(&mut self, now: Duration, progress: &Progress, op: &FsOp, caller: Caller) -> UpdateStep {
        let inodes = op.guarded_inodes();
        // An update that needs no lease is never stopped, so that locks are still released.
        if !inodes.is_empty()
            && caller
                .origin
                .is_some_and(|origin| self.losses.stops(origin, caller.losses))
        {
            return UpdateStep::Stop;
        }

        // A journal that waits for a full bucket needs the space that releasing removed files frees. So a release may
        // overtake the entries, unless one of them changes a released file.
        if let FsOp::ReleaseOrphans { inodes: orphans, .. } = op
            && self.waiting_for_room().is_some()
            && self.commit_before(caller.after, |_, changed| {
                changed.iter().any(|ino| orphans.contains(ino))
            })
        {
            return UpdateStep::Send;
        }

        // Earlier entries of other groups' journals must be committed first, to keep the order.
        let home = op
            .journal_home()
            .filter(|_| caller.may_journal && now >= self.paused_until);
        if !self.commit_before(caller.after, |group, _| Some(group) != home) {
            return UpdateStep::Wait;
        }
        if let Some(step) = home.and_then(|home| self.journal(now, progress, home, op, caller)) {
            return step;
        }

        // The update becomes a command of its own. It waits for all earlier entries, and for the end of each journal
        // that holds one of its inodes, because the group would refuse it until then.
        let mut may_send = self.commit_before(caller.after, |_, _| true);
        for node in &inodes {
            let Some(journal) = self
                .running
                .get_mut(&node.home)
                .filter(|journal| journal.holds(node.ino))
            else {
                continue;
            };
            self.policy
                .note_obstacle(now, inodes.iter().map(|node| node.ino), journal.accepted());
            journal.end();
            may_send = false;
        }
        if may_send { UpdateStep::Send } else { UpdateStep::Wait }
    }

    /// Makes the update an entry, or requests the leases that it lacks. `None` if it is better sent as a command of its
    /// own.
    fn journal(
        &mut self,
        now: Duration,
        progress: &Progress,
        home: GroupId,
        op: &FsOp,
        caller: Caller,
    ) -> Option<UpdateStep> {
        let is_held = |ino: &InodeId| self.holds(home, *ino);
        let missing: Vec<InodeId> = op
            .guarded_inodes()
            .iter()
            .map(|node| node.ino)
            .filter(|ino| !is_held(ino))
            .collect();
        if !missing.is_empty() {
            let request = self.policy.request(now, op, missing)?;
            let journal = self.running.entry(home).or_insert_with(|| {
                self.last_id += 1;
                Journal::new(home, self.last_id, now)
            });
            journal.request(request);
            return Some(UpdateStep::Wait);
        }

        let journal = self.running.get_mut(&home)?;
        // A copy that exceeds the bound from the start still serves one update, or its leases would be requested for
        // ever.
        if journal.bytes() > self.copy_bytes_max && journal.accepted() > 0 {
            journal.end();
        }
        let step = journal.append(now, progress, op, self.next, caller)?;
        if matches!(step, UpdateStep::Answer(Ok(_))) {
            self.next.0 += 1;
            self.policy.note_entry(now, op);
            self.outdated.append(&mut journal.take_lent(Some(op)));
        }
        Some(step)
    }

    /// Reports that the blobs of the entry at `position` are in the bucket, or never will be for the reason in `Err`.
    /// After an error its journal commits the earlier entries, and loses this entry and all later ones.
    pub fn handle_upload(&mut self, position: Position, result: &Result<(), String>) {
        for journal in self.running.values_mut() {
            journal.handle_upload(position, result);
        }
    }

    /// The bucket has no room for the blobs of the entry at `position`. Its journal waits, and asks to keep its leases
    /// even if they are recalled. False if the entry is lost already.
    pub fn handle_full_bucket(&mut self, position: Position) -> bool {
        self.running
            .values_mut()
            .any(|journal| journal.handle_full_bucket(position))
    }

    /// The entry that keeps a journal from committing anything until the bucket has room.
    #[must_use]
    pub fn waiting_for_room(&self) -> Option<Position> {
        self.running.values().find_map(Journal::waiting_for_room)
    }

    /// Nothing but the entry at `position` names these blobs. See [`Loss::unused_blobs`].
    pub fn attach_blobs(&mut self, position: Position, blobs: &[BlobId]) {
        for journal in self.running.values_mut() {
            journal.attach_blobs(position, blobs);
        }
    }

    /// True if no entry before `position` waits to be committed; with `ino`, only entries that change this inode count.
    /// Otherwise those entries are sent without delay. [`Journals::take_loss`] says whether they were lost instead.
    pub fn commit(&mut self, position: Position, ino: Option<InodeId>) -> bool {
        self.commit_before(position, |_, inodes| ino.is_none_or(|ino| inodes.contains(&ino)))
    }

    /// As `commit`, for the entries that `is_meant` selects by their group and the inodes that they change.
    fn commit_before(&mut self, position: Position, is_meant: impl Fn(GroupId, &[InodeId]) -> bool) -> bool {
        let mut is_committed = true;
        for (&group, journal) in &mut self.running {
            is_committed &= journal.commit_before(position, |inodes| is_meant(group, inodes));
        }
        is_committed
    }

    /// True, once, if a change of this inode was lost. Without an inode: if anything was.
    pub fn take_loss(&mut self, ino: Option<InodeId>) -> bool {
        self.losses.take(ino)
    }

    /// True if a journal holds the inode. Replicas and caches may then be behind.
    #[must_use]
    pub fn holds(&self, group: GroupId, ino: InodeId) -> bool {
        self.running.get(&group).is_some_and(|journal| journal.holds(ino))
    }

    /// Decides on a causal read that began at `after`.
    pub fn read(&mut self, progress: &Progress, group: GroupId, op: &ReadOp, after: Position) -> ReadStep {
        let step = self.peek(progress, group, op);
        match (&step, op) {
            (ReadStep::Wait, _) => {
                if let Some(journal) = self.running.get_mut(&group) {
                    journal.hurry();
                }
            }
            // The group must know the file before it can tell its locks.
            (ReadStep::Send, ReadOp::TestLock { ino, .. }) if !self.commit(after, Some(*ino)) => return ReadStep::Wait,
            _ => {}
        }
        step
    }

    /// As [`Journals::read`], for a caller that will not wait.
    #[must_use]
    pub fn peek(&self, progress: &Progress, group: GroupId, op: &ReadOp) -> ReadStep {
        match self
            .running
            .get(&group)
            .map_or(ReadStep::Send, |journal| journal.read(progress, op))
        {
            // Nobody may see a change while the kernel can still show the state before it.
            ReadStep::Answer(_) if !self.outdated.is_empty() => ReadStep::Wait,
            step => step,
        }
    }

    /// As [`Journals::peek`], but only if the kernel may cache the answer. Before the answer changes, its `key` will be
    /// in [`Journals::outdated`], or else the group's stream invalidates everything.
    pub fn lend(&mut self, progress: &Progress, group: GroupId, op: &ReadOp, key: Key) -> Option<ReadAnswer> {
        let ReadStep::Answer(Ok(answer)) = self.peek(progress, group, op) else {
            return None;
        };
        // A missing name is not lent, because most such names are created next.
        let exists = answer != ReadAnswer::Lookup(None);
        (exists && self.running.get_mut(&group)?.lend(progress, key)).then_some(answer)
    }

    /// The keys that the kernel may have cached and must drop now.
    #[must_use]
    pub fn outdated(&self) -> &[(GroupId, Key)] {
        &self.outdated
    }

    /// The [`Journals::outdated`] keys are being dropped, and every further reply to the kernel waits for that.
    pub fn forget_outdated(&mut self) {
        self.outdated.clear();
    }

    /// The attributes of a held inode in the copy, whether or not its lease still holds.
    #[must_use]
    pub fn attr_hint(&self, group: GroupId, ino: InodeId) -> Option<Attr> {
        self.running.get(&group)?.attr(ino)
    }

    /// The id of the journal that holds inodes of the group. Take it before a read is sent.
    #[must_use]
    pub fn holder(&self, group: GroupId) -> Option<u64> {
        self.running.get(&group)?.holder()
    }

    /// Replaces the attributes of held inodes in a replica's answer. False if the read must be repeated: the journal
    /// `holder` has ended meanwhile, and the answer may lack its entries.
    #[must_use]
    pub fn amend(&self, progress: &Progress, group: GroupId, holder: Option<u64>, result: &mut ReadResult) -> bool {
        if holder.is_some() && holder != self.holder(group) {
            return false;
        }
        let amend =
            |ino: InodeId, attr: &mut Option<Box<Attr>>| match self.peek(progress, group, &ReadOp::GetAttr { ino }) {
                ReadStep::Answer(Ok(ReadAnswer::Attr(held))) => *attr = Some(held),
                ReadStep::Answer(_) | ReadStep::Wait => *attr = None,
                ReadStep::Send => {}
            };
        match result {
            Ok(ReadAnswer::Lookup(Some((dirent, attr)))) => amend(dirent.ino, attr),
            Ok(ReadAnswer::Entries { entries, .. }) => {
                for entry in entries.iter_mut() {
                    amend(entry.dirent.ino, &mut entry.attr);
                }
            }
            _ => {}
        }
        true
    }

    /// The batches to send now.
    pub fn poll(&mut self, now: Duration, progress: &Progress) -> Vec<Batch> {
        let mut batches = Vec::new();
        for journal in self.running.values_mut() {
            let Some(batch) = journal.poll(now, progress) else {
                continue;
            };
            if batch.ends {
                // No replica will invalidate what the kernel has from the copy, so it must go before the leases do.
                self.outdated.append(&mut journal.take_lent(None));
            }
            batches.push(batch);
        }
        batches
    }

    /// When [`Journals::poll`] has something next; `None` if not before a reply or a call.
    #[must_use]
    pub fn next_poll(&self) -> Option<Duration> {
        self.running.values().filter_map(Journal::next_poll).min()
    }

    /// The batch in `group` was answered, or given up for the reason in `Err`. Returns the entries lost by that.
    pub fn handle_reply(&mut self, now: Duration, group: GroupId, reply: Result<Outcome, String>) -> Option<Loss> {
        let mut journal = self.running.remove(&group)?;
        if let Ok(Ok(Done::Batch(outcome))) = &reply {
            // The kernel must drop what it has of newly leased inodes: the stream would report their changes too late.
            self.outdated
                .extend(outcome.granted.iter().map(|ino| (group, key_inode(*ino))));
        }
        let answered = journal.handle_reply(now, self.session, reply);
        self.policy.note_reply(now, answered.refused, answered.is_recalled);
        match answered.continuation {
            Continuation::Runs => _ = self.running.insert(group, journal),
            Continuation::Ends(why) => {
                self.outdated.append(&mut journal.take_lent(None));
                let (entries, origins) = journal.into_uncommitted();
                return self.losses.record(group, why, entries, origins);
            }
        }
        None
    }

    /// Gives up all journals, because the session ends. Returns what that loses.
    pub fn abandon(&mut self) -> Vec<Loss> {
        let why = "the mount ended before the updates were committed; some may still be committed";
        let running = std::mem::take(&mut self.running).into_iter();
        running
            .filter_map(|(group, journal)| {
                let (entries, origins) = journal.into_uncommitted();
                self.losses.record(group, why.into(), entries, origins)
            })
            .collect()
    }
}
