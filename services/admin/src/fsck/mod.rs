//! Checks a cluster's metadata and blobs, and reports inconsistencies.

mod buckets;
mod offline;
mod online;
mod rebuild;
mod report;
mod scan;
mod sources;
mod states;
pub mod tree;

use cluster::error::{ErrorKind, Failure};

pub use offline::check_offline;
pub use online::{Plan, Repair, check_online};
pub use report::{BucketSummary, Problem, Report};
pub(crate) use states::check_states;

fn failed(error: impl std::fmt::Display) -> Failure {
    Failure::new(ErrorKind::Other, error)
}
