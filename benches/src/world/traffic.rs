//! The simulated programs that use the mounts (*applications*): chooses their operations, and executes the steps that
//! `mount.rs` plans for them.
//!
//! The load is a closed loop: an application begins an operation only when its last one has ended. Each step ends by
//! removing itself from the operation and calling `next_step`.
//!
//! `at` is an application's index in `World::clients`. Application 0 only creates the directories during the setup. A
//! *far reader* is an application in the last region that looks up a file in the first region's subtree.

use client_core::call::Call;
use client_core::pending::Update;
use metadata::wire::op::FsOp;
use metadata::wire::outcome::Done;
use metadata::wire::protocol::Reply;
use multicast::ids::{GroupId, LogIndex, VectorClock};

use super::layout::group_of;
use super::mount::{Lock, OpStep, Operation, inode_of, write};
use super::{Event, Job, MS, World};
use crate::error::Error;
use crate::spec::{Op, Scope};

/// The error for a refused operation. The lab's workloads should cause none.
const UNEXPECTED: &str = "a benchmark operation was refused";

impl World<'_> {
    /// An application begins its next operation.
    pub(crate) fn begin(&mut self, at: usize) {
        if at == 0 {
            return self.next_dir();
        }
        let region = self.mounts[self.clients[at].mount].region;
        if self.stopped[region] {
            return;
        }

        // `wants` is still set if the last operation only prepared this one.
        if self.clients[at].wants.is_none() {
            let wants = self.choose(at, region);
            self.clients[at].wants = Some(wants);
        }
        let Some((op, _, group)) = self.clients[at].wants else {
            return;
        };

        // Real mounts reserve inode numbers in the background, hundreds at a time.
        if matches!(op, Op::Create | Op::Unlink) && self.mounts[self.clients[at].mount].begins_to_ask_numbers(group) {
            self.clients[at].operation = Some(Operation::auxiliary(
                op,
                [FsOp::ReserveNumbers { home: group }],
                self.now,
            ));
            return self.next_step(at);
        }

        let (Some(&own), Some(&dir)) = (
            self.dirs.get(&(region, group_of(region))),
            self.dirs.get(&(region, group)),
        ) else {
            return self.fail(Error::Broken("the directory does not exist".into()));
        };
        let (now, size, warms_up) = (self.now, self.point.size, self.recorder.since.is_none());
        let client = &mut self.clients[at];
        client.operation = client.plan(now, size, own, dir, warms_up).map(|operation| Operation {
            scope: client.wants.map_or(Scope::Local, |(_, scope, _)| scope),
            ..operation
        });
        self.next_step(at);
    }

    /// Draws an application's next operation, with its scope and target group.
    fn choose(&mut self, at: usize, region: usize) -> (Op, Scope, GroupId) {
        let (point, client) = (self.point, &mut self.clients[at]);
        if client.far_reader {
            return (Op::Stat, Scope::Remote, group_of(0));
        }
        let others = point.regions as u64 - 1;
        let other = |draw: u64| group_of((region + 1 + draw as usize) % point.regions);
        if point.ops == [Op::Move] || client.random.bernoulli(point.multi_group) {
            // Always the same region, so that the file alternates between two directories.
            return (Op::Move, Scope::Cross, other(client.in_region as u64 % others.max(1)));
        }
        let op = point.ops[client.random.below(point.ops.len() as u64) as usize];
        if client.random.bernoulli(point.locality) || (others == 0 && point.elsewhere != Scope::Global) {
            return (op, Scope::Local, group_of(region));
        }
        match point.elsewhere {
            Scope::Global => (op, Scope::Global, GroupId::GLOBAL),
            Scope::Local => (op, Scope::Local, group_of(region)),
            Scope::Remote | Scope::Cross => {
                let draw = client.random.below(others);
                (op, Scope::Remote, other(draw))
            }
        }
    }

    /// The cost in microseconds of an application's current [`OpStep::Kernel`]. `waking` is the cost of waking its
    /// thread, `is_idle` says that a CPU is idle, and `is_cold` that the thread has slept recently.
    pub(crate) fn fuse_cost(&self, at: usize, waking: f64, is_idle: bool, is_cold: bool) -> f64 {
        let cpu = &self.costs.cpu_us;
        let Some(operation) = self.clients[at].operation.as_ref() else {
            return 0.0;
        };
        let Some(OpStep::Kernel { requests, returns }) = operation.steps.front() else {
            return 0.0;
        };

        // The program and the mount take turns, each waking the other one.
        let turns = match (is_idle, is_cold) {
            (true, _) => cpu.fuse_idle,
            // With others in the kernel the mount's thread finds their requests, and does not sleep.
            (false, false) if self.mounts[self.clients[at].mount].in_kernel > 1 => 0.0,
            (false, _) => cpu.fuse_cold,
        };

        let returning = if *returns { waking + cpu.fuse_call } else { 0.0 };
        let let_in = if operation.was_locked_out { waking } else { 0.0 };
        self.weight(at) * (let_in + returning + f64::from(*requests) * (cpu.fuse + turns))
    }

    /// The cost table's weight for an application's current operation.
    pub(crate) fn weight(&self, at: usize) -> f64 {
        let client = &self.clients[at];
        client.operation.as_ref().map_or(1.0, |operation| {
            self.costs
                .cpu_us
                .weight_of(operation.op, self.applications[client.mount])
        })
    }

    /// Ends an [`OpStep::Kernel`], whose requests have had their CPU time.
    pub(crate) fn served(&mut self, at: usize) {
        self.mounts[self.clients[at].mount].in_kernel -= 1;
        if let Some(operation) = &mut self.clients[at].operation {
            operation.steps.pop_front();
            operation.was_locked_out = false;
        }
        self.next_step(at);
    }

    /// Takes a kernel lock or queues for it.
    fn lock(&mut self, at: usize, lock: Lock) {
        let waiting = self.locks.entry((self.clients[at].mount, lock)).or_default();
        waiting.push_back(at);
        let is_free = waiting.len() == 1;
        if let Some(operation) = &mut self.clients[at].operation {
            operation.was_locked_out |= !is_free;
        }
        if is_free {
            self.let_in(at);
        }
    }

    /// Lets an application continue that has got the lock it asked for.
    fn let_in(&mut self, at: usize) {
        if let Some(operation) = &mut self.clients[at].operation {
            operation.steps.pop_front();
        }
        self.next_step(at);
    }

    /// Releases a kernel lock, and passes it to the next application in its queue.
    fn unlock(&mut self, at: usize, lock: Lock) {
        let held = (self.clients[at].mount, lock);
        let waiting = self.locks.entry(held).or_default();
        waiting.pop_front();
        match waiting.front().copied() {
            Some(next) => self.let_in(next),
            None => drop(self.locks.remove(&held)),
        }
        if let Some(operation) = &mut self.clients[at].operation {
            operation.steps.pop_front();
        }
        self.next_step(at);
    }

    /// Begins the next step of an operation, or ends it.
    pub(crate) fn next_step(&mut self, at: usize) {
        let client = &mut self.clients[at];
        client.attempt += 1;
        let Some(operation) = &client.operation else { return };
        let (thread, job) = match operation.steps.front() {
            None => return self.finish(at),
            Some(&OpStep::Lock(lock)) => return self.lock(at, lock),
            Some(&OpStep::Unlock(lock)) => return self.unlock(at, lock),
            Some(OpStep::Kernel { .. }) => {
                self.mounts[client.mount].in_kernel += 1;
                (client.fuse, Job::Fuse(at))
            }
            Some(OpStep::Read(..) | OpStep::Update(_) | OpStep::Make { .. } | OpStep::Fill) => {
                (self.mounts[client.mount].net, Job::Call(at))
            }
        };
        self.submit(thread, job);
    }

    /// Starts the call for an application's current read or update, or sends its next attempt.
    pub(crate) fn call(&mut self, at: usize) {
        if self.clients[at].calling.is_some() {
            return self.attempt(at);
        }

        // `Make` and `Fill` become updates only now: they depend on the mount's inode numbers and on the created file.
        let (size, mount) = (self.point.size, self.clients[at].mount);
        let Some(operation) = &mut self.clients[at].operation else {
            return;
        };
        if let Some(OpStep::Make { dir, name }) = operation.steps.front().cloned() {
            operation.steps.pop_front();
            let made = self.mounts[mount].make(dir, name, size);
            for step in made.into_iter().rev() {
                operation.steps.push_front(step);
            }
        }
        if let (Some(OpStep::Fill), Some(node)) = (operation.steps.front(), operation.inode) {
            operation.steps[0] = write(node, size);
        }

        match operation.steps.front().cloned() {
            None | Some(OpStep::Kernel { .. } | OpStep::Lock(_) | OpStep::Unlock(_)) => {}
            Some(OpStep::Make { .. } | OpStep::Fill) => self.fail(Error::Broken("there is no file to fill".into())),
            Some(OpStep::Read(group, op)) => {
                let behind = self.far_clock(at);
                // `false`: a causal read, not a linearizable one.
                self.begin_call(at, Call::read(group, op, false, behind));
            }
            Some(OpStep::Update(op)) => {
                let update = Update::new(op);
                let coordinator = self.mounts[mount].session.coordinator(&update.destinations);
                self.begin_call(at, Call::update(coordinator.unwrap_or(GroupId::GLOBAL), update));
            }
        }
    }

    /// The clock that a read must not be behind, beyond the mount's own. Only far readers with an even index have one:
    /// they learn of each update from its writer, out of band, one one-way delay after its acknowledgement.
    fn far_clock(&mut self, at: usize) -> Option<VectorClock> {
        if !self.clients[at].far_reader || !at.is_multiple_of(2) {
            return None;
        }
        // `tokens` has the arrival time and log index of each such message, and `token` the highest index that has
        // arrived.
        while let Some(&(_, index)) = self.tokens.front().filter(|(arrives, _)| *arrives <= self.now) {
            self.token = self.token.max(index);
            self.tokens.pop_front();
        }
        let mut clock = VectorClock::new();
        clock.advance(group_of(0), LogIndex(self.token));
        Some(clock)
    }

    /// Ends an application's current step with the reply from `group`.
    pub(super) fn answered(&mut self, at: usize, group: GroupId, reply: Reply) {
        let (mount, is_far_reader) = (self.clients[at].mount, self.clients[at].far_reader);
        let arrives = self.now + self.one_way(0, self.point.regions - 1);
        let Some(operation) = &mut self.clients[at].operation else {
            return;
        };
        match reply {
            Reply::Updated {
                outcome: Ok(Done::Reserved { first, count }),
                ..
            } => self.mounts[mount].add_numbers(first, count),
            Reply::Updated {
                outcome: Ok(done),
                position,
                ..
            } => {
                operation.inode = inode_of(&done).or(operation.inode);
                if self.point.far_readers > 0 && group == group_of(0) {
                    self.tokens.push_back((arrives, position.index.0));
                }
            }
            // A far reader's lookup counts whatever its result.
            Reply::Read { result, .. } if result.is_ok() || is_far_reader => {}
            other => {
                let why = format!("{UNEXPECTED}: {:?}: {other:?}", operation.op);
                return self.fail(Error::Broken(why));
            }
        }
        operation.steps.pop_front();
        self.next_step(at);
    }

    /// Records an application's finished operation, and schedules its next one.
    fn finish(&mut self, at: usize) {
        let Some(operation) = self.clients[at].operation.take() else {
            return;
        };
        if at == 0 {
            return self.made_dir(operation.inode);
        }

        let client = &mut self.clients[at];
        // These operations invalidate the kernel's cache.
        let invalidates = matches!(operation.op, Op::Write | Op::Chmod | Op::Rename | Op::Unlink | Op::Move);
        if operation.late > 0 || invalidates {
            let fuse = client.fuse;
            self.submit(fuse, Job::Late(operation.late, invalidates));
        }

        let client = &mut self.clients[at];
        client.finish(&operation);
        let far = client.far_reader;
        let region = self.mounts[client.mount].region;
        if operation.prepares {
            self.recorder.prepared(operation.since, self.now);
            return self.after(0, Event::Begin(at));
        }

        let group = client.wants.take().map_or(GroupId::GLOBAL, |(_, _, group)| group);
        let latency = self.now - operation.since;
        if far {
            // The flag says whether the read carried the clock of `far_clock`.
            self.recorder.far_read(latency, at.is_multiple_of(2));
        } else {
            self.recorder.done(
                self.now,
                (region, group.0.into()),
                operation.op,
                operation.scope,
                latency,
            );
            self.recorder.end_cycle(at, self.now);
        }

        let pause = match self.point.think_ms {
            think_ms if think_ms > 0.0 && !far => (self.clients[at].random.exponential(think_ms) * MS as f64) as u64,
            _ => 0,
        };
        self.after(pause, Event::Begin(at));
    }
}
