//! The what-if part of `doctor`: reports what would stop, and what would be lost, if any one server, disk, bucket or
//! region failed now.
//!
//! Each failure is evaluated against the observed facts; nothing is switched off. A group's *fate* is the result for
//! its metadata: the group continues, stops, loses its newest updates, or is lost. The risk to file contents is
//! estimated from the group's data policy and from a sample of its blobs. Regions can share a bucket, so a bucket is
//! identified by its *host*, the region in which it stands.

use std::collections::{BTreeMap, BTreeSet};

use cluster::config::{Cluster, Node};
use maintenance_core::promise::{BucketHealth, Facts, Fate, GroupFacts, Promise, judge};
use metadata::wire::copies::BlobSample;
use metadata::wire::registry::Intent;
use multicast::ids::GroupId;

use super::Point;
use crate::names::{region_name, region_names};
use crate::promises::{Remedy, some_of};
use crate::status::voters::more_servers;

/// The fewest voters, or regions, that keep a quorum when one of them is lost.
const REDUNDANT: usize = 3;

/// The observations against which the failures are evaluated.
pub(super) struct Losses<'a> {
    pub cluster: &'a Cluster,
    pub facts: &'a Facts,
    /// The nodes that answer.
    pub live: Vec<&'a Node>,
    /// The paths of each group's top directories, by which the report names the group.
    pub places: BTreeMap<GroupId, Vec<String>>,
    /// A sample of each group's blobs, by their region of origin. A group that has not answered is absent.
    pub samples: BTreeMap<GroupId, Vec<(u16, BlobSample)>>,
    /// At least one tree or group has a promise.
    pub has_promises: bool,
    /// The intents of the trees that leave the volume's regions out.
    pub only_trees: Vec<&'a Intent>,
}

impl Losses<'_> {
    /// The report's lines on all kinds of failure, in the order in which they are shown.
    pub(super) fn points(&self) -> Vec<Point> {
        // Fates are ordered from the best to the worst, so `max` is the worst outcome of losing any one.
        let by_node = self.fates(|group| {
            group
                .members
                .iter()
                .map(|lost| group.fate(|member| member.node == lost.node))
                .max()
        });
        let by_region = self.fates(|group| {
            group
                .members
                .iter()
                .map(|lost| group.fate(|member| member.region == lost.region))
                .max()
        });

        let buckets = self.of_buckets();
        let regions = self.of_regions(&by_region, buckets.severity != super::Severity::Good);
        self.of_lost_blobs()
            .into_iter()
            .chain([self.of_servers(&by_node), self.of_disks(&by_node), buckets, regions])
            .chain(self.of_cuts())
            .collect()
    }

    /// What each region can read while it is cut off from the others. A cut loses nothing, so this is no warning.
    fn of_cuts(&self) -> Vec<Point> {
        const TOPIC: &str = "If one is cut off";
        // Regions that can read the same groups share one line.
        let mut readers: BTreeMap<Vec<GroupId>, Vec<String>> = BTreeMap::new();
        for &region in self.facts.regions.keys().filter(|_| self.facts.regions.len() > 1) {
            let is_here = |id: &GroupId| {
                let mut members = self.facts.groups.get(id).into_iter().flat_map(|group| &group.members);
                members.any(|member| member.region == region && member.is_up)
            };
            // Every path lookup begins in the global group, so other groups are of no use without a replica of it.
            let near = self
                .facts
                .groups
                .keys()
                .copied()
                .filter(|id| is_here(id) && is_here(&GroupId::GLOBAL));
            readers
                .entry(near.collect())
                .or_default()
                .push(region_name(self.cluster, region));
        }

        let point = |(near, regions): (Vec<GroupId>, Vec<String>)| {
            let far = Vec::from_iter(self.facts.groups.keys().filter(|id| !near.contains(id)));
            let names = match far.len() {
                _ if near.is_empty() => {
                    return Point::good(TOPIC, format!("{} can read only what is cached", some_of(regions)));
                }
                0 => "all names".to_owned(),
                count if count <= near.len() => format!("the names outside {}", self.name(far)),
                _ => format!("only the names in {}", self.name(&near)),
            };
            Point::good(
                TOPIC,
                format!(
                    "{} can read {names}, with the contents that are stored there",
                    some_of(regions)
                ),
            )
        };
        readers.into_iter().map(point).collect()
    }

    /// Reports contents that are lost already, because a scrub has found no copy of them.
    fn of_lost_blobs(&self) -> Option<Point> {
        let has_lost = |id: &&GroupId| {
            self.samples[id]
                .iter()
                .flat_map(|(_, sample)| &sample.blobs)
                .any(|(_, places)| places.stored.is_empty())
        };
        let places = self.name(self.samples.keys().filter(has_lost));
        let what = format!("some contents in {places} are in no bucket");
        let remedy = Remedy::advice("`globalfs data status` names the files: write them again, or remove them.");
        let is_problem = true;
        (!places.is_empty()).then(|| Point::concern("Already lost", (is_problem, what, remedy)))
    }

    /// The groups that would not continue, each with its worst fate.
    fn fates(&self, worst: impl Fn(&GroupFacts) -> Option<Fate>) -> BTreeMap<GroupId, Fate> {
        let all = self
            .facts
            .groups
            .iter()
            .map(|(id, group)| (*id, worst(group).unwrap_or(Fate::Lost)));
        all.filter(|(_, fate)| *fate != Fate::Continues).collect()
    }

    /// Lists groups for the user: by their top directories if those are known, or else by their names.
    pub(super) fn name<'g>(&self, groups: impl IntoIterator<Item = &'g GroupId>) -> String {
        let of_group = |id: &GroupId| {
            self.places
                .get(id)
                .cloned()
                .unwrap_or_else(|| vec![format!("group {}", self.cluster.group_name(*id))])
        };
        some_of(groups.into_iter().flat_map(of_group))
    }

    /// The command that adds a region.
    fn new_region(&self) -> &'static str {
        if self.cluster.token_roster().is_some() {
            "globalfs join --region NAME --bucket URL"
        } else {
            "globalfs region add"
        }
    }

    /// One clause for each kind of permanent loss among these fates.
    fn lost(&self, fates: &BTreeMap<GroupId, Fate>) -> Vec<String> {
        let clause = |(fate, what): (Fate, &str)| {
            let names = self.name(fates.keys().filter(|id| fates[id] == fate));
            (!names.is_empty()).then(|| format!("{what} {names}"))
        };
        let all = if self.cluster.backup_key.is_some() {
            "only the backup may be left of"
        } else {
            "all files can be lost in"
        };
        [
            (Fate::Lost, all),
            (Fate::LosesNewest, "the newest changes without --sync can be lost in"),
        ]
        .into_iter()
        .filter_map(clause)
        .collect()
    }

    /// A server is down for a while. `fates` has the groups that the loss of one node could stop.
    fn of_servers(&self, fates: &BTreeMap<GroupId, Fate>) -> Point {
        const TOPIC: &str = "If a server dies";
        if fates.is_empty() {
            return Point::good(TOPIC, "work continues");
        }

        let mut remedy = Remedy::default();
        for id in fates.keys() {
            match self.new_voters(*id) {
                Ok(nodes) => {
                    remedy = nodes.iter().fold(remedy, |remedy, node| {
                        remedy.then(&["group", "add-voter", &self.cluster.group_name(*id), &node.name])
                    })
                }
                Err(advice) => remedy.advice = advice.into(),
            }
        }
        Point::warning(
            TOPIC,
            format!("work can stop in {} until it is back", self.name(fates.keys())),
            remedy,
        )
    }

    /// The nodes in a group's own regions that would bring it to three voters, or else advice for the operator.
    fn new_voters(&self, id: GroupId) -> Result<Vec<&Node>, &'static str> {
        let group = &self.facts.groups[&id];
        let voters = Vec::from_iter(group.members.iter().filter(|member| member.is_voter));
        if voters.is_empty() || voters.iter().any(|voter| !voter.is_up) {
            return Err("Start or replace the nodes that are down.");
        }

        if self.cluster.is_planned(&self.cluster.group_name(id)) {
            return Err(more_servers(self.cluster));
        }

        let is_near = |node: &&Node| {
            voters
                .iter()
                .any(|voter| voter.region == self.cluster.region_number(&node.region))
        };
        let free = self
            .live
            .iter()
            .copied()
            .filter(is_near)
            .filter(|node| voters.iter().all(|voter| voter.node != node.id));
        let new = Vec::from_iter(free.take(REDUNDANT.saturating_sub(voters.len())));
        if voters.len() + new.len() < REDUNDANT {
            Err(more_servers(self.cluster))
        } else {
            Ok(new)
        }
    }

    /// A node's disk is lost for good. `fates` is the same as for `of_servers`.
    fn of_disks(&self, fates: &BTreeMap<GroupId, Fate>) -> Point {
        const TOPIC: &str = "If its disk dies";
        match self.lost(fates).join("; ") {
            lost if lost.is_empty() => Point::good(TOPIC, "nothing is lost"),
            lost => Point::warning(TOPIC, lost, Remedy::default()),
        }
    }

    /// Whether a group may have contents whose only sound copy is in the bucket of `host`.
    fn depends_on_bucket(&self, id: GroupId, host: u16) -> bool {
        let obligations = self.facts.groups[&id].obligations.as_ref();
        let trees = self
            .only_trees
            .iter()
            .filter(|tree| tree.top.home == id || tree.groups.contains(&id));
        let mut tree_policies = trees.map(|tree| &tree.policy.regions);
        if obligations
            .is_some_and(|owed| !owed.has_blobs_without_copy && self.has_copies_outside(id, &owed.policy, host))
            && tree_policies.all(|regions| self.has_copies_outside(id, regions, host))
        {
            return false;
        }

        // Otherwise the sample decides. A blob that an incomplete sample omits may exist only at its origin. The blobs of a
        // region that was given up or removed may have been rescued into any one bucket, which no row records.
        let is_there = |region: &u16| {
            self.facts
                .regions
                .get(region)
                .is_none_or(|region| region.bucket_host == host)
        };
        let is_at_risk = |(origin, sample): &(u16, BlobSample)| {
            let mut stored = sample.blobs.iter().map(|(_, places)| &places.stored);
            (is_there(origin) && !sample.is_complete)
                || stored.any(|stored| stored.iter().any(is_there) && !self.facts.outlives_bucket(stored, host))
        };
        self.samples
            .get(&id)
            .is_none_or(|samples| samples.iter().any(is_at_risk))
    }

    /// Whether the contents that a group keeps in these regions outlive the bucket of `host`.
    fn has_copies_outside(&self, id: GroupId, regions: &[u16], host: u16) -> bool {
        // A region has all contents if a promise of copies in that region alone would be kept.
        let mut complete = regions.to_vec();
        complete.retain(|region| judge(&Promise::of_group(id, &[*region]), self.facts).is_empty());
        self.facts.outlives_bucket(&complete, host)
    }

    /// A bucket is lost with all its blobs.
    fn of_buckets(&self) -> Point {
        const TOPIC: &str = "If a bucket dies";
        let hosts = BTreeSet::from_iter(self.facts.regions.values().map(|region| region.bucket_host));
        let pairs = self
            .facts
            .groups
            .keys()
            .flat_map(|id| hosts.iter().map(|host| (*id, *host)));
        let at_risk = pairs.filter(|(id, host)| self.depends_on_bucket(*id, *host));
        let (sampled, unsampled): (Vec<_>, Vec<_>) = at_risk.partition(|(id, _)| self.samples.contains_key(id));
        let (groups, sole_copy_hosts): (BTreeSet<GroupId>, BTreeSet<u16>) = sampled.into_iter().unzip();

        // A group without a sample is reported as unknown.
        let silent = self.name(&BTreeSet::from_iter(unsampled.iter().map(|(id, _)| *id)));
        let caveat = (!unsampled.is_empty())
            .then(|| format!("the losses in {silent} are unknown: no replica has answered in time"));
        if let Some(caveat) = caveat.clone().filter(|_| groups.is_empty()) {
            return Point::warning(TOPIC, caveat, Remedy::default());
        }

        // Copies protect only if the policy spans at least two distinct buckets.
        let is_copied = |group: &GroupFacts| {
            let policy = group.obligations.iter().flat_map(|obligations| &obligations.policy);
            BTreeSet::from_iter(policy.filter_map(|region| Some(self.facts.regions.get(region)?.bucket_host))).len() > 1
        };
        let are_all_copied = self.facts.groups.values().all(is_copied);
        let usable = hosts.iter().copied().filter(|host| {
            self.facts
                .regions
                .get(host)
                .is_some_and(|region| region.bucket != BucketHealth::Failing)
        });
        let remedy = match region_names(self.cluster, &Vec::from_iter(usable.take(2))) {
            _ if are_all_copied => Remedy::default(),
            names if names.len() == 2 => {
                Remedy::command(&["data", "set", "/", "--add", &names.join(",")]).then(&["data", "status", "--wait"])
            }
            _ => Remedy::advice(format!("Add a second bucket with `{}`.", self.new_region())),
        };

        match (groups.is_empty(), are_all_copied) {
            (true, true) => Point::good(TOPIC, "only contents whose copies are still under way are lost"),
            (true, false) => Point::warning(
                TOPIC,
                "every stored blob has a copy, but new contents without a data policy get one copy",
                remedy,
            ),
            (false, _) => {
                let which = if self.has_promises {
                    "contents that no kept promise covers"
                } else {
                    "contents"
                };
                let buckets = some_of(sole_copy_hosts.iter().map(|host| region_name(self.cluster, *host)));
                let caveat = caveat.map(|caveat| format!("; {caveat}")).unwrap_or_default();
                Point::warning(
                    TOPIC,
                    format!(
                        "{which} can be lost in {}: their only copy is in {buckets}{caveat}",
                        self.name(&groups)
                    ),
                    remedy,
                )
            }
        }
    }

    /// A region is lost with its nodes and its bucket. `has_single_copies` is true if the loss of a bucket alone may
    /// lose contents.
    fn of_regions(&self, fates: &BTreeMap<GroupId, Fate>, has_single_copies: bool) -> Point {
        const TOPIC: &str = "If a region dies";
        let mut clauses = self.lost(fates);
        clauses.extend(
            has_single_copies
                .then(|| "so can contents that are only in its bucket".to_owned())
                .filter(|_| !clauses.is_empty()),
        );
        let stopped = self.name(fates.keys().filter(|id| fates[id] != Fate::Lost));
        clauses.extend((!stopped.is_empty()).then(|| format!("work can stop in {stopped} until a failover")));
        if clauses.is_empty() {
            return Point::good(TOPIC, "work continues, and no more is lost than with its bucket");
        }

        let regions = BTreeSet::from_iter(self.live.iter().map(|node| node.region.as_str()));
        let loses_all_replicas = fates.values().any(|fate| *fate == Fate::Lost);
        let remedy = match (regions.len(), loses_all_replicas) {
            // The risk may come from the nodes that are down, which another point reports.
            _ if self.live.len() < self.cluster.nodes.len() => Remedy::default(),
            // Two regions that follow every group leave a replica after the loss of either.
            (2.., true) => regions.iter().take(2).fold(Remedy::default(), |remedy, region| {
                remedy.then(&["region", "follow", region])
            }),
            (REDUNDANT.., _) => {
                Remedy::advice("Protect the directories that must go on with `globalfs place set --survive`.")
            }
            _ => Remedy::advice(format!(
                "Add a region with `{}`: two keep the files, and three keep working.",
                self.new_region()
            )),
        };
        Point::warning(TOPIC, clauses.join("; "), remedy)
    }
}
