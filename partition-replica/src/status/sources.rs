//! What the node that leads the global group has seen of the *sources*, the buckets whose objects were imported as
//! files. That node repeats the *followed* imports; one repetition is a *pass*.

use serde::{Deserialize, Serialize};

/// What a node has seen of one source since it began to lead.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SourceStatus {
    /// The source's name.
    pub name: String,
    /// The pieces of files whose objects have changed or are gone. Each group names only its first ones.
    pub unreadable_slices: u64,
    /// Its followed imports.
    pub follows: Vec<FollowStatus>,
}

/// How current one followed import is, and what it costs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FollowStatus {
    /// The folder of the bucket.
    pub folder: String,
    /// The inode number of the directory that is imported into.
    pub directory: u64,
    /// The interval that was asked for.
    pub interval_seconds: u64,
    /// The time from the beginning of one pass to that of the next, after stretching.
    pub effective_interval_seconds: u64,
    /// When the last complete pass began: the files show all changes from before. `None` until the node has made one.
    pub current_as_of_unix_s: Option<u64>,
    /// The time since then, or else since the node took the import on.
    pub age_seconds: u64,
    /// Why the last pass has failed as a whole.
    pub problem: Option<String>,
    /// The files that the last complete pass has kept, because they were made or changed in the volume.
    pub conflicts: u64,
    /// The objects that it could not import.
    pub failed: u64,
    /// The path of the first of those, and the reason.
    pub first_failure: Option<String>,
    /// The requests of the last complete pass.
    pub requests_per_pass: SourceRequests,
    /// The requests of a day of such passes.
    pub requests_per_day: SourceRequests,
    /// The requests of all complete passes and refreshes on this node.
    pub requests_total: SourceRequests,
}

/// Requests to a source, by their price.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SourceRequests {
    /// Pages of listings.
    pub listings: u64,
    /// Requests for single objects.
    pub reads: u64,
}
