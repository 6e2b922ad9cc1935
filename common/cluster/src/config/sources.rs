//! The *sources* of a cluster: outside buckets whose objects were imported as files, without copying them.

use std::collections::BTreeSet;

use datastore::BucketConfig;
use metadata::wire::sources::SourceState;
use serde::{Deserialize, Serialize};

/// With more imported folders, a source stands for its whole bucket.
const FOLDERS_MAX: usize = 64;
/// Most followed imports of one source.
pub const FOLLOWS_MAX: usize = 64;

/// A source, as the topology has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceEntry {
    /// The whole bucket. In the topology, a relative path of its keys starts at the directory of `cluster.toml`.
    pub bucket: BucketConfig,
    /// How far the source is from its removal, before which its objects are copied into the cluster's own buckets. The
    /// groups are told of each change.
    pub state: SourceState,
    /// The folders that were imported, without slashes at their ends. None stands for the whole bucket.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub folders: BTreeSet<String>,
    /// The imports that the nodes repeat.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub follows: Vec<FollowedImport>,
    /// `source adopt` has succeeded, so objects may have been deleted whose files are to stay.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_adopted: bool,
}

/// An import that the nodes repeat. Tenants can read the topology, so it has no path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowedImport {
    /// The folder of the bucket, without slashes at its ends.
    pub folder: String,
    /// The inode number of the directory that is imported into.
    pub directory: u64,
    /// The group in which that directory lived when the import began.
    pub home: u16,
    /// The region of the machine that began it, by which new directories are placed.
    pub region: String,
    /// The shortest time between the beginnings of two repetitions, in seconds.
    pub interval_s: u64,
    /// How new files are made.
    pub options: FileOptions,
}

/// How an import makes new files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileOptions {
    /// Their owner, unless their objects name one that is taken.
    pub uid: u32,
    /// Their group, likewise.
    pub gid: u32,
    /// The owners in the objects' metadata are taken.
    pub takes_owners: bool,
    /// Their mode, whatever the umask and the objects say.
    pub mode: Option<u16>,
    /// The permission bits to clear otherwise.
    pub umask: u16,
    /// Each new object is asked for its mode, its time, and whether it is a link.
    pub reads_metadata: bool,
    /// Data policies without `sync` leave the files alone while they are unchanged.
    pub is_exempt: bool,
}

impl SourceEntry {
    /// A source of which one folder is imported.
    #[must_use]
    pub fn new(bucket: BucketConfig, folder: &str) -> SourceEntry {
        SourceEntry {
            bucket,
            state: SourceState::Open,
            folders: BTreeSet::from([folder.to_owned()]),
            follows: Vec::new(),
            is_adopted: false,
        }
    }

    /// The folders that files may depend on. An empty one is the whole bucket.
    #[must_use]
    pub fn folders(&self) -> Vec<&str> {
        if self.folders.is_empty() {
            vec![""]
        } else {
            self.folders.iter().map(String::as_str).collect()
        }
    }

    /// Adds an imported folder.
    pub fn include(&mut self, folder: &str) {
        if self.folders().iter().any(|outer| is_within(folder, outer)) {
            return;
        }
        self.folders.retain(|inner| !is_within(inner, folder));
        self.folders.insert(folder.to_owned());
        if self.folders.len() > FOLDERS_MAX {
            self.folders.clear();
        }
    }
}

/// Whether a key or a folder is `folder` itself, or below it.
#[must_use]
pub fn is_within(key: &str, folder: &str) -> bool {
    folder.is_empty()
        || key
            .strip_prefix(folder)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outer_folder_takes_the_place_of_inner_ones_and_not_of_its_neighbours() {
        let mut source = SourceEntry::new(BucketConfig::new("s3://lake"), "set/a");
        for folder in ["settings", "set", "set/b"] {
            source.include(folder);
        }
        assert_eq!(source.folders(), ["set", "settings"]);
    }
}
