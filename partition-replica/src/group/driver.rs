//! The thread of one replica. It decides nothing: each turn it hands all inputs to the [`ReplicaCore`], persists and
//! sends the core's outputs, applies committed entries to the store in batches, and notifies the clients.
//!
//! Reads bypass this thread and use the replica's *view*. The driver closes the view while the replica is not a member,
//! is *quarantined* (its state differs from its group's), or is *halted* (it cannot execute an entry). In all three
//! cases the flag `is_quarantined` of the view's header is set.

mod halt;

use std::sync::{Arc, mpsc};
use std::time::Duration;

use metadata::wire::operate::{Operated, Refusal};
use metadata::wire::protocol::Reply;
use multicast::ids::{Ballot, GroupId, Incarnation, LogIndex, ReplicaId};
use multicast::{Entry, Event, Level, Time, Writes};
use net::Endpoint;
use parking_lot::Mutex;
use replica::{Leases, LogEvent, Output, ReplicaCore};

use self::halt::{Execution, Tokens};
use super::mailbox::{Input, Mailbox};
use super::view::{View, tell};
use crate::audit::Audit;
use crate::backup::LogPosition;
use crate::clock::Clock;
use crate::config::GroupInfo;
use crate::copy::{self, Copies, CopyRefused, OutgoingCopy, ReceivedCopy};
use crate::error::{Error, Result};
use crate::lag::History;
use crate::nodes::Nodes;
use crate::recovery::is_member;
use crate::request_log;
use crate::server::client::Ticket;
use crate::server::generations::Generations;
use crate::server::peers::{Outbox, Router};
use crate::status::{BackupAge, GroupStatus, HaltStatus, MissingCopies, ReplicaRole};
use crate::storage::state::GroupState;
use crate::storage::wal::{Wal, WalRecord};

/// Most output-and-apply rounds per turn, so that inputs such as heartbeats do not wait behind a long backlog.
pub const ROUNDS_MAX: usize = 8;
/// The longest sleep between turns.
const TURN_MAX: Duration = Duration::from_secs(1);
/// The log keeps the entries of this period for the backup, so that a bucket may be away this long without the backup
/// needing a new checkpoint.
const BACKUP_LOG_MS: u64 = 300_000;

/// The resources of a replica's thread.
pub struct DriverParts {
    /// The replica's group.
    pub group: GroupId,
    /// This node's number and the replica's incarnation.
    pub me: (ReplicaId, Incarnation),
    /// The group, as it was founded.
    pub info: GroupInfo,
    /// The recovered core.
    pub core: ReplicaCore<Ticket>,
    /// The state, as recovered.
    pub state: GroupState,
    /// The readers' view of the state.
    pub view: Arc<View>,
    /// Tells clients the *generation* of that view, which changes when a failover may have discarded log entries.
    pub generations: Arc<Generations>,
    /// The thread's input queue.
    pub mailbox: Arc<Mailbox>,
    /// The node's log.
    pub wal: Arc<Wal>,
    /// Routes messages to other replicas.
    pub router: Arc<Router>,
    /// The node's session leases.
    pub leases: Arc<Mutex<Leases>>,
    /// Sends copies of the state.
    pub copies: CopyTransport,
    /// The node's time.
    pub clock: Clock,
    /// The node's audit trail.
    pub audit: Arc<Audit>,
}

/// The resources needed to send a state copy.
#[derive(Clone)]
pub struct CopyTransport {
    /// The running copies.
    pub copies: Arc<Copies>,
    /// All nodes.
    pub nodes: Arc<Nodes>,
    /// This node's endpoint.
    pub endpoint: Endpoint,
    /// The network runtime.
    pub runtime: tokio::runtime::Handle,
}

/// A replica's thread.
pub struct Driver {
    parts: DriverParts,
    /// Messages to other replicas, which are sent together after each pass over the core's outputs.
    outbox: Outbox,
    /// The turn ended before everything was done.
    more: bool,
    stop: bool,
    /// The group has not added this replica yet, or has removed it; it serves no reads.
    is_outsider: bool,
    /// The last ballot in which this process has accepted updates.
    led: Option<Ballot>,
    /// The version of the applied membership that was last processed.
    members_seen: Option<u64>,
    /// Dropped to signal the end of a hand-over, once this replica hears from another primary.
    leaving: Option<mpsc::Sender<()>>,
    /// When recent indexes were applied, to express a lag in entries as a time.
    history: History,
    /// When a primary was last heard from, or this replica was one.
    heard: Time,
    /// The entry that this replica cannot execute.
    halt: Option<HaltStatus>,
    /// Keeps the log writes of the current core apart from those of a core that a halt has replaced.
    tokens: Tokens,
}

impl Driver {
    /// Wraps a recovered replica.
    pub fn new(mut parts: DriverParts) -> Driver {
        parts
            .generations
            .record(parts.group, parts.core.ordering().order().generation());
        parts
            .core
            .correct_clock(parts.clock.now(), parts.router.clock_correction_ns());
        // A recovered view that is closed without a quarantine belongs to a replica that is not a member.
        let is_outsider = parts.view.is_closed() && parts.core.quarantine().is_none();
        let outbox = Outbox::new(parts.group);
        let (mut history, heard) = (History::default(), parts.clock.now());
        history.note(heard, parts.core.ordering().order().applied());
        Driver {
            outbox,
            more: true,
            stop: false,
            is_outsider,
            led: None,
            members_seen: None,
            leaving: None,
            history,
            heard,
            halt: None,
            tokens: Tokens::default(),
            parts,
        }
    }

    /// Runs until [`Input::Stop`]. An error is fatal for the node.
    pub fn run(mut self) -> Result<()> {
        let mut inputs = Vec::new();
        while !self.stop {
            let timeout = self.timeout();
            self.parts
                .mailbox
                .take(&mut inputs, timeout, self.parts.core.ordering().unhurried());
            match self.turn(&mut inputs) {
                // The write-ahead log has stopped, and reports its own failure if it had one.
                Err(Error::Stopping) => break,
                turned => turned?,
            }
        }
        Ok(())
    }

    fn timeout(&self) -> Duration {
        if self.more {
            return Duration::ZERO;
        }
        let now = self.parts.clock.now();
        let due = self.parts.core.poll_timeout();
        due.map_or(TURN_MAX, |due| Duration::from_nanos(due.0.saturating_sub(now.0)))
            .min(TURN_MAX)
    }

    fn turn(&mut self, inputs: &mut Vec<Input>) -> Result<()> {
        // Stop if a reader or a state transfer has found damage on another thread.
        self.parts.state.check()?;

        let now = self.parts.clock.now();
        for input in inputs.drain(..) {
            self.take_input(now, input)?;
        }
        if self.parts.core.ordering().primary() == Some(self.parts.me.0) {
            self.heard = now;
        }
        self.parts.core.handle_turn(now, &self.parts.state).map_err(damaged)?;

        // Applying produces outputs, and handling outputs may let more entries be applied.
        self.more = true;
        for _ in 0..ROUNDS_MAX {
            let said = self.do_outputs()?;
            self.resume_if_due();
            let applied = self.apply()?;
            if !said && !applied {
                self.more = false;
                break;
            }
        }
        Ok(())
    }

    fn take_input(&mut self, now: Time, input: Input) -> Result<()> {
        let core = &mut self.parts.core;
        match input {
            Input::Message { from, message, .. } => {
                core.handle_message(now, from, message);
                if from.0 == self.parts.group && core.ordering().primary() == Some(from.1) {
                    self.heard = now;
                }
            }
            Input::Persisted(number) => {
                if let Some(token) = self.tokens.token(number) {
                    core.handle_persisted(now, token);
                }
            }
            Input::Submit { command, ticket } => {
                request_log::dequeued(self.parts.group, &ticket);
                core.handle_update(now, command, ticket);
            }
            Input::Session { change, ticket } => {
                request_log::dequeued(self.parts.group, &ticket);
                core.handle_session(now, change, ticket);
            }
            Input::Linearize(read) => {
                request_log::dequeued(self.parts.group, &read.ticket);
                core.handle_linearize(read);
            }
            Input::ReaderWaits => core.handle_waiting_reader(now),
            Input::Housekeep {
                is_log_scarce,
                backup_entries,
            } => self.housekeep(now, is_log_scarce, backup_entries),
            Input::Position(reply) => _ = reply.send(LogPosition::of(core.ordering(), &self.parts.state)),
            Input::Report(report) => report(self.status()),
            // The requester may be gone.
            Input::CopyOffered { index, reply } => _ = reply.send(self.check_offer(index)),
            Input::InstallCopy { prepared, reply } => _ = reply.send(self.install(now, *prepared)?),
            Input::CopySent { to, installed } => core.handle_transfer_ended(now, to, installed),
            Input::HandOver(done) => self.leaving = core.hand_over(now).map(|_| done),
            Input::Change {
                change,
                from_version,
                ticket,
            } => {
                let changed = self.unless_quarantined(|core| {
                    if from_version.is_some_and(|version| version != core.ordering().membership().version) {
                        return Err(Refusal::Change(multicast::ChangeRefused::UnderWay));
                    }
                    core.change_membership(now, change).map_err(Refusal::Change)
                });
                ticket.reply(Reply::Operated(
                    changed.map_or_else(Operated::Refused, Operated::Logged),
                ));
            }
            Input::Force { named, keep, ticket } => {
                tracing::warn!(
                    group = %self.parts.group, ?keep,
                    "an operator is forcing this replica to be the only voter"
                );
                let forced =
                    self.unless_quarantined(|core| core.force_membership(now, named, &keep).map_err(Refusal::Force));
                ticket.reply(Reply::Operated(forced.map_or_else(Operated::Refused, Operated::Logged)));
            }
            Input::Rebuild { named, ticket } => {
                let rebuilt = core.rebuild(now, named);
                let done = rebuilt.map_or_else(Operated::Refused, |()| Operated::Rebuilding);
                ticket.reply(Reply::Operated(done));
            }
            Input::RaiseLevel { level, ticket } => {
                let raised = self.unless_quarantined(|core| core.raise_level(now, level).map_err(Refusal::Change));
                ticket.reply(Reply::Operated(raised.map_or_else(Operated::Refused, Operated::Logged)));
            }
            Input::Readiness(readiness) => {
                if core.handle_readiness(now, &readiness) {
                    tracing::info!(group = %self.parts.group, level = %Level::NEWEST, "raising the group's level");
                }
            }
            Input::Skip { index, ticket } => {
                let begun = core.skip_entry(now, index);
                ticket.reply(Reply::Operated(
                    begun.map_or_else(Operated::Refused, |()| Operated::Skipping),
                ));
            }
            Input::ClockCorrected => core.correct_clock(now, self.parts.router.clock_correction_ns()),
            Input::Members { group, members } => core.learn_members(now, group, members),
            Input::Forced(number) => core.hear_force(now, number),
            Input::GiveUpOldState => core.give_up_old_state(),
            Input::Leave { members, reply } => {
                core.hear_removal(now, &members);
                // A replica that was just added may not know it yet.
                let (me, incarnation) = self.parts.me;
                // The requester may be gone.
                let _ = reply.send(!members.has(me, incarnation) && !core.ordering().is_member());
            }
            Input::Stop => self.stop = true,
        }
        Ok(())
    }

    fn unless_quarantined(
        &mut self,
        act: impl FnOnce(&mut ReplicaCore<Ticket>) -> std::result::Result<LogIndex, Refusal>,
    ) -> std::result::Result<LogIndex, Refusal> {
        match self.parts.core.quarantine() {
            Some(_) => Err(Refusal::Quarantined),
            None => act(&mut self.parts.core),
        }
    }

    /// Handles the core's outputs; true if there were any. After an inline flush it polls again, so that the
    /// acknowledgement that the primary waits for leaves at once.
    fn do_outputs(&mut self) -> Result<bool> {
        let mut any = false;
        loop {
            let (said, is_persisted) = self.do_outputs_once()?;
            any |= said;
            if !is_persisted {
                return Ok(any);
            }
        }
    }

    /// Returns whether there were outputs, and whether their records were flushed inline.
    fn do_outputs_once(&mut self) -> Result<(bool, bool)> {
        let now = self.parts.clock.now();
        let mut records = Vec::new();
        let mut newest = None;
        let mut any = false;
        while let Some(output) = self.parts.core.poll_output(now) {
            any = true;
            match output {
                Output::Persist { token, writes } => {
                    log_records(self.parts.group, writes, &mut records);
                    newest = Some(token);
                }
                Output::Send { to, message } => self.parts.router.post(&mut self.outbox, to, message),
                Output::ReadLog { from, bytes_max } => self.read_log(from, bytes_max)?,
                Output::TransferState { to, incarnation } => self.send_copy(now, to, incarnation),
                Output::Serve(read) => _ = self.parts.view.serve(read),
                Output::Primary(primary) => self.parts.view.set_primary(primary),
                Output::Progress => {
                    let core = &mut self.parts.core;
                    self.parts.view.advance(|header, subscriptions| {
                        core.tell_progress(header, subscriptions);
                        while let Some(said) = core.poll_client_message() {
                            tell(said);
                        }
                    });
                }
                Output::Quarantine(why) => self.quarantine(&why)?,
                Output::LogEvent(note) => {
                    self.log_note(&note);
                    self.follow_members(&note);
                    // A hand-over ends only when the successor is known to be primary: until then it may need the end
                    // of this log.
                    if matches!(note, LogEvent::Ordering(Event::BecameFollower { primary: Some(_) })) {
                        self.leaving = None;
                    }
                }
            }
        }

        if any {
            self.parts.router.flush(&mut self.outbox);
        }
        while let Some(said) = self.parts.core.poll_client_message() {
            tell(said);
        }
        let is_persisted = newest.is_some_and(|token| self.persist(token, records));
        Ok((any, is_persisted))
    }

    /// Persists records; true if they are durable on return. A follower writes inline if the log is idle, which saves
    /// two thread switches per batch. A primary submits them and continues, because others wait for it.
    fn persist(&mut self, token: u64, records: Vec<WalRecord>) -> bool {
        let is_primary = self.parts.core.ordering().primary() == Some(self.parts.me.0);
        if !is_primary && self.parts.wal.try_write_inline(&records) {
            self.parts.core.handle_persisted(self.parts.clock.now(), token);
            return true;
        }
        let (mailbox, number) = (self.parts.mailbox.clone(), self.tokens.number(token));
        self.parts
            .wal
            .submit(records, Box::new(move || mailbox.push(Input::Persisted(number))));
        false
    }

    /// Applies a batch of committed entries; true if there was one. Reads are blocked while clients are notified and
    /// the state is written. Clients go first: they are waiting, and the entries are already safe in the log.
    fn apply(&mut self) -> Result<bool> {
        let mut step = match self.execute()? {
            Execution::Idle => return Ok(false),
            Execution::Batch(step) => step,
            Execution::Failed(index, problem) => return self.halt(index, problem).map(|()| true),
        };
        let DriverParts {
            group,
            core,
            state,
            view,
            clock,
            audit,
            generations,
            ..
        } = &mut self.parts;
        let (writes, order_rows) = (std::mem::take(&mut step.writes), std::mem::take(&mut step.order_rows));
        let applied = step.applied;
        request_log::applied(*group, &step);
        // The audit trail is written before replies and rows: a crash then repeats lines, but loses none.
        audit.note_batch(*group, &step, state);
        for ino in step.emptied() {
            tracing::error!(
                %group,
                "a file lost its contents before its link finished, and is empty; locate it with `find MOUNT -inum {}` \
                 and write it again",
                ino.0
            );
        }

        self.history.note(clock.now(), applied);
        generations.record(*group, core.ordering().order().generation());
        view.advance(|header, subscriptions| {
            let changed = core.publish(step, header, subscriptions);
            view.note_changed(&changed);
            while let Some(said) = core.poll_client_message() {
                tell(said);
            }
            let written = state.write(writes, &order_rows, applied);
            // After a failed write the state does not match its header.
            header.is_quarantined |= written.is_err();
            written
        })?;
        self.sync_membership();
        Ok(true)
    }

    /// Starts sending a copy of the current state. If that fails, the core requests it again.
    fn send_copy(&mut self, now: Time, to: ReplicaId, incarnation: Incarnation) {
        let DriverParts {
            group,
            core,
            state,
            mailbox,
            copies: transport,
            ..
        } = &mut self.parts;
        let node = transport.nodes.get(to);
        let is_begun = match (core.ordering().transfer_header(), node) {
            (Some(transfer), Some(node)) => {
                let sending = OutgoingCopy {
                    group: *group,
                    to: node,
                    incarnation,
                    transfer,
                    state: state.clone(),
                    mailbox: mailbox.clone(),
                    endpoint: transport.endpoint.clone(),
                    runtime: transport.runtime.clone(),
                };
                copy::send(&transport.copies, sending)
            }
            _ => false,
        };
        if !is_begun {
            core.handle_transfer_ended(now, to, None);
        }
    }

    /// Whether the replica would take a copy at this index, as far as it can tell without the rows.
    fn check_offer(&self, index: LogIndex) -> std::result::Result<(), CopyRefused> {
        if self.parts.core.keeps_old_state() {
            return Err(CopyRefused::KeepsOldState);
        }
        Ok(self.parts.core.ordering().check_transfer(index)?)
    }

    /// Replaces the state with a received copy. The inner error refuses the copy; the outer one stops the node.
    fn install(&mut self, now: Time, prepared: ReceivedCopy) -> Result<std::result::Result<(), CopyRefused>> {
        let ReceivedCopy { staged, order } = prepared;
        let index = order.applied();
        // The state may have caught up from the log meanwhile.
        let mut checked = self.check_offer(index);
        if checked.is_ok() && !self.parts.core.admits_copy(now, order.generation()) {
            checked = Err(CopyRefused::KeepsOldState);
        }

        let DriverParts {
            group,
            core,
            state,
            view,
            generations,
            ..
        } = &mut self.parts;
        if let Err(refused) = checked {
            if let Err(error) = staged.discard() {
                tracing::warn!(
                    %group,
                    %error,
                    "cannot delete an obsolete state transfer; the next start will delete it"
                );
            }
            return Ok(Err(refused));
        }

        view.replace(|header| {
            generations.record(*group, order.generation());
            state.replace_by(&staged)?;
            let installed = core.install_transfer(now, order, header);
            // The switch is already durable: the next start uses the copy.
            installed.map_err(|refused| state.damaged(format!("a state transfer replaced the state, but {refused}")))
        })?;
        tracing::info!(%group, index = index.0, "a state transfer has replaced the state");
        self.parts.audit.note_transfer(self.parts.group, index);

        // Installing has opened the view. `sync_membership` closes it again if the new state lacks this replica.
        (self.is_outsider, self.members_seen) = (false, None);
        self.sync_membership();
        Ok(Ok(()))
    }

    /// Passes a newly applied membership to the node's other replicas, and opens or closes the view depending on
    /// whether this replica is a member.
    fn sync_membership(&mut self) {
        let DriverParts {
            group,
            me,
            info,
            core,
            router,
            view,
            ..
        } = &mut self.parts;
        let order = core.ordering().order();
        let Some(members) = order
            .membership()
            .filter(|members| self.members_seen != Some(members.version))
        else {
            return;
        };
        self.members_seen = Some(members.version);
        router.learn_members(*group, *group, members);
        let (replica, incarnation) = *me;

        // The state may lag behind a removal that peers have reported.
        let is_outsider = !is_member(order, info, replica, incarnation) || core.ordering().is_expelled();
        let stays_closed = core.quarantine().is_some() || core.halted().is_some();
        if is_outsider == std::mem::replace(&mut self.is_outsider, is_outsider) || stays_closed {
            return;
        }
        if is_outsider {
            tracing::warn!(%group, "replica removed from its group; it no longer serves clients");
            view.close();
        } else {
            tracing::info!(%group, "replica joined its group");
            view.advance(|header, _| header.is_quarantined = false);
        }
    }

    /// Handles membership news that came in messages rather than through the log.
    fn follow_members(&mut self, note: &LogEvent) {
        let DriverParts {
            group,
            core,
            router,
            view,
            ..
        } = &mut self.parts;
        match note {
            LogEvent::Ordering(Event::PeerMembers { group: other, .. }) => {
                if let Some(members) = core.ordering().directory().get(other) {
                    router.learn_members(*group, *other, members);
                }
            }
            LogEvent::Ordering(Event::BecameReady { ballot }) => self.led = Some(*ballot),
            LogEvent::Ordering(Event::Contradicted { .. }) => core.keep_old_state(),
            LogEvent::Ordering(Event::UnknownGroup { group }) => _ = router.discover_members(*group),
            // A removed replica usually gets no more entries, so its own log does not show the removal.
            LogEvent::Ordering(Event::Expelled { .. }) => {
                (self.is_outsider, self.members_seen) = (true, None);
                view.close();
            }
            LogEvent::Ordering(_) | LogEvent::SessionExpired(_) => {}
        }
    }

    fn read_log(&mut self, from: LogIndex, bytes_max: usize) -> Result<()> {
        let (group, now) = (self.parts.group, self.parts.clock.now());
        let last = self.parts.wal.state(group).last.0;
        let entries = self.parts.wal.read(group, from, last, bytes_max)?;
        let entries = entries.into_iter().map(|entry| Entry {
            index: entry.index,
            ballot: entry.ballot,
            record: entry.bytes,
        });
        self.parts.core.handle_log_read(now, entries.collect());
        Ok(())
    }

    /// Closes the state to readers, also across restarts.
    fn quarantine(&self, why: &str) -> Result<()> {
        tracing::error!(
            group = %self.parts.group, why,
            "this replica's state differs from its group's: it is quarantined until a state transfer arrives; see \
             `globalfs status`"
        );
        self.parts.view.close();
        self.parts.state.quarantine(why)
    }

    fn log_note(&self, note: &LogEvent) {
        let group = self.parts.group;
        match note {
            LogEvent::Ordering(Event::BecamePrimary { ballot }) => {
                tracing::info!(%group, ballot = ballot.round, "became primary");
            }
            LogEvent::Ordering(Event::BecameReady { ballot }) => {
                tracing::info!(%group, ballot = ballot.round, "primary has caught up and accepts updates");
            }
            LogEvent::Ordering(Event::BecameFollower { primary }) => {
                tracing::info!(%group, primary = primary.map(|primary| primary.0), "became follower");
            }
            LogEvent::Ordering(Event::IgnoredMessage { from, reason }) => {
                tracing::debug!(%group, from_group = %from.0, replica = %from.1, reason, "ignored a message");
            }
            LogEvent::Ordering(Event::FollowerNeedsTransfer { replica, from }) => {
                tracing::error!(
                    %group, peer = %replica, index = from.0,
                    "a follower needs trimmed log entries; check in `globalfs status` that it gets a state transfer"
                );
            }
            LogEvent::Ordering(Event::DiskReplaced { replica, incarnation }) => {
                tracing::warn!(
                    %group, peer = %replica, %incarnation,
                    "a member came back with another disk; check in `globalfs status` that it rejoins"
                );
            }
            LogEvent::Ordering(Event::PeerMembers { group: other, version }) => {
                tracing::info!(%group, %other, version, "learned another group's new membership");
            }
            LogEvent::Ordering(Event::UnknownGroup { group: other }) => {
                tracing::debug!(%group, %other, "looking up the members of an unknown group");
            }
            LogEvent::Ordering(Event::Contradicted { index }) => tracing::error!(
                %group, index = index.0,
                "the group was forced to continue without entries that this replica has; see `globalfs status`"
            ),
            LogEvent::Ordering(Event::Expelled { version }) => {
                tracing::warn!(
                    %group, version,
                    "peers report that this replica was removed; it no longer serves clients"
                );
            }
            LogEvent::Ordering(Event::FarMembersSilent) => {
                tracing::warn!(
                    %group,
                    "no replica of this group answers in another region, so no inode moves into it: \
                     start or remove the nodes that `globalfs status` shows as down"
                );
            }
            LogEvent::SessionExpired(session) => tracing::info!(%group, %session, "session expired"),
        }
    }

    /// Lets the core expire requests and sessions, and trims the log to what the members, the store and the backup
    /// need.
    fn housekeep(&mut self, now: Time, is_log_scarce: bool, backup_entries: u64) {
        // The wait for other nodes' clocks may have ended.
        self.parts
            .core
            .correct_clock(now, self.parts.router.clock_correction_ns());
        self.parts.core.set_regions(self.parts.copies.nodes.regions());
        self.parts.core.handle_housekeeping(now, &self.parts.leases.lock());

        // `keep` is the first index that stays in the log.
        let keep = self
            .parts
            .core
            .log_needed_from(self.parts.state.flushed_index(), is_log_scarce);
        // Any replica may be the next primary, which continues the backup from its own log. So the entries of the last
        // `BACKUP_LOG_MS` stay too, up to `backup_entries` of them.
        let recent = self.history.applied_before(now, BACKUP_LOG_MS).0;
        let applied = self.parts.core.ordering().order().applied().0;
        let keep = keep.min(LogIndex(recent.max(applied.saturating_sub(backup_entries))));

        let trimmed = self.parts.wal.state(self.parts.group).trimmed.0;
        if keep.0 <= trimmed.0 + 1 {
            return;
        }

        let through = LogIndex(keep.0 - 1);
        let Some(ballot) = self.parts.wal.ballot(self.parts.group, through) else {
            return;
        };
        let record = WalRecord::Trim {
            group: self.parts.group,
            through,
            ballot,
        };
        self.parts.wal.submit(vec![record], Box::new(|| {}));
        self.parts.core.handle_trimmed(keep);
    }

    fn status(&self) -> GroupStatus {
        let core = &self.parts.core;
        let now = self.parts.clock.now();
        let mut status = crate::status::of_core(core.ordering(), now);
        let lag_ms = |entries: u64| self.history.lag_ms(now, LogIndex(status.last_index - entries));
        status.lag_ms = status
            .lag
            .iter()
            .map(|(&node, &entries)| (node, lag_ms(entries)))
            .collect();
        status.has_written_last = self.led == Some(core.ordering().status().last_ballot);
        let (ballot, index) = core.ordering().last_unapplied_command().unwrap_or_default();
        status.last_unapplied_command = Some((ballot.round, ballot.owner.map(|owner| owner.0), index.0));
        status.silence_ms = now.ms_since(self.heard);
        status.name.clone_from(&self.parts.info.name);
        status.copies = self.parts.copies.copies.status(self.parts.group.0);
        status.flushed_index = self.parts.state.flushed_index().0;
        status.first_index = self.parts.wal.state(self.parts.group).trimmed.0.0 + 1;
        let digest = metadata::rows::store::stored_digest(&self.parts.state).unwrap_or_default();
        status.digest = format!("{digest:032x}");
        status.digests = core
            .digests()
            .iter()
            .map(|(&index, digest)| (index, format!("{digest:032x}")))
            .collect();
        (status.subscribers, status.interest_keys, status.parked_reads) = self.parts.view.stats();
        status.executed = core.executed();

        status.keeps_old_state = core.keeps_old_state();
        status.quarantine = core.quarantine().map(str::to_owned);
        if core.quarantine().is_some() {
            status.role = ReplicaRole::Quarantined;
        } else if let Some(halt) = &self.halt {
            (status.role, status.quarantine, status.halt) =
                (ReplicaRole::Halted, Some(halt.to_string()), Some(halt.clone()));
        }

        let corrected = now
            .0
            .saturating_add_signed(self.parts.router.clock_correction_ns().unwrap_or(0));
        status.time_ahead_ms = Time(status.time_ns).ms_since(Time(corrected));
        status.removals_left = metadata::rows::left_for_later(&self.parts.state).unwrap_or_default();
        status.used_bytes = metadata::rows::used_bytes(&self.parts.state).ok();
        status.backup = BackupAge::of(&self.parts.state, Time(corrected));
        status.obligations = metadata::rows::copies::obligations(&self.parts.state).ok();
        status.missing_copies = MissingCopies::of(&self.parts.state).unwrap_or_default();
        status
    }
}

fn damaged(error: metadata::Error) -> Error {
    Error::of_store(&error)
}

/// Translates the core's writes into records of the write-ahead log, and appends them to `records`.
pub(crate) fn log_records(group: GroupId, writes: Writes, records: &mut Vec<WalRecord>) {
    if let Some((promised, committed)) = writes.committed {
        records.push(WalRecord::HardState {
            group,
            promised,
            committed,
        });
    } else if let Some(promised) = writes.promised {
        records.push(WalRecord::HardState {
            group,
            promised,
            committed: LogIndex::ZERO,
        });
    }
    if let Some(first) = writes.begin_at {
        // The log restarts: the next record is its first entry, and replaces any entries at or after that index.
        let through = LogIndex(first.0 - 1);
        records.push(WalRecord::Trim {
            group,
            through,
            ballot: multicast::ids::Ballot::default(),
        });
    }
    if let Some(from) = writes.truncate_from {
        records.push(WalRecord::Truncate { group, from });
    }
    records.extend(
        writes
            .rewrite
            .into_iter()
            .chain(writes.append)
            .map(|entry| WalRecord::Append {
                group,
                index: entry.index,
                ballot: entry.ballot,
                bytes: entry.record,
            }),
    );
}
