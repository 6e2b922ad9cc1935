//! The plan of a restore: builds the state of the new cluster in a temporary directory, and checks it. `verify` is this
//! plan and nothing else, so it cannot disagree with `restore`.
//!
//! The *lost* cluster is the one that wrote the backup, and `file` is the operator's `cluster.toml`. A *moment* is a
//! logical time that names one consistent state of all groups. Whatever makes the result older or less complete than it
//! should be is a *loss*, which is reported and does not end the rebuild.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, SystemTime};

use cluster::config::topology::Topology;
use cluster::config::{self, Cluster, Region, place_of};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::{Counter, Progress};
use cluster::text::plain;
use datastore::KeyId;
use fs_client::bookmark::format_time;
use health::names::region_name;
use maintenance::backup::archive::bucket_failure;
use maintenance::spill::Spill;
use metadata::check::reconcile::{Reconciled, reconcile};
use metadata::execute::restore;
use metadata::read::answer;
use metadata::rows::backup::Target;
use metadata::rows::genesis::{Genesis, genesis};
use metadata::rows::store::{BatchStore, Overlay};
use metadata::rows::volume;
use metadata::wire::access::Access;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::repair::found_name;
use metadata::wire::types::TimeNs;
use multicast::ids::GroupId;
use partition_replica::backup::{Scratch, ScratchState};
use serde::Serialize;
use tempfile::TempDir;

use super::blobs::{Inventory, Moments};
use super::replay::{self, Replayed, scratch_failure};
use super::sources::{Source, Sources};
use super::target::{Choice, Groups};
use super::{imports, successor};
use crate::fsck;
use crate::source::comparison::Sought;

/// The beginning of the name of [`Findings::common_snapshot`].
const COMMON_SNAPSHOT: &str = "last-common";
/// Further paths of one kind are only counted.
const LISTED_MAX: usize = 100;

/// Where the keys and the room for a rebuilt state are.
pub struct Plan {
    /// The key file, instead of the configuration's.
    pub keys: Option<PathBuf>,
    /// The directory for temporary files, instead of the system's.
    pub scratch: Option<PathBuf>,
    /// Take all groups back to the end of the oldest backup, even if that discards the others' later updates.
    pub is_one_moment: bool,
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
    /// Objects that could not be read. Those of the backup were replaced by others, unless there are losses. Those of
    /// a source hold up no restore either.
    pub damage: Vec<String>,
    /// The snapshot that the restore adds if the groups come back at different times. It has their last common state.
    pub common_snapshot: Option<String>,
    /// For each region, the number of blobs that its bucket lacks and that the restored cluster copies from others.
    pub queued_copies: BTreeMap<String, u64>,
    /// For each *source* (a bucket whose objects were imported as files) that the restored files still need, the bytes
    /// that were not copied into the cluster's buckets. No backup has those.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub needed_sources: BTreeMap<String, u64>,
}

/// One group of a restored state.
#[derive(Debug, Serialize)]
pub struct GroupFindings {
    /// Its name.
    pub group: String,
    /// The time of its state; `None` if it comes back empty.
    pub time: Option<String>,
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
    /// Whether a newer file of master keys avoids some of the losses.
    pub lacks_keys: bool,
    pub target: Target,
    /// The lost cluster, with the buckets that the file names.
    pub lost: Cluster,
    /// The new cluster, and its topology and `cluster.toml`.
    pub cluster: Cluster,
    pub topology: Topology,
    pub configuration: String,
    /// The lost cluster's access document (its tenants and keys), if it had one.
    pub access: Option<Access>,
    /// The buckets in which the backup was looked for. They are unrelated to the sources of imports.
    pub sources: Sources,
    /// For how long the lost cluster, if it still runs, may write no backup segment because it is idle.
    pub pause: Duration,
    /// The time of the newest state in the lost cluster's backup.
    pub last_written: SystemTime,
    /// The lost cluster's topology, as the backup has it.
    pub old: Topology,
    pub states: BTreeMap<GroupId, ScratchState>,
    /// The database and the directory that hold `states`. Dropped last.
    _scratch: (Scratch, TempDir),
}

/// Replays each group's backup, rewinds the groups to the chosen moment, and checks the result. Only reads the buckets.
pub(super) async fn rebuild(file: &Cluster, plan: &Plan, progress: &Progress) -> Result<Rebuilt> {
    let keys = config::load_keys(&plan.key_file(file))?;
    let parent = plan.scratch.clone().unwrap_or_else(std::env::temp_dir);
    let folder = tempfile::Builder::new()
        .prefix("globalfs-restore-")
        .tempdir_in(parent)
        .map_err(scratch_failure)?;
    let scratch = Scratch::create(folder.path(), plan.is_cancelled.clone()).map_err(scratch_failure)?;
    let (mut findings, counter) = (Findings::default(), progress.count("rows"));
    counter.set_subject("reading the backup");
    let mut global = scratch.state(GroupId::GLOBAL).map_err(scratch_failure)?;
    let mut sources = Sources::find(file, keys).await?;

    // Buckets that the file lacks may have a later state of the global group, with further buckets.
    let (of_global, old) = loop {
        findings.damage.clear();
        let replayed = replay::group(&sources, GroupId::GLOBAL, &mut global, &mut findings.damage, &counter).await;
        let replayed = replayed
            .map_err(with_key_advice)?
            .ok_or_else(|| sources.absence(file))?;
        let topology = topology_of(&global)?;
        if !sources.follow(file, &topology).await? {
            break (replayed, topology);
        }
    };
    let (lost, access) = (file.clone().with_topology(&old), access_of(&global)?);
    findings.losses.extend(bucket_losses(&lost, &old, &sources));
    let missing_keys = key_losses(&lost, access.as_ref(), &sources, plan);
    let lacks_keys = !missing_keys.is_empty();
    findings.losses.extend(missing_keys);

    // Replay the other groups. `ErrorKind::Other` is a failure of this machine, not damage to the backup.
    let (mut states, mut replayed) = (BTreeMap::new(), BTreeMap::from([(GroupId::GLOBAL, of_global)]));
    for group in lost.groups.iter().filter(|group| group.id != GroupId::GLOBAL) {
        let mut state = scratch.state(group.id).map_err(scratch_failure)?;
        match replay::group(&sources, group.id, &mut state, &mut findings.damage, &counter).await {
            Ok(Some(found)) => _ = replayed.insert(group.id, found),
            Err(failure) if failure.kind == ErrorKind::Other => return Err(failure),
            Ok(None) | Err(_) => {
                findings.losses.push(format!(
                    "group {} has no readable checkpoint, and comes back empty",
                    group.name
                ));
                found_empty(&mut state, group.id, &global)?;
            }
        }
        states.insert(group.id, state);
    }
    states.insert(GroupId::GLOBAL, global.clone());

    // Derive the new cluster. Its restore number is the next in the series of all claims.
    let voters = replayed.iter().filter_map(|(id, Replayed { order, .. })| {
        Some((*id, order.membership()?.voters().map(|voter| voter.replica).collect()))
    });
    let number = sources.last_number.max(old.epoch).checked_add(1).ok_or_else(|| {
        let problem = format!(
            "a bucket has an object of restore number {}, which no restore has written: delete it",
            u64::MAX
        );
        Failure::new(ErrorKind::Damaged, problem)
    })?;
    let mut topology = successor::topology(file, &old, &voters.collect(), number)?;
    // The topology has only the levels of the groups' founding, and the states may have been upgraded since.
    let level = replayed[&GroupId::GLOBAL].order.level();
    topology
        .groups
        .iter_mut()
        .for_each(|group| group.level = group.level.max(level.0));
    let cluster = file.clone().with_topology(&topology);
    let configuration = successor::configuration(file, &cluster, number)?;

    // A bucket stores an *epoch*, a fencing number. The new one is above that of every bucket, which keeps the lost
    // cluster from deleting there.
    for (region, source) in buckets(&cluster, &sources) {
        let epoch = source
            .archive
            .bucket()
            .epoch_for(&cluster.owner_under(region, String::new()))
            .await;
        topology.epoch = topology.epoch.max(epoch.map_err(bucket_failure)?);
        source
            .archive
            .clone()
            .sealed_with(topology.backup_key.as_deref().unwrap_or_default())?;
    }
    topology.epoch = number.max(topology.epoch + 1);
    // The file may have further groups.
    for group in cluster.groups.iter().filter(|group| lost.group(&group.name).is_err()) {
        let mut state = scratch.state(group.id).map_err(scratch_failure)?;
        found_empty(&mut state, group.id, &global)?;
        states.insert(group.id, state);
    }

    // Choose the moment of the restore.
    let groups = Groups {
        cluster: &cluster,
        states: &states,
        replayed: &replayed,
    };
    groups.check_logs(&sources, &mut findings.losses)?;
    let Choice {
        mut target,
        uneven_ends,
        common,
    } = groups.choose(plan.is_one_moment, &mut findings.losses)?;
    let time = groups.time(target.moment);
    let time_of = |id: &GroupId| {
        Some((
            *id,
            format_time(groups.time(target.moment.min(groups.end(*id)?.last)).0),
        ))
    };
    let mut times: BTreeMap<GroupId, String> = replayed.keys().filter_map(time_of).collect();
    let pause = groups.pause();
    let last_written = groups.last_written();
    if let Some(moment) = common {
        findings.common_snapshot = target
            .keep(&mut global, COMMON_SNAPSHOT, moment)
            .map_err(scratch_failure)?;
    }
    (findings.time, findings.snapshots) = (Some(format_time(time.0)), target.retention.snapshots.len());

    counter.set_subject("going back to one moment");
    for (&id, state) in &mut states {
        restore::rewind(state, id, &target, &mut |rows| counter.advance(rows)).map_err(scratch_failure)?;

        // The missing end of this group's log may have given out further inode numbers.
        if replayed
            .get(&id)
            .is_none_or(|found| found.order.moment() < target.moment)
        {
            restore::skip_inode_numbers(state, id).map_err(scratch_failure)?;
        }
        let Ok(Ok(ReadAnswer::Usage { inodes, bytes })) = answer::read(state, id, &ReadOp::Usage) else {
            return Err(scratch_failure("its totals cannot be read"));
        };
        let replayed_entries = replayed
            .get(&id)
            .map_or(0, |found| found.order.applied().0 - found.checkpoint);
        let (group, time) = (cluster.group_name(id), times.remove(&id));
        findings.groups.push(GroupFindings {
            group,
            time,
            inodes,
            bytes,
            replayed_entries,
        });
    }

    counter.set_subject("checking");

    // Groups that come back at different moments may disagree about names and inodes.
    if let Some(ends) = uneven_ends {
        let reconciled = reconcile::<_, Spill>(&mut states, &ends, &target, time).map_err(scratch_failure)?;
        findings.losses.extend(describe(&reconciled));
    }
    let moments = Moments {
        now: time,
        snapshots: target.retention.snapshots.clone(),
    };
    check(&cluster, &sources, &states, &moments, &mut findings, &counter, progress).await?;
    let _scratch = (scratch, folder);
    Ok(Rebuilt {
        lacks_keys,
        findings,
        target,
        lost,
        cluster,
        topology,
        configuration,
        access,
        sources,
        pause,
        last_written,
        old,
        states,
        _scratch,
    })
}

/// The buckets that the new cluster gets, each with its first region.
pub(super) fn buckets<'a>(cluster: &'a Cluster, sources: &'a Sources) -> Vec<(&'a Region, &'a Source)> {
    let mut places = BTreeSet::new();
    let regions = cluster
        .regions
        .iter()
        .filter(|region| places.insert(place_of(&region.bucket)));
    regions
        .filter_map(|region| Some((region, sources.of(region)?)))
        .collect()
}

/// The buckets that may have later updates than those that were found.
fn bucket_losses(lost: &Cluster, old: &Topology, sources: &Sources) -> Vec<String> {
    let unread = lost
        .regions
        .iter()
        .filter(|region| region.lost.is_none())
        .filter_map(|region| {
            let why = sources.failure_of(region)?.message();
            Some(format!("the bucket of region {} cannot be read: {why}", region.name))
        });
    let without_record = sources.listed.iter().filter_map(|source| {
        let why = source.record.as_ref().err()?.message();
        Some(format!(
            "it is unknown whether region {} has moved to another bucket: {why}",
            source.region
        ))
    });

    // A bucket's record may have a newer topology than the replayed state of the global group.
    let later = sources
        .newest_record()
        .filter(|record| record.rank() > (old.restored, old.rank()));
    let pairs = later
        .into_iter()
        .flat_map(|record| record.topology.regions.iter().zip(&old.regions));
    let moved = pairs.filter(|(then, before)| then.bucket.url != before.bucket.url).map(|(then, _)| {
        format!(
            "region {} has moved to the bucket {}, but no backup from after that was found: all later updates are lost",
            then.name, then.bucket.url
        )
    });
    unread.chain(without_record).chain(moved).collect()
}

/// The master keys that contents may depend on, and that the key file lacks.
fn key_losses(lost: &Cluster, access: Option<&Access>, sources: &Sources, plan: &Plan) -> Vec<String> {
    let needed = lost.volume.key.into_iter().chain(
        access
            .into_iter()
            .flat_map(|access| &access.masters)
            .map(|id| KeyId(*id)),
    );
    let describe = |key: KeyId| {
        format!(
            "{} lacks the master key {key}, so the files that were encrypted with it cannot be read: pass the key file \
             of after the last `globalfs key add` with --keys, or the recovery file of that time to `setup --restore`",
            plan.key_file(lost).display()
        )
    };
    needed
        .filter(|key| sources.keys.ids().all(|id| id != *key))
        .map(describe)
        .collect()
}

/// Describes as losses the names that the reconciliation has removed, and the inodes that it has found without a name.
fn describe(Reconciled { removed, found }: &Reconciled) -> Vec<String> {
    let gone = removed
        .iter()
        .map(|path| format!("{} is lost: it was in a part of a log that is missing", plain(path)));
    let nameless = found.iter().map(|ino| {
        format!(
            "inode {ino} has lost its name, and is {} at the top of its subvolume or of the volume",
            found_name(*ino)
        )
    });
    let more = removed.len().saturating_sub(LISTED_MAX) + found.len().saturating_sub(LISTED_MAX);
    let more = (more > 0).then(|| format!("{more} more names are lost"));
    gone.take(LISTED_MAX)
        .chain(nameless.take(LISTED_MAX))
        .chain(more)
        .collect()
}

/// Runs the checks of `fsck`, queues the copies that buckets lack, and looks for the objects of imported files.
async fn check(
    cluster: &Cluster,
    sources: &Sources,
    states: &BTreeMap<GroupId, ScratchState>,
    moments: &Moments,
    findings: &mut Findings,
    counter: &Counter,
    progress: &Progress,
) -> Result {
    let mut inventory = Inventory::default();
    for (region, source) in buckets(cluster, sources) {
        let regions = Vec::from_iter(cluster.sharing_bucket(region));
        if let Err(why) = inventory
            .list(source.archive.bucket(), &regions)
            .await
            .map_err(scratch_failure)?
        {
            findings
                .losses
                .push(format!("the bucket of region {}: {why}", region.name));
        }
    }
    let wanted = cluster
        .regions
        .iter()
        .filter(|region| region.is_in_use())
        .map(|region| region.number)
        .collect();
    let mut queued = BTreeMap::new();
    let mut uncopied = Sought::new(cluster);
    let problems = fsck::check_states(
        cluster,
        states,
        |see| {
            inventory
                .compare(states, &wanted, moments, &mut uncopied, see)
                .map(|all| queued = all)
        },
        counter,
    )?;
    findings.losses.extend(problems);
    imports::check(uncopied, findings, progress).await?;
    findings.queued_copies = queued
        .into_iter()
        .map(|(region, count)| (region_name(cluster, region), count))
        .collect();

    for state in states.values() {
        let known = metadata::rows::sources::all(state).map_err(scratch_failure)?;
        for (name, source) in known.into_iter().filter(|(_, source)| source.slices > 0) {
            *findings.needed_sources.entry(name).or_default() += source.bytes;
        }
    }
    Ok(())
}

impl Plan {
    pub(super) fn key_file(&self, file: &Cluster) -> PathBuf {
        self.keys.clone().unwrap_or_else(|| file.key_file())
    }
}

/// Writes the initial rows of an empty group into `state`.
fn found_empty(state: &mut ScratchState, group: GroupId, global: &ScratchState) -> Result {
    let inline_bytes_max = volume(global).map_err(scratch_failure)?.inline_bytes_max;
    // The other settings matter only for the root directory, which is in the global group.
    let settings = Genesis {
        inline_bytes_max,
        uid: 0,
        gid: 0,
        mode: 0,
        time: TimeNs(0),
        is_encrypted: false,
    };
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
        _ => Err(Failure::new(
            ErrorKind::Damaged,
            "the backup of the global group has no topology",
        )),
    }
}

fn access_of(global: &ScratchState) -> Result<Option<Access>> {
    match answer::read(global, GroupId::GLOBAL, &ReadOp::Access { known: 0 }) {
        Ok(Ok(ReadAnswer::Access(access))) => Ok(access.map(|access| *access)),
        _ => Err(Failure::new(
            ErrorKind::Damaged,
            "the tenants and keys in the backup of the global group cannot be read",
        )),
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
