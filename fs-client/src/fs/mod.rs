//! POSIX operations over inodes, on any [`Volume`]. Knows nothing of FUSE.

pub mod file;

mod accessed;
mod acls;
mod attrs;
mod blobs;
mod causes;
mod changed_files;
mod copies;
mod dirs;
mod drafts;
mod durability;
mod early_close;
mod facts;
mod flush;
mod flusher;
mod held_attrs;
mod kernel_view;
mod listing;
mod lock_owners;
mod lock_releases;
mod locks;
mod nameless;
mod names;
mod newest;
mod orphans;
mod prefetch;
mod ranges;
mod read;
mod removals;
mod report;
mod single_flight;
mod unmounting;
mod warmup;
mod write;
mod write_state;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicI32, AtomicUsize};
use std::sync::{Arc, Weak};
use std::time::Duration;

use datastore::BlobStore;
use metadata::op::FsOp;
use metadata::outcome::{Done, OpError};
use metadata::read::{ReadAnswer, ReadOp};
use metadata::types::{Attr, FileKind, InodeId, NodeRef};
use multicast::ids::GroupId;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::config::{ClientConfig, Consistency, Creation, Durability, Limits, Timeouts};
use crate::errno::Errno;
use crate::error::{Error, Result};
use crate::journaling::Journaling;
use crate::table::Table;
use crate::volume::Volume;
use blobs::Blobs;
use changed_files::ChangedFiles;
use facts::Facts;
use orphans::UnlinkedInodes;

pub use causes::{Thread, asked_by, known_asker};
pub use dirs::Directory;
pub use locks::LockRequest;
pub use names::{CreateOutcome, NewEntry};
pub use unmounting::{Cause, UNMOUNT_WINDOW, Uncommitted};
pub use write::WriteOutcome;
pub use write_state::Write;

/// Result of an operation, for an application.
pub type FsResult<T> = std::result::Result<T, Errno>;

/// How often an inode that keeps moving is followed.
const MOVES_MAX: u32 = 16;
/// While a read is pending, the cache is checked again at intervals that grow from the first bound to the second.
const LOOK_PAUSE_MIN: Duration = Duration::from_millis(1);
const LOOK_PAUSE_MAX: Duration = Duration::from_millis(20);

/// One client's file system.
pub struct Fs {
    pub(crate) volume: Arc<dyn Volume>,
    /// With [`Durability::Fsync`]: the same as `volume`.
    journaling: Option<Arc<Journaling>>,
    pub(crate) table: Table,
    pub(crate) limits: Limits,
    /// As configured, except that `deadline` is that of applications' operations, which may be unlimited.
    timeouts: Timeouts,
    /// The configured deadline, for work that must end even if applications wait without limit.
    deadline: Duration,
    /// How fresh answers must be.
    pub(crate) consistency: Consistency,
    blobs: Option<Blobs>,
    /// Bytes in memory, over all files.
    dirty_bytes: AtomicUsize,
    /// The errno of the latest upload; zero if it succeeded.
    bucket_errno: AtomicI32,
    locks: lock_owners::LockOwners,
    lock_releases: Arc<lock_releases::LockReleases>,
    attr_flights: single_flight::SingleFlight,
    unlinked: Arc<Mutex<UnlinkedInodes>>,
    removals: removals::Removals,
    /// Groups where the session's registration has timed out and continues in the background.
    unregistered: Arc<Mutex<BTreeSet<GroupId>>>,
    /// Open files that others have changed: perhaps they have moved.
    changed_files: Arc<ChangedFiles>,
    drafts: Arc<drafts::Drafts>,
    walks: newest::Walks,
    prefetcher: prefetch::Prefetcher,
    keeps_access_times: bool,
    /// See [`ClientConfig::is_mirror`].
    pub(crate) is_mirror: bool,
    accessed: Arc<accessed::AccessTimes>,
    /// For tasks that outlive their caller.
    this: Weak<Fs>,
    /// The last known inodes and bytes of each group.
    usage: Mutex<BTreeMap<GroupId, (u64, u64)>>,
    /// Dropping this ends the background tasks.
    _alive: watch::Sender<()>,
}

/// The answer to a read, by its source.
enum Answer<T> {
    /// The cache became able to answer first.
    Cache(T),
    /// A replica answered.
    Replica(ReadAnswer),
}

impl std::fmt::Debug for Fs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Fs").field("session", &self.volume.session()).finish_non_exhaustive()
    }
}

impl Fs {
    /// A file system over a volume. Must be called inside a tokio runtime.
    pub fn start(volume: Arc<dyn Volume>, config: &ClientConfig, store: Option<BlobStore>) -> Arc<Fs> {
        let blobs = store.map(|store| Blobs::new(store, config));
        let (alive, ended) = watch::channel(());
        let unlinked = Arc::new(Mutex::new(UnlinkedInodes::default()));
        let journaling = (config.durability == Durability::Fsync).then(|| {
            let (unlinked, uploader) = (unlinked.clone(), blobs.as_ref().map(|blobs| blobs.uploader.clone()));
            Journaling::start(volume.clone(), config, move |loss| {
                // A file whose removal is lost can be opened again.
                *unlinked.lock() = UnlinkedInodes::default();
                uploader.iter().for_each(|uploader| blobs::abandon(uploader, &loss.unused_blobs));
            })
        });
        // A journal answers every create at once, so drafts would add nothing.
        let creation = if journaling.is_some() { Creation::Immediate } else { config.creation };
        let fs = Arc::new_cyclic(|this| Fs {
            volume: journaling.clone().map_or(volume, |journaling| journaling),
            journaling,
            table: Table::default(),
            limits: config.limits.clone(),
            timeouts: Timeouts { deadline: config.patience(), ..config.timeouts.clone() },
            deadline: config.timeouts.deadline,
            consistency: config.consistency,
            blobs,
            dirty_bytes: AtomicUsize::new(0),
            bucket_errno: AtomicI32::new(0),
            locks: lock_owners::LockOwners::default(),
            lock_releases: Arc::default(),
            attr_flights: single_flight::SingleFlight::default(),
            unlinked,
            removals: removals::Removals::default(),
            unregistered: Arc::default(),
            changed_files: Arc::default(),
            drafts: Arc::new(drafts::Drafts::new(creation)),
            walks: newest::Walks::default(),
            prefetcher: prefetch::Prefetcher::new(&config.limits, config.prefetch),
            keeps_access_times: config.access_times,
            is_mirror: config.is_mirror,
            accessed: Arc::default(),
            this: this.clone(),
            usage: Mutex::default(),
            _alive: alive,
        });
        orphans::spawn_releaser(&fs, ended.clone());
        flusher::spawn(&fs);
        drafts::spawn_keeper(&fs, ended.clone());
        accessed::spawn_reporter(&fs, ended.clone());
        changed_files::spawn_refresher(&fs, ended);
        fs
    }

    /// The reference for requests about an inode that the kernel knows.
    pub fn node(&self, ino: InodeId) -> NodeRef {
        self.table.node(ino)
    }

    /// The committed attributes if they are cached, or those of a draft.
    pub fn cached_attr(&self, ino: InodeId) -> Option<Arc<Attr>> {
        self.volume.cache().attr(self.table.home(ino), ino).or_else(|| self.drafted_inode(ino))
    }

    /// The committed attributes, or those of a draft.
    pub async fn attr(&self, node: NodeRef) -> FsResult<Arc<Attr>> {
        let cached = self.volume.cache().attr(node.home, node.ino);
        if let Some(attr) = cached.or_else(|| self.drafted_inode(node.ino)) {
            return Ok(attr);
        }
        if self.is_linearizable() {
            // A shared request may have been answered before this call began.
            return self.ask_attr(node).await;
        }
        self.attr_flights.get_attr(self, node).await
    }

    /// True if every read needs a request of its own.
    pub(crate) fn is_linearizable(&self) -> bool {
        self.consistency == Consistency::Linearizable
    }

    /// The configured deadline, which is always finite.
    pub(crate) fn deadline(&self) -> Duration {
        self.deadline
    }

    /// Prefetches attributes that the kernel will ask for, as it does for a directory after each change in it.
    fn expect_attr(self: &Arc<Self>, node: NodeRef) {
        if !self.is_linearizable() && self.volume.cache().attr(node.home, node.ino).is_none() {
            let fs = self.clone();
            tokio::spawn(async move {
                let _ = fs.attr_flights.get_attr(&fs, node).await;
            });
        }
    }

    async fn ask_attr(&self, node: NodeRef) -> FsResult<Arc<Attr>> {
        let known = || self.volume.cache().attr(node.home, node.ino);
        match self.ask_unless(node, ReadOp::GetAttr { ino: node.ino }, known).await? {
            Answer::Cache(attr) => Ok(attr),
            Answer::Replica(ReadAnswer::Attr(attr)) => Ok(Arc::from(attr)),
            Answer::Replica(_) => Err(Errno::EIO),
        }
    }

    /// Asks a replica, which may be far away, and polls the cache meanwhile. A stream lags behind the clock only
    /// briefly, and also brings the effects of this client's updates in groups that did not answer them.
    async fn ask_unless<T>(&self, node: NodeRef, op: ReadOp, known: impl Fn() -> Option<T>) -> FsResult<Answer<T>> {
        let mut asking = std::pin::pin!(self.ask(node, op));
        let mut pause = LOOK_PAUSE_MIN;
        loop {
            if let Ok(answer) = tokio::time::timeout(pause, &mut asking).await {
                return answer.map(Answer::Replica);
            }
            if let Some(known) = known() {
                return Ok(Answer::Cache(known));
            }
            pause = (pause + LOOK_PAUSE_MIN).min(LOOK_PAUSE_MAX);
        }
    }

    /// Reads from an inode's home, following the inode if it moves.
    async fn ask(&self, node: NodeRef, op: ReadOp) -> FsResult<ReadAnswer> {
        if matches!(op, ReadOp::ReadDir { .. }) {
            self.settle_drafts_in(node.ino).await;
        }
        let mut home = node.home;
        for _ in 0..MOVES_MAX {
            match self.volume.read(home, op.clone()).await.map_err(|error| log_errno(&error))? {
                Ok(answer) => return Ok(answer),
                Err(OpError::Moved { ino, home: now }) if ino == node.ino => {
                    self.table.moved(ino, now);
                    home = now;
                }
                Err(error) => return Err(Errno::from(&error)),
            }
        }
        Err(Errno::ESTALE)
    }

    /// Executes an update. `Ok(None)` means that it was stale, and must be rebuilt from the new `facts`.
    async fn update(&self, op: FsOp, facts: &mut Facts) -> FsResult<Option<Done>> {
        self.settle_drafts_before(&op).await;
        match self.volume.update(op).await.map_err(|error| log_errno(&error))? {
            Ok(done) => Ok(Some(done)),
            Err(error) => {
                facts.learn(&self.table, error).await?;
                Ok(None)
            }
        }
    }

    /// Registers the session in a group, so that the group keeps files that are open here. Best effort. While a group
    /// is cut off, only the first open there waits.
    pub async fn ensure_session(&self, group: GroupId) {
        if self.is_mirror || self.unregistered.lock().contains(&group) {
            return;
        }
        let volume = self.volume.clone();
        let mut asked = tokio::spawn(async move { volume.open_session(group).await });
        let patience = Duration::from_secs(2).min(self.timeouts.deadline);
        match tokio::time::timeout(patience, &mut asked).await {
            Ok(Ok(Ok(()))) => return,
            Ok(_) => {}
            Err(_) if self.unregistered.lock().insert(group) => {
                let unregistered = self.unregistered.clone();
                tokio::spawn(async move {
                    // The next open finds out whether it succeeded.
                    let _ = asked.await;
                    unregistered.lock().remove(&group);
                });
            }
            Err(_) => asked.abort(),
        }
        tracing::debug!(%group, "no session yet: files opened there are not kept when others unlink them");
    }

    /// The open files that others have changed.
    pub(crate) fn changed_files(&self) -> &Arc<ChangedFiles> {
        &self.changed_files
    }

    /// A handle is closed.
    pub fn close_handle(&self, ino: InodeId) {
        let file = self.table.file(ino);
        let closed = self.table.close(ino);
        if let Some(home) = closed.orphan_of {
            self.put_orphan(home, ino);
        }
        let is_kept = |file: &Arc<file::OpenFile>| self.table.file(ino).is_some_and(|now| Arc::ptr_eq(&now, file));
        if let Some(file) = file.filter(|file| !is_kept(file)) {
            self.end_draft(&file);
            self.close_file(&file);
        }
        if let Some(other) = closed.stood_for {
            self.close_handle(other);
        }
    }

    /// Commits all files and journals, and returns the first error. Open handles still get their own reports of lost
    /// data.
    pub async fn flush_all(self: &Arc<Self>) -> FsResult<()> {
        let mut result = Ok(());
        let mut flushing = tokio::task::JoinSet::new();
        for file in self.table.files() {
            if file.needs_flush() {
                let fs = self.clone();
                flushing.spawn(async move { fs.flush_for(&file, file::ErrorRecipient::mount()).await });
            }
        }
        while let Some(flushed) = flushing.join_next().await {
            result = result.and(flushed.unwrap_or(Err(Errno::EIO)));
        }
        result.and(self.sync_journals(None).await)
    }

    /// As [`Fs::flush_all`], within the configured time.
    pub async fn flush_bounded(self: &Arc<Self>) -> Result<()> {
        match tokio::time::timeout(self.timeouts.close, self.flush_all()).await {
            Ok(result) => result.map_err(Error::Posix),
            Err(_) => Err(Error::Posix(Errno::ETIMEDOUT)),
        }
    }

    /// A directory that the kernel may not know: at home in `otherwise` unless something better is known.
    pub fn table_or(&self, ino: InodeId, otherwise: GroupId) -> NodeRef {
        let home = self.table.kind(ino).map_or(otherwise, |_| self.table.home(ino));
        NodeRef { ino, kind: FileKind::Directory, home }
    }

    /// Flushes and ends the session; ends within the configured time.
    pub async fn close(self: &Arc<Self>) -> Result<()> {
        let flushed = self.flush_bounded().await;
        let ended = async { tokio::join!(self.volume.close(), self.delete_unused_blobs()) };
        let _ = tokio::time::timeout(self.timeouts.close, ended).await;
        flushed
    }
}

/// Logs an error's details and returns the errno for the application.
pub(crate) fn log_errno(error: &Error) -> Errno {
    let errno = Errno::from(error);
    match error {
        Error::Posix(_) => {}
        // Would flood the log while a region is cut off.
        Error::Unreachable { .. } => tracing::debug!(%error, %errno, "an operation was refused: group unreachable"),
        _ => tracing::warn!(%error, %errno, "an operation failed; if this persists, check `globalfs status`"),
    }
    errno
}

#[cfg(test)]
mod tests;
