//! One node's checks of one bucket: reading its stamp (the object that names its owner), testing that it can be
//! written, and stamping it anew if it has lost its stamp.

use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use cluster::config::{Cluster, Region};
use cluster::error::Result;
use datastore::{Bucket, BucketConfig};
use fs_client::connect;
use partition_replica::status::BucketReport;

/// A bucket that has lost its stamp gets a new one after this time, in which its old contents may come back.
const ADOPTION_DELAY: Duration = Duration::from_secs(30);

/// What a node remembers about a bucket between probes.
#[derive(Default)]
pub(super) struct Prober {
    /// The last handle, with its configuration. That of an object store is reused, with its connection and its token,
    /// until reading the stamp fails. A directory is opened anew each time.
    kept: Option<(BucketConfig, Bucket)>,
    /// When that handle last passed the write check.
    written: Option<Instant>,
    /// When the last sample was taken, or else when one was first considered.
    sampled: Option<Instant>,
    /// When the bucket was first seen to have lost its stamp.
    unstamped_since: Option<Instant>,
    /// For a bucket that is a directory: the device on which it last had its stamp.
    device: Option<u64>,
}

impl Prober {
    /// Reads the bucket's stamp into `report`. Only a warden in the bucket's region also runs the write check, once per
    /// `write_interval`. `was_stamped` says that the bucket is known to have had a stamp.
    pub(super) async fn check(
        &mut self,
        cluster: &Cluster,
        region: &Region,
        report: &mut BucketReport,
        write_interval: Duration,
        was_stamped: bool,
    ) -> Result<Bucket> {
        let is_host = report.is_own && report.is_warden;
        let (bucket, device) = self.open(region, is_host).await?;
        let owner = cluster.owner_of_bucket(region)?;
        report.stamp = bucket.stamp_id(&owner).await?;
        // The handle remembers a test object that it could not delete. A new handle would leave another each time.
        self.kept = Some((region.bucket.clone(), bucket.clone()));

        let has_lost_stamp = was_stamped && report.stamp.is_none();
        if is_host
            && !region.is_read_only()
            && (has_lost_stamp || self.written.is_none_or(|at| at.elapsed() >= write_interval))
        {
            bucket.check().await?;
            self.written = Some(Instant::now());
        }

        if !has_lost_stamp {
            self.unstamped_since = None;
            self.device = device.filter(|_| report.stamp.is_some());
        } else if self.unstamped_since.get_or_insert_with(Instant::now).elapsed() >= ADOPTION_DELAY {
            // An empty directory may be the mount point of a disk that is missing.
            let is_same_disk =
                device.is_none() || self.device.map_or(region.bucket.create, |known| Some(known) == device);
            let has_nodes = cluster.nodes.iter().any(|node| node.region == region.name);
            if is_same_disk && report.is_warden && (report.is_own || !has_nodes) {
                // Opening the bucket in this way stamps it.
                report.stamp = connect::open_bucket(cluster, region).await?.stamp_id(&owner).await?;
            }
        }

        Ok(bucket)
    }

    /// Returns a handle of the bucket, and its device if it is a directory.
    async fn open(&mut self, region: &Region, may_create: bool) -> Result<(Bucket, Option<u64>)> {
        if let Some((_, bucket)) = self
            .kept
            .take()
            .filter(|(config, _)| *config == region.bucket && !config.is_folder())
        {
            return Ok((bucket, None));
        }

        self.written = None;
        let config = BucketConfig {
            create: region.bucket.create && may_create,
            ..region.bucket.clone()
        };
        // A directory on a network file system blocks for as long as its server is away.
        let open = move || {
            let bucket = Bucket::configure(&config)?;
            let folder = config
                .is_folder()
                .then(|| std::fs::metadata(config.url.trim_start_matches("file://")));
            Ok((bucket, folder.map(|folder| folder.map_or(0, |folder| folder.dev()))))
        };
        tokio::task::spawn_blocking(open).await?
    }

    /// Whether to take a sample now. If so, the next interval begins.
    pub(super) fn is_sample_due(&mut self, interval: Duration, is_demanded: bool) -> bool {
        let is_due = is_demanded || self.sampled.get_or_insert_with(Instant::now).elapsed() >= interval;
        if is_due {
            self.sampled = Some(Instant::now());
        }
        is_due
    }
}
