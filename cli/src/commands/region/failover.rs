//! `globalfs region failover`: the cluster goes on without a region.
//!
//! The region may only be cut off, so the order matters: the buckets are fenced before any group is forced, and the
//! topology says that the region is lost before its groups go on elsewhere. Every step can be repeated.

use std::path::PathBuf;

use clap::Args;
use cluster::config::topology::{KnownLog, Topology};
use cluster::config::{Cluster, Region};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use datastore::BlobStore;
use fs_client::connect::{self, ClientOptions, topology};
use futures::StreamExt;
use maintenance::collect::blob_ref;
use metadata::copies::{COPIES_LEVEL, StoredBlob};
use metadata::types::BlobId;
use multicast::ids::GroupId;
use partition_replica::status::ReplicaRole;
use serde_json::json;

use super::risk::{self, Standing};
use crate::commands::group::operator::Operator;
use crate::commands::group::recover;
use crate::exit::Exit;
use crate::output::{say, tell};

const COPIES_AT_ONCE: usize = 16;
/// After so many failures in a row the bucket counts as gone.
const FAILURES_MAX: usize = 64;

#[derive(Debug, Args)]
pub struct FailoverArgs {
    /// The region that is lost
    pub region: String,
    /// Do it; without this the plan is only shown
    #[arg(long)]
    yes: bool,
    /// The region whose bucket gets what can still be rescued [default: the first other one]
    #[arg(long, value_name = "REGION")]
    to: Option<String>,
    /// Where the list of lost files is kept [default: failover-REGION.json]
    #[arg(long, value_name = "FILE")]
    list: Option<PathBuf>,
    /// Print one JSON object
    #[arg(long)]
    pub json: bool,
}

pub async fn run(
    operator: &Operator<'_>,
    file: &Cluster,
    client_options: &ClientOptions,
    args: &FailoverArgs,
) -> Result<Exit> {
    let cluster = operator.cluster;
    let region = cluster.region(&args.region)?;
    let refuge = refuge(cluster, region, args.to.as_deref())?;
    if risk::standings(operator, region).await.iter().any(hears_lost_primary) {
        // The region may have failed a moment ago.
        tokio::time::sleep(std::time::Duration::from_millis(2 * recover::SILENCE_MIN_MS)).await;
    }
    let before = risk::assess(operator, client_options, region).await?;
    check(&before.standings, region)?;
    let forced: Vec<&Standing> =
        before.standings.iter().filter(|one| !one.has_quorum && !one.outside.is_empty()).collect();
    let names: Vec<&str> = forced.iter().map(|one| one.group.name.as_str()).collect();
    let plan = json!({ "schema": 1, "done": false, "forced": names, "risk": before.as_json(region) });
    if !args.yes {
        match args.json {
            true => say!("{plan}"),
            false => {
                before.show(region);
                tell!(
                    "with --yes: what the bucket of {0} still gives is copied to {1}; groups that need a failover \
                     go on from their best replica elsewhere; the mounts of {0} end; no blob is deleted until \
                     `globalfs region return {0}`",
                    region.name,
                    refuge.name
                );
            }
        }
        return Ok(Exit::Done);
    }
    let list = args.list.clone().unwrap_or_else(|| format!("failover-{}.json", region.name).into());
    let keep = |document: &serde_json::Value| {
        std::fs::write(&list, format!("{document:#}\n"))
            .or_kind_with(ErrorKind::Other, || format!("--list {}", list.display()))
    };
    keep(&plan)?;
    let store = connect::store_unchecked(cluster, client_options, None)?;
    let epoch = cluster.epoch + u64::from(region.lost.is_none());
    let unfenced = fence(cluster, &store, epoch).await?;
    // The topology is in `global`.
    for one in forced.iter().filter(|one| one.group.id == GroupId::GLOBAL) {
        force(operator, one).await?;
    }
    let mark = |next: &mut Topology, _| {
        next.epoch = next.epoch.max(epoch);
        for entry in next.regions.iter_mut().filter(|entry| entry.name == region.name) {
            let lost = entry.lost.get_or_insert_default();
            forced.iter().for_each(|one| {
                let (group, survivor) = (&one.group.name, &one.outside[0].1);
                let known = KnownLog { committed: survivor.committed_index, end: recover::log_end(survivor) };
                lost.known_until_ns.entry(group.clone()).or_insert(survivor.time_ns);
                lost.known_logs.entry(group.clone()).or_insert(known);
            });
        }
        Ok(())
    };
    let marked = file.clone().with_topology(&topology::change(operator.client, file, mark).await?);
    let region = marked.region(&region.name)?;
    for one in forced.iter().filter(|one| one.group.id != GroupId::GLOBAL) {
        force(operator, one).await?;
    }
    // A forced replica has applied the rest of its log.
    let mut after = risk::assess(operator, client_options, region).await?;
    let rescued = rescue(&store, &after.blobs, refuge, !args.json).await.0.len();
    if rescued > 0 {
        after = risk::assess(operator, client_options, region).await?;
    }
    let report = json!({
        "schema": 1, "done": true, "forced": names, "rescued_blobs": rescued, "unfenced": unfenced,
        "risk": after.as_json(region),
    });
    keep(&report)?;
    if args.json {
        say!("{report}");
    } else {
        after.show(region);
        tell!(
            "the cluster goes on without {}; {rescued} blobs were rescued, and the list is in {}",
            region.name,
            list.display()
        );
        if forced.iter().any(|one| one.behind() != Some(0)) {
            tell!(
                "keep the disks of {0}: `globalfs region return {0}` can save the files of later updates",
                region.name
            );
        }
        if !names.is_empty() {
            tell!(
                "these groups have one voter now: {}; give them more with `globalfs group add-voter`",
                names.join(", ")
            );
            tell!("mounts that have seen lost updates may hang or show files that are gone: remount them");
        }
        unfenced
            .iter()
            .for_each(|why| tell!("globalfs: if the nodes of {} still run, they may delete there: {why}", region.name));
    }
    Ok(if after.is_any() { Exit::Partly } else { Exit::Done })
}

fn refuge<'a>(cluster: &'a Cluster, lost: &Region, named: Option<&str>) -> Result<&'a Region> {
    let gone = cluster.buckets_gone_with(lost);
    let is_fit = |region: &&Region| region.number != lost.number && !gone.contains(&region.number);
    let found = match named {
        Some(name) => Some(cluster.region(name)?).filter(is_fit),
        None => cluster
            .regions
            .iter()
            .find(is_fit)
            .or_else(|| cluster.regions.iter().find(|other| other.number != lost.number)),
    };
    found.ok_or_else(|| {
        Failure::new(
            ErrorKind::InvalidInput,
            format!("name another region than {}, with a bucket of its own", lost.name),
        )
    })
}

/// True if a group that would be forced still seems to have its primary.
fn hears_lost_primary(Standing { outside, has_quorum, .. }: &Standing<'_>) -> bool {
    !has_quorum
        && outside.first().is_some_and(|(_, best)| best.primary.is_some() && best.silence_ms < recover::SILENCE_MIN_MS)
}

fn check(standings: &[Standing<'_>], region: &Region) -> Result {
    let refuse = |exit, problem: String| Err(Failure::new(exit, format!("{problem}; nothing was changed")));
    for standing @ Standing { group, outside, has_quorum, goes_on, .. } in standings {
        let name = &group.name;
        let Some((node, best)) = outside.first() else {
            if group.id == GroupId::GLOBAL {
                return refuse(
                    ErrorKind::Unavailable,
                    format!("no replica of group {name} answers outside {}", region.name),
                );
            }
            continue;
        };
        if let Some((busy, _)) = outside.iter().find(|(_, replica)| replica.role == ReplicaRole::Late) {
            return refuse(
                ErrorKind::Unavailable,
                format!("{} does not say how long its log of group {name} is: try again", busy.name),
            );
        }
        if group.id == GroupId::GLOBAL && *has_quorum && !goes_on {
            let remedy = "start them, or run `globalfs group recover` if they are lost too";
            return refuse(
                ErrorKind::Unavailable,
                format!("group {name} needs voters elsewhere that are down: {remedy}"),
            );
        }
        if best.level < COPIES_LEVEL.0 {
            return refuse(
                ErrorKind::Conflict,
                format!("a failover needs level {COPIES_LEVEL}: use `globalfs group recover`"),
            );
        }
        if hears_lost_primary(standing) {
            let remedy =
                "if it has just failed, try again; else `globalfs node drain` moves its replicas without any loss";
            return refuse(
                ErrorKind::Conflict,
                format!("{} still hears the primary of group {name}: {remedy}", node.name),
            );
        }
    }
    Ok(())
}

/// Returns the reasons for the buckets that could not be fenced.
async fn fence(cluster: &Cluster, store: &BlobStore, epoch: u64) -> Result<Vec<String>> {
    let raise = |region: &Region| store.raise_epoch(datastore::Region(region.number), epoch);
    let raised = futures::future::join_all(cluster.regions.iter().map(raise)).await;
    let unfenced: Vec<String> = raised.into_iter().filter_map(|raised| Some(raised.err()?.to_string())).collect();
    if unfenced.len() == cluster.regions.len() {
        let problem = format!("no bucket can be written from here, so nothing was changed: {}", unfenced.join("; "));
        return Err(Failure::new(ErrorKind::Unavailable, problem));
    }
    Ok(unfenced)
}

async fn force(operator: &Operator<'_>, one: &Standing<'_>) -> Result {
    let ((from, survivor), others) = (&one.outside[0], &one.outside[1..]);
    let keep: Vec<_> = others.iter().map(|(node, _)| *node).collect();
    recover::force(operator, (one.group, from), survivor, &keep).await
}

/// Copies blobs into a region's bucket. Returns those that are there now, and the first failure.
pub async fn rescue(
    store: &BlobStore,
    blobs: &[StoredBlob],
    refuge: &Region,
    shows_progress: bool,
) -> (Vec<BlobId>, Option<datastore::Error>) {
    let counter = crate::progress::on_terminal(shows_progress).count("blobs");
    counter.set_total(blobs.len() as u64);
    let copy = |blob: &StoredBlob| {
        let (id, blob) = (blob.id, blob_ref(*blob));
        async move { store.copy(&blob, datastore::Region(refuge.number), true).await.map(|()| id) }
    };
    let mut copies = futures::stream::iter(blobs).map(copy).buffer_unordered(COPIES_AT_ONCE);
    let (mut rescued, mut failures, mut first) = (Vec::new(), 0, None);
    while let Some(copied) = copies.next().await.filter(|_| failures < FAILURES_MAX) {
        counter.advance(1);
        match copied {
            Ok(blob) => {
                rescued.push(blob);
                failures = 0;
            }
            Err(error) => {
                // A blob that is missing says nothing about the others, and costs no time.
                failures += usize::from(error.class() == datastore::ErrorClass::Retry);
                first.get_or_insert(error);
            }
        }
    }
    drop(counter);
    (rescued, first)
}
