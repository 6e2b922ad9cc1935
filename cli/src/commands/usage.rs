//! What is stored in one place alone, looked for in the rows of all groups before that place goes.

use std::collections::BTreeSet;
use std::time::Duration;

use metadata::check::{Cross, Seen};
use metadata::types::InodeId;
use multicast::ids::GroupId;
use partition_replica::inspect;

use super::client::{self, ClientOptions};
use super::fsck::spill::Spill;
use super::group::operator::Operator;
use crate::exit::{Exit, Failure, Result};
use crate::output::say;

/// A node that does not take a connection within this time is as good as down.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Paths are looked for of so many.
const PATHS_MAX: usize = 100_000;

/// Where something may be stored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Location {
    /// Contents, in the bucket of the region of that number.
    Bucket(u16),
    /// Files and directories, in that group.
    Group(GroupId),
}

/// What is there.
#[derive(Default)]
pub struct Usage {
    /// How much.
    pub count: u64,
    /// Where that is in the tree. What has no name any more, and is open somewhere, is not there.
    pub paths: Vec<String>,
}

impl Usage {
    /// Names everything, a line each, and says why nothing was done.
    pub fn refuse(&self, what: &str, remedy: &str) -> Failure {
        self.paths.iter().for_each(|path| say!("{path}"));
        let some = self.paths.iter().take(3).cloned().collect::<Vec<_>>().join(", ");
        let such_as = match self.paths.len() {
            0 => " without a name, which are open somewhere".to_owned(),
            _ => format!(", such as {some}"),
        };
        Failure::new(
            Exit::Exists,
            format!("{what} {} files and directories{such_as}: {remedy}; nothing was removed", self.count),
        )
    }
}

/// Looks through all groups, in the primary of each: others may not know yet what was written last.
pub async fn scan(operator: &Operator<'_>, client_options: &ClientOptions, location: Location) -> Result<Usage> {
    let (endpoint, _) = client::endpoint(operator.cluster, client_options)?;
    let (mut cross, mut count) = (Cross::new(Spill::default()), 0);
    let mut found: BTreeSet<InodeId> = BTreeSet::new();
    let mut last = None;
    for group in &operator.cluster.groups {
        let unseen = |why: &str| {
            let problem =
                format!("group {} cannot be looked through, and may need it: {why}; nothing was removed", group.name);
            Failure::new(Exit::Unavailable, problem)
        };
        let primary = operator.primary(group).await.map_err(|failure| unseen(&failure.message()))?;
        let node = operator.cluster.nodes.iter().find(|node| node.id == primary.node);
        let node = node.ok_or_else(|| unseen("its primary is no node of the cluster"))?;
        let connecting = tokio::time::timeout(CONNECT_TIMEOUT, endpoint.connect(node.resolve()?, &node.name)).await;
        let connection = connecting.map_err(|_| unseen("no answer"))?.map_err(|error| unseen(&error.to_string()))?;
        let mut see = |seen: Seen| {
            let ino = match &seen {
                Seen::Reference { ino, blob, .. } if location == Location::Bucket(blob.origin) => Some(*ino),
                Seen::Inode { ino, .. } if location == Location::Group(group.id) => Some(*ino),
                _ => None,
            };
            // The pieces of a file come one after the other.
            if ino.is_some() && ino != last {
                last = ino;
                count += 1;
                found.extend(ino.filter(|_| found.len() < PATHS_MAX));
            }
            if matches!(seen, Seen::Name { .. }) { cross.add(group.id, seen) } else { Ok(()) }
        };
        let looked = inspect::ask(&connection, (group.id, true), &mut see, |_| ()).await;
        looked.map_err(|failed| unseen(&failed.why))?;
    }
    endpoint.close().await;
    let paths = cross.paths(&found).map_err(|error| Failure::new(Exit::Failed, error))?;
    Ok(Usage { count, paths: paths.into_values().collect::<BTreeSet<String>>().into_iter().collect() })
}
