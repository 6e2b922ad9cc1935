//! Registers, adopts and removes *sources*: foreign buckets whose objects were imported as files without being copied.
//!
//! The blobs of such a file are *slices*: byte ranges of the source's object. To *adopt* a slice is to copy it into one
//! of the cluster's buckets. A source has four states, in this order: `Open`, `Adopting` (all its slices are copied),
//! `Closed` (imports are refused too) and `Removed`. A command that fails takes its own step back.
//!
//! The state is in the *topology*, the cluster's configuration in the global group. Each group has a copy of the state,
//! by which it copies slices or refuses imports. Commands and the *steward*, a node's background task for repairs, both
//! pass the state on, each with the version of its topology, so that a late sender undoes nothing.

mod adopt;
mod check;
pub(crate) mod comparison;
mod readback;
mod remove;
mod verify;
pub(crate) mod walk;

use cluster::config::Cluster;
use cluster::config::sources::SourceEntry;
use cluster::config::topology::Topology;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::text::plain;
use fs_client::connect::{client_failure, topology};
use fs_client::{Client, GroupId};
use futures::future::join_all;
use health::sources::Dependence;
use metadata::wire::copies::PolicyChange;
use metadata::wire::op::FsOp;
use metadata::wire::outcome::{Errno, OpError};
use metadata::wire::sources::{SourceChange, SourceState};
use parking_lot::Mutex;

use crate::operator::{Operator, STATUS_TIMEOUT};

pub use adopt::{Adopted, adopt};
pub use check::{Checked, LostSlice, check, check_briefly};
pub use readback::{Objects, Proof};
pub use remove::remove;

/// The source with this name, even if it was removed.
pub fn find<'a>(cluster: &'a Cluster, name: &str) -> Result<&'a SourceEntry> {
    let problem = || format!("there is no source {:?}: see `globalfs source list`", plain(name));
    cluster
        .sources
        .get(name)
        .ok_or_else(|| Failure::new(ErrorKind::Config, problem()))
}

/// The newest counts of all groups. Fails if one does not answer.
async fn ask_all(operator: &Operator<'_>, cluster: &Cluster) -> Result<Dependence> {
    let dependence = Dependence::ask(operator.client, cluster, operator.timeout, true).await;
    let Some(group) = dependence.silent_groups.first() else {
        return Ok(dependence);
    };
    let problem = format!("group {group} does not answer, and may have imported files: see `globalfs status`");
    Err(Failure::new(ErrorKind::Unavailable, problem))
}

/// The cluster with all changes of the topology that were acknowledged before this call.
pub async fn newest_cluster(operator: &Operator<'_>) -> Result<Cluster> {
    operator
        .client
        .catch_up_with(GroupId::GLOBAL)
        .await
        .map_err(client_failure)?;
    let file = Cluster::load(&operator.cluster.file)?;
    Ok(file.with_topology(&topology::fetch(operator.client).await?))
}

/// The result of [`advance`].
struct Advanced {
    /// The cluster with the change.
    cluster: Cluster,
    /// The state that the change has found.
    before: SourceState,
}

/// Moves a source on to `state` in the topology, unless it is further already.
async fn advance(operator: &Operator<'_>, name: &str, state: SourceState) -> Result<Advanced> {
    let before = Mutex::new(state);
    let changing = change(operator, |next| {
        if let Some(source) = next.sources.get_mut(name) {
            *before.lock() = source.state;
            source.state = source.state.max(state);
        }
        Ok(())
    });
    let cluster = changing.await?;
    Ok(Advanced {
        cluster,
        before: before.into_inner(),
    })
}

/// Takes back the step of a command that has failed, unless another has moved the source on. It only warns of its own
/// failure, because the command's says more.
async fn go_back(operator: &Operator<'_>, name: &str, from: SourceState, to: SourceState) {
    let changing = change(operator, |next| {
        if let Some(source) = next.sources.get_mut(name)
            && source.state == from
        {
            // An open source counts as having its objects, and a repeated import would delete the files of others.
            source.state = if source.is_adopted {
                to.max(SourceState::Adopting)
            } else {
                to
            };
        }
        Ok(())
    });
    let going_back = async {
        let cluster = changing.await?;
        tell_groups(operator.client, &cluster, name, find(&cluster, name)?.state).await
    };
    if let Err(failure) = going_back.await {
        let state = format!("{from:?}").to_lowercase();
        operator
            .progress
            .warn(format!("source {name} may still be {state}: {}", failure.message()));
    }
}

/// Fails if the region whose bucket is to get slices was given up.
fn refuse_lost_region(cluster: &Cluster, region: u16, name: &str) -> Result {
    let Some(lost) = cluster.numbered_region(region).filter(|region| region.lost.is_some()) else {
        return Ok(());
    };
    let problem = format!(
        "imported files belong in the bucket of region {0}, which was given up: keep source {name}, and repeat this \
         after `globalfs region return {0}` or `globalfs region remove {0}`",
        lost.name
    );
    Err(Failure::new(ErrorKind::Incomplete, problem))
}

/// Edits the topology. Returns the cluster with that change.
pub(crate) async fn change(operator: &Operator<'_>, edit: impl Fn(&mut Topology) -> Result) -> Result<Cluster> {
    let file = Cluster::load(&operator.cluster.file)?;
    let changed = topology::change(operator.client, &file, |next, _| edit(next)).await?;
    Ok(file.with_topology(&changed))
}

/// Gives all groups a source's state. Fails if one does not answer, or refuses.
async fn tell_groups(client: &Client, cluster: &Cluster, name: &str, state: SourceState) -> Result {
    let updates = cluster
        .groups
        .iter()
        .map(|group| tell_group(client, cluster, group.id, (name, state)));
    join_all(updates).await.into_iter().collect()
}

async fn tell_group(client: &Client, cluster: &Cluster, home: GroupId, (name, state): (&str, SourceState)) -> Result {
    // The epoch comes first in this version: it is raised by each failover.
    let topology = (cluster.epoch, cluster.topology_version);
    let change = PolicyChange::Source(SourceChange {
        source: name.to_owned(),
        state,
        topology,
    });
    let refusal = match client
        .update(FsOp::Policy { home, change })
        .await
        .map_err(client_failure)?
    {
        Ok(_) => return Ok(()),
        Err(OpError::Errno(Errno::Exists)) => "has heard of a later change of".to_owned(),
        Err(OpError::Errno(Errno::Busy)) => "still needs".to_owned(),
        Err(other) => format!("answers {other:?} about"),
    };
    let problem = format!(
        "group {} {refusal} source {name}: repeat the command",
        cluster.group_name(home)
    );
    Err(Failure::new(ErrorKind::Conflict, problem))
}

/// The groups that lack a source's present state, such as new ones, each with the source and the state to tell it.
pub(crate) async fn outdated(client: &Client, cluster: &Cluster) -> Vec<(GroupId, String, SourceState)> {
    let mut outdated = Vec::new();
    if cluster.sources.is_empty() {
        return outdated;
    }

    // `false`: the answers may be slightly out of date.
    for (group, sources) in Dependence::ask(client, cluster, STATUS_TIMEOUT, false).await.by_group {
        for (name, entry) in &cluster.sources {
            let known = sources.get(name).copied().unwrap_or_default();
            // A new group may have got slices before it heard of their source's removal. Adoption finds their copies.
            let state = if known.is_needed() {
                entry.state.min(SourceState::Closed)
            } else {
                entry.state
            };
            if known.state != state && known.topology <= (cluster.epoch, cluster.topology_version) {
                outdated.push((group, name.clone(), state));
            }
        }
    }
    outdated
}

/// Tells the groups what [`outdated`] has found.
pub(crate) async fn update(client: &Client, cluster: &Cluster, outdated: &[(GroupId, String, SourceState)]) -> Result {
    let updates = outdated
        .iter()
        .map(|(group, name, state)| tell_group(client, cluster, *group, (name, *state)));
    join_all(updates).await.into_iter().collect()
}

pub(crate) fn name_taken(name: &str, known: &SourceEntry) -> Failure {
    let server = known
        .bucket
        .server()
        .map(|server| format!(" at {server}"))
        .unwrap_or_default();
    let problem = format!(
        "source {name} is {}{server}: choose another name with --name",
        known.bucket.url
    );
    Failure::new(ErrorKind::Conflict, problem)
}

/// The failure of an import whose checks another import has outdated.
pub fn changed_meanwhile(name: &str) -> Failure {
    let problem = format!("another import has just given source {name} other settings or keys: repeat this one");
    Failure::new(ErrorKind::Conflict, problem)
}

pub(crate) fn being_removed(name: &str) -> Failure {
    let problem = format!("source {name} is being removed: finish that with `globalfs source remove {name}` first");
    Failure::new(ErrorKind::Conflict, problem)
}
