//! Reads of a primary's state and log by the background services of its own process.

use std::sync::Weak;

use bytes::Bytes;
use metadata::Store;
use multicast::Record;
use multicast::ids::{Ballot, GroupId, Level, LogIndex};
use tokio::sync::oneshot;

use crate::backup::{self, LogPosition, Sink};
use crate::error::{Error, Result};
use crate::group::mailbox::Input;
use crate::replicas::ReplicaHandle;
use crate::storage::wal::Wal;

/// A group of which this node was the primary a moment ago.
#[derive(Clone)]
pub struct LedGroup {
    /// The group.
    pub id: GroupId,
    /// The group's level.
    pub level: Level,
    pub(super) replica: Weak<ReplicaHandle>,
    pub(super) wal: Weak<Wal>,
}

/// What the log has from some index on.
#[derive(Debug)]
pub enum Records {
    /// At least one record, encoded as the replica has applied it.
    Some(Vec<Bytes>),
    /// The group has committed the records, but this node's disk does not have them yet.
    NotYet,
    /// The log no longer has the first record that was asked for.
    Trimmed,
}

impl LedGroup {
    /// Runs a bounded read of the group's state, during which it does not advance. `None` if the replica has ended or
    /// cannot read its rows.
    pub fn read<T>(&self, read: impl FnOnce(&dyn Store) -> std::result::Result<T, metadata::Error>) -> Option<T> {
        self.replica
            .upgrade()
            .filter(|replica| !replica.view.is_closed())?
            .view
            .with_state(read)
    }

    /// Where the state stands now. `None` if the replica has ended or does not serve.
    pub async fn position(&self) -> Option<LogPosition> {
        let (reply, position) = oneshot::channel();
        self.replica
            .upgrade()
            .filter(|replica| !replica.view.is_closed())?
            .mailbox
            .push(Input::Position(reply));
        position.await.ok()?
    }

    /// Reads about `bytes_max` of the log, from an index up to a position. Waits for the disk.
    pub fn records(&self, from: LogIndex, through: &LogPosition, bytes_max: usize) -> Result<Records> {
        let wal = self.wal.upgrade().ok_or(Error::Stopping)?;
        if from <= wal.state(self.id).trimmed.0 {
            return Ok(Records::Trimmed);
        }
        // Until the disk has this very entry, the ones before it may be those of a deposed primary.
        if wal.ballot(self.id, through.applied) != Some(through.ballot) {
            return Ok(Records::NotYet);
        }
        let entries = wal.read(self.id, from, through.applied, bytes_max)?.into_iter();
        // An entry that the group has skipped, because it could not be executed, is returned as a no-op, so that a
        // replay gives the same state.
        let applied = |index, record| {
            if through.skipped.contains(&index) {
                Record::Noop.encode()
            } else {
                record
            }
        };
        let records: Vec<Bytes> = entries.map(|entry| applied(entry.index, entry.bytes)).collect();
        Ok(if records.is_empty() {
            Records::Trimmed
        } else {
            Records::Some(records)
        })
    }

    /// The ballot of an entry that the log on disk has.
    pub fn ballot(&self, index: LogIndex) -> Option<Ballot> {
        self.wal.upgrade()?.ballot(self.id, index)
    }

    /// Calls `begin` with the state's index, and passes all its rows to `sink`, while the replica goes on.
    pub fn checkpoint(&self, begin: impl FnOnce(LogIndex), sink: Sink<'_>) -> std::result::Result<(), String> {
        let replica = self.replica.upgrade().ok_or_else(|| Error::Stopping.to_string())?;
        let (header, view) = replica
            .state
            .record_damage(replica.view.read_view())
            .map_err(|error| error.to_string())?;
        if header.is_quarantined {
            return Err("the replica does not serve".into());
        }
        begin(header.applied);
        backup::export(&view, |_| true, sink)
    }
}
