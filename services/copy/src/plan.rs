//! The description of one copy.

use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure};
use datastore::BucketConfig;

use crate::location::Location;
use crate::state::Options;

/// What to copy where.
pub struct Plan {
    /// A file, or a directory whose entries are copied.
    pub source: Location,
    /// Created if it is missing.
    pub target: Location,
    /// With its current topology. Needed if either is in the volume. Its buckets are protected in any case.
    pub cluster: Option<Cluster>,
    /// This machine's region; needed as the cluster is, unless that has only one.
    pub region: Option<String>,
    /// The name of the client certificate; by default the region's.
    pub identity: Option<String>,
    /// How to reach foreign buckets. Its URL is ignored.
    pub buckets: BucketConfig,
    /// That endpoint is an S3 server, which must not get the data and tokens of other clouds.
    pub is_endpoint_only_for_s3: bool,
    /// An object of the right size is current if it is newer than its file, whatever its metadata say.
    pub trusts_upload_times: bool,
    /// How to copy.
    pub options: Options,
}

pub(crate) fn invalid(problem: String) -> Failure {
    Failure::new(ErrorKind::InvalidInput, problem)
}
