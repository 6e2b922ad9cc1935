//! The cluster in virtual time: one queue of events, one thread, one seed.
//!
//! A run has a fault phase, and then a phase without faults in which all work must finish. Times are in nanoseconds
//! unless a name says otherwise. The `life` in an event is the number of its node's starts when it was scheduled.

use std::collections::BTreeMap;

use bytes::Bytes;
use multicast::ids::{GroupId, Incarnation, LogIndex, ReplicaId, SessionId};
use sim_engine::EventQueue;

use crate::checks::ledger::Ledger;
use crate::client::Client;
use crate::clock::NodeClock;
use crate::clones::{DiskCopy, Sender};
use crate::copies::StateTransfer;
use crate::directory::Directory;
use crate::disk::Disk;
use crate::network::{End, Network};
use crate::operator::{Operator, new_replica};
use crate::options::{MS, Options};
use crate::planted::Bug;
use crate::replica::Replica;
use crate::rng::Rnd;
use crate::task_queue::AskId;
use crate::trace::Trace;
use crate::workload::{Application, UsedLabels};

/// A replica's address.
pub type Address = (GroupId, ReplicaId);

/// Why a run went wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// An invariant was violated.
    Safety(String),
    /// The cluster did not settle after the faults ended.
    Liveness(String),
}

/// An event in virtual time.
#[derive(Debug)]
pub enum Event {
    /// A message between replicas arrives.
    Deliver {
        from: Address,
        to: Address,
        bytes: Bytes,
        sender: Option<Sender>,
    },
    /// A client's attempt to connect arrives.
    Connect {
        client: usize,
        node: ReplicaId,
        connection: u64,
    },
    /// A node's acceptance of a connection arrives.
    Connected {
        client: usize,
        node: ReplicaId,
        connection: u64,
    },
    /// A client's request arrives.
    ToNode {
        client: usize,
        node: ReplicaId,
        connection: u64,
        bytes: Bytes,
    },
    /// A node's message to a client arrives.
    ToClient {
        client: usize,
        node: ReplicaId,
        connection: u64,
        bytes: Bytes,
    },
    /// A client notices that a connection is gone.
    Lost {
        client: usize,
        node: ReplicaId,
        connection: u64,
    },
    /// A replica takes a turn.
    Turn { node: ReplicaId, life: u64, group: GroupId },
    /// A replica's timer goes off.
    Timer { node: ReplicaId, life: u64, group: GroupId },
    /// A flush of a node's log is done.
    Flushed { node: ReplicaId, life: u64 },
    /// A replica's store is flushed.
    StoreFlushed { node: ReplicaId, life: u64, group: GroupId },
    /// A node does its periodic work: saving memberships, expiry and log trimming.
    Housekeep { node: ReplicaId, life: u64 },
    /// A node's process starts.
    Start { node: ReplicaId },
    /// A node crashes.
    Crash { node: ReplicaId, life: u64 },
    /// A stopping node checks whether it has handed over all groups that it led; at `until` it stops anyway.
    Stopping { node: ReplicaId, life: u64, until: u64 },
    /// An operator looks after disks.
    Maintain,
    /// A copy of a state is complete at its receiver.
    CopyArrives(Box<StateTransfer>),
    /// The sender of a copy learns the result.
    CopySent {
        from: Address,
        life: u64,
        to: ReplicaId,
        installed: Option<LogIndex>,
    },
    /// Some fault begins.
    Fault(FaultKind),
    /// A link works again.
    Heal { from: End, to: End },
    /// Several nodes are lost at once.
    Disaster,
    /// An operator forces the groups that have lost their quorum.
    Recover,
    /// Faults are over.
    EndFaults,
    /// A client begins an operation.
    Begin { client: usize },
    /// A client's ask got no answer in time.
    TimedOut { client: usize, ask: AskId, attempt: u64 },
    /// A client tries an ask again.
    Retry { client: usize, ask: AskId, attempt: u64 },
    /// A client says that it is alive.
    KeepAlive { client: usize },
    /// A client reports its open files.
    Report { client: usize },
    /// A session expires.
    Expire { group: GroupId, session: SessionId },
    /// Blobs are collected.
    Collect { group: GroupId },
}

/// Kinds of faults that come again and again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// Nodes crash.
    Crash,
    /// A node is frozen.
    Pause,
    /// Links are cut.
    Cut,
    /// A link is slow.
    SlowLink,
    /// A clock jumps.
    ClockJump,
    /// A client loses its connections.
    Disconnect,
    /// A session expires.
    Expire,
    /// A disk is lost.
    Wipe,
    /// A disk is cloned.
    Clone,
    /// A bit of a log flips.
    FlipLog,
    /// A bit of a row flips.
    FlipRow,
    /// A disk has no room.
    FullDisk,
    /// A disk is slow.
    SlowDisk,
    /// An operator changes a group.
    Operate,
    /// A node is stopped in order.
    Stop,
}

/// One node: a process with its replicas, its disk and its clock.
pub struct Node {
    /// Its number.
    pub id: ReplicaId,
    /// Its replicas.
    pub replicas: BTreeMap<GroupId, Replica>,
    /// Its log.
    pub disk: Disk,
    /// The memberships that the node knows.
    pub directory: Directory,
    /// Its clock.
    pub clock: NodeClock,
    /// The number of starts; events of an earlier life are ignored.
    pub life: u64,
    /// Its process runs.
    pub up: bool,
    /// The end of the current pause.
    pub paused_until: u64,
    /// The number of each client's current connection.
    pub connections: BTreeMap<usize, u64>,
    /// The typical duration of a flush.
    pub flush_us: u64,
    /// The node has found corruption and waits for a new disk.
    pub is_broken: bool,
    /// The time until which the disk is full.
    pub full_until: u64,
    /// The time until which the disk is slow.
    pub slow_until: u64,
}

/// The whole simulated cluster, with its clients.
pub struct World {
    /// Now, in nanoseconds.
    pub now: u64,
    queue: EventQueue<Event>,
    /// The random stream for faults and delays.
    pub rnd: Rnd,
    /// The run's parameters.
    pub options: Options,
    /// All nodes.
    pub nodes: BTreeMap<ReplicaId, Node>,
    /// All clients. The last one is the collector.
    pub clients: Vec<Client>,
    /// The labels that were given to subvolumes. All clients share the set, also those after a disaster.
    pub labels: UsedLabels,
    /// The simulated operator.
    pub operator: Operator,
    /// The copy of a node's disk that boots next.
    pub disk_copy: Option<DiskCopy>,
    /// All links.
    pub network: Network,
    /// The record for the checkers.
    pub ledger: Ledger,
    /// True during the fault phase.
    pub faulty: bool,
    /// The planted bug.
    pub bug: Option<Bug>,
    /// The run's trace.
    pub trace: Trace,
    /// Connections so far.
    pub connections: u64,
}

impl World {
    /// A cluster that is about to start.
    #[must_use]
    pub fn new(seed: u64, options: Options, bug: Option<Bug>, readable: bool) -> World {
        let mut rnd = Rnd::new(seed, 2);
        let nodes = nodes(&mut rnd, &options, bug);
        let labels = UsedLabels::default();
        let clients = clients(seed, &options, &labels, bug);
        let operator = Operator {
            hosts: options.groups.clone(),
            ..Operator::default()
        };
        let mut world = World {
            now: 0,
            queue: EventQueue::default(),
            rnd,
            options,
            nodes,
            clients,
            labels,
            operator,
            disk_copy: None,
            network: Network::default(),
            ledger: Ledger::default(),
            faulty: true,
            bug,
            trace: Trace::new(readable),
            connections: 0,
        };
        world.schedule_beginning();
        world
    }

    fn schedule_beginning(&mut self) {
        let ids: Vec<ReplicaId> = self.nodes.keys().copied().collect();
        for node in ids {
            let delay = self.rnd.below(300 * MS);
            self.after(delay, Event::Start { node });
        }
        for client in 0..self.clients.len() {
            self.after(200 * MS, Event::Begin { client });
            self.after(0, Event::KeepAlive { client });
            // The fifth client acts as one of an older release, which does not report its open files.
            if self.options.holding_every_ms > 0 && client != 4 {
                self.after(self.options.holding_every_ms * MS, Event::Report { client });
            }
        }
        let faults = self.options.faults.clone();
        for (kind, every) in [
            (FaultKind::Crash, faults.crash),
            (FaultKind::Pause, faults.pause),
            (FaultKind::Cut, faults.cut),
            (FaultKind::SlowLink, faults.slow_link),
            (FaultKind::ClockJump, faults.clock_jump),
            (FaultKind::Disconnect, faults.disconnect),
            (FaultKind::Expire, faults.expire),
            (FaultKind::Wipe, faults.wipe),
            (FaultKind::Clone, faults.clone),
            (FaultKind::FlipLog, faults.flip_log),
            (FaultKind::FlipRow, faults.flip_row),
            (FaultKind::FullDisk, faults.full_disk),
            (FaultKind::SlowDisk, faults.slow_disk),
            (FaultKind::Operate, self.options.operators.change),
            (FaultKind::Stop, self.options.operators.stop),
        ] {
            if every > 0 {
                self.after(every * MS, Event::Fault(kind));
            }
        }
        if self.options.collect_every_ms > 0 {
            let groups: Vec<GroupId> = self.options.groups.keys().copied().collect();
            for group in groups {
                self.after(self.options.collect_every_ms * MS, Event::Collect { group });
            }
        }
        if let Some(disaster) = faults.disaster {
            self.after(disaster.at_ms * MS, Event::Disaster);
        }
        self.after(0, Event::Maintain);
        self.after(self.options.faults_until_ms * MS, Event::EndFaults);
    }

    /// Schedules an event `delay` nanoseconds from now.
    pub fn after(&mut self, delay: u64, event: Event) {
        self.queue.push(self.now + delay, event);
    }

    /// Runs until a time, or until something is wrong.
    ///
    /// # Errors
    /// The first safety violation.
    pub fn run_until(&mut self, deadline: u64) -> Result<(), Failure> {
        while let Some((at, event)) = self.queue.pop_until(deadline) {
            self.now = at;
            if let Some(until) = self.frozen(&event) {
                self.after(until - at, event);
                continue;
            }
            self.handle_event(event);
            if let Some(violation) = self.ledger.violations.first() {
                return Err(Failure::Safety(violation.clone()));
            }
        }
        self.now = self.now.max(deadline);
        Ok(())
    }

    /// The end of the pause, if the event is for a paused node.
    fn frozen(&self, event: &Event) -> Option<u64> {
        let node = match event {
            Event::Deliver { to, .. } => to.1,
            Event::Connect { node, .. }
            | Event::ToNode { node, .. }
            | Event::Turn { node, .. }
            | Event::Timer { node, .. }
            | Event::Flushed { node, .. }
            | Event::StoreFlushed { node, .. }
            | Event::Stopping { node, .. }
            | Event::Housekeep { node, .. } => *node,
            Event::CopyArrives(transfer) => transfer.to,
            Event::CopySent { from, .. } => from.1,
            Event::Connected { .. }
            | Event::ToClient { .. }
            | Event::Lost { .. }
            | Event::Start { .. }
            | Event::Crash { .. }
            | Event::Maintain
            | Event::Fault(_)
            | Event::Heal { .. }
            | Event::Disaster
            | Event::Recover
            | Event::EndFaults
            | Event::Begin { .. }
            | Event::TimedOut { .. }
            | Event::Retry { .. }
            | Event::KeepAlive { .. }
            | Event::Report { .. }
            | Event::Expire { .. }
            | Event::Collect { .. } => return None,
        };
        self.nodes
            .get(&node)
            .map(|node| node.paused_until)
            .filter(|&until| until > self.now)
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Deliver {
                from,
                to,
                bytes,
                sender,
            } => {
                if self.hears(from.1, to.1, sender) {
                    self.deliver(from, to, &bytes);
                }
            }
            Event::Connect {
                client,
                node,
                connection,
            } => self.connect(client, node, connection),
            Event::Connected {
                client,
                node,
                connection,
            } => self.connected(client, node, connection),
            Event::ToNode {
                client,
                node,
                connection,
                bytes,
            } => self.hear_client(client, node, connection, &bytes),
            Event::ToClient {
                client,
                node,
                connection,
                bytes,
            } => self.hear_node(client, node, connection, &bytes),
            Event::Lost {
                client,
                node,
                connection,
            } => self.lost(client, node, connection),
            Event::Turn { node, life, group } => self.turn(node, life, group),
            Event::Timer { node, life, group } => self.timer(node, life, group),
            Event::Flushed { node, life } => self.flushed(node, life),
            Event::StoreFlushed { node, life, group } => self.store_flushed(node, life, group),
            Event::Housekeep { node, life } => self.housekeep(node, life),
            Event::Start { node } => self.start(node),
            Event::Crash { node, life } => self.crash_again(node, life),
            Event::Stopping { node, life, until } => self.stopping(node, life, until),
            Event::Maintain => self.maintain(),
            Event::CopyArrives(transfer) => self.copy_arrives(*transfer),
            Event::CopySent {
                from,
                life,
                to,
                installed,
            } => self.copy_sent(from, life, to, installed),
            Event::Fault(kind) => self.fault(kind),
            Event::Heal { from, to } => {
                self.trace.line(self.now, || format!("{from} -> {to} works again"));
                self.network.heal(from, to);
            }
            Event::Disaster => self.strike(),
            Event::Recover => self.recover(),
            Event::EndFaults => self.end_faults(),
            Event::Begin { client } => self.begin(client),
            Event::TimedOut { client, ask, attempt } => self.timed_out(client, ask, attempt),
            Event::Retry { client, ask, attempt } => self.retry(client, ask, attempt),
            Event::KeepAlive { client } => self.keep_alive(client),
            Event::Report { client } => self.report_holding(client),
            Event::Expire { group, session } => self.expire(group, session),
            Event::Collect { group } => self.collect(group),
        }
    }

    /// Records a safety violation, which ends the run.
    pub fn violate(&mut self, what: String) {
        self.trace.line(self.now, || format!("VIOLATION {what}"));
        self.ledger.violations.push(what);
    }
}

fn nodes(rnd: &mut Rnd, options: &Options, bug: Option<Bug>) -> BTreeMap<ReplicaId, Node> {
    let mut nodes = BTreeMap::new();
    for &id in options.nodes.keys() {
        let mut replicas = BTreeMap::new();
        for (&group, _) in options.groups.iter().filter(|(_, voters)| voters.contains(&id)) {
            replicas.insert(
                group,
                new_replica(options, group, id, Incarnation::GENESIS, rnd.next(), bug),
            );
        }
        let drift = options.faults.drift_ppm as i64;
        let drift = rnd.range(0, 2 * options.faults.drift_ppm) as i64 - drift;
        let ahead = rnd.below(options.faults.clock_skew_ms * MS + 1);
        // Leave room for the clock to be set back at restarts.
        let clock = NodeClock::new(ahead + 1_000_000 * MS, drift);
        let flush_us = *rnd.pick(&[100, 500, 4_000]);
        let node = Node {
            id,
            replicas,
            disk: Disk::default(),
            directory: Directory::default(),
            clock,
            life: 0,
            up: false,
            paused_until: 0,
            connections: BTreeMap::new(),
            flush_us,
            is_broken: false,
            full_until: 0,
            slow_until: 0,
        };
        nodes.insert(id, node);
    }
    nodes
}

fn clients(seed: u64, options: &Options, labels: &UsedLabels, bug: Option<Bug>) -> Vec<Client> {
    let count = options.clients.len() + 1;
    let client = |number: usize| {
        let mut rnd = Rnd::new(seed, 100 + number as u64);
        let operations = if number + 1 == count { 0 } else { options.operations };
        new_client(options, labels, number, SessionId(rnd.next()), rnd, operations, bug)
    };
    (0..count).map(client).collect()
}

/// A client that has seen nothing.
pub(crate) fn new_client(
    options: &Options,
    labels: &UsedLabels,
    number: usize,
    session: SessionId,
    rnd: Rnd,
    operations: u64,
    bug: Option<Bug>,
) -> Client {
    let all: Vec<GroupId> = options.groups.keys().copied().collect();
    Client::new(number, session, rnd, operations, &all, bug, |context| {
        Application::new(
            context,
            labels.clone(),
            options.mix.clone(),
            all.len() as u16,
            options.founding_level,
        )
    })
}
