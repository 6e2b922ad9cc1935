//! Finds the backup's objects in all buckets, for a restore or a verification.
//!
//! The buckets' owner stamps are not checked, because a restored cluster does not own them yet. An object is trusted
//! only if the cluster's content keys open it.
//!
//! The operator's `cluster.toml` (`file`) may be outdated. Each bucket therefore has a *record* with its own address
//! (its *place*) and the cluster's topology, which leads to further buckets. The file may also name a *copy* of a
//! bucket, as in a rehearsal. A copy is recognised because its record has the place of the original.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cluster::config::topology::Topology;
use cluster::config::{Cluster, Place, Region, place_of};
use cluster::error::{ErrorKind, Failure, Result};
use datastore::{Bucket, BucketConfig, Keyring};
use futures::future::join_all;
use maintenance::backup::archive::{Archive, BucketRecord, bucket_failure, list, list_objects};
use maintenance::backup::names::{self, Name};
use maintenance::backup::{REST_MAX, SEGMENT_INTERVAL};
use multicast::ids::GroupId;
use tokio::time::{Instant, sleep, sleep_until};

/// A cluster that still runs writes a backup segment within this time, unless it is idle.
const QUIET_TIME: Duration = SEGMENT_INTERVAL.saturating_mul(2);

/// One bucket that could be listed.
pub(super) struct Source {
    /// The first region that uses the bucket.
    pub region: String,
    pub config: BucketConfig,
    pub archive: Archive,
    pub record: Result<Option<BucketRecord>>,
    place: Place,
    /// The backup's objects in the bucket when it was listed.
    names: BTreeSet<Name>,
}

/// The objects of one group in a region's bucket.
pub(super) struct Listing {
    pub region: Region,
    pub bucket: Bucket,
    pub names: BTreeSet<Name>,
}

/// What the buckets held at one time.
pub(super) struct Sources {
    pub keys: Keyring,
    pub listed: Vec<Source>,
    /// The buckets that cannot be listed, each with its first region and the reason.
    unreachable: BTreeMap<Place, (String, Failure)>,
    pub listed_at: Instant,
    /// The number of the latest restore that was completed. Restores count from one, and are part of the objects'
    /// names.
    pub restore: u64,
    /// The highest number that a restore has used, or that any command has claimed.
    pub last_number: u64,
}

/// The newest topology in the records of the buckets to which a file leads.
pub async fn newest_topology(file: &Cluster) -> Result<Option<Topology>> {
    let sources = Sources::find(file, cluster::config::load_keys(&file.key_file())?).await?;
    Ok(sources.newest_record().map(|record| record.topology.clone()))
}

impl Source {
    /// Where the cluster has this bucket, if the file names a copy of it.
    fn original(&self, cluster: &Cluster) -> Option<BucketConfig> {
        let region = cluster.region(&self.region).ok();
        let in_topology = region.and_then(|region| cluster.recorded_buckets.get(&region.number));
        let in_topology = in_topology.unwrap_or(&self.config);

        match &self.record {
            Ok(Some(BucketRecord { place: written_at, .. })) => {
                // Early records leave out an endpoint that comes from a credentials file.
                let (url, _) = &self.place;
                let early_form = (
                    url.clone(),
                    self.config.endpoint.clone().or_else(|| self.config.account()),
                );
                let is_copy = *written_at != self.place && *written_at != early_form;

                let (original_url, _) = written_at;
                is_copy.then(|| BucketConfig {
                    url: original_url.clone(),
                    ..in_topology.clone()
                })
            }
            // The earliest backups have no record, so only the topology can tell.
            _ => {
                let is_in_use = cluster
                    .regions
                    .iter()
                    .any(|region| place_of(&region.bucket) == self.place);
                (is_in_use && !self.names.is_empty() && place_of(in_topology) != self.place)
                    .then(|| in_topology.clone())
            }
        }
    }
}

impl Sources {
    /// Lists the buckets that the file names, and those to which their records lead.
    pub async fn find(file: &Cluster, keys: Keyring) -> Result<Sources> {
        let (listed, unreachable) = Default::default();
        let mut sources = Sources {
            keys,
            listed,
            unreachable,
            listed_at: Instant::now(),
            restore: 0,
            last_number: 0,
        };
        sources.add(sources.untried(file.regions.iter())).await;
        while let Some(record) = sources.newest_record().cloned()
            && sources.follow(file, &record.topology).await?
        {}
        Ok(sources)
    }

    /// The objects of one group, which the caller has listed, in the backup of a running cluster.
    pub fn from_listings(cluster: &Cluster, keys: Keyring, listings: Vec<Listing>) -> Sources {
        let mut listed = Vec::new();
        for Listing { region, bucket, names } in listings {
            listed.push(Source {
                place: place_of(&region.bucket),
                region: region.name,
                config: region.bucket,
                archive: Archive::new(bucket, keys.clone()),
                record: Ok(None),
                names,
            });
        }
        let restore = cluster.volume.restored.unwrap_or_default();
        Sources {
            keys,
            listed,
            unreachable: BTreeMap::new(),
            listed_at: Instant::now(),
            restore,
            last_number: restore,
        }
    }

    /// Lists the buckets of a topology that have not been tried yet. Returns false if there are none.
    pub async fn follow(&mut self, file: &Cluster, topology: &Topology) -> Result<bool> {
        let cluster = file.clone().with_topology(topology);
        let further = self.untried(cluster.regions.iter().filter(|region| region.lost.is_none()));
        let Some(unnamed) = further.first() else {
            return Ok(false);
        };
        // If the file names a copy, this may be a rehearsal, and the real cluster may still use the unnamed bucket.
        if let Some(copy) = self.listed.iter().find(|source| source.original(&cluster).is_some()) {
            let problem = format!(
                "{0} names a copy of the bucket of region {1}, but not the bucket of region {2}, which the cluster has \
                 at {3}. A restore takes its buckets away from any cluster that still uses them. Give the file a \
                 [[region]] named {2:?} with a copy of that bucket or, if the cluster is lost, with the bucket itself",
                file.file.display(),
                copy.region,
                unnamed.name,
                unnamed.bucket.url
            );
            return Err(Failure::new(ErrorKind::Config, problem));
        }
        self.add(further).await;
        Ok(true)
    }

    /// One region for each bucket that has not been tried yet.
    fn untried<'r>(&self, regions: impl Iterator<Item = &'r Region>) -> Vec<&'r Region> {
        let known = self
            .listed
            .iter()
            .map(|source| &source.place)
            .chain(self.unreachable.keys());
        let mut places: BTreeSet<Place> = known.cloned().collect();
        let chosen = regions.filter(|region| region.bucket.url != BucketConfig::UNCHOSEN);
        chosen
            .filter(|region| places.insert(place_of(&region.bucket)))
            .collect()
    }

    /// Lists the buckets of these regions, and files each as listed or as unreachable.
    async fn add(&mut self, regions: Vec<&Region>) {
        let read = async |region: &Region| {
            let (bucket, listing) = list(&region.bucket).await?;
            let claimed = bucket.last_claim().await.map_err(bucket_failure)?;
            let archive = Archive::new(bucket, self.keys.clone());
            let has_record = listing.iter().any(|name| name == names::BUCKET_RECORD);
            let record = if has_record { archive.record().await } else { Ok(None) };
            Ok((archive, listing, record, claimed))
        };
        let found: Vec<Result<_>> = join_all(regions.iter().copied().map(read)).await;
        for (region, found) in regions.into_iter().zip(found) {
            let (place, config, region) = (place_of(&region.bucket), region.bucket.clone(), region.name.clone());
            match found {
                Ok((archive, listing, record, claimed)) => {
                    self.last_number = self.last_number.max(claimed);
                    let names = listing.iter().filter_map(|name| self.note(name)).collect();
                    self.listed.push(Source {
                        region,
                        config,
                        archive,
                        record,
                        place,
                        names,
                    });
                }
                Err(failure) => _ = self.unreachable.insert(place, (region, failure)),
            }
        }
        self.listed_at = Instant::now();
    }

    /// Parses an object's name, and raises `restore` and `last_number` to what the name proves.
    fn note(&mut self, name: &str) -> Option<Name> {
        let (object, completed) = (Name::parse(name), names::restore_number(name).unwrap_or_default());
        // Only running nodes write segments. `backup off` may have deleted the object that completed their restore.
        let running = object
            .filter(|name| name.entries().is_some())
            .map_or(0, |name| name.lineage.restore);
        self.restore = self.restore.max(completed).max(running);
        self.last_number = self
            .last_number
            .max(completed)
            .max(object.map_or(0, |name| name.lineage.restore));
        object
    }

    pub fn newest_record(&self) -> Option<&BucketRecord> {
        let records = self
            .listed
            .iter()
            .filter_map(|source| source.record.as_ref().ok()?.as_ref());
        records.max_by_key(|record| record.rank())
    }

    /// A region's bucket, if it could be listed.
    pub fn of(&self, region: &Region) -> Option<&Source> {
        let place = place_of(&region.bucket);
        self.listed.iter().find(|source| source.place == place)
    }

    /// Why a region's bucket could not be listed, if that was tried.
    pub fn failure_of(&self, region: &Region) -> Option<&Failure> {
        self.unreachable
            .get(&place_of(&region.bucket))
            .map(|(_, failure)| failure)
    }

    /// The objects of a group since the latest restore, each with the number of its source.
    fn objects(&self, group: GroupId) -> impl Iterator<Item = (Name, usize)> {
        let all = self
            .listed
            .iter()
            .enumerate()
            .flat_map(|(at, source)| source.names.iter().map(move |name| (*name, at)));
        all.filter(move |(name, _)| name.group == group && name.lineage.restore == self.restore)
    }

    /// The objects of the group's latest log that has a checkpoint.
    pub fn of_group(&self, group: GroupId) -> Vec<(Name, usize)> {
        let lineage = self
            .objects(group)
            .filter_map(|(name, _)| name.checkpoint().map(|_| name.lineage))
            .max();
        self.objects(group)
            .filter(|(name, _)| Some(name.lineage) == lineage)
            .collect()
    }

    /// The last entry of a group in any object of the cluster's latest log, whether that can be restored or not.
    pub fn end_of(&self, group: GroupId) -> Option<(names::Lineage, u64)> {
        self.objects(group)
            .filter_map(|(name, _)| Some((name.lineage, name.entries()?.1)))
            .max()
    }

    /// Whether every bucket that holds a backup is a copy of the bucket to which the backup was written.
    pub fn are_all_copies(&self, cluster: &Cluster) -> bool {
        self.listed
            .iter()
            .filter(|source| !source.names.is_empty())
            .all(|source| source.original(cluster).is_some())
    }

    /// Whether a cluster still writes to these buckets. `pause` is how long that cluster may rest while it is idle.
    ///
    /// The file may name a copy of the bucket that has the backup, and the real bucket of another region. The live
    /// cluster then writes its backup to neither, but a restore would take that real bucket away from it. So the
    /// original of the copy is watched too.
    pub async fn are_written(&self, cluster: &Cluster, pause: Duration) -> bool {
        let is_genuine = |source: &Source| matches!(source.record, Ok(Some(_))) && source.original(cluster).is_none();

        // The originals of copies are watched only if some listed bucket is itself an original.
        let originals = self.listed.iter().filter(|_| self.listed.iter().any(is_genuine));
        let grows = async |config: &BucketConfig, before: &BTreeSet<Name>| {
            list_objects(config).await.is_ok_and(|now| !now.is_subset(before))
        };
        let of_original = async |config: BucketConfig| {
            let Ok(before) = list_objects(&config).await else {
                return false;
            };
            sleep(QUIET_TIME + if config.is_folder() { Duration::ZERO } else { REST_MAX }).await;
            grows(&config, &before).await
        };
        let of_listed = async |source: &Source| {
            sleep_until(self.listed_at + QUIET_TIME + pause).await;
            grows(&source.config, &source.names).await
        };
        let (here, there) = futures::join!(
            join_all(self.listed.iter().map(of_listed)),
            join_all(originals.filter_map(|source| source.original(cluster)).map(of_original))
        );
        here.contains(&true) || there.contains(&true)
    }

    /// Explains why the global group has no backup here.
    pub fn absence(&self, cluster: &Cluster) -> Failure {
        let file = cluster.file.display();
        match self.unreachable.values().next() {
            Some((region, failure)) => {
                let problem = format!(
                    "no backup was found, and the bucket of {region} failed: {}. If the region has another bucket by \
                     now, name that one in {file} or, for `setup --restore`, with --region, --bucket and --keys",
                    failure.message()
                );
                Failure::new(failure.kind, problem)
            }
            None => {
                let problem = format!(
                    "no bucket of {file} has a checkpoint of the global group: check the buckets' `url`, and that the \
                     backup was on"
                );
                Failure::new(ErrorKind::Config, problem)
            }
        }
    }
}
