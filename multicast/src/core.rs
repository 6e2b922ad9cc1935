//! One replica of one group, as a state machine without I/O. It combines three layers:
//!
//! - The *log* replicates entries within the group, by Multi-Paxos.
//! - The *order* is the replicated state that results from applying them: sessions, prepared commands and locks.
//! - The *sequencer* exists only on the primary. It orders commands with the other groups, and decides what to append.
//!
//! The *driver* is the caller that performs the I/O. The *machine* is the state machine that executes the commands.
//! *Facts* are the committed timestamps, verdicts and refusals that the destinations of a command send each other. A
//! *forced* group has lost its quorum, and an operator has made one replica its only voter.
//!
//! # The driver's duties
//! 1. Give every call the time, see [`Time`]. After a restart it must not be earlier than before.
//! 2. Pass in all input: messages (decoded, with the sender that the connection proves), submissions, persisted tokens,
//!    and [`Core::handle_timeout`] when [`Core::poll_timeout`] is due. Many inputs may be passed in before the next
//!    step; what they append goes to disk and to each follower as one batch.
//! 3. Then loop: take [`Core::poll_output`] until there is none and do each; call [`Core::apply_next`] until there is
//!    none. Both may cause more of the other, so repeat until neither gives anything.
//! 4. `Persist`: make durable its writes, in token order, concurrently with the loop; then call
//!    [`Core::handle_persisted`]. If the disk fails, stop the process: never report a token that is not durable.
//! 5. `Send`: encode and send, in order per receiver; messages may be lost, never altered. Nothing needs to be held
//!    back.
//! 6. `Reply`, `Declined`, and the reply in an [`Applied`]: to the client's session, if it is connected here.
//! 7. Write the rows of the machine and of [`OrderState::drain_changes`] in one batch, at any time after applying
//!    entries, but whole entries only. The log is kept until that batch is durable.
//! 8. On start: hand back the rows, and the log from disk as [`Durable`]: it must reach back to the applied index. Then
//!    call [`Core::restore_committed`].
//! 9. Drop log entries below [`Core::truncatable_below`] *and* below what the store has flushed, then call
//!    [`Core::truncate_below`]. If what is left pins an old file, call [`Core::rewrite_kept`].
//! 10. `ReadLog`: read entries back and call [`Core::handle_log_read`].
//! 11. `TransferState`: see [`crate::transfer`] for the duties of sender and receiver.
//! 12. [`Event::UnknownGroup`]: find out who belongs to that group, and call [`Core::learn_members`]. Any node may
//!     know; each may be asked by [`Message::AskMembers`], in the group's name.
//! 13. If the machine fails on an entry: discard the core with its outputs, start another as in 8, and call
//!     [`Core::halt_before`].

mod inputs;
mod members;
mod status;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use crate::command::Command;
use crate::config::{Config, Regions, StakeOf};
use crate::error::Error;
use crate::ids::{Ballot, CommandId, GroupId, Level, LogIndex, ReplicaId};
use crate::log::Replicator;
use crate::machine::Machine;
use crate::membership::{ChangeRefused, Membership};
use crate::message::{Message, UNASKED};
use crate::order::OrderState;
use crate::output::{Applied, Change, Decline, Event, Output};
use crate::record::{Entry, Record};
use crate::sequencer::proof::Proof;
use crate::sequencer::spread::relay;
use crate::sequencer::{CallContext, Sequencer};
use crate::subscribers::Subscribers;
use crate::time::Time;
use crate::transfer::{InstallRefused, TransferHeader};
pub use inputs::{DeferrableInputs, Durable, SessionChange, SkipRefused};
pub use status::{FollowerStatus, RoleName, Status, Unfinished, Wait};

/// Most groups in a cluster.
const GROUPS_MAX: usize = 4096;

/// The interval at which a forced group repeats its membership to the other groups.
const ANNOUNCE_FORCE_PAUSE_MS: u64 = 5_000;

/// One replica of one group.
#[derive(Clone, Debug)]
pub struct Core {
    config: Config,
    pub(crate) now: Time,
    pub(crate) order: OrderState,
    pub(crate) log: Replicator,
    /// Present while this replica is primary and has applied all entries of earlier ballots.
    pub(crate) sequencer: Option<Sequencer>,
    subscribers: Subscribers,
    /// The memberships of the other groups, as far as known.
    directory: BTreeMap<GroupId, Membership>,
    /// When a primary next repeats a forced membership to the other groups; see `force_membership`.
    announce_force_at: Time,
    pub(crate) outputs: VecDeque<Output>,
    #[cfg(feature = "explore")]
    pub(crate) planted: Option<crate::planted::Planted>,
}

impl Core {
    /// Starts a replica from its recovered log and state.
    ///
    /// # Errors
    /// If the configuration contradicts itself, or the log does not reach the state's applied index.
    pub fn new(now: Time, config: Config, durable: Durable, order: OrderState) -> Result<Self, Error> {
        config.check()?;
        let log = Replicator::new(now, &config, durable, &order)?;
        let subscribers = Subscribers::new(&config);
        let others = config.groups.iter().filter(|(group, _)| **group != config.group);
        let directory = others
            .map(|(&group, voters)| (group, Membership::genesis(voters)))
            .collect();
        Ok(Core {
            config,
            now,
            order,
            log,
            sequencer: None,
            subscribers,
            directory,
            announce_force_at: now,
            outputs: VecDeque::new(),
            #[cfg(feature = "explore")]
            planted: None,
        })
    }

    /// Handles a peer's message. The connection must authenticate `from`; it is checked here against the known
    /// memberships.
    pub fn handle_message(&mut self, now: Time, from: (GroupId, ReplicaId), message: Message) {
        self.see_time(now);

        if from.0 == self.config.group {
            self.log.handle_message(self.now, from.1, message);
            self.follow_role();
            // An acknowledgement may show that an entry has reached a second region, which withheld facts wait for.
            self.with_sequencer(Sequencer::release_facts);
            return;
        }

        // These two messages are how groups get to know each other, so they are accepted from unknown senders too.
        if let Message::Members(members) = message {
            return self.hear_members(from, members);
        }
        if let Message::AskMembers { version } = message {
            return self.answer_members(from, version);
        }

        let Some(known) = self.directory.get(&from.0) else {
            // Safe to drop: the sender resends, and is accepted once its group's members are known.
            return self
                .outputs
                .push_back(Output::Event(Event::UnknownGroup { group: from.0 }));
        };
        if known.member(from.1).is_none() {
            // Safe to drop: the sender resends, and is accepted once it is known to be a member.
            let message = Message::AskMembers { version: known.version };
            return self.outputs.push_back(Output::Send { to: from, message });
        }

        // Any replica answers this question; the remaining messages are for the sequencer.
        if let Message::HowFar { question } = message {
            self.subscribers.subscribe(self.now, from, self.log.committed());
            return self.outputs.push_back(Output::Send {
                to: from,
                message: self.reached(question),
            });
        }
        let is_command = matches!(
            message,
            Message::Propose { .. } | Message::Facts(_) | Message::Closed { .. }
        );
        if self.sequencer.is_some() {
            self.with_sequencer(|sequencer, cx| sequencer.handle_message(cx, from, message));
        } else if is_command && self.log.primary_ballot().is_none() {
            // The hint may name a replica that has joined since the founding, which the sender may not know.
            if self.log.known_members().version > 0 {
                self.send_members(from);
            }
            let message = Message::NotPrimary { hint: self.primary() };
            self.outputs.push_back(Output::Send { to: from, message });
        }
    }

    /// Raises the group's feature level, and returns the index from which it holds. The caller must ensure that the
    /// record reaches no program that does not know `level`, which would execute the later entries differently. Logs
    /// nothing if the group is at that level or above.
    ///
    /// # Errors
    /// Unless this replica is a primary that takes commands. Nothing was logged then.
    pub fn raise_level(&mut self, now: Time, level: Level) -> Result<LogIndex, ChangeRefused> {
        self.see_time(now);
        if !self.is_ready() {
            return Err(match self.log.primary_ballot() {
                Some(_) => ChangeRefused::NotReady,
                None => ChangeRefused::NotPrimary { hint: self.primary() },
            });
        }
        if level <= self.order.level() {
            return Ok(self.order.applied());
        }
        self.log
            .append(Record::Level { level })
            .ok_or(ChangeRefused::NotPrimary { hint: None })
    }

    /// Asks the most advanced voter to take over at once, and declines new commands meanwhile. Returns that voter;
    /// `None` if this is not the primary or no voter can. Before stopping, call this and keep driving the core until
    /// [`Event::BecameFollower`], for at most the election timeout.
    pub fn hand_over(&mut self, now: Time) -> Option<ReplicaId> {
        self.see_time(now);
        self.log.hand_over(self.now)
    }

    /// Gives up leadership at once, for a replica whose state cannot be trusted.
    pub fn step_down(&mut self, now: Time) {
        self.see_time(now);
        self.log.step_down(self.now);
        self.follow_role();
    }

    /// Applies nothing from the committed entry `index` on, until that is skipped or a state transfer is installed. The
    /// replica still votes and follows, but does not lead. Call it right after [`Core::new`].
    pub fn halt_before(&mut self, index: LogIndex) {
        self.log.halt_before(index);
    }

    /// The last entry that has a part of a client's command and is not applied yet.
    #[must_use]
    pub fn last_unapplied_command(&self) -> Option<(Ballot, LogIndex)> {
        self.log
            .last_unapplied_command()
            .map(|position| (position.ballot, position.index))
    }

    /// The entry before which this replica is halted.
    #[must_use]
    pub fn halted(&self) -> Option<LogIndex> {
        self.log.halted()
    }

    /// Lets this halted voter campaign for a few election timeouts. If it wins, it logs a [`Record::Skip`] and raises
    /// the group to [`crate::levels::SKIP_LEVEL`].
    ///
    /// **Unsafe** if another replica has executed the entry: its effect is lost, even if it was acknowledged.
    ///
    /// # Errors
    /// If nothing was begun.
    pub fn skip_entry(&mut self, now: Time, index: LogIndex) -> Result<(), SkipRefused> {
        self.see_time(now);
        let requested = self.log.request_skip(self.now, index);
        self.follow_role();
        requested
    }

    /// True if the group skips the next entry. [`Core::apply_next`] must then be given a machine that changes nothing,
    /// contributes nothing, and refuses every command.
    #[must_use]
    pub fn is_next_skipped(&self) -> bool {
        self.log.is_skipped(self.order.applied().next())
    }

    /// An entry that this replica has executed and its group has skipped. The state is then not the group's.
    #[must_use]
    pub fn missed_skip(&self) -> Option<LogIndex> {
        self.log
            .skipped()
            .find(|index| *index <= self.order.applied() && !self.order.skipped().contains(index))
    }

    /// The record of the first entry that is not applied.
    #[must_use]
    pub fn next_record(&self) -> Option<&Record> {
        self.log.next_record()
    }

    /// Sets the nanoseconds to add to the driver's time in new records; see [`crate::node_clocks`]. It is zero at
    /// first. With `None` the only voter of a group does not begin to take commands.
    pub fn correct_clock(&mut self, now: Time, correction_ns: Option<i64>) {
        self.see_time(now);
        self.log.correct_clock(correction_ns);
        self.follow_role();
    }

    /// Replaces [`Config::regions`], as nodes are added.
    pub fn set_regions(&mut self, regions: Regions) {
        self.config.regions = regions;
    }

    /// Sets [`Config::stake`]. Call it right after [`Core::new`].
    pub fn set_stake(&mut self, stake: StakeOf) {
        self.config.stake = stake;
    }

    /// Sets [`Config::allows_overtaking`]. Call it right after [`Core::new`].
    pub fn allow_overtaking(&mut self) {
        self.config.allows_overtaking = true;
    }

    /// The configuration with which this replica was started.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The header to send before a copy of the current state; `None` before the first entry.
    #[must_use]
    pub fn transfer_header(&self) -> Option<TransferHeader> {
        let entry = self.log.entry(self.order.applied())?;
        Some(TransferHeader {
            ballot: self.log.promised(),
            entry,
        })
    }

    /// Reports the result of an [`Output::TransferState`]: the index that the receiver installed, or `None` if the
    /// transfer failed and may be requested again.
    pub fn handle_transfer_ended(&mut self, now: Time, to: ReplicaId, installed: Option<LogIndex>) {
        self.see_time(now);
        self.log.transfer_ended(self.now, to, installed);
    }

    /// Checks whether a state transfer at index `copy` could be installed. Call it before fetching the state, and again
    /// before installing it.
    ///
    /// # Errors
    /// If the local state is at least as new, or this replica is primary.
    pub fn check_transfer(&self, copy: LogIndex) -> Result<(), InstallRefused> {
        let applied = self.order.applied();
        if copy <= applied {
            return Err(InstallRefused::Stale { applied, copy });
        }
        if self.log.primary_ballot().is_some() {
            return Err(InstallRefused::Primary);
        }
        Ok(())
    }

    /// Switches to a transferred state that has already replaced the local state on disk; see [`crate::transfer`].
    /// Later log entries are kept if the log agrees with the state transfer.
    ///
    /// # Errors
    /// If the state transfer is refused. The core is then unchanged.
    pub fn install_transfer(&mut self, now: Time, order: OrderState) -> Result<(), InstallRefused> {
        self.see_time(now);
        self.check_transfer(order.applied())?;
        let copied = order.copied().filter(|copied| copied.entry.index == order.applied());
        let copied = Arc::clone(
            copied
                .filter(|_| order.group() == self.config.group)
                .ok_or(InstallRefused::Unfit)?,
        );
        let installed = self.log.install(self.now, &copied, order.membership());
        installed.map_err(|_| InstallRefused::Unfit)?;
        self.order = order;
        self.follow_role();
        Ok(())
    }

    /// The group's members by this replica's log, committed or not.
    #[must_use]
    pub fn membership(&self) -> &Membership {
        self.log.membership()
    }

    /// True if other replicas have reported that this one was removed from the group.
    #[must_use]
    pub fn is_expelled(&self) -> bool {
        self.log.is_expelled()
    }

    /// Submits a client's command. The reply comes from [`Core::apply_next`], as an [`Output::Reply`] or as an
    /// [`Output::Declined`].
    pub fn handle_submit(&mut self, now: Time, command: Arc<Command>) {
        self.submit(now, command, Proof::Wanted);
    }

    /// As [`Core::handle_submit`], but declines the command if other groups do not confirm its clock.
    pub fn handle_untrusted_submit(&mut self, now: Time, command: Arc<Command>) {
        self.submit(now, command, Proof::Required);
    }

    fn submit(&mut self, now: Time, command: Arc<Command>, proof: Proof) {
        self.see_time(now);
        let id = command.id;
        if let Some(next) = self.log.handing_over(self.now) {
            let reason = Decline::NotPrimary { hint: Some(next) };
            return self.outputs.push_back(Output::Declined { id, reason });
        }
        if !self.with_sequencer(|sequencer, cx| sequencer.handle_submit(cx, command, proof)) {
            let reason = self.not_ready();
            self.outputs.push_back(Output::Declined { id, reason });
        }
    }

    /// Withdraws a command whose client has stopped waiting. If it is held and not logged, it is dropped without an
    /// answer, and makes room. It may be submitted again.
    pub fn handle_withdraw(&mut self, now: Time, id: CommandId) {
        self.see_time(now);
        self.with_sequencer(|sequencer, cx| sequencer.handle_withdraw(cx, id));
    }

    /// Opens or closes a session. [`crate::Change::SessionOpened`] or [`crate::Change::SessionsClosed`] reports
    /// completion.
    pub fn handle_session(&mut self, now: Time, change: SessionChange) {
        self.handle_owned_session(now, change, None);
    }

    /// As [`Core::handle_session`]. An `owner` is logged with the opening, and needs level 5.
    pub fn handle_owned_session(&mut self, now: Time, change: SessionChange, owner: Option<bytes::Bytes>) {
        self.see_time(now);
        if !self.with_sequencer(|sequencer, cx| sequencer.handle_session(cx, change, owner)) {
            let (SessionChange::Open(session) | SessionChange::Close(session)) = change;
            let reason = self.not_ready();
            self.outputs.push_back(Output::SessionDeclined { session, reason });
        }
    }

    /// Reports that the writes of all `Persist` outputs up to this token are durable.
    pub fn handle_persisted(&mut self, now: Time, token: u64) {
        self.see_time(now);
        self.log.handle_persisted(self.now, token);
        self.follow_role();
    }

    /// Passes in the entries that [`Output::ReadLog`] asked for.
    pub fn handle_log_read(&mut self, now: Time, entries: Vec<Entry>) {
        self.see_time(now);
        self.log.handle_log_read(self.now, entries);
    }

    /// The time that [`Core::poll_timeout`] named has come. Harmless when early.
    pub fn handle_timeout(&mut self, now: Time) {
        self.see_time(now);
        self.log.handle_timeout(self.now);
        self.follow_role();
        self.with_sequencer(|sequencer, cx| sequencer.handle_timeout(cx));
    }

    /// Moves the replicated time of an idle group by a log record. For a driver that needs deadlines in replicated
    /// state. Does nothing on a replica that does not take commands.
    pub fn handle_tick(&mut self, now: Time) {
        self.see_time(now);
        self.with_sequencer(|sequencer, cx| sequencer.handle_tick(cx));
    }

    /// A read on this replica waits for entries that have not arrived. A learner then asks to get them without delay.
    pub fn handle_waiting_reader(&mut self, now: Time) {
        self.see_time(now);
        self.log.report_waiting_reader();
    }

    /// Repeats the messages that a forced membership needs, in this group or another. Call it about once a second.
    pub fn handle_housekeeping(&mut self, now: Time) {
        self.see_time(now);
        // Other groups may know only members that are gone, and nothing acknowledges a broadcast.
        if self.is_ready() && self.log.committed_membership().follows_force() && self.now >= self.announce_force_at {
            self.announce_force_at = self.now.after_ms(ANNOUNCE_FORCE_PAUSE_MS);
            self.broadcast_members();
        }
        self.with_sequencer(|sequencer, cx| sequencer.report_dependencies(cx));
    }

    /// Logs an instruction for [`crate::Machine::instruct`], which needs level 5. Does nothing on a replica that does
    /// not take commands.
    pub fn handle_instruction(&mut self, now: Time, instruction: bytes::Bytes) {
        self.see_time(now);
        if self.is_ready() {
            self.log.append(Record::Instruction { instruction });
        }
    }

    /// Logs a [`Record::Beat`], which begins a new moment of the history and needs level 5. Does nothing if this
    /// replica takes no commands or knows too few clocks.
    pub fn handle_beat(&mut self, now: Time) {
        self.see_time(now);
        if let Some(time) = self.log.trusted_time(self.now).filter(|_| self.is_ready()) {
            self.log.append(Record::Beat { time_ns: time.0 });
        }
    }

    /// By how many nanoseconds the applied timestamps are ahead of the time for new records.
    #[must_use]
    pub fn timestamp_lead_ns(&self, now: Time) -> u64 {
        self.log
            .trusted_time(now)
            .map_or(0, |time| self.order().clock().0.saturating_sub(time.0))
    }

    /// The driver's next action.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs
            .pop_front()
            .or_else(|| self.log.poll_output())
            .or_else(|| self.report_progress())
    }

    /// Sends the commit index to the subscribers, if a report is due.
    fn report_progress(&mut self) -> Option<Output> {
        let due = self
            .subscribers
            .take_due(self.now, self.log.committed(), self.sequencer.is_some());
        for to in due {
            self.outputs.push_back(Output::Send {
                to,
                message: self.reached(UNASKED),
            });
        }
        self.outputs.pop_front()
    }

    /// A report of how far this replica's log has got, in answer to the `HowFar` with the number `question`.
    fn reached(&self, question: u64) -> Message {
        Message::Reached {
            question,
            committed: self.log.committed(),
            last: self.log.durable(),
            version: self.log.membership().version,
            incarnation: self.config.incarnation,
        }
    }

    /// When to call [`Core::handle_timeout`].
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Time> {
        let sequencer = self.sequencer.as_ref().and_then(Sequencer::poll_timeout);
        let progress = self.subscribers.due(self.log.committed(), self.sequencer.is_some());
        sequencer
            .into_iter()
            .chain(progress)
            .chain([self.log.poll_timeout()])
            .min()
    }

    /// The inputs that would cause no progress on their own. An idle driver may delay them until another input arrives
    /// or [`Core::poll_timeout`] is due. Valid until the next input.
    #[must_use]
    pub fn unhurried(&self) -> DeferrableInputs {
        // An acknowledgement that no commit needs may still release a fact that waits for a second region.
        match self.sequencer.as_ref().is_some_and(Sequencer::withholds_facts) {
            true => DeferrableInputs::default(),
            false => self.log.unhurried(),
        }
    }

    /// True if [`Core::apply_next`] would apply something.
    #[must_use]
    pub fn can_apply(&self) -> bool {
        self.log.can_apply()
    }

    /// Applies the next committed entry to the state, if there is one.
    pub fn apply_next(&mut self, now: Time, machine: &mut dyn Machine) -> Option<Applied> {
        self.see_time(now);
        let (index, record) = self.log.next_committed()?;
        if self.log.is_skipped(index) {
            self.order.note_skipped(index);
        }
        let applied = self.order.apply(index, &record, machine);

        // Only the machine knows whether a command needs contributions, and the sequencer has no access to it.
        if let Change::Locked(command) = &applied.change
            && !machine.needs_contributions(command)
        {
            self.with_sequencer(|sequencer, _| sequencer.needs_order_alone(command.id));
        }
        self.with_sequencer(|sequencer, cx| sequencer.handle_applied(cx, &applied));

        // A replica far from its primary may pass the contribution on within its region; see `sequencer/spread.rs`.
        if let (Change::Committed(id), None) = (&applied.change, &self.sequencer) {
            self.outputs
                .extend(relay(&self.config, &self.directory, &self.order, *id));
        }
        if matches!(applied.change, Change::Members(_)) && self.sequencer.is_some() {
            self.broadcast_members();
        }
        self.follow_role();
        Some(applied)
    }

    /// Advances the core's time, which never goes back.
    fn see_time(&mut self, now: Time) {
        self.now = self.now.max(now);
        self.log.see_time(self.now);
    }

    /// Runs `act` on the sequencer. False if there is none.
    fn with_sequencer(&mut self, act: impl FnOnce(&mut Sequencer, &mut CallContext<'_>)) -> bool {
        let Some(sequencer) = &mut self.sequencer else {
            return false;
        };
        let mut cx = CallContext {
            now: self.now,
            log: &mut self.log,
            order: &self.order,
            config: &self.config,
            directory: &self.directory,
            outputs: &mut self.outputs,
        };
        act(sequencer, &mut cx);
        true
    }

    /// Creates or drops the sequencer to match the role in the log. Must follow every call that may change the role.
    fn follow_role(&mut self) {
        match self.log.primary_ballot() {
            Some((ballot, start)) => {
                // The sequencer is rebuilt from the applied state, which must include all entries of earlier ballots.
                // Its timestamps need a time that a quorum's clocks confirm.
                let may_begin = self.sequencer.is_none() && self.order.applied() >= start;
                if may_begin && self.log.trusted_time(self.now).is_some() {
                    let mut cx = CallContext {
                        now: self.now,
                        log: &mut self.log,
                        order: &self.order,
                        config: &self.config,
                        directory: &self.directory,
                        outputs: &mut self.outputs,
                    };
                    let sequencer = Sequencer::new(&self.config, &self.directory, &mut cx);
                    self.sequencer = Some(sequencer);
                    #[cfg(feature = "explore")]
                    self.sequencer
                        .iter_mut()
                        .for_each(|sequencer| sequencer.plant(self.planted));
                    self.outputs.push_back(Output::Event(Event::BecameReady { ballot }));
                    self.broadcast_members();
                }
            }
            None => {
                if let Some(sequencer) = self.sequencer.take() {
                    sequencer.abandon(self.log.primary(self.now), &mut self.outputs);
                }
            }
        }
    }

    /// The reason for declining a request while there is no sequencer.
    fn not_ready(&self) -> Decline {
        match self.log.primary_ballot() {
            Some(_) => Decline::NotReady,
            None => Decline::NotPrimary { hint: self.primary() },
        }
    }

    /// The replicated state.
    #[must_use]
    pub fn order(&self) -> &OrderState {
        &self.order
    }

    /// The replicated state, to drain its changed rows.
    pub fn order_mut(&mut self) -> &mut OrderState {
        &mut self.order
    }

    /// This replica's current role and progress.
    #[must_use]
    pub fn status(&self) -> Status {
        let role = match (self.log.primary_ballot(), &self.sequencer) {
            (Some(_), Some(_)) => RoleName::Primary,
            (Some(_), None) => RoleName::Recovering,
            (None, _) if self.log.is_candidate() => RoleName::Candidate,
            (None, _) => RoleName::Follower,
        };
        let sequencer = self.sequencer.as_ref();
        Status {
            group: self.config.group,
            replica: self.config.replica,
            incarnation: self.config.incarnation,
            membership: Membership::clone(self.log.membership()),
            is_expelled: self.log.is_expelled(),
            role,
            primary: self.primary(),
            promised: self.log.promised(),
            last: self.log.last().index,
            last_ballot: self.log.last().ballot,
            durable: self.log.durable(),
            committed: self.log.committed(),
            applied: self.order.applied(),
            in_flight: sequencer.map_or(0, Sequencer::in_flight),
            followers: self.log.followers(),
            too_far_behind: self.log.too_far_behind(),
            silent_groups: sequencer.map_or_else(Vec::new, |sequencer| sequencer.silent_groups(self.now)),
        }
    }

    /// Unfinished multi-group commands, the oldest first, with what each waits for. Empty on followers.
    #[must_use]
    pub fn unfinished(&self) -> Vec<Unfinished> {
        self.sequencer
            .as_ref()
            .map_or_else(Vec::new, |sequencer| sequencer.unfinished(&self.order))
    }

    /// Single-group commands that wait for a conflicting command, the oldest first. Empty on followers.
    #[must_use]
    pub fn held(&self) -> Vec<Unfinished> {
        self.sequencer.as_ref().map_or_else(Vec::new, Sequencer::held)
    }

    /// The primary, if this replica is sure of it.
    #[must_use]
    pub fn primary(&self) -> Option<ReplicaId> {
        self.log.primary(self.now)
    }

    /// True if this replica is primary and takes commands.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.sequencer.is_some()
    }

    /// As far as the core is concerned, the log may be dropped below this index: those entries are on every member's
    /// disk, or the log is larger than [`crate::Limits::log_bytes_max`] or [`crate::Limits::log_entries_max`] allow.
    #[must_use]
    pub fn truncatable_below(&self) -> LogIndex {
        self.log.truncatable_below()
    }

    /// Like [`Core::truncatable_below`], for a disk that is short of space: keeps nothing for absent members, which
    /// will get a state transfer.
    #[must_use]
    pub fn truncatable_without_absent(&self) -> LogIndex {
        self.log.truncatable_without_absent()
    }

    /// Restores the newest [`crate::Writes::committed`] found on disk; call it first after start. Entries up to it can
    /// be applied at once.
    pub fn restore_committed(&mut self, committed: LogIndex) {
        self.log.restore_committed(committed);
    }

    /// Requests a rewrite of the promise and all retained entries ([`crate::Writes::rewrite`]), so that a segmented log
    /// can free an old file that holds only the tail of an idle group. Call it after [`Core::truncate_below`]. Returns
    /// false and does nothing if that exceeds `bytes_max` or is not possible now.
    pub fn rewrite_kept(&mut self, bytes_max: usize) -> bool {
        self.log.rewrite_kept(bytes_max)
    }

    /// The driver has dropped the entries below this index from the disk, or will.
    pub fn truncate_below(&mut self, index: LogIndex) {
        self.log.truncate_below(index);
    }
}
