//! Tries a source's credentials before an import changes anything.
//!
//! An import reads no contents, so it would succeed with keys that can list and not read, and then none of its files
//! could be opened. Keys may even be allowed a `HEAD` and denied the decryption. So the trial fetches a byte.

use std::io;

use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use cluster::text::plain;
use datastore::ListedSourceObject;
use futures::{StreamExt, TryStreamExt};

use super::Prepared;

/// The access is tried on the objects at the start of a listing, up to this many.
const TRIED_OBJECTS_MAX: usize = 100;

impl Prepared {
    /// Fails unless an object of the folder can be read with the ETag of its listing. Returns false if it has none.
    pub(super) async fn try_access(&self, folder: &str, progress: &Progress) -> Result<bool> {
        let first = self.listing.objects(folder).take(TRIED_OBJECTS_MAX).try_collect().await;
        let first: Vec<ListedSourceObject> = first.map_err(|error| self.listing_failure(error))?;

        let mut failure = None;
        for object in &first {
            let is_importable = self.place(object.clone()).problem().is_none();
            if object.size == 0 || object.is_archived || !is_importable {
                continue;
            }
            // A single failure may be an object that has just changed, or that has rights of its own.
            match self.try_object(object, folder, progress).await {
                Ok(()) => return Ok(true),
                Err(error) if error.kind == ErrorKind::Unavailable => return Err(error),
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        match failure {
            Some(failure) => Err(failure),
            None => Ok(!first.is_empty()),
        }
    }

    async fn try_object(&self, object: &ListedSourceObject, folder: &str, progress: &Progress) -> Result {
        let subject = format!("cannot read {}/{}", self.bucket.url, plain(&object.key));
        let present = self.listing.present(&object.key).await;
        let present = present.map_err(|error| source_failure(&subject, &error))?;
        let Some(present) = present.filter(|present| object.tag.as_ref().is_some_and(|tag| present.has_tag(tag)))
        else {
            let problem = format!(
                "the server lists {} with another ETag than it reads it with, so changes could not be noticed: use \
                 `globalfs copy`",
                plain(&object.key)
            );
            return Err(Failure::new(ErrorKind::Config, problem));
        };
        let beginning = self.listing.beginning(object, 1).await;
        beginning.map_err(|error| source_failure(&subject, &error))?;

        // Google's objects have versions even in a bucket that keeps no old ones.
        let keeps_versions =
            self.bucket.url.starts_with("s3://") && present.version.is_some_and(|version| version != "null");
        if keeps_versions && self.listing.versions(folder).next().await.is_none() {
            progress.warn(
                "the bucket keeps versions, but these credentials cannot list them, so a file breaks when its object is \
                 overwritten: allow s3:ListBucketVersions and s3:GetObjectVersion",
            );
        }
        Ok(())
    }
}

/// The failure of a request to the source.
pub(super) fn source_failure(subject: &str, error: &io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::ResourceBusy => Failure::new(ErrorKind::Unavailable, format!("{subject}: {error}")),
        io::ErrorKind::PermissionDenied => {
            let advice = "the credentials must be allowed to list, read and decrypt, and a bucket in which the requester \
                          pays cannot be imported";
            Failure::new(ErrorKind::Config, format!("{subject}: {error}; {advice}"))
        }
        _ => Failure::new(ErrorKind::Config, format!("{subject}: {error}")),
    }
}
