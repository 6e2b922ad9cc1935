//! The fence of the current request. It is chosen when the request arrives, because the file's locks may be lost, and
//! taken anew, while the request waits.

pub use client_core::fence::Fence;

tokio::task_local! {
    static FENCE: Option<Fence>;
}

/// Runs `work`, whose writes and updates fail with `EIO` once the fence has expired.
pub fn fenced<T>(fence: Option<Fence>, work: impl Future<Output = T>) -> impl Future<Output = T> {
    FENCE.scope(fence, work)
}

/// As [`fenced`], for work that does not wait.
pub fn fenced_now<T>(fence: Option<Fence>, work: impl FnOnce() -> T) -> T {
    FENCE.sync_scope(fence, work)
}

pub(crate) fn current() -> Option<Fence> {
    FENCE.try_with(Clone::clone).ok().flatten()
}
