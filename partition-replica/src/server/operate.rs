//! Membership queries and operators' requests. Every change requires an operator's rights.
//!
//! Requests for a replica's protocol, such as a change of members, go into that replica's mailbox with their `Ticket`,
//! through which the client gets the reply. Requests that need the disk run on a blocking thread.
//!
//! A group's *level* is its feature version, which determines what its log may contain. To *force* a group is to
//! make one replica its only voter, without consensus.

use std::sync::Arc;

use metadata::read::leftovers::leftovers;
use metadata::wire::operate::{Directory, GroupMembers, NodeAddress, Operated, Operation, Refusal};
use metadata::wire::protocol::Reply;
use multicast::Level;
use multicast::ids::{GroupId, LogIndex};
use multicast::safeguard::Safeguard;

use super::access;
use super::client::Ticket;
use crate::audit::dropped;
use crate::copy::CatchUps;
use crate::group::mailbox::Input;
use crate::node::NodeContext;

/// The memberships and node addresses known here, some of which the client may never have heard of.
pub fn directory(shared: &NodeContext) -> Directory {
    let known = shared.router.members();
    let group = |group: GroupId| {
        let header = shared.replicas.get(group).map(|replica| replica.view.header());
        let applied = header
            .filter(|header| !header.is_quarantined)
            .map(|header| header.applied);
        Some(GroupMembers {
            group,
            members: known.of(group)?,
            applied,
        })
    };
    let nodes = shared.nodes.all().into_iter().map(|node| NodeAddress {
        number: node.number,
        name: node.name,
        region: node.region,
        address: node.address,
    });
    Directory {
        groups: known.groups().into_iter().filter_map(group).collect(),
        nodes: nodes.collect(),
    }
}

/// Executes or refuses an operator's request.
pub fn handle(shared: &Arc<NodeContext>, operation: Operation, ticket: Ticket) {
    let refuse = |ticket: Ticket, why| ticket.reply(Reply::Operated(Operated::Refused(why)));
    // Any client but a tenant may ask for a probe. Only a tenant's client has an admission.
    let is_harmless = matches!(operation, Operation::ProbeBuckets { .. }) && ticket.client().admission().is_none();
    if !access::is_operator(shared, ticket.client()) && !is_harmless {
        tracing::warn!(
            peer = ticket.client().name(),
            ?operation,
            "refused a request that needs the operator certificate"
        );
        return refuse(ticket, Refusal::NotPermitted);
    }
    let group = operation.group();
    if let Some(problem) = protects_old_replica(shared, &operation) {
        return refuse(ticket, Refusal::Failed(problem));
    }
    let replica = shared.replicas.get(group);
    match (operation, replica) {
        (Operation::Change { change, .. }, Some(replica)) => {
            tracing::info!(%group, ?change, "an operator is changing the group's members");
            replica.mailbox.push(Input::Change {
                change,
                from_version: None,
                ticket,
            });
        }
        (Operation::ChangeFrom { version, change, .. }, Some(replica)) => {
            replica.mailbox.push(Input::Change {
                change,
                from_version: Some(version),
                ticket,
            });
        }
        (
            Operation::Force {
                replica: named,
                incarnation,
                keep,
                ..
            },
            Some(replica),
        ) => {
            replica.mailbox.push(Input::Force {
                named: (named, incarnation),
                keep,
                ticket,
            });
        }
        (
            Operation::Rebuild {
                replica: named,
                incarnation,
                ..
            },
            Some(replica),
        ) => {
            tracing::warn!(%group, "an operator requested a rebuild of this replica by state transfer");
            replica.mailbox.push(Input::Rebuild {
                named: (named, incarnation),
                ticket,
            });
        }
        (operation @ (Operation::RaiseLevel { level, .. } | Operation::ForceLevel { level, .. }), Some(replica)) => {
            let is_forced = matches!(operation, Operation::ForceLevel { .. });
            if let Some(problem) = level_blocker(shared, group, level, is_forced) {
                return refuse(ticket, Refusal::Failed(problem));
            }
            tracing::info!(%group, %level, is_forced, "an operator is raising the group's level");
            // An unreachable member may return with its old program at any time.
            if is_forced {
                shared.router.require_level(level);
            }
            replica.mailbox.push(Input::RaiseLevel { level, ticket });
        }
        (Operation::Skip { index, .. }, Some(replica)) => {
            tracing::warn!(%group, index = index.0, "an operator is making the group skip an entry");
            replica.mailbox.push(Input::Skip { index, ticket });
        }
        (
            Operation::Change { .. }
            | Operation::ChangeFrom { .. }
            | Operation::Skip { .. }
            | Operation::Force { .. }
            | Operation::Rebuild { .. }
            | Operation::Leftovers { .. }
            | Operation::CatchUp { .. }
            | Operation::Dropped { .. }
            | Operation::HearForce { .. }
            | Operation::RaiseLevel { .. }
            | Operation::ForceLevel { .. },
            None,
        ) => ticket.reply(Reply::UnknownGroup { group }),
        (Operation::Leftovers { from, .. }, Some(replica)) => on_disk(shared, ticket, move |_| {
            let found = replica
                .view
                .with_state(|store| leftovers(store, from))
                .filter(|_| !replica.view.is_closed());
            found
                .map(|found| Operated::Leftovers(Box::new(found)))
                .ok_or(Refusal::Quarantined)
        }),
        (Operation::CatchUp { run, .. }, Some(replica)) => {
            let polled = CatchUps::poll(shared, replica, run);
            ticket.reply(Reply::Operated(polled.unwrap_or_else(Operated::Refused)));
        }
        (Operation::HearForce { number, .. }, Some(replica)) => {
            replica.mailbox.push(Input::Forced(number));
            ticket.reply(Reply::Operated(Operated::Heard));
        }
        (Operation::Dropped { after, .. }, Some(_)) => on_disk(shared, ticket, move |shared| {
            let dropped = dropped::read(&shared.wal, group, after);
            let dropped = dropped.map_err(|error| Refusal::Failed(error.to_string()))?;
            Ok(Operated::Dropped(Box::new(dropped)))
        }),
        (Operation::Discard { members, .. }, Some(replica))
            if members.has(shared.config.number, replica.incarnation) =>
        {
            tracing::warn!(%group, "giving up the entries that a force has dropped; a state transfer follows");
            replica.mailbox.push(Input::GiveUpOldState);
            ticket.reply(Reply::Operated(Operated::Rebuilding));
        }
        (Operation::Host { .. }, _) => on_disk(shared, ticket, move |shared| shared.host(group).map(Operated::Hosted)),
        (Operation::Unhost { members, .. } | Operation::Discard { members, .. }, _) => {
            on_disk(shared, ticket, move |shared| {
                shared.unhost(group, members).map(|()| Operated::Unhosted)
            });
        }
        (Operation::ProbeBuckets { samples }, _) => {
            let round = shared.probe_requests.lock().add(samples);
            ticket.reply(Reply::Operated(Operated::Probing(round)));
        }
        (Operation::CheckBlobs(check), _) => {
            let Some(services) = shared.access.services() else {
                return refuse(ticket, Refusal::Failed("the node is starting".into()));
            };
            let checking = services.check_blobs(check);
            tokio::spawn(async move {
                match checking.await {
                    Ok(sound) => ticket.reply(Reply::Operated(Operated::SoundBlobs(sound))),
                    Err(problem) => refuse(ticket, Refusal::Failed(problem)),
                }
            });
        }
        (Operation::Purge { through }, _) => {
            on_disk(shared, ticket, |shared| {
                shared
                    .purge(through)
                    .map(|()| Operated::Purged)
                    .map_err(Refusal::Failed)
            });
        }
    }
}

/// A replica that a force has left behind may have updates that no other has. Only `region return`, which saves those,
/// may end it. Returns the reason if the operation would delete or reuse such a replica.
fn protects_old_replica(shared: &NodeContext, operation: &Operation) -> Option<String> {
    let group = operation.group();
    let members = match operation {
        Operation::Unhost { members, .. } => members.clone(),
        Operation::Host { .. } => shared.router.members().of(group)?,
        _ => return None,
    };
    let replica = shared.replicas.get(group)?;
    let header = replica.view.header();

    // A member guards its state by itself, because it is overwritten only by a state transfer.
    let is_member = members.has(shared.config.number, replica.incarnation);
    let is_earlier = header.generation.number < members.times_forced();
    if is_member || !is_earlier || header.applied == LogIndex::ZERO || !Safeguard::OldReplicas.is_on() {
        return None;
    }
    let region = shared.config.node().map(|node| node.region.clone()).unwrap_or_default();
    Some(format!(
        "its replica is from before a failover or recovery, and may have updates that no other node has: save or \
         discard them with `globalfs region return {region}` first"
    ))
}

/// Answers a request that blocks on the disk.
fn on_disk(
    shared: &Arc<NodeContext>,
    ticket: Ticket,
    work: impl FnOnce(&Arc<NodeContext>) -> Result<Operated, Refusal> + Send + 'static,
) {
    let Some(permit) = shared.clients.report() else {
        return ticket.reply(Reply::Operated(Operated::Refused(Refusal::Failed(
            "the node is busy".into(),
        ))));
    };
    let shared = shared.clone();
    tokio::task::spawn_blocking(move || {
        ticket.reply(Reply::Operated(work(&shared).unwrap_or_else(Operated::Refused)));
        drop(permit);
    });
}

/// The reason why the group cannot be raised to `level`, if any: the raise would shut out a member that does not
/// support it. With `is_forced`, unreachable members are no reason.
fn level_blocker(shared: &NodeContext, group: GroupId, level: Level, is_forced: bool) -> Option<String> {
    if level > Level::NEWEST {
        return Some(format!("this node's version supports no level above {}", Level::NEWEST));
    }
    for member in &shared.router.members().of(group)?.members {
        let name = shared.name_of_node(member.replica);
        match shared.level_of_node(member.replica) {
            Some(supported) if supported < level => {
                return Some(format!(
                    "{name} runs a version that does not support level {level}: upgrade it first"
                ));
            }
            None if !is_forced => {
                return Some(format!(
                    "{name} is unreachable, so the levels that it supports are unknown: start it first"
                ));
            }
            _ => {}
        }
    }
    None
}
