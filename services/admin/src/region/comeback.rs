//! Takes back what a failover or a recovery has given up in a region. Its old replicas may have updates that nobody else
//! has, so those are saved or listed before the replicas are deleted.
//!
//! Both commands *force* groups that have no quorum: each continues from one replica, the *survivor*. The survivor's
//! last entry is the *fork*, after which the two histories differ. An *old replica* is one that the group has left
//! behind. Its *unread* entries may have been acknowledged, but it has not applied them and the survivor lacked them, so
//! their files cannot be listed.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use cluster::config::topology::{KnownLog, Lost, RegionEntry, Topology};
use cluster::config::{Cluster, Group, Node, Region};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::text::escaped;
use datastore::Bucket;
use fs_client::Errno;
use fs_client::connect::{self, ClientOptions, client_failure, topology};
use maintenance::spill::Spill;
use maintenance::{refill, survey};
use metadata::check::survey::Survey;
use metadata::check::{CrossCheck, ScanFact};
use metadata::wire::operate::Dropped;
use metadata::wire::outcome::OpError;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{Attr, FileKind, InodeId, TimeNs};
use multicast::ids::GroupId;
use multicast::safeguard::Safeguard;
use multicast::{Level, Membership};
use partition_replica::status::GroupStatus;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::old_replicas::{self, may_accept_updates};
use super::saving::{Changed, SaveDirectory};
use crate::operator::old_replicas::{log_end, replicas_in};
use crate::operator::{Operator, primary_of};
use crate::{claim, follow, revocation};

/// An old replica's entries that are not applied after this time never will be.
const APPLY_TIME: Duration = Duration::from_secs(1);
/// A node that has just reconnected has heard of the force within this time, from a peer or a bucket.
const RECONNECTION_TIME: Duration = Duration::from_secs(25);

/// A file or directory with an update that only the old replicas have.
#[derive(Serialize)]
pub struct Update {
    /// The [`escaped`] path in the volume.
    pub path: String,
    /// `file`, `directory` (its names or attributes have changed) or `other`.
    pub kind: &'static str,
    /// The cluster has changed the file too, or has a newer one.
    pub conflict: bool,
    /// Where the file was saved.
    pub saved: Option<String>,
    /// Why the file could not be saved.
    pub problem: Option<String>,
}

/// A group, with its old replicas in the region.
struct Standing<'a> {
    group: &'a Group,
    /// The group's present members.
    members: Membership,
    /// The node of its primary.
    primary: &'a Node,
    /// The old replicas, the one with the longest log first.
    inside: Vec<(&'a Node, GroupStatus)>,
    /// The first of them is from before a force, and its node can say what that has dropped.
    has_readable_log: bool,
}

/// The options of a return.
pub struct Plan<'a> {
    /// The region that was given up, or that has old replicas.
    pub region: &'a Region,
    /// The directory that gets the files which only its old replicas have.
    pub save: Option<&'a Path>,
    /// Let the region return even if some of these files are not saved.
    pub discards: bool,
    /// The operator has confirmed the return. Otherwise nothing in the cluster changes.
    pub is_confirmed: bool,
}

/// The result of [`run`].
pub struct Report {
    /// The updates that only the region has.
    pub updates: Vec<Update>,
    /// The snapshots that only the region has.
    pub snapshots: BTreeSet<String>,
    /// The changes of rights and settings that only the region has, in words.
    pub settings: BTreeSet<String>,
    /// A message for each group whose last updates could not be listed.
    pub problems: Vec<String>,
    /// The old replicas are deleted, and the region is in use again.
    pub has_returned: bool,
    /// Why a confirmed return was refused, or is incomplete.
    pub failure: Option<Failure>,
}

/// Lists and saves the updates that only the region has. Then, if confirmed and nothing would be lost, lets it return.
pub async fn run(
    operator: &Operator<'_>,
    file: &Cluster,
    client_options: &ClientOptions,
    plan: &Plan<'_>,
) -> Result<Report> {
    let (cluster, region) = (operator.cluster, plan.region);
    let mut standings = await_replicas(operator, region).await?;
    let lost = &match &region.lost {
        Some(lost) => lost.clone(),
        None => forks_of_recoveries(cluster, region, &standings).await?,
    };
    // An old primary that has just heard of the failover may still be applying what it has committed.
    let deadline = Instant::now() + APPLY_TIME;
    while standings.iter().any(|one| unread(one, lost).is_some()) && Instant::now() < deadline {
        sleep(APPLY_TIME / 10).await;
        standings = replicas(operator, region).await?;
    }

    let OldState { changed, topology } = read_old_state(operator, client_options, lost, &standings).await?;
    let OldLogs {
        snapshots,
        mut settings,
        mut unread,
    } = read_old_logs(operator, lost, &standings).await?;
    unread.extend(unknown_groups(operator, region).await);
    if let Some(old) = &topology
        && settings.remove("topology")
    {
        let present = topology::fetch(operator.client).await?;
        settings.extend(topology_changes(old, &present));
    }
    let store = connect::store_unchecked(cluster, client_options, None)?;
    let folder = plan
        .save
        .map(|path| SaveDirectory::open(path, &store, cluster.key_file()))
        .transpose()?;

    // A saved file's parents get their attributes from the old replicas if they changed there, else from the cluster.
    let directories: BTreeMap<Vec<u8>, Attr> = changed
        .iter()
        .filter(|(_, inode)| inode.attr.kind == FileKind::Directory)
        .map(|(path, inode)| (path.clone(), inode.attr.clone()))
        .collect();
    let directory = async |path: &[u8]| match directories.get(path) {
        Some(old) => Some(old.clone()),
        None => operator
            .client
            .stat_bytes(path)
            .await
            .ok()
            .filter(|now| now.kind == FileKind::Directory),
    };

    // List each update, and save the regular files if `--save` was given.
    let (mut updates, counter) = (Vec::new(), operator.progress.count("files"));
    counter.set_total(changed.len() as u64);
    for (path, inode) in changed.into_iter().inspect(|_| counter.advance(1)) {
        let kind = match inode.attr.kind {
            FileKind::File => "file",
            FileKind::Directory => "directory",
            _ => "other",
        };
        let conflict = kind != "directory" && conflicts(operator, lost, &path, &inode.attr).await?;
        let suffix = if conflict {
            format!(".conflict-{}", region.name)
        } else {
            String::new()
        };
        let saved = match folder.as_ref().filter(|_| kind == "file") {
            Some(folder) => {
                let saved = folder
                    .save(&[&path, suffix.as_bytes()].concat(), &inode, &directory)
                    .await;
                Some(saved.map_err(|error| format!("{error:#}")))
            }
            None if kind == "other" && plan.save.is_some() => {
                Some(Err("symbolic links and special files cannot be saved".into()))
            }
            None => None,
        };
        updates.push(Update {
            path: escaped(&path),
            kind,
            conflict,
            saved: saved
                .clone()
                .and_then(|saved| Some(escaped(saved.ok()?.as_os_str().as_bytes()))),
            problem: saved.and_then(|saved| saved.err()),
        });
    }
    drop(counter);

    // The region returns only if nothing is lost by that, or if `--discard` accepts the loss.
    let unsaved = updates
        .iter()
        .filter(|update| update.kind != "directory" && update.saved.is_none())
        .count();
    // Nobody could know beforehand that a save would fail, so `--discard` does not cover failed saves.
    let failed = updates
        .iter()
        .filter(|update| update.kind == "file" && update.problem.is_some())
        .count();
    let is_all_saved = unsaved == 0 && unread.is_empty() && snapshots.is_empty();
    let returns = plan.is_confirmed && failed == 0 && (is_all_saved || plan.discards);
    let unfinished = if returns {
        if let Some(old) = &topology {
            revocation::adopt(operator, file, old).await?;
        }
        rejoin(operator, file, region, &standings).await?
    } else {
        None
    };
    let failure = if plan.is_confirmed && !returns {
        let problem = match (unsaved, plan.save) {
            _ if failed > 0 => format!(
                "saving {failed} files has failed, so nothing was changed: try again, or discard them by passing \
                 --discard without --save"
            ),
            (0, _) if !snapshots.is_empty() => format!(
                "only {} has the snapshots {}, so nothing was changed: pass --discard to discard them",
                region.name,
                Vec::from_iter(snapshots.iter().map(|name| escaped(name.as_bytes()))).join(", ")
            ),
            (0, _) => {
                "some updates cannot be listed, so nothing was changed: pass --discard to discard them".to_owned()
            }
            (_, None) => {
                format!("{unsaved} files are not saved, so nothing was changed: pass --save DIR, or --discard")
            }
            (_, Some(_)) => {
                format!("{unsaved} files are not saved, so nothing was changed: pass --discard to discard them")
            }
        };
        Some(Failure::new(ErrorKind::Conflict, problem))
    } else {
        unfinished.map(|problem| Failure::new(ErrorKind::Incomplete, problem))
    };

    // Missing replicas need no `--discard`, because the return destroys nothing of their groups.
    let missing = standings.iter().filter_map(|one| missing_replica(one, region, lost));
    let problems = unread.into_iter().chain(missing).collect();
    Ok(Report {
        updates,
        snapshots,
        settings,
        problems,
        has_returned: returns,
        failure,
    })
}

/// The forks of the old replicas of a region that is in use. They are in the claims, because a recovery cannot count on
/// the topology. Fails if there is no old replica.
async fn forks_of_recoveries(cluster: &Cluster, region: &Region, standings: &[Standing<'_>]) -> Result<Lost> {
    if standings.iter().all(|standing| standing.inside.is_empty()) {
        let problem = format!(
            "region {} was not given up, and none of its nodes answers with an old replica",
            region.name
        );
        return Err(Failure::new(ErrorKind::Conflict, problem));
    }
    let forks = claim::forks(cluster).await;
    let mut lost = Lost::default();
    for standing in standings {
        old_replicas::note_fork(&mut lost, &forks, standing.group, &standing.inside);
    }
    Ok(lost)
}

/// What the logs of the old replicas have beyond the forks, other than files.
#[derive(Default)]
struct OldLogs {
    snapshots: BTreeSet<String>,
    settings: BTreeSet<String>,
    /// A warning for each group with entries that may matter, and cannot be listed.
    unread: Vec<String>,
}

async fn read_old_logs(operator: &Operator<'_>, lost: &Lost, standings: &[Standing<'_>]) -> Result<OldLogs> {
    let mut logs = OldLogs::default();
    for standing in standings {
        let Some((node, _)) = standing.inside.first() else {
            continue;
        };
        if !standing.has_readable_log {
            logs.unread.extend(unread(standing, lost));
            continue;
        }

        let group = standing.group;
        let fork = lost.known_logs.get(&group.name).map_or(0, |log| log.committed);
        let Dropped {
            is_complete,
            snapshots,
            settings,
            ..
        } = old_replicas::dropped(operator, group, node, fork).await?;
        logs.snapshots.extend(snapshots);
        logs.settings.extend(settings);
        if let Some(warning) = unread(standing, lost) {
            // A log often ends with a session's renewal, whose commit the replica has not recorded.
            let applied = standing.inside.iter().map(|(_, replica)| replica.applied_index).max();
            let unapplied = old_replicas::dropped(operator, group, node, fork.max(applied.unwrap_or(0))).await?;
            if unapplied.changes_files || !unapplied.is_complete {
                logs.unread.push(warning);
            }
        }
        if !is_complete {
            logs.unread.push(format!(
                "{} no longer has all its log of group {} since the fork, so its snapshots and settings may not all be \
                 listed",
                node.name, group.name
            ));
        }
    }
    Ok(logs)
}

/// A warning for each replica in the region whose group only the dropped history has created.
async fn unknown_groups(operator: &Operator<'_>, region: &Region) -> Vec<String> {
    let cluster = operator.cluster;
    let mut warnings = Vec::new();
    for node in cluster.nodes.iter().filter(|node| node.region == region.name) {
        let Some(status) = operator.node_status(node.id).await else {
            continue;
        };
        for replica in &status.groups {
            let id = GroupId(replica.group);
            let is_known = cluster.groups.iter().any(|group| group.id == id) || cluster.deleted_groups.contains(&id);
            if !is_known && replica.applied_index > 0 {
                warnings.push(format!(
                    "{} has group {}, which the cluster does not know, so its files cannot be listed or saved. Keep a \
                     copy of the node's data directory if they matter",
                    node.name, replica.name
                ));
            }
        }
    }
    warnings
}

/// Names the parts of the topology in which the old replicas differ. The return merges the revocations.
fn topology_changes(old: &Topology, present: &Topology) -> Vec<String> {
    let mut changes = Vec::new();
    for node in &old.nodes {
        let now = present.nodes.iter().find(|other| other.name == node.name);
        match now {
            None if !node.removed => changes.push(format!("node {} was added", node.name)),
            Some(now) if node.removed && !now.removed => changes.push(format!("node {} was removed", node.name)),
            Some(now) if now.address != node.address => changes.push(format!("node {} has another address", node.name)),
            _ => {}
        }
    }
    for region in &old.regions {
        let now = present.regions.iter().find(|other| other.name == region.name);
        if now.is_none_or(|now| {
            RegionEntry {
                lost: region.lost.clone(),
                ..now.clone()
            } != *region
        }) {
            changes.push(format!("region {} has other settings", region.name));
        }
    }
    let sections = [
        ("the groups", old.groups != present.groups),
        ("the cache nodes", old.caches != present.caches),
        ("the rules of `place auto`", old.rules != present.rules),
        ("the sources", old.sources != present.sources),
        ("the backup's keys", old.backup_key != present.backup_key),
        (
            "the settings of `data log-first`",
            old.logs_first_anywhere != present.logs_first_anywhere,
        ),
        ("the machines, tokens or chosen members", old.roster != present.roster),
    ];
    for (section, differs) in sections {
        if differs {
            changes.push(format!("{section} differ"));
        }
    }
    changes
}

/// The node of the old replica with the newest state, unless the survivor had committed all of that state.
fn most_applied<'a>(one: &Standing<'a>, lost: &Lost) -> Option<&'a Node> {
    let (node, replica) = one.inside.iter().max_by_key(|(_, replica)| replica.applied_index)?;
    let known = lost.known_logs.get(&one.group.name);
    known
        .is_none_or(|known| replica.applied_index > known.committed)
        .then_some(*node)
}

/// Returns a warning if the failover has taken the group from the region, and none of its old replicas is left.
fn missing_replica(Standing { group, inside, .. }: &Standing<'_>, region: &Region, lost: &Lost) -> Option<String> {
    (inside.is_empty() && lost.known_until_ns.contains_key(&group.name)).then(|| {
        format!(
            "no node of {} has an old replica of group {}, so its last updates cannot be listed or saved",
            region.name, group.name
        )
    })
}

/// Returns a warning if the old replicas have entries that they have not applied and the survivor lacked. After a crash
/// a replica knows only from a quorum that they were committed.
fn unread(Standing { group, inside, .. }: &Standing<'_>, lost: &Lost) -> Option<String> {
    let (node, longest) = inside.first()?;
    let applied = inside.iter().map(|(_, replica)| replica.applied_index).max()?;
    let end = acknowledged_end(inside.iter().map(|(_, replica)| replica), longest);
    let count = unread_entries(end, applied, lost.known_logs.get(&group.name));
    (count > 0).then(|| {
        format!(
            "{} has not applied its last {count} log entries of group {}: they may have been acknowledged, and their files \
             are not listed. Keep a copy of its data directory if they matter",
            node.name, group.name
        )
    })
}

/// The end of what the old replicas may have acknowledged. A primary that hears of the failover stops with entries in
/// flight, which it never commits. The entries of an election after a reboot change no file.
fn acknowledged_end<'a>(
    replicas: impl Iterator<Item = &'a GroupStatus>,
    longest: &GroupStatus,
) -> (u64, Option<u32>, u64) {
    let (round, owner, last) = log_end(longest);
    let mut authors = replicas.filter(|replica| replica.has_written_last && log_end(replica) == (round, owner, last));
    let end = (
        round,
        owner,
        authors.next().map_or(last, |primary| primary.committed_index),
    );
    longest.last_unapplied_command.map_or(end, |command| command.min(end))
}

/// Counts the entries up to `end` that were neither applied by an old replica nor committed in the survivor's log,
/// `known`. `end` is a ballot's round and owner, and a log index; such triples order logs.
fn unread_entries(end: (u64, Option<u32>, u64), applied: u64, known: Option<&KnownLog>) -> u64 {
    match known {
        Some(known) if end <= known.end => 0,
        known => end
            .2
            .saturating_sub(applied.max(known.map_or(0, |known| known.committed))),
    }
}

/// As [`replicas`], with time for nodes that have just started to reconnect and hear of the failover.
async fn await_replicas<'a>(operator: &Operator<'a>, region: &Region) -> Result<Vec<Standing<'a>>> {
    let deadline = Instant::now() + RECONNECTION_TIME;
    loop {
        match replicas(operator, region).await {
            Err(failure) if failure.kind == ErrorKind::Unavailable && Instant::now() < deadline => {
                sleep(APPLY_TIME / 2).await
            }
            result => return result,
        }
    }
}

/// The groups with their present members and their old replicas. Fails while one of those may still take updates.
async fn replicas<'a>(operator: &Operator<'a>, region: &Region) -> Result<Vec<Standing<'a>>> {
    let cluster = operator.cluster;
    let statuses = operator.statuses().await;
    let is_lost = region.lost.is_some();
    for node in cluster.nodes.iter().filter(|node| node.region == region.name) {
        // In a region that is in use, a silent node keeps its replicas for a later return.
        if is_lost && statuses.iter().all(|(id, _)| *id != node.id) {
            let problem = format!(
                "{0} does not answer: start it, or give up its last updates with `globalfs node remove {0} --lost`",
                node.name
            );
            return Err(Failure::new(ErrorKind::Unavailable, problem));
        }
    }

    let mut standings = Vec::new();
    for group in &cluster.groups {
        let primary = match primary_of(group.id, &statuses) {
            Some(primary) => primary,
            None if is_lost => operator.primary(group).await?,
            None => continue,
        };
        let members = operator.members(group).await?;
        let mut inside = replicas_in(cluster, &statuses, group, region);
        inside.retain(|(node, replica)| {
            replica.is_old_beside(node.id.0, &primary.status) || (is_lost && members.member(node.id).is_none())
        });
        if let Some((node, _)) = inside.iter().find(|(_, replica)| may_accept_updates(replica)) {
            let problem = format!(
                "{} may still accept updates of group {}: reconnect it to the other nodes and the buckets, and try again",
                node.name, group.name
            );
            return Err(Failure::new(ErrorKind::Unavailable, problem));
        }

        let has_readable_log = inside.first().is_some_and(|(node, replica)| {
            let is_upgraded = statuses
                .iter()
                .any(|(id, status)| *id == node.id && status.newest_level >= Level::NEWEST.0);
            is_upgraded && replica.is_old_beside(node.id.0, &primary.status)
        });
        standings.push(Standing {
            group,
            members,
            primary: cluster.node(&operator.name(primary.node))?,
            inside,
            has_readable_log,
        });
    }
    Ok(standings)
}

/// What the old replicas have beyond the survivors' last entries.
struct OldState {
    /// The inodes that have changed since, by path.
    changed: Vec<(Vec<u8>, Changed)>,
    /// The topology, if the old replicas of `global` have further entries.
    topology: Option<Topology>,
}

async fn read_old_state(
    operator: &Operator<'_>,
    client_options: &ClientOptions,
    lost: &Lost,
    standings: &[Standing<'_>],
) -> Result<OldState> {
    let (endpoint, _) = connect::endpoint(operator.cluster, client_options)?;
    let (mut names, counter) = (CrossCheck::<Spill>::default(), operator.progress.count("rows"));
    let mut found: BTreeMap<InodeId, Changed> = BTreeMap::new();
    let mut topology_row = None;
    // An entry of a journal bears the time at which it was answered, up to a deadline before it was logged.
    let slack = u64::try_from((2 * operator.cluster.timeouts.deadline).as_nanos()).unwrap_or(u64::MAX);
    // The old replicas go first, so that their names count. The other groups are read at their primaries, only for the
    // names that complete the paths.
    let old = standings
        .iter()
        .filter_map(|one| Some((one.group, most_applied(one, lost)?, true)));
    let others = standings
        .iter()
        .filter(|one| most_applied(one, lost).is_none())
        .map(|one| (one.group, one.primary, false));
    for (group, node, is_old) in old.chain(others) {
        let since = lost
            .known_until_ns
            .get(&group.name)
            .map_or(0, |until| until.saturating_sub(slack));
        let changed_since = is_old.then_some(TimeNs(i64::try_from(since).unwrap_or(0)));
        let see = |fact| {
            match fact {
                ScanFact::Changed(attr) => {
                    _ = found.insert(
                        attr.ino,
                        Changed {
                            attr: *attr,
                            pieces: Vec::new(),
                        },
                    )
                }
                ScanFact::Piece {
                    ino,
                    offset,
                    len,
                    source,
                } => {
                    _ = found
                        .entry(ino)
                        .and_modify(|file| file.pieces.push((offset, len, source)))
                }
                ScanFact::Topology(row) => topology_row = Some(row),
                fact => names.add(group.id, fact)?,
            }
            Ok(())
        };
        survey::ask(
            &endpoint,
            group,
            node,
            Survey {
                names: true,
                blobs: false,
                changed_since,
            },
            &counter,
            see,
        )
        .await?;
    }
    endpoint.close().await;
    drop(counter);

    // Leave out the inodes whose last update the cluster has too.
    let mut new = BTreeSet::new();
    for (ino, inode) in &found {
        let fork = lost
            .known_until_ns
            .get(&operator.cluster.group_name(inode.attr.home))
            .copied();
        let is_known = had_reached_cluster(&inode.attr, present(operator, &inode.attr).await?.as_ref(), fork);
        new.extend((!is_known).then_some(*ino));
    }

    let mut paths = names.all_paths(&new).or_kind(ErrorKind::Other)?;
    let named = |(ino, inode): (InodeId, Changed)| {
        let path = paths.remove(&ino).and_then(|all| all.into_iter().min());
        (path.unwrap_or_else(|| format!("/inode-{ino}").into()), inode)
    };
    let mut changed: Vec<_> = found
        .into_iter()
        .filter(|(ino, _)| new.contains(ino))
        .map(named)
        .collect();
    changed.sort_by(|one, other| one.0.cmp(&other.0));

    let topology = topology_row.as_ref().map(Topology::parse).transpose();
    let topology = topology.map_err(|problem| Failure::new(ErrorKind::Config, problem))?;
    Ok(OldState { changed, topology })
}

/// Whether the cluster got an inode's last update before the fork, whatever it has done with the inode since.
fn had_reached_cluster(old: &Attr, present: Option<&Attr>, fork_ns: Option<u64>) -> bool {
    let Some(present) = present.filter(|present| present.ctime == old.ctime || Safeguard::KnownUpdates.is_on()) else {
        return false;
    };
    let state = |attr: &Attr| (attr.data_version, attr.mtime, attr.size, attr.mode, attr.uid, attr.gid);
    if present.ctime >= old.ctime && state(present) == state(old) {
        return true;
    }

    // An update with a time before the fork was also logged before it, unless a journal (`durability=fsync`) has
    // answered it early. Under `sync`, a journal has promised nothing until other regions have the update.
    let is_before_fork = |attr: &Attr| fork_ns.is_some_and(|fork| attr.ctime.0.unsigned_abs() <= fork);
    old.waits_for_copies() && is_before_fork(old) && !is_before_fork(present) && present.data_version > old.data_version
}

/// The inode as the cluster has it. Both sides may have given its number to different files.
async fn present(operator: &Operator<'_>, old: &Attr) -> Result<Option<Attr>> {
    let ask = async |home| {
        operator
            .client
            .query(home, ReadOp::GetAttr { ino: old.ino })
            .await
            .map_err(client_failure)
    };
    let answer = match ask(old.home).await? {
        Err(OpError::Moved { home, .. }) => ask(home).await?,
        answer => answer,
    };
    Ok(match answer {
        Ok(ReadAnswer::Attr(now)) if now.btime == old.btime => Some(Attr::clone(&now)),
        _ => None,
    })
}

/// Whether the cluster has a version of the file, or another file at its path, that is newer than the old replica's or
/// than the failover. Copying the saved file back would destroy that.
async fn conflicts(operator: &Operator<'_>, lost: &Lost, path: &[u8], old: &Attr) -> Result<bool> {
    let at_path = match operator.client.stat_bytes(path).await {
        Ok(now) => Some(now),
        Err(fs_client::Error::Posix(Errno::ENOENT | Errno::ENOTDIR)) => None,
        Err(error) => return Err(connect::path_failure(&escaped(path), error)),
    };
    let known_until = lost.known_until_ns.get(&operator.cluster.group_name(old.home));
    let since = known_until.map_or(old.ctime, |until| {
        old.ctime.min(TimeNs(i64::try_from(*until).unwrap_or(i64::MAX)))
    });
    Ok(at_path
        .into_iter()
        .chain(present(operator, old).await?)
        .any(|now| now.ctime > since))
}

/// Deletes the old replicas and takes the region back. Returns why the region still lacks learners, if it does.
async fn rejoin(
    operator: &Operator<'_>,
    file: &Cluster,
    region: &Region,
    standings: &[Standing<'_>],
) -> Result<Option<String>> {
    for Standing {
        group, members, inside, ..
    } in standings
    {
        for (node, replica) in inside {
            if region.lost.is_none() {
                old_replicas::reclaim(operator, group, node, replica).await?;
            }
            if !operator.discard(group, node.id, members.clone()).await? {
                return Err(Failure::new(
                    ErrorKind::Unavailable,
                    format!("{} does not answer: run the command again", node.name),
                ));
            }
        }
    }
    if region.lost.is_none() {
        return Ok(None);
    }

    refill::request_scrub(operator.client, region).await?;
    // Writers wait for the bucket again from the next step on, and one that is empty needs its stamp first.
    if let Err(failure) = prepare_bucket(operator.cluster, region).await {
        operator.progress.warn(format!(
            "writes with --sync can fail until the bucket of {} works: {}",
            region.name,
            failure.message()
        ));
    }

    let mark = |next: &mut Topology, _| {
        if let Some(roster) = &mut next.roster {
            crate::roster::request_moves_back(roster, operator.cluster, region);
        }
        for entry in next.regions.iter_mut().filter(|entry| entry.name == region.name) {
            entry.lost = None;
        }
        Ok(())
    };
    let cluster = &file
        .clone()
        .with_topology(&topology::change(operator.client, file, mark).await?);
    let operator = &Operator { cluster, ..*operator };
    let completion = follow::complete(operator, false).await;
    super::suspension::tell_groups(operator).await;
    Ok(completion.problem)
}

/// Checks the bucket, and *stamps* an empty one: writes the object that names its owner. An empty directory may be the
/// mount point of a missing disk, so that is left to the operator.
async fn prepare_bucket(cluster: &Cluster, region: &Region) -> Result {
    let may_stamp = !region.bucket.is_folder() || region.bucket.create;
    if !may_stamp && Bucket::configure(&region.bucket)?.stamp().await?.is_none() {
        let problem = format!(
            "{} has no stamp: mount its disk, or see `globalfs doctor`",
            region.bucket.url
        );
        return Err(Failure::new(ErrorKind::Config, problem));
    }
    connect::open_bucket(cluster, region).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_in_flight_count_only_if_their_primary_has_restarted() {
        let follower = GroupStatus {
            last_ballot_round: 2,
            last_index: 95,
            committed_index: 90,
            ..Default::default()
        };
        let primary = GroupStatus {
            has_written_last: true,
            committed_index: 93,
            ..follower.clone()
        };
        let earlier = GroupStatus {
            last_ballot_round: 1,
            ..primary.clone()
        };
        assert_eq!(acknowledged_end([&follower, &primary].into_iter(), &follower).2, 93);
        assert_eq!(acknowledged_end([&follower, &earlier].into_iter(), &follower).2, 95);
    }

    #[test]
    fn unapplied_entries_count_only_if_the_survivor_lacked_them() {
        let known = KnownLog {
            committed: 89,
            end: (2, Some(1), 90),
        };
        assert_eq!(
            unread_entries((2, Some(1), 90), 10, Some(&known)),
            0,
            "the same log, replayed only in part"
        );
        assert_eq!(
            unread_entries((1, Some(1), 95), 10, Some(&known)),
            0,
            "abandoned entries of an earlier ballot"
        );
        assert_eq!(unread_entries((2, Some(1), 95), 10, Some(&known)), 6);
        assert_eq!(unread_entries((2, Some(1), 95), 95, Some(&known)), 0);
        assert_eq!(
            unread_entries((2, Some(1), 90), 10, None),
            80,
            "after a failover by an earlier release"
        );
    }

    #[test]
    fn election_after_a_reboot_leaves_no_unread_entry() {
        let known = KnownLog {
            committed: 89,
            end: (2, Some(1), 90),
        };
        let unread = |command| {
            let last_unapplied_command = Some((2, Some(1), command));
            let old = GroupStatus {
                last_ballot_round: 3,
                last_index: 92,
                last_unapplied_command,
                ..Default::default()
            };
            unread_entries(acknowledged_end([&old].into_iter(), &old), 10, Some(&known))
        };
        assert_eq!([90, 91].map(unread), [0, 2]);
    }

    #[tokio::test]
    async fn empty_directory_is_reported_and_not_stamped() -> Result {
        let folder = tempfile::tempdir().expect("a temporary directory");
        let mount_point = tempfile::tempdir().expect("a temporary directory");
        let plan = crate::init::plan_of_one_machine(&["eu".into()], 1)?;
        let mut cluster = crate::init::create(folder.path(), &plan, true)?;
        cluster.regions[0].bucket = datastore::BucketConfig::new(mount_point.path().display().to_string());

        let prepared = prepare_bucket(&cluster, &cluster.regions[0]).await;
        assert!(prepared.is_err_and(|failure| failure.message().contains("has no stamp")));
        assert!(!mount_point.path().join("globalfs-bucket").exists());
        Ok(())
    }
}
