//! Recovers from a *force*, by which an operator makes one survivor the only voter of a group that has lost its quorum.
//! The group loses the committed entries that the survivor lacked, but other groups may have acted on them. There are
//! three cases:
//!
//! 1. The force has undone a `Prepare`, or a `Finish` after which the other destinations have forgotten the command. A
//!    group would then wait, with its keys locked, for *facts* (timestamps and contributions) that nobody has. It gets
//!    a refusal instead, even after its `Commit`.
//! 2. The forced group prepares such a command again, with another timestamp. The destinations then disagree on the
//!    command's place in the order, and could wait for each other. A destination that notices this aborts the command
//!    or, after its own `Commit`, asks the others to abort. They do so unless they have committed too, and then they
//!    have a contribution to send.
//! 3. Another group's state depends on a lost log index, and passes that dependency on to every reader. The forced
//!    group would make those readers wait for the index, so it pads its log past it.

use super::exchange::answer_rejected;
use super::peers::Peer;
use super::{CallContext, Sequencer};
use crate::ids::{CommandId, GroupId, LogIndex, ReplicaId};
use crate::message::{Message, UNASKED};
use crate::order::CommandStatus;
use crate::record::{Record, Refusal, Rejection};

/// Most padding entries that may be uncommitted. The other group repeats its message until the log is long enough.
const PADDING_MAX: u64 = 16_384;

/// The rejection of a command whose facts `group` has lost.
pub(super) fn lost_by(group: GroupId) -> Rejection {
    Rejection {
        by: group,
        reason: Refusal::StaleSequence,
    }
}

impl Sequencer {
    /// True if this group or the other one may have lost committed entries.
    pub(super) fn may_have_lost(&self, cx: &CallContext<'_>, other: GroupId) -> bool {
        cx.log.membership().follows_force() || self.peers.get(&other).is_some_and(Peer::was_forced)
    }

    /// A group to name as the cause if this group has lost or aborted a command that `other` has committed: this group
    /// if it or `other` was forced, or else any forced group. That may be a third destination, whose refusal has
    /// aborted the command here. `None` if no known group was forced.
    pub(super) fn cause_of_loss(&self, cx: &CallContext<'_>, other: GroupId) -> Option<GroupId> {
        let third = || {
            self.peers
                .iter()
                .find(|(_, peer)| peer.was_forced())
                .map(|(group, _)| *group)
        };
        self.may_have_lost(cx, other).then_some(self.group).or_else(third)
    }

    /// Tells a group that the facts for which it waits are lost.
    pub(super) fn answer_lost(&self, cx: &mut CallContext<'_>, to: (GroupId, ReplicaId), id: CommandId, binding: u64) {
        // The asker believes in a loss only if a group involved was forced: the sender, the named group, or the asker
        // itself.
        answer_rejected(
            cx,
            to,
            id,
            binding,
            lost_by(self.cause_of_loss(cx, to.0).unwrap_or(self.group)),
        );
    }

    /// As [`Sequencer::answer_lost`], for a command that this group might still prepare. The asker will finish the
    /// command without effect, but keeps its own contribution. With that contribution, a retry would execute in this
    /// group alone. So the refusal is logged first, which rules the retry out.
    pub(super) fn log_and_answer_lost(
        &mut self,
        cx: &mut CallContext<'_>,
        to: (GroupId, ReplicaId),
        id: CommandId,
        binding: u64,
    ) {
        let status = cx.order.command_status(id, binding);
        let is_open = matches!(
            status,
            CommandStatus::New | CommandStatus::Refused(Refusal::UnknownSession)
        );
        if is_open && cx.log.membership().follows_force() {
            let groups = vec![self.group.min(to.0), self.group.max(to.0)];
            self.log_refusal(cx, (id, binding), groups, lost_by(self.group).reason);
        } else {
            self.answer_lost(cx, to, id, binding);
        }
    }

    /// Tells each forced group the index on which this state depends, until that group reports having reached it.
    pub(crate) fn report_dependencies(&self, cx: &mut CallContext<'_>) {
        for (&group, peer) in self.peers.iter().filter(|(_, peer)| peer.was_forced()) {
            let index = cx.order.depends_on().index(group);
            for voter in peer.voters().into_iter().filter(|_| index > peer.reached_by_members) {
                cx.send((group, voter), Message::DependsOn { index });
                cx.send((group, voter), Message::HowFar { question: UNASKED });
            }
        }
    }

    /// Pads the log of a forced group towards `index`.
    pub(super) fn pad_log(cx: &mut CallContext<'_>, index: LogIndex) {
        let until = index.0.min(cx.log.committed().0.saturating_add(PADDING_MAX));
        while cx.log.membership().follows_force() && cx.log.last().index.0 < until {
            cx.append(Record::Noop);
        }
    }
}
