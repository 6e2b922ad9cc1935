//! Moves the contents of a directory to another group.
//!
//! Each inode moves by a command of its own, so nobody waits for more than the one inode that they use, and an
//! interruption leaves nothing to clean up. Moves of different names commute, even in one directory. Many are therefore
//! in flight, and share round trips and log writes.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use metadata::wire::op::FsOp;
use metadata::wire::read::ListEntry;
use metadata::wire::types::{FileKind, InodeId, NodeRef};
use multicast::ids::GroupId;
use tokio::task::JoinSet;

use crate::errno::Errno;
use crate::fs::{Fs, FsResult, log_errno};

/// Steps in flight. More would only lengthen the queues in which other clients' updates wait.
const STEPS_MAX: usize = 128;
/// Listings in flight; each holds a whole directory.
const LISTINGS_MAX: usize = 16;
/// No further directory is listed while this many entries wait.
const WAITING_MAX: usize = 100_000;

/// How far the move of a tree has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MoveProgress {
    /// Directory entries listed so far.
    pub found: u64,
    /// Entries dealt with: moved, kept, removed meanwhile, or in the group already.
    pub done: u64,
    /// Inodes moved to the group.
    pub moved: u64,
    /// Inodes left in another group, because they have several names or locks, or are too large for one step.
    pub kept: u64,
}

/// The result of one task.
enum Step {
    Listed {
        dir: NodeRef,
        entries: Vec<ListEntry>,
    },
    /// `node` has its present home.
    Tried {
        node: NodeRef,
        fate: Fate,
    },
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Moved,
    WasThere,
    Kept,
    /// Removed or renamed since it was listed.
    Gone,
}

/// Moves everything below `top`, which is placed on `to` already, and adds it to `progress`. A directory is placed
/// before it is listed, so whatever the listing misses is born in the new group.
pub(crate) async fn move_below(
    fs: &Arc<Fs>,
    top: NodeRef,
    to: GroupId,
    mut progress: MoveProgress,
    mut report: impl FnMut(MoveProgress),
) -> FsResult<MoveProgress> {
    let mut unlisted: Vec<NodeRef> = Vec::new();
    let mut waiting: VecDeque<(NodeRef, Bytes, NodeRef)> = VecDeque::new();
    // In flight or kept. Attempts under an inode's other names would queue up behind each other, in vain.
    let mut tried: HashSet<InodeId> = HashSet::new();
    let (mut steps, mut listings) = (JoinSet::new(), 1);
    let mut step = Step::Listed { dir: top, entries: fs.names().list(top).await? };
    loop {
        match step {
            Step::Listed { dir, entries } => {
                listings -= 1;
                progress.found += entries.len() as u64;
                for ListEntry { name, dirent: node, .. } in entries {
                    match node.kind {
                        // Directories go first, so that the total is known early.
                        FileKind::Directory => waiting.push_front((dir, name, node)),
                        _ if node.home == to => progress.done += 1,
                        _ => waiting.push_back((dir, name, node)),
                    }
                }
            }
            Step::Tried { node, fate } => {
                progress.done += 1;
                progress.moved += u64::from(fate == Fate::Moved);
                progress.kept += u64::from(fate == Fate::Kept);
                if fate != Fate::Kept {
                    tried.remove(&node.ino);
                }
                if node.kind == FileKind::Directory && fate != Fate::Gone {
                    unlisted.push(node);
                }
            }
        }
        while steps.len() < STEPS_MAX {
            if listings < LISTINGS_MAX
                && waiting.len() < WAITING_MAX
                && let Some(dir) = unlisted.pop()
            {
                listings += 1;
                steps.spawn(list(fs.clone(), dir));
            } else if let Some((parent, name, node)) = waiting.pop_front() {
                match tried.insert(node.ino) {
                    true => _ = steps.spawn(move_entry(fs.clone(), parent, name, node, to)),
                    false => progress.done += 1,
                }
            } else {
                break;
            }
        }
        report(progress);
        let Some(finished) = steps.join_next().await else { return Ok(progress) };
        step = finished.unwrap_or(Err(Errno::EIO))?;
    }
}

async fn list(fs: Arc<Fs>, dir: NodeRef) -> FsResult<Step> {
    let entries = match fs.names().list(dir).await {
        // Removed meanwhile.
        Err(Errno::ENOENT | Errno::ESTALE) => Vec::new(),
        entries => entries?,
    };
    Ok(Step::Listed { dir, entries })
}

async fn move_entry(fs: Arc<Fs>, parent: NodeRef, name: Bytes, node: NodeRef, to: GroupId) -> FsResult<Step> {
    let moving = async {
        if node.kind == FileKind::Directory {
            fs.names().set_placement(node, to).await?;
        }
        if node.home == to {
            return Ok(false);
        }
        // The listing is almost always still right, which saves a lookup. The general way sorts out any refusal.
        let op = FsOp::MoveInode { parent, name: name.clone(), node, to };
        match fs.volume.update(op).await.map_err(|error| log_errno(&error))? {
            Ok(_) => Ok(true),
            Err(_) => fs.names().move_inode(parent, &name, to).await,
        }
    };
    let (fate, home) = match moving.await {
        Ok(true) => (Fate::Moved, to),
        Ok(false) => (Fate::WasThere, to),
        Err(Errno::EMLINK | Errno::EBUSY) => (Fate::Kept, node.home),
        Err(Errno::ENOENT | Errno::ESTALE) => (Fate::Gone, node.home),
        Err(errno) => return Err(errno),
    };
    Ok(Step::Tried { node: NodeRef { home, ..node }, fate })
}

#[cfg(test)]
mod tests;
