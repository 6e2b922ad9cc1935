//! The record of replicas' executions and clients' observations, from which the checkers work. It is unrelated to the
//! ledger of a quota.
//!
//! Replicas are compared as entries are recorded: the first replica to apply a log index sets the expected record and
//! digests, and every later one must match them.

use std::collections::BTreeMap;
use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use metadata::Store;
use metadata::wire::codec;
use metadata::wire::compaction::Rewrite;
use metadata::wire::journal::Batch;
use metadata::wire::moves::names_of;
use metadata::wire::op::FsOp;
use metadata::wire::outcome::{Done, Outcome};
use metadata::wire::read::{ReadOp, ReadResult};
use metadata::wire::types::{BlobId, InodeId};
use multicast::command::Command;
use multicast::ids::{Ballot, CommandId, GroupId, LogIndex, SessionId};
use multicast::record::Position;
use multicast::{Applied, Change, Moment, OrderState};

use super::fork::Fork;
use super::held::{Handles, Held};
use super::quotas::Quotas;
use crate::task_queue::Listing;
use crate::workload::OpKind;

/// One entry as a replica applied it.
#[derive(Debug)]
pub struct Entry<'a> {
    /// The group.
    pub group: GroupId,
    /// The slot.
    pub index: LogIndex,
    /// Hash of the record.
    pub record: Option<u64>,
    /// Digest of the namespace after the entry; `None` on a replica that was made to diverge.
    pub digest: Option<u128>,
    /// Digest of the ordering state after the entry, if it was computed.
    pub order_digest: Option<u64>,
    /// The result of applying the entry.
    pub applied: &'a Applied,
    /// The moment of the command that it has executed, if any.
    pub moment: Moment,
}

/// A command as one group executed it.
#[derive(Clone, Debug)]
pub struct Execution {
    /// The executing group.
    pub group: GroupId,
    /// The index in that group's log.
    pub index: LogIndex,
    /// The command as the group received it; a planted bug may have altered its footprint.
    pub command: Arc<Command>,
    /// The operation. For a *batch*, the command that commits a mount's journal, this is its only entry, if that has
    /// executed.
    pub op: Arc<FsOp>,
    /// The outcome.
    pub outcome: Outcome,
    /// The command's moment.
    pub moment: Moment,
}

/// An event in the clients' history.
#[derive(Clone, Debug)]
pub enum Observation {
    /// A client sent a command for the first time.
    Submitted {
        /// The client's number.
        client: usize,
        /// The client's number for the update, shared by retries under other ids.
        update: u64,
        /// The command's id.
        id: CommandId,
        /// The operation.
        op: Arc<FsOp>,
    },
    /// A client received an outcome.
    Replied {
        /// The virtual time of the reply.
        at: u64,
        /// The client's number.
        client: usize,
        /// The command's id.
        id: CommandId,
        /// The replying group.
        group: GroupId,
        /// The outcome received.
        outcome: Outcome,
    },
    /// A client started a read.
    Asked {
        /// The client's number.
        client: usize,
        /// The client's number for the read.
        ask: u64,
    },
    /// A read completed.
    Read {
        /// The client's number for the read.
        ask: u64,
        /// The virtual time at which the read started.
        since: u64,
        /// The client's number.
        client: usize,
        /// The group that was read.
        group: GroupId,
        /// The question.
        op: ReadOp,
        /// The answer.
        result: ReadResult,
        /// The index of the state read; for a cache hit, the group's newest index at that time.
        index: LogIndex,
        /// The source of the answer.
        how: ReadSource,
    },
    /// A client finished a paged listing.
    Listing {
        /// The client's number.
        client: usize,
        /// The pages.
        listed: Listing,
    },
}

/// The source of a read's answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadSource {
    /// A replica was asked.
    Replica,
    /// The primary answered a linearizable read.
    Primary,
    /// The client's cache answered.
    Cache {
        /// The position of the client's invalidation stream at that time.
        told: LogIndex,
    },
}

/// A group and an encoded read: the key under which the history of its answers is kept.
pub type QueryKey = (GroupId, Vec<u8>);

/// Everything recorded during a run.
#[derive(Debug, Default)]
pub struct Ledger {
    records: HashMap<(GroupId, LogIndex), u64>,
    digests: HashMap<(GroupId, LogIndex), u128>,
    order_digests: HashMap<(GroupId, LogIndex), u64>,
    last: BTreeMap<GroupId, LogIndex>,
    /// The index at which a group contributed to a multi-group command: the state that the other groups know.
    pub contributed: HashMap<(GroupId, CommandId), LogIndex>,
    /// The commands that some group has refused because they would have had to wait for a silent group. Their clients
    /// retry, and the refused attempts have no place in the order.
    pub vetoed: std::collections::BTreeSet<CommandId>,
    /// Each group's executions, in log order.
    pub executed: BTreeMap<GroupId, Vec<Execution>>,
    /// The successive answers to each read, with the index from which each holds.
    pub versions: HashMap<QueryKey, Vec<(LogIndex, ReadResult)>>,
    /// Indexes at which a directory entered or left a group, or was unreadable; earlier versions of its names are void.
    pub moved: BTreeMap<(GroupId, InodeId), Vec<LogIndex>>,
    /// The clients' history, in order of time.
    pub seen: Vec<Observation>,
    /// The reads of past moments, with their answers.
    pub past_reads: Vec<(GroupId, ReadOp, ReadResult)>,
    /// Uploaded blobs, and whether each is still in the bucket.
    pub blobs: BTreeMap<BlobId, bool>,
    /// The files that clients have open.
    handles: Handles,
    quotas: Quotas,
    /// Each group's orphans and locks.
    pub held: BTreeMap<GroupId, Held>,
    /// How often a group has executed each kind of operation with success.
    pub succeeded: BTreeMap<OpKind, u64>,
    /// The groups that an operator has forced.
    pub forks: BTreeMap<GroupId, Fork>,
    /// A forced group has gone on without an entry that some replica has applied. No single history explains what
    /// clients have seen then.
    pub has_lost_entries: bool,
    /// Violations found while the run was in progress.
    pub violations: Vec<String>,
}

/// The key of a *question*: a read of one group, whoever asks it.
#[must_use]
pub fn query_key(group: GroupId, op: &ReadOp) -> QueryKey {
    let question = metadata::wire::protocol::Request::Read {
        group,
        session: SessionId(0),
        clock: multicast::ids::VectorClock::new(),
        linearizable: false,
        op: op.clone(),
    };
    let bytes = codec::encode_to_node(&metadata::wire::protocol::ToNode {
        request: 0,
        body: question,
    });
    (group, bytes.to_vec())
}

impl Ledger {
    /// A replica has applied an entry. True if it is the first to do so.
    pub fn applied(&mut self, entry: &Entry<'_>, state: &dyn Store) -> bool {
        let at = (entry.group, entry.index);
        if let Some(record) = entry.record {
            let known = *self.records.entry(at).or_insert(record);
            self.expect(known == record, || {
                format!("{} has two records at {}", entry.group, entry.index)
            });
        }
        if let Some(digest) = entry.digest {
            let known = *self.digests.entry(at).or_insert(digest);
            self.expect(known == digest, || {
                format!("{} has two states at {}", entry.group, entry.index)
            });
        }
        if let Some(digest) = entry.order_digest {
            let known = *self.order_digests.entry(at).or_insert(digest);
            self.expect(known == digest, || {
                format!("{} has two orders at {}", entry.group, entry.index)
            });
        }
        let last = self.last.entry(entry.group).or_default();
        if entry.index <= *last {
            return false;
        }
        *last = entry.index;
        match &entry.applied.change {
            Change::Executed(command) => self.execute(entry, command, state),
            Change::Committed(id) => _ = self.contributed.insert((entry.group, *id), entry.index),
            _ => {}
        }
        true
    }

    /// A session opens or closes a file. An open that comes after the file's removal, from an outdated read, has lost
    /// the race and is owed nothing.
    pub fn set_open(&mut self, handle: (InodeId, SessionId), is_open: bool) {
        if !is_open {
            self.handles.remove(&handle);
        } else if !self.held.values().any(|held| held.is_removed(handle.0)) {
            self.handles.insert(handle);
        }
    }

    /// Checks orphans and locks in the state that a group's newest entry has left.
    pub fn check_held(&mut self, order: &OrderState, state: &dyn Store) {
        if self.has_lost_entries {
            return;
        }
        let (group, index) = (order.group(), order.applied());
        let execution = self
            .executed
            .get(&group)
            .and_then(|all| all.last())
            .filter(|last| last.index == index);
        let has_contributed = |id| self.contributed.contains_key(&(group, id)) && !self.vetoed.contains(&id);
        if let Err(what) =
            self.held
                .entry(group)
                .or_default()
                .follow(execution, order, state, &self.handles, has_contributed)
        {
            self.violations.push(format!("{what}, at {index} of {group}"));
        }
    }

    /// A group's executions in the order in which they were decided. A refused multi-group command counts at the index
    /// of its contribution: a batch, which waits for no lock, may change the same keys before that command ends.
    #[must_use]
    pub fn decided(&self, group: GroupId) -> Vec<&Execution> {
        let mut executed: Vec<&Execution> = self.executed.get(&group).into_iter().flatten().collect();
        executed.retain(|execution| execution.outcome.is_ok() || !self.vetoed.contains(&execution.command.id));
        executed.sort_by_key(|execution| {
            let contributed = self.contributed.get(&(group, execution.command.id));
            contributed
                .filter(|_| execution.outcome.is_err())
                .copied()
                .unwrap_or(execution.index)
        });
        executed
    }

    /// A group was forced: forgets the entries that its survivor lacks.
    pub fn fork(&mut self, group: GroupId, fork: Fork) {
        let is_lost = |&index: &LogIndex| {
            self.record(group, index)
                .is_some_and(|record| !fork.keeps(index, record))
        };
        if let Some(lost) = (1..=self.last(group).0).map(LogIndex).find(is_lost) {
            let is_kept = |at: &(GroupId, LogIndex)| at.0 != group || at.1 < lost;
            self.records.retain(|at, _| is_kept(at));
            self.digests.retain(|at, _| is_kept(at));
            self.order_digests.retain(|at, _| is_kept(at));
            self.executed
                .entry(group)
                .or_default()
                .retain(|execution| execution.index < lost);
            self.last.insert(group, LogIndex(lost.0 - 1));
            self.has_lost_entries = true;
        }
        self.forks.insert(group, fork);
    }

    /// True if the group was forced to go on without the entry of this index and ballot.
    #[must_use]
    pub fn is_abandoned(&self, group: GroupId, index: LogIndex, ballot: Option<Ballot>) -> bool {
        self.forks
            .get(&group)
            .zip(ballot)
            .is_some_and(|(fork, ballot)| fork.abandons(Position { index, ballot }))
    }

    /// The digest of a group's newest state.
    #[must_use]
    pub fn digest(&self, group: GroupId) -> Option<u128> {
        self.digests.get(&(group, self.last(group))).copied()
    }

    /// The hash of what a group has applied there.
    #[must_use]
    pub fn record(&self, group: GroupId, index: LogIndex) -> Option<u64> {
        self.records.get(&(group, index)).copied()
    }

    /// A replica has installed a state transfer. Its digests must match those recorded for that index.
    pub fn installed(&mut self, group: GroupId, index: LogIndex, digest: u128, order_digest: u64) {
        if let Some(&known) = self.digests.get(&(group, index)) {
            self.expect(known == digest, || {
                format!("a state transfer of {group} at {index} has different rows")
            });
        }
        if let Some(&known) = self.order_digests.get(&(group, index)) {
            self.expect(known == order_digest, || {
                format!("a state transfer of {group} at {index} has a different order state")
            });
        }
    }

    fn execute(&mut self, entry: &Entry<'_>, command: &Arc<Command>, state: &dyn Store) {
        let reply = entry
            .applied
            .reply
            .as_ref()
            .and_then(|reply| reply.result.as_ref().ok());
        let outcome = reply.and_then(|bytes: &Bytes| codec::decode_outcome(bytes).ok());
        let op = codec::decode_op(&command.payload);
        let (Some(outcome), Ok(op)) = (outcome, op) else {
            return self
                .violations
                .push(format!("{} executed without an outcome", command.id));
        };
        if !self.has_lost_entries
            && let Err(what) = self.quotas.follow(entry.group, &op, &outcome, state)
        {
            self.violations
                .push(format!("{what}, at {} of {}", entry.index, entry.group));
        }
        let entry_op = batch_entry(&op, Some(&outcome));
        if outcome.is_ok() && (entry_op.is_some() || OpKind::of(&op) != OpKind::Batch) {
            *self.succeeded.entry(OpKind::of(&op)).or_default() += 1;
        }
        let op = entry_op.unwrap_or(op);
        // Record the correct answer to each read that the update may have changed, to judge clients' reads by.
        for question in touched(&op, &outcome) {
            if let Ok(answer) = metadata::read::answer::read(state, entry.group, &question) {
                let versions = self.versions.entry(query_key(entry.group, &question)).or_default();
                if versions.last().is_none_or(|(_, last)| *last != answer) {
                    versions.push((entry.index, answer));
                }
            } else if let ReadOp::ReadDir { dir, .. } = question {
                // A row that has gone bad, and that the update itself does not need: nothing is known of the names.
                self.moved.entry((entry.group, dir)).or_default().push(entry.index);
            }
        }
        if let (FsOp::MoveInode { node, .. }, Ok(_)) = (&op, &outcome) {
            self.moved.entry((entry.group, node.ino)).or_default().push(entry.index);
        }
        if let Ok(Done::Moved(moved)) = &outcome {
            moved
                .iter()
                .for_each(|ino| self.moved.entry((entry.group, *ino)).or_default().push(entry.index));
        }
        let execution = Execution {
            group: entry.group,
            index: entry.index,
            command: Arc::clone(command),
            op: Arc::new(op),
            outcome,
            moment: entry.moment,
        };
        self.executed.entry(entry.group).or_default().push(execution);
    }

    /// The highest index that any replica of the group has applied.
    #[must_use]
    pub fn last(&self, group: GroupId) -> LogIndex {
        self.last.get(&group).copied().unwrap_or_default()
    }

    /// Records a violation unless a condition holds.
    pub fn expect(&mut self, holds: bool, what: impl FnOnce() -> String) {
        if !holds {
            self.violations.push(what());
        }
    }

    /// How many reads were answered.
    #[must_use]
    pub fn reads(&self) -> u64 {
        self.seen
            .iter()
            .filter(|seen| matches!(seen, Observation::Read { .. }))
            .count() as u64
    }
}

/// The only entry of a batch, unless the outcome says that it did not execute.
#[must_use]
pub fn batch_entry(op: &FsOp, outcome: Option<&Outcome>) -> Option<FsOp> {
    let FsOp::Batch(Batch { entries, .. }) = op else {
        return None;
    };
    let may_have_executed = outcome.is_none_or(|outcome| matches!(outcome, Ok(Done::Batch(done)) if done.executed > 0));
    codec::decode_op(&entries.first().filter(|_| may_have_executed)?.op).ok()
}

/// The question for all names of a directory.
#[must_use]
pub fn all_names(dir: InodeId) -> ReadOp {
    ReadOp::ReadDir {
        dir,
        after: 0,
        limit: 1000,
        plus: false,
    }
}

/// Questions whose answers an update may have changed.
fn touched(op: &FsOp, outcome: &Outcome) -> Vec<ReadOp> {
    let mut inodes: Vec<InodeId> = Vec::new();
    let mut names: Vec<(InodeId, Bytes)> = Vec::new();
    match op {
        FsOp::Create { parent, name, .. } | FsOp::CreateWritten { parent, name, .. } => {
            names.push((parent.ino, name.clone()))
        }
        FsOp::Publish(publish) => {
            inodes.extend(outcome.iter().flat_map(Done::inodes).map(|attr| attr.ino));
            names.push((publish.parent.ino, publish.name.clone()));
        }
        FsOp::Link { node, parent, name } => {
            inodes.push(node.ino);
            names.push((parent.ino, name.clone()));
        }
        FsOp::Unlink {
            parent, name, target, ..
        }
        | FsOp::Rmdir {
            parent, name, target, ..
        } => {
            inodes.push(target.ino);
            names.push((parent.ino, name.clone()));
        }
        FsOp::Rename {
            from_parent,
            from_name,
            source,
            to_parent,
            to_name,
            target,
            ..
        } => {
            inodes.push(source.ino);
            inodes.extend(target.map(|target| target.ino));
            names.push((from_parent.ino, from_name.clone()));
            names.push((to_parent.ino, to_name.clone()));
        }
        FsOp::MoveInodes { inodes: batch, .. } => {
            inodes.extend(batch.iter().map(|inode| inode.node.ino));
            names.extend(names_of(batch).map(|(dir, name)| (dir.ino, name.clone())));
        }
        FsOp::SkipVolume { inode, .. } => inodes.push(inode.node.ino),
        FsOp::MoveInode { parent, name, node, .. } => {
            inodes.push(node.ino);
            names.push((parent.ino, name.clone()));
        }
        FsOp::SetAttr { node, .. }
        | FsOp::Write { node, .. }
        | FsOp::WriteAndSet { node, .. }
        | FsOp::SetInodeData { node, .. }
        | FsOp::Rewrite(Rewrite { node, .. })
        | FsOp::SetXattr { node, .. }
        | FsOp::RemoveXattr { node, .. }
        | FsOp::Unprotect { dir: node }
        | FsOp::SetPlacement { dir: node, .. } => inodes.push(node.ino),
        FsOp::Import { change, .. } => inodes.extend(change.directory().map(|dir| dir.ino)),
        FsOp::ReleaseOrphans { inodes: released, .. } => inodes.extend(released),
        FsOp::RewriteMany { rewrites, .. } => inodes.extend(rewrites.iter().map(|rewrite| rewrite.node.ino)),
        FsOp::Accessed { files, .. } => inodes.extend(files.iter().map(|(ino, _)| *ino)),
        FsOp::CreateNameless { .. }
        | FsOp::Lock { .. }
        | FsOp::Collected { .. }
        | FsOp::StageMove { .. }
        | FsOp::CancelMove { .. }
        | FsOp::Repair(_)
        | FsOp::ReserveNumbers { .. }
        | FsOp::SetTopology { .. }
        | FsOp::Batch(_)
        | FsOp::SetData { .. }
        | FsOp::Policy { .. }
        | FsOp::Replicate { .. }
        | FsOp::Missing { .. }
        | FsOp::Compacted { .. }
        | FsOp::Catalog(_)
        | FsOp::Ledger { .. }
        | FsOp::Share { .. }
        | FsOp::Register(_)
        | FsOp::Access(_)
        | FsOp::Retain { .. } => {}
    }
    if let Ok(Done::Node { attr, .. }) = outcome {
        inodes.push(attr.ino);
    }
    inodes.extend(names.iter().map(|(parent, _)| *parent));
    inodes.sort_unstable();
    inodes.dedup();
    let mut dirs: Vec<InodeId> = names.iter().map(|(parent, _)| *parent).collect();
    dirs.sort_unstable();
    dirs.dedup();
    let of_inodes = inodes
        .into_iter()
        .map(|ino| ReadOp::GetAttr { ino })
        .chain(dirs.into_iter().map(all_names));
    of_inodes
        .chain(names.into_iter().map(|(parent, name)| ReadOp::Lookup { parent, name }))
        .collect()
}
