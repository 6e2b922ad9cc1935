//! What the gateway counts.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use net::latency::{Meter, Reading};
use parking_lot::Mutex;

/// The counters of a running gateway.
#[derive(Default)]
pub struct Meters {
    operations: Mutex<BTreeMap<String, Operation>>,
    pub(super) connections: AtomicU64,
    pub(super) received_bytes: AtomicU64,
    pub(super) sent_bytes: AtomicU64,
}

#[derive(Default)]
struct Operation {
    latency: Meter,
    /// The number of responses, by HTTP status.
    statuses: BTreeMap<u16, u64>,
}

/// The counters at one time.
pub struct Report {
    /// The time until the response begins, by operation.
    pub latencies: BTreeMap<String, Reading>,
    /// Operations and HTTP statuses, with their counts.
    pub responses: Vec<(String, u16, u64)>,
    /// Open connections.
    pub connections: u64,
    /// Bytes in the bodies of requests.
    pub received_bytes: u64,
    /// Bytes in the bodies of responses.
    pub sent_bytes: u64,
}

impl Meters {
    pub(super) fn record(&self, operation: &str, status: u16, took: Duration) {
        let mut operations = self.operations.lock();
        let operation = operations.entry(operation.into()).or_default();
        operation.latency.record(took, 0);
        *operation.statuses.entry(status).or_default() += 1;
    }

    /// Reads all counters.
    pub fn report(&self) -> Report {
        let operations = self.operations.lock();
        let responses = operations.iter().flat_map(|(name, one)| {
            one.statuses
                .iter()
                .map(|(status, count)| (name.clone(), *status, *count))
        });
        Report {
            latencies: operations
                .iter()
                .map(|(name, operation)| (name.clone(), operation.latency.read()))
                .collect(),
            responses: responses.collect(),
            connections: self.connections.load(Ordering::Relaxed),
            received_bytes: self.received_bytes.load(Ordering::Relaxed),
            sent_bytes: self.sent_bytes.load(Ordering::Relaxed),
        }
    }
}
