//! The write state of one open file: data that were acknowledged to writers and are not yet committed in the metadata.
//!
//! No I/O, no clock: `accept.rs` and `flush.rs` drive the transitions. An update is *in doubt* if it was sent and got
//! no answer, so that it may have executed or may yet.
//!
//! ```text
//!             begin_flush              finish_flush(InDoubt)
//! Buffering ---------------> Flushing -----------------------> InDoubt or CreateInDoubt
//!     ^                         |                                  |    (stays there while the update
//!     +-------------------------+----------------------------------+     has no answer)
//!        finish_flush(Ok: committed | Retry: buffered again | Dropped: lost)
//!
//! close:  Flushing --> Closing --finish_flush--> Closed;  the other open phases --> Closed
//! ```
//!
//! A *draft* is a new file that has no inode in the metadata yet. To *publish* it is to send an update that creates the
//! file without its data. The phase stays `Buffering` meanwhile, and becomes `CreateInDoubt` if no answer comes.
//!
//! * Writers go on during a flush. Their data lie over the flush's *batch*, which readers see until the flush ends.
//! * A file holds writes at offsets or appends, never both: an append's offset is known only when it executes.
//! * Every transition that can leave an uploaded blob unused returns it, to be deleted; see [`Uploads`].
//! * The driver runs one flush at a time, finishes every flush that it begins (so in a task that is never cancelled),
//!   and resolves an update in doubt before it begins another flush.

use std::mem;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use client_core::fence::Fence;
use client_core::pending::Update;
use client_core::uploads::{Claim, Uploads};
use metadata::wire::op::{SetAttr, WriteAt};
use metadata::wire::types::{Attr, BlobId};

use super::buffer::{Data, LOOSE, Overlay, Segment, WriteBuffer};
use super::held_attrs::show_held;
use crate::errno::Errno;

/// The write state of one open file. `D` describes a draft; it is only stored here.
#[derive(Debug)]
pub struct WriteState<D> {
    phase: Phase,
    inode: Inode<D>,
    uploads: Uploads,
    /// A close(2) has failed since the latest write, so the writer knows that the data are not saved.
    has_close_failed: bool,
    /// A flush has dropped data, and [`WriteState::take_loss`] has not passed that on yet.
    loss: Option<Errno>,
    /// A full quota has dropped data, and no fsync or close has said so yet.
    is_over_quota: bool,
    counts: WriteCounts,
    /// An unprivileged writer wrote some of the buffered data: their flush must clear the set-id bits.
    kill_privileges: bool,
    /// Changes of attributes that are committed together with the data; see `held_attrs.rs`.
    held: Option<SetAttr>,
    /// Some of the uncommitted data were written under a lock, and all are dropped if it expires.
    fence: Option<Fence>,
    /// When the wait for the next background flush began: at the oldest buffered write, or at a failed flush.
    waiting_since: Option<Instant>,
    version: Version,
    /// Grows with each write that bypasses the kernel's page cache.
    direct_writes: i64,
}

#[derive(Debug)]
enum Phase {
    /// No flush holds data. The file is clean if the buffer is empty.
    Buffering(Buffer),
    /// A flush is delivering the batch. `is_sent`: an update went out, so the metadata may have the batch.
    Flushing { layers: Layers, is_sent: bool },
    /// `update` carries exactly the batch and got no answer. The other fields are as in its delivery.
    InDoubt {
        layers: Layers,
        update: Arc<Update>,
        kill_privileges: bool,
        claim: Claim,
    },
    /// `update` publishes a draft, carries no data and got no answer. Further appends wait until it is resolved.
    CreateInDoubt { buffer: Buffer, update: Arc<Update> },
    /// The last handle was closed during a flush. If the flush fails, its batch is discarded.
    Closing { batch: Batch, is_sent: bool },
    /// The last handle is closed, and no data are held.
    Closed,
}

/// Data that no flush has taken. An empty buffer accepts either kind.
#[derive(Debug)]
enum Buffer {
    Writes(WriteBuffer),
    Appends(Vec<u8>),
}

/// Data that a flush has taken; never empty.
#[derive(Debug)]
enum Batch {
    Writes(WriteBuffer),
    Appends(Bytes),
}

/// A batch and the data buffered since, which are always of the same kind.
#[derive(Debug)]
enum Layers {
    Writes { batch: WriteBuffer, newer: WriteBuffer },
    Appends { batch: Bytes, newer: Vec<u8> },
}

/// Whether the file has an inode in the metadata.
#[derive(Debug)]
enum Inode<D> {
    /// Not yet: the next flush creates it.
    Draft(D),
    /// Flushes write to an existing inode.
    Regular,
    /// The draft was refused for good: every flush fails with this error.
    Refused(Errno),
}

/// Numbers of writes, counted from the file's opening.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteCounts {
    /// All writes that were buffered.
    pub accepted: u64,
    /// The first this many writes are committed or dropped. Some later ones may be, too.
    pub settled: u64,
    /// The value of `accepted` when the latest flush began.
    flushed: u64,
}

/// Changes whenever data may move between the write state and the metadata: a flush begins, sends or finishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version(u64);

/// One write(2).
#[derive(Clone, Copy, Debug)]
pub struct Write<'a> {
    /// Offset in the file; ignored for an append.
    pub offset: u64,
    /// The data.
    pub bytes: &'a [u8],
    /// `O_APPEND`.
    pub append: bool,
    /// The writer may not keep set-id bits.
    pub kill_privileges: bool,
}

/// A flush's working copy of its batch. Segments become blob references when uploaded, and leave when committed.
#[derive(Debug)]
pub struct Delivery {
    /// The uncommitted segments, by offset. Appends are one segment at offset zero.
    pub segments: Vec<Segment>,
    /// Whether the segments go to their offsets or to the end of the file.
    pub at: WriteAt,
    /// The next update must clear the set-id bits.
    pub kill_privileges: bool,
    /// How many of the first segments the latest update carries.
    pub sent: usize,
    /// The blobs that the latest update is the first to name. They are kept from deletion, unless that update is known
    /// to have had no effect.
    claim: Claim,
}

/// How a flush failed.
#[derive(Debug)]
pub enum Failure {
    /// Transient: the undelivered data are buffered again.
    Retry(Errno),
    /// Permanent: the undelivered data are lost.
    Dropped(Errno),
    /// This update may have executed or may yet, and must be sent again. Other data are buffered again.
    InDoubt(Errno, Arc<Update>),
}

/// The uncommitted data that a read lays over the committed content.
#[derive(Debug, Default)]
pub struct ReadOverlay {
    /// Later parts win over earlier ones.
    pub parts: Vec<Overlay>,
    /// The file is at least this many bytes long.
    pub end: u64,
    /// There are appends, whose offset is not known yet.
    pub has_appends: bool,
}

impl<D> Default for WriteState<D> {
    fn default() -> Self {
        WriteState {
            phase: Phase::Buffering(Buffer::Writes(WriteBuffer::default())),
            inode: Inode::Regular,
            uploads: Uploads::default(),
            has_close_failed: false,
            loss: None,
            is_over_quota: false,
            counts: WriteCounts::default(),
            kill_privileges: false,
            held: None,
            fence: None,
            waiting_since: None,
            version: Version(0),
            direct_writes: 0,
        }
    }
}

/// Transitions.
impl<D> WriteState<D> {
    /// Buffers a write. Returns false and changes nothing if the file is closed, or must be flushed first.
    #[must_use]
    pub fn try_write(&mut self, write: Write<'_>, now: Instant) -> bool {
        self.counts = self.counts();
        let is_accepted = match &mut self.phase {
            Phase::CreateInDoubt { .. } if write.append => false,
            Phase::Buffering(buffer) | Phase::CreateInDoubt { buffer, .. } => buffer.try_write(write),
            Phase::Flushing { layers, .. } | Phase::InDoubt { layers, .. } => layers.try_write(write),
            Phase::Closing { .. } | Phase::Closed => false,
        };
        if is_accepted {
            self.counts.accepted += 1;
            self.kill_privileges |= write.kill_privileges;
            self.has_close_failed = false;
            if let Some(held) = &mut self.held {
                // This write comes after the held change, so it determines the mtime.
                held.mtime = None;
            }
            self.waiting_since.get_or_insert(now);
        }
        is_accepted
    }

    /// Takes the fence of the next write, which ties it to the lock that it is made under. Returns false if a flush
    /// must first drop the data of an expired fence.
    #[must_use]
    pub fn try_fence(&mut self, fence: Option<Fence>) -> bool {
        let earlier = self.fence();
        if earlier.as_ref().is_some_and(Fence::has_expired) {
            return false;
        }
        self.fence = earlier.or(fence);
        true
    }

    /// Adds to the changes of attributes that the next flush commits. Returns false and changes nothing unless data
    /// wait for that flush, in at most `segments_max` segments, so that one update carries all.
    #[must_use]
    pub fn try_hold(&mut self, set: &SetAttr, segments_max: usize) -> bool {
        let Phase::Buffering(Buffer::Writes(writes)) = &self.phase else {
            return false;
        };
        if writes.is_empty() || writes.count() > segments_max || !matches!(self.inode, Inode::Regular) {
            return false;
        }
        let held = self.held.take().unwrap_or_default();
        let (mode, uid, gid) = (set.mode.or(held.mode), set.uid.or(held.uid), set.gid.or(held.gid));
        let (atime, mtime) = (set.atime.or(held.atime), set.mtime.or(held.mtime));
        let kill_privileges = set.kill_privileges || held.kill_privileges;
        self.held = Some(SetAttr {
            mode,
            uid,
            gid,
            atime,
            mtime,
            size: None,
            kill_privileges,
        });
        true
    }

    /// Turns the buffered data into the batch of a flush; `None` if there are none.
    pub fn begin_flush(&mut self) -> Option<Delivery> {
        debug_assert!(
            self.in_doubt().is_none(),
            "an update in doubt is resolved before the next flush"
        );
        self.version.0 += 1;
        self.waiting_since = None;
        self.counts.flushed = self.counts.accepted;
        let kill_privileges = mem::take(&mut self.kill_privileges);
        if self.buffered_appends().is_empty() && self.buffered_writes().is_none_or(WriteBuffer::is_empty) {
            return None;
        }
        let layers = match self.take_data()?.into_buffer() {
            Buffer::Writes(mut newer) => Layers::Writes {
                batch: newer.take(),
                newer,
            },
            Buffer::Appends(bytes) => Layers::Appends {
                batch: bytes.into(),
                newer: Vec::new(),
            },
        };
        let delivery = layers.delivery(kill_privileges);
        self.phase = Phase::Flushing { layers, is_sent: false };
        Some(delivery)
    }

    /// The upload of a blob with this file's data has begun.
    pub fn note_upload(&mut self, blob: BlobId) {
        self.uploads.add(blob);
    }

    /// Takes the blobs that neither the metadata nor uncommitted data refer to.
    #[must_use]
    pub fn take_unused_blobs(&mut self) -> Vec<BlobId> {
        // Only the flush knows the blobs of its delivery.
        if self.is_flushing() {
            return Vec::new();
        }
        let needed: Vec<BlobId> = self.write_layers().flat_map(WriteBuffer::blobs).collect();
        self.uploads.take_unused(needed)
    }

    /// The flush is about to send an update with the first `delivery.sent` segments. Their blobs must not be deleted
    /// from now on.
    pub fn mark_sent(&mut self, delivery: &mut Delivery) {
        delivery.claim = self.uploads.claim(blobs_of(&delivery.segments[..delivery.sent]));
        self.version.0 += 1;
        if let Phase::Flushing { is_sent, .. } | Phase::Closing { is_sent, .. } = &mut self.phase {
            *is_sent = true;
        }
    }

    /// The delivery's latest update has had no effect, and never will. Its blobs may be deleted again once they are
    /// unused.
    pub fn mark_rejected(&mut self, delivery: &mut Delivery) {
        self.uploads.release(mem::take(&mut delivery.claim));
        if let Phase::Flushing { is_sent, .. } | Phase::Closing { is_sent, .. } = &mut self.phase {
            *is_sent = false;
        }
    }

    /// Ends a flush, a draft's publication, or an attempt to resolve an update in doubt. Returns the blobs that nothing
    /// refers to any more.
    #[must_use]
    pub fn finish_flush(&mut self, delivery: Delivery, result: Result<(), Failure>, now: Instant) -> Vec<BlobId> {
        self.version.0 += 1;
        // The writes before this flush are now committed or lost. Resolving a doubt does not count, because the update
        // in doubt may have carried only some of them.
        if self.is_flushing() && matches!(result, Ok(()) | Err(Failure::Dropped(_))) {
            self.counts.settled = self.counts.flushed;
        }

        // A closed file keeps no data, whatever the result is.
        let Some(data) = self.take_data() else {
            return self.take_unused_blobs();
        };
        // Data that stay wait for the next background flush. Otherwise the held attributes were committed or dropped
        // with the batch, if there was one.
        if matches!(result, Err(Failure::Retry(_) | Failure::InDoubt(..))) {
            self.waiting_since.get_or_insert(now);
        } else if matches!(data, FileData::Layers(_)) {
            self.held = None;
        }

        self.phase = match (result, data) {
            (Ok(()), data) => Phase::Buffering(data.into_buffer()),
            (Err(Failure::Dropped(errno)), data) => {
                self.note_loss(errno);
                Phase::Buffering(data.into_buffer())
            }
            (Err(Failure::Retry(_)), data) => Phase::Buffering(self.restore(data, delivery)),
            // The update carries data. Only its segments stay in the batch; the unsent ones are buffered again.
            (Err(Failure::InDoubt(_, update)), FileData::Layers(mut layers)) if delivery.sent > 0 => {
                let Delivery {
                    mut segments,
                    kill_privileges,
                    sent,
                    claim,
                    ..
                } = delivery;
                if let Layers::Writes { batch, newer } = &mut layers {
                    newer.restore(WriteBuffer::from_segments(segments.drain(sent..)));
                    *batch = WriteBuffer::from_segments(segments);
                }
                Phase::InDoubt {
                    layers,
                    update,
                    kill_privileges,
                    claim,
                }
            }
            // The update carries no data, so it only creates a draft's file.
            (Err(Failure::InDoubt(_, update)), data) => Phase::CreateInDoubt {
                buffer: self.restore(data, delivery),
                update,
            },
        };
        self.take_unused_blobs()
    }

    /// The last handle is closed: discards all data but the batch of a running flush. Returns the blobs that nothing
    /// refers to any more.
    #[must_use]
    pub fn close(&mut self) -> Vec<BlobId> {
        self.phase = match mem::replace(&mut self.phase, Phase::Closed) {
            Phase::Flushing { layers, is_sent } => Phase::Closing {
                batch: layers.split().0,
                is_sent,
            },
            closing @ Phase::Closing { .. } => closing,
            Phase::Buffering(_) | Phase::InDoubt { .. } | Phase::CreateInDoubt { .. } | Phase::Closed => Phase::Closed,
        };
        self.take_unused_blobs()
    }

    /// A close(2) reports that the buffered data could not be flushed.
    pub fn note_failed_close(&mut self) {
        self.has_close_failed = true;
    }

    /// A background flush has failed: the next one waits for a full period.
    pub fn postpone(&mut self, now: Instant) {
        self.waiting_since = self.is_dirty().then_some(now);
    }

    /// The file was just opened and has no inode yet.
    pub fn begin_draft(&mut self, draft: D) {
        self.inode = Inode::Draft(draft);
    }

    /// Flushes no longer create the file. Returns the draft, if it was one.
    pub fn end_draft(&mut self) -> Option<D> {
        match mem::replace(&mut self.inode, Inode::Regular) {
            Inode::Draft(draft) => Some(draft),
            other => {
                self.inode = other;
                None
            }
        }
    }

    /// The file will never have an inode.
    pub fn refuse(&mut self, errno: Errno) {
        self.inode = Inode::Refused(errno);
    }

    /// Data that were acknowledged to writers are lost.
    pub fn note_loss(&mut self, errno: Errno) {
        (self.loss, self.is_over_quota) = (Some(errno), errno == Errno::EDQUOT);
    }

    /// The error of the latest loss, once. [`crate::fs::losses`] decides who hears of it.
    pub fn take_loss(&mut self) -> Option<Errno> {
        self.loss.take()
    }

    /// An fsync or close has reported the latest loss.
    pub fn note_report(&mut self) {
        self.is_over_quota = false;
    }

    /// True if a full quota has dropped data, and no fsync or close has said so yet.
    pub fn is_over_quota(&self) -> bool {
        self.is_over_quota
    }

    /// A write has bypassed the page cache. Kernels before Linux 6.6 then keep a page that ends at the old end of the
    /// file, and drop it only if size or mtime differ. So [`WriteState::show`] adds a nanosecond for each call.
    pub fn note_direct_write(&mut self) {
        self.direct_writes += 1;
    }

    /// The buffered writes at offsets, for uploading full blobs ahead of the flush.
    pub fn buffered_writes_mut(&mut self) -> Option<&mut WriteBuffer> {
        match &mut self.phase {
            Phase::Buffering(Buffer::Writes(writes))
            | Phase::CreateInDoubt {
                buffer: Buffer::Writes(writes),
                ..
            }
            | Phase::Flushing {
                layers: Layers::Writes { newer: writes, .. },
                ..
            }
            | Phase::InDoubt {
                layers: Layers::Writes { newer: writes, .. },
                ..
            } => Some(writes),
            _ => None,
        }
    }

    /// Sets the phase to `Closed`. If the file was open, returns its data, and the caller must then set the next phase.
    fn take_data(&mut self) -> Option<FileData> {
        match mem::replace(&mut self.phase, Phase::Closed) {
            Phase::Buffering(buffer) | Phase::CreateInDoubt { buffer, .. } => Some(FileData::Buffer(buffer)),
            Phase::Flushing { layers, .. } | Phase::InDoubt { layers, .. } => Some(FileData::Layers(layers)),
            Phase::Closing { .. } | Phase::Closed => None,
        }
    }

    /// Puts undelivered data back below the newer ones.
    fn restore(&mut self, data: FileData, delivery: Delivery) -> Buffer {
        self.kill_privileges |= delivery.kill_privileges;
        match data {
            FileData::Buffer(buffer) => buffer,
            FileData::Layers(Layers::Writes { mut newer, .. }) => {
                // Not the batch: parts of it may be committed or uploaded by now.
                newer.restore(WriteBuffer::from_segments(delivery.segments));
                Buffer::Writes(newer)
            }
            // The next flush uploads both as one blob.
            FileData::Layers(Layers::Appends { batch, newer }) => Buffer::Appends([&batch[..], &newer].concat()),
        }
    }
}

/// Queries.
impl<D> WriteState<D> {
    /// True if there are uncommitted data, or an update is in doubt.
    pub fn is_dirty(&self) -> bool {
        match &self.phase {
            Phase::Buffering(buffer) => !buffer.is_empty(),
            Phase::Flushing { .. } | Phase::InDoubt { .. } | Phase::CreateInDoubt { .. } | Phase::Closing { .. } => {
                true
            }
            Phase::Closed => false,
        }
    }

    /// True if there are uncommitted data for which no close(2) has failed.
    pub fn has_unreported_data(&self) -> bool {
        self.is_dirty() && !self.has_close_failed
    }

    /// True if the file is dirty or a draft.
    pub fn is_unsaved(&self) -> bool {
        self.is_dirty() || self.draft().is_some()
    }

    /// How many writes there were, and how many of them are no longer held here.
    pub fn counts(&self) -> WriteCounts {
        if self.is_dirty() {
            self.counts
        } else {
            WriteCounts {
                settled: self.counts.accepted,
                ..self.counts
            }
        }
    }

    /// True once the last handle is closed.
    pub fn is_closed(&self) -> bool {
        matches!(self.phase, Phase::Closing { .. } | Phase::Closed)
    }

    /// True from [`WriteState::begin_flush`] until [`WriteState::finish_flush`].
    pub fn is_flushing(&self) -> bool {
        matches!(self.phase, Phase::Flushing { .. } | Phase::Closing { .. })
    }

    /// True if the file has been dirty for `after`, and no flush is running.
    pub fn is_due(&self, after: Duration, now: Instant) -> bool {
        !self.is_flushing()
            && self.is_dirty()
            && self
                .waiting_since
                .is_some_and(|since| now.duration_since(since) >= after)
    }

    /// The draft, until the file has an inode or is refused.
    pub fn draft(&self) -> Option<&D> {
        if let Inode::Draft(draft) = &self.inode {
            Some(draft)
        } else {
            None
        }
    }

    /// The error with which the draft was refused.
    pub fn refusal(&self) -> Option<Errno> {
        if let Inode::Refused(errno) = self.inode {
            Some(errno)
        } else {
            None
        }
    }

    /// The update in doubt and its data. The phase stays until [`WriteState::finish_flush`] brings the answer.
    pub fn in_doubt(&self) -> Option<(Arc<Update>, Delivery)> {
        match &self.phase {
            Phase::InDoubt {
                layers,
                update,
                kill_privileges,
                claim,
            } => {
                let delivery = layers.delivery(*kill_privileges);
                Some((
                    update.clone(),
                    Delivery {
                        sent: delivery.segments.len(),
                        claim: claim.clone(),
                        ..delivery
                    },
                ))
            }
            Phase::CreateInDoubt { update, .. } => Some((update.clone(), Delivery::empty())),
            Phase::Buffering(_) | Phase::Flushing { .. } | Phase::Closing { .. } | Phase::Closed => None,
        }
    }

    /// The changes of attributes that wait for the data.
    pub fn held(&self) -> Option<&SetAttr> {
        self.held.as_ref()
    }

    /// The fence of the uncommitted data.
    pub fn fence(&self) -> Option<Fence> {
        self.fence.clone().filter(|_| self.is_dirty())
    }

    /// The current [`Version`].
    pub fn version(&self) -> Version {
        self.version
    }

    /// Bytes that count against the mount's buffer limit; the uploader accounts for its own.
    pub fn memory_bytes(&self) -> usize {
        match &self.phase {
            // A batch is normally freed soon, but one in doubt may stay for long.
            Phase::InDoubt {
                layers: Layers::Appends { batch, newer },
                ..
            } => batch.len() + newer.capacity(),
            Phase::Buffering(Buffer::Appends(bytes))
            | Phase::CreateInDoubt {
                buffer: Buffer::Appends(bytes),
                ..
            }
            | Phase::Flushing {
                layers: Layers::Appends { newer: bytes, .. },
                ..
            } => bytes.capacity(),
            _ => self.buffered_writes().map_or(0, WriteBuffer::memory_bytes),
        }
    }

    /// Adjusts committed attributes to include the uncommitted data.
    pub fn show(&self, attr: &mut Attr) {
        if self.is_dirty() {
            attr.size = self.size(attr.size);
            attr.mtime.0 = attr.mtime.0.saturating_add(self.direct_writes);
            if let Some(held) = &self.held {
                show_held(held, attr);
            }
        }
    }

    /// The file's size with the uncommitted data, given its committed size.
    pub fn size(&self, committed: u64) -> u64 {
        (committed + self.append_bytes() as u64).max(self.writes_end())
    }

    /// True if no flush is running or in doubt, and no buffered data have become blobs.
    pub fn is_only_in_memory(&self) -> bool {
        matches!(self.phase, Phase::Buffering(_) | Phase::Closed)
            && self.buffered_writes().is_none_or(|writes| writes.blobs().is_empty())
    }

    /// The uncommitted data for a read of `from..to`.
    pub fn overlay(&self, from: u64, to: u64) -> ReadOverlay {
        let parts = self
            .write_layers()
            .flat_map(|writes| writes.overlay(from, to))
            .collect();
        ReadOverlay {
            parts,
            end: self.writes_end(),
            has_appends: self.append_bytes() > 0,
        }
    }

    /// The length of all uncommitted appends, a flush's batch included.
    pub fn append_bytes(&self) -> usize {
        self.batch_appends().len() + self.buffered_appends().len()
    }

    /// True if the metadata may already have some of the appends that are held here.
    pub fn has_sent_appends(&self) -> bool {
        let is_sent = match self.phase {
            Phase::Flushing { is_sent, .. } | Phase::Closing { is_sent, .. } => is_sent,
            Phase::InDoubt { .. } => true,
            Phase::Buffering(_) | Phase::CreateInDoubt { .. } | Phase::Closed => false,
        };
        is_sent && !self.batch_appends().is_empty()
    }

    /// All uncommitted appends, in order. `None` if the metadata may already have some of them.
    pub fn waiting_appends(&self) -> Option<Bytes> {
        (!self.has_sent_appends()).then(|| [self.batch_appends(), self.buffered_appends()].concat().into())
    }

    /// The writes at offsets that no flush has taken.
    pub fn buffered_writes(&self) -> Option<&WriteBuffer> {
        match &self.phase {
            Phase::Buffering(Buffer::Writes(writes))
            | Phase::CreateInDoubt {
                buffer: Buffer::Writes(writes),
                ..
            }
            | Phase::Flushing {
                layers: Layers::Writes { newer: writes, .. },
                ..
            }
            | Phase::InDoubt {
                layers: Layers::Writes { newer: writes, .. },
                ..
            } => Some(writes),
            _ => None,
        }
    }

    /// The appends that no flush has taken.
    pub fn buffered_appends(&self) -> &[u8] {
        match &self.phase {
            Phase::Buffering(Buffer::Appends(bytes))
            | Phase::CreateInDoubt {
                buffer: Buffer::Appends(bytes),
                ..
            }
            | Phase::Flushing {
                layers: Layers::Appends { newer: bytes, .. },
                ..
            }
            | Phase::InDoubt {
                layers: Layers::Appends { newer: bytes, .. },
                ..
            } => bytes,
            _ => &[],
        }
    }

    fn batch_appends(&self) -> &[u8] {
        match &self.phase {
            Phase::Flushing {
                layers: Layers::Appends { batch, .. },
                ..
            }
            | Phase::InDoubt {
                layers: Layers::Appends { batch, .. },
                ..
            }
            | Phase::Closing {
                batch: Batch::Appends(batch),
                ..
            } => batch,
            _ => &[],
        }
    }

    /// All uncommitted writes at offsets, the older layer first.
    fn write_layers(&self) -> impl Iterator<Item = &WriteBuffer> {
        let batch = match &self.phase {
            Phase::Flushing {
                layers: Layers::Writes { batch, .. },
                ..
            }
            | Phase::InDoubt {
                layers: Layers::Writes { batch, .. },
                ..
            }
            | Phase::Closing {
                batch: Batch::Writes(batch),
                ..
            } => Some(batch),
            _ => None,
        };
        batch.into_iter().chain(self.buffered_writes())
    }

    fn writes_end(&self) -> u64 {
        self.write_layers().map(WriteBuffer::end).max().unwrap_or(0)
    }
}

/// An open file's data on their way from one phase to the next.
enum FileData {
    Buffer(Buffer),
    Layers(Layers),
}

impl FileData {
    /// Discards the batch, if there is one.
    fn into_buffer(self) -> Buffer {
        match self {
            FileData::Buffer(buffer) => buffer,
            FileData::Layers(layers) => layers.split().1,
        }
    }
}

impl Buffer {
    fn is_empty(&self) -> bool {
        match self {
            Buffer::Writes(writes) => writes.is_empty(),
            Buffer::Appends(bytes) => bytes.is_empty(),
        }
    }

    fn try_write(&mut self, write: Write<'_>) -> bool {
        if self.is_empty() && write.append != matches!(self, Buffer::Appends(_)) {
            *self = if write.append {
                Buffer::Appends(Vec::new())
            } else {
                Buffer::Writes(WriteBuffer::default())
            };
        }
        match self {
            Buffer::Writes(writes) if !write.append => writes.write(write.offset, write.bytes),
            Buffer::Appends(bytes) if write.append => bytes.extend_from_slice(write.bytes),
            Buffer::Writes(_) | Buffer::Appends(_) => return false,
        }
        true
    }
}

impl Layers {
    fn try_write(&mut self, write: Write<'_>) -> bool {
        match self {
            Layers::Writes { newer, .. } if !write.append => newer.write(write.offset, write.bytes),
            Layers::Appends { newer, .. } if write.append => newer.extend_from_slice(write.bytes),
            Layers::Writes { .. } | Layers::Appends { .. } => return false,
        }
        true
    }

    fn split(self) -> (Batch, Buffer) {
        match self {
            Layers::Writes { batch, newer } => (Batch::Writes(batch), Buffer::Writes(newer)),
            Layers::Appends { batch, newer } => (Batch::Appends(batch), Buffer::Appends(newer)),
        }
    }

    /// A working copy of the batch, which shares its bytes.
    fn delivery(&self, kill_privileges: bool) -> Delivery {
        let (segments, at) = match self {
            Layers::Writes { batch, .. } => (batch.segments().cloned().collect(), WriteAt::Offsets),
            Layers::Appends { batch, .. } => {
                let data = Data::Frozen {
                    chunk: LOOSE,
                    start: 0,
                    bytes: batch.clone(),
                };
                (
                    vec![Segment {
                        offset: 0,
                        len: batch.len() as u64,
                        data,
                    }],
                    WriteAt::End,
                )
            }
        };
        Delivery {
            segments,
            at,
            kill_privileges,
            sent: 0,
            claim: Claim::default(),
        }
    }
}

impl Delivery {
    /// The delivery that publishes a draft without data.
    pub fn empty() -> Delivery {
        Delivery {
            segments: Vec::new(),
            at: WriteAt::Offsets,
            kill_privileges: false,
            sent: 0,
            claim: Claim::default(),
        }
    }

    /// The blobs that the segments refer to, each once.
    pub fn blobs(&self) -> Vec<BlobId> {
        let mut blobs: Vec<BlobId> = blobs_of(&self.segments).collect();
        blobs.sort_unstable();
        blobs.dedup();
        blobs
    }

    /// The blobs that no update but the latest names, now or later.
    pub fn exclusive_blobs(&self) -> Vec<BlobId> {
        self.claim.exclusive(blobs_of(&self.segments[self.sent..]))
    }
}

fn blobs_of(segments: &[Segment]) -> impl Iterator<Item = BlobId> {
    segments.iter().filter_map(|segment| match &segment.data {
        Data::Blob(range) => Some(range.blob.id),
        Data::Memory(_) | Data::Frozen { .. } => None,
    })
}

impl Failure {
    /// The error for the caller of the flush.
    pub fn errno(&self) -> Errno {
        let (Failure::Retry(errno) | Failure::Dropped(errno) | Failure::InDoubt(errno, _)) = self;
        *errno
    }
}

impl ReadOverlay {
    /// Lays appends over `from..to` as if they were executed now, at the end of the file.
    pub fn append(&mut self, end: u64, appended: &Bytes, (from, to): (u64, u64)) {
        self.end = self.end.max(end + appended.len() as u64);
        let (from, to) = (from.max(end), to.min(end + appended.len() as u64));
        if from < to {
            let bytes = appended.slice((from - end) as usize..(to - end) as usize);
            self.parts.push(Overlay::Bytes(from, bytes));
        }
    }
}

#[cfg(test)]
mod tests;
