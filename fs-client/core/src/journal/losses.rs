//! Tracks a journal's *losses*: updates that were answered as successful and never committed. Each loss must be
//! reported for the inodes that it changed, to the programs that made it, and to the next commit of the whole mount.

use std::collections::{BTreeSet, VecDeque};

use metadata::wire::codec::decode_op;
use metadata::wire::op::FsOp;
use metadata::wire::types::{BlobId, InodeId};
use multicast::ids::GroupId;

use super::running::Uncommitted;

/// Bound of the inodes with an unreported loss. Beyond it the lowest inode numbers are forgotten.
const INODES_MAX: usize = 1 << 20;
/// This many of the latest losses stop the calls that were waiting when they happened.
const RECENT_MAX: usize = 64;

/// Programs that may depend on each other's changes: a login, a script with its commands, a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Origin(pub u64);

/// The entries that a journal has lost at its end.
#[derive(Debug)]
pub struct Loss {
    /// The journal's group.
    pub group: GroupId,
    /// The reason, for people.
    pub why: String,
    /// The lost updates, in order.
    pub ops: Vec<FsOp>,
    /// The blobs of the updates that will certainly never execute. They can be deleted.
    pub unused_blobs: Vec<BlobId>,
}

/// A loss stays until it is reported, also to a handle that is opened later.
#[derive(Debug, Default)]
pub(super) struct Losses {
    /// The inodes with a lost change that is not reported yet.
    inodes: BTreeSet<InodeId>,
    /// The origins whose next update fails: `gzip` must not remove a file whose compressed copy is lost.
    origins: BTreeSet<Origin>,
    /// The latest losses, each with its number and origins. A login may have many calls waiting.
    recent: VecDeque<(u64, BTreeSet<Origin>)>,
    /// A loss is not yet reported to a commit of the whole mount.
    is_any: bool,
}

impl Losses {
    pub fn inherited(inodes: BTreeSet<InodeId>, origins: BTreeSet<Origin>, is_any: bool) -> Losses {
        Losses {
            is_any,
            inodes,
            origins,
            recent: VecDeque::new(),
        }
    }

    /// Records the uncommitted entries of a journal that has ended. `None` if there are none.
    pub fn record(
        &mut self,
        group: GroupId,
        why: String,
        entries: VecDeque<Uncommitted>,
        mut origins: BTreeSet<Origin>,
    ) -> Option<Loss> {
        if entries.is_empty() {
            return None;
        }
        self.is_any = true;
        self.recent.push_back((self.count() + 1, origins.clone()));
        self.recent.drain(..self.recent.len().saturating_sub(RECENT_MAX));
        self.origins.append(&mut origins);
        self.inodes.extend(entries.iter().flat_map(|lost| &lost.inodes));
        while self.inodes.len() > INODES_MAX {
            self.inodes.pop_first();
        }
        let ops = entries
            .iter()
            .filter_map(|lost| decode_op(&lost.entry.op).ok())
            .collect();
        Some(Loss {
            group,
            why,
            ops,
            unused_blobs: entries.into_iter().flat_map(|lost| lost.blobs).collect(),
        })
    }

    pub fn inodes(&self) -> &BTreeSet<InodeId> {
        &self.inodes
    }

    pub fn is_any(&self) -> bool {
        self.is_any
    }

    pub fn origins(&self) -> &BTreeSet<Origin> {
        &self.origins
    }

    /// The number of losses that this process has recorded.
    pub fn count(&self) -> u64 {
        self.recent.back().map_or(0, |(number, _)| *number)
    }

    /// True if a call of `origin` must fail; it began when `count` losses were recorded. A loss stops the origin's next
    /// call, and all its calls that had begun before the loss.
    pub fn stops(&mut self, origin: Origin, count: u64) -> bool {
        let mut since = self.recent.iter().rev().take_while(|(number, _)| *number > count);
        self.origins.remove(&origin) || since.any(|(_, origins)| origins.contains(&origin))
    }

    /// True, once, if a change of the inode was lost; with `None`, if anything was.
    pub fn take(&mut self, ino: Option<InodeId>) -> bool {
        match ino {
            Some(ino) => self.inodes.remove(&ino),
            None => std::mem::take(&mut self.is_any),
        }
    }
}
