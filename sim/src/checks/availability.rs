//! While a region is dead, a call ends in time unless it needs one of that region's groups, or something that a command
//! with such a group is about to change. Waiting behind a call that does is no excuse.

use std::collections::BTreeSet;

use metadata::wire::read::ReadOp;
use multicast::OrderState;
use multicast::command::{Key, Mode};
use multicast::ids::GroupId;

use crate::network::End;
use crate::options::MS;
use crate::task_queue::Ask;
use crate::world::World;

/// Simulated clients notice a dead node only by a timeout of up to 3 s, and may try two of them around an election.
const PATIENCE_MS: u64 = 9_000;

/// Checks the calls that are in progress.
///
/// # Errors
/// The first call that has waited for too long.
pub fn check(world: &World) -> Result<(), String> {
    let Some((outage, died)) = world.options.faults.outage.zip(world.disaster_at()) else { return Ok(()) };
    let is_dead =
        |group: &GroupId| world.options.groups[group].iter().all(|id| world.options.nodes[id] == outage.region);
    let dead: BTreeSet<GroupId> = world.options.groups.keys().copied().filter(is_dead).collect();

    for client in world.clients.iter().filter(|client| !world.network.is_isolated(End::Client(client.number))) {
        let mut late = client.pending.values().filter(|pending| world.now > pending.since.max(died) + PATIENCE_MS * MS);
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

fn may_wait(world: &World, dead: &BTreeSet<GroupId>, ask: &Ask) -> bool {
    let waits_in = |group: GroupId, conflicts: &dyn Fn(Key, Mode) -> bool| {
        dead.contains(&group) || stuck_keys(world, dead, group).into_iter().any(|(key, mode)| conflicts(key, mode))
    };

    match ask {
        // History stands still with any group.
        Ask::Read { op, .. } if op.past().is_some() || op.closed_moment().is_some() => true,
        Ask::Read { group, op, .. } => {
            let keys = [op.keys(), op.keys_if_missing(*group)].concat();
            let is_listing = matches!(op, ReadOp::ReadDir { .. } | ReadOp::Sorted { .. });
            waits_in(*group, &|key, mode| {
                keys.contains(&key) && (mode == Mode::Write || is_listing && mode == Mode::Add)
            })
        }
        Ask::Update(op) => op.destinations().iter().any(|destination| {
            waits_in(destination.group, &|key, stuck| {
                let conflicts = |own: Mode| own.conflicts(stuck) && (own, stuck) != (Mode::Read, Mode::Add);
                destination.footprint.iter().any(|&(touched, own)| touched == key && conflicts(own))
            })
        }),
        _ => false,
    }
}

/// The keys in `group` of its unfinished commands that have a dead destination.
fn stuck_keys(world: &World, dead: &BTreeSet<GroupId>, group: GroupId) -> Vec<(Key, Mode)> {
    // Not the primary's state: there is none during a hand-over.
    let states =
        world.nodes.values().filter_map(|node| Some(node.replicas.get(&group)?.live.as_ref()?.ordering().order()));
    let newest = states.max_by_key(|order| order.applied());
    let commands = newest.into_iter().flat_map(OrderState::all_unfinished);
    let stuck = commands.filter(|command| command.groups().any(|destination| dead.contains(&destination)));
    stuck.flat_map(|command| command.footprint(group).unwrap_or_default().iter().copied()).collect()
}
