//! Lets a benchmark clean up and report after Ctrl-C.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cluster::error::Result;

/// Sets the flag on Ctrl-C and SIGTERM, for as long as the returned runtime exists.
pub(crate) fn watch(interrupted: Arc<AtomicBool>) -> Result<tokio::runtime::Runtime> {
    let runtime = cluster::process::runtime()?;
    let inside = runtime.enter();
    let mut signals = cluster::process::signals()?;
    runtime.spawn(async move {
        while signals.recv().await.is_some() {
            interrupted.store(true, Ordering::Relaxed);
        }
    });
    drop(inside);
    Ok(runtime)
}
