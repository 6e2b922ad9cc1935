//! Decides which of several concurrent commands begins a new history.
//!
//! Not every store can replace an object conditionally, but each can create one only if it is absent. So a command
//! first *claims* a number, by creating the object `FOLDER/NUMBER`, which only one of them can create. Claims are never
//! deleted, so the repetition of an interrupted command takes the next number.
//!
//! A restore then takes a bucket over by replacing its *stamp*, the object that names the bucket's owner. The highest
//! claim wins: a restore that was only slow must not replace the stamp of a later one.

use std::collections::BTreeMap;

use bytes::Bytes;
use object_store::path::Path;
use object_store::{ObjectStoreExt, PutMode, UpdateVersion};

use super::Bucket;
use super::failure::{Failure, FailureKind};
use super::stamp::{STAMP, Stamp};
use crate::write::fence;
use crate::{Owner, Result};

/// The claims of failovers, recoveries, restores and changes of bucket, which all count in one series.
const FOLDER: &str = "globalfs-epochs";

impl Bucket {
    async fn claimed_numbers(&self) -> Result<Vec<u64>> {
        let claims = self.list_named(FOLDER).await?;
        Ok(claims
            .iter()
            .filter_map(|(name, _)| name.rsplit('/').next()?.parse().ok())
            .collect())
    }

    /// The highest number that was claimed; zero if none was.
    pub async fn last_claim(&self) -> Result<u64> {
        Ok(self.claimed_numbers().await?.into_iter().max().unwrap_or(0))
    }

    /// The claimants of the numbers above `number`.
    pub async fn claims_after(&self, number: u64) -> Result<BTreeMap<u64, Bytes>> {
        let mut claims = BTreeMap::new();
        for claimed in self.claimed_numbers().await? {
            if claimed > number {
                let claimant = self.get_named(&format!("{FOLDER}/{claimed}")).await?;
                claims.insert(claimed, claimant.unwrap_or_default());
            }
        }
        Ok(claims)
    }

    /// Claims `number` for `claimant`. Returns false if another claimant has that number.
    pub async fn claim(&self, number: u64, claimant: &str) -> Result<bool> {
        let name = format!("{FOLDER}/{number}");
        let content = Bytes::from(claimant.to_owned());
        let create = async || match self.put_new(&Path::from(name.as_str()), content.clone()).await {
            // The object may be from an own attempt whose reply was lost. Its content, read below, decides.
            Err(failure) if failure.kind == FailureKind::Exists => Ok(()),
            result => result,
        };

        self.check_step("write to it", create).await?;
        Ok(self.get_named(&name).await? == Some(content))
    }

    /// Gives the bucket to `successor`, the cluster of restore `number`, and writes `epoch`, which keeps the previous
    /// cluster from deleting. Returns false, and leaves the stamp, if a later command has claimed the bucket.
    pub async fn hand_over(&self, successor: &Owner, epoch: u64, number: u64) -> Result<bool> {
        let path = Path::from(STAMP);
        let seen = self
            .check_step("read from it", async || Ok(self.store.head(&path).await?))
            .await
            .ok();
        let stamp = Stamp::succeeding(self.stamp().await?.as_deref(), successor);
        let encoded = || {
            stamp
                .encode()
                .map(Bytes::from)
                .map_err(|error| Failure::corrupt(error.to_string()))
        };
        if self.last_claim().await? > number {
            return Ok(false);
        }

        // The write is conditional on the stamp seen above, so it fails if a restore that has claimed the bucket since
        // the check has stamped it too.
        let mode = seen.map_or(PutMode::Create, |seen| {
            PutMode::Update(UpdateVersion {
                e_tag: seen.e_tag,
                version: seen.version,
            })
        });
        let write_if_unchanged = async || {
            fence::write_epoch(self, epoch).await?;
            Ok(self
                .store
                .put_opts(&path, encoded()?.into(), mode.clone().into())
                .await
                .is_ok())
        };
        if self.check_step("write to it", write_if_unchanged).await? {
            return Ok(true);
        }
        if self.last_claim().await? > number {
            return Ok(false);
        }

        // No later claim exists, so either an earlier restore has changed the stamp, or the store has no conditional
        // writes. In both cases the stamp is overwritten.
        self.check_step("write to it", async || self.put_over(&path, encoded()?).await)
            .await?;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BucketConfig;

    #[tokio::test]
    async fn only_the_first_claimant_gets_a_number() -> Result<()> {
        let folder = tempfile::tempdir().expect("a temporary directory");
        let bucket = Bucket::configure(&BucketConfig::new(format!("file://{}", folder.path().display())))?;
        assert_eq!(bucket.last_claim().await?, 0);

        assert!(bucket.claim(9, "first").await?);
        assert!(bucket.claim(9, "first").await?);
        assert!(!bucket.claim(9, "second").await?);
        assert!(bucket.claim(10, "second").await?);
        assert_eq!(bucket.last_claim().await?, 10);
        Ok(())
    }

    #[tokio::test]
    async fn slow_restore_leaves_the_stamp_of_a_later_one() -> Result<()> {
        let folder = tempfile::tempdir().expect("a temporary directory");
        let open = || Bucket::configure(&BucketConfig::new(format!("file://{}", folder.path().display())));
        let owner = |authority: &str| Owner {
            cluster: "test".into(),
            authority: authority.into(),
            region: crate::Region(0),
            region_name: "us".into(),
            shared_with: Vec::new(),
            perhaps_shared_with: Vec::new(),
        };
        assert!(open()?.hand_over(&owner("lost"), 1, 0).await?);
        assert!(open()?.claim(1, "slow").await?);
        assert!(open()?.claim(2, "later").await?);

        assert!(open()?.hand_over(&owner("later"), 2, 2).await?);
        assert!(!open()?.hand_over(&owner("slow"), 2, 1).await?);
        assert!(open()?.stamp_id(&owner("later")).await?.is_some());
        Ok(())
    }
}
