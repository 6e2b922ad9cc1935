//! The limits and timeouts of the lab's nodes: those of a node with default settings.

use multicast::Config;
pub use partition_replica::{APPLY_BATCH_MAX, BATCH_DELAY, ROUNDS_MAX, WAITING_MAX};
use partition_replica::{Limits, SPARE_NEAR_MS, Timeouts};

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
