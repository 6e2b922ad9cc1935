//! The file system's interface to the metadata: updates, reads, and a coherent cache.
//!
//! `Engine` implements it with requests to the nodes, and `Journaling` wraps it for `durability=fsync`.
//!
//! A session is *registered* in each group that it updates or opens files in. A group keeps an *orphan*, an inode
//! without a name, while a registered session may have it open. A *fence* marks the writes under a lock, so that none
//! is committed after the lock has expired. A *stream* is a replica's sequence of invalidations for the cache.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use client_core::cache::Cache;
use client_core::fence::Fences;
use client_core::generations::UpdatePositions;
pub use client_core::pending::Update;
use metadata::wire::access::{KeyVersion, Secret, Voucher};
use metadata::wire::op::FsOp;
use metadata::wire::operate::{Directory, Operation};
use metadata::wire::outcome::Outcome;
use metadata::wire::protocol::Reply;
use metadata::wire::read::{ReadOp, ReadResult};
use metadata::wire::subvolume::Label;
use metadata::wire::types::{Attr, InodeId, NodeRef};
use multicast::ids::{GroupId, Level, LogIndex, ReplicaId, SessionId};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::error::Result;
use crate::token::ClockToken;

/// A boxed future: remote operations are too slow for one allocation to matter.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// See [`Volume::on_expiry`] and [`Volume::on_fork`].
pub type Handler = Box<dyn Fn() + Send + Sync>;

/// Metadata of one cluster for one session.
pub trait Volume: Send + Sync + 'static {
    /// Orders and executes an update at most once. On success, the cache and the clock include it before this returns.
    fn update(&self, op: FsOp) -> BoxFuture<'_, Result<Outcome>> {
        Box::pin(async move { self.settle(&Update::new(op)).await })
    }

    /// As [`Volume::update`], but after a failure the same update can be passed again, however late, and does not
    /// execute twice. After [`Error::SessionLost`] or [`Error::Overtaken`] its outcome will never be known, and it
    /// counts as a new update.
    ///
    /// [`Error::SessionLost`]: crate::Error::SessionLost
    /// [`Error::Overtaken`]: crate::Error::Overtaken
    fn settle<'a>(&'a self, update: &'a Update) -> BoxFuture<'a, Result<Outcome>>;

    /// Asks a replica of `group` that has seen all that this client has.
    fn read(&self, group: GroupId, op: ReadOp) -> BoxFuture<'_, Result<ReadResult>>;

    /// Asks the primary of `group`, which answers from a state that has all that was acknowledged there before.
    fn read_newest(&self, group: GroupId, op: ReadOp) -> BoxFuture<'_, Result<ReadResult>>;

    /// The `.snapshots` directory of a directory, if history is on.
    fn snapshots_of(&self, dir: NodeRef) -> BoxFuture<'_, Result<Option<Attr>>>;

    /// A key of the encrypted subvolume with the number `label`; without a version, the one for new blobs. A *voucher*
    /// proves that a tenant may read a blob of another subvolume.
    fn key(
        &self,
        label: Label,
        version: Option<KeyVersion>,
        voucher: Option<Voucher>,
    ) -> BoxFuture<'_, Result<(KeyVersion, Secret)>>;

    /// All that this client has seen.
    fn clock_token(&self) -> ClockToken;

    /// Makes later reads include all that a token does. `EINVAL` if it is from another cluster.
    fn await_token(&self, token: ClockToken) -> BoxFuture<'_, Result<()>>;

    /// All groups.
    fn groups(&self) -> Vec<GroupId>;

    /// The metadata cache.
    fn cache(&self) -> &Arc<Cache>;

    /// This client's session.
    fn session(&self) -> SessionId;

    /// The fences of the session's locks; `None` if the session never expires, or lost locks are ignored.
    fn fences(&self) -> Option<&Fences> {
        None
    }

    /// Sets, once, what runs after fences have expired and before the session is registered again.
    fn on_expiry(&self, _handler: Handler) {}

    /// Sets, once, what runs when a failover may have discarded updates of this session.
    fn on_fork(&self, _handler: Handler) {}

    /// The queue of orphans to release.
    fn orphans(&self) -> &Arc<OrphanBox>;

    /// The positions of the streams of the groups in which the session is registered. Starts those that are missing.
    fn holding_positions(&self) -> Vec<(GroupId, LogIndex)> {
        Vec::new()
    }

    /// Promises that, of the inodes removed up to these positions, the session needs only those in `open`. The report
    /// may be lost.
    fn report_holding(&self, _through: Vec<(GroupId, LogIndex)>, _open: Vec<InodeId>) {}

    /// Registers the session in `group`, so that files held open there are kept for it. Returns at once when that was
    /// done before.
    fn open_session(&self, group: GroupId) -> BoxFuture<'_, Result<()>>;

    /// True if the session is registered in `group`.
    fn is_session_open(&self, group: GroupId) -> bool;

    /// The group's level; it refuses updates above it. May be too low until the session is open there.
    fn level(&self, group: GroupId) -> Level;

    /// False if updates of `group` fail at once, because it has been silent for long.
    fn is_within_reach(&self, group: GroupId) -> bool;

    /// False if an update of `group` would probably have to wait for nodes to return.
    fn may_have_quorum(&self, _group: GroupId) -> bool {
        true
    }

    /// Whether a group's voters, as far as they are known, keep a quorum without any one region.
    fn outlives_any_region(&self, _group: GroupId) -> bool {
        false
    }

    /// Whether the group's primary is in this client's region, as far as known.
    fn has_local_primary(&self, _group: GroupId) -> bool {
        true
    }

    /// The longest round-trip time to a node that this client is connected to.
    fn distance(&self) -> Duration {
        Duration::ZERO
    }

    /// False if `group` can keep no orphan for this session, because the session was never registered there.
    fn may_hold(&self, group: GroupId) -> bool;

    /// The part of a mount's report that is about nodes.
    fn report(&self) -> crate::activity::MountReport;

    /// True while updates are refused because the client's region is a mirror.
    fn is_read_only(&self) -> bool;

    /// Returns when all that this client has seen would outlive the loss of `losses` regions, as far as the replicas in
    /// the regions of `policy` (those that keep copies of a file) can ensure that. Each of those regions must have a
    /// replica of `home`, the file's group.
    fn await_regions(&self, policy: Vec<String>, losses: usize, home: GroupId) -> BoxFuture<'_, Result<()>>;

    /// Returns when each region with a replica of the group has all of its log that this client has seen.
    fn await_followers(&self, _group: GroupId) -> BoxFuture<'_, Result<()>> {
        Box::pin(async { Ok(()) })
    }

    /// The log positions of the session's updates, which tell whether a failover (a *force*) has discarded one. `None`
    /// where groups are never forced.
    fn update_positions(&self) -> Option<&UpdatePositions> {
        None
    }

    /// Notes that a wait for other regions has failed for a discarded update of this inode, so that the mount's next
    /// process need not report it.
    fn note_discard_reported(&self, _ino: InodeId) {}

    /// True if a region has no replica of a group. Asks nobody if one is known there.
    fn lacks_replica(&self, region: String, group: GroupId) -> BoxFuture<'_, Result<bool>>;

    /// Sends an operator's request to a node.
    fn operate(&self, node: ReplicaId, operation: Operation) -> BoxFuture<'_, Result<Reply>>;

    /// The groups' members, as far as a node knows them.
    fn node_directory(&self, node: ReplicaId) -> BoxFuture<'_, Result<Directory>>;

    /// A node's status document.
    fn node_status(&self, node: ReplicaId) -> BoxFuture<'_, Result<Bytes>>;

    /// Ends the session everywhere it can be ended within the configured time.
    fn close(&self) -> BoxFuture<'_, ()>;
}

/// Orphans that wait to be released by this session. Those beyond [`ORPHANS_MAX`] are dropped from the queue, and stay
/// held until the session ends.
#[derive(Debug, Default)]
pub struct OrphanBox {
    news: Mutex<BTreeMap<GroupId, Vec<InodeId>>>,
    arrived: Notify,
}

/// Bound of an [`OrphanBox`], per group.
pub const ORPHANS_MAX: usize = 1 << 20;

impl OrphanBox {
    /// Queues orphans.
    pub fn put(&self, group: GroupId, inodes: &[InodeId]) {
        if inodes.is_empty() {
            return;
        }
        let mut news = self.news.lock();
        let waiting = news.entry(group).or_default();
        if waiting.len() + inodes.len() > ORPHANS_MAX {
            tracing::warn!(
                target: "fs_client::volume",
                %group, dropped = inodes.len(), "too many orphans; remount to free their space"
            );
            return;
        }
        waiting.extend_from_slice(inodes);
        drop(news);
        self.arrived.notify_one();
    }

    /// Takes all orphans.
    pub fn take_now(&self) -> BTreeMap<GroupId, Vec<InodeId>> {
        std::mem::take(&mut *self.news.lock())
    }

    /// Waits for orphans and takes all of them.
    pub async fn take(&self) -> BTreeMap<GroupId, Vec<InodeId>> {
        loop {
            let news = self.take_now();
            if !news.is_empty() {
                return news;
            }
            self.arrived.notified().await;
        }
    }
}
