//! Lets only one of two rival commands begin a new history.
//!
//! A failover or `group recover` continues groups without a quorum, a restore replaces them, and a change of bucket
//! moves their contents. Operators on both sides of a cut may do such things at once, each without the other side, and
//! both sides would then acknowledge writes.
//!
//! So before it changes anything, such a command *claims* the next number, its *epoch*, in every bucket that it reaches,
//! by a conditional put. The claim names its *winners*, the nodes that are to continue, and what it gives up. A command
//! is refused if it would continue from something that another claim has given up.
//!
//! A claim stops no node, because its command may have been killed or refused before it did anything. Nodes stop at
//! the [marks](maintenance::succession) of what it has done.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cluster::config::topology::KnownLog;
use cluster::config::{Cluster, Region};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use datastore::Bucket;
use futures::future::join_all;
use maintenance::succession;
use multicast::safeguard::Safeguard;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::operator::Operator;

/// A bucket that takes longer for one step is left out. It may have been lost with its region.
const BUCKET_TIMEOUT: Duration = Duration::from_secs(5);

/// What a command is about to do. It is stored as JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The command, for messages.
    pub command: String,
    /// A random number, which tells two runs of one command apart.
    pub run: u64,
    /// The names of the nodes that are to continue.
    pub winners: BTreeSet<String>,
    /// The replicas from which groups are to continue, with a force or without.
    pub survivors: BTreeSet<Replica>,
    /// The nodes that are given up, with all their replicas.
    pub lost_nodes: BTreeSet<String>,
    /// The single replicas that are given up.
    pub lost_replicas: BTreeSet<Replica>,
    /// Where the logs of the survivors end.
    pub forks: Vec<Fork>,
}

/// The end of what a forced group keeps. Old replicas are compared with it, before they are overwritten.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fork {
    /// The group's id.
    pub group: u16,
    /// The number of the generation that the force ends.
    pub generation: u64,
    /// How far the survivor's log went.
    pub log: KnownLog,
    /// The time of its last entry.
    pub time_ns: u64,
}

/// One replica of a group. A later one on the same node has another incarnation.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Replica {
    /// The group's id.
    pub group: u16,
    /// The node's number.
    pub node: u32,
    /// As in the replica's status.
    pub incarnation: String,
}

impl Claim {
    /// The claim of a command, before it names any node.
    pub fn of_command(command: String) -> Claim {
        Claim {
            command,
            run: rand::random(),
            ..Claim::default()
        }
    }

    /// The contents of the claim's object.
    pub fn encode(&self) -> Result<String> {
        serde_json::to_string(self).or_kind(ErrorKind::Other)
    }

    /// Whether this claim gives up something from which `other` would continue.
    fn excludes(&self, other: &Claim) -> bool {
        !self.lost_nodes.is_disjoint(&other.winners) || !self.lost_replicas.is_disjoint(&other.survivors)
    }

    /// Whether this claim's command may have begun a history that `other` cannot see. If one of its winners is
    /// `answering`, the plan of `other` rests on that history.
    fn is_rival_of(&self, other: &Claim, answering: &BTreeSet<String>, given_up: &[String]) -> bool {
        let is_unseen = self.winners.is_disjoint(answering);
        let is_overruled = self.winners.iter().all(|winner| given_up.contains(winner));
        self.excludes(other) && is_unseen && !is_overruled
    }
}

/// The buckets in which a command claims its epoch.
pub struct Claimant<'a> {
    /// The cluster's buckets that have answered so far, in the order of the regions.
    buckets: Vec<Bucket>,
    /// The names of the regions whose buckets have answered at the beginning.
    pub reached_regions: BTreeSet<String>,
    /// The epoch of the command's topology, which includes what earlier claims have done.
    epoch: u64,
    /// The names of the nodes that answer.
    pub answering: BTreeSet<String>,
    /// The nodes that the operator knows to be gone. Claims whose winners are all among them do not count.
    given_up: &'a [String],
}

impl<'a> Claimant<'a> {
    /// Finds the buckets and the nodes that answer.
    pub async fn begin(operator: &Operator<'_>, given_up: &'a [String]) -> Claimant<'a> {
        let (buckets, statuses) = tokio::join!(open_buckets(operator.cluster), operator.statuses());
        let mut reached_regions = BTreeSet::new();
        for (region, bucket) in operator.cluster.regions.iter().zip(&buckets) {
            if bucket.is_some() {
                reached_regions.insert(region.name.clone());
            }
        }
        Claimant {
            reached_regions,
            buckets: buckets.into_iter().flatten().collect(),
            epoch: operator.cluster.epoch,
            answering: statuses.into_iter().map(|(_, status)| status.name).collect(),
            given_up,
        }
    }

    /// Fails if a rival has claimed an epoch. Returns the last epoch that was claimed.
    pub async fn check(&mut self, claim: &Claim) -> Result<u64> {
        let stored = read_claims(&mut self.buckets, self.epoch).await;
        let mut others = stored.values().flatten();
        if let Some(rival) = others.find(|other| other.is_rival_of(claim, &self.answering, self.given_up))
            && Safeguard::Claims.is_on()
        {
            return Err(refusal(rival));
        }
        Ok(stored.keys().last().copied().unwrap_or(self.epoch))
    }

    /// Claims the next epoch, and returns it. `None` if no bucket has taken the claim.
    pub async fn claim(mut self, claim: &Claim) -> Result<Option<u64>> {
        let text = claim.encode()?;
        // The claims are read once more after the own one is written: a rival that has seen other buckets may have
        // taken another number at the same time.
        let mut claimed = None;
        loop {
            let last = self.check(claim).await?;
            if claimed.is_some() || self.buckets.is_empty() {
                return Ok(claimed);
            }
            let Some(next) = last.checked_add(1) else {
                let problem =
                    format!("a bucket has the object globalfs-epochs/{last}, which no command has written: delete it");
                return Err(Failure::new(ErrorKind::Damaged, problem));
            };
            if write_claim(&mut self.buckets, next, &text).await {
                claimed = Some(next);
            }
        }
    }
}

/// Says what a command cannot rule out, if some buckets do not answer: a rival may reach only those.
pub async fn doubt(cluster: &Cluster) -> Option<String> {
    let mut silent = Vec::new();
    for (region, bucket) in cluster.regions.iter().zip(open_buckets(cluster).await) {
        if bucket.is_none() && region.lost.is_none() {
            silent.push(region.name.as_str());
        }
    }
    if silent.is_empty() {
        return None;
    }
    Some(format!(
        "the bucket of {} does not answer. Nodes that reach no other bucket will not hear of this command, and a \
         failover or recovery on their side cannot be ruled out: make sure that they are stopped",
        silent.join(", ")
    ))
}

/// The forks of all claims since the cluster's restore. A claim's command may have ended before it forced anything.
pub async fn forks(cluster: &Cluster) -> Vec<Fork> {
    let mut buckets = Vec::from_iter(open_buckets(cluster).await.into_iter().flatten());
    let claims = read_claims(&mut buckets, cluster.volume.restored.unwrap_or_default()).await;
    claims.into_values().flatten().flat_map(|claim| claim.forks).collect()
}

fn refusal(rival: &Claim) -> Failure {
    let winners = Vec::from_iter(rival.winners.iter().map(String::as_str)).join(",");
    let problem = format!(
        "nothing was changed, because `globalfs {}` has begun to continue the cluster without this side, on {winners}. \
         Reconnect the two sides, and see `globalfs status`. If those nodes are permanently lost, pass `--give-up {winners}`",
        rival.command
    );
    Failure::new(ErrorKind::Conflict, problem)
}

/// The bucket of each region, if it answers.
async fn open_buckets(cluster: &Cluster) -> Vec<Option<Bucket>> {
    let attempts = cluster
        .regions
        .iter()
        .map(|region| timeout(BUCKET_TIMEOUT, open_if_own(cluster, region)));
    let opened = join_all(attempts).await;
    opened.into_iter().map(|attempt| attempt.ok()?.ok()?).collect()
}

/// Fails for another cluster's bucket. `None` for a directory without a stamp, which may be the mount point of a
/// missing disk.
async fn open_if_own(cluster: &Cluster, region: &Region) -> Result<Option<Bucket>> {
    let bucket = succession::open(region).await?;
    let stamp = bucket.stamp_id(&cluster.owner_of_bucket(region)?).await?;
    if stamp.is_none() && region.bucket.is_folder() {
        return Ok(None);
    }
    Ok(Some(bucket))
}

/// The claims of the epochs after `epoch`. Drops the buckets that fail.
async fn read_claims(buckets: &mut Vec<Bucket>, epoch: u64) -> BTreeMap<u64, Vec<Claim>> {
    let reads = buckets
        .iter()
        .map(|bucket| timeout(BUCKET_TIMEOUT, bucket.claims_after(epoch)));
    let answers = join_all(reads).await;

    let mut claims: BTreeMap<u64, Vec<Claim>> = BTreeMap::new();
    for (bucket, answer) in std::mem::take(buckets).into_iter().zip(answers) {
        let Ok(Ok(stored)) = answer else { continue };
        buckets.push(bucket);
        for (number, text) in stored {
            // A damaged claim still takes its number.
            claims.entry(number).or_default().extend(serde_json::from_slice(&text));
        }
    }
    claims
}

/// True if some bucket has taken the claim, and none has another of this number. Drops the buckets that fail.
///
/// All commands take the buckets in one order, so the first that two of them share decides between them.
async fn write_claim(buckets: &mut Vec<Bucket>, number: u64, text: &str) -> bool {
    let mut at = 0;
    while let Some(bucket) = buckets.get(at) {
        match timeout(BUCKET_TIMEOUT, bucket.claim(number, text)).await {
            Ok(Ok(true)) => at += 1,
            Ok(Ok(false)) => return false,
            Ok(Err(_)) | Err(_) => drop(buckets.remove(at)),
        }
    }
    !buckets.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|name| name.to_string()).collect()
    }

    fn failover(winners: &[&str], lost: &[&str]) -> Claim {
        Claim {
            winners: names(winners),
            lost_nodes: names(lost),
            ..Claim::default()
        }
    }

    #[test]
    fn rival_is_a_claim_that_gives_up_this_side_and_whose_winners_are_out_of_sight() {
        let own = failover(&["eu-1"], &["us-1", "us-2"]);
        let other = failover(&["us-1", "us-2"], &["eu-1"]);
        let answering = names(&["eu-1"]);

        assert!(other.is_rival_of(&own, &answering, &[]));
        assert!(other.is_rival_of(&own, &answering, &["us-1".into()]));
        assert!(!other.is_rival_of(&own, &answering, &["us-1".into(), "us-2".into()]));
        assert!(!other.is_rival_of(&own, &names(&["eu-1", "us-2"]), &[]));
        assert!(!own.is_rival_of(&own, &answering, &[]));
        assert!(!failover(&["ap-1"], &["us-1"]).is_rival_of(&own, &answering, &[]));
    }

    #[test]
    fn new_replica_on_a_node_that_a_recovery_has_left_out_can_be_a_survivor() {
        let replica = |incarnation: &str| Replica {
            group: 1,
            node: 1,
            incarnation: incarnation.into(),
        };
        let earlier = Claim {
            lost_replicas: [replica("old")].into(),
            ..Claim::default()
        };
        let from = |incarnation| Claim {
            survivors: [replica(incarnation)].into(),
            ..Claim::default()
        };

        assert!(earlier.excludes(&from("old")));
        assert!(!earlier.excludes(&from("new")));
    }
}
