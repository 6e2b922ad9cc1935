//! Carries the fence of the current request, in a task-local variable.
//!
//! A *fence* stands for the locks under which a request writes, and expires when those locks are lost with the session.
//! The fence is chosen when the request arrives, because the file's locks may be lost, and taken anew, while the
//! request waits. A fence that was chosen later would let the old request pass under the new locks.

pub use client_core::fence::Fence;

tokio::task_local! {
    static FENCE: Option<Fence>;
}

/// Runs `work`, whose writes and updates fail with `EIO` once the fence has expired.
pub fn fenced<T>(fence: Option<Fence>, work: impl Future<Output = T>) -> impl Future<Output = T> {
    FENCE.scope(fence, work)
}

/// As [`fenced`], for synchronous work.
pub fn fenced_now<T>(fence: Option<Fence>, work: impl FnOnce() -> T) -> T {
    FENCE.sync_scope(fence, work)
}

/// The fence of the current request. `None` if the request has none, or outside a request.
pub(crate) fn current() -> Option<Fence> {
    FENCE.try_with(Clone::clone).ok().flatten()
}
