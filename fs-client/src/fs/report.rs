//! The file system's part of a [`MountReport`].

use super::Fs;
use crate::activity::{BucketReport, CacheReport, MountReport};

impl Fs {
    /// Reports this client's activity. The counts of the kernel's requests are left out, because only the FUSE layer
    /// has them.
    pub fn report(&self) -> MountReport {
        let mut report = MountReport {
            open_files: self.table.open_keys().lock().len() as u64,
            ..self.volume.report()
        };
        let Some(blobs) = &self.blobs else { return report };
        let bucket = |status: datastore::BucketStatus| BucketReport {
            region: blobs
                .store
                .region_name(status.region)
                .unwrap_or_else(|| status.region.0.to_string()),
            // A bucket is `paused` while its circuit breaker is open, after consecutive failures.
            is_up: !status.paused,
            traffic: status.traffic,
        };
        report.buckets = blobs.store.status().into_iter().map(bucket).collect();
        let cache = blobs.store.cache().map(datastore::Cache::status);
        report.cache = cache.map(|cache| CacheReport {
            bytes: cache.bytes,
            hits: cache.hits,
            misses: cache.misses,
        });
        let far = blobs
            .store
            .status()
            .into_iter()
            .filter(|status| blobs.store.is_far(status.region));
        report.cross_region_bytes = far
            .map(|status| status.traffic.read_bytes + status.traffic.written_bytes)
            .sum();
        report.unread_bytes = blobs.store.unread_bytes();
        report.uploading_bytes = blobs.uploader.status().bytes as u64;
        report
    }
}
