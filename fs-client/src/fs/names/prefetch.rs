//! Fills the cache ahead of a program that walks through directories: many reads share one round trip.
//!
//! A program such as `ls -l`, `find` or `cp -r` lists a directory and then visits each entry. Such a *walk* would pay a
//! round trip per entry. `WalkDetector` remembers recent listings in *chunks* of entries, and is told of each cache
//! miss. When it recognises a walk, this module reads what the program needs of each entry (its `Demand`) for the whole
//! chunk. A walk is *wide* once it has read files in many chunks. A blob is *free* if it comes from within the region
//! and the disk cache has room for it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use client_core::content::{FileMap, Source};
use client_core::walk::{Chunk, Demand, WalkDetector};
use metadata::wire::read::{ListEntry, ReadAnswer, ReadOp};
use metadata::wire::types::{FileKind, InodeId, NodeRef};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::Names;
use super::dirs::PAGE_ENTRIES;
use crate::config::Limits;
use crate::fs::reads::content::STRETCH_BYTES;

/// Prefetches in flight. A node takes 1,024 requests of a client at once, and the programs' own must find room.
const READS_MAX: usize = 512;
/// A prefetch that takes longer is of no use. It must not keep its permit while a region is cut off.
const PATIENCE: Duration = Duration::from_secs(3);
/// Entries that the prefetched subdirectories of one chunk may have together.
const LISTED_ENTRIES_MAX: u64 = 4096;
/// Entries asked for beyond a directory's known size: a full page does not show that it is the last.
const SPARE_ENTRIES: u32 = 16;
/// The map of a larger file may be long, and its blobs take longer than the round trip for it.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Bytes in blobs that are prefetched for the files of one chunk, unless the walk is wide and they are free.
const BLOB_BYTES_MAX: u64 = 8 << 20;

/// The state of prefetching in one [`Fs`].
pub(in crate::fs) struct Prefetcher {
    /// If false, the detector gets no listings, and so never finds a walk.
    is_enabled: bool,
    detector: Mutex<WalkDetector>,
    permits: Semaphore,
    /// Whether the last blob of a walk was [free](datastore::BlobStore::is_free), as the next ones then probably are.
    are_blobs_free: AtomicBool,
    /// The instant from which the detector's times are counted.
    began: Instant,
}

impl Prefetcher {
    pub(super) fn new(limits: &Limits, is_enabled: bool) -> Prefetcher {
        Prefetcher {
            is_enabled,
            // With the default memory, more than the 100,000 entries that du and find list before they look at any.
            detector: Mutex::new(WalkDetector::new(limits.cache_entries_max / 2)),
            permits: Semaphore::new(READS_MAX.min(limits.reads_max / 2)),
            are_blobs_free: AtomicBool::new(false),
            began: Instant::now(),
        }
    }

    fn detect<T>(&self, with: impl FnOnce(&mut WalkDetector, Duration) -> T) -> T {
        with(&mut self.detector.lock(), self.began.elapsed())
    }
}

impl Names<'_> {
    /// A program has got this page of a directory from a replica.
    pub(super) fn note_listed(self, dir: NodeRef, entries: &[ListEntry]) {
        if self.state.prefetcher.is_enabled && !self.fs.is_linearizable() {
            self.state
                .prefetcher
                .detect(|detector, now| detector.listed(dir, entries, now));
        }
    }

    /// A program has got this page of a directory from the cache.
    pub(super) fn note_listed_again(self, dir: NodeRef, entries: &[ListEntry]) {
        let is_tracked = |first: &ListEntry| {
            self.state
                .prefetcher
                .detect(|detector, now| detector.tracks(dir.ino, &first.name, now))
        };
        if !entries.first().is_none_or(is_tracked) {
            self.note_listed(dir, entries);
        }
    }

    /// Before a lookup: if the cache cannot answer it and it is part of a walk, lists a page from the name's chunk
    /// on, with attributes. Waits for that, or the next lookups would miss, too.
    pub async fn prefetch_for_lookup(self, dir: InodeId, name: &[u8]) {
        // The listing of a past directory has answered its lookups for good.
        if crate::is_past(dir) || self.lookup_cached(dir, name).is_some() {
            return;
        }
        let missed = self
            .state
            .prefetcher
            .detect(|detector, now| detector.name_missed(Demand::Attributes, dir, name, now));
        let Some(chunk) = missed else { return };
        let op = ReadOp::ReadDir {
            dir,
            after: chunk.after,
            limit: PAGE_ENTRIES,
            plus: true,
        };
        let patience = PATIENCE.min(self.fs.deadline / 4);
        let _ = tokio::time::timeout(patience, self.fs.volume.read(chunk.dir.home, op)).await;
    }

    /// A lookup is about to go to a replica.
    pub(super) fn note_name_miss(self, dir: InodeId, name: &[u8]) {
        if let Some(chunk) = self
            .state
            .prefetcher
            .detect(|detector, now| detector.name_missed(Demand::Name, dir, name, now))
        {
            self.prefetch(Demand::Name, &chunk, 0, |other, _| other == name);
        }
    }

    /// A read of a file's map or a directory's first page is about to go to a replica.
    pub(in crate::fs) fn note_inode_miss(self, demand: Demand, ino: InodeId) {
        let prefetcher = &self.state.prefetcher;
        let Some(chunk) = prefetcher.detect(|detector, now| detector.inode_missed(demand, ino, now)) else {
            return;
        };

        let may_widen = demand == Demand::Content && prefetcher.are_blobs_free.load(Ordering::Relaxed);
        let following = if may_widen {
            prefetcher.detector.lock().widen(&chunk)
        } else {
            None
        };
        let blob_room = if following.is_some() { u64::MAX } else { BLOB_BYTES_MAX };
        for chunk in std::iter::once(chunk).chain(following.into_iter().flatten()) {
            self.prefetch(demand, &chunk, blob_room, |_, other| other == ino);
        }
    }

    /// Reads what the cache lacks of a chunk, except for the entry that the program `is_asking` for itself. Of its
    /// files, also fetches blobs of up to `blob_room` bytes.
    fn prefetch(self, demand: Demand, chunk: &Chunk, mut blob_room: u64, is_asking: impl Fn(&[u8], InodeId) -> bool) {
        let (cache, dir, home) = (self.fs.volume.cache(), chunk.dir, chunk.dir.home);
        let mut room = LISTED_ENTRIES_MAX;
        for (name, node) in chunk.entries.iter().filter(|(name, node)| !is_asking(name, node.ino)) {
            let ino = node.ino;
            // An inode of another group has no size here, and is left out: its region may be far away or cut off.
            let size_up_to = |max| {
                let cached = cache.attr_hint(home, ino).map(|attr| attr.size);
                cached
                    .or(chunk.past_sizes.get(&ino).copied())
                    .filter(|size| *size <= max)
            };
            match (demand, node.kind) {
                (Demand::Name, _) if cache.dirent(home, dir.ino, name).is_none() => {
                    self.spawn_prefetch(
                        dir,
                        ReadOp::Lookup {
                            parent: dir.ino,
                            name: name.clone(),
                        },
                        0,
                    );
                }
                (Demand::Content, FileKind::File) if cache.map(home, ino).is_none() => {
                    let Some(size) = size_up_to(FILE_BYTES_MAX).filter(|size| *size > 0) else {
                        continue;
                    };
                    let blob_bytes = if size <= blob_room { size } else { 0 };
                    blob_room -= blob_bytes;
                    self.spawn_prefetch(
                        *node,
                        ReadOp::Content {
                            ino,
                            offset: 0,
                            len: STRETCH_BYTES,
                        },
                        blob_bytes,
                    );
                }
                (Demand::Listing, FileKind::Directory) if cache.page(home, ino, 0).is_none() => {
                    // A directory's size is the number of its entries.
                    let Some(entries) = size_up_to(room) else { continue };
                    room -= entries;
                    // The node reserves memory for as many entries as a request allows. But an answer about the past
                    // serves only the very same request.
                    let limit = if crate::is_past(ino) {
                        PAGE_ENTRIES
                    } else {
                        (entries as u32 + SPARE_ENTRIES).min(PAGE_ENTRIES)
                    };
                    self.spawn_prefetch(
                        *node,
                        ReadOp::ReadDir {
                            dir: ino,
                            after: 0,
                            limit,
                            plus: true,
                        },
                        0,
                    );
                }
                _ => {}
            }
        }
    }

    /// Sends a read whose answer only the cache takes. If it fails, the program asks itself and gets the error. Of a
    /// file, also fetches blobs of up to `blob_bytes` in total.
    fn spawn_prefetch(self, node: NodeRef, op: ReadOp, blob_bytes: u64) {
        let fs = self.fs.clone();
        tokio::spawn(tokio::time::timeout(PATIENCE, async move {
            let _permit = fs.names.prefetcher.permits.acquire().await;
            let entries = match fs.volume.read(node.home, op).await {
                Ok(Ok(ReadAnswer::Entries { entries, .. })) => entries,
                Ok(Ok(ReadAnswer::Content { attr, content })) => {
                    if let Some(map) = FileMap::new(*attr, content, 0, STRETCH_BYTES) {
                        fs.names().prefetch_blobs(&map, blob_bytes);
                    }
                    return;
                }
                _ => return,
            };

            // A subdirectory was listed. If the walk goes on, its entries are prefetched, too.
            let Some(chunk) = fs
                .names
                .prefetcher
                .detect(|detector, now| detector.listed(node, &entries, now))
            else {
                return;
            };
            // No `Demand::Listing`: prefetching stays one level ahead of the program.
            for demand in [Demand::Name, Demand::Content] {
                if fs
                    .names
                    .prefetcher
                    .detect(|detector, now| detector.continues_in(demand, &chunk, now))
                {
                    fs.names().prefetch(demand, &chunk, BLOB_BYTES_MAX, |_, _| false);
                }
            }
        }));
    }

    /// Starts fetching those blobs of a file that fit into `room` bytes.
    fn prefetch_blobs(self, map: &FileMap, mut room: u64) {
        let Some(blobs) = &self.fs.blobs else { return };
        for piece in map.pieces_behind(0) {
            let Source::Blob(range) = &piece.source else { continue };
            let Some(left) = room.checked_sub(u64::from(range.blob.len_bytes)) else {
                continue;
            };
            room = left;

            let blob = range.blob.clone();
            let is_free = blobs.store.is_free(&blob);
            self.state.prefetcher.are_blobs_free.store(is_free, Ordering::Relaxed);
            if is_free {
                blobs.store.load_later(&blob, None);
            } else if blobs.store.may_guess(&blob) {
                blobs.store.prefetch(&blob);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::Arc;

    use metadata::wire::op::NewNode;

    use super::*;
    use crate::fs::Directory;
    use crate::fs::Fs;
    use crate::fs::tests::{ROOT, make, make_file, node, until, write};
    use crate::testing::{MemCluster, store};

    /// Reads a tree as `grep -r` does. Returns the contents, and how many of its calls the cache could not answer.
    async fn walk(fs: &Arc<Fs>, dir: NodeRef) -> (Vec<u8>, usize) {
        // With a single thread, this lets prefetches finish as they would during the program's round trip.
        let settle = async || {
            for _ in 0..50 {
                tokio::task::yield_now().await;
            }
        };
        let (mut contents, mut misses) = (
            Vec::new(),
            usize::from(fs.volume.cache().page(dir.home, dir.ino, 0).is_none()),
        );
        for entry in fs
            .names()
            .read_dir(&Directory::new(dir.ino), 0, true)
            .await
            .unwrap()
            .into_iter()
            .skip(2)
        {
            settle().await;
            misses += usize::from(fs.names().lookup_cached(dir.ino, &entry.name).is_none());
            let found = node(&fs.names().lookup(dir, &entry.name).await.unwrap());
            if found.kind == FileKind::Directory {
                let (below, missed) = Box::pin(walk(fs, found)).await;
                contents.extend(below);
                misses += missed;
            } else {
                misses += usize::from(fs.reads().read_cached(found, 0, 9).is_none());
                contents.extend(fs.reads().read(found, 0, 9).await.unwrap());
            }
        }
        (contents, misses)
    }

    #[tokio::test(start_paused = true)]
    async fn walk_waits_for_few_reads_and_sees_later_changes() {
        let (folder, cluster) = (tempfile::tempdir().unwrap(), MemCluster::new(1));
        let (writer, reader) = (cluster.fs(folder.path()).await, cluster.fs(folder.path()).await);
        let mut files = Vec::new();
        for dir in 0..10 {
            let dir = node(&make(&writer, ROOT, &dir.to_string(), NewNode::Directory { placement: None }).await);
            for name in 0..20 {
                files.push(make_file(&writer, dir, &name.to_string()).await.1);
            }
        }
        let fill = async |byte| {
            for file in &files {
                write(&writer, file, 0, &[byte]).await;
                writer.writes().flush(file).await.unwrap();
            }
        };
        fill(1).await;
        let (contents, misses) = walk(&reader, ROOT).await;
        assert_eq!(contents, [1; 200]);
        assert!(misses <= 15, "{misses} of 421 calls waited");
        fill(2).await;
        assert_eq!(walk(&reader, ROOT).await.0, [2; 200]);
    }

    #[tokio::test(start_paused = true)]
    async fn looking_at_every_entry_costs_reads_by_the_page() {
        let (folder, cluster) = (tempfile::tempdir().unwrap(), MemCluster::new(1));
        let writer = cluster.fs(folder.path()).await;
        for name in 0..1000 {
            make(&writer, ROOT, &name.to_string(), NewNode::File).await;
        }
        // The root's attributes and its page. If that lacked attributes: the page again, and the lookup before the walk
        // is noticed.
        for (plus, reads) in [(true, 2), (false, 4)] {
            // A stall ends the walk, and it takes another lookup to notice it again.
            until("only pages are read", async || {
                let (reader, dir) = (cluster.fs(folder.path()).await, Directory::new(ROOT.ino));
                let began = Instant::now();
                let before = cluster.counts().1;
                let mut entries = reader.names().read_dir(&dir, 0, plus).await.unwrap();
                while entries.len() < 1002 {
                    entries.extend(
                        reader
                            .names()
                            .read_dir(&dir, entries.last().unwrap().offset, plus)
                            .await
                            .unwrap(),
                    );
                }
                for entry in &entries[2..] {
                    reader.names().prefetch_for_lookup(ROOT.ino, &entry.name).await;
                    assert_eq!(reader.names().lookup(ROOT, &entry.name).await.unwrap().ino, entry.ino);
                }
                let counted = cluster.counts().1 - before;
                assert!(
                    counted == reads || began.elapsed() > Duration::from_secs(1),
                    "{counted}, with attributes: {plus}"
                );
                counted == reads
            })
            .await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn walk_without_prefetch_waits_for_every_file() {
        let (folder, cluster) = (tempfile::tempdir().unwrap(), MemCluster::new(1));
        let writer = cluster.fs(folder.path()).await;
        for name in 0..20 {
            let file = make_file(&writer, ROOT, &name.to_string()).await.1;
            write(&writer, &file, 0, &[1]).await;
            writer.writes().flush(&file).await.unwrap();
        }
        for prefetch in [true, false] {
            let mut config = cluster.config();
            config.settings.prefetch = prefetch;
            let reader = Fs::start(cluster.client(), &config, Some(store(folder.path()).await));
            let (contents, misses) = walk(&reader, ROOT).await;
            assert_eq!(contents, [1; 20]);
            assert_eq!(misses < 10, prefetch, "{misses} of 41 calls waited");
        }
    }
}
