//! Records where the set of hosted replicas differs from the configuration with which the cluster was first started, so
//! that a restart runs the same replicas. A change is durable before a replica starts, and before any data of a removed
//! one is deleted.
//!
//! An *incarnation* is a number that distinguishes a replica from earlier ones on the same node; a disk has one too. A
//! replica started at run time gets a new incarnation. The group therefore treats it as a stranger, even if the node
//! had an earlier replica, whose Paxos promises the new one does not know.

use std::collections::BTreeMap;
use std::path::PathBuf;

use multicast::ids::{GroupId, Incarnation};
use serde::{Deserialize, Serialize};

use super::sealed;
use crate::config::NodeConfig;
use crate::error::Result;

/// The file's content.
#[derive(Debug, Default, Serialize, Deserialize)]
struct HostingFile {
    /// The disk's incarnation. The file is ignored if it was copied to another disk.
    disk: u64,
    groups: BTreeMap<u16, HostingEntry>,
}

/// Whether the node hosts a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum HostingEntry {
    /// A replica with this incarnation.
    Here(u64),
    /// Removed, regardless of the configuration; leftovers must be deleted.
    Gone,
}

/// The durable record of added and removed replicas.
#[derive(Debug)]
pub struct Hosting {
    path: PathBuf,
    file: HostingFile,
}

impl Hosting {
    /// Loads the record; it is empty if the file is missing or belongs to another disk.
    pub fn open(path: PathBuf, disk: Incarnation) -> Result<Hosting> {
        let found: Option<HostingFile> = sealed::read(&path)?;
        let fresh = || HostingFile {
            disk: disk.0,
            groups: BTreeMap::new(),
        };
        let file = found.filter(|file| file.disk == disk.0).unwrap_or_else(fresh);
        Ok(Hosting { path, file })
    }

    /// The hosted groups and their replicas' incarnations. Configured replicas usually have the disk's.
    pub fn groups(&self, config: &NodeConfig, disk: Incarnation) -> BTreeMap<GroupId, Incarnation> {
        let founded = config
            .local_groups()
            .filter_map(|group| Some((group.id, group.incarnation_on(disk)?)));
        let mut groups: BTreeMap<GroupId, Incarnation> = founded.collect();
        for (&group, hosted) in &self.file.groups {
            match *hosted {
                HostingEntry::Here(incarnation) => groups.insert(GroupId(group), Incarnation(incarnation)),
                HostingEntry::Gone => groups.remove(&GroupId(group)),
            };
        }
        groups
    }

    /// The groups whose replicas were removed.
    pub fn gone(&self) -> impl Iterator<Item = GroupId> + '_ {
        self.file
            .groups
            .iter()
            .filter(|(_, hosted)| **hosted == HostingEntry::Gone)
            .map(|(&group, _)| GroupId(group))
    }

    /// True if the group's replica was removed.
    pub fn is_gone(&self, group: GroupId) -> bool {
        self.file.groups.get(&group.0) == Some(&HostingEntry::Gone)
    }

    /// True if the group's replica was explicitly requested, not merely configured.
    pub fn is_wanted(&self, group: GroupId) -> bool {
        matches!(self.file.groups.get(&group.0), Some(HostingEntry::Here(_)))
    }

    /// Records a replica. Durable on return.
    pub fn begin(&mut self, group: GroupId, incarnation: Incarnation) -> Result<()> {
        self.note(group, HostingEntry::Here(incarnation.0))
    }

    /// Records a replica's removal. Durable on return.
    pub fn end(&mut self, group: GroupId) -> Result<()> {
        self.note(group, HostingEntry::Gone)
    }

    fn note(&mut self, group: GroupId, hosted: HostingEntry) -> Result<()> {
        let mut groups = self.file.groups.clone();
        groups.insert(group.0, hosted);
        let file = HostingFile {
            disk: self.file.disk,
            groups,
        };
        sealed::write(&self.path, &file)?;
        self.file = file;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn what_was_hosted_on_another_disk_is_not_hosted_on_this_one() {
        let folder = tempfile::tempdir().unwrap();
        let open = |disk| Hosting::open(folder.path().join("replicas"), Incarnation(disk)).unwrap();
        open(0).begin(GroupId(3), Incarnation(9)).unwrap();
        open(0).end(GroupId(4)).unwrap();
        assert!(open(0).is_wanted(GroupId(3)) && !open(0).is_wanted(GroupId(4)) && !open(0).is_wanted(GroupId(5)));
        assert_eq!(open(0).gone().collect::<Vec<_>>(), [GroupId(4)]);
        assert_eq!(open(0).file.groups.len(), 2);
        assert!(
            open(7).file.groups.is_empty(),
            "the replica's log and promises are gone"
        );
    }
}
