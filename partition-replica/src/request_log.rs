//! Debug events that follow one client request through a node: `RUST_LOG=info,partition_replica::request_log=debug`.
//!
//! `request` is the number in the mount's `call` span. Each mount counts for itself, and mounts may share a certificate
//! name (`peer`), so `connection` and `request` together identify a request here. `command` identifies an update on
//! every replica of every group, across retries.
//!
//! Fields are computed inside the macros, so a disabled event costs only the level check.

use metadata::wire::protocol::{Reply, Request};
use multicast::Change;
use multicast::ids::{CommandId, GroupId, LogIndex};
use replica::AppliedBatch;
use tracing::{Level, debug, enabled, field};

use crate::group::view::PendingRead;
use crate::server::client::{Client, Ticket};

/// The network thread has decoded a request.
pub fn received(client: &Client, request: u64, group: GroupId, body: &Request) {
    debug!(
        peer = client.name(),
        connection = client.number(),
        request,
        op = request_name(body),
        group = group.0,
        command = command_id(body).map(field::display),
        "request received"
    );
}

/// The replica's thread has taken a request from its mailbox.
pub fn dequeued(group: GroupId, ticket: &Ticket) {
    debug!(
        connection = ticket.client().number(),
        request = ticket.request(),
        group = group.0,
        "request dequeued"
    );
}

/// A read waits: for the log if `applied` is below the index that it needs, otherwise for a locked key.
pub fn parked(group: GroupId, read: &PendingRead, applied: LogIndex) {
    debug!(
        connection = read.ticket.client().number(),
        request = read.ticket.request(),
        group = group.0,
        needs = read.index.0,
        applied = applied.0,
        "read parked"
    );
}

/// A read touches too many rows for the current thread. Another thread answers it from a *read view*, a snapshot of the
/// replica's rows.
pub fn postponed(group: GroupId, ticket: &Ticket) {
    debug!(
        connection = ticket.client().number(),
        request = ticket.request(),
        group = group.0,
        "read needs a read view"
    );
}

/// One event for each entry of the batch that advances a command.
pub fn applied(group: GroupId, batch: &AppliedBatch) {
    if !enabled!(Level::DEBUG) {
        return;
    }
    for entry in batch.entries() {
        let (command, stage) = match &entry.change {
            Change::Locked(command) => (command.id, "prepared"),
            Change::Committed(id) => (*id, "committed"),
            Change::Executed(command) => (command.id, "executed"),
            Change::Aborted(command) => (command.id, "aborted"),
            Change::Refused(id) => (*id, "refused"),
            Change::Skipped(id) => (*id, "skipped"),
            Change::Nothing
            | Change::SessionOpened(_)
            | Change::SessionsClosed(_)
            | Change::Members(_)
            | Change::Level(_) => continue,
        };
        debug!(group = group.0, index = entry.index.0, %command, stage, "entry applied");
    }
}

/// A reply is about to enter the client's send queue.
pub fn replied(client: &Client, request: u64, body: &Reply) {
    debug!(
        peer = client.name(),
        connection = client.number(),
        request,
        reply = reply_name(body),
        "request answered"
    );
}

fn command_id(request: &Request) -> Option<CommandId> {
    if let Request::Update { command, .. } = request {
        Some(command.id)
    } else {
        None
    }
}

pub fn request_name(request: &Request) -> &'static str {
    match request {
        Request::OpenSession { .. } => "open session",
        Request::CloseSession { .. } => "close session",
        Request::KeepAlive { .. } => "keep alive",
        Request::Subscribe { .. } => "subscribe",
        Request::Update { .. } => "update",
        Request::Read { .. } => "read",
        Request::Status => "status",
        Request::Members => "members",
        Request::Open(_) | Request::Holding(_) => "open files",
        Request::Operate(_) => "operate",
        Request::Introduce(_) => "introduce",
        Request::Key { .. } => "key",
        Request::MakeRoom { .. } => "make room",
        Request::Traffic { .. } => "traffic",
        Request::ReportWriters(_) | Request::Writers { .. } | Request::ReportReads(_) => "writers",
    }
}

/// Summarises a reply without its payload, which may hold file names and contents.
fn reply_name(reply: &Reply) -> &str {
    match reply {
        Reply::Updated { outcome: Err(_), .. } | Reply::Read { result: Err(_), .. } => "operation failed",
        Reply::Updated { .. }
        | Reply::Read { .. }
        | Reply::Session(_)
        | Reply::Alive
        | Reply::Status(_)
        | Reply::Introduced { .. }
        | Reply::Key(..)
        | Reply::Room(_)
        | Reply::Writers(_)
        | Reply::Members(_) => "ok",
        Reply::Operated(_) => "operated",
        Reply::NotPrimary { .. } => "not primary",
        Reply::Behind { .. } => "behind",
        Reply::UnknownSession { .. } => "unknown session",
        Reply::UnknownGroup { .. } => "unknown group",
        Reply::Unavailable { why, .. } | Reply::Invalid(why) => why,
    }
}
