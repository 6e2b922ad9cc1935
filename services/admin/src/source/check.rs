//! Finds the slices that are lost, because their objects have changed or are gone and no bucket has a copy.
//!
//! The groups are surveyed first and the sources are listed later, while imports and adoptions go on. So a difference is
//! only a suspicion, and its group is asked again before it is reported.

use std::collections::BTreeMap;

use cluster::config::Group;
use cluster::error::Result;
use datastore::{BlobStore, Region};
use fs_client::GroupId;
use fs_client::connect::{self, ClientOptions, client_failure};
use futures::future::join_all;
use health::sources::Dependence;
use metadata::wire::copies::{Places, TASKS_MAX};
use metadata::wire::types::{BlobId, BlobRef, SourceObject};

use super::needed::Needed;
use super::walk::Walk;
use crate::operator::Operator;

/// Lost slices that are kept by name.
const NAMED_MAX: usize = 1000;

/// The result of [`check`].
#[derive(Default)]
pub struct Checked {
    /// The number of lost slices.
    pub lost: u64,
    /// The first of them.
    pub named: Vec<LostSlice>,
    /// Why groups or sources could not be checked.
    pub unchecked: Vec<String>,
}

/// A slice that cannot be read any more.
pub struct LostSlice {
    /// Its name.
    pub blob: BlobId,
    /// The version of the object that it needs.
    pub object: SourceObject,
}

/// Compares the unadopted slices with their sources: all, or those that `origin` is to adopt. Sends no request in a
/// cluster that has never had a source.
pub async fn check(operator: &Operator<'_>, client_options: &ClientOptions, origin: Option<u16>) -> Result<Checked> {
    let mut checked = Checked::default();
    if operator.cluster.sources.is_empty() {
        return Ok(checked);
    }
    let needed = survey_groups(operator, client_options, origin, &mut checked.unchecked).await?;

    let listed = needed.list(operator).await;
    checked.unchecked.extend(listed.failures());

    let store = connect::store_unchecked(operator.cluster, client_options, None)?;
    for part in needed.compare(&listed) {
        let gone = part?.gone;
        let mut suspects: BTreeMap<GroupId, BTreeMap<BlobId, &BlobRef>> = BTreeMap::new();
        for (blob, group) in &gone {
            suspects.entry(*group).or_default().insert(blob.id, blob);
        }
        for (group, slices) in suspects {
            confirm(operator, &store, group, &slices, &mut checked).await?;
        }
    }
    Ok(checked)
}

/// Reads the groups that need a source. Adds to `unchecked` those that cannot be read.
async fn survey_groups(
    operator: &Operator<'_>,
    client_options: &ClientOptions,
    origin: Option<u16>,
    unchecked: &mut Vec<String>,
) -> Result<Needed<GroupId>> {
    let Operator { cluster, client, .. } = *operator;
    let dependence = Dependence::ask(client, cluster, operator.timeout, false).await;
    unchecked.extend(dependence.silent_groups.iter().map(|group| format!("the imported files of group {group}")));
    let needs_source = |group: &&Group| {
        dependence.by_group.get(&group.id).is_some_and(|sources| sources.values().any(|known| known.slices > 0))
    };

    let walk = Walk::begin(operator, client_options).await?;
    let mut needed = Needed::new();
    for group in cluster.groups.iter().filter(needs_source) {
        let see = |blob: BlobRef, places: Places| {
            let is_asked_for = origin.is_none_or(|origin| origin == blob.id.origin);
            if is_asked_for && places.is_only_in_source(&blob) { needed.add(&blob, &group.id) } else { Ok(()) }
        };
        if let Err(failure) = walk.blobs_of(group, see).await {
            unchecked.push(format!("the imported files of group {}: {}", group.name, failure.message()));
        }
    }
    walk.end().await;
    Ok(needed)
}

/// Counts the suspects that their group still refers to, and still has in no bucket.
async fn confirm(
    operator: &Operator<'_>,
    store: &BlobStore,
    group: GroupId,
    suspects: &BTreeMap<BlobId, &BlobRef>,
    checked: &mut Checked,
) -> Result {
    for batch in Vec::from_iter(suspects.keys().copied()).chunks(TASKS_MAX) {
        let answers = operator.client.places(group, batch).await.map_err(client_failure)?;
        let lost =
            batch.iter().zip(answers).filter(|(_, places)| places.as_ref().is_some_and(|it| it.stored.is_empty()));
        for (&blob, _) in lost {
            // The slice may have been copied while its file was in another group.
            let descriptor = suspects[&blob];
            let regions = operator.cluster.regions.iter().filter(|region| region.lost.is_none());
            let copies = join_all(regions.map(|region| store.verify(descriptor, Region(region.number)))).await;
            if copies.iter().any(|found| matches!(found, Ok(true))) {
                continue;
            }

            checked.lost += 1;
            if let Some(slice) = descriptor.slice().filter(|_| checked.named.len() < NAMED_MAX) {
                checked.named.push(LostSlice { blob, object: slice.object.clone() });
            }
        }
    }
    Ok(())
}
