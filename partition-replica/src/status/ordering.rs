//! The part of a replica's status that comes from its ordering core.
//!
//! An *unfinished* command has several groups and is still in progress. A *held* command has one group, and waits
//! unlogged for a conflicting command.

use multicast::core::{RoleName, Unfinished, Wait};

use super::{GroupStatus, MemberStatus, ReplicaRole, SilentGroup, UnfinishedStatus};

/// The maximum number of held commands listed in a status.
const HELD_MAX: usize = 256;

pub(crate) fn of_core(core: &multicast::Core, now: multicast::Time) -> GroupStatus {
    let status = core.status();
    let role = match status.role {
        RoleName::Follower => ReplicaRole::Follower,
        RoleName::Candidate => ReplicaRole::Candidate,
        RoleName::Recovering => ReplicaRole::Recovering,
        RoleName::Primary => ReplicaRole::Primary,
    };

    let lag = status
        .followers
        .iter()
        .map(|follower| (follower.replica.0, status.last.0.saturating_sub(follower.matched.0)));
    let members = status.membership.members.iter().map(|member| MemberStatus {
        node: member.replica.0,
        role: member.role.into(),
        incarnation: member.incarnation.to_string(),
    });

    let unfinished = core.unfinished();
    let held = core.held();

    GroupStatus {
        voters: status.membership.voters().map(|voter| voter.replica.0).collect(),
        members: members.collect(),
        incarnation: status.incarnation.to_string(),
        group: status.group.0,
        role,
        primary: status.primary.map(|primary| primary.0),
        ballot_round: status.promised.round,
        ballot_owner: status.promised.owner.map(|owner| owner.0),
        level: core.order().level().0,
        generation: Some(core.order().generation().number),
        last_index: status.last.0,
        last_ballot_round: status.last_ballot.round,
        last_ballot_owner: status.last_ballot.owner.map(|owner| owner.0),
        committed_index: status.committed.0,
        applied_index: status.applied.0,
        lag: lag.collect(),
        time_ns: core.order().clock().0,
        held_count: held.len(),
        held: held
            .iter()
            .take(HELD_MAX)
            .map(|held| of_held(held, &unfinished, now))
            .collect(),
        unfinished: unfinished
            .iter()
            .map(|unfinished| of_unfinished(unfinished, now))
            .collect(),
        silent_groups: status
            .silent_groups
            .iter()
            .map(|&(group, since)| SilentGroup {
                group: group.0,
                elapsed_ms: now.ms_since(since),
            })
            .collect(),
        sessions: core.order().sessions().count(),
        skipped: core.order().skipped().iter().map(|index| index.0).collect(),
        ..GroupStatus::default()
    }
}

impl GroupStatus {
    /// Whether this replica of `node` is an *old replica*: its group, which `primary` leads, was forced to continue
    /// without it. It may then have updates that no other replica has.
    #[must_use]
    pub fn is_old_beside(&self, node: u32, primary: &GroupStatus) -> bool {
        let is_earlier = self.generation.is_some() && self.generation < primary.generation;
        let mut members = primary.members.iter();
        let is_member = members.any(|member| member.node == node && member.incarnation == self.incarnation);
        self.keeps_old_state || (is_earlier && !is_member && self.applied_index > 0)
    }
}

/// The status of a held command, which waits for the same groups as the command that blocks it.
fn of_held(held: &Unfinished, unfinished: &[Unfinished], now: multicast::Time) -> UnfinishedStatus {
    let blocker = held.waits_for.iter().find_map(|wait| match wait {
        Wait::Conflict(id) => unfinished.iter().find(|unfinished| unfinished.id == *id),
        _ => None,
    });
    let waiting_for = blocker
        .map(|blocker| of_unfinished(blocker, now).waiting_for)
        .unwrap_or_default();
    UnfinishedStatus {
        waiting_for,
        ..of_unfinished(held, now)
    }
}

fn of_unfinished(unfinished: &Unfinished, now: multicast::Time) -> UnfinishedStatus {
    let mut waiting_for = Vec::new();
    let mut stages = Vec::new();
    for wait in &unfinished.waits_for {
        let (stage, group) = match wait {
            Wait::OwnLog => ("own log".to_owned(), None),
            Wait::Timestamp(group) => ("timestamp".to_owned(), Some(group)),
            Wait::Conflict(id) => (format!("conflict with {id}"), None),
            Wait::Contribution(group) => ("contribution".to_owned(), Some(group)),
            Wait::Close(group) => ("close".to_owned(), Some(group)),
        };
        waiting_for.extend(group.map(|group| group.0));
        if !stages.contains(&stage) {
            stages.push(stage);
        }
    }

    UnfinishedStatus {
        command: unfinished.id.to_string(),
        destinations: unfinished.groups.iter().map(|group| group.0).collect(),
        stage: stages.join(", "),
        waiting_for,
        locks_keys: unfinished.locks_keys,
        elapsed_ms: now.ms_since(unfinished.since),
        session: unfinished.id.session.to_string(),
        client: None,
        label: None,
    }
}
