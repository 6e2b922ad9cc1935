//! The start of the current request's deadline. One request from the kernel may need several answers in turn, from
//! several groups; they share one deadline.

use std::cell::Cell;
use std::time::Instant;

tokio::task_local! {
    static SINCE: Cell<Instant>;
}

/// Runs `work` with a deadline that starts at `since`.
pub(crate) fn awaited<T>(since: Instant, work: impl Future<Output = T>) -> impl Future<Output = T> {
    SINCE.scope(Cell::new(since), work)
}

/// The start of the current deadline; now, outside a request.
pub(crate) fn since() -> Instant {
    SINCE.try_with(Cell::get).unwrap_or_else(|_| Instant::now())
}

/// Restarts the deadline after a transfer of file data, which may take as long as the link needs.
pub(crate) fn note_progress() {
    let _ = SINCE.try_with(|since| since.set(Instant::now()));
}
