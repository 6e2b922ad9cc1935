//! The backup's objects in all buckets. A restored cluster is not the buckets' owner yet, so only the key vouches for them.

use std::collections::{BTreeMap, BTreeSet};

use cluster::config::{Cluster, place_of};
use cluster::error::{ErrorKind, Failure};
use datastore::{Bucket, BucketConfig, Keyring};
use futures::future::join_all;
use maintenance::backup::archive::{Archive, bucket_failure};
use maintenance::backup::names::{self, Name};
use multicast::ids::GroupId;

/// What the buckets held at one time.
pub(super) struct Sources {
    /// Each with the name of the first region that has it.
    pub archives: Vec<(String, Archive)>,
    /// The regions whose buckets cannot be listed, with the reason.
    pub unreachable: BTreeMap<String, Failure>,
    /// Each with the number of its archive.
    objects: Vec<(Name, usize)>,
    /// The latest restore that was completed; zero if there was none.
    pub restore: u64,
    /// The latest one that was begun.
    pub restore_begun: u64,
}

impl Sources {
    /// Lists the buckets of all regions in use.
    pub async fn list(cluster: &Cluster, keys: &Keyring) -> Sources {
        let mut places = BTreeSet::new();
        let regions = cluster.regions.iter().filter(|region| region.is_in_use());
        let regions = regions.filter(|region| region.bucket.url != BucketConfig::UNCHOSEN);
        let regions: Vec<_> = regions.filter(|region| places.insert(place_of(&region.bucket))).collect();
        let list = async |config: &BucketConfig| {
            // A directory that is missing may be a disk that is not mounted.
            let bucket = Bucket::configure(&BucketConfig { create: false, ..config.clone() })?;
            bucket.list_named(names::FOLDER).await.map(|listing| (bucket, listing))
        };
        let listings = join_all(regions.iter().map(|region| list(&region.bucket))).await;
        let (archives, unreachable, objects) = Default::default();
        let mut sources = Sources { archives, unreachable, objects, restore: 0, restore_begun: 0 };
        for (region, listed) in regions.into_iter().zip(listings) {
            match listed {
                Ok((bucket, listing)) => {
                    listing.iter().for_each(|(name, _)| sources.note(name));
                    sources.archives.push((region.name.clone(), Archive::new(bucket, keys.clone())));
                }
                Err(error) => _ = sources.unreachable.insert(region.name.clone(), bucket_failure(error)),
            }
        }
        sources
    }

    fn note(&mut self, name: &str) {
        let (object, completed) = (Name::parse(name), names::restore_number(name).unwrap_or_default());
        self.objects.extend(object.map(|name| (name, self.archives.len())));
        // Only running nodes write segments. `backup off` may have deleted the object that completed their restore.
        let running = object.filter(|name| name.entries().is_some()).map_or(0, |name| name.lineage.restore);
        self.restore = self.restore.max(completed).max(running);
        self.restore_begun = self.restore_begun.max(completed).max(object.map_or(0, |name| name.lineage.restore));
    }

    /// The objects of a group's latest log that has a checkpoint, each with its archive.
    pub fn of_group(&self, group: GroupId) -> Vec<(Name, usize)> {
        let own =
            || self.objects.iter().filter(|(name, _)| name.group == group && name.lineage.restore == self.restore);
        let lineage = own().filter(|(name, _)| name.checkpoint().is_some()).map(|(name, _)| name.lineage).max();
        own().filter(|(name, _)| Some(name.lineage) == lineage).copied().collect()
    }

    /// The last entry of a group in any object of the cluster's latest log, whether that can be restored or not.
    pub fn end_of(&self, group: GroupId) -> Option<(names::Lineage, u64)> {
        let own = self.objects.iter().filter(|(name, _)| name.group == group && name.lineage.restore == self.restore);
        own.filter_map(|(name, _)| Some((name.lineage, name.entries()?.1))).max()
    }

    /// The names of all objects.
    pub fn names(&self) -> BTreeSet<Name> {
        self.objects.iter().map(|(name, _)| *name).collect()
    }

    /// Explains why the global group has no backup here.
    pub fn absence(&self, cluster: &Cluster) -> Failure {
        match self.unreachable.iter().next() {
            Some((region, failure)) => {
                let problem = format!("no backup was found, and the bucket of {region} failed: {}", failure.message());
                Failure::new(failure.kind, problem)
            }
            None => {
                let problem = format!(
                    "no bucket of {} has a checkpoint of the global group: check the buckets' `url`, and that the backup \
                     was on",
                    cluster.file.display()
                );
                Failure::new(ErrorKind::Config, problem)
            }
        }
    }
}
