//! Removes deleted rows, and the entries that had written them, from the node's files. Left alone, RocksDB and the log
//! keep both for as long as there is little else to write.
//!
//! A *purge* is an operator's request to remove them now. It trims each group's log up to a given index, replaces the
//! log's segments, and then rewrites the states' files.

use std::time::{Duration, Instant};

use multicast::ids::{GroupId, LogIndex};

use super::NodeContext;
use crate::error::Error;
use crate::group::mailbox::Input;
use crate::replicas::ReplicaHandle;

/// How long a purge waits for each of its conditions. The operator's command then asks again.
const PATIENCE: Duration = Duration::from_secs(3);
/// The interval at which a waiting purge checks its condition.
const PAUSE: Duration = Duration::from_millis(50);

impl NodeContext {
    /// Carries out a purge. `through` has, for each group, the first log index that need not be trimmed. Blocks while
    /// the states are rewritten. The error is a message for the operator.
    pub(crate) fn purge(&self, through: Vec<(GroupId, LogIndex)>) -> Result<(), String> {
        let mut purged = self.purged.try_lock().ok_or("it is rewriting its files")?;
        if *purged == through {
            return Ok(());
        }
        let hosted = through
            .iter()
            .filter_map(|&(group, index)| Some((self.replicas.get(group)?, index)));
        let hosted: Vec<_> = hosted.collect();
        // The log comes first: it is quick, and a repetition then does not rewrite the states twice.
        for (replica, index) in &hosted {
            self.trim_below(replica, *index)?;
        }
        if !self.wal.renew() {
            return Err("its log has too many new entries to be rewritten".into());
        }
        // An older read view would make RocksDB keep what it shows. Later ones show nothing that is deleted.
        self.await_that(
            || !self.state.has_read_views(),
            "a backup, check or state transfer is reading its states",
        )?;
        for (replica, _) in &hosted {
            let old = replica.state.rewrite().map_err(|error| error.to_string())?;
            let problem = format!(
                "old files of group {} are left: check the free space of its disk",
                replica.id
            );
            self.await_that(|| old.iter().all(|file| !file.exists()), &problem)?;
        }
        tracing::info!("an operator has purged the log and the states");
        *purged = through;
        Ok(())
    }

    /// Waits until the replica has applied `index`, flushes its state, and has it trim the entries before `index`.
    fn trim_below(&self, replica: &ReplicaHandle, index: LogIndex) -> Result<(), String> {
        let group = replica.id;
        let problem = format!("its replica of group {group} is behind: see `globalfs status`");
        self.await_that(|| replica.view.header().applied >= index, &problem)?;
        {
            // The lock keeps the replica from being removed during the flush.
            let _hosting = self.hosting.lock();
            replica
                .state
                .flush(replica.view.header().applied)
                .map_err(|error| error.to_string())?;
        }
        let is_trimmed = || {
            let is_trimmed = self.wal.state(group).trimmed.0.next() >= index;
            if !is_trimmed {
                // The backup would begin again with a checkpoint if it missed any of the later entries.
                let backup_entries = replica.view.header().applied.0.saturating_sub(index.0);
                replica.mailbox.push(Input::Housekeep {
                    is_log_scarce: false,
                    backup_entries,
                });
            }
            is_trimmed
        };
        self.await_that(
            is_trimmed,
            &format!("another member of group {group} needs its log: see `globalfs status`"),
        )
    }

    /// Polls `is_so` until it holds. Fails with the message `otherwise` after `PATIENCE`, or when the node stops.
    fn await_that(&self, is_so: impl Fn() -> bool, otherwise: &str) -> Result<(), String> {
        let until = Instant::now() + PATIENCE;
        while !is_so() {
            if Instant::now() >= until {
                return Err(otherwise.into());
            }
            if self.stop_signal.wait(PAUSE) {
                return Err(Error::Stopping.to_string());
            }
        }
        Ok(())
    }
}
