//! Reads and replaces single copies of a slice, for the proof that its source can be deleted.
//!
//! A *slice* is a blob that stands for a range of an imported object. Its *trailer* gives any content the checksum in
//! its descriptor. So if wrong bytes have once come from the source, their copy passes for the slice, and only a
//! comparison of contents or of trailers tells it from a right one. No cache is asked here, for the same reason.

use blob::TRAILER_BYTES;
use bytes::Bytes;
use object_store::path::Path;
use tokio::time::Instant;

use crate::bucket::failure::FailureKind;
use crate::{BlobRef, BlobStore, Error, Region, Result};

impl BlobStore {
    /// A slice as one region's bucket has it; `None` if that has no such object, or a damaged one.
    pub async fn stored_slice(&self, slice: &BlobRef, region: Region) -> Result<Option<Bytes>> {
        let backend = self.shared.backends.get(region).ok_or(Error::NoBucket { region })?;
        let path = Path::from(slice.id.object_path());
        let read = async {
            match backend
                .bucket
                .read(&path, slice.len_bytes.into(), self.shared.limits.stall_timeout)
                .await
            {
                Ok(data) => Ok(Some(data).filter(|data| slice.matches(data))),
                Err(failure) if [FailureKind::Missing, FailureKind::Corrupt].contains(&failure.kind) => Ok(None),
                Err(failure) => Err(failure),
            }
        };
        self.shared
            .ask_once(&backend, "read", slice.len_bytes as usize, read)
            .await
    }

    /// Whether a region has a copy of a slice that was made from other bytes than `data`, by their trailers.
    pub async fn has_other_slice(&self, slice: &BlobRef, data: &[u8], region: Region) -> Result<bool> {
        let backend = self.shared.backends.get(region).ok_or(Error::NoBucket { region })?;
        let path = Path::from(slice.id.object_path());
        let range = u64::from(slice.content_len())..u64::from(slice.len_bytes);
        let read = async {
            match backend.bucket.read_range(&path, range).await {
                Ok(trailer) => Ok(!data.ends_with(&trailer)),
                Err(failure) if failure.kind == FailureKind::Missing => Ok(false),
                Err(failure) => Err(failure),
            }
        };
        self.shared
            .ask_once(&backend, "read", TRAILER_BYTES as usize, read)
            .await
    }

    /// A slice as its source has it now.
    pub async fn slice_from_source(&self, slice: &BlobRef) -> Result<Bytes> {
        self.shared
            .fetch_from_source(slice, Instant::now() + self.shared.limits.deadline)
            .await
    }

    /// Puts a slice over whatever a region's bucket has of that name.
    pub async fn replace_slice(&self, slice: &BlobRef, data: Bytes, region: Region) -> Result<()> {
        let backend = self.shared.backends.get(region).ok_or(Error::NoBucket { region })?;
        self.shared.confirm(&backend).await?;
        let path = Path::from(slice.id.object_path());
        self.shared
            .ask_once(&backend, "write", 0, backend.bucket.put_over(&path, data))
            .await
    }
}
