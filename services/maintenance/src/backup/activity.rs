//! Tells the global group since when a group is idle, and tells the group's backup writers whether all groups are.
//! [`maintenance_core::rest`] has the rules.
//!
//! The backup's writers *rest*, that is, write segments only rarely, while all groups are idle. Each primary reports
//! its group's *quiet span*: the moments between which its log has had no change. It then fetches the state of all
//! groups, and passes that to its writers as `News`.
//!
//! A *moment* is a logical time, and a *beat* is the log record that begins a new one each second. A moment is *closed*
//! once nothing can execute at it any more.

use std::time::Duration;

use bytes::Bytes;
use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::Client;
use fs_client::connect::client_failure;
use maintenance_core::recovery_point::LOSS_MAX_S;
use maintenance_core::rest;
use metadata::rows::history;
use metadata::wire::backup::{Activity, Quiet};
use metadata::wire::history::CatalogChange;
use metadata::wire::op::FsOp;
use metadata::wire::read::{ReadAnswer, ReadOp};
use multicast::ids::GroupId;
use multicast::{Moment, Record};
use partition_replica::backup::LogPosition;
use partition_replica::{LedGroup, Records};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::archive::blocking;
use super::writer::{DISK_POLL, SEGMENT_INTERVAL};

/// The time between two reports while writers may be resting. It delays the backup of the next change.
const INTERVAL: Duration = Duration::from_secs(1);
/// The most bytes of the log that are examined. An idle group logs far less between two reports.
const IDLE_BYTES_MAX: usize = 1 << 20;

/// What the global group has last answered.
#[derive(Clone, Default)]
pub(super) struct News {
    pub activity: Activity,
    /// False until the global group's first answer, before which it is unknown whether other groups' writers rest.
    pub is_known: bool,
    /// When the quiet span of the cluster, `activity.backed_up`, last grew.
    advanced: Option<Instant>,
}

impl News {
    /// Whether a writer whose group has reached `closed` may rest. That needs recent news, because a group that is cut
    /// off, or whose reports fail, may have changes of which nobody hears.
    pub fn may_rest(&self, closed: Moment) -> bool {
        self.advanced.is_some_and(|at| at.elapsed() < SEGMENT_INTERVAL) && rest::may_rest(&self.activity, closed)
    }
}

/// What the global group knows of the groups' quiet spans.
pub(crate) async fn fetch(client: &Client) -> Result<Activity> {
    match client
        .query(GroupId::GLOBAL, ReadOp::Activity)
        .await
        .map_err(client_failure)?
    {
        Ok(ReadAnswer::Activity(activity)) => Ok(*activity),
        _ => Err(Failure::new(
            ErrorKind::Other,
            "the global group cannot report on the backup: see `globalfs status`",
        )),
    }
}

/// Reports the group's quiet span and publishes the news, until the replica ends. A group does not count as idle while
/// a writer fails or has found that the bucket's log differs from the group's (`is_current` is false). The backup's age
/// must then grow, which pauses the sweep of unreferenced blobs.
pub(super) async fn watch(
    group: LedGroup,
    client: Client,
    present: watch::Receiver<Cluster>,
    is_current: watch::Receiver<bool>,
    news: watch::Sender<News>,
) {
    // The position and the snapshots of the previous round.
    let mut before = None::<(LogPosition, _)>;
    // The beginning of the quiet span.
    let mut since = Moment::ZERO;
    // Reports begin once the global group has answered a read, and pause again when one fails.
    let mut global_answers = false;
    while let Some(position) = group.position().await {
        let began = Instant::now();
        // Scheduled snapshots are taken by beats, which count as idle records, so the snapshots are compared too.
        let snapshots = group
            .read(|store| history::retention(store))
            .map(|retention| retention.snapshots);
        let is_idle = match &before {
            Some((before, kept)) if *kept == snapshots => is_idle_between(&group, before, &position).await,
            _ => false,
        };
        if !is_idle || !*is_current.borrow() {
            // The span begins anew. The position is read again, because the snapshots were read after `position`.
            since = group.position().await.map_or(position.moment, |later| later.moment);
        }
        if global_answers {
            let groups = present.borrow().groups.iter().map(|group| group.id).collect();
            let change = CatalogChange::Quiet {
                group: group.id,
                span: Quiet {
                    since,
                    until: position.closed,
                },
                groups,
            };
            global_answers = matches!(client.update(FsOp::Catalog(change)).await, Ok(Ok(_)));
            if global_answers && let Ok(activity) = fetch(&client).await {
                let known = news.borrow().clone();
                let has_grown = activity.backed_up.until > known.activity.backed_up.until;
                let advanced = has_grown.then_some(began).or(known.advanced);
                news.send_replace(News {
                    activity,
                    is_known: true,
                    advanced,
                });
            }
        } else if let Ok(activity) = fetch(&client).await {
            global_answers = true;
            news.send_replace(News {
                activity,
                is_known: true,
                advanced: None,
            });
        }

        // No writer rests soon after a change, so the reports can then be rarer.
        let is_busy = news.borrow().activity.last_change().after_seconds(LOSS_MAX_S / 2) > position.moment;
        before = Some((position, snapshots));
        sleep_until(
            began
                + if is_busy || !global_answers {
                    SEGMENT_INTERVAL
                } else {
                    INTERVAL
                },
        )
        .await;
    }
}

/// True if the log has no change between two positions. False also if that cannot be determined.
async fn is_idle_between(group: &LedGroup, before: &LogPosition, now: &LogPosition) -> bool {
    if before.has_unfinished || now.has_unfinished || before.times_forced != now.times_forced {
        return false;
    }
    let (first, deadline) = (before.applied.next(), Instant::now() + INTERVAL);
    while first <= now.applied && Instant::now() < deadline {
        let (group, through) = (group.clone(), now.clone());
        match blocking(move || Ok(group.records(first, &through, IDLE_BYTES_MAX))).await {
            Ok(Ok(Records::NotYet)) => sleep(DISK_POLL).await,
            Ok(Ok(Records::Some(records))) => {
                let is_idle = |bytes: &Bytes| Record::decode(bytes).is_ok_and(|record| !rest::is_change(&record));
                return first.0 + records.len() as u64 > now.applied.0 && records.iter().all(is_idle);
            }
            _ => return false,
        }
    }
    before.applied == now.applied
}
