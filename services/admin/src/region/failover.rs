//! Lets the cluster continue without a region.
//!
//! The region may only be cut off, so the order matters: the failover claims its epoch against rivals and fences the
//! buckets before any group is forced, and the topology says that the region is lost before its groups continue
//! elsewhere. Every step can be repeated.
//!
//! Terms:
//! - To *fence* a bucket is to raise the epoch that is stored in it, so that the lost region deletes nothing there.
//! - To *force* a group is to make one replica outside the region, the *survivor*, its only voter. This is done to
//!   groups without a quorum outside, and drops the updates that the survivor lacks.
//! - To *rescue* a blob is to copy it out of the lost region's bucket while that still answers.
//! - The *substitute* is the region that gets the lost region's copies until that returns.

use std::path::Path;
use std::time::Duration;

use cluster::config::topology::Topology;
use cluster::config::{Cluster, Region};
use cluster::error::{ErrorKind, Failure, OrKind, Result};

use datastore::BlobStore;
use fs_client::connect::attachment::TOPOLOGY_INTERVAL;
use fs_client::connect::{self, ClientOptions, topology};
use maintenance::succession;
use metadata::wire::registry::CommandKind;
use multicast::ids::GroupId;
use partition_replica::status::{MembershipRole, ReplicaRole};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::rescue::rescue;
use super::risk::{self, Risk, Standing};
use super::suspension::Suspension;
use crate::claim::{self, Claim, Replica};
use crate::fsck::tree::{self, Reconciled};
use crate::group::force::{self, Force, Waivers};
use crate::operator::Operator;

/// The time that a mount gets for its poll of the topology.
const TOPOLOGY_READ_TIME: Duration = Duration::from_secs(1);

/// What the operator has decided. Regions and nodes are given by name.
pub struct Choices<'a> {
    /// The region whose bucket gets the blobs that can still be read; by default the substitute, or the first other
    /// one.
    pub rescue_region: Option<&'a str>,
    /// The region that gets the lost one's copies until that returns.
    pub substitute: Option<&'a str>,
    /// The losses that are accepted beyond the region's.
    pub waivers: Waivers,
}

/// A failover that was checked and not carried out yet.
pub struct Plan<'a> {
    /// The lost region.
    pub region: &'a Region,
    /// The region whose bucket gets the blobs that can still be read.
    pub rescue_region: &'a Region,
    /// The data that exist only in the lost region.
    pub risk: Risk<'a>,
    /// What becomes of the data policies that name the lost region.
    pub suspension: Suspension<'a>,
    /// The number of the substitute, if this run has named one.
    named_substitute: Option<u16>,
    /// What the failover cannot rule out, because some buckets do not answer.
    pub doubt: Option<String>,
    waivers: Waivers,
}

/// The result of a failover.
pub struct Outcome<'a> {
    /// The region, marked as lost.
    pub region: Region,
    /// The data that still exist only in the lost region.
    pub risk: Risk<'a>,
    /// The number of blobs that were copied to the rescue region.
    pub rescued: usize,
    /// The error of each bucket that could not be fenced.
    pub unfenced: Vec<String>,
    /// The repairs of commands that were left half done.
    pub tree: Reconciled,
    /// The document that `region failover --yes --json` prints.
    pub document: Value,
}

impl<'a> Plan<'a> {
    /// The groups that must continue from a single replica.
    pub fn forced(&self) -> impl Iterator<Item = &Standing<'a>> {
        self.risk
            .standings
            .iter()
            .filter(|one| !one.has_quorum && !one.outside.is_empty())
    }

    /// The names of the [`forced`](Self::forced) groups.
    pub fn forced_names(&self) -> Vec<&'a str> {
        self.forced().map(|one| one.group.name.as_str()).collect()
    }

    /// The document that `region failover --json` prints.
    pub fn as_json(&self) -> Value {
        json!({
            "schema": 1, "done": false, "forced": self.forced_names(), "risk": self.risk.as_json(self.region),
            "promises": self.suspension.promises, "doubt": self.doubt,
        })
    }
}

/// Assesses the loss of a region, and fails if a failover is not safe now. Changes nothing.
pub async fn plan<'a>(
    operator: &Operator<'a>,
    client_options: &ClientOptions,
    region: &'a Region,
    choices: &Choices<'_>,
) -> Result<Plan<'a>> {
    choices
        .waivers
        .given_up
        .iter()
        .try_for_each(|name| operator.cluster.node(name).map(drop))?;
    choices
        .rescue_region
        .iter()
        .try_for_each(|name| rescue_region(operator.cluster, region, Some(name)).map(drop))?;
    if risk::standings(operator, region).await.iter().any(hears_lost_primary) {
        // The region may have failed a moment ago.
        tokio::time::sleep(Duration::from_millis(2 * force::SILENCE_MIN_MS)).await;
    }
    let (risk, assessment, doubt) = tokio::join!(
        risk::assess(operator, client_options, region),
        operator.assess(),
        claim::doubt(operator.cluster)
    );
    let risk = risk?;
    check(&risk.standings, region)?;
    super::silent::check(
        operator.cluster,
        &assessment,
        &risk.standings,
        region,
        &choices.waivers.given_up,
    )?;

    super::silent::warnings(operator.cluster, &risk.standings, region)
        .for_each(|warning| operator.progress.warn(warning));
    if assessment.registry.is_none() {
        operator.progress.warn(
            "the data policies cannot be read, so the plan may omit trees that are left with one copy: run \
             `globalfs doctor` after the failover",
        );
    }

    let suspension = Suspension::plan(
        operator.cluster,
        &assessment,
        &risk.standings,
        region,
        choices.substitute,
    )?;
    let rescue_region = rescue_region(operator.cluster, region, choices.rescue_region.or(choices.substitute))?;
    let named_substitute = choices
        .substitute
        .and(suspension.substitute)
        .map(|substitute| substitute.number);
    Ok(Plan {
        region,
        rescue_region,
        risk,
        suspension,
        named_substitute,
        doubt,
        waivers: choices.waivers.clone(),
    })
}

/// Carries out the plan. Writes the plan to the file `list` before the first change, and the outcome after the last.
pub async fn run<'a>(
    operator: &Operator<'a>,
    file: &Cluster,
    client_options: &ClientOptions,
    plan: &Plan<'_>,
    list: &Path,
) -> Result<Outcome<'a>> {
    let (cluster, region) = (operator.cluster, plan.region);
    let keep = |document: &Value| {
        std::fs::write(list, format!("{document:#}\n"))
            .or_kind_with(ErrorKind::Other, || format!("--list {}", list.display()))
    };
    keep(&plan.as_json())?;
    if let Some(substitute) = plan.suspension.substitute.filter(|substitute| substitute.is_in_use()) {
        // This stamps a new bucket; replicators write to no other.
        connect::open_bucket(cluster, substitute).await?;
    }

    let store = connect::store_unchecked(cluster, client_options, None)?;
    let mut forces = Vec::from_iter(plan.forced().map(|standing| force_of(cluster, plan, standing)));
    let prepared = force::prepare(operator, &mut forces, claim_of(cluster, plan), &plan.waivers).await?;
    let epoch = match prepared.epoch {
        Some(epoch) => epoch,
        None if region.lost.is_some() => cluster.epoch,
        None => {
            let problem = "no bucket can be written from here, so nothing was changed: see `globalfs doctor`";
            return Err(Failure::new(ErrorKind::Unavailable, problem));
        }
    };
    let unfenced = fence(cluster, &store, epoch).await?;
    // The topology is stored in `global`, so that group alone is forced before the region is marked as lost.
    for force in forces.iter().filter(|force| force.group.id == GroupId::GLOBAL) {
        force::carry_out(operator, force).await?;
    }

    let mut led_elsewhere = Vec::new();
    for standing in plan.forced() {
        if let Some((_, survivor)) = standing.outside.first()
            && crate::roster::home_region(cluster, standing.group, survivor).is_some_and(|home| home != region.name)
        {
            led_elsewhere.push(&standing.group.name);
        }
    }

    // Mark the region as lost, and record where each survivor's log ends: `region return` compares the old replicas
    // with that. A repeated failover keeps the first record.
    let mark = |next: &mut Topology, _| {
        check_plan_is_complete(cluster, next)?;

        next.epoch = next.epoch.max(epoch);
        for entry in next.regions.iter_mut().filter(|entry| entry.name == region.name) {
            let lost = entry.lost.get_or_insert_default();
            lost.is_suspended = true;
            // Another run may have named one since this plan was made.
            lost.substitute = plan.named_substitute.or(lost.substitute);
            for force in &forces {
                let fork = force.fork();
                let group = &force.group.name;
                if !lost.known_until_ns.contains_key(group) && led_elsewhere.contains(&group) {
                    lost.led_elsewhere.insert(group.clone());
                }
                lost.known_until_ns.entry(group.clone()).or_insert(fork.time_ns);
                lost.known_logs.entry(group.clone()).or_insert(fork.log);
            }
        }
        Ok(())
    };
    let marked = file
        .clone()
        .with_topology(&topology::change(operator.client, file, mark).await?);
    let region = marked.region(&region.name)?;
    let known_to_mounts = Instant::now() + TOPOLOGY_INTERVAL + TOPOLOGY_READ_TIME;
    if !succession::mark_given_up(&marked, region).await {
        operator.progress.warn(format!(
            "no bucket has recorded the failover, so nodes of {} that are only cut off may go on taking updates: stop \
             them, or repeat the command",
            region.name
        ));
    }

    let finishing = async {
        // Each mark may wait for the lost bucket, so the groups go together.
        let others = forces.iter().filter(|force| force.group.id != GroupId::GLOBAL);
        let results = futures::future::join_all(others.map(|force| force::carry_out(operator, force))).await;
        results.into_iter().collect::<Result<Vec<bool>>>()?;
        let mark_forced = |next: &mut Topology, _| {
            let entries = next.regions.iter_mut().filter(|entry| entry.name == region.name);
            entries
                .flat_map(|entry| &mut entry.lost)
                .for_each(|lost| lost.are_groups_forced = true);
            Ok(())
        };
        topology::change(operator.client, file, mark_forced).await?;

        // The lost bucket may not answer for much longer, so no failure here may put off the rescue.
        let marked_operator = Operator {
            cluster: &marked,
            ..*operator
        };
        let suspended = plan.suspension.carry_out(&marked_operator).await;
        let tree = tree::reconcile(operator, client_options).await;
        // A forced replica has applied the rest of its log.
        let mut after = risk::assess(operator, client_options, region).await?;
        let rescued = rescue(&store, &after.blobs, plan.rescue_region, operator.progress)
            .await
            .0
            .len();
        if rescued > 0 {
            after = risk::assess(operator, client_options, region).await?;
        }

        suspended?;
        let promises = plan.suspension.complete_substitute(&marked_operator).await;
        Ok((tree, rescued, after, promises))
    };

    let words = ["region", "failover", &region.name, "--yes"];
    let (tree, rescued, after, promises) = operator
        .unfinished(CommandKind::Membership, &format!("region {}", region.number), &words)
        .await
        .run(finishing)
        .await?;

    let report = json!({
        "schema": 1, "done": true, "forced": plan.forced_names(), "rescued_blobs": rescued, "unfenced": unfenced,
        "risk": after.as_json(region), "tree": tree, "promises": promises, "doubt": plan.doubt,
        "from_backup": prepared.from_backup,
    });
    keep(&report)?;
    if plan.suspension.has_synced_trees() {
        // Until mounts know of the failover, writes to trees with `sync` would still wait for the lost region, and
        // fail.
        tokio::time::sleep_until(known_to_mounts).await;
    }

    Ok(Outcome {
        region: region.clone(),
        risk: after,
        rescued,
        unfenced,
        tree,
        document: report,
    })
}

/// What the failover claims. `None` for a repetition, which finds the region marked as lost, and keeps the epoch.
fn claim_of(cluster: &Cluster, plan: &Plan<'_>) -> Option<Claim> {
    if plan.region.lost.is_some() {
        return None;
    }
    let lost = &plan.region.name;
    let mut claim = Claim::of_command(format!("region failover {lost}"));
    for node in cluster.nodes.iter().filter(|node| node.region == *lost) {
        claim.lost_nodes.insert(node.name.clone());
    }
    for (node, replica) in plan.risk.standings.iter().flat_map(|standing| &standing.outside) {
        claim.winners.insert(node.name.clone());
        // A recovery on the other side may have given up a replica that still has its quorum here.
        claim.survivors.insert(Replica {
            group: replica.group,
            node: node.id.0,
            incarnation: replica.incarnation.clone(),
        });
    }
    Some(claim)
}

/// The plan rests on one replica's topology, which may be old. A group that it lacks would be left without a primary.
/// A node that it lacks was not asked, although it may be the only one with a promised update.
fn check_plan_is_complete(planned: &Cluster, current: &Topology) -> Result {
    // `current` also has the groups that only the operator's file names. No repetition would add those to the plan.
    if current.rank() <= (planned.epoch, planned.topology_version) {
        return Ok(());
    }

    let mut groups = current.groups.iter().filter(|entry| !entry.removed);
    let missed_group = groups.find(|entry| planned.group(&entry.name).is_err());

    let mut nodes = current.nodes.iter().filter(|entry| !entry.removed);
    let is_known = |name: &str| {
        planned
            .nodes
            .iter()
            .chain(&planned.removed)
            .any(|node| node.name == name)
    };
    let missed_node = nodes.find(|entry| !is_known(&entry.name));

    let missed = match (missed_group, missed_node) {
        (Some(group), _) => format!("group {}", group.name),
        (None, Some(node)) => format!("node {}", node.name),
        (None, None) => return Ok(()),
    };
    let problem = format!(
        "the failover has begun, but was planned without the new {missed}: repeat the command to plan it again and \
         finish it"
    );
    Err(Failure::new(ErrorKind::Unavailable, problem))
}

/// The region that gets the rescued blobs: the `named` one, or else the first whose bucket is not lost too, or else any
/// other.
fn rescue_region<'a>(cluster: &'a Cluster, lost: &Region, named: Option<&str>) -> Result<&'a Region> {
    let gone = cluster.buckets_gone_with(lost);
    let is_fit = |region: &&Region| region.number != lost.number && !gone.contains(&region.number);
    let found = match named {
        Some(name) => Some(cluster.region(name)?).filter(is_fit),
        None => cluster
            .regions
            .iter()
            .find(is_fit)
            .or_else(|| cluster.regions.iter().find(|other| other.number != lost.number)),
    };
    found.ok_or_else(|| {
        Failure::new(
            ErrorKind::InvalidInput,
            format!(
                "--to must name a region other than {} that has its own bucket",
                lost.name
            ),
        )
    })
}

/// True if a group that would be forced still seems to have its primary.
fn hears_lost_primary(
    Standing {
        outside, has_quorum, ..
    }: &Standing<'_>,
) -> bool {
    !has_quorum
        && outside
            .first()
            .is_some_and(|(_, best)| best.primary.is_some() && best.silence_ms < force::SILENCE_MIN_MS)
}

/// Refuses the failover if `global` could not continue, if a replica outside does not report the length of its log, or
/// if a group that would be forced still hears its primary.
fn check(standings: &[Standing<'_>], region: &Region) -> Result {
    let refuse = |kind, problem: String| Err(Failure::new(kind, format!("{problem}; nothing was changed")));
    for standing @ Standing {
        group,
        outside,
        has_quorum,
        has_live_quorum,
        ..
    } in standings
    {
        let name = &group.name;
        let Some((node, _)) = outside.first() else {
            if group.id == GroupId::GLOBAL {
                return refuse(
                    ErrorKind::Unavailable,
                    format!("no replica of group {name} answers outside {}", region.name),
                );
            }
            continue;
        };
        if let Some((busy, _)) = outside.iter().find(|(_, replica)| replica.role == ReplicaRole::Late) {
            return refuse(
                ErrorKind::Unavailable,
                format!(
                    "{} does not report the length of its log of group {name}: try again",
                    busy.name
                ),
            );
        }
        if group.id == GroupId::GLOBAL && *has_quorum && !has_live_quorum {
            let remedy = format!(
                "start them, or run `globalfs group recover {name} --from {}` if they are lost too",
                node.name
            );
            return refuse(
                ErrorKind::Unavailable,
                format!("group {name} needs voters elsewhere that are down: {remedy}"),
            );
        }
        if hears_lost_primary(standing) {
            let remedy = match region.lost {
                Some(_) => format!("if the region is back, run `globalfs region return {}`", region.name),
                None => "if the region has just failed, try again; otherwise `globalfs node drain` moves its replicas \
                         without any loss"
                    .to_owned(),
            };
            return refuse(
                ErrorKind::Conflict,
                format!("{} still hears the primary of group {name}: {remedy}", node.name),
            );
        }
    }
    Ok(())
}

/// Raises the epoch in all buckets. Returns an error message for each that could not be fenced, and fails if none
/// could.
async fn fence(cluster: &Cluster, store: &BlobStore, epoch: u64) -> Result<Vec<String>> {
    let raise = |region: &Region| store.raise_epoch(datastore::Region(region.number), epoch);
    let raised = futures::future::join_all(cluster.regions.iter().map(raise)).await;
    let failures = cluster
        .regions
        .iter()
        .zip(raised)
        .filter_map(|(region, raised)| Some((region, raised.err()?)));
    let unfenced = Vec::from_iter(failures.map(|(region, error)| match error {
        datastore::Error::NoBucket { .. } => format!("the bucket of {} cannot be opened", region.name),
        error => format!("the bucket of {}: {error}", region.name),
    }));

    if unfenced.len() == cluster.regions.len() {
        let problem = format!(
            "no bucket can be written from here, so nothing was changed: {}",
            unfenced.join("; ")
        );
        return Err(Failure::new(ErrorKind::Unavailable, problem));
    }
    Ok(unfenced)
}

/// How a group continues from its most advanced replica outside the region. A silent learner stays a member, because
/// writers may wait for its region when it is back. A learner that was given up does not stay.
fn force_of<'a>(cluster: &Cluster, plan: &Plan<'_>, standing: &Standing<'a>) -> Force<'a> {
    let (from, survivor) = &standing.outside[0];
    let mut keep = Vec::from_iter(standing.outside[1..].iter().map(|(node, _)| *node));
    for node in &standing.silent {
        let is_learner = survivor
            .members
            .iter()
            .any(|member| member.node == node.id.0 && member.role == MembershipRole::Learner);
        let is_in_use = cluster.region(&node.region).is_ok_and(Region::is_in_use);
        let is_given_up = node.region == plan.region.name || plan.waivers.given_up.contains(&node.name);
        if is_learner && is_in_use && !is_given_up {
            keep.push(node);
        }
    }
    Force {
        group: standing.group,
        from,
        survivor: survivor.clone(),
        keep,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use cluster::config::Group;
    use cluster::config::topology::{GroupEntry, NodeEntry};
    use multicast::Level;

    use super::*;
    use crate::init;

    fn cluster_and_topology() -> (Cluster, Topology) {
        let folder = tempfile::tempdir().unwrap();
        let plan = init::plan_of_one_machine(&["us".into(), "eu".into()], 1).unwrap();
        let cluster = init::create(folder.path(), &plan, false).unwrap();
        let topology = Topology::default().with_file(&cluster, Level::NEWEST).unwrap();
        (cluster, Topology { version: 1, ..topology })
    }

    #[test]
    fn group_that_only_the_file_names_does_not_block_the_failover() {
        let (mut file, stored) = cluster_and_topology();
        file.groups.push(Group {
            name: "unpublished".into(),
            ..file.groups[0].clone()
        });
        let current = stored.with_file(&file, Level::NEWEST).unwrap();

        let planned = file.with_topology(&stored);
        assert!(planned.group("unpublished").is_err());
        check_plan_is_complete(&planned, &current).unwrap();
    }

    #[test]
    fn plan_without_a_new_group_is_refused() {
        let (planned, mut current) = cluster_and_topology();
        current.groups.push(GroupEntry {
            name: "deleted".into(),
            removed: true,
            ..GroupEntry::default()
        });
        check_plan_is_complete(&planned, &current).unwrap();

        current.groups.push(GroupEntry {
            name: "late".into(),
            ..GroupEntry::default()
        });
        let failure = check_plan_is_complete(&planned, &current).unwrap_err();
        assert_eq!(failure.kind, ErrorKind::Unavailable);
        assert!(failure.message().contains("group late"));
    }

    #[test]
    fn plan_without_a_new_node_is_refused() {
        let (planned, mut current) = cluster_and_topology();
        let first = current.nodes[0].clone();
        current.nodes.push(NodeEntry {
            number: 98,
            name: "gone".into(),
            removed: true,
            ..first.clone()
        });
        check_plan_is_complete(&planned, &current).unwrap();

        current.nodes.push(NodeEntry {
            number: 99,
            name: "late".into(),
            ..first
        });
        let failure = check_plan_is_complete(&planned, &current).unwrap_err();
        assert_eq!(failure.kind, ErrorKind::Unavailable);
        assert!(failure.message().contains("node late"));
    }
}
