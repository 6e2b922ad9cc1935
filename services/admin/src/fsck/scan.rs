//! One pass over all groups and buckets.
//!
//! Every replica is checked in itself. One replica of each group also supplies *facts*: what the checks across groups
//! and buckets need to know of its rows. Those checks run at the end, in `Scan::conclude`.

use std::collections::{BTreeMap, BTreeSet};

use cluster::config::Cluster;
use cluster::error::Result;
use maintenance::spill::Spill;
use metadata::check::{CrossCheck, ScanFact, Subject, Violation};
use metadata::wire::types::InodeId;
use multicast::ids::GroupId;
use partition_replica::inspect::StatePosition;

use super::failed;
use super::report::{BucketSummary, Problem, ScanResult};

/// The maximum number of inodes whose paths are resolved for the report.
const PATHS_MAX: usize = 1000;

/// Accumulates the findings of one pass.
pub struct Scan<'c> {
    cluster: &'c Cluster,
    /// Collects the facts for the checks across groups and buckets.
    cross: CrossCheck<Spill>,
    /// Per group: the node whose replica supplied the facts, and that replica's position.
    taken: BTreeMap<GroupId, (String, StatePosition)>,
    /// Per group: the number of rows of the replica that supplies the facts.
    rows: BTreeMap<GroupId, u64>,
    /// Violations within a group, each with the nodes whose replicas show it.
    wrong: BTreeMap<Violation, Vec<String>>,
    /// The buckets that were listed completely.
    stored: Vec<BucketSummary>,
}

impl<'c> Scan<'c> {
    pub fn new(cluster: &'c Cluster) -> Self {
        let cross = CrossCheck::<Spill>::default();
        Scan {
            cluster,
            cross,
            taken: BTreeMap::new(),
            rows: BTreeMap::new(),
            wrong: BTreeMap::new(),
            stored: Vec::new(),
        }
    }

    /// Records an item from a node's replica. `facts` says that this replica supplies its group's facts, and must be
    /// true for only one replica per group. Of the other replicas, only violations are kept.
    pub fn see(
        &mut self,
        group: GroupId,
        node: &str,
        facts: bool,
        seen: ScanFact,
    ) -> std::result::Result<(), metadata::Error> {
        match seen {
            ScanFact::Rows(rows) => *self.rows.entry(group).or_default() += if facts { rows } else { 0 },
            ScanFact::Wrong { about, what } => {
                self.wrong
                    .entry(Violation { group, about, what })
                    .or_default()
                    .push(node.to_owned());
            }
            fact if facts => self.cross.add(group, fact)?,
            _ => {}
        }
        Ok(())
    }

    /// Marks a group's facts as complete. `standing` is the log position of the state that they came from.
    pub fn finish_group(&mut self, group: GroupId, node: &str, standing: StatePosition) {
        self.taken.insert(group, (node.to_owned(), standing));
    }

    /// Records a blob found in a bucket.
    pub fn add_blob(&mut self, seen: ScanFact) -> std::result::Result<(), metadata::Error> {
        self.cross.add(GroupId::GLOBAL, seen)
    }

    /// Declares that all blobs which a region has written have been recorded, wherever they are.
    pub fn finish_origin(&mut self, origin: u16) {
        self.cross.listed(origin);
    }

    /// Marks a bucket's listing as complete.
    pub fn finish_bucket(&mut self, origin: u16, stored: BucketSummary) {
        self.cross.listed(origin);
        self.stored.push(stored);
    }

    /// Whether the scanned states form a consistent cut: no multi-group command is half executed.
    pub fn is_of_one_moment(&self) -> bool {
        StatePosition::are_of_one_moment(self.taken.iter().map(|(group, (_, standing))| (*group, standing)))
    }

    /// Runs the checks across groups, once everything is recorded.
    pub fn conclude(mut self) -> Result<ScanResult> {
        let mut found = self.wrong;
        if self
            .cluster
            .groups
            .iter()
            .any(|group| !self.taken.contains_key(&group.id))
        {
            self.cross.lacks_groups(self.taken.keys().copied());
        }
        self.cross
            .finish(&mut |violation| {
                found.entry(violation).or_default();
            })
            .map_err(failed)?;
        let inodes = found.keys().filter_map(|violation| match violation.about {
            Subject::Inode(ino) => Some(ino),
            Subject::Group | Subject::Blob(_) => None,
        });
        let inodes: BTreeSet<InodeId> = inodes.take(PATHS_MAX).collect();
        let paths = self.cross.paths(&inodes).map_err(failed)?;
        let cluster = self.cluster;
        let problem = |(violation, nodes): (Violation, Vec<String>)| {
            let Violation { group, about, what } = violation;
            let path = match about {
                Subject::Inode(ino) => paths.get(&ino).cloned(),
                Subject::Group | Subject::Blob(_) => None,
            };
            let name = cluster.group_name(group);
            let on = if nodes.is_empty() {
                String::new()
            } else {
                format!(" (on {})", nodes.join(", "))
            };
            (
                (group, about),
                Problem {
                    group: Some(name),
                    what: format!("{what}{on}"),
                    path,
                    on: nodes,
                },
            )
        };
        for orphan in self.cross.orphans() {
            if let Some(stored) = self
                .stored
                .iter_mut()
                .find(|stored| stored.number == orphan.blob.origin)
            {
                stored.add_orphan(*orphan);
            }
        }
        let rows = self.rows;
        let groups = self.taken.into_iter().map(|(group, (node, standing))| {
            (
                cluster.group_name(group),
                node,
                standing.index.0,
                rows.get(&group).copied().unwrap_or_default(),
            )
        });
        Ok(ScanResult {
            groups: groups.collect(),
            found: found.into_iter().map(problem).collect(),
            buckets: self.stored,
        })
    }
}
