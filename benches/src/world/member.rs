//! One simulated replica: the shipped [`ReplicaCore`] on an in-memory store, with a model of the node's driver and
//! mailbox.
//!
//! Nothing here takes virtual time. The caller (`nodes.rs`) decides when the replica runs, and charges for its work. A
//! *turn*, one pass over the inputs, calls `take` for each input, then `begin_turn`, then `outputs` and `apply`
//! alternately.

use std::collections::VecDeque;
use std::sync::Arc;

use metadata::execute::namespace::Namespace;
use metadata::rows::genesis::{Genesis, genesis};
use metadata::wire::codec::decode_op;
use metadata::wire::op::{FsOp, NewNode};
use metadata::wire::protocol::{Event, Holding, Reply, Request, ToClient};
use metadata::wire::read::ReadOp;
use metadata::wire::types::TimeNs;
use metadata::{MemStore, Overlay};
use multicast::command::Command;
use multicast::core::{Core, DeferrableInputs, Durable, SessionChange};
use multicast::ids::{GroupId, LogIndex, ReplicaId, SessionId, VectorClock};
use multicast::{Applied, Change, Config, Entry, Message, OrderState, Time, Writes};
use partition_replica::Limits;
use replica::{
    Apply, ClientMessage, Connection, Leases, LogEvent, Output, ParkedReads, PendingRead, ReplicaConfig, ReplicaCore,
    StateHeader, Subscriptions, Verdict,
};

use super::limits::{APPLY_BATCH_MAX, BATCH_DELAY, WAITING_MAX};
use crate::costs::Cpu;
use crate::error::{Error, Result};
use crate::spec::Op;

/// The limit for a file's inline bytes, as in a new volume.
const INLINE_BYTES_MAX: u32 = 4096;
/// A timeout that is longer than any run, so that no session expires and no read times out.
const FOREVER_MS: u64 = 24 * 3_600_000;

/// A mount's connection, named by the mount's index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Link(pub usize);

impl Connection for Link {
    fn number(&self) -> u64 {
        self.0 as u64
    }

    fn is_cut_off(&self) -> bool {
        false
    }
}

/// The return address of a request.
#[derive(Clone, Copy, Debug)]
pub struct Ticket {
    /// The mount.
    pub mount: Link,
    /// The number that the mount gave to the request.
    pub request: u64,
}

impl replica::Ticket for Ticket {
    type Client = Link;

    fn client(&self) -> &Link {
        &self.mount
    }
}

/// An item in a replica's mailbox.
#[derive(Debug)]
pub enum Input {
    /// A message from the given replica.
    Message((GroupId, ReplicaId), Message),
    /// The log is durable up to the write with this *token*, a number that the core gives to each log write.
    Persisted(u64),
    /// A read was parked because the replica lacks entries.
    ReaderWaits,
    /// From a client.
    Request(Ticket, Request),
}

impl Input {
    fn is_update(&self) -> bool {
        matches!(self, Input::Request(_, Request::Update { .. }))
    }

    /// True if handling the input now would make no progress. `unhurried` is the core's statement of which inputs
    /// cannot commit anything at present.
    fn can_wait(&self, unhurried: DeferrableInputs) -> bool {
        match self {
            Input::Persisted(_) => unhurried.persisted,
            Input::Message(_, Message::Appended { matched, .. }) => *matched <= unhurried.appended_through,
            Input::Message(..) | Input::ReaderWaits | Input::Request(..) => false,
        }
    }
}

/// Inputs for a replica's next turn, batched by the rules of the real node's mailbox.
///
/// An input that enables no progress causes no turn. Updates wait up to `BATCH_DELAY` for others if recent batches were
/// larger, so that they share a flush.
#[derive(Default)]
struct Mailbox {
    /// All inputs except updates.
    inputs: Vec<Input>,
    updates: Vec<Input>,
    /// When the first of the updates came.
    since: Option<u64>,
    /// The recent batch size, in quarters of an update. It rises at once and decays slowly.
    expected: usize,
}

impl Mailbox {
    /// When the updates should be taken; `None` if there are none.
    fn updates_due(&self) -> Option<u64> {
        let (since, count) = (self.since?, self.updates.len());
        // The updates are few if they are less than three quarters of the recent batch size.
        let is_few = 16 * count < 3 * self.expected && count < WAITING_MAX;
        Some(if is_few {
            since + BATCH_DELAY.as_nanos() as u64
        } else {
            since
        })
    }

    fn due(&self, now: u64, unhurried: DeferrableInputs) -> Option<u64> {
        let is_hurried = self.inputs.len() >= WAITING_MAX || !self.inputs.iter().all(|input| input.can_wait(unhurried));
        if is_hurried { Some(now) } else { self.updates_due() }
    }

    fn take(&mut self, now: u64) -> Vec<Input> {
        let mut inputs = std::mem::take(&mut self.inputs);
        if self.updates_due().is_some_and(|due| due <= now) {
            let count = 4 * self.updates.len();
            self.expected = count.max((3 * self.expected + count) / 4);
            self.since = None;
            inputs.append(&mut self.updates);
        }
        inputs
    }
}

/// Log entries applied in one write of the store.
#[derive(Debug, Default)]
pub struct AppliedBatch {
    /// The number of entries, including those that are not updates.
    pub entries: usize,
    /// The commands that were executed.
    updates: Vec<Arc<Command>>,
}

impl AppliedBatch {
    /// The batch's store cost beyond [`Cpu::store_update`] per entry. Decodes here, so that timing the execution does
    /// not include work that a real replica does not do.
    pub fn store_more(&self, cpu: &Cpu) -> f64 {
        let updates = self
            .updates
            .iter()
            .filter_map(|command| decode_op(&command.payload).ok());
        updates
            .map(|update| cpu.store_update_of(kind(&update)) - cpu.store_update)
            .sum()
    }
}

impl Apply for AppliedBatch {
    fn apply_next(&mut self, core: &mut Core, now: Time, namespace: &mut Namespace<'_>) -> Option<Applied> {
        let applied = core.apply_next(now, namespace)?;
        if let Change::Executed(command) = &applied.change {
            self.updates.push(command.clone());
        }
        Some(applied)
    }
}

/// The operation whose store cost applies to an update.
fn kind(update: &FsOp) -> Op {
    match update {
        FsOp::Create {
            node: NewNode::Directory { .. },
            ..
        } => Op::Mkdir,
        FsOp::Create { .. } | FsOp::CreateWritten { .. } => Op::Create,
        FsOp::SetAttr { .. } => Op::Chmod,
        FsOp::Unlink { .. } => Op::Unlink,
        FsOp::Rename { .. } => Op::Rename,
        _ => Op::Write,
    }
}

/// A replica's outputs at one point of its turn.
#[derive(Debug, Default)]
pub struct Outputs {
    /// The sender's index in `World::members`.
    pub from: usize,
    /// The log writes to flush: the newest one's token, and the bytes of all.
    pub persist: Option<(u64, usize)>,
    /// Messages for other replicas, each with its receiver.
    pub sends: Vec<((GroupId, ReplicaId), Message)>,
    /// Messages for mounts in order, each with its mount's index.
    pub to_clients: Vec<(usize, ToClient)>,
}

impl Outputs {
    /// True if there is nothing to write or send.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.persist.is_none() && self.sends.is_empty() && self.to_clients.is_empty()
    }
}

/// One replica.
pub struct Member {
    /// Its group.
    pub group: GroupId,
    /// The shipped state machine.
    pub core: ReplicaCore<Ticket>,
    store: MemStore,
    header: StateHeader,
    subscriptions: Subscriptions<Link>,
    parked: ParkedReads<Ticket>,
    /// The mounts' reports of their open files.
    leases: Leases,
    /// The log entries that have not been trimmed. They stay in memory; the disk is modelled only by its delays.
    log: VecDeque<Entry>,
    mailbox: Mailbox,
    /// The outputs that the caller has not taken yet.
    out: Outputs,
}

impl Member {
    /// A replica that starts for the first time.
    ///
    /// # Errors
    /// If the configuration is invalid.
    pub fn new(now: Time, config: Config) -> Result<Member> {
        let broken = |problem: String| Error::Broken(problem);
        let group = config.group;
        let mut store = MemStore::new();
        let mut overlay = Overlay::new(&store).map_err(|error| broken(error.to_string()))?;
        let start = Genesis {
            inline_bytes_max: INLINE_BYTES_MAX,
            uid: 0,
            gid: 0,
            mode: 0o755,
            time: TimeNs(1),
            is_encrypted: false,
        };
        genesis(&mut overlay, group, &start).map_err(|error| broken(error.to_string()))?;
        let rows = overlay.into_writes();
        store.apply(rows);

        let core = Core::new(now, config, Durable::default(), OrderState::new(group));
        let core = core.map_err(|error| broken(error.to_string()))?;
        let limits = Limits::default();
        let config = ReplicaConfig {
            group,
            session_lease_ms: FOREVER_MS,
            batch_entries_max: APPLY_BATCH_MAX,
            digest_interval: limits.digest_interval,
        };
        Ok(Member {
            group,
            header: StateHeader::of(core.order()),
            core: ReplicaCore::new(config, core),
            store,
            subscriptions: Subscriptions::new(group, limits.interest_keys_max),
            parked: ParkedReads::new(limits.parked_reads_max),
            leases: Leases::default(),
            log: VecDeque::new(),
            mailbox: Mailbox::default(),
            out: Outputs::default(),
        })
    }

    /// The ordering core.
    #[must_use]
    pub fn ordering(&self) -> &Core {
        self.core.ordering()
    }

    /// The log has been applied up to here.
    #[must_use]
    pub fn applied(&self) -> LogIndex {
        self.header.applied
    }

    /// Puts something into the mailbox.
    pub fn put(&mut self, now_ns: u64, input: Input) {
        if input.is_update() {
            self.mailbox.since.get_or_insert(now_ns);
            self.mailbox.updates.push(input);
        } else {
            self.mailbox.inputs.push(input);
        }
    }

    /// The time at which the mailbox needs a turn, if any.
    #[must_use]
    pub fn mail_due(&self, now_ns: u64) -> Option<u64> {
        self.mailbox.due(now_ns, self.ordering().unhurried())
    }

    /// Takes all inputs, except updates that are still being batched.
    pub fn take_mail(&mut self, now_ns: u64) -> Vec<Input> {
        self.mailbox.take(now_ns)
    }

    /// Discards the mailbox of a dead node.
    pub fn drop_mail(&mut self) {
        self.mailbox = Mailbox::default();
    }

    /// Passes an input to the core; true if it was a client's command.
    pub fn take(&mut self, now: Time, input: Input) -> bool {
        match input {
            Input::Message(from, message) => self.core.handle_message(now, from, message),
            Input::Persisted(token) => self.core.handle_persisted(now, token),
            Input::ReaderWaits => self.core.handle_waiting_reader(now),
            Input::Request(ticket, request) => return self.request(now, ticket, request),
        }
        false
    }

    fn request(&mut self, now: Time, ticket: Ticket, request: Request) -> bool {
        match request {
            Request::OpenSession { session, .. } => {
                self.core.handle_session(now, SessionChange::Open(session), ticket);
            }
            Request::Update { command, .. } => {
                self.core.handle_update(now, Arc::new(command), ticket);
                return true;
            }
            // The lab closes no sessions and models no other requests. Reads, subscriptions and `Holding` do not come
            // through the mailbox.
            Request::CloseSession { .. }
            | Request::KeepAlive { .. }
            | Request::Status
            | Request::Members
            | Request::Open(_)
            | Request::Holding(_)
            | Request::Traffic { .. }
            | Request::ReportWriters(_)
            | Request::ReportReads(_)
            | Request::Writers { .. }
            | Request::Operate(_)
            | Request::Introduce(_)
            | Request::Key { .. }
            | Request::MakeRoom { .. }
            | Request::Subscribe { .. }
            | Request::Read { .. } => {}
        }
        false
    }

    /// Runs the core's due work, after all inputs of the turn.
    ///
    /// # Errors
    /// If the state is damaged.
    pub fn begin_turn(&mut self, now: Time) -> Result<()> {
        self.core
            .handle_turn(now, &self.store)
            .map_err(|error| Error::Broken(error.to_string()))
    }

    /// Drains and handles the core's outputs.
    ///
    /// # Errors
    /// On an output that a healthy cluster never produces.
    pub fn outputs(&mut self, now: Time) -> Result<Outputs> {
        while let Some(output) = self.core.poll_output(now) {
            match output {
                Output::Persist { token, writes } => {
                    let bytes = self.log(writes);
                    let before = self.out.persist.map_or(0, |(_, bytes)| bytes);
                    self.out.persist = Some((token, before + bytes));
                }
                Output::Send { to, message } => self.out.sends.push((to, message)),
                Output::ReadLog { from, bytes_max } => {
                    let entries = self.read_log(from, bytes_max);
                    self.core.handle_log_read(now, entries);
                }
                Output::TransferState { to, .. } => {
                    return Err(Error::Broken(format!(
                        "{to} of {} needs a state transfer, although the log was never trimmed",
                        self.group
                    )));
                }
                Output::Serve(read) => self.serve(read)?,
                Output::Primary(primary) => self.header.primary = primary,
                Output::Progress => self.core.tell_progress(&mut self.header, &mut self.subscriptions),
                Output::Quarantine(why) => return Err(Error::Broken(format!("{}: {why}", self.group))),
                Output::LogEvent(note) => self.note(note)?,
            }
        }
        self.drain_client_messages();
        Ok(std::mem::take(&mut self.out))
    }

    /// Takes the messages to clients that were queued since [`Member::outputs`].
    pub fn take_outputs(&mut self) -> Outputs {
        std::mem::take(&mut self.out)
    }

    /// Applies writes to the log, and returns the bytes to flush: those of the entries, plus a fixed overhead.
    fn log(&mut self, writes: Writes) -> usize {
        if let Some(from) = writes.truncate_from {
            while self.log.back().is_some_and(|entry| entry.index >= from) {
                self.log.pop_back();
            }
        }
        let mut bytes = 32;
        for entry in writes.append {
            bytes += entry.len_bytes();
            self.log.push_back(entry);
        }
        bytes
    }

    /// Reads entries from `from` on, up to `bytes_max` but at least one. Empty if the log does not have `from`.
    fn read_log(&self, from: LogIndex, bytes_max: usize) -> Vec<Entry> {
        let Some(first) = self.log.front().map(|entry| entry.index) else {
            return Vec::new();
        };
        let skip = usize::try_from(from.0.saturating_sub(first.0)).unwrap_or(usize::MAX);
        if from < first {
            return Vec::new();
        }
        let (mut entries, mut bytes) = (Vec::new(), 0);
        for entry in self.log.iter().skip(skip) {
            if bytes > 0 && bytes + entry.len_bytes() > bytes_max {
                break;
            }
            bytes += entry.len_bytes();
            entries.push(entry.clone());
        }
        entries
    }

    /// Turns the events that the lab's clusters should never have into errors.
    fn note(&self, note: LogEvent) -> Result<()> {
        use multicast::Event;
        let group = self.group;
        let broken = |problem: String| Err(Error::Broken(problem));
        match note {
            LogEvent::Ordering(Event::IgnoredMessage { from, reason }) => {
                broken(format!("{group} ignored a message from {from:?}: {reason}"))
            }
            LogEvent::Ordering(Event::FollowerNeedsTransfer { replica, from }) => {
                broken(format!("{replica} of {group} lacks the log from {from}"))
            }
            LogEvent::Ordering(Event::Expelled { .. } | Event::DiskReplaced { .. } | Event::Contradicted { .. }) => {
                broken(format!("the members of {group} changed unexpectedly"))
            }
            LogEvent::SessionExpired(session) => broken(format!("{group} closed {session:?}")),
            LogEvent::Ordering(
                Event::PeerMembers { .. }
                | Event::UnknownGroup { .. }
                | Event::FarMembersSilent
                | Event::BecamePrimary { .. }
                | Event::BecameReady { .. }
                | Event::BecameFollower { .. },
            ) => Ok(()),
        }
    }

    /// Applies a batch of committed entries.
    ///
    /// # Errors
    /// If the state is damaged.
    pub fn apply(&mut self, now: Time) -> Result<AppliedBatch> {
        let mut executed = AppliedBatch::default();
        let step = self.core.execute(now, &self.store, &mut executed);
        let Some(mut step) = step.map_err(|error| Error::Broken(error.to_string()))? else {
            return Ok(executed);
        };

        let before = self.header.applied;
        self.store.apply(std::mem::take(&mut step.writes));
        self.core.publish(step, &mut self.header, &mut self.subscriptions);
        self.drain_client_messages();

        let ready = self.parked.take_ready(now, self.header.applied, &mut |told| {
            self.out.to_clients.push(addressed(told))
        });
        for read in ready {
            self.serve(read)?;
        }
        executed.entries = usize::try_from(self.header.applied.0 - before.0).unwrap_or(usize::MAX);
        Ok(executed)
    }

    fn drain_client_messages(&mut self) {
        while let Some(told) = self.core.poll_client_message() {
            self.out.to_clients.push(addressed(told));
        }
    }

    /// Answers or parks a read during a turn. Its messages join the turn's outputs.
    fn serve(&mut self, read: PendingRead<Ticket>) -> Result<()> {
        let mut out = std::mem::take(&mut self.out.to_clients);
        let served = self.answer(read, &mut out);
        self.out.to_clients = out;
        served
    }

    /// Answers a read at once if possible, as the node's network thread does. Otherwise the read is parked, and a later
    /// turn answers it.
    ///
    /// # Errors
    /// If the state is damaged.
    pub fn read(
        &mut self,
        now: Time,
        ticket: Ticket,
        session: SessionId,
        clock: &VectorClock,
        op: ReadOp,
    ) -> Result<Vec<ToClient>> {
        let (index, effects) = (clock.index(self.group), clock.effects(self.group));
        let read = PendingRead {
            ticket,
            session,
            index,
            effects,
            op,
            deadline: now.after_ms(FOREVER_MS),
        };
        let mut out = Vec::new();
        self.answer(read, &mut out)?;
        Ok(out.into_iter().map(|(_, message)| message).collect())
    }

    /// Answers a read and subscribes its session to the keys, or parks it. Appends the messages for mounts to `out`.
    fn answer(&mut self, read: PendingRead<Ticket>, out: &mut Vec<(usize, ToClient)>) -> Result<()> {
        let keys = read.op.keys();
        let verdict = if self.header.holds_back(&read, &keys) {
            Verdict::Wait
        } else {
            let result = metadata::read::answer::read(&self.store, self.group, &read.op);
            let result = result.map_err(|error| Error::Broken(error.to_string()))?;
            // The state cannot change during a read here: the header is the same before and after, and no key changed.
            read.conclude(self.group, &self.header, &self.header, |_| false, keys, result)
        };
        let Verdict::Answer(body, noted) = verdict else {
            out.extend(self.parked.park(read, &self.header).map(addressed));
            return Ok(());
        };

        if let Some(keys) = noted {
            let tell = &mut |link: &Link, event: Event| out.push((link.0, ToClient::Event(event)));
            self.subscriptions
                .note(read.session, &read.ticket.mount, &keys, self.header.applied, tell);
        }
        out.push((read.ticket.mount.0, reply(read.ticket, body)));
        Ok(())
    }

    /// Starts a session's stream.
    pub fn subscribe(&mut self, session: SessionId, ticket: Ticket) -> ToClient {
        self.subscriptions.subscribe(session, ticket.mount);
        reply(ticket, Reply::Session(self.header.position()))
    }

    /// Records a mount's report of its open files.
    pub fn note_holding(&mut self, now: Time, holding: Holding) {
        self.leases.note_holding(now, holding);
    }

    /// Runs the core's periodic work, which decides from the mounts' reports which removed inodes are still open.
    pub fn decide(&mut self, now: Time) {
        self.core.handle_housekeeping(now, &self.leases);
    }

    /// Trims the log entries that no member needs.
    pub fn housekeep(&mut self) {
        // `false`: space is not scarce, so entries are kept for absent voters too.
        let keep = self.core.log_needed_from(self.header.applied, false);
        let holds = |entry: Option<&Entry>| entry.map(|entry| entry.index);
        let (first, last) = (holds(self.log.front()), holds(self.log.back()));
        if first.is_some_and(|first| first < keep) && last.is_some_and(|last| last >= keep) {
            self.core.handle_trimmed(keep);
            while self.log.front().is_some_and(|entry| entry.index < keep) {
                self.log.pop_front();
            }
        }
    }
}

fn reply(ticket: Ticket, body: Reply) -> ToClient {
    ToClient::Reply {
        request: ticket.request,
        body,
    }
}

/// A message for a client, with the index of its mount.
fn addressed(message: ClientMessage<Ticket>) -> (usize, ToClient) {
    match message {
        ClientMessage::Reply(ticket, body) => (ticket.mount.0, reply(ticket, body)),
        ClientMessage::Event(link, event) => (link.0, ToClient::Event(event)),
    }
}
