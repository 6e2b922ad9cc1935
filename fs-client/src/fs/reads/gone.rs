//! What a reader does about an imported object that has changed or is gone.
//!
//! An imported file consists of *slices*: blobs that stand for ranges of an object in a *source*, an outside bucket. A
//! read that finds their bytes nowhere reports that to the file's group, and so to the operator. If the source is
//! followed, a node replaces the file at once. The read then fails only after that, so that the next `open` succeeds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use client_core::content::{FileMap, Source};
use metadata::wire::imports::{ITEMS_MAX, ImportChange};
use metadata::wire::op::FsOp;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{Attr, BlobId, BlobRef, NodeRef};
use multicast::ids::GroupId;
use multicast::levels::IMPORT_RECORDS_LEVEL;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::Reads;
use crate::errno::Errno;
use crate::error::Result;

/// How long a failed read waits for its report, and for the replacement of its file.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a group's list of unreadable slices is used.
const LIST_LASTS: Duration = Duration::from_secs(1);
/// A slice is reported at most this often. The kernel repeats a failed read, and so do programs.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// A group's unreadable slices, and when it was asked for them.
type DatedList = (Instant, Arc<BTreeSet<BlobId>>);

/// What this client has heard and told of unreadable slices.
#[derive(Default)]
pub(super) struct UnreadableSlices {
    lists: Mutex<BTreeMap<GroupId, DatedList>>,
    reported: Mutex<BTreeMap<BlobId, Instant>>,
}

impl UnreadableSlices {
    /// True if the slice is to be reported now, which is then taken as done.
    fn begin_report(&self, slice: BlobId) -> bool {
        let mut reported = self.reported.lock();
        reported.retain(|_, when| when.elapsed() < REPORT_INTERVAL);
        let is_due = !reported.contains_key(&slice);
        if is_due {
            reported.insert(slice, Instant::now());
        }
        is_due
    }
}

impl Reads<'_> {
    /// The first slices of a group's files that were reported. Groups below level 9 know of none.
    pub async fn unreadable_slices(self, group: GroupId) -> Result<Vec<BlobRef>> {
        if self.fs.volume.level(group) < IMPORT_RECORDS_LEVEL {
            return Ok(Vec::new());
        }
        match self.fs.volume.read(group, ReadOp::Unreadable).await? {
            Ok(ReadAnswer::Unreadable(slices)) => Ok(slices),
            _ => Err(Errno::EIO.into()),
        }
    }

    /// Reports the slices of a failed read whose objects are gone, and waits for the file's replacement if one is due.
    pub(super) async fn report_gone(self, map: &FileMap, from: u64, to: u64) {
        let Some(blobs) = &self.fs.blobs else { return };
        let mut slices = Vec::new();
        for piece in map.pieces(from, to.min(map.attr.size)) {
            if let Source::Blob(range) = piece.source
                && self.state.missed.is_object_gone(range.blob.id)
                && self.state.unreadable.begin_report(range.blob.id)
            {
                slices.push(range.blob);
            }
        }
        slices.truncate(ITEMS_MAX);
        // A past state has no group, and a mirror may send no updates.
        if slices.is_empty() || crate::is_past(map.attr.ino) || self.fs.is_mirror() {
            return;
        }

        let is_replaced = !map.attr.is_detached() && slices.iter().any(|slice| blobs.store.is_followed(slice));
        let report = FsOp::Import {
            home: map.attr.home,
            change: ImportChange::Gone(slices),
        };
        let refresh = async {
            let is_reported = matches!(self.fs.volume.update(report).await, Ok(Ok(_)));
            while is_reported && is_replaced && self.has_name(map.attr.node()).await {
                sleep(POLL_INTERVAL).await;
            }
        };
        // The read fails either way.
        let _ = timeout(REFRESH_TIMEOUT, refresh).await;
    }

    async fn has_name(self, file: NodeRef) -> bool {
        self.fs.attrs().attr(file).await.is_ok_and(|attr| attr.nlink > 0)
    }

    /// Whether a detached file has lost imported bytes. What its users have written must then be read past the kernel's
    /// cache, because a page that also has some of the lost bytes could never be filled.
    pub async fn has_lost_bytes(self, file: &Attr) -> bool {
        // Tenants are told nothing of sources.
        if !file.is_detached() || self.fs.tenancy.is_some() || crate::is_past(file.ino) {
            return false;
        }
        let unreadable = self.recent_unreadable(file.home).await;
        if unreadable.is_empty() || unreadable.len() == ITEMS_MAX {
            return !unreadable.is_empty();
        }
        let blobs = self.blobs_of(file.node()).await.unwrap_or_default();
        blobs.iter().any(|blob| unreadable.contains(&blob.id))
    }

    async fn recent_unreadable(self, group: GroupId) -> Arc<BTreeSet<BlobId>> {
        if let Some((asked_at, list)) = self.state.unreadable.lists.lock().get(&group)
            && asked_at.elapsed() < LIST_LASTS
        {
            return list.clone();
        }
        let slices = self.unreadable_slices(group).await.unwrap_or_default();
        let list = Arc::new(BTreeSet::from_iter(slices.iter().map(|slice| slice.id)));
        self.state
            .unreadable
            .lists
            .lock()
            .insert(group, (Instant::now(), list.clone()));
        list
    }
}
