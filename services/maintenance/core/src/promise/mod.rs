//! The judge: decides whether a promise is kept, given what was asked for and what was observed.
//!
//! A *promise* is the protection that was asked for a tree or a group. It has up to three parts:
//!
//! | promise | *kept* means |
//! | --- | --- |
//! | copies | each of its buckets has all contents, but for those that have arrived within the allowed lag |
//! | `sync` | also: all that was acknowledged outlives that many regions |
//! | survival | also: the tree stays usable without any one region |
//!
//! The judge returns *findings*, the reasons why a promise is not kept, and the worst finding gives the *verdict*. Only
//! observations count: if something that a promise rests on was not observed, the verdict is unknown, and never kept.
//! The judge does no I/O, so a command can also give it the facts as they would be after a change.
//!
//! A tree's promise is stored as an *intent*. A region that a failover has given up is *suspended*: it stays in the
//! policies, but no writer waits for it, and a *substitute* region may get its copies.

pub mod bucket;
mod facts;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use metadata::wire::copies::{Debt, InodePolicy};
use metadata::wire::registry::{Intent, IntentState};
use metadata::wire::types::TimeNs;
use multicast::ids::GroupId;

pub use bucket::BucketHealth;
pub use facts::{Facts, Fate, GroupFacts, Member, RegionFacts};

/// The judgement of a promise, the best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Verdict {
    /// The promise holds now.
    Kept,
    /// The promise does not hold, and the nodes are mending that.
    Repairing,
    /// Something on which the promise rests could not be observed.
    Unknown,
    /// The promise does not hold, and needs an operator.
    Broken,
}

impl Verdict {
    /// All verdicts, the best first.
    pub const ALL: [Verdict; 4] = [Verdict::Kept, Verdict::Repairing, Verdict::Unknown, Verdict::Broken];

    /// The verdict of the worst of these findings; `Kept` if there are none.
    #[must_use]
    pub fn of(findings: &[Finding]) -> Verdict {
        findings.iter().map(Finding::verdict).max().unwrap_or(Verdict::Kept)
    }

    /// Its name in JSON and in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// What was asked for a tree or a group, and the groups on which that depends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Promise {
    /// The regions that are to have copies, and how many of them a writer waits for.
    pub policy: InodePolicy,
    /// The tree is to stay usable when any one of these regions is lost; usually empty.
    pub survives: Vec<u16>,
    /// The groups that hold the tree's inodes.
    pub groups: BTreeSet<GroupId>,
    /// The groups of the directories above the tree, which are needed to reach it.
    pub groups_above: BTreeSet<GroupId>,
    /// How far the protection has reached the inodes; `None` if the tree could not be examined.
    pub state: Option<IntentState>,
    /// When the promise was last changed. Copies that were requested until then are of contents that are older than the
    /// promise, so the allowed lag does not excuse them.
    pub since: TimeNs,
}

impl Promise {
    /// The promise of an intent that was last written at `since`.
    #[must_use]
    pub fn of_tree(intent: &Intent, since: TimeNs) -> Promise {
        Promise {
            policy: intent.policy.clone(),
            survives: intent
                .survival
                .iter()
                .flat_map(|survival| &survival.regions)
                .copied()
                .collect(),
            groups: intent.groups.clone(),
            groups_above: intent.groups_above.clone(),
            state: Some(intent.state.clone()),
            since,
        }
    }

    /// The promise of a group's policy.
    #[must_use]
    pub fn of_group(group: GroupId, regions: &[u16]) -> Promise {
        Promise {
            policy: InodePolicy {
                regions: regions.to_vec(),
                sync: 0,
                skips_volume: false,
            },
            survives: Vec::new(),
            groups: [group].into(),
            groups_above: BTreeSet::new(),
            state: Some(IntentState::Applied),
            since: TimeNs(0),
        }
    }
}

/// One reason why a promise is not kept, the worst first: the judge sorts by this order. Regions are given by their
/// numbers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Finding {
    /// The region was given up or removed.
    RegionGone(u16),
    /// The region's bucket does not work.
    BucketFails(u16),
    /// The region's bucket has lost its stamp, and so perhaps all its contents.
    BucketUnstamped(u16),
    /// Too many of the regions share a bucket.
    BucketsShared,
    /// The group's voters have no quorum without that region.
    VitalRegion(GroupId, u16),
    /// The group's running voters would have no quorum after the loss of one region.
    VotersDown(GroupId),
    /// The region has no replica of the group.
    NoReplica(GroupId, u16),
    /// The region's replicas of the group are down.
    ReplicaDown(GroupId, u16),
    /// The entry at this path lacks the protection.
    Uncovered(String),
    /// Copies to the region fail.
    CopiesFail(u16),
    /// The group's members or pending copies were not reported, for lack of a primary.
    GroupUnseen(GroupId),
    /// No node reports on the region's bucket.
    BucketUnseen(u16),
    /// The tree's top could not be read.
    TreeUnseen,
    /// The protection has not reached all inodes.
    Applying,
    /// The region's bucket is new or lacks blobs, so its recorded copies do not count.
    BucketSuspect(u16),
    /// The region lacks contents that it should have by now.
    CopiesOwed(u16),
    /// The region's replicas of the group are far behind, and so lack old names and small files.
    LogOwed(GroupId, u16),
}

impl Finding {
    /// The verdict on a promise whose worst finding this is.
    #[must_use]
    pub fn verdict(&self) -> Verdict {
        match self {
            Finding::Applying | Finding::BucketSuspect(_) | Finding::CopiesOwed(_) | Finding::LogOwed(..) => {
                Verdict::Repairing
            }
            Finding::GroupUnseen(_) | Finding::BucketUnseen(_) | Finding::TreeUnseen => Verdict::Unknown,
            _ => Verdict::Broken,
        }
    }
}

/// All reasons why a promise is not kept, the worst first; empty if it is kept.
#[must_use]
pub fn judge(asked: &Promise, facts: &Facts) -> Vec<Finding> {
    // The policy is judged as it is in effect: without suspended regions, and with their substitutes.
    let promise = &Promise {
        policy: facts.suspensions.apply(&asked.policy),
        ..asked.clone()
    };
    let mut findings = BTreeSet::from_iter(match &promise.state {
        Some(IntentState::Applied) => None,
        Some(IntentState::Applying) => Some(Finding::Applying),
        Some(IntentState::Blocked(path) | IntentState::Disputed(path)) => Some(Finding::Uncovered(path.clone())),
        Some(IntentState::Removed) | None => Some(Finding::TreeUnseen),
    });

    findings.extend(of_suspensions(asked, &promise.policy, facts));
    findings.extend(of_buckets(promise, facts));
    for id in promise.groups.union(&promise.groups_above) {
        match facts.groups.get(id) {
            Some(group) => {
                findings.extend(of_replicas(promise, *id, group));
                findings.extend(of_copies(promise, *id, facts));
            }
            None => _ = findings.insert(Finding::GroupUnseen(*id)),
        }
    }
    findings.into_iter().collect()
}

/// The first finding that a change of the cluster would add to a promise, of those that need an operator.
#[must_use]
pub fn breach(promise: &Promise, before: &Facts, after: &Facts) -> Option<Finding> {
    let known = judge(promise, before);
    // If a region's bucket moves to another host, its copies still count as the region's, but would be lost with that
    // host.
    let host = |facts: &Facts, region: &u16| facts.regions.get(region).map(|known| known.bucket_host);
    let leaves = |region: &u16| host(before, region) == Some(*region) && host(after, region) != Some(*region);
    let moved = promise
        .policy
        .regions
        .iter()
        .any(leaves)
        .then_some(Finding::BucketsShared);

    judge(promise, after)
        .into_iter()
        .chain(moved)
        .find(|finding| finding.verdict() == Verdict::Broken && !known.contains(finding))
}

/// Whether forcing `group` to continue without its quorum may discard something promised. `silent` is the number of
/// regions, besides the lost one, whose replicas cannot be compared. A writer has waited for as many regions as `sync`
/// says, and those may be exactly the silent ones.
#[must_use]
pub fn may_depend_on_silent(promise: &Promise, group: GroupId, silent: usize) -> bool {
    let confirmations = usize::from(promise.policy.sync).min(promise.policy.regions.len().saturating_sub(1));
    (promise.groups.contains(&group) || promise.groups_above.contains(&group)) && silent >= confirmations.max(1)
}

/// The findings that come from failovers. A promise holds without its suspended regions if enough regions are left in
/// effect. Survival does not, because a substitute gets copies but no votes.
fn of_suspensions(asked: &Promise, in_effect: &InodePolicy, facts: &Facts) -> Vec<Finding> {
    let is_weakened = in_effect.regions.len() < buckets_needed(asked) || facts.suspensions.affect(&asked.survives);
    let gone = asked
        .policy
        .regions
        .iter()
        .filter(|region| is_weakened && facts.suspensions.0.contains_key(region));
    let is_outdated = facts
        .outdated_suspensions()
        .any(|(id, own)| asked.groups.contains(&id) && own.regions.apply(&asked.policy) != *in_effect);
    gone.map(|region| Finding::RegionGone(*region))
        .chain(is_outdated.then_some(Finding::Applying))
        .collect()
}

/// The number of distinct buckets that a promise needs: the writer's and `sync` more, at least two, and one for each
/// region of `survives`; but no more than the policy has regions.
fn buckets_needed(Promise { policy, survives, .. }: &Promise) -> usize {
    (usize::from(policy.sync) + 1)
        .max(2)
        .max(survives.len())
        .min(policy.regions.len())
}

/// The findings on the health of the policy's buckets, and on whether enough of them are distinct.
fn of_buckets(promise: &Promise, facts: &Facts) -> Vec<Finding> {
    let regions = &promise.policy.regions;
    let finding = |&number: &u16| match facts.regions.get(&number).map(|region| region.bucket) {
        None => Some(Finding::RegionGone(number)),
        Some(BucketHealth::Sound) => None,
        Some(BucketHealth::Unseen) => Some(Finding::BucketUnseen(number)),
        Some(BucketHealth::Failing) => Some(Finding::BucketFails(number)),
        Some(BucketHealth::Unstamped) => Some(Finding::BucketUnstamped(number)),
        Some(BucketHealth::Suspect) => Some(Finding::BucketSuspect(number)),
    };

    let hosts = BTreeSet::from_iter(
        regions
            .iter()
            .map(|number| facts.regions.get(number).map_or(*number, |region| region.bucket_host)),
    );
    let needed = buckets_needed(promise);
    regions
        .iter()
        .filter_map(finding)
        .chain((hosts.len() < needed).then_some(Finding::BucketsShared))
        .collect()
}

/// The findings on whether the metadata of one group are in the regions that the promise needs.
fn of_replicas(promise: &Promise, id: GroupId, group: &GroupFacts) -> Vec<Finding> {
    if promise.policy.sync == 0 {
        let trailing = promise
            .policy
            .regions
            .iter()
            .filter(|region| group.trailing.contains(region));
        return trailing.map(|region| Finding::LogOwed(id, *region)).collect();
    }
    if group.members.is_empty() {
        return vec![Finding::GroupUnseen(id)];
    }

    if !promise.survives.is_empty() {
        if let Some(region) = group.vital_region() {
            return vec![Finding::VitalRegion(id, region)];
        }
        if group
            .members
            .iter()
            .any(|lost| group.fate(|member| member.region == lost.region) != Fate::Continues)
        {
            return vec![Finding::VotersDown(id)];
        }
    }

    // A group above the tree only needs replicas in more than `sync` regions, whichever those are. The tree's own
    // groups need one in each region of the policy, because their updates wait for those regions.
    let live = BTreeSet::from_iter(
        group
            .members
            .iter()
            .filter(|member| member.is_up)
            .map(|member| member.region),
    );
    let needed = match promise.groups.contains(&id) {
        true => promise.policy.regions.len(),
        false => (usize::from(promise.policy.sync) + 1).saturating_sub(live.len()),
    };

    let finding = |&region: &u16| match group.members.iter().any(|member| member.region == region) {
        true => Finding::ReplicaDown(id, region),
        false => Finding::NoReplica(id, region),
    };
    let lacking = promise.policy.regions.iter().filter(|region| !live.contains(region));
    lacking.take(needed).map(finding).collect()
}

/// The findings on a group's pending copies, its *debts*. A group does not know which tree a blob belongs to, so its
/// debts to a region count against all its trees whose policies name that region. A *backfill* is a debt of blobs that
/// are older than their policy, or were lost.
fn of_copies(promise: &Promise, id: GroupId, facts: &Facts) -> Vec<Finding> {
    if !promise.groups.contains(&id) {
        return Vec::new();
    }
    let Some(obligations) = &facts.groups[&id].obligations else {
        return vec![Finding::GroupUnseen(id)];
    };

    // Under `sync`, a blob relies on its original until all its copies are made, and the original may be in any region.
    // So no pending copy is excused while any bucket may have lost blobs.
    let has_lost = |region: &RegionFacts| !matches!(region.bucket, BucketHealth::Sound | BucketHealth::Unseen);
    let doubts_originals = promise.policy.sync > 0
        && (facts.regions.values().any(has_lost)
            || obligations.debts.iter().any(|debt| debt.is_backfill || debt.has_failed));

    // A pending copy is excused only if it is newer than the promise and the last change of suspensions, and within the
    // allowed lag.
    let due = promise
        .since
        .max(obligations.suspensions.since)
        .max(TimeNs(facts.now.0.saturating_sub(facts.lag_max_ns)));
    let mut findings =
        Vec::from_iter((obligations.is_scanning || obligations.has_uncovered).then_some(Finding::Applying));

    // An imported blob's original is itself a pending copy, in a region that the policy need not name. If the named
    // regions are too few for `sync` without it, such a debt counts too. A suspended region's does not: it is not paid
    // before the return, and that region's originals of written blobs are out of reach as well.
    let needs_originals = promise.policy.regions.len() <= promise.policy.sync.into() && promise.policy.sync > 0;
    let counts = |debt: &&Debt| {
        let may_be_original = debt.is_backfill && !facts.suspensions.affect(&[debt.target]);
        promise.policy.regions.contains(&debt.target) || (needs_originals && may_be_original)
    };
    for debt in obligations.debts.iter().filter(counts) {
        if debt.has_failed {
            findings.push(Finding::CopiesFail(debt.target));
        } else if debt.is_backfill || debt.since <= due || doubts_originals {
            findings.push(Finding::CopiesOwed(debt.target));
        }
    }
    findings
}
