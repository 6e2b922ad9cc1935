//! Checks that a dead region stops only the calls that depend on it.
//!
//! A group is *dead* if all its initial members are in that region. An unfinished command with a dead destination is
//! *stuck*, and keeps its keys in the live groups too. A call may wait without limit only if it needs a dead group, or
//! conflicts with a stuck command. Every other call must end in time, even if it is queued behind a call that may wait.

use std::collections::BTreeSet;

use metadata::wire::read::ReadOp;
use multicast::OrderState;
use multicast::command::{Key, Mode};
use multicast::ids::GroupId;

use crate::network::End;
use crate::options::MS;
use crate::task_queue::Ask;
use crate::world::World;

/// How long a call may take, counted from the region's death at the earliest. Simulated clients notice a dead node only
/// by a timeout of up to 3 s, and may try two nodes around an election.
const PATIENCE_MS: u64 = 9_000;

/// Checks the calls that are in progress.
///
/// # Errors
/// The first call that has waited for too long.
pub fn check(world: &World) -> Result<(), String> {
    let Some((outage, died)) = world.options.faults.outage.zip(world.disaster_at()) else {
        return Ok(());
    };
    let is_dead = |group: &GroupId| {
        world.options.groups[group]
            .iter()
            .all(|id| world.options.nodes[id] == outage.region)
    };
    let dead: BTreeSet<GroupId> = world.options.groups.keys().copied().filter(is_dead).collect();

    for client in world
        .clients
        .iter()
        .filter(|client| !world.network.is_isolated(End::Client(client.number)))
    {
        let mut late = client
            .pending
            .values()
            .filter(|pending| world.now > pending.since.max(died) + PATIENCE_MS * MS);
        if let Some(pending) = late.find(|pending| !may_wait(world, &dead, &pending.ask)) {
            return Err(format!(
                "client {} has waited since {} ms for {:?}, which needs nothing of the dead groups {dead:?}",
                client.number,
                pending.since / MS,
                pending.ask
            ));
        }
    }
    Ok(())
}

/// Whether the call needs a dead group, or conflicts with a stuck command.
fn may_wait(world: &World, dead: &BTreeSet<GroupId>, ask: &Ask) -> bool {
    let waits_in = |group: GroupId, conflicts: &dyn Fn(Key, Mode) -> bool| {
        dead.contains(&group)
            || stuck_keys(world, dead, group)
                .into_iter()
                .any(|(key, mode)| conflicts(key, mode))
    };

    match ask {
        // Reads of history may wait: history stops advancing while any group is down.
        Ask::Read { op, .. } if op.past().is_some() || op.closed_moment().is_some() => true,
        Ask::Read { group, op, .. } => {
            let keys = [op.keys(), op.keys_if_missing(*group)].concat();
            let is_listing = matches!(op, ReadOp::ReadDir { .. } | ReadOp::Sorted { .. });
            // A stuck change of a directory's entries (`Add`) may block a listing, but no other read.
            waits_in(*group, &|key, mode| {
                keys.contains(&key) && (mode == Mode::Write || is_listing && mode == Mode::Add)
            })
        }
        Ask::Update(op) => op.destinations().iter().any(|destination| {
            waits_in(destination.group, &|key, stuck| {
                // An update that only relies on a directory (`Read`) must overtake stuck changes of its entries.
                let conflicts = |own: Mode| own.conflicts(stuck) && (own, stuck) != (Mode::Read, Mode::Add);
                destination
                    .footprint
                    .iter()
                    .any(|&(touched, own)| touched == key && conflicts(own))
            })
        }),
        _ => false,
    }
}

/// The keys in `group` of its unfinished commands that have a dead destination.
fn stuck_keys(world: &World, dead: &BTreeSet<GroupId>, group: GroupId) -> Vec<(Key, Mode)> {
    // Use the most advanced replica's state, because there is no primary during a hand-over.
    let states = world
        .nodes
        .values()
        .filter_map(|node| Some(node.replicas.get(&group)?.live.as_ref()?.ordering().order()));
    let newest = states.max_by_key(|order| order.applied());
    let commands = newest.into_iter().flat_map(OrderState::all_unfinished);
    let stuck = commands.filter(|command| command.groups().any(|destination| dead.contains(&destination)));
    stuck
        .flat_map(|command| command.footprint(group).unwrap_or_default().iter().copied())
        .collect()
}
