//! Checks that all of a *surviving* tree (one that `--survive` makes outlive any region) is in its group and has the
//! policy of its *intent*, the stored form of the protection that was asked for.
//!
//! A walk by names can miss entries that are renamed meanwhile, so this check scans the rows of one consistent state of
//! the group. An inode is *covered* if it is in the group and has the policy. The tree's top is covered, so if anything
//! below it is not, then some covered directory has an entry that is not: a *gap*. It is therefore enough to look for
//! gaps, which takes two joins. Both are partitioned by inode number in temporary files, to bound memory.

use std::collections::BTreeSet;

use bytes::Bytes;
use cluster::config::Group;
use cluster::error::Result;
use cluster::text::escaped;
use fs_client::TreeChange;
use fs_client::connect::{self, ClientOptions, client_failure};
use fs_client::fs::Walk;
use maintenance::spill::Spill;
use metadata::check::survey::Survey;
use metadata::check::{ScanFact, SpillStore};
use metadata::wire::registry::Intent;
use metadata::wire::types::{FileKind, InodeId, NodeRef};
use multicast::ids::GroupId;

use super::{Enforcer, STRAYS_MAX};
use crate::operator::Operator;

/// The number of partitions of each join.
const PARTS: usize = 128;

/// A directory entry: the directory, the name, and the inode that it refers to.
type Name = (InodeId, Bytes, NodeRef);
type Stored<T> = std::result::Result<T, metadata::Error>;

/// The rows of one group, partitioned by inode number.
#[derive(Default)]
struct Rows {
    /// All directory entries, each in the partition of the inode that it refers to.
    names: Spill,
    /// The inodes that have the policy.
    covered: Spill,
}

fn part_of(ino: InodeId) -> usize {
    ino.0 as usize % PARTS
}

impl Rows {
    fn add(&mut self, fact: ScanFact, wanted: &[u16]) -> Stored<()> {
        match fact {
            ScanFact::Name { dir, name, node } => self.names.push(part_of(node.ino), &(dir, name, node)),
            ScanFact::Policy { ino, regions } if wanted.iter().all(|region| regions.contains(region)) => {
                self.covered.push(part_of(ino), &ino)
            }
            _ => Ok(()),
        }
    }

    /// The entries of covered directories that are in another group, or not covered.
    fn gaps(&self, group: GroupId) -> Stored<Vec<Name>> {
        // First join, on the inode of each entry: keep the unprotected entries, and partition them by directory.
        let mut suspects = Spill::default();
        for part in 0..PARTS {
            let covered = BTreeSet::<InodeId>::from_iter(self.covered.records(part)?);
            self.names.decode(part, |name: Name| {
                let node = name.2;
                let is_sound =
                    node.home == group && (covered.contains(&node.ino) || !(Walk::CONTENTS.wants)(node.kind));
                if is_sound {
                    Ok(())
                } else {
                    suspects.push(part_of(name.0), &name)
                }
            })?;
        }

        // Second join, on the directory: keep the entries whose directory is covered.
        let mut gaps = Vec::new();
        for part in 0..PARTS {
            let covered = BTreeSet::<InodeId>::from_iter(self.covered.records(part)?);
            gaps.extend(
                suspects
                    .records::<Name>(part)?
                    .into_iter()
                    .filter(|(dir, ..)| covered.contains(dir)),
            );
        }
        Ok(gaps)
    }
}

impl Enforcer<'_> {
    /// Returns the paths of up to `STRAYS_MAX` entries that do not follow the intent, from a scan on the group's
    /// primary.
    pub(super) async fn strays_in_one_state(
        &self,
        options: &ClientOptions,
        group: &Group,
        tree: &TreeChange<'_>,
        intent: &Intent,
    ) -> Result<Vec<String>> {
        let Enforcer {
            client,
            cluster,
            progress,
        } = *self;
        let operator = Operator {
            cluster,
            client,
            timeout: options.deadline,
            progress,
        };
        let primary = cluster.node(&operator.name(operator.primary(group).await?.node))?;

        let mut rows = Rows::default();
        let (endpoint, _) = connect::endpoint(cluster, options)?;
        let asked = Survey {
            names: true,
            blobs: true,
            changed_since: None,
        };
        maintenance::survey::ask(&endpoint, group, primary, asked, &progress.count("rows"), |fact| {
            rows.add(fact, &intent.policy.regions)
        })
        .await?;
        endpoint.close().await;

        // The group may hold other trees too. A gap counts only if the nearest intent above it is this one.
        let mut strays = Vec::new();
        let has_intent = |ino| ino == intent.top.ino || tree.registry.intent(ino).is_some();
        for (dir, name, _) in rows
            .gaps(group.id)?
            .into_iter()
            .filter(|(.., node)| !has_intent(node.ino))
        {
            let dir = NodeRef {
                ino: dir,
                kind: FileKind::Directory,
                home: group.id,
            };
            let Some(found) = client.fs().trees().find(dir, "/").await.map_err(client_failure)? else {
                continue;
            };
            let nearest = found
                .above
                .iter()
                .chain([&found.attr])
                .map(|dir| dir.ino)
                .rfind(|ino| has_intent(*ino));
            strays.extend((nearest == Some(intent.top.ino)).then(|| format!("{}/{}", found.path, escaped(&name))));
            if strays.len() == STRAYS_MAX {
                break;
            }
        }
        Ok(strays)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_are_the_unprotected_entries_of_protected_directories() -> Stored<()> {
        let mut rows = Rows::default();
        for (ino, regions) in [(1, vec![0, 1]), (2, vec![0, 1, 2]), (3, vec![0])] {
            rows.add(
                ScanFact::Policy {
                    ino: InodeId(ino),
                    regions,
                },
                &[0, 1],
            )?;
        }
        for (dir, name, ino, kind, home) in [
            (1, "sound", 2, FileKind::File, 7),
            (1, "weak", 3, FileKind::Directory, 7),
            (3, "deeper", 4, FileKind::File, 7),
            (1, "link", 5, FileKind::Symlink, 7),
            (1, "far", 6, FileKind::Symlink, 8),
        ] {
            let node = NodeRef {
                ino: InodeId(ino),
                kind,
                home: GroupId(home),
            };
            rows.add(
                ScanFact::Name {
                    dir: InodeId(dir),
                    name: name.into(),
                    node,
                },
                &[0, 1],
            )?;
        }

        assert_eq!(
            Vec::from_iter(rows.gaps(GroupId(7))?.into_iter().map(|(_, name, _)| name)),
            ["weak", "far"]
        );
        Ok(())
    }
}
