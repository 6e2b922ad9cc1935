//! Lets the user undo a `--replace`: before a clone or restore replaces a tree, a snapshot keeps the old state for a
//! day.
//!
//! Such an *undo snapshot* is named `undo-` and 16 random hexadecimal digits.

use std::time::Duration;

use cluster::config::Cluster;
use cluster::error::Result;
use cluster::progress::Progress;
use fs_client::Client;
use metadata::wire::history::SNAPSHOTS_MAX;

use super::snapshots::{self, Listed};

const PREFIX: &str = "undo-";
const LIFETIME: Duration = Duration::from_secs(86_400);
/// The largest number of undo snapshots, so that a script that replaces all day leaves room for other snapshots.
const UNDO_MAX: usize = SNAPSHOTS_MAX / 4;

/// True for a snapshot that [`keep`] has taken.
pub(super) fn is_undo(snapshot: &Listed) -> bool {
    let is_drawn = |rest: &str| rest.len() == 16 && rest.bytes().all(|byte| byte.is_ascii_hexdigit());
    snapshot.expires_in_seconds.is_some() && snapshot.name.strip_prefix(PREFIX).is_some_and(is_drawn)
}

/// Takes an undo snapshot, and returns its name. `None` if there is no room for it.
pub(super) async fn keep(client: &Client, cluster: &Cluster, progress: &Progress) -> Result<Option<String>> {
    let all = snapshots::list(client).await?;
    if all.len() >= SNAPSHOTS_MAX || all.iter().filter(|snapshot| is_undo(snapshot)).count() >= UNDO_MAX {
        return Ok(None);
    }
    let name = format!("{PREFIX}{:016x}", rand::random::<u64>());
    let plan = snapshots::Plan {
        name: &name,
        at: None,
        lifetime: Some(LIFETIME),
    };
    snapshots::create(client, cluster, &plan, progress).await?;
    Ok(Some(name))
}
