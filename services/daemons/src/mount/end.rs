//! The final commit of a mount: performed by its process, and requested by `umount` and `remount`.

use std::path::Path;
use std::time::Duration;

use cluster::error::{ErrorKind, Failure};
use cluster::progress::Progress;
use cluster::text::plain;
use fs_client::{Cause, Uncommitted};
use fs_fuse::mounts::MountEntry;
use fs_fuse::{CommitReport, Control, Mount};
use rustix::io::Errno;

/// A commit that takes longer is announced.
const BRIEF: Duration = Duration::from_secs(2);
/// The pause between a process's attempts to commit.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// How long a command waits for a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// A few seconds.
    Briefly,
    /// Up to the mount's deadline.
    Fully,
}

impl Wait {
    /// A process whose answer is overdue by this much counts as hanging.
    pub fn grace(self) -> Duration {
        Duration::from_secs(if self == Wait::Fully { 20 } else { 3 })
    }
}

/// A process's reaction to the request for a commit.
#[derive(Debug)]
pub enum Answer {
    /// The process attempted the commit.
    Report(CommitReport),
    /// The process is dead, runs an older release, or does not accept requests from this user.
    Unable,
    /// The process hangs.
    Silence,
}

/// Asks a mount's process to commit everything.
pub fn ask_commit(entry: &MountEntry, how_long: Wait, progress: &Progress) -> Answer {
    let ask = |wait: Duration| match entry.ask(Control::Commit { wait }, wait + how_long.grace()) {
        Ok(answer) => serde_json::from_slice(&answer).map_or(Answer::Unable, Answer::Report),
        Err(Errno::TIMEDOUT) => Answer::Silence,
        Err(_) => Answer::Unable,
    };
    match ask(BRIEF) {
        Answer::Report(CommitReport {
            uncommitted: Some(left),
            patience,
            ..
        }) if left.cause == Cause::Waiting && how_long == Wait::Fully => {
            progress.notice(format!(
                "waiting up to {patience:.0?} for {} to commit {}",
                entry.point.display(),
                changes(&left)
            ));
            ask(patience)
        }
        answer => answer,
    }
}

/// Commits in the mount's own process, and tries again until `give_up` completes. Returns the changes that are still
/// uncommitted or were lost; `None` if there are none.
pub async fn commit(mount: &Mount, give_up: impl Future<Output = ()>) -> Option<Uncommitted> {
    // Changes that the mount still has are worth another attempt; lost ones are not.
    let is_kept = |left: &&Uncommitted| left.cause != Cause::Lost;
    let mut left = mount.commit(BRIEF).await;
    if let Some(left) = left.as_ref().filter(is_kept) {
        // The process may be killed before it can say more.
        tracing::warn!(
            "{}. These changes are lost if this process exits first",
            describe(left).1
        );
    }
    tokio::pin!(give_up);
    while left.as_ref().filter(is_kept).is_some() {
        let again = async {
            tokio::time::sleep(RETRY_PAUSE).await;
            mount.commit(mount.commit_patience()).await
        };
        tokio::select! {
            now = again => left = now,
            () = &mut give_up => return mount.commit(BRIEF / 4).await,
        }
    }
    left
}

/// The failure of a process that ends without having committed these changes.
pub fn last_words(point: &Path, left: &Uncommitted) -> Failure {
    let (exit, what) = match describe(left) {
        lost if left.cause == Cause::Lost => lost,
        (exit, _) => (
            exit,
            format!(
                "{} may be lost: check them, and repeat the work that made them",
                changes(left)
            ),
        ),
    };
    Failure::new(exit, format!("{} is unmounted, but {what}", point.display()))
}

/// The kind of failure, and what has happened and what to do about it.
pub fn describe(left: &Uncommitted) -> (ErrorKind, String) {
    let changes = changes(left);
    let why = match left.cause {
        Cause::Lost => {
            let remedy = "repeat the work that made them; the mount's log has the reason";
            return (ErrorKind::Other, format!("{changes} are lost: {remedy}"));
        }
        Cause::BucketFull => "the bucket is full. Free up space in the bucket",
        Cause::Waiting | Cause::Unavailable => {
            "nodes or the bucket are unreachable. Restore them (`globalfs status` shows which)"
        }
    };
    (
        ErrorKind::Unavailable,
        format!("{changes} are not committed, because {why}"),
    )
}

fn changes(Uncommitted { count, paths, .. }: &Uncommitted) -> String {
    let named = paths.iter().map(|path| plain(path)).collect::<Vec<_>>().join(", ");
    match (paths.len(), count.saturating_sub(paths.len())) {
        (0, 0) => "the latest changes".into(),
        (0, _) => format!("changes to {count} files and directories"),
        (_, 0) => format!("changes to {named}"),
        (_, more) => format!("changes to {named} and {more} more"),
    }
}
