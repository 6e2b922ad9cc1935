//! `globalfs explain`: what the actions on a path cost from each region, and which of them still work if a region is
//! down.
//!
//! An *action* is a lookup, read, write, create or unlink. Its cost is computed from the groups that it involves, the
//! regions of their replicas, and the buckets that have the file's contents. Nothing is measured, and caches are
//! ignored.

mod cost;

use std::time::Duration;

use cluster::config::Cluster;
use fs_client::connect::members::Members;
use fs_client::{Client, Explanation};
use maintenance_core::promise::{BucketHealth, Fate};
use multicast::ids::GroupId;
use net::wan;
use serde_json::{Value, json};

use crate::names::region_name;
use crate::policies::InEffect;
use crate::promises::{self, Assessment};
use crate::status;

pub use cost::Cost;
pub use cost::Distances;

/// The document that `--json` prints.
pub fn document<'a>(cluster: &'a Cluster, path: &'a str, facts: Explanation, members: Members<'a>) -> Value {
    Report::new(cluster, path, facts, members).as_json()
}

/// The costs of one path.
pub struct Report<'a> {
    /// The cluster that holds the path.
    pub cluster: &'a Cluster,
    /// The path in the volume.
    pub path: &'a str,
    /// What the client has found out about the path: its inode, its groups, and the regions of its contents.
    facts: Explanation,
    distances: Distances<'a>,
    /// The distances are known, from an emulated network or from the nodes, so costs have a duration.
    pub has_distances: bool,
    /// The promises that cover the path, once it is [judged](Self::judged).
    pub promises: Vec<promises::Report>,
    /// The regions that are to keep the contents, once the path is judged and if its group has answered.
    pub in_effect: Option<InEffect>,
}

/// One row of the cost table: an action and the groups it involves.
pub struct Action<'a> {
    /// The action, in words.
    pub what: &'static str,
    /// The action's name in `--json`.
    key: &'static str,
    /// The groups that it involves.
    pub groups: &'a [GroupId],
    /// The action only reads, so any replica can answer. Otherwise it needs a primary and a quorum in each group.
    reads: bool,
    /// For each part of the content that is needed, the regions that have it.
    buckets: Vec<Vec<&'a str>>,
}

impl<'a> Report<'a> {
    /// Combines the facts about a path with the locations of replicas.
    pub fn new(cluster: &'a Cluster, path: &'a str, facts: Explanation, members: Members<'a>) -> Report<'a> {
        let matrix = cluster.wan.as_deref().and_then(|file| wan::read_file(file).ok());
        let has_distances = matrix.is_some();
        Report {
            cluster,
            path,
            facts,
            distances: Distances::new(members, matrix),
            has_distances,
            promises: Vec::new(),
            in_effect: None,
        }
    }

    /// Adds the verdicts on the promises that cover the path, and the distances that the nodes have measured. Copies in
    /// a bucket that is new or has lost contents no longer count as stored, but as pending.
    pub async fn judged(mut self, client: &Client) -> Self {
        let nodes = status::ask(client, self.cluster, Duration::from_secs(1)).await;
        let assessment = Assessment::make(client, self.cluster, &nodes).await;
        if !self.has_distances && cost::are_all_measured(self.cluster, &nodes) {
            self.distances = Distances::measured(self.cluster, self.distances.members, &nodes);
            self.has_distances = true;
        }

        let Explanation {
            attr,
            parent,
            content,
            pending,
            ..
        } = &mut self.facts;
        let above = client.fs().trees().ancestors(parent).await.unwrap_or_default();
        let way = Vec::from_iter(
            above
                .iter()
                .map(|dir| dir.ino)
                .chain([parent.ino])
                .chain(attr.as_ref().map(|attr| attr.ino)),
        );
        // A path that does not exist yet would get the policies of its directory.
        let mut existing = self.path;
        if attr.is_none()
            && let Some(last_slash) = existing.trim_end_matches('/').rfind('/')
        {
            existing = &existing[..=last_slash];
        }
        self.in_effect = InEffect::at(client, self.cluster, existing).await.ok();

        let mut group = Some(attr.as_ref().unwrap_or(parent).placement);
        if self.in_effect.as_ref().is_some_and(|in_effect| in_effect.only) {
            group = None;
        }
        self.promises = assessment.covering(&way, group);

        let is_void = |number: &u16| {
            assessment
                .facts
                .regions
                .get(number)
                .is_some_and(|region| matches!(region.bucket, BucketHealth::Suspect | BucketHealth::Unstamped))
        };
        pending.extend(content.iter().flatten().copied().filter(is_void));
        *content = content
            .iter()
            .map(|regions| regions.iter().copied().filter(|number| !is_void(number)).collect())
            .collect();
        self
    }

    /// The rows of the cost table. A lookup and a read share one row unless the file has contents in buckets.
    pub fn actions(&self) -> Vec<Action<'_>> {
        let facts = &self.facts;
        let read = |what, key, buckets| Action {
            what,
            key,
            groups: &facts.lookup_groups,
            reads: true,
            buckets,
        };
        let update = |what, key, groups| Action {
            what,
            key,
            groups,
            reads: false,
            buckets: Vec::new(),
        };
        let buckets = self.buckets();
        let mut actions = match buckets.is_empty() {
            true => vec![read("look up, read", "read", buckets)],
            false => vec![read("look up", "lookup", Vec::new()), read("read", "read", buckets)],
        };
        if facts.attr.is_some() {
            actions.push(update("write, chmod, truncate", "change", &facts.write_groups));
        }
        let what = if facts.attr.is_some() {
            "unlink, rename in place"
        } else {
            "create"
        };
        actions.push(update(what, "name", &facts.name_groups));
        actions
    }

    /// For each part of the file's content, the regions whose buckets have it. Regions that were removed or given up
    /// are left out.
    fn buckets(&self) -> Vec<Vec<&'a str>> {
        let usable = |number: &u16| {
            let region = self
                .cluster
                .regions
                .iter()
                .find(|region| region.number == *number && region.lost.is_none())?;
            let host = self.cluster.host_of_bucket(region);
            host.lost.is_none().then_some(host.name.as_str())
        };
        self.facts
            .content
            .iter()
            .map(|regions| regions.iter().filter_map(usable).collect())
            .collect()
    }

    /// The names of the regions that are still to get a copy of some of the content.
    fn pending(&self) -> Vec<String> {
        let present = self
            .facts
            .pending
            .iter()
            .filter(|number| !self.cluster.is_removed(**number));
        present.map(|number| region_name(self.cluster, *number)).collect()
    }

    /// A sentence about the buckets that have the content.
    pub fn describe_content(&self) -> String {
        let parts = self.buckets();
        let place = |regions: &Vec<&str>| match regions[..] {
            [] => "in no usable bucket".to_owned(),
            [region] => format!("in the bucket of {region}"),
            _ => format!("in the buckets of {}", regions.join(" and ")),
        };
        let stored = match &parts[..] {
            [] => {
                return "Content beyond the inline limit is in the bucket of its writer's region, and in the regions of \
                     its data policy."
                    .into();
            }
            [whole] => place(whole),
            _ => parts
                .iter()
                .map(|part| format!("partly {}", place(part)))
                .collect::<Vec<_>>()
                .join(", "),
        };
        let pending = match self.pending().join(", ") {
            regions if regions.is_empty() => regions,
            regions => format!("; copies to {regions} are pending"),
        };
        format!("The content is {stored}{pending}. The tables ignore caches.")
    }

    /// The cost of an action from a region; `None` if the region is cut off.
    pub fn cost(&self, action: &Action<'_>, from: &str) -> Option<Cost> {
        if !action.reads {
            return self.distances.update(action.groups, from);
        }
        Some(
            self.distances
                .read(action.groups, from)?
                .and(self.distances.fetch(&action.buckets, from)?),
        )
    }

    /// Whether the other regions can still perform the action when `lost` is down.
    pub fn works_without(&self, action: &Action<'_>, lost: &str) -> bool {
        let possible = |group: &GroupId| {
            let fate = self.distances.fate(*group, lost);
            if action.reads {
                fate != Fate::Lost
            } else {
                fate == Fate::Continues
            }
        };
        action.groups.iter().all(possible)
            && action
                .buckets
                .iter()
                .all(|part| part.iter().any(|region| *region != lost))
    }

    /// The names of groups, separated by commas.
    pub fn names(&self, groups: &[GroupId]) -> String {
        groups
            .iter()
            .map(|group| self.cluster.group_name(*group))
            .collect::<Vec<_>>()
            .join(", ")
    }

    /// Where the path lives, in words.
    pub fn lives(&self) -> String {
        let facts = &self.facts;
        let describe = |group: GroupId| {
            let regions = self.distances.members.regions(group).join(",");
            format!("group {} ({regions})", self.cluster.group_name(group))
        };
        match &facts.attr {
            Some(attr) if attr.placement != attr.home => {
                format!(
                    "lives on {}; new entries in it live on {}",
                    describe(attr.home),
                    describe(attr.placement)
                )
            }
            Some(attr) => format!("lives on {}", describe(attr.home)),
            None => format!(
                "does not exist; if created, it would live on {}",
                describe(facts.parent.placement)
            ),
        }
    }

    /// The regions with a learner, and no voter, of the group in which the path lives or would live.
    pub fn followers(&self) -> Vec<String> {
        let group = self
            .facts
            .attr
            .as_ref()
            .map_or(self.facts.parent.placement, |attr| attr.home);
        let (replicas, voting) = (
            self.distances.members.readable(group),
            self.distances.members.regions(group),
        );
        let follows = |region: &String| !voting.contains(region) && replicas.iter().any(|node| node.region == *region);
        self.cluster.region_names().into_iter().filter(follows).collect()
    }

    /// A cost in words.
    pub fn shown(&self, cost: Cost) -> String {
        let plural = if cost.round_trips == 1 { "" } else { "s" };
        match self.has_distances {
            true => format!("{} round trip{plural}, {:.1} ms", cost.round_trips, cost.ms),
            false => format!("{} round trip{plural}", cost.round_trips),
        }
    }

    /// The document that `explain --json` prints.
    pub fn as_json(&self) -> Value {
        let regions = self.cluster.region_names();
        let names = |groups: &[GroupId]| {
            groups
                .iter()
                .map(|group| self.cluster.group_name(*group))
                .collect::<Vec<_>>()
        };
        let actions: Vec<Value> = self
            .actions()
            .iter()
            .map(|action| {
                let costs: Vec<Value> = regions
                    .iter()
                    .map(|region| {
                        let cost = self.cost(action, region);
                        json!({
                            "from": region, "reachable": cost.is_some(),
                            "round_trips": cost.map(|cost| cost.round_trips),
                            "ms": cost.filter(|_| self.has_distances).map(|cost| cost.ms),
                        })
                    })
                    .collect();
                let works: Vec<Value> = regions
                    .iter()
                    .map(|lost| json!({ "lost": lost, "works": self.works_without(action, lost) }))
                    .collect();
                json!({ "action": action.key, "groups": names(action.groups), "costs": costs, "without": works })
            })
            .collect();

        let attr = self.facts.attr.as_ref();
        json!({
            "schema": 1, "path": self.path, "exists": attr.is_some(),
            "home": attr.map(|attr| self.cluster.group_name(attr.home)),
            "placement": self.cluster.group_name(attr.map_or(self.facts.parent.placement, |attr| attr.placement)),
            "followed_in": self.followers(), "actions": actions, "content": self.buckets(),
            "pending_copies": self.pending(),
            "promises": self.promises, "in_effect": self.in_effect,
        })
    }
}
