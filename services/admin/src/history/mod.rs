//! Switches history on and off, and reports on it.
//!
//! While history is on, the groups keep the rows that updates replace. The *window* is the recent time of which every
//! moment can be read; a snapshot keeps one moment beyond that.
//!
//! A *moment* is a logical time that names one consistent state of all groups. The *catalog*, in `global`, has the
//! settings and snapshots; it is *complete* once all groups have begun to keep history. The *retention* tells each
//! group which moments to keep.

pub mod changes;
pub mod clone;
mod in_place;
mod past;
pub mod purge;
mod replaced;
pub mod snapshots;
mod strays;
mod tree_copy;
mod undo;

use std::time::Duration;

use cluster::config::{Cluster, Group};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use cluster::units::TimeSpan;
use fs_client::bookmark::format_time;
use fs_client::connect::client_failure;
use fs_client::{Client, GroupId};
use futures::future::{join_all, try_join_all};
use maintenance::retention;
use metadata::wire::history::{CatalogChange, HistoryStatus, Period, Retention, Schedule};
use metadata::wire::op::FsOp;
use metadata::wire::outcome::{Errno, OpError};
use metadata::wire::read::{ReadAnswer, ReadOp};
use serde::Serialize;

/// The shortest window, which a snapshot's moment must not leave while its command runs.
pub const WINDOW_MIN: Duration = Duration::from_secs(60);
/// The longest window. The *calendar*, which maps times to moments, has a row for each of its seconds.
pub const WINDOW_MAX: Duration = Duration::from_secs(90 * 86_400);
/// The window of `history on`, unless that names one or finds a longer one.
const WINDOW_DEFAULT: Duration = Duration::from_secs(86_400);
/// A group that can be done without is left out after this time.
const PATIENCE: Duration = Duration::from_secs(3);

/// The settings of history, and what it holds.
#[derive(Debug, Serialize)]
pub struct Report {
    /// Snapshots can be taken, and the window can be read.
    pub on: bool,
    /// For how long each second is kept.
    pub window_seconds: Option<u32>,
    /// The oldest time that can be read without a snapshot.
    pub oldest: Option<String>,
    /// The number of snapshots.
    pub snapshots: usize,
    /// How many scheduled snapshots are kept.
    pub schedule: std::collections::BTreeMap<&'static str, u16>,
    /// What each group holds.
    pub groups: Vec<GroupReport>,
}

/// What history holds in one group.
#[derive(Debug, Serialize)]
pub struct GroupReport {
    /// The group's name.
    pub group: String,
    /// False if the group did not answer; the figures are then zero.
    pub reachable: bool,
    /// Replaced rows of metadata.
    pub rows: u64,
    /// Their size on each replica, before compression.
    pub metadata_bytes: u64,
    /// Replaced or deleted contents that stay in the buckets.
    pub content_bytes: u64,
}

/// Reads the settings, and asks every group what it holds.
pub async fn status(client: &Client, cluster: &Cluster) -> Result<Report> {
    let HistoryStatus { catalog, oldest, .. } = of_group(client, GroupId::GLOBAL).await?;
    let report = async |group: &Group| {
        let recorder = briefly(of_group(client, group.id)).await.map(|status| status.recorder);
        let (reachable, recorder) = (recorder.is_some(), recorder.unwrap_or_default());
        let (rows, metadata_bytes, content_bytes) = (recorder.rows, recorder.row_bytes, recorder.content_bytes);
        GroupReport {
            group: group.name.clone(),
            reachable,
            rows,
            metadata_bytes,
            content_bytes,
        }
    };
    Ok(Report {
        on: catalog.is_complete,
        window_seconds: catalog.window_s,
        // The calendar's oldest second is the last one before the window, so the next is the first to read.
        oldest: oldest
            .filter(|_| catalog.is_complete)
            .map(|time| format_time(time.0.saturating_add(1_000_000_000))),
        snapshots: snapshots::list(client).await?.len(),
        schedule: Period::ALL
            .map(Period::name)
            .into_iter()
            .zip(catalog.schedule)
            .collect(),
        groups: join_all(cluster.groups.iter().map(report)).await,
    })
}

/// Switches history on, which needs all groups, or changes its window. It can be repeated after an interruption.
/// Without `window` it never shortens that.
pub async fn switch_on(client: &Client, cluster: &Cluster, window: Option<Duration>, progress: &Progress) -> Result {
    let catalog = of_group(client, GroupId::GLOBAL).await?.catalog;
    let old = catalog.window_s.map(|seconds| Duration::from_secs(seconds.into()));
    let window = window.unwrap_or(WINDOW_DEFAULT.max(old.unwrap_or_default()));
    if !(WINDOW_MIN..=WINDOW_MAX).contains(&window) {
        return Err(Failure::new(
            ErrorKind::InvalidInput,
            "the window must be from 1m to 90d",
        ));
    }
    let set_window = CatalogChange::SetWindow {
        seconds: window.as_secs() as u32,
    };
    if catalog.is_complete {
        let old = old.unwrap_or(window);
        let news = format!(
            "the window of the whole volume {} goes from {} to {}",
            cluster.name,
            TimeSpan(old),
            TimeSpan(window)
        );
        if window < old {
            progress
                .confirm([format!(
                    "{news}: the older past of all directories is deleted, except for snapshots"
                )])
                .await?;
        } else if window > old {
            progress.notice(news);
        }
        return change(client, set_window).await?.map_err(refused);
    }
    let needed = |group: &Group, failure: Failure| {
        let problem = format!(
            "history stays off, because it needs group {}: {}",
            group.name,
            failure.message()
        );
        Failure::new(failure.kind, problem)
    };
    let check = async |group: &Group| {
        of_group(client, group.id)
            .await
            .map_err(|failure| needed(group, failure))
    };
    try_join_all(cluster.groups.iter().map(check)).await?;
    change(client, set_window).await?.map_err(refused)?;
    let HistoryStatus { retention, .. } = of_group(client, GroupId::GLOBAL).await?;
    let begin = async |group: &Group| {
        send(client, group, &retention)
            .await
            .map_err(|failure| needed(group, failure))
    };
    try_join_all(cluster.groups.iter().map(begin)).await?;
    change(client, CatalogChange::Complete).await?.map_err(refused)
}

/// Switches history on if it is off, and returns the global group's history status.
pub(crate) async fn ensure_on(client: &Client, cluster: &Cluster, progress: &Progress) -> Result<HistoryStatus> {
    let status = of_group(client, GroupId::GLOBAL).await?;
    if status.catalog.is_complete {
        return Ok(status);
    }
    let window = status
        .catalog
        .window_s
        .map_or(WINDOW_MIN, |seconds| Duration::from_secs(seconds.into()));
    switch_on(client, cluster, Some(window), progress).await?;
    progress.notice("history is now on; `globalfs history status` shows its window and what it holds");
    of_group(client, GroupId::GLOBAL).await
}

/// Switches history off, and deletes the snapshots that `--replace` has taken. Each group frees its space when it hears
/// of that.
pub async fn switch_off(client: &Client, cluster: &Cluster, progress: &Progress) -> Result {
    let catalog = of_group(client, GroupId::GLOBAL).await?.catalog;
    let Some(window) = catalog
        .window_s
        .map(|seconds| TimeSpan(Duration::from_secs(seconds.into())))
    else {
        return Ok(());
    };
    let all = snapshots::list(client).await?;
    // With other snapshots, a schedule or a backup, `SwitchOff` is refused below, so delete nothing in that case.
    if all.iter().all(undo::is_undo) && catalog.schedule == Schedule::default() && !has_backup(client).await? {
        let past = format!(
            "the past of the whole volume {} is deleted: up to {window} in all directories",
            cluster.name
        );
        let undone = (!all.is_empty()).then(|| format!("{} runs of --replace can no longer be undone", all.len()));
        progress.confirm([past].into_iter().chain(undone)).await?;
        for snapshot in all {
            // It may have expired meanwhile.
            let _ = change(client, CatalogChange::DropSnapshot { name: snapshot.name }).await?;
        }
    }
    change(client, CatalogChange::SwitchOff).await?.map_err(|errno| match errno {
        Errno::Busy => Failure::new(
            ErrorKind::Conflict,
            "history stays on while there are snapshots, a schedule or a backup: use `globalfs snapshot delete`, `globalfs snapshot schedule --off` and `globalfs backup off` first",
        ),
        errno => refused(errno),
    })
}

async fn has_backup(client: &Client) -> Result<bool> {
    let status = client
        .query(GroupId::GLOBAL, ReadOp::Backup)
        .await
        .map_err(client_failure)?;
    Ok(!matches!(status, Ok(ReadAnswer::Backup(None))))
}

/// Makes a new group keep history if the others do, before it holds any file.
pub(crate) async fn inherit(client: &Client, group: &Group) -> Result {
    let status = of_group(client, GroupId::GLOBAL).await?;
    if status.retention.is_on {
        send(client, group, &status.retention).await?;
    }
    Ok(())
}

/// Fails if a group has past rows, which snapshots or the window may need.
pub(crate) async fn check_unused(client: &Client, group: &Group) -> Result {
    if of_group(client, group.id).await?.recorder.rows > 0 {
        let problem = format!(
            "group {} holds files of snapshots or of the history window: delete the snapshots from when it had files, and wait until `globalfs history status` shows no rows for it; nothing was removed",
            group.name
        );
        return Err(Failure::new(ErrorKind::Conflict, problem));
    }
    Ok(())
}

pub(crate) async fn of_group(client: &Client, group: GroupId) -> Result<HistoryStatus> {
    client.history(group).await.map_err(client_failure)
}

async fn send(client: &Client, group: &Group, retention: &Retention) -> Result {
    if group.id == GroupId::GLOBAL {
        Ok(())
    } else {
        retention::send(client, group.id, retention)
            .await
            .map_err(client_failure)
    }
}

/// Changes the catalog of history's settings and snapshots. The inner error is the catalog's refusal.
pub(crate) async fn change(client: &Client, change: CatalogChange) -> Result<std::result::Result<(), Errno>> {
    Ok(
        match client.update(FsOp::Catalog(change)).await.map_err(client_failure)? {
            Ok(_) => Ok(()),
            Err(OpError::Errno(errno)) => Err(errno),
            Err(_) => Err(Errno::Malformed),
        },
    )
}

pub(crate) fn refused(errno: Errno) -> Failure {
    let problem = format!("the settings of history have changed meanwhile ({errno:?}): run the command again");
    Failure::new(ErrorKind::Conflict, problem)
}

async fn briefly<T>(work: impl Future<Output = Result<T>>) -> Option<T> {
    tokio::time::timeout(PATIENCE, work).await.ok()?.ok()
}
