//! The commit before an unmount, which Linux does not wait for, and the report of what it leaves uncommitted.
//!
//! Programs may go on writing between the commit and umount(2). So the journals pause: for a while every change is
//! committed before it is answered, and a mount that is idle enough to be unmounted has nothing left to lose.

use std::collections::BTreeSet;
use std::time::Duration;

use metadata::wire::types::InodeId;
use serde::{Deserialize, Serialize};

use super::Writes;
use crate::errno::Errno;
use crate::error::Error;
use crate::fs::{FsResult, log_errno};

/// For this long after a commit for an unmount, no change is answered early.
pub const UNMOUNT_WINDOW: Duration = Duration::from_secs(10);
/// A batch that was sent just before a commit began has failed or succeeded within the deadline and this margin.
const MARGIN: Duration = Duration::from_secs(5);
/// Paths in one report.
const PATHS_MAX: usize = 8;

/// Changes that a mount has accepted and not committed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Uncommitted {
    /// Why they are not committed.
    pub cause: Cause,
    /// The number of files and directories that they change.
    pub count: usize,
    /// Some of those, by their paths in the volume.
    pub paths: Vec<String>,
}

/// Why changes are not committed. Unless they are [`Cause::Lost`], the mount still has them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// The commit is still under way.
    Waiting,
    /// The bucket has no room.
    BucketFull,
    /// Nodes or bucket have failed or cannot be reached.
    Unavailable,
    /// The mount has dropped the changes. A loss is reported once.
    Lost,
}

impl Writes<'_> {
    /// How long a commit may take before waiting for it is pointless.
    pub fn commit_patience(self) -> Duration {
        self.fs.deadline + MARGIN
    }

    /// Commits all files and journals, and waits for that up to `wait`. `None` if all is committed and nothing was
    /// lost. Safe to cancel.
    pub async fn commit_for_unmount(self, wait: Duration) -> Option<Uncommitted> {
        if let Some(journaling) = &self.state.journaling {
            journaling.pause(wait + UNMOUNT_WINDOW);
        }
        let (cause, inodes) = match tokio::time::timeout(wait, self.commit_all()).await {
            Ok(Ok(lost)) => (Cause::Lost, lost),
            Ok(Err(Errno::ENOSPC | Errno::EDQUOT)) => (Cause::BucketFull, self.uncommitted_inodes()),
            Ok(Err(_)) => (Cause::Unavailable, self.uncommitted_inodes()),
            // Even if nothing is listed by now: a loss may be yet to be reported.
            Err(_) => (Cause::Waiting, self.uncommitted_inodes()),
        };
        let paths = inodes
            .iter()
            .take(PATHS_MAX)
            .map(|ino| self.fs.table.path(*ino))
            .collect();
        (cause != Cause::Lost || !inodes.is_empty()).then_some(Uncommitted {
            cause,
            count: inodes.len(),
            paths,
        })
    }

    /// Commits all files and journals. Losses stay recorded for those who have suffered them.
    pub async fn commit_for_handover(self) -> FsResult<()> {
        self.commit_files().await?;
        self.commit_journals().await
    }

    /// Commits the journals, after waiting briefly for the flushes of files. That wait is meant for files whose
    /// mappings have just been closed. It is short, because a failing file that is still open must not hold up the
    /// caller.
    pub async fn commit_closed(self) -> FsResult<()> {
        let _ = tokio::time::timeout(MARGIN, self.commit_files()).await;
        self.commit_journals().await
    }

    async fn commit_journals(self) -> FsResult<()> {
        let Some(journaling) = &self.state.journaling else {
            return Ok(());
        };
        journaling.commit().await.map_err(|error| log_errno(&error))
    }

    async fn commit_files(self) -> FsResult<()> {
        let (files, mut flushing) = (self.fs.table.files(), tokio::task::JoinSet::new());
        for file in files.iter().filter(|file| file.is_unsaved()) {
            let (fs, file) = (self.fs.clone(), file.clone());
            // Data that a failure has dropped are recorded as lost.
            flushing.spawn(async move { fs.writes().write_back(&file).await.err().filter(|_| file.is_unsaved()) });
        }
        flushing
            .join_all()
            .await
            .into_iter()
            .flatten()
            .next()
            .map_or(Ok(()), Err)
    }

    /// Returns the inodes with unreported losses once nothing is left to commit.
    async fn commit_all(self) -> FsResult<BTreeSet<InodeId>> {
        self.commit_files().await?;
        let mut lost = BTreeSet::new();
        if let Some(journaling) = &self.state.journaling {
            let mut synced = journaling.sync(None, drop).await;
            while matches!(synced, Err(Error::Timeout { .. })) {
                // Otherwise the request's deadline has passed for good, and this loop would spin.
                crate::waiting::note_progress();
                synced = journaling.sync(None, drop).await;
            }
            match synced {
                Ok(()) => {}
                Err(Error::Posix(Errno::EIO)) => lost = journaling.lost_inodes(),
                Err(error) => return Err(log_errno(&error)),
            }
        }
        lost.extend(self.fs.losses().name_unnoticed().into_iter().map(|(ino, _)| ino));
        Ok(lost)
    }

    fn uncommitted_inodes(self) -> BTreeSet<InodeId> {
        let files = self
            .fs
            .table
            .files()
            .into_iter()
            .filter(|file| file.is_unsaved())
            .map(|file| file.ino);
        files
            .chain(
                self.state
                    .journaling
                    .iter()
                    .flat_map(|journaling| journaling.uncommitted_inodes()),
            )
            .collect()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::atomic::Ordering;

    use datastore::faulty::{Fault, Operation};
    use metadata::wire::op::NewNode;

    use std::sync::Arc;

    use super::*;
    use crate::config::Durability;
    use crate::fs::tests::{ROOT, make, make_file, run_paused, with_faulty_bucket, write};
    use crate::testing::MemCluster;

    const DIRECTORY: NewNode = NewNode::Directory { placement: None };
    const LONG: Duration = Duration::from_secs(60);

    /// On one thread nothing is committed until the test waits.
    fn run_alone(test: impl AsyncFnOnce(Arc<MemCluster>, &std::path::Path)) {
        let (cluster, folder) = (MemCluster::new(2), tempfile::tempdir().unwrap());
        *cluster.durability.lock() = Durability::Fsync;
        run_paused(test(cluster, folder.path()));
    }

    #[test]
    fn nothing_is_answered_early_between_the_commit_and_the_unmount() {
        run_alone(async |cluster, folder| {
            let fs = cluster.fs(folder).await;
            make(&fs, ROOT, "before", DIRECTORY).await;
            assert_eq!(
                fs.writes().uncommitted_inodes().len(),
                2,
                "the directory and its parent"
            );
            assert_eq!(fs.writes().commit_for_unmount(LONG).await, None);
            make(&fs, ROOT, "after", DIRECTORY).await;
            assert!(fs.writes().uncommitted_inodes().is_empty());
        });
    }

    #[test]
    fn loss_is_reported_once() {
        run_alone(async |cluster, folder| {
            let fs = cluster.fs(folder).await;
            make(&fs, ROOT, "lost", DIRECTORY).await;
            cluster.cut.store(true, Ordering::Relaxed);
            let left = fs.writes().commit_for_unmount(LONG).await.unwrap();
            assert_eq!((left.cause, left.count), (Cause::Lost, 2));
            assert_eq!(fs.writes().commit_for_unmount(LONG).await, None);
        });
    }

    #[test]
    fn closed_file_waits_for_room_in_the_bucket() {
        run_alone(async |cluster, folder| {
            let (fs, faults) = with_faulty_bucket(&cluster, folder);
            let (new, file) = make_file(&fs, ROOT, "kept").await;
            write(&fs, &file, 0, &[7; 50_000]).await;
            faults.always(Operation::Put, Some(Fault::Full));
            fs.writes().flush(&file).await.unwrap();
            fs.close_handle(new.ino);
            let left = fs.writes().commit_for_unmount(LONG).await.unwrap();
            assert_eq!(
                (left.cause, left.paths),
                (Cause::BucketFull, vec![fs.table.path(new.ino)])
            );
            faults.heal();
            assert_eq!(fs.writes().commit_for_unmount(LONG).await, None);
            assert_eq!(
                cluster
                    .fs(folder)
                    .await
                    .names()
                    .lookup(ROOT, &"kept".into())
                    .await
                    .unwrap()
                    .size,
                50_000
            );
        });
    }
}
