//! *Log first*: commits a small new file as a *tail*, that is as inline bytes in its group's log, and uploads it
//! afterwards. The program then waits for the log, and not for a put to the bucket. [`client_core::log_first`] has the
//! budget that decides which files take this way.
//!
//! A file is durable from its commit on, so the upload queue holds only its inode and no data. Whatever this mount
//! fails to upload stays readable in the metadata, until a node's compactor moves it.
//!
//! Files of a group whose primary is in another region wait for their puts. That adds little to their round trip, and
//! keeps their bytes off the link between the regions.
//!
//! A *delivery* is the data that one flush has taken from a file's buffer. To *fold* a file is to move its tail into a
//! blob.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use client_core::log_first::Budget;
use futures::future::join_all;
use metadata::wire::compaction::TAIL_BYTES_MAX;
use metadata::wire::op::Change;
use metadata::wire::types::{InodeId, NodeRef};
use multicast::levels::LOGGED_STAYS_LEVEL;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::Writes;
use super::buffer::Data;
use super::folding::{Folded, Origin};
use super::state::Delivery;
use crate::errno::Errno;
use crate::fs::file::OpenFile;
use crate::fs::{FsResult, log_errno};

/// The uploader waits this long before each round, so that many files share one update.
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// A follower that takes longer to get the files' entries is lagging. Far above any round trip.
const FOLLOWER_PATIENCE: Duration = Duration::from_secs(1);
/// The most files whose failed upload is remembered: many times as many as the budget admits before it is suspended.
const FAILED_FILES_MAX: usize = 1 << 16;

/// The files of one mount that are in the log, and not in their blobs yet.
pub(super) struct LogFirst {
    /// The instant from which the budget's times are counted.
    started: Instant,
    budget: Mutex<Budget>,
    queue: Mutex<Queue>,
}

#[derive(Default)]
struct Queue {
    /// The files that wait for their upload, each with the bytes that it takes from the budget.
    files: Vec<(NodeRef, u64)>,
    /// The files of the uploader's present round.
    uploading: BTreeSet<InodeId>,
    /// The files whose upload has failed. A compactor may have moved them since.
    failed: BTreeSet<InodeId>,
    /// Whether an uploader task is running. That task ends only when `files` is empty.
    has_uploader: bool,
}

impl LogFirst {
    pub(super) fn new() -> LogFirst {
        LogFirst {
            started: Instant::now(),
            budget: Mutex::default(),
            queue: Mutex::default(),
        }
    }

    fn suspend(&self) {
        self.budget.lock().suspend(self.started.elapsed());
    }

    fn awaits_upload(&self, ino: InodeId) -> bool {
        let queue = self.queue.lock();
        let is_queued = queue.files.iter().any(|(node, _)| node.ino == ino);
        is_queued || queue.uploading.contains(&ino) || queue.failed.contains(&ino)
    }

    fn note_failed(&self, files: &[InodeId]) {
        let failed = &mut self.queue.lock().failed;
        failed.extend(files);
        while failed.len() > FAILED_FILES_MAX {
            failed.pop_first();
        }
    }

    /// Takes the queued files. If there are none, the uploader counts as ended, and must return.
    fn take_files(&self) -> Vec<(NodeRef, u64)> {
        let mut queue = self.queue.lock();
        queue.has_uploader = !queue.files.is_empty();
        queue.uploading = queue.files.iter().map(|(node, _)| node.ino).collect();
        std::mem::take(&mut queue.files)
    }
}

impl Writes<'_> {
    /// Returns the change that commits the delivery's data as a tail, if the file may go to the log first. The caller
    /// must then call [`Writes::upload_later`], whatever becomes of its update, or the bytes stay reserved.
    ///
    /// The checks here use cached state. The group repeats those on which a promise depends.
    pub(super) fn admit_to_log(self, file: &OpenFile, delivery: &Delivery) -> Option<Change> {
        let (Some(log_first), [segment]) = (&self.state.log_first, &delivery.segments[..]) else {
            return None;
        };
        let Data::Frozen { bytes, .. } = &segment.data else {
            return None;
        };
        let lens = u64::from(self.fs.limits.inline_bytes_max) + 1..=u64::from(TAIL_BYTES_MAX);
        if segment.offset > 0 || !lens.contains(&segment.len) {
            return None;
        }
        let origin = self.local_region().ok()?;

        let holder = self.policy_holder(file);
        let is_empty = || {
            self.fs
                .volume
                .cache()
                .attr_hint(holder.home, holder.ino)
                .is_some_and(|attr| attr.size == 0)
        };
        // The budget is asked last, because it counts the file and reserves its bytes.
        let is_admitted = (file.draft().is_some() || is_empty())
            && self.fs.volume.has_local_primary(holder.home)
            && self.fs.known_label(holder).is_some_and(|label| !label.is_encrypted())
            && self.may_wait_for_copies(holder.ino) == Some(false)
            && !self.is_bucket_failing()
            && log_first.budget.lock().admit(segment.len, log_first.started.elapsed());
        is_admitted.then(|| Change::LogFirst {
            origin,
            offset: 0,
            bytes: bytes.clone(),
        })
    }

    /// Queues an admitted file for its upload. If its group has refused the tail (`is_refused`), releases the file's
    /// bytes and suspends the budget instead.
    pub(super) fn upload_later(self, file: &OpenFile, bytes: u64, is_refused: bool) {
        let Some(log_first) = &self.state.log_first else { return };
        if is_refused {
            log_first.budget.lock().release(bytes);
            return log_first.suspend();
        }

        let mut queue = log_first.queue.lock();
        queue.files.push((self.fs.node(file.ino), bytes));
        if !std::mem::replace(&mut queue.has_uploader, true) {
            let fs = self.fs.clone();
            tokio::spawn(async move { fs.writes().upload_queued().await });
        }
    }

    /// Uploads a file now if it is still only in the log, and a rename into `to` should move it to another group. Its own
    /// group would keep it otherwise, because the other's log may reach regions in which the file may not be.
    pub(in crate::fs) async fn fold_before_rename(self, node: NodeRef, to: NodeRef) -> FsResult<()> {
        let log_first = self.state.log_first.as_ref();
        if node.home == to.home || !log_first.is_some_and(|log_first| log_first.awaits_upload(node.ino)) {
            return Ok(());
        }
        let region = self.local_region().map_err(|error| log_errno(&error))?;
        let Some(error) = self.fold_own(vec![node], region).await.error else {
            return Ok(());
        };
        tracing::warn!(ino = node.ino.0, %error, "cannot upload a small file before its rename, so it does not move to another group");
        // Until an upgrade is finished, the group would let it move. `EXDEV` makes the program copy the file.
        if self.fs.volume.level(node.home) < LOGGED_STAYS_LEVEL {
            return Err(Errno::EXDEV);
        }
        Ok(())
    }

    /// Folds files that this mount has written in `region`.
    async fn fold_own(self, files: Vec<NodeRef>, region: u16) -> Folded {
        let origin = Origin {
            region,
            substitute: None,
        };
        let is_in_use = |region| !self.state.suspensions.read().affect(&[region]);
        self.fold_files(files, origin, &is_in_use).await
    }

    /// The uploader task: moves the queued files into blobs, round by round, until the queue is empty.
    async fn upload_queued(self) {
        let (Some(log_first), Ok(origin)) = (&self.state.log_first, self.local_region()) else {
            return;
        };
        // `finish_folds` waits for this guard.
        let _folding = self.state.folds.read().await;
        loop {
            sleep(BATCH_DELAY).await;
            let files = log_first.take_files();
            if files.is_empty() {
                return;
            }

            let nodes = Vec::from_iter(files.iter().map(|(node, _)| *node));
            let groups = BTreeSet::from_iter(nodes.iter().map(|node| node.home));
            let followers = join_all(groups.into_iter().map(|group| self.fs.volume.await_followers(group)));
            let folding = self.fold_own(nodes, origin);
            let (folded, followed) = tokio::join!(folding, timeout(FOLLOWER_PATIENCE, followers));

            // The bytes return to the budget only now, because it also covers what the followers still lack.
            let bytes: u64 = files.iter().map(|(_, bytes)| bytes).sum();
            log_first.budget.lock().release(bytes);
            log_first.note_failed(&folded.failed);
            match &folded.error {
                None => {
                    // Without an error, the bytes that were not folded are those of changed or removed files.
                    let changed_bytes = bytes.saturating_sub(folded.bytes);
                    log_first
                        .budget
                        .lock()
                        .note_changed(changed_bytes, log_first.started.elapsed());
                }
                Some(error) => tracing::warn!(
                    %error,
                    "cannot upload small files; they are safe in the metadata, and a node moves them to the bucket later"
                ),
            }
            if folded.error.is_some() || !followed.is_ok_and(|groups| groups.iter().all(Result::is_ok)) {
                log_first.suspend();
            }
        }
    }
}

#[cfg(test)]
mod tests;
