//! The proof that a source's objects can be deleted: finds all slices that depend on them, and has their copies read.
//!
//! A *source* is a foreign bucket whose objects were imported as files without being copied. The blobs of such a file
//! are *slices*: byte ranges of the source's object. To *adopt* a slice is to copy it into the bucket of its *origin*
//! region, after which it needs the source no more.
//!
//! The groups count a slice as adopted once its copy was made. That copy may have been lost or damaged since, and nobody
//! notices, because readers then get the slice from the source. The counts also miss a file that is between two groups,
//! and the files of a *neighbour*: another source that may be the same bucket. So the counts are not enough.
//!
//! The slices may be too many for memory. They are spread over the parts of temporary files by their keys.

use std::collections::{BTreeMap, BTreeSet};

use cluster::config::dependencies::User;
use cluster::config::sources::{SourceEntry, is_within};
use cluster::config::{Cluster, Place, place_of};
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::connect::ClientOptions;
use futures::{StreamExt, TryStreamExt, stream};
use maintenance::spill::Spill;
use metadata::wire::types::{BlobId, SourceObject};

use super::comparison::{CommonFolder, PARTS, part_of};
use super::readback::{Expected, Proof, Purpose, Readback};
use super::walk::{Held, Walk};
use super::{find, newest_cluster};
use crate::operator::Operator;
use crate::passes::Passes;

const OBJECTS_AT_ONCE: usize = 32;

/// Fails unless every file would outlive the source's objects. Starts again if a region has changed or lost its bucket
/// meanwhile.
pub(super) async fn prove(
    operator: &Operator<'_>,
    client_options: &ClientOptions,
    name: &str,
    purpose: Purpose,
) -> Result<Proof> {
    let mut cluster = newest_cluster(operator).await?;
    loop {
        let present = &Operator {
            cluster: &cluster,
            ..*operator
        };
        let proof = prove_once(present, client_options, name, purpose).await;

        let newest = newest_cluster(operator).await?;
        if usable_buckets(&newest) == usable_buckets(&cluster) {
            return proof;
        }
        cluster = newest;
    }
}

fn usable_buckets(cluster: &Cluster) -> BTreeMap<u16, Place> {
    let usable = cluster.regions.iter().filter(|region| region.lost.is_none());
    usable.map(|region| (region.number, place_of(&region.bucket))).collect()
}

async fn prove_once(
    operator: &Operator<'_>,
    client_options: &ClientOptions,
    name: &str,
    purpose: Purpose,
) -> Result<Proof> {
    let inventory = Inventory::take(operator, client_options, name).await?;
    let readback = Readback::new(operator, client_options, name, purpose)?;
    // The first slices most probably end the proof, before anything long is read.
    for slices in [&inventory.uncopied_of_neighbours, &inventory.others] {
        for part in 0..PARTS {
            let mut references: Vec<Held> = slices.records(part)?;
            references.retain(|held| inventory.is_concerned(held));
            let objects = by_object(references);
            let reads = stream::iter(&objects).map(|slices| readback.object(slices));
            reads.buffer_unordered(OBJECTS_AT_ONCE).try_collect::<()>().await?;
        }
    }
    Ok(readback.into_proof())
}

/// The slices of one source and of its neighbours.
struct Inventory<'a> {
    name: &'a str,
    source: &'a SourceEntry,
    /// Of the source's own slices.
    common_folder: CommonFolder,
    uncopied_of_neighbours: Spill,
    others: Spill,
}

impl<'a> Inventory<'a> {
    /// Fails if a group cannot be read, or a file may have been missed.
    async fn take(operator: &Operator<'a>, client_options: &ClientOptions, name: &'a str) -> Result<Inventory<'a>> {
        let mut inventory = Inventory {
            name,
            source: find(operator.cluster, name)?,
            common_folder: CommonFolder::default(),
            uncopied_of_neighbours: Spill::default(),
            others: Spill::default(),
        };
        let neighbours = neighbours(operator.cluster, inventory.source);

        let walk = Walk::begin(operator, client_options).await?;
        // `Passes` yields each group, and again those into which files have moved meanwhile.
        let mut passes = Passes::begin(operator).await;
        while let Some(group) = passes.next().await {
            walk.slices_of(group, |held| inventory.add(&held, &neighbours)).await?;
        }
        walk.end().await;

        if passes.problem().is_some() {
            let problem = format!(
                "files kept moving between groups, or a group did not answer, so one that needs source {name} may have \
                 been missed: keep its objects, and repeat the command"
            );
            return Err(Failure::new(ErrorKind::Incomplete, problem));
        }
        Ok(inventory)
    }

    fn add(&mut self, held: &Held, neighbours: &BTreeSet<&str>) -> std::result::Result<(), metadata::Error> {
        let Some(slice) = held.blob.slice() else { return Ok(()) };
        let SourceObject { source, key, .. } = &slice.object;
        if source == self.name {
            self.common_folder.include(key);
        } else if !neighbours.contains(source.as_str()) {
            return Ok(());
        } else if held.places.stored.is_empty() {
            return self.uncopied_of_neighbours.push(part_of(key), held);
        }
        self.others.push(part_of(key), held)
    }

    /// Whether the slice's object goes if the source's folders are emptied.
    fn is_concerned(&self, held: &Held) -> bool {
        let Some(slice) = held.blob.slice() else { return false };
        let SourceObject { source, key, .. } = &slice.object;
        if source == self.name {
            return true;
        }
        // The topology has not recorded the folders of early imports.
        if self.source.folders.is_empty() {
            return self.common_folder.contains(key);
        }
        self.source.folders.iter().any(|folder| is_within(key, folder))
    }
}

/// The names of the sources that may be the same bucket as this one.
fn neighbours<'a>(cluster: &'a Cluster, source: &SourceEntry) -> BTreeSet<&'a str> {
    let mut names = BTreeSet::new();
    for dependency in cluster.dependencies() {
        if let User::Source(name) = dependency.user
            && dependency.overlaps(&source.bucket)
        {
            names.insert(name);
        }
    }
    names
}

/// The slices of each version of an object, by their offsets. An object that was imported twice has two such lists.
fn by_object(references: Vec<Held>) -> Vec<Vec<Expected>> {
    let mut slices: BTreeMap<BlobId, Expected> = BTreeMap::new();
    for Held {
        blob, places, is_past, ..
    } in references
    {
        let Some(slice) = blob.slice().cloned() else { continue };
        let expected = slices.entry(blob.id).or_insert(Expected {
            blob,
            slice,
            recorded_in: BTreeSet::new(),
            is_past,
        });
        expected.recorded_in.extend(places.stored);
        expected.is_past &= is_past;
    }

    let mut objects: BTreeMap<SourceObject, Vec<BTreeMap<u64, Expected>>> = BTreeMap::new();
    for expected in slices.into_values() {
        let offset = expected.slice.offset;
        let imports = objects.entry(expected.slice.object.clone()).or_default();
        match imports.iter_mut().find(|import| !import.contains_key(&offset)) {
            Some(import) => _ = import.insert(offset, expected),
            None => imports.push(BTreeMap::from([(offset, expected)])),
        }
    }
    let imports = objects.into_values().flatten();
    imports.map(|import| import.into_values().collect()).collect()
}
