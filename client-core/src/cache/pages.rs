//! Listings as they were read, page by page: who lists a directory again asks nobody until one of its entries changes.
//!
//! Every change of an entry touches the key of its directory (see [`metadata::footprint`]), and whoever has read a page is
//! told of that once. So all pages of a directory go together, and while they are here its entries have not changed. Of each
//! directory the pages from its beginning on are kept, each behind the one before.

use std::sync::Arc;

use bytes::BytesMut;
use metadata::footprint::key_inode;
use metadata::read::ListEntry;
use metadata::types::InodeId;
use multicast::ids::GroupId;
use quick_cache::{DefaultHashBuilder, OptionsBuilder, Weighter};

use super::{Cache, CacheKey, Fill, Stamp};

/// All pages together, about; at the bound the least used directories go.
const BYTES_MAX: u64 = 8 << 20;
/// Those of one directory: of a larger one only its first ones stay.
const DIRECTORY_BYTES_MAX: u64 = BYTES_MAX / 4;
/// So many directories are expected; there may be more.
const DIRECTORIES: usize = 256;

/// Entries of a directory, one behind the other.
#[derive(Debug)]
pub struct Page {
    /// The cookie behind which they begin.
    pub after: u64,
    /// In the order of their cookies.
    pub entries: Vec<ListEntry>,
    /// There are no more behind them.
    pub end: bool,
    /// Attributes were asked for.
    pub plus: bool,
}

impl Page {
    /// True if what comes behind `after` is in this page, or it is known that nothing does.
    #[must_use]
    pub fn holds(&self, after: u64) -> bool {
        match self.entries.last() {
            _ if after == self.after => true,
            Some(last) => after > self.after && (after < last.cookie || (after == last.cookie && self.end)),
            None => false,
        }
    }

    /// The entries behind `after`.
    #[must_use]
    pub fn rest(&self, after: u64) -> &[ListEntry] {
        let first = self.entries.partition_point(|entry| entry.cookie <= after);
        &self.entries[first..]
    }

    /// The same to be kept: without attributes, which change by themselves, and without the frame that it came in.
    fn to_keep(after: u64, entries: &[ListEntry], end: bool) -> Page {
        let mut names = BytesMut::with_capacity(entries.iter().map(|entry| entry.name.len()).sum());
        let keep = |entry: &ListEntry| {
            names.extend_from_slice(&entry.name);
            ListEntry { name: names.split().freeze(), attr: None, ..*entry }
        };
        Page { after, entries: entries.iter().map(keep).collect(), end, plus: false }
    }

    fn bytes(&self) -> u64 {
        let names: usize = self.entries.iter().map(|entry| entry.name.len()).sum();
        (size_of::<Page>() + self.entries.len() * size_of::<ListEntry>() + names) as u64
    }
}

/// The beginning of one directory, or all of it.
#[derive(Debug)]
pub(super) struct DirectoryPages {
    dir: InodeId,
    pages: Vec<(Stamp, Arc<Page>)>,
    bytes: u64,
}

/// Directories with their pages. Bounded.
pub(super) type Pages = quick_cache::sync::Cache<CacheKey, Arc<DirectoryPages>, PagesWeight>;

#[derive(Clone, Debug)]
pub(super) struct PagesWeight;

impl Weighter<CacheKey, Arc<DirectoryPages>> for PagesWeight {
    fn weight(&self, _cache_key: &CacheKey, known: &Arc<DirectoryPages>) -> u64 {
        known.bytes
    }
}

/// None yet.
pub(super) fn no_pages() -> Pages {
    // One part, or a directory could take no more than its part has.
    let mut options = OptionsBuilder::new();
    options.shards(1).estimated_items_capacity(DIRECTORIES).weight_capacity(BYTES_MAX);
    let options = options.build().expect("all that must be set is");
    Pages::with_options(options, PagesWeight, DefaultHashBuilder::default(), Default::default())
}

impl Cache {
    /// What comes behind `after` in a directory of `group`, if known. Without attributes.
    #[must_use]
    pub fn page(&self, group: GroupId, dir: InodeId, after: u64) -> Option<Arc<Page>> {
        let usable = self.usable(group)?;
        let known = self.pages.get(&(group, key_inode(dir))).filter(|known| known.dir == dir)?;
        let (stamp, page) = known.pages.iter().find(|(_, page)| page.holds(after))?;
        self.is_valid(group, usable, stamp).then(|| page.clone())
    }
}

impl Fill<'_> {
    /// Entries of a directory behind `after`, up to its `end` or not. Kept if they are the next ones.
    pub fn page(&self, dir: InodeId, after: u64, entries: &[ListEntry], end: bool) {
        let Fill { cache, group, stamp, .. } = self;
        if cache.is_mute || !stamp.subscribed {
            return;
        }
        let cache_key = (*group, key_inode(dir));
        let floor = cache.progress.floor(*group);
        let is_usable = |(known, _): &(Stamp, _)| known.epoch == stamp.epoch && known.asked >= floor;
        let known = cache.pages.peek(&cache_key).filter(|known| known.dir == dir && known.pages.iter().all(is_usable));
        let (mut pages, mut bytes) = known.map_or((Vec::new(), 0), |known| (known.pages.clone(), known.bytes));
        let next = match pages.last() {
            None => Some(0),
            Some((_, last)) if last.end => None,
            Some((_, last)) => last.entries.last().map(|entry| entry.cookie),
        };
        if next != Some(after) {
            return;
        }
        let page = Page::to_keep(after, entries, end);
        bytes += page.bytes();
        if bytes <= DIRECTORY_BYTES_MAX {
            pages.push((*stamp, Arc::new(page)));
            cache.pages.insert(cache_key, Arc::new(DirectoryPages { dir, pages, bytes }));
        }
    }
}
