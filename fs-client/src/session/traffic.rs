//! Reports a client's throughput to a node, for the console and the metrics. A report that is lost is not repeated.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use client_core::session::Expect;
use metadata::wire::protocol::{DIALECT_OF_TRAFFIC, Request};

use super::Engine;

const INTERVAL: Duration = Duration::from_secs(2);

/// The bytes of files that are yet to be reported.
#[derive(Debug, Default)]
pub struct Traffic {
    read: AtomicU64,
    written: AtomicU64,
}

impl Traffic {
    pub fn note_read(&self, bytes: usize) {
        self.read.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub fn note_written(&self, bytes: usize) {
        self.written.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

impl Engine {
    pub(crate) fn spawn_traffic_reporter(self: &Arc<Self>, traffic: Arc<Traffic>) {
        let (engine, mut reported) = (Arc::downgrade(self), None::<Instant>);
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(INTERVAL).await;
                let Some(engine) = engine.upgrade() else { return };
                let config = &engine.config;
                let [read_bytes, written_bytes] =
                    [&traffic.read, &traffic.written].map(|count| count.swap(0, Ordering::Relaxed));
                // Nothing else tells the nodes that a mount of a mirror exists.
                let is_due = config.is_mirror && reported.is_none_or(|at| at.elapsed() >= config.timeouts.keep_alive);
                if read_bytes == 0 && written_bytes == 0 && !is_due {
                    continue;
                }
                let usable = engine.links.all().into_iter().filter(|link| link.dialect() >= Some(DIALECT_OF_TRAFFIC));
                if let Some(link) = usable.min_by_key(|link| (!link.may_be_up(), link.node.region != config.region)) {
                    let (session, label) = (engine.core().id(), config.label.clone());
                    link.post(Request::Traffic { session, label, read_bytes, written_bytes }, Expect::Other);
                    reported = Some(Instant::now());
                }
            }
        });
    }
}
