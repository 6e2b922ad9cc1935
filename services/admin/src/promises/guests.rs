//! Extends a group's data policy to the inodes of other groups below its directory.
//!
//! A group's policy covers only the inodes whose home is that group, the *host*. Below its directory there may be
//! *guests*: inodes with another home, for example because they were renamed in. A user expects the policy to cover the
//! whole directory, so guests get the host's regions as a policy of their own.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cluster::error::Result;
use cluster::text::plain;
use fs_client::connect::path_failure;
use fs_client::fs::{Visit, Walk};
use fs_client::{FileKind, GroupId, InodePolicy};
use futures::future::join_all;
use health::names::region_names;
use health::promises::{command_line, some_of};
use metadata::wire::registry::GroupIntent;
use tokio::time::timeout;

use super::{Enforcer, shown};

/// A group that takes longer than this to report its policy counts as down.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The most paths of uncovered guests that are collected for the warning.
const NAMED_MAX: usize = 1000;

impl Enforcer<'_> {
    /// Call this after the policy of `host`, the group at `path`, has changed from the regions `old` to `new`. Extends
    /// the policy to guest files, and to the guest directories that had the old one. Other guest directories may have
    /// been placed apart on purpose, so they are only named in a warning.
    pub(crate) async fn cover_guests(&self, path: &str, host: GroupId, old: &[u16], new: &[u16]) -> Result {
        let fs = self.client.fs();
        let top = fs
            .trees()
            .resolve(path.as_bytes())
            .await
            .map_err(|error| path_failure(path, error))?;
        let with_groups_above = |known: &GroupIntent| GroupIntent {
            groups_above: &known.groups_above | &top.groups_above(),
            ..known.clone()
        };
        // An error is ignored: setting the policy has already warned if `global` is down.
        let _ = fs.trees().note_group(host, with_groups_above).await;

        let ask = async |id| {
            Some((
                id,
                timeout(TIMEOUT, self.client.copies(id))
                    .await
                    .ok()?
                    .ok()?
                    .policy
                    .unwrap_or_default()
                    .regions,
            ))
        };
        let policies = join_all(self.cluster.groups.iter().map(|group| ask(group.id))).await;
        let policies = &BTreeMap::from_iter(policies.into_iter().flatten());
        let has_all = |regions: &[u16], wanted: &[u16]| wanted.iter().all(|region| regions.contains(region));

        let uncovered = &RefCell::new(BTreeSet::new());
        let cover = |visit: Visit<Arc<str>>| async move {
            let path = visit.path_in(&visit.above);
            let is_adopted = match policies.get(&visit.node.home) {
                _ if visit.depth == 0 || visit.node.home == host => return Ok(Some(path.into())),
                Some(of_group) if has_all(of_group, new) => return Ok(Some(path.into())),
                Some(_) if visit.node.kind == FileKind::File => true,
                Some(_) => {
                    let InodePolicy { regions, .. } = fs.writes().inode_policy(visit.node).await?;
                    if has_all(&regions, new) {
                        return Ok(None);
                    }
                    !old.is_empty() && has_all(&regions, old)
                }
                // The guest's group has not answered.
                None => false,
            };

            if is_adopted {
                fs.trees().adopt_group_policy(visit.node, host).await?;
            } else if uncovered.borrow().len() < NAMED_MAX {
                uncovered.borrow_mut().insert(plain(&path));
            }
            Ok(None)
        };
        let counter = self.progress.count("entries checked");
        let walked = fs
            .trees()
            .walk(Walk::CONTENTS, (top.attr.node(), path.into()), cover, shown(&counter))
            .await;
        walked.map_err(|error| path_failure(path, error))?;

        if !uncovered.borrow().is_empty() {
            let regions = region_names(self.cluster, new).join(",");
            let remedy = command_line(&["data", "set", path, "--tree", "--add", &regions].map(String::from));
            self.progress.warn(format!(
                "the policy does not reach what lives in other groups: {}; `{remedy}` covers that too",
                some_of(uncovered.take())
            ));
        }
        Ok(())
    }
}
