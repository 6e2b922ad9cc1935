//! The requests in flight and the request rate of one client, or of all clients of a tenant.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::client::InFlightMax;

/// A tenant may send at once as many requests as its rate allows in this time.
const BURST: Duration = Duration::from_millis(250);

#[derive(Default)]
pub struct Budget {
    pub updates: InFlight,
    pub others: InFlight,
    /// Wakes the requests that wait for room.
    pub freed: Notify,
    /// The time by which all requests so far would have been sent at exactly the allowed rate.
    paid_at: Mutex<Option<Instant>>,
}

impl Budget {
    /// Counts requests, and returns how long their sender must wait.
    pub fn spend(&self, requests: u32, per_second: u32) -> Duration {
        let (mut paid_at, now) = (self.paid_at.lock(), Instant::now());
        let next = paid_at.map_or(now, |at| at.max(now)) + Duration::from_secs(requests.into()) / per_second.max(1);
        paid_at.insert(next).saturating_duration_since(now + BURST)
    }
}

/// A client's unanswered requests of one class.
#[derive(Default)]
pub struct InFlight {
    requests: AtomicUsize,
    bytes: AtomicUsize,
}

impl InFlight {
    /// True if another request of this size fits. A lone request always fits, whatever its size.
    pub fn has_room(&self, bytes: usize, max: InFlightMax) -> bool {
        let (requests, held) = (
            self.requests.load(Ordering::Acquire),
            self.bytes.load(Ordering::Acquire),
        );
        requests == 0 || (requests < max.requests && held + bytes <= max.bytes)
    }

    pub fn add(&self, bytes: usize) {
        self.requests.fetch_add(1, Ordering::AcqRel);
        self.bytes.fetch_add(bytes, Ordering::AcqRel);
    }

    pub fn remove(&self, bytes: usize) {
        self.requests.fetch_sub(1, Ordering::AcqRel);
        self.bytes.fetch_sub(bytes, Ordering::AcqRel);
    }
}
