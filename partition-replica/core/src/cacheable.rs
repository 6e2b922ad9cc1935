//! The keys under which a client may cache an update's outcome.
//!
//! Caching the outcome saves the client a read, but the replica must then invalidate it. So the session is subscribed
//! to these keys, as for a read, if the outcome still holds at the reply's position: the end of the batch of entries
//! that executed the update.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use metadata::wire::codec;
use metadata::wire::footprint::{key_dirent, key_home, key_inode};
use metadata::wire::op::FsOp;
use metadata::wire::outcome::Done;
use metadata::wire::types::{Attr, FileKind};
use multicast::command::{Command, Key};
use multicast::ids::GroupId;

/// The keys that a client caches from an outcome, except for [`Done::directories`].
pub fn keys(group: GroupId, op: &FsOp, done: &Done) -> Vec<Key> {
    let mut keys = names(group, op);
    let is_kept = |attr: &Attr| attr.home == group && attr.nlink > 0;
    let kept = match done {
        Done::Nothing
        | Done::Staged { .. }
        | Done::Reserved { .. }
        | Done::Claimed(_)
        | Done::NextBlob(_)
        | Done::Account(..)
        | Done::Ledger(_)
        | Done::Moved(_)
        | Done::Rewritten { .. }
        | Done::Batch(_) => None,
        // Includes unlinked inodes: this client and others may still read and write them through open files.
        Done::Node { attr, .. } => Some(attr).filter(|attr| attr.home == group),
        Done::Removed { attr, .. } => Some(attr).filter(|attr| is_kept(attr)),
        // A renamed directory's attributes in the outcome are not final.
        Done::Renamed { attr, .. } => Some(attr).filter(|attr| is_kept(attr) && attr.kind != FileKind::Directory),
    };
    keys.extend(kept.map(|attr| key_inode(attr.ino)));
    keys
}

/// The keys that a client may cache from a command committed in this group, whichever group replies.
pub fn announced(group: GroupId, command: &Command) -> Vec<Key> {
    let mut keys = codec::decode_op(&command.payload).map_or_else(|_| Vec::new(), |op| names(group, &op));
    let footprint = command.footprint(group).into_iter().flatten();
    keys.extend(footprint.filter(|(_, mode)| mode.changes()).map(|(key, _)| *key));
    keys
}

/// The keys of the names that `op` creates, changes or removes in `group`. Each comes with the key for its directory's
/// existence and home.
fn names(group: GroupId, op: &FsOp) -> Vec<Key> {
    let outline = op.outline();
    let names = outline.names_in(group);
    names
        .flat_map(|name| [key_dirent(name.parent.ino, name.name), key_home(name.parent.ino)])
        .collect()
}

/// Removes the directory attributes from an outcome.
pub fn forget_directories(done: &mut Done) {
    match done {
        Done::Nothing
        | Done::Staged { .. }
        | Done::Reserved { .. }
        | Done::Claimed(_)
        | Done::NextBlob(_)
        | Done::Account(..)
        | Done::Ledger(_)
        | Done::Moved(_)
        | Done::Rewritten { .. }
        | Done::Batch(_) => {}
        Done::Node { directories, .. } | Done::Removed { directories, .. } | Done::Renamed { directories, .. } => {
            directories.clear();
        }
    }
}

/// The keys that the entries of one batch have changed, in their order.
#[derive(Debug, Default)]
pub struct BatchKeys {
    keys: Vec<Key>,
    /// The offset of each key's last change; built on first use.
    last: OnceCell<BTreeMap<Key, usize>>,
}

impl BatchKeys {
    /// Appends the next entry's changed keys and returns their end offset.
    pub fn push(&mut self, changed: Vec<Key>) -> usize {
        self.keys.extend(changed);
        self.last.take();
        self.keys.len()
    }

    /// All changed keys, possibly with duplicates.
    pub fn all(&self) -> &[Key] {
        &self.keys
    }

    /// Like [`BatchKeys::all`], by value.
    pub fn into_all(self) -> Vec<Key> {
        self.keys
    }

    /// True if `key` was changed by an entry after the one that ends at offset `end`.
    pub fn is_changed_after(&self, end: usize, key: Key) -> bool {
        if end == self.keys.len() {
            return false;
        }
        let last = self
            .last
            .get_or_init(|| self.keys.iter().enumerate().map(|(at, &key)| (key, at)).collect());
        last.get(&key).is_some_and(|&at| at >= end)
    }
}

#[cfg(test)]
mod tests {
    use metadata::wire::op::WriteAt;
    use metadata::wire::types::{InodeId, NodeRef};

    use super::*;

    /// The writer caches the file's new attributes, and another client that has the file open may change them.
    #[test]
    fn what_a_write_to_an_open_file_without_a_name_tells_is_noted() {
        let node = NodeRef {
            ino: InodeId(7),
            kind: FileKind::File,
            home: GroupId(1),
        };
        let attr = Attr {
            nlink: 0,
            ..Attr::blank(node)
        };
        let done = Done::Node {
            attr: Box::new(attr),
            appended_at: None,
            directories: Vec::new(),
        };
        let op = FsOp::Write {
            node,
            at: WriteAt::Offsets,
            changes: Vec::new(),
            size_min: 1,
            mtime: None,
            kill_privileges: false,
        };
        assert_eq!(keys(GroupId(1), &op, &done), [key_inode(InodeId(7))]);
        assert!(keys(GroupId(2), &op, &done).is_empty());
    }

    #[test]
    fn key_is_changed_behind_an_entry_only_by_later_ones() {
        let mut changed = BatchKeys::default();
        let first = changed.push(vec![Key(1), Key(2)]);
        assert!(!changed.is_changed_after(first, Key(1)));
        let second = changed.push(vec![Key(2), Key(3)]);
        let third = changed.push(Vec::new());
        let behind = |end, key| changed.is_changed_after(end, Key(key));
        assert_eq!([1, 2, 3, 4].map(|key| behind(first, key)), [false, true, true, false]);
        assert_eq!([1, 2, 3, 4].map(|key| behind(second, key)), [false; 4]);
        assert_eq!([1, 2, 3, 4].map(|key| behind(third, key)), [false; 4]);
        assert_eq!(changed.all(), [1, 2, 2, 3].map(Key));
    }
}
