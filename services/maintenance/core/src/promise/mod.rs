//! The judge: whether a promise is kept, given what was asked for and what was observed.
//!
//! | promise | *kept* means |
//! | --- | --- |
//! | copies | each of its buckets has all contents, but for those that have arrived within the allowed lag |
//! | `sync` | also: all that was acknowledged outlives that many regions |
//! | survival | also: the tree stays usable without any one region |
//!
//! Whatever was not observed makes a promise unknown, and never kept.

pub mod bucket;
mod facts;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use metadata::wire::copies::InodePolicy;
use metadata::wire::registry::{Intent, IntentState};
use metadata::wire::types::TimeNs;
use multicast::ids::GroupId;

pub use bucket::BucketHealth;
pub use facts::{Facts, Fate, GroupFacts, Member, RegionFacts};

/// The judgement of a promise, the best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// It holds now.
    Kept,
    /// It does not hold, and the nodes are mending that.
    Repairing,
    /// Something on which it rests could not be observed.
    Unknown,
    /// It does not hold, and needs an operator.
    Broken,
}

impl Verdict {
    /// All, the best first.
    pub const ALL: [Verdict; 4] = [Verdict::Kept, Verdict::Repairing, Verdict::Unknown, Verdict::Broken];

    /// The worst of these findings.
    #[must_use]
    pub fn of(findings: &[Finding]) -> Verdict {
        findings.iter().map(Finding::verdict).max().unwrap_or(Verdict::Kept)
    }

    /// Its name in JSON and in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Verdict::Kept => "kept",
            Verdict::Repairing => "repairing",
            Verdict::Unknown => "unknown",
            Verdict::Broken => "broken",
        }
    }
}

/// What was asked for a tree or a group, and where that lives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Promise {
    /// The copies.
    pub policy: InodePolicy,
    /// The regions of which it is to outlive any one; usually none.
    pub survives: Vec<u16>,
    /// The groups of its inodes.
    pub groups: BTreeSet<GroupId>,
    /// The groups of the directories above it.
    pub groups_above: BTreeSet<GroupId>,
    /// `None` if the tree could not be looked at.
    pub state: Option<IntentState>,
    /// Copies that were requested until then are of contents that are older than the promise.
    pub since: TimeNs,
}

impl Promise {
    /// The promise of an intent that was last written at `since`.
    #[must_use]
    pub fn of_tree(intent: &Intent, since: TimeNs) -> Promise {
        Promise {
            policy: intent.policy.clone(),
            survives: intent.survival.iter().flat_map(|survival| &survival.regions).copied().collect(),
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
            policy: InodePolicy { regions: regions.to_vec(), sync: 0 },
            survives: Vec::new(),
            groups: [group].into(),
            groups_above: BTreeSet::new(),
            state: Some(IntentState::Applied),
            since: TimeNs(0),
        }
    }
}

/// One reason why a promise is not kept. Regions are given by their numbers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Finding {
    /// The region was given up or removed.
    RegionGone(u16),
    /// The region's bucket does not work.
    BucketFails(u16),
    /// It has lost its stamp, and so perhaps everything.
    BucketUnstamped(u16),
    /// Too many of the regions share a bucket.
    BucketsShared,
    /// The group's voters have no quorum without that region.
    VitalRegion(GroupId, u16),
    /// Nor have those of them that run.
    VotersDown(GroupId),
    /// The region has no replica of the group.
    NoReplica(GroupId, u16),
    /// The region's replicas of the group are down.
    ReplicaDown(GroupId, u16),
    /// The entry at this path lacks the protection.
    Uncovered(String),
    /// Copies to the region fail.
    CopiesFail(u16),
    /// No primary of the group reports on it.
    GroupUnseen(GroupId),
    /// No node reports on the region's bucket.
    BucketUnseen(u16),
    /// The tree's top could not be read.
    TreeUnseen,
    /// Clients are connected that commit before they copy.
    OlderWriters,
    /// The protection has not reached all inodes.
    Applying,
    /// The region's bucket is new or lacks blobs, so its recorded copies do not count.
    BucketSuspect(u16),
    /// The region lacks old contents.
    CopiesOwed(u16),
    /// The region's replicas of the group lack old names and small files.
    LogOwed(GroupId, u16),
}

impl Finding {
    /// What it makes of a promise.
    #[must_use]
    pub fn verdict(&self) -> Verdict {
        match self {
            Finding::Applying | Finding::BucketSuspect(_) | Finding::CopiesOwed(_) | Finding::LogOwed(..) => {
                Verdict::Repairing
            }
            Finding::GroupUnseen(_) | Finding::BucketUnseen(_) | Finding::TreeUnseen | Finding::OlderWriters => {
                Verdict::Unknown
            }
            _ => Verdict::Broken,
        }
    }
}

/// All that keeps a promise from being kept, the worst first.
#[must_use]
pub fn judge(asked: &Promise, facts: &Facts) -> Vec<Finding> {
    let promise = &Promise { policy: facts.suspensions.apply(&asked.policy), ..asked.clone() };
    let mut findings = BTreeSet::from_iter(match &promise.state {
        Some(IntentState::Applied) => None,
        Some(IntentState::Applying) => Some(Finding::Applying),
        Some(IntentState::Blocked(path) | IntentState::Disputed(path)) => Some(Finding::Uncovered(path.clone())),
        Some(IntentState::Removed) | None => Some(Finding::TreeUnseen),
    });
    if promise.policy.sync > 0 && facts.has_older_writers {
        findings.insert(Finding::OlderWriters);
    }

    findings.extend(of_suspensions(asked, &promise.policy, facts));
    findings.extend(of_buckets(promise, facts));
    for id in promise.groups.union(&promise.groups_above) {
        match facts.groups.get(id) {
            Some(group) => {
                findings.extend(of_replicas(promise, *id, group).into_iter().chain(of_copies(promise, *id, facts)))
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
    // The copies would still count as the region's, but be lost with another.
    let host = |facts: &Facts, region: &u16| facts.regions.get(region).map(|known| known.bucket_host);
    let leaves = |region: &u16| host(before, region) == Some(*region) && host(after, region) != Some(*region);
    let moved = promise.policy.regions.iter().any(leaves).then_some(Finding::BucketsShared);

    judge(promise, after)
        .into_iter()
        .chain(moved)
        .find(|finding| finding.verdict() == Verdict::Broken && !known.contains(finding))
}

/// Whether a force of `group` may discard something promised, if its replicas in `silent` regions besides the lost one
/// cannot be compared. A writer has waited for so many regions as `sync` says, and those may be exactly the silent ones.
#[must_use]
pub fn may_depend_on_silent(promise: &Promise, group: GroupId, silent: usize) -> bool {
    let confirmations = usize::from(promise.policy.sync).min(promise.policy.regions.len().saturating_sub(1));
    (promise.groups.contains(&group) || promise.groups_above.contains(&group)) && silent >= confirmations.max(1)
}

/// A promise holds without its suspended regions if it is left as many as it needs. A substitute gets no votes.
fn of_suspensions(asked: &Promise, in_effect: &InodePolicy, facts: &Facts) -> Vec<Finding> {
    let is_weakened = in_effect.regions.len() < buckets_needed(asked) || facts.suspensions.affect(&asked.survives);
    let gone = asked.policy.regions.iter().filter(|region| is_weakened && facts.suspensions.0.contains_key(region));
    let is_outdated = facts
        .outdated_suspensions()
        .any(|(id, own)| asked.groups.contains(&id) && own.regions.apply(&asked.policy) != *in_effect);
    gone.map(|region| Finding::RegionGone(*region)).chain(is_outdated.then_some(Finding::Applying)).collect()
}

fn buckets_needed(Promise { policy, survives, .. }: &Promise) -> usize {
    (usize::from(policy.sync) + 1).max(2).max(survives.len()).min(policy.regions.len())
}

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
        regions.iter().map(|number| facts.regions.get(number).map_or(*number, |region| region.bucket_host)),
    );
    let needed = buckets_needed(promise);
    regions.iter().filter_map(finding).chain((hosts.len() < needed).then_some(Finding::BucketsShared)).collect()
}

fn of_replicas(promise: &Promise, id: GroupId, group: &GroupFacts) -> Option<Finding> {
    if promise.policy.sync == 0 {
        let trailing = promise.policy.regions.iter().find(|region| group.trailing.contains(region));
        return trailing.map(|region| Finding::LogOwed(id, *region));
    }
    if group.members.is_empty() {
        return Some(Finding::GroupUnseen(id));
    }

    if !promise.survives.is_empty() {
        if let Some(region) = group.vital_region() {
            return Some(Finding::VitalRegion(id, region));
        }
        if group.members.iter().any(|lost| group.fate(|member| member.region == lost.region) != Fate::Continues) {
            return Some(Finding::VotersDown(id));
        }
    }

    // The names above a tree need only be left somewhere. Its own updates wait for the regions of its policy.
    let live = BTreeSet::from_iter(group.members.iter().filter(|member| member.is_up).map(|member| member.region));
    if !promise.groups.contains(&id) && live.len() > promise.policy.sync.into() {
        return None;
    }
    let lacking = *promise.policy.regions.iter().find(|region| !live.contains(region))?;
    Some(match group.members.iter().any(|member| member.region == lacking) {
        true => Finding::ReplicaDown(id, lacking),
        false => Finding::NoReplica(id, lacking),
    })
}

/// A group does not know whose blobs it owes, so its debts to a region count against all its trees that name it.
fn of_copies(promise: &Promise, id: GroupId, facts: &Facts) -> Vec<Finding> {
    if !promise.groups.contains(&id) {
        return Vec::new();
    }
    let Some(obligations) = &facts.groups[&id].obligations else { return vec![Finding::GroupUnseen(id)] };

    // A synced blob counts on its original until all its copies are made, and that may be in any region.
    let has_lost = |region: &RegionFacts| !matches!(region.bucket, BucketHealth::Sound | BucketHealth::Unseen);
    let doubts_originals = promise.policy.sync > 0
        && (facts.regions.values().any(has_lost)
            || obligations.debts.iter().any(|debt| debt.is_backfill || debt.has_failed));

    let due =
        promise.since.max(obligations.suspensions.since).max(TimeNs(facts.now.0.saturating_sub(facts.lag_max_ns)));
    let mut findings =
        Vec::from_iter((obligations.is_scanning || obligations.has_uncovered).then_some(Finding::Applying));
    for debt in obligations.debts.iter().filter(|debt| promise.policy.regions.contains(&debt.target)) {
        if debt.has_failed {
            findings.push(Finding::CopiesFail(debt.target));
        } else if debt.is_backfill || debt.since <= due || doubts_originals {
            findings.push(Finding::CopiesOwed(debt.target));
        }
    }
    findings
}
