//! The store of a process that has no credentials for buckets: a tenant's client. It sends its gets and puts to a
//! *relay*, which passes them to the cache nodes of its region. They access the buckets on its behalf.
//!
//! Fetched bytes are verified against the blob's checksum. A request is repeated while the relay reports `Unavailable`,
//! until the deadline. A blob's *origin* is the region whose bucket it was written to.

use std::sync::Arc;

use async_trait::async_trait;
use backoff::Backoff;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep_until};

use crate::progress::{Progress, timeout_at};
use crate::read::ahead::ReadAhead;
use crate::store::StoreInner;
use crate::{BlobRef, BlobStore, Cache, Direct, Error, ErrorClass, Region, Result, StoreLimits};

/// Takes the place of all buckets. The bytes that it returns are verified like a bucket's.
#[async_trait]
pub trait Relay: Send + Sync + 'static {
    /// The whole blob.
    async fn fetch(&self, blob: &BlobRef) -> Result<Bytes, RelayError>;

    /// Returns when the bucket of the blob's origin has it.
    async fn put(&self, blob: &BlobRef, data: Bytes) -> Result<(), RelayError>;

    /// See [`BlobStore::put_copy`].
    async fn put_copy(&self, blob: &BlobRef, data: Option<Bytes>, target: Region) -> Result<(), RelayError>;

    /// A region's name, and the region in which its bucket stands.
    fn describe(&self, region: Region) -> Option<(String, Region)>;
}

/// Why a relayed request failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RelayError {
    /// Another attempt may succeed.
    Unavailable(String),
    /// No further attempt will succeed.
    Failed(String),
    /// See [`Error::Full`].
    Full {
        /// A quota was reached.
        by_quota: bool,
    },
}

impl From<Error> for RelayError {
    fn from(error: Error) -> RelayError {
        match error {
            Error::Full { by_quota, .. } => RelayError::Full { by_quota },
            error if error.class() == ErrorClass::Retry => RelayError::Unavailable(error.to_string()),
            error => RelayError::Failed(error.to_string()),
        }
    }
}

pub(crate) struct Relayed {
    pub(crate) relay: Arc<dyn Relay>,
    ahead: ReadAhead,
}

impl BlobStore {
    /// A store that can only get and put. Blobs that it abandons are left to the *sweep*, the cluster's periodic search
    /// for unreferenced objects.
    pub fn relayed(
        local: Region,
        relay: Arc<dyn Relay>,
        cache: Option<Cache>,
        limits: StoreLimits,
    ) -> Result<BlobStore> {
        let store = BlobStore::with_outage(
            (local, Some(Error::NoBucket { region: local })),
            [],
            cache,
            Arc::new(Direct),
            limits,
        )?;
        store.shared.relayed.get_or_init(|| Relayed {
            relay,
            ahead: ReadAhead::new(),
        });
        Ok(store)
    }
}

impl StoreInner {
    pub(crate) fn relay(&self) -> Option<&dyn Relay> {
        self.relayed.get().map(|relayed| &*relayed.relay)
    }

    /// Calls `work` with the read-ahead window for this origin; `None` if the origin's bucket is unknown. A relayed
    /// store has one window for all origins.
    pub(crate) fn with_ahead<T>(&self, origin: Region, work: impl FnOnce(&ReadAhead) -> T) -> Option<T> {
        match self.relayed.get() {
            Some(relayed) => Some(work(&relayed.ahead)),
            None => self.backends.get(origin).map(|backend| work(&backend.ahead)),
        }
    }

    pub(crate) async fn fetch_relayed(&self, relay: &dyn Relay, blob: &BlobRef) -> Result<Bytes> {
        let data = self.repeat_relayed(blob, || relay.fetch(blob)).await?;
        let wrong = || Error::Relay {
            id: blob.id,
            reason: "a cache node returned wrong bytes".into(),
            class: ErrorClass::Corrupt,
        };
        if blob.matches(&data) { Ok(data) } else { Err(wrong()) }
    }

    /// Repeats a request with backoff while it fails with `Unavailable`, until the deadline.
    pub(crate) async fn repeat_relayed<T, F>(&self, blob: &BlobRef, attempt: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T, RelayError>>,
    {
        let (id, deadline) = (blob.id, Instant::now() + self.limits.deadline);
        let mut backoff = Backoff::new(self.limits.pause_first, self.limits.pause_max);
        let mut reason = "no answer before the deadline".to_owned();
        // The time in which bytes move extends the deadline, so that a slow transfer does not time out.
        let progress = Progress::default();
        while let Ok(result) = timeout_at(deadline + progress.time(), progress.record(attempt())).await {
            reason = match result {
                Ok(done) => return Ok(done),
                Err(RelayError::Unavailable(reason)) => reason,
                Err(RelayError::Failed(reason)) => {
                    return Err(Error::Relay {
                        id,
                        reason,
                        class: ErrorClass::Caller,
                    });
                }
                Err(RelayError::Full { by_quota }) => {
                    return Err(Error::Full {
                        url: format!("of {}", id.origin),
                        by_quota,
                        reason: "ask the cluster's operator".into(),
                    });
                }
            };
            let next = Instant::now() + backoff.next_pause(rand::random());
            if next >= deadline + progress.time() {
                break;
            }
            sleep_until(next).await;
        }
        Err(Error::Relay {
            id,
            reason,
            class: ErrorClass::Retry,
        })
    }
}
