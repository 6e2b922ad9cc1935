//! Detects programs that work through a directory which they have listed, such as `ls -l`, `find` or `cp -r`.
//!
//! Such a program misses the cache once per entry, and pays a round trip each time. The detector remembers recent
//! listings in chunks. After the second miss of a kind in a chunk it tells the driver to prefetch that kind for the
//! whole chunk; while a walk goes on, the first miss is enough. Prefetches are ordinary reads, so they cannot affect
//! consistency.
//!
//! A chunk is a run of consecutive entries. The kind of a miss is its `Demand`, and each kind is tracked separately.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use metadata::wire::footprint::{key_dirent, key_inode};
use metadata::wire::read::ListEntry;
use metadata::wire::types::{Dirent, InodeId, NodeRef};
use multicast::command::Key;
use multicast::ids::GroupId;

/// Entries that are prefetched together. More would save round trips, and waste more if the program stops early.
const CHUNK_ENTRIES: usize = 256;
/// Misses in an older listing are not taken for a walk.
const LISTING_AGE_MAX: Duration = Duration::from_secs(60);
/// A walk has ended when it has caused no prefetch for this long.
const WALK_PAUSE_MAX: Duration = Duration::from_secs(2);
/// A walk that has read files in this many chunks is *wide*: it will probably read all that it has listed.
const WIDE_CHUNKS_MIN: usize = 16;

/// The part of each entry that a walk needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Demand {
    /// Its name and attributes, by listing the directory again from the chunk on.
    Attributes,
    /// The lookup of its name, which stays cached while the walk changes the directory.
    Name,
    /// The map of a file, with its inline bytes.
    Content,
    /// The entries of a subdirectory.
    Listing,
}

/// Consecutive entries of a directory, as they were listed.
#[derive(Debug)]
pub struct Chunk {
    /// The listed directory.
    pub dir: NodeRef,
    /// The cookie that the chunk follows.
    pub after: u64,
    /// Names with their inodes.
    pub entries: Vec<(Bytes, Dirent)>,
    /// The entries' sizes, if they belong to a past state. Those never change, and the cache does not have them.
    pub past_sizes: BTreeMap<InodeId, u64>,
}

impl Chunk {
    fn keys(&self) -> impl Iterator<Item = Key> {
        self.entries
            .iter()
            .flat_map(|(name, dirent)| [key_dirent(self.dir.ino, name), key_inode(dirent.ino)])
    }
}

#[derive(Debug)]
struct TrackedChunk {
    chunk: Arc<Chunk>,
    listed_at: Duration,
    /// Indexed by [`Demand`].
    states: [ChunkState; 4],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ChunkState {
    Untouched,
    /// One entry, which has this key, has missed the cache.
    Missed(Key),
    Prefetched,
}

/// Recent listings and the cache misses in them. Times count from any fixed moment.
#[derive(Debug, Default)]
pub struct WalkDetector {
    entries_max: usize,
    /// The number of entries in all `chunks`.
    entries: usize,
    /// Oldest first. Chunks are numbered consecutively, and the first has the number `dropped`.
    chunks: VecDeque<TrackedChunk>,
    dropped: usize,
    /// The number of the newest chunk that has each name and inode.
    numbers: BTreeMap<Key, usize>,
    /// The time of the latest prefetch of each [`Demand`].
    last_prefetch: [Option<Duration>; 4],
    /// The chunks in which the present walk has missed the contents of files.
    content_chunks: usize,
}

impl WalkDetector {
    /// A detector that remembers at most `entries_max` listed entries.
    #[must_use]
    pub fn new(entries_max: usize) -> WalkDetector {
        WalkDetector {
            entries_max,
            ..WalkDetector::default()
        }
    }

    /// Records a page of a listing. Returns its first chunk.
    pub fn listed(&mut self, dir: NodeRef, entries: &[ListEntry], now: Duration) -> Option<Arc<Chunk>> {
        let mut first = None;
        for entries in entries.chunks(CHUNK_ENTRIES) {
            let after = entries[0].cookie.saturating_sub(1);
            let attrs = entries.iter().filter_map(|entry| entry.attr.as_deref());
            let of_past = attrs.filter(|attr| attr.home == GroupId::RESERVED);
            let past_sizes = of_past.map(|attr| (attr.ino, attr.size)).collect();
            // Copies, because a name keeps its reply's whole frame alive.
            let entries = entries
                .iter()
                .map(|entry| (Bytes::copy_from_slice(&entry.name), entry.dirent))
                .collect();
            let chunk = Arc::new(Chunk {
                dir,
                after,
                entries,
                past_sizes,
            });
            let number = self.dropped + self.chunks.len();
            self.numbers.extend(chunk.keys().map(|key| (key, number)));
            self.entries += chunk.entries.len();
            first.get_or_insert_with(|| chunk.clone());
            self.chunks.push_back(TrackedChunk {
                chunk,
                listed_at: now,
                states: [ChunkState::Untouched; 4],
            });
        }
        self.trim(now);
        first
    }

    /// A lookup has missed the cache. Returns the chunk for which to prefetch `demand`, if any.
    pub fn name_missed(&mut self, demand: Demand, dir: InodeId, name: &[u8], now: Duration) -> Option<Arc<Chunk>> {
        self.missed(demand, key_dirent(dir, name), now)
    }

    /// A read of an inode has missed the cache. Returns the chunk for which to prefetch `demand`, if any.
    pub fn inode_missed(&mut self, demand: Demand, ino: InodeId, now: Duration) -> Option<Arc<Chunk>> {
        let is_walking = self.is_walking(demand, now);
        let chunk = self.missed(demand, key_inode(ino), now)?;
        if demand == Demand::Content {
            self.content_chunks = if is_walking { self.content_chunks + 1 } else { 1 };
        }
        Some(chunk)
    }

    /// If the walk is wide, returns the following chunks whose contents are prefetched together with those of `missed`.
    /// Together they have at most the entries of a full chunk. A program then does not wait once in each of many small
    /// directories.
    pub fn widen(&mut self, missed: &Chunk) -> Option<Vec<Arc<Chunk>>> {
        if self.content_chunks < WIDE_CHUNKS_MIN {
            return None;
        }
        let position = self.numbers.get(&missed.keys().next()?)? - self.dropped;

        let mut entries = missed.entries.len();
        let mut following = Vec::new();
        for tracked in self.chunks.range_mut(position + 1..).take(CHUNK_ENTRIES) {
            let state = &mut tracked.states[Demand::Content as usize];
            if *state == ChunkState::Prefetched {
                continue;
            }
            entries += tracked.chunk.entries.len();
            if entries > CHUNK_ENTRIES {
                break;
            }
            *state = ChunkState::Prefetched;
            following.push(tracked.chunk.clone());
        }
        Some(following)
    }

    /// True if a recent listing has this name.
    pub fn tracks(&mut self, dir: InodeId, name: &[u8], now: Duration) -> bool {
        self.trim(now);
        self.numbers.contains_key(&key_dirent(dir, name))
    }

    /// True if the driver should prefetch `demand` for a chunk that the walk has not reached yet.
    pub fn continues_in(&mut self, demand: Demand, chunk: &Chunk, now: Duration) -> bool {
        self.is_walking(demand, now)
            && chunk
                .keys()
                .next()
                .is_some_and(|key| self.missed(demand, key, now).is_some())
    }

    fn is_walking(&self, demand: Demand, now: Duration) -> bool {
        self.last_prefetch[demand as usize].is_some_and(|at| now.saturating_sub(at) <= WALK_PAUSE_MAX)
    }

    /// Records a miss of a name's or an inode's key. Returns the key's chunk if that is to be prefetched now.
    fn missed(&mut self, demand: Demand, key: Key, now: Duration) -> Option<Arc<Chunk>> {
        self.trim(now);
        let is_walking = self.is_walking(demand, now);
        let tracked = self.chunks.get_mut(self.numbers.get(&key)? - self.dropped)?;
        let state = &mut tracked.states[demand as usize];
        match *state {
            ChunkState::Prefetched => None,
            // One file that keeps changing is no walk.
            ChunkState::Missed(first) if first == key => None,
            ChunkState::Untouched if !is_walking => {
                *state = ChunkState::Missed(key);
                None
            }
            ChunkState::Untouched | ChunkState::Missed(_) => {
                *state = ChunkState::Prefetched;
                self.last_prefetch[demand as usize] = Some(now);
                Some(tracked.chunk.clone())
            }
        }
    }

    fn trim(&mut self, now: Duration) {
        while let Some(oldest) = self.chunks.front()
            && (self.entries > self.entries_max || now.saturating_sub(oldest.listed_at) > LISTING_AGE_MAX)
        {
            for key in oldest.chunk.keys() {
                // A newer chunk may have the same key.
                if self.numbers.get(&key) == Some(&self.dropped) {
                    self.numbers.remove(&key);
                }
            }
            self.entries -= oldest.chunk.entries.len();
            self.dropped += 1;
            self.chunks.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use metadata::wire::types::FileKind;

    use super::*;

    const DIR: NodeRef = NodeRef {
        ino: InodeId::ROOT,
        kind: FileKind::Directory,
        home: GroupId::GLOBAL,
    };

    fn list(detector: &mut WalkDetector, count: u64, second: u64) {
        let entry = |number: u64| {
            let dirent = NodeRef {
                ino: InodeId(100 + number),
                kind: FileKind::File,
                ..DIR
            };
            ListEntry {
                cookie: 3 + number,
                name: number.to_string().into(),
                dirent,
                attr: None,
            }
        };
        detector.listed(
            DIR,
            &(0..count).map(entry).collect::<Vec<_>>(),
            Duration::from_secs(second),
        );
    }

    /// The number of entries to prefetch.
    fn miss(detector: &mut WalkDetector, number: u64, second: u64) -> usize {
        let chunk = detector.name_missed(
            Demand::Name,
            DIR.ino,
            number.to_string().as_bytes(),
            Duration::from_secs(second),
        );
        chunk.map_or(0, |chunk| chunk.entries.len())
    }

    #[test]
    fn second_name_starts_a_walk_and_each_chunk_is_prefetched_once() {
        let mut detector = WalkDetector::new(1000);
        list(&mut detector, 600, 0);
        assert_eq!(
            [7, 7, 9999, 8, 9].map(|number| miss(&mut detector, number, 0)),
            [0, 0, 0, 256, 0]
        );
        assert!(
            detector
                .inode_missed(Demand::Content, InodeId(100), Duration::ZERO)
                .is_none(),
            "another demand"
        );
        assert_eq!(miss(&mut detector, 300, 1), 256, "the walk continues");
        assert_eq!(
            [520, 521].map(|number| miss(&mut detector, number, 10)),
            [0, 88],
            "the walk had ended"
        );
    }

    #[test]
    fn old_listings_make_room_and_take_nothing_of_newer_ones_along() {
        let mut detector = WalkDetector::new(150);
        list(&mut detector, 100, 0);
        list(&mut detector, 60, 0);
        assert_eq!(
            [80, 81, 1, 2].map(|number| miss(&mut detector, number, 0)),
            [0, 0, 0, 60]
        );
        list(&mut detector, 60, 0);
        assert_eq!([1, 2].map(|number| miss(&mut detector, number, 61)), [0, 0]);
        assert_eq!((detector.entries, detector.numbers.len()), (0, 0));
    }
}
