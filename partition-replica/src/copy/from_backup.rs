//! A state transfer whose sender is the backup.
//!
//! A failover continues a group from its most advanced replica. The backup in a surviving bucket may be further ahead
//! than all of them, for example if the only other node was down. It has only committed entries, each with its ballot,
//! so its state is installed like any other copy. That is safe even if the group's primary still lives.

use std::collections::BTreeMap;
use std::sync::Arc;

use metadata::wire::operate::{CaughtUp, Operated, Refusal};
use multicast::ids::{Ballot, GroupId, LogIndex, ReplicaId};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::ReceivedCopy;
use super::receive::{complete, install};
use crate::backup::{BackupState, Import, LogEnd};
use crate::node::NodeContext;
use crate::recovery::is_member;
use crate::replicas::ReplicaHandle;

/// The loads of backups, by group. One is listed from its start until its result has been asked for.
#[derive(Default)]
pub(crate) struct CatchUps(Mutex<BTreeMap<GroupId, Stage>>);

enum Stage {
    Running,
    /// With the number of the command that has begun it.
    Ended(u64, Result<CaughtUp, String>),
}

impl CatchUps {
    /// Begins to load the replica's backup, or tells how far that is.
    pub(crate) fn poll(shared: &Arc<NodeContext>, replica: Arc<ReplicaHandle>, run: u64) -> Result<Operated, Refusal> {
        let group = replica.id;
        let mut stages = shared.catch_ups.0.lock();
        match stages.insert(group, Stage::Running) {
            Some(Stage::Running) => return Ok(Operated::CatchingUp),
            Some(Stage::Ended(begun_by, result)) if begun_by == run => {
                stages.remove(&group);
                return result.map(Operated::CaughtUp).map_err(Refusal::Failed);
            }
            // The backup may have grown since another command has looked at it.
            Some(Stage::Ended(..)) | None => {}
        }

        let node = shared.clone();
        let runtime = Handle::current();
        let spawned = shared.copies.spawn(format!("backup-of-{}", group.0), move || {
            let result = catch_up(&node, &replica, &runtime);
            node.catch_ups.0.lock().insert(group, Stage::Ended(run, result));
        });
        if let Err(error) = spawned {
            stages.remove(&group);
            return Err(Refusal::Failed(format!("cannot start a thread: {error}")));
        }
        Ok(Operated::CatchingUp)
    }
}

fn catch_up(shared: &NodeContext, replica: &ReplicaHandle, runtime: &Handle) -> Result<CaughtUp, String> {
    let services = shared.access.services().ok_or("the node is still starting")?;
    let status = replica.report().recv().map_err(|_| "the replica has stopped")?;
    let own_end = LogEnd {
        generation: status.generation.unwrap_or_default(),
        committed: LogIndex(status.committed_index),
        ballot: Ballot {
            round: status.last_ballot_round,
            owner: status.last_ballot_owner.map(ReplicaId),
        },
        index: LogIndex(status.last_index),
    };

    let search = services.backup_beyond(replica.id, own_end)?;
    let mut gained_entries = 0;
    if let Some(backup) = search.state {
        gained_entries = backup.end.entry.index.0.saturating_sub(status.committed_index);
        load(shared, replica, backup, runtime)?;
    }
    Ok(CaughtUp {
        gained_entries,
        unlisted: search.unlisted,
    })
}

fn load(shared: &NodeContext, replica: &ReplicaHandle, backup: BackupState, runtime: &Handle) -> Result<(), String> {
    let group = replica.id;
    let info = shared.group(group).ok_or("the group was deleted")?;
    let founding_record = replica.state.founding_record().map_err(text)?;
    let founding_record = founding_record.ok_or("the group has not been founded on this node")?;
    // Both would stage their rows in the same place.
    let _only_copy = shared
        .copies
        .begin(group, shared.config.number, false)
        .ok_or("a state transfer is in progress")?;

    let mut import = Import::begin(group, &replica.state).map_err(text)?;
    backup.rows.export_all(&mut |rows| import.put(&rows).map_err(text))?;
    let staged = import.into_verified(&replica.state).map_err(text)?;
    let order = complete(group, &replica.state, &staged, backup.end, &founding_record)?;
    if !is_member(&order, &info, shared.config.number, replica.incarnation) {
        staged.discard().map_err(text)?;
        return Err(format!("by the backup, {} has left the group since", shared.name));
    }

    tracing::warn!(%group, index = order.applied().0, "the backup is ahead of this replica, which takes its state");
    runtime.block_on(install(replica, ReceivedCopy { staged, order }))
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}
