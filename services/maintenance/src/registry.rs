//! Keeps a node's copy of the *registry* up to date for its services. The registry is the rows of the group `global`
//! that record the promises of trees, the state of buckets, and operators' unfinished commands.

use std::sync::Arc;
use std::time::Duration;

use fs_client::Client;
use metadata::wire::registry::{RecordedCommand, Registry};
use tokio::sync::watch;

use crate::replicator::age;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A running command rewrites its record at this interval.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// A command that has not rewritten its record for this long counts as interrupted.
pub const SILENCE_MAX: Duration = Duration::from_secs(8);

/// The newest registry; `None` until it has been read.
pub type Feed = watch::Receiver<Option<Arc<Registry>>>;

/// Polls the registry for ever.
pub async fn follow(client: Client, feed: watch::Sender<Option<Arc<Registry>>>) {
    loop {
        if let Ok(registry) = client.fs().trees().registry().await {
            feed.send_replace(Some(registry));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether a command's process still works on it.
pub fn is_running(command: RecordedCommand<'_>) -> bool {
    command.record.failure.is_none() && age(command.heard).is_none_or(|silence| silence < SILENCE_MAX)
}
