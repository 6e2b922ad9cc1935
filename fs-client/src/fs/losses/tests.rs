//! Seeded lives of a mount: real write states and real records, beside a model of every acknowledged write.
#![allow(clippy::unwrap_used)]

use datastore::{BlobStore, Direct, Region, StoreLimits};
use metadata::wire::op::NewNode;
use metadata::wire::types::NodeRef;
use tokio::runtime::Runtime;

use super::*;
use crate::fs::file::ErrorRecipient;
use crate::fs::tests::{ROOT, make, node};
use crate::fs::{Fs, Write};
use crate::handover::Recorded;
use crate::testing::{Fate, MemCluster};

const SEEDS: u64 = 40;
const STEPS: u64 = 120;
/// One file is appended to, one is written at offsets, and one is also open for reading, so its writes are kept.
const LOG: usize = 0;
const DATABASE: usize = 2;
/// The database has so many pages, which are overwritten.
const PAGES: u64 = 3;

struct Handle {
    number: u64,
    file: usize,
    opened_at: u64,
    _recorded: Recorded,
}

/// A write has the step at which it was made as its bytes.
struct Written {
    file: usize,
    offset: u64,
    at: u64,
    /// The steps at which `fsync` has failed while it was lost, each with its handle.
    reports: Vec<(u64, u64)>,
    is_named: bool,
}

struct Life {
    cluster: Arc<MemCluster>,
    store: BlobStore,
    files: Vec<NodeRef>,
    fs: Arc<Fs>,
    handles: Vec<Handle>,
    written: Vec<Written>,
    now: u64,
    /// So many calls of `fsync` have failed, and have succeeded for a file with a loss.
    seen: [u64; 2],
}

/// Nothing runs between two steps, so a process can be dropped there as if it were killed.
fn process() -> Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
}

fn start(cluster: &Arc<MemCluster>, store: &BlobStore, handover: Handover) -> Arc<Fs> {
    let config = crate::ClientConfig {
        handover,
        ..cluster.config()
    };
    let fs = Fs::start(cluster.client(), &config, Some(store.clone()));
    handover.discard_inherited();
    fs
}

impl Life {
    async fn new() -> Life {
        let (cluster, buckets) = (
            MemCluster::new(1),
            [(Region(0), datastore::faulty::memory_bucket("b").0)],
        );
        let store = BlobStore::new(Region(0), buckets, None, Arc::new(Direct), StoreLimits::default()).unwrap();
        let (fs, mut files) = (start(&cluster, &store, Handover::create(0, None).unwrap()), Vec::new());
        for name in ["log", "plain", "database"] {
            files.push(node(&make(&fs, ROOT, name, NewNode::File).await));
        }
        Life {
            cluster,
            store,
            files,
            fs,
            handles: Vec::new(),
            written: Vec::new(),
            now: 0,
            seen: [0; 2],
        }
    }

    /// What a mount does for a new or inherited handle.
    fn register(&mut self, number: u64, file: usize, opened_at: u64) {
        let ino = self.files[file].ino;
        if file == DATABASE {
            self.fs.table.file(ino).unwrap().kernel_view.add_mapper();
        }
        let _recorded = self.fs.handover().record(Record::Handle {
            number,
            ino,
            may_write: true,
            is_broken: false,
        });
        self.handles.push(Handle {
            number,
            file,
            opened_at,
            _recorded,
        });
    }

    fn take_over(&mut self) {
        let old = self.fs.handover();
        let memory = old.descriptor().unwrap().try_clone_to_owned().unwrap();
        self.fs = start(
            &self.cluster,
            &self.store,
            Handover::create(old.generation() + 1, Some(memory)).unwrap(),
        );
        for Handle {
            number,
            file,
            opened_at,
            ..
        } in std::mem::take(&mut self.handles)
        {
            self.register(number, file, opened_at);
        }
    }

    /// The writes that another client does not find, by their places in `written`.
    async fn missing(&self) -> Vec<usize> {
        let (other, mut contents) = (start(&self.cluster, &self.store, Handover::default()), Vec::new());
        for file in &self.files {
            contents.push(other.reads().read(*file, 0, 4096).await.unwrap());
        }
        let is_there = |written: &Written| {
            let words = contents[written.file]
                .as_chunks()
                .0
                .iter()
                .map(|word| u64::from_le_bytes(*word));
            words
                .zip(0..)
                .any(|(at, index)| at == written.at && (written.file == LOG || index * 8 == written.offset))
        };
        (0..self.written.len())
            .filter(|at| !is_there(&self.written[*at]))
            .collect()
    }

    async fn fsync(&mut self, at: usize) {
        let Handle {
            number,
            file,
            opened_at,
            ..
        } = self.handles[at];
        let open = self.fs.table.file(self.files[file].ino).unwrap();
        let recipient = ErrorRecipient {
            handle: number,
            next: self.fs.next_handle().clone(),
        };
        let writes = self.fs.writes();
        let is_synced = !writes.needs_sync(&open) || writes.sync_file(&open, recipient).await.is_ok();
        let mut missing = self.missing().await;
        missing.retain(|at| self.written[*at].file == file);
        self.seen[usize::from(is_synced)] += u64::from(!missing.is_empty());
        for lost in missing {
            let lost = &mut self.written[lost];
            let is_known = lost.reports.iter().any(|(at, to)| *to == number || *at < opened_at);
            assert!(
                is_known || !is_synced,
                "step {}: fsync succeeds without the write of step {}",
                self.now,
                lost.at
            );
            if !is_synced {
                lost.reports.push((self.now, number));
            }
        }
    }

    async fn sync_mount(&mut self) {
        let flushed = self.fs.writes().flush_all().await;
        let is_synced = self.fs.writes().report_losses().and(flushed).is_ok();
        for lost in self.missing().await {
            let lost = &mut self.written[lost];
            assert!(
                lost.is_named || !is_synced,
                "step {}: sync succeeds without step {}",
                self.now,
                lost.at
            );
            lost.is_named = true;
        }
    }

    async fn step(&mut self, kind: u64, choice: u64) {
        if self.handles.is_empty() || kind < 3 {
            let file = choice as usize % self.files.len();
            self.fs
                .table
                .open(self.files[file].ino, self.files[file].kind, self.files[file].home);
            return self.register(
                self.fs.next_handle().fetch_add(HANDLE_STEP, Ordering::Relaxed),
                file,
                self.now,
            );
        }
        let (fs, at) = (self.fs.clone(), choice as usize % self.handles.len());
        let Handle { number, file, .. } = self.handles[at];
        let open = fs.table.file(self.files[file].ino).unwrap();
        let recipient = ErrorRecipient {
            handle: number,
            next: fs.next_handle().clone(),
        };
        match kind {
            3..9 => {
                let offset = 8 * if file == DATABASE {
                    (choice >> 8) % PAGES
                } else {
                    self.now
                };
                let bytes = &self.now.to_le_bytes();
                let write = Write {
                    offset,
                    bytes,
                    append: file == LOG,
                    kill_privileges: false,
                };
                fs.writes().write_settled(&open, write).await.unwrap();
                self.written.retain(|old| (old.file, old.offset) != (file, offset));
                self.written.push(Written {
                    file,
                    offset,
                    at: self.now,
                    reports: Vec::new(),
                    is_named: false,
                });
            }
            9..12 => self.fsync(at).await,
            // A child's `exec`.
            12 => _ = fs.writes().flush_for(&open, recipient).await,
            // A flush that fails, which drops appends and keeps other writes.
            13 | 14 if open.is_dirty() => {
                self.cluster.doom([Fate::SessionLost]);
                fs.writes().flush_in_background(&open).await;
            }
            // The last reference goes, perhaps while no group answers.
            15..17 => {
                self.cluster
                    .cut
                    .store(kind == 16 && file != DATABASE, Ordering::Relaxed);
                self.handles.swap_remove(at);
                let _ = fs.writes().write_back(&open).await;
                fs.close_handle(open.ino);
                self.cluster.cut.store(false, Ordering::Relaxed);
            }
            17 => self.sync_mount().await,
            _ => {}
        }
    }
}

#[test]
fn after_a_successful_fsync_the_bytes_are_there_or_were_reported_as_lost() {
    let mut seen = [0; 2];
    for seed in 0..SEEDS {
        println!("seed {seed}");
        let mut runtime = process();
        let mut life = runtime.block_on(Life::new());
        for now in 1..STEPS {
            let drawn = xxhash_rust::xxh3::xxh3_64_with_seed(&now.to_le_bytes(), seed);
            life.now = now;
            if !drawn.is_multiple_of(12) {
                runtime.block_on(life.step((drawn >> 8) % 18, drawn >> 24));
                continue;
            }
            if (drawn >> 8).is_multiple_of(3) {
                runtime.block_on(life.fs.writes().commit_for_handover()).unwrap();
            }
            let next = process();
            next.block_on(async { life.take_over() });
            runtime = next;
        }
        runtime.block_on(async {
            life.sync_mount().await;
            let missing = life.missing().await;
            assert!(
                missing.iter().all(|at| life.written[*at].file != DATABASE),
                "a kept write is lost"
            );
        });
        seen = [0, 1].map(|kind| seen[kind] + life.seen[kind]);
    }
    assert!(
        seen.iter().all(|count| *count > SEEDS),
        "too few calls have met a loss: {seen:?}"
    );
}

#[test]
fn fsync_whose_error_the_kernel_has_not_received_fails_again() {
    for (is_answered, repeated) in [(true, Ok(())), (false, Err(Errno::EDQUOT))] {
        let (first, ino) = (Handover::create(0, None).unwrap(), InodeId(7));
        let losses = Losses::restore(first);
        losses.note(ino, Errno::EDQUOT);
        let _syncing = (!is_answered).then(|| first.record(Record::Syncing(ino)));
        assert_eq!(losses.report(ino, 1), Err(Errno::EDQUOT));
        let memory = first.descriptor().unwrap().try_clone_to_owned().unwrap();
        let losses = Losses::restore(Handover::create(1, Some(memory)).unwrap());
        assert_eq!(
            [losses.report(ino, 1), losses.report(ino, 2)],
            [repeated, Err(Errno::EDQUOT)]
        );
    }
}

#[test]
fn file_that_is_written_anew_or_removed_has_no_loss_for_later_users() {
    let (losses, ino) = (Losses::restore(Handover::default()), InodeId(7));
    losses.note(ino, Errno::EDQUOT);
    assert_eq!(
        [losses.check_close(ino, 1), losses.check_whole(ino)],
        [Err(Errno::EDQUOT); 2]
    );
    losses.note_closed(ino, false);
    assert!(losses.name_unnoticed().is_empty() && losses.check_whole(ino).is_ok());
    losses.note_emptied(ino);
    assert_eq!(
        (losses.report_once(ino), losses.name_all()),
        (Ok(()), vec![(ino, Errno::EDQUOT)])
    );
    assert!(!losses.has(ino));
    losses.note(ino, Errno::EIO);
    losses.note_closed(ino, true);
    assert!(!losses.has(ino));
}
