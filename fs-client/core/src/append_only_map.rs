//! An append-only map with lock-free reads.

use std::sync::OnceLock;

/// Most entries that can be added after construction; they are searched linearly.
const ADDED_MAX: usize = 1024;

/// An append-only map. Reads take no lock, and entries never move, so references stay valid while others are added.
#[derive(Debug)]
pub struct AppendOnlyMap<K, V> {
    /// The initial entries, sorted by key.
    first: Box<[(K, V)]>,
    /// The head of a linked list of the entries that were added later.
    added: OnceLock<Box<ListNode<K, V>>>,
}

#[derive(Debug)]
struct ListNode<K, V> {
    key: K,
    value: V,
    next: OnceLock<Box<ListNode<K, V>>>,
}

impl<K: Ord, V> AppendOnlyMap<K, V> {
    /// The value of a key.
    #[must_use]
    pub fn get(&self, key: &K) -> Option<&V> {
        match self.first.binary_search_by(|(known, _)| known.cmp(key)) {
            Ok(at) => Some(&self.first[at].1),
            Err(_) => self.added().find(|added| added.key == *key).map(|added| &added.value),
        }
    }

    /// True if the key has a value.
    #[must_use]
    pub fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    /// Adds an entry. Returns false and changes nothing if the key exists or the map is full.
    pub fn add(&self, key: K, value: V) -> bool {
        if self.first.binary_search_by(|(known, _)| known.cmp(&key)).is_ok() {
            return false;
        }
        let mut adding = Box::new(ListNode {
            key,
            value,
            next: OnceLock::new(),
        });
        let mut slot = &self.added;
        // Walk the list and try to set each link. Of concurrent callers only one succeeds; the others check its key and
        // move on.
        for _ in 0..ADDED_MAX {
            match slot.set(adding) {
                Ok(()) => return true,
                Err(refused) => adding = refused,
            }
            match slot.get() {
                Some(there) if there.key != adding.key => slot = &there.next,
                _ => return false,
            }
        }
        false
    }

    /// All entries: the initial ones by key, then the others in insertion order.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        let first = self.first.iter().map(|(key, value)| (key, value));
        first.chain(self.added().map(|added| (&added.key, &added.value)))
    }

    /// All keys.
    pub fn keys(&self) -> impl Iterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    /// All values.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    fn added(&self) -> impl Iterator<Item = &ListNode<K, V>> {
        std::iter::successors(self.added.get(), |added| added.next.get()).map(|added| &**added)
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for AppendOnlyMap<K, V> {
    /// The last value of a duplicate key wins.
    fn from_iter<T: IntoIterator<Item = (K, V)>>(entries: T) -> Self {
        let sorted: std::collections::BTreeMap<K, V> = entries.into_iter().collect();
        AppendOnlyMap {
            first: sorted.into_iter().collect(),
            added: OnceLock::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_found_where_they_were_put_and_never_replaced() {
        let map: AppendOnlyMap<u16, &str> = [(3, "three"), (1, "one")].into_iter().collect();
        let one = map.get(&1);
        assert!(map.add(2, "two") && map.add(0, "zero"));
        assert!(!map.add(1, "another") && !map.add(2, "another"));
        assert_eq!(
            (one, map.get(&2), map.get(&0), map.get(&4)),
            (Some(&"one"), Some(&"two"), Some(&"zero"), None)
        );
        assert_eq!(map.keys().copied().collect::<Vec<_>>(), [1, 3, 2, 0]);
        assert!(map.contains_key(&0) && !map.contains_key(&7));
    }

    #[test]
    fn entries_that_are_added_at_once_are_all_there_once() {
        let map: AppendOnlyMap<u32, u32> = AppendOnlyMap::from_iter([]);
        let added: usize = std::thread::scope(|scope| {
            let add = |_| scope.spawn(|| (0..100).filter(|&key| map.add(key, key)).count());
            let adding: Vec<_> = (0..4).map(add).collect();
            adding.into_iter().map(|thread| thread.join().unwrap_or_default()).sum()
        });
        assert_eq!((added, map.values().count()), (100, 100));
        assert!((0..100).all(|key| map.get(&key) == Some(&key)));
    }

    #[test]
    fn map_is_bounded() {
        let map: AppendOnlyMap<usize, ()> = AppendOnlyMap::from_iter([]);
        assert_eq!((0..2 * ADDED_MAX).filter(|&key| map.add(key, ())).count(), ADDED_MAX);
    }
}
