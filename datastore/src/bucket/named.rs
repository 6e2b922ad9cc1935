//! Objects beside the blobs that have names of their own: those of the backup. Also the queries about a bucket's
//! identity, epoch and clock.
//!
//! A bucket's *stamp* is a small object that names its *owner*, one region of one cluster. Named objects are written
//! and deleted only after `confirm` has found the right stamp, so that a wrong URL cannot damage another owner's
//! bucket. `check_step` runs a request with retries and a timeout for each attempt; its text names the step in the
//! error.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use object_store::ObjectStoreExt;
use object_store::path::Path;
use tokio::time::timeout;

use super::failure::{Failure, FailureKind};
use super::stamp::Stamp;
use super::{Bucket, CHECK_STEP_TIMEOUT};
use crate::write::fence;
use crate::{BlobStore, Owner, Result};

/// No named object is longer.
const NAMED_BYTES_MAX: u64 = 64 << 20;

impl BlobStore {
    /// Whether any bucket has an object below a folder. Fails if none is found and some bucket has not answered.
    pub async fn has_named(&self, folder: &str) -> Result<bool> {
        let backends = self.shared.backends.all();
        let ask = backends
            .iter()
            .map(|one| self.shared.ask_once(one, "list", 0, one.bucket.has_below(folder)));
        let answers = join_all(ask).await;
        if answers.iter().any(|found| matches!(found, Ok(true))) {
            return Ok(true);
        }
        answers.into_iter().find(Result::is_err).unwrap_or(Ok(false))
    }
}

impl Bucket {
    /// Writes an object durably, over any other of its name. The bucket must have its owner's stamp.
    pub async fn put_named(&self, name: &str, content: Bytes) -> Result<()> {
        let (path, len) = (Path::from(name), content.len() as u64);
        let put = async || {
            self.confirm().await?;
            self.put_over(&path, content.clone()).await?;
            self.verify_put(&path, len).await
        };
        self.check_step("write to it", put).await
    }

    /// Reads an object; `None` if there is none. One that is too long comes back empty.
    pub async fn get_named(&self, name: &str) -> Result<Option<Bytes>> {
        self.check_step("read from it", async || self.read_up_to(name, NAMED_BYTES_MAX).await)
            .await
    }

    /// The names and lengths of all objects below a folder, in no particular order.
    pub async fn list_named(&self, folder: &str) -> Result<Vec<(String, u64)>> {
        let list = async || {
            let (mut listing, mut all) = (self.store.list(Some(&Path::from(folder))), Vec::new());
            // A long listing may take long, as long as it advances.
            loop {
                let next = timeout(CHECK_STEP_TIMEOUT, listing.next()).await;
                match next.map_err(|_| Failure::slow(CHECK_STEP_TIMEOUT))?.transpose()? {
                    Some(object) => all.push((object.location.to_string(), object.size)),
                    None => return Ok(all),
                }
            }
        };
        self.retry("list it", list).await
    }

    /// Whether there is any object below a folder.
    pub async fn has_named(&self, folder: &str) -> Result<bool> {
        self.check_step("list it", || self.has_below(folder)).await
    }

    async fn has_below(&self, folder: &str) -> Result<bool, Failure> {
        Ok(self
            .store
            .list(Some(&Path::from(folder)))
            .next()
            .await
            .transpose()?
            .is_some())
    }

    /// Deletes objects. The bucket must have its owner's stamp.
    pub async fn delete_named(&self, names: &[String]) -> Result<()> {
        for some in names.chunks(self.deletions_at_once()) {
            let delete = async || {
                self.confirm().await?;
                self.delete_all(some.iter().map(|name| Path::from(name.as_str())).collect())
                    .await
            };
            self.check_step("delete from it", delete).await?;
        }
        Ok(())
    }

    /// The id in the bucket's stamp, if it has one. Fails if that is another owner's.
    pub async fn stamp_id(&self, owner: &Owner) -> Result<Option<String>> {
        let Some(stamp) = self.stamp().await? else {
            return Ok(None);
        };
        match owner.objection(&stamp) {
            Some(reason) => Err(self.unusable("use it for this region", Failure::new(FailureKind::Foreign, reason))),
            None => Ok(Stamp::id_of(&stamp)),
        }
    }

    /// Whether there is an object of this name that is not empty.
    pub async fn has_object(&self, name: &str) -> Result<bool> {
        let look = async || match self.store.head(&Path::from(name)).await {
            Ok(object) => Ok(object.size > 0),
            Err(error) => super::ignore_missing(error).map(|()| false),
        };
        self.check_step("read from it", look).await
    }

    /// Whether `other` sees what is written here, as a mere copy does not. Writes and deletes a small object.
    pub async fn is_visible_through(&self, other: &Bucket) -> Result<bool> {
        let name = format!("{}/{:032x}", super::PROBE_FOLDER, rand::random::<u128>());
        let path = Path::from(name.as_str());
        self.check_step("write to it", async || {
            self.put_over(&path, Bytes::from_static(b"probe")).await
        })
        .await?;

        let is_visible = other.has_object(&name).await;
        let _harmless = self.delete_one(&path).await;
        is_visible
    }

    /// A lower bound on the difference between this machine's clock and the server's. Writes and deletes a small
    /// object.
    pub async fn clock_error(&self) -> Result<Duration> {
        let path = Path::from(format!("{}/{:032x}", super::PROBE_FOLDER, rand::random::<u128>()));
        let measure = async || {
            let before = SystemTime::now();
            self.put_over(&path, Bytes::from_static(b"clock")).await?;
            let after = SystemTime::now();

            let stored = SystemTime::from(self.store.head(&path).await?.last_modified);
            self.delete_one(&path).await?;
            Ok(before
                .duration_since(stored)
                .or(stored.duration_since(after))
                .unwrap_or_default())
        };
        self.check_step("write to it", measure).await
    }

    /// The highest epoch that a command has written or claimed. Fails if the bucket's stamp names another region than
    /// that of `successor`, in whichever cluster.
    pub async fn epoch_for(&self, successor: &Owner) -> Result<u64> {
        if let Some(reason) = self
            .stamp()
            .await?
            .and_then(|stamp| successor.objection_to_region(&stamp))
        {
            return Err(self.unusable("use it for this region", Failure::new(FailureKind::Foreign, reason)));
        }
        let written = self
            .check_step("read from it", async || fence::read_epoch(self).await)
            .await?;
        Ok(written.max(self.last_claim().await?))
    }

    /// Whether a restore has taken the bucket from this owner's cluster. The bucket of an unrelated cluster does not
    /// count.
    pub async fn was_handed_over(&self, former: &Owner) -> Result<bool> {
        Ok(self.stamp().await?.is_some_and(|stamp| Stamp::succeeds(&stamp, former)))
    }
}
