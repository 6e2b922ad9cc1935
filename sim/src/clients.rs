//! Drives the clients' applications and their calls, and records for the checkers what they asked and saw.
//!
//! An *ask* is a request of an application's task. Reads and updates that need a node become *calls*, which make
//! *attempts* under the production retry rules. All other asks are answered at once.

use std::time::Duration;

use client_core::call::{Call, CallError, NoReply, Retry, Step};
use client_core::pauses::CallPauses;
use client_core::pending::Update;
use client_core::session::Expect;
use metadata::wire::op::FsOp;
use metadata::wire::protocol::Reply;
use metadata::wire::read::{ReadAnswer, ReadOp, ReadResult};
use metadata::wire::types::{Attr, BlobId};
use multicast::ids::{CommandId, GroupId, LogIndex, ReplicaId};

use crate::cached_answers;
use crate::checks::ledger::{Observation, ReadSource};
use crate::client::{InFlight, Pending};
use crate::options::MS;
use crate::planted::Bug;
use crate::task_queue::{Answer, Ask, AskId};
use crate::world::{Event, World};

impl World {
    /// A client begins an operation if it has room for one, and schedules the next after a think time.
    pub(crate) fn begin(&mut self, number: usize) {
        let mix = self.options.mix.clone();
        let client = &mut self.clients[number];
        if client.left > 0 && client.busy() < mix.concurrency {
            client.left -= 1;
            let application = client.application.clone();
            client.begin(application.operate());
            self.pump(number);
        }
        if self.clients[number].left > 0 {
            let delay = self.rnd.range(1, mix.think_ms) * MS;
            self.after(delay, Event::Begin { client: number });
        }
    }

    /// The collector looks at one group's garbage.
    pub(crate) fn collect(&mut self, group: GroupId) {
        // The last client is the collector.
        let number = self.clients.len() - 1;
        if self.clients[..number].iter().all(crate::client::Client::is_done) && !self.faulty {
            return;
        }
        let client = &mut self.clients[number];
        if client.busy() == 0 {
            let application = client.application.clone();
            client.begin(application.collect(group));
            self.pump(number);
        }
        let delay = self.rnd.range(1, self.options.collect_every_ms * 2) * MS;
        self.after(delay, Event::Collect { group });
    }

    /// Lets a client's tasks go on, and begins what they ask for.
    pub(crate) fn pump(&mut self, number: usize) {
        loop {
            self.clients[number].poll();
            let mut any = false;
            loop {
                let next = self.clients[number].task_queue.borrow_mut().take();
                let Some((id, ask)) = next else { break };
                any = true;
                self.ask(number, id, ask);
            }
            if !any {
                return;
            }
        }
    }

    fn answer(&mut self, number: usize, id: AskId, answer: Answer) {
        self.clients[number].pending.remove(&id);
        self.clients[number].task_queue.borrow_mut().answer(id, answer);
    }

    fn ask(&mut self, number: usize, id: AskId, ask: Ask) {
        let call = match &ask {
            Ask::Upload => {
                let blob = self.upload(number);
                return self.answer(number, id, Answer::Uploaded(blob));
            }
            Ask::Moment => {
                let moment = self.clients[number].session.progress().clock().moment();
                return self.answer(number, id, Answer::Moment(moment));
            }
            Ask::Delete(blobs) => {
                self.delete(blobs);
                return self.answer(number, id, Answer::Deleted);
            }
            Ask::Listing(listed) => {
                self.ledger.seen.push(Observation::Listing {
                    client: number,
                    listed: listed.clone(),
                });
                return self.answer(number, id, Answer::Deleted);
            }
            Ask::SetOpen(ino, is_open) => {
                self.ledger
                    .set_open((*ino, self.clients[number].session.id()), *is_open);
                return self.answer(number, id, Answer::Deleted);
            }
            Ask::Read {
                group,
                op,
                linearizable,
            } => {
                self.ledger.seen.push(Observation::Asked {
                    client: number,
                    ask: id,
                });
                if let Some(answer) = self.cached(number, id, &ask) {
                    return self.answer(number, id, answer);
                }
                Call::read(*group, op.clone(), *linearizable, None)
            }
            Ask::Update(op) => {
                let update = Update::new(FsOp::clone(op));
                let coordinator = self.clients[number].session.coordinator(&update.destinations);
                Call::update(coordinator.unwrap_or(GroupId::GLOBAL), update)
            }
        };
        let (group, since, pauses) = (call.group(), self.now, CallPauses::default());
        if self.rnd.chance(50) {
            self.refresh_members(number, group);
        }
        let pending = Pending {
            ask,
            group,
            since,
            attempt: 0,
            call,
            registration: None,
            pauses,
            command: None,
        };
        self.clients[number].pending.insert(id, pending);
        self.try_ask(number, id);
    }

    /// The answer from the cache, if it has one. A fifth of those reads go to a replica all the same.
    fn cached(&mut self, number: usize, id: AskId, ask: &Ask) -> Option<Answer> {
        let Ask::Read {
            group,
            op,
            linearizable: false,
        } = ask
        else {
            return None;
        };
        let session = &self.clients[number].session;
        let (op, answer) = cached_answers::answer(session.cache(), *group, op, self.bug)?;
        if self.rnd.chance(200) {
            return None;
        }
        let result = Ok(answer);
        self.trace.line(self.now, || {
            format!("c{number} answers from its cache of {group}: {op:?}: {result:?}")
        });
        // The checker finds out at which index the answer was true.
        let (since, group, index) = (self.now, *group, self.ledger.last(*group));
        let how = ReadSource::Cache {
            told: session
                .progress()
                .stream(group)
                .map_or(LogIndex::ZERO, |(_, position)| position),
        };
        let seen = Observation::Read {
            ask: id,
            since,
            client: number,
            group,
            op,
            result: result.clone(),
            index,
            how,
        };
        self.ledger.seen.push(seen);
        Some(Answer::Read(result))
    }

    fn upload(&mut self, number: usize) -> BlobId {
        let client = &mut self.clients[number];
        let blob = BlobId {
            origin: 0,
            writer: client.session.id().0,
            sequence: client.next_blob,
        };
        client.next_blob += 1;
        self.ledger.blobs.insert(blob, true);
        blob
    }

    fn delete(&mut self, blobs: &[BlobId]) {
        for blob in blobs {
            self.ledger.blobs.insert(*blob, false);
        }
        if self.bug == Some(Bug::CollectReferenced) {
            let newest = self
                .ledger
                .blobs
                .iter()
                .rev()
                .find(|(_, there)| **there)
                .map(|(&blob, _)| blob);
            if let Some(blob) = newest {
                self.ledger.blobs.insert(blob, false);
            }
        }
    }

    /// Makes the next attempt of an ask, or of the registration that it waits for.
    fn try_ask(&mut self, number: usize, id: AskId) {
        let client = &mut self.clients[number];
        let Some(pending) = client.pending.get_mut(&id) else {
            return;
        };
        pending.attempt += 1;
        let (attempt, group) = (pending.attempt, pending.current().group());
        let (mut node, follow) = match pending
            .current()
            .poll(&client.session, |node| !client.silent.contains(&node))
        {
            Ok(Step::Send(node)) => (node, false),
            Ok(Step::FollowAndSend(node)) => (node, true),
            Ok(Step::Register(group)) => return self.register(number, id, group),
            Err(error) => return self.give_up(number, id, &error),
        };
        let (request, expect) = pending.current().request(&client.session);
        if let Expect::Update { op, sequence, .. } = &expect {
            let command = CommandId {
                session: client.session.id(),
                sequence: *sequence,
            };
            if pending.command.replace(command) != Some(command) {
                self.ledger.seen.push(Observation::Submitted {
                    client: number,
                    update: id,
                    id: command,
                    op: op.clone(),
                });
            }
        }
        // Any host must cope with any request, also one that has left the group or has not joined it yet.
        if self.faulty && self.rnd.chance(20) {
            node = self.rnd.choose(self.hosts(group).to_vec()).unwrap_or(node);
        }
        let connection = self.connection(number, node);
        if follow && self.clients[number].session.follow(group, connection) {
            self.subscribe(number, connection, group);
        }
        self.request(number, connection, Some(id), request, expect);
        let patience = self.rnd.range(800, 3_000) * MS;
        self.after(
            patience,
            Event::TimedOut {
                client: number,
                ask: id,
                attempt,
            },
        );
    }

    fn register(&mut self, number: usize, id: AskId, group: GroupId) {
        let client = &mut self.clients[number];
        let Some(pending) = client.pending.get_mut(&id) else {
            return;
        };
        match Call::register(&client.session, group, String::new(), self.now / MS) {
            Ok(call) => pending.registration = Some(call),
            Err(error) => return self.give_up(number, id, &error),
        }
        self.try_ask(number, id);
    }

    fn give_up(&mut self, number: usize, id: AskId, error: &CallError) {
        match error {
            CallError::SessionLost => self.answer(number, id, Answer::Outcome(None)),
            _ => self.violate(format!("a call of client {number} failed: {error:?}")),
        }
    }

    /// An attempt has brought no reply.
    pub(crate) fn unanswered(&mut self, number: usize, id: AskId, node: ReplicaId) {
        let client = &mut self.clients[number];
        let Some(pending) = client.pending.get_mut(&id) else {
            return;
        };
        let retry = pending
            .current()
            .handle_failure(&client.session, node, &NoReply::Lost(String::new()));
        self.retry_later(number, id, &retry);
    }

    fn retry_later(&mut self, number: usize, id: AskId, retry: &Retry) {
        let client = &mut self.clients[number];
        let Some(pending) = client.pending.get_mut(&id) else {
            return;
        };
        pending.attempt += 1;
        let (attempt, group, hints) = (
            pending.attempt,
            pending.current().group(),
            pending.current().take_hints(),
        );
        let pause = pending.pauses.pause(retry.at_once, self.rnd.next() as u16);
        if let (Some(Bug::RetryUnderNewSequence), Ask::Update(op)) = (self.bug, &pending.ask) {
            pending.call = Call::update(pending.group, Update::new(FsOp::clone(op)));
        }
        if let Some(node) = hints.alive {
            client.silent.remove(&node);
        }
        if hints.refresh_members {
            self.refresh_members(number, group);
        }
        self.after(
            pause.as_millis() as u64 * MS,
            Event::Retry {
                client: number,
                ask: id,
                attempt,
            },
        );
    }

    /// The pause after a failed attempt is over.
    pub(crate) fn retry(&mut self, number: usize, id: AskId, attempt: u64) {
        if self.clients[number]
            .pending
            .get(&id)
            .is_some_and(|pending| pending.attempt == attempt)
        {
            self.try_ask(number, id);
            self.pump(number);
        }
    }

    /// Passes a reply to the session, then to the call that waits for it.
    pub(crate) fn replied(&mut self, number: usize, request: InFlight, reply: Reply) {
        let InFlight {
            connection,
            expect,
            ask,
            sent_at,
        } = request;
        let client = &mut self.clients[number];
        client.bugs.handle_reply(&client.session, connection, expect, &reply);
        let Some(id) = ask else { return };
        let Some(pending) = client.pending.get_mut(&id) else {
            return;
        };
        let waited = Duration::from_millis((self.now - sent_at) / MS);
        match pending
            .current()
            .handle_reply(&client.session, connection.node, &reply, waited)
        {
            Ok(Some(retry)) => self.retry_later(number, id, &retry),
            Ok(None) if pending.registration.take().is_some() => self.try_ask(number, id),
            Ok(None) => self.finish(number, id, reply),
            Err(error) => self.give_up(number, id, &error),
        }
        self.pump(number);
    }

    /// Records a call's answer and hands it to the application.
    fn finish(&mut self, client: usize, ask: AskId, reply: Reply) {
        let Some(pending) = self.clients[client].pending.remove(&ask) else {
            return;
        };
        let (group, since) = (pending.group, pending.since);
        match (reply, pending.ask, pending.command) {
            (Reply::Updated { outcome, .. }, _, Some(id)) => {
                self.ledger.seen.push(Observation::Replied {
                    at: self.now,
                    client,
                    id,
                    group,
                    outcome: outcome.clone(),
                });
                self.answer(client, ask, Answer::Outcome(Some(outcome)));
            }
            (
                Reply::Read { result, .. },
                Ask::Read {
                    op: op @ (ReadOp::At { .. } | ReadOp::Names { .. }),
                    ..
                },
                _,
            ) => {
                self.ledger.past_reads.push((group, op, result.clone()));
                self.answer(client, ask, Answer::Read(result));
            }
            (Reply::Read { result, position }, Ask::Read { op, linearizable, .. }, _) => {
                let read = |op, result, how| Observation::Read {
                    ask,
                    since,
                    client,
                    group,
                    op,
                    result,
                    index: position.index,
                    how,
                };
                self.ledger.seen.push(read(
                    op,
                    result.clone(),
                    if linearizable {
                        ReadSource::Primary
                    } else {
                        ReadSource::Replica
                    },
                ));
                for attr in attached(&result) {
                    let op = ReadOp::GetAttr { ino: attr.ino };
                    self.ledger
                        .seen
                        .push(read(op, Ok(ReadAnswer::Attr(Box::new(attr))), ReadSource::Replica));
                }
                self.answer(client, ask, Answer::Read(result));
            }
            (reply, asked, _) => self.violate(format!("client {client} took {reply:?} as the answer to {asked:?}")),
        }
    }
}

/// Attributes that came with names.
fn attached(result: &ReadResult) -> Vec<Attr> {
    match result {
        Ok(ReadAnswer::Lookup(Some((_, Some(attr))))) => vec![Attr::clone(attr)],
        Ok(ReadAnswer::Entries { entries, .. }) => entries
            .iter()
            .filter_map(|entry| entry.attr.as_deref().cloned())
            .collect(),
        _ => Vec::new(),
    }
}
