//! The compactor moves the pieces of files into new blobs, to save space and requests. For each group that the node
//! leads, it works on three kinds of files:
//!
//! - *logged* files, whose first content was committed inline, and whose mounts have not uploaded it since;
//! - *marked* files, the candidates that writes have noted as perhaps needing compaction;
//! - *old* files, which may be from before such marks, and are found by a single pass over all inodes.
//!
//! `client_core::compaction` decides what to rewrite and `fs-client` does it. A compactor keeps nothing that matters, so
//! it may be killed at any point, and two may work on one file.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use cluster::config::{Cluster, Node};
use cluster::error::{Failure, Result};
use cluster::units::ByteSize;
use datastore::BlobStore;
use fs_client::connect::{self, ClientOptions};
use fs_client::fs::{Compaction, Origin, Scope, is_abandoned, is_due};
use fs_client::{Client, Errno, Error};
use metadata::rows::compaction::{self, Listed};
use metadata::wire::op::FsOp;
use metadata::wire::types::{FileKind, InodeId, NodeRef, TimeNs};
use multicast::ids::GroupId;
use multicast::safeguard::Safeguard;
use partition_replica::LedGroup;
use partition_replica::status::CompactorStatus;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::pace::Pace;

/// The pause between two looks at a page of each group's candidates.
const INTERVAL: Duration = Duration::from_secs(1);
/// Pages of older files that are looked at each time.
const OLD_PAGES: usize = 8;
/// The pause before a file that could not be compacted is tried again.
const RETRY_PAUSE: Duration = Duration::from_secs(60);
/// An idle compactor keeps its session for this long.
const LINGER: Duration = Duration::from_secs(10);
/// The memory of the compactor's client, which bounds the blobs in flight.
const MEMORY: ByteSize = ByteSize(64 << 20);

/// The compactor of one node.
pub struct Compactor {
    client_options: ClientOptions,
    cluster: watch::Receiver<Cluster>,
    groups: watch::Receiver<Vec<LedGroup>>,
    /// The node's data directory.
    data: PathBuf,
    pace: Pace,
    /// Where the next page of each group's candidates begins.
    positions: BTreeMap<GroupId, InodeId>,
    /// Where the next page of each group's files that went to the log first begins.
    logged_positions: BTreeMap<GroupId, InodeId>,
    /// Where each group's pass over all files continues; `None` once the pass has ended.
    old_positions: BTreeMap<GroupId, Option<InodeId>>,
    /// Files that could not be compacted, each with the time of its next attempt.
    postponed: BTreeMap<InodeId, Instant>,
    /// The client and its store while they are connected, with the time of their last use.
    client: Option<(Client, BlobStore, Instant)>,
    status: watch::Sender<CompactorStatus>,
}

/// False for a region that was removed or given up.
pub fn is_in_use(cluster: &Cluster, number: u16) -> bool {
    cluster
        .regions
        .iter()
        .any(|region| region.number == number && region.is_in_use())
}

/// A client that can compact files, with its store. Must be called inside a runtime.
pub fn connect(cluster: &Cluster, client_options: &ClientOptions) -> Result<(Client, BlobStore)> {
    let client_options = &ClientOptions {
        memory: MEMORY,
        ..client_options.clone()
    };
    let (endpoint, wan) = connect::endpoint(cluster, client_options)?;
    let store = connect::store_unchecked(cluster, client_options, wan)?;
    let client = Client::connect(
        connect::client_config(cluster, client_options),
        endpoint,
        Some(store.clone()),
    );
    Ok((client.map_err(connect::client_failure)?, store))
}

fn now() -> TimeNs {
    TimeNs(
        SystemTime::UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .as_nanos()
            .try_into()
            .unwrap_or(i64::MAX),
    )
}

impl Compactor {
    /// A compactor for the groups that `groups` lists at any time.
    pub fn new(
        node: &Node,
        data: &Path,
        cluster: watch::Receiver<Cluster>,
        groups: watch::Receiver<Vec<LedGroup>>,
    ) -> Compactor {
        let (deadline, rate) = {
            let cluster = cluster.borrow();
            (cluster.timeouts.deadline, cluster.limits.compact)
        };
        Compactor {
            client_options: ClientOptions::of_node(node, "compactor", deadline),
            cluster,
            groups,
            data: data.into(),
            pace: Pace::new(rate),
            positions: BTreeMap::new(),
            logged_positions: BTreeMap::new(),
            old_positions: BTreeMap::new(),
            postponed: BTreeMap::new(),
            client: None,
            status: watch::Sender::default(),
        }
    }

    /// What the compactor has done, and why it waits.
    pub fn status(&self) -> watch::Receiver<CompactorStatus> {
        self.status.subscribe()
    }

    /// Compacts until the process ends.
    pub async fn run(mut self) {
        loop {
            sleep(INTERVAL).await;
            self.postponed.retain(|_, until| *until > Instant::now());
            let groups = self.groups.borrow().clone();
            for group in &groups {
                self.upload_logged(group).await;
                self.compact_marked(group).await;
                self.compact_old(group).await;
            }
            self.status.send_modify(|status| {
                status.postponed = self.postponed.len() as u64;
                status.problem.take_if(|_| self.postponed.is_empty());
            });
            if let Some((client, ..)) = self.client.take_if(|(_, _, used)| used.elapsed() >= LINGER)
                && let Err(error) = client.close().await
            {
                tracing::debug!(%error, "cannot close the compactor's sessions");
            }
        }
    }

    /// Looks at one page of the new files whose contents were committed inline, in the log, and uploads those that
    /// their mounts have abandoned.
    async fn upload_logged(&mut self, group: &LedGroup) {
        let from = self.logged_positions.remove(&group.id).unwrap_or(InodeId(0));
        let Some(page) = group.read(|store| compaction::logged_files(store, from)) else {
            return;
        };
        self.logged_positions.extend(page.next.map(|next| (group.id, next)));

        let mut by_origin: BTreeMap<u16, Vec<NodeRef>> = BTreeMap::new();
        for (ino, file) in page.files {
            if is_abandoned(file, now()) && !self.postponed.contains_key(&ino) {
                by_origin.entry(file.origin).or_default().push(NodeRef {
                    ino,
                    kind: FileKind::File,
                    home: group.id,
                });
            }
        }

        let cluster = self.cluster.borrow().clone();
        for (origin, files) in by_origin {
            // A region that this node has not heard of yet must not be taken for one that is gone.
            if cluster.regions.iter().any(|region| region.number == origin) || cluster.is_removed(origin) {
                self.fold(&cluster, group.id, files, origin).await;
            }
        }
    }

    /// Moves the inline contents of `files`, which were written in region `origin`, into blobs.
    async fn fold(&mut self, cluster: &Cluster, home: GroupId, files: Vec<NodeRef>, origin: u16) {
        let client = match self.connected(cluster) {
            Ok(client) => client,
            Err(failure) => {
                return self.postpone(
                    cluster,
                    home,
                    &Vec::from_iter(files.iter().map(|node| node.ino)),
                    &failure,
                );
            }
        };
        // The safeguard is always on, except where the simulator tests itself.
        let is_in_use = |region| is_in_use(cluster, region) && (region != origin || Safeguard::LoggedOrigins.is_on());
        let substitute = cluster.suspensions().0.get(&origin).copied().flatten();
        let folded = client
            .fold_files(
                files,
                Origin {
                    region: origin,
                    substitute,
                },
                &is_in_use,
            )
            .await;
        self.note_use();

        self.status.send_modify(|status| status.rewritten_bytes += folded.bytes);
        if let Some(error) = folded.error {
            self.postpone(cluster, home, &folded.failed, &connect::client_failure(error));
        }
    }

    /// Compacts the due files in one page of the marked ones, and reports those that are done to their group.
    async fn compact_marked(&mut self, group: &LedGroup) {
        let from = self.positions.remove(&group.id).unwrap_or(InodeId(0));
        let Some(page) = group.read(|store| compaction::candidates(store, from)) else {
            return;
        };
        self.positions.extend(page.next.map(|next| (group.id, next)));
        let mut files = Vec::new();
        for file in page.files.iter().filter(|file| is_due(file, now())) {
            if self.compact(group.id, file).await {
                files.push((file.ino, file.candidate.wear));
            }
        }
        if let Some((client, ..)) = self.client.as_ref().filter(|_| !files.is_empty())
            && let Err(error) = client.update(FsOp::Compacted { home: group.id, files }).await
        {
            tracing::debug!(%error, "the compacted files stay marked, and will be looked at again");
        }
    }

    /// Continues the pass over all files. Its position is saved, but not flushed: a repetition only costs reads.
    async fn compact_old(&mut self, group: &LedGroup) {
        let path = self.data.join(format!("compact-{}", group.id.0));
        let saved = || fs::read(&path).ok().and_then(|text| serde_json::from_slice(&text).ok());
        let before = *self
            .old_positions
            .entry(group.id)
            .or_insert_with(|| saved().unwrap_or(Some(InodeId(0))));
        let mut position = before;
        for _ in 0..OLD_PAGES {
            let Some(page) = position.and_then(|from| group.read(|store| compaction::fragmented(store, from))) else {
                break;
            };
            for file in &page.files {
                self.compact(group.id, file).await;
            }
            position = page.next;
        }
        self.old_positions.insert(group.id, position);
        if position != before
            && let Err(error) = serde_json::to_vec(&position)
                .map_err(Into::into)
                .and_then(|text| fs::write(&path, text))
        {
            tracing::warn!(%error, path = %path.display(), "cannot save the compactor's position; check the disk");
        }
    }

    /// True if the file needs nothing more.
    async fn compact(&mut self, home: GroupId, file: &Listed) -> bool {
        if self.postponed.contains_key(&file.ino) {
            return false;
        }
        let cluster = self.cluster.borrow().clone();
        let compacted = self
            .try_compact(
                &cluster,
                NodeRef {
                    ino: file.ino,
                    kind: FileKind::File,
                    home,
                },
            )
            .await;
        self.note_use();
        compacted.unwrap_or_else(|failure| {
            self.postpone(&cluster, home, &[file.ino], &failure);
            false
        })
    }

    fn postpone(&mut self, cluster: &Cluster, home: GroupId, files: &[InodeId], failure: &Failure) {
        tracing::warn!(
            group = cluster.group_name(home),
            inode = files.first().map(|ino| ino.0),
            files = files.len(),
            problem = failure.message(),
            "cannot compact a file; it stays as it is. Check `globalfs status` and `globalfs fsck`"
        );
        self.status
            .send_modify(|status| status.problem = Some(failure.message().to_owned()));

        let until = Instant::now() + RETRY_PAUSE;
        self.postponed.extend(files.iter().map(|ino| (*ino, until)));
    }

    /// The compactor's client, which is connected on demand.
    fn connected(&mut self, cluster: &Cluster) -> Result<Client> {
        let (client, store, _) = match &mut self.client {
            Some(connected) => connected,
            none => {
                let (client, store) = connect(cluster, &self.client_options)?;
                none.insert((client, store, Instant::now()))
            }
        };
        connect::learn_regions(cluster, store);
        Ok(client.clone())
    }

    fn note_use(&mut self) {
        if let Some((_, _, used)) = &mut self.client {
            *used = Instant::now();
        }
    }

    async fn try_compact(&mut self, cluster: &Cluster, node: NodeRef) -> Result<bool> {
        let client = self.connected(cluster)?;
        let (is_in_use, pace) = (&|region| is_in_use(cluster, region), &|bytes| self.pace.reserve(bytes));
        match client
            .compact(
                node,
                &Compaction {
                    scope: Scope::All,
                    is_dry_run: false,
                    is_in_use,
                    pace,
                },
            )
            .await
        {
            Ok(compacted) => {
                self.status
                    .send_modify(|status| status.rewritten_bytes += compacted.bytes);
                Ok(!compacted.is_busy)
            }
            Err(Error::Posix(Errno::ESTALE)) => Ok(true),
            Err(error) => Err(connect::client_failure(error)),
        }
    }
}
