//! Reads from a *source*: a bucket outside the cluster, whose objects were imported as files without being copied. The
//! blobs of such a file are *slices*: ranges of an object, which may later be copied into the cluster's own buckets.
//!
//! The source's owner may replace or delete an object at any time, and a file must never show bytes of two versions. So
//! a read names the imported ETag as its condition, and also compares the reply, because some servers ignore
//! conditions. If the condition fails, the store may still have the bytes: as an earlier version, or under the ETag that
//! new metadata have caused. They are then looked for, and read by their own *address*. A source is only ever read: this
//! type has no other requests.

use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use blob::{BlobRef, Slice, SourceObject};
use bytes::Bytes;
use lru::LruCache;
use object_store::GetOptions;
use object_store::path::Path;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::backend::Backend;
use super::breaker::{Admission, Permit};
use super::buffers::Buffer;
use super::connect;
use super::failure::{Failure, FailureKind, is_range_ignored};
use super::foreign::bare;
use super::object_checksum::ChecksumTest;
use super::source_pages::{Dialect, find_version};
use crate::store::StoreInner;
use crate::{BucketConfig, BucketStatus, Result};

/// While the local bucket lacks a source's slices, it is asked for only one in this many.
const PROBE_EVERY: u32 = 64;
/// The objects whose addresses are remembered, which spares each further slice two requests.
const ADDRESSES_MAX: NonZeroUsize = NonZeroUsize::new(1024).unwrap();

/// How a request names the imported bytes of an object.
#[derive(Clone, PartialEq, Eq)]
struct Address {
    etag: String,
    /// `None` for the present version.
    version: Option<String>,
}

/// Bytes of an object, as they have arrived.
struct Received {
    bytes: Bytes,
    /// They are the whole object, and differ from what seems to be its MD5.
    is_doubtful: bool,
}

/// A source as one process reads it.
pub(crate) struct Source {
    pub(crate) config: BucketConfig,
    backend: Backend,
    /// The number of further fetches that skip the local bucket, because it has lacked the last slice.
    skips_left: AtomicU32,
    /// The local bucket had the last slice for which it was asked.
    is_copied_here: AtomicBool,
    /// The nodes repeat some of its imports.
    pub(crate) is_followed: AtomicBool,
    /// The objects that have changed, and whose imported bytes the store still has.
    addresses: Mutex<LruCache<SourceObject, Address>>,
}

impl Source {
    /// Sends no request.
    pub(crate) fn open(config: &BucketConfig, store: &StoreInner) -> Result<Arc<Source>> {
        // A source belongs to no region, so it counts as local: no emulated link leads to it.
        let backend = Backend::new(
            store.local,
            connect::source(config)?,
            store.local,
            &store.link,
            &store.limits,
        );
        Ok(Arc::new(Source {
            config: config.clone(),
            backend,
            skips_left: AtomicU32::new(0),
            is_copied_here: AtomicBool::new(false),
            is_followed: AtomicBool::new(false),
            addresses: Mutex::new(LruCache::new(ADDRESSES_MAX)),
        }))
    }

    /// Whether the next fetch is to ask the source before the local bucket. Asking a bucket that lacks the slice would
    /// waste a round trip. Each call uses up one of `skips_left`.
    pub(crate) fn goes_first(&self) -> bool {
        self.skips_left
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1))
            .is_ok()
    }

    /// Records whether the local bucket had the slice for which it was asked.
    pub(crate) fn note_local_answer(&self, had_slice: bool) {
        self.skips_left
            .store(if had_slice { 0 } else { PROBE_EVERY }, Ordering::Relaxed);
        self.is_copied_here.store(had_slice, Ordering::Relaxed);
    }

    /// Whether its next slice will probably come from the local bucket.
    pub(crate) fn is_copied_here(&self) -> bool {
        self.is_copied_here.load(Ordering::Relaxed)
    }

    /// Asks the source's circuit breaker for the permit that a read needs.
    pub(crate) fn admit(&self) -> Admission<'_> {
        self.backend.breaker.admit()
    }

    pub(crate) fn status(&self) -> BucketStatus {
        self.backend.status()
    }

    /// A slice as the cluster stores it: its content from the source, followed by its *trailer*. The import chose the
    /// slice's checksum without reading the content, and the trailer is the four bytes that make that checksum right.
    pub(crate) async fn read_slice(
        &self,
        permit: Permit<'_>,
        (blob, slice): (&BlobRef, &Slice),
        deadline: Instant,
        stall_timeout: Duration,
    ) -> Result<Bytes, Failure> {
        let content = self
            .read(permit, (slice, 0..blob.content_len()), deadline, stall_timeout)
            .await?;
        let mut object = Buffer::with_capacity(blob.len_bytes as usize);
        object.extend_from_slice(&content);
        object.extend_from_slice(&blob::trailer(&content, blob.crc32c));
        Ok(object.freeze())
    }

    /// A range of a slice's content, usually in one request.
    pub(crate) async fn read(
        &self,
        permit: Permit<'_>,
        (slice, range): (&Slice, Range<u32>),
        deadline: Instant,
        stall_timeout: Duration,
    ) -> Result<Bytes, Failure> {
        let Backend { bucket, traffic, .. } = &self.backend;
        let wanted = slice.offset + u64::from(range.start)..slice.offset + u64::from(range.end);
        let attempt = async {
            let read = self.read_imported(&slice.object, wanted, stall_timeout).await;
            read.map_err(|failure| failure.of_imported(bucket.has_read()))
        };
        let content = self
            .backend
            .request_admitted(permit, deadline, range.len(), attempt)
            .await?;
        bucket.note_read();
        traffic.lock().read_bytes += content.len() as u64;
        Ok(content)
    }

    async fn read_imported(
        &self,
        object: &SourceObject,
        range: Range<u64>,
        stall_timeout: Duration,
    ) -> Result<Bytes, Failure> {
        let remembered = self.addresses.lock().get(object).cloned();
        let mut address = remembered.unwrap_or_else(|| Address {
            etag: object.tag.etag().to_owned(),
            version: None,
        });
        let first = match self.read_at(object, &address, &range, stall_timeout).await {
            Err(failure) if [FailureKind::Exists, FailureKind::Missing].contains(&failure.kind) => {
                let other = self.find_address(object).await?;
                address = other.filter(|other| *other != address).ok_or(failure)?;
                self.addresses.lock().put(object.clone(), address.clone());
                self.read_at(object, &address, &range, stall_timeout).await?
            }
            received => received?,
        };
        if !first.is_doubtful {
            return Ok(first.bytes);
        }

        // If two reads agree, the ETag is no MD5.
        let second = self.read_at(object, &address, &range, stall_timeout).await?;
        if second.is_doubtful && second.bytes != first.bytes {
            return Err(Failure::corrupt(
                "the source sends other bytes each time, and none has its checksum",
            ));
        }
        Ok(second.bytes)
    }

    async fn find_address(&self, object: &SourceObject) -> Result<Option<Address>, Failure> {
        let dialect = Dialect::of_url(&self.config.url);
        let Some(listed) = find_version(&*self.backend.bucket.store, dialect, object).await? else {
            return Ok(None);
        };
        Ok(listed.tag.map(|tag| Address {
            etag: tag.etag().to_owned(),
            version: listed.version,
        }))
    }

    async fn read_at(
        &self,
        object: &SourceObject,
        address: &Address,
        range: &Range<u64>,
        stall_timeout: Duration,
    ) -> Result<Received, Failure> {
        let bucket = &self.backend.bucket;
        let path = Path::parse(&object.key).map_err(|error| unusable(error.to_string()))?;
        let is_whole = *range == (0..object.size);
        let options = GetOptions {
            if_match: Some(format!("\"{}\"", address.etag)),
            version: address.version.clone(),
            range: if is_whole { None } else { Some(range.clone().into()) },
            ..GetOptions::default()
        };

        let response = match bucket
            .unless_stalled(stall_timeout, bucket.answer(&path, options))
            .await?
        {
            Ok(response) => response,
            Err(object_store::Error::Precondition { .. }) => return Err(changed()),
            Err(error) if is_range_ignored(&error) => return Err(unusable("the server ignores `Range`".into())),
            // A server that ignores the condition finds the range beyond the end of a shorter object.
            Err(error) if error.to_string().contains("416 Range Not Satisfiable") => return Err(changed()),
            Err(error) => return Err(error.into()),
        };
        let has_etag = response
            .meta
            .e_tag
            .as_deref()
            .is_some_and(|etag| bare(etag) == address.etag);
        if !has_etag || response.meta.size != object.size || response.range != *range {
            return Err(changed());
        }

        let test = if is_whole {
            ChecksumTest::of_md5(&object.tag, &response)
        } else {
            None
        };
        let bytes = bucket.receive(response, range.end - range.start, stall_timeout).await?;
        let is_doubtful = test.is_some_and(|mut test| {
            test.update(&bytes);
            !test.passes()
        });
        Ok(Received { bytes, is_doubtful })
    }
}

fn unusable(reason: String) -> Failure {
    Failure::new(FailureKind::Misconfigured, reason)
}

/// The kind is `Exists` because another object now has the name. Callers treat that as corrupt data.
fn changed() -> Failure {
    Failure::new(
        FailureKind::Exists,
        "the object has changed since its import: repeat `globalfs import`",
    )
}
