//! One region's bucket: single attempts, no retries, no verification of blobs.
//!
//! `Bucket` also checks that a bucket is usable, and only the steps of such a check are retried here. A check writes,
//! reads and deletes a *probe* object, and compares the *stamp*: a small object that names the cluster and region that
//! own the bucket. A bucket with its owner's stamp is *marked*. The stamp is checked before anything is written or
//! deleted, because other processes cannot find blobs in a wrong bucket, and a cluster deletes blobs that it does not
//! know.

pub(crate) mod amendment;
pub(crate) mod backend;
pub(crate) mod breaker;
pub(crate) mod buffers;
pub(crate) mod claims;
pub(crate) mod clouds;
pub(crate) mod config;
pub(crate) mod connect;
mod credentials;
pub(crate) mod description;
pub(crate) mod failure;
mod folder;
mod following;
pub(crate) mod foreign;
mod hedge;
mod http_client;
mod key_formats;
pub(crate) mod keys;
pub(crate) mod limiter;
pub(crate) mod link;
mod listing;
mod named;
pub(crate) mod object_checksum;
mod objects;
mod odd_keys;
#[cfg(test)]
mod s3_tests;
mod send_queues;
pub(crate) mod simulated;
pub(crate) mod source;
pub(crate) mod source_listing;
mod source_pages;
pub(crate) mod stamp;
mod throttle;
mod transport;

use std::fmt;
use std::path::Path as FilePath;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use backoff::Backoff;
use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::bucket::clouds::ServerTraits;
use crate::bucket::failure::{Failure, FailureKind, ignore_missing};
use crate::bucket::hedge::Hedges;
use crate::bucket::stamp::{STAMP, STAMP_LEN_MAX, Stamp};
use crate::progress::{self, Progress};
use crate::{BlobId, BucketConfig, Error, Owner, Region, Result};

/// Folder of the objects that [`Bucket::check`] writes.
const PROBE_FOLDER: &str = "probe";
/// How long each step of a check may take.
const CHECK_STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// Attempts per step of a check, for transient failures.
const CHECK_ATTEMPTS_MAX: u32 = 3;
/// Blobs listed to infer the owner of a bucket without a stamp.
const OWNER_SAMPLE_LEN: usize = 200;
/// Concurrent deletions where the store has no bulk delete.
pub(crate) const DELETIONS_AT_ONCE: usize = 32;
/// Objects in one bulk delete. Azure takes no more.
const BULK_DELETIONS: usize = 256;
/// Concurrent puts into a folder, whose disk has other work too.
const FOLDER_PUTS_MAX: usize = 8;
/// A folder with less free space may be filled by the uploads that are under way.
const NEARLY_FULL_BYTES: u64 = 256 << 20;

/// A folder or a bucket of an object store. Cheap to clone.
#[derive(Clone)]
pub struct Bucket {
    url: Arc<str>,
    store: Arc<dyn ObjectStore>,
    /// The path, if the bucket is a folder.
    folder: Option<Arc<FilePath>>,
    /// The configuration allows a bucket that has never been used (`create = true`).
    may_be_new: bool,
    ownership: Option<Arc<Ownership>>,
    capabilities: Arc<Capabilities>,
}

/// The expected owner of a bucket.
struct Ownership {
    owner: Owner,
    /// The bucket's stamp matches `owner`.
    is_confirmed: AtomicBool,
}

/// A bucket's features and permissions, as this process has observed them.
#[derive(Default)]
struct Capabilities {
    /// The server has rejected put-if-absent. Remembered so that no further blob is uploaded just to be rejected.
    lacks_conditional_put: AtomicBool,
    /// The server refuses a body that does not match its request's checksum, so a put needs no second request.
    checks_uploads: OnceLock<bool>,
    /// See [`ServerTraits::checks_crc`].
    checks_crc: OnceLock<bool>,
    /// The object of a check that has not been deleted. No further one is written until it is.
    undeleted_probe: Mutex<Option<Path>>,
    /// The server has answered a ranged get with the whole object.
    ignores_ranges: AtomicBool,
    hedges: Hedges,
    /// See [`Bucket::transfers`].
    transfers: Progress,
    /// The server has no bulk delete.
    deletes_singly: AtomicBool,
    /// The bucket retains overwritten and deleted objects.
    keeps_versions: AtomicBool,
    /// See [`Bucket::is_nearly_full`].
    is_nearly_full: AtomicBool,
    has_put: AtomicBool,
    has_read: AtomicBool,
}

/// An object in a bucket, as [`crate::BlobStore::list`] finds it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListedObject {
    /// A blob.
    Blob {
        /// Its name.
        id: BlobId,
        /// Its length in this bucket.
        len_bytes: u64,
        /// When it was put there.
        modified: SystemTime,
    },
    /// An object in the blobs' folder whose name is not a blob's.
    Foreign {
        /// The object's path in the bucket.
        path: String,
    },
}

impl Bucket {
    /// The bucket of a configuration, after checking that it can be used (see [`Bucket::check`]).
    pub async fn open(config: &BucketConfig) -> Result<Bucket> {
        let bucket = Bucket::configure(config)?;
        bucket.check().await?;
        Ok(bucket)
    }

    /// The bucket of a configuration, without asking it anything: for buckets of other regions, which may be out of
    /// reach at the moment. A folder must exist (or `create` be set).
    pub fn configure(config: &BucketConfig) -> Result<Bucket> {
        connect::connect(config)
    }

    /// Sets the expected owner. It is verified by [`Bucket::check`], or else before anything is written or deleted.
    #[must_use]
    pub fn owned_by(self, owner: Owner) -> Bucket {
        let ownership = Ownership {
            owner,
            is_confirmed: AtomicBool::new(false),
        };
        Bucket {
            ownership: Some(Arc::new(ownership)),
            ..self
        }
    }

    pub(crate) fn from_store(url: &str, store: Arc<dyn ObjectStore>, traits: ServerTraits) -> Bucket {
        let [checks_uploads, checks_crc] =
            [traits.checks_uploads, traits.checks_crc].map(|known| known.map(OnceLock::from).unwrap_or_default());
        let deletes_singly = traits.deletes_singly.into();
        Bucket {
            url: url.into(),
            store,
            folder: None,
            may_be_new: false,
            ownership: None,
            capabilities: Arc::new(Capabilities {
                checks_uploads,
                checks_crc,
                deletes_singly,
                ..Capabilities::default()
            }),
        }
    }

    pub(crate) fn from_folder(url: &str, store: Arc<dyn ObjectStore>, folder: &FilePath) -> Bucket {
        // This process flushes the files itself.
        let traits = ServerTraits {
            checks_uploads: Some(true),
            checks_crc: Some(false),
            deletes_singly: false,
        };
        Bucket {
            folder: Some(folder.into()),
            ..Bucket::from_store(url, store, traits)
        }
    }

    pub(crate) fn with_new_allowed(self, may_be_new: bool) -> Bucket {
        Bucket { may_be_new, ..self }
    }

    /// The same bucket with another store in front of its own.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn behind(&self, front: impl FnOnce(Arc<dyn ObjectStore>) -> Arc<dyn ObjectStore>) -> Bucket {
        Bucket {
            store: front(Arc::clone(&self.store)),
            ..self.clone()
        }
    }

    /// The bucket as configured; holds no secrets.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The bucket's own limit on concurrent puts.
    pub(crate) fn puts_max(&self) -> usize {
        if self.folder.is_some() {
            FOLDER_PUTS_MAX
        } else {
            usize::MAX
        }
    }

    /// Writes, reads back and deletes a small object. The error names the bucket, the step and what to do.
    ///
    /// A bucket with an expected owner must also have a matching stamp, or be unused and allowed to be new, or come
    /// from a release that wrote no stamps. In the last two cases the stamp is written now.
    pub async fn check(&self) -> Result<()> {
        self.inspect(false)
            .await?
            .iter()
            .for_each(|warning| tracing::warn!("{warning}"));
        Ok(())
    }

    /// As [`Bucket::check`], but returns its warnings. With `may_be_full`, a stamped bucket without room is only worth
    /// a warning: files must be removed to make room.
    pub fn inspect(&self, may_be_full: bool) -> BoxFuture<'_, Result<Vec<String>>> {
        Box::pin(async move {
            // Check the owner before writing anything.
            let is_marked = self.is_marked().await?;
            self.delete_probe().await?;

            // Write a probe. The step gives `Some(failure)` for a full bucket that is only worth a warning.
            let id: u128 = rand::random();
            let path = Path::from(format!("{PROBE_FOLDER}/{id:032x}"));
            let content = Bytes::from(format!("GlobalFS looked whether it can use this bucket ({id:032x}).\n"));
            let write = async || match self.put_new(&path, content.clone()).await {
                // An earlier attempt succeeded but its response was lost. The next step verifies the content.
                Err(failure) if failure.kind == FailureKind::Exists => Ok(None),
                Err(failure)
                    if may_be_full
                        && is_marked
                        && [FailureKind::Full, FailureKind::OverQuota].contains(&failure.kind) =>
                {
                    Ok(Some(failure))
                }
                put => put.map(|()| None),
            };
            if let Some(full) = self.check_step("write to it", write).await? {
                self.capabilities.is_nearly_full.store(true, Ordering::Relaxed);
                return Ok(vec![format!(
                    "bucket {} is full ({}); {}",
                    self.url,
                    full.reason,
                    full.advice(&self.url)
                )]);
            }

            // Read the probe back, and delete it even if the read fails.
            *self.capabilities.undeleted_probe.lock() = Some(path.clone());
            let read = self
                .check_step("read from it", async || {
                    let read = self.read(&path, content.len() as u64, CHECK_STEP_TIMEOUT).await?;
                    if read == content {
                        Ok(())
                    } else {
                        Err(Failure::corrupt("the data read back differs from the data written"))
                    }
                })
                .await;
            read.and(self.delete_probe().await)?;

            self.test_upload_checksums(&path, &content).await;
            self.note_put();
            self.note_read();
            self.measure_room().await;

            let mut warnings = Vec::new();
            if self.keeps_versions() {
                warnings.push(
                    "keeps every version: deleted and overwritten blobs still take space; add a lifecycle rule that \
                 expires old versions"
                        .to_owned(),
                );
            }
            if let Some(ownership) = self.ownership.as_ref().filter(|_| !is_marked) {
                self.mark(ownership, &mut warnings).await?;
            }
            Ok(warnings
                .iter()
                .map(|warning| format!("bucket {} {warning}", self.url))
                .collect())
        })
    }

    async fn delete_probe(&self) -> Result<()> {
        let Some(path) = self.capabilities.undeleted_probe.lock().clone() else {
            return Ok(());
        };
        self.check_step("delete from it", async || self.delete_one(&path).await)
            .await?;
        self.capabilities
            .undeleted_probe
            .lock()
            .take_if(|undeleted| *undeleted == path);
        Ok(())
    }

    /// The bucket's stamp, if it has one. No two buckets get the same.
    pub async fn stamp(&self) -> Result<Option<Bytes>> {
        self.check_step("read from it", async || self.read_stamp().await).await
    }

    /// The store's reason, if it refuses the credentials.
    pub async fn denial(&self) -> Option<String> {
        let failure = timeout(CHECK_STEP_TIMEOUT, self.read_stamp()).await.ok()?.err()?;
        [FailureKind::Denied, FailureKind::Revoked]
            .contains(&failure.kind)
            .then_some(failure.reason)
    }

    /// Fails unless the store says that a missing object is missing. Restores and the claim of a bucket depend on that.
    pub async fn check_missing_object(&self) -> Result<()> {
        let name = format!("{PROBE_FOLDER}/missing");
        let is_denied = self.check_step("read from it", async || match self.read_small(&name).await {
            Err(failure) if failure.kind == FailureKind::Denied => Ok(true),
            read => read.map(|_| false),
        });
        if !is_denied.await? {
            return Ok(());
        }

        let problem = "the store answers \"access denied\" for a missing object, so no restore would work; give the keys the \
                       list permission (s3:ListBucket) for the whole bucket, without a condition on the prefix";
        Err(connect::invalid(&self.url, problem))
    }

    /// Whether there is any object in the blobs' folder.
    pub async fn has_blobs(&self) -> Result<bool> {
        self.check_step("list it", async || {
            Ok(self.list(None).next().await.transpose()?.is_some())
        })
        .await
    }

    /// As [`Bucket::check`], for credentials that may only read: compares the stamp, if there is one.
    pub async fn check_readable(&self) -> Result<()> {
        match (self.stamp().await?, &self.ownership) {
            (Some(stamp), Some(ownership)) => self.compare(ownership, &stamp),
            _ => Ok(()),
        }
    }

    /// Runs one step of a check, with retries and a timeout for each attempt. `step` names it in the error.
    // With an `AsyncFnMut` bound, the compiler cannot prove that the callers' futures are `Send`.
    async fn check_step<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        step: &'static str,
        attempt: impl Fn() -> F,
    ) -> Result<T> {
        let timed = || {
            let attempt = progress::timeout(CHECK_STEP_TIMEOUT, attempt());
            async move { attempt.await.unwrap_or_else(|_| Err(Failure::slow(CHECK_STEP_TIMEOUT))) }
        };
        self.retry(step, timed).await
    }

    async fn retry<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        step: &'static str,
        attempt: impl Fn() -> F,
    ) -> Result<T> {
        let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(1));
        let mut attempts = 1;
        loop {
            let failure = match attempt().await {
                Ok(done) => return Ok(done),
                Err(failure) => failure,
            };
            if failure.kind != FailureKind::Transient || attempts == CHECK_ATTEMPTS_MAX {
                return Err(self.unusable(step, failure));
            }
            attempts += 1;
            tokio::time::sleep(backoff.next_pause(rand::random())).await;
        }
    }

    fn unusable(&self, step: &'static str, failure: Failure) -> Error {
        let (advice, class) = (failure.advice(&self.url), failure.kind.class());
        Error::Unusable {
            url: self.url.to_string(),
            step,
            reason: failure.reason,
            advice,
            class,
        }
    }

    /// Whether the bucket has its owner's stamp; true if no owner is expected. Fails on any other stamp, and on an
    /// unused folder unless the configuration allows a new bucket.
    async fn is_marked(&self) -> Result<bool> {
        let Some(ownership) = &self.ownership else {
            return Ok(true);
        };
        let stamp = self.check_step("read from it", async || match self.read_stamp().await {
            // The next step gives a better diagnosis. Also, without list permission S3 reports a missing object as
            // denied.
            Err(failure) if [FailureKind::Denied, FailureKind::Misconfigured].contains(&failure.kind) => Ok(None),
            stamp => stamp,
        });
        match stamp.await? {
            Some(stamp) => self.compare(ownership, &stamp).map(|()| true),
            None if self.is_bare() && !self.may_be_new => Err(Error::Absent {
                url: self.url.to_string(),
            }),
            None => Ok(false),
        }
    }

    fn compare(&self, ownership: &Ownership, stamp: &[u8]) -> Result<()> {
        if let Some(reason) = ownership.owner.objection(stamp) {
            return Err(self.unusable("use it for this region", Failure::new(FailureKind::Foreign, reason)));
        }
        ownership.is_confirmed.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Writes the stamp, if the bucket's blobs fit the owner. Only a conflicting stamp is an error: the bucket works
    /// without one.
    fn mark<'a>(&'a self, ownership: &'a Ownership, warnings: &'a mut Vec<String>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let (bucket, owner) = (self.url(), &ownership.owner);
            let sample = self.list(None).take(OWNER_SAMPLE_LEN).collect::<Vec<_>>();
            let found = timeout(CHECK_STEP_TIMEOUT, sample)
                .await
                .unwrap_or_else(|_| vec![Err(Failure::slow(CHECK_STEP_TIMEOUT))]);
            let mut origins = Vec::new();
            for listed in found {
                match listed {
                    Ok(ListedObject::Blob { id, .. }) => origins.push(Region(id.origin)),
                    Ok(ListedObject::Foreign { .. }) => {}
                    Err(Failure { reason, .. }) => {
                        warnings.push(format!(
                        "cannot be listed ({reason}), so neither `fsck` nor the sweep can examine it; check the list \
                         permission"
                    ));
                        return Ok(());
                    }
                }
            }

            if !origins.is_empty() && !origins.iter().any(|origin| owner.is_home_of(*origin)) {
                warnings.push(format!("of {owner} holds only other regions' blobs; check its `url`"));
                return Ok(());
            }
            if origins.is_empty() && !self.may_be_new {
                warnings.push(format!(
                    "of {owner} was empty and is treated as new; if the region already has files, they cannot be read: \
                 check its `url`"
                ));
            }

            let stamp = match Stamp::new(owner).encode() {
                Ok(stamp) => stamp,
                Err(error) => {
                    tracing::error!(bucket, %error, "cannot encode the bucket's owner stamp; report this as a bug");
                    return Ok(());
                }
            };
            let marked = timeout(CHECK_STEP_TIMEOUT, self.put_new(&Path::from(STAMP), Bytes::from(stamp))).await;
            match marked.unwrap_or_else(|_| Err(Failure::slow(CHECK_STEP_TIMEOUT))) {
                Ok(()) => {
                    tracing::info!(bucket, %owner, "wrote the bucket's owner stamp");
                    ownership.is_confirmed.store(true, Ordering::Relaxed);
                    Ok(())
                }
                // Another process has stamped the bucket first.
                Err(failure) if failure.kind == FailureKind::Exists => match self.read_stamp().await {
                    Ok(Some(stamp)) => self.compare(ownership, &stamp),
                    _ => Ok(()),
                },
                Err(Failure { reason, .. }) => {
                    warnings.push(format!(
                        "has no owner stamp, which cannot be written ({reason}); check the write permission"
                    ));
                    Ok(())
                }
            }
        })
    }

    pub(crate) async fn read_stamp(&self) -> Result<Option<Bytes>, Failure> {
        self.read_small(STAMP).await
    }

    /// An object beside the blobs' folder, if it exists.
    pub(crate) async fn read_small(&self, name: &str) -> Result<Option<Bytes>, Failure> {
        self.read_up_to(name, STAMP_LEN_MAX).await
    }

    async fn read_up_to(&self, name: &str, bytes_max: u64) -> Result<Option<Bytes>, Failure> {
        let found = match self
            .answer(&Path::from(name), object_store::GetOptions::default())
            .await
            .map_err(Failure::from)
        {
            Err(failure) if failure.kind == FailureKind::Missing => return Ok(None),
            found => found?,
        };

        // An oversized object is returned as empty, and so reported as damaged.
        let len_bytes = found.meta.size;
        if len_bytes > bytes_max {
            return Ok(Some(Bytes::new()));
        }
        self.receive(found, len_bytes, CHECK_STEP_TIMEOUT).await.map(Some)
    }

    /// Fails if the stamp names another owner. Sends no request once the owner is confirmed.
    pub(crate) async fn verify(&self) -> Result<(), Failure> {
        let Some(ownership) = self
            .ownership
            .as_ref()
            .filter(|ownership| !ownership.is_confirmed.load(Ordering::Relaxed))
        else {
            return Ok(());
        };
        match self.read_stamp().await {
            Ok(Some(stamp)) => {
                if let Some(reason) = ownership.owner.objection(&stamp) {
                    return Err(Failure::new(FailureKind::Foreign, reason));
                }
                ownership.is_confirmed.store(true, Ordering::Relaxed);
                Ok(())
            }
            // No stamp: the bucket is from an earlier release, or on S3 without list permission.
            Ok(None) => Ok(()),
            Err(failure) if failure.kind == FailureKind::Denied => Ok(()),
            Err(failure) => Err(failure),
        }
    }

    /// Whether the object exists.
    pub(crate) async fn exists(&self, path: &Path) -> Result<bool, Failure> {
        match self.store.head(path).await {
            Ok(_) => Ok(true),
            Err(error) => ignore_missing(error).map(|()| false),
        }
    }

    /// The expected owner.
    pub(crate) fn owner(&self) -> Option<&Owner> {
        self.ownership.as_ref().map(|ownership| &ownership.owner)
    }

    /// Whether this is also the bucket of that region.
    pub(crate) fn is_home_of(&self, region: Region) -> bool {
        self.owner().is_some_and(|owner| owner.is_home_of(region))
    }

    /// False until the bucket's stamp has named the expected owner.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.ownership
            .as_ref()
            .is_none_or(|ownership| ownership.is_confirmed.load(Ordering::Relaxed))
    }

    /// As [`Bucket::verify`], but also fails without a stamp: an empty folder of the same path may be on any machine.
    pub(crate) async fn confirm(&self) -> Result<(), Failure> {
        self.verify().await?;
        let reason = "the bucket has no readable owner stamp, so it may not belong to the region: check its `url` and \
            credentials; an empty bucket gets its stamp from the region's first mount";
        if self.is_confirmed() {
            Ok(())
        } else {
            Err(Failure::new(FailureKind::Foreign, reason))
        }
    }

    /// Whether this is a folder that was never used as a bucket: its disk is not mounted, or it is local to this
    /// machine.
    pub(crate) fn is_bare(&self) -> bool {
        let Some(folder) = &self.folder else { return false };
        let traces = [STAMP, BlobId::FOLDER, PROBE_FOLDER, folder::TEMPORARY];
        traces.iter().all(|name| !folder.join(name).exists())
    }

    /// Whether responses so far show that the bucket retains overwritten and deleted objects.
    #[must_use]
    pub fn keeps_versions(&self) -> bool {
        self.capabilities.keeps_versions.load(Ordering::Relaxed)
    }

    pub(crate) fn is_folder(&self) -> bool {
        self.folder.is_some()
    }

    /// Whether the bucket was full when it was checked, or is a folder with little free space after the latest put.
    pub(crate) fn is_nearly_full(&self) -> bool {
        self.capabilities.is_nearly_full.load(Ordering::Relaxed)
    }

    /// Updates `is_nearly_full`. Only a folder's free space can be measured; any other bucket counts as having room.
    pub(crate) async fn measure_room(&self) {
        let Some(folder) = self.folder.clone() else {
            return self.capabilities.is_nearly_full.store(false, Ordering::Relaxed);
        };
        if let Ok(Ok(disk)) = tokio::task::spawn_blocking(move || rustix::fs::statvfs(&*folder)).await {
            // Some file systems report no size at all.
            let is_low = disk.f_blocks > 0 && disk.f_bavail.saturating_mul(disk.f_frsize) < NEARLY_FULL_BYTES;
            self.capabilities.is_nearly_full.store(is_low, Ordering::Relaxed);
        }
    }

    pub(crate) fn note_put(&self) {
        self.capabilities.has_put.store(true, Ordering::Relaxed);
    }

    pub(crate) fn note_read(&self) {
        self.capabilities.has_read.store(true, Ordering::Relaxed);
    }

    /// Whether a put by this process has ever succeeded.
    pub(crate) fn has_put(&self) -> bool {
        self.capabilities.has_put.load(Ordering::Relaxed)
    }

    /// Whether a read by this process has ever succeeded.
    pub(crate) fn has_read(&self) -> bool {
        self.capabilities.has_read.load(Ordering::Relaxed)
    }

    /// Deletes one object; one that is not there is fine.
    pub(crate) async fn delete_one(&self, path: &Path) -> Result<(), Failure> {
        self.store.delete(path).await.or_else(ignore_missing)
    }

    /// The objects that [`Bucket::delete_all`] deletes in the time of one request.
    pub(crate) fn deletions_at_once(&self) -> usize {
        if self.capabilities.deletes_singly.load(Ordering::Relaxed) {
            DELETIONS_AT_ONCE
        } else {
            BULK_DELETIONS
        }
    }

    /// Deletes many objects in as few requests as the store allows. `Ok` when none of them exists any more.
    pub(crate) async fn delete_all(&self, mut paths: Vec<Path>) -> Result<(), Failure> {
        if self.capabilities.deletes_singly.load(Ordering::Relaxed) {
            return self.delete_each(paths).await;
        }
        match self.delete_together(paths.clone()).await {
            Err(failure) if failure.unsupported => {
                // The lack of a bulk delete is noted after the first few single deletions, because deleting all may
                // take longer than the caller waits.
                let later = paths.split_off(paths.len().min(DELETIONS_AT_ONCE));
                self.delete_each(paths).await?;
                self.capabilities.deletes_singly.store(true, Ordering::Relaxed);
                self.delete_each(later).await
            }
            deleted => deleted,
        }
    }

    async fn delete_together(&self, paths: Vec<Path>) -> Result<(), Failure> {
        let mut stream = self
            .store
            .delete_stream(futures::stream::iter(paths.into_iter().map(Ok)).boxed());
        let mut first = Ok(());
        while let Some(deleted) = stream.next().await {
            first = first.and(deleted.map(|_| ()).or_else(ignore_missing));
        }
        first
    }

    async fn delete_each(&self, paths: Vec<Path>) -> Result<(), Failure> {
        let delete = |path: Path| async move { self.delete_one(&path).await };
        let deletions = futures::stream::iter(paths)
            .map(delete)
            .buffer_unordered(DELETIONS_AT_ONCE);
        deletions
            .fold(Ok(()), async |first: Result<(), Failure>, deleted| first.and(deleted))
            .await
    }

    /// Whether a listing can resume after its last object: object stores sort by name, folders do not.
    pub(crate) fn lists_in_order(&self) -> bool {
        self.folder.is_none()
    }

    /// The objects below `blobs/`, or below one shard of it.
    pub(crate) fn list(&self, shard: Option<u8>) -> BoxStream<'static, Result<ListedObject, Failure>> {
        self.list_behind(shard, None)
            .map(|found| found.map(|(_, listed)| listed))
            .boxed()
    }

    /// As [`Bucket::list`], with the objects' paths. Resumes after `last`, if that is given and the store sorts.
    pub(crate) fn list_behind(
        &self,
        shard: Option<u8>,
        last: Option<Path>,
    ) -> BoxStream<'static, Result<(Path, ListedObject), Failure>> {
        let prefix = match shard {
            None => Path::from(BlobId::FOLDER),
            Some(shard) => Path::from(format!("{}/{shard:02x}", BlobId::FOLDER)),
        };
        let found = match &last {
            Some(last) => self.store.list_with_offset(Some(&prefix), last),
            None => self.store.list(Some(&prefix)),
        };
        let listed = |found: object_store::Result<ObjectMeta>| -> Result<(Path, ListedObject), Failure> {
            let meta = found?;
            let listed = match BlobId::from_object_path(meta.location.as_ref()) {
                Ok(id) => ListedObject::Blob {
                    id,
                    len_bytes: meta.size,
                    modified: meta.last_modified.into(),
                },
                Err(_) => ListedObject::Foreign {
                    path: meta.location.to_string(),
                },
            };
            Ok((meta.location, listed))
        };
        // Some servers ignore the offset.
        let is_new = move |found: &Result<(Path, ListedObject), Failure>| match (found, &last) {
            (Ok((path, _)), Some(last)) => path > last,
            _ => true,
        };
        found
            .map(listed)
            .filter(move |found| futures::future::ready(is_new(found)))
            .boxed()
    }
}

impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Bucket").field("url", &self.url).finish_non_exhaustive()
    }
}
