//! Entries that were answered and never committed, and who must still hear of them.

use std::collections::{BTreeSet, VecDeque};

use metadata::codec::decode_op;
use metadata::op::FsOp;
use metadata::types::InodeId;
use multicast::ids::GroupId;

use super::running::Uncommitted;

/// Bound of the inodes with an unreported loss. Beyond it the oldest inodes are forgotten.
const INODES_MAX: usize = 1 << 20;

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
}

/// A loss stays until it is reported, also to a handle that is opened later.
#[derive(Debug, Default)]
pub(super) struct Losses {
    inodes: BTreeSet<InodeId>,
    /// Their next update fails: `gzip` must not remove a file whose compressed copy is lost.
    origins: BTreeSet<Origin>,
    is_any: bool,
}

impl Losses {
    pub fn record(
        &mut self,
        group: GroupId,
        why: String,
        (entries, mut origins): (VecDeque<Uncommitted>, BTreeSet<Origin>),
    ) -> Option<Loss> {
        if entries.is_empty() {
            return None;
        }
        self.is_any = true;
        self.origins.append(&mut origins);
        self.inodes.extend(entries.iter().flat_map(|lost| &lost.inodes));
        while self.inodes.len() > INODES_MAX {
            self.inodes.pop_first();
        }
        Some(Loss { group, why, ops: entries.iter().filter_map(|lost| decode_op(&lost.entry.op).ok()).collect() })
    }

    pub fn stops(&mut self, origin: Origin) -> bool {
        self.origins.remove(&origin)
    }

    pub fn take(&mut self, ino: Option<InodeId>) -> bool {
        match ino {
            Some(ino) => self.inodes.remove(&ino),
            None => std::mem::take(&mut self.is_any),
        }
    }
}
