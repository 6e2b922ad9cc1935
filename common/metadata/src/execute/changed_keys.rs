//! Tells changes of a file's attributes from changes of its content, so that mounts can keep cached pages.
//!
//! An inode's attributes and its content share one key. A mount that gets an invalidation of that key would have to
//! drop the kernel's pages of the open file, even if another mount has only read the file, and so changed its access
//! time.
//!
//! Updates that cannot change a file's content, size or home therefore list its key a second time, in
//! [`Changes::same_content`](crate::Changes::same_content). Any update that is not named here counts as new content.

use std::collections::BTreeMap;

use multicast::command::Key;
use multicast::ids::GroupId;

use crate::execute::namespace::Namespace;
use crate::wire::footprint::key_inode;
use crate::wire::op::FsOp;
use crate::wire::outcome::Done;
use crate::wire::types::{FileKind, NodeRef};

impl Namespace<'_> {
    /// Records the keys that a successful update has changed in this group. Each key must occur only once in `keys`.
    pub(crate) fn note_changed(&mut self, op: &FsOp, done: &Done, keys: impl Iterator<Item = Key>) {
        let first = self.changes.keys.len();
        self.changes.keys.extend(keys);
        let changed = &self.changes.keys[first..];

        if matches!(op, FsOp::Accessed { .. } | FsOp::RewriteMany { .. }) {
            self.changes.same_content.extend(changed);
        } else if let Some(file) = file_with_same_content(op, done, self.group) {
            let key = key_inode(file.ino);
            self.changes
                .same_content
                .extend(changed.iter().filter(|changed| **changed == key));
        }
    }
}

/// Returns, in ascending order, the keys of files whose content no update has changed: those that occur as often in
/// `same_content` as in `changed`. See [`Changes`](crate::Changes).
#[must_use]
pub fn keys_with_same_content(changed: &[Key], same_content: &[Key]) -> Vec<Key> {
    if same_content.is_empty() {
        return Vec::new();
    }

    let mut content_changes: BTreeMap<Key, isize> = BTreeMap::new();
    for key in same_content {
        *content_changes.entry(*key).or_default() -= 1;
    }
    for key in changed {
        content_changes.entry(*key).and_modify(|count| *count += 1);
    }
    content_changes
        .into_iter()
        .filter(|(_, count)| *count == 0)
        .map(|(key, _)| key)
        .collect()
}

/// The regular file of this group that the update has changed, if its content, size and home are as before.
fn file_with_same_content(op: &FsOp, done: &Done, group: GroupId) -> Option<NodeRef> {
    let node = match (op, done) {
        (FsOp::SetAttr { node, set }, _) if set.size.is_none() => node,
        (FsOp::Rewrite(rewrite), _) => &rewrite.node,
        (FsOp::SkipVolume { inode, .. }, _) => &inode.node,
        (
            FsOp::SetXattr { node, .. }
            | FsOp::RemoveXattr { node, .. }
            | FsOp::SetInodeData { node, .. }
            | FsOp::Link { node, .. },
            _,
        ) => node,
        // A file may follow its name into another group.
        (FsOp::Rename { source, .. }, Done::Renamed { attr, .. }) if attr.home == source.home => source,
        _ => return None,
    };
    (node.kind == FileKind::File && node.home == group).then_some(*node)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_write_among_a_files_changes_makes_its_content_new() {
        let changed = [3, 1, 2, 1, 3, 4].map(Key);
        let same_content = [3, 1, 2, 3].map(Key);
        assert_eq!(keys_with_same_content(&changed, &same_content), [Key(2), Key(3)]);
    }
}
