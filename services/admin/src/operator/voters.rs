//! Gives a group a whole new set of voters, by single changes.

use cluster::config::{Group, Node};
use cluster::error::Result;
use multicast::ids::ReplicaId;
use multicast::{MemberChange, MemberRole, Membership};

use super::{Operator, TargetRole};

impl<'a> Operator<'a> {
    /// Makes exactly these nodes the voters, in this order of preference. Each region that loses its voters keeps one as
    /// a learner. Voters come before others go, so the group never tolerates fewer failures than at the start or the end.
    pub(crate) async fn set_voters(&self, group: &Group, wanted: &[&Node]) -> Result {
        let unwanted = |members: &Membership| {
            let mut counted = members
                .members
                .iter()
                .rev()
                .filter(|member| member.role != MemberRole::Learner);
            counted
                .find(|member| wanted.iter().all(|node| node.id != member.replica))
                .map(|member| member.replica)
        };
        for node in wanted {
            let members = self.members(group).await?;
            let role = members.member(node.id).map(|member| member.role);
            if role == Some(MemberRole::Voter) {
                continue;
            }

            // A group with the maximum number of voters must lose one first.
            if let Some(old) = unwanted(&members).filter(|_| members.is_full() && role != Some(MemberRole::Joining)) {
                self.retire(group, &members, old).await?;
            }
            self.add(group, node, TargetRole::Voter).await?;
            self.await_member(group, node, TargetRole::Voter).await?;
        }

        let mut members = self.order(group, wanted).await?;
        while let Some(old) = unwanted(&members) {
            members = self.retire(group, &members, old).await?;
        }
        Ok(())
    }

    /// Puts these voters first in the order of preference.
    pub(crate) async fn order(&self, group: &Group, first: &[&Node]) -> Result<Membership> {
        let mut members = self.members(group).await?;
        for node in first.iter().rev() {
            if members
                .voters()
                .map(|voter| voter.replica)
                .take(first.len())
                .eq(first.iter().map(|node| node.id))
            {
                break;
            }
            let is_first = |members: &Membership| members.members.first().is_some_and(|one| one.replica == node.id);
            members = self
                .change(group, MemberChange::Prefer { replica: node.id }, is_first)
                .await?;
        }
        Ok(members)
    }

    /// Takes a member's vote. It stays as a learner if it is its region's last member.
    async fn retire(&self, group: &Group, members: &Membership, old: ReplicaId) -> Result<Membership> {
        let region = |id: ReplicaId| {
            self.cluster
                .nodes
                .iter()
                .find(|node| node.id == id)
                .map(|node| &node.region)
        };
        if members
            .members
            .iter()
            .any(|other| other.replica != old && region(other.replica) == region(old))
        {
            let is_gone = |members: &Membership| members.member(old).is_none();
            let members = self
                .change_from(
                    group,
                    Some(members.version),
                    MemberChange::Remove { replica: old },
                    is_gone,
                )
                .await?;
            if !is_gone(&members) {
                // Another change came first, and may have removed that other member.
                return Box::pin(self.retire(group, &members, old)).await;
            }

            self.unhost(group, old, members.clone()).await?;
            return Ok(members);
        }
        let is_learner = |members: &Membership| members.member(old).is_some_and(|old| old.role == MemberRole::Learner);
        self.change(group, MemberChange::Demote { replica: old }, is_learner)
            .await
    }

    /// The nodes of a region that answer, the best new voters of a group first: those that have its state, then those
    /// with the fewest replicas. A repeated command thus chooses the same.
    pub(crate) async fn candidates(&self, members: Option<&Membership>, region: &str) -> Vec<&'a Node> {
        let mut live = Vec::new();
        for (id, status) in self.statuses().await {
            let place = members.and_then(|members| members.members.iter().zip(0..).find(|(one, _)| one.replica == id));
            // Voters rank first (0), then learners (1), each in their order of preference; then other nodes (2).
            let rank = place.map_or((2, status.groups.len()), |(one, at)| {
                (u8::from(one.role == MemberRole::Learner), at)
            });
            live.extend(
                self.cluster
                    .nodes
                    .iter()
                    .find(|node| node.id == id && node.region == region)
                    .map(|node| (rank, node)),
            );
        }
        live.sort_by_key(|(rank, _)| *rank);
        live.into_iter().map(|(_, node)| node).collect()
    }

    /// The nodes of the voters, in the order of preference.
    pub(crate) fn voters_of(&self, members: &Membership) -> Vec<&'a Node> {
        members
            .voters()
            .filter_map(|voter| self.cluster.nodes.iter().find(|node| node.id == voter.replica))
            .collect()
    }
}
