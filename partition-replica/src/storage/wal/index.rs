//! The in-memory index of each group's log: the positions of all entries, and a cache of the newest.
//!
//! The index is built by applying the log's records in order, both while writing and during recovery. Recovery starts
//! at the oldest segment that is left, so it may meet an entry whose predecessors are gone with their segments. It
//! accepts such a *gap* provisionally. A `Trim` record later in the log must then cover the gap, or entries were lost.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use multicast::ids::{Ballot, GroupId, LogIndex};

use super::format::WalRecord;

/// Larger than any real index, and small enough that incrementing cannot overflow.
const INDEX_MAX: LogIndex = LogIndex(u64::MAX >> 1);

/// One log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// The entry's index.
    pub index: LogIndex,
    /// The ballot in which it was appended.
    pub ballot: Ballot,
    /// The entry's payload, which the log does not interpret.
    pub bytes: Bytes,
}

/// The promised ballot and the index range of a group's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogState {
    /// The ballot promised.
    pub promised: Ballot,
    /// Committed at least up to here.
    pub committed: LogIndex,
    /// Last index that has been trimmed, and its ballot.
    pub trimmed: (LogIndex, Ballot),
    /// Last entry, and its ballot.
    pub last: (LogIndex, Ballot),
}

/// The location of an entry's payload on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    pub segment: u32,
    pub offset: u32,
    pub len: u32,
    /// The payload's own checksum: it may be read back years later and sent to followers.
    pub crc32c: u32,
}

impl Position {
    /// The position of a record whose payload begins at `offset`.
    pub fn of(record: &WalRecord, segment: u32, offset: u32) -> Position {
        let bytes: &[u8] = if let WalRecord::Append { bytes, .. } = record {
            bytes
        } else {
            &[]
        };
        Position {
            segment,
            offset,
            len: bytes.len() as u32,
            crc32c: checksum::crc32c(bytes),
        }
    }
}

/// Capacity for this many positions is kept even when unused.
const SPARE_POSITIONS_MAX: usize = 1 << 16;

/// One group's log.
#[derive(Debug, Default)]
pub struct GroupLog {
    promised: Ballot,
    committed: LogIndex,
    trimmed: (LogIndex, Ballot),
    /// The largest index named by a trim record, and its ballot. During recovery `trimmed` may run ahead of it, if the
    /// oldest segments are gone.
    trim_proven: (LogIndex, Ballot),
    /// The positions of the entries after `trimmed`, without gaps.
    positions: VecDeque<Position>,
    /// The total payload size of those entries.
    live_bytes: u64,
    /// Runs of equal ballots, as (first index, ballot). Ballots never decrease along a log.
    ballots: VecDeque<(LogIndex, Ballot)>,
    /// The payloads of the newest entries, without gaps up to the last entry.
    cache: VecDeque<Bytes>,
    cache_bytes: usize,
}

impl GroupLog {
    pub fn state(&self) -> LogState {
        let last = self.last();
        LogState {
            promised: self.promised,
            committed: self.committed,
            trimmed: self.trimmed,
            last: (last, self.ballot(last).unwrap_or(self.trimmed.1)),
        }
    }

    pub fn last(&self) -> LogIndex {
        LogIndex(self.trimmed.0.0 + self.positions.len() as u64)
    }

    /// The ballot of an entry that is still there, or of the last one trimmed.
    pub fn ballot(&self, index: LogIndex) -> Option<Ballot> {
        if index == self.trimmed.0 {
            return Some(self.trimmed.1);
        }
        if index < self.trimmed.0 || index > self.last() {
            return None;
        }
        let run = self.ballots.partition_point(|&(first, _)| first <= index);
        self.ballots.get(run.checked_sub(1)?).map(|&(_, ballot)| ballot)
    }

    pub fn position(&self, index: LogIndex) -> Option<Position> {
        let slot = index.0.checked_sub(self.trimmed.0.0 + 1)?;
        self.positions.get(usize::try_from(slot).ok()?).copied()
    }

    pub fn cached(&self, index: LogIndex) -> Option<&Bytes> {
        let behind = usize::try_from(self.last().0.checked_sub(index.0)?).ok()?;
        self.cache.get(self.cache.len().checked_sub(behind + 1)?)
    }

    pub fn cache_bytes(&self) -> usize {
        self.cache_bytes
    }

    pub fn oldest_segment(&self) -> Option<u32> {
        self.positions.front().map(|position| position.segment)
    }

    /// The total payload size of the retained entries.
    pub fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    /// The first and the last entry that are not trimmed; `None` if there are none.
    pub fn live(&self) -> Option<(LogIndex, LogIndex)> {
        (!self.positions.is_empty()).then(|| (self.trimmed.0.next(), self.last()))
    }

    /// Applies a durable record; fails if it is inconsistent with the log so far.
    pub fn apply(&mut self, record: &WalRecord, position: Position, cache_bytes_max: usize) -> Result<(), String> {
        let far = match record {
            WalRecord::Append { index, .. } => *index,
            WalRecord::Truncate { from, .. } => *from,
            WalRecord::HardState { committed, .. } => *committed,
            WalRecord::Trim { through, .. } => *through,
            WalRecord::End { .. } => LogIndex::ZERO,
        };
        if far > INDEX_MAX {
            return Err(format!("entry index {far} is out of range"));
        }

        match record {
            WalRecord::Append {
                index, ballot, bytes, ..
            } => {
                self.append(*index, *ballot, position)?;
                self.cache_push(bytes.clone(), cache_bytes_max);
            }
            WalRecord::Truncate { from, .. } => self.truncate(*from)?,
            WalRecord::HardState {
                promised, committed, ..
            } => {
                if *promised < self.promised {
                    return Err("a promised ballot is lower than an earlier one".into());
                }
                self.promised = *promised;
                self.committed = self.committed.max(*committed);
            }
            WalRecord::Trim { through, ballot, .. } => {
                if *through >= self.trim_proven.0 {
                    self.trim_proven = (*through, *ballot);
                }
                if *ballot == Ballot::default() {
                    // The log restarts after `through`; the old log's commit index need not hold for the new one.
                    self.committed = self.committed.min(*through);
                }
                self.trim(*through, *ballot);
            }
            WalRecord::End { .. } => *self = GroupLog::default(),
        }
        Ok(())
    }

    /// Appends an entry, and discards any entries at or after its index.
    fn append(&mut self, index: LogIndex, ballot: Ballot, position: Position) -> Result<(), String> {
        if index > LogIndex::ZERO && self.is_behind_gap(index) {
            // The segments with the earlier entries are gone. The trim that allowed this follows later in the log;
            // `gap` reports if it does not.
            self.skip_to(index);
        }
        if index <= self.trimmed.0 || index > self.last().next() {
            return Err(format!(
                "entry {index} does not continue the log's range {}..={}",
                self.trimmed.0,
                self.last()
            ));
        }
        self.truncate(index)?;
        if self.ballots.back().is_none_or(|&(_, newest)| newest != ballot) {
            self.ballots.push_back((index, ballot));
        }
        self.live_bytes += u64::from(position.len);
        self.positions.push_back(position);
        Ok(())
    }

    /// Drops all entries and continues at `first`. The preceding ballot is known only if a trim record named it.
    fn skip_to(&mut self, first: LogIndex) {
        self.trim(self.last(), Ballot::default());
        let before = LogIndex(first.0 - 1);
        let ballot = if before == self.trim_proven.0 {
            self.trim_proven.1
        } else {
            Ballot::default()
        };
        self.trimmed = (before, ballot);
    }

    /// True if the entries before `index` are in segments that are gone: either the log is empty and `index` skips
    /// ahead, or `index` overwrites an entry within a gap that no trim has covered yet.
    fn is_behind_gap(&self, index: LogIndex) -> bool {
        let first_after_gap = self.positions.is_empty() && index > self.trimmed.0.next();
        let rewritten_before_gap = self.trimmed.0 > self.trim_proven.0 && index <= self.trimmed.0;
        first_after_gap || rewritten_before_gap
    }

    /// The range (first, last) of entries that are missing without a trim. Valid once the whole log has been read.
    pub fn gap(&self) -> Option<(LogIndex, LogIndex)> {
        (self.trimmed.0 > self.trim_proven.0).then(|| (self.trim_proven.0.next(), self.trimmed.0))
    }

    /// Discards the entries from `from` on.
    fn truncate(&mut self, from: LogIndex) -> Result<(), String> {
        if from > self.last() {
            return Ok(());
        }
        if from <= self.trimmed.0 && from > self.trim_proven.0 {
            // After a gap: the surviving entries were in segments that are gone.
            self.skip_to(from);
            return Ok(());
        }
        if from <= self.trimmed.0 {
            return Err(format!(
                "truncation from index {from}, although the log is trimmed through {}",
                self.trimmed.0
            ));
        }

        let kept = usize::try_from(from.0 - self.trimmed.0.0 - 1).unwrap_or(usize::MAX);
        let dropped = self.positions.len() - kept;
        self.live_bytes -= len_bytes(self.positions.range(kept..));
        self.positions.truncate(kept);
        while self.ballots.back().is_some_and(|&(first, _)| first >= from) {
            self.ballots.pop_back();
        }
        for _ in 0..dropped {
            if let Some(bytes) = self.cache.pop_back() {
                self.cache_bytes -= bytes.len();
            }
        }
        Ok(())
    }

    /// Discards the entries up to `through`, which may lie beyond the last entry. `ballot` is that of `through`.
    fn trim(&mut self, through: LogIndex, ballot: Ballot) {
        if through <= self.trimmed.0 {
            if through == self.trimmed.0 {
                self.trimmed.1 = ballot;
            }
            return;
        }

        let gone = usize::try_from(through.0 - self.trimmed.0.0)
            .unwrap_or(usize::MAX)
            .min(self.positions.len());
        self.live_bytes -= len_bytes(self.positions.range(..gone));
        self.positions.drain(..gone);
        if self.positions.capacity() > SPARE_POSITIONS_MAX.max(4 * self.positions.len()) {
            // The log had grown during a member's long absence.
            self.positions.shrink_to(2 * self.positions.len());
        }
        while self.cache.len() > self.positions.len() {
            if let Some(bytes) = self.cache.pop_front() {
                self.cache_bytes -= bytes.len();
            }
        }

        self.trimmed = (through, ballot);
        while self.ballots.len() > 1 && self.ballots[1].0 <= through.next() {
            self.ballots.pop_front();
        }
        if self.positions.is_empty() {
            self.ballots.clear();
        }
    }

    fn cache_push(&mut self, bytes: Bytes, cache_bytes_max: usize) {
        self.cache_bytes += bytes.len();
        self.cache.push_back(bytes);
        while self.cache_bytes > cache_bytes_max {
            let Some(oldest) = self.cache.pop_front() else { break };
            self.cache_bytes -= oldest.len();
        }
    }

    /// Appends the records that restate the promise, commit hint and trim point in a new segment.
    pub fn hard_state(&self, group: GroupId, records: &mut Vec<WalRecord>) {
        let (through, ballot) = self.trimmed;
        if through > LogIndex::ZERO {
            records.push(WalRecord::Trim { group, through, ballot });
        }
        // This must follow the trim, which resets the commit hint if it restarts the log.
        records.push(WalRecord::HardState {
            group,
            promised: self.promised,
            committed: self.committed,
        });
    }
}

fn len_bytes<'a>(positions: impl Iterator<Item = &'a Position>) -> u64 {
    positions.map(|position| u64::from(position.len)).sum()
}

/// All logs of a node.
pub type Logs = BTreeMap<GroupId, GroupLog>;

/// The group that a record belongs to.
pub fn group_of(record: &WalRecord) -> GroupId {
    match record {
        WalRecord::Append { group, .. }
        | WalRecord::Truncate { group, .. }
        | WalRecord::HardState { group, .. }
        | WalRecord::Trim { group, .. }
        | WalRecord::End { group } => *group,
    }
}
