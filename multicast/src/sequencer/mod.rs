//! The sequencer makes a primary's decisions: it assigns timestamps, orders conflicting commands and appends records.
//!
//! Commands that conflict must execute in the same order in all groups that they share. That order is the order of
//! their timestamps. A *single*, a command of this group alone, is logged at once, or is *held* unlogged while an
//! earlier conflicting command is unfinished. A *multi*, a command of several groups, goes through the stages of
//! `multi.rs`. For that, the primaries exchange *facts*: their timestamps, contributions (verdicts) and refusals.
//!
//! The sequencer is volatile: a new primary rebuilds it from the replicated state, and asks the other groups for their
//! facts again.
//!
//! A record may rely on earlier records before they are committed: if one is lost, so are all that follow it. Facts for
//! other groups are taken from the applied state only.

mod conflicts;
mod exchange;
#[cfg(feature = "explore")]
mod explore;
mod forced;
mod multi;
mod peers;
pub(crate) mod proof;
pub(crate) mod spread;
mod stalls;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use crate::by_command::ByCommand;
use crate::command::Command;
use crate::config::{COMMAND_BYTES_MAX, Config, Limits, Timing};
use crate::core::{SessionChange, Unfinished, Wait};
use crate::hash::BuildWordHasher;
use crate::ids::{CommandId, GroupId, LogIndex, ReplicaId, Timestamp};
use crate::log::Replicator;
use crate::membership::Membership;
use crate::message::Message;
use crate::order::{CommandStatus, OrderState};
use crate::output::{Applied, Change, Decline, Event, Output};
#[cfg(feature = "explore")]
use crate::planted::Planted;
use crate::record::{Record, Refusal};
use crate::time::Time;
use conflicts::Conflicts;
use exchange::{DeferredAnswer, EarlyTimestamps};
use multi::MultiCommand;
use peers::Peer;
use proof::{Proof, UnprovenCommand};
use spread::Spread;

/// The most destinations of one command: their contributions fit one record.
pub const DESTINATIONS_MAX: usize = 8;

/// Timestamps are nanoseconds; one beyond the year 2262 is a mistake that would spoil every clock that it reaches.
const TIMESTAMP_MAX: Timestamp = Timestamp(u64::MAX / 2);

/// A primary's volatile state. Exists while this replica is primary and has applied all entries of earlier ballots.
#[derive(Clone, Debug)]
pub(crate) struct Sequencer {
    group: GroupId,
    limits: Limits,
    timing: Timing,
    /// A hybrid clock: at least the largest timestamp in the log, and raised to the current time for each new
    /// timestamp.
    clock: Timestamp,
    /// Commands of this group alone that are logged or held, with their bytes.
    singles: HashMap<CommandId, usize, BuildWordHasher>,
    /// Single-group commands that wait for a conflicting command, with their timestamps. Not logged.
    held: BTreeMap<CommandId, BlockedCommand>,
    /// Commands whose clients claim to have seen more of another group than is known here.
    unproven: BTreeMap<CommandId, UnprovenCommand>,
    /// When `unproven` is next checked for timeouts, and its questions are repeated.
    proof_due: Option<Time>,
    /// A counter that orders `HowFar` questions and unproven commands.
    serial: u64,
    /// The unfinished commands that later conflicting commands must wait for.
    conflicts: Conflicts,
    /// The commands of `conflicts` that have waited too long for another group; see `stalls.rs`.
    stalled: Conflicts,
    /// The facts that wait for their entries to reach a second region; see `spread.rs`.
    spread: Spread,
    /// The multi-group commands, from their first record until they are aborted or all destinations have closed them.
    multis: ByCommand<MultiCommand>,
    load: Load,
    /// Timestamps that came before their command.
    early: BTreeMap<CommandId, EarlyTimestamps>,
    peers: BTreeMap<GroupId, Peer>,
    /// Commands that may be able to advance; `run` drains this queue.
    awake: VecDeque<CommandId>,
    /// Timers for requesting missing facts.
    timers: BTreeSet<(Time, CommandId)>,
    /// Commands that all destinations have closed, for the next `Forget` record.
    forgettable: Vec<CommandId>,
    /// Executed commands not yet reported as `Closed`, each with its binding, by destination.
    closed: BTreeMap<GroupId, Vec<(CommandId, u64)>>,
    /// The deadline for logging `forgettable` and sending `closed`.
    forget_due: Option<Time>,
    /// Pending answers to groups that have finished a command which is unknown here.
    closing: VecDeque<PendingClose>,
    #[cfg(feature = "explore")]
    mistake: explore::Mistake,
}

/// A single-group command that waits for an earlier conflicting command.
#[derive(Clone, Debug)]
struct BlockedCommand {
    timestamp: Timestamp,
    command: Arc<Command>,
    since: Time,
}

/// An answer that waits for proof that this replica was primary when the question arrived.
#[derive(Clone, Debug)]
struct PendingClose {
    /// An entry that was appended after the question. Applying it is the proof.
    after: LogIndex,
    to: (GroupId, ReplicaId),
    id: CommandId,
    binding: u64,
    answer: DeferredAnswer,
}

/// The commands that were accepted and have not executed yet. Beyond its limits, new commands are declined.
#[derive(Clone, Copy, Debug, Default)]
struct Load {
    commands: usize,
    bytes: usize,
}

impl Load {
    fn add(&mut self, bytes: usize) {
        self.commands += 1;
        self.bytes += bytes;
    }

    fn remove(&mut self, bytes: usize) {
        self.commands -= 1;
        self.bytes -= bytes;
    }
}

/// The time, and the parts of the core that the sequencer borrows for one call.
pub(crate) struct CallContext<'a> {
    pub(crate) now: Time,
    pub(crate) log: &'a mut Replicator,
    pub(crate) order: &'a OrderState,
    pub(crate) config: &'a Config,
    pub(crate) directory: &'a BTreeMap<GroupId, Membership>,
    pub(crate) outputs: &'a mut VecDeque<Output>,
}

impl CallContext<'_> {
    fn append(&mut self, record: Record) {
        let appended = self.log.append(record);
        assert!(
            appended.is_some(),
            "a sequencer exists only while its replica is primary"
        );
    }

    fn send(&mut self, to: (GroupId, ReplicaId), message: Message) {
        self.outputs.push_back(Output::Send { to, message });
    }

    fn decline(&mut self, id: CommandId, reason: Decline) {
        self.outputs.push_back(Output::Declined { id, reason });
    }
}

impl Sequencer {
    /// Takes over: `cx.order` has applied everything up to the entry that started the ballot.
    pub(crate) fn new(config: &Config, directory: &BTreeMap<GroupId, Membership>, cx: &mut CallContext<'_>) -> Self {
        let mut sequencer = Sequencer {
            group: config.group,
            limits: config.limits,
            timing: config.timing,
            clock: cx.order.clock(),
            singles: HashMap::default(),
            held: BTreeMap::new(),
            unproven: BTreeMap::new(),
            proof_due: None,
            // Above the serials of earlier primaries, so that an old answer cannot match a new question.
            serial: cx.now.0,
            conflicts: Conflicts::new(config),
            stalled: Conflicts::new(config),
            spread: Spread::default(),
            multis: ByCommand::new(),
            load: Load::default(),
            early: BTreeMap::new(),
            peers: directory
                .iter()
                .map(|(&group, members)| (group, Peer::new(cx.now, members)))
                .collect(),
            awake: VecDeque::new(),
            timers: BTreeSet::new(),
            forgettable: Vec::new(),
            closed: BTreeMap::new(),
            forget_due: None,
            closing: VecDeque::new(),
            #[cfg(feature = "explore")]
            mistake: explore::Mistake::default(),
        };
        sequencer.rebuild(cx);
        sequencer
    }

    /// Adopts the membership of another group, which has changed or is new.
    pub(crate) fn peer_moved(&mut self, cx: &mut CallContext<'_>, group: GroupId, members: &Membership) {
        if let Some(peer) = self.peers.get_mut(&group) {
            if peer.moved(cx.now, members) {
                self.ask_again(cx, group);
            }
            return;
        }
        let mut peer = Peer::new(cx.now, members);
        // An earlier primary may have known the group, and have logged commands that are shared with it.
        peer.unfinished = self
            .multis
            .unsorted()
            .filter(|(_, multi)| multi.others.get(group).is_some())
            .count();
        self.peers.insert(group, peer);
        self.ask_again(cx, group);
        self.inquire_if_claimed(cx, group);
    }

    /// Asks the driver to find the members of `group`.
    fn report_unknown_group(cx: &mut CallContext<'_>, group: GroupId) {
        cx.outputs.push_back(Output::Event(Event::UnknownGroup { group }));
    }

    fn knows(&self, group: GroupId) -> bool {
        group == self.group || self.peers.contains_key(&group)
    }

    /// Handles a client's command.
    pub(crate) fn handle_submit(&mut self, cx: &mut CallContext<'_>, command: Arc<Command>, proof: Proof) {
        self.submit(cx, command, proof);
        self.run(cx);
    }

    /// Answers a retry, declines the command, holds it until its clock is proven, or starts to order it.
    fn submit(&mut self, cx: &mut CallContext<'_>, command: Arc<Command>, proof: Proof) {
        let id = command.id;
        if let Err(reason) = self.check_shape(cx, &command) {
            return cx.decline(id, reason);
        }

        // The binding is a hash of the command's contents. It tells a retry from another command that reuses the id.
        let binding = command.binding();
        if let Some(reply) = cx.order.stored_reply(id, binding) {
            return cx.outputs.push_back(Output::Reply(reply));
        }
        // The first attempt is still under way, and its reply serves this retry too.
        if self.singles.contains_key(&id) || self.unproven.contains_key(&id) {
            return;
        }
        if self.multis.contains(id) {
            return self.submitted_again(cx, id, binding);
        }

        match cx.order.command_status(id, binding) {
            CommandStatus::New => {}
            CommandStatus::Refused(reason) => return cx.decline(id, Decline::Refused(reason)),
            // Settled here, and the session is gone.
            CommandStatus::Prepared
            | CommandStatus::Settled
            | CommandStatus::Executed(_)
            | CommandStatus::Rejected(_) => {
                return cx.decline(id, Decline::Refused(Refusal::UnknownSession));
            }
        }

        if self.is_overloaded() || cx.order.session_is_full(&command) {
            return cx.decline(id, Decline::Overloaded);
        }
        if proof != Proof::Waived && !self.prove(cx, &command, proof) {
            return;
        }

        if command.is_multi_group() {
            self.begin_multi(cx, command);
        } else {
            self.take_single(cx, command);
        }
    }

    /// Drops an unlogged command whose client has stopped waiting; it would otherwise count as load for as long as it
    /// is blocked.
    pub(crate) fn handle_withdraw(&mut self, cx: &mut CallContext<'_>, id: CommandId) {
        if self.held.remove(&id).is_some() {
            self.release_single(id);
            self.conflicts.remove(id, &mut self.awake);
            self.run(cx);
        }
        self.take_unproven(id);
    }

    /// Logs the opening or closing of a session, or declines it.
    pub(crate) fn handle_session(
        &mut self,
        cx: &mut CallContext<'_>,
        change: SessionChange,
        owner: Option<bytes::Bytes>,
    ) {
        let timestamp = self.next_timestamp(cx);
        let declined = match change {
            SessionChange::Open(session) if cx.order.session_count() >= self.limits.sessions_max => {
                (session, Decline::Overloaded)
            }
            SessionChange::Open(session) => {
                return cx.append(match owner {
                    Some(owner) => Record::OwnedSessionOpen {
                        session,
                        timestamp,
                        owner,
                    },
                    None => Record::SessionOpen { session, timestamp },
                });
            }
            SessionChange::Close(session) if !cx.order.knows_session(session) => {
                (session, Decline::Refused(Refusal::UnknownSession))
            }
            SessionChange::Close(session) => {
                return cx.append(Record::SessionClose {
                    sessions: vec![session],
                    timestamp,
                });
            }
        };
        cx.outputs.push_back(Output::SessionDeclined {
            session: declined.0,
            reason: declined.1,
        });
    }

    /// Logs the time.
    pub(crate) fn handle_tick(&mut self, cx: &mut CallContext<'_>) {
        let timestamp = self.next_timestamp(cx);
        cx.append(Record::Tick { timestamp });
    }

    /// Advances the command of an entry that was just applied, and the commands that have waited for it.
    pub(crate) fn handle_applied(&mut self, cx: &mut CallContext<'_>, applied: &Applied) {
        match &applied.change {
            Change::Executed(command) if !command.is_multi_group() => self.release_single(command.id),
            Change::Executed(command) => self.multi_executed(cx, command.id),
            Change::Locked(command) => self.multi_locked(cx, command.id),
            Change::Committed(id) => self.multi_committed(cx, *id),
            Change::Aborted(command) => self.multi_aborted(cx, command.id, applied),
            Change::Refused(id) => self.multi_refused(cx, *id),
            Change::Skipped(id) => {
                self.release_single(*id);
                self.multi_skipped(cx, *id);
            }
            Change::Nothing
            | Change::SessionOpened(_)
            | Change::SessionsClosed(_)
            | Change::Members(_)
            | Change::Level(_) => {}
        }
        self.close_confirmed(cx);
        self.run(cx);
    }

    pub(crate) fn handle_timeout(&mut self, cx: &mut CallContext<'_>) {
        let mut has_stalled = false;
        while let Some(&(due, id)) = self.timers.first() {
            if due > cx.now {
                break;
            }
            self.timers.remove(&(due, id));
            if self.is_due(id, cx.now) {
                self.resend(cx, id);
                has_stalled |= self.mark_if_stalled(cx, id);
            }
        }
        if has_stalled {
            self.wake_blocked();
            self.run(cx);
        }

        self.release_facts(cx);
        if self.forget_due.is_some_and(|due| due <= cx.now) {
            self.forget_due = None;
            self.forget(cx);
            self.flush_closed(cx);
        }
        if self.proof_due.is_some_and(|due| due <= cx.now) {
            self.proof_timeout(cx);
        }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        let resend = self.timers.first().map(|&(due, _)| due);
        resend.into_iter().chain(self.forget_due).chain(self.proof_due).min()
    }

    /// Declines all unlogged commands when this replica stops being primary.
    pub(crate) fn abandon(self, hint: Option<ReplicaId>, outputs: &mut VecDeque<Output>) {
        for &id in self.held.keys().chain(self.unproven.keys()) {
            outputs.push_back(Output::Declined {
                id,
                reason: Decline::NotPrimary { hint },
            });
        }
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.load.commands
    }

    /// The groups that have not answered for `silence_ms`, each with the start of its silence.
    pub(crate) fn silent_groups(&self, now: Time) -> Vec<(GroupId, Time)> {
        let since = |(&group, peer): (&GroupId, &Peer)| {
            let since = peer
                .silent_since()
                .filter(|_| peer.is_silent(now, self.timing.silence_ms));
            since.map(|since| (group, since))
        };
        self.peers.iter().filter_map(since).collect()
    }

    /// The multi-group commands that are not forgotten yet, the oldest first.
    pub(crate) fn unfinished(&self, order: &OrderState) -> Vec<Unfinished> {
        let mut unfinished: Vec<Unfinished> = self
            .multis
            .unsorted()
            .map(|(id, multi)| multi.describe(id, self.group, &self.conflicts, order))
            .collect();
        unfinished.sort_by_key(|unfinished| (unfinished.since, unfinished.id));
        unfinished
    }

    /// Commands of this group alone that wait, the oldest first.
    pub(crate) fn held(&self) -> Vec<Unfinished> {
        let describe = |(&id, held): (&CommandId, &BlockedCommand)| {
            let stalled = || self.stalled.blocker(&held.command, Timestamp(u64::MAX));
            let waits_for = self
                .conflicts
                .blocker_of(id)
                .or_else(stalled)
                .map(Wait::Conflict)
                .into_iter()
                .collect();
            Unfinished {
                id,
                groups: vec![self.group],
                since: held.since,
                locks_keys: false,
                waits_for,
            }
        };
        let mut held: Vec<Unfinished> = self.held.iter().map(describe).collect();
        held.sort_by_key(|held| (held.since, held.id));
        held
    }

    /// Gives a single-group command its timestamp. Logs it, or holds it if an earlier conflicting command is
    /// unfinished.
    fn take_single(&mut self, cx: &mut CallContext<'_>, command: Arc<Command>) {
        let timestamp = self.next_timestamp(cx);
        let bytes = len_bytes(&command);
        self.load.add(bytes);
        self.singles.insert(command.id, bytes);

        let is_blocked = self.conflicts.blocker(&command, timestamp).is_some();
        #[cfg(feature = "explore")]
        let is_blocked = is_blocked && !self.has(Planted::SinglesOvertake);
        if is_blocked {
            self.conflicts.insert(&command, timestamp);
            self.awake.push_back(command.id);
            self.held.insert(
                command.id,
                BlockedCommand {
                    timestamp,
                    command,
                    since: cx.now,
                },
            );
        } else {
            cx.append(Record::Single { command, timestamp });
        }
    }

    fn release_single(&mut self, id: CommandId) {
        if let Some(bytes) = self.singles.remove(&id) {
            self.load.remove(bytes);
        }
    }

    /// Advances all woken commands as far as possible.
    fn run(&mut self, cx: &mut CallContext<'_>) {
        #[cfg(feature = "explore")]
        self.prepare_waiting(cx);
        while let Some(id) = self.awake.pop_front() {
            if self.multis.contains(id) {
                self.advance_multi(cx, id);
            } else if self.held.contains_key(&id)
                && !self.set_aside_or_requeue(cx, id)
                && self.conflicts.blocker_of(id).is_none()
            {
                // Nothing blocks the held command any more. Once it is appended, the log keeps its place in the order.
                if let Some(BlockedCommand { timestamp, command, .. }) = self.held.remove(&id) {
                    cx.append(Record::Single { command, timestamp });
                }
                self.conflicts.remove(id, &mut self.awake);
            }
        }
    }

    /// Advances the hybrid clock. The primary bounds the time here; replicas apply it unchecked.
    fn next_timestamp(&mut self, cx: &CallContext<'_>) -> Timestamp {
        let now = cx.log.trusted_time(cx.now).unwrap_or_default();
        self.clock = Timestamp(now.0.min(TIMESTAMP_MAX.0).max(self.clock.0.saturating_add(1)));
        self.clock
    }

    fn is_overloaded(&self) -> bool {
        self.load.commands >= self.limits.in_flight_max || self.load.bytes >= self.limits.in_flight_bytes_max
    }

    /// Rejects a client's command that is misrouted, malformed or ahead of this log.
    fn check_shape(&self, cx: &CallContext<'_>, command: &Command) -> Result<(), Decline> {
        if command.footprint(self.group).is_none() {
            return Err(Decline::WrongGroup);
        }
        if !is_well_formed(command) || len_bytes(command) > self.limits.command_bytes_max {
            return Err(Decline::Malformed);
        }
        // A client that has seen beyond this log has seen a newer primary, of which this one has not heard yet.
        let last = cx.log.last().index;
        let seen = command.clock.index(self.group).max(command.clock.effects(self.group));
        if seen > last {
            return Err(Decline::NotPrimary { hint: None });
        }
        Ok(())
    }
}

/// Checks the rules for commands from both clients and other primaries. Groups that are not known here may be named:
/// others may have heard of them before.
fn is_well_formed(command: &Command) -> bool {
    let destinations = &command.destinations;
    len_bytes(command) <= COMMAND_BYTES_MAX
        && command.clock.is_sound()
        && destinations.len() <= DESTINATIONS_MAX
        && destinations.is_sorted_by(|a, b| a.group < b.group)
        && destinations
            .iter()
            .all(|destination| destination.footprint.is_sorted_by(|a, b| a.0 < b.0))
}

/// A command's size as counted against the limits.
fn len_bytes(command: &Command) -> usize {
    let keys: usize = command
        .destinations
        .iter()
        .map(|destination| destination.footprint.len())
        .sum();
    command.payload.len() + keys * KEY_BYTES + COMMAND_BYTES
}

/// Bytes in memory of a key with its mode.
const KEY_BYTES: usize = 16;

/// Approximate bytes of a command without payload and keys.
const COMMAND_BYTES: usize = 128;
