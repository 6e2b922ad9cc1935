//! One request over all its attempts: which node is asked, and what follows from a refusal or from silence.
//!
//! The driver repeats, until the call is answered or its deadline has passed:
//!
//! 1. [`Call::poll`] names the next [`Step`].
//! 2. The driver sends [`Call::request`] to that node.
//! 3. It reports the result to [`Call::handle_reply`] or [`Call::handle_failure`], and acts on [`Call::take_hints`].
//! 4. After a [`Retry`] it pauses as its [`CallPauses`](crate::pauses::CallPauses) say.
//!
//! An update keeps its command id over all attempts, so it executes once. It gets a new id only if the session has
//! expired and no attempt can have been logged.
//!
//! A group executes updates only for a session that is *registered* there. In a group where the client has taken locks,
//! a registration begins with a *probe*: an update without effect, whose refusal shows that the session and its locks
//! have expired. Updates that rely on those locks are then *fenced off*, and are not sent any more.

use std::sync::Arc;
use std::time::Duration;

use metadata::wire::op::FsOp;
use metadata::wire::protocol::{Reply, Request, STALE, STILL_PENDING};
use metadata::wire::read::ReadOp;
use multicast::ids::{GroupId, ReplicaId, VectorClock};

use crate::group::RegistrationStart;
use crate::pending::{SentCommand, Update};
use crate::session::{Expect, Session};
use crate::window::SequenceGuard;

/// A replica that does not accept a command says so at once. After this long it may have logged the command.
const SLOW_REFUSAL: Duration = Duration::from_secs(1);

/// A registration, a read or an update in progress.
#[derive(Debug)]
pub struct Call {
    group: GroupId,
    kind: Kind,
    /// The number of failed attempts. While the primary is unknown, it selects the voter to ask next.
    failures: u32,
    /// The replica whose failure sends the next attempt of a causal read elsewhere.
    failed_reader: Option<ReplicaId>,
    /// The group that has refused a read because it does not know the session.
    unregistered: Option<GroupId>,
    hints: Hints,
}

#[derive(Debug)]
enum Kind {
    Register {
        label: String,
        start: RegistrationStart,
        probe: Probe,
        is_renewal: bool,
    },
    Read {
        op: ReadOp,
        linearizable: bool,
        behind: Option<VectorClock>,
    },
    Update {
        update: Update,
        groups: Vec<GroupId>,
        sent: Option<Arc<SentCommand>>,
    },
}

/// How far a registration has checked whether the session has expired; see [`crate::fence`].
#[derive(Debug)]
enum Probe {
    /// The current attempt is the registration itself.
    None,
    /// The current attempt is a probe with this command.
    Sent(Arc<SentCommand>),
    /// The probe was answered. The answer holds for one attempt only: the session may expire before another.
    Answered,
}

/// The driver's next action for a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Complete a [`Call::register`] in this group, then poll again.
    Register(GroupId),
    /// Send the request to this node.
    Send(ReplicaId),
    /// Call [`Session::follow`] on this node's connection, so that the answer can be cached; then send the request.
    FollowAndSend(ReplicaId),
}

/// An attempt has failed, and another one may succeed.
#[derive(Debug, PartialEq, Eq)]
pub struct Retry {
    /// The reason, for the error after the last attempt.
    pub why: String,
    /// The next attempt differs from this one, so it needs no pause.
    pub at_once: bool,
}

/// Why an attempt brought no reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NoReply {
    /// There was no connection: the node has not got the request.
    NotSent(String),
    /// The connection was lost or silent: the node may have got the request.
    Lost(String),
}

impl std::fmt::Display for NoReply {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (NoReply::NotSent(why) | NoReply::Lost(why)) = self;
        f.write_str(why)
    }
}

/// Side effects of an attempt that concern the driver's connections.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Hints {
    /// This group has another primary, so another replica may be the best source of its stream.
    pub new_primary_of: Option<GroupId>,
    /// A voter has named this node as primary: connect to it now, however long it was down.
    pub alive: Option<ReplicaId>,
    /// The known members may be out of date: ask the nodes.
    pub refresh_members: bool,
    /// The session's locks in the group have expired. The next attempt registers the session again, after which no
    /// group can tell that it had expired.
    pub has_expired: bool,
}

/// Why no further attempt of a call can succeed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallError {
    /// The client knows no voter of this group.
    UnknownGroup(GroupId),
    /// An operator has deleted one of the call's groups.
    DeletedGroup,
    /// The session has expired while the update may have been logged: its outcome cannot be learned.
    SessionLost,
    /// Since the update's last call, so many later updates have passed that its groups may have forgotten its outcome.
    Overtaken,
    /// The update relies on a lock that has ended with the session.
    FencedOff,
    /// This node has rejected the request as invalid, for this reason.
    Refused(ReplicaId, String),
}

impl Call {
    fn new(group: GroupId, kind: Kind) -> Call {
        Call {
            group,
            kind,
            failures: 0,
            failed_reader: None,
            unregistered: None,
            hints: Hints::default(),
        }
    }

    /// Registers the session in a group. That changes nothing where it is registered already.
    pub fn register(session: &Session, group: GroupId, label: String, now_ms: u64) -> Result<Call, CallError> {
        let start = session.group(group)?.start_registration(now_ms);
        Ok(Call::new(
            group,
            Kind::Register {
                label,
                start,
                probe: Probe::None,
                is_renewal: false,
            },
        ))
    }

    /// As [`Call::register`], for a session that has nothing new to tell the group. If a probe succeeds, the group
    /// still knows the session, and the call ends without registering it again.
    pub fn renew(session: &Session, group: GroupId, label: String, now_ms: u64) -> Result<Call, CallError> {
        let start = session.group(group)?.start_registration(now_ms);
        Ok(Call::new(
            group,
            Kind::Register {
                label,
                start,
                probe: Probe::None,
                is_renewal: true,
            },
        ))
    }

    /// Reads a state that includes the client's causal past and, if given, the clock `behind`. The read goes to the
    /// primary if `linearizable`, else to a nearby replica.
    #[must_use]
    pub fn read(group: GroupId, op: ReadOp, linearizable: bool, behind: Option<VectorClock>) -> Call {
        Call::new(
            group,
            Kind::Read {
                op,
                linearizable,
                behind,
            },
        )
    }

    /// Executes an update, under the id of an earlier call if that has left its fate unknown.
    #[must_use]
    pub fn update(coordinator: GroupId, update: Update) -> Call {
        Call::new(
            coordinator,
            Kind::Update {
                groups: update.groups(),
                update,
                sent: None,
            },
        )
    }

    /// The group that is asked.
    #[must_use]
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// True if the call must not be sent any more. A driver that has waited since [`Call::poll`] asks again.
    #[must_use]
    pub fn is_fenced_off(&self) -> bool {
        matches!(&self.kind, Kind::Update { update, .. } if update.is_fenced_off())
    }

    fn is_causal_read(&self) -> bool {
        matches!(
            self.kind,
            Kind::Read {
                linearizable: false,
                ..
            }
        )
    }

    /// The next step. `is_up` is false for nodes that the driver cannot reach.
    pub fn poll(&mut self, session: &Session, is_up: impl Fn(ReplicaId) -> bool) -> Result<Step, CallError> {
        if self.is_fenced_off() {
            return Err(CallError::FencedOff);
        }
        if let Some(group) = self.missing_registration(session)? {
            return Ok(Step::Register(group));
        }
        self.plan_probe(session);

        let route = session.group(self.group)?.route();
        let step = if self.is_causal_read() {
            // After a failure, try another replica once, without moving the group's stream there.
            let other = self
                .failed_reader
                .take()
                .and_then(|failed| route.other_reader(failed, &is_up));
            other
                .filter(|id| is_up(*id))
                .map(Step::Send)
                .or_else(|| route.reader(&is_up).map(Step::FollowAndSend))
        } else {
            route.target(self.failures, is_up).map(Step::Send)
        };
        step.ok_or(CallError::UnknownGroup(self.group))
    }

    /// Decides whether a registration's next attempt is a probe.
    fn plan_probe(&mut self, session: &Session) {
        let Kind::Register { probe, .. } = &mut self.kind else {
            return;
        };
        *probe = if matches!(probe, Probe::Answered) || !session.fences().needs_probe(self.group) {
            Probe::None
        } else {
            let nothing = Update::new(FsOp::ReleaseOrphans {
                home: self.group,
                inodes: Vec::new(),
            });
            Probe::Sent(command(session, &nothing, &[self.group]))
        };
    }

    /// A group in which the session must be registered before the next attempt. If there is no such group, an update
    /// has a valid command id when this returns.
    fn missing_registration(&mut self, session: &Session) -> Result<Option<GroupId>, CallError> {
        loop {
            let Kind::Update { update, groups, sent } = &mut self.kind else {
                return Ok(self.unregistered.take());
            };
            match sent {
                // The id stays valid as long as none of the update's groups has denied knowing the session.
                Some(sent) if session.registrations(groups) == sent.registrations => return Ok(None),
                Some(_) => self.abandon_id()?,
                None => {
                    for &group in groups.iter() {
                        if !session.group(group)?.is_registered() {
                            return Ok(Some(group));
                        }
                    }
                    // This reuses the id of an earlier call of the update, if that call has left one.
                    if !sent.insert(command(session, update, groups)).resume() {
                        update.forget_id();
                        return Err(CallError::Overtaken);
                    }
                }
            }
        }
    }

    /// The request for the attempt that [`Call::poll`] has just asked for.
    #[must_use]
    pub fn request(&self, session: &Session) -> (Request, Expect) {
        let group = self.group;
        match &self.kind {
            Kind::Register {
                probe: Probe::Sent(sent),
                ..
            } => (
                Request::Update {
                    group,
                    command: sent.command.clone(),
                },
                Expect::Other,
            ),
            Kind::Register { label, .. } => (
                Request::OpenSession {
                    group,
                    session: session.id(),
                    label: label.clone(),
                },
                Expect::Registration(group),
            ),
            Kind::Read {
                op,
                linearizable,
                behind,
            } => {
                let mut clock = session.progress().clock();
                if let Some(behind) = behind {
                    clock.merge(behind);
                }
                let expect = Expect::Read {
                    group,
                    op: op.clone(),
                    effects: clock.effects(group),
                };
                let (session, linearizable) = (session.id(), *linearizable);
                (
                    Request::Read {
                        group,
                        session,
                        clock,
                        linearizable,
                        op: op.clone(),
                    },
                    expect,
                )
            }
            Kind::Update { update, groups, sent } => {
                let command = sent
                    .clone()
                    .unwrap_or_else(|| command(session, update, groups))
                    .command
                    .clone();
                let (destinations, op) = (update.destinations.clone(), update.op.clone());
                let (sequence, clock) = (command.id.sequence, command.clock.clone());
                session.multi_group.lock().expect(sequence, &op, &destinations);
                (
                    Request::Update { group, command },
                    Expect::Update {
                        group,
                        destinations,
                        op,
                        sequence,
                        clock,
                    },
                )
            }
        }
    }

    /// Judges the reply that `node` sent `waited` after the request. `None`: the reply is the call's answer.
    pub fn handle_reply(
        &mut self,
        session: &Session,
        node: ReplicaId,
        reply: &Reply,
        waited: Duration,
    ) -> Result<Option<Retry>, CallError> {
        match (&mut self.kind, reply) {
            // The probe has executed, so the group still knows the session: the renewal is complete.
            (
                Kind::Register {
                    start,
                    probe: Probe::Sent(_),
                    is_renewal: true,
                    ..
                },
                Reply::Updated { .. },
            ) => {
                session.group(self.group)?.finish_registration(*start);
                self.learn_primary(session, self.group, node);
            }
            (
                Kind::Register {
                    probe: probe @ Probe::Sent(_),
                    ..
                },
                Reply::Updated { .. } | Reply::UnknownSession { .. },
            ) => {
                // The probe has shown whether the session had expired. The next attempt registers it.
                *probe = Probe::Answered;
                if matches!(reply, Reply::UnknownSession { .. }) {
                    session.fences().expire(self.group);
                    self.hints.has_expired = true;
                }
                self.learn_primary(session, self.group, node);
                return Ok(Some(Retry {
                    why: "the session is not registered yet".into(),
                    at_once: true,
                }));
            }
            (Kind::Register { start, .. }, Reply::Session(_)) => session.group(self.group)?.finish_registration(*start),
            (Kind::Read { linearizable: true, .. }, Reply::Read { .. }) => {
                _ = self.learn_primary(session, self.group, node)
            }
            (Kind::Read { .. }, Reply::Read { .. }) | (Kind::Update { .. }, Reply::Updated { .. }) => {}
            _ => return self.handle_refusal(session, node, reply, waited).map(Some),
        }
        Ok(None)
    }

    /// Learns from a reply that is not the call's answer, and says whether another attempt can succeed.
    fn handle_refusal(
        &mut self,
        session: &Session,
        node: ReplicaId,
        reply: &Reply,
        waited: Duration,
    ) -> Result<Retry, CallError> {
        self.failures = self.failures.saturating_add(1);
        let (why, at_once) = match *reply {
            Reply::NotPrimary { group, primary } => {
                // A primary that has logged the command and then lost its ballot answers the same.
                self.may_be_logged();
                let is_news = primary.is_some_and(|primary| self.learn_primary(session, group, primary));
                if primary.is_none() {
                    self.suspect(session, group, node);
                }
                // The named primary may have joined lately.
                self.hints.refresh_members |= !is_news;
                (format!("{node} is not the primary of {group}"), is_news)
            }
            Reply::Unavailable { group, ref why } => {
                // A slow refusal may follow an accepted command. So may a quick one, because the node's clock may have
                // jumped: the text is checked too.
                if why == STILL_PENDING || waited >= SLOW_REFUSAL {
                    self.may_be_logged();
                }
                (format!("group {group}: {why}"), false)
            }
            Reply::Behind { applied } => {
                if self.is_causal_read() {
                    self.avoid_reader(session, self.group, node);
                }
                (format!("{node} has only applied the log up to index {applied}"), false)
            }
            Reply::UnknownGroup { group } => {
                self.suspect(session, group, node);
                self.avoid_reader(session, group, node);
                (format!("{node} has no replica of {group}"), false)
            }
            Reply::UnknownSession { group } => {
                self.handle_expiry(session, group)?;
                (format!("group {group} does not know the session"), true)
            }
            Reply::Invalid(ref why) if why == STALE && matches!(self.kind, Kind::Update { .. }) => {
                self.abandon_id()?;
                ("the session has expired and was registered again".into(), true)
            }
            Reply::Invalid(ref why) => return Err(CallError::Refused(node, why.clone())),
            Reply::Session(_)
            | Reply::Alive
            | Reply::Updated { .. }
            | Reply::Read { .. }
            | Reply::Status(_)
            | Reply::Members(_)
            | Reply::Introduced { .. }
            | Reply::Key(..)
            | Reply::Room(_)
            | Reply::Writers(_)
            | Reply::Operated(_) => {
                return Err(CallError::Refused(
                    node,
                    format!("unexpected type of reply about group {}", self.group),
                ));
            }
        };
        Ok(Retry { why, at_once })
    }

    /// An attempt at `node` has brought no reply.
    pub fn handle_failure(&mut self, session: &Session, node: ReplicaId, failure: &NoReply) -> Retry {
        self.failures = self.failures.saturating_add(1);
        let is_lost = matches!(failure, NoReply::Lost(_));
        if is_lost {
            self.may_be_logged();
        }
        if self.is_causal_read() {
            self.failed_reader = Some(node);
        } else {
            self.suspect(session, self.group, node);
        }
        Retry {
            why: failure.to_string(),
            at_once: is_lost && self.is_causal_read(),
        }
    }

    /// The hints that have gathered since the last time.
    pub fn take_hints(&mut self) -> Hints {
        std::mem::take(&mut self.hints)
    }

    /// Group `id` has answered that it does not know the session. The next poll asks for a registration there.
    fn handle_expiry(&mut self, session: &Session, id: GroupId) -> Result<(), CallError> {
        let group = session.group(id)?;
        match &self.kind {
            Kind::Update {
                groups,
                sent: Some(sent),
                ..
            } => group.end_registration(sent.registration(groups, id)),
            Kind::Read { .. } => {
                group.end_registration(group.registration());
                self.unregistered = Some(id);
            }
            Kind::Update { sent: None, .. } | Kind::Register { .. } => {}
        }
        self.abandon_id()
    }

    /// The groups no longer know the update's id. A new id is safe only if no attempt can have been logged.
    fn abandon_id(&mut self) -> Result<(), CallError> {
        let Kind::Update { update, sent, .. } = &mut self.kind else {
            return Ok(());
        };
        update.forget_id();
        if sent.take().is_some_and(|sent| sent.is_uncertain()) {
            Err(CallError::SessionLost)
        } else {
            Ok(())
        }
    }

    /// Records that an attempt of the update may have reached a log, which rules out a new id.
    fn may_be_logged(&self) {
        if let Kind::Update { sent: Some(sent), .. } = &self.kind {
            sent.become_uncertain();
        }
    }

    /// Records the group's primary. True if the client did not know it yet.
    fn learn_primary(&mut self, session: &Session, group: GroupId, primary: ReplicaId) -> bool {
        let is_news = session.learn_primary(group, primary);
        self.hints.new_primary_of = is_news.then_some(group);
        self.hints.alive = Some(primary);
        is_news
    }

    /// Stops treating this node as the group's primary, and has the driver refresh the members.
    fn suspect(&mut self, session: &Session, group: GroupId, primary: ReplicaId) {
        if let Ok(group) = session.group(group) {
            group.route().forget_primary(primary);
        }
        self.hints.refresh_members = true;
    }

    /// Sends the next attempt, and later reads of the group, to other replicas until this node has caught up.
    fn avoid_reader(&mut self, session: &Session, group: GroupId, node: ReplicaId) {
        if let Ok(group) = session.group(group) {
            group.route().note_ready(node, false);
        }
        self.failed_reader = Some(node);
    }
}

/// The update's command; a new one if it has none.
fn command(session: &Session, update: &Update, groups: &[GroupId]) -> Arc<SentCommand> {
    update.sent(
        session.id(),
        || session.progress().clock(),
        || session.registrations(groups),
        || SequenceGuard::begin(&session.window, groups),
    )
}

#[cfg(test)]
mod tests;
