//! Compares slices with the listings of their sources, to find those whose bytes a source no longer has.
//!
//! A *source* is a foreign bucket whose objects were imported as files without being copied. The blobs of such a file
//! are *slices*: byte ranges of one version of an object.
//!
//! The present objects are listed first. A store may also keep earlier versions, of which there can be very many, so
//! those are listed only in the folders where something is missing. Both sides may be too large for memory, so they are
//! spread over the parts of temporary files by the hashes of their keys, and compared one part at a time.
//!
//! A listed object may still be unreadable. So the archived ones are counted, and one byte is read of a few others.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io;

use cluster::config::Cluster;
use cluster::config::sources::is_within;
use cluster::error::Result;
use cluster::progress::Progress;
use cluster::text::plain;
use datastore::{ListedSourceObject, SourceListing};
use futures::TryStreamExt;
use health::doctor::Hindrances;
use maintenance::spill::Spill;
use metadata::wire::imports::hash_of_key;
use metadata::wire::types::{SourceObject, Tag};
use xxhash_rust::xxh3::xxh3_128;

use super::walk::Held;

/// The number of parts of a temporary file.
pub(crate) const PARTS: usize = 64;
/// The most folders of one source in which an object is read.
const SAMPLES_MAX: usize = 16;

/// Slices that are to be looked for in their sources.
pub(crate) struct Sought<'a> {
    cluster: &'a Cluster,
    slices: Spill,
    /// For each source and each of its imported folders, the part of it that has all sought objects. The source's keys
    /// may not be allowed to list any more.
    folders: BTreeMap<String, BTreeMap<&'a str, CommonFolder>>,
    /// For each source and some of its folders, the key of a sought object.
    samples: BTreeMap<String, BTreeMap<String, String>>,
}

/// What a comparison finds besides the missing slices.
#[derive(Default)]
pub(crate) struct Troubles {
    pub unlisted: Vec<Unlisted>,
    /// By the name of the source.
    pub hindrances: BTreeMap<String, Hindrances>,
}

/// The fingerprints of what the sources have.
#[derive(Default)]
struct Fingerprints {
    all: Spill,
    archived: Spill,
}

/// A source that could not be listed, so that nothing is known of its slices.
pub(crate) struct Unlisted {
    pub source: String,
    pub error: io::Error,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Listed {
    Objects,
    Versions,
}

impl<'a> Sought<'a> {
    pub fn new(cluster: &'a Cluster) -> Sought<'a> {
        Sought {
            cluster,
            slices: Spill::default(),
            folders: BTreeMap::new(),
            samples: BTreeMap::new(),
        }
    }

    pub fn add(&mut self, held: &Held) -> std::result::Result<(), metadata::Error> {
        let Some(slice) = held.blob.slice() else { return Ok(()) };
        let SourceObject { source, key, .. } = &slice.object;
        let mut imported = self
            .cluster
            .sources
            .get(source)
            .into_iter()
            .flat_map(|entry| &entry.folders);
        let imported = imported
            .find(|folder| is_within(key, folder))
            .map_or("", String::as_str);
        let folders = self.folders.entry(source.clone()).or_default();
        folders.entry(imported).or_default().include(key);

        let samples = self.samples.entry(source.clone()).or_default();
        if samples.len() < SAMPLES_MAX && !held.is_past {
            samples.insert(parent_of(key).to_owned(), key.clone());
        }
        self.slices.push(part_of(key), held)
    }

    /// The sources that files need, and not only past versions.
    pub fn sources_of_files(&self) -> BTreeSet<String> {
        let sampled = self.samples.iter().filter(|(_, keys)| !keys.is_empty());
        sampled.map(|(source, _)| source.clone()).collect()
    }

    /// The slices of one of the [`PARTS`]. It has all those of its objects.
    pub fn part(&self, part: usize) -> Result<Vec<Held>> {
        Ok(self.slices.records(part)?)
    }

    /// The slices whose bytes their sources have in no version, without those of the sources that could not be listed.
    pub async fn missing(self, progress: &Progress, troubles: &mut Troubles) -> Result<Sought<'a>> {
        let suspects = self.without(Listed::Objects, progress, troubles).await?;
        suspects.without(Listed::Versions, progress, troubles).await
    }

    async fn without(self, what: Listed, progress: &Progress, troubles: &mut Troubles) -> Result<Sought<'a>> {
        let mut listed = Fingerprints::default();
        let mut listed_sources = BTreeSet::new();
        for source in self.folders.keys() {
            let hindrances = troubles.hindrances.entry(source.clone()).or_default();
            match self.list(source, what, progress, &mut listed, hindrances).await {
                Ok(()) => _ = listed_sources.insert(source),
                Err(error) => troubles.unlisted.push(Unlisted {
                    source: source.clone(),
                    error,
                }),
            }
        }

        let mut rest = Sought::new(self.cluster);
        for part in 0..PARTS {
            let present: HashSet<u128> = listed.all.records(part)?.into_iter().collect();
            let mut uncounted: HashSet<u128> = listed.archived.records(part)?.into_iter().collect();
            for held in self.part(part)? {
                let Some(slice) = held.blob.slice() else { continue };
                let SourceObject { source, key, tag, size } = &slice.object;
                let hashes = fingerprints(source, key, tag, *size);
                if listed_sources.contains(source) && !hashes.iter().any(|hash| present.contains(hash)) {
                    rest.add(&held)?;
                } else if !held.is_past && hashes.iter().any(|hash| uncounted.contains(hash)) {
                    troubles.hindrances.entry(source.clone()).or_default().archived += 1;
                    for hash in &hashes {
                        uncounted.remove(hash);
                    }
                }
            }
        }
        Ok(rest)
    }

    /// Adds the fingerprints of all that a source has in the sought folders to `listed`, and reads the samples.
    async fn list(
        &self,
        source: &str,
        what: Listed,
        progress: &Progress,
        listed: &mut Fingerprints,
        hindrances: &mut Hindrances,
    ) -> io::Result<()> {
        let Some(entry) = self.cluster.sources.get(source) else {
            return Err(io::Error::other(
                "the cluster has lost its settings: repeat its `globalfs import`",
            ));
        };
        let listing = SourceListing::open(&entry.bucket).map_err(io::Error::other)?;
        let counter = progress.count("objects");
        counter.set_subject(format!("source {source}"));

        for folder in self.folders[source].values() {
            let mut objects = match what {
                Listed::Objects => listing.objects(folder.path()),
                Listed::Versions => listing.versions(folder.path()),
            };
            while let Some(object) = objects.try_next().await? {
                counter.advance(1);
                let Some(tag) = &object.tag else { continue };
                let part = part_of(&object.key);
                for hash in fingerprints(source, &object.key, tag, object.size) {
                    listed.all.push(part, &hash).map_err(io::Error::other)?;
                    if object.is_archived {
                        listed.archived.push(part, &hash).map_err(io::Error::other)?;
                    }
                }
                if what == Listed::Objects && hindrances.denial.is_none() && self.is_sample(source, &object) {
                    hindrances.denial = denial_of(&listing, &object).await;
                }
            }
        }
        Ok(())
    }

    fn is_sample(&self, source: &str, object: &ListedSourceObject) -> bool {
        let sample = self.samples[source].get(parent_of(&object.key));
        sample == Some(&object.key) && object.size > 0 && !object.is_archived
    }
}

/// The object's key and the source's answer, if that denies a read. Other failures may pass, and say nothing.
async fn denial_of(listing: &SourceListing, object: &ListedSourceObject) -> Option<String> {
    match listing.beginning(object, 1).await {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            Some(plain(&format!("{}: {error}", object.key)))
        }
        Ok(_) | Err(_) => None,
    }
}

/// Two versions have the same bytes if they share one of these hashes.
fn fingerprints(source: &str, key: &str, tag: &Tag, size: u64) -> Vec<u128> {
    // Only the key can have a space.
    let mut hashes = vec![xxh3_128(
        format!("{source} etag {} {size} {key}", tag.etag()).as_bytes(),
    )];
    if let Some(id) = tag.content_id() {
        hashes.push(xxh3_128(format!("{source} content {id} {size} {key}").as_bytes()));
    }
    hashes
}

/// The part that has the objects with this key.
pub(super) fn part_of(key: &str) -> usize {
    (hash_of_key(key) % PARTS as u64) as usize
}

/// The deepest folder that has some keys.
#[derive(Default)]
pub(super) struct CommonFolder(Option<String>);

impl CommonFolder {
    pub fn include(&mut self, key: &str) {
        let parent = parent_of(key);
        let folder = self.0.get_or_insert_with(|| parent.to_owned());
        while !is_within(parent, folder) {
            folder.truncate(parent_of(folder).len());
        }
    }

    /// False while there are no keys.
    pub fn contains(&self, key: &str) -> bool {
        self.0.as_ref().is_some_and(|folder| is_within(key, folder))
    }

    fn path(&self) -> &str {
        self.0.as_deref().unwrap_or_default()
    }
}

fn parent_of(key: &str) -> &str {
    key.rsplit_once('/').map_or("", |(parent, _)| parent)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn common_folder_ends_at_a_whole_name() {
        let mut folder = CommonFolder::default();
        assert!(!folder.contains("a"));
        folder.include("a/set/x");
        assert_eq!(folder.path(), "a/set");
        folder.include("a/settings/y");
        assert_eq!(folder.path(), "a");
        folder.include("a");
        assert_eq!(folder.path(), "");
    }

    #[test]
    fn new_metadata_keep_a_fingerprint() {
        let imported = fingerprints("lake", "key", &Tag::new("1", Some("md5")).unwrap(), 9);
        let touched = fingerprints("lake", "key", &Tag::new("2", Some("md5")).unwrap(), 9);
        let replaced = fingerprints("lake", "key", &Tag::new("md5", Some("1")).unwrap(), 9);
        assert!(touched.iter().any(|hash| imported.contains(hash)));
        assert!(!replaced.iter().any(|hash| imported.contains(hash)));
    }
}
