//! The limits and timeouts of the lab's nodes: those of a node with default settings.

use std::time::Duration;

use multicast::Config;
use partition_replica::{Limits, Timeouts};

// These five are private in `partition-replica`, under the same names, and must be kept equal.

/// Entries applied in one write of the store.
pub const APPLY_BATCH_MAX: usize = 512;
/// Rounds of output and execution in one turn of a replica.
pub const ROUNDS_MAX: usize = 8;
/// The number of queued inputs that wakes a replica even if none is urgent.
pub const WAITING_MAX: usize = 64;
/// How long an update waits to be batched with others.
pub const COLLECT_PATIENCE: Duration = Duration::from_micros(400);
/// [`multicast::Timing::spare_ms`] of a group whose voters share a region.
const SPARE_NEAR_MS: u64 = 20;

/// Applies a node's default settings to an ordering core's configuration.
pub fn apply_node_defaults(config: &mut Config, has_one_region: bool) {
    let (limits, timeouts) = (Limits::default(), Timeouts::default());
    config.timing.heartbeat_ms = timeouts.heartbeat.as_millis() as u64;
    config.timing.election_timeout_ms = timeouts.election.as_millis() as u64;
    config.timing.resend_ms = timeouts.resend.as_millis() as u64;
    config.timing.silence_ms = timeouts.group_silence.as_millis() as u64;
    if has_one_region {
        config.timing.spare_ms = SPARE_NEAR_MS;
    }
    config.limits.log_bytes_max = limits.group_log_bytes_max;
    config.limits.log_entries_max = limits.group_log_entries_max;
    config.limits.log_tail_bytes = limits.log_cache_bytes;
}
