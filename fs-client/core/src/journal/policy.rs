//! Decides which leases a journal requests. A lease, the sole right to change an inode, costs round trips to obtain and
//! to return, so it pays only for a run of updates that no other mount disturbs. Nothing here affects correctness.

use std::collections::BTreeMap;
use std::time::Duration;

use metadata::wire::journal::LeaseRequest;
use metadata::wire::op::FsOp;
use metadata::wire::types::InodeId;

/// An inode that was refused is not requested again for this long: each refusal costs a round trip.
const AVOID: Duration = Duration::from_secs(2);
/// Bound of the avoided inodes. At the bound all are forgotten.
const AVOIDED_MAX: usize = 4096;
/// A removal this soon after another one is assumed to be part of `rm -r`.
const REMOVAL_RUN: Duration = Duration::from_secs(1);
/// After another mount has recalled a lease, no whole trees are requested for this long: that mount works nearby.
const SHARED: Duration = Duration::from_secs(10);
/// A journal with fewer entries has not saved the round trips of its beginning and end.
const WORTHWHILE: u64 = 8;

#[derive(Debug, Default)]
pub(super) struct Policy {
    /// Inodes with the time until which they are not requested.
    avoided: BTreeMap<InodeId, Duration>,
    /// When the latest entry was accepted that removes or replaces a name.
    removed_at: Option<Duration>,
    /// When a reply last reported a recall.
    recalled_at: Option<Duration>,
}

impl Policy {
    /// The request for the leases that an update lacks; `None` if the update is not worth a request. A request takes
    /// the round trip that the update would have taken. Only changes of names get a request: they come in runs, while
    /// files are often shared.
    pub fn request(&self, now: Duration, op: &FsOp, missing: Vec<InodeId>) -> Option<LeaseRequest> {
        let is_avoided = |ino| self.avoided.get(ino).is_some_and(|until| now < *until);
        if op.outline().names.is_empty() || missing.iter().any(is_avoided) {
            return None;
        }
        let is_within = |since: Option<Duration>, span| since.is_some_and(|since| now < since + span);
        // During what looks like `rm -r`, also request the leases of the tree `below` the directory.
        let wants_tree = is_within(self.removed_at, REMOVAL_RUN) && !is_within(self.recalled_at, SHARED);
        Some(LeaseRequest {
            inodes: missing,
            below: removes_from(op).filter(|_| wants_tree),
        })
    }

    pub fn note_entry(&mut self, now: Duration, op: &FsOp) {
        if removes_from(op).is_some() {
            self.removed_at = Some(now);
        }
    }

    /// An update of these inodes cannot be an entry, and so ends a journal that has `accepted` entries. If that journal
    /// was too short to pay, the inodes are avoided for a while.
    pub fn note_obstacle(&mut self, now: Duration, inodes: impl IntoIterator<Item = InodeId>, accepted: u64) {
        if accepted < WORTHWHILE {
            self.avoid(now, inodes);
        }
    }

    pub fn note_reply(&mut self, now: Duration, refused: Vec<InodeId>, is_recalled: bool) {
        self.avoid(now, refused);
        if is_recalled {
            self.recalled_at = Some(now);
        }
    }

    fn avoid(&mut self, now: Duration, inodes: impl IntoIterator<Item = InodeId>) {
        if self.avoided.len() >= AVOIDED_MAX {
            self.avoided.clear();
        }
        self.avoided.extend(inodes.into_iter().map(|ino| (ino, now + AVOID)));
    }
}

/// The directory in which an update removes or replaces a name.
fn removes_from(op: &FsOp) -> Option<InodeId> {
    match op {
        FsOp::Unlink { parent, .. } | FsOp::Rmdir { parent, .. } => Some(parent.ino),
        FsOp::Rename {
            to_parent,
            target: Some(_),
            ..
        } => Some(to_parent.ino),
        _ => None,
    }
}
