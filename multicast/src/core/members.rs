//! Memberships: changes of this group's, and the directory of the other groups'.
//!
//! Groups send each other messages, so each must know the others' members, which change. A membership has a version,
//! and a replica keeps the highest that it has heard of.
//!
//! The *directory* is the map from each other group to that membership. An *incarnation* distinguishes a replica from
//! earlier ones on the same node. The *sequencer* is the part of a primary that orders commands; `follow_role` creates
//! or drops it, and so follows each call that may change this replica's role.

use std::collections::BTreeMap;

use super::{Core, GROUPS_MAX};
use crate::ids::{GroupId, Incarnation, LogIndex, ReplicaId};
use crate::membership::{ChangeRefused, ForceRefused, MemberChange, Membership};
use crate::message::Message;
use crate::output::{Event, Output};
use crate::time::Time;

impl Core {
    /// Handles another group's membership. The sender must be in the known or in the reported membership. For an
    /// unknown group any sender is accepted, because the members may be new as well.
    pub(super) fn hear_members(&mut self, from: (GroupId, ReplicaId), members: Membership) {
        let known = self.directory.get(&from.0);
        let is_entitled = members.member(from.1).is_some() || known.is_none_or(|known| known.member(from.1).is_some());
        if is_entitled {
            self.learn_members(self.now, from.0, members);
        }
    }

    /// Records another group's membership, obtained from another replica of this node or from disk. Older versions are
    /// ignored. The group itself may be new: groups are founded while others work.
    pub fn learn_members(&mut self, now: Time, group: GroupId, members: Membership) {
        self.see_time(now);
        let is_news = match self.directory.get(&group) {
            Some(known) => known.version < members.version,
            None => group != self.config.group && self.directory.len() < GROUPS_MAX,
        };
        if !is_news || !members.is_valid() {
            return;
        }
        let version = members.version;
        self.directory.insert(group, members.clone());
        self.with_sequencer(|sequencer, cx| sequencer.peer_moved(cx, group, &members));
        self.outputs
            .push_back(Output::Event(Event::PeerMembers { group, version }));
    }

    /// Takes this group's membership as an operator obtained it from the primary. If the membership excludes this
    /// replica, the replica stops taking part, just as if another member had sent the membership.
    pub fn hear_removal(&mut self, now: Time, members: &Membership) {
        self.see_time(now);
        if members.is_valid() {
            self.log.handle_members(members);
        }
        self.follow_role();
    }

    /// Takes the news, from outside the group, that it was forced for the `number`th time. A replica whose log lacks
    /// that force promises a ballot of it. It therefore stops leading, and accepts no entry of the old history, also
    /// after a restart.
    pub fn hear_force(&mut self, now: Time, number: u64) {
        self.see_time(now);
        self.log.hear_force(self.now, number);
        self.follow_role();
    }

    /// True if this replica is a member, as far as it knows.
    #[must_use]
    pub fn is_member(&self) -> bool {
        !self.log.is_expelled() && self.log.membership().has(self.config.replica, self.config.incarnation)
    }

    /// The last known memberships of the other groups.
    #[must_use]
    pub fn directory(&self) -> &BTreeMap<GroupId, Membership> {
        &self.directory
    }

    /// Sends this group's membership if it is newer than `version`. Version zero is always answered: it also stands for
    /// no known membership.
    pub(super) fn answer_members(&mut self, to: (GroupId, ReplicaId), version: u64) {
        if version == 0 || self.log.known_members().version > version {
            self.send_members(to);
        }
    }

    pub(super) fn send_members(&mut self, to: (GroupId, ReplicaId)) {
        let message = Message::Members(Membership::clone(self.log.known_members()));
        self.outputs.push_back(Output::Send { to, message });
    }

    /// Sends the membership to all other groups, even if it is still the founding membership: they may never have heard
    /// of this group.
    pub(super) fn broadcast_members(&mut self) {
        let others = self.directory.iter().flat_map(|(&group, members)| {
            let replicas = members.members.iter().map(|member| member.replica);
            replicas.map(move |replica| (group, replica)).collect::<Vec<_>>()
        });
        let others: Vec<(GroupId, ReplicaId)> = others.collect();
        for to in others {
            self.send_members(to);
        }
    }

    /// Adds, promotes, removes or replaces a member. Only a primary can; one change at a time. Returns the entry's
    /// index: the change is complete when that entry is applied ([`crate::Change::Members`]), and may still be undone by
    /// another primary until then.
    ///
    /// # Errors
    /// If the change is refused. Nothing was logged then.
    pub fn change_membership(&mut self, now: Time, change: MemberChange) -> Result<LogIndex, ChangeRefused> {
        self.see_time(now);
        let changed = self.log.change_membership(self.now, change);
        self.follow_role();
        changed
    }

    /// Makes this replica the only voter of its group, without consensus: for a group whose quorum is lost for good.
    /// Members in `keep` may follow it, and voters among them become voters again once they have caught up.
    ///
    /// **Unsafe.** Acknowledged entries that did not reach this replica are lost, even if other groups have learned of
    /// them: a command of several groups may be executed in one group and never in another. The replica with the most
    /// advanced log loses least. Old voters that are not in `keep` may form a quorum among themselves, until they reach
    /// a replica that knows the new membership, or [hear of the force](Core::hear_force) otherwise.
    ///
    /// # Errors
    /// If `replica` and `incarnation`, which the operator names, are not this one's, if a primary is heard of, or if
    /// this replica was never a member. Nothing was logged then.
    pub fn force_membership(
        &mut self,
        now: Time,
        (replica, incarnation): (ReplicaId, Incarnation),
        keep: &[ReplicaId],
    ) -> Result<LogIndex, ForceRefused> {
        self.see_time(now);
        if (replica, incarnation) != (self.config.replica, self.config.incarnation) {
            return Err(ForceRefused::OtherReplica);
        }
        let forced = self.log.force_membership(self.now, keep);
        self.follow_role();
        forced
    }
}
