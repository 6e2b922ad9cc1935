//! Trims the copies of the files in one tree.
//!
//! A scrub lists whole buckets, which takes hours for a large one. This walks the tree instead, and looks only for the
//! blobs that its files have now. Those that only history keeps are left to a trim of the whole bucket.

use std::cell::RefCell;
use std::collections::BTreeSet;

use cluster::error::{ErrorKind, OrKind, Result};
use fs_client::FileKind;
use fs_client::connect::{self, ClientOptions, path_failure};
use fs_client::fs::{Visit, Walk};
use maintenance::scrub::{Findings, SHARDS};
use maintenance::spill::Spill;
use maintenance::trim::{BATCH_BLOBS, Trimmer};
use metadata::wire::types::BlobRef;

use super::scrub::{Scrubbed, check_may_delete, named_or_all};
use crate::operator::Operator;
use crate::promises::shown;

/// The blobs of a tree's files.
#[derive(Default)]
struct TreeBlobs {
    /// By shard. One that several files share is there several times.
    by_shard: Spill,
    count: u64,
    /// The first failure to add one.
    failure: Option<metadata::Error>,
}

impl TreeBlobs {
    fn add(&mut self, blob: &BlobRef) {
        self.count += 1;
        if let Err(error) = self.by_shard.push(blob.id.shard().into(), blob) {
            self.failure.get_or_insert(error);
        }
    }
}

/// Trims the buckets of the named regions, or of all. Only the findings about unwanted copies are set.
pub async fn run<'a>(
    operator: &Operator<'a>,
    client_options: &ClientOptions,
    path: &str,
    region_names: &[String],
    is_dry_run: bool,
) -> Result<Vec<Scrubbed<'a>>> {
    let cluster = operator.cluster;
    let regions = named_or_all(cluster, region_names)?;
    if !is_dry_run {
        check_may_delete(cluster)?;
    }
    let store = connect::store_unchecked(cluster, client_options, None)?;
    let blobs = blobs_below(operator, path).await?;

    let mut results = Vec::new();
    for region in regions {
        let trimmer = Trimmer::new(cluster, operator.client, &store, region, is_dry_run, operator.progress).await;
        let mut findings = Findings::default();
        let trimming = async {
            // In an unmounted disk every copy would seem to be gone already.
            let bucket = datastore::Region(region.number);
            store.confirm(bucket).await.or_kind(ErrorKind::Unavailable)?;
            trim_bucket(operator, &trimmer, &region.name, &blobs, &mut findings).await
        };
        let problem = match trimming.await {
            Err(failure) if failure.kind == ErrorKind::Conflict => return Err(failure),
            done => done.err().map(|failure| failure.message()),
        };
        results.push(Scrubbed {
            region,
            findings,
            problem,
        });
    }
    Ok(results)
}

async fn blobs_below(operator: &Operator<'_>, path: &str) -> Result<TreeBlobs> {
    let fs = operator.client.fs();
    let top = operator.client.stat(path).await;
    let top = top.map_err(|error| path_failure(path, error))?;

    let blobs = &RefCell::new(TreeBlobs::default());
    let counter = operator.progress.count("files and directories");
    let walk = fs.trees().walk(
        Walk::CONTENTS,
        (top.node(), ()),
        |Visit { node, .. }| async move {
            if node.kind == FileKind::File {
                for blob in fs.reads().blobs_of(node).await? {
                    blobs.borrow_mut().add(&blob);
                }
            }
            Ok(Some(()))
        },
        shown(&counter),
    );
    walk.await.map_err(|error| path_failure(path, error))?;

    let mut blobs = blobs.take();
    match blobs.failure.take() {
        Some(error) => Err(error.into()),
        None => Ok(blobs),
    }
}

async fn trim_bucket(
    operator: &Operator<'_>,
    trimmer: &Trimmer<'_>,
    region_name: &str,
    blobs: &TreeBlobs,
    findings: &mut Findings,
) -> Result {
    let counter = operator.progress.count("blobs");
    counter.set_subject(format!("bucket of {region_name}"));
    counter.set_total(blobs.count);

    let mut waiting = Vec::new();
    for shard in 0..SHARDS {
        let of_shard: Vec<BlobRef> = blobs.by_shard.records(shard.into())?;
        let count = of_shard.len();
        let distinct = BTreeSet::from_iter(of_shard);
        counter.advance((count - distinct.len()) as u64);
        waiting.extend(distinct);

        if waiting.len() >= BATCH_BLOBS || shard == SHARDS - 1 {
            for batch in std::mem::take(&mut waiting).chunks(BATCH_BLOBS) {
                findings.add_trimmed(trimmer.trim_if_present(batch).await?);
                counter.advance(batch.len() as u64);
            }
        }
    }
    Ok(())
}
