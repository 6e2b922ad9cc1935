//! What diffs, the trash and the change feed need beside the past rows: what each moment has touched, and the names of
//! an inode.
//!
//! A *name row* stands for one version of a directory entry, live or past, so saving an entry costs none. Readers confirm
//! each in the directory, which makes a surplus one harmless.
//!
//! *Touches* list the inodes and names that a moment has changed. For moments without touches, a scan derives the same
//! items from the rows' *stamps*, the moments at which they were written and replaced.

use bytes::Bytes;
use multicast::Moment;
use serde::{Deserialize, Serialize};

use super::past::{self, Version};
use super::{AsOf, is_readable, recorder, retention};
use crate::error::Error;
use crate::rows::store::{Store, key_after};
use crate::rows::{self, Counters, ListingRow, keys};
use crate::wire::history::{Touched, TouchedPage};
use crate::wire::outcome::Errno;
use crate::wire::row_codec::ROW_VERSION;
use crate::wire::types::InodeId;
use crate::wire::values::{DirentRow, InodeRow};

/// Of an inode's names, this many of the newest versions are examined.
pub const NAME_VERSIONS_MAX: usize = 1024;
/// A page ends once it has this many items, or has scanned this many rows.
pub const PAGE_ITEMS: usize = 2048;
/// Rows of touches that are read together. One may hold a whole batch of a journal.
const TOUCH_ROWS_AT_ONCE: usize = 4;
/// The rows whose stamps tell what has changed where no touches are kept, in the order of the scan.
const SCANNED: [&[u8]; 3] = [&[keys::DIRENT], &[keys::PAST, keys::INODE], &[keys::PAST, keys::DIRENT]];
/// The position at which a scan begins, even in a group that has the touches.
pub const SCAN: &[u8] = SCANNED[0];

/// The state of a group's index. Present while there may be name rows or touches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Index {
    /// The touches of all later moments are recorded.
    pub since: Moment,
    /// The key from which entries that are older than the index still need their name rows.
    pub position: Option<Vec<u8>>,
}

impl TouchedPage {
    /// True if the next page comes from a scan. Every scan has several pages.
    #[must_use]
    pub fn continues_scan(&self) -> bool {
        self.next
            .as_ref()
            .is_some_and(|next| next.first() != Some(&keys::TOUCHES))
    }
}

/// Reads the state of the index.
pub(crate) fn state(store: &dyn Store) -> Result<Option<Index>, Error> {
    rows::read(store, &keys::index())
}

/// The key of the name row for a version of a directory entry.
pub(crate) fn name_key(key: &[u8], value: &[u8], since: Moment) -> Result<Vec<u8>, Error> {
    let DirentRow { node, cookie } = rows::decode(key, value)?;
    Ok(keys::name(node.ino, since, keys::inode_of(key)?, cookie))
}

/// The items of a row of touches, which are appended without being decoded.
pub(crate) fn decode_touches(key: &[u8], value: &[u8]) -> Result<Vec<Touched>, Error> {
    let corrupt = || Error::CorruptRow { key: key.to_vec() };
    let (mut items, mut rest) = (Vec::new(), value.strip_prefix(&[ROW_VERSION]).ok_or_else(corrupt)?);
    while !rest.is_empty() {
        let (item, after) = postcard::take_from_bytes(rest).map_err(|_| corrupt())?;
        items.push(item);
        rest = after;
    }
    Ok(items)
}

/// What was touched after `from` and up to `to`, from a position on. Outside the window that takes a scan of all names.
pub(crate) fn touched(
    store: &dyn Store,
    (from, to): (Moment, Moment),
    position: &[u8],
) -> Result<Result<TouchedPage, Errno>, Error> {
    let (since, retention) = (recorder(store)?.and_then(|recorder| recorder.since), retention(store)?);
    if retention.version == 0 && rows::read(store, &keys::counters())?.is_some_and(|all: Counters| all.inodes == 0) {
        // The group is being created. Its answer waits until it has history, and with that beats.
        return Ok(Ok(TouchedPage {
            since: Moment::MAX,
            ..TouchedPage::default()
        }));
    }
    let Some(since) = since.filter(|_| from <= to && retention.keeps(from) && retention.keeps(to)) else {
        return Ok(Err(Errno::OutOfRange));
    };
    let mut page = TouchedPage {
        since,
        ..TouchedPage::default()
    };
    let is_recorded = state(store)?.is_some_and(|index| index.since <= from.max(since));
    match position.first() {
        _ if from == to => {}
        None | Some(&keys::TOUCHES) if is_recorded => read_touches(store, (from, to), position, &mut page)?,
        // The touches were dropped meanwhile.
        Some(&keys::TOUCHES) => scan_stamps(store, &[], &mut page)?,
        _ => scan_stamps(store, position, &mut page)?,
    }
    page.items.retain(|(moment, _)| from < *moment && *moment <= to);
    Ok(Ok(page))
}

fn read_touches(
    store: &dyn Store,
    (from, to): (Moment, Moment),
    position: &[u8],
    page: &mut TouchedPage,
) -> Result<(), Error> {
    let mut start = keys::touches(from.next(), 0).max(position.to_vec());
    while page.items.len() < PAGE_ITEMS {
        let rows = store.scan(&[keys::TOUCHES], &start, TOUCH_ROWS_AT_ONCE)?;
        for (key, value) in &rows {
            let moment = keys::moment_of_touches(key)?;
            if moment > to {
                return Ok(());
            }
            page.items
                .extend(decode_touches(key, value)?.into_iter().map(|item| (moment, item)));
            start = key_after(key);
        }
        if rows.len() < TOUCH_ROWS_AT_ONCE {
            return Ok(());
        }
    }
    page.next = Some(start.into());
    Ok(())
}

/// Fills a page without touches, from a scan of the `SCANNED` rows. This finds every change, because a row that differs
/// between two kept moments has a version that ends or begins between them.
fn scan_stamps(store: &dyn Store, position: &[u8], page: &mut TouchedPage) -> Result<(), Error> {
    let part = SCANNED.iter().rposition(|prefix| *prefix <= position).unwrap_or(0);
    let rows = store.scan(SCANNED[part], position, PAGE_ITEMS)?;
    let entry = |key: &[u8]| Ok::<_, Error>((keys::inode_of(key)?, Bytes::copy_from_slice(&key[9..])));
    for (key, value) in &rows {
        if key[0] == keys::DIRENT {
            let (dir, name) = entry(key)?;
            page.items.push((past::since(key, value), Touched::Added(dir, name)));
            continue;
        }
        let version = Version::decode(key, value)?;
        if version.key[0] == keys::INODE {
            page.items.push((version.until, Touched::Inode(version.ino())));
        } else {
            let (dir, name) = entry(&version.key)?;
            page.items.push((version.row.since, Touched::Added(dir, name.clone())));
            page.items.push((version.until, Touched::Removed(dir, name)));
        }
    }
    page.next = match rows.last().filter(|_| rows.len() == PAGE_ITEMS) {
        Some((last, _)) => Some(key_after(last).into()),
        None => SCANNED.get(part + 1).map(|prefix| Bytes::from_static(prefix)),
    };
    Ok(())
}

/// The names that an inode had at a moment in this group's directories. `Busy` while older entries are being indexed.
pub(crate) fn names(
    store: &dyn Store,
    ino: InodeId,
    moment: Moment,
) -> Result<Result<Vec<(InodeId, Bytes)>, Errno>, Error> {
    if !is_readable(store, moment)? {
        return Ok(Err(Errno::OutOfRange));
    }
    if state(store)?.is_none_or(|index| index.position.is_some()) {
        return Ok(Err(Errno::Busy));
    }
    let (then, mut names) = (AsOf::new(store, moment), Vec::new());
    let links = rows::read(&then, &keys::inode(ino))?.map(|row: InodeRow| row.attr.name_count());
    let start = keys::name(ino, moment, InodeId(0), 0);
    for (key, _) in store.scan(&keys::of_inode(keys::NAME, ino), &start, NAME_VERSIONS_MAX)? {
        let (_, dir, cookie) = keys::fields_of_name(&key)?;
        let Some(ListingRow { name, node }) = rows::read(&then, &keys::listing(dir, cookie))? else {
            continue;
        };
        // Entries without their directory are copies ahead of its move, or left behind by it.
        if node.ino == ino && !names.contains(&(dir, name.clone())) && then.get(&keys::inode(dir))?.is_some() {
            names.push((dir, name));
        }
        if links == Some(names.len()) {
            break;
        }
    }
    Ok(Ok(names))
}
