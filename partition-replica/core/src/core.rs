//! One replica of one group, as a state machine without I/O. Its *driver* supplies the inputs and the time, and
//! performs the outputs.
//!
//! The *ordering core* (`multicast`) replicates the log and orders the commands. This module executes the committed
//! entries on the namespace in batches, and *publishes* each batch: it advances the state that readers see, invalidates
//! the subscribers' caches, and replies to the waiting clients. A primary also logs entries of its own:
//!
//! - a *barrier* for linearizable reads, whose commit proves that the replica was still primary;
//! - *ticks*, which advance deferred deletes in an idle group;
//! - *beats*, which begin a new moment of the history each second;
//! - decisions on removed inodes, and the closing of expired sessions.
//!
//! A replica is *quarantined* if its state differs from its group's, and *halted* if it cannot execute an entry. In
//! both cases it serves no client, and asks for a *copy* of the state.

mod batches;
mod beats;
mod halt;
mod levels;
mod old_state;
mod quarantine;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use metadata::wire::footprint::key_inode;
use metadata::wire::protocol::{OUTDATED, Reply};
use metadata::wire::types::InodeId;
use metadata::{Error, Store};
use multicast::command::Command;
use multicast::core::{Core, SessionChange};
use multicast::ids::{GroupId, Incarnation, LogIndex, ReplicaId, SessionId};
use multicast::{
    ChangeRefused, Decline, Entry, Event, ForceRefused, InstallRefused, Level, MemberChange, Membership, Message,
    OrderState, Time, Writes,
};

use crate::client::{ClientMessage, Connection, Ticket};
use crate::digests::Digests;
use crate::leases::Leases;
use crate::locks::{Locks, StallTimer};
use crate::orphans::Undecided;
use crate::reads::{PendingRead, StateHeader};
use crate::replies::PendingRequests;
use crate::subscriptions::PROGRESS_PAUSE_MS;

/// Members compare their states at multiples of this index.
pub const DIGEST_INTERVAL: u64 = 1000;

/// Interval between ticks that advance deferred deletes. Any other executed entry advances them too.
const TICK_PAUSE_MS: u64 = 20;

/// Housekeeping runs every second; a gap longer than this means that the process or machine was suspended.
const ASLEEP_MS: u64 = 5_000;

/// A replica's settings beyond those of its ordering core.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaConfig {
    /// The replica's group.
    pub group: GroupId,
    /// How long a session may be silent.
    pub session_lease_ms: u64,
    /// Most entries applied in one write of the store: readers wait for no more than that.
    pub batch_entries_max: usize,
    /// At multiples of this index the group's members compare their states: the same on all of them.
    pub digest_interval: u64,
}

/// An action for the driver. Outputs must be handled in order.
#[derive(Debug)]
pub enum Output<T> {
    /// Make the writes durable, then call [`ReplicaCore::handle_persisted`].
    Persist {
        /// Acknowledging a token also acknowledges all earlier ones.
        token: u64,
        /// The changes to the log.
        writes: Writes,
    },
    /// Send a message; it may be lost.
    Send {
        /// The receiver's group and replica.
        to: (GroupId, ReplicaId),
        /// The message to send.
        message: Message,
    },
    /// Read log entries and pass them to [`ReplicaCore::handle_log_read`] before the log is next trimmed.
    ReadLog {
        /// The first index to read.
        from: LogIndex,
        /// An approximate limit on the bytes to read.
        bytes_max: usize,
    },
    /// Send a copy of the state, see [`multicast::transfer`], then call [`ReplicaCore::handle_transfer_ended`].
    TransferState {
        /// The receiving member of this group.
        to: ReplicaId,
        /// The receiver's incarnation.
        incarnation: Incarnation,
    },
    /// Serve a linearizable read like any other: its barrier has been applied.
    Serve(PendingRead<T>),
    /// Publish the new primary to readers.
    Primary(Option<ReplicaId>),
    /// Call [`ReplicaCore::tell_progress`] with readers locked out.
    Progress,
    /// The state has diverged from the group's: refuse all reads, also after a restart. The replica only requests a
    /// state copy until one is installed.
    Quarantine(String),
    /// Log an event.
    LogEvent(LogEvent),
}

/// An event of interest to operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogEvent {
    /// An event of the ordering core.
    Ordering(Event),
    /// A session's lease has expired, and the session is being closed.
    SessionExpired(SessionId),
}

/// A replica: its ordering core and all state that depends on the log's order.
///
/// In each turn the driver:
/// 1. passes in all inputs (`handle_*`), then calls [`ReplicaCore::handle_turn`];
/// 2. handles every [`ReplicaCore::poll_output`];
/// 3. calls [`ReplicaCore::execute`] and, if there is an `AppliedBatch`, locks readers out, writes it, advances the
///    [`StateHeader`] with [`ReplicaCore::publish`], and sends every [`ReplicaCore::poll_client_message`];
/// 4. repeats 2 and 3 until nothing is left.
///
/// Time must never go backwards.
#[derive(Debug)]
pub struct ReplicaCore<T: Ticket> {
    config: ReplicaConfig,
    ordering: Core,
    /// The unanswered requests, and the queue of messages to clients.
    waiting: PendingRequests<T>,
    /// Linearizable reads of this turn that have no barrier yet.
    linearize: Vec<PendingRead<T>>,
    /// Linearizable reads, each waiting for its barrier entry to be applied in the same ballot.
    barriers: VecDeque<(LogIndex, PendingRead<T>)>,
    outputs: VecDeque<Output<T>>,
    /// The primary that readers were last told of.
    published_primary: Option<ReplicaId>,
    /// When this replica became a ready primary, or resumed from a suspension as one. No lease counts from earlier.
    ready_since: Option<Time>,
    last_housekeeping: Option<Time>,
    digests: Digests,
    /// The reason for the replica's quarantine, if any.
    quarantine: Option<String>,
    old_state: old_state::OldState,
    /// When a quarantined or halted replica next requests a copy.
    ask_copy_at: Time,
    /// The entry that the namespace is executing, or has failed on.
    executing: Option<LogIndex>,
    /// Bytes of entries received since the replica halted.
    backlog_bytes: usize,
    /// The number of commands executed since the start.
    executed: u64,
    /// When to check for deferred deletes, and to log a tick if there are any.
    tick_at: Option<Time>,
    /// The group needs beats: for its history, or to correct its file times.
    needs_beats: bool,
    /// No beat is logged before this time.
    next_beat: Time,
    /// When idle subscribers are next sent the applied index.
    progress_at: Option<Time>,
    /// The next value of `progress_at`, if the progress round that is under way leaves subscribers behind.
    progress_next: Time,
    /// The removed inodes of which it is not decided yet whether a mount still has them open. Loaded when the replica
    /// has become primary.
    undecided: Option<Undecided>,
    /// Finds the multi-group commands that stay unfinished for too long after their `Commit`.
    stalls: StallTimer,
    /// The highest level that this primary has logged in its ballot. It may not be applied yet.
    logged_level: Level,
}

impl<T: Ticket> ReplicaCore<T> {
    /// Wraps a recovered ordering core.
    #[must_use]
    pub fn new(config: ReplicaConfig, mut ordering: Core) -> ReplicaCore<T> {
        // A command that only needs a directory to exist, such as a lock on it or a nameless file in it, does not
        // depend on its entries. So it may execute before earlier commands that only add or remove entries.
        ordering.allow_overtaking();
        // Tells the ordering what this group would lose with its part of a command, and so whether that part must reach
        // a second region first.
        ordering.set_stake(|group, command| {
            metadata::wire::codec::decode_op(&command.payload).map_or(multicast::Stake::Nothing, |op| op.stake(group))
        });
        ReplicaCore {
            config,
            ordering,
            waiting: PendingRequests::new(config.group),
            linearize: Vec::new(),
            barriers: VecDeque::new(),
            outputs: VecDeque::new(),
            published_primary: None,
            ready_since: None,
            last_housekeeping: None,
            digests: Digests::default(),
            quarantine: None,
            old_state: old_state::OldState::Absent,
            ask_copy_at: Time::default(),
            executing: None,
            backlog_bytes: 0,
            executed: 0,
            tick_at: None,
            needs_beats: false,
            next_beat: Time::default(),
            progress_at: None,
            progress_next: Time::default(),
            undecided: None,
            stalls: StallTimer::default(),
            logged_level: Level::FIRST,
        }
    }

    /// The ordering core.
    #[must_use]
    pub fn ordering(&self) -> &Core {
        &self.ordering
    }

    /// The namespace's digests at recent multiples of [`DIGEST_INTERVAL`].
    #[must_use]
    pub fn digests(&self) -> &BTreeMap<u64, u128> {
        self.digests.own()
    }

    /// The reason for the replica's quarantine, if its state has diverged from its group's.
    #[must_use]
    pub fn quarantine(&self) -> Option<&str> {
        self.quarantine.as_deref()
    }

    /// Restores a quarantine after a restart; see [`Output::Quarantine`].
    pub fn restore_quarantine(&mut self, why: String) {
        self.quarantine = Some(why);
    }

    /// Commands executed since the start.
    #[must_use]
    pub fn executed(&self) -> u64 {
        self.executed
    }

    /// Handles a message from another replica. The driver has authenticated `from`.
    pub fn handle_message(&mut self, now: Time, from: (GroupId, ReplicaId), message: Message) {
        match message {
            _ if self.quarantine.is_some() || self.exceeds_backlog(&message) => {}
            Message::Digest { index, digest } => self.handle_digest(now, from, index, digest),
            Message::AskCopy { incarnation, applied } => self.handle_ask_copy(now, from, incarnation, applied),
            message => self.ordering.handle_message(now, from, message),
        }
    }

    /// The log is durable up to this token.
    pub fn handle_persisted(&mut self, now: Time, token: u64) {
        // Also in quarantine: the records stay on disk, and the token is not reported again.
        self.ordering.handle_persisted(now, token);
    }

    /// Delivers the entries requested by [`Output::ReadLog`].
    pub fn handle_log_read(&mut self, now: Time, entries: Vec<Entry>) {
        self.ordering.handle_log_read(now, entries);
    }

    /// Reports the result of [`Output::TransferState`]: the index installed at the receiver, or `None` on failure.
    pub fn handle_transfer_ended(&mut self, now: Time, to: ReplicaId, installed: Option<LogIndex>) {
        self.ordering.handle_transfer_ended(now, to, installed);
    }

    /// Adopts a copy that has replaced the state on disk; see [`Core::install_transfer`]. Subscribers have missed
    /// changes and must subscribe again.
    ///
    /// # Errors
    /// If the copy is refused; the core is then unchanged.
    pub fn install_transfer(
        &mut self,
        now: Time,
        order: OrderState,
        header: &mut StateHeader,
    ) -> Result<(), InstallRefused> {
        self.ordering.install_transfer(now, order)?;
        // The state matches the group's again.
        self.quarantine = None;
        self.old_state = old_state::OldState::Absent;
        self.digests.clear_own();
        header.is_quarantined = false;
        let order = self.ordering.order();
        header.applied = order.applied();
        header.dependencies.clone_from(order.depends_on());
        header.settled = order.executed_through();
        header.level = order.level();
        header.generation = order.generation();
        header.locks = Locks::of(order);
        self.stalls = StallTimer::default();
        self.tick_soon(now);
        Ok(())
    }

    /// An operator changes the group's members: see [`Core::change_membership`].
    ///
    /// # Errors
    /// If nothing was logged.
    pub fn change_membership(&mut self, now: Time, change: MemberChange) -> Result<LogIndex, ChangeRefused> {
        self.ordering.change_membership(now, change)
    }

    /// A bucket shows that the group was forced: see [`Core::hear_force`].
    pub fn hear_force(&mut self, now: Time, number: u64) {
        self.ordering.hear_force(now, number);
    }

    /// An operator gives up the group's lost voters: see [`Core::force_membership`].
    ///
    /// # Errors
    /// If nothing was logged.
    pub fn force_membership(
        &mut self,
        now: Time,
        named: (ReplicaId, Incarnation),
        keep: &[ReplicaId],
    ) -> Result<LogIndex, ForceRefused> {
        self.ordering.force_membership(now, named, keep)
    }

    /// Hands leadership to another voter before this one stops: see [`Core::hand_over`].
    pub fn hand_over(&mut self, now: Time) -> Option<ReplicaId> {
        self.ordering.hand_over(now)
    }

    /// Corrects the time of new records: see [`Core::correct_clock`].
    pub fn correct_clock(&mut self, now: Time, correction_ns: Option<i64>) {
        self.ordering.correct_clock(now, correction_ns);
    }

    /// Says where the nodes are: see [`Core::set_regions`].
    pub fn set_regions(&mut self, regions: multicast::Regions) {
        self.ordering.set_regions(regions);
    }

    /// Records another group's membership: see [`Core::learn_members`].
    pub fn learn_members(&mut self, now: Time, group: GroupId, members: Membership) {
        self.ordering.learn_members(now, group, members);
    }

    /// Handles an outside report of this group's membership: see [`Core::hear_removal`].
    pub fn hear_removal(&mut self, now: Time, members: &Membership) {
        self.ordering.hear_removal(now, members);
    }

    /// Submits a client's update.
    pub fn handle_update(&mut self, now: Time, command: Arc<Command>, ticket: T) {
        let Some(ticket) = self.admit(ticket) else { return };
        self.beat_if_due(now);
        self.waiting.add_update(now, command.id, ticket);
        // A tenant could invent its dependencies, so other groups must confirm them.
        match metadata::wire::codec::is_from_tenant(&command.payload) {
            true => self.ordering.handle_untrusted_submit(now, command),
            false => self.ordering.handle_submit(now, command),
        }
    }

    /// Opens or closes a client's session.
    pub fn handle_session(&mut self, now: Time, change: SessionChange, ticket: T) {
        let Some(ticket) = self.admit(ticket) else { return };
        let owner = ticket.client().owner();
        let (SessionChange::Open(session) | SessionChange::Close(session)) = change;
        self.waiting.add_session(now, session, ticket);
        self.ordering
            .handle_owned_session(now, change, owner.map(|owner| owner.encode()));
    }

    /// Queues a linearizable read, which must see everything executed before now.
    pub fn handle_linearize(&mut self, read: PendingRead<T>) {
        match self.needs_copy() {
            true => self.waiting.reply(
                read.ticket,
                Reply::UnknownGroup {
                    group: self.config.group,
                },
            ),
            false => self.linearize.push(read),
        }
    }

    /// A read was parked because this replica lacks entries: see [`Core::handle_waiting_reader`].
    pub fn handle_waiting_reader(&mut self, now: Time) {
        self.ordering.handle_waiting_reader(now);
    }

    /// True if the replica is quarantined or halted.
    fn needs_copy(&self) -> bool {
        self.quarantine.is_some() || self.halted().is_some()
    }

    /// Returns the ticket, unless it has answered it: a quarantined or halted replica sends the client elsewhere, and
    /// none serves a client that does not know the level at which its request would execute.
    fn admit(&mut self, ticket: T) -> Option<T> {
        if self.needs_copy() {
            let group = self.config.group;
            self.waiting.reply(ticket, Reply::UnknownGroup { group });
            return None;
        }
        if ticket.client().level() < self.next_level() {
            self.waiting.reply(ticket, Reply::Invalid(OUTDATED.into()));
            return None;
        }
        Some(ticket)
    }

    /// Appends the read barrier and fires due timers. Called after all inputs of a turn.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn handle_turn(&mut self, now: Time, store: &dyn Store) -> Result<(), Error> {
        if self.needs_copy() {
            self.ask_copy(now);
        }
        if self.quarantine.is_some() {
            return Ok(());
        }

        self.beat_if_due(now);
        self.append_barrier(now);
        if self.ordering.poll_timeout().is_some_and(|due| due <= now) {
            self.ordering.handle_timeout(now);
        }

        if self.tick_at.is_some_and(|due| due <= now) {
            self.tick_at = None;
            if self.ordering.is_ready() {
                self.continue_deferred(now, store)?;
            }
        }

        if self.progress_at.is_some_and(|due| due <= now) {
            (self.progress_at, self.progress_next) = (None, now.after_ms(PROGRESS_PAUSE_MS));
            self.outputs.push_back(Output::Progress);
        }

        self.watch_stalls(now);
        // Reads of attributes stop waiting for a change of entries that has stalled, and `Progress` wakes them.
        if self.stalls.expire(self.ordering.order(), now) {
            self.outputs.push_back(Output::Progress);
        }
        Ok(())
    }

    fn watch_stalls(&mut self, now: Time) {
        self.stalls.watch(
            self.ordering.order(),
            now.after_ms(self.ordering.config().timing.stall_ms()),
        );
    }

    /// Appends the entries that deferred deletes and undecided orphans need, also in an idle group.
    fn continue_deferred(&mut self, now: Time, store: &dyn Store) -> Result<(), Error> {
        let undecided = match &mut self.undecided {
            Some(undecided) => undecided,
            None => self.undecided.insert(Undecided::new(
                metadata::rows::holders::undecided(store)?,
                self.ordering.order().skipped().last().copied(),
            )),
        };
        if let Some(decision) = undecided.poll_decision() {
            self.ordering
                .handle_instruction(now, metadata::wire::codec::encode_decision(&decision));
            self.tick_soon(now);
        }
        if needs_ticks(store, self.ordering.order())? {
            self.ordering.handle_tick(now);
        }
        Ok(())
    }

    /// Expires old requests and silent sessions, and decides who holds removed inodes. Called about once a second.
    pub fn handle_housekeeping(&mut self, now: Time, leases: &Leases) {
        if self.quarantine.is_some() {
            return;
        }
        for id in self.waiting.forget_old(now) {
            self.ordering.handle_withdraw(now, id);
        }

        // A suspended process has received no keep-alives, so restart all leases.
        if self
            .last_housekeeping
            .replace(now)
            .is_some_and(|last| now.ms_since(last) > ASLEEP_MS)
            && self.ready_since.is_some()
        {
            self.ready_since = Some(now);
        }

        // The rest is the work of a ready primary.
        let Some(since) = self.ready_since.filter(|_| self.ordering.is_ready()) else {
            return;
        };
        self.ordering.handle_housekeeping(now);
        let sessions = self.ordering.order().sessions();
        for session in leases.expired(sessions, now, since, self.config.session_lease_ms) {
            self.outputs
                .push_back(Output::LogEvent(LogEvent::SessionExpired(session)));
            self.ordering.handle_session(now, SessionChange::Close(session));
        }

        let order = self.ordering.order();
        if let Some(undecided) = &mut self.undecided {
            let sessions = order.sessions().map(|session| (session, leases.holding(session)));
            undecided.decide((now, self.config.group, order.applied()), sessions, |ino| {
                is_locked(order, ino)
            });
        }
        // `continue_deferred` loads the undecided inodes, and appends the decisions.
        if self.undecided.as_ref().is_none_or(Undecided::has_decisions) {
            self.tick_soon(now);
        }
    }

    /// The first index still needed by other voters or by a store that is durable up to `flushed`. The entry at
    /// `flushed` stays, to anchor the log. With `is_scarce`, entries are not retained for absent voters.
    #[must_use]
    pub fn log_needed_from(&self, flushed: LogIndex, is_scarce: bool) -> LogIndex {
        // A quarantined replica keeps its whole log, unless other groups need the space: the state that will replace
        // its own is newer than the flushed one anyway.
        if self.quarantine.is_some() && !is_scarce {
            return LogIndex::ZERO;
        }
        let needed = if is_scarce {
            self.ordering.truncatable_without_absent()
        } else {
            self.ordering.truncatable_below()
        };
        needed.min(flushed)
    }

    /// The log below this index is gone.
    pub fn handle_trimmed(&mut self, below: LogIndex) {
        self.ordering.truncate_below(below);
    }

    /// When [`ReplicaCore::handle_turn`] is due.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Time> {
        if self.quarantine.is_some() {
            return Some(self.ask_copy_at);
        }
        let ask_copy_at = self.halted().map(|_| self.ask_copy_at);
        [
            self.ordering.poll_timeout(),
            self.tick_at,
            self.beat_at(),
            self.progress_at,
            ask_copy_at,
            self.stalls.deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// The driver's next action.
    pub fn poll_output(&mut self, now: Time) -> Option<Output<T>> {
        loop {
            if let Some(output) = self.outputs.pop_front() {
                return Some(output);
            }
            if self.quarantine.is_some() {
                return None;
            }
            match self.ordering.poll_output()? {
                multicast::Output::Persist { token, writes } => return Some(Output::Persist { token, writes }),
                multicast::Output::Send { to, message } => return Some(Output::Send { to, message }),
                multicast::Output::ReadLog { from, bytes_max } => return Some(Output::ReadLog { from, bytes_max }),
                multicast::Output::TransferState { to, incarnation } => {
                    return Some(Output::TransferState { to, incarnation });
                }
                multicast::Output::Reply(reply) => {
                    self.waiting.settle_update(reply, self.ordering.order().depends_on());
                }
                multicast::Output::Declined { id, reason } => self.waiting.decline_update(id, reason),
                multicast::Output::SessionDeclined { session, reason } => {
                    self.waiting.decline_session(session, reason);
                }
                multicast::Output::Event(event) => self.handle_event(now, event),
            }
        }
    }

    /// The next message to a client.
    pub fn poll_client_message(&mut self) -> Option<ClientMessage<T>> {
        self.waiting.poll_client_message()
    }

    fn handle_event(&mut self, now: Time, event: Event) {
        match event {
            Event::BecameReady { .. } => {
                self.undecided = None;
                self.ready_since = Some(now);
                self.tick_soon(now);
            }
            Event::BecameFollower { primary } => {
                self.undecided = None;
                self.ready_since = None;
                self.logged_level = Level::FIRST;
                let group = self.config.group;
                self.waiting.reject_all(|| Reply::NotPrimary { group, primary });
                for (_, read) in self.barriers.drain(..) {
                    self.waiting.reply(
                        read.ticket,
                        Reply::NotPrimary {
                            group: self.config.group,
                            primary,
                        },
                    );
                }
            }
            Event::BecamePrimary { .. }
            | Event::IgnoredMessage { .. }
            | Event::FollowerNeedsTransfer { .. }
            | Event::PeerMembers { .. }
            | Event::UnknownGroup { .. }
            | Event::DiskReplaced { .. }
            | Event::FarMembersSilent
            | Event::Expelled { .. } => {}
            Event::Contradicted { index } => {
                let why = format!(
                    "the group was forced to continue without this replica's entry at index {}",
                    index.0
                );
                self.enter_quarantine(now, why);
            }
        }

        self.outputs.push_back(Output::LogEvent(LogEvent::Ordering(event)));
        let primary = self.ordering.primary();
        if self.published_primary != primary {
            self.published_primary = primary;
            self.outputs.push_back(Output::Primary(primary));
        }
    }

    /// Appends one barrier entry for all linearizable reads of this turn. If this primary applies it in the same
    /// ballot, a quorum has confirmed that no other primary appended in between.
    fn append_barrier(&mut self, now: Time) {
        if self.linearize.is_empty() {
            return;
        }

        let last = self.ordering.status().last;
        if self.ordering.is_ready() {
            self.ordering.handle_tick(now);
        }

        // The log has grown only if this replica is a ready primary. Otherwise the reads are declined.
        let status = self.ordering.status();
        for read in std::mem::take(&mut self.linearize) {
            if status.last > last {
                self.barriers.push_back((last.next(), read));
            } else {
                let own = status.primary == Some(status.replica);
                let reason = if own {
                    Decline::NotReady
                } else {
                    Decline::NotPrimary { hint: status.primary }
                };
                self.waiting.decline(read.ticket, reason);
            }
        }
    }

    /// On a ready primary, schedules `continue_deferred`, unless it is scheduled already.
    fn tick_soon(&mut self, now: Time) {
        if self.tick_at.is_none() && self.ordering.is_ready() {
            self.tick_at = Some(now.after_ms(TICK_PAUSE_MS));
        }
    }
}

/// True if a prepared command will change the inode.
fn is_locked(order: &OrderState, ino: InodeId) -> bool {
    order.blocked(key_inode(ino), LogIndex(u64::MAX)).is_some()
}

/// True if stepwise work is left that a tick would advance: deferred deletes, or a background scan of the rows.
fn needs_ticks(store: &dyn Store, order: &OrderState) -> Result<bool, Error> {
    let is_locked = |ino| order.level() >= multicast::levels::HOLDERS_LEVEL && is_locked(order, ino);
    match metadata::execute::namespace::needs_ticks(store, is_locked) {
        // Here the error would stop the node. The tick meets the same row, and halts only this replica.
        Err(Error::CorruptRow { .. }) => Ok(true),
        needs => needs,
    }
}
