//! Sets and removes the [`rules`] of `place auto`. A rule on a directory places each new directory at a given depth
//! below it, a *unit*, on a group in its creator's region.

use std::collections::BTreeMap;

use cluster::config::topology::{RuleEntry, Topology};
use cluster::config::{Cluster, Group, Region};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use fs_client::connect::members::Members;
use fs_client::connect::{self, topology};
use fs_client::{Client, Errno, Error};
use metadata::wire::types::{Attr, FileKind};
use multicast::ids::GroupId;

use super::{check_replicas, give_share, make_directory};
use crate::promises::Enforcer;
use crate::spread::surviving_group;
use crate::{data, rules};

/// The deepest level of units. Each level above the first has every `mkdir` look at one more ancestor.
pub const DEPTH_MAX: u8 = 4;
const RULES_MAX: usize = 256;

/// A rule to set or remove.
pub struct Plan<'a> {
    /// The directory in the volume.
    pub path: &'a str,
    /// The regions whose directories are to stay near; if empty, all that have a group of their own.
    pub regions: &'a [String],
    /// The level of the units below the directory; `None` removes the rule.
    pub depth: Option<u8>,
    /// Create the directory if it is missing.
    pub creates: bool,
    /// Change nothing.
    pub is_dry_run: bool,
}

/// The result of [`set`].
pub struct Report {
    /// The group for each region; empty if the rule is removed.
    pub groups: BTreeMap<String, String>,
}

/// Whether any region has a group of its own, which a rule could name.
pub async fn has_regional_group(client: &Client, cluster: &Cluster) -> bool {
    choose_groups(client, cluster, &[]).await.is_ok()
}

/// Sets or removes a directory's rule, and drops those of removed directories. Existing directories stay where they are.
pub async fn set(client: &Client, cluster: &Cluster, plan: &Plan<'_>, progress: &Progress) -> Result<Report> {
    let chosen = if plan.depth.is_some() {
        choose_groups(client, cluster, plan.regions).await?
    } else {
        Vec::new()
    };
    let groups: BTreeMap<_, _> = chosen
        .iter()
        .map(|(region, group)| (region.name.clone(), group.name.clone()))
        .collect();
    let Some(dir) = directory(client, plan).await? else {
        return Ok(Report { groups });
    };
    if plan.depth.is_some()
        && cluster
            .groups
            .iter()
            .any(|group| group.id == dir.home && !group.survives.is_empty())
    {
        progress.warn(format!(
            "{} is to outlive any region, so mounts ignore this rule for as long as it is in its group",
            cluster::text::plain(plan.path)
        ));
    }
    let report = Report { groups };
    for (_, group) in &chosen {
        // Directories that are yet to be made inherit from any level above the units.
        for level in 0..plan.depth.unwrap_or_default() {
            check_replicas(
                client,
                cluster,
                (plan.path, &dir),
                group,
                Some(level),
                plan.is_dry_run,
                progress,
            )
            .await?;
        }
    }
    if plan.is_dry_run {
        return Ok(report);
    }
    if !chosen.is_empty() {
        let enforcer = Enforcer {
            client,
            cluster,
            progress,
        };
        enforcer.await_equal_policies().await?;
    }
    if surviving_group(cluster, &dir).is_none() {
        let of_units = chosen.iter().map(|(_, group)| group.id).collect();
        client
            .fs()
            .trees()
            .note_groups(dir.node(), &of_units)
            .await
            .map_err(connect::client_failure)?;
    }
    for (_, group) in &chosen {
        data::inherit(client, cluster, group).await?;
        give_share(client, &dir, group, progress).await;
    }

    // Drop this directory's old rule, and the rules of removed directories.
    let mut obsolete = vec![dir.ino.0];
    for rule in &cluster.rules {
        // A rule whose directory cannot be asked for stays.
        obsolete.extend(matches!(rules::path_of(client, rule).await, Ok(None)).then_some(rule.directory.ino.0));
    }
    let mut drops_group = false;
    let replace = |next: &mut Topology, _| {
        let old = next.rules.iter().find(|rule| rule.directory == dir.ino.0);
        drops_group = old.is_some_and(|old| {
            old.groups
                .iter()
                .any(|(of, group)| report.groups.get(of) != Some(group))
        });
        next.rules.retain(|rule| !obsolete.contains(&rule.directory));
        let new = |depth| RuleEntry {
            directory: dir.ino.0,
            home: dir.home.0,
            depth,
            groups: report.groups.clone(),
        };
        next.rules.extend(plan.depth.map(new));
        next.rules.sort_by_key(|rule| rule.directory);
        if next.rules.len() > RULES_MAX {
            let remedy = "`globalfs place list` shows them, and one with --depth can stand for many";
            return Err(Failure::new(
                ErrorKind::Conflict,
                format!("a cluster can have {RULES_MAX} rules: {remedy}"),
            ));
        }
        Ok(())
    };
    topology::change(client, &Cluster::load(&cluster.file)?, replace).await?;
    // A group that the rule no longer names may be deleted next, so clients must have stopped using it.
    if drops_group {
        rules::await_clients(progress).await;
    }
    Ok(report)
}

/// Finds the plan's directory, or creates it if the plan says so. `None` if it is only missing because this is a dry
/// run.
async fn directory(client: &Client, plan: &Plan<'_>) -> Result<Option<Attr>> {
    let found = match client.stat(plan.path).await {
        Err(Error::Posix(Errno::ENOENT)) if plan.creates && plan.is_dry_run => return Ok(None),
        Err(Error::Posix(Errno::ENOENT)) if plan.creates => make_directory(client, plan.path, None).await,
        Ok(attr) if attr.kind != FileKind::Directory => Err(Errno::ENOTDIR.into()),
        found => found,
    };
    found.map(Some).map_err(|error| connect::path_failure(plan.path, error))
}

/// A group that has all its voters in a region: that of its name, or else the oldest.
pub(super) fn own_group<'a>(cluster: &'a Cluster, members: &Members<'_>, region: &str) -> Option<&'a Group> {
    let is_there = |group: &&Group| !group.is_closing && members.regions(group.id) == [region];
    cluster
        .groups
        .iter()
        .filter(is_there)
        .min_by_key(|group| (group.name != region, group.id == GroupId::GLOBAL))
}

/// The [`own_group`] of each region.
async fn choose_groups<'a>(
    client: &Client,
    cluster: &'a Cluster,
    names: &[String],
) -> Result<Vec<(&'a Region, &'a Group)>> {
    let members = Members::ask(client, cluster).await;
    let group_of = |region: &Region| own_group(cluster, &members, &region.name);
    let writes = |region: &&Region| region.is_in_use() && !region.is_read_only();
    let conflict = |problem: String| Failure::new(ErrorKind::Conflict, problem);
    let remedy = "`globalfs group create NAME --on NODE` makes one";
    if names.is_empty() {
        let all = cluster
            .regions
            .iter()
            .filter(writes)
            .filter_map(|region| Some((region, group_of(region)?)));
        let all = Some(Vec::from_iter(all)).filter(|all| !all.is_empty());
        return all.ok_or_else(|| conflict(format!("no group has all its voters in one region: {remedy}")));
    }
    let named = |name: &String| {
        let region = Some(cluster.region(name)?).filter(writes);
        let region = region.ok_or_else(|| conflict(format!("region {name} is read-only, lost or being removed")))?;
        let lacking = || conflict(format!("no group has all its voters in region {name}: {remedy}"));
        Ok((region, group_of(region).ok_or_else(lacking)?))
    };
    names.iter().map(named).collect()
}
