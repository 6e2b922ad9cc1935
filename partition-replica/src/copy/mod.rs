//! State transfers, or *copies*, for a member that cannot catch up from the log. The primary sends all rows as of one
//! log index over a dedicated connection; the receiver stages them beside its state and switches atomically.
//!
//! The sender streams [`ToReceiver`] frames and gets one [`ToSender`] at the end. An interrupted copy is discarded, and
//! the primary's core requests another. The connection's windows bound the data in flight. Each side runs on its own
//! thread, so neither a replica's thread nor the network thread waits for the disk.

mod from_backup;
mod receive;
mod send;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use multicast::ids::{GroupId, Incarnation, LogIndex, ReplicaId};
use net::ChannelKind;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use crate::status::CopyStatus;

pub(crate) use from_backup::CatchUps;
pub use receive::{ReceivedCopy, accept};
pub use send::{OutgoingCopy, send};

/// The channel of a copy.
pub const COPY_CHANNEL: ChannelKind = ChannelKind::new(3, 1);

const VERSION: u8 = 1;
/// Time that either side may stall within a copy. A hung disk does not break the connection, and a stuck copy would
/// block the next one.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(120);
/// Time that the receiver may take to flush and verify the whole copy.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(1800);
/// A chunk is sent once it reaches this size.
const CHUNK_BYTES: usize = 512 << 10;
/// Most concurrent inspections on a node: the scans of a replica for `globalfs fsck`, which get threads as copies do.
const INSPECTIONS_MAX: usize = 4;
/// The longest frame: a full chunk plus the longest row.
const FRAME_BYTES_MAX: usize = 4 << 20;

/// Why a replica takes no copy. Nothing was changed.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum CopyRefused {
    /// The copy does not fit its log.
    #[error(transparent)]
    Unfit(#[from] multicast::InstallRefused),
    /// See [`replica::ReplicaCore::keeps_old_state`].
    #[error("the replica has updates that its group has lost: save them with `globalfs region return`")]
    KeepsOldState,
}

/// A frame from sender to receiver.
#[derive(Debug, Serialize, Deserialize)]
enum ToReceiver {
    /// The first frame.
    Begin {
        /// The group whose state is copied.
        group: GroupId,
        /// The incarnation of the receiving replica.
        incarnation: Incarnation,
        /// The copy's log position: an encoded [`multicast::TransferHeader`].
        transfer: Bytes,
        /// The group's encoded founding settings.
        founding_record: Bytes,
        /// Estimated number of rows.
        rows: u64,
    },
    /// A chunk of rows.
    Rows {
        /// CRC32C of `rows`.
        crc: u32,
        /// Per row: length of the key, length of the value (u32, little-endian), key, value.
        rows: Bytes,
    },
    /// The last frame.
    End {
        /// Exact number of rows sent.
        rows: u64,
        /// CRC32C over all chunks.
        crc: u32,
    },
}

/// The receiver's only reply.
#[derive(Debug, Serialize, Deserialize)]
enum ToSender {
    /// The copy has replaced the receiver's state.
    Installed {
        /// The applied index of the new state.
        index: LogIndex,
    },
    /// The copy was not installed.
    Refused {
        /// The reason, for operators.
        why: String,
    },
}

/// A node's running copies and inspections.
pub struct Copies {
    cancel: watch::Sender<bool>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    progress: Mutex<Vec<Arc<CopyProgress>>>,
    /// Limits concurrent inspections.
    inspections: Arc<Semaphore>,
}

/// Progress counters of one copy.
#[derive(Debug)]
pub struct CopyProgress {
    group: GroupId,
    peer: ReplicaId,
    /// True if this node is the sender.
    is_sent: bool,
    bytes: AtomicU64,
    rows: AtomicU64,
    rows_expected: AtomicU64,
}

impl Default for Copies {
    fn default() -> Copies {
        Copies {
            cancel: watch::Sender::new(false),
            threads: Mutex::default(),
            progress: Mutex::default(),
            inspections: Arc::new(Semaphore::new(INSPECTIONS_MAX)),
        }
    }
}

impl Copies {
    /// Runs one side of a copy, or an inspection, on its own thread. Fails once the node is stopping.
    pub fn spawn(&self, name: String, run: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
        let mut threads = self.threads.lock();
        if *self.cancel.borrow() {
            return Err(std::io::Error::other("the node is stopping"));
        }
        threads.retain(|thread| !thread.is_finished());
        threads.push(std::thread::Builder::new().name(name).spawn(run)?);
        Ok(())
    }

    /// A permit for one inspection; `None` at the limit.
    pub fn inspection(&self) -> Option<OwnedSemaphorePermit> {
        self.inspections.clone().try_acquire_owned().ok()
    }

    /// Registers a copy for [`Copies::status`] while the guard lives. `None` if the group already has one in that
    /// direction.
    fn begin(self: &Arc<Copies>, group: GroupId, peer: ReplicaId, is_sent: bool) -> Option<CopyGuard> {
        let mut list = self.progress.lock();
        if list
            .iter()
            .any(|known| known.group == group && known.is_sent == is_sent)
        {
            return None;
        }
        let progress = Arc::new(CopyProgress {
            group,
            peer,
            is_sent,
            bytes: AtomicU64::new(0),
            rows: AtomicU64::new(0),
            rows_expected: AtomicU64::new(0),
        });
        list.push(progress.clone());
        Some(CopyGuard {
            copies: self.clone(),
            progress,
        })
    }

    /// Cancels all copies and joins their threads.
    pub fn end(&self) {
        self.cancel.send_replace(true);
        let threads = std::mem::take(&mut *self.threads.lock());
        for thread in threads {
            let _ = thread.join();
        }
    }

    /// Completes when the node stops.
    pub async fn cancelled(&self) {
        // An error means that the cancelling side is gone.
        let _ = self.cancel.subscribe().wait_for(|&is_ending| is_ending).await;
    }

    /// The progress of a group's running copies.
    pub fn status(&self, group: u16) -> Vec<CopyStatus> {
        self.progress
            .lock()
            .iter()
            .filter(|copy| copy.group.0 == group)
            .map(|copy| copy.status())
            .collect()
    }
}

impl CopyProgress {
    fn add(&self, rows: u64, bytes: usize) {
        self.rows.fetch_add(rows, Ordering::Relaxed);
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    fn status(&self) -> CopyStatus {
        let (rows, expected) = (
            self.rows.load(Ordering::Relaxed),
            self.rows_expected.load(Ordering::Relaxed),
        );
        CopyStatus {
            peer: self.peer.0,
            is_sent: self.is_sent,
            bytes: self.bytes.load(Ordering::Relaxed),
            rows,
            // The expected number of rows is an estimate, so a running copy never shows 100.
            percent: rows.saturating_mul(100).checked_div(expected).unwrap_or(0).min(99),
        }
    }
}

/// Awaits `step` until the connection has moved nothing for `timeout`.
async fn within<T>(
    connection: &net::Connection,
    timeout: Duration,
    step: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    let late = || format!("the peer made no progress for {} s", timeout.as_secs());
    connection.unless_stalled(timeout, step).await.ok_or_else(late)?
}

/// Keeps a copy registered until dropped.
struct CopyGuard {
    copies: Arc<Copies>,
    progress: Arc<CopyProgress>,
}

impl Drop for CopyGuard {
    fn drop(&mut self) {
        self.copies
            .progress
            .lock()
            .retain(|known| !Arc::ptr_eq(known, &self.progress));
    }
}
