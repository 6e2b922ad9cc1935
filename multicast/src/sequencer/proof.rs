//! Verifies *claims*: the positions in other groups' logs that a client says it has seen, in its command's vector
//! clock.
//!
//! A command's clock becomes part of the replicated dependencies: a reader of its effect must be able to read its
//! causes. A claim of more than there is would make all those readers wait for ever, so a primary logs only what is
//! proven: what the group's own state depends on already, or what a voter of the other group says to be committed
//! there. If a client claims more, the primary asks all voters of that group (`HowFar`). The replica that the client
//! has read from is among them and probably near, so this takes no longer than a read there.
//!
//! An asked voter also sends progress reports for a while (see [`crate::subscribers`]), so this primary learns of
//! progress at about the same time as a client that follows that group. While claims keep advancing, the primary renews
//! the question before the reports slow down, and claims are proven on arrival or by the next report.
//!
//! An impossible claim is *clipped*: lowered to the longest log of a quorum. An index that was read was on a quorum's
//! disks, so any quorum asked afterwards includes a voter that has it. Clipping therefore loses no cause, and does not
//! punish a client that has inherited the claim from a group that was deceived. An unsolicited report proves claims but
//! never clips them: it may predate the command.
//!
//! If no quorum answers, an honest client must not wait for the other group to come back: the claim is accepted unless
//! it is far beyond what that group can have done meanwhile.
//!
//! Clients may know a new group before this primary does. The primary then asks for its members, and treats it as a
//! group that does not answer until they are known.

use std::sync::Arc;

use super::peers::{Inquiry, Peer};
use super::{CallContext, Sequencer, len_bytes};
use crate::command::Command;
use crate::ids::{CommandId, GroupId, Incarnation, LogIndex, ReplicaId};
use crate::message::Message;
use crate::output::Decline;
use crate::time::Time;

/// Largest accepted index. Correct logs never reach it; larger ones could overflow.
pub(super) const INDEX_MAX: LogIndex = LogIndex(u64::MAX / 2);

/// Entries by which an unverifiable claim may exceed a group's last known index.
const UNSEEN_MAX: u64 = 1 << 20;

/// Further entries allowed per second of that group's silence.
const UNSEEN_PER_SECOND_MAX: u64 = 10_000;

/// Whether a command's clock must be proven.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Proof {
    /// The command is declined if the other group does not answer. For untrusted clients.
    Required,
    /// If the other group does not answer, a plausible claim is accepted without proof.
    Wanted,
    /// The command has been through the check already.
    Waived,
}

/// A command that waits for the proof of its clock. Counts for the load; nothing of it is logged.
#[derive(Clone, Debug)]
pub(super) struct UnprovenCommand {
    command: Arc<Command>,
    /// Only answers to questions with a higher serial may clip its clock.
    serial: u64,
    /// When the wait for the proof ends.
    due: Time,
    proof: Proof,
}

/// The content of a [`Message::Reached`].
pub(super) struct ProgressReport {
    /// The serial number of the `HowFar` that is answered; zero in an unsolicited report.
    pub(super) question: u64,
    pub(super) committed: LogIndex,
    /// The last index in the sender's log.
    pub(super) last: LogIndex,
    /// The version of the membership in the sender's log.
    pub(super) version: u64,
    pub(super) incarnation: Incarnation,
}

impl Sequencer {
    /// True if the command may be logged as it is; otherwise it is held for now.
    pub(super) fn prove(&mut self, cx: &mut CallContext<'_>, command: &Arc<Command>, proof: Proof) -> bool {
        let is_proven = self.is_proven(cx, command);
        if !is_proven {
            self.hold_unproven(cx, Arc::clone(command), proof);
        }
        // Renew only after holding the command: a question that predates it could not clip its clock.
        self.renew_subscriptions(cx, command);
        is_proven
    }

    fn is_proven(&self, cx: &CallContext<'_>, command: &Command) -> bool {
        self.claims(cx, command).next().is_none()
    }

    /// The command's claims that exceed the known index of other groups.
    fn claims<'a>(
        &'a self,
        cx: &'a CallContext<'_>,
        command: &'a Command,
    ) -> impl Iterator<Item = (GroupId, LogIndex, Option<&'a Peer>)> + 'a {
        command.clock.claims().filter_map(move |(group, index)| {
            let peer = self.peers.get(&group);
            let is_claim = group != self.group && index > known(cx, group, peer);
            is_claim.then_some((group, index, peer))
        })
    }

    fn hold_unproven(&mut self, cx: &mut CallContext<'_>, command: Arc<Command>, proof: Proof) {
        self.serial += 1;
        self.load.add(len_bytes(&command));
        let (id, serial, due) = (
            command.id,
            self.serial,
            cx.now.after_ms(self.timing.resend_ms.saturating_mul(2)),
        );
        self.proof_due.get_or_insert(cx.now.after_ms(self.timing.resend_ms));
        let groups: Vec<GroupId> = self.claims(cx, &command).map(|(group, ..)| group).collect();
        self.unproven.insert(
            id,
            UnprovenCommand {
                command,
                serial,
                due,
                proof,
            },
        );

        // Do not replace a recent question that is still open. When it is answered, `handle_reached` asks again for the
        // commands that came later.
        for group in groups {
            let resend_ms = self.timing.resend_ms;
            let is_open = |peer: &Peer| peer.inquiry.is_some() && !peer.last_inquired_before(cx.now, resend_ms);
            if !self.peers.get(&group).is_some_and(is_open) {
                self.inquire(cx, group);
            }
        }
    }

    pub(super) fn take_unproven(&mut self, id: CommandId) -> Option<UnprovenCommand> {
        let unproven = self.unproven.remove(&id)?;
        self.load.remove(len_bytes(&unproven.command));
        Some(unproven)
    }

    /// Renews progress subscriptions in the background for groups whose claims are advancing. A claim that the state
    /// already depends on does not count: a client carries all that it has ever seen.
    fn renew_subscriptions(&mut self, cx: &mut CallContext<'_>, command: &Command) {
        let renew_ms = self.timing.resend_ms.max(self.timing.eager_ms / 2);
        for (group, index) in command.clock.claims() {
            let moves = index > cx.order.depends_on().index(group);
            if moves
                && self
                    .peers
                    .get(&group)
                    .is_some_and(|peer| peer.last_inquired_before(cx.now, renew_ms))
            {
                self.inquire(cx, group);
            }
        }
    }

    /// Sends a new `HowFar` to all voters of a group.
    fn inquire(&mut self, cx: &mut CallContext<'_>, group: GroupId) {
        self.serial += 1;
        let question = self.serial;
        let Some(peer) = self.peers.get_mut(&group) else {
            return Self::report_unknown_group(cx, group);
        };
        peer.inquired_at = Some(cx.now);
        peer.inquiry = Some(Inquiry {
            question,
            lasts: std::collections::BTreeMap::new(),
        });
        for voter in peer.voters() {
            cx.send((group, voter), Message::HowFar { question });
        }
    }

    /// Asks a newly known group for its progress, if an unproven command waits for it.
    pub(super) fn inquire_if_claimed(&mut self, cx: &mut CallContext<'_>, group: GroupId) {
        let claims_some = |unproven: &UnprovenCommand| self.claims(cx, &unproven.command).any(|(of, ..)| of == group);
        if self.unproven.values().any(claims_some) {
            self.inquire(cx, group);
        }
    }

    /// Handles a progress report: submits the commands that it proves, and clips claims if it completes a quorum's
    /// answer.
    pub(super) fn handle_reached(
        &mut self,
        cx: &mut CallContext<'_>,
        from: (GroupId, ReplicaId),
        ProgressReport {
            question,
            committed,
            last,
            version,
            incarnation,
        }: ProgressReport,
    ) {
        let group = from.0;
        let Some(peer) = self.peers.get_mut(&group) else { return };
        if committed > INDEX_MAX || last > INDEX_MAX {
            return;
        }

        peer.reached = peer.reached.max(committed);
        peer.reached_at = cx.now;
        if version == peer.version() {
            peer.reached_by_members = peer.reached_by_members.max(committed);
        }
        if version > peer.version() {
            cx.send(
                from,
                Message::AskMembers {
                    version: peer.version(),
                },
            );
        }

        // An answer from a newer membership does not count, since a different quorum may have committed under that one.
        // In that case any quorum of the known membership includes a voter whose log has the newer one.
        let counts = version <= peer.version() && peer.is_voter(from.1, incarnation);
        let quorum_size = peer.quorum_size();
        let reached = peer.reached;
        let asked = peer
            .inquiry
            .as_mut()
            .filter(|inquiry| counts && inquiry.question == question);
        // The highest index that a client can have seen, once a quorum has answered the open question.
        let judged = asked.and_then(|inquiry| {
            inquiry.lasts.insert(from.1, last);
            let longest = inquiry.lasts.values().max().copied()?;
            (inquiry.lasts.len() >= quorum_size).then_some(longest.max(reached))
        });
        if let Some(longest) = judged {
            peer.inquiry = None;
            self.clip_claims(group, question, longest);
        }

        self.release_proven(cx);
        if judged.is_some() && self.waits_for_more(cx, group, question) {
            self.inquire(cx, group);
        }
    }

    /// Clips to `longest` the claims of commands that arrived before `question`: they cannot have seen more.
    fn clip_claims(&mut self, group: GroupId, question: u64, longest: LogIndex) {
        for unproven in self.unproven.values_mut().filter(|unproven| unproven.serial < question) {
            if unproven
                .command
                .clock
                .claims()
                .any(|(of, index)| of == group && index > longest)
            {
                Arc::make_mut(&mut unproven.command).clock.clip(group, longest);
            }
        }
    }

    /// Submits the commands that are now proven, in order of arrival.
    fn release_proven(&mut self, cx: &mut CallContext<'_>) {
        let proven = self
            .unproven
            .iter()
            .filter(|(_, unproven)| self.is_proven(cx, &unproven.command));
        let mut proven: Vec<(u64, CommandId)> = proven.map(|(&id, unproven)| (unproven.serial, id)).collect();
        proven.sort_unstable();
        for (_, id) in proven {
            if let Some(unproven) = self.take_unproven(id) {
                self.submit(cx, unproven.command, Proof::Waived);
            }
        }
    }

    /// True if a command that came after the question waits for this group.
    fn waits_for_more(&self, cx: &CallContext<'_>, group: GroupId, question: u64) -> bool {
        let mut later = self.unproven.values().filter(|unproven| unproven.serial > question);
        later.any(|unproven| self.claims(cx, &unproven.command).any(|(of, ..)| of == group))
    }

    /// Accepts or declines the commands whose proof has timed out, and repeats the questions for the rest.
    pub(super) fn proof_timeout(&mut self, cx: &mut CallContext<'_>) {
        self.proof_due = None;
        self.release_proven(cx);

        let due: Vec<CommandId> = self
            .unproven
            .iter()
            .filter(|(_, unproven)| unproven.due <= cx.now)
            .map(|(&id, _)| id)
            .collect();
        for id in due {
            let Some(unproven) = self.take_unproven(id) else {
                continue;
            };
            let implausible = self.claims(cx, &unproven.command).find(|(group, index, peer)| {
                let silent_s = peer.map_or(0, |peer| cx.now.ms_since(peer.reached_at) / 1000);
                let unseen_max = UNSEEN_MAX.saturating_add(silent_s.saturating_mul(UNSEEN_PER_SECOND_MAX));
                unproven.proof == Proof::Required || index.0 > known(cx, *group, *peer).0.saturating_add(unseen_max)
            });
            match implausible.map(|(group, ..)| group) {
                Some(group) => cx.decline(id, Decline::Unavailable { group }),
                None => self.submit(cx, unproven.command, Proof::Waived),
            }
        }

        let mut groups: Vec<GroupId> = Vec::new();
        for unproven in self.unproven.values() {
            groups.extend(self.claims(cx, &unproven.command).map(|(group, ..)| group));
        }
        groups.sort_unstable();
        groups.dedup();
        if !groups.is_empty() {
            self.proof_due = Some(cx.now.after_ms(self.timing.resend_ms));
        }
        for group in groups {
            self.inquire(cx, group);
        }
        self.run(cx);
    }
}

/// A lower bound of another group's commit index.
fn known(cx: &CallContext<'_>, group: GroupId, peer: Option<&Peer>) -> LogIndex {
    peer.map_or(LogIndex::ZERO, |peer| peer.reached)
        .max(cx.order.depends_on().index(group))
}
