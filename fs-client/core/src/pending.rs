//! An update and the command id under which it was sent. Every retry uses that id, so the update executes once even if
//! an answer is lost.
//!
//! An update gets its id at its first attempt. It is *uncertain* once an attempt may have reached a replica's log. If a
//! call ends without an answer, an uncertain update keeps its id and is *parked*, so that a later call can resume it.
//! Any other update drops its id. The `SequenceGuard` keeps the client from acknowledging the id, which would let the
//! groups forget the reply; `window.rs` says when a parked command is given up.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use metadata::wire::codec::encode_op;
use metadata::wire::op::FsOp;
use multicast::command::Destination;
use multicast::ids::{GroupId, SessionId, VectorClock};
use multicast::{command::Command, ids::CommandId};
use parking_lot::Mutex;

use crate::fence::Fence;
use crate::window::SequenceGuard;

/// An operation that executes at most once. Clones share its id; its groups keep its reply until all are dropped.
#[derive(Clone, Debug)]
pub struct Update {
    /// The operation.
    pub op: Arc<FsOp>,
    /// The groups that execute the operation, and the keys that it touches there.
    pub destinations: Arc<[Destination]>,
    /// Stands for the lock that the update relies on. The update is not sent once the fence has expired.
    pub fence: Option<Fence>,
    /// The encoded operation.
    payload: Bytes,
    /// The command with the update's id; `None` while the update has no id.
    sent: Arc<Mutex<Option<Arc<SentCommand>>>>,
}

/// The command that an [`Update`] was sent as.
#[derive(Debug)]
pub struct SentCommand {
    /// The command.
    pub command: Command,
    /// For each destination, in order: the number of the session's registration when the command got its id.
    pub registrations: Vec<u64>,
    /// An attempt went out and its fate is not known.
    uncertain: AtomicBool,
    sequence_guard: SequenceGuard,
}

impl Update {
    /// An update that has no id yet.
    #[must_use]
    pub fn new(op: FsOp) -> Update {
        let (destinations, payload) = (op.destinations().into(), encode_op(&op));
        Update {
            op: Arc::new(op),
            destinations,
            fence: None,
            payload,
            sent: Arc::default(),
        }
    }

    /// As `new`, for an update that may rely on a lock.
    #[must_use]
    pub fn fenced(op: FsOp, fence: Option<Fence>) -> Update {
        Update {
            fence,
            ..Update::new(op)
        }
    }

    /// True if the lock on which the update relies is gone.
    #[must_use]
    pub fn is_fenced_off(&self) -> bool {
        self.fence.as_ref().is_some_and(Fence::has_expired)
    }

    /// The groups that execute the update.
    #[must_use]
    pub fn groups(&self) -> Vec<GroupId> {
        self.destinations.iter().map(|destination| destination.group).collect()
    }

    /// True if the update may have been executed, or may yet be, without the client knowing.
    #[must_use]
    pub fn is_uncertain(&self) -> bool {
        self.sent.lock().as_ref().is_some_and(|sent| sent.is_uncertain())
    }

    /// The update's command. The closures run only if it has none yet, so retries carry the first attempt's clock.
    pub fn sent(
        &self,
        session: SessionId,
        clock: impl FnOnce() -> VectorClock,
        registrations: impl FnOnce() -> Vec<u64>,
        begin: impl FnOnce() -> SequenceGuard,
    ) -> Arc<SentCommand> {
        let mut sent = self.sent.lock();
        if let Some(sent) = &*sent {
            return sent.clone();
        }
        let sequence_guard = begin();
        let command = Command {
            id: CommandId {
                session,
                sequence: sequence_guard.sequence,
            },
            acknowledged_below: sequence_guard.acknowledged_below,
            clock: claimed(&self.op, clock()),
            destinations: self.destinations.to_vec(),
            payload: self.payload.clone(),
        };
        let registrations = registrations();
        let new = Arc::new(SentCommand {
            command,
            registrations,
            uncertain: AtomicBool::new(false),
            sequence_guard,
        });
        *sent = Some(new.clone());
        new
    }

    /// Drops the id: the next attempt is a new command.
    pub fn forget_id(&self) {
        *self.sent.lock() = None;
    }

    /// The call has ended without an answer. The update keeps its id if it may have been logged.
    pub fn rest(&self) {
        let mut sent = self.sent.lock();
        match &*sent {
            Some(known) if known.is_uncertain() => known.sequence_guard.park(),
            _ => *sent = None,
        }
    }
}

/// The clock that an update carries. A release of orphans depends on nothing in other groups. If it named them, every
/// removed file would make its group ask for the progress of all mounts' regions, and depend on it.
fn claimed(op: &FsOp, clock: VectorClock) -> VectorClock {
    match op {
        FsOp::ReleaseOrphans { home, .. } => clock.only(*home),
        _ => clock,
    }
}

impl SentCommand {
    /// An attempt may have reached a replica's log.
    pub fn become_uncertain(&self) {
        self.uncertain.store(true, Ordering::Relaxed);
    }

    /// See [`Update::is_uncertain`].
    #[must_use]
    pub fn is_uncertain(&self) -> bool {
        self.uncertain.load(Ordering::Relaxed)
    }

    /// The number of the session's registration in `group` when the command got its id. `groups` are its destinations.
    #[must_use]
    pub fn registration(&self, groups: &[GroupId], group: GroupId) -> u64 {
        let at = groups.iter().position(|known| *known == group);
        at.and_then(|at| self.registrations.get(at))
            .copied()
            .unwrap_or(u64::MAX)
    }

    /// A new call takes the command up. False if its groups may have forgotten its reply.
    #[must_use]
    pub fn resume(&self) -> bool {
        self.sequence_guard.resume()
    }
}

#[cfg(test)]
mod tests {
    use multicast::ids::LogIndex;

    use super::*;

    #[test]
    fn who_gives_orphans_up_claims_nothing_of_other_groups() {
        let (home, other) = (GroupId(1), GroupId(2));
        let clock: VectorClock = [(home, LogIndex(4)), (other, LogIndex(9))].into_iter().collect();
        let release = FsOp::ReleaseOrphans {
            home,
            inodes: Vec::new(),
        };
        assert_eq!(
            claimed(&release, clock.clone()),
            [(home, LogIndex(4))].into_iter().collect()
        );
        let collected = FsOp::Collected {
            home,
            blobs: Vec::new(),
        };
        assert_eq!(claimed(&collected, clock.clone()), clock);
    }
}
