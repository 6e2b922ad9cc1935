//! The mounts' side: choosing operations, routing requests, handling replies.

use metadata::wire::codec;
use metadata::wire::op::FsOp;
use metadata::wire::outcome::{Done, OpError};
use metadata::wire::protocol::{Position, Reply, Request, ToNode};
use metadata::wire::types::InodeId;
use metadata::wire::validate::BATCH_MAX;
use multicast::ids::{GroupId, ReplicaId};

use super::mount::{Lock, OpStep, Operation, PendingRequest, inode_of, write};
use super::setup::group_of;
use super::{Endpoint, Event, Job, MS, Payload, SWEEP_NS, World};
use crate::error::Error;
use crate::spec::{Op, Scope};

/// Pauses between attempts double from the first to the second.
const PAUSE_NS: (u64, u64) = (10 * MS, 200 * MS);
/// The time after which a mount gives up on a silent node: 600 ms, checked every 200 ms.
const SILENCE_NS: u64 = 700 * MS;
/// The timeout of one attempt.
const ATTEMPT_NS: u64 = 8_000 * MS;
/// The time for which a mount collects orphans before it releases them.
const ORPHAN_PAUSE_NS: u64 = 50 * MS;
/// Outcomes that applications of the lab never cause.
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
        if let Some(home) = self.clients[at].keeps {
            return self.release_orphans(at, home);
        }
        if self.clients[at].wants.is_none() {
            let wants = self.choose(at, region);
            self.clients[at].wants = Some(wants);
        }
        let Some((op, _, group)) = self.clients[at].wants else { return };
        // Real mounts reserve inode numbers in the background, hundreds at a time.
        if matches!(op, Op::Create | Op::Unlink) && self.mounts[self.clients[at].mount].begins_to_ask_numbers(group) {
            self.clients[at].operation =
                Some(Operation::auxiliary(op, [FsOp::ReserveNumbers { home: group }], self.now));
            return self.next_step(at);
        }
        let (Some(&own), Some(&dir)) = (self.dirs.get(&(region, group_of(region))), self.dirs.get(&(region, group)))
        else {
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

    /// Queues orphans and schedules their release after a pause, to batch them.
    pub(crate) fn handle_orphans(&mut self, mount: usize, home: GroupId, orphans: Vec<InodeId>) {
        let mount = &mut self.mounts[mount];
        mount.note_orphans(home, orphans);
        if let Some((keeper, is_busy)) = mount.keepers.get_mut(&home)
            && mount.orphans.contains_key(&home)
            && !std::mem::replace(is_busy, true)
        {
            let keeper = *keeper;
            self.after(ORPHAN_PAUSE_NS, Event::Begin(keeper));
        }
    }

    /// Releases the queued orphans: the lab's mounts never hold one open.
    fn release_orphans(&mut self, at: usize, home: GroupId) {
        let orphans = self.mounts[self.clients[at].mount].orphans.remove(&home).unwrap_or_default();
        let batches = orphans.chunks(BATCH_MAX);
        let updates = batches.map(|inodes| FsOp::ReleaseOrphans { home, inodes: inodes.to_vec() });
        self.clients[at].operation = Some(Operation::auxiliary(Op::Unlink, updates, self.now));
        self.next_step(at);
    }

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

    /// The cost in microseconds of an application's current [`OpStep::Kernel`].
    pub(crate) fn fuse_cost(&self, at: usize, waking: f64, is_idle: bool, is_cold: bool) -> f64 {
        let cpu = &self.costs.cpu_us;
        let Some(operation) = self.clients[at].operation.as_ref() else { return 0.0 };
        let Some(OpStep::Kernel { requests, returns }) = operation.steps.front() else { return 0.0 };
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
        client
            .operation
            .as_ref()
            .map_or(1.0, |operation| self.costs.cpu_us.weight_of(operation.op, self.applications[client.mount]))
    }

    /// The kernel's requests have been answered from memory.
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

    fn let_in(&mut self, at: usize) {
        if let Some(operation) = &mut self.clients[at].operation {
            operation.steps.pop_front();
        }
        self.next_step(at);
    }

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

    /// A mount asks a node for the next step.
    pub(crate) fn call(&mut self, at: usize) {
        let (size, mount) = (self.point.size, self.clients[at].mount);
        let Some(operation) = &mut self.clients[at].operation else { return };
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
                let node = self.reader(at, group);
                self.subscribe(mount, group, node);
                let (session, mut clock) = (self.mounts[mount].session, self.mounts[mount].clock.clone());
                if self.clients[at].far_reader {
                    clock = self.far_clock(at, clock);
                }
                let body = Request::Read { group, session, clock, linearizable: false, op };
                self.request(at, node, None, body);
            }
            Some(OpStep::Update(op)) => self.update(at, &op),
        }
    }

    /// A far reader's clock. Every second reader has learned of the newest update from its writer, out of band.
    fn far_clock(&mut self, at: usize, mut clock: multicast::ids::VectorClock) -> multicast::ids::VectorClock {
        while self.tokens.front().is_some_and(|&(arrives, _)| arrives <= self.now) {
            if let Some((_, index)) = self.tokens.pop_front() {
                self.token = self.token.max(index);
            }
        }
        if at.is_multiple_of(2) {
            clock.advance(group_of(0), multicast::ids::LogIndex(self.token));
        }
        clock
    }

    fn update(&mut self, at: usize, op: &FsOp) {
        let mount = self.clients[at].mount;
        let destinations = op.destinations();
        let unknown = destinations.iter().map(|destination| destination.group);
        let unknown = unknown.into_iter().find(|group| !self.mounts[mount].registered.contains(group));
        if let Some(group) = unknown {
            let node = self.primary(at, group);
            let body = Request::OpenSession { group, session: self.mounts[mount].session, label: String::new() };
            return self.request(at, node, Some(group), body);
        }
        let known = self.clients[at].operation.as_ref().and_then(|operation| operation.command.clone());
        let command = known.unwrap_or_else(|| self.mounts[mount].command(op));
        let group = self.coordinator(at, command.groups());
        if let Some(operation) = &mut self.clients[at].operation {
            operation.command = Some(command.clone());
        }
        let node = self.primary(at, group);
        self.request(at, node, None, Request::Update { group, command });
    }

    /// A group whose primary is in the region, else one with a voter there, else the first.
    fn coordinator(&self, at: usize, groups: impl Iterator<Item = GroupId>) -> GroupId {
        let mount = &self.mounts[self.clients[at].mount];
        let is_near =
            |id: &ReplicaId| self.node_of.get(id).is_some_and(|&node| self.nodes[node].region == mount.region);
        let groups: Vec<GroupId> = groups.collect();
        let own = groups.iter().find(|group| mount.primaries.get(*group).is_some_and(is_near));
        let near = || groups.iter().find(|group| self.groups[*group].iter().any(is_near));
        own.or_else(near).or(groups.first()).copied().unwrap_or(GroupId::GLOBAL)
    }

    fn primary(&self, at: usize, group: GroupId) -> ReplicaId {
        let (client, voters) = (&self.clients[at], &self.groups[&group]);
        let known = self.mounts[client.mount].primaries.get(&group).copied();
        known.unwrap_or_else(|| voters[client.failures as usize % voters.len()])
    }

    /// As mounts choose: the primary if it is near, else a replica that is, else the primary.
    fn reader(&self, at: usize, group: GroupId) -> ReplicaId {
        let client = &self.clients[at];
        let region = self.mounts[client.mount].region;
        let learners = self.learners.get(&group).into_iter().flatten();
        let near: Vec<ReplicaId> = self.groups[&group]
            .iter()
            .chain(learners)
            .copied()
            .filter(|id| self.nodes[self.node_of[id]].region == region && self.nodes[self.node_of[id]].up)
            .collect();
        let primary = self.primary(at, group);
        match near.len() {
            0 => primary,
            _ if near.contains(&primary) && client.failures == 0 => primary,
            len => near[client.failures as usize % len],
        }
    }

    fn subscribe(&mut self, mount: usize, group: GroupId, node: ReplicaId) {
        if self.mounts[mount].subscribed.insert(group) {
            let body = Request::Subscribe { group, session: self.mounts[mount].session };
            let bytes = codec::encode_to_node(&ToNode { request: 0, body });
            let to = Endpoint::Node(self.node_of[&node]);
            self.transmit(Endpoint::Mount(mount), to, bytes.len(), Payload::Request(bytes, false));
        }
    }

    fn request(&mut self, at: usize, node: ReplicaId, opens: Option<GroupId>, body: Request) {
        let client = &self.clients[at];
        let (mount, attempt) = (client.mount, client.attempt);
        let is_read = matches!(body, Request::Read { .. });
        let request = self.mounts[mount].note(PendingRequest { client: at, attempt, node, at: self.now, opens });
        let bytes = codec::encode_to_node(&ToNode { request, body });
        let load = (self.node_of[&node], bytes.len(), Payload::Request(bytes, is_read));
        self.mounts[mount].outbox.push(load);
    }

    /// Handles a node's reply.
    pub(crate) fn replied(&mut self, mount: usize, request: u64, body: Reply) {
        let Some(pending) = self.mounts[mount].requests.remove(&request) else { return };
        let at = pending.client;
        if self.clients[at].attempt != pending.attempt {
            return;
        }
        match body {
            Reply::Session(position) => {
                let Some(group) = pending.opens else { return };
                self.advance_clock(mount, group, &position);
                self.mounts[mount].registered.insert(group);
                self.mounts[mount].primaries.insert(group, pending.node);
                let reader = self.reader(at, group);
                self.subscribe(mount, group, reader);
                self.next_step(at);
            }
            Reply::Updated { outcome, position, .. } => self.updated(at, &pending, outcome, &position),
            Reply::Read { result, position } => self.was_read(at, result, &position),
            Reply::NotPrimary { group, primary } => {
                let known = self.mounts[mount].primaries.get(&group).copied();
                match primary {
                    Some(primary) => self.mounts[mount].primaries.insert(group, primary),
                    None => self.mounts[mount].primaries.remove(&group),
                };
                if primary.is_some() && primary != known && primary != Some(pending.node) {
                    self.next_step(at);
                } else {
                    self.retry(at);
                }
            }
            Reply::Unavailable { .. } | Reply::Behind { .. } => self.retry(at),
            Reply::UnknownSession { group } => {
                self.mounts[mount].registered.remove(&group);
                self.next_step(at);
            }
            other => self.fail(Error::Broken(format!("a mount received an unexpected reply: {other:?}"))),
        }
    }

    fn retry(&mut self, at: usize) {
        let client = &mut self.clients[at];
        client.failures += 1;
        let pause = (PAUSE_NS.0 << client.failures.min(10)).min(PAUSE_NS.1);
        let attempt = client.attempt;
        self.after(pause, Event::Again(at, attempt));
    }

    fn advance_clock(&mut self, mount: usize, group: GroupId, position: &Position) {
        let clock = &mut self.mounts[mount].clock;
        clock.merge(&position.dependencies);
        clock.advance(group, position.index);
    }

    fn updated(
        &mut self,
        at: usize,
        pending: &PendingRequest,
        outcome: metadata::wire::outcome::Outcome,
        position: &Position,
    ) {
        let mount = self.clients[at].mount;
        let Some(operation) = &mut self.clients[at].operation else { return };
        let Some(command) = operation.command.take() else { return };
        match &outcome {
            Ok(Done::Reserved { first, count }) => self.mounts[mount].add_numbers(*first, *count),
            Ok(done) => operation.inode = inode_of(done).or(operation.inode),
            Err(error) => {
                let why = format!("{UNEXPECTED}: {:?}: {error:?}", operation.op);
                return self.fail(Error::Broken(why));
            }
        }
        operation.steps.pop_front();
        self.mounts[mount].settled(command.id.sequence);
        // The position refers to the coordinating group's log.
        let group = self.coordinator(at, command.groups());
        self.mounts[mount].primaries.insert(group, pending.node);
        // Releasing an orphan is invisible to applications, so it does not advance the clock.
        if self.clients[at].keeps.is_none() {
            self.advance_clock(mount, group, position);
            if self.point.far_readers > 0 && group == group_of(0) {
                let arrives = self.now + self.one_way(0, self.point.regions - 1);
                self.tokens.push_back((arrives, position.index.0));
            }
        }
        self.clients[at].failures = 0;
        self.next_step(at);
    }

    fn was_read(&mut self, at: usize, result: metadata::wire::read::ReadResult, position: &Position) {
        let mount = self.clients[at].mount;
        let far = self.clients[at].far_reader;
        let Some(operation) = &mut self.clients[at].operation else { return };
        match result {
            Ok(_) => {}
            Err(OpError::Moved { .. } | OpError::Errno(_)) if far => {}
            Err(error) => {
                let why = format!("{UNEXPECTED}: {:?}: {error:?}", operation.op);
                return self.fail(Error::Broken(why));
            }
        }
        let group = match operation.steps.pop_front() {
            Some(OpStep::Read(group, _)) => group,
            _ => return,
        };
        if !far {
            self.advance_clock(mount, group, position);
        }
        self.clients[at].failures = 0;
        self.next_step(at);
    }

    fn finish(&mut self, at: usize) {
        let Some(operation) = self.clients[at].operation.take() else { return };
        if at == 0 {
            return self.made_dir(operation.inode);
        }
        if let Some(home) = self.clients[at].keeps {
            let mount = self.clients[at].mount;
            self.mounts[mount].keepers.insert(home, (at, false));
            return self.handle_orphans(mount, home, Vec::new());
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
            self.recorder.far_read(latency, at.is_multiple_of(2));
        } else {
            self.recorder.done(self.now, (region, group.0.into()), operation.op, operation.scope, latency);
        }
        let pause = match self.point.think_ms {
            think_ms if think_ms > 0.0 && !far => (self.clients[at].random.exponential(think_ms) * MS as f64) as u64,
            _ => 0,
        };
        self.after(pause, Event::Begin(at));
    }

    /// Requests to nodes that do not answer are given up, when a mount would.
    pub(crate) fn sweep(&mut self) {
        let now = self.now;
        let mut lost = Vec::new();
        for (number, mount) in self.mounts.iter().enumerate() {
            for (&request, pending) in &mount.requests {
                let node = &self.nodes[self.node_of[&pending.node]];
                let unreachable = !node.up || self.is_cut(mount.region, node.region);
                let patience =
                    if unreachable { self.down_since.max(pending.at) + SILENCE_NS } else { pending.at + ATTEMPT_NS };
                if now >= patience {
                    lost.push((number, request));
                }
            }
        }
        for (mount, request) in lost {
            let Some(pending) = self.mounts[mount].requests.remove(&request) else { continue };
            self.mounts[mount].primaries.retain(|_, primary| *primary != pending.node);
            if self.clients[pending.client].attempt == pending.attempt {
                self.retry(pending.client);
            }
        }
        self.after(SWEEP_NS, Event::Sweep);
    }
}
