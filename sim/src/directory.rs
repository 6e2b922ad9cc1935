//! A simulated node's *directory*: the newest membership of each group that it knows. Replicas move between nodes, so
//! groups must find each other's present members. As in a real node, all its replicas share the directory, and messages
//! for a replica that has left are answered with the group's membership.
//!
//! An `Address` is a group and a node, which together name one replica. A replica is `live` while it runs.

use std::collections::BTreeMap;

use multicast::ids::{GroupId, ReplicaId};
use multicast::{Membership, Message};

use crate::world::{Address, World};

/// The newest membership of each group that a node knows.
#[derive(Debug, Default)]
pub struct Directory {
    known: BTreeMap<GroupId, Membership>,
    /// The durable copy, to which a crash reverts.
    saved: BTreeMap<GroupId, Membership>,
}

impl Directory {
    /// True for a newer version than the known one; the founding membership never is.
    fn is_news(&self, group: GroupId, members: &Membership) -> bool {
        members.version > self.known.get(&group).map_or(0, |known| known.version)
    }

    /// Makes the known memberships durable.
    pub fn save(&mut self) {
        self.saved.clone_from(&self.known);
    }

    /// Reverts to the durable copy.
    pub fn crash(&mut self) {
        self.known.clone_from(&self.saved);
    }
}

impl World {
    /// Passes the memberships that a replica has learned to the node's other replicas.
    pub(crate) fn share_members(&mut self, (group, id): Address) {
        let Some(node) = self.nodes.get(&id) else { return };
        let Some(live) = node.replicas.get(&group).and_then(|replica| replica.live.as_ref()) else {
            return;
        };
        let core = live.ordering();
        let own = core.order().membership().map(|members| (group, &**members));
        let known = own
            .into_iter()
            .chain(core.directory().iter().map(|(&other, members)| (other, members)));
        let news = known.filter(|(of, members)| node.directory.is_news(*of, members));
        let news: Vec<(GroupId, Membership)> = news.map(|(of, members)| (of, members.clone())).collect();
        for (of, members) in news {
            self.learn_members(id, of, &members);
        }
    }

    /// Records the members of the group `of` on the node `id`, if they are news, and tells its replicas.
    pub(crate) fn learn_members(&mut self, id: ReplicaId, of: GroupId, members: &Membership) {
        let now = self.now;
        let Some(node) = self
            .nodes
            .get_mut(&id)
            .filter(|node| node.directory.is_news(of, members))
        else {
            return;
        };
        node.directory.known.insert(of, members.clone());
        let time = node.clock.time(now);
        // The group's own replica has them from its log.
        let others: Vec<GroupId> = node.replicas.keys().copied().filter(|&group| group != of).collect();
        for group in others {
            let live = self
                .nodes
                .get_mut(&id)
                .and_then(|node| node.replicas.get_mut(&group)?.live.as_mut());
            if let Some(live) = live {
                live.core.learn_members(time, of, members.clone());
                self.wake((group, id));
            }
        }
    }

    /// Gives a starting replica the memberships that its node knows.
    pub(crate) fn teach_members(&mut self, (group, id): Address) {
        let now = self.now;
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let (time, known) = (node.clock.time(now), node.directory.known.clone());
        let Some(live) = node.replicas.get_mut(&group).and_then(|replica| replica.live.as_mut()) else {
            return;
        };
        for (of, members) in known {
            live.core.learn_members(time, of, members);
        }
    }

    /// Answers a message for a replica that is not on this node with the group's membership.
    pub(crate) fn redirect(&mut self, from: Address, to: Address, message: &Message) {
        let known = self.nodes.get(&to.1).and_then(|node| node.directory.known.get(&to.0));
        if let Some(members) = known.filter(|_| message.looks_for_members()).cloned() {
            self.send(to, from, &Message::Members(members));
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::options::{MS, Options};

    /// Otherwise two groups that know only each other's former nodes wait for ever.
    #[test]
    fn who_looks_for_a_replica_that_has_ended_is_sent_on() {
        let has_two = |seed: &u64| Options::calm(*seed).groups.len() > 1;
        let seed = (1..).find(has_two).unwrap();
        let mut world = World::new(seed, Options::calm(seed), None, false);
        world.run_until(3_000 * MS).unwrap();
        let groups: Vec<GroupId> = world.options.groups.keys().copied().collect();
        let [asks, moved] = groups[..2] else {
            unreachable!("two groups")
        };
        let ((asker, _), ended) = (world.primary_of(asks).unwrap(), world.options.groups[&moved][0]);
        let newer = Membership {
            version: 7,
            ..world.primary_of(moved).unwrap().1.membership().clone()
        };
        world.nodes.get_mut(&ended).unwrap().replicas.remove(&moved);
        world
            .nodes
            .get_mut(&ended)
            .unwrap()
            .directory
            .known
            .insert(moved, newer.clone());
        let question = Message::AskMembers { version: 0 };
        world.send((asks, asker), (moved, ended), &question);
        world.run_until(6_000 * MS).unwrap();
        assert_eq!(world.primary_of(asks).unwrap().1.directory()[&moved], newer);
    }
}
