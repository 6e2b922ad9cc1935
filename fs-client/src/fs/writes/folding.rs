//! *Folding*: moves files that went to the [log first](super::log_first) from the metadata into blobs. Such a file was
//! committed as one *tail*, a range of inline bytes. Its mount folds it, or else a node's compactor does.
//!
//! One update per file would cost what going to the log first has saved, so one update moves many files to their blobs.
//!
//! A file leaves the metadata only when all its buckets have its blob. A bucket that does not answer would therefore
//! cost a timeout per file. So after the first failure, the other files with the same policies are left for later.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use client_core::compaction::Scope;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use metadata::wire::compaction::{Layout, REWRITES_MAX, Rewrite};
use metadata::wire::op::FsOp;
use metadata::wire::types::{InodeId, NodeRef};
use multicast::ids::GroupId;
use parking_lot::Mutex;

use super::Writes;
use super::compaction::{Compaction, Upload};
use crate::errno::Errno;
use crate::error::{Error, Result};

/// Most files that are uploaded concurrently.
const FILES_AT_ONCE: usize = 32;

/// Where files that went to the log first were written.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    /// Their writer's region.
    pub region: u16,
    /// The region that a failover has named in place of `region`. It then gets the writer's copy.
    pub substitute: Option<u16>,
}

/// The result of uploading files that went to the log first.
#[derive(Debug, Default)]
pub struct Folded {
    /// The bytes of the files that were still one tail, and are in their blobs now.
    pub bytes: u64,
    /// The files that stay in the metadata because of a failure.
    pub failed: Vec<InodeId>,
    /// The first of those failures.
    pub error: Option<Error>,
}

/// The state that the files of one call of `fold_files` share.
struct Round<'a> {
    origin: Origin,
    how: Compaction<'a>,
    /// The regions of the policies under which a file has failed.
    failing: Mutex<BTreeSet<Vec<u16>>>,
}

/// A file's state after its upload, before the `RewriteMany` update that it shares with other files.
enum Step {
    /// The put of the file's only tail has ended, with or without success.
    Uploaded(Box<Upload>),
    /// The file needs no part in the shared update: it is busy, has nothing to move, or was rewritten on its own.
    Finished,
    /// The file was not tried, because a file with the same policies has failed.
    Skipped,
}

impl Folded {
    fn note_failure(&mut self, files: impl IntoIterator<Item = InodeId>, error: Error) {
        self.failed.extend(files);
        self.error.get_or_insert(error);
    }
}

impl<'a> Writes<'a> {
    /// Moves the tails of files of one origin into blobs. A failure of one file does not stop the call.
    /// `is_in_use` is false for a region that was removed or given up.
    pub fn fold_files(
        self,
        files: Vec<NodeRef>,
        origin: Origin,
        is_in_use: &'a (dyn Fn(u16) -> bool + Sync),
    ) -> BoxFuture<'a, Folded> {
        Box::pin(async move {
            let how = Compaction {
                scope: Scope::Tails,
                is_dry_run: false,
                is_in_use,
                pace: &|_| Duration::ZERO,
            };
            let round = Round {
                origin,
                how,
                failing: Mutex::default(),
            };
            let upload = |node: NodeRef| self.upload_file(node, &round).map(move |step| (node.ino, step));
            let mut steps = stream::iter(files).map(upload).buffer_unordered(FILES_AT_ONCE);

            let mut folded = Folded::default();
            let mut by_group: BTreeMap<GroupId, Vec<Rewrite>> = BTreeMap::new();
            while let Some((ino, step)) = steps.next().await {
                match step {
                    Ok(Step::Uploaded(upload)) => {
                        let Upload { rewrite, stored } = *upload;
                        // The rewrite is sent even if a put has failed. It then only discards the blob.
                        by_group.entry(rewrite.node.home).or_default().push(rewrite);
                        stored.unwrap_or_else(|error| folded.note_failure([ino], error));
                    }
                    Ok(Step::Skipped) => folded.failed.push(ino),
                    // With `ESTALE` the file is deleted, or its create has failed.
                    Ok(Step::Finished) | Err(Error::Posix(Errno::ESTALE)) => {}
                    Err(error) => folded.note_failure([ino], error),
                }
            }

            for (home, rewrites) in by_group {
                for rewrites in rewrites.chunks(REWRITES_MAX) {
                    let op = FsOp::RewriteMany {
                        home,
                        origin: origin.region,
                        rewrites: rewrites.to_vec(),
                    };
                    match self.send_rewrite(op).await {
                        Ok(bytes) => folded.bytes += bytes,
                        Err(error) => folded.note_failure(rewrites.iter().map(|rewrite| rewrite.node.ino), error),
                    }
                }
            }
            folded
        })
    }

    /// Uploads one file, unless it is busy or a file with the same policies has failed in this round.
    async fn upload_file(self, mut node: NodeRef, round: &Round<'_>) -> Result<Step> {
        let layout = self.layout(&mut node, 0).await?;
        if layout.is_busy {
            return Ok(Step::Finished);
        }
        if round.failing.lock().contains(&layout.regions) {
            return Ok(Step::Skipped);
        }

        let step = self.upload_tails(node, &layout, round).await;
        let has_failed_put = matches!(&step, Ok(Step::Uploaded(upload)) if upload.stored.is_err());
        if has_failed_put || matches!(step, Err(Error::Data(_))) {
            round.failing.lock().insert(layout.regions);
        }
        step
    }

    /// Uploads the tail of a file that has only one piece. A file that has got further pieces is instead compacted at
    /// once, by updates of its own.
    async fn upload_tails(self, node: NodeRef, layout: &Layout, round: &Round<'_>) -> Result<Step> {
        if layout.pieces.len() > 1 {
            self.compact_from(node, &round.how, Some(round.origin)).await?;
            return Ok(Step::Finished);
        }

        match self.plan(node, layout, &round.how, Some(round.origin)).await?.first() {
            Some(batch) => self.upload_batch(node, batch).await.map(Box::new).map(Step::Uploaded),
            None => Ok(Step::Finished),
        }
    }
}
