//! `globalfs data scrub` and `globalfs data trim`. A *scrub* compares a bucket with the metadata. A *trim* is a scrub
//! that also deletes the *unwanted* copies: those that no policy requires.
//!
//! A bucket is compared in parts (*shards*), so that an interrupted scrub can resume.
//!
//! A blob is *lost* if the bucket should have it and does not, *damaged* if its bytes are wrong, and *unknown* if no
//! file refers to it although it is older than `timeouts.stray`.

use admin::data::scrub::{self, Plan, Scrubbed};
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

pub async fn run(
    operator: &Operator<'_>,
    client_options: &ClientOptions,
    args: &ScrubArgs,
    trims: bool,
    json: bool,
) -> Result<Exit> {
    let plan = Plan {
        regions: &args.regions,
        reads_content: args.content,
        trims,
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
        show(&all, trims);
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

fn show(all: &[Scrubbed<'_>], trims: bool) {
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
    match any(|found| found.unwanted - found.trimmed) {
        true if trims => say!("some copies were kept, because no region in their policy has them yet"),
        true => say!("unwanted copies are not required by any policy: `globalfs data trim` deletes them"),
        false => {}
    }
}
