//! Reports a client's throughput, reads and updates to a node, for the console, the metrics, the planner and
//! `place advise`. A report that is lost is not repeated.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use client_core::session::Expect;
use metadata::wire::protocol::{Reply, Request};
use metadata::wire::read::ReadOp;
use metadata::wire::writers::Writers;
use multicast::ids::{GroupId, ReplicaId};
use parking_lot::Mutex;

use super::Engine;
use super::link::Link;
use crate::error::{Error, Result};
use crate::fs::Fs;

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

/// The reads of each group that are yet to be reported.
#[derive(Debug, Default)]
pub(super) struct ReadCounts(Mutex<BTreeMap<GroupId, u32>>);

impl ReadCounts {
    /// Only reads inside a tree count: `df` and `ls -l /` ask every group.
    pub(super) fn note(&self, group: GroupId, op: &ReadOp) {
        if matches!(
            op,
            ReadOp::Lookup { .. } | ReadOp::ReadDir { .. } | ReadOp::Sorted { .. } | ReadOp::Content { .. }
        ) {
            let mut counts = self.0.lock();
            let count = counts.entry(group).or_default();
            *count = count.saturating_add(1);
        }
    }
}

impl Engine {
    pub(crate) fn spawn_traffic_reporter(self: &Arc<Self>, fs: &Arc<Fs>) {
        self.update_counts.start(Arc::downgrade(fs));
        let traffic = fs.traffic.clone();
        let (engine, mut reported) = (Arc::downgrade(self), None::<Instant>);
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(INTERVAL).await;
                let Some(engine) = engine.upgrade() else { return };
                if let Some((link, report)) = engine.writers_report() {
                    link.post(report, Expect::Other);
                }
                engine.report_reads();
                let config = &engine.config;
                let [read_bytes, written_bytes] =
                    [&traffic.read, &traffic.written].map(|count| count.swap(0, Ordering::Relaxed));
                // Nothing else tells the nodes that a mount of a mirror exists.
                let is_due =
                    config.settings.is_mirror && reported.is_none_or(|at| at.elapsed() >= config.timeouts.keep_alive);
                if read_bytes == 0 && written_bytes == 0 && !is_due {
                    continue;
                }
                if let Some(link) = engine.nearest_link() {
                    let (session, label) = (engine.core().id(), config.label.clone());
                    link.post(
                        Request::Traffic {
                            session,
                            label,
                            read_bytes,
                            written_bytes,
                        },
                        Expect::Other,
                    );
                    reported = Some(Instant::now());
                }
            }
        });
    }

    fn report_reads(&self) {
        let counts = Vec::from_iter(std::mem::take(&mut *self.read_counts.0.lock()));
        if !counts.is_empty()
            && let Some(link) = self.nearest_link()
            && link.node.region == self.config.region
        {
            link.post(Request::ReportReads(counts), Expect::Other);
        }
    }

    /// Takes the counts of updates, and returns their report with the link to send it on. `None` if there are no
    /// counts, or no node is connected.
    pub(super) fn writers_report(&self) -> Option<(Arc<Link>, Request)> {
        let report = self
            .update_counts
            .take(&self.config.region, self.config.tenancy.is_some())?;
        Some((self.nearest_link()?, Request::ReportWriters(report)))
    }

    /// A connected node, preferably a live one in the client's region.
    fn nearest_link(&self) -> Option<Arc<Link>> {
        let connected = self.links.all().into_iter().filter(|link| link.connection().is_some());
        connected.min_by_key(|link| (!link.may_be_up(), link.node.region != self.config.region))
    }

    /// The reports that a node has received within the last `seconds`.
    pub(crate) async fn writers_at(&self, node: ReplicaId, seconds: u64) -> Result<Writers> {
        match self.ask_node(node, Request::Writers { seconds }).await? {
            Reply::Writers(writers) => Ok(writers),
            _ => Err(Error::Refused {
                node: node.to_string(),
                why: "no counts of updates".into(),
            }),
        }
    }
}
