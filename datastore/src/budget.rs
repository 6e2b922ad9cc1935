//! Bounds the memory of transfers, without letting long ones hold up short ones.
//!
//! Transfers get their memory in the order of their arrival. On a slow line, the whole blobs of a few large files would
//! then keep a small file waiting for many seconds. So a short transfer may also use a reserve, which long ones cannot.

use std::sync::Arc;

use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

const SHORT_BYTES_MAX: u32 = 1 << 20;
const RESERVE_BYTES_MAX: usize = 2 << 20;
/// The reserve is at most the budget divided by this.
const RESERVE_SHARE: usize = 16;

/// One permit stands for one byte.
#[derive(Debug)]
pub(crate) struct Budget {
    main: Arc<Semaphore>,
    reserve: Arc<Semaphore>,
    main_bytes: usize,
    reserve_bytes: usize,
}

impl Budget {
    /// The reserve comes on top of `bytes`.
    pub(crate) fn new(bytes: usize) -> Budget {
        let reserve = (bytes / RESERVE_SHARE).min(RESERVE_BYTES_MAX);
        Budget {
            main: Arc::new(Semaphore::new(bytes)),
            reserve: Arc::new(Semaphore::new(reserve)),
            main_bytes: bytes,
            reserve_bytes: reserve,
        }
    }

    /// Waits for this many bytes.
    pub(crate) async fn acquire(&self, bytes: u32) -> Result<OwnedSemaphorePermit, AcquireError> {
        self.acquire_leaving(bytes, 0).await
    }

    /// Waits until this many bytes can be taken so that `left_bytes` stay free, or as many as there can be.
    pub(crate) async fn acquire_leaving(
        &self,
        bytes: u32,
        left_bytes: usize,
    ) -> Result<OwnedSemaphorePermit, AcquireError> {
        let left_bytes = left_bytes.min(self.main_bytes.saturating_sub(bytes as usize));
        // A request that the reserve can never meet would take permits from it, and keep them while it waits.
        let is_short = bytes <= SHORT_BYTES_MAX && bytes as usize <= self.reserve_bytes;
        tokio::select! {
            biased;
            permit = self.main.clone().acquire_many_owned(bytes + left_bytes as u32) => {
                let mut permit = permit?;
                drop(permit.split(left_bytes));
                Ok(permit)
            }
            permit = self.reserve.clone().acquire_many_owned(bytes), if is_short => permit,
        }
    }

    /// Takes this many bytes if nobody has to wait for that.
    pub(crate) fn try_acquire(&self, bytes: u32) -> Option<OwnedSemaphorePermit> {
        self.main.clone().try_acquire_many_owned(bytes).ok()
    }

    /// The bytes that a long transfer could get now.
    pub(crate) fn free_bytes(&self) -> usize {
        self.main.available_permits()
    }

    pub(crate) fn used_bytes(&self) -> usize {
        self.main_bytes + self.reserve_bytes - self.main.available_permits() - self.reserve.available_permits()
    }

    /// Leaves nothing for anybody.
    #[cfg(test)]
    pub(crate) fn spend(&self) {
        self.main.forget_permits(usize::MAX);
        self.reserve.forget_permits(usize::MAX);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn short_transfers_pass_long_ones_until_the_reserve_is_spent() {
        let budget = Budget::new(64 << 20);
        let _long = budget.acquire(62 << 20).await.unwrap();
        let mut waiting = Box::pin(budget.acquire(4 << 20));
        assert!((&mut waiting).now_or_never().is_none());

        let first = budget.acquire(SHORT_BYTES_MAX).now_or_never().unwrap();
        let _second = budget.acquire(SHORT_BYTES_MAX).now_or_never().unwrap();
        assert!(budget.acquire(1).now_or_never().is_none());
        assert_eq!(budget.used_bytes(), 66 << 20);

        drop(first);
        assert!(budget.acquire(SHORT_BYTES_MAX + 1).now_or_never().is_none());
        assert!(budget.acquire(1).now_or_never().is_some());
    }
}
