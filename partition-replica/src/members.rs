//! The groups' memberships as this node has learned them. They are persisted because, by the next start, all configured
//! members may have been replaced and new groups founded. They are only hints: never used for quorums, and fetched
//! again if lost.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use multicast::Membership;
use multicast::ids::GroupId;
use parking_lot::Mutex;

use crate::config::GroupInfo;
use crate::error::{Error, Result};
use crate::storage::sealed;

/// The node's persistent cache of group memberships.
#[derive(Debug)]
pub struct Members {
    path: PathBuf,
    /// The founding memberships, from the configuration.
    founded: BTreeMap<GroupId, Membership>,
    known: Mutex<MemberTable>,
}

/// Differences from the founding memberships.
#[derive(Debug, Default)]
struct MemberTable {
    groups: BTreeMap<GroupId, Membership>,
    /// Deleted groups, which peers may still report.
    deleted: BTreeSet<GroupId>,
    /// False while `groups` has changes that the file lacks.
    is_saved: bool,
}

impl Members {
    /// Loads the saved memberships on top of the configured ones. A damaged file is ignored.
    pub fn open(path: PathBuf, configured: &[GroupInfo]) -> Result<Members> {
        let groups = match sealed::read(&path) {
            Ok(found) => found.unwrap_or_default(),
            Err(error @ Error::Corrupt { .. }) => {
                tracing::warn!(%error, "ignoring the damaged members file; memberships are fetched from peers");
                BTreeMap::new()
            }
            Err(error) => return Err(error),
        };
        let mut groups: BTreeMap<GroupId, Membership> = groups;
        groups.retain(|_, members| members.is_valid());
        let founded = configured
            .iter()
            .map(|group| (group.id, Membership::genesis(&group.voters)))
            .collect();
        Ok(Members {
            path,
            founded,
            known: Mutex::new(MemberTable {
                groups,
                deleted: BTreeSet::new(),
                is_saved: true,
            }),
        })
    }

    /// Records a membership; true if its version is newer or the group was unknown.
    pub fn learn(&self, group: GroupId, members: &Membership) -> bool {
        let mut known = self.known.lock();
        if known.deleted.contains(&group) {
            return false;
        }
        let present = known.groups.get(&group).or_else(|| self.founded.get(&group));
        let is_news = present.is_none_or(|present| members.version > present.version);
        if is_news {
            known.groups.insert(group, members.clone());
            known.is_saved = false;
        }
        is_news
    }

    /// Marks a group as deleted; later reports of it are ignored.
    pub fn forget(&self, group: GroupId) {
        let mut known = self.known.lock();
        known.deleted.insert(group);
        if known.groups.remove(&group).is_some() {
            known.is_saved = false;
        }
    }

    /// A group's membership, if known.
    pub fn of(&self, group: GroupId) -> Option<Membership> {
        let known = self.known.lock();
        let founded = self.founded.get(&group).filter(|_| !known.deleted.contains(&group));
        known.groups.get(&group).or(founded).cloned()
    }

    /// True if the group is known to exist.
    pub fn knows(&self, group: GroupId) -> bool {
        self.of(group).is_some()
    }

    /// All groups that are known.
    pub fn groups(&self) -> BTreeSet<GroupId> {
        let known = self.known.lock();
        let all = self.founded.keys().chain(known.groups.keys()).copied();
        all.filter(|group| !known.deleted.contains(group)).collect()
    }

    /// The memberships that differ from the configuration.
    pub fn all(&self) -> BTreeMap<GroupId, Membership> {
        self.known.lock().groups.clone()
    }

    /// Writes the file if anything has changed.
    pub fn save(&self) -> Result<()> {
        let groups = {
            let mut known = self.known.lock();
            if std::mem::replace(&mut known.is_saved, true) {
                return Ok(());
            }
            known.groups.clone()
        };
        let saved = sealed::write(&self.path, &groups);
        if saved.is_err() {
            self.known.lock().is_saved = false;
        }
        saved
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use multicast::ids::ReplicaId;

    use super::*;

    fn version(version: u64) -> Membership {
        Membership {
            version,
            ..Membership::genesis(&[ReplicaId(1)])
        }
    }

    #[test]
    fn members_are_kept_and_never_replaced_by_older_ones() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("members");
        let configured = GroupInfo {
            id: GroupId(1),
            name: "one".into(),
            voters: vec![ReplicaId(1)],
            founded: None,
        };
        let open = || Members::open(path.clone(), std::slice::from_ref(&configured)).unwrap();
        let members = open();
        assert!(!members.learn(GroupId(1), &version(0)));
        assert!(members.learn(GroupId(1), &version(3)));
        assert!(!members.learn(GroupId(1), &version(2)));
        assert!(!members.knows(GroupId(2)) && members.of(GroupId(2)).is_none());
        assert!(members.learn(GroupId(2), &version(0)), "the group is news");
        assert!(!members.learn(GroupId(2), &version(0)));
        members.save().unwrap();
        members.forget(GroupId(1));
        assert!(
            !members.knows(GroupId(1)) && !members.learn(GroupId(1), &version(9)),
            "others may not know it yet"
        );
        assert_eq!(
            open().all(),
            BTreeMap::from([(GroupId(1), version(3)), (GroupId(2), version(0))])
        );
        std::fs::write(&path, b"damaged").unwrap();
        assert_eq!((open().of(GroupId(1)), open().of(GroupId(2))), (Some(version(0)), None));
    }
}
