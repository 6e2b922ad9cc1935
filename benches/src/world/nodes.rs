//! Models the threads of a node. A replica's core does no I/O and takes no virtual time, so this file decides when it
//! runs, what its work costs, and when its outputs reach the disk and the network.
//!
//! An update passes through these steps:
//!
//! 1. The network thread decodes it into the mailbox of a replica (`take_in`).
//! 2. The replica's thread is woken (`schedule_wake`) and takes a *turn*: it passes its mail to the core, then
//!    alternates between collecting the core's outputs and applying committed entries (`turn`).
//! 3. Each set of outputs, a `round` in the code, leaves the thread once the work before it has had its CPU time
//!    (`leave`). Its log writes go to the log thread, and its messages to the network thread (`post`).
//! 4. The log thread flushes all pending writes of the node together (`begin_flush`), and tells their replicas
//!    (`flushed`). The core gives each write a *token*, and gets that back when the write is durable.
//!
//! A replica that is not primary flushes on its own thread if the node's log is idle. Its turn is then suspended until
//! the disk is done (`flushed_here`). Reads and subscriptions take no turn: the network thread answers them, unless a
//! read must wait for the replica.
//!
//! `at` and `member` are a replica's index in `World::members`; `node` and `mount` index `World::nodes` and
//! `World::mounts`. Costs are `f64` microseconds, and times are `u64` nanoseconds.

use std::collections::BTreeMap;

use metadata::wire::codec;
use metadata::wire::protocol::{Request, ToClient};
use multicast::Message;
use multicast::ids::{GroupId, ReplicaId};

use super::limits::ROUNDS_MAX;
use super::member::{AppliedBatch, Input, Link, Outputs, Ticket};
use super::{Endpoint, Event, Frame, Job, MS, Payload, World, ns};
use crate::error::Error;

/// The resolution of file timestamps on Linux with the default `CONFIG_HZ=250`.
const TICK_NS: f64 = 4e6;

impl World<'_> {
    /// Decodes and dispatches a batch of frames that has arrived at a node or a mount.
    pub(crate) fn take_in(&mut self, frame: Frame) {
        match (frame.load, frame.from, frame.to) {
            (Payload::Peer(messages), ..) => {
                for (from, member, bytes) in messages {
                    match Message::decode(&bytes) {
                        Ok(message) => self.gather(member, Input::Message(from, message)),
                        Err(error) => self.fail(Error::Broken(error.to_string())),
                    }
                }
            }
            (Payload::Request(bytes, _), Endpoint::Mount(mount), Endpoint::Node(node)) => {
                self.requested(mount, node, &bytes)
            }
            (Payload::ToClient(messages), Endpoint::Node(node), Endpoint::Mount(mount)) => {
                for bytes in messages {
                    match codec::decode_to_client(&bytes) {
                        Ok(message) => self.hear(mount, self.nodes[node].id, message),
                        Err(error) => self.fail(Error::Broken(error.to_string())),
                    }
                }
            }
            (Payload::Request(..) | Payload::ToClient(_), ..) => {}
        }
    }

    /// Puts something into a replica's mailbox, and wakes its thread.
    fn give(&mut self, member: usize, input: Input) {
        if !self.nodes[self.member_at[member].0].up {
            return;
        }
        self.members[member].put(self.now, input);
        self.schedule_wake(member);
    }

    /// Like `give`, but defers the wake-up until the network thread is idle.
    fn gather(&mut self, member: usize, input: Input) {
        let node = self.member_at[member].0;
        if self.nodes[node].up {
            self.members[member].put(self.now, input);
            self.nodes[node].burst.insert(member);
        }
    }

    /// Queues a turn for a replica's thread, unless one is queued or running.
    pub(crate) fn wake(&mut self, at: usize) {
        if !std::mem::replace(&mut self.threads[at].woken, true) {
            self.submit(self.member_at[at].1, Job::Turn(at));
        }
    }

    /// Wakes an idle replica if mail or a timeout is due, or else sets its timer.
    pub(crate) fn schedule_wake(&mut self, at: usize) {
        if self.threads[at].woken {
            return;
        }

        let member = &self.members[at];
        let mail = member.mail_due(self.now);
        let timeout = member
            .core
            .poll_timeout()
            .map(|due| due.0.saturating_sub(super::EPOCH_NS));
        let Some(due) = mail.into_iter().chain(timeout).min() else {
            return;
        };
        if due <= self.now {
            return self.wake(at);
        }

        // An earlier timer that is still pending stays. A later one is superseded: `wake_for_timer` ignores its event.
        let timer = &mut self.threads[at].timer;
        if *timer > due || *timer <= self.now {
            *timer = due;
            self.after(due - self.now, Event::Timer(at));
        }
    }

    /// Handles a mount's request on the node's network thread. Reads and subscriptions are served here; updates and
    /// session changes go to the replica's mailbox.
    fn requested(&mut self, mount: usize, node: usize, bytes: &[u8]) {
        let request = match codec::decode_to_node(bytes) {
            Ok(request) => request,
            Err(error) => return self.fail(Error::Broken(error.to_string())),
        };
        if !self.nodes[node].up {
            return;
        }

        let ticket = Ticket {
            mount: Link(mount),
            request: request.request,
        };
        let id = self.nodes[node].id;
        let group = match &request.body {
            Request::OpenSession { group, .. }
            | Request::CloseSession { group, .. }
            | Request::Subscribe { group, .. }
            | Request::Update { group, .. }
            | Request::Read { group, .. } => *group,
            // A report of open files names no single group, so all replicas of the node get it.
            Request::Holding(holding) => {
                let time = self.time();
                return self.nodes[node]
                    .members
                    .iter()
                    .for_each(|&at| self.members[at].note_holding(time, holding.clone()));
            }
            // The lab does not model these requests.
            Request::KeepAlive { .. }
            | Request::Status
            | Request::Members
            | Request::Open(_)
            | Request::Traffic { .. }
            | Request::ReportWriters(_)
            | Request::ReportReads(_)
            | Request::Writers { .. }
            | Request::Operate(_)
            | Request::Introduce(_)
            | Request::Key { .. }
            | Request::MakeRoom { .. } => {
                return;
            }
        };
        let Some(&member) = self.member_of.get(&(group, id)) else {
            return self.fail(Error::Broken(format!(
                "{id} received a request for {group}, which it does not host"
            )));
        };

        match request.body {
            Request::Subscribe { session, .. } => {
                let reply = self.members[member].subscribe(session, ticket);
                self.answer(node, mount, &[reply]);
            }
            Request::Read { session, clock, op, .. } => {
                if self.members[member].applied() < clock.index(group) {
                    self.gather(member, Input::ReaderWaits);
                }

                let time = self.time();
                match self.members[member].read(time, ticket, session, &clock, op) {
                    Ok(answer) => self.answer(node, mount, &answer),
                    Err(error) => self.fail(error),
                }
            }
            body => self.gather(member, Input::Request(ticket, body)),
        }
    }

    /// Sends messages to a mount directly from the network thread, as one batch.
    fn answer(&mut self, node: usize, mount: usize, answer: &[ToClient]) {
        if answer.is_empty() {
            return;
        }
        let messages: Vec<_> = answer.iter().map(codec::encode_to_client).collect();
        let bytes = messages.iter().map(bytes::Bytes::len).sum();
        self.transmit(
            Endpoint::Node(node),
            Endpoint::Mount(mount),
            bytes,
            Payload::ToClient(messages),
        );
    }

    /// Runs a replica's turn and returns its cost in microseconds. `waking` is the cost of waking its thread.
    ///
    /// The replica's state changes at once. Only the outputs are delayed, each by the cost incurred before it.
    pub(crate) fn turn(&mut self, at: usize, waking: f64) -> f64 {
        let time = self.time();
        let (node, _) = self.member_at[at];
        if !self.nodes[node].up {
            self.members[at].drop_mail();
            return 0.0;
        }

        // A turn that resumes after the thread's own flush has paid the fixed costs already.
        let cpu = &self.costs.cpu_us;
        let resumed = std::mem::replace(&mut self.threads[at].resumed, false);
        let mut cost = if resumed { 0.0 } else { waking + cpu.turn };
        for input in self.members[at].take_mail(self.now) {
            let is_command = self.members[at].take(time, input);
            cost += if is_command { cpu.order } else { cpu.message };
        }
        if let Err(error) = self.members[at].begin_turn(time) {
            self.fail(error);
        }

        // `more` stays true unless a round finds nothing to do.
        let mut more = true;
        for _ in 0..ROUNDS_MAX {
            let said = self.members[at].outputs(time);
            let said = self.release(node, at, said, cost);
            // The thread writes the log itself and then blocks on the flush, which `after_turn` starts.
            if self.threads[at].flushes.is_some() {
                cost += cpu.log_batch;
                break;
            }

            let applied = match self.members[at].apply(time) {
                Ok(applied) => applied,
                Err(error) => {
                    self.fail(error);
                    AppliedBatch::default()
                }
            };
            if applied.entries > 0 {
                cost += applied.entries as f64 * cpu.execute;
                // Replies leave before the state is written.
                let told = self.members[at].take_outputs();
                self.release(node, at, Ok(told), cost);
                cost += cpu.store_batch + applied.entries as f64 * cpu.store_update + applied.store_more(cpu);
                self.note_progress(at, ns(cost));
                // Only the primary backs up its group's log.
                if cpu.backup > 0.0 && self.members[at].ordering().is_ready() {
                    self.submit(self.nodes[node].backup, Job::Backup(applied.entries));
                }
            }
            if !said && applied.entries == 0 {
                more = false;
                break;
            }
        }
        self.threads[at].more = more;
        cost
    }

    /// Queues outputs to leave the replica's thread after `cost` microseconds of the turn. Returns whether there were
    /// any. An error fails the run.
    fn release(&mut self, node: usize, at: usize, round: Result<Outputs, Error>, cost: f64) -> bool {
        let mut round = match round {
            Ok(round) => round,
            Err(error) => {
                self.fail(error);
                return false;
            }
        };
        if round.is_empty() {
            return false;
        }

        round.from = at;
        let found = &mut self.nodes[node];
        let is_primary = self.members[at].ordering().primary() == Some(found.id);
        // A follower has no other work, so it flushes on its own thread if the node's log is idle.
        if !is_primary && !found.is_logging && found.unflushed.is_empty() {
            self.threads[at].flushes = round.persist.take();
            found.is_logging = self.threads[at].flushes.is_some();
        }
        self.threads[at].turn.outputs.push_back((cost, Box::new(round)));
        true
    }

    /// Called when a turn has had all its CPU time. Starts the thread's own flush if it has one, or else schedules the
    /// next turn.
    pub(crate) fn after_turn(&mut self, at: usize) {
        if !self.nodes[self.member_at[at].0].up {
            return;
        }

        // `woken` stays set during the flush, so that mail starts no other turn.
        if let Some((_, bytes)) = self.threads[at].flushes {
            let took = self.occupy_disk(self.member_at[at].0, bytes);
            return self.after(took, Event::FlushedHere(at));
        }

        self.threads[at].woken = false;
        if std::mem::take(&mut self.threads[at].more) {
            return self.wake(at);
        }
        self.schedule_wake(at);
    }

    /// Resumes a replica's thread after its own flush.
    pub(crate) fn flushed_here(&mut self, at: usize) {
        let (node, thread) = self.member_at[at];
        self.disks[self.nodes[node].disk] -= 1;
        let Some((token, _)) = self.threads[at].flushes.take() else {
            return;
        };
        if !self.nodes[node].up {
            return;
        }

        self.nodes[node].is_logging = false;
        let time = self.time();
        self.members[at].take(time, Input::Persisted(token));
        self.threads[at].resumed = true;
        self.submit(thread, Job::Turn(at));
        // Other replicas' writes may have queued up behind this flush.
        self.log_on(node);
    }

    /// Handles a timer's event, unless the timer has been set to another time since.
    pub(crate) fn wake_for_timer(&mut self, at: usize) {
        if self.threads[at].timer == self.now && self.nodes[self.member_at[at].0].up {
            self.wake(at);
        }
    }

    /// Hands a replica's outputs to the log and network threads.
    pub(crate) fn leave(&mut self, node: usize, round: Box<Outputs>) {
        if !self.nodes[node].up {
            return;
        }
        // The flush begins before anything is sent.
        if let Some((token, bytes)) = round.persist {
            self.nodes[node].unflushed.push((round.from, token, bytes));
        }
        self.log_on(node);
        if !round.sends.is_empty() || !round.to_clients.is_empty() {
            let net = self.nodes[node].net;
            self.submit(net, Job::Post(node, round));
        }
    }

    /// Gives the log thread a job if writes are pending and the node has no flush in progress.
    fn log_on(&mut self, node: usize) {
        let found = &mut self.nodes[node];
        if !found.unflushed.is_empty() && !std::mem::replace(&mut found.is_logging, true) {
            let log = found.log;
            self.submit(log, Job::Log(node));
        }
    }

    /// Starts a flush of everything that the log thread has written.
    pub(crate) fn begin_flush(&mut self, node: usize) {
        let written = std::mem::take(&mut self.nodes[node].unflushed);
        let bytes: usize = written.iter().map(|(_, _, bytes)| bytes).sum();
        self.nodes[node].flushing = written.into_iter().map(|(member, token, _)| (member, token)).collect();
        let took = self.occupy_disk(node, bytes);
        self.after(took, Event::Flushed(node));
    }

    /// Counts a new flush of `bytes` on the node's disk, and returns its duration in nanoseconds. The handler of the
    /// flush's end decrements the count.
    fn occupy_disk(&mut self, node: usize, bytes: usize) -> u64 {
        let costs = &self.costs.disk;
        // 1 MiB/s is 1.048576 bytes per microsecond.
        let transfer_us = bytes as f64 / (costs.mib_per_s * 1.048_576);

        // If the kernel's clock has ticked since the last flush, the file's mtime is written too. The chance of that is
        // the elapsed fraction of a tick.
        let found = &mut self.nodes[node];
        let since = self.now - std::mem::replace(&mut found.flushed, self.now);
        let stamp_us = if self.random.bernoulli(since as f64 / TICK_NS) {
            costs.flush_stamp_us
        } else {
            0.0
        };

        let others = &mut self.disks[found.disk];
        let beside_us = *others as f64 * costs.flush_beside_us;
        *others += 1;
        ns(costs.flush_us + transfer_us + stamp_us + beside_us + self.random.exponential(costs.flush_tail_us))
    }

    /// Called when the disk has finished the log thread's flush. That thread needs a CPU before it can report it.
    pub(crate) fn end_flush(&mut self, node: usize) {
        self.disks[self.nodes[node].disk] -= 1;
        if self.nodes[node].up {
            let log = self.nodes[node].log;
            self.submit(log, Job::Logged(node));
        }
    }

    /// Tells the replicas that their flushed writes are durable, and starts the next flush.
    pub(crate) fn flushed(&mut self, node: usize) {
        let found = &mut self.nodes[node];
        if !found.up {
            return;
        }
        found.is_logging = false;
        // A token covers all earlier ones, so the map keeps only each replica's last.
        let newest: BTreeMap<usize, u64> = std::mem::take(&mut found.flushing).into_iter().collect();
        for (member, token) in newest {
            self.give(member, Input::Persisted(token));
        }
        self.log_on(node);
    }

    /// Sends a replica's messages, one batch per receiver.
    pub(crate) fn post(&mut self, node: usize, round: Outputs) {
        if !self.nodes[node].up {
            return;
        }

        let from = (self.members[round.from].group, self.nodes[node].id);
        // By receiving node: the total bytes, and the encoded messages.
        let mut peers: BTreeMap<ReplicaId, (usize, Vec<_>)> = BTreeMap::new();
        for ((to_group, to), message) in round.sends {
            let Some(&member) = self.member_of.get(&(to_group, to)) else {
                continue;
            };
            // A message to another group's replica on this node bypasses the network.
            if to == from.1 {
                self.give(member, Input::Message(from, message));
                continue;
            }
            let bytes = message.encode();
            let (total, messages) = peers.entry(to).or_default();
            *total += bytes.len();
            messages.push((from, member, bytes));
        }
        for (to, (bytes, messages)) in peers {
            let to = Endpoint::Node(self.node_of[&to]);
            self.transmit(Endpoint::Node(node), to, bytes, Payload::Peer(messages));
        }

        // The same for the mounts.
        let mut mounts: BTreeMap<usize, (usize, Vec<_>)> = BTreeMap::new();
        for (mount, message) in round.to_clients {
            let bytes = codec::encode_to_client(&message);
            let (total, messages) = mounts.entry(mount).or_default();
            *total += bytes.len();
            messages.push(bytes);
        }
        for (mount, (bytes, messages)) in mounts {
            self.transmit(
                Endpoint::Node(node),
                Endpoint::Mount(mount),
                bytes,
                Payload::ToClient(messages),
            );
        }
    }

    /// Measures how far the last region's replica of the first region's group lags behind the primary, if the run has
    /// applications that read there (*far readers*). Called after each applied batch, which is stored `cost`
    /// nanoseconds into the turn.
    fn note_progress(&mut self, at: usize, cost: u64) {
        if self.point.far_readers == 0 || self.members[at].group != GroupId(1) || self.recorder.since.is_none() {
            return;
        }

        let index = self.members[at].applied().0;
        let now = self.now + cost;
        let region = self.nodes[self.member_at[at].0].region;
        if region == 0 && self.members[at].ordering().is_ready() {
            self.recorder.executed.insert(index, now);
        } else if region == self.point.regions - 1 {
            // The two replicas' batches may end at different indexes, so take all of the primary's up to this one.
            let later = self.recorder.executed.split_off(&(index + 1));
            for (_, executed) in std::mem::replace(&mut self.recorder.executed, later) {
                self.recorder.lag.record(now.saturating_sub(executed));
            }
        }
    }

    /// The one-way delay between two regions in nanoseconds, at least 10 µs.
    pub(crate) fn one_way(&self, a: usize, b: usize) -> u64 {
        self.distances.one_way_ns(a, b).max(MS / 100)
    }
}
