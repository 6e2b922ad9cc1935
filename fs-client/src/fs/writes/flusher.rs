//! The background task that flushes old data, so that other clients see the writes to a file that stays open. It also
//! frees the buffers that transfers no longer need.

use std::sync::Arc;
use std::time::Duration;

use datastore::Buffer;

use crate::fs::Fs;

/// Starts the task. It ends with the file system.
pub(super) fn spawn(fs: &Arc<Fs>) {
    let weak = Arc::downgrade(fs);
    let after = fs.timeouts.flush_after;
    tokio::spawn(async move {
        // With four checks per period, a flush normally starts at most a quarter of `flush_after` late.
        let mut ticks = tokio::time::interval((after / 4).max(Duration::from_millis(50)));
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let Some(fs) = weak.upgrade() else { return };
            Buffer::tend_pool(fs.limits.dirty_bytes_max);
            for file in fs.table.files() {
                if fs.writes().is_due(&file, after) {
                    let fs = fs.clone();
                    tokio::spawn(async move { fs.writes().flush_in_background(&file).await });
                }
            }
        }
    });
}
