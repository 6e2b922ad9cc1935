//! Waits for the copies of contents that no writer has waited for.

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
use metadata::wire::types::InodeId;
use multicast::safeguard::Safeguard;
use tokio::time::{Instant, sleep};

use super::{Enforcer, shown};

const PAUSE: Duration = Duration::from_millis(250);
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// A wait ends when no copy has been made for so long.
const STALL_MAX: Duration = Duration::from_secs(60);
/// A smaller file has too few pieces for its policy to need a second step.
const ONE_STEP_BYTES: u64 = 64 << 10;

async fn places_of(client: &Client, file: &Attr) -> fs_client::Result<Vec<Option<Places>>> {
    let blobs = Vec::from_iter(client.fs().reads().blobs_of(file.node()).await?.iter().map(|blob| blob.id));
    client.places(file.home, &blobs).await
}

/// Whether some blob of a file is neither in a region of the policy nor requested there.
pub(super) async fn lacks_requests(client: &Client, attr: &Attr, policy: &InodePolicy) -> fs_client::Result<bool> {
    if attr.kind != FileKind::File || attr.size <= ONE_STEP_BYTES {
        return Ok(false);
    }
    let is_requested =
        |places: &Places| policy.regions.iter().all(|region| places.wanted().any(|wanted| wanted == *region));
    Ok(!places_of(client, attr).await?.iter().flatten().all(is_requested))
}

/// Whether a blob is in as many buckets as a writer under this policy would have waited for.
fn is_synced(cluster: &Cluster, places: &Places, policy: &InodePolicy) -> bool {
    let buckets = |regions: &mut dyn Iterator<Item = u16>| {
        let in_use = regions.filter_map(|number| cluster.numbered_region(number)).filter(|region| region.is_in_use());
        BTreeSet::from_iter(in_use.map(|region| cluster.host_of_bucket(region).number)).len()
    };
    buckets(&mut places.stored.iter().copied()) >= buckets(&mut places.wanted()).min(usize::from(policy.sync) + 1)
}

impl Enforcer<'_> {
    /// Returns when all files of a tree that have `sync` outlive as many regions as if they had been written there.
    pub(crate) async fn await_synced(&self, top: &Located) -> Result {
        let Enforcer { client, cluster, progress } = *self;
        let synced = &RefCell::new(BTreeMap::<GroupId, InodePolicy>::new());
        let wait = |Visit { node, .. }| async move {
            let Some(policy) = client.fs().writes().sync_policy(node).await? else { return Ok(Some(())) };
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
                if places.iter().flatten().all(|places| is_synced(cluster, places, &policy)) {
                    break;
                }
                sleep(PAUSE).await;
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
            failure = self.stall(&top.path, || (synced.borrow().keys().copied().collect(), done.get())) => return Err(failure),
        }

        for (group, policy) in synced.take() {
            self.await_replicas(group, &policy).await?;
        }
        Ok(())
    }

    /// Names and small files from before a promise of `sync` are only in the logs, and nobody has waited for those. Returns
    /// whether all that these groups have committed reaches enough regions within the deadline.
    pub(super) async fn have_logs_spread(&self, intent: &Intent, groups: &BTreeSet<GroupId>) -> bool {
        let policy = &self.cluster.suspensions().apply(&intent.policy).filtered(|region| self.is_in_use(region));
        if policy.sync == 0 || !Safeguard::SpreadLogs.is_on() {
            return true;
        }

        let spread = |&home: &GroupId| async move {
            self.client.catch_up_with(home).await.map_err(client_failure)?;
            self.await_replicas(home, policy).await
        };
        let Err(failure) = try_join_all(groups.iter().map(spread)).await else { return true };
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

    /// Returns when neither the caller's count nor the copies of its groups have advanced for a while. The replicators
    /// have an order of their own, so any copy is progress, unless others fail.
    async fn stall(&self, path: &str, state: impl Fn() -> (Vec<GroupId>, u64)) -> Failure {
        let mut last = (0, Instant::now());
        while last.1.elapsed() < STALL_MAX {
            sleep(4 * PAUSE).await;
            let (groups, mut count) = state();
            for group in groups {
                let backlogs = self.client.copies(group).await.ok().flatten().unwrap_or_default().backlogs;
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
            "contents of {} have no second copy, and copying fails or has stopped: see `globalfs data status`, and repeat the command",
            plain(path)
        );
        Failure::new(ErrorKind::Incomplete, problem)
    }

    /// Has the buckets sampled, and returns when the judge calls a tree's promise kept.
    pub(crate) async fn await_kept(&self, top: InodeId, group: GroupId) -> Result {
        let Enforcer { client, cluster, progress } = *self;
        let said = RefCell::new(String::new());
        let judging = async {
            let mut nodes = probe_buckets(client, cluster, true).await;
            loop {
                let mut assessment = Assessment::make(client, cluster, &nodes).await;
                // The command has warned of them, and cannot change them.
                assessment.promises.iter_mut().for_each(|one| {
                    one.findings.retain(|finding| *finding != maintenance_core::promise::Finding::OlderWriters)
                });
                let judged = assessment.of_tree(top);
                let verdict = judged.map_or(Verdict::Unknown, |judged| Verdict::of(&judged.findings));
                let report = judged
                    .map_or("the tree's promise cannot be read".into(), |judged| assessment.report(judged).to_string());
                if verdict == Verdict::Kept {
                    return;
                }
                if said.replace(report.clone()) != report {
                    progress.step(report);
                }
                sleep(PAUSE).await;
                nodes = status::ask(client, cluster, NODE_TIMEOUT).await;
            }
        };

        tokio::select! {
            () = judging => Ok(()),
            _ = self.stall("", || (vec![group], 0)) => Err(Failure::new(ErrorKind::Incomplete, format!("{}; see `globalfs doctor`", said.borrow()))),
        }
    }
}
