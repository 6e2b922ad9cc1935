//! The repair of one inode that a half-done command of several groups has damaged.
//!
//! After a failover or a restore, such a command may have executed in only some of its groups. In the table, "the last"
//! refers to the order of the lists in a `Repair`.
//!
//! | found | becomes |
//! | --- | --- |
//! | an inode in several groups | it leaves all but the last; a file with other contents there gets a new number |
//! | names without an inode | they are removed |
//! | a file with more or fewer names than links | its link count follows the names |
//! | a directory with several names | it keeps the last |
//! | an inode without a name, or a cycle | `lost+found-NUMBER` in its subvolume's root, open only to its owner |

use std::collections::BTreeSet;

use bytes::Bytes;
use multicast::ids::GroupId;
use serde::{Deserialize, Serialize};

use crate::wire::types::{Attr, Dirent, FileKind, InodeId, NodeRef};

/// A directory entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The directory that holds the entry.
    pub dir: NodeRef,
    /// The entry's name.
    pub name: Bytes,
    /// The inode that the entry refers to.
    pub node: Dirent,
}

/// What a scan has found of an inode. The groups change nothing unless all these findings still hold.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repair {
    /// The inode's number.
    pub ino: InodeId,
    /// The inode's attributes in each group where it has links.
    pub copies: Vec<Attr>,
    /// All names of the inode; empty while it has several copies.
    pub names: Vec<Entry>,
    /// If set, the directory in which the inode gets its [`found_name`], in place of `names`.
    pub lost_found_dir: Option<NodeRef>,
}

/// The name that a repair gives to an inode to which no path leads.
#[must_use]
pub fn found_name(ino: InodeId) -> String {
    format!("lost+found-{ino}")
}

impl Repair {
    /// The groups that have the inode, or in which a name expects it.
    pub(crate) fn homes(&self) -> BTreeSet<GroupId> {
        let expected = self.names.iter().map(|entry| entry.node.home);
        self.copies.iter().map(|copy| copy.home).chain(expected).collect()
    }

    /// The inodes that the repair may change.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = NodeRef> {
        let directories = self.names.iter().map(|entry| entry.dir).chain(self.lost_found_dir);
        self.copies.iter().map(Attr::node).chain(directories)
    }

    /// The names that are removed, and those that stay.
    #[must_use]
    pub fn split_names(&self) -> (&[Entry], &[Entry]) {
        let kept = match self.copies.last() {
            Some(copy) if self.lost_found_dir.is_none() && copy.kind == FileKind::Directory => 1,
            Some(_) if self.lost_found_dir.is_none() => self.names.len(),
            _ => 0,
        };
        self.names.split_at(self.names.len().saturating_sub(kept))
    }

    /// True if the repair is one of the cases of the module's table, and lists no group or name twice.
    pub(crate) fn is_well_formed(&self) -> bool {
        let homes = BTreeSet::from_iter(self.copies.iter().map(|copy| copy.home));
        let names = BTreeSet::from_iter(self.names.iter().map(|entry| (entry.dir.ino, &entry.name)));
        let mut nodes = self
            .copies
            .iter()
            .map(Attr::node)
            .chain(self.names.iter().map(|entry| entry.node));
        let is_a_case = match self.copies.len() {
            0 => !names.is_empty() && self.lost_found_dir.is_none(),
            1 => !names.is_empty() || self.lost_found_dir.is_some(),
            _ => names.is_empty() && self.lost_found_dir.is_none(),
        };

        is_a_case
            && self.ino != InodeId::ROOT
            && (homes.len(), names.len()) == (self.copies.len(), self.names.len())
            && nodes.all(|node| node.ino == self.ino)
    }
}
