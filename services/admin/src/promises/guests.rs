//! A group's policy covers the inodes that live in it. Below its directory there may be *guests*, which do not.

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

/// A group that takes longer counts as down.
const PATIENCE: Duration = Duration::from_secs(2);
const NAMED_MAX: usize = 1000;

impl Enforcer<'_> {
    /// After the policy of the group at `path` has gone from `old` to `new`: extends it to the files of other groups,
    /// and to the directories that had the old one. Other directories may be placed apart on purpose, so it names them.
    pub(crate) async fn cover_guests(&self, path: &str, host: GroupId, old: &[u16], new: &[u16]) -> Result {
        let fs = self.client.fs();
        let top = fs.trees().resolve(path.as_bytes()).await.map_err(|error| path_failure(path, error))?;
        let with_way = |known: &GroupIntent| GroupIntent {
            groups_above: &known.groups_above | &top.groups_above(),
            ..known.clone()
        };
        // Setting the policy has warned if the global group is down.
        let _ = fs.trees().note_group(host, with_way).await;

        let ask = async |id| {
            Some((id, timeout(PATIENCE, self.client.copies(id)).await.ok()?.ok()??.policy.unwrap_or_default().regions))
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
        let walked = fs.trees().walk(Walk::CONTENTS, (top.attr.node(), path.into()), cover, shown(&counter)).await;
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
