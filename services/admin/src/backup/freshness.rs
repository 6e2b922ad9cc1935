//! Checks that the backup of a running cluster keeps up, which the buckets alone cannot show.
//!
//! A low age is not enough evidence: a group's writer may have stalled a moment ago, while the others go on. So the
//! backup counts as *fresh* only once all groups have written the state of the time at which the check began, and it is
//! then no older than a restore may lose.

use std::time::Duration;

use cluster::config::Cluster;
use cluster::progress::Progress;
use fs_client::connect::{self, ClientOptions};
use health::status;
use maintenance::backup::recovery_point::LOSS_MAX_S;
use partition_replica::status::BackupAge;
use tokio::time::{Instant, sleep};

use super::{POLL_INTERVAL, STATUS_TIMEOUT};

/// The longest wait for a fresh backup. An older one is not waited for.
const PATIENCE: Duration = Duration::from_secs(2 * LOSS_MAX_S);

/// Waits until the backup is fresh. Returns its age if it stays behind, and `None` otherwise. Also returns `None` if no
/// node reports on a backup, because the cluster or its certificates may be lost.
pub(super) async fn await_fresh(running: &Cluster, progress: &Progress) -> Option<BackupAge> {
    let began = Instant::now();
    let options = ClientOptions::tool(running, None, STATUS_TIMEOUT).ok()?;
    let waited = connect::with_client(running, &options, async |client| {
        let ask = async || {
            let nodes = status::ask(client, running, STATUS_TIMEOUT).await;
            status::backup::age(&status::views(running, &nodes))
        };
        let Some(mut age) = ask().await else { return Ok(None) };
        progress.step("waiting for the backup to reach the present");

        while age.seconds <= PATIENCE.as_secs() && began.elapsed() < PATIENCE {
            sleep(POLL_INTERVAL).await;

            // The answer is from after this instant, and its age is rounded down.
            let asked_after_s = began.elapsed().as_secs();
            let Some(reported) = ask().await else { continue };
            if reported.is_restorable && reported.seconds < asked_after_s.min(LOSS_MAX_S) {
                return Ok(None);
            }
            age = reported;
        }
        Ok(Some(age))
    });
    waited.await.ok()?
}
