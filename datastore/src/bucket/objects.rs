//! Puts and gets of single objects.
//!
//! Servers differ in whether they support conditional puts, verify the checksums of uploads, and serve ranges. The code
//! here finds that out, records it in the bucket's capabilities, and does without what is missing. Except in a local
//! folder, a slow get or put of a new object may be *hedged*: sent again while the first is still under way.

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use object_store::path::Path;
use object_store::{
    Attribute, GetOptions, GetRange, GetResult, GetResultPayload, ObjectStoreExt, PutMode, PutOptions, PutResult,
};
use tokio::time::{Instant, timeout};

use super::buffers::Buffer;
use super::failure::{Failure, FailureKind, is_not_implemented, is_range_ignored, may_be_checksum_mismatch};
use super::following::VerifyByCrc;
use super::transport::{BodyCrc32c, DamageInTransit};
use super::{Bucket, CHECK_STEP_TIMEOUT, Capabilities};
use crate::block::{TABLE_ATTRIBUTE, has_blocks};
use crate::checksummed::Checksummed;
use crate::progress::{self, Meter, Progress};
use crate::{BlobRef, BlockTable};

/// A get without a response after this time is always repeated: usually the request is slow, not the bucket.
const HEDGE_DELAY_MAX: Duration = Duration::from_secs(2);
/// Damaged puts that a server must refuse in a row. One refusal could be chance.
const REFUSALS_MIN: u32 = 2;
/// This many stall timeouts in a row end a download even while other transfers move.
const STALLS_MAX: u32 = 6;

/// How a server has answered a put that tries its checksums.
#[derive(PartialEq)]
enum Verdict {
    Stored,
    Mismatch,
    Other,
}

impl Bucket {
    /// The progress of this process's uploads and downloads.
    pub(crate) fn transfers(&self) -> &Progress {
        &self.capabilities.transfers
    }

    /// Puts an object that must not exist yet ([`FailureKind::Exists`]); it is durable when this returns.
    pub(crate) async fn put_new(&self, path: &Path, data: impl Into<Checksummed>) -> Result<(), Failure> {
        let data = data.into();
        if !self.capabilities.lacks_conditional_put.load(Ordering::Relaxed) {
            let options = self.put_options(PutMode::Create, &data);
            let put = || self.store.put_opts(path, data.bytes().into(), options.clone());
            let put = match self.folder {
                Some(_) => put().await,
                None => {
                    self.transfers()
                        .record(self.capabilities.hedges.of_puts(data.len()).run(None, put))
                        .await
                }
            };
            match put {
                Err(error) if is_not_implemented(&error) => {
                    self.capabilities.lacks_conditional_put.store(true, Ordering::Relaxed)
                }
                Err(error) => return Err(Failure::of_put(error)),
                Ok(put) => {
                    self.note_version(&put);
                    return Ok(());
                }
            }
        }
        // Two writers never share a name, so checking and then putting is not a race.
        match self.store.head(path).await {
            Ok(_) => Err(Failure::new(FailureKind::Exists, "the object already exists")),
            Err(object_store::Error::NotFound { .. }) => self.put_over(path, data).await,
            Err(error) => Err(Failure::from(error)),
        }
    }

    /// Puts an object over whatever is there.
    pub(crate) async fn put_over(&self, path: &Path, data: impl Into<Checksummed>) -> Result<(), Failure> {
        let data = data.into();
        let options = self.put_options(PutMode::Overwrite, &data);
        let put = self.store.put_opts(path, data.bytes().into(), options);
        let put = self.transfers().record(put).await.map_err(Failure::of_put)?;
        self.note_version(&put);
        Ok(())
    }

    fn put_options(&self, mode: PutMode, data: &Checksummed) -> PutOptions {
        let mut options = PutOptions::from(mode);
        options.extensions.insert(BodyCrc32c(data.crc32c()));
        if has_blocks(data.len()) {
            options.attributes.insert(
                Attribute::Metadata(TABLE_ATTRIBUTE.into()),
                BlockTable::of(data).encode().into(),
            );
        }
        if self.capabilities.checks_crc.get() == Some(&true) {
            options.extensions.insert(VerifyByCrc);
        }
        options
    }

    /// Finds out which checksums the server compares with the body, by repeating a put that has just succeeded with a
    /// damaged body. Returns `None` if the server was too busy to tell; the bucket's next check then tries again.
    pub(super) async fn test_upload_checksums(&self, path: &Path, content: &Bytes) -> Option<()> {
        let Capabilities {
            checks_crc,
            checks_uploads,
            lacks_conditional_put,
            ..
        } = &*self.capabilities;
        let mode = if lacks_conditional_put.load(Ordering::Relaxed) {
            PutMode::Overwrite
        } else {
            PutMode::Create
        };
        let put = async |options: PutOptions| {
            self.retry("write to it", || self.put_on_trial(path, content, options.clone()))
                .await
                .ok()
        };
        let refuses_damage = async |mut options: PutOptions| {
            options.extensions.insert(DamageInTransit);
            for _ in 0..REFUSALS_MIN {
                if put(options.clone()).await? != Verdict::Mismatch {
                    return Some(false);
                }
            }
            Some(true)
        };

        if checks_crc.get().is_none() {
            let mut options = PutOptions::from(mode.clone());
            options.extensions.insert(VerifyByCrc);
            // A server that does not know the CRC may refuse every such put.
            let is_checked = refuses_damage(options.clone()).await? && put(options).await? == Verdict::Stored;
            if *checks_crc.get_or_init(|| is_checked) {
                let _ = checks_uploads.set(true);
            }
        }
        if checks_uploads.get().is_none() {
            let _ = checks_uploads.set(refuses_damage(mode.into()).await?);
        }
        Some(())
    }

    /// Puts a test object next to `beside`, and deletes it again. Fails only if the server throttles.
    async fn put_on_trial(&self, beside: &Path, content: &Bytes, options: PutOptions) -> Result<Verdict, Failure> {
        // Some stores allow one write a second to each key.
        let path = Path::from(format!("{beside}-{:08x}", rand::random::<u32>()));
        let verdict = match timeout(
            CHECK_STEP_TIMEOUT,
            self.store.put_opts(&path, content.clone().into(), options),
        )
        .await
        {
            Ok(Ok(_)) => Verdict::Stored,
            Ok(Err(error)) if may_be_checksum_mismatch(&error) => return Ok(Verdict::Mismatch),
            Ok(Err(error)) => match Failure::from(error) {
                failure if failure.throttled => return Err(failure),
                _ => Verdict::Other,
            },
            Err(_) => Verdict::Other,
        };

        let _ = timeout(
            CHECK_STEP_TIMEOUT,
            self.retry("delete from it", || self.delete_one(&path)),
        )
        .await;
        Ok(verdict)
    }

    /// Google numbers every object, whether it keeps old ones or not; S3 calls the only version of an object `null`.
    fn note_version(&self, put: &PutResult) {
        if put.version.as_ref().is_some_and(|version| version != "null") && !self.url.starts_with("gs:") {
            self.capabilities.keeps_versions.store(true, Ordering::Relaxed);
        }
    }

    /// Checks the length of an object that was just put, unless the server is known to verify uploads itself.
    pub(crate) async fn verify_put(&self, path: &Path, len_bytes: u64) -> Result<(), Failure> {
        if self.capabilities.checks_uploads.get() == Some(&true) {
            return Ok(());
        }
        let stored = self.store.head(path).await.map_err(Failure::of_put)?.size;
        if stored == len_bytes {
            return Ok(());
        }
        Err(Failure::corrupt(format!(
            "the bucket stored {stored} of {len_bytes} bytes"
        )))
    }

    /// Starts a get and waits for the response to begin.
    pub(super) async fn answer(&self, path: &Path, options: GetOptions) -> object_store::Result<GetResult> {
        let get = || self.store.get_opts(path, options.clone());
        match self.folder {
            Some(_) => get().await,
            None => self.capabilities.hedges.of_gets().run(Some(HEDGE_DELAY_MAX), get).await,
        }
    }

    /// The whole object, which must be `len_bytes` long. Never holds more than that; fails when nothing arrives for
    /// `stall_timeout`.
    pub(crate) async fn read(&self, path: &Path, len_bytes: u64, stall_timeout: Duration) -> Result<Bytes, Failure> {
        let found = self
            .unless_stalled(stall_timeout, self.answer(path, GetOptions::default()))
            .await??;
        if found.meta.size != len_bytes {
            return Err(Failure::corrupt(format!(
                "the object has {} bytes instead of {len_bytes}",
                found.meta.size
            )));
        }
        self.receive(found, len_bytes, stall_timeout).await
    }

    /// A short range of an object, not verified.
    pub(crate) async fn read_range(&self, path: &Path, range: Range<u64>) -> Result<Bytes, Failure> {
        Ok(self.store.get_range(path, range).await?)
    }

    /// False for a server that has ignored a range.
    pub(crate) fn serves_blocks(&self) -> bool {
        !self.capabilities.ignores_ranges.load(Ordering::Relaxed)
    }

    /// A range of a blob, not verified yet, with the blob's table. `None` if the bucket cannot give both.
    pub(crate) async fn read_blocks(
        &self,
        path: &Path,
        blob: &BlobRef,
        range: &Range<u32>,
        stall_timeout: Duration,
    ) -> Result<Option<(BlockTable, Bytes)>, Failure> {
        let bounds = GetRange::Bounded(range.start.into()..range.end.into());
        let answer = self.answer(
            path,
            GetOptions {
                range: Some(bounds),
                ..GetOptions::default()
            },
        );
        let found = match self.unless_stalled(stall_timeout, answer).await? {
            Err(error) if is_range_ignored(&error) => {
                if !self.capabilities.ignores_ranges.swap(true, Ordering::Relaxed) {
                    let bucket = self.url();
                    tracing::warn!(
                        bucket,
                        "the server ignores `Range`, so small reads fetch whole blobs; check its proxy"
                    );
                }
                return Ok(None);
            }
            found => found?,
        };
        let table = found.attributes.get(&Attribute::Metadata(TABLE_ATTRIBUTE.into()));
        let Some(table) = table
            .and_then(|text| BlockTable::decode(text))
            .filter(|table| table.describes(blob))
        else {
            return Ok(None);
        };
        Ok(Some((
            table,
            self.receive(found, range.len() as u64, stall_timeout).await?,
        )))
    }

    /// Awaits the next part of a response. On a saturated link, TCP lets some connections starve for a while, so a
    /// timeout is tolerated while other transfers with the bucket move.
    pub(super) async fn unless_stalled<T>(
        &self,
        stall_timeout: Duration,
        part: impl Future<Output = T>,
    ) -> Result<T, Failure> {
        let began = Instant::now();
        let mut part = std::pin::pin!(part);
        for _ in 0..STALLS_MAX {
            match timeout(stall_timeout, &mut part).await {
                Ok(part) => return Ok(part),
                Err(_) if self.transfers().has_moved_within(stall_timeout / 2) => progress::credit(began),
                Err(_) => break,
            }
        }
        Err(Failure::slow(stall_timeout))
    }

    /// The body of a response, which must be `len_bytes` long.
    pub(super) async fn receive(
        &self,
        found: GetResult,
        len_bytes: u64,
        stall_timeout: Duration,
    ) -> Result<Bytes, Failure> {
        let short = |len: usize| Failure::corrupt(format!("the bucket returned {len} of {len_bytes} bytes"));
        if let GetResultPayload::File(..) = found.payload {
            // Read the file in one call: as a stream it comes in small pieces, each through another thread.
            let whole = found.bytes().await?;
            return if whole.len() as u64 == len_bytes {
                Ok(whole)
            } else {
                Err(short(whole.len()))
            };
        }
        let mut stream = found.into_stream();
        let mut whole = Buffer::default();
        let mut meter = Meter::default();
        while let Some(piece) = self.unless_stalled(stall_timeout, stream.next()).await? {
            let piece = piece?;
            if let Some(since) = meter.count(piece.len()) {
                self.transfers().add(since);
            }
            if whole.len() as u64 + piece.len() as u64 > len_bytes {
                return Err(Failure::corrupt(format!(
                    "the bucket returned more than {len_bytes} bytes"
                )));
            }
            if piece.len() as u64 == len_bytes {
                return Ok(piece);
            }
            if whole.is_empty() {
                whole = Buffer::with_capacity(usize::try_from(len_bytes).unwrap_or(0));
            }
            whole.extend_from_slice(&piece);
        }
        if whole.len() as u64 == len_bytes {
            Ok(whole.freeze())
        } else {
            Err(short(whole.len()))
        }
    }
}
