//! One replica: the shipped [`ReplicaCore`] on an in-memory store, with all I/O returned as [`Action`]s. Like a node's
//! driver, it writes batches, publishes the readers' view and tracks unflushed rows.
//!
//! The *world* is the simulator's event loop, which carries out the actions. The *ledger* is the checkers' record of
//! the run. A replica whose state differs from its group's is *quarantined*, and serves no more reads.

use std::collections::BTreeMap;

use ::replica::{ClientMessage, Leases, LogEvent, Output, PendingRead, ReplicaConfig, ReplicaCore};
use bytes::Bytes;
use metadata::rows::genesis::{Genesis, genesis};
use metadata::rows::keys;
use metadata::rows::store::stored_digest;
use metadata::wire::codec;
use metadata::wire::protocol::{Holding, Position, Reply, Request, ToClient};
use metadata::wire::types::TimeNs;
use metadata::{Namespace, Overlay, WriteSet};
use multicast::command::{Command, Key};
use multicast::core::{Core, Durable, SessionChange};
use multicast::ids::{CommandId, GroupId, Incarnation, LogIndex, ReplicaId, SessionId};
use multicast::{Config, Contributions, Event, Message, OrderState, Record, Time, Writes};

use crate::checks::ledger::Ledger;
use crate::checks::quorum::QuorumCursor;
use crate::disk::Disk;
use crate::executor::RecordingApplier;
use crate::options::Options;
use crate::planted::Bug;
use crate::row_store::RowStore;
use crate::view::{Link, View, client_action};

/// Entries applied in one write of the store.
const APPLY_BATCH_MAX: usize = 64;

/// Runs are short: their replicas compare states often.
const DIGEST_INTERVAL: u64 = 8;
/// The volume's inline limit: so low that the workload exceeds it.
pub(crate) const INLINE_BYTES_MAX: u32 = 64;

/// The return address of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    /// The client.
    pub link: Link,
    /// Its request.
    pub request: u64,
}

/// An effect for the world to carry out, in order.
#[derive(Debug)]
pub enum Action {
    /// Write to the log; acknowledge the token once it is durable.
    Persist(u64, Writes),
    /// Send to another replica.
    Send((GroupId, ReplicaId), Message),
    /// Send to a client, if that connection is still open.
    ClientMessage(usize, u64, ToClient),
    /// End this connection.
    CutOff(Link),
    /// Read the log back.
    ReadLog(LogIndex, usize),
    /// Send a copy of the state to this replica, if it still has this incarnation.
    SendCopy(ReplicaId, Incarnation),
    /// End the process: its disk is corrupted.
    Damaged(String),
    /// This replica needs the entry at this index, which was trimmed from the log.
    BeyondHelp(ReplicaId, LogIndex),
    /// The group has detected that this replica's state diverged.
    Quarantined(String),
    /// Worth a line in the trace.
    LogEvent(String),
    /// An invariant was violated.
    Violation(String),
}

/// The state that survives a crash, apart from the log.
#[derive(Clone, Debug, Default)]
pub struct DurableState {
    /// The namespace's rows.
    pub store: RowStore,
    /// The ordering state's rows.
    pub order: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The reason, if the replica is quarantined.
    quarantine: Option<String>,
}

/// Why a replica does not start.
#[derive(Debug)]
pub enum StartError {
    /// The replica detected corruption on its disk.
    Damaged(String),
    /// The disk is intact but its contents are invalid: a violation.
    Inconsistent(String),
}

/// One replica of one group.
pub struct Replica {
    /// Its core's configuration.
    pub config: Config,
    lease_ms: u64,
    parked_ms: u64,
    /// The index at which the state is made to diverge.
    pub diverges_at: Option<LogIndex>,
    /// The state on disk.
    pub saved: DurableState,
    /// The state in memory; `None` while the node is down.
    pub live: Option<VolatileState>,
    /// The planted bug.
    pub bug: Option<Bug>,
}

/// The state that a crash loses.
pub struct VolatileState {
    /// The shipped state machine.
    pub core: ReplicaCore<Ticket>,
    /// The namespace's rows as of the last applied entry.
    pub store: RowStore,
    /// The changes to `store` that are not on disk.
    pub unflushed: WriteSet,
    /// Rows of the ordering state that are not on disk.
    pub unflushed_order: WriteSet,
    /// The applied index of the durable state.
    pub flushed: LogIndex,
    /// The replica is not a member, and so serves no reads.
    pub is_outsider: bool,
    /// A copy of its state is on its way.
    pub is_sending: bool,
    /// The progress of the quorum checker.
    pub checked: QuorumCursor,
    /// The state published to readers.
    pub view: View,
    leases: Leases,
    /// The planted bug: updates that are answered when they are logged.
    early: BTreeMap<CommandId, Ticket>,
    /// The planted bug: invalidations withheld, by connection.
    late: BTreeMap<u64, Vec<Key>>,
    /// A turn is scheduled.
    pub woken: bool,
    /// When the timer that is set goes off.
    pub timer: Option<u64>,
    /// Actions that the world has yet to carry out.
    pub actions: Vec<Action>,
}

impl DurableState {
    /// Replaces the state atomically.
    pub fn place(&mut self, store: RowStore, order: BTreeMap<Vec<u8>, Vec<u8>>) {
        *self = DurableState {
            store,
            order,
            quarantine: None,
        };
    }
}

impl Replica {
    /// A replica that has never run.
    #[must_use]
    pub fn new(config: Config, options: &Options, bug: Option<Bug>) -> Replica {
        let (lease_ms, parked_ms) = (options.session_lease_ms, options.parked_read_ms);
        let rot = options
            .faults
            .rot
            .filter(|&(group, id, _)| (group, id) == (config.group, config.replica));
        let diverges_at = rot.map(|(_, _, at)| at);
        Replica {
            config,
            lease_ms,
            parked_ms,
            diverges_at,
            saved: DurableState::default(),
            live: None,
            bug,
        }
    }

    /// True if the group has detected that the state diverged.
    #[must_use]
    pub fn is_quarantined(&self) -> bool {
        self.saved.quarantine.is_some()
    }

    /// True if the injected divergence has happened.
    #[must_use]
    pub fn has_diverged(&self) -> bool {
        let applied = self.live.as_ref().map(|live| live.ordering().order().applied());
        self.diverges_at
            .is_some_and(|at| applied.is_some_and(|applied| applied >= at))
    }

    /// True if nothing is wrong with its state, nor will be.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        !self.is_quarantined() && self.diverges_at.is_none() && !self.saved.store.is_bad()
    }

    /// Corrupts the row that the random number `place` selects on disk, and returns its key. Reads of the row then fail
    /// or, if `is_served`, return the altered bytes. The running replica is not affected if it has an unflushed
    /// version.
    pub fn flip_row(&mut self, place: u64, is_served: bool) -> Option<Vec<u8>> {
        let key = self.saved.store.key_at(place)?;
        self.saved.store.flip(&key, is_served);
        if let Some(live) = self.live.as_mut().filter(|live| !live.unflushed.contains_key(&key)) {
            live.store.flip(&key, is_served);
        }
        Some(key)
    }

    fn group(&self) -> GroupId {
        self.config.group
    }

    /// The replica on a copy of its disk.
    #[must_use]
    pub fn stopped_copy(&self) -> Replica {
        Replica {
            config: self.config.clone(),
            saved: self.saved.clone(),
            live: None,
            ..*self
        }
    }

    /// Replaces the disk with an empty one.
    pub fn wipe(&mut self, incarnation: Incarnation) {
        self.live = None;
        self.saved = DurableState::default();
        self.diverges_at = None;
        self.config.incarnation = incarnation;
    }

    /// Starts from what is on disk.
    ///
    /// # Errors
    /// If what is there is damaged, or makes no sense.
    pub fn start(&mut self, now: Time, disk: &Disk) -> Result<(), StartError> {
        let group = self.group();
        let senseless = |error: &dyn std::fmt::Display| StartError::Inconsistent(error.to_string());
        let mut store = self.saved.store.clone();
        if store.rows.rows().next().is_none() {
            // The founding is durable before anything is logged.
            let first = first_rows(&store, group).map_err(|error| senseless(&error))?;
            store.apply(first);
            self.saved.store = store.clone();
        }
        if let Err(error) = metadata::rows::volume(&store) {
            let damaged = store.is_bad().then(|| StartError::Damaged(error.to_string()));
            return Err(damaged.unwrap_or_else(|| senseless(&error)));
        }
        // Planted bugs drop the ordering state's rows of prepared commands (`p`) or of saved replies (`r`).
        let lost = |key: &[u8]| match self.bug {
            Some(Bug::LosePrepared) => key.first() == Some(&b'p'),
            Some(Bug::LoseReplies) => key.first() == Some(&b'r'),
            _ => false,
        };
        let rows = self.saved.order.iter().filter(|(key, _)| !lost(key));
        let rows: Vec<(Vec<u8>, Vec<u8>)> = rows.map(|(key, value)| (key.clone(), value.clone())).collect();
        let order = if rows.is_empty() {
            Ok(OrderState::new(group))
        } else {
            OrderState::load(group, rows)
        };
        let order = order.map_err(|error| senseless(&error))?;
        let image = disk.image(group);
        let first = image
            .entries
            .first_key_value()
            .map_or(LogIndex::ZERO, |(&index, _)| index);
        let entries = image
            .entries
            .range(order.applied()..)
            .map(|(_, entry)| entry.clone())
            .collect();
        let durable = Durable {
            promised: image.promised,
            first,
            entries,
        };
        self.config.seed = self.config.seed.wrapping_add(1);
        let mut view = View::new(group, &order, self.bug);
        let flushed = order.applied();
        let is_outsider = !is_member(&self.config, &order);
        view.header.is_quarantined = is_outsider;
        let core = Core::new(now, self.config.clone(), durable, order);
        let mut core = core.map_err(|error| senseless(&error))?;
        core.restore_committed(image.committed);
        let config = ReplicaConfig {
            group,
            session_lease_ms: self.lease_ms,
            batch_entries_max: APPLY_BATCH_MAX,
            digest_interval: DIGEST_INTERVAL,
        };
        let mut core = ReplicaCore::new(config, core);
        if let Some(why) = &self.saved.quarantine {
            core.restore_quarantine(why.clone());
            view.header.is_quarantined = true;
        }
        self.live = Some(VolatileState {
            core,
            store,
            unflushed: WriteSet::new(),
            unflushed_order: WriteSet::new(),
            flushed,
            is_outsider,
            is_sending: false,
            checked: QuorumCursor::default(),
            view,
            leases: Leases::default(),
            early: BTreeMap::new(),
            late: BTreeMap::new(),
            woken: false,
            timer: None,
            actions: Vec::new(),
        });
        Ok(())
    }

    /// Drops the volatile state.
    pub fn crash(&mut self) {
        self.live = None;
    }

    /// The store makes what was applied durable.
    pub fn flush_store(&mut self) {
        let Some(live) = &mut self.live else { return };
        self.saved.store.apply(std::mem::take(&mut live.unflushed));
        for (key, value) in std::mem::take(&mut live.unflushed_order) {
            match value {
                Some(value) => self.saved.order.insert(key, value),
                None => self.saved.order.remove(&key),
            };
        }
        live.flushed = live.core.ordering().order().applied();
    }

    /// A client's request to this group.
    pub fn handle_request(&mut self, time: Time, ticket: Ticket, request: Request) {
        let (bug, parked_ms) = (self.bug, self.parked_ms);
        let Some(live) = &mut self.live else { return };
        match request {
            Request::OpenSession { session, .. } => {
                live.leases.note(session, time);
                live.core.handle_session(time, SessionChange::Open(session), ticket);
            }
            Request::CloseSession { session, .. } => {
                live.core.handle_session(time, SessionChange::Close(session), ticket);
            }
            Request::Subscribe { session, .. } => live.view.subscribe(session, ticket, &mut live.actions),
            Request::Update { command, .. } => {
                live.leases.note(command.id.session, time);
                if bug == Some(Bug::ReplyBeforeCommit) {
                    live.early.insert(command.id, ticket);
                }
                live.core
                    .handle_update(time, std::sync::Arc::new(strip(command, bug)), ticket);
            }
            Request::Read {
                session,
                clock,
                linearizable,
                op,
                group,
            } => {
                let (index, effects) = (clock.index(group), clock.effects(group));
                let deadline = time.after_ms(parked_ms);
                let read = PendingRead {
                    ticket,
                    session,
                    index,
                    effects,
                    op,
                    deadline,
                };
                if linearizable {
                    live.core.handle_linearize(read);
                } else {
                    if live.view.header.applied < index {
                        live.core.handle_waiting_reader(time);
                    }
                    live.view.serve(&live.store, read, &mut live.actions);
                }
            }
            Request::KeepAlive { .. }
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
            | Request::MakeRoom { .. } => {}
        }
    }

    /// Notes that a session lives.
    pub fn keep_alive(&mut self, session: SessionId, time: Time) {
        if let Some(live) = &mut self.live {
            live.leases.note(session, time);
        }
    }

    /// Notes which files a session has open.
    pub fn note_holding(&mut self, holding: Holding, time: Time) {
        if let Some(live) = &mut self.live {
            live.leases.note_holding(time, holding);
        }
    }

    /// A step of what remains to be done: outputs, else one batch of committed entries. `None` if nothing was left.
    pub fn step(&mut self, time: Time, disk: &Disk, ledger: &mut Ledger) -> Option<Vec<Action>> {
        let (bug, group, has_diverged) = (self.bug, self.group(), self.has_diverged());
        let is_last = self.config.voters().iter().max() == Some(&self.config.replica);
        // The planted bug `Diverge` affects the voter with the highest id, if the others can outvote it.
        let odd = bug == Some(Bug::Diverge) && self.config.voters().len() > 2 && is_last;
        let diverges_at = self.diverges_at.filter(|_| !has_diverged);
        let live = self.live.as_mut()?;
        if let Err(error) = live.core.handle_turn(time, &live.store) {
            live.fail(format!("cannot read the state of {group}: {error}"));
        }
        if let Some(why) = live.do_outputs(group, time, bug) {
            // A quarantine is right only after an injected divergence, or if a forced group has abandoned entries of
            // this replica.
            if has_diverged
                || ledger
                    .forks
                    .get(&group)
                    .is_some_and(|fork| fork.abandons_any(disk, group))
            {
                live.view.close(&mut live.actions);
                live.actions.push(Action::Quarantined(why.clone()));
                self.saved.quarantine = Some(why);
            } else {
                // No healthy replica differs.
                live.actions
                    .push(Action::Violation(format!("{group}: quarantined: {why}")));
            }
        }
        let mut applier = RecordingApplier {
            group,
            disk,
            ledger,
            bug,
            odd,
            has_diverged,
        };
        let applied = live.actions.is_empty() && live.apply(time, &mut applier, diverges_at);
        live.update_membership(&self.config);
        let actions = std::mem::take(&mut live.actions);
        (applied || !actions.is_empty()).then_some(actions)
    }

    /// Expires old requests and silent sessions; returns the index below which to trim the log.
    pub fn housekeep(&mut self, time: Time, disk: &Disk) -> Option<LogIndex> {
        let (bug, group) = (self.bug, self.group());
        let live = self.live.as_mut()?;
        live.core.handle_housekeeping(time, &live.leases);
        live.view.serve_parked(time, &live.store, &mut live.actions);
        // `false`: space is not scarce, so the log also keeps the entries that absent voters need.
        let keep = match bug {
            Some(Bug::TrimTooEarly) => live.flushed,
            Some(Bug::TrimUnflushed) => live.core.log_needed_from(live.ordering().order().applied(), false),
            _ => live.core.log_needed_from(live.flushed, false),
        };
        disk.has(group, keep).then(|| {
            live.core.handle_trimmed(keep);
            keep
        })
    }
}

/// True if the replica is a member as of this state. A non-member may be empty or stale, and must not be read.
fn is_member(config: &Config, order: &OrderState) -> bool {
    match order.membership() {
        Some(members) => members.has(config.replica, config.incarnation),
        None => config.incarnation == Incarnation::GENESIS && config.voters().contains(&config.replica),
    }
}

/// The first rows of a group: the same on all its replicas.
fn first_rows(store: &RowStore, group: GroupId) -> Result<WriteSet, metadata::Error> {
    let mut overlay = Overlay::new(store)?;
    let start = Genesis {
        inline_bytes_max: INLINE_BYTES_MAX,
        uid: 0,
        gid: 0,
        mode: 0o755,
        time: TimeNs(1),
        is_encrypted: false,
    };
    genesis(&mut overlay, group, &start)?;
    Ok(overlay.into_writes())
}

/// Applies the planted bugs that drop keys from footprints.
fn strip(mut command: Command, bug: Option<Bug>) -> Command {
    for destination in &mut command.destinations {
        match bug {
            Some(Bug::IgnoreReadKeys) => destination.footprint.retain(|(_, mode)| mode.changes()),
            Some(Bug::IgnoreConflicts) => destination.footprint.clear(),
            _ => {}
        }
    }
    command
}

impl VolatileState {
    /// The ordering core.
    #[must_use]
    pub fn ordering(&self) -> &Core {
        self.core.ordering()
    }

    /// Opens or closes the view if the replica has been added or removed.
    pub fn update_membership(&mut self, config: &Config) {
        let core = self.core.ordering();
        let is_outsider = !is_member(config, core.order()) || core.is_expelled();
        if is_outsider == std::mem::replace(&mut self.is_outsider, is_outsider) || self.core.quarantine().is_some() {
            return;
        }
        if is_outsider {
            self.view.close(&mut self.actions);
        } else {
            self.view.header.is_quarantined = false;
        }
        self.actions
            .push(Action::LogEvent(format!("is a member: {}", !is_outsider)));
    }

    /// Handles the core's outputs; returns the reason if one is a quarantine.
    fn do_outputs(&mut self, group: GroupId, time: Time, bug: Option<Bug>) -> Option<String> {
        let mut quarantine = None;
        while let Some(output) = self.core.poll_output(time) {
            match output {
                Output::Persist { token, writes } => {
                    if bug == Some(Bug::ReplyBeforeCommit) {
                        self.reply_early(group, &writes);
                    }
                    self.actions.push(Action::Persist(token, writes));
                }
                Output::Send { to, message } => self.actions.push(Action::Send(to, message)),
                Output::ReadLog { from, bytes_max } => self.actions.push(Action::ReadLog(from, bytes_max)),
                Output::TransferState { to, incarnation } => self.actions.push(Action::SendCopy(to, incarnation)),
                Output::Serve(read) => self.view.serve(&self.store, read, &mut self.actions),
                Output::Primary(primary) => self.view.header.primary = primary,
                Output::Progress => {
                    self.core
                        .tell_progress(&mut self.view.header, &mut self.view.subscriptions);
                    self.tell(bug);
                    self.view.serve_parked(time, &self.store, &mut self.actions);
                }
                Output::Quarantine(why) => quarantine = Some(why),
                Output::LogEvent(note) => self.note(group, &note),
            }
        }
        self.tell(bug);
        quarantine
    }

    /// The state cannot be read: the process ends.
    fn fail(&mut self, why: String) {
        self.actions.push(if self.store.is_bad() {
            Action::Damaged(why)
        } else {
            Action::Violation(why)
        });
    }

    fn note(&mut self, group: GroupId, note: &LogEvent) {
        match note {
            // Honest replicas may be late, never wrong.
            LogEvent::Ordering(Event::IgnoredMessage { from, reason }) => {
                self.actions.push(Action::Violation(format!(
                    "{group} ignored a message from {from:?}: {reason}"
                )));
            }
            LogEvent::Ordering(Event::FollowerNeedsTransfer { replica, from }) => {
                self.actions.push(Action::BeyondHelp(*replica, *from));
            }
            LogEvent::Ordering(
                Event::BecamePrimary { .. }
                | Event::BecameReady { .. }
                | Event::BecameFollower { .. }
                | Event::Contradicted { .. }
                | Event::PeerMembers { .. }
                | Event::UnknownGroup { .. }
                | Event::DiskReplaced { .. }
                | Event::FarMembersSilent
                | Event::Expelled { .. },
            )
            | LogEvent::SessionExpired(_) => {}
        }
        self.actions.push(Action::LogEvent(format!("{note:?}")));
    }

    /// Applies one batch of committed entries and publishes the result; false if there was none, or it failed.
    fn apply(&mut self, time: Time, applier: &mut RecordingApplier<'_>, diverges_at: Option<LogIndex>) -> bool {
        let group = applier.group;
        let mut step = match self.core.execute(time, &self.store, applier) {
            Ok(Some(step)) => step,
            Ok(None) => return false,
            Err(error) => {
                self.fail(format!("the namespace of {group} failed: {error}"));
                return false;
            }
        };
        let mut writes = std::mem::take(&mut step.writes);
        // The injected divergence alters only the stored digest, so that reads stay correct.
        if diverges_at.is_some_and(|at| step.applied >= at) {
            let digest = match writes.get(&keys::digest()) {
                Some(Some(row)) => row.iter().fold(0, |digest, byte| digest << 8 | u128::from(*byte)),
                _ => stored_digest(&self.store).unwrap_or_default(),
            };
            writes.insert(keys::digest(), Some(digest.wrapping_add(1).to_be_bytes().to_vec()));
        }
        self.unflushed.extend(writes.clone());
        self.store.apply(writes);
        self.unflushed_order.extend(std::mem::take(&mut step.order_rows));
        self.core
            .publish(step, &mut self.view.header, &mut self.view.subscriptions);
        self.tell(applier.bug);
        self.view.serve_parked(time, &self.store, &mut self.actions);
        true
    }

    /// Turns the core's messages to clients into actions.
    fn tell(&mut self, bug: Option<Bug>) {
        while let Some(mut told) = self.core.poll_client_message() {
            if let (Some(Bug::InvalidateLate), ClientMessage::Event(link, event)) = (bug, &mut told) {
                std::mem::swap(self.late.entry(link.connection).or_default(), &mut event.invalidated);
            }
            self.actions.push(client_action(told));
        }
    }

    /// The planted bug: what is logged is executed on the side and answered.
    fn reply_early(&mut self, group: GroupId, writes: &Writes) {
        for entry in &writes.append {
            let Ok(Record::Single { command, timestamp }) = Record::decode(&entry.record) else {
                continue;
            };
            let Some(ticket) = self.early.remove(&command.id) else {
                continue;
            };
            let Ok(mut overlay) = Overlay::new(&self.store) else {
                continue;
            };
            let Ok(mut namespace) = Namespace::open(group, &mut overlay) else {
                continue;
            };
            let now = TimeNs(i64::try_from(timestamp.0).unwrap_or(i64::MAX));
            let outcome: Bytes = namespace.execute(now, &command, &Contributions::new());
            if let Ok(outcome) = codec::decode_outcome(&outcome) {
                let dependencies = self.core.ordering().order().depends_on().clone();
                let position = Position {
                    index: entry.index,
                    dependencies,
                    settled: LogIndex::ZERO,
                };
                let body = Reply::Updated {
                    outcome,
                    position,
                    is_noted: false,
                    elsewhere: Vec::new(),
                };
                self.actions.push(tell(ticket, body));
            }
        }
    }
}

/// A reply to a client.
pub fn tell(ticket: Ticket, body: Reply) -> Action {
    let Link { client, connection } = ticket.link;
    Action::ClientMessage(
        client,
        connection,
        ToClient::Reply {
            request: ticket.request,
            body,
        },
    )
}
