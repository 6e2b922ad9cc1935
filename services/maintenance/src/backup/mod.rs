//! The continuous backup. The node of each primary writes its group's log, and now and then a *checkpoint* of all rows,
//! into the buckets of several regions: those of the group's voters, of its data policy, and of the policies of the
//! trees that need the group. Each bucket has a writer of its own, so a slow one holds up no other.
//!
//! `metadata::rows::backup` says how a restore uses the objects, and `maintenance_core::backup` what they are called.

pub(crate) mod activity;
pub mod archive;
pub mod records;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cluster::config::{self, Cluster, Region};
use cluster::error::{ErrorKind, Failure, Result};
use datastore::{Bucket, BucketConfig, Keyring};
use fs_client::Client;
use fs_client::connect::client_failure;
use metadata::wire::backup::Backup;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::registry::Subject;
use multicast::ids::GroupId;
use partition_replica::LedGroup;
use partition_replica::status::BackupStatus;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

use crate::registry::Feed;
use activity::News;
use archive::Archive;
pub use maintenance_core::{backup as names, recovery_point};
pub use writer::{REST_MAX, SEGMENT_INTERVAL};
use writer::{Siblings, State, Writer};

/// How often the node looks for groups that it has begun to lead.
const INTERVAL: Duration = Duration::from_millis(500);

/// A writer's task, which ends when this is dropped.
struct Running {
    /// The bucket, the keys, and the id of the key for new objects. A change of any restarts the writer.
    settings: (BucketConfig, Keyring, String),
    /// The result of [`loss_of`] for the bucket when the writer started. A later loss restarts the writer.
    loss: Option<u64>,
    state: watch::Receiver<State>,
    task: JoinHandle<()>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The task that [watches](activity) a group for changes, and what it hears.
#[derive(Default)]
struct Watcher {
    news: watch::Sender<News>,
    /// Each of the group's buckets can be restored to the group's present state.
    is_current: watch::Sender<bool>,
    task: JoinSet<()>,
}

/// Backs up the groups in `led` for ever, while the topology says so.
pub async fn run(
    client: Client,
    present: watch::Receiver<Cluster>,
    led: watch::Receiver<Vec<LedGroup>>,
    registry: Feed,
    status: watch::Sender<BackupStatus>,
) {
    let mut running: BTreeMap<(GroupId, String), Running> = BTreeMap::new();
    let mut watchers: BTreeMap<GroupId, Watcher> = BTreeMap::new();
    let (siblings, mut recorder) = (Siblings::default(), JoinSet::new());
    loop {
        // Two statements, because a second borrow beside the first would deadlock with a change of the topology.
        let key_file = present.borrow().key_file();
        let key = present.borrow().backup_key.clone();
        let keys = config::load_keys(&key_file);
        let ids: Vec<String> = keys.iter().flat_map(Keyring::ids).map(|id| id.to_string()).collect();

        // Writers that are still wanted move back into `running`. The others end when `previous` is dropped.
        let (mut previous, mut problems) = (std::mem::take(&mut running), Vec::new());
        match (&key, keys) {
            (None, _) => {}
            (Some(_), Err(failure)) => problems.push(failure.message()),
            (Some(key), Ok(_)) if !ids.contains(key) => {
                problems.push(format!("the key file {} lacks the key {key}", key_file.display()));
            }
            (Some(key), Ok(keys)) => {
                let (cluster, groups) = (present.borrow().clone(), led.borrow().clone());

                for group in groups {
                    let Watcher { news, is_current, task } = watchers.entry(group.id).or_default();
                    task.try_join_next();
                    if writers_can_rest(&cluster) && task.is_empty() {
                        task.spawn(activity::watch(
                            group.clone(),
                            client.clone(),
                            present.clone(),
                            is_current.subscribe(),
                            news.clone(),
                        ));
                    }
                    let mut are_current = true;
                    for region in targets(&cluster, &group, &registry).await {
                        let place = (group.id, region.name.clone());
                        let settings = (region.bucket.clone(), keys.clone(), key.clone());
                        // After a loss in the bucket the writer is replaced, because a new one first lists what is
                        // left.
                        let loss = loss_of(region, &registry);
                        let kept = previous.remove(&place).filter(|one| {
                            one.settings == settings && (loss.is_none() || one.loss == loss) && !one.task.is_finished()
                        });
                        let writer = kept.map_or_else(
                            || {
                                start(&client, &present, &group, region, settings, &siblings, news.subscribe()).map(
                                    |mut new| {
                                        new.loss = loss;
                                        new
                                    },
                                )
                            },
                            Ok,
                        );
                        let problem = writer.as_ref().map_or_else(
                            |failure| Some(failure.message()),
                            |one| one.state.borrow().problem.clone(),
                        );
                        let name = cluster.group_name(group.id);
                        problems.extend(
                            problem.map(|why| format!("group {name}, in the bucket of {}: {why}", region.name)),
                        );
                        are_current &= writer.as_ref().is_ok_and(|one| one.state.borrow().is_current);
                        running.extend(writer.ok().map(|writer| (place, writer)));
                    }
                    is_current.send_replace(are_current);
                }
            }
        }
        drop(previous);
        watchers.retain(|id, _| running.keys().any(|(group, _)| group == id));

        // Only the node that backs up the global group writes the buckets' records.
        if running.keys().all(|(group, _)| *group != GroupId::GLOBAL) {
            recorder = JoinSet::new();
        } else if recorder.is_empty() {
            recorder.spawn(records::run(client.clone(), present.clone()));
        }
        status.send_replace(BackupStatus {
            is_on: key.is_some(),
            keys: ids,
            problems,
        });
        tokio::time::sleep(INTERVAL).await;
    }
}

/// The backup's progress, with all that the global group has acknowledged; `None` if it is off.
pub async fn progress(client: &Client) -> Result<Option<Backup>> {
    // This read is linearizable, so the query after it sees all that the group has acknowledged.
    client.history(GroupId::GLOBAL).await.map_err(client_failure)?;
    match client
        .query(GroupId::GLOBAL, ReadOp::Backup)
        .await
        .map_err(client_failure)?
    {
        Ok(ReadAnswer::Backup(backup)) => Ok(backup.map(|backup| *backup)),
        _ => Err(Failure::new(
            ErrorKind::Other,
            "the global group cannot report on the backup: see `globalfs status`",
        )),
    }
}

/// Writers *rest*, that is, upload rarely while the cluster is idle, only to save the cost of requests. So without a
/// cloud bucket none does, and no group is watched.
fn writers_can_rest(cluster: &Cluster) -> bool {
    cluster
        .regions
        .iter()
        .any(|region| region.is_in_use() && !region.bucket.is_folder())
}

/// The version of a bucket's record in the registry (rows of `global`), while that says that the bucket has lost
/// contents. A further loss gives another version.
fn loss_of(region: &Region, registry: &Feed) -> Option<u64> {
    let registry = registry.borrow().clone()?;
    registry
        .bucket(region.number)?
        .needs_scrub
        .then(|| registry.version_of(Subject::Bucket(region.number)))
}

/// The regions whose buckets get a group's backup, each bucket once.
async fn targets<'c>(cluster: &'c Cluster, group: &LedGroup, registry: &Feed) -> Vec<&'c Region> {
    let Some(position) = group.position().await else {
        return Vec::new();
    };
    let policy = group
        .read(|store| metadata::rows::copies::status(store))
        .and_then(|status| status.policy)
        .unwrap_or_default();
    let voters = cluster.nodes.iter().filter(|node| position.voters.contains(&node.id));
    let named = registry.borrow().clone().unwrap_or_default().regions_needing(group.id);
    // A region that a failover has given up is replaced by its substitute, or left out if it has none.
    let suspensions = cluster.suspensions();
    let of_policies = policy
        .regions
        .into_iter()
        .chain(named)
        .filter_map(|region| suspensions.stand_in(region));
    let numbers = BTreeSet::from_iter(
        voters
            .map(|node| cluster.region_number(&node.region))
            .chain(of_policies),
    );
    let mut places = BTreeSet::new();
    let wanted = cluster
        .regions
        .iter()
        .filter(|region| numbers.contains(&region.number) && region.is_in_use());
    wanted
        .filter(|region| places.insert(config::place_of(&region.bucket)))
        .collect()
}

fn start(
    client: &Client,
    present: &watch::Receiver<Cluster>,
    group: &LedGroup,
    region: &Region,
    settings: (BucketConfig, Keyring, String),
    siblings: &Siblings,
    news: watch::Receiver<News>,
) -> Result<Running> {
    let (bucket, keys, key) = &settings;
    let owner = present.borrow().owner_of_bucket(region)?;
    let bucket = Bucket::configure(bucket)
        .map_err(|error| Failure::new(ErrorKind::Config, error))?
        .owned_by(owner);
    let archive = Archive::new(bucket, keys.clone()).sealed_with(key)?;
    let (sender, state) = watch::channel(State::default());
    let writer = Writer::new(
        group.clone(),
        archive,
        client.clone(),
        present.clone(),
        siblings,
        news,
        region.clone(),
    );
    Ok(Running {
        settings,
        loss: None,
        state,
        task: tokio::spawn(writer.run(sender)),
    })
}
