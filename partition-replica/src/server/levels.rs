//! Refuses the requests of a client that does not know the level of the node's groups.
//!
//! - A client of the previous release would ignore the rules of the newest level. Once any group on the node has that
//!   level, the client's requests are answered as invalid. Its program shows that answer at once, whereas it would take
//!   a closed connection for an outage, and wait. The primary repeats the check where it orders an update.
//! - No client knows the levels below [`Level::PREVIOUS`](multicast::Level::PREVIOUS). A group at one of them serves
//!   nobody until it [is raised](replica::upgrade), except for what operators and nodes need to get there.

use metadata::wire::protocol::{OUTDATED, Reply, Request};
use metadata::wire::read::ReadOp;
use multicast::Level;
use multicast::ids::GroupId;
use replica::Connection;

use super::client::Client;
use crate::node::NodeContext;

/// The reply to a request that the levels forbid, or `None` if it may proceed.
pub(super) fn refusal(shared: &NodeContext, client: &Client, request: &Request) -> Option<Reply> {
    // The older program would replace a refusal of these two by words of its own.
    let is_report = matches!(request, Request::Status | Request::Members);
    if !is_report && is_outdated(shared, client.level()) {
        return Some(Reply::Invalid(OUTDATED.into()));
    }

    let group = group_to_serve(request)?;
    if !shared.replicas.get(group)?.awaits_raise() {
        return None;
    }
    Some(match shared.upgrade_obstacle() {
        Some(obstacle) => Reply::Unavailable {
            group,
            why: obstacle.to_string(),
        },
        // The raise is under way, or this replica lags behind it. This answer makes the client try the others.
        None => Reply::UnknownGroup { group },
    })
}

/// Whether the node refuses a program that knows no level above this one.
pub(super) fn is_outdated(shared: &NodeContext, program_level: Level) -> bool {
    program_level < Level::NEWEST && program_level < shared.replicas.highest_level()
}

/// The group whose level the request depends on. The topology is the same at all levels, and tells where the nodes are.
fn group_to_serve(request: &Request) -> Option<GroupId> {
    match request {
        Request::Read {
            op: ReadOp::Topology { .. },
            ..
        } => None,
        Request::Read { group, .. }
        | Request::Update { group, .. }
        | Request::OpenSession { group, .. }
        | Request::CloseSession { group, .. } => Some(*group),
        _ => None,
    }
}
