//! Checks that the backup of a running cluster keeps up, which the buckets alone cannot show.
//!
//! A low age is not enough evidence: a group's writer may have stalled a moment ago, while the others go on. So the
//! backup counts as *fresh* only once all groups have written the state of the time at which the check began, and it is
//! then no older than a restore may lose.

use std::time::Duration;

use cluster::config::Cluster;
use cluster::progress::Progress;
use fs_client::connect::{self, ClientOptions};
use fs_client::{Client, GroupId};
use health::status;
use maintenance::backup::recovery_point::LOSS_MAX_S;
use partition_replica::status::BackupAge;
use tokio::time::{Instant, sleep};

use super::{POLL_INTERVAL, STATUS_TIMEOUT};

/// The longest wait for a fresh backup. If the backup is already further behind than this, the check does not wait.
const PATIENCE: Duration = Duration::from_secs(2 * LOSS_MAX_S);

/// What the global group says about the backup.
#[derive(Clone, Copy)]
enum Answer {
    /// The buckets may still have a backup, for example after an interrupted `backup off`.
    Off,
    On(BackupAge),
    /// The global group has no primary that could answer, while another group still takes updates.
    Unknown,
}

/// Waits until the backup is fresh. Returns the loss that a restore risks if it stays behind, and `None` otherwise.
/// Also returns `None` if no replica knows the backup's age and no group has a primary, because the cluster or its
/// certificates may be lost.
pub(super) async fn await_fresh(running: &Cluster, progress: &Progress) -> Option<String> {
    let options = ClientOptions::tool(running, None, STATUS_TIMEOUT).ok()?;
    let waited = connect::with_client(running, &options, async |client| {
        Ok(poll(client, running, progress).await)
    });

    let problem = match waited.await.ok()?? {
        Answer::Off => "its backup is off".to_owned(),
        Answer::On(age) => status::backup::describe(age),
        Answer::Unknown => "group global has no primary, and the backup cannot advance without one".to_owned(),
    };
    Some(format!(
        "the cluster runs, but {problem}, so a restore may lose all since: see `globalfs backup status`"
    ))
}

/// Returns the last answer, unless the backup has become fresh or the first question got no answer.
async fn poll(client: &Client, running: &Cluster, progress: &Progress) -> Option<Answer> {
    let began = Instant::now();
    let mut last = ask(client, running).await?;
    let may_catch_up = |answer: Answer| match answer {
        Answer::Off => false,
        Answer::On(age) => age.seconds <= PATIENCE.as_secs(),
        Answer::Unknown => true,
    };
    if may_catch_up(last) {
        progress.step("waiting for the backup to reach the present");
    }

    while may_catch_up(last) && began.elapsed() < PATIENCE {
        sleep(POLL_INTERVAL).await;

        // The answer is from after this instant, and its age is rounded down. So an age below `asked_after_s` proves
        // that the backup has reached the time at which the check began.
        let asked_after_s = began.elapsed().as_secs();
        match ask(client, running).await {
            Some(Answer::On(age)) if age.is_restorable && age.seconds < asked_after_s.min(LOSS_MAX_S) => return None,
            Some(answer) => last = answer,
            None => {}
        }
    }
    Some(last)
}

async fn ask(client: &Client, running: &Cluster) -> Option<Answer> {
    let nodes = status::ask(client, running, STATUS_TIMEOUT).await;
    let views = status::views(running, &nodes);
    let global = views.iter().find(|view| view.group.id == GroupId::GLOBAL)?;

    // A replica without a primary may be new, or may not have applied its log again after a restart.
    match global.best.and_then(|best| best.backup) {
        Some(age) => Some(Answer::On(age)),
        None if global.has_primary => Some(Answer::Off),
        None => views.iter().any(|view| view.has_primary).then_some(Answer::Unknown),
    }
}
