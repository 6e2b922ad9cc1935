//! Finds the slices that are lost, because their objects have changed or are gone and no bucket has a copy.
//!
//! A *source* is a foreign bucket whose objects were imported as files without being copied. The blobs of such a file
//! are *slices*: byte ranges of the source's object. To *adopt* a slice is to copy it into the bucket of its *origin*
//! region, after which it needs the source no more. To *survey* a group is to read all blobs that its files refer to.
//!
//! The groups are surveyed first and the sources are listed later, while imports and adoptions go on. So a difference is
//! only a suspicion, and its group is asked again before it counts. The group is then told, so that it shows its
//! unreadable files, and stops waiting for the slices of past versions.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use cluster::error::Result;
use cluster::text::plain;
use datastore::{BlobStore, Region};
use fs_client::GroupId;
use fs_client::connect::{self, ClientOptions, client_failure};
use futures::future::join_all;
use futures::{StreamExt, stream};
use health::doctor::{Comparison, Hindrances};
use health::sources::Dependence;
use metadata::wire::imports::{ITEMS_MAX, ImportChange};
use metadata::wire::op::FsOp;
use metadata::wire::types::{BlobId, BlobRef, SourceObject};
use multicast::levels::IMPORT_RECORDS_LEVEL;
use tokio::time::timeout;

use super::comparison::{PARTS, Sought, Troubles, Unlisted};
use super::walk::{Held, Walk};
use crate::operator::Operator;

/// The largest number of lost slices that the result names. Further ones are only counted.
const NAMED_MAX: usize = 1000;
/// The slices that are looked for in the buckets at once.
const LOOKS_AT_ONCE: usize = 16;

/// The result of [`check`].
#[derive(Default)]
pub struct Checked {
    /// The number of lost slices of files.
    pub lost: u64,
    /// The first of them.
    pub named: Vec<LostSlice>,
    /// The first of the objects that are gone, and that only past versions refer to.
    pub gone_past: BTreeSet<SourceObject>,
    /// Why groups or sources could not be checked.
    pub unchecked: Vec<String>,
    /// The answers of the sources that deny access or lack their bucket, by their names.
    refusals: BTreeMap<String, String>,
    /// By the name of the source.
    hindrances: BTreeMap<String, Hindrances>,
}

/// A slice that cannot be read any more.
pub struct LostSlice {
    /// Its name.
    pub blob: BlobId,
    /// The version of the object that it needs.
    pub object: SourceObject,
}

/// The slices that a check is about.
#[derive(Clone, Copy)]
enum Scope<'a> {
    All,
    Origin(u16),
    Source(&'a str),
}

impl Scope<'_> {
    fn contains(self, blob: &BlobRef) -> bool {
        match self {
            Scope::All => true,
            Scope::Origin(origin) => blob.id.origin == origin,
            Scope::Source(name) => is_of_source(blob, name),
        }
    }
}

fn is_of_source(blob: &BlobRef, name: &str) -> bool {
    blob.slice().is_some_and(|slice| slice.object.source == name)
}

/// Compares the unadopted slices with their sources: all, or those that `origin` is to adopt. Sends no request in a
/// cluster that has never had a source.
pub async fn check(operator: &Operator<'_>, client_options: &ClientOptions, origin: Option<u16>) -> Result<Checked> {
    let mut checked = Checked::default();
    let scope = origin.map_or(Scope::All, Scope::Origin);
    check_into(operator, client_options, scope, &mut checked).await?;
    Ok(checked)
}

/// As [`check`], for one source.
pub(super) async fn check_source(
    operator: &Operator<'_>,
    client_options: &ClientOptions,
    name: &str,
) -> Result<Checked> {
    let mut checked = Checked::default();
    check_into(operator, client_options, Scope::Source(name), &mut checked).await?;
    Ok(checked)
}

/// As much of a [`check`] as fits into `patience`, for `doctor`.
pub async fn check_briefly(operator: &Operator<'_>, client_options: &ClientOptions, patience: Duration) -> Comparison {
    let mut checked = Checked::default();
    let checking = check_into(operator, client_options, Scope::All, &mut checked);
    let doubt = match timeout(patience, checking).await {
        Ok(Ok(())) => checked
            .unchecked
            .first()
            .map(|what| format!("this machine cannot check {what}")),
        Ok(Err(failure)) => Some(failure.message()),
        Err(_) => Some("that takes too long for this command".to_owned()),
    };
    Comparison {
        is_complete: doubt.is_none(),
        doubt,
        lost: checked.named.into_iter().map(|lost| lost.object).collect(),
        refusals: checked.refusals,
        hindrances: checked.hindrances,
    }
}

async fn check_into(
    operator: &Operator<'_>,
    client_options: &ClientOptions,
    scope: Scope<'_>,
    checked: &mut Checked,
) -> Result {
    let Operator { cluster, client, .. } = *operator;
    if cluster.sources.is_empty() {
        return Ok(());
    }
    // `false`: the answers may be slightly out of date.
    let dependence = Dependence::ask(client, cluster, operator.timeout, false).await;
    for group in &dependence.silent_groups {
        checked.unchecked.push(format!("the imported files of group {group}"));
    }
    let needy = dependence.needy_groups();
    if needy.is_empty() {
        return Ok(());
    }

    // The slices that count as unreadable, less those that turn out to be so.
    let mut returned = dependence.unreadable;
    let mut sought = Sought::new(cluster);
    let walk = Walk::begin(operator, client_options).await?;
    for group in cluster.groups.iter().filter(|group| needy.contains(&group.id)) {
        let surveying = walk.slices_of(group, |held| {
            if scope.contains(&held.blob) && held.places.is_only_in_source(&held.blob) {
                sought.add(&held)?;
            }
            Ok(())
        });
        if let Err(failure) = surveying.await {
            returned.remove(&group.id);
            checked.unchecked.push(format!(
                "the imported files of group {}: {}",
                group.name,
                failure.message()
            ));
        }
    }
    walk.end().await;

    let mut troubles = Troubles::default();
    let missing = sought.missing(operator.progress, &mut troubles).await?;
    let Troubles { unlisted, hindrances } = troubles;
    checked.hindrances = hindrances;
    for Unlisted { source, error } in &unlisted {
        checked.unchecked.push(format!("source {}: {error}", plain(source)));
        if [io::ErrorKind::PermissionDenied, io::ErrorKind::NotFound].contains(&error.kind()) {
            checked.refusals.insert(source.clone(), error.to_string());
        }
    }

    let store = connect::store_unchecked(cluster, client_options, None)?;
    for part in 0..PARTS {
        for (group, suspects) in by_group(missing.part(part)?) {
            for batch in Vec::from_iter(suspects.into_values()).chunks(ITEMS_MAX) {
                let lost = confirm(operator, &store, group, batch).await?;
                for held in &lost {
                    checked.count(held);
                    returned
                        .entry(group)
                        .or_default()
                        .retain(|blob| blob.id != held.blob.id);
                }
                if !lost.is_empty() {
                    let slices = lost.iter().map(|held| held.blob.clone()).collect();
                    tell(operator, group, ImportChange::Gone(slices)).await;
                }
            }
        }
    }

    for (group, mut slices) in returned {
        slices.retain(|blob| scope.contains(blob) && !unlisted.iter().any(|it| is_of_source(blob, &it.source)));
        if !slices.is_empty() {
            tell(
                operator,
                group,
                ImportChange::Returned(slices.iter().map(|blob| blob.id).collect()),
            )
            .await;
        }
    }
    Ok(())
}

impl Checked {
    fn count(&mut self, lost: &Held) {
        let Some(slice) = lost.blob.slice() else { return };
        if lost.is_past {
            if self.gone_past.len() < NAMED_MAX {
                self.gone_past.insert(slice.object.clone());
            }
            return;
        }
        self.lost += 1;
        if self.named.len() < NAMED_MAX {
            self.named.push(LostSlice {
                blob: lost.blob.id,
                object: slice.object.clone(),
            });
        }
    }
}

/// Each slice once for each of its groups. It is past there only if no file refers to it.
fn by_group(references: Vec<Held>) -> BTreeMap<GroupId, BTreeMap<BlobId, Held>> {
    let mut groups: BTreeMap<GroupId, BTreeMap<BlobId, Held>> = BTreeMap::new();
    for held in references {
        let is_past = held.is_past;
        let slices = groups.entry(held.group).or_default();
        slices.entry(held.blob.id).or_insert(held).is_past &= is_past;
    }
    groups
}

/// The suspects that their group still refers to, and that are in no bucket.
async fn confirm<'a>(
    operator: &Operator<'_>,
    store: &BlobStore,
    group: GroupId,
    suspects: &'a [Held],
) -> Result<Vec<&'a Held>> {
    let ids = Vec::from_iter(suspects.iter().map(|held| held.blob.id));
    let answers = operator.client.places(group, &ids).await.map_err(client_failure)?;

    let mut lost = Vec::new();
    let mut unrecorded = Vec::new();
    let mut looks = Vec::new();
    for (held, places) in suspects.iter().zip(answers) {
        let Some(places) = places else { continue };
        if !places.stored.is_empty() {
            continue;
        }
        // Such versions pile up in a followed source, and a look would change nothing: no copy of them is wanted.
        if held.is_past && places.pending.is_empty() {
            lost.push(held);
        } else {
            unrecorded.push(held);
            looks.push(is_in_a_bucket(operator, store, &held.blob));
        }
    }

    let are_stored: Vec<bool> = stream::iter(looks).buffered(LOOKS_AT_ONCE).collect().await;
    for (held, is_stored) in unrecorded.into_iter().zip(are_stored) {
        if !is_stored {
            lost.push(held);
        }
    }
    Ok(lost)
}

/// A failover or a restore may have lost the report of a copy, so this looks in the buckets themselves.
async fn is_in_a_bucket(operator: &Operator<'_>, store: &BlobStore, blob: &BlobRef) -> bool {
    let regions = operator.cluster.regions.iter().filter(|region| region.lost.is_none());
    let answers = join_all(regions.map(|region| store.verify(blob, Region(region.number)))).await;
    answers.iter().any(|answer| matches!(answer, Ok(true)))
}

/// Tells a group of a finding, if its level allows that. A check also serves those who may only read, so it stands
/// without this.
async fn tell(operator: &Operator<'_>, home: GroupId, change: ImportChange) {
    let client = operator.client;
    if !client
        .level(home)
        .await
        .is_ok_and(|level| level >= IMPORT_RECORDS_LEVEL)
    {
        return;
    }
    let outcome = client.update(FsOp::Import { home, change }).await;
    if !matches!(outcome, Ok(Ok(_))) {
        tracing::debug!(
            group = home.0,
            ?outcome,
            "the group has not taken a report on imported objects"
        );
    }
}
