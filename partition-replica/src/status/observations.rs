//! The part of a node's status that comes from looking outside the node.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{BucketStatus, SourceStatus};

/// What a node's services have seen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Observations {
    /// The last probe of each bucket.
    pub buckets: Vec<BucketReport>,
    /// The number of promises (protections that users have asked for) with each verdict, if the node leads the global
    /// group.
    pub promises: BTreeMap<String, u64>,
    /// When the node's certificate expires.
    pub certificate_expires_unix_s: Option<u64>,
    /// Equal for nodes that run on one kernel.
    pub machine: Option<String>,
    /// The nodes that this node dials by TCP, because UDP does not pass.
    pub tunnelled: Vec<String>,
    /// Set while the node lays out the cluster's replicas.
    pub layout: Option<LayoutReport>,
    /// Why the node refuses updates, if a restore or a failover has continued without it.
    pub superseded: Option<String>,
    /// The buckets from which files were imported, if the node leads the global group.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sources: Vec<SourceStatus>,
}

/// The last round of the planner, the task that chooses the members of groups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LayoutReport {
    /// The servers on which the planner could place replicas.
    pub servers: Vec<String>,
    /// The steps that the planner is working on; none once the layout is as it should be.
    pub steps: Vec<String>,
    /// Why one of the steps has failed.
    pub problem: Option<String>,
}

/// One node's probe of one bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BucketReport {
    /// The name of the bucket's region.
    pub region: String,
    /// The node is in the bucket's region.
    pub is_own: bool,
    /// The node is the one that samples, scrubs and refills the bucket.
    pub is_warden: bool,
    /// How often `region set` had replaced the bucket.
    pub generation: u32,
    /// The id in the bucket's *stamp*, the object that names its owner, if the bucket has one.
    pub stamp: Option<String>,
    /// Why the node cannot use the bucket.
    pub problem: Option<String>,
    /// A blob of the last sample was missing from the bucket.
    pub lacks_blobs: bool,
    /// The number of the last [request](ProbeRequests) before the probe.
    pub round: u64,
}

impl Observations {
    /// The status of the bucket of this node's region, if the node is that bucket's warden.
    pub(crate) fn own_bucket(&self) -> Option<BucketStatus> {
        let own = self.buckets.iter().find(|report| report.is_own && report.is_warden)?;
        Some(BucketStatus {
            region: own.region.clone(),
            problem: own.problem.clone(),
        })
    }
}

/// Numbers the requests to probe the buckets, so that a caller can tell whether a report is newer than its request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProbeRequests {
    /// The number of the last request.
    pub round: u64,
    /// The number of the last request that has also asked for a sample of blobs.
    pub sampling_round: u64,
}

impl ProbeRequests {
    /// Records a request, and returns its number.
    pub(crate) fn add(&mut self, samples: bool) -> u64 {
        self.round += 1;
        if samples {
            self.sampling_round = self.round;
        }
        self.round
    }
}
