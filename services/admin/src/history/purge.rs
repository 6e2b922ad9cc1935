//! Makes sure that what was deleted is in no node's files and in no bucket's blobs any more.
//!
//! Deleted bytes leave by stages, and each begins when the one before has ended: the mounts close a removed file, its
//! rows leave the window and are pruned, and its blobs are collected. A purge only waits for those, so it deletes
//! nothing that could still be read. Then it has the nodes rewrite their files, and searches the buckets.
//!
//! The *window* is the recent time of which history keeps every moment. A *retention* says what history keeps: the
//! moments after its `horizon`, and the snapshots.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use cluster::config::{Group, Node};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::units::TimeSpan;
use fs_client::GroupId;
use fs_client::connect::{ClientOptions, client_failure};
use metadata::read::leftovers::INODES_MAX;
use metadata::wire::history::{HistoryStatus, Retention};
use metadata::wire::operate::{GarbagePosition, Leftovers, Operated, Operation, Refusal};
use metadata::wire::protocol::Reply;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::registry::CommandKind;
use metadata::wire::sources::SourceState;
use metadata::wire::types::{BlobId, InodeId};
use metadata::wire::validate::BATCH_MAX;
use multicast::Moment;
use multicast::ids::LogIndex;
use tokio::time::{Instant, sleep};

use super::{of_group, snapshots};
use crate::operator::Operator;
use crate::upgrade::Survey;

const PAUSE: Duration = Duration::from_secs(1);
/// Running mounts report within this time that they have closed a removed file.
const CLOSING_TIME: Duration = Duration::from_secs(12);

/// What a purge has had to leave.
#[derive(Debug)]
pub struct Report {
    /// The snapshots, each of which keeps what it shows.
    pub snapshots: Vec<String>,
    /// Removed files that some mount may still have open.
    pub open_inodes: Vec<InodeId>,
}

/// Purges what was deleted before a Unix second, or before now. It can be repeated after an interruption.
pub async fn run(
    operator: &Operator<'_>,
    options: &ClientOptions,
    before: Option<u32>,
    discards_uploads: bool,
) -> Result<Report> {
    let purge = Purge {
        operator,
        until: Instant::now() + operator.timeout,
    };
    purge.check_nodes().await?;
    purge.check_window(before).await?;
    for entry in operator
        .cluster
        .sources
        .values()
        .filter(|entry| entry.state != SourceState::Removed)
    {
        let url = &entry.bucket.url;
        operator.progress.warn(format!(
            "a purge leaves the objects in {url} and its keys, also for imported files"
        ));
    }

    let time = before
        .map(|second| fs_client::bookmark::format_time(i64::from(second) * 1_000_000_000))
        .unwrap_or_default();
    let command = operator
        .unfinished(CommandKind::Data, "purge", &["purge"])
        .await
        .option(before.is_some(), &["--before", &time]);
    command.run(run_stages(&purge, options, before, discards_uploads)).await
}

async fn run_stages(
    purge: &Purge<'_>,
    options: &ClientOptions,
    before: Option<u32>,
    discards_uploads: bool,
) -> Result<Report> {
    let operator = purge.operator;
    let began = SystemTime::now();
    let open_inodes = purge.await_closing().await?;
    let retention = purge.await_window(before).await?;
    let snapshots = snapshots::list(operator.client)
        .await?
        .into_iter()
        .map(|snapshot| snapshot.name)
        .collect();
    let groups = &operator.cluster.groups;
    for group in groups {
        purge.await_pruning(group, &retention).await?;
    }
    purge.await_collection().await?;

    // For each group, the log index through which the nodes are to purge their files.
    let mut through = Vec::new();
    for group in groups {
        // A replica keeps its last entry. This read appends one that has no contents.
        of_group(operator.client, group.id).await?;
        through.push((group.id, LogIndex(operator.primary(group).await?.status.applied_index)));
    }
    purge.await_backup().await?;
    // One at a time, so that a quorum of each group has its disks to itself.
    for node in &operator.cluster.nodes {
        purge.rewrite_files(node, &through).await?;
    }
    super::strays::delete(operator, options, began, discards_uploads).await?;
    Ok(Report { snapshots, open_inodes })
}

/// A listing of the inodes that are removed, but not deleted yet.
#[derive(Debug, PartialEq, Eq)]
struct Removed {
    inodes: BTreeSet<InodeId>,
    /// False if a group may have more of them than it lists at once.
    is_complete: bool,
}

impl Removed {
    /// What a purge must still wait for, given a `later` listing. It need not wait for inodes that were removed in
    /// between, but only two complete listings tell which those are.
    fn remaining(self, later: Removed) -> Removed {
        match (self.is_complete, later.is_complete) {
            (true, true) => Removed {
                inodes: &self.inodes & &later.inodes,
                is_complete: true,
            },
            (true, false) => self,
            (false, _) => later,
        }
    }
}

struct Purge<'a> {
    operator: &'a Operator<'a>,
    until: Instant,
}

impl Purge<'_> {
    async fn check_nodes(&self) -> Result {
        let survey = Survey::make(self.operator).await;
        if let Some(node) = survey.silent_node() {
            let problem = format!(
                "a purge needs all nodes, but node {} does not answer: start it, or remove it from the cluster",
                node.name
            );
            return Err(Failure::new(ErrorKind::Unavailable, problem));
        }
        Ok(())
    }

    /// Pauses before a stage polls again, and fails after the timeout. `shown` is what the stage has last said that it
    /// waits for.
    async fn wait(&self, shown: &mut String, what: String) -> Result {
        if Instant::now() >= self.until {
            let problem = format!("the purge is not finished: it was waiting for {what}; run it again");
            return Err(Failure::new(ErrorKind::TimedOut, problem));
        }
        if *shown != what {
            self.operator.progress.step(format!("waiting for {what}"));
            *shown = what;
        }
        sleep(PAUSE).await;
        Ok(())
    }

    /// Waits for the mounts to close the files that are removed by now. Returns those that stay open.
    async fn await_closing(&self) -> Result<Vec<InodeId>> {
        // A client that has died, such as one of a restarted node, holds all removed files until its session expires.
        let until = Instant::now() + self.operator.cluster.timeouts.session + CLOSING_TIME;
        let mut shown = String::new();
        let mut open = self.removed_inodes().await?;
        while !open.inodes.is_empty() && Instant::now() < until {
            self.wait(&mut shown, "the mounts to close removed files".into())
                .await?;
            open = open.remaining(self.removed_inodes().await?);
        }
        // The last poll may have seen a deletion that is later than the read before that poll. Read again, so that the
        // client's clock covers the deletion.
        for group in &self.operator.cluster.groups {
            of_group(self.operator.client, group.id).await?;
        }
        Ok(Vec::from_iter(open.inodes))
    }

    async fn removed_inodes(&self) -> Result<Removed> {
        let mut all = Removed {
            inodes: BTreeSet::new(),
            is_complete: true,
        };
        for group in &self.operator.cluster.groups {
            let inodes = self.leftovers(group, GarbagePosition::default()).await?.inodes;
            all.is_complete &= inodes.len() < INODES_MAX;
            all.inodes.extend(inodes);
        }
        Ok(all)
    }

    /// Asks a group's primary for its removed inodes and a page of its garbage blobs.
    async fn leftovers(&self, group: &Group, from: GarbagePosition) -> Result<Leftovers> {
        let client = self.operator.client;
        // After this read even a new primary has executed all that is acknowledged.
        of_group(client, group.id).await?;
        let node = self.operator.primary(group).await?.node;
        match client
            .operate(node, Operation::Leftovers { group: group.id, from })
            .await
            .map_err(client_failure)?
        {
            Reply::Operated(Operated::Leftovers(found)) => Ok(*found),
            Reply::Operated(Operated::Refused(Refusal::NotPermitted)) => {
                Err(Failure::new(ErrorKind::NotPermitted, Refusal::NotPermitted))
            }
            _ => {
                let problem = format!(
                    "the primary of group {} cannot list its garbage: run it again",
                    group.name
                );
                Err(Failure::new(ErrorKind::Unavailable, problem))
            }
        }
    }

    /// Refuses at once if the window would outlast the timeout.
    async fn check_window(&self, before: Option<u32>) -> Result {
        let client = self.operator.client;
        let Some(seconds) = of_group(client, GroupId::GLOBAL).await?.catalog.window_s else {
            return Ok(());
        };
        let (window, mut age) = (Duration::from_secs(seconds.into()), Duration::ZERO);
        if let Some(second) = before {
            if snapshots::resolve_unless_older(client, second).await?.is_none() {
                return Ok(());
            }
            age = SystemTime::UNIX_EPOCH
                .elapsed()
                .unwrap_or_default()
                .saturating_sub(Duration::from_secs(second.into()));
        }
        if window.saturating_sub(age) < self.operator.timeout {
            return Ok(());
        }
        let problem = format!(
            "history keeps all that is deleted for {}: purge after that time with --before, or end everybody's undo now with `globalfs history on --window 1m`",
            TimeSpan(window)
        );
        Err(Failure::new(ErrorKind::Conflict, problem))
    }

    /// Waits until history keeps neither the time of the deletions nor any deleted snapshot, and returns that
    /// retention.
    async fn await_window(&self, before: Option<u32>) -> Result<Retention> {
        let client = self.operator.client;
        let HistoryStatus { retention, catalog, .. } = of_group(client, GroupId::GLOBAL).await?;
        let Some(window) = catalog.window_s.map(|seconds| Duration::from_secs(seconds.into())) else {
            return Ok(retention);
        };
        let last = match before {
            Some(second) => snapshots::resolve_unless_older(client, second)
                .await?
                .unwrap_or(Moment::ZERO),
            // The reads of all groups have brought their moments.
            None => client.clock().moment(),
        };
        let mut shown = String::new();
        loop {
            let retention = of_group(client, GroupId::GLOBAL).await?.retention;
            // A deleted snapshot is kept until the backup has its deletion.
            let has_deleted = retention.snapshots.len() > snapshots::list(client).await?.len();
            if !retention.is_on || (retention.horizon >= last && !has_deleted) {
                return Ok(retention);
            }
            let what = format!(
                "the window of {} to pass, which stands still if the backup does",
                TimeSpan(window)
            );
            self.wait(&mut shown, what).await?;
        }
    }

    /// Waits until a group has dropped the past rows that the `wanted` retention does not keep.
    async fn await_pruning(&self, group: &Group, wanted: &Retention) -> Result {
        let mut shown = String::new();
        loop {
            let HistoryStatus {
                retention, recorder, ..
            } = of_group(self.operator.client, group.id).await?;
            let is_pruned = retention.version >= wanted.version
                && retention.is_on
                && recorder.position.is_none()
                && recorder.due.is_none_or(|due| due > wanted.horizon);
            if is_pruned || recorder.rows == 0 {
                return Ok(());
            }
            self.wait(&mut shown, format!("group {} to drop its history", group.name))
                .await?;
        }
    }

    /// Waits for the blobs that are garbage now, and not for those that become so meanwhile.
    async fn await_collection(&self) -> Result {
        let (cluster, mut blobs, mut shown) = (self.operator.cluster, Vec::new(), String::new());
        for group in &cluster.groups {
            let mut next = Some(GarbagePosition::default());
            while let Some(from) = next {
                let page = self.leftovers(group, from).await?;
                blobs.extend(page.blobs);
                next = page.next;
            }
        }
        for batch in blobs.chunks(BATCH_MAX) {
            while self.has_garbage(batch).await? {
                let what = match maintenance::collect::pause(cluster) {
                    Some(why) => format!("the collector, but {why}"),
                    None => format!(
                        "the collector, which keeps blobs for {}",
                        TimeSpan(cluster.timeouts.collect)
                    ),
                };
                self.wait(&mut shown, what).await?;
            }
        }
        Ok(())
    }

    /// Whether any of the blobs still waits for the collector. Blobs in use do not count: a blob of a file that has
    /// moved stays among its old group's garbage.
    async fn has_garbage(&self, blobs: &[BlobId]) -> Result<bool> {
        let (mut in_use, mut listed) = (BTreeSet::new(), BTreeSet::new());
        for group in &self.operator.cluster.groups {
            let op = ReadOp::BlobsInUse { blobs: blobs.to_vec() };
            let answer = self.operator.client.query(group.id, op).await.map_err(client_failure)?;
            let Ok(ReadAnswer::BlobsInUse { used, garbage, .. }) = answer else {
                let problem = format!("group {} does not tell which blobs it uses: run it again", group.name);
                return Err(Failure::new(ErrorKind::Unavailable, problem));
            };
            in_use.extend(used);
            listed.extend(garbage);
        }
        Ok(!listed.is_subset(&in_use))
    }

    /// Waits for the backup to reach the present: it must have the entries that the nodes are about to drop.
    async fn await_backup(&self) -> Result {
        let (client, mut shown) = (self.operator.client, String::new());
        let present = client.clock().moment();
        while maintenance::backup::progress(client)
            .await?
            .is_some_and(|backup| backup.point < present)
        {
            self.wait(&mut shown, "the backup to reach the present".into()).await?;
        }
        Ok(())
    }

    async fn rewrite_files(&self, node: &Node, through: &[(GroupId, LogIndex)]) -> Result {
        let mut shown = String::new();
        loop {
            let why = match self
                .operator
                .client
                .operate(
                    node.id,
                    Operation::Purge {
                        through: through.into(),
                    },
                )
                .await
            {
                Ok(Reply::Operated(Operated::Purged)) => return Ok(()),
                Ok(Reply::Operated(Operated::Refused(refusal))) => refusal.to_string(),
                Ok(_) | Err(_) => "it has not answered yet".into(),
            };
            self.wait(&mut shown, format!("node {}: {why}", node.name)).await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listing(inodes: &[u64], is_complete: bool) -> Removed {
        Removed {
            inodes: inodes.iter().copied().map(InodeId).collect(),
            is_complete,
        }
    }

    #[test]
    fn purge_waits_for_inodes_beyond_a_full_listing() {
        let after_full = listing(&[1, 2], false).remaining(listing(&[3], true));
        assert_eq!(after_full, listing(&[3], true));

        let hidden_by_newer = listing(&[3], true).remaining(listing(&[1, 2], false));
        assert_eq!(hidden_by_newer, listing(&[3], true));

        let without_newer = listing(&[1, 2], true).remaining(listing(&[2, 3], true));
        assert_eq!(without_newer, listing(&[2], true));
    }
}
