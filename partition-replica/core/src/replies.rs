//! Tracks pending requests and turns the ordering core's results into replies.
//!
//! The reply to an update also says whether the client may cache its outcome (`is_noted`). Entries are published in
//! batches, so a later entry of the same batch may have changed the same keys already. An outcome is therefore
//! cacheable only if it still holds at the batch's end, and the session is then subscribed to its keys.
//!
//! A *ticket* is the right to answer one request. A *position* tells the client which state a reply reflects.

use std::collections::{BTreeMap, VecDeque};

use metadata::wire::codec;
use metadata::wire::footprint::key_inode;
use metadata::wire::outcome::{Done, Outcome};
use metadata::wire::protocol::{Event, Executed, Position, Reply, STALE, STILL_PENDING};
use multicast::command::{Command, Key};
use multicast::ids::{CommandId, GroupId, LogIndex, SessionId, VectorClock};
use multicast::record::Rejection;
use multicast::{Applied, Change, Decline, Refusal, Time};

use crate::cacheable::{self, BatchKeys};
use crate::client::{ClientMessage, Connection, Ticket};
use crate::reads::StateHeader;
use crate::subscriptions::{CacheableOutcome, Subscriptions};

/// Age at which a pending request is dropped and its client must retry; longer than the client's own timeout.
const TICKET_AGE_MAX_MS: u64 = 10_000;

/// One group's unanswered requests on this node, and the queue of messages to clients.
#[derive(Debug)]
pub struct PendingRequests<T: Ticket> {
    group: GroupId,
    updates: BTreeMap<CommandId, Waiter<T>>,
    sessions: BTreeMap<SessionId, Vec<Waiter<T>>>,
    /// Replies and events, in the order in which the clients must get them.
    tells: VecDeque<ClientMessage<T>>,
}

#[derive(Debug)]
struct Waiter<T> {
    ticket: T,
    since: Time,
}

/// The state at the end of a batch. `is_changed` is true for keys changed after the entry that is being answered.
pub struct BatchEnd<'a, T: Ticket> {
    pub header: &'a StateHeader,
    pub subscriptions: &'a mut Subscriptions<T::Client>,
    pub is_changed: &'a dyn Fn(Key) -> bool,
}

impl<T: Ticket> PendingRequests<T> {
    /// Creates an empty table.
    pub fn new(group: GroupId) -> PendingRequests<T> {
        PendingRequests {
            group,
            updates: BTreeMap::new(),
            sessions: BTreeMap::new(),
            tells: VecDeque::new(),
        }
    }

    /// The next message to a client.
    pub fn poll_client_message(&mut self) -> Option<ClientMessage<T>> {
        self.tells.pop_front()
    }

    /// Queues the reply to a request that is not in the table.
    pub fn reply(&mut self, ticket: T, body: Reply) {
        self.tells.push_back(ClientMessage::Reply(ticket, body));
    }

    /// Queues an event for a subscriber.
    pub fn tell(&mut self, client: &T::Client, event: Event) {
        self.tells.push_back(ClientMessage::Event(client.clone(), event));
    }

    /// Registers an update. An earlier request for the same command is dropped unanswered.
    pub fn add_update(&mut self, now: Time, id: CommandId, ticket: T) {
        self.updates.insert(id, Waiter { ticket, since: now });
    }

    /// Registers a request to open or close a session.
    pub fn add_session(&mut self, now: Time, session: SessionId, ticket: T) {
        self.sessions
            .entry(session)
            .or_default()
            .push(Waiter { ticket, since: now });
    }

    /// Answers an update whose result may be old, and is therefore not cacheable.
    pub fn settle_update(&mut self, reply: multicast::Reply, dependencies: &VectorClock) {
        let Some(Waiter { ticket, .. }) = self.updates.remove(&reply.id) else {
            return;
        };
        let (position, elsewhere) = (position(reply.index, dependencies), reply.elsewhere.clone());
        self.reply(
            ticket,
            updated(reply, |outcome| Reply::Updated {
                outcome,
                position,
                is_noted: false,
                elsewhere,
            }),
        );
    }

    /// Answers an update executed in this batch. If its outcome still holds at the batch's end, the session may cache
    /// it like a read at that index.
    pub fn settle_executed(&mut self, reply: multicast::Reply, command: &Command, step: &mut BatchEnd<'_, T>) {
        let Some(Waiter { ticket, .. }) = self.updates.remove(&reply.id) else {
            return;
        };
        let BatchEnd {
            header,
            subscriptions,
            is_changed,
        } = step;
        let (group, index, session, elsewhere) = (self.group, reply.index, command.id.session, reply.elsewhere.clone());
        let client = ticket.client();
        let tells = &mut self.tells;
        let mut tell = |client: &T::Client, event| tells.push_back(ClientMessage::Event(client.clone(), event));
        let body = updated(reply, |mut outcome| {
            let is_noted = subscriptions.is_subscribed(session, client)
                && match &mut outcome {
                    // A failed update changes nothing and yields nothing to cache.
                    Err(_) => true,
                    Ok(done) => still_cacheable(group, command, done, header, is_changed)
                        .is_some_and(|keys| subscriptions.note(session, client, &keys, header.applied, &mut tell)),
                };
            // Subscribed keys are valid as of the batch's end.
            let index = if is_noted { header.applied } else { index };
            Reply::Updated {
                outcome,
                position: header.position_at(index),
                is_noted,
                elsewhere,
            }
        });
        self.reply(ticket, body);
    }

    /// The local outcomes of subscribers' multi-group commands that another replica answers. Only successful outcomes
    /// that still hold at the batch's end are included.
    pub fn cacheable_outcomes(
        &self,
        entries: &[(Applied, usize)],
        changed: &BatchKeys,
        header: &StateHeader,
        subscriptions: &Subscriptions<T::Client>,
    ) -> Vec<CacheableOutcome> {
        let learned = entries.iter().filter_map(|(applied, end)| {
            let (Change::Executed(command), Some(reply)) = (&applied.change, &applied.reply) else {
                return None;
            };
            let CommandId { session, sequence } = command.id;
            // If the request waits here, its reply carries the outcome.
            let is_answered = self.updates.contains_key(&command.id);
            if !command.is_multi_group() || is_answered || !subscriptions.has_stream(session) {
                return None;
            }
            let mut done = codec::decode_outcome(reply.result.as_ref().ok()?).ok()?.ok()?;
            let is_changed = |key| changed.is_changed_after(*end, key);
            let keys = still_cacheable(self.group, command, &mut done, header, &is_changed)?;
            Some(CacheableOutcome {
                session,
                executed: Executed { sequence, done },
                keys,
            })
        });
        learned.collect()
    }

    /// Answers the requests that wait for a session to open or close.
    pub fn settle_session(&mut self, session: SessionId, index: LogIndex, dependencies: &VectorClock) {
        for Waiter { ticket, .. } in self.sessions.remove(&session).unwrap_or_default() {
            self.reply(ticket, Reply::Session(position(index, dependencies)));
        }
    }

    /// Answers an update that the core declined.
    pub fn decline_update(&mut self, id: CommandId, reason: Decline) {
        if let Some(Waiter { ticket, .. }) = self.updates.remove(&id) {
            self.decline(ticket, reason);
        }
    }

    /// Answers a session change that the core declined.
    pub fn decline_session(&mut self, session: SessionId, reason: Decline) {
        for Waiter { ticket, .. } in self.sessions.remove(&session).unwrap_or_default() {
            self.decline(ticket, reason);
        }
    }

    /// Queues the reply for a declined request.
    pub fn decline(&mut self, ticket: T, reason: Decline) {
        self.reply(ticket, declined(self.group, reason));
    }

    /// Answers all pending requests with `body`, so that their clients go elsewhere.
    pub fn reject_all(&mut self, body: impl Fn() -> Reply) {
        let updates = std::mem::take(&mut self.updates).into_values();
        let sessions = std::mem::take(&mut self.sessions).into_values().flatten();
        for Waiter { ticket, .. } in updates.chain(sessions) {
            self.reply(ticket, body());
        }
    }

    /// Drops the requests of disconnected clients and answers those that are too old, which would otherwise hold their
    /// slots as long as a lock lasts; interested clients retry. Returns the abandoned updates.
    pub fn forget_old(&mut self, now: Time) -> Vec<CommandId> {
        let is_over =
            |waiter: &Waiter<T>| waiter.ticket.client().is_cut_off() || now.ms_since(waiter.since) >= TICKET_AGE_MAX_MS;
        let forgotten = self
            .updates
            .iter()
            .filter(|(_, waiter)| is_over(waiter))
            .map(|(&id, _)| id);
        let forgotten: Vec<CommandId> = forgotten.collect();
        let mut waiters: Vec<Waiter<T>> = forgotten.iter().filter_map(|id| self.updates.remove(id)).collect();
        self.sessions.retain(|_, waiting| {
            waiters.extend(waiting.extract_if(.., |waiter| is_over(waiter)));
            !waiting.is_empty()
        });
        for Waiter { ticket, .. } in waiters {
            self.reply(ticket, expired(self.group));
        }
        forgotten
    }
}

/// The keys under which a client may cache this group's part of an outcome; `None` unless all of it holds at the
/// batch's end. Outdated directory attributes are first removed from `done`.
fn still_cacheable(
    group: GroupId,
    command: &Command,
    done: &mut Done,
    header: &StateHeader,
    is_changed: &dyn Fn(Key) -> bool,
) -> Option<Vec<Key>> {
    let op = codec::decode_op(&command.payload).ok()?;
    let is_settled = |&key: &Key| !is_changed(key) && !header.locks.contains(key);
    let directories = |done: &Done| -> Vec<Key> {
        done.directories()
            .iter()
            .filter(|attr| attr.home == group)
            .map(|attr| key_inode(attr.ino))
            .collect()
    };

    // Without the directories' attributes, the rest of the outcome may still be cacheable.
    if !directories(done).iter().all(is_settled) {
        cacheable::forget_directories(done);
    }
    let mut keys = cacheable::keys(group, &op, done);
    keys.extend(directories(done));
    keys.iter().all(is_settled).then_some(keys)
}

/// The reply for a declined request.
fn declined(group: GroupId, reason: Decline) -> Reply {
    let unavailable = |group, why: &str| Reply::Unavailable { group, why: why.into() };
    match reason {
        Decline::NotPrimary { hint } => Reply::NotPrimary { group, primary: hint },
        Decline::NotReady => unavailable(group, "the group's new primary has not caught up yet"),
        Decline::Overloaded => unavailable(group, "too many requests are in progress"),
        Decline::Unavailable { group } => unavailable(group, "the group does not answer"),
        Decline::WrongGroup => Reply::Invalid("the group is not among the command's destinations".into()),
        Decline::Malformed => Reply::Invalid("the command's destinations are invalid".into()),
        Decline::Refused(reason) => refused(Rejection { by: group, reason }),
    }
}

/// The reply to an update: `body` of its outcome, unless the command was rejected or the outcome is unreadable.
fn updated(reply: multicast::Reply, body: impl FnOnce(Outcome) -> Reply) -> Reply {
    match reply.result.map(|outcome| codec::decode_outcome(&outcome)) {
        Ok(Ok(outcome)) => body(outcome),
        Ok(Err(error)) => Reply::Invalid(format!("cannot read the stored outcome: {error}")),
        Err(rejection) => refused(rejection),
    }
}

fn expired(group: GroupId) -> Reply {
    Reply::Unavailable {
        group,
        why: STILL_PENDING.into(),
    }
}

fn refused(rejection: Rejection) -> Reply {
    match rejection.reason {
        // The command did not execute, and never will under this sequence. The client opens its session in that group
        // and retries with a new sequence, which acknowledges more.
        Refusal::UnknownSession | Refusal::BeyondWindow => Reply::UnknownSession { group: rejection.by },
        Refusal::StaleSequence => Reply::Invalid(STALE.into()),
        Refusal::IdReused => Reply::Invalid("the command's id was already used for another command".into()),
    }
}

fn position(index: LogIndex, dependencies: &VectorClock) -> Position {
    Position {
        index,
        dependencies: dependencies.clone(),
        settled: LogIndex::ZERO,
    }
}

#[cfg(test)]
mod tests {
    use metadata::wire::footprint::{key_dirent, key_home};
    use metadata::wire::op::{FsOp, NewNode};
    use metadata::wire::outcome::{Done, Errno, OpError};
    use metadata::wire::types::{Attr, FileKind, InodeId, NodeRef};

    use super::*;
    use crate::client::tests::{Peer, TestTicket};

    const GROUP: GroupId = GroupId::GLOBAL;
    const SESSION: SessionId = SessionId(1);
    const NEW: InodeId = InodeId(7);

    fn attr(ino: InodeId, kind: FileKind) -> Attr {
        let parent = (kind == FileKind::Directory).then_some(InodeId::ROOT);
        Attr {
            parent,
            ..Attr::blank(NodeRef { ino, kind, home: GROUP })
        }
    }

    /// The reply to a create that is entry 5 of a batch that ends at 9: (`is_noted`, its index, the number of
    /// directories in it), and the number of subscribed keys. `changed` are the keys that later entries have changed
    /// too.
    fn told(
        outcome: &Outcome,
        is_subscribed: bool,
        changed: &[Key],
        locked: &[Key],
    ) -> ((bool, LogIndex, usize), usize) {
        let (client, mut subscriptions) = (Peer(1), Subscriptions::new(GROUP, 100));
        if is_subscribed {
            subscriptions.subscribe(SESSION, client);
        }
        let parent = NodeRef {
            ino: InodeId::ROOT,
            kind: FileKind::Directory,
            home: GROUP,
        };
        let op = FsOp::Create {
            parent,
            name: "n".into(),
            node: NewNode::File,
            mode: 0o644,
            uid: 0,
            gid: 0,
            home: GROUP,
        };
        let id = CommandId {
            session: SESSION,
            sequence: 1,
        };
        let command = Command {
            id,
            acknowledged_below: 1,
            clock: VectorClock::new(),
            destinations: op.destinations(),
            payload: codec::encode_op(&op),
        };
        let mut waiting = PendingRequests::new(GROUP);
        waiting.add_update(Time(1), id, TestTicket(client, 2));
        let keys = locked
            .iter()
            .map(|&key| (key, LogIndex(3), multicast::command::Mode::Write))
            .collect();
        let locks = crate::Locks {
            keys,
            ..crate::Locks::default()
        };
        let header = StateHeader {
            applied: LogIndex(9),
            locks,
            ..StateHeader::default()
        };
        let result = Ok(codec::encode_outcome(outcome));
        let reply = multicast::Reply {
            id,
            index: LogIndex(5),
            result,
            elsewhere: Vec::new(),
        };
        let is_changed = |key| changed.contains(&key);
        let mut end = BatchEnd {
            header: &header,
            subscriptions: &mut subscriptions,
            is_changed: &is_changed,
        };
        waiting.settle_executed(reply, &command, &mut end);
        let told = match waiting.poll_client_message() {
            Some(ClientMessage::Reply(
                TestTicket(_, 2),
                Reply::Updated {
                    outcome,
                    position,
                    is_noted,
                    ..
                },
            )) => (
                is_noted,
                position.index,
                outcome.as_ref().map_or(0, |done| done.directories().len()),
            ),
            other => panic!("{other:?}"),
        };
        (told, subscriptions.keys())
    }

    #[test]
    fn outcome_holds_at_step_end_unless_changed_or_locked() {
        let directories = vec![attr(InodeId::ROOT, FileKind::Directory)];
        let created = Ok(Done::Node {
            attr: Box::new(attr(NEW, FileKind::File)),
            appended_at: None,
            directories,
        });
        let name = key_dirent(InodeId::ROOT, b"n");
        let (root, home, file) = (key_inode(InodeId::ROOT), key_home(InodeId::ROOT), key_inode(NEW));
        let (own, end) = (LogIndex(5), LogIndex(9));
        assert_eq!(told(&created, true, &[], &[]), ((true, end, 1), 4));
        assert_eq!(told(&created, false, &[], &[]), ((false, own, 1), 0));
        // The directory's attributes are left out, but the file is still cacheable.
        assert_eq!(told(&created, true, &[root], &[]), ((true, end, 0), 3));
        assert_eq!(told(&created, true, &[], &[root]), ((true, end, 0), 3));
        for key in [name, home, file] {
            assert!(!told(&created, true, &[key], &[]).0.0);
            assert_eq!(told(&created, true, &[], &[key]), ((false, own, 1), 0));
        }
        assert_eq!(
            told(&Err(OpError::Errno(Errno::NotFound)), true, &[name], &[name]),
            ((true, end, 0), 0)
        );
    }

    #[test]
    fn full_remote_window_makes_client_use_a_new_sequence() {
        let rejection = Rejection {
            by: GroupId(3),
            reason: Refusal::BeyondWindow,
        };
        assert!(matches!(
            refused(rejection),
            Reply::UnknownSession { group: GroupId(3) }
        ));
    }

    #[test]
    fn expired_and_disconnected_requests_are_answered() {
        let mut waiting = PendingRequests::new(GROUP);
        let id = |sequence| CommandId {
            session: SESSION,
            sequence,
        };
        waiting.add_update(Time(0), id(1), TestTicket(Peer(1), 1));
        waiting.add_update(Time(0).after_ms(1), id(2), TestTicket(Peer(1), 2));
        waiting.add_session(Time(0), SESSION, TestTicket(Peer(1), 3));
        assert_eq!(waiting.forget_old(Time(5)), []);
        assert_eq!(waiting.forget_old(Time(0).after_ms(TICKET_AGE_MAX_MS)), [id(1)]);
        for request in [1, 3] {
            let got = waiting.poll_client_message();
            assert!(
                matches!(got, Some(ClientMessage::Reply(TestTicket(_, at), Reply::Unavailable { .. })) if at == request)
            );
        }
        waiting.add_update(Time(0).after_ms(1), id(4), TestTicket(Peer(0), 4));
        assert_eq!(waiting.forget_old(Time(0).after_ms(2)), [id(4)]);
    }
}
