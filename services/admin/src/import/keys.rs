//! Decides which path each object of a listing gets.
//!
//! A bucket is no tree: `d` may be an object beside `d/one`, and tools mark folders in several ways. The rule is that no
//! object hides others. An empty one with a folder's name marks that folder, and one with contents is *shadowed*: it is
//! reported, and the folder wins. Stores list in order, so an object needs to be held back only until its folder's keys
//! would have begun.

use datastore::ListedSourceObject;
use metadata::wire::types::{NAME_BYTES_MAX, SourceObject};

/// Hadoop marks the folder `d` with the empty object `d_$folder$`.
const HADOOP_MARK: &str = "_$folder$";
/// rclone stores the symbolic link `x` as the object `x.rclonelink`.
pub(super) const RCLONE_LINK: &str = ".rclonelink";

/// An object, and its place below the target.
pub(super) struct Placed {
    pub(super) object: ListedSourceObject,
    /// It is empty, or ends in a slash, if the object marks a folder.
    pub(super) path: String,
    /// Other keys have this one as their folder.
    pub(super) is_shadowed: bool,
}

impl Placed {
    /// `path` is the object's key below the imported folder.
    pub(super) fn new(object: ListedSourceObject, path: &str, takes_links: bool) -> Placed {
        let mut path = path.to_owned();
        if object.size == 0
            && let Some(folder) = without_suffix(&path, HADOOP_MARK)
        {
            path = format!("{folder}/");
        } else if takes_links && let Some(link) = without_suffix(&path, RCLONE_LINK) {
            path = link.to_owned();
        }
        Placed {
            object,
            path,
            is_shadowed: false,
        }
    }

    pub(super) fn is_marker(&self) -> bool {
        self.path.is_empty() || self.path.ends_with('/')
    }

    /// The path of the directory that has the file, or that is marked. It is empty, or ends in a slash.
    pub(super) fn directory(&self) -> &str {
        &self.path[..self.path.rfind('/').map_or(0, |slash| slash + 1)]
    }

    pub(super) fn name(&self) -> &str {
        &self.path[self.directory().len()..]
    }

    /// The object's content is the target of a symbolic link, by its key.
    pub(super) fn is_rclone_link(&self) -> bool {
        self.object
            .key
            .strip_suffix(RCLONE_LINK)
            .is_some_and(|link| link.ends_with(&self.path))
            && !self.path.ends_with(RCLONE_LINK)
    }

    /// Why the object cannot be imported, if so.
    pub(super) fn problem(&self) -> Option<String> {
        if let Some(problem) = self.path.split_terminator('/').find_map(name_problem) {
            return Some(problem);
        }
        let has_contents = self.object.size > 0;
        if self.is_marker() && has_contents {
            return Some("the object has contents, but its key ends in a slash: rename it".into());
        }
        if self.is_marker() {
            return None;
        }
        if self.is_shadowed {
            return Some("the object has contents, but a folder has its name: rename it".into());
        }
        if self.object.key.len() > SourceObject::KEY_BYTES_MAX {
            let limit = SourceObject::KEY_BYTES_MAX;
            return Some(format!("an imported key may have {limit} bytes: use `globalfs copy`"));
        }
        if has_contents && self.object.tag.is_none() {
            return Some("the object has no strong ETag, so a change could not be noticed: use `globalfs copy`".into());
        }
        None
    }
}

/// The path without a suffix, unless that is the whole name.
fn without_suffix<'p>(path: &'p str, suffix: &str) -> Option<&'p str> {
    path.strip_suffix(suffix)
        .filter(|rest| !rest.is_empty() && !rest.ends_with('/'))
}

/// Why this cannot be the name of a file, if so.
pub(super) fn name_problem(name: &str) -> Option<String> {
    if ["", ".", "..", ".snapshots"].contains(&name) || name.contains(|letter: char| letter.is_ascii_control()) {
        return Some(format!("{name:?} cannot be imported as a name: rename the object"));
    }
    if name.len() > NAME_BYTES_MAX {
        return Some(format!("a name may have {NAME_BYTES_MAX} bytes: rename the object"));
    }
    None
}

/// The objects that may still turn out to have a folder's name. Each one's key is a prefix of the next one's.
#[derive(Default)]
pub(super) struct HeldObjects(Vec<Placed>);

impl HeldObjects {
    /// Takes the next object of the listing, and adds those to `settled` that nothing can shadow any more.
    pub(super) fn push(&mut self, next: Placed, settled: &mut Vec<Placed>) {
        while let Some(mut held) = self.0.pop() {
            let rest = next.object.key.strip_prefix(&held.object.key);
            match rest.and_then(|rest| rest.bytes().next()) {
                Some(..b'/') => {
                    self.0.push(held);
                    break;
                }
                Some(b'/') if held.object.size == 0 => held.path.push('/'),
                Some(b'/') => held.is_shadowed = true,
                _ => {}
            }
            settled.push(held);
        }
        if next.is_marker() {
            settled.push(next);
        } else {
            self.0.push(next);
        }
    }

    /// The listing has ended.
    pub(super) fn finish(&mut self, settled: &mut Vec<Placed>) {
        settled.extend(self.0.drain(..).rev());
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::UNIX_EPOCH;

    use metadata::wire::types::Tag;

    use super::*;

    fn placed(key: &str, size: u64) -> Placed {
        let object = ListedSourceObject {
            key: key.to_owned(),
            size,
            modified: UNIX_EPOCH,
            tag: Tag::new("1", None),
            version: None,
            is_archived: false,
            metadata: None,
        };
        Placed::new(object, key, true)
    }

    fn settle(keys: &BTreeSet<&str>, size: u64) -> Vec<Placed> {
        let mut held = HeldObjects::default();
        let mut settled = Vec::new();
        for key in keys {
            held.push(placed(key, size), &mut settled);
        }
        held.finish(&mut settled);
        settled
    }

    #[test]
    fn object_is_shadowed_exactly_if_its_key_is_a_folder() {
        let all = [
            "d", "d-1", "d-1.x", "d-1/f", "d.txt", "d/e", "d/e-", "d/e/f", "d0", "d0/f", "e",
        ];
        for subset in 0..1 << all.len() {
            let chosen = (0..all.len()).filter(|index| subset >> index & 1 == 1);
            let keys = BTreeSet::from_iter(chosen.map(|index| all[index]));
            let settled = settle(&keys, 1);
            assert_eq!(settled.len(), keys.len());
            for object in settled {
                let is_folder = keys.iter().any(|key| key.starts_with(&format!("{}/", object.path)));
                assert_eq!(object.is_shadowed, is_folder, "{} among {keys:?}", object.path);
            }
        }
    }

    #[test]
    fn empty_objects_mark_folders() {
        let settled = settle(&BTreeSet::from(["_$folder$", "d", "d/f", "e_$folder$"]), 0);
        let paths = BTreeSet::from_iter(settled.iter().map(|object| object.path.as_str()));
        assert_eq!(paths, BTreeSet::from(["_$folder$", "d/", "d/f", "e/"]));
    }

    #[test]
    fn link_of_rclone_loses_its_suffix() {
        let link = placed("d/x.rclonelink", 3);
        assert_eq!(
            (link.directory(), link.name(), link.is_rclone_link()),
            ("d/", "x", true)
        );
        assert!(!placed("d/.rclonelink", 3).is_rclone_link());
        assert!(!placed("d/x", 3).is_rclone_link());
    }
}
