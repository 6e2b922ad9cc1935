//! Copies files into an imported folder without costing anybody a byte.
//!
//! Other programs write to such a folder, and files of the volume read from its objects. So times and sizes, by which a
//! copy decides elsewhere, are not enough. The [records](metadata::wire::imports) of the source directory decide: they
//! say which versions of a file and of its object were last equal. The rules:
//!
//! 1. A file that is unchanged since its record is not sent, whatever has become of its object. Nor is one that
//!    merely shows an earlier version of its object, as in a clone or after a restore.
//! 2. An object is created only if there is none, and overwritten only if it is still the recorded one. The store
//!    checks both. Any other object that differs from its file is a *conflict*, and stays.
//! 3. Before an object is overwritten, the cluster gets its own copy of all that it still needs of it (`rescue`). That
//!    takes a search of all groups, so the overwrites wait until the walk has ended, and share the search.
//! 4. Each upload ends with a new record. If that is lost, the next copy recognizes the object, and writes the record.
//!    A recorded file needs no object but its own, so what it has from others is first copied into the cluster.
//!
//! Where there can be no records, as for a local directory, only objects that are missing can be written.

mod copies;
mod folder;
mod rescue;
mod upload;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use datastore::PutCondition;
use metadata::wire::imports::KEYS_MAX;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use self::folder::Folder;
pub use self::folder::Target;
use self::rescue::Doomed;
use self::upload::{Overwrite, Upload, Verdict};
use crate::state::{State, join};
use crate::tree::{Dir, Entry, Kind, bucket};

/// The part of a copy that goes into imported folders.
pub struct SendBack {
    target: Arc<Target>,
    /// The key of the copy's top directory, without slashes at its ends.
    top: String,
    postponed: Mutex<Vec<Overwrite>>,
}

/// A file of the source, and its place in the target.
pub struct Outgoing {
    pub entry: Entry,
    /// The path of its object, relative to the target's top directory.
    pub path: Bytes,
    /// The object that is there now.
    pub object: Option<Entry>,
}

impl Outgoing {
    /// Takes the files out of the `entries` of the directory at `path`, and pairs them with the target's `objects`.
    pub fn take_from(path: &[u8], entries: &mut Vec<Entry>, objects: &[Entry]) -> Vec<Outgoing> {
        let mut by_name = BTreeMap::new();
        for object in objects.iter().filter(|object| object.kind == Kind::File) {
            by_name.insert(&object.name, object);
        }
        let mut files = Vec::new();
        for entry in entries.extract_if(.., |entry| entry.kind == Kind::File) {
            files.push(Outgoing {
                path: join(path, &entry.name),
                object: by_name.get(&entry.name).copied().cloned(),
                entry,
            });
        }
        files
    }
}

impl SendBack {
    pub fn new(target: Target, top: String) -> SendBack {
        SendBack {
            target: Arc::new(target),
            top,
            postponed: Mutex::default(),
        }
    }

    /// True if the target's directory at this path is in an imported folder.
    pub fn covers(&self, path: &[u8]) -> bool {
        self.target
            .imports
            .covering(&self.key_of(&String::from_utf8_lossy(path)))
            .is_some()
    }

    fn key_of(&self, path: &str) -> String {
        format!("{}/{path}", self.top).trim_matches('/').to_owned()
    }

    /// Sends files of the directory `from` into the target's directory at `path`, except those that overwrite.
    pub async fn send(
        self: &Arc<Self>,
        state: &Arc<State>,
        from: &Dir,
        path: &[u8],
        files: Vec<Outgoing>,
    ) -> io::Result<()> {
        if files.is_empty() {
            return Ok(());
        }
        let key = self.key_of(bucket::text_of(path)?);
        let mut folder = Folder::new(self.target.clone(), from.clone(), key)?;
        let recorded = folder.read_records(&files).await?;
        let folder = Arc::new(folder);

        let mut tasks = JoinSet::new();
        for (file, recorded) in files.into_iter().zip(recorded) {
            let upload = Upload::new(folder.clone(), file, recorded);
            if upload.count_if_unchanged_here(state) {
                continue;
            }
            let Ok(turn) = upload.turn(state).await else { break };
            let send_back = self.clone();
            let task_state = state.clone();
            tasks.spawn(async move {
                send_back.create_or_postpone(&task_state, upload).await;
                drop(turn);
            });
            while let Some(ended) = tasks.try_join_next() {
                state.check(path, ended.map_err(Into::into));
            }
        }
        await_all(state, path, tasks).await;
        state.check_running()
    }

    async fn create_or_postpone(&self, state: &State, mut upload: Upload) {
        let result = match upload.examine(state).await {
            Ok(Verdict::Overwrite { present }) if !state.options.dry_run => {
                return self.postponed.lock().push(Overwrite { upload, present });
            }
            Ok(Verdict::Overwrite { present }) => upload.put(state, PutCondition::Unchanged(present)).await,
            Ok(Verdict::Create) => upload.put(state, PutCondition::Absent).await,
            Ok(Verdict::Equal { tag }) => upload.settle(state, tag).await,
            Ok(Verdict::Deleted) => {
                state.report.lock().outdated += 1;
                Ok(())
            }
            Ok(Verdict::Superseded) => Err(upload::superseded(state)),
            Ok(Verdict::Conflict) => Err(upload.conflict(state)),
            Err(error) => Err(error),
        };
        upload.check(state, result).await;
    }

    /// Makes the overwrites that `send` has postponed.
    pub async fn finish(&self, state: &Arc<State>) {
        let mut waiting = std::mem::take(&mut *self.postponed.lock());
        while !waiting.is_empty() && state.check_running().is_ok() {
            let batch = waiting.split_off(waiting.len().saturating_sub(KEYS_MAX));
            self.overwrite(state, batch).await;
        }

        let outdated = state.report.lock().outdated;
        if outdated > 0 {
            state.progress.warn(format_args!(
                "{outdated} files are unchanged here and were not sent, but their objects have changed or are gone: \
                 `globalfs import` brings them up to date"
            ));
        }
    }

    async fn overwrite(&self, state: &Arc<State>, batch: Vec<Overwrite>) {
        // Only files of the volume have records, without which nothing is overwritten.
        let Some(client) = &self.target.client else { return };
        let mut doomed = Doomed::new();
        for overwrite in &batch {
            let tags = overwrite.upload.recorded_tag().into_iter().chain([&overwrite.present]);
            doomed.insert(overwrite.upload.key(), BTreeSet::from_iter(tags.cloned()));
        }
        let obstacles = rescue::adopt_needed(state, client, &self.target, &doomed).await;

        let mut tasks = JoinSet::new();
        for Overwrite { mut upload, present } in batch {
            if let Some(obstacle) = obstacles.get(&upload.key()) {
                let problem = format!(
                    "its object was not overwritten, because files or snapshots may need the old bytes: {obstacle}"
                );
                upload.check(state, Err(io::Error::other(problem))).await;
                continue;
            }
            let Ok(turn) = upload.turn(state).await else { break };
            let state = state.clone();
            tasks.spawn(async move {
                let result = upload.put(&state, PutCondition::Unchanged(present)).await;
                upload.check(&state, result).await;
                drop(turn);
            });
        }
        await_all(state, b"", tasks).await;
    }
}

async fn await_all(state: &State, path: &[u8], mut tasks: JoinSet<()>) {
    while let Some(ended) = tasks.join_next().await {
        state.check(path, ended.map_err(Into::into));
    }
}
