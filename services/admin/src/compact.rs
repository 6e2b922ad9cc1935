//! Compacts the files at or below a path now.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use cluster::config::Cluster;
use cluster::error::Result;
use cluster::progress::Progress;
use fs_client::connect;
use fs_client::fs::{Compaction, Scope, Visit, Walk};
use fs_client::{Client, Error};

use maintenance::compactor::is_in_use;
use metadata::wire::types::FileKind;
use serde::Serialize;

use crate::promises::shown;

/// Files that are looked at together. Most need one read and no more.
const FILES_AT_ONCE: usize = 8;
/// Files with a problem that a report lists.
const PROBLEMS_MAX: usize = 1000;

/// What to compact.
pub struct Plan<'a> {
    /// A file or directory in the volume.
    pub path: &'a str,
    /// Only count what would be rewritten.
    pub is_dry_run: bool,
}

/// What was done, or would be.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// The files that were looked at.
    pub files: u64,
    /// Those of them that got new blobs.
    pub compacted_files: u64,
    /// The pieces that were rewritten.
    pub pieces: u64,
    /// The new blobs.
    pub blobs: u64,
    /// Their bytes.
    pub bytes: u64,
    /// The files that stay as they are, each with the reason.
    pub problems: Vec<String>,
}

/// Walks the tree. `client` must come from [`maintenance::compactor::connect`].
pub async fn run(client: &Client, cluster: &Cluster, plan: &Plan<'_>, progress: &Progress) -> Result<Report> {
    let top = client
        .stat(plan.path)
        .await
        .map_err(|error| connect::path_failure(plan.path, error))?;
    let counter = progress.count("entries");
    let report = &RefCell::new(Report::default());
    let is_in_use = &|region| is_in_use(cluster, region);
    let how = &Compaction {
        scope: Scope::All,
        is_dry_run: plan.is_dry_run,
        is_in_use,
        pace: &|_| Duration::ZERO,
    };
    // Called for each inode. `Some(path)` makes the walk descend into a directory, whose entries then get that path as
    // `visit.above`. `None` means that there is nothing to descend into.
    let compact = |visit: Visit<Arc<str>>| async move {
        let path = visit.path_in(&visit.above);
        if visit.node.kind != FileKind::File {
            return Ok(Some(path.into()));
        }

        let compacted = client.compact(visit.node, how).await;
        let mut report = report.borrow_mut();
        report.files += 1;
        match compacted {
            Ok(done) => {
                report.compacted_files += u64::from(done.blobs > 0);
                report.pieces += done.pieces;
                report.blobs += done.blobs;
                report.bytes += done.bytes;
                if done.is_busy {
                    report.note(
                        &path,
                        &"a mount's journal holds the file, or it is being truncated: try again later",
                    );
                }
            }
            Err(error @ Error::Data(_)) => report.note(&path, &error),
            Err(error) => return Err(error),
        }
        Ok(None)
    };

    let walk = Walk {
        at_once: FILES_AT_ONCE,
        ..Walk::CONTENTS
    };
    client
        .fs()
        .trees()
        .walk(walk, (top.node(), plan.path.into()), compact, shown(&counter))
        .await
        .map_err(|error| connect::path_failure(plan.path, error))?;
    Ok(report.take())
}

impl Report {
    fn note(&mut self, path: &str, problem: &dyn std::fmt::Display) {
        if self.problems.len() < PROBLEMS_MAX {
            self.problems.push(format!("{path}: {problem}"));
        }
    }
}
