//! The choice of the replica that a request goes to. The driver says which nodes are up.

use std::collections::BTreeSet;

use multicast::ids::ReplicaId;

/// One member of a group, seen from this client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Member {
    /// The node that hosts the replica.
    pub id: ReplicaId,
    /// The node is in the client's own region.
    pub local: bool,
}

/// A group's members, as far as the client knows them.
#[derive(Clone, Debug)]
pub struct Route {
    /// The version of the membership; zero for the voters from the configuration.
    version: u64,
    voters: Vec<Member>,
    /// Members that receive the log but do not vote.
    learners: Vec<Member>,
    /// Learners that have lately reported an applied index close to the client's clock.
    ready: BTreeSet<ReplicaId>,
    /// Voters that were disconnected or have said that they are behind, and have not yet shown that they have caught
    /// up.
    lagging: BTreeSet<ReplicaId>,
    primary: Option<ReplicaId>,
}

impl Route {
    /// The voters in the configuration's order, the preferred primary first.
    #[must_use]
    pub fn new(voters: Vec<Member>) -> Route {
        let (ready, lagging) = (BTreeSet::new(), BTreeSet::new());
        Route {
            version: 0,
            voters,
            learners: Vec::new(),
            ready,
            lagging,
            primary: None,
        }
    }

    /// Learns who the members are; true if that was news.
    pub fn learn_members(&mut self, version: u64, voters: Vec<Member>, learners: Vec<Member>) -> bool {
        let knows_more = voters.len() + learners.len() > self.voters.len() + self.learners.len();
        if version < self.version || (version == self.version && !knows_more) || voters.is_empty() {
            return false;
        }
        self.ready
            .retain(|ready| learners.iter().any(|learner| learner.id == *ready));
        self.lagging
            .retain(|lagging| voters.iter().any(|voter| voter.id == *lagging));
        self.primary = self
            .primary
            .filter(|primary| voters.iter().any(|voter| voter.id == *primary));
        (self.version, self.voters, self.learners) = (version, voters, learners);
        true
    }

    /// Records whether a member has applied enough of the log to be read.
    pub fn note_ready(&mut self, id: ReplicaId, is_ready: bool) {
        if is_ready && self.learners.iter().any(|learner| learner.id == id) {
            self.ready.insert(id);
        } else {
            self.ready.remove(&id);
        }
        if !is_ready && self.voters.iter().any(|voter| voter.id == id) {
            self.lagging.insert(id);
        } else {
            self.lagging.remove(&id);
        }
    }

    /// True if reads avoid this voter until it has caught up.
    #[must_use]
    pub fn is_lagging(&self, id: ReplicaId) -> bool {
        self.lagging.contains(&id)
    }

    /// The voters that reads avoid.
    #[must_use]
    pub fn lagging(&self) -> Vec<ReplicaId> {
        self.lagging.iter().copied().collect()
    }

    /// All voters and learners.
    #[must_use]
    pub fn members(&self) -> Vec<ReplicaId> {
        self.voters
            .iter()
            .chain(&self.learners)
            .map(|member| member.id)
            .collect()
    }

    /// All voters.
    #[must_use]
    pub fn voters(&self) -> Vec<ReplicaId> {
        self.voters.iter().map(|voter| voter.id).collect()
    }

    /// The learners in the client's region.
    #[must_use]
    pub fn near_learners(&self) -> Vec<ReplicaId> {
        self.learners
            .iter()
            .filter(|learner| learner.local)
            .map(|learner| learner.id)
            .collect()
    }

    /// True if a voter is in the client's region.
    #[must_use]
    pub fn is_local(&self) -> bool {
        self.voters.iter().any(|voter| voter.local)
    }

    /// True if the last known primary is in the client's region.
    #[must_use]
    pub fn has_local_primary(&self) -> bool {
        self.voters
            .iter()
            .any(|voter| voter.local && Some(voter.id) == self.primary)
    }

    /// The last known primary.
    #[must_use]
    pub fn primary(&self) -> Option<ReplicaId> {
        self.primary
    }

    /// Learns who is primary; true if that was news. A replica that is not a known voter is ignored.
    pub fn learn_primary(&mut self, primary: ReplicaId) -> bool {
        let known = self.voters.iter().any(|voter| voter.id == primary);
        if !known || self.primary == Some(primary) {
            return false;
        }
        self.primary = Some(primary);
        true
    }

    /// The replica to read from and to subscribe to: by preference one that is up, then one that is not behind,
    /// then a near one, then the primary, whose state is newest.
    #[must_use]
    pub fn reader(&self, is_up: impl Fn(ReplicaId) -> bool) -> Option<ReplicaId> {
        let guess = self.primary.or_else(|| self.voters.first().map(|voter| voter.id));
        let rank = |member: &&Member| {
            (
                is_up(member.id),
                !self.is_lagging(member.id),
                member.local,
                Some(member.id) == guess,
            )
        };
        self.readers().max_by_key(rank).map(|member| member.id)
    }

    /// Another replica than `instead`, for a read that it could not serve.
    #[must_use]
    pub fn other_reader(&self, instead: ReplicaId, is_up: impl Fn(ReplicaId) -> bool) -> Option<ReplicaId> {
        let is_primary = |id| Some(id) == self.primary;
        let rank = |member: &&Member| {
            (
                is_up(member.id),
                !self.is_lagging(member.id),
                is_primary(member.id),
                member.local,
            )
        };
        self.readers()
            .filter(|member| member.id != instead)
            .max_by_key(rank)
            .map(|member| member.id)
    }

    /// The readable members in reverse order, because `max_by_key` takes the last of equals.
    fn readers(&self) -> impl Iterator<Item = &Member> {
        let ready = self.learners.iter().filter(|learner| self.ready.contains(&learner.id));
        ready.rev().chain(self.voters.iter().rev())
    }

    /// Whom to send the `attempt`-th try of an update: the known primary if it is up, else one voter after the other
    /// until one knows.
    #[must_use]
    pub fn target(&self, attempt: u32, is_up: impl Fn(ReplicaId) -> bool) -> Option<ReplicaId> {
        if let Some(primary) = self.primary
            && is_up(primary)
        {
            return Some(primary);
        }
        let up: Vec<ReplicaId> = self
            .voters
            .iter()
            .map(|voter| voter.id)
            .filter(|id| is_up(*id))
            .collect();
        let candidates = if up.is_empty() {
            self.voters.iter().map(|voter| voter.id).collect()
        } else {
            up
        };
        candidates.get(attempt as usize % candidates.len().max(1)).copied()
    }

    /// Forgets the primary if it is this replica, so that the next updates try the voters in turn.
    pub fn forget_primary(&mut self, primary: ReplicaId) {
        if self.primary == Some(primary) {
            self.primary = None;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn route(voters: &[(u32, bool)]) -> Route {
        Route::new(members(voters))
    }

    fn members(members: &[(u32, bool)]) -> Vec<Member> {
        members
            .iter()
            .map(|&(id, local)| Member {
                id: ReplicaId(id),
                local,
            })
            .collect()
    }

    #[test]
    fn near_learner_is_read_once_it_is_ready_and_is_never_asked_to_update() {
        let mut route = route(&[(1, false), (2, false), (3, false)]);
        route.learn_primary(ReplicaId(1));
        assert!(route.learn_members(
            4,
            members(&[(1, false), (2, false), (3, false)]),
            members(&[(8, true), (9, false)])
        ));
        assert_eq!(route.reader(|_| true), Some(ReplicaId(1)));
        route.note_ready(ReplicaId(9), true);
        assert_eq!(
            route.reader(|_| true),
            Some(ReplicaId(1)),
            "the replica has caught up with the primary"
        );
        route.note_ready(ReplicaId(8), true);
        assert_eq!(route.reader(|_| true), Some(ReplicaId(8)));
        assert_eq!(route.other_reader(ReplicaId(8), |_| true), Some(ReplicaId(1)));
        assert_eq!(route.target(0, |id| id == ReplicaId(8)), Some(ReplicaId(1)));
        assert!(!route.is_local() && !route.learn_primary(ReplicaId(8)));
        route.note_ready(ReplicaId(8), false);
        assert_eq!(route.reader(|_| true), Some(ReplicaId(1)));
    }

    #[test]
    fn voter_that_is_behind_is_read_only_if_there_is_no_other_until_it_shows_that_it_is_not() {
        let mut route = route(&[(1, true), (2, false), (3, false)]);
        route.note_ready(ReplicaId(1), false);
        assert_eq!(
            (route.reader(|_| true), route.lagging()),
            (Some(ReplicaId(2)), vec![ReplicaId(1)])
        );
        assert_eq!(route.other_reader(ReplicaId(2), |_| true), Some(ReplicaId(3)));
        assert_eq!(
            route.reader(|id| id == ReplicaId(1)),
            Some(ReplicaId(1)),
            "late is better than never"
        );
        assert_eq!(
            route.target(0, |_| true),
            Some(ReplicaId(1)),
            "the replica may be the primary nevertheless"
        );
        route.note_ready(ReplicaId(1), true);
        assert_eq!(
            (route.reader(|_| true), route.lagging()),
            (Some(ReplicaId(1)), Vec::new())
        );
        route.note_ready(ReplicaId(7), false);
        assert_eq!(route.lagging(), Vec::new(), "a stranger");
    }

    #[test]
    fn later_members_count_and_former_ones_are_not_asked_any_more() {
        let mut route = route(&[(1, true), (2, false), (3, false)]);
        route.learn_primary(ReplicaId(1));
        assert!(!route.learn_members(0, members(&[(1, true)]), Vec::new()));
        assert!(route.learn_members(2, members(&[(4, false), (5, true), (6, false)]), Vec::new()));
        assert!(!route.learn_members(2, members(&[(7, true)]), Vec::new()));
        assert_eq!((route.primary(), route.reader(|_| true)), (None, Some(ReplicaId(5))));
        assert!(!route.learn_primary(ReplicaId(1)) && route.learn_primary(ReplicaId(6)));
        assert_eq!(route.target(0, |_| true), Some(ReplicaId(6)));
    }

    #[test]
    fn reader_prefers_up_then_near_then_primary_then_first() {
        let mut route = route(&[(1, false), (2, true), (3, true)]);
        assert_eq!(route.reader(|_| true), Some(ReplicaId(2)));
        route.learn_primary(ReplicaId(3));
        assert_eq!(route.reader(|_| true), Some(ReplicaId(3)));
        route.learn_primary(ReplicaId(1));
        assert_eq!(route.reader(|_| true), Some(ReplicaId(2)), "the primary is far");
        assert_eq!(route.reader(|id| id == ReplicaId(1)), Some(ReplicaId(1)));
        assert_eq!(route.reader(|_| false), Some(ReplicaId(2)));
        assert_eq!(route.other_reader(ReplicaId(2), |_| true), Some(ReplicaId(1)));
    }

    #[test]
    fn reader_without_near_voters_is_the_primary() {
        let mut route = route(&[(1, false), (2, false), (3, false)]);
        assert_eq!(route.reader(|_| true), Some(ReplicaId(1)));
        assert!(route.learn_primary(ReplicaId(2)));
        assert!(!route.learn_primary(ReplicaId(2)));
        assert!(!route.learn_primary(ReplicaId(9)), "a stranger");
        assert_eq!(route.reader(|_| true), Some(ReplicaId(2)));
    }

    #[test]
    fn target_asks_around_without_a_primary() {
        let mut route = route(&[(1, true), (2, true), (3, true)]);
        let asked: Vec<_> = (0..4)
            .filter_map(|attempt| route.target(attempt, |_| true))
            .map(|id| id.0)
            .collect();
        assert_eq!(asked, [1, 2, 3, 1]);
        route.learn_primary(ReplicaId(3));
        assert_eq!(route.target(0, |_| true), Some(ReplicaId(3)));
        assert_eq!(
            route.target(1, |id| id != ReplicaId(3)),
            Some(ReplicaId(2)),
            "the primary is down"
        );
        assert_eq!(
            route.target(0, |_| false),
            Some(ReplicaId(1)),
            "no node is known to be up"
        );
        route.forget_primary(ReplicaId(3));
        assert_eq!(route.target(1, |_| true), Some(ReplicaId(2)));
    }
}
