//! The node's periodic work, on the `keeper` thread: flushing states, saving memberships, watching the log's size, and
//! prompting the replicas to expire sessions and trim their logs.
//!
//! All groups of a node share one write-ahead log, and a group's entries can be trimmed only once its state is flushed.
//! States are therefore flushed at a fixed interval, and earlier when the log grows.

use std::sync::Arc;
use std::thread::{Scope, ScopedJoinHandle};
use std::time::{Duration, Instant};

use multicast::ids::GroupId;

use super::upgrade::Upgrade;
use super::{NodeContext, lease_ms};
use crate::error::{NodeFailure, Result};
use crate::group::mailbox::Input;
use crate::replicas::ReplicaHandle;
use crate::storage::wal::LogRetention;

const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between alarms about an oversized log.
const ALARM_PAUSE: Duration = Duration::from_secs(600);

impl NodeContext {
    /// Does the periodic work until the node stops, then stops the replicas.
    pub(super) fn run_housekeeping(&self) {
        std::thread::scope(|scope| {
            self.housekeeping_loop(scope);
            self.save_members();
            // A node that failed stops answering, so that clients turn to others.
            for group in self.replicas.all() {
                group.mailbox.push(Input::Stop);
            }
        });
    }

    fn housekeeping_loop<'scope, 'env>(&'env self, scope: &'scope Scope<'scope, 'env>) {
        // A flush may take long, so it gets its own thread and does not delay lease expiry.
        let mut flushing: Option<ScopedJoinHandle<'_, Result<()>>> = None;
        let mut last_flush = Instant::now();
        let mut last_alarm: Option<Instant> = None;
        let mut upgrade = Upgrade::new(self);
        while !self.stop_signal.wait(HOUSEKEEPING_INTERVAL) {
            let flushed = flushing
                .take_if(|flushing| flushing.is_finished())
                .map(ScopedJoinHandle::join);
            match flushed {
                Some(Ok(Err(error))) => return self.stop_signal.fail(error.into()),
                Some(Err(_)) => {
                    return self
                        .stop_signal
                        .fail(NodeFailure::Other("the thread that flushes the states panicked".into()));
                }
                Some(Ok(Ok(()))) | None => {}
            }

            let log = self.wal.stats();
            let is_time = last_flush.elapsed() >= self.config.timeouts.state_flush;
            // Two segments are always there; a third means that entries pile up.
            if flushing.is_none() && (is_time || log.bytes > 3 * self.config.limits.log_segment_bytes) {
                // A group with few entries does not retain the log: they are rewritten at its end.
                let is_much = |kept: &LogRetention| kept.bytes > self.config.limits.log_segment_bytes / 8;
                // `keeper` is the group that keeps the log from being trimmed; it is unrelated to the thread's name.
                let keeper = log.kept_by.filter(is_much).map(|kept| kept.group);
                let flush = move || self.flush_states(is_time, keeper);
                match std::thread::Builder::new()
                    .name("flush".into())
                    .spawn_scoped(scope, flush)
                {
                    Ok(thread) => flushing = Some(thread),
                    Err(error) => tracing::warn!(
                        %error,
                        "state flush postponed: cannot start a thread; check the process limits"
                    ),
                }
                if is_time {
                    last_flush = Instant::now();
                }
            }
            self.save_members();

            if log.bytes > self.config.limits.log_bytes_max
                && last_alarm.is_none_or(|last| last.elapsed() >= ALARM_PAUSE)
            {
                last_alarm = Some(Instant::now());
                if let Some(problem) = self.status().storage.log_problem {
                    tracing::error!(problem, "the write-ahead log is too long");
                }
            }

            upgrade.advance(self);
            self.wal.mark();
            self.identities.save_witness_if_due();
            self.audit.sync();
            self.access.shed_slow_readers();
            self.router.ask_for_clocks();
            self.mirrors.expire(self.config.timeouts.session_lease);
            self.leases
                .lock()
                .forget_silent(self.clock.now(), 2 * lease_ms(&self.config));

            // An absent voter may retain one group's allowance of log. Beyond that it would endanger the running
            // voters.
            let is_full = log.bytes
                > self
                    .config
                    .limits
                    .group_log_bytes_max
                    .max(self.config.limits.log_bytes_max);
            // The log is kept for the backup only up to half of the size that raises the alarm. Beyond that, it is
            // better that the backup begins again with a checkpoint.
            let keeps_for_backup = self.backup.lock().is_on && log.bytes < self.config.limits.log_bytes_max / 2;
            let backup_entries = if keeps_for_backup {
                self.config.limits.group_log_entries_max
            } else {
                0
            };
            for group in self.replicas.all() {
                let is_log_scarce = is_full && log.kept_by.is_some_and(|kept| kept.group == group.id);
                group.mailbox.push(Input::Housekeep {
                    is_log_scarce,
                    backup_entries,
                });
            }
        }
    }

    fn save_members(&self) {
        if let Err(error) = self.router.members().save() {
            tracing::warn!(%error, "cannot save the members file; check the data directory's disk");
        }
    }

    /// Flushes all states, or only those whose flush lets the log be trimmed: only `keeper`'s if that group retains the
    /// log, and none whose log is retained for an absent voter.
    fn flush_states(&self, all: bool, keeper: Option<GroupId>) -> Result<()> {
        let is_awaited = |group: &ReplicaHandle| {
            keeper.is_none_or(|keeper| keeper == group.id)
                && self.wal.state(group.id).trimmed.0.next() >= group.state.flushed_index()
        };
        for group in self.replicas.all().into_iter().filter(|group| all || is_awaited(group)) {
            // The lock keeps the replica from being removed during the flush; a removed one is skipped.
            let _hosting = self.hosting.lock();
            if self
                .replicas
                .get(group.id)
                .is_some_and(|found| Arc::ptr_eq(&found, &group))
            {
                group.state.flush(group.view.header().applied)?;
            }
        }
        Ok(())
    }
}
