//! Keeps the [index] of history in line with the updates.
//!
//! The index has two kinds of rows. *Touches* list the inodes and names that have changed at each *moment* (the unit of
//! time in history), so that a diff needs no scan. *Name rows* lead from an inode to each version of a directory entry
//! that refers to it, whether that version is live or a *past row*, which history has saved.

use multicast::Moment;

use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::rows::history;
use crate::rows::history::index::{self, Index};
use crate::rows::history::past::{self, Version};
use crate::rows::store::key_after;
use crate::rows::{self, keys};
use crate::wire::history::Touched;
use crate::wire::row_codec::ROW_VERSION;

/// This many consecutive log entries share a row of touches, so that few rows reach the disk.
const ENTRIES_PER_ROW: u64 = 32;
/// A longer row is not appended to.
const SHARED_ROW_BYTES_MAX: usize = 8 << 10;

impl Namespace<'_> {
    /// Notes a change by the executing command.
    pub(crate) fn note_touched(&mut self, item: impl FnOnce() -> Touched) {
        if self.is_recording {
            self.command.touched.push(item());
        }
    }

    /// Writes what the command has touched.
    pub(crate) fn record_touched(&mut self) -> Result<(), Error> {
        if self.command.touched.is_empty() {
            return Ok(());
        }
        let mut items = std::mem::take(&mut self.command.touched);
        items.sort_unstable();
        items.dedup();
        let mut key = keys::touches(self.moment, self.index.0 - self.index.0 % ENTRIES_PER_ROW);
        let mut value = self.store.get(&key)?;
        if value.as_ref().is_some_and(|value| value.len() > SHARED_ROW_BYTES_MAX) {
            key = keys::touches(self.moment, self.index.0);
            value = self.store.get(&key)?;
        }
        let value = items
            .iter()
            .fold(value.unwrap_or_else(|| vec![ROW_VERSION]), rows::append);
        self.put(key, value)
    }

    /// Updates the name rows for a change of the directory entry with this key. `unsaved` is its old value, unless
    /// history has saved that, whose name row then stays. `new` is its new value, with the moment from which it holds.
    pub(super) fn index_entry(
        &mut self,
        key: &[u8],
        unsaved: Option<&[u8]>,
        new: Option<(&[u8], Moment)>,
    ) -> Result<(), Error> {
        if let Some(old) = unsaved {
            self.remove(&index::name_key(key, old, past::since(key, old))?)?;
        }
        new.map_or(Ok(()), |(new, since)| {
            self.put(index::name_key(key, new, since)?, Vec::new())
        })
    }

    /// Drops the name row of a past row that is being dropped.
    pub(super) fn unindex(&mut self, version: &Version) -> Result<(), Error> {
        let Some(key) = version.name_key()? else { return Ok(()) };
        // An entry that was rewritten while history was off has lost its stamp, and may share the row.
        if version.row.since == Moment::ZERO
            && let Some(live) = self.store.get(&version.key)?
            && index::name_key(&version.key, &live, past::since(&version.key, &live))? == key
        {
            return Ok(());
        }
        self.remove(&key)
    }

    /// Has ticks give name rows to all existing entries.
    pub(super) fn begin_index(&mut self, since: Moment) -> Result<(), Error> {
        self.put(
            keys::index(),
            rows::encode(&Index {
                since,
                position: Some(vec![keys::DIRENT]),
            }),
        )
    }

    /// Drops touches that have left the window.
    pub(crate) fn beat_index(&mut self) -> Result<(), Error> {
        if !self.is_recording {
            return Ok(());
        }
        let Some(mut state) = index::state(self.store)? else {
            return self.begin_index(self.moment);
        };
        let horizon = history::retention(self.store)?.horizon;
        // Do not start at the first key, where the store would have to skip all rows that it has deleted lately.
        let mut from = keys::touches(state.since, 0);
        for _ in 0..self.step_rows {
            let Some((key, _)) = self.store.scan(&[keys::TOUCHES], &from, 1)?.pop() else {
                break;
            };
            let moment = keys::moment_of_touches(&key)?;
            if moment > horizon {
                break;
            }
            self.remove(&key)?;
            (state.since, from) = (moment, key_after(&key));
        }
        self.put(keys::index(), rows::encode(&state))
    }

    /// Continues building the index, or removing it if history is off.
    pub(crate) fn step_index(&mut self) -> Result<(), Error> {
        let Some(Index { since, position }) = index::state(self.store)? else {
            return Ok(());
        };
        if !self.is_recording {
            return self.remove_index();
        }
        let Some(from) = position else { return Ok(()) };
        // The live entries come first: one that is replaced before its turn is then found among the past ones.
        let past_entries = past::prefix(&[keys::DIRENT]);
        let is_live = from < past_entries;
        let page = self.store.scan(
            if is_live { &[keys::DIRENT] } else { &past_entries },
            &from,
            self.step_rows,
        )?;
        for (key, value) in &page {
            let name = match is_live {
                true => Some(index::name_key(key, value, past::since(key, value))?),
                false => Version::decode(key, value)?.name_key()?,
            };
            name.map_or(Ok(()), |name| self.put(name, Vec::new()))?;
        }
        let next = page
            .last()
            .filter(|_| page.len() == self.step_rows)
            .map(|(last, _)| key_after(last));
        let position = next.or(is_live.then_some(past_entries));
        self.put(keys::index(), rows::encode(&Index { since, position }))
    }

    fn remove_index(&mut self) -> Result<(), Error> {
        for kind in [keys::NAME, keys::TOUCHES] {
            let page = self.store.scan(&[kind], &[], self.step_rows)?;
            if !page.is_empty() {
                return page.iter().try_for_each(|(key, _)| self.remove(key));
            }
        }
        self.remove(&keys::index())
    }
}
