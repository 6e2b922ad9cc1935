//! The description of one copy.

use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure};
use datastore::BucketConfig;

use crate::imported::Imports;
use crate::location::{Location, Root};
use crate::state::Options;

/// What to copy where.
pub struct Plan {
    /// A file, or a directory whose entries are copied.
    pub source: Location,
    /// Created if it is missing.
    pub target: Location,
    /// The cluster, with its current topology. Required if source or target is in the volume. Whenever it is given, the
    /// copy is kept out of its buckets, and spares the objects that it has imported. So the topology must be known if
    /// the target is in a bucket.
    pub cluster: Option<Cluster>,
    /// This machine's region, for connecting to the cluster. It defaults to the region that the machine has joined, or
    /// to the cluster's only one.
    pub region: Option<String>,
    /// The name of the client certificate; by default the region's.
    pub identity: Option<String>,
    /// How to reach foreign buckets. Its URL is ignored.
    pub buckets: BucketConfig,
    /// The endpoint in `buckets` applies only to `s3://`, so that it does not get the data and tokens of other clouds.
    pub is_endpoint_only_for_s3: bool,
    /// An object of the right size is current if it is newer than its file, whatever its metadata say.
    pub trusts_upload_times: bool,
    /// How to copy.
    pub options: Options,
}

impl Plan {
    /// How to reach the foreign bucket with this URL.
    pub(crate) fn bucket(&self, url: &str) -> BucketConfig {
        let mut bucket = BucketConfig {
            url: url.to_owned(),
            ..self.buckets.clone()
        };
        if self.is_endpoint_only_for_s3 && !url.starts_with("s3://") {
            bucket.endpoint = None;
        }
        bucket
    }

    /// What the cluster has imported of the target's bucket. It is nothing if the target is not in a bucket.
    pub(crate) fn imports(&self) -> Imports {
        match (&self.cluster, &self.target.root) {
            (Some(cluster), Root::Bucket(url)) => Imports::of_bucket(cluster, &self.bucket(url)),
            _ => Imports::default(),
        }
    }
}

pub(crate) fn invalid(problem: String) -> Failure {
    Failure::new(ErrorKind::InvalidInput, problem)
}
