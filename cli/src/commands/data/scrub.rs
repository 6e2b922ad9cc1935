//! `globalfs data scrub` and `globalfs data trim`. A *scrub* compares a bucket with the metadata. A *trim* is a scrub
//! that also deletes the *unwanted* copies: those that no policy requires. With a path, it only does the latter.
//!
//! A bucket is compared in parts (*shards*), so that an interrupted scrub can resume.
//!
//! A blob is *lost* if the bucket should have it and does not, *damaged* if its bytes are wrong, and *unknown* if no
//! file refers to it although it is older than `timeouts.stray`.

use std::path::PathBuf;

use admin::data::scrub::{self, Plan, Scrubbed};
use admin::data::trim_tree;
use admin::operator::Operator;
use clap::Args;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::text::plain;
use fs_client::connect::ClientOptions;
use indicatif::HumanBytes;
use maintenance::scrub::{Finding, Findings, SHARDS};
use serde_json::json;

use crate::exit::Exit;
use crate::output::{Table, say, say_all};

/// Findings that the text names.
const SHOWN_MAX: usize = 20;

#[derive(Debug, Args)]
pub struct ScrubArgs {
    /// The regions whose buckets are compared [default: all]
    regions: Vec<String>,
    /// Also read every blob and compare its checksum
    #[arg(long)]
    content: bool,
    /// Resume at this shard of the first region, after an interruption
    #[arg(long, value_name = "SHARD", default_value_t = 0)]
    #[arg(value_parser = clap::value_parser!(u16).range(0..i64::from(SHARDS)))]
    from: u16,
}

#[derive(Debug, Args)]
pub struct TrimArgs {
    #[command(flatten)]
    scrub: ScrubArgs,
    /// Only the copies of the files at and below this path, without a scrub
    #[arg(long, value_name = "PATH", conflicts_with_all = ["content", "from"])]
    pub path: Option<PathBuf>,
    /// Only count the copies and their bytes
    #[arg(long)]
    dry_run: bool,
}

/// What becomes of unwanted copies.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Unwanted {
    Reported,
    /// A dry run of a trim.
    Previewed,
    Deleted,
}

impl TrimArgs {
    fn unwanted(&self) -> Unwanted {
        if self.dry_run {
            Unwanted::Previewed
        } else {
            Unwanted::Deleted
        }
    }
}

pub async fn scrub(
    operator: &Operator<'_>,
    client_options: &ClientOptions,
    args: &ScrubArgs,
    json: bool,
) -> Result<Exit> {
    scrub_buckets(operator, client_options, args, Unwanted::Reported, json).await
}

/// Trims whole buckets, or the tree at `path` in the volume.
pub async fn trim(
    operator: &Operator<'_>,
    client_options: &ClientOptions,
    args: &TrimArgs,
    path: Option<&str>,
    json: bool,
) -> Result<Exit> {
    let Some(path) = path else {
        return scrub_buckets(operator, client_options, &args.scrub, args.unwanted(), json).await;
    };

    let all = trim_tree::run(operator, client_options, path, &args.scrub.regions, args.dry_run).await?;
    if json {
        let mut buckets = Vec::new();
        for Scrubbed {
            region,
            findings,
            problem,
        } in &all
        {
            let found = json!({
                "unwanted": findings.unwanted, "unwanted_bytes": findings.unwanted_bytes,
                "trimmed": findings.trimmed, "trimmed_bytes": findings.trimmed_bytes,
            });
            buckets.push(json!({ "region": region.name, "found": found, "problem": problem }));
        }
        say!("{}", json!({ "schema": 1, "path": path, "buckets": buckets }));
    } else {
        show_unwanted(&all, args.unwanted());
    }

    for scrubbed in &all {
        if let Some(problem) = &scrubbed.problem {
            let problem = format!("bucket of {}: {problem}; repeat the command", scrubbed.region.name);
            return Err(Failure::new(ErrorKind::Incomplete, problem));
        }
    }
    Ok(Exit::Done)
}

async fn scrub_buckets(
    operator: &Operator<'_>,
    client_options: &ClientOptions,
    args: &ScrubArgs,
    unwanted: Unwanted,
    json: bool,
) -> Result<Exit> {
    let plan = Plan {
        regions: &args.regions,
        reads_content: args.content,
        trims: unwanted != Unwanted::Reported,
        is_dry_run: unwanted == Unwanted::Previewed,
        first_shard: args.from,
    };
    let all = scrub::run(operator, client_options, &plan).await?;
    if json {
        let one = |one: &Scrubbed<'_>| {
            json!({
                "region": one.region.name, "found": one.findings, "problem": one.problem,
            })
        };
        say!(
            "{}",
            json!({ "schema": 1, "buckets": all.iter().map(one).collect::<Vec<_>>() })
        );
    } else {
        show(&all, unwanted);
    }

    let stopped = all.iter().filter_map(
        |Scrubbed {
             region,
             findings,
             problem,
         }| {
            Some(format!(
                "bucket of {}: {}; to resume, name that region and pass --from {}",
                region.name,
                problem.as_ref()?,
                findings.next_shard
            ))
        },
    );
    match stopped.collect::<Vec<_>>().join("; ") {
        stopped if !stopped.is_empty() => Err(Failure::new(ErrorKind::Incomplete, stopped)),
        _ if all
            .iter()
            .any(|one| one.findings.lost + one.findings.damaged + one.findings.archived + one.findings.unknown > 0) =>
        {
            Ok(Exit::Problems)
        }
        _ => Ok(Exit::Done),
    }
}

fn show(all: &[Scrubbed<'_>], unwanted: Unwanted) {
    let trims = unwanted == Unwanted::Deleted;
    let last = if trims { "trimmed" } else { "unwanted" };
    let mut table =
        Table::new(["bucket", "blobs", "bytes", "lost", "damaged", "unknown", last]).right(&[1, 2, 3, 4, 5, 6]);
    for Scrubbed {
        region,
        findings: found,
        problem,
    } in all
    {
        let name = format!("{}{}", region.name, if problem.is_some() { " (in part)" } else { "" });
        let counts = [
            found.lost,
            found.damaged,
            found.unknown,
            if trims { found.trimmed } else { found.unwanted },
        ];
        let first = [name, found.blobs.to_string(), HumanBytes(found.bytes).to_string()];
        table.row(first.into_iter().chain(counts.map(|count| count.to_string())).collect());
    }
    say_all(&table.render());

    let named = all
        .iter()
        .flat_map(|one| one.findings.named.iter().map(move |finding| (one.region, finding)));
    for (region, Finding { blob, kind, files }) in named.take(SHOWN_MAX) {
        say!(
            "{}: {kind} blob {blob}{}",
            region.name,
            files
                .first()
                .map_or_else(String::new, |file| format!(" of {}", plain(file)))
        );
    }

    // One line of advice for each kind of finding.
    let any = |count: fn(&Findings) -> u64| all.iter().any(|one| count(&one.findings) > 0);
    if any(|found| found.lost + found.damaged) {
        say!("lost and damaged blobs are copied again from other buckets: see `globalfs data status --wait`");
    }
    if any(|found| found.archived) {
        let count: u64 = all.iter().map(|one| one.findings.archived).sum();
        say!(
            "{count} blobs are in an archive tier, where they cannot be read: restore them, and remove the lifecycle rule"
        );
    }
    if any(|found| found.unknown) {
        say!("no file refers to unknown blobs: `globalfs fsck --online --repair --yes` deletes those written here");
    }
    show_unwanted(all, unwanted);
}

fn show_unwanted(all: &[Scrubbed<'_>], unwanted: Unwanted) {
    let mut has_any = false;
    for Scrubbed { region, findings, .. } in all {
        if findings.unwanted == 0 {
            continue;
        }
        has_any = true;

        let name = &region.name;
        let left = findings.unwanted - findings.trimmed;
        let left_bytes = HumanBytes(findings.unwanted_bytes - findings.trimmed_bytes);
        if unwanted != Unwanted::Deleted {
            say!("{name}: no policy requires {left} copies of {left_bytes}; `globalfs data trim {name}` deletes them");
            continue;
        }
        say!(
            "{name}: deleted {} copies of {}",
            findings.trimmed,
            HumanBytes(findings.trimmed_bytes)
        );
        if left > 0 {
            say!("{name}: kept {left} copies of {left_bytes}, because they were not found where they are meant to be");
        }
    }
    if !has_any && unwanted != Unwanted::Reported && all.iter().all(|scrubbed| scrubbed.problem.is_none()) {
        say!("there is nothing to trim");
    }
}
