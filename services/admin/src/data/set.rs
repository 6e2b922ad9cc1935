//! Sets the policy of the volume, or of a tree.
//!
//! A data *policy* names the regions that keep a copy of each blob. The volume has one, of which each group keeps a copy.
//! An inode may add regions, or leave the volume's out. Only an inode's policy has `sync`, the number of other regions for
//! which `close` and `fsync` wait.
//!
//! The root stands for the volume. For any other path, the policy of each inode at and below it changes.
//!
//! Inodes change one by one, so the command can be interrupted halfway. The policy that was asked for a tree is
//! therefore also stored in the group `global`, as the tree's *intent*, and the nodes finish applying it. The
//! `Enforcer` is the code that applies intents, both here and in the nodes.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use cluster::config::{Cluster, Region};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Loss;
use cluster::progress::Progress;
use cluster::text::plain;
use fs_client::connect::members::Members;
use fs_client::{Client, Errno, Error, connect};
use health::names::region_names;
use health::policies::group_of_contents;
use metadata::wire::copies::InodePolicy;
use metadata::wire::registry::CommandKind;
use metadata::wire::types::{Attr, FileKind, InodeId};
use multicast::ids::GroupId;

use super::{GroupPolicy, replace_policy, stored_regions};
use crate::follow;
use crate::operator::Operator;
use crate::promises::{Enforcer, shown};
use crate::rules;
use crate::unfinished::Unfinished;

/// The search for a rule's directory crosses other groups, which may be down.
const RULE_TIMEOUT: Duration = Duration::from_secs(5);
/// A change starts over when another command has changed the same tree.
const ATTEMPTS_MAX: u32 = 8;

/// Region numbers.
type Regions = BTreeSet<u16>;

/// The effect of a plan on a policy.
enum Change {
    Replace {
        regions: Regions,
        sync: u8,
        skips_volume: bool,
    },
    Edit {
        add: Regions,
        remove: Regions,
    },
}

/// The settings that a change has dropped from policies.
#[derive(Default)]
struct Dropped {
    regions: Regions,
    /// The highest `sync` that was lowered, or zero.
    sync: u8,
}

impl Change {
    fn of(cluster: &Cluster, plan: &Plan<'_>) -> Result<Change> {
        let numbers = |names: &[String]| {
            names
                .iter()
                .map(|name| Ok(cluster.region(name)?.number))
                .collect::<Result<Regions>>()
        };
        if plan.add.is_empty() && plan.remove.is_empty() {
            return Ok(Change::Replace {
                regions: numbers(plan.regions)?,
                sync: plan.sync,
                skips_volume: plan.skips_volume,
            });
        }
        if let Some(both) = plan.add.iter().find(|name| plan.remove.contains(name)) {
            return Err(Failure::new(
                ErrorKind::InvalidInput,
                format!("region {both} is given with both --add and --remove"),
            ));
        }
        // Releases up to level 5 can restore a policy with a region that was removed from the cluster. Such a region
        // cannot be named in `--remove`, so every edit drops it.
        let removed = cluster.removed_regions.iter().map(|region| region.number);
        Ok(Change::Edit {
            add: numbers(plan.add)?,
            remove: numbers(plan.remove)?.into_iter().chain(removed).collect(),
        })
    }

    /// Whether this is `--none`.
    fn is_clearing(&self) -> bool {
        matches!(self, Change::Replace { regions, skips_volume: false, .. } if regions.is_empty())
    }

    /// The regions that are to get copies, whether they did before or not.
    fn targets(&self) -> &Regions {
        let (Change::Replace { regions, .. } | Change::Edit { add: regions, .. }) = self;
        regions
    }

    /// The regions of a policy after this change.
    fn regions_after(&self, old: &[u16]) -> Vec<u16> {
        match self {
            Change::Replace { regions, .. } => regions.iter().copied().collect(),
            Change::Edit { add, remove } => {
                let all: Regions = old.iter().chain(add).copied().collect();
                all.difference(remove).copied().collect()
            }
        }
    }

    /// An inode's own policy after this change. If the change is the volume's, inodes need a policy only to hold `sync`.
    /// Any other policy of theirs would stay in force after the volume's has changed again.
    fn inode_policy_after(&self, old: &InodePolicy, is_volume: bool) -> InodePolicy {
        let regions = self.regions_after(&old.regions);
        match *self {
            Change::Replace { sync: 0, .. } if is_volume => InodePolicy::default(),
            Change::Replace { sync, skips_volume, .. } => InodePolicy {
                regions,
                sync,
                skips_volume,
            },
            Change::Edit { ref remove, .. } if is_volume && old.sync == 0 => {
                old.filtered(|region| !remove.contains(&region))
            }
            // No write could wait for more regions than are left.
            Change::Edit { .. } => InodePolicy {
                sync: old.sync.min(u8::try_from(regions.len()).unwrap_or(u8::MAX)),
                regions,
                skips_volume: old.skips_volume,
            },
        }
    }
}

impl Dropped {
    fn note(&mut self, change: &Change, old: &[u16]) {
        let kept = change.regions_after(old);
        self.regions.extend(old.iter().filter(|region| !kept.contains(region)));
    }
}

/// A change of policy. Regions are given by name.
pub struct Plan<'a> {
    /// A file or directory in the volume.
    pub path: &'a str,
    /// The new regions, unless `add` or `remove` has any.
    pub regions: &'a [String],
    /// Regions to add to the present ones.
    pub add: &'a [String],
    /// Regions to drop from the present ones.
    pub remove: &'a [String],
    /// With `regions`: the number of other regions for which `close` and `fsync` wait.
    pub sync: u8,
    /// With `regions`: the volume's regions are left out.
    pub skips_volume: bool,
    /// Change the inodes at and below the path, even if that is the root.
    pub is_tree: bool,
    /// Check that the buckets work.
    pub checks_buckets: bool,
}

/// The policies after a change.
pub struct Report {
    /// If the volume's policy was changed: each group's copy of it.
    pub groups: Vec<GroupPolicy>,
    /// If the volume's policy was changed: the trees that leave its regions out.
    pub only_trees: Vec<String>,
    /// If a tree's policy was changed: the further regions in which the volume's policy keeps the tree.
    pub kept_by_volume: Vec<String>,
    /// The path's own policy leaves the volume's regions out.
    pub skips_volume: bool,
    /// The number of inodes whose own policy was set.
    pub inodes: u64,
    /// The regions of the path's own policy.
    pub regions: Vec<String>,
    /// The `sync` of the path's own policy.
    pub sync: u8,
    /// The regions that some policy has lost.
    pub dropped: Vec<String>,
    /// The highest `sync` that was lowered, or zero.
    pub dropped_sync: u8,
    /// The change names regions that are to get copies.
    pub adds_copies: bool,
    /// A writer's own bucket does not count towards `sync`. If `sync` needs all of the policy's buckets, writers in the
    /// policy's regions therefore wait for one fewer; this is that number.
    pub others_waited_for: Option<usize>,
}

/// Changes the volume's policy if the path is the root, or else that of every inode at and below the path.
pub async fn run(client: &Client, cluster: &Cluster, plan: &Plan<'_>, progress: &Progress) -> Result<Report> {
    let path = plan.path;
    let mut change = Change::of(cluster, plan)?;
    let of_path = |error| connect::path_failure(path, error);
    let attr = client.stat(path).await.map_err(of_path)?;
    if !matches!(attr.kind, FileKind::File | FileKind::Directory) {
        return Err(Failure::new(
            ErrorKind::InvalidInput,
            format!("{path} is neither a directory nor a file"),
        ));
    }
    // Only the topology has the rules, and without them units would get no copies.
    let cluster = &match cluster.is_topology_unknown {
        true => cluster.clone().with_topology(&connect::topology::fetch(client).await?),
        false => cluster.clone(),
    };
    let is_volume = attr.ino == InodeId::ROOT && !plan.is_tree;
    let enforcer = &Enforcer {
        client,
        cluster,
        progress,
    };
    if plan.skips_volume {
        if attr.ino == InodeId::ROOT {
            let problem = "--only leaves out the regions of the volume's policy, which is the root's: use --regions to replace them";
            return Err(Failure::new(ErrorKind::InvalidInput, problem));
        }
        enforcer.await_unification().await?;
    }
    let old = client.policy(path).await.map_err(of_path)?;
    let tree = enforcer.begin_change(path).await?;
    let intent = tree.intent();
    // Without a policy of its own, a part of a tree of `--only` has that tree's, and not the volume's.
    let mut surrounding_top = None;
    if change.is_clearing()
        && let Some(outer) = tree.top.outer(&tree.registry)
        && outer.policy.skips_volume
    {
        change = Change::Replace {
            regions: outer.policy.regions.iter().copied().collect(),
            sync: outer.policy.sync,
            skips_volume: true,
        };
        surrounding_top = Some(outer.top.ino);
    }
    let new = change.inode_policy_after(&old, is_volume);

    // For the volume, the inodes are visited only if they have policies of their own, or are to get some.
    let walks = !is_volume || !intent.policy.regions.is_empty() || plan.sync > 0 || old != InodePolicy::default();

    // An edit keeps the path's `sync`, and is refused if it leaves too few buckets for that.
    let sync = if matches!(change, Change::Edit { .. }) {
        old.sync
    } else {
        plan.sync
    };
    let regions: Vec<&Region> = new
        .regions
        .iter()
        .filter_map(|number| cluster.numbered_region(*number))
        .collect();
    let buckets = count_buckets(cluster, &regions, sync)?;

    // A command that was interrupted before a failover must be repeatable after it. Its intent already names the lost
    // region, for which nobody waits any more.
    let mut targets = change.targets().clone();
    if !is_volume && intent.policy == new {
        targets.retain(|region| !cluster.suspensions().affect(&[*region]));
    }
    if sync > 0 {
        let mut tree_groups = vec![attr.home, attr.placement];
        if is_volume {
            tree_groups.extend(cluster.groups.iter().map(|group| group.id));
        }
        prepare_sync(enforcer, plan, &targets, regions, tree_groups).await?;
    } else {
        check_targets(cluster, plan, &targets).await?;
    }

    let mut kept_by_volume = Vec::new();
    if !is_volume {
        kept_by_volume = volume_regions_beyond(client, &attr, &new).await?;
    }
    let is_leaving_volume = new.skips_volume && !old.skips_volume;
    if is_leaving_volume && !kept_by_volume.is_empty() {
        let subject = plain(path);
        let regions = region_names(cluster, &kept_by_volume).join(", ");
        let text = format!(
            "this ends the volume's promise that the files of {subject}, also in snapshots, have copies in {regions}"
        );
        progress.announce(&Loss::of_promise(subject, text));
    }
    if new.skips_volume {
        kept_by_volume.clear();
    }

    // After an interruption, `doctor` reads from this record whether data still lack copies that were asked for. A tree's
    // own intent says that better, because the nodes apply it. But the volume has none, and nested intents are rewritten
    // only as the walk reaches them.
    let command = unfinished(client, progress, plan, &attr).await;
    let adds_copies = !change.targets().is_empty();
    let adds_untold_copies = adds_copies && (is_volume || !tree.has_no_nested().await);
    let rejoins_volume = old.skips_volume && !new.skips_volume;
    command.record.borrow_mut().is_protecting = adds_untold_copies || rejoins_volume;

    // The nodes only add to policies. If that is all that the command does, they can finish it without a repetition.
    let only_adds = !is_volume
        && plan.remove.is_empty()
        && new.covers(&old)
        && !plan.skips_volume
        && new.skips_volume == old.skips_volume;
    command.record.borrow_mut().ends_with = only_adds.then_some(attr.ino);

    let mut dropped = Dropped::default();
    let setting = async {
        let mut policies = Vec::new();
        if is_volume {
            policies = set_volume(enforcer, &change, &mut dropped).await?;
        }
        let inodes = if walks {
            set_tree(enforcer, path, &change, is_volume, &mut dropped).await?
        } else {
            0
        };
        if let Some(top) = surrounding_top {
            tree.dissolve(&intent).await.map_err(connect::client_failure)?;
            enforcer.settle_all([top]).await?;
        }
        Ok((policies, inodes))
    };
    let (policies, inodes) = command.run(setting).await?;

    let mut only_trees = Vec::new();
    if is_volume {
        let registry = client.registry().await.map_err(connect::client_failure)?;
        let intents = registry.intents().filter(|intent| intent.policy.skips_volume);
        only_trees.extend(intents.map(|intent| intent.path.clone()));
        only_trees.sort();
    }

    Ok(Report {
        groups: policies,
        only_trees,
        kept_by_volume: region_names(cluster, &kept_by_volume),
        skips_volume: new.skips_volume,
        inodes,
        regions: region_names(cluster, &new.regions),
        sync: new.sync,
        dropped: region_names(cluster, &Vec::from_iter(dropped.regions)),
        dropped_sync: dropped.sync,
        adds_copies,
        others_waited_for: (sync > 0 && usize::from(sync) == buckets).then(|| buckets - 1),
    })
}

/// The regions of the volume's policy that a tree's own policy does not name.
async fn volume_regions_beyond(client: &Client, top: &Attr, own: &InodePolicy) -> Result<Vec<u16>> {
    // The tree's group is asked, because `global` may be down.
    let status = client
        .copies(group_of_contents(top))
        .await
        .map_err(connect::client_failure)?;
    let mut regions = status.policy.unwrap_or_default().regions;
    regions.retain(|region| !own.regions.contains(region));
    Ok(regions)
}

/// Fails unless each region that is to get copies can take them.
async fn check_targets(cluster: &Cluster, plan: &Plan<'_>, targets: &Regions) -> Result {
    for region in cluster.regions.iter().filter(|region| targets.contains(&region.number)) {
        if !region.is_in_use() {
            return Err(Failure::new(
                ErrorKind::Conflict,
                format!("region {} is lost or being removed", region.name),
            ));
        }
        // This also marks a new bucket as the cluster's own; no copy is written to an unmarked one.
        if plan.checks_buckets {
            connect::open_bucket(cluster, region).await?;
        }
    }
    Ok(())
}

/// Checks the targets of a policy with `sync`, and makes sure that its `regions` have replicas of the tree's `groups`,
/// because writers also wait for their metadata to arrive there.
async fn prepare_sync(
    enforcer: &Enforcer<'_>,
    plan: &Plan<'_>,
    targets: &Regions,
    mut regions: Vec<&Region>,
    mut groups: Vec<GroupId>,
) -> Result {
    let Enforcer {
        client,
        cluster,
        progress,
    } = *enforcer;
    groups.extend(groups_of_units(client, cluster, plan.path).await);

    // A failover *suspends* the lost region: no writer waits for it. An edit may therefore leave it in the policy.
    let is_suspended = |region: &Region| cluster.suspensions().affect(&[region.number]);
    regions.retain(|region| targets.contains(&region.number) || !is_suspended(region));

    // Both checks come before any learner is added, so that a refusal changes no group.
    require_replicas(cluster, &Members::ask(client, cluster).await, &regions, &groups)?;
    check_targets(cluster, plan, targets).await?;

    let operator = Operator {
        cluster,
        client,
        timeout: follow::CATCH_UP_TIMEOUT,
        progress,
    };
    follow::prepare_promise(&operator, &regions, &groups).await
}

/// Prepares the registry's record of this command, with the arguments that repeat it after an interruption.
async fn unfinished<'a>(client: &'a Client, progress: &'a Progress, plan: &Plan<'_>, top: &Attr) -> Unfinished<'a> {
    let replacing = if plan.skips_volume { "--only" } else { "--regions" };
    let clearing = if plan.skips_volume { "--only" } else { "--none" };
    let lists = [
        (replacing, plan.regions),
        ("--add", plan.add),
        ("--remove", plan.remove),
    ];
    let command = Unfinished::new(
        client,
        progress,
        CommandKind::Data,
        &format!("data {}", top.ino),
        &["data", "set", plan.path],
    )
    .await;
    lists
        .iter()
        .fold(command, |command, (name, list)| {
            command.option(!list.is_empty(), &[name, &list.join(",")])
        })
        .option(lists.iter().all(|(_, list)| list.is_empty()), &[clearing])
        .option(plan.sync > 0, &["--sync", &plan.sync.to_string()])
        .option(plan.is_tree, &["--tree"])
        .option(!plan.checks_buckets, &["--no-check"])
}

/// Changes each group's copy of the volume's policy. That of `global` comes first, because the others follow it.
async fn set_volume(enforcer: &Enforcer<'_>, change: &Change, dropped: &mut Dropped) -> Result<Vec<GroupPolicy>> {
    let Enforcer {
        client,
        cluster,
        progress,
    } = *enforcer;
    let mut policies = Vec::new();
    while let Some(group) = cluster.groups.get(policies.len()) {
        let stored = stored_regions(client, group).await?;
        let old = stored.clone().unwrap_or_default();
        let new = change.regions_after(&old);
        let lost = Vec::from_iter(old.iter().copied().filter(|region| !new.contains(region)));
        if !lost.is_empty() {
            let regions = region_names(cluster, &lost).join(", ");
            let subject = format!("group {}", group.name);
            let text = format!("this ends the promise that all files of {subject} have copies in {regions}");
            progress.announce(&Loss::of_promise(subject, text));
        }

        if !replace_policy(client, group, stored, &new).await? {
            // Another command came first, so this group starts over.
            continue;
        }
        dropped.note(change, &old);
        policies.push(GroupPolicy {
            group: group.name.clone(),
            regions: region_names(cluster, &new),
        });
    }
    Ok(policies)
}

/// Changes the own policy of each inode at and below `path`, and returns their number.
async fn set_tree(
    enforcer: &Enforcer<'_>,
    path: &str,
    change: &Change,
    is_volume: bool,
    dropped: &mut Dropped,
) -> Result<u64> {
    let counter = enforcer.progress.count("files and directories");
    let mut attempts = 1;
    let (tree, set) = loop {
        let tree = enforcer.begin_change(path).await?;
        match tree
            .set_policies(&|old| change.inode_policy_after(old, is_volume), shown(&counter))
            .await
        {
            Err(Error::Posix(Errno::EBUSY)) if attempts < ATTEMPTS_MAX => attempts += 1,
            set => break (tree, set),
        }
    };
    drop(counter);

    let inodes = set.map_err(|error| {
        let failure = connect::path_failure(path, error);
        Failure::new(
            failure.kind,
            format!("{}; repeat the command to set the rest", failure.message()),
        )
    })?;

    let lost = tree.dropped();
    dropped.note(change, &lost.regions);
    dropped.sync = dropped.sync.max(lost.sync);

    // The change has rewritten the intents of this tree and of trees inside it. Verify each, and record it as applied.
    enforcer.settle_all(tree.rewritten()).await.map(|()| inodes)
}

/// Returns the number of distinct buckets of `regions`. Fails if `sync` needs more.
fn count_buckets(cluster: &Cluster, regions: &[&Region], sync: u8) -> Result<usize> {
    let buckets = regions
        .iter()
        .map(|region| cluster.sharing_bucket(region))
        .collect::<BTreeSet<_>>()
        .len();
    if usize::from(sync) > buckets {
        return Err(Failure::new(
            ErrorKind::InvalidInput,
            format!("--sync {sync} needs that many buckets, but these regions have only {buckets}"),
        ));
    }
    Ok(buckets)
}

/// Fails unless each region of a policy with `sync` has a replica of each group, or gets one by [`follow::prepare_promise`].
pub(crate) fn require_replicas(
    cluster: &Cluster,
    members: &Members<'_>,
    regions: &[&Region],
    groups: &[GroupId],
) -> Result {
    let regions = regions.iter().filter(|region| !region.is_selective);
    for (region, &group) in regions.flat_map(|region| groups.iter().map(move |group| (&region.name, group))) {
        if !members.has_replica_in(group, region) {
            let command = if cluster.region(region)?.lost.is_some() {
                "return"
            } else {
                "follow"
            };
            let problem = format!(
                "with --sync, names and small files must reach {region} too, and it has no replica of group {}: run \
                 `globalfs region {command} {region}` first",
                cluster.group_name(group)
            );
            return Err(Failure::new(ErrorKind::Conflict, problem));
        }
    }
    Ok(())
}

/// The groups on which rules place new units below `path`.
async fn groups_of_units(client: &Client, cluster: &Cluster, path: &str) -> Vec<GroupId> {
    let mut groups = Vec::new();
    for rule in &cluster.rules {
        // A rule elsewhere may be in a group that is down.
        let found = tokio::time::timeout(RULE_TIMEOUT, rules::path_of(client, rule)).await;
        let Ok(Ok(Some(ruled))) = found else { continue };
        let below_rule = Path::new(path)
            .strip_prefix(&ruled)
            .map(|rest| rest.components().count());
        if Path::new(&ruled).starts_with(path) || below_rule.is_ok_and(|levels| levels < usize::from(rule.depth)) {
            groups.extend(rule.groups.values());
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(regions: &[u16], sync: u8) -> InodePolicy {
        InodePolicy {
            regions: regions.to_vec(),
            sync,
            skips_volume: false,
        }
    }

    #[test]
    fn edit_keeps_sync_as_far_as_regions_are_left() {
        let edit = Change::Edit {
            add: [3].into(),
            remove: [0, 1].into(),
        };
        assert_eq!(
            edit.inode_policy_after(&policy(&[0, 1, 2], 2), false),
            policy(&[2, 3], 2)
        );
        assert_eq!(edit.inode_policy_after(&policy(&[0, 1], 2), false), policy(&[3], 1));
    }

    #[test]
    fn change_of_the_volume_gives_inodes_a_policy_only_for_sync() {
        let replace = |sync| {
            Change::Replace {
                regions: [0, 1].into(),
                sync,
                skips_volume: false,
            }
            .inode_policy_after(&policy(&[2], 1), true)
        };
        assert_eq!([replace(0), replace(1)], [policy(&[], 0), policy(&[0, 1], 1)]);
    }
}
