//! Waits until existing data are in as many regions as a promise requires.
//!
//! Under a policy with `sync`, a writer waits until that many further regions have its blobs and its log entries.
//! Nobody has waited for data that were written before the policy was set, or that were cloned into the tree. A command
//! makes up for that here. Blobs are copied by the nodes' replicators, so the command only polls, and fails if the
//! copying stalls.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::text::plain;
use fs_client::connect::{client_failure, path_failure};
use fs_client::fs::{Located, Visit, Walk};
use fs_client::{Attr, Client, FileKind, GroupId, InodePolicy, Watcher};
use futures::future::try_join_all;
use health::names::region_names;
use health::promises::{Assessment, Verdict, probe_buckets};
use health::status;
use metadata::wire::copies::{Places, Queue};
use metadata::wire::registry::Intent;
use metadata::wire::types::{BlobId, InodeId};
use multicast::safeguard::Safeguard;
use tokio::time::{Instant, sleep};

use super::{Enforcer, shown};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// A wait fails when no copy has been made for this long.
const STALL_MAX: Duration = Duration::from_secs(60);
/// A file of up to this size has so few pieces that one update sets its policy and requests all its copies.
const ONE_STEP_BYTES: u64 = 64 << 10;

/// Returns, for each blob of a file that its group still refers to, the regions in which it is stored or requested.
async fn places_of(client: &Client, file: &Attr) -> fs_client::Result<Vec<(BlobId, Places)>> {
    let blobs = client.fs().reads().blobs_of(file.node()).await?;
    let ids = Vec::from_iter(blobs.iter().map(|blob| blob.id));
    let places = client.places(file.home, &ids).await?;
    let pairs = ids.into_iter().zip(places);
    Ok(pairs.filter_map(|(id, places)| Some((id, places?))).collect())
}

/// Whether a region of the policy neither has some blob of the file nor is due to get a copy of it.
pub(super) async fn lacks_requests(client: &Client, attr: &Attr, policy: &InodePolicy) -> fs_client::Result<bool> {
    if attr.kind != FileKind::File || attr.size <= ONE_STEP_BYTES {
        return Ok(false);
    }
    let is_requested = |places: &Places| {
        policy
            .regions
            .iter()
            .all(|region| places.wanted().any(|wanted| wanted == *region))
    };
    let blobs = places_of(client, attr).await?;
    Ok(!blobs.iter().all(|(_, places)| is_requested(places)))
}

/// Whether a file has left the volume's regions out, but some blob of it is still meant for a region that is neither its
/// origin nor in the file's policy. The file and its blobs change in separate updates, which an interruption can part.
pub(super) async fn has_surplus_requests(
    client: &Client,
    attr: &Attr,
    policy: &InodePolicy,
) -> fs_client::Result<bool> {
    if attr.kind != FileKind::File || !policy.skips_volume {
        return Ok(false);
    }
    for (blob, places) in places_of(client, attr).await? {
        let mut regions = places.wanted();
        if regions.any(|region| region != blob.origin && !policy.regions.contains(&region)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether a blob is in as many buckets as a writer under this policy would have waited for.
fn is_synced(cluster: &Cluster, places: &Places, policy: &InodePolicy) -> bool {
    let buckets = |regions: &mut dyn Iterator<Item = u16>| {
        let in_use = regions
            .filter_map(|number| cluster.numbered_region(number))
            .filter(|region| region.is_in_use());
        BTreeSet::from_iter(in_use.map(|region| cluster.host_of_bucket(region).number)).len()
    };
    buckets(&mut places.stored.iter().copied()) >= buckets(&mut places.wanted()).min(usize::from(policy.sync) + 1)
}

impl Enforcer<'_> {
    /// Waits until all files of a tree that have `sync` can outlive as many regions as if they had been written under
    /// their present policy.
    pub(crate) async fn await_synced(&self, top: &Located) -> Result {
        let Enforcer {
            client,
            cluster,
            progress,
        } = *self;
        // Per group, the union of its inodes' policies with `sync`. The group's log is awaited after the walk.
        let synced = &RefCell::new(BTreeMap::<GroupId, InodePolicy>::new());
        let wait = |Visit { node, .. }| async move {
            let Some(policy) = client.fs().writes().sync_policy(node).await? else {
                return Ok(Some(()));
            };
            synced
                .borrow_mut()
                .entry(node.home)
                .and_modify(|known| *known = known.union(&policy))
                .or_insert(policy.clone());
            if node.kind != FileKind::File {
                return Ok(Some(()));
            }

            loop {
                let places = places_of(client, &*client.fs().attrs().attr(node).await?).await?;
                if places.iter().all(|(_, places)| is_synced(cluster, places, &policy)) {
                    break;
                }
                sleep(POLL_INTERVAL).await;
            }
            Ok(Some(()))
        };

        let counter = progress.count("files with their copies");
        let done = std::cell::Cell::new(0);
        let report = |count, found| {
            done.set(count);
            shown(&counter)(count, found);
        };
        tokio::select! {
            walked = client.fs().trees().walk(Walk::CONTENTS, (top.attr.node(), ()), wait, report) => {
                walked.map_err(|error| path_failure(&top.path, error))?;
            }
            failure = self.await_stall(&top.path, || (synced.borrow().keys().copied().collect(), done.get())) => {
                return Err(failure);
            }
        }

        for (group, policy) in synced.take() {
            self.await_replicas(group, &policy).await?;
        }
        Ok(())
    }

    /// Waits until all that these groups have committed is in enough regions. Warns and returns false if that fails
    /// within the deadline.
    ///
    /// Names and small files are stored only in the logs, and nobody has waited for those that are older than the
    /// promise of `sync`.
    pub(super) async fn have_logs_spread(&self, intent: &Intent, groups: &BTreeSet<GroupId>) -> bool {
        let policy = &self
            .cluster
            .suspensions()
            .apply(&intent.policy)
            .filtered(|region| self.is_in_use(region));
        if policy.sync == 0 || !Safeguard::SpreadLogs.is_on() {
            return true;
        }

        let spread = |&home: &GroupId| async move {
            self.client.catch_up_with(home).await.map_err(client_failure)?;
            self.await_replicas(home, policy).await
        };
        let Err(failure) = try_join_all(groups.iter().map(spread)).await else {
            return true;
        };
        self.progress.warn(format!(
            "the promise for {} is not kept until other regions have its earlier updates ({}): see `globalfs doctor`",
            plain(&intent.path),
            failure.message()
        ));
        false
    }

    /// Waits until this command's updates of a group are in the regions for which `fsync` would wait.
    pub(crate) async fn await_replicas(&self, group: GroupId, policy: &InodePolicy) -> Result {
        let policy = self.cluster.suspensions().apply(policy);
        let losses = usize::from(policy.sync).min(policy.regions.len().saturating_sub(1));
        if losses == 0 {
            return Ok(());
        }
        self.client
            .await_regions(region_names(self.cluster, &policy.regions), losses, group)
            .await
            .map_err(client_failure)
    }

    /// Returns an error once nothing has advanced for `STALL_MAX`. `state` gives the groups to watch, and the caller's
    /// own count of progress.
    ///
    /// The replicators copy in an order of their own, so any copy of these groups counts as progress, except in a
    /// backlog that has failed copies.
    async fn await_stall(&self, path: &str, state: impl Fn() -> (Vec<GroupId>, u64)) -> Failure {
        let mut last = (0, Instant::now());
        while last.1.elapsed() < STALL_MAX {
            sleep(4 * POLL_INTERVAL).await;
            let (groups, mut count) = state();
            for group in groups {
                let backlogs = self.client.copies(group).await.unwrap_or_default().backlogs;
                let working = backlogs
                    .iter()
                    .filter(|(_, backlog)| backlog.queue(Queue::Failed).count == 0 && backlog.pending() > 0);
                count += working.map(|(_, backlog)| backlog.copied).sum::<u64>();
            }
            if count != last.0 {
                last = (count, Instant::now());
            }
        }

        let problem = format!(
            "contents of {} have too few copies, and copying fails or has stopped: see `globalfs data status`, and repeat the command",
            plain(path)
        );
        Failure::new(ErrorKind::Incomplete, problem)
    }

    /// Has the nodes sample the buckets, and waits until the judge calls the tree's promise kept. Fails if the copying
    /// in `group` stalls.
    pub(crate) async fn await_kept(&self, top: InodeId, group: GroupId) -> Result {
        let Enforcer {
            client,
            cluster,
            progress,
        } = *self;
        let last_report = RefCell::new(String::new());
        let judging = async {
            let mut nodes = probe_buckets(client, cluster, true).await;
            loop {
                let assessment = Assessment::make(client, cluster, &nodes).await;
                let judged = assessment.of_tree(top);
                let verdict = judged.map_or(Verdict::Unknown, |judged| Verdict::of(&judged.findings));
                let report = judged.map_or("the tree's promise cannot be read".into(), |judged| {
                    assessment.report(judged).to_string()
                });
                if verdict == Verdict::Kept {
                    return;
                }

                if last_report.replace(report.clone()) != report {
                    progress.step(report);
                }
                sleep(POLL_INTERVAL).await;
                nodes = status::ask(client, cluster, NODE_TIMEOUT).await;
            }
        };

        tokio::select! {
            () = judging => Ok(()),
            _ = self.await_stall("", || (vec![group], 0)) => {
                Err(Failure::new(ErrorKind::Incomplete, format!("{}; see `globalfs doctor`", last_report.borrow())))
            }
        }
    }
}
