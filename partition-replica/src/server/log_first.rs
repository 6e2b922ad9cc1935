//! Keeps a small file's contents out of a log that reaches regions in which they may not be.
//!
//! A mount may commit a new file of up to 64 KiB to the [log first](metadata::wire::op::Change::LogFirst). Its bytes then
//! stay in the log of every replica, and in the backup. A refusal at execution would come too late, because even a
//! refused update is in the log.
//!
//! The rule: unless the log stays within the writer's region and those of the file's policy, the node takes the bytes
//! out before it submits the command. What is left is refused at execution, and the mount uploads the file. The node
//! does not refuse the command itself, because it may be the repetition of one that has executed, which only the log
//! can tell.

use std::collections::BTreeSet;

use metadata::rows::{compaction, copies};
use metadata::wire::codec;
use metadata::wire::compaction::LoggedWrite;
use metadata::wire::op::FsOp;
use multicast::command::Command;
use multicast::ids::GroupId;

use crate::node::NodeContext;

/// Takes a file's bytes out of the command, whose operation is `op`, if they may not go into the group's log.
pub(super) fn withhold_bytes(shared: &NodeContext, group: GroupId, op: FsOp, command: &mut Command) {
    if let Some(write) = op.logged_write()
        && may_log(shared, group, write) != Some(true)
    {
        command.payload = codec::encode_op(&op.without_logged_bytes());
    }
}

/// `None` if the node cannot tell.
fn may_log(shared: &NodeContext, group: GroupId, write: LoggedWrite) -> Option<bool> {
    let replica = shared.replicas.get(group)?;
    let named = replica
        .view
        .with_state(|store| compaction::regions(store, write.policy_holder))?;
    let mut allowed_regions = BTreeSet::from_iter(named);
    allowed_regions.insert(write.origin);

    let volume = replica.view.with_state(copies::policy)?.unwrap_or_default();
    let members = shared.router.members().of(group)?;
    Some(
        shared
            .access
            .services()?
            .may_log(group, &members, &volume.regions, &allowed_regions),
    )
}
