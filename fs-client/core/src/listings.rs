//! Complete listings of small directories, for negative lookups: a name that is not listed does not exist.
//!
//! A listing describes one version of a directory ([`metadata::wire::types::Attr::data_version`] counts added and
//! removed names), so it needs no invalidation: it is used while the directory's cached attributes have that version.
//! This client's updates keep it current: if the version grew by exactly the number of names that this client added or
//! removed, no other client has added or removed any.
//!
//! A listing is nevertheless dropped when its group's stream of invalidations ends. A tenant's new rights reveal names
//! without changing the version, and the node then ends the connection.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use metadata::wire::types::InodeId;
use multicast::command::Key;
use multicast::ids::{GroupId, LogIndex};
use parking_lot::Mutex;

/// Most names in a listing that is fetched.
pub const ASKED_MAX: u64 = 1000;
/// Most names in a cached listing. One that this client's updates grow beyond that is dropped.
const NAMES_MAX: usize = 4096;
/// Most listings cached; the least used are evicted.
const LISTINGS_MAX: usize = 512;
/// Most names in all listings together, at about 80 bytes each.
const TOTAL_MAX: usize = 200_000;
/// Most misses needed before a listing is fetched again. Reached in directories that others keep changing.
const MISS_THRESHOLD_MAX: u32 = 64;
/// A listing with this many hits was worth fetching.
const USEFUL_HITS: u32 = 4;

type CacheKey = (GroupId, Key);

/// A bounded cache of complete directory listings.
#[derive(Debug)]
pub struct Listings {
    slots: quick_cache::sync::Cache<CacheKey, Arc<Mutex<Listing>>>,
    miss_counters: quick_cache::sync::Cache<CacheKey, Arc<Mutex<MissCounter>>>,
    /// The number of names in all listings together.
    total: Arc<AtomicUsize>,
}

/// The names of one directory.
#[derive(Debug)]
struct Listing {
    dir: InodeId,
    version: u64,
    /// The index at which the listing was read, or that of the last update applied to it.
    as_of: LogIndex,
    /// Number of names that this client has added or removed since `version`.
    pending: u64,
    names: HashSet<Box<[u8]>>,
    /// How many lookups the listing has answered.
    hits: u32,
    /// Shared with `Listings::total`.
    total: Arc<AtomicUsize>,
}

/// Lookups of absent names since a directory's listing was last fetched, and how many trigger the next fetch.
#[derive(Debug)]
struct MissCounter {
    misses: u32,
    threshold: u32,
}

/// A name added to or removed from a directory.
#[derive(Clone, Copy, Debug)]
pub struct NameChange<'a> {
    /// The entry's name.
    pub name: &'a Bytes,
    /// True if the name was added, false if it was removed.
    pub is_there: bool,
}

impl Default for Listings {
    fn default() -> Self {
        Listings {
            slots: quick_cache::sync::Cache::new(LISTINGS_MAX),
            miss_counters: quick_cache::sync::Cache::new(LISTINGS_MAX),
            total: Arc::default(),
        }
    }
}

impl Listings {
    /// True if this version of the directory is known to lack the name.
    pub fn is_absent(&self, cache_key: CacheKey, dir: InodeId, version: u64, name: &[u8]) -> bool {
        let Some(slot) = self.slots.get(&cache_key) else {
            return false;
        };
        let mut listing = slot.lock();
        let knows = listing.dir == dir && listing.version == version && listing.pending == 0;
        let is_absent = knows && !listing.names.contains(name);
        listing.hits = listing.hits.saturating_add(u32::from(is_absent));
        is_absent
    }

    /// Records a lookup of an absent name. True if the caller should now fetch the listing. The threshold doubles with
    /// each fetch unless the listing proves useful.
    pub fn miss(&self, cache_key: CacheKey) -> bool {
        let counter = self.miss_counters.get(&cache_key).unwrap_or_else(|| {
            let new = Arc::new(Mutex::new(MissCounter {
                misses: 0,
                threshold: 1,
            }));
            self.miss_counters.insert(cache_key, new.clone());
            new
        });
        let was_useful = || {
            self.slots
                .get(&cache_key)
                .is_some_and(|slot| slot.lock().hits >= USEFUL_HITS)
        };
        let mut counter = counter.lock();
        counter.misses += 1;
        if counter.misses < counter.threshold && !was_useful() {
            return false;
        }
        counter.threshold = if was_useful() {
            1
        } else {
            (counter.threshold * 2).min(MISS_THRESHOLD_MAX)
        };
        counter.misses = 0;
        true
    }

    /// Caches a directory's complete listing, if there is room.
    pub fn put(&self, cache_key: CacheKey, dir: InodeId, version: u64, as_of: LogIndex, names: HashSet<Box<[u8]>>) {
        if self.total.fetch_add(names.len(), Ordering::Relaxed) + names.len() > TOTAL_MAX {
            self.total.fetch_sub(names.len(), Ordering::Relaxed);
            return;
        }
        let total = self.total.clone();
        let listing = Listing {
            dir,
            version,
            as_of,
            pending: 0,
            names,
            hits: 0,
            total,
        };
        self.slots.insert(cache_key, Arc::new(Mutex::new(listing)));
    }

    /// Drops the listings of a group's directories.
    pub fn forget_group(&self, group: GroupId) {
        self.slots.retain(|(home, _), _| *home != group);
    }

    /// Applies the name changes of this client's update, which executed at `index`. `version`: the directory's new
    /// version, if reported. `in_order`: the report came in the order of the stream that may have carried the listing.
    pub fn change(
        &self,
        cache_key: CacheKey,
        changes: &[NameChange<'_>],
        index: LogIndex,
        version: Option<u64>,
        in_order: bool,
    ) {
        let Some(slot) = self.slots.get(&cache_key) else { return };
        let mut listing = slot.lock();
        if version.is_some_and(|version| listing.is_at(version)) {
            // Another destination has already reported this update.
            listing.as_of = index.max(listing.as_of);
            return;
        }
        // The listing may or may not include a change that arrives out of order, so it must be dropped.
        let is_news = index > listing.as_of || (in_order && index == listing.as_of);
        if !is_news || !listing.change(changes, index, version) {
            drop(listing);
            self.slots.remove(&cache_key);
        }
    }
}

impl Listing {
    /// True if the listing is exactly that of `version`.
    fn is_at(&self, version: u64) -> bool {
        self.version == version && self.pending == 0
    }

    /// Applies the changes. False if the listing must be dropped: it has missed a change or exceeds a bound.
    fn change(&mut self, changes: &[NameChange<'_>], index: LogIndex, version: Option<u64>) -> bool {
        for change in changes {
            let (before, name) = (self.names.len(), &change.name[..]);
            if change.is_there {
                self.names.insert(name.into())
            } else {
                self.names.remove(name)
            };
            match self.names.len() {
                now if now > before => self.total.fetch_add(now - before, Ordering::Relaxed),
                now => self.total.fetch_sub(before - now, Ordering::Relaxed),
            };
        }
        self.as_of = index;
        self.pending += changes.len() as u64;
        if let Some(version) = version {
            if self.version + self.pending != version {
                return false;
            }
            self.version = version;
            self.pending = 0;
        }
        self.names.len() <= NAMES_MAX && self.total.load(Ordering::Relaxed) <= TOTAL_MAX
    }
}

impl Drop for Listing {
    fn drop(&mut self) {
        self.total.fetch_sub(self.names.len(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    const DIR: InodeId = InodeId(7);
    const PLACE: CacheKey = (GroupId(1), Key(9));

    fn name(number: u8) -> Bytes {
        Bytes::from(vec![b'a' + number])
    }

    #[derive(Clone, Debug)]
    enum Step {
        /// A change by this client or another; the reply may lack the version.
        Change {
            name: u8,
            own: bool,
            told: bool,
        },
        List,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            6 => (0..5_u8, prop::bool::weighted(0.8), any::<bool>())
                .prop_map(|(name, own, told)| Step::Change { name, own, told }),
            1 => Just(Step::List),
        ]
    }

    proptest! {
        #[test]
        fn name_that_is_there_is_never_absent(steps in proptest::collection::vec(step(), 1..60)) {
            let listings = Listings::default();
            let (mut names, mut version, mut answered) = (BTreeSet::new(), 0_u64, 0);
            for step in steps {
                match step {
                    Step::Change { name: number, own, told } => {
                        let is_there = names.insert(number) || !names.remove(&number);
                        version += 1;
                        if own {
                            let changes = [NameChange { name: &name(number), is_there }];
                            listings.change(PLACE, &changes, LogIndex(version), told.then_some(version), true);
                        }
                    }
                    Step::List => {
                        let held = names.iter().map(|number| name(*number)[..].into()).collect();
                        listings.put(PLACE, DIR, version, LogIndex(version), held);
                    }
                }
                for number in 0..5 {
                    let absent = listings.is_absent(PLACE, DIR, version, &name(number));
                    answered += u32::from(absent);
                    prop_assert!(!absent || !names.contains(&number));
                }
            }
            let _ = answered;
            drop(listings.slots.remove(&PLACE));
            prop_assert_eq!(listings.total.load(Ordering::Relaxed), 0);
        }
    }

    #[test]
    fn listing_is_carried_on_by_own_updates_and_lost_to_others() {
        let listings = Listings::default();
        listings.put(PLACE, DIR, 3, LogIndex(10), [name(0)[..].into()].into());
        let absent = |version, number| listings.is_absent(PLACE, DIR, version, &name(number));
        let came = |number, index, version| {
            let changes = [NameChange {
                name: &name(number),
                is_there: true,
            }];
            listings.change(PLACE, &changes, LogIndex(index), version, true);
        };
        assert!(absent(3, 1) && !absent(3, 0) && !absent(4, 1));
        came(1, 11, Some(4));
        assert!(absent(4, 2) && !absent(4, 1));
        came(2, 12, None);
        assert!(!absent(4, 3) && !absent(5, 3), "not known until the version is");
        came(3, 13, Some(6));
        assert!(absent(6, 4));
        came(4, 14, Some(8));
        assert!(!absent(8, 5), "another client changed the directory");
    }

    #[test]
    fn listing_is_asked_for_less_often_where_it_is_of_no_use() {
        let listings = Listings::default();
        let asked = (0..1000).filter(|_| listings.miss(PLACE)).count();
        assert!((6..30).contains(&asked), "{asked}");
        listings.put(PLACE, DIR, 1, LogIndex(1), HashSet::new());
        (0..USEFUL_HITS).for_each(|_| assert!(listings.is_absent(PLACE, DIR, 1, b"x")));
        assert!(listings.miss(PLACE));
    }
}
