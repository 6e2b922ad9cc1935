//! Keeps a failover from discarding promised updates that only a *silent* node has: one that does not answer.
//!
//! A failover forces each group without a quorum to continue from its most advanced replica that answers. A silent
//! replica outside the lost region may be further ahead, and may be the only one with updates that a promise covers.
//! The failover then refuses, until that node answers or the operator gives it up with `--give-up`.

use std::collections::BTreeSet;

use cluster::config::{Cluster, Node, Region};
use cluster::error::{ErrorKind, Failure, Result};
use health::promises::{Assessment, Judged};
use maintenance_core::promise::{Promise, may_depend_on_silent};
use multicast::safeguard::Safeguard;

use super::risk::Standing;

/// Fails if forcing a group could discard promised updates that a silent node outside `lost` still has. `given_up`
/// names the nodes whose loss the operator accepts.
pub(super) fn check(
    cluster: &Cluster,
    assessment: &Assessment<'_>,
    standings: &[Standing<'_>],
    lost: &Region,
    given_up: &[String],
) -> Result {
    let may_return = |node: &&Node| {
        !given_up.contains(&node.name) && cluster.region(&node.region).is_ok_and(|region| region.lost.is_none())
    };
    let stopped = standings
        .iter()
        .filter(|standing| !standing.has_quorum && Safeguard::SilentMembers.is_on());
    let mut doubtful = Vec::from_iter(stopped.map(|standing| (standing, silent_members(standing, lost))));
    doubtful.retain(|(_, silent)| silent.iter().any(may_return));

    for (standing, silent) in doubtful {
        let regions = BTreeSet::from_iter(silent.iter().map(|node| &node.region)).len();
        let is_at_risk = |Judged { promise, .. }: &&Judged| {
            let in_effect = Promise {
                policy: assessment.facts.suspensions.apply(&promise.policy),
                ..promise.clone()
            };
            may_depend_on_silent(&in_effect, standing.group.id, regions)
                && (promise.policy.sync > 0 || is_stale(cluster, standing))
        };
        let subject = match assessment.promises.iter().find(is_at_risk) {
            Some(judged) => assessment.report(judged).subject,
            // The registry could not be read, so any tree may have a promise.
            None if assessment.registry.is_none() => "a tree".into(),
            None => continue,
        };

        let names = Vec::from_iter(silent.into_iter().filter(may_return).map(|node| node.name.as_str())).join(",");
        let problem = format!(
            "nothing was changed, because only {names} may have updates of group {} that were promised for {subject}, and \
             there is no answer. Start those nodes, or accept that loss with `--give-up {names}`",
            standing.group.name
        );
        return Err(Failure::new(ErrorKind::Unavailable, problem));
    }
    Ok(())
}

/// Returns a warning for each group that seems lost because no replica outside `lost` answers, although a silent node
/// may still have one.
pub(super) fn warnings(cluster: &Cluster, standings: &[Standing<'_>], lost: &Region) -> impl Iterator<Item = String> {
    standings
        .iter()
        .filter(|standing| standing.outside.is_empty())
        .filter_map(|standing| {
            let mut nodes = silent_members(standing, lost);
            nodes.retain(|node| cluster.region(&node.region).is_ok_and(Region::is_in_use));
            let names = Vec::from_iter(nodes.iter().map(|node| node.name.as_str())).join(", ");
            (!names.is_empty()).then(|| {
                format!(
                    "{names} may have a replica of group {}: start those nodes, and repeat the failover",
                    standing.group.name
                )
            })
        })
}

/// Returns the group's silent members outside `lost`. If no replica outside answers, the membership is unknown, and
/// every silent node there counts.
fn silent_members<'a>(standing: &Standing<'a>, lost: &Region) -> Vec<&'a Node> {
    let is_member = |node: &Node| {
        standing
            .outside
            .first()
            .is_none_or(|(_, best)| best.members.iter().any(|member| member.node == node.id.0))
    };
    standing
        .silent
        .iter()
        .copied()
        .filter(|node| node.region != lost.name && is_member(node))
        .collect()
}

/// Whether the best replica that answers may lag by more than `timeouts.lag`. Without `sync`, a promise covers only the
/// updates that are older than that.
fn is_stale(cluster: &Cluster, standing: &Standing<'_>) -> bool {
    standing
        .outside
        .first()
        .is_none_or(|(_, best)| u128::from(best.silence_ms) > cluster.timeouts.lag.as_millis())
}
