//! The cluster that the *lab* (`bench geo`) measures: a discrete-event simulation on [`sim_engine`], in which CPUs,
//! disks and links take the times of the cost table ([`crate::costs`]). A run simulates one *point*, a combination of
//! settings.
//!
//! Replicas and mounts run the shipped cores, and every message travels in its wire encoding. All CPU work is a *job*,
//! which queues for its thread and for a CPU of that thread's machine. `World::start` computes a job's cost, and
//! `World::complete` applies its effect. Whatever takes time but no CPU, such as a link's delay, is only an event.
//!
//! A node has a network thread, a log thread, a backup thread and a thread per replica. It runs one flush at a time;
//! writes that arrive meanwhile join the next. A *turn* is one pass of a replica's thread over its inputs.
//! A turn may produce several sets of `Outputs`: log writes and messages.
//!
//! On its way through a node, an update alternates between events and jobs:
//!
//! 1. `Event::Arrive`: its frame reaches the node. `Job::Arrived`: the network thread decodes it.
//! 2. `Job::Turn`: the replica handles it. `Event::Leave`: the outputs leave the replica's thread.
//! 3. `Job::Post`: the network thread sends the messages. `Job::Log`: meanwhile the log thread writes the entry.
//! 4. `Event::Flushed`: the disk is done. `Job::Logged`: the log thread tells the replica, which takes another turn.
//!
//! A replica that is not primary writes and flushes on its own thread if the node's log is idle. `Event::FlushedHere`
//! then takes the place of `Job::Log` and step 4.
//!
//! In the code a *member* is a replica, and a *client* is an application that uses a mount. Nodes, members, mounts and
//! clients are named by their indexes in the lists of `World`. Times are virtual nanoseconds since the start, unless a
//! name gives another unit.

mod calls;
mod cpu;
mod layout;
mod limits;
mod member;
mod mount;
mod nodes;
mod setup;
mod traffic;
mod turns;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use multicast::Time;
use multicast::ids::{GroupId, ReplicaId};
use sim_engine::{EPOCH_NS, EventQueue, FifoLinks, MS, US};

use self::cpu::{Machines, ThreadId, Wake};
use self::member::Outputs;
pub(crate) use self::member::{Input, Link, Member, Ticket};
pub(crate) use self::mount::root;
use self::mount::{Client, Dirs, Lock, Mount};
use self::turns::Turn;
use crate::costs::Calibration;
use crate::distances::Distances;
use crate::error::{Error, Result};
use crate::rng::Rnd;
use crate::spec::{Fault, Point};
use crate::stats::{Outcome, Recorder, ThreadKind};

/// How long the cluster may take until all directories are made.
const SETUP_MS_MAX: u64 = 600_000;
/// Jobs that run with cold CPU caches after a sleep: the end of one operation and the start of the next.
const COLD_JOBS: u32 = 2;
/// The interval at which the replicas trim their logs.
const HOUSEKEEP_NS: u64 = 300 * MS;
/// Each mount reports its open files, and each group decides on removed ones, once in this time.
const TICK_NS: u64 = 1_000 * MS;
/// After a fault, the interval at which the mounts look for requests that have timed out.
const SWEEP_NS: u64 = 50 * MS;
/// The time of the fault, from the start of the measurement.
pub const FAULT_AT_MS: u64 = 10_000;
/// The duration of a cut.
pub const CUT_MS: u64 = 30_000;

/// Either end of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Endpoint {
    /// A node, by its index in `World::nodes`.
    Node(usize),
    /// A mount, by its index in `World::mounts`.
    Mount(usize),
}

/// The contents of a batch of frames.
pub(crate) enum Payload {
    /// Messages between replicas, each as: the sender, the receiving member, the encoded message.
    Peer(Vec<((GroupId, ReplicaId), usize, Bytes)>),
    /// A mount's encoded request, and whether it is a read.
    Request(Bytes, bool),
    /// Encoded replies and events for a mount.
    ToClient(Vec<Bytes>),
}

/// A batch of frames that travels as one unit.
pub(crate) struct Frame {
    from: Endpoint,
    to: Endpoint,
    load: Payload,
}

/// A unit of work that occupies a thread and a CPU.
pub(crate) enum Job {
    /// A network thread receives a batch of frames.
    Arrived(Box<Frame>),
    /// This node's network thread sends a replica's outputs.
    Post(usize, Box<Outputs>),
    /// This member's turn begins.
    Turn(usize),
    /// A further time slice of that turn.
    Slice(usize),
    /// The backup takes this many entries from a primary's log.
    Backup(usize),
    /// This node's log thread writes the pending entries; the flush follows.
    Log(usize),
    /// This node's log thread reports a finished flush to the replicas.
    Logged(usize),
    /// This client's FUSE requests that the mount answers from its cache, including the application's and the kernel's
    /// part.
    Fuse(usize),
    /// FUSE requests that the application does not wait for: their number, and whether an invalidation follows.
    Late(u32, bool),
    /// A mount sends the request of this client's current step to a node.
    Call(usize),
    /// The WAN emulation delays a batch of frames. Occurs only if all processes share one machine.
    Hold,
}

impl Job {
    /// True if one thread does the whole job, so that it can hand on the result early and keep its CPU. FUSE jobs
    /// alternate between the application and a thread of the mount.
    fn is_alone(&self) -> bool {
        !matches!(self, Job::Fuse(_) | Job::Late(..) | Job::Hold)
    }

    /// The kind of thread that is charged for the job.
    fn thread_kind(&self) -> ThreadKind {
        match self {
            Job::Arrived(frame) => match frame.to {
                Endpoint::Node(_) => ThreadKind::NodeNetwork,
                Endpoint::Mount(_) => ThreadKind::MountNetwork,
            },
            Job::Post(..) => ThreadKind::NodeNetwork,
            Job::Turn(_) | Job::Slice(_) => ThreadKind::Replica,
            Job::Log(_) | Job::Logged(_) | Job::Backup(_) => ThreadKind::Log,
            Job::Fuse(_) | Job::Late(..) => ThreadKind::Kernel,
            Job::Call(_) => ThreadKind::MountNetwork,
            Job::Hold => ThreadKind::Emulation,
        }
    }
}

/// What happens at a point in virtual time.
pub(crate) enum Event {
    /// A job's result is available.
    Done(ThreadId, Job),
    /// A job releases its thread.
    Finished {
        thread: ThreadId,
        /// The thread may keep its CPU for its next job; see `Job::is_alone`.
        stays: bool,
    },
    /// A batch of frames reaches its receiver.
    Arrive(Box<Frame>),
    /// A replica's thread hands outputs to the other threads of this node.
    Leave(usize, Box<Outputs>),
    /// The disk has finished the flush of this node's log thread.
    Flushed(usize),
    /// The disk has finished the flush that this member's thread does itself.
    FlushedHere(usize),
    /// This member's timer expires.
    Timer(usize),
    /// This client begins its next operation.
    Begin(usize),
    /// A client retries its call after a pause, unless its `attempt` has changed from this value.
    Again(usize, u64),
    /// This mount does its periodic work.
    Tick(usize),
    /// The replicas decide which removed files are still held open.
    Decide,
    /// The mounts give up the requests that have timed out.
    Sweep,
    /// The replicas trim their logs.
    Housekeep,
    /// The point's fault is injected.
    Fault,
    /// A cut ends.
    Heal,
    /// The measurement begins; the second time, it ends.
    Measure,
}

/// A node's process.
pub(crate) struct Node {
    id: ReplicaId,
    region: usize,
    /// False once a fault has stopped the node.
    up: bool,
    net: ThreadId,
    log: ThreadId,
    backup: ThreadId,
    /// The node's replicas, as indexes into `World::members`.
    members: Vec<usize>,
    /// The log writes that wait for the next flush, each as: member, token (the core's number for the write), bytes.
    unflushed: Vec<(usize, u64, usize)>,
    /// The writes in the log thread's current flush, each as: member, token.
    flushing: Vec<(usize, u64)>,
    /// The log thread or a replica's thread is writing or flushing the log.
    is_logging: bool,
    /// The index into `World::disks`.
    disk: usize,
    /// The time at which the node's last flush began, whether or not that flush has ended.
    flushed: u64,
    /// Members that have received mail. They are woken when the network thread has no more jobs.
    burst: BTreeSet<usize>,
}

/// The scheduling state of a replica's thread.
#[derive(Default)]
struct MemberThread {
    /// The latest turn.
    turn: Turn,
    /// A turn is running or queued.
    woken: bool,
    /// The last turn left work undone.
    more: bool,
    /// The time for which the timer is set.
    timer: u64,
    /// The one write that this thread is flushing itself, if any: its token (the core's number for it) and its bytes.
    flushes: Option<(u64, usize)>,
    /// The next turn continues after such a flush.
    resumed: bool,
}

/// The simulated cluster of one point.
pub struct World<'a> {
    point: &'a Point,
    costs: &'a Calibration,
    distances: Distances,
    now: u64,
    queue: EventQueue<Event>,
    random: Rnd,
    machines: Machines<Job>,
    nodes: Vec<Node>,
    /// Flushes in progress, per disk.
    disks: Vec<usize>,
    node_of: BTreeMap<ReplicaId, usize>,

    members: Vec<Member>,
    /// For each member: its node and its thread.
    member_at: Vec<(usize, ThreadId)>,
    member_of: BTreeMap<(GroupId, ReplicaId), usize>,
    /// For each member: the state of its thread.
    threads: Vec<MemberThread>,
    /// The voters of each group.
    groups: BTreeMap<GroupId, Vec<ReplicaId>>,
    /// The learners that their groups do not have yet.
    left_to_add: BTreeMap<GroupId, Vec<ReplicaId>>,
    /// Each replica's applied index when the measurement began.
    applied_before: Vec<u64>,
    /// The thread of the WAN emulation, if all processes share one machine.
    emulation: Option<ThreadId>,

    mounts: Vec<Mount>,
    clients: Vec<Client>,
    /// The number of applications, per mount.
    applications: Vec<usize>,
    /// The clients queued on each kernel lock of each mount; the first holds it.
    locks: BTreeMap<(usize, Lock), VecDeque<usize>>,
    /// The applications' working directories.
    dirs: Dirs,
    script: setup::Script,

    /// For each sender: until when its outgoing bandwidth is in use.
    sent_until: BTreeMap<Endpoint, u64>,
    /// Jobs that each FUSE thread has done since it last slept.
    runs: BTreeMap<ThreadId, u32>,
    links: FifoLinks<Endpoint>,

    /// The region that is cut off, and since when.
    cut: Option<(usize, u64)>,
    /// For each region: whether it has died, so that its applications and mounts start nothing new.
    stopped: Vec<bool>,
    /// When the fault was injected; zero before that.
    down_since: u64,

    recorder: Recorder,
    /// The first error, which ends the run.
    failure: Option<Error>,
    /// Notices on their way to the *far readers*, the applications in the last region that read the first region's
    /// group. A notice travels outside the file system, and says that an update of that group was acknowledged. Each
    /// is: its arrival time, the update's log index. Despite the name, these are not the tokens of log writes.
    tokens: VecDeque<(u64, u64)>,
    /// The highest log index among the notices that have arrived. A far reader's reads must reflect it.
    token: u64,
    finished: bool,
}

/// Simulates a point. Polls `stop`, and returns `Ok(None)` if it is true.
///
/// # Errors
/// If the point is invalid or the cluster violates an invariant.
pub fn play(point: &Point, costs: &Calibration, seed: u64, stop: &dyn Fn() -> bool) -> Result<Option<Outcome>> {
    point.check()?;
    World::new(point, costs, seed)?.run(stop)
}

impl World<'_> {
    fn run(mut self, stop: &dyn Fn() -> bool) -> Result<Option<Outcome>> {
        while let Some((at, event)) = self.queue.pop() {
            self.now = at;
            self.handle_event(event);
            if let Some(failure) = self.failure.take() {
                return Err(failure);
            }
            if self.finished {
                // Rates are taken over whole cycles of the applications. A run with a fault has a timeline, which needs
                // the fixed interval.
                let cycles = self.recorder.cycles_ns(self.point.clients * self.point.regions);
                let measured = cycles
                    .filter(|_| self.point.fault == Fault::None)
                    .unwrap_or(self.point.duration_ms * MS);
                let followed = self.followed();
                return Ok(Some(Outcome {
                    followed,
                    ..self.recorder.outcome(self.point, measured, self.queue.pushed())
                }));
            }
            if self.recorder.since.is_none() && self.now > SETUP_MS_MAX * MS {
                return Err(Error::Broken("the cluster did not start".into()));
            }
            if self.queue.pushed().is_multiple_of(4096) && stop() {
                return Ok(None);
            }
        }
        Err(Error::Broken("the simulation has stalled: no events remain".into()))
    }

    /// The current time, as the cores count it.
    fn time(&self) -> Time {
        Time(EPOCH_NS + self.now)
    }

    /// Schedules an event `delay` nanoseconds from now.
    pub(crate) fn after(&mut self, delay: u64, event: Event) {
        self.queue.push(self.now + delay, event);
    }

    /// Ends the run with this error after the current event, unless there is an earlier one.
    fn fail(&mut self, why: Error) {
        self.failure.get_or_insert(why);
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Done(thread, job) => {
                let end = self.network_of(&job);
                self.complete(job);
                if let Some(end) = end
                    && !self.machines.has_more(thread)
                {
                    self.end_burst(end);
                }
            }
            Event::Finished { thread, stays } => {
                self.machines.end(self.now, thread, stays);
                self.dispatch(thread);
            }
            Event::Arrive(frame) => self.arrive(frame),
            Event::Leave(node, outputs) => self.leave(node, outputs),
            Event::Flushed(node) => self.end_flush(node),
            Event::FlushedHere(member) => self.flushed_here(member),
            Event::Timer(member) => self.wake_for_timer(member),
            Event::Begin(client) => self.begin(client),
            Event::Again(client, attempt) => {
                if self.clients[client].attempt == attempt {
                    self.next_step(client);
                }
            }
            Event::Tick(mount) => self.tick(mount),
            Event::Decide => {
                for member in 0..self.members.len() {
                    if self.nodes[self.member_at[member].0].up {
                        self.members[member].decide(Time(EPOCH_NS + self.now));
                        self.wake(member);
                    }
                }
                self.after(TICK_NS, Event::Decide);
            }
            Event::Sweep => self.sweep(),
            Event::Housekeep => {
                for member in &mut self.members {
                    member.housekeep();
                }
                self.after(HOUSEKEEP_NS, Event::Housekeep);
            }
            Event::Fault => self.fault(),
            Event::Heal => self.cut = None,
            Event::Measure => self.measure(),
        }
    }

    /// Queues a job for a thread, and starts as many jobs as its machine has idle CPUs for.
    pub(crate) fn submit(&mut self, thread: ThreadId, job: Job) {
        self.machines.submit(thread, job);
        self.dispatch(thread);
    }

    /// Starts waiting jobs on the idle CPUs of `thread`'s machine. They may be those of other threads.
    fn dispatch(&mut self, thread: ThreadId) {
        while let Some((thread, job, wake)) = self.machines.begin(self.now, thread) {
            let is_idle = self.machines.has_idle(thread);
            let (cost_us, job) = self.start(job, wake, is_idle);
            self.recorder.used(job.thread_kind(), cost_us);
            if wake != Wake::Awake && !matches!(job, Job::Logged(_)) {
                self.recorder.woke(job.thread_kind());
            }

            // The result is available before the thread is free: the share `ahead` of the cost is spent after
            // the result has been handed on.
            let stays = job.is_alone();
            let share_after_result = if stays { self.costs.machine.ahead } else { 0.0 };
            self.after(ns(cost_us * (1.0 - share_after_result)), Event::Done(thread, job));
            self.after(ns(cost_us), Event::Finished { thread, stays });
        }
    }

    /// Returns a job's cost in microseconds, and the job. A turn takes effect now, any other job at [`Event::Done`].
    /// `is_idle` says whether the machine has another CPU that is idle.
    fn start(&mut self, job: Job, wake: Wake, is_idle: bool) -> (f64, Job) {
        let cpu = &self.costs.cpu_us;
        let waking = match wake {
            Wake::Awake => 0.0,
            Wake::Idle => cpu.wake,
            Wake::Busy => cpu.switch,
        };

        let cost = match &job {
            Job::Arrived(frame) => {
                let packet = if wake == Wake::Awake { 0.0 } else { cpu.packet };
                packet
                    + match &frame.load {
                        Payload::Peer(messages) => messages.len() as f64 * cpu.frame,
                        Payload::Request(_, false) => cpu.frame + cpu.request,
                        // A read also pays for its reply, which the same job sends.
                        Payload::Request(_, true) => 2.0 * (cpu.frame + cpu.request) + cpu.read,
                        Payload::ToClient(messages) => messages.len() as f64 * (cpu.frame + cpu.request),
                    }
            }
            Job::Post(_, outputs) => {
                let peers: BTreeSet<_> = outputs.sends.iter().map(|((_, id), _)| id).collect();
                let mounts: BTreeSet<_> = outputs.to_clients.iter().map(|(mount, _)| mount).collect();
                let to_clients = outputs.to_clients.len() as f64;
                (peers.len() + mounts.len()) as f64 * cpu.packet
                    + (outputs.sends.len() as f64 + to_clients) * cpu.frame
                    + to_clients * cpu.request / 2.0
            }
            Job::Turn(member) => {
                let member = *member;
                // The wake-up after a flush is included in the flush time.
                let waking = if self.threads[member].resumed { 0.0 } else { waking };
                self.threads[member].turn = Turn::default();
                self.threads[member].turn.cost_us = self.turn(member, waking);
                return (self.run_slice(member), job);
            }
            Job::Slice(member) => return (self.run_slice(*member), job),
            Job::Backup(entries) => *entries as f64 * cpu.backup,
            // The cost of a batch is split evenly between this job and `Logged`.
            Job::Log(_) => cpu.log_batch / 2.0,
            // The wake-up after a flush is included in the flush time.
            Job::Logged(_) => return (cpu.log_batch / 2.0, job),
            Job::Fuse(client) => {
                let run = self.runs.entry(self.clients[*client].fuse).or_default();
                *run = if wake == Wake::Awake { *run + 1 } else { 1 };
                let is_cold = *run <= COLD_JOBS;
                return (self.fuse_cost(*client, waking, is_idle, is_cold), job);
            }
            Job::Late(requests, invalidates) => {
                // `lent` is the cost of one invalidation of the kernel's cache.
                f64::from(*requests) * cpu.fuse + if *invalidates { cpu.lent } else { 0.0 }
            }
            // Requests made while the thread is awake share a packet.
            Job::Call(client) => {
                let packet = if wake == Wake::Awake { 0.0 } else { cpu.packet };
                // `weight` is the cost table's factor for the kind of operation that the client is doing.
                self.weight(*client) * (cpu.mount_call + cpu.frame + packet)
            }
            // Packets that are due together are released together.
            Job::Hold => return (if wake == Wake::Awake { cpu.frame } else { cpu.hold }, job),
        };
        (waking + cost, job)
    }

    /// Applies the effect of a job whose result is available.
    fn complete(&mut self, job: Job) {
        match job {
            Job::Arrived(frame) => self.take_in(*frame),
            Job::Post(node, outputs) => self.post(node, *outputs),
            Job::Turn(member) | Job::Slice(member) if self.threads[member].turn.is_over() => self.after_turn(member),
            Job::Turn(member) | Job::Slice(member) => self.submit(self.member_at[member].1, Job::Slice(member)),
            Job::Log(node) => self.begin_flush(node),
            // Tells the replicas that their writes are durable.
            Job::Logged(node) => self.flushed(node),
            Job::Fuse(client) => self.served(client),
            Job::Call(client) => self.call(client),
            Job::Late(..) | Job::Hold | Job::Backup(_) => {}
        }
    }

    /// The process whose network thread runs the job, if it is a network job.
    fn network_of(&self, job: &Job) -> Option<Endpoint> {
        match job {
            Job::Arrived(frame) => Some(frame.to),
            Job::Post(node, _) => Some(Endpoint::Node(*node)),
            Job::Call(client) => Some(Endpoint::Mount(self.clients[*client].mount)),
            _ => None,
        }
    }

    /// Called when a network thread goes idle: a node wakes the replicas that got mail, a mount sends its outbox. (A
    /// real node also wakes them after a number of frames on one connection.)
    fn end_burst(&mut self, end: Endpoint) {
        match end {
            Endpoint::Node(node) => {
                let members = std::mem::take(&mut self.nodes[node].burst);
                for member in members {
                    self.schedule_wake(member);
                }
            }
            Endpoint::Mount(mount) => self.send_outbox(mount),
        }
    }

    fn region(&self, end: Endpoint) -> usize {
        match end {
            Endpoint::Node(node) => self.nodes[node].region,
            Endpoint::Mount(mount) => self.mounts[mount].region,
        }
    }

    /// True if the link between two regions is cut.
    pub(crate) fn is_cut(&self, a: usize, b: usize) -> bool {
        self.cut
            .is_some_and(|(region, _)| a != b && (a == region || b == region))
    }

    /// Sends a batch of frames of this total size. It is lost if the link is cut.
    pub(crate) fn transmit(&mut self, from: Endpoint, to: Endpoint, bytes: usize, load: Payload) {
        let (a, b) = (self.region(from), self.region(to));
        if a != b {
            self.recorder.crosses(bytes);
        }
        if self.is_cut(a, b) {
            return;
        }

        // A sender's batches share its bandwidth, one after the other. `wire` is this one's time in nanoseconds.
        let wire = (bytes as f64 * 8_000.0 / self.costs.network.mbit_per_s) as u64;
        let sent = self.sent_until.entry(from).or_default();
        *sent = (*sent).max(self.now) + wire;

        let mut at = *sent + ns(self.costs.network.path_us);
        at += match self.emulation {
            None => self.distances.one_way_ns(a, b),
            Some(thread) => {
                let hold = self.distances.hold_ns(a, b);
                if hold > 0 {
                    self.submit(thread, Job::Hold);
                }
                hold + if hold > 0 {
                    ns(self.costs.network.hold_late_us)
                } else {
                    0
                }
            }
        };
        let jitter = self.distances.jitter_ns(a, b);
        if jitter > 0 {
            at += self.random.below(jitter);
        }

        // Jitter does not reorder the batches of a link.
        let delay = self.links.arrival(from, to, at) - self.now;
        self.after(delay, Event::Arrive(Box::new(Frame { from, to, load })));
    }

    /// Hands a batch of frames to its receiver's network thread. A dead node drops it.
    fn arrive(&mut self, frame: Box<Frame>) {
        let thread = match frame.to {
            Endpoint::Node(node) if !self.nodes[node].up => return,
            Endpoint::Node(node) => self.nodes[node].net,
            Endpoint::Mount(mount) => self.mounts[mount].net,
        };
        self.submit(thread, Job::Arrived(frame));
    }

    /// Injects the point's fault.
    fn fault(&mut self) {
        self.down_since = self.now;
        let last = self.point.regions - 1;
        match self.point.fault {
            Fault::None => {}
            Fault::PrimaryDies => {
                // The first region's group.
                let group = GroupId(1);
                let primary = self
                    .members
                    .iter()
                    .find(|member| member.group == group && member.ordering().is_ready());
                let id = primary.and_then(|member| member.ordering().primary());
                if let Some(&node) = id.and_then(|id| self.node_of.get(&id)) {
                    self.nodes[node].up = false;
                }
            }
            Fault::RegionCut => {
                self.cut = Some((last, self.now));
                self.after(CUT_MS * MS, Event::Heal);
            }
            Fault::RegionDies => {
                self.stopped[last] = true;
                for node in self.nodes.iter_mut().filter(|node| node.region == last) {
                    node.up = false;
                }
            }
        }
    }

    /// The share of its group's entries that the slowest learner has applied during the measurement. Groups that have
    /// committed fewer than 1,000 entries meanwhile are ignored.
    fn followed(&self) -> Option<f64> {
        let progress = |at: usize| (self.members[at].applied().0 - self.applied_before[at]) as f64;
        let share = |(&(group, id), &at): (&(GroupId, ReplicaId), &usize)| {
            let voters = &self.groups[&group];
            let committed = voters
                .iter()
                .map(|voter| progress(self.member_of[&(group, *voter)]))
                .fold(0.0, f64::max);
            (!voters.contains(&id) && committed >= 1_000.0)
                .then(|| (progress(at) / committed * 1_000.0).round() / 1_000.0)
        };
        self.member_of.iter().filter_map(share).min_by(f64::total_cmp)
    }

    /// Starts the measurement and schedules its end and the fault. The second call ends the run.
    fn measure(&mut self) {
        if self.recorder.since.is_some() {
            self.finished = true;
            return;
        }
        self.recorder.since = Some(self.now);
        self.applied_before = self.members.iter().map(|member| member.applied().0).collect();
        self.after(self.point.duration_ms * MS, Event::Measure);
        if self.point.fault != Fault::None {
            self.after(FAULT_AT_MS * MS, Event::Fault);
            self.after(FAULT_AT_MS * MS, Event::Sweep);
        }
    }
}

/// Converts microseconds to nanoseconds.
fn ns(us: f64) -> u64 {
    (us * US as f64).round() as u64
}
