//! Cached readdir pages: listing a directory again needs no request until one of its entries changes.
//!
//! Every change of an entry touches its directory's key (see [`metadata::wire::footprint`]), and a client that has read
//! a page gets one invalidation for that key. So all pages of a directory are dropped together, and while they are
//! cached its entries are unchanged. Only consecutive pages from the start of a directory are cached.
//!
//! The names of a page also answer lookups. The session is not subscribed to their own keys, but any change of a name
//! invalidates the directory's key. A *cookie* is an entry's stable position in its directory's listing.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use metadata::wire::footprint::{key_dirent, key_inode};
use metadata::wire::read::ListEntry;
use metadata::wire::types::InodeId;
use multicast::ids::GroupId;
use quick_cache::{DefaultHashBuilder, OptionsBuilder, Weighter};

use super::{Cache, CacheKey, Fill, NameSlot, Stamp};

/// Approximate bound on all pages together; the least used directories are evicted.
const BYTES_MAX: u64 = 8 << 20;
/// Bound per directory; a larger one has only its first pages cached.
const DIRECTORY_BYTES_MAX: u64 = BYTES_MAX / 4;
/// Expected number of directories: a sizing hint, not a limit.
const DIRECTORIES: usize = 256;

/// Consecutive entries of a directory.
#[derive(Debug)]
pub struct Page {
    /// The page starts after this cookie.
    pub after: u64,
    /// The entries, sorted by cookie.
    pub entries: Vec<ListEntry>,
    /// This is the directory's last page.
    pub end: bool,
    /// Attributes were asked for.
    pub plus: bool,
}

impl Page {
    /// True if this page has the entries that follow cookie `after`, or shows that there are none.
    #[must_use]
    pub fn holds(&self, after: u64) -> bool {
        match self.entries.last() {
            _ if after == self.after => true,
            Some(last) => after > self.after && (after < last.cookie || (after == last.cookie && self.end)),
            None => false,
        }
    }

    /// The entries that follow cookie `after`.
    #[must_use]
    pub fn rest(&self, after: u64) -> &[ListEntry] {
        let first = self.entries.partition_point(|entry| entry.cookie <= after);
        &self.entries[first..]
    }

    /// A copy for the cache. Omits attributes, which change independently, and does not keep the reply's frame alive.
    fn to_keep(after: u64, entries: &[ListEntry], end: bool) -> Page {
        let mut names = BytesMut::with_capacity(entries.iter().map(|entry| entry.name.len()).sum());
        let keep = |entry: &ListEntry| {
            names.extend_from_slice(&entry.name);
            ListEntry {
                name: names.split().freeze(),
                attr: None,
                ..*entry
            }
        };
        Page {
            after,
            entries: entries.iter().map(keep).collect(),
            end,
            plus: false,
        }
    }

    fn bytes(&self) -> u64 {
        let names: usize = self.entries.iter().map(|entry| entry.name.len()).sum();
        (size_of::<Page>() + self.entries.len() * size_of::<ListEntry>() + names) as u64
    }
}

/// Consecutive pages from the start of one directory.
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

/// An empty page cache.
pub(super) fn no_pages() -> Pages {
    // One shard, because an entry cannot be larger than its shard.
    let mut options = OptionsBuilder::new();
    options
        .shards(1)
        .estimated_items_capacity(DIRECTORIES)
        .weight_capacity(BYTES_MAX);
    let options = options.build().expect("all required cache options are set");
    Pages::with_options(options, PagesWeight, DefaultHashBuilder::default(), Default::default())
}

impl Cache {
    /// The cached page that continues a directory of `group` after cookie `after`. It has no attributes.
    #[must_use]
    pub fn page(&self, group: GroupId, dir: InodeId, after: u64) -> Option<Arc<Page>> {
        let usable = self.usable_for(group, dir)?;
        let known = self
            .pages
            .get(&(group, key_inode(dir)))
            .filter(|known| known.dir == dir)?;
        let (stamp, page) = known.pages.iter().find(|(_, page)| page.holds(after))?;
        self.is_valid(group, usable, stamp).then(|| page.clone())
    }
}

impl Fill<'_> {
    /// Caches the names of a page for lookups, until any entry of the directory changes.
    pub fn listed_names(&self, dir: InodeId, entries: &[ListEntry]) {
        let Fill {
            cache, group, stamp, ..
        } = *self;
        if cache.is_mute || !stamp.subscribed {
            return;
        }
        let home = self.mark((group, key_inode(dir)));
        for entry in entries {
            let cache_key = (group, key_dirent(dir, &entry.name));
            // A name with a subscription of its own outlasts changes of its neighbours.
            let is_better = |known: Arc<NameSlot>| {
                !self.is_newer(&known.stamp)
                    || (!known.is_listed && cache.noted_dirent(group, dir, &entry.name).is_some())
            };
            if !cache.names.peek(&cache_key).is_some_and(is_better) {
                let (name, dirent) = (Bytes::copy_from_slice(&entry.name), Some(entry.dirent));
                let slot = NameSlot {
                    stamp,
                    parent: dir,
                    name,
                    dirent,
                    home: home.clone(),
                    is_listed: true,
                };
                cache.names.insert(cache_key, Arc::new(slot));
            }
        }
    }

    /// Caches the entries that follow cookie `after`, if they continue the cached pages. `end` marks the last page.
    pub fn page(&self, dir: InodeId, after: u64, entries: &[ListEntry], end: bool) {
        let Fill {
            cache, group, stamp, ..
        } = self;
        if cache.is_mute || !stamp.subscribed {
            return;
        }
        let cache_key = (*group, key_inode(dir));
        let floor = cache.progress.floor(*group);
        let is_usable = |(known, _): &(Stamp, _)| known.epoch == stamp.epoch && known.asked >= floor;
        let known = cache
            .pages
            .peek(&cache_key)
            .filter(|known| known.dir == dir && known.pages.iter().all(is_usable));
        let (mut pages, mut bytes) = known.map_or((Vec::new(), 0), |known| (known.pages.clone(), known.bytes));

        // The cookie after which the next page must start; `None` if no page can follow.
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
            cache
                .pages
                .insert(cache_key, Arc::new(DirectoryPages { dir, pages, bytes }));
        }
    }
}
