//! The in-memory tail of the log: all unapplied entries, decoded, and some applied ones for followers that lag.

use std::collections::VecDeque;

use crate::error::Error;
use crate::ids::{Ballot, LogIndex};
use crate::record::{Entry, Position, Record};

/// Consecutive entries up to the end of the log.
#[derive(Clone, Debug)]
pub(crate) struct Entries {
    entries: VecDeque<Entry>,
    /// The decoded records of the unapplied suffix of `entries`; followers need only the bytes.
    records: VecDeque<Record>,
    /// The index before the first entry.
    before: LogIndex,
    len_bytes: usize,
    /// The `Skip` records that were loaded or pushed, applied or not.
    skips: Vec<Skip>,
}

/// A [`Record::Skip`] in the log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Skip {
    /// The record's own index.
    pub(crate) record: LogIndex,
    /// The entry that it skips.
    pub(crate) target: LogIndex,
}

impl Skip {
    fn of(at: LogIndex, record: &Record) -> Option<Skip> {
        match *record {
            Record::Skip { index } if index < at => Some(Skip {
                record: at,
                target: index,
            }),
            _ => None,
        }
    }
}

/// An entry together with its decoded record.
#[derive(Clone, Debug)]
pub(crate) struct Slot {
    pub(crate) entry: Entry,
    pub(crate) record: Record,
}

impl Slot {
    /// # Errors
    /// If the entry's bytes are not a valid record.
    pub(crate) fn decode(entry: Entry) -> Result<Slot, Error> {
        let record = Record::decode(&entry.record)?;
        Ok(Slot { entry, record })
    }
}

impl Entries {
    /// # Errors
    /// If the entries are not dense, do not reach `applied`, or cannot be decoded from there on.
    pub(crate) fn load(entries: Vec<Entry>, applied: LogIndex) -> Result<Self, Error> {
        let first = entries.first().map_or(LogIndex(1), |entry| entry.index);
        let last = entries.last().map_or(LogIndex::ZERO, |entry| entry.index);
        let dense = entries
            .iter()
            .zip(first.0..)
            .all(|(entry, index)| entry.index.0 == index);
        if !dense || first.0 == 0 || first > applied.next() || last < applied {
            return Err(Error::LogBehindState { first, last, applied });
        }
        let len_bytes = entries.iter().map(Entry::len_bytes).sum();
        if let Some(entry) = entries.iter().find(|entry| entry.index == applied) {
            // This entry goes into transfer headers, so it must be valid too.
            Record::decode(&entry.record)?;
        }
        let unapplied = entries.iter().filter(|entry| entry.index > applied);
        let records = unapplied
            .map(|entry| Record::decode(&entry.record))
            .collect::<Result<_, _>>()?;
        let before = LogIndex(first.0 - 1);
        let mut loaded = Entries {
            entries: entries.into(),
            records,
            before,
            len_bytes,
            skips: Vec::new(),
        };
        loaded.skips = loaded
            .unapplied()
            .filter_map(|(index, record)| Skip::of(index, record))
            .collect();
        Ok(loaded)
    }

    /// Restarts the log with `entry`, which is already applied.
    pub(crate) fn begin_at(entry: Entry) -> Self {
        let (before, len_bytes) = (LogIndex(entry.index.0 - 1), entry.len_bytes());
        Entries {
            entries: VecDeque::from([entry]),
            records: VecDeque::new(),
            before,
            len_bytes,
            skips: Vec::new(),
        }
    }

    /// The end of the log.
    pub(crate) fn last(&self) -> Position {
        match self.entries.back() {
            Some(entry) => entry.position(),
            None => Position {
                ballot: Ballot::default(),
                index: self.before,
            },
        }
    }

    pub(crate) fn get(&self, index: LogIndex) -> Option<&Entry> {
        let at = index.0.checked_sub(self.before.0 + 1)?;
        self.entries.get(usize::try_from(at).ok()?)
    }

    /// The records that are not applied, with their indexes.
    pub(crate) fn unapplied(&self) -> impl Iterator<Item = (LogIndex, &Record)> {
        (self.applied().0 + 1..).map(LogIndex).zip(&self.records)
    }

    pub(crate) fn skips(&self) -> &[Skip] {
        &self.skips
    }

    /// Takes the next record out, to be applied.
    pub(crate) fn take_record(&mut self) -> Option<Record> {
        self.records.pop_front()
    }

    /// Drops the decoded records up to `index`, which a state transfer has made applied.
    pub(crate) fn skip_applied(&mut self, index: LogIndex) {
        let skipped = index.0.saturating_sub(self.applied().0).min(self.records.len() as u64);
        self.records.drain(..skipped as usize);
    }

    fn applied(&self) -> LogIndex {
        LogIndex(self.last().index.0 - self.records.len() as u64)
    }

    /// The position at `index`, if that entry is in memory or `index` is zero.
    pub(crate) fn position(&self, index: LogIndex) -> Option<Position> {
        if index == LogIndex::ZERO {
            return Some(Position::default());
        }
        self.get(index).map(Entry::position)
    }

    /// The index before the run of entries of one ballot that `index` belongs to, as far as it is in memory.
    pub(crate) fn before_run(&self, index: LogIndex) -> LogIndex {
        let ballot = self.position(index).map(|position| position.ballot);
        let mut first = index;
        while first > self.before && self.position(first).map(|position| position.ballot) == ballot {
            first = LogIndex(first.0 - 1);
        }
        first
    }

    /// Entries from `index` on, at least one and then up to `bytes_max`; none beyond the end.
    pub(crate) fn batch(&self, index: LogIndex, bytes_max: usize) -> Vec<Entry> {
        let mut batch = Vec::new();
        let mut len_bytes = 0;
        let mut next = index;
        while let Some(entry) = self.get(next) {
            len_bytes += entry.len_bytes();
            if len_bytes > bytes_max && !batch.is_empty() {
                break;
            }
            batch.push(entry.clone());
            next = next.next();
        }
        batch
    }

    pub(crate) fn push(&mut self, slot: Slot) {
        assert_eq!(slot.entry.index, self.last().index.next(), "a log has no gaps");
        self.len_bytes += slot.entry.len_bytes();
        self.skips.extend(Skip::of(slot.entry.index, &slot.record));
        self.entries.push_back(slot.entry);
        self.records.push_back(slot.record);
    }

    /// Drops the entries from `index` on, and returns their size in bytes.
    pub(crate) fn truncate_from(&mut self, index: LogIndex) -> usize {
        let before_bytes = self.len_bytes;
        assert!(index > self.before, "truncated entries are in memory");
        while self.entries.back().is_some_and(|entry| entry.index >= index) {
            let entry = self.entries.pop_back().expect("the last entry exists");
            self.records.pop_back();
            self.len_bytes -= entry.len_bytes();
        }
        self.skips.retain(|skip| skip.record < index);
        before_bytes - self.len_bytes
    }

    /// Drops entries below `index`, oldest first: while `bytes_max` is exceeded, and also those below `everywhere`,
    /// which every member has. Freeing those early pays, because memory that is reused soon is much cheaper than fresh
    /// memory.
    pub(crate) fn trim(&mut self, index: LogIndex, everywhere: LogIndex, bytes_max: usize) {
        while let Some(oldest) = self.entries.front() {
            let is_wanted = self.len_bytes <= bytes_max && oldest.index >= everywhere;
            if is_wanted || oldest.index >= index {
                return;
            }
            self.len_bytes -= oldest.len_bytes();
            self.before = oldest.index;
            self.entries.pop_front();
        }
    }
}
