//! Makes a tree outlive any region and its bucket: its group votes in three regions, and each of its blobs is in two
//! of their buckets before a write names it. Elections do the rest.
//!
//! The command first *spreads* the group, by giving it voters in the three regions. It then *protects* the tree: it
//! records the promise as an *intent*, moves the tree into the group, widens its data policies, and audits the result.
//! Renames and links cannot cross the tree's *border*, but mounts take a while to learn of it, so the audit waits for
//! that. *Strays* are entries that could not move into the group.

use std::collections::BTreeSet;
use std::path::Path;

use client_core::intents;
use cluster::config::topology::Topology;
use cluster::config::{Cluster, Group, Node, Region};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::text::plain;
use fs_client::connect::members::Members;
use fs_client::connect::{self, ClientOptions, topology};
use fs_client::{InodePolicy, TreeChange, Watcher};
use health::explain::Distances;
use health::status;
use metadata::wire::registry::{CommandKind, Intent, IntentState, Survival};
use multicast::Membership;
use multicast::ids::GroupId;
use serde::Serialize;
use tokio::time::Instant;

use super::estimate::{self, Estimate, NODE_TIMEOUT};
use crate::group::founding;
use crate::operator::Operator;
use crate::promises::{Enforcer, shown};
use crate::spread::vital_region;
use crate::unfinished::Unfinished;
use crate::{follow, rules};

const REGIONS: usize = 3;

/// The tree and its regions.
pub struct Plan<'a> {
    /// The directory in the volume.
    pub path: &'a str,
    /// The three regions. The first has the preferred primary.
    pub regions: &'a [String],
    /// The group to spread or create; by default one that is named after the regions.
    pub group: Option<&'a str>,
    /// Change nothing.
    pub is_dry_run: bool,
}

/// The result of [`set`].
#[derive(Serialize)]
pub struct Report {
    /// The tree's group.
    pub group: String,
    /// Its voters, the preferred primary first.
    pub voters: Vec<String>,
    /// The inodes that have moved.
    pub moved: u64,
    /// What an update from each of the regions takes at least, in the plan's order.
    pub update_ms: Vec<(String, f64)>,
    /// For a dry run, what the move would take.
    pub takes: Option<Estimate>,
}

/// Succeeds only if the tree is seen to outlive any region. Resumes if run again after an interruption.
pub async fn set(operator: &Operator<'_>, options: &ClientOptions, plan: &Plan<'_>) -> Result<Report> {
    let Operator {
        cluster,
        client,
        progress,
        ..
    } = *operator;
    let regions = check_regions(cluster, plan.regions)?;
    let marked = cluster
        .groups
        .iter()
        .find(|group| group.survives == plan.regions && !group.is_closing);
    let name = plan
        .group
        .map(str::to_owned)
        .or(marked.map(|group| group.name.clone()))
        .unwrap_or(plan.regions.join("-"));
    let known = cluster.group(&name).ok();
    let nodes = status::ask(client, cluster, NODE_TIMEOUT).await;
    let members = status::members(cluster, &nodes);
    check_tree(operator, &members, plan.path, known).await?;
    let enforcer = Enforcer {
        client,
        cluster,
        progress,
    };
    check_no_only_tree_below(&enforcer, plan.path).await?;
    let voters = choose_voters(operator, known, &regions).await?;

    // Price updates as if the chosen voters were a group already, under a reserved id.
    let spread = Membership {
        version: u64::MAX,
        ..Membership::genesis(&Vec::from_iter(voters.iter().map(|node| node.id)))
    };
    let distances = Distances::measured(cluster, members.with(GroupId::RESERVED, spread), &nodes);
    let price = |region: &String| Some((region.clone(), distances.update(&[GroupId::RESERVED], region)?.ms));
    let (update_ms, voter_names) = (
        plan.regions.iter().filter_map(price).collect(),
        voters.iter().map(|node| node.name.clone()),
    );
    let mut report = Report {
        group: name,
        voters: voter_names.collect(),
        moved: 0,
        update_ms,
        takes: None,
    };
    if plan.is_dry_run {
        return Ok(Report {
            takes: Some(estimate::of_path(client, cluster, plan.path, known).await?),
            ..report
        });
    }
    enforcer.await_equal_policies().await?;
    for region in &regions {
        // This also stamps a new bucket; replicators write to no other.
        connect::open_bucket(cluster, region).await?;
    }
    let top = estimate::directory(client, plan.path).await?.ino;
    let words = ["place", "set", plan.path, "--survive", &plan.regions.join(",")];
    let command = Unfinished::new(
        client,
        progress,
        CommandKind::Membership,
        &format!("place {top}"),
        &words,
    )
    .await
    .option(plan.group.is_some(), &["--group", &report.group]);
    command.record.borrow_mut().is_protecting = true;
    command.record.borrow_mut().ends_with = Some(top);

    let protecting = async {
        let cluster = &spread_group(operator, &report, &voters, plan.regions, command.is_resumed()).await?;
        let is_new = command.is_resumed() || known.is_none_or(|group| group.survives.is_empty());
        let borders_known = Instant::now() + if is_new { rules::PROPAGATION } else { Default::default() };
        let group = cluster.group(&report.group)?;
        let patient = Operator {
            cluster,
            timeout: follow::CATCH_UP_TIMEOUT,
            ..*operator
        };
        follow::prepare_promise(&patient, &regions, &[group.id]).await?;

        let survival = Survival {
            regions: regions.iter().map(|region| region.number).collect(),
            group: group.id,
            is_inherited: false,
        };
        protect(
            &Enforcer {
                client,
                cluster,
                progress,
            },
            options,
            (plan.path, group),
            &survival,
            borders_known,
        )
        .await
    };
    report.moved = command.run(protecting).await?;
    Ok(report)
}

/// Fails if a tree of `--only` below the path would be copied to regions that were not named for it.
async fn check_no_only_tree_below(enforcer: &Enforcer<'_>, path: &str) -> Result {
    let change = enforcer.begin_change(path).await?;
    if !change.registry.has_tree_that_skips_volume() {
        return Ok(());
    }
    for (nested, _) in change.nested().await.map_err(connect::client_failure)? {
        if nested.policy.skips_volume && nested.survival.is_none() {
            let problem = format!(
                "{} has a policy with --only, and --survive would copy it to further regions: move it out, or end that with `globalfs data set --none`",
                cluster::text::plain(&nested.path)
            );
            return Err(Failure::new(ErrorKind::Conflict, problem));
        }
    }
    Ok(())
}

/// Moves the tree into its group, sets its policy and proves both. Returns the number of inodes that have moved.
async fn protect(
    enforcer: &Enforcer<'_>,
    options: &ClientOptions,
    (path, group): (&str, &Group),
    survival: &Survival,
    borders_known: Instant,
) -> Result<u64> {
    let progress = enforcer.progress;
    let failed = |error| connect::path_failure(path, error);
    let widen = |old: &InodePolicy| {
        intents::surviving_policy(
            &InodePolicy {
                sync: old.sync,
                ..old.filtered(|region| enforcer.is_in_use(region))
            },
            &survival.regions,
        )
    };
    let intent = declare(&enforcer.begin_change(path).await?, survival, widen)
        .await
        .map_err(failed)?;

    let (first_pass, _) = super::move_tree(enforcer, path, group, true).await?;
    let change = enforcer.begin_change(path).await?;
    change
        .set_policies(&widen, shown(&progress.count("policies")))
        .await
        .map_err(failed)?;

    // Until mounts know the tree's border, they may rename files into the tree.
    if Instant::now() < borders_known {
        progress.step("waiting for mounts to learn of the tree's border");
        tokio::time::sleep_until(borders_known).await;
    }
    let mut moved = first_pass.moved;
    let mut strays = Vec::new();
    for top in change.rewritten() {
        let audit = enforcer.settle(top, Some(options)).await?;
        moved += audit.moved;
        strays.extend(audit.strays.iter().map(|stray| plain(stray)));
    }

    if strays.is_empty() {
        enforcer.await_kept(intent.top.ino, group.id).await?;
        return Ok(moved);
    }
    strays.iter().for_each(|path| progress.output(path));
    let problem = format!(
        "{} does not outlive every region yet, because entries such as {} could not move: they have names outside it or \
         locks, or are large and keep being overwritten; remove the other names, end the locks or pause the writers, \
         and repeat the command",
        plain(path),
        strays[0]
    );
    Err(Failure::new(ErrorKind::Incomplete, problem))
}

fn check_regions<'a>(cluster: &'a Cluster, names: &[String]) -> Result<Vec<&'a Region>> {
    let regions = names
        .iter()
        .map(|name| cluster.region(name))
        .collect::<Result<Vec<_>>>()?;
    if regions.len() != REGIONS || BTreeSet::from_iter(names).len() != REGIONS {
        let problem = "--survive needs three different regions: any two of them must form a majority";
        return Err(Failure::new(ErrorKind::InvalidInput, problem));
    }
    let conflict = |problem: String| Err(Failure::new(ErrorKind::Conflict, problem));
    for region in &regions {
        let (name, sharing) = (&region.name, cluster.sharing_bucket(region));
        if !region.is_in_use() || region.is_read_only() {
            return conflict(format!("region {name} is read-only, lost or being removed"));
        }
        if let Some(other) = regions
            .iter()
            .find(|other| other.name != *name && sharing.contains(&other.number))
        {
            let remedy = "`globalfs region set --bucket` gives one of them its own";
            return conflict(format!(
                "regions {name} and {} share a bucket, and would lose it together: {remedy}",
                other.name
            ));
        }
    }
    Ok(regions)
}

/// Refuses a tree or group that cannot outlive a region. The groups of all ancestors must outlive it too, because
/// lookups and renames of directories need them.
async fn check_tree(operator: &Operator<'_>, members: &Members<'_>, path: &str, group: Option<&Group>) -> Result {
    let conflict = |problem: String| Err(Failure::new(ErrorKind::Conflict, problem));
    if estimate::directory(operator.client, path).await?.ino == metadata::wire::types::InodeId::ROOT {
        return Err(Failure::new(
            ErrorKind::InvalidInput,
            "the root directory cannot be moved: name the directories in it",
        ));
    }
    if group.is_some_and(|group| group.id == GroupId::GLOBAL) {
        return conflict("group global holds the root, and cannot be the group of --survive: omit --group".into());
    }
    if let Some(group) = group {
        super::check(path, group, true)?;
    }
    for above in Path::new(path).ancestors().skip(1).filter_map(Path::to_str) {
        let home = estimate::directory(operator.client, above).await?.home;
        if let Some(region) = vital_region(&members.voters(home)).filter(|_| group.is_none_or(|group| group.id != home))
        {
            let remedy = match home {
                GroupId::GLOBAL => "give it voters in three regions with `globalfs group add-voter`".to_owned(),
                _ => format!("rename the directory into /, or use --survive for {}", plain(above)),
            };
            let (path, name) = (plain(path), operator.cluster.group_name(home));
            return conflict(format!(
                "the way to {path} leads through group {name}, which is down with {region}: {remedy}"
            ));
        }
    }
    Ok(())
}

/// Chooses two voters in each of the first two regions and one in the third, so that the failure of one node moves no
/// primary to another region. With too few nodes for that, chooses one in each region.
async fn choose_voters<'a>(
    operator: &Operator<'a>,
    group: Option<&Group>,
    regions: &[&Region],
) -> Result<Vec<&'a Node>> {
    let members = match group {
        Some(group) => Some(operator.members(group).await?),
        None => None,
    };
    let mut candidates = Vec::new();
    for Region { name, .. } in regions {
        let live = operator.candidates(members.as_ref(), name).await;
        if live.is_empty() {
            let problem = format!("no node of region {name} answers: see `globalfs status`; nothing was changed");
            return Err(Failure::new(ErrorKind::Unavailable, problem));
        }
        candidates.push(live);
    }
    let counts = if candidates[..2].iter().all(|live| live.len() > 1) {
        [2, 2, 1]
    } else {
        [1; REGIONS]
    };
    Ok(candidates
        .into_iter()
        .zip(counts)
        .flat_map(|(live, count)| live.into_iter().take(count))
        .collect())
}

/// Founds the group if necessary, gives it the `voters`, and marks it in the topology as outliving `regions`. Returns
/// the cluster with that topology.
async fn spread_group(
    operator: &Operator<'_>,
    report: &Report,
    voters: &[&Node],
    regions: &[String],
    is_resumed: bool,
) -> Result<Cluster> {
    let (file, name) = (Cluster::load(&operator.cluster.file)?, &report.group);
    // A group that was founded on the first voter may be left from an interrupted run.
    let is_begun = |group: &Group| is_resumed && group.survives.is_empty() && group.voters == report.voters[..1];
    let cluster = &match operator.cluster.group(name).map_or(true, is_begun) {
        true => founding::found(operator, &file, name, &report.voters, true).await?,
        false => operator.cluster.clone(),
    };
    Operator { cluster, ..*operator }
        .set_voters(cluster.group(name)?, voters)
        .await?;
    let mark = |next: &mut Topology, _| {
        next.groups
            .iter_mut()
            .filter(|known| known.name == *name)
            .for_each(|known| known.survives = regions.to_vec());
        Ok(())
    };
    Ok(file
        .clone()
        .with_topology(&topology::change(operator.client, &file, mark).await?))
}

/// Records the survival for the tree, and for the intents in it that have none of their own. Returns the tree's.
async fn declare(
    change: &TreeChange<'_>,
    survival: &Survival,
    widen: impl Fn(&InodePolicy) -> InodePolicy,
) -> fs_client::Result<Intent> {
    let surviving = |old: &Intent, is_inherited| Intent {
        policy: widen(&old.policy),
        survival: Some(Survival {
            is_inherited,
            ..survival.clone()
        }),
        state: IntentState::Applying,
        ..old.clone()
    };
    let own = change.intent();
    change.rewrite(&own, surviving(&own, false)).await?;

    let (shielded, others): (Vec<_>, Vec<_>) = change
        .nested()
        .await?
        .into_iter()
        .partition(|(intent, _)| intents::is_shielded(intent));
    for (intent, _) in others
        .iter()
        .filter(|(_, found)| !shielded.iter().any(|(outer, _)| found.is_below(outer.top.ino)))
    {
        change.rewrite(intent, surviving(intent, true)).await?;
    }
    Ok(surviving(&own, false))
}
