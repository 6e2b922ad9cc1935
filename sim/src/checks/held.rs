//! Checks what sessions hold in a group, after each entry of its log: orphans and byte-range locks.
//!
//! An *orphan* is an inode without a name that a session may still have open. It must not be deleted while it is open,
//! and must be deleted once no session holds it. A lock must be granted only if no other owner's lock conflicts.

use std::collections::{BTreeMap, BTreeSet};

use metadata::Store;
use metadata::read::answer::orphans_held;
use metadata::rows::holders::undecided;
use metadata::rows::left_for_later;
use metadata::wire::footprint::key_inode;
use metadata::wire::op::{FsOp, LockKind, LockRange};
use metadata::wire::outcome::{Done, Errno, OpError};
use metadata::wire::publish::Publish;
use metadata::wire::read::{ReadAnswer, ReadOp, ReadResult};
use metadata::wire::types::InodeId;
use multicast::OrderState;
use multicast::ids::{CommandId, SessionId};
use multicast::levels::HOLDERS_LEVEL;

use super::ledger::Execution;

/// A file, its lock space (true for `flock`), and an offset.
type Byte = (InodeId, bool, u64);

/// The files that clients have open right now.
pub type Handles = BTreeSet<(InodeId, SessionId)>;

/// A model of one group's orphans and locks.
#[derive(Debug, Default)]
pub struct Held {
    /// Each orphan, with the sessions that were registered when it arose, and have neither released it nor ended.
    orphans: BTreeMap<InodeId, BTreeSet<SessionId>>,
    /// The inodes that have lost their last name.
    removed: BTreeSet<InodeId>,
    /// The locks on each byte, by session and owner.
    locks: BTreeMap<Byte, BTreeMap<(SessionId, u64), LockKind>>,
    /// The orphans that have outlived their name in a session that had them open.
    pub kept_open: BTreeSet<InodeId>,
    /// Locks that were refused because of another one.
    pub conflicts: u64,
}

impl Held {
    /// True if the inode has lost its last name here.
    #[must_use]
    pub fn is_removed(&self, ino: InodeId) -> bool {
        self.removed.contains(&ino)
    }

    /// Follows one entry, which has left `order` and `state`, and may have executed a command.
    ///
    /// # Errors
    /// If the state differs from the model.
    pub fn follow(
        &mut self,
        execution: Option<&Execution>,
        order: &OrderState,
        state: &dyn Store,
        handles: &Handles,
        has_contributed: impl Fn(CommandId) -> bool,
    ) -> Result<(), String> {
        check_relied_on(self.orphans.keys().copied(), order, state, has_contributed)?;
        for sessions in self.orphans.values_mut() {
            sessions.retain(|&session| order.knows_session(session));
        }
        for locks in self.locks.values_mut() {
            locks.retain(|&(session, _), _| order.knows_session(session));
        }
        if let Some(execution) = execution {
            self.play_orphans(execution, order, state);
            self.play_lock(execution)?;
            check_release(execution, state)?;
        }
        self.check_orphans(order, state, handles)?;
        self.check_locks(order, state)
    }

    fn play_orphans(&mut self, execution: &Execution, order: &OrderState, state: &dyn Store) {
        let session = execution.command.id.session;
        let (target, keep_open) = match (&*execution.op, &execution.outcome) {
            (FsOp::Unlink { target, keep_open, .. } | FsOp::Rmdir { target, keep_open, .. }, Ok(_)) => {
                (target, *keep_open)
            }
            (
                FsOp::Rename {
                    target: Some(target),
                    mode,
                    keep_open,
                    ..
                },
                Ok(_),
            ) if mode.replaces() => (target, *keep_open),
            (
                FsOp::Publish(Publish {
                    replaced: Some(replaced),
                    ..
                }),
                Ok(_),
            ) => (&replaced.node, replaced.keep_open),
            (FsOp::CreateNameless { .. }, Ok(Done::Node { attr, .. })) => {
                self.orphans.insert(attr.ino, BTreeSet::from([session]));
                return;
            }
            (FsOp::ReleaseOrphans { inodes, .. }, Ok(_)) => {
                let released = self.orphans.iter_mut().filter(|(ino, _)| inodes.contains(ino));
                for (_, sessions) in released {
                    sessions.remove(&session);
                }
                return;
            }
            _ => return,
        };
        if target.home == execution.group && matches!(fate(order, state, target.ino), Some(Fate::Orphan | Fate::Gone)) {
            self.removed.insert(target.ino);
            self.orphans.insert(
                target.ino,
                order
                    .sessions()
                    .filter(|&other| other != session || keep_open)
                    .collect(),
            );
        }
    }

    fn check_orphans(&mut self, order: &OrderState, state: &dyn Store, handles: &Handles) -> Result<(), String> {
        for (ino, sessions) in std::mem::take(&mut self.orphans) {
            let user = sessions
                .iter()
                .copied()
                .find(|&session| handles.contains(&(ino, session)));
            match fate(order, state, ino) {
                Some(Fate::Gone) if user.is_some() => {
                    return Err(format!("inode {ino} is deleted while {user:?} has it open"));
                }
                Some(Fate::Named | Fate::Gone) => continue,
                Some(Fate::Orphan)
                    if !order.sessions().any(|session| may_hold(state, session, ino)) && is_idle(state) =>
                {
                    return Err(format!(
                        "inode {ino} has no name and no holder, and nothing will delete it"
                    ));
                }
                Some(Fate::Orphan) => self.kept_open.extend(user.map(|_| ino)),
                None => {}
            }
            self.orphans.insert(ino, sessions);
        }
        Ok(())
    }

    fn play_lock(&mut self, execution: &Execution) -> Result<(), String> {
        let FsOp::Lock {
            node,
            owner,
            flock,
            range,
            kind,
            ..
        } = *execution.op
        else {
            return Ok(());
        };
        let locker = (execution.command.id.session, owner);
        let bytes = (range.start..=range.end).map(|offset| (node.ino, flock, offset));
        let excludes = |held: LockKind| kind.is_some_and(|kind| kind == LockKind::Write || held == LockKind::Write);
        let held = bytes.clone().filter_map(|byte| self.locks.get(&byte)).flatten();
        let in_the_way: Vec<SessionId> = held
            .filter(|(other, held)| **other != locker && excludes(**held))
            .map(|(other, _)| other.0)
            .collect();
        match &execution.outcome {
            Ok(_) if in_the_way.is_empty() => {
                for byte in bytes {
                    let locks = self.locks.entry(byte).or_default();
                    locks.remove(&locker);
                    locks.extend(kind.map(|kind| (locker, kind)));
                }
            }
            Ok(_) => {
                return Err(format!(
                    "{:?} is granted although it conflicts with {in_the_way:?}",
                    execution.op
                ));
            }
            Err(OpError::LockHeld { session, .. }) if in_the_way.contains(session) => self.conflicts += 1,
            Err(OpError::LockHeld { session, .. }) => {
                return Err(format!(
                    "{:?} is refused for a lock that session {session} does not have",
                    execution.op
                ));
            }
            Err(_) => {}
        }
        Ok(())
    }

    /// Asks the state about each byte that is locked, or was until this entry, as `F_GETLK` of a stranger would.
    fn check_locks(&mut self, order: &OrderState, state: &dyn Store) -> Result<(), String> {
        for (&(ino, flock, offset), locks) in &mut self.locks {
            let (range, kind) = (
                LockRange {
                    start: offset,
                    end: offset,
                },
                LockKind::Write,
            );
            let test = ReadOp::TestLock {
                ino,
                owner: u64::MAX,
                flock,
                range,
                kind,
                session: SessionId(0),
            };
            match read(order, state, &test) {
                Some(Ok(ReadAnswer::Lock(Some((session, ..))))) if locks.keys().any(|held| held.0 == session) => {}
                Some(Ok(ReadAnswer::Lock(None)) | Err(OpError::Moved { .. })) if locks.is_empty() => {}
                Some(Err(OpError::Errno(Errno::StaleHandle))) => locks.clear(),
                Some(found) => {
                    return Err(format!(
                        "byte {offset} of inode {ino} has {found:?}, not the locks {locks:?}"
                    ));
                }
                None => {}
            }
        }
        self.locks.retain(|_, locks| !locks.is_empty());
        Ok(())
    }
}

/// True if the state lists the session among the orphan's holders, or cannot be read.
fn may_hold(state: &dyn Store, session: SessionId, ino: InodeId) -> bool {
    orphans_held(state, session, None, usize::MAX).map_or(true, |(held, _)| held.contains(&ino))
}

fn check_release(execution: &Execution, state: &dyn Store) -> Result<(), String> {
    let (FsOp::ReleaseOrphans { inodes, .. }, Ok(_)) = (&*execution.op, &execution.outcome) else {
        return Ok(());
    };
    let session = execution.command.id.session;
    let (held, _) = orphans_held(state, session, None, usize::MAX).unwrap_or_default();
    let kept = held.iter().find(|ino| inodes.contains(ino));
    kept.map_or(Ok(()), |ino| {
        Err(format!("session {session} holds inode {ino} after its release"))
    })
}

/// A multi-group command relies on the inodes that its contribution has found. Checks that no such orphan is deleted
/// before the command ends.
fn check_relied_on(
    orphans: impl Iterator<Item = InodeId>,
    order: &OrderState,
    state: &dyn Store,
    has_contributed: impl Fn(CommandId) -> bool,
) -> Result<(), String> {
    for ino in orphans.filter(|_| order.level() >= HOLDERS_LEVEL) {
        let lock = order
            .changing_locks()
            .find(|&(key, _, id)| key == key_inode(ino) && has_contributed(id));
        if let Some((_, _, id)) = lock
            && matches!(fate(order, state, ino), Some(Fate::Gone))
        {
            return Err(format!("inode {ino} is deleted under the prepared command {id}"));
        }
    }
    Ok(())
}

/// True if the state has no deferred delete and no undecided orphan.
pub fn is_idle(state: &dyn Store) -> bool {
    left_for_later(state).is_ok_and(|left| left == 0) && undecided(state).is_ok_and(|inodes| inodes.is_empty())
}

enum Fate {
    Named,
    Orphan,
    Gone,
}

fn fate(order: &OrderState, state: &dyn Store, ino: InodeId) -> Option<Fate> {
    Some(match read(order, state, &ReadOp::GetAttr { ino })? {
        Ok(ReadAnswer::Attr(attr)) if attr.nlink == 0 => Fate::Orphan,
        Ok(_) | Err(OpError::Moved { .. }) => Fate::Named,
        Err(_) => Fate::Gone,
    })
}

/// `None` if a fault has corrupted a row on the replica that is the first to apply the entry.
fn read(order: &OrderState, state: &dyn Store, op: &ReadOp) -> Option<ReadResult> {
    metadata::read::answer::read(state, order.group(), op).ok()
}
