//! How long the follower pauses between its listings of a source.
//!
//! A listing costs money for each request, and keeps the node and the groups busy for as long as it lasts. So the
//! interval that a user asks for is only a lower bound, which grows with the listing.

use std::time::Duration;

/// On average, a followed import sends at most one listing request in this time.
const PAUSE_PER_LISTING: Duration = Duration::from_secs(1);
/// After a failure, a longer interval is cut to this. It doubles with each further failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// The shortest pause between two checks, and the one before the first.
pub(super) const CHECK_PAUSE_MIN: Duration = Duration::from_secs(600);
/// The pause after a check is at least this many times its duration, which grows with the listings.
const CHECK_PAUSE_FACTOR: u32 = 100;
/// How often the refresh of one slice is tried. After that, it is left to the next pass.
const REFRESH_ATTEMPTS_MAX: u32 = 6;

/// The pause after a pass that has taken `duration`, and has sent this many listing requests.
pub(super) fn after_pass(interval: Duration, duration: Duration, listings: u64) -> Duration {
    let for_listings = PAUSE_PER_LISTING.saturating_mul(u32::try_from(listings).unwrap_or(u32::MAX));
    interval.saturating_sub(duration).max(duration).max(for_listings)
}

/// The pause after a failed pass, which was the last of `failures` in a row. `listings` are those of the last complete
/// pass.
pub(super) fn after_failure(interval: Duration, duration: Duration, listings: u64, failures: u32) -> Duration {
    let retry_interval = RETRY_INTERVAL.saturating_mul(2u32.saturating_pow(failures.saturating_sub(1)));
    after_pass(interval.min(retry_interval), duration, listings)
}

/// The pause after a check that has taken `duration`.
pub(super) fn after_check(duration: Duration) -> Duration {
    duration.saturating_mul(CHECK_PAUSE_FACTOR).max(CHECK_PAUSE_MIN)
}

/// The pause after the last of `failures` refreshes of one slice; `None` if it is not tried again.
pub(super) fn after_failed_refresh(failures: u32) -> Option<Duration> {
    if failures >= REFRESH_ATTEMPTS_MAX {
        return None;
    }
    Some(Duration::from_secs(4u64.pow(failures.saturating_sub(1))))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    #[test]
    fn small_source_is_listed_once_in_each_interval() {
        assert_eq!(after_pass(seconds(60), seconds(2), 1), seconds(58));
    }

    #[test]
    fn slow_pass_leaves_half_of_the_time_free() {
        assert_eq!(after_pass(seconds(60), seconds(45), 1), seconds(45));
        assert_eq!(after_pass(seconds(60), seconds(600), 1), seconds(600));
    }

    #[test]
    fn large_listing_gets_a_second_for_each_request() {
        assert_eq!(after_pass(seconds(60), seconds(100), 10_000), seconds(10_000));
        assert_eq!(after_pass(Duration::ZERO, Duration::ZERO, 1), seconds(1));
    }

    #[test]
    fn failed_pass_is_repeated_early_and_then_ever_later_up_to_the_interval() {
        let day = seconds(86_400);
        assert_eq!(after_failure(day, Duration::ZERO, 0, 1), seconds(60));
        assert_eq!(after_failure(day, Duration::ZERO, 0, 3), seconds(240));
        assert_eq!(after_failure(day, Duration::ZERO, 0, u32::MAX), day);
        assert_eq!(after_failure(day, Duration::ZERO, 5000, 1), seconds(5000));
        assert_eq!(after_failure(seconds(5), Duration::ZERO, 0, 9), seconds(5));
    }

    #[test]
    fn checks_take_at_most_a_hundredth_of_the_time() {
        assert_eq!(after_check(seconds(1)), CHECK_PAUSE_MIN);
        assert_eq!(after_check(seconds(1000)), seconds(100_000));
    }

    #[test]
    fn extreme_figures_do_not_overflow() {
        assert_eq!(after_pass(Duration::MAX, Duration::MAX, u64::MAX), Duration::MAX);
        assert_eq!(after_check(Duration::MAX), Duration::MAX);
    }
}
