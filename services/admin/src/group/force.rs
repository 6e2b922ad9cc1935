//! Continues groups without their quorums. `region failover` and `group recover` differ only in what they give up.
//!
//! To *force* a group is to make one replica, the *survivor*, its only voter, without consensus. That drops the updates
//! which the survivor lacks, and the voters that are given up may only be cut off. So each force takes these steps:
//!
//! 1. The survivor loads the backup, if that is further ahead.
//! 2. The command *claims* an epoch against its rivals, and records there where the survivor's log ends.
//! 3. The survivor takes a ballot above all that the old voters can have.
//! 4. A [mark](maintenance::succession) in the buckets tells the old voters of that ballot.
//!
//! The replicas that are left behind keep what only they have, until `region return` has saved it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cluster::config::topology::KnownLog;
use cluster::config::{Group, Node};
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::connect::{client_failure, topology};
use futures::future::try_join_all;
use maintenance::succession;
use metadata::wire::operate::{Operated, Operation, Refusal};
use metadata::wire::protocol::Reply;
use multicast::ids::{Ballot, GroupId, Incarnation};
use multicast::safeguard::Safeguard;
use multicast::{ForceRefused, Level};
use partition_replica::status::{GroupStatus, ReplicaRole};
use tokio::time::{Instant, timeout};

use crate::claim::{Claim, Claimant, Fork, Replica};
use crate::operator::Operator;
use crate::operator::old_replicas::log_end;

/// A replica that has heard from its primary within this many ms still has one.
pub const SILENCE_MIN_MS: u64 = 1000;
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(200);

/// How one group is to continue.
#[derive(Clone)]
pub struct Force<'a> {
    /// The group.
    pub group: &'a Group,
    /// The node of the survivor.
    pub from: &'a Node,
    /// The survivor's status.
    pub survivor: GroupStatus,
    /// The members that will follow it. Those that were voters vote again once they have caught up.
    pub keep: Vec<&'a Node>,
}

/// The losses that the operator has accepted by name.
#[derive(Clone, Default)]
pub struct Waivers {
    /// The silent nodes whose updates, and whose own failover or recovery, are given up.
    pub given_up: Vec<String>,
    /// Continue from the survivors even if the backup is further ahead.
    pub ignores_backup: bool,
}

/// The result of [`prepare`].
#[derive(Default)]
pub(crate) struct Prepared {
    /// The claimed epoch; `None` if there was nothing to claim, or no bucket has taken the claim.
    pub epoch: Option<u64>,
    /// The number of log entries that each group's survivor has taken from the backup, by the group's name.
    pub from_backup: BTreeMap<String, u64>,
}

impl Force<'_> {
    /// The end of what the group keeps.
    pub(crate) fn fork(&self) -> Fork {
        Fork {
            group: self.group.id.0,
            generation: self.survivor.generation.unwrap_or_default(),
            log: KnownLog {
                committed: self.survivor.committed_index,
                end: log_end(&self.survivor),
            },
            time_ns: self.survivor.time_ns,
        }
    }
}

/// Takes the steps before the forces, and updates their survivors. `claim` names the winners and what is given up; it
/// is `None` if an earlier run has made the claim.
pub(crate) async fn prepare(
    operator: &Operator<'_>,
    forces: &mut [Force<'_>],
    claim: Option<Claim>,
    waivers: &Waivers,
) -> Result<Prepared> {
    if claim.is_none() && forces.is_empty() {
        return Ok(Prepared::default());
    }
    let mut claimant = Claimant::begin(operator, &waivers.given_up).await;
    let mut prepared = Prepared::default();
    let reached_regions = claimant.reached_regions.clone();
    match claim {
        None => prepared.from_backup = load_backups(operator, forces, waivers, &reached_regions).await?,
        Some(mut claim) => {
            claim.survivors.extend(forces.iter().map(|force| Replica {
                group: force.group.id.0,
                node: force.from.id.0,
                incarnation: force.survivor.incarnation.clone(),
            }));
            // A rival's backup has its history, which a refused command must not load.
            claimant.check(&claim).await?;

            prepared.from_backup = load_backups(operator, forces, waivers, &reached_regions).await?;
            claim.forks = forces.iter().map(Force::fork).collect();
            prepared.epoch = claimant.claim(&claim).await?;
        }
    }

    let mut regions = Vec::from_iter(&operator.cluster.regions);
    regions.retain(|region| reached_regions.contains(&region.name));
    let marks = succession::marked_forces(operator.cluster, &regions).await;
    for force in forces {
        if let Some(number) = marks.get(&force.group.id) {
            tell_of_earlier_force(operator, force, *number).await?;
        }
    }
    Ok(prepared)
}

async fn load_backups(
    operator: &Operator<'_>,
    forces: &mut [Force<'_>],
    waivers: &Waivers,
    reached_regions: &BTreeSet<String>,
) -> Result<BTreeMap<String, u64>> {
    if waivers.ignores_backup || !Safeguard::BackupAsReplica.is_on() {
        return Ok(BTreeMap::new());
    }
    let gains = try_join_all(forces.iter().map(|force| load_backup(operator, force, reached_regions))).await?;

    let mut from_backup = BTreeMap::new();
    for (force, gained_entries) in forces.iter_mut().zip(gains) {
        if gained_entries == 0 {
            continue;
        }
        let status = operator.replica(force.group.id, force.from.id).await;
        force.survivor = status
            .filter(|status| status.role != ReplicaRole::Late)
            .ok_or_else(|| unanswered(force.from))?;
        operator.progress.notice(format!(
            "the backup of group {} was {gained_entries} log entries ahead of {}, which has loaded them",
            force.group.name, force.from.name
        ));
        from_backup.insert(force.group.name.clone(), gained_entries);
    }
    for force in forces {
        if force.group.id == GroupId::GLOBAL && from_backup.contains_key(&force.group.name) {
            check_buckets_are_known(operator, force.from).await?;
        }
    }
    Ok(from_backup)
}

/// Fails if the topology that a node has just loaded has other buckets than the command knows. Its claim, fence and marks
/// would miss those.
async fn check_buckets_are_known(operator: &Operator<'_>, node: &Node) -> Result {
    let asked = timeout(RETRY_TIMEOUT, topology::topology_at(operator.client, node.id)).await;
    let Ok(Some(loaded)) = asked else {
        return Err(unanswered(node));
    };
    if loaded?.bucket_generation() <= operator.cluster.bucket_generation() {
        return Ok(());
    }
    let problem = format!(
        "no group was forced yet, because {} has only now learned of a new bucket, from the backup: repeat the command",
        node.name
    );
    Err(Failure::new(ErrorKind::Unavailable, problem))
}

/// Has the survivor load the backup if that is further ahead. Returns the number of entries that it has gained. Fails
/// if its node misses a bucket that the command has reached.
async fn load_backup(
    operator: &Operator<'_>,
    Force { group, from, .. }: &Force<'_>,
    reached_regions: &BTreeSet<String>,
) -> Result<u64> {
    if !is_upgraded(operator, from).await? {
        // Only a topology that was read can show that the backup is off.
        if operator.cluster.backup_key.is_none() && !operator.cluster.is_topology_unknown {
            return Ok(0);
        }
        let why = "that node runs an earlier release, until you restart it with this one";
        return Err(unloaded(group, from, why));
    }

    let run = rand::random();
    let mut has_lost_reply = false;
    loop {
        let request = Operation::CatchUp { group: group.id, run };
        let reply = operator.client.operate(from.id, request).await;
        // When the node takes the backup's state it disconnects its clients, perhaps while this question is under way.
        if reply.is_err() && !has_lost_reply {
            has_lost_reply = true;
            tokio::time::sleep(PAUSE).await;
            continue;
        }
        let why = match reply.map_err(client_failure)? {
            Reply::Operated(Operated::CatchingUp) => {
                tokio::time::sleep(PAUSE).await;
                continue;
            }
            Reply::Operated(Operated::CaughtUp(caught_up)) => {
                // The command has said already which buckets it does not reach itself.
                match caught_up
                    .unlisted
                    .iter()
                    .find(|region| reached_regions.contains(*region))
                {
                    Some(region) => format!("the bucket of {region} does not answer that node"),
                    None => return Ok(caught_up.gained_entries),
                }
            }
            Reply::Operated(Operated::Refused(refusal)) => refusal.to_string(),
            other => format!("unexpected reply: {other:?}"),
        };
        return Err(unloaded(group, from, &why));
    }
}

fn unloaded(group: &Group, survivor: &Node, why: &str) -> Failure {
    let problem = format!(
        "no group was forced, because the backup of group {} may have updates that {} lacks, and cannot be loaded: {why}. \
         Mend that, or give those updates up with --ignore-backup",
        group.name, survivor.name
    );
    Failure::new(ErrorKind::Unavailable, problem)
}

fn unanswered(node: &Node) -> Failure {
    let problem = format!("node {} does not answer, so no group was forced: try again", node.name);
    Failure::new(ErrorKind::Unavailable, problem)
}

/// Forces a group, and waits until the survivor is its primary. Returns false if no bucket has taken the mark yet.
pub(crate) async fn carry_out(operator: &Operator<'_>, force: &Force<'_>) -> Result<bool> {
    // The mark follows the force, which a group that lives refuses. It would stop that group for good.
    request(operator, force).await?;
    let primary = await_primary(operator, force).await?;
    let number = Ballot::forces_before(primary.last_ballot_round);
    Ok(succession::mark_forced(operator.cluster, force.group.id, number).await)
}

/// The operator may have given up the winners of an earlier force, which the survivor has not noticed yet. Two forces of
/// one number could not stop each other.
async fn tell_of_earlier_force(operator: &Operator<'_>, force: &Force<'_>, number: u64) -> Result {
    let is_known = number <= Ballot::forces_before(force.survivor.last_ballot_round);
    if is_known || !Safeguard::ForceNumbers.is_on() || !is_upgraded(operator, force.from).await? {
        return Ok(());
    }

    let request = Operation::HearForce {
        group: force.group.id,
        number,
    };
    let reply = operator.client.operate(force.from.id, request).await;
    match reply.map_err(client_failure)? {
        Reply::Operated(Operated::Heard) => Ok(()),
        _ => Err(unanswered(force.from)),
    }
}

async fn is_upgraded(operator: &Operator<'_>, node: &Node) -> Result<bool> {
    let status = operator.node_status(node.id).await.ok_or_else(|| unanswered(node))?;
    Ok(status.newest_level >= Level::NEWEST.0)
}

async fn request(operator: &Operator<'_>, force: &Force<'_>) -> Result {
    let Force {
        group,
        from,
        survivor,
        keep,
    } = force;
    let incarnation = u64::from_str_radix(&survivor.incarnation, 16).map(Incarnation);
    let incarnation = incarnation
        .map_err(|_| Failure::new(ErrorKind::Other, "the surviving replica reports no valid incarnation"))?;
    let request = Operation::Force {
        group: group.id,
        replica: from.id,
        incarnation,
        keep: keep.iter().map(|node| node.id).collect(),
    };
    // A replica counts on its primary for an election timeout after the last message.
    let until = Instant::now() + 2 * operator.cluster.timeouts.election + PAUSE;
    let reply = loop {
        let reply = operator
            .client
            .operate(from.id, request.clone())
            .await
            .map_err(client_failure)?;
        let hears_primary = matches!(
            reply,
            Reply::Operated(Operated::Refused(Refusal::Force(ForceRefused::GroupLives)))
        );
        if !hears_primary || Instant::now() >= until {
            break reply;
        }
        tokio::time::sleep(PAUSE).await;
    };
    match reply {
        Reply::Operated(Operated::Logged(_)) => Ok(()),
        Reply::Operated(Operated::Refused(refusal)) => Err(Failure::new(
            ErrorKind::Conflict,
            format!("group {}: {refusal}; nothing was changed", group.name),
        )),
        other => Err(Failure::new(
            ErrorKind::Other,
            format!("unexpected reply to the recovery request: {other:?}"),
        )),
    }
}

async fn await_primary(operator: &Operator<'_>, Force { group, from, .. }: &Force<'_>) -> Result<GroupStatus> {
    let until = Instant::now() + RETRY_TIMEOUT;
    while Instant::now() < until {
        let status = operator.replica(group.id, from.id).await;
        if let Some(primary) = status.filter(|status| status.role == ReplicaRole::Primary) {
            return Ok(primary);
        }
        tokio::time::sleep(PAUSE).await;
    }
    let problem = format!(
        "group {} was recovered from {}, but has no primary yet",
        group.name, from.name
    );
    Err(Failure::new(ErrorKind::Unavailable, problem))
}
