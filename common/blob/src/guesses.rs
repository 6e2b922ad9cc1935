//! The one rule for fetching blobs that nobody has asked for yet.
//!
//! A program that reads in no order waits for one request after the other, while the line is idle. A *scope* is what it
//! may go on to read: a blob, an open file or a listed directory. A wait takes about as long as 16 further requests that
//! run beside it. So all of a scope is fetched as soon as its waits have *paid* for that, which at most doubles the time
//! that a program loses by waiting.

/// The blobs that one wait pays for.
const BLOBS_PER_WAIT: u64 = 16;
/// Fewer waits pay for nothing: they may be a header, a footer and one column.
const WAITS_MIN: u64 = 4;

/// The number of blobs that may be fetched of a scope in which this many reads have had to start a request.
#[must_use]
pub fn blobs_paid_by(waits: u64) -> u64 {
    if waits < WAITS_MIN {
        0
    } else {
        waits.saturating_mul(BLOBS_PER_WAIT)
    }
}
