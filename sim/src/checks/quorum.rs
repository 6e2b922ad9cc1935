//! Checks primaries against the disks during the run: a majority has promised a primary's ballot and has stored each
//! entry that it commits. Also checks that logs have no holes.

use multicast::ids::{Ballot, GroupId, LogIndex, ReplicaId};
use multicast::{Member, Membership};

use crate::disk::LogImage;
use crate::world::{Address, World};

/// The ballot and commit index up to which a primary has been checked.
#[derive(Clone, Copy, Debug, Default)]
pub struct QuorumCursor {
    ballot: Ballot,
    committed: LogIndex,
}

impl World {
    /// Must be called after any input that may let a replica lead or commit, before its membership changes.
    pub(crate) fn check_quorums(&mut self, address: Address) {
        let (group, id) = address;
        let Some(node) = self.nodes.get(&id) else { return };
        let Some(live) = node.replicas.get(&group).and_then(|replica| replica.live.as_ref()) else {
            return;
        };
        let core = live.ordering();
        if core.primary() != Some(id) {
            return;
        }
        let (status, checked) = (core.status(), live.checked);
        let (ballot, committed) = (status.promised, status.committed);
        if self.ledger.forks.get(&group).is_some_and(|fork| ballot < fork.ballot) {
            // The survivors may have replaced what they had acknowledged to this primary.
            return;
        }
        if checked.ballot < ballot && !self.majority(group, &status.membership, |image| image.promised >= ballot) {
            return self.violate(format!(
                "{id} leads {group} in {ballot:?}, which no majority of voters has promised"
            ));
        }
        // Entries committed before this ballot had another quorum. An entry that the primary has not logged yet is
        // covered by the check of a later one.
        let is_own = checked.ballot == ballot && checked.committed < committed;
        let entry = node.disk.ballot(group, committed).filter(|_| is_own);
        if let Some(of) = entry {
            let has = |image: &LogImage| {
                let first = image.entries.first_key_value().map(|(&index, _)| index);
                // A log that has been trimmed past the entry counts as having it.
                let is_dropped = first.is_some_and(|first| first > committed);
                is_dropped || image.entries.get(&committed).is_some_and(|entry| entry.ballot == of)
            };
            if !self.majority(group, &status.membership, has) {
                return self.violate(format!(
                    "{id} treats entry {committed} of {group} as committed, but no majority of voters has it"
                ));
            }
        }
        let node = self.nodes.get_mut(&id).and_then(|node| node.replicas.get_mut(&group));
        if let Some(live) = node.and_then(|replica| replica.live.as_mut()) {
            live.checked = QuorumCursor { ballot, committed };
        }
    }

    /// True if `holds` on the disks of a majority. A lost disk counts in favour, since it may have held.
    fn majority(&self, group: GroupId, members: &Membership, holds: impl Fn(&LogImage) -> bool) -> bool {
        let is_so = |voter: &&Member| {
            let is_there = self.incarnation(group, voter.replica) == Some(voter.incarnation);
            let node = self.nodes.get(&voter.replica).filter(|_| is_there);
            node.is_none_or(|node| holds(&node.disk.durable(group)))
        };
        members.voters().filter(is_so).count() >= members.quorum_size()
    }

    /// Checks a log for holes; called after each write.
    pub(crate) fn check_log(&mut self, group: GroupId, id: ReplicaId) {
        let hole = self.nodes.get(&id).and_then(|node| node.disk.hole(group));
        if let Some((from, until)) = hole {
            self.violate(format!(
                "the log of {group} at {id} spans {from} to {until}, but has a gap"
            ));
        }
    }
}

/// Checks at the end that each log, up to its applied index, has the records that the group applied.
///
/// # Errors
/// The first record that differs.
pub fn check(world: &World) -> Result<(), String> {
    for (node, &group, replica) in world
        .nodes
        .values()
        .flat_map(|node| node.replicas.iter().map(move |(group, replica)| (node, group, replica)))
    {
        let Some(live) = &replica.live else { continue };
        let applied = live.ordering().order().applied();
        for (index, record) in node.disk.records(group, applied) {
            let is_abandoned = world.ledger.is_abandoned(group, index, node.disk.ballot(group, index));
            if !is_abandoned && world.ledger.record(group, index).is_some_and(|known| known != record) {
                return Err(format!(
                    "the log of {group} at {} has a different entry at {index}",
                    node.id
                ));
            }
        }
    }
    Ok(())
}
