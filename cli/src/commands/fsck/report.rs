//! The check's report, as text and as JSON.

use std::collections::BTreeSet;

use cluster::units::ByteSize;
use metadata::check::{Orphan, Subject};
use metadata::types::BlobId;
use multicast::ids::GroupId;
use serde_json::{Value, json};

use crate::exit::Exit;
use crate::output::{bold, green, red, say, yellow};

/// Problems shown on a terminal; JSON has all.
const SHOWN_MAX: usize = 100;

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
        Problem { group: None, what: what.into(), path: None, on: Vec::new() }
    }

    /// A problem in a group.
    pub fn of(group: &str, what: impl Into<String>) -> Problem {
        Problem { group: Some(group.to_owned()), ..Problem::new(what) }
    }

    fn json(&self) -> Value {
        json!({ "group": self.group, "what": self.what, "path": self.path })
    }

    fn line(&self) -> String {
        let group = self.group.as_ref().map(|group| format!("group {group}: ")).unwrap_or_default();
        let path = self.path.as_ref().map(|path| format!(": {}", bold(path))).unwrap_or_default();
        format!("  {group}{}{path}", self.what)
    }
}

/// Totals of one bucket.
#[derive(Clone, Debug, Default)]
pub struct BucketSummary {
    /// The region's number.
    pub number: u16,
    /// The region's name.
    pub region: String,
    /// Number of blobs.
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
    /// As in [`ScanResult`].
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
    /// The exit code.
    pub fn verdict(&self) -> Exit {
        match (self.problems.is_empty(), self.missing.is_empty() && self.uncertain.is_empty()) {
            (false, _) => Exit::Problems,
            (true, false) => Exit::Partly,
            (true, true) => Exit::Done,
        }
    }

    /// Prints the report on stdout.
    pub fn say(&self, as_json: bool) {
        if as_json {
            return say!("{}", self.json());
        }
        for (group, node, index, rows) in &self.groups {
            say!("group {group}: {rows} rows of {node} at index {index}");
        }
        for bucket in &self.buckets {
            say!("bucket of {}: {} blobs, {}", bucket.region, bucket.blobs, ByteSize(bucket.bytes));
        }
        for note in &self.notes {
            say!("{note}");
        }
        for missing in &self.missing {
            say!("{}", yellow(&format!("not looked at: {missing}")));
        }
        say_some(&yellow("Perhaps wrong, or an update that is not finished in the states on disk:"), &self.uncertain);
        say_some(&red(&format!("Wrong ({}):", self.problems.len())), &self.problems);
        for repair in &self.repairs {
            say!("{repair}");
        }
        if self.problems.is_empty() {
            say!("{}", green("nothing wrong was found"));
        }
    }

    fn json(&self) -> Value {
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

fn say_some(heading: &str, problems: &[Problem]) {
    if problems.is_empty() {
        return;
    }
    say!("{heading}");
    for problem in problems.iter().take(SHOWN_MAX) {
        say!("{}", problem.line());
    }
    if problems.len() > SHOWN_MAX {
        say!("  … and {} more: see --json", problems.len() - SHOWN_MAX);
    }
}
