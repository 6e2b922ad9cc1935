//! Changes a region's settings, or its bucket.
//!
//! A change of bucket first copies the blobs that only the old one has, so that every file stays readable, and those of
//! files under `--sync`, which must outlive a loss at every moment. It then has every group refuse further blobs in the old
//! bucket, and copies those that came meanwhile. A scrub requests all other copies again.
//!
//! The settings are in the *topology*, the cluster's own list of regions and nodes. `file` is this machine's
//! `cluster.toml`, whose keys can override them. A *scrub* compares a bucket with the metadata, and *replicators* make
//! the copies that it requests. Regions can share a bucket: its *host* is the region that had it first, and the others
//! have *borrowed* it.

use std::collections::BTreeSet;
use std::time::Duration;

use cluster::config::topology::{RegionEntry, Topology, portable};
use cluster::config::{Access, Cluster, Follow, Region, located, place_of};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::text::plain;
use datastore::{BlobStore, Bucket, BucketConfig};
use fs_client::Client;
use fs_client::connect::{self, ClientOptions, topology};
use maintenance::scrub::{Findings, Scrub};
use maintenance::{old_replicas, refill};
use maintenance_core::promise::Facts;
use metadata::wire::registry::CommandKind;
use metadata::wire::types::BlobId;
use multicast::levels::BUCKET_GENERATION_LEVEL;

use super::rescue::rescue;
use super::{GRACE, base, chosen_bucket, fate_of, risk, shown};
use crate::claim::{Claim, Claimant};
use crate::operator::Operator;
use crate::usage::{self, Location};
use crate::{backup, config_file, data, revocation};

/// Nodes poll the topology every second, and refuse or accept a region's writes by what they last saw.
const POLL_WAIT: Duration = Duration::from_secs(2);

/// Makes a region a read-only mirror, or lets it write.
pub async fn access(client: &Client, file: &Cluster, region: &Region, access: Access) -> Result {
    let is_overridden = |own: &Region| own.access.is_some_and(|own| own != access);
    let set = |entry: &mut RegionEntry| entry.access = access;
    change(client, file, region, ("access", is_overridden), set).await?;

    tokio::time::sleep(POLL_WAIT).await;
    Ok(())
}

/// Sets the groups of which a region is to have replicas.
pub async fn follow(operator: &Operator<'_>, file: &Cluster, region: &Region, follow: Follow) -> Result {
    let is_overridden = |own: &Region| own.follow.is_some_and(|own| own != follow);
    let set = |entry: &mut RegionEntry| entry.set_following(follow);
    if follow != Follow::All {
        warn_of_waiting_writers(operator, region).await?;
    }
    change(operator.client, file, region, ("follow", is_overridden), set).await?;

    let cluster = operator.cluster;
    let is_all_planned = cluster.groups.iter().all(|group| cluster.is_planned(&group.name));
    if follow != Follow::Nothing && !is_all_planned {
        operator
            .progress
            .warn("`globalfs place apply` adds the missing learners of the groups whose members you have chosen");
    }
    Ok(())
}

/// Warns if a tree's data policy has `sync` and names this region, so that `close` and `fsync` there wait for it.
async fn warn_of_waiting_writers(operator: &Operator<'_>, region: &Region) -> Result {
    let registry = operator.client.registry().await.map_err(connect::client_failure)?;
    let mut synced = registry.intents().filter(|intent| intent.policy.sync > 0);
    let Some(intent) = synced.find(|intent| intent.policy.regions.contains(&region.number)) else {
        return Ok(());
    };

    operator.progress.warn(format!(
        "writers in {} wait for region {name}, and can fail once it lacks a replica of a group that they use; \
         `globalfs region set {name} --follow true` prevents that",
        plain(&intent.path),
        name = region.name
    ));
    Ok(())
}

/// Names a region's cloud. An empty name stands for none.
pub async fn cloud(client: &Client, file: &Cluster, region: &Region, name: &str) -> Result {
    let cloud = Some(name.to_owned()).filter(|name| !name.is_empty());
    cloud
        .as_deref()
        .map(net::pki::check_name)
        .transpose()
        .or_kind(ErrorKind::InvalidInput)?;

    let is_overridden = |own: &Region| own.cloud.is_some() && own.cloud != cloud;
    let set = |entry: &mut RegionEntry| entry.cloud.clone_from(&cloud);
    change(client, file, region, ("cloud", is_overridden), set).await
}

/// Changes a region in the topology, unless a key of the file would undo that. `is_overridden` tells from the file's
/// entry whether it would, and `key` names that key in the error.
async fn change(
    client: &Client,
    file: &Cluster,
    Region { name, .. }: &Region,
    (key, is_overridden): (&str, impl Fn(&Region) -> bool),
    set: impl Fn(&mut RegionEntry),
) -> Result {
    if file.region(name).is_ok_and(is_overridden) {
        let problem = format!(
            "{} sets `{key}` of {name}: change it there, and run `globalfs place apply`",
            file.file.display()
        );
        return Err(Failure::new(ErrorKind::Config, problem));
    }

    let set = |next: &mut Topology, _| {
        for entry in next.regions.iter_mut().filter(|entry| entry.name == *name) {
            set(entry);
        }
        Ok(())
    };
    topology::change(client, file, set).await.map(drop)
}

/// The bucket that a region is to get.
pub struct NewBucket<'a> {
    /// A URL, or a table as in `cluster.toml`.
    pub bucket: Option<&'a str>,
    /// Or the region whose bucket it is to share.
    pub bucket_of: Option<&'a str>,
    /// Switch even if some files cannot be copied.
    pub is_forced: bool,
}

/// The result of a change of bucket.
pub struct Switched {
    /// The region, and those that have moved with it.
    pub regions: Vec<String>,
    /// Their bucket.
    pub bucket: BucketConfig,
    /// The number of blobs that were copied there.
    pub copied: usize,
    /// The number of blobs that replicators will copy there.
    pub requested: u64,
    /// Whether the old bucket may be deleted, in words. `None` if the bucket is the same.
    pub fate: Option<String>,
    /// None of the earlier buckets could be told of the change, so no file from before it leads a restore to the new one.
    pub is_untraceable: bool,
}

/// Gives a region another bucket. Outputs the paths of files that cannot be copied.
pub async fn bucket(
    operator: &Operator<'_>,
    file: &Cluster,
    client_options: &ClientOptions,
    region: &Region,
    new: &NewBucket<'_>,
) -> Result<Switched> {
    let (cluster, client, name) = (operator.cluster, operator.client, &region.name);
    if !region.is_in_use() {
        return Err(Failure::new(
            ErrorKind::Conflict,
            format!("region {name} is given up or being removed"),
        ));
    }
    check_fence(operator).await?;
    let moving = moving_with(cluster, region);
    if !new.is_forced {
        check_no_old_replica(operator, &moving).await?;
    }
    let bucket = chosen_bucket(cluster, new.bucket, new.bucket_of)?;
    let is_moving = |other: &str| moving.iter().any(|region| region.name == other);
    let is_borrowed = match place_of(&bucket) == place_of(&region.bucket) {
        true => region.history.is_borrowed,
        false => cluster
            .regions
            .iter()
            .any(|other| place_of(&other.bucket) == place_of(&bucket)),
    };
    if is_borrowed && new.bucket.is_some() && !region.history.is_borrowed {
        let problem = format!(
            "{} is another region's bucket: to share it, use --bucket-of",
            shown(&bucket)
        );
        return Err(Failure::new(ErrorKind::Conflict, problem));
    }
    let mut planned = cluster.clone();
    for other in planned.regions.iter_mut().filter(|other| is_moving(&other.name)) {
        other.bucket = bucket.clone();
        planned.recorded_buckets.insert(other.number, bucket.clone());
    }
    let host = cluster
        .regions
        .iter()
        .find(|other| place_of(&other.bucket) == place_of(&bucket))
        .map(|other| cluster.host_of_bucket(other).number);
    // Predict where the regions' bucket will be hosted, so that the operator can confirm the loss of any promised
    // protection.
    let share = |facts: &mut Facts| {
        moving.iter().for_each(|moved| {
            _ = facts
                .regions
                .entry(moved.number)
                .and_modify(|known| known.bucket_host = host.unwrap_or(region.number))
        })
    };
    operator
        .progress
        .confirm(operator.assess().await.breaches(share))
        .await?;

    // This also stamps a new bucket with the region as its owner.
    connect::open_bucket(&planned, planned.region(name)?).await?;
    let store = with_old_buckets(&planned, client_options, region)?;
    let mut copied = BTreeSet::new();
    let left = copy_needed_blobs(operator, client_options, &store, region, &mut copied).await?;
    if let Some(problem) = left.filter(|_| !new.is_forced) {
        return Err(Failure::new(
            ErrorKind::Conflict,
            format!("{problem}; nothing was changed; pass --force to give up these files"),
        ));
    }
    let claimant = Claimant::begin(operator, &[]).await;
    let mut claim = Claim::of_command(format!("region set {name} --bucket"));
    claim.winners.clone_from(&claimant.answering);
    claimant.claim(&claim).await?;

    let stored = portable(base(file), &bucket);
    let switch = |next: &mut Topology, _| {
        let generation = next.bucket_generation().saturating_add(1);
        for entry in next
            .regions
            .iter_mut()
            .filter(|entry| is_moving(&entry.name) && entry.bucket != stored)
        {
            entry
                .history
                .replaced
                .push(std::mem::replace(&mut entry.bucket, stored.clone()));
            entry.history.is_borrowed = is_borrowed || entry.name != *name;
            entry.history.generation = generation;
        }
        Ok(())
    };
    let mut untold = Vec::new();
    let finish = async {
        let switched = file.clone().with_topology(&topology::fetch(client).await?);
        let uninformed = revocation::uninformed_nodes(client, &switched).await;
        for group in &switched.groups {
            data::fence_old_buckets(client, &switched, group).await?;
        }
        let left = copy_needed_blobs(operator, client_options, &store, region, &mut copied).await?;
        let requested = request_copies(
            &Operator {
                cluster: &planned,
                ..*operator
            },
            client_options,
            &moving,
        )
        .await?;
        untold = backup::follow_move(client, file, &bucket, operator.progress).await?;
        if let Err(failure) = name_in_file(file, &moving, &bucket) {
            let (file, why) = (file.file.display(), failure.message());
            operator
                .progress
                .warn(format!("name the new bucket in {file}, which a restore needs: {why}"));
        }
        if !uninformed.is_empty() {
            let problem = format!(
                "the change has not reached {}, and a failover or recovery there would need the old bucket: keep that, and \
                 start or remove those nodes",
                uninformed.join(", ")
            );
            return Err(Failure::new(ErrorKind::Incomplete, problem));
        }
        left.map_or(Ok(requested), |problem| {
            Err(Failure::new(ErrorKind::Incomplete, problem))
        })
    };
    let switching = async {
        topology::change(client, file, switch).await?;
        operator.progress.step(format!(
            "waiting {} s for nodes and mounts to switch to the new bucket",
            GRACE.as_secs()
        ));
        // This only spares running mounts the refusals of the fence, and a second upload.
        tokio::time::sleep(GRACE).await;
        finish.await.map_err(|failure| {
            let problem = failure.message();
            Failure::new(
                ErrorKind::Incomplete,
                format!("{name} has its new bucket, but {problem}; repeat the command to retry"),
            )
        })
    };
    let choice = new
        .bucket_of
        .map_or(["--bucket", new.bucket.unwrap_or_default()], |other| {
            ["--bucket-of", other]
        });
    let command = operator
        .unfinished(
            CommandKind::Bucket,
            &format!("bucket {}", region.number),
            &["region", "set", name],
        )
        .await;
    let command = command.option(true, &choice).option(new.is_forced, &["--force"]);
    // What mounts write until they switch is only in the old bucket, so the record of this command says that data lack
    // protection until it has finished.
    command.record.borrow_mut().is_protecting = true;
    let requested = command.run(switching).await?;

    let fate = (place_of(&bucket) != place_of(&region.bucket)).then(|| fate_of(&region.bucket, &planned, &[]).0);
    let regions = moving.iter().map(|region| region.name.clone()).collect();
    let untold_places = BTreeSet::from_iter(untold.iter().map(place_of));
    let mut earlier = cluster.regions.iter().filter(|region| region.is_in_use());
    let is_untraceable = earlier.all(|region| untold_places.contains(&place_of(&region.bucket)));
    Ok(Switched {
        regions,
        bucket,
        copied: copied.len(),
        requested,
        fate,
        is_untraceable,
    })
}

/// Fails unless all groups can tell a further bucket from the earlier ones.
async fn check_fence(Operator { cluster, client, .. }: &Operator<'_>) -> Result {
    if cluster.bucket_generation() >= BlobId::BUCKET_GENERATION_MAX {
        let problem = format!(
            "nothing was changed, because the cluster has had {} changes of bucket, which is the limit",
            BlobId::BUCKET_GENERATION_MAX
        );
        return Err(Failure::new(ErrorKind::Conflict, problem));
    }
    for group in &cluster.groups {
        if client.level(group.id).await.map_err(connect::client_failure)? < BUCKET_GENERATION_LEVEL {
            let problem = "nothing was changed, because programs of the previous release could go on writing to the old \
                           bucket: run `globalfs upgrade finish` first";
            return Err(Failure::new(ErrorKind::Conflict, problem));
        }
    }
    Ok(())
}

/// The blobs of files that only an old replica has would stay in the old bucket, which the operator may then delete.
async fn check_no_old_replica(Operator { cluster, client, .. }: &Operator<'_>, moving: &[&Region]) -> Result {
    let mut nodes = Vec::from_iter(&cluster.nodes);
    nodes.retain(|node| moving.iter().any(|region| region.name == node.region));
    let Some(holder) = old_replicas::holder(client, cluster, &nodes).await else {
        return Ok(());
    };
    let problem = format!("nothing was changed, because the old bucket may still be needed. {holder}");
    Err(Failure::new(ErrorKind::Conflict, problem))
}

/// Writes the new bucket into the file. Once the old bucket is deleted, only the file can lead a restore to the new
/// one.
fn name_in_file(file: &Cluster, regions: &[&Region], bucket: &BucketConfig) -> Result {
    let is_outdated = |own: &Region| own.bucket.url != BucketConfig::UNCHOSEN && own.bucket != *bucket;
    let outdated: Vec<_> = regions
        .iter()
        .filter(|region| file.region(&region.name).is_ok_and(is_outdated))
        .collect();
    if outdated.is_empty() {
        return Ok(());
    }
    let _lock = config_file::lock(&file.file)?;
    let text = config_file::edited(file, |document| {
        outdated
            .iter()
            .for_each(|region| config_file::set_bucket(document, file, &region.name, bucket));
    });
    config_file::replace(&file.file, &text?)
}

/// The region, and those that use its bucket.
fn moving_with<'a>(cluster: &'a Cluster, region: &Region) -> Vec<&'a Region> {
    let moves =
        |other: &&Region| other.number == region.number || cluster.host_of_bucket(other).number == region.number;
    cluster.regions.iter().filter(moves).collect()
}

/// A store of the `planned` buckets that also reads from the region's earlier ones, under numbers that no region has.
fn with_old_buckets(planned: &Cluster, client_options: &ClientOptions, region: &Region) -> Result<BlobStore> {
    let client_options = ClientOptions {
        region: region.name.clone(),
        ..client_options.clone()
    };
    let store = connect::store_unchecked(planned, &client_options, None)?;
    let earlier = region
        .history
        .replaced
        .iter()
        .filter_map(|old| located(base(planned), old.clone()).ok());
    for (number, old) in old_bucket_numbers().zip(earlier.chain([region.bucket.clone()])) {
        // A bucket that is gone or mistyped matters only if a blob is missing, and that is reported.
        if let Ok(bucket) = Bucket::configure(&BucketConfig { create: false, ..old }) {
            store.add(number, bucket);
        }
    }
    Ok(store)
}

/// The numbers under which [`with_old_buckets`] has a region's buckets, from its first one on.
fn old_bucket_numbers() -> impl Iterator<Item = datastore::Region> {
    (0..=u16::MAX).rev().map(datastore::Region)
}

/// Copies into the new bucket the blobs that no other region has, and those of synced files, unless they are in `copied`.
/// If some fail, outputs their files and returns the reason.
async fn copy_needed_blobs(
    operator: &Operator<'_>,
    client_options: &ClientOptions,
    store: &BlobStore,
    region: &Region,
    copied: &mut BTreeSet<BlobId>,
) -> Result<Option<String>> {
    let earlier = Vec::from_iter(
        old_bucket_numbers()
            .take(region.history.replaced.len())
            .map(|number| (store, number)),
    );
    let mut risk = risk::assess_departure(operator, client_options, region, &earlier).await?;
    if let Some(silent) = risk
        .standings
        .iter()
        .find(|one| risk::newest_primary(&one.outside, &one.inside).is_none())
    {
        let problem = format!(
            "no primary of group {} answers, so its latest files are unknown",
            silent.group.name
        );
        return Err(Failure::new(ErrorKind::Unavailable, problem));
    }
    for problem in &risk.problems {
        operator.progress.warn(problem);
    }

    risk.blobs.append(&mut risk.synced_blobs);
    risk.blobs.sort();
    risk.blobs.dedup();
    risk.blobs.retain(|blob| !copied.contains(&blob.id));
    let (done, failure) = rescue(store, &risk.blobs, region, operator.progress).await;
    copied.extend(done);
    let Some(failure) = failure else { return Ok(None) };
    let left = risk
        .blobs
        .iter()
        .map(|blob| blob.id)
        .filter(|blob| !copied.contains(blob))
        .collect();
    let files = usage::scan(operator, client_options, Location::Blobs(&left)).await?;
    files.output_paths(operator.progress);
    Ok(Some(format!(
        "the contents of {} files cannot be copied to the new bucket: {failure}",
        files.count
    )))
}

/// Scrubs the regions' new bucket, and returns the number of copies that it lacks.
async fn request_copies(operator: &Operator<'_>, client_options: &ClientOptions, regions: &[&Region]) -> Result<u64> {
    let Operator {
        cluster,
        client,
        progress,
        ..
    } = *operator;
    let (store, mut requested) = (&connect::store_unchecked(cluster, client_options, None)?, 0);
    for region in regions {
        let (region, counter) = (cluster.region(&region.name)?, progress.count("done"));
        let scrub = Scrub {
            cluster,
            client,
            client_options,
            store,
            region,
            reads_content: false,
            trimmer: None,
            counter,
        };
        let mut findings = Findings::default();
        refill::scrub_and_record(client, cluster, region, scrub.run(&mut findings, |_| ())).await?;
        requested += findings.lost + findings.damaged;
    }
    Ok(requested)
}
