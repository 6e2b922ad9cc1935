//! The rows of a past moment.
//!
//! A key's value at a moment is in the first *past row* of that key that was replaced after the moment, or else in the
//! live row. If that version was itself written after the moment, the key did not exist then. A scan merges the live
//! rows with the past rows, which sort alike.

use std::collections::VecDeque;

use multicast::Moment;

use super::past::{self, Version};
use crate::error::Error;
use crate::rows::store::{Row, Store};

/// Past rows that a scan reads together.
const PAGE: usize = 64;

/// A store whose inodes are as they were at the end of a moment. Other rows are the present ones.
pub struct AsOf<'s> {
    store: &'s dyn Store,
    moment: Moment,
}

impl<'s> AsOf<'s> {
    /// The moment must be [readable](super::is_readable).
    pub fn new(store: &'s dyn Store, moment: Moment) -> Self {
        AsOf { store, moment }
    }
}

impl Store for AsOf<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let live = self.store.get(key)?;
        if !past::is_versioned(key) {
            return Ok(live);
        }
        let live = live.filter(|value| past::since(key, value) <= self.moment);

        // A live row that is old enough is the answer. An xattr has no stamp to tell its age, so its past rows decide.
        if live.is_some() && key[0] != crate::rows::keys::XATTR {
            return Ok(live);
        }
        Ok(past::first_after(self.store, key, self.moment)?.map_or(live, |version| version.value_at(self.moment)))
    }

    /// `prefix` must have at least the byte of the kind.
    fn scan(&self, prefix: &[u8], start: &[u8], limit: usize) -> Result<Vec<Row>, Error> {
        if !past::is_versioned(prefix) {
            return self.store.scan(prefix, start, limit);
        }
        let start = start.max(prefix);
        let mut replaced = Replaced::new(self, prefix, start);
        let (mut rows, mut from) = (Vec::new(), start.to_vec());
        while rows.len() < limit {
            // Not fewer than a page: most of the live rows may be too new.
            let wanted = (limit - rows.len()).max(if from == start { 1 } else { PAGE });
            let page = self.store.scan(prefix, &from, wanted)?;
            let end = page.last().filter(|_| page.len() == wanted).map(|(key, _)| key.clone());
            for (key, value) in page {
                let was_replaced = replaced.take_through(Some(&key), &mut rows, limit)?;
                if !was_replaced && past::since(&key, &value) <= self.moment {
                    rows.push((key, value));
                }
            }
            let Some(end) = end else {
                replaced.take_through(None, &mut rows, limit)?;
                break;
            };
            from = [end.as_slice(), &[0]].concat();
        }
        rows.truncate(limit);
        Ok(rows)
    }
}

/// Goes through the keys that were changed after a moment, each with its first version that ended after it.
struct Replaced<'a> {
    of: &'a AsOf<'a>,
    prefix: Vec<u8>,
    /// Where the next page begins; `None` at the end.
    from: Option<Vec<u8>>,
    found: VecDeque<Version>,
}

impl<'a> Replaced<'a> {
    fn new(of: &'a AsOf<'a>, prefix: &[u8], start: &[u8]) -> Self {
        Replaced {
            of,
            prefix: past::prefix(prefix),
            from: Some(past::prefix(start)),
            found: VecDeque::new(),
        }
    }

    /// Adds to `rows` the past values of the changed keys up to and including `last` (all if `None`), until there are
    /// `limit` rows. True if `last` itself was changed, so that its live row does not apply.
    fn take_through(&mut self, last: Option<&[u8]>, rows: &mut Vec<Row>, limit: usize) -> Result<bool, Error> {
        while rows.len() < limit {
            let is_beyond = |from: &Vec<u8>| last.is_some_and(|last| *from > past::key(last, Moment::MAX));
            if self.found.is_empty()
                && let Some(from) = self.from.take_if(|from| !is_beyond(from))
            {
                self.read_page(&from)?;
                continue;
            }
            if self
                .found
                .front()
                .is_some_and(|version| last.is_some_and(|last| *version.key > *last))
            {
                break;
            }
            let Some(version) = self.found.pop_front() else { break };
            let is_last = last == Some(&version.key);
            rows.extend(version.value_at(self.of.moment).map(|value| (version.key, value)));
            if is_last {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn read_page(&mut self, from: &[u8]) -> Result<(), Error> {
        let page = self.of.store.scan(&self.prefix, from, PAGE)?;
        for (past, value) in &page {
            let version = Version::decode(past, value)?;
            let is_later = version.until > self.of.moment;
            // A key may have a version for every second, so the next page skips those that cannot matter.
            let skip_to = if is_later { Moment::MAX } else { self.of.moment.next() };
            self.from = Some(
                [
                    past::key(&version.key, skip_to),
                    if is_later { vec![0] } else { Vec::new() },
                ]
                .concat(),
            );
            if is_later && self.found.back().is_none_or(|known| known.key != version.key) {
                self.found.push_back(version);
            }
        }
        self.from.take_if(|_| page.len() < PAGE);
        Ok(())
    }
}
