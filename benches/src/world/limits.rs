//! The limits and timeouts of the nodes in the *lab*, the benchmark that simulates clusters in virtual time. They equal
//! those of a real node with default settings.

use multicast::Config;
pub use partition_replica::{APPLY_BATCH_MAX, BATCH_DELAY, ROUNDS_MAX, WAITING_MAX};
use partition_replica::{Limits, SPARE_NEAR_MS, Timeouts};

/// Applies a node's default settings to the configuration of a replicated log. `has_one_region` says that all of the
/// group's voters are in one region.
pub fn apply_node_defaults(config: &mut Config, has_one_region: bool) {
    let (limits, timeouts) = (Limits::default(), Timeouts::default());
    config.timing.heartbeat_ms = timeouts.heartbeat.as_millis() as u64;
    config.timing.election_timeout_ms = timeouts.election.as_millis() as u64;
    config.timing.resend_ms = timeouts.resend.as_millis() as u64;
    config.timing.silence_ms = timeouts.group_silence.as_millis() as u64;
    // A *spare* voter is one beyond the quorum. In such a group it may lag longer, because the region's clients read
    // from the primary.
    if has_one_region {
        config.timing.spare_ms = SPARE_NEAR_MS;
    }
    config.limits.log_bytes_max = limits.group_log_bytes_max;
    config.limits.log_entries_max = limits.group_log_entries_max;
    config.limits.log_tail_bytes = limits.log_cache_bytes;
}
