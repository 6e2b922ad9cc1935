//! Checks on one state of its group that a whole tree is there, with its policy and two copies of each blob. A walk
//! could miss what is renamed meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use cluster::config::{Cluster, Group};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::text::escaped;
use fs_client::connect::{self, ClientOptions, client_failure};
use metadata::check::ScanFact;
use metadata::check::survey::Survey;
use metadata::wire::copies::{Places, Queue};
use metadata::wire::types::{BlobId, FileKind, InodeId, NodeRef};
use metadata::wire::validate::BATCH_MAX;
use tokio::time::Instant;

use crate::operator::Operator;
use crate::place::estimate;

const STRAYS_MAX: usize = 1000;
const PAUSE: Duration = Duration::from_millis(200);
/// The wait for copies ends when the group has got none for so long.
const STALL_MAX: Duration = Duration::from_secs(60);

/// What keeps a tree from outliving a region.
#[derive(Default)]
pub(super) struct Findings {
    /// The paths of the first entries that live in another group or lack the policy.
    pub strays: Vec<String>,
    /// The blobs that are in fewer than two buckets.
    pub single_blobs: Vec<BlobId>,
}

pub(super) async fn survey(
    operator: &Operator<'_>,
    options: &ClientOptions,
    group: &Group,
    path: &str,
    policy: &BTreeSet<u16>,
) -> Result<Findings> {
    let (cluster, top) = (operator.cluster, estimate::directory(operator.client, path).await?.node());
    let primary = cluster.node(&operator.name(operator.primary(group).await?.node))?;
    let mut entries: BTreeMap<InodeId, Vec<(Bytes, NodeRef)>> = BTreeMap::new();
    let (mut covered, mut single, mut is_past) = (BTreeSet::new(), BTreeSet::new(), false);
    let see = |fact| {
        match fact {
            ScanFact::Name { dir, name, node } => entries.entry(dir).or_default().push((name, node)),
            ScanFact::Policy { ino, regions } if policy.iter().all(|region| regions.contains(region)) => {
                _ = covered.insert(ino)
            }
            ScanFact::Past { .. } => is_past = true,
            ScanFact::Held { ino, blob, places } => {
                let is_present = !std::mem::take(&mut is_past);
                single.extend((is_present && !is_twice(cluster, &places)).then_some((ino, blob.id)));
            }
            _ => {}
        }
        Ok(())
    };
    let (endpoint, _) = connect::endpoint(cluster, options)?;
    let (asked, counter) = (Survey { names: true, blobs: true, changed_since: None }, operator.progress.count("rows"));
    maintenance::survey::ask(&endpoint, group, primary, asked, &counter, see).await?;
    endpoint.close().await;
    let (mut found, mut inside) = (Findings::default(), BTreeSet::new());
    let mut waiting = vec![(path.trim_end_matches('/').as_bytes().to_vec(), top)];
    while let Some((path, node)) = waiting.pop() {
        let has_policy = covered.contains(&node.ino) || !matches!(node.kind, FileKind::File | FileKind::Directory);
        if (node.home != group.id || !has_policy) && found.strays.len() < STRAYS_MAX {
            found.strays.push(escaped(&path));
        }
        inside.insert(node.ino);
        let below = entries.remove(&node.ino).unwrap_or_default();
        waiting.extend(below.into_iter().map(|(name, node)| ([&path[..], b"/", &name[..]].concat(), node)));
    }
    found.single_blobs = single.into_iter().filter(|(ino, _)| inside.contains(ino)).map(|(_, blob)| blob).collect();
    Ok(found)
}

fn is_twice(cluster: &Cluster, places: &Places) -> bool {
    let regions = places.stored.iter().filter_map(|number| cluster.numbered_region(*number));
    BTreeSet::from_iter(regions.filter(|region| region.is_in_use()).map(|region| cluster.host_of_bucket(region).number))
        .len()
        > 1
}

/// Returns when each blob is in two buckets, or out of use.
pub(super) async fn await_copies(operator: &Operator<'_>, group: &Group, mut blobs: Vec<BlobId>) -> Result {
    let Operator { cluster, client, progress, .. } = *operator;
    let (counter, total) = (progress.count("blobs"), blobs.len() as u64);
    counter.set_total(total);
    let (mut copied, mut since) = (0, Instant::now());
    while !blobs.is_empty() {
        let asked = blobs.split_off(blobs.len().saturating_sub(BATCH_MAX));
        let places = client.places(group.id, &asked).await.map_err(client_failure)?;
        let before = blobs.len();
        let is_single = |places: &Option<Places>| places.as_ref().is_some_and(|places| !is_twice(cluster, places));
        blobs.extend(asked.into_iter().zip(places).filter(|(_, places)| is_single(places)).map(|(blob, _)| blob));
        counter.set_done(total - blobs.len() as u64);
        if blobs.len() == before {
            continue;
        }
        // The replicators have an order of their own, so any copy is progress, unless others fail.
        let backlogs = client.copies(group.id).await.map_err(client_failure)?.unwrap_or_default().backlogs;
        let is_failing = backlogs.iter().any(|(_, backlog)| backlog.queue(Queue::Failed).count > 0);
        let now: u64 = backlogs.iter().map(|(_, backlog)| backlog.copied).sum();
        if std::mem::replace(&mut copied, now) != now && !is_failing {
            since = Instant::now();
        } else if since.elapsed() > STALL_MAX {
            let problem = format!(
                "up to {} blobs of group {} have no second copy, and copying fails or has stopped: see `globalfs data \
                 status`, and repeat the command",
                blobs.len(),
                group.name
            );
            return Err(Failure::new(ErrorKind::Incomplete, problem));
        }
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}
