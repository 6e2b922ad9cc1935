//! Gets the cluster its own copy of all that it still needs of some objects, before they are overwritten.
//!
//! An imported file consists of *slices*, blobs that stand for ranges of an object. The file that is sent back is not
//! the only one with slices of its object: so are its copies, its past versions, and other imports of the same bucket,
//! in any group and under any source's name. The rule: an object may be overwritten only after a search of all groups
//! has found no slice of it but those whose copies this command has read. Any other is *adopted*, which means copied
//! into a bucket of the cluster, its copy is read, and the search is then repeated.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;
use fs_client::{Client, Errno, GroupId};
use futures::{StreamExt, stream};
use metadata::wire::imports::hash_of_key;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{BlobId, BlobRef, Tag};
use multicast::levels::IMPORT_RECORDS_LEVEL;

use super::copies::Copies;
use super::folder::Target;
use crate::imported::Imports;
use crate::state::State;

/// An object that each of so many searches finds new slices of is given up.
const SEARCHES_MAX: usize = 5;
const READS_AT_ONCE: usize = 8;

/// The keys of the objects that are to be overwritten, each with the tags of its present bytes.
pub type Doomed = BTreeMap<String, BTreeSet<Tag>>;
/// The keys of the objects that must not be overwritten, each with the reason.
pub type Obstacles = BTreeMap<String, String>;

struct Rescue<'a> {
    state: &'a State,
    client: &'a Client,
    imports: &'a Imports,
    doomed: &'a Doomed,
    copies: Copies,
    /// The slices whose copies were read.
    secured: BTreeSet<BlobId>,
    /// The keys that this search has found other slices of.
    needed: BTreeSet<String>,
    obstacles: Obstacles,
}

/// Adopts the slices of the `doomed` objects. Those that are not in the result can then be overwritten.
pub async fn adopt_needed(state: &State, client: &Client, target: &Target, doomed: &Doomed) -> Obstacles {
    let copies = match Copies::open(&target.cluster, target.region.as_deref()) {
        Ok(copies) => copies,
        Err(failure) => return for_all(doomed, &failure.message()),
    };
    let mut rescue = Rescue {
        state,
        client,
        imports: &target.imports,
        doomed,
        copies,
        secured: BTreeSet::new(),
        needed: BTreeSet::new(),
        obstacles: Obstacles::new(),
    };
    for _ in 0..SEARCHES_MAX {
        rescue.needed.clear();
        for group in client.fs().groups() {
            if let Err(error) = rescue.search(group).await {
                return for_all(doomed, &format!("group {group} cannot be searched for them: {error}"));
            }
        }
        if rescue.needed.is_empty() {
            break;
        }
    }
    for key in rescue.needed {
        let reason = "the cluster has not finished copying them: repeat the command";
        rescue.obstacles.entry(key).or_insert_with(|| reason.to_owned());
    }
    rescue.obstacles
}

fn for_all(doomed: &Doomed, reason: &str) -> Obstacles {
    doomed.keys().map(|key| (key.clone(), reason.to_owned())).collect()
}

impl Rescue<'_> {
    /// Searches one group, and adopts what it finds.
    async fn search(&mut self, group: GroupId) -> io::Result<()> {
        if self.client.level(group).await? < IMPORT_RECORDS_LEVEL {
            return Err(io::Error::other("run `globalfs upgrade finish` first"));
        }
        // A replica that lags would not know of a copy that a user has just made.
        self.client.catch_up_with(group).await?;

        let hashes = BTreeSet::from_iter(self.doomed.keys().map(|key| hash_of_key(key)));
        let mut next_position = Some(Bytes::new());
        while let Some(position) = next_position {
            self.state.check_running()?;
            let keys = hashes.iter().copied().collect();
            let Ok(ReadAnswer::Slices { slices, next }) =
                self.client.query(group, ReadOp::Slices { keys, position }).await?
            else {
                return Err(Errno::EIO.into());
            };
            self.adopt(group, &slices).await?;
            self.read_copies(group, slices).await?;
            next_position = next;
        }
        Ok(())
    }

    async fn adopt(&mut self, group: GroupId, slices: &[BlobRef]) -> io::Result<()> {
        let mut by_key: BTreeMap<String, BTreeSet<BlobRef>> = BTreeMap::new();
        for slice in slices {
            if let Some(key) = self.endangered_key(slice) {
                by_key.entry(key).or_default().insert(slice.clone());
            }
        }
        self.needed.extend(by_key.keys().cloned());

        let writes = self.client.fs().writes();
        let all = BTreeSet::from_iter(by_key.values().flatten().cloned());
        if all.is_empty() || writes.adopt(group, &all).await.is_ok() {
            return Ok(());
        }
        // One object that cannot be read must not hold up the others.
        for (key, slices) in by_key {
            self.state.check_running()?;
            if let Err(error) = writes.adopt(group, &slices).await {
                self.obstacles
                    .insert(key, format!("they cannot be copied into the cluster: {error}"));
            }
        }
        Ok(())
    }

    /// Secures the slices that the group counts as copied. The next search finds the others again.
    async fn read_copies(&mut self, group: GroupId, mut slices: Vec<BlobRef>) -> io::Result<()> {
        slices.retain(|slice| self.endangered_key(slice).is_some());
        slices.sort();
        slices.dedup();
        let ids = Vec::from_iter(slices.iter().map(|slice| slice.id));
        let answers = self.client.places(group, &ids).await?;

        let mut reads = Vec::new();
        for (slice, places) in slices.iter().zip(answers) {
            let Some(places) = places.filter(|places| !places.stored.is_empty()) else {
                continue;
            };
            let copies = &self.copies;
            reads.push(async move { (slice, copies.secure(slice, &places.stored).await) });
        }
        let mut outcomes = stream::iter(reads).buffer_unordered(READS_AT_ONCE);
        while let Some((slice, outcome)) = outcomes.next().await {
            self.state.check_running()?;
            if let Err(error) = outcome {
                let reason = format!("the cluster's copy of them cannot be read or made again: {error}");
                self.obstacles
                    .extend(self.endangered_key(slice).map(|key| (key, reason)));
            } else {
                self.secured.insert(slice.id);
            }
        }
        Ok(())
    }

    /// The key of a slice's object, if an overwrite that is still planned would take the slice's bytes away. A slice of
    /// an earlier version loses nothing by it.
    fn endangered_key(&self, blob: &BlobRef) -> Option<String> {
        if self.secured.contains(&blob.id) {
            return None;
        }
        let object = &blob.slice()?.object;
        if self.imports.is_other_bucket(&object.source) || self.obstacles.contains_key(&object.key) {
            return None;
        }
        let tags = self.doomed.get(&object.key)?;
        if tags.iter().any(|tag| tag.has_same_bytes(&object.tag)) {
            Some(object.key.clone())
        } else {
            None
        }
    }
}
