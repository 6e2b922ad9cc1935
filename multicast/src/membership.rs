//! The members of a group, and the rules for changing them.
//!
//! A membership is a record of the group's log, and holds from the moment that it is appended, committed or not. A
//! *forced* membership is one that an operator has imposed without consensus, on a group that has lost its quorum.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::ids::{Incarnation, LogIndex, ReplicaId};

/// The most voters of one group.
pub const VOTERS_MAX: usize = 7;

/// The most members of one group.
pub const MEMBERS_MAX: usize = 64;

/// Largest accepted version. Correct replicas never reach it.
const VERSION_MAX: u64 = u64::MAX / 2;

/// A forced membership jumps to the next multiple of this, to exceed any version that the lost voters may have made.
const FORCED_VERSIONS: u64 = 1 << 32;

/// A member's role in replication.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberRole {
    /// Counts in quorums, and may lead.
    Voter,
    /// Receives committed entries. Never counts in quorums.
    Learner,
    /// A learner that the primary makes a voter as soon as it has caught up.
    Joining,
}

/// One member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The member's replica.
    pub replica: ReplicaId,
    /// The incarnation of its disk. With another disk the replica is another member.
    pub incarnation: Incarnation,
    /// The member's role.
    pub role: MemberRole,
}

impl Member {
    /// True if the member counts in quorums.
    #[must_use]
    pub fn is_voter(&self) -> bool {
        self.role == MemberRole::Voter
    }
}

/// The members of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// Grows with each change. Zero: as the configuration says.
    pub version: u64,
    /// Each replica once. The first voter that answers is the preferred primary.
    pub members: Vec<Member>,
}

/// A change of a group's membership. At most one voter comes or goes with each, so that any quorum before shares a
/// voter with any quorum after.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberChange {
    /// Adds a learner.
    AddLearner {
        /// The replica to add.
        replica: ReplicaId,
        /// The incarnation of its disk.
        incarnation: Incarnation,
    },
    /// Adds a joining member, which the primary promotes once it has caught up. An existing learner becomes a joining
    /// member.
    AddVoter {
        /// The replica to add.
        replica: ReplicaId,
        /// The incarnation of its disk.
        incarnation: Incarnation,
    },
    /// Makes a learner a voter at once.
    Promote {
        /// The learner to promote.
        replica: ReplicaId,
    },
    /// Removes a member of any role.
    Remove {
        /// The member to remove.
        replica: ReplicaId,
    },
    /// Replaces a member's lost disk. A voter becomes a joining member, and is promoted again once it has caught up.
    Replace {
        /// The member that lost its disk.
        replica: ReplicaId,
        /// The new disk.
        incarnation: Incarnation,
    },
    /// Makes a voter or a joining member a learner. Needs [`MOVES_LEVEL`](crate::levels::MOVES_LEVEL), as does
    /// `Prefer`.
    Demote {
        /// The member to demote.
        replica: ReplicaId,
    },
    /// Puts a member first in the order of preference.
    Prefer {
        /// The member that is to lead whenever it can.
        replica: ReplicaId,
    },
}

impl MemberChange {
    /// The replica that the change concerns.
    #[must_use]
    pub fn replica(&self) -> ReplicaId {
        match *self {
            MemberChange::AddLearner { replica, .. }
            | MemberChange::AddVoter { replica, .. }
            | MemberChange::Promote { replica }
            | MemberChange::Remove { replica }
            | MemberChange::Demote { replica }
            | MemberChange::Prefer { replica }
            | MemberChange::Replace { replica, .. } => replica,
        }
    }
}

/// Why a membership was not changed. Nothing was logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum ChangeRefused {
    /// Only the primary changes the membership.
    #[error("this replica is not the group's primary")]
    NotPrimary {
        /// The probable primary, if known.
        hint: Option<ReplicaId>,
    },
    /// This primary has not yet committed an entry of its own ballot, so earlier entries may still change. Or it
    /// still awaits the first answer of a voter that the change needs.
    #[error("the group's new primary has not caught up yet")]
    NotReady,
    /// The previous change is not committed yet.
    #[error("another membership change is in progress")]
    UnderWay,
    /// The replica is not a member.
    #[error("{0} is not a member of the group")]
    NotAMember(ReplicaId),
    /// The change would have no effect.
    #[error("{0} already has that role in the group")]
    AlreadyThere(ReplicaId),
    /// The replica is a member with another disk.
    #[error("{0} is a member with another disk: replace it")]
    OtherDisk(ReplicaId),
    /// The change would leave the group without voters.
    #[error("the replica is the group's last voter")]
    LastVoter,
    /// The group would exceed [`VOTERS_MAX`], counting joining members as voters, or [`MEMBERS_MAX`].
    #[error(
        "the group would have more than {} voters (including pending ones) or more than {} members: remove one first",
        VOTERS_MAX,
        MEMBERS_MAX
    )]
    TooMany,
    /// The learner lags so far that as a voter it would hold up the group.
    #[error("the learner is {behind} entries behind")]
    Lagging {
        /// The number of committed entries that it lacks.
        behind: u64,
    },
    /// The replica has not answered recently.
    #[error("{0} does not answer")]
    Silent(ReplicaId),
    /// Too few of the remaining voters answer to form a quorum: the group would stall.
    #[error("too few of the remaining voters are reachable")]
    NoQuorumLeft,
}

/// Why a membership was not forced. Nothing was logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum ForceRefused {
    /// The operator meant another replica, or another disk of it.
    #[error("this replica is not the one that the request names")]
    OtherReplica,
    /// This replica never was a member, as far as it knows.
    #[error("this replica is not a member of the group")]
    NotAMember,
    /// A primary was heard of lately, or this is one.
    #[error("the group has a primary")]
    GroupLives,
    /// Ballot rounds or membership versions are exhausted.
    #[error("no higher ballot is possible")]
    Exhausted,
}

impl Membership {
    /// The membership at the founding of a group.
    #[must_use]
    pub fn genesis(voters: &[ReplicaId]) -> Self {
        let member = |&replica: &ReplicaId| Member {
            replica,
            incarnation: Incarnation::GENESIS,
            role: MemberRole::Voter,
        };
        Membership {
            version: 0,
            members: voters.iter().map(member).collect(),
        }
    }

    /// True if the numbers of voters and members and the version are in range, and no replica appears twice.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let voters = self.voters().count();
        let mut replicas: Vec<ReplicaId> = self.members.iter().map(|member| member.replica).collect();
        replicas.sort_unstable();
        (1..=VOTERS_MAX).contains(&voters)
            && replicas.len() <= MEMBERS_MAX
            && replicas.windows(2).all(|pair| pair[0] != pair[1])
            && self.version <= VERSION_MAX
    }

    /// The voters, in the order of preference.
    pub fn voters(&self) -> impl Iterator<Item = &Member> + '_ {
        self.members.iter().filter(|member| member.is_voter())
    }

    /// How many voters make a quorum: any two quorums share one.
    #[must_use]
    pub fn quorum_size(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    /// The member at that replica.
    #[must_use]
    pub fn member(&self, replica: ReplicaId) -> Option<&Member> {
        self.members.iter().find(|member| member.replica == replica)
    }

    /// True if that replica with that disk is a member.
    #[must_use]
    pub fn has(&self, replica: ReplicaId, incarnation: Incarnation) -> bool {
        self.member(replica)
            .is_some_and(|member| member.incarnation == incarnation)
    }

    /// True if that replica with that disk is a voter.
    #[must_use]
    pub fn is_voter(&self, replica: ReplicaId, incarnation: Incarnation) -> bool {
        self.member(replica)
            .is_some_and(|member| member.incarnation == incarnation && member.is_voter())
    }

    /// The membership after `change`. Checks only the rules that need no other state.
    ///
    /// # Errors
    /// If the change is invalid, or nothing would change.
    pub fn changed(&self, change: MemberChange) -> Result<Membership, ChangeRefused> {
        let replica = change.replica();
        let mut next = Membership {
            version: self.version.saturating_add(1),
            members: self.members.clone(),
        };
        let at = self.members.iter().position(|member| member.replica == replica);
        let found = at.map(|at| self.members[at]).ok_or(ChangeRefused::NotAMember(replica));
        match change {
            MemberChange::AddLearner { incarnation, .. } | MemberChange::AddVoter { incarnation, .. } => {
                let is_voter = matches!(change, MemberChange::AddVoter { .. });
                let role = if is_voter {
                    MemberRole::Joining
                } else {
                    MemberRole::Learner
                };
                match found {
                    Ok(found) if found.incarnation != incarnation => return Err(ChangeRefused::OtherDisk(replica)),
                    Ok(found) if is_voter && found.role == MemberRole::Learner => next.set_role(replica, role),
                    Ok(_) => return Err(ChangeRefused::AlreadyThere(replica)),
                    Err(_) => next.members.push(Member {
                        replica,
                        incarnation,
                        role,
                    }),
                }
            }
            MemberChange::Promote { .. } => {
                if found?.is_voter() {
                    return Err(ChangeRefused::AlreadyThere(replica));
                }
                next.set_role(replica, MemberRole::Voter);
            }
            MemberChange::Remove { .. } => {
                found?;
                next.members.retain(|member| member.replica != replica);
            }
            MemberChange::Replace { incarnation, .. } => {
                let found = found?;
                if found.incarnation == incarnation {
                    return Err(ChangeRefused::AlreadyThere(replica));
                }
                let role = if found.is_voter() {
                    MemberRole::Joining
                } else {
                    found.role
                };
                for member in next.members.iter_mut().filter(|member| member.replica == replica) {
                    *member = Member {
                        replica,
                        incarnation,
                        role,
                    };
                }
            }
            MemberChange::Demote { .. } => {
                if found?.role == MemberRole::Learner {
                    return Err(ChangeRefused::AlreadyThere(replica));
                }
                next.set_role(replica, MemberRole::Learner);
            }
            MemberChange::Prefer { .. } => {
                found?;
                if at == Some(0) {
                    return Err(ChangeRefused::AlreadyThere(replica));
                }
                next.members.sort_by_key(|member| member.replica != replica);
            }
        }

        // A joining member beyond the limit of voters could never be promoted.
        let is_one_too_many = next.voters_to_be() > VOTERS_MAX.max(self.voters_to_be());
        match next.is_valid() && !is_one_too_many {
            true => Ok(next),
            false if next.voters().count() == 0 => Err(ChangeRefused::LastVoter),
            false => Err(ChangeRefused::TooMany),
        }
    }

    /// True if no further member can become a voter.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.voters_to_be() >= VOTERS_MAX
    }

    /// The membership that an operator forces upon what is left of a group. `survivor` is its only voter. The present
    /// members in `keep` stay, and the voters among them become joining members.
    #[must_use]
    pub fn forced(&self, survivor: Member, keep: &[ReplicaId]) -> Membership {
        let rejoin = self.members.iter().filter(|member| member.replica != survivor.replica);
        let rejoin = rejoin
            .filter(|member| keep.contains(&member.replica))
            .map(|member| match member.role {
                MemberRole::Voter => Member {
                    role: MemberRole::Joining,
                    ..*member
                },
                MemberRole::Learner | MemberRole::Joining => *member,
            });
        let survivor = Member {
            role: MemberRole::Voter,
            ..survivor
        };
        let version = (self.version / FORCED_VERSIONS + 1)
            .saturating_mul(FORCED_VERSIONS)
            .min(VERSION_MAX);
        Membership {
            version,
            members: std::iter::once(survivor).chain(rejoin).collect(),
        }
    }

    /// This forced membership, as the group's force of at least this number.
    #[must_use]
    pub(crate) fn numbered_from(self, number: u64) -> Membership {
        let version_min = number.saturating_mul(FORCED_VERSIONS).min(VERSION_MAX);
        Membership {
            version: self.version.max(version_min),
            ..self
        }
    }

    /// True if this membership or an earlier one was forced: the group may have lost committed entries.
    #[must_use]
    pub fn follows_force(&self) -> bool {
        self.times_forced() > 0
    }

    /// How often the group was forced. Each time may have given log indexes to other entries.
    #[must_use]
    pub fn times_forced(&self) -> u64 {
        self.version / FORCED_VERSIONS
    }

    /// The number of voters and joining members.
    fn voters_to_be(&self) -> usize {
        self.members
            .iter()
            .filter(|member| member.role != MemberRole::Learner)
            .count()
    }

    fn set_role(&mut self, replica: ReplicaId, role: MemberRole) {
        for member in self.members.iter_mut().filter(|member| member.replica == replica) {
            member.role = role;
        }
    }
}

/// The memberships that a log holds: the one of the applied state, and later ones, which may still be truncated.
#[derive(Clone, Debug)]
pub(crate) struct Memberships {
    applied: Arc<Membership>,
    /// An index at or after the record of `applied`.
    applied_at: LogIndex,
    newer: Vec<(LogIndex, Arc<Membership>)>,
}

impl Memberships {
    pub(crate) fn new(applied: Arc<Membership>, applied_at: LogIndex) -> Self {
        Memberships {
            applied,
            applied_at,
            newer: Vec::new(),
        }
    }

    /// A log that reaches this index contains the latest membership.
    pub(crate) fn latest_at(&self) -> LogIndex {
        self.newer.last().map_or(self.applied_at, |(index, _)| *index)
    }

    /// The effective membership: the latest in the log.
    pub(crate) fn latest(&self) -> &Arc<Membership> {
        self.newer.last().map_or(&self.applied, |(_, membership)| membership)
    }

    /// The latest membership at or before the index `committed`.
    pub(crate) fn committed(&self, committed: LogIndex) -> &Arc<Membership> {
        let newest = self.newer.iter().rev().find(|(index, _)| *index <= committed);
        newest.map_or(&self.applied, |(_, membership)| membership)
    }

    /// True if the latest is not committed.
    pub(crate) fn is_changing(&self, committed: LogIndex) -> bool {
        self.newer.last().is_some_and(|(index, _)| *index > committed)
    }

    pub(crate) fn push(&mut self, index: LogIndex, membership: Arc<Membership>) {
        self.newer.push((index, membership));
    }

    /// Drops the memberships from `index` on. True if there were any.
    pub(crate) fn truncate_from(&mut self, index: LogIndex) -> bool {
        let before = self.newer.len();
        self.newer.retain(|(at, _)| *at < index);
        self.newer.len() < before
    }

    /// The log is applied up to `index`.
    pub(crate) fn applied(&mut self, index: LogIndex) {
        let count = self.newer.iter().take_while(|(at, _)| *at <= index).count();
        if let Some((at, membership)) = self.newer.drain(..count).next_back() {
            (self.applied, self.applied_at) = (membership, at);
        }
    }
}

/// Given each voter's place, such as its region: a place whose loss would leave no majority, if there is one.
pub fn vital<T: PartialEq>(places: &[T]) -> Option<&T> {
    places
        .iter()
        .find(|lost| 2 * places.iter().filter(|place| place != lost).count() <= places.len())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn members(roles: &[MemberRole]) -> Membership {
        let member = |(replica, &role)| Member {
            replica: ReplicaId(replica),
            incarnation: Incarnation::GENESIS,
            role,
        };
        Membership {
            version: 5,
            members: (1..).zip(roles).map(member).collect(),
        }
    }

    #[test]
    fn member_that_could_never_vote_cannot_join() {
        use MemberRole::{Joining, Learner, Voter};
        let (replica, incarnation) = (ReplicaId(8), Incarnation(9));
        let add = MemberChange::AddVoter { replica, incarnation };
        let follow = MemberChange::AddLearner { replica, incarnation };
        let full = [[Voter; 7], [Voter, Voter, Voter, Voter, Voter, Voter, Joining]].map(|roles| members(&roles));
        for full in &full {
            assert_eq!(full.changed(add), Err(ChangeRefused::TooMany));
            let with_learner = full.changed(follow).unwrap();
            for change in [add, MemberChange::Promote { replica }] {
                assert_eq!(with_learner.changed(change), Err(ChangeRefused::TooMany));
            }
            let others_place = MemberChange::Replace {
                replica: ReplicaId(7),
                incarnation,
            };
            assert!(
                full.changed(others_place).is_ok(),
                "on a new disk it takes its own place"
            );
            let one_less = full.changed(MemberChange::Remove { replica: ReplicaId(1) }).unwrap();
            assert!(one_less.changed(add).is_ok());
        }
        assert!(full[1].changed(MemberChange::Promote { replica: ReplicaId(7) }).is_ok());
        assert!(
            members(&[Voter, Voter, Voter, Voter, Voter, Voter, Learner])
                .changed(add)
                .is_ok()
        );
        // Earlier versions could create such a membership.
        let too_many = members(&[Voter, Voter, Voter, Voter, Voter, Voter, Voter, Joining, Joining]);
        assert!(too_many.changed(MemberChange::Remove { replica: ReplicaId(8) }).is_ok());
    }
}
