//! POSIX operations over inodes, on any [`Volume`]. Knows nothing of FUSE.
//!
//! [`Fs`] has five parts: [`Names`], [`Attrs`], [`Reads`], [`Writes`] and [`Locks`]. Each owns its state, and reaches
//! the others only through their methods. They share the volume, the blobs and the table of inodes.
//!
//! A `Volume` is the client's session with the cluster: it sends reads and updates of the metadata, and has their
//! cache. A *draft* is a new, open file that only this mount knows so far.

pub mod file;
pub mod losses;
pub mod table;

mod attrs;
mod blobs;
mod encryption;
mod kernel_view;
mod locks;
mod names;
mod reads;
mod report;
mod resuming;
mod rights;
mod top;
mod trees;
mod writes;

use std::collections::BTreeSet;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use client_core::cache::Cache;
use datastore::BlobStore;
use futures::future::BoxFuture;
use metadata::wire::op::FsOp;
use metadata::wire::outcome::{Done, OpError};
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{FileKind, InodeId, NodeRef};
use multicast::ids::{GroupId, SessionId};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::config::{ClientConfig, Consistency, Durability, Limits, Timeouts};
use crate::errno::Errno;
use crate::error::{Error, Result};
use crate::fencing;
use crate::fs::table::Table;
use crate::session::journaling::Journaling;
use crate::session::traffic::Traffic;
use crate::session::volume::{Update, Volume};
use crate::tenancy::Tenancy;
use crate::token::ClockToken;
use blobs::Blobs;
use names::facts::Facts;

pub use attrs::Attrs;
pub use attrs::usage::Usage;
pub use client_core::compaction::{Scope, is_abandoned, is_due};
pub use kernel_view::{Padding, Raise};
pub use locks::{LockRequest, Locks};
pub use metadata::wire::publish::PageRequest;
pub(crate) use names::UnitRule;
pub use names::{Condition, CreateOutcome, Directory, Named, Names, NewEntry, Recorded};
pub use reads::Reads;
pub use trees::{Located, Setting, Trees, Visit, Walk};
pub use writes::{
    Cause, Compacted, Compaction, Folded, ImportedFile, ImportedName, Origin, SharedRange, Thread, UNMOUNT_WINDOW,
    Uncommitted, Unpublished, Write, WriteOutcome, Writes, asked_by, known_asker,
};

/// Result of an operation, for an application.
pub type FsResult<T> = std::result::Result<T, Errno>;

/// How often an inode that keeps moving is followed.
const MOVES_MAX: u32 = 16;
/// How long closing waits for small inline writes that are being moved into blobs. They are committed already, so
/// nothing is lost if the time runs out.
const FOLD_TIMEOUT: Duration = Duration::from_secs(1);
/// While a read is pending, the cache is checked again at intervals that grow from the first bound to the second.
const LOOK_PAUSE_MIN: Duration = Duration::from_millis(1);
const LOOK_PAUSE_MAX: Duration = Duration::from_millis(20);

/// One client's file system.
pub struct Fs {
    pub(crate) volume: Arc<dyn Volume>,
    pub(crate) table: Table,
    pub(crate) limits: Limits,
    pub(crate) traffic: Arc<Traffic>,
    /// As configured, except that `deadline` is that of applications' operations, which may be unlimited.
    timeouts: Timeouts,
    /// The configured deadline, for work that must end even if applications wait without limit.
    deadline: Duration,
    /// How fresh answers must be.
    pub(crate) consistency: Consistency,
    blobs: Option<Blobs>,
    keys: encryption::Keys,
    tenancy: Option<Arc<Tenancy>>,
    /// See [`ClientSettings::as_user`](crate::ClientSettings::as_user).
    as_user: Option<(u32, u32)>,
    /// The path of the directory that is mounted, if one was set.
    top_path: OnceLock<String>,
    /// See [`ClientSettings::is_mirror`](crate::ClientSettings::is_mirror).
    is_mirror: bool,
    is_snapshot: bool,
    /// Groups where the session's registration has timed out and continues in the background.
    unregistered: Arc<Mutex<BTreeSet<GroupId>>>,
    names: names::State,
    attrs: attrs::State,
    reads: reads::State,
    writes: writes::State,
    locks: locks::State,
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
        f.debug_struct("Fs")
            .field("session", &self.volume.session())
            .finish_non_exhaustive()
    }
}

impl Fs {
    /// A file system over a volume. Must be called inside a tokio runtime.
    pub fn start(volume: Arc<dyn Volume>, config: &ClientConfig, store: Option<BlobStore>) -> Arc<Fs> {
        let dirty_bytes = Arc::default();
        let blobs = store.map(|store| Blobs::new(store, config, Arc::clone(&dirty_bytes)));
        let (alive, ended) = watch::channel(());
        let names = names::State::new(config);
        volume.on_fork(Box::new(names.on_loss()));
        let journaling = (config.settings.durability == Durability::Fsync).then(|| {
            let (on_loss, uploader) = (names.on_loss(), blobs.as_ref().map(|blobs| blobs.uploader.clone()));
            Journaling::start(volume.clone(), config, move |loss| {
                on_loss();
                if let Some(uploader) = &uploader {
                    blobs::abandon(uploader, &loss.unused_blobs);
                }
            })
        });
        let fs = Arc::new(Fs {
            volume: journaling.clone().map_or(volume, |journaling| journaling),
            table: Table::restore(config.handover),
            limits: config.limits.clone(),
            traffic: Arc::default(),
            timeouts: Timeouts {
                deadline: config.patience(),
                ..config.timeouts.clone()
            },
            deadline: config.timeouts.deadline,
            consistency: config.settings.consistency,
            blobs,
            keys: encryption::Keys::default(),
            tenancy: config.tenancy.clone(),
            as_user: config.settings.as_user,
            top_path: OnceLock::new(),
            is_mirror: config.settings.is_mirror,
            is_snapshot: config.settings.root.is_some(),
            unregistered: Arc::default(),
            names,
            attrs: attrs::State::new(config),
            reads: reads::State::new(config),
            writes: writes::State::new(config, journaling, dirty_bytes),
            locks: locks::State::default(),
            _alive: alive,
        });
        fs.reopen_inherited();
        names::spawn(&fs, ended.clone());
        writes::spawn(&fs, ended.clone());
        attrs::spawn(&fs, ended);
        fs
    }

    /// The inodes that are known or open.
    pub fn table(&self) -> &Table {
        &self.table
    }

    /// The written data that are lost.
    pub fn losses(&self) -> &losses::Losses {
        &self.table.losses
    }

    /// The number of the next handle. Each takes [`losses::HANDLE_STEP`] numbers.
    pub fn next_handle(&self) -> &Arc<AtomicU64> {
        &self.table.losses.next_handle
    }

    /// The metadata cache, whose invalidations a mount passes on to the kernel.
    pub fn cache(&self) -> &Arc<Cache> {
        self.volume.cache()
    }

    /// All groups.
    pub fn groups(&self) -> Vec<GroupId> {
        self.volume.groups()
    }

    /// This client's session.
    pub fn session(&self) -> SessionId {
        self.volume.session()
    }

    /// See [`ClientSettings::is_mirror`](crate::ClientSettings::is_mirror).
    pub fn is_mirror(&self) -> bool {
        self.is_mirror
    }

    /// See [`ClientSettings::root`](crate::ClientSettings::root).
    pub fn is_snapshot(&self) -> bool {
        self.is_snapshot
    }

    /// True while updates are refused because the client's region is a mirror.
    pub fn is_read_only(&self) -> bool {
        self.volume.is_read_only()
    }

    /// True if an open in this group needs no [`Fs::ensure_session`].
    pub fn keeps_open_files(&self, group: GroupId) -> bool {
        self.is_mirror || self.volume.is_session_open(group)
    }

    /// The reference for requests about an inode that the kernel knows.
    pub fn node(&self, ino: InodeId) -> NodeRef {
        self.table.node(ino)
    }

    /// True if every read needs a request of its own.
    pub fn is_linearizable(&self) -> bool {
        self.consistency == Consistency::Linearizable
    }

    /// Commits all written data, and returns a token for all that this client has then seen.
    pub async fn clock_token(self: &Arc<Self>) -> FsResult<ClockToken> {
        self.writes().flush_all().await?;
        Ok(self.volume.clock_token())
    }

    /// Makes later reads include all that a token does.
    pub async fn await_token(&self, token: ClockToken) -> FsResult<()> {
        self.volume.await_token(token).await.map_err(|error| log_errno(&error))
    }

    /// The configured deadline, which is always finite.
    pub(crate) fn deadline(&self) -> Duration {
        self.deadline
    }

    /// Asks a replica, which may be far away, and meanwhile polls the cache through `known`. The cache may become able
    /// to answer first: the stream of events that keeps it current lags behind this client's clock only briefly, and
    /// also brings the effects of this client's updates in groups that did not answer them.
    async fn ask_unless<T>(
        self: &Arc<Self>,
        node: NodeRef,
        op: ReadOp,
        known: impl Fn() -> Option<T>,
    ) -> FsResult<Answer<T>> {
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
    fn ask(self: &Arc<Self>, node: NodeRef, op: ReadOp) -> BoxFuture<'_, FsResult<ReadAnswer>> {
        Box::pin(async move {
            if matches!(op, ReadOp::ReadDir { .. }) {
                // The listing must include the new files that only this mount knows so far.
                self.writes().settle_drafts_in(node.ino).await;
            }
            let mut home = node.home;
            for _ in 0..MOVES_MAX {
                match self
                    .volume
                    .read(home, op.clone())
                    .await
                    .map_err(|error| log_errno(&error))?
                {
                    Ok(answer) => return Ok(answer),
                    Err(OpError::Moved { ino, home: now }) if ino == node.ino => {
                        self.table.moved(ino, now);
                        home = now;
                    }
                    Err(error) => return Err(Errno::from(&error)),
                }
            }
            Err(Errno::ESTALE)
        })
    }

    /// Executes an update. `Ok(None)` means that it was stale, and must be rebuilt from the new `facts`.
    fn update<'a>(self: &'a Arc<Self>, op: FsOp, facts: &'a mut Facts) -> BoxFuture<'a, FsResult<Option<Done>>> {
        Box::pin(async move {
            self.writes().settle_drafts_before(&op).await;
            let update = Update::fenced(op, fencing::current());
            match self.volume.settle(&update).await.map_err(|error| log_errno(&error))? {
                Ok(done) => Ok(Some(done)),
                Err(error) => {
                    facts.learn(&self.table, error).await?;
                    Ok(None)
                }
            }
        })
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
            // The registration goes on in the background, and further opens in this group do not wait for it.
            Err(_) if self.unregistered.lock().insert(group) => {
                let unregistered = self.unregistered.clone();
                tokio::spawn(async move {
                    // The next open finds out whether it succeeded.
                    let _ = asked.await;
                    unregistered.lock().remove(&group);
                });
            }
            // Another open has left its registration running already.
            Err(_) => asked.abort(),
        }
        tracing::debug!(%group, "no session in this group yet: its open files are not kept if another client unlinks them");
    }

    /// Closes one handle of an inode. After the last handle, ends the open file's reads and writes, and releases the
    /// inode if it is an orphan: removed, but kept while it was open.
    pub fn close_handle(self: &Arc<Self>, ino: InodeId) {
        let file = self.table.file(ino);
        let closed = self.table.close(ino);
        if let Some(home) = closed.orphan_of {
            self.names().put_orphan(home, ino);
        }
        let is_kept = |file: &Arc<file::OpenFile>| self.table.file(ino).is_some_and(|now| Arc::ptr_eq(&now, file));
        if let Some(file) = file.filter(|file| !is_kept(file)) {
            self.writes().end_draft(&file);
            self.writes().close_file(&file);
            self.reads().close_file(&file);
        }
        if let Some(other) = closed.stood_for {
            // The handles were redirected to this other inode.
            self.close_handle(other);
        }
    }

    /// The reference to a directory that the kernel may not know. Its home is taken from the table if the inode is
    /// there, and is `otherwise` if not.
    pub fn table_or(&self, ino: InodeId, otherwise: GroupId) -> NodeRef {
        let home = self.table.kind(ino).map_or(otherwise, |_| self.table.home(ino));
        NodeRef {
            ino,
            kind: FileKind::Directory,
            home,
        }
    }

    /// Flushes and ends the session; ends within the configured time.
    pub fn close(self: &Arc<Self>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let flushed = self.writes().flush_bounded().await;
            let _ = tokio::time::timeout(FOLD_TIMEOUT, self.writes().finish_folds()).await;
            let ended = async { tokio::join!(self.volume.close(), self.writes().finish_blob_work()) };
            let _ = tokio::time::timeout(self.timeouts.close, ended).await;
            flushed
        })
    }
}

/// Logs an error's details and returns the errno for the application.
pub(crate) fn log_errno(error: &Error) -> Errno {
    let errno = Errno::from(error);
    match error {
        // A denial is logged once, when it arrives.
        Error::Posix(_) | Error::Denied(_) => {}
        // Would flood the log while a region is cut off.
        Error::Unreachable { .. } => tracing::debug!(%error, %errno, "an operation was refused: group unreachable"),
        _ => tracing::warn!(%error, %errno, "an operation failed; if this persists, check `globalfs status`"),
    }
    errno
}

#[cfg(test)]
mod tests;
