//! `globalfs explain`: what a path costs from each region, and what still works without one.

mod cost;

use std::path::PathBuf;

use clap::Args;
use cluster::config::Cluster;
use cluster::error::Result;
use cluster::process;
use cluster::units::TimeSpan;
use fs_client::Explanation;
use fs_client::connect::members::Members;
use fs_client::connect::{self, ClientOptions};
use multicast::ids::GroupId;
use net::wan;
use serde_json::{Value, json};

use self::cost::{Cost, Distances};
use super::data::region_name;
use super::place::Target;
use crate::args::Globals;
use crate::exit::Exit;
use crate::output::{Table, bold, green, red, say, say_all};
use crate::tool;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs explain /mnt/globalfs/eu/report.txt
  globalfs --config cluster.toml explain /eu

Costs are round trips to other regions and, with an emulated network, their minimum duration. Disk flushes and \
processing come on top. Each group is assumed to be led by its preferred primary.")]
pub struct ExplainArgs {
    /// A path in a mount, or with --config a path in the volume; it need not exist
    path: PathBuf,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
    /// How long to wait for nodes
    #[arg(long, value_name = "TIME", default_value = "30s")]
    deadline: TimeSpan,
}

/// Looks up the path in the cluster and prints its costs.
pub fn run(globals: &Globals, args: &ExplainArgs) -> Result<Exit> {
    let target = Target::find(globals, &args.path)?;
    let client_options = ClientOptions::read_only(&target.cluster, target.region.as_deref(), args.deadline.0)?;
    let runtime = process::runtime()?;
    runtime.block_on(tool::with_client(&target.cluster, &client_options, async |client| {
        target.await_seen(client).await;
        let facts = client.explain(&target.path).await.map_err(|error| connect::path_failure(&target.path, error))?;
        let members = Members::ask(client, &target.cluster).await;
        let report = Report::new(&target.cluster, &target.path, facts, members);
        match args.json {
            true => say!("{}", report.as_json()),
            false => say_all(&report.as_text()),
        }
        Ok(Exit::Done)
    }))
}

/// What `--json` prints.
pub fn document<'a>(cluster: &'a Cluster, path: &'a str, facts: Explanation, members: Members<'a>) -> Value {
    Report::new(cluster, path, facts, members).as_json()
}

struct Report<'a> {
    cluster: &'a Cluster,
    path: &'a str,
    facts: Explanation,
    distances: Distances<'a>,
    emulated: bool,
}

/// One row of the cost table: an action and the groups it involves.
struct Action<'a> {
    what: &'static str,
    key: &'static str,
    groups: &'a [GroupId],
    reads: bool,
    /// For each part of the content that is needed, the regions that have it.
    buckets: Vec<Vec<&'a str>>,
}

impl<'a> Report<'a> {
    fn new(cluster: &'a Cluster, path: &'a str, facts: Explanation, members: Members<'a>) -> Report<'a> {
        let matrix = cluster.wan.as_deref().and_then(|file| wan::read_file(file).ok());
        let emulated = matrix.is_some();
        Report { cluster, path, facts, distances: Distances::new(members, matrix), emulated }
    }

    fn actions(&self) -> Vec<Action<'_>> {
        let facts = &self.facts;
        let read = |what, key, buckets| Action { what, key, groups: &facts.lookup_groups, reads: true, buckets };
        let update = |what, key, groups| Action { what, key, groups, reads: false, buckets: Vec::new() };
        let buckets = self.buckets();
        let mut actions = match buckets.is_empty() {
            true => vec![read("look up, read", "read", buckets)],
            false => vec![read("look up", "lookup", Vec::new()), read("read", "read", buckets)],
        };
        if facts.attr.is_some() {
            actions.push(update("write, chmod, truncate", "change", &facts.write_groups));
        }
        let what = if facts.attr.is_some() { "unlink, rename in place" } else { "create" };
        actions.push(update(what, "name", &facts.name_groups));
        actions
    }

    /// For each part of the file's content, the regions whose buckets have it and still count.
    fn buckets(&self) -> Vec<Vec<&'a str>> {
        let usable = |number: &u16| {
            let region =
                self.cluster.regions.iter().find(|region| region.number == *number && region.lost.is_none())?;
            // A bucket that regions share is in the first of them.
            Some(self.cluster.numbered_region(*self.cluster.sharing_bucket(region).first()?)?.name.as_str())
        };
        self.facts.content.iter().map(|regions| regions.iter().filter_map(usable).collect()).collect()
    }

    fn pending(&self) -> Vec<String> {
        let present = self.facts.pending.iter().filter(|number| !self.cluster.is_removed(**number));
        present.map(|number| region_name(self.cluster, *number)).collect()
    }

    fn describe_content(&self) -> String {
        let parts = self.buckets();
        let place = |regions: &Vec<&str>| match regions[..] {
            [] => "in no bucket that counts".to_owned(),
            [region] => format!("in the bucket of {region}"),
            _ => format!("in the buckets of {}", regions.join(" and ")),
        };
        let stored = match &parts[..] {
            [] => {
                return "Content beyond the inline limit is in the bucket of its writer's region, and \
                          where a policy says."
                    .into();
            }
            [whole] => place(whole),
            _ => parts.iter().map(|part| format!("partly {}", place(part))).collect::<Vec<_>>().join(", "),
        };
        let pending = match self.pending().join(", ") {
            regions if regions.is_empty() => regions,
            regions => format!("; copies to {regions} are pending"),
        };
        format!("Its content is {stored}{pending}. The tables count no caches.")
    }

    fn cost(&self, action: &Action<'_>, from: &str) -> Option<Cost> {
        if !action.reads {
            return self.distances.update(action.groups, from);
        }
        Some(self.distances.read(action.groups, from)?.and(self.distances.fetch(&action.buckets, from)?))
    }

    /// Whether the other regions can still perform the action when `lost` is down.
    fn works_without(&self, action: &Action<'_>, lost: &str) -> bool {
        let possible = |group: &GroupId| {
            if action.reads {
                self.distances.readable_without(*group, lost)
            } else {
                self.distances.quorum_without(*group, lost)
            }
        };
        action.groups.iter().all(possible)
            && action.buckets.iter().all(|part| part.iter().any(|region| *region != lost))
    }

    fn names(&self, groups: &[GroupId]) -> String {
        groups.iter().map(|group| self.cluster.group_name(*group)).collect::<Vec<_>>().join(", ")
    }

    fn lives(&self) -> String {
        let facts = &self.facts;
        let describe = |group: GroupId| {
            let regions = self.distances.members.regions(group).join(",");
            format!("group {} ({regions})", self.cluster.group_name(group))
        };
        match &facts.attr {
            Some(attr) if attr.placement != attr.home => {
                format!("lives on {}; what is created in it lives on {}", describe(attr.home), describe(attr.placement))
            }
            Some(attr) => format!("lives on {}", describe(attr.home)),
            None => format!("does not exist; created there it would live on {}", describe(facts.parent.placement)),
        }
    }

    /// The regions with a learner, and no voter, of the group in which the path lives or would live.
    fn followers(&self) -> Vec<String> {
        let group = self.facts.attr.as_ref().map_or(self.facts.parent.placement, |attr| attr.home);
        let (replicas, voting) = (self.distances.members.readable(group), self.distances.members.regions(group));
        let follows = |region: &String| !voting.contains(region) && replicas.iter().any(|node| node.region == *region);
        self.cluster.region_names().into_iter().filter(follows).collect()
    }

    fn as_text(&self) -> String {
        let followers = match self.followers().join(", ") {
            regions if regions.is_empty() => regions,
            regions => format!("; followed in {regions}"),
        };
        let mut text = format!("{}  {}{followers}\n\n", bold(self.path), self.lives());
        let regions = self.cluster.region_names();
        let heading: Vec<String> = regions.iter().map(|region| format!("from {region}")).collect();
        let mut costs =
            Table::with_heading(["action", "groups"].map(String::from).into_iter().chain(heading).collect());
        for action in self.actions() {
            let mut row = vec![action.what.to_owned(), self.names(action.groups)];
            row.extend(regions.iter().map(|region| match self.cost(&action, region) {
                None => red("cut off"),
                Some(cost) if cost.round_trips == 0 => green("local"),
                Some(cost) => self.shown(cost),
            }));
            costs.row(row);
        }
        text.push_str(&costs.render());
        text.push_str(&format!("\n{}\n", bold("if a region is lost, elsewhere")));
        let mut losses = Table::with_heading(
            std::iter::once("action".to_owned())
                .chain(regions.iter().map(|region| format!("without {region}")))
                .collect(),
        );
        for action in self.actions() {
            let mut row = vec![action.what.to_owned()];
            row.extend(
                regions.iter().map(
                    |lost| {
                        if self.works_without(&action, lost) { green("works") } else { red("waits") }
                    },
                ),
            );
            losses.row(row);
        }
        text.push_str(&losses.render());
        text.push_str(&format!("\n{}\n", self.describe_content()));
        if !self.emulated {
            text.push_str("Distances are not known: there is no emulated network.\n");
        }
        text
    }

    fn shown(&self, cost: Cost) -> String {
        let plural = if cost.round_trips == 1 { "" } else { "s" };
        match self.emulated {
            true => format!("{} round trip{plural}, {:.1} ms", cost.round_trips, cost.ms),
            false => format!("{} round trip{plural}", cost.round_trips),
        }
    }

    fn as_json(&self) -> Value {
        let regions = self.cluster.region_names();
        let names = |groups: &[GroupId]| groups.iter().map(|group| self.cluster.group_name(*group)).collect::<Vec<_>>();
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
                            "ms": cost.filter(|_| self.emulated).map(|cost| cost.ms),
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
        })
    }
}
