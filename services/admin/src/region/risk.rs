//! Finds the files and groups that would be lost with a region.
//!
//! Each group is surveyed for its names and blobs. A file or directory is at risk if its inode or its name is in a
//! group of which no replica answers outside the region. A blob is at risk if no bucket that outlives the region has a
//! copy. The rows' record of copies may be wrong in both directions, so it is compared with the buckets.
//! The contents of imported files, *slices*, may also be in a bucket without any record; `slices.rs` judges those.
//!
//! The same survey serves a *loss*, where the region fails, and a *departure*, where it leaves its bucket on purpose.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use cluster::config::topology::KnownLog;
use cluster::config::{Group, Node, Region};
use cluster::error::{ErrorKind, OrKind, Result};
use cluster::text::{counted, escaped};
use datastore::{BlobStore, ListedObject};
use fs_client::connect::{self, ClientOptions};
use futures::TryStreamExt;
use health::names::region_name;
use health::promises;
use maintenance::spill::Spill;
use maintenance::{replicator, survey};
use metadata::check::survey::Survey;
use metadata::check::{CrossCheck, ScanFact};
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{BlobId, BlobRef, InodeId, TimeNs};
use multicast::Moment;
use multicast::ids::GroupId;
use partition_replica::status::{GroupStatus, ReplicaRole};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::confirm::{Doubts, Reliance, Reliances};
use super::slices::Unrecorded;
use crate::operator::Operator;
use crate::operator::old_replicas::log_end;
use crate::passes::Passes;

/// A replica that has not heard from its primary for this many seconds is cut off.
const SILENCE_MIN_S: u64 = 2;

/// A group's replicas on both sides of a region's border, of those that answer.
pub struct Standing<'a> {
    /// The group.
    pub group: &'a Group,
    /// The replicas in other regions, the most advanced first.
    pub outside: Vec<(&'a Node, GroupStatus)>,
    /// The replicas in the region, the most advanced first.
    pub inside: Vec<(&'a Node, GroupStatus)>,
    /// All nodes that do not answer, whether they have a replica or not.
    pub silent: Vec<&'a Node>,
    /// A quorum of its voters is outside, whether it answers or not.
    pub has_quorum: bool,
    /// A quorum of its voters is outside, and answers.
    pub has_live_quorum: bool,
}

/// The files, blobs and groups that exist in only one region.
pub struct Risk<'a> {
    /// One for each group.
    pub standings: Vec<Standing<'a>>,
    /// All paths of the files and directories, sorted and [`escaped`].
    pub paths: Vec<String>,
    /// For a departure, the topmost paths whose own policy names the region, in the same form.
    pub policies: Vec<String>,
    /// The blobs that would be lost.
    pub blobs: Vec<BlobRef>,
    /// For a departure, the blobs in the region's bucket for which `--sync` may count on that copy.
    pub synced_blobs: Vec<BlobRef>,
    /// The part of `blobs` that only past versions of files need.
    pub past: PastRisk,
    /// Why the list may be too long or too short.
    pub problems: Vec<String>,
    /// The pieces of files whose only other copies are in buckets that cannot be listed.
    pub unconfirmed: u64,
    /// The promises that are not kept, if they were asked for.
    pub promises: Vec<promises::Report>,
}

/// What history would lose.
#[derive(Default, Serialize)]
pub struct PastRisk {
    /// The number of blobs that no present file needs.
    pub blobs: usize,
    /// The snapshots that need one of them. The window of history may need others.
    pub snapshots: Vec<String>,
}

impl PastRisk {
    /// Names who needs the blobs.
    pub fn describe(&self) -> String {
        let holders = match self.snapshots.is_empty() {
            true => "the window of history".to_owned(),
            false => format!("the snapshots {}", self.snapshots.join(", ")),
        };
        format!(
            "{} of changed or removed files in {holders}",
            counted(self.blobs, "blob")
        )
    }
}

/// Who needs a blob.
#[derive(Default)]
struct Holders {
    files: BTreeSet<InodeId>,
    /// The moments of past versions.
    spans: Vec<Range<Moment>>,
}

type Blobs = BTreeMap<BlobId, (BlobRef, Holders)>;

impl Standing<'_> {
    /// The number of log entries that only the region has; `None` if it does not answer, or no other region has the
    /// group.
    pub fn behind(&self) -> Option<u64> {
        Some(
            self.inside
                .first()?
                .1
                .committed_index
                .saturating_sub(self.outside.first()?.1.applied_index),
        )
    }
}

/// The point up to which the other regions know a group that cannot continue without the region.
#[derive(Serialize)]
pub struct Horizon<'a> {
    group: &'a str,
    /// The age of the surviving replica's last entry.
    last_entry_age_seconds: u64,
    /// For how long that replica has not heard from a primary; `None` after the failover.
    silence_seconds: Option<u64>,
    /// The number of later entries; `None` if the region does not answer.
    later_entries: Option<u64>,
}

impl<'a> Horizon<'a> {
    fn of(one: &Standing<'a>, region: &Region) -> Option<Horizon<'a>> {
        let (group, survivor) = (one.group.name.as_str(), &one.outside.first()?.1);
        let failed_over = region
            .lost
            .as_ref()
            .and_then(|lost| Some((lost, *lost.known_until_ns.get(group)?)));
        let (time_ns, silence_seconds, later_entries) = match failed_over {
            Some((lost, time_ns)) => {
                let known_index = lost
                    .known_logs
                    .get(group)
                    .map(|KnownLog { end: (_, _, index), .. }| *index);
                let old_index = one.inside.first().map(|(_, old)| old.last_index);
                (
                    time_ns,
                    None,
                    old_index.zip(known_index).map(|(old, known)| old.saturating_sub(known)),
                )
            }
            None if one.has_quorum => return None,
            None => (survivor.time_ns, Some(survivor.silence_ms / 1000), one.behind()),
        };
        let age = replicator::age(TimeNs(i64::try_from(time_ns).unwrap_or(i64::MAX))).unwrap_or_default();
        Some(Horizon {
            group,
            last_entry_age_seconds: age.as_secs(),
            silence_seconds,
            later_entries,
        })
    }

    /// One sentence about the updates that may be missing.
    pub fn describe(&self, region: &str) -> String {
        let Horizon {
            group,
            last_entry_age_seconds: age,
            ..
        } = self;
        let silence = self
            .silence_seconds
            .map(|silence| format!(", and it has not heard from a primary for {silence} s"));
        let later = match self.later_entries {
            Some(0) => format!("{region} has no later one"),
            Some(count) => format!("{region} has {count} later log entries, whose files are not in the list"),
            None => format!("whatever {region} acknowledged after that is not in the list, and is lost with it"),
        };
        format!(
            "group {group}: the surviving replica's last entry is {age} s old{}; {later}",
            silence.unwrap_or_default()
        )
    }
}

/// Asks all nodes for their replicas.
pub(super) async fn standings<'a>(operator: &Operator<'a>, region: &Region) -> Vec<Standing<'a>> {
    let (cluster, statuses) = (operator.cluster, operator.statuses().await);
    let node = |number: u32| cluster.nodes.iter().find(|node| node.id.0 == number);
    let survives =
        |node: &Node| node.region != region.name && cluster.region(&node.region).is_ok_and(|own| own.lost.is_none());
    let standing = |group: &'a Group| {
        let replicas = statuses.iter().filter_map(|(id, status)| {
            Some((
                node(id.0)?,
                status
                    .groups
                    .iter()
                    .find(|replica| replica.group == group.id.0)?
                    .clone(),
            ))
        });
        let mut replicas: Vec<_> = replicas.filter(|(_, replica)| replica.quarantine.is_none()).collect();
        replicas.sort_by_key(|(_, replica)| std::cmp::Reverse((log_end(replica), replica.applied_index)));
        let (mut outside, mut inside): (Vec<_>, Vec<_>) = replicas.into_iter().partition(|(node, _)| survives(node));
        inside.retain(|(node, _)| node.region == region.name);
        // A replica that was only begun, or is removed from its group, has no state to continue from. One that did
        // not report its status in time names no members, but may well have the state.
        outside.retain(|(node, replica)| {
            replica.role == ReplicaRole::Late || replica.members.iter().any(|member| member.node == node.id.0)
        });
        let voters = outside.first().map(|(_, best)| &best.voters[..]).unwrap_or_default();

        // A replica that was cut off still names the voters that have left since, and those will never vote again.
        let has_left = |node: &Node| {
            statuses
                .iter()
                .any(|(id, status)| *id == node.id && status.groups.iter().all(|replica| replica.group != group.id.0))
        };
        let remaining = voters
            .iter()
            .filter_map(|voter| node(*voter))
            .filter(|node| survives(node) && !has_left(node));
        let has_quorum = remaining.count() > voters.len() / 2;
        let has_live_quorum = outside.iter().filter(|(node, _)| voters.contains(&node.id.0)).count() > voters.len() / 2;
        let silent = cluster
            .nodes
            .iter()
            .filter(|node| statuses.iter().all(|(id, _)| *id != node.id))
            .collect();
        Standing {
            group,
            outside,
            inside,
            silent,
            has_quorum,
            has_live_quorum,
        }
    };
    cluster.groups.iter().map(standing).collect()
}

/// Surveys every group where it would survive, and compares the rows with the other buckets.
pub async fn assess<'a>(operator: &Operator<'a>, client_options: &ClientOptions, region: &Region) -> Result<Risk<'a>> {
    assess_with(operator, client_options, region, false, &[]).await
}

/// As [`assess`], for a region that is to leave its bucket, even a shared one. Also finds the policies that name it,
/// which costs memory for every inode below a policy. `earlier_buckets` are those that the region has left before,
/// which may still have blobs that could not be copied then.
pub(super) async fn assess_departure<'a>(
    operator: &Operator<'a>,
    client_options: &ClientOptions,
    region: &Region,
    earlier_buckets: &[(&BlobStore, datastore::Region)],
) -> Result<Risk<'a>> {
    assess_with(operator, client_options, region, true, earlier_buckets).await
}

async fn assess_with<'a>(
    operator: &Operator<'a>,
    client_options: &ClientOptions,
    region: &Region,
    departs: bool,
    earlier_buckets: &[(&BlobStore, datastore::Region)],
) -> Result<Risk<'a>> {
    let (cluster, standings) = (operator.cluster, standings(operator, region).await);

    // The regions whose copies do not count, because their buckets are lost or left.
    let mut gone = cluster.buckets_gone_with(region);
    gone.extend(departs.then_some(region.number));

    // A guest uses the bucket of another region, its host. That bucket stays when the guest leaves, so only the blobs
    // that are recorded for the guest are concerned.
    let is_guest = departs && cluster.host_of_bucket(region).number != region.number;
    let is_concerned = |other: u16| {
        if is_guest {
            other == region.number
        } else {
            gone.contains(&other)
        }
    };

    // The groups of which no replica answers outside the region.
    let doomed: Vec<GroupId> = standings
        .iter()
        .filter(|one| one.outside.is_empty())
        .map(|one| one.group.id)
        .collect();
    let (endpoint, _) = connect::endpoint(cluster, client_options)?;
    let (mut names, counter) = (CrossCheck::<Spill>::default(), operator.progress.count("rows"));
    let mut blobs = Blobs::new();
    let mut slices = Unrecorded::default();
    let (mut inodes, mut policies) = (BTreeSet::new(), BTreeSet::new());
    let mut synced_blobs = BTreeSet::new();
    // The files that depend on copies which are recorded elsewhere. Those copies are looked for after the survey.
    let mut reliances = Reliances::default();
    // For a departure, `Passes` yields a group again if files have moved into it during the surveys.
    let mut passes = if departs {
        Passes::begin(operator).await
    } else {
        Passes::single(operator)
    };
    while let Some(group) = passes.next().await {
        let Some(Standing { outside, inside, .. }) = standings.iter().find(|one| one.group.id == group.id) else {
            continue;
        };
        // A loss is judged by what the others know. A departure must not miss the files that a learner lacks.
        let primary = newest_primary(outside, inside).filter(|_| departs);
        let Some((node, _)) = primary.or(outside.first()).or(inside.first()) else {
            continue;
        };

        // The moments of a past version, which apply to the next `Held` fact.
        let mut past = None;
        // A file's policy comes just before its pieces.
        let mut synced_file = None;
        let see = |fact| match fact {
            ScanFact::Past { since, until } => {
                past = Some(since..until);
                Ok(())
            }
            ScanFact::Held { ino, blob, places } if places.is_only_in_source(&blob) => {
                let may_have_it = !is_guest || blob.id.origin == region.number || places.wanted().any(is_concerned);
                let slice = Reliance {
                    blob,
                    file: ino,
                    span: past.take(),
                    regions: Vec::new(),
                };
                if may_have_it { slices.add(&slice) } else { Ok(()) }
            }
            ScanFact::Held { ino, blob, places } => {
                if synced_file == Some(ino) && past.is_none() && places.stored.iter().copied().any(is_concerned) {
                    synced_blobs.insert(blob.clone());
                }
                let regions = Vec::from_iter(places.stored.iter().copied().filter(|region| !gone.contains(region)));
                let reliance = Reliance {
                    blob,
                    file: ino,
                    span: past.take(),
                    regions,
                };
                // A blob that was lost before does not concern this region.
                match places.wanted().any(is_concerned) {
                    true if reliance.regions.is_empty() => mark_at_risk(&mut blobs, reliance),
                    true => reliances.add(&reliance)?,
                    false => {}
                }
                Ok(())
            }
            ScanFact::Name { node, .. } => {
                inodes.extend((doomed.contains(&node.home) || doomed.contains(&group.id)).then_some(node.ino));
                names.add(group.id, fact)
            }
            ScanFact::Policy { ino, regions } if departs => {
                policies.extend(regions.contains(&region.number).then_some(ino));
                Ok(())
            }
            ScanFact::Synced(ino) if departs => {
                synced_file = Some(ino);
                Ok(())
            }
            _ => Ok(()),
        };
        survey::ask(
            &endpoint,
            group,
            node,
            Survey {
                names: true,
                blobs: true,
                changed_since: None,
            },
            &counter,
            see,
        )
        .await?;
    }
    endpoint.close().await;

    // A blob whose recorded copies are missing from the other buckets is at risk too.
    let store = connect::store_unchecked(cluster, client_options, None)?;
    let mut problems = Vec::new();
    let Doubts {
        missing,
        unconfirmed,
        errors,
    } = reliances.confirm(&store, &counter).await?;
    missing
        .into_iter()
        .for_each(|reliance| mark_at_risk(&mut blobs, reliance));
    let unlisted = errors.iter().filter(|_| unconfirmed > 0);
    problems.extend(unlisted.map(|(other, error)| {
        format!(
            "the copies in the bucket of {} cannot be confirmed: {error}",
            region_name(cluster, *other)
        )
    }));

    let mut found = |slice| mark_at_risk(&mut blobs, slice);
    if let Some(error) = slices
        .find_in(&store, datastore::Region(region.number), &mut found)
        .await?
    {
        problems.push(format!(
            "the bucket of {} cannot be searched for unrecorded copies of imported files ({error}): `globalfs fsck \
             --online` names the files whose objects are gone",
            region.name
        ));
    }
    for (store, bucket) in earlier_buckets {
        let _may_be_deleted = slices.find_in(store, *bucket, &mut found).await?;
    }

    // A blob is safe after all if another bucket has it. The bucket that the region leaves does not count, even if
    // others go on using it: they scrub only the blobs that are recorded for themselves.
    let mut not_searched = gone;
    not_searched.extend(cluster.sharing_bucket(region).into_iter().filter(|_| departs));
    for other in cluster
        .regions
        .iter()
        .filter(|other| !not_searched.contains(&other.number))
    {
        counter.set_subject(format!("bucket of {}", other.name));
        if let Err(error) = strike_found(&store, other, &mut blobs).await {
            problems.push(format!(
                "the bucket of {} may hold more blobs than the metadata record: {error}",
                other.name
            ));
        }
    }
    problems.extend(passes.problem());
    drop(counter);

    inodes.extend(blobs.values().flat_map(|(_, holders)| &holders.files));
    let past = past_risk(operator, blobs.values().map(|(_, holders)| holders)).await;
    let mut paths_of = |inodes| -> Result<BTreeSet<String>> {
        Ok(names
            .all_paths(inodes)
            .or_kind(ErrorKind::Other)?
            .values()
            .flatten()
            .map(|path| escaped(path))
            .collect())
    };
    let (paths, policies) = (paths_of(&inodes)?, paths_of(&policies)?);
    let is_top = |path: &&String| {
        let parent = path
            .rsplit_once('/')
            .map(|(parent, _)| if parent.is_empty() { "/" } else { parent });
        *path == "/" || parent.is_none_or(|parent| !policies.contains(parent))
    };
    let policies = policies.iter().filter(is_top).cloned().collect();
    let blobs = blobs.into_values().map(|(blob, _)| blob).collect();
    Ok(Risk {
        standings,
        paths: paths.into_iter().collect(),
        policies,
        blobs,
        synced_blobs: synced_blobs.into_iter().collect(),
        past,
        problems,
        unconfirmed,
        promises: Vec::new(),
    })
}

/// Records that a blob is at risk, and which present file or past version needs it.
fn mark_at_risk(blobs: &mut Blobs, Reliance { blob, file, span, .. }: Reliance) {
    let (_, holders) = blobs.entry(blob.id).or_insert_with(|| (blob, Holders::default()));
    holders.files.extend(span.is_none().then_some(file));
    holders.spans.extend(span);
}

/// Counts the blobs that only past versions need, and names the snapshots that show such a version.
async fn past_risk(operator: &Operator<'_>, all: impl Iterator<Item = &Holders>) -> PastRisk {
    let past: Vec<&Holders> = all.filter(|holders| holders.files.is_empty()).collect();
    if past.is_empty() {
        return PastRisk::default();
    }
    // Any replica can name the snapshots, also while the global group has no quorum.
    let asked = timeout(
        operator.timeout,
        operator.client.query(GroupId::GLOBAL, ReadOp::Snapshots),
    )
    .await;
    let all = if let Ok(Ok(Ok(ReadAnswer::Snapshots(all)))) = asked {
        all
    } else {
        Vec::new()
    };
    let is_needed = |moment| {
        past.iter()
            .flat_map(|holders| &holders.spans)
            .any(|span| span.contains(&moment))
    };
    let snapshots = all
        .into_iter()
        .filter(|snapshot| is_needed(snapshot.moment))
        .map(|snapshot| snapshot.name);
    PastRisk {
        blobs: past.len(),
        snapshots: snapshots.collect(),
    }
}

/// The primary of the highest ballot, on either side of the border.
pub(super) fn newest_primary<'s, N>(
    outside: &'s [(N, GroupStatus)],
    inside: &'s [(N, GroupStatus)],
) -> Option<&'s (N, GroupStatus)> {
    let primaries = outside
        .iter()
        .chain(inside)
        .filter(|(_, replica)| replica.role == ReplicaRole::Primary);
    primaries.max_by_key(|(_, replica)| replica.ballot_round)
}

/// Removes the blobs that a bucket has after all: copies that were not reported yet, were put there by hand, or
/// were rescued.
async fn strike_found<T>(
    store: &BlobStore,
    region: &Region,
    blobs: &mut BTreeMap<BlobId, (BlobRef, T)>,
) -> datastore::Result<()> {
    let region = datastore::Region(region.number);
    let mut objects = store.list(region, None);
    while !blobs.is_empty()
        && let Some(object) = objects.try_next().await?
    {
        if let ListedObject::Blob { id, .. } = object
            && let Some((blob, _)) = blobs.get(&id)
            && store.verify(blob, region).await?
        {
            blobs.remove(&id);
        }
    }
    Ok(())
}

impl Risk<'_> {
    /// Adds the promises that are not kept now.
    pub async fn with_promises(mut self, operator: &Operator<'_>) -> Self {
        self.promises = operator
            .assess()
            .await
            .reports()
            .into_iter()
            .filter(|report| !report.reasons.is_empty())
            .collect();
        self
    }

    /// Whether anything is in the region only, or may be.
    pub fn is_any(&self) -> bool {
        !self.paths.is_empty()
            || self.unconfirmed > 0
            || self.past.blobs > 0
            || self.standings.iter().any(|one| one.outside.is_empty())
    }

    /// Whether the region may have acknowledged updates that the others have not heard of, apart from those under way.
    pub fn may_be_ahead(&self, region: &Region) -> bool {
        self.horizons(region)
            .0
            .iter()
            .any(|horizon| match (horizon.silence_seconds, horizon.later_entries) {
                (Some(silence), Some(later)) => later > 0 && silence >= SILENCE_MIN_S,
                // The region does not answer, so before a failover it may have anything.
                (silence, None) => silence.is_some(),
                // The failover has happened, and `region return` deals with the later entries.
                (None, Some(_)) => false,
            })
    }

    /// The groups that cannot continue without the region. Also returns whether the list of paths is known to be
    /// complete.
    pub fn horizons(&self, region: &Region) -> (Vec<Horizon<'_>>, bool) {
        let horizons: Vec<_> = self
            .standings
            .iter()
            .filter_map(|one| Horizon::of(one, region))
            .collect();
        let is_complete = horizons.iter().all(|horizon| horizon.later_entries == Some(0));
        (horizons, is_complete)
    }

    /// The document that `region risk --json` prints.
    pub fn as_json(&self, region: &Region) -> Value {
        let (horizons, is_complete) = self.horizons(region);
        let group = |one: &Standing<'_>| {
            let best = one.outside.first();
            json!({
                "group": one.group.name, "has_quorum": one.has_quorum, "node": best.map(|(node, _)| &node.name),
                "reaches": best.map(|(_, replica)| replica.applied_index), "behind": one.behind(),
            })
        };
        json!({
            "schema": 1, "region": region.name, "files": self.paths, "blobs": self.blobs.len(), "bytes": self.bytes(),
            "groups": self.standings.iter().map(group).collect::<Vec<_>>(), "problems": self.problems,
            "complete": is_complete, "survivors": horizons, "history": self.past,
            "unconfirmed": self.unconfirmed, "promises": self.promises,
        })
    }

    /// The size of the blobs.
    pub fn bytes(&self) -> u64 {
        self.blobs.iter().map(|blob| u64::from(blob.len_bytes)).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn departure_is_surveyed_at_the_newest_primary() {
        let replica = |name, role, ballot_round| {
            (
                name,
                GroupStatus {
                    role,
                    ballot_round,
                    ..GroupStatus::default()
                },
            )
        };
        let surveyed = |outside, inside| newest_primary(&[outside], &[inside]).map(|(name, _)| *name);
        let learner = || replica("learner", ReplicaRole::Follower, 1);
        let own = || replica("own", ReplicaRole::Primary, 1);
        assert_eq!(surveyed(learner(), own()), Some("own"));
        assert_eq!(
            surveyed(replica("forced", ReplicaRole::Primary, 9), own()),
            Some("forced")
        );
        assert_eq!(surveyed(learner(), learner()), None);
    }
}
