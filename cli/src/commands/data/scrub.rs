//! `globalfs data scrub` and `globalfs data trim`.

use std::collections::BTreeSet;

use clap::Args;
use cluster::config::{Cluster, Region};
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::Client;
use fs_client::connect::{self, ClientOptions};
use indicatif::HumanBytes;
use maintenance::collect;
use maintenance::scrub::{Finding, Findings, SHARDS, Scrub};
use metadata::types::BlobId;
use serde_json::json;

use crate::commands::group::operator::Operator;
use crate::commands::usage;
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
    /// Go on at this shard of the first region, after an interruption
    #[arg(long, value_name = "SHARD", default_value_t = 0)]
    #[arg(value_parser = clap::value_parser!(u16).range(0..i64::from(SHARDS)))]
    from: u16,
}

/// What one invocation works with.
pub struct Run<'a> {
    pub client: &'a Client,
    pub cluster: &'a Cluster,
    pub client_options: &'a ClientOptions,
    pub trims: bool,
    pub json: bool,
}

struct Scrubbed<'a> {
    region: &'a Region,
    findings: Findings,
    problem: Option<String>,
}

impl Run<'_> {
    pub async fn run(&self, args: &ScrubArgs) -> Result<Exit> {
        let Run { client, cluster, client_options, trims, json } = *self;
        let mut regions = args.regions.iter().map(|name| cluster.region(name)).collect::<Result<Vec<_>>>()?;
        if regions.is_empty() {
            regions.extend(cluster.regions.iter().filter(|region| region.is_in_use()));
        }
        if let Some(why) = collect::pause(cluster).filter(|_| trims) {
            return Err(Failure::new(ErrorKind::Conflict, why));
        }
        let (store, mut all) = (&connect::store_unchecked(cluster, client_options, None)?, Vec::new());
        for region in regions {
            let (counter, reads_content) = (crate::progress::on_terminal(!json).count("done"), args.content);
            let scrub = Scrub { cluster, client, client_options, store, region, reads_content, trims, counter };
            let mut findings =
                Findings { next_shard: if all.is_empty() { args.from } else { 0 }, ..Findings::default() };
            let done = scrub.run(&mut findings, |_| ()).await;
            drop(scrub);
            let problem = match done {
                Err(failure) if failure.kind == ErrorKind::Conflict => return Err(failure),
                done => done.err().map(|failure| failure.message()),
            };
            all.push(Scrubbed { region, findings, problem });
        }
        self.name_files(&mut all).await;
        if json {
            let one = |one: &Scrubbed<'_>| {
                json!({
                    "region": one.region.name, "found": one.findings, "problem": one.problem,
                })
            };
            say!("{}", json!({ "schema": 1, "buckets": all.iter().map(one).collect::<Vec<_>>() }));
        } else {
            show(&all, trims);
        }
        let stopped = all.iter().filter_map(|Scrubbed { region, findings, problem }| {
            Some(format!(
                "bucket of {}: {}; to go on, name it with --from {}",
                region.name,
                problem.as_ref()?,
                findings.next_shard
            ))
        });
        match stopped.collect::<Vec<_>>().join("; ") {
            stopped if !stopped.is_empty() => Err(Failure::new(ErrorKind::Incomplete, stopped)),
            _ if all.iter().any(|one| one.findings.lost + one.findings.damaged + one.findings.unknown > 0) => {
                Ok(Exit::Problems)
            }
            _ => Ok(Exit::Done),
        }
    }

    async fn name_files(&self, all: &mut [Scrubbed<'_>]) {
        let named = all.iter_mut().flat_map(|one| &mut one.findings.named).filter(|finding| finding.kind != "unknown");
        let mut named: Vec<(BlobId, &mut Finding)> =
            named.filter_map(|finding| Some((collect::blob_id(finding.blob.parse().ok()?), finding))).collect();
        let blobs: BTreeSet<BlobId> = named.iter().map(|(blob, _)| *blob).collect();
        let Run { cluster, client, client_options, .. } = *self;
        let operator = Operator { cluster, client, timeout: client_options.deadline, shows_progress: false };
        let files = usage::files_of(&operator, client_options, &blobs).await;
        named.iter_mut().for_each(|(blob, finding)| finding.files = files.get(blob).cloned().unwrap_or_default());
    }
}

fn show(all: &[Scrubbed<'_>], trims: bool) {
    let last = if trims { "trimmed" } else { "unwanted" };
    let mut table =
        Table::new(["bucket", "blobs", "bytes", "lost", "damaged", "unknown", last]).right(&[1, 2, 3, 4, 5, 6]);
    for Scrubbed { region, findings: found, problem } in all {
        let name = format!("{}{}", region.name, if problem.is_some() { " (in part)" } else { "" });
        let counts = [found.lost, found.damaged, found.unknown, if trims { found.trimmed } else { found.unwanted }];
        let first = [name, found.blobs.to_string(), HumanBytes(found.bytes).to_string()];
        table.row(first.into_iter().chain(counts.map(|count| count.to_string())).collect());
    }
    say_all(&table.render());
    let named = all.iter().flat_map(|one| one.findings.named.iter().map(move |finding| (one.region, finding)));
    for (region, Finding { blob, kind, files }) in named.take(SHOWN_MAX) {
        say!(
            "{}: {kind} blob {blob}{}",
            region.name,
            files.first().map_or_else(String::new, |file| format!(" of {file}"))
        );
    }
    let any = |count: fn(&Findings) -> u64| all.iter().any(|one| count(&one.findings) > 0);
    if any(|found| found.lost + found.damaged) {
        say!("lost and damaged blobs are copied again from other buckets: see `globalfs data status --wait`");
    }
    if any(|found| found.unknown) {
        say!("no file refers to unknown blobs: `globalfs fsck --online --repair --yes` deletes those written here");
    }
    match any(|found| found.unwanted - found.trimmed) {
        true if trims => say!("some copies stay, because no region that is meant to have them does"),
        true => say!("no policy asks for unwanted copies: `globalfs data trim` deletes them"),
        false => {}
    }
}
