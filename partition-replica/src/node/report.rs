//! Assembles the [`NodeStatus`] from the replicas, the storage and the peer links.

use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use multicast::Level;
use multicast::ids::{GroupId, ReplicaId};

use super::NodeContext;
use crate::config::NodeInfo;
use crate::replicas::ReplicaHandle;
use crate::status::{
    AccessStatus, ClockStatus, GroupStatus, NodeStatus, PeerStatus, ReplicaRole, StorageStatus, retention_reason,
};

/// A replica that does not report its status within this time is shown as `late`.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

impl NodeContext {
    pub(crate) fn status(&self) -> NodeStatus {
        let replicas = self.replicas.all();
        // Ask all replicas before waiting for any, so that they share one timeout.
        let reports: Vec<_> = replicas.iter().map(|group| group.report()).collect();
        let deadline = Instant::now() + REPORT_TIMEOUT;
        let timely = |report: mpsc::Receiver<GroupStatus>| {
            report
                .recv_timeout(deadline.saturating_duration_since(Instant::now()))
                .ok()
        };
        let mut groups: Vec<GroupStatus> = reports.into_iter().filter_map(timely).collect();
        // Add the names of their clients to the unfinished commands, and to those that are held back behind them.
        for group in &mut groups {
            self.labels.name(&mut group.unfinished);
            self.labels.name(&mut group.held);
        }
        let storage = self.storage_status(&groups);
        let is_late = |replica: &&Arc<ReplicaHandle>| groups.iter().all(|group| group.group != replica.id.0);
        let late: Vec<GroupStatus> = replicas
            .iter()
            .filter(is_late)
            .map(|replica| self.late(replica.id))
            .collect();
        groups.extend(late);

        let observations = self.observations.lock().clone();
        NodeStatus {
            newest_level: Level::NEWEST.0,
            disk: Some(self.folder.incarnation().to_string()),
            node: self.config.number.0,
            name: self.name.clone(),
            region: self.config.node().map(|node| node.region.clone()).unwrap_or_default(),
            pid: std::process::id(),
            listen: self.listen.to_string(),
            uptime_ms: self.clock.uptime_ms(),
            failure: self.stop_signal.failure().map(|failure| failure.to_string()),
            clients: self.clients.connected(),
            storage,
            peers: self
                .nodes
                .all()
                .into_iter()
                .filter_map(|node| Some((node.name.clone(), self.peer_status(&node)?)))
                .collect(),
            collector: self.collector.lock().clone(),
            bucket: observations.own_bucket(),
            observations,
            scrubs: self.scrubs.lock().clone(),
            swept: self.swept.lock().clone(),
            compactor: self.compactor.lock().clone(),
            access: AccessStatus {
                audit_problem: self.audit.problem(),
                ..self.access.status()
            },
            backup: self.backup.lock().clone(),
            requests: self.clients.readings(),
            sessions: self.labels.list(),
            older_clients: self.older_clients.list(),
            upgrade_obstacle: self.upgrade_obstacle(),
            traffic: *self.traffic.lock(),
            group_reads: self.group_reads.lock().clone(),
            refused_clones: self.identities.refused_clones(),
            founding_ids: self.founding_ids(),
            formatted_at_ms: self.identities.formatted_at_ms(),
            clock: ClockStatus {
                ahead_of_cluster_ms: -(self.router.median_clock_ahead_ns() / 1_000_000),
                ahead_of_machine_ms: self.clock.ahead_of_wall_ns() / 1_000_000,
            },
            groups,
        }
    }

    /// The random ids that tell this cluster from others that were started from the same files. `None` if this node has
    /// no readable replica of `global`.
    fn founding_ids(&self) -> Option<Vec<String>> {
        let global = self
            .replicas
            .get(GroupId::GLOBAL)
            .filter(|global| !global.view.is_closed())?;
        let ids = global.view.with_state(crate::founding_id::read)?;
        Some(ids.iter().map(|id| format!("{id:x}")).collect())
    }

    /// The placeholder status of a replica that did not report in time.
    fn late(&self, group: GroupId) -> GroupStatus {
        let name = self.group(group).map(|info| info.name).unwrap_or_default();
        GroupStatus {
            group: group.0,
            name,
            role: ReplicaRole::Late,
            ..GroupStatus::default()
        }
    }

    fn peer_status(&self, node: &NodeInfo) -> Option<PeerStatus> {
        let status = self.router.link(node.number)?.status();
        Some(PeerStatus {
            connected: status.connected_since.is_some(),
            rtt_us: status.rtt.map(|rtt| u64::try_from(rtt.as_micros()).unwrap_or(u64::MAX)),
            sent_bytes_per_second: status.line.map(|line| line.bytes_per_second),
            loss: status.line.map(|line| line.loss),
            dropped_frames: status.dropped,
            problem: status.last_error,
        })
    }

    fn storage_status(&self, groups: &[GroupStatus]) -> StorageStatus {
        let (log, state) = (self.wal.stats(), self.state.stats());
        let log_bytes_max = self.config.limits.log_bytes_max;
        let name = |number: u32| {
            self.nodes
                .get(ReplicaId(number))
                .map_or_else(|| number.to_string(), |node| node.name)
        };
        let why = || {
            log.kept_by
                .map(|kept| retention_reason(kept, groups, name))
                .unwrap_or_else(|| "the entries are still in use".into())
        };
        let too_long = (log.bytes > log_bytes_max).then(|| {
            format!(
                "the log has {} MiB, more than {} MiB: {}",
                log.bytes >> 20,
                log_bytes_max >> 20,
                why()
            )
        });
        StorageStatus {
            log_bytes: log.bytes,
            log_segments: log.segments,
            log_flushes: log.flushes,
            log_records: log.records,
            log_cache_bytes: log.cache_bytes,
            state_cache_bytes: state.cache_bytes,
            state_buffer_bytes: state.buffer_bytes,
            state_bytes: state.disk_bytes,
            state_stalled: state.is_stalled,
            resident_bytes: resident_bytes(),
            log_bytes_max,
            log_kept_by: log.kept_by.map(|kept| kept.group.0),
            log_problem: too_long,
            scarce_free_bytes: scarce_free_bytes(&self.config.data_dir),
        }
    }
}

/// A disk is nearly full if less than this percentage is free, and less than `AMPLE_FREE_BYTES`.
const AMPLE_FREE_PERCENT: u64 = 5;
const AMPLE_FREE_BYTES: u64 = 4 << 30;

/// The free bytes on a directory's disk, if that is nearly full.
fn scarce_free_bytes(directory: &std::path::Path) -> Option<u64> {
    let disk = rustix::fs::statvfs(directory).ok()?;
    let free_bytes = disk.f_bavail.saturating_mul(disk.f_frsize);
    let total_bytes = disk.f_blocks.saturating_mul(disk.f_frsize);
    if free_bytes >= AMPLE_FREE_BYTES.min(total_bytes / 100 * AMPLE_FREE_PERCENT) {
        return None;
    }
    Some(free_bytes)
}

fn resident_bytes() -> u64 {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    // The second field is the resident set size, in pages.
    let pages: Option<u64> = statm.split(' ').nth(1).and_then(|pages| pages.parse().ok());
    pages.unwrap_or(0) * rustix::param::page_size() as u64
}
