//! Builds the latest consistent state from the backup, in a temporary directory, and checks it. Changes nothing else.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use cluster::config::topology::Topology;
use cluster::config::{self, Cluster};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use datastore::Keyring;
use fs_client::bookmark::format_time;
use maintenance::backup::SEGMENT_INTERVAL;
use metadata::execute::restore;
use metadata::read::answer;
use metadata::rows::backup::{self, Target};
use metadata::rows::genesis::{Genesis, genesis};
use metadata::rows::store::{BatchStore, Overlay};
use metadata::rows::volume;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::TimeNs;
use multicast::Moment;
use multicast::ids::GroupId;
use partition_replica::backup::{Scratch, ScratchState};
use serde::Serialize;
use tempfile::TempDir;

use super::replay::{self, Replayed, scratch_failure};
use super::sources::Sources;
use crate::fsck;

/// Where the keys and the room for a rebuilt state are.
pub struct Plan {
    /// The key file, instead of the configuration's.
    pub keys: Option<PathBuf>,
    /// The directory for temporary files, instead of the system's.
    pub scratch: Option<PathBuf>,
    /// Ends the steps that compute for long without yielding.
    pub is_cancelled: Arc<AtomicBool>,
}

/// What a restore brings back.
#[derive(Debug, Default, Serialize)]
pub struct Findings {
    /// The time of the state.
    pub time: Option<String>,
    /// The number of its snapshots.
    pub snapshots: usize,
    /// Its groups.
    pub groups: Vec<GroupFindings>,
    /// Why it is older or less complete than it should be.
    pub losses: Vec<String>,
    /// Objects that could not be read. Others have replaced them, unless there are losses.
    pub damage: Vec<String>,
}

/// One group of a restored state.
#[derive(Debug, Serialize)]
pub struct GroupFindings {
    /// Its name.
    pub group: String,
    /// Its files and directories.
    pub inodes: u64,
    /// Their bytes.
    pub bytes: u64,
    /// The log entries that were replayed on its checkpoint.
    pub replayed_entries: u64,
}

/// The groups at the chosen moment.
pub(super) struct Rebuilt {
    pub findings: Findings,
    pub target: Target,
    /// The lost cluster's last topology.
    pub topology: Topology,
    pub sources: Sources,
    pub keys: Keyring,
    pub states: BTreeMap<GroupId, ScratchState>,
    /// Dropped last.
    scratch: (Scratch, TempDir),
}

/// Does all of a restore that changes nothing.
pub async fn verify(file: &Cluster, plan: &Plan, progress: &Progress) -> Result<Findings> {
    Ok(rebuild(file, plan, progress).await?.findings)
}

pub(super) async fn rebuild(file: &Cluster, plan: &Plan, progress: &Progress) -> Result<Rebuilt> {
    let keys = config::load_keys(&plan.key_file(file))?;
    let parent = plan.scratch.clone().unwrap_or_else(std::env::temp_dir);
    let folder = tempfile::Builder::new().prefix("globalfs-restore-").tempdir_in(parent).map_err(scratch_failure)?;
    let scratch = Scratch::create(folder.path(), plan.is_cancelled.clone()).map_err(scratch_failure)?;
    let (mut findings, counter) = (Findings::default(), progress.count("rows"));
    counter.set_subject("reading the backup");
    let mut global = scratch.state(GroupId::GLOBAL).map_err(scratch_failure)?;
    let mut sources = Sources::list(file, &keys).await;
    // The file may lack regions, whose buckets may have a later state of the global group, with further regions.
    let (of_global, topology, cluster) = loop {
        findings.damage.clear();
        let replayed = replay::group(&sources, GroupId::GLOBAL, &mut global, &mut findings.damage, &counter).await;
        let replayed = replayed.map_err(with_key_advice)?.ok_or_else(|| sources.absence(file))?;
        let topology = topology_of(&global)?;
        let cluster = file.clone().with_topology(&topology);
        let wider = Sources::list(&cluster, &keys).await;
        let is_complete =
            wider.archives.iter().all(|(region, _)| sources.archives.iter().any(|known| known.0 == *region));
        if is_complete {
            sources.unreachable = wider.unreachable;
            break (replayed, topology, cluster);
        }
        sources = wider;
    };
    for (region, failure) in &sources.unreachable {
        findings.losses.push(format!("the bucket of region {region} cannot be read: {}", failure.message()));
    }
    let (mut states, mut replayed) = (BTreeMap::new(), BTreeMap::from([(GroupId::GLOBAL, of_global)]));
    for group in cluster.groups.iter().filter(|group| group.id != GroupId::GLOBAL) {
        let mut state = scratch.state(group.id).map_err(scratch_failure)?;
        match replay::group(&sources, group.id, &mut state, &mut findings.damage, &counter).await {
            Ok(Some(found)) => _ = replayed.insert(group.id, found),
            Err(failure) if failure.kind == ErrorKind::Other => return Err(failure),
            Ok(None) | Err(_) => {
                findings.losses.push(format!("group {} has no readable checkpoint, and comes back empty", group.name));
                found_empty(&mut state, group.id, &global)?;
            }
        }
        states.insert(group.id, state);
    }
    states.insert(GroupId::GLOBAL, global.clone());
    let target = choose(&cluster, &sources, &states, &replayed, &mut findings)?;
    findings.time = target.time(&global).map_err(scratch_failure)?.map(|time| format_time(time.0));
    findings.snapshots = target.retention.snapshots.len();
    counter.set_subject("going back to one moment");
    for (&id, state) in &mut states {
        restore::rewind(state, id, &target, &mut |rows| counter.advance(rows)).map_err(scratch_failure)?;
        let Ok(Ok(ReadAnswer::Usage { inodes, bytes })) = answer::read(state, id, &ReadOp::Usage) else {
            return Err(scratch_failure("its totals cannot be read"));
        };
        let replayed_entries = replayed.get(&id).map_or(0, |found| found.order.applied().0 - found.checkpoint);
        findings.groups.push(GroupFindings { group: cluster.group_name(id), inodes, bytes, replayed_entries });
    }
    counter.set_subject("checking");
    let buckets = cluster.regions.iter().filter_map(|region| {
        let is_same =
            |name: &str| cluster.region(name).is_ok_and(|first| cluster.sharing_bucket(first).contains(&region.number));
        let (_, archive) = sources.archives.iter().find(|(name, _)| is_same(name))?;
        Some((region, archive.bucket().clone()))
    });
    findings.losses.extend(fsck::check_states(&cluster, &states, buckets.collect(), &counter).await?);
    Ok(Rebuilt { findings, target, topology, sources, keys, states, scratch: (scratch, folder) })
}

impl Plan {
    pub(super) fn key_file(&self, file: &Cluster) -> PathBuf {
        self.keys.clone().unwrap_or_else(|| file.key_file())
    }
}

impl Rebuilt {
    /// A further group, without files.
    pub fn add_empty(&mut self, group: GroupId) -> Result {
        let mut state = self.scratch.0.state(group).map_err(scratch_failure)?;
        found_empty(&mut state, group, &self.states[&GroupId::GLOBAL])?;
        restore::rewind(&mut state, group, &self.target, &mut |_| {}).map_err(scratch_failure)?;
        self.states.insert(group, state);
        Ok(())
    }
}

/// Chooses the moment, and notes where the backup should have reached a later one.
fn choose(
    cluster: &Cluster,
    sources: &Sources,
    states: &BTreeMap<GroupId, ScratchState>,
    replayed: &BTreeMap<GroupId, Replayed>,
    findings: &mut Findings,
) -> Result<Target> {
    let reported = backup::status(&states[&GroupId::GLOBAL]).map_err(scratch_failure)?.unwrap_or_default().groups;
    for (id, Replayed { lineage, order, .. }) in replayed {
        let has_gap = sources.end_of(*id).is_some_and(|end| end > (*lineage, order.applied().0));
        // Only the global group knows of objects that are missing at the end. It may have heard of a running cluster's
        // last one while the buckets were being listed.
        let allowed = order.closed_moment().after_seconds(2 * SEGMENT_INTERVAL.as_secs());
        if has_gap || reported.get(id).is_some_and(|moment| *moment > allowed) {
            findings.losses.push(format!(
                "the log of group {} breaks off after entry {}: an object is missing or damaged, or a new checkpoint \
                 was not finished",
                cluster.group_name(*id),
                order.applied()
            ));
        }
    }
    let closed = |id: &GroupId| replayed.get(id).map_or(Moment::MAX, |found| found.order.closed_moment());
    let mut ends: BTreeMap<_, _> = states.iter().map(|(id, state)| (*id, (state, closed(id)))).collect();
    let mut oldest_first: Vec<GroupId> = replayed.keys().copied().collect();
    oldest_first.sort_by_key(closed);
    for id in oldest_first {
        if let Some(target) = Target::choose(&ends).map_err(scratch_failure)? {
            return Ok(target);
        }
        // One lost object must not cost the other groups.
        ends.insert(id, (&states[&id], Moment::MAX));
        findings.losses.push(format!(
            "the backup of group {} ends at {}, before the history of the others begins: it comes back as it was \
             then, and later moves between groups may be half done",
            cluster.group_name(id),
            format_time((closed(&id).second() as i64).saturating_mul(1_000_000_000))
        ));
    }
    let problem = "no group's backup has a state that can be restored: `globalfs backup on` had not finished";
    Err(Failure::new(ErrorKind::Damaged, problem))
}

fn found_empty(state: &mut ScratchState, group: GroupId, global: &ScratchState) -> Result {
    let inline_bytes_max = volume(global).map_err(scratch_failure)?.inline_bytes_max;
    // The rest is only for the root directory.
    let settings = Genesis { inline_bytes_max, uid: 0, gid: 0, mode: 0, time: TimeNs(0), is_encrypted: false };
    let mut overlay = Overlay::new(&*state).map_err(scratch_failure)?;
    genesis(&mut overlay, group, &settings).map_err(scratch_failure)?;
    let writes = overlay.into_writes();
    state.write(writes).map_err(scratch_failure)
}

fn topology_of(global: &ScratchState) -> Result<Topology> {
    match answer::read(global, GroupId::GLOBAL, &ReadOp::Topology { known: 0 }) {
        Ok(Ok(ReadAnswer::Topology(Some(row)))) => {
            Topology::parse(&row).map_err(|why| Failure::new(ErrorKind::Config, why))
        }
        _ => Err(Failure::new(ErrorKind::Damaged, "the backup of the global group has no topology")),
    }
}

fn with_key_advice(failure: Failure) -> Failure {
    let advice = match failure.kind {
        ErrorKind::Config => "; if the key is the cause, pass the cluster's saved key file with --keys",
        ErrorKind::Damaged => "; no other checkpoint of the global group can be read either",
        _ => "",
    };
    Failure::new(failure.kind, format!("{}{advice}", failure.message()))
}
