//! Scrubs and trims buckets on request.
//!
//! A *scrub* compares a bucket with the metadata, one *shard* (one of its 256 sub-folders) at a time. To *trim* is to
//! delete the copies that no policy wants there. A *slice* is a blob of an imported file: a byte range of an object in
//! another bucket, its *source*.

use std::collections::BTreeSet;

use cluster::config::{Cluster, Region};
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::connect::{self, ClientOptions};
use maintenance::collect;
use maintenance::scrub::{Finding, Findings, SHARDS, Scrub};
use maintenance::trim::Trimmer;
use metadata::wire::registry::CommandKind;
use metadata::wire::types::BlobId;

use crate::operator::Operator;
use crate::source::{self, LostSlice};
use crate::unfinished::Unfinished;
use crate::usage;

/// The result for one bucket.
pub struct Scrubbed<'a> {
    /// The bucket's region.
    pub region: &'a Region,
    /// The counts and the affected blobs.
    pub findings: Findings,
    /// Why the scrub stopped early, if it did.
    pub problem: Option<String>,
}

/// The buckets to scrub, and how.
pub struct Plan<'a> {
    /// The names of their regions. An empty list means all that are in use.
    pub regions: &'a [String],
    /// Also read every blob and compare its checksum.
    pub reads_content: bool,
    /// Delete the copies that no policy asks for.
    pub trims: bool,
    /// With `trims`: only count those copies.
    pub is_dry_run: bool,
    /// The shard at which the scrub of the first bucket begins.
    pub first_shard: u16,
}

/// Scrubs one bucket after the other. A bucket that fails does not stop the others.
pub async fn run<'a>(
    operator: &Operator<'a>,
    client_options: &ClientOptions,
    plan: &Plan<'_>,
) -> Result<Vec<Scrubbed<'a>>> {
    let (
        &Operator {
            cluster,
            client,
            progress,
            ..
        },
        &Plan {
            reads_content, trims, ..
        },
    ) = (operator, plan);
    let regions = named_or_all(cluster, plan.regions)?;
    if trims && !plan.is_dry_run {
        check_may_delete(cluster)?;
    }
    let (store, mut all) = (&connect::store_unchecked(cluster, client_options, None)?, Vec::new());
    for region in regions {
        let mut trimmer = None;
        if trims {
            trimmer = Some(Trimmer::new(cluster, client, store, region, plan.is_dry_run, progress).await);
        }
        let counter = progress.count("done");
        let scrub = Scrub {
            cluster,
            client,
            client_options,
            store,
            region,
            reads_content,
            trimmer: trimmer.as_ref(),
            counter,
        };
        let mut findings = Findings {
            next_shard: if all.is_empty() { plan.first_shard } else { 0 },
            ..Findings::default()
        };
        let words = ["data", if trims { "trim" } else { "scrub" }, &region.name];
        let command = Unfinished::new(client, progress, CommandKind::Data, &words.join(" "), &words).await;
        let command = command
            .option(reads_content, &["--content"])
            .option(true, &["--from", &findings.next_shard.to_string()]);

        // Keeps the recorded `--from` up to date, so that a repeated command resumes at that shard.
        let note = |findings: &Findings| {
            if let Some(shard) = command.record.borrow_mut().words.last_mut() {
                *shard = findings.next_shard.min(SHARDS - 1).to_string();
            }
        };
        // An interrupted dry run leaves nothing to finish.
        let mut done = if plan.is_dry_run {
            scrub.run(&mut findings, |_| {}).await
        } else {
            command.run(scrub.run(&mut findings, note)).await
        };
        drop(scrub);
        if done.is_ok() && !trims {
            let checked = source::check(operator, client_options, Some(region.number)).await;
            done = checked.and_then(|checked| add_lost_slices(checked, &mut findings));
        }

        let problem = match done {
            Err(failure) if failure.kind == ErrorKind::Conflict => return Err(failure),
            done => done.err().map(|failure| failure.message()),
        };
        all.push(Scrubbed {
            region,
            findings,
            problem,
        });
    }
    name_files(operator, client_options, &mut all).await;
    Ok(all)
}

/// The regions of these names, or all that are in use if there is no name.
pub(super) fn named_or_all<'a>(cluster: &'a Cluster, names: &[String]) -> Result<Vec<&'a Region>> {
    if names.is_empty() {
        return Ok(cluster.regions.iter().filter(|region| region.is_in_use()).collect());
    }
    names.iter().map(|name| cluster.region(name)).collect()
}

pub(super) fn check_may_delete(cluster: &Cluster) -> Result {
    match collect::pause(cluster) {
        Some(reason) => Err(Failure::new(ErrorKind::Conflict, reason)),
        None => Ok(()),
    }
}

/// Counts a slice whose object has changed as a lost original. Fails if some could not be checked.
fn add_lost_slices(checked: source::Checked, findings: &mut Findings) -> Result {
    let finding = |lost: LostSlice| Finding {
        blob: lost.blob.to_string(),
        kind: "lost".into(),
        files: Vec::new(),
    };
    findings.lost += checked.lost;
    findings.named.extend(checked.named.into_iter().map(finding));

    let Some(unchecked) = checked.unchecked.first() else {
        return Ok(());
    };
    // A repetition must have a shard to resume at.
    findings.next_shard = SHARDS - 1;
    Err(Failure::new(
        ErrorKind::Unavailable,
        format!("cannot check {unchecked}"),
    ))
}

/// Adds to each finding the paths of the files that use its blob.
async fn name_files(operator: &Operator<'_>, client_options: &ClientOptions, all: &mut [Scrubbed<'_>]) {
    let named = all
        .iter_mut()
        .flat_map(|one| &mut one.findings.named)
        .filter(|finding| finding.kind != "unknown");
    let named: Vec<(BlobId, &mut Finding)> = named
        .filter_map(|finding| Some((finding.blob.parse().ok()?, finding)))
        .collect();
    let blobs: BTreeSet<BlobId> = named.iter().map(|(blob, _)| *blob).collect();
    let files = usage::files_of(operator, client_options, &blobs).await;
    for (blob, finding) in named {
        finding.files = files.get(&blob).cloned().unwrap_or_default();
    }
}
