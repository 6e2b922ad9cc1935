//! The driver of one mount's journals, and its links to the groups.
//!
//! A *journal* answers a mount's updates from a local copy of one group's rows, and commits them later as *entries* of
//! a *batch*. The shipped `Journals` does no I/O, so this file sends its batches, and the updates that bypass it, as
//! commands. A command is sent again under the same id until it is answered or its deadline passes.
//!
//! After a crash, a new process continues the session and inherits the unreported losses. It sends each group a
//! *closing* batch, so that the leases of the old journals need not time out.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use client_core::journal::{Journals, Position};
use client_core::progress::Progress;
use metadata::wire::codec::encode_op;
use metadata::wire::op::FsOp;
use metadata::wire::outcome::Outcome;
use metadata::wire::types::{NodeRef, TimeNs};
use multicast::command::Command;
use multicast::ids::{CommandId, GroupId, LogIndex, SessionId};

use super::workload::Thread;
use super::{Checked, Event, GROUPS, JournalBug, MOUNTS, MS, Message, World};
use crate::rng::Rnd;

const THREADS: usize = 3;
const RESEND_NS: u64 = 700 * MS;
/// A command is given up after this long. Some cuts last longer.
const DEADLINE_NS: u64 = 6000 * MS;

pub fn session_of(mount: usize) -> SessionId {
    SessionId(mount as u64 + 1)
}

pub fn mount_of(session: SessionId) -> usize {
    session.0 as usize - 1
}

pub struct Mount {
    pub journals: Journals,
    pub has_journals: bool,
    pub progress: Progress,
    pub threads: Vec<Thread>,
    /// The directories that it has come across.
    pub directories: Vec<NodeRef>,
    pub links: [Link; GROUPS.len()],
    pub frozen_until: u64,
    unanswered: BTreeMap<CommandId, Unanswered>,
    next_sequence: u64,
    /// The time of the earliest `Poll` event that is scheduled.
    poll_at: Option<u64>,
    /// Above the journal ids of all earlier processes.
    first_id: u64,
    /// The number of entries that the mount's earlier, crashed processes have accepted.
    earlier_entries: usize,
    /// The unanswered commands that end the journals of earlier processes.
    closing: BTreeSet<CommandId>,
}

/// The connections to a group's primary, and to the replica that reads and streams.
#[derive(Clone, Copy, Default)]
pub struct Link {
    one_way_ns: u64,
    pub primary_cut_until: u64,
    pub replica_cut_until: u64,
    /// When the replica's latest message arrives: they keep their order.
    last_arrival: u64,
    /// Commands below this sequence belong to an expired session.
    expired_below: u64,
}

struct Unanswered {
    command: Arc<Command>,
    /// `None` for a batch.
    thread: Option<usize>,
    since: u64,
}

fn new_journals(mount: usize, rnd: &mut Rnd) -> Journals {
    Journals::new(session_of(mount), *rnd.pick(&[20_000, 1 << 20]))
}

impl Mount {
    pub fn new(number: usize, rnd: &mut Rnd) -> Mount {
        let progress = Progress::new(session_of(number), GROUPS);
        for group in GROUPS {
            progress.begin_stream(group, LogIndex::ZERO);
        }
        Mount {
            journals: new_journals(number, rnd),
            has_journals: number + 1 < MOUNTS,
            progress,
            threads: (0..THREADS).map(|_| Thread::default()).collect(),
            directories: Vec::new(),
            links: GROUPS.map(|_| Link {
                one_way_ns: *rnd.pick(&[1, 1, 10, 70]) * MS,
                ..Link::default()
            }),
            frozen_until: 0,
            unanswered: BTreeMap::new(),
            next_sequence: 1,
            poll_at: None,
            first_id: 0,
            earlier_entries: 0,
            closing: BTreeSet::new(),
        }
    }

    pub fn note_expiry(&mut self, group: GroupId) {
        self.links[usize::from(group.0)].expired_below = self.next_sequence;
    }

    pub fn has_expired(&self, group: GroupId, id: CommandId) -> bool {
        id.sequence < self.links[usize::from(group.0)].expired_below
    }
}

impl World {
    /// The delay of a message between a mount and a primary; `None` if it is lost.
    pub(super) fn delay_to_primary(&mut self, mount: usize, group: GroupId) -> Option<u64> {
        let link = self.mounts[mount].links[usize::from(group.0)];
        let is_late = self.checks.has_faults && self.rnd.chance(3);
        let extra = self.rnd.below(if is_late { 8000 * MS } else { MS });
        (link.primary_cut_until <= self.now).then_some(link.one_way_ns + extra)
    }

    pub(super) fn send_by_replica(&mut self, mount: usize, group: GroupId, message: Message) {
        let link = &mut self.mounts[mount].links[usize::from(group.0)];
        link.last_arrival = link
            .last_arrival
            .max(self.now.max(link.replica_cut_until) + link.one_way_ns);
        self.queue
            .push(link.last_arrival, Event::Deliver { mount, group, message });
    }

    /// Sends an update as a new command, for a thread or else for the group's journal.
    pub(super) fn submit(&mut self, mount: usize, thread: Option<usize>, op: &FsOp) -> CommandId {
        let own = &mut self.mounts[mount];
        let id = CommandId {
            session: session_of(mount),
            sequence: own.next_sequence,
        };
        own.next_sequence += 1;
        let (clock, destinations, payload) = (own.progress.clock(), op.destinations(), encode_op(op));
        let command = Arc::new(Command {
            id,
            acknowledged_below: 0,
            clock,
            destinations,
            payload,
        });
        own.unanswered.insert(
            id,
            Unanswered {
                command: command.clone(),
                thread,
                since: self.now,
            },
        );
        self.transmit(command);
        id
    }

    fn transmit(&mut self, command: Arc<Command>) {
        let id = command.id;
        if let Some(delay) = self.delay_to_primary(mount_of(id.session), command.destinations[0].group) {
            self.after(delay, Event::Arrive(command));
        }
        self.after(RESEND_NS, Event::Resend { id });
    }

    pub(super) fn resend(&mut self, id: CommandId) -> Checked {
        let mount = mount_of(id.session);
        let Some(Unanswered { command, thread, since }) = self.mounts[mount].unanswered.get(&id) else {
            return Ok(());
        };
        let (command, is_batch) = (
            command.clone(),
            thread.is_none() && !self.mounts[mount].closing.contains(&id),
        );
        if self.now - since >= DEADLINE_NS {
            return self.answer(id, None);
        }
        if is_batch && self.has(JournalBug::RepeatBatch) {
            self.mounts[mount].unanswered.remove(&id);
            let op = metadata::wire::codec::decode_op(&command.payload).map_err(|error| error.to_string())?;
            self.submit(mount, None, &op);
        } else {
            self.transmit(command);
        }
        Ok(())
    }

    pub(super) fn deliver(&mut self, mount: usize, group: GroupId, message: Message) -> Checked {
        let progress = &self.mounts[mount].progress;
        match message {
            Message::Progress { index, invalidates_all } => {
                if invalidates_all {
                    progress.void(group);
                }
                progress.advance_stream(group, index);
                Ok(())
            }
            Message::Read { thread, result, seen } => {
                let _ = progress.depend(&seen);
                self.handle_read(mount, thread, result)
            }
            Message::Updated { id, outcome, seen } => {
                let _ = progress.depend(&seen);
                self.answer(id, outcome)
            }
        }
    }

    /// Ends a command; without an outcome it is given up.
    fn answer(&mut self, id: CommandId, outcome: Option<Outcome>) -> Checked {
        let (mount, now) = (mount_of(id.session), self.time());
        let Some(Unanswered { command, thread, .. }) = self.mounts[mount].unanswered.remove(&id) else {
            return Ok(());
        };
        if let Some(thread) = thread {
            return self.handle_outcome(mount, thread, outcome);
        }
        let group = command.destinations[0].group;
        if self.mounts[mount].closing.remove(&id) {
            if outcome.is_none() {
                self.close_earlier_journals(mount, group);
            }
            return Ok(());
        }
        let loss = self.mounts[mount]
            .journals
            .handle_reply(now, group, outcome.ok_or_else(String::new));
        if let Some(loss) = loss {
            self.checks.lost(mount, &loss)?;
        }
        self.wake(mount)
    }

    /// A mount with journals crashes, and a new process continues its session. Updates that were sent fail, though they
    /// may still execute. The kernel repeats the other calls.
    pub(super) fn crash(&mut self) -> Checked {
        let mount = self.rnd.index(MOUNTS - 1);
        let dead = std::mem::replace(&mut self.mounts[mount].journals, new_journals(mount, &mut self.rnd));
        let mut inodes = &dead.lost_inodes() | &dead.uncommitted_inodes();
        inodes.retain(|_| !self.has(JournalBug::InheritNoInodes));
        let origins = dead
            .origins_at_risk()
            .filter(|_| !self.has(JournalBug::InheritNoOrigins))
            .collect();
        self.checks.crashed(mount, &inodes);
        let own = &mut self.mounts[mount];
        (own.first_id, own.earlier_entries) = (own.first_id + (1 << 32), self.checks.accepted(mount));
        let owes_loss = !inodes.is_empty();
        own.journals.resume(own.first_id, inodes, origins, owes_loss);
        own.closing.clear();
        own.threads.iter_mut().for_each(Thread::repeat_call);
        for thread in std::mem::take(&mut own.unanswered)
            .into_values()
            .filter_map(|sent| sent.thread)
        {
            self.handle_outcome(mount, thread, None)?;
        }
        for group in GROUPS {
            self.close_earlier_journals(mount, group);
        }
        self.wake(mount)
    }

    fn close_earlier_journals(&mut self, mount: usize, group: GroupId) {
        let id = self.submit(
            mount,
            None,
            &FsOp::Batch(Journals::closing_batch(group, self.mounts[mount].first_id)),
        );
        self.mounts[mount].closing.insert(id);
    }

    fn wake(&mut self, mount: usize) -> Checked {
        for thread in 0..THREADS {
            if self.mounts[mount].threads[thread].take_waiting() {
                self.after(0, Event::Step { mount, thread });
            }
        }
        self.poll(mount)
    }

    pub(super) fn begin_upload(&mut self, mount: usize, entry: (usize, Position)) {
        self.checks.set_stored(mount, entry.0, false);
        let is_slow = self.checks.has_faults && self.rnd.chance(10);
        let delay = self.rnd.range(1, if is_slow { 15_000 } else { 150 }) * MS;
        self.after(delay, Event::Uploaded { mount, entry });
    }

    pub(super) fn end_upload(&mut self, mount: usize, number: usize, position: Position) -> Checked {
        // The upload belongs to a process that has crashed.
        if number < self.mounts[mount].earlier_entries {
            return Ok(());
        }
        let fails = self.checks.has_faults && self.rnd.chance(10);
        self.checks.set_stored(mount, number, !fails);
        self.checks.coverage.failed_uploads += u64::from(fails);
        self.mounts[mount].journals.handle_upload(
            position,
            &if fails {
                Err("the bucket is full".into())
            } else {
                Ok(())
            },
        );
        self.poll(mount)
    }

    pub(super) fn poll(&mut self, mount: usize) -> Checked {
        let (now, own) = (self.time(), &mut self.mounts[mount]);
        for mut batch in own.journals.poll(now, &own.progress) {
            if self.has(JournalBug::MachineTime) {
                for entry in &mut batch.entries {
                    entry.time = TimeNs(self.now as i64);
                }
            }
            self.submit(mount, None, &FsOp::Batch(batch));
        }
        let own = &mut self.mounts[mount];
        // Every call is followed by a poll, and there is no kernel.
        own.journals.forget_outdated();
        own.poll_at = own.poll_at.filter(|at| *at > self.now);
        let due = own.journals.next_poll().map(|due| due.as_nanos() as u64);
        if let Some(due) = due.filter(|due| own.poll_at.is_none_or(|at| *due < at)) {
            own.poll_at = Some(due);
            self.queue.push(due, Event::Poll { mount });
        }
        Ok(())
    }
}
