//! Under a policy with `sync`, a blob is in [enough buckets](client_core::copies::blob_need) before an update names it.
//! Otherwise the loss of the writer's region could leave a range with neither its old nor its new bytes.
//!
//! The far puts begin together with the local one, as a *head start*. They hold no room in the uploader, so that a
//! region which is down delays no other file. The flush then makes up for whatever is missing, from the cache or the
//! local bucket. Far copies that no update ever names are left to the sweep.
//!
//! A *data policy* names the regions that keep copies of a file's blobs. Its `sync` is the number of regions, besides
//! the writer's, that a writer waits for.

use std::collections::BTreeMap;
use std::sync::Once;
use std::time::Instant;

use bytes::Bytes;
use client_core::copies::{Buckets, Need, blob_need};
use datastore::{BlobRef, BlobStore, ErrorClass, Region};
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use metadata::wire::copies::{InodePolicy, TASKS_MAX};
use metadata::wire::op::Change;
use metadata::wire::types::NodeRef;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use super::Writes;
use super::copies::COPIES_AT_ONCE;
use crate::enough::enough;
use crate::errno::Errno;
use crate::error::{Error, Result};
use crate::fs::FsResult;
use crate::fs::file::OpenFile;

/// The regions that have a blob besides its origin, each with the time of the put if this mount has made it.
pub(super) type Holders = BTreeMap<u16, Option<Instant>>;

/// The copies of an open file's uncommitted blobs.
#[derive(Debug, Default)]
pub(super) struct EarlyCopies {
    /// The tasks that began to copy blobs when those were submitted. Each returns the regions that it has reached.
    head_starts: BTreeMap<BlobRef, JoinHandle<(Holders, Result<()>)>>,
    /// The regions that are known to have each blob.
    holders: BTreeMap<BlobRef, Holders>,
}

impl EarlyCopies {
    pub(super) fn holders(&self, blob: &BlobRef) -> Holders {
        self.holders.get(blob).cloned().unwrap_or_default()
    }

    /// Forgets all blobs but those of these changes.
    pub(super) fn retain(&mut self, changes: &[Change]) {
        let named = named_blobs(changes);
        self.head_starts.retain(|blob, _| named.contains_key(blob));
        self.holders.retain(|blob, _| named.contains_key(blob));
    }
}

/// The blobs of these changes, each with true if it was written for them, and false if it is shared with an existing
/// extent.
fn named_blobs(changes: &[Change]) -> BTreeMap<BlobRef, bool> {
    let named = |change: &Change| match change {
        Change::Blob { source, fresh, .. } => Some((source.blob.clone(), *fresh)),
        _ => None,
    };
    changes.iter().filter_map(named).collect()
}

/// Runs `decide` with the store's knowledge of the local region, and of which regions share a bucket.
pub(super) fn with_buckets<T>(store: &BlobStore, decide: impl FnOnce(Buckets<'_>) -> T) -> T {
    let are_same = |one, other| store.share_bucket(Region(one), Region(other));
    decide(Buckets {
        local: store.local().0,
        are_same: &are_same,
    })
}

/// The copies that a blob still needs. A blob that `is_new` has been offered to the local bucket already.
pub(super) fn need(
    store: &BlobStore,
    policy: &InodePolicy,
    blob: &BlobRef,
    holders: &Holders,
    is_new: bool,
) -> Need<u16> {
    // A *slice* is a blob that was imported from an object in another bucket. No writer has put it anywhere, not even
    // into its origin's bucket.
    let was_written = blob.slice().is_none();
    let holders: Vec<u16> = holders
        .keys()
        .copied()
        .chain(was_written.then_some(blob.id.origin))
        .collect();
    with_buckets(store, |buckets| {
        blob_need(policy, buckets, &holders, is_new && was_written)
    })
}

impl<'a> Writes<'a> {
    /// The inode whose policy applies to a file's new blobs: the file, or its directory while the file is not created
    /// yet.
    pub(super) fn policy_holder(self, file: &OpenFile) -> NodeRef {
        file.draft()
            .map_or_else(|| self.fs.node(file.ino), |draft| draft.parent())
    }

    /// An inode's policy in effect, if that has `sync`. Needs no request for an inode that is known to have none.
    pub async fn sync_policy(self, node: NodeRef) -> FsResult<Option<InodePolicy>> {
        if self.may_wait_for_copies(node.ino) == Some(false) {
            return Ok(None);
        }
        match self.inode_policy(node).await {
            Ok(policy) if policy.sync == 0 => Ok(None),
            Ok(policy) => self.in_effect(policy, node.home).await.map(Some),
            // The group will refuse the update.
            Err(Errno::ESTALE | Errno::ENOENT) => Ok(None),
            Err(errno) => Err(errno),
        }
    }

    /// Gives the copies of a blob that was just submitted their head start, if there is memory for it.
    pub(super) fn start_copies(self, file: &OpenFile, blob: &BlobRef, data: Bytes) {
        let node = self.policy_holder(file);
        if self.may_wait_for_copies(node.ino) == Some(false) {
            return;
        }
        let Ok(room) = self.state.head_starts.clone().try_acquire_many_owned(blob.len_bytes) else {
            return;
        };
        let fs = self.fs.clone();
        let copied_blob = blob.clone();
        let task = tokio::spawn(async move {
            let (_room, writes, mut holders) = (room, fs.writes(), Holders::new());
            let copied = match writes.sync_policy(node).await {
                Ok(Some(policy)) => {
                    writes
                        .spread(&policy, (copied_blob, true), Some(data), &mut holders)
                        .await
                }
                other => other.map(drop).map_err(Error::from),
            };
            (holders, copied)
        });
        file.unsynced.lock().early.head_starts.insert(blob.clone(), task);
    }

    /// Returns when an update of the file may name the blobs of these changes.
    pub(super) fn copy_before_commit(self, file: &'a OpenFile, changes: &[Change]) -> BoxFuture<'a, Result<()>> {
        let named = named_blobs(changes);
        Box::pin(async move {
            let node = self.policy_holder(file);
            let policy = if named.is_empty() {
                None
            } else {
                self.sync_policy(node).await?
            };
            let Some(policy) = &policy else { return Ok(()) };

            // A shared blob may have copies already, which its group knows.
            let shared: Vec<BlobRef> = named
                .iter()
                .filter(|(_, is_new)| !**is_new)
                .map(|(blob, _)| blob.clone())
                .collect();
            for part in shared.chunks(TASKS_MAX) {
                let places = self
                    .places(node.home, part.iter().map(|blob| blob.id).collect())
                    .await?;
                for (blob, places) in part.iter().zip(places) {
                    let stored = places
                        .unwrap_or_default()
                        .stored
                        .into_iter()
                        .map(|region| (region, None));
                    file.unsynced
                        .lock()
                        .early
                        .holders
                        .insert(blob.clone(), stored.collect());
                }
            }

            let copy = |blob: (BlobRef, bool)| self.finish_copies(file, policy, blob);
            stream::iter(named)
                .map(copy)
                .buffer_unordered(COPIES_AT_ONCE)
                .try_collect()
                .await
        })
    }

    /// Awaits a blob's head start, if it has one, and then makes the copies that are still missing. The flag in `blob`
    /// is true for a new blob.
    async fn finish_copies(self, file: &OpenFile, policy: &InodePolicy, blob: (BlobRef, bool)) -> Result<()> {
        let (head_start, mut holders) = {
            let early = &mut file.unsynced.lock().early;
            (early.head_starts.remove(&blob.0), early.holders(&blob.0))
        };
        let mut copied = Ok(());
        if let Some(task) = head_start {
            // A head start that failed earlier says nothing about the buckets now, so the puts are repeated. One that
            // fails during this wait has used up the deadline.
            let is_old = task.is_finished();
            if let Ok((reached, result)) = task.await {
                holders.extend(reached);
                copied = if is_old { Ok(()) } else { result };
            }
        }
        if copied.is_ok() {
            copied = self.spread(policy, blob.clone(), None, &mut holders).await;
        }
        file.unsynced.lock().early.holders.insert(blob.0, holders);
        copied
    }

    /// Puts a blob into as many buckets as it still needs, and adds their regions to `holders`, also after a failure.
    pub(super) fn spread<'b>(
        self,
        policy: &'b InodePolicy,
        (blob, is_new): (BlobRef, bool),
        data: Option<Bytes>,
        holders: &'b mut Holders,
    ) -> BoxFuture<'b, Result<()>>
    where
        'a: 'b,
    {
        Box::pin(async move {
            let blobs = self.fs.blobs.as_ref().ok_or(Errno::EIO)?;
            let need = need(&blobs.store, policy, &blob, holders, is_new);
            let object = &blob;
            let (data, holders) = (
                &data.or_else(|| blobs.uploader.pending(object.id)),
                &Mutex::new(holders),
            );
            let put = |target: u16| async move {
                blobs.store.put_copy(object, data.clone(), Region(target)).await?;
                holders.lock().insert(target, Some(Instant::now()));
                Ok(true)
            };
            // `enough` tries all candidate regions at once, and cancels the rest when enough have returned `Ok(true)`.
            match enough(need, put).await {
                // The cache node that relays the puts cannot make them. `close` and `fsync` then wait for the
                // replicators.
                Err(Error::Data(
                    error @ datastore::Error::Relay {
                        class: ErrorClass::Caller,
                        ..
                    },
                )) => {
                    static WARNING: Once = Once::new();
                    WARNING.call_once(|| {
                        tracing::warn!(
                            %error,
                            "files with --sync are copied only after their commit, so the loss of this region can damage \
                             one that is being overwritten; have the operator let the cache nodes write to all buckets"
                        );
                    });
                    Ok(())
                }
                copied => copied,
            }
        })
    }
}

#[cfg(test)]
mod tests;
