//! The promises of journals, checked against what the groups have executed. The checks keep their own record of leases
//! and entries, from operations and outcomes alone.
//!
//! An *entry* is an update that a journal has answered before its commit. It is *open* until it is committed or
//! reported lost. Entries must commit in order, with the results that their callers were told, and only one mount at a
//! time may hold the lease on an inode.

use std::collections::{BTreeMap, BTreeSet};

use client_core::journal::Loss;
use metadata::read::answer::read;
use metadata::wire::codec::{decode_op, encode_op};
use metadata::wire::journal::{Batch, BatchOutcome, JournalEnd};
use metadata::wire::op::FsOp;
use metadata::wire::outcome::{Done, Outcome};
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{Attr, InodeId, NodeRef, TimeNs};
use metadata::{MemStore, Namespace};
use multicast::Contributions;
use multicast::command::Command;
use multicast::ids::{GroupId, LogIndex};

use super::mount::mount_of;
use super::{Checked, Coverage, GROUPS, MOUNTS, World};

/// An entry as its caller was answered.
struct Answered {
    group: GroupId,
    thread: usize,
    op: FsOp,
    attr: Option<Attr>,
    /// The inodes whose `fsync` must cover it.
    inodes: Vec<InodeId>,
    /// Its blobs are in the bucket.
    is_stored: bool,
    is_committed: bool,
    is_lost: bool,
}

impl Answered {
    fn is_open(&self) -> bool {
        !self.is_committed && !self.is_lost
    }
}

#[derive(Default)]
struct Record {
    /// All entries of the mount, in the order of their answers, also those of its crashed processes.
    entries: Vec<Answered>,
    /// For each inode, the log index at which the mount last got a lease on it.
    leased_at: BTreeMap<InodeId, LogIndex>,
    /// Threads that have lost an entry, and must be stopped before they make another update.
    to_stop: BTreeSet<usize>,
    /// Inodes that have lost an entry, so that their next `fsync` must fail.
    to_tell: BTreeSet<InodeId>,
    /// Inodes whose entries a crashed process did not know to be committed.
    in_doubt: BTreeSet<InodeId>,
}

#[derive(Default)]
pub struct Checks {
    pub has_faults: bool,
    pub coverage: Coverage,
    mounts: [Record; MOUNTS],
    /// The mount that holds each lease.
    leases: BTreeMap<(GroupId, InodeId), usize>,
    changes: BTreeMap<(GroupId, InodeId), Changes>,
}

/// Each change of an inode, with the mount if that was its journal's.
type Changes = Vec<(LogIndex, Option<usize>)>;

impl Checks {
    /// The number of the mount's entries so far.
    pub fn accepted(&self, mount: usize) -> usize {
        self.mounts[mount].entries.len()
    }

    /// Records an entry that a journal has answered with `done`.
    pub fn accept(&mut self, mount: usize, thread: usize, group: GroupId, op: &FsOp, done: &Done) {
        let attr = match done {
            Done::Node { attr, .. } | Done::Removed { attr, .. } | Done::Renamed { attr, .. } => Some((**attr).clone()),
            _ => None,
        };
        let inodes = op
            .guarded_inodes()
            .iter()
            .map(|node| node.ino)
            .chain(attr.as_ref().map(|attr| attr.ino))
            .collect();
        let entry = Answered {
            group,
            thread,
            op: op.clone(),
            attr,
            inodes,
            is_stored: true,
            is_committed: false,
            is_lost: false,
        };
        self.mounts[mount].entries.push(entry);
    }

    pub fn set_stored(&mut self, mount: usize, entry: usize, is_stored: bool) {
        self.mounts[mount].entries[entry].is_stored = is_stored;
    }

    /// Checks that an update overtakes no uncommitted entry of another group. It goes into the journal of `home`, or
    /// else out as a command. The first `after` entries precede it.
    pub fn check_may_send(&self, mount: usize, thread: usize, after: usize, home: Option<GroupId>) -> Checked {
        let record = &self.mounts[mount];
        if record.to_stop.contains(&thread) {
            return Err(format!(
                "thread {thread} of mount {mount} continues after its lost entry"
            ));
        }
        match record.entries[..after]
            .iter()
            .find(|entry| entry.is_open() && Some(entry.group) != home)
        {
            Some(entry) => Err(format!("an update of mount {mount} overtakes {:?}", entry.op)),
            None => Ok(()),
        }
    }

    /// The mount has refused a thread's update, which tells the thread that an earlier one was lost.
    pub fn stopped(&mut self, mount: usize, thread: usize) {
        self.mounts[mount].to_stop.remove(&thread);
    }

    /// The mount's copy has answered for an inode while its clock was at `seen`.
    pub fn answered_locally(&self, mount: usize, node: NodeRef, seen: LogIndex) -> Checked {
        let since = self.mounts[mount].leased_at.get(&node.ino).copied().unwrap_or_default();
        let mut changes = self.changes.get(&(node.home, node.ino)).into_iter().flatten();
        match changes.find(|(index, by)| since < *index && *index <= seen && *by != Some(mount)) {
            Some((index, _)) => Err(format!(
                "the local rows of mount {mount} lack the change of {} at {index}",
                node.ino
            )),
            None => Ok(()),
        }
    }

    /// `fsync` has returned. The first `after` entries precede it.
    pub fn synced(&mut self, mount: usize, after: usize, ino: InodeId, has_failed: bool) -> Checked {
        let record = &mut self.mounts[mount];
        let must_fail = record.to_tell.remove(&ino);
        let may_fail = record.in_doubt.remove(&ino);
        let is_right = if has_failed { must_fail || may_fail } else { !must_fail };
        if !is_right {
            return Err(format!("fsync of {ino} on mount {mount} misreports a loss"));
        }
        match record.entries[..after]
            .iter()
            .find(|entry| entry.is_open() && entry.inodes.contains(&ino))
        {
            Some(entry) => Err(format!("fsync of {ino} on mount {mount} returns before {:?}", entry.op)),
            None => Ok(()),
        }
    }

    /// A mount reports lost entries. They must be its latest ones in that group. The first of them may be committed
    /// already, if the reply was lost.
    pub fn lost(&mut self, mount: usize, loss: &Loss) -> Checked {
        if !self.has_faults {
            return Err(format!("mount {mount} has lost entries without a fault: {}", loss.why));
        }
        let record = &mut self.mounts[mount];
        let mut entries = record
            .entries
            .iter_mut()
            .rev()
            .filter(|entry| entry.group == loss.group);
        for op in loss.ops.iter().rev() {
            let entry = entries.next().filter(|entry| entry.op == *op && !entry.is_lost);
            let entry = entry.ok_or_else(|| format!("mount {mount} reports the wrong loss: {op:?}"))?;
            entry.is_lost = true;
            record.to_stop.insert(entry.thread);
            record.to_tell.extend(&entry.inodes);
            self.coverage.lost += 1;
        }
        Ok(())
    }

    /// The next process must report all open entries, and may report `in_doubt`.
    pub fn crashed(&mut self, mount: usize, in_doubt: &BTreeSet<InodeId>) {
        let record = &mut self.mounts[mount];
        record.in_doubt.extend(in_doubt);
        for entry in record.entries.iter_mut().filter(|entry| entry.is_open()) {
            entry.is_lost = true;
            record.to_stop.insert(entry.thread);
            record.to_tell.extend(&entry.inodes);
            self.coverage.crashed += 1;
        }
    }

    /// A group has taken all of a mount's leases away.
    pub fn revoked(&mut self, group: GroupId, mount: usize) {
        self.coverage.revocations += 1;
        self.end_leases(group, mount);
    }

    fn end_leases(&mut self, group: GroupId, mount: usize) {
        self.leases
            .retain(|(home, _), holder| (*home, *holder) != (group, mount));
    }

    /// A group has executed a command on the state `before`.
    pub fn executed(
        &mut self,
        at: (GroupId, LogIndex),
        before: &MemStore,
        command: &Command,
        outcome: &Outcome,
    ) -> Checked {
        let (op, (group, index)) = (decode_op(&command.payload).map_err(|error| error.to_string())?, at);
        match (&op, outcome) {
            (FsOp::Batch(batch), Ok(Done::Batch(outcome))) => {
                self.executed_batch(group, index, before, command, batch, outcome)
            }
            (_, Err(_)) => Ok(()),
            (op, Ok(_)) => op
                .guarded_inodes()
                .iter()
                .filter(|node| node.home == group)
                .try_for_each(|node| {
                    self.changes.entry((group, node.ino)).or_default().push((index, None));
                    match self.leases.get(&(group, node.ino)) {
                        Some(holder) => Err(format!("{op:?} changed an inode that mount {holder} has leased")),
                        None => Ok(()),
                    }
                }),
        }
    }

    fn executed_batch(
        &mut self,
        group: GroupId,
        index: LogIndex,
        before: &MemStore,
        command: &Command,
        batch: &Batch,
        outcome: &BatchOutcome,
    ) -> Checked {
        let mount = mount_of(command.id.session);
        match &outcome.end {
            Some(JournalEnd::Refused(error)) => return Err(format!("an entry of mount {mount} is refused: {error:?}")),
            Some(JournalEnd::Revoked) => return Ok(()),
            _ if batch.begins => self.end_leases(group, mount),
            _ => {}
        }
        if !batch.entries.is_empty() {
            self.replay(index, before, command, batch)?;
        }
        for &ino in &outcome.granted {
            if let Some(other) = self.leases.insert((group, ino), mount) {
                return Err(format!("{ino} is leased to mount {mount} while mount {other} holds it"));
            }
            self.mounts[mount].leased_at.insert(ino, index);
        }
        if outcome.end.is_some() {
            self.end_leases(group, mount);
        }
        Ok(())
    }

    /// Executes the entries one by one: each must be the next of its mount, and give what its caller was told.
    fn replay(&mut self, index: LogIndex, before: &MemStore, command: &Command, batch: &Batch) -> Checked {
        let (group, mount) = (batch.home, mount_of(command.id.session));
        let mut store = before.clone();
        let mut namespace = Namespace::open(group, &mut store).map_err(|error| error.to_string())?;
        let entries = &mut self.mounts[mount].entries;
        let mut next = entries
            .iter()
            .rposition(|entry| entry.group == group && entry.is_committed)
            .map_or(0, |at| at + 1);
        for entry in &batch.entries {
            let op = decode_op(&entry.op).map_err(|error| error.to_string())?;
            let single = FsOp::Batch(Batch {
                entries: vec![entry.clone()],
                requests: Vec::new(),
                ends: false,
                ..*batch
            });
            namespace.execute(
                TimeNs(0),
                &Command {
                    payload: encode_op(&single),
                    ..command.clone()
                },
                &Contributions::new(),
            );
            let is_as_told = |told: &Attr| match read(namespace.store(), group, &ReadOp::GetAttr { ino: told.ino }) {
                Ok(Ok(ReadAnswer::Attr(attr))) => *attr == *told,
                _ => told.nlink == 0,
            };
            let is_it = |told: &Answered| told.op == op && told.attr.as_ref().is_none_or(is_as_told);
            // If an entry remains that is not lost, the first such must be this one. Otherwise the batch was only late,
            // and may commit any lost entry that matches.
            let mut candidates = entries
                .iter()
                .enumerate()
                .skip(next)
                .filter(|(_, told)| told.group == group);
            let found = match candidates.clone().find(|(_, told)| !told.is_lost) {
                Some(open) => Some(open).filter(|(_, told)| is_it(told)),
                None => candidates.find(|(_, told)| is_it(told)),
            };
            let Some((at, _)) = found else {
                let told = entries
                    .iter()
                    .rfind(|told| told.op == op)
                    .and_then(|told| told.attr.as_ref());
                let is = told.map(|told| read(namespace.store(), group, &ReadOp::GetAttr { ino: told.ino }));
                return Err(format!(
                    "{op:?} of mount {mount} is out of order, or returns {is:?} instead of {told:?}"
                ));
            };
            if !entries[at].is_stored {
                return Err(format!("{op:?} of mount {mount} is committed without its data"));
            }
            // A journal holds a lease on each inode that it changes, also on those that it has just created.
            for &ino in &entries[at].inodes {
                if let Some(other) = self.leases.insert((group, ino), mount).filter(|other| *other != mount) {
                    return Err(format!(
                        "{op:?} of mount {mount} changes {ino}, which mount {other} holds"
                    ));
                }
                self.changes.entry((group, ino)).or_default().push((index, Some(mount)));
            }
            (entries[at].is_committed, next) = (true, at + 1);
            self.coverage.committed += 1;
        }
        Ok(())
    }
}

impl World {
    /// Long after the last fault everything has come to rest, and the groups' rows are consistent.
    pub(super) fn check_end(&self) -> Checked {
        for (number, mount) in self.mounts.iter().enumerate() {
            if !mount.threads.iter().all(|thread| thread.is_idle()) {
                return Err(format!("a call of mount {number} never ends"));
            }
            if GROUPS.iter().any(|group| mount.journals.holder(*group).is_some()) {
                return Err(format!("a journal of mount {number} never ends"));
            }
            if let Some(entry) = self.checks.mounts[number].entries.iter().find(|entry| entry.is_open()) {
                return Err(format!(
                    "{:?} of mount {number} is neither committed nor reported lost",
                    entry.op
                ));
            }
        }
        let stores = GROUPS.into_iter().map(|id| (id, &self.group(id).store)).collect();
        let violations = metadata::check::check(&stores).map_err(|error| error.to_string())?;
        violations
            .first()
            .map_or(Ok(()), |violation| Err(violation.to_string()))
    }
}
