//! Registers, adopts and removes *sources*: foreign buckets whose objects were imported as files without being copied.
//!
//! The blobs of such a file are *slices*: byte ranges of the source's object. To *adopt* a slice is to copy it into one
//! of the cluster's buckets. A source has four states, in this order: `Open`, `Adopting` (all its slices are copied),
//! `Closed` (imports are refused too) and `Removed`.
//!
//! The state is in the *topology*, the cluster's configuration in the global group. Each group has a copy of the state,
//! by which it copies slices or refuses imports. Commands and the *steward*, a node's background task for repairs, both
//! pass the state on, each with the version of its topology, so that a late sender undoes nothing.

mod adopt;
mod check;
mod verify;
mod walk;

use cluster::config::Cluster;
use cluster::config::topology::{SourceEntry, Topology, portable};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::text::plain;
use datastore::{BlobStore, BucketConfig};
use fs_client::connect::{ClientOptions, client_failure, topology};
use fs_client::{Client, GroupId};
use futures::future::join_all;
use health::sources::Dependence;
use metadata::wire::copies::PolicyChange;
use metadata::wire::op::FsOp;
use metadata::wire::outcome::{Errno, OpError};
use metadata::wire::sources::{SOURCES_MAX, SourceChange, SourceState};
use metadata::wire::types::BlobRef;

use crate::operator::{Operator, STATUS_TIMEOUT};

pub use adopt::{Adopted, adopt};
pub use check::{Checked, LostSlice, check};

/// The source with this name, even if it was removed.
pub fn find<'a>(cluster: &'a Cluster, name: &str) -> Result<&'a SourceEntry> {
    let problem = || format!("there is no source {:?}: see `globalfs source list`", plain(name));
    cluster
        .sources
        .get(name)
        .ok_or_else(|| Failure::new(ErrorKind::Config, problem()))
}

/// Adds a source, brings a removed one back, or gives one other settings. Returns the cluster with that change.
pub async fn register(operator: &Operator<'_>, name: &str, bucket: &BucketConfig) -> Result<Cluster> {
    let cluster = operator.cluster;
    let base = cluster.file.parent().unwrap_or(&cluster.file);
    let wanted = portable(base, bucket);
    // The caller has compared its settings with these.
    let checked = cluster.sources.get(name).map(|known| portable(base, &known.bucket));
    let register = |next: &mut Topology| {
        let state = match next.sources.get(name) {
            None if next.sources.len() >= SOURCES_MAX => {
                let problem =
                    format!("the cluster has had {SOURCES_MAX} sources, which is its limit: use `globalfs copy`");
                return Err(Failure::new(ErrorKind::Conflict, problem));
            }
            None => SourceState::Open,
            Some(known) if known.bucket.url != bucket.url => return Err(name_taken(name, known)),
            Some(known) if known.bucket != wanted && Some(&known.bucket) != checked.as_ref() => {
                return Err(changed_meanwhile(name));
            }
            // The objects of its earlier files may have been deleted, so the source must never be `Open` again, in
            // which state it counts as holding them.
            Some(SourceEntry {
                state: SourceState::Removed,
                ..
            }) => SourceState::Adopting,
            Some(SourceEntry {
                state: SourceState::Closed,
                ..
            }) => return Err(being_removed(name)),
            Some(known) => known.state,
        };
        next.sources.insert(
            name.to_owned(),
            SourceEntry {
                bucket: wanted.clone(),
                state,
            },
        );
        Ok(())
    };
    change(operator, register).await
}

/// Removes a source that nothing needs. Its objects stay.
///
/// Imports are refused first. Without them, a group can get a slice only from another, which goes on counting it. So
/// once no group counts any, none ever will.
pub async fn remove(operator: &Operator<'_>, client_options: &ClientOptions, name: &str) -> Result {
    let state = find(operator.cluster, name)?.state;
    require_unneeded(operator, operator.cluster, name).await?;
    if state != SourceState::Removed {
        require_copies(operator, client_options, name).await?;
    }

    let closed = advance(operator, name, SourceState::Closed).await?;
    tell_groups(operator.client, &closed, name, find(&closed, name)?.state).await?;
    require_unneeded(operator, &closed, name).await?;

    tell_groups(operator.client, &closed, name, SourceState::Removed).await?;
    advance(operator, name, SourceState::Removed).await.map(drop)
}

async fn require_unneeded(operator: &Operator<'_>, cluster: &Cluster, name: &str) -> Result {
    let source = ask_all(operator, cluster).await?.of(cluster, name);
    if !source.is_needed() {
        return Ok(());
    }
    let problem = format!(
        "files or their past versions still need source {name} ({}): run `globalfs source adopt {name}` first",
        source.describe_need()
    );
    Err(Failure::new(ErrorKind::Conflict, problem))
}

/// Fails if an adopted slice is in no bucket any more.
async fn require_copies(operator: &Operator<'_>, client_options: &ClientOptions, name: &str) -> Result {
    let refuse = async |_: &Cluster, _: &BlobStore, missing: Vec<BlobRef>| {
        let Some(slice) = missing.iter().find_map(BlobRef::slice) else {
            return Ok(());
        };
        let problem = format!(
            "files still need source {name}, as no bucket has their copy of {}: run `globalfs source adopt {name}` first",
            plain(&slice.object.key)
        );
        Err(Failure::new(ErrorKind::Conflict, problem))
    };
    verify::for_missing_slices(operator, client_options, name, refuse).await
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

/// Moves a source on to `state` in the topology, unless it is further already.
async fn advance(operator: &Operator<'_>, name: &str, state: SourceState) -> Result<Cluster> {
    let advance = |next: &mut Topology| {
        next.sources
            .entry(name.to_owned())
            .and_modify(|source| source.state = source.state.max(state));
        Ok(())
    };
    change(operator, advance).await
}

async fn change(operator: &Operator<'_>, edit: impl Fn(&mut Topology) -> Result) -> Result<Cluster> {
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
