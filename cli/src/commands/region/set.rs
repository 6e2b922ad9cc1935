//! `globalfs region set`: changes what a region's mounts may do, or the region's bucket.
//!
//! A change of bucket first copies the blobs that only the old one has, so that every file stays readable. Once running
//! processes have switched, it copies what they wrote meanwhile. A scrub then requests all other copies again.

use std::collections::BTreeSet;

use clap::{ArgGroup, Args};
use cluster::config::topology::{Topology, portable};
use cluster::config::{Access, Cluster, Region, located, place_of};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::text::plain;
use datastore::{BlobStore, Bucket, BucketConfig};
use fs_client::connect::{self, ClientOptions, topology};
use maintenance::scrub::{Findings, Scrub};
use metadata::types::BlobId;
use multicast::Level;
use multicast::ids::GroupId;
use serde_json::json;

use super::{GRACE, base, check_access, chosen_bucket, failover, fate_of, risk, shown};
use crate::commands::group::operator::Operator;
use crate::commands::usage::{self, Location};
use crate::exit::Exit;
use crate::output::{say, tell};

/// Older nodes would go on using the old bucket.
const REPLACEMENT_LEVEL: Level = Level(5);

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("change").required(true).args(["access", "bucket", "bucket_of"])))]
pub struct SetArgs {
    /// The region
    region: String,
    /// What its mounts may do
    #[arg(long, value_parser = super::access_parser())]
    access: Option<Access>,
    /// Its new bucket, as for `region add`
    #[arg(long, value_name = "URL|TABLE")]
    bucket: Option<String>,
    /// Use this other region's bucket
    #[arg(long, value_name = "REGION")]
    bucket_of: Option<String>,
    /// Change the bucket even if some files cannot be copied there, and so cannot be read
    #[arg(long, conflicts_with = "access")]
    force: bool,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
}

pub async fn run(
    operator: &Operator<'_>,
    file: &Cluster,
    client_options: &ClientOptions,
    args: &SetArgs,
) -> Result<Exit> {
    let region = operator.cluster.region(&args.region)?;
    match args.access {
        Some(access) => set_access(operator.client, file, region, access, args.json).await,
        None => set_bucket(operator, file, client_options, region, args).await,
    }
}

async fn set_access(
    client: &fs_client::Client,
    file: &Cluster,
    region: &Region,
    access: Access,
    json: bool,
) -> Result<Exit> {
    let name = &region.name;
    if file.region(name).is_ok_and(|own| own.access.is_some_and(|own| own != access)) {
        let problem =
            format!("{} sets `access` of {name}: change it there, and run `globalfs place apply`", file.file.display());
        return Err(Failure::new(ErrorKind::Config, problem));
    }
    let set = |next: &mut Topology, level| {
        next.regions.iter_mut().filter(|known| known.name == *name).for_each(|known| known.access = access);
        check_access(access, level)
    };
    topology::change(client, file, set).await?;
    match (json, access) {
        (true, _) => say!("{}", json!({ "schema": 1, "region": name, "access": access })),
        (false, Access::Read) => {
            say!("{name} is a read-only mirror; mount it anew, so that its mounts need no sessions")
        }
        (false, Access::Write) => say!("{name} may write; mounts that began read-only must be mounted anew"),
    }
    Ok(Exit::Done)
}

async fn set_bucket(
    operator: &Operator<'_>,
    file: &Cluster,
    client_options: &ClientOptions,
    region: &Region,
    args: &SetArgs,
) -> Result<Exit> {
    let (cluster, client, name) = (operator.cluster, operator.client, &region.name);
    if client.level(GroupId::GLOBAL).await.map_err(connect::client_failure)? < REPLACEMENT_LEVEL {
        let problem =
            format!("a change of bucket needs level {REPLACEMENT_LEVEL}: run `globalfs upgrade finish` first");
        return Err(Failure::new(ErrorKind::Conflict, problem));
    }
    if !region.is_in_use() {
        return Err(Failure::new(ErrorKind::Conflict, format!("region {name} is given up or being removed")));
    }
    let bucket = chosen_bucket(cluster, args.bucket.as_deref(), args.bucket_of.as_deref())?;
    let moving = moving_with(cluster, region);
    let is_moving = |other: &str| moving.iter().any(|region| region.name == other);
    let is_borrowed = match place_of(&bucket) == place_of(&region.bucket) {
        true => region.history.is_borrowed,
        false => cluster.regions.iter().any(|other| place_of(&other.bucket) == place_of(&bucket)),
    };
    if is_borrowed && args.bucket.is_some() && !region.history.is_borrowed {
        let problem = format!("{} is another region's bucket: to share it, use --bucket-of", shown(&bucket));
        return Err(Failure::new(ErrorKind::Conflict, problem));
    }
    let mut planned = cluster.clone();
    for other in planned.regions.iter_mut().filter(|other| is_moving(&other.name)) {
        other.bucket = bucket.clone();
        planned.recorded_buckets.insert(other.number, bucket.clone());
    }
    // This also stamps a new bucket.
    connect::open_bucket(&planned, planned.region(name)?).await?;
    let store = with_old_buckets(&planned, client_options, region)?;
    let mut copied = BTreeSet::new();
    let left = copy_sole_blobs(operator, client_options, (&store, region), &mut copied).await?;
    if let Some(problem) = left.filter(|_| !args.force) {
        return Err(Failure::new(
            ErrorKind::Conflict,
            format!("{problem}; nothing was changed, and --force gives them up"),
        ));
    }
    let stored = portable(base(file), &bucket);
    let switch = |next: &mut Topology, _| {
        for entry in next.regions.iter_mut().filter(|entry| is_moving(&entry.name) && entry.bucket != stored) {
            entry.history.replaced.push(std::mem::replace(&mut entry.bucket, stored.clone()));
            entry.history.is_borrowed = is_borrowed || entry.name != *name;
        }
        Ok(())
    };
    topology::change(client, file, switch).await?;
    if operator.shows_progress {
        tell!("nodes and mounts are given {} s to switch to the new bucket", GRACE.as_secs());
    }
    tokio::time::sleep(GRACE).await;
    let finish = async {
        let left = copy_sole_blobs(operator, client_options, (&store, region), &mut copied).await?;
        let requested = request_copies(&Operator { cluster: &planned, ..*operator }, client_options, &moving).await?;
        left.map_or(Ok(requested), |problem| Err(Failure::new(ErrorKind::Incomplete, problem)))
    };
    let requested = finish.await.map_err(|failure| {
        let problem = failure.message();
        Failure::new(
            ErrorKind::Incomplete,
            format!("{name} has its new bucket, but {problem}; the same command tries again"),
        )
    })?;
    let names: Vec<&str> = moving.iter().map(|region| region.name.as_str()).collect();
    if args.json {
        say!(
            "{}",
            json!({
                "schema": 1, "region": name, "regions": names, "bucket": bucket, "copied_blobs": copied.len(),
                "requested_blobs": requested,
            })
        );
        return Ok(Exit::Done);
    }
    say!("the bucket of {} is {}; {} blobs were copied there", names.join(", "), shown(&bucket), copied.len());
    if requested > 0 {
        say!("replicators copy {requested} more: `globalfs data status --wait` returns when that is done");
    }
    if place_of(&bucket) != place_of(&region.bucket) {
        say!("{}", fate_of(&region.bucket, &planned, &[]).0);
        say!("mounts that are cut off or of an older release still write to the old one: remount, then repeat this");
    }
    Ok(Exit::Done)
}

/// The region, and those that use its bucket.
fn moving_with<'a>(cluster: &'a Cluster, region: &Region) -> Vec<&'a Region> {
    let moves =
        |other: &&Region| other.number == region.number || cluster.host_of_bucket(other).number == region.number;
    cluster.regions.iter().filter(moves).collect()
}

/// A store of the `planned` buckets that also reads from the region's earlier ones, under numbers that no region has.
fn with_old_buckets(planned: &Cluster, client_options: &ClientOptions, region: &Region) -> Result<BlobStore> {
    let client_options = ClientOptions { region: region.name.clone(), ..client_options.clone() };
    let store = connect::store_unchecked(planned, &client_options, None)?;
    let earlier = region.history.replaced.iter().filter_map(|old| located(base(planned), old.clone()).ok());
    for (number, old) in (0..=u16::MAX).rev().zip(earlier.chain([region.bucket.clone()])) {
        // A bucket that is gone or mistyped matters only if a blob is missing, and that is reported.
        if let Ok(bucket) = Bucket::configure(&BucketConfig { create: false, ..old }) {
            store.add(datastore::Region(number), bucket);
        }
    }
    Ok(store)
}

/// Copies the blobs that no other region has into the new bucket, unless they are in `copied`. If some fail, prints
/// their files and returns the reason.
async fn copy_sole_blobs(
    operator: &Operator<'_>,
    client_options: &ClientOptions,
    (store, region): (&BlobStore, &Region),
    copied: &mut BTreeSet<BlobId>,
) -> Result<Option<String>> {
    let mut risk = risk::assess_departure(operator, client_options, region).await?;
    if let Some(silent) = risk.standings.iter().find(|one| one.outside.is_empty() && one.inside.is_empty()) {
        let problem = format!("no replica of group {} answers, so its files are unknown", silent.group.name);
        return Err(Failure::new(ErrorKind::Unavailable, problem));
    }
    risk.blobs.retain(|blob| !copied.contains(&blob.id));
    let (done, failure) = failover::rescue(store, &risk.blobs, region, operator.shows_progress).await;
    copied.extend(done);
    let Some(failure) = failure else { return Ok(None) };
    let left = risk.blobs.iter().map(|blob| blob.id).filter(|blob| !copied.contains(blob)).collect();
    let files = usage::scan(operator, client_options, Location::Blobs(&left)).await?;
    files.paths.iter().for_each(|path| say!("{}", plain(path)));
    Ok(Some(format!("the contents of {} files cannot be copied to the new bucket: {failure}", files.count)))
}

/// Scrubs the regions' new bucket, and returns the number of copies that it lacks.
async fn request_copies(operator: &Operator<'_>, client_options: &ClientOptions, regions: &[&Region]) -> Result<u64> {
    let Operator { cluster, client, shows_progress, .. } = *operator;
    let (store, mut requested) = (&connect::store_unchecked(cluster, client_options, None)?, 0);
    for region in regions {
        let (region, counter) =
            (cluster.region(&region.name)?, crate::progress::on_terminal(shows_progress).count("done"));
        let scrub =
            Scrub { cluster, client, client_options, store, region, reads_content: false, trims: false, counter };
        let mut findings = Findings::default();
        let done = scrub.run(&mut findings, |_| ()).await;
        drop(scrub);
        done?;
        requested += findings.lost + findings.damaged;
    }
    Ok(requested)
}
