//! The report of `globalfs fsck`.
//!
//! A *scan* reads the metadata of all groups and the buckets once. In a running cluster, an update in progress can look
//! like an inconsistency, so the report separates confirmed problems from uncertain ones. An *orphan* here is a blob
//! that no group refers to, not a removed file that is still open.

use std::collections::BTreeSet;

use metadata::check::{Orphan, Subject};
use metadata::wire::types::BlobId;
use multicast::ids::GroupId;
use serde_json::{Value, json};

/// An inconsistency.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The affected group, if any.
    pub group: Option<String>,
    /// The description.
    pub what: String,
    /// The affected file or directory, if there is one and it has a path.
    pub path: Option<String>,
    /// The nodes with an inconsistent replica, if the problem is specific to replicas.
    pub on: Vec<String>,
}

impl Problem {
    /// A problem outside any group.
    pub fn new(what: impl Into<String>) -> Problem {
        Problem {
            group: None,
            what: what.into(),
            path: None,
            on: Vec::new(),
        }
    }

    /// A problem in a group.
    pub fn of(group: &str, what: impl Into<String>) -> Problem {
        Problem {
            group: Some(group.to_owned()),
            ..Problem::new(what)
        }
    }

    fn json(&self) -> Value {
        json!({ "group": self.group, "what": self.what, "path": self.path })
    }
}

/// Totals of one bucket.
#[derive(Clone, Debug, Default)]
pub struct BucketSummary {
    /// The region's number.
    pub number: u16,
    /// The region's name.
    pub region: String,
    /// The number of blobs that were written in the region; copies from other regions do not count.
    pub blobs: u64,
    /// Total size of the blobs.
    pub bytes: u64,
    /// Blobs that nothing refers to, and that are old enough to be sure.
    pub orphans: Vec<BlobId>,
    /// Total size of `orphans`.
    pub orphan_bytes: u64,
    /// Number of unreferenced blobs that are too new to judge.
    pub undecided: u64,
}

impl BucketSummary {
    /// Counts a blob that no group knows.
    pub fn add_orphan(&mut self, orphan: Orphan) {
        if orphan.is_new {
            self.undecided += 1;
        } else {
            self.orphans.push(orphan.blob);
            self.orphan_bytes += orphan.len;
        }
    }
}

/// The result of one scan.
pub struct ScanResult {
    /// Per group: name, scanned node, log index and number of rows.
    pub groups: Vec<(String, String, u64, u64)>,
    /// The problems, each with the group and object it concerns.
    pub found: Vec<((GroupId, Subject), Problem)>,
    /// The buckets.
    pub buckets: Vec<BucketSummary>,
}

/// The result of the whole check.
#[derive(Default)]
pub struct Report {
    /// Whether the cluster was running.
    pub online: bool,
    /// Number of scans.
    pub scans: u32,
    /// Per group: name, scanned node, log index and number of rows.
    pub groups: Vec<(String, String, u64, u64)>,
    /// The buckets.
    pub buckets: Vec<BucketSummary>,
    /// Group and node of each fully inspected replica.
    pub inspected: BTreeSet<(String, String)>,
    /// Confirmed problems.
    pub problems: Vec<Problem>,
    /// Findings that an update in progress could also explain.
    pub uncertain: Vec<Problem>,
    /// Nodes, groups and buckets that could not be checked.
    pub missing: Vec<String>,
    /// Remarks that are not problems.
    pub notes: Vec<String>,
    /// Repairs carried out or planned.
    pub repairs: Vec<String>,
}

impl Report {
    /// The document that `fsck --json` prints.
    pub fn json(&self) -> Value {
        let groups = self
            .groups
            .iter()
            .map(|(name, node, index, rows)| json!({ "name": name, "node": node, "index": index, "rows": rows }));
        let buckets = self.buckets.iter().map(|bucket| {
            json!({
                "region": bucket.region, "blobs": bucket.blobs, "bytes": bucket.bytes,
                "unreferenced": bucket.orphans.len(), "unreferenced_bytes": bucket.orphan_bytes,
                "undecided": bucket.undecided,
            })
        });
        let list = |problems: &[Problem]| problems.iter().map(Problem::json).collect::<Vec<_>>();
        json!({
            "schema": 1, "online": self.online, "looks": self.scans,
            "groups": groups.collect::<Vec<_>>(), "buckets": buckets.collect::<Vec<_>>(),
            "problems": list(&self.problems), "uncertain": list(&self.uncertain),
            "missing": self.missing, "notes": self.notes, "repairs": self.repairs,
        })
    }
}
