//! Decodes, admits and dispatches a client's requests, in order of arrival.
//!
//! No client may exhaust the node, so a request passes three limits before it is handled: the client's send queue must
//! be at most half full, a tenant must be within its request rate, and the client's requests in flight must leave room.
//! Updates and linearizable reads then go to the replica's thread; other reads start on the current thread.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use metadata::read::answer::ENTRIES_MAX;
use metadata::wire::codec;
use metadata::wire::footprint::{key_access, key_records, key_topology};
use metadata::wire::op::FsOp;
use metadata::wire::outcome::{Errno, OpError};
use metadata::wire::protocol::{Position, Reply, Request, ToClient};
use metadata::wire::read::ReadOp;
use multicast::command::{Command, Key};
use multicast::core::SessionChange;
use multicast::ids::GroupId;
use net::FrameReceiver;
use serde_json::json;

use super::access::{self, EXPENSIVE_REQUEST};
use super::client::{Client, InFlightMax, RequestClass, Ticket};
use super::{levels, log_first, operate};
use crate::config::Limits;
use crate::group::mailbox::{Burst, Input};
use crate::group::view::PendingRead;
use crate::node::NodeContext;
use crate::replicas::ReplicaHandle;
use crate::request_log;

/// Most requests of one client handled before yielding to others.
const RECEIVE_FRAMES_MAX: usize = 64;

/// Polling interval while a client's send queue drains.
const DRAIN_PAUSE: Duration = Duration::from_millis(2);
/// Estimated size of a directory entry with an average name.
const ENTRY_BYTES: usize = 64;
/// Estimated size of an inode's attributes.
const ATTR_BYTES: usize = 100;
/// Estimated size of a file's attributes with inline data or a few dozen extents.
const CONTENT_BYTES: usize = 4096;

/// Serves a client until it disconnects or violates the protocol.
pub async fn serve(shared: &Arc<NodeContext>, client: &Arc<Client>, mut receiver: FrameReceiver) {
    let limits = &shared.config.limits;
    let max = InFlightMax {
        requests: limits.client_requests_max,
        bytes: limits.client_request_bytes_max,
    };
    let mut frames = Vec::new();
    loop {
        match receiver.recv_many(&mut frames, RECEIVE_FRAMES_MAX).await {
            Ok(0) => return,
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(peer = client.name(), %error, "client connection lost");
                return;
            }
        }
        // A burst defers waking the replicas' threads, so `wake` must precede every wait below.
        let mut burst = Burst::default();
        for frame in frames.drain(..) {
            let mut message = match codec::decode_to_node(&frame) {
                Ok(message) => message,
                Err(error) => {
                    tracing::warn!(
                        peer = client.name(), %error,
                        "disconnecting a client after a malformed request; check its version"
                    );
                    return;
                }
            };
            if client.is_cut_off() {
                return;
            }
            if is_behind(client, limits) {
                burst.wake();
                drain(client, limits).await;
            }

            let (kind, group) = kind(&message.body);
            request_log::received(client, message.request, group, &message.body);
            let bytes = frame.len().max(reply_bytes(&message.body));
            let pause = client.spend(weight(&message.body, frame.len()));
            if !pause.is_zero() {
                burst.wake();
                tokio::time::sleep(pause).await;
            }

            let mut ticket = client.admit_now(message.request, bytes, kind, max);
            if ticket.is_none() {
                burst.wake();
                ticket = client.admit(message.request, bytes, kind, max).await;
            }

            match ticket.map(|ticket| ticket.timed(shared.clients.meter(&message.body), frame.len())) {
                // A tenant may have been revoked while its request waited.
                Some(_) if client.is_cut_off() => return,
                Some(ticket) => match refusal(shared, client, &mut message.body) {
                    Some(refusal) => ticket.reply(refusal),
                    None => handle(shared, message.body, ticket, &mut burst),
                },
                None => client.push(&ToClient::Reply {
                    request: message.request,
                    body: unavailable(group, "the client has too many updates in progress"),
                }),
            }
        }
        drop(burst);
        tokio::task::yield_now().await;
    }
}

/// The reply to a request that this client may not send now, or `None` if the request may proceed.
fn refusal(shared: &NodeContext, client: &Client, request: &mut Request) -> Option<Reply> {
    levels::refusal(shared, client, request).or_else(|| access::refusal(shared, client, request))
}

/// Backpressure: waits until the client's send queue is at most half full. Replies to its requests in flight fit into
/// the other half.
async fn drain(client: &Client, limits: &Limits) {
    while is_behind(client, limits) && !client.is_cut_off() {
        tokio::time::sleep(DRAIN_PAUSE).await;
    }
}

fn is_behind(client: &Client, limits: &Limits) -> bool {
    let (frames, bytes) = client.queued();
    frames > limits.client_queue_frames_max / 2 || bytes > limits.client_queue_bytes_max / 2
}

/// How many times a request counts against a tenant's rate.
fn weight(request: &Request, frame_bytes: usize) -> u32 {
    match request {
        Request::OpenSession { .. } | Request::Subscribe { .. } | Request::Key { .. } | Request::MakeRoom { .. } => {
            EXPENSIVE_REQUEST
        }
        // One more for each 4 KiB of the request and each 32 KiB of the expected reply.
        _ => 1 + (frame_bytes / (4 << 10) + reply_bytes(request) / (32 << 10)) as u32,
    }
}

/// The estimated size of a large reply; zero for requests with small replies.
fn reply_bytes(request: &Request) -> usize {
    match request {
        Request::Read {
            op: ReadOp::ReadDir { limit, plus, .. },
            ..
        } => {
            let entries = usize::try_from(*limit).unwrap_or(usize::MAX).min(ENTRIES_MAX);
            entries * if *plus { ENTRY_BYTES + ATTR_BYTES } else { ENTRY_BYTES }
        }
        Request::Read {
            op: ReadOp::Sorted { page, .. },
            ..
        } => {
            let entries = usize::try_from(page.limit).unwrap_or(usize::MAX).min(ENTRIES_MAX);
            entries * (ENTRY_BYTES + ATTR_BYTES + metadata::wire::publish::PAGE_XATTR_BYTES / ENTRIES_MAX)
        }
        Request::Read {
            op: ReadOp::Content { .. } | ReadOp::Layout { .. },
            ..
        } => CONTENT_BYTES,
        Request::Read {
            op: ReadOp::At { .. } | ReadOp::Snapshots | ReadOp::Names { .. },
            ..
        } => CONTENT_BYTES,
        Request::Read {
            op: ReadOp::Touched { .. },
            ..
        } => metadata::rows::history::index::PAGE_ITEMS * ENTRY_BYTES,
        Request::Read { .. }
        | Request::OpenSession { .. }
        | Request::CloseSession { .. }
        | Request::KeepAlive { .. }
        | Request::Subscribe { .. }
        | Request::Update { .. }
        | Request::Status
        | Request::Members
        | Request::Open(_)
        | Request::Holding(_)
        | Request::Traffic { .. }
        | Request::ReportWriters(_)
        | Request::ReportReads(_)
        | Request::Writers { .. }
        | Request::Introduce(_)
        | Request::Key { .. }
        | Request::MakeRoom { .. }
        | Request::Operate(_) => 0,
    }
}

/// A request's admission class and its group; the global group if it names none.
fn kind(request: &Request) -> (RequestClass, GroupId) {
    match request {
        Request::Update { group, .. }
        | Request::OpenSession { group, .. }
        | Request::CloseSession { group, .. }
        | Request::MakeRoom { group, .. } => (RequestClass::Update, *group),
        Request::KeepAlive { .. }
        | Request::Open(_)
        | Request::Holding(_)
        | Request::Traffic { .. }
        | Request::ReportWriters(_)
        | Request::ReportReads(_)
        | Request::Writers { .. }
        | Request::Status
        | Request::Members
        | Request::Introduce(_)
        | Request::Key { .. } => (RequestClass::Other, GroupId::GLOBAL),
        Request::Operate(operation) => (RequestClass::Update, operation.group()),
        Request::Subscribe { group, .. } | Request::Read { group, .. } => (RequestClass::Other, *group),
    }
}

fn unavailable(group: GroupId, why: &str) -> Reply {
    Reply::Unavailable { group, why: why.into() }
}

fn handle(shared: &Arc<NodeContext>, request: Request, mut ticket: Ticket, burst: &mut Burst) {
    match request {
        Request::OpenSession { group, session, label } => {
            let label = shared.labels.on_open(session, ticket.client(), &label);
            shared.older_clients.describe(ticket.client(), &label);
            tracing::info!(%group, %session, label, peer = ticket.client().name(), "opening a session");
            shared.audit.note(|| {
                let (identity, session) = (ticket.client().identity(), session.to_string());
                json!({ "event": "session", "identity": identity, "session": session, "label": label })
            });
            shared.leases.lock().note(session, shared.clock.now());
            to_thread(shared, group, ticket, burst, |ticket| Input::Session {
                change: SessionChange::Open(session),
                ticket,
            });
        }
        Request::CloseSession { group, session } => {
            shared.labels.on_close(session);
            to_thread(shared, group, ticket, burst, |ticket| Input::Session {
                change: SessionChange::Close(session),
                ticket,
            });
        }
        Request::KeepAlive { session } => {
            shared.labels.on_keep_alive(session, ticket.client());
            shared.leases.lock().note(session, shared.clock.now());
            ticket.client().send_levels(&shared.replicas);
            ticket.reply(Reply::Alive);
        }
        Request::Subscribe { group, session } => {
            if let Some((group, ticket)) = find(shared, group, ticket) {
                group.view.subscribe(session, ticket);
            }
        }
        Request::Update { group, mut command } => {
            // A restore or a failover has continued the cluster without this node.
            if let Some(why) = shared.superseded.read().as_deref() {
                return ticket.reply(unavailable(group, why));
            }

            shared.leases.lock().note(command.id.session, shared.clock.now());
            let client = ticket.client();
            if let Some(why) = objection(shared, client, &command) {
                tracing::warn!(peer = client.name(), "refused an update: {why}");
                shared.audit.note_refusal(client, "update", why);
                let (outcome, position) = (Err(OpError::Errno(Errno::NotPermitted)), Position::default());
                return ticket.reply(Reply::Updated {
                    outcome,
                    position,
                    is_noted: false,
                    elsewhere: Vec::new(),
                });
            }
            let op = single_group_op(&command);
            if let Some(group) = unknown_group(shared, &command, op.as_ref()) {
                // While the lookup runs the client may retry. Once it has failed, the group counts as nonexistent.
                if shared.router.discover_members(group) {
                    return ticket.reply(unavailable(group, "no node has reported the group's members yet"));
                }
                let (outcome, position) = (Err(OpError::Errno(Errno::Invalid)), Position::default());
                return ticket.reply(Reply::Updated {
                    outcome,
                    position,
                    is_noted: false,
                    elsewhere: Vec::new(),
                });
            }
            // A tenant's payload has another encoding, and no tenant's mount commits files to the log first.
            if let Some(op) = op
                && !codec::is_from_tenant(&command.payload)
            {
                log_first::withhold_bytes(shared, group, op, &mut command);
            }
            to_thread(shared, group, ticket, burst, |ticket| Input::Submit {
                command: Arc::new(command),
                ticket,
            });
        }
        Request::Read {
            group,
            session,
            clock,
            linearizable,
            op,
        } => {
            ticket.audit = shared.audit.is_on().then(|| shared.audit.clone());
            let patience = u64::try_from(shared.config.timeouts.parked_read.as_nanos()).unwrap_or(u64::MAX);
            let deadline = shared.clock.now() + patience;
            let (index, effects) = (clock.index(group), clock.effects(group));
            let read = |ticket| PendingRead {
                ticket,
                session,
                index,
                effects,
                op,
                deadline,
            };
            if linearizable {
                to_thread(shared, group, ticket, burst, |ticket| Input::Linearize(read(ticket)));
            } else if let Some((group, ticket)) = find(shared, group, ticket) {
                // Answer inline: it takes microseconds and wakes no other thread.
                let must_report_lag = group.view.serve(read(ticket));
                if must_report_lag {
                    burst.push(&group.mailbox, Input::ReaderWaits);
                }
            }
        }
        Request::Status => {
            let shared = shared.clone();
            let Some(permit) = shared.clients.report() else {
                return ticket.reply(unavailable(GroupId::GLOBAL, "too many status requests are in progress"));
            };
            // Asks every replica's thread.
            tokio::task::spawn_blocking(move || {
                match serde_json::to_vec(&shared.status()) {
                    Ok(json) => ticket.reply(Reply::Status(Bytes::from(json))),
                    Err(error) => ticket.reply(Reply::Invalid(error.to_string())),
                }
                drop(permit);
            });
        }
        // The files that a read-only mount without a session has open.
        Request::Open(inodes) => {
            shared.mirrors.note_open(&inodes);
            ticket.reply(Reply::Alive);
        }
        // The removed files that a session may still need.
        Request::Holding(holding) => {
            shared.leases.lock().note_holding(shared.clock.now(), holding);
            ticket.reply(Reply::Alive);
        }
        Request::Traffic {
            session,
            label,
            read_bytes,
            written_bytes,
        } => {
            let label = shared.labels.on_open(session, ticket.client(), &label);
            shared.older_clients.describe(ticket.client(), &label);
            shared.traffic.lock().add(read_bytes, written_bytes);
            ticket.reply(Reply::Alive);
        }
        Request::ReportWriters(report) => {
            let is_tenant = ticket.client().admission().is_some();
            shared
                .writers
                .lock()
                .add(shared.clock.uptime_ms() / 1000, &report, is_tenant);
            ticket.reply(Reply::Alive);
        }
        Request::ReportReads(mut reads) => {
            reads.retain(|(group, _)| shared.router.members().knows(*group));
            for (group, count) in reads {
                let mut totals = shared.group_reads.lock();
                let total = totals.entry(group.0).or_default();
                *total = total.wrapping_add(count.into());
            }
            ticket.reply(Reply::Alive);
        }
        Request::Writers { seconds } => {
            let shared = shared.clone();
            let Some(permit) = shared.clients.report() else {
                return ticket.reply(unavailable(GroupId::GLOBAL, "too many status requests are in progress"));
            };
            tokio::task::spawn_blocking(move || {
                let sum = shared.writers.lock().sum(shared.clock.uptime_ms() / 1000, seconds);
                ticket.reply(Reply::Writers(sum));
                drop(permit);
            });
        }
        Request::Members => ticket.reply(Reply::Members(operate::directory(shared))),
        Request::Operate(operation) => {
            shared
                .audit
                .note(|| json!({ "event": "operator", "identity": ticket.client().identity(), "request": operation }));
            operate::handle(shared, operation, ticket);
        }
        Request::Key { label, version, .. } => {
            let reply = access::key(shared, ticket.client(), label, version);
            ticket.reply(reply);
        }
        Request::MakeRoom { label, group, growth } => access::make_room(shared, label, (group, growth), ticket),
        Request::Introduce(_) => ticket.reply(Reply::Invalid("only tenants introduce themselves".into())),
    }
}

/// The reason why this client may not send this command; `None` if it may.
fn objection(shared: &NodeContext, client: &Client, command: &Command) -> Option<&'static str> {
    if !access::is_operator(shared, client)
        && (touches(command, key_topology()) || !shared.mirrors.allows(client.peer(), command))
    {
        return Some("the client's certificate does not allow this update");
    }
    // A tenant's command has passed `access::refusal`, so if it touches this key, it is the join of a machine.
    if touches(command, key_access())
        && !(access::is_operator(shared, client) || access::is_member(shared, client) || client.admission().is_some())
    {
        return Some("the client's certificate does not allow changing tenants or keys");
    }
    // Operators run the command lines that `status` prints from these records.
    if touches(command, key_records()) && !(access::is_operator(shared, client) || access::is_member(shared, client)) {
        return Some("the client's certificate does not allow recording commands or buckets");
    }
    None
}

/// True if the command declares this key of the global group in its footprint. An update with a false footprint is
/// refused later.
fn touches(command: &Command, global: Key) -> bool {
    command
        .footprint(GroupId::GLOBAL)
        .unwrap_or_default()
        .iter()
        .any(|(key, _)| *key == global)
}

/// Finds a destination or placement that is not known here, perhaps because it was founded recently. Nothing may be
/// placed in a group that does not exist. The check does not depend on the state, so a refusal is never logged.
fn unknown_group(shared: &NodeContext, command: &Command, op: Option<&FsOp>) -> Option<GroupId> {
    let placement = match op {
        Some(FsOp::SetPlacement { placement, .. }) => Some(*placement),
        _ => None,
    };
    let mut named = command.groups().chain(placement);
    named.find(|group| !shared.router.members().knows(*group))
}

/// The operation of a command of one group, if it can be decoded.
fn single_group_op(command: &Command) -> Option<FsOp> {
    if command.is_multi_group() {
        return None;
    }
    codec::decode_op(&command.payload).ok()
}

/// Returns the group's replica with the ticket, or answers `UnknownGroup` if this node has no such replica.
fn find(shared: &NodeContext, group: GroupId, ticket: Ticket) -> Option<(Arc<ReplicaHandle>, Ticket)> {
    match shared.replicas.get(group) {
        Some(found) => Some((found, ticket)),
        None => {
            if !shared.router.members().knows(group) {
                // The client may next ask this node for the group's members.
                shared.router.discover_members(group);
            }
            ticket.reply(Reply::UnknownGroup { group });
            None
        }
    }
}

/// Queues the request for the thread of the group's replica, or answers `UnknownGroup`.
fn to_thread(
    shared: &NodeContext,
    group: GroupId,
    ticket: Ticket,
    burst: &mut Burst,
    input: impl FnOnce(Ticket) -> Input,
) {
    if let Some((found, ticket)) = find(shared, group, ticket) {
        burst.push(&found.mailbox, input(ticket));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn client_that_reads_slower_than_it_asks_must_wait() {
        let limits = Limits {
            client_queue_frames_max: 4,
            ..Limits::default()
        };
        let client = Client::test(1);
        let alive = |request| {
            client.push(&ToClient::Reply {
                request,
                body: Reply::Alive,
            })
        };
        alive(1);
        alive(2);
        let within = |limit| tokio::time::timeout(limit, drain(&client, &limits));
        within(test_tier::HANG).await.unwrap();
        alive(3);
        assert!(within(10 * DRAIN_PAUSE).await.is_err());
        client.taken();
        within(test_tier::HANG).await.unwrap();
    }
}
