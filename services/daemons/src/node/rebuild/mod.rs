//! Automatic recovery from a damaged log or state. If the node's groups can do without its data, it sets the files
//! aside and rejoins as a new member, as on a new disk.
//!
//! No acknowledged update is lost: each of the node's groups has a primary elsewhere with a quorum that excludes this
//! node, and that primary's log holds everything committed. The node's Paxos promises no longer matter: its new
//! replicas have another *incarnation* number, so the groups do not take them for the old ones.
//!
//! Members change, so the configuration does not tell which groups those are. They are taken from the node's directory,
//! as far as it is readable, and from the other nodes. Each group's primary reports the current members.

mod folder;
mod rejoin;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use admin::operator::LAG_MAX;
use anyhow::Context;
use cluster::config::{Cluster, Node};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use fs_client::connect;
use metadata::check::ScanFact;
use partition_replica::inspect::StoppedNode;
use partition_replica::status::{GroupStatus, MembershipRole};
use partition_replica::{DiskInventory, Error, ErrorClass, FirstStart, FolderLock, NodeConfig, NodeFailure};
use tokio::runtime::Runtime;

use folder::Phase;
use rejoin::{PeerReport, ask, replicas};

pub use folder::prepare as prepare_new_disk;
pub use rejoin::Rejoin;

/// The file in which a running node records that its state is damaged, and how.
const MARKER: &str = "damaged";
/// How long to wait for the other nodes, which may be starting too.
const PEERS_TIMEOUT: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_secs(1);

/// A node that has started.
pub struct RunningNode {
    pub node: partition_replica::Node,
    /// Set while a node on a new disk is still finding out which groups it belongs to.
    pub rejoin: Option<Rejoin>,
}

/// Starts the node. Sets damaged files aside if no acknowledged update depends on them.
pub fn start(
    cluster: &Cluster,
    me: &Node,
    config: NodeConfig,
    runtime: &Runtime,
    progress: &Progress,
) -> Result<RunningNode> {
    let data = &config.data_dir;

    // First finish moving the files of an interrupted reset, or mark an empty directory as a new disk.
    let mut phase = folder::phase(data)?;
    if let Some(Phase::SetAside(into)) = &phase {
        let _lock = FolderLock::take(data).map_err(start_failure)?;
        folder::set_aside(data, into)?;
        phase = Some(Phase::NewDisk);
    } else if phase.is_none() && config.first_start == FirstStart::NewDisk && folder::is_empty(data) {
        folder::prepare(data)?;
        phase = Some(Phase::NewDisk);
    }
    // Starts the node: with `is_new` as on a new disk, and otherwise as configured.
    let open = |is_new: bool| {
        let first_start = if is_new {
            FirstStart::NewDisk
        } else {
            config.first_start
        };
        partition_replica::Node::start(NodeConfig {
            first_start,
            ..config.clone()
        })
    };

    // Damage is known from the marker of the previous run, or shows when the node starts. Without any, this returns.
    let problem = match fs::read_to_string(data.join(MARKER)) {
        Ok(problem) => problem,
        Err(_) => match open(phase.is_some()) {
            Ok(node) => return started(cluster, me, data, node, phase.is_some(), runtime),
            Err(error) if is_damage(&error) => error.to_string(),
            Err(error) => return Err(start_failure(error)),
        },
    };
    let is_old = phase.is_none();
    match discard_state(cluster, me, &config, runtime, phase, &problem, progress) {
        Ok(()) => {
            let node = open(true).map_err(start_failure)?;
            started(cluster, me, data, node, true, runtime)
        }
        // A disk that was only briefly unavailable has lost nothing.
        Err(_) if is_old && data.join(MARKER).exists() && is_intact(&config, progress) => {
            progress.warn(format!(
                "node {}: {problem}. All data are readable again and the node's groups need them, so the node \
                 continues with its data",
                me.name
            ));
            fs::remove_file(data.join(MARKER)).with_context(|| data.display().to_string())?;
            let node = open(false).map_err(start_failure)?;
            started(cluster, me, data, node, false, runtime)
        }
        Err(failure) => Err(failure),
    }
}

/// Reads the whole directory and returns whether it is undamaged.
fn is_intact(config: &NodeConfig, progress: &Progress) -> bool {
    progress.warn(format!(
        "verifying all data in {}, because the node's groups need them",
        config.data_dir.display()
    ));
    let read = || -> std::result::Result<(), String> {
        let text = |error: Error| error.to_string();
        let mut node = StoppedNode::open(config.clone()).map_err(text)?;
        node.check_log().map_err(text)?;
        let mut see = |seen| match seen {
            ScanFact::Wrong { what, .. } => Err(metadata::Error::StoreFailed(what)),
            _ => Ok(()),
        };
        for replica in node
            .replicas()
            .map_err(text)?
            .into_iter()
            .filter(|replica| replica.quarantine.is_none())
        {
            replica.inspect(&mut see).map_err(|failed| failed.why)?;
        }
        Ok(())
    };
    read()
        .inspect_err(|why| tracing::warn!(why, "the data directory is still damaged; check the disk"))
        .is_ok()
}

fn started(
    cluster: &Cluster,
    me: &Node,
    data: &Path,
    node: partition_replica::Node,
    is_new: bool,
    runtime: &Runtime,
) -> Result<RunningNode> {
    let rejoin = is_new
        .then(|| Rejoin::begin(cluster, me, data, runtime.handle().clone()))
        .transpose()?;
    Ok(RunningNode { node, rejoin })
}

/// Empties the directory if it is still in `phase` and the node's groups can do without its data.
fn discard_state(
    cluster: &Cluster,
    me: &Node,
    config: &NodeConfig,
    runtime: &Runtime,
    phase: Option<Phase>,
    problem: &str,
    progress: &Progress,
) -> Result {
    let data = &config.data_dir;
    // Hold the lock until the directory is empty: another process would decide the same, and discard the new replicas.
    let _lock = FolderLock::take(data).map_err(start_failure)?;
    if folder::phase(data)? != phase {
        return Err(Failure::new(
            ErrorKind::Conflict,
            "another process has started to rebuild this node",
        ));
    }
    runtime
        .block_on(wait_until_dispensable(cluster, me, config))
        .map_err(|why| {
            let what = format!("{problem}. The node cannot be rebuilt automatically: {why}");
            Failure::new(ErrorKind::Damaged, what)
        })?;
    let into = folder::begin_set_aside(data)?;
    let aside = folder::set_aside(data, &into)?;
    progress.warn(format!(
        "node {}: {problem}. All of the node's groups work without it, so the node is being rebuilt as on a new \
         disk; the damaged files are kept in {}",
        me.name,
        aside.display()
    ));
    Ok(())
}

/// Records for the next start that the node failed because of damaged files, if it did.
pub fn note_failure(data: &Path, failure: &NodeFailure) {
    if let NodeFailure::CorruptState(message) = failure
        && let Err(error) = folder::mark(data, message)
    {
        tracing::error!(
            %error,
            data = %data.display(),
            "cannot mark the state as damaged; check the disk and run `globalfs fsck` before restarting"
        );
    }
}

fn is_damage(error: &Error) -> bool {
    matches!(
        error,
        Error::Corrupt { .. } | Error::CorruptState(_) | Error::DamagedState { .. }
    )
}

/// Maps a node's start error to its exit code.
pub fn start_failure(error: Error) -> Failure {
    let kind = match error.class() {
        ErrorClass::Caller => ErrorKind::Config,
        ErrorClass::Retry => ErrorKind::Conflict,
        ErrorClass::Corrupt => ErrorKind::Damaged,
        ErrorClass::Fatal => ErrorKind::Other,
    };
    Failure {
        kind,
        error: error.into(),
    }
}

/// Waits until each of the node's groups works without it. On timeout, returns the obstacle.
async fn wait_until_dispensable(cluster: &Cluster, me: &Node, config: &NodeConfig) -> std::result::Result<(), String> {
    let inventory = DiskInventory::of(config);
    let groups = groups_on_disk(cluster, me, &inventory);
    let until = Instant::now() + PEERS_TIMEOUT;
    let mut answer = Err(String::new());
    let client_options = rejoin::client_options(me);
    let asked = connect::with_client(cluster, &client_options, async |client| {
        loop {
            let others = cluster.nodes.iter().filter(|node| node.id != me.id);
            answer = is_dispensable(me, &groups, &ask(client, others).await);
            if answer.is_ok() || Instant::now() >= until {
                return Ok(());
            }
            tokio::time::sleep(PAUSE).await;
        }
    });
    asked.await.map_err(|failure| failure.message())?;
    answer
}

/// The groups of which the damaged files may hold a replica.
fn groups_on_disk(cluster: &Cluster, me: &Node, inventory: &DiskInventory) -> BTreeMap<u16, HostedGroup> {
    let mut groups = BTreeMap::new();
    for group in &cluster.groups {
        let members = inventory.members.get(&group.id);
        let is_here = match &inventory.hosted {
            Ok(hosted) => hosted.contains(&group.id) || members.is_some_and(|known| known.member(me.id).is_some()),
            // The list is unreadable, so assume every group.
            Err(_) => true,
        };
        let is_alone = match members {
            Some(known) => known.voters().all(|voter| voter.replica == me.id),
            None => group.voters == [me.name.as_str()],
        };
        if is_here {
            groups.insert(
                group.id.0,
                HostedGroup {
                    name: group.name.clone(),
                    is_alone,
                },
            );
        }
    }
    groups
}

/// A group that may need this node.
#[derive(Clone, Debug)]
struct HostedGroup {
    name: String,
    /// The node is the only voter, according to its last known membership.
    is_alone: bool,
}

/// Fails if the other nodes' reports show that a group needs this node. `groups` are those it may host: no report
/// mentions a group whose other members are all down.
fn is_dispensable(
    me: &Node,
    groups: &BTreeMap<u16, HostedGroup>,
    others: &BTreeMap<u32, PeerReport>,
) -> std::result::Result<(), String> {
    if others.is_empty() {
        return Err(alone(groups).unwrap_or_else(|| "no other node answers".into()));
    }
    let mut groups = groups.clone();
    for report in others.values() {
        let is_member = |replica: &&GroupStatus| replica.members.iter().any(|member| member.node == me.id.0);
        let in_replicas = report.status.groups.iter().filter(is_member);
        let in_replicas = in_replicas.map(|replica| (replica.group, replica.name.clone()));
        let in_directory = report
            .directory
            .groups
            .iter()
            .filter(|known| known.members.member(me.id).is_some());
        let in_directory = in_directory.map(|known| (known.group.0, known.group.to_string()));
        for (group, name) in in_replicas.chain(in_directory) {
            groups.entry(group).or_insert(HostedGroup { name, is_alone: false });
        }
    }
    for (&group, HostedGroup { name, is_alone }) in &groups {
        works_without(me, group, name, others).map_err(|why| if *is_alone { only_voter(name) } else { why })?;
    }
    Ok(())
}

fn only_voter(group: &str) -> String {
    format!("this node is the only voter of group {group}")
}

fn alone(groups: &BTreeMap<u16, HostedGroup>) -> Option<String> {
    groups
        .values()
        .find(|group| group.is_alone)
        .map(|group| only_voter(&group.name))
}

/// Fails unless the group has a primary with a quorum that excludes this node.
fn works_without(
    me: &Node,
    group: u16,
    name: &str,
    others: &BTreeMap<u32, PeerReport>,
) -> std::result::Result<(), String> {
    let Some(primary) = rejoin::primary(group, others) else {
        return Err(format!("group {name} has no primary without this node"));
    };
    let voters = || {
        primary
            .members
            .iter()
            .filter(|member| member.role == MembershipRole::Voter)
    };
    let up = voters().filter(|voter| {
        voter.node != me.id.0
            && replicas(group, others).any(|(node, replica)| {
                node == voter.node
                    && replica.incarnation == voter.incarnation
                    && replica.quarantine.is_none()
                    // A higher ballot is a promise to a later primary, whose quorum may have included this node.
                    && replica.ballot_round <= primary.ballot_round
                    && primary.lag.get(&node).is_none_or(|lag| *lag <= LAG_MAX)
            })
    });
    let (up, all) = (up.count(), voters().count());
    if 2 * up <= all {
        return Err(format!(
            "group {name} has no quorum without this node: only {up} of its {all} voters are reachable and up to date"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use multicast::Membership;
    use multicast::ids::GroupId;
    use partition_replica::status::ReplicaRole;
    use test_tier::HANG;

    use super::rejoin::tests::{me, members, node};
    use super::*;
    use crate::node::config_of;
    use admin::init;

    fn named(groups: &[u16]) -> BTreeMap<u16, HostedGroup> {
        groups
            .iter()
            .map(|&group| {
                (
                    group,
                    HostedGroup {
                        name: format!("g{group}"),
                        is_alone: false,
                    },
                )
            })
            .collect()
    }

    #[test]
    fn node_begins_anew_only_if_its_groups_have_a_primary_and_a_quorum_without_it() {
        let may = |others: &[(u32, &str)], voters: &[u32]| {
            let others = others
                .iter()
                .map(|(number, role)| node(*number, role, voters))
                .collect();
            is_dispensable(&me(), &BTreeMap::new(), &others).is_ok()
        };
        let (three, five) = ([1, 2, 3], [1, 2, 3, 4, 5]);
        assert!(may(&[(2, "primary"), (3, "follower")], &three));
        assert!(!may(&[(2, "primary")], &three), "the third may be lost, too");
        assert!(
            !may(&[(2, "follower"), (3, "follower")], &three),
            "nobody knows what was committed"
        );
        assert!(!may(&[(2, "primary"), (3, "follower")], &five));
        assert!(may(&[(2, "primary"), (3, "follower"), (4, "follower")], &five));
        assert!(!may(&[], &three));
        let good = BTreeMap::from([node(2, "primary", &three), node(3, "follower", &three)]);
        let with_third = |change: &dyn Fn(&mut GroupStatus)| {
            let mut others = good.clone();
            if let Some(report) = others.get_mut(&3) {
                change(&mut report.status.groups[0]);
            }
            is_dispensable(&me(), &BTreeMap::new(), &others)
        };
        assert_eq!(with_third(&|_| {}), Ok(()));
        assert!(
            with_third(&|third| third.incarnation = "77".into()).is_err(),
            "another disk than the group knows"
        );
        assert!(
            with_third(&|third| third.ballot_round = 7).is_err(),
            "it knows of a later primary"
        );
        let mut behind = good.clone();
        if let Some(report) = behind.get_mut(&2) {
            report.status.groups[0].lag = BTreeMap::from([(3, 2000)]);
        }
        assert!(
            is_dispensable(&me(), &BTreeMap::new(), &behind).is_err(),
            "only this node may have what it lacks"
        );
    }

    #[test]
    fn node_is_needed_by_a_group_of_which_nobody_speaks() {
        let mut others = BTreeMap::from([node(2, "primary", &[1, 2, 3]), node(3, "follower", &[1, 2, 3])]);
        assert!(is_dispensable(&me(), &named(&[0]), &others).is_ok());
        let why = is_dispensable(&me(), &named(&[0, 1]), &others).expect_err("the members of group 1 are all down");
        assert!(why.contains("g1"), "{why}");
        if let Some(report) = others.get_mut(&2) {
            report.directory.groups.push(members(1, &[1]));
        }
        assert!(
            is_dispensable(&me(), &BTreeMap::new(), &others).is_err(),
            "another node knows it as a member"
        );
    }

    #[test]
    fn node_that_was_replaced_is_needed_no_more_once_the_group_says_so() {
        let of_others = BTreeMap::from([node(2, "primary", &[2])]);
        assert_eq!(is_dispensable(&me(), &named(&[0]), &of_others), Ok(()));
        let stopped = BTreeMap::from([node(2, "follower", &[2])]);
        assert!(
            is_dispensable(&me(), &named(&[0]), &stopped).is_err(),
            "it may have been taken in again since"
        );
        assert!(
            is_dispensable(&me(), &BTreeMap::new(), &BTreeMap::new()).is_err(),
            "nobody to ask"
        );
        assert_eq!(
            is_dispensable(&me(), &BTreeMap::new(), &stopped),
            Ok(()),
            "it hosts nothing"
        );
    }

    #[test]
    fn groups_on_a_damaged_disk_are_those_that_its_own_folder_names() {
        let folder = tempfile::tempdir().expect("a directory");
        let plan = init::plan_of_one_machine(&["us".into(), "eu".into()], 2).expect("a plan");
        let cluster = init::create(folder.path(), &plan, true).expect("a cluster");
        let me = cluster.nodes[0].clone();
        let groups = |hosted: &[GroupId], members| {
            let hosted = Ok(hosted.iter().copied().collect());
            groups_on_disk(&cluster, &me, &DiskInventory { hosted, members })
                .into_keys()
                .collect::<Vec<u16>>()
        };
        let all: Vec<u16> = cluster.groups.iter().map(|group| group.id.0).collect();
        let last = cluster.groups[cluster.groups.len() - 1].id;
        assert_eq!(
            groups(&[], BTreeMap::new()),
            Vec::<u16>::new(),
            "it was replaced everywhere, whatever the configuration says"
        );
        assert_eq!(groups(&[last], BTreeMap::new()), [last.0], "nor does that know of it");
        let known = BTreeMap::from([(last, Membership::genesis(&[me.id]))]);
        assert_eq!(groups(&[], known), [last.0]);
        let unreadable = Err(Error::Stopping);
        let found = groups_on_disk(
            &cluster,
            &me,
            &DiskInventory {
                hosted: unreadable,
                members: BTreeMap::new(),
            },
        );
        assert_eq!(found.into_keys().collect::<Vec<u16>>(), all, "it may be any");
    }

    /// Repeats an attempt that a busy machine can spoil.
    fn wait_for<T>(mut attempt: impl FnMut() -> Option<T>) -> T {
        let begun = Instant::now();
        loop {
            if let Some(found) = attempt() {
                return found;
            }
            assert!(begun.elapsed() < HANG);
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    fn incarnations_of(node: &partition_replica::Node) -> Vec<String> {
        let have_reported = |groups: &Vec<GroupStatus>| groups.iter().all(|group| group.role != ReplicaRole::Late);
        let groups = wait_for(|| Some(node.status().groups).filter(have_reported));
        groups.into_iter().map(|group| group.incarnation).collect()
    }

    #[test]
    fn start_goes_on_wherever_beginning_anew_was_interrupted() -> Result<()> {
        let plan = init::plan_of_one_machine(&["us".into(), "eu".into()], 1).expect("a plan");
        let runtime = cluster::process::runtime()?;
        let begun = |data: &Path| folder::begin_set_aside(data).map(drop);
        let halfway = |data: &Path| {
            let aside = data.join(folder::begin_set_aside(data)?);
            fs::create_dir(&aside)?;
            Ok(fs::rename(data.join("stamp"), aside.join("stamp"))?)
        };
        let emptied = |data: &Path| folder::set_aside(data, &folder::begin_set_aside(data)?).map(drop);
        let interrupted: [&dyn Fn(&Path) -> Result; 3] = [&begun, &halfway, &emptied];
        for (at, interrupt) in interrupted.into_iter().enumerate() {
            let place = tempfile::tempdir()?;
            let cluster = Cluster {
                wan: None,
                ..init::create(place.path(), &plan, true).expect("a cluster")
            };
            let me = &cluster.nodes[0];
            let mut config = config_of(&cluster, me)?;
            config.listen.set_port(0);

            // A node that shuts down does not wait for a slow disk, and holds its directory until that is done.
            let start_again = || {
                wait_for(
                    || match start(&cluster, me, config.clone(), &runtime, &Progress::default()) {
                        Err(failure) if failure.message().contains("another node process") => None,
                        started => Some(started),
                    },
                )
            };

            // A founding node whose log is damaged.
            partition_replica::Node::start(config.clone())
                .map_err(start_failure)?
                .shutdown();
            interrupt(&config.data_dir)?;
            let RunningNode { node, rejoin } = start_again()?;
            assert!(rejoin.is_some(), "{at}: nobody has said what it is to its groups");
            let incarnations = incarnations_of(&node);
            assert!(
                !incarnations.is_empty() && incarnations.iter().all(|disk| *disk != "0"),
                "{at}: {incarnations:?}"
            );
            assert_eq!(folder::phase(&config.data_dir)?, Some(Phase::NewDisk));
            node.shutdown();
            // A node that is killed before its groups answer asks again, and keeps its incarnation.
            let RunningNode { node, rejoin } = start_again()?;
            let again = incarnations_of(&node);
            assert!(rejoin.is_some() && again == incarnations, "{at}: {again:?}");
            node.shutdown();
        }
        Ok(())
    }
}
