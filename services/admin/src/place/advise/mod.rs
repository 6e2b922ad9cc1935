//! Who updates which trees, and the moves that would save waiting. It rests on the [counts](metadata::wire::writers)
//! that clients report, and prices each update as [`explain`](health::explain) does, with measured round trips.
//!
//! An update waits for other regions if its writer's region cannot commit it alone in the group that orders it. A *row*
//! of the counts has the updates of one `Site`: a directory, the writers' region and the group. The rows are added up
//! along the directories' present ancestors, and `choice` picks the trees whose updates come mostly from one such
//! region. Moving a tree to that region's own group is proposed if the waiting that it saves, less the waiting that it
//! causes for other regions, reaches `Plan::saving_min`.

mod choice;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cluster::config::{Cluster, Node};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::text::shell_word;
use fs_client::Client;
use futures::future::join_all;
use futures::{StreamExt, stream};
use health::explain::Distances;
use health::names::directory_path;
use health::promises::{Assessment, Holder, Judged};
use health::status::{self, NodeReport};
use metadata::wire::types::{Attr, FileKind, InodeId};
use metadata::wire::writers::{KEPT_SECONDS, Site, Writers};
use multicast::ids::GroupId;
use serde::Serialize;
use tokio::time::timeout;

use self::choice::{Counts, Tree, add};
use super::auto::own_group;
use super::estimate::{self, Estimate, NODE_TIMEOUT};
use crate::spread::vital_region;

/// `status` and the console point out a move that saves this much waiting in an hour.
pub const NOTABLE_SAVING: Duration = Duration::from_secs(600);
/// In the lab, a region of three small nodes has the spare processor time to follow about one and a half times this
/// rate.
const FOLLOWED_RATE_MAX: f64 = 10_000.0;
const MOVES_MAX: usize = 20;
const READS_AT_ONCE: usize = 128;
/// The most ancestors that are followed: parents that were read at different times may form a loop.
const DEPTH_MAX: usize = 4096;

/// What to look at.
#[derive(Clone, Copy)]
pub struct Plan {
    /// How far to look back.
    pub period: Duration,
    /// Moves that save less are left out.
    pub saving_min: Duration,
    /// Count the inodes of each move, which lists its tree.
    pub estimates: bool,
}

/// The updates of a placed directory and of those that inherit its group.
#[derive(Serialize)]
pub struct Subtree {
    /// Its path.
    pub path: String,
    /// Its group's name.
    pub group: String,
    /// The region of the group's preferred primary.
    pub region: String,
    /// Updates by their writers' region.
    pub updates: BTreeMap<String, u64>,
    /// How long their writers have waited for other regions, in all.
    pub waiting_seconds: f64,
}

/// A proposed move.
#[derive(Serialize)]
pub struct Move {
    /// The directory, as it is placed now.
    #[serde(flatten)]
    pub tree: Subtree,
    /// The group to move it to.
    pub to: String,
    /// The waiting that this would have saved, less that which it would have caused.
    pub saves_seconds: f64,
    /// The waiting that it would have caused, by region.
    pub costs_seconds: BTreeMap<String, f64>,
    /// The directory's group outlives any region, and the new one does not.
    pub loses_redundancy: bool,
    /// `None` unless it was asked for, and the tree could be listed.
    pub takes: Option<Estimate>,
    /// The command, for a shell.
    pub command: String,
}

/// The result of [`report`].
#[derive(Default, Serialize)]
pub struct Report {
    /// The time that the counts cover: less than the period if all nodes have started since.
    pub seconds: u64,
    /// The placed directories that have had updates, by path.
    pub subtrees: Vec<Subtree>,
    /// The best first.
    pub moves: Vec<Move>,
    /// The regions whose learners are busy enough to slow them down, each with the updates a second that they follow.
    pub busy_followers: BTreeMap<String, u64>,
    /// The nodes whose counts are missing.
    pub silent_nodes: Vec<String>,
    /// Always empty, because all clients report. Scripts may read this field of `--json`.
    pub older_clients: [String; 0],
}

struct Adviser<'a> {
    client: &'a Client,
    cluster: &'a Cluster,
    distances: Distances<'a>,
    /// `None` for one that is removed, or whose group does not answer.
    directories: BTreeMap<InodeId, Option<Arc<Attr>>>,
}

/// Asks all nodes. Changes nothing.
pub async fn report(client: &Client, cluster: &Cluster, plan: Plan) -> Result<Report> {
    if !(1..=KEPT_SECONDS).contains(&plan.period.as_secs()) {
        let problem = "--last must be between 1s and 1d: nodes keep the counts of updates for a day";
        return Err(Failure::new(ErrorKind::InvalidInput, problem));
    }
    let nodes = status::ask(client, cluster, NODE_TIMEOUT).await;
    if nodes.iter().all(|node| node.answer.is_err()) {
        return Err(Failure::new(
            ErrorKind::Unavailable,
            "no node answers: see `globalfs status`",
        ));
    }
    Ok(report_with(client, cluster, &nodes, plan).await)
}

/// The moves of the last hour that save more than [`NOTABLE_SAVING`].
pub async fn notable(client: &Client, cluster: &Cluster, nodes: &[NodeReport<'_>]) -> Vec<Move> {
    let plan = Plan {
        period: Duration::from_secs(3600),
        saving_min: NOTABLE_SAVING,
        estimates: false,
    };
    report_with(client, cluster, nodes, plan).await.moves
}

async fn report_with(client: &Client, cluster: &Cluster, nodes: &[NodeReport<'_>], plan: Plan) -> Report {
    let (writers, silent_nodes) = gather(client, cluster, nodes, plan.period).await;
    let uptime_ms = nodes
        .iter()
        .flat_map(|node| &node.answer)
        .map(|status| status.uptime_ms)
        .max()
        .unwrap_or(0);
    let seconds = plan.period.as_secs().min(uptime_ms.div_ceil(1000));
    let mut report = Report {
        seconds,
        silent_nodes,
        ..Report::default()
    };
    let views = status::views(cluster, nodes);
    let answers = |group: GroupId| views.iter().any(|view| view.group.id == group && view.has_primary);
    let rows = Vec::from_iter(
        writers
            .rows()
            .filter(|(site, _)| answers(site.group) && cluster.region(&site.region).is_ok()),
    );
    if rows.is_empty() {
        return report;
    }
    let distances = Distances::measured(cluster, status::members(cluster, nodes), nodes);
    let mut adviser = Adviser {
        client,
        cluster,
        distances,
        directories: BTreeMap::new(),
    };
    report.busy_followers = adviser.busy_followers(&rows, seconds);
    let waiting: f64 = rows
        .iter()
        .map(|(site, updates)| adviser.waiting(&site.region, site.group, *updates))
        .sum();
    // That spares `status` all reads in a cluster whose trees are where they are used.
    if plan.saving_min >= NOTABLE_SAVING && waiting < plan.saving_min.as_secs_f64() {
        return report;
    }
    adviser.read_directories(&rows).await;
    let (mut tree, mut placed, mut names) = (Tree::default(), BTreeMap::<InodeId, Counts>::new(), BTreeMap::new());
    for (site, updates) in rows {
        let (Some(way), key) = (adviser.way_to(site), (site.region.clone(), site.group)) else {
            continue;
        };
        // The row is listed under the highest directory from which its own inherits the group without a break.
        let top = way.iter().rev().take_while(|dir| dir.placement == site.group).last();
        top.into_iter()
            .for_each(|top| add(placed.entry(top.ino).or_default(), key.clone(), updates));
        tree.add(&Vec::from_iter(way.iter().map(|dir| dir.ino)), &key, updates);
    }
    for (dir, counts) in &placed {
        report.subtrees.extend(adviser.subtree(*dir, counts, &mut names).await);
    }
    report.subtrees.sort_by(|one, other| one.path.cmp(&other.path));
    let is_far = |region: &str, group| {
        adviser
            .distances
            .update(&[group], region)
            .is_some_and(|cost| cost.round_trips > 0)
    };
    let is_fixed = |id| {
        cluster
            .groups
            .iter()
            .any(|group| group.id == id && !group.survives.is_empty())
    };
    let mut chosen = Vec::new();
    // Trees that must outlive any region (`place set --survive`) stay, and so do the directories above them.
    let fixed = adviser.ways_to_surviving_trees(nodes).await;
    for (dir, region) in tree
        .choose(is_far, is_fixed)
        .into_iter()
        .filter(|(dir, _)| !fixed.contains(dir))
    {
        let Some(to) = own_group(cluster, &adviser.distances.members, region) else {
            continue;
        };
        let (saves_seconds, costs_seconds) = adviser.savings(&tree.counts[&dir], to.id);
        chosen.extend((saves_seconds >= plan.saving_min.as_secs_f64()).then_some((
            dir,
            to,
            saves_seconds,
            costs_seconds,
        )));
    }
    chosen.sort_by(|one, other| other.2.total_cmp(&one.2));
    for (dir, to, saves_seconds, costs_seconds) in chosen.into_iter().take(MOVES_MAX) {
        let Some((attr, tree)) = adviser
            .known(dir)
            .zip(adviser.subtree(dir, &tree.counts[&dir], &mut names).await)
        else {
            continue;
        };
        let takes = match plan.estimates {
            true => estimate::of_tree(client, &adviser.distances, attr, Some(to)).await.ok(),
            false => None,
        };
        let (config, path) = (shell_word(&cluster.file.to_string_lossy()), shell_word(&tree.path));
        let command = format!("globalfs --config {config} place set {path} --group {}", to.name);
        let loses_redundancy = vital_region(&adviser.distances.members.voters(attr.placement)).is_none();
        let to = to.name.clone();
        report.moves.push(Move {
            tree,
            to,
            saves_seconds,
            costs_seconds,
            loses_redundancy,
            takes,
            command,
        });
    }
    report
}

/// The sum of all nodes' counts, and the names of the nodes that have given none.
async fn gather(
    client: &Client,
    cluster: &Cluster,
    nodes: &[NodeReport<'_>],
    period: Duration,
) -> (Writers, Vec<String>) {
    let ask = async |(node, report): (&Node, &NodeReport<'_>)| {
        report.answer.as_ref().ok()?;
        timeout(NODE_TIMEOUT, client.node_writers(node.id, period.as_secs()))
            .await
            .ok()?
            .ok()
    };
    let (mut all, mut silent) = (Writers::default(), Vec::new());
    for (node, answer) in cluster
        .nodes
        .iter()
        .zip(join_all(cluster.nodes.iter().zip(nodes).map(ask)).await)
    {
        match answer {
            Some(writers) => all.merge(&writers),
            None => silent.push(node.name.clone()),
        }
    }
    (all, silent)
}

impl Adviser<'_> {
    /// The seconds for which a region's updates of a group wait for other regions.
    fn waiting(&self, region: &str, group: GroupId, updates: u64) -> f64 {
        let cost = self
            .distances
            .update(&[group], region)
            .filter(|cost| cost.round_trips > 0);
        cost.map_or(0.0, |cost| cost.ms / 1e3 * updates as f64)
    }

    fn savings(&self, counts: &Counts, to: GroupId) -> (f64, BTreeMap<String, f64>) {
        let mut costs: BTreeMap<String, f64> = BTreeMap::new();
        for ((region, group), &updates) in counts {
            *costs.entry(region.clone()).or_default() +=
                self.waiting(region, to, updates) - self.waiting(region, *group, updates);
        }
        let saved = -costs.values().sum::<f64>();
        costs.retain(|_, cost| *cost > 0.0);
        (saved, costs)
    }

    fn busy_followers(&self, rows: &[(&Site, u64)], seconds: u64) -> BTreeMap<String, u64> {
        let (members, mut followed) = (&self.distances.members, BTreeMap::new());
        for (site, updates) in rows {
            let voting = members.regions(site.group);
            let regions = BTreeSet::from_iter(members.readable(site.group).into_iter().map(|node| &node.region));
            for region in regions.into_iter().filter(|region| !voting.contains(region)) {
                add(&mut followed, region.clone(), *updates);
            }
        }
        followed.values_mut().for_each(|updates| *updates /= seconds.max(1));
        followed.retain(|_, rate| *rate as f64 > FOLLOWED_RATE_MAX);
        followed
    }

    /// These directories would stay where they are, so their move would save nothing.
    async fn ways_to_surviving_trees(&self, nodes: &[NodeReport<'_>]) -> BTreeSet<InodeId> {
        let mut ways = BTreeSet::new();
        for Judged { holder, promise, .. } in Assessment::make(self.client, self.cluster, nodes).await.promises {
            if let Holder::Tree(intent) = holder
                && !promise.survives.is_empty()
                && let Ok(found) = self.client.fs().trees().resolve(intent.path.as_bytes()).await
            {
                ways.extend(found.above.iter().map(|dir| dir.ino));
            }
        }
        ways
    }

    fn known(&self, dir: InodeId) -> Option<&Attr> {
        self.directories.get(&dir)?.as_deref()
    }

    /// Reads the directories of the rows, and all their present ancestors.
    async fn read_directories(&mut self, rows: &[(&Site, u64)]) {
        let client = self.client;
        let named = rows.iter().flat_map(|(site, _)| &site.directories).copied();
        let mut wanted = BTreeSet::from_iter(named.chain([InodeId::ROOT]));
        while !wanted.is_empty() {
            let read = |ino: InodeId| async move {
                let found = timeout(
                    NODE_TIMEOUT,
                    client.fs().trees().follow(client.fs().table().directory(ino)),
                )
                .await;
                (
                    ino,
                    found
                        .ok()
                        .and_then(|found| found.ok())
                        .flatten()
                        .filter(|dir| dir.kind == FileKind::Directory && dir.nlink > 0),
                )
            };
            let found: Vec<_> = stream::iter(wanted)
                .map(read)
                .buffer_unordered(READS_AT_ONCE)
                .collect()
                .await;
            wanted = found.iter().filter_map(|(_, dir)| dir.as_ref()?.parent).collect();
            self.directories.extend(found);
            wanted.retain(|ino| !self.directories.contains_key(ino));
        }
    }

    /// The directories from the root to a row's deepest one that still exists. `None` if the row does not count there:
    /// the directory has moved since, or is not the tenant's.
    fn way_to(&self, site: &Site) -> Option<Vec<&Attr>> {
        let dir = site
            .directories
            .iter()
            .rev()
            .chain([&InodeId::ROOT])
            .find_map(|dir| self.known(*dir))?;
        if dir.placement != site.group || site.confined_to.is_some_and(|label| label != dir.label()) {
            return None;
        }
        let mut way = vec![dir];
        while let Some(last) = way.last().filter(|last| last.ino != InodeId::ROOT) {
            way.push(self.known(last.parent?).filter(|_| way.len() < DEPTH_MAX)?);
        }
        way.reverse();
        Some(way)
    }

    async fn subtree(
        &self,
        dir: InodeId,
        counts: &Counts,
        names: &mut BTreeMap<InodeId, bytes::Bytes>,
    ) -> Option<Subtree> {
        let dir = self.known(dir)?;
        let path = directory_path(self.client, dir.node(), names).await.ok()?;
        let (mut updates, mut waiting_seconds) = (BTreeMap::new(), 0.0);
        for ((region, group), &count) in counts {
            add(&mut updates, region.clone(), count);
            waiting_seconds += self.waiting(region, *group, count);
        }
        Some(Subtree {
            path: if path.is_empty() { "/".into() } else { path },
            group: self.cluster.group_name(dir.placement),
            region: self.distances.members.regions(dir.placement).into_iter().next()?,
            updates,
            waiting_seconds,
        })
    }
}
