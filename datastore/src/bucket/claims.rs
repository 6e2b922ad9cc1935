//! Two restores at once would both take a bucket, because not every store can replace a stamp conditionally.
//!
//! Each restore therefore first claims its number, by an object that only one can create. Claims stay, so that the
//! repetition of an interrupted restore takes the next number.

use bytes::Bytes;
use object_store::path::Path;

use super::Bucket;
use super::failure::FailureKind;
use crate::Result;

const FOLDER: &str = "globalfs-restores";

impl Bucket {
    /// The highest number that a restore has claimed; zero if none has.
    pub async fn last_restore_claim(&self) -> Result<u64> {
        let claims = self.list_named(FOLDER).await?;
        Ok(claims.iter().filter_map(|(name, _)| name.rsplit('/').next()?.parse().ok()).max().unwrap_or(0))
    }

    /// Returns false if another `claimant` has that number.
    pub async fn claim_restore(&self, number: u64, claimant: &str) -> Result<bool> {
        let name = format!("{FOLDER}/{number}");
        let content = Bytes::from(claimant.to_owned());
        let create = async || match self.put_new(&Path::from(name.as_str()), content.clone()).await {
            // It may be from an attempt whose reply was lost.
            Err(failure) if failure.kind == FailureKind::Exists => Ok(()),
            result => result,
        };

        self.check_step("write to it", create).await?;
        Ok(self.get_named(&name).await? == Some(content))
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
        assert_eq!(bucket.last_restore_claim().await?, 0);

        assert!(bucket.claim_restore(9, "first").await?);
        assert!(bucket.claim_restore(9, "first").await?);
        assert!(!bucket.claim_restore(9, "second").await?);
        assert!(bucket.claim_restore(10, "second").await?);
        assert_eq!(bucket.last_restore_claim().await?, 10);
        Ok(())
    }
}
