//! The primary of `global` tells the other groups their *retention*: which past *moments* (logical times) they must
//! keep for history and snapshots. Until a group hears of a change it only keeps too much, so a message may be lost or
//! late.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster::config::Cluster;
use fs_client::{Client, Errno};
use futures::future::join_all;
use metadata::rows::history;
use metadata::wire::history::Retention;
use metadata::wire::op::FsOp;
use multicast::ids::GroupId;
use partition_replica::LedGroup;
use tokio::sync::watch;

/// The pause between two rounds of sending.
const INTERVAL: Duration = Duration::from_secs(5);

/// Sends a retention to a group. The update also brings the group to this client's moment.
pub async fn send(client: &Client, home: GroupId, retention: &Retention) -> fs_client::Result<()> {
    match client
        .update(FsOp::Retain {
            home,
            retention: retention.clone(),
        })
        .await?
    {
        Ok(_) => Ok(()),
        Err(error) => Err(Errno::from(&error).into()),
    }
}

/// Sends new retentions for ever, while `led` lists the global group.
pub async fn distribute(client: Client, cluster: watch::Receiver<Cluster>, led: watch::Receiver<Vec<LedGroup>>) {
    let mut sent: BTreeMap<GroupId, u64> = BTreeMap::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let global = led.borrow().iter().find(|group| group.id == GroupId::GLOBAL).cloned();
        let Some(Retention { version, .. }) = global.and_then(|global| global.read(|store| history::retention(store)))
        else {
            continue;
        };
        let is_behind = |id: &GroupId| *id != GroupId::GLOBAL && sent.get(id).copied().unwrap_or(0) < version;
        let behind: Vec<GroupId> = cluster
            .borrow()
            .groups
            .iter()
            .map(|group| group.id)
            .filter(is_behind)
            .collect();
        if behind.is_empty() {
            continue;
        }
        // The retention is read again through the client, which thus learns the global group's moment and passes it on.
        // After a wrong clock, the other groups catch up only in this way.
        let Ok(status) = client.history(GroupId::GLOBAL).await else {
            continue;
        };
        let results = join_all(behind.iter().map(|&home| send(&client, home, &status.retention))).await;
        for (group, result) in behind.into_iter().zip(results) {
            match result {
                Ok(()) => _ = sent.insert(group, status.retention.version),
                Err(error) => {
                    tracing::debug!(%group, %error, "the group keeps its old history until it can be reached")
                }
            }
        }
    }
}
