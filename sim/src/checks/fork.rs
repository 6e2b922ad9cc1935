//! Checks runs in which an operator has *forced* a group: made it continue from the log of one replica, the *survivor*,
//! without a quorum. The group's history forks at the end of that log, and the checkers follow the survivor. If applied
//! entries were lost, no single history explains what clients saw, so the weaker checks of this file apply.

use std::collections::{BTreeMap, BTreeSet};

use metadata::check::damage::lost_found_label;
use metadata::check::{ScanFact, Subject, Violation, check_group};
use metadata::read::answer::read;
use metadata::rows::store::stored_digest;
use metadata::wire::op::FsOp;
use metadata::wire::outcome::{Done, Outcome};
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::NodeRef;
use multicast::Stake;
use multicast::ids::{Ballot, GroupId, LogIndex, ReplicaId};
use multicast::levels::REPAIR_LEVEL;
use multicast::record::Position;
use xxhash_rust::xxh3::xxh3_64;

use super::ledger::Execution;
use super::tree;
use crate::disk::{Disk, LogImage};
use crate::world::World;

/// The log from which a group was forced to go on.
#[derive(Debug)]
pub struct Fork {
    /// The forced ballot.
    pub ballot: Ballot,
    /// The replica that was forced, and the members that were kept.
    pub survivors: Vec<ReplicaId>,
    /// The ballot and the record's hash of each entry. Those before the first were applied, and are trimmed.
    kept: BTreeMap<LogIndex, (Ballot, u64)>,
}

impl Fork {
    pub(crate) fn new(ballot: Ballot, log: &LogImage, survivors: &[ReplicaId]) -> Fork {
        let kept = log
            .entries
            .iter()
            .map(|(&index, entry)| (index, (entry.ballot, xxh3_64(&entry.record))));
        Fork {
            ballot,
            survivors: survivors.to_vec(),
            kept: kept.collect(),
        }
    }

    fn is_trimmed(&self, index: LogIndex) -> bool {
        self.kept.keys().next().is_some_and(|&first| index < first)
    }

    /// True if the group has gone on without this entry.
    #[must_use]
    pub fn abandons(&self, Position { index, ballot }: Position) -> bool {
        ballot < self.ballot && !self.is_trimmed(index) && self.kept.get(&index).is_none_or(|kept| kept.0 != ballot)
    }

    /// True if the survivor's log had the record with this hash.
    #[must_use]
    pub fn keeps(&self, index: LogIndex, record: u64) -> bool {
        self.is_trimmed(index) || self.kept.get(&index).is_some_and(|kept| kept.1 == record)
    }

    /// True if this disk's log has an entry that the group has gone on without.
    pub(crate) fn abandons_any(&self, disk: &Disk, group: GroupId) -> bool {
        disk.image(group)
            .entries
            .values()
            .any(|entry| self.abandons(entry.position()))
    }
}

/// Checks what must hold even after applied entries were lost: every replica that answers has the survivor's state,
/// whose rows agree with each other and include no orphan.
///
/// # Errors
/// The first thing that is wrong.
pub fn check(world: &World) -> Result<(), String> {
    for (id, &group, replica) in world
        .nodes
        .values()
        .flat_map(|node| node.replicas.iter().map(|(group, replica)| (node.id, group, replica)))
    {
        let Some(live) = replica.live.as_ref().filter(|live| !live.view.header.is_quarantined) else {
            continue;
        };
        if stored_digest(&live.store).ok() != world.ledger.digest(group) {
            return Err(format!("{id} serves {group} from a state that the group has abandoned"));
        }
        let mut wrong = None;
        let mut see = |fact| {
            match fact {
                ScanFact::Wrong { what, .. } => wrong = Some(what),
                ScanFact::Inode { ino, nlink: 0, .. } => wrong = Some(format!("orphan {ino} outlives all sessions")),
                _ => {}
            }
            Ok(())
        };
        check_group(group, &live.store, &mut see).map_err(|error| error.to_string())?;
        if let Some(what) = wrong {
            return Err(format!("{group} at {id}: {what}"));
        }
    }
    Ok(())
}

/// After an *outage*, the loss of a region whose groups have learners elsewhere, checks that the failover has left no
/// command half done whose [`Stake`] forbids that. In any run, checks that the groups form one tree.
///
/// # Errors
/// The first command that is half done, or else the first inconsistency.
pub fn check_tree(world: &World) -> Result<(), String> {
    let Some(outage) = world.options.faults.outage else {
        return check_repaired(world);
    };

    // A group's stake is what the loss of its part of a command costs: with `Agreement` the groups disagree until a
    // repair, and with `Takeover` an inode that left another group is lost. While the learners are cut off, a command
    // waits for a second region only for `Takeover`, so only those parts must have survived.
    let kept = if outage.are_learners_cut {
        Stake::Takeover
    } else {
        Stake::Agreement
    };
    let succeeded = || {
        world
            .ledger
            .executed
            .values()
            .flatten()
            .filter(|execution| execution.outcome.is_ok())
    };
    let done = BTreeSet::from_iter(succeeded().map(|execution| (execution.command.id, execution.group)));
    for Execution {
        command,
        op,
        group,
        outcome,
        ..
    } in succeeded()
    {
        if outage.are_learners_cut && !has_given_up_inode(op, outcome, *group) {
            continue;
        }

        let is_owed = |other: &GroupId| op.stake(*other) >= kept;
        if let Some(other) = command
            .groups()
            .filter(is_owed)
            .find(|&other| !done.contains(&(command.id, other)))
        {
            return Err(format!(
                "after the failover {} is done in {group}, but not in {other}: {op:?}",
                command.id
            ));
        }
    }

    check_repaired(world)
}

/// True if an inode may have left `group` when that executed the update.
fn has_given_up_inode(op: &FsOp, outcome: &Outcome, group: GroupId) -> bool {
    let has_left = |before: &NodeRef, now: GroupId| before.home == group && now != group;
    match (op, outcome) {
        (FsOp::MoveInode { node, to, .. }, _) => has_left(node, *to),
        (FsOp::MoveInodes { inodes, to }, _) => inodes.iter().any(|inode| has_left(&inode.node, *to)),
        (
            FsOp::Rename {
                source,
                target: expected,
                ..
            },
            Ok(Done::Renamed { attr, target, .. }),
        ) => {
            has_left(source, attr.home)
                || target
                    .as_ref()
                    .zip(*expected)
                    .is_some_and(|(now, before)| has_left(&before, now.home))
        }
        _ => false,
    }
}

/// The repairs have made one tree. Inodes of a subvolume whose root is lost stay without names.
fn check_repaired(world: &World) -> Result<(), String> {
    let stores = tree::stores(world);
    let has_root = |label| {
        stores.iter().any(|(group, store)| {
            let answer = read(store, *group, &ReadOp::Subvolume(label));
            matches!(answer, Ok(Ok(ReadAnswer::Subvolume(status))) if status.account.is_some_and(|one| one.root.is_some()))
        })
    };
    let is_repairable = |violation: &&Violation| match violation.about {
        Subject::Inode(ino) => match read(&stores[&violation.group], violation.group, &ReadOp::GetAttr { ino }) {
            Ok(Ok(ReadAnswer::Attr(attr))) => lost_found_label(&attr).is_none_or(has_root),
            _ => true,
        },
        Subject::Group => true,
        // If two groups have a copy of a file, the stale one may list blobs as garbage that the other still uses. That
        // needs no repair, because a collector asks all groups before it deletes.
        Subject::Blob(_) => !violation.what.ends_with("but is still referenced"),
    };

    let found = metadata::check::check(&stores).map_err(|error| error.to_string())?;
    let left = found
        .iter()
        .find(is_repairable)
        .filter(|_| world.options.founding_level >= REPAIR_LEVEL);
    left.map_or(Ok(()), |violation| Err(format!("after the repairs: {violation}")))
}
