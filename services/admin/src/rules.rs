//! The rules by which a new directory, a *unit*, lives in the group of its creator's region.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster::config::{Cluster, Rule};
use cluster::error::Result;
use cluster::progress::Progress;
use fs_client::{Client, Errno, connect};
use health::names::directory_path;
use serde::Serialize;

/// Clients that reach a current replica of `global` learn of a change within this time.
pub const PROPAGATION: Duration = Duration::from_secs(7);

/// Attempts to find a rule's path. A search fails if a directory on the path is renamed meanwhile.
const ATTEMPTS_MAX: usize = 4;

/// A rule, by names.
#[derive(Serialize)]
pub struct Shown {
    /// `None` if the directory has been removed.
    pub path: Option<String>,
    /// The level of its units.
    pub depth: u8,
    /// The group for each region.
    pub groups: BTreeMap<String, String>,
}

/// All rules.
pub async fn list(client: &Client, cluster: &Cluster) -> Result<Vec<Shown>> {
    let mut all = Vec::new();
    for rule in &cluster.rules {
        let groups = rule
            .groups
            .iter()
            .map(|(region, group)| (region.clone(), cluster.group_name(*group)))
            .collect();
        all.push(Shown {
            path: path_of(client, rule).await?,
            depth: rule.depth,
            groups,
        });
    }
    all.sort_by(|one, other| one.path.cmp(&other.path));
    Ok(all)
}

/// The path of a rule's directory; `None` if that has been removed.
pub(crate) async fn path_of(client: &Client, rule: &Rule) -> Result<Option<String>> {
    let mut attempts = 0;
    let found = loop {
        let found = directory_path(client, rule.directory, &mut BTreeMap::new()).await;
        attempts += 1;
        let has_met_rename = found == Err(Errno::ENOENT);
        if !has_met_rename || attempts == ATTEMPTS_MAX {
            break found;
        }
    };

    match found {
        Ok(path) => Ok(Some(if path.is_empty() { "/".into() } else { path })),
        Err(Errno::ESTALE) => Ok(None),
        Err(errno) => Err(connect::path_failure(
            "the directory of a rule of `place auto`",
            errno.into(),
        )),
    }
}

/// Waits until clients have stopped following a rule that has changed.
pub(crate) async fn await_clients(progress: &Progress) {
    progress.step(format!(
        "waiting {} s for mounts to learn where new directories go",
        PROPAGATION.as_secs()
    ));
    tokio::time::sleep(PROPAGATION).await;
}
