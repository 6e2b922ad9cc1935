//! Removes a source, a foreign bucket whose objects were imported as files, once nothing needs it. Its objects stay.
//!
//! An import could overtake the proof that nothing needs the source. So the source is *closed* first, which makes the
//! groups refuse imports, and is opened again if the proof fails.

use cluster::config::Cluster;
use cluster::config::topology::Topology;
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::connect::{ClientOptions, client_failure};
use metadata::wire::sources::SourceState;
use multicast::levels::IMPORT_RECORDS_LEVEL;

use super::readback::{Proof, Purpose};
use super::verify::prove;
use super::{advance, ask_all, change, find, go_back, tell_groups};
use crate::operator::Operator;

/// Fails unless the source's objects can be deleted. Also ends its followed imports.
pub async fn remove(operator: &Operator<'_>, client_options: &ClientOptions, name: &str) -> Result<Proof> {
    find(operator.cluster, name)?;
    // Closing a source that is needed would begin to copy it.
    require_unneeded(operator, operator.cluster, name).await?;

    let closing = advance(operator, name, SourceState::Closed).await?;
    let closed = &closing.cluster;
    let purpose = Purpose::Removal {
        follows_adoption: find(closed, name)?.is_adopted,
    };
    let proof = match close_and_prove(operator, client_options, closed, name, purpose).await {
        Ok(proof) => proof,
        Err(failure) => {
            go_back(
                operator,
                name,
                SourceState::Closed,
                closing.before.min(SourceState::Adopting),
            )
            .await;
            return Err(failure);
        }
    };

    // A group that has heard this counts no slices any more, so the source stays closed if the rest fails.
    tell_groups(operator.client, closed, name, SourceState::Removed).await?;
    change(operator, |next| mark_removed(next, name)).await?;
    Ok(proof)
}

async fn close_and_prove(
    operator: &Operator<'_>,
    client_options: &ClientOptions,
    closed: &Cluster,
    name: &str,
    purpose: Purpose,
) -> Result<Proof> {
    tell_groups(operator.client, closed, name, find(closed, name)?.state).await?;
    require_unneeded(operator, closed, name).await?;
    prove(operator, client_options, name, purpose).await
}

fn mark_removed(topology: &mut Topology, name: &str) -> Result {
    match topology.sources.get_mut(name) {
        Some(source) if source.state >= SourceState::Closed => {
            source.state = SourceState::Removed;
            source.is_adopted = true;
            source.follows.clear();
            Ok(())
        }
        Some(_) | None => {
            let problem =
                format!("another command has opened source {name} again: keep its objects, and repeat this one");
            Err(Failure::new(ErrorKind::Conflict, problem))
        }
    }
}

/// Fails if the counts of a group speak against the removal.
async fn require_unneeded(operator: &Operator<'_>, cluster: &Cluster, name: &str) -> Result {
    let dependence = ask_all(operator, cluster).await?;
    let source = dependence.of(cluster, name);
    if source.is_needed() {
        let problem = format!(
            "files or their past versions still need source {name} ({}): run `globalfs source adopt {name}` first",
            source.describe_need()
        );
        return Err(Failure::new(ErrorKind::Conflict, problem));
    }

    for (group, sources) in &dependence.by_group {
        let has_departed = sources.get(name).is_some_and(|counts| counts.departed > 0);
        if has_departed && operator.client.level(*group).await.map_err(client_failure)? < IMPORT_RECORDS_LEVEL {
            let problem = format!(
                "group {} still counts files of source {name} that have left it: run `globalfs upgrade finish` first",
                cluster.group_name(*group)
            );
            return Err(Failure::new(ErrorKind::Conflict, problem));
        }
    }
    Ok(())
}
