//! Finds the slices that are lost, because their objects have changed or are gone and no bucket has a copy.
//!
//! A *source* is a foreign bucket whose objects were imported as files without being copied. The blobs of such a file
//! are *slices*: byte ranges of the source's object. To *adopt* a slice is to copy it into the bucket of its *origin*
//! region, after which it needs the source no more. To *survey* a group is to read all blobs that its files refer to.
//!
//! The groups are surveyed first and the sources are listed later, while imports and adoptions go on. So a difference is
//! only a suspicion, and its group is asked again before it is reported. Both sides may be too large for memory, so they
//! are spread over the parts of temporary files by the hashes of their objects, and compared one part at a time.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use cluster::config::Group;
use cluster::error::{ErrorKind, OrKind, Result};
use cluster::text::plain;
use datastore::{BlobStore, Region, SourceListing};
use fs_client::GroupId;
use fs_client::connect::{self, ClientOptions, client_failure};
use futures::TryStreamExt;
use futures::future::join_all;
use health::sources::Dependence;
use maintenance::spill::Spill;
use metadata::wire::copies::{Places, TASKS_MAX};
use metadata::wire::types::{BlobId, BlobRef, SourceObject};
use xxhash_rust::xxh3::xxh3_128;

use super::walk::Walk;
use crate::operator::Operator;

const PARTS: usize = 64;
/// The largest number of lost slices that the result names. Further ones are only counted.
const NAMED_MAX: usize = 1000;

/// The result of [`check`].
#[derive(Default)]
pub struct Checked {
    /// The number of lost slices.
    pub lost: u64,
    /// The first of them.
    pub named: Vec<LostSlice>,
    /// Why groups or sources could not be checked.
    pub unchecked: Vec<String>,
}

/// A slice that cannot be read any more.
pub struct LostSlice {
    /// Its name.
    pub blob: BlobId,
    /// The version of the object that it needs.
    pub object: SourceObject,
}

/// The slices that only their sources have.
#[derive(Default)]
struct Needed {
    /// Pairs of a group and a slice, in a temporary file.
    slices: Spill,
    folders: Folders,
}

/// For each source, the deepest folder that has all needed objects, with a slash at its end unless it is the top.
#[derive(Default)]
struct Folders(BTreeMap<String, String>);

impl Folders {
    fn include(&mut self, object: &SourceObject) {
        let folder = self
            .0
            .entry(object.source.clone())
            .or_insert_with(|| object.key.clone());
        while !(folder.is_empty() || folder.ends_with('/') && object.key.starts_with(folder.as_str())) {
            folder.pop();
        }
    }
}

impl Needed {
    fn add(&mut self, group: GroupId, blob: &BlobRef) -> std::result::Result<(), metadata::Error> {
        let Some(object) = blob.slice().map(|slice| &slice.object) else {
            return Ok(());
        };
        self.folders.include(object);
        self.slices.push(part_of(hash_of(object)), &(group, blob))
    }
}

fn hash_of(
    SourceObject {
        source,
        key,
        etag,
        size,
    }: &SourceObject,
) -> u128 {
    // Neither a source's name nor an ETag has a space.
    xxh3_128(format!("{source} {etag} {size} {key}").as_bytes())
}

fn part_of(hash: u128) -> usize {
    (hash % PARTS as u128) as usize
}

/// Compares the unadopted slices with their sources: all, or those that `origin` is to adopt. Sends no request in a
/// cluster that has never had a source.
pub async fn check(operator: &Operator<'_>, client_options: &ClientOptions, origin: Option<u16>) -> Result<Checked> {
    let mut checked = Checked::default();
    if operator.cluster.sources.is_empty() {
        return Ok(checked);
    }
    let needed = survey_groups(operator, client_options, origin, &mut checked.unchecked).await?;

    let mut listed = Spill::default();
    let mut listed_sources = BTreeSet::new();
    for (name, folder) in &needed.folders.0 {
        match list(operator, name, folder, |hash| Ok(listed.push(part_of(hash), &hash)?)).await {
            Ok(()) => _ = listed_sources.insert(name),
            Err(failure) => checked
                .unchecked
                .push(format!("source {}: {}", plain(name), failure.message())),
        }
    }

    let store = connect::store_unchecked(operator.cluster, client_options, None)?;
    for part in 0..PARTS {
        let present: HashSet<u128> = listed.records(part)?.into_iter().collect();
        let is_missing = |object| !present.contains(&hash_of(object));
        let slices: Vec<(GroupId, BlobRef)> = needed.slices.records(part)?;

        let mut suspects: BTreeMap<GroupId, BTreeMap<BlobId, &BlobRef>> = BTreeMap::new();
        for (group, blob) in &slices {
            let Some(object) = blob.slice().map(|slice| &slice.object) else {
                continue;
            };
            if listed_sources.contains(&object.source) && is_missing(object) {
                suspects.entry(*group).or_default().insert(blob.id, blob);
            }
        }
        for (group, slices) in suspects {
            confirm(operator, &store, group, &slices, &mut checked).await?;
        }
    }
    Ok(checked)
}

/// Reads the groups that need a source. Adds to `unchecked` those that cannot be read.
async fn survey_groups(
    operator: &Operator<'_>,
    client_options: &ClientOptions,
    origin: Option<u16>,
    unchecked: &mut Vec<String>,
) -> Result<Needed> {
    let Operator { cluster, client, .. } = *operator;
    // Ask each group how many slices it needs from each source. `false`: the answers may be slightly out of date.
    let dependence = Dependence::ask(client, cluster, operator.timeout, false).await;
    unchecked.extend(
        dependence
            .silent_groups
            .iter()
            .map(|group| format!("the imported files of group {group}")),
    );
    let needs_source = |group: &&Group| {
        dependence
            .by_group
            .get(&group.id)
            .is_some_and(|sources| sources.values().any(|known| known.slices > 0))
    };

    let walk = Walk::begin(operator, client_options).await?;
    let mut needed = Needed::default();
    for group in cluster.groups.iter().filter(needs_source) {
        let see = |blob: BlobRef, places: Places| {
            let is_asked_for = origin.is_none_or(|origin| origin == blob.id.origin);
            if is_asked_for && places.is_only_in_source(&blob) {
                needed.add(group.id, &blob)
            } else {
                Ok(())
            }
        };
        if let Err(failure) = walk.blobs_of(group, see).await {
            unchecked.push(format!(
                "the imported files of group {}: {}",
                group.name,
                failure.message()
            ));
        }
    }
    walk.end().await;
    Ok(needed)
}

/// Passes the hash of each object below a source's folder to `see`.
async fn list(operator: &Operator<'_>, name: &str, folder: &str, mut see: impl FnMut(u128) -> Result) -> Result {
    let listing = SourceListing::open(&super::find(operator.cluster, name)?.bucket).or_kind(ErrorKind::Config)?;
    let counter = operator.progress.count("objects");
    counter.set_subject(format!("source {name}"));

    let mut objects = listing
        .objects(folder.trim_end_matches('/'))
        .or_kind(ErrorKind::Config)?;
    while let Some(object) = objects.try_next().await.or_kind(ErrorKind::Unavailable)? {
        let etag = object.etag.unwrap_or_default();
        let hash = hash_of(&SourceObject {
            source: name.to_owned(),
            key: object.key,
            etag,
            size: object.size,
        });
        see(hash)?;
        counter.advance(1);
    }
    Ok(())
}

/// Counts the suspects that their group still refers to, and still has in no bucket.
async fn confirm(
    operator: &Operator<'_>,
    store: &BlobStore,
    group: GroupId,
    suspects: &BTreeMap<BlobId, &BlobRef>,
    checked: &mut Checked,
) -> Result {
    for batch in Vec::from_iter(suspects.keys().copied()).chunks(TASKS_MAX) {
        let answers = operator.client.places(group, batch).await.map_err(client_failure)?;
        let lost = batch
            .iter()
            .zip(answers)
            .filter(|(_, places)| places.as_ref().is_some_and(|it| it.stored.is_empty()));
        for (&blob, _) in lost {
            // A failover or a restore may have lost the report of a copy, so look in the buckets themselves.
            let descriptor = suspects[&blob];
            let regions = operator.cluster.regions.iter().filter(|region| region.lost.is_none());
            let copies = join_all(regions.map(|region| store.verify(descriptor, Region(region.number)))).await;
            if copies.iter().any(|found| matches!(found, Ok(true))) {
                continue;
            }

            checked.lost += 1;
            if let Some(slice) = descriptor.slice().filter(|_| checked.named.len() < NAMED_MAX) {
                checked.named.push(LostSlice {
                    blob,
                    object: slice.object.clone(),
                });
            }
        }
    }
    Ok(())
}
