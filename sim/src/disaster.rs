//! Several nodes are lost at once, and an operator forces each group that has no quorum without them, as `globalfs
//! region failover` and `group recover` do. When the faults end, the nodes return on their old disks.
//!
//! To *force* a group is to make it continue from one survivor's log, without the consent of a quorum. Its history then
//! *forks*: entries that only the lost nodes had are abandoned. The ledger, the checkers' record of the run, notes each
//! fork.

use std::cmp::Reverse;

use metadata::check::MemHeap;
use metadata::check::reconcile::repairs_of;
use multicast::ids::{GroupId, ReplicaId, SessionId};
use multicast::levels::REPAIR_LEVEL;
use multicast::{Core, Position};

use crate::checks::fork::Fork;
use crate::checks::{availability, tree};
use crate::network::End;
use crate::options::MS;
use crate::planted::Bug;
use crate::rng::Rnd;
use crate::world::{Address, Event, World, new_client};

/// The pause between the operator's attempts.
const ATTEMPT_NS: u64 = 400 * MS;
/// Operations of each client after it is mounted anew.
const OPERATIONS_AFTER: u64 = 10;

impl World {
    /// Cuts the disaster's nodes off, with some clients, and stops them if they lose power.
    pub(crate) fn strike(&mut self) {
        let Some(disaster) = self.options.faults.disaster.clone() else {
            return;
        };
        self.trace.line(self.now, || format!("{disaster:?}"));
        let clients: Vec<usize> = (0..self.clients.len()).filter(|_| self.rnd.chance(300)).collect();
        let nodes = disaster.nodes.iter().copied().map(End::Node);
        self.network
            .isolate(nodes.chain(clients.into_iter().map(End::Client)).collect());
        // From now on the operator deletes no replicas of removed members.
        self.operator.removed.clear();
        for &id in disaster.nodes.iter().filter(|_| disaster.is_power_lost) {
            self.crash(id, "a disaster");
        }
        self.after(ATTEMPT_NS, Event::Recover);
    }

    /// True while the disaster keeps this node from starting.
    pub(crate) fn lacks_power(&self, id: ReplicaId) -> bool {
        self.network.is_isolated(End::Node(id))
            && self
                .options
                .faults
                .disaster
                .as_ref()
                .is_some_and(|disaster| disaster.is_power_lost)
    }

    /// The operator tries to force the groups that still need it.
    pub(crate) fn recover(&mut self) {
        if !self.faulty {
            return;
        }
        if self
            .options
            .faults
            .outage
            .is_some_and(|outage| self.now < outage.failover_at_ms * MS)
        {
            if let Err(what) = availability::check(self) {
                self.violate(what);
            }
            return self.after(ATTEMPT_NS, Event::Recover);
        }
        for group in self.options.groups.keys().copied().collect::<Vec<_>>() {
            if !self.ledger.forks.contains_key(&group)
                && let Some(survivors) = self.survivors(group)
            {
                self.force(group, &survivors);
            }
        }
        self.after(ATTEMPT_NS, Event::Recover);
    }

    /// The members that answer, with the most advanced log first. `None` unless the group has lost its quorum.
    fn survivors(&self, group: GroupId) -> Option<Vec<ReplicaId>> {
        let is_outside = |id: ReplicaId| !self.network.is_isolated(End::Node(id));
        let answering = self
            .nodes
            .values()
            .filter(|node| is_outside(node.id) && node.paused_until <= self.now);
        let mut cores: Vec<(ReplicaId, &Core)> = answering
            .filter(|node| !self.operator.dismissed.contains(&(group, node.id)))
            .filter_map(|node| Some((node.id, node.replicas.get(&group)?.live.as_ref()?.ordering())))
            .filter(|(_, core)| core.is_member())
            .collect();
        cores.sort_by_key(|(_, core)| Reverse((core.status().last_ballot, core.status().last)));
        if self.bug == Some(Bug::ForceShortestLog) {
            cores.reverse();
        }
        let members = cores.first()?.1.membership();
        let has_quorum = members.voters().filter(|voter| is_outside(voter.replica)).count() >= members.quorum_size();
        (!has_quorum).then(|| cores.iter().map(|(id, _)| *id).collect())
    }

    /// Forces the group on the first survivor, and records the fork. Does nothing while that replica has a turn or a
    /// flush pending; `recover` tries again.
    fn force(&mut self, group: GroupId, survivors: &[ReplicaId]) {
        let (now, [id, keep @ ..]) = (self.now, survivors) else {
            return;
        };
        let Some(node) = self.nodes.get_mut(id) else { return };
        let (time, life) = (node.clock.time(now), node.life);
        let Some(replica) = node.replicas.get_mut(&group) else {
            return;
        };
        let (named, Some(live)) = ((*id, replica.config.incarnation), &mut replica.live) else {
            return;
        };
        // The fork is taken from the log on disk, which a pending turn or flush would change.
        if live.woken || !node.disk.is_flushed() {
            return;
        }
        let forced = live.core.force_membership(time, named, keep);
        self.trace.line(now, || {
            format!("operator forces {group} at {id}, keeping {keep:?}: {forced:?}")
        });
        if forced.is_err() {
            return;
        }
        let fork = Fork::new(live.ordering().status().promised, &node.disk.image(group), survivors);
        let loses = |other: &&ReplicaId| {
            self.applied_entry((group, **other))
                .is_some_and(|last| fork.abandons(last))
        };
        if let Some(other) = keep.iter().find(loses) {
            self.violate(format!(
                "{group} continues from {id}, and loses entries that {other} has applied"
            ));
        }
        self.ledger.fork(group, fork);
        self.operator.newcomers.extend(keep.iter().map(|&other| (group, other)));
        // The command has not succeeded before the new membership is durable, so no fault comes in between.
        self.faulty = false;
        self.turn(*id, life, group);
        while self
            .nodes
            .get(id)
            .is_some_and(|node| node.up && !node.disk.is_flushed())
        {
            if let Some(node) = self.nodes.get_mut(id) {
                node.full_until = 0;
            }
            self.flushed(*id, life);
        }
        self.faulty = true;
    }

    /// The index and ballot of the last entry that a running replica has applied.
    fn applied_entry(&self, (group, id): Address) -> Option<Position> {
        let node = self.nodes.get(&id)?;
        let index = node.replicas.get(&group)?.live.as_ref()?.ordering().order().applied();
        Some(Position {
            index,
            ballot: node.disk.ballot(group, index)?,
        })
    }

    /// The planted bug: the voters that were given up hear nothing from those that went on.
    pub(crate) fn hides_force(&self, from: Address, to: Address) -> bool {
        let went_on = |id| self.ledger.forks.get(&to.0).map(|fork| fork.survivors.contains(&id));
        self.bug == Some(Bug::HideForce) && went_on(from.1) == Some(true) && went_on(to.1) == Some(false)
    }

    /// Lets a new client submit the next repairs, as `fsck --repair` does. False if there are none.
    pub(crate) fn begin_repairs(&mut self) -> Result<bool, metadata::Error> {
        let repairs = repairs_of::<_, MemHeap>(&tree::stores(self))?;
        if repairs.is_empty() || self.options.founding_level < REPAIR_LEVEL {
            return Ok(false);
        }

        self.remount(false);
        for (repair, _) in repairs {
            let application = self.clients[0].application.clone();
            self.clients[0].begin(application.repair(repair));
        }
        self.pump(0);
        Ok(true)
    }

    /// Replaces all clients by new ones, which have seen nothing. If `is_working`, each does `OPERATIONS_AFTER`
    /// operations; otherwise it begins none by itself.
    pub(crate) fn remount(&mut self, is_working: bool) {
        for number in 0..self.clients.len() {
            let (session, seed) = (SessionId(self.rnd.next()), self.rnd.next());
            let operations = if is_working { OPERATIONS_AFTER } else { 0 };
            let mut client = new_client(
                &self.options,
                &self.labels,
                number,
                session,
                Rnd::new(seed, 0),
                operations,
                self.bug,
            );
            // Replies to the old client may still arrive.
            client.next_request = self.clients[number].next_request;
            self.clients[number] = client;
            for &group in self.options.groups.keys() {
                self.refresh_members(number, group);
            }
            self.after(0, Event::Begin { client: number });
        }
    }
}
