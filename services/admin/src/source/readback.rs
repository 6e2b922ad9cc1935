//! Reads the copies of an imported object back from the cluster's buckets, and tests them against its checksum.
//!
//! A *source* is a foreign bucket whose objects were imported as files. The blobs of such a file are *slices*: byte
//! ranges of the source's object. A slice gets its own checksum from the bytes that first arrive, so that shows later
//! damage, but not bytes that have arrived wrong. Only the store's checksum of the whole object shows those.
//!
//! What looks like a checksum need not be one. So a mismatch has the object read from its source again, and a copy is
//! replaced only by bytes that have passed the test, or that the source has sent twice.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Counter;
use cluster::text::plain;
use datastore::{BlobStore, ChecksumTest, ErrorClass, Region, SourceListing};
use fs_client::connect::{self, ClientOptions, client_failure};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use metadata::wire::sources::SourceState;
use metadata::wire::types::{BlobRef, Slice, SourceObject};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::{find, refuse_lost_region};
use crate::operator::Operator;

/// The slices of one object that are read at once.
const SLICES_AT_ONCE: usize = 2;
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Further objects of one kind are only counted.
const NAMED_MAX: usize = 1000;

/// What "the objects can be deleted" rests on.
#[derive(Debug, Default, Serialize)]
pub struct Proof {
    /// The bytes that were read from the cluster's buckets, and have their store's checksum.
    pub checked_bytes: u64,
    /// The bytes that were read too, but for which no checksum could be had, or none that fits.
    pub bytes_without_checksum: u64,
    /// The objects among those that differ from what looks like their checksum, or whose copies differ.
    pub doubtful: Objects,
    /// The versions of objects that are gone, and that only past versions of files refer to.
    pub gone: Objects,
    /// The slices whose copies were made again.
    #[serde(skip)]
    pub(super) mended_slices: u64,
    /// Their bytes.
    #[serde(skip)]
    pub(super) mended_bytes: u64,
}

/// Some objects of a source.
#[derive(Debug, Default, Serialize)]
pub struct Objects {
    /// Their number.
    pub count: u64,
    /// The keys of the first.
    pub keys: BTreeSet<String>,
}

impl Objects {
    fn add(&mut self, object: &SourceObject) {
        self.count += 1;
        if self.keys.len() < NAMED_MAX {
            self.keys.insert(object.key.clone());
        }
    }
}

/// The command that needs the proof.
///
/// If it follows an adoption that has succeeded, the source may have been shut down since, which must not keep it in
/// the cluster for ever.
#[derive(Clone, Copy)]
pub(super) enum Purpose {
    /// Bad copies are made again.
    Adoption { follows_adoption: bool },
    /// A bad copy ends the proof.
    Removal { follows_adoption: bool },
}

/// A slice that must outlive its object.
pub(super) struct Expected {
    pub blob: BlobRef,
    pub slice: Slice,
    /// The regions that have a copy, as far as its groups know.
    pub recorded_in: BTreeSet<u16>,
    /// No file refers to it, only past versions.
    pub is_past: bool,
}

impl Expected {
    fn content_len(&self) -> u64 {
        self.blob.content_len().into()
    }
}

/// The result of the first look at a slice.
enum Reading {
    /// A bucket has it.
    Stored(StoredSlice),
    /// Neither a bucket nor the source has it, and only past versions refer to it.
    Gone,
    /// Deleting its object loses nothing.
    Unneeded,
}

struct StoredSlice {
    region: u16,
    data: Bytes,
}

/// What the first look at an object's slices has shown.
#[derive(Default)]
struct FirstLook<'a> {
    stored: Vec<&'a Expected>,
    /// Two regions have different bytes for a slice.
    has_rival_copies: bool,
    /// `None` if there is no checksum, or some of the object is not stored.
    passes_test: Option<bool>,
}

/// Reads the objects of one proof.
pub(super) struct Readback<'a> {
    operator: &'a Operator<'a>,
    /// The source that the proof is for.
    name: &'a str,
    purpose: Purpose,
    store: BlobStore,
    /// The regions whose buckets were not given up.
    usable: Vec<u16>,
    /// By the name of the source; `None` for one that is not asked any more.
    listings: Mutex<BTreeMap<String, Option<SourceListing>>>,
    /// Since when the proof's own source has failed every request.
    failing_since: Mutex<Option<Instant>>,
    has_warned: AtomicBool,
    proof: Mutex<Proof>,
    counter: Counter,
}

impl<'a> Readback<'a> {
    pub fn new(
        operator: &'a Operator<'a>,
        client_options: &ClientOptions,
        name: &'a str,
        purpose: Purpose,
    ) -> Result<Readback<'a>> {
        let cluster = operator.cluster;
        let mut listings = BTreeMap::new();
        if find(cluster, name)?.state == SourceState::Removed {
            listings.insert(name.to_owned(), None);
        }
        let usable = cluster.regions.iter().filter(|region| region.lost.is_none());
        let counter = operator.progress.count("bytes");
        counter.set_subject("reading the copies");
        Ok(Readback {
            operator,
            name,
            purpose,
            store: connect::store_unchecked(cluster, client_options, None)?,
            usable: usable.map(|region| region.number).collect(),
            listings: Mutex::new(listings),
            failing_since: Mutex::default(),
            has_warned: AtomicBool::new(false),
            proof: Mutex::default(),
            counter,
        })
    }

    pub fn into_proof(self) -> Proof {
        self.proof.into_inner()
    }

    /// Proves the slices of one version of an object, which come in the order of their offsets.
    pub async fn object(&self, slices: &[Expected]) -> Result {
        let Some(first) = slices.first() else { return Ok(()) };
        let object = &first.slice.object;
        let look = self.first_look(object, slices).await?;
        let stored_bytes: u64 = look.stored.iter().map(|expected| expected.content_len()).sum();

        let mut passes_test = look.passes_test;
        let mut are_copies_alike = !look.has_rival_copies;
        if passes_test == Some(true) && !are_copies_alike {
            for expected in &look.stored {
                let right = self.read_again(expected).await?;
                self.replace_rivals(expected, &right).await?;
            }
            are_copies_alike = true;
        } else if passes_test == Some(false) || !are_copies_alike || stored_bytes < object.size {
            let mut test = None;
            if passes_test.is_some() {
                test = self.checksum_test(object).await?;
            }
            if self.compare_with_source(&look.stored, &mut test).await? {
                are_copies_alike = true;
                passes_test = test.map(ChecksumTest::passes);
            }
        }

        let mut proof = self.proof.lock();
        if passes_test == Some(true) {
            proof.checked_bytes += stored_bytes;
        } else {
            proof.bytes_without_checksum += stored_bytes;
        }
        if passes_test == Some(false) || !are_copies_alike {
            proof.doubtful.add(object);
        }
        Ok(())
    }

    async fn first_look<'e>(&self, object: &SourceObject, slices: &'e [Expected]) -> Result<FirstLook<'e>> {
        let mut look = FirstLook::default();
        let mut test = None;
        let mut tested_bytes = 0;
        let mut is_gone = false;
        let mut readings = stream::iter(slices)
            .map(|expected| self.read(expected))
            .buffered(SLICES_AT_ONCE);
        for expected in slices {
            let stored = match readings.try_next().await? {
                Some(Reading::Stored(stored)) => stored,
                Some(Reading::Gone) => {
                    is_gone = true;
                    continue;
                }
                Some(Reading::Unneeded) | None => continue,
            };
            if expected.slice.offset == 0 {
                test = self.checksum_test(object).await?;
            }
            if let Some(test) = &mut test
                && expected.slice.offset == tested_bytes
            {
                test.update(content_of(expected, &stored.data));
                tested_bytes += expected.content_len();
            }
            look.has_rival_copies |= !self.rivals(expected, &stored).await?.is_empty();
            look.stored.push(expected);
            self.counter.advance(expected.content_len());
        }

        if is_gone {
            self.proof.lock().gone.add(object);
        }
        if tested_bytes == object.size {
            look.passes_test = test.map(ChecksumTest::passes);
        }
        Ok(look)
    }

    /// Reads a slice, after making its copy again if that is missing or damaged.
    async fn read(&self, expected: &Expected) -> Result<Reading> {
        if let Some(stored) = self.first_copy(expected, &self.homes(expected)).await? {
            return Ok(Reading::Stored(stored));
        }
        if !self.is_referenced(expected).await? {
            return Ok(Reading::Unneeded);
        }

        if expected.slice.object.source != self.name {
            return match self.fetch_from_source(expected).await? {
                Some(_) => Err(self.needed_by_neighbour(expected)),
                None => Ok(Reading::Unneeded),
            };
        }
        let Some(data) = self.rescue(expected).await? else {
            return if expected.is_past {
                Ok(Reading::Gone)
            } else {
                Err(self.lost(expected))
            };
        };

        let origin = expected.blob.id.origin;
        let region = if self.operator.cluster.is_removed(origin) {
            self.store.local().0
        } else {
            origin
        };
        self.replace(expected, &data, region).await?;
        Ok(Reading::Stored(self.read_again(expected).await?))
    }

    /// The bytes of a slice from any bucket or its source. `None` only if they are proved to be nowhere.
    async fn rescue(&self, expected: &Expected) -> Result<Option<Bytes>> {
        let elsewhere = self.first_copy(expected, &self.usable).await;
        if let Ok(Some(stored)) = elsewhere {
            return Ok(Some(stored.data));
        }
        // A group stops counting a slice without a copy only if its object was found gone. Of others nothing is known,
        // so the source must answer.
        let is_removed = find(self.operator.cluster, self.name)?.state == SourceState::Removed;
        let data = if expected.recorded_in.is_empty() || is_removed {
            self.fetch_from_source(expected).await?
        } else {
            self.ask_source(expected)
                .await
                .map_err(|error| self.unproved(expected, error))?
        };
        if data.is_none() {
            elsewhere?;
        }
        Ok(data)
    }

    async fn read_again(&self, expected: &Expected) -> Result<StoredSlice> {
        let stored = self.first_copy(expected, &self.homes(expected)).await?;
        stored.ok_or_else(|| self.unproved(expected, "its copy has just vanished from its bucket"))
    }

    /// The regions where a copy of the slice counts. Nothing protects a copy elsewhere, which is only a leftover.
    fn homes(&self, expected: &Expected) -> Vec<u16> {
        let origin = expected.blob.id.origin;
        // The blobs of a region that was removed or given up may have been rescued into any bucket.
        if !self.usable.contains(&origin) {
            return self.usable.clone();
        }
        let mut regions = vec![origin];
        // A neighbour need not be adopted: its groups keep any copy that may be the last.
        if expected.slice.object.source != self.name {
            regions.extend(self.recorded_besides(expected, origin));
        }
        regions
    }

    fn recorded_besides(&self, expected: &Expected, region: u16) -> Vec<u16> {
        let mut regions = self.usable.clone();
        regions.retain(|other| *other != region && expected.recorded_in.contains(other));
        regions
    }

    /// The first sound copy in these regions. Fails if there is none, and a bucket has not answered.
    async fn first_copy(&self, expected: &Expected, regions: &[u16]) -> Result<Option<StoredSlice>> {
        let mut absence = Ok(None);
        for &region in regions {
            match self
                .insist(|| self.store.stored_slice(&expected.blob, Region(region)))
                .await
            {
                Ok(Some(data)) => return Ok(Some(StoredSlice { region, data })),
                Ok(None) => {}
                Err(error) => absence = Err(self.unproved(expected, error)),
            }
        }
        absence
    }

    /// The regions whose copies were made from other bytes than this one.
    async fn rivals(&self, expected: &Expected, stored: &StoredSlice) -> Result<Vec<u16>> {
        let mut rivals = Vec::new();
        for region in self.recorded_besides(expected, stored.region) {
            let asking = self.insist(|| self.store.has_other_slice(&expected.blob, &stored.data, Region(region)));
            if asking.await.map_err(|error| self.unproved(expected, error))? {
                rivals.push(region);
            }
        }
        Ok(rivals)
    }

    async fn replace_rivals(&self, expected: &Expected, right: &StoredSlice) -> Result {
        for region in self.rivals(expected, right).await? {
            self.replace(expected, &right.data, region).await?;
        }
        Ok(())
    }

    /// Gives all copies the source's bytes, and passes those to `test`. False if the source no longer has them.
    async fn compare_with_source(&self, slices: &[&Expected], test: &mut Option<ChecksumTest>) -> Result<bool> {
        for expected in slices {
            let mut stored = self.read_again(expected).await?;
            let Some(first) = self.fetch_from_source(expected).await? else {
                return Ok(false);
            };
            if first != stored.data {
                let Some(second) = self.fetch_from_source(expected).await? else {
                    return Ok(false);
                };
                if second == first {
                    self.replace(expected, &second, stored.region).await?;
                    stored = self.read_again(expected).await?;
                }
                if second != stored.data {
                    return Err(self.unproved(expected, "the source sends other bytes each time"));
                }
            }
            self.replace_rivals(expected, &stored).await?;
            if let Some(test) = test {
                test.update(content_of(expected, &stored.data));
            }
        }
        Ok(true)
    }

    async fn replace(&self, expected: &Expected, data: &Bytes, region: u16) -> Result {
        let SourceObject { source, key, .. } = &expected.slice.object;
        if let Purpose::Removal { .. } = self.purpose {
            let problem = format!(
                "files still need the objects of source {}, as no bucket has a sound copy of {} where it belongs: run \
                 `globalfs source adopt {source}` first",
                self.name,
                plain(key)
            );
            return Err(Failure::new(ErrorKind::Conflict, problem));
        }
        refuse_lost_region(self.operator.cluster, region, self.name)?;
        let putting = self.insist(|| self.store.replace_slice(&expected.blob, data.clone(), Region(region)));
        putting.await.map_err(|error| self.unproved(expected, error))?;

        let mut proof = self.proof.lock();
        proof.mended_slices += 1;
        proof.mended_bytes += expected.content_len();
        Ok(())
    }

    /// A file may have been deleted or moved since its group was read, so all groups are asked.
    async fn is_referenced(&self, expected: &Expected) -> Result<bool> {
        let Operator { cluster, client, .. } = *self.operator;
        let ids = [expected.blob.id];
        let asking = cluster.groups.iter().map(|group| client.places(group.id, &ids));
        let answers = try_join_all(asking).await.map_err(client_failure)?;
        Ok(answers.iter().flatten().any(Option::is_some))
    }

    /// `None` if the source no longer has the bytes.
    async fn ask_source(&self, expected: &Expected) -> datastore::Result<Option<Bytes>> {
        match self.store.slice_from_source(&expected.blob).await {
            Err(error) if error.is_object_gone() => Ok(None),
            answer => answer.map(Some),
        }
    }

    /// As `ask_source`, and also `None` if the proof does without the source.
    async fn fetch_from_source(&self, expected: &Expected) -> Result<Option<Bytes>> {
        let object = &expected.slice.object;
        if matches!(self.listings.lock().get(&object.source), Some(None)) {
            return Ok(None);
        }
        self.if_answered(object, self.ask_source(expected).await)
    }

    async fn checksum_test(&self, object: &SourceObject) -> Result<Option<ChecksumTest>> {
        let Some(listing) = self.listing(object)? else {
            return Ok(None);
        };
        self.if_answered(object, listing.checksum_test(object).await)
    }

    /// The source's answer about an object, or `None` if it has failed and the proof does without it.
    fn if_answered<T>(
        &self,
        object: &SourceObject,
        answer: std::result::Result<Option<T>, impl Display>,
    ) -> Result<Option<T>> {
        match answer {
            Ok(answer) => {
                if object.source == self.name {
                    *self.failing_since.lock() = None;
                }
                Ok(answer)
            }
            Err(error) => self.do_without_source(object, error).map(|()| None),
        }
    }

    fn listing(&self, object: &SourceObject) -> Result<Option<SourceListing>> {
        if let Some(listing) = self.listings.lock().get(&object.source) {
            return Ok(listing.clone());
        }
        match SourceListing::open(&find(self.operator.cluster, &object.source)?.bucket) {
            Ok(listing) => {
                self.listings
                    .lock()
                    .insert(object.source.clone(), Some(listing.clone()));
                Ok(Some(listing))
            }
            Err(error) => self.do_without_source(object, error).map(|()| None),
        }
    }

    /// Passes over a failure of a source, if the purpose allows that. It is asked about further objects until it has
    /// done nothing but fail for the operator's timeout.
    fn do_without_source(&self, object: &SourceObject, error: impl Display) -> Result {
        let source = &object.source;
        let (Purpose::Adoption { follows_adoption } | Purpose::Removal { follows_adoption }) = self.purpose;
        if source != self.name || !follows_adoption {
            let problem = format!(
                "keep the objects of source {}, because source {source} cannot be asked about {}: {error}",
                self.name,
                plain(&object.key)
            );
            return Err(Failure::new(ErrorKind::Incomplete, problem));
        }
        let failing_since = *self.failing_since.lock().get_or_insert_with(Instant::now);
        if failing_since.elapsed() > self.operator.timeout {
            self.listings.lock().insert(source.clone(), None);
        }
        if !self.has_warned.swap(true, Ordering::Relaxed) {
            self.operator.progress.warn(format!(
                "source {source} cannot be asked for all its checksums any more: {error}"
            ));
        }
        Ok(())
    }

    /// Repeats a request to a bucket for the operator's timeout, while it may still succeed.
    async fn insist<T, F: Future<Output = datastore::Result<T>>>(
        &self,
        request: impl Fn() -> F,
    ) -> datastore::Result<T> {
        let until = Instant::now() + self.operator.timeout;
        loop {
            match request().await {
                Err(error) if error.class() == ErrorClass::Retry && Instant::now() < until => sleep(RETRY_PAUSE).await,
                answer => return answer,
            }
        }
    }

    fn unproved(&self, expected: &Expected, reason: impl Display) -> Failure {
        let key = plain(&expected.slice.object.key);
        let problem = format!(
            "keep the objects of source {}, because the copy of {key} cannot be verified: {reason}",
            self.name
        );
        Failure::new(ErrorKind::Incomplete, problem)
    }

    fn lost(&self, expected: &Expected) -> Failure {
        let problem = format!(
            "a file still needs {} of source {}, which cannot be had there, and no bucket has a sound copy: `globalfs \
             fsck --online` names the file; import it again or remove it",
            plain(&expected.slice.object.key),
            self.name
        );
        match self.purpose {
            Purpose::Adoption { .. } => Failure::new(ErrorKind::Incomplete, problem),
            Purpose::Removal { .. } => Failure::new(ErrorKind::Conflict, problem),
        }
    }

    fn needed_by_neighbour(&self, expected: &Expected) -> Failure {
        let SourceObject { source, key, .. } = &expected.slice.object;
        let problem = format!(
            "files of source {source} still need objects in the folders of source {}, such as {}: keep the objects, run \
             `globalfs source adopt {source}`, and repeat this command",
            self.name,
            plain(key)
        );
        Failure::new(ErrorKind::Conflict, problem)
    }
}

/// A stored slice without the trailer that follows its content.
fn content_of<'d>(expected: &Expected, data: &'d [u8]) -> &'d [u8] {
    data.get(..expected.blob.content_len() as usize).unwrap_or(data)
}
