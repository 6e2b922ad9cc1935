//! An estimate of the log's size on disk, precise enough to choose where to truncate it.

use std::collections::VecDeque;

use crate::ids::LogIndex;

/// Approximate number of truncation points in a full log.
const MARKS: u64 = 64;

/// The log's size in bytes, by ranges of entries. History from before a restart counts only by its number of entries.
#[derive(Clone, Debug)]
pub(crate) struct LogSize {
    bytes_max: u64,
    entries_max: u64,
    /// A *mark* ends a range of entries: the last index of each range, and its bytes.
    marks: VecDeque<(LogIndex, u64)>,
    /// Bytes after the last mark.
    open: u64,
    /// The total of all ranges and `open`.
    bytes: u64,
}

impl LogSize {
    pub(crate) fn new(bytes_max: u64, entries_max: u64) -> Self {
        LogSize {
            bytes_max,
            entries_max,
            marks: VecDeque::new(),
            open: 0,
            bytes: 0,
        }
    }

    pub(crate) fn push(&mut self, index: LogIndex, len_bytes: usize) {
        self.open += len_bytes as u64;
        self.bytes += len_bytes as u64;
        if self.open > self.bytes_max / MARKS {
            self.marks.push_back((index, std::mem::take(&mut self.open)));
        }
    }

    /// Accounts for truncating the entries from `index` on, which had `len_bytes`.
    pub(crate) fn truncate_from(&mut self, index: LogIndex, len_bytes: usize) {
        while let Some(&(last, bytes)) = self.marks.back() {
            if last < index {
                break;
            }
            self.marks.pop_back();
            self.open += bytes;
        }
        self.open = self.open.saturating_sub(len_bytes as u64);
        self.bytes = self.bytes.saturating_sub(len_bytes as u64);
    }

    /// The entries below `index` are gone.
    pub(crate) fn drop_below(&mut self, index: LogIndex) {
        while let Some(&(last, bytes)) = self.marks.front() {
            if last >= index {
                break;
            }
            self.marks.pop_front();
            self.bytes -= bytes;
        }
    }

    /// The index below which the log must be dropped to fit its limits multiplied by `times`.
    pub(crate) fn cut(&self, last: LogIndex, times: u64) -> LogIndex {
        let mut excess = self.bytes.saturating_sub(self.bytes_max.saturating_mul(times));
        let mut by_bytes = LogIndex::ZERO;
        for &(index, bytes) in &self.marks {
            if excess == 0 {
                break;
            }
            excess = excess.saturating_sub(bytes);
            by_bytes = index;
        }
        by_bytes.max(LogIndex(last.0.saturating_sub(self.entries_max.saturating_mul(times))))
    }
}
