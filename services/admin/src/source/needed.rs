//! Finds the slices whose objects a source no longer has in their version.
//!
//! Both the slices and the sources' listings may be too large for memory. So they are spread over the parts of
//! temporary files by the hashes of their objects, and compared one part at a time.

use std::collections::{BTreeMap, HashSet};
use std::marker::PhantomData;

use cluster::error::{ErrorKind, OrKind, Result};
use cluster::text::plain;
use datastore::SourceListing;
use futures::TryStreamExt;
use maintenance::spill::Spill;
use metadata::wire::types::{BlobRef, SourceObject};
use serde::Serialize;
use serde::de::DeserializeOwned;
use xxhash_rust::xxh3::xxh3_128;

use crate::operator::Operator;

const PARTS: usize = 64;

/// Slices that need their objects, each with a value of the caller's.
pub(crate) struct Needed<T> {
    slices: Spill,
    /// For each source, the deepest folder that has all needed objects, with a slash at its end unless it is the top.
    folders: BTreeMap<String, String>,
    values: PhantomData<T>,
}

/// The objects that the sources have now.
#[derive(Default)]
pub(crate) struct Listed {
    hashes: Spill,
    /// Why a source could not be listed, by its name.
    failures: BTreeMap<String, String>,
}

/// The slices of one part whose objects were not listed.
pub(crate) struct Unlisted<T> {
    /// Their sources lack the objects.
    pub gone: Vec<(BlobRef, T)>,
    /// Their sources could not be listed.
    pub unknown: Vec<(BlobRef, T)>,
}

impl<T: Serialize + DeserializeOwned> Needed<T> {
    pub fn new() -> Needed<T> {
        Needed { slices: Spill::default(), folders: BTreeMap::new(), values: PhantomData }
    }

    pub fn is_empty(&self) -> bool {
        self.folders.is_empty()
    }

    /// Ignores a blob that is not a slice.
    pub fn add(&mut self, blob: &BlobRef, value: &T) -> std::result::Result<(), metadata::Error> {
        let Some(object) = blob.slice().map(|slice| &slice.object) else { return Ok(()) };

        let folder = self.folders.entry(object.source.clone()).or_insert_with(|| object.key.clone());
        while !(folder.is_empty() || folder.ends_with('/') && object.key.starts_with(folder.as_str())) {
            folder.pop();
        }
        self.slices.push(part_of(hash_of(object)), &(blob, value))
    }

    /// Lists the folders that have the needed objects.
    pub async fn list(&self, operator: &Operator<'_>) -> Listed {
        let mut listed = Listed::default();
        for (name, folder) in &self.folders {
            if let Err(failure) = list_folder(operator, name, folder, &mut listed.hashes).await {
                listed.failures.insert(name.clone(), failure.message().to_owned());
            }
        }
        listed
    }

    /// Compares the slices with the listings, and yields the differences of one part at a time.
    pub fn compare(&self, listed: &Listed) -> impl Iterator<Item = Result<Unlisted<T>>> {
        (0..PARTS).map(|part| {
            let present: HashSet<u128> = listed.hashes.records(part)?.into_iter().collect();
            let mut unlisted = Unlisted { gone: Vec::new(), unknown: Vec::new() };

            for (blob, value) in self.slices.records::<(BlobRef, T)>(part)? {
                match blob.slice().map(|slice| &slice.object) {
                    Some(object) if present.contains(&hash_of(object)) => {}
                    Some(object) if listed.failures.contains_key(&object.source) => {
                        unlisted.unknown.push((blob, value))
                    }
                    _ => unlisted.gone.push((blob, value)),
                }
            }
            Ok(unlisted)
        })
    }
}

impl Listed {
    /// Names each source that could not be listed, with the reason.
    pub fn failures(&self) -> impl Iterator<Item = String> {
        self.failures.iter().map(|(name, why)| format!("source {}: {why}", plain(name)))
    }
}

fn hash_of(SourceObject { source, key, etag, size }: &SourceObject) -> u128 {
    // Neither a source's name nor an ETag has a space.
    xxh3_128(format!("{source} {etag} {size} {key}").as_bytes())
}

fn part_of(hash: u128) -> usize {
    (hash % PARTS as u128) as usize
}

/// Adds the hash of each object below a source's folder to `hashes`.
async fn list_folder(operator: &Operator<'_>, name: &str, folder: &str, hashes: &mut Spill) -> Result {
    let listing = SourceListing::open(&super::find(operator.cluster, name)?.bucket).or_kind(ErrorKind::Config)?;
    let counter = operator.progress.count("objects");
    counter.set_subject(format!("source {name}"));

    let mut objects = listing.objects(folder.trim_end_matches('/')).or_kind(ErrorKind::Config)?;
    while let Some(object) = objects.try_next().await.or_kind(ErrorKind::Unavailable)? {
        let etag = object.etag.unwrap_or_default();
        let hash = hash_of(&SourceObject { source: name.to_owned(), key: object.key, etag, size: object.size });
        hashes.push(part_of(hash), &hash)?;
        counter.advance(1);
    }
    Ok(())
}
