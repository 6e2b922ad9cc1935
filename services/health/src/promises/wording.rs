//! Puts promises, and the findings against them, into a user's words.

use std::fmt;

use cluster::config::Cluster;
use cluster::text::{counted, plain};
use maintenance_core::promise::{Finding, Promise};
use multicast::ids::GroupId;

use super::{Holder, Report};
use crate::names::{region_name, region_names};

/// A list names this many items, and only counts the rest.
const NAMED_MAX: usize = 4;

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = match self.verdict {
            "repairing" => "is being repaired",
            "unknown" => "cannot be confirmed",
            "broken" => "is broken",
            _ => "is kept",
        };
        write!(f, "the promise for {} ({}) {verdict}", self.subject, self.promise)?;
        self.reasons.first().map_or(Ok(()), |reason| write!(f, ": {reason}"))
    }
}

/// The first few items, and the number of the others.
pub fn some_of(items: impl IntoIterator<Item = String>) -> String {
    let all = Vec::from_iter(items);
    match all.split_at_checked(NAMED_MAX).filter(|(_, rest)| !rest.is_empty()) {
        Some((first, rest)) => format!("{} and {} more", first.join(", "), rest.len()),
        None => all.join(", "),
    }
}

/// What is promised, as the predicate of a sentence.
pub fn describe(cluster: &Cluster, promise: &Promise) -> String {
    let mut regions = region_names(cluster, &promise.policy.regions).join(", ");
    if promise.policy.skips_volume && !regions.is_empty() {
        regions.push_str(" only");
    }
    match promise.policy.sync {
        _ if !promise.survives.is_empty() => "outlives any region".into(),
        _ if regions.is_empty() && promise.policy.skips_volume => "is kept only where it was written".into(),
        _ if regions.is_empty() => "has no data policy of its own".into(),
        0 => format!("has copies in {regions}"),
        sync if usize::from(sync) >= promise.policy.regions.len() => format!(
            "has copies in {regions} with --sync {sync}, but writers there wait for only {}",
            counted(promise.policy.regions.len() - 1, "other region")
        ),
        sync => format!("has copies in {regions} with --sync {sync}"),
    }
}

/// A clause for each of a promise's regions that a failover has suspended, with its substitute if it has one.
pub(super) fn suspensions(cluster: &Cluster, promise: &Promise) -> String {
    let suspensions = cluster.suspensions();
    let clause = |&lost: &u16| match suspensions.stand_in(lost) {
        Some(other) => {
            format!(
                ", for now with {} in place of {}",
                region_name(cluster, other),
                region_name(cluster, lost)
            )
        }
        None => format!(", for now without {}", region_name(cluster, lost)),
    };
    promise
        .policy
        .regions
        .iter()
        .filter(|region| suspensions.0.contains_key(region))
        .map(clause)
        .collect()
}

/// The holder of a promise, as the subject of a sentence.
pub(super) fn subject(cluster: &Cluster, holder: &Holder) -> String {
    match holder {
        Holder::Tree(intent) => plain(&intent.path),
        Holder::Group(id) => format!("group {}", cluster.group_name(*id)),
    }
}

/// A finding as a clause, in which "it" is the tree or group that holds the promise.
pub(super) fn reason(cluster: &Cluster, finding: &Finding) -> String {
    let region = |number: &u16| region_name(cluster, *number);
    let group = |id: &GroupId| cluster.group_name(*id);
    match finding {
        Finding::RegionGone(lost) => format!("region {} was given up", region(lost)),
        Finding::BucketFails(of) => format!("the bucket of {} does not work", region(of)),
        Finding::BucketUnstamped(of) => format!("the bucket of {} was emptied or replaced", region(of)),
        Finding::BucketsShared => "its regions have too few buckets of their own".into(),
        Finding::VitalRegion(id, vital) => {
            format!(
                "it needs group {}, which would stop without {}",
                group(id),
                region(vital)
            )
        }
        Finding::VotersDown(id) => {
            format!(
                "too few voters of group {} answer for it to outlive a further loss",
                group(id)
            )
        }
        Finding::NoReplica(id, of) => format!("{} has no replica of group {}", region(of), group(id)),
        Finding::ReplicaDown(id, of) => {
            format!(
                "the replica of group {} in {} is down or far behind",
                group(id),
                region(of)
            )
        }
        Finding::Uncovered(path) => format!("entries such as {} lack the protection", plain(path)),
        Finding::CopiesFail(to) => format!(
            "copies to {} fail in its group, perhaps only of other files",
            region(to)
        ),
        Finding::GroupUnseen(id) => format!("no primary of group {} reports on its copies", group(id)),
        Finding::BucketUnseen(of) => format!("no node has confirmed the bucket of {}", region(of)),
        Finding::TreeUnseen => "its directory could not be examined".into(),
        Finding::Applying => "the protection has not reached all files or regions".into(),
        Finding::BucketSuspect(of) => {
            format!(
                "the bucket of {} is new or has lost contents, and a scrub is finding out which",
                region(of)
            )
        }
        Finding::LogOwed(id, of) => format!("the replica of group {} in {} is far behind", group(id), region(of)),
        Finding::CopiesOwed(to) => format!("copies to {} are still being made", region(to)),
    }
}
